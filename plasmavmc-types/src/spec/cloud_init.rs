//! What cloud-init sets up in a guest at its first boot.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::UserName;
use crate::conversions::checked_newtype;
use crate::invalid::Validator;
use crate::text::checked_text;

const MAX_USER_DATA_BYTES: usize = 32 << 10;
const SSH_KEY_TYPES: [&str; 5] = [
    "ssh-ed25519",
    "ssh-rsa",
    "ecdsa-sha2-",
    "sk-ssh-ed25519@openssh.com",
    "sk-ecdsa-sha2-",
];

fn check_ssh_key(text: &str) -> Option<String> {
    if text.contains(char::is_control) {
        Some("has more than one line: a public key must be a single line".to_owned())
    } else if text.starts_with("-----BEGIN") {
        Some("is a private key: specify the public key (the .pub file) instead".to_owned())
    } else if !SSH_KEY_TYPES.iter().any(|kind| text.starts_with(kind)) || !text.contains(' ') {
        // The text is not quoted: it may be a password, and errors reach logs and reports.
        Some("is not a public key, which begins with ssh-ed25519, ssh-rsa or ecdsa-sha2- and has a space".to_owned())
    } else if text.len() > 16 << 10 {
        Some(format!("has {} bytes, at most 16384 are allowed", text.len()))
    } else {
        None
    }
}

fn check_password_hash(text: &str) -> Option<String> {
    let is_hash = text.starts_with('$') && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':');
    let problem = "is not a password hash: expected the output of `openssl passwd -6` or `mkpasswd`, which \
         begins with a dollar sign";
    (!is_hash && text != PasswordHash::NONE || text.len() > 512).then(|| problem.to_owned())
}

checked_text!(
    /// A public SSH key, as one line of `authorized_keys`.
    SshKey,
    "SSH key",
    check_ssh_key
);

/// The hash of a password, as in `/etc/shadow`. It is never printed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PasswordHash(String);

checked_newtype!(PasswordHash(String), new);

impl PasswordHash {
    /// No password has this hash. An update removes a password with it.
    pub const NONE: &str = "*";

    pub fn new(text: impl Into<String>) -> Result<Self, crate::ValidationError> {
        let text = text.into();
        match check_password_hash(&text) {
            None => Ok(Self(text)),
            Some(problem) => Err(crate::ValidationError::new("password hash", problem)),
        }
    }

    /// The hash, to write it into the guest.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(..)")
    }
}

/// The first boot of a guest that has cloud-init. The VM's name becomes its host name, and its NICs get their
/// addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudInit {
    /// The user to log in as; it may use `sudo` without a password.
    pub user: UserName,
    #[serde(default)]
    pub ssh_keys: Vec<SshKey>,
    /// Without one, the user has no password and logs in with a key only.
    #[serde(default)]
    pub password_hash: Option<PasswordHash>,
    /// The user's own `#cloud-config`, which takes precedence, or a script.
    #[serde(default)]
    pub user_data: String,
}

impl CloudInit {
    /// The maximum number of SSH keys per guest.
    pub const MAX_SSH_KEYS: usize = 64;

    pub fn new(user: UserName) -> Self {
        Self {
            user,
            ssh_keys: Vec::new(),
            password_hash: None,
            user_data: String::new(),
        }
    }

    pub(super) fn validate(&self, checks: &mut Validator) {
        checks.require_max_entries("cloud_init.ssh_keys", self.ssh_keys.len(), Self::MAX_SSH_KEYS);
        let bytes = self.user_data.len();
        checks.require(bytes <= MAX_USER_DATA_BYTES, "cloud_init.user_data", || {
            format!(
                "has {bytes} bytes, at most {MAX_USER_DATA_BYTES} are allowed: download larger \
                 content from within the guest"
            )
        });
        let is_known = self.user_data.is_empty() || self.user_data.starts_with('#');
        checks.require(is_known, "cloud_init.user_data", || {
            "must begin with #cloud-config, or with #! if it is a script".to_owned()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_one_public_line() {
        for good in ["ssh-ed25519 AAAAC3Nza me@home", "ecdsa-sha2-nistp256 AAAAE2"] {
            assert!(SshKey::new(good).is_ok(), "{good}");
        }
        let table = [
            ("-----BEGIN OPENSSH PRIVATE KEY-----", "private key"),
            ("ssh-rsa A\nssh-rsa B", "more than one line"),
            ("~/.ssh/id_ed25519.pub", "is not a public key"),
            ("ssh-rsa", "begins with"),
        ];
        for (bad, why) in table {
            let text = SshKey::new(bad).unwrap_err().to_string();
            assert!(text.contains(why), "{bad}: {text}");
        }
    }

    #[test]
    fn a_password_is_hashed_and_stays_secret() {
        let hash = PasswordHash::new("$6$salt$abc./").unwrap();
        assert_eq!(format!("{hash:?}"), "PasswordHash(..)");
        for bad in ["secret", "", "$6$a:b", "$6$a\nb"] {
            let error = PasswordHash::new(bad).unwrap_err().to_string();
            assert!(bad.is_empty() || !error.contains(bad), "{error}");
        }
    }
}

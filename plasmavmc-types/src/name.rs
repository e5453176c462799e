//! Names that people choose.
//!
//! All are DNS labels, so that a VM's name can become its guest's host name, and a name can never be mistaken for a
//! number or an id (see [`crate::VmRef`]).

use uuid::Uuid;

use crate::text::{check_identifier, checked_text};

const MAX_NAME_BYTES: usize = 63;

/// Returns why a text is not a user name that all Linux distributions accept.
fn check_user_name(text: &str) -> Option<String> {
    let is_inner = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_');
    let is_user = text.starts_with(|c: char| matches!(c, 'a'..='z' | '_')) && text.chars().all(is_inner);
    let problem =
        format!("{text:?} must be 1 to 32 letters a to z, digits, hyphens and underscores, and start with a letter");
    (!is_user || text.len() > 32).then_some(problem)
}

/// Returns why a text is not a DNS label that starts with a letter.
fn check_dns_label(text: &str) -> Option<String> {
    let problem = if text.is_empty() {
        "is empty".to_owned()
    } else if text.len() > MAX_NAME_BYTES {
        format!("has {} bytes, at most {MAX_NAME_BYTES} are allowed", text.len())
    } else if !text.starts_with(|c: char| c.is_ascii_lowercase()) {
        format!("{text:?} must start with a letter from a to z")
    } else if text.ends_with('-') {
        format!("{text:?} must not end with a hyphen")
    } else if let Some(bad) = text.chars().find(|c| !matches!(c, 'a'..='z' | '0'..='9' | '-')) {
        format!("{text:?} contains {bad:?}; only a to z, 0 to 9 and hyphens are allowed")
    } else if Uuid::try_parse(text).is_ok() {
        format!("{text:?} looks like an id")
    } else {
        return None;
    };
    Some(problem)
}

checked_text!(
    /// The name of a VM, unique in the cluster.
    VmName,
    "VM name",
    check_dns_label
);
checked_text!(
    /// The name of a host, unique in the cluster.
    HostName,
    "host name",
    check_dns_label
);
checked_text!(
    /// The name of a storage pool.
    PoolName,
    "pool name",
    check_dns_label
);
checked_text!(
    /// The name of something inside a VM (a disk, a NIC) or of a network.
    ShortName,
    "name",
    check_dns_label
);
checked_text!(
    /// The name of a user, in a guest or of the cluster.
    UserName,
    "user name",
    check_user_name
);
checked_text!(
    /// The key of a label: `env`, `team`.
    LabelKey,
    "label",
    |text| check_identifier(text, MAX_NAME_BYTES)
);
checked_text!(
    /// The value of a label: `prod`.
    LabelValue,
    "label value",
    |text| check_identifier(text, MAX_NAME_BYTES)
);
checked_text!(
    /// The name that a caller gives its request, so that a retry gets the same response as the first attempt.
    RequestId,
    "request id",
    |text| check_identifier(text, 128)
);
checked_text!(
    /// The public half of a join token.
    TokenId,
    "token id",
    |text| check_identifier(text, 64)
);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn good_names_are_taken() {
        for good in ["a", "test-vm", "web1", "x--y", &"a".repeat(63), "deadbeef"] {
            assert!(VmName::new(good).is_ok(), "{good}");
        }
    }

    #[test]
    fn bad_names_are_refused_with_the_reason() {
        let table = [
            ("", "is empty"),
            ("101", "must start with a letter"),
            ("-a", "must start with a letter"),
            ("Web", "must start with a letter"),
            ("wEb", "contains 'E'"),
            ("a.b", "contains '.'"),
            ("a b", "contains ' '"),
            ("naïve", "contains 'ï'"),
            ("a/../b", "contains '/'"),
            ("a,if=x", "contains ','"),
            ("a-", "end with a hyphen"),
            ("abcdef01-0000-4000-8000-000000000001", "looks like an id"),
            ("abcdef0100004000800000000000000a", "looks like an id"),
        ];
        for (bad, reason) in table {
            let text = VmName::new(bad).unwrap_err().to_string();
            assert!(text.contains(reason), "{bad}: {text}");
        }
        assert!(VmName::new("a".repeat(64)).is_err());
    }

    #[test]
    fn users_are_those_that_useradd_takes() {
        for good in ["debian", "_apt", "a-b_c1"] {
            assert!(UserName::new(good).is_ok(), "{good}");
        }
        for bad in ["", "1a", "-a", "Root", "a:b", "a b", "a$", &"a".repeat(33)] {
            assert!(UserName::new(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn json_goes_through_the_same_check() {
        assert_eq!(serde_json::from_str::<PoolName>("\"nfs\"").unwrap().as_str(), "nfs");
        let error = serde_json::from_str::<PoolName>("\"a b\"").unwrap_err().to_string();
        assert!(error.contains("invalid pool name"), "{error}");
    }

    proptest! {
        #[test]
        fn a_name_shows_what_it_was_made_of(text in ".{0,70}") {
            if let Ok(name) = VmName::new(text.clone()) {
                prop_assert_eq!(name.to_string().parse::<VmName>().unwrap(), name.clone());
                prop_assert_eq!(name.as_str(), text);
            }
        }

        #[test]
        fn every_label_that_starts_with_a_letter_is_a_name(text in "[a-z]([a-z0-9-]{0,25}[a-z0-9])?") {
            prop_assert!(VmName::new(text).is_ok());
        }
    }
}

//! The default name of a host, and the other names by which clients may call its server.

use std::str::FromStr;

use plasmavmc_types::Address;

/// A name by which clients call a server: no scheme, no port.
#[derive(Debug, Clone)]
pub struct ServerAlias(String);

impl ServerAlias {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ServerAlias {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match format!("{name}:1").parse::<Address>() {
            Ok(_) => Ok(Self(name.to_owned())),
            Err(_) => Err(format!(
                "invalid host name {name:?}: expected a name without scheme or port, such as \
                 \"vms.example.com\""
            )),
        }
    }
}

/// The host name of this machine, as far as it is valid for a host in the cluster.
pub fn default_host_name() -> String {
    let first = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let first = first.trim().to_lowercase();
    let first = first.split('.').next().unwrap_or_default();
    let sanitized: String = first
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
        .collect();
    let sanitized = sanitized.trim_matches('-');
    let named = if sanitized.starts_with(|c: char| c.is_ascii_lowercase()) {
        sanitized.to_owned()
    } else {
        format!("host-{sanitized}").trim_end_matches('-').to_owned()
    };
    named
        .chars()
        .take(63)
        .collect::<String>()
        .trim_end_matches('-')
        .to_owned()
}

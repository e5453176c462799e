//! The syntax of addresses of storage servers.

use core::net::Ipv6Addr;

const MAX_PATH_BYTES: usize = 200;

/// The server and the path of `SERVER:/PATH`.
pub fn parse_nfs_export(export: &str) -> Option<(&str, &str)> {
    let (server, path) = export.split_at(export.find(":/")?);
    let is_ipv6 = || Some(server.strip_prefix('[')?.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok());
    let is_valid = (is_plain_name(server) || is_ipv6() == Some(true))
        && path.len() <= MAX_PATH_BYTES
        && !path.contains(char::is_control);
    is_valid.then(|| (server.trim_matches(['[', ']']), &path[1..]))
}

/// Whether a text is safe as an argument of a program, and as a value in a configuration file.
pub fn is_plain_name(text: &str) -> bool {
    (1..=128).contains(&text.len())
        && !text.starts_with('-')
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it))
}

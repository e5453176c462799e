//! Checksums, as publishers write them.

use std::fmt;
use std::io::{self, Read};
use std::path::Path;

use plasmavmc_kvm::pool_fs;
use serde::Deserialize;
use sha2::digest::DynDigest;
use sha2::{Sha256, Sha512};

const BUFFER_BYTES: usize = 1 << 20;

/// A SHA-256 or SHA-512 in hexadecimal digits. Its length tells which.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Checksum(String);

impl Checksum {
    pub fn new(text: &str) -> Option<Self> {
        let is_checksum = matches!(text.len(), 64 | 128) && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        is_checksum.then(|| Self(text.to_ascii_lowercase()))
    }

    /// The checksum of a file in a publisher's list. If the list has only one, it is the right one whatever name stands
    /// beside it: some publishers write the name of the build there.
    pub(super) fn find_in_list(list: &str, file: &str) -> Option<Self> {
        let entries: Vec<(&str, Self)> = list.lines().filter_map(parse_line).collect();
        let named = entries.iter().find(|(name, _)| *name == file);
        let only = entries.first().filter(|_| entries.len() == 1);
        named.or(only).map(|(_, checksum)| checksum.clone())
    }

    /// A hash with the same algorithm.
    pub fn hasher(&self) -> Box<dyn DynDigest + Send + Sync> {
        match self.0.len() {
            64 => Box::new(Sha256::default()),
            _ => Box::new(Sha512::default()),
        }
    }

    /// Computes the checksum of a local file with the same algorithm.
    pub(super) fn compute_for_file(&self, path: &Path) -> io::Result<Self> {
        let mut hash = self.hasher();
        let mut file = pool_fs::open(path)?;
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            match file.read(&mut buffer) {
                Ok(0) => break,
                Ok(read) => hash.update(&buffer[..read]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self::from_hash(&hash.finalize()))
    }

    /// The checksum with the bytes of a finished SHA-256 or SHA-512.
    pub fn from_hash(hash: &[u8]) -> Self {
        Self(hex::encode(hash))
    }
}

impl TryFrom<String> for Checksum {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::new(&text).ok_or_else(|| format!("{text:?} is not 64 or 128 hexadecimal digits"))
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Reads `HASH  name`, `HASH *name`, `SHA256 (name) = HASH` or only `HASH`.
fn parse_line(line: &str) -> Option<(&str, Checksum)> {
    let line = line.trim();
    if let Some((start, hash)) = line.rsplit_once(" = ") {
        let (_, name) = start.strip_suffix(')')?.split_once(" (")?;
        return Some((name, Checksum::new(hash)?));
    }
    let (hash, name) = line.split_once(' ').unwrap_or((line, ""));
    Some((name.trim_start_matches([' ', '*']), Checksum::new(hash)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_publishers_lists_is_read() {
        let (short, long) = ("0a".repeat(32), "F1".repeat(64));
        let other = "33".repeat(32);
        let signed = format!(
            "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\n# x.qcow2: 583 bytes\nSHA256 (y.qcow2) = {other}\n\
             SHA256 (x.qcow2) = {short}\n-----BEGIN PGP SIGNATURE-----\niQIz/{other}\n"
        );
        for (list, found) in [
            (format!("{other}  y.qcow2\n{short}  x.qcow2\n"), Some(&short)),
            (format!("{short} *x.qcow2\r\n{other} *x.qcow2.zsync\r\n"), Some(&short)),
            (format!("{long}  x.qcow2\n{long}  y.qcow2\n"), Some(&long)),
            (signed, Some(&short)),
            (format!("{long}\n"), Some(&long)),
            (format!("{short} x-build7.qcow2\n"), Some(&short)),
            (format!("{short}  y.qcow2\n{other}  z.qcow2\n"), None),
            ("<html>Please log in</html>".to_owned(), None),
            (format!("{}  x.qcow2\n", "d4".repeat(16)), None),
            (String::new(), None),
        ] {
            let expected = found.map(|digits| Checksum(digits.to_lowercase()));
            assert_eq!(Checksum::find_in_list(&list, "x.qcow2"), expected, "{list}");
        }
    }

    #[test]
    fn the_checksum_of_a_file_is_of_the_kind_that_is_expected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "abc").unwrap();
        for (digits, start) in [(64, "ba7816bf8f01cfea"), (128, "ddaf35a193617aba")] {
            let expected = Checksum::new(&"0".repeat(digits)).unwrap();
            let found = expected.compute_for_file(file.path()).unwrap().to_string();
            assert!(found.len() == digits && found.starts_with(start), "{found}");
        }
    }
}

//! The identity of this member, and the last known addresses of the others. Both are small, readable text files with a
//! checksum that detects changes.

use std::io;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::types::MemberId;

/// The identity of a member in its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberIdentity {
    pub cluster_id: String,
    pub member_id: MemberId,
    /// The member still has to request its promotion to voter.
    pub wants_vote: bool,
    /// The member that this one replaces when it becomes a voter.
    pub replaces: Option<MemberId>,
    /// The member was part of the membership once. If it is missing there now, it was removed.
    pub founded: bool,
}

/// The last known addresses of the members.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct KnownPeers {
    pub addresses: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is damaged")]
    Damaged { path: PathBuf },
}

#[derive(Debug, Serialize, Deserialize)]
struct ChecksumEnvelope {
    content: serde_json::Value,
    crc32: u32,
}

/// Reads a file with a checksum; `None` if there is none.
pub fn read_checksummed<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, IdentityError> {
    let damaged = || IdentityError::Damaged { path: path.to_owned() };
    let text = match std::fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            return Err(IdentityError::Io {
                path: path.to_owned(),
                source,
            });
        }
    };
    let envelope: ChecksumEnvelope = serde_json::from_slice(&text).map_err(|_| damaged())?;
    if envelope.crc32 != checksum(&envelope.content) {
        return Err(damaged());
    }
    serde_json::from_value(envelope.content)
        .map(Some)
        .map_err(|_| damaged())
}

/// Writes a file with a checksum, and syncs it.
pub fn write_checksummed<T: Serialize>(path: &Path, value: &T) -> Result<(), IdentityError> {
    let context = |source| IdentityError::Io {
        path: path.to_owned(),
        source,
    };
    let content = serde_json::to_value(value).map_err(|error| context(error.into()))?;
    let envelope = ChecksumEnvelope {
        crc32: checksum(&content),
        content,
    };
    let text = serde_json::to_vec_pretty(&envelope).map_err(|error| context(error.into()))?;
    files::replace_atomically(path, &text).map_err(context)
}

fn checksum(content: &serde_json::Value) -> u32 {
    crc32fast::hash(content.to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_altered_identity_is_damaged_whatever_was_altered() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("identity.json");
        assert!(read_checksummed::<MemberIdentity>(&path).unwrap().is_none());
        let identity = MemberIdentity {
            cluster_id: "c".to_owned(),
            member_id: 3,
            wants_vote: false,
            replaces: None,
            founded: true,
        };
        write_checksummed(&path, &identity).unwrap();
        assert_eq!(
            read_checksummed::<MemberIdentity>(&path).unwrap(),
            Some(identity.clone())
        );
        let text = std::fs::read(&path).unwrap();
        for at in 0..text.len() {
            for bit in 0..8 {
                let mut altered = text.clone();
                altered[at] ^= 1 << bit;
                std::fs::write(&path, &altered).unwrap();
                match read_checksummed::<MemberIdentity>(&path) {
                    Ok(Some(same)) => assert_eq!(same, identity, "byte {at}"),
                    Ok(None) => panic!("byte {at}"),
                    Err(_) => {}
                }
            }
        }
    }
}

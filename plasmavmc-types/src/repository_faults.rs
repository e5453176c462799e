//! What can be wrong with the files of a backup repository.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A file is named by its path in the repository, and a backup by its whole id. The gravest fault comes first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepositoryFault {
    /// It decrypts, but is not what its hash says. A failing disk cannot cause that.
    Tampered(String),
    /// The cluster or the repository knows of this backup, and nothing says that it was deleted.
    MissingBackup(String),
    /// A piece of this backup has no good copy.
    IncompleteBackup(String),
    /// A file of data that does not match its hash.
    DamagedPack(String),
    /// The same for the file that describes a backup.
    DamagedSnapshot(String),
    /// A file of data that the index names.
    MissingPack(String),
    /// A file that cannot be decoded, and that no backup is known to need.
    Junk(String),
}

impl RepositoryFault {
    /// Whether it hides what the backups need, or shows that somebody is at work on them.
    pub fn stops_deletion(&self) -> bool {
        matches!(
            self,
            Self::Tampered(_) | Self::MissingBackup(_) | Self::IncompleteBackup(_) | Self::DamagedSnapshot(_)
        )
    }

    /// Whether new backups may be unusable too, because they share data with old ones.
    pub fn affects_new_backups(&self) -> bool {
        matches!(
            self,
            Self::Tampered(_) | Self::IncompleteBackup(_) | Self::DamagedPack(_)
        )
    }

    /// Whether only a check of all data can show that it is gone.
    pub fn needs_full_check(&self) -> bool {
        matches!(self, Self::Tampered(_) | Self::DamagedPack(_))
    }

    /// The file or the backup.
    pub fn subject(&self) -> &str {
        match self {
            Self::Tampered(subject)
            | Self::MissingBackup(subject)
            | Self::IncompleteBackup(subject)
            | Self::DamagedPack(subject)
            | Self::DamagedSnapshot(subject)
            | Self::MissingPack(subject)
            | Self::Junk(subject) => subject,
        }
    }

    fn is_same_kind(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }

    fn remedy(&self) -> &'static str {
        match self {
            Self::Tampered(_) => {
                "Treat it as an attack. Move the file out of the repository, run 'restic rebuild-index', and check all data"
            }
            Self::MissingBackup(_) => {
                "Put it back. If it was removed on purpose, delete the backup by this ID, or run 'restic rebuild-index'"
            }
            Self::IncompleteBackup(_) => {
                "Put missing files back. Otherwise run 'restic rebuild-index', back up each VM again, and check the target. \
                 Then delete the backups that it still names"
            }
            Self::DamagedPack(_) => {
                "Move the file out of the repository, run 'restic rebuild-index', and check all data"
            }
            Self::MissingPack(_) => "Put it back, or run 'restic rebuild-index'",
            Self::DamagedSnapshot(_) | Self::Junk(_) => "Move the file out of the repository, and check the target",
        }
    }
}

impl fmt::Display for RepositoryFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tampered(file) => write!(f, "the repository was tampered with: {file} does not match its hashes"),
            Self::MissingBackup(id) => write!(f, "backup {id} is missing"),
            Self::IncompleteBackup(id) => write!(f, "data of backup {id:.8} is missing or damaged"),
            Self::DamagedPack(file) | Self::DamagedSnapshot(file) => write!(f, "{file} is damaged"),
            Self::MissingPack(file) => write!(f, "{file} is missing"),
            Self::Junk(file) => write!(f, "{file} cannot be decoded, and is ignored"),
        }
    }
}

/// A few faults of each kind, so that a flood of junk neither fills the store nor hides a grave one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RepositoryFaults(BTreeSet<RepositoryFault>);

impl RepositoryFaults {
    const MAX_PER_KIND: usize = 8;
    const MAX_SHOWN_PER_KIND: usize = 2;
    const MAX_SUBJECT_BYTES: usize = 80;

    /// Returns whether it was added. The process that reads a repository may have been taken over, so its words are checked.
    pub fn insert(&mut self, fault: RepositoryFault) -> bool {
        let subject = fault.subject();
        let is_plain = subject.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'/');
        if !is_plain || subject.len() > Self::MAX_SUBJECT_BYTES {
            return false;
        }
        let of_its_kind = self.iter().filter(|it| it.is_same_kind(&fault)).count();
        of_its_kind < Self::MAX_PER_KIND && self.0.insert(fault)
    }

    pub fn iter(&self) -> impl Iterator<Item = &RepositoryFault> {
        self.0.iter()
    }

    pub fn retain(&mut self, keeps: impl FnMut(&RepositoryFault) -> bool) {
        self.0.retain(keeps);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Extend<RepositoryFault> for RepositoryFaults {
    fn extend<I: IntoIterator<Item = RepositoryFault>>(&mut self, faults: I) {
        for fault in faults {
            self.insert(fault);
        }
    }
}

impl FromIterator<RepositoryFault> for RepositoryFaults {
    fn from_iter<I: IntoIterator<Item = RepositoryFault>>(faults: I) -> Self {
        let mut all = Self::default();
        all.extend(faults);
        all
    }
}

/// The first ones of each kind, so that a missing file is named beside the backups that need it. Then the remedy for the
/// gravest.
impl fmt::Display for RepositoryFaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(gravest) = self.0.first() else {
            return Ok(());
        };
        let all = Vec::from_iter(self.iter());
        let kinds = all.chunk_by(|one, other| one.is_same_kind(other));
        let shown = kinds.flat_map(|faults| faults.iter().take(Self::MAX_SHOWN_PER_KIND));
        let shown = Vec::from_iter(shown.map(ToString::to_string));
        f.write_str(&shown.join("; "))?;
        if self.0.len() > shown.len() {
            write!(f, "; and at least {} more", self.0.len() - shown.len())?;
        }
        write!(f, ". {}", gravest.remedy())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_junk_does_not_hide_a_grave_fault() {
        let junk = (0..1000).map(|number| RepositoryFault::Junk(format!("keys/{number}")));
        let mut faults = RepositoryFaults::from_iter(junk);
        assert!(faults.insert(RepositoryFault::Tampered("index/ab".to_owned())));
        assert!(!faults.insert(RepositoryFault::Tampered("\u{1b}[2J".to_owned())));
        assert_eq!(faults.iter().count(), RepositoryFaults::MAX_PER_KIND + 1);
        let text = faults.to_string();
        assert!(text.starts_with("the repository was tampered with: index/ab"), "{text}");
        assert!(text.contains("at least 6 more. Treat it as an attack"), "{text}");
    }

    #[test]
    fn a_missing_file_is_named_however_many_backups_need_it() {
        let backups = (0..5).map(|number| RepositoryFault::IncompleteBackup(number.to_string()));
        let mut faults = RepositoryFaults::from_iter(backups);
        faults.insert(RepositoryFault::MissingPack("data/ab/abcd".to_owned()));
        assert!(faults.to_string().contains("data/ab/abcd is missing"), "{faults}");
    }
}

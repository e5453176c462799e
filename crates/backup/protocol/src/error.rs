//! Why a repository cannot be used. The errors travel between processes, so they contain their causes as text.

use plasmavmc_types::RepositoryFaults;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum BackupError {
    #[error(
        "invalid repository address {0:?}: expected /DIRECTORY, nfs:SERVER:/PATH, rest:https://HOST/PATH, \
         sftp:USER@HOST:PATH or s3:https://HOST/BUCKET"
    )]
    Address(String),
    #[error("no repository found at {0}. A directory must be mounted at the same path on every host")]
    NoRepository(String),
    #[error("wrong key for the repository")]
    WrongKey,
    #[error("backup {0} not found in the repository")]
    NoBackup(String),
    #[error("{0}")]
    File(String),
    #[error("in the repository, the VM {0}")]
    NotOwner(String),
    #[error(
        "{0} has claimed a VM at the same time, so nothing was started. Decide which cluster is to run it, and repeat the command there"
    )]
    Rival(String),
    #[error("the backup target has not responded for {0} s")]
    Hangs(u64),
    #[error("backup target error: {0}")]
    Target(String),
    #[error("the repository is damaged or cannot be read: {0}")]
    Damaged(String),
    #[error("{0}")]
    Faulty(RepositoryFaults),
    #[error("the backup worker failed: {0}")]
    Worker(String),
}

impl From<std::io::Error> for BackupError {
    fn from(error: std::io::Error) -> Self {
        Self::Worker(error.to_string())
    }
}

impl From<serde_json::Error> for BackupError {
    fn from(error: serde_json::Error) -> Self {
        Self::Damaged(error.to_string())
    }
}

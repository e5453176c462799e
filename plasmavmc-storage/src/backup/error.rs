//! Why a repository cannot be used. The errors travel between processes, so they contain their causes as text.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum BackupError {
    #[error(
        "{0:?} is no address of a repository: use /DIRECTORY, rest:https://HOST/PATH, sftp:USER@HOST:PATH or \
         s3:https://HOST/BUCKET"
    )]
    Address(String),
    #[error("there is no repository at {0}. If it is a directory, it has to be mounted there on every host")]
    NoRepository(String),
    #[error("the key does not open the repository")]
    WrongKey,
    #[error("the repository has no backup {0}")]
    NoBackup(String),
    #[error("the target has not answered for {0} s")]
    Hangs(u64),
    #[error("the target fails: {0}")]
    Target(String),
    #[error("the repository is damaged or cannot be read: {0}")]
    Damaged(String),
    #[error("the process that works on the repository has failed: {0}")]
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

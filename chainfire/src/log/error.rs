//! The reasons why a log cannot be opened, and why it stopped.

use std::io;
use std::path::{Path, PathBuf};

/// Why a log cannot be opened. No acknowledged data was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{} is in use by another process: two servers cannot share one data directory", directory.display())]
    Locked { directory: PathBuf },
    #[error("{} has format {found}, this version reads up to {supported}: upgrade this server", directory.display())]
    NewerFormat {
        directory: PathBuf,
        found: u32,
        supported: u32,
    },
    #[error("{} is damaged: {detail}; this member must be reseeded with a new ID", directory.display())]
    Corrupt { directory: PathBuf, detail: String },
    #[error(
        "{} was rolled back: {evidence}; this member must not vote and must be reseeded with a new ID",
        directory.display()
    )]
    RolledBack {
        directory: PathBuf,
        evidence: RollbackEvidence,
    },
    #[error("no space left for the log in {}: {source}", directory.display())]
    DiskFull {
        directory: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot open the log in {}: {source}", directory.display())]
    Io {
        directory: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The evidence that a log is older than it was, or may be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RollbackEvidence {
    #[error("{what} is {found}, but {durable} had been synced to disk")]
    Regressed {
        what: &'static str,
        found: String,
        durable: String,
    },
    #[error("the log has entries or a vote, but its watermark is missing")]
    WatermarkMissing,
    #[error("the watermark is unreadable, so the last durable position is unknown")]
    WatermarkUnreadable,
}

impl OpenError {
    pub(super) fn from_io(directory: &Path, source: io::Error) -> Self {
        let directory = directory.to_path_buf();
        match source.kind() {
            io::ErrorKind::WouldBlock => OpenError::Locked { directory },
            // The underlying log reports contradictory records as `Other`.
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::Other => OpenError::Corrupt {
                directory,
                detail: source.to_string(),
            },
            kind if is_out_of_space(kind) => OpenError::DiskFull { directory, source },
            _ => OpenError::Io { directory, source },
        }
    }
}

/// Why the log stopped. It accepts no further writes. After it is closed and reopened, it continues from what was
/// durable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the log stopped: {detail}")]
pub struct LogFailure {
    pub kind: LogFailureKind,
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFailureKind {
    /// The limit of disk space, quota or file size is reached. Clears once space is available.
    DiskFull,
    /// An entry exceeds the limit of the log, which is a bug in the proposer.
    TooLarge,
    /// A disk error, or a write that contradicts the log.
    Io,
}

impl LogFailure {
    pub(super) fn from_io(error: &io::Error) -> Self {
        let kind = match error.kind() {
            kind if is_out_of_space(kind) => LogFailureKind::DiskFull,
            _ => LogFailureKind::Io,
        };
        Self {
            kind,
            detail: error.to_string(),
        }
    }

    pub(super) fn into_io(self) -> io::Error {
        let kind = match self.kind {
            LogFailureKind::DiskFull => io::ErrorKind::StorageFull,
            LogFailureKind::TooLarge | LogFailureKind::Io => io::ErrorKind::Other,
        };
        io::Error::new(kind, self.to_string())
    }
}

fn is_out_of_space(kind: io::ErrorKind) -> bool {
    matches!(
        kind,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}

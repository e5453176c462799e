//! Opens the stored state of a member: finds the newest valid base, or rebuilds one.
//!
//! ```text
//! snapshot file beyond the end of the log ──────────────────► load it into a new base
//! base adds up and reaches the log ─────────────────────────► use it
//! else, newest whole snapshot file reaches the log ─────────► load it into a new base
//! else, the log still begins at its first entry ────────────► begin with nothing, replay it
//! else ─────────────────────────────────────────────────────► NeedsReseed: only the leader can help
//! ```
//! An invalid base is moved aside. It is never repaired in place and never silently deleted.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::base::{BaseError, BaseTree};
use super::boundary::EntryBoundary;
use super::machine::StateMachine;
use super::persist::FlushLimits;
use super::read::AppliedState;
use super::snapshot::{SnapshotError, SnapshotFile, SnapshotReader, SnapshotStore};
use super::window::HistoryWindow;
use crate::codec::CodecError;
use crate::files;
use crate::kv::KvLimits;
use crate::metrics::StateMetrics;
use crate::types::LogId;

/// The number of rows per batch while a snapshot is loaded.
const LOAD_BATCH_ROWS: usize = 1024;
/// How many damaged bases are kept for inspection.
const MAX_DAMAGED_BASES: usize = 2;

#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Base(#[from] BaseError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("the applied state is lost ({reason}) and the log has been compacted, so it cannot be replayed")]
    NeedsReseed { reason: String },
}

impl StateError {
    pub fn is_disk_full(&self) -> bool {
        match self {
            StateError::Io { source, .. } => source.kind() == io::ErrorKind::StorageFull,
            StateError::Base(BaseError::Sled(sled::Error::Io(source))) => source.kind() == io::ErrorKind::StorageFull,
            StateError::Snapshot(error) => error.is_disk_full(),
            _ => false,
        }
    }
}

/// The settings for opening a state.
#[derive(Debug, Clone)]
pub struct StateOptions {
    pub directory: PathBuf,
    pub limits: KvLimits,
    pub flush: FlushLimits,
}

/// The range of entries in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogExtent {
    /// The last entry that was purged.
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
}

/// The condition of the stored state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpenReport {
    Intact,
    /// The base was unusable and has been rebuilt.
    Rebuilt {
        reason: String,
    },
}

#[derive(Debug)]
pub struct OpenedState {
    pub machine: StateMachine,
    pub state: AppliedState,
    pub report: OpenReport,
    /// The log id of the newest snapshot. It was committed.
    pub snapshot_log_id: Option<LogId>,
}

/// Opens the state in a directory, together with its log.
pub fn open(options: &StateOptions, log: LogExtent, metrics: Arc<StateMetrics>) -> Result<OpenedState, StateError> {
    let directory = StateDirectory::open(&options.directory.join("state"))?;
    let snapshots = SnapshotStore::open(&options.directory.join("snapshots"))?;
    let (newest, damaged) = snapshots.newest();
    for error in &damaged {
        tracing::warn!(%error, "a snapshot is not usable");
    }
    // sled panics on some trees that a power loss has torn.
    let opened = std::panic::catch_unwind(|| open_base(&directory, log.purged));
    let torn = || StateError::NeedsReseed {
        reason: "sled cannot read the database".to_owned(),
    };
    let ((base, tip), report) = match opened.unwrap_or_else(|_| Err(torn())) {
        // A snapshot that is newer than the log was received or restored, but not loaded yet.
        Ok(_) if newest.as_ref().is_some_and(|file| file.last_log_id() > log.last) => {
            let reason = "a snapshot is newer than the log".to_owned();
            let rebuilt = rebuild_base(&directory, newest.as_ref(), log.purged, &reason)?;
            (rebuilt, OpenReport::Intact)
        }
        Ok(sound) => (sound, OpenReport::Intact),
        Err(error) if error.is_disk_full() => return Err(error),
        Err(error) => {
            let reason = error.to_string();
            tracing::warn!(%reason, "the applied state is not usable; rebuilding it");
            let rebuilt = rebuild_base(&directory, newest.as_ref(), log.purged, &reason)?;
            (rebuilt, OpenReport::Rebuilt { reason })
        }
    };
    // A snapshot from before the purged part of the log is useless for other members.
    let current = newest.filter(|file| file.last_log_id() >= log.purged);
    let snapshot_log_id = current.as_ref().and_then(SnapshotFile::last_log_id);
    let state = AppliedState::new(HistoryWindow::new(base, tip), options.limits);
    let machine =
        StateMachine::new(state.clone(), snapshots, directory, current, options.flush, metrics).map_err(|source| {
            StateError::Io {
                path: options.directory.clone(),
                source,
            }
        })?;
    Ok(OpenedState {
        machine,
        state,
        report,
        snapshot_log_id,
    })
}

fn open_base(directory: &StateDirectory, purged: Option<LogId>) -> Result<(Arc<BaseTree>, EntryBoundary), StateError> {
    let generation = directory.current_generation()?;
    let base = BaseTree::open(&directory.generation_path(generation))?;
    let meta = base.verify_digest()?;
    let tip = EntryBoundary::from_meta(meta)?;
    if tip.applied < purged {
        return Err(StateError::NeedsReseed {
            reason: "the state is older than the first log entry".to_owned(),
        });
    }
    directory.remove_other_generations(generation);
    Ok((Arc::new(base), tip))
}

fn rebuild_base(
    directory: &StateDirectory,
    newest: Option<&SnapshotFile>,
    purged: Option<LogId>,
    reason: &str,
) -> Result<(Arc<BaseTree>, EntryBoundary), StateError> {
    directory.quarantine_generations()?;
    match newest {
        Some(file) if file.last_log_id() >= purged => {
            let (base, tip, _) = base_from_snapshot(directory, file)?;
            Ok((base, tip))
        }
        _ if purged.is_none() => {
            let generation = directory.next_generation()?;
            let base = BaseTree::open(&directory.generation_path(generation))?;
            directory.set_current_generation(generation)?;
            Ok((Arc::new(base), EntryBoundary::default()))
        }
        _ => Err(StateError::NeedsReseed {
            reason: reason.to_owned(),
        }),
    }
}

/// Creates a new base from a snapshot and makes it the current one.
pub fn base_from_snapshot(
    directory: &StateDirectory,
    file: &SnapshotFile,
) -> Result<(Arc<BaseTree>, EntryBoundary, u64), StateError> {
    let generation = directory.next_generation()?;
    let base = BaseTree::open(&directory.generation_path(generation))?;
    let mut reader = SnapshotReader::open(&file.path)?;
    let mut rows = Vec::with_capacity(LOAD_BATCH_ROWS);
    while let Some((key, row)) = reader.next_row()? {
        rows.push((key, Some(row)));
        if rows.len() == LOAD_BATCH_ROWS {
            base.write(&rows, None)?;
            rows.clear();
        }
    }
    // The base becomes valid only with its metadata record.
    base.write(&rows, Some(reader.meta()))?;
    base.flush()?;
    let tip = EntryBoundary::from_meta(reader.into_meta())?;
    directory.set_current_generation(generation)?;
    Ok((Arc::new(base), tip, generation))
}

/// The directory of the bases: one `gen-N` each, and `CURRENT`, which names the one in use.
#[derive(Debug, Clone)]
pub struct StateDirectory {
    root: PathBuf,
}

impl StateDirectory {
    fn open(root: &Path) -> Result<Self, StateError> {
        let directory = Self { root: root.to_owned() };
        std::fs::create_dir_all(root).map_err(|source| directory.io_error(source))?;
        Ok(directory)
    }

    fn generation_path(&self, generation: u64) -> PathBuf {
        self.root.join(format!("gen-{generation}"))
    }

    /// The generation in use; 1 in a new directory.
    fn current_generation(&self) -> Result<u64, StateError> {
        match std::fs::read_to_string(self.root.join("CURRENT")) {
            Ok(text) => text.trim().parse().map_err(|_| StateError::NeedsReseed {
                reason: "the CURRENT file is unreadable".to_owned(),
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if self.generations().is_empty() {
                    self.set_current_generation(1)?;
                    return Ok(1);
                }
                Err(StateError::NeedsReseed {
                    reason: "the CURRENT file is missing".to_owned(),
                })
            }
            Err(error) => Err(self.io_error(error)),
        }
    }

    fn set_current_generation(&self, generation: u64) -> Result<(), StateError> {
        files::replace_atomically(&self.root.join("CURRENT"), format!("{generation}\n").as_bytes())
            .map_err(|source| self.io_error(source))
    }

    /// A generation number that has not been used here.
    fn next_generation(&self) -> Result<u64, StateError> {
        let highest = self.generations().into_iter().max().unwrap_or(0);
        let generation = highest.max(self.current_generation().unwrap_or(0)) + 1;
        Ok(generation)
    }

    /// Deletes the bases that are not in use, which an interrupted load left behind.
    pub fn remove_other_generations(&self, keep: u64) {
        for generation in self.generations() {
            if generation != keep {
                // If this fails, the next call deletes the rest.
                let _ = std::fs::remove_dir_all(self.generation_path(generation));
            }
        }
    }

    fn quarantine_generations(&self) -> Result<(), StateError> {
        let generations = self.generations();
        for generation in &generations {
            let from = self.generation_path(*generation);
            let to = self
                .root
                .join(format!("damaged-{}-{generation}", files::unix_seconds()));
            std::fs::rename(&from, &to).map_err(|source| self.io_error(source))?;
        }
        let mut damaged: Vec<PathBuf> = self
            .entries()
            .filter(|path| has_name_prefix(path, "damaged-"))
            .collect();
        damaged.sort();
        for path in damaged.iter().rev().skip(MAX_DAMAGED_BASES) {
            let _ = std::fs::remove_dir_all(path);
        }
        Ok(())
    }

    fn generations(&self) -> Vec<u64> {
        self.entries()
            .filter_map(|path| path.file_name()?.to_str()?.strip_prefix("gen-")?.parse().ok())
            .collect()
    }

    fn entries(&self) -> impl Iterator<Item = PathBuf> {
        std::fs::read_dir(&self.root)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    }

    fn io_error(&self, source: io::Error) -> StateError {
        StateError::Io {
            path: self.root.clone(),
            source,
        }
    }
}

fn has_name_prefix(path: &Path, prefix: &str) -> bool {
    path.file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with(prefix))
}

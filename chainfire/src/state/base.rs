//! The base: a sled tree with one row per key as of one log id, and a metadata record that names this id.
//!
//! sled does not sync its writes to the disk (its flush is `sync_file_range`), so after a power failure the tree may be
//! older, torn or unreadable. The member does not depend on it: [`BaseTree::verify_digest`] reads every row at the start, and a
//! base whose rows do not match its record is replaced by one that is built from the last snapshot file and the log.
//! The checksums of sled cover later reads.

#[cfg(test)]
mod tests;

use std::ops::Bound;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;

use super::row::{Row, StateDigest};
use crate::proto;

const TREE_NAME: &str = "rows";
/// The prefix of all row keys, so that none equals the key of the metadata record.
const ROW_PREFIX: u8 = b'r';
const META_KEY: &[u8] = b"m";
/// The maximum size of sled's cache. sled uses no more than the rows need. It reads an uncached row in up to ten parts.
const CACHE_BYTES: u64 = 512 << 20;
/// sled closes its file on its own thread, a moment after the last user of a tree is gone.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, thiserror::Error)]
pub enum BaseError {
    #[error("the state tree cannot be read or written: {0}")]
    Sled(#[from] sled::Error),
    #[error("the state tree contains invalid data: {0}")]
    Undecodable(#[from] prost::DecodeError),
    #[error("state integrity check failed: {found} rows found, {expected} recorded{detail}")]
    DigestMismatch {
        found: u64,
        expected: u64,
        detail: &'static str,
    },
}

/// A change to one row of the base; `None`: the key is deleted.
pub type RowChange = (Bytes, Option<Row>);

#[derive(Debug)]
pub struct BaseTree {
    // Must be dropped before the database.
    tree: sled::Tree,
    _db: sled::Db,
}

impl BaseTree {
    /// Opens the base in a directory, or creates an empty one.
    pub fn open(directory: &Path) -> Result<Self, BaseError> {
        remove_unfinished_sled_snapshots(directory);
        let config = sled::Config::new()
            .path(directory)
            .cache_capacity(CACHE_BYTES)
            // sled's own flusher would delay a shutdown while it sleeps. Our flusher replaces it.
            .flush_every_ms(None);
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let db = loop {
            match config.open() {
                Err(error) if is_file_locked(&error) && Instant::now() < deadline => sleep_before_retry(),
                opened => break opened?,
            }
        };
        let tree = db.open_tree(TREE_NAME)?;
        Ok(Self { tree, _db: db })
    }

    /// Reads every row, compares their digest with the record, and returns the record. This takes about 0.2 s for
    /// 100,000 keys.
    pub fn verify_digest(&self) -> Result<proto::StateMeta, BaseError> {
        let meta = match self.tree.get(META_KEY)? {
            None => proto::StateMeta::default(),
            Some(bytes) => proto::StateMeta::decode(&bytes[..])?,
        };
        let mut digest = StateDigest::default();
        let mut found = 0;
        for row in self.scan(b"", b"", None) {
            let (key, row) = row?;
            digest.add(&key, &row);
            found += 1;
        }
        let expected = meta.keys;
        let differs = |detail| BaseError::DigestMismatch {
            found,
            expected,
            detail,
        };
        if found != expected {
            return Err(differs(""));
        }
        if StateDigest::from_bytes(&meta.digest) != Some(digest) {
            return Err(differs(", and their content differs"));
        }
        Ok(meta)
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Row>, BaseError> {
        match self.tree.get(row_key(key))? {
            None => Ok(None),
            Some(bytes) => Ok(Some(Row::decode(Bytes::copy_from_slice(&bytes))?)),
        }
    }

    /// The rows with keys in `(after, end)`, or from `start` on when `after` is empty, in order.
    pub fn scan<'a>(
        &'a self,
        start: &[u8],
        after: &[u8],
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = Result<(Bytes, Row), BaseError>> + use<'a> {
        let low = if after.is_empty() {
            Bound::Included(row_key(start))
        } else {
            Bound::Excluded(row_key(after))
        };
        let high = Bound::Excluded(end.map_or_else(|| vec![ROW_PREFIX + 1], row_key));
        self.tree.range::<Vec<u8>, _>((low, high)).map(|item| {
            let (key, bytes) = item?;
            let row = Row::decode(Bytes::copy_from_slice(&bytes))?;
            Ok((Bytes::copy_from_slice(&key[1..]), row))
        })
    }

    /// Changes rows, and optionally the record, atomically.
    pub fn write(&self, rows: &[RowChange], meta: Option<&proto::StateMeta>) -> Result<(), BaseError> {
        let mut batch = sled::Batch::default();
        for (key, row) in rows {
            match row {
                Some(row) => batch.insert(row_key(key), row.encode()),
                None => batch.remove(row_key(key)),
            }
        }
        if let Some(meta) = meta {
            batch.insert(META_KEY, meta.encode_to_vec());
        }
        Ok(self.tree.apply_batch(batch)?)
    }

    pub fn flush(&self) -> Result<(), BaseError> {
        self.tree.flush()?;
        Ok(())
    }
}

fn row_key(key: &[u8]) -> Vec<u8> {
    [&[ROW_PREFIX], key].concat()
}

/// Whether sled has not closed the file yet. No other process can have it open, because the parent directory is locked.
fn is_file_locked(error: &sled::Error) -> bool {
    matches!(error, sled::Error::Io(error) if error.to_string().contains("could not acquire lock"))
}

#[expect(
    clippy::disallowed_methods,
    reason = "opening blocks anyhow; bounded by its deadline"
)]
fn sleep_before_retry() {
    std::thread::sleep(OPEN_RETRY_INTERVAL);
}

/// Deletes unfinished snapshots of sled: it refuses to open if a crash left one behind.
fn remove_unfinished_sled_snapshots(directory: &Path) {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            // If this fails, opening the base reports an error.
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

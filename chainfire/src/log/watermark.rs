//! Records outside the log what the log has made durable.
//!
//! A log that was truncated, emptied or restored from an old copy opens without an error and is merely shorter. If the
//! member votes with it, acknowledged data can be lost. So everything that the log makes durable is recorded here
//! before it is acknowledged, and a log that has less is refused.
//!
//! The watermark must never claim more than the log has, or a healthy member would be refused. It is raised only after
//! the log's own sync, and lowered durably before the log is truncated. It may claim less: ordinary updates are written
//! immediately but synced only periodically. They survive a crash of the process and cost a microsecond. Votes are rare
//! and synced at once.
//!
//! There are two slots. Updates stay in one of them until it is synced, so a sync writes one block, and a torn write
//! leaves the other slot intact. Votes and truncations must never be lost, so they are written to both.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::directory::sync_parent;
use super::error::RollbackEvidence;
use crate::types::{LogId, Vote, new_log_id};

const MAGIC: [u8; 4] = *b"CFW1";
/// The slots are in different disk blocks.
const SLOT_STRIDE: u64 = 4096;
const SLOT_BYTES: usize = 4 + 8 + 8 + 2 * LOG_ID_BYTES + VOTE_BYTES + 4;
const LOG_ID_BYTES: usize = 1 + 3 * 8;
const VOTE_BYTES: usize = 1 + 2 * 8 + 1;
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The durable positions of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DurablePosition {
    pub last: Option<LogId>,
    pub purged: Option<LogId>,
    pub vote: Option<Vote>,
}

impl DurablePosition {
    /// Returns evidence of a rollback if `log` is behind this position.
    pub fn detect_rollback(&self, log: &DurablePosition) -> Option<RollbackEvidence> {
        let regression =
            |what, found: String, durable: String| Some(RollbackEvidence::Regressed { what, found, durable });
        if log.last < self.last {
            return regression("the last entry", display_option(&log.last), display_option(&self.last));
        }
        if log.purged < self.purged {
            return regression(
                "the last purged entry",
                display_option(&log.purged),
                display_option(&self.purged),
            );
        }
        // Votes have only a partial order: a vote that is not known to be at least as new counts as older.
        let is_as_new = log.vote >= self.vote;
        if !is_as_new {
            return regression("the vote", display_option(&log.vote), display_option(&self.vote));
        }
        None
    }
}

fn display_option<T: fmt::Display>(value: &Option<T>) -> String {
    value.as_ref().map_or_else(|| "none".to_owned(), T::to_string)
}

/// The watermark file.
#[derive(Debug)]
pub struct Watermark {
    file: File,
    slot: WatermarkSlot,
    dirty: bool,
    synced_at: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WatermarkSlot {
    sequence: u64,
    epoch: u64,
    mark: DurablePosition,
}

impl Watermark {
    /// Reads the file; `None` if there is none. Returns `InvalidData` if neither slot is valid.
    pub fn load(path: &Path) -> io::Result<Option<Self>> {
        let file = match OpenOptions::new().read(true).write(true).open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let newest = (0..2)
            .filter_map(|index| {
                let mut bytes = [0; SLOT_BYTES];
                file.read_exact_at(&mut bytes, index * SLOT_STRIDE).ok()?;
                WatermarkSlot::decode(&bytes)
            })
            .max_by_key(|slot| slot.sequence);
        let slot = newest.ok_or_else(|| {
            let detail = format!("{} cannot be read", path.display());
            io::Error::new(io::ErrorKind::InvalidData, detail)
        })?;
        Ok(Some(Self {
            file,
            slot,
            dirty: false,
            synced_at: Instant::now(),
        }))
    }

    /// Creates the file of a new log atomically.
    pub fn create(path: &Path) -> io::Result<Self> {
        let mut fresh = path.as_os_str().to_owned();
        fresh.push(".new");
        let fresh = PathBuf::from(fresh);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&fresh)?;
        // Write every byte, so that later updates need no additional disk space.
        // One write for both slots would make the kernel cache them as one large page, which is dirtied as a whole.
        for offset in [0, SLOT_STRIDE] {
            file.write_all_at(&[0; SLOT_STRIDE as usize], offset)?;
        }
        let mut watermark = Self {
            file,
            slot: WatermarkSlot {
                sequence: 0,
                epoch: 0,
                mark: DurablePosition::default(),
            },
            dirty: false,
            synced_at: Instant::now(),
        };
        watermark.write_both_slots(DurablePosition::default())?;
        watermark.file.sync_all()?;
        fs::rename(&fresh, path)?;
        sync_parent(path)?;
        Ok(watermark)
    }

    pub fn position(&self) -> DurablePosition {
        self.slot.mark
    }

    /// How many times the log has been opened.
    pub fn epoch(&self) -> u64 {
        self.slot.epoch
    }

    /// Increments the epoch when the log is opened, and records what is durable by then.
    pub fn begin_epoch(&mut self, mark: DurablePosition) -> io::Result<()> {
        self.slot.epoch += 1;
        self.write_both_slots(mark)?;
        self.sync()
    }

    /// Records what has become durable. A new vote is in both slots and synced when this returns.
    pub fn raise(&mut self, mark: DurablePosition) -> io::Result<()> {
        if mark.vote != self.slot.mark.vote {
            self.write_both_slots(mark)?;
            return self.sync();
        }
        // Skipping a number selects the unsynced slot again.
        self.slot.sequence += u64::from(self.dirty);
        self.write_next_slot(mark)
    }

    /// Durably lowers the watermark to `last`, so that the log may be truncated.
    pub fn lower(&mut self, last: Option<LogId>) -> io::Result<()> {
        if self.slot.mark.last <= last {
            return Ok(());
        }
        self.write_both_slots(DurablePosition { last, ..self.slot.mark })?;
        self.sync()
    }

    /// Syncs updates that have been unsynced for a while.
    pub fn sync_if_due(&mut self) -> io::Result<()> {
        if self.dirty && self.synced_at.elapsed() >= SYNC_INTERVAL {
            return self.sync();
        }
        Ok(())
    }

    pub fn sync(&mut self) -> io::Result<()> {
        if self.dirty {
            self.file.sync_data()?;
            self.dirty = false;
            self.synced_at = Instant::now();
        }
        Ok(())
    }

    fn write_both_slots(&mut self, mark: DurablePosition) -> io::Result<()> {
        self.write_next_slot(mark)?;
        self.write_next_slot(mark)
    }

    fn write_next_slot(&mut self, mark: DurablePosition) -> io::Result<()> {
        self.slot.sequence += 1;
        self.slot.mark = mark;
        let offset = self.slot.sequence % 2 * SLOT_STRIDE;
        self.dirty = true;
        self.file.write_all_at(&self.slot.encode(), offset)
    }
}

impl WatermarkSlot {
    fn encode(&self) -> [u8; SLOT_BYTES] {
        let mut bytes = Vec::with_capacity(SLOT_BYTES);
        bytes.extend(MAGIC);
        bytes.extend(self.sequence.to_be_bytes());
        bytes.extend(self.epoch.to_be_bytes());
        for id in [self.mark.last, self.mark.purged] {
            let LogId { leader_id, index } = id.unwrap_or(new_log_id(0, 0, 0));
            bytes.push(u8::from(id.is_some()));
            bytes.extend(
                [leader_id.term, leader_id.node_id, index]
                    .map(u64::to_be_bytes)
                    .as_flattened(),
            );
        }
        let Vote { leader_id, committed } = self.mark.vote.unwrap_or(Vote::new(0, 0));
        bytes.push(u8::from(self.mark.vote.is_some()));
        bytes.extend([leader_id.term, leader_id.node_id].map(u64::to_be_bytes).as_flattened());
        bytes.push(u8::from(committed));
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        let mut slot = [0; SLOT_BYTES];
        slot.copy_from_slice(&bytes);
        slot
    }

    fn decode(bytes: &[u8; SLOT_BYTES]) -> Option<Self> {
        let (content, checksum) = bytes.split_at(SLOT_BYTES - 4);
        if crc32fast::hash(content).to_be_bytes() != checksum {
            return None;
        }
        let mut rest = content.strip_prefix(&MAGIC)?;
        let sequence = take_u64(&mut rest)?;
        let epoch = take_u64(&mut rest)?;
        let last = take_log_id(&mut rest)?;
        let purged = take_log_id(&mut rest)?;
        let has_vote = take_bool(&mut rest)?;
        let mut vote = Vote::new(take_u64(&mut rest)?, take_u64(&mut rest)?);
        vote.committed = take_bool(&mut rest)?;
        let vote = has_vote.then_some(vote);
        Some(Self {
            sequence,
            epoch,
            mark: DurablePosition { last, purged, vote },
        })
    }
}

fn take_u64(from: &mut &[u8]) -> Option<u64> {
    let (number, rest) = from.split_first_chunk()?;
    *from = rest;
    Some(u64::from_be_bytes(*number))
}

fn take_bool(from: &mut &[u8]) -> Option<bool> {
    let (byte, rest) = from.split_first()?;
    *from = rest;
    match byte {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

fn take_log_id(from: &mut &[u8]) -> Option<Option<LogId>> {
    let is_some = take_bool(from)?;
    let (term, leader, index) = (take_u64(from)?, take_u64(from)?, take_u64(from)?);
    let id = new_log_id(term, leader, index);
    Some(is_some.then_some(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        new_log_id(term, 1, index)
    }

    fn mark(term: u64, index: u64) -> DurablePosition {
        DurablePosition {
            last: Some(id(term, index)),
            purged: Some(id(1, 2)),
            vote: Some(Vote::new_committed(term, 9)),
        }
    }

    #[test]
    fn frozen_bytes_of_a_slot() {
        let slot = WatermarkSlot {
            sequence: 5,
            epoch: 2,
            mark: mark(3, 7),
        };
        let hex = slot
            .encode()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>();
        assert_eq!(
            hex,
            "43465731000000000000000500000000000000020100000000000000030000000000000001000000000000000701000000000000000100000000000000010000000000000002010000000000000003000000000000000901d4721c25"
        );
        assert_eq!(WatermarkSlot::decode(&slot.encode()), Some(slot));
    }

    #[test]
    fn the_newest_note_is_found_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("watermark");
        assert!(Watermark::load(&path).unwrap().is_none());
        let mut watermark = Watermark::create(&path).unwrap();
        watermark.begin_epoch(DurablePosition::default()).unwrap();
        for index in 1..=5 {
            watermark.raise(mark(3, index)).unwrap();
            let read = Watermark::load(&path).unwrap().unwrap();
            assert_eq!((read.position(), read.epoch()), (mark(3, index), 1));
        }
    }

    #[test]
    fn a_lost_slot_never_forgets_a_vote_or_a_truncation() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("watermark");
        let mut watermark = Watermark::create(&path).unwrap();
        watermark.raise(mark(3, 9)).unwrap();
        watermark.lower(Some(id(3, 4))).unwrap();
        for slot in 0..2 {
            let whole = fs::read(&path).unwrap();
            watermark
                .file
                .write_all_at(&[0xff; SLOT_BYTES], slot * SLOT_STRIDE)
                .unwrap();
            let read = Watermark::load(&path).unwrap().unwrap().position();
            assert_eq!((read.last, read.vote), (Some(id(3, 4)), mark(3, 9).vote));
            fs::write(&path, whole).unwrap();
        }
    }

    #[test]
    fn updates_between_two_syncs_leave_the_synced_slot_alone() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("watermark");
        let mut watermark = Watermark::create(&path).unwrap();
        watermark.begin_epoch(mark(3, 1)).unwrap();
        let last_indexes = || {
            let bytes = fs::read(&path).unwrap();
            let mut found = [0, SLOT_STRIDE as usize].map(|offset| {
                let slot = WatermarkSlot::decode(bytes[offset..].first_chunk().unwrap());
                slot.unwrap().mark.last.unwrap().index
            });
            found.sort_unstable();
            found
        };
        for synced in [1, 4] {
            for index in synced + 1..=synced + 3 {
                watermark.raise(mark(3, index)).unwrap();
                assert_eq!(last_indexes(), [synced, index]);
            }
            watermark.sync().unwrap();
        }
    }

    #[test]
    fn two_lost_slots_are_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("watermark");
        Watermark::create(&path).unwrap();
        fs::write(&path, [7; 2 * SLOT_STRIDE as usize]).unwrap();
        let error = Watermark::load(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        fs::write(&path, b"").unwrap();
        let error = Watermark::load(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn older_logs_are_told_from_newer_ones() {
        let durable = mark(3, 7);
        let none = |log: DurablePosition| assert_eq!(durable.detect_rollback(&log), None);
        let older = |log: DurablePosition, what: &str| {
            let evidence = durable.detect_rollback(&log).unwrap().to_string();
            assert!(evidence.starts_with(what), "{evidence}");
        };
        none(durable);
        none(mark(3, 8));
        none(mark(4, 5));
        older(mark(3, 6), "the last entry");
        older(mark(2, 70), "the last entry");
        older(DurablePosition { last: None, ..durable }, "the last entry");
        older(
            DurablePosition {
                purged: None,
                ..durable
            },
            "the last purged entry",
        );
        older(DurablePosition { vote: None, ..durable }, "the vote");
        let uncommitted = Some(Vote::new(3, 9));
        older(
            DurablePosition {
                vote: uncommitted,
                ..durable
            },
            "the vote",
        );
    }
}

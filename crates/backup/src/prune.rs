//! Frees the data that no backup needs.
//!
//! ```text
//!   live --unused, or its used pieces were copied--> marked --a day later, still unused--> deleted
//!     ^                                                |
//!     +-------------- a backup needs it ---------------+
//! ```
//! Backups go on meanwhile. One that has come to rely on a marked pack makes it live again before it ends, and nothing
//! that was marked after it began is deleted while it runs.
//!
//! Must never: change anything if a backup is missing or incomplete, or the repository was tampered with; give up a copy
//! of a piece for one that was not verified; touch what a running backup has uploaded.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::RepositoryFault;
use rustic_core::Id;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::BlobType;

use crate::index::{self, PIECES_PER_FILE, Pack, PackState, Place};
use crate::owners::is_ours;
use crate::pack::{self, PackBuilder};
use crate::reader::pack_fault;
use crate::receipts;
use crate::repository::OpenRepository;
use crate::storage::FileKind;
use crate::survey::Survey;

const HOUR_S: i64 = 3600;
/// A restore that is running has the index from before.
const MARKED_FOR_S: i64 = 23 * HOUR_S;
const CLOCK_TOLERANCE_S: i64 = HOUR_S;
/// Packs are rewritten until no more than this share of all bytes is unused.
const MAX_UNUSED_PERCENT: u64 = 5;
/// One run copies no more than this share of all bytes, or than the minimum.
const MAX_COPIED_PERCENT: u64 = 10;
const MIN_COPY_BUDGET_BYTES: u64 = 256 << 20;
/// Every backup leaves a small pack of each kind. They are joined when there are so many.
const MIN_SMALL_PACKS: usize = 10;

fn full_pack_bytes(kind: BlobType) -> u64 {
    match kind {
        BlobType::Data => 32 << 20,
        BlobType::Tree => 4 << 20,
    }
}

/// What is known about a pack when its fate is decided. Times are in seconds.
#[derive(Debug, Clone, Copy)]
struct PackUsage {
    kind: BlobType,
    state: PackState,
    time: Option<i64>,
    is_listed: bool,
    bytes: u64,
    used_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// It stays as it is.
    Leave,
    Revive,
    /// Its used pieces are copied, and it is marked.
    Repack,
    Mark,
    /// It leaves the index, and its file is deleted.
    Delete,
}

impl PackUsage {
    fn unused_bytes(&self) -> u64 {
        self.bytes - self.used_bytes
    }

    /// Whether a running backup may have written it, or have seen it before its mark.
    fn may_be_in_use(&self, busy_since: Option<i64>) -> bool {
        busy_since.is_some_and(|since| {
            self.time
                .is_none_or(|time| time >= since.saturating_sub(CLOCK_TOLERANCE_S))
        })
    }

    fn fate(&self, now: i64, busy_since: Option<i64>) -> Fate {
        if self.used_bytes > 0 {
            return if self.state == PackState::Live {
                Fate::Leave
            } else {
                Fate::Revive
            };
        }
        if self.may_be_in_use(busy_since) {
            return Fate::Leave;
        }
        if !self.is_listed {
            return Fate::Delete;
        }
        match (self.state, self.time) {
            (PackState::Marked, Some(time)) if time <= now - MARKED_FOR_S => Fate::Delete,
            (PackState::Marked, Some(time)) if time <= now + CLOCK_TOLERANCE_S => Fate::Leave,
            _ => Fate::Mark,
        }
    }
}

fn plan(packs: &[PackUsage], now: i64, busy_since: Option<i64>) -> Vec<Fate> {
    let mut fates = Vec::from_iter(packs.iter().map(|pack| pack.fate(now, busy_since)));
    let used = Vec::from_iter(packs.iter().enumerate().filter(|(_, pack)| pack.used_bytes > 0));
    let total_bytes: u64 = used.iter().map(|(_, pack)| pack.bytes).sum();
    let mut unused_bytes: u64 = used.iter().map(|(_, pack)| pack.unused_bytes()).sum();
    let mut budget = (total_bytes / 100 * MAX_COPIED_PERCENT).max(MIN_COPY_BUDGET_BYTES);
    let mut candidates = used;
    candidates.retain(|(_, pack)| !pack.may_be_in_use(busy_since));
    // Those that free the most for each byte that is copied come first.
    candidates.sort_by_key(|(_, pack)| pack.used_bytes * 1000 / pack.bytes);
    let is_small = |pack: &PackUsage| pack.bytes < full_pack_bytes(pack.kind) / 4;
    let mut small_packs = BTreeMap::<BlobType, usize>::new();
    for (_, pack) in candidates.iter().filter(|(_, pack)| is_small(pack)) {
        *small_packs.entry(pack.kind).or_default() += 1;
    }
    for (position, pack) in candidates {
        let is_wasteful = pack.unused_bytes() > 0 && unused_bytes * 100 > total_bytes * MAX_UNUSED_PERCENT;
        let is_joined = is_small(pack) && small_packs[&pack.kind] >= MIN_SMALL_PACKS;
        if (is_wasteful || is_joined) && pack.used_bytes <= budget {
            budget -= pack.used_bytes;
            unused_bytes -= pack.unused_bytes();
            fates[position] = Fate::Repack;
        }
    }
    fates
}

/// The caller has the lock for pruning. A test gives it another `clock`.
pub fn prune(repository: &OpenRepository, clock: impl Fn() -> Timestamp) -> Result<(), BackupError> {
    let survey = Survey::take(repository)?;
    repository.fail_on(RepositoryFault::stops_deletion)?;
    let index = &survey.reader.index;
    let ours = survey.snapshots.iter().filter(|it| is_ours(it)).map(|it| *it.id);
    receipts::complete(repository, &Vec::from_iter(ours), &index.receipts)?;
    let mut kept = Vec::with_capacity(survey.needed.len());
    for key in &survey.needed {
        kept.push(
            survey
                .best_copy(*key)
                .ok_or_else(|| survey.reader.lost_piece_error(*key))?,
        );
    }
    kept.sort_unstable();
    let fates = plan(&usage(&survey, &kept), clock().as_second(), survey.busy_since);
    kept.retain(|place| fates[place.pack as usize] == Fate::Repack);
    let copies = repack(&survey, &kept, clock())?;
    replace_index(&survey, &fates, copies, clock())?;
    for id in survey.pack_files.keys() {
        if index.descriptions_of(id).iter().all(|it| fates[*it] == Fate::Delete) {
            repository.backend.remove(FileKind::Pack, id)?;
        }
    }
    Ok(())
}

fn usage(survey: &Survey<'_>, kept: &[Place]) -> Vec<PackUsage> {
    let index = &survey.reader.index;
    let unused = |pack: &Pack| PackUsage {
        kind: pack.pieces.first().map_or(BlobType::Data, |piece| piece.kind),
        state: pack.state,
        time: pack.time.map(Timestamp::as_second),
        is_listed: survey.pack_files.contains_key(&pack.id),
        bytes: pack.pieces.iter().map(|piece| u64::from(piece.length.max(1))).sum(),
        used_bytes: 0,
    };
    let mut packs = Vec::from_iter(index.packs.iter().map(unused));
    for place in kept {
        packs[place.pack as usize].used_bytes += u64::from(index.piece(*place).length.max(1));
    }
    packs
}

/// Copies pieces into new packs, and returns those. The places are sorted.
fn repack(survey: &Survey<'_>, places: &[Place], now: Timestamp) -> Result<Vec<Pack>, BackupError> {
    let repository = survey.reader.repository;
    let index = &survey.reader.index;
    let mut written = Vec::new();
    let mut write = |builder: PackBuilder| {
        let (content, pieces) = builder.finish(&repository.cipher)?;
        debug_assert_eq!(content.len() as u64, pack::size_of(&pieces));
        written.push(Pack {
            id: repository.write_file(FileKind::Pack, &content)?,
            pieces,
            state: PackState::Live,
            time: Some(now),
            index_files: Vec::new(),
        });
        Ok::<_, BackupError>(())
    };
    let mut builders = BTreeMap::<BlobType, PackBuilder>::new();
    for places in places.chunk_by(|one, other| one.pack == other.pack) {
        let pack = index.pack(places[0]);
        let content = repository.backend.read(FileKind::Pack, &pack.id)?.unwrap_or_default();
        for piece in places.iter().map(|place| index.piece(*place)) {
            let stored = piece.stored_in(&content);
            if let Err(flaw) = piece.open(&repository.cipher, stored) {
                let fault = survey.reader.inspect(pack)?;
                repository.report(fault.unwrap_or_else(|| pack_fault(&pack.id, flaw)));
                return Err(BackupError::Faulty(repository.faults()));
            }
            let builder = builders.entry(piece.kind).or_default();
            builder.add(piece, stored)?;
            if builder.bytes() >= full_pack_bytes(piece.kind) {
                write(std::mem::take(builder))?;
            }
        }
    }
    for builder in builders.into_values().filter(|builder| builder.bytes() > 0) {
        write(builder)?;
    }
    Ok(written)
}

/// The index files that have to change, or are small enough to be joined.
fn outdated_files(survey: &Survey<'_>, fates: &[Fate]) -> BTreeSet<Id> {
    let index = &survey.reader.index;
    let mut pieces = BTreeMap::from_iter(index.files.keys().map(|file| (*file, 0)));
    let mut outdated = BTreeSet::new();
    for (pack, fate) in index.packs.iter().zip(fates) {
        for file in &pack.index_files {
            *pieces.entry(*file).or_default() += pack.pieces.len();
        }
        if *fate != Fate::Leave || pack.index_files.len() > 1 {
            outdated.extend(&pack.index_files);
        }
    }
    pieces.retain(|_, count| *count < PIECES_PER_FILE / 4);
    if pieces.len() > 1 || !outdated.is_empty() {
        outdated.extend(pieces.into_keys());
    }
    outdated
}

/// The new files come first. While both are there, a pack that either of them calls live is live.
fn replace_index(survey: &Survey<'_>, fates: &[Fate], copies: Vec<Pack>, now: Timestamp) -> Result<(), BackupError> {
    let repository = survey.reader.repository;
    let outdated = outdated_files(survey, fates);
    let changed = |pack: &Pack, state| Pack {
        state,
        time: Some(now),
        ..pack.clone()
    };
    let entry = |(pack, fate): (&Pack, &Fate)| match fate {
        Fate::Leave if !pack.index_files.iter().any(|file| outdated.contains(file)) => None,
        // restic notes no time, and a pack without one always looks as if a running backup had written it.
        Fate::Leave if pack.time.is_none() => Some(changed(pack, pack.state)),
        Fate::Leave => Some(pack.clone()),
        Fate::Revive => Some(changed(pack, PackState::Live)),
        Fate::Repack | Fate::Mark => Some(changed(pack, PackState::Marked)),
        Fate::Delete => None,
    };
    let entries = survey.reader.index.packs.iter().zip(fates).filter_map(entry);
    index::write(repository, copies.into_iter().chain(entries))?;
    for file in &outdated {
        repository.backend.remove(FileKind::Index, file)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use PackState::{Live, Marked, Unindexed};

    const NOW: i64 = 1000 * HOUR_S;

    fn pack(state: PackState, age_hours: Option<i64>, used_mb: u64) -> PackUsage {
        PackUsage {
            kind: BlobType::Data,
            state,
            time: age_hours.map(|hours| NOW - hours * HOUR_S),
            is_listed: true,
            bytes: 32 << 20,
            used_bytes: used_mb << 20,
        }
    }

    #[test]
    fn a_pack_is_deleted_a_day_after_its_mark_unless_a_running_backup_may_rely_on_it() {
        for (pack, busy_hours, fate) in [
            (pack(Live, Some(50), 0), None, Fate::Mark),
            (pack(Unindexed, None, 0), None, Fate::Mark),
            (pack(Marked, Some(22), 0), None, Fate::Leave),
            (pack(Marked, Some(24), 0), None, Fate::Delete),
            (pack(Marked, Some(24), 32), None, Fate::Revive),
            (pack(Marked, Some(-9000), 0), None, Fate::Mark),
            (pack(Live, Some(30), 0), Some(40), Fate::Leave),
            (pack(Unindexed, None, 0), Some(40), Fate::Leave),
            (pack(Live, Some(50), 0), Some(40), Fate::Mark),
            (pack(Marked, Some(30), 0), Some(40), Fate::Leave),
            (pack(Marked, Some(50), 0), Some(40), Fate::Delete),
        ] {
            let busy_since = busy_hours.map(|hours| NOW - hours * HOUR_S);
            assert_eq!(plan(&[pack], NOW, busy_since), [fate], "{pack:?}, {busy_hours:?}");
        }
    }

    #[test]
    fn the_emptiest_packs_are_copied_until_little_is_unused() {
        let mut packs = vec![pack(Live, Some(50), 32); 10];
        packs.extend([20, 2, 31].map(|used_mb| pack(Live, Some(50), used_mb)));
        assert_eq!(
            plan(&packs, NOW, None)[9..],
            [Fate::Leave, Fate::Leave, Fate::Repack, Fate::Leave]
        );
    }
}

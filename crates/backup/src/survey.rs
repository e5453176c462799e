//! Finds out which pieces the backups need, and whether each has a good copy. It is the first part of a check and of pruning.
//!
//! It reads all directories, and every piece that has more than one copy. The other data only has to be listed.
//!
//! Must never: end without an error if a listing or a read has failed.

use std::collections::{BTreeSet, HashMap, HashSet};

use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::RepositoryFault;
use rustic_core::Id;
use rustic_core::repofile::{BlobType, SnapshotFile, Tree};

use crate::index::{Pack, PackState, Place};
use crate::lock::{self, LockHolders};
use crate::pack::{self, HEADER_LENGTH_BYTES, Piece, PieceKey};
use crate::parallel::{ROUND_TRIP_THREADS, data_threads, try_map};
use crate::reader::Reader;
use crate::receipts;
use crate::repository::OpenRepository;
use crate::storage::{Extent, FileKind, Listing};

/// How many directories are in memory at once.
const TREES_PER_BATCH: usize = 256;
/// The limit of restic.
const MAX_HEADER_BYTES: u32 = 17 << 20;

pub struct Survey<'a> {
    pub reader: Reader<'a>,
    pub snapshots: Vec<SnapshotFile>,
    pub pack_files: Listing,
    pub needed: HashSet<PieceKey>,
    /// In seconds: when the oldest backup began that may have been running meanwhile. `needed` lacks its pieces.
    pub busy_since: Option<i64>,
    bad_copies: HashSet<Place>,
}

impl<'a> Survey<'a> {
    /// What it finds is in the faults of the repository.
    pub fn take(repository: &'a OpenRepository) -> Result<Self, BackupError> {
        Self::of_snapshots(repository, &repository.backend.list(FileKind::Snapshot)?)
    }

    /// `listed` is the first listing of the snapshots. It may be too short.
    pub fn of_snapshots(repository: &'a OpenRepository, listed: &Listing) -> Result<Self, BackupError> {
        // A backup writes packs, index files, its snapshot and its receipt, and then removes its lock. So whatever
        // one of these lists names is in the next one, and a backup that the first one lacks is seen by one of the last two.
        let mut snapshots = repository.read_snapshots(listed)?;
        let reader = Reader::new(repository)?;
        let pack_files = repository.backend.list(FileKind::Pack)?;
        let holders = lock::other_holders(repository)?;
        let unlisted = find_unlisted(repository, listed, &reader.index.receipts)?;
        snapshots.valid.extend(unlisted.with_receipt);
        let mut survey = Self {
            reader,
            snapshots: snapshots.valid,
            pack_files,
            needed: HashSet::new(),
            busy_since: holders.since.into_iter().chain(unlisted.since).min(),
            bad_copies: HashSet::new(),
        };
        snapshots.unreadable.into_iter().for_each(|it| repository.report(it));
        survey.report_junk(&holders);
        survey.add_unindexed_packs()?;
        survey.compare_packs_with_index()?;
        survey.verify_duplicates()?;
        survey.find_needed_pieces()?;
        Ok(survey)
    }

    fn report(&self, fault: RepositoryFault) {
        self.reader.repository.report(fault);
    }

    fn report_junk(&self, holders: &LockHolders) {
        for (kind, files) in [
            (FileKind::Key, &self.reader.repository.junk_keys),
            (FileKind::Lock, &holders.junk),
            (FileKind::Index, &self.reader.index.unreadable_files),
        ] {
            for id in files {
                self.report(RepositoryFault::Junk(kind.path(id)));
            }
        }
    }

    /// They are left over from a backup that has failed, or belong to one that runs, or to an index file that is missing.
    fn add_unindexed_packs(&mut self) -> Result<(), BackupError> {
        let mut files = Vec::from_iter(self.pack_files.clone());
        files.retain(|(id, _)| self.reader.index.descriptions_of(id).is_empty());
        let repository = self.reader.repository;
        let headers = try_map(&files, ROUND_TRIP_THREADS, |(id, size)| {
            read_header(repository, id, *size)
        })?;
        // Pruning takes packs out of the index before it deletes them.
        let mut still_there = Listing::new();
        if headers.iter().any(Option::is_none) {
            still_there = repository.backend.list(FileKind::Pack)?;
        }
        let mut packs = Vec::new();
        for ((id, _), header) in files.into_iter().zip(headers) {
            // A pack that is being uploaded has no header yet.
            if header.is_none() && self.busy_since.is_none() && still_there.contains_key(&id) {
                self.report(RepositoryFault::Junk(FileKind::Pack.path(&id)));
            }
            packs.push((id, header.unwrap_or_default()));
        }
        self.reader.index.add_unindexed(packs);
        Ok(())
    }

    fn compare_packs_with_index(&self) -> Result<(), BackupError> {
        let index = &self.reader.index;
        let mut suspects = Vec::new();
        for pack in &index.packs {
            if pack.pieces.is_empty() || pack.state == PackState::Unindexed {
                continue;
            }
            let descriptions = index.descriptions_of(&pack.id).iter();
            let is_disputed = descriptions.filter(|it| !index.packs[**it].pieces.is_empty()).count() > 1;
            match self.pack_files.get(&pack.id) {
                None if pack.state == PackState::Live => {
                    self.report(RepositoryFault::MissingPack(FileKind::Pack.path(&pack.id)));
                }
                Some(size) if is_disputed || *size != pack::size_of(&pack.pieces) => suspects.push(pack),
                _ => {}
            }
        }
        self.inspect_packs(&suspects)
    }

    fn inspect_packs(&self, packs: &[&Pack]) -> Result<(), BackupError> {
        try_map(packs, data_threads(), |pack| {
            if let Some(fault) = self.reader.inspect(pack)? {
                self.report(fault);
            }
            Ok(())
        })?;
        Ok(())
    }

    /// Pruning keeps only one copy, so none is taken on trust.
    fn verify_duplicates(&mut self) -> Result<(), BackupError> {
        let index = &self.reader.index;
        let duplicates = Vec::from_iter(index.duplicates());
        let bad = try_map(&duplicates, data_threads(), |places| {
            let mut bad = Vec::new();
            let mut has_good_copy = false;
            for place in places.iter().filter(|place| self.is_listed(**place)) {
                if has_good_copy && index.pack(*place).state != PackState::Live {
                    break;
                }
                match self.reader.read_copy(*place)? {
                    Some(_) => has_good_copy = true,
                    None => bad.push(*place),
                }
            }
            Ok(bad)
        })?;
        self.bad_copies = bad.into_iter().flatten().collect();
        Ok(())
    }

    /// Whether the index has this copy, and its pack is there.
    fn is_listed(&self, place: Place) -> bool {
        let pack = self.reader.index.pack(place);
        pack.state != PackState::Unindexed && self.pack_files.contains_key(&pack.id)
    }

    /// The copy to keep. If there are others, this one was verified.
    pub fn best_copy(&self, key: PieceKey) -> Option<Place> {
        let mut places = self.reader.index.places_of(key).iter().copied();
        places.find(|place| self.is_listed(*place) && !self.bad_copies.contains(place))
    }

    /// `None`: it has no good copy, or is no directory.
    fn read_tree(&self, id: Id) -> Result<Option<Tree>, BackupError> {
        let key = (BlobType::Tree, id);
        if self.best_copy(key).is_none() {
            return Ok(None);
        }
        let content = self.reader.read_if_whole(key)?;
        Ok(content.and_then(|content| serde_json::from_slice(&content).ok()))
    }

    fn find_needed_pieces(&mut self) -> Result<(), BackupError> {
        let roots = BTreeSet::from_iter(self.snapshots.iter().map(|snapshot| *snapshot.tree));
        let mut needed = HashSet::from_iter(roots.iter().map(|id| (BlobType::Tree, *id)));
        let mut unread = Vec::from_iter(roots);
        let mut parents = HashMap::<Id, Vec<Id>>::new();
        let mut incomplete = Vec::new();
        while !unread.is_empty() {
            let batch = unread.split_off(unread.len().saturating_sub(TREES_PER_BATCH));
            let trees = try_map(&batch, ROUND_TRIP_THREADS, |id| self.read_tree(*id))?;
            for (id, tree) in batch.into_iter().zip(trees) {
                let mut is_whole = tree.is_some();
                for node in tree.into_iter().flat_map(|tree| tree.nodes) {
                    for chunk in node.content.iter().flatten() {
                        let key = (BlobType::Data, **chunk);
                        if self.best_copy(key).is_none() {
                            is_whole = false;
                        }
                        needed.insert(key);
                    }
                    if let Some(subtree) = node.subtree {
                        parents.entry(*subtree).or_default().push(id);
                        if needed.insert((BlobType::Tree, *subtree)) {
                            unread.push(*subtree);
                        }
                    }
                }
                if !is_whole {
                    incomplete.push(id);
                }
            }
        }
        self.needed = needed;
        self.report_incomplete_backups(incomplete, parents);
        Ok(())
    }

    fn report_incomplete_backups(&self, mut trees: Vec<Id>, mut parents: HashMap<Id, Vec<Id>>) {
        let mut affected = HashSet::new();
        while let Some(tree) = trees.pop() {
            affected.insert(tree);
            trees.extend(parents.remove(&tree).unwrap_or_default());
        }
        for snapshot in self.snapshots.iter().filter(|it| affected.contains(&*it.tree)) {
            self.report(RepositoryFault::IncompleteBackup(snapshot.id.to_hex().to_string()));
        }
    }

    /// Reads all of the chosen packs, if a backup needs them or a new one could come to use them.
    pub fn read_data(&self, is_chosen: impl Fn(&Id) -> bool) -> Result<(), BackupError> {
        let index = &self.reader.index;
        let kept = self.needed.iter().filter_map(|key| self.best_copy(*key));
        let needed: HashSet<u32> = kept.map(|place| place.pack).collect();
        let mut packs = Vec::new();
        for (position, pack) in (0..).zip(&index.packs) {
            let matters = pack.state == PackState::Live || needed.contains(&position);
            if matters && is_chosen(&pack.id) && self.pack_files.contains_key(&pack.id) {
                packs.push(pack);
            }
        }
        self.inspect_packs(&packs)
    }
}

/// Fails if anything but junk is found.
pub fn check(repository: &OpenRepository, reads_pack: impl Fn(&Id) -> bool) -> Result<(), BackupError> {
    Survey::take(repository)?.read_data(reads_pack)?;
    repository.fail_on(|fault| !matches!(fault, RepositoryFault::Junk(_)))
}

/// The snapshots that are there now, and that the first listing lacks.
struct Unlisted {
    /// These were complete when the index was listed. They may be old, if the first listing was short.
    with_receipt: Vec<SnapshotFile>,
    /// The time of the oldest one, in seconds.
    since: Option<i64>,
}

/// Also reports missing snapshots.
fn find_unlisted(repository: &OpenRepository, listed: &Listing, receipts: &Listing) -> Result<Unlisted, BackupError> {
    let seen_once = receipts::report_missing(repository, listed, receipts)?;
    let mut newer = repository.backend.list(FileKind::Snapshot)?;
    newer.retain(|id, _| !listed.contains_key(id));
    let found = repository.read_snapshots(&newer)?;
    let mut since = found.valid.iter().map(|it| it.time.timestamp().as_second()).min();
    // Nothing is known about these, so they may rely on anything.
    if found.valid.len() < newer.len() || seen_once.iter().any(|id| !newer.contains_key(id)) {
        since = Some(i64::MIN);
    }
    let mut with_receipt = found.valid;
    with_receipt.retain(|snapshot| seen_once.contains(&*snapshot.id));
    Ok(Unlisted { with_receipt, since })
}

/// `None`: it has no valid one.
fn read_header(repository: &OpenRepository, id: &Id, size: u64) -> Result<Option<Vec<Piece>>, BackupError> {
    let read_end = |length: u32| {
        let Some(offset) = size.checked_sub(length.into()) else {
            return Ok(Vec::new());
        };
        let end = repository.backend.read_part(id, Extent { offset, length }, false);
        end.map(Option::unwrap_or_default)
    };
    let length = pack::trailer_bytes(&read_end(HEADER_LENGTH_BYTES)?);
    let Some(length) = length.filter(|length| *length <= MAX_HEADER_BYTES) else {
        return Ok(None);
    };
    Ok(pack::parse_header(&repository.cipher, &read_end(length)?))
}

//! Says where the pieces of a repository are. Whoever has the key can add to it, so it only gives places to look at.
//!
//! Must never: forget a place because another one is known.

use std::collections::BTreeMap;

use plasmavmc_backup_protocol::BackupError;
use rustic_core::Id;
use rustic_core::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::pack::{Piece, PieceKey};
use crate::parallel::{ROUND_TRIP_THREADS, try_map};
use crate::receipts::RECEIPT_BYTES;
use crate::repository::{FileContent, OpenRepository};
use crate::storage::{FileKind, Listing};

/// How often the index is listed, if pruning replaces its files each time.
const MAX_LISTINGS: usize = 5;
/// How many files are in memory at once, besides the index itself.
const FILES_PER_BATCH: usize = 64;
/// An index file is ended when it has this many pieces.
pub const PIECES_PER_FILE: usize = 40_000;

/// In the order in which copies are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PackState {
    Live,
    /// Pruning has given it up. restic does not read it, and new backups do not use it.
    Marked,
    /// No index file lists it.
    Unindexed,
}

/// What is said about a pack. Index files that disagree give two of these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pack {
    pub id: Id,
    /// In their order in the file. Empty if it has no valid header.
    pub pieces: Vec<Piece>,
    pub state: PackState,
    /// When it was written or marked.
    pub time: Option<Timestamp>,
    pub index_files: Vec<Id>,
}

/// One copy of a piece, by its positions in [`Index::packs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    pub pack: u32,
    pub piece: u32,
}

/// The last two lists are additions of rustic.
#[derive(Default, Serialize, Deserialize)]
struct IndexFile {
    packs: Vec<IndexedPack>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    packs_to_delete: Vec<IndexedPack>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    packs_to_recover: Vec<IndexedPack>,
}

#[derive(Serialize, Deserialize)]
struct IndexedPack {
    id: Id,
    blobs: Vec<Piece>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    time: Option<Timestamp>,
}

#[derive(Default)]
pub struct Index {
    pub packs: Vec<Pack>,
    /// The files that it was read from.
    pub files: Listing,
    pub receipts: Listing,
    pub unreadable_files: Vec<Id>,
    /// The positions in `packs`.
    by_pack: BTreeMap<Id, Vec<usize>>,
    /// Sorted by their piece, and then by preference.
    places: Vec<Place>,
}

impl Index {
    /// What only an unreadable file lists counts as missing: a backup stores it again, and a read fails.
    pub fn load(repository: &OpenRepository) -> Result<Self, BackupError> {
        for _ in 0..MAX_LISTINGS {
            if let Some(index) = Self::load_once(repository)? {
                return Ok(index);
            }
        }
        let message = "it lists index files that it does not find. Try again";
        Err(BackupError::Target(message.to_owned()))
    }

    /// `None`: a file has been replaced by one that the list may lack.
    fn load_once(repository: &OpenRepository) -> Result<Option<Self>, BackupError> {
        // A listing that overlaps the replacement of a file can lack both the old and the new one.
        let mut listed = repository.backend.list(FileKind::Index)?;
        listed.extend(repository.backend.list(FileKind::Index)?);
        let (receipts, files): (Vec<_>, Vec<_>) = listed.into_iter().partition(|(_, size)| *size == RECEIPT_BYTES);
        let mut index = Self {
            receipts: Listing::from_iter(receipts),
            ..Self::default()
        };
        for batch in files.chunks(FILES_PER_BATCH) {
            let contents = try_map(batch, ROUND_TRIP_THREADS, |(id, size)| {
                repository.read_file(FileKind::Index, id, *size)
            })?;
            for ((id, size), content) in batch.iter().zip(contents) {
                match content {
                    FileContent::Valid(file) => index.add_file(*id, *size, file),
                    FileContent::Gone => return Ok(None),
                    FileContent::Damaged | FileContent::Junk => index.unreadable_files.push(*id),
                }
            }
        }
        index.sort_places();
        Ok(Some(index))
    }

    fn add_file(&mut self, id: Id, size: u64, file: IndexFile) {
        self.files.insert(id, size);
        let live = file.packs.into_iter().map(|it| (PackState::Live, it));
        let marked = file.packs_to_delete.into_iter().chain(file.packs_to_recover);
        for (state, mut pack) in live.chain(marked.map(|it| (PackState::Marked, it))) {
            pack.blobs.sort_by_key(|piece| piece.offset);
            pack.blobs.shrink_to_fit();
            self.add_pack(Pack {
                id: pack.id,
                pieces: pack.blobs,
                state,
                time: pack.time,
                index_files: vec![id],
            });
        }
    }

    /// A pack that is both live and marked is live, and of two times the later one counts. Both keep it longer.
    fn add_pack(&mut self, pack: Pack) {
        let positions = self.by_pack.entry(pack.id).or_default();
        let same = positions.iter().find(|it| self.packs[**it].pieces == pack.pieces);
        let Some(known) = same.map(|position| &mut self.packs[*position]) else {
            positions.push(self.packs.len());
            self.packs.push(pack);
            return;
        };
        known.state = known.state.min(pack.state);
        known.time = known.time.max(pack.time);
        known.index_files.extend(pack.index_files);
    }

    /// Adds packs that no index file lists, with the pieces in their headers.
    pub fn add_unindexed(&mut self, packs: Vec<(Id, Vec<Piece>)>) {
        if packs.is_empty() {
            return;
        }
        for (id, pieces) in packs {
            self.add_pack(Pack {
                id,
                pieces,
                state: PackState::Unindexed,
                time: None,
                index_files: Vec::new(),
            });
        }
        self.sort_places();
    }

    fn sort_places(&mut self) {
        let mut places = Vec::new();
        for (pack, described) in (0..).zip(&self.packs) {
            places.extend((0..).zip(&described.pieces).map(|(piece, _)| Place { pack, piece }));
        }
        places.sort_unstable_by_key(|place| (self.piece(*place).key(), self.pack(*place).state, *place));
        self.places = places;
    }

    pub fn pack(&self, place: Place) -> &Pack {
        &self.packs[place.pack as usize]
    }

    pub fn piece(&self, place: Place) -> &Piece {
        &self.pack(place).pieces[place.piece as usize]
    }

    /// The positions in [`Self::packs`] of all that is said about a file.
    pub fn descriptions_of(&self, pack: &Id) -> &[usize] {
        self.by_pack.get(pack).map_or(&[], Vec::as_slice)
    }

    pub fn places_of(&self, key: PieceKey) -> &[Place] {
        let start = self.places.partition_point(|place| self.piece(*place).key() < key);
        let rest = &self.places[start..];
        let count = rest.iter().take_while(|place| self.piece(**place).key() == key).count();
        &rest[..count]
    }

    /// The places of each piece that has several.
    pub fn duplicates(&self) -> impl Iterator<Item = &[Place]> {
        let is_same = |one: &Place, other: &Place| self.piece(*one).key() == self.piece(*other).key();
        self.places.chunk_by(is_same).filter(|places| places.len() > 1)
    }
}

/// Writes index files that list these packs, each as live or as marked.
pub fn write(repository: &OpenRepository, packs: impl IntoIterator<Item = Pack>) -> Result<(), BackupError> {
    let mut packs = packs.into_iter().peekable();
    while packs.peek().is_some() {
        let mut file = IndexFile::default();
        let mut pieces = 0;
        while pieces < PIECES_PER_FILE
            && let Some(pack) = packs.next()
        {
            pieces += pack.pieces.len().max(1);
            let list = if pack.state == PackState::Live {
                &mut file.packs
            } else {
                &mut file.packs_to_delete
            };
            list.push(IndexedPack {
                id: pack.id,
                blobs: pack.pieces,
                time: pack.time,
            });
        }
        repository.write_file(FileKind::Index, &repository.cipher.encode_file(&file)?)?;
    }
    Ok(())
}

//! The one reader of pieces, for restores, checks and pruning.
//!
//! A server can exchange encrypted pieces, and whoever has the key can add an index that names other ones. So each
//! piece is compared with its hash. If it differs, the next copy is tried, and the file that is to blame is reported.
//!
//! Must never: return bytes that do not have the hash that was asked for.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::RepositoryFault;
use rustic_core::Id;
use rustic_core::repofile::{BlobType, Node, Tree};

use crate::cipher::MAX_UNPACKED_BYTES;
use crate::index::{Index, Pack, PackState, Place};
use crate::pack::{self, BadPiece, PieceKey};
use crate::repository::OpenRepository;
use crate::storage::{FileKind, content_id};

pub struct Reader<'a> {
    pub repository: &'a OpenRepository,
    pub index: Index,
    /// The packs that were searched for the cause of a bad copy.
    inspected: Mutex<BTreeSet<u32>>,
}

impl<'a> Reader<'a> {
    pub fn new(repository: &'a OpenRepository) -> Result<Self, BackupError> {
        Ok(Self {
            repository,
            index: Index::load(repository)?,
            inspected: Mutex::default(),
        })
    }

    pub fn read(&self, key: PieceKey) -> Result<Vec<u8>, BackupError> {
        self.read_if_whole(key)?.ok_or_else(|| self.lost_piece_error(key))
    }

    /// What is in a directory.
    pub fn read_tree(&self, id: Id) -> Result<Vec<Node>, BackupError> {
        let tree: Tree = serde_json::from_slice(&self.read((BlobType::Tree, id))?)?;
        Ok(tree.nodes)
    }

    /// `None`: it has no good copy.
    pub fn read_if_whole(&self, key: PieceKey) -> Result<Option<Vec<u8>>, BackupError> {
        let mut failure = None;
        for place in self.index.places_of(key) {
            if self.index.pack(*place).state == PackState::Unindexed {
                continue;
            }
            match self.read_copy(*place) {
                Ok(Some(content)) => return Ok(Some(content)),
                Ok(None) => {}
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(None), Err)
    }

    pub fn lost_piece_error(&self, (_, id): PieceKey) -> BackupError {
        let faults = self.repository.faults();
        if faults.is_empty() {
            return BackupError::Damaged(format!(
                "the index has no piece {id}. A check of the target says what to do"
            ));
        }
        BackupError::Faulty(faults)
    }

    /// `None`: this copy is bad, and that was reported.
    pub fn read_copy(&self, place: Place) -> Result<Option<Vec<u8>>, BackupError> {
        let pack = self.index.pack(place);
        let piece = self.index.piece(place);
        let mut stored = None;
        if piece.length <= MAX_UNPACKED_BYTES {
            let is_tree = piece.kind == BlobType::Tree;
            stored = self.repository.backend.read_part(&pack.id, piece.extent(), is_tree)?;
        }
        // Pruning deletes marked packs at any time.
        if stored.is_none() && pack.state == PackState::Marked {
            return Ok(None);
        }
        let flaw = match piece.open(&self.repository.cipher, &stored.unwrap_or_default()) {
            Ok(content) => return Ok(Some(content)),
            Err(flaw) => flaw,
        };
        // Other threads that meet this pack wait here, or their errors would not name the cause.
        let mut inspected = self.inspected.lock();
        if !inspected.contains(&place.pack) {
            // A server may also send other bytes only now and then.
            let fault = self.inspect(pack)?.unwrap_or_else(|| pack_fault(&pack.id, flaw));
            self.repository.report(fault);
            inspected.insert(place.pack);
        }
        Ok(None)
    }

    /// Reads a whole pack, and compares it with its name, its header and the index.
    pub fn inspect(&self, pack: &Pack) -> Result<Option<RepositoryFault>, BackupError> {
        let cipher = &self.repository.cipher;
        let Some(content) = self.repository.backend.read(FileKind::Pack, &pack.id)? else {
            return Ok(Some(RepositoryFault::MissingPack(FileKind::Pack.path(&pack.id))));
        };
        let matches_name = content_id(&content) == pack.id;
        let header = pack::parse_header(cipher, &content);
        if matches_name
            && header.as_ref() != Some(&pack.pieces)
            && let Some(file) = pack.index_files.first()
        {
            return Ok(Some(RepositoryFault::Tampered(FileKind::Index.path(file))));
        }
        let open = |piece: &pack::Piece| piece.open(cipher, piece.stored_in(&content)).err();
        let flaws = Vec::from_iter(pack.pieces.iter().filter_map(open));
        if flaws.contains(&BadPiece::Forged) {
            return Ok(Some(pack_fault(&pack.id, BadPiece::Forged)));
        }
        if !flaws.is_empty() || !matches_name {
            return Ok(Some(pack_fault(&pack.id, BadPiece::Damaged)));
        }
        Ok(None)
    }
}

pub fn pack_fault(pack: &Id, flaw: BadPiece) -> RepositoryFault {
    let file = FileKind::Pack.path(pack);
    match flaw {
        BadPiece::Damaged => RepositoryFault::DamagedPack(file),
        BadPiece::Forged => RepositoryFault::Tampered(file),
    }
}

//! Tells a backup that was deleted from one that a listing lacks.
//!
//! restic's format cannot do that, so its pruning frees the data of every snapshot that it does not see. Each of our
//! snapshots therefore has a *receipt*: an index file without packs that names it. It is written after the snapshot, and
//! removed before it. A receipt without its snapshot stops all pruning. restic ignores receipts, and drops them when it
//! rebuilds the index. The next pruning writes them again.
//!
//! The name of a receipt follows from its snapshot, and all have one size. So they are read only if something is wrong.

use std::collections::BTreeSet;

use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::RepositoryFault;
use rustic_core::Id;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::cipher::NONCE_BYTES;
use crate::parallel::{ROUND_TRIP_THREADS, try_map};
use crate::repository::{FileContent, OpenRepository};
use crate::storage::{FileKind, Listing, content_id};

/// An index file that lists a piece is larger.
pub const RECEIPT_BYTES: u64 = 122;

#[derive(Serialize, Deserialize)]
struct Receipt {
    packs: [(); 0],
    snapshot: Id,
}

fn encode(repository: &OpenRepository, snapshot: Id) -> Result<Vec<u8>, BackupError> {
    let plain = serde_json::to_vec(&Receipt { packs: [], snapshot })?;
    // It depends on all of the text, so no two texts share it.
    let mut nonce = [0; NONCE_BYTES];
    nonce.copy_from_slice(&Sha256::digest(&plain)[..NONCE_BYTES]);
    Ok(repository.cipher.encrypt_with(nonce, &plain)?)
}

fn name(repository: &OpenRepository, snapshot: Id) -> Result<Id, BackupError> {
    Ok(content_id(&encode(repository, snapshot)?))
}

pub fn write(repository: &OpenRepository, snapshot: Id) -> Result<(), BackupError> {
    repository.write_file(FileKind::Index, &encode(repository, snapshot)?)?;
    Ok(())
}

/// The only way to delete a snapshot. For one that is missing, it records that this is as it should be.
pub fn delete_snapshot(repository: &OpenRepository, snapshot: Id) -> Result<(), BackupError> {
    let receipt = name(repository, snapshot)?;
    repository.backend.remove(FileKind::Index, &receipt)?;
    repository.backend.remove(FileKind::Snapshot, &snapshot)?;
    // See `complete`, which may have written it again meanwhile.
    repository.backend.remove(FileKind::Index, &receipt)
}

/// Writes the receipts that these snapshots lack.
pub fn complete(repository: &OpenRepository, snapshots: &[Id], receipts: &Listing) -> Result<(), BackupError> {
    let mut written = Vec::new();
    for snapshot in snapshots {
        if !receipts.contains_key(&name(repository, *snapshot)?) {
            write(repository, *snapshot)?;
            written.push(*snapshot);
        }
    }
    if written.is_empty() {
        return Ok(());
    }
    // Either this list shows a deletion that has begun meanwhile, or that deletion ends after these writes.
    let listed = repository.backend.list(FileKind::Snapshot)?;
    for snapshot in written.into_iter().filter(|it| !listed.contains_key(it)) {
        repository
            .backend
            .remove(FileKind::Index, &name(repository, snapshot)?)?;
    }
    Ok(())
}

/// Reports the snapshots that have a receipt, and are missing. Returns those that `snapshots` lacks but that are there now.
pub fn report_missing(
    repository: &OpenRepository,
    snapshots: &Listing,
    receipts: &Listing,
) -> Result<BTreeSet<Id>, BackupError> {
    let mut unexplained = receipts.clone();
    for snapshot in snapshots.keys() {
        unexplained.remove(&name(repository, *snapshot)?);
    }
    let mut late = BTreeSet::new();
    if unexplained.is_empty() {
        return Ok(late);
    }
    // Backups come and go meanwhile. A receipt that can be read after this list was there while it was made.
    let listed = repository.backend.list(FileKind::Snapshot)?;
    let still_there = repository.backend.list(FileKind::Index)?;
    unexplained.retain(|id, _| still_there.contains_key(id));
    let files = Vec::from_iter(unexplained);
    let contents = try_map(&files, ROUND_TRIP_THREADS, |(id, size)| {
        repository.read_file::<Receipt>(FileKind::Index, id, *size)
    })?;
    for ((id, _), content) in files.iter().zip(contents) {
        match content {
            FileContent::Valid(Receipt { snapshot, .. }) if listed.contains_key(&snapshot) => {
                late.insert(snapshot);
            }
            FileContent::Valid(Receipt { snapshot, .. }) => {
                repository.report(RepositoryFault::MissingBackup(snapshot.to_hex().to_string()));
            }
            FileContent::Gone => {}
            FileContent::Damaged | FileContent::Junk => {
                repository.report(RepositoryFault::Junk(FileKind::Index.path(id)));
            }
        }
    }
    Ok(late)
}

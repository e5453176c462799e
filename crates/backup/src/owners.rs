//! Lists the backups and claims of a repository. [`Inventory`] says what they mean.
//!
//! Claims are the description of a small snapshot, so that they are encrypted, and an append-only server keeps them.

use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::{Backup, Claim, ClusterId, Inventory, VmId};
use rustic_core::repofile::SnapshotFile;

use crate::read::parse_backup;
use crate::repository::OpenRepository;

pub const CLAIM_TAG: &str = "plasmavmc-claim";

pub fn now_ms() -> u64 {
    rustic_core::jiff::Timestamp::now().as_millisecond().unsigned_abs()
}

pub fn parse_claims(snapshot: &SnapshotFile) -> serde_json::Result<Vec<Claim>> {
    let text = snapshot
        .description
        .as_ref()
        .filter(|_| snapshot.tags.contains(CLAIM_TAG));
    text.map_or(Ok(Vec::new()), |text| serde_json::from_str(text))
}

/// Others may keep their own snapshots in the same repository.
pub fn is_ours(snapshot: &SnapshotFile) -> bool {
    snapshot.tags.contains(CLAIM_TAG) || parse_backup(snapshot).is_some()
}

pub fn list(repository: &OpenRepository) -> Result<(Inventory, Vec<SnapshotFile>), BackupError> {
    let listed = repository.snapshots()?;
    let snapshots = listed.valid;
    let mut found = Inventory {
        unreadable: listed.unreadable.len().try_into().unwrap_or(u32::MAX),
        ..Inventory::default()
    };
    for snapshot in &snapshots {
        found.backups.extend(parse_backup(snapshot));
        match parse_claims(snapshot) {
            Ok(claims) => found.claims.extend(claims),
            Err(_) => found.unreadable += 1,
        }
    }
    found.sort(now_ms());
    Ok((found, snapshots))
}

/// The same, with the time at which each backup has arrived.
pub fn list_with_arrivals(repository: &OpenRepository) -> Result<Inventory, BackupError> {
    let (mut found, _) = list(repository)?;
    for backup in std::mem::take(&mut found.backups) {
        match repository.backend.received_at_ms(&backup.id) {
            Ok(received_at_ms) => found.backups.push(Backup {
                received_at_ms,
                ..backup
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(BackupError::Target(error.to_string())),
        }
    }
    found.sort(now_ms());
    Ok(found)
}

pub fn check_owner(inventory: &Inventory, ids: &[VmId], cluster: ClusterId) -> Result<(), BackupError> {
    let other = ids.iter().find_map(|vm| inventory.other_owner(*vm, cluster));
    other.map_or(Ok(()), |owner| Err(BackupError::NotOwner(owner.to_string())))
}

//! Writes claims, and looks for rivals before and afterwards.

use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::{Claim, Inventory};
use rustic_core::repofile::SnapshotFile;

use crate::owners::{CLAIM_TAG, list};
use crate::repository::OpenRepository;
use crate::write::write_empty_snapshot;

fn check_no_rival<'a>(inventory: &Inventory, mut claims: impl Iterator<Item = &'a Claim>) -> Result<(), BackupError> {
    let rival = claims.find_map(|claim| inventory.rival(claim));
    rival.map_or(Ok(()), |owner| Err(BackupError::Rival(owner.author.to_string())))
}

pub fn write_claims(repository: &OpenRepository, claims: &[Claim]) -> Result<(), BackupError> {
    let has_all = |found: &Inventory| {
        claims
            .iter()
            .all(|claim| found.claims_of(claim.vm).any(|it| it.id == claim.id))
    };
    let (mut found, _) = list(repository)?;
    if !has_all(&found) {
        check_no_rival(&found, claims.iter())?;
        let mut snapshot = SnapshotFile {
            hostname: CLAIM_TAG.to_owned(),
            description: Some(serde_json::to_string(claims)?),
            ..SnapshotFile::default()
        };
        snapshot.tags.add(CLAIM_TAG.to_owned());
        write_empty_snapshot(repository, snapshot)?;
        (found, _) = list(repository)?;
    }
    if !has_all(&found) {
        return Err(BackupError::Target(
            "it does not list a file that was just written: try again".to_owned(),
        ));
    }
    // A VM that was released may have been taken already.
    check_no_rival(&found, claims.iter().filter(|claim| !claim.is_released))
}

//! Retention on the machine that has an append-only target.
//!
//! Must never: trust what the cluster has written. An attacker who controls it has the key, and can add any file.

use std::path::Path;
use std::sync::Arc;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::{Repository, Retention};
use rustic_core::repofile::SnapshotFile;
use rustic_core::{CheckOptions, FileType};

use crate::error::from_rustic;
use crate::read::{OpenRepository, parse_backup};
use crate::serve::{check_repository, expired_backups, open_repository, prune_repository};

/// How long after the time in it a backup may arrive. Clocks differ, and a first backup takes days.
const PLAUSIBLE_UPLOAD_DELAY: std::ops::RangeInclusive<SignedDuration> =
    SignedDuration::from_hours(-1)..=SignedDuration::from_hours(14 * 24);

/// Returns how many backups were deleted.
pub fn run(repository: &Repository, keep: Retention, keep_within_days: u16) -> Result<usize, BackupError> {
    let watch = Arc::default();
    let deleted = open_repository(repository, None, &watch, false).and_then(|(opened, locks, _)| {
        locks.with_shared_lock(&watch, || {
            delete_expired(&opened, Path::new(&repository.url), keep, keep_within_days)
        })
    });
    deleted.map_err(|error| watch.attribute_error(error))
}

fn delete_expired(
    opened: &OpenRepository,
    directory: &Path,
    keep: Retention,
    keep_within_days: u16,
) -> Result<usize, BackupError> {
    let mut snapshots = opened.get_all_snapshots().map_err(from_rustic)?;
    snapshots.retain(|snapshot| parse_backup(snapshot).is_some_and(|backup| !backup.plan.is_empty()));
    for snapshot in &mut snapshots {
        snapshot.time = received_at(directory, snapshot)?.to_zoned(TimeZone::system());
    }
    let recent = Timestamp::now() - SignedDuration::from_hours(24 * i64::from(keep_within_days));
    let old = expired_backups(snapshots, keep)?
        .into_iter()
        .filter(|snapshot| snapshot.time.timestamp() < recent);
    let old: Vec<_> = old.map(|snapshot| snapshot.id).collect();
    // A forged index could say that a worthless file has the data of a real one, which would then be pruned.
    check_repository(opened, CheckOptions::default().read_data(true))?;
    opened.delete_snapshots(&old).map_err(from_rustic)?;
    prune_repository(opened).map(|()| old.len())
}

fn received_at(directory: &Path, snapshot: &SnapshotFile) -> Result<Timestamp, BackupError> {
    let id = snapshot.id.to_hex();
    let file = directory.join(FileType::Snapshot.dirname()).join(id.as_str());
    let arrived = Timestamp::try_from(file.metadata()?.modified()?).unwrap_or_default();
    let dated = snapshot.time.timestamp();
    if PLAUSIBLE_UPLOAD_DELAY.contains(&arrived.duration_since(dated)) {
        return Ok(arrived);
    }
    Err(BackupError::Damaged(format!(
        "backup {id} is dated {dated:.0}, but was received at {arrived:.0}. This could be an attempt to make genuine \
         backups expire, so nothing was deleted. If you know the cause, run 'restic forget {id}'",
        id = id.as_str()
    )))
}

//! Retention on the machine that has an append-only target.
//!
//! Must never: trust what the cluster has written. An attacker who controls it has the key, and can add any file.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::{Repository, Retention};
use rustic_core::jiff::tz::TimeZone;
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use rustic_core::{CheckOptions, FileType};

use crate::error::from_rustic;
use crate::owners::parse_claims;
use crate::read::{OpenRepository, parse_backup};
use crate::serve::{check_repository, expired_backups, open_repository, prune_repository};

/// How long after the time in it a backup may arrive. Clocks differ, and a first backup takes days.
const PLAUSIBLE_UPLOAD_DELAY: std::ops::RangeInclusive<SignedDuration> =
    SignedDuration::from_hours(-1)..=SignedDuration::from_hours(14 * 24);

/// The backups that stay whatever arrives after them.
#[derive(Debug, Clone, Copy)]
pub struct RecentBackups {
    pub all_hours: u16,
    pub hourly_days: u16,
}

impl RecentBackups {
    /// Of each hour, it keeps the first one: an attacker could replace the last one.
    fn select(self, snapshots: &mut [SnapshotFile], now: Timestamp) -> BTreeSet<SnapshotId> {
        snapshots.sort_by_key(|snapshot| snapshot.time.timestamp());
        let mut hours = BTreeSet::new();
        let is_kept = |snapshot: &&SnapshotFile| {
            let age_hours = now.duration_since(snapshot.time.timestamp()).as_hours();
            let is_first =
                hours.insert(parse_backup(snapshot).map(|it| (it.vm, it.plan, it.created_at_ms / 3_600_000)));
            age_hours < 24 * i64::from(self.hourly_days) && (is_first || age_hours < i64::from(self.all_hours))
        };
        snapshots.iter().filter(is_kept).map(|snapshot| snapshot.id).collect()
    }
}

/// Returns how many backups were deleted.
pub fn run(repository: &Repository, keep: Retention, recent: RecentBackups) -> Result<usize, BackupError> {
    let watch = Arc::default();
    let deleted = open_repository(repository, None, &watch, false).and_then(|(opened, locks, _)| {
        locks.for_pruning().with_shared_lock(&watch, || {
            delete_expired(&opened, Path::new(&repository.url), keep, recent)
        })
    });
    deleted.map_err(|error| watch.attribute_error(error))
}

fn delete_expired(
    opened: &OpenRepository,
    directory: &Path,
    keep: Retention,
    recent: RecentBackups,
) -> Result<usize, BackupError> {
    let mut snapshots = opened.get_all_snapshots().map_err(from_rustic)?;
    // A VM that was taken over may still be reading its backup.
    let claims = snapshots.iter().flat_map(|it| parse_claims(it).into_iter().flatten());
    let since_ms = Timestamp::now().as_millisecond() - i64::from(recent.hourly_days) * 86_400_000;
    let claimed: BTreeSet<String> = claims
        .filter(|it| it.at_ms.cast_signed() > since_ms)
        .filter_map(|it| it.backup)
        .collect();
    snapshots.retain(|snapshot| parse_backup(snapshot).is_some_and(|backup| !backup.plan.is_empty()));
    for snapshot in &mut snapshots {
        snapshot.time = received_at(directory, snapshot)?.to_zoned(TimeZone::system());
    }
    let kept = recent.select(&mut snapshots, Timestamp::now());
    let old = expired_backups(snapshots, keep)?
        .into_iter()
        .map(|snapshot| snapshot.id);
    let old: Vec<_> = old
        .filter(|id| !kept.contains(id) && !claimed.contains(id.to_hex().as_str()))
        .collect();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_backups_of_a_day_stay_and_then_the_first_of_each_hour() {
        let at = |minute: i64| Timestamp::from_second(minute * 60).unwrap();
        let mut snapshots = [0, 3030, 3005, 3065, 4990, 4995].map(|minute| {
            let mut snapshot = SnapshotFile {
                id: rustic_core::Id::random().into(),
                time: at(minute).to_zoned(TimeZone::UTC),
                ..SnapshotFile::default()
            };
            snapshot.tags.add("vm=00000001-0000-4000-8000-000000000001".to_owned());
            snapshot
        });
        let kept = RecentBackups {
            all_hours: 24,
            hourly_days: 2,
        }
        .select(&mut snapshots, at(5000));
        let times = snapshots
            .iter()
            .filter(|it| kept.contains(&it.id))
            .map(|it| it.time.timestamp());
        assert_eq!(Vec::from_iter(times), [3005, 3065, 4990, 4995].map(at));
    }
}

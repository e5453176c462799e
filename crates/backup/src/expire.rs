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

use crate::lock::{LockPurpose, with_shared_lock};
use crate::owners::parse_claims;
use crate::read::parse_backup;
use crate::repository::OpenRepository;
use crate::serve::{expired_backups, with_shown_address};
use crate::storage::FileKind;
use crate::survey::Survey;
use crate::{confine, prune, receipts};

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

/// Returns how many backups were deleted. It confines this process, which must have no other thread.
pub fn run(mut repository: Repository, keep: Retention, recent: RecentBackups) -> Result<usize, BackupError> {
    let shown = repository.redacted_url();
    // The sandbox has no /etc, from which the name of the zone is read.
    let zone = TimeZone::system();
    confine::limit_memory()?;
    confine::enter(&mut repository, None, false)?;
    let deleted = OpenRepository::open(&repository, None, &Arc::default(), false).and_then(|mut opened| {
        opened.on_fault = |fault| eprintln!("warning: {fault}");
        with_shared_lock(&opened, LockPurpose::Prune, || {
            let deleted = delete_expired(&opened, Path::new(&repository.url), &zone, keep, recent)?;
            prune::prune(&opened, Timestamp::now)?;
            Ok(deleted)
        })
    });
    deleted.map_err(|error| with_shown_address(error, &repository.url, &shown))
}

fn delete_expired(
    opened: &OpenRepository,
    directory: &Path,
    zone: &TimeZone,
    keep: Retention,
    recent: RecentBackups,
) -> Result<usize, BackupError> {
    let survey = Survey::take(opened)?;
    // No good backup may go for a newer one that cannot be restored.
    survey.read_data(|_| true)?;
    opened.fail_on(|fault| fault.stops_deletion() || fault.affects_new_backups())?;
    let mut snapshots = survey.snapshots;
    // A VM that was taken over may still be reading its backup.
    let claims = snapshots.iter().flat_map(|it| parse_claims(it).into_iter().flatten());
    let since_ms = Timestamp::now().as_millisecond() - i64::from(recent.hourly_days) * 86_400_000;
    let claimed: BTreeSet<String> = claims
        .filter(|it| it.at_ms.cast_signed() > since_ms)
        .filter_map(|it| it.backup)
        .collect();
    snapshots.retain(|snapshot| parse_backup(snapshot).is_some_and(|backup| !backup.plan.is_empty()));
    for snapshot in &mut snapshots {
        snapshot.time = received_at(directory, snapshot)?.to_zoned(zone.clone());
    }
    let kept = recent.select(&mut snapshots, Timestamp::now());
    let old = expired_backups(snapshots, keep).into_iter().map(|snapshot| snapshot.id);
    let old: Vec<_> = old
        .filter(|id| !kept.contains(id) && !claimed.contains(id.to_hex().as_str()))
        .collect();
    for id in &old {
        receipts::delete_snapshot(opened, **id)?;
    }
    Ok(old.len())
}

fn received_at(directory: &Path, snapshot: &SnapshotFile) -> Result<Timestamp, BackupError> {
    let id = snapshot.id.to_hex();
    let file = directory.join(FileKind::Snapshot.path(&snapshot.id));
    let arrived = Timestamp::try_from(file.metadata()?.modified()?).unwrap_or_default();
    let dated = snapshot.time.timestamp();
    if PLAUSIBLE_UPLOAD_DELAY.contains(&arrived.duration_since(dated)) {
        return Ok(arrived);
    }
    Err(BackupError::Damaged(format!(
        "backup {id} is dated {dated:.0}, but was received at {arrived:.0}. This could be an attempt to make genuine \
         backups expire, so nothing was deleted. If you know the cause, run 'restic forget {id}' and 'restic rebuild-index'",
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

//! The process that works on a repository.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use plasmavmc_backup_protocol::{Backup, BackupError, WorkerFrame, WorkerRequest};
use plasmavmc_types::{CalendarPeriods, ClusterId, Inventory, Repository, Retention, VmId};
use rustic_core::jiff::{Timestamp, Zoned};
use rustic_core::repofile::SnapshotFile;
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::cache::MetadataCache;
use crate::lock::{LockPurpose, with_shared_lock};
use crate::read::{BackupTree, parse_backup};
use crate::repository::OpenRepository;
use crate::storage::{FileKind, parse_file_name};
use crate::watchdog::TargetWatchdog;
use crate::{browse, claim, owners, prune, read, receipts, survey, write};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Carries out the request on standard input.
pub fn serve() -> ExitCode {
    let last = supervise_request().unwrap_or_else(WorkerFrame::Failed);
    last.send(&[]).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn supervise_request() -> Result<WorkerFrame, BackupError> {
    let (mut repository, cache, request) = match WorkerFrame::read(&mut io::stdin().lock())?.0 {
        WorkerFrame::Request {
            repository,
            cache,
            request,
        } => (repository, cache, request),
        other => return Err(other.unexpected_error()),
    };
    // From here on, the address may be that of a mount which only this process has.
    let shown = repository.redacted_url();
    let cache = crate::confine::enter(&mut repository, cache.as_deref(), request == WorkerRequest::Create)?;
    // Entering the sandbox has cleared it.
    set_parent_process_death_signal(Some(Signal::KILL)).map_err(io::Error::from)?;
    let used = repository.url.clone();
    let with_address = |error: BackupError| with_shown_address(error, &used, &shown);
    let watch = Arc::<TargetWatchdog>::default();
    let (done, outcome) = sync_channel(1);
    let watched = Arc::clone(&watch);
    // The work may hang with its target for ever. It ends with the process.
    std::thread::Builder::new().spawn(move || drop(done.send(handle_request(repository, cache, request, &watched))))?;
    loop {
        match outcome.recv_timeout(KEEPALIVE_INTERVAL) {
            Ok(outcome) => return outcome.map_err(|error| with_address(watch.attribute_error(error))),
            Err(RecvTimeoutError::Timeout) => watch.fatal_error().map(with_address).map_or(Ok(()), Err)?,
            Err(RecvTimeoutError::Disconnected) => return Err(BackupError::Worker("the process crashed".to_owned())),
        }
        WorkerFrame::Alive.send(&[])?;
    }
}

/// Makes an error name the repository as the user knows it, and not by the address that this process uses.
pub fn with_shown_address(error: BackupError, used: &str, shown: &str) -> BackupError {
    let rename = |text: String| text.replace(&format!("{used}/"), &format!("{shown}/"));
    match error {
        BackupError::NoRepository(_) => BackupError::NoRepository(shown.to_owned()),
        BackupError::Target(text) => BackupError::Target(rename(text)),
        BackupError::Damaged(text) => BackupError::Damaged(rename(text)),
        BackupError::Worker(text) => BackupError::Worker(rename(text)),
        other => other,
    }
}

/// Returns the last frame of the answer.
fn handle_request(
    repository: Repository,
    cache: Option<MetadataCache>,
    request: WorkerRequest,
    watch: &Arc<TargetWatchdog>,
) -> Result<WorkerFrame, BackupError> {
    let mut opened = OpenRepository::open(&repository, cache, watch, request == WorkerRequest::Create)?;
    // If the server is gone, the next frame fails too.
    opened.on_fault = |fault| drop(WorkerFrame::Fault(fault.clone()).send(&[]));
    match request {
        WorkerRequest::Create | WorkerRequest::Open => {}
        WorkerRequest::Discard => discard_repository(&opened)?,
        WorkerRequest::List => return owners::list_with_arrivals(&opened).map(WorkerFrame::Inventory),
        WorkerRequest::Claim(claims) => {
            with_shared_lock(&opened, LockPurpose::Write, || claim::write_claims(&opened, &claims))?
        }
        WorkerRequest::Verify { id } => write::verify_backup(&BackupTree::find(&opened, &id)?)?,
        WorkerRequest::Read { id } => read::serve_backup(&opened, &id)?,
        WorkerRequest::Browse { id, path, with_content } => {
            // The ext4 reader cannot borrow, and this process ends with its request.
            let files = BackupTree::find(Box::leak(Box::new(opened)), &id)?;
            browse::send(Box::leak(Box::new(files)), &path, with_content)?
        }
        WorkerRequest::Write(new) => {
            let connect = |sizes| WorkerFrame::Sizes(sizes).send(&[]).map(|()| io::stdin());
            let write = || write::write_backup(&opened, new, connect);
            return with_shared_lock(&opened, LockPurpose::Write, write).map(WorkerFrame::Saved);
        }
        WorkerRequest::Delete { id } => {
            receipts::delete_snapshot(&opened, parse_file_name(&id).ok_or(BackupError::NoBackup(id))?)?
        }
        WorkerRequest::Expire {
            ids,
            plan,
            keep,
            cluster,
        } => {
            let (inventory, mut snapshots) = owners::list(&opened)?;
            owners::check_owner(&inventory, &ids, cluster)?;
            let now_ms = owners::now_ms();
            snapshots.retain(|it| {
                parse_backup(it).is_some_and(|it| ids.contains(&it.vm) && may_expire(&inventory, &it, cluster, now_ms))
            });
            for snapshot in expired_backups_of(snapshots, &ids, plan.as_str(), keep) {
                receipts::delete_snapshot(&opened, *snapshot.id)?;
            }
        }
        WorkerRequest::Prune => {
            with_shared_lock(&opened, LockPurpose::Prune, || prune::prune(&opened, Timestamp::now))?
        }
        WorkerRequest::Check { reads_data } => survey::check(&opened, |_| reads_data)?,
        WorkerRequest::CheckPart { part, parts } => {
            survey::check(&opened, |pack| pack.as_u32() % parts.max(1) + 1 == part)?
        }
    }
    Ok(WorkerFrame::Done)
}

/// A take-over may have been from the wrong time. So the backups of the owner before stay for a month.
fn may_expire(inventory: &Inventory, backup: &Backup, cluster: ClusterId, now_ms: u64) -> bool {
    const MONTH_MS: u64 = 30 * 24 * 3_600_000;
    backup.author.as_ref().is_some_and(|author| author.cluster == cluster)
        || inventory
            .current_claim(backup.vm)
            .is_some_and(|claim| now_ms.saturating_sub(claim.at_ms.max(backup.created_at_ms)) > MONTH_MS)
}

fn discard_repository(repository: &OpenRepository) -> Result<(), BackupError> {
    let backend = &repository.backend;
    if !backend.list(FileKind::Snapshot)?.is_empty() || !backend.list(FileKind::Index)?.is_empty() {
        return Err(BackupError::Target("the repository is not empty".to_owned()));
    }
    for kind in [FileKind::Config, FileKind::Key] {
        for id in backend.list(kind)?.keys() {
            backend.remove(kind, id)?;
        }
    }
    Ok(())
}

/// The backups that are not to be kept, for each VM and plan by itself.
pub fn expired_backups(snapshots: Vec<SnapshotFile>, keep: Retention) -> Vec<SnapshotFile> {
    let mut groups = BTreeMap::<_, Vec<SnapshotFile>>::new();
    for snapshot in snapshots {
        if let Some(backup) = parse_backup(&snapshot) {
            groups.entry((backup.vm, backup.plan)).or_default().push(snapshot);
        }
    }
    let mut expired = Vec::new();
    for snapshots in groups.into_values() {
        expired.extend(apply_retention(snapshots, keep));
    }
    expired
}

/// The same for one plan and one VM, whose backups under all of its ids count together.
fn expired_backups_of(
    mut snapshots: Vec<SnapshotFile>,
    ids: &[VmId],
    plan: &str,
    keep: Retention,
) -> Vec<SnapshotFile> {
    snapshots.retain(|snapshot| parse_backup(snapshot).is_some_and(|it| ids.contains(&it.vm) && it.plan == plan));
    apply_retention(snapshots, keep)
}

/// Returns the backups that are not to be kept.
fn apply_retention(mut snapshots: Vec<SnapshotFile>, keep: Retention) -> Vec<SnapshotFile> {
    // One that is dated in the future must not take the place of a real one, not even by a minute: the clock may have been
    // set back, and the backup that was just made would expire.
    let now_ms = owners::now_ms();
    snapshots.retain(|it| !parse_backup(it).is_some_and(|it| it.created_at_ms > now_ms));
    snapshots.sort_by_key(|it| Reverse(it.time.timestamp()));
    let periods = |time: &Zoned| {
        let local_s = time.timestamp().as_second() + i64::from(time.offset().seconds());
        CalendarPeriods::new(local_s, time.year(), time.month())
    };
    let stays = keep.keeps(&Vec::from_iter(snapshots.iter().map(|it| periods(&it.time))));
    let expired = snapshots.into_iter().zip(stays).filter(|(_, stays)| !stays);
    expired.map(|(snapshot, _)| snapshot).collect()
}

#[cfg(test)]
mod tests {
    use rustic_core::jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn the_backups_of_a_vm_expire_together_whatever_id_it_had() {
        let id = |number: u32| -> VmId { format!("{number:08}-0000-4000-8000-000000000001").parse().unwrap() };
        let backup = |(second, vm, plan): (i64, u32, &str)| {
            let mut snapshot = SnapshotFile {
                time: Timestamp::from_second(second).unwrap().to_zoned(TimeZone::UTC),
                ..SnapshotFile::default()
            };
            snapshot.tags.add(format!("vm={}", id(vm)));
            snapshot.tags.add(format!("plan={plan}"));
            snapshot
        };
        let future = (Timestamp::now().as_second() + 86_400, 2, "daily");
        let all = [
            (1, 9, "daily"),
            (2, 1, "other"),
            (3, 1, "daily"),
            (4, 2, "daily"),
            future,
        ]
        .map(backup);
        let expired = expired_backups_of(all.to_vec(), &[id(1), id(2)], "daily", Retention::default());
        let seconds: Vec<i64> = expired.iter().map(|it| it.time.timestamp().as_second()).collect();
        assert_eq!(seconds, [3]);
    }

    #[test]
    fn the_week_of_new_year_counts_once() {
        let days = ["2026-01-02", "2025-12-30", "2025-12-28", "2025-12-21", "2025-12-14"];
        let backup = |day: &str| SnapshotFile {
            time: format!("{day}T02:00[UTC]").parse().unwrap(),
            ..SnapshotFile::default()
        };
        let keep = Retention {
            weekly: 3,
            ..Retention::default()
        };
        let expired = apply_retention(days.map(backup).to_vec(), keep);
        let expired = Vec::from_iter(expired.iter().map(|it| it.time.date().to_string()));
        assert_eq!(expired, ["2025-12-30", "2025-12-14"]);
    }

    #[test]
    fn an_error_names_the_files_of_a_share_by_their_own_path() {
        let error = BackupError::Target("cannot read /proc/self/fd/7/config or /proc/self/fd/71/x".to_owned());
        let expected = BackupError::Target("cannot read /mnt/nas/config or /proc/self/fd/71/x".to_owned());
        assert_eq!(with_shown_address(error, "/proc/self/fd/7", "/mnt/nas"), expected);
    }
}

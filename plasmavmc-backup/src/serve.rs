//! The process that works on a repository.

use std::collections::BTreeMap;
use std::io;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use jiff::Zoned;
use plasmavmc_storage::backup::{Backup, BackupError, Frame, Request};
use plasmavmc_types::{Keep, Repository};
use rustic_core::repofile::SnapshotFile;
use rustic_core::{
    CheckOptions, ConfigOptions, Credentials, KeepOptions, KeyOptions, OpenStatus, PruneOptions, RepositoryBackends,
    RepositoryOptions,
};

use crate::backend::{Backend, Watch};
use crate::error::from_rustic;
use crate::read::{self, backup_of, find};
use crate::write;

const LOOK_EVERY: Duration = Duration::from_secs(1);

type Opened = rustic_core::Repository<OpenStatus>;

/// Carries out the request on standard input.
pub fn serve() -> ExitCode {
    let watch = Arc::<Watch>::default();
    let (done, outcome) = sync_channel(1);
    let watched = Arc::clone(&watch);
    // The work may hang with its target for ever. It ends with the process.
    let working = std::thread::Builder::new().spawn(move || drop(done.send(carry_out(&watched))));
    let last = loop {
        match outcome.recv_timeout(LOOK_EVERY) {
            Ok(Ok(last)) => break last,
            Ok(Err(error)) => break Frame::Failed(watch.explain(error)),
            Err(RecvTimeoutError::Timeout) if working.is_ok() => match watch.problem() {
                Some(problem) => break Frame::Failed(problem),
                None if Frame::Alive.send(&[]).is_err() => return ExitCode::FAILURE,
                None => {}
            },
            Err(_) => break Frame::Failed(BackupError::Worker("it has crashed".to_owned())),
        }
    };
    last.send(&[]).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn open(repository: &Repository, watch: &Arc<Watch>, creates: bool) -> Result<(Opened, Arc<Backend>), BackupError> {
    let backend = Arc::new(Backend::open(repository, Arc::clone(watch))?);
    let backends = RepositoryBackends::new(backend.clone(), None);
    let closed =
        rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends).map_err(from_rustic)?;
    let key = Credentials::password(&repository.key);
    let opened = match closed.config_id().map_err(from_rustic)? {
        Some(_) => closed.open(&key).map_err(from_rustic)?,
        None if creates => closed
            .init(&key, &KeyOptions::default(), &ConfigOptions::default())
            .map_err(from_rustic)?,
        None => return Err(BackupError::NoRepository(repository.shown_url())),
    };
    Ok((opened, backend))
}

/// Returns the last frame of the answer.
fn carry_out(watch: &Arc<Watch>) -> Result<Frame, BackupError> {
    let (repository, request) = match Frame::read(&mut io::stdin().lock())?.0 {
        Frame::Request(repository, request) => (repository, request),
        other => return Err(other.unexpected()),
    };
    let (opened, backend) = open(&repository, watch, request == Request::Create)?;
    match request {
        Request::Create => {}
        Request::List => {
            let mut backups: Vec<Backup> = opened
                .get_all_snapshots()
                .map_err(from_rustic)?
                .iter()
                .filter_map(backup_of)
                .collect();
            backups.sort_by_key(|backup| backup.created_at_ms);
            return Ok(Frame::Backups(backups));
        }
        Request::Read { id, with_disks } => read::send(&opened.to_indexed().map_err(from_rustic)?, &id, with_disks)?,
        Request::Write(new) => {
            return write::save(&opened.to_indexed().map_err(from_rustic)?, &backend, new).map(Frame::Saved);
        }
        Request::Delete { id } => opened
            .delete_snapshots(&[find(&opened, &id)?.0.id])
            .map_err(from_rustic)?,
        Request::Expire { vm, plan, keep } => {
            forget(&opened, keep, |backup| backup.vm == vm && backup.plan == plan.as_str())?;
        }
        Request::Prune => prune(&opened)?,
        Request::Check { reads_data } => {
            let found = opened
                .check(CheckOptions::default().read_data(reads_data))
                .map_err(from_rustic)?;
            if found.is_ok().is_err() {
                let findings = found.0.iter().take(3).map(|(_, error)| error.to_string());
                let first: Vec<String> = findings
                    .flat_map(|text| text.lines().next().map(str::to_owned))
                    .collect();
                return Err(BackupError::Damaged(format!(
                    "{} findings, first: {}",
                    found.0.len(),
                    first.join("; ")
                )));
            }
        }
    }
    Ok(Frame::Done)
}

/// Deletes the backups that pass and are not to be kept, for each VM by itself. Returns how many.
fn forget(opened: &Opened, keep: Keep, passes: impl Fn(&Backup) -> bool) -> Result<usize, BackupError> {
    let mut by_vm = BTreeMap::<_, Vec<SnapshotFile>>::new();
    for snapshot in opened.get_all_snapshots().map_err(from_rustic)? {
        if let Some(backup) = backup_of(&snapshot).filter(&passes) {
            by_vm.entry(backup.vm).or_default().push(snapshot);
        }
    }
    let count = |count: u32| Some(i32::try_from(count).unwrap_or(i32::MAX));
    let mut options = KeepOptions::default();
    // Whatever is asked, the newest one stays.
    (options.keep_last, options.keep_daily) = (count(keep.last.max(1)), count(keep.daily));
    (options.keep_weekly, options.keep_monthly) = (count(keep.weekly), count(keep.monthly));
    options.keep_yearly = count(keep.yearly);
    let mut expired = Vec::new();
    for snapshots in by_vm.into_values() {
        let judged = options
            .apply(snapshots, &Zoned::now())
            .map_err(from_rustic)?
            .into_iter();
        expired.extend(judged.filter(|judged| !judged.keep).map(|judged| judged.snapshot.id));
    }
    opened.delete_snapshots(&expired).map_err(from_rustic)?;
    Ok(expired.len())
}

/// Takes no lock. Data is first only marked, and is deleted a day later if no backup has come to use it.
fn prune(opened: &Opened) -> Result<(), BackupError> {
    let options = PruneOptions::default();
    let plan = opened.prune_plan(&options).map_err(from_rustic)?;
    opened.prune(&options, plan).map_err(from_rustic)
}

/// Retention for a target that is append-only to its cluster. Returns how many backups were deleted.
pub fn expire(repository: &Repository, keep: Keep) -> Result<usize, BackupError> {
    let watch = Arc::default();
    let expired = open(repository, &watch, false).and_then(|(opened, _)| {
        let count = forget(&opened, keep, |backup| !backup.plan.is_empty())?;
        prune(&opened).map(|()| count)
    });
    expired.map_err(|error| watch.explain(error))
}

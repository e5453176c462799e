//! restic's locks, which rustic does not have. They keep `restic prune` from deleting what a backup is about to rely on,
//! and tell our own pruning since when a backup has been running.
//!
//! A lock is a file in `locks/`, encrypted like all others. Its owner replaces it every five minutes, and after thirty it is stale.

use std::collections::BTreeSet;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{fs, io};

use plasmavmc_backup_protocol::BackupError;
use rustic_core::Id;
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::repository::{FileContent, OpenRepository};
use crate::storage::FileKind;

const LOCK_USERNAME: &str = "plasmavmc";
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);
/// How often the locks are listed, if some disappear each time.
const MAX_LISTINGS: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockPurpose {
    Write,
    /// Pruning tolerates backups, but not the pruning of another cluster.
    Prune,
}

#[derive(Debug, Serialize, Deserialize)]
struct ResticLock {
    time: Timestamp,
    exclusive: bool,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    username: String,
    pid: u32,
    /// Our own addition.
    #[serde(default)]
    prunes: bool,
    /// Our own addition: the time of the first lock that this one has replaced.
    #[serde(default)]
    since: Option<Timestamp>,
}

impl ResticLock {
    fn is_of_dead_process(&self) -> io::Result<bool> {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        Ok(self.hostname == hostname()?
            && pid.is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH)))
    }

    fn is_stale(&self) -> bool {
        Timestamp::now().duration_since(self.time) > STALE_AFTER
    }

    fn conflict_with(&self, purpose: LockPurpose) -> Result<(), BackupError> {
        let Self { username, hostname, .. } = self;
        if self.exclusive {
            return Err(BackupError::Target(format!(
                "the repository is locked by restic (user {username:?} on {hostname:?}). If \
                 that process has exited, run 'restic unlock'"
            )));
        }
        if self.prunes && purpose == LockPurpose::Prune && !self.is_of_dead_process()? {
            return Err(BackupError::Target(format!(
                "the repository is being pruned by {hostname:?}: try again later"
            )));
        }
        Ok(())
    }
}

fn hostname() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/hostname")?.trim().to_owned())
}

/// Does work under a shared lock. Fails while restic has an exclusive one.
pub fn with_shared_lock<T>(
    repository: &OpenRepository,
    purpose: LockPurpose,
    work: impl FnOnce() -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    let since = Timestamp::now();
    let mut held = create(repository, purpose, since)?;
    let own = held;
    let (working, ended) = sync_channel::<()>(0);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            // If it is lost all the same, the check before the commit of a backup notices the damage.
            while ended.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Ok(next) = create(repository, purpose, since) {
                    remove(repository, &std::mem::replace(&mut held, next));
                }
            }
            remove(repository, &held);
        });
        // Whoever locks at the same time sees our lock, or we see theirs.
        let done = check_no_conflict(repository, purpose, own).and_then(|()| work());
        drop(working);
        done
    })
}

fn create(repository: &OpenRepository, purpose: LockPurpose, since: Timestamp) -> Result<Id, BackupError> {
    let lock = ResticLock {
        time: Timestamp::now(),
        exclusive: false,
        hostname: hostname()?,
        username: LOCK_USERNAME.to_owned(),
        pid: std::process::id(),
        prunes: purpose == LockPurpose::Prune,
        since: Some(since),
    };
    repository.write_file(FileKind::Lock, &repository.cipher.encode_file(&lock)?)
}

/// What stays becomes stale, and the next worker removes it.
fn remove(repository: &OpenRepository, id: &Id) {
    let _ = repository.backend.remove(FileKind::Lock, id);
}

/// Also removes the stale locks of workers that were killed.
fn check_no_conflict(repository: &OpenRepository, purpose: LockPurpose, own: Id) -> Result<(), BackupError> {
    for (id, lock) in read_all(repository, Some(own))?.valid {
        if !lock.is_stale() {
            lock.conflict_with(purpose)?;
        } else if lock.username == LOCK_USERNAME {
            remove(repository, &id);
        }
    }
    Ok(())
}

#[derive(Default)]
struct Locks {
    valid: Vec<(Id, ResticLock)>,
    /// Nobody holds these: whoever has a lock has written all of it.
    junk: Vec<Id>,
}

fn read_all(repository: &OpenRepository, except: Option<Id>) -> Result<Locks, BackupError> {
    let mut seen = BTreeSet::from_iter(except);
    let mut locks = Locks::default();
    for _ in 0..MAX_LISTINGS {
        // An owner that refreshes its lock replaces it with one that this list may lack.
        let mut is_complete = true;
        for (id, size) in repository.backend.list(FileKind::Lock)? {
            if !seen.insert(id) {
                continue;
            }
            match repository.read_file(FileKind::Lock, &id, size)? {
                FileContent::Valid(lock) => locks.valid.push((id, lock)),
                FileContent::Gone => is_complete = false,
                // Its upload has not finished.
                FileContent::Damaged if size == 0 => {}
                FileContent::Damaged | FileContent::Junk => locks.junk.push(id),
            }
        }
        if is_complete {
            return Ok(locks);
        }
    }
    Err(BackupError::Target("its locks keep changing. Try again".to_owned()))
}

pub struct LockHolders {
    /// In seconds: when the oldest of those who may be writing a backup began.
    pub since: Option<i64>,
    pub junk: Vec<Id>,
}

pub fn other_holders(repository: &OpenRepository) -> Result<LockHolders, BackupError> {
    let Locks { valid, junk } = read_all(repository, None)?;
    let writers = valid.iter().filter(|(_, lock)| !lock.prunes && !lock.is_stale());
    // restic does not say when it began.
    let begun = writers.map(|(_, lock)| lock.since.map_or(i64::MIN, Timestamp::as_second));
    Ok(LockHolders {
        since: begun.min(),
        junk,
    })
}

//! Locks a directory for one process: a lock on a file in it, which the kernel releases when the process ends.
//!
//! A killed process may still hold the lock although it seems to have ended: its main thread is already a zombie, while
//! another thread is blocked in a disk sync and keeps all files of the process open. If a script, a supervisor that
//! checks `/proc`, or a person starts the next process immediately, it would find the directory in use. So a claim
//! retries for a moment. What must never happen: two processes hold the lock.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

/// How long the previous process may take to end. A sync on a busy disk takes most of this time.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// The lock is polled, because a thread that blocks on it in the kernel could not be cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A held lock. Dropping it releases the lock.
#[derive(Debug)]
pub struct DirectoryLock {
    _lock: File,
}

#[derive(Debug, thiserror::Error)]
pub enum DirectoryLockError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("locked by another process")]
    Held,
}

/// Locks a file, and creates it if it is missing. Blocks for up to three seconds while another process holds the lock.
pub fn claim(path: &Path) -> Result<DirectoryLock, DirectoryLockError> {
    let mut logged = false;
    claim_with_pause(path, || {
        if !logged {
            tracing::info!(path = %path.display(), "locked by another process, which may be exiting; waiting");
            logged = true;
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "nothing but time can be waited for, and nothing runs yet"
        )]
        std::thread::sleep(POLL_INTERVAL);
    })
}

/// `pause` is called between two attempts.
fn claim_with_pause(path: &Path, mut pause: impl FnMut()) -> Result<DirectoryLock, DirectoryLockError> {
    let lock = File::options().create(true).truncate(false).write(true).open(path)?;
    let started = Instant::now();
    loop {
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(DirectoryLock { _lock: lock }),
            Err(Errno::WOULDBLOCK) if started.elapsed() < LOCK_TIMEOUT => pause(),
            Err(Errno::WOULDBLOCK) => return Err(DirectoryLockError::Held),
            Err(Errno::INTR) => {}
            Err(errno) => return Err(io::Error::from(errno).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_held_is_refused_after_a_while_and_free_when_it_is_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("LOCK");
        let first = claim(&path).unwrap();
        let started = Instant::now();
        assert!(matches!(claim(&path), Err(DirectoryLockError::Held)));
        assert!(started.elapsed() >= LOCK_TIMEOUT);
        drop(first);
        claim(&path).unwrap();
    }

    #[test]
    fn a_holder_that_is_just_ending_is_waited_for() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("LOCK");
        let mut first = Some(claim(&path).unwrap());
        let mut refused = 0;
        claim_with_pause(&path, || {
            refused += 1;
            if refused == 2 {
                drop(first.take());
            }
        })
        .unwrap();
        assert_eq!(refused, 2);
    }
}

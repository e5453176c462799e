//! Checks whether the storage of a VM answers.
//!
//! A call to a file system whose server is gone may never return, and cannot be cancelled. So there is only one check
//! of each directory at a time, shared by all callers. While it hangs, callers get an answer at once. Only the VMs on
//! that storage wait.
//!
//! Must never: start a second check of a directory while one is running.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::try_join_all;
use parking_lot::Mutex;
use plasmavmc_core::room::Space;
use plasmavmc_types::{DiskLocation, VmSpec};
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::Pools;

/// Healthy storage answers much sooner.
pub const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Errors that the kernel returns when it stops waiting for a server.
const GIVEN_UP: [Errno; 7] = [
    Errno::NOTCONN,
    Errno::TIMEDOUT,
    Errno::STALE,
    Errno::IO,
    Errno::HOSTDOWN,
    Errno::HOSTUNREACH,
    Errno::CONNREFUSED,
];

/// A directory, and its name in messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    pub directory: PathBuf,
    pub name: String,
}

/// A place that does not answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name} has not responded since {}", humantime::format_rfc3339_seconds(*.since))]
pub struct Silence {
    name: String,
    since: SystemTime,
}

/// Directories that are being checked, or did not answer the last check.
#[derive(Debug, Clone, Default)]
pub struct Storage(Arc<Mutex<BTreeMap<PathBuf, Look>>>);

#[derive(Debug, Clone)]
struct Look {
    begun: Instant,
    /// Since when it does not answer, if it does not.
    since: SystemTime,
    /// The previous check got no answer.
    was_silent: bool,
    outcome: watch::Receiver<Outcome>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Pending,
    /// With its free space, unless the directory is missing or cannot be read.
    Answered(Option<Space>),
    /// The kernel gave up on its server.
    Broken,
}

impl Look {
    fn is_silent(&self) -> bool {
        match *self.outcome.borrow() {
            Outcome::Pending => self.was_silent || self.begun.elapsed() >= ANSWERS_WITHIN,
            Outcome::Answered(_) => false,
            Outcome::Broken => true,
        }
    }

    fn is_over(&self) -> bool {
        *self.outcome.borrow() != Outcome::Pending && self.begun.elapsed() >= LOOK_AGAIN
    }
}

impl Storage {
    /// Waits until the storage of all these places has answered, or one of them has timed out.
    pub async fn answers(&self, places: &[Place]) -> Result<(), Silence> {
        try_join_all(places.iter().map(|place| self.space(place)))
            .await
            .map(drop)
    }

    /// The space of a place, if it exists.
    pub async fn space(&self, place: &Place) -> Result<Option<Space>, Silence> {
        let mut look = self.look_at(&place.directory);
        let ended = look.outcome.wait_for(|outcome| *outcome != Outcome::Pending);
        let outcome = timeout_at(look.begun + ANSWERS_WITHIN, ended).await;
        match outcome.map(|ended| ended.map(|outcome| *outcome)) {
            Ok(Ok(Outcome::Answered(space))) => Ok(space),
            _ => Err(Silence {
                name: place.name.clone(),
                since: look.since,
            }),
        }
    }

    /// Returns when one of these places no longer answers.
    pub async fn falls_silent(&self, places: &[Place]) -> Silence {
        loop {
            if let Err(silence) = self.answers(places).await {
                return silence;
            }
            sleep(LOOK_AGAIN).await;
        }
    }

    /// Whether one of these places did not answer the last check, and has not answered since. Starts a new check if it
    /// is time.
    pub fn is_silent(&self, places: &[Place]) -> bool {
        let is_silent = |place: &Place| {
            let known = self.0.lock().get(&place.directory).is_some_and(Look::is_silent);
            known && self.look_at(&place.directory).is_silent()
        };
        places.iter().any(is_silent)
    }

    /// Makes the storage of a directory hang until the returned sender is dropped.
    #[cfg(any(test, feature = "testing"))]
    pub fn hang(&self, directory: &Path) -> std::sync::mpsc::SyncSender<()> {
        let (hangs, server) = std::sync::mpsc::sync_channel(0);
        self.look_by(directory, move |_| {
            let _ = server.recv();
            Err(Errno::NOENT)
        });
        hangs
    }

    fn look_at(&self, directory: &Path) -> Look {
        // The kernel asks the server for this every time; it may answer other calls from its cache.
        self.look_by(directory, |directory| {
            let found = rustix::fs::statvfs(directory)?;
            Ok(Space {
                total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
                free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
            })
        })
    }

    fn look_by(&self, directory: &Path, ask: impl FnOnce(&Path) -> Result<Space, Errno> + Send + 'static) -> Look {
        let mut looks = self.0.lock();
        let last = looks.get(directory);
        if let Some(look) = last.filter(|look| !look.is_over()) {
            return look.clone();
        }
        let silent_since = last.map(|look| look.since);
        let (ends, outcome) = watch::channel(Outcome::Pending);
        let look = Look {
            begun: Instant::now(),
            since: silent_since.unwrap_or_else(SystemTime::now),
            was_silent: silent_since.is_some(),
            outcome,
        };
        looks.insert(directory.to_owned(), look.clone());
        let (looks, directory) = (Arc::clone(&self.0), directory.to_owned());
        tokio::task::spawn_blocking(move || {
            let found = ask(&directory);
            let mut looks = looks.lock();
            if found.is_err_and(|errno| GIVEN_UP.contains(&errno)) {
                ends.send_replace(Outcome::Broken);
            } else {
                // A missing or unreadable directory is reported by the code that needs it.
                looks.remove(&directory);
                ends.send_replace(Outcome::Answered(found.ok()));
            }
        });
        look
    }
}

/// The directories that hold the files of a VM on this host.
pub fn below(spec: &VmSpec, pools: &Pools) -> Vec<Place> {
    let images = spec.locations().filter_map(|location| match location {
        DiskLocation::Volume { pool, .. } => Some((pools.directory(pool)?.to_owned(), format!("pool {pool}"))),
        DiskLocation::File { path } => in_directory(path),
    });
    let boot = spec.direct_boot.iter();
    let boot = boot.flat_map(|boot| std::iter::once(&boot.kernel).chain(&boot.initrd));
    let places: BTreeMap<PathBuf, String> = images.chain(boot.filter_map(|path| in_directory(path))).collect();
    let places = places.into_iter().map(|(directory, name)| Place { directory, name });
    places.collect()
}

fn in_directory(file: &Path) -> Option<(PathBuf, String)> {
    let directory = file.parent()?;
    Some((directory.to_owned(), format!("the storage of {}", directory.display())))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn place(directory: &Path) -> Place {
        Place {
            directory: directory.to_owned(),
            name: "its pool nas".to_owned(),
        }
    }

    #[tokio::test]
    async fn a_look_that_hangs_is_shared_and_holds_up_nobody_else() {
        let (storage, directory) = (Storage::default(), tempfile::tempdir().unwrap());
        let (own, nas) = ([place(directory.path())], [place(&directory.path().join("nas"))]);
        storage.answers(&own).await.unwrap();
        let (answer, server) = mpsc::sync_channel::<()>(0);
        storage.look_by(&nas[0].directory, move |_| {
            let _ = server.recv();
            Err(Errno::TIMEDOUT)
        });
        assert!(!storage.is_silent(&nas));
        let begun = Instant::now();
        let silence = storage.falls_silent(&nas).await;
        assert!(
            silence
                .to_string()
                .starts_with("its pool nas has not responded since 2"),
            "{silence}"
        );
        assert!(begun.elapsed() < ANSWERS_WITHIN * 2);
        let begun = Instant::now();
        for _ in 0..1000 {
            assert_eq!(storage.answers(&nas).await, Err(silence.clone()));
            storage.answers(&own).await.unwrap();
        }
        assert!(storage.is_silent(&nas) && !storage.is_silent(&own));
        assert!(begun.elapsed() < ANSWERS_WITHIN);
        // The kernel gives up, which does not count as an answer; the next check gets one.
        drop(answer);
        assert!(storage.is_silent(&nas));
        while storage.is_silent(&nas) {
            tokio::task::yield_now().await;
        }
        storage.answers(&nas).await.unwrap();
    }
}

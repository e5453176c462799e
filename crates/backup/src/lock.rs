//! restic's locks, which rustic does not have. They keep `restic prune` from deleting what a backup is about to rely on.
//!
//! A lock is a file in `locks/`, encrypted like all others. Its owner replaces it every five minutes, and after thirty it is stale.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{fs, io};

use aes256ctr_poly1305aes::aead::{Aead, Nonce};
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes as Cipher, Key};
use http::Method;
use plasmavmc_backup_protocol::BackupError;
use rustic_core::Id;
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::MasterKey;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::cache::content_id;
use crate::error::error_message;
use crate::rest::RestBackend;
use crate::watchdog::TargetWatchdog;

const LOCKS_DIR: &str = "locks";
const LOCK_USERNAME: &str = "plasmavmc";
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);
const NONCE_BYTES: usize = 16;
/// The first byte of a file that is compressed.
const ZSTD_MARKER: u8 = 2;
const MAX_LOCK_BYTES: usize = 64 << 10;
/// How often the locks are listed, if some disappear each time.
const MAX_LISTINGS: usize = 10;

#[derive(Debug, Serialize, Deserialize)]
struct ResticLock {
    time: String,
    exclusive: bool,
    hostname: String,
    username: String,
    pid: u32,
    /// Our own addition. Pruning tolerates backups, but not the pruning of another cluster.
    #[serde(default)]
    prunes: bool,
}

impl ResticLock {
    fn is_of_dead_process(&self) -> io::Result<bool> {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        Ok(self.hostname == hostname()?
            && pid.is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH)))
    }
}

fn hostname() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/hostname")?.trim().to_owned())
}

/// Where the locks of a repository are.
#[derive(Clone)]
pub enum LockStore {
    Directory(PathBuf),
    Rest(RestBackend),
}

impl LockStore {
    fn rest_request(rest: &RestBackend, method: &Method, id: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        let answer = rest.request(method, &format!("{LOCKS_DIR}/{id}"), None, body);
        answer
            .map_err(|error| io::Error::other(error_message(&error)))?
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        match self {
            Self::Directory(root) => {
                let names = fs::read_dir(root.join(LOCKS_DIR))?
                    .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
                let mut names: Vec<String> = names.collect::<io::Result<_>>()?;
                // Other files are locks that are still being written.
                names.retain(|name| name.parse::<Id>().is_ok());
                Ok(names)
            }
            Self::Rest(rest) => {
                let listed = rest
                    .list_directory(LOCKS_DIR)
                    .map_err(|error| io::Error::other(error_message(&error)))?;
                Ok(listed.iter().map(|(id, _)| id.to_hex().to_string()).collect())
            }
        }
    }

    fn read(&self, id: &str) -> io::Result<Vec<u8>> {
        match self {
            Self::Directory(root) => fs::read(root.join(LOCKS_DIR).join(id)),
            Self::Rest(rest) => Self::rest_request(rest, &Method::GET, id, &[]),
        }
    }

    fn write(&self, id: &str, content: &[u8]) -> io::Result<()> {
        match self {
            Self::Directory(root) => {
                // Not its parents: the repository may have been unmounted.
                match fs::create_dir(root.join(LOCKS_DIR)) {
                    Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                    _ => {}
                }
                let file = tempfile::NamedTempFile::new_in(root.join(LOCKS_DIR))?;
                fs::write(&file, content)?;
                // A lock that a power cut has torn would stop all backups.
                file.as_file().sync_all()?;
                Ok(file.persist(root.join(LOCKS_DIR).join(id)).map(drop)?)
            }
            Self::Rest(rest) => Self::rest_request(rest, &Method::POST, id, content).map(drop),
        }
    }

    /// What stays becomes stale, and the next worker removes it.
    fn remove(&self, id: &str) {
        let _ = match self {
            Self::Directory(root) => fs::remove_file(root.join(LOCKS_DIR).join(id)),
            Self::Rest(rest) => Self::rest_request(rest, &Method::DELETE, id, &[]).map(drop),
        };
    }
}

pub struct RepositoryLocks {
    store: LockStore,
    cipher: Cipher,
    prunes: bool,
}

impl RepositoryLocks {
    pub fn new(store: LockStore, key: &MasterKey) -> Self {
        let key = [&key.encrypt[..], &key.mac.k, &key.mac.r].concat();
        let cipher = Cipher::new(Key::from_slice(&key));
        Self {
            store,
            cipher,
            prunes: false,
        }
    }

    pub fn for_pruning(self) -> Self {
        Self { prunes: true, ..self }
    }

    /// Does work under a shared lock. Fails while restic has an exclusive one.
    pub fn with_shared_lock<T>(
        &self,
        watch: &TargetWatchdog,
        work: impl FnOnce() -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let unlockable = |error: io::Error| BackupError::Target(format!("cannot lock the repository: {error}"));
        let mut held = watch.track_access(|| self.create()).map_err(unlockable)?;
        let own = held.clone();
        let (working, ended) = sync_channel::<()>(0);
        std::thread::scope(|scope| {
            scope.spawn(move || {
                // If it is lost all the same, the check before the commit of a backup notices the damage.
                while ended.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if let Ok(next) = self.create() {
                        self.store.remove(&std::mem::replace(&mut held, next));
                    }
                }
                watch.track_access(|| self.store.remove(&held));
            });
            // Whoever locks at the same time sees our lock, or we see theirs.
            let done = match watch.track_access(|| self.find_exclusive(own)).map_err(unlockable) {
                Ok(None) => work(),
                Ok(Some(ResticLock {
                    prunes: true, hostname, ..
                })) => Err(BackupError::Target(format!(
                    "the repository is being pruned by {hostname:?}: try again later"
                ))),
                Ok(Some(ResticLock { username, hostname, .. })) => Err(BackupError::Target(format!(
                    "the repository is locked by restic (user {username:?} on {hostname:?}). If \
                     that process has exited, run 'restic unlock'"
                ))),
                Err(error) => Err(error),
            };
            drop(working);
            done
        })
    }

    fn create(&self) -> io::Result<String> {
        let lock = ResticLock {
            time: Timestamp::now().to_string(),
            exclusive: false,
            hostname: hostname()?,
            username: LOCK_USERNAME.to_owned(),
            pid: std::process::id(),
            prunes: self.prunes,
        };
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let plain = serde_json::to_vec(&lock)?;
        let encrypted = self.cipher.encrypt(Nonce::<Cipher>::from_slice(&nonce), &plain[..]);
        let encrypted = encrypted.map_err(|error| io::Error::other(error.to_string()))?;
        let content = [&nonce[..], &encrypted].concat();
        let id = content_id(&content).to_hex().to_string();
        self.store.write(&id, &content).map(|()| id)
    }

    fn decode(&self, content: &[u8]) -> Option<ResticLock> {
        let (nonce, encrypted) = content.split_at_checked(NONCE_BYTES)?;
        let nonce = Nonce::<Cipher>::from_slice(nonce);
        let plain = self.cipher.decrypt(nonce, encrypted).ok()?;
        match plain.split_first()? {
            (&ZSTD_MARKER, packed) => {
                serde_json::from_slice(&zstd::bulk::decompress(packed, MAX_LOCK_BYTES).ok()?).ok()
            }
            _ => serde_json::from_slice(&plain).ok(),
        }
    }

    /// `None`: it is gone, or its upload has not finished. A lock that cannot be read may be exclusive, so that is an error.
    fn read(&self, id: &str) -> io::Result<Option<ResticLock>> {
        match self.store.read(id) {
            Ok(content) if content.is_empty() => Ok(None),
            Ok(content) => self.decode(&content).map(Some).ok_or_else(|| {
                io::Error::other(format!(
                    "{LOCKS_DIR}/{id} is damaged. If restic is not running on the repository, delete that file"
                ))
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io::Error::other(format!("cannot read {LOCKS_DIR}/{id}: {error}"))),
        }
    }

    /// Also removes the stale locks of workers that were killed.
    fn find_exclusive(&self, own: String) -> io::Result<Option<ResticLock>> {
        let mut seen = BTreeSet::from([own]);
        for _ in 0..MAX_LISTINGS {
            // An owner that refreshes its lock replaces it with one that this list may lack.
            let mut is_complete = true;
            for id in self.store.list()?.into_iter().filter(|id| seen.insert(id.clone())) {
                let Some(lock) = self.read(&id)? else {
                    is_complete = false;
                    continue;
                };
                let is_stale = lock
                    .time
                    .parse()
                    .is_ok_and(|time| Timestamp::now().duration_since(time) > STALE_AFTER);
                if is_stale && lock.username == LOCK_USERNAME {
                    self.store.remove(&id);
                } else if !is_stale && (lock.exclusive || lock.prunes && self.prunes && !lock.is_of_dead_process()?) {
                    return Ok(Some(lock));
                }
            }
            if is_complete {
                return Ok(None);
            }
        }
        Err(io::Error::other("its locks keep changing. Try again"))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Tries to work in a repository that has one other file among its locks.
    fn check(name: &str, create: fn(&Path) -> io::Result<()>, refusal: Option<&str>) {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join(LOCKS_DIR);
        fs::create_dir(&directory).unwrap();
        create(&directory.join(name)).unwrap();
        let locks = RepositoryLocks::new(LockStore::Directory(root.path().to_owned()), &MasterKey::default());
        match (locks.with_shared_lock(&TargetWatchdog::default(), || Ok(())), refusal) {
            (Ok(()), None) => {}
            (Err(error), Some(words)) => assert!(error.to_string().contains(words), "{error}"),
            (outcome, _) => panic!("{outcome:?}, expected {refusal:?}"),
        }
        assert_eq!(fs::read_dir(directory).unwrap().count(), 1, "its own lock is left");
    }

    #[test]
    fn pruning_excludes_only_other_pruning() {
        let (root, key, watch) = (
            tempfile::tempdir().unwrap(),
            MasterKey::default(),
            TargetWatchdog::default(),
        );
        let locks = || RepositoryLocks::new(LockStore::Directory(root.path().to_owned()), &key);
        let others = || Ok([locks(), locks().for_pruning()].map(|it| it.with_shared_lock(&watch, || Ok(())).is_ok()));
        assert_eq!(
            locks().for_pruning().with_shared_lock(&watch, others),
            Ok([true, false])
        );
    }

    #[test]
    fn a_lock_that_cannot_be_read_stops_the_work_unless_it_is_gone() {
        let id = "ab".repeat(32);
        check(&id, |path| fs::create_dir(path), Some("cannot read locks/abab"));
        check(&id, |path| fs::write(path, [7; 100]), Some("is damaged"));
        check(&id, |path| std::os::unix::fs::symlink("gone", path), None);
        check(&id, |path| fs::write(path, []), None);
        check(&format!("{id}-tmp-1"), |path| fs::write(path, [7; 100]), None);
    }
}

//! Directories and processes that are cleaned up with their owner, even if SIGKILL ended it.
//!
//! A [`CleanupProcess`] is a small process that waits until a pipe from its owner closes. That happens when the owner drops
//! it, and also when the owner dies. So there is only one way of cleaning up, and every test run uses it. If that
//! process is killed too, the next owner cleans up: each directory has a lock file that its owner holds, so a free lock
//! means that the owner is dead.

use std::fs::{File, TryLockError};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::LabError;
use super::process::wait_exit;

/// Set it to keep the directories (logs, data) of labs for inspection.
pub const KEEP_ENV: &str = "PLASMAVMC_KEEP";

/// Lines `+ PID` and `- PID` add and remove processes that end with the owner. The script ignores Ctrl-C, which the
/// terminal sends to both the owner and this process.
const CLEANUP_SCRIPT: &str = r#"
trap '' INT TERM HUP
declare -A living
while read -r change pid; do
    case $change in
        +) living[$pid]=1 ;;
        -) unset "living[$pid]" ;;
    esac
done
if ((${#living[@]})); then kill -9 "${!living[@]}" 2>/dev/null; fi
# Without its lock file, no sweep takes a kept directory.
if [[ -n $3 ]]; then rm -f -- "$2"; exit; fi
for _ in {1..100}; do rm -rf -- "$1" 2>/dev/null && break; sleep 0.1; done
rm -f -- "$2"
"#;

const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Ends processes and removes a directory when its owner has ended.
#[derive(Debug)]
pub struct CleanupProcess {
    child: Mutex<Child>,
}

impl CleanupProcess {
    fn spawn(directory: &Path, lock: &Path) -> Result<Self, LabError> {
        let keep = if std::env::var_os(KEEP_ENV).is_some() {
            "keep"
        } else {
            ""
        };
        let child = Command::new("bash")
            .args(["-c", CLEANUP_SCRIPT, "plasmavmc-last-will"])
            .args([directory.as_os_str(), lock.as_os_str(), keep.as_ref()])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|source| LabError::Start {
                program: "bash".into(),
                source,
            })?;
        Ok(Self {
            child: Mutex::new(child),
        })
    }

    /// Adds a process that must not outlive the owner.
    pub fn register(&self, pid: u32) {
        self.send(format_args!("+ {pid}\n"));
    }

    /// Call it before the process is waited for: only until then its id cannot be reused.
    pub fn unregister(&self, pid: u32) {
        self.send(format_args!("- {pid}\n"));
    }

    fn send(&self, line: std::fmt::Arguments<'_>) {
        if let Some(pipe) = self.child.lock().stdin.as_mut() {
            // One short write to a pipe is atomic. If the cleanup process is dead, the next owner's sweep replaces it.
            let _ = pipe.write_all(line.to_string().as_bytes());
        }
    }
}

impl Drop for CleanupProcess {
    fn drop(&mut self) {
        let mut child = self.child.lock();
        drop(child.stdin.take());
        if wait_exit(&mut child, CLEANUP_TIMEOUT).is_none() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// A new directory under the system's temporary directory. It is removed when this value is dropped or its process
/// ends.
#[derive(Debug)]
pub struct OwnedDirectory {
    path: PathBuf,
    // Dropped in this order: the cleanup process removes the directory and the lock file while the lock is still held.
    cleanup: CleanupProcess,
    _lock: File,
}

impl OwnedDirectory {
    /// Creates the directory, after removing those of dead owners.
    pub fn create(purpose: &str) -> Result<Self, LabError> {
        static COUNTER: AtomicU64 = AtomicU64::new(0);
        let base = std::env::temp_dir().join("plasmavmc-labs");
        std::fs::create_dir_all(&base).map_err(LabError::for_path(&base))?;
        remove_orphaned_dirs(&base)?;
        loop {
            let number = COUNTER.fetch_add(1, Ordering::Relaxed);
            let path = base.join(format!("{purpose}-{}-{number}", std::process::id()));
            let lock_path = path.with_extension("lock");
            let Some(lock) = create_lock(&lock_path)? else { continue };
            std::fs::create_dir(&path).map_err(LabError::for_path(&path))?;
            return Ok(Self {
                cleanup: CleanupProcess::spawn(&path, &lock_path)?,
                path,
                _lock: lock,
            });
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// For registering processes that must end with the owner.
    pub fn cleanup(&self) -> &CleanupProcess {
        &self.cleanup
    }
}

/// Creates a lock file and locks it. `None` if the name is taken, or if a sweep was faster.
fn create_lock(path: &Path) -> Result<Option<File>, LabError> {
    let lock = match File::create_new(path) {
        Ok(lock) => lock,
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => return Ok(None),
        Err(error) => return Err(LabError::for_path(path)(error)),
    };
    match lock.try_lock() {
        Ok(()) if path.exists() => Ok(Some(lock)),
        Ok(()) | Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(LabError::for_path(path)(error)),
    }
}

/// Removes the directories of dead owners whose cleanup process did not run.
fn remove_orphaned_dirs(base: &Path) -> Result<(), LabError> {
    for entry in std::fs::read_dir(base).map_err(LabError::for_path(base))?.flatten() {
        let lock_path = entry.path();
        if lock_path.extension().is_none_or(|extension| extension != "lock") {
            continue;
        }
        let Ok(lock) = File::open(&lock_path) else { continue };
        if lock.try_lock().is_ok() {
            // A cleanup process may be removing the same directory, so missing files are no error.
            let _ = std::fs::remove_dir_all(lock_path.with_extension(""));
            let _ = std::fs::remove_file(&lock_path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_lives_as_long_as_its_owner() {
        let directory = OwnedDirectory::create("directory-test").expect("a directory");
        let path = directory.path().to_owned();
        std::fs::write(path.join("file"), "content").expect("a file");
        // The sweep of another owner must not remove it.
        remove_orphaned_dirs(path.parent().expect("the base")).expect("a sweep");
        assert!(path.join("file").exists());
        drop(directory);
        assert!(!path.exists());
        assert!(!path.with_extension("lock").exists());
    }

    #[test]
    fn the_directory_of_a_dead_owner_is_swept() {
        let base = OwnedDirectory::create("sweep-test").expect("a directory");
        let orphan = base.path().join("orphan");
        std::fs::create_dir(&orphan).expect("a directory");
        std::fs::write(orphan.with_extension("lock"), "").expect("a lock file");
        remove_orphaned_dirs(base.path()).expect("a sweep");
        assert!(!orphan.exists());
        assert!(!orphan.with_extension("lock").exists());
    }

    #[test]
    fn processes_in_the_will_end_with_it() {
        let directory = OwnedDirectory::create("will-test").expect("a directory");
        let mut heir = Command::new("sleep").arg("60").spawn().expect("sleep");
        let mut spared = Command::new("sleep").arg("60").spawn().expect("sleep");
        directory.cleanup().register(heir.id());
        directory.cleanup().register(spared.id());
        directory.cleanup().unregister(spared.id());
        drop(directory);
        assert!(wait_exit(&mut heir, Duration::from_secs(5)).is_some());
        assert!(spared.try_wait().expect("a status").is_none());
        spared.kill().expect("a kill");
        spared.wait().expect("a status");
    }
}

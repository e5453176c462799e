//! The state of a VM's TPM is a directory beside its first volume, so that it moves with the VM from host to host.
//!
//! Must never: replace a state that exists. The guest may have encrypted its disks with it.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use plasmavmc_disks::context::tpm_state_name;
use plasmavmc_kvm::images::ImageError;
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::refused::{PreflightError, PreflightReason};
use plasmavmc_kvm::tpm::Tpm;

use super::prepare::{Provisioner, StartAttempt, StartError};

impl Provisioner {
    /// Starts the TPM for a QEMU. `None`: the VM has none.
    pub(super) async fn start_tpm(&self, start: &StartAttempt, is_incoming: bool) -> Result<Option<Tpm>, StartError> {
        let Some(state) = self.ensure_tpm_state(start).await? else {
            return Ok(None);
        };
        if is_incoming {
            // In a shared pool, the source's swtpm holds this lock, and version 0.7 cannot hand it over. The new one writes
            // only once the guest is paused. If the file stays, the migration fails.
            let _ = pool_fs::run(state.join(".lock"), pool_fs::remove_file).await;
        }
        Ok(Some(Tpm::start(&state).await?))
    }

    /// The directory with the state of a VM's TPM, which is created if there is none. A start checks before that none
    /// is lost.
    pub(super) async fn ensure_tpm_state(&self, start: &StartAttempt) -> Result<Option<PathBuf>, StartError> {
        if !start.spec.tpm {
            return Ok(None);
        }
        let disks = start.spec.disks.iter();
        let own = disks.filter_map(|disk| self.pools.directory(&disk.own_volume()?.pool));
        let own: Vec<PathBuf> = own.collect();
        let no_volume = || PreflightError::new("tpm", PreflightReason::NoVolume);
        let pool = own.first().cloned().ok_or_else(no_volume)?;
        // It stays in the pool in which it was created, while the VM has a disk there.
        let name = tpm_state_name(start.id);
        let candidates: Vec<PathBuf> = own.iter().map(|pool| pool.join(&name)).collect();
        let earlier = self.pools.volume_locations(&start.created_volumes).into_iter();
        let earlier: Vec<PathBuf> = earlier.map(|pool| pool.directory.join(&name)).collect();
        let state = pool.join(name);
        let target = state.clone();
        let found = tokio::task::spawn_blocking(move || {
            let candidates = (candidates.as_slice(), earlier.as_slice());
            find_or_create_state(candidates, &pool, target)
        });
        let found = found.await.map_err(|stopped| self.task_join_error("access", stopped))?;
        found.map(Some).map_err(|source| {
            let (action, path) = ("make", state);
            StartError::Image(ImageError::Io { action, path, source })
        })
    }
}

/// Returns the directory. `earlier` are paths next to disks that the VM may no longer have. May
/// block on unresponsive storage.
fn find_or_create_state(
    (candidates, earlier): (&[PathBuf], &[PathBuf]),
    pool: &Path,
    target: PathBuf,
) -> io::Result<PathBuf> {
    if let Some(found) = candidates.iter().find(|path| path.is_dir()) {
        return Ok(found.clone());
    }
    if let Some(left) = earlier.iter().find(|path| path.is_dir()) {
        move_state(left, &target, pool)?;
        return Ok(target);
    }
    pool_fs::create_dir(&target, 0o700)?;
    pool_fs::open(pool)?.sync_all()?;
    Ok(target)
}

/// Moves a state to another pool, which may be another file system.
fn move_state(from: &Path, to: &Path, pool: &Path) -> io::Result<()> {
    let partial = to.with_extension("partial");
    // A crash may have left one.
    let _ = pool_fs::remove_dir_all(&partial);
    pool_fs::create_dir(&partial, 0o700)?;
    for entry in pool_fs::read_dir(from)? {
        let entry = entry?;
        // Without the mode, which swtpm has chosen.
        let mut copy = pool_fs::create_new(partial.join(entry.file_name()), 0o666)?;
        copy.write_all(&pool_fs::read(entry.path())?)?;
        copy.sync_all()?;
    }
    pool_fs::open(&partial)?.sync_all()?;
    pool_fs::rename(&partial, to)?;
    pool_fs::open(pool)?.sync_all()?;
    // If this fails, it stays until the VM is deleted.
    let _ = pool_fs::remove_dir_all(from);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_state_is_found_beside_a_disk_that_the_vm_no_longer_has_and_moves() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["old", "new", "old/tpm.1.state"] {
            fs::create_dir(path(name)).unwrap();
        }
        fs::write(path("old/tpm.1.state/key"), "secret").unwrap();
        let target = path("new/tpm.1.state");
        let earlier = [target.clone(), path("old/tpm.1.state")];
        for _ in 0..2 {
            let candidates = (std::slice::from_ref(&target), earlier.as_slice());
            let found = find_or_create_state(candidates, &path("new"), target.clone()).unwrap();
            assert_eq!(found, target);
            assert_eq!(fs::read_to_string(target.join("key")).unwrap(), "secret");
        }
        assert!(!path("old/tpm.1.state").exists());
        assert_eq!(fs::read_dir(path("new")).unwrap().count(), 1);
    }

    #[test]
    fn a_link_in_place_of_a_state_that_is_being_moved_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["old", "new", "host"] {
            fs::create_dir(path(name)).unwrap();
        }
        pool_fs::register(&path("new"));
        fs::write(path("old/key"), "of the VM").unwrap();
        fs::write(path("host/key"), "of the host").unwrap();
        std::os::unix::fs::symlink(path("host"), path("new/tpm.1.partial")).unwrap();
        move_state(&path("old"), &path("new/tpm.1.state"), &path("new")).unwrap();
        assert!(!path("new/tpm.1.partial").is_symlink());
        assert_eq!(fs::read_to_string(path("new/tpm.1.state/key")).unwrap(), "of the VM");
        assert_eq!(fs::read_to_string(path("host/key")).unwrap(), "of the host");
    }
}

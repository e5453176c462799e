//! Creates and locks the server's directories at startup.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use chainfire::claim::{DirectoryLock, DirectoryLockError, claim};

use crate::config::Config;

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("cannot create or open {path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is in use by another server: stop that server, or specify a different directory with --dir")]
    InUse { path: PathBuf },
}

/// Creates and locks the persistent state directory.
pub fn create_and_lock(config: &Config) -> Result<DirectoryLock, DataDirError> {
    let directories = &config.directories;
    create_dir(&directories.state)?;
    let path = directories.state.join("server.lock");
    claim(&path).map_err(|error| match error {
        DirectoryLockError::Io(source) => DataDirError::Io { path, source },
        DirectoryLockError::Held => DataDirError::InUse { path },
    })
}

/// Creates the runtime and pool directories for VMs.
pub fn create_vm_dirs(config: &Config) -> Result<(), DataDirError> {
    let directories = &config.directories;
    for directory in [&directories.run, &directories.vms] {
        create_dir(directory)?;
    }
    // Pool directories from the settings are not created here: a missing mount must be noticed.
    let own = config
        .pools
        .iter()
        .filter(|pool| pool.path.starts_with(&directories.state));
    for pool in own {
        create_dir(&pool.path)?;
        // Others cannot list it. The program that converts an image runs as another user, and has to pass through.
        let hidden = std::fs::set_permissions(&pool.path, Permissions::from_mode(0o711));
        hidden.map_err(|source| DataDirError::Io {
            path: pool.path.clone(),
            source,
        })?;
    }
    Ok(())
}

fn create_dir(directory: &Path) -> Result<(), DataDirError> {
    std::fs::create_dir_all(directory).map_err(|source| DataDirError::Io {
        path: directory.to_owned(),
        source,
    })
}

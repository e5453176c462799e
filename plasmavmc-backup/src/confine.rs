//! The sandbox of the worker, which parses whatever a repository contains.

use std::io;
use std::sync::mpsc::sync_channel;

use plasmavmc_sandbox::{Access, Policy, Sandbox, User};
use plasmavmc_storage::backups::BackupError;
use plasmavmc_types::Repository;
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::error::TARGET_TIMEOUT;

/// Confines this process, which must have no other thread.
pub fn enter(repository: &Repository, creates: bool) -> Result<(), BackupError> {
    let url = repository.url.clone();
    let (sender, prepared) = sync_channel(1);
    let thread = std::thread::Builder::new().spawn(move || drop(sender.send(prepare(&url, creates))))?;
    let sandbox = prepared
        .recv_timeout(TARGET_TIMEOUT)
        .map_err(|_| BackupError::Hangs(TARGET_TIMEOUT.as_secs()))?;
    // Its result has arrived, so it has not panicked.
    let _ = thread.join();
    sandbox
        .map_err(|error| BackupError::Target(format!("{}: {error}", repository.redacted_url())))?
        .enter()?;
    Ok(set_parent_process_death_signal(Some(Signal::KILL)).map_err(io::Error::from)?)
}

fn prepare(url: &str, creates: bool) -> io::Result<Sandbox> {
    let mut policy = Policy::default();
    // For the locks of the repository.
    policy.allow("/proc/sys/kernel/hostname", Access::Read);
    if url.starts_with('/') {
        if creates {
            std::fs::create_dir_all(url)?;
        }
        // It keeps the server's user, because restic and other hosts write to the same directory as root.
        return Sandbox::new(None, Some(policy.allow(url, Access::Write)));
    }
    policy.has_network = true;
    // Name resolution, certificates and rclone.
    let paths = ["/etc", "/etc/resolv.conf"].map(Into::into).into_iter();
    let configured = ["SSL_CERT_FILE", "SSL_CERT_DIR", "PATH"]
        .into_iter()
        .filter_map(std::env::var_os);
    for path in paths.chain(configured.flat_map(|list| std::env::split_paths(&list).collect::<Vec<_>>())) {
        policy.allow(path, Access::Read);
    }
    Sandbox::new(User::for_backups().as_ref(), Some(&policy))
}

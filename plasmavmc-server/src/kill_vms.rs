//! Offline: kills every QEMU of this host, as the last step before the host is switched off.
//!
//! Guests that could power off have done so by then (`plasmavmc host prepare-shutdown`). What is left is guests that
//! hang, and guests that are frozen because this host lost contact. A shutdown sends SIGCONT to all processes before it
//! kills them. That would let a frozen guest run for a moment, perhaps beside the copy that replaced it.
//!
//! Must never: send any signal but SIGKILL; start a guard; report that nothing is left before the guard has reported
//! it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use plasmavmc_guard::client::{CallError, Client, ConnectError};
use plasmavmc_guard::wire::{ChildInfo, ChildPhase};
use tokio::time::Instant;

/// A process that hangs in the kernel does not exit, but the machine must shut down all the same.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub enum KillVmsError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("request to the guard in {directory} failed")]
    Guard { directory: PathBuf, source: CallError },
    #[error("{left} VM(s) still have a process after {} s: blocked in the kernel, usually on storage \
         I/O", EXIT_TIMEOUT.as_secs())]
    StillRunning { left: usize },
}

/// Kills all QEMUs that the guard of this directory holds, and waits until they are gone. Returns how many there were.
/// Without a guard, nothing can run.
pub async fn kill_all(directory: &Path) -> Result<usize, KillVmsError> {
    if !directory.exists() {
        return Ok(0);
    }
    let until = Instant::now() + EXIT_TIMEOUT;
    let client = Client::connect(directory)?;
    let failed = |source| KillVmsError::Guard {
        directory: directory.to_owned(),
        source,
    };
    let mut events = client.subscribe().await.map_err(failed)?;
    let mut killed = std::collections::BTreeSet::new();
    loop {
        let held = client.list_children().await.map_err(failed)?;
        let living: Vec<ChildInfo> = held.into_iter().filter(is_alive).collect();
        if living.is_empty() {
            return Ok(killed.len());
        }
        for child in &living {
            // It may exit before the kill request arrives; the next list shows that.
            let _ = client.kill(child.key).await;
            killed.insert(child.key.vm);
        }
        match tokio::time::timeout_at(until, events.next()).await {
            Ok(Some(_)) => {}
            // Events arrived faster than they were read.
            Ok(None) => events = client.subscribe().await.map_err(failed)?,
            Err(_) => return Err(KillVmsError::StillRunning { left: living.len() }),
        }
    }
}

fn is_alive(held: &ChildInfo) -> bool {
    !matches!(held.phase, ChildPhase::Exited(_))
}

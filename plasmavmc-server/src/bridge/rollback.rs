//! Rolls back a change of this host's network unless connectivity is confirmed in time.
//!
//! ```text
//!   planned --the watcher has started--> armed --contact--> (no file): the change stays
//!                                          |
//!                                          +--no contact, or UNDONE_AFTER--> refused --undone--> (no file)
//! ```
//! The state is encoded in the name of the file with the rollback commands. Only one process can rename or remove it,
//! so there is one outcome. Only the watcher rolls back. It is a separate process that outlives the command and its
//! terminal.
//!
//! Must never: apply a change before the watcher is ready.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::BridgeError;

/// Hosts freeze their VMs after 4 s without contact, and the old state needs a moment to work again.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than `ip` may take.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(25);
const WATCHER_START_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct NetworkRollback {
    directory: PathBuf,
}

impl NetworkRollback {
    fn state_file(&self, state: &str) -> PathBuf {
        self.directory.join(format!("bridge.{state}"))
    }

    /// Starts the watcher with the commands that undo a change, and waits until it is ready.
    pub async fn arm(directory: &Path, commands: &str) -> Result<Self, BridgeError> {
        let undo = Self {
            directory: directory.to_owned(),
        };
        let planned = undo.state_file("planned");
        let written = std::fs::create_dir_all(directory).and_then(|()| std::fs::write(&planned, commands));
        written.map_err(BridgeError::file(&planned))?;
        start_watcher(directory).map_err(BridgeError::Watcher)?;
        let deadline = Instant::now() + WATCHER_START_TIMEOUT;
        while planned.exists() {
            if Instant::now() >= deadline {
                // A watcher that starts later finds nothing to do.
                let _ = std::fs::remove_file(&planned);
                return Err(BridgeError::Watcher(io::ErrorKind::TimedOut.into()));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(undo)
    }

    /// Keeps the change. Fails if it was undone in the meantime.
    pub fn disarm(self) -> Result<(), BridgeError> {
        std::fs::remove_file(self.state_file("armed")).map_err(|_| BridgeError::CheckTimedOut)
    }

    /// Lets the watcher undo the change now, and waits until it has.
    pub async fn trigger(self) -> Result<(), BridgeError> {
        let refused = self.state_file("refused");
        // This fails if the watcher has begun by itself.
        let _ = std::fs::rename(self.state_file("armed"), &refused);
        let deadline = Instant::now() + ROLLBACK_TIMEOUT;
        while refused.exists() {
            if Instant::now() >= deadline {
                return Err(BridgeError::RollbackFailed(refused));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// The watcher: undoes the change in this directory, unless it is disarmed in time.
pub async fn run_rollback_watcher(directory: &Path) -> Result<(), BridgeError> {
    // Closing a terminal kills the processes of its session. Under systemd this process already has its own session.
    let _ = rustix::process::setsid();
    let undo = NetworkRollback {
        directory: directory.to_owned(),
    };
    let [planned, armed, refused] = ["planned", "armed", "refused"].map(|state| undo.state_file(state));
    let commands = std::fs::read_to_string(&planned).map_err(BridgeError::file(&planned))?;
    // Left over from an unfinished earlier rollback.
    let _ = std::fs::remove_file(&refused);
    std::fs::rename(&planned, &armed).map_err(BridgeError::file(&armed))?;
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    while armed.exists() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    // Fails if the command has already confirmed or rejected the change.
    let _ = std::fs::rename(&armed, &refused);
    if !refused.exists() {
        return Ok(());
    }
    tracing::warn!("the network change was not confirmed, rolling back");
    plasmavmc_net::bridge::undo(&commands).await?;
    std::fs::remove_file(&refused).map_err(BridgeError::file(&refused))
}

fn start_watcher(directory: &Path) -> io::Result<()> {
    let program = std::env::current_exe()?;
    let mut command = if has_systemd() {
        let mut command = Command::new("systemd-run");
        command.args(["--collect", "--quiet", "--"]).arg(&program);
        command
    } else {
        Command::new(&program)
    };
    command.arg("undo-bridge").arg(directory);
    // An open terminal would keep the caller's connection alive.
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().map(drop)
}

/// Whether systemd starts processes on this host. In a container, a socket of systemd may be that of another machine,
/// whose network must not change.
fn has_systemd() -> bool {
    let first = std::fs::read_to_string("/proc/1/comm").unwrap_or_default();
    let network = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    first.trim() == "systemd" && network("1") == network("self")
}

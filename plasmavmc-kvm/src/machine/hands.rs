//! What an action works with: the connections to the VM, and a view of the machine's state.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_guard::wire::Key;
use plasmavmc_types::{AgentPolicy, QemuRunState};
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};

use super::error::MachineError;
use super::{Action, Host, MachineState, NotNow, Phase, patience};
use crate::channel::{Channel, ChannelOptions, Console, Past, SocketOwner};
use crate::guard_client::Lifeline;
use crate::qga::{Agent, AgentOptions};
use crate::qmp::Qmp;
use crate::runtime::{RuntimeDirectory, file};
use crate::telemetry::Telemetry;

/// How much console output is kept for clients that attach later.
const SCROLLBACK_BYTES: usize = 256 * 1024;

/// Our ends of the channels into a guest. QEMU connects to them, and reconnects to those of the next server.
#[derive(Debug)]
pub struct Channels {
    pub agent: Agent,
    pub console: Console,
    pub telemetry: Telemetry,
    /// Where QEMU offers the screen, if the VM has one.
    pub(super) screen: PathBuf,
    /// QEMU stays for a moment after its guest has powered off, while somebody holds this.
    pub(super) end: Arc<Mutex<()>>,
    /// Held while a user's pause, or a change of replicas, stops or resumes the guest.
    pub(super) pausing: Arc<Mutex<()>>,
    /// Held while devices change, or layers of disks.
    pub(super) changing: Arc<Mutex<()>>,
    pub(super) directory: PathBuf,
}

impl Channels {
    /// For a QEMU that is about to be started.
    pub(super) fn listen(
        directory: &RuntimeDirectory,
        vm: &str,
        owner: Option<SocketOwner>,
    ) -> Result<Self, MachineError> {
        Self::listen_after(directory, vm, owner, Box::new(Vec::new))
    }

    /// For a QEMU that ran under another server. QEMU has logged the console's output to a file meanwhile.
    pub(super) fn take_over(
        directory: &Arc<RuntimeDirectory>,
        vm: &str,
        owner: Option<SocketOwner>,
    ) -> Result<Self, MachineError> {
        let log = Arc::clone(directory);
        let past = move || {
            let end = log.end_of_log(file::CONSOLE_LOG, SCROLLBACK_BYTES);
            end.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the console history");
                Vec::new()
            })
        };
        Self::listen_after(directory, vm, owner, Box::new(past))
    }

    fn listen_after(
        directory: &RuntimeDirectory,
        vm: &str,
        owner: Option<SocketOwner>,
        past: Past,
    ) -> Result<Self, MachineError> {
        let options = ChannelOptions {
            owner,
            ..ChannelOptions::default()
        };
        let listen = |name: &str| Channel::listen(&directory.path().join(name), options);
        Ok(Self {
            agent: Agent::attach(listen(file::AGENT_SOCKET)?, vm, AgentOptions::default()),
            console: Console::attach_after(listen(file::CONSOLE_SOCKET)?, SCROLLBACK_BYTES, past),
            telemetry: Telemetry::listen(&directory.path().join(file::PLASMA_AGENT_SOCKET), vm, owner)?,
            screen: directory.path().join(file::VNC_SOCKET),
            end: Arc::default(),
            pausing: Arc::default(),
            changing: Arc::default(),
            directory: directory.path(),
        })
    }
}

/// What the task passes to an action.
#[derive(Debug, Clone)]
pub struct Hands {
    pub host: Arc<Host>,
    pub key: Key,
    pub lifeline: Arc<Lifeline>,
    pub qmp: Option<Qmp>,
    pub channels: Arc<Channels>,
    pub policy: AgentPolicy,
    pub seen: watch::Receiver<MachineState>,
}

impl Hands {
    pub fn qmp(&self, action: Action) -> Result<&Qmp, MachineError> {
        self.qmp.as_ref().ok_or(MachineError::NotNow {
            action,
            reason: NotNow::Unreachable,
        })
    }

    /// Executes a command whose response does not matter.
    pub async fn command(&self, action: Action, name: &str, arguments: Value) -> Result<(), MachineError> {
        self.qmp(action)?
            .execute_raw(name, arguments, patience::COMMAND)
            .await?;
        Ok(())
    }

    /// Waits until the machine's state is as wanted. Returns false after the timeout.
    pub async fn wait_until(&self, within: Duration, wanted: impl FnMut(&MachineState) -> bool) -> bool {
        let mut seen = self.seen.clone();
        matches!(tokio::time::timeout(within, seen.wait_for(wanted)).await, Ok(Ok(_)))
    }

    pub async fn wait_gone(&self, within: Duration) -> bool {
        self.wait_until(within, |state| state.phase.is_gone()).await
    }

    /// Waits until QEMU reports that the guest has powered off, or the process is gone.
    pub async fn wait_powered_off(&self, within: Duration) -> bool {
        let is_off = |state: &MachineState| state.qemu == QemuRunState::Shutdown || state.phase.is_gone();
        self.wait_until(within, is_off).await
    }

    pub fn phase(&self) -> Phase {
        self.seen.borrow().phase
    }
}

/// The run state that QEMU reports.
pub async fn query_status(qmp: &Qmp, within: Duration) -> Result<QemuRunState, crate::qmp::QmpError> {
    let answer = qmp.execute_raw("query-status", json!({}), within).await?;
    let word = answer.get("status").and_then(Value::as_str).unwrap_or_default();
    Ok(QemuRunState::from(word.to_owned()))
}

/// The end of QEMU's own log.
pub fn last_words(directory: &Path) -> String {
    use std::io::{Read, Seek, SeekFrom};
    const KEPT_BYTES: u64 = 2048;
    let read = || -> std::io::Result<Vec<u8>> {
        let mut log = std::fs::File::open(directory.join(file::QEMU_LOG))?;
        let start = log.metadata()?.len().saturating_sub(KEPT_BYTES);
        log.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        log.take(KEPT_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    String::from_utf8_lossy(&bytes).trim().to_owned()
}

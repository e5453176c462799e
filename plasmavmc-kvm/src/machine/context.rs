//! What an action works with: the connections to the VM, and a view of the machine's state.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_guard::wire::ChildKey;
use plasmavmc_types::{AgentPolicy, QemuRunState};
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard, watch};

use super::error::MachineError;
use super::{Hypervisor, MachineAction, MachineState, PhaseError, QemuPhase};
use crate::channel::{Channel, ChannelOptions, Console};
use crate::guard_client::ProcessHandle;
use crate::qga::{AgentOptions, QgaClient};
use crate::qmp::Qmp;
use crate::runtime::{RuntimeDirectory, file};
use crate::telemetry::Telemetry;

/// A replica change lasts a few of these intervals.
pub(super) const PAUSE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Our ends of the channels into a guest. QEMU connects to them, and reconnects to those of the next server.
#[derive(Debug)]
pub struct GuestChannels {
    pub agent: QgaClient,
    pub console: Console,
    pub telemetry: Telemetry,
    /// Where QEMU offers the screen, if the VM has one.
    pub(super) vnc_socket: PathBuf,
    /// QEMU stays for a moment after its guest has powered off, while somebody holds this.
    pub(super) exit_lock: Arc<Mutex<()>>,
    /// Held while a user's pause, or a change of replicas, stops or resumes the guest.
    pub(super) pause_lock: Arc<Mutex<()>>,
    /// Held while devices change, or layers of disks.
    pub(super) change_lock: Arc<Mutex<()>>,
    pub(super) directory: PathBuf,
}

impl GuestChannels {
    /// Waits until the guest may be resumed. In the middle of a change of replicas, its reads would fail. The keeper of
    /// the replicas finishes a change that was interrupted.
    pub(super) async fn lock_for_resume(&self) -> MutexGuard<'_, ()> {
        loop {
            let pausing = self.pause_lock.lock().await;
            if !crate::file::is_marker(&self.directory.join(crate::file::CHANGING_MARKER)) {
                return pausing;
            }
            drop(pausing);
            tokio::time::sleep(PAUSE_RETRY_INTERVAL).await;
        }
    }

    /// For a QEMU that is about to be started, or that ran under another server.
    pub(super) fn listen(directory: &RuntimeDirectory, vm: &str) -> Result<Self, MachineError> {
        // A QEMU that has removed these files is adopted all the same. Input to its console then fails.
        let [log, input] = directory.open_console().map(Result::ok);
        let listen = |name: &str| Channel::listen(&directory.path().join(name), ChannelOptions::default());
        Ok(Self {
            agent: QgaClient::attach(listen(file::AGENT_SOCKET)?, vm, AgentOptions::default()),
            console: Console::new(log, input),
            telemetry: Telemetry::listen(&directory.path().join(file::PLASMA_AGENT_SOCKET), vm)?,
            vnc_socket: directory.path().join(file::VNC_SOCKET),
            exit_lock: Arc::default(),
            pause_lock: Arc::default(),
            change_lock: Arc::default(),
            directory: directory.path(),
        })
    }
}

/// What the task passes to an action.
#[derive(Debug, Clone)]
pub struct MachineContext {
    pub host: Arc<Hypervisor>,
    pub key: ChildKey,
    pub process: Arc<ProcessHandle>,
    pub qmp: Option<Qmp>,
    pub channels: Arc<GuestChannels>,
    pub policy: AgentPolicy,
    pub state: watch::Receiver<MachineState>,
}

impl MachineContext {
    pub fn qmp(&self, action: MachineAction) -> Result<&Qmp, MachineError> {
        self.qmp.as_ref().ok_or(MachineError::InvalidState {
            action,
            reason: PhaseError::Unreachable,
        })
    }

    /// Executes a command whose response does not matter.
    pub async fn run_qmp_command(
        &self,
        action: MachineAction,
        name: &str,
        arguments: Value,
    ) -> Result<(), MachineError> {
        self.qmp(action)?.execute(name, arguments).await?;
        Ok(())
    }

    /// Waits until the machine's state meets the condition. Returns false after the timeout.
    pub async fn wait_until(&self, timeout: Duration, condition: impl FnMut(&MachineState) -> bool) -> bool {
        let mut state = self.state.clone();
        matches!(
            tokio::time::timeout(timeout, state.wait_for(condition)).await,
            Ok(Ok(_))
        )
    }

    pub async fn wait_for_exit(&self, timeout: Duration) -> bool {
        self.wait_until(timeout, |state| state.phase.is_gone()).await
    }

    /// Waits until QEMU reports that the guest has powered off, or the process is gone.
    pub async fn wait_powered_off(&self, timeout: Duration) -> bool {
        let is_off = |state: &MachineState| state.qemu == QemuRunState::Shutdown || state.phase.is_gone();
        self.wait_until(timeout, is_off).await
    }

    pub fn phase(&self) -> QemuPhase {
        self.state.borrow().phase
    }
}

/// The run state that QEMU reports.
pub async fn query_status(qmp: &Qmp, timeout: Duration) -> Result<QemuRunState, crate::qmp::QmpError> {
    let answer = qmp.execute_raw("query-status", json!({}), timeout).await?;
    let word = answer.get("status").and_then(Value::as_str).unwrap_or_default();
    Ok(QemuRunState::from(word.to_owned()))
}

/// The end of QEMU's own log.
pub fn log_tail(directory: &Path) -> String {
    use std::io::{Read, Seek, SeekFrom};
    const TAIL_BYTES: u64 = 2048;
    let read = || -> std::io::Result<Vec<u8>> {
        let mut log = std::fs::File::open(directory.join(file::QEMU_LOG))?;
        let start = log.metadata()?.len().saturating_sub(TAIL_BYTES);
        log.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        log.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    String::from_utf8_lossy(&bytes).trim().to_owned()
}

//! The handle by which the rest of the program uses a machine.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_guard::wire::ChildKey;
use plasmavmc_types::{AgentPolicy, AllowedPorts, Cdrom, Disk, Nic, ShortName};
use tokio::net::UnixStream;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};

use super::context::GuestChannels;
use super::error::MachineError;
use super::migration::{MachineDescription, MigrationCommand};
use super::{MachineAction, MachineState, PhaseError};
use crate::argv::ResolvedImage;
use crate::channel::{SocketError, socket};
use crate::qga::QgaClient;

/// A request to the task.
#[derive(Debug)]
pub(super) struct MachineRequest {
    pub command: MachineCommand,
    pub reply_to: oneshot::Sender<Result<ActionOutput, MachineError>>,
}

#[derive(Debug)]
pub(super) enum MachineCommand {
    Cont,
    /// Without a policy, the one at the VM's start counts.
    Stop {
        timeout: Duration,
        agent_policy: Option<AgentPolicy>,
    },
    Reboot {
        timeout: Duration,
        agent_policy: Option<AgentPolicy>,
    },
    Reset,
    Pause,
    Resume,
    Kill,
    HotplugCommand(Box<HotplugCommand>),
    Migrate(MigrationCommand),
    /// The lease is about to expire: stop the guest, including its clocks.
    Freeze,
    /// The guard has stopped the process.
    MarkFrozen,
    /// Whether the guard now holds the process under the lease.
    SetLeased(bool),
    /// The guard has resumed the process: let its guest continue.
    Thaw,
    /// Returns a handle of the QMP monitor.
    GetMonitor,
    /// Detach from the process, which keeps running.
    Close,
}

/// A change of devices. Limits apply to the existing disk or card with the same name.
#[derive(Debug)]
pub enum HotplugCommand {
    AddDisk {
        disk: Disk,
        images: Vec<ResolvedImage>,
        /// They get every write from the first one on. QEMU is connected to them already.
        replicas: Vec<crate::replicas::ReplicaName>,
    },
    RemoveDisk {
        name: ShortName,
        /// For the guest to release it.
        timeout: Duration,
    },
    /// Gives the guest a disk back that it has ejected.
    ReconnectDisk {
        name: ShortName,
    },
    AddNic {
        nic: Nic,
        taps: Vec<OwnedFd>,
    },
    RemoveNic {
        name: ShortName,
        timeout: Duration,
    },
    /// Connects a card again that the guest has not released.
    ReconnectNic {
        name: ShortName,
    },
    ResizeDisk {
        name: ShortName,
        size_mb: u64,
    },
    ChangeDisc {
        cdrom: Cdrom,
        images: Vec<ResolvedImage>,
    },
    LimitDisk {
        disk: Disk,
    },
    /// QEMU has the files of this disk open already.
    RecordMovedDisk {
        disk: Disk,
        images: Vec<ResolvedImage>,
    },
    LimitNic {
        nic: Nic,
    },
    AllowPorts {
        incoming: Option<AllowedPorts>,
        outgoing: Option<AllowedPorts>,
    },
}

/// The result of an action.
#[derive(Debug, Default)]
pub(super) struct ActionOutput {
    pub description: Option<Box<MachineDescription>>,
    pub monitor: Option<crate::qmp::Qmp>,
}

impl MachineCommand {
    pub fn action(&self) -> Option<MachineAction> {
        Some(match self {
            MachineCommand::Cont => MachineAction::Cont,
            MachineCommand::Stop { .. } => MachineAction::Stop,
            MachineCommand::Reboot { .. } => MachineAction::Reboot,
            MachineCommand::Reset => MachineAction::Reset,
            MachineCommand::Pause => MachineAction::Pause,
            MachineCommand::Resume => MachineAction::Resume,
            MachineCommand::Kill => MachineAction::Kill,
            MachineCommand::HotplugCommand(_) => MachineAction::Devices,
            MachineCommand::Migrate(_) => MachineAction::Migrate,
            MachineCommand::Freeze
            | MachineCommand::MarkFrozen
            | MachineCommand::SetLeased(_)
            | MachineCommand::Thaw
            | MachineCommand::GetMonitor
            | MachineCommand::Close => {
                return None;
            }
        })
    }

    pub fn disk_to_reconnect(&self) -> Option<ShortName> {
        match self {
            MachineCommand::HotplugCommand(command) if let HotplugCommand::ReconnectDisk { name } = &**command => {
                Some(name.clone())
            }
            _ => None,
        }
    }

    pub fn agent_policy(&self) -> Option<AgentPolicy> {
        match self {
            MachineCommand::Stop { agent_policy, .. } | MachineCommand::Reboot { agent_policy, .. } => *agent_policy,
            _ => None,
        }
    }
}

/// A machine. Clones refer to the same machine. When the last one is dropped, its task ends and QEMU keeps running.
#[derive(Debug, Clone)]
pub struct Machine {
    pub(super) key: ChildKey,
    pub(super) requests: mpsc::Sender<MachineRequest>,
    pub(super) state: watch::Receiver<MachineState>,
    pub(super) channels: Arc<GuestChannels>,
    /// `None`: the policy that the VM was started with.
    pub(super) policy: Option<AgentPolicy>,
}

impl Machine {
    /// The same machine. Its guest is stopped and rebooted as this policy says, which may have changed since the start.
    #[must_use]
    pub fn with_agent_policy(self, policy: AgentPolicy) -> Self {
        Self {
            policy: Some(policy),
            ..self
        }
    }

    pub fn key(&self) -> ChildKey {
        self.key
    }

    /// The current state, and every later change.
    pub fn state(&self) -> watch::Receiver<MachineState> {
        self.state.clone()
    }

    pub fn agent(&self) -> &QgaClient {
        &self.channels.agent
    }

    pub fn channels(&self) -> &GuestChannels {
        &self.channels
    }

    /// Delays QEMU's exit after its guest has powered off, for some seconds or until the result is dropped. `None`:
    /// another caller already holds this lock.
    pub fn delay_exit(&self) -> Option<OwnedMutexGuard<()>> {
        Arc::clone(&self.channels.exit_lock).try_lock_owned().ok()
    }

    /// Keeps a user's pause, a resume and a thaw from beginning until the result is dropped. For those who stop and
    /// resume the guest over another monitor.
    pub async fn inhibit_user_pause(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.channels.pause_lock).lock_owned().await
    }

    /// Whether an action, or a change of its devices or layers, is in progress.
    pub fn is_busy(&self) -> bool {
        self.state.borrow().action.is_some() || self.channels.change_lock.try_lock().is_err()
    }

    /// Lets the guest execute for the first time.
    pub async fn cont(&self) -> Result<(), MachineError> {
        self.send_command(MachineCommand::Cont).await.map(drop)
    }

    /// Asks the guest to power off. Returns when the process is gone, or with the reason why it is not. In the latter
    /// case the guest may still power off, and QEMU is ended as soon as it has.
    pub async fn stop(&self, timeout: Duration) -> Result<(), MachineError> {
        let agent_policy = self.policy;
        self.send_command(MachineCommand::Stop { timeout, agent_policy })
            .await
            .map(drop)
    }

    /// Asks the guest to power off and starts it again. Returns when it executes again.
    pub async fn reboot(&self, timeout: Duration) -> Result<(), MachineError> {
        let agent_policy = self.policy;
        self.send_command(MachineCommand::Reboot { timeout, agent_policy })
            .await
            .map(drop)
    }

    /// The reset button. A VM that a user has paused stays paused, and boots when it is resumed. A VM that has stopped
    /// by itself (panic, watchdog, a disk error) continues at once.
    pub async fn reset(&self) -> Result<(), MachineError> {
        self.send_command(MachineCommand::Reset).await.map(drop)
    }

    pub async fn pause(&self) -> Result<(), MachineError> {
        self.send_command(MachineCommand::Pause).await.map(drop)
    }

    pub async fn resume(&self) -> Result<(), MachineError> {
        self.send_command(MachineCommand::Resume).await.map(drop)
    }

    /// Stops the guest because the lease is about to expire. Returns before QEMU has done it: the guard stops the
    /// process in any case.
    pub async fn freeze(&self) -> Result<(), MachineError> {
        self.send_command(MachineCommand::Freeze).await.map(drop)
    }

    /// Records that the guard has stopped the process.
    pub async fn mark_frozen(&self) -> Result<(), MachineError> {
        self.send_command(MachineCommand::MarkFrozen).await.map(drop)
    }

    /// Records whether the guard now holds the process under the lease.
    pub async fn set_leased(&self, is_leased: bool) -> Result<(), MachineError> {
        self.send_command(MachineCommand::SetLeased(is_leased)).await.map(drop)
    }

    /// Lets the guest continue after [`Self::freeze`], once the guard has resumed the process. Returns when QEMU
    /// responds again and the guest executes, if it did before. A guest that a user has paused stays paused.
    pub async fn thaw(&self) -> Result<(), MachineError> {
        self.send_command(MachineCommand::Thaw).await.map(drop)
    }

    /// Kills the VM without asking the guest. Returns when the process is gone.
    pub async fn kill(&self) -> Result<(), MachineError> {
        self.send_command(MachineCommand::Kill).await.map(drop)
    }

    pub async fn change_devices(&self, plug: HotplugCommand) -> Result<(), MachineError> {
        self.send_command(MachineCommand::HotplugCommand(Box::new(plug)))
            .await
            .map(drop)
    }

    /// Detaches from the VM, which keeps running. Returns when its monitor is free for the next client.
    pub async fn close(self) {
        // An error means that the task has already ended.
        let _ = self.send_command(MachineCommand::Close).await;
    }

    /// Connects to the screen, which is a VNC server in QEMU.
    pub fn connect_vnc(&self) -> Result<UnixStream, SocketError> {
        self.connect_socket(&self.channels.vnc_socket)
    }

    pub(super) fn connect_socket(&self, path: &Path) -> Result<UnixStream, SocketError> {
        let (stream, qemu) = (socket::connect(path)?, self.state.borrow().pid);
        let peer_pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
        // A guest that controls its QEMU could put the socket of another program there.
        match peer_pid == Some(qemu) {
            true => Ok(stream),
            false => Err(SocketError::Refused { path: path.to_owned() }),
        }
    }

    pub(super) async fn send_command(&self, command: MachineCommand) -> Result<ActionOutput, MachineError> {
        let action = command.action();
        let (reply_to, answered) = oneshot::channel();
        let closed = || match action {
            Some(action) if self.state.borrow().phase.is_gone() => MachineError::InvalidState {
                action,
                reason: PhaseError::Gone,
            },
            _ => MachineError::Closed,
        };
        self.requests
            .send(MachineRequest { command, reply_to })
            .await
            .map_err(|_| closed())?;
        answered.await.unwrap_or_else(|_| Err(closed()))
    }
}

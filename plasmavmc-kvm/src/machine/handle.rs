//! The handle by which the rest of the program uses a machine.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_guard::wire::Key;
use plasmavmc_types::{AgentPolicy, AllowedPorts, Cdrom, Disk, Nic, ShortName};
use tokio::net::UnixStream;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};

use super::error::MachineError;
use super::hands::Channels;
use super::migration::{Description, Step};
use super::{Action, MachineState, NotNow};
use crate::argv::PlacedImage;
use crate::channel::{SocketError, socket};
use crate::qga::Agent;

/// A request to the task.
#[derive(Debug)]
pub(super) struct Order {
    pub work: Work,
    pub answer: oneshot::Sender<Result<Done, MachineError>>,
}

#[derive(Debug)]
pub(super) enum Work {
    Cont,
    /// Without a policy, the one at the VM's start counts.
    Stop {
        within: Duration,
        policy: Option<AgentPolicy>,
    },
    Reboot {
        within: Duration,
        policy: Option<AgentPolicy>,
    },
    Reset,
    Pause,
    Resume,
    Kill,
    Plug(Box<Plug>),
    Screenshot,
    Migrate(Step),
    /// The lease is about to expire: stop the guest, including its clocks.
    Freeze,
    /// The guard has stopped the process.
    NoteFrozen,
    /// Whether the guard now holds the process under the lease.
    NoteLease(bool),
    /// The guard has resumed the process: let its guest continue.
    Thaw,
    /// Lend the monitor.
    Monitor,
    /// Detach from the process, which keeps running.
    Close,
}

/// A change of devices. A limited disk or card is the one of the same name.
#[derive(Debug)]
pub enum Plug {
    AddDisk { disk: Disk, images: Vec<PlacedImage> },
    RemoveDisk { name: ShortName },
    AddNic { nic: Nic, taps: Vec<OwnedFd> },
    RemoveNic { name: ShortName },
    ResizeDisk { name: ShortName, size_mb: u64 },
    ChangeDisc { cdrom: Cdrom, images: Vec<PlacedImage> },
    LimitDisk { disk: Disk },
    LimitNic { nic: Nic },
    AllowPorts { ports: Option<AllowedPorts> },
}

/// The result of an action.
#[derive(Debug, Default)]
pub(super) struct Done {
    pub picture: Vec<u8>,
    pub description: Option<Box<Description>>,
    pub monitor: Option<crate::qmp::Qmp>,
}

impl Work {
    pub fn action(&self) -> Option<Action> {
        Some(match self {
            Work::Cont => Action::Cont,
            Work::Stop { .. } => Action::Stop,
            Work::Reboot { .. } => Action::Reboot,
            Work::Reset => Action::Reset,
            Work::Pause => Action::Pause,
            Work::Resume => Action::Resume,
            Work::Kill => Action::Kill,
            Work::Plug(_) => Action::Devices,
            Work::Screenshot => Action::Screenshot,
            Work::Migrate(_) => Action::Migrate,
            Work::Freeze | Work::NoteFrozen | Work::NoteLease(_) | Work::Thaw | Work::Monitor | Work::Close => {
                return None;
            }
        })
    }

    pub fn policy(&self) -> Option<AgentPolicy> {
        match self {
            Work::Stop { policy, .. } | Work::Reboot { policy, .. } => *policy,
            _ => None,
        }
    }
}

/// A machine. Clones refer to the same machine. When the last one is dropped, its task ends and QEMU keeps running.
#[derive(Debug, Clone)]
pub struct Machine {
    pub(super) key: Key,
    pub(super) orders: mpsc::Sender<Order>,
    pub(super) state: watch::Receiver<MachineState>,
    pub(super) channels: Arc<Channels>,
    /// `None`: the one at its start.
    pub(super) policy: Option<AgentPolicy>,
}

impl Machine {
    /// The same machine. Its guest is stopped and rebooted as this policy says, which may have changed since the start.
    #[must_use]
    pub fn with_policy(self, policy: AgentPolicy) -> Self {
        Self {
            policy: Some(policy),
            ..self
        }
    }

    pub fn key(&self) -> Key {
        self.key
    }

    /// The current state, and every later change.
    pub fn state(&self) -> watch::Receiver<MachineState> {
        self.state.clone()
    }

    pub fn agent(&self) -> &Agent {
        &self.channels.agent
    }

    pub fn channels(&self) -> &Channels {
        &self.channels
    }

    /// Keeps QEMU from ending for some seconds after its guest has powered off, or until the result is dropped. `None`:
    /// somebody else does.
    pub fn delay_end(&self) -> Option<OwnedMutexGuard<()>> {
        Arc::clone(&self.channels.end).try_lock_owned().ok()
    }

    /// Keeps a user's pause from beginning until the result is dropped. For those who stop and resume the guest over
    /// another monitor.
    pub async fn delay_pause(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.channels.pausing).lock_owned().await
    }

    /// Lets the guest execute for the first time.
    pub async fn cont(&self) -> Result<(), MachineError> {
        self.order(Work::Cont).await.map(drop)
    }

    /// Asks the guest to power off. Returns when the process is gone, or with the reason why it is not. In the latter
    /// case the guest may still power off, and QEMU is ended as soon as it has.
    pub async fn stop(&self, within: Duration) -> Result<(), MachineError> {
        let policy = self.policy;
        self.order(Work::Stop { within, policy }).await.map(drop)
    }

    /// Asks the guest to power off and starts it again. Returns when it executes again.
    pub async fn reboot(&self, within: Duration) -> Result<(), MachineError> {
        let policy = self.policy;
        self.order(Work::Reboot { within, policy }).await.map(drop)
    }

    /// The reset button. A VM that a user has paused stays paused, and boots when it is resumed. A VM that has stopped
    /// by itself (panic, watchdog, a disk error) continues at once.
    pub async fn reset(&self) -> Result<(), MachineError> {
        self.order(Work::Reset).await.map(drop)
    }

    pub async fn pause(&self) -> Result<(), MachineError> {
        self.order(Work::Pause).await.map(drop)
    }

    pub async fn resume(&self) -> Result<(), MachineError> {
        self.order(Work::Resume).await.map(drop)
    }

    /// Stops the guest because the lease is about to expire. Returns before QEMU has done it: the guard stops the
    /// process in any case.
    pub async fn freeze(&self) -> Result<(), MachineError> {
        self.order(Work::Freeze).await.map(drop)
    }

    /// Records that the guard has stopped the process.
    pub async fn note_frozen(&self) -> Result<(), MachineError> {
        self.order(Work::NoteFrozen).await.map(drop)
    }

    /// Records whether the guard now holds the process under the lease.
    pub async fn note_lease(&self, is_leased: bool) -> Result<(), MachineError> {
        self.order(Work::NoteLease(is_leased)).await.map(drop)
    }

    /// Lets the guest continue after [`Self::freeze`], once the guard has resumed the process. Returns when QEMU
    /// responds again and the guest executes, if it did before. A guest that a user has paused stays paused.
    pub async fn thaw(&self) -> Result<(), MachineError> {
        self.order(Work::Thaw).await.map(drop)
    }

    /// Kills the VM without asking the guest. Returns when the process is gone.
    pub async fn kill(&self) -> Result<(), MachineError> {
        self.order(Work::Kill).await.map(drop)
    }

    pub async fn plug(&self, plug: Plug) -> Result<(), MachineError> {
        self.order(Work::Plug(Box::new(plug))).await.map(drop)
    }

    /// A screenshot, as PNG.
    pub async fn screenshot(&self) -> Result<Vec<u8>, MachineError> {
        self.order(Work::Screenshot).await.map(|done| done.picture)
    }

    /// Detaches from the VM, which keeps running. Returns when its monitor is free for the next client.
    pub async fn close(self) {
        // An error means that the task has already ended.
        let _ = self.order(Work::Close).await;
    }

    /// Connects to the screen, which is a VNC server in QEMU.
    pub fn screen(&self) -> Result<UnixStream, SocketError> {
        let (path, qemu) = (&self.channels.screen, self.state.borrow().pid);
        let screen = socket::connect(path)?;
        let answers = screen.peer_cred().ok().and_then(|peer| peer.pid());
        // A guest that controls its QEMU could put the socket of another program there.
        match answers == Some(qemu) {
            true => Ok(screen),
            false => Err(SocketError::Refused { path: path.clone() }),
        }
    }

    pub(super) async fn order(&self, work: Work) -> Result<Done, MachineError> {
        let action = work.action();
        let (answer, answered) = oneshot::channel();
        let closed = || match action {
            Some(action) if self.state.borrow().phase.is_gone() => MachineError::NotNow {
                action,
                reason: NotNow::Gone,
            },
            _ => MachineError::Closed,
        };
        self.orders.send(Order { work, answer }).await.map_err(|_| closed())?;
        answered.await.unwrap_or_else(|_| Err(closed()))
    }
}

//! One VM on this host, owned by one task.
//!
//! ```text
//!  callers --orders--> task --commands--> QEMU (qmp), guest agent (qga), guard (guard_client)
//!                       ^ |
//!     events, process's end, answers       +--> watch: what the machine is now
//! ```
//! [`phase`] describes the whole life cycle as a pure table; the task only feeds signals into it and starts the
//! actions. Only one action runs at a time. It runs concurrently with the task, so that the task sees events and the
//! end of the process at once, even while QEMU is busy. Only a kill may interrupt another action.
//!
//! Must never happen: a guest executes without a `cont`; a machine is reported as gone while its process exists; an
//! action waits without a deadline; a graceful stop or reboot begins although the guest agent has not just responded
//! (unless the VM's policy is to have no agent).

mod actions;
mod confine;
mod context;
mod devices;
mod discs;
mod dispatch;
mod error;
mod events;
mod handle;
mod lease;
mod limits;
mod migration;
pub mod phase;
mod quiesce;
mod start;
mod task;
mod usb;
mod vhost;
mod volumes;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_types::{QemuRunState, ShortName, VmSpec};
use serde_json::Value;

pub use confine::{SharedUser, qemu_user};
pub use context::{GuestChannels, log_tail};
pub use error::{MachineError, is_permanent_error};
pub use handle::{HotplugCommand, Machine};
pub use migration::{MachineDescription, MigrationStats, OutgoingMigration};
pub use phase::{MachineAction, PhaseError, PoweredOffBy, QemuPhase};
pub use quiesce::HaltedGuest;
pub use start::{SeedDisk, StartPlan, launch, reattach};
pub use vhost::check_vhost_net;

use crate::guard_client::GuardClient;
use crate::qemu::InstalledQemu;
use crate::qmp::QmpEvent;

/// What all machines of a host share.
#[derive(Debug)]
pub struct Hypervisor {
    /// The parent of all runtime directories.
    pub vms: PathBuf,
    pub guard_client: GuardClient,
    pub qemu: InstalledQemu,
}

/// A host shared by its machines.
pub type SharedHypervisor = Arc<Hypervisor>;

/// The current state of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineState {
    pub phase: QemuPhase,
    /// The run state that QEMU reported last.
    pub qemu: QemuRunState,
    pub pid: i32,
    /// The guard stops it when the lease of this host expires.
    pub leased: bool,
    /// The guest does not execute until it is thawed, whatever its phase: the lease has expired, or was about to.
    pub frozen: bool,
    /// It is frozen, but the guard has let its process continue, so its monitor should respond.
    pub thawing: bool,
    /// How often the guest was reset in this process. One reset may count several times: SeaBIOS under TCG resets
    /// itself up to some forty times before it continues.
    pub resets: u64,
    /// A program in the guest has opened the port of the guest agent. It may still not answer.
    pub agent_port_open: bool,
    /// The last disk error that QEMU reported.
    pub disk_error: Option<DiskIoError>,
    /// Whether a read from a disk on this host has failed, even if a replica has answered it.
    pub has_read_error: bool,
    /// The action that is running.
    pub action: Option<MachineAction>,
    /// The end of QEMU's own log, once the process is gone.
    pub log_tail: String,
    /// The current specification: as started, plus all devices added and removed since.
    pub spec: Arc<VmSpec>,
    /// The cards in `spec` that were to be removed, and that the guest has not released.
    pub disconnected_nics: BTreeSet<ShortName>,
    /// The disks and cards in `spec` that the guest has released or ejected. Their files and taps are still open.
    pub released_devices: BTreeSet<ShortName>,
    /// See [`crate::argv::VmResources::copies`].
    pub supports_replicas: bool,
}

impl MachineState {
    /// Why the monitor cannot be used. QEMU is not to blame while the guard keeps it stopped.
    fn monitor_error(&self) -> PhaseError {
        match self.frozen && !(self.thawing && self.phase == QemuPhase::Unreachable) {
            true => PhaseError::Frozen,
            false => PhaseError::Unreachable,
        }
    }
}

/// A disk that reported an error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskIoError {
    /// The name of the device or node in QEMU.
    pub device: String,
    pub is_full: bool,
    /// QEMU repeats the request when the guest resumes. Other errors are reported to the guest.
    pub is_retried: bool,
    pub reason: String,
}

impl DiskIoError {
    fn from_event(event: &QmpEvent) -> Self {
        let text = |key: &str| event.data[key].as_str().unwrap_or_default().to_owned();
        let node = text("node-name");
        Self {
            device: if node.is_empty() { text("device") } else { node },
            is_full: event.data.get("nospace").and_then(Value::as_bool).unwrap_or(false),
            is_retried: text("action") == "stop",
            reason: text("reason"),
        }
    }
}

/// The timeouts and intervals of the parts of an action.
mod timeouts {
    use super::Duration;
    pub(crate) use crate::qmp::{COMMAND_TIMEOUT as COMMAND, DISK_COMMAND_TIMEOUT as DISK_COMMAND};

    /// From the start of the process to QMP's greeting, on a busy host.
    pub const QMP_GREETING: Duration = Duration::from_secs(20);
    /// The same for a QEMU that keeps making progress.
    pub const SLOW_START: Duration = Duration::from_secs(300);
    /// A healthy guest agent responds within milliseconds.
    pub const AGENT_RESPONSE: Duration = Duration::from_secs(3);
    /// QEMU exits within milliseconds after `quit`.
    pub const QEMU_QUIT: Duration = Duration::from_secs(5);
    /// The kernel has to free the memory of a big process.
    pub const QEMU_KILL: Duration = Duration::from_secs(30);
    /// Between two status queries to a QEMU that sends no events.
    pub const STATUS_POLL_INTERVAL: Duration = Duration::from_secs(10);
    /// Between two attempts to reconnect to a lost monitor.
    pub const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
    /// For the thaw of a frozen guest. After an election or a few late heartbeats, it comes within seconds.
    pub const SHORT_FREEZE: Duration = Duration::from_secs(10);
    /// For the guard to report how a process ended.
    pub const REAP_PROCESS: Duration = Duration::from_secs(5);
}

//! The actions of a host.

use plasmavmc_types::{AttemptId, Epoch, Generation, Incarnation, OperationId, VmId};

use crate::transaction::Transaction;
use crate::vms::devices::DeviceChange;

/// One action. For each VM there is at most one write and one action on its machine at a time. Both may run in parallel
/// with those of other VMs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostAction {
    /// Commit this transaction. If it fails because something has changed, decide again.
    Write(Box<HostWrite>),
    /// Start QEMU with its guest paused. Only after the view shows the [`WriteKind::Claim`] of this attempt.
    Launch {
        vm: VmId,
        incarnation: Incarnation,
        attempt: AttemptId,
        /// The generation of the record whose specification is used.
        generation: Generation,
        /// As in the claim. If set, the guard enforces this host's lease on the machine from the beginning.
        leased: bool,
    },
    /// Create the VM's volumes that its status does not list, empty or as clones. They are added to the status before
    /// the VM is launched with them, or gets them while it runs.
    CreateDisks {
        vm: VmId,
        incarnation: Incarnation,
        attempt: AttemptId,
        generation: Generation,
        leased: bool,
    },
    /// Add, remove or grow one device of a running machine, as the specification of this generation requires.
    ChangeDevice {
        vm: VmId,
        incarnation: Incarnation,
        attempt: AttemptId,
        generation: Generation,
        leased: bool,
        change: DeviceChange,
        /// The guest has kept the device before, and is asked again.
        is_reminder: bool,
    },
    /// Remove the volumes of a deleted VM.
    RemoveDisks { vm: VmId, attempt: AttemptId },
    /// Let the guest execute. If QEMU does not do it, this is tried again.
    Cont { vm: VmId, attempt: AttemptId },
    /// Start a QEMU configured like that of the migration's source, waiting for the incoming memory.
    ReceiveMigration {
        vm: VmId,
        attempt: AttemptId,
        /// If set, the guard enforces this host's lease on the machine from the beginning, under this incarnation.
        leased: Option<Incarnation>,
    },
    /// Send the memory to the QEMU that waits for it. Ends with a result, also if the record is deleted.
    SendMigration { vm: VmId, attempt: AttemptId },
    /// Resume a guest whose memory has arrived, once no replica process has its disks open. Its claim files are still
    /// to be created: [`super::Local::lease_unsure`] is set.
    ResumeOnDestination {
        vm: VmId,
        attempt: AttemptId,
        stays_paused: bool,
    },
    /// Resume a guest on the source although its memory was sent, because the migration ended without a commit.
    ResumeOnSource {
        vm: VmId,
        attempt: AttemptId,
        stays_paused: bool,
    },
    /// Pause the guest because its disks may not grow now. Only after its status says so.
    Pause { vm: VmId, attempt: AttemptId },
    /// Resume a guest that was waiting for disk space.
    Resume { vm: VmId, attempt: AttemptId },
    /// Pause the guest, including its clocks, because the lease is about to end. This does not wait for QEMU's
    /// response; the guard stops the process at the deadline in any case.
    Freeze { vm: VmId, attempt: AttemptId },
    /// Resume a frozen guest, if two things are proven at the end: a linearizable read, sent after a heartbeat of this
    /// epoch was acknowledged, shows the VM placed on this host under this incarnation; and the guard finds that the
    /// deadline has not passed.
    Thaw {
        vm: VmId,
        attempt: AttemptId,
        incarnation: Incarnation,
        epoch: Epoch,
    },
    /// Make the guard enforce this host's lease on a running machine from now on, under this incarnation and after the
    /// claims beside its disks are made; or, without an incarnation, stop enforcing it. These requests must be carried
    /// out in the order in which they are sent.
    SetLease {
        vm: VmId,
        attempt: AttemptId,
        leased: Option<Incarnation>,
    },
    /// Kill the machine, whatever else is being done with it: [`super::MachineActivity::Kill`] replaces that.
    Kill {
        vm: VmId,
        attempt: AttemptId,
        why: KillReason,
    },
    /// Kill the QEMU of the start in progress, without waiting for its monitor. [`super::MachineActivity::Launch`] goes
    /// on until nothing of it is left.
    AbortLaunch { vm: VmId },
    /// Execute a command on a running machine. It ends with an outcome, or when the process is gone.
    Command(Box<CommandRequest>),
    /// Ask the guest to power off, as in a graceful stop, because this host is shutting down. The desired power stays
    /// on. A failed request is retried; at `until_ms`, by the wall clock, the VM is killed.
    StopForShutdown {
        vm: VmId,
        attempt: AttemptId,
        until_ms: u64,
    },
    /// Forget a machine that is gone, and clean up what is left of it. Everything it reported has been written.
    CleanUp { vm: VmId, attempt: AttemptId },
    /// Decide again at this time, if nothing happens before.
    Retry { vm: VmId, at_ms: u64 },
}

impl HostAction {
    pub fn vm(&self) -> VmId {
        match self {
            HostAction::Write(write) => write.vm,
            HostAction::Command(request) => request.vm,
            HostAction::Launch { vm, .. }
            | HostAction::CreateDisks { vm, .. }
            | HostAction::ChangeDevice { vm, .. }
            | HostAction::RemoveDisks { vm, .. }
            | HostAction::Cont { vm, .. }
            | HostAction::ReceiveMigration { vm, .. }
            | HostAction::SendMigration { vm, .. }
            | HostAction::ResumeOnDestination { vm, .. }
            | HostAction::ResumeOnSource { vm, .. }
            | HostAction::Pause { vm, .. }
            | HostAction::Resume { vm, .. }
            | HostAction::Freeze { vm, .. }
            | HostAction::Thaw { vm, .. }
            | HostAction::SetLease { vm, .. }
            | HostAction::Kill { vm, .. }
            | HostAction::AbortLaunch { vm }
            | HostAction::StopForShutdown { vm, .. }
            | HostAction::CleanUp { vm, .. }
            | HostAction::Retry { vm, .. } => *vm,
        }
    }
}

/// A transaction of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostWrite {
    pub vm: VmId,
    pub kind: WriteKind,
    /// Compares the session, the placement, the status, and whatever else it writes.
    pub change: Transaction,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteKind {
    /// Claims the VM for this host. [`super::Local::claimed`] becomes this attempt.
    Claim(AttemptId),
    /// Writes the observed state, and ends the operations that are completed by it.
    Report,
    /// This host takes the operation. [`super::Local::taken`] becomes it.
    ClaimCommand(OperationId),
    FinishCommand(OperationId),
    FailCommand(OperationId),
    /// Repairs what was left half done: the desired power state after a stop that failed.
    RestoreDesiredPower,
    /// Reports the progress of a migration, or aborts it.
    Migration,
    /// Gives the VM to the destination of its migration.
    CommitMigration,
}

/// Why a machine is killed. Nothing else kills one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KillReason {
    /// There is a newer claim or placement: the VM no longer belongs to this machine.
    Superseded { proof: String },
    /// The VM was deleted.
    Deleted,
    /// A client requested it.
    Requested(OperationId),
    /// The guest has never executed, and the VM's desired power is off or its host is shutting down.
    StartCancelled,
    /// This host is about to be switched off, and the guest cannot power off, or did not do so in time.
    HostShutdown,
    /// QEMU has lost its locks on an NFS server or is on Ceph's blocklist, and can never write again.
    StorageLost,
    /// QEMU has not responded for a long time, and nothing explains that.
    Hung,
}

/// A command for a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandRequest {
    pub vm: VmId,
    pub operation: OperationId,
    pub attempt: AttemptId,
    pub command: LifecycleCommand,
    /// By the wall clock. After that the outcome is a failure.
    pub deadline_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LifecycleCommand {
    /// First check the guest agent as the VM's policy requires, unless that check has already passed. If the agent does
    /// not respond, the outcome is `AGENT_UNRESPONSIVE` and nothing has changed. Then commit `passed`; on a conflict, end
    /// without an outcome. Then ask the guest to power off.
    Stop {
        agent_check: AgentCheck,
        passed: Option<Box<Transaction>>,
    },
    Reboot,
    Reset,
    Pause,
    Resume,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentCheck {
    Pending,
    /// The agent responded to an earlier run of this server. If it is silent now, the guest may be shutting down.
    Passed,
}

//! The input of a host's decisions: what is stored, and what exists on the host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plasmavmc_types::{
    AgentHealth, AttemptId, Code, Condition, Epoch, FirmwarePart, Generation, HostId, HostMode, Operation,
    OperationError, OperationId, OperationKind, OperationState, PauseCause, QemuExit, QemuProcess, QemuRunState,
    ReadyCondition, ReportedGuestInfo, ShortName, VmId, VmSpec, Volume,
};

use crate::disk_space::VmSpaceStatus;
use crate::failover::ha;
use crate::failover::ha::LeaseDecision;
use crate::replicas::ReplicaSet;
use crate::view::{ClusterView, Stored, VmView, revision_of};
use crate::vms::boot;
use crate::vms::devices::DeviceChange;

/// The state of a machine on this host, as last observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachinePhase {
    /// Its process runs; its guest has not executed yet.
    Prepared,
    Running,
    Paused(PauseCause),
    /// A graceful stop is in progress.
    Stopping,
    /// A reboot is in progress, in the same process.
    Rebooting,
    /// Its guest has powered off; the process still holds the locks of the disks.
    PoweredOff,
    /// It is being killed.
    Terminating,
    /// It does not execute, because the lease of this host ended, until it is thawed.
    Frozen,
    /// Its process exists, but its monitor does not respond.
    Unreachable,
    Exited(QemuExit),
}

impl MachinePhase {
    /// Whether its guest could act on a request to power off.
    pub fn is_executing(&self) -> bool {
        matches!(self, Self::Running | Self::Stopping | Self::Rebooting)
    }
}

/// A device change that could not be made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedDeviceChange {
    pub change: DeviceChange,
    pub reason: String,
    /// The cause may pass, so the change is tried again soon. Otherwise it has to wait for the next start, but
    /// a guest is reminded of a removal.
    pub is_retried: bool,
    /// In a row.
    pub failures: u32,
    pub failed_at_ms: u64,
}

/// A machine on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedMachine {
    /// The attempt that started it.
    pub attempt: AttemptId,
    pub observed: MachinePhase,
    /// The guard enforces this host's lease on it, so that the VM may be started elsewhere.
    pub leased: bool,
    /// Set while the process exists.
    pub process: Option<QemuProcess>,
    pub qemu: Option<QemuRunState>,
    pub agent: AgentHealth,
    pub guest: ReportedGuestInfo,
    /// The readiness condition that the guest has met, and since when.
    pub ready: Option<(ReadyCondition, u64)>,
    /// What a person should know about it, such as a full disk.
    pub conditions: Vec<Condition>,
    /// The end of QEMU's own output.
    pub log_tail: String,
    /// The specification that QEMU has now, with the devices added and removed since its start. `None`: unknown.
    pub spec: Option<Arc<VmSpec>>,
    /// The cards in `spec` that were to be removed, and that the guest has not released.
    pub disconnected_nics: BTreeSet<ShortName>,
    /// The disks and cards in `spec` that the guest has ejected, or released after the wait for it had ended.
    pub released_devices: BTreeSet<ShortName>,
    /// QEMU was started so that no replica can join.
    pub lacks_replica_support: bool,
}

/// What this process is doing with a machine. Each of these has its own deadline and ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineActivity {
    CreateDisks,
    RemoveDisks,
    Launch,
    Cont,
    /// Pauses the guest for lack of disk space, or resumes it.
    DiskSpace,
    /// Changes a disk or a network card.
    ChangeDevice,
    Command(OperationId),
    /// Sends its memory to another host.
    SendMigration,
    /// Its guest powers off, because this host is about to be switched off.
    StopForShutdown,
    Kill,
    CleanUp,
}

/// What is being done about the lease of a machine, in parallel with [`MachineActivity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseActivity {
    Freezing,
    Thawing,
    /// The guard is asked to start or stop enforcing the lease on it.
    Updating,
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandOutcome {
    pub operation: OperationId,
    pub result: Result<(), OperationError>,
}

/// The state of this process's outgoing memory transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemoryTransferState {
    /// The progress, for display.
    InProgress(String),
    /// QEMU has reported that the destination has all memory. The guest is paused.
    Sent,
    Failed(String),
}

/// Why a launch failed. Nothing is left of it, unless [`LocalVmState::adoption_failure`] says so.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchFailure {
    pub attempt: AttemptId,
    pub kind: LaunchFailureKind,
    /// Human-readable, with the tail of QEMU's output if there is any.
    pub text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LaunchFailureKind {
    /// This host cannot provide what the VM needs. A retry would change nothing.
    Refused,
    /// A volume that was created is missing, or its pool is, usually because it is not mounted. The VM waits for it,
    /// unless another host has it.
    NoDisks,
    /// The guard is gone, or does not respond. The VM waits for it, unless it may move to another host.
    NoGuard,
    /// Something else holds a resource that the VM needs, such as the lock of a disk. The VM waits for it, which does
    /// not count as a crash.
    ResourceBusy,
    /// The launch failed for another reason. The next one may succeed.
    Transient,
}

/// What is known about a QEMU whose monitor does not respond.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MonitorSilence {
    /// It may be healthy, for this reason. For example, its storage hangs.
    Explained(String),
    /// For this long, every check has found no such reason.
    Unexplained { for_ms: u64 },
}

/// What only this process knows about one VM. By default nothing exists here and nothing is in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalVmState {
    pub machine: Option<ObservedMachine>,
    /// Why a running process of the VM could not be adopted. While set, nothing may be started.
    pub adoption_failure: Option<String>,
    /// At most one thing is done with a machine at a time; only a kill may interrupt it.
    pub activity: Option<MachineActivity>,
    /// What is being done about its lease.
    pub lease_activity: Option<LeaseActivity>,
    /// A transaction about this VM is in progress.
    pub is_writing: bool,
    /// The attempt that this process claimed and has not begun to launch. Set when the claim is sent, whatever the
    /// response is: the view shows whether it was committed. Cleared when a later transaction about this VM ends
    /// without a known outcome: that one may still be committed and report that nothing runs, unless another claim
    /// comes before it.
    pub claimed_attempt: Option<AttemptId>,
    /// Also why the volumes of a deleted VM could not be removed. During a launch: why it could not be aborted.
    pub launch_failure: Option<LaunchFailure>,
    /// Its storage did not respond when the VM was to be launched, and still does not.
    pub is_storage_unresponsive: bool,
    /// Set while the monitor of its machine does not respond, from the first check on. Of a frozen machine, only
    /// from when the guard has let its process continue.
    pub silence: Option<MonitorSilence>,
    /// For how long a failed write has kept its guest paused.
    pub halted_for_ms: u64,
    /// Whether its disks may grow.
    pub disk_space: VmSpaceStatus,
    /// The volumes that exist after this process created or removed some, and the attempt for which it did so.
    pub volumes: Option<(AttemptId, BTreeSet<Volume>)>,
    /// The device changes of a generation that could not be made.
    pub failed_changes: Option<(Generation, Vec<FailedDeviceChange>)>,
    /// The ejected devices that this process has plugged in again since it launched or adopted the machine.
    pub ejections: super::Ejections,
    /// The operation that this process has claimed and not begun to execute. Set when the transaction is sent.
    pub claimed_command: Option<OperationId>,
    /// The outcome of the last command, until the view shows that the operation has ended.
    pub outcome: Option<CommandOutcome>,
    /// The attempt of a [`super::ShutdownRequest`], also of an earlier server or boot.
    pub stopped_for_shutdown: Option<AttemptId>,
    /// The last attempt for which this process has begun to start a QEMU that receives a migration.
    pub incoming_attempt: Option<AttemptId>,
    /// The last attempt for which this process has completed [`super::HostAction::ResumeOnDestination`].
    pub arrived_attempt: Option<AttemptId>,
    /// The last migration in which this process has sent memory.
    pub transfer: Option<(OperationId, MemoryTransferState)>,
    /// The guard was asked to start or stop enforcing the lease on the machine and has not confirmed it. It may have
    /// done so.
    pub lease_unconfirmed: bool,
    /// The newest status revision compared by a transaction with an unknown outcome. That transaction may still commit
    /// until there is a newer status.
    pub in_doubt_revision: u64,
    /// An unused id, for the next attempt.
    pub new_attempt: AttemptId,
    /// The newest revision at which this process knows of a write about this VM. No decision is based on an older view.
    pub seen_revision: u64,
}

impl LocalVmState {
    /// Nothing exists here and nothing is in progress.
    pub fn empty(new_attempt: AttemptId) -> Self {
        Self {
            machine: None,
            adoption_failure: None,
            activity: None,
            lease_activity: None,
            is_writing: false,
            claimed_attempt: None,
            launch_failure: None,
            is_storage_unresponsive: false,
            silence: None,
            halted_for_ms: 0,
            disk_space: VmSpaceStatus::Unknown,
            volumes: None,
            failed_changes: None,
            ejections: super::Ejections::default(),
            claimed_command: None,
            outcome: None,
            stopped_for_shutdown: None,
            incoming_attempt: None,
            arrived_attempt: None,
            transfer: None,
            lease_unconfirmed: false,
            in_doubt_revision: 0,
            new_attempt,
            seen_revision: 0,
        }
    }
}

/// One VM that is placed on this host or migrates to it, or of which something exists here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostVm {
    pub stored: VmView,
    /// Nothing is stored about it but that it was deleted.
    pub is_purged: bool,
    /// Its operations that have not ended, oldest first.
    pub operations: Vec<Stored<Operation>>,
    /// The time of the last failed restart or reboot whose guest may have been asked to power off.
    pub restart_failed_at_ms: Option<u64>,
    /// Its newest stop, if that belongs to a cold migration and has not succeeded.
    pub cold_migration_stop: Option<OperationId>,
    /// The unmet dependencies of the VM, for display.
    pub waits_for: Option<String>,
    /// See [`ReplicaSet::awaits_leader`].
    pub awaits_leader: bool,
    /// The cluster is shutting down, and VMs that depend on this one are still running.
    pub is_still_needed: bool,
    /// Whether a claim of this host would be leased.
    pub lease_decision: LeaseDecision,
    /// See [`crate::images::needs_disks_while_off`].
    pub needs_disks_while_off: bool,
    pub has_nfs_disk: bool,
    pub is_fenced_by_blocklist: bool,
    /// The firmware state that comes with the kept disk of a deleted VM.
    pub inherited_firmware: Option<BTreeSet<FirmwarePart>>,
    pub local: LocalVmState,
}

/// This host's right to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnSession {
    pub epoch: Epoch,
    pub revision: u64,
}

/// What this host knows about its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OwnLease {
    /// The remaining time, by this host's own clock; 0: expired.
    pub left_ms: u64,
    /// How many members of the store vote, as far as this host knows.
    pub voters: usize,
}

/// Everything that a host bases its decisions on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostSnapshot {
    pub host: HostId,
    pub host_name: String,
    /// If absent, nothing is written and nothing is started.
    pub session: Option<OwnSession>,
    pub lease: OwnLease,
    /// Whether VMs that are stopped may be started here: not while the host is drained, since they are about to be
    /// moved.
    pub allows_starts: bool,
    /// Nothing is started here, not even VMs that ran when the host lost its power. They are moved, or wait.
    pub in_maintenance: bool,
    /// The host is about to be switched off: nothing is started, and running VMs power off, to be started later by the
    /// host that has them next. What still runs at this time is killed.
    pub shutdown_deadline_ms: Option<u64>,
    /// The next time at which a departure has consequences: guests are asked to power off, are killed, or start again.
    pub departure_due_ms: Option<u64>,
    /// Everything up to this revision is included.
    pub revision: u64,
    /// The wall clock.
    pub now_ms: u64,
    pub vms: BTreeMap<VmId, HostVm>,
}

/// A shutdown that only this host knows of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnstoredDeparture {
    /// What still runs then is killed.
    pub until_ms: u64,
}

impl UnstoredDeparture {
    /// A host that is still there this long after the deadline was not shut down after all.
    const EXPIRES_AFTER_MS: u64 = 120_000;

    fn expires_at_ms(self) -> u64 {
        self.until_ms.saturating_add(Self::EXPIRES_AFTER_MS)
    }

    pub fn is_expired(self, now_ms: u64) -> bool {
        now_ms >= self.expires_at_ms()
    }
}

impl HostSnapshot {
    /// Collects what concerns this host in a view. `session` is the one that this process opened, with its epoch and
    /// revision; it counts only while it is the stored one. `local` has an entry for every VM of which something exists
    /// here; `fresh` creates an unused id for each of the others.
    ///
    /// The first view of a process must be read after a barrier, so that it contains what an earlier process did.
    pub fn from_view(
        view: &ClusterView,
        host: HostId,
        (session, lease): (Option<OwnSession>, OwnLease),
        now_ms: u64,
        mut local: BTreeMap<VmId, LocalVmState>,
        mut fresh: impl FnMut() -> AttemptId,
    ) -> Self {
        let placed = view
            .vms
            .iter()
            .filter(|(_, vm)| vm.involves_host(host))
            .map(|(id, _)| *id);
        let ids: BTreeSet<VmId> = placed.chain(local.keys().copied()).collect();
        Self::for_vms(view, host, (session, lease), now_ms, ids, |id| {
            local.remove(&id).unwrap_or_else(|| LocalVmState::empty(fresh()))
        })
    }

    /// Adds a departure that could not be stored, because this host has no quorum.
    #[must_use]
    pub fn with_departure(mut self, departure: UnstoredDeparture) -> Self {
        if !departure.is_expired(self.now_ms) {
            self.allows_starts = false;
            self.shutdown_deadline_ms = Some(departure.until_ms);
            let due = [departure.until_ms, departure.expires_at_ms()];
            self.departure_due_ms = due.into_iter().find(|at_ms| *at_ms > self.now_ms);
        }
        self
    }

    /// As [`Self::collect`], for these VMs alone.
    pub fn for_vms(
        view: &ClusterView,
        host: HostId,
        (session, lease): (Option<OwnSession>, OwnLease),
        now_ms: u64,
        ids: impl IntoIterator<Item = VmId>,
        mut local: impl FnMut(VmId) -> LocalVmState,
    ) -> Self {
        let stored = view.hosts.get(&host);
        let own = stored.and_then(|host| host.session.as_ref());
        let session = session.filter(|session| {
            own.is_some_and(|own| own.value.is_open() && own.value.epoch == session.epoch)
                && session.revision == revision_of(own)
        });
        let still_needed = crate::operations::shutdown::still_needed(view, host, now_ms);
        let cold_migration_stops = crate::operations::workflow::cold_migration_stops(view);
        let vms = ids.into_iter().map(|id| {
            let stored = view.vms.get(&id).cloned().unwrap_or_default();
            let lease_decision = match &stored.record {
                Some(record) => ha::decide_lease(view, host, &record.value, lease.voters),
                None => LeaseDecision::Deferred("the VM has no record".to_owned()),
            };
            let host_vm = HostVm {
                needs_disks_while_off: crate::images::needs_disks_while_off(view, &stored),
                has_nfs_disk: !crate::nfs::own_pools(view, &stored).is_empty(),
                is_fenced_by_blocklist: is_fenced_by_blocklist(view, &stored),
                inherited_firmware: stored
                    .record
                    .as_ref()
                    .and_then(|it| crate::firmware::inherited_parts(view, it.value.spec())),
                is_purged: crate::pools::deleted_at_ms(view, id).is_some(),
                lease_decision,
                stored,
                operations: Vec::new(),
                restart_failed_at_ms: None,
                cold_migration_stop: cold_migration_stops.get(&id).copied(),
                waits_for: boot::unmet_dependencies(view, id, now_ms),
                awaits_leader: ReplicaSet::for_vm(view, id).is_some_and(|set| set.awaits_leader()),
                is_still_needed: still_needed.contains(&id),
                local: local(id),
            };
            (id, host_vm)
        });
        let mut vms: BTreeMap<VmId, HostVm> = vms.collect();
        attach_operations(view, &mut vms);
        let record = stored.and_then(|host| host.record.as_ref());
        let mode = record.map(|record| record.value.mode());
        let departure = stored.and_then(|host| host.departure()).copied();
        let mut due = departure.iter().flat_map(|it| [it.migrate_until_ms, it.until_ms]);
        Self {
            host,
            host_name: view.host_name(host),
            session,
            lease,
            allows_starts: mode == Some(HostMode::Active) && departure.is_none_or(|it| it.migrate_until_ms <= now_ms),
            in_maintenance: mode == Some(HostMode::Maintenance),
            shutdown_deadline_ms: departure
                .filter(|it| it.migrate_until_ms <= now_ms)
                .map(|it| it.until_ms),
            departure_due_ms: due.find(|at_ms| *at_ms > now_ms),
            revision: view.revision,
            now_ms,
            vms,
        }
    }
}

fn is_fenced_by_blocklist(view: &ClusterView, vm: &VmView) -> bool {
    let mut pools = vm.record.iter().flat_map(|record| record.value.spec().own_pools());
    pools.any(|pool| view.pool_capabilities(&pool).fences_by_blocklist)
}

/// Gives each VM its unfinished operations, oldest first, and the time of its last failed restart.
fn attach_operations(view: &ClusterView, vms: &mut BTreeMap<VmId, HostVm>) {
    for operation in view.operations.values() {
        let Some(vm) = operation.value.as_lifecycle().and_then(|(vm, _)| vms.get_mut(&vm)) else {
            continue;
        };
        if !operation.value.is_finished() {
            vm.operations.push(operation.clone());
        } else if may_have_requested_shutdown(&operation.value) {
            vm.restart_failed_at_ms = vm.restart_failed_at_ms.max(Some(operation.value.updated_at_ms));
        }
    }
    for vm in vms.values_mut() {
        vm.operations
            .sort_by_key(|operation| (operation.value.created_at_ms, operation.value.id));
    }
}

/// Whether this is a restart or reboot that failed after its guest may have been asked to power off. Those that fail
/// because of a precondition have asked nothing.
fn may_have_requested_shutdown(operation: &Operation) -> bool {
    let is_restart = matches!(
        operation.lifecycle_kind(),
        Some(OperationKind::Restart { .. } | OperationKind::Reboot)
    );
    let is_refused = |error: &OperationError| error.code == Code::FailedPrecondition.grpc_number();
    is_restart && matches!(&operation.state, OperationState::Failed(error) if !is_refused(error))
}

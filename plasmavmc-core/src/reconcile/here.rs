//! The input of a host's decisions: what is stored, and what exists on the host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plasmavmc_types::{
    AgentHealth, AttemptId, Condition, Epoch, Exit, Generation, GuestFacts, HostId, HostMode, Operation,
    OperationError, OperationId, OperationKind, OperationState, PauseCause, QemuProcess, QemuRunState, ReadyWhen, VmId,
    VmSpec, Volume,
};

use crate::code::Code;
use crate::failover::ha;
use crate::failover::ha::Leasing;
use crate::room::Room;
use crate::view::{ClusterView, Stored, VmView, revision_of};
use crate::vms::boot;
use crate::vms::devices::DeviceChange;

/// The state of a machine on this host, as last observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observed {
    /// Its process runs; its guest has not executed yet.
    Prepared,
    Running,
    Paused(PauseCause),
    /// A graceful stop is under way.
    Stopping,
    /// A reboot is under way, in the same process.
    Rebooting,
    /// Its guest has powered off; the process still holds the locks of the disks.
    PoweredOff,
    /// It was ordered to end at once.
    Ending,
    /// It does not execute, because the lease of this host ended, until it is thawed.
    Frozen,
    /// Its process exists, but its monitor does not respond.
    Unreachable,
    Gone(Exit),
}

impl Observed {
    /// Whether its guest could act on a request to power off.
    pub fn executes(&self) -> bool {
        matches!(self, Self::Running | Self::Stopping | Self::Rebooting)
    }
}

/// A device change that could not be made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unchanged {
    pub change: DeviceChange,
    pub why: String,
    /// The cause may pass, so the change is tried again soon. Otherwise it has to wait for the next start.
    pub is_retried: bool,
}

/// A machine on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// The attempt that started it.
    pub attempt: AttemptId,
    pub observed: Observed,
    /// The guard enforces this host's lease on it, so that the VM may be started elsewhere.
    pub leased: bool,
    /// Set while the process exists.
    pub process: Option<QemuProcess>,
    pub qemu: Option<QemuRunState>,
    pub agent: AgentHealth,
    pub guest: GuestFacts,
    /// What its guest was asked for, and since when that has been so.
    pub ready: Option<(ReadyWhen, u64)>,
    /// What a person should know about it, such as a full disk.
    pub conditions: Vec<Condition>,
    /// The end of QEMU's own output.
    pub last_words: String,
    /// The specification that QEMU has now, with the devices added and removed since its start. `None`: unknown.
    pub spec: Option<Arc<VmSpec>>,
}

/// What this process is doing with a machine. Each of these has its own deadline and ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doing {
    MakeDisks,
    RemoveDisks,
    Launch,
    Cont,
    /// Pauses the guest for lack of disk space, or resumes it.
    Room,
    /// Changes a disk or a network card.
    Device,
    Order(OperationId),
    /// Sends its memory to another host.
    Send,
    /// Its guest powers off, because this host is about to be switched off.
    Leave,
    Kill,
    Clear,
}

/// What is being done about the lease of a machine, in parallel with [`Doing`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holding {
    Freezing,
    Thawing,
    /// The guard is asked to start or stop enforcing the lease on it.
    Leasing,
}

/// How an order ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    pub operation: OperationId,
    pub result: Result<(), OperationError>,
}

/// How far this process has come with sending the memory of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sending {
    /// The progress, for people.
    UnderWay(String),
    /// QEMU has reported that the destination has everything. Its guest stands still.
    Sent,
    Failed(String),
}

/// Why a launch failed. Nothing is left of it, unless [`Local::left_alone`] says so.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchFailure {
    pub attempt: AttemptId,
    pub kind: LaunchFailureKind,
    /// For people, with QEMU's last words if there are any.
    pub text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LaunchFailureKind {
    /// This host cannot provide what the VM needs. A retry would change nothing.
    Refused,
    /// A volume that was created is missing, or its pool is, usually because it is not mounted. The VM waits for it,
    /// unless another host has it.
    NoDisks,
    /// Something else holds a resource that the VM needs, such as the lock of a disk. The VM waits for it, which does
    /// not count as a crash.
    Waits,
    /// The launch failed for another reason. The next one may succeed.
    Broke,
}

/// What only this process knows about one VM. By default nothing exists here and nothing is in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Local {
    pub machine: Option<Machine>,
    /// A process of the VM runs here that could not be taken over, so nothing may be started. Says why.
    pub left_alone: Option<String>,
    /// At most one thing is done with a machine at a time; only a kill may interrupt it.
    pub doing: Option<Doing>,
    /// What is being done about its lease.
    pub holding: Option<Holding>,
    /// A transaction about this VM is in progress.
    pub is_writing: bool,
    /// The attempt that this process claimed and has not begun to launch. Set when the claim is sent, whatever the
    /// response is: the view shows whether it was committed. Cleared when a later transaction about this VM ends
    /// without a known outcome: that one may still be committed and report that nothing runs, unless another claim
    /// comes before it.
    pub claimed: Option<AttemptId>,
    /// Also why the volumes of a deleted VM could not be removed.
    pub launch_failed: Option<LaunchFailure>,
    /// Its storage did not respond when the VM was to be launched, and still does not.
    pub is_storage_silent: bool,
    /// Whether its disks may grow.
    pub room: Room,
    /// The volumes that exist after this process created or removed some, and the attempt for which it did so.
    pub volumes: Option<(AttemptId, BTreeSet<Volume>)>,
    /// The device changes of a generation that could not be made.
    pub unchanged: Option<(Generation, Vec<Unchanged>)>,
    /// The operation that this process took and has not begun to carry out. Set when the transaction is sent.
    pub taken: Option<OperationId>,
    /// The outcome of the last order, until the view shows that the operation has ended.
    pub outcome: Option<Outcome>,
    /// The last attempt for which this process has begun to start a QEMU that receives a migration.
    pub receives: Option<AttemptId>,
    /// The last migration in which this process has sent memory.
    pub sending: Option<(OperationId, Sending)>,
    /// The guard was asked to start or stop enforcing the lease on the machine and has not confirmed it. It may have
    /// done so.
    pub lease_unsure: bool,
    /// The newest status that was compared by a transaction without a known outcome. That transaction may still be
    /// committed, until there is a newer status.
    pub unsettled_status: u64,
    /// An unused id, for the next attempt.
    pub new_attempt: AttemptId,
    /// The newest revision at which this process knows of a write about this VM. No decision is based on an older view.
    pub seen_revision: u64,
}

impl Local {
    /// Nothing exists here and nothing is in progress.
    pub fn empty(new_attempt: AttemptId) -> Self {
        Self {
            machine: None,
            left_alone: None,
            doing: None,
            holding: None,
            is_writing: false,
            claimed: None,
            launch_failed: None,
            is_storage_silent: false,
            room: Room::Unknown,
            volumes: None,
            unchanged: None,
            taken: None,
            outcome: None,
            receives: None,
            sending: None,
            lease_unsure: false,
            unsettled_status: 0,
            new_attempt,
            seen_revision: 0,
        }
    }
}

/// One VM that is placed on this host or migrates to it, or of which something exists here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HereVm {
    pub stored: VmView,
    /// Its operations that have not ended, oldest first.
    pub operations: Vec<Stored<Operation>>,
    /// When a restart or reboot was last given up whose guest may have been asked to power off.
    pub given_up_at_ms: Option<u64>,
    /// The unmet dependencies of the VM, for people.
    pub waits_for: Option<String>,
    /// Whether a claim of this host would be leased.
    pub leasing: Leasing,
    pub local: Local,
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
    /// How long it still lasts, by this host's own clock; 0: it is over.
    pub left_ms: u64,
    /// How many members of the store vote, as far as this host knows.
    pub voters: usize,
}

/// Everything that a host bases its decisions on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Here {
    pub host: HostId,
    pub host_name: String,
    /// If absent, nothing is written and nothing is started.
    pub session: Option<OwnSession>,
    pub lease: OwnLease,
    /// Whether VMs that are stopped may be started here: not while the host is drained, since they are about to be
    /// moved.
    pub takes_starts: bool,
    /// Nothing is started here, not even VMs that ran when the host lost its power. They are moved, or wait.
    pub in_maintenance: bool,
    /// The host is about to be switched off: nothing is started, and running VMs power off, to be started later by the
    /// host that has them next. What still runs at this time is killed.
    pub departs_by_ms: Option<u64>,
    /// The next time at which a departure has consequences: guests are asked to power off, are killed, or start again.
    pub departure_due_ms: Option<u64>,
    /// Everything up to this revision is included.
    pub revision: u64,
    /// The wall clock.
    pub now_ms: u64,
    pub vms: BTreeMap<VmId, HereVm>,
}

/// A shutdown that only this host knows of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnstoredDeparture {
    /// What still runs then is killed.
    pub until_ms: u64,
}

impl UnstoredDeparture {
    /// A host that is still there this long after the deadline was not shut down after all.
    const LAPSES_AFTER_MS: u64 = 120_000;

    fn lapses_at_ms(self) -> u64 {
        self.until_ms.saturating_add(Self::LAPSES_AFTER_MS)
    }

    pub fn has_lapsed(self, now_ms: u64) -> bool {
        now_ms >= self.lapses_at_ms()
    }
}

impl Here {
    /// Collects what concerns this host in a view. `session` is the one that this process opened, with its epoch and
    /// revision; it counts only while it is the stored one. `local` has an entry for every VM of which something exists
    /// here; `fresh` creates an unused id for each of the others.
    ///
    /// The first view of a process must be read after a barrier, so that it contains what an earlier process did.
    pub fn collect(
        view: &ClusterView,
        host: HostId,
        (session, lease): (Option<OwnSession>, OwnLease),
        now_ms: u64,
        mut local: BTreeMap<VmId, Local>,
        mut fresh: impl FnMut() -> AttemptId,
    ) -> Self {
        let placed = view.vms.iter().filter(|(_, vm)| vm.concerns(host)).map(|(id, _)| *id);
        let ids: BTreeSet<VmId> = placed.chain(local.keys().copied()).collect();
        Self::of(view, host, (session, lease), now_ms, ids, |id| {
            local.remove(&id).unwrap_or_else(|| Local::empty(fresh()))
        })
    }

    /// Adds a departure that could not be stored, because this host has no quorum.
    #[must_use]
    pub fn departing(mut self, departure: UnstoredDeparture) -> Self {
        if !departure.has_lapsed(self.now_ms) {
            self.takes_starts = false;
            self.departs_by_ms = Some(departure.until_ms);
            let due = [departure.until_ms, departure.lapses_at_ms()];
            self.departure_due_ms = due.into_iter().find(|at_ms| *at_ms > self.now_ms);
        }
        self
    }

    /// As [`Self::collect`], for these VMs alone.
    pub fn of(
        view: &ClusterView,
        host: HostId,
        (session, lease): (Option<OwnSession>, OwnLease),
        now_ms: u64,
        ids: impl IntoIterator<Item = VmId>,
        mut local: impl FnMut(VmId) -> Local,
    ) -> Self {
        let stored = view.hosts.get(&host);
        let own = stored.and_then(|host| host.session.as_ref());
        let session = session.filter(|session| {
            own.is_some_and(|own| own.value.is_open() && own.value.epoch == session.epoch)
                && session.revision == revision_of(own)
        });
        let vms = ids.into_iter().map(|id| {
            let stored = view.vms.get(&id).cloned().unwrap_or_default();
            let leasing = match &stored.record {
                Some(record) => ha::leasing(view, host, &record.value, lease.voters),
                None => Leasing::Not("the VM has no record".to_owned()),
            };
            let here = HereVm {
                leasing,
                stored,
                operations: Vec::new(),
                given_up_at_ms: None,
                waits_for: boot::waits_for(view, id, now_ms),
                local: local(id),
            };
            (id, here)
        });
        let mut vms: BTreeMap<VmId, HereVm> = vms.collect();
        for operation in view.operations.values() {
            let Some(vm) = operation.value.lifecycle().and_then(|(vm, _)| vms.get_mut(&vm)) else {
                continue;
            };
            if !operation.value.is_ended() {
                vm.operations.push(operation.clone());
            } else if may_have_asked(&operation.value) {
                vm.given_up_at_ms = vm.given_up_at_ms.max(Some(operation.value.updated_at_ms));
            }
        }
        for vm in vms.values_mut() {
            vm.operations
                .sort_by_key(|operation| (operation.value.created_at_ms, operation.value.id));
        }
        let record = stored.and_then(|host| host.record.as_ref());
        let mode = record.map(|record| record.value.mode());
        let departure = stored.and_then(|host| host.departure()).copied();
        let mut due = departure.iter().flat_map(|it| [it.migrate_until_ms, it.until_ms]);
        Self {
            host,
            host_name: view.host_name(host),
            session,
            lease,
            takes_starts: mode == Some(HostMode::Active) && departure.is_none_or(|it| it.migrate_until_ms <= now_ms),
            in_maintenance: mode == Some(HostMode::Maintenance),
            departs_by_ms: departure
                .filter(|it| it.migrate_until_ms <= now_ms)
                .map(|it| it.until_ms),
            departure_due_ms: due.find(|at_ms| *at_ms > now_ms),
            revision: view.revision,
            now_ms,
            vms,
        }
    }
}

/// Whether this is a restart or reboot that failed after its guest may have been asked to power off. Those that fail
/// because of a precondition have asked nothing.
fn may_have_asked(operation: &Operation) -> bool {
    let starts_anew = matches!(
        operation.action(),
        Some(OperationKind::Restart { .. } | OperationKind::Reboot)
    );
    let is_refused = |error: &OperationError| error.code == Code::FailedPrecondition.number();
    starts_anew && matches!(&operation.state, OperationState::Failed(error) if !is_refused(error))
}

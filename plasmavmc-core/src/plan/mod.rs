//! What the controller does. It runs on the leader, after every change and twice a second.
//!
//! ```text
//!   migrations  that can no longer be committed
//!   finish    operations that no other component will end
//!   fence     hosts that are silent for too long
//!   failover  leased VMs of a host that was fenced
//!   purge     deleted VMs that can no longer run
//!   recovery_hold  VMs from before the cluster was recovered that may run on a lost host
//!   place     VMs that are wanted on and not placed yet
//!   relocate  stopped VMs on a host that cannot start them, or is being drained
//!   replicas  which hosts have replicas of disks; VMs whose host has lost what it had of them
//!   migrations  of VMs on a host that is drained or shut down; else one that balances the hosts
//!   waiting   why something waits
//!   garbage   operations that were kept long enough
//! ```
//! Each action is one transaction. It compares everything that the decision was based on, and contains the decision
//! with its evidence. A plan never changes the same thing twice. After all of it was carried out, the next plan is
//! empty, except that each plan begins only one migration.
//!
//! Must never: move a VM that may run (a move needs proof: its host reports that nothing of it runs, it was never
//! claimed, or it was leased and its host is fenced); act on a fence that is not stored yet; write what it did not
//! compare; decide differently on the same view.

mod cold_migration;
mod evidence;
mod failover;
mod fence;
mod finish;
mod garbage;
mod kept_disks;
mod migrations;
mod place;
mod purge;
mod recovery_hold;
mod relocate;
mod replicas;
mod waiting;

use plasmavmc_types::OperationKind;
use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{Decision, DesiredPower, HostId, Operation, OperationId, VmId, VmRecord};

use crate::placement::{ClusterLoad, Scheduler};
use crate::transaction::{MAX_OPERATIONS_PER_TXN, Transaction};
use crate::values::WAIT_DECISION_KIND;
use crate::view::{ClusterView, HeartbeatAges, Stored, VmView};
use crate::vms::visible::is_fenced;

pub use cold_migration::{ColdMigration, migrate_cold};
pub use kept_disks::kept_disks_obstacle;
pub use waiting::{MAX_WAIT_DECISIONS, StartPlan, start_plans};

/// One thing for the controller to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlAction {
    pub kind: ControlActionKind,
    pub vm: Option<VmId>,
    pub change: Transaction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ControlActionKind {
    /// Writes the closing that precedes a fence, or takes it back.
    Closing,
    /// A silent host loses its right to write, and to thaw.
    Fence,
    Place,
    /// Moves a VM to another host, because nothing of it runs on its current one.
    Relocate,
    /// Moves a VM to another host, because it failed on its current one.
    Retry,
    /// Moves a VM to another host, because it was leased and its current host was fenced.
    Failover,
    /// Adds or removes a replica of a VM's disks.
    Replicas,
    /// Starts migrating a VM off a host that is draining or shutting down, or closes the migration window of a
    /// shutdown.
    Drain,
    Balance,
    Purge,
    FinishOperation,
    RecordWaiting,
    CollectGarbage,
}

impl ControlActionKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            ControlActionKind::Closing => "closing",
            ControlActionKind::Fence => "fence",
            ControlActionKind::Failover => "failover",
            ControlActionKind::Place => "place",
            ControlActionKind::Relocate => "relocate",
            ControlActionKind::Retry => "retry-elsewhere",
            ControlActionKind::Replicas => "replicas",
            ControlActionKind::Drain => "drain",
            ControlActionKind::Balance => "balance",
            ControlActionKind::Purge => "forget",
            ControlActionKind::FinishOperation => "finish",
            ControlActionKind::RecordWaiting => WAIT_DECISION_KIND,
            ControlActionKind::CollectGarbage => "collect",
        }
    }
}

/// What is to be done now. `now_ms` is the wall clock, for deadlines and pauses.
pub fn plan(view: &ClusterView, heartbeat_ages: &HeartbeatAges, now_ms: u64) -> Vec<ControlAction> {
    let mut planner = ControlPlanner::new(view, heartbeat_ages, now_ms);
    planner.fence_silent_hosts();
    planner.purge_deleted_vms();
    planner.abort_migrations();
    planner.finish_operations();
    planner.finish_orphaned_operations();
    planner.place_vms();
    planner.begin_migration();
    planner.collect_garbage();
    planner.actions
}

/// The state of one planning pass.
struct ControlPlanner<'a> {
    view: &'a ClusterView,
    heartbeat_ages: &'a HeartbeatAges,
    now_ms: u64,
    /// The open operations of each VM, oldest first.
    open_operations: BTreeMap<VmId, Vec<&'a Stored<Operation>>>,
    /// The newest decision about each VM.
    latest_decisions: BTreeMap<VmId, &'a Decision>,
    loads: ClusterLoad,
    scheduler: Scheduler<'a>,
    /// Operations that an action of this plan writes already.
    touched: BTreeSet<OperationId>,
    /// The VMs that were found to wait for something, and the first reason of each.
    waiting: BTreeMap<VmId, String>,
    actions: Vec<ControlAction>,
}

impl<'a> ControlPlanner<'a> {
    fn new(view: &'a ClusterView, heartbeat_ages: &'a HeartbeatAges, now_ms: u64) -> Self {
        let mut open_operations = BTreeMap::<VmId, Vec<&Stored<Operation>>>::new();
        for operation in view.operations.values() {
            if let Some((vm, _)) = operation.value.as_lifecycle()
                && !operation.value.is_finished()
            {
                open_operations.entry(vm).or_default().push(operation);
            }
        }
        for operations in open_operations.values_mut() {
            operations.sort_by_key(|operation| (operation.value.created_at_ms, operation.value.id));
        }
        let about = |decision: &'a Stored<Decision>| Some((decision.value.vm?, &decision.value));
        Self {
            view,
            heartbeat_ages,
            now_ms,
            open_operations,
            latest_decisions: view.decisions.values().filter_map(about).collect(),
            loads: ClusterLoad::new(view),
            scheduler: Scheduler::new(view, heartbeat_ages),
            touched: BTreeSet::new(),
            waiting: BTreeMap::new(),
            actions: Vec::new(),
        }
    }

    fn place_vms(&mut self) {
        self.fail_over();
        self.place_pending_vms();
        self.place_stopped_clones();
        self.relocate_stopped_vms();
        self.plan_replicas();
    }

    fn push_action(&mut self, kind: ControlActionKind, vm: Option<VmId>, change: Transaction) {
        self.actions.push(ControlAction { kind, vm, change });
    }

    fn new_decision(&self, kind: ControlActionKind, vm: VmId, host: Option<HostId>, text: String) -> Decision {
        Decision::new(self.now_ms, kind.as_str(), Some(vm), host, text)
    }

    /// The operations that wait for this VM to start, and that this plan has not touched yet: as many as one
    /// transaction takes.
    fn open_start_operations(&self, vm: VmId) -> Vec<&'a Stored<Operation>> {
        let open = self.open_operations.get(&vm).into_iter().flatten().copied();
        open.filter(|operation| {
            operation.value.lifecycle_kind_matches(OperationKind::starts_vm)
                && !self.touched.contains(&operation.value.id)
        })
        .take(MAX_OPERATIONS_PER_TXN)
        .collect()
    }

    /// Whether a host is executing a command for this VM. One that was fenced may never finish it.
    fn has_running_command(&self, vm: VmId) -> bool {
        let mut open = self.open_operations.get(&vm).into_iter().flatten();
        open.any(|operation| {
            let has_runner = operation
                .value
                .runner
                .is_some_and(|(host, _)| !is_fenced(self.view, host));
            operation.value.lifecycle_kind_matches(OperationKind::is_host_command) && has_runner
        })
    }
}

/// The record of a VM that exists and was not deleted.
fn undeleted_record(vm: &VmView) -> Option<&Stored<VmRecord>> {
    vm.record.as_ref().filter(|record| !record.value.is_deleted())
}

fn should_run(record: &VmRecord) -> bool {
    record.power() == DesiredPower::On && !record.is_deleted()
}

#[cfg(test)]
mod tests;

//! What the controller does. It runs on the leader, after every change and twice a second.
//!
//! ```text
//!   migrations  that can no longer be committed
//!   finish    operations that no other component will end
//!   fence     hosts that are silent for too long
//!   failover  leased VMs of a host that was fenced
//!   forget    deleted VMs that can no longer run
//!   held      VMs from before the cluster was recovered that may run on a lost host
//!   place     VMs that are wanted on and not placed yet
//!   moves     stopped VMs on a host that cannot start them, or is being drained
//!   copies    which hosts have copies of replicated disks; VMs whose host has lost what it had of them
//!   migrations  of VMs on a host that is drained or shut down; else one that balances the hosts
//!   notes     why something waits
//!   garbage   operations that were kept long enough
//! ```
//! Each action is one transaction. It compares everything that the decision was based on, and contains the decision
//! with its evidence. A plan never changes the same thing twice. After all of it was carried out, the next plan is
//! empty, except that each plan begins only one migration.
//!
//! Must never: move a VM that may run (a move needs proof: its host reports that nothing of it runs, it was never
//! claimed, or it was leased and its host is fenced); act on a fence that is not stored yet; write what it did not
//! compare; decide differently on the same view.

mod cold;
mod evidence;
mod failover;
mod fence;
mod finish;
mod forget;
mod garbage;
mod held;
mod kept;
mod migrations;
mod moves;
mod notes;
mod place;
mod replicas;

use plasmavmc_types::OperationKind;
use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{Decision, HostId, Operation, OperationId, PowerWanted, VmId, VmRecord};

use crate::placement::{Loads, Roll};
use crate::transaction::{OPERATIONS_AT_ONCE, Transaction};
use crate::values::WAIT;
use crate::view::{ClusterView, Heard, Stored, VmView};

pub use cold::move_cold;
pub use notes::MOST_NOTED;

/// One thing for the controller to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlAction {
    pub kind: ControlKind,
    pub vm: Option<VmId>,
    pub change: Transaction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ControlKind {
    /// A silent host loses its right to write, and to thaw.
    Fence,
    Place,
    /// Moves a VM to another host, because nothing of it runs on its current one.
    Replace,
    /// Moves a VM to another host, because its current one gave it up.
    Retry,
    /// Moves a VM to another host, because it was leased and its current host was fenced.
    Failover,
    /// Adds or gives up a copy of a VM's disks.
    Copies,
    /// Begins the migration of a VM whose host is drained or shut down, or ends the time for that.
    Drain,
    Balance,
    Forget,
    FinishOperation,
    NoteWaiting,
    CollectGarbage,
}

impl ControlKind {
    pub const fn word(self) -> &'static str {
        match self {
            ControlKind::Fence => "fence",
            ControlKind::Failover => "failover",
            ControlKind::Place => "place",
            ControlKind::Replace => "relocate",
            ControlKind::Retry => "retry-elsewhere",
            ControlKind::Copies => "copies",
            ControlKind::Drain => "drain",
            ControlKind::Balance => "balance",
            ControlKind::Forget => "forget",
            ControlKind::FinishOperation => "finish",
            ControlKind::NoteWaiting => WAIT,
            ControlKind::CollectGarbage => "collect",
        }
    }
}

/// What is to be done now. `now_ms` is the wall clock, for deadlines and pauses.
pub fn plan(view: &ClusterView, heard: &Heard, now_ms: u64) -> Vec<ControlAction> {
    let mut planning = Planning::of(view, heard, now_ms);
    planning.fence_silent();
    planning.forget_deleted();
    planning.end_migrations();
    planning.finish_operations();
    planning.finish_orphans();
    planning.fail_over();
    planning.place_all();
    planning.move_stopped();
    planning.keep_copies();
    planning.begin_migration();
    planning.collect_garbage();
    planning.actions
}

/// A plan in the making.
struct Planning<'a> {
    view: &'a ClusterView,
    heard: &'a Heard,
    now_ms: u64,
    /// The open operations of each VM, oldest first.
    open: BTreeMap<VmId, Vec<&'a Stored<Operation>>>,
    /// The newest decision about each VM.
    newest: BTreeMap<VmId, &'a Decision>,
    loads: Loads,
    roll: Roll<'a>,
    /// Operations that an action of this plan writes already.
    touched: BTreeSet<OperationId>,
    /// How many VMs were found to wait for something.
    waiting: usize,
    actions: Vec<ControlAction>,
}

impl<'a> Planning<'a> {
    fn of(view: &'a ClusterView, heard: &'a Heard, now_ms: u64) -> Self {
        let mut open = BTreeMap::<VmId, Vec<&Stored<Operation>>>::new();
        for operation in view.operations.values().filter(|operation| !operation.value.is_ended()) {
            if let Some((vm, _)) = operation.value.lifecycle() {
                open.entry(vm).or_default().push(operation);
            }
        }
        for operations in open.values_mut() {
            operations.sort_by_key(|operation| (operation.value.created_at_ms, operation.value.id));
        }
        let about = |decision: &'a Stored<Decision>| Some((decision.value.vm?, &decision.value));
        Self {
            view,
            heard,
            now_ms,
            open,
            newest: view.decisions.values().filter_map(about).collect(),
            loads: Loads::of(view),
            roll: Roll::of(view, heard),
            touched: BTreeSet::new(),
            waiting: 0,
            actions: Vec::new(),
        }
    }

    fn act(&mut self, kind: ControlKind, vm: Option<VmId>, change: Transaction) {
        self.actions.push(ControlAction { kind, vm, change });
    }

    fn decision(&self, kind: ControlKind, vm: VmId, host: Option<HostId>, text: String) -> Decision {
        Decision {
            at_ms: self.now_ms,
            kind: kind.word().to_owned(),
            vm: Some(vm),
            host,
            text,
            evidence: Vec::new(),
        }
    }

    /// The operations that wait for this VM to start, and that this plan has not touched yet: as many as one
    /// transaction takes.
    fn starts_of(&self, vm: VmId) -> Vec<&'a Stored<Operation>> {
        let open = self.open.get(&vm).into_iter().flatten().copied();
        open.filter(|operation| {
            operation.value.is(OperationKind::starts_vm) && !self.touched.contains(&operation.value.id)
        })
        .take(OPERATIONS_AT_ONCE)
        .collect()
    }

    /// Whether a host is carrying out an order for this VM.
    fn is_being_ordered(&self, vm: VmId) -> bool {
        let mut open = self.open.get(&vm).into_iter().flatten();
        open.any(|operation| operation.value.is(OperationKind::is_order) && operation.value.runner.is_some())
    }
}

/// The record of a VM that exists and was not deleted.
fn living(vm: &VmView) -> Option<&Stored<VmRecord>> {
    vm.record.as_ref().filter(|record| !record.value.is_deleted())
}

fn is_wanted_on(record: &VmRecord) -> bool {
    record.power() == PowerWanted::On && !record.is_deleted()
}

#[cfg(test)]
mod tests;

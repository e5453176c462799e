//! Records why a VM waits: in its open operations, and as a decision.
//!
//! The reasons contain numbers that change with every event on the hosts, so updates are rate-limited.

use std::collections::BTreeMap;

use plasmavmc_types::{Operation, VmId};

use super::{ControlActionKind, ControlPlanner};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::values::WAIT_DECISION_KIND;
use crate::view::{ClusterView, HeartbeatAges, Stored, VmView};

/// How many waiting VMs, in boot order, get a decision that says why they wait. Only a limited number of decisions is
/// kept: with more, each new one would evict another, which would be rewritten, forever. For the other VMs, the reason
/// is computed on request.
pub const MAX_WAIT_DECISIONS: usize = 500;
/// The minimum time between two updates of an operation's step.
const STEP_INTERVAL_MS: u64 = 1000;
/// The minimum time between two decisions with different numbers.
const DECISION_INTERVAL_MS: u64 = 60_000;

/// What the controller does about a VM that should run and does not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartPlan {
    /// It places the VM now.
    Moves,
    /// The reason of the rule that decided to wait.
    Waits(String),
}

/// Runs the rules that place VMs, and writes nothing. The recorded reasons would not do: they may be a minute old.
pub fn start_plans(view: &ClusterView, heartbeat_ages: &HeartbeatAges, now_ms: u64) -> BTreeMap<VmId, StartPlan> {
    let mut planner = ControlPlanner::new(view, heartbeat_ages, now_ms);
    planner.place_vms();
    let written = planner.actions.iter().flat_map(|action| &action.change.puts);
    let moves = written.filter_map(|entry| match entry {
        Entry::Placement(vm, _) if view.vms.get(vm)?.is_desired_on() => Some((*vm, StartPlan::Moves)),
        _ => None,
    });
    let waits = planner.waiting.iter();
    let waits = waits.map(|(vm, why)| (*vm, StartPlan::Waits(why.clone())));
    waits.chain(moves).collect()
}

impl ControlPlanner<'_> {
    pub(super) fn record_waiting(&mut self, id: VmId, vm: &VmView, text: String, evidence: Vec<String>) {
        self.waiting.entry(id).or_insert_with(|| text.clone());
        let is_recorded = self.waiting.len() <= MAX_WAIT_DECISIONS;
        let newest = self
            .latest_decisions
            .get(&id)
            .filter(|decision| decision.kind == WAIT_DECISION_KIND);
        let decides = is_recorded
            && newest.is_none_or(|decision| {
                decision.text != text && self.now_ms.saturating_sub(decision.at_ms) >= DECISION_INTERVAL_MS
            });
        let is_first = is_recorded && newest.is_none();
        let is_due = |operation: &&Stored<Operation>| {
            let operation = &operation.value;
            let is_throttled = self.now_ms.saturating_sub(operation.updated_at_ms) < STEP_INTERVAL_MS;
            operation.step != text && (is_first || operation.step.is_empty() || !is_throttled)
        };
        let due: Vec<_> = self.open_start_operations(id).into_iter().filter(is_due).collect();
        if due.is_empty() && !decides {
            return;
        }
        let mut change = Transaction::new()
            .expect_unchanged(Key::VmRecord(id), vm.record.as_ref())
            .expect_unchanged(Key::Placement(id), vm.placement.as_ref());
        for operation in due {
            change = change.advance_operation(operation, operation.value.state.clone(), &text, self.now_ms);
            self.touched.insert(operation.value.id);
        }
        if decides {
            let mut decision = self.new_decision(ControlActionKind::RecordWaiting, id, None, text);
            decision.evidence = self.vm_evidence(vm);
            decision.evidence.extend(evidence);
            change = change.with_decision(decision);
        }
        self.push_action(ControlActionKind::RecordWaiting, Some(id), change);
    }
}

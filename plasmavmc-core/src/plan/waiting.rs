//! Records why a VM waits: in its open operations, and as a decision.
//!
//! The reasons contain numbers that change with every event on the hosts, so updates are rate-limited.

use plasmavmc_types::{Operation, VmId};

use super::{ControlActionKind, ControlPlanner};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::values::WAIT_DECISION_KIND;
use crate::view::{Stored, VmView};

/// How many waiting VMs, in boot order, get a decision that says why they wait. Only a limited number of decisions is
/// kept: with more, each new one would evict another, which would be rewritten, forever. For the other VMs, the reason
/// is computed on request.
pub const MAX_WAIT_DECISIONS: usize = 500;
/// The minimum time between two updates of an operation's step.
const STEP_INTERVAL_MS: u64 = 1000;
/// The minimum time between two decisions with different numbers.
const DECISION_INTERVAL_MS: u64 = 60_000;

impl ControlPlanner<'_> {
    pub(super) fn record_waiting(&mut self, id: VmId, vm: &VmView, text: String, evidence: Vec<String>) {
        self.waiting += 1;
        let is_recorded = self.waiting <= MAX_WAIT_DECISIONS;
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

//! Ends the session of a host that has been silent for too long. Only then may its leased VMs start elsewhere.

use plasmavmc_types::Decision;

use super::{ControlActionKind, ControlPlanner};
use crate::failover::liveness::{FenceStep, decide_fencing};
use crate::leases::ending::EndingStep;
use crate::stored::Entry;
use crate::transaction::Transaction;
use crate::vms::visible::format_duration;

impl ControlPlanner<'_> {
    pub(super) fn fence_silent_hosts(&mut self) {
        for next in decide_fencing(self.view, self.heartbeat_ages, self.now_ms) {
            match next.step.clone() {
                EndingStep::Close(change) | EndingStep::TakeBack(change) => {
                    self.push_action(ControlActionKind::Closing, None, change);
                }
                EndingStep::End(change) => self.fence(&next, change),
            }
        }
    }

    fn fence(&mut self, overdue: &FenceStep, ending: Transaction) {
        let host = overdue.host;
        let Some(session) = self.view.hosts.get(&host).and_then(|it| it.session.as_ref()) else {
            return;
        };
        let fenced = session.value.fenced();
        let name = self.view.host_name(host);
        let silent = format_duration(overdue.silent_for_ms);
        let failover_after = format_duration(overdue.timeout_ms);
        let gapless = format_duration(self.heartbeat_ages.voters.gapless_for_ms.unwrap_or(0));
        let decision = Decision {
            at_ms: self.now_ms,
            kind: ControlActionKind::Fence.as_str().to_owned(),
            vm: None,
            host: Some(host),
            text: format!("host {name} sent no heartbeat for {silent}: its HA VMs can fail over"),
            evidence: vec![
                self.host_evidence(host),
                format!("failover timeout: {failover_after} (from its stored terms and the cluster timings)"),
                format!("a quorum of the voters grants it no lease any more, and has answered for {gapless}"),
            ],
        };
        let change = ending.put(Entry::Session(host, fenced)).with_decision(decision);
        self.push_action(ControlActionKind::Fence, None, change);
    }
}

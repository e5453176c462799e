//! Ends the session of a host that has been silent for too long. Only then may its leased VMs start elsewhere.
//!
//! The transaction compares the heartbeat that was seen last. So a host that sends heartbeats in time is not fenced,
//! whatever the controller believed, and a host that is fenced knows that its lease ended long before.

use plasmavmc_types::Decision;

use super::{ControlActionKind, ControlPlanner};
use crate::failover::liveness::{FenceDecision, OverdueHost, decide_fencing};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::vms::visible::format_duration;

impl ControlPlanner<'_> {
    pub(super) fn fence_silent_hosts(&mut self) {
        let FenceDecision::Fence(overdue) = decide_fencing(self.view, self.heartbeat_ages, self.now_ms) else {
            return;
        };
        for overdue in overdue {
            self.fence(overdue);
        }
    }

    fn fence(&mut self, overdue: OverdueHost) {
        let host = overdue.host;
        let Some(host_view) = self.view.hosts.get(&host) else {
            return;
        };
        let Some(session) = &host_view.session else { return };
        let name = self.view.host_name(host);
        let silent = format_duration(overdue.silent_for_ms);
        let failover_after = format_duration(overdue.timeout_ms);
        let text = format!("host {name} sent no heartbeat for {silent}: its HA VMs can fail over");
        let contact = &self.heartbeat_ages.contact;
        let decision = Decision {
            at_ms: self.now_ms,
            kind: ControlActionKind::Fence.as_str().to_owned(),
            vm: None,
            host: Some(host),
            text,
            evidence: vec![
                self.host_evidence(host),
                format!("failover timeout: {failover_after} (from its last heartbeat and the cluster timings)"),
                format!(
                    "a quorum confirmed this leader {} ago; commits uninterrupted for {}",
                    format_duration(contact.quorum_age_ms.unwrap_or_default()),
                    format_duration(contact.gapless_for_ms)
                ),
            ],
        };
        let change = Transaction::new()
            .expect(Key::Session(host), session.revision)
            .expect_unchanged(Key::Heartbeat(host), host_view.heartbeat.as_ref())
            .put(Entry::Session(host, session.value.fenced()))
            .with_decision(decision);
        self.push_action(ControlActionKind::Fence, None, change);
    }
}

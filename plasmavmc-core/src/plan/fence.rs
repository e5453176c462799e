//! Ends the session of a host that has been silent for too long. Only then may its leased VMs start elsewhere.
//!
//! The transaction compares the heartbeat that was seen last. So a host that sends heartbeats in time is not fenced,
//! whatever the controller believed, and a host that is fenced knows that its lease ended long before.

use plasmavmc_types::Decision;

use super::{ControlKind, Planning};
use crate::failover::liveness::{Judgement, Overdue, judge};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::vms::visible::seconds;

impl Planning<'_> {
    pub(super) fn fence_silent(&mut self) {
        let Judgement::Fence(overdue) = judge(self.view, self.heard, self.now_ms) else {
            return;
        };
        for overdue in overdue {
            self.fence(overdue);
        }
    }

    fn fence(&mut self, overdue: Overdue) {
        let host = overdue.host;
        let Some(known) = self.view.hosts.get(&host) else {
            return;
        };
        let Some(session) = &known.session else { return };
        let name = self.view.host_name(host);
        let silent = seconds(overdue.silent_for_ms);
        let failover_after = seconds(overdue.patience_ms);
        let text = format!("host {name} sent no heartbeat for {silent}: its HA VMs can fail over");
        let contact = &self.heard.contact;
        let decision = Decision {
            at_ms: self.now_ms,
            kind: ControlKind::Fence.word().to_owned(),
            vm: None,
            host: Some(host),
            text,
            evidence: vec![
                self.facts_of_host(host),
                format!(
                    "failover timeout: {failover_after} (from its last heartbeat and the cluster \
                     timings)"
                ),
                format!(
                    "a quorum confirmed this leader {} ago; commits uninterrupted for {}",
                    seconds(contact.quorum_ago_ms.unwrap_or_default()),
                    seconds(contact.flowing_for_ms)
                ),
            ],
        };
        let change = Transaction::new()
            .expect(Key::Session(host), session.revision)
            .expect_seen(Key::Heartbeat(host), known.heartbeat.as_ref())
            .put(Entry::Session(host, session.value.fenced()))
            .because(decision);
        self.act(ControlKind::Fence, None, change);
    }
}

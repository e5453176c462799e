//! The three steps that end an open session. The leader takes them to fence a host, and a host after its reboot.
//!
//! ```text
//!   open --a quorum has not heard it--> closing --a quorum has applied that, and its grants have run out--> ended
//!     ^                                    |
//!     +-- a voter has heard it after all --+
//! ```
//! The first step only avoids needless fences. What makes the last one safe is that each quorum that could grant a lease
//! includes a voter that no longer does, and whose last grant has run out.
//!
//! Must never: end a session on answers about another closing, another set of voters or other terms; take a closing back
//! because an answer is missing.

use plasmavmc_types::{Closing, HostId};

use crate::quorum::{SessionReport, VoterReports};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::HostView;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndingStep {
    Close(Transaction),
    TakeBack(Transaction),
    /// Whoever ends the session adds what takes its place.
    End(Transaction),
}

/// What the voters say about the open session of this host.
pub fn report_on<'a>(id: HostId, host: &HostView, reports: &'a VoterReports) -> Option<&'a SessionReport> {
    let session = host.session.as_ref().filter(|session| session.value.is_open())?;
    let report = reports.sessions.get(&id)?;
    (report.session == session.revision).then_some(report)
}

/// The next step for a session that is to end once it has been silent for `timeout_ms`.
pub fn next_step(id: HostId, host: &HostView, report: &SessionReport, timeout_ms: u64) -> Option<EndingStep> {
    let session = host.session.as_ref()?;
    let is_silent = report.silent_ms >= Some(timeout_ms);
    let unchanged = Transaction::new()
        .expect(Key::Session(id), session.revision)
        .expect_unchanged(Key::Closing(id), host.closing.as_ref());
    let Some(closing) = &host.closing else {
        let closing = Closing {
            epoch: session.value.epoch,
        };
        return is_silent.then(|| EndingStep::Close(unchanged.put(Entry::Closing(id, closing))));
    };
    let without_closing = unchanged.delete(Key::Closing(id));
    if !is_silent {
        let was_heard = report.heard_ms.is_some_and(|heard_ms| heard_ms < timeout_ms);
        return was_heard.then_some(EndingStep::TakeBack(without_closing));
    }
    let (voters, run_out) = report.run_out?;
    let heartbeat = host.heartbeat.as_ref()?;
    if run_out.closing != closing.revision || run_out.failover_ms != heartbeat.value.failover_ms {
        return None;
    }
    let end = without_closing
        .expect(Key::Heartbeat(id), heartbeat.revision)
        .expect_voters(voters);
    Some(EndingStep::End(end))
}

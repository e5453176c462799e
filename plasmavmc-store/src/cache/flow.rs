//! Whether commits arrive. A missing heartbeat means nothing for a time in which no commit could arrive.
//!
//! A member that starts first lists what is on its own disk, and then replays what was committed before it started.
//! Heartbeats among that look new, though their hosts may have lost power together with everything else. So listening
//! begins later: at a revision that a linearizable read by this process has returned, once the view shows it. It
//! includes everything that was committed before the read was requested. Nothing older can be committed later, either:
//! entries that were accepted in an earlier term are committed or lost before the first such read of a term is
//! answered. So a heartbeat with a higher revision was committed during the lifetime of this process, whichever way it
//! arrived.

use chainfire::kv::Revision;
use plasmavmc_core::failover::liveness::max_commit_gap_ms;
use plasmavmc_core::view::ObserverConnectivity;
use plasmavmc_types::Timings;
use tokio::time::Instant;

use crate::clock::millis;

/// When commits arrived, by this server's own clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CommitArrivals {
    /// When this process began to receive commits as they happen, and the revision that the view showed then.
    listening_since: Option<(Instant, Revision)>,
    /// The time of the first commit after the last gap.
    gapless_since: Option<Instant>,
    last: Option<Instant>,
}

impl CommitArrivals {
    /// Everything was listed. The arrival times of changes since the previous listing are unknown.
    pub fn record_listing(&mut self, now: Instant) {
        self.gapless_since = Some(now);
        self.last = Some(now);
    }

    /// The view shows everything that was committed before this process started: `revision` includes it.
    pub fn start_listening(&mut self, now: Instant, revision: Revision) {
        self.listening_since.get_or_insert((now, revision));
    }

    /// Everything above this revision was committed during the lifetime of this process.
    pub fn listening_revision(&self) -> Option<Revision> {
        self.listening_since.map(|(_, revision)| revision)
    }

    /// A commit arrived.
    pub fn record_commit(&mut self, now: Instant, timings: &Timings) {
        if self.has_commit_gap(now, timings) {
            self.gapless_since = Some(now);
        }
        self.last = Some(now);
    }

    pub fn observer_contact(&self, now: Instant, timings: &Timings) -> ObserverConnectivity {
        let since = |at: Option<Instant>| at.map_or(0, |at| millis(now.saturating_duration_since(at)));
        ObserverConnectivity {
            quorum_age_ms: None,
            gapless_for_ms: if self.has_commit_gap(now, timings) {
                0
            } else {
                since(self.gapless_since)
            },
            listening_for_ms: since(self.listening_since.map(|(at, _)| at)),
            listening_since_revision: self.listening_revision(),
        }
    }

    fn has_commit_gap(&self, now: Instant, timings: &Timings) -> bool {
        self.last
            .is_none_or(|last| millis(now.saturating_duration_since(last)) > max_commit_gap_ms(timings))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_gap_begins_the_flow_anew_and_the_listening_goes_on() {
        let (timings, start) = (Timings::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let mut flow = CommitArrivals::default();
        assert_eq!(flow.observer_contact(at(0), &timings), ObserverConnectivity::default());
        flow.record_listing(at(0));
        assert_eq!(flow.observer_contact(at(500), &timings).listening_since_revision, None);
        assert_eq!(flow.observer_contact(at(500), &timings).listening_for_ms, 0);
        flow.start_listening(at(0), 7);
        for ms in [1000, 2000, 4000] {
            flow.record_commit(at(ms), &timings);
        }
        let contact = flow.observer_contact(at(5000), &timings);
        assert_eq!((contact.gapless_for_ms, contact.listening_for_ms), (5000, 5000));
        assert_eq!(
            flow.observer_contact(at(6001), &timings).gapless_for_ms,
            0,
            "none came lately"
        );
        flow.record_commit(at(6001), &timings);
        let contact = flow.observer_contact(at(7000), &timings);
        assert_eq!((contact.gapless_for_ms, contact.listening_for_ms), (999, 7000));
        flow.record_listing(at(7000));
        flow.start_listening(at(7000), 9);
        let contact = flow.observer_contact(at(8000), &timings);
        assert_eq!(
            (contact.listening_for_ms, contact.listening_since_revision),
            (8000, Some(7))
        );
    }
}

//! The terms of a lease: how long a host may let leased VMs execute, and when it may be fenced.
//!
//! A renewal names its terms, and a voter remembers them. But a voter that has just started, or has just got its vote,
//! cannot know what was granted before. It waits for the *stored* terms instead, which are in the host's heartbeat. So
//! those are an upper bound of all leases, whenever the timings of the cluster change:
//!
//! ```text
//!   longer timings    the host stores the longer terms ------------------------------> and only then asks for them
//!   shorter timings   the host asks for the shorter terms --> all longer leases end --> and only then it stores them
//! ```
//! [`crate::leases`] keeps these rules.
//!
//! Must never: judge a host only by the current timings.

use plasmavmc_types::{Heartbeat, Timings};
use serde::{Deserialize, Serialize};

use crate::view::{ClusterView, HostView};

/// The additional delay of a guard that has no scheduling priority, or whose memory may be swapped out.
const GUARD_LATENCY_MS: u64 = 2000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    /// How long after the sending of a renewal, by the clock of its host, leased VMs may execute there.
    pub lease_ms: u64,
    /// How long after its arrival, by the clock of a voter, the host may be fenced. Terms are longer if this is.
    pub failover_ms: u64,
}

impl LeaseTerms {
    pub fn from_timings(timings: &Timings) -> Self {
        Self {
            lease_ms: timings.freeze_after_ms,
            failover_ms: timings.failover_after_ms,
        }
    }

    pub fn from_heartbeat(heartbeat: &Heartbeat) -> Self {
        Self {
            lease_ms: heartbeat.lease_ms,
            failover_ms: heartbeat.failover_ms,
        }
    }

    /// How long after the sending of a renewal the guard has to freeze. A guard that may be late begins earlier, as far as
    /// the time between freezing and fencing does not cover its delay.
    pub fn deadline_ms(self, is_guard_timely: bool) -> u64 {
        let lateness_ms = if is_guard_timely { 0 } else { GUARD_LATENCY_MS };
        let needed_ms = Timings::min_failover_ms(self.lease_ms) + lateness_ms;
        let lacking_ms = needed_ms.saturating_sub(self.failover_ms);
        self.lease_ms.saturating_sub(lacking_ms)
    }
}

impl HostView {
    pub fn stored_terms(&self) -> Option<LeaseTerms> {
        Some(LeaseTerms::from_heartbeat(&self.heartbeat.as_ref()?.value))
    }
}

/// How long a host must be silent before it is fenced.
pub fn fence_timeout_ms(timings: &Timings, host: &HostView) -> u64 {
    let stored_ms = host.stored_terms().map_or(0, |terms| terms.failover_ms);
    stored_ms.max(timings.failover_after_ms)
}

/// For how long after its last renewal a host lets leased VMs execute, at most.
pub fn lease_ms(view: &ClusterView, host: &HostView) -> u64 {
    let stored = host.stored_terms();
    stored.map_or(view.timings().freeze_after_ms, |terms| terms.lease_ms)
}

/// Whether a host has stored other terms than those of the current timings.
pub fn has_outdated_terms(view: &ClusterView, host: &HostView) -> bool {
    let current = LeaseTerms::from_timings(&view.timings());
    host.stored_terms().is_some_and(|terms| terms != current)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{Cluster, host_id};

    #[test]
    fn a_host_is_judged_by_its_stored_terms_or_by_the_timings_whichever_is_longer() {
        for (lease_ms, failover_ms, timeout_ms, is_outdated) in [
            (4000, 6000, 6000, false),
            (16_000, 24_000, 24_000, true),
            (2000, 3000, 6000, true),
        ] {
            let cluster = Cluster::default().with_host(1, |it| (it.lease_ms, it.failover_ms) = (lease_ms, failover_ms));
            let (view, host) = (&cluster.view, &cluster.view.hosts[&host_id(1)]);
            assert_eq!(fence_timeout_ms(&view.timings(), host), timeout_ms);
            assert_eq!(super::lease_ms(view, host), lease_ms);
            assert_eq!(has_outdated_terms(view, host), is_outdated);
        }
        assert_eq!(fence_timeout_ms(&Timings::default(), &HostView::default()), 6000);
    }

    #[test]
    fn a_guard_that_may_be_late_is_told_to_be_early() {
        let deadlines = |lease_ms, failover_ms| {
            let terms = LeaseTerms { lease_ms, failover_ms };
            [true, false].map(|is_timely| terms.deadline_ms(is_timely))
        };
        assert_eq!(deadlines(4000, 6000), [4000, 3000]);
        assert_eq!(deadlines(4000, 5000), [4000, 2000]);
        assert_eq!(deadlines(4000, 7000), [4000, 4000]);
        assert_eq!(deadlines(20_000, 25_000), [20_000, 18_000]);
    }
}

//! The terms of a heartbeat: how long its host may let leased VMs execute, and when the host may be fenced. Each
//! heartbeat contains them, so that the timings of a cluster can be changed while it runs.
//!
//! ```text
//!   the host's clock       A sent, under the old timings        B sent, under shorter ones
//!   ----------------------|-----------------------------------|--------------------------------------------> time
//!   granted by A           <------------- lease of A ------------------------> <-- margin -->|
//!   B, if nothing is left                                      <- lease -> <- margin ->|     |
//!   what B says                                                <- the later of both ------->|
//! ```
//! # Why no fence happens before the end of the lease and the margin, however old any view of the timings is
//!
//! 1. *Every deadline comes from a heartbeat.* A host's guard enforces the latest `sent + lease` of the heartbeats that
//!    counted. For each heartbeat the timings are read once, both for its terms and for the deadline. Timings that pass
//!    their check leave a margin between the lease and the fence.
//! 2. *A heartbeat covers all earlier ones.* Within a session a deadline never moves closer, so a heartbeat under
//!    shorter timings does not take back what an earlier one granted. Taking it back would not be safe: the heartbeat
//!    may be stored while its response is lost, and then the leader uses its terms while the host uses those of the one
//!    before. Therefore [`GrantedDeadlines::next_lease_terms`] returns the later of both. When a host sends a heartbeat, it knows
//!    everything that it was granted, because it accepts a response only before it sends the next heartbeat. A server
//!    that restarts in the same session reads the stored heartbeat, which covers everything before it, and counts from
//!    the time of reading, which is later than the sending ([`GrantedDeadlines::from_stored_terms`]). A response that was still on its
//!    way to the earlier process is lost.
//! 3. *The leader uses the heartbeat that its fence compares.* It waits at least as long as that heartbeat says, from
//!    the time when it applied the heartbeat, which is after the sending. The fencing transaction compares that
//!    heartbeat. If a later one is stored, the fence fails; if none is, then by 2 nothing was granted beyond it.
//!
//! So neither the leader's nor the host's view of the timings matters: the current timings can only make the leader
//! wait longer. A new session begins with nothing granted: it is opened after a fence, which came after the deadline,
//! or by another boot, whose guard has no deadline.
//!
//! Longer timings apply to the leader at once. Shorter timings apply to a host with its first heartbeat that contains
//! them, or once the leases of its earlier heartbeats have ended, if that is later.
//!
//! Must never: judge a host only by the current timings; put less into a heartbeat than was granted already.

use plasmavmc_types::{Heartbeat, Timings};

use crate::view::{ClusterView, HostView};

/// What a heartbeat says about the lease and the fencing of its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseTerms {
    /// How long after the sending, by the clock of its host, leased VMs may execute there.
    pub lease_ms: u64,
    /// How long after the heartbeat was received, by any clock, its host may be fenced.
    pub failover_ms: u64,
}

impl LeaseTerms {
    /// The terms for a host that was granted nothing before.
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
}

/// The latest deadlines that a host's heartbeats have granted it, by its own clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GrantedDeadlines {
    runs_until_ms: u64,
    fenced_from_ms: u64,
}

impl GrantedDeadlines {
    /// What an earlier process of the same session may have been granted, as the stored heartbeat says.
    pub fn from_stored_terms(stored: LeaseTerms, now_ms: u64) -> Self {
        let mut granted = Self::default();
        granted.record_grant(now_ms, stored);
        granted
    }

    /// The terms for a heartbeat that is sent now: no less than what is left of earlier grants.
    pub fn next_lease_terms(&self, timings: &Timings, now_ms: u64) -> LeaseTerms {
        let own = LeaseTerms::from_timings(timings);
        LeaseTerms {
            lease_ms: own.lease_ms.max(self.runs_until_ms.saturating_sub(now_ms)),
            failover_ms: own.failover_ms.max(self.fenced_from_ms.saturating_sub(now_ms)),
        }
    }

    /// Records that a heartbeat with these terms was committed.
    pub fn record_grant(&mut self, sent_ms: u64, terms: LeaseTerms) {
        let until = |ms: u64| sent_ms.saturating_add(ms);
        self.runs_until_ms = self.runs_until_ms.max(until(terms.lease_ms));
        self.fenced_from_ms = self.fenced_from_ms.max(until(terms.failover_ms));
    }
}

/// How long a host must be silent before it is fenced.
pub fn fence_timeout_ms(view: &ClusterView, host: &HostView) -> u64 {
    let announced = host
        .heartbeat
        .as_ref()
        .map(|heartbeat| LeaseTerms::from_heartbeat(&heartbeat.value).failover_ms);
    announced.unwrap_or_default().max(view.timings().failover_after_ms)
}

/// For how long after its last heartbeat a host lets leased VMs execute, at most.
pub fn lease_ms(view: &ClusterView, host: &HostView) -> u64 {
    let announced = host.heartbeat.as_ref().map(|heartbeat| heartbeat.value.lease_ms);
    announced.unwrap_or(view.timings().freeze_after_ms)
}

/// Whether the last heartbeat of a host was sent under other terms than the current ones.
pub fn has_outdated_terms(view: &ClusterView, host: &HostView) -> bool {
    let heartbeat = host.heartbeat.as_ref().map(|heartbeat| &heartbeat.value);
    heartbeat
        .is_some_and(|heartbeat| LeaseTerms::from_heartbeat(heartbeat) != LeaseTerms::from_timings(&view.timings()))
}

#[cfg(test)]
mod tests;

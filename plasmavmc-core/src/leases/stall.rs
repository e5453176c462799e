//! A host can have a lease although it is of no use to the store: its disk hangs, or only its datagrams get through.
//! It then starts no VM and reports nothing. So it falls silent, and is fenced like a dead one.
//!
//! That restarts its VMs, which a short stall is not worth, and it helps only while the store works for the others. So
//! only the time counts in which the host waits *and* the store commits. An idle store would not show that, so the hosts
//! that vote write heartbeats more often while any host waits. If all did, a store that is slow would get the most work.
//!
//! Must never: fall silent while the store commits nowhere.

use plasmavmc_types::Timings;

/// A host falls silent when it has waited this long.
const MAX_STALL_MS: u64 = 30_000;

/// How often the voters write a heartbeat while a host waits. A wait that is shorter does not count.
pub fn probe_interval_ms(timings: &Timings) -> u64 {
    2 * timings.heartbeat_ms
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Stall {
    /// Since when a voter is known to be ahead of a view that has not changed.
    behind_since_ms: Option<u64>,
    /// Since when the heartbeats of this host get no answer.
    pub write_waits_since_ms: Option<u64>,
    /// The highest revision of any voter, and when it was first seen.
    store_revision: u64,
    advanced_at_ms: u64,
    /// For how long the store has committed while this host waited.
    lasted_ms: u64,
}

impl Stall {
    pub fn on_view_advanced(&mut self) {
        self.behind_since_ms = None;
    }

    pub fn on_voter_revision(&mut self, revision: u64, view_revision: u64, timings: &Timings, now_ms: u64) {
        if revision > view_revision {
            self.behind_since_ms.get_or_insert(now_ms);
        }
        if !self.is_waiting(timings, now_ms) {
            self.lasted_ms = 0;
        }
        if revision <= self.store_revision {
            return;
        }
        if self.is_waiting(timings, now_ms) {
            let pause_ms = now_ms.saturating_sub(self.advanced_at_ms);
            self.lasted_ms += pause_ms.min(2 * probe_interval_ms(timings));
        }
        self.store_revision = revision;
        self.advanced_at_ms = now_ms;
    }

    pub fn is_waiting(&self, timings: &Timings, now_ms: u64) -> bool {
        let mut waits = self.behind_since_ms.into_iter().chain(self.write_waits_since_ms);
        waits.any(|since_ms| now_ms >= since_ms + probe_interval_ms(timings))
    }

    /// Whether the store has committed for a while without this host.
    pub fn is_left_behind(&self, timings: &Timings, now_ms: u64) -> bool {
        self.is_waiting(timings, now_ms) && self.lasted_ms >= probe_interval_ms(timings)
    }

    pub fn has_lasted_too_long(&self, timings: &Timings, now_ms: u64) -> bool {
        self.is_waiting(timings, now_ms) && self.lasted_ms >= MAX_STALL_MS.max(timings.failover_after_ms)
    }

    /// If the store has stopped meanwhile, no fence can come, and the VMs are better off here.
    pub fn calls_for_silence(&self, timings: &Timings, now_ms: u64) -> bool {
        let store_works = now_ms < self.advanced_at_ms + 2 * timings.failover_after_ms;
        self.has_lasted_too_long(timings, now_ms) && store_works
    }
}

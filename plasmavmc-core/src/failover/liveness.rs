//! Decides which silent hosts the leader fences.
//!
//! ```text
//!   silent for failover_after --> overdue --+--> the three steps of `leases::ending`
//!                                           |
//!            held back: --------------------+
//!              after a cold start (no voter that answers has heard the host since its own start) it gets time to boot
//!              after a gap in which no quorum has answered, it gets as long as the gap has lasted
//!              most hosts seem to be gone at once: the leader waits one heartbeat longer
//! ```
//! These checks do not prevent a VM from running twice. The guards do that, together with the three steps. The checks
//! prevent a rebooting network switch from looking like the failure of hosts.
//!
//! Must never: treat a silent host as dead while nobody could hear it.

use plasmavmc_types::HostId;

use crate::leases::ending::{self, EndingStep};
use crate::quorum::{SessionReport, VoterReports};
use crate::terms;
use crate::view::{ClusterView, HeartbeatAges, HostView};

/// The timeout for a host that no voter has heard since its own start: the whole cluster may have lost power, and some
/// machines take minutes to start.
pub const BOOT_GRACE_MS: u64 = 180_000;
/// After a gap, a quorum must have answered for at least this long before a host is fenced.
const MIN_GAPLESS_MS: u64 = 2500;
/// A host that is late after a gap is waited for at most this long. The ports of a switch come up one by one.
pub const MAX_LATE_MS: u64 = 60_000;
/// Fences within this time count together.
const FENCE_WINDOW_MS: u64 = 10_000;
/// The kind of a decision to fence.
pub const FENCE_DECISION_KIND: &str = "fence";

/// The next step of a fence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceStep {
    pub host: HostId,
    pub step: EndingStep,
    pub silent_for_ms: u64,
    /// How long this host must be silent before it may be fenced.
    pub timeout_ms: u64,
}

/// What is to be done now about silent hosts.
pub fn decide_fencing(view: &ClusterView, heartbeat_ages: &HeartbeatAges, now_ms: u64) -> Vec<FenceStep> {
    if heartbeat_ages.leading_for_ms.is_none() {
        return Vec::new();
    }
    let reports = &heartbeat_ages.voters;
    let hosts = view.hosts.iter();
    let mut steps: Vec<FenceStep> = hosts
        .filter_map(|(id, host)| next_step(view, *id, host, reports))
        .collect();
    // If there is only one host, no other could take over its VMs.
    let has_other_host = view.hosts.values().filter(|host| !host.is_witness()).count() > 1;
    let overdue = steps.iter().filter(|it| !matches!(it.step, EndingStep::TakeBack(_)));
    let gone = overdue.count() + recent_fence_count(view, now_ms);
    let open = view.hosts.keys().filter_map(|host| view.open_session_epoch(*host));
    let are_most_gone = gone * 2 > open.count().max(2);
    let extra_ms = if are_most_gone { view.timings().heartbeat_ms } else { 0 };
    let may_begin = |it: &FenceStep| {
        has_other_host && it.silent_for_ms >= it.timeout_ms + extra_ms && has_had_time(it.silent_for_ms, reports)
    };
    // A host gets no lease while it is closing, so what has begun is not held back.
    steps.retain(|it| !matches!(it.step, EndingStep::Close(_)) || may_begin(it));
    steps
}

fn next_step(view: &ClusterView, id: HostId, host: &HostView, reports: &VoterReports) -> Option<FenceStep> {
    let report = ending::report_on(id, host, reports)?;
    let timeout_ms = timeout_ms(view, host, report);
    Some(FenceStep {
        host: id,
        step: ending::next_step(id, host, report, timeout_ms)?,
        silent_for_ms: report.silent_ms.unwrap_or(0),
        timeout_ms,
    })
}

fn timeout_ms(view: &ClusterView, host: &HostView, report: &SessionReport) -> u64 {
    let failover_ms = terms::fence_timeout_ms(&view.timings(), host);
    if report.heard_ms.is_none() {
        return failover_ms.max(BOOT_GRACE_MS);
    }
    failover_ms
}

/// Whether a host has had time to be heard since the last gap. Its leased VMs are frozen, so waiting for it is safe.
fn has_had_time(silent_for_ms: u64, reports: &VoterReports) -> bool {
    let Some(gapless_ms) = reports.gapless_for_ms else {
        return false;
    };
    gapless_ms >= time_after_gap_ms(silent_for_ms, gapless_ms, reports)
}

fn time_after_gap_ms(silent_for_ms: u64, gapless_ms: u64, reports: &VoterReports) -> u64 {
    // The gap may have been the leader's alone, and the host was heard by others meanwhile.
    let silent_in_gap_ms = silent_for_ms.saturating_sub(gapless_ms).min(reports.last_gap_ms);
    silent_in_gap_ms.clamp(MIN_GAPLESS_MS, MAX_LATE_MS)
}

/// For how much longer a host is waited for that has not been heard since a long gap. `None`: it is not.
pub fn late_wait_left_ms(view: &ClusterView, heartbeat_ages: &HeartbeatAges, id: HostId) -> Option<u64> {
    let reports = &heartbeat_ages.voters;
    let silent_for_ms = ending::report_on(id, view.hosts.get(&id)?, reports)?.silent_ms?;
    let gapless_ms = reports.gapless_for_ms?;
    let given_ms = time_after_gap_ms(silent_for_ms, gapless_ms, reports);
    (given_ms > MIN_GAPLESS_MS.max(gapless_ms)).then(|| given_ms - gapless_ms)
}

fn recent_fence_count(view: &ClusterView, now_ms: u64) -> usize {
    let decisions = view.decisions.values().rev();
    let lately = decisions.take_while(|decision| decision.value.at_ms.saturating_add(FENCE_WINDOW_MS) >= now_ms);
    lately
        .filter(|decision| decision.value.kind == FENCE_DECISION_KIND)
        .count()
}

#[cfg(test)]
mod tests;

//! Decides which silent hosts are fenced, and on which evidence.
//!
//! ```text
//!   heartbeat heard -- silent for failover_after --> overdue --+-- fence: the session is over, durably
//!                                                              |
//!            held back while this server had no contact: ------+
//!              no majority has just confirmed that it leads
//!              commits have resumed too recently: no heartbeat could arrive during the gap
//!              after a cold start (no member process that lives is older than the host's last heartbeat) the host gets
//!              time to boot
//!              most hosts seem to be gone at once: it waits one heartbeat interval longer
//! ```
//! These checks do not prevent a VM from running twice. The guards do that, together with the fencing transaction,
//! which compares the heartbeat that was seen last. The checks prevent a rebooting network switch from looking like the
//! failure of all hosts.
//!
//! A host's last heartbeat says how long it must be silent, or the current timings do if they are longer. See
//! [`crate::terms`], with the proof that no change of timings lets a fence happen before a lease has ended.
//!
//! Must never: treat a silent host as dead while no heartbeats could arrive.

use plasmavmc_types::{HostId, Timings};

use crate::terms;
use crate::view::{ClusterView, HeartbeatAges, HostView};
use crate::vms::visible::format_duration;

/// The timeout for a host whose last heartbeat is older than every running member process: the whole cluster may have
/// lost power, and some machines take minutes to start.
pub const BOOT_GRACE_MS: u64 = 180_000;
/// After a gap, commits must have continued for this long before a host is fenced.
const MIN_COMMIT_FLOW_MS: u64 = 2500;
/// If that is longer, for two heartbeats and this time, in which the second one is committed.
const COMMIT_MARGIN_MS: u64 = 500;
/// Fences within this time count together.
const FENCE_WINDOW_MS: u64 = 10_000;
/// The kind of a decision to fence.
pub const FENCE_DECISION_KIND: &str = "fence";

/// A host to be fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverdueHost {
    pub host: HostId,
    pub silent_for_ms: u64,
    /// How long this host must be silent before it may be fenced.
    pub timeout_ms: u64,
}

/// What is to be done about silent hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FenceDecision {
    /// Fence these hosts. The list may be empty.
    Fence(Vec<OverdueHost>),
    /// Some hosts are overdue, but it is too early to fence them. Says why.
    Wait(String),
}

/// How long commits must have continued before the silence of a host counts.
pub fn min_commit_flow_ms(timings: &Timings) -> u64 {
    (2 * timings.heartbeat_ms + COMMIT_MARGIN_MS).max(MIN_COMMIT_FLOW_MS)
}

/// The same for one host. Under other timings than the current ones it may send heartbeats less often, but two of them
/// always fit into its lease.
fn host_commit_flow_ms(view: &ClusterView, host: HostId) -> u64 {
    let min_ms = min_commit_flow_ms(&view.timings());
    let has_other_timings = |host: &&HostView| terms::has_outdated_terms(view, host);
    let host_view = view.hosts.get(&host).filter(has_other_timings);
    host_view.map_or(min_ms, |host| min_ms.max(terms::lease_ms(view, host)))
}

/// A longer time than this without a commit means that no heartbeat could arrive.
pub fn max_commit_gap_ms(timings: &Timings) -> u64 {
    2 * timings.heartbeat_ms
}

/// The additional delay of a guard that has no scheduling priority, or whose memory may be swapped out.
const GUARD_LATENCY_MS: u64 = 2000;

/// How long before the end of its lease a host freezes its VMs. This covers the possible delay of its guard, as far as
/// the time between freezing and fencing does not cover it.
pub fn freeze_margin_ms(timings: &Timings, is_punctual: bool) -> u64 {
    let lateness_ms = if is_punctual { 0 } else { GUARD_LATENCY_MS };
    let needed_ms = (timings.freeze_after_ms / 4).max(1000) + lateness_ms;
    needed_ms.saturating_sub(timings.failover_after_ms.saturating_sub(timings.freeze_after_ms))
}

/// Whether a host still sends heartbeats after its guard has been gone for this long. The kernel stopped the leased VMs
/// when the guard died, and only a guard can resume them. After the length of a lease the host therefore stops its
/// heartbeats, so that it is fenced and the VMs start elsewhere.
pub fn heartbeats_without_guard(gone_for_ms: u64, timings: &Timings) -> bool {
    gone_for_ms < timings.freeze_after_ms
}

/// How old the last confirmation by a majority may be.
fn max_quorum_age_ms(timings: &Timings) -> u64 {
    timings.heartbeat_ms
}

/// Which hosts are to be fenced now.
pub fn decide_fencing(view: &ClusterView, heartbeat_ages: &HeartbeatAges, now_ms: u64) -> FenceDecision {
    if heartbeat_ages.leading_for_ms.is_none() {
        return FenceDecision::Fence(Vec::new());
    }
    let sessions = open_sessions(view);
    let overdue: Vec<OverdueHost> = sessions
        .iter()
        .filter_map(|host| overdue_host(view, heartbeat_ages, *host))
        .collect();
    // If there is only one host, no other host could take over its VMs.
    let hosts = view.hosts.values().filter(|host| !host.is_witness()).count();
    if overdue.is_empty() || hosts < 2 {
        return FenceDecision::Fence(Vec::new());
    }
    let timings = &view.timings();
    let Some(quorum_ago_ms) = heartbeat_ages
        .contact
        .quorum_age_ms
        .filter(|ago| *ago <= max_quorum_age_ms(timings))
    else {
        return FenceDecision::Wait("no quorum has recently confirmed this server as leader".to_owned());
    };
    let of_overdue = overdue.iter().map(|overdue| host_commit_flow_ms(view, overdue.host));
    let (flowing_ms, min_ms) = (
        heartbeat_ages.contact.gapless_for_ms,
        of_overdue.max().unwrap_or_default(),
    );
    if flowing_ms < min_ms {
        let (flowing, least) = (format_duration(flowing_ms), format_duration(min_ms));
        return FenceDecision::Wait(format!(
            "commits resumed only {flowing} ago, and hosts have {least} to send a heartbeat"
        ));
    }
    let gone = overdue.len() + recent_fence_count(view, now_ms);
    let is_majority = gone * 2 > sessions.len().max(2);
    // Requires one more confirmation by the majority, given when the hosts were overdue already.
    let for_ms = overdue
        .iter()
        .map(|overdue| overdue.silent_for_ms.saturating_sub(overdue.timeout_ms));
    let confirmed = for_ms.min().unwrap_or_default() >= timings.heartbeat_ms + quorum_ago_ms;
    if is_majority && !confirmed {
        return FenceDecision::Wait(format!(
            "{gone} of {} hosts appear unreachable: checking again",
            sessions.len()
        ));
    }
    FenceDecision::Fence(overdue)
}

fn open_sessions(view: &ClusterView) -> Vec<HostId> {
    let is_open = |host: &HostId| {
        let session = view.hosts.get(host).and_then(|host| host.session.as_ref());
        session.is_some_and(|session| session.value.is_open())
    };
    view.hosts.keys().copied().filter(is_open).collect()
}

fn overdue_host(view: &ClusterView, heartbeat_ages: &HeartbeatAges, host: HostId) -> Option<OverdueHost> {
    let listening_ms = heartbeat_ages.contact.listening_for_ms;
    let silent_for_ms = heartbeat_ages.age_ms.get(&host).copied().unwrap_or(listening_ms);
    let host_view = view.hosts.get(&host)?;
    let was_heard = silent_for_ms < listening_ms || has_surviving_member(host_view, heartbeat_ages);
    let failover_ms = terms::fence_timeout_ms(view, host_view);
    let timeout_ms = match was_heard {
        true => failover_ms,
        false => failover_ms.max(BOOT_GRACE_MS),
    };
    (silent_for_ms >= timeout_ms).then_some(OverdueHost {
        host,
        silent_for_ms,
        timeout_ms,
    })
}

/// Whether a member process that still runs was already running when the host's last heartbeat was committed. If so,
/// the cluster as a whole has not lost power since.
fn has_surviving_member(host: &HostView, heartbeat_ages: &HeartbeatAges) -> bool {
    let heartbeat = host.heartbeat.as_ref();
    let since = heartbeat_ages.contact.listening_since_revision;
    heartbeat
        .zip(since)
        .is_some_and(|(heartbeat, since)| heartbeat.revision > since)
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

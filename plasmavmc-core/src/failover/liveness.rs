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
use crate::view::{ClusterView, Heard, HostView};
use crate::vms::visible::seconds;

/// The timeout for a host whose last heartbeat is older than every running member process: the whole cluster may have
/// lost power, and some machines take minutes to start.
pub const BOOT_GRACE_MS: u64 = 180_000;
/// After a gap, commits must have continued for this long, or for two heartbeats if that is longer, before a host is
/// fenced.
const LEAST_FLOW_MS: u64 = 2500;
/// Fences within this time count together.
const TOGETHER_MS: u64 = 10_000;
/// The kind of a decision to fence.
pub const FENCE: &str = "fence";

/// A host to be fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overdue {
    pub host: HostId,
    pub silent_for_ms: u64,
    /// How long this host must be silent before it may be fenced.
    pub patience_ms: u64,
}

/// What is to be done about silent hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Judgement {
    /// Fence these hosts. The list may be empty.
    Fence(Vec<Overdue>),
    /// Some hosts are overdue, but it is too early to fence them. Says why.
    Wait(String),
}

/// How long commits must have continued before the silence of a host counts.
pub fn least_flow_ms(timings: &Timings) -> u64 {
    (2 * timings.heartbeat_ms).max(LEAST_FLOW_MS)
}

/// The same for one host. Under other timings than the current ones it may send heartbeats less often, but two of them
/// always fit into its lease.
fn flow_for_ms(view: &ClusterView, host: HostId) -> u64 {
    let least_ms = least_flow_ms(&view.timings());
    let is_under_others = |host: &&HostView| terms::says_them(host) && terms::is_under_others(view, host);
    let known = view.hosts.get(&host).filter(is_under_others);
    known.map_or(least_ms, |host| least_ms.max(terms::lease_ms(view, host)))
}

/// A longer time than this without a commit means that no heartbeat could arrive.
pub fn gap_ms(timings: &Timings) -> u64 {
    2 * timings.heartbeat_ms
}

/// The additional delay of a guard that has no scheduling priority, or whose memory may be swapped out.
const UNPUNCTUAL_MS: u64 = 2000;

/// How long before the end of its lease a host freezes its VMs. This covers the possible delay of its guard, as far as
/// the time between freezing and fencing does not cover it.
pub fn early_ms(timings: &Timings, is_punctual: bool) -> u64 {
    let lateness_ms = if is_punctual { 0 } else { UNPUNCTUAL_MS };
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
fn fresh_ms(timings: &Timings) -> u64 {
    timings.heartbeat_ms
}

/// Which hosts are to be fenced now.
pub fn judge(view: &ClusterView, heard: &Heard, now_ms: u64) -> Judgement {
    if heard.leading_for_ms.is_none() {
        return Judgement::Fence(Vec::new());
    }
    let sessions = open_sessions(view);
    let overdue: Vec<Overdue> = sessions.iter().filter_map(|host| overdue(view, heard, *host)).collect();
    // If there is only one host, no other host could take over its VMs.
    let hosts = view.hosts.values().filter(|host| !host.is_witness()).count();
    if overdue.is_empty() || hosts < 2 {
        return Judgement::Fence(Vec::new());
    }
    let timings = &view.timings();
    let Some(quorum_ago_ms) = heard.contact.quorum_ago_ms.filter(|ago| *ago <= fresh_ms(timings)) else {
        return Judgement::Wait("no quorum has recently confirmed this server as leader".to_owned());
    };
    let of_overdue = overdue.iter().map(|overdue| flow_for_ms(view, overdue.host));
    let (flowing_ms, least_ms) = (heard.contact.flowing_for_ms, of_overdue.max().unwrap_or_default());
    if flowing_ms < least_ms {
        let (flowing, least) = (seconds(flowing_ms), seconds(least_ms));
        return Judgement::Wait(format!(
            "commits resumed only {flowing} ago, and hosts have {least} to send a heartbeat"
        ));
    }
    let gone = overdue.len() + fenced_lately(view, now_ms);
    let is_most = gone * 2 > sessions.len().max(2);
    // Requires one more confirmation by the majority, given when the hosts were overdue already.
    let for_ms = overdue
        .iter()
        .map(|overdue| overdue.silent_for_ms.saturating_sub(overdue.patience_ms));
    let confirmed = for_ms.min().unwrap_or_default() >= timings.heartbeat_ms + quorum_ago_ms;
    if is_most && !confirmed {
        return Judgement::Wait(format!(
            "{gone} of {} hosts appear unreachable: checking again",
            sessions.len()
        ));
    }
    Judgement::Fence(overdue)
}

fn open_sessions(view: &ClusterView) -> Vec<HostId> {
    let is_open = |host: &HostId| {
        let session = view.hosts.get(host).and_then(|host| host.session.as_ref());
        session.is_some_and(|session| session.value.is_open())
    };
    view.hosts.keys().copied().filter(is_open).collect()
}

fn overdue(view: &ClusterView, heard: &Heard, host: HostId) -> Option<Overdue> {
    let listening_ms = heard.contact.listening_for_ms;
    let silent_for_ms = heard.ago_ms.get(&host).copied().unwrap_or(listening_ms);
    let known = view.hosts.get(&host)?;
    let was_heard = silent_for_ms < listening_ms || was_outlived(known, heard);
    let told_ms = terms::patience_ms(view, known);
    let patience_ms = match was_heard {
        true => told_ms,
        false => told_ms.max(BOOT_GRACE_MS),
    };
    (silent_for_ms >= patience_ms).then_some(Overdue {
        host,
        silent_for_ms,
        patience_ms,
    })
}

/// Whether a member process that still runs was already running when the host's last heartbeat was committed. If so,
/// the cluster as a whole has not lost power since.
fn was_outlived(host: &HostView, heard: &Heard) -> bool {
    let heartbeat = host.heartbeat.as_ref();
    let since = heard.contact.heard_since_revision;
    heartbeat
        .zip(since)
        .is_some_and(|(heartbeat, since)| heartbeat.revision > since)
}

fn fenced_lately(view: &ClusterView, now_ms: u64) -> usize {
    let decisions = view.decisions.values().rev();
    let lately = decisions.take_while(|decision| decision.value.at_ms.saturating_add(TOGETHER_MS) >= now_ms);
    lately.filter(|decision| decision.value.kind == FENCE).count()
}

#[cfg(test)]
mod tests;

//! How a failover is told, and which ones the stored decisions tell of.

use plasmavmc_types::{Decision, HostId, VmId};

use crate::view::ClusterView;

const FAILED_OVER: &str = "failed over to ";

fn cause(host: &str) -> String {
    format!(", because host {host} stopped responding")
}

/// Completes a sentence that begins with the VM.
pub(crate) fn decision_text(from: &str, to: &str) -> String {
    format!("{FAILED_OVER}{to}{}", cause(from))
}

pub(crate) fn is_failover(decision: &Decision) -> bool {
    decision.text.starts_with(FAILED_OVER)
}

/// The VMs that have left a host since its last fence.
pub(crate) fn failed_over_from(view: &ClusterView, host: HostId) -> Vec<VmId> {
    let is_fence = |it: &Decision| it.kind == super::liveness::FENCE_DECISION_KIND && it.host == Some(host);
    let decisions = || view.decisions.values().map(|stored| &stored.value);
    let fenced_at_ms = decisions().filter(|it| is_fence(it)).map(|it| it.at_ms).max();
    let cause = cause(&view.host_name(host));
    let recent = decisions().filter(|it| fenced_at_ms.is_some_and(|at_ms| it.at_ms >= at_ms));
    let moves = recent.filter(|it| is_failover(it) && it.text.contains(&cause));
    moves
        .filter_map(|it| it.vm)
        .filter(|vm| view.vm_record(*vm).is_some())
        .collect()
}

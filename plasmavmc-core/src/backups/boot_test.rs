//! What the start of a temporary VM shows about its backup.
//!
//! Must never: say that a guest has booted, or has not, unless something has checked that.

use plasmavmc_types::{
    AgentHealth, AgentPolicy, BackupManifest, Consistency, ObservedState, PauseCause, ReadyCondition, VmId,
};

use crate::view::ClusterView;

const AGENT_FILE: &str = "guest-agent";
/// A guest without a network waits several minutes for one, and may check its file systems.
const BOOT_TIMEOUT_MS: u64 = 900_000;
/// How long a guest is watched that is not expected to answer.
const WATCH_MS: u64 = 20_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    Ready,
    Agent,
    OnlyStarted,
}

impl Evidence {
    pub const fn description(self) -> &'static str {
        match self {
            Self::Ready => "boots: the readiness check passed",
            Self::Agent => "boots: the guest agent responded",
            Self::OnlyStarted => {
                "starts. Whether its system boots was not checked, because it is not known to have a guest agent"
            }
        }
    }
}

/// The file that a backup has if its guest agent was responding. Another cluster has no other way to know.
pub fn agent_file(view: &ClusterView, vm: VmId) -> Option<(String, Vec<u8>)> {
    let status = view.vms.get(&vm)?.current_status()?;
    (status.value.agent == AgentHealth::Responding).then(|| (AGENT_FILE.to_owned(), b"responding\n".to_vec()))
}

pub fn has_seen_agent(saved: &BackupManifest) -> bool {
    saved.backup.consistency == Consistency::Frozen.as_str() || saved.files.contains_key(AGENT_FILE)
}

/// What a VM has shown that was started `waited_ms` ago, or why it has failed. `None`: nothing yet.
pub fn outcome(
    view: &ClusterView,
    copy: VmId,
    has_seen_agent: bool,
    waited_ms: u64,
    now_ms: u64,
) -> Option<Result<Evidence, String>> {
    let Some((vm, record)) = view
        .vms
        .get(&copy)
        .zip(view.vm_record(copy))
        .filter(|(vm, _)| !vm.is_deleted())
    else {
        return Some(Err("the temporary VM was deleted".to_owned()));
    };
    if let Some(why) = vm.live_restore().and_then(|restore| restore.problem.clone()) {
        return Some(Err(why));
    }
    let spec = record.spec();
    let answers = spec.agent == AgentPolicy::Required
        || spec.agent == AgentPolicy::Optional && has_seen_agent
        || matches!(spec.ready_when, Some(ReadyCondition::Port(_)));
    let found = vm
        .current_status()
        .map(|it| &it.value)
        .and_then(|status| match &status.state {
            ObservedState::Failed { reason } => Some(Err(reason.clone())),
            ObservedState::Paused {
                cause: PauseCause::GuestPanicked,
            } => Some(Err("the guest's kernel has panicked".to_owned())),
            ObservedState::Stopped if !vm.is_desired_on() => Some(Err("the guest has powered off".to_owned())),
            _ if spec.ready_when.is_some() && status.ready_since_ms.is_some() => Some(Ok(Evidence::Ready)),
            _ if status.agent == AgentHealth::Responding => spec.ready_when.is_none().then_some(Ok(Evidence::Agent)),
            ObservedState::Running if !answers && waited_ms.min(now_ms.abs_diff(status.since_ms)) >= WATCH_MS => {
                Some(Ok(Evidence::OnlyStarted))
            }
            _ => None,
        });
    found.or_else(|| {
        (waited_ms >= BOOT_TIMEOUT_MS).then(|| {
            let status = vm.current_status().map(|it| &it.value);
            let waiting = status.filter(|status| status.state == ObservedState::Starting);
            if let Some(why) = waiting.and_then(|status| status.conditions.first()) {
                return Err(format!("the VM did not start within {} s: {}", waited_ms / 1000, why.text));
            }
            Err(format!(
                "timed out after {} s waiting for the guest agent or the readiness check. If the guest has no agent, set the \
                 VM's agent to none",
                waited_ms / 1000
            ))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{Cluster, vm_id};
    use crate::vms::conditions;

    #[test]
    fn the_guest_is_not_blamed_if_its_vm_never_started() {
        let cluster = Cluster::with_hosts(1).with_vm(1).with_placement(1, 1);
        let cluster = cluster.with_vm_status(1, |fields| {
            conditions::set(&mut fields.conditions, conditions::NO_GUARD, "no guard is running");
        });
        let failure = "the VM did not start within 900 s: no guard is running".to_owned();
        let found = outcome(&cluster.view, vm_id(1), false, BOOT_TIMEOUT_MS, u64::MAX);
        assert_eq!(found, Some(Err(failure)));
    }

    #[test]
    fn a_silent_guest_fails_only_if_it_has_an_agent() {
        let only_started = Some(Some(Evidence::OnlyStarted));
        for (agent, has_seen_agent, expected) in [
            (AgentPolicy::None, false, [None, only_started, only_started]),
            (AgentPolicy::Optional, false, [None, only_started, only_started]),
            (AgentPolicy::Optional, true, [None, None, Some(None)]),
            (AgentPolicy::Required, false, [None, None, Some(None)]),
        ] {
            let cluster = Cluster::with_hosts(1)
                .with_custom_vm(1, |fields| fields.agent = agent)
                .with_placement(1, 1)
                .with_vm_state(1, ObservedState::Running);
            let after =
                |waited_ms| outcome(&cluster.view, vm_id(1), has_seen_agent, waited_ms, u64::MAX).map(Result::ok);
            assert_eq!([0, WATCH_MS, BOOT_TIMEOUT_MS].map(after), expected, "{agent:?}");
        }
    }
}

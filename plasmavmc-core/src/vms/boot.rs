//! The order in which VMs start, and what each VM waits for.
//!
//! Must never: delay a VM that runs, or that ran before its host died, because one of its dependencies was stopped
//! since; start a new VM without its dependencies (it waits, the reason is reported, and a person decides); wait for a
//! deleted VM.

use plasmavmc_types::{
    AgentHealth, AgentPolicy, Dependency, DependencyCondition, DesiredPower, HostId, ObservedState, QemuExit,
    ReadyCondition, VmId, VmRecord,
};

use crate::stored::Key;
use crate::view::{ClusterView, VmView, revision_of};
use crate::vms::visible::{format_duration, is_fenced};
use crate::vms::{ready, rules};

/// What VMs are sorted by when many have to start: higher priority first, then older first.
pub fn sort_key(record: &VmRecord) -> (u8, u64, VmId) {
    (u8::MAX - record.spec().priority, record.created_at_ms(), record.id())
}

/// A message with the VM's unmet dependencies; `None`: it may start.
pub fn unmet_dependencies(view: &ClusterView, vm: VmId, now_ms: u64) -> Option<String> {
    let vm_view = view.vms.get(&vm)?;
    let record = &vm_view.record.as_ref()?.value;
    let has_begun = has_started(vm_view, record);
    let counts = |dependency: &&Dependency| !(has_begun && is_off_on_purpose(view, dependency.vm));
    let missing: Vec<String> = record
        .spec()
        .depends_on
        .iter()
        .filter(counts)
        .filter_map(|dependency| unmet_dependency_reason(view, record, *dependency, now_ms))
        .collect();
    (!missing.is_empty()).then(|| format!("waiting for {}", missing.join(" and for ")))
}

/// Whether the VM was started already since it was last switched on. If so, its dependencies were met then.
fn has_started(vm: &VmView, record: &VmRecord) -> bool {
    let status = vm.status.as_ref().map(|status| &status.value);
    status.is_some_and(|status| status.process.is_some() || status.generation >= record.generation().get())
}

pub(crate) fn is_off_on_purpose(view: &ClusterView, vm: VmId) -> bool {
    let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
    record.is_none_or(|record| record.value.power() == DesiredPower::Off)
}

/// What is still missing for one dependency.
fn unmet_dependency_reason(
    view: &ClusterView,
    record: &VmRecord,
    dependency: Dependency,
    now_ms: u64,
) -> Option<String> {
    let name = view.vm_name(dependency.vm);
    let needed = view
        .vms
        .get(&dependency.vm)
        .filter(|_| !rules::is_gone(view, dependency.vm))?;
    let Some(since_ms) = dependency_met_since(needed, dependency.until) else {
        return Some(describe_dependency(view, needed, dependency));
    };
    if let Some(host) = unconfirmed_host(view, record.id(), needed) {
        let state = if is_fenced(view, host) {
            "is offline"
        } else {
            "has not reported yet"
        };
        return Some(format!("VM {name}, whose host {} {state}", view.host_name(host)));
    }
    let delay_ms = u64::from(record.spec().start_delay_s) * 1000;
    let left_ms = since_ms.saturating_add(delay_ms).saturating_sub(now_ms);
    (left_ms > 0).then(|| {
        let delay = format_duration(delay_ms);
        format!("the start delay of {delay} after VM {name}")
    })
}

/// The host of a dependency, if the status of that VM may be from before a power failure which has also ended `vm`. The
/// doubt ends when that host reports in a later heartbeat that it has VMs, or the dependency fails over.
fn unconfirmed_host(view: &ClusterView, vm: VmId, needed: &VmView) -> Option<HostId> {
    let waiting = view.vms.get(&vm)?;
    let (status, other) = (waiting.current_status()?, needed.host()?);
    if waiting.host() == Some(other) || status.value.last_exit != Some(QemuExit::Unseen) {
        return None;
    }
    if is_fenced(view, other) {
        // The status of a VM that has been started since still has its last exit.
        return status.value.process.is_none().then_some(other);
    }
    view.open_session_epoch(other)?;
    let heartbeat = view.hosts.get(&other)?.heartbeat.as_ref()?;
    // A host that is back sends heartbeats before it corrects the statuses of its VMs.
    (heartbeat.revision < status.revision || heartbeat.value.usage.vms == 0).then_some(other)
}

/// Whether a VM that is about to start doubts the status of a dependency until this host writes a heartbeat.
pub(crate) fn awaits_heartbeat(view: &ClusterView, host: HostId) -> bool {
    let written = view.hosts.get(&host).and_then(|it| it.heartbeat.as_ref());
    let is_doubted = |vm: VmId, dependency: &Dependency| {
        let needed = view.vms.get(&dependency.vm);
        needed.is_some_and(|needed| unconfirmed_host(view, vm, needed) == Some(host))
    };
    view.vm_records().any(|record| {
        let mut dependencies = record.spec().depends_on.iter();
        dependencies.any(|dependency| is_doubted(record.id(), dependency))
            && revision_of(written) < view.revision_of(&Key::Status(record.id()))
    })
}

/// Since when the dependency has been met.
fn dependency_met_since(needed: &VmView, until: DependencyCondition) -> Option<u64> {
    let status = &needed.current_status()?.value;
    if status.state != ObservedState::Running {
        return None;
    }
    if until == DependencyCondition::Ready && ready_condition(needed).is_some() {
        return status.ready_since_ms;
    }
    let has_agent = needed.record.as_ref()?.value.spec().agent != AgentPolicy::None;
    let is_ready = status.agent == AgentHealth::Responding;
    let is_met = until == DependencyCondition::Running || !has_agent || is_ready;
    is_met.then_some(status.since_ms)
}

fn ready_condition(needed: &VmView) -> Option<&ReadyCondition> {
    needed.record.as_ref()?.value.spec().ready_when.as_ref()
}

fn describe_dependency(view: &ClusterView, needed: &VmView, Dependency { vm, until }: Dependency) -> String {
    let name = view.vm_name(vm);
    let state = match needed.current_status() {
        Some(status) => status.value.state.vm_state().as_str(),
        None => "not placed",
    };
    match (until, ready_condition(needed)) {
        (DependencyCondition::Ready, Some(when)) if state == "running" => ready::not_ready_reason(view, vm, when),
        (DependencyCondition::Ready, None) if state == "running" => {
            format!("the guest agent of VM {name}, which has not responded")
        }
        _ => format!("VM {name}, which is {state}"),
    }
}

#[cfg(test)]
mod tests;

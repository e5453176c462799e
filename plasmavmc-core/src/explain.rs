//! Explains the state of a VM in a sentence or two.

use plasmavmc_types::{DesiredPower, OperationKind, VmId, VmState};

use crate::failover::protection::unprotected_reason;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::{boot, visible};

/// Why the VM is in its current state, and what it waits for.
pub fn vm_state_summary(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    vm: VmId,
    voters: usize,
    now_ms: u64,
) -> String {
    let status = visible::vm(view, heartbeat_ages, vm);
    let Some(record) = view.vm_record(vm) else {
        return status.reason;
    };
    let desired = match (record.is_deleted(), record.power()) {
        (true, _) => "deleted",
        (false, DesiredPower::On) => "running",
        (false, DesiredPower::Off) => "stopped",
    };
    let (name, state) = (&record.spec().name, status.state.to_string());
    let mut text = match state == desired {
        true => format!("VM {name} is {state}"),
        false => format!("VM {name} (desired state: {desired}) is {state}"),
    };
    if !status.host_name.is_empty() {
        text.push_str(&format!(" on {}", status.host_name));
    }
    if !status.reason.is_empty() {
        text.push_str(&format!(": {}", status.reason));
    }
    text.push('.');
    let waits = matches!(status.state, VmState::Pending | VmState::Stopped | VmState::Starting);
    if waits
        && record.power() == DesiredPower::On
        && let Some(waits_for) = boot::unmet_dependencies(view, vm, now_ms)
        && !status.reason.contains(&waits_for)
    {
        text.push_str(&format!(" It is {waits_for}."));
    }
    if let Some(why) = unprotected_reason(view, vm, voters) {
        text.push_str(&format!(" It is not protected against a host failure: {why}."));
    }
    for operation in view.open_operations(vm) {
        let operation = &operation.value;
        let detail = if operation.step.is_empty() || text.contains(&operation.step) {
            String::new()
        } else {
            format!(": {}", operation.step)
        };
        let word = match operation.lifecycle_kind() {
            Some(OperationKind::Stop { force: true }) => "forced stop",
            _ => operation.task.verb(),
        };
        text.push_str(&format!(" Operation in progress ({word}){detail}."));
    }
    text
}

#[cfg(test)]
mod tests;

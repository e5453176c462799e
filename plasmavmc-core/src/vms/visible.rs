//! What clients see of a VM: the last report of its host, and how old that report is.
//!
//! A host that cannot write cannot report that either. Its VMs are shown as unknown once it has sent no heartbeat for
//! `failover_after_ms`, with the age of the last report and, for a leased VM, that a host with power has paused it.
//!
//! Must never: show a VM as running without a recent report.

use plasmavmc_types::{
    AgentHealth, HostId, HostMode, ObservedState, Operation, OperationKind, SessionState, VmId, VmName, VmState,
};

use crate::terms;
use crate::view::{ClusterView, HeartbeatAges, HostView, Stored, VmView};
use crate::vms::conditions::no_space_reason;

/// A VM as clients see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VisibleVm {
    pub state: VmState,
    /// Why it is in this state, if there is a reason to show; otherwise empty.
    pub reason: String,
    /// Where it is placed.
    pub host: Option<HostId>,
    /// The name of that host; its id if it is no longer known by name.
    pub host_name: String,
    /// How long ago the last heartbeat of that host arrived.
    pub heartbeat_age_ms: Option<u64>,
    pub agent: AgentHealth,
}

impl VisibleVm {
    fn unplaced(state: VmState, reason: String) -> Self {
        Self {
            state,
            reason,
            host: None,
            host_name: String::new(),
            heartbeat_age_ms: None,
            agent: AgentHealth::NotAsked,
        }
    }
}

/// Whether a host is in contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostState {
    /// Its heartbeats arrive.
    Alive,
    /// Its heartbeats do not arrive.
    Silent,
    /// It has never opened a session.
    New,
    Fenced,
    /// It votes and runs no VMs: it has no session and sends no heartbeats, and none are expected.
    Witness,
}

/// The reason shown for a witness.
const WITNESS_REASON: &str = "witness: votes, but runs no VMs";

/// A host as clients see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VisibleHost {
    pub state: HostState,
    pub mode: HostMode,
    /// Its operator has announced that it is switched off, which may have happened already.
    pub is_shutdown_planned: bool,
    /// Why it is in this state, if there is a reason to show; otherwise empty.
    pub reason: String,
    pub heartbeat_age_ms: Option<u64>,
}

pub fn vm(view: &ClusterView, heartbeat_ages: &HeartbeatAges, id: VmId) -> VisibleVm {
    let Some(vm) = view.vms.get(&id) else {
        return VisibleVm::unplaced(VmState::Unknown, format!("VM {id} not found"));
    };
    let Some(placement) = &vm.placement else {
        return VisibleVm::unplaced(unplaced_state(vm), waiting_reason(view, id, vm));
    };
    let host = placement.value.host;
    let current = vm.current_status().map(|status| &status.value);
    let host_name = view.host_name(host);
    let visible_host = self::host(view, heartbeat_ages, host);
    let (state, reason) = match current {
        _ if let Some(to) = vm.handover().filter(|_| vm.is_desired_on()) => (
            VmState::Pending,
            format!(
                "it may not run on {host_name}, so its disks are copied to {} first",
                view.host_name(to)
            ),
        ),
        Some(status) => (status.state.vm_state(), reported_reason(vm, status)),
        // A VM that was placed and not claimed runs nowhere.
        None => (
            unplaced_state(vm),
            format!("placed on {host_name}, waiting for the host"),
        ),
    };
    let (state, reason) = match visible_host.state {
        HostState::Alive => (state, reason),
        _ if is_host_removed(view, vm) => (unplaced_state(vm), waiting_reason(view, id, vm)),
        // It has no process anywhere, whatever happened to the host.
        _ if is_confirmed_stopped(vm) => (state, reason),
        _ => (
            VmState::Unknown,
            unknown_state_reason(view, vm, &host_name, &visible_host),
        ),
    };
    VisibleVm {
        state,
        reason,
        host: Some(host),
        host_name,
        heartbeat_age_ms: visible_host.heartbeat_age_ms,
        agent: current.map_or(AgentHealth::NotAsked, |status| status.agent),
    }
}

pub fn host(view: &ClusterView, heartbeat_ages: &HeartbeatAges, id: HostId) -> VisibleHost {
    let host_view = view.hosts.get(&id);
    let mode = view.host_record(id).map_or(HostMode::Maintenance, |it| it.mode());
    let heartbeat_age_ms = heartbeat_ages.age_ms.get(&id).copied();
    let (state, reason) = match host_view {
        None => (HostState::Silent, "not in the cluster".to_owned()),
        Some(host) if host.is_witness() => (HostState::Witness, WITNESS_REASON.to_owned()),
        Some(host) => liveness(view, host, heartbeat_age_ms),
    };
    VisibleHost {
        state,
        mode,
        // After a shutdown of the cluster, every host is expected back.
        is_shutdown_planned: view
            .departure(id)
            .is_some_and(|it| it.stage_ms == 0 || state != HostState::Fenced),
        reason,
        heartbeat_age_ms,
    }
}

impl VisibleHost {
    /// Whether it is absent on purpose, so that no alarm is needed.
    pub fn is_planned_offline(&self) -> bool {
        let is_absent = matches!(self.state, HostState::Silent | HostState::Fenced);
        is_absent && (self.is_shutdown_planned || self.mode == HostMode::Maintenance)
    }
}

fn liveness(view: &ClusterView, host: &HostView, heartbeat_age_ms: Option<u64>) -> (HostState, String) {
    let Some(session) = &host.session else {
        return (HostState::New, "has not come online yet".to_owned());
    };
    if session.value.state == SessionState::Unconfirmed {
        let text = "missing during cluster recovery and might still be running its VMs: power it off, \
             then remove it as dead";
        return (HostState::Fenced, text.to_owned());
    }
    if !session.value.is_open() {
        return (HostState::Fenced, "offline (fenced)".to_owned());
    }
    match heartbeat_age_ms {
        Some(ago_ms) if ago_ms < terms::fence_timeout_ms(&view.timings(), host) => (HostState::Alive, String::new()),
        Some(ago_ms) => (HostState::Silent, format!("last seen {} ago", format_duration(ago_ms))),
        None => (HostState::Silent, "no heartbeat received by this server yet".to_owned()),
    }
}

impl ClusterView {
    /// The name of a host, or its id if its record is gone.
    pub fn host_name(&self, id: HostId) -> String {
        let record = self.hosts.get(&id).and_then(|host| host.record.as_ref());
        record.map_or_else(|| id.to_string(), |record| record.value.name().to_string())
    }

    /// The name of a VM, or its id if its record is gone.
    pub fn vm_name(&self, id: VmId) -> String {
        let name = self.vms.get(&id).and_then(VmView::name);
        name.map_or_else(|| id.to_string(), ToString::to_string)
    }
}

/// Formats a duration for people. All messages use this.
pub fn format_duration(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        10_000..600_000 => format!("{} s", ms / 1000),
        _ => format!("{} min", ms / 60_000),
    }
}

fn unplaced_state(vm: &VmView) -> VmState {
    if vm.is_desired_on() {
        VmState::Pending
    } else {
        VmState::Stopped
    }
}

/// Whether the VM's host has reported that no process of it is left, and has not claimed it since.
pub fn is_confirmed_stopped(vm: &VmView) -> bool {
    let Some(status) = vm.current_status() else {
        return false;
    };
    let has_stopped = matches!(
        status.value.state,
        ObservedState::Stopped | ObservedState::Failed { .. }
    );
    has_stopped && status.value.process.is_none()
}

/// Whether the VM's desired power is off, and it has no process left.
pub fn is_off(vm: &VmView) -> bool {
    !vm.is_desired_on() && (vm.current_status().is_none() || is_confirmed_stopped(vm))
}

/// Whether the VM has no process, and its host will not start one: it is off, or its disks are handed over first.
pub fn is_idle(vm: &VmView) -> bool {
    is_off(vm) || vm.handover().is_some()
}

/// Whether the VM's host was removed from the cluster. That happens only to a host without VMs, or to one that its
/// operator has declared permanently off. In both cases nothing of this VM runs there.
pub fn is_host_removed(view: &ClusterView, vm: &VmView) -> bool {
    vm.host().is_some_and(|host| view.host_record(host).is_none())
}

/// Whether the session of a host was fenced and the host has not opened the next one. A host that was removed does not
/// count as fenced.
pub fn is_fenced(view: &ClusterView, host: HostId) -> bool {
    let session = view.hosts.get(&host).and_then(|host| host.session.as_ref());
    session.is_some_and(|session| session.value.state == SessionState::Fenced)
}

/// Whether a host was lost when the cluster was recovered, and no operator has confirmed since that it is off.
pub fn is_host_loss_unconfirmed(view: &ClusterView, host: HostId) -> bool {
    let session = view.hosts.get(&host).and_then(|host| host.session.as_ref());
    session.is_some_and(|session| session.value.state == SessionState::Unconfirmed)
}

/// Why a VM is not placed or not running yet, as the controller noted it.
fn waiting_reason(view: &ClusterView, id: VmId, vm: &VmView) -> String {
    if !vm.is_desired_on() {
        return "not started yet".to_owned();
    }
    if let Some(step) = start_operation_step(view, id) {
        return step;
    }
    let last_decision = view
        .decisions
        .values()
        .rev()
        .find(|decision| decision.value.vm == Some(id));
    match last_decision {
        Some(decision) if decision.value.kind == crate::values::WAIT_DECISION_KIND => decision.value.text.clone(),
        _ => "not placed yet".to_owned(),
    }
}

fn start_operation_step(view: &ClusterView, id: VmId) -> Option<String> {
    let starts = |operation: &&Stored<Operation>| {
        let operation = &operation.value;
        operation.vm() == Some(id)
            && !operation.is_finished()
            && matches!(
                operation.lifecycle_kind(),
                Some(OperationKind::Create | OperationKind::Start)
            )
    };
    let found = view.operations.values().find(starts)?;
    Some(found.value.step.clone()).filter(|step| !step.is_empty())
}

fn reported_reason(vm: &VmView, status: &plasmavmc_types::VmStatus) -> String {
    match &status.state {
        ObservedState::Failed { reason } => vm.name().map_or(reason.clone(), |name| failure_message(reason, name)),
        ObservedState::Paused { cause } => no_space_reason(status).unwrap_or(pause_reason(*cause)).to_owned(),
        _ => {
            let texts = status.conditions.iter().map(|condition| condition.text.as_str());
            texts.collect::<Vec<_>>().join("; ")
        }
    }
}

/// The reason for a failed start, and what to do about it. The VM keeps its name.
pub(crate) fn failure_message(reason: &str, name: &VmName) -> String {
    let reason = reason.trim_end_matches('.');
    format!("{reason}; update or start VM {name} to try again, or delete it")
}

fn pause_reason(cause: plasmavmc_types::PauseCause) -> &'static str {
    use plasmavmc_types::PauseCause as Cause;
    match cause {
        Cause::Requested => "paused on request",
        Cause::Suspended => "the guest is suspended",
        Cause::IoError => "disk I/O error: repair the storage, then resume the VM",
        Cause::GuestPanicked => "guest kernel panic: reset the VM",
        Cause::Watchdog => "the guest's watchdog fired",
        Cause::InternalError => "QEMU internal error: reset the VM",
        Cause::Snapshot => "saving or loading the VM state",
        Cause::Debugger => "paused by a debugger",
    }
}

fn unknown_state_reason(view: &ClusterView, vm: &VmView, host_name: &str, host: &VisibleHost) -> String {
    let mut text = format!("host {host_name}: {}", host.reason);
    if host.state == HostState::Silent
        && let Some(ago_ms) = host.heartbeat_age_ms
    {
        text = format!("host {host_name} last seen {} ago", format_duration(ago_ms));
    }
    let Some(status) = vm.current_status() else {
        return text;
    };
    let placed_on = vm.placement.as_ref().and_then(|at| view.hosts.get(&at.value.host));
    let lease_ms = placed_on.map_or(view.timings().freeze_after_ms, |host_view| {
        terms::lease_ms(view, host_view)
    });
    let freezes = status.value.leased && host.heartbeat_age_ms.is_none_or(|ago| ago >= lease_ms);
    let runs = matches!(status.value.state, ObservedState::Running | ObservedState::Starting);
    let last_state = status.value.state.vm_state();
    if freezes && runs {
        format!("{text}; last known state: {last_state}. If the host still has power, it has paused the VM")
    } else {
        format!("{text}; last known state: {last_state}")
    }
}

/// The memory of the QEMU that a VM may have now. Its specification may ask for less by now.
pub fn running_memory_mb(vm: &VmView) -> u64 {
    let status = vm.current_status().filter(|_| !is_confirmed_stopped(vm));
    status.and_then(|status| status.value.memory_mb).unwrap_or(0)
}

#[cfg(test)]
mod tests;

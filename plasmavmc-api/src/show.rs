//! Converts VMs, hosts, operations and decisions into API messages.

use std::collections::BTreeMap;

use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::backups::live_restore;
use plasmavmc_core::devices;
use plasmavmc_core::failover::liveness::FENCE_DECISION_KIND;
use plasmavmc_core::failover::protection;
use plasmavmc_core::migration::cpu::common_model;
use plasmavmc_core::plan::kept_disks_obstacle;
use plasmavmc_core::problem::Cause;
use plasmavmc_core::replicas::{ReplicaSet, describe_replication};
use plasmavmc_core::view::{ClusterView, HeartbeatAges, HostView, Stored, VmView};
use plasmavmc_core::vms::rules::without_lapsed_rules;
use plasmavmc_core::vms::visible;
use plasmavmc_core::vms::visible::HostState;
use plasmavmc_proto::api;
use plasmavmc_store::clock::format_time;
use plasmavmc_types::{
    AgentHealth, Decision, DesiredPower, GuestPatch, HostId, HostInfo, HostMode, HostName, Network, NicNetwork,
    Operation, OperationState, OperationStep, PatchPhase, PoolName, Task, VmId, VmRecord, VmState, VmStatus,
    WorkAction, WorkItem,
};

/// A view, indexed for converting many VMs into API messages.
pub struct VmPresenter<'a> {
    view: &'a ClusterView,
    heartbeat_ages: &'a HeartbeatAges,
    scope: &'a Scope,
    /// The latest operation of each VM: the running one, else the last one.
    operations: BTreeMap<VmId, &'a Operation>,
}

impl<'a> VmPresenter<'a> {
    pub fn new(view: &'a ClusterView, heartbeat_ages: &'a HeartbeatAges, scope: &'a Scope) -> Self {
        let mut operations: BTreeMap<VmId, &Operation> = BTreeMap::new();
        for operation in view.operations.values().map(|stored| &stored.value) {
            let rank = |operation: &Operation| (!operation.is_finished(), operation.created_at_ms, operation.id);
            let Some((vm, _)) = operation.as_lifecycle() else {
                continue;
            };
            let latest = operations.entry(vm).or_insert(operation);
            if rank(operation) > rank(latest) {
                *latest = operation;
            }
        }
        Self {
            view,
            heartbeat_ages,
            scope,
            operations,
        }
    }

    /// The VM, if there is one.
    pub fn vm(&self, id: VmId) -> Option<api::Vm> {
        let record = self.view.vms.get(&id)?.record.as_ref()?;
        Some(self.vm_from_record(&record.value))
    }

    /// The VM with this record, whatever has changed since: callers get back what they wrote.
    pub fn vm_from_record(&self, record: &VmRecord) -> api::Vm {
        let id = record.id();
        let vm = self.view.vms.get(&id);
        let shown = visible::vm(self.view, self.heartbeat_ages, id);
        let placement = vm.and_then(|vm| vm.placement.as_ref()).map(|placement| placement.value);
        let status = vm.and_then(VmView::current_status).map(|status| &status.value);
        let operation = self.operations.get(&id).map(|operation| operation.id.to_string());
        let obstacle = match (shown.state, placement) {
            (VmState::Starting, _) => protection::start_obstacle(self.view, id),
            (VmState::Stopped, _) => {
                kept_disks_obstacle(self.view, self.heartbeat_ages, id).map(|why| format!("it {why}"))
            }
            (VmState::Unknown, Some(placement)) => devices::failover_obstacle(self.view, record.spec(), placement.host)
                .map(|why| format!("{}. It waits for its host, because {why}", shown.reason)),
            _ => None,
        };
        let mut presented = api::Vm {
            state: vm_state(shown.state).into(),
            host: shown.host_name,
            reason: self.scope.redact_text(self.view, &obstacle.unwrap_or(shown.reason)),
            incarnation: placement.map_or(0, |placement| placement.incarnation.get()),
            agent: agent_health_name(shown.agent).to_owned(),
            heartbeat_age_ms: shown.heartbeat_age_ms.unwrap_or(0),
            operation: operation.unwrap_or_default(),
            replication: self.replication(record),
            live_restore: self
                .view
                .vms
                .get(&record.id())
                .and_then(VmView::live_restore)
                .map(|restore| live_restore::describe(record, restore)),
            ..with_status(record_to_api(self.view, record), status)
        };
        presented
            .conditions
            .extend(devices::attachments(self.view, id).filter_map(|(name, problem)| {
                Some(api::Condition {
                    name: "no-device".to_owned(),
                    text: format!("runs without device {name}: {}", problem?),
                })
            }));
        presented
    }

    fn replication(&self, record: &VmRecord) -> Option<api::Replication> {
        let failure = protection::replica_gap(self.view, record.id()).filter(|gap| gap.cause == Cause::ResyncFailed);
        let Some(replica_set) = ReplicaSet::for_vm(self.view, record.id()) else {
            return record.spec().is_replicated().then(|| api::Replication {
                damaged: false,
                in_sync: Vec::new(),
                hosts: Vec::new(),
                summary: match failure {
                    Some(gap) => format!("not protected: it has no replica; {}", gap.text),
                    None => "not protected: it has no replica yet. If that lasts, start or restart the VM".to_owned(),
                },
            });
        };
        let hosts = || replica_set.replicas.value.replicas.keys().copied();
        let name = |host| self.view.host_name(host);
        let failure = failure.map(|gap| format!("; {}", gap.text)).unwrap_or_default();
        Some(api::Replication {
            hosts: hosts().map(name).collect(),
            in_sync: hosts().filter(|host| replica_set.is_in_sync(*host)).map(name).collect(),
            damaged: hosts().any(|host| replica_set.is_damaged(host)),
            summary: describe_replication(&replica_set, format_time) + &failure,
        })
    }
}

fn record_to_api(view: &ClusterView, record: &VmRecord) -> api::Vm {
    api::Vm {
        id: record.id().to_string(),
        name: record.spec().name.to_string(),
        vmid: record.number().get(),
        power_on: record.power() == DesiredPower::On,
        spec: Some(api::VmSpec::from(&*without_lapsed_rules(view, record.spec()))),
        generation: record.generation().get(),
        deleting: record.is_deleted(),
        created_at_ms: record.created_at_ms(),
        ..api::Vm::default()
    }
}

fn with_status(vm: api::Vm, status: Option<&VmStatus>) -> api::Vm {
    let Some(status) = status else {
        return vm;
    };
    let conditions = status.conditions.iter().map(|condition| api::Condition {
        name: condition.name.to_string(),
        text: condition.text.clone(),
    });
    let errors = status.guest.cloud_init_errors.clone();
    api::Vm {
        guest_addresses: status.guest.addresses.iter().map(ToString::to_string).collect(),
        cloud_init: errors.map(|errors| api::CloudInitResult { errors }),
        state_since_ms: status.since_ms,
        ready_since_ms: status.ready_since_ms.unwrap_or(0),
        leased: status.leased,
        observed_generation: status.generation,
        pid: status.process.map_or(0, |process| process.pid),
        qemu_state: status
            .qemu
            .as_ref()
            .map(|qemu| qemu.as_str().to_owned())
            .unwrap_or_default(),
        last_exit: status.last_exit.map(|exit| exit.to_string()).unwrap_or_default(),
        conditions: conditions.collect(),
        ..vm
    }
}

const fn agent_health_name(agent: AgentHealth) -> &'static str {
    match agent {
        AgentHealth::NotAsked => "not_asked",
        AgentHealth::Responding => "responding",
        AgentHealth::NotResponding => "not_responding",
    }
}

pub const fn vm_state(state: VmState) -> api::vm::State {
    match state {
        VmState::Pending => api::vm::State::Pending,
        VmState::Starting => api::vm::State::Starting,
        VmState::Running => api::vm::State::Running,
        VmState::Paused => api::vm::State::Paused,
        VmState::Frozen => api::vm::State::Frozen,
        VmState::Stopping => api::vm::State::Stopping,
        VmState::Stopped => api::vm::State::Stopped,
        VmState::Migrating => api::vm::State::Migrating,
        VmState::Failed => api::vm::State::Failed,
        VmState::Unknown => api::vm::State::Unknown,
    }
}

fn operation_state(state: &OperationState) -> (api::operation::State, Option<api::OperationError>) {
    match state {
        OperationState::Pending => (api::operation::State::Pending, None),
        OperationState::Running => (api::operation::State::Running, None),
        OperationState::Done => (api::operation::State::Done, None),
        OperationState::Cancelled => (api::operation::State::Cancelled, None),
        OperationState::Failed(error) => {
            let error = api::OperationError {
                code: error.code,
                reason: error.reason.clone(),
                message: error.message.clone(),
            };
            (api::operation::State::Failed, Some(error))
        }
    }
}

/// An operation, as clients follow it.
pub fn operation(view: &ClusterView, operation: &Operation) -> api::Operation {
    let (state, error) = operation_state(&operation.state);
    let parameters = match &operation.task {
        Task::Lifecycle { kind, .. } if kind.is_forced() => vec![("force", "true".to_owned())],
        Task::Lifecycle { .. } | Task::Workflow(_) => Vec::new(),
        Task::PullImage { source, pool, .. } | Task::CreateImage { source, pool, .. } => {
            vec![("source", source.clone()), ("pool", pool.to_string())]
        }
        Task::ApplyEnvironment { environment } => vec![("environment", environment.to_string())],
        Task::Disks { work, .. } => work
            .backup_target()
            .map(|target| ("target", target.to_string()))
            .into_iter()
            .collect(),
        Task::Repository { target, .. } => vec![("target", target.to_string())],
    };
    let (vm_id, vm_name) = operation
        .task
        .vm()
        .map(|(vm, name)| (vm.to_string(), name.to_string()))
        .unwrap_or_default();
    let parameters = parameters.into_iter().map(|(name, value)| (name.to_owned(), value));
    api::Operation {
        id: operation.id.to_string(),
        kind: operation.task.verb().to_owned(),
        vm_id,
        vm_name,
        image: operation.task.image().map(ToString::to_string).unwrap_or_default(),
        parameters: parameters.collect(),
        progress: operation.as_lifecycle().is_none().then_some(api::Progress {
            done_bytes: operation.progress.done_bytes,
            total_bytes: operation.progress.total_bytes,
        }),
        state: state.into(),
        step: operation.step.clone(),
        error,
        created_at_ms: operation.created_at_ms,
        updated_at_ms: operation.updated_at_ms,
        deadline_ms: operation.deadline_ms,
        subject: operation
            .workflow()
            .map(|workflow| workflow.subject.clone())
            .unwrap_or_default(),
        steps: operation.steps.iter().map(step_to_api).collect(),
        host: operation.host().map(|host| view.host_name(host)).unwrap_or_default(),
        cancel_requested: operation.cancel_requested,
        ..Default::default()
    }
}

/// Passes the texts of an operation through `redact`. They were written with the full view.
pub fn redact_operation(mut operation: api::Operation, redact: impl Fn(&str) -> String) -> api::Operation {
    let mut texts = vec![&mut operation.step];
    texts.extend(operation.steps.iter_mut().map(|step| &mut step.text));
    texts.extend(operation.error.as_mut().map(|error| &mut error.message));
    for item in &mut operation.items {
        texts.push(&mut item.result);
        texts.extend(item.error.as_mut().map(|error| &mut error.message));
    }
    for text in texts {
        *text = redact(text.as_str());
    }
    operation
}

pub fn work_item_to_api(item: &WorkItem) -> api::OperationItem {
    let (state, error) = operation_state(&item.state);
    let patch = match &item.action {
        WorkAction::Patch(GuestPatch { progress, .. }) if progress.phase == PatchPhase::Done => {
            Some(api::PatchResult {
                updates: progress.updates,
                rebooted: progress.is_rebooted,
                needs_reboot: progress.needs_reboot,
            })
        }
        _ => None,
    };
    let findings = match &item.action {
        WorkAction::Drill(step) => &step.findings[..],
        _ => &[],
    };
    api::OperationItem {
        findings: findings
            .iter()
            .map(plasmavmc_proto::convert::drill::finding_to_api)
            .collect(),
        subject: item.subject.clone(),
        action: item.action.verb().to_owned(),
        state: state.into(),
        result: item.result.clone(),
        error,
        vm_id: item.action.vm().map(|vm| vm.to_string()).unwrap_or_default(),
        patch,
    }
}

fn step_to_api(step: &OperationStep) -> api::OperationStep {
    api::OperationStep {
        at_ms: step.at_ms,
        text: step.text.clone(),
    }
}

pub fn decision_to_api(decision: &Stored<Decision>) -> api::Decision {
    api::Decision {
        revision: decision.revision,
        at_ms: decision.value.at_ms,
        kind: decision.value.kind.clone(),
        text: decision.value.text.clone(),
        evidence: decision.value.evidence.clone(),
    }
}

/// The host, if it belongs to the cluster.
pub fn host(view: &ClusterView, heartbeat_ages: &HeartbeatAges, id: HostId) -> Option<api::Host> {
    let HostView {
        record,
        session,
        closing: _,
        heartbeat,
    } = view.hosts.get(&id)?;
    let record = &record.as_ref()?.value;
    let shown = visible::host(view, heartbeat_ages, id);
    let has_vms = heartbeat
        .as_ref()
        .is_some_and(|heartbeat| heartbeat.value.usage.vms > 0);
    let mode = match record.mode() {
        _ if shown.is_shutdown_planned => api::host::Mode::ShuttingDown,
        HostMode::Active => api::host::Mode::Active,
        HostMode::Draining => api::host::Mode::Draining,
        HostMode::Maintenance if has_vms && shown.state == HostState::Alive => api::host::Mode::Draining,
        HostMode::Maintenance => api::host::Mode::Maintenance,
    };
    let mut host = api::Host {
        id: id.to_string(),
        name: record.name().to_string(),
        state: host_state_to_api(shown.state).into(),
        mode: mode.into(),
        addresses: record.addresses().iter().map(ToString::to_string).collect(),
        zone: record.zone().map(ToString::to_string).unwrap_or_default(),
        web_address: plasmavmc_core::certificate::web_address(view, record).unwrap_or_default(),
        heartbeat_age_ms: shown.heartbeat_age_ms.unwrap_or(0),
        epoch: session.as_ref().map_or(0, |session| session.value.epoch.get()),
        ..api::Host::default()
    };
    if let Some(heartbeat) = heartbeat.as_ref().map(|heartbeat| &heartbeat.value) {
        let facts = &heartbeat.facts;
        host.vcpus = heartbeat.capacity.vcpus;
        host.memory_mb = heartbeat.capacity.memory_mb;
        // The last heartbeat of a fenced host still counts the VMs that have failed over.
        if shown.state == HostState::Fenced {
            host.vms = view
                .vms
                .values()
                .filter(|vm| vm.host() == Some(id) && vm.is_desired_on())
                .count() as u32;
        } else {
            host.vms = heartbeat.usage.vms;
            host.vcpus_used = heartbeat.usage.vcpus;
            host.memory_used_mb = heartbeat.usage.memory_mb;
        }
        host.pools = facts.pools.iter().map(ToString::to_string).collect();
        host.pool_places = facts
            .pools
            .iter()
            .map(|pool| pool_to_api(view, record.name(), facts, pool))
            .collect();
        host.shared_pools = facts.shared_pools.iter().map(ToString::to_string).collect();
        host.bridges = facts.bridges.iter().map(ToString::to_string).collect();
        let is_here = |network: &&Stored<Network>| {
            let plugged = NicNetwork::Named(network.value.name.clone());
            view.has_network(record.name(), facts, &plugged)
        };
        let networks = view.networks.values().filter(is_here);
        host.networks = networks.map(|network| network.value.name.to_string()).collect();
        host.accelerator = facts.accelerator.clone();
        let model = facts.processor.as_ref().and_then(|own| common_model(view, id, own));
        host.cpu_model = model.map(ToString::to_string).unwrap_or_default();
        host.version = facts.version.clone();
        host.warnings = facts.warnings.clone();
        host.limitations = facts.limitations.clone();
    }
    Some(with_last_fence(view, id, host))
}

fn host_state_to_api(state: HostState) -> api::host::State {
    match state {
        HostState::Alive => api::host::State::Alive,
        HostState::Silent => api::host::State::Silent,
        HostState::New => api::host::State::New,
        HostState::Fenced => api::host::State::Fenced,
        HostState::Witness => api::host::State::Witness,
    }
}

fn with_last_fence(view: &ClusterView, id: HostId, mut host: api::Host) -> api::Host {
    let mut decisions = view.decisions.values().rev().map(|decision| &decision.value);
    if let Some(fence) = decisions.find(|decision| decision.kind == FENCE_DECISION_KIND && decision.host == Some(id)) {
        host.fenced_at_ms = fence.at_ms;
        host.fence_reason = fence.text.clone();
    }
    host
}

fn pool_to_api(view: &ClusterView, host: &HostName, facts: &HostInfo, pool: &PoolName) -> api::Pool {
    let usage = facts.pool_places.get(pool);
    let remote = view.remote_storage(pool).map(ToString::to_string);
    api::Pool {
        name: pool.to_string(),
        host: host.to_string(),
        shared: facts.shared_pools.contains(pool),
        directory: remote
            .or(usage.map(|usage| usage.directory.display().to_string()))
            .unwrap_or_default(),
        free_mb: usage.map_or(0, |usage| usage.free_mb),
        size_mb: usage.map_or(0, |usage| usage.size_mb),
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_store::samples;

    use super::*;

    #[test]
    fn a_host_is_in_maintenance_once_no_vm_runs_there() {
        let id = samples::host_id(2);
        let mut view = ClusterView::default();
        let record = samples::host_record().with_mode(HostMode::Maintenance);
        *view.hosts.entry(id).or_default() = HostView {
            closing: None,
            record: Some(Stored::new(record.with_departure(None), 1)),
            session: Some(Stored::new(samples::session(1), 2)),
            heartbeat: Some(Stored::new(samples::heartbeat(1), 3)),
        };
        let mut heartbeat_ages = HeartbeatAges::default();
        let off = host(&view, &heartbeat_ages, id).unwrap();
        assert_eq!((off.vms, off.mode()), (2, api::host::Mode::Maintenance));
        heartbeat_ages.age_ms.insert(id, 100);
        assert_eq!(
            host(&view, &heartbeat_ages, id).unwrap().mode(),
            api::host::Mode::Draining
        );
    }
}

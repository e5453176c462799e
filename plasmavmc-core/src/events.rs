//! Turns changes in the store into events that people and programs want to see.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{
    Decision, DeparturePolicy, DesiredPower, DeviceReport, HostId, HostMode, HostRecord, Image, ImageName,
    InstanceNonce, Network, ObservedState, Operation, OperationId, OperationState, Placement, QemuExit, ReplicaRecord,
    ReplicaState, Session, ShortName, VmId, VmRecord, VmRef, VmSpec, VmStatus,
};
use serde_json::Value;

use crate::audit::{AuditRecord, CallOutcome};
use crate::replicas::{MIN_REPLICAS, join_with_and};
use crate::stored::Changed;
use crate::view::ClusterView;
use crate::vms::conditions::no_space_reason;

/// An event of this kind says more than the move of the same transaction.
pub const FAILOVER_KIND: &str = "vm.failover";
pub const MOVE_KIND: &str = "vm.moved";
const KILL_KIND: &str = "vm.killed";

/// Something that happened.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Event {
    /// Machine-readable: `vm.state`.
    pub kind: &'static str,
    /// Human-readable.
    pub text: String,
    pub vm: Option<VmId>,
    pub host: Option<HostId>,
    pub operation: Option<OperationId>,
    /// Who called, if this is a call: a user, `host NAME` or `root on NAME`. Only admins see these events.
    pub caller: Option<String>,
}

impl Event {
    fn new(kind: &'static str, text: String) -> Self {
        Self {
            kind,
            text,
            ..Self::default()
        }
    }

    fn with_vm(self, vm: VmId) -> Self {
        Self { vm: Some(vm), ..self }
    }

    fn with_host(self, host: HostId) -> Self {
        Self {
            host: Some(host),
            ..self
        }
    }
}

/// The event for a change, if the change is worth one. The view provides names.
pub fn from_change(view: &ClusterView, changed: Changed<'_>) -> Option<Event> {
    match changed {
        Changed::VmRecord(vm, before, after) => vm_record_event(*vm, before, after),
        Changed::Placement(vm, before, after) => placement_event(view, *vm, before, after),
        Changed::Status(vm, before, after) => status_event(view, *vm, before, after?),
        Changed::Replicas(vm, before, after) => replica_event(view, *vm, before?, after?),
        Changed::HostRecord(host, before, after) => host_event(*host, before, after),
        Changed::Session(host, before, after) => session_event(view, *host, before, after?),
        Changed::Operation(id, before, after) => operation_event(*id, before, after?),
        Changed::Network(name, before, after) => network_event(name, before, after),
        Changed::Pool(name, _, Some(_)) => Some(Event::new("pool.created", format!("pool {name} was added"))),
        Changed::Pool(name, _, None) => Some(Event::new("pool.deleted", format!("pool {name} was removed"))),
        Changed::Device(name, _, Some(_)) => Some(Event::new("device.created", format!("device {name} was added"))),
        Changed::Device(name, _, None) => Some(Event::new("device.deleted", format!("device {name} was removed"))),
        Changed::DeviceReport(host, before, after) => {
            attachment_event(view, before, after?).map(|it| it.with_host(*host))
        }
        Changed::Certificate(_, before, after) => {
            let issued = after?.issued.as_ref()?;
            let text = format!("a new certificate for {} is in use", issued.names.join(", "));
            (before.and_then(|it| it.issued.as_ref()) != Some(issued)).then(|| Event::new("certificate.issued", text))
        }
        Changed::Image(name, before, after) => image_event(name, before, after),
        // Decisions are visible in the changes that they make, except those to wait and to change the voters.
        Changed::Decision(_, _, after) => decision_event(view, after?),
        Changed::Audit(_, _, after) => Some(audit_event(view, after?)),
        Changed::Config(..)
        | Changed::Closing(..)
        | Changed::Heartbeat(..)
        | Changed::Migration(..)
        | Changed::PoolStamps(..)
        | Changed::CephClients(..)
        | Changed::Name(..)
        | Changed::Number(..)
        | Changed::Address(..)
        | Changed::ExposedPort(..)
        | Changed::DroppedImage(..)
        | Changed::KeptDisks(..)
        | Changed::DeletedVm(..)
        | Changed::Environment(..)
        | Changed::Request(..)
        | Changed::Token(..)
        | Changed::Login(..)
        | Changed::Alerts(..)
        | Changed::Oidc(..)
        | Changed::Snapshots(..)
        | Changed::BackupTarget(..)
        | Changed::BackupPlan(..)
        | Changed::User(..) => None,
    }
}

fn vm_record_event(vm: VmId, before: Option<&VmRecord>, after: Option<&VmRecord>) -> Option<Event> {
    let name = &after.or(before)?.spec().name;
    let event = match (before, after) {
        (None, Some(record)) => {
            let spec = record.spec();
            let plural = if spec.vcpus == 1 { "" } else { "s" };
            let text = format!(
                "VM {name} was created: {} vCPU{plural}, {} MiB",
                spec.vcpus, spec.memory_mb
            );
            Event::new("vm.created", text)
        }
        (_, None) => Event::new("vm.removed", format!("VM {name} was deleted")),
        (Some(before), Some(after)) if after.is_deleted() != before.is_deleted() => {
            Event::new("vm.deleted", format!("VM {name} is being deleted"))
        }
        (Some(before), Some(after)) if after.power() != before.power() => {
            let power = match after.power() {
                DesiredPower::On => "running",
                DesiredPower::Off => "stopped",
            };
            Event::new("vm.power", format!("desired state of VM {name} changed to {power}"))
        }
        (Some(before), Some(after)) if after.spec() != before.spec() => {
            let text = format!(
                "VM {name} was updated: {}",
                describe_changes(before.spec(), after.spec())
            );
            Event::new("vm.updated", text)
        }
        _ => return None,
    };
    Some(event.with_vm(vm))
}

/// Lists what differs. Only sizes are shown with their values, because other fields can hold secrets.
fn describe_changes(before: &VmSpec, after: &VmSpec) -> String {
    let [old, new] = [before, after].map(|spec| serde_json::to_value(spec).unwrap_or_default());
    let fields: BTreeSet<&str> = [&old, &new]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(|object| object.keys().map(String::as_str))
        .filter(|field| old[*field] != new[*field])
        .collect();
    let texts = fields.into_iter().map(|field| match field {
        "vcpus" => format!("vCPUs {} to {}", before.vcpus, after.vcpus),
        "memory_mb" => format!("memory {} MiB to {} MiB", before.memory_mb, after.memory_mb),
        "name" => format!("renamed from {}", before.name),
        "disks" => describe_devices("disk", &old[field], &new[field]),
        "cdroms" => describe_devices("CD drive", &old[field], &new[field]),
        "nics" => describe_devices("network card", &old[field], &new[field]),
        "usb_devices" | "pci_devices" => describe_devices("device", &old[field], &new[field]),
        "copies" => format!("replicas {} to {}", before.replicas, after.replicas),
        "allowed_ports" => "firewall changed".to_owned(),
        "allowed_outgoing" => "outgoing firewall changed".to_owned(),
        "exposed_ports" => "port forwarding changed".to_owned(),
        other => format!("{} changed", other.replace('_', " ")),
    });
    texts.collect::<Vec<_>>().join(", ")
}

/// Compares two lists of devices by their names.
fn describe_devices(kind: &str, before: &Value, after: &Value) -> String {
    fn by_name(list: &Value) -> BTreeMap<&str, &Value> {
        let devices = list.as_array().into_iter().flatten();
        devices
            .filter_map(|device| Some((device["name"].as_str()?, device)))
            .collect()
    }
    let (old, new) = (by_name(before), by_name(after));
    let names: BTreeSet<&str> = old.keys().chain(new.keys()).copied().collect();
    let changes = names.into_iter().filter_map(|name| {
        let what = match (old.get(name), new.get(name)) {
            (None, _) => "added".to_owned(),
            (_, None) => "removed".to_owned(),
            (Some(old), Some(new)) if old == new => return None,
            (Some(old), Some(new)) if old["iso"] != new["iso"] => match new["iso"].as_str() {
                Some(iso) => format!("holds {iso}"),
                None => "ejected".to_owned(),
            },
            (Some(old), Some(new)) => match (old["size_mb"].as_u64(), new["size_mb"].as_u64()) {
                (Some(from), Some(to)) if from != to => format!("resized from {from} MiB to {to} MiB"),
                _ => "changed".to_owned(),
            },
        };
        Some(format!("{kind} {name} {what}"))
    });
    let text = changes.collect::<Vec<_>>().join(", ");
    if text.is_empty() {
        format!("{kind}s reordered")
    } else {
        text
    }
}

fn placement_event(
    view: &ClusterView,
    vm: VmId,
    before: Option<&Placement>,
    after: Option<&Placement>,
) -> Option<Event> {
    let placement = after?;
    let (name, host) = (view.vm_name(vm), view.host_name(placement.host));
    let event = match before {
        None => Event::new("vm.placed", format!("VM {name} was placed on {host}")),
        Some(before) if before.host == placement.host => {
            Event::new(MOVE_KIND, format!("VM {name} was placed on {host} again"))
        }
        Some(before) => {
            let text = format!("VM {name} was moved from {} to {host}", view.host_name(before.host));
            Event::new(MOVE_KIND, text)
        }
    };
    Some(event.with_vm(vm).with_host(placement.host))
}

/// The first device that a VM has got or lost.
fn attachment_event(view: &ClusterView, before: Option<&DeviceReport>, after: &DeviceReport) -> Option<Event> {
    let mut attachments = after.attachments.iter();
    let (name, attachment) =
        attachments.find(|(name, it)| before.and_then(|it| it.attachments.get(name)) != Some(it))?;
    let vm = view.vm_name(attachment.vm);
    let text = match &attachment.problem {
        None => format!("device {name} was attached to VM {vm}"),
        Some(problem) => format!("VM {vm} runs without device {name}: {problem}"),
    };
    Some(Event::new("vm.device", text).with_vm(attachment.vm))
}

fn status_event(view: &ClusterView, vm: VmId, before: Option<&VmStatus>, after: &VmStatus) -> Option<Event> {
    let name = view.vm_name(vm);
    let crashes = |status: Option<&VmStatus>| status.and_then(|status| status.crashes_at_ms.last().copied());
    let has_crashed = before.is_some() && crashes(before) < crashes(Some(after));
    let is_same = before.is_some_and(|before| before.state == after.state);
    let event = if has_crashed && after.last_exit == Some(QemuExit::Unseen) {
        Event::new(
            "vm.crashed",
            format!("VM {name} stopped while its host or its server was down"),
        )
    } else if has_crashed {
        let texts: Vec<&str> = after
            .conditions
            .iter()
            .map(|condition| condition.text.as_str())
            .collect();
        Event::new("vm.crashed", format!("VM {name} crashed: {}", texts.join("; ")))
    } else if is_same {
        return agent_event(&name, before, after).map(|event| event.with_vm(vm));
    } else {
        let state = after.state.vm_state();
        let text = match &after.state {
            ObservedState::Failed { reason } => format!("VM {name} is {state}: {reason}"),
            ObservedState::Paused { cause } => {
                let why = no_space_reason(after).unwrap_or(cause.as_str());
                format!("VM {name} is {state}: {why}")
            }
            _ => format!("VM {name} is {state}"),
        };
        Event::new("vm.state", text)
    };
    let event = event.with_vm(vm);
    let placement = view.vms.get(&vm).and_then(|vm| vm.placement.as_ref());
    let is_current = placement.filter(|placement| placement.value.incarnation == after.incarnation);
    Some(match is_current {
        Some(placement) => event.with_host(placement.value.host),
        None => event,
    })
}

fn agent_event(name: &str, before: Option<&VmStatus>, after: &VmStatus) -> Option<Event> {
    use plasmavmc_types::AgentHealth as Health;
    let text = match (before?.agent, after.agent) {
        (before, after) if before == after => return None,
        (_, Health::Responding) => format!("the guest agent of VM {name} is responding"),
        (_, Health::NotResponding) => format!("the guest agent of VM {name} is not responding"),
        _ => return None,
    };
    Some(Event::new("vm.agent", text))
}

/// Reports a change of the in-sync set, and whether the data would now survive a host failure.
fn replica_event(view: &ClusterView, vm: VmId, before: &ReplicaRecord, after: &ReplicaRecord) -> Option<Event> {
    // Ignores the temporary replica of a migration: nobody requested it as protection.
    view.vm_record(vm).filter(|record| record.spec().replicas > 1)?;
    let in_sync = |replicas: &ReplicaRecord| -> Vec<HostId> {
        let replicas = replicas
            .replicas
            .iter()
            .filter(|(_, replica)| replica.state == ReplicaState::InSync);
        replicas.map(|(host, _)| *host).collect()
    };
    let (had, has) = (in_sync(before), in_sync(after));
    if had == has || has.is_empty() {
        return None;
    }
    let hosts: Vec<String> = has.iter().map(|host| view.host_name(*host)).collect();
    let (name, hosts) = (view.vm_name(vm), join_with_and(&hosts));
    let text = if has.len() >= MIN_REPLICAS {
        format!("the disks of VM {name} are in sync on {hosts}")
    } else {
        format!("VM {name} is not protected: the only up-to-date copy of its disks is on {hosts}")
    };
    Some(Event::new("vm.replicas", text).with_vm(vm))
}

fn host_event(host: HostId, before: Option<&HostRecord>, after: Option<&HostRecord>) -> Option<Event> {
    let name = after.or(before)?.name();
    let event = match (before, after) {
        (None, Some(_)) => Event::new("host.joined", format!("host {name} joined the cluster")),
        (_, None) => Event::new("host.removed", format!("host {name} was removed from the cluster")),
        (Some(before), Some(after)) if before.mode() != after.mode() => {
            let mode = match after.mode() {
                HostMode::Active => "active",
                HostMode::Draining => "draining",
                HostMode::Maintenance => "in maintenance",
            };
            Event::new("host.mode", format!("host {name} is now {mode}"))
        }
        (Some(before), Some(after)) if host_departure(before) != host_departure(after) => {
            let text = match after.departure().map(|departure| departure.leaving) {
                Some(DeparturePolicy::Move) => {
                    format!("host {name} is shutting down; its VMs move to other hosts where possible")
                }
                Some(DeparturePolicy::Stay) => format!("host {name} is shutting down; its VMs stay on this host"),
                None => format!("the shutdown of host {name} was cancelled"),
            };
            Event::new("host.shutdown", text)
        }
        _ => return None,
    };
    Some(event.with_host(host))
}

/// Without its times, which change when the migrations are over.
fn host_departure(host: &HostRecord) -> Option<(InstanceNonce, DeparturePolicy)> {
    host.departure().map(|it| (it.instance, it.leaving))
}

fn network_event(name: &ShortName, before: Option<&Network>, after: Option<&Network>) -> Option<Event> {
    let (kind, what) = match (before, after) {
        (None, _) => ("network.created", "was created"),
        (_, None) => ("network.deleted", "was deleted"),
        (before, after) if before == after => return None,
        _ => (
            "network.changed",
            "was updated: VMs on this network get the change at their next start",
        ),
    };
    Some(Event::new(kind, format!("network {name} {what}")))
}

fn image_event(name: &ImageName, before: Option<&Image>, after: Option<&Image>) -> Option<Event> {
    let (kind, what) = match (before, after) {
        (None, _) => ("image.created", "was added"),
        (_, None) => ("image.deleted", "was deleted"),
        (Some(before), Some(after)) if before.digest == after.digest => return None,
        _ => ("image.replaced", "was updated: only new disks use the new version"),
    };
    Some(Event::new(kind, format!("image {name} {what}")))
}

fn session_event(view: &ClusterView, host: HostId, before: Option<&Session>, after: &Session) -> Option<Event> {
    let name = view.host_name(host);
    let text = if !after.is_open() {
        format!(
            "host {name} is offline and was fenced, so it may no longer run HA VMs: its protected VMs fail over, and the others stay down"
        )
    } else if before.is_some_and(|before| before.epoch == after.epoch && before.is_open()) {
        return None;
    } else {
        format!("host {name} is online")
    };
    Some(Event::new("host.session", text).with_host(host))
}

fn operation_event(id: OperationId, before: Option<&Operation>, after: &Operation) -> Option<Event> {
    let what = after.title();
    let (kind, text) = match (&after.state, before.map(|before| &before.state)) {
        (state, Some(before)) if state == before => return None,
        (OperationState::Pending, _) => ("operation.begun", format!("{what} requested")),
        (OperationState::Running, None) if after.step.is_empty() => ("operation.begun", format!("{what} started")),
        (OperationState::Running, _) if after.step.is_empty() => ("operation.running", format!("{what} started")),
        (OperationState::Running, _) => ("operation.running", format!("{what}: {}", after.step)),
        (OperationState::Done, _) => ("operation.ended", format!("{what} completed")),
        (OperationState::Failed(error), _) => ("operation.ended", format!("{what} failed: {error}")),
        (OperationState::Cancelled, _) => ("operation.ended", format!("{what} was cancelled")),
    };
    let mut event = Event::new(kind, text);
    event.vm = after.vm();
    event.operation = Some(id);
    event.host = after.host();
    Some(event)
}

fn decision_event(view: &ClusterView, decision: &Decision) -> Option<Event> {
    if decision.kind == crate::voters::DECISION_KIND {
        return Some(Event::new("cluster.voters", decision.text.clone()));
    }
    if decision.kind == crate::nfs::DECISION_KIND {
        return Some(Event {
            host: decision.host,
            ..Event::new("pool.locks", decision.text.clone())
        });
    }
    if decision.kind == crate::values::LEFTOVER_DECISION_KIND {
        return Some(Event {
            host: decision.host,
            ..Event::new("pool.leftover", decision.text.clone())
        });
    }
    let (kind, joint) = match decision.kind.as_str() {
        _ if crate::failover::history::is_failover(decision) => (FAILOVER_KIND, ""),
        crate::firmware::DECISION_KIND => ("vm.firmware", ":"),
        crate::values::GIVE_UP_DECISION_KIND => ("vm.unstarted", ":"),
        crate::values::REPAIR_DECISION_KIND => ("vm.repaired", ":"),
        crate::values::DISCARD_DECISION_KIND => ("vm.discarded", ":"),
        crate::values::SHUTDOWN_KILL_DECISION_KIND => (KILL_KIND, ""),
        crate::values::WAIT_DECISION_KIND => ("vm.waits", " cannot start yet:"),
        _ => return None,
    };
    let vm = decision.vm?;
    let text = format!("VM {}{joint} {}", view.vm_name(vm), decision.text);
    let mut event = Event::new(kind, text).with_vm(vm);
    if matches!(kind, FAILOVER_KIND | KILL_KIND) {
        event.host = decision.host;
    }
    Some(event)
}

fn audit_event(view: &ClusterView, record: &AuditRecord) -> Event {
    let kind = match record.outcome {
        CallOutcome::Done | CallOutcome::Abandoned => "call.made",
        CallOutcome::Error(_) => "call.error",
        CallOutcome::Refused(_) => "call.refused",
    };
    let vm = record.is_about_vm().then(|| record.target.parse::<VmRef>());
    Event {
        vm: vm.and_then(Result::ok).and_then(|vm| view.find_vm(&vm)),
        caller: Some(record.who.clone()),
        ..Event::new(kind, with_target_name(view, record).text())
    }
}

/// The web UI names a host by its id.
fn with_target_name(view: &ClusterView, record: &AuditRecord) -> AuditRecord {
    let host = record
        .target
        .parse()
        .ok()
        .filter(|host| view.host_record(*host).is_some());
    AuditRecord {
        target: host.map_or_else(|| record.target.clone(), |host| view.host_name(host)),
        ..record.clone()
    }
}

#[cfg(test)]
mod tests;

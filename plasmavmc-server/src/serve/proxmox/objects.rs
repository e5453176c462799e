//! Our hosts, VMs, pools and operations in the shapes of Proxmox's API. Booleans are 0 and 1 there, and sizes in bytes.

use std::collections::BTreeMap;

use plasmavmc_proto::api::agent::Period;
use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_proto::api::{self, AgentPolicy, DiskBus, Host, NicModel, Operation, Role, Vm, host, nic, operation, vm};
use plasmavmc_store::clock::wall_ms;
use serde_json::{Value, json};

const CLUSTER_NAME: &str = "plasmavmc";

const fn bytes(mb: u64) -> u64 {
    mb.saturating_mul(1 << 20)
}

/// The processor as a ratio, and the memory in bytes.
fn usage(period: Option<&Period>, memory_mb: u64) -> (f64, u64) {
    let (cpu, memory) = period.map_or((0, 0), |it| (it.cpu_permille, it.memory_permille));
    (
        f64::from(cpu) / 1000.0,
        (bytes(memory_mb) / 1000).saturating_mul(memory.into()),
    )
}

/// What the stream of the overview has sent.
#[derive(Debug, Default)]
pub struct ClusterState {
    status: api::ClusterStatus,
    hosts: Vec<Host>,
    usages: Option<api::VmUsages>,
    vms: BTreeMap<String, Vm>,
}

impl ClusterState {
    /// Returns whether the state is complete.
    pub fn update(&mut self, message: api::Overview) -> bool {
        if let Some(status) = message.status {
            self.status = status;
        }
        if let Some(listed) = message.hosts {
            self.hosts = listed.hosts;
        }
        self.usages = message.usages.or(self.usages.take());
        self.vms.extend(message.vms.into_iter().map(|vm| (vm.id.clone(), vm)));
        self.vms.retain(|id, _| !message.removed.contains(id));
        message.is_current && self.usages.is_some() && !self.status.answered_by.is_empty()
    }

    fn is_online(&self, host: &Host) -> bool {
        let is_reachable = self
            .status
            .members
            .iter()
            .any(|it| it.name == host.name && it.is_reachable);
        host.state() == host::State::Alive || (host.state() == host::State::Witness && is_reachable)
    }

    /// In Proxmox, every VM is on a node.
    fn node_of<'a>(&'a self, vm: &'a Vm) -> &'a str {
        if vm.host.is_empty() {
            &self.status.answered_by
        } else {
            &vm.host
        }
    }

    /// `/cluster/status`.
    pub fn members(&self) -> Value {
        let cluster = json!({
            "type": "cluster", "id": "cluster", "name": CLUSTER_NAME, "version": 1,
            "nodes": self.hosts.len(), "quorate": u8::from(self.status.has_quorum),
        });
        let nodes = self.hosts.iter().zip(1..).map(|(host, number)| {
            json!({
                "type": "node", "id": format!("node/{}", host.name), "name": host.name, "nodeid": number, "level": "",
                "ip": ip_address(host), "online": u8::from(self.is_online(host)),
                "local": u8::from(host.name == self.status.answered_by),
            })
        });
        [cluster].into_iter().chain(nodes).collect()
    }

    /// `/cluster/resources`, of one kind or of all.
    pub fn resources(&self, kind: Option<&str>) -> Value {
        let is_wanted = |name: &str| kind.is_none_or(|kind| kind == name);
        let vms = self.vms.values().filter(|_| is_wanted("vm")).map(|vm| self.vm(vm));
        let nodes = self
            .hosts
            .iter()
            .filter(|_| is_wanted("node"))
            .map(|host| self.node(host));
        let pools = self
            .hosts
            .iter()
            .filter(|_| is_wanted("storage"))
            .flat_map(|host| self.pools(host));
        vms.chain(nodes).chain(pools).collect()
    }

    /// `/nodes/NODE/PART`.
    pub fn of_node(&self, name: &str, part: &str) -> Option<Value> {
        let host = self.hosts.iter().find(|host| host.name == name)?;
        let node = self.node(host);
        let space = |used: &Value, total: &Value| {
            let free = total.as_u64().unwrap_or(0).saturating_sub(used.as_u64().unwrap_or(0));
            json!({"used": used, "total": total, "free": free, "avail": free})
        };
        Some(match part {
            "qemu" => self
                .vms
                .values()
                .filter(|vm| self.node_of(vm) == name)
                .map(|vm| self.vm(vm))
                .collect(),
            "storage" => Value::from_iter(self.pools(host).map(|pool| {
                let mut space = space(&pool["disk"], &pool["maxdisk"]);
                space["type"] = "dir".into();
                space["active"] = u8::from(self.is_online(host)).into();
                merged(pool, space)
            })),
            // Inventories take the address of the interface that has a gateway.
            "network" => {
                json!([{"iface": "default", "type": "eth", "active": 1, "address": ip_address(host), "gateway": ""}])
            }
            _ => json!({
                "cpu": node["cpu"], "uptime": 0, "memory": space(&node["mem"], &node["maxmem"]),
                "rootfs": space(&node["disk"], &node["maxdisk"]), "swap": space(&json!(0), &json!(0)),
                "cpuinfo": {"cpus": node["maxcpu"], "model": host.cpu_model}, "pveversion": format!("plasmavmc/{}", host.version),
            }),
        })
    }

    fn node(&self, host: &Host) -> Value {
        let (cpu, memory) = usage(
            self.usages.as_ref().and_then(|it| it.hosts.get(&host.id)),
            host.memory_mb,
        );
        let default_pool = host.pool_places.iter().find(|pool| pool.name == "default");
        let (free_mb, size_mb) = default_pool.map_or((0, 0), |pool| (pool.free_mb, pool.size_mb));
        json!({
            "type": "node", "id": format!("node/{}", host.name), "node": host.name, "level": "", "uptime": 0,
            "status": if self.is_online(host) { "online" } else { "offline" },
            "cpu": cpu, "maxcpu": host.vcpus, "mem": memory, "maxmem": bytes(host.memory_mb),
            "disk": bytes(size_mb.saturating_sub(free_mb)), "maxdisk": bytes(size_mb),
        })
    }

    fn pools<'a>(&'a self, host: &'a Host) -> impl Iterator<Item = Value> + 'a {
        host.pool_places.iter().map(|pool| {
            json!({
                "type": "storage", "id": format!("storage/{}/{}", host.name, pool.name), "node": host.name,
                "storage": pool.name, "plugintype": "dir", "content": "images,iso", "shared": u8::from(pool.shared),
                "status": if self.is_online(host) { "available" } else { "unknown" }, "enabled": 1,
                "disk": bytes(pool.size_mb.saturating_sub(pool.free_mb)), "maxdisk": bytes(pool.size_mb),
            })
        })
    }

    fn vm(&self, vm: &Vm) -> Value {
        let status = vm_status(vm, self.usages.as_ref().and_then(|it| it.vms.get(&vm.id)));
        merged(
            status,
            json!({"type": "qemu", "id": format!("qemu/{}", vm.vmid), "node": self.node_of(vm)}),
        )
    }

    pub fn vms_without_plan(&self, backups: &[api::BackupState]) -> Value {
        let has_plan = |vm: &&Vm| {
            backups
                .iter()
                .any(|state| state.vm_id == vm.id && !state.plan.is_empty())
        };
        let without = self.vms.values().filter(|vm| !has_plan(vm));
        without
            .map(|vm| json!({"type": "qemu", "vmid": vm.vmid, "name": vm.name}))
            .collect()
    }
}

fn merged(mut object: Value, more: Value) -> Value {
    if let (Some(fields), Value::Object(more)) = (object.as_object_mut(), more) {
        fields.extend(more);
    }
    object
}

fn ip_address(host: &Host) -> &str {
    let address = host.addresses.first().and_then(|address| address.rsplit_once(':'));
    address.map_or("", |(ip, _)| ip.trim_matches(['[', ']']))
}

/// A label `env=prod` is the tag `env.prod`.
fn tags(spec: &api::VmSpec) -> String {
    let tag = |(key, value): (&String, &String)| format!("{key}.{value}").trim_end_matches('.').to_owned();
    Vec::from_iter(spec.labels.iter().map(tag)).join(";")
}

pub fn vm_status(vm: &Vm, period: Option<&Period>) -> Value {
    let spec = vm.spec.clone().unwrap_or_default();
    let (status, in_qemu) = match vm.state() {
        vm::State::Running | vm::State::Migrating | vm::State::Stopping => ("running", "running"),
        vm::State::Paused | vm::State::Frozen => ("running", "paused"),
        vm::State::Pending | vm::State::Starting | vm::State::Stopped | vm::State::Failed => ("stopped", "stopped"),
        vm::State::Unknown | vm::State::Unspecified => ("unknown", "unknown"),
    };
    let (cpu, memory) = usage(period.filter(|_| status == "running"), spec.memory_mb);
    let uptime_s = if vm.ready_since_ms == 0 {
        0
    } else {
        wall_ms().saturating_sub(vm.ready_since_ms) / 1000
    };
    json!({
        "vmid": vm.vmid, "name": vm.name, "status": status, "qmpstatus": in_qemu, "template": 0, "tags": tags(&spec),
        "cpu": cpu, "cpus": spec.vcpus, "maxcpu": spec.vcpus, "mem": memory, "maxmem": bytes(spec.memory_mb),
        "disk": 0, "maxdisk": bytes(spec.disks.first().map_or(0, |disk| disk.size_mb)), "uptime": uptime_s,
        "netin": 0, "netout": 0, "diskread": 0, "diskwrite": 0, "ha": {"managed": u8::from(vm.leased)},
    })
}

pub fn vm_config(vm: &Vm) -> Value {
    let spec = vm.spec.clone().unwrap_or_default();
    let mut config = json!({
        "name": vm.name, "description": spec.notes, "tags": tags(&spec), "cores": spec.vcpus, "sockets": 1,
        "memory": spec.memory_mb.to_string(), "onboot": u8::from(vm.power_on), "digest": vm.generation.to_string(),
        "agent": if spec.agent() == AgentPolicy::None { "0" } else { "1" },
    });
    for (index, disk) in spec.disks.iter().enumerate() {
        let bus = match disk.bus() {
            DiskBus::VirtioBlk => "virtio",
            DiskBus::VirtioScsi => "scsi",
            DiskBus::Sata => "sata",
        };
        let place = match disk.location.as_ref().and_then(|it| it.location.as_ref()) {
            Some(Location::Volume(volume)) => format!("{}:{}", volume.pool, volume.volume),
            Some(Location::Path(path)) => path.clone(),
            None => continue,
        };
        config[format!("{bus}{index}")] = format!("{place},size={}M", disk.size_mb).into();
    }
    for (index, card) in spec.nics.iter().enumerate() {
        let model = if card.model() == NicModel::Virtio {
            "virtio"
        } else {
            "e1000"
        };
        let bridge = match &card.network {
            Some(nic::Network::Named(name) | nic::Network::Bridge(name)) => format!(",bridge={name}"),
            _ => String::new(),
        };
        config[format!("net{index}")] = format!("{model}={}{bridge}", card.mac).into();
    }
    config
}

pub fn snapshots(snapshots: &[api::Snapshot]) -> Value {
    let current = snapshots.iter().find(|it| it.is_current).map_or("", |it| &it.name);
    let taken = snapshots.iter().map(|it| {
        json!({"name": it.name, "description": it.description, "parent": it.parent, "snaptime": it.created_at_ms / 1000})
    });
    taken
        .chain([json!({"name": "current", "description": "", "parent": current})])
        .collect()
}

pub fn interfaces(guest: &api::GuestInfo) -> Value {
    let address = |text: &String| {
        let (ip, prefix) = text.split_once('/').unwrap_or((text, ""));
        let kind = if ip.contains(':') { "ipv6" } else { "ipv4" };
        json!({"ip-address": ip, "ip-address-type": kind, "prefix": prefix.parse::<u8>().unwrap_or_default()})
    };
    let cards = guest.interfaces.iter().map(|card| {
        let addresses = Value::from_iter(card.addresses.iter().map(address));
        json!({"name": card.name, "hardware-address": card.mac, "ip-addresses": addresses})
    });
    json!({"result": Value::from_iter(cards)})
}

pub fn permissions(role: Role) -> Value {
    let mut privileges = json!({"Sys.Audit": 1, "VM.Audit": 1, "Datastore.Audit": 1});
    if role >= Role::Operator {
        privileges["VM.PowerMgmt"] = 1.into();
    }
    Value::from_iter(["/", "/nodes", "/vms", "/storage"].map(|path| (path, privileges.clone())))
}

/// A UPID. The id of the operation stands where Proxmox has the name of a token.
pub fn task_id(node: &str, vmid: &str, action: &str, operation: &Operation) -> String {
    let (started_s, user, id) = (operation.created_at_ms / 1000, &operation.requested_by, &operation.id);
    format!("UPID:{node}:00000000:00000000:{started_s:08X}:qm{action}:{vmid}:{user}@pve!{id}:")
}

pub fn operation_id(task_id: &str) -> &str {
    task_id.rsplit('!').next().unwrap_or_default().trim_end_matches(':')
}

/// `/nodes/NODE/tasks/UPID/PART`.
pub fn task(task_id: &str, part: &str, operation: &Operation) -> Option<Value> {
    let outcome = match operation.state() {
        operation::State::Done => Some("OK"),
        operation::State::Failed => operation.error.as_ref().map(|error| error.message.as_str()),
        operation::State::Cancelled => Some("cancelled"),
        _ => None,
    };
    let task = json!({"upid": task_id, "node": operation.host, "starttime": operation.created_at_ms / 1000});
    match (part, outcome) {
        ("status", None) => Some(merged(task, json!({"status": "running"}))),
        ("status", Some(outcome)) => Some(merged(task, json!({"status": "stopped", "exitstatus": outcome}))),
        ("log", _) => {
            let lines = operation.steps.iter().map(|step| step.text.as_str()).chain(outcome);
            Some(
                lines
                    .zip(1..)
                    .map(|(text, number)| json!({"n": number, "t": text}))
                    .collect(),
            )
        }
        _ => None,
    }
}

//! A small cluster for tests: hosts that take 32 vcpus and 8192 MiB, VMs of 1 and 1024.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{
    Address, AgentHealth, AttemptId, BootId, BridgeName, Departure, DeparturePolicy, DesiredPower, Epoch, Heartbeat,
    HeartbeatFields, HostCapacity, HostId, HostInfo, HostMode, HostName, HostRecord, Image, ImageDigest, ImageName,
    Incarnation, InstanceNonce, Lan, Network, NetworkKind, ObservedState, Operation, OperationId, OperationKind,
    OperationState, Placement, PoolName, PrivateNetwork, QemuProcess, ReportedGuestInfo, Session, SessionState,
    ShortName, Task, Usage, VmId, VmName, VmNumber, VmRecord, VmSpec, VmSpecFields, VmStatus, VmStatusFields,
};

use crate::quorum::{RunOut, SessionReport, VoterSetId};
use crate::stored::Key;
use crate::view::{ClusterView, HeartbeatAges, Stored};

/// The text of an id that contains a number.
fn uuid_text(kind: u8, number: u32) -> String {
    format!("{kind:08x}-0000-4000-8000-{number:012x}")
}

pub fn vm_id(number: u32) -> VmId {
    uuid_text(1, number).parse().unwrap()
}

pub fn host_id(number: u32) -> HostId {
    uuid_text(2, number).parse().unwrap()
}

pub fn operation_id(number: u32) -> OperationId {
    uuid_text(3, number).parse().unwrap()
}

pub fn attempt_id(number: u32) -> AttemptId {
    uuid_text(4, number).parse().unwrap()
}

pub fn qemu_process() -> QemuProcess {
    QemuProcess {
        pid: 4711,
        start_time_ticks: 1,
    }
}

pub fn image() -> Image {
    Image {
        name: ImageName::new("debian-12").unwrap(),
        digest: ImageDigest::new([7; 32]),
        size_mb: 3072,
        file_bytes: 1 << 28,
        source: "https://example.org/debian-12.qcow2".to_owned(),
        published: String::new(),
        user: None,
        created_at_ms: 1,
        iso: false,
        owner: None,
    }
}

/// The wall clock of every test.
pub const NOW_MS: u64 = 1_000_000_000;

/// A cluster that a test builds step by step.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    pub view: ClusterView,
    pub heard: HeartbeatAges,
}

impl Cluster {
    pub fn with_hosts(count: u32) -> Self {
        (1..=count).fold(Self::default(), |cluster, number| cluster.with_host(number, |_| ()))
    }

    fn next_revision(&mut self) -> u64 {
        self.view.revision += 1;
        self.view.revision
    }

    pub fn with_host(mut self, number: u32, edit: impl FnOnce(&mut HeartbeatFields)) -> Self {
        let id = host_id(number);
        let name = HostName::new(format!("h{number}")).unwrap();
        let address: Address = format!("h{number}:50051").parse().unwrap();
        let record = HostRecord::new(id, name, vec![address]).unwrap();
        let mut fields = HeartbeatFields {
            epoch: Epoch::FIRST,
            instance: uuid_text(5, number).parse::<InstanceNonce>().unwrap(),
            boot_id: uuid_text(6, number).parse::<BootId>().unwrap(),
            at_ms: NOW_MS,
            lease_ms: 4000,
            failover_ms: 6000,
            capacity: HostCapacity {
                vcpus: 32,
                memory_mb: 8192,
            },
            usage: Usage::default(),
            facts: HostInfo::default(),
        };
        edit(&mut fields);
        let session = Session {
            epoch: fields.epoch,
            instance: fields.instance,
            boot_id: fields.boot_id,
            state: SessionState::Open,
        };
        let (first, second, third) = (self.next_revision(), self.next_revision(), self.next_revision());
        let host = self.view.hosts.entry(id).or_default();
        host.record = Some(Stored::new(record, first));
        host.session = Some(Stored::new(session, second));
        host.heartbeat = Some(Stored::new(Heartbeat::new(fields).unwrap(), third));
        self.heard.age_ms.insert(id, 500);
        self
    }

    pub fn with_host_mode(self, host: u32, mode: HostMode) -> Self {
        self.change_host(host, |record| record.with_mode(mode))
    }

    pub fn change_host(mut self, host: u32, change: impl FnOnce(HostRecord) -> HostRecord) -> Self {
        let revision = self.next_revision();
        let record = &mut self.view.hosts.get_mut(&host_id(host)).unwrap().record;
        let changed = change(record.take().unwrap().value);
        *record = Some(Stored::new(changed, revision));
        self
    }

    /// The host is about to be switched off.
    pub fn with_departing_host(mut self, host: u32, leaving: DeparturePolicy, until_ms: u64) -> Self {
        let revision = self.next_revision();
        let known = self.view.hosts.get_mut(&host_id(host)).unwrap();
        let departure = Departure {
            stage_ms: 0,
            ends_quorum: false,
            instance: known.session.as_ref().unwrap().value.instance,
            leaving,
            until_ms,
            migrate_until_ms: 0,
        };
        let changed = known.record.take().unwrap().value.with_departure(Some(departure));
        known.record = Some(Stored::new(changed, revision));
        self
    }

    /// The host has booted again, and opened its next session.
    pub fn with_rebooted_host(mut self, host: u32) -> Self {
        let revision = self.next_revision();
        let session = &mut self.view.hosts.get_mut(&host_id(host)).unwrap().session;
        let before = session.take().unwrap().value;
        let next = Session {
            epoch: before.epoch.next().unwrap(),
            instance: uuid_text(7, host).parse::<InstanceNonce>().unwrap(),
            boot_id: uuid_text(8, host).parse::<BootId>().unwrap(),
            state: SessionState::Open,
        };
        *session = Some(Stored::new(next, revision));
        self
    }

    /// A member that votes and runs no VMs.
    pub fn with_witness(mut self, number: u32) -> Self {
        self = self.with_host(number, |_| ());
        let host = self.view.hosts.get_mut(&host_id(number)).unwrap();
        let record = host.record.take().unwrap();
        host.record = Some(Stored::new(record.value.with_witness(true), record.revision));
        (host.session, host.heartbeat) = (None, None);
        self.heard.age_ms.remove(&host_id(number));
        self
    }

    /// The host was removed from the cluster.
    pub fn without_host(mut self, host: u32) -> Self {
        self.view.hosts.remove(&host_id(host));
        self.heard.age_ms.remove(&host_id(host));
        self
    }

    pub fn with_silent_host(mut self, host: u32, ago_ms: u64) -> Self {
        let id = host_id(host);
        let report = SessionReport {
            session: self.view.revision_of(&Key::Session(id)),
            silent_ms: Some(ago_ms),
            heard_ms: Some(ago_ms),
            run_out: None,
        };
        self.heard.age_ms.insert(id, ago_ms);
        self.heard.voters.sessions.insert(id, report);
        self
    }

    /// The voters say that they have applied the closing of this host, and that their grants have run out.
    pub fn with_grants_run_out(mut self, host: u32) -> Self {
        let id = host_id(host);
        let run_out = RunOut {
            closing: self.view.revision_of(&Key::Closing(id)),
            failover_ms: self.view.hosts[&id].stored_terms().unwrap().failover_ms,
        };
        self.heard.voters.sessions.get_mut(&id).unwrap().run_out = Some((VoterSetId::default(), run_out));
        self
    }

    /// The reader has been the leader for this long.
    pub fn with_leader_tenure(mut self, led_ms: u64) -> Self {
        self.heard.leading_for_ms = Some(led_ms);
        self
    }

    pub fn with_network(self, name: &str, bridge: &str) -> Self {
        let lan = Lan {
            bridge: BridgeName::new(bridge).unwrap(),
            bridges: BTreeMap::new(),
            direct: false,
            vlan: None,
        };
        self.with_network_kind(name, NetworkKind::Lan(lan))
    }

    /// A network that every host has.
    pub fn with_private_network(self, name: &str, subnet: &str) -> Self {
        let private = PrivateNetwork::new(1, subnet.parse().unwrap(), true).unwrap();
        self.with_network_kind(name, NetworkKind::Private(private))
    }

    fn with_network_kind(mut self, name: &str, kind: NetworkKind) -> Self {
        let revision = self.next_revision();
        let name = ShortName::new(name).unwrap();
        self.view.put(Network { name, kind }.into(), revision);
        self
    }

    pub fn with_vm(self, number: u32) -> Self {
        self.with_custom_vm(number, |_| ())
    }

    /// A VM that is off, and whose disk is to be a linked clone of the file of [`image`].
    pub fn with_stopped_clone(self, number: u32, edit: impl FnOnce(&mut VmSpecFields)) -> Self {
        use plasmavmc_types::{BackingImage, Disk, DiskFormat, DiskLocation};

        let in_pool = |volume| DiskLocation::Volume {
            pool: PoolName::new("default").unwrap(),
            volume,
        };
        let name = ShortName::new("root").unwrap();
        let mut disk = Disk::new(name.clone(), in_pool(name), 8);
        disk.backing = vec![BackingImage {
            location: in_pool(image().digest.volume_name()),
            format: DiskFormat::Qcow2,
        }];
        let cluster = self.with_custom_vm(number, |fields| {
            fields.disks = vec![disk];
            edit(fields);
        });
        cluster.with_power_off(number)
    }

    /// The record of disks that were kept on this host when the VM was deleted.
    pub fn with_kept_disks(mut self, vm: u32, host: HostId) -> Self {
        let kept = crate::stored::KeptDisks {
            raw_volumes: BTreeSet::new(),
            firmware: None,
            firmware_pools: Vec::new(),
            vm_name: VmName::new("old").unwrap(),
            at_ms: NOW_MS,
            options: String::new(),
            host: Some(host),
        };
        self.view.put(crate::stored::Entry::KeptDisks(vm_id(vm), kept), 1);
        self
    }

    pub fn with_nfs_vm(mut self, number: u32) -> Self {
        use plasmavmc_types::{Disk, DiskLocation};

        let (pool, volume) = (PoolName::new("nas").unwrap(), ShortName::new("root").unwrap());
        let record = crate::stored::PoolRecord {
            remote: Some(crate::stored::RemoteStorage::Nfs("nas:/vms".to_owned())),
            ..Default::default()
        };
        self.view.put(record.entry(&pool), self.view.revision);
        let disk = Disk::new(volume.clone(), DiskLocation::Volume { pool, volume }, 8);
        self.with_custom_vm(number, |fields| fields.disks = vec![disk])
    }

    /// A VM that is wanted on and placed nowhere.
    pub fn with_custom_vm(mut self, number: u32, edit: impl FnOnce(&mut VmSpecFields)) -> Self {
        let name = VmName::new(format!("vm{number}")).unwrap();
        let mut fields = VmSpecFields::new(name.clone(), 1, 1024);
        edit(&mut fields);
        let number_of_vm = VmNumber::new(100 + number).unwrap();
        let record = VmRecord::create(vm_id(number), number_of_vm, VmSpec::new(fields).unwrap()).unwrap();
        let revision = self.next_revision();
        self.view.names.insert(name, Stored::new(vm_id(number), 1));
        self.view.numbers.insert(number_of_vm, Stored::new(vm_id(number), 1));
        self.view.vms.entry(vm_id(number)).or_default().record = Some(Stored::new(record, revision));
        self
    }

    pub fn change_vm(mut self, vm: u32, change: impl FnOnce(&VmRecord) -> VmRecord) -> Self {
        let revision = self.next_revision();
        let record = &mut self.view.vms.get_mut(&vm_id(vm)).unwrap().record;
        let changed = change(&record.as_ref().unwrap().value);
        *record = Some(Stored::new(changed, revision));
        self
    }

    pub fn with_power_off(self, vm: u32) -> Self {
        self.change_vm(vm, |record| record.with_desired_power(DesiredPower::Off).unwrap())
    }

    pub fn with_power_on(self, vm: u32) -> Self {
        self.change_vm(vm, |record| record.with_desired_power(DesiredPower::On).unwrap())
    }

    pub fn with_deleted_vm(mut self, vm: u32) -> Self {
        self.view.names.retain(|_, id| id.value != vm_id(vm));
        self.view.numbers.retain(|_, id| id.value != vm_id(vm));
        self.change_vm(vm, |record| record.delete().unwrap())
    }

    /// One letter for each host, beginning with the first.
    pub fn with_zones(mut self, zones: &str) -> Self {
        for (zone, host) in zones.chars().zip(1..) {
            let record = &mut self
                .view
                .hosts
                .get_mut(&host_id(host))
                .unwrap()
                .record
                .as_mut()
                .unwrap()
                .value;
            *record = record.clone().with_zone(zone.to_string().parse().ok());
        }
        self
    }

    pub fn with_placement(mut self, vm: u32, host: u32) -> Self {
        let revision = self.next_revision();
        let placement = &mut self.view.vms.get_mut(&vm_id(vm)).unwrap().placement;
        let next = match placement {
            None => Placement::first(host_id(host)),
            Some(before) => before.value.next(host_id(host)).unwrap(),
        };
        *placement = Some(Stored::new(next, revision));
        self
    }

    /// Its host reports this state. A running VM has a process.
    pub fn with_vm_state(self, vm: u32, state: ObservedState) -> Self {
        let runs = matches!(
            state,
            ObservedState::Running | ObservedState::Paused { .. } | ObservedState::Frozen | ObservedState::Stopping
        );
        self.with_vm_status(vm, |fields| {
            fields.state = state;
            fields.process = runs.then(qemu_process);
        })
    }

    pub fn with_vm_status(mut self, vm: u32, edit: impl FnOnce(&mut VmStatusFields)) -> Self {
        let revision = self.next_revision();
        let view = self.view.vms.get_mut(&vm_id(vm)).unwrap();
        let incarnation = view
            .placement
            .as_ref()
            .map_or(Incarnation::FIRST, |at| at.value.incarnation);
        let generation = view.record.as_ref().unwrap().value.generation().get();
        let mut fields = VmStatusFields {
            incarnation,
            leased: false,
            attempt: attempt_id(vm),
            state: ObservedState::Starting,
            process: None,
            qemu: None,
            agent: AgentHealth::NotAsked,
            last_exit: None,
            conditions: Vec::new(),
            crashes_at_ms: Vec::new(),
            generation,
            since_ms: NOW_MS - 60_000,
            volumes: BTreeSet::new(),
            firmware: BTreeSet::new(),
            guest: ReportedGuestInfo::default(),
            ready_since_ms: None,
            memory_mb: None,
            lacks_replica_support: false,
        };
        edit(&mut fields);
        view.status = Some(Stored::new(VmStatus::new(fields).unwrap(), revision));
        self
    }

    /// This host pulls an image, in its first session.
    pub fn with_pull(mut self, number: u32, host: u32, edit: impl FnOnce(&mut Operation)) -> Self {
        let image = image();
        let task = Task::PullImage {
            image: image.name,
            source: image.source,
            pool: PoolName::new("default").unwrap(),
        };
        let mut operation = Operation {
            state: OperationState::Running,
            runner: Some((host_id(host), Epoch::FIRST)),
            ..Operation::new(operation_id(number), task, NOW_MS, 3_600_000)
        };
        edit(&mut operation);
        let revision = self.next_revision();
        self.view.put(operation.into(), revision);
        self
    }

    /// An operation that has just begun.
    pub fn with_operation(self, number: u32, vm: u32, kind: OperationKind) -> Self {
        self.with_custom_operation(number, vm, kind, |_| ())
    }

    pub fn with_custom_operation(
        mut self,
        number: u32,
        vm: u32,
        kind: OperationKind,
        edit: impl FnOnce(&mut Operation),
    ) -> Self {
        let task = Task::Lifecycle {
            vm: vm_id(vm),
            name: VmName::new(format!("vm{vm}")).unwrap(),
            kind,
        };
        let mut operation = Operation::new(operation_id(number), task, NOW_MS, 60_000);
        edit(&mut operation);
        let revision = self.next_revision();
        self.view
            .operations
            .insert(operation.id, Stored::new(operation, revision));
        self
    }
}

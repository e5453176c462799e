//! Sample values for tests: one of each kind, with no field at its default. `random` generates arbitrary values.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use plasmavmc_core::stored::{DeletedVm, KeptDisks, PlacementMode, QuorumRecovery};
use plasmavmc_types::*;
use uuid::Uuid;

mod devices;
mod points;
mod random;

pub use random::*;

use crate::{
    AuditRecord, CallOutcome, ClusterConfig, DecisionId, DroppedImage, Entry, JoinTokenRecord, RequestRecord, User,
};

pub fn uuid(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

pub fn vm_id(n: u128) -> VmId {
    VmId::from_uuid(uuid(n))
}

pub fn host_id(n: u128) -> HostId {
    HostId::from_uuid(uuid(n))
}

pub fn short_name(text: &str) -> ShortName {
    ShortName::new(text).unwrap()
}

fn volume(name: String) -> Volume {
    Volume {
        pool: PoolName::new(name.clone()).unwrap(),
        volume: short_name(&name),
    }
}

/// A small VM.
pub fn vm_record(n: u128) -> VmRecord {
    let name = VmName::new(format!("vm-{n}")).unwrap();
    let number = VmNumber::new(u32::try_from(n).unwrap() + 100).unwrap();
    VmRecord::create(vm_id(n), number, VmSpec::new(VmSpecFields::new(name, 1, 512)).unwrap()).unwrap()
}

pub fn session(epoch: u64) -> Session {
    Session {
        epoch: Epoch::from_raw(epoch),
        instance: InstanceNonce::from_uuid(uuid(0xa1)),
        boot_id: BootId::from_uuid(uuid(0xb2)),
        state: SessionState::Open,
    }
}

pub fn heartbeat(at_ms: u64) -> Heartbeat {
    Heartbeat::new(HeartbeatFields {
        epoch: Epoch::from_raw(1),
        instance: InstanceNonce::from_uuid(uuid(0xa1)),
        boot_id: BootId::from_uuid(uuid(0xb2)),
        at_ms,
        lease_ms: 4000,
        failover_ms: 5000,
        capacity: HostCapacity {
            vcpus: 8,
            memory_mb: 16_384,
        },
        usage: Usage {
            vms: 2,
            vcpus: 3,
            memory_mb: 1024,
        },
        facts: HostInfo {
            limitations: Vec::new(),
            processor: None,
            machine_versions: None,
            pools: vec![PoolName::new("default").unwrap(), PoolName::new("nfs").unwrap()],
            shared_pools: vec![PoolName::new("nfs").unwrap()],
            pool_ids: BTreeMap::new(),
            pool_places: BTreeMap::new(),
            bridges: vec![BridgeName::new("br0").unwrap()],
            uplink: None,
            wireguard_key: None,
            ports: None,
            absent_pools: Vec::new(),
            files: Vec::new(),
            accelerator: "tcg: no /dev/kvm".to_owned(),
            kvm_problem: None,
            version: "0.1.0".to_owned(),
            warnings: vec!["an orphan".to_owned()],
        },
    })
    .unwrap()
}

pub fn decision(at_ms: u64) -> Decision {
    Decision {
        at_ms,
        kind: "place".to_owned(),
        vm: Some(vm_id(1)),
        host: Some(host_id(2)),
        text: "vm-1 goes to alpha".to_owned(),
        evidence: vec!["alpha has room (revision 17)".to_owned()],
    }
}

pub fn operation(n: u128) -> Operation {
    Operation {
        id: OperationId::from_uuid(uuid(n)),
        task: Task::Lifecycle {
            kind: OperationKind::Stop { force: true },
            vm: vm_id(1),
            name: VmName::new("vm-1").unwrap(),
        },
        requester: None,
        progress: Progress::default(),
        state: OperationState::Failed(OperationError {
            code: 9,
            reason: "AGENT_SILENT".to_owned(),
            message: "the guest agent did not answer".to_owned(),
        }),
        step: "asks the agent".to_owned(),
        created_at_ms: 1_700_000_000_001,
        updated_at_ms: 1_700_000_000_002,
        deadline_ms: 1_700_000_000_003,
        cancel_requested: true,
        runner: Some((host_id(2), Epoch::from_raw(3))),
        steps: Vec::new(),
    }
}

pub fn network() -> Network {
    Network {
        name: short_name("lan"),
        kind: NetworkKind::Lan(Lan {
            bridge: BridgeName::new("br0").unwrap(),
            bridges: [(HostName::new("alpha").unwrap(), BridgeName::new("vmbr0").unwrap())].into(),
            direct: false,
            vlan: None,
        }),
    }
}

pub fn image() -> Image {
    Image {
        name: ImageName::new("debian-12").unwrap(),
        digest: ImageDigest::new([0xa7; 32]),
        size_mb: 3072,
        file_bytes: 400_000_000,
        source: "https://example.org/debian-12.qcow2".to_owned(),
        published: "sha512:00ff".to_owned(),
        user: Some(UserName::new("debian").unwrap()),
        created_at_ms: 1_700_000_000_000,
        iso: false,
        owner: None,
    }
}

pub fn kept_disks() -> KeptDisks {
    KeptDisks {
        raw_volumes: std::collections::BTreeSet::new(),
        firmware: None,
        firmware_pools: Vec::new(),
        vm_name: VmName::new("old").unwrap(),
        at_ms: 17,
        options: "--disk pool=nfs,volume=root".to_owned(),
        host: None,
    }
}

pub fn pull_image_operation() -> Operation {
    Operation {
        id: OperationId::from_uuid(uuid(6)),
        task: Task::PullImage {
            image: image().name,
            source: image().source,
            pool: PoolName::new("nfs").unwrap(),
        },
        state: OperationState::Running,
        step: "downloads".to_owned(),
        progress: Progress {
            done_bytes: 7,
            total_bytes: 8,
        },
        created_at_ms: 1_700_000_000_001,
        updated_at_ms: 1_700_000_000_002,
        cancel_requested: true,
        runner: Some((host_id(2), Epoch::from_raw(3))),
        deadline_ms: 0,
        requester: None,
        steps: Vec::new(),
    }
}

pub fn request_record() -> RequestRecord {
    RequestRecord {
        content_sha256: [7; 32],
        vm: Some(vm_id(1)),
        operation: Some(OperationId::from_uuid(uuid(5))),
        generation: None,
        at_ms: 1_700_000_000_000,
    }
}

pub fn join_token() -> JoinTokenRecord {
    JoinTokenRecord {
        secret_sha256: [9; 32],
        expires_at_ms: 1_700_000_000_000,
        uses_left: 2,
    }
}

pub fn user() -> User {
    User {
        expires_at_ms: 1_800_000_000_000,
        ..User::new(Role::Operator, [8; 32], 1_700_000_000_000)
    }
}

fn ceph_clients(host: HostId, vm: VmId) -> Entry {
    let client = plasmavmc_core::stored::CephClient {
        host,
        attempt: plasmavmc_types::AttemptId::from_uuid(vm.as_uuid()),
        pool: PoolName::new("fast").unwrap(),
        address: "10.0.0.7:0/42".to_owned(),
        is_fenced: true,
    };
    Entry::CephClients(vm, vec![client])
}

fn pool_record() -> crate::PoolRecord {
    use plasmavmc_core::stored::{CephSource, RemoteStorage};
    let source = CephSource {
        pool: "vms".to_owned(),
        monitors: vec!["10.0.0.1".to_owned()],
        user: "plasmavmc".to_owned(),
        key: "AQ==".to_owned(),
    };
    crate::PoolRecord {
        directory: Some("/mnt/nas".into()),
        is_shared: true,
        hosts: [HostName::new("h1").unwrap()].into(),
        remote: Some(RemoteStorage::Ceph(source)),
        claim: "x".to_owned(),
    }
}

fn certificate() -> plasmavmc_core::certificate::CertificateRecord {
    use plasmavmc_core::certificate::*;
    CertificateRecord {
        issued: Some(IssuedCertificate::default()),
        acme: Some(AcmeSettings {
            names: vec!["a.example.org".to_owned()],
            directory_url: "u".to_owned(),
            email: "e".to_owned(),
            challenge: AcmeChallenge::Http { port: 80 },
        }),
        account_key: Some("k".to_owned()),
        is_requested: true,
        http_challenges: [("t".to_owned(), "a".to_owned())].into(),
        failure: Some(OrderFailure {
            at_ms: 17,
            message: "m".to_owned(),
        }),
    }
}

pub fn audit_record() -> AuditRecord {
    AuditRecord {
        at_ms: 17,
        who: "alice".to_owned(),
        token: String::new(),
        from: "10.0.0.5".parse().unwrap(),
        call: "DeleteImage".to_owned(),
        target: "debian-12".to_owned(),
        outcome: CallOutcome::Refused("only an admin may do this".to_owned()),
        repeats: 3,
    }
}

pub fn cluster_config() -> ClusterConfig {
    let fields = TimingsFields {
        heartbeat_ms: 500,
        freeze_after_ms: 3000,
        failover_after_ms: 5000,
    };
    ClusterConfig {
        feature_level: plasmavmc_types::FeatureLevel(1),
        id: Default::default(),
        timings: Timings::new(fields).unwrap(),
        placement: PlacementMode::Pack,
        // The value in a cluster that was never recovered.
        recovery: QuorumRecovery::default(),
        ssh_keys: Vec::new(),
        key_change: None,
        balance_per_hour: None,
    }
}

pub fn host_record() -> HostRecord {
    let addresses = vec!["alpha:50051".parse().unwrap(), "10.0.0.7:50051".parse().unwrap()];
    HostRecord::new(host_id(2), HostName::new("alpha").unwrap(), addresses)
        .unwrap()
        .with_mode(HostMode::Draining)
        .with_cluster_address(Some("alpha:50052".parse().unwrap()))
}

pub fn vm_status() -> VmStatus {
    VmStatus::new(VmStatusFields {
        memory_mb: None,
        incarnation: Incarnation::from_raw(3),
        leased: true,
        attempt: AttemptId::from_uuid(uuid(4)),
        state: ObservedState::Paused {
            cause: PauseCause::IoError,
        },
        process: Some(QemuProcess {
            pid: 4711,
            start_time_ticks: 12,
        }),
        qemu: Some(QemuRunState::IoError),
        agent: AgentHealth::NotResponding,
        last_exit: Some(QemuExit::Signal(9)),
        conditions: vec![Condition {
            name: short_name("crashed"),
            text: "QEMU died".to_owned(),
        }],
        crashes_at_ms: vec![1_700_000_000_000, 1_700_000_000_500],
        generation: 6,
        since_ms: 1_700_000_000_700,
        volumes: BTreeSet::new(),
        firmware: BTreeSet::new(),
        guest: ReportedGuestInfo::default(),
        ready_since_ms: None,
        lacks_replica_support: false,
    })
    .unwrap()
}

/// A disk with no field at its default, and a disk in a file.
fn full_disks() -> Vec<Disk> {
    let volume = |name: &str| DiskLocation::Volume {
        pool: PoolName::new("nfs").unwrap(),
        volume: short_name(name),
    };
    let disk = Disk {
        read_only: true,
        backing: vec![BackingImage {
            location: volume("base"),
            format: DiskFormat::Raw,
        }],
        bus: DiskBus::VirtioScsi,
        cache: DiskCache::Directsync,
        aio: Some(DiskAio::Native),
        discard: DiskDiscard::Ignore,
        serial: Some(DiskSerial::new("S1").unwrap()),
        ..Disk::new(short_name("root"), volume("root"), 10_240)
    };
    let raw = Disk {
        aio: Some(DiskAio::Threads),
        format: DiskFormat::Raw,
        ..Disk::new(
            short_name("data"),
            DiskLocation::File {
                path: "/srv/data".into(),
            },
            1,
        )
    };
    vec![disk, raw]
}

/// A VM with no field at its default.
pub fn full_vm_record() -> VmRecord {
    let nic = Nic {
        queues: 4,
        ..Nic::new(
            short_name("net0"),
            "52:54:00:12:34:56".parse().unwrap(),
            NicNetwork::Bridge(BridgeName::new("br0").unwrap()),
        )
    };
    let spec = VmSpec::new(VmSpecFields {
        cpu: full_cpu(),
        machine: MachineType::new("pc-q35-7.2").unwrap(),
        firmware: Firmware::Uefi { secure_boot: true },
        direct_boot: Some(DirectBoot {
            kernel: "/boot/vmlinuz".into(),
            initrd: Some("/boot/initrd".into()),
            cmdline: "quiet".to_owned(),
        }),
        disks: full_disks(),
        cdroms: vec![Cdrom {
            name: short_name("cd"),
            image: Some(DiskLocation::File {
                path: "/srv/seed.iso".into(),
            }),
            iso: None,
        }],
        nics: vec![nic],
        boot_order: vec![short_name("root"), short_name("net0")],
        display: Display::None,
        rng: false,
        balloon: false,
        pvpanic: false,
        watchdog: GuestWatchdog::I6300esb,
        agent: AgentPolicy::Optional,
        ha: HaPolicy::On,
        priority: 200,
        restart: RestartPolicy::OnCrash { tries: 5, window_s: 60 },
        depends_on: vec![Dependency {
            vm: vm_id(8),
            until: DependencyCondition::Running,
        }],
        start_delay_s: 5,
        start_paused: true,
        labels: [(LabelKey::new("env").unwrap(), LabelValue::new("prod").unwrap())].into(),
        affinity: Affinity {
            hosts: vec![HostName::new("alpha").unwrap()],
            apart_from: vec![vm_id(9)],
            together_with: vec![vm_id(10)],
            // These bytes are frozen. `random` covers fields that were added later.
            ..Affinity::default()
        },
        ..VmSpecFields::new(VmName::new("web-1").unwrap(), 4, 2048)
    });
    VmRecord::from_fields(VmRecordFields {
        id: vm_id(1),
        number: VmNumber::new(101).unwrap(),
        spec: spec.unwrap(),
        power: DesiredPower::Off,
        generation: Generation::from_raw(6),
        deleted: true,
        keeps_disks: false,
        created_at_ms: 1_700_000_000_000,
        former_raw_volumes: std::collections::BTreeSet::new(),
        temporary: None,
    })
    .unwrap()
}

pub fn environment() -> Environment {
    Environment {
        name: short_name("shop"),
        owner: None,
        objects: [
            EnvironmentObject::Vm {
                id: vm_id(1),
                name: VmName::new("web-1").unwrap(),
            },
            EnvironmentObject::Network(short_name("backend")),
            EnvironmentObject::Image(image().name),
        ]
        .into(),
        scripts: [CompletedScript {
            vm: vm_id(1),
            name: short_name("packages"),
            sha256: "00ff".to_owned(),
        }]
        .into(),
        applied_at_ms: 17,
        applied_by: "alice".to_owned(),
    }
}

pub fn replica_record() -> ReplicaRecord {
    let copy = |state, left_at_ms| Replica {
        id: ReplicaEpoch::FIRST,
        state,
        boot: Some(BootId::from_uuid(uuid(0xb2))),
        export: ReplicaEpoch::from_raw(7),
        is_incomplete: true,
        is_surplus: true,
        left_at_ms,
    };
    ReplicaRecord {
        epoch: ReplicaEpoch::from_raw(9),
        live: true,
        clean: false,
        moving: Some(ReplicaMigration {
            to: host_id(2),
            attempt: AttemptId::from_uuid(uuid(4)),
        }),
        handover: None,
        replicas: [
            (host_id(2), copy(ReplicaState::InSync, 0)),
            (host_id(3), copy(ReplicaState::OutOfSync, 17)),
            (host_id(4), copy(ReplicaState::Syncing, 0)),
            (host_id(5), copy(ReplicaState::Diverged, 0)),
        ]
        .into(),
    }
}

fn migration() -> plasmavmc_types::Migration {
    let side = |number: u64| plasmavmc_types::MigrationSide {
        placement: Placement {
            host: host_id(number.into()),
            incarnation: Incarnation::from_raw(number + 1),
        },
        attempt: AttemptId::from_uuid(uuid(u128::from(number) + 2)),
        session: number + 10,
    };
    let process = QemuProcess {
        pid: 4711,
        start_time_ticks: 17,
    };
    plasmavmc_types::Migration {
        operation: OperationId::from_uuid(uuid(5)),
        from: side(2),
        to: side(3),
        copies_disks: true,
        bandwidth_mb: std::num::NonZeroU64::new(50),
        receiver: Some(plasmavmc_types::MigrationReceiver { process, leased: true }),
    }
}

/// One value of each kind, with no field at its default.
pub fn entry_of_each_kind() -> Vec<Entry> {
    let (vm, host) = (vm_id(1), host_id(2));
    let epoch = session(3).epoch;
    let placement = Placement {
        host,
        incarnation: Incarnation::from_raw(3),
    };
    let decided = DecisionId {
        at_ms: 17,
        salt: 0xbeef,
    };
    let mut entries = vec![
        cluster_config().into(),
        host_record().into(),
        Entry::Session(host, session(3).fenced()),
        Entry::Closing(host, Closing { epoch }),
        Entry::Heartbeat(host, heartbeat(0x0102)),
        full_vm_record().into(),
        Entry::Placement(vm, placement),
        Entry::Status(vm, vm_status()),
        Entry::Replicas(vm, replica_record()),
        Entry::Migration(vm, migration()),
        Entry::Snapshots(vm, points::restore_points()),
        Entry::PoolStamps(host, [(PoolName::new("default").unwrap(), 17)].into()),
        Entry::Name(VmName::new("web-1").unwrap(), vm),
        Entry::Number(VmNumber::new(101).unwrap(), vm),
        network().into(),
        Entry::Address("private/10.90.1.10".parse().unwrap(), vm),
        Entry::ExposedPort(NonZeroU16::new(8080).unwrap(), vm),
        image().into(),
        Entry::DroppedImage(
            ImageDigest::new([0xb8; 32]),
            DroppedImage {
                at_ms: 17,
                unless_added_by: None,
            },
        ),
        Entry::KeptDisks(vm_id(3), kept_disks()),
        Entry::Request(RequestId::new("r-1").unwrap(), request_record()),
        operation(5).into(),
        Entry::Decision(decided, decision(17)),
        Entry::Token(TokenId::new("t-1").unwrap(), join_token()),
        Entry::User(UserName::new("alice").unwrap(), user()),
        Entry::Audit(decided, audit_record()),
        environment().into(),
        Entry::Login(TokenId::new("l-2").unwrap(), login()),
        Entry::Alerts(super::SingletonId, alerts()),
        Entry::BackupTarget(points::short_name("nas"), points::backup_target()),
        Entry::BackupPlan(points::short_name("nightly"), points::backup_plan()),
        Entry::Pool(PoolName::new("nas").unwrap(), pool_record()),
        Entry::Certificate(super::SingletonId, certificate()),
    ];
    entries.extend(devices::entries(host, vm));
    let oidc = plasmavmc_core::stored::OidcConfig {
        issuer: "https://auth.lan".to_owned(),
        roles: [("staff".to_owned(), Role::Operator)].into(),
        ..Default::default()
    };
    entries.push(Entry::Oidc(super::SingletonId, oidc));
    entries.push(ceph_clients(host, vm));
    entries.push(Entry::DeletedVm(
        vm_id(4),
        DeletedVm {
            at_ms: 17,
            recovery: 0,
            has_backups: false,
        },
    ));
    entries
}

fn login() -> super::Login {
    super::Login {
        owner: super::LoginOwner::User {
            name: UserName::new("alice").unwrap(),
            created_at_ms: 17,
        },
        kind: super::LoginKind::Spare,
        secret_sha256: [7; 32],
        expires_at_ms: 18,
        browser: TokenId::new("l-1").unwrap(),
        authority: "abc".to_owned(),
    }
}

fn alerts() -> super::Alerts {
    let mail = super::MailConfig {
        server: "smtps://mail.lan".to_owned(),
        user: "u".to_owned(),
        password: "p".to_owned(),
        from: "a@lan".to_owned(),
        to: vec!["b@lan".to_owned()],
    };
    super::Alerts {
        webhook: Some("http://chat.lan/x".to_owned()),
        mail: Some(mail),
        open: [("host h1".to_owned(), "host h1 is dead".to_owned())].into(),
        problem: "late".to_owned(),
        ..Default::default()
    }
}

fn full_cpu() -> Cpu {
    Cpu {
        flags: Vec::new(),
        sockets: 2,
        model: Some(CpuModel::new("max").unwrap()),
    }
}

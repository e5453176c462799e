//! Generates arbitrary values of each kind.

use std::net::Ipv4Addr;
use std::num::{NonZeroU16, NonZeroU32, NonZeroU64};

use ipnet::Ipv4Net;
use plasmavmc_types::*;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use uuid::Uuid;

use super::{short_name, vm_id, volume};
use crate::RequestRecord;

/// The name of a user in a guest.
const USER_NAME_PATTERN: &str = "[a-z_][a-z0-9_-]{0,31}";

fn any_uuid() -> impl Strategy<Value = Uuid> {
    any::<u128>().prop_map(Uuid::from_u128)
}

pub fn any_name() -> impl Strategy<Value = String> {
    "[a-z]([a-z0-9-]{0,20}[a-z0-9])?"
}

fn any_image_name() -> impl Strategy<Value = ImageName> {
    "[a-z][a-z0-9]{0,9}([.-][a-z0-9]{1,9}){0,3}".prop_map(|name| ImageName::new(name).unwrap())
}

fn any_disk_location(place: &'static str) -> impl Strategy<Value = DiskLocation> {
    any::<bool>().prop_map(move |is_file| match is_file {
        true => DiskLocation::File {
            path: format!("/srv/{place}").into(),
        },
        false => DiskLocation::Volume {
            pool: PoolName::new("nfs").unwrap(),
            volume: short_name(place),
        },
    })
}

prop_compose! {
    fn any_disk(name: &'static str)(
        location in any_disk_location(name),
        size_mb in 1u64..1_000_000,
        is_clone in any::<bool>(),
        backing in any_disk_location("base"),
        format in select(vec![DiskFormat::Qcow2, DiskFormat::Raw]),
        bus in select(vec![DiskBus::VirtioBlk, DiskBus::VirtioScsi, DiskBus::Sata]),
        read_only in any::<bool>(),
        cache in select(vec![
            DiskCache::None, DiskCache::Writeback, DiskCache::Writethrough, DiskCache::Directsync, DiskCache::Unsafe,
        ]),
        aio in select(vec![DiskAio::Threads, DiskAio::Native]),
        discard in select(vec![DiskDiscard::Unmap, DiskDiscard::Ignore]),
        (serial, kept_from, image, iops, bandwidth_mb) in (
            option::of("[A-Za-z0-9]{1,20}"), option::of(any_uuid()), option::of(any_image_name()),
            any::<u32>(), 0u64..=16_384,
        ),
    ) -> Disk {
        let aio = (aio != DiskAio::Native || cache.is_direct()).then_some(aio);
        let format = if is_clone { DiskFormat::Qcow2 } else { format };
        let base = BackingImage { location: backing, format: DiskFormat::Raw };
        Disk {
            format,
            bus,
            read_only: read_only && bus != DiskBus::Sata && kept_from.is_none(),
            kept_from: kept_from.filter(|_| matches!(location, DiskLocation::Volume { .. })).map(VmId::from_uuid),
            backing: is_clone.then_some(base).into_iter().collect(),
            image,
            cache,
            aio,
            discard,
            serial: serial.map(|text| DiskSerial::new(text).unwrap()),
            iops: NonZeroU32::new(iops),
            bandwidth_mb: NonZeroU64::new(bandwidth_mb),
            ..Disk::new(short_name(name), location, size_mb)
        }
    }
}

fn any_nic() -> impl Strategy<Value = Nic> {
    let network = select(vec![
        NicNetwork::Named(short_name("lan")),
        NicNetwork::Bridge(BridgeName::new("br0").unwrap()),
        NicNetwork::User,
    ]);
    let model = select(vec![NicModel::Virtio, NicModel::E1000]);
    let numbers = (any::<[u8; 5]>(), 1u16..=16, option::of(any::<u32>()), 0u64..=16_384);
    (numbers, network, model).prop_map(|(([a, b, c, d, e], queues, address, bandwidth_mb), network, model)| {
        let has_queues = model == NicModel::Virtio && network != NicNetwork::User;
        let has_address = matches!(network, NicNetwork::Named(_));
        Nic {
            model,
            queues: if has_queues { queues } else { 1 },
            address: address.filter(|_| has_address).map(Ipv4Addr::from),
            bandwidth_mb: NonZeroU64::new(bandwidth_mb).filter(|_| network != NicNetwork::User),
            ..Nic::new(
                short_name("net0"),
                MacAddress::new([0x52, a, b, c, d, e]).unwrap(),
                network,
            )
        }
    })
}

prop_compose! {
    fn any_cloud_init()(
        user in USER_NAME_PATTERN,
        ssh_keys in vec("ssh-ed25519 [A-Za-z0-9+/]{1,68}", 0..3),
        password_hash in option::of("[$]6[$][A-Za-z0-9./]{1,86}"),
        user_data in option::of("[ -~]{0,50}"),
    ) -> CloudInit {
        CloudInit {
            ssh_keys: ssh_keys.into_iter().map(|key| SshKey::new(key).unwrap()).collect(),
            password_hash: password_hash.map(|hash| PasswordHash::new(hash).unwrap()),
            user_data: user_data.map(|text| format!("#cloud-config\n{text}")).unwrap_or_default(),
            ..CloudInit::new(UserName::new(user).unwrap())
        }
    }
}

fn exposed_port((port, guest_port): (u16, u16)) -> ExposedPort {
    let port_of = |number| NonZeroU16::new(number).unwrap();
    ExposedPort {
        port: port_of(port),
        guest_port: port_of(guest_port),
        udp: false,
    }
}

prop_compose! {
    fn any_policies()(
        agent in select(vec![AgentPolicy::Required, AgentPolicy::Optional, AgentPolicy::None]),
        ha in select(vec![HaPolicy::Auto, HaPolicy::On, HaPolicy::Off]),
        priority in any::<u8>(),
        restart in prop_oneof![
            Just(RestartPolicy::Never),
            (1u32..=100, 10u32..=86_400).prop_map(|(tries, window_s)| RestartPolicy::OnCrash { tries, window_s }),
        ],
        depends_on in option::of((any_uuid(), any::<bool>())),
        start_delay_s in 0u32..=3600,
        (start_paused, deletion_protection, tpm) in any::<(bool, bool, bool)>(),
        label in option::of((any_name(), any_name())),
        hosts in option::of(any_name()),
        vms in option::of((any::<u64>(), any::<u64>())),
        (cloud_init, exposed) in (option::of(any_cloud_init()), option::of((54u16.., 1u16..))),
        allowed in option::of(1u16..),
    ) -> VmSpecFields {
        let dependency = |(vm, is_running)| Dependency {
            vm: VmId::from_uuid(vm),
            until: if is_running { DependencyCondition::Running } else { DependencyCondition::Ready },
        };
        let (apart, together) = vms.unzip();
        let vm = |n: u64, side: u128| vm_id(u128::from(n) << 8 | side);
        VmSpecFields {
            agent,
            ha,
            priority,
            restart,
            depends_on: depends_on.map(dependency).into_iter().collect(),
            start_delay_s,
            start_paused,
            deletion_protection,
            notes: String::new(),
            usb_devices: Vec::new(),
            pci_devices: Vec::new(),
            os: Default::default(),
            tpm,
            cloud_init,
            exposed_ports: exposed.map(exposed_port).into_iter().collect(),
            allowed_ports: allowed.map(|port| AllowedPorts::new(&format!("{port}-65535")).unwrap()),
            allowed_outgoing: None,
            ready_when: match allowed {
                Some(port) => NonZeroU16::new(port).map(ReadyCondition::Port),
                None => (agent != AgentPolicy::None).then(|| ReadyCondition::Script("true".to_owned())),
            },
            labels: label.map(|(key, value)| (LabelKey::new(key).unwrap(), LabelValue::new(value).unwrap())).into_iter().collect(),
            affinity: Affinity {
                prefer_hosts: hosts.iter().map(|name| HostName::new(name.clone()).unwrap()).collect(),
                hosts: hosts.map(|name| HostName::new(name).unwrap()).into_iter().collect(),
                apart_from: apart.map(|n| vm(n, 1)).into_iter().collect(),
                together_with: together.map(|n| vm(n, 2)).into_iter().collect(),
                prefer_apart_from: apart.map(|n| vm(n, 3)).into_iter().collect(),
                prefer_together_with: together.map(|n| vm(n, 4)).into_iter().collect(),
            },
            ..VmSpecFields::new(VmName::new("any").unwrap(), 1, 64)
        }
    }
}

prop_compose! {
    pub fn any_spec()(
        name in any_name(),
        (vcpus, sockets) in (1u32..=100, 1u32..=2),
        memory_mb in 16u64..=1_000_000,
        model in option::of("[a-z][a-z0-9.-]{0,20}"),
        machine in select(vec!["q35", "pc-q35-7.2"]),
        firmware in select(vec![
            Firmware::Bios, Firmware::Uefi { secure_boot: false }, Firmware::Uefi { secure_boot: true },
        ]),
        direct_boot in option::of((any::<bool>(), "[a-z =]{0,20}")),
        disks in (option::of(any_disk("root")), option::of(any_disk("data"))),
        cdrom in option::of((option::of(any_disk_location("iso")), option::of(any_image_name()))),
        nic in option::of(any_nic()),
        (is_shown, rng, balloon, pvpanic, is_watched, is_ordered) in any::<(bool, bool, bool, bool, bool, bool)>(),
        policies in any_policies(),
    ) -> VmSpec {
        let boot = |(has_initrd, cmdline): (bool, String)| DirectBoot {
            kernel: "/boot/vmlinuz".into(),
            initrd: has_initrd.then(|| "/boot/initrd".into()),
            cmdline,
        };
        let nics: Vec<Nic> = nic.into_iter().collect();
        VmSpec::new(VmSpecFields {
            name: VmName::new(name).unwrap(),
            vcpus: vcpus * sockets,
            memory_mb,
            cpu: Cpu { sockets, flags: Vec::new(), model: model.map(|text| CpuModel::new(text).unwrap()) },
            machine: MachineType::new(machine).unwrap(),
            firmware,
            direct_boot: direct_boot.map(boot),
            disks: disks.0.into_iter().chain(disks.1).collect(),
            cdroms: cdrom.map(|(image, iso)| Cdrom { name: short_name("cd"), image, iso }).into_iter().collect(),
            boot_order: nics.iter().filter(|_| is_ordered).map(|nic| nic.name.clone()).collect(),
            nics,
            display: if is_shown { Display::Vnc } else { Display::None },
            rng,
            balloon,
            pvpanic,
            watchdog: if is_watched { GuestWatchdog::I6300esb } else { GuestWatchdog::None },
            ..policies
        })
        .unwrap()
    }
}

prop_compose! {
    pub fn any_record()(
        id in any_uuid(),
        number in VmNumber::MIN..=VmNumber::MAX,
        spec in any_spec(),
        generation in 1u64..,
        (is_on, deleted, keeps_disks) in any::<(bool, bool, bool)>(),
        created_at_ms in any::<u64>(),
    ) -> VmRecord {
        VmRecord::from_fields(VmRecordFields {
            id: VmId::from_uuid(id),
            number: VmNumber::new(number).unwrap(),
            spec,
            power: if is_on && !deleted { DesiredPower::On } else { DesiredPower::Off },
            generation: Generation::from_raw(generation),
            deleted,
            keeps_disks: deleted && keeps_disks,
            former_raw_volumes: std::collections::BTreeSet::new(),
            temporary: None,
            created_at_ms,
        })
        .unwrap()
    }
}

fn any_observed_state() -> impl Strategy<Value = ObservedState> {
    prop_oneof![
        Just(ObservedState::Starting),
        Just(ObservedState::Running),
        select(PauseCause::ALL.to_vec()).prop_map(|cause| ObservedState::Paused { cause }),
        Just(ObservedState::Frozen),
        Just(ObservedState::Stopping),
        Just(ObservedState::Stopped),
        Just(ObservedState::Migrating),
        ".{1,200}".prop_map(|reason| ObservedState::Failed { reason }),
    ]
}

prop_compose! {
    pub fn any_status()(
        (incarnation, leased, attempt) in (1u64.., any::<bool>(), any_uuid()),
        state in any_observed_state(),
        (pid, start_time_ticks) in (1u32.., any::<u64>()),
        qemu in option::of("[a-z-]{1,16}"),
        agent in select(vec![
            AgentHealth::NotAsked, AgentHealth::Responding, AgentHealth::NotResponding,
        ]),
        last_exit in option::of(prop_oneof![
            any::<i32>().prop_map(QemuExit::Code), any::<i32>().prop_map(QemuExit::Signal), Just(QemuExit::Unseen),
        ]),
        text in option::of(".{0,50}"),
        crashes_at_ms in vec(any::<u64>(), 0..10),
        (generation, since_ms, ready_since_ms) in any::<(u64, u64, Option<u64>)>(),
        (volumes, addresses, cloud_init_errors) in (
            vec(any_name(), 0..3), vec(any::<[u8; 4]>(), 0..3), option::of(vec(".{0,20}", 0..3)),
        ),
    ) -> VmStatus {
        let process = (state != ObservedState::Stopped).then_some(QemuProcess { pid, start_time_ticks });
        VmStatus::new(VmStatusFields {
            incarnation: Incarnation::from_raw(incarnation),
            leased,
            attempt: AttemptId::from_uuid(attempt),
            state,
            process,
            qemu: qemu.map(QemuRunState::from),
            agent,
            last_exit,
            conditions: text.map(|text| Condition { name: short_name("crashed"), text }).into_iter().collect(),
            crashes_at_ms,
            generation,
            since_ms,
            volumes: volumes.into_iter().map(volume).collect(),
            firmware: leased.then_some(plasmavmc_types::FirmwarePart::Tpm).into_iter().collect(),
            guest: ReportedGuestInfo {
                addresses: addresses.into_iter().map(Into::into).collect(),
                cloud_init_errors,
            },
            ready_since_ms,
            memory_mb: ready_since_ms,
            lacks_replica_support: !leased,
        })
        .unwrap()
    }
}

fn any_operation_kind() -> impl Strategy<Value = OperationKind> {
    any::<bool>().prop_flat_map(|force| {
        select(vec![
            OperationKind::Create,
            OperationKind::Start,
            OperationKind::Stop { force },
            OperationKind::Reboot,
            OperationKind::Restart { force },
            OperationKind::Reset,
            OperationKind::Pause,
            OperationKind::Resume,
            OperationKind::Delete,
        ])
    })
}

fn any_operation_state() -> impl Strategy<Value = OperationState> {
    prop_oneof![
        Just(OperationState::Pending),
        Just(OperationState::Running),
        Just(OperationState::Done),
        Just(OperationState::Cancelled),
        (any::<u32>(), ".{0,20}", ".{0,50}")
            .prop_map(|(code, reason, message)| { OperationState::Failed(OperationError { code, reason, message }) }),
    ]
}

prop_compose! {
    pub fn any_operation()(
        (id, vm) in (any_uuid(), any_uuid()),
        vm_name in any_name(),
        kind in any_operation_kind(),
        state in any_operation_state(),
        step in ".{0,50}",
        (created_at_ms, updated_at_ms, deadline_ms, cancel_requested) in any::<(u64, u64, u64, bool)>(),
        runner in option::of((any_uuid(), any::<u64>())),
        steps in vec((any::<u64>(), ".{0,20}"), 0..3),
    ) -> Operation {
        Operation {
            id: OperationId::from_uuid(id),
            task: Task::Lifecycle { kind, vm: VmId::from_uuid(vm), name: VmName::new(vm_name).unwrap() },
            requester: None,
            progress: Progress::default(),
            state,
            step,
            created_at_ms,
            updated_at_ms,
            deadline_ms,
            cancel_requested,
            runner: runner.map(|(host, epoch)| (HostId::from_uuid(host), Epoch::from_raw(epoch))),
            steps: steps.into_iter().map(|(at_ms, text)| OperationStep { at_ms, text }).collect(),
        }
    }
}

prop_compose! {
    pub fn any_image_pull()(
        (id, host, epoch) in (any_uuid(), any_uuid(), any::<u64>()),
        (image, source, pool, vm) in (any_image_name(), ".{0,50}", any_name(), option::of(any_uuid())),
        state in any_operation_state(),
        step in ".{0,50}",
        (done_bytes, total_bytes) in any::<(u64, u64)>(),
        (created_at_ms, updated_at_ms, cancel_requested) in any::<(u64, u64, bool)>(),
    ) -> Operation {
        Operation {
            id: OperationId::from_uuid(id),
            task: match (PoolName::new(pool).unwrap(), vm.map(VmId::from_uuid)) {
                (pool, Some(vm)) => Task::CreateImage { image, source, pool, vm, reads_snapshot: false },
                (pool, None) => Task::PullImage { image, source, pool },
            },
            state,
            step,
            progress: Progress { done_bytes, total_bytes },
            created_at_ms,
            updated_at_ms,
            cancel_requested,
            runner: Some((HostId::from_uuid(host), Epoch::from_raw(epoch))),
            deadline_ms: updated_at_ms,
            requester: None,
            steps: Vec::new(),
        }
    }
}

prop_compose! {
    pub fn any_image()(
        name in any_image_name(),
        digest in any::<[u8; 32]>(),
        (size_mb, file_bytes, created_at_ms) in any::<(u64, u64, u64)>(),
        (source, published) in (".{0,50}", ".{0,50}"),
        user in option::of(USER_NAME_PATTERN),
        iso in any::<bool>(),
    ) -> Image {
        Image {
            name,
            digest: ImageDigest::new(digest),
            size_mb,
            file_bytes,
            source,
            published,
            user: user.map(|user| UserName::new(user).unwrap()),
            created_at_ms,
            iso,
            owner: None,
        }
    }
}

fn any_lan() -> impl Strategy<Value = NetworkKind> {
    let vlan = option::of(1u32..=4094);
    (vec(any_name(), 0..3), any::<bool>(), vlan).prop_map(|(hosts, direct, vlan)| {
        let bridge = |name: &str| BridgeName::new(name).unwrap();
        let hosts = hosts.into_iter().map(|host| HostName::new(host).unwrap());
        NetworkKind::Lan(Lan {
            bridge: bridge("br0"),
            bridges: hosts.map(|host| (host, bridge("vmbr0"))).collect(),
            direct,
            vlan: vlan.map(|vlan| VlanId::new(vlan).unwrap()),
        })
    })
}

fn any_private_network() -> impl Strategy<Value = NetworkKind> {
    let subnet = (any::<[u8; 3]>(), 16u8..=28).prop_map(|([a, b, c], size)| {
        let within = Ipv4Net::new(Ipv4Addr::new(10, a, b, c), size).unwrap();
        within.trunc()
    });
    (1u16..=9999, subnet, any::<bool>()).prop_map(|(number, subnet, internet)| {
        NetworkKind::Private(PrivateNetwork::new(number, subnet, internet).unwrap())
    })
}

pub fn any_network() -> impl Strategy<Value = Network> {
    (any_name(), prop_oneof![any_lan(), any_private_network()]).prop_map(|(name, kind)| Network {
        name: short_name(&name),
        kind,
    })
}

prop_compose! {
    pub fn any_host()(
        id in any_uuid(),
        name in any_name(),
        port in 1u16..,
        mode in select(vec![HostMode::Active, HostMode::Draining, HostMode::Maintenance]),
        has_cluster_address in any::<bool>(),
        witness in any::<bool>(),
        departure in option::of((any_uuid(), any::<bool>(), any::<u64>(), any::<u64>())),
        migrations in any::<u8>(),
    ) -> HostRecord {
        let departure = departure.map(|(instance, stays, until_ms, migrate_until_ms)| Departure {
            stage_ms: 0,
            ends_quorum: false,
            instance: InstanceNonce::from_uuid(instance),
            leaving: if stays { DeparturePolicy::Stay } else { DeparturePolicy::Move },
            until_ms,
            migrate_until_ms,
        });
        let address: Address = format!("{name}:{port}").parse().unwrap();
        HostRecord::new(HostId::from_uuid(id), HostName::new(name).unwrap(), vec![address.clone()])
            .unwrap()
            .with_mode(mode)
            .with_cluster_address(has_cluster_address.then_some(address))
            .with_witness(witness)
            .with_departure(departure)
            .with_parallel_migrations(migrations)
    }
}

pub fn any_session() -> impl Strategy<Value = Session> {
    (1u64.., any_uuid(), any_uuid(), any::<bool>()).prop_map(|(epoch, instance, boot_id, is_open)| {
        let session = Session {
            epoch: Epoch::from_raw(epoch),
            instance: InstanceNonce::from_uuid(instance),
            boot_id: BootId::from_uuid(boot_id),
            state: SessionState::Open,
        };
        if is_open { session } else { session.fenced() }
    })
}

prop_compose! {
    pub fn any_heartbeat()(
        session in any_session(),
        at_ms in any::<u64>(),
        (lease_ms, spare_ms) in (100u64..=600_000, 0u64..100_000),
        (vcpus, memory_mb) in (1u32.., 1u64..),
        (vms, vcpus_used, memory_used_mb) in any::<(u32, u32, u64)>(),
        pools in vec(any_name().prop_map(|name| PoolName::new(name).unwrap()), 0..3),
        (accelerator, version) in (".{0,50}", ".{0,20}"),
        warnings in vec(".{0,50}", 0..3),
    ) -> Heartbeat {
        let place = PoolInfo { directory: "/srv/pool".into(), free_mb: memory_mb / 2, size_mb: memory_mb, health: None, nfs_client: None, is_declared_shared: false };
        Heartbeat::new(HeartbeatFields {
            epoch: session.epoch,
            instance: session.instance,
            boot_id: session.boot_id,
            at_ms,
            lease_ms,
            failover_ms: Timings::min_failover_ms(lease_ms) + spare_ms,
            capacity: HostCapacity { vcpus, memory_mb },
            usage: Usage { vms, vcpus: vcpus_used, memory_mb: memory_used_mb },
            facts: HostInfo {
                limitations: Vec::new(),
                processor: None,
                machine_versions: None,
                pool_ids: pools.iter().map(|pool| (pool.clone(), PoolId::from_uuid(session.boot_id.as_uuid()))).collect(),
                pool_places: pools.iter().map(|pool| (pool.clone(), place.clone())).collect(),
                shared_pools: pools.iter().take(1).cloned().collect(),
                pools,
                bridges: vec![BridgeName::new("br0").unwrap()],
                uplink: Some(InterfaceName::new("eth0").unwrap()),
wireguard_key: None,
                ports: None,
                absent_pools: vec![PoolName::new("nas").unwrap()],
                files: vec!["/isos/a.iso".into()],
                kvm_problem: Some(accelerator.clone()),
                accelerator, version,
                warnings,
            },
        })
        .unwrap()
    }
}

prop_compose! {
    pub fn any_decision()(
        at_ms in any::<u64>(),
        (kind, text) in ("[a-z]{0,10}", ".{0,50}"),
        (vm, host) in (option::of(any_uuid()), option::of(any_uuid())),
        evidence in vec(".{0,50}", 0..4),
    ) -> Decision {
        Decision {
            at_ms,
            kind,
            vm: vm.map(VmId::from_uuid),
            host: host.map(HostId::from_uuid),
            text,
            evidence,
        }
    }
}

prop_compose! {
    pub fn any_request()(
        content_sha256 in any::<[u8; 32]>(),
        (vm, operation) in (option::of(any_uuid()), option::of(any_uuid())),
        (generation, at_ms) in any::<(Option<u64>, u64)>(),
    ) -> RequestRecord {
        RequestRecord {
            content_sha256,
            vm: vm.map(VmId::from_uuid),
            operation: operation.map(OperationId::from_uuid),
            generation: generation.map(Generation::from_raw),
            at_ms,
        }
    }
}

use plasmavmc_types::{BackingImage, Dependency, DependencyCondition, DiskFormat, HostName, ImageName, Nic};

use super::*;
use crate::samples::{Cluster, host_id, operation_id, vm_id};
use crate::snapshots::tests::{disk, name};
use crate::vms::visible::is_off;

fn original() -> VmSpec {
    let mut fields = VmSpecFields::new(VmName::new("web").unwrap(), 1, 64);
    let (location, format) = (disk("image-gone").location, DiskFormat::Qcow2);
    let root = Disk {
        image: Some(ImageName::new("debian").unwrap()),
        backing: vec![BackingImage { location, format }],
        ..disk("root")
    };
    let device = Disk::new(
        name("device"),
        DiskLocation::File {
            path: "/dev/sdb".into(),
        },
        8,
    );
    fields.disks = vec![root, device];
    let mac = MacAddress::new([2, 0, 0, 0, 0, 1]).unwrap();
    fields.nics = vec![Nic::new(name("eth"), mac, NicNetwork::User)];
    fields.boot_order = vec![name("device"), name("root"), name("eth")];
    fields.affinity.hosts = vec![HostName::new("gone").unwrap()];
    fields.ready_when = Some(ReadyCondition::Port(80.try_into().unwrap()));
    VmSpec::new(fields).unwrap()
}

fn restored(purpose: RestoreMode) -> VmSpec {
    let (old, saved) = (original(), ["root".to_owned()].into());
    let view = Cluster::with_hosts(1).view;
    adapt_spec(&view, (&old, &saved), (vm_id(9), &old.name), purpose)
        .unwrap()
        .spec
}

#[test]
fn only_the_vm_itself_gets_its_addresses_and_its_devices() {
    let (old, same, copy, test) = (
        original(),
        restored(RestoreMode::Original),
        restored(RestoreMode::Copy),
        restored(RestoreMode::Test),
    );
    assert_eq!((&same.nics, same.disks.len()), (&old.nics, 1));
    assert!(same.disks[0].backing.is_empty() && same.affinity.hosts.is_empty());
    assert!(copy.nics[0].mac != old.nics[0].mac && copy.disks.len() == 1);
    assert!(test.nics.is_empty());
    assert!(matches!(&test.ready_when, Some(ReadyCondition::Script(script)) if script.contains(":0050 ")));
}

#[test]
fn a_device_of_a_host_is_left_out_unless_the_vm_stays_pinned_to_that_host() {
    let view = Cluster::with_hosts(1).view;
    let here = view.host_records().next().unwrap().name().clone();
    let (gone, by_id) = (HostName::new("gone").unwrap(), "/dev/disk/by-id/ata-x-part1");
    for (pin, path, drops_affinity, stays) in [
        (vec![&here], "/dev/sdb", false, true),
        (vec![&here], "/dev/sdb", true, false),
        (vec![&gone], "/dev/sdb", false, false),
        (vec![&here, &gone], "/dev/sdb", false, false),
        (vec![], "/dev/sdb", false, false),
        (vec![], by_id, false, true),
        (vec![&here], by_id, true, true),
        (vec![&here], "/srv/data.img", true, true),
    ] {
        let old = original().edit(|fields| {
            fields.affinity.hosts = pin.iter().copied().cloned().collect();
            fields.disks[1].location = DiskLocation::File { path: path.into() };
        });
        let (old, saved) = (old.unwrap(), ["root".to_owned()].into());
        let mut new = adapt_spec(&view, (&old, &saved), (vm_id(9), &old.name), RestoreMode::Original).unwrap();
        if drops_affinity {
            new.drop_affinity().unwrap();
            assert!(new.spec.affinity.hosts.is_empty());
        }
        let is_noted = new.notes.iter().any(|note| note.contains(path));
        assert_eq!(
            (new.spec.disks.len() == 2, is_noted),
            (stays, !stays),
            "{pin:?}, {path}"
        );
    }
}

#[test]
fn a_disk_from_a_removed_pool_is_restored_into_the_default_pool() {
    let pool = |name| PoolName::new(name).unwrap();
    let old = original().edit(|fields| {
        let volume = name("root");
        fields.disks[0].location = DiskLocation::Volume {
            pool: pool("fast"),
            volume,
        };
    });
    let (old, saved) = (old.unwrap(), ["root".to_owned()].into());
    for (unmounted, expected) in [("fast", "fast"), ("other", "default")] {
        let cluster = Cluster::with_hosts(0).with_host(1, |heartbeat| {
            (heartbeat.facts.pools, heartbeat.facts.absent_pools) = (vec![pool("default")], vec![pool(unmounted)]);
        });
        let mut cluster = cluster.with_host(2, |heartbeat| heartbeat.facts.pools = vec![pool("fast")]);
        // The last report of an offline host does not count.
        cluster.view.hosts.get_mut(&host_id(2)).unwrap().session = None;
        let adapted = adapt_spec(&cluster.view, (&old, &saved), (vm_id(9), &old.name), RestoreMode::Copy).unwrap();
        assert_eq!(adapted.spec.disks[0].own_volume().unwrap().pool, pool(expected));
    }
}

#[test]
fn a_new_vm_is_stopped_on_its_host_and_waits_for_its_disks() {
    let mut view = Cluster::with_hosts(2).view;
    let spec = restored(RestoreMode::Copy);
    let record = VmRecord::create(vm_id(9), choose_vm_number(&view, None).unwrap(), spec.clone()).unwrap();
    let record = record.with_desired_power(plasmavmc_types::DesiredPower::Off).unwrap();
    check_no_conflicts(&view, vm_id(9), &spec).unwrap();
    let write = create_restored_vm(
        &view,
        record,
        (host_id(2), operation_id(1)),
        None,
        None,
        &BTreeSet::new(),
    )
    .unwrap();
    assert!(write.unguarded_keys().is_empty() && write.apply_to(&mut view, 900));
    let home = crate::snapshots::VmDisks::for_vm(&view, vm_id(9)).unwrap();
    assert_eq!((home.host, home.disks().len()), (host_id(2), 1));
    assert!(is_off(&view.vms[&vm_id(9)]) && crate::snapshots::start_blocker(&view, vm_id(9)).is_some());
    assert!(check_no_conflicts(&view, vm_id(8), &spec).is_err());
}

#[test]
fn the_vms_of_a_dry_run_have_to_fit_beside_each_other_and_their_replicas() {
    for (replicas, starts, expected) in [(1, true, 3), (2, true, 2), (2, false, 4)] {
        let mut cluster = (1..=3).fold(Cluster::default(), |cluster, host| {
            cluster.with_host(host, |it| it.facts.pools = vec![PoolName::new("default").unwrap()])
        });
        let mut placed = 0;
        for vm in 1..=4 {
            let source = Cluster::default().with_custom_vm(vm, |fields| {
                (fields.memory_mb, fields.replicas, fields.disks) = (5000, replicas, vec![disk("root")]);
            });
            let source = if starts { source } else { source.with_power_off(vm) };
            let record = source.view.vm_record(vm_id(vm)).unwrap().clone();
            placed += usize::from(place_in_draft(&mut cluster.view, &cluster.heard, record, None).is_ok());
        }
        assert_eq!(placed, expected, "{replicas} replicas, starts: {starts}");
    }
}

#[test]
fn a_new_vm_requires_the_firmware_state_of_its_backup_before_it_has_run() {
    let spec = restored(RestoreMode::Copy).edit(|fields| fields.tpm = true).unwrap();
    for saved in [BTreeSet::from([FirmwarePart::Tpm]), BTreeSet::new()] {
        let mut view = Cluster::with_hosts(1).view;
        let record = VmRecord::create(vm_id(9), choose_vm_number(&view, None).unwrap(), spec.clone()).unwrap();
        let write = create_restored_vm(&view, record, (host_id(1), operation_id(1)), None, None, &saved).unwrap();
        assert!(write.apply_to(&mut view, 900));
        assert_eq!(crate::firmware::required_parts(&view, vm_id(9)), saved);
    }
}

#[test]
fn the_vm_of_a_test_goes_with_its_operation_and_an_opened_backup_after_a_day() {
    let is_deleted = |purpose, hours: u64| {
        let mut view = Cluster::with_hosts(1).view;
        let record = VmRecord::create(vm_id(9), choose_vm_number(&view, None).unwrap(), restored(purpose)).unwrap();
        let record = crate::backups::temporary::mark(record, purpose);
        let now_ms = record.created_at_ms() + hours * 3_600_000;
        let write = create_restored_vm(
            &view,
            record,
            (host_id(1), operation_id(1)),
            None,
            None,
            &BTreeSet::new(),
        )
        .unwrap();
        assert!(write.apply_to(&mut view, 900));
        let is_deleted = crate::backups::temporary::expired_vms(&view, host_id(1), now_ms) == [vm_id(9)];
        let is_reported = !crate::backups::problems(&view, now_ms + crate::problem::LONG_DELAY_MS).is_empty();
        assert_eq!(is_reported, is_deleted, "if it is still there later");
        is_deleted
    };
    assert!(is_deleted(RestoreMode::Test, 0) && is_deleted(RestoreMode::Open, 24));
    assert!(!is_deleted(RestoreMode::Open, 23) && !is_deleted(RestoreMode::Copy, 24));
}

#[test]
fn a_successor_has_the_settings_of_its_predecessor_and_the_disks_of_the_backup() {
    let cluster = Cluster::with_hosts(1).with_custom_vm(1, |fields| {
        fields.memory_mb = 4096;
        fields.disks = vec![disk("newer")];
    });
    let settings = |cluster: &Cluster| {
        ReplacedVm::from_view(&cluster.view, vm_id(1))
            .successor_spec(&original())
            .unwrap()
    };
    let spec = settings(&cluster);
    let disks: Vec<&str> = spec.disks.iter().map(|disk| disk.name.as_str()).collect();
    assert_eq!((spec.memory_mb, disks), (4096, vec!["root", "device", "newer"]));
    assert_eq!(settings(&cluster.with_deleted_vm(1)), original());
}

#[test]
fn what_has_referred_to_a_vm_refers_to_its_successor() {
    let cluster = Cluster::with_hosts(1).with_vm(1);
    let mut view = cluster
        .with_custom_vm(2, |fields| fields.affinity.apart_from = vec![vm_id(1)])
        .view;
    let mut plan = crate::backups::tests::plan();
    plan.vm_ids.insert("web".parse().unwrap(), vm_id(1));
    view.put(Entry::BackupPlan(name("nightly"), plan), 1);
    view.put(Entry::BackupTarget(name("nas"), crate::backups::tests::target()), 1);
    let last = plasmavmc_types::LastBackup {
        id: "newest".to_owned(),
        created_at_ms: 1,
        operation: operation_id(1),
        volumes: [("root".to_owned(), disk("root").own_volume().unwrap())].into(),
    };
    let mut points = RestorePoints::default();
    points.backups.entry(name("nas")).or_default().last = Some(last);
    view.put(Entry::Snapshots(vm_id(1), points), 1);
    for (old, new) in [(1, 8), (8, 9)] {
        let spec = VmSpec::new(VmSpecFields::new(format!("heir{new}").parse().unwrap(), 1, 64)).unwrap();
        let record = VmRecord::from_fields(plasmavmc_types::VmRecordFields {
            created_at_ms: new.into(),
            ..plasmavmc_types::VmRecordFields::new(vm_id(new), choose_vm_number(&view, None).unwrap(), spec)
        });
        let old = ReplacedVm::from_view(&view, vm_id(old));
        let write = create_restored_vm(
            &view,
            record.unwrap(),
            (host_id(1), operation_id(new)),
            Some(&old),
            None,
            &BTreeSet::new(),
        )
        .unwrap();
        assert!(write.unguarded_keys().is_empty() && write.apply_to(&mut view, 900 + u64::from(new)));
    }
    let other = view.vms[&vm_id(2)].record.as_ref().unwrap().value.spec();
    assert_eq!(other.affinity.apart_from, [vm_id(9)]);
    assert!(
        view.backup_plans[&name("nightly")]
            .value
            .vm_ids
            .values()
            .eq([&vm_id(9)])
    );
    assert_eq!(
        [1, 8, 9, 2].map(|vm| current_vm_id(&view, vm_id(vm))),
        [9, 9, 9, 2].map(vm_id)
    );
    let mut states = snapshots::restore_points(&view, vm_id(9)).backups;
    let last = states.remove(&name("nas")).unwrap().last.unwrap();
    assert!(last.id == "newest" && last.volumes.is_empty(), "{last:?}");
    // The backups of a VM that exists are its own.
    assert_eq!(ids_in_backups(&view, vm_id(9)), [vm_id(9)]);
    view.vms.retain(|id, _| *id == vm_id(9));
    assert_eq!(ids_in_backups(&view, vm_id(9)), [1, 8, 9].map(vm_id));
}

#[test]
fn hardware_that_this_cluster_does_not_know_is_replaced_with_a_note() {
    let view = Cluster::default()
        .with_host(1, |it| it.facts.machine_versions = Some((2, 4)..=(7, 2)))
        .view;
    let mut fields = VmSpecFields::new(VmName::new("web").unwrap(), 1, 64);
    fields.machine = "pc-q35-10.0".parse().unwrap();
    fields.cpu.flags = vec!["+aes".parse().unwrap(), "+realized".parse().unwrap()];
    let old = VmSpec::new(fields).unwrap();
    let new = adapt_spec(
        &view,
        (&old, &BTreeSet::new()),
        (vm_id(9), &old.name),
        RestoreMode::Copy,
    )
    .unwrap();
    assert_eq!(new.spec.machine.as_str(), "pc-q35-7.2");
    assert_eq!(new.spec.cpu.flags, old.cpu.flags[..1]);
    assert_eq!(new.notes.len(), 2, "{:?}", new.notes);
}

#[test]
fn a_restore_leaves_out_a_taken_address_and_a_copy_also_a_network_that_no_host_has() {
    let card = |own: &str, network: &str, byte| {
        Nic::new(
            name(own),
            MacAddress::in_qemu_range([byte; 3]),
            NicNetwork::Named(name(network)),
        )
    };
    let blue = Nic {
        extra_addresses: vec![[10, 90, 1, 5].into(), [10, 90, 1, 6].into()],
        ..card("eth", "blue", 1)
    };
    let mut view = Cluster::with_hosts(1)
        .with_private_network("blue", "10.90.1.0/24")
        .with_network("wan", "br9")
        .view;
    view.put(Entry::Address(blue.shared_addresses().next().unwrap(), vm_id(2)), 1);
    let old = original()
        .edit(|fields| fields.nics = vec![blue, card("up", "wan", 2)])
        .unwrap();
    let adapt = |mode| adapt_spec(&view, (&old, &["root".to_owned()].into()), (vm_id(9), &old.name), mode).unwrap();
    let (same, copy) = (adapt(RestoreMode::Original).spec, adapt(RestoreMode::Copy));
    assert_eq!(
        (same.nics.len(), &same.nics[0].extra_addresses[..]),
        (2, &old.nics[0].extra_addresses[1..])
    );
    assert_eq!((copy.spec.nics.len(), copy.spec.nics[0].extra_addresses.len()), (1, 0));
    assert!(copy.notes.iter().any(|note| note.contains("card up is left out")));
}

#[test]
fn a_vm_is_restored_after_those_that_it_depends_on() {
    let needing = |number: u32, needed: u32| {
        let (vm, until) = (vm_id(needed), DependencyCondition::Ready);
        let cluster =
            Cluster::default().with_custom_vm(number, |fields| fields.depends_on = vec![Dependency { vm, until }]);
        Entry::from(cluster.view.vm_record(vm_id(number)).unwrap().clone())
    };
    let mut entries = [needing(1, 3), needing(2, 9), needing(3, 2)];
    sort_for_restore(&mut entries);
    assert_eq!(
        entries.map(|entry| entry.key()),
        [2, 3, 1].map(|number| Key::VmRecord(vm_id(number)))
    );
}

#[test]
fn a_vm_that_returns_with_its_old_id_avoids_the_host_of_its_kept_disks() {
    let record = Cluster::default().with_vm(1).view.vm_record(vm_id(1)).unwrap().clone();
    for (kept_on, other) in [(1, 2), (2, 1)] {
        let cluster = Cluster::with_hosts(2).with_kept_disks(1, host_id(kept_on));
        let choose = |only| choose_host(&cluster.view, &cluster.heard, &record, only);
        assert_eq!(choose(None).unwrap(), host_id(other));
        let refusal = choose(Some(host_id(kept_on))).unwrap_err();
        assert!(refusal.message.ends_with("delete those volumes first"), "{refusal}");
    }
}

use std::num::{NonZeroU32, NonZeroU64};

use plasmavmc_types::{
    BackingImage, BridgeName, Condition, Disk, DiskBus, DiskFormat, DiskLocation, MacAddress, Nic, NicNetwork,
    PoolName, ShortName, VmStatusFields, Volume,
};

use super::failover::listening;
use super::*;
use crate::vms::conditions::{NO_DISKS, NO_GUARD, WAITING_FOR_RESOURCE};

#[test]
fn a_tombstone_waits_until_the_disks_are_removed_and_nobody_waits_for_a_host_that_is_away() {
    let volume = Volume {
        pool: PoolName::new("default").unwrap(),
        volume: ShortName::new("root").unwrap(),
    };
    let with_disks = placed().with_vm_status(1, |fields| {
        fields.state = ObservedState::Stopped;
        fields.volumes = [volume].into();
    });
    let deleted = with_disks
        .with_deleted_vm(1)
        .with_operation(1, 1, OperationKind::Delete);
    check(&deleted, &[]);
    let away = check(
        &deleted.clone().with_silent_host(1, 60_000),
        &[ControlActionKind::FinishOperation],
    );
    assert_eq!(operation_in(&away[0]).state, OperationState::Done);
    let kept = deleted.clone().change_vm(1, |record| record.clone().with_disks_kept());
    let actions = check(&kept, &[ControlActionKind::Purge]);
    let step = &after(&kept, &actions).view.operations[&operation_id(1)].value.step;
    let flags = "--disk pool=default,volume=root,kept-from=00000001-0000-4000-8000-000000000001,size=SIZE";
    assert!(step.contains(flags), "{step}");
    // The operation is forgotten after a day.
    let note = after(&kept, &actions).view.kept_disks[&vm_id(1)].value.clone();
    assert_eq!(
        (note.vm_name.as_str(), note.at_ms, note.options.as_str()),
        ("vm1", NOW_MS, flags)
    );
    assert_eq!(note.host, Some(host_id(1)));
    let removed = |fields: &mut VmStatusFields| {
        (fields.state, fields.volumes) = (ObservedState::Stopped, Default::default());
    };
    check(&deleted.with_vm_status(1, removed), &[ControlActionKind::Purge]);
}

#[test]
fn the_firmware_state_of_a_deleted_vm_goes_with_its_first_disk_only() {
    use crate::snapshots::tests::disk;
    let parts = std::collections::BTreeSet::from([plasmavmc_types::FirmwarePart::Tpm]);
    let deleted = Cluster::with_hosts(1)
        .with_custom_vm(1, |fields| {
            (fields.tpm, fields.disks) = (true, vec![disk("root"), disk("data")])
        })
        .with_placement(1, 1)
        .with_vm_status(1, |fields| {
            (fields.state, fields.firmware) = (ObservedState::Stopped, parts.clone());
            fields.volumes = ["root", "data"].map(|name| disk(name).own_volume().unwrap()).into();
        })
        .with_deleted_vm(1)
        .change_vm(1, |record| record.clone().with_disks_kept());
    let purged = after(&deleted, &check(&deleted, &[ControlActionKind::Purge]));
    let inherited = |name: &str| {
        let spec = deleted.view.vm_record(vm_id(1)).unwrap().spec().edit(|fields| {
            fields.disks = vec![disk(name)];
            fields.disks[0].kept_from = Some(vm_id(1));
        });
        crate::firmware::inherited_parts(&purged.view, &spec.unwrap())
    };
    assert_eq!((inherited("root"), inherited("data")), (Some(parts.clone()), None));

    let swapped = deleted.view.vm_record(vm_id(1)).unwrap().spec().edit(|fields| {
        fields.disks.reverse();
        for disk in &mut fields.disks {
            disk.kept_from = Some(vm_id(1));
        }
    });
    assert_eq!(
        crate::firmware::inherited_parts(&purged.view, &swapped.unwrap()),
        Some(parts)
    );
    let pools = &purged.view.kept_disks[&vm_id(1)].value.firmware_pools;
    assert_eq!(*pools, [disk("root").own_volume().unwrap().pool]);
}

#[test]
fn files_may_be_removed_later_only_on_the_record_of_their_deletion() {
    use crate::pools::deleted_at_ms;
    let with_vm = |cluster: Cluster| {
        cluster.with_custom_vm(1, |fields| fields.disks = vec![crate::snapshots::tests::disk("root")])
    };
    let purge = |cluster: Cluster| after(&cluster, &check(&cluster, &[ControlActionKind::Purge]));
    assert_eq!(deleted_at_ms(&Cluster::with_hosts(1).view, vm_id(1)), None);
    let purged = purge(with_vm(Cluster::with_hosts(1)).with_deleted_vm(1));
    assert_eq!(deleted_at_ms(&purged.view, vm_id(1)), Some(NOW_MS));

    let mut recovered = purged.clone();
    recovered
        .view
        .edit_settings(|config| config.recovery = config.recovery.next(1));
    assert_eq!(deleted_at_ms(&recovered.view, vm_id(1)), None);

    let restored = with_vm(purged);
    assert_eq!(deleted_at_ms(&restored.view, vm_id(1)), None);
    let kept = restored
        .with_deleted_vm(1)
        .change_vm(1, |record| record.clone().with_disks_kept());
    assert!(purge(kept).view.deleted_vms.is_empty());
}

#[test]
fn a_deletion_says_which_files_stay() {
    let path = DiskLocation::File {
        path: "/srv/web.qcow2".into(),
    };
    let disk = Disk::new(ShortName::new("root").unwrap(), path, 8);
    let deleted = Cluster::with_hosts(1)
        .with_custom_vm(1, |fields| fields.disks = vec![disk])
        .with_deleted_vm(1)
        .with_operation(1, 1, OperationKind::Delete);
    let actions = check(&deleted, &[ControlActionKind::Purge]);
    let step = &after(&deleted, &actions).view.operations[&operation_id(1)].value.step;
    assert_eq!(step, "its files were not deleted: /srv/web.qcow2");
}

#[test]
fn whoever_keeps_disks_is_told_all_that_a_new_vm_has_to_say_to_get_them() {
    let volume = |name: &str| DiskLocation::Volume {
        pool: PoolName::new("nas").unwrap(),
        volume: ShortName::new(name).unwrap(),
    };
    let mut clone = Disk::new(ShortName::new("a").unwrap(), volume("root"), 2048);
    clone.backing = vec![BackingImage {
        location: volume("debian"),
        format: DiskFormat::Raw,
    }];
    let mut data = Disk::new(ShortName::new("b").unwrap(), volume("data"), 8);
    data.format = DiskFormat::Raw;
    data.bus = DiskBus::Sata;
    (data.iops, data.bandwidth_mb) = (NonZeroU32::new(500), NonZeroU64::new(50));
    let made = [&clone, &data].map(|disk| disk.own_volume().unwrap());
    let cluster = Cluster::with_hosts(2).with_custom_vm(1, |fields| fields.disks = vec![clone, data]);
    let stopped = cluster.with_placement(1, 1).with_vm_status(1, |fields| {
        fields.state = ObservedState::Stopped;
        fields.volumes = made.into();
    });
    let deleted = stopped.with_deleted_vm(1).with_operation(1, 1, OperationKind::Delete);
    let kept = deleted.change_vm(1, |record| record.clone().with_disks_kept());
    let actions = check(&kept, &[ControlActionKind::Purge]);
    let id = vm_id(1);
    let expected = format!(
        "its disks are kept and are not reused automatically; to attach them to a new VM: --disk \
         pool=nas,volume=root,kept-from={id},size=2048M,from=nas:debian,from-format=raw --disk \
         pool=nas,volume=data,kept-from={id},size=8M,format=raw,bus=sata,iops=500,bandwidth=50M"
    );
    assert_eq!(
        after(&kept, &actions).view.operations[&operation_id(1)].value.step,
        expected
    );
}

#[test]
fn a_leased_vm_whose_host_does_not_find_its_disks_is_tried_on_another_one() {
    let waits = |leased| {
        Cluster::with_hosts(2)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_status(1, |fields| {
                fields.leased = leased;
                fields.conditions = vec![Condition {
                    name: ShortName::new(NO_DISKS).unwrap(),
                    text: "pool nas is not mounted".to_owned(),
                }];
            })
    };
    let actions = check(&listening(waits(true)), &[ControlActionKind::Retry]);
    assert_eq!(placement_in(&actions[0]).0, host_id(2));
    check(&listening(waits(false)), &[]);
}

#[test]
fn a_leased_vm_whose_host_has_no_bridge_for_it_is_tried_on_one_that_has() {
    let bridge = BridgeName::new("br0").unwrap();
    let nic = Nic::new(
        ShortName::new("net0").unwrap(),
        MacAddress::new([2; 6]).unwrap(),
        NicNetwork::Bridge(bridge.clone()),
    );
    let waits = Cluster::with_hosts(2)
        .with_host(2, |fields| fields.facts.bridges = vec![bridge])
        .with_custom_vm(1, |fields| fields.nics = vec![nic])
        .with_placement(1, 1)
        .with_vm_status(1, |fields| {
            fields.leased = true;
            fields.conditions = vec![Condition {
                name: ShortName::new(WAITING_FOR_RESOURCE).unwrap(),
                text: "there is no bridge br0 on this host".to_owned(),
            }];
        });
    let actions = check(&listening(waits), &[ControlActionKind::Retry]);
    assert_eq!(placement_in(&actions[0]).0, host_id(2));
}

#[test]
fn a_vm_whose_host_has_no_guard_is_tried_on_another_host_if_it_may_move() {
    let waits = |ha| {
        let cluster = Cluster::with_hosts(2).with_custom_vm(1, |fields| fields.ha = ha);
        listening(cluster.with_placement(1, 1).with_vm_status(1, |fields| {
            crate::vms::conditions::set(&mut fields.conditions, NO_GUARD, "the guard did not respond");
        }))
    };
    let actions = check(
        &waits(plasmavmc_types::HaPolicy::default()),
        &[ControlActionKind::Retry],
    );
    assert_eq!(placement_in(&actions[0]).0, host_id(2));
    check(&waits(plasmavmc_types::HaPolicy::Off), &[]);
}

#[test]
fn stopped_clones_are_spread_over_the_hosts_but_a_stopped_vm_of_an_image_stays_unplaced() {
    let hosts = || {
        (1..=2).fold(Cluster::default(), |cluster, host| {
            cluster.with_host(host, |fields| {
                fields.facts.pools = vec![PoolName::new("default").unwrap()]
            })
        })
    };
    let clones = hosts().with_stopped_clone(1, |_| ()).with_stopped_clone(2, |_| ());
    let actions = check(&clones, &[ControlActionKind::Place, ControlActionKind::Place]);
    assert_ne!(placement_in(&actions[0]).0, placement_in(&actions[1]).0);
    let too_large = hosts().with_stopped_clone(1, |fields| fields.memory_mb = 1 << 20);
    check(&too_large, &[ControlActionKind::Place]);

    let image = crate::samples::image();
    let mut new = hosts().with_stopped_clone(1, |fields| fields.disks[0].image = Some(image.name.clone()));
    new.view.put(image.into(), 1);
    check(&new, &[]);
}

#[test]
fn a_new_vm_goes_to_a_host_with_space_for_its_disks_unless_it_prefers_another() {
    // Each VM has a disk of 8 MiB.
    let hosts = |free_mb: [u64; 2]| {
        (1..).zip(free_mb).fold(Cluster::default(), |cluster, (host, free_mb)| {
            let pool = PoolName::new("default").unwrap();
            let space = plasmavmc_types::PoolInfo {
                directory: "/pool".into(),
                free_mb,
                size_mb: free_mb,
                is_declared_shared: false,
                health: None,
                nfs_client: None,
            };
            cluster.with_host(host, |fields| {
                fields.facts.pools = vec![pool.clone()];
                fields.facts.pool_places.insert(pool, space);
            })
        })
    };
    let chosen = |cluster: Cluster| Vec::from_iter(plan_of(&cluster).iter().map(|action| placement_in(action).0));
    for (free_mb, preferred, expected) in [([7, 8], None, 2), ([6, 7], None, 1), ([7, 8], Some("h1"), 1)] {
        let cluster = hosts(free_mb).with_custom_vm(1, |fields| {
            fields.disks = vec![crate::snapshots::tests::disk("root")];
            fields.affinity.prefer_hosts = preferred.iter().map(|name| name.parse().unwrap()).collect();
        });
        assert_eq!(chosen(cluster), [host_id(expected)], "{free_mb:?} {preferred:?}");
    }
    for (free_mb, expected) in [([7, 99], [2, 2]), ([7, 7], [1, 2])] {
        let clones = hosts(free_mb)
            .with_stopped_clone(1, |_| ())
            .with_stopped_clone(2, |_| ());
        assert_eq!(chosen(clones), expected.map(host_id), "{free_mb:?}");
    }
}

#[test]
fn a_stopped_vm_is_placed_where_its_kept_disks_are_once_that_is_known() {
    let hosts = (1..=2).fold(Cluster::default(), |cluster, host| {
        cluster.with_host(host, |fields| {
            fields.facts.pools = vec![PoolName::new("default").unwrap()]
        })
    });
    let heir = hosts.with_stopped_clone(1, |fields| {
        fields.disks[0].backing.clear();
        fields.disks[0].kept_from = Some(vm_id(9));
    });
    check(&heir, &[]);
    for host in [host_id(1), host_id(2)] {
        let actions = check(&heir.clone().with_kept_disks(9, host), &[ControlActionKind::Place]);
        assert_eq!(placement_in(&actions[0]).0, host);
    }
}

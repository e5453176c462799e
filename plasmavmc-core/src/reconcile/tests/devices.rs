use std::sync::Arc;

use plasmavmc_types::{
    Disk, DiskLocation, MacAddress, Nic, NicNetwork, PoolName, ShortName, VmRecord, VmSpecFields, Volume,
};

use super::*;
use crate::reconcile::{HostAction, merge_failed_changes};
use crate::vms::devices::DeviceChange;

fn name(text: &str) -> ShortName {
    ShortName::new(text).unwrap()
}

fn volume(text: &str) -> Volume {
    Volume {
        pool: PoolName::new("default").unwrap(),
        volume: name(text),
    }
}

fn disk(text: &str) -> Disk {
    let Volume { pool, volume } = volume(text);
    Disk::new(name(text), DiskLocation::Volume { pool, volume }, 8)
}

/// The VM runs as its specification requires.
fn running() -> ReconcileFixture {
    ReconcileFixture::running().local(|local| {
        let spec = ReconcileFixture::running().cluster.view.vms[&vm_id(1)]
            .record
            .as_ref()
            .unwrap()
            .value
            .spec()
            .clone();
        local.machine.as_mut().unwrap().spec = Some(Arc::new(spec));
    })
}

fn wants(bench: ReconcileFixture, edit: impl FnOnce(&mut VmSpecFields)) -> ReconcileFixture {
    let changed = |record: &VmRecord| record.with_spec(record.spec().edit(edit).unwrap()).unwrap();
    bench.cluster(|cluster| cluster.change_vm(1, changed))
}

/// QEMU has everything in the specification.
fn has_it(bench: ReconcileFixture) -> ReconcileFixture {
    let wanted = bench.view().vms[&vm_id(1)]
        .record
        .as_ref()
        .unwrap()
        .value
        .spec()
        .clone();
    bench.local(|local| local.machine.as_mut().unwrap().spec = Some(Arc::new(wanted)))
}

fn condition(bench: &ReconcileFixture) -> Option<String> {
    condition_named(bench, RESTART_REQUIRED)
}

fn condition_named(bench: &ReconcileFixture, name: &str) -> Option<String> {
    let status = &bench.view().vms[&vm_id(1)].status.as_ref().unwrap().value;
    let mut conditions = status.conditions.iter();
    let found = conditions.find(|condition| condition.name.as_str() == name)?;
    Some(found.text.clone())
}

fn generation(bench: &ReconcileFixture) -> u64 {
    bench.view().vms[&vm_id(1)].status.as_ref().unwrap().value.generation
}

#[test]
fn a_disk_is_made_written_down_and_then_added() {
    running().check("nothing");
    let wanted = wants(running(), |fields| fields.disks.push(disk("data")));
    wanted.check("make disks");
    let made = wanted.local(|local| local.volumes = Some((attempt_id(1), [volume("data")].into())));
    let told = made.written("report running");
    told.check("AddDisk(ShortName(\"data\"))");
    assert_eq!(generation(&told), 1);
    let added = has_it(told).written("report running");
    added.check("nothing");
    assert_eq!((generation(&added), condition(&added)), (2, None));
}

#[test]
fn a_card_that_the_guest_has_kept_is_reconnected_only_with_the_same_settings() {
    let card = |byte| Nic::new(name("net0"), MacAddress::in_qemu_range([byte; 3]), NicNetwork::User);
    let kept = || {
        has_it(wants(running(), |fields| fields.nics = vec![card(1)]))
            .local(|local| local.machine.as_mut().unwrap().disconnected_nics = [name("net0")].into())
    };
    kept().check("ReconnectNic(ShortName(\"net0\"))");
    wants(kept(), |fields| fields.nics.clear()).check("RemoveNic(ShortName(\"net0\"))");
    let other = wants(kept(), |fields| fields.nics = vec![card(2)]).written("report running");
    other.check("nothing");
    assert_eq!(condition(&other).unwrap(), "restart to apply: nics.net0");
}

#[test]
fn a_released_disk_that_is_wanted_is_reconnected_and_any_other_device_is_removed_first() {
    let card = Nic::new(name("net0"), MacAddress::in_qemu_range([1; 3]), NicNetwork::User);
    let released = |device| {
        let devices = |fields: &mut VmSpecFields| {
            fields.disks = vec![disk("root"), disk("data")];
            fields.nics = vec![card.clone()];
        };
        has_it(wants(running(), devices))
            .local(|local| local.machine.as_mut().unwrap().released_devices = [name(device)].into())
    };
    released("net0").check("RemoveNic(ShortName(\"net0\"))");
    released("data").check("ReconnectDisk(ShortName(\"data\"))");
    wants(released("data"), |fields| fields.disks[1].size_mb = 16).check("ReconnectDisk(ShortName(\"data\"))");
    wants(released("data"), |fields| {
        fields.disks[1].location = disk("other").location
    })
    .written("report running")
    .check("RemoveDisk(ShortName(\"data\"))");
    let moving = released("data").cluster(|mut cluster| {
        crate::snapshots::tests::change(&mut cluster, 1, |points| {
            points.disk_move = Some(plasmavmc_types::DiskMove {
                operation: crate::samples::operation_id(1),
                sources: vec![disk("data")],
                pool: PoolName::new("fast").unwrap(),
                phase: plasmavmc_types::DiskMovePhase::Copying,
                problem: None,
            });
        });
        cluster
    });
    assert!(!matches!(moving.step(), Some(HostAction::ChangeDevice { .. })));
}

#[test]
fn a_guest_that_keeps_ejecting_a_disk_waits_longer_each_time_and_delays_no_other_change() {
    let card = Nic::new(name("net0"), MacAddress::in_qemu_range([1; 3]), NicNetwork::User);
    let with_devices = has_it(wants(running(), |fields| {
        fields.disks = vec![disk("root"), disk("data")];
        fields.nics = vec![card];
    }));
    let ejected = |times| {
        with_devices.clone().local(|local| {
            local.machine.as_mut().unwrap().released_devices = [name("data")].into();
            (0..times).for_each(|_| local.ejections.record(NOW_MS));
        })
    };
    let reconnects = "ReconnectDisk(ShortName(\"data\"))";
    ejected(2).check(reconnects);
    for (times, wait_ms) in [(3, 15_000), (4, 30_000), (99, 3_840_000)] {
        let waits = ejected(times).at(NOW_MS + wait_ms - 1).written("report running");
        assert!(waits.has_condition(crate::vms::conditions::CHANGE_RETRIED));
        waits.check("nothing");
        waits.at(NOW_MS + wait_ms).written("report running").check(reconnects);
    }
    let next_day = NOW_MS + 86_400_000;
    let forgiven = ejected(99).at(next_day).local(|local| local.ejections.record(next_day));
    forgiven.check(reconnects);
    let limited = wants(ejected(3).written("report running"), |fields| {
        fields.disks[1].iops = std::num::NonZeroU32::new(100)
    });
    assert!(!matches!(limited.step(), Some(HostAction::ChangeDevice { .. })));
    let revoked = wants(ejected(3).written("report running"), |fields| fields.nics.clear());
    revoked.check("RemoveNic(ShortName(\"net0\"))");
}

#[test]
fn what_waits_for_the_next_start_is_told() {
    let bigger = wants(running(), |fields| fields.memory_mb = 2048).written("report running");
    bigger.check("nothing");
    assert_eq!(condition(&bigger).unwrap(), "restart to apply: memory_mb");
    assert_eq!(generation(&bigger), 2);
}

#[test]
fn what_did_not_work_is_told_and_tried_again_with_the_next_change() {
    let refuse = |number| {
        move |local: &mut LocalVmState| {
            let generation = plasmavmc_types::Generation::from_raw(number);
            let unchanged = |change| FailedDeviceChange {
                change,
                reason: "disk data was not added".to_owned(),
                is_retried: false,
                failures: 1,
                failed_at_ms: NOW_MS,
            };
            local.failed_changes = Some((generation, vec![unchanged(DeviceChange::AddDisk(name("data")))]));
        }
    };
    let wanted = wants(running(), |fields| fields.disks.push(disk("data")));
    let refused = wanted.local(refuse(2)).written("report running");
    refused.check("nothing");
    assert_eq!(condition(&refused).unwrap(), "disk data was not added");
    wants(refused, |fields| fields.disks[0].size_mb = 4)
        .written("report running")
        .check("make disks");
}

#[test]
fn a_change_that_is_retried_does_not_ask_for_a_restart() {
    let failing = wants(running(), |fields| fields.disks.push(disk("data"))).local(|local| {
        let failed = FailedDeviceChange {
            change: DeviceChange::AddDisk(name("data")),
            reason: "adding disk data failed".to_owned(),
            is_retried: true,
            failures: 1,
            failed_at_ms: NOW_MS,
        };
        local.failed_changes = Some((plasmavmc_types::Generation::from_raw(2), vec![failed]));
    });
    let told = failing.written("report running");
    let retried = condition_named(&told, conditions::CHANGE_RETRIED);
    assert_eq!(retried.as_deref(), Some("adding disk data failed"));
    assert_eq!((generation(&told), condition(&told)), (1, None));
    told.check("make disks");
}

#[test]
fn a_disk_that_the_guest_keeps_is_told_apart_from_what_waits_for_the_next_start() {
    let with_data = has_it(wants(running(), |fields| {
        fields.disks = vec![disk("root"), disk("data")]
    }));
    let removed = wants(with_data, |fields| {
        fields.disks.truncate(1);
        fields.memory_mb = 2048;
    });
    let kept = removed.local(|local| {
        let unchanged = FailedDeviceChange {
            change: DeviceChange::RemoveDisk(name("data")),
            reason: "the guest did not release disk data".to_owned(),
            is_retried: false,
            failures: 1,
            failed_at_ms: NOW_MS,
        };
        local.failed_changes = Some((plasmavmc_types::Generation::from_raw(3), vec![unchanged]));
    });
    let told = kept.written("report running");
    assert_eq!(condition(&told).unwrap(), "restart to apply: memory_mb");
    let left = condition_named(&told, DEVICE_NOT_REMOVED);
    assert_eq!(left.as_deref(), Some("the guest did not release disk data"));
    assert_eq!(generation(&told), 3);
}

#[test]
fn a_replicated_vm_is_warned_that_a_disk_which_its_guest_keeps_holds_up_resyncs() {
    let with_data = has_it(wants(running(), |fields| {
        fields.disks = vec![disk("root"), disk("data")];
        fields.replicas = 2;
    }));
    let kept = wants(with_data, |fields| fields.disks.truncate(1)).local(|local| {
        let unchanged = FailedDeviceChange {
            change: DeviceChange::RemoveDisk(name("data")),
            reason: "the guest did not release disk data".to_owned(),
            is_retried: false,
            failures: 1,
            failed_at_ms: NOW_MS,
        };
        local.failed_changes = Some((plasmavmc_types::Generation::from_raw(3), vec![unchanged]));
    });
    let left = condition_named(&kept.written("report running"), DEVICE_NOT_REMOVED).unwrap();
    assert!(left.contains("cannot resync"), "{left}");
}

#[test]
fn a_guest_that_keeps_a_disk_is_asked_again_less_and_less_often() {
    let with_data = has_it(wants(running(), |fields| {
        fields.disks = vec![disk("root"), disk("data")]
    }));
    let removed = wants(with_data, |fields| fields.disks.truncate(1));
    let pauses = [
        (1, None, 15_000),
        (2, None, 30_000),
        (u32::MAX, None, 3_840_000),
        (9, Some("data"), 15_000),
    ];
    for (failures, released, pause_ms) in pauses {
        let kept = removed.clone().local(|local| {
            local
                .machine
                .as_mut()
                .unwrap()
                .released_devices
                .extend(released.map(name));
            let unchanged = FailedDeviceChange {
                change: DeviceChange::RemoveDisk(name("data")),
                reason: "the guest did not release disk data".to_owned(),
                is_retried: false,
                failures,
                failed_at_ms: NOW_MS,
            };
            local.failed_changes = Some((plasmavmc_types::Generation::from_raw(3), vec![unchanged]));
        });
        let told = kept.written("report running");
        let asks = |now_ms| {
            let actions = crate::reconcile::reconcile(&told.clone().at(now_ms).here());
            matches!(actions[..], [HostAction::ChangeDevice { is_reminder: true, .. }])
        };
        assert_eq!((asks(NOW_MS + pause_ms - 1), asks(NOW_MS + pause_ms)), (false, true));
    }
}

#[test]
fn failures_of_a_change_are_counted_until_it_succeeds() {
    let failed = |disk, failures| FailedDeviceChange {
        change: DeviceChange::RemoveDisk(name(disk)),
        reason: String::new(),
        is_retried: false,
        failures,
        failed_at_ms: NOW_MS,
    };
    let tried = [DeviceChange::RemoveDisk(name("a"))];
    let known = merge_failed_changes(vec![failed("a", 2), failed("b", 1)], &tried, vec![failed("a", 1)]);
    assert_eq!(known, [failed("b", 1), failed("a", 3)]);
    assert_eq!(merge_failed_changes(known, &tried, Vec::new()), [failed("b", 1)]);
}

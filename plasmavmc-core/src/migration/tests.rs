//! Where a VM may go, and who ends its migration. The simulator plays the rest.

use plasmavmc_types::{HostMode, ObservedState, OperationKind, VmSpecFields};

use super::*;
use crate::plan::plan;
use crate::samples::{Cluster, NOW_MS, host_id, operation_id, vm_id};

/// VM 1 runs on host 1 of three.
fn running(edit: impl FnOnce(&mut VmSpecFields)) -> Cluster {
    let cluster = Cluster::of_hosts(3).with_vm_of(1, edit).placed(1, 1);
    cluster.says(1, ObservedState::Running)
}

fn prepared(cluster: &Cluster, vm: u32, to: Option<u32>) -> Result<Migration, String> {
    let request = Request {
        vm: vm_id(vm),
        to: to.map(host_id),
        bandwidth_mb: None,
        operation: operation_id(vm),
    };
    prepare(&cluster.view, &cluster.heard, request).map_err(|rejection| rejection.message)
}

fn migrating(cluster: Cluster, to: u32) -> Cluster {
    let write = begin(Transaction::new(), vm_id(1), prepared(&cluster, 1, Some(to)).unwrap());
    let mut cluster = cluster.with_operation_of(1, 1, OperationKind::Migrate, |operation| {
        operation.state = OperationState::Running;
    });
    let revision = cluster.view.revision + 1;
    assert!(write.apply_to(&mut cluster.view, revision));
    cluster
}

#[test]
fn a_refusal_says_what_is_against_each_host() {
    let check = |cluster: &Cluster, to, expected: &str| {
        let told = prepared(cluster, 1, to).unwrap_err();
        assert!(told.contains(expected), "{told}");
    };
    let plain = running(|_| {});
    check(&plain, Some(1), "it runs on h1 already");
    let closed = plain.mode(2, HostMode::Draining).silent(3, 60_000);
    check(&closed, Some(2), "h2: it is being drained");
    check(&closed, None, "h2: it is being drained; h3: ");
    check(&running(|vm| vm.memory_mb = 1 << 20), Some(3), "h3: needs 1048576 MB");
    check(&running(|vm| vm.tpm = true), None, "TPM");
}

#[test]
fn a_vm_on_its_way_has_its_room_at_the_destination() {
    let plain = running(|_| {});
    let capacity = plain.view.hosts[&host_id(2)].heartbeat.as_ref().unwrap().value.capacity;
    let large = |vm: &mut VmSpecFields| vm.memory_mb = capacity.memory_mb * 2 / 3;
    let both = running(large)
        .with_vm_of(2, large)
        .placed(2, 3)
        .says(2, ObservedState::Running);
    assert!(prepared(&both, 2, Some(2)).is_ok());
    assert!(prepared(&migrating(both, 2), 2, Some(2)).unwrap_err().contains("free"));
}

#[test]
fn vms_that_must_be_apart_do_not_migrate_to_one_host() {
    let apart = running(|_| {}).with_vm_of(2, |vm| vm.affinity.apart_from = vec![vm_id(1)]);
    let both = migrating(apart.placed(2, 3).says(2, ObservedState::Running), 2);
    assert!(prepared(&both, 2, Some(2)).unwrap_err().contains("must be apart"));
}

#[test]
fn the_controller_gives_up_what_can_no_longer_be_committed() {
    let check = |change: fn(Cluster) -> Cluster, expected: Option<&str>| {
        let mut cluster = change(migrating(running(|_| {}), 2));
        for action in plan(&cluster.view, &cluster.heard, NOW_MS) {
            let revision = cluster.view.revision + 1;
            assert!(action.change.apply_to(&mut cluster.view, revision), "{action:?}");
        }
        let told = match &cluster.view.operations[&operation_id(1)].value.state {
            OperationState::Failed(error) => error.message.strip_prefix("VM vm1 was not migrated: "),
            _ => None,
        };
        assert_eq!(told, expected);
        assert_eq!(cluster.view.vms[&vm_id(1)].migration.is_none(), expected.is_some());
    };
    check(|cluster| cluster, None);
    check(|cluster| cluster.mode(1, HostMode::Draining), None);
    check(|cluster| cluster.booted(2), Some("host h2 was lost"));
    check(
        |cluster| cluster.mode(2, HostMode::Draining),
        Some("host h2 takes no VMs any more"),
    );
    check(
        |cluster| cluster.off(1),
        Some("it was stopped, deleted or moved meanwhile"),
    );
}

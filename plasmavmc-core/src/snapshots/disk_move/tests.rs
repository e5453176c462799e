use plasmavmc_types::ObservedState;

use super::*;
use crate::samples::{Cluster, operation_id, vm_id};
use crate::snapshots::start_blocker;
use crate::snapshots::tests::{change, disk, name, with_disk};
use crate::stored::{CephSource, PoolRecord, RemoteStorage};

pub fn fast() -> PoolName {
    PoolName::new("fast").unwrap()
}

/// VM 1 on host 1, which also has the pool `fast`.
pub fn with_pool(is_ceph: bool, state: ObservedState) -> Cluster {
    let host = Cluster::default().with_host(1, |fields| fields.facts.pools = vec![fast()]);
    let mut cluster = with_disk(host, 1, 1);
    let source = CephSource {
        pool: "vms".to_owned(),
        monitors: Vec::new(),
        user: String::new(),
        key: String::new(),
    };
    let record = PoolRecord {
        remote: is_ceph.then_some(RemoteStorage::Ceph(source)),
        ..PoolRecord::default()
    };
    cluster.view.put(record.entry(&fast()), 1);
    if state == ObservedState::Stopped {
        cluster = cluster.with_power_off(1);
    }
    cluster.with_vm_status(1, |fields| {
        fields.process = (state == ObservedState::Running).then(crate::samples::qemu_process);
        fields.state = state;
        fields.volumes = [disk("root").own_volume().unwrap()].into();
    })
}

pub fn begin_move(cluster: &mut Cluster) -> Result<(), Rejection> {
    let record = VmDisks::for_vm(&cluster.view, vm_id(1))?.admit_move(operation_id(1), &[], &fast())?;
    change(cluster, 1, |points| points.disk_move = Some(record));
    Ok(())
}

#[test]
fn only_a_move_into_ceph_needs_a_stopped_vm_and_keeps_it_from_starting() {
    let refusal = begin_move(&mut with_pool(true, ObservedState::Running)).unwrap_err();
    assert!(refusal.message.ends_with("Stop it first"), "{refusal}");
    begin_move(&mut with_pool(false, ObservedState::Running)).unwrap();
    for is_ceph in [false, true] {
        let mut cluster = with_pool(is_ceph, ObservedState::Stopped);
        begin_move(&mut cluster).unwrap();
        assert_eq!(start_blocker(&cluster.view, vm_id(1)).is_some(), is_ceph);
    }
}

#[test]
fn a_move_that_would_leave_a_disk_behind_because_it_is_not_created_yet_is_refused() {
    let fast = fast();
    let admit = |extra: Disk, names: &[ShortName]| {
        let cluster = Cluster::default()
            .with_host(1, |fields| fields.facts.pools = vec![fast.clone()])
            .with_custom_vm(1, |fields| fields.disks = vec![disk("root"), extra])
            .with_power_off(1)
            .with_placement(1, 1)
            .with_vm_status(1, |fields| {
                fields.state = ObservedState::Stopped;
                fields.volumes = [disk("root").own_volume().unwrap()].into();
            });
        let disks = VmDisks::for_vm(&cluster.view, vm_id(1)).unwrap();
        disks.admit_move(operation_id(1), names, &fast)
    };
    for names in [vec![], vec![name("extra")]] {
        let message = admit(disk("extra"), &names).unwrap_err().message;
        let expected = "disk extra has not been created yet. Start the VM once";
        assert!(message.contains(expected), "{message}");
    }
    assert_eq!(admit(disk("extra"), &[name("root")]).unwrap().sources, [disk("root")]);
    let in_fast = moved_disk(&disk("extra"), &fast);
    assert_eq!(admit(in_fast, &[]).unwrap().sources, [disk("root")]);
}

use plasmavmc_types::{
    BackupState, Consistency, DiskLocation, LastBackup, ObservedState, OperationState, PauseCause, PoolName,
    QemuRunState, Replica, ReplicaEpoch, ReplicaRecord, VmName,
};

use super::*;
use crate::operations::plans::clone_workflow;
use crate::operations::workflow::WorkflowBuilder;
use crate::samples::{Cluster, host_id, operation_id, vm_id};

pub fn name(text: &str) -> ShortName {
    ShortName::new(text).unwrap()
}

pub fn disk(text: &str) -> Disk {
    let (pool, volume) = (PoolName::new("default").unwrap(), name(text));
    Disk::new(name(text), DiskLocation::Volume { pool, volume }, 8)
}

/// Adds a running VM with a disk.
pub fn with_disk(cluster: Cluster, vm: u32, host: u32) -> Cluster {
    let cluster = cluster.with_custom_vm(vm, |fields| fields.disks = vec![disk("root")]);
    cluster.with_placement(vm, host).with_vm_status(vm, |fields| {
        fields.volumes = [disk("root").own_volume().unwrap()].into();
    })
}

pub fn change(cluster: &mut Cluster, vm: u32, change: impl FnOnce(&mut RestorePoints)) {
    let revision = cluster.view.revision + 1;
    let write = edit_restore_points(&cluster.view, vm_id(vm), change).unwrap();
    assert!(write.apply_to(&mut cluster.view, revision));
}

pub fn with_work(cluster: Cluster, state: OperationState, work: DiskTask) -> Cluster {
    cluster.with_pull(1, 1, |operation| {
        let (vm, name) = (vm_id(1), VmName::new("vm1").unwrap());
        (operation.state, operation.task) = (state, Task::Disks { vm, name, work });
    })
}

pub fn snapshot(number: u32, on_replicas: bool) -> Snapshot {
    Snapshot {
        name: name(&format!("s{number}")),
        description: String::new(),
        operation: operation_id(number),
        created_at_ms: 0,
        consistency: Consistency::Crash,
        volumes: Vec::new(),
        on_replicas,
        hosts: BTreeSet::new(),
    }
}

#[test]
fn a_layer_that_nobody_keeps_is_merged_but_never_with_the_file_of_the_guest() {
    let check_with = |headroom_mb: u64, chain: &[(&str, u64)], expected| {
        let layer = |(tag, used_mb): &(&str, u64)| Layer {
            tag: (*tag).to_owned(),
            used_bytes: used_mb << 20,
        };
        let layers: Vec<Layer> = chain.iter().map(layer).collect();
        assert_eq!(
            next_compaction(&layers, &["kept".to_owned()].into(), headroom_mb << 20),
            expected,
            "{chain:?}"
        );
    };
    let check = |chain: &[(&str, u64)], expected| check_with(1 << 30, chain, expected);
    // Short of space.
    check_with(200, &[("", 60), ("free", 9000)], Some(CompactionStep::Seal));
    check_with(200, &[("", 60), ("kept", 9000)], None);
    check_with(200, &[("", 60), ("free", 0)], None);
    // An empty layer is not filled, and holds up no other merge.
    check(&[("", 500), ("free", 0)], None);
    check(&[("", 1), ("kept", 500), ("free", 0)], None);
    check(
        &[("", 1), ("kept", 500), ("free", 0), ("free", 500)],
        Some(CompactionStep::Merge(3)),
    );
    check(&[("", 9000)], None);
    check(&[("", 9000), ("kept", 1)], None);
    check(&[("", 1), ("free", 1)], None);
    check(&[("", 300), ("free", 9000)], None);
    check(&[("", 300), ("free", 1000)], Some(CompactionStep::Seal));
    check(&[("", 1), ("kept", 1), ("free", 1)], Some(CompactionStep::Merge(2)));
    check(
        &[("", 1), ("free", 1), ("kept", 1), ("free", 1)],
        Some(CompactionStep::Merge(3)),
    );
}

#[test]
fn layers_are_kept_for_snapshots_and_running_operations() {
    let mut cluster = with_disk(Cluster::with_hosts(1), 1, 1);
    change(&mut cluster, 1, |points| {
        points.snapshots = vec![snapshot(7, true), snapshot(8, false)];
        let (id, created_at_ms, operation) = (String::new(), 0, operation_id(9));
        let last = Some(LastBackup {
            id,
            created_at_ms,
            operation,
            volumes: [].into(),
        });
        points.backups.insert(
            name("removed"),
            BackupState {
                last,
                ..BackupState::default()
            },
        );
    });
    let stored = BTreeSet::from([
        tag(operation_id(7)),
        replica_tag(operation_id(7)),
        tag(operation_id(8)),
        replica_tag(operation_id(8)),
    ]);
    assert_eq!(kept_tags(&cluster.view, vm_id(1)), stored);
    for (state, more) in [(OperationState::Running, 2), (OperationState::Cancelled, 0)] {
        let cluster = with_work(cluster.clone(), state, DiskTask::Export);
        assert_eq!(kept_tags(&cluster.view, vm_id(1)).len(), stored.len() + more);
    }
}

#[test]
fn staged_files_are_needed_while_their_operation_is_open_or_has_committed_them() {
    let mut cluster = with_disk(Cluster::with_hosts(1), 1, 1);
    change(&mut cluster, 1, |points| points.replacing = Some(operation_id(7)));
    assert_eq!(needed_tags(&cluster.view), BTreeSet::from([tag(operation_id(7))]));
    for (state, count) in [(OperationState::Running, 2), (OperationState::Cancelled, 1)] {
        let cluster = with_work(cluster.clone(), state, DiskTask::Import);
        assert_eq!(needed_tags(&cluster.view).len(), count);
    }
}

#[test]
fn operations_that_would_disturb_each_other_are_refused() {
    let mut cluster = with_disk(Cluster::with_hosts(1), 1, 1);
    change(&mut cluster, 1, |points| points.snapshots = vec![snapshot(7, false)]);
    let take = |text| DiskTask::Snapshot {
        snapshot: name(text),
        description: String::new(),
    };
    let revert = |text| DiskTask::Revert {
        snapshot: name(text),
        may_discard: false,
    };
    let backup = |text| DiskTask::Backup {
        target: name(text),
        plan: None,
    };
    let busy = Some("OPERATION_IN_PROGRESS");
    for (running, asked, expected) in [
        (backup("a"), take("new"), None),
        (backup("a"), take("s7"), Some("SNAPSHOT_EXISTS")),
        (backup("a"), revert("s7"), None),
        (backup("a"), revert("s8"), Some("SNAPSHOT_NOT_FOUND")),
        (backup("a"), backup("b"), None),
        (backup("a"), backup("a"), busy),
        (revert("s7"), take("new"), busy),
        (take("new"), revert("s7"), busy),
    ] {
        let cluster = with_work(cluster.clone(), OperationState::Running, running);
        let refused = VmDisks::for_vm(&cluster.view, vm_id(1))
            .unwrap()
            .admit_operation(&asked)
            .err();
        assert_eq!(refused.map(|refused| refused.reason.as_str()), expected, "{asked:?}");
    }
}

#[test]
fn disks_are_replaced_only_while_off_and_their_replica_no_longer_counts() {
    let replace = |cluster: &Cluster| {
        VmDisks::for_vm(&cluster.view, vm_id(1))
            .unwrap()
            .replace(operation_id(5), Vec::new(), None, 1)
    };
    let running = with_disk(Cluster::with_hosts(2), 1, 1);
    assert!(replace(&running).is_none());
    let mut off = running.with_power_off(1).with_vm_status(1, |fields| {
        (fields.state, fields.process) = (ObservedState::Stopped, None);
        fields.volumes = [disk("root").own_volume().unwrap()].into();
    });
    let boot = off.view.hosts[&host_id(1)].session.as_ref().unwrap().value.boot_id;
    let copy = Replica::in_sync(ReplicaEpoch::FIRST, boot, ReplicaEpoch::FIRST);
    let copies = |live| ReplicaRecord {
        epoch: ReplicaEpoch::FIRST,
        live,
        clean: !live,
        moving: None,
        handover: None,
        replicas: [(host_id(1), copy), (host_id(2), copy)].into(),
    };
    off.view.put(Entry::Replicas(vm_id(1), copies(true)), 900);
    assert!(replace(&off).is_none());
    off.view.put(Entry::Replicas(vm_id(1), copies(false)), 901);
    assert!(replace(&off).unwrap().apply_to(&mut off.view, 902));
    let known = ReplicaSet::for_vm(&off.view, vm_id(1)).unwrap();
    let other = known.replica(host_id(2)).unwrap();
    assert_eq!(
        (other.state, other.is_stale(), known.replicas.value.clean),
        (ReplicaState::OutOfSync, true, false)
    );
    assert!(start_blocker(&off.view, vm_id(1)).is_some());
}

pub fn replaced_with(snapshots: Vec<Snapshot>) -> ReplacedDisks {
    ReplacedDisks {
        live_restore: None,
        operation: operation_id(5),
        at_ms: 1,
        host: None,
        snapshots,
        shares_layers: false,
    }
}

#[test]
fn no_host_merges_a_snapshot_that_an_undo_would_bring_back() {
    let mut cluster = with_disk(Cluster::with_hosts(1), 1, 1);
    change(&mut cluster, 1, |points| {
        points.replaced = Some(replaced_with(vec![snapshot(7, true)]))
    });
    let expected = BTreeSet::from([tag(operation_id(7)), replica_tag(operation_id(7))]);
    assert_eq!(kept_tags(&cluster.view, vm_id(1)), expected);
}

#[test]
fn replaced_disks_are_given_up_after_a_day() {
    let mut cluster = with_disk(Cluster::with_hosts(2), 1, 1);
    change(&mut cluster, 1, |points| {
        points.replaced = Some(replaced_with(Vec::new()))
    });
    assert_eq!(
        expire_replaced_disks(&cluster.view, host_id(1), ReplacedDisks::RETENTION_MS),
        None
    );
    let problems = |now_ms| crate::backups::problems(&cluster.view, now_ms).len();
    assert_eq!(
        [
            problems(ReplacedDisks::RETENTION_MS + 1),
            problems(ReplacedDisks::RETENTION_MS + 1 + LONG_DELAY_MS)
        ],
        [0, 1]
    );
    let expired = expire_replaced_disks(&cluster.view, host_id(1), ReplacedDisks::RETENTION_MS + 1).unwrap();
    assert!(expired.apply_to(&mut cluster.view, 900) && restore_points(&cluster.view, vm_id(1)).replaced.is_none());
}

#[test]
fn deleting_a_snapshot_says_why_its_space_is_not_freed() {
    let mut running = with_disk(Cluster::with_hosts(1), 1, 1);
    change(&mut running, 1, |points| {
        points.snapshots = [6, 7, 8].map(|number| snapshot(number, false)).into();
        points.replaced = Some(replaced_with(vec![snapshot(6, false)]));
    });
    let why = |cluster: &Cluster, index| retained_space_reason(&cluster.view, vm_id(1), index);
    assert!(why(&running, 0).unwrap().contains("snapshot undo still uses its data"));
    assert_eq!([why(&running, 1), why(&running, 2)], [None, None]);
    let off = running.with_power_off(1).with_vm_state(1, ObservedState::Stopped);
    assert_eq!(why(&off, 1), None);
    assert!(why(&off, 2).unwrap().contains("when the VM runs again"));
}

#[test]
fn a_clone_of_a_running_vm_is_refused_if_its_snapshot_would_fail() {
    let refusal = |cluster: &Cluster| {
        let mut ids = (100..).map(operation_id);
        let mut new_id = || ids.next().unwrap();
        let source = cluster.view.vm_record(vm_id(1)).unwrap();
        let (items, names) = (WorkflowBuilder::new(&mut new_id), [VmName::new("twin").unwrap()]);
        let planned = clone_workflow(items, &cluster.view, source, None, &names, false);
        planned.err().map(|refused| refused.reason.as_str())
    };
    let running = with_disk(Cluster::with_hosts(1), 1, 1);
    let with_disks = |disks: Vec<Disk>| running.clone().with_custom_vm(1, |fields| fields.disks = disks);
    assert_eq!(refusal(&running), None);
    let raw = Disk {
        format: DiskFormat::Raw,
        ..disk("root")
    };
    assert_eq!(refusal(&with_disks(vec![raw])), Some("DISK_IS_RAW"));
    assert_eq!(
        refusal(&with_disks(vec![disk("root"), disk("new")])),
        Some("DISK_NOT_CREATED")
    );
    let mut full = running.clone();
    change(&mut full, 1, |points| {
        points.snapshots = (1..)
            .take(MAX_SNAPSHOTS)
            .map(|number| snapshot(number, false))
            .collect();
    });
    assert_eq!(refusal(&full), Some("TOO_MANY_SNAPSHOTS"));
    let mut offline = running.clone();
    offline.view.hosts.get_mut(&host_id(1)).unwrap().session = None;
    assert_eq!(refusal(&offline), Some("DISKS_ELSEWHERE"));
    assert_eq!(
        refusal(&running.with_power_off(1).with_vm_status(1, |fields| {
            fields.state = ObservedState::Stopped;
            fields.volumes = [disk("root").own_volume().unwrap()].into();
        })),
        None
    );
}

fn refusal_of(cluster: &Cluster, work: &DiskTask) -> Option<Rejection> {
    VmDisks::for_vm(&cluster.view, vm_id(1))
        .unwrap()
        .admit_operation(work)
        .err()
}

#[test]
fn a_revert_to_undo_is_refused_if_its_disks_stayed_on_another_host() {
    let refusal = |mut cluster: Cluster, host| {
        change(&mut cluster, 1, |points| {
            points.replaced = Some(ReplacedDisks {
                host: Some(host_id(host)),
                ..replaced_with(Vec::new())
            });
        });
        refusal_of(
            &cluster,
            &DiskTask::Revert {
                snapshot: name("undo"),
                may_discard: true,
            },
        )
        .map(|refused| refused.message)
    };
    let local = || with_disk(Cluster::with_hosts(2), 1, 1);
    assert_eq!(refusal(local(), 1), None);
    assert!(refusal(local(), 2).unwrap().contains("are on host h2: migrate"));
    assert!(
        refusal(local().without_host(2), 2)
            .unwrap()
            .contains("has been removed")
    );
    let volume = plasmavmc_types::Volume {
        pool: PoolName::new("nas").unwrap(),
        volume: name("root"),
    };
    let shared = Cluster::with_hosts(2).with_nfs_vm(1).with_placement(1, 1);
    let shared = shared.with_vm_status(1, |fields| fields.volumes = [volume].into());
    assert_eq!(refusal(shared, 2), None);
}

#[test]
fn a_snapshot_is_refused_only_if_the_host_of_its_vm_says_that_it_lacks_it() {
    let mut cluster = with_disk(Cluster::with_hosts(2), 1, 1);
    change(&mut cluster, 1, |points| {
        points.snapshots = vec![snapshot(7, true), snapshot(8, true)];
        points.snapshots[0].hosts.insert(host_id(1));
        points.snapshots[1].hosts.insert(host_id(2));
    });
    let unreported = ["s7", "s8", "undo", ""].map(|name| is_unreported(&cluster.view, vm_id(1), name));
    assert_eq!(unreported, [false, true, false, false]);

    let listing = |host: &str, snapshot: &str| (host.to_owned(), vec![snapshot.to_owned()]);
    for (listings, expected) in [
        (vec![listing("h1", "s8"), listing("h2", "s7")], ""),
        (vec![listing("h2", "s8")], ""),
        (
            vec![listing("h1", "s7"), listing("h2", "s8")],
            "migrate the VM to host h2 first",
        ),
        (vec![listing("h1", "s7")], "choose another snapshot"),
    ] {
        let refusal = check_on_vm_host(&cluster.view, vm_id(1), "s8", &listings).err();
        let why = refusal.map(|it| it.message).unwrap_or_default();
        assert!(
            why.ends_with(expected) && why.is_empty() == expected.is_empty(),
            "{why}"
        );
    }
}

#[test]
fn a_scrub_needs_no_replica_but_waits_for_one_that_is_asked_for() {
    let single = with_disk(Cluster::with_hosts(2), 1, 1);
    assert!(refusal_of(&single, &DiskTask::Scrub).is_none());
    let mut replicated = single.with_custom_vm(1, |fields| (fields.disks, fields.replicas) = (vec![disk("root")], 2));
    let early = refusal_of(&replicated, &DiskTask::Scrub).unwrap();
    assert_eq!(early.reason.as_str(), "SCRUB_INCOMPLETE");
    let session = replicated.view.hosts[&host_id(1)].session.as_ref().unwrap();
    let replica = Replica::in_sync(ReplicaEpoch::FIRST, session.value.boot_id, ReplicaEpoch::FIRST);
    let replicas = ReplicaRecord {
        epoch: ReplicaEpoch::FIRST,
        live: true,
        clean: false,
        moving: None,
        handover: None,
        replicas: [(host_id(1), replica), (host_id(2), replica)].into(),
    };
    replicated.view.put(Entry::Replicas(vm_id(1), replicas), 900);
    assert_eq!(refusal_of(&replicated, &DiskTask::Scrub), None);
}

#[test]
fn the_disks_of_a_guest_that_waits_for_its_first_resume_are_not_sealed() {
    let cluster = with_disk(Cluster::with_hosts(1), 1, 1).with_custom_vm(1, |fields| {
        (fields.disks, fields.start_paused) = (vec![disk("root")], true)
    });
    let refusal = |qemu: QemuRunState| {
        let paused = cluster.clone().with_vm_status(1, |fields| {
            let cause = PauseCause::Requested;
            fields.state = ObservedState::Paused { cause };
            (fields.process, fields.qemu) = (Some(crate::samples::qemu_process()), Some(qemu));
            fields.volumes = [disk("root").own_volume().unwrap()].into();
        });
        refusal_of(&paused, &DiskTask::Export).map(|refused| refused.reason.as_str())
    };
    assert_eq!(refusal(QemuRunState::PreLaunch), Some("VM_PAUSED"));
    assert_eq!(refusal(QemuRunState::Paused), None);
}

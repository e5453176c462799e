use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{BootId, HostId, Replica, ReplicaEpoch, ReplicaRecord, ReplicaState};

use super::accept::{AcceptReplicaError, accept_stale_replica};
use super::primary::{AttachedReplica, GuestRunState, PrimaryAction, PrimaryQemu, Resync, ResyncPhase};
use super::replica::PoolDiskState;
use super::*;
use crate::events;
use crate::samples::{Cluster, attempt_id, host_id, vm_id};
use crate::snapshots::discard;
use crate::stored::Changed;

const NUMBER: ReplicaEpoch = ReplicaEpoch::from_raw(5);

fn boot_of(cluster: &Cluster, host: u32) -> Option<BootId> {
    let session = cluster.view.hosts[&host_id(host)].session.as_ref().unwrap();
    Some(session.value.boot_id)
}

/// VM 1 runs on host 1. Host 1 and 2 have everything, and host 3 has what this state says.
fn cluster(third: Option<ReplicaState>) -> Cluster {
    let cluster = Cluster::with_hosts(4)
        .with_custom_vm(1, |fields| fields.replicas = 2)
        .with_placement(1, 1);
    let copy = |host, state| Replica {
        id: ReplicaEpoch::FIRST,
        state,
        boot: boot_of(&cluster, host),
        export: NUMBER,
        is_incomplete: false,
        is_surplus: false,
        left_at_ms: 0,
    };
    let mut replicas = BTreeMap::from([1, 2].map(|host| (host_id(host), copy(host, ReplicaState::InSync))));
    replicas.extend(third.map(|state| (host_id(3), copy(3, state))));
    let replicas = ReplicaRecord {
        epoch: NUMBER,
        live: true,
        clean: false,
        moving: None,
        handover: None,
        replicas,
    };
    with(cluster, |known| *known = replicas)
}

fn with(mut cluster: Cluster, change: impl FnOnce(&mut ReplicaRecord)) -> Cluster {
    let stored = cluster.view.vms.get_mut(&vm_id(1)).unwrap().replicas.take();
    let mut copies = stored.map_or_else(
        || ReplicaRecord {
            epoch: NUMBER,
            live: false,
            clean: true,
            moving: None,
            handover: None,
            replicas: BTreeMap::new(),
        },
        |stored| stored.value,
    );
    change(&mut copies);
    cluster.view.revision += 1;
    let revision = cluster.view.revision;
    cluster.view.put(Entry::Replicas(vm_id(1), copies), revision);
    cluster
}

fn with_copy(cluster: Cluster, host: u32, change: impl FnOnce(&mut Replica)) -> Cluster {
    with(cluster, |copies| {
        change(copies.replicas.get_mut(&host_id(host)).unwrap())
    })
}

fn known(cluster: &Cluster) -> ReplicaSet<'_> {
    ReplicaSet::for_vm(&cluster.view, vm_id(1)).unwrap()
}

fn replica(has_all_disks: bool, is_healthy: bool) -> AttachedReplica {
    AttachedReplica {
        has_all_disks,
        is_healthy,
    }
}

fn qemu(guest: GuestRunState, replicas: &[(u32, AttachedReplica)]) -> PrimaryQemu {
    PrimaryQemu {
        guest,
        is_frozen: false,

        has_failed_disk: false,
        replicas: replicas
            .iter()
            .map(|(host, replica)| (host_id(*host), *replica))
            .collect(),
        resync: None,
        disk_change: None,
    }
}

fn owner_step(cluster: &Cluster, qemu: Option<&PrimaryQemu>) -> Option<PrimaryAction> {
    primary::next_action(&primary::PrimaryInput {
        set: &known(cluster),
        host: host_id(1),
        boot: boot_of(cluster, 1).unwrap(),
        has_disks: true,
        is_commit_resolved: true,
        flushed_at: None,
        now_ms: 17,
        failed_hosts: &BTreeSet::new(),
        qemu,
    })
}

/// The next record and placement in a commit, which compares everything it writes.
#[track_caller]
fn committed(cluster: &Cluster, write: &Transaction) -> (ReplicaRecord, HostId) {
    let unguarded = write.unguarded_keys();
    assert!(unguarded.is_empty(), "{unguarded:?}");
    let mut view = cluster.view.clone();
    let revision = view.revision + 1;
    assert!(write.apply_to(&mut view, revision));
    let known = ReplicaSet::for_vm(&view, vm_id(1)).unwrap();
    assert!(known.replicas.value.epoch > NUMBER);
    (known.replicas.value.clone(), known.primary())
}

#[track_caller]
fn commit_of(cluster: &Cluster, action: Option<PrimaryAction>) -> (ReplicaRecord, HostId) {
    match action {
        Some(
            PrimaryAction::Commit(write)
            | PrimaryAction::Start(write)
            | PrimaryAction::StartResync { commit: write, .. },
        ) => committed(cluster, &write),
        other => panic!("no commit, but {other:?}"),
    }
}

fn state(copies: &ReplicaRecord, host: u32) -> ReplicaState {
    copies.replicas[&host_id(host)].state
}

#[test]
fn a_replica_leaves_the_record_before_qemu_and_the_guest_goes_on_last() {
    let before = cluster(None);
    let stopped = qemu(GuestRunState::Paused, &[(2, replica(true, false))]);
    let (copies, _) = commit_of(&before, owner_step(&before, Some(&stopped)));
    assert_eq!(
        (state(&copies, 2), copies.replicas[&host_id(2)].left_at_ms),
        (ReplicaState::OutOfSync, 17)
    );
    let after = with(before, |known| *known = copies);
    assert_eq!(
        owner_step(&after, Some(&stopped)),
        Some(PrimaryAction::Detach(host_id(2)))
    );
    let alone = qemu(GuestRunState::Paused, &[]);
    assert_eq!(owner_step(&after, Some(&alone)), Some(PrimaryAction::Continue));
}

#[test]
fn a_reboot_of_a_replica_is_noticed_while_the_guest_is_idle() {
    let cluster = cluster(None);
    let running = qemu(GuestRunState::Running, &[(2, replica(true, true))]);
    assert_eq!(owner_step(&cluster, Some(&running)), None);
    let cluster = cluster.with_rebooted_host(2);
    let (copies, _) = commit_of(&cluster, owner_step(&cluster, Some(&running)));
    assert_eq!(state(&copies, 2), ReplicaState::OutOfSync);
}

#[test]
fn a_copy_enters_the_set_after_it_was_written_and_flushed_under_one_boot() {
    let cluster = cluster(Some(ReplicaState::Syncing));
    let all = [(2, replica(true, true)), (3, replica(true, true))];
    let check = |guest, phase, expected: Option<PrimaryAction>| {
        let resync = Some(Resync {
            to: host_id(3),
            export: NUMBER,
            phase,
        });
        let replicas = if matches!(phase, ResyncPhase::Mirroring | ResyncPhase::Flushed) {
            &all[..]
        } else {
            &all[..1]
        };
        let seen = PrimaryQemu {
            resync,

            ..qemu(guest, replicas)
        };
        assert_eq!(owner_step(&cluster, Some(&seen)), expected, "{guest:?} {phase:?}");
    };
    check(GuestRunState::Running, ResyncPhase::Copying, None);
    check(
        GuestRunState::Running,
        ResyncPhase::Prepared,
        Some(PrimaryAction::SealAndAttach(host_id(3))),
    );
    check(
        GuestRunState::Paused,
        ResyncPhase::Mirroring,
        Some(PrimaryAction::Continue),
    );
    check(GuestRunState::Running, ResyncPhase::Mirroring, None);
    let resync = Some(Resync {
        to: host_id(3),
        export: NUMBER,
        phase: ResyncPhase::Flushed,
    });
    let done = PrimaryQemu {
        resync,
        ..qemu(GuestRunState::Running, &all)
    };
    let (copies, _) = commit_of(&cluster, owner_step(&cluster, Some(&done)));
    assert_eq!(state(&copies, 3), ReplicaState::InSync);
}

#[test]
fn a_disk_changes_when_only_replicas_that_can_follow_are_left() {
    let cluster = cluster(Some(ReplicaState::Syncing));
    let all = [(2, replica(true, true)), (3, replica(true, true))];
    let step = |attached: usize, phase: Option<ResyncPhase>, unprepared: &[u32]| {
        let seen = PrimaryQemu {
            resync: phase.map(|phase| Resync {
                to: host_id(3),
                export: NUMBER,
                phase,
            }),
            disk_change: Some(primary::PendingDiskChange {
                unprepared: unprepared.iter().map(|host| host_id(*host)).collect(),
            }),
            ..qemu(GuestRunState::Running, &all[..attached])
        };
        owner_step(&cluster, Some(&seen))
    };
    assert_eq!(step(1, None, &[]), Some(PrimaryAction::ChangeDisk));
    for (attached, phase) in [(1, ResyncPhase::Prepared), (2, ResyncPhase::Flushed)] {
        assert_eq!(
            step(attached, Some(phase), &[]),
            Some(PrimaryAction::Detach(host_id(3)))
        );
    }
    let (record, _) = commit_of(&cluster, step(1, None, &[2]));
    assert_eq!(state(&record, 2), ReplicaState::OutOfSync);
}

#[test]
fn a_resync_uses_a_new_export_and_leaves_a_stale_replica_usable() {
    let all_but_one = qemu(GuestRunState::Running, &[(2, replica(true, true))]);
    let check = |cluster: &Cluster, expected: bool| {
        let action = owner_step(cluster, Some(&all_but_one));
        let Some(PrimaryAction::StartResync { export, .. }) = &action else {
            panic!("{action:?}")
        };
        let (copies, _) = commit_of(cluster, action.clone());
        assert_eq!(copies.replicas[&host_id(3)].is_incomplete, expected);
        assert_eq!((copies.replicas[&host_id(3)].export, copies.epoch), (*export, *export));
    };
    check(&cluster(Some(ReplicaState::OutOfSync)), false);
    check(&cluster(Some(ReplicaState::OutOfSync)).with_rebooted_host(3), false);
    check(&cluster(Some(ReplicaState::Syncing)), false);
    check(
        &with_copy(cluster(Some(ReplicaState::Syncing)), 3, |copy| {
            copy.is_incomplete = true
        }),
        true,
    );
}

#[test]
fn a_host_whose_disk_fails_leaves_the_choice_of_the_next_host_to_the_leader() {
    let cluster = cluster(None);
    let failed = PrimaryQemu {
        has_failed_disk: true,
        ..qemu(GuestRunState::Paused, &[(2, replica(true, true))])
    };
    let (copies, owner) = commit_of(&cluster, owner_step(&cluster, Some(&failed)));
    assert_eq!(state(&copies, 1), ReplicaState::OutOfSync);
    assert_eq!((owner, copies.live), (host_id(1), false));
    let given_up = with(cluster, |record| *record = copies);
    assert!(leader::has_lost_primary(&known(&given_up)));
    assert_eq!(owner_step(&given_up, Some(&failed)), None);
    let stopped = given_up.with_power_off(1);
    assert_eq!(owner_step(&stopped, Some(&failed)), Some(PrimaryAction::Kill));
}

#[test]
fn a_rebooted_copy_starts_only_after_the_leader_has_accepted_it_and_the_others_leave_before_the_guest_runs() {
    let rebooted = with(cluster(None).with_rebooted_host(1), |copies| copies.live = false);
    let new = qemu(GuestRunState::Running, &[]);
    assert!(known(&rebooted).awaits_leader());
    assert_eq!(owner_step(&rebooted, None), None);
    assert_eq!(owner_step(&rebooted, Some(&new)), Some(PrimaryAction::Kill));

    let write = leader::promote(&known(&rebooted), host_id(1), None, Transaction::new()).unwrap();
    assert!(write.expects.contains_key(&Key::Session(host_id(2))));
    let (copies, _) = committed(&rebooted, &write);
    assert_eq!(state(&copies, 2), ReplicaState::InSync);
    let accepted = with(rebooted, |known| *known = copies);
    assert!(matches!(owner_step(&accepted, None), Some(PrimaryAction::Start(_))));
    let (copies, _) = commit_of(&accepted, owner_step(&accepted, Some(&new)));
    assert_eq!((state(&copies, 2), copies.live), (ReplicaState::OutOfSync, true));
}

#[test]
fn after_a_clean_end_the_others_are_attached_without_copying() {
    let stopped = with(cluster(None), |copies| (copies.live, copies.clean) = (false, true));
    let new = qemu(GuestRunState::Running, &[]);
    assert_eq!(
        owner_step(&stopped, Some(&new)),
        Some(PrimaryAction::Attach(host_id(2)))
    );
    for (is_well, expected) in [(true, ReplicaState::InSync), (false, ReplicaState::OutOfSync)] {
        let tried = qemu(GuestRunState::Running, &[(2, replica(true, is_well))]);
        let (copies, _) = commit_of(&stopped, owner_step(&stopped, Some(&tried)));
        assert_eq!((state(&copies, 2), copies.live, copies.clean), (expected, true, false));
        assert!(!copies.replicas[&host_id(2)].is_incomplete);
    }
}

fn replica_step(
    cluster: &Cluster,
    disk: PoolDiskState,
    exports: &[u64],
    files: Option<u64>,
    heard: &[u32],
) -> Option<replica::ReplicaAction> {
    replica::next_action(&replica::ReplicaInput {
        set: &known(cluster),
        host: host_id(3),
        boot: boot_of(cluster, 3).unwrap(),
        disk,
        has_qemu: false,
        exports: &exports.iter().copied().map(ReplicaEpoch::from_raw).collect(),
        files: files.map(ReplicaEpoch::from_raw),
        live_hosts: &heard.iter().copied().map(host_id).collect(),
    })
}

#[test]
fn the_replica_of_a_vm_that_was_forced_off_rejoins_after_a_reboot() {
    let killed = with(cluster(Some(ReplicaState::InSync)), |copies| copies.live = false);
    let rebooted = killed.with_power_off(1).with_rebooted_host(3);
    let action = replica_step(&rebooted, PoolDiskState::Unchanged, &[], Some(1), &[]);
    let Some(replica::ReplicaAction::Commit(write)) = &action else {
        panic!("{action:?}")
    };
    let (copies, _) = committed(&rebooted, write);
    let rejoined = &copies.replicas[&host_id(3)];
    assert_eq!(
        (rejoined.state, rejoined.boot),
        (ReplicaState::InSync, boot_of(&rebooted, 3))
    );
}

#[test]
fn an_export_opens_only_after_older_ones_were_killed_and_under_the_boot_of_the_record() {
    use replica::ReplicaAction::{Create, Export, KillExport, Quarantine};
    let copying = cluster(Some(ReplicaState::Syncing));
    let check = |cluster: &Cluster, exports: &[u64], files, expected| {
        assert_eq!(
            replica_step(cluster, PoolDiskState::Unchanged, exports, files, &[]),
            expected
        );
    };
    check(&copying, &[4], Some(1), Some(KillExport(ReplicaEpoch::from_raw(4))));
    check(&copying, &[], Some(1), Some(Export(NUMBER)));
    check(&copying, &[5], Some(1), None);
    let new = with_copy(copying.clone(), 3, |copy| copy.is_incomplete = true);
    check(&new, &[], Some(2), Some(Quarantine));
    check(&new, &[], None, Some(Create(ReplicaEpoch::FIRST)));
    check(&cluster(Some(ReplicaState::InSync)), &[], None, None);
    check(
        &cluster(Some(ReplicaState::OutOfSync)),
        &[5],
        Some(1),
        Some(KillExport(NUMBER)),
    );
    check(&cluster(Some(ReplicaState::Diverged)), &[], Some(1), Some(Quarantine));
    check(&copying.with_rebooted_host(3), &[], Some(1), None);
}

#[test]
fn a_copy_whose_files_are_gone_is_not_made_from_the_latest_writes_alone() {
    let copying = cluster(Some(ReplicaState::Syncing));
    let Some(replica::ReplicaAction::Commit(write)) = replica_step(&copying, PoolDiskState::Unchanged, &[], None, &[])
    else {
        panic!("no commit")
    };
    assert!(!committed(&copying, &write).0.replicas.contains_key(&host_id(3)));
}

#[test]
fn a_vm_that_keeps_its_disks_keeps_the_best_copy_that_is_in_reach() {
    use replica::ReplicaAction::{Commit, Delete, Quarantine};
    let deleted = |state| {
        let mut cluster = cluster(Some(state));
        let record = &mut cluster.view.vms.get_mut(&vm_id(1)).unwrap().record;
        let record = &mut record.as_mut().unwrap().value;
        *record = record.delete().unwrap().with_disks_kept();
        cluster
    };
    let step = |cluster: &Cluster| replica_step(cluster, PoolDiskState::Unchanged, &[], Some(1), &[]);
    let states = [
        ReplicaState::InSync,
        ReplicaState::OutOfSync,
        ReplicaState::Diverged,
        ReplicaState::Syncing,
    ];
    let with_owner = states.map(|state| step(&deleted(state)));
    assert_eq!(with_owner, [None, None, Some(Quarantine), None]);
    assert_eq!(
        step(&with_copy(deleted(ReplicaState::Syncing), 3, |copy| copy
            .is_incomplete =
            true)),
        Some(Delete)
    );
    assert_eq!(
        step(&fenced(fenced(deleted(ReplicaState::OutOfSync), 1), 2)),
        Some(Quarantine)
    );

    let without_owner = fenced(deleted(ReplicaState::InSync), 1);
    let Some(Commit(write)) = step(&without_owner) else {
        panic!("no commit")
    };
    let (copies, owner) = committed(&without_owner, &write);
    assert_eq!((owner, copies.replicas.len()), (host_id(3), 2));
    assert_eq!([1, 2].map(|host| state(&copies, host)), [ReplicaState::Syncing; 2]);
}

#[test]
fn a_copy_from_before_a_recovery_of_the_cluster_is_not_overwritten() {
    let mut recovered = cluster(Some(ReplicaState::OutOfSync));
    let mut config = recovered.view.settings();
    config.recovery = config.recovery.next(1);
    recovered.view.put(config.into(), 1);
    let running = qemu(GuestRunState::Running, &[(2, replica(true, true))]);
    let (copies, _) = commit_of(&recovered, owner_step(&recovered, Some(&running)));
    assert_eq!(state(&copies, 3), ReplicaState::Diverged);
}

#[test]
fn a_disk_that_was_restored_leaves_the_record_before_its_files_are_put_aside() {
    assert_eq!(PoolDiskState::from_stamps(7, 8), PoolDiskState::Replaced);
    assert_eq!(PoolDiskState::from_stamps(8, 8), PoolDiskState::Unchanged);
    let before = cluster(Some(ReplicaState::InSync));
    let Some(replica::ReplicaAction::Commit(write)) = replica_step(&before, PoolDiskState::Replaced, &[], Some(1), &[])
    else {
        panic!("no commit")
    };
    let (copies, _) = committed(&before, &write);
    assert_eq!(copies.replicas.len(), 2);
    let after = with(before, |known| *known = copies);
    let put_aside = Some(replica::ReplicaAction::Quarantine);
    assert_eq!(
        replica_step(&after, PoolDiskState::Replaced, &[], Some(1), &[]),
        put_aside
    );
}

#[test]
fn a_surplus_copy_is_deleted_only_while_two_others_are_there() {
    let surplus = with_copy(cluster(Some(ReplicaState::OutOfSync)), 3, |copy| copy.is_surplus = true);
    let check = |cluster: &Cluster, heard: &[u32], expected| {
        assert_eq!(
            replica_step(cluster, PoolDiskState::Unchanged, &[], Some(1), heard),
            expected
        );
    };
    check(&surplus, &[1], None);
    check(&surplus, &[1, 2], Some(replica::ReplicaAction::Delete));
    check(&surplus.clone().with_rebooted_host(2), &[1, 2], None);
    check(&surplus.with_deleted_vm(1), &[], Some(replica::ReplicaAction::Delete));
}

fn leader_step(cluster: &Cluster, hosts: &[u32]) -> Option<(ReplicaRecord, HostId)> {
    let hosts: Vec<HostId> = hosts.iter().copied().map(host_id).collect();
    let write = leader::next_record_change(&leader::ReplicaLeaderInput {
        set: &known(cluster),
        hosts: &hosts,
        now_ms: 17,
    })?;
    Some(committed(cluster, &write))
}

fn fenced(mut cluster: Cluster, host: u32) -> Cluster {
    let session = &mut cluster.view.hosts.get_mut(&host_id(host)).unwrap().session;
    let session = session.as_mut().unwrap();
    session.value = session.value.fenced();
    cluster
}

fn with_scrub(mut cluster: Cluster, host: u32, is_unreadable: bool) -> Cluster {
    let report = ScrubReport {
        replica: Some(ReplicaEpoch::FIRST),
        damaged_bytes: u64::from(!is_unreadable),
        is_unreadable,
        ..ScrubReport::default()
    };
    let note = |points: &mut plasmavmc_types::RestorePoints| drop(points.scrubs.insert(host_id(host), report));
    let write = crate::snapshots::edit_restore_points(&cluster.view, vm_id(1), note).unwrap();
    let revision = cluster.view.revision + 1;
    assert!(write.apply_to(&mut cluster.view, revision));
    cluster
}

#[test]
fn a_damaged_copy_takes_over_only_if_there_is_no_better_one() {
    let heirs = |cluster: &Cluster| leader::promotion_candidates(&known(cluster));
    assert_eq!(heirs(&cluster(None)), [host_id(2)]);
    let damaged = with_scrub(cluster(None), 2, false);
    assert_eq!(heirs(&damaged), []);
    assert_eq!(heirs(&with_scrub(damaged.clone(), 1, false)), [host_id(2)]);
    assert_eq!(heirs(&with_scrub(with_scrub(cluster(None), 2, true), 1, false)), []);

    let recover = |cluster: &Cluster| accept_stale_replica(&known(cluster), host_id(2), Some(ReplicaEpoch::FIRST));
    assert!(recover(&damaged).is_err() && recover(&fenced(damaged, 1)).is_ok());
}

#[test]
fn a_copy_that_cannot_be_opened_leaves_the_set_unless_it_is_the_last_one_or_in_use() {
    let given_up = |cluster: &Cluster| {
        let (host, write) = damage::give_up_unreadable(&known(cluster), 17)?;
        assert_eq!(
            committed(cluster, &write).0.replicas[&host].state,
            ReplicaState::Diverged
        );
        Some(host)
    };
    let replica = with_scrub(cluster(None), 2, true);
    assert_eq!(given_up(&replica), Some(host_id(2)));
    assert_eq!(given_up(&with_scrub(cluster(None), 2, false)), None);
    assert_eq!(given_up(&fenced(replica.clone(), 1)), None);
    assert_eq!(given_up(&with_scrub(replica, 1, true)), None);

    let rebuilt = with_copy(with_scrub(cluster(None), 2, true), 2, |copy| copy.id = NUMBER);
    let listed = [0, 24 * 3_600_000].map(|now_ms| damage::problems(&rebuilt.view, now_ms).len());
    let is_about_vm = |it: &crate::problem::Problem| it.subject == crate::problem::Subject::Vm(vm_id(1));
    assert!(damage::problems(&rebuilt.view, 0).values().all(is_about_vm));
    assert_eq!((given_up(&rebuilt), listed), (None, [1, 0]));

    let primary = with_scrub(cluster(None), 1, true);
    assert_eq!(given_up(&primary), None);
    assert_eq!(given_up(&with(primary, |copies| copies.live = false)), Some(host_id(1)));
    let alone = with_copy(cluster(None), 2, |copy| copy.state = ReplicaState::OutOfSync);
    assert_eq!(
        crate::snapshots::scrub::give_up_own_replica(&known(&alone), "no header", 17),
        None
    );
}

fn with_points(mut cluster: Cluster, change: impl FnOnce(&mut plasmavmc_types::RestorePoints)) -> Cluster {
    let write = crate::snapshots::edit_restore_points(&cluster.view, vm_id(1), change).unwrap();
    cluster.view.revision += 1;
    let revision = cluster.view.revision;
    assert!(write.apply_to(&mut cluster.view, revision));
    cluster
}

fn seal_id(number: u32) -> plasmavmc_types::OperationId {
    plasmavmc_types::OperationId::from_uuid(uuid::Uuid::from_u128(number.into()))
}

#[test]
fn a_discarded_replica_is_incomplete_and_loses_its_export_and_its_checkpoint() {
    let mut stale = with_points(cluster(Some(ReplicaState::Syncing)), |points| {
        points.checkpoints = [1, 2, 3].map(|host| (host_id(host), vec![seal_id(host)])).into();
    });
    let expected = discard::remaining_seals(&known(&stale), host_id(3));
    assert_eq!(expected.checkpoints, [seal_id(2)]);
    let write = discard::give_up_data(&known(&stale), host_id(3), NUMBER, 0).unwrap();
    let replica = committed(&stale, &write).0.replicas[&host_id(3)];
    assert!(!replica.is_stale() && replica.export > NUMBER);
    let revision = stale.view.revision + 1;
    assert!(write.apply_to(&mut stale.view, revision));
    let trusted = crate::snapshots::seals::TrustedSeals::for_vm(&stale.view, vm_id(1));
    assert_eq!(trusted, expected);
    assert!(write.decision.unwrap().text.contains("host h3 discards its old data"));
}

#[test]
fn a_replica_is_discarded_only_out_of_the_set_and_if_the_primary_has_everything() {
    let may_go = |cluster: Cluster| discard::give_up_data(&known(&cluster), host_id(3), NUMBER, 0).is_some();
    let stale = || cluster(Some(ReplicaState::Syncing));
    let with_snapshot_on = |hosts: &[u32]| {
        let snapshot = plasmavmc_types::Snapshot {
            name: "one".parse().unwrap(),
            description: String::new(),
            operation: seal_id(1),
            created_at_ms: 0,
            consistency: plasmavmc_types::Consistency::Off,
            volumes: Vec::new(),
            on_replicas: true,
            hosts: hosts.iter().copied().map(host_id).collect(),
        };
        with_points(stale(), |points| points.snapshots.push(snapshot))
    };
    assert!(may_go(stale()) && may_go(with_snapshot_on(&[1, 3])));
    assert!(!may_go(with_snapshot_on(&[3])));
    assert!(!may_go(cluster(Some(ReplicaState::InSync))));
    assert!(!may_go(cluster(Some(ReplicaState::Diverged))));
    assert!(!may_go(with_copy(stale(), 3, |copy| copy.export = ReplicaEpoch::FIRST)));
    assert!(!may_go(fenced(stale(), 1)));
    assert!(!may_go(stale().with_rebooted_host(1)));
    assert!(!may_go(with_scrub(stale(), 1, false)));
    assert!(!may_go(
        with_points(stale(), |points| points.replacing = Some(seal_id(1)))
    ));
}

#[test]
fn an_older_copy_can_replace_a_last_one_that_fails_to_start() {
    let alone = with_copy(cluster(None), 2, |copy| copy.state = ReplicaState::OutOfSync);
    let recover = |cluster: &Cluster| accept_stale_replica(&known(cluster), host_id(2), Some(ReplicaEpoch::FIRST));
    let idle = with(alone, |copies| copies.live = false);
    assert!(recover(&idle).is_err());
    let reason = "no header".to_owned();
    assert!(recover(&idle.with_vm_state(1, plasmavmc_types::ObservedState::Failed { reason })).is_ok());
}

#[test]
fn a_copy_moves_by_adding_one_and_then_giving_up_another() {
    let two = cluster(None);
    assert_eq!(leader_step(&two, &[1, 4, 2]), None);
    let (copies, _) = leader_step(&two, &[1, 4]).unwrap();
    let added = &copies.replicas[&host_id(4)];
    assert_eq!(
        (added.state, added.is_incomplete, added.id),
        (ReplicaState::Syncing, true, copies.epoch)
    );
    // The new copy stays while it is being made, and the owner's stays even on a drained host.
    assert_eq!(
        leader_step(&with(two.clone(), |known| *known = copies.clone()), &[1, 4]),
        None
    );
    assert_eq!(leader_step(&two, &[2, 4]), None);
    let three = cluster(Some(ReplicaState::InSync));
    let (copies, _) = leader_step(&three, &[1, 3]).unwrap();
    let given_up = &copies.replicas[&host_id(2)];
    assert_eq!((given_up.state, given_up.is_surplus), (ReplicaState::OutOfSync, true));
    // A third copy also goes if the VM's rules allow none of the others.
    let (pinned, _) = leader_step(&three, &[1]).unwrap();
    assert_eq!(pinned.replicas.values().filter(|copy| copy.is_surplus).count(), 1);
    // It is needed again.
    let needed = fenced(with(three, |known| *known = copies), 3);
    assert!(!leader_step(&needed, &[1, 3]).unwrap().0.replicas[&host_id(2)].is_surplus);
}

#[test]
fn the_leader_deletes_the_record_of_a_deleted_vm_that_has_no_copy() {
    let deleted = cluster(None).with_deleted_vm(1);
    assert_eq!(leader_step(&deleted, &[1, 2]), None);
    let empty = with(deleted, |copies| copies.replicas.clear());
    let write = leader::next_record_change(&leader::ReplicaLeaderInput {
        set: &known(&empty),
        hosts: &[],
        now_ms: 17,
    });
    let write = write.unwrap();
    assert!(write.unguarded_keys().is_empty() && write.puts.is_empty());
    assert_eq!(write.deletes, [Key::Replicas(vm_id(1))]);
}

#[test]
fn a_loss_is_accepted_only_for_an_older_copy_that_is_whole() {
    let lost = |third| fenced(fenced(cluster(Some(third)), 1), 2);
    let check = |cluster: &Cluster, has_files: bool| {
        accept_stale_replica(&known(cluster), host_id(3), has_files.then_some(ReplicaEpoch::FIRST))
    };
    let better = check(&cluster(Some(ReplicaState::OutOfSync)), true);
    assert_eq!(better, Err(AcceptReplicaError::InSyncReplicaOnline("h1".to_owned())));
    assert!(check(&lost(ReplicaState::Syncing), true).is_ok());
    let mixture = check(
        &with_copy(lost(ReplicaState::Syncing), 3, |copy| copy.is_incomplete = true),
        true,
    );
    assert_eq!(mixture, Err(AcceptReplicaError::Incomplete("h3".to_owned())));
    let out = lost(ReplicaState::OutOfSync);
    assert_eq!(check(&out, false), Err(AcceptReplicaError::NoReplica("h3".to_owned())));
    let (copies, owner) = committed(&out, &check(&out, true).unwrap());
    assert_eq!(owner, host_id(3));
    assert_eq!(
        [1, 2, 3].map(|host| state(&copies, host)),
        [ReplicaState::Diverged, ReplicaState::Diverged, ReplicaState::InSync]
    );
}

#[test]
fn files_from_a_backup_are_accepted_although_their_host_was_given_a_new_replica() {
    let restored = with(cluster(Some(ReplicaState::Syncing)), |copies| {
        copies.replicas.retain(|host, _| *host == host_id(3));
    });
    let restored = with_copy(restored, 3, |copy| copy.is_incomplete = true);
    let older = ReplicaEpoch::from_raw(2);
    let write = accept_stale_replica(&known(&restored), host_id(3), Some(older)).unwrap();
    let (copies, owner) = committed(&restored, &write);
    assert_eq!((owner, copies.replicas[&owner].id), (host_id(3), older));
}

#[test]
fn files_from_a_backup_are_accepted_and_no_other_copy_is_overwritten_for_them() {
    let restored = with(cluster(Some(ReplicaState::OutOfSync)), |copies| {
        copies.replicas.retain(|host, _| *host == host_id(3));
    });
    let write = accept_stale_replica(&known(&restored), host_id(1), Some(NUMBER)).unwrap();
    let (copies, owner) = committed(&restored, &write);
    assert_eq!((owner, copies.replicas[&owner].id), (host_id(1), NUMBER));
    assert_eq!(
        [1, 3].map(|host| state(&copies, host)),
        [ReplicaState::InSync, ReplicaState::Diverged]
    );
}

#[test]
fn only_a_running_vm_moves_and_only_to_a_host_that_has_everything() {
    let cluster = cluster(Some(ReplicaState::OutOfSync));
    let to = |host| {
        leader::begin_primary_move(&known(&cluster), host_id(host), attempt_id(1))
            .map(|write| committed(&cluster, &write).0.moving)
    };
    assert_eq!([1, 2, 3].map(|host| to(host).is_some()), [false, true, false]);
}

#[test]
fn people_are_told_what_a_failure_would_cost() {
    let check = |cluster: &Cluster, expected: &str| {
        assert_eq!(describe_replication(&known(cluster), |ms| format!("{ms} ms")), expected)
    };
    check(&cluster(None), "protected: in sync on h1 and h2");
    let alone = with_copy(cluster(None), 2, |copy| {
        (copy.state, copy.left_at_ms) = (ReplicaState::OutOfSync, 17)
    });
    check(
        &alone,
        "not protected: only h1 is in sync; replica on h2 is out of sync since 17 ms",
    );
    check(
        &fenced(alone, 1),
        "waiting for h1; replica on h2 is out of sync since 17 ms",
    );
    let copying = with_copy(cluster(None), 2, |copy| copy.state = ReplicaState::Syncing);
    check(
        &fenced(with_copy(copying, 2, |copy| copy.is_incomplete = true), 1),
        "waiting for h1; replica on h2 is incomplete until its first sync ends",
    );
    check(
        &fenced(cluster(None), 1).with_rebooted_host(2),
        "waiting for h1; otherwise starts on h2 from a crash-consistent replica in a few minutes",
    );
}

#[test]
fn an_event_says_when_a_single_host_has_all_data() {
    let cluster = cluster(None);
    let (vm, both) = (vm_id(1), known(&cluster).replicas.value.clone());
    let mut one = both.clone();
    one.replicas.get_mut(&host_id(2)).unwrap().state = ReplicaState::OutOfSync;
    let text = |before, after| {
        let changed = Changed::Replicas(&vm, Some(before), Some(after));
        events::from_change(&cluster.view, changed).map(|event| event.text)
    };
    let alone = "VM vm1 is not protected: the only up-to-date copy of its disks is on h1";
    assert_eq!(text(&both, &one).as_deref(), Some(alone));
    assert_eq!(
        text(&one, &both).as_deref(),
        Some("the disks of VM vm1 are in sync on h1 and h2")
    );
    assert_eq!(text(&one, &one), None);
}

#[test]
fn a_retry_of_the_first_commit_keeps_the_replica_id() {
    let mut cluster = Cluster::with_hosts(2)
        .with_custom_vm(1, |fields| fields.replicas = 2)
        .with_placement(1, 1);
    let boot = boot_of(&cluster, 1).unwrap();
    let (first_id, late_commit) = record::create(&cluster.view, vm_id(1), host_id(1), boot, false).unwrap();
    cluster.view.revision += 10;
    let (id_on_disk, _) = record::create(&cluster.view, vm_id(1), host_id(1), boot, false).unwrap();
    assert!(late_commit.preconditions_hold(&cluster.view));
    assert_eq!(first_id, id_on_disk);
}

#[test]
fn a_resync_keeps_the_seal_that_it_sends_but_never_pins_a_released_one() {
    use crate::samples::operation_id;
    use crate::snapshots::{edit_restore_points, seals, tests::snapshot};
    let mut cluster = cluster(Some(ReplicaState::Syncing));
    let set_snapshots = |cluster: &mut Cluster, revision, snapshots| {
        let write = edit_restore_points(&cluster.view, vm_id(1), |points| points.snapshots = snapshots);
        assert!(write.unwrap().apply_to(&mut cluster.view, revision));
    };
    set_snapshots(&mut cluster, 900, vec![snapshot(7, false)]);
    let pin = seals::pin_for_resync(&known(&cluster), host_id(3), &[6, 7].map(operation_id));
    assert!(pin.unwrap().apply_to(&mut cluster.view, 901));
    set_snapshots(&mut cluster, 902, Vec::new());
    let trusted = seals::TrustedSeals::for_vm(&cluster.view, vm_id(1));
    assert_eq!(Vec::from_iter(trusted.tags.into_values()), [operation_id(7)]);
}

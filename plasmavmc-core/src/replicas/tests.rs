use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{BootId, Copies, CopiesEpoch, Copy, CopyState, HostId};

use super::accept::{NotAccepted, accept};
use super::owner::{Action, Guest, Join, JoinStep, Qemu, Replica};
use super::replica::PoolDisk;
use super::*;
use crate::events;
use crate::samples::{Cluster, attempt, host_id, vm_id};
use crate::stored::Changed;

const NUMBER: CopiesEpoch = CopiesEpoch::from_raw(5);

fn boot_of(cluster: &Cluster, host: u32) -> Option<BootId> {
    let session = cluster.view.hosts[&host_id(host)].session.as_ref().unwrap();
    Some(session.value.boot_id)
}

/// VM 1 runs on host 1. Host 1 and 2 have everything, and host 3 has what this state says.
fn cluster(third: Option<CopyState>) -> Cluster {
    let cluster = Cluster::of_hosts(4)
        .with_vm_of(1, |fields| fields.copies = 2)
        .placed(1, 1);
    let copy = |host, state| Copy {
        id: CopiesEpoch::FIRST,
        state,
        boot: boot_of(&cluster, host),
        export: NUMBER,
        full: false,
        drop: false,
        left_at_ms: 0,
    };
    let mut copies = BTreeMap::from([1, 2].map(|host| (host_id(host), copy(host, CopyState::In))));
    copies.extend(third.map(|state| (host_id(3), copy(3, state))));
    let copies = Copies {
        epoch: NUMBER,
        live: true,
        clean: false,
        moving: None,
        copies,
    };
    with(cluster, |known| *known = copies)
}

fn with(mut cluster: Cluster, change: impl FnOnce(&mut Copies)) -> Cluster {
    let stored = cluster.view.vms.get_mut(&vm_id(1)).unwrap().copies.take();
    let mut copies = stored.map_or_else(
        || Copies {
            epoch: NUMBER,
            live: false,
            clean: true,
            moving: None,
            copies: BTreeMap::new(),
        },
        |stored| stored.value,
    );
    change(&mut copies);
    cluster.view.revision += 1;
    let revision = cluster.view.revision;
    cluster.view.put(Entry::Copies(vm_id(1), copies), revision);
    cluster
}

fn with_copy(cluster: Cluster, host: u32, change: impl FnOnce(&mut Copy)) -> Cluster {
    with(cluster, |copies| change(copies.copies.get_mut(&host_id(host)).unwrap()))
}

fn known(cluster: &Cluster) -> Known<'_> {
    Known::of(&cluster.view, vm_id(1)).unwrap()
}

fn replica(is_whole: bool, is_well: bool) -> Replica {
    Replica { is_whole, is_well }
}

fn qemu(guest: Guest, replicas: &[(u32, Replica)]) -> Qemu {
    Qemu {
        guest,
        is_frozen: false,

        has_failed_disk: false,
        replicas: replicas
            .iter()
            .map(|(host, replica)| (host_id(*host), *replica))
            .collect(),
        join: None,
    }
}

fn owner_step(cluster: &Cluster, qemu: Option<&Qemu>, nobody_there_ms: u64) -> Option<Action> {
    owner::step(&owner::Facts {
        known: &known(cluster),
        me: host_id(1),
        boot: boot_of(cluster, 1).unwrap(),
        has_disks: true,
        is_answered: true,
        flushed_at: None,
        nobody_there_ms,
        now_ms: 17,
        unfit: &BTreeSet::new(),
        qemu,
    })
}

/// The next record and placement in a commit, which compares everything it writes.
#[track_caller]
fn committed(cluster: &Cluster, write: &Transaction) -> (Copies, HostId) {
    let unguarded = write.unguarded();
    assert!(unguarded.is_empty(), "{unguarded:?}");
    let mut view = cluster.view.clone();
    let revision = view.revision + 1;
    assert!(write.apply_to(&mut view, revision));
    let known = Known::of(&view, vm_id(1)).unwrap();
    assert!(known.copies.value.epoch > NUMBER);
    (known.copies.value.clone(), known.owner())
}

#[track_caller]
fn commit_of(cluster: &Cluster, action: Option<Action>) -> (Copies, HostId) {
    match action {
        Some(Action::Commit(write) | Action::Start(write) | Action::Copy { commit: write, .. }) => {
            committed(cluster, &write)
        }
        other => panic!("no commit, but {other:?}"),
    }
}

fn state(copies: &Copies, host: u32) -> CopyState {
    copies.copies[&host_id(host)].state
}

#[test]
fn a_replica_leaves_the_record_before_qemu_and_the_guest_goes_on_last() {
    let before = cluster(None);
    let stopped = qemu(Guest::Stopped, &[(2, replica(true, false))]);
    let (copies, _) = commit_of(&before, owner_step(&before, Some(&stopped), 0));
    assert_eq!(
        (state(&copies, 2), copies.copies[&host_id(2)].left_at_ms),
        (CopyState::Out, 17)
    );
    let after = with(before, |known| *known = copies);
    assert_eq!(owner_step(&after, Some(&stopped), 0), Some(Action::Detach(host_id(2))));
    let alone = qemu(Guest::Stopped, &[]);
    assert_eq!(owner_step(&after, Some(&alone), 0), Some(Action::Continue));
}

#[test]
fn a_reboot_of_a_replica_is_noticed_while_the_guest_is_idle() {
    let cluster = cluster(None);
    let running = qemu(Guest::Running, &[(2, replica(true, true))]);
    assert_eq!(owner_step(&cluster, Some(&running), 0), None);
    let cluster = cluster.booted(2);
    let (copies, _) = commit_of(&cluster, owner_step(&cluster, Some(&running), 0));
    assert_eq!(state(&copies, 2), CopyState::Out);
}

#[test]
fn a_copy_enters_the_set_after_it_was_written_and_flushed_under_one_boot() {
    let cluster = cluster(Some(CopyState::Copying));
    let all = [(2, replica(true, true)), (3, replica(true, true))];
    let check = |guest, step, expected: Option<Action>| {
        let join = Some(Join {
            to: host_id(3),
            export: NUMBER,
            step,
        });
        let replicas = if matches!(step, JoinStep::Written | JoinStep::Flushed) {
            &all[..]
        } else {
            &all[..1]
        };
        let seen = Qemu {
            join,

            ..qemu(guest, replicas)
        };
        assert_eq!(owner_step(&cluster, Some(&seen), 0), expected, "{guest:?} {step:?}");
    };
    check(Guest::Running, JoinStep::Copying, None);
    check(Guest::Running, JoinStep::Nearly, Some(Action::Finish(host_id(3))));
    check(Guest::Stopped, JoinStep::Written, Some(Action::Continue));
    check(Guest::Running, JoinStep::Written, Some(Action::Flush(host_id(3))));
    let join = Some(Join {
        to: host_id(3),
        export: NUMBER,
        step: JoinStep::Flushed,
    });
    let done = Qemu {
        join,
        ..qemu(Guest::Running, &all)
    };
    let (copies, _) = commit_of(&cluster, owner_step(&cluster, Some(&done), 0));
    assert_eq!(state(&copies, 3), CopyState::In);
}

#[test]
fn what_a_reboot_interrupted_is_compared_in_full_through_a_new_export() {
    let all_but_one = qemu(Guest::Running, &[(2, replica(true, true))]);
    let check = |cluster: &Cluster, expected: bool| {
        let action = owner_step(cluster, Some(&all_but_one), 0);
        let Some(Action::Copy { export, full, .. }) = &action else {
            panic!("{action:?}")
        };
        assert_eq!(*full, expected);
        let (copies, _) = commit_of(cluster, action.clone());
        assert_eq!((copies.copies[&host_id(3)].export, copies.epoch), (*export, *export));
    };
    check(&cluster(Some(CopyState::Out)), false);
    check(&cluster(Some(CopyState::Out)).booted(3), false);
    check(&cluster(Some(CopyState::Copying)), false);
    check(&cluster(Some(CopyState::Copying)).booted(3), true);
}

#[test]
fn a_host_whose_disk_fails_gives_the_vm_to_one_that_has_everything() {
    let cluster = cluster(None);
    let failed = Qemu {
        has_failed_disk: true,
        ..qemu(Guest::Stopped, &[(2, replica(true, true))])
    };
    let (copies, owner) = commit_of(&cluster, owner_step(&cluster, Some(&failed), 0));
    assert_eq!(
        (state(&copies, 1), owner, copies.live),
        (CopyState::Out, host_id(2), false)
    );
}

#[test]
fn after_a_reboot_a_copy_starts_only_if_no_better_one_comes_back() {
    let rebooted = cluster(None).booted(1);
    assert_eq!(owner_step(&rebooted, None, COLD_START_AFTER_MS), None);
    let starts = |cluster: &Cluster, ms| matches!(owner_step(cluster, None, ms), Some(Action::Start(_)));
    // The other host may have kept its cache, unless it is back after a reboot too.
    let away = fenced(rebooted.clone(), 2);
    assert!(!starts(&away, COLD_START_AFTER_MS - 1) && starts(&away, COLD_START_AFTER_MS));
    assert!(starts(&rebooted.booted(2), 0));
    let started = with(away, |copies| copies.live = false);
    let new = qemu(Guest::Running, &[]);
    assert_eq!(owner_step(&started, Some(&new), 0), Some(Action::Kill));
    let Some(Action::Commit(write)) = owner_step(&started, Some(&new), COLD_START_AFTER_MS) else {
        panic!("no commit")
    };
    assert!(write.expects.contains_key(&Key::Session(host_id(2))));
    assert_eq!(state(&committed(&started, &write).0, 2), CopyState::Out);
}

#[test]
fn after_a_clean_end_the_others_are_attached_without_copying() {
    let stopped = with(cluster(None), |copies| (copies.live, copies.clean) = (false, true));
    let new = qemu(Guest::Running, &[]);
    assert_eq!(owner_step(&stopped, Some(&new), 0), Some(Action::Attach(host_id(2))));
    for (is_well, expected) in [(true, CopyState::In), (false, CopyState::Out)] {
        let tried = qemu(Guest::Running, &[(2, replica(true, is_well))]);
        let (copies, _) = commit_of(&stopped, owner_step(&stopped, Some(&tried), 0));
        assert_eq!((state(&copies, 2), copies.live, copies.clean), (expected, true, false));
        assert!(!copies.copies[&host_id(2)].full);
    }
}

fn replica_step(
    cluster: &Cluster,
    disk: PoolDisk,
    exports: &[u64],
    files: Option<u64>,
    heard: &[u32],
) -> Option<replica::Action> {
    replica::step(&replica::Facts {
        known: &known(cluster),
        me: host_id(3),
        boot: boot_of(cluster, 3).unwrap(),
        disk,
        has_qemu: false,
        exports: &exports.iter().copied().map(CopiesEpoch::from_raw).collect(),
        files: files.map(CopiesEpoch::from_raw),
        heard: &heard.iter().copied().map(host_id).collect(),
    })
}

#[test]
fn an_export_opens_only_after_older_ones_were_killed_and_under_the_boot_of_the_record() {
    use replica::Action::{Create, Export, KillExport, PutAside};
    let copying = cluster(Some(CopyState::Copying));
    let check = |cluster: &Cluster, exports: &[u64], files, expected| {
        assert_eq!(replica_step(cluster, PoolDisk::Known, exports, files, &[]), expected);
    };
    check(&copying, &[4], Some(1), Some(KillExport(CopiesEpoch::from_raw(4))));
    check(&copying, &[], Some(1), Some(Export(NUMBER)));
    check(&copying, &[5], Some(1), None);
    let new = with_copy(copying.clone(), 3, |copy| copy.full = true);
    check(&new, &[], Some(2), Some(PutAside));
    check(&new, &[], None, Some(Create(CopiesEpoch::FIRST)));
    check(&cluster(Some(CopyState::In)), &[], None, None);
    check(&cluster(Some(CopyState::Out)), &[5], Some(1), Some(KillExport(NUMBER)));
    check(&cluster(Some(CopyState::Spared)), &[], Some(1), Some(PutAside));
    check(&copying.booted(3), &[], Some(1), None);
}

#[test]
fn a_copy_whose_files_are_gone_is_not_made_from_the_latest_writes_alone() {
    let copying = cluster(Some(CopyState::Copying));
    let Some(replica::Action::Commit(write)) = replica_step(&copying, PoolDisk::Known, &[], None, &[]) else {
        panic!("no commit")
    };
    assert!(!committed(&copying, &write).0.copies.contains_key(&host_id(3)));
}

#[test]
fn a_vm_that_keeps_its_disks_keeps_the_best_copy_that_is_in_reach() {
    use replica::Action::{Commit, Delete, PutAside};
    let deleted = |state| {
        let mut cluster = cluster(Some(state));
        let record = &mut cluster.view.vms.get_mut(&vm_id(1)).unwrap().record;
        let record = &mut record.as_mut().unwrap().value;
        *record = record.delete().unwrap().keeping_disks();
        cluster
    };
    let step = |cluster: &Cluster| replica_step(cluster, PoolDisk::Known, &[], Some(1), &[]);
    let states = [CopyState::In, CopyState::Out, CopyState::Spared, CopyState::Copying];
    let with_owner = states.map(|state| step(&deleted(state)));
    assert_eq!(with_owner, [None, None, Some(PutAside), Some(Delete)]);
    assert_eq!(step(&fenced(fenced(deleted(CopyState::Out), 1), 2)), Some(PutAside));

    let without_owner = fenced(deleted(CopyState::In), 1);
    let Some(Commit(write)) = step(&without_owner) else {
        panic!("no commit")
    };
    let (copies, owner) = committed(&without_owner, &write);
    assert_eq!((owner, copies.copies.len()), (host_id(3), 2));
    assert_eq!([1, 2].map(|host| state(&copies, host)), [CopyState::Copying; 2]);
}

#[test]
fn a_copy_from_before_a_recovery_of_the_cluster_is_not_overwritten() {
    let mut recovered = cluster(Some(CopyState::Out));
    let mut config = recovered.view.settings();
    config.recovery = config.recovery.next(1);
    recovered.view.put(config.into(), 1);
    let running = qemu(Guest::Running, &[(2, replica(true, true))]);
    let (copies, _) = commit_of(&recovered, owner_step(&recovered, Some(&running), 0));
    assert_eq!(state(&copies, 3), CopyState::Spared);
}

#[test]
fn a_disk_that_was_restored_leaves_the_record_before_its_files_are_put_aside() {
    assert_eq!(PoolDisk::of(7, 8), PoolDisk::Replaced);
    assert_eq!(PoolDisk::of(8, 8), PoolDisk::Known);
    let before = cluster(Some(CopyState::In));
    let Some(replica::Action::Commit(write)) = replica_step(&before, PoolDisk::Replaced, &[], Some(1), &[]) else {
        panic!("no commit")
    };
    let (copies, _) = committed(&before, &write);
    assert_eq!(copies.copies.len(), 2);
    let after = with(before, |known| *known = copies);
    let put_aside = Some(replica::Action::PutAside);
    assert_eq!(replica_step(&after, PoolDisk::Replaced, &[], Some(1), &[]), put_aside);
}

#[test]
fn a_surplus_copy_is_deleted_only_while_two_others_are_there() {
    let surplus = with_copy(cluster(Some(CopyState::Out)), 3, |copy| copy.drop = true);
    let check = |cluster: &Cluster, heard: &[u32], expected| {
        assert_eq!(replica_step(cluster, PoolDisk::Known, &[], Some(1), heard), expected);
    };
    check(&surplus, &[1], None);
    check(&surplus, &[1, 2], Some(replica::Action::Delete));
    check(&surplus.clone().booted(2), &[1, 2], None);
    check(&surplus.deleted(1), &[], Some(replica::Action::Delete));
}

fn leader_step(cluster: &Cluster, hosts: &[u32], nobody_there_ms: u64) -> Option<(Copies, HostId)> {
    let hosts: Vec<HostId> = hosts.iter().copied().map(host_id).collect();
    let write = leader::step(&leader::Facts {
        known: &known(cluster),
        hosts: &hosts,
        nobody_there_ms,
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

#[test]
fn only_a_copy_that_has_everything_takes_over_and_only_from_an_owner_that_has_stopped() {
    let healthy = cluster(None);
    assert_eq!(leader_step(&healthy, &[1, 2], 0), None);
    let dead = fenced(healthy, 1);
    let owner = |cluster: &Cluster, cold_ms| leader_step(cluster, &[1, 2], cold_ms).map(|(_, owner)| owner);
    assert_eq!(owner(&dead, 0), Some(host_id(2)));
    // The replica has rebooted too: its cache is gone, and the owner may come back.
    let both = dead.booted(2);
    assert_eq!(owner(&both, COLD_START_AFTER_MS - 1), None);
    assert_eq!(owner(&both, COLD_START_AFTER_MS), Some(host_id(2)));
}

#[test]
fn a_copy_moves_by_adding_one_and_then_giving_up_another() {
    let two = cluster(None);
    assert_eq!(leader_step(&two, &[1, 4, 2], 0), None);
    let (copies, _) = leader_step(&two, &[1, 4], 0).unwrap();
    let added = &copies.copies[&host_id(4)];
    assert_eq!(
        (added.state, added.full, added.id),
        (CopyState::Copying, true, copies.epoch)
    );
    // The new copy stays while it is being made, and the owner's stays even on a drained host.
    assert_eq!(
        leader_step(&with(two.clone(), |known| *known = copies.clone()), &[1, 4], 0),
        None
    );
    assert_eq!(leader_step(&two, &[2, 4], 0), None);
    let three = cluster(Some(CopyState::In));
    let (copies, _) = leader_step(&three, &[1, 3], 0).unwrap();
    let given_up = &copies.copies[&host_id(2)];
    assert_eq!((given_up.state, given_up.drop), (CopyState::Out, true));
    // It is needed again.
    let needed = fenced(with(three, |known| *known = copies), 3);
    assert!(!leader_step(&needed, &[1, 3], 0).unwrap().0.copies[&host_id(2)].drop);
}

#[test]
fn the_leader_deletes_the_record_of_a_deleted_vm_that_has_no_copy() {
    let deleted = cluster(None).deleted(1);
    assert_eq!(leader_step(&deleted, &[1, 2], 0), None);
    let empty = with(deleted, |copies| copies.copies.clear());
    let write = leader::step(&leader::Facts {
        known: &known(&empty),
        hosts: &[],
        nobody_there_ms: 0,
        now_ms: 17,
    });
    let write = write.unwrap();
    assert!(write.unguarded().is_empty() && write.puts.is_empty());
    assert_eq!(write.deletes, [Key::Copies(vm_id(1))]);
}

#[test]
fn a_loss_is_accepted_only_for_an_older_copy_that_is_whole() {
    let lost = |third| fenced(fenced(cluster(Some(third)), 1), 2);
    let check = |cluster: &Cluster, has_files: bool| {
        accept(&known(cluster), host_id(3), has_files.then_some(CopiesEpoch::FIRST))
    };
    let better = check(&cluster(Some(CopyState::Out)), true);
    assert_eq!(better, Err(NotAccepted::NothingIsLost("h1".to_owned())));
    let mixture = check(&lost(CopyState::Copying), true);
    assert_eq!(mixture, Err(NotAccepted::NotComplete("h3".to_owned())));
    let out = lost(CopyState::Out);
    assert_eq!(check(&out, false), Err(NotAccepted::NoCopy("h3".to_owned())));
    let (copies, owner) = committed(&out, &check(&out, true).unwrap());
    assert_eq!(owner, host_id(3));
    assert_eq!(
        [1, 2, 3].map(|host| state(&copies, host)),
        [CopyState::Spared, CopyState::Spared, CopyState::In]
    );
}

#[test]
fn files_from_a_backup_are_accepted_and_no_other_copy_is_overwritten_for_them() {
    let restored = with(cluster(Some(CopyState::Out)), |copies| {
        copies.copies.retain(|host, _| *host == host_id(3));
    });
    let write = accept(&known(&restored), host_id(1), Some(NUMBER)).unwrap();
    let (copies, owner) = committed(&restored, &write);
    assert_eq!((owner, copies.copies[&owner].id), (host_id(1), NUMBER));
    assert_eq!(
        [1, 3].map(|host| state(&copies, host)),
        [CopyState::In, CopyState::Spared]
    );
}

#[test]
fn only_a_running_vm_moves_and_only_to_a_host_that_has_everything() {
    let cluster = cluster(Some(CopyState::Out));
    let to = |host| {
        leader::move_to(&known(&cluster), host_id(host), attempt(1)).map(|write| committed(&cluster, &write).0.moving)
    };
    assert_eq!([1, 2, 3].map(|host| to(host).is_some()), [false, true, false]);
}

#[test]
fn people_are_told_what_a_failure_would_cost() {
    let check =
        |cluster: &Cluster, expected: &str| assert_eq!(told(&known(cluster), |ms| format!("{ms} ms")), expected);
    check(&cluster(None), "protected: in sync on h1 and h2");
    let alone = with_copy(cluster(None), 2, |copy| {
        (copy.state, copy.left_at_ms) = (CopyState::Out, 17)
    });
    check(
        &alone,
        "not protected: only h1 is in sync; replica on h2 is out of sync since 17 ms",
    );
    check(
        &fenced(alone, 1),
        "waiting for h1; replica on h2 is out of sync since 17 ms",
    );
    let copying = with_copy(cluster(None), 2, |copy| copy.state = CopyState::Copying);
    check(
        &fenced(copying, 1),
        "waiting for h1; replica on h2 is incomplete and cannot be used",
    );
    check(
        &fenced(cluster(None), 1).booted(2),
        "waiting for h1; otherwise starts on h2 from a crash-consistent replica in a few minutes",
    );
}

#[test]
fn an_event_says_when_a_single_host_has_all_data() {
    let cluster = cluster(None);
    let (vm, both) = (vm_id(1), known(&cluster).copies.value.clone());
    let mut one = both.clone();
    one.copies.get_mut(&host_id(2)).unwrap().state = CopyState::Out;
    let text = |before, after| {
        let changed = Changed::Copies(&vm, Some(before), Some(after));
        events::of(&cluster.view, changed).map(|event| event.text)
    };
    let alone = "VM vm1 is not protected: its only in-sync replica is on h1";
    assert_eq!(text(&both, &one).as_deref(), Some(alone));
    assert_eq!(
        text(&one, &both).as_deref(),
        Some("the replicas of VM vm1 are in sync on h1 and h2")
    );
    assert_eq!(text(&one, &one), None);
}

#[test]
fn a_retry_of_the_first_commit_keeps_the_replica_id() {
    let mut cluster = Cluster::of_hosts(2)
        .with_vm_of(1, |fields| fields.copies = 2)
        .placed(1, 1);
    let boot = boot_of(&cluster, 1).unwrap();
    let (first_id, late_commit) = record::create(&cluster.view, vm_id(1), host_id(1), boot, false).unwrap();
    cluster.view.revision += 10;
    let (id_on_disk, _) = record::create(&cluster.view, vm_id(1), host_id(1), boot, false).unwrap();
    assert!(late_commit.holds_in(&cluster.view));
    assert_eq!(first_id, id_on_disk);
}

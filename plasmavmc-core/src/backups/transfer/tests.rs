use plasmavmc_types::{Backup, ClusterId, OperationState, PauseCause, QemuRunState};

use super::*;
use crate::backups::plans_for_vm;
use crate::backups::tests::{backed_up, backup_task, plan, planned};
use crate::operations::sites::{Reclaim, hand_over_workflow};
use crate::operations::workflow::WorkflowBuilder;
use crate::samples::{Cluster, host_id, operation_id, qemu_process, vm_id};
use crate::snapshots::tests::{change, name, with_work};
use crate::view::HeartbeatAges;
use crate::vms::lifecycle::admit_operation;
use crate::vms::visible;

/// The cluster of the samples.
pub const HOME: u32 = 0;
pub const FAR: u32 = 1;

fn by(cluster: u32) -> Author {
    Author {
        cluster: ClusterId::from_uuid(uuid::Uuid::from_u128(cluster.into())),
        host: format!("site{cluster}"),
    }
}

/// Of the first VM. Its time is also its id.
pub fn backup(at_ms: u64, cluster: u32, claim: Option<u32>) -> Backup {
    Backup {
        id: at_ms.to_string(),
        vm: vm_id(1),
        name: "vm1".to_owned(),
        plan: "often".to_owned(),
        consistency: String::new(),
        created_at_ms: at_ms,
        sequence: 0,
        data_bytes: 0,
        added_bytes: 0,
        author: Some(by(cluster)),
        claim: claim.map(operation_id),
        received_at_ms: None,
    }
}

pub fn claim(id: u32, cluster: u32, replaces: &[u32]) -> Claim {
    Claim {
        id: operation_id(id),
        vm: vm_id(1),
        author: by(cluster),
        at_ms: 0,
        replaces: replaces.iter().copied().map(operation_id).collect(),
        backup: None,
        starts: true,
        is_released: false,
    }
}

fn with_claims(claims: &[Claim]) -> Inventory {
    Inventory {
        backups: vec![backup(1, HOME, None)],
        claims: claims.to_vec(),
        unreadable: 0,
    }
}

fn arrival() -> VmArrival {
    VmArrival {
        vm: vm_id(1),
        backup: None,
        is_live: false,
        starts: true,
        may_discard: false,
    }
}

fn apply(cluster: &mut Cluster, decide: impl FnOnce(&ClusterView, VmId, &ShortName) -> Option<Transaction>) -> bool {
    decide(&cluster.view, vm_id(1), &name("nas")).is_some_and(|write| write.apply_to(&mut cluster.view, 900))
}

fn may_start(cluster: &Cluster) -> bool {
    let shown = visible::vm(&cluster.view, &HeartbeatAges::default(), vm_id(1));
    let refusal = admit_operation(OperationKind::Start, &cluster.view.vms[&vm_id(1)], &[], &shown).err();
    let is_refused = refusal.is_some_and(|it| it.reason == Reason::VmTransferred);
    assert_eq!(is_refused, start_blocker(&cluster.view, vm_id(1)).is_some());
    !is_refused
}

#[test]
fn one_claim_undoes_whatever_was_forged() {
    let view = planned().view;
    assert_eq!(other_owner(&view, &with_claims(&[]), vm_id(1)), None);
    for forged in [
        vec![claim(1, FAR, &[])],
        vec![claim(1, FAR, &[]), claim(2, HOME, &[])],
        vec![claim(1, FAR, &[2]), claim(2, FAR, &[1]), claim(3, FAR, &[])],
    ] {
        let mut inventory = with_claims(&forged);
        assert!(other_owner(&view, &inventory, vm_id(1)).is_some() && !may_prune(&view, &name("nas"), &inventory));
        inventory
            .claims
            .extend(new_claims(&view, &inventory, operation_id(9), &arrival(), 0));
        assert_eq!(other_owner(&view, &inventory, vm_id(1)), None);
    }
}

#[test]
fn two_claims_at_once_see_each_other() {
    let [first, one, other] = [claim(1, HOME, &[]), claim(2, HOME, &[1]), claim(3, FAR, &[1])];
    let alone = with_claims(&[first.clone(), one.clone()]);
    assert!(alone.rival(&one).is_none() && alone.rival(&other).is_some());
    let both = with_claims(&[first, one.clone(), other.clone()]);
    assert!(both.rival(&one).is_some() && both.rival(&other).is_some());
}

#[test]
fn a_lost_vm_is_paused_and_reported_until_it_is_reclaimed() {
    let mut cluster = planned();
    let lose = |view: &ClusterView, vm, target: &ShortName| record_loss(view, vm, target, "why");
    let settle = |view: &ClusterView, vm, target: &ShortName| settle(view, vm, target, None);
    assert!(!apply(&mut cluster, lose), "it was never the owner in this target");
    assert!(apply(&mut cluster, settle) && apply(&mut cluster, lose));
    let view = &cluster.view;
    let running = cluster.clone().with_vm_state(1, ObservedState::Running);
    assert_eq!(vms_to_pause(&running.view, host_id(1)), [vm_id(1)]);
    assert!(!may_start(&cluster) && problems(view).len() == 1);
    assert!(plans_for_vm(view, view.vm_record(vm_id(1)).unwrap()).is_empty());
    assert!(
        VmDisks::for_vm(view, vm_id(1))
            .unwrap()
            .admit_operation(&backup_task())
            .is_err()
    );
    assert!(apply(&mut cluster, settle) && may_start(&cluster) && problems(&cluster.view).is_empty());
}

#[test]
fn a_repository_shows_a_loss_that_the_store_has_forgotten() {
    let taken = with_claims(&[claim(1, FAR, &[])]);
    let is_lost = |cluster: &Cluster, inventory: &Inventory| {
        let mut added = cluster.clone();
        apply(&mut added, |view, vm, target| {
            prepare_for_target(view, inventory, vm, target)
        });
        let is_lost = apply(&mut cluster.clone(), |view, vm, target| {
            record_if_taken(view, inventory, vm, target)
        });
        assert_eq!(can_lose(&added.view, vm_id(1), &name("nas")), is_lost);
        is_lost
    };
    let mut cluster = planned();
    assert!(is_lost(&cluster, &taken));
    let never_ours = Inventory {
        backups: vec![backup(1, FAR, None)],
        ..Inventory::default()
    };
    assert!(!is_lost(&cluster, &never_ours));

    // The VM has come back through another target, of which this repository has not heard.
    assert!(apply(&mut cluster, |view, vm, _| settle(
        view,
        vm,
        &name("far"),
        Some(5)
    )));
    assert!(!is_lost(&cluster, &taken));
    let reclaimed = Claim {
        at_ms: 5,
        ..claim(2, HOME, &[1])
    };
    let taken_again = with_claims(&[claim(1, FAR, &[]), reclaimed, claim(3, FAR, &[1, 2])]);
    assert!(is_lost(&cluster, &taken_again));
}

#[test]
fn a_vm_that_is_claimed_back_during_its_take_over_does_not_start() {
    let claims = [claim(1, HOME, &[]), claim(2, FAR, &[1])];
    for (claims, starts) in [(&claims[..1], true), (&claims[..], false)] {
        let mut cluster = planned();
        assert!(apply(&mut cluster, |view, vm, target| end_take_over(
            view,
            &with_claims(claims),
            vm,
            target,
            None
        )));
        assert_eq!(may_start(&cluster), starts);
    }
}

#[test]
fn a_vm_is_released_only_with_a_backup_from_after_its_last_write() {
    let block = |cluster: &Cluster| block_starts(&cluster.view, vm_id(1), &name("nas"), true);
    let step = |cluster: &Cluster| next_hand_over_step(&cluster.view, vm_id(1), &name("nas")).unwrap();
    let back_up = |cluster: &mut Cluster, id| {
        change(cluster, 1, |points| {
            drop(points.backups.insert(name("nas"), backed_up(id)))
        })
    };
    let release = |cluster: &mut Cluster, id| {
        apply(cluster, |view, vm, target| {
            begin_release(view, vm, target, operation_id(7), id)
        })
    };
    assert!(block(&planned()).is_err() && block(&planned().with_power_off(1)).is_err());
    let mut cluster = planned().with_power_off(1).with_vm_status(1, |status| {
        status.volumes = planned().view.vm_record(vm_id(1)).unwrap().spec().own_volumes();
        (status.state, status.process, status.qemu) = (ObservedState::Stopped, None, None);
    });
    back_up(&mut cluster, 1);
    assert_eq!(
        block(&with_work(cluster.clone(), OperationState::Running, backup_task())),
        Ok(None)
    );

    assert!(block(&cluster).unwrap().unwrap().apply_to(&mut cluster.view, 900) && !may_start(&cluster));
    assert!(step(&cluster) == HandOverStep::BackUp && !release(&mut cluster, "1"));
    back_up(&mut cluster, 2);
    assert!(abort_hand_over(&cluster.view, vm_id(1)).is_some() && release(&mut cluster, "2"));
    assert!(abort_hand_over(&cluster.view, vm_id(1)).is_none());
    assert!(apply(&mut cluster, end_release) && step(&cluster) == HandOverStep::Done && !may_start(&cluster));
}

#[test]
fn a_vm_that_another_cluster_has_taken_is_not_released_again() {
    let release =
        |claims: &[Claim]| release_claim(&planned().view, &with_claims(claims), operation_id(7), &arrival(), 0);
    let written = release(&[]).unwrap().unwrap();
    assert_eq!(release(&[written, claim(8, FAR, &[7])]), Ok(None));
    assert!(release(&[claim(8, FAR, &[])]).is_err());
}

#[test]
fn a_vm_neither_leaves_through_a_damaged_target_nor_is_reclaimed_after_it_has_run_elsewhere() {
    let (mut view, target, mut new_id) = (planned().view, name("nas"), || operation_id(9));
    for (is_released, has_backup) in [(true, false), (false, true), (false, false)] {
        let mut inventory = with_claims(&[Claim {
            is_released,
            ..claim(1, FAR, &[])
        }]);
        inventory.backups.extend(has_backup.then(|| backup(2, FAR, Some(1))));
        let reclaim = Reclaim {
            target: &target,
            inventory: Some(&inventory),
            force: false,
            now_ms: 0,
        };
        let planned = reclaim.workflow(
            WorkflowBuilder::new(&mut new_id),
            &view,
            &[view.vm_record(vm_id(1)).unwrap()],
        );
        assert_eq!(planned.is_err(), is_released || has_backup);
    }

    let damage = plasmavmc_types::RepositoryFault::DamagedPack("data/ab".to_owned());
    view.backup_targets
        .get_mut(&target)
        .unwrap()
        .value
        .faults
        .insert(damage);
    let refusal = hand_over_workflow(WorkflowBuilder::new(&mut new_id), &view, vm_id(1), &target);
    assert_eq!(refusal.unwrap_err().reason, Reason::RepositoryDamaged);
}

fn paused(cause: PauseCause, qemu: QemuRunState) -> Cluster {
    planned().with_vm_status(1, |status| {
        status.volumes = planned().view.vm_record(vm_id(1)).unwrap().spec().own_volumes();
        status.state = ObservedState::Paused { cause };
        (status.process, status.qemu) = (Some(qemu_process()), Some(qemu));
    })
}

#[test]
fn a_paused_vm_is_not_handed_over_and_not_started_by_the_cleanup() {
    for (cause, qemu) in [
        (PauseCause::Requested, QemuRunState::Paused),
        // QEMU reports this for a paused guest that was reset.
        (PauseCause::Requested, QemuRunState::PreLaunch),
        (PauseCause::GuestPanicked, QemuRunState::GuestPanicked),
    ] {
        let (view, mut new_id) = (paused(cause, qemu).view, || operation_id(9));
        let refusal = hand_over_workflow(WorkflowBuilder::new(&mut new_id), &view, vm_id(1), &name("nas"));
        assert_eq!(refusal.unwrap_err().reason, Reason::VmPaused);
        assert!(!starts_after_hand_over(&view, vm_id(1)));
    }
    let stopped = planned().with_power_off(1).with_vm_state(1, ObservedState::Stopped);
    assert!(starts_after_hand_over(&stopped.view, vm_id(1)));
}

#[test]
fn a_vm_that_was_reset_while_it_was_paused_stays_paused_when_it_is_reclaimed() {
    let view = paused(PauseCause::Requested, QemuRunState::PreLaunch).view;
    assert!(!should_run(&view.vms[&vm_id(1)]));
    assert_eq!(wake_action(&view, vm_id(1)), OperationKind::Resume);
}

#[test]
fn a_watch_misses_a_vm_that_has_never_had_a_backup() {
    let home = planned().view;
    let (saved, plans) = ([home.vm_record(vm_id(1)).unwrap().clone()], [(name("often"), plan())]);
    let mut inventory = with_claims(&[]);
    inventory.backups[0].vm = vm_id(2);
    let now_ms = saved[0].created_at_ms() + 7;
    let ages = crate::backups::watch::foreign_ages(&ClusterView::default(), &inventory, &saved, &plans, now_ms);
    assert_eq!(ages, [(7, &saved[0])]);
}

#[test]
fn a_lost_claim_does_not_set_its_vm_free_again() {
    let mut inventory = with_claims(&[Claim {
        is_released: true,
        ..claim(1, HOME, &[])
    }]);
    inventory.backups.push(backup(2, FAR, Some(2)));
    assert!(
        !other_owner(&planned().view, &inventory, vm_id(1))
            .unwrap()
            .has_released()
    );
}

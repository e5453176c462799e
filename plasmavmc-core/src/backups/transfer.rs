//! VMs that leave this cluster for another one, or come back. The two share nothing but a repository.
//!
//! ```text
//!   here --stop--> leaving --back up, verify--> releasing --write the claim--> handed over --+
//!     +--another owner is seen--> lost ------------------------------------------------------+--> returning --restore--> here
//! ```
//! A reclaim leads from any state to "here", with the disks as they are.
//!
//! A VM that may run elsewhere has a `SiteTransfer` in its restore points: it does not start, and its host pauses it.
//! After a hand-over, a VM never runs twice. A take-over cannot promise that, because a lease would freeze the VMs of a
//! site whenever its internet connection is down.
//!
//! Must never: release a VM that can still start, or whose last backup lacks a write; delete anything because of what a
//! repository says; stop a VM because a repository cannot be reached.

use std::collections::BTreeSet;

use plasmavmc_types::{
    Author, Claim, DiskTask, HostId, Inventory, ObservedState, OperationId, OperationKind, Owner, Reason,
    RestorePoints, ShortName, SiteTransfer, TransferState, VmArrival, VmId,
};

use super::restored::ids_in_backups;
use super::{backup_state, has_data_to_back_up, is_temporary_vm};
use crate::problem::{BySubject, Problem};
use crate::snapshots::{self, VmDisks, edit_restore_points};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{ClusterView, VmView};
use crate::vms::lifecycle::{
    Rejection, check_disks_settled, check_not_transferred, is_held_at_start, is_paused, is_paused_by_user, rejection,
};

pub fn author(view: &ClusterView) -> Author {
    let host = view
        .hosts
        .keys()
        .filter_map(|host| view.host_record(*host))
        .map(|it| it.name().to_string())
        .min();
    Author {
        cluster: view.settings().id,
        host: host.unwrap_or_default(),
    }
}

pub fn state(view: &ClusterView, vm: VmId) -> Option<&TransferState> {
    Some(&view.vms.get(&vm)?.transfer()?.state)
}

/// Also holds for a failover, and after a reboot. A paused VM may still migrate.
pub fn start_blocker(view: &ClusterView, vm: VmId) -> Option<&'static str> {
    view.vms.get(&vm).filter(|vm| vm.migration.is_none())?.transfer()?;
    Some("it may run in another cluster: reclaim it, take it over again, or stop it")
}

/// Whether an operation is open that makes a backup of a VM, or changes its disks.
pub fn has_open_operation(view: &ClusterView, vm: VmId) -> bool {
    snapshots::disk_operations(view, vm).any(|(_, work)| matches!(work, DiskTask::Backup { .. }) || !work.only_reads())
}

pub(crate) fn is_running(vm: &VmView) -> bool {
    vm.current_status()
        .is_some_and(|status| status.value.state == ObservedState::Running)
}

pub fn vms_to_pause(view: &ClusterView, host: HostId) -> Vec<VmId> {
    let must_pause = |vm: &VmView| vm.transfer().is_some() && vm.host() == Some(host) && is_running(vm);
    view.vms
        .iter()
        .filter(|(_, vm)| must_pause(vm))
        .map(|(id, _)| *id)
        .collect()
}

pub fn other_owner<'a>(view: &ClusterView, inventory: &'a Inventory, vm: VmId) -> Option<Owner<'a>> {
    let (ids, cluster) = (ids_in_backups(view, vm), view.settings().id);
    ids.into_iter()
        .filter_map(|id| inventory.other_owner(id, cluster))
        .min_by_key(Owner::has_released)
}

/// Refuses to act as the owner of a VM, unless this cluster is that.
pub fn check_owner(view: &ClusterView, inventory: &Inventory, vm: VmId, remedy: &str) -> Result<(), Rejection> {
    let refuse = |owner| rejection(Reason::NotOwner, format!("in the repository, the VM {owner}: {remedy}"));
    other_owner(view, inventory, vm).map(refuse).map_or(Ok(()), Err)
}

/// A cluster that only reads a repository changes nothing in it.
pub fn may_prune(view: &ClusterView, target: &ShortName, inventory: &Inventory) -> bool {
    let vms: BTreeSet<VmId> = inventory.backups.iter().map(|backup| backup.vm).collect();
    let is_watched = view
        .backup_targets
        .get(target)
        .is_some_and(|it| it.value.watch.is_some());
    vms.is_empty() && !is_watched
        || vms
            .iter()
            .any(|vm| inventory.other_owner(*vm, view.settings().id).is_none())
}

pub(crate) fn should_run(vm: &VmView) -> bool {
    vm.transfer()
        .map_or_else(|| vm.is_desired_on() && !is_paused_by_user(vm), |it| it.was_running)
}

fn enter(view: &ClusterView, vm: VmId, target: &ShortName, state: TransferState) -> Option<Transaction> {
    let was_running = should_run(view.vms.get(&vm)?);
    edit_restore_points(view, vm, |points| {
        // Its next owner may claim it in the other targets, too, and this cluster may get it back through only one.
        points.backups.values_mut().for_each(|it| it.is_owned = false);
        points.transfer = Some(SiteTransfer {
            target: target.clone(),
            was_running,
            state,
        });
    })
}

/// Whether another owner in this target would mean that the VM was taken from this cluster. Otherwise the repository may
/// just not have heard that this cluster has taken it.
pub fn can_lose(view: &ClusterView, vm: VmId, target: &ShortName) -> bool {
    let has_data = view.vm_record(vm).is_some_and(has_data_to_back_up);
    counts_as_own(view, vm) && (!has_data || backup_state(view, vm, target).is_owned)
}

fn counts_as_own(view: &ClusterView, vm: VmId) -> bool {
    let record = view.vm_record(vm);
    matches!(state(view, vm), None | Some(TransferState::Leaving { .. }))
        && record.is_some_and(|it| !it.is_deleted() && !is_temporary_vm(it))
}

/// Whether a repository has a backup or a claim that this cluster has written since it last got the VM. Unlike the
/// store, it still knows that after its target was removed, or the VM was deleted and restored.
pub fn has_owned(view: &ClusterView, inventory: &Inventory, vm: VmId) -> bool {
    let ids = ids_in_backups(view, vm);
    let since_ms = snapshots::restore_points(view, vm).arrived_at_ms.unwrap_or(0);
    let cluster = view.settings().id;
    let is_own = |of: VmId, author: Option<&Author>, at_ms: u64| {
        ids.contains(&of) && author.is_some_and(|it| it.cluster == cluster) && at_ms >= since_ms
    };
    let mut backups = inventory.backups.iter();
    let mut claims = inventory.claims.iter();
    backups.any(|it| is_own(it.vm, it.author.as_ref(), it.created_at_ms))
        || claims.any(|it| is_own(it.vm, Some(&it.author), it.at_ms))
}

/// The cluster that has taken a VM which this one still counts as its own.
pub fn taken_by<'a>(view: &ClusterView, inventory: &'a Inventory, vm: VmId, target: &ShortName) -> Option<Owner<'a>> {
    let owner = other_owner(view, inventory, vm)?;
    // The time of an arrival is stored only at its end.
    let is_shown_by_repository =
        counts_as_own(view, vm) && !snapshots::is_changing_sites(view, vm) && has_owned(view, inventory, vm);
    (can_lose(view, vm, target) || is_shown_by_repository).then_some(owner)
}

/// `None`: no other cluster has taken the VM.
pub fn record_if_taken(view: &ClusterView, inventory: &Inventory, vm: VmId, target: &ShortName) -> Option<Transaction> {
    lose_to(view, vm, target, taken_by(view, inventory, vm, target)?)
}

fn lose_to(view: &ClusterView, vm: VmId, target: &ShortName, owner: Owner<'_>) -> Option<Transaction> {
    let why = format!("in the repository, the VM {owner}");
    enter(view, vm, target, TransferState::Lost { why })
}

/// Prepares a VM for a target that is about to be added. An earlier target of this name may have been another
/// repository, so only the repository says whether this cluster is an owner in it. `None`: nothing changes.
pub fn prepare_for_target(
    view: &ClusterView,
    inventory: &Inventory,
    vm: VmId,
    target: &ShortName,
) -> Option<Transaction> {
    let is_owned = counts_as_own(view, vm) && has_owned(view, inventory, vm);
    if !is_owned && !snapshots::restore_points(view, vm).backups.contains_key(target) {
        return None;
    }
    edit_restore_points(view, vm, |points| {
        points.backups.remove(target);
        if is_owned {
            points.backups.entry(target.clone()).or_default().is_owned = true;
        }
    })
}

pub fn record_loss(view: &ClusterView, vm: VmId, target: &ShortName, why: &str) -> Option<Transaction> {
    let lost = TransferState::Lost { why: why.to_owned() };
    enter(view, vm, target, lost).filter(|_| can_lose(view, vm, target))
}

pub(super) fn problems(view: &ClusterView) -> BySubject<Problem> {
    let problem = |(id, vm): (&VmId, &VmView)| {
        let transfer = vm.transfer().filter(|_| !snapshots::is_changing_sites(view, *id))?;
        let advice = match transfer.state {
            TransferState::HandedOver => return None,
            TransferState::Lost { .. } if is_running(vm) => "It still runs here, and is being paused",
            TransferState::Lost { .. } => {
                "It does not run here, and nothing was deleted. To get it back with its newest data, hand it over there, and \
                 take it over here. To go on with the disks here, stop it there, and reclaim it. If nobody has taken it \
                 over, somebody has stolen the key of the target"
            }
            _ => "That was interrupted, and the VM does not run: repeat the command, or reclaim the VM",
        };
        let text = format!("VM {} {transfer}. {advice}", view.vm_name(*id));
        Some((format!("transfer {id}"), Problem::about_vm(*id, 0, text)))
    };
    view.vms.iter().filter_map(problem).collect()
}

/// A claim that replaces all that the repository has for this VM.
pub fn new_claim(
    view: &ClusterView,
    inventory: &Inventory,
    id: OperationId,
    arrival: &VmArrival,
    now_ms: u64,
) -> Claim {
    let mut replaces = inventory.claim_ids(arrival.vm);
    // Its write may still be on the way.
    if let Some(TransferState::Releasing { claim, .. }) = state(view, arrival.vm) {
        replaces.insert(*claim);
    }
    replaces.remove(&id);
    Claim {
        id,
        vm: arrival.vm,
        author: author(view),
        at_ms: now_ms,
        replaces,
        backup: arrival.backup.clone(),
        starts: arrival.starts,
        is_released: false,
    }
}

/// The same for each id that the VM has had here.
pub fn new_claims(
    view: &ClusterView,
    inventory: &Inventory,
    id: OperationId,
    arrival: &VmArrival,
    now_ms: u64,
) -> Vec<Claim> {
    let claim = |vm| {
        let backup = arrival.backup.clone().filter(|_| vm == arrival.vm);
        new_claim(view, inventory, id, &VmArrival { vm, backup, ..*arrival }, now_ms)
    };
    ids_in_backups(view, arrival.vm).into_iter().map(claim).collect()
}

/// Refuses a VM whose backup would not have all its data.
pub(crate) fn check_can_leave(view: &ClusterView, vm: VmId) -> Result<VmDisks<'_>, Rejection> {
    if let Some(record) = view.vm_record(vm).filter(|it| it.spec().own_volumes().is_empty()) {
        let message = format!(
            "VM {} has no disks in a pool, so it has no backups to hand over. Stop it here. Then reclaim it in the other \
             cluster, or take it over there",
            record.spec().name
        );
        return Err(rejection(Reason::NoDisks, message));
    }
    let disks = VmDisks::for_vm(view, vm)?;
    check_disks_settled(&view.vms[&vm])?;
    let spec = disks.record.value.spec();
    if let Some(disk) = spec.writable_disks().find(|disk| disk.own_volume().is_none()) {
        let message = format!(
            "disk {} of VM {} is not in a pool, so no backup has it: remove it from the VM first",
            disk.name, spec.name
        );
        return Err(rejection(Reason::DisksDiffer, message));
    }
    Ok(disks)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HandOverStep {
    /// See [`block_starts`].
    BlockStarts,
    BackUp,
    /// And then [`begin_release`].
    Verify {
        backup: String,
    },
    /// Write this claim, and then [`end_release`].
    Release {
        claim: OperationId,
        backup: String,
    },
    Done,
}

pub fn next_hand_over_step(view: &ClusterView, vm: VmId, target: &ShortName) -> Result<HandOverStep, Rejection> {
    Ok(match state(view, vm).cloned() {
        None => HandOverStep::BlockStarts,
        Some(TransferState::Leaving { earlier_backup }) => {
            let last = backup_state(view, vm, target).last.map(|last| last.id);
            let last = last.filter(|last| Some(last) != earlier_backup.as_ref());
            last.map_or(HandOverStep::BackUp, |backup| HandOverStep::Verify { backup })
        }
        Some(TransferState::Releasing { claim, backup }) => HandOverStep::Release { claim, backup },
        Some(TransferState::HandedOver) => HandOverStep::Done,
        Some(_) => check_not_transferred(&view.vms[&vm]).map(|()| HandOverStep::Done)?,
    })
}

/// `None`: not now. A backup that is still open may have been sealed while the guest ran.
pub fn block_starts(
    view: &ClusterView,
    vm: VmId,
    target: &ShortName,
    was_running: bool,
) -> Result<Option<Transaction>, Rejection> {
    if has_open_operation(view, vm) || state(view, vm).is_some() {
        return Ok(None);
    }
    let disks = check_can_leave(view, vm)?;
    if !disks.is_off() || disks.should_run() {
        return Err(rejection(
            Reason::Overruled,
            "the VM was started again, so it stays in this cluster".to_owned(),
        ));
    }
    let earlier_backup = backup_state(view, vm, target).last.map(|last| last.id);
    let transfer = SiteTransfer {
        target: target.clone(),
        was_running,
        state: TransferState::Leaving { earlier_backup },
    };
    let write = disks.edit_restore_points(|points| points.transfer = Some(transfer));
    Ok(Some(write.expect(Key::Status(vm), view.revision_of(&Key::Status(vm)))))
}

/// The point of no return: nobody can know whether a write to the repository that has failed will still arrive.
pub fn begin_release(
    view: &ClusterView,
    vm: VmId,
    target: &ShortName,
    claim: OperationId,
    backup: &str,
) -> Option<Transaction> {
    let is_last =
        matches!(next_hand_over_step(view, vm, target), Ok(HandOverStep::Verify { backup: last }) if last == backup);
    let backup = backup.to_owned();
    enter(view, vm, target, TransferState::Releasing { claim, backup }).filter(|_| is_last)
}

/// `None`: an earlier attempt has written it. A second one would release a VM that another cluster runs by now.
pub fn release_claim(
    view: &ClusterView,
    inventory: &Inventory,
    id: OperationId,
    state: &VmArrival,
    now_ms: u64,
) -> Result<Option<Claim>, Rejection> {
    if inventory.claims_of(state.vm).any(|claim| claim.id == id) {
        return Ok(None);
    }
    check_owner(view, inventory, state.vm, "it stays stopped here")?;
    Ok(Some(Claim {
        is_released: true,
        ..new_claim(view, inventory, id, state, now_ms)
    }))
}

pub fn end_release(view: &ClusterView, vm: VmId, target: &ShortName) -> Option<Transaction> {
    enter(view, vm, target, TransferState::HandedOver)
        .filter(|_| matches!(state(view, vm), Some(TransferState::Releasing { .. })))
}

pub fn abort_hand_over(view: &ClusterView, vm: VmId) -> Option<Transaction> {
    edit_restore_points(view, vm, |points| points.transfer = None)
        .filter(|_| matches!(state(view, vm), Some(TransferState::Leaving { .. })))
}

/// Whether a VM that ran before its hand-over is started when that has ended. One that is paused was never stopped.
pub fn starts_after_hand_over(view: &ClusterView, vm: VmId) -> bool {
    state(view, vm).is_none() && !view.vms.get(&vm).is_some_and(is_paused)
}

/// Marks the disks here as outdated, before the claim makes this cluster their owner.
pub fn begin_return(view: &ClusterView, target: &ShortName, claim: &Claim) -> Option<Transaction> {
    let backup = claim.backup.clone()?;
    enter(view, claim.vm, target, TransferState::Returning { backup })
}

/// Makes a VM this cluster's own, once it is claimed and has its disks. `arrived_at_ms` is the time of that claim, if
/// the VM has been in another cluster.
pub fn settle(view: &ClusterView, vm: VmId, target: &ShortName, arrived_at_ms: Option<u64>) -> Option<Transaction> {
    edit_restore_points(view, vm, |points: &mut RestorePoints| {
        points.arrived_at_ms = arrived_at_ms.or(points.arrived_at_ms);
        let state = points.backups.entry(target.clone()).or_default();
        (state.is_owned, state.failure) = (true, None);
        points.transfer = None;
    })
}

/// The same at the end of a take-over. Copying the disks may have taken hours, in which another cluster may have claimed
/// the VM. It is lost then, and cannot be started.
pub fn end_take_over(
    view: &ClusterView,
    inventory: &Inventory,
    vm: VmId,
    target: &ShortName,
    arrived_at_ms: Option<u64>,
) -> Option<Transaction> {
    match other_owner(view, inventory, vm) {
        Some(owner) => lose_to(view, vm, target, owner),
        None => settle(view, vm, target, arrived_at_ms),
    }
}

/// What makes a VM run that has become this cluster's own.
pub fn wake_action(view: &ClusterView, vm: VmId) -> OperationKind {
    // Only a user releases a VM that was started paused.
    let resumes = |vm: &VmView| is_paused_by_user(vm) && !is_held_at_start(vm);
    if view.vms.get(&vm).is_some_and(resumes) {
        OperationKind::Resume
    } else {
        OperationKind::Start
    }
}

pub fn owner_may_run(name: &str, owner: &str) -> Rejection {
    let message = format!(
        "VM {name} belongs to {owner}, and may still run there. Hand it over from there, or make sure that this other cluster \
         is down, and confirm that"
    );
    rejection(Reason::OwnerMayRun, message).with_detail("vm", name)
}

#[cfg(test)]
pub(super) mod tests;

//! Takes the move of disks to another pool up to its commit, and waits for this host to complete it.

use std::time::Duration;

use plasmavmc_core::code::Code;
use plasmavmc_core::snapshots::seals::{SMALL_CHANGE_BYTES, SealPurpose};
use plasmavmc_core::snapshots::{VmDisks, disk_move, is_vm_steady};
use plasmavmc_core::stored::Key;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::layers::disk_move::DiskMover;
use plasmavmc_disks::layers::{DisksError, new_seal_id};
use plasmavmc_kvm::replicas::Replication;
use plasmavmc_types::{DiskMovePhase, OperationError, VmId, VmSpec};
use tokio::time::timeout;

use super::{DiskJob, with_notes};

/// Each copies what the guest has written during the one before.
const COPY_ROUNDS: usize = 3;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Fails if the VM has left this host since the placement had this revision.
fn unmoved_disks(view: &ClusterView, vm: VmId, revision: u64) -> Result<VmDisks<'_>, DisksError> {
    let disks = VmDisks::for_vm(view, vm)?;
    let has_stayed = view.revision_of(&Key::Placement(vm)) == revision;
    Ok(has_stayed
        .then_some(disks)
        .ok_or_else(|| disks.cannot_move("the VM is on another host now. Try again"))?)
}

/// If the condition is not met in time, the next step says why.
async fn settle(job: &DiskJob, is_met: impl Fn(&ClusterView) -> bool + Sync) {
    let _ = timeout(
        SETTLE_TIMEOUT,
        job.backend().wait_for(|view| is_met(view).then_some(())),
    )
    .await;
}

pub async fn run(job: &DiskJob, vm: VmId) -> Result<String, OperationError> {
    let disks = &job.disks;
    let voters = *job.backend().voters.borrow();
    let (record, was_replicated, moved, placement) = job.with_view(|view| {
        let local = disks.local_disks(view, vm)?;
        let record = view.vms[&vm].disk_move().ok_or(DisksError::VmInTransition)?;
        let placement = view.revision_of(&Key::Placement(vm));
        Ok::<_, DisksError>((
            record.clone(),
            local.record.value.spec().is_replicated(),
            local.moved_spec(record, voters)?,
            placement,
        ))
    })?;
    if was_replicated {
        // The move deletes the replica, which may have the only copy.
        disks.check_firmware_state(vm).await?;
    }
    let gains_replica = !was_replicated && moved.is_replicated();
    if gains_replica {
        settle(job, |view| is_vm_steady(view, vm)).await;
        check_replication_support(job, vm)?;
    }
    let on_progress = |bytes| job.add_progress(bytes);
    let mover = DiskMover::new(disks, (vm, &moved), &record, &on_progress).await?;
    let copies_content = job.with_view(|view| disk_move::copies_content(view, &record));
    if copies_content {
        mover.check().await?;
        mover.verify_sources().await?;
        let on_size = |bytes| job.report_step("copying disks", bytes);
        mover.copy_content(&moved, on_size).await?;
    } else {
        copy_layers(job, (vm, &moved), &mover).await?;
    }
    job.commit(|view| {
        let local = unmoved_disks(view, vm, placement)?;
        local.moved_spec(&record, voters)?;
        Ok(local.edit_restore_points(|points| {
            points
                .disk_move
                .iter_mut()
                .for_each(|record| record.phase = DiskMovePhase::Releasing)
        }))
    })
    .await?;
    await_release(job, vm).await?;
    if gains_replica {
        // It may have been started during the copy.
        check_replication_support(job, vm)?;
    }
    if !copies_content {
        mover.check().await?;
        mover.stage_overlays().await?;
    }
    job.running.make_irrevocable();
    job.commit(|view| Ok(unmoved_disks(view, vm, placement)?.commit_move(&record, voters)?))
        .await?;
    await_completion(job, vm).await?;
    let left = mover
        .has_old_files()
        .await
        .then_some("the old volumes could not be deleted: see the volume list");
    let notes = protection_note(was_replicated, moved.is_replicated())
        .into_iter()
        .chain(left);
    Ok(with_notes(
        &format!("moved to pool {}", record.pool),
        notes.map(str::to_owned),
    ))
}

/// Fails if the VM has a QEMU that no replica can join.
fn check_replication_support(job: &DiskJob, vm: VmId) -> Result<(), DisksError> {
    let directory = job.disks.context.kvm.vms.join(vm.to_string());
    if job.disks.adopted_machine(vm)?.is_none() || Replication::is_enabled(&directory) {
        return Ok(());
    }
    let why = "it would not fail over, because a VM that was started in a shared pool gets a replica only after a \
               restart. Stop it for the move. Or set its ha to off, and later set ha back, set replicas to 2 and \
               restart it";
    let rejection = job.with_view(|view| VmDisks::for_vm(view, vm).map(|disks| disks.cannot_move(why)))?;
    Err(rejection.into())
}

/// Waits until no other host can take the VM over.
async fn await_release(job: &DiskJob, vm: VmId) -> Result<(), DisksError> {
    settle(job, |view| {
        VmDisks::for_vm(view, vm).as_ref().map_or(true, VmDisks::is_released)
    })
    .await;
    // Waits for a start that has begun. No other one can.
    drop(job.disks.context.vm_locks.lock(vm).await);
    if let Some(machine) = job.disks.adopted_machine(vm)? {
        // The next lease has its claims in the new pool.
        let mut state = machine.state();
        let released = timeout(SETTLE_TIMEOUT, state.wait_for(|state| !state.leased)).await;
        released.map(drop).map_err(|_| DisksError::VmInTransition)?;
    }
    Ok(())
}

async fn copy_layers(job: &DiskJob, (vm, moved): (VmId, &VmSpec), mover: &DiskMover<'_>) -> Result<(), DisksError> {
    copy_sealed_data(job, vm, mover).await?;
    job.disks.context.fetch_images(moved).await?;
    job.report_step("verifying the copy", 0);
    mover.verify_copies().await?;
    job.report_step("switching over", 0);
    settle(job, |view| is_vm_steady(view, vm)).await;
    mover.check().await.map(drop)
}

fn protection_note(was_replicated: bool, is_replicated: bool) -> Option<&'static str> {
    match (was_replicated, is_replicated) {
        (false, false) => None,
        (true, false) => Some("the pool is shared, so the VM no longer has a replica"),
        (_, true) => Some("the VM is not protected until its new replica is in sync"),
    }
}

async fn copy_sealed_data(job: &DiskJob, vm: VmId, mover: &DiskMover<'_>) -> Result<(), DisksError> {
    for _ in 0..COPY_ROUNDS {
        settle(job, |view| is_vm_steady(view, vm)).await;
        job.report_step("copying disks", mover.check().await?);
        if mover.active_bytes().await? > SMALL_CHANGE_BYTES {
            job.disks.seal(vm, new_seal_id(), SealPurpose::Move).await?;
        }
        mover.stage_layers().await?;
    }
    mover.stage_overlays().await
}

async fn await_completion(job: &DiskJob, vm: VmId) -> Result<(), OperationError> {
    let outcome = |view: &ClusterView| match view
        .vms
        .get(&vm)
        .and_then(|vm| vm.disk_move())
        .filter(|record| record.job == job.id)
    {
        None => Some(Ok(())),
        Some(record) => record.problem.clone().map(Err),
    };
    let stalled = |why| {
        Code::FailedPrecondition.error(
            "DISKS_FAIL",
            format!("the move is stalled, and its host keeps retrying: {why}"),
        )
    };
    // A retry may succeed.
    if job.backend().wait_for(outcome).await?.is_err() {
        settle(job, |view| outcome(view) == Some(Ok(()))).await;
    }
    job.backend().wait_for(outcome).await?.map_err(stalled)
}

//! Decides when a machine is killed: if there is proof that its VM belongs to a newer attempt or another host, if the
//! VM was deleted, if a client orders it, if it hangs or has lost its storage, or if the host is about to be switched
//! off and the guest did not power off in time.

use plasmavmc_types::{DesiredPower, ObservedState, OperationId, OperationKind, PauseCause, QemuRunState};

use super::context::{PlacedVm, VmContext};
use super::input::{MachineActivity, MachinePhase, ObservedMachine};
use super::{HostAction, KillReason, hang, host_shutdown};
use crate::vms::conditions;

pub(super) fn next_action(context: &VmContext<'_>) -> Option<HostAction> {
    let machine = context.live_machine()?;
    let kill = |why| HostAction::Kill {
        vm: context.id,
        attempt: machine.attempt,
        why,
    };
    if let Some(proof) = superseded_by(context, machine) {
        return Some(kill(KillReason::Superseded { proof }));
    }
    // A VM may have failed over and been deleted while this host was away.
    if context.vm.stored.is_deleted() || context.vm.is_purged {
        return Some(kill(KillReason::Deleted));
    }
    let placed = context.placed_here()?;
    kill_reason(&placed, machine).map(kill)
}

/// A QEMU may wait for its disks for minutes before it becomes a machine, so it is not awaited only to be killed then.
pub(super) fn abort_launch(context: &VmContext<'_>) -> Option<HostAction> {
    let is_unwanted = || {
        context.vm.stored.is_deleted()
            || newer_placement(context).is_some()
            || context.placed_here().is_some_and(|placed| !placed.should_run_here())
    };
    let is_launching = context.local.activity == Some(MachineActivity::Launch);
    (is_launching && is_unwanted()).then_some(HostAction::AbortLaunch { vm: context.id })
}

/// Whether a newer claim or placement replaces this machine; returns the proof. Attempts are claimed before they are
/// launched, so a status that names another attempt is newer. And a VM is placed elsewhere only after it was here.
/// Missing data proves nothing.
fn superseded_by(context: &VmContext<'_>, machine: &ObservedMachine) -> Option<String> {
    let migration = context.vm.stored.migration_to(context.snapshot.host);
    if migration.is_some_and(|migration| migration.value.to.attempt == machine.attempt) {
        return None;
    }
    // Even if nothing is stored about the VM: such a QEMU has nothing to lose.
    if machine.qemu == Some(QemuRunState::InMigrate) && !context.vm.stored.is_arriving() {
        return Some("the incoming migration has ended".to_owned());
    }
    context.vm.stored.record.as_ref()?;
    context.vm.stored.placement.as_ref()?;
    let status = context.vm.stored.status.as_ref()?;
    let claimed = status.value.attempt;
    newer_placement(context).or_else(|| {
        (claimed != machine.attempt).then(|| format!("claimed for attempt {claimed} (revision {})", status.revision))
    })
}

/// The proof that the VM was placed on another host, or again on this one, after it was claimed.
fn newer_placement(context: &VmContext<'_>) -> Option<String> {
    let placement = context.vm.stored.placement.as_ref()?;
    let status = context.vm.stored.status.as_ref()?;
    let (incarnation, revision) = (placement.value.incarnation, placement.revision);
    if placement.value.host != context.snapshot.host {
        let host = placement.value.host;
        return Some(format!(
            "placed on host {host} as incarnation {incarnation} (revision {revision})"
        ));
    }
    (status.value.incarnation < incarnation)
        .then(|| format!("placed again as incarnation {incarnation} (revision {revision})"))
}

/// The operation with which a client has ordered a kill.
pub(super) fn forced_power_off(placed: &PlacedVm<'_>) -> Option<OperationId> {
    let status = placed.status()?;
    let forces_power_off = |kind| match kind {
        OperationKind::Stop { force: true } => placed.record.value.power() == DesiredPower::Off,
        OperationKind::Restart { force: true } => conditions::has(&status.value, conditions::RESTARTING),
        _ => false,
    };
    let mut taken = placed
        .operations()
        .filter(|operation| placed.is_claimed_here(operation));
    let command = taken.find(|operation| operation.value.lifecycle_kind_matches(forces_power_off))?;
    Some(command.value.id)
}

fn kill_reason(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> Option<KillReason> {
    let status = placed.status()?;
    if let Some(operation) = forced_power_off(placed) {
        return Some(KillReason::Requested(operation));
    }
    let is_fresh = machine.observed == MachinePhase::Prepared && placed.context.local.activity.is_none();
    // Its start was cancelled just when its guest began to execute, and no status has reported that it runs.
    let is_unannounced = matches!(machine.observed, MachinePhase::Running | MachinePhase::Paused(_))
        && status.value.state == ObservedState::Starting
        && !placed.should_run();
    if (is_fresh && !placed.should_run_here()) || is_unannounced {
        return Some(KillReason::StartCancelled);
    }
    // A failed read does not pause the guest. On NFS, it may be only a bad block.
    let is_certain = machine.observed == MachinePhase::Paused(PauseCause::IoError) || !placed.context.vm.has_nfs_disk;
    if is_certain && lost_storage_reason(placed).is_some() {
        return Some(KillReason::StorageLost);
    }
    if hang::must_kill(placed, &status.value, machine) {
        return Some(KillReason::Hung);
    }
    host_shutdown::must_kill(placed, machine).then_some(KillReason::HostShutdown)
}

/// Why QEMU can never write again, whatever is repaired.
pub(super) fn lost_storage_reason(placed: &PlacedVm<'_>) -> Option<&'static str> {
    let error = conditions::text_of(&placed.status()?.value, conditions::DISK_ERROR)?;
    let vm = placed.context.vm;
    // On a hard mount, an outage makes writes wait. They fail once the server has dropped the locks.
    if vm.has_nfs_disk && error.ends_with("Input/output error") {
        Some("a write to the NFS server failed, as it does when the host has been cut off from it for too long")
    } else {
        let is_blocklisted = vm.is_fenced_by_blocklist && error.ends_with("transport endpoint shutdown");
        is_blocklisted.then_some("QEMU was put on Ceph's blocklist")
    }
}

//! Decides when a machine is killed: if there is proof that its VM belongs to a newer attempt or another host, if the
//! VM was deleted, if a client orders it, or if the host is about to be switched off and the guest did not power off in
//! time.

use plasmavmc_types::{ObservedState, OperationKind, PowerWanted, QemuRunState};

use super::case::{Case, Placed};
use super::here::{Machine, Observed};
use super::{HostAction, KillWhy, leave};
use crate::vms::conditions;

pub(super) fn needed(case: &Case<'_>) -> Option<HostAction> {
    let machine = case.living()?;
    let kill = |why| HostAction::Kill {
        vm: case.id,
        attempt: machine.attempt,
        why,
    };
    if let Some(proof) = superseded(case, machine) {
        return Some(kill(KillWhy::Superseded { proof }));
    }
    let is_deleted = |case: &Case<'_>| {
        case.vm
            .stored
            .record
            .as_ref()
            .is_some_and(|record| record.value.is_deleted())
    };
    if is_deleted(case) {
        return Some(kill(KillWhy::Deleted));
    }
    let placed = case.placed_here()?;
    ordered(&placed, machine).map(kill)
}

/// Whether a newer claim or placement replaces this machine; returns the proof. Attempts are claimed before they are
/// launched, so a status that names another attempt is newer. And a VM is placed elsewhere only after it was here.
/// Missing data proves nothing.
fn superseded(case: &Case<'_>, machine: &Machine) -> Option<String> {
    let migration = case.vm.stored.migration_to(case.here.host);
    if migration.is_some_and(|migration| migration.value.to.attempt == machine.attempt) {
        return None;
    }
    // Even if nothing is stored about the VM: such a QEMU has nothing to lose.
    if machine.qemu == Some(QemuRunState::InMigrate) && !case.vm.stored.is_arriving() {
        return Some("the incoming migration has ended".to_owned());
    }
    case.vm.stored.record.as_ref()?;
    let placement = case.vm.stored.placement.as_ref()?;
    let status = case.vm.stored.status.as_ref()?;
    let (incarnation, revision) = (placement.value.incarnation, placement.revision);
    if placement.value.host != case.here.host {
        let host = placement.value.host;
        return Some(format!(
            "placed on host {host} as incarnation {incarnation} (revision {revision})"
        ));
    }
    if status.value.incarnation < incarnation {
        return Some(format!(
            "placed again as incarnation {incarnation} (revision {revision})"
        ));
    }
    let claimed = status.value.attempt;
    (claimed != machine.attempt).then(|| format!("claimed for attempt {claimed} (revision {})", status.revision))
}

fn ordered(placed: &Placed<'_>, machine: &Machine) -> Option<KillWhy> {
    let status = placed.status()?;
    let pulls_plug = |kind| match kind {
        OperationKind::Stop { force: true } => placed.record.value.power() == PowerWanted::Off,
        OperationKind::Restart { force: true } => conditions::has(&status.value, conditions::RESTARTING),
        _ => false,
    };
    let mut taken = placed.operations().filter(|operation| placed.is_taken_here(operation));
    if let Some(order) = taken.find(|operation| operation.value.is(pulls_plug)) {
        return Some(KillWhy::Ordered(order.value.id));
    }
    let is_fresh = machine.observed == Observed::Prepared && placed.case.local.doing.is_none();
    // Its start was cancelled just when its guest began to execute, and no status has reported that it runs.
    let is_unannounced = matches!(machine.observed, Observed::Running | Observed::Paused(_))
        && status.value.state == ObservedState::Starting
        && !placed.is_wanted_on();
    if (is_fresh && !placed.is_wanted_here()) || is_unannounced {
        return Some(KillWhy::NotWanted);
    }
    leave::is_over(placed, machine).then_some(KillWhy::HostDeparts)
}

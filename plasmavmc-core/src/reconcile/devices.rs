//! Adds and removes disks and network cards while the guest executes.
//!
//! One change at a time, each based on what QEMU has now. The volume of a new disk is created, and added to the status,
//! before QEMU opens it, as at a start.

use super::HostAction;
use super::case::Placed;
use super::here::{Machine, Observed, Unchanged};
use crate::vms::conditions::COUNTS_LATER;
use crate::vms::devices::{DeviceChange, Difference};

/// The next change.
pub(super) fn act(placed: &Placed<'_>) -> Option<HostAction> {
    let machine = placed.living()?;
    let is_settled =
        matches!(machine.observed, Observed::Running | Observed::Paused(_)) && placed.case.local.holding.is_none();
    // The QEMU at the destination of a migration has to have the same devices.
    let migrates = placed.case.vm.stored.migration.is_some();
    if !is_settled || !placed.is_wanted_here() || placed.is_ordered() || migrates {
        return None;
    }
    let is_possible = |change: &DeviceChange| match change {
        // Their keeper does it, because the replicas have to leave meanwhile.
        DeviceChange::GrowDisk(_) => placed.case.vm.stored.copies.is_none(),
        // The guest has to execute to release a device.
        _ => machine.observed == Observed::Running || !change.is_removal(),
    };
    let changes = difference(placed, machine)?.now.into_iter();
    let changes: Vec<DeviceChange> = changes
        .filter(|change| is_possible(change) && !is_over(placed, change))
        .collect();
    // What failed before comes last, so that it does not hold up the others.
    let is_new = |change: &&DeviceChange| refusals(placed).all(|refused| refused.change != **change);
    let change = changes.iter().find(is_new).or(changes.first())?.clone();
    let (vm, attempt) = (placed.case.id, machine.attempt);
    let (incarnation, generation) = (placed.placement.value.incarnation, placed.generation());
    let leased = machine.leased;
    Some(match needs_volume(placed, &change) {
        true => HostAction::MakeDisks {
            vm,
            incarnation,
            attempt,
            generation,
            leased,
        },
        false => HostAction::ChangeDevice {
            vm,
            incarnation,
            attempt,
            generation,
            leased,
            change,
        },
    })
}

/// The message about changes that take effect at the next start, or that could not be made.
pub(super) fn waits(placed: &Placed<'_>, machine: &Machine) -> Option<String> {
    let Difference { now, later } = difference(placed, machine)?;
    let counts = (!later.is_empty()).then(|| format!("{COUNTS_LATER}{}", later.join(", ")));
    let is_open = |refused: &&Unchanged| now.contains(&refused.change) && !refused.change.is_removal();
    let open = refusals(placed).filter(is_open);
    let parts: Vec<String> = counts
        .into_iter()
        .chain(open.map(|refused| refused.why.clone()))
        .collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// The message about devices that the guest has not released.
pub(super) fn not_removed(placed: &Placed<'_>, machine: &Machine) -> Option<String> {
    let now = difference(placed, machine)?.now;
    let left = refusals(placed).filter(|refused| now.contains(&refused.change) && refused.change.is_removal());
    let left: Vec<&str> = left.map(|refused| refused.why.as_str()).collect();
    (!left.is_empty()).then(|| left.join("; "))
}

/// Whether every change that is possible while the machine runs has been made.
pub(super) fn is_settled(placed: &Placed<'_>, machine: &Machine) -> bool {
    let is_calm = placed.is_wanted_here() && placed.operations().next().is_none();
    let is_done = |difference: Difference| difference.now.iter().all(|change| is_over(placed, change));
    is_calm && difference(placed, machine).is_some_and(is_done)
}

/// Whether a change has to wait for the next start.
fn is_over(placed: &Placed<'_>, change: &DeviceChange) -> bool {
    refusals(placed).any(|refused| refused.change == *change && !refused.is_retried)
}

fn difference(placed: &Placed<'_>, machine: &Machine) -> Option<Difference> {
    let runs = machine.spec.as_deref()?;
    Some(Difference::between(runs, placed.record.value.spec()))
}

/// The changes of the current generation that could not be made.
fn refusals<'a>(placed: &Placed<'a>) -> impl Iterator<Item = &'a Unchanged> + use<'a> {
    let current = placed.generation();
    let known = placed.case.local.unchanged.as_ref();
    known
        .filter(|(generation, _)| *generation == current)
        .into_iter()
        .flat_map(|(_, changes)| changes)
}

fn needs_volume(placed: &Placed<'_>, change: &DeviceChange) -> bool {
    let DeviceChange::AddDisk(name) = change else {
        return false;
    };
    let disks = &placed.record.value.spec().disks;
    let volume = disks
        .iter()
        .find(|disk| disk.name == *name)
        .and_then(|disk| disk.own_volume());
    let made = placed.status().map(|status| &status.value.volumes);
    volume.is_some_and(|volume| made.is_none_or(|made| !made.contains(&volume)))
}

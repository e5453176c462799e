//! Hot-plugs and unplugs disks and NICs.
//!
//! One change at a time, each based on what QEMU has now. The volume of a new disk is created, and added to the status,
//! before QEMU opens it, as at a start.

use plasmavmc_types::{Disk, DiskBus};

use super::HostAction;
use super::context::PlacedVm;
use super::input::{FailedDeviceChange, MachinePhase, ObservedMachine};
use crate::vms::conditions::RESTART_REQUIRED_PREFIX;
use crate::vms::devices::{DeviceChange, SpecDiff};

/// A replica joins all disks that QEMU writes to at once, and its host no longer has the removed one.
const NO_RESYNC_WARNING: &str =
    "While the guest keeps this disk, a replica that falls out of sync cannot resync: restart the VM soon";

const EJECTS_OFTEN: &str = "the guest keeps ejecting devices, so they are plugged in again less and less often, at least once in about an hour";

/// Each failure doubles the time until a guest is asked again to release a device, up to about an hour.
const FIRST_REMINDER_MS: u64 = 15_000;
const MAX_DOUBLINGS: u32 = 8;

/// So many ejected devices are plugged in again at once. The later ones wait like reminders.
const FREE_EJECTIONS: u32 = 3;

/// How often a guest has got an ejected device back. Each time interrupts merges and resyncs of its disks, and delays
/// the changes of its users, so a guest must not be able to have that done without end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Ejections {
    count: u32,
    last_at_ms: u64,
}

impl Ejections {
    /// Counts one more. Those that were long ago are forgotten.
    pub fn record(&mut self, now_ms: u64) {
        let is_recent = now_ms.abs_diff(self.last_at_ms) < 2 * (FIRST_REMINDER_MS << MAX_DOUBLINGS);
        self.count = if is_recent { self.count.saturating_add(1) } else { 1 };
        self.last_at_ms = now_ms;
    }

    fn must_wait(self, now_ms: u64) -> bool {
        let doublings = self.count.checked_sub(FREE_EJECTIONS);
        doublings.is_some_and(|it| now_ms.abs_diff(self.last_at_ms) < FIRST_REMINDER_MS << it.min(MAX_DOUBLINGS))
    }
}

/// The next change.
pub(super) fn next_hotplug_action(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let machine = placed.live_machine()?;
    let is_settled = matches!(machine.observed, MachinePhase::Running | MachinePhase::Paused(_))
        && placed.context.local.lease_activity.is_none();
    // The QEMU at the destination of a migration has to have the same devices.
    let migrates = placed.context.vm.stored.migration.is_some();
    if !is_settled || !placed.should_run_here() || placed.has_running_command() || migrates {
        return None;
    }
    // The guest has to execute to release a device.
    let is_possible = |change: &DeviceChange| machine.observed == MachinePhase::Running || !change.is_removal();
    let changes = spec_diff(placed, machine)?.live.into_iter();
    let changes: Vec<DeviceChange> = changes
        .filter(|change| is_possible(change) && (!needs_restart(placed, change) || is_reminder_due(placed, change)))
        .collect();
    // What failed before comes last, so that it does not hold up the others.
    let is_new = |change: &&DeviceChange| failed_changes(placed).all(|failed| failed.change != **change);
    let change = changes.iter().find(is_new).or(changes.first())?.clone();
    let (vm, attempt) = (placed.context.id, machine.attempt);
    let (incarnation, generation) = (placed.placement.value.incarnation, placed.generation());
    let leased = machine.leased;
    Some(match needs_volume(placed, &change) {
        true => HostAction::CreateDisks {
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
            is_reminder: needs_restart(placed, &change),
            change,
        },
    })
}

/// The failures that are known after some changes were `tried`, of which some have `failed`.
pub fn merge_failed_changes(
    mut known: Vec<FailedDeviceChange>,
    tried: &[DeviceChange],
    mut failed: Vec<FailedDeviceChange>,
) -> Vec<FailedDeviceChange> {
    for new in &mut failed {
        let earlier = known.iter().find(|it| it.change == new.change && !it.is_retried);
        new.failures = new.failures.saturating_add(earlier.map_or(0, |it| it.failures));
    }
    known.retain(|it| !tried.contains(&it.change));
    known.extend(failed);
    known
}

/// The message about changes that take effect at the next start, or that could not be made.
pub(super) fn pending_changes_message(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> Option<String> {
    let SpecDiff { live, needs_restart } = spec_diff(placed, machine)?;
    let counts = (!needs_restart.is_empty()).then(|| format!("{RESTART_REQUIRED_PREFIX}{}", needs_restart.join(", ")));
    let is_open = |failed: &&FailedDeviceChange| live.contains(&failed.change) && !failed.change.is_removal();
    let open = failed_changes(placed)
        .filter(is_open)
        .filter(|failed| !failed.is_retried);
    let parts: Vec<String> = counts
        .into_iter()
        .chain(open.map(|failed| failed.reason.clone()))
        .collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// The message about changes that have failed and are tried again, except for removals.
pub(super) fn retried_changes_message(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> Option<String> {
    let live = spec_diff(placed, machine)?.live;
    let open = failed_changes(placed).filter(|failed| live.contains(&failed.change) && !failed.change.is_removal());
    let retried: Vec<&str> = open
        .filter(|failed| failed.is_retried)
        .map(|failed| failed.reason.as_str())
        .chain(holds_back_devices(placed, machine).then_some(EJECTS_OFTEN))
        .collect();
    (!retried.is_empty()).then(|| retried.join("; "))
}

/// The message about devices that the guest has not released.
pub(super) fn unplug_failure_message(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> Option<String> {
    let now = spec_diff(placed, machine)?.live;
    let left = failed_changes(placed).filter(|failed| now.contains(&failed.change) && failed.change.is_removal());
    let is_replicated = placed.record.value.spec().is_replicated();
    let describe = |failed: &FailedDeviceChange| match failed.change {
        DeviceChange::RemoveDisk(_) if is_replicated => format!("{}. {NO_RESYNC_WARNING}", failed.reason),
        _ => failed.reason.clone(),
    };
    let left: Vec<String> = left.map(describe).collect();
    (!left.is_empty()).then(|| left.join("; "))
}

/// Whether every change that is possible while the machine runs has been made.
pub(super) fn is_hotplug_done(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> bool {
    let is_calm = placed.should_run_here() && placed.operations().next().is_none();
    let is_done = |difference: SpecDiff| difference.live.iter().all(|change| needs_restart(placed, change));
    is_calm && spec_diff(placed, machine).is_some_and(is_done)
}

/// Whether a change has to wait for the next start.
fn needs_restart(placed: &PlacedVm<'_>, change: &DeviceChange) -> bool {
    failed_changes(placed).any(|failed| failed.change == *change && !failed.is_retried)
}

/// A guest that is booting misses the request to release a device, and a busy one obeys after the wait has ended.
fn is_reminder_due(placed: &PlacedVm<'_>, change: &DeviceChange) -> bool {
    let (DeviceChange::RemoveDisk(name) | DeviceChange::RemoveNic(name)) = change else {
        return false;
    };
    let is_released = placed
        .live_machine()
        .is_some_and(|it| it.released_devices.contains(name));
    let max_doublings = if is_released { 0 } else { MAX_DOUBLINGS };
    let is_due = |failed: &FailedDeviceChange| {
        let pause_ms = FIRST_REMINDER_MS << failed.failures.saturating_sub(1).min(max_doublings);
        placed.now_ms().abs_diff(failed.failed_at_ms) >= pause_ms
    };
    failed_changes(placed).any(|failed| failed.change == *change && is_due(failed))
}

fn spec_diff(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> Option<SpecDiff> {
    let runs = machine.spec.as_deref()?;
    let desired = placed.record.value.spec();
    let mut difference = SpecDiff::between(runs, desired);
    for nic in &runs.nics {
        // With other settings, the card could return to a network that the VM may no longer use.
        if machine.disconnected_nics.contains(&nic.name) && desired.nics.contains(nic) {
            difference.live.push(DeviceChange::ReconnectNic(nic.name.clone()));
        }
    }
    // A disk with a PCI slot of its own returns to it. Any other removal is finished first, even if the device is
    // wanted: it is then added as a new one.
    // A move or a restore goes on with the block nodes of a released disk.
    let stored = &placed.context.vm.stored;
    let is_copying = stored.disk_move().is_some() || stored.live_restore().is_some();
    let must_wait = is_copying || holds_back_devices(placed, machine);
    for name in &machine.released_devices {
        if must_wait {
            // Limits belong to the device, so QEMU would refuse them.
            let limit = DeviceChange::LimitDisk(name.clone());
            difference.live.retain(|other| *other != limit);
            continue;
        }
        let is_wanted = |disk: &Disk| {
            desired
                .disks
                .iter()
                .any(|it| it.name == *name && it.location == disk.location)
        };
        let change = match runs.disks.iter().find(|disk| disk.name == *name) {
            Some(disk) if disk.bus == DiskBus::VirtioBlk && is_wanted(disk) => {
                DeviceChange::ReconnectDisk(name.clone())
            }
            Some(_) => DeviceChange::RemoveDisk(name.clone()),
            None => DeviceChange::RemoveNic(name.clone()),
        };
        difference.live.retain(|other| *other != change);
        difference.live.insert(0, change);
    }
    Some(difference)
}

/// Whether the guest has ejected a device, and does not get it back yet.
pub(super) fn holds_back_devices(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> bool {
    !machine.released_devices.is_empty() && placed.context.local.ejections.must_wait(placed.now_ms())
}

/// The changes of the current generation that could not be made.
fn failed_changes<'a>(placed: &PlacedVm<'a>) -> impl Iterator<Item = &'a FailedDeviceChange> + use<'a> {
    let current = placed.generation();
    let failures = placed.context.local.failed_changes.as_ref();
    failures
        .filter(|(generation, _)| *generation == current)
        .into_iter()
        .flat_map(|(_, changes)| changes)
}

fn needs_volume(placed: &PlacedVm<'_>, change: &DeviceChange) -> bool {
    let DeviceChange::AddDisk(name) = change else {
        return false;
    };
    let disks = &placed.record.value.spec().disks;
    let volume = disks
        .iter()
        .find(|disk| disk.name == *name)
        .and_then(|disk| disk.own_volume());
    let created = placed.status().map(|status| &status.value.volumes);
    volume.is_some_and(|volume| created.is_none_or(|created| !created.contains(&volume)))
}

//! Adds, removes and limits disks and network cards of running machines, grows their disks, and changes their discs.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::reconcile::{
    FailedDeviceChange, HostAction, HostSnapshot, LaunchFailureKind, MachineActivity, merge_failed_changes,
};
use plasmavmc_core::vms::devices::DeviceChange;
use plasmavmc_disks::pools::storage;
use plasmavmc_disks::replicas::Keepers;
use plasmavmc_kvm::argv::{ResolvedImage, VmResources};
use plasmavmc_kvm::machine::{HotplugCommand, Machine, MachineError};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{boottime_us, wall_ms};
use plasmavmc_store::failpoint;
use plasmavmc_types::{Disk, Generation, Nic, ShortName, VmId, VmSpec};

use super::VmManager;
use super::disks::start_params;
use super::permits::LaunchPermits;
use super::work::{ActionResult, FailedStart, failure_kind, with_launch_permit};
use crate::agent::prepare::{Provisioner, StartAttempt, StartError};

/// The guest's driver has to release the device.
const UNPLUG_TIMEOUT: Duration = Duration::from_secs(20);
/// For a guest that is asked again. Commands of users wait meanwhile, and the next reminder sees a late release.
const REMINDER_TIMEOUT: Duration = Duration::from_secs(3);

impl VmManager {
    pub(super) fn change_device(&mut self, action: &HostAction, snapshot: &HostSnapshot) {
        let HostAction::ChangeDevice {
            vm,
            attempt,
            ref change,
            is_reminder,
            ..
        } = *action
        else {
            return;
        };
        let (Some((start, _)), Some(machine)) = (start_params(action, snapshot), self.find_machine(vm, attempt)) else {
            return;
        };
        let locations = storage::vm_locations(&start.spec, self.deps.provisioner.pools());
        let entry = self.entries.entry(vm).or_default();
        entry.locations = locations;
        // A reminder would cancel the last step of a resync, or wait for a seal. A later pass sends it.
        if is_reminder && machine.is_busy() {
            return;
        }
        let mut failed = entry.failed_changes.iter().flat_map(|(_, failed)| failed);
        if is_about_released_device(&machine, change) && failed.all(|failed| failed.change != *change) {
            entry.ejections.record(wall_ms());
        }
        let (provisioner, permits) = (Arc::clone(&self.deps.provisioner), Arc::clone(&self.launch_permits));
        let (change, keepers) = (change.clone(), self.deps.keepers.clone());
        self.spawn_activity(vm, MachineActivity::ChangeDevice, async move {
            let changed = change_device(&provisioner, &keepers, &permits, &machine, &start, &change, is_reminder);
            let unchanged = failpoint::DEVICE.wrap(changed).await.err();
            let unchanged = unchanged.map(|error| {
                failed_change(
                    change.clone(),
                    !is_reminder && is_transient(&error),
                    &error_chain(&error),
                )
            });
            ActionResult::DevicesChanged(start.generation, vec![change], unchanged.into_iter().collect())
        });
    }

    /// Some changes were tried, and some of them may have failed.
    pub(super) fn on_devices_changed(
        &mut self,
        vm: VmId,
        generation: Generation,
        changes: &[DeviceChange],
        unchanged: Vec<FailedDeviceChange>,
    ) {
        let entry = self.entries.entry(vm).or_default();
        let known = entry.failed_changes.take().filter(|(known, _)| *known == generation);
        for unchanged in &unchanged {
            tracing::warn!(%vm, "{}", unchanged.reason);
        }
        let is_retried = unchanged.iter().any(|unchanged| unchanged.is_retried);
        let refused = merge_failed_changes(known.map_or_else(Vec::new, |(_, all)| all), changes, unchanged);
        entry.failed_changes = (!refused.is_empty()).then_some((generation, refused));
        match is_retried {
            true => self.back_off(vm),
            false => entry.failures = 0,
        }
    }
}

fn is_about_released_device(machine: &Machine, change: &DeviceChange) -> bool {
    match change {
        DeviceChange::ReconnectDisk(name) | DeviceChange::RemoveDisk(name) | DeviceChange::RemoveNic(name) => {
            machine.state().borrow().released_devices.contains(name)
        }
        _ => false,
    }
}

/// A description for users: `adding disk data`.
fn describe_change(change: &DeviceChange) -> String {
    match change {
        DeviceChange::AddDisk(name) => format!("adding disk {name}"),
        DeviceChange::RemoveDisk(name) => format!("removing disk {name}"),
        DeviceChange::ReconnectDisk(name) => format!("reconnecting the ejected disk {name}"),
        DeviceChange::GrowDisk(name) => format!("resizing disk {name}"),
        DeviceChange::LimitDisk(name) => format!("setting the limits of disk {name}"),
        DeviceChange::AddNic(name) => format!("adding network card {name}"),
        DeviceChange::RemoveNic(name) => format!("removing network card {name}"),
        DeviceChange::ReconnectNic(name) => format!("reconnecting network card {name}"),
        DeviceChange::ChangeDisc(name) => format!("changing the disc in {name}"),
        DeviceChange::LimitNic(name) => format!("setting the limits of network card {name}"),
        DeviceChange::AllowPorts => "changing the allowed ports".to_owned(),
    }
}

fn failed_change(change: DeviceChange, is_retried: bool, why: &str) -> FailedDeviceChange {
    let then = match is_retried {
        true => "failed and will be retried",
        false if change.is_removal() => "failed, and is pending until the guest obeys or until the next start",
        false => "failed and is pending until the next start",
    };
    FailedDeviceChange {
        reason: format!("{} {then}: {why}", describe_change(&change)),
        is_retried,
        change,
        failures: 1,
        failed_at_ms: wall_ms(),
    }
}

/// The disk additions that fail because their volumes could not be created.
pub(super) fn failed_disk_additions(start: &StartAttempt, failed: &FailedStart) -> Vec<FailedDeviceChange> {
    let disks = start.spec.disks.iter();
    let is_retried = failed.failure.kind == LaunchFailureKind::ResourceBusy;
    let unchanged = disks.map(|disk| {
        let change = DeviceChange::AddDisk(disk.name.clone());
        failed_change(change, is_retried, &failed.failure.text)
    });
    unchanged.collect()
}

/// Whether the machine was busy, or the cause would only delay a start.
fn is_transient(error: &StartError) -> bool {
    let is_busy = matches!(
        error,
        StartError::Machine(
            MachineError::InvalidState { .. }
                | MachineError::Busy { .. }
                | MachineError::Aborted { .. }
                | MachineError::Closed
        ) | StartError::Replication(_)
    );
    is_busy || failure_kind(error) == LaunchFailureKind::ResourceBusy
}

async fn change_device(
    provisioner: &Provisioner,
    keepers: &Keepers,
    permits: &LaunchPermits,
    machine: &Machine,
    start: &StartAttempt,
    change: &DeviceChange,
    is_reminder: bool,
) -> Result<(), StartError> {
    let mut plug = match change {
        DeviceChange::AddDisk(name) => {
            // Its storage may not answer. The other disks of the VM are open already.
            let alone = start.with_only_disks(|disk| disk.name == *name)?;
            let plug = prepare_hotplug(provisioner, machine, start, change.clone());
            with_launch_permit(provisioner, permits, &alone, plug).await?.1
        }
        DeviceChange::ChangeDisc(name) => {
            let alone = start.with_only_cdrom(name)?;
            let plug = prepare_hotplug(provisioner, machine, &alone, change.clone());
            with_launch_permit(provisioner, permits, &alone, plug).await?.1
        }
        _ => prepare_hotplug(provisioner, machine, start, change.clone()).await?,
    };
    if let HotplugCommand::RemoveDisk { timeout, .. } | HotplugCommand::RemoveNic { timeout, .. } = &mut plug
        && is_reminder
    {
        *timeout = REMINDER_TIMEOUT;
    }
    Ok(keepers.change_devices(machine, plug).await??)
}

async fn prepare_hotplug(
    provisioner: &Provisioner,
    machine: &Machine,
    start: &StartAttempt,
    change: DeviceChange,
) -> Result<HotplugCommand, StartError> {
    let (spec, timeout) = (&start.spec, UNPLUG_TIMEOUT);
    let gone = || StartError::Machine(MachineError::Closed);
    Ok(match change {
        DeviceChange::RemoveDisk(name) => HotplugCommand::RemoveDisk { name, timeout },
        DeviceChange::RemoveNic(name) => HotplugCommand::RemoveNic { name, timeout },
        DeviceChange::ReconnectDisk(name) => HotplugCommand::ReconnectDisk { name },
        DeviceChange::ReconnectNic(name) => HotplugCommand::ReconnectNic { name },
        DeviceChange::GrowDisk(name) => {
            let size_mb = find_disk(spec, &name).ok_or_else(gone)?.size_mb;
            HotplugCommand::ResizeDisk { name, size_mb }
        }
        DeviceChange::LimitDisk(name) => HotplugCommand::LimitDisk {
            disk: find_disk(spec, &name).ok_or_else(gone)?,
        },
        DeviceChange::LimitNic(name) => {
            let nic = find_nic(spec, &name).ok_or_else(gone)?;
            provisioner.networks.check_rules_updatable(&nic)?;
            HotplugCommand::LimitNic { nic }
        }
        DeviceChange::AllowPorts => {
            for nic in &spec.nics {
                provisioner.networks.check_rules_updatable(nic)?;
            }
            HotplugCommand::AllowPorts {
                incoming: spec.allowed_ports.clone(),
                outgoing: spec.allowed_outgoing.clone(),
            }
        }
        DeviceChange::AddNic(name) => {
            let nic = find_nic(spec, &name).ok_or_else(gone)?;
            provisioner.networks.wait_until_ready(start.id, spec).await?;
            let taps = provisioner.networks.open_nic(start.id, spec, &nic).await?;
            HotplugCommand::AddNic { nic, taps }
        }
        DeviceChange::ChangeDisc(name) => {
            let cdrom = spec.cdroms.iter().find(|cdrom| cdrom.name == name);
            let cdrom = cdrom.cloned().ok_or_else(gone)?;
            let images = provisioner.hotplug_images(start).await?;
            HotplugCommand::ChangeDisc { cdrom, images }
        }
        DeviceChange::AddDisk(name) => {
            let disk = find_disk(spec, &name).ok_or_else(gone)?;
            if let Some(incarnation) = start.leased {
                // The VM may have had no disks in this pool before, so the guard has to learn of the claim there.
                let lease = provisioner.claim_vm(start.id, incarnation, spec).await?;
                let set = provisioner
                    .kvm
                    .guard_client
                    .set_lease(machine.key(), Some(&lease), boottime_us());
                set.await.map_err(MachineError::from)?;
            }
            let alone = start.with_only_disks(|disk| disk.name == name)?;
            provisioner.fence_old_writers(start.id, alone.spec.own_pools()).await?;
            let images = provisioner.hotplug_images(&alone).await?;
            let bystanders = provisioner.list_bystanders(start.id, &alone.spec).await?;
            register_connection(provisioner, machine, &disk, &images, bystanders).await?;
            HotplugCommand::AddDisk {
                disk,
                images,
                replicas: Vec::new(),
            }
        }
    })
}

/// Opens a disk whose pool fences by a blocklist, and stores QEMU's address, before the guest can write to it.
async fn register_connection(
    provisioner: &Provisioner,
    machine: &Machine,
    disk: &Disk,
    images: &[ResolvedImage],
    mut bystanders: Vec<String>,
) -> Result<(), StartError> {
    let resources = VmResources {
        images: images.to_vec(),
        ..VmResources::default()
    };
    let pools = provisioner.pools();
    let Some(volume) = disk
        .own_volume()
        .filter(|it| pools.capabilities(&it.pool).fences_by_blocklist)
    else {
        return Ok(());
    };
    let (qmp, _devices) = machine.borrow_monitor().await?;
    if machine.open_volume(&qmp, disk, &resources).await? {
        // An earlier attempt has left it open, so any of its clients may be QEMU.
        bystanders.clear();
    }
    let image = (volume.file_name(machine.key().vm), volume);
    Ok(provisioner.register_images(machine, vec![image], &bystanders).await?)
}

fn find_disk(spec: &VmSpec, name: &ShortName) -> Option<Disk> {
    spec.disks.iter().find(|disk| disk.name == *name).cloned()
}

fn find_nic(spec: &VmSpec, name: &ShortName) -> Option<Nic> {
    spec.nics.iter().find(|nic| nic.name == *name).cloned()
}

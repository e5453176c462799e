//! Adds, removes and limits disks and network cards of running machines, grows their disks, and changes their discs.

use std::sync::Arc;

use plasmavmc_core::reconcile::{Doing, Here, HostAction, LaunchFailureKind, Unchanged};
use plasmavmc_core::vms::devices::DeviceChange;
use plasmavmc_disks::pools::storage;
use plasmavmc_kvm::machine::{Machine, MachineError, Plug};
use plasmavmc_store::chain::chain;
use plasmavmc_store::clock::boottime_us;
use plasmavmc_store::failpoint;
use plasmavmc_types::{Disk, Generation, Nic, ShortName, VmId, VmSpec};
use tokio::sync::Semaphore;

use super::Vms;
use super::disks::start_of;
use super::work::{Failed, News, in_turn, kind_of};
use crate::agent::prepare::{Provisioner, Start, StartError};

impl Vms {
    pub(super) fn change_device(&mut self, action: &HostAction, here: &Here) {
        let HostAction::ChangeDevice {
            vm,
            attempt,
            ref change,
            ..
        } = *action
        else {
            return;
        };
        let (Some((start, _)), Some(machine)) = (start_of(action, here), self.machine_of(vm, attempt)) else {
            return;
        };
        let places = storage::below(&start.spec, self.parts.provisioner.pools());
        self.entries.entry(vm).or_default().places = places;
        let number = self.begin(vm, Doing::Device);
        let (provisioner, room) = (Arc::clone(&self.parts.provisioner), Arc::clone(&self.launches));
        let change = change.clone();
        self.spawn(async move {
            let changed = change_device(&provisioner, &room, &machine, &start, &change);
            let unchanged = failpoint::DEVICE.around(changed).await.err();
            let unchanged = unchanged.map(|error| refused(change.clone(), is_over_soon(&error), &chain(&error)));
            News::Device {
                vm,
                number,
                generation: start.generation,
                changes: vec![change],
                unchanged: unchanged.into_iter().collect(),
            }
        });
    }

    /// Some changes were tried, and some of them may have failed.
    pub(super) fn devices_changed(
        &mut self,
        vm: VmId,
        generation: Generation,
        changes: &[DeviceChange],
        unchanged: Vec<Unchanged>,
    ) {
        let entry = self.entries.entry(vm).or_default();
        let known = entry.unchanged.take().filter(|(known, _)| *known == generation);
        let mut refused = known.map_or_else(Vec::new, |(_, refused)| refused);
        refused.retain(|known| !changes.contains(&known.change));
        for unchanged in &unchanged {
            tracing::warn!(%vm, "{}", unchanged.why);
        }
        let is_retried = unchanged.iter().any(|unchanged| unchanged.is_retried);
        refused.extend(unchanged);
        entry.unchanged = (!refused.is_empty()).then_some((generation, refused));
        match is_retried {
            true => self.rest(vm),
            false => entry.failures = 0,
        }
    }
}

/// For people: `adding disk data`.
fn text_of(change: &DeviceChange) -> String {
    match change {
        DeviceChange::AddDisk(name) => format!("adding disk {name}"),
        DeviceChange::RemoveDisk(name) => format!("removing disk {name}"),
        DeviceChange::GrowDisk(name) => format!("resizing disk {name}"),
        DeviceChange::LimitDisk(name) => format!("setting the limits of disk {name}"),
        DeviceChange::AddNic(name) => format!("adding network card {name}"),
        DeviceChange::RemoveNic(name) => format!("removing network card {name}"),
        DeviceChange::ChangeDisc(name) => format!("changing the disc in {name}"),
        DeviceChange::LimitNic(name) => format!("setting the limits of network card {name}"),
        DeviceChange::AllowPorts => "changing the allowed ports".to_owned(),
    }
}

fn refused(change: DeviceChange, is_retried: bool, why: &str) -> Unchanged {
    let then = match is_retried {
        true => "failed and will be retried",
        false => "failed and is pending until the next start",
    };
    Unchanged {
        why: format!("{} {then}: {why}", text_of(&change)),
        is_retried,
        change,
    }
}

/// The changes that need the volumes of a start, which could not be created.
pub(super) fn without_volumes(start: &Start, failed: &Failed) -> Vec<Unchanged> {
    let disks = start.spec.disks.iter();
    let is_retried = failed.failure.kind == LaunchFailureKind::Waits;
    let unchanged = disks.map(|disk| {
        let change = DeviceChange::AddDisk(disk.name.clone());
        refused(change, is_retried, &failed.failure.text)
    });
    unchanged.collect()
}

/// Whether the machine was busy, or the cause would only delay a start.
fn is_over_soon(error: &StartError) -> bool {
    let is_busy = matches!(
        error,
        StartError::Machine(
            MachineError::NotNow { .. }
                | MachineError::Busy { .. }
                | MachineError::Overtaken { .. }
                | MachineError::Closed
        )
    );
    is_busy || kind_of(error) == LaunchFailureKind::Waits
}

async fn change_device(
    provisioner: &Provisioner,
    room: &Semaphore,
    machine: &Machine,
    start: &Start,
    change: &DeviceChange,
) -> Result<(), StartError> {
    let plug = match change {
        DeviceChange::AddDisk(name) => {
            // Its storage may not answer. The other disks of the VM are open already.
            let alone = start.with_disks(|disk| disk.name == *name)?;
            let plug = plug_of(provisioner, machine, start, change.clone());
            in_turn(provisioner, room, &alone, plug).await?.1
        }
        DeviceChange::ChangeDisc(name) => {
            let alone = start.with_drive(name)?;
            let plug = plug_of(provisioner, machine, &alone, change.clone());
            in_turn(provisioner, room, &alone, plug).await?.1
        }
        _ => plug_of(provisioner, machine, start, change.clone()).await?,
    };
    Ok(machine.plug(plug).await?)
}

async fn plug_of(
    provisioner: &Provisioner,
    machine: &Machine,
    start: &Start,
    change: DeviceChange,
) -> Result<Plug, StartError> {
    let spec = &start.spec;
    let gone = || StartError::Machine(MachineError::Closed);
    Ok(match change {
        DeviceChange::RemoveDisk(name) => Plug::RemoveDisk { name },
        DeviceChange::RemoveNic(name) => Plug::RemoveNic { name },
        DeviceChange::GrowDisk(name) => {
            let size_mb = disk_of(spec, &name).ok_or_else(gone)?.size_mb;
            Plug::ResizeDisk { name, size_mb }
        }
        DeviceChange::LimitDisk(name) => Plug::LimitDisk {
            disk: disk_of(spec, &name).ok_or_else(gone)?,
        },
        DeviceChange::LimitNic(name) => {
            let nic = nic_of(spec, &name).ok_or_else(gone)?;
            provisioner.networks.require_limitable(&nic)?;
            Plug::LimitNic { nic }
        }
        DeviceChange::AllowPorts => {
            for nic in &spec.nics {
                provisioner.networks.require_limitable(nic)?;
            }
            let ports = spec.allowed_ports.clone();
            Plug::AllowPorts { ports }
        }
        DeviceChange::AddNic(name) => {
            let nic = nic_of(spec, &name).ok_or_else(gone)?;
            provisioner.networks.ready(start.id, spec).await?;
            let taps = provisioner.networks.open_nic(start.id, spec, &nic).await?;
            Plug::AddNic { nic, taps }
        }
        DeviceChange::ChangeDisc(name) => {
            let cdrom = spec.cdroms.iter().find(|cdrom| cdrom.name == name);
            let cdrom = cdrom.cloned().ok_or_else(gone)?;
            let images = provisioner.images_of(start).await?;
            Plug::ChangeDisc { cdrom, images }
        }
        DeviceChange::AddDisk(name) => {
            let disk = disk_of(spec, &name).ok_or_else(gone)?;
            if let Some(incarnation) = start.leased {
                // The VM may have had no disks in this pool before, so the guard has to learn of the claim there.
                let lease = provisioner.claim(start.id, incarnation, spec).await?;
                let set = provisioner
                    .kvm
                    .guard_client
                    .set_lease(machine.key(), Some(&lease), boottime_us());
                set.await.map_err(MachineError::from)?;
            }
            let images = provisioner
                .images_of(&start.with_disks(|disk| disk.name == name)?)
                .await?;
            Plug::AddDisk { disk, images }
        }
    })
}

fn disk_of(spec: &VmSpec, name: &ShortName) -> Option<Disk> {
    spec.disks.iter().find(|disk| disk.name == *name).cloned()
}

fn nic_of(spec: &VmSpec, name: &ShortName) -> Option<Nic> {
    spec.nics.iter().find(|nic| nic.name == *name).cloned()
}

//! The USB and PCI devices of a VM that starts.

use std::os::fd::OwnedFd;

use plasmavmc_core::devices::disks::other_owner;
use plasmavmc_core::devices::locate_for;
use plasmavmc_kvm::argv::VmResources;
use plasmavmc_types::DeviceBus;

use super::prepare::{Provisioner, StartAttempt, StartError};
use crate::devices::disks;
use crate::devices::pci::PciClaims;

impl Provisioner {
    /// Takes the whole disks, and the PCI devices that are available, and returns their locks. Fails if a required device is missing. A guest
    /// that migrates here has no PCI device, and may be without a USB device already.
    pub(super) async fn take_devices(
        &self,
        start: &StartAttempt,
        resources: &mut VmResources,
    ) -> Result<Vec<OwnedFd>, StartError> {
        let (vm, mut locks) = (start.id, Vec::new());
        let is_incoming = resources.incoming.is_some();
        for (bus, wanted) in start.spec.host_devices().filter(|_| !is_incoming) {
            let (name, claims) = (wanted.name.clone(), PciClaims::new(&self.kvm));
            let located = self.cache.read(|view| {
                let (_, found) = locate_for(view, &name, (vm, self.claimant.host))?;
                Ok::<_, String>((view.devices[&name].value.clone(), found.address.clone()))
            });
            let take = move || match (bus, located?) {
                (DeviceBus::Usb, _) => Ok(None),
                (DeviceBus::Pci, (device, address)) => claims.take((&name, &device), &address, vm).map(Some),
            };
            let name = wanted.name.clone();
            match tokio::task::spawn_blocking(take)
                .await
                .unwrap_or_else(|error| Err(error.to_string()))
            {
                Ok(Some((device, lock))) => {
                    resources.pci.insert(name, device);
                    locks.push(lock);
                }
                Err(why) if !wanted.optional => return Err(StartError::Device { name, why }),
                // The host reports the device as missing while the VM runs.
                Err(why) => tracing::info!(%vm, device = %name, why, "starting without an optional device"),
                Ok(None) => {}
            }
        }
        for disk in &start.spec.disks {
            let name = disk.name.clone();
            if self.cache.read(|view| other_owner(view, disk, vm).is_some()) {
                let why = "is on a disk that belongs to another VM".to_owned();
                return Err(StartError::Device { name, why });
            }
            let Some(id) = disk.whole_disk_id().map(str::to_owned) else {
                continue;
            };
            let locked =
                tokio::task::spawn_blocking(move || disks::lock(&id).map_err(|why| format!("({id}) {why}"))).await;
            let locked = locked.unwrap_or_else(|error| Err(error.to_string()));
            locks.push(locked.map_err(|why| StartError::Device { name, why })?);
        }
        Ok(locks)
    }
}

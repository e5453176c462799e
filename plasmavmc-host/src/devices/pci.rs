//! Takes PCI devices from the host for a VM, and gives them back.
//!
//! Each device that was taken has a claim: a locked file that QEMU inherits. So a claim without a lock is left by a QEMU
//! that has ended, or by a start that has failed, whatever has become of the server meanwhile.
//!
//! Must never: unbind a device that the host uses, or that a QEMU has open.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use plasmavmc_kvm::argv::VfioDevice;
use plasmavmc_kvm::machine::Hypervisor;
use plasmavmc_types::{Device, ShortName, VmId};
use serde::{Deserialize, Serialize};

use super::scan::{self, HostUse, PCI_DEVICES};

const VFIO_DRIVER: &str = "vfio-pci";

#[derive(Debug, Serialize, Deserialize)]
struct Claim {
    vm: VmId,
    /// The functions that we have bound to vfio-pci. Those that the administrator has bound stay so.
    rebound: Vec<PathBuf>,
}

/// The directory of the claims. It does not outlast a boot, and neither do the bindings.
#[derive(Debug, Clone)]
pub struct PciClaims(PathBuf);

impl PciClaims {
    pub fn new(hypervisor: &Hypervisor) -> Self {
        Self(hypervisor.vms.with_file_name("devices"))
    }

    /// Binds a device to vfio-pci. The error completes a sentence that begins with the device. Blocks.
    pub fn take(
        &self,
        (name, device): (&ShortName, &Device),
        address: &str,
        vm: VmId,
    ) -> Result<(VfioDevice, OwnedFd), String> {
        let (path, host) = (Path::new(PCI_DEVICES).join(address), HostUse::read());
        let found = scan::pci_device(&path, &host).filter(|found| device.matches(found));
        found.ok_or("is gone")?.obstacle.map_or(Ok(()), Err)?;
        let functions = scan::iommu_group(&path);
        functions
            .iter()
            .try_for_each(|function| host.check_disks_free(function))?;
        let group = group_file(&path).ok_or("is gone")?;
        let failed = |error: io::Error| format!("cannot be bound to {VFIO_DRIVER}: {error}");
        let lock = self.lock(name).map_err(failed)?;
        let lock = lock
            .filter(|_| !is_open(&group))
            .ok_or("is still in use by another process")?;
        // After a restart of the VM, the device may not have been given back yet.
        let mut rebound = read_claim(&self.0.join(name.as_str())).map_or_else(Vec::new, |claim| claim.rebound);
        let unbound = functions.iter().filter(|function| !is_bound(function));
        rebound.extend(unbound.cloned());
        let bind_all = || {
            fs::write(self.0.join(name.as_str()), serde_json::to_vec(&Claim { vm, rebound })?)?;
            // It may be built in, and the binding shows whether it is there.
            let _ = Command::new("modprobe").arg(VFIO_DRIVER).output();
            functions
                .iter()
                .filter(|it| !is_bound(it))
                .try_for_each(|it| rebind(it, VFIO_DRIVER))
        };
        bind_all().map_err(failed)?;
        if !functions.iter().all(|function| is_bound(function)) {
            return Err(format!(
                "was not accepted by {VFIO_DRIVER}: see the kernel log of the host"
            ));
        }
        let functions = functions.iter().map(|function| scan::file_name(function)).collect();
        Ok((VfioDevice { group, functions }, lock.into()))
    }

    /// `None`: somebody else has the claim. The lock is on a file of its own, which QEMU cannot write.
    fn lock(&self, name: &ShortName) -> io::Result<Option<File>> {
        fs::create_dir_all(&self.0)?;
        let path = self.0.join(format!("{name}.lock"));
        File::options().create(true).append(true).open(&path)?;
        let file = File::open(path)?;
        Ok(file.try_lock().ok().map(|()| file))
    }

    /// Gives the host the devices that no VM has any more, and returns the others. Blocks.
    pub fn release_unused(&self) -> Vec<(ShortName, VmId)> {
        let mut used = Vec::new();
        for path in scan::entries(&self.0) {
            let (Ok(name), Some(claim)) = (ShortName::new(scan::file_name(&path)), read_claim(&path)) else {
                continue;
            };
            // A QEMU that its guest controls may close the lock, and an unbind would wait for it.
            let is_free = |function: &PathBuf| group_file(function).is_none_or(|group| !is_open(&group));
            let Some(_lock) = self
                .lock(&name)
                .ok()
                .flatten()
                .filter(|_| claim.rebound.iter().all(is_free))
            else {
                used.push((name, claim.vm));
                continue;
            };
            // The host's drivers cannot have a part of a group while vfio-pci has the rest.
            let mut present = claim.rebound.iter().filter(|function| function.exists());
            let unbound = present.clone().try_for_each(|function| unbind(function));
            let released = unbound.and_then(|()| present.try_for_each(|function| rebind(function, "")));
            if let Err(error) = released.and_then(|()| fs::remove_file(&path)) {
                tracing::warn!(device = %name, %error, "cannot give a PCI device back to the host");
            }
        }
        used
    }
}

fn read_claim(path: &Path) -> Option<Claim> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn is_bound(function: &Path) -> bool {
    scan::link_name(&function.join("driver")).is_some_and(|driver| driver == VFIO_DRIVER)
}

fn group_file(function: &Path) -> Option<PathBuf> {
    Some(Path::new("/dev/vfio").join(scan::link_name(&function.join("iommu_group"))?))
}

/// Only one process can open a group.
fn is_open(group: &Path) -> bool {
    File::open(group).is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
}

fn unbind(function: &Path) -> io::Result<()> {
    match function.join("driver").exists() {
        true => fs::write(function.join("driver/unbind"), scan::file_name(function)),
        false => Ok(()),
    }
}

/// An empty name lets the kernel choose the driver.
fn rebind(function: &Path, driver: &str) -> io::Result<()> {
    fs::write(function.join("driver_override"), format!("{driver}\n"))?;
    unbind(function)?;
    fs::write("/sys/bus/pci/drivers_probe", scan::file_name(function))
}

//! The UEFI variables of a VM. They hold the boot entries of its guest, so they are beside its first volume, and move
//! with it from host to host.
//!
//! Must never: overwrite variables, or let firmware have those that another QEMU uses.

use std::path::{Path, PathBuf};

use plasmavmc_kvm::images::{ImageError, UefiVarsOutcome, ensure_uefi_vars};
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::refused::{PreflightError, PreflightReason};
use plasmavmc_types::{Firmware, VmId, Volume};

use super::prepare::{Provisioner, StartAttempt, StartError};

impl Provisioner {
    /// The file with the UEFI variables of a VM, which is created if there is none. `None`: it does not boot by UEFI.
    pub(super) async fn ensure_uefi_vars(&self, start: &StartAttempt) -> Result<Option<PathBuf>, StartError> {
        let Firmware::Uefi { secure_boot } = start.spec.firmware else {
            return Ok(None);
        };
        // Preflight has already refused a VM whose firmware is not installed.
        let Some(firmware) = self.uefi.for_boot_mode(secure_boot) else {
            return Ok(None);
        };
        let on_host = self.local_uefi_vars_path(start.id);
        create_parent_dir(&on_host)?;
        let (file, earlier) = self.uefi_vars_paths(start, &on_host);
        match ensure_uefi_vars(firmware, &file, &earlier).await? {
            UefiVarsOutcome::Kept | UefiVarsOutcome::New => Ok(Some(file)),
            UefiVarsOutcome::Incompatible(path) => Err(StartError::UefiVarsIncompatible { path }),
        }
    }

    /// The same for a VM that migrates here. In a shared pool, its QEMU on the other host has the file open. Otherwise
    /// the variables arrive with the memory, and QEMU writes them into the new file.
    pub(super) async fn incoming_uefi_vars(&self, start: &StartAttempt) -> Result<Option<PathBuf>, StartError> {
        let is_in_use = |refused: &PreflightError| matches!(refused.reason, PreflightReason::InUse { .. });
        match self.ensure_uefi_vars(start).await {
            Err(StartError::Refused(refusals)) if refusals.iter().all(is_in_use) => {
                let (file, _) = self.uefi_vars_paths(start, &self.local_uefi_vars_path(start.id));
                Ok(Some(file))
            }
            found => found,
        }
    }

    /// Where the variables of a VM belong, and where they may still be.
    fn uefi_vars_paths(&self, start: &StartAttempt, on_host: &Path) -> (PathBuf, Vec<PathBuf>) {
        let name = Volume::uefi_vars_file(start.id);
        let mut disks = start.spec.disks.iter();
        let first = disks.find_map(|disk| self.pools.directory(&disk.own_volume()?.pool));
        let file = first.map_or_else(|| on_host.to_owned(), |pool| pool.join(&name));
        // The VM may have had other disks before, or none.
        let pools = self.pools.volume_locations(&start.created_volumes).into_iter();
        let mut earlier: Vec<PathBuf> = pools.map(|pool| pool.directory.join(&name)).collect();
        earlier.push(on_host.to_owned());
        earlier.retain(|earlier| *earlier != file);
        (file, earlier)
    }

    /// The host-local path of the variables, for VMs without volumes.
    pub(super) fn local_uefi_vars_path(&self, id: VmId) -> PathBuf {
        self.config.state_dir.join("uefi").join(format!("{id}.fd"))
    }
}

fn create_parent_dir(file: &Path) -> Result<(), StartError> {
    let directory = file.parent().unwrap_or(Path::new("/"));
    pool_fs::create_dir_all(directory, 0o777).map_err(|source| {
        StartError::Image(ImageError::Io {
            action: "create",
            path: directory.to_owned(),
            source,
        })
    })
}

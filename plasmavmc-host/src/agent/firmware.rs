//! The UEFI variables and the TPM of a VM that starts. They are beside its first volume, and move with it from host to
//! host. Without a volume, the variables are in a directory of this host.
//!
//! Must never: replace a state that exists, because the guest may have encrypted its disks with it; let firmware have
//! variables that another QEMU uses.

use std::io;
use std::path::PathBuf;

use plasmavmc_disks::firmware::{FirmwareFiles, UEFI_VARS};
use plasmavmc_disks::pools::driver::DriverError;
use plasmavmc_kvm::images::{check_unused, layers};
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::refused::{PreflightError, PreflightReason};
use plasmavmc_kvm::tpm::Tpm;
use plasmavmc_types::{Disk, Firmware, FirmwarePart, VmId, Volume};

use super::prepare::{Provisioner, StartAttempt, StartError};

impl Provisioner {
    /// Checks that nothing is lost, for a VM that has no QEMU anywhere. Returns the file with its UEFI variables.
    pub(super) async fn prepare_firmware(&self, start: &StartAttempt) -> Result<Option<PathBuf>, StartError> {
        if let Some(firmware) = self.ceph_firmware(start.id, &start.spec) {
            firmware.load().await?;
        }
        if let Some(missing) = self.missing_firmware(start.id, &start.spec).await? {
            return Err(StartError::FirmwareMissing(missing));
        }
        self.gather_firmware(start).await?;
        let vars = self.ensure_uefi_vars(start).await?;
        if let Some(vars) = &vars {
            check_unused(vars)
                .await
                .map_err(|reason| PreflightError::new("firmware", reason))?;
        }
        Ok(vars)
    }

    /// Moves the state beside the first disk. The VM may have had other disks before, or none.
    pub(super) async fn gather_firmware(&self, start: &StartAttempt) -> Result<(), StartError> {
        if !start.spec.has_firmware_state() {
            return Ok(());
        }
        let mut parts = start.spec.firmware_parts();
        parts.extend((start.spec.firmware != Firmware::Bios).then_some(FirmwarePart::UefiVars));
        self.firmware_io(start, move |files| files.gather(&parts)).await
    }

    /// The file with the UEFI variables of a VM, which is created if there is none. `None`: it does not boot by UEFI.
    /// If the VM migrates here, its other QEMU may have the file open, or else the variables arrive with its memory.
    pub(super) async fn ensure_uefi_vars(&self, start: &StartAttempt) -> Result<Option<PathBuf>, StartError> {
        let Firmware::Uefi { secure_boot } = start.spec.firmware else {
            return Ok(None);
        };
        // Preflight has already refused a VM whose firmware is not installed.
        let Some(firmware) = self.uefi.for_boot_mode(secure_boot) else {
            return Ok(None);
        };
        let template = firmware.vars_template.clone();
        let ensured = self.firmware_io(start, move |files| {
            let empty = pool_fs::read(template)?;
            let template_bytes = empty.len() as u64;
            files.add_missing([(UEFI_VARS.to_owned(), empty)].into(), &[FirmwarePart::UefiVars].into())?;
            let [path, _] = files.live_paths();
            Ok((pool_fs::metadata(&path)?.len() == template_bytes, path))
        });
        match ensured.await? {
            (true, path) => Ok(Some(path)),
            (false, path) => Err(StartError::UefiVarsIncompatible { path }),
        }
    }

    /// Starts the TPM for a QEMU. `None`: the VM has none.
    pub(super) async fn start_tpm(&self, start: &StartAttempt, is_incoming: bool) -> Result<Option<Tpm>, StartError> {
        let Some(state) = self.ensure_tpm_state(start).await? else {
            return Ok(None);
        };
        if is_incoming {
            // In a shared pool, the source's swtpm holds this lock, and version 0.7 cannot hand it over. The new one writes
            // only once the guest is paused. If the file stays, the migration fails.
            let _ = pool_fs::run(state.join(".lock"), pool_fs::remove_file).await;
        }
        Ok(Some(Tpm::start(&state).await?))
    }

    /// The directory with the state of a VM's TPM, which is created if there is none.
    pub(super) async fn ensure_tpm_state(&self, start: &StartAttempt) -> Result<Option<PathBuf>, StartError> {
        if !start.spec.tpm {
            return Ok(None);
        }
        if start.spec.own_volumes().is_empty() {
            return Err(PreflightError::new("tpm", PreflightReason::NoVolume).into());
        }
        let ensured = self.firmware_io(start, |files| {
            let [_, state] = files.live_paths();
            if !state.is_dir() {
                pool_fs::create_dir(&state, 0o700)?;
                layers::sync_parent(&state)?;
            }
            Ok(Some(state))
        });
        ensured.await
    }

    /// Works on the state, which may be beside any volume that the VM has had, or on this host.
    async fn firmware_io<T: Send + 'static>(
        &self,
        start: &StartAttempt,
        work: impl FnOnce(&FirmwareFiles) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StartError> {
        let on_host = self.local_uefi_dir();
        pool_fs::create_dir_all(&on_host, 0o777).map_err(DriverError::from)?;
        let own = start.spec.disks.iter().filter_map(Disk::own_volume);
        let mut all: Vec<PathBuf> = own.filter_map(|volume| self.pools.directory(&volume.pool)).collect();
        let first = all.first().unwrap_or(&on_host).clone();
        let earlier = self.pools.volume_locations(&start.created_volumes).into_iter();
        all.extend(earlier.map(|pool| pool.directory).chain([on_host]));
        let files = FirmwareFiles::in_directories(start.id, &first, &all);
        Ok(files.run_io(work).await.map_err(DriverError::from)?)
    }

    fn local_uefi_dir(&self) -> PathBuf {
        self.config.state_dir.join("uefi")
    }

    /// The host-local path of the variables, for VMs without volumes.
    pub(super) fn local_uefi_vars_path(&self, id: VmId) -> PathBuf {
        self.local_uefi_dir().join(Volume::uefi_vars_file(id))
    }
}

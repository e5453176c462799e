//! The directory of a test's VMs. No QEMU and no guard of the test ever outlives it, even if the test is killed.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};
use plasmavmc_kvm::argv::{Accelerator, QemuCapabilities, UefiFirmwares};
use plasmavmc_kvm::guard_client::GuardClient;
use plasmavmc_kvm::machine::{Hypervisor, Machine, StartPlan, launch};
use plasmavmc_kvm::qemu::InstalledQemu;
use plasmavmc_types::{AttemptId, VmId, VmSpec};
use rustix::process::Pid;
use uuid::Uuid;

use crate::lab::sandbox::Sandbox;

/// The directory with the guest images, if they are not beside the tests.
pub const GUESTS_ENV: &str = "PLASMAVMC_GUESTS";
const GUARD_ENV: &str = "PLASMAVMC_GUARD_BIN";

/// A directory that `cargo xtask guest-image NAME` created.
pub fn guest_dir(name: &str) -> Result<PathBuf> {
    guest_dir_containing(name, "kernel")
}

/// The directory that `cargo xtask guest-image NAME` has built, which has this file.
pub fn guest_dir_containing(name: &str, file: &str) -> Result<PathBuf> {
    let directory = match std::env::var_os(GUESTS_ENV) {
        Some(guests) => PathBuf::from(guests).join(name),
        None => {
            let guests = crate::lab::build::find_built("guests")?;
            guests.unwrap_or_else(|| "target/guests".into()).join(name)
        }
    };
    ensure!(
        directory.join(file).is_file(),
        "no guest in {}: build it with `cargo xtask guest-image {name}`, or name the directory that holds {name}/ in \
         {GUESTS_ENV}",
        directory.display()
    );
    Ok(directory.canonicalize()?)
}

/// The guard built beside this program.
pub fn guard_binary() -> Result<PathBuf> {
    crate::lab::build::find_program(GUARD_ENV, "plasmavmc-guard")
}

/// A host for VMs.
#[derive(Debug)]
pub struct TestHost {
    directory: PathBuf,
    hypervisor: Arc<Hypervisor>,
    /// Cleans up when this value is dropped or its process ends. `None` if another process does that.
    _sandbox: Option<Sandbox>,
}

impl TestHost {
    pub async fn new() -> Result<Self> {
        let sandbox = Sandbox::new()?;
        let test_host = Self::in_directory(sandbox.directory()).await?;
        Ok(Self {
            _sandbox: Some(sandbox),
            ..test_host
        })
    }

    /// Uses a directory that another process created and will clean up.
    pub async fn in_directory(directory: &Path) -> Result<Self> {
        let host = Hypervisor {
            vms: directory.join("vms"),
            guard_client: GuardClient::new(directory.join("guard"), guard_binary()?),
            qemu: InstalledQemu::find(None).await?,
        };
        Ok(Self {
            directory: directory.to_owned(),
            hypervisor: Arc::new(host),
            _sandbox: None,
        })
    }

    pub fn hypervisor(&self) -> &Arc<Hypervisor> {
        &self.hypervisor
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn guard_directory(&self) -> PathBuf {
        self.directory.join("guard")
    }

    /// A plan with a new attempt. Guests run under TCG, since the tests do not depend on KVM.
    pub fn start_plan(&self, id: VmId, spec: VmSpec) -> StartPlan {
        StartPlan {
            id,
            attempt: AttemptId::from_uuid(Uuid::new_v4()),
            spec,
            capabilities: QemuCapabilities {
                qemu: self.hypervisor.qemu.version(),
                accelerator: Accelerator::Tcg,
                cpu_model: None,
                uefi: UefiFirmwares::installed(),
            },
            resources: plasmavmc_kvm::argv::VmResources::default(),
            taps: Default::default(),
            device_locks: Vec::new(),
            seed: None,
            tpm: None,
            lease: None,
        }
    }

    /// Starts a VM whose guest does not execute yet.
    pub async fn launch(&self, spec: VmSpec) -> Result<Machine> {
        let id = VmId::from_uuid(Uuid::new_v4());
        Ok(launch(&self.hypervisor, self.start_plan(id, spec)).await?)
    }

    /// Processes whose command line contains this directory, or whose working directory is in it.
    pub fn processes(&self) -> Vec<Pid> {
        let here = self.directory.to_string_lossy().into_owned();
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let is_here = |pid: &i32| {
            let process = PathBuf::from(format!("/proc/{pid}"));
            let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
            let cwd = std::fs::read_link(process.join("cwd")).unwrap_or_default();
            let own = *pid == rustix::process::getpid().as_raw_pid();
            !own && (String::from_utf8_lossy(&line).contains(&here) || cwd.starts_with(&self.directory))
        };
        pids.filter(is_here).filter_map(Pid::from_raw).collect()
    }

    /// Fails if anything is left of the VMs that were here.
    pub async fn ensure_empty(&self) -> Result<()> {
        let qemus = self.qemus();
        ensure!(qemus.is_empty(), "a QEMU is left: {qemus:?}");
        let directories: Vec<_> = std::fs::read_dir(&self.hypervisor.vms)?.flatten().collect();
        ensure!(directories.is_empty(), "runtime directories are left: {directories:?}");
        let held = self.hypervisor.guard_client.list().await?;
        ensure!(held.is_empty(), "the guard holds {held:?}");
        Ok(())
    }

    /// Every QEMU of this host.
    pub fn qemus(&self) -> Vec<Pid> {
        let is_qemu = |pid: &Pid| {
            std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.starts_with("qemu-system"))
        };
        self.processes().into_iter().filter(is_qemu).collect()
    }
}

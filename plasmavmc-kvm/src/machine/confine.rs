//! The sandbox of a QEMU. It gets every disk as a descriptor, so it needs no access to a pool, and no file changes its
//! owner for it.
//!
//! The paths of the command line become descriptors here, and `Qmp::add_block_node` passes later ones.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use plasmavmc_guard::wire::{InheritedFile, OpenMode, SpawnRequest};
use plasmavmc_sandbox::{Access, Policy, User};
use plasmavmc_types::{DiskLocation, FileKind, NicNetwork, VmId};
use serde_json::Value;

use super::error::MachineError;
use crate::accel::Accelerator;
use crate::argv::ResolvedImage;
use crate::qmp::QmpError;
use crate::qmp::files::node_file;
use crate::runtime::StartRecord;
use crate::{file, tool};

const KVM_DEVICE: &str = "/dev/kvm";
const VFIO_CONTAINER: &str = "/dev/vfio/vfio";
/// For firmware and video memory, which are pinned like the rest.
const PINNED_OVERHEAD_MB: u64 = 1024;
const RESOLVER_CONFIG: &str = "/etc/resolv.conf";

/// Why QEMU runs as the server's user.
#[derive(Debug, thiserror::Error)]
pub enum SharedUser {
    #[error("the server does not run as root, or runs in an unprivileged container")]
    Unprivileged,
    #[error("only root may open {KVM_DEVICE} (chgrp kvm {KVM_DEVICE}; chmod 660 {KVM_DEVICE})")]
    KvmDevice,
    #[error("only root may run the QEMU executable")]
    Executable,
}

/// Returns the user for the QEMU of a VM.
pub fn qemu_user(vm: VmId, program: &Path, uses_kvm: bool) -> Result<User, SharedUser> {
    let mut user = User::for_qemu(vm).ok_or(SharedUser::Unprivileged)?;
    if uses_kvm {
        user.groups.extend(
            std::fs::metadata(KVM_DEVICE)
                .ok()
                .map(|device| device.gid())
                .filter(|gid| *gid != 0),
        );
        if !user.passes(|| tool::can_open(KVM_DEVICE.as_ref(), Access::Write)) {
            return Err(SharedUser::KvmDevice);
        }
    }
    user.passes(|| tool::can_open(program, Access::Read))
        .then_some(user)
        .ok_or(SharedUser::Executable)
}

/// What every QEMU may use.
fn base_policy(program: &Path) -> Policy {
    let mut policy = Policy {
        has_network: true,
        ..Policy::default()
    };
    policy
        .allow(".", Access::Sockets)
        .allow(file::CONSOLE_LOG, Access::Write)
        .allow(file::CONSOLE_INPUT, Access::Write)
        .allow(tool::installation(program), Access::ReadDirectory)
        // After an upgrade, Debian keeps the modules of running QEMUs here.
        .allow("/run/qemu", Access::ReadDirectory)
        .allow(RESOLVER_CONFIG, Access::Read);
    policy
}

/// Adds the sandbox to a request, and replaces the paths in its arguments with descriptors.
pub(super) fn confine(request: &mut SpawnRequest, record: &StartRecord) {
    let mut policy = base_policy(request.program.as_ref());
    if record.host.accelerator == Accelerator::Kvm {
        policy.allow(KVM_DEVICE, Access::Write);
    }
    // libusb looks at the buses, also if it gets its device as a descriptor.
    if record.spec.has_usb_ports() {
        policy.allow("/sys/bus/usb", Access::ReadDirectory);
    }
    // User-mode networking has to see a new version of the file. Its directory may have secrets that root can read.
    if request.owner.is_some()
        && record.spec.nics.iter().any(|nic| nic.network == NicNetwork::User)
        && let Ok(config) = std::fs::canonicalize(RESOLVER_CONFIG)
    {
        policy.allow(config.with_file_name(""), Access::ReadDirectory);
    }
    let mut fd_sets = Vec::new();
    let mut arguments = request.arguments.iter_mut();
    while let Some(option) = arguments.next() {
        let fd = InheritedFile::FIRST_FD + request.files.len() as i32;
        if matches!(option.as_str(), "-kernel" | "-initrd")
            && let Some(path) = arguments.next()
        {
            policy.allow(&*path, Access::Read);
            request
                .files
                .push(InheritedFile(path.as_str().into(), OpenMode::Reopen));
            *path = format!("/proc/self/fd/{fd}");
        } else if option == "-netdev"
            && let Some(text) = arguments.next()
            && let Ok(mut netdev) = serde_json::from_str::<Value>(text)
            && let Some(nic) = record
                .spec
                .nics
                .iter()
                .find(|nic| netdev["id"] == crate::argv::netdev_id(&nic.name))
        {
            let devices = super::vhost::enable(&mut netdev, nic, record, |queue| (fd + i32::from(queue)).to_string());
            request.files.extend(devices.into_iter().map(|(_, device)| device));
            *text = netdev.to_string();
        } else if option == "-append" {
            // Free text, which may look like an option.
            arguments.next();
        } else if option == "-blockdev"
            && let Some(text) = arguments.next()
            && let Ok(mut node) = serde_json::from_str::<Value>(text)
            && let Some(file) = node_file(&node)
        {
            node["filename"] = format!("/dev/fdset/{fd}").into();
            *text = node.to_string();
            // For people who read the command line. Layers would make it too long.
            let path = file.0.to_string_lossy().replace(',', ",,");
            let label = FileKind::Layer.id_in(&file.0).map_or(path.as_str(), |_| "layer");
            fd_sets.extend(["-add-fd".to_owned(), format!("fd={fd},set={fd},opaque={label}")]);
            request.files.push(file);
        }
    }
    request.arguments.extend(fd_sets);
    request.sandbox = Some(policy);
}

/// Gives QEMU its own copy of the configuration of each Ceph pool, because it can read no file outside of its directory.
pub(super) fn share_ceph_configs(directory: &Path, images: &mut [ResolvedImage]) -> Result<(), MachineError> {
    for image in images {
        if let (Some(ceph), DiskLocation::Volume { pool, .. }) = (&mut image.ceph, &image.location) {
            let name = format!("ceph-{pool}.conf");
            let copied = std::fs::read(&ceph.config).and_then(|text| file::write_secret(&directory.join(&name), &text));
            copied.map_err(|error| QmpError::File(format!("{}: {error}", ceph.config.display())))?;
            ceph.config = name.into();
        }
    }
    Ok(())
}

/// Lets a confined QEMU open the IOMMU groups of its devices, and pin the guest's memory for them. The file of a group
/// disappears when the host gets the device back.
pub(super) fn grant_pci_devices(request: &mut SpawnRequest, record: &StartRecord) -> std::io::Result<()> {
    for device in record.placed.pci.values() {
        let policy = request.sandbox.get_or_insert_default();
        policy
            .allow(VFIO_CONTAINER, Access::Write)
            .allow(&device.group, Access::Write);
        std::os::unix::fs::chown(&device.group, request.owner.as_ref().map(|user| user.uid), None)?;
        request.locked_memory = Some((record.spec.memory_mb + PINNED_OVERHEAD_MB) << 20);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use plasmavmc_sandbox::{Sandbox, pool_fs};

    use super::*;

    #[test]
    fn qemu_may_be_installed_below_a_directory_that_counts_as_a_pool() {
        let share = tempfile::tempdir().unwrap();
        let share = share.path().canonicalize().unwrap();
        std::fs::create_dir_all(share.join("qemu/share/qemu")).unwrap();
        pool_fs::register(&share);
        let policy = base_policy(&share.join("qemu/bin/qemu-system-x86_64"));
        Sandbox::new(None, Some(&policy)).unwrap();
    }
}

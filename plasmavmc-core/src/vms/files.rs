//! What QEMU opens for a VM, and which hosts can open the same: disks, their backing images, CD-ROM images, and the
//! kernel for direct boot.
//!
//! Disks and their backing images must be in a pool that both hosts share: files with the same path on two hosts may
//! differ, and a clone with another backing image is a broken disk. For files that are only read during boot or
//! installation, a copy on each host is enough. Hosts report in their heartbeats which of these files they have.
//!
//! Must never: leave out something that QEMU refuses to start without.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use plasmavmc_types::{Disk, DiskLocation, Heartbeat, PoolName, VmId, VmSpec};

use crate::view::{ClusterView, VmView};

/// Something that QEMU opens for a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequiredFile<'a> {
    role: FileRole<'a>,
    location: FileLocation<'a>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileRole<'a> {
    Disk(&'a str),
    Base(&'a str),
    Cdrom(&'a str),
    Kernel,
    Initrd,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileLocation<'a> {
    Pool(&'a PoolName),
    /// A disk or a backing image that is a file on one host.
    HostLocal,
    /// A file that any host may have a copy of.
    HostPath(&'a Path),
}

/// Everything that QEMU opens for a VM.
fn required_files(spec: &VmSpec) -> impl Iterator<Item = RequiredFile<'_>> {
    let disks = spec.disks.iter().flat_map(|disk| {
        let name = disk.name.as_str();
        let bases = disk
            .backing
            .iter()
            .map(move |image| (FileRole::Base(name), &image.location));
        std::iter::once((FileRole::Disk(name), &disk.location)).chain(bases)
    });
    let cdroms = spec.cdroms.iter();
    let cdroms = cdroms.filter_map(|cdrom| Some((FileRole::Cdrom(cdrom.name.as_str()), cdrom.image.as_ref()?)));
    let boots = spec.direct_boot.iter().flat_map(|boot| {
        let initrd = boot.initrd.iter().map(|path| (FileRole::Initrd, path));
        let kernel = (!boot.is_built_in()).then_some((FileRole::Kernel, &boot.kernel));
        kernel.into_iter().chain(initrd)
    });
    let volumes_and_files = disks.chain(cdroms).map(|(role, location)| {
        let file_location = match (location, role) {
            (DiskLocation::Volume { pool, .. }, _) => FileLocation::Pool(pool),
            (DiskLocation::File { path }, FileRole::Cdrom(_)) => FileLocation::HostPath(path),
            (DiskLocation::File { .. }, _) => FileLocation::HostLocal,
        };
        RequiredFile {
            role,
            location: file_location,
        }
    });
    volumes_and_files.chain(boots.map(|(role, path)| RequiredFile {
        role,
        location: FileLocation::HostPath(path),
    }))
}

/// The files that another host must find at the same location as the VM's host. With replication, it has its own
/// replicas of the disks and copies of the cluster's images.
pub fn unreplicated_files(spec: &VmSpec, is_replicated: bool) -> impl Iterator<Item = RequiredFile<'_>> {
    let disk = |name: &str| spec.writable_disks().find(|disk| disk.name.as_str() == name);
    let is_copied = move |opened: &RequiredFile<'_>| match opened.role {
        FileRole::Disk(name) => disk(name).is_some(),
        FileRole::Base(name) => disk(name).is_some_and(|disk| disk.has_cluster_image()),
        FileRole::Cdrom(name) => {
            let mut drives = spec.cdroms.iter();
            drives.any(|drive| drive.name.as_str() == name && drive.iso.is_some())
        }
        FileRole::Kernel | FileRole::Initrd => false,
    };
    required_files(spec).filter(move |opened| !(is_replicated && is_copied(opened)))
}

impl RequiredFile<'_> {
    pub fn is_disk_in_pool(&self) -> bool {
        matches!((self.role, self.location), (FileRole::Disk(_), FileLocation::Pool(_)))
    }

    /// Whether the host of this heartbeat can open the same as the VM's current host. `shared` are the pools that the
    /// current host reports as shared; `None`: that host is permanently gone and cannot be asked.
    pub fn can_be_opened_by(&self, heartbeat: &Heartbeat, shared: Option<&[PoolName]>) -> bool {
        match self.location {
            FileLocation::Pool(pool) => {
                heartbeat.facts.shared_pools.contains(pool) && shared.is_none_or(|shared| shared.contains(pool))
            }
            FileLocation::HostLocal => false,
            FileLocation::HostPath(path) => heartbeat.facts.files.iter().any(|file| file == path),
        }
    }

    /// Whether hosts report this file only once a VM refers to it.
    pub fn is_probed(&self) -> bool {
        matches!(self.location, FileLocation::HostPath(_))
    }
}

impl fmt::Display for RequiredFile<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.role {
            FileRole::Disk(name) => write!(f, "its disk {name}"),
            FileRole::Base(name) => write!(f, "the base image of its disk {name}"),
            FileRole::Cdrom(name) => write!(f, "the image in its CD-ROM {name}"),
            FileRole::Kernel => f.write_str("its kernel"),
            FileRole::Initrd => f.write_str("its initrd"),
        }?;
        match self.location {
            FileLocation::HostPath(path) => write!(f, " ({})", path.display()),
            FileLocation::Pool(_) | FileLocation::HostLocal => Ok(()),
        }
    }
}

/// [`VmSpec::disk_locations`], each with the field that names it.
pub fn locations_by_field(spec: &VmSpec) -> impl Iterator<Item = (String, &DiskLocation)> {
    let disks = spec.disks.iter().enumerate().flat_map(|(index, disk)| {
        let backing = disk.backing.iter().enumerate();
        let backing =
            backing.map(move |(layer, image)| (format!("disks[{index}].backing[{layer}].location"), &image.location));
        std::iter::once((format!("disks[{index}].location"), &disk.location)).chain(backing)
    });
    let cdroms = spec.cdroms.iter().enumerate();
    let cdroms = cdroms.filter_map(|(index, cdrom)| Some((format!("cdroms[{index}].image"), cdrom.image.as_ref()?)));
    disks.chain(cdroms)
}

/// The VM that uses a file of a host as a writable disk.
pub fn vm_writing_to(view: &ClusterView, file: &Path) -> Option<VmId> {
    let writes_file =
        |disk: &Disk| !disk.read_only && matches!(&disk.location, DiskLocation::File { path } if path == file);
    let writes = |vm: &VmView| {
        let record = vm.record.as_ref().filter(|record| !record.value.is_deleted());
        record.is_some_and(|record| record.value.spec().disks.iter().any(writes_file))
    };
    view.vms.iter().find(|(_, vm)| writes(vm)).map(|(id, _)| *id)
}

/// The files that VMs name and that any host may have a copy of. Each host reports which of them it has.
pub fn probed_paths(view: &ClusterView) -> BTreeSet<PathBuf> {
    let opened = view.vm_records().flat_map(|record| required_files(record.spec()));
    let files = opened.filter_map(|opened| match opened.location {
        FileLocation::HostPath(path) => Some(path.to_owned()),
        FileLocation::Pool(_) | FileLocation::HostLocal => None,
    });
    files.collect()
}

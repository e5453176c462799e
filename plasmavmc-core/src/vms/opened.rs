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
pub struct Opened<'a> {
    what: What<'a>,
    lies: Lies<'a>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum What<'a> {
    Disk(&'a str),
    Base(&'a str),
    Cdrom(&'a str),
    Kernel,
    Initrd,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lies<'a> {
    In(&'a PoolName),
    /// A disk or a backing image that is a file on one host.
    OnOneHost,
    /// A file that any host may have a copy of.
    At(&'a Path),
}

/// Everything that QEMU opens for a VM.
fn opened(spec: &VmSpec) -> impl Iterator<Item = Opened<'_>> {
    let disks = spec.disks.iter().flat_map(|disk| {
        let name = disk.name.as_str();
        let bases = disk
            .backing
            .iter()
            .map(move |image| (What::Base(name), &image.location));
        std::iter::once((What::Disk(name), &disk.location)).chain(bases)
    });
    let cdroms = spec.cdroms.iter();
    let cdroms = cdroms.filter_map(|cdrom| Some((What::Cdrom(cdrom.name.as_str()), cdrom.image.as_ref()?)));
    let boots = spec.direct_boot.iter().flat_map(|boot| {
        let initrd = boot.initrd.iter().map(|path| (What::Initrd, path));
        std::iter::once((What::Kernel, &boot.kernel)).chain(initrd)
    });
    let volumes_and_files = disks.chain(cdroms).map(|(what, location)| {
        let lies = match (location, what) {
            (DiskLocation::Volume { pool, .. }, _) => Lies::In(pool),
            (DiskLocation::File { path }, What::Cdrom(_)) => Lies::At(path),
            (DiskLocation::File { .. }, _) => Lies::OnOneHost,
        };
        Opened { what, lies }
    });
    volumes_and_files.chain(boots.map(|(what, path)| Opened {
        what,
        lies: Lies::At(path),
    }))
}

/// What another host has to open in the same place as the VM's host. If the disks are replicated, it has its own copies
/// of them, and of the cluster's images.
pub fn opened_in_place(spec: &VmSpec, is_replicated: bool) -> impl Iterator<Item = Opened<'_>> {
    let disk = |name: &str| spec.written_disks().find(|disk| disk.name.as_str() == name);
    let is_copied = move |opened: &Opened<'_>| match opened.what {
        What::Disk(name) => disk(name).is_some(),
        What::Base(name) => disk(name).is_some_and(|disk| disk.has_cluster_image()),
        What::Cdrom(name) => {
            let mut drives = spec.cdroms.iter();
            drives.any(|drive| drive.name.as_str() == name && drive.iso.is_some())
        }
        What::Kernel | What::Initrd => false,
    };
    opened(spec).filter(move |opened| !(is_replicated && is_copied(opened)))
}

impl Opened<'_> {
    /// Whether the host of this heartbeat can open the same as the VM's current host. `shared` are the pools that the
    /// current host reports as shared; `None`: that host is permanently gone and cannot be asked.
    pub fn can_be_opened_by(&self, heartbeat: &Heartbeat, shared: Option<&[PoolName]>) -> bool {
        match self.lies {
            Lies::In(pool) => {
                heartbeat.facts.shared_pools.contains(pool) && shared.is_none_or(|shared| shared.contains(pool))
            }
            Lies::OnOneHost => false,
            Lies::At(path) => heartbeat.facts.files.iter().any(|file| file == path),
        }
    }

    /// Whether this is a file that hosts report only after a VM has named it.
    pub fn is_looked_for(&self) -> bool {
        matches!(self.lies, Lies::At(_))
    }
}

impl fmt::Display for Opened<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.what {
            What::Disk(name) => write!(f, "its disk {name}"),
            What::Base(name) => write!(f, "the base image of its disk {name}"),
            What::Cdrom(name) => write!(f, "the image in its CD-ROM {name}"),
            What::Kernel => f.write_str("its kernel"),
            What::Initrd => f.write_str("its initrd"),
        }?;
        match self.lies {
            Lies::At(path) => write!(f, " ({})", path.display()),
            Lies::In(_) | Lies::OnOneHost => Ok(()),
        }
    }
}

/// The VM that uses a file of a host as a writable disk.
pub fn writer_of(view: &ClusterView, file: &Path) -> Option<VmId> {
    let is_it = |disk: &Disk| !disk.read_only && matches!(&disk.location, DiskLocation::File { path } if path == file);
    let writes = |vm: &VmView| {
        let record = vm.record.as_ref().filter(|record| !record.value.is_deleted());
        record.is_some_and(|record| record.value.spec().disks.iter().any(is_it))
    };
    view.vms.iter().find(|(_, vm)| writes(vm)).map(|(id, _)| *id)
}

/// The files that VMs name and that any host may have a copy of. Each host reports which of them it has.
pub fn files(view: &ClusterView) -> BTreeSet<PathBuf> {
    let opened = view.vm_records().flat_map(|record| opened(record.spec()));
    let files = opened.filter_map(|opened| match opened.lies {
        Lies::At(path) => Some(path.to_owned()),
        Lies::In(_) | Lies::OnOneHost => None,
    });
    files.collect()
}

//! Volume ownership. The files in the pools say which volumes exist; this says which are still needed.
//!
//! Must never: release a volume that a VM refers to, or that is reserved for one.

use std::collections::BTreeSet;

use plasmavmc_types::{
    Disk, DiskLocation, HostId, Image, ImageDigest, OperationId, PoolName, ShortName, VmId, VmName, VmSpec, Volume,
};

use super::conditions::{self, CREATING_DISKS, KEPT_DISKS};
use crate::stored::{DroppedImage, Entry, KeptDisks, Key};
use crate::transaction::Transaction;
use crate::view::{ClusterView, Stored, VmView};

/// Who has a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeOwner<'a> {
    /// It is this disk of a VM, or will be once the VM has taken it over.
    Disk { vm: &'a VmName, disk: &'a ShortName },
    /// It is no disk: it holds the UEFI variables of this VM.
    UefiVars(&'a VmName),
    /// The VM is being deleted, and its host may still remove the volume.
    Deleting(&'a VmName),
    /// It was a disk of this VM, and was removed from it.
    Detached(&'a VmName),
    /// Its VM was deleted, and its disks were kept.
    Kept(&'a KeptDisks),
    /// The cluster does not know the VM that it was created for.
    Unknown,
}

/// Who has the volume that was created for this VM.
pub fn owner_of<'a>(view: &'a ClusterView, volume: &Volume, created_for: VmId) -> VolumeOwner<'a> {
    let location = DiskLocation::Volume {
        pool: volume.pool.clone(),
        volume: volume.volume.clone(),
    };
    let creator = view.vms.get(&created_for).and_then(|vm| vm.record.as_ref());
    if let Some(record) = creator {
        let vm = &record.value.spec().name;
        let mut moving = view.vms[&created_for]
            .disk_move()
            .into_iter()
            .flat_map(|record| &record.sources);
        let moving = moving.find(|disk| disk.location == location).map(|disk| &disk.name);
        return match device_using_image(record.value.spec(), &location).or(moving) {
            _ if record.value.is_deleted() => VolumeOwner::Deleting(vm),
            _ if volume.is_uefi_vars() => VolumeOwner::UefiVars(vm),
            Some(disk) => VolumeOwner::Disk { vm, disk },
            None => VolumeOwner::Detached(vm),
        };
    }
    let takes_over = |new_owner: &'a VmView| {
        let record = new_owner.record.as_ref().filter(|record| !record.value.is_deleted())?;
        // Once it has the volume, the file has its id. What is left under the old one is a replica.
        if new_owner
            .status
            .as_ref()
            .is_some_and(|status| status.value.volumes.contains(volume))
        {
            return None;
        }
        let spec = record.value.spec();
        let mut disks = spec.disks.iter();
        let disk = disks.find(|disk| disk.kept_from == Some(created_for) && disk.location == location)?;
        Some(VolumeOwner::Disk {
            vm: &spec.name,
            disk: &disk.name,
        })
    };
    let kept = view.kept_disks.get(&created_for);
    let kept = kept.map_or(VolumeOwner::Unknown, |kept| VolumeOwner::Kept(&kept.value));
    view.vms.values().find_map(takes_over).unwrap_or(kept)
}

/// The host that has the kept volume which this disk asks for. Another one may have an older replica of it. `None`: any
/// host may try.
pub fn kept_volume_host(view: &ClusterView, disk: &Disk) -> Option<HostId> {
    let host = view.kept_disks.get(&disk.kept_from?)?.value.host?;
    view.hosts.get(&host)?.record.as_ref().map(|_| host)
}

/// Whether a deletion keeps the VM's disks without being asked to: it has taken over kept disks while it was off, or may
/// be doing so now. Until it is started, deleting it only undoes a mistake, and must not cost their data.
pub fn must_keep_disks(vm: &VmView) -> bool {
    let has = |name: &str| vm.status.as_ref().is_some_and(|it| conditions::has(&it.value, name));
    has(KEPT_DISKS) || (has(CREATING_DISKS) && vm.awaited_kept_disks().next().is_some())
}

/// Whether a VM is gone for good: no record of it is left, and no other VM has yet to take over one of its disks.
fn is_vm_gone(view: &ClusterView, vm: VmId) -> bool {
    !view.vm_records().any(|record| {
        let status = view.vms.get(&record.id()).and_then(|it| it.status.as_ref());
        let is_taken = |volume: Volume| status.is_some_and(|status| status.value.volumes.contains(&volume));
        let mut disks = record.spec().disks.iter();
        record.id() == vm || disks.any(|disk| disk.kept_from == Some(vm) && !disk.own_volume().is_some_and(is_taken))
    })
}

/// Whether the other files of a VM in a pool may go with this volume, if it is the VM's last one there. The firmware
/// state of a first disk that is kept in another pool may be among them, so then only the UEFI variables take them along.
pub fn may_remove_rest(view: &ClusterView, vm: VmId, volume: &Volume) -> bool {
    let firmware = view.kept_disks.get(&vm).and_then(|kept| kept.value.firmware.as_ref());
    is_vm_gone(view, vm) && (volume.is_uefi_vars() || firmware.is_none_or(|(first, _)| first.pool == volume.pool))
}

/// The files of dropped images that no VM names.
pub fn unused_images(view: &ClusterView) -> BTreeSet<ShortName> {
    if view.dropped_images.is_empty() {
        return BTreeSet::new();
    }
    let locations = view.vm_records().flat_map(|record| record.spec().disk_locations());
    let mut used: BTreeSet<ShortName> = locations
        .filter_map(|location| match location {
            DiskLocation::Volume { volume, .. } => Some(volume.clone()),
            DiskLocation::File { .. } => None,
        })
        .collect();
    // The same image may have been pulled under another name at the moment at which it was dropped.
    used.extend(view.images.values().map(|image| image.value.digest.volume_name()));
    let is_open = |id| {
        view.operations
            .get(&id)
            .is_some_and(|operation| !operation.value.is_finished())
    };
    let dropped = view
        .dropped_images
        .iter()
        .filter(|(_, dropped)| !dropped.value.unless_added_by.is_some_and(is_open));
    let dropped = dropped.map(|(digest, _)| digest.volume_name());
    dropped.filter(|volume| !used.contains(volume)).collect()
}

/// The names of the raw volumes' files in a pool. Their guests decide what these begin with, so they have no header.
pub fn raw_volume_files(view: &ClusterView, pool: &PoolName) -> BTreeSet<String> {
    let of_vms = view.vm_records().map(|record| (record.id(), record.raw_volumes()));
    let kept = view.kept_disks.iter();
    let kept = kept.map(|(vm, kept)| (*vm, kept.value.raw_volumes.clone()));
    let mut files = BTreeSet::new();
    for (vm, volumes) in of_vms.chain(kept) {
        let in_pool = volumes.iter().filter(|volume| volume.pool == *pool);
        files.extend(in_pool.map(|volume| volume.file_name(vm)));
    }
    files
}

/// The disk or CD-ROM drive of a VM for which QEMU opens this image.
fn device_using_image<'a>(spec: &'a VmSpec, image: &DiskLocation) -> Option<&'a ShortName> {
    let disk = spec
        .disks
        .iter()
        .find(|disk| disk.location == *image || disk.backing.iter().any(|base| base.location == *image));
    let cdrom = || spec.cdroms.iter().find(|cdrom| cdrom.image.as_ref() == Some(image));
    disk.map(|disk| &disk.name).or_else(|| cdrom().map(|cdrom| &cdrom.name))
}

/// Lets the hosts remove an image's file, unless another image is the same file.
pub fn drop_image(view: &ClusterView, write: Transaction, image: &Image, now_ms: u64) -> Transaction {
    let is_same = |other: &Stored<Image>| other.value.digest == image.digest && other.value.name != image.name;
    if view.images.values().any(is_same) {
        return write;
    }
    let key = Key::DroppedImage(image.digest);
    let dropped = DroppedImage {
        at_ms: now_ms,
        unless_added_by: None,
    };
    write
        .expect_unchanged(key, view.dropped_images.get(&image.digest))
        .put(Entry::DroppedImage(image.digest, dropped))
}

/// Records a file before it gets its name in a pool, so that it is removed if the operation never stores its image.
pub fn record_pending_image(view: &ClusterView, digest: ImageDigest, by: OperationId, now_ms: u64) -> Transaction {
    if view.images.values().any(|image| image.value.digest == digest) {
        return Transaction::new();
    }
    let dropped = DroppedImage {
        at_ms: now_ms,
        unless_added_by: Some(by),
    };
    Transaction::new()
        .expect_unchanged(Key::DroppedImage(digest), view.dropped_images.get(&digest))
        .put(Entry::DroppedImage(digest, dropped))
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{BackingImage, Cdrom, Disk, DiskFormat, ImageDigest, VmSpecFields};

    use super::*;
    use crate::samples::{Cluster, image, vm_id};
    use crate::stored::{DroppedImage, Entry};

    fn root() -> Disk {
        let location = DiskLocation::Volume {
            pool: PoolName::new("default").unwrap(),
            volume: ShortName::new("root").unwrap(),
        };
        Disk::new(ShortName::new("disk0").unwrap(), location, 8)
    }

    /// Checks who has the volume `root` that was created for the first VM.
    #[track_caller]
    fn check(cluster: &Cluster, expected: &str) {
        let owner = owner_of(&cluster.view, &root().own_volume().unwrap(), vm_id(1));
        let found = match owner {
            VolumeOwner::Disk { vm, disk } => format!("{disk} of {vm}"),
            VolumeOwner::UefiVars(vm) => format!("UEFI variables of {vm}"),
            VolumeOwner::Deleting(vm) => format!("leaves with {vm}"),
            VolumeOwner::Detached(vm) => format!("removed from {vm}"),
            VolumeOwner::Kept(kept) => format!("kept of {}", kept.vm_name),
            VolumeOwner::Unknown => "unknown".to_owned(),
        };
        assert_eq!(found, expected);
    }

    #[test]
    fn a_volume_is_free_only_if_no_vm_names_it() {
        let with_root = |fields: &mut VmSpecFields| fields.disks = vec![root()];
        let cluster = Cluster::with_hosts(1).with_custom_vm(1, with_root);
        check(&cluster, "disk0 of vm1");
        let reads_it = |fields: &mut VmSpecFields| {
            fields.disks = vec![Disk {
                read_only: true,
                ..root()
            }];
        };
        check(&Cluster::with_hosts(1).with_custom_vm(1, reads_it), "disk0 of vm1");
        check(&cluster.with_deleted_vm(1), "leaves with vm1");
        check(&Cluster::with_hosts(1).with_vm(1), "removed from vm1");

        // Another VM with a volume of the same name has a file of its own.
        let mut gone = Cluster::with_hosts(1).with_custom_vm(2, with_root);
        check(&gone, "unknown");
        let kept = KeptDisks {
            raw_volumes: std::collections::BTreeSet::new(),
            firmware: None,
            firmware_pools: Vec::new(),
            vm_name: VmName::new("vm1").unwrap(),
            at_ms: 1,
            options: String::new(),
            host: None,
        };
        gone.view.put(Entry::KeptDisks(vm_id(1), kept), 1);
        check(&gone, "kept of vm1");
        assert!(is_vm_gone(&gone.view, vm_id(1)) && !is_vm_gone(&gone.view, vm_id(2)));
        let new_owner = gone.with_custom_vm(3, |fields| {
            fields.disks = vec![Disk {
                kept_from: Some(vm_id(1)),
                ..root()
            }];
        });
        check(&new_owner, "disk0 of vm3");
        assert!(!is_vm_gone(&new_owner.view, vm_id(1)));
        let taken = new_owner.clone().with_placement(3, 1).with_vm_status(3, |fields| {
            fields.volumes = root().own_volume().into_iter().collect();
        });
        assert!(is_vm_gone(&taken.view, vm_id(1)));
        check(
            &new_owner.change_vm(3, |record| record.delete().unwrap()),
            "kept of vm1",
        );
    }

    #[test]
    fn a_volume_in_another_pool_does_not_take_the_firmware_state_of_the_first_disk_along() {
        let mut cluster = Cluster::with_hosts(1).with_kept_disks(1, crate::samples::host_id(1));
        let may_remove = |cluster: &Cluster, pool: &str, volume: &str| {
            let (pool, volume) = (PoolName::new(pool).unwrap(), ShortName::new(volume).unwrap());
            may_remove_rest(&cluster.view, vm_id(1), &Volume { pool, volume })
        };
        assert!(may_remove(&cluster, "other", "data"));
        let kept = cluster.view.kept_disks.get_mut(&vm_id(1)).unwrap();
        kept.value.firmware = Some((
            root().own_volume().unwrap(),
            [plasmavmc_types::FirmwarePart::Tpm].into(),
        ));
        assert!(!may_remove(&cluster, "other", "data"));
        assert!(may_remove(&cluster, "other", "uefi-vars") && may_remove(&cluster, "default", "root"));
    }

    #[test]
    fn a_dropped_image_is_unused_unless_a_vm_or_another_image_has_its_file() {
        let digest = |number| ImageDigest::new([number; 32]);
        let file = |number| DiskLocation::Volume {
            pool: PoolName::new("default").unwrap(),
            volume: digest(number).volume_name(),
        };
        let mut cluster = Cluster::with_hosts(1).with_custom_vm(1, |fields| {
            let base = BackingImage {
                location: file(1),
                format: DiskFormat::Qcow2,
            };
            fields.disks = vec![Disk {
                backing: vec![base],
                ..root()
            }];
            fields.cdroms = vec![Cdrom {
                image: Some(file(2)),
                ..Cdrom::empty(ShortName::new("cd0").unwrap())
            }];
        });
        let pulled_again = image();
        for dropped in [digest(1), digest(2), digest(3), pulled_again.digest] {
            let note = DroppedImage {
                at_ms: 1,
                unless_added_by: None,
            };
            cluster.view.put(Entry::DroppedImage(dropped, note), 1);
        }
        cluster.view.put(pulled_again.into(), 1);
        assert_eq!(unused_images(&cluster.view), BTreeSet::from([digest(3).volume_name()]));
        cluster.view.vms.clear();
        assert_eq!(unused_images(&cluster.view).len(), 3);
    }

    #[test]
    fn only_raw_volumes_of_this_pool_count_as_files_without_a_header() {
        let files = |format, pool: &str| {
            let cluster = Cluster::with_hosts(1).with_custom_vm(1, |fields| {
                fields.disks = vec![Disk { format, ..root() }];
            });
            raw_volume_files(&cluster.view, &PoolName::new(pool).unwrap())
        };
        let file = root().own_volume().unwrap().file_name(vm_id(1));
        assert_eq!(files(DiskFormat::Raw, "default"), BTreeSet::from([file]));
        assert!(files(DiskFormat::Raw, "other").is_empty());
        assert!(files(DiskFormat::Qcow2, "default").is_empty());
    }
}

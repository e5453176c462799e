//! Restrictions for users who are limited to the VMs with one label.

use plasmavmc_types::{Disk, DiskLocation, Image, ImageDigest, ShortName, VmId, VmName, VmSpec};

use crate::access::scope::Scope;
use crate::admission::AdmissionError;
use crate::operations::workflow::{check_not_planned, planned_vms};
use crate::view::ClusterView;
use crate::vms::lifecycle::Rejection;

/// Refuses a VM that the user would not see, the images of others, and what has no known owner: files in pools, and disks
/// of deleted VMs.
pub fn check_scope(
    scope: &Scope,
    view: &ClusterView,
    requested: &VmSpec,
    before: Option<&VmSpec>,
) -> Result<(), AdmissionError> {
    let Scope::Limited { key, value, .. } = scope else {
        return Ok(());
    };
    if !scope.contains(requested) {
        let problem = format!("must be {value}: you are limited to VMs with this label");
        return Err(AdmissionError::field(format!("labels.{key}"), problem));
    }
    let existing = before.map(pool_files).unwrap_or_default();
    for file in pool_files(requested) {
        if !existing.contains(&file) {
            check_pool_file(scope, view, file)?;
        }
    }
    let had = before.map_or(&[][..], |before| before.disks.as_slice());
    let mut kept = requested.disks.iter().filter(|disk| disk.kept_from.is_some());
    let was_attached = |disk: &Disk| {
        let mut had = had.iter();
        had.any(|had| (had.kept_from, &had.location) == (disk.kept_from, &disk.location))
    };
    match kept.all(was_attached) {
        true => Ok(()),
        false => Err(Rejection::needs_all_vm_access("attach the disks of a deleted VM").into()),
    }
}

/// Judges the file itself, however the request has named it: the digest of an image is no secret.
fn check_pool_file(scope: &Scope, view: &ClusterView, file: &DiskLocation) -> Result<(), Rejection> {
    let Some(name) = image_file_name(file) else {
        return Err(Rejection::needs_all_vm_access(
            "attach a pool file that is not a cluster image",
        ));
    };
    let mut images = view.images.values().map(|image| &image.value);
    if images.any(|image| may_use_image(scope, image) && image.digest.volume_name() == *name) {
        return Ok(());
    }
    // The image may have been deleted or replaced since one of the user's VMs got it.
    let own_vms = view.vm_records().filter(|record| scope.contains(record.spec()));
    let mut own_files = own_vms.flat_map(|record| pool_files(record.spec()));
    if own_files.any(|own| image_file_name(own) == Some(name)) {
        return Ok(());
    }
    Err(Rejection::needs_all_vm_access(
        "attach an image that was deleted, or that belongs to another user",
    ))
}

fn may_use_image(scope: &Scope, image: &Image) -> bool {
    match image.owner {
        Some(_) => image.owner == scope.label(),
        // The temporary image of a clone is a disk of the source VM.
        None => !image.name.is_temporary(),
    }
}

/// The name that the file has in every pool, if it is that of an image.
fn image_file_name(file: &DiskLocation) -> Option<&ShortName> {
    match file {
        DiskLocation::Volume { volume, .. } if volume.as_str().starts_with(ImageDigest::VOLUME_PREFIX) => Some(volume),
        _ => None,
    }
}

/// The files in pools that a VM reads, and that are not its own. Kernels and other files of a host need an admin anyway.
fn pool_files(spec: &VmSpec) -> Vec<&DiskLocation> {
    let read = spec
        .disks
        .iter()
        .filter(|disk| disk.read_only)
        .map(|disk| &disk.location);
    let backing = spec
        .disks
        .iter()
        .flat_map(|disk| &disk.backing)
        .map(|image| &image.location);
    let discs = spec.cdroms.iter().filter_map(|drive| drive.image.as_ref());
    let is_in_pool = |file: &&DiskLocation| matches!(file, DiskLocation::Volume { .. });
    read.chain(backing).chain(discs).filter(is_in_pool).collect()
}

/// Refuses a name that another VM has. Only those who see that VM are told to change or delete it.
pub fn check_name_free(scope: &Scope, view: &ClusterView, vm: VmId, name: &VmName) -> Result<(), AdmissionError> {
    match view.names.get(name).filter(|owner| owner.value != vm) {
        None if planned_vms(view).any(|(other, planned, _)| other != vm && planned == name.as_str()) => {
            check_not_planned(scope, view, name.as_str())?;
            Err(Rejection::name_taken_by_hidden_vm(name.to_string()).into())
        }
        None => Ok(()),
        Some(owner) if scope.can_see_vm(view, owner.value) => Err(Rejection::name_taken(name.to_string()).into()),
        Some(_) => Err(Rejection::name_taken_by_hidden_vm(name.to_string()).into()),
    }
}

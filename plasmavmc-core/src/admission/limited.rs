//! Restrictions for users who are limited to the VMs with one label.

use plasmavmc_types::{Disk, DiskLocation, ImageDigest, VmId, VmName, VmSpec};

use crate::access::scope::Scope;
use crate::admission::AdmissionError;
use crate::operations::workflow::{check_not_planned, planned_vms};
use crate::view::ClusterView;
use crate::vms::lifecycle::Rejection;

/// Refuses a VM that the user would not see, and what has no known owner: files in pools, and disks of deleted VMs.
pub fn check_scope(scope: &Scope, requested: &VmSpec, before: Option<&VmSpec>) -> Result<(), AdmissionError> {
    let Scope::Limited { key, value, .. } = scope else {
        return Ok(());
    };
    if !scope.contains(requested) {
        let problem = format!("must be {value}: you are limited to VMs with this label");
        return Err(AdmissionError::field(format!("labels.{key}"), problem));
    }
    let existing = before.map(pool_files).unwrap_or_default();
    if pool_files(requested).iter().any(|file| !existing.contains(file)) {
        return Err(Rejection::needs_all_vm_access("attach a pool file that is not a cluster image").into());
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

/// The files that a VM reads and that somebody has put into a pool by hand.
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
    let is_by_hand = |file: &&DiskLocation| match file {
        DiskLocation::Volume { volume, .. } => !volume.as_str().starts_with(ImageDigest::VOLUME_PREFIX),
        DiskLocation::File { .. } => false,
    };
    read.chain(backing).chain(discs).filter(is_by_hand).collect()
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

//! Which changes an existing disk allows.

use std::collections::BTreeSet;

use plasmavmc_types::{Disk, VmId, VmSpec, Volume};

use super::AdmissionError;
use crate::view::ClusterView;

/// Rejects a spec that is incompatible with the VM's existing disks.
pub fn check_existing_disks(view: &ClusterView, id: VmId, spec: &VmSpec) -> Result<(), AdmissionError> {
    let Some((old, created)) = existing_disks(view, id) else {
        return Ok(());
    };
    check_not_shrunk(old, spec, created)?;
    check_same_format(old, spec, created)?;

    check_same_image(old, spec, created)
}

fn existing_disks(view: &ClusterView, id: VmId) -> Option<(&VmSpec, &BTreeSet<Volume>)> {
    Some((
        view.vm_record(id)?.spec(),
        &view.vms.get(&id)?.status.as_ref()?.value.volumes,
    ))
}

/// Shrinking a volume destroys what the guest has at its end. One that was not created yet can have any size, and the
/// size of other files is not ours to change: the specification only has to state it.
fn check_not_shrunk(old: &VmSpec, new: &VmSpec, created: &BTreeSet<Volume>) -> Result<(), AdmissionError> {
    for (index, disk) in new.disks.iter().enumerate() {
        // Also while the disk is read-only: it may become writable again.
        if !created.iter().any(|volume| volume.matches_location(&disk.location)) {
            continue;
        }
        let existing = old.disks.iter().find(|existing| existing.location == disk.location);
        if let Some(existing) = existing.filter(|existing| existing.size_mb > disk.size_mb) {
            let problem = format!(
                "is {}, but disk {} is already {} MiB: disks cannot shrink",
                disk.size_mb, existing.name, existing.size_mb
            );
            return Err(AdmissionError::field(format!("disks[{index}].size_mb"), problem));
        }
    }
    Ok(())
}

/// The guest would find an empty disk.
pub fn check_same_pool(view: &ClusterView, id: VmId, new: &VmSpec) -> Result<(), AdmissionError> {
    let Some((old, created)) = existing_disks(view, id) else {
        return Ok(());
    };
    let is_moved = |disk: &Disk| {
        let from = old
            .disks
            .iter()
            .find(|existing| existing.name == disk.name)
            .and_then(Disk::own_volume);
        from.zip(disk.own_volume())
            .is_some_and(|(from, to)| from.volume == to.volume && created.contains(&from) && !created.contains(&to))
    };
    let problem = "has its data in another pool: specify that pool, or move the disk first (move-disk)";
    new.disks.iter().position(is_moved).map_or(Ok(()), |index| {
        Err(AdmissionError::field(format!("disks[{index}]"), problem))
    })
}

fn check_same_format(old: &VmSpec, new: &VmSpec, created: &BTreeSet<Volume>) -> Result<(), AdmissionError> {
    let is_changed = |disk: &Disk| {
        let existing = old.disks.iter().find(|existing| existing.location == disk.location);
        created.iter().any(|volume| volume.matches_location(&disk.location))
            && existing.is_some_and(|existing| existing.format != disk.format)
    };
    match new.disks.iter().position(is_changed) {
        None => Ok(()),
        Some(index) => Err(AdmissionError::field(
            format!("disks[{index}].format"),
            "cannot be changed for an existing volume",
        )),
    }
}

/// A disk that exists has the content of the image that it was made from. With another one, the VM would not start.
fn check_same_image(old: &VmSpec, new: &VmSpec, created: &BTreeSet<Volume>) -> Result<(), AdmissionError> {
    for (index, disk) in new.disks.iter().enumerate() {
        let is_created = disk.own_volume().is_some_and(|volume| created.contains(&volume));
        let existing = old.disks.iter().find(|existing| existing.location == disk.location);
        let is_other = |existing: &&Disk| existing.image != disk.image && existing.backing != disk.backing;
        let Some(existing) = existing.filter(|existing| is_created && is_other(existing)) else {
            continue;
        };
        let name = |disk: &Disk| disk.image.as_ref().map_or("none".to_owned(), ToString::to_string);
        let problem = format!(
            "is {}, but disk {} was already created from {}: add a new disk with a different volume instead",
            name(disk),
            existing.name,
            name(existing)
        );
        return Err(AdmissionError::field(format!("disks[{index}].image"), problem));
    }
    Ok(())
}

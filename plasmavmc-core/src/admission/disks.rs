//! Which changes an existing disk allows.

use std::collections::BTreeSet;

use plasmavmc_types::{Disk, VmId, VmSpec, Volume};

use super::AdmissionError;
use crate::view::ClusterView;

/// Refuses a specification that disks which exist cannot meet as they are.
pub fn refuse_other_content(view: &ClusterView, id: VmId, spec: &VmSpec) -> Result<(), AdmissionError> {
    let Some((vm, record)) = view.vms.get(&id).and_then(|vm| Some((vm, vm.record.as_ref()?))) else {
        return Ok(());
    };
    let made = vm.status.as_ref().map(|status| &status.value.volumes);
    let none = BTreeSet::new();
    let (old, made) = (record.value.spec(), made.unwrap_or(&none));
    refuse_shrunk(old, spec, made)?;
    refuse_other_format(old, spec, made)?;
    refuse_other_image(old, spec, made)
}

/// Shrinking a volume destroys what the guest has at its end. One that was not created yet can have any size, and the
/// size of other files is not ours to change: the specification only has to state it.
fn refuse_shrunk(old: &VmSpec, new: &VmSpec, made: &BTreeSet<Volume>) -> Result<(), AdmissionError> {
    for (index, disk) in new.disks.iter().enumerate() {
        // Also while the disk is read-only: it may become writable again.
        if !made.iter().any(|volume| volume.is_at(&disk.location)) {
            continue;
        }
        let known = old.disks.iter().find(|known| known.location == disk.location);
        if let Some(known) = known.filter(|known| known.size_mb > disk.size_mb) {
            return Err(AdmissionError::Field {
                field: format!("disks[{index}].size_mb"),
                problem: format!(
                    "is {}, but disk {} is already {} MiB: disks cannot shrink",
                    disk.size_mb, known.name, known.size_mb
                ),
            });
        }
    }
    Ok(())
}

fn refuse_other_format(old: &VmSpec, new: &VmSpec, made: &BTreeSet<Volume>) -> Result<(), AdmissionError> {
    let is_changed = |disk: &Disk| {
        let known = old.disks.iter().find(|known| known.location == disk.location);
        made.iter().any(|volume| volume.is_at(&disk.location)) && known.is_some_and(|known| known.format != disk.format)
    };
    match new.disks.iter().position(is_changed) {
        None => Ok(()),
        Some(index) => Err(AdmissionError::Field {
            field: format!("disks[{index}].format"),
            problem: "cannot be changed for an existing volume".to_owned(),
        }),
    }
}

/// A disk that exists has the content of the image that it was made from. With another one, the VM would not start.
fn refuse_other_image(old: &VmSpec, new: &VmSpec, made: &BTreeSet<Volume>) -> Result<(), AdmissionError> {
    for (index, disk) in new.disks.iter().enumerate() {
        let is_made = disk.own_volume().is_some_and(|volume| made.contains(&volume));
        let known = old.disks.iter().find(|known| known.location == disk.location);
        let is_other = |known: &&Disk| known.image != disk.image && known.backing != disk.backing;
        let Some(known) = known.filter(|known| is_made && is_other(known)) else {
            continue;
        };
        let name = |disk: &Disk| disk.image.as_ref().map_or("none".to_owned(), ToString::to_string);
        return Err(AdmissionError::Field {
            field: format!("disks[{index}].image"),
            problem: format!(
                "is {}, but disk {} was already created from {}: add a new disk with a different \
                 volume instead",
                name(disk),
                known.name,
                name(known)
            ),
        });
    }
    Ok(())
}

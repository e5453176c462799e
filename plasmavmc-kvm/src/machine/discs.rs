//! Changes the disc in a CD-ROM drive while the guest executes. The record says that the drive is empty until QEMU has
//! the new disc, so that a later server begins again after a crash.

use plasmavmc_types::Cdrom;
use serde_json::json;

use super::devices::{RecordEditor, no_such_device};
use super::error::MachineError;
use crate::argv::{ResolvedImage, cdrom_medium_nodes, disk_device_id, disk_node, file_node};
use crate::qmp::Qmp;

/// Puts the disc of `cdrom` into the drive of that name, or leaves it empty.
pub async fn change_disc(
    qmp: &Qmp,
    editor: &mut RecordEditor,
    cdrom: Cdrom,
    images: Vec<ResolvedImage>,
) -> Result<(), MachineError> {
    let drives = &editor.record.spec.cdroms;
    if !drives.iter().any(|existing| existing.name == cdrom.name) {
        return Err(no_such_device("CD-ROM drive", &cdrom.name));
    }
    let drive = disk_device_id(&cdrom.name);
    // A guest that has mounted the disc locks the drive. It only reads the disc, so it loses no data.
    let open = json!({ "id": drive, "force": true });
    qmp.execute("blockdev-open-tray", open).await?;
    qmp.execute_io("blockdev-remove-medium", json!({ "id": drive })).await?;
    for node in [disk_node(&cdrom.name), file_node(&cdrom.name)] {
        // QEMU refuses this if the drive was empty, which is fine.
        let _ = qmp.execute_io("blockdev-del", json!({ "node-name": node })).await;
    }
    qmp.release_files().await?;
    record_cdrom(editor, &Cdrom::empty(cdrom.name.clone()))?;
    if cdrom.image.is_some() {
        editor.record.placed.images.extend(images);
        for node in cdrom_medium_nodes(&cdrom, &editor.record.placed)? {
            qmp.add_block_node(node).await?;
        }
        let disc = json!({ "id": drive, "node-name": disk_node(&cdrom.name) });
        qmp.execute_io("blockdev-insert-medium", disc).await?;
        record_cdrom(editor, &cdrom)?;
    }
    qmp.execute("blockdev-close-tray", json!({ "id": drive })).await?;
    Ok(())
}

fn record_cdrom(editor: &mut RecordEditor, drive: &Cdrom) -> Result<(), MachineError> {
    editor.update_spec(|fields| {
        for existing in fields.cdroms.iter_mut().filter(|existing| existing.name == drive.name) {
            existing.clone_from(drive);
        }
    })
}

//! Changes the disc in a CD-ROM drive while the guest executes. The record says that the drive is empty until QEMU has
//! the new disc, so that a later server begins again after a crash.

use plasmavmc_types::Cdrom;
use serde_json::json;

use super::context::MachineContext;
use super::devices::RecordEditor;
use super::error::MachineError;
use super::{MachineAction, timeouts};
use crate::argv::{ResolvedImage, disk_device_id, disk_node, file_node, medium_nodes};

/// Puts the disc of `cdrom` into the drive of that name, or leaves it empty.
pub async fn change(
    context: &MachineContext,
    editor: &mut RecordEditor,
    cdrom: Cdrom,
    images: Vec<ResolvedImage>,
) -> Result<(), MachineError> {
    let qmp = context.qmp(MachineAction::Devices)?;
    if !editor
        .record
        .spec
        .cdroms
        .iter()
        .any(|existing| existing.name == cdrom.name)
    {
        return Err(MachineError::NoSuchDevice {
            kind: "CD-ROM drive",
            name: cdrom.name.to_string(),
        });
    }
    let drive = disk_device_id(&cdrom.name);
    // A guest that has mounted the disc locks the drive. It only reads the disc, so it loses no data.
    let open = json!({ "id": drive, "force": true });
    qmp.execute_raw("blockdev-open-tray", open, timeouts::COMMAND).await?;
    qmp.execute_raw("blockdev-remove-medium", json!({ "id": drive }), timeouts::DISK_COMMAND)
        .await?;
    for node in [disk_node(&cdrom.name), file_node(&cdrom.name)] {
        // QEMU refuses this if the drive was empty, which is fine.
        let _ = qmp
            .execute_raw("blockdev-del", json!({ "node-name": node }), timeouts::DISK_COMMAND)
            .await;
    }
    record_drive(editor, &Cdrom::empty(cdrom.name.clone()))?;
    if cdrom.image.is_some() {
        editor.record.placed.images.extend(images);
        for node in medium_nodes(&cdrom, &editor.record.placed)? {
            qmp.execute_raw("blockdev-add", node, timeouts::DISK_COMMAND).await?;
        }
        let disc = json!({ "id": drive, "node-name": disk_node(&cdrom.name) });
        qmp.execute_raw("blockdev-insert-medium", disc, timeouts::DISK_COMMAND)
            .await?;
        record_drive(editor, &cdrom)?;
    }
    qmp.execute_raw("blockdev-close-tray", json!({ "id": drive }), timeouts::COMMAND)
        .await?;
    Ok(())
}

fn record_drive(editor: &mut RecordEditor, drive: &Cdrom) -> Result<(), MachineError> {
    editor.edit(|fields| {
        for existing in fields.cdroms.iter_mut().filter(|existing| existing.name == drive.name) {
            existing.clone_from(drive);
        }
    })?;
    editor.write()
}

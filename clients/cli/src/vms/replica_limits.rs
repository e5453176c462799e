//! What a user should know when a VM gets a replica, or a replicated VM changes.

use plasmavmc_proto::api::{Disk, DiskBus, DiskDiscard, Firmware, GuestOs, VmSpec};

use crate::context::Context;

/// Prints the limits that apply to `new`, and did not apply to `old`.
pub(super) fn print_new(context: &Context, old: Option<&VmSpec>, new: Option<&VmSpec>) {
    let known = old.map(limits).unwrap_or_default();
    for note in new.map(limits).unwrap_or_default() {
        if !known.contains(&note) {
            context.print_note(&note);
        }
    }
}

fn limits(spec: &VmSpec) -> Vec<String> {
    let mut notes = Vec::new();
    if spec.replicas > 1 {
        notes.extend(trim_note(spec));
        notes.extend(firmware_note(spec).map(str::to_owned));
    }
    notes
}

fn firmware_note(spec: &VmSpec) -> Option<&'static str> {
    if spec.tpm {
        return Some(
            "a failover can lose the last changes to the TPM and the UEFI variables, although it keeps later disk \
             writes: keep the recovery keys of encrypted disks outside the VM",
        );
    }
    (spec.firmware() != Firmware::Bios)
        .then_some("a failover can lose the last changes to the UEFI variables, such as a new boot entry")
}

fn trim_note(spec: &VmSpec) -> Option<String> {
    const LIMIT: &str = "with a replica, space that the guest frees (TRIM) does not return to the pools";
    let is_trimmed = |disk: &&Disk| !disk.read_only && disk.discard() != DiskDiscard::Ignore;
    let mut disks = spec.disks.iter().filter(is_trimmed);
    if spec.os() == GuestOs::Windows {
        return disks.next().map(|_| LIMIT.to_owned());
    }
    let disk = disks.find(|disk| disk.bus() != DiskBus::VirtioScsi)?;
    Some(format!(
        "{LIMIT}; for Linux, it does after \"plasmavmc vm update {} --set 'disks[{}].bus=virtio_scsi'\" and a restart",
        spec.name, disk.name
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replicated(bus: DiskBus) -> VmSpec {
        let disk = Disk {
            name: "root".to_owned(),
            bus: bus.into(),
            ..Disk::default()
        };
        VmSpec {
            name: "db".to_owned(),
            disks: vec![disk],
            replicas: 2,
            ..VmSpec::default()
        }
    }

    #[test]
    fn the_user_is_told_that_firmware_state_follows_with_a_delay() {
        let mut spec = replicated(DiskBus::VirtioScsi);
        spec.set_firmware(Firmware::Uefi);
        assert!(limits(&spec)[0].contains("changes to the UEFI variables"));
        spec.tpm = true;
        assert!(limits(&spec)[0].contains("keep the recovery keys"));
        spec.replicas = 1;
        assert!(limits(&spec).is_empty());
    }

    #[test]
    fn the_user_is_told_where_trim_frees_nothing() {
        let mut spec = replicated(DiskBus::VirtioBlk);
        assert!(limits(&spec)[0].contains("vm update db --set 'disks[root].bus=virtio_scsi'"));
        spec.replicas = 1;
        assert!(limits(&spec).is_empty());
        let mut spec = replicated(DiskBus::VirtioScsi);
        assert!(limits(&spec).is_empty());
        spec.set_os(GuestOs::Windows);
        assert!(limits(&spec)[0].ends_with("does not return to the pools"));
    }
}

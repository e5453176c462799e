//! Conditions in which a host records its progress with a VM. They are part of the status, so that a restarted server
//! can continue from there. A claim for a start removes all of them.

use plasmavmc_types::{Condition, ShortName, VmStatus};

/// The attempt crashed, and the crash has been counted.
pub const CRASHED: &str = "crashed";
/// The attempt failed because something else holds a resource that it needs.
pub const WAITING_FOR_RESOURCE: &str = "waiting";
/// The attempt failed because this host does not find the VM's volumes.
pub const NO_DISKS: &str = "no-disks";
/// The attempt failed because the guard of this host is gone, or does not respond.
pub const NO_GUARD: &str = "no-guard";
/// The host creates the disks of a VM that is off. Its tombstone stays meanwhile, so that they are removed, too.
pub(crate) const CREATING_DISKS: &str = "creating-disks";
/// The start of the condition's text after a failure that waiting is unlikely to end.
pub(crate) const CREATION_FAILED_PREFIX: &str = "its disks could not be created: ";
/// The VM has taken over kept disks while it was off, and has not been started since. A deletion keeps its disks.
pub(crate) const KEPT_DISKS: &str = "kept-disks";
/// The VM is paused, or about to be, until there is space for its disks. It then resumes by itself.
pub const NO_SPACE: &str = "no-room";
/// A client has paused a guest that QEMU had halted after a failed write. It does not resume by itself.
pub(crate) const KEPT_PAUSED: &str = "kept-paused";
/// Some changes to the specification take effect at the next start.
pub const RESTART_REQUIRED: &str = "next-start";
/// The start of the condition's text, before the field names.
pub const RESTART_REQUIRED_PREFIX: &str = "restart to apply: ";
/// A change of a device has failed, and is tried again while the VM runs.
pub const CHANGE_RETRIED: &str = "retrying";
/// The guest has not released devices that are to be removed. They stay until it does, or until the next start.
pub const DEVICE_NOT_REMOVED: &str = "not-removed";
/// A write failed because the disk is full. Hosts report this about a machine.
pub const DISK_FULL: &str = "disk-full";
/// A read or a write failed for another reason, with which the text ends.
pub const DISK_ERROR: &str = "disk-error";
/// The host has accepted a restart; this attempt is the one to be stopped.
pub(crate) const RESTARTING: &str = "restarting";
/// The host has accepted a reboot during this attempt.
pub(crate) const REBOOTING: &str = "rebooting";
/// The agent has answered, and the guest was asked to power off, for a restart or a cold migration.
pub(crate) const POWERING_OFF: &str = "going-down";
/// QEMU's process exists, but does not respond.
pub const MONITOR_UNRESPONSIVE: &str = "monitor-silent";
/// The VM has a running process that the server could not adopt, or could not kill while it started.
pub const NOT_ADOPTED: &str = "left-alone";

const MAX_TEXT_BYTES: usize = 1024;

pub(crate) fn text_of<'a>(status: &'a VmStatus, name: &str) -> Option<&'a str> {
    let found = status.conditions.iter().find(|it| it.name.as_str() == name)?;
    Some(&found.text)
}

pub(crate) fn has(status: &VmStatus, name: &str) -> bool {
    text_of(status, name).is_some()
}

/// Whether the attempt failed for a temporary reason.
pub(crate) fn is_waiting(status: &VmStatus) -> bool {
    has(status, WAITING_FOR_RESOURCE) || has(status, NO_DISKS) || has(status, NO_GUARD)
}

/// The reason shown for a VM that is paused for lack of disk space and resumes by itself.
pub fn no_space_reason(status: &VmStatus) -> Option<&str> {
    text_of(status, NO_SPACE)
}

/// Whether the condition belongs to a restart or reboot in progress.
pub(crate) fn is_operation_marker(condition: &Condition) -> bool {
    [RESTARTING, REBOOTING, POWERING_OFF].contains(&condition.name.as_str())
}

/// Adds a condition, and replaces one of the same name.
pub(crate) fn set(conditions: &mut Vec<Condition>, name: &str, text: impl Into<String>) {
    unset(conditions, name);
    if let Ok(name) = ShortName::new(name) {
        let text = truncate_start(&text.into());
        conditions.push(Condition { name, text });
    }
}

pub(crate) fn unset(conditions: &mut Vec<Condition>, name: &str) {
    conditions.retain(|condition| condition.name.as_str() != name);
}

/// Shortens a text to fit into a status. It keeps the end, because QEMU prints the cause of an error last.
pub(crate) fn truncate_start(text: &str) -> String {
    let text = text.trim();
    let mut start = text.len().saturating_sub(MAX_TEXT_BYTES - "... ".len());
    if text.len() <= MAX_TEXT_BYTES {
        return text.to_owned();
    }
    while !text.is_char_boundary(start) {
        start += 1;
    }
    format!("... {}", &text[start..])
}

//! Package updates of one guest: what its scripts print, and which phase follows from that.
//!
//! ```text
//!   refresh the lists --> install --> reboot, if needed --> done
//! ```
//! The guest is inspected after each phase. Every phase can be repeated.

use std::collections::BTreeSet;

use plasmavmc_types::{AgentPolicy, GuestPatch, PatchPhase, PatchProgress, RebootPolicy, VmId, VmState};

use crate::view::{ClusterView, Heard};
use crate::vms::visible;

/// Failed units are stored, and a guest may print anything.
const MAX_UNITS: usize = 32;
const MAX_UNIT_CHARS: usize = 48;
/// What an update may need on each file system, in MB.
const ROOM_MB: u64 = 500;
/// A kernel with its initrd.
const BOOT_ROOM_MB: u64 = 150;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reboot {
    #[default]
    No,
    /// One of the updates will need it.
    Expected,
    Needed,
}

/// What a guest is like, as `look.sh` says.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    /// An earlier update is still at work in the guest.
    pub is_working: bool,
    /// Why nothing can be installed just now.
    pub blocked: Option<String>,
    /// Whether the guest has a package manager that we know.
    pub has_packages: bool,
    pub updates: u32,
    pub reboot: Reboot,
    /// Free space in MB, and where.
    pub room: Vec<(u64, String)>,
    pub failed_units: BTreeSet<String>,
}

/// Reads the output of `look.sh`. Lines that only newer scripts print do no harm.
pub fn read(output: &str) -> Inspection {
    let mut seen = Inspection::default();
    for (name, value) in output.lines().filter_map(|line| line.split_once('=')) {
        match name {
            "work" => seen.is_working = true,
            "blocked" => seen.blocked = Some(value.to_owned()),
            "packages" => seen.has_packages = value != "none",
            "updates" => seen.updates = value.parse().unwrap_or_default(),
            "reboot" => {
                let said = if value == "needed" {
                    Reboot::Needed
                } else {
                    Reboot::Expected
                };
                seen.reboot = seen.reboot.max(said);
            }
            "room" => {
                let room = value.split_once(' ');
                seen.room
                    .extend(room.and_then(|(mb, place)| Some((mb.parse().ok()?, place.to_owned()))));
            }
            "failed" if seen.failed_units.len() < MAX_UNITS => {
                seen.failed_units.insert(
                    value
                        .chars()
                        .filter(char::is_ascii_graphic)
                        .take(MAX_UNIT_CHARS)
                        .collect(),
                );
            }
            _ => {}
        }
    }
    seen
}

/// How the work in the guest goes, as `follow.sh` says.
#[derive(Debug, PartialEq, Eq)]
pub enum Work {
    Running,
    Done,
    /// With what it said last.
    Failed(String),
}

pub fn read_work(output: &str) -> Work {
    let values = |wanted: &str| {
        let lines = output.lines().filter_map(|line| line.split_once('='));
        let values = lines.filter(|(name, _)| *name == wanted).map(|(_, value)| value.trim());
        values.filter(|value| !value.is_empty()).collect::<Vec<_>>()
    };
    match values("result").first() {
        Some(&"none") => Work::Running,
        Some(&"0") => Work::Done,
        Some(&"lost") | None => Work::Failed("the process was interrupted, for example by a reboot".to_owned()),
        Some(code) => Work::Failed(format!("exit status {code}: {}", values("said").join("; "))),
    }
}

/// Why a VM is skipped. That is no failure.
pub fn skip_reason(view: &ClusterView, heard: &Heard, vm: VmId) -> Option<String> {
    let Some(record) = view.vms.get(&vm).and_then(|vm| vm.record.as_ref()) else {
        return Some("was deleted".to_owned());
    };
    match visible::vm(view, heard, vm).state {
        _ if record.value.spec().agent == AgentPolicy::None => Some("has no guest agent".to_owned()),
        // A host is briefly unknown after a restart of its server. If it stays so, the inspection fails.
        VmState::Running | VmState::Unknown | VmState::Frozen | VmState::Migrating => None,
        state => Some(format!("is {state}")),
    }
}

/// Where the guest has too little space for an update.
pub fn lack_of_room(seen: &Inspection) -> Option<String> {
    let least = |place: &str| if place == "/boot" { BOOT_ROOM_MB } else { ROOM_MB };
    let (mb, place) = seen.room.iter().find(|(mb, place)| *mb < least(place))?;
    Some(format!(
        "{place} has only {mb} MB free, but an update can require {}",
        least(place)
    ))
}

fn is_rebooted(when: RebootPolicy, seen: &Inspection, has_updated: bool) -> bool {
    match when {
        RebootPolicy::Never => false,
        RebootPolicy::IfNeeded => seen.reboot == Reboot::Needed,
        RebootPolicy::Always => seen.reboot == Reboot::Needed || has_updated,
    }
}

/// Returns the progress after a phase, from the inspection that followed it, or why the rollout has to halt.
pub fn advance(patch: &GuestPatch, seen: &Inspection, boot_id: &str) -> Result<PatchProgress, String> {
    let mut next = patch.progress.clone();
    if next.phase == PatchPhase::Refresh {
        next.updates = seen.updates;
        next.failed_units.clone_from(&seen.failed_units);
    }
    let failed: Vec<&str> = seen
        .failed_units
        .difference(&next.failed_units)
        .map(String::as_str)
        .collect();
    if !failed.is_empty() {
        return Err(format!(
            "these units have failed since the update: {}",
            failed.join(", ")
        ));
    }
    next.boot_id = boot_id.chars().take(MAX_UNIT_CHARS).collect();
    next.is_rebooted = next.phase == PatchPhase::Reboot;
    next.needs_reboot =
        !next.is_rebooted && (seen.reboot == Reboot::Needed || patch.is_dry_run && seen.reboot == Reboot::Expected);
    next.phase = match next.phase {
        _ if patch.is_dry_run => PatchPhase::Done,
        PatchPhase::Refresh if seen.updates > 0 => lack_of_room(seen).map_or(Ok(PatchPhase::Install), Err)?,
        PatchPhase::Install if seen.updates >= next.updates => {
            return Err("no updates were installed; check whether another tool is also updating the guest".to_owned());
        }
        PatchPhase::Refresh | PatchPhase::Install if is_rebooted(patch.reboot, seen, next.updates > 0) => {
            PatchPhase::Reboot
        }
        _ => PatchPhase::Done,
    };
    if next.phase == PatchPhase::Done {
        next.failed_units.clear();
        next.boot_id.clear();
    }
    Ok(next)
}

#[cfg(test)]
mod tests;

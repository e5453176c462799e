//! Package updates of one guest: what its scripts print, and which phase follows from that.
//!
//! ```text
//!   refresh the lists --> install --> reboot, if needed --> done
//! ```
//! The guest is inspected after each phase. Every phase can be repeated.

use std::collections::BTreeSet;

use plasmavmc_types::{AgentPolicy, GuestPatch, PatchPhase, PatchProgress, RebootPolicy, VmId, VmState};

use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::visible;

/// Failed units are stored, and a guest may print anything.
const MAX_FAILED_UNITS: usize = 32;
const MAX_UNIT_NAME_CHARS: usize = 48;
/// What an update may need on each file system, in MiB.
const MIN_FREE_MB: u64 = 500;
/// A kernel with its initrd.
const MIN_BOOT_FREE_MB: u64 = 150;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RebootRequirement {
    #[default]
    No,
    /// One of the updates will need it.
    Expected,
    Needed,
}

/// The state of a guest, as `look.sh` reports it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct GuestInspection {
    /// An earlier update is still running in the guest.
    pub update_in_progress: bool,
    /// Why nothing can be installed just now.
    pub blocked: Option<String>,
    /// Whether the guest has a package manager that we know.
    pub has_package_manager: bool,
    pub updates: u32,
    pub reboot: RebootRequirement,
    /// Free space in MiB, and where.
    pub free_space: Vec<(u64, String)>,
    pub failed_units: BTreeSet<String>,
}

/// Reads the output of `look.sh`. Lines that only newer scripts print do no harm.
pub fn parse_inspection(output: &str) -> GuestInspection {
    let mut inspection = GuestInspection::default();
    for (name, value) in output.lines().filter_map(|line| line.split_once('=')) {
        match name {
            "work" => inspection.update_in_progress = true,
            "blocked" => inspection.blocked = Some(value.to_owned()),
            "packages" => inspection.has_package_manager = value != "none",
            "updates" => inspection.updates = value.parse().unwrap_or_default(),
            "reboot" if value == "needed" => inspection.reboot = RebootRequirement::Needed,
            "reboot" => inspection.reboot = inspection.reboot.max(RebootRequirement::Expected),
            "room" => {
                let space = value.split_once(' ');
                inspection
                    .free_space
                    .extend(space.and_then(|(mb, path)| Some((mb.parse().ok()?, path.to_owned()))));
            }
            "failed" if inspection.failed_units.len() < MAX_FAILED_UNITS => {
                let unit = value.chars().filter(char::is_ascii_graphic).take(MAX_UNIT_NAME_CHARS);
                inspection.failed_units.insert(unit.collect());
            }
            _ => {}
        }
    }
    inspection
}

/// The status of the update in the guest, as `follow.sh` reports it.
#[derive(Debug, PartialEq, Eq)]
pub enum PatchStatus {
    Running,
    Done,
    /// With the tail of its output.
    Failed(String),
}

pub fn parse_status(output: &str) -> PatchStatus {
    let values = |key: &str| {
        let lines = output.lines().filter_map(|line| line.split_once('='));
        let values = lines.filter(|(name, _)| *name == key).map(|(_, value)| value.trim());
        values.filter(|value| !value.is_empty()).collect::<Vec<_>>()
    };
    match values("result").first() {
        Some(&"none") => PatchStatus::Running,
        Some(&"0") => PatchStatus::Done,
        Some(&"lost") | None => PatchStatus::Failed("the process was interrupted, for example by a reboot".to_owned()),
        Some(code) => PatchStatus::Failed(format!("exit status {code}: {}", values("said").join("; "))),
    }
}

/// Why a VM is skipped. That is no failure.
pub fn skip_reason(view: &ClusterView, heartbeat_ages: &HeartbeatAges, vm: VmId) -> Option<String> {
    let Some(record) = view.vms.get(&vm).and_then(|vm| vm.record.as_ref()) else {
        return Some("was deleted".to_owned());
    };
    match visible::vm(view, heartbeat_ages, vm).state {
        _ if record.value.spec().agent == AgentPolicy::None => Some("has no guest agent".to_owned()),
        // A host is briefly unknown after a restart of its server. If it stays so, the inspection fails.
        VmState::Running | VmState::Unknown | VmState::Frozen | VmState::Migrating => None,
        state => Some(format!("is {state}")),
    }
}

/// Where the guest has too little space for an update.
pub fn check_free_space(inspection: &GuestInspection) -> Option<String> {
    let min_free_mb = |path: &str| if path == "/boot" { MIN_BOOT_FREE_MB } else { MIN_FREE_MB };
    let (mb, path) = inspection
        .free_space
        .iter()
        .find(|(mb, path)| *mb < min_free_mb(path))?;
    Some(format!(
        "{path} has only {mb} MiB free, but an update can require {}",
        min_free_mb(path)
    ))
}

fn should_reboot(when: RebootPolicy, inspection: &GuestInspection, has_updated: bool) -> bool {
    match when {
        RebootPolicy::Never => false,
        RebootPolicy::IfNeeded => inspection.reboot == RebootRequirement::Needed,
        RebootPolicy::Always => inspection.reboot == RebootRequirement::Needed || has_updated,
    }
}

/// Returns the progress after a phase, from the inspection that followed it, or why the rollout has to halt.
pub fn progress_after_phase(
    patch: &GuestPatch,
    inspection: &GuestInspection,
    boot_id: &str,
) -> Result<PatchProgress, String> {
    let mut next = patch.progress.clone();
    if next.phase == PatchPhase::Refresh {
        next.updates = inspection.updates;
        next.failed_units.clone_from(&inspection.failed_units);
    }
    let failed: Vec<&str> = inspection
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
    next.boot_id = boot_id.chars().take(MAX_UNIT_NAME_CHARS).collect();
    next.is_rebooted = next.phase == PatchPhase::Reboot;
    next.needs_reboot = !next.is_rebooted
        && (inspection.reboot == RebootRequirement::Needed
            || patch.is_dry_run && inspection.reboot == RebootRequirement::Expected);
    next.phase = match next.phase {
        _ if patch.is_dry_run => PatchPhase::Done,
        PatchPhase::Refresh if inspection.updates > 0 => {
            check_free_space(inspection).map_or(Ok(PatchPhase::Install), Err)?
        }
        PatchPhase::Install if inspection.updates >= next.updates => {
            return Err("no updates were installed; check whether another tool is also updating the guest".to_owned());
        }
        PatchPhase::Refresh | PatchPhase::Install if should_reboot(patch.reboot, inspection, next.updates > 0) => {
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

//! Moves shared disks to Ceph and to NFS, and adds the faults against which only their fences protect.
//!
//! It has its own random numbers, so that the other events of a seed stay the same.

use super::{FAULTS_FROM_MS, FaultProfile, HEAL_AT_MS};
use crate::breaks::Break;
use crate::rng::Rng;
use crate::setup::{DiskSetup, SimSetup};
use crate::world::external::ExternalEvent;

/// The storage to whose fence a rule belongs.
pub(super) fn storage_of(broken: Break) -> Option<DiskSetup> {
    match broken.word().split_once('-') {
        Some(("ceph", _)) => Some(DiskSetup::Ceph),
        Some(("nfs", _)) => Some(DiskSetup::Nfs),
        _ => None,
    }
}

pub(super) fn add(
    setup: &mut SimSetup,
    profile: FaultProfile,
    broken: Option<Break>,
    events: &mut Vec<(u64, ExternalEvent)>,
) {
    let mut rng = Rng::new(setup.seed ^ 0xce9f);
    let kinds = match broken {
        Some(broken) => Vec::from_iter(storage_of(broken)),
        None if rng.percent_chance(25) => Vec::new(),
        None => vec![DiskSetup::Ceph, DiskSetup::Nfs],
    };
    for vm in setup.vms.iter_mut().filter(|vm| vm.disks == DiskSetup::Shared) {
        vm.disks = *rng.pick(&kinds).unwrap_or(&DiskSetup::Shared);
    }
    if kinds.is_empty() || profile != FaultProfile::Pauses {
        return;
    }
    setup.interrupt_percent = [0, 1, 3][rng.index(3)];
    for _ in 0..rng.in_range((1, 4)) {
        let site = rng.index(setup.hosts.len());
        let (at_ms, for_ms) = (
            rng.in_range((FAULTS_FROM_MS, HEAL_AT_MS - 20_000)),
            rng.in_range((5000, 20_000)),
        );
        match rng.percent_chance(50) {
            true => events.push((
                at_ms,
                ExternalEvent::GuestDies(rng.in_range((1, setup.vms.len() as u64))),
            )),
            // Nothing stops its guests at the end of the lease.
            false => events.extend([
                (at_ms, ExternalEvent::KillServer(site)),
                (at_ms, ExternalEvent::BlockGuard(site, for_ms)),
                (at_ms + for_ms, ExternalEvent::StartServer(site)),
            ]),
        }
    }
}

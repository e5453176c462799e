//! Faults for VMs with replicated disks.

use plasmavmc_types::{HostMode, OperationKind};

use super::faults::FaultGenerator;
use super::{FAULTS_FROM_MS, HEAL_AT_MS};
use crate::breaks::Break;
use crate::rng::Rng;
use crate::setup::SimSetup;
use crate::world::external::ExternalEvent;
use crate::world::replicas::{DiskRequest, StorageFault};

/// It has its own random numbers, so that the other events of a seed stay the same.
pub(super) fn add_rot(setup: &SimSetup, broken: Option<Break>, events: &mut Vec<(u64, ExternalEvent)>) {
    let mut rng = Rng::new(setup.seed ^ 0x707);
    for _ in 0..rng.below(6) {
        let site = rng.index(setup.hosts.len());
        // Earlier, some seal of a user would follow anyway.
        let from_ms = match broken {
            Some(Break::NoSealAfterRepair) => HEAL_AT_MS - 3000,
            _ => FAULTS_FROM_MS,
        };
        let at_ms = rng.in_range((from_ms, HEAL_AT_MS - 1));
        events.push((at_ms, ExternalEvent::Storage(site, StorageFault::Rot)));
        // Only the rebuild of a replica sends layers that both hosts have had.
        if broken == Some(Break::ResyncUnverified) {
            let other = (site + 1) % setup.hosts.len();
            events.push((at_ms + 1, ExternalEvent::Storage(other, StorageFault::DamageHeaders)));
        }
    }
}

/// Hosts are fenced while they reach the store, and learn of it late.
pub(super) fn add_unnoticed_fences(setup: &SimSetup, events: &mut Vec<(u64, ExternalEvent)>) {
    let mut rng = Rng::new(setup.seed ^ 0xfe9c);
    for at_ms in (FAULTS_FROM_MS..HEAL_AT_MS - 10_000).step_by(10_000) {
        let site = rng.index(setup.hosts.len());
        events.push((at_ms, ExternalEvent::Suspect(site, true)));
        events.push((at_ms + rng.in_range((3000, 6000)), ExternalEvent::Lag(site, 4000)));
        events.push((at_ms + 8000, ExternalEvent::Suspect(site, false)));
    }
}

/// It has its own random numbers, too.
pub(super) fn add_operations(setup: &SimSetup, broken: Option<Break>, events: &mut Vec<(u64, ExternalEvent)>) {
    use DiskRequest::{BackUp, DeleteSnapshot, DeleteUndo, Move, Restore, Revert, Undo};
    let mut rng = Rng::new(setup.seed ^ 0x10b5);
    // A VM cannot be moved while it has something to undo.
    let requests: &[DiskRequest] = match broken.map_or(rng.percent_chance(35), Break::affects_moves) {
        true => &[Move, Move, BackUp, DeleteSnapshot],
        false => &[
            Revert,
            Revert,
            BackUp,
            BackUp,
            BackUp,
            Restore,
            Undo,
            DeleteSnapshot,
            DeleteUndo,
            Move,
        ],
    };
    for _ in 0..rng.in_range((3, 16)) {
        let (vm, request) = (
            rng.index(setup.vms.len()) as u64 + 1,
            requests[rng.index(requests.len())],
        );
        let at_ms = rng.in_range((FAULTS_FROM_MS, HEAL_AT_MS - 1));
        events.push((at_ms, ExternalEvent::Disks(vm, request)));
        // A user may want something else meanwhile.
        let kinds = [OperationKind::Start, OperationKind::Stop { force: true }];
        let choices = if broken == Some(Break::StartBeforeRename) {
            1
        } else {
            12
        };
        if let Some(kind) = kinds.get(rng.index(choices)) {
            let at_ms = (at_ms + rng.below(2000)).min(HEAL_AT_MS - 1);
            events.push((at_ms, ExternalEvent::Operation(vm, *kind)));
        }
    }
}

/// It has its own random numbers, too.
pub(super) fn add_disk_changes(setup: &SimSetup, events: &mut Vec<(u64, ExternalEvent)>) {
    let mut rng = Rng::new(setup.seed ^ 0xd15c);
    let count = if rng.percent_chance(25) { 12 } else { 0 };
    for _ in 0..count {
        let change = ExternalEvent::Storage(rng.index(setup.hosts.len()), StorageFault::ChangeDisks);
        events.push((rng.in_range((FAULTS_FROM_MS, HEAL_AT_MS - 1)), change));
    }
}

impl FaultGenerator<'_> {
    fn add_host_reboot(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        self.push_event(at_ms, ExternalEvent::PowerOff(site));
        self.push_event(until_ms, ExternalEvent::PowerOn(site, 1500));
    }

    pub fn add_replica_fault(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        let other = self.random_site();
        let vm = self.random_vm();
        let storage = |fault| ExternalEvent::Storage(site, fault);
        match self.rng.below(11) {
            0 => self.add_host_reboot(site, at_ms, at_ms + 300),
            1 => self.push_event(at_ms, storage(StorageFault::KillExports)),
            2 => {
                self.push_event(at_ms, storage(StorageFault::FailDisk));
                self.push_event(until_ms, storage(StorageFault::Repair));
            }
            drawn @ (3 | 4) => {
                self.push_event(at_ms, storage(StorageFault::StallExports));
                self.push_event(until_ms + 6000, storage(StorageFault::Repair));
                if drawn == 4 {
                    self.add_host_reboot(other, at_ms + 1000, until_ms + 1000);
                }
            }
            5 => {
                if self.rng.percent_chance(60) {
                    self.push_event(at_ms - 3000, storage(StorageFault::BackUpPool));
                }
                self.add_host_reboot(site, at_ms, until_ms);
                self.push_event(at_ms + 1, storage(StorageFault::ReplacePool));
            }
            // A replica falls behind, then the primary dies.
            6 => {
                self.add_host_isolation(site, at_ms, at_ms + 4000);
                let dies_ms = at_ms + self.rng.in_range((3000, 6000));
                self.add_host_reboot(other, dies_ms, until_ms + 16_000);
                self.push_event(at_ms + 16_000, ExternalEvent::Recover(vm, site));
            }
            7 => {
                self.push_event(
                    at_ms,
                    ExternalEvent::Operation(vm, OperationKind::Stop { force: false }),
                );
                self.add_host_reboot(site, at_ms + 2500, at_ms + 3000);
                self.push_event(until_ms + 2000, ExternalEvent::Operation(vm, OperationKind::Start));
            }
            8 => {
                self.push_event(at_ms, ExternalEvent::DrainLive(site));
                self.push_event(until_ms, ExternalEvent::Mode(site, HostMode::Active));
                self.reactivate_host(site);
            }
            _ if self.setup.guards_hang => {
                self.push_event(at_ms, ExternalEvent::BlockGuard(site, 15_000));
                self.push_event(at_ms, ExternalEvent::KillServer(site));
                self.push_event(at_ms + 15_000, ExternalEvent::StartServer(site));
            }
            _ => self.push_event(at_ms, ExternalEvent::Migrate(vm, site)),
        }
    }

    /// One failure of a healthy cluster, which nobody repairs before the end.
    pub fn add_single_failure(&mut self, at_ms: u64) {
        let site = self.random_site();
        let fault = match self.rng.below(9) {
            0 => return self.add_host_reboot(site, at_ms, at_ms + 300),
            1 => ExternalEvent::PowerOff(site),
            2 => ExternalEvent::Isolate(site),
            3 => {
                let other = (site + 1) % self.setup.hosts.len();
                // A host that is cut only from the leader keeps its lease for half a minute.
                return self.cut_between(site, other, at_ms - 15_000, super::HEAL_AT_MS);
            }
            4 => ExternalEvent::KillServer(site),
            5 => ExternalEvent::GuestDies(self.random_vm()),
            6 => ExternalEvent::Storage(site, StorageFault::FailDisk),
            7 => ExternalEvent::Storage(site, StorageFault::StallExports),
            _ => ExternalEvent::Storage(site, StorageFault::KillExports),
        };
        self.push_event(at_ms, fault);
    }
}

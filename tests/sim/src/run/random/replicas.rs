//! Faults for VMs with replicated disks.

use plasmavmc_types::{HostMode, OperationKind};

use super::faults::Faults;
use crate::world::outside::Outside;
use crate::world::replicas::StorageFault;

impl Faults<'_> {
    fn reboot(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        self.push(at_ms, Outside::PowerOff(site));
        self.push(until_ms, Outside::PowerOn(site, 1500));
    }

    pub fn replica_fault(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        let other = self.site();
        let vm = self.vm();
        let storage = |fault| Outside::Storage(site, fault);
        match self.rng.below(11) {
            0 => self.reboot(site, at_ms, at_ms + 300),
            1 => self.push(at_ms, storage(StorageFault::KillExports)),
            2 => {
                self.push(at_ms, storage(StorageFault::FailDisk));
                self.push(until_ms, storage(StorageFault::Repair));
            }
            drawn @ (3 | 4) => {
                self.push(at_ms, storage(StorageFault::StallExports));
                self.push(until_ms + 6000, storage(StorageFault::Repair));
                if drawn == 4 {
                    self.reboot(other, at_ms + 1000, until_ms + 1000);
                }
            }
            5 => {
                if self.rng.percent(60) {
                    self.push(at_ms - 3000, storage(StorageFault::BackUpPool));
                }
                self.reboot(site, at_ms, until_ms);
                self.push(at_ms + 1, storage(StorageFault::ReplacePool));
            }
            // A replica falls behind, then the primary dies.
            6 => {
                self.cut_for(site, at_ms, at_ms + 4000);
                let dies_ms = at_ms + self.rng.within((3000, 6000));
                self.reboot(other, dies_ms, until_ms + 16_000);
                self.push(at_ms + 16_000, Outside::Recover(vm, site));
            }
            7 => {
                self.push(at_ms, Outside::Ask(vm, OperationKind::Stop { force: false }));
                self.reboot(site, at_ms + 2500, at_ms + 3000);
                self.push(until_ms + 2000, Outside::Ask(vm, OperationKind::Start));
            }
            8 => {
                self.push(at_ms, Outside::DrainLive(site));
                self.push(until_ms, Outside::Mode(site, HostMode::Active));
                self.reactivate(site);
            }
            _ if self.setup.guards_hang => {
                self.push(at_ms, Outside::HoldGuard(site, 15_000));
                self.push(at_ms, Outside::KillServer(site));
                self.push(at_ms + 15_000, Outside::StartServer(site));
            }
            _ => self.push(at_ms, Outside::Migrate(vm, site)),
        }
    }

    /// One failure of a healthy cluster, which nobody repairs before the end.
    pub fn single_failure(&mut self, at_ms: u64) {
        let site = self.site();
        let fault = match self.rng.below(9) {
            0 => return self.reboot(site, at_ms, at_ms + 300),
            1 => Outside::PowerOff(site),
            2 => Outside::Cut(site),
            3 => {
                let other = (site + 1) % self.setup.hosts.len();
                self.push(at_ms, Outside::CutOneWay(other, site));
                Outside::CutOneWay(site, other)
            }
            4 => Outside::KillServer(site),
            5 => Outside::GuestDies(self.vm()),
            6 => Outside::Storage(site, StorageFault::FailDisk),
            7 => Outside::Storage(site, StorageFault::StallExports),
            _ => Outside::Storage(site, StorageFault::KillExports),
        };
        self.push(at_ms, fault);
    }
}

//! The faults of a simulation, and the requests of its clients and operators.

use plasmavmc_types::{DeparturePolicy, HaPolicy, HostMode, OperationKind, Timings, TimingsFields};

use super::{FaultProfile, HEAL_AT_MS};
use crate::breaks::Break;
use crate::rng::Rng;
use crate::setup::SimSetup;
use crate::world::external::ExternalEvent;

/// Suspended hosts, and guards that are late, blocked or dead, in simulations where only the leases protect the VMs. It
/// has its own random numbers, so that the rest of the simulation stays the same.
pub(super) fn guard_faults(setup: &SimSetup, profile: FaultProfile) -> Vec<(u64, ExternalEvent)> {
    let mut rng = Rng::new(setup.seed ^ 0x6a4d);
    if profile != FaultProfile::Net || rng.percent_chance(50) {
        return Vec::new();
    }
    // The largest delay that the smallest margin between freezing and fencing allows, with the largest difference
    // between clocks.
    let late_ms = match setup.breaks.contains(Break::GuardHeldUp) {
        true => (3000, 12_000),
        false => (0, 300),
    };
    let mut events = Vec::new();
    for _ in 0..rng.in_range((1, 4)) {
        let site = rng.index(setup.hosts.len());
        let at_ms = rng.in_range((8000, HEAL_AT_MS - 20_000));
        let until_ms = at_ms + rng.in_range((500, 15_000));
        match rng.below(5) {
            0..=2 => {
                events.push((at_ms, ExternalEvent::Suspend(site)));
                events.push((until_ms, ExternalEvent::Wake(site)));
            }
            3 => {
                // The guard is blocked at the deadline, which is up to 4 s after the last heartbeat that counted.
                events.push((at_ms, ExternalEvent::Isolate(site)));
                let held_at = at_ms + rng.in_range((2500, 4000));
                events.push((held_at, ExternalEvent::BlockGuard(site, rng.in_range(late_ms))));
                events.push((at_ms + 15_000, ExternalEvent::Reconnect(site)));
            }
            _ => {
                events.push((at_ms, ExternalEvent::BreakGuard(site, true)));
                events.push((until_ms, ExternalEvent::BreakGuard(site, false)));
            }
        }
    }
    events
}

/// By this time after the repairs there is a leader again, which can accept an operator's request.
const REACTIVATE_DELAY_MS: u64 = 15_000;

pub(super) struct FaultGenerator<'a> {
    pub rng: &'a mut Rng,
    pub setup: &'a SimSetup,
    pub profile: FaultProfile,
    pub events: &'a mut Vec<(u64, ExternalEvent)>,
}

impl FaultGenerator<'_> {
    pub fn push_event(&mut self, at_ms: u64, what: ExternalEvent) {
        self.events.push((at_ms.min(HEAL_AT_MS - 1), what));
    }

    /// Makes a host active again, when there is a leader to accept that.
    pub fn reactivate_host(&mut self, site: usize) {
        self.events.push((
            HEAL_AT_MS + REACTIVATE_DELAY_MS,
            ExternalEvent::Mode(site, HostMode::Active),
        ));
    }

    /// The duration of a fault: often close to the time until a host is fenced.
    fn fault_duration(&mut self) -> u64 {
        let failover = self.setup.timings.failover_after_ms;
        match self.rng.below(4) {
            0 => self.rng.in_range((100, 3000)),
            1 | 2 => self.rng.in_range((failover - 2500, failover + 2500)),
            _ => self.rng.in_range((3000, 25_000)),
        }
    }

    pub fn random_site(&mut self) -> usize {
        let originals = self.setup.hosts.iter().filter(|host| host.clone_of.is_none()).count();
        self.rng.index(originals)
    }

    pub fn add_random_fault(&mut self, at_ms: u64) {
        let (site, until_ms) = (self.random_site(), at_ms + self.fault_duration());
        match self.profile {
            FaultProfile::SwitchOutages => {
                let until_ms = until_ms.min(at_ms + 12_000);
                self.push_event(at_ms, ExternalEvent::CutAll);
                self.push_event(until_ms, ExternalEvent::RestoreAllLinks);
                // One port comes up late, but by less than the outage has lasted.
                let outage_ms = until_ms - at_ms;
                let late_ms = self.rng.below(outage_ms.min(14_000 - outage_ms));
                if late_ms > 1000 {
                    self.add_host_isolation(site, until_ms, until_ms + late_ms - 1000);
                }
            }
            FaultProfile::Suspicions => self.add_suspicion(site, at_ms),
            FaultProfile::Replicas if self.rng.percent_chance(60) => self.add_replica_fault(site, at_ms, until_ms),
            FaultProfile::Pauses if self.rng.percent_chance(50) => {
                self.push_event(at_ms, ExternalEvent::Pause(site));
                self.push_event(until_ms, ExternalEvent::Resume(site));
            }
            FaultProfile::Clone if self.rng.percent_chance(30) => {
                let clone = self.setup.hosts.len() - 1;
                self.push_event(at_ms, ExternalEvent::PowerOn(clone, 200));
                self.add_host_isolation(0, at_ms, until_ms);
            }
            FaultProfile::HaToggles if self.rng.percent_chance(60) => {
                let vm = self.random_vm();
                self.push_event(at_ms, ExternalEvent::Ha(vm, HaPolicy::Off));
                let later = at_ms + self.rng.in_range((100, 4000));
                self.push_event(later, ExternalEvent::Ha(vm, HaPolicy::On));
                let cut_at = at_ms + self.rng.in_range((0, 2500));
                self.add_host_isolation(site, cut_at, cut_at + 12_000);
            }
            FaultProfile::Net | FaultProfile::Clone | FaultProfile::HaToggles => {
                self.add_network_fault(site, at_ms, until_ms)
            }
            _ if self.rng.percent_chance(50) => self.add_network_fault(site, at_ms, until_ms),
            _ => self.add_host_fault(site, at_ms, until_ms),
        }
    }

    pub fn add_host_isolation(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        self.push_event(at_ms, ExternalEvent::Isolate(site));
        self.push_event(until_ms, ExternalEvent::Reconnect(site));
    }

    fn add_network_fault(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        let other = self.random_site();
        match self.rng.below(12) {
            0..=3 => self.add_host_isolation(site, at_ms, until_ms),
            4 if site != other => {
                self.push_event(at_ms, ExternalEvent::CutOneWay(site, other));
                self.push_event(until_ms, ExternalEvent::RestoreLink(site, other));
            }
            5 => {
                self.push_event(at_ms, ExternalEvent::CutAll);
                self.push_event(until_ms, ExternalEvent::RestoreAllLinks);
            }
            6 | 7 => {
                self.push_event(at_ms, ExternalEvent::KillServer(site));
                self.push_event(until_ms, ExternalEvent::StartServer(site));
            }
            8 => self.push_event(at_ms, ExternalEvent::ForceLeader(site)),
            9 => {
                let ms = self.rng.in_range((300, 3000));
                self.push_event(at_ms, ExternalEvent::SlowStore(site, ms));
                self.push_event(until_ms, ExternalEvent::SlowStore(site, 0));
            }
            10 => {
                let ms = self.rng.in_range((300, 4000));
                self.push_event(at_ms.saturating_sub(2000), ExternalEvent::Lag(site, ms));
                self.add_host_isolation(site, at_ms, until_ms);
                self.push_event(until_ms + 6000, ExternalEvent::Lag(site, 0));
            }
            _ => {
                self.add_host_isolation(site, at_ms, until_ms);
                let back = until_ms + self.rng.in_range((0, 2000));
                self.push_event(back, ExternalEvent::ForceLeader(other));
            }
        }
    }

    fn add_host_fault(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        match self.rng.below(13) {
            11 => {
                let departs = match self.rng.below(3) {
                    0 => ExternalEvent::Depart(site, DeparturePolicy::Move),
                    1 => ExternalEvent::Depart(site, DeparturePolicy::Stay),
                    _ => ExternalEvent::DepartLive(site),
                };
                self.push_event(at_ms, departs);
                if self.rng.percent_chance(70) {
                    let goes = at_ms + self.rng.in_range((500, 12_000));
                    self.push_event(goes, ExternalEvent::PowerOff(site));
                    self.push_event(until_ms + 12_000, ExternalEvent::PowerOn(site, 1000));
                }
                self.reactivate_host(site);
            }
            0..=3 => {
                self.push_event(at_ms, ExternalEvent::PowerOff(site));
                let boots = self.rng.in_range((500, 5000));
                self.push_event(until_ms, ExternalEvent::PowerOn(site, boots));
            }
            4 => self.push_event(at_ms, ExternalEvent::KillGuard(site)),
            5 => {
                self.push_event(at_ms, ExternalEvent::KillServer(site));
                self.push_event(at_ms + 5, ExternalEvent::KillGuard(site));
                self.push_event(until_ms, ExternalEvent::StartServer(site));
            }
            6 => self.push_event(at_ms, ExternalEvent::Reseed(site)),
            7 => {
                self.push_event(at_ms, ExternalEvent::ReadOnly(site, true));
                self.push_event(until_ms, ExternalEvent::ReadOnly(site, false));
            }
            8 if self.rng.percent_chance(40) => {
                for site in 0..self.setup.hosts.iter().filter(|host| host.clone_of.is_none()).count() {
                    self.push_event(at_ms, ExternalEvent::PowerOff(site));
                    let boots = self.rng.in_range((500, 8000));
                    self.push_event(until_ms, ExternalEvent::PowerOn(site, boots));
                }
            }
            9 => {
                let closes = match self.rng.below(3) {
                    0 => ExternalEvent::Mode(site, HostMode::Draining),
                    1 => ExternalEvent::Mode(site, HostMode::Maintenance),
                    _ => ExternalEvent::DrainLive(site),
                };
                self.push_event(at_ms, closes);
                self.reactivate_host(site);
            }
            10 => {
                let vm = self.random_vm();
                self.push_event(at_ms, ExternalEvent::GuestDies(vm));
            }
            _ => self.push_event(at_ms, ExternalEvent::ForceLeader(site)),
        }
    }

    /// Makes the timings longer or shorter. Often a host misses the change, or is cut off right after it.
    pub fn change_timings(&mut self, at_ms: u64) {
        let (heartbeat_ms, freeze_after_ms, failover_after_ms) = match (self.profile, self.rng.below(6)) {
            // If no host may be fenced, the timings must not be shorter than an outage of the switch.
            (FaultProfile::SwitchOutages, drawn) => {
                [(1000, 4000, 6000), (1000, 8000, 10_000), (2000, 8000, 12_000)][drawn as usize % 3]
            }
            (_, 0) => (1000, 4000, 6000),
            (_, 1) => (1000, 4000, 5000),
            (_, 2) => (500, 2500, 3500),
            (_, 3) => (500, 3000, 4000),
            (_, 4) => (1000, 12_000, 15_000),
            (_, _) => (3000, 9000, 12_000),
        };
        let fields = TimingsFields {
            heartbeat_ms,
            freeze_after_ms,
            failover_after_ms,
        };
        let Ok(timings) = Timings::new(fields) else { return };
        self.push_event(at_ms, ExternalEvent::Timings(timings));
        if self.profile != FaultProfile::SwitchOutages && self.rng.percent_chance(60) {
            let site = self.random_site();
            let cut_at = (at_ms + self.rng.in_range((0, 3000))).saturating_sub(1000);
            let until_ms = cut_at + self.fault_duration().max(failover_after_ms);
            self.add_host_isolation(site, cut_at, until_ms);
        }
    }

    pub fn random_vm(&mut self) -> u64 {
        self.rng.in_range((1, self.setup.vms.len() as u64))
    }

    /// Requests of clients, and events in guests and pools.
    pub fn add_client_call(&mut self, at_ms: u64) {
        let (vm, force) = (self.random_vm(), self.rng.percent_chance(50));
        let what = match self.rng.below(22) {
            0 | 1 => ExternalEvent::Operation(vm, OperationKind::Stop { force }),
            2..=4 => ExternalEvent::Operation(vm, OperationKind::Start),
            5 => ExternalEvent::Delete(vm, force),
            6 => ExternalEvent::GuestPowersOff(vm),
            7 => ExternalEvent::GuestDies(vm),
            8 => ExternalEvent::Ha(vm, HaPolicy::Off),
            9 => ExternalEvent::Ha(vm, HaPolicy::Auto),
            10 => ExternalEvent::Operation(vm, OperationKind::Reboot),
            11 => ExternalEvent::Operation(vm, OperationKind::Restart { force }),
            12 => ExternalEvent::Operation(vm, OperationKind::Reset),
            13 | 14 => ExternalEvent::Operation(vm, OperationKind::Pause),
            15 | 16 => ExternalEvent::Operation(vm, OperationKind::Resume),
            17 => ExternalEvent::Cancel(vm),
            18 => ExternalEvent::GuestHalts(vm),
            drawn => return self.add_stall(at_ms, vm, drawn),
        };
        self.push_event(at_ms, what);
    }

    /// Migrations within these times. Some meet a fault or a call of their own.
    pub fn add_migrations(&mut self, range: (u64, u64)) {
        for _ in 0..self.rng.in_range((5, 30)) {
            let (at_ms, vm, site) = (self.rng.in_range(range), self.random_vm(), self.random_site());
            self.push_event(at_ms, ExternalEvent::Migrate(vm, site));
            let meanwhile = at_ms + self.rng.in_range((0, 3000));
            match self.rng.below(12) {
                0 | 1 => self.add_random_fault(meanwhile),
                2 | 3 => self.push_event(meanwhile, ExternalEvent::Cancel(vm)),
                4 => self.add_client_call(meanwhile),
                _ => {}
            }
        }
    }

    /// An agent or monitor is silent, or a pool is full, for a while.
    fn add_stall(&mut self, at_ms: u64, vm: u64, drawn: u64) {
        let (site, until_ms) = (self.random_site(), at_ms + self.fault_duration());
        let of = |active| match drawn {
            19 => ExternalEvent::AgentSilent(vm, active),
            20 => ExternalEvent::MonitorSilent(vm, active),
            _ => ExternalEvent::PoolsFull(site, active),
        };
        self.push_event(at_ms, of(true));
        self.push_event(until_ms, of(false));
    }
}

//! The faults of a simulation, and the requests of its clients and operators.

use plasmavmc_types::{HaPolicy, HostMode, Leaving, OperationKind, Timings, TimingsFields};

use super::{HEAL_AT_MS, Profile};
use crate::breaks::Break;
use crate::rng::Rng;
use crate::setup::Setup;
use crate::world::outside::Outside;

/// Suspended hosts, and guards that are late, blocked or dead, in simulations where only the leases protect the VMs. It
/// has its own random numbers, so that the rest of the simulation stays the same.
pub(super) fn of_guards(setup: &Setup, profile: Profile) -> Vec<(u64, Outside)> {
    let mut rng = Rng::new(setup.seed ^ 0x6a4d);
    if profile != Profile::Net || rng.percent(50) {
        return Vec::new();
    }
    // The largest delay that the smallest margin between freezing and fencing allows, with the largest difference
    // between clocks.
    let late_ms = match setup.breaks.has(Break::GuardHeldUp) {
        true => (3000, 12_000),
        false => (0, 300),
    };
    let mut events = Vec::new();
    for _ in 0..rng.within((1, 4)) {
        let site = rng.index(setup.hosts.len());
        let at_ms = rng.within((8000, HEAL_AT_MS - 20_000));
        let until_ms = at_ms + rng.within((500, 15_000));
        match rng.below(5) {
            0..=2 => {
                events.push((at_ms, Outside::Suspend(site)));
                events.push((until_ms, Outside::Wake(site)));
            }
            3 => {
                // The guard is blocked at the deadline, which is up to 4 s after the last heartbeat that counted.
                events.push((at_ms, Outside::Cut(site)));
                let held_at = at_ms + rng.within((2500, 4000));
                events.push((held_at, Outside::HoldGuard(site, rng.within(late_ms))));
                events.push((at_ms + 15_000, Outside::Join(site)));
            }
            _ => {
                events.push((at_ms, Outside::BreakGuard(site, true)));
                events.push((until_ms, Outside::BreakGuard(site, false)));
            }
        }
    }
    events
}

/// By this time after the repairs there is a leader again, which can accept an operator's request.
const ACTIVE_AGAIN_MS: u64 = 15_000;

pub(super) struct Faults<'a> {
    pub rng: &'a mut Rng,
    pub setup: &'a Setup,
    pub profile: Profile,
    pub events: &'a mut Vec<(u64, Outside)>,
}

impl Faults<'_> {
    pub fn push(&mut self, at_ms: u64, what: Outside) {
        self.events.push((at_ms.min(HEAL_AT_MS - 1), what));
    }

    /// Makes a host active again, when there is a leader to accept that.
    pub fn reactivate(&mut self, site: usize) {
        self.events
            .push((HEAL_AT_MS + ACTIVE_AGAIN_MS, Outside::Mode(site, HostMode::Active)));
    }

    /// The duration of a fault: often close to the time until a host is fenced.
    fn length(&mut self) -> u64 {
        let failover = self.setup.timings.failover_after_ms;
        match self.rng.below(4) {
            0 => self.rng.within((100, 3000)),
            1 | 2 => self.rng.within((failover - 2500, failover + 2500)),
            _ => self.rng.within((3000, 25_000)),
        }
    }

    pub fn site(&mut self) -> usize {
        let originals = self.setup.hosts.iter().filter(|host| host.clone_of.is_none()).count();
        self.rng.index(originals)
    }

    pub fn add(&mut self, at_ms: u64) {
        let (site, until_ms) = (self.site(), at_ms + self.length());
        match self.profile {
            Profile::Gaps => {
                let until_ms = until_ms.min(at_ms + 12_000);
                self.push(at_ms, Outside::CutAll);
                self.push(until_ms, Outside::MendAll);
            }
            Profile::Replicas if self.rng.percent(60) => self.replica_fault(site, at_ms, until_ms),
            Profile::Pauses if self.rng.percent(50) => {
                self.push(at_ms, Outside::Pause(site));
                self.push(until_ms, Outside::Resume(site));
            }
            Profile::Clone if self.rng.percent(30) => {
                let clone = self.setup.hosts.len() - 1;
                self.push(at_ms, Outside::PowerOn(clone, 200));
                self.cut_for(0, at_ms, until_ms);
            }
            Profile::Toggles if self.rng.percent(60) => {
                let vm = self.vm();
                self.push(at_ms, Outside::Ha(vm, HaPolicy::Off));
                let later = at_ms + self.rng.within((100, 4000));
                self.push(later, Outside::Ha(vm, HaPolicy::On));
                let cut_at = at_ms + self.rng.within((0, 2500));
                self.cut_for(site, cut_at, cut_at + 12_000);
            }
            Profile::Net | Profile::Clone | Profile::Toggles => self.net_fault(site, at_ms, until_ms),
            _ if self.rng.percent(50) => self.net_fault(site, at_ms, until_ms),
            _ => self.host_fault(site, at_ms, until_ms),
        }
    }

    pub fn cut_for(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        self.push(at_ms, Outside::Cut(site));
        self.push(until_ms, Outside::Join(site));
    }

    fn net_fault(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        let other = self.site();
        match self.rng.below(12) {
            0..=3 => self.cut_for(site, at_ms, until_ms),
            4 if site != other => {
                self.push(at_ms, Outside::CutOneWay(site, other));
                self.push(until_ms, Outside::Mend(site, other));
            }
            5 => {
                self.push(at_ms, Outside::CutAll);
                self.push(until_ms, Outside::MendAll);
            }
            6 | 7 => {
                self.push(at_ms, Outside::KillServer(site));
                self.push(until_ms, Outside::StartServer(site));
            }
            8 => self.push(at_ms, Outside::Lead(site)),
            9 => {
                let ms = self.rng.within((300, 3000));
                self.push(at_ms, Outside::Slow(site, ms));
                self.push(until_ms, Outside::Slow(site, 0));
            }
            10 => {
                let ms = self.rng.within((300, 4000));
                self.push(at_ms.saturating_sub(2000), Outside::Lag(site, ms));
                self.cut_for(site, at_ms, until_ms);
                self.push(until_ms + 6000, Outside::Lag(site, 0));
            }
            _ => {
                self.cut_for(site, at_ms, until_ms);
                let back = until_ms + self.rng.within((0, 2000));
                self.push(back, Outside::Lead(other));
            }
        }
    }

    fn host_fault(&mut self, site: usize, at_ms: u64, until_ms: u64) {
        match self.rng.below(13) {
            11 => {
                let departs = match self.rng.below(3) {
                    0 => Outside::Depart(site, Leaving::Move),
                    1 => Outside::Depart(site, Leaving::Stay),
                    _ => Outside::DepartLive(site),
                };
                self.push(at_ms, departs);
                if self.rng.percent(70) {
                    let goes = at_ms + self.rng.within((500, 12_000));
                    self.push(goes, Outside::PowerOff(site));
                    self.push(until_ms + 12_000, Outside::PowerOn(site, 1000));
                }
                self.reactivate(site);
            }
            0..=3 => {
                self.push(at_ms, Outside::PowerOff(site));
                let boots = self.rng.within((500, 5000));
                self.push(until_ms, Outside::PowerOn(site, boots));
            }
            4 => self.push(at_ms, Outside::KillGuard(site)),
            5 => {
                self.push(at_ms, Outside::KillServer(site));
                self.push(at_ms + 5, Outside::KillGuard(site));
                self.push(until_ms, Outside::StartServer(site));
            }
            6 => self.push(at_ms, Outside::Reseed(site)),
            7 => {
                self.push(at_ms, Outside::ReadOnly(site, true));
                self.push(until_ms, Outside::ReadOnly(site, false));
            }
            8 if self.rng.percent(40) => {
                for site in 0..self.setup.hosts.iter().filter(|host| host.clone_of.is_none()).count() {
                    self.push(at_ms, Outside::PowerOff(site));
                    let boots = self.rng.within((500, 8000));
                    self.push(until_ms, Outside::PowerOn(site, boots));
                }
            }
            9 => {
                let closes = match self.rng.below(3) {
                    0 => Outside::Mode(site, HostMode::Draining),
                    1 => Outside::Mode(site, HostMode::Maintenance),
                    _ => Outside::DrainLive(site),
                };
                self.push(at_ms, closes);
                self.reactivate(site);
            }
            10 => {
                let vm = self.vm();
                self.push(at_ms, Outside::GuestDies(vm));
            }
            _ => self.push(at_ms, Outside::Lead(site)),
        }
    }

    /// Makes the timings longer or shorter. Often a host misses the change, or is cut off right after it.
    pub fn change_timings(&mut self, at_ms: u64) {
        let (heartbeat_ms, freeze_after_ms, failover_after_ms) = match (self.profile, self.rng.below(6)) {
            // If no host may be fenced, the timings must not be shorter than an outage of the switch.
            (Profile::Gaps, drawn) => {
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
        self.push(at_ms, Outside::Timings(timings));
        if self.profile != Profile::Gaps && self.rng.percent(60) {
            let site = self.site();
            let cut_at = (at_ms + self.rng.within((0, 3000))).saturating_sub(1000);
            let until_ms = cut_at + self.length().max(failover_after_ms);
            self.cut_for(site, cut_at, until_ms);
        }
    }

    pub fn vm(&mut self) -> u64 {
        self.rng.within((1, self.setup.vms.len() as u64))
    }

    /// Requests of clients, and events in guests and pools.
    pub fn call(&mut self, at_ms: u64) {
        let (vm, force) = (self.vm(), self.rng.percent(50));
        let what = match self.rng.below(22) {
            0 | 1 => Outside::Ask(vm, OperationKind::Stop { force }),
            2..=4 => Outside::Ask(vm, OperationKind::Start),
            5 => Outside::Delete(vm, force),
            6 => Outside::GuestPowersOff(vm),
            7 => Outside::GuestDies(vm),
            8 => Outside::Ha(vm, HaPolicy::Off),
            9 => Outside::Ha(vm, HaPolicy::Auto),
            10 => Outside::Ask(vm, OperationKind::Reboot),
            11 => Outside::Ask(vm, OperationKind::Restart { force }),
            12 => Outside::Ask(vm, OperationKind::Reset),
            13 | 14 => Outside::Ask(vm, OperationKind::Pause),
            15 | 16 => Outside::Ask(vm, OperationKind::Resume),
            17 => Outside::Cancel(vm),
            18 => Outside::GuestHalts(vm),
            drawn => return self.silence(at_ms, vm, drawn),
        };
        self.push(at_ms, what);
    }

    /// Migrations within these times. Some meet a fault or a call of their own.
    pub fn migrations(&mut self, within: (u64, u64)) {
        for _ in 0..self.rng.within((5, 30)) {
            let (at_ms, vm, site) = (self.rng.within(within), self.vm(), self.site());
            self.push(at_ms, Outside::Migrate(vm, site));
            let meanwhile = at_ms + self.rng.within((0, 3000));
            match self.rng.below(12) {
                0 | 1 => self.add(meanwhile),
                2 | 3 => self.push(meanwhile, Outside::Cancel(vm)),
                4 => self.call(meanwhile),
                _ => {}
            }
        }
    }

    /// An agent or monitor is silent, or a pool is full, for a while.
    fn silence(&mut self, at_ms: u64, vm: u64, drawn: u64) {
        let (site, until_ms) = (self.site(), at_ms + self.length());
        let of = |is_so| match drawn {
            19 => Outside::AgentSilent(vm, is_so),
            20 => Outside::MonitorSilent(vm, is_so),
            _ => Outside::Full(site, is_so),
        };
        self.push(at_ms, of(true));
        self.push(until_ms, of(false));
    }
}

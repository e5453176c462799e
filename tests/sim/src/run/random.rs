//! Derives the cluster, its faults and its clients from a seed.

mod faults;
mod replicas;

use plasmavmc_types::{AgentPolicy, HaPolicy, Timings, TimingsFields};

use crate::breaks::{Break, Breaks};
use crate::rng::Rng;
use crate::setup::{Delays, Disks, HostSetup, Setup, VmSetup};
use crate::world::outside::Outside;
use faults::Faults;

const FAULTS_FROM_MS: u64 = 8000;
const HEAL_AT_MS: u64 = 70_000;
const REST_WITHIN_MS: u64 = 120_000;

/// The kind of simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// All kinds of events.
    Mixed,
    /// VMs without disks, so that only the leases protect them; the network and the servers fail.
    Net,
    /// Whole hosts are paused; only the locks of the disks protect the VMs.
    Pauses,
    /// Only the switch fails: no host may be fenced.
    Gaps,
    /// A machine with a copy of a host's disk starts.
    Clone,
    /// HA is switched off and on while hosts fail and return.
    Toggles,
    /// Guests power off and crash, and clients make calls.
    Calls,
    /// VMs with replicated disks; hosts, disks and the network fail.
    Replicas,
    /// VMs with replicated disks, and one failure: they must run again without a repair.
    SingleFailure,
}

impl Profile {
    pub fn of(seed: u64, broken: Option<Break>) -> Self {
        let usual = match seed % 10 {
            0 | 1 => Profile::Mixed,
            2 => Profile::Calls,
            3..=5 => Profile::Net,
            6 => Profile::Pauses,
            7 => Profile::Gaps,
            8 => Profile::Toggles,
            _ if seed % 20 == 9 => Profile::Clone,
            _ => Profile::Calls,
        };
        let replicas = if seed.is_multiple_of(7) {
            Profile::SingleFailure
        } else {
            Profile::Replicas
        };
        match broken {
            None if seed / 40 % 2 == 1 => replicas,
            None => usual,
            Some(broken) if broken.is_of_replicas() => replicas,
            Some(Break::FenceAfterGap | Break::FenceWithoutQuorum) => Profile::Gaps,
            Some(Break::SecondInstanceEarly | Break::StrangerAfterFence | Break::ClaimWithoutAttempt) => Profile::Clone,
            Some(Break::LeaseWithdrawn | Break::LeasedBeforeHeld) => Profile::Toggles,
            Some(Break::PowerOffMeansGone | Break::LeftAloneIsGone | Break::PauseForgotten) => Profile::Calls,
            Some(Break::GuardSleepsToo | Break::GuardHeldUp) => Profile::Net,
            Some(_) if usual == Profile::Gaps || usual == Profile::Pauses => Profile::Net,
            Some(_) => usual,
        }
    }
}

/// Whether no host and no server fails in this simulation: then no host may be fenced.
pub fn all_are_well(broken: Option<Break>, seed: u64) -> bool {
    Profile::of(seed, broken) == Profile::Gaps
}

/// The cluster of a seed, and its external events.
pub fn setup_of(seed: u64, broken: Option<Break>) -> (Setup, Vec<(u64, Outside)>) {
    let profile = Profile::of(seed, broken);
    let mut rng = Rng::new(seed ^ 0x5eed);
    let mut setup = Setup {
        seed,
        hosts: hosts(profile, &mut rng),
        vms: vms(profile, &mut rng),
        timings: timings(profile, &mut rng),
        delays: delays(profile, broken, &mut rng),
        breaks: broken.map(Breaks::of).unwrap_or_default(),
        heal_at_ms: HEAL_AT_MS,
        rest_within_ms: REST_WITHIN_MS,
        interrupt_percent: 0,
        guests_idle_from_ms: u64::MAX,
        guards_hang: false,
    };
    if profile == Profile::Replicas {
        setup.interrupt_percent = [0, 1, 3, 6][rng.index(4)];
        setup.guests_idle_from_ms = rng.within((FAULTS_FROM_MS, 4 * HEAL_AT_MS));
        setup.guards_hang = rng.percent(10);
    }
    let mut events = Vec::new();
    for (index, vm) in setup.vms.iter_mut().enumerate() {
        vm.created_ms = rng.within((1500, 6000));
        events.push((vm.created_ms, Outside::Create(index as u64 + 1)));
    }
    let mut faults = Faults {
        rng: &mut rng,
        setup: &setup,
        profile,
        events: &mut events,
    };
    if profile == Profile::SingleFailure {
        faults.single_failure(HEAL_AT_MS / 2);
    } else {
        add_faults(&mut faults);
        add_independent(&setup, profile, broken, &mut events);
    }
    events.push((HEAL_AT_MS, Outside::Heal));
    (setup, events)
}

fn add_faults(faults: &mut Faults<'_>) {
    let profile = faults.profile;
    let count = if profile == Profile::Gaps {
        3
    } else {
        faults.rng.within((2, 9))
    };
    for number in 0..count {
        // With gaps between them: two outages in direct succession look like one in which some host was heard.
        let at_ms = match profile {
            Profile::Gaps => FAULTS_FROM_MS + number * 20_000 + faults.rng.within((0, 5000)),
            _ => faults.rng.within((FAULTS_FROM_MS, HEAL_AT_MS - 6000)),
        };
        faults.add(at_ms);
    }
    let changes = if faults.rng.percent(40) {
        faults.rng.within((1, 4))
    } else {
        0
    };
    for _ in 0..changes {
        let at_ms = faults.rng.within((FAULTS_FROM_MS - 3000, HEAL_AT_MS - 2000));
        faults.change_timings(at_ms);
    }
    let calls = match profile {
        Profile::Gaps => 0,
        Profile::Calls => 40,
        _ => 3,
    };
    for _ in 0..faults.rng.within((0, calls)) {
        let at_ms = faults.rng.within((FAULTS_FROM_MS - 2000, HEAL_AT_MS - 2000));
        faults.call(at_ms);
    }
}

/// Adds the events that have random choices of their own, so that the other events of a seed stay the same.
fn add_independent(setup: &Setup, profile: Profile, broken: Option<Break>, events: &mut Vec<(u64, Outside)>) {
    let seed = setup.seed;
    if is_set_back(seed, profile, broken) {
        set_back(&mut Rng::new(seed ^ 0xd15c), setup, events);
    }
    if broken.is_none_or(|broken| matches!(broken, Break::GuardSleepsToo | Break::GuardHeldUp)) {
        events.extend(faults::of_guards(setup, profile));
    }
    if profile != Profile::Gaps && broken.map_or(!seed.is_multiple_of(3), Break::is_of_migrations) {
        let mut faults = Faults {
            rng: &mut Rng::new(seed ^ 0x1171),
            setup,
            profile,
            events,
        };
        faults.migrations((FAULTS_FROM_MS - 2000, HEAL_AT_MS - 1));
    }
}

/// Whether a disk is set back in this simulation. This does not change any other random choice.
fn is_set_back(seed: u64, profile: Profile, broken: Option<Break>) -> bool {
    let may_fail = !matches!(profile, Profile::Gaps | Profile::Pauses | Profile::Clone);
    match broken {
        None => may_fail && seed % 8 == 3,
        Some(broken) => broken == Break::SetBackVotes,
    }
}

/// Copies the disk of one member, and turns another off for a while. When that one returns, the first is set back to
/// its copy, and the third is turned off.
fn set_back(rng: &mut Rng, setup: &Setup, events: &mut Vec<(u64, Outside)>) {
    let voters = setup.hosts.iter().filter(|host| host.voter).count();
    let set_back = rng.index(voters);
    let (away, has_all) = ((set_back + 1) % voters, (set_back + 2) % voters);
    let copied = rng.within((FAULTS_FROM_MS, 25_000));
    let leaves = copied + rng.within((3000, 10_000));
    let returns = leaves + rng.within((2000, 15_000));
    events.extend([
        (copied, Outside::CopyDisk(set_back)),
        (leaves, Outside::PowerOff(away)),
        (returns, Outside::PowerOff(has_all)),
        (returns, Outside::SetBack(set_back)),
        (returns + 100, Outside::PowerOn(away, 500)),
        (returns + rng.within((4000, 15_000)), Outside::PowerOn(has_all, 500)),
    ]);
}

fn hosts(profile: Profile, rng: &mut Rng) -> Vec<HostSetup> {
    let count = rng.within((3, 5));
    let with_witness = rng.percent(25) || count == 4;
    let mut hosts: Vec<HostSetup> = (1..=count)
        .map(|number| HostSetup {
            rate_ppm: rng.within((950_000, 1_050_000)),
            wall_skew_ms: rng.within((0, 3000)),
            ..HostSetup::new(&format!("h{number}"))
        })
        .collect();
    if with_witness && let Some(last) = hosts.last_mut() {
        last.witness = true;
        last.name = "witness".to_owned();
    }
    if profile == Profile::Clone {
        let clone = HostSetup {
            clone_of: Some(0),
            voter: false,
            ..HostSetup::new("clone-of-h1")
        };
        hosts.push(clone);
    }
    hosts
}

fn vms(profile: Profile, rng: &mut Rng) -> Vec<VmSetup> {
    let count = rng.within((1, if profile == Profile::Replicas { 2 } else { 5 }));
    (0..count)
        .map(|number| {
            let mut vm = VmSetup::new(&format!("vm{}", number + 1));
            vm.disks = match profile {
                Profile::Net | Profile::Clone | Profile::Toggles => Disks::None,
                Profile::Pauses => Disks::Shared,
                Profile::Replicas | Profile::SingleFailure => Disks::Replicated,
                _ => *rng
                    .pick(&[Disks::None, Disks::Shared, Disks::None, Disks::Local, Disks::Replicated])
                    .unwrap_or(&Disks::None),
            };
            vm.memory_mb = rng.within((256, 1500));
            if matches!(profile, Profile::Mixed | Profile::Calls) {
                vm.agent = *rng
                    .pick(&[AgentPolicy::None, AgentPolicy::Optional, AgentPolicy::Required])
                    .unwrap_or(&AgentPolicy::None);
            }
            vm.priority = u8::try_from(rng.within((50, 150))).unwrap_or(100);
            if matches!(profile, Profile::Mixed | Profile::Calls | Profile::Clone) && rng.percent(15) {
                vm.ha = HaPolicy::Off;
            }
            vm
        })
        .collect()
}

fn timings(profile: Profile, rng: &mut Rng) -> Timings {
    let mut fields: TimingsFields = *Timings::default();
    // The smallest allowed margin, which just covers the largest allowed difference between clocks.
    if profile != Profile::Gaps && rng.percent(30) {
        fields.failover_after_ms = 5000;
    }
    if rng.percent(15) {
        (fields.heartbeat_ms, fields.freeze_after_ms, fields.failover_after_ms) = (500, 3000, 4000);
    }
    Timings::new(fields).unwrap_or_default()
}

fn delays(profile: Profile, broken: Option<Break>, rng: &mut Rng) -> Delays {
    let mut delays = Delays::random();
    match rng.below(4) {
        0 => (delays.late_percent, delays.late) = (12, (200, 4500)),
        1 => (delays.launch, delays.commit) = ((10, 100), (2, 300)),
        2 => (delays.net, delays.launch) = ((1, 120), (10, 200)),
        // Some messages are delayed for longer than it takes to fence a host.
        _ => (delays.late_percent, delays.late) = (3, (200, 12_000)),
    }
    if matches!(broken, Some(Break::ClaimWithoutSession | Break::OpenWithoutEpoch)) {
        (delays.late_percent, delays.late) = (30, (200, 12_000));
    }
    match profile {
        Profile::Replicas => delays.fail_percent = 2,
        Profile::Gaps | Profile::SingleFailure => {
            (delays.late_percent, delays.loss_percent, delays.commit) = (0, 0, (2, 30))
        }
        Profile::Calls => delays.fail_percent = 10,
        _ => {}
    }
    delays
}

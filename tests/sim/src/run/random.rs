//! Derives the cluster, its faults and its clients from a seed.

mod faults;
mod fences;
mod leases;
mod plots;
mod replicas;
mod rules;

use plasmavmc_types::{AgentPolicy, HaPolicy, Timings, TimingsFields};

use crate::breaks::{Break, BreakSet};
use crate::rng::Rng;
use crate::setup::{Delays, DiskSetup, HostSetup, SimSetup, VmSetup};
use crate::world::external::ExternalEvent;
use faults::FaultGenerator;
use plots::Plot;

const FAULTS_FROM_MS: u64 = 8000;
const HEAL_AT_MS: u64 = 70_000;
const CONVERGE_TIMEOUT_MS: u64 = 120_000;

/// The kind of simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultProfile {
    /// All kinds of events.
    Mixed,
    /// VMs without disks, so that only the leases protect them; the network and the servers fail.
    Net,
    /// Whole hosts are paused; only the locks and the fences of the disks protect the VMs.
    Pauses,
    /// Only the switch fails: no host may be fenced.
    SwitchOutages,
    /// Only disks stand still, and the switch blinks: no VM may be frozen, either.
    Hesitations,
    /// Leaders try to fence hosts that may be well, while voters restart, stall and change, and so do the timings.
    Suspicions,
    /// A machine with a copy of a host's disk starts.
    Clone,
    /// HA is switched off and on while hosts fail and return.
    HaToggles,
    /// Guests power off and crash, and clients make calls.
    Calls,
    /// VMs with replicated disks; hosts, disks and the network fail.
    Replicas,
    /// VMs with replicated disks, and one failure: they must run again without a repair.
    SingleFailure,
}

impl FaultProfile {
    pub fn for_seed(seed: u64, broken: Option<Break>) -> Self {
        let default_profile = match seed % 10 {
            0 | 1 => FaultProfile::Mixed,
            2 => FaultProfile::Calls,
            3 | 4 => FaultProfile::Net,
            5 => FaultProfile::Suspicions,
            6 => FaultProfile::Pauses,
            7 => FaultProfile::SwitchOutages,
            8 => FaultProfile::HaToggles,
            _ if seed % 20 == 9 => FaultProfile::Clone,
            _ => FaultProfile::Hesitations,
        };
        let replicas = if seed.is_multiple_of(7) {
            FaultProfile::SingleFailure
        } else {
            FaultProfile::Replicas
        };
        match broken {
            None if seed / 40 % 2 == 1 => replicas,
            None => default_profile,
            Some(broken) if broken.affects_replicas() => replicas,
            Some(broken) if fences::storage_of(broken).is_some() => FaultProfile::Pauses,
            Some(Break::GrantToAnySession) => FaultProfile::Clone,
            Some(broken) if broken.affects_leases() => FaultProfile::Suspicions,
            Some(Break::FenceAfterGap) => FaultProfile::SwitchOutages,
            Some(Break::SecondInstanceEarly | Break::StrangerAfterFence | Break::ClaimWithoutAttempt) => {
                FaultProfile::Clone
            }
            Some(Break::LeaseWithdrawn | Break::LeasedBeforeHeld) => FaultProfile::HaToggles,
            Some(Break::PowerOffMeansGone | Break::LeftAloneIsGone | Break::PauseForgotten | Break::MoveResumes) => {
                FaultProfile::Calls
            }
            Some(Break::GuardSleepsToo | Break::GuardHeldUp) => FaultProfile::Net,
            Some(_) if default_profile.keeps_hosts_healthy() || default_profile == FaultProfile::Pauses => {
                FaultProfile::Net
            }
            Some(_) => default_profile,
        }
    }

    /// Whether no host and no server fails: then no host may be fenced.
    pub fn keeps_hosts_healthy(self) -> bool {
        matches!(self, FaultProfile::SwitchOutages | FaultProfile::Hesitations)
    }
}

/// The cluster of a seed, and its external events.
pub fn generate_setup(seed: u64, broken: Option<Break>) -> (SimSetup, Vec<(u64, ExternalEvent)>) {
    let profile = FaultProfile::for_seed(seed, broken);
    let mut rng = Rng::new(seed ^ 0x5eed);
    let mut setup = SimSetup {
        seed,
        hosts: random_hosts(profile, &mut rng),
        vms: random_vms(profile, &mut rng),
        timings: random_timings(profile, &mut rng),
        delays: random_delays(profile, broken, &mut rng),
        breaks: broken.map(BreakSet::with_masking_rules).unwrap_or_default(),
        heal_at_ms: HEAL_AT_MS,
        converge_timeout_ms: CONVERGE_TIMEOUT_MS,
        interrupt_percent: 0,
        guests_idle_from_ms: u64::MAX,
        guards_hang: false,
        has_disk_operations: profile == FaultProfile::Replicas
            && broken.map_or(seed % 2 == 1, Break::affects_operations),
    };
    if profile == FaultProfile::Replicas {
        draw_replica_settings(&mut setup, broken, &mut rng);
    }
    let mut events = Vec::new();
    for (index, vm) in setup.vms.iter_mut().enumerate() {
        vm.has_third_replica = broken.is_none()
            && seed.is_multiple_of(11)
            && setup.hosts.iter().filter(|host| host.voter && !host.witness).count() >= 3;
        vm.created_ms = rng.in_range((1500, 6000));
        events.push((vm.created_ms, ExternalEvent::Create(index as u64 + 1)));
    }
    let mut faults = FaultGenerator {
        rng: &mut rng,
        setup: &setup,
        profile,
        events: &mut events,
    };
    match profile {
        FaultProfile::SingleFailure => faults.add_single_failure(HEAL_AT_MS / 2),
        FaultProfile::Hesitations => faults.add_hesitations(FAULTS_FROM_MS),
        FaultProfile::Suspicions if let Some(plot) = choose_plot(seed, broken) => faults.add_plot(plot),
        _ => {
            add_faults(&mut faults);
            add_independent_events(&setup, profile, broken, &mut events);
        }
    }
    if profile == FaultProfile::Replicas {
        replicas::add_rot(&setup, broken, &mut events);
        replicas::add_disk_changes(&setup, &mut events);
    }
    if broken == Some(Break::NoSession) && profile == FaultProfile::Replicas {
        replicas::add_unnoticed_fences(&setup, &mut events);
    }
    if setup.has_disk_operations {
        replicas::add_operations(&setup, broken, &mut events);
    }
    let has_rules = matches!(
        profile,
        FaultProfile::Mixed | FaultProfile::Calls | FaultProfile::Net | FaultProfile::Replicas
    );
    if has_rules && broken.is_none_or(Break::needs_rules) {
        rules::add(&mut setup, &mut events);
    }
    fences::add(&mut setup, profile, broken, &mut events);
    events.push((HEAL_AT_MS, ExternalEvent::Heal));
    (setup, events)
}

fn draw_replica_settings(setup: &mut SimSetup, broken: Option<Break>, rng: &mut Rng) {
    setup.interrupt_percent = [0, 1, 3, 6][rng.index(4)];
    setup.guests_idle_from_ms = rng.in_range((FAULTS_FROM_MS, 4 * HEAL_AT_MS));
    setup.guards_hang = rng.percent_chance(10);
    // A guest that goes on soon overwrites what it has copied up.
    if broken == Some(Break::NoSealAfterRepair) {
        setup.guests_idle_from_ms = HEAL_AT_MS;
    }
    if broken == Some(Break::IdleReplica) {
        setup.guests_idle_from_ms = rng.in_range((FAULTS_FROM_MS, HEAL_AT_MS / 2));
    }
}

/// Half of the seeds follow a plot.
fn choose_plot(seed: u64, broken: Option<Break>) -> Option<Plot> {
    match broken {
        Some(broken) => Plot::that_reveals(broken),
        None => Plot::ALL
            .get(Rng::new(seed ^ 0x9107).index(2 * Plot::ALL.len()))
            .copied(),
    }
}

fn add_faults(faults: &mut FaultGenerator<'_>) {
    let profile = faults.profile;
    let count = if profile == FaultProfile::SwitchOutages {
        3
    } else {
        faults.rng.in_range((2, 9))
    };
    for number in 0..count {
        // Spaced apart: two outages in direct succession look like one during which some host sent a heartbeat.
        let at_ms = match profile {
            FaultProfile::SwitchOutages => FAULTS_FROM_MS + number * 20_000 + faults.rng.in_range((0, 5000)),
            _ => faults.rng.in_range((FAULTS_FROM_MS, HEAL_AT_MS - 6000)),
        };
        faults.add_random_fault(at_ms);
    }
    let changes = if faults.rng.percent_chance(40) {
        faults.rng.in_range((1, 4))
    } else {
        0
    };
    for _ in 0..changes {
        let at_ms = faults.rng.in_range((FAULTS_FROM_MS - 3000, HEAL_AT_MS - 2000));
        faults.change_timings(at_ms);
    }
    let calls = match profile {
        FaultProfile::SwitchOutages => 0,
        FaultProfile::Calls => 40,
        _ => 3,
    };
    for _ in 0..faults.rng.in_range((0, calls)) {
        let at_ms = faults.rng.in_range((FAULTS_FROM_MS - 2000, HEAL_AT_MS - 2000));
        faults.add_client_call(at_ms);
    }
}

/// Adds the events that have random choices of their own, so that the other events of a seed stay the same.
fn add_independent_events(
    setup: &SimSetup,
    profile: FaultProfile,
    broken: Option<Break>,
    events: &mut Vec<(u64, ExternalEvent)>,
) {
    let seed = setup.seed;
    if has_disk_rollback(seed, profile, broken) {
        add_disk_rollback(&mut Rng::new(seed ^ 0xd15c), setup, events);
    }
    if broken.is_none_or(|broken| matches!(broken, Break::GuardSleepsToo | Break::GuardHeldUp)) {
        events.extend(faults::guard_faults(setup, profile));
    }
    if profile != FaultProfile::SwitchOutages && broken.map_or(!seed.is_multiple_of(3), Break::affects_migrations) {
        let mut faults = FaultGenerator {
            rng: &mut Rng::new(seed ^ 0x1171),
            setup,
            profile,
            events,
        };
        faults.add_migrations((FAULTS_FROM_MS - 2000, HEAL_AT_MS - 1));
    }
}

/// Whether a disk is rolled back in this simulation. This does not change any other random choice.
fn has_disk_rollback(seed: u64, profile: FaultProfile, broken: Option<Break>) -> bool {
    let may_fail = !matches!(
        profile,
        FaultProfile::SwitchOutages | FaultProfile::Pauses | FaultProfile::Clone | FaultProfile::Suspicions
    );
    match broken {
        None => may_fail && seed % 8 == 3,
        Some(broken) => broken == Break::SetBackVotes,
    }
}

/// Copies the disk of one member, and turns another off for a while. When that one returns, the first is rolled back to
/// its copy, and the third is turned off.
fn add_disk_rollback(rng: &mut Rng, setup: &SimSetup, events: &mut Vec<(u64, ExternalEvent)>) {
    let voters = setup.hosts.iter().filter(|host| host.voter).count();
    let set_back = rng.index(voters);
    let (away, has_all) = ((set_back + 1) % voters, (set_back + 2) % voters);
    let copied = rng.in_range((FAULTS_FROM_MS, 25_000));
    let leaves = copied + rng.in_range((3000, 10_000));
    let returns = leaves + rng.in_range((2000, 15_000));
    events.extend([
        (copied, ExternalEvent::CopyDisk(set_back)),
        (leaves, ExternalEvent::PowerOff(away)),
        (returns, ExternalEvent::PowerOff(has_all)),
        (returns, ExternalEvent::RollBackDisk(set_back)),
        (returns + 100, ExternalEvent::PowerOn(away, 500)),
        (
            returns + rng.in_range((4000, 15_000)),
            ExternalEvent::PowerOn(has_all, 500),
        ),
    ]);
}

fn random_hosts(profile: FaultProfile, rng: &mut Rng) -> Vec<HostSetup> {
    let count = rng.in_range((3, 5));
    let with_witness = rng.percent_chance(25) || count == 4;
    let mut hosts: Vec<HostSetup> = (1..=count)
        .map(|number| HostSetup {
            rate_ppm: rng.in_range((950_000, 1_050_000)),
            wall_skew_ms: rng.in_range((0, 3000)),
            ..HostSetup::new(&format!("h{number}"))
        })
        .collect();
    if with_witness && let Some(last) = hosts.last_mut() {
        last.witness = true;
        last.name = "witness".to_owned();
    }
    if profile == FaultProfile::Clone {
        let clone = HostSetup {
            clone_of: Some(0),
            voter: false,
            ..HostSetup::new("clone-of-h1")
        };
        hosts.push(clone);
    }
    hosts
}

fn random_vms(profile: FaultProfile, rng: &mut Rng) -> Vec<VmSetup> {
    let count = rng.in_range((1, if profile == FaultProfile::Replicas { 2 } else { 5 }));
    (0..count)
        .map(|number| {
            let mut vm = VmSetup::new(&format!("vm{}", number + 1));
            vm.disks = match profile {
                FaultProfile::Net | FaultProfile::Clone | FaultProfile::HaToggles | FaultProfile::Suspicions => {
                    DiskSetup::None
                }
                FaultProfile::Pauses => DiskSetup::Shared,
                FaultProfile::Replicas | FaultProfile::SingleFailure => DiskSetup::Replicated,
                _ => *rng
                    .pick(&[
                        DiskSetup::None,
                        DiskSetup::Shared,
                        DiskSetup::None,
                        DiskSetup::Local,
                        DiskSetup::Replicated,
                    ])
                    .unwrap_or(&DiskSetup::None),
            };
            vm.memory_mb = rng.in_range((256, 1500));
            if matches!(profile, FaultProfile::Mixed | FaultProfile::Calls) {
                vm.agent = *rng
                    .pick(&[AgentPolicy::None, AgentPolicy::Optional, AgentPolicy::Required])
                    .unwrap_or(&AgentPolicy::None);
            }
            vm.priority = u8::try_from(rng.in_range((50, 150))).unwrap_or(100);
            if matches!(profile, FaultProfile::Mixed | FaultProfile::Calls | FaultProfile::Clone)
                && rng.percent_chance(15)
            {
                vm.ha = HaPolicy::Off;
            }
            vm
        })
        .collect()
}

fn random_timings(profile: FaultProfile, rng: &mut Rng) -> Timings {
    let mut fields: TimingsFields = *Timings::default();
    if profile == FaultProfile::Hesitations {
        return Timings::default();
    }
    // The smallest allowed margin, which just covers the largest allowed difference between clocks.
    if profile != FaultProfile::SwitchOutages && rng.percent_chance(30) {
        fields.failover_after_ms = 5000;
    }
    if rng.percent_chance(15) {
        (fields.heartbeat_ms, fields.freeze_after_ms, fields.failover_after_ms) = (500, 3000, 4000);
    }
    Timings::new(fields).unwrap_or_default()
}

fn random_delays(profile: FaultProfile, broken: Option<Break>, rng: &mut Rng) -> Delays {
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
        FaultProfile::Replicas => delays.fail_percent = 2,
        FaultProfile::SwitchOutages | FaultProfile::SingleFailure => {
            (delays.late_percent, delays.loss_percent, delays.commit) = (0, 0, (2, 30))
        }
        FaultProfile::Hesitations => (delays.late_percent, delays.net) = (0, (1, 10)),
        FaultProfile::Calls => delays.fail_percent = 10,
        _ => {}
    }
    delays
}

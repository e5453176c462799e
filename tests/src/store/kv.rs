//! `torture kv`: runs phases with faults until the time is over, and reports the result.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use super::faults::{Fault, FaultCounts, PlantedBug, Schedule};
use super::phase;
use super::phase::{Outcome, Plan};
use crate::lab::history::ViolationKind;
use crate::lab::hosts::{HostDiskKind, Lab, LabConfig};
use crate::lab::store::StoreCluster;

/// Hosts of every lab: five voters, or three voters and two spare hosts.
const HOSTS: usize = 5;
/// Enough for the data of a run. A member that keeps more would fill its disk.
const DISK_MIB: u32 = 512;
/// Further violations are counted but not printed.
const MAX_PRINTED_VIOLATIONS: usize = 20;

/// The options of the run.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Duration in minutes. Every fault occurs once, even if that takes longer.
    #[arg(long, default_value_t = 10.0)]
    pub minutes: f64,
    #[arg(long, value_enum, default_value_t = VoterCount::Both)]
    pub members: VoterCount,
    /// Repeats the faults of an earlier run (their effects still differ).
    #[arg(long)]
    pub seed: Option<u64>,
    /// Run members with this defect, and succeed if the checkers find it.
    #[arg(long = "break", value_enum)]
    pub sabotage: Option<PlantedBug>,
    /// Inject every fault once, on three members.
    #[arg(long)]
    pub quick: bool,
}

/// The number of voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum VoterCount {
    #[value(name = "3")]
    Three,
    #[value(name = "5")]
    Five,
    Both,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub kills: u64,
    /// Kinds of faults that never occurred.
    pub missed: Vec<Fault>,
    pub faults: BTreeMap<Fault, u64>,
    pub operations: usize,
    pub violations: usize,
    pub lost_writes: usize,
    pub watch_gaps: usize,
    pub seed: u64,
    pub phases: u64,
    pub unknown_outcomes: usize,
    pub compacted_replays: usize,
    pub slowest_recovery_s: f64,
    pub minutes: f64,
    pub violation_kinds: BTreeMap<ViolationKind, usize>,
    #[serde(rename = "break", skip_serializing_if = "Option::is_none")]
    pub sabotage: Option<PlantedBug>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caught: Option<bool>,
}

impl Report {
    /// Whether the run succeeded: it found the built-in defect, or without one it had all faults and no violation.
    pub fn is_success(&self) -> bool {
        match self.caught {
            Some(caught) => caught,
            None => self.violations == 0 && self.missed.is_empty(),
        }
    }

    fn has_safety_violation(&self) -> bool {
        self.violation_kinds.keys().any(|kind| kind.is_safety_violation())
    }

    fn add_phase(&mut self, outcome: &Outcome) {
        self.phases += 1;
        self.operations += outcome.verdict.operations;
        self.unknown_outcomes += outcome.unknown;
        self.compacted_replays += outcome.compacted_replays;
        self.slowest_recovery_s = self.slowest_recovery_s.max(outcome.recovered_in.as_secs_f64());
        for violation in &outcome.verdict.violations {
            if self.violations < MAX_PRINTED_VIOLATIONS {
                eprintln!("VIOLATION: {violation}");
            }
            self.violations += 1;
            *self.violation_kinds.entry(violation.kind()).or_default() += 1;
        }
        let count = |kind| self.violation_kinds.get(&kind).copied().unwrap_or(0);
        self.lost_writes = count(ViolationKind::LostWrite);
        self.watch_gaps = count(ViolationKind::Watch);
    }
}

/// Runs all phases.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let seed = options
        .seed
        .unwrap_or_else(|| rand::rng().random_range(0..u64::from(u32::MAX)));
    let started = Instant::now();
    let mut report = Report {
        seed,
        sabotage: options.sabotage,
        ..Report::default()
    };
    let mut tally = FaultCounts::default();
    let sizes: &[usize] = match options.members {
        _ if options.quick || options.sabotage.is_some() => &[3],
        VoterCount::Three => &[3],
        VoterCount::Five => &[5],
        VoterCount::Both => &[3, 5],
    };
    let minutes = if options.quick { 0.0 } else { options.minutes };
    let share = Duration::from_secs_f64(minutes * 60.0 / sizes.len() as f64);
    for voters in sizes {
        eprintln!("{voters} members, seed {seed}");
        // Each cluster size gets its own lab, so names can repeat.
        let lab = Lab::build(LabConfig {
            hosts: HOSTS,
            disk: HostDiskKind::Limited { mib: DISK_MIB },
        })?;
        lab.run(run_phases(&lab, options, *voters, share, &mut report, &mut tally))?;
        if report.violations > 0 {
            eprintln!(
                "logs of members: set {}=1 to keep the lab's directory",
                crate::lab::hosts::KEEP_ENV
            );
            break;
        }
    }
    report.kills = tally.kills;
    report.missed = if options.sabotage.is_some() {
        Vec::new()
    } else {
        tally.never_injected()
    };
    report.faults = tally.faults;
    report.minutes = started.elapsed().as_secs_f64() / 60.0;
    report.caught = options.sabotage.map(|_| report.has_safety_violation());
    Ok(report)
}

async fn run_phases(
    lab: &Lab,
    options: &Options,
    voters: usize,
    share: Duration,
    report: &mut Report,
    tally: &mut FaultCounts,
) -> anyhow::Result<()> {
    let env = options.sabotage.map(PlantedBug::env).unwrap_or_default();
    let fleet = StoreCluster::bootstrap(lab, voters, env).await?;
    let mut schedule = Schedule::new(options.sabotage, StdRng::seed_from_u64(report.seed ^ voters as u64));
    let length = Duration::from_secs(if options.quick { 3 } else { 7 });
    let end = Instant::now() + share;
    let mut struck = FaultCounts::default();
    // Faults that have not occurred yet are still injected after the time is over.
    while Instant::now() < end || (options.sabotage.is_none() && !struck.never_injected().is_empty()) {
        let plan = Plan {
            number: report.phases,
            seed: report.seed,
            mix: schedule.next(),
            length,
            voters,
        };
        let started = Instant::now();
        let outcome = phase::run(&fleet, &plan).await?;
        struck.merge(&outcome.tally);
        tally.merge(&outcome.tally);
        report.add_phase(&outcome);
        eprintln!(
            "phase {}: {:?}: {} operations, {} unknown, {} kills, recovered in {:.1?}, {:.1?} in all, {} violations",
            plan.number,
            plan.mix,
            outcome.verdict.operations,
            outcome.unknown,
            outcome.tally.kills,
            outcome.recovered_in,
            started.elapsed(),
            outcome.verdict.violations.len()
        );
        // After a violation, later ones may be only its consequences.
        if report.violations > 0 {
            break;
        }
    }
    Ok(())
}

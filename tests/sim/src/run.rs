//! Simulates many seeds on all cores, and summarizes the results.
//!
//! The seed determines everything: the cluster, the delays, the faults and the clients.

mod random;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use plasmavmc_core::snapshots::scrub;
use serde::Serialize;

use crate::breaks::{Break, BreakSet};
use crate::log::LogLevel;
use crate::world::check::Violation;
use crate::world::{SimCounters, World};

pub use random::{FaultProfile, generate_setup};

const CONVERGENCE_POLL_INTERVAL_MS: u64 = 500;

/// The result of one seed.
#[derive(Debug, Clone)]
pub struct SeedResult {
    pub seed: u64,
    pub violations: Vec<Violation>,
    pub counts: SimCounters,
    pub converged_after_ms: u64,
}

/// Simulates one seed to its end.
pub fn simulate_seed(seed: u64, broken: Option<Break>, log_level: Option<LogLevel>) -> (SeedResult, World) {
    simulate_with_breaks(
        seed,
        broken,
        broken.map(BreakSet::with_masking_rules).unwrap_or_default(),
        log_level,
    )
}

/// The faults are those that suit `broken`, but only the rules in `disabled` are disabled.
fn simulate_with_breaks(
    seed: u64,
    broken: Option<Break>,
    disabled: BreakSet,
    log_level: Option<LogLevel>,
) -> (SeedResult, World) {
    let (mut setup, events) = generate_setup(seed, broken);
    setup.breaks = disabled;
    let (heal_at_ms, converge_timeout_ms) = (setup.heal_at_ms, setup.converge_timeout_ms);
    let mut world = World::new(setup, log_level);
    let profile = FaultProfile::for_seed(seed, broken);
    for (at_ms, what) in events {
        world.schedule_at(at_ms, crate::world::SimEvent::External(what));
    }
    if profile == FaultProfile::SingleFailure {
        world.check_vms_survive(heal_at_ms - 5000, heal_at_ms);
    }
    world.run_until(heal_at_ms);
    // The second try of a repair has a pause of its own, which may follow that of a host whose disk has failed.
    let converge_timeout_ms = converge_timeout_ms + world.counts.rotted.min(1) * scrub::RETRY_AFTER_MS;
    let mut converged_after_ms = 0;
    while world.checker.violations.is_empty() {
        let missing = world.convergence_gaps();
        if missing.is_empty() {
            world.check_final_state();
            break;
        }
        if converged_after_ms >= converge_timeout_ms {
            world.report_violation("it comes to rest", missing.join("; "));
            break;
        }
        converged_after_ms += CONVERGENCE_POLL_INTERVAL_MS;
        world.run_until(heal_at_ms + converged_after_ms);
    }
    if profile == FaultProfile::Hesitations && world.counts.freezes > 0 {
        let freezes = world.counts.freezes;
        world.report_violation(
            "needless freeze",
            format!("{freezes} VMs were frozen on hosts that were well"),
        );
    }
    if profile.keeps_hosts_healthy() && world.counts.fences > 0 {
        let fences = world.counts.fences;
        world.report_violation("false fence", format!("{fences} hosts were fenced that were well"));
    }
    world.counts.replicated_seeds = u64::from(world.counts.resyncs > 0);
    let result = SeedResult {
        seed,
        violations: world.checker.violations.clone(),
        counts: world.counts,
        converged_after_ms,
    };
    (result, world)
}

/// Simulates one seed, with a full log if requested.
pub fn run_seed(seed: u64, broken: Option<Break>, trace: bool) -> bool {
    let log_level = trace.then_some(LogLevel::Detail);
    let (result, world) = simulate_seed(seed, broken, log_level);
    for line in &world.log.lines {
        println!("{:>9.3}  {}", line.at_ms as f64 / 1000.0, line.text);
    }
    for violation in &result.violations {
        eprintln!(
            "seed {seed}: {:.3} s: {}: {}",
            violation.at_ms as f64 / 1000.0,
            violation.rule,
            violation.text
        );
    }
    let mut summary = RunSummary::default();
    summary.add_seed_result(&result);
    print_json(&summary);
    result.violations.is_empty() != broken.is_some()
}

/// The results of all simulations of a run.
#[derive(Debug, Clone, Default, Serialize)]
pub struct RunSummary {
    seeds: u64,
    violations: u64,
    seeds_per_s: f64,
    #[serde(flatten)]
    pub counts: SimCounters,
    max_rest_ms: u64,
}

impl RunSummary {
    fn add_seed_result(&mut self, result: &SeedResult) {
        self.seeds += 1;
        self.violations += result.violations.len() as u64;
        self.counts += result.counts;
        self.max_rest_ms = self.max_rest_ms.max(result.converged_after_ms);
    }
}

/// Whether a break was detected, by which check and at which seed.
#[derive(Debug, Clone, Serialize)]
pub struct BreakDetection {
    pub caught: bool,
    seed: Option<u64>,
    seeds: u64,
    with: Vec<&'static str>,
    pub rule: Option<&'static str>,
    /// Healthy hosts that were fenced, in all seeds.
    pub false_fences: u64,
}

/// The state that all threads of a run share.
struct WorkerState {
    next: AtomicU64,
    stop: AtomicBool,
    sum: Mutex<(RunSummary, BTreeMap<u64, Vec<Violation>>)>,
}

/// Simulates seeds on all cores. With a break, stops at the first seed that detects it; otherwise runs all.
pub fn simulate_seeds(from: u64, seeds: u64, broken: Option<Break>) -> (RunSummary, BTreeMap<u64, Vec<Violation>>) {
    let began = Instant::now();
    let shared = WorkerState {
        next: AtomicU64::new(from),
        stop: AtomicBool::new(false),
        sum: Mutex::new((RunSummary::default(), BTreeMap::new())),
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| run_worker(&shared, from + seeds, broken, began));
        }
    });
    let (mut sum, failed) = shared.sum.into_inner().unwrap_or_default();
    sum.seeds_per_s = (sum.seeds as f64 / began.elapsed().as_secs_f64().max(1e-9) * 10.0).round() / 10.0;
    (sum, failed)
}

fn run_worker(shared: &WorkerState, end: u64, broken: Option<Break>, began: Instant) {
    loop {
        let seed = shared.next.fetch_add(1, Ordering::Relaxed);
        if seed >= end || shared.stop.load(Ordering::Relaxed) {
            return;
        }
        let (mut result, _) = simulate_seed(seed, broken, None);
        // A violation is due to the break only if the same faults cause none without it.
        if broken.is_some_and(|broken| !broken.is_untolerated_fault())
            && !result.violations.is_empty()
            && let Some(violation) = simulate_with_breaks(seed, broken, BreakSet::default(), None)
                .0
                .violations
                .first()
        {
            eprintln!(
                "seed {seed} fails without the break too: {}: {}",
                violation.rule, violation.text
            );
            result.violations.clear();
        }
        let Ok(mut sum) = shared.sum.lock() else { return };
        sum.0.add_seed_result(&result);
        if !result.violations.is_empty() {
            if broken.is_some() {
                shared.stop.store(true, Ordering::Relaxed);
            } else {
                for violation in &result.violations {
                    eprintln!(
                        "seed {seed}: {} ms: {}: {}",
                        violation.at_ms, violation.rule, violation.text
                    );
                }
            }
            sum.1.insert(seed, result.violations);
        }
        if broken.is_none() && sum.0.seeds.is_multiple_of(500) {
            let rate = sum.0.seeds as f64 / began.elapsed().as_secs_f64().max(1e-9);
            eprintln!(
                "{} seeds, {rate:.0} a second, {} violations",
                sum.0.seeds, sum.0.violations
            );
        }
    }
}

pub fn run_seeds(from: u64, seeds: u64, broken: Option<Break>) -> bool {
    let Some(broken) = broken else {
        let (sum, _) = simulate_seeds(from, seeds, None);
        print_json(&sum);
        return sum.violations == 0;
    };
    let caught = detect_break(from, seeds, broken);
    print_json(&caught);
    caught.caught
}

pub fn detect_break(from: u64, seeds: u64, broken: Break) -> BreakDetection {
    let (sum, failed) = simulate_seeds(from, seeds, Some(broken));
    let first = failed.iter().next();
    BreakDetection {
        caught: first.is_some(),
        seed: first.map(|(seed, _)| *seed),
        seeds: sum.seeds,
        with: broken.masking_rules().iter().map(|it| it.word()).collect(),
        false_fences: sum.counts.false_fences,
        rule: first.and_then(|(_, violations)| Some(violations.first()?.rule)),
    }
}

/// Tests every rule in turn.
pub fn check_all_breaks(seeds: u64) -> bool {
    let mut missed = Vec::new();
    let mut table = BTreeMap::new();
    for broken in Break::ALL.iter().copied().filter(|it| !it.is_combination_only()) {
        let caught = detect_break(1, seeds, broken);
        let seed = caught.seed.map_or("-".to_owned(), |seed| seed.to_string());
        let with = if caught.with.is_empty() {
            "alone".to_owned()
        } else {
            format!("with {}", caught.with.join(", "))
        };
        println!(
            "{:<26} {:<8} seed {:>6}  {:<24} {}",
            broken.word(),
            if caught.caught { "caught" } else { "MISSED" },
            seed,
            caught.rule.unwrap_or("-"),
            with
        );
        if !caught.caught {
            missed.push(broken.word());
        }
        table.insert(broken.word(), caught);
    }
    #[derive(Serialize)]
    struct BreaksReport<'a> {
        breaks: usize,
        caught: usize,
        missed: Vec<&'a str>,
        table: BTreeMap<&'a str, BreakDetection>,
    }
    let passed = missed.is_empty();
    let all = BreaksReport {
        breaks: table.len(),
        caught: table.len() - missed.len(),
        missed,
        table,
    };
    print_json(&all);
    passed
}

fn print_json(value: &impl Serialize) {
    if let Ok(text) = serde_json::to_string(value) {
        println!("{text}");
    }
}

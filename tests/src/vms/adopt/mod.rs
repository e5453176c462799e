//! `torture adopt`: the owner of a VM, the guard, or both are killed at a random moment of the VM's lifetime, and
//! another process takes over.
//!
//! ```text
//!  this process ── starts ──▶ owner ── guard ── QEMU
//!       │ kills owner, guard or both, after a random time of its script
//!       ├─ starts ──▶ successor: adopts, reports what it found, ends every VM
//!       └─ compares the report with what ran before, and checks that nothing is left
//! ```
//! The run passes if the successor reports exactly the VMs whose QEMU was still alive, with the right process, and if
//! at the end no QEMU, socket, directory or descriptor is left.

mod heir;
mod owner;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use plasmavmc_guard::wire::ChildPhase;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

pub use heir::run as run_heir;
use owner::HOLD_STEP;
pub use owner::run as run_owner;

use crate::lab::machine::TestHost;

/// The maximum duration of an owner's script. The kill can come at any moment of it.
const MAX_SCRIPT_TIME: Duration = Duration::from_millis(900);
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(60);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// A successor that takes longer is reported.
const SLOW_ADOPTION: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// One cycle in this many kills the owner of a VM that is prepared and has not started yet.
const CYCLES_PER_HOLD: u32 = 8;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 200)]
    pub cycles: u32,
    #[arg(long)]
    pub seed: Option<u64>,
}

/// The directory of the two processes. Internal: `torture adopt` starts them.
#[derive(Debug, Clone, clap::Args)]
pub struct ChildArgs {
    #[arg(long)]
    pub dir: PathBuf,
    #[arg(long, default_value_t = 0)]
    pub script: u32,
}

/// Whether the owner of this cycle waits, with its VM prepared, until it is killed. Random kills hit this short moment
/// too rarely.
fn holds_before_start(cycle: u32) -> bool {
    cycle % CYCLES_PER_HOLD == CYCLES_PER_HOLD - 1
}

/// Which process is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Victim {
    Owner,
    Guard,
    Both,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub cycles: u32,
    pub victims: std::collections::BTreeMap<&'static str, u32>,
    /// What the successors found.
    pub prepared: u32,
    pub running: u32,
    pub stopping: u32,
    pub ended: u32,
    pub cleared: u32,
    pub nothing: u32,
    /// Cases in which the successor's report or the final state was wrong.
    pub wrong: u32,
    pub leaked: u32,
    pub leaked_fds: i64,
    /// Time from the kill of its guard to the owner's exit, if the owner survived.
    pub slowest_owner_ms: u128,
    pub slowest_heir_ms: u128,
    pub seed: u64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.wrong + self.leaked == 0 && self.leaked_fds <= 0 && self.prepared > 0 && self.running > 0
    }
}

/// The report of a successor: what it found and did.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct AdoptionReport {
    /// Phase and process of each running VM.
    pub machines: Vec<(String, i32)>,
    pub ended: usize,
    pub cleared: usize,
    pub left_alone: Vec<String>,
    pub inherit_ms: u128,
    pub end_ms: u128,
}

pub async fn run(options: &Options) -> Result<Report> {
    let seed = options.seed.unwrap_or_else(|| rand::rng().random());
    let mut random = StdRng::seed_from_u64(seed);
    let place = TestHost::new().await?;
    let mut report = Report {
        seed,
        ..Report::default()
    };
    // Starts the guard, which the whole run uses unless it is killed.
    place.hypervisor().guard_client.list().await?;
    let mut fds_at_first = None;
    for cycle in 0..options.cycles {
        let victims = [Victim::Owner, Victim::Both, Victim::Guard];
        // An owner that holds its VM never exits by itself.
        let choice = if holds_before_start(cycle) { 2 } else { victims.len() };
        let victim = victims[random.random_range(0..choice)];
        // Squared, to favour early moments: the start is short, and has the most steps that a kill can interrupt.
        let after = MAX_SCRIPT_TIME.mul_f64(random.random::<f64>().powi(2));
        let complaint = run_cycle(&place, cycle, victim, after, &mut report).await;
        report.cycles += 1;
        let name = match victim {
            Victim::Owner => "owner",
            Victim::Guard => "guard",
            Victim::Both => "both",
        };
        *report.victims.entry(name).or_default() += 1;
        if let Err(error) = complaint {
            report.wrong += 1;
            eprintln!("cycle {cycle} ({victim:?} after {after:?}, seed {seed}): {error:#}");
        }
        let left = leftovers(&place).await;
        if !left.is_empty() {
            report.leaked += 1;
            eprintln!("cycle {cycle} ({victim:?} after {after:?}, seed {seed}): left: {left:?}");
            clean_up_host(&place);
        }
        let fds = own_fds();
        let first = *fds_at_first.get_or_insert(fds);
        report.leaked_fds = fds - first;
        if cycle % 20 == 19 {
            eprintln!("{} cycles: {} wrong, {} leaked", cycle + 1, report.wrong, report.leaked);
        }
    }
    Ok(report)
}

async fn run_cycle(place: &TestHost, cycle: u32, victim: Victim, after: Duration, report: &mut Report) -> Result<()> {
    let mut owner = spawn_child("vm-owner", place.directory(), cycle)?;
    if holds_before_start(cycle) {
        let said = owner.stdout.as_mut().context("the owner has no output")?;
        let mut steps = BufReader::new(said).lines();
        let held = async {
            while steps.next_line().await?.context("the owner ended early")? != HOLD_STEP {}
            anyhow::Ok(())
        };
        tokio::time::timeout(SUCCESSOR_TIMEOUT, held)
            .await
            .context("the owner prepares no VM")??;
    } else {
        tokio::time::sleep(after).await;
    }
    if victim != Victim::Owner
        && let Some(guard) = guard_pid(place).await
    {
        // An error means that the guard has already ended.
        let _ = kill_process(guard, Signal::KILL);
    }
    if victim != Victim::Guard {
        let _ = owner.start_kill();
    }
    // An owner that survives its guard continues its script, and exits at its end.
    let waited = Instant::now();
    if tokio::time::timeout(SUCCESSOR_TIMEOUT, owner.wait()).await.is_err() {
        owner.start_kill()?;
        let output = owner.wait_with_output().await?;
        let steps = String::from_utf8_lossy(&output.stdout).replace('\n', " ");
        bail!("the owner hangs after these steps: {steps}");
    }
    report.slowest_owner_ms = report.slowest_owner_ms.max(waited.elapsed().as_millis());
    await_pending_starts(place).await?;
    let before = LiveProcesses {
        qemus: place.qemus(),
        all: place.processes(),
    };

    let begun = Instant::now();
    let heir = spawn_child("vm-heir", place.directory(), cycle)?;
    let output = tokio::time::timeout(SUCCESSOR_TIMEOUT, heir.wait_with_output())
        .await
        .context("the heir hangs")??;
    let took = begun.elapsed();
    report.slowest_heir_ms = report.slowest_heir_ms.max(took.as_millis());
    let said = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "the heir failed: {said}");
    let testimony: AdoptionReport =
        serde_json::from_str(said.lines().last().unwrap_or_default()).context("its words")?;
    if took > SLOW_ADOPTION {
        eprintln!("cycle {cycle} ({victim:?}): the heir took {took:?}: {testimony:?}");
    }
    check_adoption(&testimony, &before, report)
}

/// The processes that run before the successor starts.
struct LiveProcesses {
    qemus: Vec<Pid>,
    /// Including processes that have not yet become a QEMU: without a guard nothing reports when they do.
    all: Vec<Pid>,
}

/// Waits for starts that a guard is still executing: a request stays valid after its sender's death.
async fn await_pending_starts(place: &TestHost) -> Result<()> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    while let Ok(guard) = plasmavmc_guard::client::Client::connect(&place.guard_directory()) {
        // An error means that the guard is gone.
        let Ok(held) = guard.list_children().await else { break };
        let is_under_way = |phase: &ChildPhase| {
            matches!(
                phase,
                ChildPhase::Preparing | ChildPhase::Registered | ChildPhase::Ending
            )
        };
        if !held.iter().any(|held| is_under_way(&held.phase)) {
            break;
        }
        ensure!(Instant::now() < deadline, "a start takes for ever: {held:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn check_adoption(testimony: &AdoptionReport, before: &LiveProcesses, report: &mut Report) -> Result<()> {
    let raw = |pids: &[Pid]| -> Vec<i32> { pids.iter().map(|pid| pid.as_raw_pid()).collect() };
    let (living, all) = (raw(&before.qemus), raw(&before.all));
    let told: Vec<i32> = testimony.machines.iter().map(|(_, pid)| *pid).collect();
    for (phase, _) in &testimony.machines {
        match phase.as_str() {
            "Prepared" => report.prepared += 1,
            "Running" => report.running += 1,
            _ => report.stopping += 1,
        }
    }
    report.ended += testimony.ended as u32;
    report.cleared += testimony.cleared as u32;
    if testimony.machines.is_empty() && testimony.ended + testimony.cleared == 0 {
        report.nothing += 1;
    }
    ensure!(
        testimony.left_alone.is_empty(),
        "left alone: {:?}",
        testimony.left_alone
    );
    // A VM that was already ending may be reported as ended.
    ensure!(
        told.iter().all(|pid| all.contains(pid)),
        "{told:?} is told, {living:?} lived, with {all:?}"
    );
    let missed = living.iter().filter(|pid| !told.contains(pid)).count();
    ensure!(
        missed <= testimony.ended,
        "{living:?} lived, {told:?} is told: {testimony:?}"
    );
    Ok(())
}

fn spawn_child(what: &str, dir: &Path, script: u32) -> Result<Child> {
    Ok(Command::new(std::env::current_exe()?)
        .arg(what)
        .arg("--dir")
        .arg(dir)
        .args(["--script", &script.to_string()])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?)
}

async fn guard_pid(place: &TestHost) -> Option<Pid> {
    let client = plasmavmc_guard::client::Client::connect(&place.guard_directory()).ok()?;
    Pid::from_raw(client.status().await.ok()?.pid)
}

/// What the successor should have removed. Processes that are ending get a moment.
async fn leftovers(place: &TestHost) -> Vec<String> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let mut left: Vec<String> = place.qemus().iter().map(|pid| format!("QEMU {pid}")).collect();
        let directories = std::fs::read_dir(&place.hypervisor().vms)
            .into_iter()
            .flatten()
            .flatten();
        left.extend(directories.map(|entry| entry.path().display().to_string()));
        match place.hypervisor().guard_client.list().await {
            Ok(held) => left.extend(held.iter().map(|held| format!("held: {held:?}"))),
            Err(error) => left.push(format!("the guard: {error}")),
        }
        if left.is_empty() || Instant::now() > deadline {
            return left;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Cleans up, so that one failed cycle does not fail the following ones.
fn clean_up_host(place: &TestHost) {
    for pid in place.qemus() {
        let _ = kill_process(pid, Signal::KILL);
    }
    let _ = std::fs::remove_dir_all(&place.hypervisor().vms);
}

fn own_fds() -> i64 {
    std::fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as i64)
}

//! The history of a walk, its findings and its figures.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::Serialize;

use super::coverage::Pairs;

/// How many lines of a VM's history are printed with a finding.
const LAST_STEPS: usize = 24;
const MISSING_PAIRS_SHOWN: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Category {
    LostWrite,
    DoubleRun,
    /// A snapshot, backup, clone or export holds what the guest never had at that time.
    WrongPoint,
    /// Something could go on, and does not.
    Stuck,
    /// An action was accepted and failed, without a fault.
    Failed,
    /// An action was refused without a good reason.
    Refused,
    /// A VM was frozen or has booted, or a host was fenced, and no fault explains it.
    Needless,
    Leftover,
    /// A program has panicked or ended, or the lab is broken.
    Crash,
}

impl Category {
    /// Whether a slow machine can cause it.
    pub fn may_be_late(self) -> bool {
        matches!(self, Self::Stuck | Self::Failed)
    }
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub seed: u64,
    pub world: String,
    pub steps: u64,
    /// How many steps were done, refused, failed, or left without an answer.
    pub outcomes: BTreeMap<&'static str, u64>,
    pub faults: u64,
    /// Those of them that had to cost no VM.
    pub hesitations: u64,
    pub steps_per_min: u64,
    pub faults_per_min: f64,
    pub acked: u64,
    pub boots: u64,
    pub findings: Vec<String>,
    pub lost_writes: u64,
    pub double_runs: u64,
    pub wrong_points: u64,
    pub crashes: u64,
    /// Late answers while the machine was overloaded.
    pub overloaded: Vec<String>,
    pub pairs_met: usize,
    pub pairs_missing: usize,
}

#[derive(Debug)]
pub struct Record {
    /// With the VM that each line is about, or none for faults.
    history: Mutex<Vec<(String, String)>>,
    report: Mutex<Report>,
    /// Where the history and the logs of a failure are kept.
    directory: PathBuf,
}

impl Record {
    pub fn new(seed: u64) -> Self {
        let name = format!("plasmavmc-walk-{seed}-{}", std::process::id());
        Self {
            history: Mutex::default(),
            report: Mutex::new(Report {
                seed,
                ..Report::default()
            }),
            directory: std::env::temp_dir().join(name),
        }
    }

    /// Adds a line that can be typed: a command, or nothing, and a comment with the time as in the servers' logs.
    pub fn note(&self, vm: &str, command: &str, comment: &str) {
        let ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let (seconds, ms) = (ms.as_secs(), ms.subsec_millis());
        let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
        let line = format!("{command} # {hour:02}:{minute:02}:{second:02}.{ms:03} {comment}");
        self.history
            .lock()
            .push((vm.to_owned(), line.trim().replace('\n', " ")));
    }

    pub fn count(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.report.lock());
    }

    pub fn report(&self, category: Category, vm: &str, text: &str) {
        let finding = format!("{category:?}: {vm} {text}");
        self.note(vm, "", &format!("FINDING {finding}"));
        let history = self.history.lock();
        let related = history.iter().filter(|(about, _)| about == vm || about.is_empty());
        let lines: Vec<&str> = related.map(|(_, line)| line.as_str()).collect();
        eprintln!("\n{}\n", lines[lines.len().saturating_sub(LAST_STEPS)..].join("\n"));
        self.count(|report| {
            report.lost_writes += u64::from(category == Category::LostWrite);
            report.double_runs += u64::from(category == Category::DoubleRun);
            report.wrong_points += u64::from(category == Category::WrongPoint);
            report.crashes += u64::from(category == Category::Crash);
            report.findings.push(finding);
        });
    }

    pub fn excuse(&self, vm: &str, text: &str, load: f64) {
        let text = format!(
            "this machine is overloaded (it runs {load:.0} times slower than alone), so this is not judged: {vm} {text}"
        );
        eprintln!("{text}");
        self.note(vm, "", &text);
        self.count(|report| report.overloaded.push(text));
    }

    pub fn findings(&self) -> usize {
        self.report.lock().findings.len()
    }

    pub fn print_progress(&self, slowdown: f64) {
        let report = self.report.lock();
        let (steps, faults, findings) = (report.steps, report.faults, report.findings.len());
        eprintln!(
            "{steps} steps, {faults} faults, {findings} findings; the machine is {slowdown:.0} times slower than idle"
        );
    }

    /// Saves the history, and the logs of the hosts in the directory of a lab.
    pub fn keep(&self, lab: &Path) -> Result<()> {
        let keep = || {
            std::fs::create_dir_all(&self.directory)?;
            let mut file = File::create(self.directory.join("history.sh"))?;
            let history = self.history.lock();
            history.iter().try_for_each(|(_, line)| writeln!(file, "{line}"))?;
            super::world::logs(lab).try_for_each(|(name, log)| std::fs::copy(log, self.directory.join(name)).map(drop))
        };
        keep().with_context(|| format!("writing to {}", self.directory.display()))?;
        eprintln!("the history and the logs are in {}", self.directory.display());
        Ok(())
    }

    pub fn into_report(self, walked: Duration, pairs: Pairs) -> Report {
        if (1..=MISSING_PAIRS_SHOWN).contains(&pairs.missing.len()) {
            eprintln!("pairs that have not met: {}", pairs.missing.join(" "));
        }
        let (report, minutes) = (self.report.into_inner(), walked.as_secs_f64() / 60.0);
        Report {
            steps_per_min: (report.steps as f64 / minutes) as u64,
            faults_per_min: (report.faults as f64 / minutes * 10.0).round() / 10.0,
            pairs_met: pairs.met,
            pairs_missing: pairs.missing.len(),
            ..report
        }
    }
}

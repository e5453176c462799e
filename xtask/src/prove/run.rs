//! Runs cases as processes: several at a time, except those that need the machine for themselves.

use std::ffi::OsString;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::outcome::ProofOutcome;
use super::status::{Entry, profile_of, results_dir};
use crate::catalog::Case;
use crate::checkout::{Checkout, Profile};
use crate::deadline::Interrupt;
use crate::nextest::{self, Nextest};
use crate::root::RootAccess;
use crate::{build, remote, step};

/// A case is ended after so many times its usual duration.
const TIMEOUT_FACTOR: u64 = 10;
/// The exit status of `timeout` when it has ended its command.
const EXIT_TIMED_OUT: i32 = 124;
/// Each torture has a cluster of its own, with guests.
const MAX_PARALLEL: usize = 4;
/// In `.config/nextest.toml`.
const NEXTEST_PROFILE: &str = "slow";
const LOG_TAIL_LINES: usize = 30;
/// Runs a command, and ends it when the input closes. A parent-death signal would not pass through sudo.
const KILL_ON_EOF_SCRIPT: &str = r#"exec 3<&0; (read -r _ <&3; kill $$) &>/dev/null & exec "$@" </dev/null 3<&-"#;

pub struct Runner<'a> {
    pub checkout: &'a Checkout,
    pub profile: Profile,
    pub root: RootAccess,
    pub nextest: Option<Nextest<'a>>,
    pub interrupt: Interrupt,
    pub record: bool,
}

/// The first case of the queue that fits into the time that is left, unless it has to wait for those that run.
fn next_case(queue: &[Entry], running: &[&Case], slots: usize, left: Duration) -> Option<usize> {
    let next = queue.iter().position(|entry| entry.estimate() <= left)?;
    let is_shared = !queue[next].case.alone && running.iter().all(|case| !case.alone);
    (running.len() < if is_shared { slots } else { 1 }).then_some(next)
}

impl Runner<'_> {
    /// Takes cases from the queue, and calls `done` for each when it ends. One that fails does not stop the others.
    pub fn run_all(
        &self,
        queue: &mut Vec<Entry>,
        budget: Duration,
        mut done: impl FnMut(&Entry, ProofOutcome) -> Result<()>,
    ) -> Result<()> {
        let slots = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_PARALLEL));
        let (begun, count) = (Instant::now(), queue.len());
        let (sender, ended) = sync_channel(slots);
        std::thread::scope(|scope| {
            let mut running = Vec::new();
            loop {
                while let Some(next) = next_case(queue, &running, slots, budget.saturating_sub(begun.elapsed())) {
                    let entry = queue.remove(next);
                    let Case { name, about, .. } = entry.case;
                    step::announce(&format!("{name} ({} of {count}): {about}", count - queue.len()));
                    eprintln!("    {}", entry.command());
                    running.push(entry.case);
                    let sender = sender.clone();
                    scope.spawn(move || sender.send((self.run(&entry, count > 1), entry)).ok());
                }
                if running.is_empty() {
                    return Ok(());
                }
                let (outcome, entry) = ended.recv()?;
                // A case that was interrupted has neither passed nor failed.
                ensure!(
                    !self.interrupt.is_set(),
                    "interrupted: the same command goes on from here"
                );
                running.retain(|case| case.name != entry.case.name);
                done(&entry, outcome.unwrap_or_else(|error| ProofOutcome::from_error(&error)))?;
            }
        })
    }

    /// Progress goes to stderr, or with `logs` to a file. An error means that the case could not be started.
    fn run(&self, entry: &Entry, logs: bool) -> Result<ProofOutcome> {
        let (case, line) = (entry.case, &entry.command());
        let tests = self.nextest.as_ref().filter(|_| case.is_tests());
        let command = match tests {
            Some(nextest) => {
                // The record of an earlier run must not count for this one.
                let _ = std::fs::remove_file(nextest.junit_path(NEXTEST_PROFILE));
                let mut command = nextest.command(NEXTEST_PROFILE);
                command.args(["--filterset", &case.test_filter()]);
                command
            }
            None => {
                let (name, arguments) = line.split_once(' ').unwrap_or((line, ""));
                let arguments: Vec<OsString> = arguments.split_whitespace().map(OsString::from).collect();
                remote::forwarded_command(self.checkout, profile_of(case, self.profile), name, &arguments)?
            }
        };
        let directory = results_dir(self.checkout);
        let [output, log] = ["out", "log"].map(|extension| directory.join(&case.name).with_extension(extension));
        let mut command = self.supervised_command(&command, case);
        command.stdin(Stdio::piped()).stdout(create_file(&output)?);
        if logs {
            eprintln!("    its progress goes to {}", log.display());
            command.stderr(create_file(&log)?);
        }
        let begun = Instant::now();
        let mut child = command.spawn().with_context(|| format!("cannot start {line}"))?;
        self.interrupt
            .await_interrupt(|| (!matches!(child.try_wait(), Ok(None))).then(String::new));
        // This closes its input, which ends it after an interrupt.
        let status = child.wait()?;
        let mut outcome = match tests {
            Some(nextest) => ProofOutcome::from_tests(nextest::parse_junit(&read_or_empty(
                &nextest.junit_path(NEXTEST_PROFILE),
            ))),
            None => ProofOutcome::from_report(case, &read_or_empty(&output)),
        };
        match status.code() {
            Some(0) => {}
            Some(EXIT_TIMED_OUT) => {
                outcome.add_failure(format!("it did not end in {} minutes", case.minutes * TIMEOUT_FACTOR))
            }
            _ => outcome.add_failure(format!("it ended with {status}")),
        }
        outcome.duration_s = begun.elapsed().as_secs();
        if logs && outcome.failed > 0 && !self.interrupt.is_set() {
            let log = read_or_empty(&log);
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("{}", lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n"));
        }
        Ok(outcome)
    }

    /// The command with a timeout. It also ends if this program is killed.
    fn supervised_command(&self, command: &Command, case: &Case) -> Command {
        let mut supervised = Command::new("bash");
        supervised
            .args([
                "-c",
                KILL_ON_EOF_SCRIPT,
                "prove",
                "timeout",
                "--foreground",
                "--kill-after=1m",
            ])
            .arg(format!("{}m", case.minutes * TIMEOUT_FACTOR))
            .arg(command.get_program())
            .args(command.get_args())
            .envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        build::export_build_paths(self.checkout, profile_of(case, self.profile), &mut supervised);
        if self.record {
            // The runbooks have tables of their own.
            supervised.env("PLASMAVMC_RECORD", "1");
        }
        self.root.wrap_command(supervised)
    }
}

fn create_file(path: &Path) -> Result<File> {
    File::create(path).with_context(|| format!("cannot make {}", path.display()))
}

/// A file that is missing has no result in it, which fails the case.
fn read_or_empty(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_case_begins_only_if_it_fits_and_has_room() {
        let queue = ["scale", "kv", "confinement"].map(Entry::named);
        let [alone, shared, _] = queue.each_ref().map(|entry| entry.case);
        let next = |running: &[&Case], minutes: u64| next_case(&queue, running, 2, Duration::from_secs(minutes * 60));
        assert_eq!(
            [60, 5, 1, 0].map(|left| next(&[], left)),
            [Some(0), Some(1), Some(2), None]
        );
        assert_eq!([60, 5].map(|left| next(&[shared], left)), [None, Some(1)]);
        assert_eq!((next(&[alone], 5), next(&[shared, shared], 5)), (None, None));
    }

    #[test]
    fn a_case_ends_when_its_input_closes_and_otherwise_keeps_its_status() {
        let start = |script| {
            let mut bash = Command::new("bash");
            bash.args(["-c", KILL_ON_EOF_SCRIPT, "prove", "sh", "-c", script]);
            bash.stdin(Stdio::piped()).spawn().unwrap()
        };
        assert_eq!(
            start("exec sleep 60").wait().unwrap().signal(),
            Some(signal_hook::consts::SIGTERM)
        );
        let mut child = start("exit 3");
        let _input = child.stdin.take();
        assert_eq!(child.wait().unwrap().code(), Some(3));
    }
}

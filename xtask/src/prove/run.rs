//! Runs kinds as processes: several at a time, except those that need the machine for themselves.

use std::ffi::OsString;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::sync_channel;
use std::time::Instant;

use anyhow::{Context, Result};

use super::outcome::ProofOutcome;
use crate::catalog::ProofKind;
use crate::checkout::{Checkout, Profile};
use crate::nextest::{self, Nextest};
use crate::root::RootAccess;
use crate::{build, remote, step};

/// A kind is ended after so many times its usual duration.
const TIMEOUT_FACTOR: u64 = 10;
/// The exit status of `timeout` when it has ended its command.
const EXIT_TIMED_OUT: i32 = 124;
/// Each torture has a cluster of its own, with guests.
const MAX_PARALLEL: usize = 4;
const LOG_TAIL_LINES: usize = 30;
/// Runs a command, and ends it when the input closes. A parent-death signal would not pass through sudo.
const KILL_ON_EOF_SCRIPT: &str = r#"exec 3<&0; (read -r _ <&3; kill $$) &>/dev/null & exec "$@" </dev/null 3<&-"#;

pub struct Runner<'a> {
    pub checkout: &'a Checkout,
    pub profile: Profile,
    pub root: RootAccess,
    pub nextest: Option<Nextest<'a>>,
    pub quick: bool,
    pub record: bool,
}

impl Runner<'_> {
    pub fn profile_of(&self, kind: &ProofKind) -> Profile {
        if kind.release && !self.quick {
            Profile::Release
        } else {
            self.profile
        }
    }

    /// Calls `done` for each kind when it ends. A kind that fails does not stop the others.
    pub fn run_all<'k>(
        &self,
        kinds: &[&'k ProofKind],
        mut done: impl FnMut(&'k ProofKind, ProofOutcome) -> Result<()>,
    ) -> Result<()> {
        let parallel = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_PARALLEL));
        let mut queue = kinds.to_vec();
        // The longest first, so that no processor is idle at the end.
        queue.sort_by_key(|kind| (kind.alone, std::cmp::Reverse(kind.minutes)));
        let mut queue = queue.into_iter().enumerate().peekable();
        let (sender, ended) = sync_channel(parallel);
        std::thread::scope(|scope| {
            let mut running = 0;
            loop {
                while let Some((index, kind)) =
                    queue.next_if(|(_, kind)| running < if kind.alone { 1 } else { parallel })
                {
                    step::announce(&format!(
                        "{} ({} of {}): {}",
                        kind.name,
                        index + 1,
                        kinds.len(),
                        kind.about
                    ));
                    let sender = sender.clone();
                    scope.spawn(move || sender.send((kind, self.run(kind, kinds.len() > 1))).ok());
                    running += 1;
                }
                if running == 0 {
                    return Ok(());
                }
                let (kind, outcome) = ended.recv()?;
                running -= 1;
                done(kind, outcome.unwrap_or_else(|error| ProofOutcome::from_error(&error)))?;
            }
        })
    }

    /// Progress goes to stderr, or with `logs` to a file. An error means that the kind could not be started.
    fn run(&self, kind: &ProofKind, logs: bool) -> Result<ProofOutcome> {
        let line = kind.quick.as_ref().filter(|_| self.quick).unwrap_or(&kind.run);
        let tests = self.nextest.as_ref().zip(kind.nextest_profile());
        let command = match tests {
            Some((nextest, profile)) => {
                // The record of an earlier run must not count for this one.
                let _ = std::fs::remove_file(nextest.junit_path(profile));
                nextest.command(profile)
            }
            None => {
                let (name, arguments) = line.split_once(' ').unwrap_or((line, ""));
                let arguments: Vec<OsString> = arguments.split_whitespace().map(OsString::from).collect();
                remote::forwarded_command(self.checkout, self.profile_of(kind), name, &arguments)?
            }
        };
        let directory = self.checkout.target.join("prove");
        std::fs::create_dir_all(&directory).with_context(|| format!("cannot make {}", directory.display()))?;
        let [output, log] = ["out", "log"].map(|extension| directory.join(&kind.name).with_extension(extension));
        let mut command = self.supervised_command(&command, kind);
        command.stdin(Stdio::piped()).stdout(create_file(&output)?);
        if logs {
            eprintln!("    its progress goes to {}", log.display());
            command.stderr(create_file(&log)?);
        }
        let begun = Instant::now();
        let mut child = command.spawn().with_context(|| format!("cannot start {line}"))?;
        // `wait` would close it.
        let _input = child.stdin.take();
        let status = child.wait()?;
        let mut outcome = match tests {
            Some((nextest, profile)) => {
                ProofOutcome::from_tests(nextest::parse_junit(&read_or_empty(&nextest.junit_path(profile))))
            }
            None => ProofOutcome::from_report(kind, &read_or_empty(&output), self.quick),
        };
        match status.code() {
            Some(0) => {}
            Some(EXIT_TIMED_OUT) => {
                outcome.add_failure(format!("it did not end in {} minutes", kind.minutes * TIMEOUT_FACTOR))
            }
            _ => outcome.add_failure(format!("it ended with {status}")),
        }
        (outcome.command, outcome.duration_s) = (line.clone(), begun.elapsed().as_secs());
        if logs && outcome.failed > 0 {
            let log = read_or_empty(&log);
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("{}", lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n"));
        }
        Ok(outcome)
    }

    /// The command with a timeout. It also ends if this program is killed.
    fn supervised_command(&self, command: &Command, kind: &ProofKind) -> Command {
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
            .arg(format!("{}m", kind.minutes * TIMEOUT_FACTOR))
            .arg(command.get_program())
            .args(command.get_args())
            .envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        build::export_build_paths(self.checkout, self.profile_of(kind), &mut supervised);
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

/// A file that is missing has no result in it, which fails the kind.
fn read_or_empty(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_kind_ends_when_its_input_closes_and_otherwise_keeps_its_status() {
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

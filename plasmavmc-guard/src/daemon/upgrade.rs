//! Replaces the guard's program while it runs.
//!
//! ```text
//!   Idle --ordered--> Checking --it understands the handover--> Due --every launch settled--> exec
//!    ^                   |                                       |                             |
//!    +---- refused, too slow -------- a launch does not settle --+--------- exec failed -------+
//! ```
//!
//! The process stays the same, so its children remain its children and it still gets their exit status. Descriptors are
//! not passed by number. They wait in a socket that is the new program's standard input, in an order that the handover
//! describes. If anything fails before exec, that socket is simply dropped.
//!
//! Must never happen: exec of a program that cannot take over. So the guard first starts the new program as a separate
//! process and asks whether it can.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::{Signal, pidfd_send_signal};

use super::child::{Child, Reaped, reap};
use super::clients::Asker;
use super::handover;
use super::signals::MEANINGFUL;
use super::{Guard, GuardError, freezing};
use crate::journal::say;
use crate::process::{self, Started};
use crate::sys::{self, NOT_EXECUTED};
use crate::wire::{Answer, Refusal};

/// The version of the handover between two programs. It is 2 since leases exist, because a program without leases must
/// not take over.
pub const HANDOVER_VERSION: u32 = 2;
const OLDEST_UNDERSTOOD: u32 = 1;
/// `plasmavmc-guard can-resume VERSION` exits with [`CAN_RESUME`] if it understands that version.
pub const CHECK_COMMAND: &str = "can-resume";
/// Not 0, because a program that does not know this command may also exit with 0.
pub const CAN_RESUME: u8 = 113;
/// Whether this program understands that version of the handover.
pub fn can_resume(version: &str) -> bool {
    version
        .parse()
        .is_ok_and(|version| (OLDEST_UNDERSTOOD..=HANDOVER_VERSION).contains(&version))
}

/// The argument for the exec of the new program.
pub const RESUME_COMMAND: &str = "resume";

const CHECK_PATIENCE: Duration = Duration::from_secs(5);
/// Longer than the timeout of a launch.
const SETTLE_PATIENCE: Duration = Duration::from_secs(12);
/// While a launch settles, orders wait, including those that extend the lease. If less than this is left of the lease,
/// the guard serves them and gives up the upgrade: a failed upgrade is better than frozen children.
const LEAST_LEASE_MS: u64 = 1500;

#[derive(Debug)]
pub enum Upgrade {
    Idle,
    Checking {
        wanted: Wanted,
        candidate: OwnedFd,
        deadline: Instant,
    },
    Due {
        wanted: Wanted,
        deadline: Instant,
    },
}

#[derive(Debug)]
pub struct Wanted {
    program: PathBuf,
    asker: Option<Asker>,
}

impl Upgrade {
    pub fn is_idle(&self) -> bool {
        matches!(self, Self::Idle)
    }

    pub fn is_due(&self) -> bool {
        matches!(self, Self::Due { .. })
    }

    pub fn candidate(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Self::Checking { candidate, .. } => Some(candidate.as_fd()),
            Self::Idle | Self::Due { .. } => None,
        }
    }

    pub fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Checking { deadline, .. } | Self::Due { deadline, .. } => Some(*deadline),
            Self::Idle => None,
        }
    }
}

impl Guard {
    /// Starts an upgrade with the check of the new program. Only one upgrade runs at a time; a signal during an
    /// upgrade is ignored.
    pub(super) fn begin_upgrade(&mut self, program: Option<String>, asker: Option<Asker>) {
        if !self.upgrade.is_idle() {
            return;
        }
        let program = program.map_or_else(|| self.program.clone(), PathBuf::from);
        let wanted = Wanted { program, asker };
        if !wanted.program.is_absolute() {
            let problem = format!("{} is not an absolute path", wanted.program.display());
            self.refuse_upgrade(wanted.asker, problem);
            return;
        }
        let check = [CHECK_COMMAND.to_owned(), HANDOVER_VERSION.to_string()];
        match process::start(&wanted.program, &check, None, None) {
            Ok(Started { pidfd: candidate, .. }) => {
                self.upgrade = Upgrade::Checking {
                    wanted,
                    candidate,
                    deadline: Instant::now() + CHECK_PATIENCE,
                };
            }
            Err(error) => {
                let problem = format!("{} cannot be started: {error}", wanted.program.display());
                self.refuse_upgrade(wanted.asker, problem);
            }
        }
    }

    /// Called when the candidate has finished its check.
    pub(super) fn serve_candidate(&mut self) {
        let Upgrade::Checking { candidate, .. } = &self.upgrade else {
            return;
        };
        let code = match reap(candidate.as_fd()) {
            Reaped::NotYet => return,
            Reaped::Status(status) => status.exit_status(),
            Reaped::Lost => None,
        };
        let Upgrade::Checking { wanted, .. } = std::mem::replace(&mut self.upgrade, Upgrade::Idle) else {
            return;
        };
        if code == Some(i32::from(CAN_RESUME)) {
            let deadline = Instant::now() + SETTLE_PATIENCE;
            self.upgrade = Upgrade::Due { wanted, deadline };
        } else {
            let program = wanted.program.display();
            let problem = match code {
                Some(code) if code == i32::from(NOT_EXECUTED) => format!("{program} cannot be executed"),
                _ => format!("{program} does not support handover version {HANDOVER_VERSION}"),
            };
            self.refuse_upgrade(wanted.asker, problem);
        }
    }

    /// Executes the new program when everything has settled, and gives up on steps that take too long.
    pub(super) fn advance_upgrade(&mut self, now: Instant) {
        let is_late = self.upgrade.deadline().is_some_and(|deadline| deadline <= now);
        // The new program treats a sentinel that it takes over as ready.
        let is_posting = !self.put_off.is_empty() || (self.sentinel.is_some() && !self.has_sentinel());
        let settled = !is_posting && !self.children.values().any(Child::is_unsettled);
        match std::mem::replace(&mut self.upgrade, Upgrade::Idle) {
            Upgrade::Checking { wanted, candidate, .. } if is_late => {
                // The candidate is not reaped, because that could block. As a zombie it only occupies an entry in the
                // process table.
                let _ = pidfd_send_signal(&candidate, Signal::KILL);
                self.refuse_upgrade(wanted.asker, "the compatibility check timed out".to_owned());
            }
            Upgrade::Due { wanted, .. } if settled => self.replace_program(&wanted),
            Upgrade::Due { wanted, .. } if is_late => {
                self.refuse_upgrade(wanted.asker, "timed out waiting for a launch in progress".to_owned());
            }
            Upgrade::Due { wanted, .. } if self.lease_runs_short() => {
                let problem = "a launch is still in progress and the lease is about to expire".to_owned();
                self.refuse_upgrade(wanted.asker, problem);
            }
            other => self.upgrade = other,
        }
    }

    fn lease_runs_short(&self) -> bool {
        let ahead_ms = self.deadman.until_ms().saturating_sub(freezing::now_ms());
        // If the lease has already expired, there is nothing to lose.
        (1..LEAST_LEASE_MS).contains(&ahead_ms) && self.children.values().any(Child::is_leased)
    }

    fn replace_program(&mut self, wanted: &Wanted) {
        say(&format!("upgrading in place to {}", wanted.program.display()));
        let Err(error) = self.hand_over_and_execute(wanted);
        // The guard still has all its descriptors, because the handover only contained copies.
        let restored = discard_stdin().and_then(|()| sys::let_signals_through());
        if let Err(error) = restored {
            say(&format!("after a failed upgrade: {error}"));
        }
        self.refuse_upgrade(wanted.asker, error.to_string());
    }

    fn hand_over_and_execute(&mut self, wanted: &Wanted) -> io::Result<std::convert::Infallible> {
        let program = CString::new(wanted.program.as_os_str().as_bytes())?;
        let waiting = handover::pack(self, &wanted.program, wanted.asker)?;
        // Otherwise a second SIGHUP between exec and the new program's handlers would end it.
        sys::hold_signals_back(&MEANINGFUL)?;
        rustix::stdio::dup2_stdin(&waiting)?;
        drop(waiting);
        let resume = CString::new(RESUME_COMMAND)?;
        let arguments: [&CStr; 1] = [&resume];
        Err(sys::replace_program(&program, &arguments))
    }

    fn refuse_upgrade(&mut self, asker: Option<Asker>, problem: String) {
        say(&format!("upgrade failed: {problem}"));
        self.last_upgrade_problem = Some(problem.clone());
        if let Some(asker) = asker {
            let refusal = Refusal::NotUpgraded { problem };
            self.clients.answer(asker, Answer::Refused(refusal), None);
        }
    }

    /// Continues where the previous program stopped.
    pub fn resume() -> Result<Self, GuardError> {
        let (mut guard, asker) = handover::unpack()?;
        discard_stdin().map_err(|source| GuardError::Io {
            action: "release its standard input",
            source,
        })?;
        sys::let_signals_through().map_err(|source| GuardError::Io {
            action: "receive signals",
            source,
        })?;
        say(&format!(
            "resumed as version {} with {} VMs",
            env!("CARGO_PKG_VERSION"),
            guard.children.len()
        ));
        if let Some(asker) = asker {
            guard.clients.answer(asker, Answer::Done, None);
        }
        Ok(guard)
    }
}

fn discard_stdin() -> io::Result<()> {
    let nothing = std::fs::File::open("/dev/null")?;
    rustix::stdio::dup2_stdin(&nothing)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_older_programs_hand_over_is_understood_and_what_newer_ones_do_is_not() {
        for (version, expected) in [
            ("1", true),
            ("2", true),
            ("0", false),
            ("3", false),
            ("", false),
            ("x", false),
        ] {
            assert_eq!(can_resume(version), expected, "{version:?}");
        }
        assert!(can_resume(&HANDOVER_VERSION.to_string()));
    }
}

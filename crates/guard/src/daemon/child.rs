//! One child: its record, and the handles that belong to its state.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::SystemTime;

use rustix::io::Errno;
use rustix::process::{Signal, WaitId, WaitIdOptions, WaitIdStatus, pidfd_send_signal, waitid};

use super::clients::RequestOrigin;
use crate::cgroup;
use crate::launch::Launch;
use crate::priority::without_realtime;
use crate::records::ChildRecord;
use crate::wire::{ChildExit, ChildInfo, ChildLease, ChildPhase, ExitReason, GuardRefusal};

#[derive(Debug)]
pub struct Child {
    pub record: ChildRecord,
    pub state: ChildState,
    pub kill_ordered: bool,
    /// The guard sent SIGKILL because it read a higher claim.
    pub superseded: bool,
}

#[derive(Debug)]
pub enum ChildState {
    Preparing {
        pidfd: OwnedFd,
        launch: Launch,
        requester: RequestOrigin,
    },
    Registered {
        pidfd: OwnedFd,
        launch: Launch,
        requester: RequestOrigin,
    },
    Running {
        pidfd: OwnedFd,
    },
    Adopted {
        pidfd: OwnedFd,
    },
    /// The launch failed. The order is answered when the launcher is gone, or at once if it was too slow (then `asker`
    /// is `None`).
    Ending {
        pidfd: OwnedFd,
        refusal: GuardRefusal,
        requester: Option<RequestOrigin>,
    },
    /// The record holds the exit reason.
    Exited,
}

impl Child {
    pub fn info(&self) -> ChildInfo {
        let exit = self.record.exit.clone();
        ChildInfo {
            key: self.record.key,
            pid: self.record.pid,
            start_ticks: self.record.start_ticks,
            phase: match (&self.state, exit) {
                (ChildState::Exited, Some(exit)) => ChildPhase::Exited(exit),
                (ChildState::Exited, None) => {
                    ChildPhase::Exited(ChildExit::now(ExitReason::Unknown { kill_ordered: false }))
                }
                (ChildState::Preparing { .. }, _) => ChildPhase::Preparing,
                (ChildState::Registered { .. }, _) => ChildPhase::Registered,
                (ChildState::Running { .. }, _) => ChildPhase::Running,
                (ChildState::Adopted { .. }, _) => ChildPhase::Adopted,
                (ChildState::Ending { .. }, _) => ChildPhase::Ending,
            },
            notes: self.record.notes.clone(),
            lease: self.record.lease.as_ref().map(|lease| ChildLease {
                incarnation: lease.incarnation,
                frozen: lease.frozen,
            }),
        }
    }

    /// The pidfd that reports the end of the process; `None` if it has ended.
    pub fn pidfd(&self) -> Option<&OwnedFd> {
        match &self.state {
            ChildState::Preparing { pidfd, .. }
            | ChildState::Registered { pidfd, .. }
            | ChildState::Running { pidfd }
            | ChildState::Adopted { pidfd }
            | ChildState::Ending { pidfd, .. } => Some(pidfd),
            ChildState::Exited => None,
        }
    }

    pub fn launch(&self) -> Option<&Launch> {
        match &self.state {
            ChildState::Preparing { launch, .. } | ChildState::Registered { launch, .. } => Some(launch),
            ChildState::Running { .. }
            | ChildState::Adopted { .. }
            | ChildState::Ending { .. }
            | ChildState::Exited => None,
        }
    }

    /// Whether its launch must finish before the guard can hand it over to another program.
    pub fn is_launching(&self) -> bool {
        matches!(
            self.state,
            ChildState::Preparing { .. } | ChildState::Registered { .. } | ChildState::Ending { .. }
        )
    }

    pub fn is_exited(&self) -> bool {
        matches!(self.state, ChildState::Exited)
    }

    /// Whether the deadline applies to the child: it is leased and has not exited.
    pub fn is_leased(&self) -> bool {
        self.record.lease.is_some() && !self.is_exited()
    }

    /// Whether the child must be stopped if this guard dies, but the kernel would not do it.
    pub fn needs_sentinel(&self) -> bool {
        self.is_leased() && (self.record.lease_order > 0 || matches!(self.state, ChildState::Adopted { .. }))
    }

    pub fn is_frozen(&self) -> bool {
        self.record.lease.as_ref().is_some_and(|lease| lease.frozen) && !self.is_exited()
    }

    /// Whether it is leased and executes its program without being frozen.
    pub fn is_freezable(&self) -> bool {
        self.is_leased()
            && !self.is_frozen()
            && matches!(self.state, ChildState::Running { .. } | ChildState::Adopted { .. })
    }

    /// Records that the guard froze or thawed the child. Has no effect on a child without a lease.
    pub fn set_frozen(&mut self, frozen: bool) {
        if let Some(lease) = &mut self.record.lease {
            lease.frozen = frozen;
        }
    }

    /// Sends SIGSTOP. It has no effect on a process that is already stopped, and is not needed for one that is gone.
    pub fn send_sigstop(&self) -> Result<(), Errno> {
        self.signal(Signal::STOP)
    }

    /// Sends SIGCONT. To a leased child only while the deadline is in the future, checked right before the call.
    pub fn send_sigcont(&self) -> Result<(), Errno> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGKILL to this process only. If the process is already gone, this is a success.
    pub fn kill(&self) -> Result<(), Errno> {
        self.signal(Signal::KILL)
    }

    fn signal(&self, signal: Signal) -> Result<(), Errno> {
        match self.pidfd().map(|pidfd| pidfd_send_signal(pidfd, signal)) {
            None | Some(Ok(()) | Err(Errno::SRCH)) => Ok(()),
            Some(Err(errno)) => Err(errno),
        }
    }

    /// Reaps the process and returns why it ended; `None` if it still runs.
    pub fn take_exit_reason(&self) -> Option<ExitReason> {
        let unknown = match self.superseded {
            true => ExitReason::Superseded,
            false => ExitReason::Unknown {
                kill_ordered: self.kill_ordered,
            },
        };
        if matches!(self.state, ChildState::Adopted { .. }) {
            return Some(unknown);
        }
        match reap(self.pidfd()?.as_fd()) {
            ReapOutcome::NotYet => None,
            ReapOutcome::Lost => Some(unknown),
            ReapOutcome::Status(status) => Some(self.exit_reason(&status)),
        }
    }

    fn exit_reason(&self, status: &WaitIdStatus) -> ExitReason {
        if let Some(code) = status.exit_status() {
            return ExitReason::Exited { code };
        }
        let signal = status.terminating_signal().unwrap_or_default();
        if signal == Signal::KILL.as_raw() {
            if self.superseded {
                return ExitReason::Superseded;
            }
            if self.kill_ordered {
                return ExitReason::KilledOnOrder;
            }
            if self.record.cgroup.as_ref().is_some_and(cgroup::ran_out_of_memory) {
                return ExitReason::OutOfMemory;
            }
        }
        ExitReason::Signalled {
            signal,
            core_dumped: status.dumped(),
        }
    }
}

impl ChildExit {
    pub fn now(reason: ExitReason) -> Self {
        let since_1970 = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        Self {
            reason,
            seen_unix_ms: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

pub enum ReapOutcome {
    NotYet,
    Status(WaitIdStatus),
    /// The kernel has no exit status for us.
    Lost,
}

/// Takes the exit status of a child of this process, if it ended.
pub fn reap(pidfd: BorrowedFd<'_>) -> ReapOutcome {
    // It removes the child from /proc. Linux 6.12 spins there while a thread of the child is removing its own entries.
    let wait = || waitid(WaitId::PidFd(pidfd), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
    match without_realtime(wait) {
        Ok(None) | Err(Errno::INTR) => ReapOutcome::NotYet,
        Ok(Some(status)) => ReapOutcome::Status(status),
        Err(_) => ReapOutcome::Lost,
    }
}

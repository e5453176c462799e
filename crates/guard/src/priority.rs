//! Raises the priority of this process: locked memory, real-time scheduling, and the lowest OOM score.
//!
//! A guard that is swapped out or starved of CPU on an overloaded host acts late. If the host denies one of these, the
//! guard still works and reports it in its status, for whoever configures the timings.

use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CapabilitySet, capabilities};

use crate::journal::log;
use crate::sys::{is_realtime, set_realtime};

/// Why each setting failed; `None` if it succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PriorityStatus {
    pub memory_not_locked: Option<String>,
    not_realtime: Option<String>,
}

impl PriorityStatus {
    /// Why the calling thread has no real-time priority now.
    pub fn not_realtime(&self) -> Option<String> {
        let lost = || "the guard has lost its real-time priority: its log may say why".to_owned();
        (!is_realtime()).then(|| self.not_realtime.clone().unwrap_or_else(lost))
    }
}

/// Applies every setting that the host permits. They are reset for children at launch.
pub fn elevate() -> PriorityStatus {
    raise_open_files();
    // The lowest score. Without the privilege to lower it, the score stays unchanged.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    PriorityStatus {
        memory_not_locked: lock_memory().err(),
        not_realtime: set_realtime(true)
            .err()
            .map(|error| format!("cannot enable SCHED_RR ({error}): grant the guard CAP_SYS_NICE or LimitRTPRIO=1")),
    }
}

/// For a system call that busy-waits for another thread. With real-time priority, it would keep that thread from its
/// processor until Linux throttles it, which takes a second.
pub fn without_realtime<T>(call: impl FnOnce() -> T) -> T {
    let is_lowered = is_realtime() && set_realtime(false).is_ok();
    let outcome = call();
    // It needs no right that the first time did not need.
    if is_lowered && let Err(error) = set_realtime(true) {
        log(&format!("failed to return to real-time priority: {error}"));
    }
    outcome
}

/// Locks memory only if no limit applies: under a limit, a later allocation would fail and crash the guard.
fn lock_memory() -> Result<(), String> {
    let unlimited = Rlimit {
        current: None,
        maximum: None,
    };
    let is_exempt = capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK));
    if let Err(errno) = setrlimit(Resource::Memlock, unlimited)
        && !is_exempt
    {
        return Err(format!(
            "cannot raise the locked memory limit ({errno}): grant the guard CAP_IPC_LOCK or LimitMEMLOCK=infinity"
        ));
    }
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE).map_err(|errno| format!("mlockall failed ({errno})"))
}

/// Each child needs two descriptors, each client one.
fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    // Below the hard limit this needs no privilege.
    let _ = setrlimit(Resource::Nofile, raised);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_time_priority_pauses_for_a_call_and_only_returns_if_it_was_there() {
        for is_wanted in [true, false] {
            let had_it = set_realtime(is_wanted).is_ok() && is_wanted;
            assert!(!without_realtime(is_realtime));
            assert_eq!(is_realtime(), had_it);
        }
    }
}

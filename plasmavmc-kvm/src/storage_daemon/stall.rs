//! Tells a storage daemon that waits for its disk from one that is idle, by what the kernel shows of its threads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::process::{EXPORTS_STARTED, ReplicaExport, find_daemons};
use crate::guard_client::ProcessHandle;

/// A thread that has not been woken for so long waits for a disk that hangs. A slow sync wakes it now and then.
const STALL_THRESHOLD: Duration = Duration::from_millis(1800);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

struct ThreadStatus {
    id: u32,
    /// As in /proc/PID/status.
    state: char,
    /// How often it has gone to sleep.
    sleeps: u64,
}

fn thread_statuses(pid: i32) -> impl Iterator<Item = ThreadStatus> {
    let entries = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    entries.filter_map(|entry| {
        let status = std::fs::read_to_string(entry.path().join("status")).ok()?;
        let value = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        Some(ThreadStatus {
            id: value("Pid:")?.parse().ok()?,
            state: value("State:")?.chars().next()?,
            sleeps: value("voluntary_ctxt_switches:")?.parse().ok()?,
        })
    })
}

/// Whether a process computes or waits for storage.
pub(super) fn is_process_busy(pid: i32) -> bool {
    thread_statuses(pid).any(|thread| !matches!(thread.state, 'S' | 'T' | 'Z'))
}

/// Finds the daemons of replicas whose disk hangs. They would go on answering the probes of the VM's host, whose guest
/// would wait for them. So they are stopped, too. A killed one could not be found any more, although its write may still
/// arrive.
#[derive(Debug, Default)]
pub struct StallWatch {
    /// Looking for them reads all of /proc, so that is done only after one was started.
    daemons: Vec<(ReplicaExport, ProcessHandle)>,
    listed_after_starts: Option<u64>,
    /// Since when each thread has waited, by process, thread and number of its sleep.
    waiting: BTreeMap<(i32, u32, u64), Instant>,
    stopped: BTreeSet<i32>,
}

impl StallWatch {
    /// How long to wait until the next check.
    pub fn pause(&self) -> Duration {
        match self
            .waiting
            .values()
            .min()
            .map(|since| STALL_THRESHOLD.saturating_sub(since.elapsed()))
        {
            Some(left) if !left.is_zero() => left.min(CHECK_INTERVAL),
            _ => CHECK_INTERVAL,
        }
    }

    /// Checks the daemons of the files that `is_ours` accepts, and returns those that hang.
    pub fn stop_stalled_daemons(&mut self, is_ours: impl Fn(&Path) -> bool) -> io::Result<Vec<ReplicaExport>> {
        let starts = Some(EXPORTS_STARTED.load(Ordering::Acquire));
        if self.listed_after_starts != starts {
            (self.daemons, self.listed_after_starts) = (find_daemons()?, starts);
        }
        let (before, now, mut stalled) = (std::mem::take(&mut self.waiting), Instant::now(), Vec::new());
        for (opened, lifeline) in &self.daemons {
            let mut hangs = false;
            for thread in thread_statuses(opened.pid).filter(|thread| thread.state == 'D') {
                let key = (opened.pid, thread.id, thread.sleeps);
                let since = before.get(&key).copied().unwrap_or(now);
                self.waiting.insert(key, since);
                hangs |= now - since >= STALL_THRESHOLD;
            }
            // This reads files, so it is asked last.
            hangs = hangs && is_ours(&opened.path);
            if hangs && self.stopped.insert(opened.pid) {
                lifeline.stop()?;
            } else if !hangs && self.stopped.remove(&opened.pid) {
                lifeline.resume()?;
            }
            stalled.extend(hangs.then(|| opened.clone()));
        }
        Ok(stalled)
    }
}

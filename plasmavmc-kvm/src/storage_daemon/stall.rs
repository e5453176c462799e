//! Tells a storage daemon that waits for its disk from one that is idle, by what the kernel shows of its threads.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use tokio::time::Instant;

use super::process::find_daemons;

/// A thread that has not been woken for so long waits for a disk that hangs. A slow sync wakes it now and then.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);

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

/// Stops the daemons of replicas whose disk hangs. They would go on answering the probes of the VM's host, whose guest would wait
/// for them. A killed one could not be found any more, although its write may still arrive.
#[derive(Debug, Default)]
pub struct StallWatch {
    /// Since when each thread has waited, by process, thread and number of its sleep.
    waiting: BTreeMap<(i32, u32, u64), Instant>,
    stopped: Vec<i32>,
}

impl StallWatch {
    /// Call about once a second. Checks the daemons of the files that `is_ours` accepts.
    pub fn stop_stalled_daemons(&mut self, is_ours: impl Fn(&std::path::Path) -> bool) -> io::Result<()> {
        let (before, now) = (std::mem::take(self), Instant::now());
        for (opened, lifeline) in find_daemons()?.into_iter().filter(|(opened, _)| is_ours(&opened.path)) {
            let mut hangs = false;
            for thread in thread_statuses(opened.pid).filter(|thread| thread.state == 'D') {
                let key = (opened.pid, thread.id, thread.sleeps);
                let since = before.waiting.get(&key).copied().unwrap_or(now);
                self.waiting.insert(key, since);
                hangs |= now - since >= STALL_THRESHOLD;
            }
            match (hangs, before.stopped.contains(&opened.pid)) {
                (true, false) => lifeline.stop()?,
                (false, true) => lifeline.resume()?,
                _ => {}
            }
            self.stopped.extend(hangs.then_some(opened.pid));
        }
        Ok(())
    }
}

//! Tells systemd that this server works, so that it restarts one that hangs. VMs keep running meanwhile.
//!
//! A server works if each of its runtimes runs a task, and the loop of its VMs turns. None of that needs a quorum. A
//! server that waits for a disk is no better off after a restart, and would lose its lease by it, so it counts as working.
//!
//! Must never: wait for a disk itself. It runs on the thread of the leases.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use sd_notify::NotifyState;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// How many threads are writing to the log. The journal takes no more lines while its disk stands still.
pub static LOG_WRITERS: AtomicUsize = AtomicUsize::new(0);

/// So many reports are due within the time that systemd allows.
const REPORTS_PER_PERIOD: u32 = 6;

#[derive(Debug)]
pub struct Watchdog {
    pub runtimes: Vec<Handle>,
    /// Since when the loop of the VMs has been busy with one turn.
    pub vm_loop: watch::Receiver<Option<Instant>>,
}

impl Watchdog {
    /// Returns at once if systemd expects no reports.
    pub async fn run(self) {
        let Some(period) = sd_notify::watchdog_enabled() else {
            return;
        };
        let interval = period / REPORTS_PER_PERIOD;
        loop {
            if self.is_responsive(interval).await || waits_for_disk() {
                // If systemd does not get it, it restarts the server.
                let _ = sd_notify::notify(&[NotifyState::Watchdog]);
            }
            sleep(interval).await;
        }
    }

    async fn is_responsive(&self, limit: Duration) -> bool {
        let probes = self.runtimes.iter().map(|runtime| runtime.spawn(async {}));
        let have_run = timeout(limit, join_all(probes)).await.is_ok();
        have_run && self.vm_loop.borrow().is_none_or(|since| since.elapsed() < limit)
    }
}

/// Whether any thread does. The others may be waiting for a lock that it holds.
fn waits_for_disk() -> bool {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut states = threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
    LOG_WRITERS.load(Ordering::Relaxed) > 0 || states.any(|status| status.contains("\nState:\tD"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(500);

    #[tokio::test(start_paused = true)]
    async fn a_runtime_that_runs_nothing_or_a_loop_that_does_not_turn_is_a_hang() {
        let (turn, vm_loop) = watch::channel(None);
        let mut watchdog = Watchdog {
            runtimes: vec![Handle::current()],
            vm_loop,
        };
        assert!(watchdog.is_responsive(LIMIT).await);
        turn.send_replace(Some(Instant::now()));
        assert!(watchdog.is_responsive(LIMIT).await);
        tokio::time::advance(LIMIT).await;
        assert!(!watchdog.is_responsive(LIMIT).await);

        turn.send_replace(None);
        let undriven = tokio::runtime::Builder::new_current_thread().build().unwrap();
        watchdog.runtimes.push(undriven.handle().clone());
        assert!(!watchdog.is_responsive(LIMIT).await);
        undriven.shutdown_background();
    }
}

//! Reads what a guest says about its writes, on whichever host it runs.
//!
//! Must never: miss a line because the QEMU that has logged it is gone.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::lab::cluster::{NamespaceCluster, until};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A guest may have to boot first.
const WRITES_TIMEOUT: Duration = Duration::from_secs(120);

/// Everything that a guest has said.
#[derive(Debug, Clone, Default)]
pub struct JournalSummary {
    pub acked: u64,
    /// The highest record that was acknowledged.
    pub newest: u64,
    pub boots: u32,
    /// Records that were acknowledged, and that a later boot did not find.
    pub lost: u64,
    /// Writes that failed in the guest, or were acknowledged to an earlier boot after a later one had begun.
    pub faults: Vec<String>,
    /// The longest time between two writes of one boot, since it was last taken.
    pub longest_pause: Duration,
    last_at: Option<Instant>,
}

impl JournalSummary {
    fn parse_line(&mut self, line: &str, now: Instant) {
        let said = line.trim().strip_suffix('.').and_then(|line| line.split_once(' '));
        let Some((word, Ok(number))) = said.map(|(word, number)| (word, number.parse::<u64>())) else {
            return;
        };
        match word {
            "found" => {
                self.lost += self.newest.saturating_sub(number);
                (self.boots, self.newest, self.last_at) = (self.boots + 1, number, None);
            }
            "acked" if number > self.newest => {
                let pause = self.last_at.replace(now).map_or(Duration::ZERO, |last| now - last);
                (self.acked, self.newest) = (self.acked + 1, number);
                self.longest_pause = self.longest_pause.max(pause);
            }
            "acked" | "failed" => self.faults.push(format!("{line} after {}", self.newest)),
            _ => {}
        }
    }
}

/// Follows the console of a guest until it is dropped.
#[derive(Debug)]
pub struct Journal {
    summary: Arc<Mutex<JournalSummary>>,
    task: JoinHandle<()>,
}

impl Journal {
    pub fn follow(cluster: &NamespaceCluster, vm: &str) -> Self {
        let hosts = 0..cluster.lab().hosts().len();
        let logs = hosts.map(|host| {
            cluster
                .dir_from_outside(host)
                .join("run/vms")
                .join(vm)
                .join("console.log")
        });
        let summary = Arc::<Mutex<JournalSummary>>::default();
        let task = tokio::spawn(tail_consoles(logs.collect(), Arc::clone(&summary)));
        Self { summary, task }
    }

    pub fn summary(&self) -> JournalSummary {
        self.summary.lock().clone()
    }

    pub fn take_longest_pause(&self) -> Duration {
        std::mem::take(&mut self.summary.lock().longest_pause)
    }

    /// Waits until some more writes were acknowledged.
    pub async fn until_more_writes(&self) -> Result<JournalSummary> {
        let before = self.summary().acked;
        until("the guest to write", WRITES_TIMEOUT, async || match self.summary() {
            said if said.acked >= before + 5 => Ok(said),
            said => Err(format!("{said:?}")),
        })
        .await
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn tail_consoles(logs: Vec<PathBuf>, said: Arc<Mutex<JournalSummary>>) {
    // Oldest first. Each with its inode, which is not used again as long as it is open, and the end of its last line.
    let mut open = Vec::<(u64, File, Vec<u8>)>::new();
    let mut every = tokio::time::interval(POLL_INTERVAL);
    loop {
        every.tick().await;
        for file in logs.iter().filter_map(|log| File::open(log).ok()) {
            let inode = file.metadata().map(|metadata| metadata.ino()).ok();
            if let Some(inode) = inode.filter(|inode| open.iter().all(|(known, ..)| known != inode)) {
                open.push((inode, file, Vec::new()));
            }
        }
        // Newest first: after a migration, the older log is complete before the newer one has a line.
        for (_, file, rest) in open.iter_mut().rev() {
            // The next try reads what this one could not.
            let _ = file.read_to_end(rest);
        }
        for (_, _, rest) in &mut open {
            while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = rest.drain(..=end).collect();
                said.lock().parse_line(&String::from_utf8_lossy(&line), Instant::now());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_that_finds_less_has_lost_writes() {
        let check = |lines: &str, lost: u64, faults: usize| {
            let mut said = JournalSummary::default();
            lines.split(';').for_each(|line| said.parse_line(line, Instant::now()));
            assert_eq!((said.lost, said.faults.len()), (lost, faults), "{lines}");
        };
        check("found 0.;acked 1.;acked 2.;acked 3;found 3.;acked 4.", 0, 0);
        check("found 0.;acked 1.;acked 2.;acked 3.;found 1.;acked 2.", 2, 0);
        check("found 0.;acked 1.;found 1.;acked 2.;acked 2.", 0, 1);
        check("found 0.;failed 1.", 0, 1);
    }
}

//! Guest channels under faults, with a real guest and a real agent.
//!
//! The test repeats known failures on purpose: the server side disconnects and returns, QEMU starts before the server
//! listens, the agent is killed in the middle of a frame, and the server does not read what the guest writes. After
//! each fault, bytes must flow again without help. At the end neither this process nor QEMU may have leaked a
//! descriptor.

mod abuse;
mod guest;
mod orders;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use guest::{BootImage, Guest, StartOrder};
use serde::Serialize;

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The directory with the micro guest's kernel and initrd; by default the output directory of `cargo xtask
    /// guest-image micro`.
    #[arg(long)]
    pub guest: Option<PathBuf>,
    /// In how many orders listener and guest start, each with a boot.
    #[arg(long, default_value_t = StartOrder::ALL.len())]
    pub starts: usize,
    /// How many times the server side disconnects and returns.
    #[arg(long, default_value_t = 1000)]
    pub reconnects: u64,
    /// How many times the agent is killed during a response.
    #[arg(long, default_value_t = 20)]
    pub agent_kills: u32,
    /// How many times the server and the agents of both ports start and end in each order.
    #[arg(long, default_value_t = 20)]
    pub orders: u32,
}

/// The result of `torture channel`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Report {
    /// Start orders that were tested, whether or not the agent answered.
    pub startup_cases: u32,
    /// Everything that did not recover in time.
    pub failures: u32,
    pub reconnects: u64,
    /// Agents that were killed during a response and recovered.
    pub agent_kills: u32,
    /// How often both agents answered in time, by the order in which the two ends had started and ended.
    pub orders: BTreeMap<&'static str, u32>,
    pub slowest_answer_s: f64,
    /// Bytes that a guest wrote while the server did not read.
    pub drained_bytes: u64,
    pub leaked_fds: usize,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.failures == 0 && self.leaked_fds == 0
    }
}

/// How long the channel may take to recover: QEMU reconnects after a second, and this machine may be busy.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

pub async fn run(options: &Options) -> Result<Report> {
    let image = BootImage {
        directory: match &options.guest {
            Some(directory) => directory.clone(),
            None => crate::lab::machine::guest_dir("micro")?,
        },
        reporter: None,
    };
    let started = Instant::now();
    let fds_before = open_fds("self")?;
    let mut report = Report {
        startup_cases: 0,
        failures: 0,
        reconnects: 0,
        agent_kills: 0,
        orders: BTreeMap::new(),
        slowest_answer_s: 0.0,
        drained_bytes: 0,
        leaked_fds: 0,
        seconds: 0.0,
    };
    for start in StartOrder::ALL.into_iter().take(options.starts) {
        report.startup_cases += 1;
        match Guest::boot(&image, start).await {
            Ok(guest) => guest.close().await,
            Err(error) => report.add_failure(&format!("start {start:?}"), &error),
        }
    }
    orders::run(&image.directory, options, &mut report).await?;
    let guest = Guest::boot(&image, StartOrder::ListenerFirst).await?;
    let qemu_before = open_fds(&guest.pid())?;
    abuse::test_reconnects(&guest, options.reconnects, &mut report).await;
    abuse::kill_agents(&guest, options.agent_kills, &mut report).await;
    abuse::test_backpressure(&guest, &mut report).await;
    // All sessions are as at the start again, one per port.
    report.leaked_fds += guest.until_fds_at_most(qemu_before).await?.saturating_sub(qemu_before);
    guest.close().await;
    report.leaked_fds += open_fds("self")?.saturating_sub(fds_before);
    report.seconds = started.elapsed().as_secs_f64();
    Ok(report)
}

impl Report {
    fn add_failure(&mut self, what: &str, error: &anyhow::Error) {
        eprintln!("torture channel: {what}: {error:#}");
        self.failures += 1;
    }
}

/// Counts the descriptors of a process, given by its id or `self`.
fn open_fds(process: &str) -> Result<usize> {
    Ok(std::fs::read_dir(format!("/proc/{process}/fd"))?.count())
}

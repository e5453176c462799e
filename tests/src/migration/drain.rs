//! `torture drain`: `plasmavmc host drain` empties a host with busy guests. None of them may notice more than a pause.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::FutureExt;
use futures::future::try_join_all;
use rustix::process::{Pid, setpriority_process};
use serde::Serialize;

use super::guest::measure_downtime;
use super::torture::MedianAndWorst;
use super::{DiskLocation, Guest, HOSTS, form_cluster};
use crate::lab::cluster::NamespaceCluster;

/// Less often than for one guest: all of them share the processors of this machine.
const PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// The guests of three hosts want many times the processors of this machine. The servers would lose their leases.
const SERVERS_NICE: i32 = -15;
const MEMORY_MB: u64 = 256;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(1..=50))]
    pub guests: u8,
    /// Watch the guests for so many seconds before the drain
    #[arg(long, default_value_t = 60)]
    pub before_s: u64,
}

/// The result, as one JSON object. A gap is the longest time in which a guest did not answer.
#[derive(Debug, Serialize)]
pub struct Report {
    pub guests: u8,
    pub memory_mb: u64,
    pub drain_s: f64,
    pub gap_before_ms: Option<MedianAndWorst>,
    pub gap_in_drain_ms: Option<MedianAndWorst>,
    /// For each guest, how much longer its gap was in the drain than before.
    pub gap_added_ms: Option<MedianAndWorst>,
}

pub fn run(options: &Options) -> Result<Report> {
    let cluster = NamespaceCluster::build_for_migrations(HOSTS)?;
    cluster.run(async || {
        form_cluster(&cluster).await?;
        for server in (0..HOSTS).filter_map(|host| cluster.server(host)) {
            set_nice(server.pid(), SERVERS_NICE);
        }
        let mut guests = start_guests(&cluster, options.guests).await?;
        let watches = tokio::time::sleep(Duration::from_secs(options.before_s));
        let before = measure_downtimes(&guests, watches).await?;
        let began = Instant::now();
        let words = ["host", "drain", &cluster.host_name(0)];
        let drains = cluster.run_program(1, &cluster.programs().cli, &words, Duration::from_secs(1800));
        let drains = drains.map(|ran| ran.map_err(|error| error.to_string())).shared();
        let during = measure_downtimes(&guests, drains.clone().map(drop)).await?;
        let drain_s = began.elapsed().as_secs_f64();
        let (is_done, said) = drains.await.map_err(anyhow::Error::msg)?;
        ensure!(is_done && cluster.qemus(0).is_empty(), "{said}");
        for guest in &mut guests {
            guest.until_healthy(&cluster).await?;
            guest.check_intact().await?;
        }
        let added = during
            .iter()
            .zip(&before)
            .map(|(during, before)| during.saturating_sub(*before));
        Ok(Report {
            guests: options.guests,
            memory_mb: u64::from(options.guests) * MEMORY_MB,
            drain_s,
            gap_added_ms: MedianAndWorst::from_samples(added.collect()),
            gap_before_ms: MedianAndWorst::from_samples(before),
            gap_in_drain_ms: MedianAndWorst::from_samples(during),
        })
    })
}

/// Starts the guests on the first host.
async fn start_guests(cluster: &NamespaceCluster, count: u8) -> Result<Vec<Guest>> {
    let client = cluster.client(0)?;
    for other in 1..HOSTS {
        client.drain_host(&cluster.host_name(other)).await?;
    }
    let mut guests = Vec::new();
    for number in 0..count {
        guests.push(Guest::start(cluster, number, DiskLocation::Shared, MEMORY_MB).await?);
        eprintln!("{}/{count} guests run", number + 1);
        // Otherwise each boot takes longer than the one before.
        cluster.qemus(0).into_iter().for_each(|qemu| set_nice(qemu, 19));
    }
    cluster.qemus(0).into_iter().for_each(|qemu| set_nice(qemu, 0));
    for other in 1..HOSTS {
        client.activate_host(&cluster.host_name(other)).await?;
    }
    Ok(guests)
}

/// Sets the priority of all threads of a process, and of its session, as far as this user may.
fn set_nice(pid: u32, nice: i32) {
    let _ = std::fs::write(format!("/proc/{pid}/autogroup"), nice.to_string());
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten()
    {
        if let Some(thread) = thread
            .file_name()
            .to_str()
            .and_then(|id| Pid::from_raw(id.parse().ok()?))
        {
            let _ = setpriority_process(Some(thread), nice);
        }
    }
}

/// The gap of each guest, in milliseconds.
async fn measure_downtimes(guests: &[Guest], during: impl Future<Output = ()>) -> Result<Vec<u128>> {
    let during = during.shared();
    let each = guests
        .iter()
        .map(|guest| measure_downtime(guest.address, PROBE_INTERVAL, during.clone().map(Ok)));
    let gaps = try_join_all(each).await?;
    Ok(gaps.into_iter().map(|((), gap)| gap.as_millis()).collect())
}

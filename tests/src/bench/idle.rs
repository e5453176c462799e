//! `bench idle`: what a host with ten replicated VMs costs while nothing happens.
//!
//! The VMs have no guest, and their QEMUs are not counted. Each store has a file system of its own, whose block device
//! also counts what the journal of ext4 adds to each sync.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::DiskFormat;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::failover::{Figures, create_protected_on};
use crate::failover::{ha_vm_request, leader};
use crate::lab::cluster::{NamespaceCluster, pool_disk};
use crate::lab::stats::{device_bytes, process_cpu_time, rounded};
use crate::replicas::replica_daemons;

const HOSTS: usize = 3;
const VMS: usize = 10;
const STORE_DISK_BYTES: u64 = 2 << 30;
/// By then, a host no longer treats its guests as booting.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const SAMPLE_TIME: Duration = Duration::from_secs(40);
const DAY_S: f64 = 86_400.0;

/// The counters of some processes at one time.
#[derive(Debug)]
struct Sample {
    at: Instant,
    cpu: Duration,
    /// By thread, because a thread takes its counter with it when it ends.
    wakeups: BTreeMap<PathBuf, u64>,
    written_bytes: u64,
    rss_kb: u64,
    anonymous_kb: u64,
}

pub fn run() -> Result<Figures> {
    let cluster = NamespaceCluster::build(HOSTS)?;
    for host in 0..HOSTS {
        cluster.lab()[host].make_volatile(&cluster.server_dir(host).join("chainfire"), STORE_DISK_BYTES)?;
    }
    cluster.run(async || {
        cluster.form().await?;
        let leads = leader(&cluster, 0).await?;
        let host = (leads + 1) % HOSTS;
        for number in 0..VMS {
            let name = format!("idle-{number}");
            let mut disk = pool_disk("default", &name);
            disk.size_mb = 1024;
            disk.set_format(DiskFormat::Qcow2);
            let mut request = ha_vm_request(&name);
            request.disks = vec![disk];
            request.replicas = 2;
            create_protected_on(&cluster, host, request).await?;
        }
        sleep(SETTLE_TIME).await;
        measure(&cluster, host, leads).await
    })
}

async fn measure(cluster: &NamespaceCluster, host: usize, leads: usize) -> Result<Figures> {
    let programs = |host: usize| {
        let pids = ["plasmavmc-server", "plasmavmc-guard"].map(|name| cluster.program_pids(host, name));
        pids.concat()
    };
    let daemons: Vec<u32> = (0..HOSTS).flat_map(|host| replica_daemons(cluster, host)).collect();
    let groups = [
        ("host", programs(host)),
        ("leader", programs(leads)),
        ("storage_daemons", daemons),
    ];
    let client = cluster.client(host)?;
    let first = client.status().await?;
    let (began, store_bytes) = (Instant::now(), store_written_bytes(cluster, host)?);
    let mut before = Vec::new();
    for (name, pids) in &groups {
        ensure!(!pids.is_empty(), "no process found for {name}");
        before.push(Sample::take(pids)?);
    }
    sleep(SAMPLE_TIME).await;
    let mut figures = Figures::new();
    for ((name, pids), before) in groups.iter().zip(&before) {
        figures.insert(*name, Sample::take(pids)?.figures_since(before));
    }
    let store_bytes = store_written_bytes(cluster, host)? - store_bytes;
    let seconds = began.elapsed().as_secs_f64();
    let last = client.status().await?;
    ensure!(last.term == first.term, "the leader has changed meanwhile");
    let commits = last.revision - first.revision;
    figures.insert("commits_per_s", rounded(commits as f64 / seconds));
    figures.insert("store_disk_gb_per_day", gb_per_day(store_bytes, seconds));
    Ok(figures)
}

impl Sample {
    fn take(pids: &[u32]) -> Result<Self> {
        let mut sample = Self {
            at: Instant::now(),
            cpu: Duration::ZERO,
            wakeups: BTreeMap::new(),
            written_bytes: 0,
            rss_kb: 0,
            anonymous_kb: 0,
        };
        for pid in pids {
            let process = PathBuf::from(format!("/proc/{pid}"));
            sample.cpu += process_cpu_time(&pid.to_string())?;
            sample.written_bytes += read_counter(&process.join("io"), "write_bytes:")?;
            sample.rss_kb += read_counter(&process.join("status"), "VmRSS:")?;
            sample.anonymous_kb += read_counter(&process.join("status"), "RssAnon:")?;
            for thread in std::fs::read_dir(process.join("task"))?.flatten() {
                if let Ok(count) = read_counter(&thread.path().join("status"), "voluntary_ctxt_switches:") {
                    sample.wakeups.insert(thread.path(), count);
                }
            }
        }
        Ok(sample)
    }

    fn figures_since(&self, before: &Self) -> Value {
        let seconds = (self.at - before.at).as_secs_f64();
        let mut wakeups = 0_u64;
        for (thread, count) in &self.wakeups {
            wakeups += count.saturating_sub(before.wakeups.get(thread).copied().unwrap_or(0));
        }
        json!({
            "cpu_pct": rounded(100.0 * self.cpu.saturating_sub(before.cpu).as_secs_f64() / seconds),
            "wakeups_per_s": rounded(wakeups as f64 / seconds),
            "rss_mb": rounded(self.rss_kb as f64 / 1024.0),
            "anonymous_mb": rounded(self.anonymous_kb as f64 / 1024.0),
            "written_gb_per_day": gb_per_day(self.written_bytes - before.written_bytes, seconds),
        })
    }
}

fn read_counter(file: &Path, label: &str) -> Result<u64> {
    let text = std::fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))?;
    let line = text.lines().find_map(|line| line.strip_prefix(label));
    let number = line.and_then(|line| line.split_whitespace().next());
    let number = number.with_context(|| format!("no {label} in {}", file.display()))?;
    Ok(number.parse::<u64>()?)
}

/// What the block device of a host's store has written.
fn store_written_bytes(cluster: &NamespaceCluster, host: usize) -> Result<u64> {
    let store = cluster.lab()[host].volatile_from_outside().context("the host is off")?;
    Ok(device_bytes(&store)?[1])
}

fn gb_per_day(bytes: u64, seconds: f64) -> Value {
    rounded(bytes as f64 / seconds * DAY_S / 1e9)
}

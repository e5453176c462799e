//! `torture shared`: guests that report their writes, on storage that all hosts share, under faults of hosts, networks
//! and the storage itself.

pub mod ceph;
pub mod nfs;

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::Result;
use serde::Serialize;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 100)]
    pub ceph_faults: usize,
    #[arg(long, default_value_t = 20)]
    pub nfs_faults: usize,
    /// The same seed gives the same order of faults
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Only these faults of Ceph
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<ceph::Fault>,
    /// Only these faults of NFS
    #[arg(long, value_delimiter = ',')]
    pub only_nfs: Vec<nfs::Fault>,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub ceph_faults: usize,
    pub kinds: BTreeMap<ceph::Fault, u32>,
    pub nfs_faults: usize,
    pub nfs_kinds: BTreeMap<nfs::Fault, u32>,
    pub acked: u64,
    pub lost_writes: u64,
    pub double_runs: usize,
    pub stuck: u32,
    /// From a power cut until the VM runs elsewhere: the median, and by how much it exceeds that of a VM without disks.
    pub ceph_failover_s: f64,
    pub ceph_failover_extra_s: f64,
    /// The same on NFS, with the server's default lease of 90 s.
    pub nfs_failover_s: f64,
    pub problems: Vec<String>,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.lost_writes == 0 && self.double_runs == 0 && self.stuck == 0 && self.problems.is_empty()
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let (began, mut report) = (Instant::now(), Report::default());
    if options.ceph_faults > 0 {
        ceph::run(options, &mut report)?;
    }
    if options.nfs_faults > 0 {
        nfs::run(options, &mut report)?;
    }
    report.seconds = began.elapsed().as_secs_f64();
    Ok(report)
}

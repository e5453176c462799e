//! `bench cluster`: compares creating a VM in a cluster with `virsh create`, and hundreds of VMs with a bare loop of
//! QEMUs.
//!
//! Three servers run on one machine, with real syncs on one disk. Every comparison is a ratio of two measurements taken
//! in turn in one run, because the speed of a machine changes by the minute.

pub(super) mod bare_loop;
mod many;
mod one;

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::lab::cluster::{LoopbackCluster, Programs, Sandbox};

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Fewer rounds, fewer VMs
    #[arg(long)]
    pub quick: bool,
    /// How many VMs run at once
    #[arg(long)]
    pub vms: Option<usize>,
}

pub type Figures = BTreeMap<&'static str, Value>;

/// Runs everything and returns the figures by name.
pub async fn run(options: &Options) -> Result<Figures> {
    let rounds = if options.quick { 10 } else { 30 };
    let count = options.vms.unwrap_or(if options.quick { 60 } else { 500 });
    let mut figures = Figures::new();
    // On the disk that contains the build, because the system's temporary directory may be in memory.
    let site = Sandbox::new_in(&default_scratch_dir())?;
    let cluster = LoopbackCluster::start_at(site, Programs::find()?, 3).await?;
    let measured = async {
        one::measure(&cluster, rounds, &mut figures).await.context("one VM")?;
        many::measure(&cluster, count, &mut figures).await.context("many VMs")
    };
    measured.await.with_context(|| cluster.log_tails())?;
    Ok(figures)
}

/// A directory on the disk of the build: /tmp may be in memory.
fn default_scratch_dir() -> std::path::PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    program.ancestors().nth(2).unwrap_or("target".as_ref()).join("bench")
}

//! `bench apply`: how long `plasmavmc apply` takes to find that 500 objects are as declared.
//!
//! The VMs are off, so that only the plan costs time.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Map, Value, json};

use super::{apply, diff};
use crate::lab::cluster::NamespaceCluster;
use crate::lab::stats::{percentile, rounded};

const HOSTS: usize = 3;
const VMS: usize = 490;
const NETWORKS: usize = 10;
const ROUNDS: usize = 5;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// One round instead of five
    #[arg(long)]
    pub quick: bool,
}

pub type Figures = BTreeMap<&'static str, Value>;

/// Runs everything and returns the figures by name.
pub fn run(options: &Options) -> Result<Figures> {
    let cluster = NamespaceCluster::build(HOSTS)?;
    cluster.run(async || {
        cluster.form().await?;
        measure_noop_apply(&cluster, if options.quick { 1 } else { ROUNDS }).await
    })
}

async fn measure_noop_apply(cluster: &NamespaceCluster, rounds: usize) -> Result<Figures> {
    let file = cluster.lab().directory().join("many.yaml");
    std::fs::write(&file, environment_file().to_string())?;
    let file = file.display().to_string();
    let begun = Instant::now();
    apply(cluster, 0, &file, &[]).await?.expect_status(0)?;
    let first_s = begun.elapsed().as_secs_f64();
    eprintln!("{} objects are created after {first_s:.2} s", VMS + NETWORKS);

    let (mut diffs, mut applies, mut changes) = (Vec::new(), Vec::new(), 0);
    for round in 0..rounds {
        // Each time through another server.
        let host = round % HOSTS;
        let begun = Instant::now();
        let found = diff(cluster, host, &file, &[]).await?;
        diffs.push(begun.elapsed().as_secs_f64());
        changes = changes.max(found.len());
        if let Some(first) = found.first() {
            eprintln!("{} changes without a reason, such as {first:?}", found.len());
        }
        let begun = Instant::now();
        let said = apply(cluster, host, &file, &[]).await?;
        applies.push(begun.elapsed().as_secs_f64());
        ensure!(said.has_nothing_to_do() || !found.is_empty(), "{said:?}");
    }
    let (diff_s, noop_s) = (percentile(&mut diffs, 0.5), percentile(&mut applies, 0.5));
    eprintln!("without a change: diff {diff_s:.2} s, apply {noop_s:.2} s");
    Ok(Figures::from([
        ("first_500_s", rounded(first_s)),
        ("diff_500_s", rounded(diff_s)),
        ("noop_500_s", rounded(noop_s)),
        ("second_apply_changes", changes.into()),
    ]))
}

/// The VMs have addresses in the networks, which the cluster chooses.
fn environment_file() -> Value {
    let networks = (0..NETWORKS).map(|number| (format!("net-{number}"), json!({})));
    let networks: Map<String, Value> = networks.collect();
    let vms = (0..VMS).map(|number| {
        let nics = json!({ "net0": { "named": format!("net-{}", number % NETWORKS) } });
        (format!("vm-{number}"), json!({ "powered_off": true, "nics": nics }))
    });
    let vms: Map<String, Value> = vms.collect();
    json!({
        "environment": "many",
        "defaults": { "vcpus": 1, "memory_mb": 64, "agent": "none", "labels": { "app": "many" } },
        "networks": networks,
        "vms": vms,
    })
}

//! `bench seal`: what a checkpoint costs the writes of a replicated Debian guest.
//!
//! The guest writes 4 KiB into each cluster of a range, which is the worst case: after a seal, each write copies its
//! cluster. A snapshot that is deleted at once stands in for the checkpoint, with its checksums and its merge.

use std::time::Instant;

use anyhow::Result;
use serde::Serialize;

use crate::lab::cluster::{NamespaceCluster, debian_request};
use crate::lab::machine::debian_disk;
use crate::replicas::until_protected;
use crate::snapshots::run_script;

const MERGED: &str = "merged() { (( $(find . -name \"*.layer-*\" -size +4M | wc -l) == 2 )); }; soon merged";
const ROUNDS: usize = 3;
/// A busy guest gets a checkpoint once this much has changed, and at most once in this time.
const CHECKPOINT_MIB: u64 = 2048;
const CHECKPOINT_INTERVAL_S: f64 = 600.0;

#[derive(Debug, Serialize)]
pub struct Report {
    pub steady_s: f64,
    pub after_seal_s: f64,
    pub first_write_ratio: f64,
    /// Of the time between two checkpoints.
    pub cost_percent: f64,
}

pub fn run() -> Result<Report> {
    let cluster = NamespaceCluster::build(3)?;
    cluster.run(async || {
        cluster.form().await?;
        let client = cluster.client(0)?;
        let mut request = debian_request("db")?;
        request.disks[0].size_mb += CHECKPOINT_MIB;
        let image = debian_disk()?;
        run_script(&cluster, 0, &format!("plasmavmc image import {image:?} --name base")).await?;
        request.disks[0].backing.clear();
        request.disks[0].image = "base".to_owned();
        request.replicas = 2;
        request.set_ha(plasmavmc_proto::api::HaPolicy::Auto);
        let vm = client.create_running(request).await?;
        until_protected(&client, &vm.id).await?;
        // Just too little for a checkpoint of its own.
        let clusters = (CHECKPOINT_MIB - 64) * 16;
        let writes = format!(
            "plasmavmc guest exec db --timeout 350s -- python3 -c 'import mmap, os
disk, page = os.open(\"/dev/vda\", os.O_WRONLY | os.O_DIRECT), mmap.mmap(-1, 4096); page.write(os.urandom(4096))
for n in range({clusters}): os.pwrite(disk, page, (65536 + n * 7919 % {clusters}) << 16); n % 16 or os.fsync(disk)'"
        );
        let measure = async |before: &str| {
            run_script(&cluster, 0, before).await?;
            let began = Instant::now();
            run_script(&cluster, 0, &writes)
                .await
                .map(|_| began.elapsed().as_secs_f64())
        };
        measure("soon guest db true").await?;
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            let after_seal = measure("plasmavmc vm snapshot create db s; plasmavmc vm snapshot delete db s").await?;
            rounds.push((measure(MERGED).await?, after_seal));
            eprintln!("steady, and after a seal: {:.1?} s", rounds.last());
        }
        rounds.sort_by(|one, other| (one.1 - one.0).total_cmp(&(other.1 - other.0)));
        let (steady_s, after_seal_s) = rounds[ROUNDS / 2];
        Ok(Report {
            steady_s,
            after_seal_s,
            first_write_ratio: after_seal_s / steady_s,
            cost_percent: 100.0 * (after_seal_s - steady_s) / CHECKPOINT_INTERVAL_S,
        })
    })
}

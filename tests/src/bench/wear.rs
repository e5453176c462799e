//! `bench wear`: how much the disks of two hosts write for what a guest writes, with checkpoints and their merges.
//!
//! Bytes are counted at the block device of each pool, so they include the tables of qcow2, the checksums, and the journal
//! of ext4.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::json;

use super::failover::Figures;
use crate::lab::cluster::NamespaceCluster;
use crate::lab::stats::{device_bytes, rounded};
use crate::replicas::{journal_guest, primary_and_replica, until_protected};
use crate::resync::sent_mib;
use crate::snapshots::run_script;

const WITNESS: usize = 2;
const DISK_MB: u64 = 2048;
/// Large enough that space is no reason for a checkpoint.
const POOL_BYTES: u64 = 20 << 30;
const CHECKPOINTS: u64 = 3;
/// Between two checkpoints: one for every sixteenth cluster.
const WRITES: u64 = 2048;

const FUNCTIONS: &str = r#"
long() { plasmavmc guest exec db --timeout 500s -- sh -c "$1"; }
layers() { ls $POOL | grep layer-; }
"#;
const CHECKPOINT: &str = "plasmavmc vm snapshot create db one; plasmavmc vm snapshot delete db one";
/// Returns when all data of a host is in one layer, which has its checksums, and is on the disk.
const MERGED: &str = r#"
is_merged() { [[ $(find $POOL -name '*layer-*' -size +1M | wc -l) == 1 && $(ls -a $POOL/.copy.* | grep -c checksums-) == $(layers | wc -l) ]]; }
soon is_merged; sync -f $POOL
"#;
/// A host looks at its layers at least once a minute. This prints how many it has added meanwhile.
const REWRITE: &str = r#"
soon guest db 'micro stop; head -c 1048576 /dev/urandom >/tmp/one; for n in $(seq 8); do cat /tmp/one; done >/tmp/eight'
rewrite() { long 'for n in $(seq 0 255); do dd if=/tmp/eight of=/dev/vda bs=8M seek=$n oflag=direct 2>/dev/null; done; sync'; }
before=$(layers); rewrite; end=$((SECONDS + 70)); while ((SECONDS < end)); do rewrite; done
layers | grep -cvxF "$before" || true
"#;

pub fn run() -> Result<Figures> {
    let cluster = NamespaceCluster::build_with_volatile_pools_of(3, POOL_BYTES)?;
    cluster.run(async || {
        cluster.form_with_join_args(&["--witness"]).await?;
        let (client, mut request) = (cluster.client(WITNESS)?, journal_guest("db")?);
        request.disks[0].size_mb = DISK_MB;
        let vm = until_protected(&client, &client.create_running(request).await?.id).await?;
        let (primary, replica) = primary_and_replica(&cluster, &vm)?;
        let pools = [primary, replica].map(|host| cluster.local_pool(host));
        let script_on = async |host, steps: &str| run_script(&cluster, host, &format!("{FUNCTIONS}{steps}")).await;
        let script = async |steps: &str| script_on(primary, steps).await;
        let checkpoint = async || {
            script(&format!("{CHECKPOINT}{MERGED}")).await?;
            script_on(replica, MERGED).await
        };
        let written = || anyhow::Ok([device_bytes(&pools[0])?[1], device_bytes(&pools[1])?[1]]);
        let by_clock: u64 = script(REWRITE).await?.trim().parse()?;
        eprintln!("checkpoints while the guest rewrote its disk: {by_clock}");
        checkpoint().await?;
        let before = written()?;
        for seed in 1..=CHECKPOINTS {
            script(&format!("long '{}'", scattered_writes(seed))).await?;
            checkpoint().await?;
        }
        let after = written()?;
        let factor = |host: usize| rounded((after[host] - before[host]) as f64 / (CHECKPOINTS * WRITES * 4096) as f64);
        ensure!(
            until_protected(&client, &vm.id).await?.pid == vm.pid,
            "the VM has restarted"
        );

        script("long 'dd if=/dev/vda of=/dev/vda bs=8M count=32 iflag=direct oflag=direct; micro journal'").await?;
        let sent_before = sent_mib(&cluster, replica)?;
        script("plasmavmc vm migrate db").await?;
        let migrated = Instant::now();
        until_protected(&client, &vm.id).await?;
        Ok(Figures::from([
            ("checkpoints_by_clock", json!(by_clock)),
            ("primary_factor", factor(0)),
            ("replica_factor", factor(1)),
            ("migration_unprotected_s", rounded(migrated.elapsed().as_secs_f64())),
            (
                "migration_resync_mib",
                rounded(sent_mib(&cluster, replica)? - sent_before),
            ),
        ]))
    })
}

/// A script of the guest that writes 4 KiB at random places, and flushes after every 16.
fn scattered_writes(seed: u64) -> String {
    let blocks = DISK_MB * 256;
    format!(
        "RANDOM={seed}; for n in $(seq {WRITES}); do flush=; [ $((n % 16)) = 0 ] && flush=conv=fsync
            dd if=/tmp/one of=/dev/vda bs=4k count=1 seek=$(((RANDOM * 32768 + RANDOM) % {blocks})) oflag=direct $flush 2>/dev/null || exit 1
        done"
    )
}

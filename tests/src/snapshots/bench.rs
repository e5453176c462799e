//! `bench backup`: a full backup beside one with 1 % changed, what a backup costs the writes of its guest, and whether
//! it can be restored.

use std::time::Instant;

use anyhow::{Context, Result};
use plasmavmc_proto::api::{Disk, HaPolicy};
use serde::Serialize;
use serde_json::Value;

use super::{UNPACK_SCRIPT, run_script};
use crate::lab::cluster::{NamespaceCluster, micro_request, pool_disk};
use crate::lab::stats::median;

/// Prints how many hundredths of a second 200 writes of 4 KiB and their flushes take, at a place that `$1` chooses.
const TIMED_WRITES_SCRIPT: &str = r#"writes() {
    guest db "t() { tr -d . </proc/uptime | cut -d' ' -f1; }; a=\$(t); for i in \$(seq 20); do
        dd if=/dev/urandom of=/dev/vdb bs=4k count=10 seek=\$(($1 % 200 * 320 + i * 16)) oflag=direct conv=notrunc,fsync 2>/dev/null
    done; expr \$(t) - \$a"
}
"#;

/// Holds a full backup to the directory `$to` and lets it go on, in turn, because the machine's speed drifts. The first sample after each
/// switch is left out.
const TOGGLE_BACKUP_SCRIPT: &str = r#"
    plasmavmc backup target add $to $LAB/$to >/dev/null
    job=$(plasmavmc backup create db --target $to --no-wait); soon says 'uploading disks' plasmavmc op get $job
    worker=$(pgrep --ns $$ --nslist net -x plasmavmc-backu); n=0
    three() { writes $((n += 4)) >/dev/null; for more in 1 2 3; do echo $1 $(writes $((n + more))); done; }
    while with=$(three with) && kill -STOP $worker 2>/dev/null; do
        echo "$with"; n=$((n + 4)); three without; kill -CONT $worker
    done
    plasmavmc op wait $job >/dev/null
"#;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Size of the disk, which is full of random data
    #[arg(long, default_value_t = 2048)]
    pub size_mb: u64,
}

#[derive(Debug, Serialize)]
pub struct BackupStats {
    read_mb: f64,
    added_mb: f64,
    seconds: f64,
}

/// The median time of a write of the guest, without a full backup and with it.
#[derive(Debug, Serialize)]
pub struct WriteLatency {
    without_ms: f64,
    with_ms: f64,
    ratio: f64,
}

#[derive(Debug, Serialize)]
pub struct Report {
    /// While the guest is idle.
    full: BackupStats,
    /// 1 % of the disk has changed, in pieces of 1 MiB...
    incremental: BackupStats,
    /// ...and of 64 KiB, evenly spread.
    scattered: BackupStats,
    /// With a repository in memory, which stands for one on another machine...
    latency: WriteLatency,
    /// ...and with one on the disk of the pool.
    latency_on_one_disk: WriteLatency,
    restore_seconds: f64,
    /// The restored disk and the one that restic unpacks have the hash of the original, the guest boots, and restic finds
    /// no error. Otherwise there is no report.
    verified: bool,
}

/// The report of a backup that has ended. `command` prints its operation.
fn parse_backup_stats(printed: &str) -> Result<BackupStats> {
    let operation: Value = serde_json::from_str(printed)?;
    let step = operation["step"].as_str().context("a step")?;
    let figure = |word: &str| step.split_once(word)?.0.rsplit(' ').next()?.parse().ok();
    let time = |field: &str| {
        operation[field]
            .as_f64()
            .or_else(|| operation[field].as_str()?.parse().ok())
            .context("a time")
    };
    Ok(BackupStats {
        read_mb: figure(" MiB read").context("what was read")?,
        added_mb: figure(" MiB added").context("what was added")?,
        seconds: (time("updated_at_ms")? - time("created_at_ms")?) / 1000.0,
    })
}

/// `samples` is what [`TOGGLE_BACKUP_SCRIPT`] has printed.
fn parse_latency(samples: &str) -> WriteLatency {
    let [without_ms, with_ms] = ["without ", "with "].map(|kind| {
        let times = samples.lines().filter_map(|line| line.strip_prefix(kind)?.parse().ok());
        median(&times.collect::<Vec<f64>>()).map_or(f64::NAN, |hundredths| hundredths / 20.0)
    });
    WriteLatency {
        without_ms,
        with_ms,
        ratio: with_ms / without_ms,
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let cluster = NamespaceCluster::build(1)?;
    cluster.run(async || {
        cluster.init().await?;
        measure_backups(&cluster, options.size_mb).await
    })
}

async fn measure_backups(cluster: &NamespaceCluster, size_mb: u64) -> Result<Report> {
    let type_in =
        async |text: &str| run_script(cluster, 0, &format!("{TIMED_WRITES_SCRIPT}{UNPACK_SCRIPT}{text}")).await;
    let mut request = micro_request("db", "")?;
    let disk = |(name, size_mb): (&str, u64)| Disk {
        name: name.to_owned(),
        size_mb,
        ..pool_disk("default", name)
    };
    request.disks = [("data", size_mb), ("log", 256)].map(disk).into();
    request.set_ha(HaPolicy::Off);
    let id = cluster.client(0)?.create_running(request).await?.id;
    type_in(&format!(
        "plasmavmc vm stop db --force; head -c {size_mb}M /dev/urandom >data; qemu-img convert -n -t none data -O qcow2 $POOL/data.{id}
         rm data; plasmavmc vm start db --wait=agent; plasmavmc backup target add nas $LAB/repository >key"
    ))
    .await?;
    let full = parse_backup_stats(&type_in("plasmavmc backup create db -o json").await?)?;
    let change = async |piece_kb: u64| {
        let (count, block) = (
            size_mb * 1024 / 100 / piece_kb,
            format!("bs={piece_kb}k count=1 oflag=direct conv=notrunc"),
        );
        let changes = format!(
            "guest db 'for i in $(seq {count}); do dd if=/dev/urandom of=/dev/vda {block} seek=$((i * 100 - 1)) 2>/dev/null; done'"
        );
        parse_backup_stats(
            &type_in(&format!(
                "plasmavmc -q backup create db; {changes}; plasmavmc backup create db -o json"
            ))
            .await?,
        )
    };
    let (incremental, scattered) = (change(1024).await?, change(64).await?);
    let began = Instant::now();
    type_in("plasmavmc backup restore db --as copy").await?;
    let restore_seconds = began.elapsed().as_secs_f64();
    type_in(&format!(
        "export RESTIC_REPOSITORY=$LAB/repository RESTIC_PASSWORD_FILE=$LAB/key; restic --no-cache check --read-data
         hash() {{ qemu-img convert -U $1 -O raw hashed; sha256sum <hashed; rm hashed; }}
         original=$(hash $POOL/data.{id}); unpack latest data data.raw; [[ $(sha256sum <data.raw) == $original ]]; rm data.raw
         [[ $(hash $(ls $POOL/data.* | grep -v {id})) == $original ]]; plasmavmc vm start copy --wait=agent"
    ))
    .await?;
    let elsewhere = format!(
        "plasmavmc vm delete copy --force; rm -r repository; mkdir far; mount -t tmpfs -o size={}M far far",
        2 * size_mb
    );
    let latency = parse_latency(&type_in(&format!("{elsewhere}; to=far; {TOGGLE_BACKUP_SCRIPT} umount far")).await?);
    let latency_on_one_disk = parse_latency(&type_in(&format!("to=near; {TOGGLE_BACKUP_SCRIPT}")).await?);
    Ok(Report {
        full,
        incremental,
        scattered,
        latency,
        latency_on_one_disk,
        restore_seconds,
        verified: true,
    })
}

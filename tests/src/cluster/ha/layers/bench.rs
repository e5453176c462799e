//! `bench backup`: a full backup beside one with 1 % changed, what a backup costs the writes of its guest, and whether
//! it can be restored.

use std::time::Instant;

use anyhow::{Context, Result};
use plasmavmc_proto::api::{Disk, HaPolicy};
use serde::Serialize;
use serde_json::Value;

use super::{UNPACK, script};
use crate::bench::figures::median;
use crate::cluster::{HostedCluster, micro, pool_disk};

/// Prints how many hundredths of a second 200 writes of 4 KiB and their flushes take, at a place that `$1` chooses.
const WRITES: &str = r#"writes() {
    guest db "t() { tr -d . </proc/uptime | cut -d' ' -f1; }; a=\$(t); for i in \$(seq 20); do
        dd if=/dev/urandom of=/dev/vdb bs=4k count=10 seek=\$(($1 % 200 * 320 + i * 16)) oflag=direct conv=notrunc,fsync 2>/dev/null
    done; expr \$(t) - \$a"
}
"#;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Size of the disk, which is full of random data
    #[arg(long, default_value_t = 2048)]
    pub size_mb: u64,
}

#[derive(Debug, Serialize)]
pub struct Run {
    read_mb: f64,
    added_mb: f64,
    seconds: f64,
}

#[derive(Debug, Serialize)]
pub struct Report {
    full: Run,
    /// 1 % of the disk has changed, in pieces of 1 MiB...
    incremental: Run,
    /// ...and of 64 KiB, evenly spread.
    scattered: Run,
    /// The median time of a write of the guest, in ms: before the first backup, during it, and after it.
    write_ms: [f64; 3],
    latency_ratio: f64,
    restore_seconds: f64,
    /// The restored disk and the one that restic unpacks have the hash of the original, the guest boots, and restic finds
    /// no error. Otherwise there is no report.
    verified: bool,
}

/// The report of a backup that has ended. `command` prints its operation.
fn run_of(printed: &str) -> Result<Run> {
    let operation: Value = serde_json::from_str(printed)?;
    let step = operation["step"].as_str().context("a step")?;
    let figure = |word: &str| step.split_once(word)?.0.rsplit(' ').next()?.parse().ok();
    let time = |field: &str| {
        operation[field]
            .as_f64()
            .or_else(|| operation[field].as_str()?.parse().ok())
            .context("a time")
    };
    Ok(Run {
        read_mb: figure(" MiB read").context("what was read")?,
        added_mb: figure(" MiB added").context("what was added")?,
        seconds: (time("updated_at_ms")? - time("created_at_ms")?) / 1000.0,
    })
}

pub fn run(options: &Options) -> Result<Report> {
    let cluster = HostedCluster::build(1)?;
    cluster.run(async || {
        cluster.found().await?;
        measure(&cluster, options.size_mb).await
    })
}

async fn measure(cluster: &HostedCluster, size_mb: u64) -> Result<Report> {
    let type_in = async |text: &str| script(cluster, 0, &format!("{WRITES}{UNPACK}{text}")).await;
    let mut request = micro("db", "")?;
    let disk = |(name, size_mb): (&str, u64)| Disk {
        name: name.to_owned(),
        size_mb,
        ..pool_disk("default", name)
    };
    request.disks = [("data", size_mb), ("log", 256)].map(disk).into();
    request.set_ha(HaPolicy::Off);
    let id = cluster.client(0)?.running(request).await?.id;
    type_in(&format!(
        "plasmavmc vm stop db --force; head -c {size_mb}M /dev/urandom >data; qemu-img convert -n -t none data -O qcow2 $POOL/data.{id}
         rm data; plasmavmc vm start db --wait=agent; plasmavmc backup target add nas $LAB/repository >key"
    ))
    .await?;
    let write_ms = |printed: String| {
        median(
            &printed
                .lines()
                .filter_map(|line| line.parse().ok())
                .collect::<Vec<f64>>(),
        )
        .map(|it| it / 20.0)
    };
    let before = write_ms(type_in("for i in $(seq 15); do writes $i; done").await?);
    let during = "plasmavmc backup create db -o json >full.json & i=20; while kill -0 $! 2>/dev/null; do writes $((i += 1)); done; wait $!";
    let during = write_ms(type_in(during).await?);
    let full = run_of(&type_in("cat full.json").await?)?;
    let after = write_ms(type_in("for i in $(seq 185 199); do writes $i; done").await?);
    let write_ms = [before, during, after].map(|ms| ms.unwrap_or(f64::NAN));
    let change = async |piece_kb: u64| {
        let (count, block) = (
            size_mb * 1024 / 100 / piece_kb,
            format!("bs={piece_kb}k count=1 oflag=direct conv=notrunc"),
        );
        let changes = format!(
            "guest db 'for i in $(seq {count}); do dd if=/dev/urandom of=/dev/vda {block} seek=$((i * 100 - 1)) 2>/dev/null; done'"
        );
        run_of(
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
    Ok(Report {
        full,
        incremental,
        scattered,
        write_ms,
        latency_ratio: write_ms[1] / write_ms[0].min(write_ms[2]),
        restore_seconds,
        verified: true,
    })
}

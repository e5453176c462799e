//! Measures a resync from outside: the reads of each host's pool, the bytes on the link, and the pauses of the guest.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::Vm;
use serde::Serialize;

use crate::failover::until_failed_over;
use crate::lab::cluster::{NamespaceCluster, until};
use crate::lab::stats::device_bytes;
use crate::replicas::{
    Journal, PROTECTED_TIMEOUT, disk_file, in_sync_hosts, is_protected, journal_guest, primary_and_replica,
    until_protected,
};
use crate::snapshots::run_script;

const WITNESS: usize = 2;
const MIB: f64 = 1_048_576.0;
const LONG_TIMEOUT: Duration = Duration::from_secs(900);
/// The data is spread over this many parts of the disk.
const REGIONS: u64 = 8;
/// `writes MIB AT...` writes so many MiB of new data at each of these offsets, in MiB.
const FUNCTIONS: &str = r#"
writes() {
    soon guest db 'head -c 1048576 /dev/urandom >/tmp/one'
    for at in ${@:2}; do
        plasmavmc guest exec db --timeout 300s -- sh -c "for n in \$(seq $1); do echo /tmp/one; done | xargs cat |
            dd of=/dev/vda bs=1M seek=$at iflag=fullblock oflag=direct conv=notrunc,fsync"
    done
}
"#;
/// Writes through the page cache, so with many large requests in flight, and ticks like a journal that needs no disk.
const FAST_WRITER: &str = r#"
guest db 'micro stop; exec </dev/null >/dev/null 2>&1
    while [ ! -e /tmp/end ]; do for n in $(seq 24); do cat /tmp/one; done |
        dd of=/dev/vda bs=1M seek=8 count=24 iflag=fullblock conv=notrunc,fsync; sleep 1; done &
    n=1000000; while :; do echo acked $((n += 1)).; usleep 100000; done >/dev/console &'
"#;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Data on each disk
    #[arg(long, default_value_t = 8192)]
    pub data_mib: u64,
    /// Half of it is written before the power cut, and half after it
    #[arg(long, default_value_t = 200)]
    pub changed_mib: u64,
    /// Power cuts for each size of disk; the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    pub rounds: u8,
}

/// One power cut.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Round {
    /// From the pool of the host that read more.
    pub read_mib: f64,
    pub sent_mib: f64,
    pub protected_after_s: f64,
}

#[derive(Debug, Serialize)]
pub struct Report {
    pub virtual_gib: u64,
    pub data_mib: u64,
    pub changed_mib: u64,
    #[serde(flatten)]
    pub large: Round,
    /// The same with a disk of 16 GiB.
    pub small: Round,
    pub read_ratio: f64,
    pub size_ratio: f64,
    /// Over a link of 1 MB/s.
    pub max_pause_ms: u128,
    pub slow_link_s: f64,
}

pub fn run(options: &Options) -> Result<Report> {
    let (pause, duration) = with_vm(1, 0, over_slow_link)?;
    let measure = |size_gib| {
        with_vm(size_gib, options.data_mib, async |cluster, vm| {
            median_round(cluster, vm, size_gib, options).await
        })
    };
    let virtual_gib = 1024;
    let large = measure(virtual_gib)?;
    let small = measure(16)?;
    let ratio = large.protected_after_s / small.protected_after_s;
    Ok(Report {
        virtual_gib,
        data_mib: options.data_mib,
        changed_mib: options.changed_mib,
        large,
        small,
        read_ratio: large.read_mib.max(small.read_mib) / options.changed_mib as f64,
        size_ratio: ratio.max(ratio.recip()),
        max_pause_ms: pause.as_millis(),
        slow_link_s: duration.as_secs_f64(),
    })
}

/// Two hosts and a witness, with a protected VM whose data was sent while it was off.
fn with_vm<T: Send>(
    size_gib: u64,
    data_mib: u64,
    test: impl AsyncFnOnce(&NamespaceCluster, Vm) -> Result<T> + Send,
) -> Result<T> {
    let cluster = NamespaceCluster::build_with_volatile_pools_of(3, (2 * data_mib + 8192) << 20)?;
    cluster.run(async || {
        cluster.form_with_join_args(&["--witness"]).await?;
        let client = cluster.client(WITNESS)?;
        let mut request = journal_guest("db")?;
        request.disks[0].size_mb = size_gib << 10;
        request.replicas = 1;
        let vm = client.create_running(request).await?;
        client.stop_vm(&vm.id, true).await?;
        // An emulated guest would take many minutes to write this.
        let offsets = offsets(size_gib, REGIONS);
        let length = data_mib / REGIONS;
        let fill = format!(
            "for at in {offsets}; do qemu-io -n -c \"write -P 7 ${{at}}M {length}M\" $POOL/db.{}; done",
            vm.id
        );
        run_script(
            &cluster,
            cluster.host_index(&vm.host)?,
            &format!("{fill}; plasmavmc vm update db --replicas 2"),
        )
        .await?;
        let begun = Instant::now();
        client
            .until_vm(&vm.id, "its first replica", LONG_TIMEOUT, |vm| {
                in_sync_hosts(vm).len() == 2
            })
            .await?;
        eprintln!(
            "{size_gib} GiB: the first sync of {data_mib} MiB took {:.0?}",
            begun.elapsed()
        );
        client.start_vm(&vm.id).await?;
        test(&cluster, until_protected(&client, &vm.id).await?).await
    })
}

/// Evenly spread offsets in MiB, above the guest's journal.
fn offsets(size_gib: u64, count: u64) -> String {
    Vec::from_iter((0..count).map(|index| (8 + index * size_gib * 1024 / count).to_string())).join(" ")
}

async fn median_round(cluster: &NamespaceCluster, mut vm: Vm, size_gib: u64, options: &Options) -> Result<Round> {
    let client = cluster.client(WITNESS)?;
    let journal = Journal::follow(cluster, &vm.id);
    let offsets = offsets(size_gib, REGIONS);
    let write = |half| {
        format!(
            "{FUNCTIONS}writes {} $(cut -d' ' -f{half} <<<'{offsets}')",
            options.changed_mib / REGIONS
        )
    };
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        let (lost, survivor) = primary_and_replica(cluster, &vm)?;
        run_script(cluster, WITNESS, &write("1-4")).await?;
        cluster.lab()[lost].power_cut()?;
        until_failed_over(cluster, WITNESS, &vm, PROTECTED_TIMEOUT).await?;
        run_script(cluster, WITNESS, &write("5-8")).await?;
        let sent_before = sent_mib(cluster, survivor)?;
        let begun = Instant::now();
        cluster.boot_host(lost)?;
        let read_before = [read_mib(cluster, lost)?, read_mib(cluster, survivor)?];
        vm = until_protected(&client, &vm.id).await?;
        rounds.push(Round {
            protected_after_s: begun.elapsed().as_secs_f64(),
            read_mib: (read_mib(cluster, lost)? - read_before[0]).max(read_mib(cluster, survivor)? - read_before[1]),
            sent_mib: sent_mib(cluster, survivor)? - sent_before,
        });
        eprintln!("{size_gib} GiB: {:?}", rounds.last());
    }
    let summary = journal.until_more_writes().await?;
    ensure!(summary.lost == 0 && summary.faults.is_empty(), "{summary:?}");
    check_identical(cluster, &vm).await?;
    rounds.sort_by(|one, other| one.protected_after_s.total_cmp(&other.protected_after_s));
    Ok(Round {
        read_mib: rounds.iter().map(|round| round.read_mib).fold(0.0, f64::max),
        ..rounds[rounds.len() / 2]
    })
}

/// Returns the longest time in which the guest did not execute, and the duration of the resync.
async fn over_slow_link(cluster: &NamespaceCluster, vm: Vm) -> Result<(Duration, Duration)> {
    let client = cluster.client(WITNESS)?;
    let (primary, replica) = primary_and_replica(cluster, &vm)?;
    let journal = Journal::follow(cluster, &vm.id);
    journal.until_more_writes().await?;
    cluster.lab()[replica].power_cut()?;
    client
        .until_vm(&vm.id, "the replica to leave", PROTECTED_TIMEOUT, |vm| {
            !is_protected(vm)
        })
        .await?;
    let slow = "tc qdisc add dev eth0 root tbf rate 8mbit burst 32k latency 50ms";
    run_script(
        cluster,
        primary,
        &format!("{FUNCTIONS}writes 60 8; plasmavmc vm snapshot create db one; writes 8 8; {slow}{FAST_WRITER}"),
    )
    .await?;
    journal.until_more_writes().await?;
    journal.take_longest_pause();
    let begun = Instant::now();
    cluster.boot_host(replica)?;
    let after = client
        .until_vm(&vm.id, "the resync", LONG_TIMEOUT, is_protected)
        .await?;
    journal.until_more_writes().await?;
    let measured = (journal.take_longest_pause(), begun.elapsed());
    eprintln!("slow link: longest pause and duration: {measured:.1?}");
    ensure!(after.pid == vm.pid, "the VM has restarted");
    run_script(
        cluster,
        primary,
        "tc qdisc del dev eth0 root; guest db 'touch /tmp/end'",
    )
    .await?;
    check_identical(cluster, &vm).await.map(|()| measured)
}

async fn check_identical(cluster: &NamespaceCluster, vm: &Vm) -> Result<()> {
    run_script(cluster, WITNESS, "plasmavmc vm pause db").await?;
    // A merge may rename a layer while it is opened.
    let status = until("a comparison", LONG_TIMEOUT, async || {
        let mut compare = tokio::process::Command::new("qemu-img");
        let output = compare
            .args(["compare", "-U", "-T", "none"])
            .args([0, 1].map(|host| disk_file(cluster, host, vm)))
            .output()
            .await?;
        ensure!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
        Ok(output.status)
    })
    .await?;
    ensure!(status.success(), "the replicas differ");
    Ok(())
}

/// What the block device of a host's pool has read.
fn read_mib(cluster: &NamespaceCluster, host: usize) -> Result<f64> {
    Ok(device_bytes(&cluster.local_pool(host))?[0] as f64 / MIB)
}

pub(crate) fn sent_mib(cluster: &NamespaceCluster, host: usize) -> Result<f64> {
    let pid = cluster.server(host).context("a server")?.pid();
    let bytes = std::fs::read_to_string(format!("/proc/{pid}/root/sys/class/net/eth0/statistics/tx_bytes"))?;
    Ok(bytes.trim().parse::<f64>()? / MIB)
}

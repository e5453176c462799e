//! Restores a Debian guest live, while its server is killed and its repository goes away.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use super::run_script;
use crate::lab::cluster::{NamespaceCluster, debian_request};

const COPY_TIMEOUT: Duration = Duration::from_secs(3600);
/// The guest appends numbers to a file, and after each one reads another part of its data and verifies it.
const WORKLOAD: &str = r#"guest copy "setsid sh -c 'n=0; while [ ! -e /end ]; do n=\$((n + 1)); echo \$n >>/numbers; sync /numbers; echo \$n >/run/acked
    dd if=/dev/vda bs=1M skip=\$((4096 + n % $PIECES * 64)) count=1 iflag=direct | md5sum >>/sums; sleep 1; done' </dev/null >/dev/null 2>&1 &""#;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Data beside the operating system: 64 MiB of random bytes, repeated
    #[arg(long, default_value_t = 8192)]
    pub data_mib: u64,
    /// How long the repository is away
    #[arg(long, default_value_t = 60)]
    pub outage_s: u64,
}

#[derive(Debug, Serialize)]
pub struct Report {
    pub data_mib: u64,
    pub outage_s: u64,
    /// From the command until the guest agent answers.
    pub ordinary_boot_s: f64,
    pub live_boot_s: f64,
    pub boot_ratio: f64,
    pub copied_after_s: f64,
    pub acked: u64,
    pub lost_writes: u64,
}

pub fn run(options: &Options) -> Result<Report> {
    let cluster = NamespaceCluster::build(1)?;
    cluster.run(async || {
        cluster.form().await?;
        restore_with_faults(&cluster, options).await
    })
}

async fn restore_with_faults(cluster: &NamespaceCluster, &Options { data_mib, outage_s }: &Options) -> Result<Report> {
    let script = async |steps: &str| run_script(cluster, 0, &format!("PIECES={}; {steps}", data_mib / 64)).await;
    let seconds = async |steps: &str| {
        let began = Instant::now();
        script(steps).await.map(|_| began.elapsed().as_secs_f64())
    };
    let client = cluster.client(0)?;
    let mut request = debian_request("db")?;
    request.disks[0].size_mb += data_mib;
    let original = format!("$POOL/db.{}", client.create_running(request).await?.id);
    script("soon guest db true; plasmavmc vm stop db; plasmavmc backup target add nas $LAB/nas").await?;
    let ordinary_boot_s = seconds("plasmavmc vm start db; soon guest db true").await?;
    script(&format!(
        "plasmavmc vm stop db; head -c 64M /dev/urandom >data
        for n in $(seq $PIECES); do echo write -s data $((4032 + n * 64))M 64M; done | qemu-io -n {original}"
    ))
    .await?;
    script("plasmavmc backup create db").await?;

    let began = Instant::now();
    let live_boot_s = seconds("plasmavmc backup restore db --as copy --live; soon guest copy true").await?;
    eprintln!("the agent answers after {live_boot_s:.1} s, and after {ordinary_boot_s:.1} s in an ordinary boot");
    script(&format!(
        "{WORKLOAD}; soon says '^restore .* [1-9][0-9]* of' plasmavmc vm get copy"
    ))
    .await?;
    let copy = client.get_vm("copy").await?;
    cluster.server(0).context("a server")?.kill();
    cluster.start_server(0, &[])?;
    let progresses = "acked=$(soon guest copy 'cat /run/acked'); soon guest copy \"grep -qx $((acked + 3)) /numbers\"";
    script(&format!(
        "{progresses}; mv nas away; soon says '^restore .*retrying' plasmavmc vm get copy; sleep {outage_s}
        says 'live restore of VM copy is stalled' plasmavmc cluster status; mv away nas; {progresses}"
    ))
    .await?;
    let copied = client
        .until_vm(&copy.id, "the copy", COPY_TIMEOUT, |vm| vm.live_restore.is_none())
        .await?;
    let copied_after_s = began.elapsed().as_secs_f64();
    ensure!(copied.pid == copy.pid, "the VM has restarted");

    let acked: u64 = script(&format!(
        "rm -r nas; {progresses}; guest copy 'sync /sums'; echo $((acked + 2))"
    ))
    .await?
    .trim()
    .parse()?;
    script(&format!(
        "plasmavmc vm restart copy --force; qemu-img compare -U {original} $POOL/db.{}.layer-*
        [[ $(soon guest copy 'head -{acked} /sums | sort -u') == $(head -c 1M data | md5sum) ]]",
        copy.id
    ))
    .await?;
    let numbers = script("guest copy 'cat /numbers'").await?;
    let found = numbers
        .lines()
        .zip(1..=acked)
        .filter(|(line, number)| line.parse() == Ok(*number));
    Ok(Report {
        data_mib,
        outage_s,
        ordinary_boot_s,
        live_boot_s,
        boot_ratio: live_boot_s / ordinary_boot_s,
        copied_after_s,
        acked,
        lost_writes: acked - found.count() as u64,
    })
}

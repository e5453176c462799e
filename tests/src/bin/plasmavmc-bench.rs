//! Compares this project with its peers. The last line of standard output is one JSON object.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Parser, Subcommand, ValueEnum};
use plasmavmc_tests::bench::figures::millis;
use plasmavmc_tests::bench::lab::{Lab, Plan, Side};
use plasmavmc_tests::bench::programs;
use plasmavmc_tests::bench::reaper;
use plasmavmc_tests::bench::report::Report;
use plasmavmc_tests::bench::sections::Section;
use plasmavmc_tests::cluster::environment::bench as bench_apply;
use plasmavmc_tests::cluster::ha::failover;
use plasmavmc_tests::cluster::ha::layers::bench as bench_backup;
use plasmavmc_tests::cluster::ha::migration::bench as bench_move;
use plasmavmc_tests::cluster::page;
use plasmavmc_tests::{bench_cluster, bench_disk, bench_guest, bench_image, bench_vm};

#[derive(Debug, Parser)]
#[command(version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// ChainFire compared with etcd: three members each, one load generator, interleaved rounds.
    Kv(Kv),
    /// One VM compared with libvirt, and many VMs in one process.
    Vm(bench_vm::Options),
    /// VMs of a cluster compared with libvirt, and with a bare loop of QEMUs.
    Cluster(bench_cluster::Options),
    /// A host loses its power: how soon its VMs run elsewhere.
    Failover(failover::Options),
    /// How long a guest pauses in a live migration, compared with libvirt.
    Move(bench_move::Options),
    /// What the web page costs a browser and a server, beside 500 VMs.
    Page,
    /// What a replica costs the writes to a disk.
    Disk(bench_disk::Options),
    /// A full backup and an incremental one, and what they cost the guest.
    Backup(bench_backup::Options),
    /// Importing images, cloning them and booting them, compared with the same by hand.
    Image(bench_image::Options),
    /// What plasmavmc-agent costs in a guest, and 500 guests on their host.
    Guest(bench_guest::Options),
    /// `plasmavmc apply` of 500 objects that are as declared.
    Apply(bench_apply::Options),
    #[command(hide = true)]
    VmHolder(bench_vm::Hold),
    /// Ends the members of a run at its end; started by `kv`.
    #[command(hide = true)]
    Reap { dir: PathBuf },
}

#[derive(Debug, clap::Args)]
struct Kv {
    /// Shorter rounds, fewer failures, no test with a million keys.
    #[arg(long)]
    quick: bool,
    /// Length of the measured part of a round.
    #[arg(long, value_name = "S")]
    seconds: Option<f64>,
    /// Run only these sections.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME")]
    only: Vec<Section>,
    /// Directory for the stores; must be on a disk.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Compare etcd with itself to check the measurement: every ratio should be near 1.
    #[arg(long)]
    calibrate: bool,
    /// Encrypt all connections of both stores, with certificates on both ends.
    #[arg(long)]
    tls: bool,
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().command {
        Command::Kv(kv) => run(&kv),
        Command::Vm(options) => run_vm(&options),
        Command::Cluster(options) => run_cluster(&options),
        Command::Failover(options) => run_failover(&options),
        Command::Move(options) => run_move(&options),
        Command::Page => page::drive("tests/bench.mjs"),
        Command::Disk(options) => run_disk(&options),
        Command::Backup(options) => run_backup(&options),
        Command::Image(options) => run_image(&options),
        Command::Guest(options) => run_guest(&options),
        Command::Apply(options) => run_apply(&options),
        Command::VmHolder(hold) => bench_vm_holder(&hold),
        Command::Reap { dir } => reaper::reap(&dir),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn run_vm(options: &bench_vm::Options) -> Result<()> {
    let figures = tokio::select! {
        figures = bench_vm::run(options) => figures?,
        // Returning from here lets the cleanup run.
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    };
    println!("{}", serde_json::to_string(&figures)?);
    Ok(())
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn run_cluster(options: &bench_cluster::Options) -> Result<()> {
    let figures = tokio::select! {
        figures = bench_cluster::run(options) => figures?,
        // Returning from here lets the cleanup run.
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    };
    println!("{}", serde_json::to_string(&figures)?);
    Ok(())
}

fn run_failover(options: &failover::Options) -> Result<()> {
    println!("{}", serde_json::to_string(&failover::run(options)?)?);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn run_disk(options: &bench_disk::Options) -> Result<()> {
    println!("{}", serde_json::to_string(&bench_disk::run(options).await?)?);
    Ok(())
}

fn run_backup(options: &bench_backup::Options) -> Result<()> {
    println!("{}", serde_json::to_string(&bench_backup::run(options)?)?);
    Ok(())
}

fn run_move(options: &bench_move::Options) -> Result<()> {
    println!("{}", serde_json::to_string(&bench_move::run(options)?)?);
    Ok(())
}

fn run_image(options: &bench_image::Options) -> Result<()> {
    println!("{}", serde_json::to_string(&bench_image::run(options)?)?);
    Ok(())
}

fn run_apply(options: &bench_apply::Options) -> Result<()> {
    println!("{}", serde_json::to_string(&bench_apply::run(options)?)?);
    Ok(())
}

/// One thread, so that its processor time is that of the host's side.
#[tokio::main(flavor = "current_thread")]
async fn run_guest(options: &bench_guest::Options) -> Result<()> {
    println!("{}", serde_json::to_string(&bench_guest::run(options).await?)?);
    Ok(())
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn bench_vm_holder(hold: &bench_vm::Hold) -> Result<()> {
    bench_vm::hold(hold).await
}

/// One thread serves all clients. This costs less per call than several threads, and leaves the other processors to the
/// stores.
#[tokio::main(flavor = "current_thread")]
async fn run(kv: &Kv) -> Result<()> {
    if kv.seconds.is_some_and(|seconds| !(0.1..=600.0).contains(&seconds)) {
        bail!("--seconds must be between 0.1 and 600");
    }
    let mut sections = if kv.only.is_empty() {
        Section::value_variants().to_vec()
    } else {
        kv.only.clone()
    };
    if kv.calibrate {
        sections.retain(|section| *section != Section::SlowDisk);
    }
    let scratch = kv.dir.clone().unwrap_or_else(programs::default_scratch);
    let lab = Lab::new(Plan::new(kv.quick, kv.seconds), &scratch, kv.calibrate, kv.tls)?;
    // Reports missing programs before anything starts.
    for side in Side::BOTH {
        programs::find(lab.product(side))?;
    }
    let mut report = Report::default();
    report.set_flag("tls", kv.tls);
    describe(&lab, &mut report)?;
    for section in sections {
        section.run(&lab, &mut report).await?;
    }
    drop(lab);
    println!("{}", report.to_json());
    Ok(())
}

/// The facts about the machine that a reader needs for comparisons.
fn describe(lab: &Lab, report: &mut Report) -> Result<()> {
    let (sync_p50, sync_p99) = lab.sync_times()?;
    let processors = std::thread::available_parallelism()?;
    report.set_text("ours", lab.product(Side::Ours).to_string());
    report.set_text("peer", lab.product(Side::Peer).to_string());
    report.set("processors", processors.get() as f64);
    report.set("sync_p50_ms", millis(sync_p50));
    report.set("sync_p99_ms", millis(sync_p99));
    report.set("rounds", lab.plan.rounds as f64);
    report.set("round_s", lab.plan.measure.as_secs_f64());
    eprintln!(
        "{processors} processors, fdatasync of 4 KiB {:.2} ms (p99 {:.2} ms), {} rounds of {:?}",
        millis(sync_p50),
        millis(sync_p99),
        lab.plan.rounds,
        lab.plan.measure
    );
    Ok(())
}

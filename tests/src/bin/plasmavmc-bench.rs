//! Compares this project with its peers. The last line of standard output is one JSON object.

use anyhow::{Result, bail};
use clap::{Parser, Subcommand};
use plasmavmc_tests::bench::{failover, idle, replicas, stall, vms, wear};
use plasmavmc_tests::migration::bench as bench_move;
use plasmavmc_tests::page;
use plasmavmc_tests::snapshots::bench as bench_backup;
use serde::Serialize;

#[derive(Debug, Parser)]
#[command(version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// VMs of a cluster compared with libvirt, and with a bare loop of QEMUs.
    Cluster(vms::Options),
    /// A host loses its power: how soon its VMs run elsewhere.
    Failover(failover::Options),
    /// What a host with ten VMs costs while nothing happens.
    Idle,
    /// How long a guest pauses in a live migration, compared with libvirt.
    Move(bench_move::Options),
    /// What the web page costs a browser and a server, beside 500 VMs.
    Page,
    /// What a replica costs the writes to a disk, compared with no replica and with Ceph.
    Disk(replicas::Options),
    /// How much the hosts write for what a guest writes.
    Wear,
    /// How long a guest stands still when its replica fails.
    Stall,
    /// A full backup and an incremental one, and what they cost the guest.
    Backup(bench_backup::Options),
}

fn main() -> Result<()> {
    match Arguments::parse().command {
        Command::Cluster(options) => print_figures(run_cluster(&options)),
        Command::Failover(options) => print_figures(failover::run(&options)),
        Command::Idle => print_figures(idle::run()),
        Command::Move(options) => print_figures(bench_move::run(&options)),
        Command::Page => page::run_browser_script("tests/bench.mjs"),
        Command::Disk(options) => print_figures(replicas::run(&options)),
        Command::Wear => print_figures(wear::run()),
        Command::Stall => print_figures(stall::run()),
        Command::Backup(options) => print_figures(bench_backup::run(&options)),
    }
}

fn print_figures(figures: Result<impl Serialize>) -> Result<()> {
    println!("{}", serde_json::to_string(&figures?)?);
    Ok(())
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn run_cluster(options: &vms::Options) -> Result<impl Serialize> {
    tokio::select! {
        figures = vms::run(options) => figures,
        // Returning from here lets the cleanup run.
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    }
}

//! Runs real members under faults and checks what their clients saw.

#![forbid(unsafe_code)]

use std::io::Read;
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, Subcommand};
use plasmavmc_tests::guests::{channel, debian, patch};
use plasmavmc_tests::lab::hosts::{HostDiskKind, Lab, LabConfig, Program};
use plasmavmc_tests::operations::{self, Failpoints};
use plasmavmc_tests::snapshots::live_restore;
use plasmavmc_tests::store::{corrupt, follower, kv};
use plasmavmc_tests::vms::{adopt, race};
use plasmavmc_tests::{access, clients, environments, hosts, networks, nfs, page, walk};
use serde::Serialize;

#[derive(Parser)]
#[command(about = "Runs real members under faults and judges what their clients saw")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Random actions on VMs of all kinds, under random faults, judged by one model.
    Walk(walk::Options),
    /// Faults of hosts, networks and disks, under random clients.
    Kv(kv::Options),
    /// Damaged files of one member.
    Corrupt(corrupt::Options),
    /// Followers that leave and return without any effect on clients.
    Follower(follower::Options),
    /// Owners of VMs and guards that die at any moment, and their successors.
    Adopt(adopt::Options),
    /// Channels into a real guest, under faults.
    Channel(channel::Options),
    /// Concurrent clients on the same VMs, with a model that checks every answer.
    Api(race::Options),
    /// A server that dies at every step of its work.
    Failpoints(Failpoints),
    /// Measures the resync of a large disk after a power cut, and the pauses of a guest over a slow link.
    Resync(plasmavmc_tests::resync::Options),
    /// A guest with its disk on NFS, under faults of hosts, networks and the NAS. No acknowledged write may get lost.
    Nfs(nfs::Options),
    /// Fifty hosts with a thousand VMs, and the loss of a zone.
    Scale(plasmavmc_tests::scale::Options),
    /// USB and PCI devices through migrations, failovers and replugs.
    Devices(plasmavmc_tests::devices::Options),
    /// Ansible, OpenTofu, Prometheus, clients of Proxmox, a fuzzer, single sign-on and apt.
    Clients(clients::Options),
    /// A live restore whose server is killed, and whose repository goes away.
    Restore(live_restore::Options),
    /// Two clusters that share a backup repository.
    Site(plasmavmc_tests::site::Options),
    /// Hundreds of VMs in one private network on one host.
    Crowd(networks::Options),
    /// What needs a Debian guest: its journal after a kill and after a stop, its health, and VLANs.
    Debian(debian::Options),
    /// Updates of Debian guests: one fails, and the server is killed meanwhile.
    Patch(patch::Options),
    /// Everyday tasks and bad input on the web page, in a real browser; certificates from an ACME server.
    Page(page::Options),
    /// The examples of the documentation, with Debian guests that install their packages and containers.
    Examples(environments::examples::Options),
    /// The key of the cluster is replaced again and again, while hosts fail and everybody calls.
    Tls(access::Options),
    /// A program in place of QEMU attacks its host and another VM.
    Confinement,
    /// The package on emulated machines with systemd and KVM: the guides, shutdowns, upgrades and overload.
    Hosts(hosts::Options),
    #[command(hide = true)]
    VmOwner(adopt::ChildArgs),
    #[command(hide = true)]
    VmHeir(adopt::ChildArgs),
    /// Create an empty lab, print where its hosts are, and keep it until the input ends.
    Lab {
        #[arg(long, default_value_t = 3)]
        hosts: usize,
        #[arg(long, default_value_t = 64)]
        disk_mib: u32,
    },
}

/// Whether the run has succeeded.
fn run(command: Command) -> anyhow::Result<bool> {
    match command {
        Command::Walk(options) => walk::run(&options).and_then(|it| print_figures(&it, it.findings.is_empty())),
        Command::Kv(options) => kv::run(&options).and_then(|report| print_figures(&report, report.is_success())),
        Command::Corrupt(options) => run_corrupt(&options),
        Command::Follower(options) => follower::run(&options).and_then(|it| print_figures(&it, it.is_success())),
        Command::Adopt(options) => {
            block_on(adopt::run(&options)).and_then(|report| print_figures(&report, report.is_success()))
        }
        Command::Channel(options) => {
            block_on(channel::run(&options)).and_then(|report| print_figures(&report, report.is_success()))
        }
        Command::Api(options) => {
            block_on(race::run(&options)).and_then(|report| print_figures(&report, report.is_success()))
        }
        Command::Failpoints(options) => run_failpoints(&options),
        Command::Resync(options) => {
            plasmavmc_tests::resync::run(&options).and_then(|report| print_figures(&report, true))
        }
        Command::Nfs(options) => nfs::run(&options).and_then(|it| print_figures(&it, it.is_success())),
        Command::Scale(options) => {
            plasmavmc_tests::scale::run(&options).and_then(|it| print_figures(&it, it.is_success()))
        }
        Command::Devices(options) => {
            plasmavmc_tests::devices::run(&options).and_then(|it| print_figures(&it, it.failed == 0))
        }
        Command::Clients(options) => clients::run(&options).and_then(|it| print_figures(&it, it.failed == 0)),
        Command::Site(options) => plasmavmc_tests::site::run(&options).and_then(|it| print_figures(&it, true)),
        Command::Restore(options) => live_restore::run(&options).and_then(|it| print_figures(&it, it.lost_writes == 0)),
        Command::Crowd(options) => {
            networks::run(&options).and_then(|report| print_figures(&report, report.is_success()))
        }
        Command::Debian(options) => {
            block_on(debian::run(&options)).and_then(|report| print_figures(&report, report.is_success()))
        }
        Command::Patch(options) => patch::run(&options).and_then(|report| print_figures(&report, report.is_success())),
        Command::Page(options) => page::run(&options).and_then(|it| print_figures(&it, it.failed.is_empty())),
        Command::Examples(options) => {
            environments::examples::run(&options).and_then(|report| print_figures(&report, report.is_success()))
        }
        Command::Tls(options) => access::run(&options).and_then(|report| print_figures(&report, report.is_success())),
        Command::Confinement => access::confinement::run().and_then(|it| print_figures(&it, it.succeeded == 0)),
        Command::Hosts(options) => hosts::run(&options).and_then(|it| print_figures(&it, it.failed == 0)),
        Command::VmOwner(at) => block_on(adopt::run_owner(&at)).map(|()| true),
        Command::VmHeir(at) => block_on(adopt::run_heir(&at)).map(|()| true),
        Command::Lab { hosts, disk_mib } => hold_lab(hosts, disk_mib).map(|()| true),
    }
}

fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("plasmavmc-torture: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The last line of output is the result.
fn print_figures(report: &impl Serialize, success: bool) -> anyhow::Result<bool> {
    println!("{}", serde_json::to_string(report)?);
    Ok(success)
}

fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Runtime::new()?.block_on(future)
}

fn run_corrupt(options: &corrupt::Options) -> anyhow::Result<bool> {
    let report = corrupt::run(options)?;
    print_figures(&report, report.is_success())
}

/// Those of a single host, and then those that need a cluster.
fn run_failpoints(options: &Failpoints) -> anyhow::Result<bool> {
    let mut report = block_on(operations::run(options))?;
    let begun = Instant::now();
    match operations::run_together(options) {
        Ok(places) => report.cases += places,
        Err(error) => report.violations.push(format!("{error:#}")),
    }
    report.seconds += begun.elapsed().as_secs_f64();
    print_figures(&report, report.is_success())
}

fn hold_lab(hosts: usize, disk_mib: u32) -> anyhow::Result<()> {
    let lab = Lab::build(LabConfig {
        hosts,
        disk: HostDiskKind::Limited { mib: disk_mib },
    })?;
    for host in lab.hosts() {
        // Starts a process in its own session on each host, so that the caller can check that it ends with the lab.
        host.spawn(&Program::new("setsid").args(["--fork", "sleep", "infinity"]))?;
    }
    let processes: Vec<u32> = lab.hosts().iter().flat_map(|host| host.processes()).collect();
    println!(
        "{}",
        serde_json::json!({ "directory": lab.directory(), "processes": processes })
    );
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}

//! `plasmavmc patch` with real Debian guests: one update fails, the guest agents restart, and the server is killed
//! while an update is at work. The first run must halt, the second one must finish, and no VM may lose its QEMU.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use crate::lab::cluster::{NamespaceCluster, until};
use crate::lab::machine::debian_disk;

const IMAGE: &str = "debian-12";
const PREPARE_SCRIPT: &str = include_str!("patch.sh");
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// All guests boot at the same time, under TCG, and cloud-init runs in each.
const BOOT_TIMEOUT: Duration = Duration::from_secs(3600);
const PATCH_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of guests; the update of the third one fails at first
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u8).range(3..=9))]
    pub vms: u8,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub vms: usize,
    /// Guests that were up to date at the end.
    pub patched: usize,
    /// Runs that halted at a failure.
    pub halted: usize,
    /// VMs whose QEMU ended.
    pub powered_off: usize,
    pub server_kills: usize,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.patched == self.vms && self.halted == 1 && self.powered_off == 0
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let cluster = NamespaceCluster::build(1)?;
    cluster.run(async || {
        cluster.init().await?;
        test_patching(&cluster, options.vms.into()).await
    })
}

async fn test_patching(cluster: &NamespaceCluster, count: usize) -> Result<Report> {
    let begun = Instant::now();
    boot_guests(cluster, count).await?;
    let before: BTreeSet<u32> = cluster.qemus(0).into_iter().collect();
    ensure!(before.len() == count, "{} QEMUs for {count} VMs", before.len());

    let (is_done, said) = patch_with_server_kill(cluster).await?;
    eprintln!("{said}");
    ensure!(
        !is_done && said.contains("halted at guest-3"),
        "the first run did not halt"
    );
    let (is_done, said) = run_cli(cluster, &["patch"], PATCH_TIMEOUT).await?;
    eprintln!("{said}");
    ensure!(is_done, "the second run failed");
    // Without notes, the last lines are one for each guest.
    let (_, said) = run_cli(cluster, &["patch", "--quiet"], PATCH_TIMEOUT).await?;
    eprintln!("{said}");

    let last = said.lines().rev().take(count);
    let after: BTreeSet<u32> = cluster.qemus(0).into_iter().collect();
    Ok(Report {
        vms: count,
        patched: last.filter(|line| line.contains("up to date")).count(),
        halted: 1,
        powered_off: before.difference(&after).count(),
        server_kills: 1,
        seconds: begun.elapsed().as_secs_f64(),
    })
}

/// Starts the guests, and waits until cloud-init has prepared all of them.
async fn boot_guests(cluster: &NamespaceCluster, count: usize) -> Result<()> {
    let disk = debian_disk()?.display().to_string();
    let file = cluster.lab().directory().join("user-data");
    std::fs::write(&file, format!("#!/bin/sh\n{PREPARE_SCRIPT}"))?;
    let file = file.display().to_string();
    let import = ["image", "import", &disk, "--replace", "--name", IMAGE];
    let (is_done, said) = run_cli(cluster, &import, COMMAND_TIMEOUT).await?;
    ensure!(is_done, "importing the image: {said}");
    let names: Vec<String> = (1..=count).map(|number| format!("guest-{number}")).collect();
    for name in &names {
        let create = [
            "vm",
            "create",
            name,
            "--image",
            IMAGE,
            "--memory",
            "512M",
            "--user-data",
            &file,
        ];
        let (is_done, said) = run_cli(cluster, &create, COMMAND_TIMEOUT).await?;
        ensure!(is_done, "creating {name}: {said}");
    }
    let client = cluster.client(0)?;
    for name in &names {
        let what = format!("cloud-init to finish in {name}");
        let vm = client.until_vm(name, &what, BOOT_TIMEOUT, |vm| vm.cloud_init.is_some());
        let errors = vm.await?.cloud_init.unwrap_or_default().errors;
        ensure!(errors.is_empty(), "cloud-init in {name}: {errors:?}");
    }
    Ok(())
}

/// Patches all guests, and kills the only server during the first update.
async fn patch_with_server_kill(cluster: &NamespaceCluster) -> Result<(bool, String)> {
    let process = cluster.spawn_program(0, &cluster.programs().cli, &["patch"])?;
    until("the first update to begin", PATCH_TIMEOUT, async || {
        let said = process.log_tail(40);
        match said.contains("installing updates") {
            true => Ok(()),
            false => Err(said),
        }
    })
    .await?;
    cluster.server(0).context("a server")?.kill();
    cluster.start_server(0, &[])?;
    let status = until("the end of the first run", PATCH_TIMEOUT, async || {
        process.exit_status().ok_or("it runs")
    })
    .await?;
    Ok((status.success(), process.log_tail(40)))
}

async fn run_cli(cluster: &NamespaceCluster, words: &[&str], within: Duration) -> Result<(bool, String)> {
    cluster.run_program(0, &cluster.programs().cli, words, within).await
}

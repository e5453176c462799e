//! `torture debian`: what only a whole distribution in a guest shows. Under TCG, each of its boots takes minutes.

mod health;
mod journal;
mod telemetry;
mod vlans;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use plasmavmc_kvm::images::QemuImg;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::{ExecExit, GuestExec};
use plasmavmc_types::DiskFormat;
use serde::Serialize;

use crate::lab::machine::{TestHost, debian_disk};

const AGENT_CALL_TIMEOUT: Duration = Duration::from_secs(20);
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(120);
/// cloud-init would take half of each boot, and these tests are not about it. Without the host keys that it makes,
/// the SSH server would fail, some seconds after the boot.
const WITHOUT_CLOUD_INIT: &str = "cloud-init=disabled systemd.mask=ssh.service";

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Run only this test
    #[arg(long, value_parser = ["journal", "health", "vlans"])]
    pub only: Option<String>,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// How long each test took, in seconds.
    pub tests: BTreeMap<&'static str, f64>,
    pub violations: Vec<String>,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.violations.is_empty()
    }

    async fn run_test(&mut self, name: &'static str, test: impl Future<Output = Result<()>>) {
        let begun = Instant::now();
        if let Err(error) = test.await {
            self.violations.push(format!("{name}: {error:#}"));
        }
        let took = begun.elapsed().as_secs_f64();
        eprintln!("{name}: {took:.0} s");
        self.tests.insert(name, took);
        self.seconds += took;
    }
}

pub async fn run(options: &Options) -> Result<Report> {
    let mut report = Report::default();
    let wants = |name: &str| options.only.as_ref().is_none_or(|only| only == name);
    if wants("journal") {
        report.run_test("journal", journal::test_kill_versus_stop()).await;
    }
    if wants("health") {
        report.run_test("health", health::test_detect_and_repair()).await;
    }
    if wants("vlans") {
        report.run_test("vlans", vlans::test_isolation()).await;
    }
    Ok(report)
}

/// A new disk for a guest, in its place.
async fn root_disk(place: &TestHost) -> Result<PathBuf> {
    let clone = place.directory().join("root.qcow2");
    let images = QemuImg::find(None).await?;
    images
        .clone_linked("root", &clone, (&debian_disk()?, DiskFormat::Qcow2), None)
        .await?;
    Ok(clone)
}

fn exec_request(path: &str, args: &[&str]) -> GuestExec {
    GuestExec::new(path).args(args.iter().copied())
}

/// Runs a script in the guest, which must succeed.
async fn run_script(machine: &Machine, script: &str) -> Result<()> {
    let ran = machine
        .agent()
        .exec(&exec_request("/bin/sh", &["-c", script]), SCRIPT_TIMEOUT)
        .await?;
    ensure!(ran.end == ExecExit::Exited(0), "{script}: {ran:?}");
    Ok(())
}

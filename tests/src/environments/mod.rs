//! `plasmavmc diff` and `apply` with real programs.
//!
//! [`examples`] applies the files of the documentation.

pub mod examples;
mod mirror;
mod typed;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::lab::cluster::{Client, NamespaceCluster, micro_request, until};

pub use typed::{CliOutput, run_cli};

/// Long enough for all guests of a file to boot under TCG, one after the other.
const APPLY_TIMEOUT: Duration = Duration::from_secs(300);
const DIFF_TIMEOUT: Duration = Duration::from_secs(60);
/// The exit status of `plasmavmc diff` if it finds changes.
const EXIT_HAS_CHANGES: i32 = 8;

/// A change that `plasmavmc diff` finds.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct PlannedChange {
    pub kind: String,
    pub name: String,
    pub action: String,
    #[serde(default)]
    pub at_next_start: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct DiffOutput {
    #[serde(default)]
    changes: Vec<PlannedChange>,
}

/// Runs `plasmavmc diff`, and returns what it would change.
pub async fn diff(cluster: &NamespaceCluster, host: usize, file: &str, flags: &[&str]) -> Result<Vec<PlannedChange>> {
    let words = [&["-o", "json", "diff", "-f", file], flags].concat();
    let said = run_cli(cluster, host, &words, DIFF_TIMEOUT).await?;
    let plan: DiffOutput = serde_json::from_str(&said.stdout).with_context(|| format!("no plan: {said:?}"))?;
    said.expect_status(if plan.changes.is_empty() { 0 } else { EXIT_HAS_CHANGES })?;
    Ok(plan.changes)
}

/// Runs `plasmavmc apply` until it ends.
pub async fn apply(cluster: &NamespaceCluster, host: usize, file: &str, flags: &[&str]) -> Result<CliOutput> {
    let words = [&["apply", "--yes", "-f", file], flags].concat();
    run_cli(cluster, host, &words, APPLY_TIMEOUT).await
}

/// Waits until no server works on anything.
pub async fn until_idle(client: &Client) -> Result<()> {
    until("all operations to end", APPLY_TIMEOUT, async || {
        let open = client.open_operations().await?;
        ensure!(open.is_empty(), "{open:?}");
        anyhow::Ok(())
    })
    .await
}

/// The `defaults` of a file whose VMs are micro guests, which have a guest agent.
pub fn micro_guest_defaults() -> Result<Value> {
    let boot = micro_request("any", "")?
        .direct_boot
        .context("a guest without a kernel")?;
    Ok(json!({
        "vcpus": 1,
        "memory_mb": 256,
        "display": "none",
        "rng": false,
        "balloon": false,
        "pvpanic": false,
        "direct_boot": { "kernel": boot.kernel, "initrd": boot.initrd, "cmdline": boot.cmdline },
    }))
}

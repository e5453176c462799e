//! `torture api`: many concurrent clients, through all nodes of a cluster, and a model that checks every answer.
//!
//! ```text
//!   client 1..N ── half of the calls ──▶ VMs of its own        the model predicts every answer, with its reason
//!        │
//!        └──────── the other half ─────▶ VMs that all share      every answer has to fit the others:
//!                                                                 checked at the end
//! ```
//! Every call goes to a random node. A call without a response is repeated on any node with the same request id.
//! Sometimes a client does not wait for the response, or repeats a call that was answered. In the end all nodes must
//! show the same, everything can be deleted, and nothing is left.

mod asker;
mod contested;
mod history;
mod own;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use asker::RaceClient;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use crate::lab::cluster::{Client, LoopbackCluster, Programs, Sandbox, until};

const CONVERGE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of calls of all clients together
    #[arg(long, default_value_t = 10_000)]
    pub calls: u64,
    #[arg(long, default_value_t = 8)]
    pub clients: u64,
    /// Repeat the random choices of an earlier run (its timing cannot be repeated)
    #[arg(long)]
    pub seed: Option<u64>,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub calls: u64,
    /// Calls that were repeated because there was no response, or because the client did not wait for it.
    pub retries: u64,
    pub answers: BTreeMap<String, u64>,
    pub violations: Vec<String>,
    pub slowest_call_s: f64,
    pub seconds: f64,
    pub seed: u64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.violations.is_empty() && self.calls > 0
    }
}

pub async fn run(options: &Options) -> Result<Report> {
    let cluster = LoopbackCluster::start_at(Sandbox::new()?, Programs::find()?, 3).await?;
    let outcome = race(&cluster, options).await;
    outcome.with_context(|| cluster.log_tails())
}

async fn race(cluster: &LoopbackCluster, options: &Options) -> Result<Report> {
    let begun = Instant::now();
    let seed = options.seed.unwrap_or_else(|| rand::rng().random());
    let mut report = Report {
        seed,
        ..Report::default()
    };
    let each = options.calls / options.clients.max(1);
    let mut running = Vec::new();
    for number in 0..options.clients {
        let clients = cluster
            .nodes()
            .iter()
            .map(crate::lab::cluster::Node::client)
            .collect::<Result<Vec<_>>>()?;
        let random = StdRng::seed_from_u64(seed.wrapping_add(number));
        let asker = RaceClient::new(number, clients, random, begun);
        running.push(run_client(asker, each));
    }
    let mut events = Vec::new();
    // One task is enough, because clients mostly wait.
    for (asker, violations) in futures::future::join_all(running).await {
        report.violations.extend(violations);
        report.retries += asker.retries;
        report.calls += asker.calls;
        report.slowest_call_s = report.slowest_call_s.max(asker.slowest.as_secs_f64());
        for (answer, count) in &asker.answers {
            *report.answers.entry(answer.clone()).or_default() += count;
        }
        events.extend(asker.into_events());
    }
    report.violations.extend(history::find_violations(&events));
    if let Err(error) = verify_and_clean_up(cluster).await {
        report.violations.push(format!("in the end: {error:#}"));
    }
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

/// Makes calls. Half of them are about VMs that only this client uses.
async fn run_client(mut asker: RaceClient, calls: u64) -> (RaceClient, Vec<String>) {
    let mut violations = Vec::new();
    let mut own = own::ExclusiveVms::new(asker.number);
    while asker.calls < calls {
        let step = if asker.random.random_bool(0.5) {
            own.random_call(&mut asker).await
        } else {
            contested::random_call(&mut asker).await
        };
        if let Err(error) = step {
            violations.push(format!("client {}: {error:#}", asker.number));
            // Once the model is wrong, all later predictions are useless.
            break;
        }
    }
    (asker, violations)
}

/// Checks that all nodes show the same, deletes everything, and checks that nothing is left.
async fn verify_and_clean_up(cluster: &LoopbackCluster) -> Result<()> {
    let clients = cluster
        .nodes()
        .iter()
        .map(crate::lab::cluster::Node::client)
        .collect::<Result<Vec<_>>>()?;
    let first = clients.first().context("a node")?;
    until("all operations to end", CONVERGE_TIMEOUT, async || {
        let open = first.open_operations().await.map_err(|status| status.to_string())?;
        if open.is_empty() {
            Ok(())
        } else {
            Err(format!("{} are open, such as {:?}", open.len(), open.first()))
        }
    })
    .await?;
    until("all nodes to show the same", CONVERGE_TIMEOUT, async || {
        let mut shown = Vec::new();
        for client in &clients {
            shown.push(vm_summaries(client).await?);
        }
        let mut pairs = shown.iter().zip(shown.iter().skip(1));
        if pairs.all(|(one, other)| one == other) {
            Ok(())
        } else {
            Err(format!("{shown:?}"))
        }
    })
    .await?;
    for vm in first.list_vms().await? {
        first
            .delete_vm(&vm.id, true)
            .await
            .with_context(|| format!("deleting {}", vm.name))?;
    }
    cluster.until_no_leftovers(first, CONVERGE_TIMEOUT).await
}

async fn vm_summaries(client: &Client) -> Result<Vec<String>, String> {
    let vms = client.list_vms().await.map_err(|status| status.to_string())?;
    let key =
        |vm: &plasmavmc_proto::api::Vm| format!("{} {} {} {:?} {}", vm.id, vm.name, vm.vmid, vm.state(), vm.generation);
    let mut all: Vec<String> = vms.iter().map(key).collect();
    all.sort();
    Ok(all)
}

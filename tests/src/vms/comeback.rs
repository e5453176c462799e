//! Killed servers and killed QEMUs: how soon the reported state is correct again.
//!
//! ```text
//!   server:  kill -9 ▸ the others answer ▸ (every other time a QEMU dies meanwhile) ▸ started again
//!            ▸ adopted: the VM obeys an order ▸ correct: no dead VM is reported as running
//!   QEMU:    kill -9 ▸ no node reports it as running ▸ it runs again, as its policy requires
//! ```

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{PauseVmRequest, RestartPolicy, ResumeVmRequest, Vm, operation};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use crate::lab::cluster::{Client, LoopbackCluster, Node, Programs, Sandbox, bare_vm_request, until};

const NODES: usize = 3;
/// Enough VMs that some share a host, and that each has recovered before its next turn.
const VMS: usize = 12;
/// The promised limit.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(2);
const CRASH_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the test waits at most.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How many times a server is killed
    #[arg(long, default_value_t = 50)]
    pub servers: u32,
    /// How many times a QEMU is killed
    #[arg(long, default_value_t = 150)]
    pub qemus: u32,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub servers_killed: u32,
    /// Restarts after which the server had adopted its VMs and reported only correct states within 2 s.
    pub adopted_in_time: u32,
    pub adopted_p50_ms: u64,
    pub adopted_max_ms: u64,
    /// Time from a server's death until both others answered.
    pub others_answer_p50_ms: u64,
    pub others_answer_max_ms: u64,
    pub qemus_killed: u32,
    /// Time from a QEMU's death until no node reported it as running.
    pub told_p50_ms: u64,
    pub told_p99_ms: u64,
    pub told_max_ms: u64,
    /// Time from a QEMU's death until the VM ran again; its policy starts with a pause of one second.
    pub again_p50_ms: u64,
    pub again_max_ms: u64,
    pub violations: Vec<String>,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        let is_told = Duration::from_millis(self.told_p99_ms) <= CRASH_REPORT_TIMEOUT;
        self.violations.is_empty() && self.adopted_in_time == self.servers_killed && is_told
    }
}

pub async fn run(options: &Options) -> Result<Report> {
    let cluster = LoopbackCluster::start_at(Sandbox::new()?, Programs::find()?, NODES).await?;
    let outcome = kill_servers_and_qemus(&cluster, options).await;
    outcome.with_context(|| cluster.log_tails())
}

async fn kill_servers_and_qemus(cluster: &LoopbackCluster, options: &Options) -> Result<Report> {
    let begun = Instant::now();
    let mut report = Report::default();
    let first = cluster.client(0)?;
    let mut vms = Vec::new();
    for number in 0..VMS {
        vms.push(create_restarting_vm(&first, number).await?);
    }
    kill_servers(cluster, &vms, options.servers, &mut report).await?;
    kill_qemus(cluster, &vms, options.qemus, &mut report).await?;
    for vm in &vms {
        first.delete_vm(&vm.id, true).await?;
    }
    if let Err(error) = cluster.until_no_leftovers(&first, WAIT_TIMEOUT).await {
        report.violations.push(format!("{error:#}"));
    }
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

/// A VM that is always restarted: its crash counter is reset as soon as possible.
async fn create_restarting_vm(client: &Client, number: usize) -> Result<Vm> {
    let mut request = bare_vm_request(&format!("vm-{number}"));
    request.wait = true;
    request.restart = Some(RestartPolicy {
        never: false,
        tries: 100,
        window_s: 10,
    });
    Ok(client.create_vm(request).await?)
}

async fn kill_servers(cluster: &LoopbackCluster, vms: &[Vm], rounds: u32, report: &mut Report) -> Result<()> {
    let (mut adopted, mut answered) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        let node = &cluster.nodes()[round as usize % NODES];
        let mut here = vms.iter().filter(|vm| vm.host == node.name);
        let (Some(stays), Some(dies)) = (here.next(), here.next()) else {
            // The comparison needs at least two VMs.
            continue;
        };
        let killed = node.kill();
        for other in cluster.other_nodes(node) {
            let client = other.client()?;
            until(&format!("{} to answer", other.name), WAIT_TIMEOUT, async || {
                client.get_vm(&stays.id).await
            })
            .await?;
        }
        answered.push(killed.elapsed());
        let victim = (round % 2 == 0).then_some(dies);
        match time_server_recovery(cluster, node, stays, victim).await {
            Ok(took) => {
                report.adopted_in_time += u32::from(took <= ADOPTION_TIMEOUT);
                eprintln!(
                    "server {} killed, {round}: adopted after {} ms",
                    node.name,
                    took.as_millis()
                );
                adopted.push(took);
            }
            Err(error) => report
                .violations
                .push(format!("round {round}, {}: {error:#}", node.name)),
        }
        report.servers_killed += 1;
        cluster.until_all_formed().await?;
        for vm in [stays, dies] {
            node.client()?
                .until_vm_state(&vm.id, State::Running, WAIT_TIMEOUT)
                .await?;
        }
    }
    (report.adopted_p50_ms, _, report.adopted_max_ms) = percentiles_ms(adopted);
    (report.others_answer_p50_ms, _, report.others_answer_max_ms) = percentiles_ms(answered);
    Ok(())
}

/// Restarts a server. Returns the time until it has adopted its running VMs and reports only correct states.
async fn time_server_recovery(
    cluster: &LoopbackCluster,
    node: &Node,
    stays: &Vm,
    victim: Option<&Vm>,
) -> Result<Duration> {
    let pid = sole_qemu_pid(cluster, stays)?;
    let dead = victim.map(|vm| sole_qemu_pid(cluster, vm)).transpose()?;
    if let Some(dead) = dead {
        kill(dead)?;
    }
    let started = cluster.restart_node(node, &[])?;
    let client = node.client()?;
    let id = stays.id.clone();
    // Only a server that has adopted the VM can pause it.
    let request = PauseVmRequest {
        id: id.clone(),
        wait: true,
        request_id: format!("pause-{}-{}", node.name, started.elapsed().as_nanos()),
    };
    let paused = until("the VM to obey", WAIT_TIMEOUT, async || {
        client.vms().pause_vm(request.clone()).await
    })
    .await?;
    ensure!(
        paused.get_ref().state() == operation::State::Done,
        "{:?}",
        paused.get_ref()
    );
    if let (Some(vm), Some(dead)) = (victim, dead) {
        let is_true = |seen: &Vm| seen.state() != State::Running || i64::from(seen.pid) != i64::from(dead);
        client
            .until_vm(&vm.id, "its death to be told", WAIT_TIMEOUT, is_true)
            .await?;
    }
    let took = started.elapsed();
    let seen = client.get_vm(&id).await?;
    ensure!(
        i64::from(seen.pid) == i64::from(pid) && sole_qemu_pid(cluster, stays)? == pid,
        "its QEMU is not the one that ran: {seen:?}"
    );
    let request = ResumeVmRequest {
        id,
        wait: true,
        ..ResumeVmRequest::default()
    };
    client.vms().resume_vm(request).await?;
    Ok(took)
}

async fn kill_qemus(cluster: &LoopbackCluster, vms: &[Vm], rounds: u32, report: &mut Report) -> Result<()> {
    let clients = cluster.nodes().iter().map(Node::client).collect::<Result<Vec<_>>>()?;
    let first = clients.first().context("a node")?;
    let (mut told, mut again) = (Vec::new(), Vec::new());
    for (round, vm) in vms.iter().cycle().take(rounds as usize).enumerate() {
        let runs = first.until_vm_state(&vm.id, State::Running, WAIT_TIMEOUT).await?;
        let killed = Instant::now();
        kill(i32::try_from(runs.pid)?)?;
        let is_told = |seen: &Vm| seen.state() != State::Running || seen.pid != runs.pid;
        let each = clients
            .iter()
            .map(|client| client.until_vm(&vm.id, "the death of a QEMU to be told", WAIT_TIMEOUT, is_told));
        futures::future::try_join_all(each).await?;
        told.push(killed.elapsed());
        // Only the first crash of each VM: pauses before later restarts grow.
        if round < vms.len() {
            let is_back = |seen: &Vm| seen.state() == State::Running && seen.pid != runs.pid;
            let back = first.until_vm(&vm.id, "it to run again", WAIT_TIMEOUT, is_back).await?;
            again.push(killed.elapsed());
            sole_qemu_pid(cluster, &back)?;
        }
        report.qemus_killed += 1;
    }
    (report.told_p50_ms, report.told_p99_ms, report.told_max_ms) = percentiles_ms(told);
    (report.again_p50_ms, _, report.again_max_ms) = percentiles_ms(again);
    Ok(())
}

fn sole_qemu_pid(cluster: &LoopbackCluster, vm: &Vm) -> Result<i32> {
    let pids = cluster.sandbox().vm_qemus(&vm.id);
    ensure!(pids.len() == 1, "{} has the QEMUs {pids:?}", vm.name);
    pids.first().copied().context("one")
}

fn kill(pid: i32) -> Result<()> {
    Ok(kill_process(Pid::from_raw(pid).context("a pid")?, Signal::KILL)?)
}

/// Median, 99th percentile and maximum, in milliseconds.
fn percentiles_ms(mut all: Vec<Duration>) -> (u64, u64, u64) {
    all.sort_unstable();
    let at = |part: usize| {
        let index = (all.len() * part).div_ceil(100).saturating_sub(1);
        let found = all.get(index).copied().unwrap_or_default();
        u64::try_from(found.as_millis()).unwrap_or(u64::MAX)
    };
    (at(50), at(99), at(100))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_of_all_that_was_measured() {
        let all = (1..=200).rev().map(Duration::from_millis).collect();
        assert_eq!(percentiles_ms(all), (100, 198, 200));
        assert_eq!(percentiles_ms(Vec::new()), (0, 0, 0));
    }
}

//! `bench failover --many`: a host with many VMs loses its power. How soon does the last one run elsewhere, compared
//! with as many bare QEMUs?
//!
//! The VMs may run on two of three hosts, which die in turn. So each round leaves all of them on the next victim.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::Vm;
use plasmavmc_proto::api::vm::State;
use serde_json::json;

use super::failover::Figures;
use super::vms::bare_loop;
use crate::failover::{QemuSampler, create_leased, ha_vm_request, leader};
use crate::lab::cluster::{Client, NamespaceCluster, until};
use crate::lab::stats::{median, rounded};

const HOSTS: usize = 3;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// A round may take this long, in addition to a multiple of the time of its bare QEMUs.
const DETECTION_S: f64 = 7.0;
const BARE_FACTOR: f64 = 1.5;
const NAME_PREFIX: &str = "many-";
/// A server logs this when it pauses a guest, shortly before the guard would stop the process.
const FREEZE_MESSAGE: &str = "freezing the VM";

#[derive(Debug, Clone, Copy)]
struct Round {
    failover_s: f64,
    bare_s: f64,
    restarted_bystanders: usize,
}

impl Round {
    fn is_late(&self) -> bool {
        self.failover_s > DETECTION_S + BARE_FACTOR * self.bare_s
    }
}

pub fn run(count: usize, rounds: usize) -> Result<Figures> {
    let cluster = NamespaceCluster::build_rebootable(HOSTS)?.with_server_sessions();
    let sampler = QemuSampler::start(cluster.lab().directory());
    let measured = cluster.run(async || measure_rounds(&cluster, count, rounds).await)?;
    let doubles = sampler.double_runs();
    ensure!(doubles.is_empty(), "VMs ran twice: {doubles:?}");
    let frozen = sampler.stopped_qemus().len().max(count_logged_freezes(&cluster)?);
    let restarted: usize = measured.iter().map(|round| round.restarted_bystanders).sum();
    let late = measured.iter().filter(|round| round.is_late()).count();
    let times: Vec<f64> = measured.iter().map(|round| round.failover_s).collect();
    let bare_times: Vec<f64> = measured.iter().map(|round| round.bare_s).collect();
    Ok(Figures::from([
        ("many_vms", json!(count)),
        ("rounds", json!(measured.len())),
        ("late_rounds", json!(late)),
        ("many_p50_s", rounded(median(&times).unwrap_or_default())),
        ("many_worst_s", rounded(times.iter().copied().fold(0.0, f64::max))),
        ("bare_p50_s", rounded(median(&bare_times).unwrap_or_default())),
        ("disturbed_vms", json!(frozen + restarted)),
    ]))
}

async fn measure_rounds(cluster: &NamespaceCluster, count: usize, rounds: usize) -> Result<Vec<Round>> {
    cluster.form().await?;
    let steady = leader(cluster, 0).await?;
    let (mut victim, mut target) = ((steady + 1) % HOSTS, (steady + 2) % HOSTS);
    let client = cluster.client(steady)?;
    client.drain_host(&cluster.host_name(target)).await?;
    for number in 0..count {
        let mut request = ha_vm_request(&format!("{NAME_PREFIX}{number}"));
        request.affinity.get_or_insert_default().hosts = vec![cluster.host_name(victim), cluster.host_name(target)];
        create_leased(&client, request).await?;
    }
    client.activate_host(&cluster.host_name(target)).await?;
    let mut measured = Vec::new();
    for number in 0..rounds {
        let round = measure_round(cluster, count, [victim, target, steady], number).await;
        let round = round.with_context(|| format!("round {number}"))?;
        eprintln!("{count} VMs, round {number}: {round:.2?}");
        measured.push(round);
        cluster.boot_host(victim)?;
        for host in [steady, victim] {
            cluster.until_formed(host, HOSTS).await?;
        }
        std::mem::swap(&mut victim, &mut target);
    }
    Ok(measured)
}

async fn measure_round(
    cluster: &NamespaceCluster,
    count: usize,
    hosts: [usize; HOSTS],
    number: usize,
) -> Result<Round> {
    let [victim, target, steady] = hosts;
    let client = cluster.client(steady)?;
    until_all_run_on(&client, &cluster.host_name(victim), count).await?;
    let mut bystanders = Vec::new();
    for host in [target, steady] {
        let name = cluster.host_name(host);
        let mut request = ha_vm_request(&format!("bystander-{number}-{name}"));
        request.affinity.get_or_insert_default().prefer_hosts = vec![name.clone()];
        let vm = create_leased(&client, request).await?;
        ensure!(vm.host == name, "{vm:?}");
        bystanders.push(vm);
    }
    let sample = cluster.qemus(victim).first().copied().context("no QEMU")?;
    let arguments = bare_loop::qemu_arguments(sample)?;
    let directory = cluster.lab().directory().join("bare");
    let bare_s = bare_loop::measure_until_running(&directory, &arguments, count).await?;

    let cut = Instant::now();
    cluster.lab()[victim].power_cut()?;
    until_all_run_on(&client, &cluster.host_name(target), count).await?;
    let failover_s = cut.elapsed().as_secs_f64();
    let mut restarted_bystanders = 0;
    for before in bystanders {
        let now = client.get_vm(&before.id).await?;
        restarted_bystanders += usize::from((now.pid, now.incarnation) != (before.pid, before.incarnation));
        client.delete_vm(&before.id, true).await?;
    }
    Ok(Round {
        failover_s,
        bare_s,
        restarted_bystanders,
    })
}

/// Waits until the VMs run on this host, and are leased.
async fn until_all_run_on(client: &Client, host: &str, count: usize) -> Result<()> {
    let is_there =
        |vm: &Vm| vm.name.starts_with(NAME_PREFIX) && vm.host == host && vm.state() == State::Running && vm.leased;
    until(&format!("all VMs to run on {host}"), WAIT_TIMEOUT, async || {
        let seen = client.list_vms().await.map_err(|status| status.to_string())?;
        match seen.iter().filter(|vm| is_there(vm)).count() {
            there if there == count => Ok(()),
            there => Err(format!("{there} of {count}")),
        }
    })
    .await
}

/// How many VMs the servers have frozen. The sampler misses those whose lease was renewed before the guard acted.
pub(super) fn count_logged_freezes(cluster: &NamespaceCluster) -> Result<usize> {
    let mut vms = BTreeSet::new();
    for host in 0..HOSTS {
        let server = cluster.server(host).context("a host has no server")?;
        let log = std::fs::read_to_string(server.log())?;
        let freezes = log.lines().filter_map(|line| line.split_once(FREEZE_MESSAGE));
        vms.extend(freezes.map(|(_, vm)| vm.to_owned()));
    }
    Ok(vms.len())
}

//! Failures of hosts, observed from outside.
//!
//! Must never: trust a server about which VMs run. The [`QemuSampler`] looks at the processes of this machine, which
//! include those of all hosts.

pub mod guests;
mod ledger;
mod running;
mod sampler;
mod watched;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use plasmavmc_proto::api::{CreateVmRequest, HaPolicy, Vm, vm};
use rustix::process::{Pid, Signal, kill_process};

pub use ledger::{Ledger, LedgerEntry, LedgerReader};
pub use running::{VmsById, until_all_run};
pub use sampler::{DoubleRun, QemuSampler, process_state, start_ticks};
pub use watched::with_watched_cluster;

use crate::lab::cluster::{Client, NamespaceCluster, bare_vm_request, until};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
const LEASE_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A VM without a guest, which is started elsewhere when its host dies.
pub fn ha_vm_request(name: &str) -> CreateVmRequest {
    let mut request = bare_vm_request(name);
    request.set_ha(HaPolicy::Auto);
    request
}

/// Creates a leased VM on this host. The other hosts are drained during its placement, so that afterwards no rule binds
/// it to this host.
pub async fn create_leased_on(cluster: &NamespaceCluster, host: usize, request: CreateVmRequest) -> Result<Vm> {
    let hosts = cluster.lab().hosts().len();
    let client = cluster.client(host)?;
    let others = || (0..hosts).filter(|other| *other != host);
    for other in others() {
        client.drain_host(&cluster.host_name(other)).await?;
    }
    let vm = create_leased(&client, request).await?;
    for other in others() {
        client.activate_host(&cluster.host_name(other)).await?;
    }
    ensure!(cluster.host_index(&vm.host)? == host, "{vm:?}");
    Ok(vm)
}

/// The index of the host whose member leads the store, according to another host.
pub async fn leader(cluster: &NamespaceCluster, asked: usize) -> Result<usize> {
    let client = cluster.client(asked)?;
    let name = until("a leader", Duration::from_secs(30), async || {
        let status = client.status().await.map_err(|status| status.to_string())?;
        match status.leader.as_str() {
            "" => Err("nobody leads".to_owned()),
            name => Ok(name.to_owned()),
        }
    })
    .await?;
    cluster.host_index(&name)
}

/// Makes the wanted member of three the leader: pauses the other two until it has started an election alone, so that
/// its vote request is the first one after that.
pub async fn force_leader(cluster: &NamespaceCluster, wanted: usize) -> Result<()> {
    let client = cluster.client(wanted)?;
    for _ in 0..20 {
        let leads = leader(cluster, wanted).await?;
        if leads == wanted {
            return Ok(());
        }
        let other = (0..3).find(|host| ![leads, wanted].contains(host));
        let servers = (cluster.server(leads), other.and_then(|other| cluster.server(other)));
        let (Some(leading), Some(other)) = servers else {
            bail!("a host has no server");
        };
        leading.pause();
        other.pause();
        // By then it has started an election and got no votes.
        let missed = until("one to be alone", ELECTION_TIMEOUT, async || {
            let status = client.status().await.map_err(|status| status.to_string())?;
            if status.has_quorum { Err(status.leader) } else { Ok(()) }
        })
        .await;
        other.resume();
        missed?;
        let elected = until("another leader", ELECTION_TIMEOUT, async || {
            let status = client.status().await.map_err(|status| status.to_string())?;
            let is_other = status.has_quorum && !status.leader.is_empty() && status.leader != cluster.host_name(leads);
            if is_other { Ok(()) } else { Err(status.leader) }
        })
        .await;
        leading.resume();
        elected?;
    }
    bail!("{} never led", cluster.host_name(wanted));
}

/// Creates a VM and waits until it runs with a lease, so that it can be started elsewhere. If it names a kernel file,
/// the other hosts report a moment later that they have it, too.
pub async fn create_leased(client: &Client, request: CreateVmRequest) -> Result<Vm> {
    let vm = client.create_running(request).await?;
    until_leased(client, &vm).await
}

/// Waits until a running VM can be started elsewhere, and checks that its process stays the same.
pub async fn until_leased(client: &Client, vm: &Vm) -> Result<Vm> {
    let is_so = |seen: &Vm| seen.leased;
    let leased = client
        .until_vm(&vm.id, "it to be leased", LEASE_WAIT_TIMEOUT, is_so)
        .await?;
    ensure!(
        leased.pid == vm.pid && leased.incarnation == vm.incarnation,
        "{vm:?} {leased:?}"
    );
    Ok(leased)
}

/// Waits until a VM runs on another host, in an existing process.
pub async fn until_failed_over(cluster: &NamespaceCluster, asked: usize, vm: &Vm, within: Duration) -> Result<Vm> {
    let client = cluster.client(asked)?;
    let began = Instant::now();
    until(&format!("{} to run elsewhere", vm.name), within, async || {
        let seen = client.get_vm(&vm.id).await.map_err(|status| status.to_string())?;
        let is_there = seen.state() == vm::State::Running && seen.host != vm.host;
        if is_there {
            Ok(seen)
        } else {
            Err(format!("after {:?}: {seen:?}", began.elapsed()))
        }
    })
    .await
}

/// Signals a process of the lab that was found a moment ago. If it has just ended, it needs no signal.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("a pid")?;
    match kill_process(pid, signal) {
        Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

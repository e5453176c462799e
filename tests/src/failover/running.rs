//! Waits until all VMs run again after a fault, according to the servers and to the processes of this machine.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use plasmavmc_proto::api::Vm;
use plasmavmc_proto::api::vm::State;

use super::QemuSampler;
use crate::lab::cluster::{Client, NamespaceCluster, until};

/// How long the test waits, to distinguish slow from never.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// VMs by their ids.
pub type VmsById = BTreeMap<String, Vm>;

/// Waits until the first hosts all report the same running VMs, and these processes really run, because stored states
/// may be outdated.
pub async fn until_all_run(
    cluster: &NamespaceCluster,
    hosts: usize,
    sampler: &QemuSampler,
    vms: usize,
) -> Result<VmsById> {
    let clients: Vec<Client> = (0..hosts)
        .map(|host| cluster.client_with_timeout(host, Duration::from_secs(5)))
        .collect::<Result<_>>()?;
    until("all VMs to run", WAIT_TIMEOUT, async || {
        let seen = check_all_running(&clients, vms).await?;
        with_sampled_pids(seen, sampler)
    })
    .await
}

/// Replaces each VM's process id by the one on this machine, because a host that was off starts numbering again. Fails
/// if a VM is reported as running but does not run.
fn with_sampled_pids(mut seen: VmsById, sampler: &QemuSampler) -> Result<VmsById, String> {
    let executing = sampler.running_qemus();
    for vm in seen.values_mut() {
        match executing.get(&vm.id).map(Vec::as_slice) {
            Some([pid]) => vm.pid = *pid,
            other => return Err(format!("{} is said to run on {}: {other:?}", vm.name, vm.host)),
        }
    }
    Ok(seen)
}

async fn check_all_running(clients: &[Client], vms: usize) -> Result<VmsById, String> {
    let mut first: Option<VmsById> = None;
    for client in clients {
        let listed = client.list_vms().await.map_err(|status| status.to_string())?;
        let wanted = listed.into_iter().filter(|vm| vm.power_on);
        let seen: VmsById = wanted.map(|vm| (vm.id.clone(), vm)).collect();
        if seen.len() != vms {
            return Err(format!("{} of {vms} VMs are there", seen.len()));
        }
        let is_well = |vm: &&Vm| vm.state() == State::Running && vm.qemu_state == "running";
        if let Some(vm) = seen.values().find(|vm| !is_well(vm)) {
            return Err(format!("{} is {:?} on {}: {}", vm.name, vm.state(), vm.host, vm.reason));
        }
        match &first {
            None => first = Some(seen),
            Some(first)
                if first
                    .values()
                    .map(process_and_host)
                    .eq(seen.values().map(process_and_host)) => {}
            Some(_) => return Err("the hosts say different things".to_owned()),
        }
    }
    first.ok_or_else(|| "no host was asked".to_owned())
}

/// The VM's process and host.
fn process_and_host(vm: &Vm) -> (u32, &str, u64) {
    (vm.pid, &vm.host, vm.incarnation)
}

//! What happens to hosts meanwhile: one loses its power, a server is restarted, and a fourth host joins, works and is
//! removed. Only one host is down at a time, so that a majority stays.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{Affinity, CreateVmRequest};
use plasmavmc_types::HostId;
use rand::RngExt;
use tonic::Code;
use uuid::Uuid;

use super::renewals::ROTATION_INTERVAL;
use super::{CALL_TIMEOUT, HOSTS, TlsTorture, WAIT_TIMEOUT};
use crate::failover::until_failed_over;
use crate::lab::cluster::client::is_formed;
use crate::lab::cluster::{NamespaceCluster, bare_vm_request, until};

/// The host that comes and goes.
pub const EXTRA_HOST: usize = HOSTS;
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn inject_faults(world: &TlsTorture<'_>) -> Result<()> {
    let mut turn = 0;
    while !world.is_finished() {
        match turn % 3 {
            0 => power_cycle_host(world).await.context("a power cut")?,
            1 => restart_server(world).await.context("a restart")?,
            _ => add_and_remove_host(world).await.context("the fourth host")?,
        }
        // All hosts are up, so the key can be replaced. The next fault comes at any moment of another replacement.
        let before = world.rotation_count();
        until("the key to be replaced", WAIT_TIMEOUT, async || {
            match world.rotation_count() > before || world.is_finished() {
                true => Ok(()),
                false => Err("all hosts are up, and it is not"),
            }
        })
        .await?;
        let later = rand::rng().random_range(0.5..1.2);
        world.sleep(ROTATION_INTERVAL.mul_f64(later)).await;
        turn += 1;
    }
    Ok(())
}

async fn power_cycle_host(world: &TlsTorture<'_>) -> Result<()> {
    let _outage = world.outage.lock().await;
    let vms = world.until_converged().await?;
    let any = rand::rng().random_range(0..vms.len());
    let vm = vms.values().nth(any).context("a VM")?;
    let host = world.cluster.host_index(&vm.host)?;
    let asked = (host + 1) % HOSTS;
    let client = world.cluster.client_with_timeout(asked, CALL_TIMEOUT)?;
    client
        .until_vm(&vm.id, "a VM to be leased", WAIT_TIMEOUT, |vm| vm.leased)
        .await?;
    eprintln!("{} loses its power", vm.host);
    world.record_host_down(host);
    world.cluster.lab()[host].power_cut()?;
    until_failed_over(world.cluster, asked, vm, WAIT_TIMEOUT).await?;
    world.update_report(|report| report.failovers += 1);
    world.restart_and_wait(host).await
}

async fn restart_server(world: &TlsTorture<'_>) -> Result<()> {
    let _outage = world.outage.lock().await;
    let host = rand::rng().random_range(0..HOSTS);
    eprintln!("the server of {} is restarted", world.cluster.host_name(host));
    let server = world.cluster.server(host).context("a server")?;
    world.record_host_down(host);
    server.terminate();
    until("a server to end", WAIT_TIMEOUT, async || {
        server.exit_status().ok_or("it runs")
    })
    .await?;
    world.update_report(|report| report.restarts += 1);
    world.restart_and_wait(host).await
}

async fn add_and_remove_host(world: &TlsTorture<'_>) -> Result<()> {
    let _outage = world.outage.lock().await;
    let (cluster, name) = (world.cluster, world.cluster.host_name(EXTRA_HOST));
    eprintln!("{name} joins");
    cluster.lab()[EXTRA_HOST].power_cut()?;
    cluster.wipe_host(EXTRA_HOST)?;
    cluster.lab()[EXTRA_HOST].power_on()?;
    join_with_retries(cluster, EXTRA_HOST).await?;
    world.record_host_up(EXTRA_HOST);
    check_host_runs_vm(cluster).await?;

    let client = cluster.client_with_timeout(0, CALL_TIMEOUT)?;
    let id = until("the id of a host", WAIT_TIMEOUT, async || {
        let hosts = client.list_hosts().await?;
        let host = hosts.into_iter().find(|host| host.name == name).context("it is gone")?;
        anyhow::Ok(host.id.parse::<HostId>()?)
    })
    .await?;
    world.record_host_down(EXTRA_HOST);
    cluster.lab()[EXTRA_HOST].power_cut()?;
    let authority = world.authority(EXTRA_HOST)?;
    until("a host to be removed", WAIT_TIMEOUT, async || {
        match client.remove_dead_host(&name).await {
            Err(status) if status.code() != Code::NotFound => Err(status.to_string()),
            // If it is not found, the answer to an earlier attempt was lost.
            _ => Ok(()),
        }
    })
    .await?;
    eprintln!("{name} is removed");
    world.record_revoked("the certificate of a removed host", authority, id);
    world.until_converged().await?;
    world.update_report(|report| report.removed += 1);
    Ok(())
}

/// A VM runs on the fourth host, and is deleted.
async fn check_host_runs_vm(cluster: &NamespaceCluster) -> Result<()> {
    let client = cluster.client_with_timeout(0, CALL_TIMEOUT)?;
    let request = CreateVmRequest {
        affinity: Some(Affinity {
            hosts: vec![cluster.host_name(EXTRA_HOST)],
            ..Affinity::default()
        }),
        request_id: Uuid::new_v4().to_string(),
        ..bare_vm_request("on-the-fourth")
    };
    let vm = until("a VM to be created", WAIT_TIMEOUT, async || {
        client
            .create_vm(request.clone())
            .await
            .map_err(|status| status.to_string())
    })
    .await?;
    client.until_vm_state(&vm.id, State::Running, WAIT_TIMEOUT).await?;
    until("a VM to be deleted", WAIT_TIMEOUT, async || {
        match client.delete_vm(&vm.id, true).await {
            Err(status) if status.code() != Code::NotFound => Err(status.to_string()),
            _ => Ok(()),
        }
    })
    .await
}

/// Lets the next host join. A new key voids invitations, so this may take several.
pub async fn join_with_retries(cluster: &NamespaceCluster, host: usize) -> Result<()> {
    until("a host to join", WAIT_TIMEOUT, async || {
        let joined = invite_and_join(cluster, host).await;
        joined.map_err(|error| format!("{error:#}"))
    })
    .await?;
    for asked in 0..=host {
        cluster.until_formed(asked, host + 1).await?;
    }
    Ok(())
}

async fn invite_and_join(cluster: &NamespaceCluster, host: usize) -> Result<()> {
    let client = cluster.client_with_timeout(0, CALL_TIMEOUT)?;
    let invitation = client.create_invitation(1).await?;
    cluster.start_server(host, &["--join", &invitation])?;
    let server = cluster.server(host).context("a server")?;
    let joined = until("it to be a member", JOIN_TIMEOUT, async || {
        if server.exit_status().is_some() {
            return Ok(false);
        }
        match client.status().await {
            Ok(status) if is_formed(&status, host + 1) => Ok(true),
            Ok(status) => Err(format!("{status:?}")),
            Err(status) => Err(status.to_string()),
        }
    })
    .await;
    if !matches!(joined, Ok(true)) {
        server.kill();
    }
    ensure!(joined?, "its server ended: {}", server.log_tail(5));
    Ok(())
}

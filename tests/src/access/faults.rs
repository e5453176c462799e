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

use super::renewals::BETWEEN;
use super::{ANSWERS_TIMEOUT, HOSTS, PATIENCE, World};
use crate::failover::until_elsewhere;
use crate::lab::cluster::client::is_formed;
use crate::lab::cluster::{NamespaceCluster, bare, until};

/// The host that comes and goes.
pub const FOURTH: usize = HOSTS;
const JOINED_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn disturb(world: &World<'_>) -> Result<()> {
    let mut turn = 0;
    while !world.is_over() {
        match turn % 3 {
            0 => loses_power(world).await.context("a power cut")?,
            1 => restarts(world).await.context("a restart")?,
            _ => comes_and_goes(world).await.context("the fourth host")?,
        }
        // All hosts are up, so the key can be replaced. The next fault comes at any moment of another replacement.
        let before = world.renewals();
        until("the key to be replaced", PATIENCE, async || {
            match world.renewals() > before || world.is_over() {
                true => Ok(()),
                false => Err("all hosts are up, and it is not"),
            }
        })
        .await?;
        let later = rand::rng().random_range(0.5..1.2);
        world.pause(BETWEEN.mul_f64(later)).await;
        turn += 1;
    }
    Ok(())
}

async fn loses_power(world: &World<'_>) -> Result<()> {
    let _outage = world.outage.lock().await;
    let vms = world.until_calm().await?;
    let any = rand::rng().random_range(0..vms.len());
    let vm = vms.values().nth(any).context("a VM")?;
    let host = world.cluster.host_index(&vm.host)?;
    let asked = (host + 1) % HOSTS;
    let client = world.cluster.client_with_timeout(asked, ANSWERS_TIMEOUT)?;
    client
        .until_vm(&vm.id, "a VM to be leased", PATIENCE, |vm| vm.leased)
        .await?;
    eprintln!("{} loses its power", vm.host);
    world.goes_down(host);
    world.cluster.lab()[host].power_cut()?;
    until_elsewhere(world.cluster, asked, vm, PATIENCE).await?;
    world.count(|report| report.failovers += 1);
    world.comes_back(host).await
}

async fn restarts(world: &World<'_>) -> Result<()> {
    let _outage = world.outage.lock().await;
    let host = rand::rng().random_range(0..HOSTS);
    eprintln!("the server of {} is restarted", world.cluster.name(host));
    let server = world.cluster.server(host).context("a server")?;
    world.goes_down(host);
    server.terminate();
    until("a server to end", PATIENCE, async || {
        server.exit_status().ok_or("it runs")
    })
    .await?;
    world.count(|report| report.restarts += 1);
    world.comes_back(host).await
}

async fn comes_and_goes(world: &World<'_>) -> Result<()> {
    let _outage = world.outage.lock().await;
    let (cluster, name) = (world.cluster, world.cluster.name(FOURTH));
    eprintln!("{name} joins");
    cluster.lab()[FOURTH].power_cut()?;
    cluster.wipe(FOURTH)?;
    cluster.lab()[FOURTH].power_on()?;
    joins(cluster, FOURTH).await?;
    world.is_back(FOURTH);
    works(cluster).await?;

    let client = cluster.client_with_timeout(0, ANSWERS_TIMEOUT)?;
    let id = until("the id of a host", PATIENCE, async || {
        let hosts = client.list_hosts().await?;
        let host = hosts.into_iter().find(|host| host.name == name).context("it is gone")?;
        anyhow::Ok(host.id.parse::<HostId>()?)
    })
    .await?;
    world.goes_down(FOURTH);
    cluster.lab()[FOURTH].power_cut()?;
    let authority = world.authority(FOURTH)?;
    until("a host to be removed", PATIENCE, async || {
        match client.remove_dead(&name).await {
            Err(status) if status.code() != Code::NotFound => Err(status.to_string()),
            // If it is not found, the answer to an earlier attempt was lost.
            _ => Ok(()),
        }
    })
    .await?;
    eprintln!("{name} is removed");
    world.revoke("the certificate of a removed host", authority, id);
    world.until_calm().await?;
    world.count(|report| report.removed += 1);
    Ok(())
}

/// A VM runs on the fourth host, and is deleted.
async fn works(cluster: &NamespaceCluster) -> Result<()> {
    let client = cluster.client_with_timeout(0, ANSWERS_TIMEOUT)?;
    let request = CreateVmRequest {
        affinity: Some(Affinity {
            hosts: vec![cluster.name(FOURTH)],
            ..Affinity::default()
        }),
        request_id: Uuid::new_v4().to_string(),
        ..bare("on-the-fourth")
    };
    let vm = until("a VM to be created", PATIENCE, async || {
        client
            .create(request.clone())
            .await
            .map_err(|status| status.to_string())
    })
    .await?;
    client.until_state(&vm.id, State::Running, PATIENCE).await?;
    until("a VM to be deleted", PATIENCE, async || {
        match client.delete(&vm.id, true).await {
            Err(status) if status.code() != Code::NotFound => Err(status.to_string()),
            _ => Ok(()),
        }
    })
    .await
}

/// Lets the next host join. A new key voids invitations, so this may take several.
pub async fn joins(cluster: &NamespaceCluster, host: usize) -> Result<()> {
    until("a host to join", PATIENCE, async || {
        let joined = joins_with_an_invitation(cluster, host).await;
        joined.map_err(|error| format!("{error:#}"))
    })
    .await?;
    for asked in 0..=host {
        cluster.until_formed(asked, host + 1).await?;
    }
    Ok(())
}

async fn joins_with_an_invitation(cluster: &NamespaceCluster, host: usize) -> Result<()> {
    let client = cluster.client_with_timeout(0, ANSWERS_TIMEOUT)?;
    let invitation = client.create_invitation(1).await?;
    cluster.start_server(host, &["--join", &invitation])?;
    let server = cluster.server(host).context("a server")?;
    let joined = until("it to be a member", JOINED_TIMEOUT, async || {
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

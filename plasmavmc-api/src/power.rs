//! Begins the reboot or power-off of hosts. What can be foreseen is refused before any VM is touched.

use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::operations::{shutdown, upgrade};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_proto::api;
use plasmavmc_proto::node::SwitchPowerRequest;
use plasmavmc_store::peers;
use plasmavmc_types::{HostBoot, HostId, HostPower, Reason, WorkAction, WorkflowKind};
use prost::Message;
use tonic::Status;

use crate::error::{ApiError, RpcResult};
use crate::upgrade::{PeerStatus, host_loss_risk, peer_statuses};
use crate::workflow_call::WorkflowCall;
use crate::{Member, find_host};

const CALL_TIMEOUT: Duration = Duration::from_secs(15);

pub struct PowerOptions<'a> {
    pub kind: WorkflowKind,
    /// `None`: all hosts.
    pub host: Option<&'a str>,
    pub force: bool,
    pub guest_timeout_ms: u64,
}

/// Returns the id of the host's current boot, or `None` if the host is unreachable.
pub async fn switch(member: &Member, host: HostId, request: SwitchPowerRequest) -> Result<Option<String>, ApiError> {
    let (name, address) = member.backend.read_view(|view| {
        let found = peers::member_addresses(view).find(|(id, ..)| *id == host);
        found
            .map(|(_, name, address)| (name.to_string(), address.clone()))
            .ok_or_else(|| ApiError::HostNotFound(host.to_string()))
    })?;
    let call = |mut server: peers::NodeRpcClient| async move { server.switch_power(request).await };
    let refuse = |status: Status| match status.code() {
        tonic::Code::FailedPrecondition => Err(status.message().to_owned()),
        _ => Ok(None),
    };
    let answer = peers::call(&member.tls.client_config, &address, CALL_TIMEOUT, call).await;
    answer
        .map(|it| Some(it.boot_id))
        .or_else(refuse)
        .map_err(|why| refusal(format!("cannot reboot or power off host {name}: {why}")))
}

pub async fn current_boot(member: &Member, host: HostId) -> Result<Option<String>, ApiError> {
    switch(member, host, SwitchPowerRequest::default()).await
}

async fn boot_if_online(member: &Member, peer: &PeerStatus) -> Result<Option<String>, String> {
    if !peer.is_online {
        return Ok(None);
    }
    current_boot(member, peer.host).await.map_err(|error| error.to_string())
}

fn refusal(message: String) -> ApiError {
    rejection(Reason::HostPower, message).into()
}

pub async fn submit<T: Message>(
    member: &Member,
    call: &WorkflowCall<T>,
    options: PowerOptions<'_>,
) -> RpcResult<api::Operation> {
    let (kind, force) = (options.kind, options.force);
    let guest_timeout_ms = options.guest_timeout_ms;
    let mut peers = peer_statuses(member).await?;
    member
        .backend
        .read_view(|view| peers.sort_by_key(|peer| peer.restart_order(view)));
    let boots = join_all(peers.iter().map(|peer| boot_if_online(member, peer))).await;
    call.submit_workflow(|mut items, view, _| {
        let named = options.host.map(|host| find_host(view, host)).transpose()?;
        let subject = named.map_or("the cluster".to_owned(), |host| view.host_name(host));
        let mut hosts = Vec::new();
        for (peer, boot) in peers
            .iter()
            .zip(&boots)
            .filter(|(peer, _)| named.is_none_or(|host| host == peer.host))
        {
            let (host, name) = (peer.host, view.host_name(peer.host));
            match boot.clone() {
                Ok(Some(boot_id)) => hosts.push(HostBoot { host, boot_id }),
                // A witness is often a program on a machine that has other duties.
                Err(_) if named.is_none() && view.hosts.get(&host).is_some_and(|it| it.is_witness()) => {}
                // Its guests shut down all the same, and the result names it.
                Err(_) if kind == WorkflowKind::ClusterShutdown && boots.iter().any(|it| matches!(it, Ok(Some(_)))) => {
                }
                Err(why) => return Err(refusal(why)),
                Ok(None) if named.is_none() && force => {}
                Ok(None) => return Err(refusal(format!("host {name} is offline"))),
            }
        }
        if kind == WorkflowKind::ClusterShutdown {
            items.add_next_stage(
                &subject,
                WorkAction::ShutDownCluster {
                    hosts,
                    guest_timeout_ms,
                },
            );
            return Ok(items.build(kind, subject, 1));
        }
        for boot in hosts {
            let name = view.host_name(boot.host);
            if let Some(why) = shutdown_blocker(view, &peers, boot.host).filter(|_| !force && !has_host_operation(view))
            {
                return Err(refusal(format!("{why}. Use force to accept this")));
            }
            let is_reboot = kind == WorkflowKind::HostReboot;
            items.add_next_stage(
                name,
                WorkAction::HostPower(HostPower {
                    boot,
                    is_reboot,
                    force,
                    guest_timeout_ms,
                    guests: None,
                    is_evacuated: false,
                    remarks: String::new(),
                }),
            );
        }
        Ok(items.build(kind, subject, 1))
    })
    .await
}

/// Why a host may go down only with force.
pub fn shutdown_blocker(view: &ClusterView, peers: &[PeerStatus], host: HostId) -> Option<String> {
    if let Some(risk) = host_loss_risk(view, peers, host, upgrade::dependent_vms(view, host)) {
        return Some(format!("host {} is needed: {risk}", view.host_name(host)));
    }
    let vm = view.vm_name(shutdown::paused_vm(view, host)?);
    Some(format!(
        "VM {vm} is paused, and would be killed and started again unless you resume or stop it"
    ))
}

/// Admission then refuses a further operation, and names the one in progress.
fn has_host_operation(view: &ClusterView) -> bool {
    view.unfinished_operations()
        .filter_map(|it| it.workflow())
        .any(|it| it.kind.affects_hosts())
}

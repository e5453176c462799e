//! `plasmavmc.NetworkService`.

pub mod exposed;
mod port_limits;
mod udp;

use std::collections::BTreeMap;

use plasmavmc_core::admission::subnets::{allocate_private_network, check_conflicts, check_hosts_exist};
use plasmavmc_core::view::{ClusterView, Stored};
use plasmavmc_proto::api;
use plasmavmc_proto::api::network_service_server::NetworkService;
use plasmavmc_proto::api::{
    CreateNetworkRequest, DeleteNetworkRequest, DeleteNetworkResponse, ListNetworksRequest, ListNetworksResponse,
    UpdateNetworkRequest,
};
use plasmavmc_proto::convert::network::network_from_api;
use plasmavmc_store::{Key, SingletonId, Transaction};
use plasmavmc_types::{InterfaceName, Network, NicNetwork, ShortName, ValidationError};
use tonic::{Request, Response};

use crate::Api;
use crate::backend::Backend;
use crate::error::{ApiError, RpcResult, to_rpc_result};

pub(super) async fn list(backend: &Backend, stale: bool) -> Result<ListNetworksResponse, ApiError> {
    backend.catch_up_unless_stale(stale).await?;
    let networks = backend.read_view(|view| {
        let networks = view.networks.values();
        networks.map(|network| network_to_api(view, &network.value)).collect()
    });
    Ok(ListNetworksResponse { networks })
}

/// The network, with the hosts that can connect VMs to it.
fn network_to_api(view: &ClusterView, network: &Network) -> api::Network {
    let plugged = NicNetwork::Named(network.name.clone());
    let hosts = view.hosts.values().filter_map(|host| {
        let (record, heartbeat) = (host.record.as_ref()?, host.heartbeat.as_ref()?);
        let (name, facts) = (record.value.name(), &heartbeat.value.facts);
        view.has_network(name, facts, &plugged)
            .then(|| (name.to_string(), view.direct_uplink(name, facts, &network.name)))
    });
    let hosts: BTreeMap<String, Option<&InterfaceName>> = hosts.collect();
    let cards = hosts
        .iter()
        .filter_map(|(host, card)| Some((host.clone(), card.as_ref()?.to_string())));
    api::Network {
        cards: cards.collect(),
        hosts: hosts.into_keys().collect(),
        ..api::Network::from(network)
    }
}

/// Commits a change based on the existing network of this name; `None` changes nothing.
async fn change_network(
    backend: &Backend,
    name: &ShortName,
    decide: impl Fn(&ClusterView, Option<&Stored<Network>>) -> Result<Option<Transaction>, ApiError> + Send + Sync,
) -> Result<(), ApiError> {
    backend
        .change(|view| {
            let existing = view.networks.get(name);
            let write = decide(view, existing)?;
            Ok(write.map(|write| write.expect_unchanged(Key::Network(name.clone()), existing)))
        })
        .await
}

pub(super) async fn create(backend: &Backend, requested: api::Network) -> Result<api::Network, ApiError> {
    let name = ShortName::new(requested.name.as_str())?;
    change_network(backend, &name, |view, existing| {
        let network = parse(view, requested.clone())?;
        match existing {
            Some(existing) if existing.value == network => return Ok(None),
            Some(_) => return Err(ApiError::NetworkNameTaken(name.to_string())),
            None => check_conflicts(view, &network)?,
        }
        let write = Transaction::new().put(network);
        // Writing the settings as well lets only one network be created at a time, so that none gets the number, the
        // subnet or the VLAN of another.
        let settings = view.config.get(&SingletonId);
        Ok(Some(write.expect_unchanged(Key::CONFIG, settings).put(view.settings())))
    })
    .await?;
    find(backend, &name).ok_or(ApiError::NetworkNotFound(requested.name))
}

/// Parses a network, keeping the values that the cluster assigned to an existing one of the same name.
pub(super) fn parse(view: &ClusterView, requested: api::Network) -> Result<Network, ValidationError> {
    let existing = view.networks.iter().find(|(name, _)| name.as_str() == requested.name);
    let free = || match existing.and_then(|(_, existing)| existing.value.as_private()) {
        Some(private) => Ok(private.clone()),
        None => allocate_private_network(view),
    };
    network_from_api(requested, free)
}

/// The request that changes the bridges of one network to those of another.
pub(super) fn update_request(old: &api::Network, new: &api::Network) -> UpdateNetworkRequest {
    let removed = old.bridges.keys().map(|host| (host.clone(), String::new()));
    UpdateNetworkRequest {
        name: new.name.clone(),
        bridge: new.bridge.clone(),
        bridges: removed.chain(new.bridges.clone()).collect(),
    }
}

fn find(backend: &Backend, name: &ShortName) -> Option<api::Network> {
    backend.read_view(|view| {
        let network = view.networks.get(name)?;
        Some(network_to_api(view, &network.value))
    })
}

/// Changes what the request names, so that two callers do not undo each other's changes.
pub(super) async fn update(backend: &Backend, request: UpdateNetworkRequest) -> Result<api::Network, ApiError> {
    let unknown = || ApiError::NetworkNotFound(request.name.clone());
    let name = ShortName::new(request.name.as_str()).map_err(|_| unknown())?;
    change_network(backend, &name, |view, existing| {
        let existing = &existing.ok_or_else(unknown)?.value;
        if existing.as_private().is_some() {
            let problem = format!(
                "cannot be set: network {name} is a private (NAT) network, whose bridge is managed automatically"
            );
            return Err(ApiError::invalid_field("bridge", problem));
        }
        let mut next = api::Network::from(existing);
        if !request.bridge.is_empty() {
            next.bridge.clone_from(&request.bridge);
        }
        for (host, bridge) in &request.bridges {
            match bridge.as_str() {
                "" => next.bridges.remove(host),
                _ => next.bridges.insert(host.clone(), bridge.clone()),
            };
        }
        let next = network_from_api(next, || allocate_private_network(view))?;
        check_hosts_exist(view, &next, Some(existing))?;
        Ok((next != *existing).then(|| Transaction::new().put(next)))
    })
    .await?;
    find(backend, &name).ok_or_else(unknown)
}

pub(super) async fn delete(backend: &Backend, name: &str) -> Result<(), ApiError> {
    let unknown = || ApiError::NetworkNotFound(name.to_owned());
    let network = ShortName::new(name).map_err(|_| unknown())?;
    change_network(backend, &network, |view, existing| {
        existing.ok_or_else(unknown)?;
        match vm_using_network(view, &network) {
            Some(vm) => Err(ApiError::NetworkInUse {
                network: network.to_string(),
                vm,
            }),
            None => Ok(Some(Transaction::new().delete(Key::Network(network.clone())))),
        }
    })
    .await
}

/// A VM that uses this network.
fn vm_using_network(view: &ClusterView, network: &ShortName) -> Option<String> {
    let mut records = view.vm_records().filter(|record| !record.is_deleted());
    let uses = |network_of_nic: &NicNetwork| matches!(network_of_nic, NicNetwork::Named(name) if name == network);
    let user = records.find(|record| record.spec().nics.iter().any(|nic| uses(&nic.network)));
    user.map(|record| record.spec().name.to_string())
}

#[tonic::async_trait]
impl NetworkService for Api {
    async fn list_networks(&self, request: Request<ListNetworksRequest>) -> RpcResult<ListNetworksResponse> {
        to_rpc_result(list(&self.backend(&request)?, request.get_ref().stale).await)
    }

    async fn create_network(&self, request: Request<CreateNetworkRequest>) -> RpcResult<api::Network> {
        let backend = self.backend(&request)?;
        let network = request.into_inner().network.unwrap_or_default();
        to_rpc_result(create(&backend, network).await)
    }

    async fn update_network(&self, request: Request<UpdateNetworkRequest>) -> RpcResult<api::Network> {
        to_rpc_result(update(&self.backend(&request)?, request.into_inner()).await)
    }

    async fn delete_network(&self, request: Request<DeleteNetworkRequest>) -> RpcResult<DeleteNetworkResponse> {
        delete(&self.backend(&request)?, &request.get_ref().name).await?;
        Ok(Response::new(DeleteNetworkResponse {}))
    }
}

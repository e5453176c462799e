//! `plasmavmc.NetworkService`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::Ipv4Net;
use plasmavmc_core::view::{ClusterView, Stored};
use plasmavmc_proto::api;
use plasmavmc_proto::api::network_service_server::NetworkService;
use plasmavmc_proto::api::{
    CreateNetworkRequest, DeleteNetworkRequest, DeleteNetworkResponse, ListNetworksRequest, ListNetworksResponse,
    UpdateNetworkRequest,
};
use plasmavmc_proto::convert::network::network_from_api;
use plasmavmc_store::{Key, TheCluster, Transaction};
use plasmavmc_types::{
    CardName, HostName, HostRecord, Invalid, Network, NetworkKind, NicNetwork, Private, ShortName, VlanId,
};
use tonic::{Request, Response, Status};

use crate::Api;
use crate::backend::Backend;
use crate::error::ApiError;

pub(super) async fn list(backend: &Backend, stale: bool) -> Result<ListNetworksResponse, ApiError> {
    if !stale {
        backend.catch_up().await?;
    }
    let networks = backend.cache.read(|view| {
        let networks = view.networks.values();
        networks.map(|network| shown(view, &network.value)).collect()
    });
    Ok(ListNetworksResponse { networks })
}

/// The network, with the hosts that can connect VMs to it.
fn shown(view: &ClusterView, network: &Network) -> api::Network {
    let plugged = NicNetwork::Named(network.name.clone());
    let hosts = view.hosts.values().filter_map(|host| {
        let (record, heartbeat) = (host.record.as_ref()?, host.heartbeat.as_ref()?);
        let (name, facts) = (record.value.name(), &heartbeat.value.facts);
        view.has_network(name, facts, &plugged)
            .then(|| (name.to_string(), view.card_for(name, facts, &network.name)))
    });
    let hosts: BTreeMap<String, Option<&CardName>> = hosts.collect();
    let cards = hosts
        .iter()
        .filter_map(|(host, card)| Some((host.clone(), card.as_ref()?.to_string())));
    api::Network {
        cards: cards.collect(),
        hosts: hosts.into_keys().collect(),
        ..api::Network::from(network)
    }
}

/// Writes a network, decided on the one that has its name now; `None` changes nothing.
async fn change(
    backend: &Backend,
    name: &ShortName,
    decide: impl Fn(&ClusterView, Option<&Stored<Network>>) -> Result<Option<Transaction>, ApiError> + Send + Sync,
) -> Result<(), ApiError> {
    backend
        .change(|view| {
            let known = view.networks.get(name);
            let write = decide(view, known)?;
            Ok(write.map(|write| write.expect_seen(Key::Network(name.clone()), known)))
        })
        .await
}

pub(super) async fn create(backend: &Backend, wanted: api::Network) -> Result<api::Network, ApiError> {
    let name = ShortName::new(wanted.name.as_str())?;
    change(backend, &name, |view, known| {
        let network = read(view, wanted.clone())?;
        match known {
            Some(known) if known.value == network => return Ok(None),
            Some(_) => return Err(ApiError::NetworkNameTaken(name.to_string())),
            None => refuse_conflict(view, &network)?,
        }
        let write = Transaction::new().put(network);
        // Writing the settings as well lets only one network be created at a time, so that none gets the number, the
        // subnet or the VLAN of another.
        let settings = view.config.get(&TheCluster);
        Ok(Some(write.expect_seen(Key::CONFIG, settings).put(view.settings())))
    })
    .await?;
    find(backend, &name).ok_or(ApiError::NetworkNotFound(wanted.name))
}

/// Reads a network. What the cluster chose for the one that has its name stays.
pub(super) fn read(view: &ClusterView, wanted: api::Network) -> Result<Network, ApiError> {
    let known = view.networks.iter().find(|(name, _)| name.as_str() == wanted.name);
    let free = || match known.and_then(|(_, known)| known.value.private()) {
        Some(private) => Ok(private.clone()),
        None => free_private(view),
    };
    Ok(network_from_api(wanted, free)?)
}

/// Refuses a new network that would be in the way of something else.
pub(super) fn refuse_conflict(view: &ClusterView, network: &Network) -> Result<(), ApiError> {
    refuse_unknown_hosts(view, network, None)?;
    refuse_overlap(view, network)?;
    refuse_same_vlan(view, network)
}

/// The update that makes one network of another, if there is one: only bridges can change.
pub(super) fn update_between(
    view: &ClusterView,
    known: &Network,
    wanted: &Network,
) -> Result<Option<UpdateNetworkRequest>, ApiError> {
    let (NetworkKind::Lan(had), NetworkKind::Lan(has)) = (&known.kind, &wanted.kind) else {
        return Ok(None);
    };
    if (had.direct, had.vlan) != (has.direct, has.vlan) {
        return Ok(None);
    }
    refuse_unknown_hosts(view, wanted, Some(known))?;
    let gone = had.bridges.keys().filter(|host| !has.bridges.contains_key(*host));
    let gone = gone.map(|host| (host.to_string(), String::new()));
    let bridges = has.bridges.iter();
    let bridges = bridges.map(|(host, bridge)| (host.to_string(), bridge.to_string()));
    Ok(Some(UpdateNetworkRequest {
        name: wanted.name.to_string(),
        bridge: has.bridge.to_string(),
        bridges: bridges.chain(gone).collect(),
    }))
}

fn find(backend: &Backend, name: &ShortName) -> Option<api::Network> {
    backend.cache.read(|view| {
        let network = view.networks.get(name)?;
        Some(shown(view, &network.value))
    })
}

/// A number and a subnet that no other private network has.
pub fn free_private(view: &ClusterView) -> Result<Private, Invalid> {
    let privates: Vec<&Private> = privates(view).map(|(_, private)| private).collect();
    let number = (1..).find(|number| privates.iter().all(|private| private.number != *number));
    let overlaps = |subnet: &Ipv4Net| privates.iter().any(|private| overlap(&private.subnet, subnet));
    let mut subnets = (1..=u8::MAX).filter_map(|third| Ipv4Net::new([10, 90, third, 0].into(), 24).ok());
    match number.zip(subnets.find(|subnet| !overlaps(subnet))) {
        Some((number, subnet)) => Private::new(number, subnet, true),
        None => Err(Invalid::whole(
            "subnet",
            "cannot be assigned automatically: all subnets from 10.90.1.0/24 to 10.90.255.0/24 \
             are in use",
        )),
    }
}

fn privates(view: &ClusterView) -> impl Iterator<Item = (&ShortName, &Private)> {
    let networks = view.networks.iter();
    networks.filter_map(|(name, network)| Some((name, network.value.private()?)))
}

fn overlap(one: &Ipv4Net, other: &Ipv4Net) -> bool {
    one.contains(other) || other.contains(one)
}

fn refuse_overlap(view: &ClusterView, network: &Network) -> Result<(), ApiError> {
    let Some(private) = network.private() else {
        return Ok(());
    };
    let subnet = private.subnet;
    let ip_of = |host: &HostRecord| -> Option<Ipv4Addr> {
        let address: SocketAddrV4 = host.cluster_address()?.as_str().parse().ok()?;
        Some(*address.ip())
    };
    let is_inside = |host: &&HostRecord| ip_of(host).is_some_and(|ip| subnet.contains(&ip));
    if let Some(host) = view.host_records().find(is_inside) {
        return Err(ApiError::Field {
            field: "subnet".to_owned(),
            problem: format!(
                "is {subnet}, which overlaps the network of host {}: choose another subnet",
                host.name()
            ),
        });
    }
    match privates(view).find(|(_, other)| overlap(&other.subnet, &private.subnet)) {
        None => Ok(()),
        Some((other, known)) => Err(ApiError::Field {
            field: "subnet".to_owned(),
            problem: format!(
                "is {}, which overlaps network {other} ({})",
                private.subnet, known.subnet
            ),
        }),
    }
}

/// Each host has one bridge for a VLAN, so two networks would be the same one.
fn refuse_same_vlan(view: &ClusterView, network: &Network) -> Result<(), ApiError> {
    let vlan_of = |network: &Network| -> Option<VlanId> {
        match &network.kind {
            NetworkKind::Lan(lan) => lan.vlan,
            NetworkKind::Private(_) => None,
        }
    };
    let Some(vlan) = vlan_of(network) else {
        return Ok(());
    };
    match view.networks.values().find(|other| vlan_of(&other.value) == Some(vlan)) {
        None => Ok(()),
        Some(other) => Err(ApiError::Field {
            field: "vlan".to_owned(),
            problem: format!(
                "is {vlan}, which is already in use by network {}: use that network instead",
                other.value.name
            ),
        }),
    }
}

/// Changes what the request names, so that two callers do not undo each other's changes.
pub(super) async fn update(backend: &Backend, request: UpdateNetworkRequest) -> Result<api::Network, ApiError> {
    let unknown = || ApiError::NetworkNotFound(request.name.clone());
    let name = ShortName::new(request.name.as_str()).map_err(|_| unknown())?;
    change(backend, &name, |view, known| {
        let known = &known.ok_or_else(unknown)?.value;
        if known.private().is_some() {
            let problem = format!(
                "cannot be set: network {name} is a private (NAT) network, whose bridge is \
                 managed automatically"
            );
            return Err(ApiError::Field {
                field: "bridge".to_owned(),
                problem,
            });
        }
        let mut next = api::Network::from(known);
        if !request.bridge.is_empty() {
            next.bridge.clone_from(&request.bridge);
        }
        for (host, bridge) in &request.bridges {
            match bridge.as_str() {
                "" => next.bridges.remove(host),
                _ => next.bridges.insert(host.clone(), bridge.clone()),
            };
        }
        let next = network_from_api(next, || free_private(view))?;
        refuse_unknown_hosts(view, &next, Some(known))?;
        Ok((next != *known).then(|| Transaction::new().put(next)))
    })
    .await?;
    find(backend, &name).ok_or_else(unknown)
}

/// A misspelt host would get the default bridge, which may be another network there.
fn refuse_unknown_hosts(view: &ClusterView, network: &Network, before: Option<&Network>) -> Result<(), ApiError> {
    let bridges = |network: &Network| -> BTreeSet<HostName> {
        match &network.kind {
            NetworkKind::Lan(lan) => lan.bridges.keys().cloned().collect(),
            NetworkKind::Private(_) => BTreeSet::new(),
        }
    };
    let before = before.map(bridges).unwrap_or_default();
    let new = bridges(network);
    let mut hosts = new.difference(&before);
    match hosts.find(|host| view.host_named(host.as_str()).is_none()) {
        None => Ok(()),
        Some(host) => Err(ApiError::Field {
            field: format!("bridges.{host}"),
            problem: "refers to a host that does not exist".to_owned(),
        }),
    }
}

pub(super) async fn delete(backend: &Backend, name: &str) -> Result<(), ApiError> {
    let unknown = || ApiError::NetworkNotFound(name.to_owned());
    let network = ShortName::new(name).map_err(|_| unknown())?;
    change(backend, &network, |view, known| {
        known.ok_or_else(unknown)?;
        match user_of(view, &network) {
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
fn user_of(view: &ClusterView, network: &ShortName) -> Option<String> {
    let mut records = view.vm_records().filter(|record| !record.is_deleted());
    let uses = |network_of_nic: &NicNetwork| matches!(network_of_nic, NicNetwork::Named(name) if name == network);
    let user = records.find(|record| record.spec().nics.iter().any(|nic| uses(&nic.network)));
    user.map(|record| record.spec().name.to_string())
}

#[tonic::async_trait]
impl NetworkService for Api {
    async fn list_networks(
        &self,
        request: Request<ListNetworksRequest>,
    ) -> Result<Response<ListNetworksResponse>, Status> {
        Ok(Response::new(
            list(&self.backend(&request)?, request.get_ref().stale).await?,
        ))
    }

    async fn create_network(&self, request: Request<CreateNetworkRequest>) -> Result<Response<api::Network>, Status> {
        let backend = self.backend(&request)?;
        let network = request.into_inner().network.unwrap_or_default();
        Ok(Response::new(create(&backend, network).await?))
    }

    async fn update_network(&self, request: Request<UpdateNetworkRequest>) -> Result<Response<api::Network>, Status> {
        Ok(Response::new(
            update(&self.backend(&request)?, request.into_inner()).await?,
        ))
    }

    async fn delete_network(
        &self,
        request: Request<DeleteNetworkRequest>,
    ) -> Result<Response<DeleteNetworkResponse>, Status> {
        delete(&self.backend(&request)?, &request.get_ref().name).await?;
        Ok(Response::new(DeleteNetworkResponse {}))
    }
}

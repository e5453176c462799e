//! Which subnet and VLAN a new network may have.

use core::net::{Ipv4Addr, SocketAddrV4};
use std::collections::BTreeSet;

use ipnet::Ipv4Net;
use plasmavmc_types::{HostName, HostRecord, Network, NetworkKind, PrivateNetwork, ShortName, ValidationError, VlanId};

use crate::admission::AdmissionError;
use crate::view::ClusterView;

/// Rejects a new network that conflicts with the hosts or another network.
pub fn check_conflicts(view: &ClusterView, network: &Network) -> Result<(), AdmissionError> {
    check_hosts_exist(view, network, None)?;
    check_overlap(view, network)?;
    check_vlan_free(view, network)
}

/// A number and a subnet that no other private network has.
pub fn allocate_private_network(view: &ClusterView) -> Result<PrivateNetwork, ValidationError> {
    let privates: Vec<&PrivateNetwork> = private_networks(view).map(|(_, private)| private).collect();
    let number = (1..).find(|number| privates.iter().all(|private| private.number != *number));
    let overlaps = |subnet: &Ipv4Net| privates.iter().any(|private| overlap(&private.subnet, subnet));
    let mut subnets = (1..=u8::MAX).filter_map(|third| Ipv4Net::new([10, 90, third, 0].into(), 24).ok());
    match number.zip(subnets.find(|subnet| !overlaps(subnet))) {
        Some((number, subnet)) => PrivateNetwork::new(number, subnet, true),
        None => Err(ValidationError::new(
            "subnet",
            "cannot be assigned automatically: all subnets from 10.90.1.0/24 to 10.90.255.0/24 are in use",
        )),
    }
}

fn private_networks(view: &ClusterView) -> impl Iterator<Item = (&ShortName, &PrivateNetwork)> {
    let networks = view.networks.iter();
    networks.filter_map(|(name, network)| Some((name, network.value.as_private()?)))
}

fn overlap(one: &Ipv4Net, other: &Ipv4Net) -> bool {
    one.contains(other) || other.contains(one)
}

fn check_overlap(view: &ClusterView, network: &Network) -> Result<(), AdmissionError> {
    let Some(private) = network.as_private() else {
        return Ok(());
    };
    let subnet = private.subnet;
    let ip_of = |host: &HostRecord| -> Option<Ipv4Addr> {
        let address: SocketAddrV4 = host.cluster_address()?.as_str().parse().ok()?;
        Some(*address.ip())
    };
    let is_inside = |host: &&HostRecord| ip_of(host).is_some_and(|ip| subnet.contains(&ip));
    if let Some(host) = view.host_records().find(is_inside) {
        let problem = format!(
            "is {subnet}, which overlaps the network of host {}: choose another subnet",
            host.name()
        );
        return Err(AdmissionError::field("subnet", problem));
    }
    match private_networks(view).find(|(_, other)| overlap(&other.subnet, &private.subnet)) {
        None => Ok(()),
        Some((other, known)) => Err(AdmissionError::field(
            "subnet",
            format!("is {subnet}, which overlaps network {other} ({})", known.subnet),
        )),
    }
}

/// Each host has one bridge for a VLAN, so two networks would be the same one.
fn check_vlan_free(view: &ClusterView, network: &Network) -> Result<(), AdmissionError> {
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
        Some(other) => Err(AdmissionError::field(
            "vlan",
            format!(
                "is {vlan}, which is already in use by network {}: use that network instead",
                other.value.name
            ),
        )),
    }
}

/// A misspelt host would get the default bridge, which may be another network there.
pub fn check_hosts_exist(
    view: &ClusterView,
    network: &Network,
    before: Option<&Network>,
) -> Result<(), AdmissionError> {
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
        Some(host) => Err(AdmissionError::field(
            format!("bridges.{host}"),
            "refers to a host that does not exist",
        )),
    }
}

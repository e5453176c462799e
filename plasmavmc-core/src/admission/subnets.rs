//! Which subnet and VLAN a new network may have.

use std::collections::BTreeMap;

use core::net::{Ipv4Addr, SocketAddrV4};
use std::collections::BTreeSet;

use ipnet::Ipv4Net;
use plasmavmc_types::{
    BridgeName, HostName, HostRecord, Network, NetworkKind, Nic, NicNetwork, PrivateNetwork, ShortName,
    ValidationError, VlanId,
};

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
        None => match bridges_of(network).and_then(|bridges| user_of_vlan(view, vlan, &bridges)) {
            None => Ok(()),
            Some(user) => Err(AdmissionError::field(
                "vlan",
                format!("is {vlan}, which {user} has on another bridge"),
            )),
        },
        Some(other) => Err(AdmissionError::field(
            "vlan",
            format!(
                "is {vlan}, which is already in use by network {}: use that network instead",
                other.value.name
            ),
        )),
    }
}

/// The default bridge, and those of single hosts.
type Bridges = (BridgeName, BTreeMap<HostName, BridgeName>);

fn bridges_of(network: &Network) -> Option<Bridges> {
    match &network.kind {
        NetworkKind::Lan(lan) => Some((lan.bridge.clone(), lan.bridges.clone())),
        NetworkKind::Private(_) => None,
    }
}

pub(super) fn bridges_of_nic(view: &ClusterView, nic: &Nic) -> Option<Bridges> {
    match &nic.network {
        NicNetwork::Named(name) => bridges_of(&view.networks.get(name)?.value),
        NicNetwork::Bridge(bridge) => Some((bridge.clone(), BTreeMap::new())),
        NicNetwork::User => None,
    }
}

/// A network or a trunk that has this VLAN on other bridges. A host would join the two.
pub(super) fn user_of_vlan(view: &ClusterView, vlan: VlanId, bridges: &Bridges) -> Option<String> {
    let is_other = |own: Option<Bridges>| own.as_ref() != Some(bridges);
    let has_vlan = |network: &Network| matches!(&network.kind, NetworkKind::Lan(lan) if lan.vlan == Some(vlan));
    let mut networks = view.networks.values().map(|it| &it.value);
    if let Some(network) = networks.find(|it| has_vlan(it) && is_other(bridges_of(it))) {
        return Some(format!("network {}", network.name));
    }
    let is_trunk = |nic: &Nic| nic.vlans.contains(&vlan) && is_other(bridges_of_nic(view, nic));
    let mut specs = view.vm_records().map(|record| record.spec());
    specs
        .find(|spec| spec.nics.iter().any(is_trunk))
        .map(|spec| format!("VM {}", spec.name))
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

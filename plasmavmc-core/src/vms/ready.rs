//! Readiness of a VM for its dependents: how a host probes it, and the message shown until it is ready.

use core::net::IpAddr;
use std::num::NonZeroU16;

use plasmavmc_types::{
    BridgeName, HostId, HostInfo, HostName, NetworkKind, Nic, NicNetwork, ReadyCondition, VmId, VmSpec,
};

use crate::view::ClusterView;

/// How the host of a VM connects to one of its ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestRoute {
    pub addresses: Vec<IpAddr>,
    /// The guest itself reported the addresses, and could name any machine. So its host connects only through the
    /// bridge of the VM. `None`: the cluster chose the address.
    pub bridge: Option<BridgeName>,
}

/// Why the host of a VM cannot connect to one of its ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestRouteError {
    /// The VM accepts connections only at other ports.
    PortNotAllowed,
    /// The VM is connected directly to the network card of this host.
    SharedNic(HostName),
    /// The VM has no card in a network in which its host has an address.
    NoReachableNic,
    /// The guest agent has reported no address yet.
    NoAddress,
}

pub fn route_to_guest(view: &ClusterView, vm: VmId, port: NonZeroU16) -> Result<GuestRoute, GuestRouteError> {
    let vm_view = view.vms.get(&vm).ok_or(GuestRouteError::NoReachableNic)?;
    let spec = view.vm_record(vm).ok_or(GuestRouteError::NoReachableNic)?.spec();
    if !is_port_allowed(spec, port) {
        return Err(GuestRouteError::PortNotAllowed);
    }
    let nics = &spec.nics;
    if let Some(address) = nics.iter().find_map(|nic| nic.address) {
        return Ok(GuestRoute {
            addresses: vec![address.into()],
            bridge: None,
        });
    }
    let host = vm_view.host().ok_or(GuestRouteError::NoReachableNic)?;
    let Some(bridge) = nics.iter().find_map(|nic| nic_bridge(view, host, nic)) else {
        let shared = host_sharing_nic(view, host, vm).cloned();
        return Err(shared.map_or(GuestRouteError::NoReachableNic, GuestRouteError::SharedNic));
    };
    let status = vm_view.current_status().into_iter();
    let addresses: Vec<IpAddr> = status
        .flat_map(|status| &status.value.guest.addresses)
        .copied()
        .collect();
    if addresses.is_empty() {
        return Err(GuestRouteError::NoAddress);
    }
    Ok(GuestRoute {
        addresses,
        bridge: Some(bridge),
    })
}

/// The rules for allowed ports also apply to the host.
fn is_port_allowed(spec: &VmSpec, port: NonZeroU16) -> bool {
    let allowed = spec.allowed_ports.as_ref();
    let mut exposed = spec.exposed_ports.iter();
    allowed.is_none_or(|allowed| allowed.may_allow(port.get())) || exposed.any(|exposed| exposed.guest_port == port)
}

/// Why a running VM is not ready yet.
pub fn not_ready_reason(view: &ClusterView, vm: VmId, when: &ReadyCondition) -> String {
    let name = view.vm_name(vm);
    let port = match when {
        ReadyCondition::Port(port) => port,
        ReadyCondition::Script(_) => return format!("the readiness script of VM {name}, which has not succeeded yet"),
    };
    let instead = format!("set ready_when of VM {name} to a script instead");
    let why = match route_to_guest(view, vm, *port) {
        Ok(_) => "which is not accepting connections yet".to_owned(),
        Err(GuestRouteError::PortNotAllowed) => "which is not an allowed port of this VM".to_owned(),
        Err(GuestRouteError::NoAddress) => "whose guest agent has not reported an address yet".to_owned(),
        Err(GuestRouteError::SharedNic(host)) => {
            format!("which {host} cannot reach, because the VM shares the network card of that host ({instead})")
        }
        Err(GuestRouteError::NoReachableNic) => {
            format!("which has no network card that its host can reach ({instead})")
        }
    };
    format!("port {port} of VM {name}, {why}")
}

/// The name of this host, if a VM is connected directly to its network card. Then they do not reach each other.
pub fn host_sharing_nic(view: &ClusterView, host: HostId, vm: VmId) -> Option<&HostName> {
    let (name, facts) = host_name_and_info(view, host)?;
    let mut nics = view.vm_record(vm)?.spec().nics.iter();
    let is_direct = nics.any(|nic| match &nic.network {
        NicNetwork::Named(network) => view.direct_uplink(name, facts, network).is_some(),
        NicNetwork::Bridge(_) | NicNetwork::User => false,
    });
    is_direct.then_some(name)
}

pub(crate) fn host_name_and_info(view: &ClusterView, host: HostId) -> Option<(&HostName, &HostInfo)> {
    let host = view.hosts.get(&host)?;
    let (record, heartbeat) = (host.record.as_ref()?, host.heartbeat.as_ref()?);
    Some((record.value.name(), &heartbeat.value.facts))
}

/// The bridge of a network card, if the host may have an address there.
fn nic_bridge(view: &ClusterView, host: HostId, nic: &Nic) -> Option<BridgeName> {
    let (name, facts) = host_name_and_info(view, host)?;
    let bridge = match &nic.network {
        NicNetwork::Bridge(bridge) => bridge,
        NicNetwork::Named(network) => match &view.networks.get(network)?.value.kind {
            NetworkKind::Lan(lan) if lan.vlan.is_none() => lan.bridge_on_host(name),
            // Hosts have no address in the VLANs of their VMs.
            NetworkKind::Lan(_) | NetworkKind::Private(_) => return None,
        },
        NicNetwork::User => return None,
    };
    facts.bridges.contains(bridge).then(|| bridge.clone())
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{AllowedPorts, InterfaceName, Lan, MacAddress, ObservedState, ShortName};

    use super::*;
    use crate::samples::{Cluster, qemu_process, vm_id};

    fn name(text: &str) -> ShortName {
        ShortName::new(text).unwrap()
    }

    fn bridge(text: &str) -> BridgeName {
        BridgeName::new(text).unwrap()
    }

    /// VM 1 runs on host 1, which has the bridge br0, and its agent reports these addresses.
    fn running(network: NicNetwork, own: Option<&str>, reported: &[&str]) -> Cluster {
        let nic = Nic {
            address: own.map(|address| address.parse().unwrap()),
            ..Nic::new(name("net0"), MacAddress::new([2; 6]).unwrap(), network)
        };
        let with_bridge = Cluster::default().with_host(1, |fields| {
            fields.facts.bridges = vec![bridge("br0")];
            fields.facts.uplink = Some(InterfaceName::new("eth0").unwrap());
        });
        with_bridge
            .with_network("lan", "br0")
            .with_network("wired", "br1")
            .with_custom_vm(1, |fields| fields.nics = vec![nic])
            .with_placement(1, 1)
            .with_vm_status(1, |fields| {
                fields.state = ObservedState::Running;
                fields.process = Some(qemu_process());
                fields.guest.addresses = reported.iter().map(|address| address.parse().unwrap()).collect();
            })
    }

    #[track_caller]
    fn check(cluster: &Cluster, found: Result<(&str, Option<&str>), GuestRouteError>, says: &str) {
        let expected = found.map(|(address, through)| GuestRoute {
            addresses: vec![address.parse().unwrap()],
            bridge: through.map(bridge),
        });
        let port = NonZeroU16::new(5432).unwrap();
        assert_eq!(route_to_guest(&cluster.view, vm_id(1), port), expected);
        let told = not_ready_reason(&cluster.view, vm_id(1), &ReadyCondition::Port(port));
        assert!(
            told.starts_with("port 5432 of VM vm1, ") && told.contains(says),
            "{told}"
        );
    }

    #[test]
    fn a_host_connects_to_the_address_that_the_cluster_chose_or_through_the_bridge_of_the_vm() {
        let lan = |network| NicNetwork::Named(name(network));
        let private = running(lan("private"), Some("10.90.1.20"), &["192.168.1.7"]);
        check(&private, Ok(("10.90.1.20", None)), "is not accepting connections yet");
        let only_ssh = private.change_vm(1, |record| {
            let ports = AllowedPorts::new("22").unwrap();
            let spec = record.spec().edit(|fields| fields.allowed_ports = Some(ports));
            record.with_spec(spec.unwrap()).unwrap()
        });
        check(&only_ssh, Err(GuestRouteError::PortNotAllowed), "not an allowed port");
        let reported = &["192.168.1.7"];
        for network in [lan("lan"), NicNetwork::Bridge(bridge("br0"))] {
            let found = Ok(("192.168.1.7", Some("br0")));
            check(
                &running(network, None, reported),
                found,
                "is not accepting connections yet",
            );
        }
        let silent = running(lan("lan"), None, &[]);
        check(
            &silent,
            Err(GuestRouteError::NoAddress),
            "has not reported an address yet",
        );
        let user = running(NicNetwork::User, None, reported);
        check(&user, Err(GuestRouteError::NoReachableNic), "to a script");
    }

    #[test]
    fn a_host_does_not_reach_a_vm_on_its_own_network_card() {
        let mut cluster = running(NicNetwork::Named(name("wired")), None, &["192.168.1.7"]);
        let wired = cluster.view.networks.get_mut(&name("wired")).unwrap();
        wired.value.kind = NetworkKind::Lan(Lan {
            bridge: bridge("br1"),
            bridges: std::collections::BTreeMap::new(),
            direct: true,
            vlan: None,
        });
        let host = HostName::new("h1").unwrap();
        check(&cluster, Err(GuestRouteError::SharedNic(host)), "which h1 cannot reach");
    }
}

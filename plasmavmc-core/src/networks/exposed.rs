//! Port forwarding: maps ports of the hosts to VMs.
//!
//! Every host listens on all of them. A port is reserved under a key of its own, so it leads to one VM.

use core::net::{IpAddr, Ipv4Addr};
use std::collections::BTreeMap;
use std::num::NonZeroU16;

use plasmavmc_types::{Address, AllowedPorts, Nic, NicNetwork, ReadyCondition, VmId, VmSpec};

use crate::view::ClusterView;

/// Where connections to an exposed port go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardTarget {
    pub vm: VmId,
    pub port: NonZeroU16,
    pub udp: bool,
}

/// The ports that every host listens on.
pub fn forward_targets(view: &ClusterView) -> BTreeMap<NonZeroU16, ForwardTarget> {
    let target = |(port, owner): (&NonZeroU16, VmId)| {
        let record = view.vms.get(&owner)?.record.as_ref()?;
        let mut exposed = record.value.spec().exposed_ports.iter();
        let exposed = exposed.find(|exposed| exposed.port == *port)?;
        let target = ForwardTarget {
            vm: owner,
            port: exposed.guest_port,
            udp: exposed.udp,
        };
        Some((*port, target))
    };
    let owners = view.exposed_ports.iter().map(|(port, owner)| (port, owner.value));
    owners.filter_map(target).collect()
}

/// Whether the VM's firewall lets a client use an exposed port. The guest's own rules would see only its host.
pub fn admits_client(view: &ClusterView, target: ForwardTarget, client: IpAddr) -> bool {
    let rules = view
        .vm_record(target.vm)
        .and_then(|it| it.spec().allowed_ports.as_ref());
    rules.is_none_or(|rules| !rules.limits(target.port.get()) || rules.allows(target.port.get(), client))
}

/// Whether a port that listens at `listen` serves a connection or datagram with `address` at one end. Programs trust what
/// answers at a loopback address, so no guest does, unless the server of its host listens nowhere else.
pub fn serves_address(listen: IpAddr, address: IpAddr) -> bool {
    listen.to_canonical().is_loopback() || !address.to_canonical().is_loopback()
}

/// The address of a UDP client, if the guest may see it, and would answer to it through its gateway. Anybody can forge an
/// address, and must not pose as another guest.
pub fn visible_source(view: &ClusterView, vm: VmId, client: Ipv4Addr) -> Option<Ipv4Addr> {
    let [
        Nic {
            network: NicNetwork::Named(name),
            ..
        },
    ] = view.vm_record(vm)?.spec().nics.as_slice()
    else {
        return None;
    };
    let has_default_route = view.networks.get(name)?.value.as_private()?.internet;
    let mut private = view.networks.values().filter_map(|network| network.value.as_private());
    let is_local = client.is_unspecified() || client.is_loopback() || client.is_link_local();
    (has_default_route && !is_local && !private.any(|network| network.subnet.contains(&client))).then_some(client)
}

/// The incoming rules of a card. Connections to exposed ports and the readiness check come from its gateway.
pub fn incoming_rules(spec: &VmSpec, gateway: Option<Ipv4Addr>) -> Option<AllowedPorts> {
    let own = spec.allowed_ports.as_ref()?;
    let (mut rules, Some(gateway)) = (own.clone(), gateway.map(IpAddr::V4)) else {
        return Some(own.clone());
    };
    for port in spec.exposed_ports.iter().map(|exposed| exposed.guest_port.get()) {
        rules = rules.with(port, own.limits(port).then_some(gateway));
    }
    match spec.ready_when {
        Some(ReadyCondition::Port(port)) if own.may_allow(port.get()) && !own.contains(port.get()) => {
            Some(rules.with(port.get(), Some(gateway)))
        }
        _ => Some(rules),
    }
}

/// The fields with ports that the VM cannot have, and why. The specification has the addresses that the cluster chose.
/// Ports that the VM had before are accepted.
pub fn check_ports(view: &ClusterView, requested: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let mut refusals = Vec::new();
    let is_private = requested.nics.iter().any(|nic| nic.address.is_some());
    if !requested.exposed_ports.is_empty() && !is_private {
        let problem = "requires a network card in a private network: other cards are reachable without port forwarding";
        refusals.push(("exposed_ports".to_owned(), problem.to_owned()));
    }
    let had = before.map_or(&[][..], |before| before.exposed_ports.as_slice());
    for (index, exposed) in requested.exposed_ports.iter().enumerate() {
        let (port, guest_port) = (exposed.port, exposed.guest_port);
        let rules = requested.allowed_ports.as_ref();
        if rules.is_some_and(|rules| rules.limits(port.get()) && !rules.limits(guest_port.get())) {
            let problem = format!(
                "limits port {port}, which the hosts forward to port {guest_port} of the guest: limit port {guest_port} instead"
            );
            refusals.push(("allowed_ports".to_owned(), problem));
        }
        if had.iter().any(|had| had.port == port) {
            continue;
        }
        let owner = view.exposed_ports.get(&port);
        let owner = owner.map(|owner| format!("which is already used by VM {}", view.vm_name(owner.value)));
        if let Some(taken) = owner
            .or_else(|| server_using_port(view, port))
            .or_else(|| replicas_using_port(view, port))
        {
            let field = format!("exposed_ports[{index}].port");
            refusals.push((field, format!("is {port}, {taken}: choose another port")));
        }
    }
    refusals
}

/// The server that clients or other servers reach at this port.
fn server_using_port(view: &ClusterView, port: NonZeroU16) -> Option<String> {
    let has_port = |address: &Address| {
        let (_, text) = address.as_str().rsplit_once(':').unwrap_or_default();
        text.parse::<NonZeroU16>() == Ok(port)
    };
    let mut records = view.host_records();
    let record = records.find(|record| record.addresses().iter().chain(record.cluster_address()).any(has_port))?;
    Some(format!("which is used by the server on host {}", record.name()))
}

fn replicas_using_port(view: &ClusterView, port: NonZeroU16) -> Option<String> {
    view.hosts.keys().find_map(|host| {
        let ports = &view.port_report(*host)?.replica_ports;
        ports.contains(&port.get()).then(|| {
            let name = view.host_name(*host);
            format!(
                "and host {name} uses the ports {}-{} for replicas",
                ports.start(),
                ports.end()
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{
        ExposedPort, MacAddress, Network, NetworkKind, PortReport, PrivateNetwork, REPLICA_PORTS, ShortName,
        VmSpecFields,
    };

    use super::*;
    use crate::samples::{Cluster, vm_id};
    use crate::stored::Entry;

    fn port(number: u16) -> NonZeroU16 {
        NonZeroU16::new(number).unwrap()
    }

    /// Exposes these ports of the hosts, all as port 80 of the guest.
    fn exposing(ports: &[u16]) -> impl Fn(&mut VmSpecFields) {
        let nic = Nic {
            address: Some("10.90.1.10".parse().unwrap()),
            ..Nic::new(
                ShortName::new("net0").unwrap(),
                MacAddress::new([2; 6]).unwrap(),
                NicNetwork::Named(ShortName::new("private").unwrap()),
            )
        };
        let exposed = ports.iter().map(|number| ExposedPort {
            port: port(*number),
            guest_port: port(80),
            udp: false,
        });
        let exposed: Vec<ExposedPort> = exposed.collect();
        move |fields| {
            fields.nics = vec![nic.clone()];
            fields.exposed_ports.clone_from(&exposed);
        }
    }

    /// VM 1 has port 8080. Host 1 is called by clients at port 50051.
    fn cluster() -> Cluster {
        let host = Cluster::default().with_host(1, |it| it.facts.ports = Some(PortReport::new(REPLICA_PORTS)));
        let mut cluster = host.with_custom_vm(1, exposing(&[8080])).with_vm(2);
        cluster.view.put(Entry::ExposedPort(port(8080), vm_id(1)), 1);
        cluster
    }

    fn spec(view: &ClusterView, vm: u32) -> VmSpec {
        view.vms[&vm_id(vm)].record.as_ref().unwrap().value.spec().clone()
    }

    #[test]
    fn a_port_leads_to_the_vm_that_has_it() {
        let mut view = cluster().view;
        let target = ForwardTarget {
            vm: vm_id(1),
            port: port(80),
            udp: false,
        };
        assert_eq!(forward_targets(&view), BTreeMap::from([(port(8080), target)]));
        view.put(Entry::ExposedPort(port(9090), vm_id(2)), 1);
        assert_eq!(forward_targets(&view).len(), 1, "VM 2 exposes nothing");
    }

    #[test]
    fn a_port_that_a_vm_or_a_server_has_is_refused_and_says_whose_it_is() {
        let view = cluster().view;
        let table: [(&[u16], &[&str]); 5] = [
            (&[8081, 60999, 61256], &[]),
            (
                &[61255],
                &["exposed_ports[0].port is 61255, and host h1 uses the ports 61000-61255 for replicas"],
            ),
            (
                &[8080],
                &["exposed_ports[0].port is 8080, which is already used by VM vm1"],
            ),
            (
                &[8081, 50051],
                &["exposed_ports[1].port is 50051, which is used by the server on host h1"],
            ),
            (&[], &[]),
        ];
        for (ports, expected) in table {
            let requested = spec(&view, 2).edit(exposing(ports)).unwrap();
            let found = check_ports(&view, &requested, Some(&spec(&view, 2)));
            let found: Vec<String> = found
                .iter()
                .map(|(field, problem)| format!("{field} {problem}"))
                .collect();
            assert_eq!(found.len(), expected.len(), "{found:?}");
            for (found, expected) in found.iter().zip(expected) {
                assert!(found.starts_with(expected), "{found}");
            }
        }
        let own = spec(&view, 1);
        assert!(check_ports(&view, &own, Some(&own)).is_empty());
    }

    #[test]
    fn a_port_serves_loopback_only_if_it_listens_nowhere_else() {
        for (listen, address, expected) in [
            ("0.0.0.0", "192.168.1.5", true),
            ("0.0.0.0", "127.0.0.1", false),
            ("0.0.0.0", "127.0.1.1", false),
            ("::", "::1", false),
            ("::", "::ffff:127.0.0.1", false),
            ("127.0.0.1", "127.0.0.1", true),
        ] {
            let serves = serves_address(listen.parse().unwrap(), address.parse().unwrap());
            assert_eq!(serves, expected, "{address} at {listen}");
        }
    }

    #[test]
    fn a_guest_sees_only_clients_outside_that_it_can_answer() {
        let sees = |internet, client: &str| {
            let (mut view, name) = (cluster().view, ShortName::new("private").unwrap());
            let private = PrivateNetwork::new(1, "10.90.1.0/24".parse().unwrap(), internet).unwrap();
            let network = Network {
                name: name.clone(),
                kind: NetworkKind::Private(private),
            };
            view.put(Entry::Network(name, network), 100);
            visible_source(&view, vm_id(1), client.parse().unwrap()).is_some()
        };
        assert!(sees(true, "192.168.1.5") && !sees(false, "192.168.1.5"));
        assert!(
            !["10.90.1.7", "127.0.0.1", "0.0.0.0"]
                .iter()
                .any(|client| sees(true, client))
        );
    }

    #[test]
    fn the_gateway_reaches_limited_ports_that_are_exposed_or_checked() {
        let limited = spec(&cluster().view, 1).edit(|fields| {
            fields.allowed_ports = AllowedPorts::new("80@10.0.0.5,22@10.0.0.5,5432@10.0.0.5").ok();
            fields.ready_when = Some(ReadyCondition::Port(port(5432)));
        });
        let gateway = Ipv4Addr::new(10, 90, 1, 1);
        let rules = incoming_rules(&limited.unwrap(), Some(gateway)).unwrap();
        assert_eq!(
            [80, 5432, 22].map(|port| rules.allows(port, gateway.into())),
            [true, true, false]
        );
        assert!(rules.open().is_none());
    }

    #[test]
    fn an_address_rule_must_name_the_port_of_the_guest() {
        let view = cluster().view;
        let own = spec(&view, 1);
        for (rules, refusals) in [("8080@10.0.0.1", 1), ("80@10.0.0.1", 0), ("all@10.0.0.1", 0)] {
            let requested = own.edit(|fields| fields.allowed_ports = AllowedPorts::new(rules).ok());
            assert_eq!(
                check_ports(&view, &requested.unwrap(), Some(&own)).len(),
                refusals,
                "{rules}"
            );
        }
    }

    #[test]
    fn a_vm_outside_of_private_networks_has_no_exposed_ports() {
        let view = cluster().view;
        let requested = spec(&view, 1).edit(|fields| fields.nics.clear()).unwrap();
        let found = check_ports(&view, &requested, Some(&spec(&view, 1)));
        assert_eq!(found.len(), 1);
        assert!(found[0].1.contains("in a private network"), "{found:?}");
    }
}

//! Conversion of networks.

use std::collections::BTreeMap;

use plasmavmc_types::{
    BridgeName, HostName, Lan, Network, NetworkKind, PrivateNetwork, ShortName, ValidationError, Validator, VlanId,
};

use crate::api;

/// The conventional name of the bridge that contains a host's NIC.
const DEFAULT_BRIDGE: &str = "br0";

impl From<&Network> for api::Network {
    fn from(network: &Network) -> Self {
        let name = network.name.to_string();
        match &network.kind {
            NetworkKind::Lan(lan) => Self {
                name,
                bridge: lan.bridge.to_string(),
                bridges: lan
                    .bridges
                    .iter()
                    .map(|(host, bridge)| (host.to_string(), bridge.to_string()))
                    .collect(),
                direct: lan.direct,
                vlan: lan.vlan.map_or(0, u32::from),
                ..Self::default()
            },
            NetworkKind::Private(private) => Self {
                name,
                subnet: private.subnet.to_string(),
                isolated: !private.internet,
                blocks_lan: private.blocks_lan,
                encrypted: private.encrypted,
                ..Self::default()
            },
        }
    }
}

/// Reads a network. For a private one, `free` allocates a number, and a subnet if none is requested.
pub fn network_from_api(
    network: api::Network,
    free: impl FnOnce() -> Result<PrivateNetwork, ValidationError>,
) -> Result<Network, ValidationError> {
    let mut checks = Validator::new("network");
    let name = checks.ok_or_record("name", ShortName::new(network.name.as_str()));
    let kind = match network.bridge.is_empty() && network.bridges.is_empty() && network.vlan == 0 {
        true => {
            checks.require(!network.direct, "direct", || {
                "is set, but does not apply to a private network".to_owned()
            });
            read_private_network(&mut checks, &network, free)
        }
        false => {
            checks.require(network.subnet.is_empty(), "subnet", || {
                "is set, but a bridged network uses the addresses of the hosts' network".to_owned()
            });
            checks.require(!network.isolated, "isolated", || {
                "is set, but only a private network can be isolated".to_owned()
            });
            checks.require(!network.blocks_lan, "blocks_lan", || {
                "is set, but a bridged network is a part of the LAN".to_owned()
            });
            checks.require(!network.encrypted, "encrypted", || {
                "is set, but only a private network can be encrypted".to_owned()
            });
            let vlan = read_vlan(&mut checks, network.vlan, network.direct);
            let bridge = match network.bridge.is_empty() && network.vlan != 0 {
                true => DEFAULT_BRIDGE.to_owned(),
                false => network.bridge,
            };
            let lan = read_lan(&mut checks, bridge, network.bridges, network.direct);
            lan.map(|lan| NetworkKind::Lan(Lan { vlan, ..lan }))
        }
    };
    let read = name.zip(kind).map(|(name, kind)| Network { name, kind });
    checks
        .into_result(read)?
        .ok_or_else(|| ValidationError::new("network", "is incomplete"))
}

fn read_private_network(
    checks: &mut Validator,
    network: &api::Network,
    free: impl FnOnce() -> Result<PrivateNetwork, ValidationError>,
) -> Option<NetworkKind> {
    let free = checks.ok_or_record("", free())?;
    let subnet = match network.subnet.as_str() {
        "" => free.subnet,
        text => {
            let malformed = |_| ValidationError::new("subnet", format!("{text:?} is not of the form 10.90.7.0/24"));
            checks.ok_or_record("subnet", text.parse().map_err(malformed))?
        }
    };
    let private = checks.ok_or_record("", PrivateNetwork::new(free.number, subnet, !network.isolated))?;
    Some(NetworkKind::Private(PrivateNetwork {
        blocks_lan: network.blocks_lan,
        encrypted: network.encrypted,
        ..private
    }))
}

fn read_vlan(checks: &mut Validator, number: u32, direct: bool) -> Option<VlanId> {
    if number == 0 {
        return None;
    }
    checks.require(!direct, "direct", || {
        "is set, but a VLAN needs no permission to use the network card".to_owned()
    });
    checks.ok_or_record("vlan", VlanId::new(number))
}

fn read_lan(checks: &mut Validator, bridge: String, bridges: BTreeMap<String, String>, direct: bool) -> Option<Lan> {
    let bridge = checks.ok_or_record("bridge", BridgeName::new(bridge));
    let bridges = bridges.into_iter().filter_map(|(host, bridge)| {
        let field = format!("bridges.{host}");
        let host = checks.ok_or_record(&field, HostName::new(host))?;
        Some((host, checks.ok_or_record(&field, BridgeName::new(bridge))?))
    });
    let bridges = bridges.collect();
    Some(Lan {
        bridge: bridge?,
        bridges,
        direct,
        vlan: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(network: api::Network) -> Result<Network, ValidationError> {
        network_from_api(network, || {
            PrivateNetwork::new(3, "10.90.3.0/24".parse().unwrap(), true)
        })
    }

    #[test]
    fn all_that_is_wrong_is_told_at_once_and_the_rest_reads_back() {
        let network = api::Network {
            name: "lan".to_owned(),
            bridge: "br0".to_owned(),
            bridges: [("h2".to_owned(), "vmbr0".to_owned())].into(),
            direct: true,
            ..Default::default()
        };
        assert_eq!(api::Network::from(&read(network.clone()).unwrap()), network);
        let wrong = api::Network {
            name: "Lan".to_owned(),
            bridge: String::new(),
            bridges: [("h2".to_owned(), "a name that is too long".to_owned())].into(),
            ..network
        };
        let invalid = read(wrong).unwrap_err();
        let fields: Vec<&str> = invalid
            .problems()
            .iter()
            .map(|problem| problem.field.as_str())
            .collect();
        assert_eq!(fields, ["name", "bridge", "bridges.h2"]);
    }

    #[test]
    fn a_vlan_is_at_the_usual_bridge_and_excludes_what_it_does_not_need() {
        let iot = api::Network {
            name: "iot".to_owned(),
            vlan: 30,
            ..Default::default()
        };
        let expected = api::Network {
            bridge: "br0".to_owned(),
            ..iot.clone()
        };
        assert_eq!(api::Network::from(&read(iot.clone()).unwrap()), expected);
        let wrong = api::Network {
            vlan: 4095,
            direct: true,
            isolated: true,
            subnet: "10.90.7.0/24".to_owned(),
            ..iot
        };
        let invalid = read(wrong).unwrap_err();
        for field in ["vlan", "direct", "isolated", "subnet"] {
            assert!(invalid.mentions_field(field), "{field}: {invalid}");
        }
    }

    #[test]
    fn a_network_without_a_bridge_is_private() {
        let network = |subnet: &str| api::Network {
            name: "blue".to_owned(),
            subnet: subnet.to_owned(),
            isolated: true,
            ..Default::default()
        };
        assert_eq!(api::Network::from(&read(network("")).unwrap()), network("10.90.3.0/24"));
        assert_eq!(
            api::Network::from(&read(network("10.1.0.0/16")).unwrap()),
            network("10.1.0.0/16")
        );
        let direct = api::Network {
            direct: true,
            ..network("")
        };
        assert!(read(direct).unwrap_err().mentions_field("direct"));
        assert!(read(network("10.1.0.0")).unwrap_err().mentions_field("subnet"));
        assert!(read(network("8.8.8.0/24")).unwrap_err().mentions_field("subnet"));
    }
}

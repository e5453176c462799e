//! Which options a network card can have in its network.

use plasmavmc_types::{Network, NetworkAddress, NetworkKind, Nic, NicNetwork, VmSpec};

use super::subnets::{bridges_of_nic, user_of_vlan};
use crate::view::ClusterView;

/// The fields that do not fit, and why. Cards that the VM had before are accepted.
pub(super) fn check(view: &ClusterView, requested: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let is_new = |nic: &Nic| before.is_none_or(|before| !before.nics.contains(nic));
    let nics = requested.nics.iter().enumerate().filter(|(_, nic)| is_new(nic));
    let problems = nics.filter_map(|(index, nic)| {
        let (field, problem) = problem(view, requested, nic).or_else(|| missing_network(view, before?, nic))?;
        Some((format!("nics[{index}].{field}"), problem))
    });
    problems.collect()
}

fn problem(view: &ClusterView, spec: &VmSpec, nic: &Nic) -> Option<(&'static str, String)> {
    // Another check reports a network that does not exist.
    let network = match &nic.network {
        NicNetwork::Named(name) => Some(&view.networks.get(name)?.value),
        NicNetwork::Bridge(_) | NicNetwork::User => None,
    };
    let private = network.and_then(Network::as_private);
    let is_bridged = private.is_none() && nic.network != NicNetwork::User;
    let is_vlan = network.is_some_and(|it| matches!(&it.kind, NetworkKind::Lan(lan) if lan.vlan.is_some()));
    let bridged_field = if nic.vlans.is_empty() { "any_mac" } else { "vlans" };
    let (field, problem) = if private.is_some_and(|it| it.stand_in.is_some()) {
        ("network", "belongs to a rehearsal, which has to stay isolated")
    } else if nic.needs_bridge() && !is_bridged {
        (
            bridged_field,
            "is set, but only a card in a bridged network can have it",
        )
    } else if !nic.vlans.is_empty() && is_vlan {
        (
            "vlans",
            "is set, but the card is in a VLAN already: use the untagged network",
        )
    } else if nic.needs_bridge() && !view.can_connect_anywhere(nic) {
        (
            bridged_field,
            "needs a bridge, which no host has for this network: set one up on a wired card. Wi-Fi cannot be bridged",
        )
    } else if nic.static_ip.is_some() && !is_bridged {
        (
            "static_ip",
            "is set, but in a private network, the field address does that",
        )
    } else if nic.static_ip.is_some() && spec.cloud_init.is_none() {
        (
            "static_ip",
            "is set, but the VM has no cloud-init to configure it: set the address in the guest",
        )
    } else if let Some(problem) = trunk_problem(view, spec, nic) {
        return Some(("vlans", problem));
    } else {
        return extra_address_problem(view, network, nic).map(|problem| ("extra_addresses", problem));
    };
    Some((field, problem.to_owned()))
}

/// A new VM waits for the bridge, and says so. An existing VM would keep running, and fail at its next start.
fn missing_network(view: &ClusterView, before: &VmSpec, nic: &Nic) -> Option<(&'static str, String)> {
    let own = view
        .host_of_vm_named(&before.name)
        .and_then(|host| view.host_record(host));
    let host = own.or_else(|| view.host_records().next())?;
    let bridge = view.required_bridge(host.name(), &nic.network)?;
    let problem = if !view.can_connect_anywhere(nic) {
        format!("needs the bridge {bridge}, which no host has: set it up first, or the VM could not start")
    } else {
        let host = own.filter(|host| !view.can_connect_on(host.id(), nic))?.name();
        format!("needs the bridge {bridge}, which host {host} does not have: set it up there, or migrate the VM first")
    };
    Some(("network", problem))
}

fn trunk_problem(view: &ClusterView, spec: &VmSpec, nic: &Nic) -> Option<String> {
    let bridges = bridges_of_nic(view, nic)?;
    nic.vlans.iter().find_map(|vlan| {
        let is_other = |own: &&Nic| own.vlans.contains(vlan) && bridges_of_nic(view, own).as_ref() != Some(&bridges);
        let own = spec
            .nics
            .iter()
            .find(is_other)
            .map(|own| format!("network card {}", own.name));
        let user = own.or_else(|| user_of_vlan(view, *vlan, &bridges))?;
        Some(format!(
            "has {vlan}, which {user} has on another bridge: remove it there first"
        ))
    })
}

fn extra_address_problem(view: &ClusterView, network: Option<&Network>, nic: &Nic) -> Option<String> {
    nic.extra_addresses.iter().find_map(|&address| {
        let Some((network, private)) = network.and_then(|it| Some((it.name.clone(), it.as_private()?))) else {
            return Some("is set, but outside of private networks, a guest may use any address".to_owned());
        };
        if !private.subnet.contains(&address) || address == private.gateway() || Some(address) == nic.address {
            return Some(format!(
                "has {address}, which is not a free address in {}",
                private.subnet
            ));
        }
        let owner = view.addresses.get(&NetworkAddress { network, address })?;
        Some(format!(
            "has {address}, which is the address of VM {}",
            view.vm_name(owner.value)
        ))
    })
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{BridgeName, MacAddress, StaticIp, VlanId};

    use super::*;
    use crate::samples::{Cluster, vm_id};

    #[test]
    fn an_option_is_refused_where_it_would_not_work() {
        let refusal = |has_bridge: bool, network: &str, edit: fn(&mut Nic)| {
            let network = NicNetwork::Named(network.parse().unwrap());
            let mut nic = Nic::new("net0".parse().unwrap(), MacAddress::in_qemu_range([1; 3]), network);
            edit(&mut nic);
            let bridges = BridgeName::new("br0").ok().filter(|_| has_bridge);
            let view = Cluster::with_hosts(0)
                .with_host(1, |heartbeat| heartbeat.facts.bridges = bridges.into_iter().collect())
                .with_network("lan", "br0")
                .with_private_network("blue", "10.90.1.0/24")
                .with_custom_vm(1, |fields| fields.nics = vec![nic])
                .view;
            format!("{:?}", check(&view, view.vm_record(vm_id(1)).unwrap().spec(), None))
        };
        let trunk: fn(&mut Nic) = |nic| nic.vlans = vec![VlanId::new(30).unwrap()];
        let extra: fn(&mut Nic) = |nic| nic.extra_addresses = vec![[10, 90, 1, 200].into()];
        let gateway: fn(&mut Nic) = |nic| nic.extra_addresses = vec![[10, 90, 1, 1].into()];
        let fixed: fn(&mut Nic) = |nic| nic.static_ip = StaticIp::new("192.168.1.2/24", None, Vec::new()).ok();
        for (refusal, expected) in [
            (refusal(true, "lan", trunk), "[]"),
            (refusal(false, "lan", trunk), "Wi-Fi cannot be bridged"),
            (
                refusal(true, "blue", |nic| nic.any_mac = true),
                "only a card in a bridged network",
            ),
            (refusal(true, "blue", extra), "[]"),
            (refusal(true, "blue", gateway), "not a free address"),
            (refusal(true, "lan", extra), "may use any address"),
            (refusal(true, "lan", fixed), "no cloud-init"),
        ] {
            assert!(refusal.contains(expected), "{refusal}");
        }
    }

    #[test]
    fn a_vm_gets_no_card_in_a_network_that_no_host_has() {
        let view = Cluster::with_hosts(1)
            .with_network("wan", "br9")
            .with_custom_vm(1, |_| ())
            .view;
        let before = view.vm_record(vm_id(1)).unwrap().spec();
        let network = NicNetwork::Named("wan".parse().unwrap());
        let card = Nic::new("net7".parse().unwrap(), MacAddress::in_qemu_range([1; 3]), network);
        let requested = before.edit(|fields| fields.nics = vec![card]).unwrap();
        assert!(
            check(&view, &requested, Some(before))[0]
                .1
                .contains("bridge br9, which no host has")
        );
        assert_eq!(check(&view, &requested, Some(&requested)), []);
    }

    #[test]
    fn a_vm_gets_no_card_in_a_network_that_only_other_hosts_have() {
        let refusals = |host| {
            let view = Cluster::with_hosts(1)
                .with_host(2, |last| {
                    last.facts.bridges = BridgeName::new("br9").into_iter().collect()
                })
                .with_network("wan", "br9")
                .with_vm(1)
                .with_placement(1, host)
                .view;
            let before = view.vm_record(vm_id(1)).unwrap().spec();
            let network = NicNetwork::Named("wan".parse().unwrap());
            let card = Nic::new("net7".parse().unwrap(), MacAddress::in_qemu_range([1; 3]), network);
            check(
                &view,
                &before.edit(|fields| fields.nics = vec![card]).unwrap(),
                Some(before),
            )
        };
        assert!(refusals(1)[0].1.contains("migrate the VM first"));
        assert_eq!(refusals(2), []);
    }

    #[test]
    fn a_vlan_is_on_one_bridge_only() {
        let trunk = |bridge: &str| {
            let network = NicNetwork::Bridge(BridgeName::new(bridge).unwrap());
            let card = Nic::new("net0".parse().unwrap(), MacAddress::in_qemu_range([1; 3]), network);
            Nic {
                vlans: vec![VlanId::new(30).unwrap()],
                ..card
            }
        };
        let view = Cluster::with_hosts(1)
            .with_custom_vm(1, |fields| fields.nics = vec![trunk("br0")])
            .view;
        let spec = view.vm_record(vm_id(1)).unwrap().spec();
        let other = spec.edit(|fields| fields.nics.clear()).unwrap();
        assert_eq!(trunk_problem(&view, &other, &trunk("br0")), None);
        assert!(
            trunk_problem(&view, &other, &trunk("br1"))
                .unwrap()
                .contains("on another bridge")
        );
    }
}

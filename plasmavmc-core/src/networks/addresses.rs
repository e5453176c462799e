//! Which addresses a VM has in private networks.
//!
//! The cluster chooses an address once. It is stored in the VM's specification and reserved under a key of its own, so
//! the VM keeps it wherever it runs, and no other VM gets it.

use std::collections::BTreeSet;

use plasmavmc_types::{
    MacAddress, NetworkAddress, Nic, NicNetwork, PrivateNetwork, Reason, ShortName, ValidationError, Validator, VmId,
    VmRecord, VmSpec,
};

use crate::view::{ClusterView, VmView};
use crate::vms::lifecycle;
use crate::vms::lifecycle::Rejection;
use crate::vms::visible::is_off;

/// The specification, with an address for each card in a private network. `vm` is the VM that it is for, if that
/// exists. `skipped` is how many free addresses are left to other VMs that are created at the same time, if there are
/// enough.
pub fn assign_addresses(
    view: &ClusterView,
    spec: &VmSpec,
    vm: Option<VmId>,
    skipped: usize,
) -> Result<VmSpec, ValidationError> {
    let mut checks = Validator::new("VM spec");
    let owner = |address: &NetworkAddress| {
        let owner = view.addresses.get(address).map(|owner| owner.value);
        owner.filter(|owner| Some(*owner) != vm)
    };
    let mut taken: BTreeSet<NetworkAddress> = spec.nics.iter().filter_map(Nic::reserved_address).collect();
    let shared = shared_addresses(view, spec);
    check_unique_macs(view, spec, vm, &mut checks);
    let mut nics = spec.nics.clone();
    for (index, nic) in nics.iter_mut().enumerate() {
        let field = format!("nics[{index}].address");
        let NicNetwork::Named(network) = &nic.network else {
            continue;
        };
        // An unknown network is reported by the check of the network field.
        let Some(stored) = view.networks.get(network) else {
            continue;
        };
        let Some(private) = stored.value.as_private() else {
            checks.require(nic.address.is_none(), field, || {
                format!(
                    "is set, but network {network} is not private: its VMs get their addresses from outside the cluster"
                )
            });
            continue;
        };
        match nic.reserved_address() {
            Some(address) => {
                let (mut earlier, ip) = (spec.nics[..index].iter(), address.address);
                let refusal = match earlier.any(|other| other.reserved_address().as_ref() == Some(&address)) {
                    true => Some(format!(
                        "is {ip}, which is already used by another network card of the VM"
                    )),
                    false if shared.contains(&address) => Some(format!("is {ip}, an extra address of a VM")),
                    false => check_address(view, private, &address, owner(&address)),
                };
                checks.require(refusal.is_none(), field, || refusal.unwrap_or_default());
            }
            None => {
                let address = |address| NetworkAddress {
                    network: network.clone(),
                    address,
                };
                let is_free = |address: &NetworkAddress| {
                    !taken.contains(address) && !shared.contains(address) && !view.addresses.contains_key(address)
                };
                let free = private.guest_addresses().map(address).filter(is_free);
                match free.take(skipped + 1).last() {
                    Some(free) => {
                        nic.address = Some(free.address);
                        taken.insert(free);
                    }
                    None => checks.reject(
                        field,
                        format!("cannot be assigned: no free address in {}", private.subnet),
                    ),
                }
            }
        }
    }
    checks.into_result(())?;
    spec.edit(|fields| fields.nics = nics)
}

/// The extra addresses of all VMs, which no network card may have as its own.
fn shared_addresses(view: &ClusterView, spec: &VmSpec) -> BTreeSet<NetworkAddress> {
    let nics = view.vm_records().flat_map(|record| &record.spec().nics);
    nics.chain(&spec.nics).flat_map(Nic::shared_addresses).collect()
}

/// The VMs with a card that has this MAC address.
pub fn vms_with_mac(view: &ClusterView, mac: MacAddress) -> impl Iterator<Item = VmId> {
    let has_it = move |record: &&VmRecord| !record.is_deleted() && record.spec().nics.iter().any(|nic| nic.mac == mac);
    view.vm_records().filter(has_it).map(VmRecord::id)
}

/// A NIC with another VM's MAC address would receive its packets. A VM may keep the addresses that it already has.
fn check_unique_macs(view: &ClusterView, spec: &VmSpec, vm: Option<VmId>, checks: &mut Validator) {
    for (index, nic) in spec.nics.iter().enumerate() {
        let holders: Vec<VmId> = vms_with_mac(view, nic.mac).collect();
        if let Some(holder) = holders.first().filter(|_| vm.is_none_or(|vm| !holders.contains(&vm))) {
            let problem = format!(
                "is {}, which is already used by VM {}: omit it to generate a new one",
                nic.mac,
                view.vm_name(*holder)
            );
            checks.reject(format!("nics[{index}].mac"), problem);
        }
    }
}

/// The NICs that remain in the spec but would lose their reserved address, with that address.
pub fn readdressed_nics<'a>(
    spec: &'a VmSpec,
    requested: &'a VmSpec,
) -> impl Iterator<Item = (&'a ShortName, NetworkAddress)> {
    spec.nics.iter().filter_map(move |nic| {
        let address = nic.reserved_address()?;
        let next = requested.nics.iter().find(|next| next.name == nic.name)?;
        (next.reserved_address().as_ref() != Some(&address)).then_some((&nic.name, address))
    })
}

/// Refuses to change the address of a card unless the VM is off: its guest uses the old one until the next start, and
/// another VM could get it. A card that is removed leaves the guest at once, so its address is free.
pub fn check_address_change(vm: &VmView, requested: &VmSpec) -> Result<(), Rejection> {
    let Some(record) = vm.record.as_ref().filter(|_| !is_off(vm)) else {
        return Ok(());
    };
    let spec = record.value.spec();
    let Some((card, NetworkAddress { address, .. })) = readdressed_nics(spec, requested).next() else {
        return Ok(());
    };
    let name = &spec.name;
    let message = format!(
        "VM {name} is not stopped, and uses address {address} on network card {card} until its \
         next start: stop the VM first"
    );
    Err(lifecycle::rejection(Reason::VmRunning, message))
}

fn check_address(
    view: &ClusterView,
    private: &PrivateNetwork,
    address: &NetworkAddress,
    owner: Option<VmId>,
) -> Option<String> {
    let taken = |owner| {
        format!(
            "is {}, which is already used by VM {}",
            address.address,
            view.vm_name(owner)
        )
    };
    private.check_address(address.address).or_else(|| owner.map(taken))
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{MacAddress, ObservedState, VmName, VmSpecFields};

    use super::*;
    use crate::samples::{Cluster, vm_id};
    use crate::stored::Entry;

    fn name(text: &str) -> ShortName {
        ShortName::new(text).unwrap()
    }

    fn cluster() -> Cluster {
        let cluster = Cluster::with_hosts(1).with_vm(1).with_network("lan", "br0");
        let mut cluster = cluster.with_private_network("private", "10.90.1.0/28");
        let taken = "private/10.90.1.10".parse().unwrap();
        cluster.view.put(Entry::Address(taken, vm_id(1)), 1);
        cluster
    }

    fn spec(cards: &[(&str, Option<&str>)]) -> VmSpec {
        let nic = |(index, (network, address)): (u8, &(&str, Option<&str>))| Nic {
            address: address.map(|address| address.parse().unwrap()),
            ..Nic::new(
                name(&format!("net{index}")),
                MacAddress::new([2, 0, 0, 0, 0, index]).unwrap(),
                NicNetwork::Named(name(network)),
            )
        };
        let mut fields = VmSpecFields::new(VmName::new("web").unwrap(), 1, 64);
        fields.nics = (0..).zip(cards).map(nic).collect();
        VmSpec::new(fields).unwrap()
    }

    #[test]
    fn each_card_gets_the_next_free_address_and_keeps_the_one_it_has() {
        let view = cluster().view;
        let cards = [
            ("private", None),
            ("lan", None),
            ("private", Some("10.90.1.11")),
            ("private", None),
        ];
        let addressed = assign_addresses(&view, &spec(&cards), None, 0).unwrap();
        let found: Vec<Option<String>> = addressed
            .nics
            .iter()
            .map(|nic| nic.address.map(|address| address.to_string()))
            .collect();
        let expected = [Some("10.90.1.12"), None, Some("10.90.1.11"), Some("10.90.1.13")];
        assert_eq!(found, expected.map(|address| address.map(str::to_owned)));
        assert_eq!(assign_addresses(&view, &addressed, None, 0).unwrap(), addressed);
    }

    #[test]
    fn free_addresses_are_left_to_others_as_long_as_there_are_enough() {
        let view = cluster().view;
        for (skipped, expected) in [(0, "10.90.1.11"), (2, "10.90.1.13"), (99, "10.90.1.14")] {
            let addressed = assign_addresses(&view, &spec(&[("private", None)]), None, skipped).unwrap();
            assert_eq!(addressed.nics[0].address, Some(expected.parse().unwrap()), "{skipped}");
        }
    }

    #[test]
    fn an_address_that_is_taken_outside_or_of_another_kind_is_refused() {
        let view = cluster().view;
        let table = [
            (vec![("private", Some("10.90.1.10"))], "which is already used by VM vm1"),
            (vec![("private", Some("10.90.2.10"))], "from 10.90.1.2 to 10.90.1.14"),
            (
                vec![("private", Some("10.90.1.11")); 2],
                "already used by another network card",
            ),
            (vec![("lan", Some("10.90.1.11"))], "network lan is not private"),
            (vec![("private", None); 5], "no free address in 10.90.1.0/28"),
        ];
        for (cards, why) in table {
            let error = assign_addresses(&view, &spec(&cards), None, 0).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
        let own = spec(&[("private", Some("10.90.1.10"))]);
        assert!(assign_addresses(&view, &own, Some(vm_id(1)), 0).is_ok());
    }

    #[test]
    fn a_card_changes_its_address_only_while_the_vm_is_off() {
        let had = spec(&[("private", Some("10.90.1.10")), ("lan", None)]);
        let cluster = Cluster::with_hosts(1).with_custom_vm(1, |fields| fields.nics = had.nics.clone());
        let running = cluster.with_placement(1, 1).with_vm_state(1, ObservedState::Running);
        let stopping = running.clone().with_power_off(1);
        let stopped = stopping.clone().with_vm_state(1, ObservedState::Stopped);
        let others = [
            (vec![("private", Some("10.90.1.11")), ("lan", None)], true),
            (vec![("lan", None), ("lan", None)], true),
            (
                vec![("private", Some("10.90.1.10")), ("private", Some("10.90.1.11"))],
                false,
            ),
            (vec![], false),
        ];
        for (cards, is_change) in others {
            for (cluster, is_off) in [(&running, false), (&stopping, false), (&stopped, true)] {
                let refused = check_address_change(&cluster.view.vms[&vm_id(1)], &spec(&cards));
                assert_eq!(refused.is_err(), is_change && !is_off, "{cards:?}: {refused:?}");
            }
        }
    }

    #[test]
    fn a_mac_address_belongs_to_one_vm() {
        let requested = spec(&[("lan", None)]);
        let view = cluster()
            .with_custom_vm(2, |fields| fields.nics.clone_from(&requested.nics))
            .view;
        assert!(assign_addresses(&view, &requested, Some(vm_id(2)), 0).is_ok());
        for other in [None, Some(vm_id(1))] {
            let refused = assign_addresses(&view, &requested, other, 0).unwrap_err().to_string();
            assert!(refused.contains("which is already used by VM vm2"), "{refused}");
        }
    }
}

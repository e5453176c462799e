//! Networks, and the VMs that use them.

use std::collections::BTreeSet;

use chainfire::kv::Txn;
use plasmavmc_store::{Entry, kv_key};
use plasmavmc_types::VmId;
use uuid::Uuid;

use super::*;
use crate::networks::{create as create_network, delete, list, update};
use crate::simulated::TxnFault;

fn lan(bridge: &str) -> api::Network {
    api::Network {
        name: "lan".to_owned(),
        bridge: bridge.to_owned(),
        ..Default::default()
    }
}

pub fn private(name: &str, subnet: &str) -> api::Network {
    api::Network {
        name: name.to_owned(),
        subnet: subnet.to_owned(),
        ..Default::default()
    }
}

/// A VM that is never started, with a card in this network.
pub fn plugged(name: &str, network: &str, address: &str) -> api::CreateVmRequest {
    api::CreateVmRequest {
        powered_off: true,
        nics: vec![api::Nic {
            name: "net0".to_owned(),
            network: Some(api::nic::Network::Named(network.to_owned())),
            address: address.to_owned(),
            ..Default::default()
        }],
        ..small(name)
    }
}

#[tokio::test(start_paused = true)]
async fn a_network_is_there_as_long_as_a_vm_names_it() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let backend = &cluster.backend;
    create_network(backend, lan("br0")).await.unwrap();
    create_network(backend, lan("br0")).await.unwrap();
    let other = create_network(backend, lan("br1")).await;
    check(other, Code::AlreadyExists, "NAME_TAKEN", "update it");
    let changed = |host: &str, bridge: &str| api::UpdateNetworkRequest {
        name: "lan".to_owned(),
        bridge: "br1".to_owned(),
        bridges: [(host.to_owned(), bridge.to_owned())].into(),
    };
    update(backend, changed("h1", "vmbr0")).await.unwrap();
    let misspelt = update(backend, changed("h11", "vmbr0")).await;
    check(
        misspelt,
        Code::InvalidArgument,
        "INVALID_ARGUMENT",
        "refers to a host that does not exist",
    );
    assert_eq!(update(backend, changed("h1", "")).await.unwrap().bridges.len(), 0);
    let networks = list(backend, false).await.unwrap().networks;
    assert_eq!((networks.len(), networks[0].bridge.as_str()), (1, "br1"));

    let misspelt = create::create(backend, plugged("web", "land", ""), patient()).await;
    let says = "refers to network 'land', which does not exist; available: lan";
    check(misspelt, Code::InvalidArgument, "INVALID_ARGUMENT", says);
    create::create(backend, plugged("web", "lan", ""), patient())
        .await
        .unwrap();
    let used = delete(backend, "lan").await;
    check(
        used,
        Code::FailedPrecondition,
        "NETWORK_IN_USE",
        "network lan is in use by VM web",
    );
    let none = api::UpdateVmRequest {
        id: "web".to_owned(),
        spec: Some(api::VmSpec::default()),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["nics".to_owned()],
        }),
        ..Default::default()
    };
    crate::vms::update::update(backend, none, patient()).await.unwrap();
    delete(backend, "lan").await.unwrap();
    check(
        delete(backend, "lan").await,
        Code::NotFound,
        "NETWORK_NOT_FOUND",
        "not found",
    );
}

#[tokio::test(start_paused = true)]
async fn private_networks_are_there_on_every_host_and_never_overlap() {
    let cluster = SimulatedCluster::with_hosts(2).await;
    let backend = &cluster.backend;
    let blue = create_network(backend, private("blue", "")).await.unwrap();
    assert_eq!((blue.subnet.as_str(), blue.hosts.len()), ("10.90.1.0/24", 2));
    assert_eq!(create_network(backend, private("blue", "")).await.unwrap(), blue);
    for overlapping in ["10.90.1.0/24", "10.90.0.0/16", "10.90.1.16/28"] {
        let refused = create_network(backend, private("red", overlapping)).await;
        check_fields(refused, &["subnet"]);
    }
    create_network(backend, private("red", "10.90.2.0/24")).await.unwrap();
    let bridged = api::UpdateNetworkRequest {
        name: "blue".to_owned(),
        bridge: "br0".to_owned(),
        ..Default::default()
    };
    check_fields(update(backend, bridged).await, &["bridge"]);

    // They race for the next number and the next subnet.
    let at_once = (0..4).map(|number| create_network(backend, private(&format!("net{number}"), "")));
    for made in futures::future::join_all(at_once).await {
        made.unwrap();
    }
    cluster.cache.read(|view| {
        let networks = view.networks.values().filter_map(|network| network.value.as_private());
        let (numbers, subnets): (BTreeSet<_>, BTreeSet<_>) =
            networks.map(|private| (private.number, private.subnet)).unzip();
        assert_eq!((numbers.len(), subnets.len()), (6, 6), "{numbers:?} {subnets:?}");
    });
}

#[tokio::test(start_paused = true)]
async fn a_vlan_is_one_network_only() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let backend = &cluster.backend;
    let vlan = |name: &str, vlan: u32| api::Network {
        name: name.to_owned(),
        vlan,
        ..Default::default()
    };
    let iot = create_network(backend, vlan("iot", 30)).await.unwrap();
    assert_eq!((iot.bridge.as_str(), iot.vlan), ("br0", 30));
    assert_eq!(create_network(backend, vlan("iot", 30)).await.unwrap(), iot);
    check_fields(create_network(backend, vlan("lamps", 30)).await, &["vlan"]);
    create_network(backend, vlan("lamps", 40)).await.unwrap();
    let moved = api::UpdateNetworkRequest {
        name: "iot".to_owned(),
        bridge: "br1".to_owned(),
        ..Default::default()
    };
    let moved = update(backend, moved).await.unwrap();
    assert_eq!((moved.bridge.as_str(), moved.vlan), ("br1", 30));
}

#[tokio::test(start_paused = true)]
async fn whoever_is_second_at_an_address_gets_another_one_unless_it_asked_for_that_one() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let backend = &cluster.backend;
    create_network(backend, private("blue", "")).await.unwrap();
    let taken_first = |address: &str| {
        let vm = VmId::from_uuid(Uuid::from_u128(7));
        let rival = Entry::Address(format!("blue/{address}").parse().unwrap(), vm);
        let put = Txn::put(kv_key(&rival.key()), rival.encode());
        cluster.link.inject_fault(TxnFault::PrecededBy(put));
    };
    taken_first("10.90.1.10");
    let vm = create::create(backend, plugged("web", "blue", ""), patient())
        .await
        .unwrap();
    assert_eq!(vm.spec.unwrap().nics[0].address, "10.90.1.11");
    taken_first("10.90.1.20");
    let refused = create::create(backend, plugged("db", "blue", "10.90.1.20"), patient()).await;
    check_fields(refused, &["nics[0].address"]);
}

#[tokio::test(start_paused = true)]
async fn many_vms_that_are_created_at_once_all_get_addresses() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let backend = &cluster.backend;
    create_network(backend, private("blue", "")).await.unwrap();
    let at_once = (0..50).map(|number| create::create(backend, plugged(&format!("vm{number}"), "blue", ""), patient()));
    for made in futures::future::join_all(at_once).await {
        made.unwrap();
    }
    cluster.cache.read(|view| assert_eq!(view.addresses.len(), 50));
}

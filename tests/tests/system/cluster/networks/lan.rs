//! A VM in the network of its hosts is reached like any other machine there, although the hosts have no bridge.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{ConnectRequest, HaPolicy, ListNetworksRequest, Nic, connect_request, nic};
use plasmavmc_tests::failover::{create_leased, until_failed_over};
use plasmavmc_tests::lab::cluster::{Client, NamespaceCluster, micro_request, until};

use super::bridge::{ip, reads};
use crate::cluster::failover::on_hosts;
use crate::cluster::{BOOT, SOON, done};

/// Waits until the network `lan` consists of these network cards.
async fn until_offered(client: &Client, cards: &BTreeMap<String, String>) -> Result<()> {
    until("the hosts to offer their network cards", SOON, async || {
        let listed = client.networks().list_networks(ListNetworksRequest::default()).await?;
        let mut networks = listed.into_inner().networks.into_iter();
        let lan = networks.find(|network| network.name == "lan").context("no lan")?;
        ensure!(lan.cards == *cards && lan.hosts.len() == cards.len(), "{lan:?}");
        anyhow::Ok(())
    })
    .await
}

/// Waits until a host has no link with this address: its network card accepts each address only once.
async fn until_free(cluster: &NamespaceCluster, host: usize, mac: &str) -> Result<()> {
    let link = format!("link add link eth0 name probe address {mac} type macvlan mode bridge");
    ip(cluster, host, &link)?;
    until("the link of the VM to go", SOON, async || {
        ip(cluster, host, "link set probe up")
    })
    .await?;
    ip(cluster, host, "link del probe").map(drop)
}

mod slow {
    use super::*;

    #[test]
    fn a_vm_on_the_network_card_of_its_host_is_reached_keeps_its_address_and_leaves_no_link() {
        on_hosts(3, |cluster, _| async move {
            // Without a default route, the third host does not know which card leads to the others.
            let outside = 2;
            for host in [0, 1] {
                ip(&cluster, host, "route add default via 10.77.0.1")?;
            }
            ip(&cluster, outside, "addr add 10.9.0.254/24 dev eth0")?;
            let client = cluster.client(outside)?;
            let cards = [0, 1].map(|host| (cluster.host_name(host), "eth0".to_owned()));
            until_offered(&client, &BTreeMap::from(cards)).await?;

            let mut request = micro_request("wired", "micro.ip=10.9.0.1/24 micro.do=serve:80")?;
            request.set_ha(HaPolicy::Auto);
            request.nics = vec![Nic {
                name: "net0".to_owned(),
                network: Some(nic::Network::Named("lan".to_owned())),
                ..Nic::default()
            }];
            let vm = create_leased(&client, request).await?;
            let host = cluster.host_index(&vm.host)?;
            let limit = ["vm", "update", "wired", "--set", "nics[net0].bandwidth_mb=10M"];
            let (is_done, said) = cluster
                .run_program(outside, &cluster.programs().cli, &limit, SOON)
                .await?;
            ensure!(is_done && said.contains("pending until the next start"), "{said}");
            let served = reads(&cluster, outside).await?;
            let request = ConnectRequest {
                id: vm.id.clone(),
                target: Some(connect_request::Target::Port(80)),
                data: Vec::new(),
                source: 0,
            };
            let refused = cluster.client(host)?.vms().connect(tokio_stream::iter([request])).await;
            let refused = refused.err().context("its host reaches it")?;
            ensure!(
                refused.message().contains(&format!("not from {}", vm.host)),
                "{refused}"
            );

            cluster.server(host).context("a server")?.kill();
            cluster.start_server(host, &[])?;
            cluster.until_formed(outside, 3).await?;
            ensure!(reads(&cluster, outside).await? == served, "the guest has booted again");

            cluster.lab()[host].power_cut()?;
            let moved = until_failed_over(&cluster, outside, &vm, SOON).await?;
            ensure!(reads(&cluster, outside).await? != served, "another boot says the same");

            let stop = client.stop_vm(&vm.id, false).await?;
            done(&client.until_operation_ends(&stop.id, BOOT).await?)?;
            client.until_vm_state(&vm.id, State::Stopped, SOON).await?;
            let nics = vm.spec.unwrap_or_default().nics;
            let mac = &nics.first().context("no card")?.mac;
            for host in [host, cluster.host_index(&moved.host)?] {
                until_free(&cluster, host, mac).await?;
            }
            Ok(())
        });
    }
}

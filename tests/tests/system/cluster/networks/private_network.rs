//! Guests in private networks reach their own network on all hosts, and no other one, and only under their own
//! addresses. Any server connects to them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::{ConnectRequest, CreateNetworkRequest, Network, connect_request};
use plasmavmc_tests::lab::cluster::{Client, micro_in_network, until};

use super::bridge::ip;
use crate::cluster::failover::on_hosts;
use crate::cluster::{BOOT, SOON};

/// Longer than a server tries to connect.
const ANSWERS: Duration = Duration::from_secs(20);
/// Asks the gateway of the network `private` for a sign of life.
const PING: &str = "ping -q -c 3 -W 1 10.90.1.1";

#[test]
fn guests_reach_their_private_network_on_all_hosts_and_no_other_one() {
    on_hosts(2, |cluster, _| async move {
        let client = cluster.client(0)?;
        let blue = Network {
            name: "blue".to_owned(),
            subnet: "10.90.2.0/24".to_owned(),
            ..Network::default()
        };
        let request = CreateNetworkRequest { network: Some(blue) };
        client.networks().create_network(request).await?;

        let (one, two) = ("10.90.1.20", "10.90.1.21");
        let request = micro_in_network("one", cluster.host_name(0), ("private", one), &asks(two))?;
        client.create_running(request).await?;
        let request = micro_in_network("two", cluster.host_name(1), ("private", two), &asks(one))?;
        client.create_running(request).await?;
        for asked in 0..2 {
            let client = cluster.client(asked)?;
            for (guest, other) in [("one", "two"), ("two", "one")] {
                until("a guest to hear the other one", BOOT, async || {
                    let boot = page(&client, other, "").await?;
                    let heard = page(&client, guest, "heard").await?;
                    ensure!(heard == boot, "{guest} has heard {heard:?}, and {other} says {boot:?}");
                    anyhow::Ok(())
                })
                .await?;
            }
        }

        // It is on the same host as the guest that it asks, so only rules keep them apart.
        let request = micro_in_network("stranger", cluster.host_name(0), ("blue", "10.90.2.20"), &asks(one))?;
        client.create_running(request).await?;
        until("the stranger to ask in vain", BOOT, async || {
            page(&client, "stranger", "asked").await
        })
        .await?;
        let heard = page(&client, "stranger", "heard").await.unwrap_or_default();
        ensure!(heard.is_empty(), "the stranger has heard {heard:?}");
        Ok(())
    });
}

#[test]
fn a_restarted_server_removes_networks_that_no_vm_on_its_host_needs_any_more() {
    on_hosts(1, |cluster, _| async move {
        cluster.server(0).context("a server")?.kill();
        // What a server leaves that ended before it noticed that the last VM had left.
        let state = cluster.server_dir(0).join("networks");
        std::fs::create_dir_all(&state)?;
        std::fs::write(state.join("rules.nft"), "")?;
        ip(&cluster, 0, "link add pn7 type bridge")?;
        cluster.start_server(0, &[])?;
        until("the network to be removed", SOON, async || {
            let left = ip(&cluster, 0, "-brief link show type bridge")?;
            ensure!(!left.contains("pn7"), "{left}");
            anyhow::Ok(())
        })
        .await
    });
}

/// Asks another guest for the id of its boot until it answers, and serves the answer as `heard`. If it asked in vain,
/// it serves `asked`.
fn asks(other: &str) -> String {
    format!(
        "until [ -s /srv/heard ]; do usleep 500000; \
         (echo GET / HTTP/1.0; echo) | nc -w 3 {other} 80 | tail -n 1 >/srv/heard; touch /srv/asked; done"
    )
}

/// Takes the MAC address of another guest, then its IP address, and then its own again. Serves as `reached-as` what it
/// was when it reached the gateway.
fn steals(own: &str, other: &str, mac: &str) -> String {
    let is = |address: &str| format!("ip address flush dev eth0; ip address add {address}/24 dev eth0");
    let reaches = format!("until {PING}; do usleep 500000; done");
    format!(
        "mkdir -p /srv; {reaches}; cat /sys/class/net/eth0/address >/own; \
         ip link set eth0 address {mac}; {PING} && echo mac >>/srv/reached-as; \
         ip link set eth0 address $(cat /own); {}; {PING} && echo ip >>/srv/reached-as; \
         {}; {reaches}; echo itself >>/srv/reached-as",
        is(other),
        is(own)
    )
}

/// Reads a page from a guest, through the server of this client.
async fn page(client: &Client, guest: &str, path: &str) -> Result<String> {
    let request = ConnectRequest {
        id: guest.to_owned(),
        target: Some(connect_request::Target::Port(80)),
        data: format!("GET /{path} HTTP/1.0\r\n\r\n").into_bytes(),
        source: 0,
    };
    let reads = async {
        let answer = client.vms().connect(tokio_stream::iter([request])).await?;
        let (mut pieces, mut text) = (answer.into_inner(), Vec::new());
        while let Some(piece) = pieces.message().await? {
            text.extend(piece.data);
        }
        anyhow::Ok(String::from_utf8(text)?)
    };
    let text = tokio::time::timeout(ANSWERS, reads).await.context("no answer")??;
    let (head, content) = text.split_once("\r\n\r\n").context("no page")?;
    ensure!(head.contains(" 200 "), "{guest} has no page {path:?}: {head}");
    Ok(content.to_owned())
}

mod slow {
    use super::*;

    #[test]
    fn a_guest_that_takes_the_addresses_of_another_one_is_cut_off_until_it_has_its_own_again() {
        on_hosts(1, |cluster, _| async move {
            let client = cluster.client(0)?;
            let (victim, thief) = ("10.90.1.20", "10.90.1.21");
            let request = micro_in_network("victim", cluster.host_name(0), ("private", victim), ":")?;
            let card = client
                .create_running(request)
                .await?
                .spec
                .unwrap_or_default()
                .nics
                .pop();
            let mac = card.context("the victim has no card")?.mac;
            let request = micro_in_network(
                "thief",
                cluster.host_name(0),
                ("private", thief),
                &steals(thief, victim, &mac),
            )?;
            client.create_running(request).await?;

            let boot = until("the victim to answer", BOOT, async || page(&client, "victim", "").await).await?;
            let reached_as = until("the thief to be itself again", BOOT, async || {
                let reached_as = page(&client, "thief", "reached-as").await?;
                ensure!(reached_as.ends_with("itself\n"), "{reached_as:?}");
                anyhow::Ok(reached_as)
            })
            .await?;
            ensure!(
                reached_as == "itself\n",
                "the thief has reached the gateway as {reached_as:?}"
            );
            ensure!(
                page(&client, "victim", "").await? == boot,
                "another guest answers as the victim"
            );
            Ok(())
        });
    }
}

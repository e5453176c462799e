//! A VM on bridges of its hosts keeps its taps if its server fails, and starts elsewhere only where the bridge is.
//! `lan.rs` and `tests/machine/bridges.rs` show that guests are reached.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::nic::Network;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{Affinity, Nic};
use plasmavmc_tests::failover::{create_leased, ha_vm_request, until_failed_over};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, bare_vm_request, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

use crate::cluster::failover::on_hosts;
use crate::cluster::{BOOT, SOON, done};

const GUEST: &str = "10.9.0.1:80";
const ANSWERS: Duration = Duration::from_secs(3);

pub fn ip(cluster: &NamespaceCluster, host: usize, command: &str) -> Result<String> {
    let run = || Command::new("ip").args(command.split(' ')).output();
    let output = cluster.lab()[host].run_in_netns(run)??;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ip {command}: {said}");
    Ok(String::from_utf8(output.stdout)?)
}

/// The numbers of the taps of a host. A tap that is made again gets another one, and its VM has lost it.
fn taps(cluster: &NamespaceCluster, host: usize) -> Result<Vec<String>> {
    let links = ip(cluster, host, "-oneline link")?;
    let numbers = links.lines().filter_map(|line| line.split_once(": pv"));
    Ok(numbers.map(|(number, _)| number.to_owned()).collect())
}

/// Reads what the guest serves to a host, as soon as it does: the id of its boot.
pub async fn reads(cluster: &NamespaceCluster, host: usize) -> Result<String> {
    let read = async || {
        let socket = cluster.lab()[host].run_in_netns(TcpSocket::new_v4)??;
        let mut stream = socket.connect(GUEST.parse()?).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        let (_, content) = answer.split_once("\r\n\r\n").context("no answer")?;
        Ok::<_, anyhow::Error>(content.to_owned())
    };
    until("the guest to serve", BOOT, async || {
        let answer = tokio::time::timeout(ANSWERS, read()).await;
        answer
            .context("no answer")
            .flatten()
            .map_err(|error| format!("{error:#}"))
    })
    .await
}

mod slow {
    use super::*;

    #[test]
    fn a_vm_on_a_bridge_waits_until_its_host_can_load_its_rules_and_says_so() {
        on_hosts(1, |cluster, _| async move {
            ip(&cluster, 0, "link add br0 up type bridge")?;
            // The server cannot write its rules.
            let obstacle = cluster.server_dir(0).join("networks/rules.nft");
            std::fs::create_dir_all(&obstacle)?;
            let client = cluster.client(0)?;
            let mut request = bare_vm_request("wired");
            request.nics = vec![Nic {
                name: "net0".to_owned(),
                network: Some(Network::Bridge("br0".to_owned())),
                ..Nic::default()
            }];
            let id = client.create_vm(request).await?.id;
            until("the VM to say why it waits", SOON, async || {
                let vm = client.get_vm(&id).await?;
                let shown = format!("{vm:?}");
                ensure!(vm.pid == 0 && shown.contains("firewall rules of card net0"), "{shown}");
                anyhow::Ok(())
            })
            .await?;
            std::fs::remove_dir(&obstacle)?;
            until("the VM to run", SOON, async || {
                let vm = client.get_vm(&id).await?;
                ensure!(vm.state() == State::Running, "{vm:?}");
                anyhow::Ok(())
            })
            .await
        });
    }

    #[test]
    fn a_vm_on_a_bridge_keeps_its_taps_and_starts_elsewhere_only_where_the_bridge_is() {
        on_hosts(3, |cluster, _| async move {
            let without = 2;
            for host in [0, 1] {
                for command in ["link add br0 type bridge", "link set br0 up"] {
                    ip(&cluster, host, command)?;
                }
            }
            let client = cluster.client(without)?;
            let mut request = ha_vm_request("wired");
            request.affinity = Some(Affinity {
                prefer_hosts: vec![cluster.host_name(without)],
                ..Affinity::default()
            });
            let nic = |name: &str, network| Nic {
                name: name.to_owned(),
                network: Some(network),
                ..Nic::default()
            };
            request.nics = vec![
                nic("net0", Network::Bridge("br0".to_owned())),
                // Every cluster has this network, on br0.
                nic("net1", Network::Named("lan".to_owned())),
            ];
            let vm = create_leased(&client, request).await?;
            let host = cluster.host_index(&vm.host)?;
            let first = taps(&cluster, host)?;
            ensure!(first.len() == 2, "{}", ip(&cluster, host, "link")?);

            cluster.server(host).context("a server")?.kill();
            cluster.start_server(host, &[])?;
            cluster.until_formed(without, 3).await?;
            ensure!(taps(&cluster, host)? == first, "{}", ip(&cluster, host, "link")?);
            let still = client.get_vm(&vm.id).await?;
            ensure!(still.pid == vm.pid, "{still:?}");

            cluster.lab()[host].power_cut()?;
            let moved = until_failed_over(&cluster, without, &vm, SOON).await?;
            let other = cluster.host_index(&moved.host)?;
            ensure!(other != without, "{moved:?}");
            ensure!(taps(&cluster, other)?.len() == 2, "{}", ip(&cluster, other, "link")?);

            done(&client.stop_vm(&vm.id, true).await?)?;
            for host in [host, other] {
                until("the taps to go", SOON, async || match taps(&cluster, host) {
                    Ok(left) if left.is_empty() => Ok(()),
                    left => Err(format!("{left:?}")),
                })
                .await?;
            }
            Ok(())
        });
    }
}

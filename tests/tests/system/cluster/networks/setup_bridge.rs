//! `plasmavmc-server setup-bridge` never loses the host: its connections stay, or the old network comes back by itself.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, until};
use plasmavmc_tests::lab::hosts::Program;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::bridge::ip;
use crate::cluster::SOON;
use crate::cluster::failover::on_hosts;

/// The switch of the lab has this address. Nobody has the other one.
const GATEWAY: &str = "10.77.0.1";
const SILENT: &str = "10.77.0.99";
const BEFORE: &str = "auto eth0\niface eth0 inet dhcp\n";

/// Gives the command its own /etc, in which ifupdown sets up eth0, and hides the network services of this machine.
const OWN_FILES: &str = r#"
set -e
if [[ ! -e $0 ]]; then
    cp -a /etc "$0"
    rm -rf "$0/network"
    mkdir "$0/network"
    printf 'auto eth0\niface eth0 inet dhcp\n' >"$0/network/interfaces"
fi
mount --bind "$0" /etc
for services in /run/systemd /run/NetworkManager; do
    [[ ! -d $services ]] || mount -t tmpfs none "$services"
done
exec "$@"
"#;

/// Arguments of `unshare` for a command of the server's program on this host.
fn arguments(cluster: &NamespaceCluster, host: usize, command: &str) -> Vec<String> {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let etc = text(&cluster.lab()[host].disk().join("etc"));
    let (server, dir) = (text(&cluster.programs().server), text(&cluster.server_dir(host)));
    let own = ["--mount", "bash", "-c", OWN_FILES, &etc];
    let api = cluster.api_address(host);
    let told = [server.as_str(), "--dir", &dir, "--listen", &api, command];
    own.iter().chain(&told).map(|word| (*word).to_owned()).collect()
}

async fn runs(cluster: &NamespaceCluster, host: usize, command: &str) -> Result<(bool, String)> {
    let arguments = arguments(cluster, host, command);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    cluster.run_program(host, Path::new("unshare"), &arguments, SOON).await
}

/// The addresses and routes of a host.
fn network(cluster: &NamespaceCluster, host: usize) -> Result<String> {
    Ok(ip(cluster, host, "-brief address")? + &ip(cluster, host, "route")?)
}

/// The file from which the host sets up its network at boot.
fn interfaces(cluster: &NamespaceCluster, host: usize) -> Result<String> {
    let file = cluster.lab()[host].disk_from_outside().join("etc/network/interfaces");
    std::fs::read_to_string(&file).with_context(|| file.display().to_string())
}

/// A connection between a host and a machine that is not in the cluster.
struct Connection {
    host: TcpStream,
    other: TcpStream,
}

impl Connection {
    async fn open(cluster: &NamespaceCluster, host: usize) -> Result<Self> {
        let listener = TcpListener::bind((GATEWAY, 0)).await?;
        let socket = cluster.lab()[host].run_in_netns(TcpSocket::new_v4)??;
        let (host, (other, _)) = tokio::try_join!(socket.connect(listener.local_addr()?), listener.accept())?;
        Ok(Self { host, other })
    }

    async fn check(&mut self) -> Result<()> {
        let exchange = async {
            let mut byte = [0];
            self.host.write_all(b"?").await?;
            self.other.read_exact(&mut byte).await?;
            self.other.write_all(b"!").await?;
            self.host.read_exact(&mut byte).await
        };
        let done = tokio::time::timeout(SOON, exchange).await;
        done.context("the connection is dead")??;
        Ok(())
    }
}

#[test]
fn a_host_gets_a_bridge_and_gives_it_back_and_its_connections_stay() {
    on_hosts(3, |cluster, _| async move {
        let host = 1;
        ip(&cluster, host, &format!("route add default via {GATEWAY}"))?;
        let before = network(&cluster, host)?;
        let mut connection = Connection::open(&cluster, host).await?;

        let (is_done, said) = runs(&cluster, host, "setup-bridge").await?;
        ensure!(is_done && said.contains("added eth0 to bridge br0"), "{said}");
        connection.check().await?;
        let ports = ip(&cluster, host, "-brief link show master br0")?;
        ensure!(ports.starts_with("eth0"), "{ports}");
        let stored = interfaces(&cluster, host)?;
        ensure!(stored.starts_with("auto br0\niface br0 inet dhcp\n"), "{stored}");
        cluster.until_formed(0, 3).await?;

        let (is_done, said) = runs(&cluster, host, "remove-bridge").await?;
        ensure!(is_done && said.contains("restored the addresses of eth0"), "{said}");
        connection.check().await?;
        let (after, stored) = (network(&cluster, host)?, interfaces(&cluster, host)?);
        ensure!(after == before && stored == BEFORE, "{before}{after}{stored}");
        Ok(())
    });
}

#[test]
fn without_contact_the_old_network_comes_back_also_if_the_command_is_killed() {
    let cluster = NamespaceCluster::build(1).unwrap();
    let outcome = cluster.run(async || {
        ip(&cluster, 0, &format!("route add default via {SILENT}"))?;
        let before = network(&cluster, 0)?;
        let mut connection = Connection::open(&cluster, 0).await?;

        // A card that is used like this is refused by the kernel, not by us.
        ip(&cluster, 0, "link add link eth0 name vm type macvtap mode bridge")?;
        let (is_done, said) = runs(&cluster, 0, "setup-bridge").await?;
        ensure!(
            !is_done && said.contains("cannot add eth0 to a bridge while VMs on this host use it directly"),
            "{said}"
        );
        ip(&cluster, 0, "link del vm")?;

        let (is_done, said) = runs(&cluster, 0, "setup-bridge").await?;
        ensure!(
            !is_done && said.contains("the gateway 10.77.0.99 did not respond"),
            "{said}"
        );
        let after = network(&cluster, 0)?;
        ensure!(after == before, "{before}{after}");
        connection.check().await?;

        let program = Program::new("unshare").args(arguments(&cluster, 0, "setup-bridge"));
        let process = cluster.lab()[0].spawn(&program)?;
        until("the bridge", SOON, async || ip(&cluster, 0, "link show br0")).await?;
        process.kill();
        until("the old network", SOON, async || match network(&cluster, 0) {
            Ok(after) if after == before => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await?;
        connection.check().await?;
        let stored = interfaces(&cluster, 0)?;
        ensure!(stored == BEFORE, "{stored}");
        Ok(())
    });
    outcome.unwrap();
}

//! Exposed ports lead to a guest from every host, wherever it runs.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::{CreateVmRequest, ExposedPort, HaPolicy, Nic, UpdateVmRequest, VmSpec, nic};
use plasmavmc_tests::failover::{create_leased_on, leader, until_failed_over};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, bare_vm_request, micro_in_network, until, with_cluster};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster::failover::on_hosts;
use crate::cluster::{BOOT, SOON};

const PORT: u16 = 8080;
/// Longer than a server tries to connect to a guest.
const ANSWERS: Duration = Duration::from_secs(20);

fn exposed() -> Vec<ExposedPort> {
    vec![ExposedPort {
        port: PORT.into(),
        guest_port: 80,
        udp: false,
    }]
}

/// Reads the first page of the guest through each of these hosts.
async fn until_reached(cluster: &NamespaceCluster, hosts: &[usize]) -> Result<()> {
    for host in hosts {
        let address = SocketAddr::from((cluster.lab()[*host].ipv4(), PORT));
        until("the guest to answer", BOOT, async || page(address).await).await?;
    }
    Ok(())
}

async fn page(address: SocketAddr) -> Result<()> {
    let reads = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        anyhow::Ok(answer)
    };
    let answer = tokio::time::timeout(ANSWERS, reads).await.context("no answer")??;
    ensure!(answer.contains(" 200 "), "{address} says {answer:?}");
    Ok(())
}

#[test]
fn a_port_that_something_else_on_the_host_has_is_a_warning_until_root_releases_it() {
    with_cluster(1, |cluster| async move {
        let client = cluster.client(0)?;
        let node = cluster.nodes().first().context("a node")?;
        let (host, _) = node.api.rsplit_once(':').context("an address without a port")?;
        let address = format!("{host}:{PORT}");
        let other = std::net::TcpListener::bind(&address)?;
        let card = Nic {
            name: "net0".to_owned(),
            network: Some(nic::Network::Named("private".to_owned())),
            ..Nic::default()
        };
        let request = CreateVmRequest {
            powered_off: true,
            nics: vec![card],
            exposed_ports: exposed(),
            ..bare_vm_request("web")
        };
        client.create_vm(request).await?;
        let warning = async || {
            let hosts = client.list_hosts().await?;
            let mut warnings = hosts.iter().flat_map(|host| &host.warnings);
            let found = warnings.find(|warning| warning.starts_with("cannot forward port 8080 to VM web"));
            anyhow::Ok(found.cloned())
        };
        let text = until("the host to warn", SOON, async || {
            warning().await?.context("no warning")
        })
        .await?;
        drop(other);
        let (_, file) = text.rsplit_once("remove ").context("the warning names no file")?;
        std::fs::remove_file(file)?;
        until("the port to open", SOON, async || TcpStream::connect(&address).await).await?;
        until("the warning to end", SOON, async || {
            ensure!(warning().await?.is_none(), "it still warns");
            anyhow::Ok(())
        })
        .await
    });
}

mod slow {
    use super::*;

    #[test]
    fn an_exposed_port_leads_to_its_guest_from_every_host_also_after_a_failover() {
        on_hosts(3, |cluster, _| async move {
            let leads = leader(&cluster, 0).await?;
            let (victim, others) = ((leads + 1) % 3, [leads, (leads + 2) % 3]);
            let mut request = CreateVmRequest {
                affinity: None,
                exposed_ports: exposed(),
                ..micro_in_network("web", cluster.host_name(victim), ("private", "10.90.1.20"), ":")?
            };
            request.set_ha(HaPolicy::Auto);
            let vm = create_leased_on(&cluster, victim, request).await?;
            until_reached(&cluster, &[0, 1, 2]).await?;

            cluster.lab()[victim].power_cut()?;
            until_failed_over(&cluster, leads, &vm, SOON).await?;
            until_reached(&cluster, &others).await?;

            let request = UpdateVmRequest {
                id: vm.id,
                spec: Some(VmSpec::default()),
                update_mask: Some(prost_types::FieldMask {
                    paths: vec!["exposed_ports".to_owned()],
                }),
                ..UpdateVmRequest::default()
            };
            cluster.client(leads)?.vms().update_vm(request).await?;
            let address = SocketAddr::from((cluster.lab()[leads].ipv4(), PORT));
            until("the port to close", SOON, async || {
                let connected = TcpStream::connect(address).await;
                ensure!(connected.is_err(), "{address} accepts connections");
                anyhow::Ok(())
            })
            .await
        });
    }
}

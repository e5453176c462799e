//! The key of the cluster is replaced while a VM runs and clients write, also if a server dies meanwhile.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_identity::Authority;
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{ClusterStatusRequest, CreateVmRequest, RotateAuthorityRequest};
use plasmavmc_proto::node::ListeningRequest;
use plasmavmc_proto::node::node_client::NodeClient;
use plasmavmc_tests::lab::cluster::access::{channel, tls_with_client_cert};
use plasmavmc_tests::lab::cluster::{Client, LoopbackCluster, Node, bare_vm_request, until, with_cluster};
use plasmavmc_types::HostId;
use tonic::Status;
use tonic::transport::Channel;
use uuid::Uuid;

use crate::cluster::{SOON, only_qemu};

/// A replacement waits for hosts that do not answer, and is repeated.
const REPLACED_TIMEOUT: Duration = Duration::from_secs(90);

fn authority_of(node: &Node) -> Result<Authority> {
    Authority::load(&node.dir().join("tls"))?.context("the host has no authority")
}

/// Connections to the ports for clients and for hosts, with a certificate of this authority.
fn connected(authority: &Authority, node: &Node) -> Result<(ClusterServiceClient<Channel>, NodeClient<Channel>)> {
    let tls = tls_with_client_cert(
        authority_of(node)?.fingerprint(),
        authority,
        HostId::from_uuid(Uuid::nil()),
    )?;
    let (host, _) = node.api.rsplit_once(':').context("an address without a port")?;
    let clients = ClusterServiceClient::new(channel(&node.api, Some(Arc::clone(&tls)))?);
    let members = NodeClient::new(channel(&format!("{host}:50052"), Some(tls))?);
    Ok((clients, members))
}

/// Which of the two ports serve somebody with a certificate of this authority.
async fn served(authority: &Authority, node: &Node) -> Result<[bool; 2]> {
    let (mut clients, mut members) = connected(authority, node)?;
    let by_clients = clients.status(ClusterStatusRequest {}).await;
    let by_members = members.listening(ListeningRequest {}).await;
    Ok([by_clients.is_ok(), by_members.is_ok()])
}

async fn replace(client: &Client) -> Result<(), Status> {
    client
        .cluster()
        .rotate_authority(RotateAuthorityRequest { stolen: false })
        .await
        .map(drop)
}

/// Waits until all servers refuse the old authority, and checks that they serve the new one.
async fn only_the_new_one_is_served(cluster: &LoopbackCluster, old: &Authority) -> Result<()> {
    for node in cluster.nodes() {
        until("the old key to be refused", SOON, async || {
            match served(old, node).await.map_err(|error| error.to_string())? {
                [false, false] => Ok(()),
                served => Err(format!("{} serves {served:?}", node.name)),
            }
        })
        .await?;
        let new = authority_of(node)?;
        ensure!(new.fingerprint() != old.fingerprint(), "{} has the old key", node.name);
        ensure!(served(&new, node).await? == [true, true], "{} serves nobody", node.name);
    }
    cluster.until_all_formed().await
}

/// Creates VMs one after the other, and repeats what was interrupted, as the command line does.
async fn write(client: &Client) -> Result<()> {
    for number in 0..20 {
        let request = CreateVmRequest {
            request_id: Uuid::new_v4().to_string(),
            powered_off: true,
            ..bare_vm_request(&format!("meanwhile-{number}"))
        };
        until("a VM to be created", SOON, async || {
            client
                .create_vm(request.clone())
                .await
                .map_err(|status| status.to_string())
        })
        .await?;
    }
    Ok(())
}

#[test]
fn a_new_key_interrupts_no_vm_and_no_client_and_the_old_one_opens_nothing() {
    with_cluster(3, |cluster| async move {
        let (client, other) = (cluster.client(0)?, cluster.client(1)?);
        let vm = client.create_running(bare_vm_request("stays")).await?;
        let pid = only_qemu(&cluster, &vm)?;
        let first = cluster.nodes().first().context("a node")?;
        let old = authority_of(first)?;
        let (mut clients, mut members) = connected(&old, first)?;
        clients.status(ClusterStatusRequest {}).await?;
        members.listening(ListeningRequest {}).await?;

        let (replaced, written) = tokio::join!(replace(&client), write(&other));
        replaced?;
        written?;
        only_the_new_one_is_served(&cluster, &old).await?;
        let still_open = [
            clients.status(ClusterStatusRequest {}).await.is_ok(),
            members.listening(ListeningRequest {}).await.is_ok(),
        ];
        ensure!(
            still_open == [false, false],
            "connections of before stay open: {still_open:?}"
        );
        other.until_vm_state(&vm.id, State::Running, SOON).await?;
        ensure!(only_qemu(&cluster, &vm)? == pid, "the VM was started again");
        Ok(())
    });
}

mod slow {
    use plasmavmc_tests::lab::cluster::NamespaceCluster;
    use plasmavmc_tests::snapshots::run_script;

    use super::*;
    use crate::cluster::snapshots::with;

    #[test]
    fn both_commands_for_a_theft_end_the_token_of_a_thief() {
        with(NamespaceCluster::build(3), async |cluster| {
            cluster.lab()[2].power_cut()?;
            let script = r#"
                ask() { curl -qfsSk --noproxy '*' -H "authorization: Bearer $token" "https://$PLASMAVMC_SERVER/api/v1/whoami"; }
                steal() { token=$(plasmavmc user token create thief $1 --quiet); soon says thief ask; }
                soon plasmavmc user add thief --role admin
                steal first; soon plasmavmc cluster remove h3 --stolen --yes
                SOON_S=20; soon refuses 'error: 401' ask
                steal second; plasmavmc cluster rotate-ca --stolen --yes
                soon refuses 'error: 401' ask"#;
            run_script(cluster, 0, script).await.map(drop)
        });
    }

    #[test]
    fn a_server_that_dies_during_a_replacement_takes_part_when_it_is_back() {
        with_cluster(3, |cluster| async move {
            let client = cluster.client(0)?;
            let victim = cluster.nodes().last().context("a node")?;
            let old = authority_of(victim)?;
            let killed = async {
                let keys = victim.dir().join("tls");
                let begun = until("the new key to arrive", SOON, async || {
                    let has_begun = keys.join("next").exists() || keys.join("old").exists();
                    let is_new = authority_of(victim).is_ok_and(|now| now.fingerprint() != old.fingerprint());
                    if has_begun || is_new { Ok(()) } else { Err("not yet") }
                });
                begun.await?;
                victim.kill();
                anyhow::Ok(())
            };
            // It may have been complete before the kill.
            let (_, killed) = tokio::join!(replace(&client), killed);
            killed?;
            until(
                "the missing host to be named",
                REPLACED_TIMEOUT,
                async || match replace(&client).await {
                    Err(status) if status.message().contains(&victim.name) => Ok(()),
                    other => Err(format!("{other:?}")),
                },
            )
            .await?;

            cluster.restart_node(victim, &[])?;
            cluster.until_all_formed().await?;
            until("the key to be replaced", REPLACED_TIMEOUT, async || {
                replace(&client).await.map_err(|status| status.to_string())
            })
            .await?;
            only_the_new_one_is_served(&cluster, &old).await
        });
    }
}

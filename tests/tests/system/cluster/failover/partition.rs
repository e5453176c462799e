//! Hosts are cut off from each other: no VM is killed, the reported states are true, and everything recovers by itself.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_tests::lab::cluster::{Client, NamespaceCluster, bare_vm_request, report_elapsed, until};
use tonic::Code;

use crate::cluster::{SOON, done};

async fn cut_off_and_back(cluster: &NamespaceCluster) -> Result<()> {
    let asked = cluster.client(0)?;
    let mut request = bare_vm_request("islander");
    // The VM may be on a follower or the leader. The host that runs it is the one that is cut off.
    request.affinity = None;
    let vm = asked.create_running(request).await?;
    let island = cluster.host_index(&vm.host)?;
    let mainland: Vec<usize> = (0..3).filter(|host| *host != island).collect();
    let before = cluster.qemus(island);
    ensure!(before.len() == 1, "{before:?}");

    let cut = Instant::now();
    cluster.lab().partition(&[&[island], &mainland])?;
    let first = cluster.client(*mainland.first().context("two")?)?;
    until("the mainland to serve", SOON, async || first.get_vm(&vm.id).await).await?;
    let unknown = first.until_vm_state(&vm.id, State::Unknown, SOON).await?;
    report_elapsed("the VM of a host that is cut off is told as unknown", cut);
    ensure!(unknown.heartbeat_age_ms > 0, "{unknown:?}");
    let other = running_despite(&first).await?;
    ensure!(other.host != vm.host, "placed on the host that is cut off: {other:?}");

    let lonely = cluster.client_with_timeout(island, Duration::from_secs(5))?;
    let refused = lonely.create_vm(bare_vm_request("on-the-island")).await;
    let codes = [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled];
    ensure!(
        refused.as_ref().is_err_and(|status| codes.contains(&status.code())),
        "{refused:?}"
    );
    ensure!(cluster.qemus(island) == before, "its VM was touched");

    let healed = Instant::now();
    cluster.lab().heal_network()?;
    let back = first.until_vm_state(&vm.id, State::Running, SOON).await?;
    report_elapsed("it is known again after the network is mended", healed);
    ensure!(back.pid == vm.pid && cluster.qemus(island) == before, "{back:?}");
    for host in 0..3 {
        cluster.until_formed(host, 3).await?;
    }
    for id in [&vm.id, &other.id] {
        done(&cluster.client(island)?.delete_vm(id, true).await?)?;
    }
    Ok(())
}

/// A call during an election may be refused.
async fn running_despite(client: &Client) -> Result<plasmavmc_proto::api::Vm> {
    let mut request = bare_vm_request("mainlander");
    request.request_id = "mainlander".to_owned();
    let created = until("a VM on the mainland", SOON, async || {
        client.create_vm(request.clone()).await
    })
    .await?;
    client.until_vm_state(&created.id, State::Running, SOON).await
}

mod slow {
    use super::*;

    #[test]
    fn a_host_that_is_cut_off_keeps_its_vms_and_comes_back() {
        let cluster = NamespaceCluster::build(3).unwrap();
        let outcome = cluster.run(async || {
            cluster.form().await?;
            cut_off_and_back(&cluster).await
        });
        if let Err(error) = outcome {
            panic!("{error:?}");
        }
    }
}

//! The majority is lost permanently, and the cluster continues with the data of one member.

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{Vm, host};
use plasmavmc_tests::failover::{create_leased, ha_vm_request};
use plasmavmc_tests::lab::cluster::{LoopbackCluster, Node, until, with_cluster};

use super::{SOON, only_qemu};

const ACCEPT: &str = "--i-accept-that-what-only-the-lost-members-knew-is-lost";
/// Incarnations of a recovered cluster are higher than this.
const RECOVERED: u64 = 1 << 32;

/// A leased VM on one host.
async fn vm_on(cluster: &LoopbackCluster, node: &Node, name: &str) -> Result<Vm> {
    let client = node.client()?;
    for other in cluster.other_nodes(node) {
        client.drain_host(&other.name).await?;
    }
    let vm = create_leased(&client, ha_vm_request(name)).await?;
    for other in cluster.other_nodes(node) {
        client.activate_host(&other.name).await?;
    }
    ensure!(vm.host == node.name, "{vm:?}");
    Ok(vm)
}

fn refused(cluster: &LoopbackCluster, node: &Node, more: &[&str], why: &str) -> Result<()> {
    let (is_done, said) = node.recover(cluster.programs(), more)?;
    ensure!(!is_done && said.contains(why), "{said}");
    Ok(())
}

/// Simulates a power cut of one node: kills its server and its QEMUs.
fn switch_off(cluster: &LoopbackCluster, node: &Node) -> Result<()> {
    node.kill();
    for pid in cluster.sandbox().qemus(node.dir()) {
        rustix::process::kill_process(pid, rustix::process::Signal::KILL)?;
    }
    Ok(())
}

#[test]
fn one_member_goes_on_when_the_others_are_lost_for_good() {
    with_cluster(3, |cluster| async move {
        let [left, lost, back] = cluster.nodes() else {
            anyhow::bail!("not three");
        };
        let client = left.client()?;
        let kept = vm_on(&cluster, left, "kept").await?;
        let stranded = vm_on(&cluster, lost, "stranded").await?;
        let before = client.status().await?.cluster_id;

        refused(&cluster, left, &[ACCEPT], "in use by another server")?;
        left.stop()?;
        refused(&cluster, left, &[ACCEPT], "refused: 2 of the 3 voters responded")?;
        switch_off(&cluster, lost)?;
        refused(&cluster, left, &[ACCEPT], "refused: 1 of the 3 voters responded")?;
        switch_off(&cluster, back)?;
        refused(&cluster, left, &[], "nothing was changed")?;
        let (is_done, said) = left.recover(cluster.programs(), &[ACCEPT])?;
        ensure!(is_done && said.contains("plasmavmc cluster remove h2 --dead"), "{said}");

        goes_on_anew(&cluster, left, &before, &kept).await?;
        nobody_comes_back_as_he_was(&cluster, left, back, &before).await?;
        confirmed_off_it_moves(&cluster, left, lost, &stranded).await
    });
}

/// One member forms a new cluster, and the VMs that it knew to run on it run there again.
async fn goes_on_anew(cluster: &LoopbackCluster, left: &Node, before: &str, kept: &Vm) -> Result<()> {
    cluster.restart_node(left, &[])?;
    let client = cluster.until_serving(left).await?;
    let status = client.status().await?;
    ensure!(status.cluster_id != before && status.members.len() == 1, "{status:?}");
    let after = client.create_vm(ha_vm_request("after")).await?;
    let after = client.until_vm_state(&after.id, State::Running, SOON).await?;
    ensure!(after.incarnation > RECOVERED, "{after:?}");
    // It was leased. The lost members may have started it elsewhere, so it is restarted here.
    let what = "what ran here to run anew";
    let is_anew = |vm: &Vm| vm.state() == State::Running && vm.incarnation > RECOVERED;
    let kept = client.until_vm(&kept.id, what, SOON, is_anew).await?;
    only_qemu(cluster, &kept)?;
    Ok(())
}

/// A member that returns with its old data does not belong to the recovered cluster.
async fn nobody_comes_back_as_he_was(cluster: &LoopbackCluster, left: &Node, back: &Node, before: &str) -> Result<()> {
    cluster.restart_node(back, &[])?;
    let old = back.client()?;
    until("the old member to be there, without a quorum", SOON, async || {
        let status = old.status().await.map_err(|status| status.to_string())?;
        if status.cluster_id == before && !status.has_quorum {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await?;
    let status = left.client()?.status().await?;
    ensure!(status.has_quorum && status.members.len() == 1, "{status:?}");
    back.kill();
    Ok(())
}

/// The VMs of the lost host stay assigned to it until an operator confirms that the host is off.
async fn confirmed_off_it_moves(cluster: &LoopbackCluster, left: &Node, lost: &Node, stranded: &Vm) -> Result<()> {
    let client = left.client()?;
    cluster
        .until_host_state(&client, &lost.name, host::State::Fenced, SOON)
        .await?;
    let seen = client.get_vm(&stranded.id).await?;
    ensure!(
        seen.state() == State::Unknown && seen.host == lost.name && seen.reason.contains("during cluster recovery"),
        "{seen:?}"
    );
    ensure!(seen.incarnation == stranded.incarnation, "{seen:?}");
    client.remove_dead_host(&lost.name).await?;
    let moved = client.until_vm_state(&stranded.id, State::Running, SOON).await?;
    ensure!(moved.host == left.name && moved.incarnation > RECOVERED, "{moved:?}");
    only_qemu(cluster, &moved)?;
    Ok(())
}

mod slow {
    use super::*;

    /// All members are lost with their stores. The cluster continues from a backup; later changes are lost.
    #[test]
    fn a_backup_goes_on_when_every_member_is_lost() {
        with_cluster(3, |cluster| async move {
            let [left, lost, other] = cluster.nodes() else {
                anyhow::bail!("not three");
            };
            let client = left.client()?;
            let kept = vm_on(&cluster, left, "kept").await?;
            let stranded = vm_on(&cluster, lost, "stranded").await?;
            let before = client.status().await?.cluster_id;
            let file = cluster.sandbox().directory().join("store.backup");
            left.back_up(cluster.programs(), &file)?;
            let later = vm_on(&cluster, left, "later").await?;
            for node in [left, lost, other] {
                switch_off(&cluster, node)?;
            }
            let backup = ["--backup", file.to_str().context("a plain path")?];
            refused(&cluster, left, &backup, "already contains a store")?;
            std::fs::remove_dir_all(left.dir().join("chainfire"))?;
            refused(&cluster, left, &backup, "nothing was changed")?;
            let spoilt = cluster.sandbox().directory().join("spoilt.backup");
            let mut bytes = std::fs::read(&file)?;
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(&spoilt, bytes)?;
            let from_spoilt = ["--backup", spoilt.to_str().context("a plain path")?, ACCEPT];
            refused(&cluster, left, &from_spoilt, "spoilt.backup")?;
            // As if an upgrade had been finished after the backup.
            std::fs::write(left.dir().join("feature-level"), "99")?;
            let (is_done, said) = left.recover(cluster.programs(), &[backup[0], backup[1], ACCEPT])?;
            ensure!(is_done && said.contains("plasmavmc cluster remove h2 --dead"), "{said}");
            goes_on_anew(&cluster, left, &before, &kept).await?;
            let gone = client.get_vm(&later.id).await.unwrap_err();
            ensure!(gone.code() == tonic::Code::NotFound, "{gone:?}");
            confirmed_off_it_moves(&cluster, left, lost, &stranded).await
        });
    }
}

//! The store of one member stands still, mostly because its disk hangs, while its server goes on answering.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::failure_tolerance::Verdict;
use plasmavmc_tests::failover::{leader, with_watched_cluster};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, report_elapsed, until};

use super::vm_on;
use crate::cluster::SOON;

/// Writes to the store of a host do not end until this is dropped.
pub struct HungStore(PathBuf);

impl HungStore {
    pub fn on(cluster: &NamespaceCluster, host: usize) -> Result<Self> {
        let hung = Self(cluster.lab()[host].volatile_from_outside().context("the host is off")?);
        ensure!(Command::new("fsfreeze").arg("-f").arg(&hung.0).status()?.success());
        Ok(hung)
    }
}

impl Drop for HungStore {
    fn drop(&mut self) {
        drop(Command::new("fsfreeze").arg("-u").arg(&self.0).status());
    }
}

/// An idle store touches its disk only twice a minute. This write may never end.
pub fn begin_write(cluster: &NamespaceCluster, through: usize) -> Result<()> {
    let client = cluster.client(through)?;
    tokio::spawn(async move { client.create_invitation(1).await });
    Ok(())
}

/// A write waits meanwhile, because an idle store does not touch its disk.
pub fn stall(cluster: &NamespaceCluster, hosts: &[usize]) -> Result<Vec<HungStore>> {
    let hung = hosts.iter().map(|host| HungStore::on(cluster, *host));
    let hung = hung.collect::<Result<_>>()?;
    begin_write(cluster, hosts[0])?;
    Ok(hung)
}

pub fn give_stores_own_disks(cluster: &NamespaceCluster) -> Result<()> {
    for (index, host) in cluster.lab().hosts().iter().enumerate() {
        host.make_volatile(&cluster.server_dir(index).join("chainfire"), 2 << 30)?;
    }
    Ok(())
}

/// Three members, each with its store on a file system of its own. The last one joins with these arguments.
pub fn on_three_members<F: Future<Output = Result<()>>>(
    last: &[&str],
    test: impl FnOnce(Arc<NamespaceCluster>) -> F + Send,
) {
    let build = || {
        let cluster = NamespaceCluster::build(3)?;
        give_stores_own_disks(&cluster)?;
        Ok(cluster)
    };
    with_watched_cluster(build(), last, |cluster, _| test(cluster));
}

const DISK_HANGS: &str = "the disk of its state directory hangs";

/// Waits until the status on a host has a problem that begins like this.
async fn until_problem(cluster: &NamespaceCluster, asked: usize, beginning: &str) -> Result<()> {
    let client = cluster.client(asked)?;
    until("the status to name the cause", 3 * SOON, async || {
        let problems = client.status().await?.problems;
        let is_named = problems.iter().any(|problem| problem.text.starts_with(beginning));
        ensure!(is_named, "{problems:?}");
        Ok(())
    })
    .await
}

async fn until_tolerance(cluster: &NamespaceCluster, verdict: Verdict) -> Result<()> {
    let client = cluster.client(0)?;
    until("the failure tolerance to change", 3 * SOON, async || {
        let tolerance = client.status().await?.tolerance.unwrap_or_default();
        ensure!(tolerance.verdict() == verdict, "{tolerance:?}");
        Ok(())
    })
    .await
}

#[test]
fn a_leader_gives_way_and_says_why() {
    on_three_members(&[], |cluster| async move {
        let leads = leader(&cluster, 0).await?;
        let beside = (leads + 1) % 3;
        let bystander = vm_on(&cluster, beside, "bystander").await?;
        let (hung, began) = (HungStore::on(&cluster, leads)?, Instant::now());
        begin_write(&cluster, beside)?;
        until("another leader", SOON, async || {
            ensure!(leader(&cluster, beside).await? != leads);
            Ok(())
        })
        .await?;
        report_elapsed("another member leads", began);
        until("the old leader to name its disk", SOON, async || {
            let warnings = cluster.client(leads)?.status().await?.warnings;
            let is_named = warnings.iter().any(|it| it.contains(DISK_HANGS));
            ensure!(is_named, "{warnings:?}");
            Ok(())
        })
        .await?;
        drop(hung);
        cluster.until_formed(leads, 3).await?;
        let seen = cluster.client(leads)?.get_vm(&bystander.id).await?;
        ensure!(seen.pid == bystander.pid, "{seen:?}");
        Ok(())
    });
}

#[test]
fn a_witness_that_cannot_vote_is_a_problem() {
    on_three_members(&["--witness"], |cluster| async move {
        let _hung = HungStore::on(&cluster, 2)?;
        begin_write(&cluster, 0)?;
        until_problem(
            &cluster,
            0,
            &format!("witness h3 is running, but cannot vote: {DISK_HANGS}"),
        )
        .await?;
        until_tolerance(&cluster, Verdict::VotersOffline).await
    });
}

mod slow {
    use plasmavmc_tests::failover::{force_leader, until_failed_over};

    use super::*;

    #[test]
    fn a_witness_that_the_leader_cannot_reach_does_not_count_until_it_has_caught_up() {
        on_three_members(&["--witness"], |cluster| async move {
            force_leader(&cluster, 1).await?;
            until_tolerance(&cluster, Verdict::Tolerant).await?;
            // The first host, whose status is read, goes on reaching the witness.
            cluster.lab().cut_one_way(1, 2)?;
            begin_write(&cluster, 0)?;
            let beginning = "witness h3 is running, but cannot vote: its copy of the store has stopped following";
            until_problem(&cluster, 0, beginning).await?;
            until_tolerance(&cluster, Verdict::VotersOffline).await?;
            cluster.lab().heal_network()?;
            until_tolerance(&cluster, Verdict::Tolerant).await
        });
    }

    #[test]
    fn a_host_that_cannot_follow_the_leader_is_fenced_and_returns_with_its_disk() {
        on_three_members(&[], |cluster| async move {
            let leads = leader(&cluster, 0).await?;
            let victim = (leads + 1) % 3;
            let vm = vm_on(&cluster, victim, "wanderer").await?;
            let (hung, began) = (HungStore::on(&cluster, victim)?, Instant::now());
            begin_write(&cluster, leads)?;
            let moved = until_failed_over(&cluster, leads, &vm, 4 * SOON).await?;
            let took = report_elapsed("its VM runs elsewhere", began);
            ensure!(took.as_secs() >= 30, "a short stall must restart no VM: {took:?}");
            let name = cluster.host_name(victim);
            let beginning = format!("host {name} is running, but cannot manage VMs: {DISK_HANGS}");
            until_problem(&cluster, leads, &beginning).await?;
            let own = cluster.client(victim)?.status().await?;
            ensure!(own.is_out_of_touch && !own.is_store_slow, "{own:?}");
            ensure!(own.warnings[0].contains(DISK_HANGS), "{own:?}");
            drop(hung);
            cluster.until_formed(victim, 3).await?;
            until("the old QEMU to be killed", SOON, async || {
                cluster.qemus(victim).is_empty().then_some(()).context("it is there")
            })
            .await?;
            let seen = cluster.client(victim)?.get_vm(&vm.id).await?;
            ensure!(seen.pid == moved.pid, "{seen:?}");
            Ok(())
        });
    }
}

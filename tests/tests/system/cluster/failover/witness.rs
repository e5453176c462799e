//! Two hosts and a witness: the VMs keep running, whichever of the three is lost and whichever leads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{Vm, host};
use plasmavmc_tests::failover::{
    create_leased, force_leader, ha_vm_request, leader, until_failed_over, with_watched_cluster,
};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, code_and_reason, report_elapsed, until};

use crate::cluster::SOON;

const WITNESS: usize = 2;
const ELSEWHERE_TIMEOUT: Duration = Duration::from_secs(20);
/// Half of the limit in the manual. The other half is for the pages of the program, which a test build has more of.
const MAX_MEMORY_KB: u64 = 40 << 10;

/// Two hosts and a witness, watched from outside.
fn on_two_and_a_witness<F: Future<Output = Result<()>>>(test: impl FnOnce(Arc<NamespaceCluster>) -> F + Send) {
    with_watched_cluster(NamespaceCluster::build(3), &["--witness"], |cluster, _| test(cluster));
}

/// Cuts the power of one member and checks that the VM runs, elsewhere or as before. Then restores the member.
async fn lose(cluster: &NamespaceCluster, victim: usize, vm: &Vm) -> Result<Vm> {
    let asked = if victim == WITNESS { 0 } else { 1 - victim };
    let is_hit = cluster.host_index(&vm.host)? == victim;
    let cut = Instant::now();
    cluster.lab()[victim].power_cut()?;
    let seen = if is_hit {
        let moved = until_failed_over(cluster, asked, vm, ELSEWHERE_TIMEOUT).await?;
        report_elapsed("a VM of a host without power runs on the only other one", cut);
        ensure!(moved.incarnation == vm.incarnation + 1, "{moved:?}");
        ensure!(cut.elapsed() < ELSEWHERE_TIMEOUT, "{:?}", cut.elapsed());
        moved
    } else {
        until_noticed(cluster, asked, victim).await?;
        let seen = cluster.client(asked)?.get_vm(&vm.id).await?;
        ensure!(
            seen.state() == State::Running && seen.pid == vm.pid && seen.incarnation == vm.incarnation,
            "{seen:?}"
        );
        seen
    };
    cluster.lab()[victim].power_on()?;
    // It remembers its role, so it needs no arguments.
    cluster.start_server(victim, &[])?;
    cluster.until_formed(asked, 3).await?;
    Ok(seen)
}

/// Waits until the others continue without the lost member, and report it as lost.
async fn until_noticed(cluster: &NamespaceCluster, asked: usize, victim: usize) -> Result<()> {
    let client = cluster.client(asked)?;
    until("the loss to be noticed", SOON, async || {
        let status = client.status().await.map_err(|status| status.to_string())?;
        let lost = status
            .members
            .iter()
            .find(|member| member.name == format!("h{}", victim + 1));
        match lost {
            Some(lost) if status.has_quorum && !lost.is_reachable && !status.leader.is_empty() => Ok(()),
            _ => Err(format!("{status:?}")),
        }
    })
    .await
}

#[test]
fn a_witness_votes_and_runs_nothing() {
    on_two_and_a_witness(|cluster| async move {
        // Any member answers, including the witness.
        let client = cluster.client(WITNESS)?;
        let vm = create_leased(&client, ha_vm_request("first")).await?;
        ensure!(cluster.host_index(&vm.host)? != WITNESS, "{vm:?}");
        let hosts = client.list_hosts().await?;
        let states: Vec<host::State> = hosts.iter().map(|host| host.state()).collect();
        ensure!(
            states == [host::State::Alive, host::State::Alive, host::State::Witness],
            "{hosts:?}"
        );
        let status = cluster.client(0)?.status().await?;
        ensure!(
            (status.hosts, status.hosts_online, status.witnesses) == (2, 2, 1) && status.warnings.is_empty(),
            "{status:?}"
        );
        let leases: Vec<(&str, u32)> = status
            .leases
            .iter()
            .map(|lease| (&*lease.host, lease.leased_vms))
            .collect();
        ensure!(
            leases == [(&*vm.host, 1)] && status.unprotected.is_empty() && status.losses.is_empty(),
            "{status:?}"
        );
        ensure!(
            status.members.iter().filter(|member| member.role != "learner").count() == 3,
            "{status:?}"
        );
        let refused = client.drain_host("h3").await.unwrap_err();
        ensure!(code_and_reason(&refused).1 == "HOST_IS_WITNESS", "{refused:?}");
        let memory_kb = cluster.server_memory_kb(WITNESS)?;
        println!("the witness takes {} MB beside its program", memory_kb / 1024);
        ensure!(memory_kb < MAX_MEMORY_KB, "{memory_kb} kB");
        ensure!(
            cluster.lab()[WITNESS].processes().len() <= 2,
            "something else runs on the witness"
        );
        Ok(())
    });
}

#[test]
fn each_of_two_hosts_and_a_witness_may_be_lost() {
    on_two_and_a_witness(|cluster| async move {
        let mut vm = create_leased(&cluster.client(0)?, ha_vm_request("wanderer")).await?;
        for victim in [WITNESS, 0, 1] {
            vm = lose(&cluster, victim, &vm).await?;
        }
        Ok(())
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_witness_that_leads_fails_over_and_may_be_lost_as_well() {
        on_two_and_a_witness(|cluster| async move {
            let vm = create_leased(&cluster.client(0)?, ha_vm_request("wanderer")).await?;
            force_leader(&cluster, WITNESS).await?;
            let victim = cluster.host_index(&vm.host)?;
            let vm = lose(&cluster, victim, &vm).await?;
            ensure!(leader(&cluster, 0).await? == WITNESS, "it was to lead all the time");
            lose(&cluster, WITNESS, &vm).await?;
            Ok(())
        });
    }
}

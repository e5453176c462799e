//! Disks and links that hesitate cost no VM.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use plasmavmc_proto::api::Vm;
use plasmavmc_proto::api::vm::State;
use plasmavmc_tests::failover::leader;
use plasmavmc_tests::lab::cluster::{NamespaceCluster, report_elapsed, until};
use tokio::time::sleep;

use super::failover::hung_store::{on_three_members, stall};
use super::failover::{on_three_hosts, vm_on};
use crate::cluster::SOON;

const ALL_LINES: usize = 1_000_000;

async fn a_vm_on_each_host(cluster: &NamespaceCluster) -> Result<Vec<Vm>> {
    let mut vms = Vec::new();
    for host in 0..3 {
        vms.push(vm_on(cluster, host, &format!("vm{host}")).await?);
    }
    Ok(vms)
}

/// Waits until the cluster is whole, and these VMs run in the processes that they had.
async fn until_unharmed(cluster: &NamespaceCluster, vms: &[Vm]) -> Result<()> {
    for (host, vm) in vms.iter().enumerate() {
        cluster.until_formed(host, 3).await?;
        let seen = cluster
            .client(host)?
            .until_vm_state(&vm.id, State::Running, SOON)
            .await?;
        ensure!((seen.pid, seen.incarnation) == (vm.pid, vm.incarnation), "{seen:?}");
    }
    let logs = cluster.log_tails(ALL_LINES);
    ensure!(!logs.contains("host session lost"), "a host was fenced");
    Ok(())
}

async fn until_never_frozen(cluster: &NamespaceCluster, vms: &[Vm]) -> Result<()> {
    until_unharmed(cluster, vms).await?;
    let logs = cluster.log_tails(ALL_LINES);
    let was_frozen = logs.contains("freezing the VM") || logs.contains("frozen by the guard");
    ensure!(!was_frozen, "a VM was frozen");
    Ok(())
}

#[test]
fn while_all_disks_stand_still_the_vms_run_on_and_the_status_says_so() {
    on_three_members(&[], |cluster| async move {
        let vms = a_vm_on_each_host(&cluster).await?;
        let (hung, began) = (stall(&cluster, &[0, 1, 2])?, Instant::now());
        until("the status to call the store slow", SOON, async || {
            let status = cluster.client(0)?.status().await?;
            let says = |words: &str| status.warnings.iter().any(|it| it.contains(words));
            ensure!(status.is_store_slow && says("your VMs run on"), "{status:?}");
            ensure!(!says("no quorum"), "{status:?}");
            Ok(())
        })
        .await?;
        // Longer than it takes to fence a host.
        sleep(Duration::from_secs(8).saturating_sub(began.elapsed())).await;
        drop(hung);
        until_never_frozen(&cluster, &vms).await
    });
}

#[test]
fn after_a_reboot_of_the_switch_a_late_host_keeps_its_vms() {
    on_three_hosts(|cluster| async move {
        let vms = a_vm_on_each_host(&cluster).await?;
        cluster.lab().partition(&[&[0], &[1], &[2]])?;
        sleep(Duration::from_secs(12)).await;
        cluster.lab().partition(&[&[0, 1], &[2]])?;
        sleep(Duration::from_secs(7)).await;
        let status = cluster.client(0)?.status().await?;
        ensure!(status.has_quorum, "the others could not have fenced it: {status:?}");
        cluster.lab().heal_network()?;
        until_unharmed(&cluster, &vms).await
    });
}

mod slow {
    use plasmavmc_tests::webhook::Receiver;

    use super::*;

    #[test]
    fn disks_that_all_hang_for_good_send_an_alert_and_cost_no_vm() {
        on_three_members(&[], |cluster| async move {
            let vms = a_vm_on_each_host(&cluster).await?;
            let receiver = Receiver::start(&cluster).await?;
            let hung = stall(&cluster, &[0, 1, 2])?;
            let expected = [("host h1".to_owned(), "their disks hang")];
            receiver.expect(&expected, Duration::from_secs(90)).await?;
            drop(hung);
            until_never_frozen(&cluster, &vms).await
        });
    }

    #[test]
    fn twenty_silences_of_the_switch_for_two_seconds_freeze_no_vm() {
        on_three_hosts(|cluster| async move {
            let vms = a_vm_on_each_host(&cluster).await?;
            for number in 0..20 {
                cluster.lab().partition(&[&[0], &[1], &[2]])?;
                sleep(Duration::from_secs(2)).await;
                cluster.lab().heal_network()?;
                let healed = Instant::now();
                leader(&cluster, 0).await?;
                until_never_frozen(&cluster, &vms).await?;
                report_elapsed("all hosts have a quorum again", healed);
                // Each one begins at another time between two renewals.
                sleep(Duration::from_millis(1000 + 50 * number)).await;
            }
            until_never_frozen(&cluster, &vms).await
        });
    }

    /// The leader is the first, the second or none of the hosts, in turn.
    fn stalls_freeze_no_vm(count: usize) {
        on_three_members(&[], |cluster| async move {
            let vms = a_vm_on_each_host(&cluster).await?;
            for seconds in [2, 5, 10, 25] {
                for round in 0..5 {
                    let first = leader(&cluster, 0).await? + round;
                    let hosts: Vec<usize> = (first..first + count).map(|host| host % 3).collect();
                    let hung = stall(&cluster, &hosts)?;
                    sleep(Duration::from_secs(seconds)).await;
                    drop(hung);
                    until_never_frozen(&cluster, &vms).await?;
                }
            }
            Ok(())
        });
    }

    #[test]
    fn stalls_of_one_disk_freeze_no_vm() {
        stalls_freeze_no_vm(1);
    }

    #[test]
    fn stalls_of_two_disks_freeze_no_vm() {
        stalls_freeze_no_vm(2);
    }

    #[test]
    fn stalls_of_all_disks_freeze_no_vm() {
        stalls_freeze_no_vm(3);
    }
}

//! Guests that write to a disk in a shared pool. This tests the second protection below the leases, and the guest
//! itself proves that it runs only once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::Vm;
use plasmavmc_proto::api::vm::State;
use plasmavmc_tests::failover::guests::{counter_guest, start_ledger_reader, until_ledger_entry};
use plasmavmc_tests::failover::{
    LedgerEntry, LedgerReader, QemuSampler, create_leased_on, leader, signal, until_failed_over,
};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, report_elapsed, until};
use plasmavmc_tests::lab::hosts::HostDiskKind;
use rustix::process::Signal;

use crate::cluster::BOOT;

const ELSEWHERE_TIMEOUT: Duration = Duration::from_secs(30);

fn on_a_shared_pool<F: Future<Output = Result<()>>>(
    test: impl FnOnce(Arc<NamespaceCluster>, Arc<QemuSampler>) -> F + Send,
) {
    let cluster = Arc::new(NamespaceCluster::build_with_pool(3, HostDiskKind::Directory).unwrap());
    let sampler = Arc::new(QemuSampler::start(cluster.lab().directory()));
    let outcome = cluster.run(async || {
        cluster.form().await?;
        cluster.until_pool_shared().await?;
        test(Arc::clone(&cluster), Arc::clone(&sampler)).await
    });
    if let Err(error) = outcome {
        panic!("{error:?}");
    }
    assert!(sampler.sample_count() > 0);
}

/// Starts a counting guest on a host. Returns it with the reader of its disk, after its first ten writes.
async fn counting_on(cluster: &NamespaceCluster, host: usize, name: &str) -> Result<(Vm, LedgerReader, LedgerEntry)> {
    let vm = create_leased_on(cluster, host, counter_guest(name)?).await?;
    let reader = start_ledger_reader(cluster, name)?;
    let first = until_ledger_entry(&reader, "the guest to count", |entry| entry.count >= 10).await?;
    Ok((vm, reader, first))
}

/// Checks that it continued in another boot, and that the earlier boot never wrote again.
async fn went_on_once(reader: &LedgerReader, before: &LedgerEntry, boots: usize) -> Result<()> {
    until_ledger_entry(reader, "the guest to count elsewhere", |entry| {
        entry.boot != before.boot && entry.count >= 10
    })
    .await?;
    let ledger = reader.ledger();
    ensure!(ledger.faults.is_empty() && ledger.boots.len() == boots, "{ledger:?}");
    Ok(())
}

fn signal_all(pids: &[u32], with: Signal) -> Result<()> {
    pids.iter().try_for_each(|pid| signal(*pid, with))
}

mod slow {
    use super::*;

    #[test]
    fn a_guest_counts_on_elsewhere_and_its_disk_never_forks() {
        on_a_shared_pool(|cluster, sampler| async move {
            let leads = leader(&cluster, 0).await?;
            let victim = (leads + 1) % 3;
            let (vm, reader, first) = counting_on(&cluster, victim, "counter").await?;
            // The host is cut off, not dead: its guest is frozen with the disk open, and is killed because of the next
            // owner's claim.
            let mainland: Vec<usize> = (0..3).filter(|host| *host != victim).collect();
            let cut = Instant::now();
            cluster.lab().partition(&[&[victim], &mainland])?;
            let moved = until_failed_over(&cluster, leads, &vm, ELSEWHERE_TIMEOUT).await?;
            report_elapsed("a guest with a shared disk runs elsewhere", cut);
            ensure!(moved.incarnation == vm.incarnation + 1, "{moved:?}");
            went_on_once(&reader, &first, 2).await?;
            ensure!(cluster.qemus(victim).is_empty(), "its claim did not end the old one");
            ensure!(sampler.double_runs().is_empty(), "{:?}", sampler.double_runs());
            Ok(())
        });
    }

    /// With server and guard stopped, nothing can freeze the guest: only the locks of its image prevent a second one.
    #[test]
    fn when_server_and_guard_stand_still_the_image_locks_hold() {
        on_a_shared_pool(|cluster, _| async move {
            let leads = leader(&cluster, 0).await?;
            let victim = (leads + 1) % 3;
            let (vm, reader, first) = counting_on(&cluster, victim, "counter").await?;
            let old = cluster.qemus(victim);
            let mut still = cluster.program_pids(victim, "plasmavmc-server");
            still.extend(cluster.program_pids(victim, "plasmavmc-guard"));
            ensure!(still.len() >= 2 && old.len() == 1, "{still:?} {old:?}");
            signal_all(&still, Signal::STOP)?;
            let stopped = Instant::now();
            let client = cluster.client(leads)?;
            let waiting = client
                .until_vm(&vm.id, "another host to wait for the lock", ELSEWHERE_TIMEOUT, |seen| {
                    seen.host != vm.host
                        && seen.state() == State::Starting
                        && seen.reason.contains("in use by another process")
                })
                .await?;
            report_elapsed("another host waits for the lock", stopped);
            // The old guest keeps running, and no second one starts.
            let seen = reader.ledger().newest().cloned().context("a write")?;
            until_ledger_entry(&reader, "the old guest to go on", |entry| {
                entry.count >= seen.count + 20
            })
            .await?;
            ensure!(cluster.qemus(victim) == old, "the old one is gone");
            let now = client.get_vm(&vm.id).await?;
            ensure!(now.host == waiting.host && now.state() == State::Starting, "{now:?}");
            let ledger = reader.ledger();
            ensure!(ledger.faults.is_empty() && ledger.boots.len() == 1, "{ledger:?}");
            // Server and guard continue, see the higher claim, and end the guest. This releases the lock.
            let healed = Instant::now();
            signal_all(&still, Signal::CONT)?;
            let moved = client.until_vm_state(&vm.id, State::Running, ELSEWHERE_TIMEOUT).await?;
            report_elapsed("it runs elsewhere once its guard goes on", healed);
            ensure!(moved.host == waiting.host, "{moved:?}");
            went_on_once(&reader, &first, 2).await
        });
    }

    #[test]
    fn a_host_that_lost_the_pool_gives_its_vm_to_one_that_has_it() {
        on_a_shared_pool(|cluster, sampler| async move {
            let leads = leader(&cluster, 0).await?;
            let victim = (leads + 1) % 3;
            // What its guest writes is for the other tests, and its boot need not be waited for.
            let vm = create_leased_on(&cluster, victim, counter_guest("counter")?).await?;
            cluster.hide_pool(victim)?;
            let lost = Instant::now();
            let client = cluster.client(victim)?;
            until("the host to offer it no more", BOOT, async || {
                let hosts = client.list_hosts().await.map_err(|status| status.to_string())?;
                let host = hosts.into_iter().find(|host| host.name == cluster.host_name(victim));
                match host.filter(|host| host.shared_pools.is_empty()) {
                    Some(_) => Ok(()),
                    None => Err("it still does".to_owned()),
                }
            })
            .await?;
            report_elapsed("a host that lost a pool offers it no more", lost);
            // From here on, no heartbeat of this host says that the VM's disk is in a shared pool.
            let killed = Instant::now();
            signal_all(&cluster.qemus(victim), Signal::KILL)?;
            let moved = until_failed_over(&cluster, leads, &vm, ELSEWHERE_TIMEOUT).await?;
            report_elapsed("a VM whose host lost its pool runs elsewhere", killed);
            ensure!(moved.incarnation > vm.incarnation, "{moved:?}");
            ensure!(sampler.double_runs().is_empty(), "{:?}", sampler.double_runs());
            Ok(())
        });
    }
}

//! A host dies, and its VMs run elsewhere within seconds. They never run twice, whichever links are cut or processes
//! stopped.

pub mod departure;
pub mod hung_storage;
pub mod hung_store;
pub mod one_way;
pub mod partition;
mod power;
pub mod shared_disk;
pub mod timings;
mod watchdog;
pub mod witness;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{Dependency, DependencyReached, Vm};
use plasmavmc_tests::failover::{
    QemuSampler, create_leased, create_leased_on, ha_vm_request, leader, process_state, start_ticks, until_failed_over,
    until_leased, with_watched_cluster,
};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, report_elapsed, until};

use super::SOON;

/// Three hosts, watched from outside.
pub fn on_three_hosts<F: Future<Output = Result<()>>>(test: impl FnOnce(Arc<NamespaceCluster>) -> F + Send) {
    on_hosts(3, |cluster, _| test(cluster));
}

pub fn on_hosts<F: Future<Output = Result<()>>>(
    hosts: usize,
    test: impl FnOnce(Arc<NamespaceCluster>, Arc<QemuSampler>) -> F + Send,
) {
    with_watched_cluster(NamespaceCluster::build(hosts), &[], test);
}

pub async fn vm_on(cluster: &NamespaceCluster, host: usize, name: &str) -> Result<Vm> {
    create_leased_on(cluster, host, ha_vm_request(name)).await
}

async fn power_cut_of(cluster: &NamespaceCluster, is_leader: bool) -> Result<()> {
    let leads = leader(cluster, 0).await?;
    let victim = (0..3).find(|host| (*host == leads) == is_leader).context("one")?;
    let asked = (0..3).find(|host| *host != victim).context("another")?;
    let vm = vm_on(cluster, victim, "wanderer").await?;
    let cut = Instant::now();
    cluster.lab()[victim].power_cut()?;
    let moved = until_failed_over(cluster, asked, &vm, Duration::from_secs(20)).await?;
    let took = report_elapsed("a VM of a host without power runs elsewhere", cut);
    ensure!(moved.incarnation == vm.incarnation + 1, "{moved:?}");
    ensure!(took < Duration::from_secs(12), "{took:?}");
    cluster.lab()[victim].power_on()?;
    cluster.start_server(victim, &[])?;
    cluster.until_formed(asked, 3).await?;
    let still = cluster
        .client(victim)?
        .until_vm_state(&vm.id, State::Running, SOON)
        .await?;
    ensure!(still.host == moved.host && still.pid == moved.pid, "{still:?}");
    Ok(())
}

#[test]
fn a_follower_without_power_costs_seconds() {
    on_three_hosts(|cluster| async move { power_cut_of(&cluster, false).await });
}

#[test]
fn a_leader_without_power_costs_seconds_and_freezes_nobody_else() {
    on_hosts(3, |cluster, sampler| async move {
        let leads = leader(&cluster, 0).await?;
        let beside = (leads + 1) % 3;
        let bystander = vm_on(&cluster, beside, "bystander").await?;
        let qemus = cluster.qemus(beside);
        power_cut_of(&cluster, true).await?;
        let seen = cluster.client(beside)?.get_vm(&bystander.id).await?;
        ensure!(
            seen.pid == bystander.pid && seen.incarnation == bystander.incarnation,
            "{seen:?}"
        );
        let stopped = sampler.stopped_qemus();
        ensure!(
            qemus.len() == 1 && !qemus.iter().any(|pid| stopped.contains(pid)),
            "{qemus:?} of {stopped:?} stood still"
        );
        Ok(())
    });
}

/// The whole cluster is powered off and on. VMs that should run do, and each starts after those it depends on, even on
/// different hosts.
#[test]
fn after_a_power_loss_of_all_everything_wanted_runs_in_order() {
    on_three_hosts(|cluster| async move {
        let client = cluster.client(0)?;
        let mut chain: Vec<Vm> = Vec::new();
        for name in ["base", "middle", "top"] {
            let mut request = ha_vm_request(name);
            request.depends_on = chain
                .last()
                .map(|below| Dependency {
                    vm: below.id.clone(),
                    until: DependencyReached::Running.into(),
                })
                .into_iter()
                .collect();
            chain.push(create_leased(&client, request).await?);
        }
        let mut off = ha_vm_request("off");
        off.powered_off = true;
        let off = client.create_vm(off).await?;
        for host in 0..3 {
            cluster.lab()[host].power_cut()?;
        }
        let back = Instant::now();
        // The VM that the others depend on may be on a host that starts later.
        for host in [2, 0, 1] {
            cluster.lab()[host].power_on()?;
            cluster.start_server(host, &[])?;
        }
        let mut started = Vec::new();
        for vm in &chain {
            let again = until("it to run again", SOON, async || {
                let seen = cluster.client(1)?.get_vm(&vm.id).await?;
                let (host, is_running) = (cluster.host_index(&seen.host)?, seen.state() == State::Running);
                let pid = cluster.qemus(host).into_iter().find(|pid| names(*pid, &vm.id));
                match pid.filter(|_| is_running) {
                    Some(pid) => Ok(pid),
                    None => Err(anyhow::anyhow!("{seen:?}")),
                }
            })
            .await?;
            started.push(start_ticks(again).context("it has ended")?);
        }
        report_elapsed("after a power loss of all hosts everything wanted runs", back);
        ensure!(started.is_sorted(), "not in their order: {started:?}");
        let off = cluster.client(1)?.get_vm(&off.id).await?;
        ensure!(off.state() == State::Stopped, "{off:?}");
        cluster.until_formed(0, 3).await
    });
}

fn names(pid: u32, word: &str) -> bool {
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| String::from_utf8_lossy(&line).contains(word))
}

#[test]
fn a_host_that_is_cut_off_freezes_and_loses_what_was_moved() {
    on_three_hosts(|cluster| async move {
        let leads = leader(&cluster, 0).await?;
        let island = (leads + 1) % 3;
        let mainland: Vec<usize> = (0..3).filter(|host| *host != island).collect();
        freezes_and_loses(&cluster, island, leads, || {
            Ok(cluster.lab().partition(&[&[island], &mainland])?)
        })
        .await
    });
}

/// Cuts a host off in the given way, and repairs it when its VMs run elsewhere. `asked` is never cut off.
pub async fn freezes_and_loses(
    cluster: &NamespaceCluster,
    island: usize,
    asked: usize,
    cut_off: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let vm = vm_on(cluster, island, "islander").await?;
    let old = cluster.qemus(island);
    let cut = Instant::now();
    cut_off()?;
    until("its QEMU to be stopped", SOON, async || {
        let states: Vec<char> = old.iter().map(|pid| process_state(*pid)).collect();
        if states == ['T'] {
            Ok(())
        } else {
            Err(format!("{states:?}"))
        }
    })
    .await?;
    let frozen = report_elapsed("it is frozen", cut);
    ensure!(frozen < Duration::from_millis(5500), "{frozen:?}");
    let moved = until_failed_over(cluster, asked, &vm, Duration::from_secs(20)).await?;
    report_elapsed("it runs on the mainland", cut);
    ensure!(cluster.qemus(island) == old, "killed without proof");
    cluster.lab().heal_network()?;
    let healed = Instant::now();
    until("what was left behind to be killed", SOON, async || {
        let left = cluster.qemus(island);
        if left.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?}"))
        }
    })
    .await?;
    report_elapsed("what was left behind is killed", healed);
    cluster.until_formed(island, 3).await?;
    let still = cluster.client(island)?.get_vm(&vm.id).await?;
    ensure!(still.pid == moved.pid && still.host == moved.host, "{still:?}");
    Ok(())
}

#[test]
fn a_cut_that_is_shorter_than_the_failover_costs_a_pause_only() {
    on_three_hosts(|cluster| async move {
        let leads = leader(&cluster, 0).await?;
        let island = (leads + 1) % 3;
        let mainland: Vec<usize> = (0..3).filter(|host| *host != island).collect();
        let vm = vm_on(&cluster, island, "sleeper").await?;
        let pid = *cluster.qemus(island).first().context("one")?;
        cluster.lab().partition(&[&[island], &mainland])?;
        until("it to be frozen", SOON, async || match process_state(pid) {
            'T' => Ok(()),
            state => Err(state.to_string()),
        })
        .await?;
        cluster.lab().heal_network()?;
        let healed = Instant::now();
        let seen = until("it to go on", SOON, async || {
            let seen = cluster.client(leads)?.get_vm(&vm.id).await?;
            let goes_on = process_state(pid) != 'T' && seen.state() == State::Running && seen.qemu_state == "running";
            if goes_on {
                Ok(seen)
            } else {
                Err(anyhow::anyhow!("{} {seen:?}", process_state(pid)))
            }
        })
        .await?;
        report_elapsed("it goes on", healed);
        ensure!(seen.pid == vm.pid && seen.incarnation == vm.incarnation, "{seen:?}");
        Ok(())
    });
}

mod slow {
    use super::*;

    /// A user's first VM often starts before any other host exists.
    #[test]
    fn the_first_vm_of_a_cluster_is_leased_once_others_have_joined_and_outlives_its_host() {
        let run = || {
            let cluster = NamespaceCluster::build(3)?;
            let sampler = QemuSampler::start(cluster.lab().directory());
            let outcome = cluster.run(async || {
                cluster.init().await?;
                let vm = cluster.client(0)?.create_running(ha_vm_request("first")).await?;
                ensure!(!vm.leased, "{vm:?}");
                cluster.join_others(&[]).await?;
                let vm = until_leased(&cluster.client(0)?, &vm).await?;
                cluster.lab()[0].power_cut()?;
                let moved = until_failed_over(&cluster, 1, &vm, Duration::from_secs(20)).await?;
                ensure!(moved.leased && moved.incarnation == vm.incarnation + 1, "{moved:?}");
                Ok(())
            });
            let doubles = sampler.double_runs();
            ensure!(
                doubles.is_empty() && sampler.sample_count() > 0,
                "{doubles:?}; {outcome:?}"
            );
            outcome
        };
        if let Err(error) = run() {
            panic!("{error:?}");
        }
    }

    #[test]
    fn two_of_five_hosts_without_power_cost_seconds() {
        on_hosts(5, |cluster, _| async move {
            let leads = leader(&cluster, 0).await?;
            let victims = [leads, (leads + 1) % 5];
            let asked = (leads + 2) % 5;
            let mut vms = Vec::new();
            for victim in victims {
                vms.push(vm_on(&cluster, victim, &format!("on-{victim}")).await?);
            }
            let cut = Instant::now();
            for victim in victims {
                cluster.lab()[victim].power_cut()?;
            }
            for vm in &vms {
                let moved = until_failed_over(&cluster, asked, vm, Duration::from_secs(20)).await?;
                let host = cluster.host_index(&moved.host)?;
                ensure!(
                    !victims.contains(&host) && moved.incarnation == vm.incarnation + 1,
                    "{moved:?}"
                );
            }
            let took = report_elapsed("the VMs of two of five hosts run elsewhere", cut);
            ensure!(took < Duration::from_secs(12), "{took:?}");
            for victim in victims {
                cluster.lab()[victim].power_on()?;
                cluster.start_server(victim, &[])?;
            }
            cluster.until_formed(asked, 5).await
        });
    }

    /// The leader dies shortly after another server was restarted. That server may lead next without ever having heard the
    /// dead host. The third member has heard it, so this is not a cold start.
    #[test]
    fn a_host_that_dies_just_after_another_server_was_restarted_costs_seconds() {
        on_three_hosts(|cluster| async move {
            let victim = leader(&cluster, 0).await?;
            let (restarted, asked) = ((victim + 1) % 3, (victim + 2) % 3);
            let vm = vm_on(&cluster, victim, "wanderer").await?;
            cluster.server(restarted).context("a server")?.kill();
            cluster.start_server(restarted, &[])?;
            let client = cluster.client(restarted)?;
            until("the server to be back", SOON, async || {
                let status = client.status().await.map_err(|status| status.to_string())?;
                if status.has_quorum { Ok(()) } else { Err(status.leader) }
            })
            .await?;
            let cut = Instant::now();
            cluster.lab()[victim].power_cut()?;
            let moved = until_failed_over(&cluster, asked, &vm, Duration::from_secs(20)).await?;
            let took = report_elapsed("a VM runs elsewhere though a server had just begun", cut);
            ensure!(moved.incarnation == vm.incarnation + 1, "{moved:?}");
            ensure!(took < Duration::from_secs(12), "{took:?}");
            Ok(())
        });
    }
}

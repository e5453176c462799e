//! A planned shutdown of a host: its guests power off first, and VMs that can run elsewhere start there.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{Affinity, HaPolicy, Host, Problem, host, problem};
use plasmavmc_tests::failover::{create_leased_on, ha_vm_request, leader, process_state, until_failed_over};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, micro_request, report_elapsed, until};

use super::on_hosts;
use crate::cluster::{BOOT, SOON};

const HOSTS: usize = 3;
/// How long guests may take to power off in these tests.
const TIMEOUT: Duration = Duration::from_secs(20);

async fn host_of(cluster: &NamespaceCluster, asked: usize, host: usize) -> Result<Host> {
    let hosts = cluster.client(asked)?.list_hosts().await?;
    let name = cluster.host_name(host);
    hosts.into_iter().find(|host| host.name == name).context("the host")
}

/// The host goes down without an alarm, and is a normal host again when it returns.
async fn goes_and_comes_back(cluster: &NamespaceCluster, leaves: usize, asked: usize, bound: &str) -> Result<()> {
    goes_down(cluster, leaves, asked).await?;
    comes_back(cluster, leaves, asked).await?;
    cluster
        .client(asked)?
        .until_vm_state(bound, State::Running, SOON)
        .await?;
    Ok(())
}

/// Cuts the power, and waits until the host is fenced.
async fn goes_down(cluster: &NamespaceCluster, leaves: usize, asked: usize) -> Result<()> {
    cluster.lab()[leaves].power_cut()?;
    until("the host to be fenced", SOON, async || {
        let shown = host_of(cluster, asked, leaves)
            .await
            .map_err(|error| error.to_string())?;
        match shown.state() {
            host::State::Fenced => Ok(()),
            _ => Err(format!("{shown:?}")),
        }
    })
    .await?;
    let problems = cluster.client(asked)?.status().await?.problems;
    let name = cluster.host_name(leaves);
    let is_planned = |it: &Problem| it.host == name && it.kind() == problem::Kind::Planned;
    ensure!(problems.iter().any(is_planned), "{problems:?}");
    Ok(())
}

async fn comes_back(cluster: &NamespaceCluster, leaves: usize, asked: usize) -> Result<()> {
    cluster.reset_instance(leaves)?;
    cluster.lab()[leaves].power_on()?;
    cluster.start_server(leaves, &[])?;
    cluster.until_formed(asked, HOSTS).await?;
    let shown = host_of(cluster, asked, leaves).await?;
    ensure!(shown.mode() == host::Mode::Active, "{shown:?}");
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn what_runs_on_a_host_that_is_shut_down_leaves_it_or_waits_for_it() {
        on_hosts(HOSTS, |cluster, _| async move {
            let leads = leader(&cluster, 0).await?;
            let (leaves, asked) = ((leads + 1) % HOSTS, leads);
            let client = cluster.client(asked)?;
            let mut willing = micro_request("willing", "")?;
            willing.set_ha(HaPolicy::Auto);
            let willing = create_leased_on(&cluster, leaves, willing).await?;
            // It has no guest that could power off.
            let deaf = create_leased_on(&cluster, leaves, ha_vm_request("deaf")).await?;
            let mut bound = micro_request("bound", "")?;
            bound.affinity = Some(Affinity {
                hosts: vec![cluster.host_name(leaves)],
                ..Affinity::default()
            });
            let bound = client.create_running(bound).await?;
            for vm in [&willing, &bound] {
                let answers = |vm: &plasmavmc_proto::api::Vm| vm.agent == "responding";
                client.until_vm(&vm.id, "the agent to answer", BOOT, answers).await?;
            }

            let begun = Instant::now();
            let within = format!("{}s", TIMEOUT.as_secs());
            let words = [
                "host",
                "prepare-shutdown",
                "--this-host",
                "--migrate-for=0s",
                "--guest-timeout",
                &within,
            ];
            let cli = cluster.programs().cli.clone();
            let moves = async {
                let moved = until_failed_over(&cluster, asked, &willing, BOOT).await?;
                Ok::<_, anyhow::Error>((
                    moved,
                    report_elapsed("a VM of a host that is shut down runs elsewhere", begun),
                ))
            };
            let ((is_done, said), moved) = tokio::try_join!(cluster.run_program(leaves, &cli, &words, BOOT), moves)?;
            let took = report_elapsed("a host with a deaf guest is empty", begun);
            ensure!(is_done && took >= TIMEOUT, "after {took:?}: {said}");
            ensure!(moved.1 < TIMEOUT, "its plug was pulled: {:?}", moved.1);
            ensure!(moved.0.incarnation == willing.incarnation + 1, "{:?}", moved.0);
            ensure!(cluster.qemus(leaves).is_empty(), "{:?}", cluster.qemus(leaves));
            until_failed_over(&cluster, asked, &deaf, SOON).await?;
            let waits = client.until_vm_state(&bound.id, State::Stopped, SOON).await?;
            ensure!(waits.host == bound.host, "{waits:?}");
            let shown = host_of(&cluster, asked, leaves).await?;
            ensure!(shown.mode() == host::Mode::ShuttingDown, "{shown:?}");

            goes_and_comes_back(&cluster, leaves, asked, &bound.id).await?;
            let still = client.get_vm(&willing.id).await?;
            ensure!(still.pid == moved.0.pid && still.host == moved.0.host, "{still:?}");
            Ok(())
        });
    }

    #[test]
    fn what_is_to_stay_waits_for_its_host_though_others_have_room() {
        on_hosts(HOSTS, |cluster, _| async move {
            let leads = leader(&cluster, 0).await?;
            let (leaves, asked) = ((leads + 1) % HOSTS, leads);
            let client = cluster.client(asked)?;
            let vm = create_leased_on(&cluster, leaves, ha_vm_request("faithful")).await?;
            let words = [
                "host",
                "prepare-shutdown",
                "--this-host",
                "--vms",
                "stay",
                "--guest-timeout",
                "1s",
            ];
            let cli = cluster.programs().cli.clone();
            let (is_done, said) = cluster.run_program(leaves, &cli, &words, BOOT).await?;
            ensure!(is_done, "{said}");
            ensure!(cluster.qemus(leaves).is_empty(), "{:?}", cluster.qemus(leaves));
            client.until_vm_state(&vm.id, State::Stopped, SOON).await?;

            goes_down(&cluster, leaves, asked).await?;
            // Placing another VM after the fence proves that the leader has planned since then, and did not move this one.
            client.create_running(ha_vm_request("later")).await?;
            let waits = client.get_vm(&vm.id).await?;
            ensure!(
                waits.state() == State::Stopped && waits.host == vm.host && waits.incarnation == vm.incarnation,
                "{waits:?}"
            );

            comes_back(&cluster, leaves, asked).await?;
            let runs = client.until_vm_state(&vm.id, State::Running, SOON).await?;
            ensure!(runs.host == vm.host && runs.incarnation == vm.incarnation, "{runs:?}");
            Ok(())
        });
    }

    #[test]
    fn the_last_host_of_a_cluster_lets_its_guests_power_off() {
        on_hosts(HOSTS, |cluster, _| async move {
            let client = cluster.client(0)?;
            let mut last = micro_request("last", "")?;
            last.set_ha(HaPolicy::Off);
            last.affinity = Some(Affinity {
                hosts: vec![cluster.host_name(0)],
                ..Affinity::default()
            });
            let last = client.create_running(last).await?;
            let answers = |vm: &plasmavmc_proto::api::Vm| vm.agent == "responding";
            client.until_vm(&last.id, "the agent to answer", BOOT, answers).await?;
            cluster.lab().partition(&[&[0], &[1, 2]])?;

            let cli = cluster.programs().cli.clone();
            // Longer than this test waits, so the guest cannot have been killed.
            let words = ["host", "prepare-shutdown", "--this-host", "--guest-timeout", "1h"];
            let (is_done, said) = cluster.run_program(0, &cli, &words, BOOT).await?;
            ensure!(is_done && said.contains("still running: 0"), "{said}");
            until("its QEMU to end", SOON, async || match cluster.qemus(0).as_slice() {
                [] => Ok(()),
                left => Err(format!("{left:?}")),
            })
            .await
        });
    }

    #[test]
    fn a_host_that_is_cut_off_and_shut_down_lets_nothing_execute_once_more() {
        on_hosts(HOSTS, |cluster, _| async move {
            let leads = leader(&cluster, 0).await?;
            let (leaves, asked) = ((leads + 1) % HOSTS, leads);
            let vm = create_leased_on(&cluster, leaves, ha_vm_request("islander")).await?;
            let qemus = cluster.qemus(leaves);
            let mainland: Vec<usize> = (0..HOSTS).filter(|host| *host != leaves).collect();
            cluster.lab().partition(&[&[leaves], &mainland])?;
            until("the VM to be frozen", SOON, async || {
                let states: Vec<_> = qemus.iter().map(|pid| process_state(*pid)).collect();
                match states.as_slice() {
                    ['T'] => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await?;
            let cli = cluster.programs().cli.clone();
            let words = ["--timeout", "3s", "host", "prepare-shutdown", "--this-host"];
            let (is_done, said) = cluster.run_program(leaves, &cli, &words, SOON).await?;
            ensure!(is_done && said.contains("the cluster has no quorum"), "{said}");

            let server = cluster.programs().server.clone();
            let dir = cluster.server_dir(leaves).to_string_lossy().into_owned();
            let (is_done, said) = cluster
                .run_program(leaves, &server, &["--dir", &dir, "end-vms"], SOON)
                .await?;
            ensure!(
                is_done && said.contains("killed 1 VM(s) that had not powered off"),
                "{said}"
            );
            ensure!(cluster.qemus(leaves).is_empty(), "{:?}", cluster.qemus(leaves));
            let (is_done, said) = cluster
                .run_program(leaves, &server, &["--dir", &dir, "end-vms"], SOON)
                .await?;
            ensure!(is_done && said.contains("no QEMU processes were running"), "{said}");
            let moved = until_failed_over(&cluster, asked, &vm, SOON).await?;
            ensure!(moved.incarnation == vm.incarnation + 1, "{moved:?}");
            Ok(())
        });
    }
}

//! Scenarios 2 and 3: a server is killed. Its VMs keep running, and the restarted server adopts them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::host;
use plasmavmc_proto::api::vm::State;
use plasmavmc_tests::lab::cluster::{
    LoopbackCluster, bare_vm_request, code_and_reason, micro_request, report_elapsed, until, with_cluster,
};
use rustix::process::{Pid, Signal, kill_process};
use tonic::Code;
use tonic_types::StatusExt;

use crate::cluster::{BOOT, SOON, done, only_qemu};

#[test]
fn a_killed_server_is_noticed_its_vms_run_on_and_are_adopted() {
    with_cluster(3, |cluster| async move {
        let first = cluster.client(0)?;
        let vm = first.create_running(bare_vm_request("survivor")).await?;
        let pid = only_qemu(&cluster, &vm)?;
        let owner = cluster.node_by_name(&vm.host)?;

        let killed = owner.kill();
        for other in cluster.other_nodes(owner) {
            let client = other.client()?;
            let seen = client
                .get_vm(&vm.id)
                .await
                .with_context(|| format!("asking {}", other.name))?;
            ensure!(seen.id == vm.id && seen.host == vm.host, "{seen:?}");
        }
        report_elapsed("the others answer after a server was killed", killed);
        let other = cluster.other_nodes(owner).first().context("another")?.client()?;
        cluster
            .until_host_state(&other, &owner.name, host::State::Fenced, SOON)
            .await?;
        report_elapsed("a host whose server was killed is given up", killed);
        let unknown = other.until_vm_state(&vm.id, State::Unknown, SOON).await?;
        ensure!(unknown.heartbeat_age_ms > 0, "{unknown:?}");
        ensure!(only_qemu(&cluster, &vm)? == pid, "its QEMU does not run on");

        let started = cluster.restart_node(owner, &[])?;
        let client = owner.client()?;
        let seen = client.until_vm_state(&vm.id, State::Running, SOON).await?;
        report_elapsed("a restarted server has adopted its VM", started);
        ensure!(seen.pid == vm.pid && only_qemu(&cluster, &vm)? == pid, "{seen:?}");
        // It is really adopted: the server can still control it.
        done(&other.stop_vm(&vm.id, true).await?)?;
        ensure!(cluster.sandbox().vm_qemus(&vm.id).is_empty());
        done(&other.delete_vm(&vm.id, false).await?)?;
        cluster.until_no_leftovers(&other, SOON).await
    });
}

#[test]
fn what_happened_while_a_server_was_away_is_true_after_it_came_back() {
    with_cluster(1, |cluster| async move {
        let node = cluster.nodes().first().context("one")?;
        let client = cluster.client(0)?;
        let mut vms = Vec::new();
        for name in ["stays", "dies", "obeys"] {
            let mut request = bare_vm_request(name);
            // The dead VM is not restarted, so that the test sees which state the server found.
            request.restart = Some(plasmavmc_proto::api::RestartPolicy {
                never: true,
                ..Default::default()
            });
            vms.push(client.create_running(request).await?);
        }
        let [stays, dies, obeys] = vms.as_slice() else {
            anyhow::bail!("three");
        };
        let pid = only_qemu(&cluster, stays)?;
        let victim = Pid::from_raw(only_qemu(&cluster, dies)?).context("a pid")?;
        node.kill();
        kill_process(victim, Signal::KILL)?;
        let started = cluster.restart_node(node, &[])?;
        cluster.until_serving(node).await?;
        let failed = client
            .until_vm(&dies.id, "the dead VM to be told as such", SOON, |vm| {
                !matches!(vm.state(), State::Running | State::Starting | State::Unknown)
            })
            .await?;
        report_elapsed("state is true after a restart", started);
        ensure!(!failed.reason.is_empty(), "it does not say why: {failed:?}");
        let seen = client.until_vm_state(&stays.id, State::Running, SOON).await?;
        ensure!(seen.pid == u32::try_from(pid)?, "{seen:?}");
        done(&client.stop_vm(&obeys.id, true).await?)?;
        for vm in [stays, dies, obeys] {
            done(&client.delete_vm(&vm.id, true).await?)?;
        }
        cluster.until_no_leftovers(&client, SOON).await
    });
}

#[test]
fn a_server_that_is_told_to_end_ends_and_its_vms_run_on() {
    with_cluster(1, |cluster| async move {
        let node = cluster.nodes().first().context("one")?;
        let client = cluster.client(0)?;
        let vm = client.create_running(bare_vm_request("upgraded")).await?;
        let pid = only_qemu(&cluster, &vm)?;
        for _ in 0..3 {
            let begun = Instant::now();
            node.stop()?;
            report_elapsed("a server ends on SIGTERM", begun);
            ensure!(only_qemu(&cluster, &vm)? == pid);
            let started = cluster.restart_node(node, &[])?;
            let client = cluster.until_serving(node).await?;
            client.until_vm_state(&vm.id, State::Running, SOON).await?;
            report_elapsed("it serves again", started);
            ensure!(only_qemu(&cluster, &vm)? == pid);
        }
        Ok(())
    });
}

#[test]
fn a_leader_that_is_killed_leaves_a_cluster_that_creates_vms() {
    with_cluster(3, |cluster| async move {
        let leader = cluster.leader(&cluster.client(0)?).await?;
        let killed = leader.kill();
        let other = cluster.other_nodes(leader).first().context("another")?.client()?;
        let vm = create_despite(&other, SOON).await?;
        report_elapsed("a VM runs that was ordered after the leader's death", killed);
        ensure!(vm.host != leader.name, "it is placed on a dead host: {vm:?}");
        cluster.restart_node(leader, &[])?;
        cluster.until_all_formed().await
    });
}

/// Calls during an election may be refused, so they are repeated with the same request id.
async fn create_despite(
    client: &plasmavmc_tests::lab::cluster::Client,
    within: Duration,
) -> Result<plasmavmc_proto::api::Vm> {
    let mut request = bare_vm_request("after-the-leader");
    request.wait = true;
    request.request_id = "create-after-the-leader".to_owned();
    let created =
        plasmavmc_tests::lab::cluster::until("a VM", within, async || client.create_vm(request.clone()).await).await?;
    client.until_vm_state(&created.id, State::Running, within).await
}

/// Reads the console through the command line until this text appears.
async fn until_shown(cluster: &LoopbackCluster, server: &str, wanted: &str, within: Duration) -> Result<()> {
    until("the console", within, async || {
        let output = tokio::process::Command::new(&cluster.programs().cli)
            .args(["--server", server, "vm", "console", "lonely", "--linger", "500ms"])
            .stdin(std::process::Stdio::null())
            .output()
            .await;
        let output = output.map_err(|error| error.to_string())?;
        let text = format!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        if text.contains(wanted) { Ok(()) } else { Err(text) }
    })
    .await
}

mod slow {
    use super::*;

    #[test]
    fn the_console_of_a_vm_here_needs_no_quorum() {
        with_cluster(3, |cluster| async move {
            let vm = cluster.client(0)?.create_running(micro_request("lonely", "")?).await?;
            let owner = cluster.node_by_name(&vm.host)?;
            until_shown(&cluster, &owner.api, "micro: booted", BOOT).await?;
            for other in cluster.other_nodes(owner) {
                other.kill();
            }
            until_shown(&cluster, &owner.api, "micro: booted", SOON).await?;
            let refused = owner.client()?.get_vm(&vm.id).await;
            let is_cut_off = refused.as_ref().is_err_and(|status| {
                let remedy = status
                    .get_details_error_info()
                    .and_then(|info| info.metadata.get("remedy").cloned());
                code_and_reason(status) == (Code::Unavailable, "NO_QUORUM".to_owned()) && remedy.is_some()
            });
            ensure!(is_cut_off, "{refused:?}");
            Ok(())
        });
    }
}

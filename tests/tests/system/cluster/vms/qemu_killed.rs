//! Scenario 4: a QEMU is killed. The reported state is correct within a second, and the restart policy is applied.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{RestartPolicy, Vm};
use plasmavmc_tests::lab::cluster::{Client, LoopbackCluster, bare_vm_request, report_elapsed, with_cluster};
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::{SOON, done, only_qemu};

#[test]
fn a_killed_qemu_is_told_at_once_and_started_again() {
    with_cluster(3, |cluster| async move {
        let clients = cluster
            .nodes()
            .iter()
            .map(|node| node.client())
            .collect::<Result<Vec<_>>>()?;
        let first = clients.first().context("three")?;
        let vm = first.create_running(bare_vm_request("phoenix")).await?;
        let pid = only_qemu(&cluster, &vm)?;
        let killed = kill(pid)?;
        for client in &clients {
            client
                .until_vm(&vm.id, "the state to leave RUNNING", SOON, |seen| {
                    seen.state() != State::Running || seen.pid != vm.pid
                })
                .await?;
        }
        report_elapsed("all nodes know that a QEMU was killed", killed);
        let again = first
            .until_vm(&vm.id, "it to run again", SOON, |seen| {
                seen.state() == State::Running && seen.pid != vm.pid
            })
            .await?;
        report_elapsed("it runs again", killed);
        ensure!(again.host == vm.host && again.last_exit.contains('9'), "{again:?}");
        only_qemu(&cluster, &again)?;
        Ok(())
    });
}

async fn crash_until_failed(cluster: &LoopbackCluster, client: &Client, vm: &Vm) -> Result<Vm> {
    let mut crashes = 0;
    let mut last = vm.pid;
    let begun = Instant::now();
    let mut pid = only_qemu(cluster, vm)?;
    loop {
        kill(pid)?;
        crashes += 1;
        let seen = client
            .until_vm(&vm.id, "another start, or the end of them", SOON, |seen| {
                seen.state() == State::Failed || (seen.state() == State::Running && seen.pid != last)
            })
            .await?;
        if seen.state() == State::Failed {
            report_elapsed(&format!("given up after {crashes} crashes"), begun);
            ensure!(crashes == 3, "two restarts were allowed, {crashes} crashes were seen");
            return Ok(seen);
        }
        ensure!(crashes < 10, "it is started for ever");
        last = seen.pid;
        pid = only_qemu(cluster, vm)?;
    }
}

fn kill(pid: i32) -> Result<Instant> {
    let killed = Instant::now();
    kill_process(Pid::from_raw(pid).context("a pid")?, Signal::KILL)?;
    Ok(killed)
}

mod slow {
    use super::*;

    #[test]
    fn a_crash_loop_ends_in_failed_with_the_reason_and_a_start_begins_anew() {
        with_cluster(1, |cluster| async move {
            let client = cluster.client(0)?;
            let mut request = bare_vm_request("doomed");
            request.restart = Some(RestartPolicy {
                never: false,
                tries: 2,
                window_s: 600,
            });
            let vm = client.create_running(request).await?;
            let failed = crash_until_failed(&cluster, &client, &vm).await?;
            ensure!(!failed.reason.is_empty(), "it does not say why: {failed:?}");
            ensure!(cluster.sandbox().vm_qemus(&vm.id).is_empty(), "a failed VM runs");
            let explained = client
                .vms()
                .explain_vm(plasmavmc_proto::api::ExplainVmRequest { id: vm.id.clone() })
                .await?
                .into_inner();
            ensure!(!explained.summary.is_empty(), "{explained:?}");
            done(&client.start_vm(&vm.id).await?)?;
            client.until_vm_state(&vm.id, State::Running, SOON).await?;
            done(&client.delete_vm(&vm.id, true).await?)?;
            cluster.until_no_leftovers(&client, SOON).await
        });
    }

    /// The median counts, because other tests run beside this one.
    #[test]
    fn every_server_knows_within_a_second_that_a_qemu_was_killed() {
        with_cluster(3, |cluster| async move {
            let clients = [cluster.client(0)?, cluster.client(1)?, cluster.client(2)?];
            let mut times = Vec::new();
            for number in 0..5 {
                let request = bare_vm_request(&format!("vm-{number}"));
                let vm = clients[0].create_running(request).await?;
                let killed = kill(only_qemu(&cluster, &vm)?)?;
                for client in &clients {
                    let is_known = |seen: &Vm| seen.state() != State::Running || seen.pid != vm.pid;
                    client.until_vm(&vm.id, "the death of its QEMU", SOON, is_known).await?;
                }
                times.push(report_elapsed("all servers know that a QEMU was killed", killed));
            }
            times.sort_unstable();
            ensure!(times[times.len() / 2].as_millis() <= 1000, "{times:?}");
            Ok(())
        });
    }
}

//! I9: a graceful action begins only if the guest agent has just answered. Otherwise it fails at once with a reason.
//! Only the shutdown of a host presses the power button instead.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{Operation, RebootVmRequest, RestartVmRequest, StopVmRequest, operation};
use plasmavmc_tests::lab::cluster::{Client, micro_request, report_elapsed, with_cluster};
use tonic::{Code, Status};

use crate::cluster::vms::disks::typed;
use crate::cluster::{BOOT, SOON, done, only_qemu};

#[test]
fn graceful_actions_need_an_agent_that_answers_and_refuse_without_one() {
    with_cluster(1, |cluster| async move {
        let client = cluster.client(0)?;
        let begun = Instant::now();
        let willing = client.create_running(micro_request("willing", "")?).await?;
        let mute = client.create_running(micro_request("mute", "micro.do=mute")?).await?;
        let answers = |vm: &plasmavmc_proto::api::Vm| vm.agent == "responding";
        client
            .until_vm(&willing.id, "the agent to answer", BOOT, answers)
            .await?;
        report_elapsed("an agent answers after its VM was ordered", begun);

        // A restart stops the guest gracefully first. The script of runbook 5 shows that a graceful stop works, too.
        let first = only_qemu(&cluster, &willing)?;
        let request = RestartVmRequest {
            id: willing.id.clone(),
            wait: true,
            ..Default::default()
        };
        done(&client.vms().restart_vm(request).await?.into_inner())?;
        ensure!(only_qemu(&cluster, &willing)? != first, "a restart is a new process");
        done(&client.delete_vm(&willing.id, true).await?)?;

        client
            .until_vm(&mute.id, "the mute agent to be known as such", BOOT, |vm| {
                vm.agent == "not_responding"
            })
            .await?;
        refuses(&client, &mute.id).await?;
        ensure!(
            client.get_vm(&mute.id).await?.state() == State::Running,
            "it was touched"
        );
        done(&client.stop_vm(&mute.id, true).await?).context("forcing power off")?;
        done(&client.delete_vm(&mute.id, false).await?)?;
        cluster.until_no_leftovers(&client, SOON).await
    });
}

#[test]
fn a_host_that_shuts_down_presses_the_power_button_and_names_the_guests_that_it_kills() {
    with_cluster(1, |cluster| async move {
        let client = cluster.client(0)?;
        // Both require an agent, and have none. Only the first one has a guest, which obeys the power button.
        let create = "vm create --vcpus 1 --memory 64M --display none --agent required";
        let kernel = plasmavmc_types::DirectBoot::BUILT_IN_KERNEL;
        typed(
            &cluster,
            &format!("{create} willing --kernel {kernel} --disk pool=default,size=16M"),
        )
        .await?;
        typed(&cluster, &format!("{create} deaf")).await?;

        let shut_down = "host prepare-shutdown --this-host --vms stay --guest-timeout";
        typed(&cluster, &format!("{shut_down} 1h --no-wait")).await?;
        let willing = client.until_vm_state("willing", State::Stopped, SOON).await?;
        ensure!(willing.last_exit.starts_with("exited after the guest"), "{willing:?}");

        let said = typed(&cluster, &format!("{shut_down} 1s")).await?;
        ensure!(said.contains("did not shut down: deaf."), "{said}");
        let events = typed(&cluster, "events").await?;
        ensure!(events.contains("VM deaf was killed for the shutdown"), "{events}");
        ensure!(!events.contains("VM willing was killed"), "{events}");
        Ok(())
    });
}

async fn refuses(client: &Client, id: &str) -> Result<()> {
    let wait = true;
    let stop = StopVmRequest {
        id: id.to_owned(),
        wait,
        ..Default::default()
    };
    let reboot = RebootVmRequest {
        id: id.to_owned(),
        wait,
        ..Default::default()
    };
    let restart = RestartVmRequest {
        id: id.to_owned(),
        wait,
        ..Default::default()
    };
    for action in ["stop", "reboot", "restart"] {
        let begun = Instant::now();
        let mut vms = client.vms();
        let answer = match action {
            "stop" => vms.stop_vm(stop.clone()).await,
            "reboot" => vms.reboot_vm(reboot.clone()).await,
            _ => vms.restart_vm(restart.clone()).await,
        };
        let took = report_elapsed(&format!("{action} of a VM with a silent agent is refused"), begun);
        is_agent_silent(answer.map(tonic::Response::into_inner)).with_context(|| action)?;
        ensure!(took < Duration::from_secs(20), "it took {took:?}");
    }
    Ok(())
}

/// The refusal can come from the call or from the operation; code and reason are the same.
fn is_agent_silent(answer: Result<Operation, Status>) -> Result<()> {
    match answer {
        Err(status) => {
            let (code, reason) = plasmavmc_tests::lab::cluster::code_and_reason(&status);
            ensure!(
                code == Code::FailedPrecondition && reason == "AGENT_UNRESPONSIVE",
                "{status:?}"
            );
        }
        Ok(operation) => {
            let error = operation.error.clone().unwrap_or_default();
            let is_refused = operation.state() == operation::State::Failed;
            let is_precondition = error.code == Code::FailedPrecondition as u32 && error.reason == "AGENT_UNRESPONSIVE";
            ensure!(is_refused && is_precondition, "{operation:?}");
        }
    }
    Ok(())
}

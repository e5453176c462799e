//! Guests that misbehave in their shutdown. Each order ends in time, in the right state, and with a reason if it has
//! failed. No VM stays off that is wanted on.

mod slow {
    use anyhow::{Context, Result, bail, ensure};
    use plasmavmc_proto::api::vm::State;
    use plasmavmc_proto::api::{
        ExecInGuestRequest, Operation, RebootVmRequest, RestartVmRequest, StopVmRequest, Vm, exec_end,
    };
    use plasmavmc_tests::lab::cluster::{Client, micro_request, until, with_cluster};

    use crate::cluster::{BOOT, SOON, done, only_qemu};

    /// The host, and after it the controller, end an order a few seconds after its deadline.
    const DEADLINE_GRACE_MS: u64 = 6000;

    /// What the guest has in place of its program `shutdown`, and whether that powers it off.
    const SHUTDOWNS: [(&str, bool); 4] = [
        ("exit 0", false),
        ("exec sleep 100000", false),
        (
            "mv /bin/qemu-ga /bin/lost; killall -9 qemu-ga; sleep 2; exec /bin/micro poweroff",
            true,
        ),
        // Before its agent has answered, and also if it was to be rebooted.
        ("exec poweroff -f", true),
    ];

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Order {
        Stop,
        Reboot,
        Restart,
    }

    /// Runs a command in the guest, which must succeed, and returns its output.
    async fn shell(client: &Client, id: &str, script: &str) -> Result<String> {
        let request = ExecInGuestRequest {
            id: id.to_owned(),
            program: "/bin/sh".to_owned(),
            arguments: vec!["-c".to_owned(), script.to_owned()],
            timeout_s: 20,
            ..ExecInGuestRequest::default()
        };
        let mut pieces = client.guests().exec_in_guest(request).await?.into_inner();
        let mut stdout = Vec::new();
        while let Some(piece) = pieces.message().await? {
            stdout.extend(piece.stdout);
            if let Some(end) = piece.end {
                ensure!(end.end == Some(exec_end::End::ExitCode(0)), "{script:?}: {end:?}");
                return Ok(String::from_utf8(stdout)?);
            }
        }
        bail!("{script:?}: the server did not say how it ended")
    }

    /// Waits until the guest answers in another boot than this one, and returns its id.
    async fn until_new_boot(client: &Client, id: &str, before: &str) -> Result<String> {
        until("the guest to answer in a new boot", BOOT, async || {
            let now = shell(client, id, "cat /proc/sys/kernel/random/boot_id").await?;
            ensure!(now != before, "it is the same boot");
            anyhow::Ok(now)
        })
        .await
    }

    /// Gives the order, and returns its operation when that has ended.
    async fn give(client: &Client, id: &str, order: Order, timeout_s: u32) -> Result<Operation> {
        let (id, mut vms) = (id.to_owned(), client.vms());
        let asked = match order {
            Order::Stop => {
                let request = StopVmRequest {
                    id,
                    timeout_s,
                    ..StopVmRequest::default()
                };
                vms.stop_vm(request).await?
            }
            Order::Reboot => {
                let request = RebootVmRequest {
                    id,
                    timeout_s,
                    ..RebootVmRequest::default()
                };
                vms.reboot_vm(request).await?
            }
            Order::Restart => {
                let request = RestartVmRequest {
                    id,
                    timeout_s,
                    ..RestartVmRequest::default()
                };
                vms.restart_vm(request).await?
            }
        };
        client.until_operation_ends(&asked.into_inner().id, BOOT + SOON).await
    }

    async fn check(client: &Client, id: &str, shutdown: &str, powers_off: bool, order: Order) -> Result<()> {
        let before = until_new_boot(client, id, "").await?;
        let script = format!("printf '#!/bin/sh\\n%s\\n' '{shutdown}' >/bin/shutdown");
        shell(client, id, &script).await?;
        let ended = give(client, id, order, if powers_off { 120 } else { 10 }).await?;
        ensure!(
            ended.updated_at_ms <= ended.deadline_ms + DEADLINE_GRACE_MS,
            "{ended:?}"
        );
        if powers_off {
            done(&ended)?;
        } else {
            let reason = ended.error.as_ref().map(|error| error.reason.as_str());
            ensure!(reason == Some("GUEST_DID_NOT_POWER_OFF"), "{ended:?}");
        }
        let is_on = !powers_off || order != Order::Stop;
        let state = if is_on { State::Running } else { State::Stopped };
        let is_right = |vm: &Vm| vm.state() == state && vm.power_on == is_on;
        client.until_vm(id, "its final state", BOOT, is_right).await?;
        if powers_off && is_on {
            until_new_boot(client, id, &before).await?;
        }
        Ok(())
    }

    #[test]
    fn every_order_ends_rightly_whatever_a_guest_does_in_its_shutdown() {
        with_cluster(1, |cluster| async move {
            let client = cluster.client(0)?;
            let vm = client.create_running(micro_request("unruly", "")?).await?;
            for (shutdown, powers_off) in SHUTDOWNS {
                for order in [Order::Stop, Order::Reboot, Order::Restart] {
                    let outcome = check(&client, &vm.id, shutdown, powers_off, order).await;
                    outcome.with_context(|| format!("{order:?} with {shutdown:?}"))?;
                    // The next boot has the original programs again.
                    done(&client.stop_vm(&vm.id, true).await?)?;
                    done(&client.start_vm(&vm.id).await?)?;
                    only_qemu(&cluster, &vm)?;
                }
            }
            done(&client.delete_vm(&vm.id, true).await?)?;
            cluster.until_no_leftovers(&client, SOON).await
        });
    }
}

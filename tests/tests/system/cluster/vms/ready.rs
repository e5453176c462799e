//! A VM starts once the VM that it depends on is ready: when a port of that guest is open, or a script succeeds in it.

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{
    CreateVmRequest, Dependency, DependencyReached, ExecInGuestRequest, ExplainVmRequest, ReadyWhen, Vm, exec_end,
};
use plasmavmc_tests::lab::cluster::{Client, bare_vm_request, micro_in_network, until};

use crate::cluster::failover::on_hosts;
use crate::cluster::{BOOT, SOON, done};

/// Runs a program in the guest `db` until it ends.
async fn in_db(client: &Client, program: &str, arguments: &[&str]) -> Result<()> {
    let request = ExecInGuestRequest {
        id: "db".to_owned(),
        program: program.to_owned(),
        arguments: arguments.iter().map(|word| (*word).to_owned()).collect(),
        ..ExecInGuestRequest::default()
    };
    let mut pieces = client.guests().exec_in_guest(request).await?.into_inner();
    while let Some(piece) = pieces.message().await? {
        if let Some(end) = piece.end {
            ensure!(end.end == Some(exec_end::End::ExitCode(0)), "{program}: {end:?}");
        }
    }
    Ok(())
}

fn needing(name: &str, needed: &Vm) -> CreateVmRequest {
    let dependency = Dependency {
        vm: needed.id.clone(),
        until: DependencyReached::Ready.into(),
    };
    CreateVmRequest {
        depends_on: vec![dependency],
        ..bare_vm_request(name)
    }
}

/// Creates a VM that needs another one, and waits until the cluster says this about it.
async fn waiting(client: &Client, name: &str, needed: &Vm, says: &str) -> Result<Vm> {
    let vm = client.create_vm(needing(name, needed)).await?;
    until("the reason why it waits", BOOT, async || {
        let request = ExplainVmRequest { id: vm.id.clone() };
        let summary = client.vms().explain_vm(request).await?.into_inner().summary;
        ensure!(summary.contains(says), "{summary}");
        anyhow::Ok(())
    })
    .await?;
    Ok(vm)
}

mod slow {
    use super::*;

    #[test]
    fn a_vm_starts_once_a_port_of_another_one_is_open_or_a_script_succeeds_there() {
        on_hosts(1, |cluster, _| async move {
            let client = cluster.client(0)?;
            let request = CreateVmRequest {
                ready_when: Some(ReadyWhen {
                    port: 5432,
                    ..ReadyWhen::default()
                }),
                ..micro_in_network("db", cluster.host_name(0), ("private", "10.90.1.20"), ":")?
            };
            let db = client.create_running(request).await?;
            let closed = "port 5432 of VM db, which is not accepting connections yet";
            let web = waiting(&client, "web", &db, closed).await?;
            let answers = |vm: &Vm| vm.agent == "responding";
            client.until_vm(&db.id, "the agent to answer", BOOT, answers).await?;
            let web = client.get_vm(&web.id).await?;
            ensure!(web.state() == State::Pending, "the agent alone was enough: {web:?}");
            in_db(&client, "/bin/micro", &["serve", "5432"]).await?;
            client.until_vm_state(&web.id, State::Running, SOON).await?;

            let update = ["vm", "update", "db", "--ready-when", "script:test -e /run/up"];
            let (is_done, said) = cluster.run_program(0, &cluster.programs().cli, &update, SOON).await?;
            ensure!(is_done, "{said}");
            let shop = waiting(
                &client,
                "shop",
                &db,
                "the readiness script of VM db, which has not succeeded yet",
            )
            .await?;
            in_db(&client, "/bin/touch", &["/run/up"]).await?;
            client.until_vm_state(&shop.id, State::Running, SOON).await?;
            let ready = client.get_vm(&db.id).await?.ready_since_ms;
            ensure!(ready > 0, "nobody knows since when it is ready");

            // It was ready in this boot, so a new server does not ask again.
            in_db(&client, "/bin/rm", &["/run/up"]).await?;
            cluster.server(0).context("a server")?.kill();
            cluster.start_server(0, &[])?;
            cluster.until_formed(0, 1).await?;
            let client = cluster.client(0)?;
            client.create_running(needing("late", &db)).await?;
            let still = client.get_vm(&db.id).await?;
            ensure!(still.ready_since_ms == ready, "{still:?}");

            done(&client.stop_vm(&db.id, true).await?)?;
            done(&client.start_vm(&db.id).await?)?;
            waiting(&client, "later", &db, "the readiness script of VM db").await?;
            let anew = client.get_vm(&db.id).await?;
            ensure!(anew.ready_since_ms == 0, "{anew:?}");
            Ok(())
        });
    }
}

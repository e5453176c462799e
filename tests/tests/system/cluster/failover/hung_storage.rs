//! Hanging storage delays only the VMs on it.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use plasmavmc_proto::api::Vm;
use plasmavmc_proto::api::vm::State;
use plasmavmc_tests::failover::guests::counter_guest;
use plasmavmc_tests::lab::cluster::{NamespaceCluster, bare_vm_request, report_elapsed};
use plasmavmc_tests::lab::hosts::HostDiskKind;

use crate::cluster::{SOON, done};

/// More than a host starts at the same time.
const ON_THE_POOL: usize = 12;

#[test]
fn vms_elsewhere_start_at_once_and_those_on_it_when_it_answers() {
    let cluster = NamespaceCluster::build_with_pool(1, HostDiskKind::Directory).unwrap();
    let outcome = cluster.run(async || {
        cluster.form().await?;
        let client = cluster.client(0)?;
        let on_the_pool = |number: usize| {
            let mut request = bare_vm_request(&format!("nas{number}"));
            request.disks = counter_guest(&request.name)?.disks;
            request.powered_off = true;
            Ok(request)
        };
        let requests = (0..ON_THE_POOL).map(on_the_pool).collect::<Result<Vec<_>>>()?;
        let vms = try_join_all(requests.into_iter().map(|request| client.create_vm(request))).await?;

        let hang = cluster.hang_pool(0)?;
        let hung = Instant::now();
        let starts = vms.iter().map(|vm| async {
            let client = cluster.client(0)?;
            done(&client.start_vm(&vm.id).await?)
        });
        let starts = try_join_all(starts);
        let meanwhile = async {
            for vm in &vms {
                client.until_vm_state(&vm.id, State::Starting, SOON).await?;
            }
            let begun = Instant::now();
            client.create_running(bare_vm_request("router")).await?;
            report_elapsed("a VM starts while the storage of others hangs", begun);
            ensure!(begun.elapsed() < Duration::from_secs(5), "it was held up");
            for vm in &vms {
                let waits = |vm: &Vm| {
                    vm.state() == State::Starting && vm.reason.contains("pool shared has not responded since")
                };
                client.until_vm(&vm.id, "it to wait for its pool", SOON, waits).await?;
            }
            drop(hang);
            Ok(())
        };
        tokio::try_join!(starts, meanwhile)?;
        for vm in &vms {
            client.until_vm_state(&vm.id, State::Running, SOON).await?;
        }
        report_elapsed("all storage answers, and all VMs run", hung);
        Ok(())
    });
    if let Err(error) = outcome {
        panic!("{error:?}");
    }
}

mod slow {
    use plasmavmc_proto::api::Affinity;
    use plasmavmc_tests::failover::{create_leased_on, ha_vm_request, leader, until_failed_over};
    use plasmavmc_tests::snapshots::run_script;

    use super::*;
    use crate::cluster::snapshots::with;

    /// A program that inherits an open file closes it when it begins. On NFS that waits for the file server, and so it would
    /// here: with forwarded locks, every close is a call to bindfs.
    #[test]
    fn a_leader_whose_file_server_hangs_keeps_its_lease_and_starts_and_fails_over_vms() {
        with(
            NamespaceCluster::build_with_pool(3, HostDiskKind::Directory),
            async |cluster| {
                let leads = leader(cluster, 0).await?;
                let (dies, asked) = ((leads + 1) % 3, (leads + 2) % 3);
                let client = cluster.client(asked)?;
                let stays = create_leased_on(cluster, leads, ha_vm_request("stays")).await?;
                let mut moves = ha_vm_request("moves");
                moves.affinity.get_or_insert_default().apart_from = vec![stays.id.clone()];
                let moves = create_leased_on(cluster, dies, moves).await?;
                let hang = format!(
                    "nas={}; bindfs --multithreaded --enable-lock-forwarding $nas $nas
                 is_open() {{ stat -Lc %d /proc/$(pgrep -of $SERVER)/task/*/fd/* 2>/dev/null | grep -qx $(stat -c %d $nas); }}
                 soon is_open; kill -STOP $(pgrep -x bindfs)",
                    cluster.shared_pool()?.display()
                );
                run_script(cluster, leads, &hang).await?;

                // More than the server has threads.
                let mut local = Vec::new();
                for number in 0..8 {
                    let mut request = bare_vm_request(&format!("late{number}"));
                    request.wait = false;
                    // The server starts qemu-img for it. QEMU itself is started by the guard.
                    request.disks = vec![plasmavmc_tests::lab::cluster::pool_disk("default", &request.name)];
                    request.disks[0].size_mb = 8;
                    request.affinity = Some(Affinity {
                        hosts: vec![cluster.host_name(leads)],
                        ..Affinity::default()
                    });
                    local.push(client.create_vm(request).await?);
                }
                cluster.lab()[dies].power_cut()?;
                until_failed_over(cluster, asked, &moves, SOON).await?;
                for vm in &local {
                    client.until_vm_state(&vm.id, State::Running, SOON).await?;
                }
                let still = client.get_vm(&stays.id).await?;
                ensure!(still.state() == State::Running && still.pid == stays.pid, "{still:?}");
                run_script(cluster, leads, "kill -CONT $(pgrep -x bindfs)")
                    .await
                    .map(drop)
            },
        );
    }
}

//! Hanging storage delays only the VMs on it.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use plasmavmc_proto::api::{Vm, vm::State};
use plasmavmc_tests::cluster::ha::guests::counting;
use plasmavmc_tests::cluster::{HostedCluster, bare, measured};
use plasmavmc_tests::hosts::DiskPlan;

use super::{SOON, done};

/// More than a host starts at the same time.
const ON_THE_POOL: usize = 12;

#[test]
fn vms_elsewhere_start_at_once_and_those_on_it_when_it_answers() {
    let cluster = HostedCluster::build_with_pool(1, DiskPlan::Directory).unwrap();
    let outcome = cluster.run(async || {
        cluster.form().await?;
        let client = cluster.client(0)?;
        let on_the_pool = |number: usize| {
            let mut request = bare(&format!("nas{number}"));
            request.disks = counting(&request.name)?.disks;
            request.powered_off = true;
            Ok(request)
        };
        let requests = (0..ON_THE_POOL).map(on_the_pool).collect::<Result<Vec<_>>>()?;
        let vms = try_join_all(requests.into_iter().map(|request| client.create(request))).await?;

        let hang = cluster.hang_pool(0)?;
        let hung = Instant::now();
        let starts = vms.iter().map(|vm| async {
            let client = cluster.client(0)?;
            done(&client.start(&vm.id).await?)
        });
        let starts = try_join_all(starts);
        let meanwhile = async {
            for vm in &vms {
                client.until_state(&vm.id, State::Starting, SOON).await?;
            }
            let begun = Instant::now();
            client.running(bare("router")).await?;
            measured("a VM starts while the storage of others hangs", begun);
            ensure!(begun.elapsed() < Duration::from_secs(5), "it was held up");
            for vm in &vms {
                let waits = |vm: &Vm| {
                    vm.state() == State::Starting && vm.reason.contains("its pool shared has not answered since")
                };
                client.until_vm(&vm.id, "it to wait for its pool", SOON, waits).await?;
            }
            drop(hang);
            Ok(())
        };
        tokio::try_join!(starts, meanwhile)?;
        for vm in &vms {
            client.until_state(&vm.id, State::Running, SOON).await?;
        }
        measured("all storage answers, and all VMs run", hung);
        Ok(())
    });
    if let Err(error) = outcome {
        panic!("{error:?}");
    }
}

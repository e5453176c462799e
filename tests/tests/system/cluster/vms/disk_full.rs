//! A full disk under a server: it refuses what it cannot store, running VMs continue, and free space alone repairs it.
//! Guests whose disks grow there are paused before the disk is full.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{Affinity, DiskCache, Vm};
use plasmavmc_tests::failover::guests::{start_ledger_reader, until_ledger_entry, workload_guest};
use plasmavmc_tests::lab::cluster::{
    Client, NamespaceCluster, SHARED_POOL, bare_vm_request, code_and_reason, report_elapsed, until,
};
use plasmavmc_tests::lab::hosts::HostDiskKind;
use plasmavmc_tests::snapshots::run_script;
use tonic::{Code, Status};

use crate::cluster::{BOOT, SOON, done};

const DISK: HostDiskKind = HostDiskKind::Limited { mib: 160 };

fn with_full_disks(hosts: usize, test: impl AsyncFnOnce(&NamespaceCluster) -> Result<()> + Send) {
    let cluster = NamespaceCluster::build_with_disks(hosts, DISK).unwrap();
    let outcome = cluster.run(|| async {
        cluster.form().await?;
        test(&cluster).await
    });
    if let Err(error) = outcome {
        panic!("{error:?}");
    }
}

#[test]
fn a_full_disk_refuses_what_cannot_be_kept_and_stops_nothing() {
    with_full_disks(1, async |cluster| {
        let client = cluster.client(0)?;
        let kept = client.create_running(bare_vm_request("kept")).await?;
        let qemus = cluster.qemus(0);
        cluster.lab()[0].fill_disk()?;
        let mut attempts = 0;
        let (request, refused) = until("a refusal for want of room", SOON, async || {
            // A new name each time: a request that was accepted before the disk space was checked would be answered
            // again.
            attempts += 1;
            let mut request = bare_vm_request(&format!("too-much-{attempts}"));
            request.powered_off = true;
            request.request_id = request.name.clone();
            match client.create_vm(request.clone()).await {
                Err(status) if code_and_reason(&status) == (Code::ResourceExhausted, "DISK_FULL".to_owned()) => {
                    Ok((request, status))
                }
                other => Err(format!("{other:?}")),
            }
        })
        .await?;
        ensure!(refused.message().contains("free up space"), "no remedy: {refused:?}");
        ensure!(cluster.qemus(0) == qemus, "a VM was touched");

        let freed = Instant::now();
        cluster.lab()[0].free_disk()?;
        let created = until("room to be noticed", SOON, async || {
            client.create_vm(request.clone()).await
        })
        .await?;
        report_elapsed("a VM is accepted after there is room", freed);
        client.until_vm_state(&created.id, State::Stopped, SOON).await?;
        let back = client.until_vm_state(&kept.id, State::Running, SOON).await?;
        ensure!(back.pid == kept.pid, "{back:?}");
        for vm in client.list_vms().await? {
            done(&client.delete_vm(&vm.id, true).await?)?;
        }
        ensure!(cluster.qemus(0).is_empty());
        Ok(())
    });
}

/// The space that is left for the guest, and how much it writes. The pool keeps 96 MiB free.
const ROOM_MB: u64 = 136;
const WANTED_MB: u64 = 60;

/// The start of the message about the pool.
const SHORT: &str = "pool default has";

fn is_paused(vm: &Vm) -> bool {
    vm.state() == State::Paused && vm.reason.contains(SHORT)
}

async fn until_warned(client: &Client) -> Result<()> {
    until("a warning", SOON, async || {
        let status = client.status().await.map_err(|status| status.to_string())?;
        match status.problems.iter().any(|problem| problem.text.contains(SHORT)) {
            true => Ok(()),
            false => Err(format!("{status:?}")),
        }
    })
    .await
}

async fn until_written(image: &Path) -> Result<()> {
    until("all to be written", BOOT, async || {
        let file = std::fs::metadata(image).map_err(|error| error.to_string())?;
        match (file.blocks() * 512) >> 20 {
            written_mb if written_mb >= WANTED_MB => Ok(()),
            written_mb => Err(format!("{written_mb} MiB are")),
        }
    })
    .await
}

fn free_mb(disk: &Path) -> Result<u64> {
    let found = rustix::fs::statvfs(disk)?;
    Ok((found.f_bavail * found.f_frsize) >> 20)
}

mod slow {
    use super::*;

    #[test]
    fn a_guest_that_fills_its_pool_waits_and_goes_on_when_there_is_room() {
        let cluster = NamespaceCluster::build_with_pool(1, HostDiskKind::Limited { mib: 400 }).unwrap();
        let outcome = cluster.run(async || {
            cluster.form().await?;
            let client = cluster.client(0)?;
            let disk = cluster.lab()[0].disk_from_outside();
            // The store takes its reserve a moment after its start, which would leave less than `ROOM_MB`.
            run_script(&cluster, 0, "soon says . find $POOL/../.. -name reserve_file").await?;
            let beside = disk.join("beside");
            let taken = free_mb(disk)?.checked_sub(ROOM_MB).context("the disk is too small")?;
            std::fs::write(&beside, vec![0xa5_u8; usize::try_from(taken << 20)?])?;
            let elsewhere = workload_guest("elsewhere", "count-disk", SHARED_POOL, 8)?;
            let elsewhere = client.create_running(elsewhere).await?;
            let mut request = workload_guest("fills", "fill-disk", "default", WANTED_MB)?;
            // Direct I/O on a tmpfs does not work with every kernel.
            request.disks[0].set_cache(DiskCache::Writeback);
            let mut late = bare_vm_request("late");
            late.disks.clone_from(&request.disks);
            let fills = client.create_running(request).await?;
            let paused = client.until_vm(&fills.id, "it to wait", BOOT, is_paused).await?;
            println!("measured: {} MiB are left: {}", free_mb(disk)?, paused.reason);
            until_warned(&client).await?;
            // The store still has enough space. New VMs are not started there, and guests elsewhere continue.
            let late = client.create_vm(late).await?;
            let waits = |vm: &Vm| vm.state() == State::Starting && vm.reason.contains(SHORT);
            client
                .until_vm(&late.id, "it to wait with its start", SOON, waits)
                .await?;
            let step = client.operation(&late.operation).await?.step;
            ensure!(step.contains(SHORT), "{step}");
            let counts = start_ledger_reader(&cluster, "elsewhere")?;
            let seen = until_ledger_entry(&counts, "it to count", |_| true).await?.count;
            until_ledger_entry(&counts, "it to go on", |entry| entry.count > seen + 10).await?;

            // The restarted server knows why the VM is paused.
            cluster.server(0).context("a server")?.kill();
            cluster.start_server(0, &[])?;
            cluster.until_formed(0, 1).await?;
            client.until_vm(&fills.id, "it to wait still", SOON, is_paused).await?;
            let freed = Instant::now();
            std::fs::remove_file(&beside)?;
            client.until_vm_state(&fills.id, State::Running, SOON).await?;
            report_elapsed("a VM that waited for room goes on", freed);
            let image = disk.join(format!("plasmavmc/pools/default/fills.{}", fills.id));
            until_written(&image).await?;
            client.until_vm_state(&late.id, State::Running, SOON).await?;
            for before in [&fills, &elsewhere] {
                let now = client.get_vm(&before.id).await?;
                ensure!(now.state() == State::Running && now.pid == before.pid, "{now:?}");
            }
            Ok(())
        });
        if let Err(error) = outcome {
            panic!("{error:?}");
        }
    }

    #[test]
    fn a_full_disk_of_the_leader_costs_an_election() {
        with_full_disks(3, async |cluster| {
            let asked = cluster.client(0)?;
            let leader = asked.status().await?.leader;
            let full = cluster.host_index(&leader)?;
            let others = (0..3).filter(|host| *host != full);
            let others = others
                .map(|host| cluster.client(host))
                .collect::<Result<Vec<Client>>>()?;
            let other = others.first().context("two others")?;
            let began = Instant::now();
            cluster.lab()[full].fill_disk()?;
            until("another leader", SOON, async || match other.status().await {
                Ok(status) if !status.leader.is_empty() && status.leader != leader => Ok(()),
                answer => Err(format!("{answer:?}")),
            })
            .await?;
            report_elapsed("another host leads after the leader's disk was full", began);
            let mut request = bare_vm_request("elsewhere");
            request.request_id = "elsewhere".to_owned();
            // The host with the full disk has no space for QEMU's files either.
            let roomy = (0..3).filter(|host| *host != full).map(|host| format!("h{}", host + 1));
            request.affinity = Some(Affinity {
                hosts: roomy.collect(),
                ..Affinity::default()
            });
            let created: Result<_, _> = until("a VM from the others", SOON, async || {
                other
                    .create_vm(request.clone())
                    .await
                    .map_err(|status: Status| status.to_string())
            })
            .await;
            let created = created?;
            other.until_vm_state(&created.id, State::Running, SOON).await?;
            report_elapsed("a VM runs after the leader's disk was full", began);
            cluster.lab()[full].free_disk()?;
            for host in 0..3 {
                cluster.until_formed(host, 3).await?;
            }
            done(&cluster.client(full)?.delete_vm(&created.id, true).await?)?;
            Ok(())
        });
    }
}

#[test]
fn an_upload_ends_when_others_have_taken_its_room() {
    crate::cluster::snapshots::with(NamespaceCluster::build(1), async |cluster| {
        let steps = r#"
        cp -a $POOL pool; mount -t tmpfs -o size=1700M pool $POOL; cp -a pool/. $POOL; truncate -s 600M big.raw
        plasmavmc image import big.raw >said 2>&1 & upload=$!
        until ls -A $POOL | grep -q upload-; do :; done; kill -STOP $upload
        fallocate -l 300M $POOL/other; kill -CONT $upload
        if wait $upload; then false; fi; says 'room|space' cat said"#;
        run_script(cluster, 0, steps).await.map(drop)
    });
}

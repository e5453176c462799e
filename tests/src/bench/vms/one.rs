//! One VM: from the request until the guest executes, compared with libvirt round by round.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::images::QemuImg;
use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{CreateVmRequest, Disk, DiskLocation, Display};
use plasmavmc_types::DiskFormat;

use super::Figures;
use crate::lab::cluster::{Client, LoopbackCluster, bare_vm_request, describe_vm};
use crate::lab::libvirt::{Libvirt, MEMORY_MB};
use crate::lab::stats::{millis, percentile, rounded};

const DISK_MB: u64 = 1024;

pub async fn measure(cluster: &LoopbackCluster, rounds: usize, figures: &mut Figures) -> Result<()> {
    let directory = cluster.directory().join("one");
    std::fs::create_dir_all(&directory)?;
    let image = directory.join("disk.qcow2");
    let img = QemuImg::find(None).await?;
    img.create("disks[0].location", &image, DiskFormat::Qcow2, DISK_MB)
        .await?;
    let peer = Libvirt::start(&directory, &image).await?;
    let follower = follower_client(cluster).await?;
    let mut request = bare_vm_request("bench-one");
    request.memory_mb = MEMORY_MB;
    request.rng = None;
    request.balloon = None;
    request.pvpanic = None;
    request.set_display(Display::Vnc);
    request.disks.push(Disk {
        name: "root".to_owned(),
        location: Some(DiskLocation {
            location: Some(Location::Path(image.to_string_lossy().into_owned())),
        }),
        size_mb: DISK_MB,
        ..Disk::default()
    });
    request.wait = true;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    // Round 0 is a warm-up for both.
    for round in 0..=rounds {
        for side in [round % 2, 1 - round % 2] {
            let took = if side == 0 {
                time_vm_creation(&follower, &request).await?
            } else {
                peer.time_start_stop().await?.0
            };
            if round > 0 {
                if side == 0 { &mut ours } else { &mut theirs }.push(took);
            }
        }
    }
    let (our, their) = (percentile(&mut ours, 0.5), percentile(&mut theirs, 0.5));
    let worst = percentile(&mut ours, 0.99);
    eprintln!(
        "create to running: {our:.1} ms (p99 {worst:.1}) through a follower, libvirt {their:.1} ms, ratio {:.3}",
        our / their
    );
    for (key, value) in [
        ("create_to_running_p50_ms", our),
        ("create_to_running_p99_ms", worst),
        ("peer_create_ms", their),
        ("create_ratio", our / their),
    ] {
        figures.insert(key, rounded(value));
    }
    figures.insert("rounds", rounds.into());
    Ok(())
}

/// A node that does not lead: requests through it take one more hop.
async fn follower_client(cluster: &LoopbackCluster) -> Result<Client> {
    let leader = cluster.leader(&cluster.client(0)?).await?;
    cluster.other_nodes(leader).first().context("a follower")?.client()
}

async fn time_vm_creation(client: &Client, request: &CreateVmRequest) -> Result<f64> {
    let begun = Instant::now();
    let vm = client.create_vm(request.clone()).await?;
    let took = millis(begun.elapsed());
    ensure!(vm.state() == State::Running, "{}", describe_vm(&vm));
    client.delete_vm(&vm.id, true).await?;
    Ok(took)
}

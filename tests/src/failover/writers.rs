//! Clients that write as much and as fast as they can while hosts die.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_proto::api::{BackingImage, CreateVmRequest, Disk, DiskLocation, UpdateVmRequest, VmSpec};
use prost::Message;
use tokio::task::JoinSet;

use crate::lab::cluster::{Client, NamespaceCluster, bare_vm_request, until};

/// How long a dead server may delay a writer.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of disks with long image paths: together nearly the 64 KB that a specification may have.
const DISKS: usize = 2;
const LAYERS: usize = 8;
const PATH_BYTES: usize = 3_900;

/// Writes until it is dropped.
#[derive(Debug)]
pub struct Writers {
    acked_writes: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

impl Writers {
    /// Each client repeatedly changes its own stopped VM, through one server after the other.
    pub async fn start(cluster: &NamespaceCluster, count: usize) -> Result<Self> {
        let acked_writes = Arc::new(AtomicU64::new(0));
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let hosts = 0..cluster.lab().hosts().len();
            let clients = hosts.map(|host| cluster.client_with_timeout(host, CALL_TIMEOUT));
            let clients = clients.collect::<Result<Vec<_>>>()?;
            let wanted = large_vm_request(&format!("writer-{number}"));
            let spec = VmSpec::decode(wanted.encode_to_vec().as_slice()).context("a request as a specification")?;
            let first = clients.first().context("a host")?;
            let vm = first.create_vm(wanted).await.context("a VM to write to")?;
            tasks.spawn(update_vm_loop(clients, number, vm.id, spec, Arc::clone(&acked_writes)));
        }
        let writers = Self {
            acked_writes,
            _tasks: tasks,
        };
        until("the writers to write", START_TIMEOUT, async || {
            match writers.acked_writes() {
                0 if count > 0 => Err("nothing is written"),
                _ => Ok(()),
            }
        })
        .await?;
        Ok(writers)
    }

    /// How many writes were acknowledged.
    pub fn acked_writes(&self) -> u64 {
        self.acked_writes.load(Ordering::Relaxed)
    }
}

async fn update_vm_loop(clients: Vec<Client>, number: usize, id: String, mut spec: VmSpec, written: Arc<AtomicU64>) {
    for (turn, client) in clients.iter().cycle().enumerate().skip(number) {
        spec.priority = Some(u32::try_from(turn % 256).unwrap_or_default());
        let request = UpdateVmRequest {
            id: id.clone(),
            spec: Some(spec.clone()),
            ..UpdateVmRequest::default()
        };
        // A host that is off does not answer, so the next one is tried.
        if client.vms().update_vm(request).await.is_ok() {
            written.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn large_vm_request(name: &str) -> CreateVmRequest {
    let place = |disk: usize, layer: usize| {
        let path = format!("/{name}/{disk}/{layer}/{}", "x/".repeat(PATH_BYTES / 2));
        Some(DiskLocation {
            location: Some(Location::Path(path.trim_end_matches('/').to_owned())),
        })
    };
    let disk = |disk: usize| Disk {
        name: format!("disk-{disk}"),
        location: place(disk, 0),
        size_mb: 1,
        backing: (1..LAYERS)
            .map(|layer| BackingImage {
                location: place(disk, layer),
                ..BackingImage::default()
            })
            .collect(),
        ..Disk::default()
    };
    CreateVmRequest {
        powered_off: true,
        disks: (0..DISKS).map(disk).collect(),
        ..bare_vm_request(name)
    }
}

//! Gives a new replica the sealed layers of a VM's disks, so that its snapshots survive a failover and a migration.
//!
//! The replica is compared with the disk afterwards, so what the guest reads never depends on these layers.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_kvm::argv::VmResources;
use plasmavmc_kvm::images::layers::{LAYER_INFIX, OVERLAY_INFIX};
use plasmavmc_kvm::images::{QemuImg, backing_name, layers, size_for_display};
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_proto::node::{LayerPiece, LayersRequest};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{peers, task};
use plasmavmc_types::{Address, Disk, VmId};
use rustls::ClientConfig;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use super::{DiskManager, DisksError, layer_tag, own_disks};

const CHUNK_BYTES: u64 = 512 * 1024;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
const INTERRUPTED_MESSAGE: &str =
    "the source host needs the disks for another operation, or the destination host stopped reading";

type LayerSender = mpsc::Sender<Result<LayerPiece, Status>>;

impl DiskManager {
    pub fn send_layers(&self, vm: VmId) -> mpsc::Receiver<Result<LayerPiece, Status>> {
        let (disks, (pieces, sent)) = (self.clone(), mpsc::channel(4));
        task::spawn(async move {
            let last = disks.stream_layers(vm, &pieces).await.map(|()| LayerPiece::default());
            let last = last.map_err(|error| Status::unavailable(error_chain(&error)));
            let _ = timeout(CHUNK_TIMEOUT, pieces.send(last)).await;
        });
        sent
    }

    async fn stream_layers(&self, vm: VmId, pieces: &LayerSender) -> Result<(), DisksError> {
        // So that no layer is merged meanwhile.
        let lock = self.context.vm_locks.lock(vm).await;
        let spec = self.spec(vm)?;
        let paths = self.vm_paths(vm, &spec).await?;
        if let Some(machine) = self.machine(vm) {
            self.recover_chains(&machine).await?;
        }
        let disks: Vec<&Disk> = own_disks(&spec).collect();
        for disk in disks {
            for layer in paths.layers(disk).await?.split_off(1).into_iter().rev() {
                let mut file = File::open(&layer.path).await?;
                loop {
                    let mut data = Vec::with_capacity(CHUNK_BYTES as usize);
                    if (&mut file).take(CHUNK_BYTES).read_to_end(&mut data).await? == 0 {
                        break;
                    }
                    let (disk, tag) = (disk.name.to_string(), layer_tag(&layer).to_owned());
                    let send = pieces.send(Ok(LayerPiece { disk, tag, data }));
                    let is_sent = matches!(timeout(CHUNK_TIMEOUT, send).await, Ok(Ok(())));
                    if !is_sent || lock.has_waiters() {
                        return Err(DisksError::Peer(INTERRUPTED_MESSAGE.to_owned()));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Copies the primary's layers, and makes them the backing chain of a replica's new, empty files.
pub async fn fetch_layers(
    (tls, primary): (&Arc<ClientConfig>, &Address),
    qemu_img: &QemuImg,
    (vm, disks): (VmId, &[Disk]),
    placed: &VmResources,
) -> Result<(), DisksError> {
    let peer = |status: Status| DisksError::Peer(format!("failed to copy the snapshots: {}", status.message()));
    let request = LayersRequest { vm: vm.to_string() };
    let call = |mut server: peers::NodeRpcClient| async move { server.fetch_layers(request).await };
    let mut pieces = peers::call(tls, primary, CHUNK_TIMEOUT, call).await.map_err(peer)?;
    let mut next = async || {
        let piece = timeout(CHUNK_TIMEOUT, pieces.message()).await;
        let piece = piece.unwrap_or(Ok(None)).map_err(peer)?;
        piece.ok_or_else(|| peer(Status::unavailable("the transfer was interrupted")))
    };
    let mut piece = next().await?;
    while !piece.disk.is_empty() {
        let disk = disks.iter().find(|disk| disk.name.as_str() == piece.disk);
        let disk = disk.ok_or_else(|| DisksError::NoDisk(piece.disk.clone()))?;
        let (volume, _) = placed.resolve_image("disk", &disk.location)?;
        let mut tags = Vec::new();
        while piece.disk == disk.name.as_str() {
            let tag = Some(piece.tag.clone()).filter(|tag| layers::is_tag(tag));
            let tag = tag.ok_or(io::Error::from(io::ErrorKind::InvalidData))?;
            let path = layers::sibling_path(volume, LAYER_INFIX, &tag);
            let mut file = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(path)
                .await?;
            while piece.disk == disk.name.as_str() && piece.tag == tag {
                file.write_all(&piece.data).await?;
                piece = next().await?;
            }
            file.flush().await?;
            file.sync_all().await?;
            tags.push(tag);
        }
        attach_backing_chain(qemu_img, volume, &tags).await?;
    }
    Ok(())
}

/// `tags` are the layers that have arrived, oldest first.
async fn attach_backing_chain(qemu_img: &QemuImg, volume: &Path, tags: &[String]) -> Result<(), DisksError> {
    let (Some(oldest), Some(newest)) = (tags.first(), tags.last()) else {
        return Ok(());
    };
    let (oldest, empty) = (layers::sibling_path(volume, LAYER_INFIX, oldest), volume.to_owned());
    let inspect = move || {
        Ok((
            backing_name(&oldest)? == backing_name(&empty)?,
            size_for_display(&empty)?,
        ))
    };
    let (has_same_image, size_bytes) = blocking_io(inspect).await?;
    let (overlay, volume) = (layers::sibling_path(volume, OVERLAY_INFIX, newest), volume.to_owned());
    if !has_same_image {
        tracing::warn!(file = %volume.display(), "snapshots not copied: the base image has a different path on this host");
        return Ok(blocking_io(move || layers::remove_unused(&volume)).await?);
    }
    qemu_img
        .create_overlay(
            &overlay,
            &layers::sibling_path(&volume, LAYER_INFIX, newest),
            size_bytes,
        )
        .await?;
    Ok(blocking_io(move || layers::rename_durably(&overlay, &volume)).await?)
}

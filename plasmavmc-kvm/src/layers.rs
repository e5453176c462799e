//! Seals and merges the layers of disks while a QEMU process has them open: the VM itself, or a storage daemon.
//!
//! ```text
//!   seal    create the overlay, add its nodes --> link VOLUME as the layer --> overlay becomes VOLUME --> QEMU switches
//!   merge   QEMU copies a layer down --> flush --> QEMU drops the layer --> the one below gets its name
//! ```
//! After every step, the files contain all that the guest has written, so QEMU or the host may die at any time. If only
//! the server dies, QEMU and the files may differ by one step. [`LayerChain::recover`] detects that, and runs before
//! everything else. The caller ensures that nobody else changes or opens the files meanwhile.
//!
//! A layer is called `<volume>.<VM id>.layer-<operation>`. Overlays have subclusters, so a small write copies nothing,
//! but checksums and resyncs read whole clusters.
//!
//! Must never: let QEMU write to a file that has a layer with data above it; let it drop a layer before the flush of
//! the one below has succeeded.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use plasmavmc_types::{Disk, FileKind, ShortName};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::argv::{
    VolumeLayer, disk_node, layer_node, layer_nodes, layer_prefix, merge_target_options, sealed_layer_nodes, top_node,
};
use crate::images::layers::MAX_LAYERS;
use crate::images::{ImageError, QemuImg, layers as files};
use crate::pool_fs;
use crate::qmp::{Qmp, QmpError};
use crate::refused::PreflightError;
use crate::replicas::graph::BlockGraph;

/// How often a merge checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A merge that has not advanced for so long has failed.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for the copy of a merge: this much, and some more for each MiB of the disk. Slow storage needs far less, but
/// a QEMU that was taken over can claim progress for ever.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);
const COPY_SECONDS_PER_MB: u64 = 2;

#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    #[error(transparent)]
    Qmp(#[from] QmpError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Refused(#[from] PreflightError),
    #[error("cannot read or modify the disk files")]
    Io(#[from] io::Error),
    #[error("the files of disk {0} are not those that its QEMU has opened: restart or migrate the VM once")]
    ChainMismatch(ShortName),
    #[error("disk {0} is not plugged into the running VM, whose status says why: restart the VM, or remove the disk")]
    NotPluggedIn(ShortName),
    #[error("disk {0} has too many layers: try again after deleted snapshots have been merged")]
    TooManyLayers(ShortName),
    #[error("failed to merge two layers of disk {disk}: {problem}")]
    MergeFailed { disk: ShortName, problem: String },
}

/// Runs I/O that may hang with a pool on a blocking thread.
pub async fn blocking_io<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// One disk, and the monitor of the program that has it open.
#[derive(Debug, Clone)]
pub struct LayerChain {
    pub qmp: Qmp,
    pub disk: Disk,
    pub volume: PathBuf,
}

/// A disk whose files are sealed already. QEMU still has to switch to the new one.
#[derive(Debug)]
pub struct PreparedSeal(Value);

/// A merge that has copied everything.
#[derive(Debug)]
pub struct OpenMerge {
    options: Value,
    target: File,
}

impl LayerChain {
    pub async fn run_volume_io<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let volume = self.volume.clone();
        blocking_io(move || work(&volume)).await
    }

    fn node_name(&self, layer: &VolumeLayer) -> String {
        layer_node(&self.disk, layer.inode)
    }

    /// Makes the files and QEMU agree after an interrupted change, and returns the layers.
    pub async fn recover(&self) -> Result<Vec<VolumeLayer>, LayerError> {
        cancel_merge(&self.qmp, &self.disk.name).await?;
        let (graph, prefix) = (query_block_graph(&self.qmp).await?, layer_prefix(&self.disk.name));
        let open = graph.backing_chain(&disk_node(&self.disk.name));
        let open: Vec<&str> = open.into_iter().take_while(|node| node.starts_with(&prefix)).collect();
        let mut layers = self.run_volume_io(files::read_chain).await?;
        let is_open = |layer: &VolumeLayer| open.contains(&self.node_name(layer).as_str());
        // The overlay of a seal that QEMU has not switched to, or a layer that it has merged into the next one.
        let extra = layers.windows(2).find(|pair| !is_open(&pair[0]) && is_open(&pair[1]));
        if let Some([extra, below]) = extra.filter(|_| layers.len() == open.len() + 1) {
            let (extra, below) = (extra.path.clone(), below.path.clone());
            let repair = move |volume: &Path| {
                if extra != volume || files::is_unwritten(&extra)? {
                    files::rename_durably(&below, &extra)?;
                }
                files::read_chain(volume)
            };
            layers = self.run_volume_io(repair).await?;
        }
        if !layers.iter().map(|layer| self.node_name(layer)).eq(open) {
            return Err(LayerError::ChainMismatch(self.disk.name.clone()));
        }
        self.run_volume_io(files::remove_unfinished_seal).await?;
        Ok(layers)
    }

    /// Switches reads to the sealed layers, from the backup or the pool that they were copied from. This can be repeated.
    pub async fn attach_sealed_layers(&self) -> Result<(), LayerError> {
        cancel_merge(&self.qmp, &self.disk.name).await?;
        if let Some((active, sealed @ [newest, ..])) = self.run_volume_io(files::read_chain).await?.split_first()
            && !query_block_graph(&self.qmp).await?.has_node(&self.node_name(newest))
        {
            let (nodes, active) = sealed_layer_nodes(&self.disk, active, sealed)?;
            for node in nodes {
                self.qmp.add_block_node(node).await?;
            }
            self.qmp
                .execute_io("blockdev-reopen", json!({ "options": [active] }))
                .await?;
        }
        self.recover().await.map(drop)
    }

    /// Whether QEMU writes to the volume, and not to a file in another pool.
    pub async fn is_writing_volume(&self) -> Result<bool, LayerError> {
        let volume = layer_node(&self.disk, self.run_volume_io(Path::metadata).await?.ino());
        let graph = query_block_graph(&self.qmp).await?;
        Ok(graph.child(&disk_node(&self.disk.name), "file") == Some(volume.as_str()))
    }

    /// Switches writes to the volume, an empty overlay on the file that QEMU writes in another pool. This can be repeated.
    pub async fn switch_to_volume(&self) -> Result<(), LayerError> {
        cancel_merge(&self.qmp, &self.disk.name).await?;
        let overlay = VolumeLayer {
            path: self.volume.clone(),
            inode: self.run_volume_io(Path::metadata).await?.ino(),
        };
        let graph = query_block_graph(&self.qmp).await?;
        let chain = graph.backing_chain(&disk_node(&self.disk.name));
        let written = chain.first().copied().unwrap_or_default();
        if written != self.node_name(&overlay) {
            commit_seals(&self.qmp, vec![self.open_overlay(written, &overlay).await?]).await?;
        }
        Ok(())
    }

    async fn open_overlay(&self, written: &str, overlay: &VolumeLayer) -> Result<PreparedSeal, LayerError> {
        for node in layer_nodes(&self.disk, overlay)? {
            self.qmp.add_block_node(node).await?;
        }
        let nodes = json!({ "node": written, "overlay": self.node_name(overlay) });
        Ok(PreparedSeal(json!({ "type": "blockdev-snapshot", "data": nodes })))
    }

    /// Does the slow part of a seal. If [`commit_seals`] does not follow, [`Self::recover`] undoes it.
    pub async fn prepare_seal(&self, qemu_img: &QemuImg, tag: &str) -> Result<PreparedSeal, LayerError> {
        let layers = self.recover().await?;
        let Some(written) = layers.first().filter(|_| layers.len() < MAX_LAYERS) else {
            return Err(LayerError::TooManyLayers(self.disk.name.clone()));
        };
        let overlay = create_overlay(qemu_img, &self.volume, tag).await?;
        let prepared = self.open_overlay(&self.node_name(written), &overlay).await?;
        install_overlay(&self.volume, tag).await?;
        Ok(prepared)
    }

    /// Prepares a snapshot that the storage takes itself, in the same transaction as the seals of other disks.
    pub async fn prepare_internal_snapshot(&self, name: &str) -> Result<PreparedSeal, LayerError> {
        let data = json!({ "device": device_node(&self.qmp, &self.disk.name).await?, "name": name });
        Ok(PreparedSeal(
            json!({ "type": "blockdev-snapshot-internal-sync", "data": data }),
        ))
    }

    /// Copies the sealed layer above `layers[index]` into it. `None`: `should_cancel` has returned true, which is safe,
    /// because the layer above still covers what has changed below. [`Self::close_merge`] has to follow in any case.
    pub async fn copy_down(
        &self,
        layers: &[VolumeLayer],
        index: usize,
        should_cancel: impl Fn() -> bool,
    ) -> Result<Option<OpenMerge>, LayerError> {
        let (Some(written), Some([_, upper, lower])) = (layers.first(), layers.get(index.wrapping_sub(2)..=index))
        else {
            return Err(LayerError::ChainMismatch(self.disk.name.clone()));
        };
        let graph = query_block_graph(&self.qmp).await?;
        let options = merge_target_options(&self.disk, lower, graph.child(&self.node_name(lower), "backing"))?;
        self.qmp
            .execute_io("blockdev-reopen", json!({ "options": [options] }))
            .await?;
        // A descriptor learns of every failed write since it was opened, even if QEMU was told first.
        let path = lower.path.clone();
        let target = blocking_io(move || pool_fs::open(path)).await?;
        // QEMU commits only below a node that nobody uses, and does not look through the nodes above our layers.
        let id = merge_job_id(&self.disk.name);
        let root = json!({ "driver": "blkdebug", "node-name": id, "image": self.node_name(written) });
        self.qmp.execute_io("blockdev-add", root).await?;
        let commit = json!({
            "job-id": id,
            "device": id,
            "top-node": self.node_name(upper),
            "base-node": self.node_name(lower),
            // The header above keeps its text, because the lower file gets this name.
            "backing-file": upper.path.file_name().map(|name| name.to_string_lossy()),
            // The job itself flushes only after it has dropped the upper layer, and ignores the result.
            "auto-finalize": false,
            "auto-dismiss": false,
        });
        self.qmp.execute_io("block-commit", commit).await?;
        let for_size = Duration::from_secs(self.disk.size_mb.saturating_mul(COPY_SECONDS_PER_MB));
        let limit = COPY_TIMEOUT.saturating_add(for_size);
        let is_copied = await_merge(&self.qmp, &self.disk.name, limit, should_cancel).await?;
        Ok(is_copied.then_some(OpenMerge { options, target }))
    }

    /// Stops the copy of a merge for now, or lets it go on. Fails if there is none. It can be cancelled meanwhile.
    pub async fn hold_merge(&self, is_held: bool) -> Result<(), LayerError> {
        // In bytes per second, and 0 is no limit. Unlike a pause, this is allowed in every state of a job that copies.
        let speed = json!({ "device": merge_job_id(&self.disk.name), "speed": u8::from(is_held) });
        self.qmp.execute_io("block-job-set-speed", speed).await?;
        Ok(())
    }

    /// Tries to let the copy go on until QEMU agrees. Run it only beside [`Self::copy_down`], which has the deadline.
    pub async fn release_merge(&self) {
        while self.hold_merge(false).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets QEMU drop the upper layer.
    pub async fn finalize_merge(&self) -> Result<(), LayerError> {
        let id = merge_job_id(&self.disk.name);
        self.qmp.execute_io("job-finalize", json!({ "id": id })).await?;
        await_merge(&self.qmp, &self.disk.name, STALL_TIMEOUT, || false)
            .await
            .map(drop)
    }

    /// Renames the lower layer, or cancels a merge that was not finalized. The next one copies everything again.
    pub async fn close_merge(&self, lower: &VolumeLayer, has_failed: bool) -> Result<Vec<VolumeLayer>, LayerError> {
        let left = self.recover().await;
        if has_failed {
            let path = lower.path.clone();
            blocking_io(move || files::drop_page_cache(&path)).await?;
        }
        left
    }

    pub async fn flush_merge(&self, merge: &OpenMerge) -> Result<(), LayerError> {
        let (mut options, target) = (merge.options.clone(), merge.target.try_clone()?);
        let failed = |error: &dyn std::error::Error| LayerError::MergeFailed {
            disk: self.disk.name.clone(),
            problem: format!(
                "the flush failed ({error}). Both layers are kept. Check the drives of the pool, and restart or \
                 migrate the VM if this repeats"
            ),
        };
        // QEMU has no command for a flush, but a reopen begins with one.
        options["read-only"] = false.into();
        let reopened = self.qmp.execute_io("blockdev-reopen", json!({ "options": [options] }));
        reopened.await.map_err(|error| failed(&error))?;
        let synced = blocking_io(move || target.sync_data());
        synced.await.map_err(|error| failed(&error))
    }
}

/// Atomically switches the guest's writes to the new overlays of all these disks.
pub async fn commit_seals(qmp: &Qmp, prepared: Vec<PreparedSeal>) -> Result<(), QmpError> {
    let actions: Vec<Value> = prepared.into_iter().map(|prepared| prepared.0).collect();
    let switched = qmp.execute_io("transaction", json!({ "actions": actions }));
    switched.await.map(drop)
}

/// Seals a volume that nobody has open.
pub async fn seal_offline(qemu_img: &QemuImg, disk: &ShortName, volume: &Path, tag: &str) -> Result<(), LayerError> {
    let path = volume.to_owned();
    let flush = move || {
        files::remove_unfinished_seal(&path)?;
        pool_fs::open(&path)?.sync_all()?;
        files::read_chain(&path)
    };
    if blocking_io(flush).await?.len() >= MAX_LAYERS {
        return Err(LayerError::TooManyLayers(disk.clone()));
    }
    let unused = crate::images::check_unused(volume).await;
    unused.map_err(|reason| PreflightError::new(format!("disk {disk}"), reason))?;
    create_overlay(qemu_img, volume, tag).await?;
    Ok(install_overlay(volume, tag).await?)
}

async fn create_overlay(qemu_img: &QemuImg, volume: &Path, tag: &str) -> Result<VolumeLayer, LayerError> {
    let (path, written) = (FileKind::Overlay.path(volume, tag), volume.to_owned());
    let size_bytes = blocking_io(move || crate::images::size_for_display(&written)).await?;
    let sealed = FileKind::Layer.path(volume, tag);
    qemu_img.create_overlay(&path, &sealed, size_bytes).await?;
    let inode = tokio::fs::metadata(&path).await?.ino();
    Ok(VolumeLayer { path, inode })
}

async fn install_overlay(volume: &Path, tag: &str) -> io::Result<()> {
    let sealed = FileKind::Layer.path(volume, tag);
    let overlay = FileKind::Overlay.path(volume, tag);
    let volume = volume.to_owned();
    blocking_io(move || {
        pool_fs::hard_link(&volume, &sealed)?;
        files::sync_parent(&sealed)?;
        files::rename_durably(&overlay, &volume)
    })
    .await
}

fn merge_job_id(disk: &ShortName) -> String {
    format!("{}-merge", layer_prefix(disk))
}

/// The node that the guest's device uses.
async fn device_node(qmp: &Qmp, disk: &ShortName) -> Result<String, QmpError> {
    let has_top = query_block_graph(qmp).await?.has_node(&top_node(disk));
    Ok(if has_top { top_node(disk) } else { disk_node(disk) })
}

/// Adds the block nodes that QEMU does not have yet.
pub(crate) async fn add_missing_nodes(qmp: &Qmp, nodes: &[Value]) -> Result<(), QmpError> {
    let graph = query_block_graph(qmp).await?;
    for node in nodes {
        if !graph.has_node(node["node-name"].as_str().unwrap_or_default()) {
            qmp.add_block_node(node.clone()).await?;
        }
    }
    Ok(())
}

pub(crate) async fn query_block_graph(qmp: &Qmp) -> Result<BlockGraph, QmpError> {
    let answer = qmp.execute_io("x-debug-query-block-graph", json!({}));
    Ok(BlockGraph::from_qmp_reply(&answer.await?))
}

/// Waits for the merge of a disk, if it has one. `true`: it has copied everything, and waits to be finalized. It fails if
/// it still advances after `limit`.
async fn await_merge(
    qmp: &Qmp,
    disk: &ShortName,
    limit: Duration,
    should_cancel: impl Fn() -> bool,
) -> Result<bool, LayerError> {
    let (id, mut events) = (merge_job_id(disk), qmp.events());
    let began = Instant::now();
    let (mut advanced, mut progress, mut is_cancelled) = (began, Value::Null, false);
    let failed = |problem: &str| LayerError::MergeFailed {
        disk: disk.clone(),
        problem: problem.to_owned(),
    };
    loop {
        let jobs = qmp.execute_io("query-jobs", json!({})).await?;
        let Some(job) = jobs.as_array().into_iter().flatten().find(|job| job["id"] == id) else {
            return Ok(false);
        };
        // QEMU refuses both if the job has moved on, or somebody else has done the same.
        if job["status"] == "concluded" {
            let _ = qmp.execute_io("job-dismiss", json!({ "id": id })).await;
            let error = job["error"].as_str().filter(|_| !is_cancelled && !should_cancel());
            return error.map_or(Ok(false), |error| Err(failed(error)));
        }
        if !is_cancelled && should_cancel() {
            let _ = qmp.execute_io("job-cancel", json!({ "id": id })).await;
            is_cancelled = true;
        }
        if !is_cancelled && job["status"] == "pending" {
            return Ok(true);
        }
        // A job that was cancelled has to end, whatever progress QEMU claims.
        if !is_cancelled && job["current-progress"] != progress {
            if began.elapsed() > limit {
                return Err(failed(&format!("QEMU has not finished within {} s", limit.as_secs())));
            }
            (advanced, progress) = (Instant::now(), job["current-progress"].clone());
        } else if advanced.elapsed() > STALL_TIMEOUT {
            return Err(failed("the storage is not responding"));
        }
        let _ = timeout(POLL_INTERVAL, events.next()).await;
    }
}

/// Cancels the merge of a disk, and closes unused layers.
pub(crate) async fn cancel_merge(qmp: &Qmp, disk: &ShortName) -> Result<(), LayerError> {
    await_merge(qmp, disk, STALL_TIMEOUT, || true).await?;
    let prefix = layer_prefix(disk);
    // Each round frees the nodes below. A merge adds one to those of the layers.
    for _ in 0..2 * MAX_LAYERS + 1 {
        let graph = query_block_graph(qmp).await?;
        let Some(unused) = graph.roots().find(|node| node.starts_with(&prefix)) else {
            break;
        };
        qmp.execute_io("blockdev-del", json!({ "node-name": unused })).await?;
    }
    Ok(qmp.release_files().await?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    /// A monitor whose only job advances with every command. It refuses the first attempt to lift its limit.
    async fn serve_endless_job(listener: UnixListener, job: String) -> io::Result<()> {
        let (input, mut output) = listener.accept().await?.0.into_split();
        let greeting = json!({ "QMP": { "version": { "qemu": { "major": 7, "minor": 2, "micro": 0 } } } });
        output.write_all(format!("{greeting}\n").as_bytes()).await?;
        let (mut lines, mut progress) = (BufReader::new(input).lines(), 0_u64);
        let (mut speed, mut has_refused) = (json!(0), false);
        while let Some(line) = lines.next_line().await? {
            let command: Value = serde_json::from_str(&line)?;
            progress += 1;
            let jobs = json!([{ "id": job, "status": "running", "current-progress": progress, "speed": speed }]);
            let mut reply = json!({ "return": jobs, "id": command["id"] });
            let wanted = &command["arguments"]["speed"];
            if wanted.as_u64() == Some(0) && !has_refused {
                has_refused = true;
                reply = json!({ "error": { "class": "GenericError", "desc": "not now" }, "id": command["id"] });
            } else if wanted.is_number() {
                speed.clone_from(wanted);
            }
            output.write_all(format!("{reply}\n").as_bytes()).await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_merge_that_was_held_goes_on_although_the_first_release_fails() {
        let directory = tempfile::tempdir().unwrap();
        let (socket, name) = (directory.path().join("monitor"), ShortName::new("root").unwrap());
        let listener = UnixListener::bind(&socket).unwrap();
        let monitor = tokio::spawn(serve_endless_job(listener, merge_job_id(&name)));
        let patience = Duration::from_secs(20);
        let location = plasmavmc_types::DiskLocation::Volume {
            pool: "default".parse().unwrap(),
            volume: "root".parse().unwrap(),
        };
        let chain = LayerChain {
            qmp: crate::qmp::connect(&socket, patience).await.unwrap().qmp,
            disk: Disk::new(name, location, 64),
            volume: directory.path().join("root"),
        };
        chain.hold_merge(true).await.unwrap();
        timeout(patience, chain.release_merge()).await.unwrap();
        let jobs = chain.qmp.execute_io("query-block-jobs", json!({})).await.unwrap();
        monitor.abort();
        assert_eq!(jobs[0]["speed"], 0);
    }

    #[tokio::test]
    async fn a_merge_that_advances_for_ever_fails() {
        let directory = tempfile::tempdir().unwrap();
        let (socket, disk) = (directory.path().join("monitor"), ShortName::new("root").unwrap());
        let listener = UnixListener::bind(&socket).unwrap();
        let monitor = tokio::spawn(serve_endless_job(listener, merge_job_id(&disk)));
        let patience = Duration::from_secs(20);
        let qmp = crate::qmp::connect(&socket, patience).await.unwrap().qmp;
        let ended = timeout(patience, await_merge(&qmp, &disk, POLL_INTERVAL, || false)).await;
        monitor.abort();
        let error = ended.unwrap().unwrap_err().to_string();
        assert!(error.contains("has not finished within"), "{error}");
    }
}

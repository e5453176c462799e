//! Copies a disk to another volume while the guest writes to it, and switches QEMU to the copy.
//!
//! QEMU's own switch would replace the node that the guest's device uses, whose name has to stay. So the job ends while
//! the guest is paused, and then [`disk_node`] gets the copy as its child. The job outlives the server.
//!
//! The job skips what its source calls unallocated. A raw node, such as [`disk_node`], asks only the newest layer, so
//! the data of all others would be lost. A quorum node calls everything data that is not known to be zeros:
//!
//! ```text
//!   disk node --> quorum --> holder --> newest layer --> older layers --> image
//! ```
//! A quorum shares its child with no other writer. So it begins with the holder on an empty node, and one reopen moves
//! the layers from the disk node to the holder.

use plasmavmc_types::Disk;
use serde_json::{Value, json};

use crate::argv::{disk_node, fnv1a_hash, layer_prefix, pass_through_options};
use crate::layers::{LayerError, add_missing_nodes, cancel_merge, device_node, query_block_graph};
use crate::qmp::Qmp;

/// The mirror job of one disk.
#[derive(Debug, Clone)]
pub struct DiskMirror {
    pub qmp: Qmp,
    pub disk: Disk,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorState {
    /// There is no job, or it has ended without an error.
    Absent,
    /// With the bytes that are done.
    Copying(u64),
    /// The copy is complete, and the guest's writes wait for both volumes.
    Ready,
}

impl DiskMirror {
    fn job_id(&self) -> String {
        format!("mirror-{:x}", fnv1a_hash(self.disk.name.as_str()))
    }

    async fn job_command(&self, command: &str) -> Result<(), LayerError> {
        self.qmp.execute_io(command, json!({ "id": self.job_id() })).await?;
        Ok(())
    }

    /// Puts the quorum node above the layers, if the disk has any, or takes it out. [`cancel_merge`] closes it.
    async fn set_quorum(&self, is_wanted: bool) -> Result<(), LayerError> {
        let name = |role| format!("{}-{role}", layer_prefix(&self.disk.name));
        let [quorum, holder, empty] = ["quorum", "holder", "empty"].map(name);
        let (graph, disk) = (query_block_graph(&self.qmp).await?, disk_node(&self.disk.name));
        let newest = graph.backing_chain(&disk).first().copied();
        let has_quorum = graph.child(&disk, "file") == Some(quorum.as_str());
        let Some(newest) = newest.filter(|it| has_quorum != is_wanted && graph.child(it, "file").is_some()) else {
            return Ok(());
        };
        // The quorum keeps this size, and the guest sees it. The declared size is rounded up.
        let open = self.qmp.execute_io("query-named-block-nodes", json!({ "flat": true }));
        let open = open.await?;
        let layer = open
            .as_array()
            .into_iter()
            .flatten()
            .find(|it| it["node-name"] == newest);
        let size_bytes = layer.and_then(|it| it["image"]["virtual-size"].as_u64());
        let size_bytes = size_bytes.ok_or_else(|| LayerError::ChainMismatch(self.disk.name.clone()))?;
        let passing = |name: &str, below: &str| pass_through_options(&self.disk, name, below);
        let nodes = [
            json!({ "driver": "null-co", "node-name": empty, "size": size_bytes }),
            passing(&holder, &empty),
            json!({
                "driver": "quorum",
                "node-name": quorum,
                "read-only": self.disk.read_only,
                "vote-threshold": 1,
                "read-pattern": "fifo",
                "children": [holder],
            }),
        ];
        add_missing_nodes(&self.qmp, &nodes).await?;
        let options = match is_wanted {
            true => [passing(&disk, &quorum), passing(&holder, newest)],
            false => [passing(&disk, newest), passing(&holder, &empty)],
        };
        let reopened = self.qmp.execute_io("blockdev-reopen", json!({ "options": options }));
        Ok(reopened.await.map(drop)?)
    }

    /// Starts the job. `target` is a node that QEMU has open.
    pub async fn start(&self, target: &str) -> Result<(), LayerError> {
        self.set_quorum(true).await?;
        let source = device_node(&self.qmp, &self.disk.name).await?;
        let arguments = json!({
            "job-id": self.job_id(),
            "device": source,
            "target": target,
            "sync": "full",
            // Otherwise the job may never catch up with a busy guest.
            "copy-mode": "write-blocking",
            "auto-dismiss": false,
            // A job that fails while a pause or a freeze flushes the disks leaves its filter node in QEMU 7.2 for good.
            // So it waits after an error, until `state` cancels it.
            "on-source-error": "stop",
            "on-target-error": "stop",
        });
        self.qmp.execute_io("blockdev-mirror", arguments).await?;
        Ok(())
    }

    /// Removes a job that has ended, and returns its error.
    pub async fn state(&self) -> Result<MirrorState, LayerError> {
        let jobs = self.qmp.execute_io("query-jobs", json!({})).await?;
        let is_ours = |job: &&Value| job["id"] == self.job_id();
        let Some(job) = jobs.as_array().into_iter().flatten().find(is_ours) else {
            return Ok(MirrorState::Absent);
        };
        if job["status"] == "paused" || job["status"] == "standby" {
            self.cancel_if_failed().await?;
        }
        if job["status"] == "ready" || job["status"] == "standby" {
            return Ok(MirrorState::Ready);
        }
        if job["status"] != "concluded" {
            return Ok(MirrorState::Copying(job["current-progress"].as_u64().unwrap_or(0)));
        }
        self.job_command("job-dismiss").await?;
        job["error"].as_str().map_or(Ok(MirrorState::Absent), |problem| {
            let (disk, problem) = (self.disk.name.clone(), problem.to_owned());
            Err(LayerError::MirrorFailed { disk, problem })
        })
    }

    /// Fails if the job waits because of an I/O error. It also waits briefly while QEMU drains the disk.
    async fn cancel_if_failed(&self) -> Result<(), LayerError> {
        let jobs = self.qmp.execute_io("query-block-jobs", json!({})).await?;
        let mut jobs = jobs.as_array().into_iter().flatten();
        let job = jobs.find(|job| job["device"] == self.job_id());
        let problem = match job.and_then(|job| job["io-status"].as_str()) {
            None | Some("ok") => return Ok(()),
            Some("nospace") => "no space is left in the new pool",
            Some(_) => "a read or a write failed: check both pools",
        };
        self.job_command("job-cancel").await?;
        let (disk, problem) = (self.disk.name.clone(), problem.to_owned());
        Err(LayerError::MirrorFailed { disk, problem })
    }

    /// Whether the guest uses only this node.
    pub async fn has_switched_to(&self, target: &str) -> Result<bool, LayerError> {
        let graph = query_block_graph(&self.qmp).await?;
        Ok(graph.child(&disk_node(&self.disk.name), "file") == Some(target))
    }

    /// Switches to the copy, which has to be ready, while the guest is paused. `options` are those of [`disk_node`].
    pub async fn switch(&self, options: &Value) -> Result<(), LayerError> {
        // For a job that is ready, this copies the rest and flushes it.
        self.qmp
            .execute_io("block-job-cancel", json!({ "device": self.job_id() }))
            .await?;
        self.wait_for_end().await?;
        self.qmp
            .execute_io("blockdev-reopen", json!({ "options": [options] }))
            .await?;
        Ok(())
    }

    async fn wait_for_end(&self) -> Result<(), LayerError> {
        let mut events = self.qmp.events();
        let ended = async {
            while self.state().await? != MirrorState::Absent {
                let _ = tokio::time::timeout(crate::layers::POLL_INTERVAL, events.next()).await;
            }
            Ok(())
        };
        let ended = tokio::time::timeout(crate::qmp::DISK_COMMAND_TIMEOUT, ended).await;
        ended.unwrap_or_else(|_| {
            let (disk, problem) = (self.disk.name.clone(), "the storage is not responding".to_owned());
            Err(LayerError::MirrorFailed { disk, problem })
        })
    }

    /// Cancels the job if there is one, and closes the volume that the guest does not use.
    pub async fn close(&self) -> Result<(), LayerError> {
        // Both fail if there is no job. A job that stays keeps its nodes, which the caller sees.
        let _ = self.job_command("job-cancel").await;
        let _ = self.wait_for_end().await;
        self.wait_for_end().await?;
        self.set_quorum(false).await?;
        cancel_merge(&self.qmp, &self.disk.name).await?;
        for node in crate::argv::image_node_names(&self.disk.name) {
            // QEMU refuses this for an image that is in use, or not open.
            let _ = self.qmp.execute_io("blockdev-del", json!({ "node-name": node })).await;
        }
        Ok(self.qmp.release_files().await?)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use plasmavmc_types::{DiskCache, DiskLocation, ShortName};

    use super::*;
    use crate::argv::{VolumeLayer, layer_node, layer_nodes, sealed_layer_nodes, top_node_options};
    use crate::replicas::start_qemu_without_disks;

    #[tokio::test]
    async fn all_layers_are_copied_also_one_that_is_sealed_meanwhile() {
        let directory = tempfile::tempdir().unwrap();
        let script = "for file in 1 2 3; do qemu-img create -q -f qcow2 $file 4000k; done; truncate -s 4000k copy
            qemu-io -c 'write -q -P 1 1M 64k' 1; qemu-io -c 'write -q -P 2 2M 64k' 2";
        let made = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&directory)
            .status();
        assert!(made.unwrap().success());
        let path = |name: &str| directory.path().join(name);
        let [old, active, next] = [1, 2, 3].map(|inode| VolumeLayer {
            path: path(&inode.to_string()),
            inode,
        });
        let mut disk = Disk::new(
            ShortName::new("root").unwrap(),
            DiskLocation::File { path: path("2") },
            4,
        );
        disk.cache = DiskCache::Writeback;
        let (written, overlay) = (layer_node(&disk.name, 2), layer_node(&disk.name, 3));
        let (mut nodes, format) = sealed_layer_nodes(&disk, &active, &[old]).unwrap();
        nodes.extend([layer_nodes(&disk, &active).unwrap()[0].clone(), format]);
        nodes.push(pass_through_options(&disk, &disk_node(&disk.name), &written));
        nodes.push(top_node_options(&disk, &disk_node(&disk.name)));
        nodes.extend(layer_nodes(&disk, &next).unwrap());
        nodes.push(json!({ "driver": "file", "node-name": "copy", "filename": path("copy") }));
        let (_qemu, qmp) = start_qemu_without_disks().await;
        for node in nodes {
            qmp.execute_io("blockdev-add", node).await.unwrap();
        }

        let mirror = DiskMirror { qmp: qmp.clone(), disk };
        mirror.start("copy").await.unwrap();
        let seal = json!({ "node": written, "overlay": overlay });
        qmp.execute_io("blockdev-snapshot", seal).await.unwrap();
        while mirror.state().await.unwrap() != MirrorState::Ready {}
        let node = disk_node(&mirror.disk.name);
        let chain = [overlay.as_str(), &written, &layer_node(&mirror.disk.name, 1)];
        assert_eq!(query_block_graph(&qmp).await.unwrap().backing_chain(&node), chain);
        let copy = std::fs::read(path("copy")).unwrap();
        assert_eq!([copy[1 << 20], copy[2 << 20]], [1, 2]);

        mirror.close().await.unwrap();
        let graph = query_block_graph(&qmp).await.unwrap();
        assert_eq!(graph.child(&node, "file"), Some(overlay.as_str()));
        assert!(!graph.has_node(&format!("{}-holder", layer_prefix(&mirror.disk.name))));
    }
}

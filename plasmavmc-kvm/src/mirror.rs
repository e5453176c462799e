//! Copies a disk to another volume while the guest writes to it, and switches QEMU to the copy.
//!
//! QEMU's own switch would replace the node that the guest's device uses, whose name has to stay. So the job ends while
//! the guest is paused, and then [`disk_node`] gets the copy as its child. The job outlives the server.

use plasmavmc_types::ShortName;
use serde_json::{Value, json};

use crate::argv::{disk_node, fnv1a_hash};
use crate::layers::{LayerError, cancel_merge, device_node, query_block_graph};
use crate::qmp::Qmp;

/// The mirror job of one disk.
#[derive(Debug, Clone)]
pub struct DiskMirror {
    pub qmp: Qmp,
    pub disk: ShortName,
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
        format!("mirror-{:x}", fnv1a_hash(self.disk.as_str()))
    }

    async fn job_command(&self, command: &str) -> Result<(), LayerError> {
        self.qmp.execute_io(command, json!({ "id": self.job_id() })).await?;
        Ok(())
    }

    /// Starts the job. `target` is a node that QEMU has open.
    pub async fn start(&self, target: &str) -> Result<(), LayerError> {
        let source = device_node(&self.qmp, &self.disk).await?;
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
            let (disk, problem) = (self.disk.clone(), problem.to_owned());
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
        let (disk, problem) = (self.disk.clone(), problem.to_owned());
        Err(LayerError::MirrorFailed { disk, problem })
    }

    /// Whether the guest uses only this node.
    pub async fn has_switched_to(&self, target: &str) -> Result<bool, LayerError> {
        let graph = query_block_graph(&self.qmp).await?;
        Ok(graph.child(&disk_node(&self.disk), "file") == Some(target))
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
            let (disk, problem) = (self.disk.clone(), "the storage is not responding".to_owned());
            Err(LayerError::MirrorFailed { disk, problem })
        })
    }

    /// Cancels the job if there is one, and closes the volume that the guest does not use.
    pub async fn close(&self) -> Result<(), LayerError> {
        // Both fail if there is no job. A job that stays keeps its nodes, which the caller sees.
        let _ = self.job_command("job-cancel").await;
        let _ = self.wait_for_end().await;
        self.wait_for_end().await?;
        cancel_merge(&self.qmp, &self.disk).await?;
        for node in crate::argv::image_node_names(&self.disk) {
            // QEMU refuses this for an image that is in use, or not open.
            let _ = self.qmp.execute_io("blockdev-del", json!({ "node-name": node })).await;
        }
        Ok(self.qmp.release_files().await?)
    }
}

//! Copies to a replica while the guest runs: everything once, and then what the guest has written meanwhile.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_types::{Disk, ShortName};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::replica::{ReplicaEndpoint, ReplicaName, bitmap_name};
use super::{COMMAND_TIMEOUT, Replication, ReplicationError, ignore_refusal};
use crate::argv::{node_key, top_node};
use crate::file;
use crate::qmp::{QmpEvent, QmpEvents};

const MIB: u64 = 1024 * 1024;
/// The last pass copies this much within milliseconds, and the guest waits for it.
const FINAL_PASS_BYTES: u64 = MIB;
/// What one bit of a bitmap stands for.
const BITMAP_GRANULARITY_BYTES: u64 = 64 * 1024;
/// QEMU refuses longer writes.
const MAX_DIRTY_RANGE_BYTES: u64 = 1 << 30;
/// A sync that makes no progress for this long has failed.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Events signal state changes of jobs. Their progress is polled at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// With a pre-shared key, GnuTLS would choose ChaCha20, which takes twice the processor time of AES.
const CIPHERS: &str = "NORMAL:-CIPHER-ALL:+AES-128-GCM:+CHACHA20-POLY1305";
/// What every NBD server sends first, before any encryption.
const NBD_MAGIC: &[u8; 8] = b"NBDMAGIC";

/// The sizes and bitmaps of block nodes.
pub(super) struct BlockNodes(BTreeMap<String, Value>);

impl BlockNodes {
    pub fn virtual_size(&self, node: &str) -> u64 {
        let size = self.0.get(node).and_then(|node| node.pointer("/image/virtual-size"));
        size.and_then(Value::as_u64).unwrap_or_default()
    }

    pub fn file_name(&self, node: &str) -> Option<&str> {
        self.0.get(node)?.get("file")?.as_str()
    }

    /// How many bytes a bitmap marks; `None`: there is no such bitmap.
    fn dirty_bytes(&self, node: &str, bitmap: &str) -> Option<u64> {
        let mut bitmaps = self.0.get(node)?.get("dirty-bitmaps")?.as_array()?.iter();
        bitmaps.find(|found| found["name"] == bitmap)?.get("count")?.as_u64()
    }
}

impl Replication {
    pub(super) async fn query_block_nodes(&self) -> Result<BlockNodes, ReplicationError> {
        let answer = self
            .qmp
            .execute_raw("query-named-block-nodes", json!({ "flat": true }), COMMAND_TIMEOUT);
        let answer = answer.await?;
        let nodes = answer.as_array().into_iter().flatten();
        let named = nodes.filter_map(|node| Some((node.get("node-name")?.as_str()?.to_owned(), node.clone())));
        Ok(BlockNodes(named.collect()))
    }

    /// Starts tracking the guest's writes for this replica. The caller knows what the replica lacks at this moment:
    /// nothing, if disk and replica were flushed and not written since; what [`Replication::mark_dirty`] adds; or
    /// everything, for [`Replication::full_sync`]. Until the replica has joined and is flushed, only the caller knows
    /// that.
    pub async fn start_dirty_tracking(&self, replica: &str) -> Result<(), ReplicationError> {
        for disk in &self.disks {
            self.create_bitmap(disk, &bitmap_name(replica)).await?;
        }
        Ok(())
    }

    async fn create_bitmap(&self, disk: &Disk, name: &str) -> Result<(), ReplicationError> {
        self.remove_bitmap(disk, name).await?;
        let bitmap = json!({ "node": top_node(&disk.name), "name": name, "granularity": BITMAP_GRANULARITY_BYTES });
        self.execute_qmp("block-dirty-bitmap-add", bitmap).await?;
        Ok(())
    }

    async fn remove_bitmap(&self, disk: &Disk, name: &str) -> Result<(), ReplicationError> {
        let bitmap = json!({ "node": top_node(&disk.name), "name": name });
        Ok(ignore_refusal(
            self.execute_qmp("block-dirty-bitmap-remove", bitmap).await,
        )?)
    }

    /// Writes everything to the disks of all members, and fails if one of them cannot. A replica that has joined counts
    /// from the first success on.
    ///
    /// What is flushed need not be copied again when a replica comes back, so call this regularly.
    pub async fn flush_members(&self, members: &[ReplicaName]) -> Result<(), ReplicationError> {
        const RECENT_WRITES_BITMAP: &str = "recent";
        self.check_quorum_members(members).await?;
        for disk in &self.disks {
            self.create_bitmap(disk, RECENT_WRITES_BITMAP).await?;
        }
        for disk in &self.disks {
            self.flush_disk(disk, members).await?;
        }
        // A write that has failed may be on one side only.
        let has_failed = self.query_run_state().await? == "io-error";
        for disk in &self.disks {
            let node = top_node(&disk.name);
            for member in members.iter().filter(|_| !has_failed) {
                let clear = json!({ "node": node, "name": member.dirty_bitmap() });
                let merge = json!({ "node": node, "target": member.dirty_bitmap(), "bitmaps": [RECENT_WRITES_BITMAP] });
                let actions = json!([
                    { "type": "block-dirty-bitmap-clear", "data": clear },
                    { "type": "block-dirty-bitmap-merge", "data": merge },
                ]);
                self.execute_qmp("transaction", json!({ "actions": actions })).await?;
                self.remove_bitmap(disk, &member.remaining_bitmap()).await?;
            }
            self.remove_bitmap(disk, RECENT_WRITES_BITMAP).await?;
        }
        Ok(())
    }

    /// Connects to a replica that is tracked.
    pub async fn attach_replica(&self, replica: &ReplicaEndpoint) -> Result<(), ReplicationError> {
        let added = self.try_attach_replica(replica).await;
        if added.is_err() {
            // What stays behind has a name that is never used again.
            let _ = self.detach_replicas(std::slice::from_ref(&replica.name)).await;
        }
        added
    }

    async fn try_attach_replica(&self, replica: &ReplicaEndpoint) -> Result<(), ReplicationError> {
        replica.key.write(&self.directory)?;
        let key = json!({ "qom-type": "tls-creds-psk", "id": replica.name.tls_creds_id(), "dir": ".", "endpoint": "client", "priority": CIPHERS });
        self.execute_qmp("object-add", key).await?;
        let nodes = self.query_block_nodes().await?;
        for disk in &self.disks {
            let name = || disk.name.clone();
            let tracked = nodes.dirty_bytes(&top_node(&disk.name), &replica.name.dirty_bitmap());
            let address = replica.disks.get(&disk.name);
            let (Some(_), Some(address)) = (tracked, address) else {
                return Err(ReplicationError::NotTracked { disk: name() });
            };
            // QEMU does nothing else while it connects.
            probe_nbd(*address, COMMAND_TIMEOUT)
                .await
                .map_err(|problem| ReplicationError::Unreachable {
                    replica: replica.name.clone(),
                    address: address.to_string(),
                    problem: problem.to_string(),
                })?;
            let options = replica.blockdev_options(disk, *address);
            self.qmp.execute_raw("blockdev-add", options, COMMAND_TIMEOUT).await?;
        }
        let nodes = self.query_block_nodes().await?;
        for disk in &self.disks {
            let (node, left) = (top_node(&disk.name), replica.name.remaining_bitmap());
            self.create_bitmap(disk, &left).await?;
            let merge = json!({ "node": node, "target": left, "bitmaps": [replica.name.dirty_bitmap()] });
            self.execute_qmp("block-dirty-bitmap-merge", merge).await?;
            let disk_bytes = nodes.virtual_size(&top_node(&disk.name));
            let replica_bytes = nodes.virtual_size(&replica.name.node_name(disk));
            if disk_bytes != replica_bytes {
                return Err(ReplicationError::SizeMismatch {
                    disk: disk.name.clone(),
                    disk_bytes,
                    replica_bytes,
                });
            }
        }
        Ok(())
    }

    /// Detaches replicas that are not quorum members: ends their sync jobs and their connections.
    pub async fn detach_replicas(&self, replicas: &[ReplicaName]) -> Result<(), ReplicationError> {
        self.disconnect_replicas(replicas).await?;
        for name in replicas {
            // Without a connection they end by themselves. To cancel one that waits for a replica would stop QEMU.
            let _ = self.await_jobs(name).await;
            for disk in &self.disks {
                let node = json!({ "node-name": name.node_name(disk) });
                ignore_refusal(self.execute_qmp("blockdev-del", node).await)?;
                self.remove_bitmap(disk, &name.remaining_bitmap()).await?;
            }
            ignore_refusal(
                self.execute_qmp("object-del", json!({ "id": name.tls_creds_id() }))
                    .await,
            )?;
        }
        Ok(())
    }

    /// Copies everything to a replica whose files are new. Space that is free in the disks stays free.
    pub async fn full_sync(&self, to: &ReplicaName, limit_mb: Option<NonZeroU64>) -> Result<(), ReplicationError> {
        for disk in &self.disks {
            let mut job = job_arguments(disk, to, limit_mb);
            // Without the images that the disk is a clone of: the replica has them.
            job["sync"] = "top".into();
            self.execute_qmp("blockdev-mirror", job).await?;
        }
        self.await_jobs(to).await
    }

    /// Copies what the guest has written, until little is left or the guest writes faster. Returns how many bytes are
    /// left.
    pub async fn catch_up(&self, to: &ReplicaName, limit_mb: Option<NonZeroU64>) -> Result<u64, ReplicationError> {
        let mut left = self.remaining_bytes(to).await?;
        while left > FINAL_PASS_BYTES {
            self.sync_pass(to, limit_mb).await?;
            let now = self.remaining_bytes(to).await?;
            if now > left / 2 {
                return Ok(now);
            }
            left = now;
        }
        Ok(left)
    }

    pub(super) async fn remaining_bytes(&self, replica: &ReplicaName) -> Result<u64, ReplicationError> {
        let nodes = self.query_block_nodes().await?;
        let mut sum = 0;
        for disk in &self.disks {
            let marked = nodes.dirty_bytes(&top_node(&disk.name), &replica.remaining_bitmap());
            sum += marked.ok_or_else(|| ReplicationError::NotTracked {
                disk: disk.name.clone(),
            })?;
        }
        Ok(sum)
    }

    pub(super) async fn sync_pass(
        &self,
        to: &ReplicaName,
        limit_mb: Option<NonZeroU64>,
    ) -> Result<(), ReplicationError> {
        for disk in &self.disks {
            let mut job = job_arguments(disk, to, limit_mb);
            job["sync"] = "bitmap".into();
            job["bitmap"] = to.remaining_bitmap().into();
            // After a failure, everything stays marked.
            job["bitmap-mode"] = "on-success".into();
            self.execute_qmp("blockdev-backup", job).await?;
        }
        self.await_jobs(to).await
    }

    /// Waits for the jobs that copy to this replica, and removes them.
    async fn await_jobs(&self, to: &ReplicaName) -> Result<(), ReplicationError> {
        let mut events = self.qmp.events();
        let (mut advanced, mut seen) = (Instant::now(), 0);
        let mut failure = None;
        loop {
            let jobs = self.qmp.execute_raw("query-jobs", json!({}), COMMAND_TIMEOUT).await?;
            let (mut progress, mut is_running) = (0, false);
            for disk in &self.disks {
                let id = to.node_name(disk);
                let Some(job) = jobs
                    .as_array()
                    .into_iter()
                    .flatten()
                    .find(|job| job["id"] == id.as_str())
                else {
                    continue;
                };
                progress += job["current-progress"].as_u64().unwrap_or_default();
                match job["status"].as_str() {
                    Some("concluded") => {
                        if let Some(problem) = job["error"].as_str() {
                            let (disk, problem) = (disk.name.clone(), problem.to_owned());
                            failure = Some(ReplicationError::SyncFailed { disk, problem });
                        }
                        self.execute_qmp("job-dismiss", json!({ "id": id })).await?;
                        continue;
                    }
                    // A full sync is complete, and would keep mirroring the guest's writes.
                    Some("ready") => {
                        ignore_refusal(self.execute_qmp("block-job-cancel", json!({ "device": id })).await)?
                    }
                    _ => {}
                }
                is_running = true;
            }
            if !is_running {
                return failure.map_or(Ok(()), Err);
            }
            if progress != seen {
                (advanced, seen) = (Instant::now(), progress);
            } else if advanced.elapsed() > STALL_TIMEOUT {
                return Err(ReplicationError::Stalled { replica: to.clone() });
            }
            wait_for_job_event(&mut events).await;
        }
    }

    /// Marks ranges of a disk as dirty for the replica. They are copied once it is attached.
    pub async fn mark_dirty(
        &self,
        replica: &str,
        disk: &ShortName,
        ranges: &[Range<u64>],
    ) -> Result<(), ReplicationError> {
        let (top, node, bitmap) = (top_node(disk), format!("mark-{}", node_key(disk)), "parts");
        let size = self.query_block_nodes().await?.virtual_size(&top);
        // An earlier call may have been interrupted.
        ignore_refusal(self.execute_qmp("blockdev-del", json!({ "node-name": node })).await)?;
        // QEMU has no command that sets bits, but it can merge the bitmap of a node that nobody reads.
        let empty = json!({ "driver": "null-co", "node-name": node, "size": size });
        self.execute_qmp("blockdev-add", empty).await?;
        let marked = async {
            let new = json!({ "node": node, "name": bitmap, "granularity": BITMAP_GRANULARITY_BYTES });
            self.execute_qmp("block-dirty-bitmap-add", new).await?;
            for range in ranges {
                for start in range.clone().step_by(MAX_DIRTY_RANGE_BYTES as usize) {
                    let length = (range.end - start).min(MAX_DIRTY_RANGE_BYTES);
                    let line = format!("qemu-io {node} \"write -q -z {start} {length}\"");
                    self.execute_qmp("human-monitor-command", json!({ "command-line": line }))
                        .await?;
                }
            }
            let expected: u64 = ranges.iter().map(|range| range.end - range.start).sum();
            if self
                .query_block_nodes()
                .await?
                .dirty_bytes(&node, bitmap)
                .unwrap_or_default()
                < expected
            {
                let (disk, problem) = (
                    disk.clone(),
                    "QEMU did not mark the differing blocks as dirty".to_owned(),
                );
                return Err(ReplicationError::SyncFailed { disk, problem });
            }
            let from = json!([{ "node": node, "name": bitmap }]);
            let merge = json!({ "node": top, "target": bitmap_name(replica), "bitmaps": from });
            self.execute_qmp("block-dirty-bitmap-merge", merge).await?;
            Ok(())
        };
        let marked = marked.await;
        self.execute_qmp("blockdev-del", json!({ "node-name": node })).await?;
        marked
    }

    /// Exports the disks over NBD, each under its name, for comparison with a replica: see
    /// [`Replication::export_socket`]. Every change of the members ends the export.
    pub async fn start_export(&self) -> Result<(), ReplicationError> {
        self.stop_export().await?;
        let address = json!({ "type": "unix", "data": { "path": file::NBD_EXPORT_SOCKET } });
        self.execute_qmp("nbd-server-start", json!({ "addr": address })).await?;
        for disk in &self.disks {
            let top = top_node(&disk.name);
            let export = json!({ "type": "nbd", "id": top, "node-name": top, "name": disk.name });
            self.execute_qmp("block-export-add", export).await?;
        }
        Ok(())
    }

    /// The socket of the NBD export.
    pub fn export_socket(&self) -> PathBuf {
        self.directory.join(file::NBD_EXPORT_SOCKET)
    }

    pub async fn stop_export(&self) -> Result<(), ReplicationError> {
        Ok(ignore_refusal(self.execute_qmp("nbd-server-stop", json!({})).await)?)
    }
}

fn job_arguments(disk: &Disk, to: &ReplicaName, limit_mb: Option<NonZeroU64>) -> Value {
    let node = to.node_name(disk);
    json!({
        "job-id": node,
        "device": top_node(&disk.name),
        "target": node,
        "speed": limit_mb.map_or(0, NonZeroU64::get) * MIB,
        // So that its error is not lost if an event is.
        "auto-dismiss": false,
    })
}

/// Waits until a job may have ended, and not for long.
async fn wait_for_job_event(events: &mut QmpEvents) {
    let is_job_event = |event: &QmpEvent| {
        let status = event.data.get("status").and_then(Value::as_str);
        event.name == "JOB_STATUS_CHANGE" && matches!(status, Some("ready" | "concluded"))
    };
    let job_event = async {
        while let Ok(event) = events.next().await {
            if is_job_event(&event) {
                break;
            }
        }
    };
    let _ = timeout(POLL_INTERVAL, job_event).await;
}

pub(super) async fn probe_nbd(address: SocketAddr, time_limit: Duration) -> std::io::Result<()> {
    let greet = async {
        let mut magic = [0; NBD_MAGIC.len()];
        TcpStream::connect(address).await?.read_exact(&mut magic).await?;
        match magic == *NBD_MAGIC {
            true => Ok(()),
            false => Err(std::io::Error::other("the peer is not an NBD server")),
        }
    };
    timeout(time_limit, greet)
        .await
        .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
}

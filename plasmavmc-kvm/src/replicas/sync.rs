//! Connects QEMU to replicas, and mirrors the disks that have no layers to send.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use plasmavmc_types::Disk;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::replica::{ReplicaEndpoint, ReplicaName};
use super::{COMMAND_TIMEOUT, Replication, ReplicationError, ignore_refusal};
use crate::argv::top_node;
use crate::qmp::{QmpEvent, QmpEvents};

const MIB: u64 = 1024 * 1024;
/// Exists only during the pause in which a replica is added. It is coarse, because any write counts.
const WRITES_BITMAP: &str = "writes";
const BITMAP_GRANULARITY_BYTES: u64 = 1 << 30;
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

    /// Starts to watch for writes of the guest, for [`Self::check_no_writes`].
    pub(super) async fn watch_writes(&self) -> Result<(), ReplicationError> {
        self.remove_bitmaps().await?;
        for disk in &self.disks {
            let bitmap =
                json!({ "node": top_node(&disk.name), "name": WRITES_BITMAP, "granularity": BITMAP_GRANULARITY_BYTES });
            self.execute_qmp("block-dirty-bitmap-add", bitmap).await?;
        }
        Ok(())
    }

    pub(super) async fn check_no_writes(&self) -> Result<(), ReplicationError> {
        let nodes = self.query_block_nodes().await?;
        self.remove_bitmaps().await?;
        let is_clean = |disk: &Disk| nodes.dirty_bytes(&top_node(&disk.name), WRITES_BITMAP) == Some(0);
        self.disks
            .iter()
            .all(is_clean)
            .then_some(())
            .ok_or(ReplicationError::ConcurrentWrite)
    }

    async fn remove_bitmaps(&self) -> Result<(), ReplicationError> {
        for disk in &self.disks {
            let bitmap = json!({ "node": top_node(&disk.name), "name": WRITES_BITMAP });
            ignore_refusal(self.execute_qmp("block-dirty-bitmap-remove", bitmap).await)?;
        }
        Ok(())
    }

    /// Flushes the disks of all members, and fails if one of them cannot.
    pub async fn flush_members(&self, members: &[ReplicaName]) -> Result<(), ReplicationError> {
        self.check_quorum_members(members).await?;
        for disk in &self.disks {
            self.flush_disk(disk, members).await?;
        }
        Ok(())
    }

    /// Connects to a replica.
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
        for disk in &self.disks {
            let address = replica
                .disks
                .get(&disk.name)
                .ok_or_else(|| ReplicationError::NotExported(disk.name.clone()))?;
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
            let _ = self.finish_mirrors(name).await;
            for disk in &self.disks {
                let node = json!({ "node-name": name.node_name(disk) });
                ignore_refusal(self.execute_qmp("blockdev-del", node).await)?;
            }
            ignore_refusal(
                self.execute_qmp("object-del", json!({ "id": name.tls_creds_id() }))
                    .await,
            )?;
        }
        Ok(())
    }

    /// Copies whole disks to a replica whose files are new, and keeps them equal until [`Self::add_replica`]. The guest's
    /// writes wait for the replica, so this always converges.
    pub async fn mirror_disks(
        &self,
        to: &ReplicaName,
        disks: &[Disk],
        limit_mb: Option<NonZeroU64>,
    ) -> Result<(), ReplicationError> {
        self.end_abandoned_mirrors().await?;
        for disk in disks {
            let job = json!({
                "job-id": to.node_name(disk),
                "device": top_node(&disk.name),
                "target": to.node_name(disk),
                "sync": "top",
                "copy-mode": "write-blocking",
                "buf-size": 2 * MIB,
                "speed": limit_mb.map_or(0, NonZeroU64::get) * MIB,
                // So that its error is not lost if an event is.
                "auto-dismiss": false,
            });
            self.execute_qmp("blockdev-mirror", job).await?;
            self.await_jobs(&[to.node_name(disk)], false).await?;
        }
        Ok(())
    }

    /// Ends the mirror jobs of a replica, and fails unless they have copied everything.
    pub(super) async fn finish_mirrors(&self, to: &ReplicaName) -> Result<(), ReplicationError> {
        self.await_jobs(&self.replica_nodes(std::slice::from_ref(to)), true)
            .await
    }

    /// A disk can have only one mirror job. An earlier resync leaves its own behind if QEMU was frozen when it ended.
    async fn end_abandoned_mirrors(&self) -> Result<(), ReplicationError> {
        let jobs = self.qmp.execute_raw("query-jobs", json!({}), COMMAND_TIMEOUT).await?;
        let mirrors = jobs
            .as_array()
            .into_iter()
            .flatten()
            .filter(|job| job["type"] == "mirror");
        let nodes: Vec<String> = mirrors.filter_map(|job| Some(job["id"].as_str()?.to_owned())).collect();
        self.yank_nodes(&nodes).await?;
        match self.await_jobs(&nodes, true).await {
            Ok(()) | Err(ReplicationError::SyncFailed(_)) => {}
            Err(error) => return Err(error),
        }
        for node in nodes {
            ignore_refusal(self.execute_qmp("blockdev-del", json!({ "node-name": node })).await)?;
        }
        Ok(())
    }

    /// Waits until the jobs that copy to these nodes are ready, or with `finish`, until they are gone.
    async fn await_jobs(&self, nodes: &[String], finish: bool) -> Result<(), ReplicationError> {
        let mut events = self.qmp.events();
        let (mut advanced, mut seen) = (Instant::now(), 0);
        let mut failure = None;
        loop {
            let jobs = self.qmp.execute_raw("query-jobs", json!({}), COMMAND_TIMEOUT).await?;
            let (mut progress, mut is_running) = (0, false);
            for id in nodes {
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
                            failure = Some(ReplicationError::SyncFailed(problem.to_owned()));
                        }
                        self.execute_qmp("job-dismiss", json!({ "id": id })).await?;
                        continue;
                    }
                    Some("ready") if !finish => continue,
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
                return Err(ReplicationError::Stalled);
            }
            wait_for_job_event(&mut events).await;
        }
    }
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

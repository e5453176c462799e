//! Joins replicas to the disks of a VM, and takes them out, while its guest runs.
//!
//! ```text
//!   guest -> top -> disk                                     alone
//!   guest -> top -> set --+--> disk                          with replicas
//!                         +--> replica --NBD--> the program of QEMU's that has the file open on another host
//!
//!   attach_replica -> add_replica -> resume_guest ... retain_replicas -> detach_replicas
//!
//!   a disk is added   connect_disk -> it is plugged in with its replicas
//!   a disk grows      block_writes -> both sides grow -> connect_disk -> retain_replicas -> resume_guest
//! ```
//! A write or flush of the guest succeeds only when the disk and all replicas have it. If one fails, QEMU pauses the
//! guest and keeps its requests. They are retried when the guest resumes: by then the caller has recorded that the
//! replica is out of sync, and [`Replication::retain_replicas`] has removed it. So every acknowledged write is on every replica
//! that is in sync.
//!
//! Must never happen: the guest resumes with half of a change, or with a replica too few or too many
//! (resuming compares them; if somebody else sends `cont` in the middle of a change, writes fail, or the
//! replica does not join); QEMU waits for an unresponsive replica: its connections are cut first, from outside if QEMU
//! already waits.

mod change;
pub(crate) mod graph;
pub(crate) mod key;
mod probe;
mod replica;
mod sockets;
mod sync;
mod watch;

use crate::qmp::{COMMAND_TIMEOUT, DISK_COMMAND_TIMEOUT};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use futures::FutureExt;
use plasmavmc_types::{Disk, ShortName, VmSpec};
use serde_json::{Value, json};

use crate::argv::is_replicable;
use crate::file;
use crate::qmp::{ConnectError, FreezeProbe, Qmp, QmpError, connect_oob};

use graph::BlockGraph;
use sockets::NodeAddresses;

pub use key::ReplicaKey;
pub use replica::{ReplicaEndpoint, ReplicaName};
pub(crate) use replica::{failing_node, replicated_top_nodes, replication_nodes};

#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// If QEMU did not answer, a replica may be silent: [`Replication::retain_replicas`] takes it out all the same.
    #[error("QEMU command failed")]
    Qmp(#[from] QmpError),
    #[error("cannot connect to TCP port {} of {}: {problem}. A firewall may be the cause: the hosts must reach each other \
         at their replica ports", address.port(), address.ip())]
    Unreachable { address: SocketAddr, problem: String },
    #[error("cannot write to the runtime directory of the VM")]
    Directory(#[from] std::io::Error),
    #[error("the guest wrote to the disk while the replica was being attached")]
    ConcurrentWrite,
    #[error("the replica has no export for disk {0}")]
    NotExported(ShortName),
    #[error("disk {disk} has {disk_bytes} bytes, but its replica has {replica_bytes}")]
    SizeMismatch {
        disk: ShortName,
        disk_bytes: u64,
        replica_bytes: u64,
    },
    #[error("writes to disk {disk} go to {found}, expected the disk and these replicas: {expected}")]
    MemberMismatch {
        disk: ShortName,
        found: String,
        expected: String,
    },
}

/// The replicas that QEMU writes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachedReplicas {
    pub replicas: Vec<ReplicaName>,
    /// False: a change was not finished, or there is a replica that the caller does not know.
    pub is_complete: bool,
}

/// The disks of one VM that can have replicas, and the monitor to change them.
///
/// One caller at a time changes them. If its server ends in the middle of a change, the next one calls
/// [`Replication::retain_replicas`] or [`Replication::add_replica`] again, which begin with whatever they find.
#[derive(Debug, Clone)]
pub struct Replication {
    directory: PathBuf,
    qmp: Qmp,
    disks: Vec<Disk>,
    addresses: NodeAddresses,
}

impl Replication {
    /// Whether the QEMU in this runtime directory was started with [`crate::argv::VmResources::replicated`].
    pub fn is_enabled(directory: &Path) -> bool {
        directory.join(file::REPLICATION_SOCKET).symlink_metadata().is_ok()
    }

    /// `directory` is the VM's runtime directory. The VM was started with [`crate::argv::VmResources::replicated`].
    pub async fn connect(directory: &Path, spec: &VmSpec) -> Result<Self, ReplicationError> {
        let connection = connect_oob(&directory.join(file::REPLICATION_SOCKET), COMMAND_TIMEOUT).await?;
        Ok(Self {
            directory: directory.to_owned(),
            qmp: connection.qmp,
            disks: spec.disks.iter().filter(|disk| is_replicable(disk)).cloned().collect(),
            addresses: NodeAddresses::default(),
        })
    }

    /// Lets the commands to QEMU wait for the thaw of a frozen VM, instead of timing out.
    #[must_use]
    pub fn with_freeze_probe(mut self, probe: FreezeProbe) -> Self {
        self.qmp = self.qmp.with_freeze_probe(probe);
        self
    }

    /// Ends the connection, so that another one can be made.
    pub async fn close(self) {
        self.qmp.close().await;
    }

    pub fn is_closed(&self) -> bool {
        self.qmp.closed().now_or_never().is_some()
    }

    /// Which of these replicas take part in every write, for a server that finds the VM running.
    pub async fn attached_replicas(&self, known: &[ReplicaName]) -> Result<AttachedReplicas, ReplicationError> {
        let graph = self.query_block_graph().await?;
        let is_in = |name: &&ReplicaName| {
            let mut disks = self.disks.iter();
            disks.all(|disk| graph.io_target_nodes(disk).contains(&name.node_name(disk)))
        };
        let replicas: Vec<ReplicaName> = known.iter().filter(is_in).cloned().collect();
        let is_complete = self.disks.iter().all(|disk| graph.has_exact_members(disk, &replicas));
        if !known.is_empty() || !is_complete {
            // This learns the addresses of the connections that the last server has made.
            self.query_block_nodes().await?;
        }
        if is_complete {
            // The last server may have ended just before the first command of a change, or just after the last one.
            self.finish_change()?;
        }
        Ok(AttachedReplicas { replicas, is_complete })
    }

    async fn query_block_graph(&self) -> Result<BlockGraph, ReplicationError> {
        let answer = self.qmp.execute("x-debug-query-block-graph", json!({}));
        Ok(BlockGraph::from_qmp_reply(&answer.await?))
    }

    async fn execute_qmp(&self, command: &str, arguments: Value) -> Result<Value, QmpError> {
        self.qmp.execute_raw(command, arguments, DISK_COMMAND_TIMEOUT).await
    }
}

/// For commands that remove what may not be there.
fn ignore_refusal(result: Result<Value, QmpError>) -> Result<(), QmpError> {
    match result {
        Ok(_) | Err(QmpError::Refused { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

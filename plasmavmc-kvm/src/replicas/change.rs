//! Changes which replicas the guest's writes go to. All disks change in one pause.

use std::collections::BTreeSet;
use std::time::Duration;

use plasmavmc_types::Disk;
use serde_json::{Value, json};

use super::graph::BlockGraph;
use super::replica::{
    ReplicaName, failing_node, gate_node, gate_options, is_replica, placeholder_node, quorum_node, quorum_options,
    temporary_child_node,
};
use super::sockets::BLOCKED_TIMEOUT;
use super::{COMMAND_TIMEOUT, DISK_COMMAND_TIMEOUT, Replication, ReplicationError, ignore_refusal};
use crate::argv::{disk_node, top_node_options};
use crate::file;
use crate::pool_fs::if_exists;
use crate::qmp::{Qmp, QmpError};

/// If QEMU has not answered this long after a yank, it waits for another disk. The guest waits this long for each disk.
const YANK_WAKE_UP_TIMEOUT: Duration = Duration::from_millis(20);

impl Replication {
    /// Pauses the guest, calls `seal`, and lets the replica take part in every later write, beside those that stay.
    /// Nothing is copied in the pause. If this fails, [`Replication::retain_replicas`] takes out what has joined.
    pub async fn add_replica(
        &self,
        joining: &ReplicaName,
        staying: &[ReplicaName],
        seal: impl AsyncFnOnce(Qmp) -> Result<(), QmpError>,
    ) -> Result<(), ReplicationError> {
        self.check_quorum_driver().await?;

        let plans = self
            .plan_quorum_change(&[staying, std::slice::from_ref(joining)].concat())
            .await?;
        self.halt_guest().await?;
        self.watch_writes().await?;
        seal(self.qmp.clone()).await?;
        self.execute_plans(plans).await?;
        self.finish_change()?;
        // A user or a thaw may have resumed the guest after the seal.
        self.check_no_writes().await
    }

    /// Pauses the guest, and removes all other replicas, whether they respond or not. They must already be recorded as
    /// out of sync: failed writes are retried without them. If this fails, call it again.
    pub async fn retain_replicas(&self, staying: &[ReplicaName]) -> Result<(), ReplicationError> {
        let leaving = self.query_other_nodes(staying).await?;
        self.yank_nodes(&leaving).await?;

        let change = async {
            let plans = self.plan_quorum_change(staying).await?;
            self.halt_guest().await?;
            self.execute_plans(plans).await
        };
        self.unblock_during(&leaving, change).await?;
        self.finish_change()
    }

    /// Pauses the guest, flushes a disk and its replicas, and takes them out, so that they stay identical. The disk can
    /// be resized then. Writes to it fail until [`Replication::retain_replicas`].
    pub async fn block_writes(&self, disk: &Disk, members: &[ReplicaName]) -> Result<(), ReplicationError> {
        self.check_quorum_members(members).await?;
        let size_bytes = self.query_block_nodes().await?.virtual_size(&disk_node(&disk.name));
        let hold = temporary_child_node(disk);
        let commands = vec![
            ("blockdev-add", failing_node(&hold, size_bytes)),
            // This flushes all members, and fails if one of them cannot.
            set_top_child(disk, &hold),
            blockdev_del_command(&quorum_node(disk)),
            ("blockdev-add", gate_options(disk)),
            set_top_child(disk, &gate_node(disk)),
            blockdev_del_command(&hold),
        ];
        self.halt_guest().await?;
        self.execute_plans(vec![commands]).await
    }

    /// Pauses a guest that executes. The mark tells the next server that no user has asked for this.
    async fn halt_guest(&self) -> Result<(), ReplicationError> {
        let mark = || file::replace_file(&self.directory.join(file::HALTED_MARKER));
        let mut events = self.qmp.events();
        let is_running = self.query_run_state().await? == "running";
        if is_running {
            mark()?;
        }
        self.execute_qmp("stop", json!({})).await?;
        // A start or a thaw may have resumed the guest between the two commands.
        if !is_running && events.has_received("STOP") {
            mark()?;
        }
        Ok(())
    }

    /// Whether the guest was paused for a change, and waits for [`Replication::resume_guest`].
    pub fn is_guest_halted(&self) -> bool {
        file::is_marker(&self.directory.join(file::HALTED_MARKER))
    }

    /// Resumes a guest that a change or a failed write has paused, if its writes reach exactly these replicas.
    pub async fn resume_guest(&self, members: &[ReplicaName]) -> Result<(), ReplicationError> {
        self.check_quorum_members(members).await?;
        let is_halted = self.is_guest_halted();
        if is_halted || self.query_run_state().await? == "io-error" {
            // The guest may have powered off just before the pause.
            ignore_refusal(self.qmp.execute("cont", json!({})).await)?;
        }
        if is_halted {
            std::fs::remove_file(self.directory.join(file::HALTED_MARKER))?;
        }
        Ok(())
    }

    /// Fails unless the guest's writes reach all disks and exactly these replicas.
    pub(super) async fn check_quorum_members(&self, replicas: &[ReplicaName]) -> Result<(), ReplicationError> {
        let graph = self.query_block_graph().await?;
        match self.disks.iter().find(|disk| !graph.has_exact_members(disk, replicas)) {
            None => Ok(()),
            Some(disk) => Err(ReplicationError::MemberMismatch {
                disk: disk.name.clone(),
                found: graph.io_target_nodes(disk).join(", "),
                expected: replicas
                    .iter()
                    .map(|name| name.node_name(disk))
                    .collect::<Vec<_>>()
                    .join(", "),
            }),
        }
    }

    pub(super) fn replica_nodes(&self, replicas: &[ReplicaName]) -> Vec<String> {
        let nodes = replicas
            .iter()
            .flat_map(|name| self.disks.iter().map(|disk| name.node_name(disk)));
        nodes.collect()
    }

    /// Cuts the connections to replicas. What waits for them fails at once, even if QEMU itself waits.
    pub(super) async fn disconnect_replicas(&self, replicas: &[ReplicaName]) -> Result<(), ReplicationError> {
        self.yank_nodes(&self.replica_nodes(replicas)).await
    }

    /// The nodes of all replicas but these, including those that the caller does not know.
    async fn query_other_nodes(&self, staying: &[ReplicaName]) -> Result<Vec<String>, ReplicationError> {
        let staying = self.replica_nodes(staying);
        let connections = self.qmp.execute_oob("query-yank", json!({}), COMMAND_TIMEOUT).await?;
        let connections = connections.as_array().into_iter().flatten();
        let nodes = connections.filter_map(|connection| connection["node-name"].as_str());
        let others = nodes.map(str::to_owned).filter(|node| !staying.contains(node));
        Ok(others.collect())
    }

    /// Sends `yank` in band, so that QEMU's main loop executes it. If that is blocked, as it is while it waits for a
    /// silent replica, the connections are shut down from outside first.
    ///
    /// Out of band, `yank` runs on another thread and takes two locks in the opposite order of NBD's reconnect, which
    /// the main loop starts right after a failed write: QEMU can deadlock. So that is only the last resort of a server
    /// that cannot get at the sockets, and for one node at a time: each cut may wake the main loop.
    pub(super) async fn yank_nodes(&self, nodes: &[String]) -> Result<(), ReplicationError> {
        let mut timeout = BLOCKED_TIMEOUT;
        for node in nodes {
            let instances = json!({ "instances": [{ "type": "block-node", "node-name": node }] });
            let mut result = self.qmp.execute_raw("yank", instances.clone(), timeout).await;
            timeout = BLOCKED_TIMEOUT;
            if matches!(result, Err(QmpError::TimedOut { .. } | QmpError::NotSent { .. })) {
                let has_address = self.addresses.lock().contains_key(node);
                if has_address && self.shut_down_connections(nodes).await.is_ok() {
                    result = self.unblock_during(nodes, self.qmp.execute("yank", instances)).await;
                } else {
                    timeout = YANK_WAKE_UP_TIMEOUT;
                    result = self.qmp.execute_oob("yank", instances, COMMAND_TIMEOUT).await;
                }
            }
            ignore_refusal(result)?;
        }
        Ok(())
    }

    pub(super) async fn query_run_state(&self) -> Result<String, ReplicationError> {
        let answer = self.qmp.execute("query-status", json!({})).await?;
        Ok(answer["status"].as_str().unwrap_or_default().to_owned())
    }

    /// The commands that make these replicas the members of each quorum node, from whatever state an earlier change has
    /// left. The guest must be paused when they are executed.
    async fn plan_quorum_change(&self, replicas: &[ReplicaName]) -> Result<Vec<QmpBatch>, ReplicationError> {
        let graph = self.query_block_graph().await?;
        let nodes = self.query_block_nodes().await?;
        let disks = self
            .disks
            .iter()
            .filter(|disk| !graph.has_exact_members(disk, replicas));
        let plans = disks.map(|disk| {
            let size_bytes = nodes.virtual_size(&disk_node(&disk.name));
            let replicas: Vec<String> = replicas.iter().map(|name| name.node_name(disk)).collect();
            plan_disk_quorum(disk, &graph, size_bytes, &replicas)
        });
        Ok(plans.collect())
    }

    /// Lets a thaw or a resume go on. All disks must be usable.
    pub(super) fn finish_change(&self) -> Result<(), ReplicationError> {
        if_exists(std::fs::remove_file(self.directory.join(file::CHANGING_MARKER)))?;
        Ok(())
    }

    /// No thaw and no resume gets past the marker until [`Self::finish_change`], also if this server ends.
    async fn execute_plans(&self, plans: Vec<QmpBatch>) -> Result<(), ReplicationError> {
        let marker = self.directory.join(file::CHANGING_MARKER);
        for commands in plans {
            if !file::is_marker(&marker) {
                file::replace_file(&marker)?;
            }
            self.qmp.execute_all(commands, DISK_COMMAND_TIMEOUT).await?;
        }
        Ok(())
    }

    /// QEMU has no command for a flush. This one changes nothing, and flushes first.
    pub(super) async fn flush_disk(&self, disk: &Disk, replicas: &[ReplicaName]) -> Result<(), ReplicationError> {
        let below = match replicas {
            [] => disk_node(&disk.name),
            _ => quorum_node(disk),
        };
        let (command, arguments) = set_top_child(disk, &below);
        self.execute_qmp(command, arguments).await?;
        Ok(())
    }

    /// Some distributions build QEMU without the quorum driver. Better to learn it before the guest is paused.
    async fn check_quorum_driver(&self) -> Result<(), ReplicationError> {
        const PROBE_NODE_NAME: &str = "trial";
        let member = json!({ "driver": "blkdebug", "image": { "driver": "null-co" } });
        let set =
            json!({ "driver": "quorum", "node-name": PROBE_NODE_NAME, "vote-threshold": 1, "children": [member] });
        ignore_refusal(
            self.execute_qmp("blockdev-del", json!({ "node-name": PROBE_NODE_NAME }))
                .await,
        )?;
        self.execute_qmp("blockdev-add", set).await?;
        self.execute_qmp("blockdev-del", json!({ "node-name": PROBE_NODE_NAME }))
            .await?;
        Ok(())
    }
}

/// QMP commands with their arguments.
type QmpBatch = Vec<(&'static str, Value)>;

fn plan_disk_quorum(disk: &Disk, graph: &BlockGraph, size_bytes: u64, replicas: &[String]) -> QmpBatch {
    let (set, hold) = (quorum_node(disk), temporary_child_node(disk));
    let mut commands = QmpBatch::new();
    let add_failing = |commands: &mut QmpBatch, node: &str| {
        if !graph.has_node(node) {
            commands.push(("blockdev-add", failing_node(node, size_bytes)));
        }
    };
    let mut placeholders = BTreeSet::new();
    let members = graph.quorum_children(disk);
    for (role, member) in members {
        if !is_replica(member) {
            placeholders.extend((*member != disk_node(&disk.name)).then(|| member.clone()));
        } else if !replicas.contains(member) {
            // QEMU flushes a quorum node before it releases it, and this replica may not respond.
            let stand_in = placeholder_node(member);
            add_failing(&mut commands, &stand_in);
            if !members.iter().any(|(_, member)| *member == stand_in) {
                commands.push(("x-blockdev-change", json!({ "parent": set, "node": stand_in })));
            }
            commands.push(("x-blockdev-change", json!({ "parent": set, "child": role })));
            placeholders.insert(stand_in);
        }
    }
    // A quorum node accepts only children that nobody else writes to.
    add_failing(&mut commands, &hold);
    commands.push(set_top_child(disk, &hold));
    let old = [set.clone(), gate_node(disk)]
        .into_iter()
        .filter(|node| graph.has_node(node));
    commands.extend(old.map(|node| blockdev_del_command(&node)));
    commands.extend(placeholders.iter().map(|stand_in| blockdev_del_command(stand_in)));
    if replicas.is_empty() {
        commands.push(set_top_child(disk, &disk_node(&disk.name)));
    } else {
        commands.push(("blockdev-add", quorum_options(disk, replicas)));
        commands.push(set_top_child(disk, &set));
    }
    commands.push(blockdev_del_command(&hold));
    commands
}

fn set_top_child(disk: &Disk, node: &str) -> (&'static str, Value) {
    ("blockdev-reopen", json!({ "options": [top_node_options(disk, node)] }))
}

fn blockdev_del_command(node: &str) -> (&'static str, Value) {
    ("blockdev-del", json!({ "node-name": node }))
}

#[cfg(test)]
mod tests;

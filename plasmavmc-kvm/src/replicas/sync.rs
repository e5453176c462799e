//! Connects QEMU to replicas, and disconnects it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use plasmavmc_types::Disk;
use serde_json::{Value, json};

use super::probe::NbdProbe;
use super::replica::{ReplicaEndpoint, ReplicaName};
use super::{COMMAND_TIMEOUT, Replication, ReplicationError, ignore_refusal};
use crate::argv::top_node;

/// Exists only during the pause in which a replica is added. It is coarse, because any write counts.
const WRITES_BITMAP: &str = "writes";
const BITMAP_GRANULARITY_BYTES: u64 = 1 << 30;
/// With a pre-shared key, GnuTLS would choose ChaCha20, which takes twice the processor time of AES.
const CIPHERS: &str = "NORMAL:-CIPHER-ALL:+AES-128-GCM:+CHACHA20-POLY1305";

/// The sizes and bitmaps of block nodes.
pub(super) struct BlockNodes(BTreeMap<String, Value>);

impl BlockNodes {
    pub fn virtual_size(&self, node: &str) -> u64 {
        let size = self.0.get(node).and_then(|node| node.pointer("/image/virtual-size"));
        size.and_then(Value::as_u64).unwrap_or_default()
    }

    pub fn nbd_address(&self, node: &str) -> Option<SocketAddr> {
        parse_nbd_address(self.0.get(node)?.get("file")?.as_str()?)
    }

    fn nbd_addresses(&self) -> BTreeMap<String, SocketAddr> {
        let with_address = |node: &String| Some((node.clone(), self.nbd_address(node)?));
        self.0.keys().filter_map(with_address).collect()
    }

    /// How many bytes a bitmap marks; `None`: there is no such bitmap.
    fn dirty_bytes(&self, node: &str, bitmap: &str) -> Option<u64> {
        let mut bitmaps = self.0.get(node)?.get("dirty-bitmaps")?.as_array()?.iter();
        bitmaps.find(|found| found["name"] == bitmap)?.get("count")?.as_u64()
    }
}

impl Replication {
    /// Also remembers the addresses of the NBD nodes.
    pub(super) async fn query_block_nodes(&self) -> Result<BlockNodes, ReplicationError> {
        let answer = self.qmp.execute("query-named-block-nodes", json!({ "flat": true }));
        let mut answer = answer.await?;
        let nodes = answer.as_array_mut().into_iter().flatten().map(Value::take);
        let named = nodes.filter_map(|node| {
            let name = node.get("node-name")?.as_str()?.to_owned();
            Some((name, node))
        });
        let nodes = BlockNodes(named.collect());
        *self.addresses.lock() = nodes.nbd_addresses();
        Ok(nodes)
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
            self.connect_disk(&replica.name, disk, *address).await?;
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

    /// Connects one disk to a replica whose key QEMU has.
    pub async fn connect_disk(
        &self,
        name: &ReplicaName,
        disk: &Disk,
        address: SocketAddr,
    ) -> Result<(), ReplicationError> {
        // QEMU does nothing else while it connects.
        NbdProbe::new(address)
            .check(COMMAND_TIMEOUT)
            .await
            .map_err(|problem| ReplicationError::Unreachable {
                address,
                problem: problem.to_string(),
            })?;
        self.addresses.lock().insert(name.node_name(disk), address);
        self.qmp
            .execute("blockdev-add", name.blockdev_options(disk, address))
            .await?;
        Ok(())
    }

    /// Ends the connections of a disk that has no quorum node.
    pub async fn disconnect_disk(&self, disk: &Disk, replicas: &[ReplicaName]) -> Result<(), ReplicationError> {
        let nodes = Vec::from_iter(replicas.iter().map(|name| name.node_name(disk)));
        self.yank_nodes(&nodes).await?;
        self.delete_replica_nodes(disk, replicas).await
    }

    async fn delete_replica_nodes(&self, disk: &Disk, replicas: &[ReplicaName]) -> Result<(), ReplicationError> {
        // QEMU flushes a node before it deletes it.
        let nodes = Vec::from_iter(replicas.iter().map(|name| name.node_name(disk)));
        for node in &nodes {
            let deleted = self.execute_qmp("blockdev-del", json!({ "node-name": node }));
            ignore_refusal(self.unblock_during(&nodes, deleted).await)?;
        }
        Ok(())
    }

    /// Detaches replicas that are not quorum members: ends their connections.
    pub async fn detach_replicas(&self, replicas: &[ReplicaName]) -> Result<(), ReplicationError> {
        self.disconnect_replicas(replicas).await?;
        for disk in &self.disks {
            self.delete_replica_nodes(disk, replicas).await?;
        }
        for name in replicas {
            ignore_refusal(
                self.execute_qmp("object-del", json!({ "id": name.tls_creds_id() }))
                    .await,
            )?;
        }
        Ok(())
    }
}

/// Reads `nbd://HOST:PORT/EXPORT`. Older versions of QEMU write no brackets around an IPv6 address.
fn parse_nbd_address(file: &str) -> Option<SocketAddr> {
    let (authority, _) = file.strip_prefix("nbd://")?.split_once('/')?;
    let (host, port) = authority.rsplit_once(':')?;
    let host: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    Some(SocketAddr::new(host, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_replica_is_read_from_its_name() {
        let check = |file, expected: &str| assert_eq!(parse_nbd_address(file), expected.parse().ok(), "{file}");
        check("nbd://10.0.0.2:4711/1.2.boot/root", "10.0.0.2:4711");
        check("nbd://fd00::2:4711/1.2.boot/root", "[fd00::2]:4711");
        check("nbd://[fd00::2]:4711/1.2.boot/root", "[fd00::2]:4711");
        check("/pool/root", "");
    }
}

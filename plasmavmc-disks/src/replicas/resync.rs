//! Brings a replica up to date while the guest runs, until so little is left that the guest can be paused for it.
//!
//! ```text
//!   new        its host creates the files ------------------> copy what the disks have --+
//!   unknown    both hosts read their disks; mark what differs ---------------------------+--> copy what is marked
//!   known      QEMU has marked what the guest has written since -------------------------+
//! ```

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::replicas::{ReplicaEndpoint, ReplicaKey, ReplicaName, Replication};
use plasmavmc_proto::node::{ListeningRequest, OpenReplicaRequest};
use plasmavmc_storage::replicas::{ChunkDigests, digests};
use plasmavmc_store::peers;
use plasmavmc_types::{Address, HostId, Replica, ReplicaEpoch, ShortName, VmId, VmSpec};
use tokio::time::timeout;

use super::files::ReplicaFiles;
use super::{KeeperDeps, KeeperError};

/// The keeper does nothing else meanwhile.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The other host may have to fetch an image. Time to read the disks is added, at the rate below.
const OPEN_TIMEOUT: Duration = Duration::from_secs(600);
const MIN_READ_MB_PER_S: u64 = 10;

/// How to find the data that a replica is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResyncMode {
    /// Its files are new.
    Full,
    Compare,
    /// The blocks in QEMU's dirty bitmap.
    DirtyBitmap,
}

/// The digests of the parts of each disk.
type DigestsByDisk = BTreeMap<String, Vec<[u8; 32]>>;

/// The resync of one export of a replica on another host.
#[derive(Debug)]
pub(super) struct ReplicaResync {
    deps: Arc<KeeperDeps>,
    replication: Replication,
    vm: VmId,
    spec: VmSpec,
    address: Address,
    replica: Replica,
    pub name: ReplicaName,
    /// The record has the export at this revision.
    revision: u64,
}

/// `None`: it has never had an export.
pub(super) fn replica_name(replica: &Replica) -> Option<ReplicaName> {
    Some(ReplicaName::new(replica.id, replica.export.get(), replica.boot?))
}

pub(super) fn host_address(view: &ClusterView, host: HostId) -> Result<&Address, KeeperError> {
    let found = peers::vm_host_addresses(view).find(|(id, ..)| *id == host);
    let (.., address) = found.ok_or_else(|| KeeperError::Peer("the host has left the cluster".to_owned()))?;
    Ok(address)
}

/// Where other hosts write to replicas on this one.
pub(super) async fn listen_address(deps: &KeeperDeps, view: &ClusterView) -> Result<IpAddr, KeeperError> {
    if let Some(address) = deps.context.storage_address {
        return Ok(address);
    }
    let mut found = tokio::net::lookup_host(host_address(view, deps.host)?.as_str()).await?;
    Ok(found
        .next()
        .ok_or(io::Error::from(io::ErrorKind::AddrNotAvailable))?
        .ip())
}

/// Fails unless the server of a host answers at once.
pub(super) async fn ping_host(deps: &KeeperDeps, view: &ClusterView, host: HostId) -> Result<(), KeeperError> {
    let call = |mut server: peers::NodeRpcClient| async move { server.listening(ListeningRequest {}).await };
    peers::call(&deps.tls, host_address(view, host)?, PING_TIMEOUT, call).await?;
    Ok(())
}

impl ReplicaResync {
    pub fn new(
        deps: &Arc<KeeperDeps>,
        (replication, spec): (&Replication, &VmSpec),
        replica_set: &ReplicaSet<'_>,
        to: HostId,
        (export, revision): (ReplicaEpoch, u64),
    ) -> Result<Self, KeeperError> {
        let replica = replica_set.replica(to).map(|replica| Replica {
            export,
            boot: replica_set.boot_id(to),
            ..*replica
        });
        let (Some(replica), Some(name)) = (replica, replica.as_ref().and_then(replica_name)) else {
            return Err(KeeperError::Peer("the host has no replica".to_owned()));
        };
        Ok(Self {
            deps: Arc::clone(deps),
            replication: replication.clone(),
            vm: replica_set.vm,
            spec: spec.clone(),
            address: host_address(replica_set.view, to)?.clone(),
            replica,
            name,
            revision,
        })
    }

    fn disks(&self) -> impl Iterator<Item = &ShortName> + Send {
        self.spec.writable_disks().map(|disk| &disk.name)
    }

    /// Connects QEMU to a replica whose content is known.
    pub async fn attach(&self) -> Result<(), KeeperError> {
        let (replica, _) = self.open_remote_export(false).await?;
        Ok(self.replication.attach_replica(&replica).await?)
    }

    async fn has_layers(&self) -> Result<bool, KeeperError> {
        ReplicaFiles::find(&self.deps, self.vm, self.spec.clone())
            .await?
            .has_layers()
            .await
    }

    pub async fn run(self, mut mode: ResyncMode, stall_timeout: Duration) -> Result<(), KeeperError> {
        // QEMU's initial copy covers only the top layer of a disk.
        if mode == ResyncMode::Full && self.has_layers().await? {
            mode = ResyncMode::Compare;
        }
        if mode != ResyncMode::DirtyBitmap {
            self.replication
                .start_dirty_tracking(&self.replica.id.to_string())
                .await?;
        }
        match mode {
            ResyncMode::Compare => self.compare_and_attach().await?,
            ResyncMode::Full | ResyncMode::DirtyBitmap => self.attach().await?,
        }
        let limit_mb = self.deps.context.resync_mb;
        let copied = async {
            if mode == ResyncMode::Full {
                self.replication.full_sync(&self.name, limit_mb).await?;
                if self.has_layers().await? {
                    return Err(KeeperError::Peer("a snapshot was taken during the sync".to_owned()));
                }
            }
            Ok(self.replication.catch_up(&self.name, limit_mb).await?)
        };
        tokio::select! {
            copied = copied => copied.map(drop),
            why = self.replication.wait_for_replica_loss(&self.name, stall_timeout) => Err(KeeperError::Peer(why)),
        }
    }

    async fn compare_and_attach(&self) -> Result<(), KeeperError> {
        let (own, (replica, mut theirs)) = tokio::try_join!(self.local_digests(), self.open_remote_export(true))?;
        for (disk, own) in self.disks().zip(own) {
            let theirs = ChunkDigests {
                size_bytes: own.size_bytes,
                chunks: theirs.remove(disk.as_str()).unwrap_or_default(),
            };
            let differences = own.differing_ranges(&theirs);
            let differing_mb = differences.iter().map(|part| part.end - part.start).sum::<u64>() >> 20;
            tracing::info!(vm = %self.vm, %disk, differing_mb, "compared the disk with its replica");
            self.replication
                .mark_dirty(&self.replica.id.to_string(), disk, &differences)
                .await?;
        }
        Ok(self.replication.attach_replica(&replica).await?)
    }

    async fn local_digests(&self) -> Result<Vec<ChunkDigests>, KeeperError> {
        self.replication.start_export().await?;
        let mut all = Vec::new();
        for disk in self.disks() {
            all.push(digests(&self.replication.export_socket(), disk.as_str()).await?);
        }
        self.replication.stop_export().await?;
        Ok(all)
    }

    /// Asks the other host to open its files.
    async fn open_remote_export(&self, compare: bool) -> Result<(ReplicaEndpoint, DigestsByDisk), KeeperError> {
        let key = ReplicaKey::generate();
        let files = ReplicaFiles::find(&self.deps, self.vm, self.spec.clone()).await?;
        let disks = self.spec.writable_disks();
        let request = OpenReplicaRequest {
            vm: self.vm.to_string(),
            export: self.replica.export.get(),
            revision: self.revision,
            compare,
            key: key.0.to_vec(),
            sizes_mb: disks.map(|disk| (disk.name.to_string(), disk.size_mb)).collect(),
            taken_bytes: files.allocated_bytes().await?,
        };
        let size_mb: u64 = request.sizes_mb.values().sum();
        let call = |mut server: peers::NodeRpcClient| async move { server.open_replica(request).await };
        let mut answers = peers::call(&self.deps.tls, &self.address, RESPONSE_TIMEOUT, call).await?;
        let open_timeout = OPEN_TIMEOUT + Duration::from_secs(size_mb / MIN_READ_MB_PER_S);
        let mut by_disk = DigestsByDisk::new();
        let addresses = loop {
            let answer = timeout(open_timeout, answers.message()).await.unwrap_or(Ok(None))?;
            let answer = answer.ok_or_else(|| KeeperError::Peer("the host did not open its replica".to_owned()))?;
            if !answer.addresses.is_empty() {
                break answer.addresses;
            }
            by_disk
                .entry(answer.disk)
                .or_default()
                .extend(answer.digests.as_chunks().0);
        };
        let disks = self.disks();
        let disks = disks.filter_map(|disk| Some((disk.clone(), addresses.get(disk.as_str())?.parse().ok()?)));
        let (name, disks) = (self.name.clone(), disks.collect());
        Ok((ReplicaEndpoint { name, disks, key }, by_disk))
    }
}

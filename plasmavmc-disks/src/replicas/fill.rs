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

use plasmavmc_core::replicas::Known;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::replicas::{Copies, Replica, ReplicaKey, ReplicaName};
use plasmavmc_proto::node::{ListeningRequest, OpenReplicaRequest};
use plasmavmc_storage::replicas::{Digests, digests};
use plasmavmc_store::peers;
use plasmavmc_types::{Address, CopiesEpoch, Copy, HostId, ShortName, VmId, VmSpec};
use tokio::time::timeout;

use super::files::Files;
use super::{KeeperError, Parts};

/// The keeper does nothing else meanwhile.
const REACHED_WITHIN: Duration = Duration::from_secs(1);
const ANSWERS_WITHIN: Duration = Duration::from_secs(10);
/// The other host may have to fetch an image, and to read the disks: each second counts for this many MiB.
const OPENS_WITHIN: Duration = Duration::from_secs(600);
const SLOWEST_MB: u64 = 10;

/// What a replica lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lacks {
    /// Its files are new.
    Everything,
    Unknown,
    /// What QEMU has marked.
    Marked,
}

/// The digests of the parts of each disk.
type Parted = BTreeMap<String, Vec<[u8; 32]>>;

/// One export of a copy on another host.
#[derive(Debug)]
pub(super) struct Fill {
    parts: Arc<Parts>,
    copies: Copies,
    vm: VmId,
    spec: VmSpec,
    address: Address,
    copy: Copy,
    pub name: ReplicaName,
    /// The record has the export at this revision.
    revision: u64,
}

/// `None`: it has never had an export.
pub(super) fn name_of(copy: &Copy) -> Option<ReplicaName> {
    Some(ReplicaName::new(copy.id, copy.export.get(), copy.boot?))
}

pub(super) fn address_of(view: &ClusterView, host: HostId) -> Result<&Address, KeeperError> {
    let found = peers::hosts(view).find(|(id, ..)| *id == host);
    let (.., address) = found.ok_or_else(|| KeeperError::Peer("the host has left the cluster".to_owned()))?;
    Ok(address)
}

/// Where other hosts write to replicas on this one.
pub(super) async fn own_address(parts: &Parts, view: &ClusterView) -> Result<IpAddr, KeeperError> {
    if let Some(address) = parts.context.storage_address {
        return Ok(address);
    }
    let mut found = tokio::net::lookup_host(address_of(view, parts.host)?.as_str()).await?;
    Ok(found
        .next()
        .ok_or(io::Error::from(io::ErrorKind::AddrNotAvailable))?
        .ip())
}

/// Fails unless the server of a host answers at once.
pub(super) async fn reach(parts: &Parts, view: &ClusterView, host: HostId) -> Result<(), KeeperError> {
    let call = |mut server: peers::Server| async move { server.listening(ListeningRequest {}).await };
    peers::ask(&parts.tls, address_of(view, host)?, REACHED_WITHIN, call).await?;
    Ok(())
}

impl Fill {
    pub fn new(
        parts: &Arc<Parts>,
        (copies, spec): (&Copies, &VmSpec),
        known: &Known<'_>,
        to: HostId,
        (export, revision): (CopiesEpoch, u64),
    ) -> Result<Self, KeeperError> {
        let copy = known.copy(to).map(|copy| Copy {
            export,
            boot: known.boot(to),
            ..*copy
        });
        let (Some(copy), Some(name)) = (copy, copy.as_ref().and_then(name_of)) else {
            return Err(KeeperError::Peer("the host has no replica".to_owned()));
        };
        Ok(Self {
            parts: Arc::clone(parts),
            copies: copies.clone(),
            vm: known.vm,
            spec: spec.clone(),
            address: address_of(known.view, to)?.clone(),
            copy,
            name,
            revision,
        })
    }

    fn disks(&self) -> impl Iterator<Item = &ShortName> + Send {
        self.spec.written_disks().map(|disk| &disk.name)
    }

    /// Connects QEMU to a replica whose content is known.
    pub async fn attach(&self) -> Result<(), KeeperError> {
        let (replica, _) = self.open(false).await?;
        Ok(self.copies.attach(&replica).await?)
    }

    async fn has_layers(&self) -> Result<bool, KeeperError> {
        Files::find(&self.parts, self.vm, self.spec.clone())
            .await?
            .has_layers()
            .await
    }

    pub async fn run(self, mut lacks: Lacks, patience: Duration) -> Result<(), KeeperError> {
        // The first copy of QEMU takes only the newest layer of a disk.
        if lacks == Lacks::Everything && self.has_layers().await? {
            lacks = Lacks::Unknown;
        }
        if lacks != Lacks::Marked {
            self.copies.track(&self.copy.id.to_string()).await?;
        }
        match lacks {
            Lacks::Unknown => self.compare_and_attach().await?,
            Lacks::Everything | Lacks::Marked => self.attach().await?,
        }
        let limit_mb = self.parts.context.resync_mb;
        let copied = async {
            if lacks == Lacks::Everything {
                self.copies.first_copy(&self.name, limit_mb).await?;
                if self.has_layers().await? {
                    return Err(KeeperError::Peer("a snapshot was taken during the sync".to_owned()));
                }
            }
            Ok(self.copies.catch_up(&self.name, limit_mb).await?)
        };
        tokio::select! {
            copied = copied => copied.map(drop),
            why = self.copies.until_lost(&self.name, patience) => Err(KeeperError::Peer(why)),
        }
    }

    async fn compare_and_attach(&self) -> Result<(), KeeperError> {
        let (own, (replica, mut theirs)) = tokio::try_join!(self.read_own(), self.open(true))?;
        for (disk, own) in self.disks().zip(own) {
            let theirs = Digests {
                size_bytes: own.size_bytes,
                parts: theirs.remove(disk.as_str()).unwrap_or_default(),
            };
            let differences = own.differences(&theirs);
            let differing_mb = differences.iter().map(|part| part.end - part.start).sum::<u64>() >> 20;
            tracing::info!(vm = %self.vm, %disk, differing_mb, "compared the disk with its replica");
            self.copies.mark(&self.copy.id.to_string(), disk, &differences).await?;
        }
        Ok(self.copies.attach(&replica).await?)
    }

    async fn read_own(&self) -> Result<Vec<Digests>, KeeperError> {
        self.copies.offer_content().await?;
        let mut all = Vec::new();
        for disk in self.disks() {
            all.push(digests(&self.copies.content(), disk.as_str()).await?);
        }
        self.copies.withdraw_content().await?;
        Ok(all)
    }

    /// Asks the other host to open its files.
    async fn open(&self, compare: bool) -> Result<(Replica, Parted), KeeperError> {
        let key = ReplicaKey::generate();
        let files = Files::find(&self.parts, self.vm, self.spec.clone()).await?;
        let disks = self.spec.written_disks();
        let request = OpenReplicaRequest {
            vm: self.vm.to_string(),
            export: self.copy.export.get(),
            revision: self.revision,
            compare,
            key: key.0.to_vec(),
            sizes_mb: disks.map(|disk| (disk.name.to_string(), disk.size_mb)).collect(),
            taken_bytes: files.taken_bytes().await?,
        };
        let size_mb: u64 = request.sizes_mb.values().sum();
        let call = |mut server: peers::Server| async move { server.open_replica(request).await };
        let mut answers = peers::ask(&self.parts.tls, &self.address, ANSWERS_WITHIN, call).await?;
        let within = OPENS_WITHIN + Duration::from_secs(size_mb / SLOWEST_MB);
        let mut parted = Parted::new();
        let addresses = loop {
            let answer = timeout(within, answers.message()).await.unwrap_or(Ok(None))?;
            let answer = answer.ok_or_else(|| KeeperError::Peer("the host did not open its replica".to_owned()))?;
            if !answer.addresses.is_empty() {
                break answer.addresses;
            }
            parted
                .entry(answer.disk)
                .or_default()
                .extend(answer.digests.as_chunks().0);
        };
        let disks = self.disks();
        let disks = disks.filter_map(|disk| Some((disk.clone(), addresses.get(disk.as_str())?.parse().ok()?)));
        let (name, disks) = (self.name.clone(), disks.collect());
        Ok((Replica { name, disks, key }, parted))
    }
}

//! The sending side of a resync. It executes the steps of [`plasmavmc_core::disks::resync`].
//!
//! A raw disk has no layers. It is sent whole, for a cold migration, and only while the VM is off.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::disks::resync::{self, Sealed, SenderInput, SenderStep};
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots::edit_restore_points;
use plasmavmc_core::snapshots::seals::{self, SealPurpose, TrustedSeals};
use plasmavmc_core::snapshots::tree::{LayerTransfer, LayerTree};
use plasmavmc_kvm::images::layers::{self, MAX_LAYERS};
use plasmavmc_kvm::layers::{LayerChain, LayerError};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::replicas::{ReplicaEndpoint, ReplicaKey, ReplicaName, Replication};
use plasmavmc_kvm::storage_daemon::source_address;
use plasmavmc_proto::node::sync_replica_request::Step;
use plasmavmc_proto::node::{
    DiskBytes, LayerExtent, LayerHeader, OpenReplicaRequest, OpenReplicaResponse, SyncReplicaRequest,
};
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{Disk, HostId, OperationId, Replica, ReplicaEpoch, ResyncProgress, ShortName, VmId, VmSpec};
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep_until};

use super::{KeeperDeps, KeeperError, discard};
use crate::layers::peer::{PeerStream, next_message};
use crate::layers::verify::{Mended, Verifier};
use crate::layers::{DisksError, VmPaths, layered_disks, new_seal_id, open_chains};
use crate::locks::VmDiskLock;

/// The other host may have to fetch an image, or flush gigabytes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(900);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const BACKLOG_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// If the backlog grows by this much, the guest writes faster than the link.
const MAX_BACKLOG_GROWTH_BYTES: u64 = 16 << 20;
/// Failing resyncs leave this many layers for snapshots and backups.
const RESERVED_LAYERS: usize = 8;
/// How much unused time the rate limit remembers.
const MAX_BURST: Duration = Duration::from_millis(100);

/// The time until which the resyncs of this host have used up their common rate limit.
#[derive(Debug, Default)]
pub struct ResyncBudget(parking_lot::Mutex<Option<Instant>>);

impl ResyncBudget {
    /// Returns when these bytes may be sent.
    fn reserve(&self, bytes: u64, limit_mb: u64) -> Instant {
        let now = Instant::now();
        let mut used_until = self.0.lock();
        let start = used_until.filter(|until| *until + MAX_BURST > now).unwrap_or(now);
        *used_until = Some(start + Duration::from_secs_f64(bytes as f64 / f64::from(1 << 20) / limit_mb as f64));
        start
    }
}

/// One export of a replica on another host.
#[derive(Debug)]
pub(super) struct ResyncTarget {
    deps: Arc<KeeperDeps>,
    vm: VmId,
    spec: VmSpec,
    pub host: HostId,
    pub export: ReplicaEpoch,
    pub name: ReplicaName,
    key: ReplicaKey,
    /// Empty unless the replica may discard its old data.
    whole_bytes: BTreeMap<String, u64>,
}

/// The QEMU of a running VM.
pub(super) struct ResyncSource {
    pub machine: Machine,
    pub replication: Replication,
    pub stall_timeout: Duration,
    /// Hands the pause to the keeper, which makes all changes to the members.
    pub request_attach: Box<dyn FnOnce(AttachRequest) + Send + Sync>,
}

/// A replica that QEMU is connected to, and the disks to seal when it is attached.
#[derive(Debug)]
pub(super) struct AttachRequest {
    pub seal: OperationId,
    pub chains: Vec<LayerChain>,
    pub done: oneshot::Sender<()>,
    _locks: (VmDiskLock, OwnedMutexGuard<()>),
}

/// `None`: it has never had an export.
pub(super) fn replica_name(replica: &Replica) -> Option<ReplicaName> {
    Some(ReplicaName::new(replica.id, replica.export.get(), replica.boot?))
}

impl ResyncTarget {
    /// This host's view must show the export by now.
    pub fn new(
        deps: &Arc<KeeperDeps>,
        set: &ReplicaSet<'_>,
        spec: &VmSpec,
        host: HostId,
        export: ReplicaEpoch,
    ) -> Result<Self, KeeperError> {
        let (Some(replica), Some(boot)) = (set.replica(host), set.boot_id(host)) else {
            return Err(KeeperError::Peer("the host has no replica".to_owned()));
        };
        Ok(Self {
            deps: Arc::clone(deps),
            vm: set.vm,
            spec: spec.clone(),
            host,
            export,
            name: ReplicaName::new(replica.id, export.get(), boot),
            key: ReplicaKey::generate(),
            whole_bytes: BTreeMap::new(),
        })
    }

    pub fn open_request(&self) -> OpenReplicaRequest {
        let disks = self.spec.writable_disks();
        let replica = self.deps.cache.read(|view| view.port_report(self.host)?.replica_probe);
        // Without a route, QEMU's connection fails and reports it.
        let source = replica.and_then(|replica| source_address(replica.ip()).ok());
        OpenReplicaRequest {
            source_address: source.map(|address| address.to_string()).unwrap_or_default(),
            vm: self.vm.to_string(),
            export: self.export.get(),
            revision: self.deps.cache.read(|view| view.revision),
            key: self.key.0.to_vec(),
            whole_bytes: self.whole_bytes.clone(),
            sizes_mb: disks.map(|disk| (disk.name.to_string(), disk.size_mb)).collect(),
            ..OpenReplicaRequest::default()
        }
    }

    fn endpoint(&self, response: &OpenReplicaResponse) -> ReplicaEndpoint {
        let disks = response.addresses.iter();
        ReplicaEndpoint {
            name: self.name.clone(),
            disks: disks
                .filter_map(|(disk, address)| Some((disk.parse().ok()?, address.parse().ok()?)))
                .collect(),
            key: self.key,
        }
    }

    /// Connects QEMU to a replica that needs no resync.
    pub async fn connect(&self, replication: &Replication) -> Result<(), KeeperError> {
        let paths = self.deps.disks.vm_paths(self.vm, &self.spec).await?;
        let request = OpenReplicaRequest {
            empty_disks: paths.empty_disks(layered_disks(&self.spec)).await?,
            ..self.open_request()
        };
        let response = self.open(request).await?;
        Ok(replication.attach_replica(&self.endpoint(&response)).await?)
    }

    /// Sends a request to a replica that is in sync.
    pub async fn open(&self, request: OpenReplicaRequest) -> Result<OpenReplicaResponse, KeeperError> {
        let opened = self.deps.disks.call_host(
            self.host,
            |mut client| async move { client.open_replica(request).await },
        );
        Ok(next_message(&mut opened.await?, RESPONSE_TIMEOUT).await?)
    }

    /// Waits until no merge runs, without cancelling it. A merge that stalls ends by itself.
    pub async fn wait_for_merges(&self) {
        let mut ticks = tokio::time::interval(BACKLOG_CHECK_INTERVAL);
        while self.deps.context.vm_locks.is_locked(self.vm) {
            ticks.tick().await;
        }
    }

    /// Lets the replica discard its old data if it has no room beside it.
    pub async fn allow_discard(&mut self) {
        match discard::measure_disks(&self.deps.disks, self.vm, &self.spec, self.host).await {
            Ok(by_disk) => self.whole_bytes = by_disk,
            // The resync may succeed all the same. Otherwise it reports why, and the next one measures again.
            Err(error) => tracing::warn!(vm = %self.vm, error = %error_chain(&error), "failed to measure the disks"),
        }
    }

    /// Nothing is merged during a resync, and a guest matters more than its replica.
    pub async fn resync_unless_space_runs_out(self, source: Option<ResyncSource>) -> Result<(), KeeperError> {
        let (deps, vm) = (Arc::clone(&self.deps), self.vm);
        deps.disks
            .unless_space_runs_out(vm, Box::pin(self.resync(source)))
            .await
    }

    /// Returns once the replica has everything on its disk. `source` is `None` if the VM is off.
    async fn resync(self, source: Option<ResyncSource>) -> Result<(), KeeperError> {
        if source.is_some() && self.spec.raw_disks().next().is_some() {
            let why = "a raw disk can be copied only while the VM is off";
            return Err(KeeperError::Peer(why.to_owned()));
        }
        let disks = &self.deps.disks;
        let paths = disks.vm_paths(self.vm, &self.spec).await?;
        for disk in layered_disks(&self.spec) {
            // Checked without the lock, which would cancel the merges that make room.
            if paths
                .layers(disk)
                .await
                .is_ok_and(|layers| layers.len() + RESERVED_LAYERS >= MAX_LAYERS)
            {
                return Err(DisksError::from(LayerError::TooManyLayers(disk.name.clone())).into());
            }
        }
        let ages = self.deps.cache.heartbeat_ages(Instant::now());
        let spreads =
            |set: ReplicaSet<'_>| set.would_spread_damage(self.host, |it| set.is_worth_waiting_for(it, &ages));
        if disks.with_view(|view| ReplicaSet::for_vm(view, self.vm).is_some_and(spreads)) {
            let why = "the disks on the VM's host are damaged: scrub the VM, or migrate it to its intact replica. If \
                       that one is offline, bring its host back";
            return Err(KeeperError::Peer(why.to_owned()));
        }
        // If it cannot be read, the guest is not paused for nothing.
        disks.firmware_state(self.vm, &self.spec).await?;
        let files = super::files::ReplicaFiles::find(&self.deps, self.vm, self.spec.clone()).await?;
        let step = Some(Step::Open(OpenReplicaRequest {
            detached_volumes: files.detached_files().await?.into_keys().collect(),
            ..self.open_request()
        }));
        let mut stream = PeerStream::open(
            disks,
            self.host,
            SyncReplicaRequest { step },
            |mut client, requests| async move { client.sync_replica(requests).await },
        )
        .await?;
        let inventory = stream.receive(RESPONSE_TIMEOUT).await?.seals.into_iter();
        let remote = inventory.filter_map(|(disk, seals)| {
            Some((
                disk.parse().ok()?,
                seals.ids.iter().filter_map(|id| id.parse().ok()).collect(),
            ))
        });
        let _no_merges = disks.context.vm_locks.inhibit_merges(self.vm);
        let mut sender = LayerSender {
            target: &self,
            paths,
            stream,
            remote: remote.collect(),
            sealed: Sealed::Nothing,
            source,
            last_seal: new_seal_id(),
            sent_bytes: 0,
            reported_at: Instant::now(),
        };
        sender.run().await?;
        tracing::info!(vm = %self.vm, host = %self.host, sent_mb = sender.sent_bytes >> 20, "resynced a replica");
        Ok(())
    }
}

struct LayerSender<'a> {
    target: &'a ResyncTarget,
    paths: VmPaths,
    stream: PeerStream<SyncReplicaRequest, OpenReplicaResponse>,
    /// The seals that each disk of the replica has.
    remote: BTreeMap<ShortName, BTreeSet<OperationId>>,
    sealed: Sealed,
    /// Taken when the replica is attached.
    source: Option<ResyncSource>,
    /// The replica misses no write after this seal.
    last_seal: OperationId,
    sent_bytes: u64,
    reported_at: Instant,
}

impl LayerSender<'_> {
    async fn run(&mut self) -> Result<(), KeeperError> {
        let (
            ResyncTarget {
                deps, vm, host, spec, ..
            },
            is_off,
        ) = (self.target, self.source.is_none());
        let (disks, vm, to) = (&deps.disks, *vm, *host);
        let (mut trees, mut trees_after) = (Vec::new(), None);
        loop {
            if trees_after.replace(self.sealed) != Some(self.sealed) {
                trees.clear();
                for disk in layered_disks(spec) {
                    trees.push((disk.name.clone(), disks.settled_tree(vm, &self.paths, disk).await?));
                }
            }
            match self.next_step(&trees, is_off).await? {
                SenderStep::Pin(needed) => {
                    let pin = |set: ReplicaSet<'_>| seals::pin_for_resync(&set, to, &needed);
                    disks
                        .commit_change(|view| Ok(ReplicaSet::for_vm(view, vm).and_then(pin)))
                        .await?;
                }
                SenderStep::Send(name, transfer) => {
                    let disk = spec.disks.iter().find(|disk| disk.name == name);
                    self.send_layer(disk.ok_or(DisksError::VmInTransition)?, Some(&transfer))
                        .await?;
                    self.remote.entry(name).or_default().insert(transfer.seal);
                }
                SenderStep::SealEarly => {
                    disks.seal(vm, new_seal_id(), SealPurpose::Resync(to)).await?;
                    self.sealed = Sealed::Early;
                }
                SenderStep::SealOffline => {
                    self.check_space(self.active_bytes().await?).await?;
                    disks.seal(vm, self.last_seal, SealPurpose::Resync(to)).await?;
                    self.sealed = Sealed::Last;
                    for disk in Vec::from_iter(spec.raw_disks()) {
                        self.send_layer(disk, None).await?;
                    }
                }
                SenderStep::Attach => self.attach().await?,
                SenderStep::Activate => {
                    disks.send_firmware_snapshots(vm, spec, to).await?;
                    self.call(Step::Activate(self.last_seal.to_string())).await?;
                    return Ok(disks.send_firmware_state(vm, to).await?);
                }
            }
        }
    }

    async fn next_step(&mut self, trees: &[(ShortName, LayerTree)], is_off: bool) -> Result<SenderStep, DisksError> {
        let ResyncTarget { deps, vm, host, .. } = self.target;
        let unsealed_bytes = match self.sealed {
            Sealed::Nothing if !is_off => deps.disks.changes_since(*vm, |_| true).await?.0,
            _ => 0,
        };
        deps.disks.with_view(|view| {
            Ok(resync::next_step(&SenderInput {
                set: &ReplicaSet::for_vm(view, *vm).ok_or(DisksError::VmInTransition)?,
                to: *host,
                is_off,
                sealed: self.sealed,
                last_seal: self.last_seal,
                trusted: &TrustedSeals::for_vm(view, *vm),
                trees,
                remote: &self.remote,
                unsealed_bytes,
            }))
        })
    }

    async fn call(&mut self, step: Step) -> Result<OpenReplicaResponse, KeeperError> {
        self.stream.send(SyncReplicaRequest { step: Some(step) }).await?;
        Ok(self.stream.receive(RESPONSE_TIMEOUT).await?)
    }

    async fn check_space(&mut self, by_disk: BTreeMap<String, u64>) -> Result<(), KeeperError> {
        self.call(Step::CheckSpace(DiskBytes { by_disk })).await.map(drop)
    }

    /// The size of the file that the guest writes, for each disk.
    async fn active_bytes(&self) -> Result<BTreeMap<String, u64>, DisksError> {
        let mut by_disk = BTreeMap::new();
        for disk in Vec::from_iter(self.target.spec.writable_disks()) {
            let bytes = self.paths.run_io(disk, layers::cluster_bytes).await?;
            by_disk.insert(disk.name.to_string(), bytes);
        }
        Ok(by_disk)
    }

    /// The resync does not wait long for the store: the next report replaces this one.
    async fn report_progress(&mut self, left_bytes: u64) {
        let ResyncTarget { deps, vm, export, .. } = self.target;
        let progress = ResyncProgress {
            export: *export,
            sent_bytes: self.sent_bytes,
            left_bytes,
        };
        let stored = deps
            .disks
            .commit_change(|view| Ok(edit_restore_points(view, *vm, |points| points.resync = Some(progress))));
        let _ = tokio::time::timeout(BACKLOG_CHECK_INTERVAL, stored).await;
        self.reported_at = Instant::now();
    }

    /// Without `transfer`, it sends a whole raw disk.
    async fn send_layer(&mut self, disk: &Disk, transfer: Option<&LayerTransfer>) -> Result<(), KeeperError> {
        let deps = &self.target.deps;
        let tags = transfer.map(|transfer| transfer.tags.clone()).unwrap_or_default();
        let layers = self.paths.flush_layers(disk, tags).await?;
        let newest = layers.first().map(|layer| layer.path.clone());
        let read = |volume: &Path| newest.map_or(Ok(Vec::new()), |newest| layers::read_chain_from(volume, &newest));
        let (chain, tools) = (self.paths.run_io(disk, read).await?, deps.disks.disk_tools());
        let mut reader = tools.open_delta(disk, &self.paths.0, &chain, layers.len()).await?;
        let mut verifier = Verifier::new(&deps.disks, self.target.vm, &self.paths, disk, &chain).await?;
        Box::pin(verifier.repair_unrecorded(|fetched| fetched.is_worth_waiting)).await?;
        let header = LayerHeader {
            disk: disk.name.to_string(),
            seal: transfer.map(|transfer| transfer.seal.to_string()),
            base: transfer.and_then(|transfer| transfer.base).map(|base| base.to_string()),
            size_bytes: reader.size_bytes(),
        };
        reader.skip_to(self.call(Step::BeginLayer(header)).await?.resume_offset);
        self.check_space([(disk.name.to_string(), reader.remaining_bytes())].into())
            .await?;
        let mut allowed_bytes = self.active_bytes().await?.values().sum::<u64>() + MAX_BACKLOG_GROWTH_BYTES;
        let mut checked_at = Instant::now();
        while let Some((range, data)) = verifier.note_failure(reader.next_chunk().await).await? {
            let Mended {
                data,
                lost,
                is_worth_waiting,
            } = verifier.mend(range.start, data).await?;
            // Otherwise the VM gets its replica, which knows of the damage, too.
            if let Some(cluster) = lost.first().filter(|_| is_worth_waiting) {
                return Err(verifier.damage_error(*cluster).into());
            }
            let bytes = data.len() as u64;
            if let Some(limit_mb) = deps.context.resync_mb {
                sleep_until(deps.resync_budget.reserve(bytes, limit_mb.get())).await;
            }
            let extent = LayerExtent {
                offset: range.start,
                length: (range.end - range.start) as u32,
                data,
                lost_clusters: lost,
            };
            self.stream
                .send(SyncReplicaRequest {
                    step: Some(Step::Extent(extent)),
                })
                .await?;
            self.sent_bytes += bytes;
            allowed_bytes += bytes;
            if self.reported_at.elapsed() > REPORT_INTERVAL {
                self.report_progress(reader.remaining_bytes()).await;
            }
            if self.source.is_some() && checked_at.elapsed() > BACKLOG_CHECK_INTERVAL {
                checked_at = Instant::now();
                if self.active_bytes().await?.values().sum::<u64>() > allowed_bytes {
                    self.attach().await?;
                }
            }
        }
        reader.close().await;
        self.call(Step::EndLayer(true)).await.map(drop)
    }

    /// Makes the last seal, and lets the replica take part in all writes after it. Does nothing the second time.
    async fn attach(&mut self) -> Result<(), KeeperError> {
        let Some(source) = self.source.take() else {
            return Ok(());
        };
        let ResyncTarget {
            deps,
            vm,
            host,
            name,
            spec,
            ..
        } = self.target;
        let seal = self.last_seal;
        self.sealed = Sealed::Last;
        self.check_space(self.active_bytes().await?).await?;
        deps.disks
            .commit_change(|view| Ok(seals::pin(view, *vm, seal, &[*host])))
            .await?;
        let exported = self.call(Step::ExportOverlays(seal.to_string())).await?;
        source
            .replication
            .attach_replica(&self.target.endpoint(&exported))
            .await?;
        let attached = async {
            let lock = deps.context.vm_locks.lock(*vm).await;
            let (qmp, devices) = source.machine.borrow_monitor().await?;
            let chains = open_chains(&source.machine, &qmp, &self.paths, layered_disks(spec))?;
            let (done, is_done) = oneshot::channel();
            (source.request_attach)(AttachRequest {
                seal,
                chains,
                done,
                _locks: (lock, devices),
            });
            is_done.await.map_err(|_| DisksError::VmInTransition.into())
        };
        tokio::select! {
            attached = attached => attached,
            why = source.replication.wait_for_replica_loss(name, source.stall_timeout, std::future::pending()) => Err(KeeperError::Peer(why)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn resyncs_share_one_limit_and_save_up_nothing() {
        let budget = ResyncBudget::default();
        for _ in 0..2 {
            let waits = [(); 3].map(|()| (budget.reserve(50 << 20, 50) - Instant::now()).as_secs());
            assert_eq!(waits, [0, 1, 2]);
            tokio::time::advance(Duration::from_secs(60)).await;
        }
    }
}

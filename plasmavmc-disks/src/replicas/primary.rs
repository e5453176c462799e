//! The QEMU of a VM with replicated disks: which replicas it writes to, in the terms of [`primary`], and the actions that
//! change them.
//!
//! After any failed change, no replica counts as complete. All of them leave the in-sync set and rejoin, so it does not
//! matter how far the change got.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use plasmavmc_core::replicas::primary::{GuestRunState, PrimaryAction, ResyncPhase};
use plasmavmc_core::replicas::{ReplicaSet, primary, record};
use plasmavmc_core::snapshots;
use plasmavmc_kvm::layers::commit_seals;
use plasmavmc_kvm::machine::{HotplugCommand, Machine, MachineError, MachineState, QemuPhase};
use plasmavmc_kvm::replicas::{ReplicaName, Replication};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::boottime_ms;
use plasmavmc_types::{Disk, HaPolicy, HostId, PauseCause, QemuRunState, ReplicaEpoch, ReplicaState, VmSpec};
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, timeout};

use super::hotplug::{self, DiskChange};
use super::join::{BackgroundResult, Join, Joins};
use super::resync::{AttachRequest, ResyncSource, ResyncTarget, replica_name};
use super::{KeeperDeps, KeeperError, KeeperShared};
use crate::layers::{prepare_seals, undo_seals};

/// A replica is lost when it has been silent for so many heartbeats.
const MAX_MISSED_HEARTBEATS: u64 = 2;
/// A start waits this long for a replica, and goes on without it.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// QEMU names the member that has failed at most once a second. Until then, the cause of a pause is unknown.
const RETRY_INTERVAL: Duration = Duration::from_millis(1200);

/// A replica that is part of the disks in QEMU, or was meant to be.
#[derive(Debug)]
struct AttachedReplica {
    name: ReplicaName,
    /// Ends with the reason when it is lost. `None`: it is not whole.
    watch: Option<BackgroundResult<String>>,
}

#[derive(Debug)]
pub(super) struct PrimaryReplicator {
    deps: Arc<KeeperDeps>,
    shared: Arc<KeeperShared>,
    machine: Machine,
    replication: Replication,
    /// As QEMU has it.
    spec: Arc<VmSpec>,
    disk_change: Option<primary::PendingDiskChange>,
    /// Says so while QEMU's disks are not those that a replica would open.
    pending_disks: Option<String>,
    stall_timeout: Duration,
    members: BTreeMap<HostId, AttachedReplica>,
    pub joins: Joins,
    attach_request: Option<oneshot::Receiver<AttachRequest>>,
    /// The checkpoint before the current migration.
    migration_checkpoint: Option<BackgroundResult<()>>,
    /// Replicas that are no members, and of which something may be left in QEMU.
    detached: Vec<ReplicaName>,
    /// A change was not finished.
    is_change_incomplete: bool,
    has_failed_disk: Arc<AtomicBool>,
    _disk_watcher: BackgroundResult<()>,
    takeover: BackgroundResult<()>,
    _volume_remover: BackgroundResult<()>,
    /// A guest that a failed write has paused is resumed from this time on. Without replicas, only once after a change:
    /// the error is that of the own disk then.
    retry_at: Option<Instant>,

    exit_blocker: Option<OwnedMutexGuard<()>>,
}

/// Whether the guest can be paused for a change: one that starts or stops must not be.
pub(super) fn can_pause_guest(state: &MachineState) -> bool {
    matches!(
        state.phase,
        QemuPhase::Running | QemuPhase::Paused(PauseCause::Requested)
    ) && state.action.is_none()
}

impl PrimaryReplicator {
    /// Connects to a QEMU that was just started, or that an earlier server has left.
    pub async fn connect(
        deps: &Arc<KeeperDeps>,
        shared: &Arc<KeeperShared>,
        replica_set: &ReplicaSet<'_>,
        machine: &Machine,
    ) -> Result<Self, KeeperError> {
        let directory = deps.runtime_dir(replica_set.vm);
        let spec = Arc::clone(&machine.state().borrow().spec);
        let replication = Replication::connect(&directory, &spec).await?;
        let replication = replication.with_freeze_probe(machine.freeze_probe());
        let has_failed_disk = Arc::<AtomicBool>::default();
        let (theirs, wakes) = (Arc::clone(&has_failed_disk), Arc::clone(shared));
        let follows_disk = replication.watch_local_disk(move |has_failed| {
            theirs.store(has_failed, Ordering::Relaxed);
            wakes.wake.notify_one();
        });
        let mut running = Self {
            deps: Arc::clone(deps),
            shared: Arc::clone(shared),
            machine: machine.clone(),
            replication,
            takeover: BackgroundResult::spawn(
                shared,
                super::files::take_over(Arc::clone(deps), replica_set.vm, Arc::clone(&spec)),
            ),
            _volume_remover: BackgroundResult::spawn(
                shared,
                hotplug::remove_detached_volumes(Arc::clone(deps), replica_set.vm, Arc::clone(&spec)),
            ),
            spec,
            disk_change: None,
            pending_disks: None,
            stall_timeout: Duration::from_millis(MAX_MISSED_HEARTBEATS * replica_set.view.timings().heartbeat_ms),
            members: BTreeMap::new(),
            joins: Joins::default(),
            attach_request: None,
            migration_checkpoint: None,
            detached: Vec::new(),
            is_change_incomplete: false,
            has_failed_disk,
            _disk_watcher: BackgroundResult::spawn(shared, follows_disk),
            retry_at: Some(Instant::now()),

            exit_blocker: machine.delay_exit(),
        };
        running.discover_replicas(replica_set).await?;
        Ok(running)
    }

    /// Finds out which replicas QEMU writes to.
    async fn discover_replicas(&mut self, replica_set: &ReplicaSet<'_>) -> Result<(), KeeperError> {
        let others = replica_set
            .replicas
            .value
            .replicas
            .iter()
            .filter(|(host, _)| **host != self.deps.host);
        let others: Vec<(HostId, ReplicaName)> = others
            .filter_map(|(host, replica)| Some((*host, replica_name(replica)?)))
            .collect();
        let names: Vec<ReplicaName> = others.iter().map(|(_, name)| name.clone()).collect();
        let attached = self.replication.attached_replicas(&names).await?;
        self.is_change_incomplete = !attached.is_complete;
        for (host, name) in others {
            match attached.is_complete && attached.replicas.contains(&name) {
                true => self.add_member(host, name),
                false => self.detached.push(name),
            }
        }
        self.replication.detach_replicas(&self.detached).await?;
        Ok(())
    }

    /// Whether this is still about that machine and its disks. Otherwise the keeper connects anew.
    pub fn matches_machine(&self, machine: Option<&Machine>) -> bool {
        let now = Arc::clone(&self.machine.state().borrow().spec);
        let has_same_disks = record::have_same_disks(&self.spec, &now);
        machine.is_some_and(|machine| machine.key() == self.machine.key())
            && !self.replication.is_closed()
            && has_same_disks
    }

    /// Lets all replicas leave the set, and resync.
    fn drop_members(&mut self) {
        self.members.values_mut().for_each(|member| member.watch = None);
    }

    pub fn has_taken_over_files(&self) -> bool {
        self.takeover.get().is_some()
    }

    pub async fn close(self) {
        self.replication.close().await;
    }

    /// When there may be something to do, if nothing happens before.
    pub fn retry_times(&self) -> impl Iterator<Item = Instant> {
        self.joins.retry_times().chain(self.retry_at)
    }

    pub fn failure_message(&self) -> Option<String> {
        let pending = self.pending_disks.clone().filter(|_| self.members.is_empty());
        pending.or_else(|| self.joins.failure_message())
    }

    fn replica_names(&self) -> Vec<ReplicaName> {
        self.members.values().map(|member| member.name.clone()).collect()
    }

    fn add_member(&mut self, host: HostId, name: ReplicaName) {
        // After a clean shutdown a replica returns under its old name. The cleanup would cut its new connection.
        self.detached.retain(|old| *old != name);
        let (mut stalled, own) = (
            self.shared.stalled_export.subscribe(),
            name.export_number().map(|it| (host, it)),
        );
        let hangs = async move { while stalled.changed().await.is_ok() && *stalled.borrow() != own {} };
        let (vm, lost) = (
            self.machine.key().vm,
            self.replication.wait_for_replica_loss(&name, self.stall_timeout, hangs),
        );
        let disks = self.deps.disks.clone();
        let has_firmware_state = self.spec.has_firmware_state();
        let watch = Some(BackgroundResult::spawn(&self.shared, async move {
            let why = tokio::select! {
                why = lost => why,
                Err(error) = disks.mirror_firmware_state(vm, host), if has_firmware_state => error_chain(&error),
            };
            tracing::warn!(%vm, %host, why, "replica lost");
            why
        }));
        self.members.insert(host, AttachedReplica { name, watch });
    }

    /// The hosts that cannot begin or finish a join now.
    pub fn ineligible_hosts(&self, replica_set: &ReplicaSet<'_>) -> BTreeSet<HostId> {
        if self.can_join() {
            return self.joins.waiting_hosts();
        }
        replica_set.replicas.value.replicas.keys().copied().collect()
    }

    fn can_join(&self) -> bool {
        can_pause_guest(&self.machine.state().borrow()) && self.pending_disks.is_none() && self.disk_change.is_none()
    }

    /// Starts the checkpoint before a migration, and returns whether it has ended.
    pub fn prepare_migration(&mut self) -> bool {
        let disks = self.deps.disks.clone();
        let vm = self.machine.key().vm;
        let checkpoint = async move {
            if let Err(error) = disks.checkpoint_for_migration(vm).await {
                tracing::warn!(%vm, error = %error_chain(&error), "the resync after the migration will take longer");
            }
        };
        self.migration_checkpoint
            .get_or_insert_with(|| BackgroundResult::spawn(&self.shared, checkpoint))
            .get()
            .is_some()
    }

    /// Notes the change that the keeper has to make, for the next observation.
    pub fn set_disk_change(&mut self, change: Option<&DiskChange>) {
        self.disk_change = change.map(|change| {
            let is_new = matches!(change.command, HotplugCommand::AddDisk { .. });
            let members = self.members.iter();
            let unprepared = members.filter(|(_, member)| is_new && !change.exports.contains_key(&member.name));
            primary::PendingDiskChange {
                unprepared: unprepared.map(|(host, _)| *host).collect(),
            }
        });
    }

    /// Adds or grows a disk, and answers the request.
    pub async fn change_disk(&mut self, replica_set: &ReplicaSet<'_>, change: DiskChange) -> Result<(), KeeperError> {
        let changed = self
            .execute_change(replica_set, change.command, &change.disk, &change.exports)
            .await;
        let (answer, outcome) = match changed {
            Ok(changed) => (Ok(changed), Ok(())),
            Err(error) => (Err(error_chain(&error)), Err(error)),
        };
        // The caller may have given up. It then finds the disk as it is.
        let _ = change.answer.send(answer);
        outcome
    }

    async fn execute_change(
        &mut self,
        replica_set: &ReplicaSet<'_>,
        mut command: HotplugCommand,
        disk: &Disk,
        exports: &BTreeMap<ReplicaName, SocketAddr>,
    ) -> Result<Result<(), MachineError>, KeeperError> {
        self.clean_up_detached().await?;
        if let HotplugCommand::AddDisk { replicas, .. } = &mut command {
            *replicas = self.replica_names();
            // An earlier try may have left its connections.
            self.replication.disconnect_disk(disk, replicas).await?;
            for (name, address) in exports.iter().filter(|(name, _)| replicas.contains(name)) {
                self.replication.connect_disk(name, disk, *address).await?;
            }
        } else if !self.members.is_empty() {
            let _delays_pause = self.machine.inhibit_user_pause().await;
            let grown = self.grow_disk(replica_set, disk, command).await;
            return grown.map_err(|error| self.on_change_failed(error));
        }
        Ok(self.machine.change_devices(command).await)
    }

    /// Neither QEMU nor a storage daemon resizes a disk that is connected to the other. The guest stays paused.
    async fn grow_disk(
        &mut self,
        replica_set: &ReplicaSet<'_>,
        disk: &Disk,
        resize: HotplugCommand,
    ) -> Result<Result<(), MachineError>, KeeperError> {
        let names = self.replica_names();
        self.replication.block_writes(disk, &names).await?;
        // Their storage daemons are about to end.
        self.drop_members();
        self.replication.disconnect_disk(disk, &names).await?;
        let resized = self.machine.change_devices(resize).await;
        let spec = Arc::clone(&self.machine.state().borrow().spec);
        let disk = spec.disks.iter().find(|it| it.name == disk.name).unwrap_or(disk);
        for (host, replica) in Vec::from_iter(replica_set.set_members_except(self.deps.host)) {
            let target = ResyncTarget::new(&self.deps, replica_set, &spec, host, replica.export)?;
            let address = hotplug::grow_replica(&self.deps, &target, disk).await?;
            self.replication.connect_disk(&target.name, disk, address).await?;
            self.add_member(host, target.name);
        }
        self.replication.retain_replicas(&names).await?;
        Ok(resized)
    }

    pub fn observe_qemu(&mut self, replica_set: &ReplicaSet<'_>) -> primary::PrimaryQemu {
        if let Some(created) = replica_set.created_spec() {
            self.pending_disks = record::pending_disks_message(&self.spec, &created);
        }
        self.update_join(replica_set);
        self.migration_checkpoint
            .take_if(|_| replica_set.destination().is_none());
        let state = self.machine.state().borrow().clone();
        let is_stalled = state.qemu == QemuRunState::IoError;
        let has_failed_disk = is_stalled && self.has_failed_disk.load(Ordering::Relaxed);
        let is_due = primary::is_retry_due(self.retry_at, Instant::now(), !self.members.is_empty());
        let retries = is_stalled && !has_failed_disk && is_due;
        let guest = match state.phase {
            QemuPhase::PoweredOff(_) => GuestRunState::Off,
            _ if retries || self.is_change_incomplete || self.replication.is_guest_halted() => GuestRunState::Paused,
            // Or it is not the keeper's to resume: the loop of the VMs starts it, or a user has paused it.
            _ => GuestRunState::Running,
        };
        let replica = |(host, member): (&HostId, &AttachedReplica)| {
            let has_all_disks = member.watch.is_some();
            let is_healthy = member.watch.as_ref().is_some_and(|lost| lost.get().is_none());
            (
                *host,
                primary::AttachedReplica {
                    has_all_disks,
                    is_healthy,
                },
            )
        };
        let has_lease = self.deps.rights.borrow().lease_left_ms(boottime_ms()) > 0;
        primary::PrimaryQemu {
            guest,
            // A thaw may have to wait for a replica, so the keeper does not wait for the thaw.
            is_frozen: state.frozen && !has_lease,
            has_failed_disk: has_failed_disk && replica_set.spec().is_some_and(|spec| spec.ha != HaPolicy::Off),
            replicas: self.members.iter().map(replica).collect(),
            resync: self.joins.resync(),
            disk_change: self.disk_change.clone(),
        }
    }

    fn update_join(&mut self, replica_set: &ReplicaSet<'_>) {
        if let Some(ended) = self.joins.update(replica_set) {
            self.on_join_ended(ended);
        }
        if self.attach_request.as_ref().is_some_and(|request| !request.is_empty()) {
            self.joins.set_phase(ResyncPhase::Prepared);
            // The request holds the lock of the disks, so it must not wait.
            if !self.can_join() {
                self.end_join(None);
            }
        }
    }

    fn on_join_ended(&mut self, join: Join) {
        self.attach_request = None;
        if !self.members.contains_key(&join.resync.to) {
            self.detached.push(join.name);
        }
    }

    fn end_join(&mut self, failure: Option<&str>) {
        if let Some(ended) = self.joins.end(failure) {
            self.on_join_ended(ended);
        }
    }

    /// The record says that this export is being copied to.
    pub fn begin_join(
        &mut self,
        replica_set: &ReplicaSet<'_>,
        to: HostId,
        export: ReplicaEpoch,
    ) -> Result<(), KeeperError> {
        let target = ResyncTarget::new(&self.deps, replica_set, &self.spec, to, export)?;
        let (sender, receiver) = oneshot::channel();
        let shared = Arc::clone(&self.shared);
        let source = ResyncSource {
            machine: self.machine.clone(),
            replication: self.replication.clone(),
            stall_timeout: self.stall_timeout,
            request_attach: Box::new(move |request| {
                if sender.send(request).is_ok() {
                    shared.wake.notify_one();
                }
            }),
        };
        self.end_join(None);
        self.attach_request = Some(receiver);
        self.joins.begin(&self.shared, replica_set, target, Some(source));
        Ok(())
    }

    /// Removes what is left of replicas that have departed.
    pub async fn clean_up_detached(&mut self) -> Result<(), KeeperError> {
        if !self.detached.is_empty() {
            self.replication.detach_replicas(&self.detached).await?;
            self.detached.clear();
        }
        Ok(())
    }

    /// Flushes all replicas of a guest that has powered off, and lets QEMU exit. Returns whether they are identical;
    /// `None`: already done.
    pub async fn flush_and_allow_exit(&mut self) -> Option<bool> {
        let _delays_end = self.exit_blocker.take()?;
        let mut are_identical = self.replication.flush_members(&self.replica_names()).await.is_ok();
        for host in self.members.keys() {
            are_identical = are_identical
                && self
                    .deps
                    .disks
                    .send_firmware_state(self.machine.key().vm, *host)
                    .await
                    .is_ok();
        }
        Some(are_identical)
    }

    pub async fn execute_action(
        &mut self,
        replica_set: &ReplicaSet<'_>,
        action: &PrimaryAction,
    ) -> Result<(), KeeperError> {
        let _delays_pause = self.machine.inhibit_user_pause().await;
        let done = match *action {
            PrimaryAction::Kill => return Ok(self.machine.kill().await?),
            PrimaryAction::Attach(host) => self.attach_replica(replica_set, host).await,
            PrimaryAction::Detach(_) => self.detach_stale_replicas(replica_set).await,
            PrimaryAction::SealAndAttach(host) => self.seal_and_attach(host).await,

            PrimaryAction::Continue => self.resume_guest(replica_set).await,
            _ => Err(KeeperError::Peer(format!("this version does not support {action:?}"))),
        };
        done.map_err(|error| self.on_change_failed(error))
    }

    fn on_change_failed(&mut self, error: KeeperError) -> KeeperError {
        self.is_change_incomplete = true;
        self.drop_members();
        self.end_join(Some(&error_chain(&error)));
        error
    }

    /// Adds a replica that is equal, before the guest's first instruction.
    async fn attach_replica(&mut self, replica_set: &ReplicaSet<'_>, host: HostId) -> Result<(), KeeperError> {
        let Some((replica, name)) = replica_set
            .replica(host)
            .and_then(|replica| Some((replica, replica_name(replica)?)))
        else {
            return Err(KeeperError::Peer("the host has no replica".to_owned()));
        };
        let staying = self.replica_names();
        let member = AttachedReplica {
            name: name.clone(),
            watch: None,
        };
        self.members.insert(host, member);
        let target = ResyncTarget::new(&self.deps, replica_set, &self.spec, host, replica.export)?;
        let attached = timeout(ATTACH_TIMEOUT, target.connect(&self.replication)).await;
        attached
            .map_err(|_| KeeperError::Peer("a replica is not responding: starting the VM without it".to_owned()))??;
        self.add_member(host, name.clone());
        Ok(self.replication.add_replica(&name, &staying, async |_| Ok(())).await?)
    }

    /// Detaches all replicas that are not in the in-sync set.
    async fn detach_stale_replicas(&mut self, replica_set: &ReplicaSet<'_>) -> Result<(), KeeperError> {
        let lost = self.joins.resync().and_then(|resync| {
            let member = self.members.get(&resync.to)?;
            member.watch.as_ref()?.get().cloned()
        });
        self.end_join(lost.as_deref());
        let is_in = |host: &HostId| {
            replica_set
                .replica(*host)
                .is_some_and(|replica| replica.state == ReplicaState::InSync)
        };
        let leaving = self.members.extract_if(.., |host, _| !is_in(host));
        self.detached.extend(leaving.map(|(_, member)| member.name));
        self.replication.retain_replicas(&self.replica_names()).await?;
        (self.is_change_incomplete, self.retry_at) = (false, Some(Instant::now()));
        Ok(())
    }

    async fn seal_and_attach(&mut self, host: HostId) -> Result<(), KeeperError> {
        let request = self
            .attach_request
            .take()
            .and_then(|mut request| request.try_recv().ok());
        let (Some(request), Some(name)) = (request, self.joins.current.as_ref().map(|join| join.name.clone())) else {
            return Ok(());
        };
        let seals = match prepare_seals(
            &request.chains,
            &self.deps.context.drivers(),
            &snapshots::tag(request.seal),
        )
        .await
        {
            Ok(seals) => seals,
            // The members are unchanged, so the other replicas stay in sync.
            Err(error) => {
                self.end_join(Some(&error_chain(&error)));
                return Ok(());
            }
        };
        let staying = self.replica_names();
        // It is watched from now on, so that the paused guest does not wait for it if it falls silent.
        self.add_member(host, name.clone());
        undo_seals(
            &request.chains,
            self.replication
                .add_replica(&name, &staying, async move |qmp| commit_seals(&qmp, seals).await)
                .await,
        )
        .await?;
        self.joins.set_phase(ResyncPhase::Mirroring);
        // If the resync has failed meanwhile, its result says so.
        let _ = request.done.send(());
        Ok(())
    }

    async fn resume_guest(&mut self, replica_set: &ReplicaSet<'_>) -> Result<(), KeeperError> {
        if self.is_change_incomplete {
            self.detach_stale_replicas(replica_set).await?;
        }
        self.replication.resume_guest(&self.replica_names()).await?;
        self.retry_at = (!self.members.is_empty()).then(|| Instant::now() + RETRY_INTERVAL);
        Ok(())
    }
}

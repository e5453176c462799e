//! The task that manages this host's replica of one VM's disks. Each step inspects the record, the files and QEMU, lets
//! [`plasmavmc_core::replicas`] decide, and executes one action.
//!
//! Some actions run only on request: a start for the VM manager, new files and an export for the primary. So a dead
//! storage daemon is never replaced without the knowledge of the QEMU that wrote to it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::migration;
use plasmavmc_core::replicas::replica::{PoolDiskState, is_trusted};
use plasmavmc_core::replicas::{ReplicaSet, describe_replication, primary, record, replica};
use plasmavmc_core::snapshots::{edit_restore_points, scrub};
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::replicas::Replication;
use plasmavmc_proto::node::StoreFirmwareStateRequest;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{format_time, wall_ms};
use plasmavmc_store::{Transaction, WriteError, task};
use plasmavmc_types::{BootId, HostId, Replica, ReplicaEpoch, ReplicaState, VmId, VmSpec, is_tag};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::discard::discard_if_due;
use super::files::ReplicaFiles;
use super::hotplug::DiskChange;
use super::join::Joins;
use super::primary::{PrimaryReplicator, can_pause_guest};
use super::receive::LayerReceiver;
use super::resync::{ResyncTarget, replica_name};
use super::stamps::PoolStamper;
use super::{ExportRequest, KeeperDeps, KeeperError, KeeperRequest, KeeperShared, Keepers, QemuPresence, files};
use crate::firmware::FirmwareFiles;
use crate::layers::peer::{invalid_message, parse_id};

const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// After this many consecutive failures, the problem is reported and pending requests fail.
const REPORT_AFTER_FAILURES: u32 = 5;

pub(super) struct Keeper {
    deps: Arc<KeeperDeps>,
    stamps: Arc<PoolStamper>,
    vm: VmId,
    shared: Arc<KeeperShared>,
    pending_start: Option<oneshot::Sender<Result<bool, String>>>,
    pending_open: Option<ExportRequest>,
    pending_change: Option<DiskChange>,
    /// The numbers of the exports that may be open. `None`: not looked for yet.
    exports: Option<BTreeSet<ReplicaEpoch>>,
    primary: Option<PrimaryReplicator>,
    /// The resyncs from this host while the VM is off.
    offline_joins: Joins,
    /// The resync to this host. It counts as an open export.
    receiver: Option<(ReplicaEpoch, CancellationToken, JoinHandle<()>)>,
    /// Whether the outcome of the last commit is known.
    is_commit_known: bool,
    /// The epoch at which all replicas were flushed after the guest had powered off.
    flushed_at: Option<ReplicaEpoch>,
    /// The position of the last firmware state in the order of requests.
    firmware_version: (u64, u64),
    /// Whether the replicas have the firmware state of the stopped VM.
    is_firmware_sent: bool,
}

/// What a step has found in the pools. Nothing is looked at while QEMU runs: its replicas must not wait for a disk.
struct LocalReplica {
    files: Option<ReplicaFiles>,
    replica_id: Option<ReplicaEpoch>,
    disk: PoolDiskState,
}

impl Keeper {
    pub fn new(keepers: &Keepers, vm: VmId, shared: Arc<KeeperShared>) -> Self {
        Self {
            deps: Arc::clone(&keepers.deps),
            stamps: Arc::clone(&keepers.stamps),
            vm,
            shared,
            pending_start: None,
            pending_open: None,
            pending_change: None,
            exports: None,
            primary: None,
            offline_joins: Joins::default(),
            receiver: None,
            is_commit_known: false,
            flushed_at: None,
            firmware_version: (0, 0),
            is_firmware_sent: false,
        }
    }

    /// Runs until the request channel is closed.
    pub async fn run(mut self, mut requests: mpsc::Receiver<KeeperRequest>) {
        let (mut failures, mut lacks_session) = (0, false);
        loop {
            let started = Instant::now();
            let stepped = self.reconcile_once().await;
            let lacked_session = std::mem::replace(&mut lacks_session, matches!(stepped, Err(KeeperError::NoSession)));
            // The wait for a session after a boot must not use up the retries of the first start.
            if lacked_session && !lacks_session {
                failures = 0;
            }
            failures = if stepped.is_ok() { 0 } else { failures + 1 };
            // Its sender holds the VM's lock, so it must not wait.
            self.pending_change.take_if(|_| !matches!(stepped, Ok(true)));
            let due = match stepped {
                Ok(true) => Some(Instant::now()),
                Ok(false) => {
                    let times = self.primary.iter().flat_map(PrimaryReplicator::retry_times);
                    times
                        .chain(self.offline_joins.retry_times())
                        .filter(|at| *at > started)
                        .min()
                }
                Err(error) => Some(Instant::now() + self.on_failure(&error, failures).await),
            };
            if failures == 0 {
                *self.shared.problem.lock() = self.primary.as_ref().map_or_else(
                    || self.offline_joins.failure_message(),
                    PrimaryReplicator::failure_message,
                );
            }
            let request = tokio::select! {
                biased;
                request = requests.recv() => request,
                () = self.shared.wake.notified(), if failures == 0 => continue,
                Some(()) = async { sleep_until(due?).await; Some(()) } => continue,
            };
            match request {
                Some(KeeperRequest::Start(answer)) => self.pending_start = Some(answer),
                Some(KeeperRequest::ExportRequest(open)) => self.pending_open = Some(open),
                Some(KeeperRequest::ChangeDisk(change)) => self.pending_change = Some(*change),
                Some(KeeperRequest::StoreFirmware(request, answer)) => {
                    drop(answer.send(self.store_firmware(request).await))
                }
                None => break,
            }
        }
        self.stop_receiver().await;
        if self.exports.is_none_or(|exports| !exports.is_empty())
            && let Err(error) = files::stop_storage_daemons(&self.deps, |vm| vm == self.vm).await
        {
            tracing::warn!(vm = %self.vm, error = %error_chain(&error), "failed to stop the storage daemon of a replica");
        }
    }

    /// Returns once the resync to this host has finished its current step.
    async fn stop_receiver(&mut self) {
        if let Some((_, cancel, task)) = self.receiver.take() {
            cancel.cancel();
            // A task that has panicked has ended, too.
            let _ = task.await;
            self.exports = None;
        }
    }

    /// The next step without a QEMU installs the state. Starts pass through this task, so none can come in between.
    async fn store_firmware(&mut self, request: StoreFirmwareStateRequest) -> Result<(), KeeperError> {
        let sender = parse_id(&request.primary)?;
        let spec = self.deps.cache.read(|view| {
            ReplicaSet::for_vm(view, self.vm)
                .filter(|set| set.replicates(sender, self.deps.host))?
                .created_spec()
        });
        let spec = spec.ok_or_else(|| KeeperError::Peer("the VM or its replica has moved".to_owned()))?;
        let version = (request.revision, request.sent_at_ms);
        match &request.snapshot {
            Some(tag) if is_tag(tag) => {}
            None if version >= self.firmware_version => self.firmware_version = version,
            _ => return Err(invalid_message().into()),
        }
        let files = ReplicaFiles::find(&self.deps, self.vm, spec).await?;
        Ok(files
            .firmware
            .run_io(move |files| files.store_archive(request.snapshot.as_deref(), &request.archive))
            .await?)
    }

    /// Returns how long to pause.
    async fn on_failure(&mut self, error: &KeeperError, failures: u32) -> Duration {
        let problem = error_chain(error);
        if failures == 1 && !matches!(error, KeeperError::Write(WriteError::Conflict))
            || failures == REPORT_AFTER_FAILURES
        {
            tracing::warn!(vm = %self.vm, problem, "replication step failed");
        }
        if failures >= REPORT_AFTER_FAILURES {
            self.fail_pending_requests(&problem);
            // A server that has just started gets its session in a moment.
            if !matches!(error, KeeperError::NoSession) {
                // The next failure tries it again.
                let _ = self.abort_migration(&problem).await;
            }
            *self.shared.problem.lock() = Some(problem);
        }
        (MIN_BACKOFF * 2_u32.pow(failures.min(10) - 1)).min(MAX_BACKOFF)
    }

    /// Ends a migration of the VM from or to this host, because its disks cannot be copied.
    async fn abort_migration(&mut self, why: &str) -> Result<(), KeeperError> {
        let write = self.deps.cache.read(|view| {
            let vm = view.vms.get(&self.vm).filter(|vm| vm.involves_host(self.deps.host))?;
            if vm.disk_copy().is_some_and(|copy| copy.failure.is_none()) {
                return edit_restore_points(view, self.vm, |points| {
                    points
                        .disk_copy
                        .iter_mut()
                        .for_each(|copy| copy.failure = Some(why.to_owned()))
                });
            }
            let record = vm.migration.as_ref()?;
            let why = format!("disk replication: {why}");
            let operation = view.migration_operation(self.vm);
            Some(migration::abort(self.vm, record, operation, &why, wall_ms()))
        });
        match write {
            Some(write) => self.deps.commit(write).await.map(drop),
            None => Ok(()),
        }
    }

    /// Fails the pending requests. A send fails only if the caller has gone.
    fn fail_pending_requests(&mut self, why: &str) {
        if let Some(answer) = self.pending_start.take() {
            let _ = answer.send(Err(why.to_owned()));
        }
        if let Some(open) = self.pending_open.take() {
            let _ = open.responses.try_send(Err(Status::failed_precondition(why)));
        }
    }

    fn allow_start(&mut self, is_replicated: bool) {
        if let Some(answer) = self.pending_start.take() {
            let _ = answer.send(Ok(is_replicated));
        }
    }

    /// What one step decides on: the part of the view that is about this VM, so that nothing changes in the middle.
    fn view_snapshot(&self) -> (ClusterView, HeartbeatAges) {
        let subset = |view: &ClusterView, heartbeat_ages| (view.subset_for_vm(self.vm), heartbeat_ages);
        self.deps.cache.read_with_heartbeats(Instant::now(), subset)
    }

    /// The boot of this host, if the view shows the session that this process has opened.
    fn boot_id(&self, view: &ClusterView) -> Result<BootId, KeeperError> {
        let own = self.deps.rights.borrow().session;
        let session = view.hosts.get(&self.deps.host).and_then(|host| host.session.as_ref());
        let session = session.filter(|session| own.is_some_and(|own| own.revision == session.revision));
        session
            .map(|session| session.value.boot_id)
            .ok_or(KeeperError::NoSession)
    }

    /// Returns whether something was done.
    async fn reconcile_once(&mut self) -> Result<bool, KeeperError> {
        let presence = self.shared.presence.lock().clone();
        let machine = match presence {
            QemuPresence::Unknown => return Ok(false),
            QemuPresence::Absent => None,
            QemuPresence::Present(machine) => Some(machine).filter(|machine| !machine.state().borrow().phase.is_gone()),
        };
        let (view, heartbeat_ages) = self.view_snapshot();
        let replica_set = ReplicaSet::for_vm(&view, self.vm);
        let is_stale =
            |running: &mut PrimaryReplicator| replica_set.is_none() || !running.matches_machine(machine.as_ref());
        if let Some(running) = self.primary.take_if(is_stale) {
            running.close().await;
        }
        let is_primary = replica_set.is_some_and(|set| set.primary() == self.deps.host && !set.is_deleted());
        if !is_primary || machine.is_some() || !view.vms.get(&self.vm).is_some_and(record::is_at_rest) {
            self.offline_joins = Joins::default();
        }
        let boot = self.boot_id(&view)?;
        let Some(replica_set) = replica_set else {
            return self.reconcile_without_record(&view, boot, machine).await;
        };
        let found = self.inspect_files(&replica_set, machine.is_some()).await?;
        let exports = self.exports().await?;
        let alive_hosts = replica_set.hosts_alive_since_change(&heartbeat_ages);
        let inputs = replica::ReplicaInput {
            set: &replica_set,
            host: self.deps.host,
            boot,
            disk: found.disk,
            has_qemu: machine.is_some(),
            exports: &exports,
            files: found.replica_id,
            live_hosts: &alive_hosts,
        };
        if let Some(action) = replica::next_action(&inputs) {
            return self.execute_replica_action(action, &replica_set, found.files).await;
        }
        if replica_set.primary() != self.deps.host || replica_set.is_deleted() {
            self.fail_pending_requests("the host has no such replica, or its files are missing");
            return Ok(false);
        }
        match machine {
            Some(machine) => self.reconcile_with_qemu(&replica_set, boot, &machine).await,
            None => self.reconcile_without_qemu(&replica_set, boot, found).await,
        }
    }

    async fn inspect_files(&self, replica_set: &ReplicaSet<'_>, has_qemu: bool) -> Result<LocalReplica, KeeperError> {
        let mut found = LocalReplica {
            files: None,
            replica_id: None,
            disk: PoolDiskState::Unchanged,
        };
        let Some(spec) = replica_set.created_spec().filter(|_| !has_qemu) else {
            return Ok(found);
        };
        let others = replica_set.replicas.value.replicas.keys().copied();
        let others = others.filter(|host| *host != self.deps.host).collect();
        let inspected = async {
            let files = ReplicaFiles::find(&self.deps, self.vm, spec.clone()).await?;
            let id = files.read_id(others).await?;
            let own = replica_set.replica(self.deps.host).filter(|own| !own.is_surplus);
            if !replica_set.is_deleted() && own.is_some_and(|own| Some(own.id) == id) {
                files.follow_disk_changes().await?;
                files.firmware.run_io(FirmwareFiles::install_received).await?;
            }
            // A dropped replica that has no disks, as after a discard, still has its firmware state to delete.
            if let Some(dropped) = replica_set.replica(self.deps.host).filter(|own| own.is_surplus)
                && id.is_none()
                && !replica_set.is_deleted()
                && replica_set.primary() != self.deps.host
                && files.firmware.run_io(|firmware| Ok(firmware.exists())).await?
            {
                return Ok((Some(dropped.id), files));
            }
            Ok((id, files))
        };
        (found.replica_id, found.files) = match inspected.await {
            Ok((replica, files)) => (replica, Some(files)),
            // The deletion of a VM does not wait for a pool that this host cannot use.
            Err(KeeperError::Pool(_) | KeeperError::SamePool(_)) if replica_set.is_deleted() => return Ok(found),
            // These files belong to another host. A dropped replica leaves the record without touching them.
            Err(KeeperError::SamePool(_))
                if replica_set
                    .replica(self.deps.host)
                    .is_some_and(|replica| replica.is_surplus) =>
            {
                return Ok(found);
            }
            Err(error) => return Err(error),
        };
        let is_missed = |own: &Replica| own.state == ReplicaState::InSync && found.replica_id != Some(own.id);
        if replica_set.replica(self.deps.host).is_some_and(is_missed) {
            self.deps.disks.request_file_check();
        }
        if replica_set.replica(self.deps.host).is_some_and(is_trusted) {
            for pool in spec.own_pools() {
                if self.stamps.verify_stamp(&pool).await? == PoolDiskState::Replaced {
                    tracing::warn!(vm = %self.vm, %pool, "the pool was restored or replaced: discarding this replica");
                    found.disk = PoolDiskState::Replaced;
                }
            }
        }
        Ok(found)
    }

    /// The open exports. One with a pending request counts as closed: it is reopened with the new key.
    async fn exports(&mut self) -> Result<BTreeSet<ReplicaEpoch>, KeeperError> {
        if self.exports.is_none() {
            let all = files::list_open_exports(&self.deps).await?.into_iter();
            let own = all.filter(|(vm, ..)| *vm == self.vm);
            self.exports = Some(own.map(|(_, number)| number).collect());
        }
        let requested = self.pending_open.as_ref().map(|open| open.export);
        let open = self
            .exports
            .iter()
            .flatten()
            .copied()
            .chain(self.receiver.as_ref().map(|(export, ..)| *export));
        Ok(open.filter(|number| Some(*number) != requested).collect())
    }

    async fn commit(&mut self, write: Transaction) -> Result<u64, KeeperError> {
        let committed = self.deps.commit(write).await;
        if !matches!(committed, Err(KeeperError::Write(WriteError::Conflict))) {
            self.is_commit_known = committed.is_ok();
        }
        committed
    }

    /// A VM gets its record when it starts, or while it runs or is off with the disks that it is to have.
    async fn reconcile_without_record(
        &mut self,
        view: &ClusterView,
        boot: BootId,
        machine: Option<Machine>,
    ) -> Result<bool, KeeperError> {
        let is_due = |spec: &&VmSpec| match &machine {
            Some(machine) => {
                let state = machine.state().borrow().clone();
                is_claimed(view, machine) && can_pause_guest(&state) && record::have_same_files(&state.spec, spec)
            }
            None => self.pending_start.is_some() || view.vms.get(&self.vm).is_some_and(record::is_at_rest),
        };
        let stored = view.vms.get(&self.vm).filter(|vm| record::is_required(vm));
        let spec = stored.and_then(record::created_spec);
        let Some(spec) = spec.as_ref().filter(is_due) else {
            self.allow_start(false);
            return Ok(false);
        };
        if machine.is_some() && !Replication::is_enabled(&self.deps.runtime_dir(self.vm)) {
            return Err(KeeperError::NeedsRestart);
        }
        let Some((replica, write)) = record::create(view, self.vm, self.deps.host, boot, machine.is_some()) else {
            self.fail_pending_requests("the VM has moved to another host");
            return Ok(false);
        };
        ReplicaFiles::find(&self.deps, self.vm, spec.clone())
            .await?
            .write_id(replica)
            .await?;
        self.stamps.increment_all(spec).await?;
        self.commit(write).await?;
        Ok(true)
    }

    async fn execute_replica_action(
        &mut self,
        action: replica::ReplicaAction,
        replica_set: &ReplicaSet<'_>,
        files: Option<ReplicaFiles>,
    ) -> Result<bool, KeeperError> {
        use replica::ReplicaAction;
        match (action, files) {
            (ReplicaAction::Commit(write), files) => {
                // After the commit, nothing would lead this host back to the files.
                if let Some(files) = files
                    .as_ref()
                    .filter(|_| replica_set.is_deleted() && replica_set.deletes_disks())
                {
                    files.delete_remains().await?;
                }
                self.commit(*write).await?;
                // Kept disks are plain volumes from now on.
                if let Some(files) = files.filter(|_| replica_set.is_deleted()) {
                    files.remove_id().await?;
                }
            }
            (ReplicaAction::KillExport(_), _) => {
                self.stop_receiver().await;
                files::stop_storage_daemons(&self.deps, |vm| vm == self.vm).await?;
                self.exports = None;
            }
            (ReplicaAction::Quarantine, Some(files)) => files.move_aside().await?,
            (ReplicaAction::Create(replica), Some(files)) => match &self.pending_open {
                Some(request) => files.create(replica, request).await?,
                None => return Ok(false),
            },
            (ReplicaAction::Delete, Some(files)) => files.delete().await?,
            (ReplicaAction::Export(number), Some(files)) => return self.open_export(replica_set, number, files).await,
            (ReplicaAction::WaitForQemu, _) | (_, None) => return Ok(false),
        }
        Ok(true)
    }

    async fn open_export(
        &mut self,
        set: &ReplicaSet<'_>,
        number: ReplicaEpoch,
        files: ReplicaFiles,
    ) -> Result<bool, KeeperError> {
        let replica = set.replica(self.deps.host);
        let is_requested = self.pending_open.as_ref().is_some_and(|open| open.export == number);
        let Some(name) = replica.and_then(replica_name).filter(|_| is_requested) else {
            self.fail_pending_requests("this export is no longer needed");
            return Ok(false);
        };
        self.stop_receiver().await;
        self.exports = None;
        // A guest may be waiting for a change of its disk.
        let stamped = match self.pending_open.as_ref().is_some_and(|open| open.is_disk_change) {
            true => Ok(()),
            false => self.stamps.increment_all(&files.spec).await,
        };
        // In a pool without a free block, a resync does not even begin.
        if matches!(&stamped, Err(KeeperError::Io(error)) if error.kind() == ErrorKind::StorageFull)
            && let Some(open) = &self.pending_open
        {
            let _lock = self.deps.context.vm_locks.lock(self.vm).await;
            files.remove_overlays().await?;
            discard_if_due(&files, &self.shared, open, &BTreeMap::new()).await?;
        }
        stamped?;
        let Some(mut open) = self.pending_open.take() else {
            return Ok(false);
        };
        let is_syncing = replica.is_some_and(|replica| replica.state == ReplicaState::Syncing);
        let response = match (open.resync.take(), is_syncing) {
            (Some(requests), true) => {
                let cancel = self.deps.stop.child_token();
                let receiver = LayerReceiver::new(files, open, name, set.primary());
                let receive = receiver.run(*requests, Arc::clone(&self.shared), cancel.clone());
                self.receiver = Some((number, cancel, task::spawn(receive)));
                return Ok(true);
            }
            (None, false) => files
                .open_export(&open, &name)
                .await
                .map_err(|error| error_chain(&error)),
            _ => Err("the request does not match the state of the replica".to_owned()),
        };
        // After an error, the VM's host tries again with another export.
        let _ = open.responses.try_send(response.map_err(Status::failed_precondition));
        Ok(true)
    }

    fn primary_inputs<'a>(&self, replica_set: &'a ReplicaSet<'a>, boot: BootId) -> primary::PrimaryInput<'a> {
        const NO_HOSTS: &BTreeSet<HostId> = &BTreeSet::new();
        primary::PrimaryInput {
            set: replica_set,
            host: self.deps.host,
            boot,
            has_disks: true,
            is_commit_resolved: self.is_commit_known,
            flushed_at: self.flushed_at,
            now_ms: wall_ms(),
            failed_hosts: NO_HOSTS,
            qemu: None,
        }
    }

    /// The VM may have stopped before its last change was sent. A planned move must not lose that.
    async fn send_final_firmware(&mut self, set: &ReplicaSet<'_>) -> Result<(), KeeperError> {
        if self.is_firmware_sent || set.is_desired_on() || !set.is_in_sync(self.deps.host) {
            return Ok(());
        }
        for (host, _) in Vec::from_iter(set.set_members_except(self.deps.host)) {
            let is_sent = self.deps.disks.send_firmware_state(self.vm, host).await.is_ok();
            let record = &set.replicas.value;
            if !is_sent
                && !record.clean
                && self.flushed_at != Some(record.epoch)
                && let Some(write) =
                    record::request_resync(set, Transaction::new(), |other, _| other == host, wall_ms())
            {
                self.commit(write).await?;
            }
        }
        self.is_firmware_sent = true;
        Ok(())
    }

    /// Before a start, lets another host take over if this one's files are missing or damaged. The last replica of the
    /// set stays, and its start fails with the cause.
    async fn give_up_unusable_files(
        &mut self,
        set: &ReplicaSet<'_>,
        found: &LocalReplica,
    ) -> Result<bool, KeeperError> {
        let has_alternative = set.set_members_except(self.deps.host).next().is_some();
        let Some(files) = found
            .files
            .as_ref()
            .filter(|_| self.pending_start.is_some() && has_alternative)
        else {
            return Ok(false);
        };
        let damage = if found.replica_id == set.replica(self.deps.host).map(|replica| replica.id) {
            self.deps.disks.find_broken_chain(self.vm, &files.spec).await?
        } else {
            Some("the disk files are missing".to_owned())
        };
        let Some(write) = damage.and_then(|why| scrub::give_up_own_replica(set, &why, wall_ms())) else {
            return Ok(false);
        };
        self.commit(write).await.map(|_| true)
    }

    async fn reconcile_without_qemu(
        &mut self,
        replica_set: &ReplicaSet<'_>,
        boot: BootId,
        found: LocalReplica,
    ) -> Result<bool, KeeperError> {
        if let (Some(write), Some(files)) = (record::remove(replica_set), &found.files) {
            self.commit(write).await?;
            self.allow_start(false);
            files.end_replication().await?;
            return Ok(true);
        }
        let mine = replica_set.replica(self.deps.host).map(|replica| replica.id);
        if found.replica_id == mine {
            self.send_final_firmware(replica_set).await?;
        }
        if self.give_up_unusable_files(replica_set, &found).await? {
            return Ok(true);
        }
        self.offline_joins.update(replica_set);
        if let Some(why) = replica_set
            .destination()
            .and_then(|host| self.offline_joins.persistent_failure(host))
        {
            self.abort_migration(&why).await?;
        }
        let failed_hosts = self.offline_joins.waiting_hosts();
        let inputs = primary::PrimaryInput {
            has_disks: found.replica_id == mine,
            failed_hosts: &failed_hosts,
            ..self.primary_inputs(replica_set, boot)
        };
        match primary::next_offline_action(&inputs, self.offline_joins.resync())
            .or_else(|| primary::next_action(&inputs))
        {
            Some(primary::PrimaryAction::Commit(write)) => drop(self.commit(*write).await?),
            Some(primary::PrimaryAction::StartResync { commit, to, export })
                if let Some(spec) = &replica_set.created_spec() =>
            {
                self.commit(*commit).await?;
                let target = ResyncTarget::new(&self.deps, replica_set, spec, to, export)?;
                self.offline_joins.begin(&self.shared, replica_set, target, None);
            }
            Some(primary::PrimaryAction::Start(write)) if self.pending_start.is_some() => {
                if let Some(files) = &found.files {
                    files.remove_overlays().await?;
                }
                self.commit(*write).await?;
                self.allow_start(true);
            }
            _ if mine.is_some() && !inputs.has_disks => {
                self.fail_pending_requests(
                    "the disk files are missing on this host. Is the correct file system mounted?",
                );
                return Ok(false);
            }
            _ => {
                self.fail_pending_requests(&describe_replication(replica_set, format_time));
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn reconcile_with_qemu(
        &mut self,
        replica_set: &ReplicaSet<'_>,
        boot: BootId,
        machine: &Machine,
    ) -> Result<bool, KeeperError> {
        self.is_firmware_sent = false;
        let is_sent = machine.state().borrow().qemu.has_sent_guest();
        // QEMU may have given up its disks, or not have taken them yet.
        if !is_claimed(replica_set.view, machine) || replica_set.is_switching_over() || is_sent {
            return Ok(false);
        }
        let mut running = match self.primary.take() {
            Some(running) => running,
            None => PrimaryReplicator::connect(&self.deps, &self.shared, replica_set, machine).await?,
        };
        self.pending_change.take_if(|change| change.answer.is_closed());
        running.set_disk_change(self.pending_change.as_ref());
        let stepped = self.reconcile_primary(&mut running, replica_set, boot).await;
        self.primary = Some(running);
        stepped
    }

    async fn reconcile_primary(
        &mut self,
        running: &mut PrimaryReplicator,
        replica_set: &ReplicaSet<'_>,
        boot: BootId,
    ) -> Result<bool, KeeperError> {
        use primary::PrimaryAction;
        let (qemu, unfit) = (running.observe_qemu(replica_set), running.ineligible_hosts(replica_set));
        let inputs = primary::PrimaryInput {
            qemu: Some(&qemu),
            failed_hosts: &unfit,
            ..self.primary_inputs(replica_set, boot)
        };
        match primary::next_action(&inputs) {
            Some(PrimaryAction::Commit(write)) => drop(self.commit(*write).await?),
            Some(PrimaryAction::StartResync { commit, to, export }) => {
                running.clean_up_detached().await?;
                // The commit makes the VM depend on its lease, which is pointless while the replica is unreachable.
                if let Err(error) = self.deps.disks.ping_host(to).await {
                    running
                        .joins
                        .postpone(self.vm, to, &replica_set.view.host_name(to), &error_chain(&error));
                    return Ok(true);
                }
                self.commit(*commit).await?;
                running.begin_join(replica_set, to, export)?;
            }
            Some(PrimaryAction::Quit) => {
                let Some(is_flushed) = running.flush_and_allow_exit().await else {
                    return Ok(false);
                };
                self.flushed_at = is_flushed.then_some(replica_set.replicas.value.epoch);
            }
            Some(PrimaryAction::ChangeDisk) if let Some(change) = self.pending_change.take() => {
                running.change_disk(replica_set, change).await?;
            }
            Some(action) => running.execute_action(replica_set, &action).await?,
            None if qemu.is_frozen => return Ok(false),
            None if replica_set.replicas.value.moving.is_some() => return Ok(false),
            None if let Some(write) = replica_set.mark_migration_ready().filter(|_| qemu.resync.is_none()) => {
                if !running.prepare_migration() {
                    return Ok(false);
                }
                self.commit(write).await?;
            }
            None if let Some(why) = replica_set
                .destination()
                .and_then(|host| running.joins.persistent_failure(host)) =>
            {
                self.abort_migration(&why).await?;
                return Ok(false);
            }
            None => {
                running.clean_up_detached().await?;
                let Some(write) =
                    record::remove(replica_set).filter(|_| qemu.replicas.is_empty() && running.has_taken_over_files())
                else {
                    return Ok(false);
                };
                self.commit(write).await?;
            }
        }
        Ok(true)
    }
}

/// Whether the status names this machine. The loop of the VMs kills any other one.
fn is_claimed(view: &ClusterView, machine: &Machine) -> bool {
    let status = view.vms.get(&machine.key().vm).and_then(|vm| vm.current_status());
    status.is_some_and(|status| status.value.attempt == machine.key().attempt)
}

//! The VMs of this host. One task owns their local state, decides with [`plasmavmc_core::reconcile`], and starts the
//! work that follows.
//!
//! ```text
//!   changes of the store --+                                   +--> transactions --+
//!   machines that change --+--> dirty VMs --> reconcile --> actions               news
//!   timers ----------------+        ^                          +--> work on QEMU --+
//!                                   +-----------------------------------------------
//! ```
//! Only VMs that have changed are checked, and all of them from time to time, so that a host with hundreds of VMs is
//! idle while nothing happens.
//!
//! Must never: decide by itself; wait for anything but the next event; act on a view that does not yet show what this
//! process has written.

mod actions;
mod adoption;
mod changes;
mod devices;
mod disks;
mod entry;
mod guest;
mod health;
mod leases;
mod migrate;
mod observe;
mod permits;
mod power;
mod ready;
mod shutdown;
mod silence;
mod space;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use plasmavmc_core::disk_space::PoolSpaceMap;
use plasmavmc_core::reconcile::{
    HostSnapshot, HostVm, LocalVmState, MachineActivity, ShutdownRequest, UnstoredDeparture, reconcile,
};
use plasmavmc_core::session::HostRights;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{HostId, QemuProcess, Usage, VmId};
use rustls::ClientConfig;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::console::ConsoleHub;
use super::disk_space::watch_pools;
use super::installer::GuestAgentInstaller;
use super::prepare::Provisioner;
use entry::{NextAttemptId, VmEntries, total_usage};
use permits::LaunchPermits;
use plasmavmc_disks::replicas::{Keepers, QemuPresence};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Cache, ChangeStreamError, task};
pub use work::HostEvent;

/// Length of the queue of messages to the loop.
const EVENT_QUEUE_CAPACITY: usize = 1024;
/// Interval at which all VMs are checked, even without a change.
const FULL_RECONCILE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval of checks for a VM that waits for another one, whose time may run out without a change.
const DEPENDENCY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of concurrent transactions.
const MAX_CONCURRENT_WRITES: usize = 64;
/// Timeout for a machine to close its monitor when the host agent stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the host's heartbeats report about its VMs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostUsage {
    pub usage: Usage,
    pub warnings: Vec<String>,
}

/// What the loop needs to run.
pub struct VmManagerDeps {
    pub host: HostId,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub provisioner: Arc<Provisioner>,
    pub rights: watch::Receiver<HostRights>,
    pub busy_since: watch::Sender<Option<Instant>>,
    pub voters: watch::Receiver<usize>,
    pub usage: watch::Sender<HostUsage>,
    pub consoles: ConsoleHub,
    pub installer: GuestAgentInstaller,
    pub keepers: Keepers,
    pub tls: Arc<ClientConfig>,
    pub stop: CancellationToken,
}

pub struct VmManager {
    deps: VmManagerDeps,
    entries: VmEntries,
    /// VMs that have to be checked.
    dirty: BTreeSet<VmId>,
    /// VMs that wait for other VMs. They are checked whenever any VM changes.
    waiting: BTreeSet<VmId>,
    timers: BTreeSet<(Instant, VmId)>,
    events: mpsc::Sender<HostEvent>,
    tasks: TaskTracker,
    /// Cancels all running work.
    cancel: CancellationToken,
    launch_permits: Arc<LaunchPermits>,
    write_permits: Arc<Semaphore>,
    last_action_id: u64,
    /// About what earlier servers have left, and this one cannot read.
    adoption_warnings: Vec<String>,
    rights: HostRights,
    pool_space: watch::Receiver<PoolSpaceMap>,
    /// A host shutdown that could not be recorded in the store.
    departure: Option<UnstoredDeparture>,
    /// Each with the reason why its file could not be written, if so.
    shutdown_requests: BTreeMap<(VmId, ShutdownRequest), Option<std::io::Error>>,
}

impl VmManager {
    pub fn new(deps: VmManagerDeps) -> (Self, mpsc::Receiver<HostEvent>) {
        let (events, receiver) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        // Two QEMUs per processor may start at the same time.
        let launches = 2 * std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let (cancel, tasks) = (deps.stop.child_token(), TaskTracker::new());
        let (pools, pool_space) = watch::channel(PoolSpaceMap::new());
        tasks.spawn(task::boxed(watch_pools(
            Arc::clone(&deps.provisioner),
            pools,
            cancel.clone(),
        )));
        let vms = Self {
            entries: VmEntries::new(),
            dirty: BTreeSet::new(),
            waiting: BTreeSet::new(),
            timers: BTreeSet::new(),
            events,
            tasks,
            cancel,
            launch_permits: Arc::new(LaunchPermits::new(launches)),
            write_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_WRITES)),
            last_action_id: 0,
            adoption_warnings: Vec::new(),
            rights: HostRights::default(),
            pool_space,
            departure: None,
            shutdown_requests: BTreeMap::new(),
            deps,
        };
        (vms, receiver)
    }

    /// A sender for messages to the loop.
    pub fn event_sender(&self) -> mpsc::Sender<HostEvent> {
        self.events.clone()
    }

    /// Adopts running VMs, then keeps this host in its desired state until stopped. QEMUs keep running.
    pub async fn run(mut self, mut receiver: mpsc::Receiver<HostEvent>) {
        let stop = self.deps.stop.clone();
        if stop.run_until_cancelled(self.adopt_and_catch_up()).await.is_some() {
            self.deps.keepers.stop_orphaned_daemons();
            self.event_loop(&mut receiver).await;
        }
        self.close(receiver).await;
    }

    async fn event_loop(&mut self, receiver: &mut mpsc::Receiver<HostEvent>) {
        let mut changes = self.deps.cache.subscribe();
        let mut rights = self.deps.rights.clone();
        let mut pool_space = self.pool_space.clone();
        let mut sweep = tokio::time::interval(FULL_RECONCILE_INTERVAL);
        let stop = self.deps.stop.clone();
        loop {
            let timer = self.timers.first().map(|(at, _)| *at);
            let lease_ends = self.freeze_deadline();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(news) = receiver.recv() => {
                    self.handle_event(news);
                    // Messages that arrived at the same time are handled in the same round.
                    while let Ok(news) = receiver.try_recv() {
                        self.handle_event(news);
                    }
                }
                changed = changes.next() => match changed {
                    Ok(batch) => self.on_store_changes(&batch),
                    Err(ChangeStreamError::Stopped) => return,
                    Err(ChangeStreamError::Lagged { .. }) => {
                        changes = self.deps.cache.subscribe();
                        self.mark_all_dirty();
                    }
                },
                Ok(()) = rights.changed() => {
                    let changed = *rights.borrow();
                    self.on_rights_changed(changed);
                }
                // A pool is nearly full, or has free space again.
                Ok(()) = pool_space.changed() => self.on_pool_space_changed(),
                // The lease ends soon, so leased guests have to be frozen.
                () = sleep_until(lease_ends) => self.mark_leased_dirty(),
                () = sleep_until(timer) => self.fire_timers(),
                _ = sweep.tick() => {
                    self.mark_all_dirty();
                    self.retry_adoptions();
                }
            }
            self.deps.busy_since.send_replace(Some(Instant::now()));
            self.reconcile_dirty();
            self.deps.busy_since.send_replace(None);
        }
    }

    /// Reconciles all VMs that have changed. One pass is enough: its actions produce events, which trigger the next
    /// pass.
    fn reconcile_dirty(&mut self) {
        if self.dirty.is_empty() {
            return;
        }
        self.prune_shutdown_requests();
        let now = Instant::now();
        let mut ids = Vec::new();
        for vm in std::mem::take(&mut self.dirty) {
            let known = self.entries.get(&vm);
            let presence = || known.map_or(QemuPresence::Absent, entry::VmEntry::qemu_presence);
            self.deps.keepers.notify_vm_changed(vm, presence);
            let backoff_until = known.and_then(|entry| entry.backoff_until);
            match backoff_until.filter(|until| *until > now) {
                Some(until) => self.requeue_at(vm, until),
                None => ids.push(vm),
            }
        }
        let snapshot = self.deps.cache.read(|view| self.host_snapshot(view, &ids));
        for vm in &ids {
            self.waiting.remove(vm);
            self.cancel_timer(*vm);
        }
        for (vm, host_vm) in &snapshot.vms {
            // Once they are recorded, a move of the disks may change them.
            if let Some((entry, status)) = self.entries.get_mut(vm).zip(host_vm.stored.status.as_ref()) {
                entry.volumes.take_if(|(_, volumes)| *volumes == status.value.volumes);
            }
            self.update_timers_and_probes(*vm, host_vm, &snapshot, now);
        }
        // Before a VM starts again, so that it waits for the rules of its new cards.
        let machines = self.entries.iter();
        let running = machines.filter_map(|(vm, entry)| Some((*vm, entry.tracked.as_ref()?.state.spec.clone()?)));
        let launching = self.vms_where(|entry| {
            entry
                .in_progress
                .is_some_and(|it| it.activity == MachineActivity::Launch)
        });
        self.deps
            .provisioner
            .networks
            .set_running_vms(running.collect(), &launching);
        for action in reconcile(&snapshot) {
            self.execute_action(action, &snapshot);
        }
        self.prune_idle_entries(&snapshot);
        self.publish_usage();
    }

    /// Updates the timers of a VM and the checks of its guest.
    fn update_timers_and_probes(&mut self, vm: VmId, host_vm: &HostVm, snapshot: &HostSnapshot, now: Instant) {
        let record = host_vm.stored.record.as_ref();
        self.entries.entry(vm).or_default().is_orphan = record.is_none();
        // A guest that migrates here cannot answer yet.
        if host_vm.stored.migration_to(snapshot.host).is_none() && !host_vm.stored.is_arriving() {
            self.update_agent_probe(vm, record.map(|record| record.value.spec().agent));
            self.update_readiness_probe(vm, record.and_then(|record| record.value.spec().ready_when.as_ref()));
        }
        if host_vm.waits_for.is_some() || host_vm.is_still_needed {
            self.waiting.insert(vm);
            self.requeue_at(vm, now + DEPENDENCY_POLL_INTERVAL);
        }
        if let Some(request) = ShutdownRequest::for_vm(snapshot, host_vm) {
            self.note_shutdown_request(vm, request);
        }
        if let Some(due_ms) = snapshot.departure_due_ms {
            self.requeue_at(vm, now + Duration::from_millis(due_ms.saturating_sub(snapshot.now_ms)));
        }
        let deadlines = host_vm.operations.iter().map(|operation| operation.value.deadline_ms);
        if let Some(deadline_ms) = deadlines.min() {
            let left = Duration::from_millis(deadline_ms.saturating_sub(snapshot.now_ms));
            self.requeue_at(vm, now + left.max(DEPENDENCY_POLL_INTERVAL));
        }
    }

    /// Collects the stored and local state of these VMs.
    fn host_snapshot(&self, view: &ClusterView, ids: &[VmId]) -> HostSnapshot {
        let host = self.deps.host;
        let is_ours = |vm: &VmId| view.vms.get(vm).is_some_and(|vm| vm.involves_host(host));
        let ours = ids.iter().copied();
        let ours = ours.filter(|vm| self.entries.contains_key(vm) || is_ours(vm));
        let own = (self.rights.session, self.own_lease());
        let snapshot = HostSnapshot::for_vms(view, host, own, wall_ms(), ours, |vm| LocalVmState {
            stopped_for_shutdown: self.stopped_for_shutdown(vm),
            ..match self.entries.get(&vm) {
                Some(entry) => entry.local_state(&self.deps.provisioner.storage, self.space_status(view, vm)),
                None => LocalVmState::empty(NextAttemptId::default().0),
            }
        });
        match self.departure {
            Some(departure) => snapshot.with_departure(departure),
            None => snapshot,
        }
    }

    /// Begins a host shutdown that is not recorded in the store, unless one is in progress. Returns the number of
    /// running guests.
    fn begin_host_shutdown(&mut self, until_ms: u64) -> usize {
        if self.departure.is_none_or(|departure| departure.is_expired(wall_ms())) {
            tracing::warn!("this host is shutting down without quorum; shutting down its guests");
            self.departure = Some(UnstoredDeparture { until_ms });
            self.mark_all_dirty();
        }
        let machines = self.entries.values().filter_map(|entry| entry.tracked.as_ref());
        machines.filter(|tracked| tracked.state.observed.is_executing()).count()
    }

    /// Checks the VM at this time, or earlier if something changes. The pause after a failure is not shortened.
    fn requeue_at(&mut self, vm: VmId, at: Instant) {
        let Some(entry) = self.entries.get_mut(&vm) else { return };
        let at = entry.backoff_until.map_or(at, |rests| at.max(rests));
        if entry.requeue_at.is_some_and(|due| due <= at) {
            return;
        }
        if let Some(later) = entry.requeue_at.replace(at) {
            self.timers.remove(&(later, vm));
        }
        self.timers.insert((at, vm));
    }

    fn cancel_timer(&mut self, vm: VmId) {
        if let Some(due) = self.entries.get_mut(&vm).and_then(|entry| entry.requeue_at.take()) {
            self.timers.remove(&(due, vm));
        }
    }

    /// Delays the next attempt after a failure. The pause grows with each failure in a row.
    fn back_off(&mut self, vm: VmId) {
        const MIN_BACKOFF: Duration = Duration::from_millis(50);
        const MAX_BACKOFF: Duration = Duration::from_secs(5);
        let entry = self.entries.entry(vm).or_default();
        let pause = (MIN_BACKOFF * 2_u32.saturating_pow(entry.failures.min(10))).min(MAX_BACKOFF);
        entry.failures = entry.failures.saturating_add(1);
        let until = Instant::now() + pause;
        entry.backoff_until = Some(until);
        self.requeue_at(vm, until);
    }

    fn fire_timers(&mut self) {
        let now = Instant::now();
        while let Some((at, vm)) = self.timers.first().copied().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, vm));
            if let Some(entry) = self.entries.get_mut(&vm) {
                entry.requeue_at = None;
            }
            self.dirty.insert(vm);
        }
    }

    /// Drops the entries of VMs that are no longer on this host, so that the number of entries stays bounded.
    fn prune_idle_entries(&mut self, snapshot: &HostSnapshot) {
        for (vm, host_vm) in &snapshot.vms {
            if !host_vm.stored.involves_host(self.deps.host)
                && self.entries.get(vm).is_some_and(entry::VmEntry::is_idle)
            {
                self.cancel_timer(*vm);
                self.waiting.remove(vm);
                self.entries.remove(vm);
            }
        }
    }

    fn publish_usage(&self) {
        let usage = total_usage(self.entries.values());
        let mut warnings = self.low_space_warnings();
        warnings.extend(self.adoption_warnings.iter().cloned());
        warnings.extend(self.shutdown_warning());
        warnings.extend(self.deps.keepers.warnings());
        for (vm, entry) in &self.entries {
            if entry
                .tracked
                .as_ref()
                .and_then(|tracked| tracked.machine.as_ref())
                .is_some_and(|machine| machine.state().borrow().has_read_error)
            {
                let name = self.deps.cache.read(|view| view.vm_name(*vm));
                warnings.push(format!("VM {name} had a disk read error since it started: check the drives of this host, and scrub the VM if it has a replica"));
            }
            if let Some(why) = entry.kill_failure() {
                let name = self.deps.cache.read(|view| view.vm_name(*vm));
                warnings.push(format!("the QEMU of VM {name} could not be killed: {why}"));
            }
            if let Some(why) = &entry.adoption_failed {
                warnings.push(format!("VM {vm} has an unmanaged process on this host: {why}"));
            } else if let Some(tracked) = entry.tracked.as_ref().filter(|_| entry.is_orphan) {
                let advise =
                    |it: QemuProcess| format!(". If you have deleted that VM, run `kill -KILL {}` there", it.pid);
                warnings.push(format!(
                    "VM {vm} has a QEMU on this host but is unknown to the cluster: it is left unmanaged{}",
                    tracked.process.map(advise).unwrap_or_default()
                ));
            }
        }
        task::send_if_changed(&self.deps.usage, HostUsage { usage, warnings });
    }

    /// Releases all machines. QEMUs keep running.
    async fn close(mut self, receiver: mpsc::Receiver<HostEvent>) {
        self.cancel.cancel();
        // The loop no longer receives events: closing the channel keeps finishing tasks from blocking on it.
        drop(receiver);
        self.deps.consoles.clear();
        self.tasks.close();
        self.deps.keepers.wait_stopped().await;
        if tokio::time::timeout(CLOSE_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!("timed out waiting for VM actions to finish");
        }
        let machines = self
            .entries
            .values_mut()
            .filter_map(|entry| entry.tracked.as_mut()?.machine.take());
        let closing = machines.map(|machine| tokio::time::timeout(CLOSE_TIMEOUT, machine.close()));
        futures::future::join_all(closing).await;
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

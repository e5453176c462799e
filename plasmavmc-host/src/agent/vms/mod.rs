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

mod acts;
mod changes;
mod devices;
mod disks;
mod entry;
mod guest;
mod health;
mod inherit;
mod leases;
mod migrate;
mod observe;
mod orders;
mod ready;
mod room;
mod work;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use plasmavmc_core::reconcile::{Here, HereVm, Local, UnstoredDeparture, reconcile};
use plasmavmc_core::room::Pools;
use plasmavmc_core::session::Rights;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{HostId, Usage, VmId};
use rustls::ClientConfig;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::console::ConsoleHub;
use super::installer::Installer;
use super::prepare::Provisioner;
use super::room::follow as follow_room;
use entry::{Entries, fresh_attempt, usage_of};
use plasmavmc_disks::replicas::{Keepers, Presence};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Cache, ChangesError, task};
pub use work::News;

/// Length of the queue of messages to the loop.
const NEWS: usize = 1024;
/// Interval at which all VMs are checked, even without a change.
const SWEEP_EVERY: Duration = Duration::from_secs(10);
/// Interval of checks for a VM that waits for another one, whose time may run out without a change.
const WAITING_EVERY: Duration = Duration::from_secs(1);
/// Number of concurrent transactions.
const WRITES_AT_ONCE: usize = 64;
/// Timeout for a machine to close its monitor when the host agent stops.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);

/// What the host's heartbeats report about its VMs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Books {
    pub usage: Usage,
    pub warnings: Vec<String>,
}

/// What the loop needs to run.
pub struct Parts {
    pub host: HostId,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub provisioner: Arc<Provisioner>,
    pub rights: watch::Receiver<Rights>,
    pub voters: watch::Receiver<usize>,
    pub books: watch::Sender<Books>,
    pub consoles: ConsoleHub,
    pub installer: Installer,
    pub keepers: Keepers,
    pub tls: Arc<ClientConfig>,
    pub stop: CancellationToken,
}

pub struct Vms {
    parts: Parts,
    entries: Entries,
    /// VMs that have to be checked.
    dirty: BTreeSet<VmId>,
    /// VMs that wait for other VMs. They are checked whenever any VM changes.
    waiting: BTreeSet<VmId>,
    timers: BTreeSet<(Instant, VmId)>,
    news: mpsc::Sender<News>,
    tasks: TaskTracker,
    /// Cancels all running work.
    ending: CancellationToken,
    launches: Arc<Semaphore>,
    writes: Arc<Semaphore>,
    numbers: u64,
    /// Warnings about unknown entries among the runtime directories.
    strangers: Vec<String>,
    rights: Rights,
    room: watch::Receiver<Pools>,
    /// A departure that could not be stored.
    departure: Option<UnstoredDeparture>,
}

/// Events that wake the loop.
enum Wake {
    Stop,
    Changes(Result<Arc<Vec<plasmavmc_store::Change>>, ChangesError>),
    News(News),
    Rights,
    /// A pool is nearly full, or has room again.
    Room,
    /// The lease ends soon, so leased guests have to be frozen.
    LeaseEnds,
    Timer,
    Sweep,
}

impl Vms {
    pub fn new(parts: Parts) -> (Self, mpsc::Receiver<News>) {
        let (news, told) = mpsc::channel(NEWS);
        let launches = parts.provisioner.config.launches_at_once();
        let (ending, tasks) = (parts.stop.child_token(), TaskTracker::new());
        let (pools, room) = watch::channel(Pools::new());
        tasks.spawn(task::boxed(follow_room(
            Arc::clone(&parts.provisioner),
            pools,
            ending.clone(),
        )));
        let vms = Self {
            entries: Entries::new(),
            dirty: BTreeSet::new(),
            waiting: BTreeSet::new(),
            timers: BTreeSet::new(),
            news,
            tasks,
            ending,
            launches: Arc::new(Semaphore::new(launches)),
            writes: Arc::new(Semaphore::new(WRITES_AT_ONCE)),
            numbers: 0,
            strangers: Vec::new(),
            rights: Rights::default(),
            room,
            departure: None,
            parts,
        };
        (vms, told)
    }

    /// A sender for messages to the loop.
    pub fn teller(&self) -> mpsc::Sender<News> {
        self.news.clone()
    }

    /// Takes over running VMs, and then keeps this host in its wanted state until it is stopped. QEMUs keep running.
    pub async fn run(mut self, mut told: mpsc::Receiver<News>) {
        let stop = self.parts.stop.clone();
        let is_ready = tokio::select! {
            () = stop.cancelled() => false,
            () = self.take_over_and_catch_up() => true,
        };
        if is_ready {
            self.parts.keepers.end_leftovers();
            self.keep(&mut told).await;
        }
        self.close(told).await;
    }

    async fn keep(&mut self, told: &mut mpsc::Receiver<News>) {
        let mut changes = self.parts.cache.changes();
        let mut rights = self.parts.rights.clone();
        let mut room = self.room.clone();
        let mut sweep = tokio::time::interval(SWEEP_EVERY);
        let stop = self.parts.stop.clone();
        loop {
            let timer = self.timers.first().map(|(at, _)| *at);
            let lease_ends = self.lease_ends();
            let woken = tokio::select! {
                biased;
                () = stop.cancelled() => Wake::Stop,
                Some(news) = told.recv() => Wake::News(news),
                changed = changes.next() => Wake::Changes(changed),
                Ok(()) = rights.changed() => Wake::Rights,
                Ok(()) = room.changed() => Wake::Room,
                () = sleep_until(lease_ends) => Wake::LeaseEnds,
                () = sleep_until(timer) => Wake::Timer,
                _ = sweep.tick() => Wake::Sweep,
            };
            match woken {
                Wake::Stop => return,
                Wake::News(news) => {
                    self.learn(news);
                    // Messages that arrived at the same time are handled in the same round.
                    while let Ok(news) = told.try_recv() {
                        self.learn(news);
                    }
                }
                Wake::Changes(Ok(batch)) => self.note_changes(&batch),
                Wake::Changes(Err(ChangesError::Stopped)) => return,
                Wake::Changes(Err(ChangesError::Lagged { .. })) => {
                    changes = self.parts.cache.changes();
                    self.mark_all();
                }
                Wake::Rights => self.note_rights(*rights.borrow()),
                Wake::Room => self.note_room(),
                Wake::LeaseEnds => self.mark_leased(),
                Wake::Timer => self.note_timers(),
                Wake::Sweep => {
                    self.mark_all();
                    self.look_at_left_alone();
                }
            }
            self.decide();
        }
    }

    /// Decides about all VMs that have changed. One round is enough: its actions lead to news, and so to the next
    /// round.
    fn decide(&mut self) {
        if self.dirty.is_empty() {
            return;
        }
        let now = Instant::now();
        let mut ids = Vec::new();
        for vm in std::mem::take(&mut self.dirty) {
            let known = self.entries.get(&vm);
            let presence = || known.map_or(Presence::Absent, entry::Entry::presence);
            self.parts.keepers.note(vm, presence);
            let rests_until = known.and_then(|entry| entry.rests_until);
            match rests_until.filter(|until| *until > now) {
                Some(until) => self.look_at(vm, until),
                None => ids.push(vm),
            }
        }
        let here = self.parts.cache.read(|view| self.collect(view, &ids));
        for vm in &ids {
            self.waiting.remove(vm);
            self.forget_timer(*vm);
        }
        for (vm, here_vm) in &here.vms {
            self.mind(*vm, here_vm, &here, now);
        }
        // Before a VM starts again, so that it waits for the rules of its new cards.
        let machines = self.entries.iter();
        let running = machines.filter_map(|(vm, entry)| Some((*vm, entry.holding.as_ref()?.seen.spec.clone()?)));
        self.parts.provisioner.networks.note_running(running.collect());
        for action in reconcile(&here) {
            self.act(action, &here);
        }
        self.forget_idle(&here);
        self.publish_books();
    }

    /// Updates the timers of a VM and the checks of its guest.
    fn mind(&mut self, vm: VmId, here_vm: &HereVm, here: &Here, now: Instant) {
        let record = here_vm.stored.record.as_ref();
        self.entries.entry(vm).or_default().is_orphan = record.is_none();
        // A guest that migrates here cannot answer yet.
        if here_vm.stored.migration_to(here.host).is_none() && !here_vm.stored.is_arriving() {
            self.mind_agent(vm, record.map(|record| record.value.spec().agent));
            self.mind_ready(vm, record.and_then(|record| record.value.spec().ready_when.as_ref()));
        }
        if here_vm.waits_for.is_some() {
            self.waiting.insert(vm);
            self.look_at(vm, now + WAITING_EVERY);
        }
        if let Some(due_ms) = here.departure_due_ms {
            self.look_at(vm, now + Duration::from_millis(due_ms.saturating_sub(here.now_ms)));
        }
        let deadlines = here_vm.operations.iter().map(|operation| operation.value.deadline_ms);
        if let Some(deadline_ms) = deadlines.min() {
            let left = Duration::from_millis(deadline_ms.saturating_sub(here.now_ms));
            self.look_at(vm, now + left.max(WAITING_EVERY));
        }
    }

    /// Collects the stored and local state of these VMs.
    fn collect(&self, view: &ClusterView, ids: &[VmId]) -> Here {
        let host = self.parts.host;
        let is_ours = |vm: &VmId| view.vms.get(vm).is_some_and(|vm| vm.concerns(host));
        let ours = ids.iter().copied();
        let ours = ours.filter(|vm| self.entries.contains_key(vm) || is_ours(vm));
        let own = (self.rights.session, self.own_lease());
        let here = Here::of(view, host, own, wall_ms(), ours, |vm| match self.entries.get(&vm) {
            Some(entry) => entry.local(&self.parts.provisioner.storage, self.room_of(view, vm)),
            None => Local::empty(fresh_attempt()),
        });
        match self.departure {
            Some(departure) => here.departing(departure),
            None => here,
        }
    }

    /// Begins a departure that only this host knows of, unless one is under way. Returns how many guests execute.
    fn depart(&mut self, until_ms: u64) -> usize {
        if self.departure.is_none_or(|departure| departure.has_lapsed(wall_ms())) {
            tracing::warn!("this host is shutting down without quorum; shutting down its guests");
            self.departure = Some(UnstoredDeparture { until_ms });
            self.mark_all();
        }
        let machines = self.entries.values().filter_map(|entry| entry.holding.as_ref());
        machines.filter(|holding| holding.seen.observed.executes()).count()
    }

    /// Checks the VM at this time, or earlier if something changes. The pause after a failure is not shortened.
    fn look_at(&mut self, vm: VmId, at: Instant) {
        let Some(entry) = self.entries.get_mut(&vm) else { return };
        let at = entry.rests_until.map_or(at, |rests| at.max(rests));
        if entry.due.is_some_and(|due| due <= at) {
            return;
        }
        if let Some(later) = entry.due.replace(at) {
            self.timers.remove(&(later, vm));
        }
        self.timers.insert((at, vm));
    }

    fn forget_timer(&mut self, vm: VmId) {
        if let Some(due) = self.entries.get_mut(&vm).and_then(|entry| entry.due.take()) {
            self.timers.remove(&(due, vm));
        }
    }

    /// Delays the next attempt after a failure. The pause grows with each failure in a row.
    fn rest(&mut self, vm: VmId) {
        const FIRST: Duration = Duration::from_millis(50);
        const LONGEST: Duration = Duration::from_secs(5);
        let entry = self.entries.entry(vm).or_default();
        let pause = (FIRST * 2_u32.saturating_pow(entry.failures.min(10))).min(LONGEST);
        entry.failures = entry.failures.saturating_add(1);
        let until = Instant::now() + pause;
        entry.rests_until = Some(until);
        self.look_at(vm, until);
    }

    fn note_timers(&mut self) {
        let now = Instant::now();
        while let Some((at, vm)) = self.timers.first().copied().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, vm));
            if let Some(entry) = self.entries.get_mut(&vm) {
                entry.due = None;
            }
            self.dirty.insert(vm);
        }
    }

    /// Drops the entries of VMs that are no longer on this host, so that the number of entries stays bounded.
    fn forget_idle(&mut self, here: &Here) {
        for (vm, here_vm) in &here.vms {
            if !here_vm.stored.concerns(self.parts.host) && self.entries.get(vm).is_some_and(entry::Entry::is_idle) {
                self.forget_timer(*vm);
                self.waiting.remove(vm);
                self.entries.remove(vm);
            }
        }
    }

    fn publish_books(&self) {
        let usage = usage_of(self.entries.values());
        let mut warnings = self.short_pools();
        warnings.extend(self.strangers.iter().cloned());
        warnings.extend(self.parts.keepers.warnings());
        for (vm, entry) in &self.entries {
            if let Some(why) = &entry.left_alone {
                warnings.push(format!("VM {vm} has an unmanaged process on this host: {why}"));
            } else if entry.is_orphan && entry.holding.is_some() {
                warnings.push(format!(
                    "VM {vm} is running on this host but is unknown to the cluster: it is left \
                     unmanaged"
                ));
            }
        }
        let books = Books { usage, warnings };
        self.parts.books.send_if_modified(|known| {
            let is_new = *known != books;
            *known = books;
            is_new
        });
    }

    /// Releases all machines. QEMUs keep running.
    async fn close(mut self, told: mpsc::Receiver<News>) {
        self.ending.cancel();
        // The loop no longer receives news: closing the channel keeps work that ends now from waiting for it.
        drop(told);
        self.parts.consoles.clear();
        self.tasks.close();
        self.parts.keepers.ended().await;
        if tokio::time::timeout(CLOSE_WITHIN, self.tasks.wait()).await.is_err() {
            tracing::warn!("timed out waiting for VM actions to finish");
        }
        let machines = self
            .entries
            .values_mut()
            .filter_map(|entry| entry.holding.as_mut()?.machine.take());
        let closing = machines.map(|machine| tokio::time::timeout(CLOSE_WITHIN, machine.close()));
        futures::future::join_all(closing).await;
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

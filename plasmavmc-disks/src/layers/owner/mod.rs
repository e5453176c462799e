//! One task for each VM that has disks on this host, their *owner*. [`plasmavmc_core::disks`] decides what it does, and
//! [`round`] does it.
//!
//! Operations and the keeper borrow the files, and a merge gives way to them.
//!
//! Must never: hold up the work on another VM, or keep the files from somebody who waits for them.

mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plasmavmc_core::disks::{self, Completion, Outcome, Owner, OwnerInput, RETRY_PAUSE_MS, Role};
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_core::snapshots::space::{self, PoolSpaces};
use plasmavmc_core::snapshots::{needed_tags, scrub};
use plasmavmc_core::view::{ClusterView, VmView};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{next_tick, wall_ms};
use plasmavmc_store::{Key, task};
use plasmavmc_types::{OperationId, Task, VmId};
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use self::round::Round;
use super::checkpoint::{LinkSpeeds, WriteMonitor};
use super::{DiskManager, DisksError};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// Whatever keeps interrupting an owner must not make it spin.
const MIN_PAUSE: Duration = Duration::from_millis(50);
/// One such merge saturates the storage. With two, a very long one holds up no other.
const BACKGROUND_MERGES: usize = 2;

/// The owners of this host.
#[derive(Debug)]
pub struct Owners {
    inboxes: Mutex<BTreeMap<VmId, Arc<Inbox>>>,
    /// An inbox may have no task yet.
    has_request: Notify,
    merge_slots: Arc<Semaphore>,
    scrub_slots: Arc<Semaphore>,
    file_check_requests: watch::Sender<()>,
    pub(super) links: LinkSpeeds,
}

impl Default for Owners {
    fn default() -> Self {
        Self {
            inboxes: Mutex::default(),
            has_request: Notify::new(),
            merge_slots: Arc::new(Semaphore::new(BACKGROUND_MERGES)),
            scrub_slots: Arc::new(Semaphore::new(1)),
            file_check_requests: watch::Sender::default(),
            links: LinkSpeeds::default(),
        }
    }
}

#[derive(Debug, Default)]
struct Inbox {
    wake: Notify,
    /// The operations that wait for checksums, at most one each. They are answered by dropping this.
    waiters: Mutex<Vec<oneshot::Sender<()>>>,
}

/// A round begins when one of these changes.
#[derive(Debug, PartialEq, Eq)]
struct Trigger {
    role: Option<Role>,
    trusted: TrustedSeals,
    replaced_by: Option<OperationId>,
    scrub_request: Option<OperationId>,
    is_scrub_due: bool,
    scrubbed_at_ms: Option<u64>,
    headroom_level: Option<u32>,
}

impl DiskManager {
    /// Runs until it is dropped.
    pub async fn run_maintenance(self) {
        tokio::join!(
            self.supervise_owners(),
            self.sweep_loop(),
            self.flush_firmware_changes(),
            self.limit_tpm_files(),
            self.run_live_restores(),
            self.context.revoke_nfs_locks(),
            self.context.remove_discarded_images(),
            crate::backup_worker::limit_cache(&self.context.backup_workers),
            Arc::clone(&self.context).maintain_fences()
        );
    }

    /// Returns once the sealed layers of a VM have checksums, and these are compared with its replicas, as far as that is
    /// possible now.
    pub(super) async fn await_checksums(&self, vm: VmId) {
        let (waiter, answered) = oneshot::channel();
        self.inbox(vm).waiters.lock().push(waiter);
        self.wake_owner(vm);
        self.owners.has_request.notify_one();
        let _ = answered.await;
    }

    pub(super) fn wake_owner(&self, vm: VmId) {
        self.inbox(vm).wake.notify_one();
    }

    /// Makes this host look for the files of its replicas now, because some work has failed that may have missed one.
    /// Whoever removes files rarely stops at one VM.
    pub(crate) fn request_file_check(&self) {
        self.owners.file_check_requests.send_replace(());
    }

    pub(crate) fn file_check_requests(&self) -> watch::Receiver<()> {
        self.owners.file_check_requests.subscribe()
    }

    fn inbox(&self, vm: VmId) -> Arc<Inbox> {
        Arc::clone(self.owners.inboxes.lock().entry(vm).or_default())
    }

    /// Starts, wakes and ends the owners.
    async fn supervise_owners(&self) {
        let mut owners = BTreeMap::<VmId, (AbortOnDropHandle<()>, Option<Trigger>)>::new();
        loop {
            let pools = self.pool_spaces().await;
            let mut vms: BTreeSet<VmId> = self.running_vms().into_iter().collect();
            self.with_view(|view| vms.extend(self.vms_with_files_here(view)));
            // Its task ends by itself, so that no step is cut short.
            self.owners.inboxes.lock().retain(|vm, inbox| {
                if !vms.contains(vm) {
                    inbox.wake.notify_one();
                }
                vms.contains(vm)
            });
            owners.retain(|_, (task, _)| !task.is_finished());
            for vm in vms {
                let start = || (AbortOnDropHandle::new(task::spawn(self.clone().own(vm))), None);
                let (_, seen) = owners.entry(vm).or_insert_with(start);
                let trigger = self.with_view(|view| self.trigger(view, vm, &pools));
                if *seen != trigger || !self.completions(vm).is_empty() {
                    *seen = trigger;
                    self.wake_owner(vm);
                }
            }
            let _ = timeout_at(next_tick(POLL_INTERVAL), self.owners.has_request.notified()).await;
        }
    }

    /// Runs one task for each key that `wanted` returns, and aborts it when the key is gone. This is for work that can
    /// wait neither for an owner, nor for the pools that [`Self::supervise_owners`] measures.
    pub(super) async fn supervise<K: Ord + Copy, V, F: Future<Output = ()> + Send + 'static>(
        &self,
        wanted: impl Fn() -> BTreeMap<K, V>,
        run: impl Fn(K, V) -> F,
    ) {
        let mut tasks = BTreeMap::<K, AbortOnDropHandle<()>>::new();
        let mut changes = self.context.cache.content_changes();
        loop {
            let current = wanted();
            tasks.retain(|key, _| current.contains_key(key));
            for (key, value) in current {
                let start = || AbortOnDropHandle::new(task::spawn(run(key, value)));
                tasks.entry(key).or_insert_with(start);
            }
            if let Ok(Err(_)) = timeout_at(next_tick(POLL_INTERVAL), changes.changed()).await {
                return;
            }
        }
    }

    /// This goes through all VMs of the cluster several times a second, so it looks nothing up.
    pub(super) fn vms_with_files_here(&self, view: &ClusterView) -> impl Iterator<Item = VmId> {
        let is_here = |vm: &VmView| vm.involves_host(self.host) || vm.replica_hosts().any(|host| host == self.host);
        view.vms.iter().filter(move |(_, vm)| is_here(vm)).map(|(id, _)| *id)
    }

    fn scrub_days(&self) -> u32 {
        self.context.scrub_days.unwrap_or(scrub::DEFAULT_INTERVAL_DAYS)
    }

    /// `None`: the VM has never had a layer, and needs none yet.
    fn trigger(&self, view: &ClusterView, vm: VmId, pools: &PoolSpaces) -> Option<Trigger> {
        let stored = view.vms.get(&vm)?;
        let points = stored.restore_points.as_ref().map(|it| &it.value);
        let is_scrub_due = scrub::due_scrub(view, vm, self.host, self.scrub_days(), wall_ms()).is_some();
        if points.is_none() && stored.replicas.is_none() && !is_scrub_due {
            return None;
        }
        let role = disks::role(view, vm, self.host);
        let fullest = space::fullest_pool(view, vm, pools).filter(|_| role == Some(Role::Running));
        Some(Trigger {
            role,
            trusted: TrustedSeals::for_vm(view, vm),
            replaced_by: points.and_then(|it| Some(it.replaced.as_ref()?.operation)),
            scrub_request: scrub::requested_by(view, vm),
            is_scrub_due,
            scrubbed_at_ms: points.and_then(|it| it.scrubs.values().map(|it| it.finished_at_ms).max()),
            headroom_level: fullest.map(space::headroom_level),
        })
    }

    fn completions(&self, vm: VmId) -> Vec<Completion> {
        let is_quiesced = self.machine(vm).is_some_and(|machine| machine.is_quiesced());
        self.with_view(|view| disks::completions(view, vm, self.host, is_quiesced))
    }

    /// The task of one owner. It ends when its inbox has been removed.
    async fn own(self, vm: VmId) {
        let (inbox, mut owner, mut monitor) = (self.inbox(vm), Owner::default(), WriteMonitor::default());
        let is_wanted = || {
            self.owners
                .inboxes
                .lock()
                .get(&vm)
                .is_some_and(|it| Arc::ptr_eq(it, &inbox))
        };
        let mut waiters = Vec::new();
        while is_wanted() {
            waiters.append(&mut inbox.waiters.lock());
            // Whoever has the files is still at this work.
            if !self.context.vm_locks.is_locked(vm) {
                for completion in self.completions(vm) {
                    if let Err(error) = self.complete(vm, completion).await {
                        // A move stores why it is stalled, and a VM that cannot start says what it waits for.
                        tracing::warn!(%vm, ?completion, error = %error_chain(&error), "work on disks is still pending");
                        sleep(Duration::from_millis(RETRY_PAUSE_MS)).await;
                    }
                }
            }
            let trigger = self.with_view(|view| self.trigger(view, vm, &PoolSpaces::new()));
            let role = if self.context.cache.is_unreadable(&Key::Snapshots(vm)) {
                // No snapshot would seem to need its layers.
                None
            } else {
                trigger.and_then(|it| it.role)
            };
            let Some(role) = role else {
                self.release_readers(vm, &mut owner, &mut waiters);
                monitor = WriteMonitor::default();
                inbox.wake.notified().await;
                continue;
            };
            self.run_round(vm, role, &mut owner, &mut monitor).await;
            if owner.has_checked_layers() {
                self.release_readers(vm, &mut owner, &mut waiters);
            }
            sleep(MIN_PAUSE).await;
            let _ = timeout(Duration::from_millis(owner.pause_ms()), inbox.wake.notified()).await;
        }
    }

    fn release_readers(&self, vm: VmId, owner: &mut Owner, waiters: &mut Vec<oneshot::Sender<()>>) {
        if !std::mem::take(waiters).is_empty() {
            self.with_view(|view| owner.release_readers(view, vm));
        }
    }

    async fn complete(&self, vm: VmId, completion: Completion) -> Result<(), DisksError> {
        match completion {
            Completion::Thaw => {
                if let (Some(machine), Some(_lock)) = (self.machine(vm), self.context.vm_locks.try_lock(vm)) {
                    machine.unquiesce().await;
                }
                Ok(())
            }
            Completion::Move => self.finish_disk_move(vm).await,
            Completion::Replacement => self.finish_replacement(vm).await,
        }
    }

    async fn run_round(&self, vm: VmId, role: Role, owner: &mut Owner, monitor: &mut WriteMonitor) {
        let is_replicated = self.with_view(|view| ReplicaSet::for_vm(view, vm).is_some());
        let load = match self.steady_machine(vm).filter(|_| is_replicated) {
            // A QEMU that does not answer fails the round's first step, too.
            Some(machine) => monitor.measure(&machine).await.unwrap_or_default(),
            None => None,
        };
        let link_bytes_per_s = match role == Role::Running && owner.needs_link_speed() {
            true => self.link_bytes_per_s(vm).await,
            false => None,
        };
        let (pool, mut round) = (self.fullest_pool(vm).await, Round::new(self, vm, role));
        let is_sending = round.is_sending();
        let mut decide = |step: &mut dyn FnMut(&mut Owner, &OwnerInput<'_>)| {
            self.with_view(|view| {
                let input = OwnerInput {
                    view,
                    vm,
                    host: self.host,
                    role,
                    now_ms: wall_ms(),
                    load,
                    link_bytes_per_s,
                    pool,
                    is_sending,
                    scrub_days: self.scrub_days(),
                };
                step(owner, &input);
            });
        };
        let mut next = None;
        decide(&mut |owner, input| {
            owner.begin_round(input);
            next = owner.next_action(input);
        });
        while let Some(action) = next.take() {
            let outcome = round.execute(&action).await;
            if matches!(&outcome, Outcome::Failed(failure) if failure.is_in_files) {
                self.request_file_check();
            }
            decide(&mut |owner, input| {
                owner.record(input, &action, outcome.clone());
                next = owner.next_action(input);
            });
        }
    }

    /// Removes the files of operations that have ended.
    async fn sweep_loop(&self) {
        let mut swept = None::<(Instant, _)>;
        loop {
            let inputs = self.with_view(sweep_inputs);
            if swept
                .as_ref()
                .is_none_or(|(at, seen)| at.elapsed() > SWEEP_INTERVAL || *seen != inputs)
            {
                swept = Some((Instant::now(), inputs));
                self.remove_stale_files().await;
            }
            sleep_until(next_tick(POLL_INTERVAL)).await;
        }
    }
}

/// Changes whenever files may have become stale. The revision reveals an operation whose tag no poll has seen.
fn sweep_inputs(view: &ClusterView) -> (BTreeSet<String>, Option<u64>) {
    let finished = view.operations.values().filter(|it| it.value.is_finished());
    let on_disks = finished.filter(|it| matches!(it.value.task, Task::Disks { .. }));
    (needed_tags(view), on_disks.map(|it| it.revision).max())
}

#[cfg(test)]
mod tests {
    use plasmavmc_core::view::Stored;
    use plasmavmc_types::{DiskTask, Operation, OperationState};

    use uuid::Uuid;

    use super::*;

    #[test]
    fn an_operation_that_begins_and_ends_between_two_polls_causes_a_sweep() {
        let mut view = ClusterView::default();
        let before = sweep_inputs(&view);
        let task = Task::Disks {
            vm: VmId::from_uuid(Uuid::new_v4()),
            name: "web".parse().unwrap(),
            work: DiskTask::Import,
        };
        let mut value = Operation::new(OperationId::from_uuid(Uuid::new_v4()), task, 0, 1000);
        value.state = OperationState::Done;
        view.operations.insert(value.id, Stored { value, revision: 7 });
        assert!(needed_tags(&view).is_empty());
        assert_ne!(sweep_inputs(&view), before);
    }
}

//! Carries out decisions, and handles their results.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use plasmavmc_core::reconcile::{Doing, Here, HereWrite, HostAction, Why};
use plasmavmc_disks::pools::storage;
use plasmavmc_kvm::machine::{Machine, Phase};
use plasmavmc_store::chain::chain;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, WriteError, commit, failpoint, task};
use plasmavmc_types::{AgentPolicy, AttemptId, VmId};
use tokio::time::Instant;

use super::disks::start_of;
use super::entry::{Holding, UnderWay, fresh_attempt, size_of};
use super::guest::GuestSeen;
use super::observe::{observe, process_of};
use super::ready::Ready;
use super::work::{Failed, News};
use super::{Vms, health, migrate, work};
use crate::agent::prepare::Start;

/// Pause before the remains of a failed start are checked again.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

impl Vms {
    pub(super) fn act(&mut self, action: HostAction, here: &Here) {
        match action {
            HostAction::Write(write) => self.write(*write),
            HostAction::Launch { .. } => {
                if let Some((start, _)) = start_of(&action, here) {
                    self.launch(start);
                }
            }
            HostAction::MakeDisks { .. } => {
                if let Some((start, status)) = start_of(&action, here) {
                    self.make_disks(start, status);
                }
            }
            HostAction::ChangeDevice { .. } => self.change_device(&action, here),
            HostAction::RemoveDisks { vm, attempt } => self.remove_disks(vm, attempt, here),
            HostAction::Cont { vm, attempt } => self.act_on(vm, attempt, Doing::Cont, work::let_loose),
            HostAction::Receive { vm, attempt, leased } => self.receive(vm, attempt, leased, here),
            HostAction::Send { vm, attempt } => self.send(vm, attempt, here),
            HostAction::Arrive { vm, attempt } => self.arrive(vm, attempt),
            HostAction::Stay { vm, attempt } => self.act_on(vm, attempt, Doing::Cont, migrate::stay),
            HostAction::Pause { vm, attempt } => self.pause_for_room(vm, attempt),
            HostAction::Resume { vm, attempt } => self.resume_with_room(vm, attempt),
            HostAction::Freeze { vm, attempt } => {
                if let Some(machine) = self.machine_of(vm, attempt) {
                    self.freeze(vm, machine);
                }
            }
            HostAction::Thaw {
                vm,
                attempt,
                incarnation,
                epoch,
            } => {
                if let Some(machine) = self.machine_of(vm, attempt) {
                    self.thaw(vm, machine, incarnation, epoch);
                }
            }
            HostAction::SetLease { vm, attempt, leased } => {
                if let Some(machine) = self.machine_of(vm, attempt) {
                    self.set_lease(vm, machine, leased, here);
                }
            }
            HostAction::Kill { vm, attempt, why } => {
                tracing::info!(%vm, %attempt, ?why, "killing the VM");
                self.act_on(vm, attempt, Doing::Kill, work::kill);
            }
            HostAction::Order(ordered) => self.order(*ordered, here),
            HostAction::Leave { vm, attempt, until_ms } => self.leave(vm, attempt, until_ms, here),
            HostAction::Clear { vm, attempt } => self.clear(vm, attempt),
            HostAction::Retry { vm, at_ms } => {
                let left = Duration::from_millis(at_ms.saturating_sub(wall_ms()));
                self.entries.entry(vm).or_default();
                self.look_at(vm, Instant::now() + left);
            }
        }
    }

    /// Starts work on the machine of an attempt, if it is still there.
    pub(super) fn act_on<F>(&mut self, vm: VmId, attempt: AttemptId, doing: Doing, work: impl FnOnce(Machine) -> F)
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        if let Some(work) = self.machine_of(vm, attempt).map(work) {
            let number = self.begin(vm, doing);
            self.spawn(async move {
                let result = work.await;
                News::Acted { vm, number, result }
            });
        }
    }

    pub(super) fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    pub(super) fn begin(&mut self, vm: VmId, doing: Doing) -> u64 {
        let number = self.number();
        self.entries.entry(vm).or_default().under_way = Some(UnderWay { doing, number });
        number
    }

    /// Starts a task that ends with the host agent, and sends its result to the loop.
    pub(super) fn spawn(&self, work: impl Future<Output = News> + Send + 'static) {
        self.spawn_boxed(task::boxed(work));
    }

    fn spawn_boxed(&self, work: BoxFuture<'static, News>) {
        let (news, ending) = (self.news.clone(), self.ending.clone());
        self.tasks.spawn(task::boxed(async move {
            let told = tokio::select! {
                () = ending.cancelled() => return,
                told = work => told,
            };
            // An error means that the loop has ended, so the result no longer matters.
            let _ = news.send(told).await;
        }));
    }

    pub(super) fn machine_of(&self, vm: VmId, attempt: AttemptId) -> Option<Machine> {
        self.entries.get(&vm)?.machine_of(attempt).cloned()
    }

    fn write(&mut self, write: HereWrite) {
        let HereWrite { vm, why, change } = write;
        let number = self.number();
        let entry = self.entries.entry(vm).or_default();
        entry.writing = Some(number);
        entry.compares_status = change.expects.get(&Key::Status(vm)).copied().unwrap_or_default();
        let step = match why {
            Why::Claim(attempt) => {
                entry.claimed = Some(attempt);
                entry.new_attempt = fresh_attempt();
                failpoint::CLAIM
            }
            Why::TakeOrder(operation) => {
                entry.taken = Some(operation);
                entry.outcome = None;
                failpoint::OPERATION
            }
            Why::FinishOrder(_) | Why::FailOrder(_) => failpoint::OPERATION,
            Why::Settle => failpoint::POWER,
            Why::Report => failpoint::STATUS,
            Why::Migration => failpoint::MIGRATION,
            Why::HandOver => failpoint::HAND_OVER,
        };
        let (kv, room) = (Arc::clone(&self.parts.kv), Arc::clone(&self.writes));
        self.spawn(async move {
            // The semaphore is never closed.
            let _room = room.acquire().await.ok();
            let committed = step.around(commit(&*kv, change)).await;
            let result = committed.map(|committed| committed.revision);
            News::Wrote { vm, number, result }
        });
    }

    fn launch(&mut self, start: Start) {
        let vm = start.id;
        let places = storage::below(&start.spec, self.parts.provisioner.pools());
        let number = self.begin(vm, Doing::Launch);
        let entry = self.entries.entry(vm).or_default();
        entry.claimed = None;
        (entry.launch_failed, entry.unchanged) = (None, None);
        entry.places = places;
        entry.size = size_of(&start.spec);
        entry.starts_paused = start.spec.start_paused;
        let (provisioner, room) = (Arc::clone(&self.parts.provisioner), Arc::clone(&self.launches));
        let keepers = self.parts.keepers.clone();
        self.spawn(async move {
            let result = work::start(provisioner, keepers, room, start).await;
            News::Launched { vm, number, result }
        });
    }

    /// Forgets a machine that has ended, after everything about it was written.
    fn clear(&mut self, vm: VmId, attempt: AttemptId) {
        let entry = self.entries.entry(vm).or_default();
        if entry
            .holding
            .as_ref()
            .is_some_and(|holding| holding.seen.attempt == attempt)
        {
            entry.holding = None;
            self.parts.consoles.remove(vm);
        }
        self.dirty.insert(vm);
    }

    /// Handles a message to the loop.
    pub(super) fn learn(&mut self, news: News) {
        match news {
            News::Departs { until_ms, executing } => drop(executing.send(self.depart(until_ms))),
            News::Wrote { vm, number, result } => self.wrote(vm, number, result),
            News::Launched { vm, number, result } => {
                if self.ended(vm, number) {
                    self.launched(vm, result);
                }
            }
            News::Disks { vm, number, outcome } => {
                if self.ended(vm, number) {
                    self.note_disks(vm, outcome);
                }
            }
            News::VolumeDeleted { vm, volume } => self.forget_volume(vm, &volume),
            News::Device {
                vm,
                number,
                generation,
                changes,
                unchanged,
            } => {
                if self.ended(vm, number) {
                    self.devices_changed(vm, generation, &changes, unchanged);
                }
            }
            News::Acted { vm, number, result } => {
                if !self.ended(vm, number) {
                    return;
                }
                match result {
                    Ok(()) => self.entries.entry(vm).or_default().failures = 0,
                    Err(error) => {
                        tracing::warn!(%vm, error, "VM action failed");
                        self.rest(vm);
                    }
                }
            }
            News::Ordered { vm, number, outcome } => {
                if !self.ended(vm, number) {
                    return;
                }
                let has_outcome = outcome.is_some();
                self.entries.entry(vm).or_default().outcome = outcome;
                // Another change interfered: the view shows it in a moment.
                if !has_outcome {
                    self.rest(vm);
                }
            }
            News::Sending { vm, ends, sending } => self.note_sending(vm, ends, sending),
            News::Frozen { vm, attempt } => self.note_frozen(vm, attempt),
            News::Held { vm, number, result } => self.held(vm, number, result),
            News::LookedAgain { vm, number, found } => {
                if self.ended(vm, number) {
                    self.entries.entry(vm).or_default().left_alone = None;
                    self.take(found);
                }
            }
            News::Changed { vm, attempt } => {
                if let Some(holding) = self.holding_of(vm, attempt) {
                    holding.refresh();
                    self.dirty.insert(vm);
                }
            }
            News::Agent { vm, attempt, guest } => self.note_guest(vm, attempt, guest),
            News::Ready { vm, attempt, ready } => self.note_ready(vm, attempt, ready),
        }
    }

    pub(super) fn note_guest(&mut self, vm: VmId, attempt: AttemptId, guest: GuestSeen) {
        if let Some(holding) = self.holding_of(vm, attempt) {
            holding.guest = guest;
            holding.refresh();
            self.dirty.insert(vm);
        }
    }

    fn launched(&mut self, vm: VmId, result: Result<Machine, Failed>) {
        match result {
            Ok(machine) => {
                let held_back = self.entries.entry(vm).or_default().starts_paused;
                self.hold(vm, machine, GuestSeen::default(), held_back);
            }
            Err(failed) => self.launch_failed(vm, failed),
        }
    }

    pub(super) fn launch_failed(&mut self, vm: VmId, failed: Failed) {
        let entry = self.entries.entry(vm).or_default();
        entry.launch_failed = Some(failed.failure);
        if failed.is_left {
            let text = "the VM failed to start, and its runtime directory is not empty";
            entry.left_alone = Some(text.to_owned());
            // Usually it is the previous process of the VM, which is still exiting.
            self.look_again(vm, LOOK_AGAIN);
        }
    }

    pub(super) fn ended(&mut self, vm: VmId, number: u64) -> bool {
        self.dirty.insert(vm);
        let Some(entry) = self.entries.get_mut(&vm) else {
            return false;
        };
        // The machine's state changes before the message about it arrives. Without this refresh, an order could be
        // reported as done together with the state from before it.
        if let Some(holding) = &mut entry.holding {
            holding.refresh();
        }
        entry.ended(number)
    }

    pub(super) fn holding_of(&mut self, vm: VmId, attempt: AttemptId) -> Option<&mut Holding> {
        let holding = self.entries.get_mut(&vm)?.holding.as_mut()?;
        (holding.seen.attempt == attempt).then_some(holding)
    }

    fn wrote(&mut self, vm: VmId, number: u64, result: Result<u64, WriteError>) {
        let Some(entry) = self.entries.get_mut(&vm).filter(|entry| entry.writing == Some(number)) else {
            return;
        };
        entry.writing = None;
        self.dirty.insert(vm);
        match result {
            Ok(revision) => {
                entry.seen_revision = entry.seen_revision.max(revision);
                entry.failures = 0;
            }
            Err(WriteError::Raced) => self.rest(vm),
            Err(error) => {
                tracing::warn!(%vm, error = %chain(&error), "failed to store the VM status");
                // The transaction may still be committed, and must not meet a launch that it does not know of.
                entry.claimed = None;
                entry.unsettled_status = entry.unsettled_status.max(entry.compares_status);
                self.rest(vm);
            }
        }
    }

    /// Registers a machine on this host, and follows its state from now on.
    pub(super) fn hold(&mut self, vm: VmId, machine: Machine, guest: GuestSeen, held_back: bool) {
        let attempt = machine.key().attempt;
        let pid = machine.state().borrow().pid;
        let process = process_of(pid);
        let watching = self.watch_state(vm, &machine);
        self.parts.consoles.add(vm, machine.clone());
        let seen = observe(&machine, process, &guest, held_back);
        let entry = self.entries.entry(vm).or_default();
        entry.holding = Some(Holding {
            machine: Some(machine),
            seen,
            process,
            guest,
            ready: Ready::default(),
            held_back,
            watching: Some(watching),
            asking: None,
        });
        self.dirty.insert(vm);
        tracing::debug!(%vm, %attempt, pid, "tracking the QEMU process");
    }

    fn watch_state(&self, vm: VmId, machine: &Machine) -> tokio::task::AbortHandle {
        let (mut state, attempt, news) = (machine.state(), machine.key().attempt, self.news.clone());
        let ending = self.ending.clone();
        let watching = async move {
            while state.changed().await.is_ok() {
                let is_gone = matches!(state.borrow().phase, Phase::Gone(_));
                if news.send(News::Changed { vm, attempt }).await.is_err() || is_gone {
                    return;
                }
            }
        };
        let task = self.tasks.spawn(task::boxed(async move {
            tokio::select! {
                () = ending.cancelled() => {}
                () = watching => {}
            }
        }));
        task.abort_handle()
    }

    /// Checks the guest agent of a VM for as long as the VM should have one.
    pub(super) fn mind_agent(&mut self, vm: VmId, policy: Option<AgentPolicy>) {
        let wanted = policy.is_some_and(|policy| policy != AgentPolicy::None);
        let Some(holding) = self.entries.get_mut(&vm).and_then(|entry| entry.holding.as_mut()) else {
            return;
        };
        match (&holding.machine, wanted, holding.asking.is_some()) {
            (Some(machine), true, false) if !machine.state().borrow().phase.is_gone() => {
                let (machine, known) = (machine.clone(), holding.guest.clone());
                let asking = self.watch_agent(vm, &machine, known);
                if let Some(holding) = self.entries.get_mut(&vm).and_then(|entry| entry.holding.as_mut()) {
                    holding.asking = Some(asking);
                }
            }
            (_, false, true) => {
                if let Some(asking) = holding.asking.take() {
                    asking.abort();
                }
                holding.guest = GuestSeen::default();
                holding.refresh();
            }
            _ => {}
        }
    }

    fn watch_agent(&self, vm: VmId, machine: &Machine, known: GuestSeen) -> tokio::task::AbortHandle {
        let (attempt, news, ending) = (machine.key().attempt, self.news.clone(), self.ending.clone());
        let has_cloud_init_ended = |guest: &GuestSeen| guest.facts.cloud_init_errors.is_some();
        let (set_up, is_set_up) = tokio::sync::watch::channel(has_cloud_init_ended(&known));
        let (installer, machine) = (self.parts.installer.clone(), machine.clone());
        let following = health::follow(machine.clone(), known, move |guest| {
            set_up.send_replace(has_cloud_init_ended(&guest));
            let news = news.clone();
            // An error means that the loop has ended.
            async move { drop(news.send(News::Agent { vm, attempt, guest }).await) }
        });
        let task = self.tasks.spawn(task::boxed(async move {
            tokio::select! {
                () = ending.cancelled() => {}
                () = following => {}
                () = installer.follow(vm, &machine, is_set_up) => {}
            }
        }));
        task.abort_handle()
    }
}

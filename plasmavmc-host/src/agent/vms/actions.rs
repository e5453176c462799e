//! Executes the actions from `reconcile`, and handles their results.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use plasmavmc_core::reconcile::{HostAction, HostSnapshot, HostWrite, MachineActivity, WriteKind};
use plasmavmc_disks::pools::storage;
use plasmavmc_kvm::machine::{Machine, QemuPhase};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, WriteError, commit, failpoint, task};
use plasmavmc_types::{AgentPolicy, AttemptId, VmId};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::disks::start_params;
use super::entry::{NextAttemptId, RunningAction, TrackedMachine, resource_usage};
use super::guest::ObservedGuest;
use super::observe::{identify_process, observe_machine};
use super::ready::ReadinessState;
use super::work::{ActionResult, FailedStart, HostEvent, WatcherHandle, spawn_watcher};
use super::{VmManager, health, silence, work};
use crate::agent::prepare::StartAttempt;

/// Pause before the remains of a failed start are checked again.
const ADOPTION_RETRY_DELAY: Duration = Duration::from_secs(1);

impl VmManager {
    pub(super) fn execute_action(&mut self, action: HostAction, snapshot: &HostSnapshot) {
        match action {
            HostAction::Write(write) => self.spawn_store_write(*write),
            HostAction::Launch { .. } => {
                if let Some((start, _)) = start_params(&action, snapshot) {
                    self.launch_vm(start);
                }
            }
            HostAction::CreateDisks { .. } => {
                if let Some((start, status)) = start_params(&action, snapshot) {
                    self.create_disks(start, status);
                }
            }
            HostAction::ChangeDevice { .. } => self.change_device(&action, snapshot),
            HostAction::RemoveDisks { vm, attempt } => self.remove_disks(vm, attempt, snapshot),
            HostAction::Cont { vm, attempt } => self.start_guest(vm, attempt),
            HostAction::ReceiveMigration { vm, attempt, leased } => {
                self.receive_migration(vm, attempt, leased, snapshot)
            }
            HostAction::SendMigration { vm, attempt } => self.send_migration(vm, attempt, snapshot),
            HostAction::ResumeOnDestination {
                vm,
                attempt,
                stays_paused,
            } => self.resume_on_destination(vm, attempt, stays_paused),
            HostAction::ResumeOnSource {
                vm,
                attempt,
                stays_paused,
            } => self.resume_on_source(vm, attempt, stays_paused),
            HostAction::Pause { vm, attempt } => self.pause_on_low_space(vm, attempt),
            HostAction::Resume { vm, attempt } => self.resume_after_low_space(vm, attempt),
            HostAction::Freeze { vm, attempt } => {
                if let Some(machine) = self.find_machine(vm, attempt) {
                    self.freeze(vm, machine);
                }
            }
            HostAction::Thaw {
                vm,
                attempt,
                incarnation,
                epoch,
            } => {
                if let Some(machine) = self.find_machine(vm, attempt) {
                    self.thaw(vm, machine, incarnation, epoch);
                }
            }
            HostAction::SetLease { vm, attempt, leased } => {
                if let Some(machine) = self.find_machine(vm, attempt) {
                    self.set_lease(vm, machine, leased, snapshot);
                }
            }
            HostAction::Kill { vm, attempt, why } => {
                tracing::info!(%vm, %attempt, ?why, "killing the VM");
                self.spawn_action(vm, attempt, MachineActivity::Kill, work::kill_machine);
            }
            HostAction::AbortLaunch { vm } => self.entries.entry(vm).or_default().abort_launch.cancel(),
            HostAction::Command(ordered) => self.spawn_power_action(*ordered, snapshot),
            HostAction::StopForShutdown { vm, attempt, until_ms } => {
                self.stop_for_host_shutdown(vm, attempt, until_ms, snapshot)
            }
            HostAction::CleanUp { vm, attempt } => self.forget_exited_machine(vm, attempt),
            HostAction::Retry { vm, at_ms } => {
                let left = Duration::from_millis(at_ms.saturating_sub(wall_ms()));
                self.entries.entry(vm).or_default();
                self.requeue_at(vm, Instant::now() + left);
            }
        }
    }

    fn start_guest(&mut self, vm: VmId, attempt: AttemptId) {
        let provisioner = Arc::clone(&self.deps.provisioner);
        self.spawn_action(vm, attempt, MachineActivity::Cont, |machine| {
            work::start_guest(provisioner, machine)
        });
    }

    /// Starts work on the machine of an attempt, if it is still there.
    pub(super) fn spawn_action<F, E: std::error::Error + 'static>(
        &mut self,
        vm: VmId,
        attempt: AttemptId,
        activity: MachineActivity,
        work: impl FnOnce(Machine) -> F,
    ) where
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        if let Some(work) = self.find_machine(vm, attempt).map(work) {
            let work = async move {
                match work.await.map_err(|error| error_chain(&error)) {
                    Err(why) if activity == MachineActivity::Kill => ActionResult::KillFailed(attempt, why),
                    result => ActionResult::Machine(result),
                }
            };
            self.spawn_activity(vm, activity, work);
        }
    }

    pub(super) fn next_action_id(&mut self) -> u64 {
        self.last_action_id += 1;
        self.last_action_id
    }

    /// Makes this work the action in progress of a VM.
    pub(super) fn spawn_activity(
        &mut self,
        vm: VmId,
        activity: MachineActivity,
        work: impl Future<Output = ActionResult> + Send + 'static,
    ) {
        let action_id = self.next_action_id();
        self.entries.entry(vm).or_default().in_progress = Some(RunningAction { activity, action_id });
        self.spawn_task(work.map(move |result| HostEvent::ActionFinished { vm, action_id, result }));
    }

    /// Starts a task that ends with the host agent, and sends its result to the loop.
    pub(super) fn spawn_task(&self, work: impl Future<Output = HostEvent> + Send + 'static) {
        self.spawn_boxed_task(task::boxed(work));
    }

    fn spawn_boxed_task(&self, work: BoxFuture<'static, HostEvent>) {
        let (news, cancel) = (self.events.clone(), self.cancel.clone());
        self.tasks.spawn(task::boxed(async move {
            if let Some(event) = cancel.run_until_cancelled(work).await {
                // An error means that the loop has ended, so the result no longer matters.
                let _ = news.send(event).await;
            }
        }));
    }

    pub(super) fn find_machine(&self, vm: VmId, attempt: AttemptId) -> Option<Machine> {
        self.entries.get(&vm)?.find_machine(attempt).cloned()
    }

    fn spawn_store_write(&mut self, write: HostWrite) {
        let HostWrite { vm, kind, change } = write;
        let action_id = self.next_action_id();
        let entry = self.entries.entry(vm).or_default();
        entry.pending_write = Some(action_id);
        entry.expected_status_revision = change.expects.get(&Key::Status(vm)).copied().unwrap_or_default();
        let step = match kind {
            WriteKind::Claim(attempt) => {
                entry.claimed = Some(attempt);
                entry.new_attempt = NextAttemptId::default();
                failpoint::CLAIM
            }
            WriteKind::ClaimCommand(operation) => {
                entry.accepted_operation = Some(operation);
                entry.outcome = None;
                failpoint::OPERATION
            }
            WriteKind::FinishCommand(_) | WriteKind::FailCommand(_) => failpoint::OPERATION,
            WriteKind::RestoreDesiredPower => failpoint::POWER,
            WriteKind::Report => failpoint::STATUS,
            WriteKind::Migration => failpoint::MIGRATION,
            WriteKind::CommitMigration => failpoint::HAND_OVER,
        };
        let (kv, permits) = (Arc::clone(&self.deps.kv), Arc::clone(&self.write_permits));
        self.spawn_task(async move {
            // The semaphore is never closed.
            let _permit = permits.acquire().await.ok();
            let committed = step.wrap(commit(&*kv, change)).await;
            let result = committed.map(|committed| committed.revision);
            HostEvent::WriteFinished { vm, action_id, result }
        });
    }

    fn launch_vm(&mut self, start: StartAttempt) {
        let vm = start.id;
        let locations = storage::vm_locations(&start.spec, self.deps.provisioner.pools());
        let entry = self.entries.entry(vm).or_default();
        entry.claimed = None;
        (entry.launch_failed, entry.failed_changes) = (None, None);
        entry.ejections = Default::default();
        entry.locations = locations;
        entry.size = resource_usage(&start.spec);
        entry.starts_paused = start.spec.start_paused;
        entry.abort_launch = CancellationToken::new();
        let abort = entry.abort_launch.clone();
        let (provisioner, permits) = (Arc::clone(&self.deps.provisioner), Arc::clone(&self.launch_permits));
        let keepers = self.deps.keepers.clone();
        let launched = work::start_qemu(provisioner, keepers, permits, start, abort, self.events.clone());
        self.spawn_activity(vm, MachineActivity::Launch, launched.map(ActionResult::Launched));
    }

    /// Forgets a machine that has ended, after everything about it was written.
    fn forget_exited_machine(&mut self, vm: VmId, attempt: AttemptId) {
        let entry = self.entries.entry(vm).or_default();
        if entry.tracked.take_if(|it| it.state.attempt == attempt).is_some() {
            self.deps.consoles.remove_machine(vm);
        }
        self.dirty.insert(vm);
    }

    /// Handles a message to the loop.
    pub(super) fn handle_event(&mut self, news: HostEvent) {
        match news {
            HostEvent::HostShutdown { until_ms, executing } => drop(executing.send(self.begin_host_shutdown(until_ms))),
            HostEvent::ShutdownNotSaved { vm, request, error } => self.on_shutdown_not_saved(vm, request, error),
            HostEvent::WriteFinished { vm, action_id, result } => self.on_write_finished(vm, action_id, result),
            HostEvent::VolumeDeleted { vm, volume } => self.forget_volume(vm, &volume),
            HostEvent::ActionFinished { vm, action_id, result } => {
                if self.finish_action(vm, action_id) {
                    self.on_action_finished(vm, result);
                }
            }
            HostEvent::AbortFailed { vm, failure } => {
                self.dirty.insert(vm);
                self.entries.entry(vm).or_default().launch_failed = Some(failure);
            }
            HostEvent::MigrationProgress { vm, sending } => {
                self.dirty.insert(vm);
                self.entries.entry(vm).or_default().sending = Some(sending);
            }
            HostEvent::Frozen { vm, attempt } => self.on_frozen(vm, attempt),
            HostEvent::LeaseActionFinished { vm, action_id, result } => {
                self.on_lease_action_finished(vm, action_id, result)
            }
            HostEvent::StateChanged { vm, attempt } => {
                if let Some(tracked) = self.tracked_machine(vm, attempt) {
                    tracked.refresh();
                    self.dirty.insert(vm);
                }
            }
            HostEvent::Silence { vm, attempt, silence } => {
                if let Some(tracked) = self.tracked_machine(vm, attempt) {
                    tracked.silence = silence;
                    self.dirty.insert(vm);
                }
            }
            HostEvent::GuestStatus { vm, attempt, guest } => self.on_guest_status(vm, attempt, guest),
            HostEvent::Readiness { vm, attempt, ready } => self.on_readiness(vm, attempt, ready),
        }
    }

    fn on_action_finished(&mut self, vm: VmId, result: ActionResult) {
        let entry = self.entries.entry(vm).or_default();
        match result {
            ActionResult::Launched(Ok(machine)) => {
                entry.launch_failed = None;
                let starts_paused = entry.starts_paused;
                self.track_machine(vm, machine, ObservedGuest::default(), starts_paused);
            }
            ActionResult::Launched(Err(failed)) => self.on_launch_failed(vm, failed),
            ActionResult::VolumesChanged(attempt, Ok(volumes)) => entry.volumes = Some((attempt, volumes)),
            ActionResult::VolumesChanged(_, Err(failed)) => {
                self.on_launch_failed(vm, failed);
                self.back_off(vm);
            }
            ActionResult::DevicesChanged(generation, tried, failed) => {
                self.on_devices_changed(vm, generation, &tried, failed)
            }
            ActionResult::Machine(Ok(())) => entry.failures = 0,
            ActionResult::Machine(Err(error)) => {
                tracing::warn!(%vm, error, "VM action failed");
                self.back_off(vm);
            }
            ActionResult::KillFailed(attempt, error) => {
                tracing::warn!(%vm, error, "failed to kill QEMU");
                entry.kill_failed = Some((attempt, error));
                self.back_off(vm);
            }
            ActionResult::Power(outcome) => {
                entry.outcome = outcome;
                // Another change interfered: the view shows it in a moment.
                if entry.outcome.is_none() {
                    self.back_off(vm);
                }
            }
            ActionResult::Arrived(attempt) => {
                entry.arrived_attempt = Some(attempt);
                entry.failures = 0;
            }
            ActionResult::MigrationSent(operation, transfer) => entry.sending = Some((operation, transfer)),
            ActionResult::AdoptionRetried(found) => {
                entry.adoption_failed = None;
                self.register_adopted(found);
            }
        }
    }

    pub(super) fn on_guest_status(&mut self, vm: VmId, attempt: AttemptId, guest: ObservedGuest) {
        if let Some(tracked) = self.tracked_machine(vm, attempt) {
            tracked.guest = guest;
            tracked.refresh();
            self.dirty.insert(vm);
        }
    }

    pub(super) fn on_launch_failed(&mut self, vm: VmId, failed: FailedStart) {
        let entry = self.entries.entry(vm).or_default();
        entry.launch_failed = Some(failed.failure);
        if failed.has_leftovers {
            let text = "the VM failed to start, and its runtime directory is not empty";
            entry.adoption_failed = Some(text.to_owned());
            // Usually it is the previous process of the VM, which is still exiting.
            self.retry_adoption(vm, ADOPTION_RETRY_DELAY);
        }
    }

    pub(super) fn finish_action(&mut self, vm: VmId, action_id: u64) -> bool {
        self.dirty.insert(vm);
        let Some(entry) = self.entries.get_mut(&vm) else {
            return false;
        };
        // The machine's state changes before the message about it arrives. Without this refresh, an order could be
        // reported as done together with the state from before it.
        if let Some(tracked) = &mut entry.tracked {
            tracked.refresh();
        }
        entry.finish_action(action_id)
    }

    pub(super) fn tracked_machine(&mut self, vm: VmId, attempt: AttemptId) -> Option<&mut TrackedMachine> {
        let tracked = self.entries.get_mut(&vm)?.tracked.as_mut()?;
        (tracked.state.attempt == attempt).then_some(tracked)
    }

    fn on_write_finished(&mut self, vm: VmId, action_id: u64, result: Result<u64, WriteError>) {
        let Some(entry) = self.entries.get_mut(&vm) else { return };
        if entry.pending_write.take_if(|pending| *pending == action_id).is_none() {
            return;
        }
        self.dirty.insert(vm);
        match result {
            Ok(revision) => {
                entry.seen_revision = entry.seen_revision.max(revision);
                entry.failures = 0;
            }
            Err(WriteError::Conflict) => self.back_off(vm),
            Err(error) => {
                tracing::warn!(%vm, error = %error_chain(&error), "failed to store the VM status");
                // The transaction may still commit, and must not race with a launch that it does not account for.
                entry.claimed = None;
                entry.in_doubt_revision = entry.in_doubt_revision.max(entry.expected_status_revision);
                self.back_off(vm);
            }
        }
    }

    /// Registers a machine on this host, and follows its state from now on.
    pub(super) fn track_machine(&mut self, vm: VmId, machine: Machine, guest: ObservedGuest, starts_paused: bool) {
        let attempt = machine.key().attempt;
        let pid = machine.state().borrow().pid;
        let process = identify_process(pid);
        let watching = self.watch_machine_state(vm, &machine);
        self.deps.consoles.add_machine(vm, machine.clone());
        let state = observe_machine(&machine, process, &guest, starts_paused);
        let entry = self.entries.entry(vm).or_default();
        entry.tracked = Some(TrackedMachine {
            machine: Some(machine),
            state,
            process,
            guest,
            ready: ReadinessState::default(),
            silence: None,
            halted_at: None,
            starts_paused,
            _state_watcher: Some(watching),
            agent_probe: None,
        });
        if entry.frozen_attempt.take() == Some(attempt) {
            self.on_frozen(vm, attempt);
        }
        self.dirty.insert(vm);
        tracing::debug!(%vm, %attempt, pid, "tracking the QEMU process");
    }

    fn watch_machine_state(&self, vm: VmId, machine: &Machine) -> WatcherHandle {
        let (mut state, attempt, news) = (machine.state(), machine.key().attempt, self.events.clone());
        let silences = silence::watch(Arc::clone(&self.deps.provisioner), machine.clone(), news.clone());
        let changes = async move {
            while state.changed().await.is_ok() {
                let is_gone = matches!(state.borrow().phase, QemuPhase::Gone(_));
                if news.send(HostEvent::StateChanged { vm, attempt }).await.is_err() || is_gone {
                    return;
                }
            }
        };
        spawn_watcher(
            &self.tasks,
            &self.cancel,
            futures::future::join(changes, silences).map(drop),
        )
    }

    /// Checks the guest agent of a VM for as long as the VM should have one.
    pub(super) fn update_agent_probe(&mut self, vm: VmId, policy: Option<AgentPolicy>) {
        let enabled = policy.is_some_and(|policy| policy != AgentPolicy::None);
        let Some(tracked) = self.entries.get_mut(&vm).and_then(|entry| entry.tracked.as_mut()) else {
            return;
        };
        match (&tracked.machine, enabled, tracked.agent_probe.is_some()) {
            (Some(machine), true, false) if !machine.state().borrow().phase.is_gone() => {
                let (machine, known) = (machine.clone(), tracked.guest.clone());
                let probe = self.watch_agent(vm, &machine, known);
                if let Some(tracked) = self.entries.get_mut(&vm).and_then(|entry| entry.tracked.as_mut()) {
                    tracked.agent_probe = Some(probe);
                }
            }
            (_, false, true) => {
                tracked.agent_probe = None;
                tracked.guest = ObservedGuest::default();
                tracked.refresh();
            }
            _ => {}
        }
    }

    fn watch_agent(&self, vm: VmId, machine: &Machine, known: ObservedGuest) -> WatcherHandle {
        let (attempt, news) = (machine.key().attempt, self.events.clone());
        let has_cloud_init_ended = |guest: &ObservedGuest| guest.facts.cloud_init_errors.is_some();
        let (set_up, is_set_up) = tokio::sync::watch::channel(has_cloud_init_ended(&known));
        let (installer, machine) = (self.deps.installer.clone(), machine.clone());
        let following = health::probe_loop(machine.clone(), known, move |guest| {
            set_up.send_replace(has_cloud_init_ended(&guest));
            let news = news.clone();
            // An error means that the loop has ended.
            async move { drop(news.send(HostEvent::GuestStatus { vm, attempt, guest }).await) }
        });
        spawn_watcher(&self.tasks, &self.cancel, async move {
            tokio::select! {
                () = following => {}
                () = installer.install_on_each_boot(vm, &machine, is_set_up) => {}
            }
        })
    }
}

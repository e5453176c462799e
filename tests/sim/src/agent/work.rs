//! Actions on QEMUs, with the true state of locks, claims and signals.

use plasmavmc_core::reconcile::{CommandRequest, LaunchFailure, LaunchFailureKind, LifecycleCommand, MachineActivity};
use plasmavmc_types::{AttemptId, Incarnation, PauseCause, QemuExit, Reason, VmId};

use crate::breaks::Break;
use crate::world::host::{SimQemu, SimRunState, VmWork};
use crate::world::replicas::StartApproval;
use crate::world::{SimEvent, World};

const POWER_OFF_RETRY_INTERVAL_MS: u64 = 200;

/// Why an action failed.
pub type VmWorkFailure = (LaunchFailureKind, String);

impl World {
    /// Whether an action on a QEMU fails, at random.
    pub fn draw_action_failure(&mut self) -> bool {
        !self.healed && self.rng.percent_chance(self.setup.delays.fail_percent)
    }

    /// An action on a machine ends, unless a later one has replaced it.
    pub fn finish_vm_work(&mut self, site: usize, run: u64, vm: VmId, number: u64) {
        if self.sites[site].server_for_run(run).is_none() {
            return;
        }
        let Some(entry) = self
            .vm_entry_mut(site, vm)
            .filter(|entry| entry.activity.is_some_and(|(_, it)| it == number))
        else {
            return;
        };
        let approval = entry.approval;
        if approval == StartApproval::Requested {
            let duration_ms = self.rng.in_range(self.setup.delays.launch);
            return self.schedule_in(duration_ms, SimEvent::WorkDone { site, run, vm, number });
        }
        if self.step_ceph_action(site, run, vm, number) {
            return;
        }
        let Some(entry) = self.vm_entry_mut(site, vm) else {
            return;
        };
        let Some(work) = entry.work.take() else { return };
        if let VmWork::Operation { ordered, is_refused } = &work {
            return self.execute_operation(site, vm, ordered, *is_refused);
        }
        entry.activity = None;
        if let VmWork::Disks { attempt, volumes } = &work {
            entry.volumes = Some((*attempt, volumes.clone()));
        }
        let fails = self.draw_action_failure();
        match &work {
            VmWork::Launch { attempt, .. } => {
                let done = match fails {
                    _ if approval == StartApproval::Refused => {
                        Err((LaunchFailureKind::ResourceBusy, "refused or aborted".to_owned()))
                    }
                    true => Err(self.inject_launch_failure(site, vm, &work)),
                    false => self.execute_vm_work(site, vm, &work),
                };
                self.on_launch_result(site, vm, *attempt, done);
            }
            VmWork::Send(migration) => self.finish_send(site, vm, migration),
            _ if fails || self.execute_vm_work(site, vm, &work).is_err() => self.back_off_vm(site, vm),
            _ => {}
        }
        self.schedule_reconcile(site, 1);
    }

    /// Makes a launch fail in a random way, possibly with leftovers.
    pub fn inject_launch_failure(&mut self, site: usize, vm: VmId, work: &VmWork) -> VmWorkFailure {
        if self.rng.percent_chance(30) {
            drop(self.execute_vm_work(site, vm, work));
        }
        let kinds = [
            LaunchFailureKind::ResourceBusy,
            LaunchFailureKind::Transient,
            LaunchFailureKind::Refused,
        ];
        let kind = *self.rng.pick(&kinds).unwrap_or(&LaunchFailureKind::Transient);
        (kind, "something went wrong".to_owned())
    }

    /// Executes the action, even if the server that started it is gone.
    pub fn execute_vm_work(&mut self, site: usize, vm: VmId, work: &VmWork) -> Result<(), VmWorkFailure> {
        let is_done = match work {
            VmWork::Launch { .. } => return self.spawn_qemu(site, vm, work),
            VmWork::Cont { attempt } => self.start_guest(site, vm, *attempt),
            VmWork::ResumeAfterMigration { attempt, stays_paused } => {
                self.finish_switchover(site, vm, *attempt, *stays_paused)
            }
            VmWork::Send(migration) => {
                self.finish_send(site, vm, migration);
                true
            }
            VmWork::PauseOrResume { attempt, resume } => self.pause_or_resume(site, vm, *attempt, *resume),
            VmWork::Kill { attempt } => {
                if self.sites[site]
                    .live_qemu(vm)
                    .is_some_and(|qemu| qemu.attempt == *attempt)
                    || self.has_break(Break::ClaimWithoutAttempt)
                {
                    self.kill_qemu(site, vm, QemuExit::Killed);
                }
                true
            }
            VmWork::Disks { .. } | VmWork::Operation { .. } | VmWork::DepartureShutdown | VmWork::Clear => true,
        };
        match is_done {
            true => Ok(()),
            false => Err((LaunchFailureKind::ResourceBusy, "it cannot be done now".to_owned())),
        }
    }

    pub fn on_launch_result(&mut self, site: usize, vm: VmId, attempt: AttemptId, done: Result<(), VmWorkFailure>) {
        let leased = self.sites[site].live_qemu(vm).map(|qemu| qemu.leased);
        if let Err((_, text)) = &done {
            let (vm_name, name) = (self.vm_name(vm), self.sites[site].name.clone());
            self.log_fact(|| format!("{vm_name} not started on {name}: {text}"));
        }
        let Some(entry) = self.vm_entry_mut(site, vm) else {
            return;
        };
        match done {
            Ok(()) => {
                entry.machine_attempt = Some(attempt);
                (entry.believed_leased, entry.lease_unsure) = (leased == Some(true), false);
            }
            Err((kind, text)) => {
                entry.launch_failed = Some(LaunchFailure { attempt, kind, text });
                entry.adoption_failed = leased.is_some();
            }
        }
    }

    /// Pauses or continues the guest.
    pub(super) fn pause_or_resume(&mut self, site: usize, vm: VmId, attempt: AttemptId, resume: bool) -> bool {
        // The daemon refuses a pause that the keeper would undo.
        let is_stalled = self.sites[site]
            .live_qemu(vm)
            .is_some_and(|qemu| qemu.run == SimRunState::Paused(PauseCause::IoError));
        if !resume && is_stalled && self.has_io_error(site, vm) {
            return false;
        }
        let is_it = |qemu: &&mut SimQemu| qemu.attempt == attempt && !qemu.stopped && !qemu.monitor_is_silent;
        let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(is_it) else {
            return false;
        };
        match qemu.run {
            _ if !resume && qemu.freeze_mark => return false,
            SimRunState::Running if !resume => qemu.run = SimRunState::Paused(PauseCause::Requested),
            SimRunState::Paused(_) if resume && !qemu.freeze_mark => qemu.run = SimRunState::Running,
            SimRunState::PostMigrate | SimRunState::Incoming { .. } if resume => {
                return self.resume_after_migration(site, vm, attempt);
            }
            _ => {}
        }
        true
    }

    /// Starts a process with a paused guest, unless another process holds a resource that it needs.
    fn spawn_qemu(&mut self, site: usize, vm: VmId, work: &VmWork) -> Result<(), VmWorkFailure> {
        let VmWork::Launch {
            attempt,
            incarnation,
            leased,
            shared,
            receives,
        } = work
        else {
            return Ok(());
        };
        let here = &self.sites[site];
        let waits = |text: &str| Err((LaunchFailureKind::ResourceBusy, text.to_owned()));
        if here.guard.is_none() {
            return waits("the guard is not there");
        }
        if here.guard_blocked_until_ms > self.now_ms {
            return waits("the guard does not answer");
        }
        if self.failing_launches.contains(&(site, vm)) {
            return Err((
                LaunchFailureKind::Transient,
                "broken: QEMU ended with code 1".to_owned(),
            ));
        }
        if here.live_qemu(vm).is_some() {
            return waits("a QEMU of it has the directory");
        }
        if *shared
            && !receives
            && let Err(text) = self.claim_shared_file(site, vm, *incarnation)
        {
            return waits(text);
        }
        if !self.open_disks(site, vm, *attempt) {
            return Err((LaunchFailureKind::Refused, "its disks are missing".to_owned()));
        }
        self.pids += 1;
        let qemu = SimQemu {
            attempt: *attempt,
            incarnation: *incarnation,
            leased: *leased,
            last_lease_request: 0,
            run: if *receives {
                SimRunState::Incoming { has_memory: false }
            } else {
                SimRunState::Prelaunch
            },
            memory_version: 0,
            stopped: false,
            freeze_mark: false,
            shared: *shared,
            is_cut_off: false,
            pid: self.pids,
            booted_ms: self.now_ms,
            agent_is_silent: false,
            monitor_is_silent: false,
        };
        self.connect_to_storage(site, vm, &qemu);
        let here = &mut self.sites[site];
        here.qemus.insert(vm, qemu);
        if let Some(guard) = &mut here.guard {
            guard.leased.remove(&vm);
            if *leased {
                guard.leased.insert(vm);
            }
        }
        self.schedule_guard_tick(site);
        Ok(())
    }

    fn claim_shared_file(&mut self, site: usize, vm: VmId, incarnation: Incarnation) -> Result<(), &'static str> {
        self.create_claim_file(site, vm, incarnation)?;
        if self.is_disk_locked(vm) {
            self.check_wait_for_lock(site, vm);
            return Err("somebody else has the lock of its disk");
        }
        Ok(())
    }

    /// Whether a process holds the lock of the VM's disk, or a dead host still does.
    pub(super) fn is_disk_locked(&self, vm: VmId) -> bool {
        let expires = self.pool.locked_until.get(&vm).copied().unwrap_or(0);
        expires > self.now_ms
            || self.has_orphaned_nfs_lock(vm)
            || self
                .sites
                .iter()
                .any(|site| site.live_qemu(vm).is_some_and(SimQemu::holds_disk_lock))
    }

    /// `<vm>.claims/<incarnation>`: created exclusively, never overwritten; the highest one wins.
    pub(super) fn create_claim_file(
        &mut self,
        site: usize,
        vm: VmId,
        incarnation: Incarnation,
    ) -> Result<(), &'static str> {
        let mine = (self.sites[site].host, self.sites[site].instance);
        let claims = self.pool.claims.entry(vm).or_default();
        if claims.keys().next_back().is_some_and(|highest| *highest > incarnation) {
            return Err("a higher claim lies beside its disk");
        }
        let claimed = *claims.entry(incarnation).or_insert(mine);
        // The same host may continue after a reboot: its earlier processes ended with that boot.
        if claimed.0 != mine.0 {
            return Err("somebody else has this claim");
        }
        Ok(())
    }

    /// The guest executes for the first time. A leased one may do so only before the lease deadline.
    fn start_guest(&mut self, site: usize, vm: VmId, attempt: AttemptId) -> bool {
        let local = self.local_ms(site);
        let (no_guard, memory) = (self.has_break(Break::NoGuard), self.store.next_id());
        let here = &mut self.sites[site];
        let is_ahead = here.guard.as_ref().is_some_and(|guard| guard.deadman.may_thaw(local));
        let Some(qemu) = here
            .qemus
            .get_mut(&vm)
            .filter(|qemu| qemu.attempt == attempt && qemu.is_alive())
        else {
            return false;
        };
        if (qemu.leased && !is_ahead && !no_guard) || qemu.stopped {
            return false;
        }
        if qemu.run == SimRunState::Prelaunch {
            (qemu.run, qemu.booted_ms, qemu.memory_version) = (SimRunState::Running, self.now_ms, memory);
            self.counts.starts += 1;
            self.pool.written.insert(vm);
            let incarnation = qemu.incarnation;
            let (vm_name, name) = (self.vm_name(vm), self.sites[site].name.clone());
            self.log_fact(|| format!("{vm_name} executes on {name} (incarnation {incarnation})"));
            self.check_disks_at_start(site, vm);
        }
        true
    }

    fn execute_operation(&mut self, site: usize, vm: VmId, ordered: &CommandRequest, is_refused: bool) {
        let now_ms = self.now_ms;
        let fails = self.draw_action_failure();
        let is_it = |qemu: &&mut SimQemu| qemu.attempt == ordered.attempt && qemu.is_alive();
        let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(is_it) else {
            return self.finish_operation(site, vm, Ok(()));
        };
        let failed = |reason: Reason, text| Err(reason.error(text));
        let ended = match ordered.command {
            _ if is_refused => failed(Reason::AgentUnresponsive, "the agent of its guest does not answer"),
            LifecycleCommand::Stop { .. } => failed(Reason::GuestDidNotPowerOff, "the guest did not power off in time"),
            _ if fails || qemu.monitor_is_silent => failed(Reason::QemuFailed, "QEMU does not answer"),
            ref order => {
                if matches!(order, LifecycleCommand::Reboot | LifecycleCommand::Reset) {
                    qemu.booted_ms = now_ms;
                }
                match self.pause_or_resume(site, vm, ordered.attempt, *order != LifecycleCommand::Pause) {
                    true => Ok(()),
                    false => failed(Reason::NotPossibleNow, "it is frozen"),
                }
            }
        };
        self.finish_operation(site, vm, ended);
    }

    /// The guest powers off, and then its process exits. A stopped process does so later.
    pub fn advance_guest_shutdown(&mut self, site: usize, vm: VmId, attempt: AttemptId) {
        let Some(qemu) = self.sites[site]
            .qemus
            .get_mut(&vm)
            .filter(|qemu| qemu.attempt == attempt)
        else {
            return;
        };
        let duration_ms = self.setup.delays.action;
        match qemu.run {
            SimRunState::Running if !qemu.stopped => {
                qemu.run = SimRunState::Shutdown;
                let (vm_name, name) = (self.vm_name(vm), self.sites[site].name.clone());
                self.log_fact(|| format!("{vm_name} powers off on {name}"));
                let duration_ms = 200 + self.rng.in_range(duration_ms);
                self.schedule_in(duration_ms, SimEvent::PowersOff { site, vm, attempt });
            }
            SimRunState::Shutdown if !qemu.stopped => {
                let is_asked = self.vm_entry_mut(site, vm).is_some_and(|entry| {
                    matches!(
                        entry.activity,
                        Some((MachineActivity::Command(_) | MachineActivity::StopForShutdown, _))
                    )
                });
                let how = if is_asked {
                    QemuExit::Stopped
                } else {
                    QemuExit::GuestPoweredOff
                };
                self.kill_qemu(site, vm, how);
                self.finish_operation(site, vm, Ok(()));
            }
            SimRunState::Gone(_) | SimRunState::Prelaunch => {}
            _ => return self.schedule_in(POWER_OFF_RETRY_INTERVAL_MS, SimEvent::PowersOff { site, vm, attempt }),
        }
        self.schedule_reconcile(site, 2);
    }
}

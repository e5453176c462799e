//! Actions on QEMUs, with the true state of locks, claims and signals.

use plasmavmc_core::code::Code;
use plasmavmc_core::reconcile::{Doing, LaunchFailure, LaunchFailureKind, Order, Ordered};
use plasmavmc_types::{AttemptId, Exit, Incarnation, PauseCause, VmId};

use crate::breaks::Break;
use crate::world::check::GUEST_STAYS_ON;
use crate::world::host::{Qemu, Run, Work};
use crate::world::replicas::StartApproval;
use crate::world::{Event, World};

const STOPPED_AGAIN_MS: u64 = 200;

/// Why an action failed.
pub type Failure = (LaunchFailureKind, String);

impl World {
    /// Whether an action on a QEMU fails, at random.
    pub fn fails(&mut self) -> bool {
        !self.healed && self.rng.percent(self.setup.delays.fail_percent)
    }

    /// An action on a machine ends, unless a later one has replaced it.
    pub fn work_done(&mut self, site: usize, life: u64, vm: VmId, number: u64) {
        if self.sites[site].server_of(life).is_none() {
            return;
        }
        let Some(entry) = self
            .entry(site, vm)
            .filter(|entry| entry.doing.is_some_and(|(_, it)| it == number))
        else {
            return;
        };
        let approval = entry.approval;
        if approval == StartApproval::Requested {
            let takes = self.rng.within(self.setup.delays.launch);
            return self.after(takes, Event::Work { site, life, vm, number });
        }
        let Some(work) = entry.work.take() else { return };
        if let Work::Order { ordered, is_refused } = &work {
            return self.carry_order(site, vm, ordered, *is_refused);
        }
        entry.doing = None;
        if let Work::Disks { attempt, volumes } = &work {
            entry.volumes = Some((*attempt, volumes.clone()));
        }
        let fails = self.fails();
        match &work {
            Work::Launch { attempt, .. } => {
                let done = match fails {
                    _ if approval == StartApproval::Refused => {
                        Err((LaunchFailureKind::Waits, "its replicas are not ready".to_owned()))
                    }
                    true => Err(self.mishap(site, vm, &work)),
                    false => self.do_work(site, vm, &work),
                };
                self.launched(site, vm, *attempt, done);
            }
            Work::Send(migration) => self.end_sending(site, vm, migration),
            _ if fails || self.do_work(site, vm, &work).is_err() => self.rest(site, vm),
            _ => {}
        }
        self.look_soon(site, 1);
    }

    /// Makes a launch fail in a random way, possibly with leftovers.
    fn mishap(&mut self, site: usize, vm: VmId, work: &Work) -> Failure {
        if self.rng.percent(30) {
            drop(self.do_work(site, vm, work));
        }
        let kinds = [
            LaunchFailureKind::Waits,
            LaunchFailureKind::Broke,
            LaunchFailureKind::Refused,
        ];
        let kind = *self.rng.pick(&kinds).unwrap_or(&LaunchFailureKind::Broke);
        (kind, "something went wrong".to_owned())
    }

    /// Executes the action, even if the server that started it is gone.
    pub fn do_work(&mut self, site: usize, vm: VmId, work: &Work) -> Result<(), Failure> {
        let is_done = match work {
            Work::Launch { .. } => return self.spawn_qemu(site, vm, work),
            Work::Cont { attempt } => self.cont(site, vm, *attempt),
            Work::GoOn { attempt } => self.go_on(site, vm, *attempt),
            Work::Send(migration) => {
                self.end_sending(site, vm, migration);
                true
            }
            Work::Hold { attempt, goes_on } => self.hold(site, vm, *attempt, *goes_on),
            Work::Kill { attempt } => {
                if self.sites[site].living(vm).is_some_and(|qemu| qemu.attempt == *attempt)
                    || self.breaks(Break::ClaimWithoutAttempt)
                {
                    self.kill_qemu(site, vm, Exit::Killed);
                }
                true
            }
            Work::Disks { .. } | Work::Order { .. } | Work::Leave | Work::Clear => true,
        };
        match is_done {
            true => Ok(()),
            false => Err((LaunchFailureKind::Waits, "it cannot be done now".to_owned())),
        }
    }

    fn launched(&mut self, site: usize, vm: VmId, attempt: AttemptId, done: Result<(), Failure>) {
        let leased = self.sites[site].living(vm).map(|qemu| qemu.leased);
        if let Err((_, text)) = &done {
            let (vm_name, name) = (self.vm_name(vm), self.sites[site].name.clone());
            self.fact(|| format!("{vm_name} not started on {name}: {text}"));
        }
        let Some(entry) = self.entry(site, vm) else { return };
        match done {
            Ok(()) => {
                entry.has_machine = Some(attempt);
                (entry.knows_leased, entry.lease_unsure) = (leased == Some(true), false);
            }
            Err((kind, text)) => {
                entry.launch_failed = Some(LaunchFailure { attempt, kind, text });
                entry.left_alone = leased.is_some();
            }
        }
    }

    /// Pauses or continues the guest.
    fn hold(&mut self, site: usize, vm: VmId, attempt: AttemptId, goes_on: bool) -> bool {
        // The daemon refuses a pause that the keeper would undo.
        let is_stalled = self.sites[site]
            .living(vm)
            .is_some_and(|qemu| qemu.run == Run::Paused(PauseCause::IoError));
        if !goes_on && is_stalled && self.has_io_error(site, vm) {
            return false;
        }
        let is_it = |qemu: &&mut Qemu| qemu.attempt == attempt && !qemu.stopped && !qemu.monitor_is_silent;
        let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(is_it) else {
            return false;
        };
        match qemu.run {
            Run::Running if !goes_on => qemu.run = Run::Paused(PauseCause::Asked),
            Run::Paused(_) if goes_on && !qemu.freeze_mark => qemu.run = Run::Running,
            Run::Sent | Run::Incoming { .. } if goes_on => return self.go_on(site, vm, attempt),
            _ => {}
        }
        true
    }

    /// Starts a process with a paused guest, unless another process holds a resource that it needs.
    fn spawn_qemu(&mut self, site: usize, vm: VmId, work: &Work) -> Result<(), Failure> {
        let Work::Launch {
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
        let waits = |text: &str| Err((LaunchFailureKind::Waits, text.to_owned()));
        if here.guard.is_none() {
            return waits("the guard is not there");
        }
        if here.guard_held_ms > self.now_ms {
            return waits("the guard does not answer");
        }
        if self.broken.contains(&(site, vm)) {
            return Err((LaunchFailureKind::Broke, "broken: QEMU ended with code 1".to_owned()));
        }
        if here.living(vm).is_some() {
            return waits("a QEMU of it has the directory");
        }
        if *shared && !receives {
            if let Err(text) = self.claim_beside(site, vm, *incarnation) {
                return waits(text);
            }
            if self.is_locked(vm) {
                return waits("somebody else has the lock of its disk");
            }
        }
        if !self.open_disks(site, vm, *attempt, *receives) {
            return Err((LaunchFailureKind::Refused, "its disks are missing".to_owned()));
        }
        self.pids += 1;
        let qemu = Qemu {
            attempt: *attempt,
            incarnation: *incarnation,
            leased: *leased,
            lease_order: 0,
            run: if *receives {
                Run::Incoming { has_memory: false }
            } else {
                Run::Prelaunch
            },
            memory: 0,
            stopped: false,
            freeze_mark: false,
            shared: *shared,
            pid: self.pids,
            booted_ms: self.now_ms,
            agent_is_silent: false,
            monitor_is_silent: false,
        };
        let here = &mut self.sites[site];
        here.qemus.insert(vm, qemu);
        if let Some(guard) = &mut here.guard {
            guard.leased.remove(&vm);
            if *leased {
                guard.leased.insert(vm);
            }
        }
        self.guard_wakes(site);
        Ok(())
    }

    /// Whether a process holds the lock of the VM's disk, or a dead host still does.
    pub(super) fn is_locked(&self, vm: VmId) -> bool {
        let expires = self.pool.held_until.get(&vm).copied().unwrap_or(0);
        expires > self.now_ms
            || self
                .sites
                .iter()
                .any(|site| site.living(vm).is_some_and(Qemu::has_lock))
    }

    /// `<vm>.claims/<incarnation>`: created exclusively, never overwritten; the highest one wins.
    pub(super) fn claim_beside(&mut self, site: usize, vm: VmId, incarnation: Incarnation) -> Result<(), &'static str> {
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
    fn cont(&mut self, site: usize, vm: VmId, attempt: AttemptId) -> bool {
        let local = self.local_ms(site);
        let (no_guard, memory) = (self.breaks(Break::NoGuard), self.store.number());
        let here = &mut self.sites[site];
        let is_ahead = here.guard.as_ref().is_some_and(|guard| guard.deadman.may_thaw(local));
        let Some(qemu) = here
            .qemus
            .get_mut(&vm)
            .filter(|qemu| qemu.attempt == attempt && qemu.lives())
        else {
            return false;
        };
        if (qemu.leased && !is_ahead && !no_guard) || qemu.stopped {
            return false;
        }
        if qemu.run == Run::Prelaunch {
            (qemu.run, qemu.booted_ms, qemu.memory) = (Run::Running, self.now_ms, memory);
            self.counts.starts += 1;
            self.pool.written.insert(vm);
            let incarnation = qemu.incarnation;
            let (vm_name, name) = (self.vm_name(vm), self.sites[site].name.clone());
            self.fact(|| format!("{vm_name} executes on {name} (incarnation {incarnation})"));
            self.check_disks_at_start(site, vm);
        }
        true
    }

    fn carry_order(&mut self, site: usize, vm: VmId, ordered: &Ordered, is_refused: bool) {
        let now_ms = self.now_ms;
        let fails = self.fails();
        let is_it = |qemu: &&mut Qemu| qemu.attempt == ordered.attempt && qemu.lives();
        let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(is_it) else {
            return self.order_ended(site, vm, Ok(()));
        };
        let failed = |code: Code, reason, text| Err(code.error(reason, text));
        let ended = match ordered.order {
            _ if is_refused => failed(
                Code::FailedPrecondition,
                "AGENT_SILENT",
                "the agent of its guest does not answer",
            ),
            Order::Stop { .. } => failed(
                Code::DeadlineExceeded,
                GUEST_STAYS_ON,
                "the guest did not power off in time",
            ),
            _ if fails || qemu.monitor_is_silent => failed(Code::Internal, "QEMU_FAILED", "QEMU does not answer"),
            ref order => {
                if matches!(order, Order::Reboot | Order::Reset) {
                    qemu.booted_ms = now_ms;
                }
                match self.hold(site, vm, ordered.attempt, *order != Order::Pause) {
                    true => Ok(()),
                    false => failed(Code::FailedPrecondition, "NOT_POSSIBLE_NOW", "it is frozen"),
                }
            }
        };
        self.order_ended(site, vm, ended);
    }

    /// The guest powers off, and then its process exits. A stopped process does so later.
    pub fn powers_off(&mut self, site: usize, vm: VmId, attempt: AttemptId) {
        let Some(qemu) = self.sites[site]
            .qemus
            .get_mut(&vm)
            .filter(|qemu| qemu.attempt == attempt)
        else {
            return;
        };
        let takes = self.setup.delays.act;
        match qemu.run {
            Run::Running if !qemu.stopped => {
                qemu.run = Run::Shutdown;
                let (vm_name, name) = (self.vm_name(vm), self.sites[site].name.clone());
                self.fact(|| format!("{vm_name} powers off on {name}"));
                let takes = 200 + self.rng.within(takes);
                self.after(takes, Event::PowersOff { site, vm, attempt });
            }
            Run::Shutdown if !qemu.stopped => {
                let is_asked = self
                    .entry(site, vm)
                    .is_some_and(|entry| matches!(entry.doing, Some((Doing::Order(_) | Doing::Leave, _))));
                let how = if is_asked { Exit::Stopped } else { Exit::GuestPoweredOff };
                self.kill_qemu(site, vm, how);
                self.order_ended(site, vm, Ok(()));
            }
            Run::Gone(_) | Run::Prelaunch => {}
            _ => return self.after(STOPPED_AGAIN_MS, Event::PowersOff { site, vm, attempt }),
        }
        self.look_soon(site, 2);
    }
}

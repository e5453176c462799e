//! Executes decisions and handles their results.

use std::collections::BTreeSet;

use plasmavmc_core::reconcile::{
    AgentCheck, CommandOutcome, CommandRequest, HostAction, HostSnapshot, HostWrite, KillReason, LeaseActivity,
    LifecycleCommand, MachineActivity, WriteKind,
};
use plasmavmc_core::replicas::record;
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_types::{AgentPolicy, AttemptId, VmId};

use crate::breaks::Break;
use crate::store::{MIGRATION_COMMIT_LABEL, ReadPurpose, ReplyTo, SimTxn, TxnAuthor, TxnOutcome};
use crate::world::fences::CephStage;
use crate::world::host::{SimHost, SimRunState, VmWork};
use crate::world::replicas::StartApproval;
use crate::world::{SimEvent, World};

const WRITE_TIMEOUT_MS: u64 = 3000;
const THAW_TIMEOUT_MS: u64 = 2000;
const MAX_OPERATION_MS: u64 = 30_000;

impl World {
    pub fn execute_host_action(&mut self, site: usize, run: u64, action: HostAction, snapshot: &HostSnapshot) {
        let name = self.sites[site].name.clone();
        if !matches!(action, HostAction::Retry { .. } | HostAction::Write(_)) {
            let vm_name = self.vm_name(action.vm());
            self.log_detail(|| format!("{name}: {vm_name}: {}", describe_action(&action)));
        }
        match action {
            HostAction::Write(write) => self.propose_write(site, run, *write),
            HostAction::Launch {
                vm,
                incarnation,
                attempt,
                leased,
                ..
            } => {
                self.check_launch(site, vm, attempt);
                let work = VmWork::Launch {
                    attempt,
                    incarnation,
                    leased,
                    shared: self.has_shared_file(vm),
                    receives: false,
                };
                self.begin_launch_vm(site, run, vm, work);
                self.request_start_approval(site, vm, snapshot);
            }
            HostAction::CreateDisks { vm, attempt, .. } => self.create_disks(site, run, (vm, attempt), snapshot),
            HostAction::RemoveDisks { vm, attempt } => self.remove_disks(site, run, (vm, attempt)),
            HostAction::Cont { vm, attempt } => {
                let duration_ms = self.rng.in_range(self.setup.delays.action);
                let work = (MachineActivity::Cont, VmWork::Cont { attempt });
                self.begin_vm_work(site, run, vm, work, duration_ms);
            }
            HostAction::Kill { vm, attempt, why } => self.begin_kill_vm(site, run, (vm, attempt), &why),
            HostAction::ReceiveMigration { vm, leased, .. } => self.begin_receive(site, run, (vm, leased), snapshot),
            HostAction::SendMigration { vm, .. } => self.begin_send(site, run, vm, snapshot),
            HostAction::ResumeOnDestination { .. } | HostAction::ResumeOnSource { .. } => {
                self.begin_switchover(site, run, &action)
            }
            // In this model VMs keep their devices.
            HostAction::ChangeDevice { .. } => {}
            HostAction::AbortLaunch { vm } => self.abort_launch(site, vm),
            HostAction::Pause { vm, attempt } => self.begin_pause_or_resume(site, run, (vm, attempt), false),
            HostAction::Resume { vm, attempt } => {
                self.check_resume(vm, attempt);
                self.begin_pause_or_resume(site, run, (vm, attempt), true);
            }
            HostAction::Freeze { vm, .. } => self.begin_freeze_vm(site, run, vm),
            HostAction::Thaw {
                vm,
                attempt,
                incarnation,
                epoch,
            } => self.begin_thaw_vm(site, run, vm, (incarnation, epoch, attempt)),
            HostAction::SetLease { vm, attempt, leased } => {
                self.set_lease(site, run, (vm, attempt), leased.is_some());
            }
            HostAction::Command(ordered) => self.begin_operation(site, run, *ordered, snapshot),
            HostAction::StopForShutdown { vm, attempt, until_ms } => {
                self.shut_down_for_departure(site, run, (vm, attempt), until_ms)
            }
            HostAction::CleanUp { vm, attempt } => self.clear_machine(site, vm, attempt),
            HostAction::Retry { at_ms, .. } => {
                let left = at_ms.saturating_sub(self.wall_ms(site));
                if left < 200 {
                    self.schedule_reconcile(site, left.max(1));
                }
            }
        }
    }

    fn begin_kill_vm(&mut self, site: usize, run: u64, (vm, attempt): (VmId, AttemptId), why: &KillReason) {
        if matches!(why, KillReason::Superseded { .. } | KillReason::Deleted) {
            self.check_kill(site, vm, "superseded or deleted");
        }
        let duration_ms = self.rng.in_range(self.setup.delays.action);
        self.begin_vm_work(
            site,
            run,
            vm,
            (MachineActivity::Kill, VmWork::Kill { attempt }),
            duration_ms,
        );
    }

    fn begin_pause_or_resume(&mut self, site: usize, run: u64, (vm, attempt): (VmId, AttemptId), resume: bool) {
        let duration_ms = self.rng.in_range(self.setup.delays.action);
        self.begin_vm_work(
            site,
            run,
            vm,
            (MachineActivity::DiskSpace, VmWork::PauseOrResume { attempt, resume }),
            duration_ms,
        );
    }

    fn clear_machine(&mut self, site: usize, vm: VmId, attempt: AttemptId) {
        if self.sites[site]
            .live_qemu(vm)
            .is_some_and(|qemu| qemu.attempt == attempt)
        {
            let name = self.vm_name(vm);
            self.report_violation("the owner's word", format!("{name} goes out of mind while it lives"));
        }
        if let Some(entry) = self.vm_entry_mut(site, vm) {
            entry.machine_attempt = None;
        }
        let qemus = &mut self.sites[site].qemus;
        let is_over = |qemu: &crate::world::host::SimQemu| qemu.attempt == attempt && !qemu.is_alive();
        if qemus.get(&vm).is_some_and(is_over) {
            qemus.remove(&vm);
        }
        self.schedule_reconcile(site, 1);
    }

    pub(super) fn begin_launch_vm(&mut self, site: usize, run: u64, vm: VmId, work: VmWork) {
        if let Some(entry) = self.vm_entry_mut(site, vm) {
            entry.claimed = None;
            entry.launch_failed = None;
        }
        let duration_ms = self.rng.in_range(self.setup.delays.launch);
        self.begin_vm_work(site, run, vm, (MachineActivity::Launch, work), duration_ms);
    }

    /// The launch fails without a crash, as a refused one does. One that waits for its keeper has no QEMU to kill yet.
    fn abort_launch(&mut self, site: usize, vm: VmId) {
        let has_guard = self.sites[site].guard.is_some();
        if let Some(entry) = self.vm_entry_mut(site, vm)
            && has_guard
            && entry.approval == StartApproval::Granted
            && matches!(entry.work, Some(VmWork::Launch { receives: false, .. }))
        {
            entry.approval = StartApproval::Refused;
        }
    }

    fn request_start_approval(&mut self, site: usize, vm: VmId, snapshot: &HostSnapshot) {
        let has_keeper = snapshot
            .vms
            .get(&vm)
            .is_some_and(|vm| record::needs_keeper(&vm.stored, snapshot.host));
        let applied = self.sites[site].server.as_ref().map_or(0, |server| server.applied);
        let is_blocked = plasmavmc_core::snapshots::start_blocker(&self.store.commit_at(applied).view, vm).is_some()
            && !self.has_break(Break::StartBeforeRename);
        if let Some(entry) = self.vm_entry_mut(site, vm).filter(|_| is_blocked) {
            entry.approval = StartApproval::Refused;
        } else if let Some(entry) = self.vm_entry_mut(site, vm).filter(|_| has_keeper) {
            entry.approval = StartApproval::Requested;
            self.schedule_reconcile(site, 1);
        }
    }

    fn create_disks(&mut self, site: usize, run: u64, (vm, attempt): (VmId, AttemptId), snapshot: &HostSnapshot) {
        if self.pool.written.contains(&vm) {
            let name = self.vm_name(vm);
            self.report_violation("a disk made anew", format!("{name} has data on its disks"));
        }
        if self.has_local_disks(vm) {
            self.sites[site].storage.create_disks(vm);
        }
        let record = snapshot.vms.get(&vm).and_then(|vm| vm.stored.record.as_ref());
        let volumes = record
            .map(|record| record.value.spec().own_volumes())
            .unwrap_or_default();
        let duration_ms = self.rng.in_range(self.setup.delays.action);
        let work = VmWork::Disks { attempt, volumes };
        self.begin_vm_work(site, run, vm, (MachineActivity::CreateDisks, work), duration_ms);
    }

    fn remove_disks(&mut self, site: usize, run: u64, (vm, attempt): (VmId, AttemptId)) {
        // Only the storage stops a guest whose guard hangs.
        let hangs = |other: &SimHost| other.index != site && other.guard_blocked_until_ms > self.now_ms;
        if self.sites.iter().any(|other| other.is_executing(vm) && !hangs(other)) {
            let name = self.vm_name(vm);
            self.report_violation("disks removed", format!("{name} still executes"));
        }
        let duration_ms = self.rng.in_range(self.setup.delays.action);
        let volumes = BTreeSet::new();
        let work = VmWork::Disks { attempt, volumes };
        self.begin_vm_work(site, run, vm, (MachineActivity::RemoveDisks, work), duration_ms);
    }

    pub fn vm_entry_mut(&mut self, site: usize, vm: VmId) -> Option<&mut crate::world::host::SimVmEntry> {
        self.sites[site].server.as_mut()?.entries.get_mut(&vm)
    }

    pub(super) fn begin_vm_work(
        &mut self,
        site: usize,
        run: u64,
        vm: VmId,
        (doing, work): (MachineActivity, VmWork),
        duration_ms: u64,
    ) {
        let number = self.store.next_id();
        if let Some(entry) = self.vm_entry_mut(site, vm) {
            entry.activity = Some((doing, number));
            entry.work = Some(work);
            entry.approval = StartApproval::Granted;
            entry.ceph_stage = CephStage::New;
        }
        self.schedule_in(duration_ms, SimEvent::WorkDone { site, run, vm, number });
    }

    fn propose_write(&mut self, site: usize, run: u64, write: HostWrite) {
        let HostWrite { vm, kind, mut change } = write;
        self.check_transaction(&change);
        let (number, fresh) = (self.store.next_id(), self.next_attempt_id());
        let Some(entry) = self.vm_entry_mut(site, vm) else {
            return;
        };
        entry.writing = Some(number);
        entry.compared_status_revision = change.expects.get(&Key::Status(vm)).copied().unwrap_or_default();
        let what = match kind {
            WriteKind::Claim(attempt) => {
                entry.claimed = Some(attempt);
                entry.new_attempt = fresh;
                "claim"
            }
            WriteKind::ClaimCommand(operation) => {
                entry.accepted_operation = Some(operation);
                entry.outcome = None;
                "take order"
            }
            WriteKind::FinishCommand(_) | WriteKind::FailCommand(_) => "end order",
            WriteKind::RestoreDesiredPower => "settle",
            WriteKind::Report => "report",
            WriteKind::Migration => "migration",
            WriteKind::CommitMigration => MIGRATION_COMMIT_LABEL,
        };
        if what == MIGRATION_COMMIT_LABEL && self.has_break(Break::CommitWithoutRecord) {
            change
                .expects
                .retain(|key, _| !matches!(key, Key::Migration(_) | Key::Operation(_)));
            change.puts.retain(|put| !matches!(put, Entry::Operation(..)));
        }
        if what == "claim" {
            let (no_session, no_status) = (
                self.has_break(Break::ClaimWithoutSession),
                self.has_break(Break::ClaimWithoutStatus),
            );
            change.expects.retain(|part, _| match part {
                Key::Session(_) => !no_session,
                Key::Status(_) => !no_status,
                _ => true,
            });
            for put in change
                .puts
                .iter_mut()
                .filter(|_| self.has_break(Break::VolumesForgotten))
            {
                if let Entry::Status(_, status) = put
                    && let Ok(without) = status.edit(|fields| fields.volumes.clear())
                {
                    *status = without;
                }
            }
        }
        if what == "end order" && self.has_break(Break::PauseForgotten) {
            change.puts.retain(|put| !matches!(put, Entry::Status(..)));
        }
        let (name, vm_name) = (self.sites[site].name.clone(), self.vm_name(vm));
        self.log_detail(|| format!("{name}: {vm_name}: writes {what}"));
        let ends_lease = change
            .puts
            .iter()
            .any(|put| matches!(put, Entry::Status(_, status) if !status.leased));
        let txn = SimTxn::new(change, TxnAuthor::Agent(site), what);
        // The break: the guard releases the VM without waiting until this is stored, so the write may get lost.
        if !(self.has_break(Break::LeaseWithdrawn) && ends_lease && self.rng.percent_chance(70)) {
            self.propose_txn(site, txn, ReplyTo::Write { run, vm, number });
        }
        self.schedule_in(WRITE_TIMEOUT_MS, SimEvent::WriteTimeout { site, run, vm, number });
    }

    pub fn on_write_result(&mut self, site: usize, run: u64, (vm, number): (VmId, u64), outcome: TxnOutcome) {
        if self.sites[site].server_for_run(run).is_none() {
            return;
        }
        let Some(entry) = self
            .vm_entry_mut(site, vm)
            .filter(|entry| entry.writing == Some(number))
        else {
            return;
        };
        entry.writing = None;
        match outcome {
            TxnOutcome::Done(revision) => {
                entry.seen_revision = entry.seen_revision.max(revision);
                entry.failures = 0;
            }
            TxnOutcome::Raced => self.back_off_vm(site, vm),
            TxnOutcome::Unknown => {
                // The write may still arrive. It must not meet a running launch that is based on an older state.
                entry.claimed = None;
                entry.unsettled_status = entry.unsettled_status.max(entry.compared_status_revision);
                self.back_off_vm(site, vm);
                let sent = self.sites[site]
                    .live_qemu(vm)
                    .filter(|qemu| qemu.run == SimRunState::PostMigrate)
                    .copied();
                if let Some(sent) = sent.filter(|_| self.has_break(Break::SourceGoesOnEarly)) {
                    self.resume_after_migration(site, vm, sent.attempt);
                }
            }
        }
        self.schedule_reconcile(site, 1);
    }

    /// The attempt failed: it is retried after a growing pause.
    pub fn back_off_vm(&mut self, site: usize, vm: VmId) {
        let now_ms = self.now_ms;
        let Some(entry) = self.vm_entry_mut(site, vm) else {
            return;
        };
        let pause = (50u64 << entry.failures.min(10)).min(5000);
        entry.failures = entry.failures.saturating_add(1);
        entry.backoff_until_ms = now_ms + pause;
    }

    fn begin_operation(&mut self, site: usize, run: u64, ordered: CommandRequest, snapshot: &HostSnapshot) {
        let vm = ordered.vm;
        let asks_agent = match &ordered.command {
            LifecycleCommand::Stop { agent_check, .. } => *agent_check == AgentCheck::Pending,
            order => *order == LifecycleCommand::Reboot,
        };
        let is_refused = asks_agent && self.lacks_guest_agent(site, vm, snapshot);
        let number = self.store.next_id();
        let left = ordered
            .deadline_ms
            .saturating_sub(self.wall_ms(site))
            .min(MAX_OPERATION_MS);
        let doing = MachineActivity::Command(ordered.operation);
        let passed = match &ordered.command {
            LifecycleCommand::Stop { passed, .. } => passed.clone(),
            _ => None,
        };
        let is_stop = matches!(ordered.command, LifecycleCommand::Stop { .. }) && !is_refused;
        let attempt = ordered.attempt;
        let duration_ms = self.rng.in_range(self.setup.delays.action);
        if let Some(entry) = self.vm_entry_mut(site, vm) {
            entry.accepted_operation = None;
            entry.activity = Some((doing, number));
            let ordered = Box::new(ordered);
            entry.work = Some(VmWork::Operation { ordered, is_refused });
        }
        if !is_stop {
            return self.schedule_in(duration_ms, SimEvent::WorkDone { site, run, vm, number });
        }
        self.schedule_in(left, SimEvent::WorkDone { site, run, vm, number });
        match passed {
            Some(change) => {
                self.check_transaction(&change);
                let txn = SimTxn::new(*change, TxnAuthor::Agent(site), "gate");
                self.propose_txn(site, txn, ReplyTo::StopGate { run, vm, number });
            }
            None => self.request_power_off(site, vm, attempt, duration_ms),
        }
    }

    fn shut_down_for_departure(&mut self, site: usize, run: u64, (vm, attempt): (VmId, AttemptId), until_ms: u64) {
        let left = until_ms.saturating_sub(self.wall_ms(site)).min(MAX_OPERATION_MS);
        let duration_ms = 500 + self.rng.in_range(self.setup.delays.action);
        self.begin_vm_work(
            site,
            run,
            vm,
            (MachineActivity::StopForShutdown, VmWork::DepartureShutdown),
            left,
        );
        self.request_power_off(site, vm, attempt, duration_ms);
    }

    /// Whether the guest needs an agent that does not answer now, so that it must not be asked for anything.
    fn lacks_guest_agent(&self, site: usize, vm: VmId, snapshot: &HostSnapshot) -> bool {
        let record = snapshot.vms.get(&vm).and_then(|vm| vm.stored.record.as_ref());
        let is_needed = record.is_some_and(|record| record.value.spec().agent == AgentPolicy::Required);
        let qemu = self.sites[site].live_qemu(vm);
        is_needed && !qemu.is_some_and(|qemu| qemu.is_agent_responding(self.now_ms))
    }

    /// Some guests ignore the request.
    fn request_power_off(&mut self, site: usize, vm: VmId, attempt: AttemptId, duration_ms: u64) {
        if !self.draw_action_failure() {
            self.schedule_in(duration_ms, SimEvent::PowersOff { site, vm, attempt });
        }
    }

    /// The check before a stop has ended: it passed, or another change came first.
    pub fn on_stop_check_result(&mut self, site: usize, run: u64, (vm, number): (VmId, u64), outcome: TxnOutcome) {
        if self.sites[site].server_for_run(run).is_none() {
            return;
        }
        let duration_ms = 500 + self.rng.in_range(self.setup.delays.action);
        let Some(entry) = self
            .vm_entry_mut(site, vm)
            .filter(|entry| entry.activity.is_some_and(|(_, it)| it == number))
        else {
            return;
        };
        let attempt = match (&entry.work, outcome) {
            (Some(VmWork::Operation { ordered, .. }), TxnOutcome::Done(_)) => ordered.attempt,
            _ => {
                entry.activity = None;
                entry.work = None;
                return self.back_off_vm(site, vm);
            }
        };
        self.request_power_off(site, vm, attempt, duration_ms);
    }

    /// Records the result of an operation.
    pub fn finish_operation(&mut self, site: usize, vm: VmId, result: Result<(), plasmavmc_types::OperationError>) {
        let Some(entry) = self.vm_entry_mut(site, vm) else {
            return;
        };
        if let Some((MachineActivity::Command(operation), _)) = entry.activity {
            entry.outcome = Some(CommandOutcome { operation, result });
            entry.activity = None;
            entry.work = None;
        } else if matches!(entry.activity, Some((MachineActivity::StopForShutdown, _))) {
            entry.activity = None;
            entry.work = None;
        }
        self.schedule_reconcile(site, 1);
    }

    fn begin_freeze_vm(&mut self, site: usize, run: u64, vm: VmId) {
        let number = self.store.next_id();
        if let Some(entry) = self.vm_entry_mut(site, vm) {
            entry.lease_action = Some((LeaseActivity::Freezing, number));
        }
        let duration_ms = self.rng.in_range(self.setup.delays.action);
        self.schedule_in(duration_ms, SimEvent::Frozen { site, vm, run, number });
    }

    fn begin_thaw_vm(
        &mut self,
        site: usize,
        run: u64,
        vm: VmId,
        what: (
            plasmavmc_types::Incarnation,
            plasmavmc_types::Epoch,
            plasmavmc_types::AttemptId,
        ),
    ) {
        let number = self.store.next_id();
        let Some(entry) = self.vm_entry_mut(site, vm) else {
            return;
        };
        entry.lease_action = Some((LeaseActivity::Thawing, number));
        entry.thawing = Some(what);
        self.schedule_in(THAW_TIMEOUT_MS, SimEvent::ThawTimeout { site, run, vm, number });
        if self.has_break(Break::ThawWithoutRead) {
            return self.send_thaw_request(site, run, vm, number);
        }
        let server = self.sites[site].server.as_ref();
        let before = server.map_or(0, |server| server.contact.previous_session_index);
        if self.has_break(Break::ThawReadBeforeReopen) && before > 0 {
            return self.on_thaw_read(site, run, (vm, number), before);
        }
        self.send_linearizable_read(site, run, ReadPurpose::Thaw { vm, number });
    }
}

fn describe_action(action: &HostAction) -> String {
    match action {
        HostAction::Launch { incarnation, .. } => format!("launch incarnation {incarnation}"),
        HostAction::CreateDisks { .. } => "make disks".to_owned(),
        HostAction::ChangeDevice { change, .. } => format!("{change:?}"),
        HostAction::RemoveDisks { .. } => "remove disks".to_owned(),
        HostAction::Cont { .. } => "cont".to_owned(),
        HostAction::ReceiveMigration { .. } => "receive".to_owned(),
        HostAction::SendMigration { .. } => "send".to_owned(),
        HostAction::ResumeOnDestination { .. } => "arrive".to_owned(),
        HostAction::ResumeOnSource { .. } => "stay".to_owned(),
        HostAction::Pause { .. } => "pause".to_owned(),
        HostAction::Resume { .. } => "resume".to_owned(),
        HostAction::Freeze { .. } => "freeze".to_owned(),
        HostAction::Thaw { .. } => "thaw".to_owned(),
        HostAction::SetLease { leased, .. } => format!("set lease: {leased:?}"),
        HostAction::Kill { why, .. } => format!("kill: {why:?}"),
        HostAction::Command(ordered) => format!("order {:?}", ordered.operation),
        HostAction::StopForShutdown { .. } => "leave".to_owned(),
        HostAction::AbortLaunch { .. } => "abort launch".to_owned(),
        HostAction::CleanUp { .. } => "clear".to_owned(),
        HostAction::Write(_) | HostAction::Retry { .. } => String::new(),
    }
}

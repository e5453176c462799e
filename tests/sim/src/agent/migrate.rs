//! The two QEMUs of a live migration, as they were measured: the source may finish although its server reports a
//! failure, and the destination may have all memory although the source resumes.

use plasmavmc_core::reconcile::{HostAction, HostSnapshot, MachineActivity, MemoryTransferState};
use plasmavmc_types::{AttemptId, Incarnation, Migration, QemuExit, VmId};

use crate::breaks::Break;
use crate::world::World;
use crate::world::host::{SimQemu, SimRunState, VmWork};

const TRANSFER_DURATION_MS: (u64, u64) = (20, 2500);

impl World {
    pub(super) fn begin_receive(
        &mut self,
        site: usize,
        run: u64,
        (vm, leased): (VmId, Option<Incarnation>),
        snapshot: &HostSnapshot,
    ) {
        let Some(migration) = stored_migration(snapshot, vm) else {
            return;
        };
        let work = VmWork::Launch {
            attempt: migration.to.attempt,
            incarnation: migration.to.placement.incarnation,
            leased: leased.is_some(),
            shared: self.has_shared_file(vm),
            receives: true,
        };
        if let Some(entry) = self.vm_entry_mut(site, vm) {
            entry.receives = Some(migration.to.attempt);
        }
        self.begin_launch_vm(site, run, vm, work);
    }

    pub(super) fn begin_send(&mut self, site: usize, run: u64, vm: VmId, snapshot: &HostSnapshot) {
        let Some(migration) = stored_migration(snapshot, vm) else {
            return;
        };
        let duration_ms = self.rng.in_range(TRANSFER_DURATION_MS);
        self.begin_vm_work(
            site,
            run,
            vm,
            (MachineActivity::SendMigration, VmWork::Send(migration)),
            duration_ms,
        );
    }

    pub(super) fn begin_switchover(&mut self, site: usize, run: u64, action: &HostAction) {
        let (HostAction::ResumeOnDestination {
            vm,
            attempt,
            stays_paused,
        }
        | HostAction::ResumeOnSource {
            vm,
            attempt,
            stays_paused,
        }) = *action
        else {
            return;
        };
        let is_destination = matches!(action, HostAction::ResumeOnDestination { .. });
        if let Some(entry) = self.vm_entry_mut(site, vm).filter(|_| is_destination) {
            entry.lease_unsure = entry.believed_leased;
        }
        let duration_ms = self.rng.in_range(self.setup.delays.action);
        self.begin_vm_work(
            site,
            run,
            vm,
            (
                MachineActivity::Cont,
                VmWork::ResumeAfterMigration {
                    attempt,
                    stays_paused: stays_paused && !self.has_break(Break::MoveResumes),
                },
            ),
            duration_ms,
        );
    }

    /// Finishes the transfer, and notifies the source's server if it still runs.
    pub(super) fn finish_send(&mut self, site: usize, vm: VmId, migration: &Migration) {
        let is_sent = self.transfer_memory(site, vm, migration) || self.has_break(Break::MoveEmpty);
        let sending = match is_sent && !self.draw_action_failure() {
            true => MemoryTransferState::Sent,
            false => MemoryTransferState::Failed("QEMU could not send its memory".to_owned()),
        };
        if let Some(entry) = self.vm_entry_mut(site, vm) {
            entry.sending = Some((migration.operation, sending));
        }
    }

    /// Returns whether the source has finished.
    fn transfer_memory(&mut self, site: usize, vm: VmId, migration: &Migration) -> bool {
        let is_ready = |qemu: &SimQemu, attempt| qemu.attempt == attempt && !qemu.stopped;
        let waits = SimRunState::Incoming { has_memory: false };
        let is_receiver = |qemu: &SimQemu| is_ready(qemu, migration.to.attempt) && qemu.run == waits;
        let mut sites = self.sites.iter();
        let to = sites.position(|to| to.is_up() && to.live_qemu(vm).is_some_and(is_receiver));
        let Some(to) = to.filter(|to| self.is_link_up(site, *to)) else {
            return false;
        };
        let source = self.sites[site].live_qemu(vm).copied();
        let source = source.filter(|it| is_ready(it, migration.from.attempt));
        let Some(source) = source.filter(|it| {
            matches!(it.run, SimRunState::Running | SimRunState::Paused(_)) && self.flush_for_migration(site, vm)
        }) else {
            self.kill_qemu(to, vm, QemuExit::Code(1));
            return false;
        };
        if let Some(receiver) = self.sites[to].qemus.get_mut(&vm) {
            receiver.run = SimRunState::Incoming { has_memory: true };
            (receiver.memory_version, receiver.booted_ms) = (source.memory_version, source.booted_ms);
        }
        self.checker
            .migrated_from
            .insert(migration.to.attempt, migration.from.attempt);
        // The answer of the destination may get lost.
        let is_sent = self.is_link_up(to, site) && !self.draw_action_failure();
        let later = self.store.next_id();
        if let Some(source) = self.sites[site].qemus.get_mut(&vm) {
            match is_sent {
                true => source.run = SimRunState::PostMigrate,
                false => source.memory_version = later,
            }
        }
        let (vm_name, name) = (self.vm_name(vm), self.sites[to].name.clone());
        self.log_fact(|| format!("the memory of {vm_name} is on {name}"));
        if is_sent && self.has_break(Break::DestinationGoesOnEarly) {
            self.resume_after_migration(to, vm, migration.to.attempt);
        }
        is_sent
    }

    pub(super) fn finish_switchover(&mut self, site: usize, vm: VmId, attempt: AttemptId, stays_paused: bool) -> bool {
        let source = self.checker.migrated_from.get(&attempt).copied();
        if source.is_some() && self.checker.paused.get(&vm) == source.as_ref() {
            self.checker.paused.insert(vm, attempt);
        }
        if !stays_paused {
            self.check_resume(vm, attempt);
        }
        let is_done = self.resume_after_migration(site, vm, attempt)
            && (!stays_paused || self.pause_or_resume(site, vm, attempt, false));
        if let Some(entry) = self.vm_entry_mut(site, vm).filter(|_| is_done) {
            entry.arrived = Some(attempt);
        }
        is_done
    }

    /// QEMU executes `cont` after a migration. It needs the lock of its disk for that.
    pub(super) fn resume_after_migration(&mut self, site: usize, vm: VmId, attempt: AttemptId) -> bool {
        let is_locked = self.is_disk_locked(vm);
        let later = self.store.next_id();
        let is_it = |qemu: &&mut SimQemu| qemu.attempt == attempt && !qemu.stopped;
        let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(is_it) else {
            return false;
        };
        match qemu.run {
            SimRunState::PostMigrate | SimRunState::Incoming { .. } if qemu.shared && is_locked => return false,
            SimRunState::Incoming { has_memory: false } if !self.setup.breaks.contains(Break::MoveEmpty) => {
                return false;
            }
            SimRunState::Incoming { .. } => self.counts.migrations += 1,
            SimRunState::PostMigrate => qemu.memory_version = later,
            _ => return true,
        }
        if std::mem::replace(&mut qemu.run, SimRunState::Running) != SimRunState::PostMigrate {
            self.sites[site].storage.close_exports(vm);
            self.check_disks_at_start(site, vm);
        }
        let (vm_name, name) = (self.vm_name(vm), self.sites[site].name.clone());
        self.log_fact(|| format!("{vm_name} goes on on {name}"));
        true
    }
}

fn stored_migration(snapshot: &HostSnapshot, vm: VmId) -> Option<Migration> {
    Some(snapshot.vms.get(&vm)?.stored.migration.as_ref()?.value.clone())
}

//! The two QEMUs of a live migration, as they were measured: the source may finish although its server reports a
//! failure, and the destination may have all memory although the source goes on.

use plasmavmc_core::reconcile::{Doing, Here, Sending};
use plasmavmc_types::{AttemptId, Exit, Incarnation, Migration, VmId};

use super::acts::has_shared_disk;
use crate::breaks::Break;
use crate::world::World;
use crate::world::host::{Qemu, Run, Work};

const SENDS_MS: (u64, u64) = (20, 2500);

impl World {
    pub(super) fn receive(&mut self, site: usize, life: u64, (vm, leased): (VmId, Option<Incarnation>), here: &Here) {
        let Some(migration) = migration_of(here, vm) else {
            return;
        };
        let work = Work::Launch {
            attempt: migration.to.attempt,
            incarnation: migration.to.placement.incarnation,
            leased: leased.is_some(),
            shared: has_shared_disk(here, vm),
            receives: true,
        };
        if let Some(entry) = self.entry(site, vm) {
            entry.receives = Some(migration.to.attempt);
        }
        self.launch(site, life, vm, work);
    }

    pub(super) fn send(&mut self, site: usize, life: u64, vm: VmId, here: &Here) {
        let Some(migration) = migration_of(here, vm) else {
            return;
        };
        let takes = self.rng.within(SENDS_MS);
        self.begin(site, life, vm, (Doing::Send, Work::Send(migration)), takes);
    }

    pub(super) fn begin_going_on(&mut self, site: usize, life: u64, (vm, attempt): (VmId, AttemptId), arrives: bool) {
        if let Some(entry) = self.entry(site, vm).filter(|_| arrives) {
            entry.lease_unsure = entry.knows_leased;
        }
        let takes = self.rng.within(self.setup.delays.act);
        self.begin(site, life, vm, (Doing::Cont, Work::GoOn { attempt }), takes);
    }

    /// Ends the sending, and tells the server of the source, if it still runs.
    pub(super) fn end_sending(&mut self, site: usize, vm: VmId, migration: &Migration) {
        let is_sent = self.transfer(site, vm, migration) || self.breaks(Break::MoveEmpty);
        let sending = match is_sent && !self.fails() {
            true => Sending::Sent,
            false => Sending::Failed("QEMU could not send its memory".to_owned()),
        };
        if let Some(entry) = self.entry(site, vm) {
            entry.sending = Some((migration.operation, sending));
        }
    }

    /// Returns whether the source has finished.
    fn transfer(&mut self, site: usize, vm: VmId, migration: &Migration) -> bool {
        let is_ready = |qemu: &Qemu, attempt| qemu.attempt == attempt && !qemu.stopped;
        let waits = Run::Incoming { has_memory: false };
        let is_receiver = |qemu: &Qemu| is_ready(qemu, migration.to.attempt) && qemu.run == waits;
        let mut sites = self.sites.iter();
        let to = sites.position(|to| to.is_up() && to.living(vm).is_some_and(is_receiver));
        let Some(to) = to.filter(|to| self.carries(site, *to)) else {
            return false;
        };
        let source = self.sites[site].living(vm).copied();
        let source = source.filter(|it| is_ready(it, migration.from.attempt));
        let Some(source) =
            source.filter(|it| matches!(it.run, Run::Running | Run::Paused(_)) && self.flush_for_migration(site, vm))
        else {
            self.kill_qemu(to, vm, Exit::Code(1));
            return false;
        };
        if let Some(receiver) = self.sites[to].qemus.get_mut(&vm) {
            receiver.run = Run::Incoming { has_memory: true };
            (receiver.memory, receiver.booted_ms) = (source.memory, source.booted_ms);
        }
        // The answer of the destination may get lost.
        let is_sent = self.carries(to, site) && !self.fails();
        let later = self.store.number();
        if let Some(source) = self.sites[site].qemus.get_mut(&vm) {
            match is_sent {
                true => source.run = Run::Sent,
                false => source.memory = later,
            }
        }
        let (vm_name, name) = (self.vm_name(vm), self.sites[to].name.clone());
        self.fact(|| format!("the memory of {vm_name} is on {name}"));
        if is_sent && self.breaks(Break::DestinationGoesOnEarly) {
            self.go_on(to, vm, migration.to.attempt);
        }
        is_sent
    }

    /// QEMU executes `cont` after a migration. It needs the lock of its disk for that.
    pub(super) fn go_on(&mut self, site: usize, vm: VmId, attempt: AttemptId) -> bool {
        let is_locked = self.is_locked(vm);
        let later = self.store.number();
        let is_it = |qemu: &&mut Qemu| qemu.attempt == attempt && !qemu.stopped;
        let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(is_it) else {
            return false;
        };
        match qemu.run {
            Run::Sent | Run::Incoming { .. } if qemu.shared && is_locked => return false,
            Run::Incoming { has_memory: false } if !self.setup.breaks.has(Break::MoveEmpty) => return false,
            Run::Incoming { .. } => self.counts.migrations += 1,
            Run::Sent => qemu.memory = later,
            _ => return true,
        }
        if std::mem::replace(&mut qemu.run, Run::Running) != Run::Sent {
            self.sites[site].storage.close_exports(vm);
            self.check_disks_at_start(site, vm);
        }
        let (vm_name, name) = (self.vm_name(vm), self.sites[site].name.clone());
        self.fact(|| format!("{vm_name} goes on on {name}"));
        true
    }
}

fn migration_of(here: &Here, vm: VmId) -> Option<Migration> {
    Some(here.vms.get(&vm)?.stored.migration.as_ref()?.value.clone())
}

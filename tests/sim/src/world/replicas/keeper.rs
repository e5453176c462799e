//! The keeper of one VM on one host. Each step executes at most one action, and the server may die between any two.

use std::collections::BTreeSet;

use plasmavmc_core::replicas::replica::{PoolDisk, is_trusted};
use plasmavmc_core::replicas::{Known, owner, record, replica};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::{ClusterView, revision_of};
use plasmavmc_types::{CopiesEpoch, HostId, VmId};

use super::primary::{Primary, Resync};
use super::storage::{Export, File};
use crate::breaks::Break;
use crate::store::{By, Outcome, Reply, Txn};
use crate::world::World;
use crate::world::host::{Qemu, Run};

const COMMIT_TIMEOUT_MS: u64 = 3000;

/// The VM loop starts a QEMU with replicated disks only after the keeper has approved it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartApproval {
    Requested,
    Granted,
    Refused,
}

/// A request from the VM's host to open the replica.
#[derive(Debug, Clone, Copy)]
pub(super) struct OpenRequest {
    pub export: CopiesEpoch,
    pub key: u64,
    pub revision: u64,
}

/// What follows a commit if it succeeds.
#[derive(Debug, Clone, Copy)]
pub(super) enum AfterCommit {
    Nothing,
    Start,
    Sync(Resync),
}

#[derive(Debug, Clone, Copy)]
struct PendingCommit {
    number: u64,
    deadline_ms: u64,
    outcome: Option<Outcome>,
    then: AfterCommit,
}

#[derive(Debug, Clone, Default)]
pub struct Keeper {
    pub(super) open_request: Option<OpenRequest>,
    pub(super) primary: Option<Primary>,
    pub(super) flushed_at: Option<CopiesEpoch>,
    commit: Option<PendingCommit>,
    is_answered: bool,
    next_step_ms: u64,
}

/// One step of a keeper, which is taken out of its server meanwhile.
pub(super) struct Step<'a> {
    pub world: &'a mut World,
    pub keeper: &'a mut Keeper,
    pub view: &'a ClusterView,
    pub site: usize,
    pub host: HostId,
    pub vm: VmId,
}

impl World {
    /// Runs one step of each keeper of a host.
    pub fn step_keepers(&mut self, site: usize, life: u64, view: &ClusterView) {
        let host = self.sites[site].host;
        for vm in (1..=self.setup.vms.len() as u64).map(crate::ids::vm) {
            let Some(server) = self.sites[site].server_of(life) else {
                return;
            };
            let keeper = server.keepers.remove(&vm);
            if !view
                .vms
                .get(&vm)
                .is_some_and(|stored| record::needs_keeper(stored, host))
            {
                self.sites[site].storage.close_exports(vm);
                self.answer_start(site, vm, StartApproval::Refused);
                continue;
            }
            let mut keeper = keeper.unwrap_or_default();
            if keeper.next_step_ms <= self.now_ms {
                let broken_view = self.broken_keeper_view(site, vm, view);
                let view = broken_view.as_ref().unwrap_or(view);
                let mut step = Step {
                    world: self,
                    keeper: &mut keeper,
                    view,
                    site,
                    host,
                    vm,
                };
                if step.run() {
                    let duration_ms = self.rng.within(self.setup.delays.act);
                    keeper.next_step_ms = self.now_ms + duration_ms;
                    self.maybe_interrupt(vm);
                }
            }
            if keeper.next_step_ms > self.now_ms {
                self.look_soon(site, keeper.next_step_ms - self.now_ms);
            }
            if let Some(server) = self.sites[site].server_of(life) {
                server.keepers.insert(vm, keeper);
            }
        }
    }

    pub fn keeper_committed(&mut self, site: usize, vm: VmId, number: u64, outcome: Outcome) {
        let keeper = self.sites[site]
            .server
            .as_mut()
            .and_then(|server| server.keepers.get_mut(&vm));
        if let Some(commit) = keeper
            .and_then(|keeper| keeper.commit.as_mut())
            .filter(|commit| commit.number == number)
        {
            commit.outcome = Some(outcome);
            self.look_soon(site, 1);
        }
    }

    fn answer_start(&mut self, site: usize, vm: VmId, answer: StartApproval) {
        if let Some(entry) = self
            .entry(site, vm)
            .filter(|entry| entry.approval == StartApproval::Requested)
        {
            entry.approval = answer;
        }
    }

    pub(super) fn trace_replicas(&mut self, site: usize, vm: VmId, text: impl FnOnce() -> String) {
        let host = self.sites[site].name.clone();
        let vm = self.vm_name(vm);
        self.detail(|| format!("{host}: {vm}: {}", text()));
    }
}

impl Step<'_> {
    /// Returns whether it did something.
    fn run(&mut self) -> bool {
        if let Some(commit) = self.keeper.commit {
            return self.finish_commit(commit);
        }
        let here = &self.world.sites[self.site];
        let Some(server) = &here.server else { return false };
        let entry = server.entries.get(&self.vm);
        if entry.is_some_and(|entry| entry.left_alone) {
            return false;
        }
        let is_starting = entry.is_some_and(|entry| entry.approval == StartApproval::Requested);
        let attempt = entry.and_then(|entry| entry.has_machine);
        let qemu = here
            .living(self.vm)
            .copied()
            .filter(|qemu| Some(qemu.attempt) == attempt);
        let known = Known::of(self.view, self.vm);
        self.keeper
            .primary
            .take_if(|primary| known.is_none() || qemu.is_none_or(|qemu| qemu.attempt != primary.attempt));
        let stored_session = revision_of(self.view.hosts.get(&self.host).and_then(|host| host.session.as_ref()));
        let has_session = server
            .contact
            .rights
            .session
            .is_some_and(|own| own.revision == stored_session);
        if !has_session || qemu.is_none() && here.storage.is_failing {
            return self.refuse();
        }
        let Some(known) = known else {
            return self.create_record(qemu, is_starting);
        };
        if let Some(action) = self.decide_files(&known, qemu.is_some()) {
            return self.change_files(&known, action);
        }
        if known.owner() != self.host || known.is_deleted() {
            return self.refuse();
        }
        match qemu {
            Some(qemu) if !self.is_claimed(&qemu) || known.is_switching() || qemu.run == Run::Sent => false,
            Some(qemu) => self.with_qemu(&known, &qemu),
            None => self.without_qemu(&known, is_starting),
        }
    }

    fn refuse(&mut self) -> bool {
        self.world.answer_start(self.site, self.vm, StartApproval::Refused);
        false
    }

    fn is_claimed(&self, qemu: &Qemu) -> bool {
        let status = self.view.vms.get(&self.vm).and_then(|vm| vm.current_status());
        status.is_some_and(|status| status.value.attempt == qemu.attempt)
    }

    fn file_id(&self) -> Option<CopiesEpoch> {
        self.world.sites[self.site]
            .storage
            .files
            .get(&self.vm)
            .map(|file| file.id)
    }

    pub fn commit(&mut self, mut change: Transaction, then: AfterCommit) -> bool {
        self.world.check_change(&change);
        self.break_commit(&mut change);
        let world = &mut *self.world;
        let number = world.store.number();
        let deadline_ms = world.now_ms + COMMIT_TIMEOUT_MS;
        self.keeper.commit = Some(PendingCommit {
            number,
            deadline_ms,
            outcome: None,
            then,
        });
        let is_late = !world.healed && world.rng.percent(world.setup.interrupt_percent * 2);
        let delay_ms = if is_late { world.rng.within((1000, 9000)) } else { 0 };
        let txn = Txn::of(change, By::Keeper(self.site), "replicas");
        world.propose_after(delay_ms, self.site, txn, Reply::Keeper { vm: self.vm, number });
        true
    }

    /// A commit has succeeded once the view shows it.
    fn finish_commit(&mut self, commit: PendingCommit) -> bool {
        match commit.outcome {
            Some(Outcome::Done(revision)) if revision <= self.view.revision => {
                self.keeper.is_answered = true;
                match commit.then {
                    AfterCommit::Nothing => {}
                    AfterCommit::Start => self.world.answer_start(self.site, self.vm, StartApproval::Granted),
                    AfterCommit::Sync(resync) => self.start_resync(resync),
                }
            }
            Some(Outcome::Raced) => {}
            _ if self.world.now_ms < commit.deadline_ms => return false,
            _ => self.keeper.is_answered = false,
        }
        self.keeper.commit = None;
        true
    }

    fn create_record(&mut self, qemu: Option<Qemu>, is_starting: bool) -> bool {
        if !qemu.map_or(is_starting, |qemu| self.is_claimed(&qemu) && self.is_steady(&qemu)) {
            return false;
        }
        let here = &mut self.world.sites[self.site];
        let Some((id, change)) = record::create(self.view, self.vm, self.host, here.boot, qemu.is_some()) else {
            return self.refuse();
        };
        if let Some(file) = here.storage.files.get_mut(&self.vm) {
            file.id = id;
        }
        self.world.raise_stamp(self.site, self.view) && self.commit(change, AfterCommit::Nothing)
    }

    fn open_request(&self) -> Option<OpenRequest> {
        self.keeper
            .open_request
            .filter(|request| request.revision <= self.view.revision)
    }

    fn decide_files(&self, known: &Known<'_>, has_qemu: bool) -> Option<replica::Action> {
        let here = &self.world.sites[self.site];
        let requested = self.open_request().map(|request| request.export);
        let exports = here.storage.exports.values().filter(|export| export.vm == self.vm);
        let exports = exports
            .map(|export| export.number)
            .filter(|number| Some(*number) != requested);
        let checks_stamp = !has_qemu && known.copy(self.host).is_some_and(is_trusted);
        self.decide_files_with_breaks(replica::Facts {
            known,
            me: self.host,
            boot: here.boot,
            disk: if checks_stamp {
                here.storage.disk()
            } else {
                PoolDisk::Known
            },
            has_qemu,
            exports: &exports.collect(),
            files: self.file_id().filter(|_| !has_qemu),
            heard: &known.hosts_alive_since_change(&self.world.heard(self.site)),
        })
    }

    fn change_files(&mut self, known: &Known<'_>, action: replica::Action) -> bool {
        let (site, vm) = (self.site, self.vm);
        let request = self.open_request();
        let storage = &mut self.world.sites[site].storage;
        match action {
            replica::Action::Commit(change) => return self.commit(*change, AfterCommit::Nothing),
            replica::Action::KillExport(_) => storage.close_exports(vm),
            replica::Action::PutAside => drop(storage.files.remove(&vm)),
            replica::Action::Create(id) if request.is_some() => {
                storage.files.insert(
                    vm,
                    File {
                        is_inconsistent: true,
                        ..File::empty(id)
                    },
                );
            }
            replica::Action::Delete => {
                self.world.check_deletion(site, known);
                self.world.sites[site].storage.files.remove(&vm);
            }
            replica::Action::Export(number) => {
                let Some(request) = request.filter(|request| request.export == number) else {
                    return self.refuse();
                };
                if !self.world.raise_stamp(site, self.view) {
                    return false;
                }
                let exports = &mut self.world.sites[site].storage.exports;
                exports.retain(|_, export| (export.vm, export.number) != (vm, number));
                exports.insert(
                    request.key,
                    Export {
                        vm,
                        number,
                        is_stalled: false,
                        queued: None,
                    },
                );
                self.keeper.open_request = None;
            }
            replica::Action::Create(_) | replica::Action::WaitForQemu => return self.refuse(),
        }
        self.world.trace_replicas(site, vm, || format!("{action:?}"));
        true
    }

    pub fn decide(
        &self,
        known: &Known<'_>,
        qemu: Option<&owner::Qemu>,
        unfit: &BTreeSet<HostId>,
    ) -> Option<owner::Action> {
        owner::step(&owner::Facts {
            known,
            me: self.host,
            boot: self.world.sites[self.site].boot,
            has_disks: qemu.is_some() || self.file_id() == known.copy(self.host).map(|replica| replica.id),
            is_answered: self.keeper.is_answered || self.world.breaks(Break::NotCountedUp),
            flushed_at: self.keeper.flushed_at,
            nobody_there_ms: known.nobody_there_ms(&self.world.heard(self.site)),
            now_ms: self.world.wall_ms(self.site),
            unfit,
            qemu,
        })
    }

    fn without_qemu(&mut self, known: &Known<'_>, is_starting: bool) -> bool {
        if let Some(change) = record::remove(known) {
            return self.commit(change, AfterCommit::Start);
        }
        match self.decide(known, None, &BTreeSet::new()) {
            Some(owner::Action::Commit(change)) => self.commit(*change, AfterCommit::Nothing),
            Some(owner::Action::Start(change)) if is_starting => self.commit(*change, AfterCommit::Start),
            _ => self.refuse(),
        }
    }
}

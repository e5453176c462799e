//! The keeper of one VM on one host. Each step executes at most one action, and the server may die between any two.

use std::collections::BTreeSet;

use plasmavmc_core::disks::seal::Sealing;
use plasmavmc_core::replicas::replica::{PoolDiskState, is_trusted};
use plasmavmc_core::replicas::{ReplicaSet, primary, record, replica};
use plasmavmc_core::snapshots::scrub;
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::{ClusterView, revision_of};
use plasmavmc_types::{HostId, OperationId, ReplicaEpoch, VmId};

use super::operations::{self, Operations};
use super::owner::SimOwner;
use super::primary::{Primary, Resync};
use super::storage::{Damage, NbdExport, ReplicaFile};
use crate::breaks::Break;
use crate::store::{ReplyTo, SimTxn, TxnAuthor, TxnOutcome};
use crate::world::World;
use crate::world::host::{SimQemu, SimRunState};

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
pub(super) struct OpenReplicaRequest {
    pub export: ReplicaEpoch,
    pub key: u64,
    pub revision: u64,
    pub is_resync: bool,
}

/// What follows a commit if it succeeds.
#[derive(Debug, Clone, Copy)]
pub(super) enum PostCommitAction {
    Nothing,
    Start,
    Sync(Resync),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PendingCommit {
    number: u64,
    deadline_ms: u64,
    outcome: Option<TxnOutcome>,
    then: PostCommitAction,
}

#[derive(Debug, Clone, Default)]
pub struct Keeper {
    pub(super) open_request: Option<OpenReplicaRequest>,
    pub(super) primary: Option<Primary>,
    pub(super) flushed_at: Option<ReplicaEpoch>,
    pub(super) offline_resync: Option<Resync>,
    pub(super) disk_change: Option<primary::PendingDiskChange>,
    pub(super) seal: Option<Sealing>,
    /// The last seal that has succeeded.
    pub(super) sealed_operation: Option<OperationId>,
    pub(super) owner: SimOwner,
    pub(super) operations: Operations,
    pub(super) next_scrub_ms: u64,
    /// Of the seal or the owner. The keeper does not wait for it.
    commit_beside: Option<PendingCommit>,
    commit: Option<PendingCommit>,
    is_answered: bool,
    next_step_ms: u64,
}

impl Keeper {
    pub(super) fn is_resyncing(&self) -> bool {
        self.offline_resync.is_some() || self.primary.as_ref().is_some_and(|primary| primary.resync.is_some())
    }

    /// Whether a resync has the lock of the disks.
    pub(super) fn has_lent_files(&self) -> bool {
        let resync = self.primary.as_ref().and_then(|primary| primary.resync);
        resync.is_some_and(|resync| resync.has_files())
    }

    pub(super) fn is_committing_beside(&self) -> bool {
        self.commit_beside.is_some()
    }

    /// An action of the owner that is interrupted no longer waits for its commit. Otherwise no seal could begin.
    pub(super) fn abandon_owner_commit(&mut self) {
        self.commit_beside.take_if(|_| self.seal.is_none());
    }
}

/// One step of a keeper, which is taken out of its server meanwhile.
pub(super) struct KeeperStep<'a> {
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
            let Some(server) = self.sites[site].server_for_run(life) else {
                return;
            };
            let keeper = server.keepers.remove(&vm);
            let is_keeper = view.vms.get(&vm).is_some_and(|it| record::needs_keeper(it, host));
            if !is_keeper {
                self.sites[site].storage.close_exports(vm);
                self.answer_start_request(site, vm, StartApproval::Refused);
                if !self.setup.has_disk_operations || !operations::has_work(view, vm, host) {
                    continue;
                }
            }
            let mut keeper = keeper.unwrap_or_default();
            if keeper.next_step_ms <= self.now_ms {
                let broken_view = self.falsified_keeper_view(site, vm, view);
                let view = broken_view.as_ref().unwrap_or(view);
                let mut step = KeeperStep {
                    world: self,
                    keeper: &mut keeper,
                    view,
                    site,
                    host,
                    vm,
                };
                let has_worked = step.world.setup.has_disk_operations && step.step_operations();
                let has_kept = if is_keeper {
                    step.run()
                } else {
                    step.run_without_replicas()
                };
                if has_worked || has_kept {
                    let duration_ms = self.rng.in_range(self.setup.delays.action);
                    keeper.next_step_ms = self.now_ms + duration_ms;
                    self.maybe_fail_host(vm);
                }
            }
            if keeper.next_step_ms > self.now_ms {
                self.schedule_reconcile(site, keeper.next_step_ms - self.now_ms);
            }
            if let Some(server) = self.sites[site].server_for_run(life) {
                server.keepers.insert(vm, keeper);
            }
        }
    }

    pub fn on_keeper_commit(&mut self, site: usize, vm: VmId, number: u64, outcome: TxnOutcome) {
        let keeper = self.sites[site]
            .server
            .as_mut()
            .and_then(|server| server.keepers.get_mut(&vm));
        let found = keeper.and_then(|it| {
            let own = it.commit.iter_mut().chain(&mut it.commit_beside);
            own.chain(it.operations.commits())
                .find(|commit| commit.number == number)
        });
        if let Some(commit) = found {
            commit.outcome = Some(outcome);
            self.schedule_reconcile(site, 1);
        }
    }

    fn answer_start_request(&mut self, site: usize, vm: VmId, answer: StartApproval) {
        if let Some(entry) = self
            .vm_entry_mut(site, vm)
            .filter(|entry| entry.approval == StartApproval::Requested)
        {
            entry.approval = answer;
        }
    }

    pub(super) fn trace_replicas(&mut self, site: usize, vm: VmId, text: impl FnOnce() -> String) {
        let host = self.sites[site].name.clone();
        let vm = self.vm_name(vm);
        self.log_detail(|| format!("{host}: {vm}: {}", text()));
    }
}

impl KeeperStep<'_> {
    /// Returns whether it did something.
    fn run(&mut self) -> bool {
        if let Some(commit) = self.keeper.commit {
            return self.finish_commit(commit);
        }
        let here = &self.world.sites[self.site];
        let Some(server) = &here.server else { return false };
        let entry = server.entries.get(&self.vm);
        if entry.is_some_and(|entry| entry.adoption_failed) {
            return false;
        }
        let is_starting = entry.is_some_and(|entry| entry.approval == StartApproval::Requested);
        let attempt = entry.and_then(|entry| entry.machine_attempt);
        let qemu = here
            .live_qemu(self.vm)
            .copied()
            .filter(|qemu| Some(qemu.attempt) == attempt);
        let known = ReplicaSet::for_vm(self.view, self.vm);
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
            return self.refuse_vm_start();
        }
        let Some(known) = known else {
            let is_sealing = self.world.setup.has_disk_operations && self.run_without_replicas();
            return is_sealing || self.create_replica_record(qemu, is_starting);
        };
        let is_at_rest = known.primary() == self.host
            && qemu.is_none()
            && self.view.vms.get(&self.vm).is_some_and(record::is_at_rest);
        self.keeper.offline_resync.take_if(|_| !is_at_rest);
        self.step_owner();
        self.seal_at_random(&known);
        self.request_scrub(&known);
        self.report_lost_files(&known);
        if self.step_seal() {
            return !self.keeper.is_committing_beside();
        }
        if let Some(action) = self.decide_file_action(&known, qemu.is_some()) {
            return self.apply_file_action(&known, action);
        }
        if known.primary() != self.host || known.is_deleted() {
            return self.refuse_vm_start();
        }
        match qemu {
            Some(qemu)
                if !self.is_qemu_claimed(&qemu)
                    || known.is_switching_over()
                    || qemu.run == SimRunState::PostMigrate =>
            {
                false
            }
            Some(qemu) => self.step_primary(&known, &qemu),
            None => self.run_without_qemu(&known, is_starting),
        }
    }

    /// The daemon does this beside its keeper. A report that is lost is repeated.
    fn report_lost_files(&mut self, set: &ReplicaSet<'_>) {
        let is_removed = self
            .file(self.site)
            .is_some_and(|file| file.damage == Some(Damage::Removed));
        if is_removed
            && self.is_view_current()
            && let Some(change) = scrub::report_lost_files(set, self.host, "gone", self.world.wall_ms(self.site))
        {
            self.propose(change);
        }
    }

    /// While a VM is moved to another pool, and until it has a new record.
    fn run_without_replicas(&mut self) -> bool {
        (self.keeper.primary, self.keeper.offline_resync) = (None, None);
        self.step_owner();
        self.step_seal()
    }

    fn refuse_vm_start(&mut self) -> bool {
        self.world
            .answer_start_request(self.site, self.vm, StartApproval::Refused);
        false
    }

    fn is_qemu_claimed(&self, qemu: &SimQemu) -> bool {
        let status = self.view.vms.get(&self.vm).and_then(|vm| vm.current_status());
        status.is_some_and(|status| status.value.attempt == qemu.attempt)
    }

    fn replica_file_id(&self) -> Option<ReplicaEpoch> {
        self.world.sites[self.site]
            .storage
            .files
            .get(&self.vm)
            .map(|file| file.id)
    }

    pub fn commit(&mut self, change: Transaction, then: PostCommitAction) -> bool {
        let commit = self.begin_commit(change, TxnAuthor::Keeper(self.site));
        self.keeper.commit = Some(PendingCommit { then, ..commit });
        true
    }

    pub fn begin_commit(&mut self, change: Transaction, author: TxnAuthor) -> PendingCommit {
        PendingCommit {
            number: self.propose_as(change, author),
            deadline_ms: self.world.now_ms + COMMIT_TIMEOUT_MS,
            outcome: None,
            then: PostCommitAction::Nothing,
        }
    }

    /// `None`: it is under way, or the view does not show it yet.
    pub fn commit_outcome(&self, commit: &PendingCommit) -> Option<TxnOutcome> {
        match commit.outcome {
            Some(TxnOutcome::Done(revision)) if revision <= self.view.revision => commit.outcome,
            _ if self.world.now_ms >= commit.deadline_ms => Some(TxnOutcome::Unknown),
            Some(TxnOutcome::Raced) if self.is_view_current() => commit.outcome,
            _ => None,
        }
    }

    /// Commits a change, if there is one, and decides it again after a race. `None`: call this again later.
    pub fn commit_beside(&mut self, decide: impl FnOnce() -> Option<Transaction>) -> Option<bool> {
        if let Some(commit) = self.keeper.commit_beside.take() {
            match self.commit_outcome(&commit) {
                Some(TxnOutcome::Done(_)) => return Some(true),
                Some(TxnOutcome::Unknown) => return Some(false),
                Some(TxnOutcome::Raced) => {}
                None => {
                    self.keeper.commit_beside = Some(commit);
                    return None;
                }
            }
        }
        let Some(change) = decide() else { return Some(true) };
        self.keeper.commit_beside = Some(self.begin_commit(change, TxnAuthor::Keeper(self.site)));
        None
    }

    /// Sends a transaction without waiting for it, and returns its number.
    pub fn propose(&mut self, change: Transaction) -> u64 {
        self.propose_as(change, TxnAuthor::Keeper(self.site))
    }

    fn propose_as(&mut self, mut change: Transaction, author: TxnAuthor) -> u64 {
        self.world.check_transaction(&change);
        self.falsify_commit(&mut change);
        let world = &mut *self.world;
        let number = world.store.next_id();
        let is_late = !world.healed && world.rng.percent_chance(world.setup.interrupt_percent * 2);
        let delay_ms = if is_late { world.rng.in_range((1000, 9000)) } else { 0 };
        let txn = SimTxn::new(change, author, "replicas");
        world.propose_txn_after(delay_ms, self.site, txn, ReplyTo::Keeper { vm: self.vm, number });
        number
    }

    /// A commit has succeeded once the view shows it.
    fn finish_commit(&mut self, commit: PendingCommit) -> bool {
        match commit.outcome {
            Some(TxnOutcome::Done(revision)) if revision <= self.view.revision => {
                self.keeper.is_answered = true;
                match commit.then {
                    PostCommitAction::Nothing => {}
                    PostCommitAction::Start => {
                        self.world
                            .answer_start_request(self.site, self.vm, StartApproval::Granted)
                    }
                    PostCommitAction::Sync(resync) => self.start_resync(resync),
                }
            }
            Some(TxnOutcome::Raced) => {}
            _ if self.world.now_ms < commit.deadline_ms => return false,
            _ => self.keeper.is_answered = false,
        }
        self.keeper.commit = None;
        true
    }

    fn create_replica_record(&mut self, qemu: Option<SimQemu>, is_starting: bool) -> bool {
        if !qemu.map_or(is_starting, |qemu| {
            self.is_qemu_claimed(&qemu) && self.can_pause_guest(&qemu)
        }) {
            return false;
        }
        let here = &mut self.world.sites[self.site];
        let Some((id, change)) = record::create(self.view, self.vm, self.host, here.boot, qemu.is_some()) else {
            return self.refuse_vm_start();
        };
        if let Some(file) = here.storage.files.get_mut(&self.vm) {
            file.id = id;
        }
        self.world.raise_stamp(self.site, self.view) && self.commit(change, PostCommitAction::Nothing)
    }

    fn open_request(&self) -> Option<OpenReplicaRequest> {
        self.keeper
            .open_request
            .filter(|request| request.revision <= self.view.revision)
    }

    fn decide_file_action(&self, set: &ReplicaSet<'_>, has_qemu: bool) -> Option<replica::ReplicaAction> {
        let here = &self.world.sites[self.site];
        let requested = self.open_request().map(|request| request.export);
        let exports = here.storage.exports.values().filter(|export| export.vm == self.vm);
        let exports = exports
            .map(|export| export.number)
            .filter(|number| Some(*number) != requested);
        let checks_stamp = !has_qemu && set.replica(self.host).is_some_and(is_trusted);
        self.decide_files_with_breaks(replica::ReplicaInput {
            set,
            host: self.host,
            boot: here.boot,
            disk: if checks_stamp {
                here.storage.disk_state()
            } else {
                PoolDiskState::Unchanged
            },
            has_qemu,
            exports: &exports.collect(),
            files: self.replica_file_id().filter(|_| !has_qemu),
            live_hosts: &set.hosts_alive_since_change(&self.world.heartbeat_ages(self.site)),
        })
    }

    fn apply_file_action(&mut self, known: &ReplicaSet<'_>, action: replica::ReplicaAction) -> bool {
        let (site, vm) = (self.site, self.vm);
        let request = self.open_request();
        let storage = &mut self.world.sites[site].storage;
        match action {
            replica::ReplicaAction::Commit(change) => return self.commit(*change, PostCommitAction::Nothing),
            replica::ReplicaAction::KillExport(_) => storage.close_exports(vm),
            replica::ReplicaAction::Quarantine => drop(storage.files.remove(&vm)),
            replica::ReplicaAction::Create(id) if request.is_some() => {
                storage.files.insert(
                    vm,
                    ReplicaFile {
                        is_inconsistent: true,
                        ..ReplicaFile::empty(id)
                    },
                );
            }
            replica::ReplicaAction::Delete => {
                self.world.check_replica_deletion(site, known);
                self.world.sites[site].storage.files.remove(&vm);
            }
            replica::ReplicaAction::Export(number) => {
                let can_open = |request: &OpenReplicaRequest| request.is_resync || storage.can_open(vm);
                let Some(request) = request.filter(|request| request.export == number).filter(can_open) else {
                    return self.refuse_vm_start();
                };
                if !self.world.raise_stamp(site, self.view) {
                    return false;
                }
                let exports = &mut self.world.sites[site].storage.exports;
                exports.retain(|_, export| (export.vm, export.number) != (vm, number));
                exports.insert(
                    request.key,
                    NbdExport {
                        vm,
                        number,
                        is_stalled: false,
                        queued: None,
                        overlay: request.is_resync.then(Default::default),
                    },
                );
                self.keeper.open_request = None;
            }
            replica::ReplicaAction::Create(_) | replica::ReplicaAction::WaitForQemu => return self.refuse_vm_start(),
        }
        self.world.trace_replicas(site, vm, || format!("{action:?}"));
        true
    }

    pub fn decide_primary_action(
        &self,
        set: &ReplicaSet<'_>,
        qemu: Option<&primary::PrimaryQemu>,
        failed_hosts: &BTreeSet<HostId>,
    ) -> Option<primary::PrimaryAction> {
        let input = primary::PrimaryInput {
            set,
            host: self.host,
            boot: self.world.sites[self.site].boot,
            has_disks: qemu.is_some() || self.replica_file_id() == set.replica(self.host).map(|replica| replica.id),
            is_commit_resolved: self.keeper.is_answered || self.world.has_break(Break::NotCountedUp),
            flushed_at: self.keeper.flushed_at,
            now_ms: self.world.wall_ms(self.site),
            failed_hosts,
            qemu,
        };
        let offline = primary::next_offline_action(&input, self.keeper.offline_resync.map(|resync| resync.join));
        offline
            .filter(|_| qemu.is_none())
            .or_else(|| primary::next_action(&input))
    }

    fn run_without_qemu(&mut self, known: &ReplicaSet<'_>, is_starting: bool) -> bool {
        if let Some(change) = record::remove(known) {
            return self.commit(change, PostCommitAction::Start);
        }
        let is_missing = self.replica_file_id() != known.replica(self.host).map(|replica| replica.id);
        let is_broken = self
            .file(self.site)
            .is_some_and(|file| matches!(file.damage, Some(Damage::Header | Damage::Removed)));
        if is_starting
            && (is_missing || is_broken)
            && let Some(change) = scrub::give_up_own_replica(known, "damaged", self.world.wall_ms(self.site))
        {
            return self.commit(change, PostCommitAction::Nothing);
        }
        if let Some(mut resync) = self
            .keeper
            .offline_resync
            .take()
            .filter(|resync| resync.join.is_current(known))
        {
            let progress = self.advance_resync(&mut resync, known, None);
            self.keeper.offline_resync = progress.map(|_| resync);
            if progress == Some(true) {
                return true;
            }
        }
        match self.decide_primary_action(known, None, &BTreeSet::new()) {
            Some(primary::PrimaryAction::StartResync { commit, to, export }) => {
                let resync = self.new_resync(to, export);
                self.commit(*commit, PostCommitAction::Sync(resync))
            }
            Some(primary::PrimaryAction::Commit(change)) => self.commit(*change, PostCommitAction::Nothing),
            Some(primary::PrimaryAction::Start(change)) if is_starting => self.commit(*change, PostCommitAction::Start),
            _ => self.refuse_vm_start(),
        }
    }
}

//! The invariants, checked against the true state and not against what any component knows.
//!
//! ```text
//!   after every step   I1: of one VM at most one QEMU executes, none of an incarnation below one that has executed,
//!                      none with memory from before the guest went on elsewhere
//!   at every commit    I5: no reassignment of a claimed VM without a fence or its owner's report
//!                      I6: one writer for each key, everything written is compared
//!                      epochs, incarnations and heartbeats only increase; an owner's report that nothing runs is true
//!   at every fence     the host has no lease, and gets none later; if no live process can have heard it, it got the
//!                      time for a boot
//!   at every kill      there is proof
//!   at every thaw      at this moment the VM still belongs to this host in the store
//!   at the end         every VM is as it was asked to be, or lacks its data or a host and is listed as needing a person
//! ```
//! Must never: use the view of a component if the true state is available.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plasmavmc_core::pools::deleted_at_ms;
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::{ClusterView, Stored, revision_of};
use plasmavmc_core::vms::conditions::no_space_reason;
use plasmavmc_core::vms::visible::{is_confirmed_stopped, is_host_removed};
use plasmavmc_types::{
    AttemptId, Code, DesiredPower, HostId, Incarnation, ObservedState, Operation, OperationId, OperationKind,
    OperationState, Reason, Session, SessionState, VmId,
};

use crate::world::replicas::WriteLedger;

mod cold_start;
mod leases;
mod listed;
mod stranded;

use crate::store::{MIGRATION_COMMIT_LABEL, SimTxn, TxnAuthor};
use crate::world::host::{SimRunState, VmWork};
use crate::world::{World, host};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub at_ms: u64,
    pub rule: &'static str,
    pub text: String,
}

#[derive(Debug, Clone, Default)]
pub struct InvariantChecker {
    pub violations: Vec<Violation>,
    pub ledgers: BTreeMap<VmId, WriteLedger>,
    /// The highest incarnation that has executed, by VM.
    pub executed: BTreeMap<VmId, Incarnation>,
    /// The state of the guest that has executed last, by VM.
    pub memory_versions: BTreeMap<VmId, u64>,
    /// VMs whose creation was acknowledged, and VMs whose deletion was requested.
    pub acknowledged: BTreeSet<VmId>,
    pub deleted: BTreeSet<VmId>,
    /// Every attempt that was claimed.
    pub claimed: BTreeSet<AttemptId>,
    /// The attempts that clients have paused and not resumed.
    pub paused: BTreeMap<VmId, AttemptId>,
    /// The attempt whose memory each migration destination has received.
    pub migrated_from: BTreeMap<AttemptId, AttemptId>,
    /// Operations that had enough time left after all repairs.
    pub must_finish: Vec<OperationId>,
    /// When each host has last opened a session, or has sent a renewal that a voter got.
    pub heard_ms: BTreeMap<HostId, u64>,
    /// When the last heartbeat of each host was committed.
    pub written_ms: BTreeMap<HostId, u64>,
    /// Hosts that leaders were made to take for silent at some time.
    pub suspected: BTreeSet<HostId>,
    /// The start and end times of servers that have ended.
    pub server_lifetimes: Vec<(u64, u64)>,
    /// The transaction being committed is from an earlier term, so another process may have decided it.
    pub is_old_proposal: bool,
}

impl World {
    pub fn report_violation(&mut self, rule: &'static str, text: String) {
        let at_ms = self.now_ms;
        self.log_fact(|| format!("VIOLATION {rule}: {text}"));
        self.checker.violations.push(Violation { at_ms, rule, text });
    }

    pub fn check_invariants(&mut self) {
        if self.setup.guards_hang {
            return;
        }
        let mut found = Vec::new();
        let mut executing: BTreeMap<VmId, (usize, Incarnation)> = BTreeMap::new();
        for site in self.sites.iter().filter(|site| site.powered && !site.paused) {
            for (vm, qemu) in site.qemus.iter().filter(|(_, qemu)| qemu.is_executing()) {
                if let Some((other, _)) = executing.insert(*vm, (site.index, qemu.incarnation)) {
                    found.push((
                        "I1",
                        format!("{vm} executes on {} and on {}", self.sites[other].name, site.name),
                    ));
                }
                let highest = self.checker.executed.entry(*vm).or_insert(qemu.incarnation);
                if qemu.incarnation < *highest {
                    let text = format!("{vm} executes as incarnation {}, after {highest}", qemu.incarnation);
                    found.push(("incarnations only go up", text));
                }
                *highest = (*highest).max(qemu.incarnation);
                let newest = self.checker.memory_versions.entry(*vm).or_default();
                if qemu.memory_version < std::mem::replace(newest, qemu.memory_version) {
                    found.push(("never back in time", format!("{vm} executes with older memory")));
                }
            }
        }
        for (rule, text) in found {
            self.report_violation(rule, text);
        }
        self.check_disk_locks();
    }

    /// Checks that only one process holds the lock of a disk.
    fn check_disk_locks(&mut self) {
        let mut held: BTreeMap<VmId, usize> = BTreeMap::new();
        for site in self.sites.iter().filter(|site| site.powered) {
            for (vm, _) in site.qemus.iter().filter(|(_, qemu)| qemu.holds_disk_lock()) {
                *held.entry(*vm).or_default() += 1;
            }
        }
        if let Some((vm, count)) = held.into_iter().find(|(_, count)| *count > 1) {
            self.report_violation("one lock", format!("{count} QEMUs have the disk of {vm}"));
        }
    }

    /// Checks the result of a step function before it is sent.
    pub fn check_transaction(&mut self, change: &Transaction) {
        let unguarded = change.unguarded_keys();
        if !unguarded.is_empty() {
            self.report_violation("I6", format!("written without a compare: {unguarded:?}"));
        }
    }

    /// Checks a transaction whose compares hold, at the moment of its commit.
    pub fn check_commit(&mut self, before: &Arc<ClusterView>, txn: &SimTxn, _revision: u64) {
        for key in &txn.change.deletes {
            if let Key::Replicas(vm) = key {
                self.note_end_of_replication(before, *vm);
            }
        }
        for put in &txn.change.puts {
            if let Entry::Session(host, _) = put {
                self.check_session_end(before, *host);
            }
            match put {
                Entry::Heartbeat(host, heartbeat) => {
                    self.checker.written_ms.insert(*host, self.now_ms);
                    let stored = self
                        .store
                        .latest_view()
                        .hosts
                        .get(host)
                        .and_then(|it| it.session.as_ref());
                    if !stored.is_some_and(|stored| heartbeat.is_in_open_session(&stored.value)) {
                        self.report_violation("one writer", "a heartbeat counted outside its session".to_owned());
                    }
                }
                Entry::Snapshots(vm, points) => self.check_restore_points(before, *vm, points),
                // Only its consequences are checked: the source writes both for the destination.
                Entry::Placement(..) | Entry::Status(..) if txn.label == MIGRATION_COMMIT_LABEL => {}
                // A move of disks renames the volumes in it.
                Entry::Status(..) if matches!(txn.author, TxnAuthor::Operation(_)) => self.counts.moves += 1,
                Entry::Placement(vm, placement) => self.check_placement(before, txn, *vm, placement),
                Entry::Status(vm, status) => self.check_status_write(before, txn, *vm, status),
                Entry::Replicas(vm, record) => self.check_replica_record(before, txn.author, *vm, record),
                Entry::Operation(_, operation) => self.check_operation(before, operation),
                Entry::Session(host, session) if session.is_open() => {
                    self.check_session_open(before, txn.author, *host, session);
                }
                Entry::Session(host, session) => {
                    let was_open = before.hosts.get(host).and_then(|host| host.session.as_ref());
                    let is_fence =
                        matches!(txn.author, TxnAuthor::Controller(_)) && session.state == SessionState::Fenced;
                    if !is_fence || was_open.is_none_or(|was| was.value.epoch != session.epoch) {
                        self.report_violation("one writer", format!("a session was written by {:?}", txn.author));
                    }
                    self.count_fence(*host);
                    self.check_boot_grace(txn.author, *host);
                }
                _ => {}
            }
        }
    }

    fn check_session_open(&mut self, before: &ClusterView, by: TxnAuthor, host: HostId, session: &Session) {
        self.checker.heard_ms.insert(host, self.now_ms);
        let stored = before.hosts.get(&host).and_then(|host| host.session.as_ref());
        if stored.is_some_and(|stored| stored.value.epoch >= session.epoch) {
            self.report_violation(
                "epochs only go up",
                format!("{} opens again: {stored:?}", session.epoch),
            );
        }
        let TxnAuthor::Session(site) = by else {
            return self.report_violation("one writer", format!("{by:?} opened a session"));
        };
        let me = &self.sites[site];
        let mine = (me.instance, me.boot);
        let is_open = stored.is_some_and(|stored| stored.value.is_open());
        let own = stored.map(|stored| (stored.value.instance, stored.value.boot_id));
        let was_own = own.is_some_and(|own| own == mine || me.past_boots.contains(&own)) && !me.is_clone;
        if is_open && !was_own {
            self.report_violation(
                "one writer",
                "another instance opened a session that was not fenced".to_owned(),
            );
        }
    }

    fn check_placement(
        &mut self,
        before: &ClusterView,
        txn: &SimTxn,
        vm: VmId,
        placement: &plasmavmc_types::Placement,
    ) {
        // A keeper or an admin may move a VM too, together with its replicas. Only the consequences of that are checked.
        let has_replicas = before.vms.get(&vm).is_some_and(|vm| vm.replicas.is_some());
        if !matches!(txn.author, TxnAuthor::Controller(_)) && !has_replicas {
            self.report_violation("one writer", format!("{:?} placed {vm}", txn.author));
        }
        let Some(known) = before.vms.get(&vm) else { return };
        let Some(was) = &known.placement else { return };
        if placement.incarnation <= was.value.incarnation {
            let text = format!(
                "{vm} placed as {} after {}",
                placement.incarnation, was.value.incarnation
            );
            self.report_violation("incarnations only go up", text);
        }
        let Some(status) = known.current_status() else { return };
        let session = before.hosts.get(&was.value.host).and_then(|host| host.session.as_ref());
        let is_fenced = session.is_some_and(|session| !session.value.is_open());
        let is_allowed =
            is_confirmed_stopped(known) || is_host_removed(before, known) || (is_fenced && status.value.leased);
        if !is_allowed && !has_replicas {
            self.report_violation(
                "I5",
                format!(
                    "{vm} was reassigned; fenced: {is_fenced}, leased: {}",
                    status.value.leased
                ),
            );
        }
        if is_fenced && !is_confirmed_stopped(known) {
            self.counts.failovers += 1;
        }
    }

    fn check_status_write(&mut self, before: &ClusterView, txn: &SimTxn, vm: VmId, status: &plasmavmc_types::VmStatus) {
        let TxnAuthor::Agent(site) = txn.author else {
            return self.report_violation("one writer", format!("{:?} wrote the status of {vm}", txn.author));
        };
        let host = self.sites[site].host;
        let placement = before.vms.get(&vm).and_then(|vm| vm.placement.as_ref());
        let is_own = placement.is_some_and(|at| at.value.host == host && at.value.incarnation == status.incarnation);
        if !is_own {
            self.report_violation(
                "I6",
                format!(
                    "{} wrote the status of {vm}, which is not its own",
                    self.sites[site].name
                ),
            );
        }
        let session = before.hosts.get(&host).and_then(|host| host.session.as_ref());
        // A write from an earlier boot may arrive while its session is still open.
        let me = &self.sites[site];
        let is_mine = |session: &plasmavmc_types::Session| {
            session.is_open()
                && (session.instance == me.instance || me.past_boots.contains(&(session.instance, session.boot_id)))
        };
        if !session.is_some_and(|session| is_mine(&session.value)) {
            let name = me.name.clone();
            self.report_violation("I6", format!("{name} wrote the status of {vm} outside its session"));
        }
        let is_finished = matches!(status.state, ObservedState::Stopped | ObservedState::Failed { .. });
        let lives = self.sites[site]
            .live_qemu(vm)
            .is_some_and(|qemu| qemu.attempt == status.attempt);
        if is_finished && lives {
            self.report_violation(
                "the owner's word",
                format!("{vm} was said to run nowhere, and its process lives"),
            );
        }
        let old = before.vms.get(&vm).and_then(|vm| vm.current_status());
        let is_claim = old.is_none_or(|old| old.value.attempt != status.attempt);
        if is_claim && !self.checker.claimed.insert(status.attempt) {
            self.report_violation("one attempt", format!("{vm} was claimed twice for one attempt"));
        }
        let launches = |entry: &host::SimVmEntry| matches!(entry.work, Some(VmWork::Launch { .. }));
        let is_here = self.sites[site].live_qemu(vm).is_some()
            || self.vm_entry_mut(site, vm).is_some_and(|entry| launches(entry));
        if (is_claim || is_finished) && is_here && self.sites[site].powered {
            self.report_violation("one attempt", format!("{vm} is here, and its host says {status:?}"));
        }
    }

    /// Checks that an operation ends only once.
    fn check_operation(&mut self, before: &ClusterView, operation: &Operation) {
        let known = before.operations.get(&operation.id);
        if known.is_some_and(|known| known.value.is_finished()) {
            self.report_violation("operations end once", format!("{operation:?}"));
        }
        let Some((vm, kind)) = operation.as_lifecycle() else {
            return;
        };
        let status = before.vms.get(&vm).and_then(|vm| vm.status.as_ref());
        match (kind, &operation.state) {
            (OperationKind::Pause, OperationState::Done) => {
                let paused = status.map(|status| (vm, status.value.attempt));
                self.checker.paused.extend(paused);
            }
            (OperationKind::Resume | OperationKind::Reset, _) => drop(self.checker.paused.remove(&vm)),
            _ => {}
        }
    }

    /// Only VMs that were paused because of a full disk may resume by themselves, not those that a client paused.
    pub fn check_resume(&mut self, vm: VmId, attempt: AttemptId) {
        if self.checker.paused.get(&vm) == Some(&attempt) {
            let name = self.vm_name(vm);
            self.report_violation(
                "paused is paused",
                format!("{name} goes on, and a client has paused it"),
            );
        }
    }

    /// Checks that no process of the VM exists on the host, and that the host has claimed the VM if its session is
    /// still valid.
    pub fn check_launch(&mut self, site: usize, vm: VmId, attempt: AttemptId) {
        let here = &self.sites[site];
        let view = self.store.latest_view();
        let stored = view.hosts.get(&here.host).and_then(|host| host.session.as_ref());
        let own = here.server.as_ref().and_then(|server| server.contact.rights.session);
        let status = view.vms.get(&vm).and_then(|vm| vm.current_status());
        let is_claimed = status.is_some_and(|status| status.value.attempt == attempt);
        let is_in_session = own.is_some_and(|own| own.revision == revision_of(stored));
        // The controller may move a VM with replicas until its keeper has approved the start.
        let has_replicas = view.vms.get(&vm).is_some_and(|vm| vm.replicas.is_some());
        if here.live_qemu(vm).is_some() || (is_in_session && !is_claimed && !has_replicas) {
            let text = format!("{} starts {} as {attempt}: {status:?}", here.name, self.vm_name(vm));
            self.report_violation("one attempt", text);
        }
    }

    /// Checks that a QEMU that is killed without an order has lost its VM: another attempt has it, or it was deleted.
    pub fn check_kill(&mut self, site: usize, vm: VmId, why: &str) {
        let Some(qemu) = self.sites[site].qemus.get(&vm).copied() else {
            return;
        };
        let host = self.sites[site].host;
        let view = self.store.latest_view().clone();
        let Some(known) = view.vms.get(&vm) else { return };
        let is_deleted = known.record.as_ref().is_none_or(|record| record.value.is_deleted());
        let placement = known.placement.as_ref().map(|placement| placement.value);
        let is_moved = placement.is_none_or(|at| at.host != host || at.incarnation > qemu.incarnation);
        let is_claimed = known
            .status
            .as_ref()
            .is_some_and(|status| status.value.attempt != qemu.attempt);
        if !(is_deleted || is_moved || is_claimed) {
            self.report_violation(
                "kill without proof",
                format!("{vm} on {} ({why})", self.sites[site].name),
            );
        }
    }

    pub fn check_thaw(&mut self, site: usize, vm: VmId) {
        let (local, host) = (self.local_ms(site), self.sites[site].host);
        let view = self.store.latest_view().clone();
        let Some(qemu) = self.sites[site].qemus.get(&vm).copied() else {
            return;
        };
        let placement = view
            .vms
            .get(&vm)
            .and_then(|vm| vm.placement.as_ref())
            .map(|placement| placement.value);
        // An order that is seconds late may reach the guard after a migration. That guest still executes nothing.
        let has_left = qemu.run == SimRunState::PostMigrate;
        if !has_left && !placement.is_some_and(|at| at.host == host && at.incarnation == qemu.incarnation) {
            let name = self.sites[site].name.clone();
            self.report_violation("thaw without proof", format!("{vm} on {name} is placed {placement:?}"));
        }
        let is_ahead = self.sites[site]
            .guard
            .as_ref()
            .is_some_and(|guard| guard.deadman.may_thaw(local));
        if qemu.leased && !is_ahead {
            self.report_violation("thaw without proof", format!("{vm}: the deadline has passed"));
        }
    }

    fn count_fence(&mut self, host: HostId) {
        self.counts.fences += 1;
        let leader = self.store.leader;
        let is_healthy = self.sites.iter().any(|site| {
            let hears = leader.is_some_and(|leader| self.are_connected(leader, site.index));
            site.host == host && !site.is_clone && site.is_up() && hears
        });
        if is_healthy {
            self.counts.false_fences += 1;
        }
    }

    /// The differences between the cluster and its desired state; empty if there are none.
    pub fn convergence_gaps(&self) -> Vec<String> {
        let view = self.store.latest_view();
        let mut missing = Vec::new();
        for (vm, known) in view.vms.iter().filter(|(vm, _)| !self.is_stranded(**vm)) {
            missing.extend(self.replica_convergence_gap(*vm));
            let Some(record) = &known.record else { continue };
            let name = self.vm_name(*vm);
            let running: Vec<&crate::world::host::SimHost> =
                self.sites.iter().filter(|site| site.is_executing(*vm)).collect();
            let living = self.sites.iter().filter(|site| site.live_qemu(*vm).is_some()).count();
            let status = known.current_status().map(|status| &status.value);
            let state = status.map(|status| &status.state);
            let is_on = record.value.power() == DesiredPower::On && !record.value.is_deleted();
            if status.is_some_and(|status| no_space_reason(status).is_some()) {
                missing.push(format!("{name} waits for room, and there is some"));
            }
            let points = known.restore_points.as_ref().map(|points| &points.value);
            if let Some(operation) = points.and_then(|it| {
                it.stopped_by
                    .or(it.replacing)
                    .or(it.disk_move.as_ref().map(|it| it.operation))
            }) {
                missing.push(format!("{name} still waits for operation {operation}"));
            }
            if !is_on {
                let is_off = matches!(state, None | Some(ObservedState::Stopped));
                if living > 0 || !is_off || record.value.is_deleted() {
                    missing.push(format!("{name} is wanted off, {living} of it live, {state:?}"));
                }
                continue;
            }
            let is_paused = self.sites.iter().any(|site| {
                site.qemus.get(vm).is_some_and(|qemu| {
                    matches!(qemu.run, SimRunState::Paused(_)) && !qemu.freeze_mark && !qemu.stopped
                })
            });
            if matches!(state, Some(ObservedState::Failed { .. })) || is_paused {
                continue;
            }
            let is_converged = running.len() == 1
                && living == 1
                && state == Some(&ObservedState::Running)
                && known
                    .placement
                    .as_ref()
                    .is_some_and(|at| at.value.host == running[0].host);
            if !is_converged {
                let at = known.placement.as_ref().map(|at| self.host_name(at.value.host));
                missing.push(format!(
                    "{name}: {} execute, {living} live, placed on {at:?}, {state:?}",
                    running.len()
                ));
            }
        }
        missing.extend(self.unfinished_work());
        missing.extend(self.fence_gaps());
        if missing.is_empty() {
            return self.unlisted_problems();
        }
        missing
    }

    fn unfinished_work(&self) -> Vec<String> {
        let view = self.store.latest_view();
        let mut missing = Vec::new();
        let migrating = view.vms.iter().filter(|(_, vm)| vm.migration.is_some());
        missing.extend(migrating.map(|(vm, _)| format!("the migration of {} is left", self.vm_name(*vm))));
        let open = view
            .operations
            .values()
            .filter(|operation| !operation.value.is_finished() && !self.is_operation_doomed(&operation.value));
        missing.extend(open.map(|operation| format!("{:?} has not ended", operation.value)));
        for site in &self.sites {
            let entries = site.server.iter().flat_map(|server| &server.entries);
            let busy = entries
                .filter(|(_, entry)| entry.adoption_failed || entry.activity.is_some() || entry.writing.is_some());
            missing.extend(busy.map(|(vm, _)| format!("{} is busy with {}", site.name, self.vm_name(*vm))));
        }
        for site in &self.sites {
            let left = site.qemus.keys().filter(|vm| deleted_at_ms(view, **vm).is_some());
            missing.extend(left.map(|vm| format!("{} is deleted, and has a QEMU on {}", self.vm_name(*vm), site.name)));
        }
        let names = view.names.values().filter(|vm| !view.vms.contains_key(&vm.value));
        missing.extend(names.map(|vm| format!("{} is no more, and has its name", self.vm_name(vm.value))));
        missing
    }

    fn is_operation_doomed(&self, operation: &Operation) -> bool {
        operation.as_lifecycle().is_some_and(|(vm, _)| self.is_stranded(vm))
    }

    /// Checks that every VM runs, although the one failure has not been repaired. A resync may pause it briefly.
    pub fn check_vms_survive(&mut self, from_ms: u64, until_ms: u64) {
        self.run_until(from_ms);
        let mut down = self.checker.acknowledged.clone();
        for at_ms in (from_ms..until_ms).step_by(100) {
            self.run_until(at_ms);
            down.retain(|vm| !self.sites.iter().any(|site| site.is_executing(*vm)));
        }
        for vm in down {
            self.report_violation("survives one failure", format!("{} does not run", self.vm_name(vm)));
        }
    }

    /// Checks that acknowledged VMs still exist unless they were deleted, and that operations finished in time.
    pub fn check_final_state(&mut self) {
        let view = self.store.latest_view().clone();
        self.counts.stranded += view.vms.keys().filter(|vm| self.is_stranded(**vm)).count() as u64;
        // A guest that ignores a stop may use up all the time.
        let too_late = |operation: &Stored<Operation>| match &operation.value.state {
            OperationState::Failed(error) => {
                error.code == Code::DeadlineExceeded.grpc_number() && !error.is(Reason::GuestDidNotPowerOff)
            }
            _ => false,
        };
        let in_time = std::mem::take(&mut self.checker.must_finish);
        let ended = in_time.iter().filter_map(|operation| view.operations.get(operation));
        for operation in ended.filter(|operation| too_late(operation)) {
            if self.is_operation_doomed(&operation.value) {
                continue;
            }
            self.report_violation("done in time", format!("{:?}", operation.value));
        }
        let lost = |vm: &&VmId| view.vms.get(vm).is_none_or(|vm| vm.record.is_none());
        let kept = self.checker.acknowledged.difference(&self.checker.deleted);
        let lost: Vec<VmId> = kept.filter(lost).copied().collect();
        for vm in lost {
            self.report_violation("nothing is lost", format!("{vm} was acknowledged, and is no more"));
        }
    }
}

//! External events: faults, repairs and clients.

mod describe;

use plasmavmc_core::migration;
use plasmavmc_core::operations::action::VmAction;
use plasmavmc_core::operations::cancel::cancel;
use plasmavmc_core::quorum::MemberId;
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{
    Departure, DeparturePolicy, HaPolicy, HostMode, ObservedState, OperationKind, PauseCause, QemuExit, Timings, VmId,
    VmSpecFields,
};

use crate::breaks::Break;
use crate::ids;
use crate::store::{SimTxn, TxnAuthor};
use crate::world::host::{SimQemu, SimRunState};
use crate::world::replicas::{DiskRequest, StorageFault};
use crate::world::{SimEvent, World};

/// How long guests may take to power off before their host goes down.
const DEPARTURE_TIMEOUT_MS: u64 = 10_000;
const MIGRATION_TIMEOUT_MS: u64 = 4000;
/// An operation with this much time left must finish in time once all faults are repaired.
const MIN_OPERATION_TIME_MS: u64 = 70_000;

/// An external event. Hosts are given by their index in the setup, VMs by their number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExternalEvent {
    PowerOff(usize),
    PowerOn(usize, u64),
    KillServer(usize),
    StartServer(usize),
    KillGuard(usize),
    /// Prevents new guards on this host, or allows them again.
    BreakGuard(usize, bool),
    /// Blocks the guard for this time.
    BlockGuard(usize, u64),
    Pause(usize),
    Resume(usize),
    /// Suspends the host to RAM, and wakes it later.
    Suspend(usize),
    Wake(usize),
    /// Drops all messages to and from the host.
    Isolate(usize),
    Reconnect(usize),
    CutOneWay(usize, usize),
    RestoreLink(usize, usize),
    CutAll,
    RestoreAllLinks,
    SlowStore(usize, u64),
    Lag(usize, u64),
    ReadOnly(usize, bool),
    /// The disk of its store stands still, or goes on.
    StallDisk(usize, bool),
    /// Leaders take it for silent, whatever the voters say, or no longer.
    Suspect(usize, bool),
    /// Leaders change the voters to these.
    Voters(Vec<MemberId>),
    /// Forces a change of leader: to this member, if possible.
    ForceLeader(usize),
    /// The server dies, and returns with an empty store.
    Reseed(usize),
    /// Copies the disk of the store; a later event rolls it back to that copy while the server is briefly down.
    CopyDisk(usize),
    RollBackDisk(usize),
    /// The server restarts with the state of that copy. Its log is whole, but it does not know what of it is committed.
    Replay(usize),
    Create(u64),
    Operation(u64, OperationKind),
    /// Migrates a VM to this host.
    Migrate(u64, usize),
    Delete(u64, bool),
    Ha(u64, HaPolicy),
    /// Allows a VM only on these hosts.
    Pin(u64, Vec<usize>),
    Mode(usize, HostMode),
    /// Prepares a host for its shutdown.
    Depart(usize, DeparturePolicy),
    /// Drains a host, and has its VMs migrated.
    DrainLive(usize),
    /// Prepares a host for its shutdown, with some time for its VMs to migrate.
    DepartLive(usize),
    GuestDies(u64),
    GuestPowersOff(u64),
    /// One of its writes finds the disk full, so the guest is halted.
    GuestHalts(u64),
    /// The guest agent, or QEMU's monitor, stops answering, or answers again.
    AgentSilent(u64, bool),
    MonitorSilent(u64, bool),
    /// Cancels the newest operation, if it has not started.
    Cancel(u64),
    /// The pools of a host are full, or have space again.
    PoolsFull(usize, bool),
    /// The QEMU of this VM fails to start on this host, or works again.
    LaunchFails(u64, usize, bool),
    /// Sets new timings for the cluster.
    Timings(Timings),
    /// An operator removes a host and confirms that it is dead.
    RemoveDeadHost(usize),
    Storage(usize, StorageFault),
    /// An admin recovers a VM from the older replica on this host.
    Recover(u64, usize),
    Disks(u64, DiskRequest),
    Heal,
}

fn edit_spec(view: &ClusterView, number: u64, edit: impl FnOnce(&mut VmSpecFields)) -> Option<Transaction> {
    let record = view.vms.get(&ids::vm(number))?.record.as_ref()?;
    let next = record.value.with_spec(record.value.spec().edit(edit).ok()?).ok()?;
    let change = Transaction::new().expect(Key::VmRecord(next.id()), record.revision);
    Some(change.put(Entry::VmRecord(next.id(), next)))
}

impl World {
    pub fn apply_external_event(&mut self, what: ExternalEvent) {
        let text = self.describe_event(&what);
        if !what.is_client_call() {
            self.log_fact(|| format!("> {text}"));
        }
        match what {
            ExternalEvent::PowerOff(site) => self.power_off_host(site),
            ExternalEvent::PowerOn(site, duration_ms) => self.power_on_host(site, duration_ms),
            ExternalEvent::KillServer(site) => self.stop_server(site, "is killed"),
            ExternalEvent::StartServer(site) => self.start_server(site),
            ExternalEvent::KillGuard(site) => self.kill_guard(site),
            ExternalEvent::Pause(site) if self.sites[site].powered => self.pause_host(site),
            ExternalEvent::Pause(_) => {}
            ExternalEvent::BreakGuard(site, is_broken) => self.set_guard_broken(site, is_broken),
            ExternalEvent::BlockGuard(site, for_ms) => self.block_guard(site, for_ms),
            ExternalEvent::Suspend(site) => self.suspend_host(site),
            ExternalEvent::Wake(site) => self.wake_host(site),
            ExternalEvent::Resume(site) => self.sites[site].paused = false,
            ExternalEvent::Isolate(site) => self.isolate_site(site),
            ExternalEvent::Reconnect(site) => self.cut_links.retain(|(from, to)| *from != site && *to != site),
            ExternalEvent::CutOneWay(from, to) => drop(self.cut_links.insert((from, to))),
            ExternalEvent::RestoreLink(from, to) => drop(self.cut_links.remove(&(from, to))),
            ExternalEvent::CutAll => (0..self.sites.len()).for_each(|site| self.isolate_site(site)),
            ExternalEvent::RestoreAllLinks => self.cut_links.clear(),
            ExternalEvent::SlowStore(site, ms) => self.sites[site].commit_delay_ms = ms,
            ExternalEvent::Lag(site, ms) => self.sites[site].lag_ms = ms,
            ExternalEvent::ReadOnly(site, active) => self.sites[site].read_only = active,
            ExternalEvent::StallDisk(site, active) => self.sites[site].is_disk_stalled = active,
            ExternalEvent::Suspect(site, active) => {
                self.sites[site].is_suspected = active;
                self.checker.suspected.insert(self.sites[site].host);
            }
            ExternalEvent::Voters(voters) => self.store.wanted_voters = voters.into_iter().collect(),
            ExternalEvent::ForceLeader(site) => self.force_leader(site),
            ExternalEvent::Reseed(site) => {
                self.stop_server(site, "is killed, and its store is lost");
                self.sites[site].applied = 0;
                self.schedule_in(300, SimEvent::StartServer { site });
            }
            ExternalEvent::CopyDisk(site) => self.sites[site].backup_index = Some(self.sites[site].synced),
            ExternalEvent::RollBackDisk(site) => self.roll_back_disk(site),
            ExternalEvent::Replay(site) => self.restart_with_older_state(site),
            ExternalEvent::Storage(site, fault) => self.inject_storage_fault(site, fault),
            ExternalEvent::Heal => self.heal_all_faults(),
            ExternalEvent::GuestDies(vm) => self.crash_guest(ids::vm(vm)),
            ExternalEvent::GuestPowersOff(vm) => self.power_off_guest(ids::vm(vm)),
            ExternalEvent::GuestHalts(vm) => self.edit_qemu(vm, |qemu| {
                if qemu.is_executing() {
                    qemu.run = SimRunState::Paused(PauseCause::IoError);
                }
            }),
            ExternalEvent::AgentSilent(vm, active) => self.edit_qemu(vm, |qemu| qemu.agent_is_silent = active),
            ExternalEvent::MonitorSilent(vm, active) => self.edit_qemu(vm, |qemu| qemu.monitor_is_silent = active),
            ExternalEvent::PoolsFull(site, active) => self.sites[site].is_full = active,
            ExternalEvent::LaunchFails(vm, site, true) => drop(self.failing_launches.insert((site, ids::vm(vm)))),
            ExternalEvent::LaunchFails(vm, site, false) => drop(self.failing_launches.remove(&(site, ids::vm(vm)))),
            call => self.handle_client_call(&call),
        }
    }

    fn isolate_site(&mut self, site: usize) {
        for other in (0..self.sites.len()).filter(|other| *other != site) {
            self.cut_links.insert((site, other));
            self.cut_links.insert((other, site));
        }
    }

    fn force_leader(&mut self, site: usize) {
        let may = self.sites[site].voter && self.has_quorum(site) && self.store.leader != Some(site);
        if may && !self.sites[site].read_only {
            self.become_leader(site);
        }
    }

    /// Repairs everything: all machines, processes and links work again.
    fn heal_all_faults(&mut self) {
        self.healed = true;
        let until_ms = self.wall_ms(0) + MIN_OPERATION_TIME_MS;
        let view = self.store.latest_view();
        let open = view
            .operations
            .values()
            .filter(|operation| !operation.value.is_finished());
        let in_time = open.filter(|operation| operation.value.deadline_ms > until_ms);
        self.checker.must_finish = in_time.map(|operation| operation.value.id).collect();
        self.cut_links.clear();
        self.failing_launches.clear();
        self.store.wanted_voters = super::voters::first_voters(&self.setup);
        for site in 0..self.sites.len() {
            let here = &mut self.sites[site];
            (here.commit_delay_ms, here.lag_ms, here.read_only) = (0, 0, false);
            here.is_full = false;
            here.is_disk_stalled = false;
            here.is_suspected = false;
            for qemu in here.qemus.values_mut() {
                (qemu.agent_is_silent, qemu.monitor_is_silent) = (false, false);
            }
            (here.guard_broken, here.guard_blocked_until_ms) = (false, 0);
            self.inject_storage_fault(site, StorageFault::Repair);
            self.wake_host(site);
            let here = &self.sites[site];
            if here.is_clone && !here.powered {
                continue;
            }
            self.power_on_host(site, 500);
            self.schedule_in(600, SimEvent::StartServer { site });
        }
    }

    fn edit_qemu(&mut self, vm: u64, edit: impl FnOnce(&mut SimQemu)) {
        let mut qemus = self
            .sites
            .iter_mut()
            .filter_map(|site| site.qemus.get_mut(&ids::vm(vm)));
        if let Some(qemu) = qemus.find(|qemu| qemu.is_alive()) {
            edit(qemu);
        }
    }

    fn crash_guest(&mut self, vm: VmId) {
        let at = self
            .sites
            .iter()
            .find(|site| site.is_executing(vm))
            .map(|site| site.index);
        if let Some(site) = at {
            self.kill_qemu(site, vm, QemuExit::Signal(11));
        }
    }

    fn power_off_guest(&mut self, vm: VmId) {
        let Some(site) = self.sites.iter().find(|site| site.is_executing(vm)) else {
            return;
        };
        let Some(qemu) = site.qemus.get(&vm).filter(|qemu| qemu.run == SimRunState::Running) else {
            return;
        };
        let (site, attempt) = (site.index, qemu.attempt);
        self.schedule_in(1, SimEvent::PowersOff { site, vm, attempt });
    }

    /// A client's request, checked by the real admission rules against the stored state.
    fn handle_client_call(&mut self, call: &ExternalEvent) {
        let now_ms = crate::setup::START_WALL_MS + self.now_ms;
        let view = self.store.latest_view().clone();
        let change = match call {
            ExternalEvent::Create(number) => {
                self.operations += 1;
                let operation = self.operations;
                let index = usize::try_from(*number).unwrap_or(0).saturating_sub(1);
                let setup = self.setup.vms.get(index);
                setup.and_then(|vm| vm.create_transaction(*number, operation, now_ms))
            }
            ExternalEvent::Ha(number, policy) => edit_spec(&view, *number, |fields| fields.ha = *policy),
            ExternalEvent::Pin(number, sites) => edit_spec(&view, *number, |fields| {
                let names = sites.iter().filter_map(|site| self.sites[*site].name.parse().ok());
                fields.affinity.hosts = names.collect();
            }),
            ExternalEvent::Mode(..)
            | ExternalEvent::Depart(..)
            | ExternalEvent::DrainLive(_)
            | ExternalEvent::DepartLive(_)
            | ExternalEvent::RemoveDeadHost(_) => self.host_call_transaction(call, &view, now_ms),
            ExternalEvent::Operation(number, kind) => self.admit_operation(ids::vm(*number), *kind, false, now_ms),
            ExternalEvent::Migrate(number, site) => self.migration_transaction(ids::vm(*number), *site, now_ms),
            ExternalEvent::Recover(number, site) => self.recover_from_replica(ids::vm(*number), *site),
            ExternalEvent::Disks(number, request) => self.disk_request_transaction(ids::vm(*number), *request, now_ms),
            ExternalEvent::Cancel(number) => {
                let open = view.open_operations(ids::vm(*number));
                let vm = view.vms.get(&ids::vm(*number));
                open.last().and_then(|operation| cancel(operation, vm, now_ms).ok())
            }
            ExternalEvent::Delete(number, force) => {
                self.admit_operation(ids::vm(*number), OperationKind::Delete, *force, now_ms)
            }
            ExternalEvent::Timings(_) => Some(Transaction::new()),
            _ => None,
        };
        let text = self.describe_event(call);
        let Some(change) = change else {
            return self.log_fact(|| format!("> {text}: refused"));
        };
        let mut txn = SimTxn::new(change, TxnAuthor::Client, "call");
        if let ExternalEvent::Timings(timings) = call {
            txn.timings = Some(*timings);
        }
        let done = self.propose_as_client(txn);
        self.log_fact(|| format!("> {text}: {}", if done { "done" } else { "nobody leads" }));
        match call {
            ExternalEvent::Create(number) if done => drop(self.checker.acknowledged.insert(ids::vm(*number))),
            ExternalEvent::Delete(number, _) if done => drop(self.checker.deleted.insert(ids::vm(*number))),
            _ => {}
        }
    }

    /// An operator's request about a host.
    fn host_call_transaction(&self, call: &ExternalEvent, view: &ClusterView, now_ms: u64) -> Option<Transaction> {
        let set_mode = |site: usize, mode, migrations| {
            let record = view.hosts.get(&self.sites[site].host)?.record.as_ref()?;
            let change = Transaction::new().expect(Key::HostRecord(record.value.id()), record.revision);
            let next = record.value.with_mode(mode).with_departure(None);
            Some(change.put(next.with_parallel_migrations(migrations)))
        };
        let depart = |site: usize, leaving, migrate_until_ms: u64| {
            let host = view.hosts.get(&self.sites[site].host)?;
            let (record, session) = (host.record.as_ref()?, host.session.as_ref()?);
            let id = record.value.id();
            let change = Transaction::new().expect(Key::HostRecord(id), record.revision);
            let departure = Departure {
                stage_ms: 0,
                ends_quorum: false,
                instance: session.value.instance,
                leaving,
                until_ms: now_ms.max(migrate_until_ms) + DEPARTURE_TIMEOUT_MS,
                migrate_until_ms,
            };
            let next = record.value.clone().with_departure(Some(departure));
            Some(change.expect(Key::Session(id), session.revision).put(next))
        };
        match call {
            ExternalEvent::Mode(site, mode) => set_mode(*site, *mode, 0),
            ExternalEvent::DrainLive(site) => {
                set_mode(*site, HostMode::Draining, migration::drain::DEFAULT_PARALLELISM)
            }
            ExternalEvent::Depart(site, leaving) => depart(*site, *leaving, 0),
            ExternalEvent::DepartLive(site) => depart(*site, DeparturePolicy::Move, now_ms + MIGRATION_TIMEOUT_MS),
            ExternalEvent::RemoveDeadHost(site) => {
                let host = self.sites[*site].host;
                let record = view.hosts.get(&host).and_then(|host| host.record.as_ref());
                record.map(|record| {
                    Transaction::new()
                        .expect(Key::HostRecord(host), record.revision)
                        .delete(Key::HostRecord(host))
                })
            }
            _ => None,
        }
    }

    fn admit_operation(&mut self, vm: VmId, kind: OperationKind, force: bool, now_ms: u64) -> Option<Transaction> {
        let view = self.store.latest_view().clone();
        let heartbeat_ages = self
            .store
            .leader
            .map(|leader| self.heartbeat_ages(leader))
            .unwrap_or_default();
        let action = VmAction {
            force_delete: force,
            ..VmAction::new(vm, kind)
        };
        let change = action.begin(&view, &heartbeat_ages, ids::operation(self.operations + 1), now_ms);
        self.operations += u64::from(change.is_ok());
        change.ok()
    }

    fn migration_transaction(&mut self, vm: VmId, site: usize, now_ms: u64) -> Option<Transaction> {
        let admitted = self.admit_operation(vm, OperationKind::Migrate, false, now_ms)?;
        let request = migration::MigrationRequest {
            vm,
            to: Some(self.sites[site].host),
            bandwidth_mb: None,
            operation: ids::operation(self.operations),
        };
        let heartbeat_ages = self.heartbeat_ages(self.store.leader?);

        let mut prepared = migration::prepare_record(self.store.latest_view(), &heartbeat_ages, request).ok()?;
        if self.has_break(Break::MigrationKeepsIncarnation) {
            prepared.to.placement.incarnation = prepared.from.placement.incarnation;
        }
        Some(migration::begin(admitted, vm, prepared))
    }

    /// Logs what a commit means in words.
    pub fn log_commit(&mut self, before: &plasmavmc_core::view::ClusterView, txn: &SimTxn) {
        for put in &txn.change.puts {
            match put {
                Entry::Session(host, session) => {
                    let name = self.host_name(*host);
                    self.log_fact(|| match session.is_open() {
                        true => format!("{name} opens session {}", session.epoch),
                        false => format!("{name} fenced"),
                    });
                }
                Entry::Placement(vm, placement) => {
                    let (vm, host, incarnation) =
                        (self.vm_name(*vm), self.host_name(placement.host), placement.incarnation);
                    self.log_fact(|| format!("{vm} placed on {host} (incarnation {incarnation}, {})", txn.label));
                }
                Entry::Status(vm, status) => self.log_vm_status(before, *vm, status, txn),
                _ => {}
            }
        }
        if txn.label == "wait"
            && let Some(decision) = &txn.change.decision
            && let Some(vm) = decision.vm
        {
            let name = self.vm_name(vm);
            let text = decision.text.clone();
            self.log_fact(|| format!("{name} waits: {text}"));
        }
        for part in &txn.change.deletes {
            if let Key::VmRecord(vm) = part {
                let name = self.vm_name(*vm);
                self.log_fact(|| format!("{name} is forgotten"));
            }
        }
    }

    fn log_vm_status(
        &mut self,
        before: &plasmavmc_core::view::ClusterView,
        vm: VmId,
        status: &plasmavmc_types::VmStatus,
        txn: &SimTxn,
    ) {
        let TxnAuthor::Agent(site) = txn.author else { return };
        let old = before
            .vms
            .get(&vm)
            .and_then(|vm| vm.current_status())
            .map(|status| &status.value);
        let is_same = old.is_some_and(|old| old.state == status.state && old.attempt == status.attempt);
        if is_same {
            return;
        }
        let state = match &status.state {
            ObservedState::Failed { reason } => format!("failed: {reason}"),
            state => state.vm_state().to_string(),
        };
        let leased = if status.leased { ", leased" } else { "" };
        let is_claim = old.is_none_or(|old| old.attempt != status.attempt);
        let what = if is_claim { "claims" } else { "says" };
        let (name, vm) = (self.sites[site].name.clone(), self.vm_name(vm));
        self.log_fact(|| format!("{name} {what} {vm}: {state}{leased}"));
    }
}

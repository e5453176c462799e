//! External events: faults, repairs and clients.

mod words;

use plasmavmc_core::migration;
use plasmavmc_core::operations::cancel::cancel;
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::{admit, admit_delete};
use plasmavmc_core::vms::visible;
use plasmavmc_types::{
    Departure, Exit, HaPolicy, HostMode, Leaving, ObservedState, OperationKind, PauseCause, Timings, VmId,
};

use crate::breaks::Break;
use crate::ids;
use crate::store::{By, Txn};
use crate::world::host::{Qemu, Run};
use crate::world::replicas::StorageFault;
use crate::world::{Event, World};

/// How long guests may take to power off before their host goes down.
const DEPARTS_WITHIN_MS: u64 = 10_000;
const MIGRATES_WITHIN_MS: u64 = 4000;
/// An operation with this much time left must finish in time once all faults are repaired.
const LEFT_MS: u64 = 70_000;

/// An external event. Hosts are given by their index in the setup, VMs by their number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outside {
    PowerOff(usize),
    PowerOn(usize, u64),
    KillServer(usize),
    StartServer(usize),
    KillGuard(usize),
    /// Prevents new guards on this host, or allows them again.
    BreakGuard(usize, bool),
    /// Blocks the guard for this time.
    HoldGuard(usize, u64),
    Pause(usize),
    Resume(usize),
    /// Suspends the host to RAM, and wakes it later.
    Suspend(usize),
    Wake(usize),
    /// Drops all messages to and from the host.
    Cut(usize),
    Join(usize),
    CutOneWay(usize, usize),
    Mend(usize, usize),
    CutAll,
    MendAll,
    Slow(usize, u64),
    Lag(usize, u64),
    ReadOnly(usize, bool),
    /// Forces a change of leader: to this member, if possible.
    Lead(usize),
    /// The server dies, and returns with an empty store.
    Reseed(usize),
    /// Copies the disk of the store; a later event sets it back to that copy while the server is briefly down.
    CopyDisk(usize),
    SetBack(usize),
    Create(u64),
    Ask(u64, OperationKind),
    /// Migrates a VM to this host.
    Migrate(u64, usize),
    Delete(u64, bool),
    Ha(u64, HaPolicy),
    Mode(usize, HostMode),
    /// Prepares a host for its shutdown.
    Depart(usize, Leaving),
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
    Full(usize, bool),
    /// The QEMU of this VM fails to start on this host, or works again.
    Broken(u64, usize, bool),
    /// Sets new timings for the cluster.
    Timings(Timings),
    /// An operator removes a host and confirms that it is dead.
    TakeOut(usize),
    Storage(usize, StorageFault),
    /// An admin recovers a VM from the older replica on this host.
    Recover(u64, usize),
    Heal,
}

impl World {
    pub fn outside(&mut self, what: Outside) {
        let text = self.told(&what);
        if !what.is_call() {
            self.fact(|| format!("> {text}"));
        }
        match what {
            Outside::PowerOff(site) => self.power_off(site),
            Outside::PowerOn(site, takes) => self.power_on(site, takes),
            Outside::KillServer(site) => self.stop_server(site, "is killed"),
            Outside::StartServer(site) => self.start_server(site),
            Outside::KillGuard(site) => self.kill_guard(site),
            Outside::Pause(site) if self.sites[site].powered => self.sites[site].paused = true,
            Outside::Pause(_) => {}
            Outside::BreakGuard(site, is_broken) => self.break_guard(site, is_broken),
            Outside::HoldGuard(site, for_ms) => self.hold_guard(site, for_ms),
            Outside::Suspend(site) => self.suspend(site),
            Outside::Wake(site) => self.wake(site),
            Outside::Resume(site) => self.sites[site].paused = false,
            Outside::Cut(site) => self.cut_site(site),
            Outside::Join(site) => self.cut.retain(|(from, to)| *from != site && *to != site),
            Outside::CutOneWay(from, to) => drop(self.cut.insert((from, to))),
            Outside::Mend(from, to) => drop(self.cut.remove(&(from, to))),
            Outside::CutAll => (0..self.sites.len()).for_each(|site| self.cut_site(site)),
            Outside::MendAll => self.cut.clear(),
            Outside::Slow(site, ms) => self.sites[site].slow_ms = ms,
            Outside::Lag(site, ms) => self.sites[site].lag_ms = ms,
            Outside::ReadOnly(site, is_so) => self.sites[site].read_only = is_so,
            Outside::Lead(site) => self.lead(site),
            Outside::Reseed(site) => {
                self.stop_server(site, "is killed, and its store is lost");
                self.sites[site].applied = 0;
                self.after(300, Event::StartServer { site });
            }
            Outside::CopyDisk(site) => self.sites[site].copy = Some(self.sites[site].synced),
            Outside::SetBack(site) => self.set_back(site),
            Outside::Storage(site, fault) => self.storage_fault(site, fault),
            Outside::Heal => self.heal(),
            Outside::GuestDies(vm) => self.guest_dies(ids::vm(vm)),
            Outside::GuestPowersOff(vm) => self.guest_powers_off(ids::vm(vm)),
            Outside::GuestHalts(vm) => self.edit_qemu(vm, |qemu| {
                if qemu.executes() {
                    qemu.run = Run::Paused(PauseCause::IoError);
                }
            }),
            Outside::AgentSilent(vm, is_so) => self.edit_qemu(vm, |qemu| qemu.agent_is_silent = is_so),
            Outside::MonitorSilent(vm, is_so) => self.edit_qemu(vm, |qemu| qemu.monitor_is_silent = is_so),
            Outside::Full(site, is_so) => self.sites[site].is_full = is_so,
            Outside::Broken(vm, site, true) => drop(self.broken.insert((site, ids::vm(vm)))),
            Outside::Broken(vm, site, false) => drop(self.broken.remove(&(site, ids::vm(vm)))),
            call => self.call(&call),
        }
    }

    fn cut_site(&mut self, site: usize) {
        for other in (0..self.sites.len()).filter(|other| *other != site) {
            self.cut.insert((site, other));
            self.cut.insert((other, site));
        }
    }

    fn lead(&mut self, site: usize) {
        let may = self.sites[site].voter && self.has_quorum(site) && self.store.leader != Some(site);
        if may && !self.sites[site].read_only {
            self.become_leader(site);
        }
    }

    /// Repairs everything: all machines, processes and links work again.
    fn heal(&mut self) {
        self.healed = true;
        let until_ms = self.wall_ms(0) + LEFT_MS;
        let view = self.store.newest();
        let open = view.operations.values().filter(|operation| !operation.value.is_ended());
        let in_time = open.filter(|operation| operation.value.deadline_ms > until_ms);
        self.check.in_time = in_time.map(|operation| operation.value.id).collect();
        self.cut.clear();
        self.broken.clear();
        for site in 0..self.sites.len() {
            let here = &mut self.sites[site];
            (here.slow_ms, here.lag_ms, here.read_only) = (0, 0, false);
            here.is_full = false;
            for qemu in here.qemus.values_mut() {
                (qemu.agent_is_silent, qemu.monitor_is_silent) = (false, false);
            }
            (here.guard_broken, here.guard_held_ms) = (false, 0);
            self.storage_fault(site, StorageFault::Repair);
            self.wake(site);
            let here = &self.sites[site];
            if here.is_clone && !here.powered {
                continue;
            }
            self.power_on(site, 500);
            self.after(600, Event::StartServer { site });
        }
    }

    fn edit_qemu(&mut self, vm: u64, edit: impl FnOnce(&mut Qemu)) {
        let mut qemus = self
            .sites
            .iter_mut()
            .filter_map(|site| site.qemus.get_mut(&ids::vm(vm)));
        if let Some(qemu) = qemus.find(|qemu| qemu.lives()) {
            edit(qemu);
        }
    }

    fn guest_dies(&mut self, vm: VmId) {
        let at = self.sites.iter().find(|site| site.executes(vm)).map(|site| site.index);
        if let Some(site) = at {
            self.kill_qemu(site, vm, Exit::Signal(11));
        }
    }

    fn guest_powers_off(&mut self, vm: VmId) {
        let Some(site) = self.sites.iter().find(|site| site.executes(vm)) else {
            return;
        };
        let Some(qemu) = site.qemus.get(&vm).filter(|qemu| qemu.run == Run::Running) else {
            return;
        };
        let (site, attempt) = (site.index, qemu.attempt);
        self.after(1, Event::PowersOff { site, vm, attempt });
    }

    /// A client's request, checked by the real admission rules against the stored state.
    fn call(&mut self, call: &Outside) {
        let now_ms = crate::setup::WALL_MS + self.now_ms;
        let view = self.store.newest().clone();
        let change = match call {
            Outside::Create(number) => {
                self.operations += 1;
                let operation = self.operations;
                let index = usize::try_from(*number).unwrap_or(0).saturating_sub(1);
                let setup = self.setup.vms.get(index);
                setup.and_then(|vm| vm.create(*number, operation, now_ms))
            }
            Outside::Ha(number, policy) => view.vms.get(&ids::vm(*number)).and_then(|vm| {
                let record = vm.record.as_ref()?;
                let spec = record.value.spec().edit(|fields| fields.ha = *policy).ok()?;
                let next = record.value.with_spec(spec).ok()?;
                let change = Transaction::new().expect(Key::VmRecord(ids::vm(*number)), record.revision);
                Some(change.put(Entry::VmRecord(next.id(), next)))
            }),
            Outside::Mode(..)
            | Outside::Depart(..)
            | Outside::DrainLive(_)
            | Outside::DepartLive(_)
            | Outside::TakeOut(_) => self.call_of_host(call, &view, now_ms),
            Outside::Ask(number, kind) => self.ask(ids::vm(*number), *kind, false, now_ms),
            Outside::Migrate(number, site) => self.migrate(ids::vm(*number), *site, now_ms),
            Outside::Recover(number, site) => self.recover_from_replica(ids::vm(*number), *site),
            Outside::Cancel(number) => {
                let open = view.open_operations(ids::vm(*number));
                let vm = view.vms.get(&ids::vm(*number));
                open.last().and_then(|operation| cancel(operation, vm, now_ms).ok())
            }
            Outside::Delete(number, force) => self.ask(ids::vm(*number), OperationKind::Delete, *force, now_ms),
            Outside::Timings(_) => Some(Transaction::new()),
            _ => None,
        };
        let text = self.told(call);
        let Some(change) = change else {
            return self.fact(|| format!("> {text}: refused"));
        };
        let mut txn = Txn::of(change, By::Client, "call");
        if let Outside::Timings(timings) = call {
            txn.timings = Some(*timings);
        }
        let done = self.propose_as_client(txn);
        self.fact(|| format!("> {text}: {}", if done { "done" } else { "nobody leads" }));
        match call {
            Outside::Create(number) if done => drop(self.check.acknowledged.insert(ids::vm(*number))),
            Outside::Delete(number, _) if done => drop(self.check.deleted.insert(ids::vm(*number))),
            _ => {}
        }
    }

    /// An operator's request about a host.
    fn call_of_host(&self, call: &Outside, view: &ClusterView, now_ms: u64) -> Option<Transaction> {
        let set_mode = |site: usize, mode, migrations| {
            let record = view.hosts.get(&self.sites[site].host)?.record.as_ref()?;
            let change = Transaction::new().expect(Key::HostRecord(record.value.id()), record.revision);
            let next = record.value.with_mode(mode).with_departure(None);
            Some(change.put(next.with_migrations(migrations)))
        };
        let depart = |site: usize, leaving, migrate_until_ms: u64| {
            let host = view.hosts.get(&self.sites[site].host)?;
            let (record, session) = (host.record.as_ref()?, host.session.as_ref()?);
            let id = record.value.id();
            let change = Transaction::new().expect(Key::HostRecord(id), record.revision);
            let departure = Departure {
                instance: session.value.instance,
                leaving,
                until_ms: now_ms.max(migrate_until_ms) + DEPARTS_WITHIN_MS,
                migrate_until_ms,
            };
            let next = record.value.clone().with_departure(Some(departure));
            Some(change.expect(Key::Session(id), session.revision).put(next))
        };
        match call {
            Outside::Mode(site, mode) => set_mode(*site, *mode, 0),
            Outside::DrainLive(site) => set_mode(*site, HostMode::Draining, migration::drain::AT_A_TIME),
            Outside::Depart(site, leaving) => depart(*site, *leaving, 0),
            Outside::DepartLive(site) => depart(*site, Leaving::Move, now_ms + MIGRATES_WITHIN_MS),
            Outside::TakeOut(site) => {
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

    fn ask(&mut self, vm: VmId, kind: OperationKind, force: bool, now_ms: u64) -> Option<Transaction> {
        let view = self.store.newest().clone();
        let known = view.vms.get(&vm)?;
        let heard = self.store.leader.map(|leader| self.heard(leader)).unwrap_or_default();
        let shown = visible::vm(&view, &heard, vm);
        let open = view.open_operations(vm);
        let admitted = match kind {
            OperationKind::Delete => admit_delete(force, known, &open, &shown),
            kind => admit(kind, known, &open, &shown),
        };
        let admission = admitted.ok()?;
        self.operations += 1;
        let operation = admission.operation(ids::operation(self.operations), kind, vm, known.name()?.clone(), now_ms);
        Some(admission.into_change(operation))
    }

    fn migrate(&mut self, vm: VmId, site: usize, now_ms: u64) -> Option<Transaction> {
        let admitted = self.ask(vm, OperationKind::Migrate, false, now_ms)?;
        let request = migration::Request {
            vm,
            to: Some(self.sites[site].host),
            bandwidth_mb: None,
            operation: ids::operation(self.operations),
        };
        let heard = self.heard(self.store.leader?);

        let mut prepared = migration::prepare(self.store.newest(), &heard, request).ok()?;
        if self.breaks(Break::MigrationKeepsIncarnation) {
            prepared.to.placement.incarnation = prepared.from.placement.incarnation;
        }
        Some(migration::begin(admitted, vm, prepared))
    }

    /// Logs what a commit means in words.
    pub fn note_commit(&mut self, before: &plasmavmc_core::view::ClusterView, txn: &Txn) {
        for put in &txn.change.puts {
            match put {
                Entry::Session(host, session) => {
                    let name = self.host_name(*host);
                    self.fact(|| match session.is_open() {
                        true => format!("{name} opens session {}", session.epoch),
                        false => format!("{name} fenced"),
                    });
                }
                Entry::Placement(vm, placement) => {
                    let (vm, host, incarnation) =
                        (self.vm_name(*vm), self.host_name(placement.host), placement.incarnation);
                    self.fact(|| format!("{vm} placed on {host} (incarnation {incarnation}, {})", txn.what));
                }
                Entry::Status(vm, status) => self.note_status(before, *vm, status, txn),
                _ => {}
            }
        }
        if txn.what == "wait"
            && let Some(decision) = &txn.change.decision
            && let Some(vm) = decision.vm
        {
            let name = self.vm_name(vm);
            let text = decision.text.clone();
            self.fact(|| format!("{name} waits: {text}"));
        }
        for part in &txn.change.deletes {
            if let Key::VmRecord(vm) = part {
                let name = self.vm_name(*vm);
                self.fact(|| format!("{name} is forgotten"));
            }
        }
    }

    fn note_status(
        &mut self,
        before: &plasmavmc_core::view::ClusterView,
        vm: VmId,
        status: &plasmavmc_types::VmStatus,
        txn: &Txn,
    ) {
        let By::Agent(site) = txn.by else { return };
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
        self.fact(|| format!("{name} {what} {vm}: {state}{leased}"));
    }
}

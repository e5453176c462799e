//! Executes decisions and handles their results.

use std::collections::BTreeSet;

use plasmavmc_core::reconcile::{
    Doing, Gate, Here, HereWrite, Holding, HostAction, KillWhy, Order, Ordered, Outcome as Ended, Why,
};
use plasmavmc_core::replicas::record;
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_types::{AgentPolicy, AttemptId, Disk, DiskLocation, VmId};

use crate::breaks::Break;
use crate::store::{By, HAND_OVER, Outcome, ReadFor, Reply, Txn};
use crate::world::host::{Run, Work};
use crate::world::replicas::StartApproval;
use crate::world::{Event, World};

const WRITE_WITHIN_MS: u64 = 3000;
const THAW_WITHIN_MS: u64 = 2000;
const LONGEST_ORDER_MS: u64 = 30_000;

impl World {
    pub fn act(&mut self, site: usize, life: u64, action: HostAction, here: &Here) {
        let name = self.sites[site].name.clone();
        if !matches!(action, HostAction::Retry { .. } | HostAction::Write(_)) {
            let vm_name = self.vm_name(action.vm());
            self.detail(|| format!("{name}: {vm_name}: {}", word(&action)));
        }
        match action {
            HostAction::Write(write) => self.write(site, life, *write),
            HostAction::Launch {
                vm,
                incarnation,
                attempt,
                leased,
                ..
            } => {
                self.check_launch(site, vm, attempt);
                let work = Work::Launch {
                    attempt,
                    incarnation,
                    leased,
                    shared: has_shared_disk(here, vm),
                    receives: false,
                };
                self.launch(site, life, vm, work);
                self.request_start_approval(site, vm, here);
            }
            HostAction::MakeDisks { vm, attempt, .. } => self.make_disks(site, life, (vm, attempt), here),
            HostAction::RemoveDisks { vm, attempt } => self.remove_disks(site, life, (vm, attempt)),
            HostAction::Cont { vm, attempt } => {
                let takes = self.rng.within(self.setup.delays.act);
                self.begin(site, life, vm, (Doing::Cont, Work::Cont { attempt }), takes);
            }
            HostAction::Kill { vm, attempt, why } => self.kill(site, life, (vm, attempt), &why),
            HostAction::Receive { vm, leased, .. } => self.receive(site, life, (vm, leased), here),
            HostAction::Send { vm, .. } => self.send(site, life, vm, here),
            HostAction::Arrive { vm, attempt } => self.begin_going_on(site, life, (vm, attempt), true),
            HostAction::Stay { vm, attempt } => self.begin_going_on(site, life, (vm, attempt), false),
            // In this model VMs keep their devices.
            HostAction::ChangeDevice { .. } => {}
            HostAction::Pause { vm, attempt } => self.make_room(site, life, (vm, attempt), false),
            HostAction::Resume { vm, attempt } => {
                self.check_resume(vm, attempt);
                self.make_room(site, life, (vm, attempt), true);
            }
            HostAction::Freeze { vm, .. } => self.freeze(site, life, vm),
            HostAction::Thaw {
                vm,
                attempt,
                incarnation,
                epoch,
            } => self.thaw(site, life, vm, (incarnation, epoch, attempt)),
            HostAction::SetLease { vm, attempt, leased } => {
                self.set_lease(site, life, (vm, attempt), leased.is_some());
            }
            HostAction::Order(ordered) => self.order(site, life, *ordered, here),
            HostAction::Leave { vm, attempt, until_ms } => self.leave(site, life, (vm, attempt), until_ms, here),
            HostAction::Clear { vm, attempt } => self.clear(site, vm, attempt),
            HostAction::Retry { at_ms, .. } => {
                let left = at_ms.saturating_sub(self.wall_ms(site));
                if left < 200 {
                    self.look_soon(site, left.max(1));
                }
            }
        }
    }

    fn kill(&mut self, site: usize, life: u64, (vm, attempt): (VmId, AttemptId), why: &KillWhy) {
        if matches!(why, KillWhy::Superseded { .. } | KillWhy::Deleted) {
            self.check_kill(site, vm, "superseded or deleted");
        }
        let takes = self.rng.within(self.setup.delays.act);
        self.begin(site, life, vm, (Doing::Kill, Work::Kill { attempt }), takes);
    }

    fn make_room(&mut self, site: usize, life: u64, (vm, attempt): (VmId, AttemptId), goes_on: bool) {
        let takes = self.rng.within(self.setup.delays.act);
        self.begin(site, life, vm, (Doing::Room, Work::Hold { attempt, goes_on }), takes);
    }

    fn clear(&mut self, site: usize, vm: VmId, attempt: AttemptId) {
        if self.sites[site].living(vm).is_some_and(|qemu| qemu.attempt == attempt) {
            let name = self.vm_name(vm);
            self.violated("the owner's word", format!("{name} goes out of mind while it lives"));
        }
        if let Some(entry) = self.entry(site, vm) {
            entry.has_machine = None;
        }
        let qemus = &mut self.sites[site].qemus;
        let is_over = |qemu: &crate::world::host::Qemu| qemu.attempt == attempt && !qemu.lives();
        if qemus.get(&vm).is_some_and(is_over) {
            qemus.remove(&vm);
        }
        self.look_soon(site, 1);
    }

    pub(super) fn launch(&mut self, site: usize, life: u64, vm: VmId, work: Work) {
        if let Some(entry) = self.entry(site, vm) {
            entry.claimed = None;
            entry.launch_failed = None;
        }
        let takes = self.rng.within(self.setup.delays.launch);
        self.begin(site, life, vm, (Doing::Launch, work), takes);
    }

    fn request_start_approval(&mut self, site: usize, vm: VmId, here: &Here) {
        let has_keeper = here
            .vms
            .get(&vm)
            .is_some_and(|vm| record::needs_keeper(&vm.stored, here.host));
        if let Some(entry) = self.entry(site, vm).filter(|_| has_keeper) {
            entry.approval = StartApproval::Requested;
            self.look_soon(site, 1);
        }
    }

    fn make_disks(&mut self, site: usize, life: u64, (vm, attempt): (VmId, AttemptId), here: &Here) {
        if self.pool.written.contains(&vm) {
            let name = self.vm_name(vm);
            self.violated("a disk made anew", format!("{name} has data on its disks"));
        }
        if self.has_local_disks(vm) {
            self.sites[site].storage.create_disks(vm);
        }
        let record = here.vms.get(&vm).and_then(|vm| vm.stored.record.as_ref());
        let volumes = record
            .map(|record| record.value.spec().own_volumes())
            .unwrap_or_default();
        let takes = self.rng.within(self.setup.delays.act);
        let work = Work::Disks { attempt, volumes };
        self.begin(site, life, vm, (Doing::MakeDisks, work), takes);
    }

    fn remove_disks(&mut self, site: usize, life: u64, (vm, attempt): (VmId, AttemptId)) {
        if self.sites.iter().any(|other| other.executes(vm)) {
            let name = self.vm_name(vm);
            self.violated("disks removed", format!("{name} still executes"));
        }
        let takes = self.rng.within(self.setup.delays.act);
        let volumes = BTreeSet::new();
        let work = Work::Disks { attempt, volumes };
        self.begin(site, life, vm, (Doing::RemoveDisks, work), takes);
    }

    pub fn entry(&mut self, site: usize, vm: VmId) -> Option<&mut crate::world::host::Entry> {
        self.sites[site].server.as_mut()?.entries.get_mut(&vm)
    }

    pub(super) fn begin(&mut self, site: usize, life: u64, vm: VmId, (doing, work): (Doing, Work), takes: u64) {
        let number = self.store.number();
        if let Some(entry) = self.entry(site, vm) {
            entry.doing = Some((doing, number));
            entry.work = Some(work);
            entry.approval = StartApproval::Granted;
        }
        self.after(takes, Event::Work { site, life, vm, number });
    }

    fn write(&mut self, site: usize, life: u64, write: HereWrite) {
        let HereWrite { vm, why, mut change } = write;
        self.check_change(&change);
        let (number, fresh) = (self.store.number(), self.fresh_attempt());
        let Some(entry) = self.entry(site, vm) else { return };
        entry.writing = Some(number);
        entry.compares_status = change.expects.get(&Key::Status(vm)).copied().unwrap_or_default();
        let what = match why {
            Why::Claim(attempt) => {
                entry.claimed = Some(attempt);
                entry.new_attempt = fresh;
                "claim"
            }
            Why::TakeOrder(operation) => {
                entry.taken = Some(operation);
                entry.outcome = None;
                "take order"
            }
            Why::FinishOrder(_) | Why::FailOrder(_) => "end order",
            Why::Settle => "settle",
            Why::Report => "report",
            Why::Migration => "migration",
            Why::HandOver => HAND_OVER,
        };
        if what == HAND_OVER && self.breaks(Break::CommitWithoutRecord) {
            change
                .expects
                .retain(|key, _| !matches!(key, Key::Migration(_) | Key::Operation(_)));
            change.puts.retain(|put| !matches!(put, Entry::Operation(..)));
        }
        if what == "claim" {
            let (no_session, no_status) = (
                self.breaks(Break::ClaimWithoutSession),
                self.breaks(Break::ClaimWithoutStatus),
            );
            change.expects.retain(|part, _| match part {
                Key::Session(_) => !no_session,
                Key::Status(_) => !no_status,
                _ => true,
            });
            for put in change.puts.iter_mut().filter(|_| self.breaks(Break::VolumesForgotten)) {
                if let Entry::Status(_, status) = put
                    && let Ok(without) = status.edit(|fields| fields.volumes.clear())
                {
                    *status = without;
                }
            }
        }
        if what == "end order" && self.breaks(Break::PauseForgotten) {
            change.puts.retain(|put| !matches!(put, Entry::Status(..)));
        }
        let (name, vm_name) = (self.sites[site].name.clone(), self.vm_name(vm));
        self.detail(|| format!("{name}: {vm_name}: writes {what}"));
        let ends_lease = change
            .puts
            .iter()
            .any(|put| matches!(put, Entry::Status(_, status) if !status.leased));
        let txn = Txn::of(change, By::Agent(site), what);
        // The break: the guard releases the VM without waiting until this is stored, so the write may get lost.
        if !(self.breaks(Break::LeaseWithdrawn) && ends_lease && self.rng.percent(70)) {
            self.propose(site, txn, Reply::Write { life, vm, number });
        }
        self.after(WRITE_WITHIN_MS, Event::GiveUpWrite { site, life, vm, number });
    }

    pub fn wrote(&mut self, site: usize, life: u64, (vm, number): (VmId, u64), outcome: Outcome) {
        if self.sites[site].server_of(life).is_none() {
            return;
        }
        let Some(entry) = self.entry(site, vm).filter(|entry| entry.writing == Some(number)) else {
            return;
        };
        entry.writing = None;
        match outcome {
            Outcome::Done(revision) => {
                entry.seen_revision = entry.seen_revision.max(revision);
                entry.failures = 0;
            }
            Outcome::Raced => self.rest(site, vm),
            Outcome::Unknown => {
                // The write may still arrive. It must not meet a running launch that is based on an older state.
                entry.claimed = None;
                entry.unsettled_status = entry.unsettled_status.max(entry.compares_status);
                self.rest(site, vm);
                let sent = self.sites[site]
                    .living(vm)
                    .filter(|qemu| qemu.run == Run::Sent)
                    .copied();
                if let Some(sent) = sent.filter(|_| self.breaks(Break::SourceGoesOnEarly)) {
                    self.go_on(site, vm, sent.attempt);
                }
            }
        }
        self.look_soon(site, 1);
    }

    /// The attempt failed: it is retried after a growing pause.
    pub fn rest(&mut self, site: usize, vm: VmId) {
        let now_ms = self.now_ms;
        let Some(entry) = self.entry(site, vm) else { return };
        let pause = (50u64 << entry.failures.min(10)).min(5000);
        entry.failures = entry.failures.saturating_add(1);
        entry.rests_until = now_ms + pause;
    }

    fn order(&mut self, site: usize, life: u64, ordered: Ordered, here: &Here) {
        let vm = ordered.vm;
        let asks_agent = match &ordered.order {
            Order::Stop { gate, .. } => *gate == Gate::Ask,
            order => *order == Order::Reboot,
        };
        let is_refused = asks_agent && self.lacks_agent(site, vm, here);
        let number = self.store.number();
        let left = ordered
            .deadline_ms
            .saturating_sub(self.wall_ms(site))
            .min(LONGEST_ORDER_MS);
        let doing = Doing::Order(ordered.operation);
        let passed = match &ordered.order {
            Order::Stop { passed, .. } => passed.clone(),
            _ => None,
        };
        let is_stop = matches!(ordered.order, Order::Stop { .. }) && !is_refused;
        let attempt = ordered.attempt;
        let takes = self.rng.within(self.setup.delays.act);
        if let Some(entry) = self.entry(site, vm) {
            entry.taken = None;
            entry.doing = Some((doing, number));
            let ordered = Box::new(ordered);
            entry.work = Some(Work::Order { ordered, is_refused });
        }
        if !is_stop {
            return self.after(takes, Event::Work { site, life, vm, number });
        }
        self.after(left, Event::Work { site, life, vm, number });
        match passed {
            Some(change) => {
                self.check_change(&change);
                let txn = Txn::of(*change, By::Agent(site), "gate");
                self.propose(site, txn, Reply::Order { life, vm, number });
            }
            None => self.ask_to_power_off(site, vm, attempt, takes),
        }
    }

    fn leave(&mut self, site: usize, life: u64, (vm, attempt): (VmId, AttemptId), until_ms: u64, here: &Here) {
        let left = until_ms.saturating_sub(self.wall_ms(site)).min(LONGEST_ORDER_MS);
        let takes = 500 + self.rng.within(self.setup.delays.act);
        if self.lacks_agent(site, vm, here) {
            return self.begin(site, life, vm, (Doing::Leave, Work::Leave), takes);
        }
        self.begin(site, life, vm, (Doing::Leave, Work::Leave), left);
        self.ask_to_power_off(site, vm, attempt, takes);
    }

    /// Whether the guest needs an agent that does not answer now, so that it must not be asked for anything.
    fn lacks_agent(&self, site: usize, vm: VmId, here: &Here) -> bool {
        let record = here.vms.get(&vm).and_then(|vm| vm.stored.record.as_ref());
        let is_needed = record.is_some_and(|record| record.value.spec().agent == AgentPolicy::Required);
        let qemu = self.sites[site].living(vm);
        is_needed && !qemu.is_some_and(|qemu| qemu.agent_answers(self.now_ms))
    }

    /// Some guests ignore the request.
    fn ask_to_power_off(&mut self, site: usize, vm: VmId, attempt: AttemptId, takes: u64) {
        if !self.fails() {
            self.after(takes, Event::PowersOff { site, vm, attempt });
        }
    }

    /// The check before a stop has ended: it passed, or another change came first.
    pub fn gate_passed(&mut self, site: usize, life: u64, (vm, number): (VmId, u64), outcome: Outcome) {
        if self.sites[site].server_of(life).is_none() {
            return;
        }
        let takes = 500 + self.rng.within(self.setup.delays.act);
        let Some(entry) = self
            .entry(site, vm)
            .filter(|entry| entry.doing.is_some_and(|(_, it)| it == number))
        else {
            return;
        };
        let attempt = match (&entry.work, outcome) {
            (Some(Work::Order { ordered, .. }), Outcome::Done(_)) => ordered.attempt,
            _ => {
                entry.doing = None;
                entry.work = None;
                return self.rest(site, vm);
            }
        };
        self.ask_to_power_off(site, vm, attempt, takes);
    }

    /// Records the result of an operation.
    pub fn order_ended(&mut self, site: usize, vm: VmId, result: Result<(), plasmavmc_types::OperationError>) {
        let Some(entry) = self.entry(site, vm) else { return };
        if let Some((Doing::Order(operation), _)) = entry.doing {
            entry.outcome = Some(Ended { operation, result });
            entry.doing = None;
            entry.work = None;
        } else if matches!(entry.doing, Some((Doing::Leave, _))) {
            entry.doing = None;
            entry.work = None;
        }
        self.look_soon(site, 1);
    }

    fn freeze(&mut self, site: usize, life: u64, vm: VmId) {
        let number = self.store.number();
        if let Some(entry) = self.entry(site, vm) {
            entry.holding = Some((Holding::Freezing, number));
        }
        let takes = self.rng.within(self.setup.delays.act);
        self.after(takes, Event::Frozen { site, vm, life, number });
    }

    fn thaw(
        &mut self,
        site: usize,
        life: u64,
        vm: VmId,
        what: (
            plasmavmc_types::Incarnation,
            plasmavmc_types::Epoch,
            plasmavmc_types::AttemptId,
        ),
    ) {
        let number = self.store.number();
        let Some(entry) = self.entry(site, vm) else { return };
        entry.holding = Some((Holding::Thawing, number));
        entry.thawing = Some(what);
        self.after(THAW_WITHIN_MS, Event::GiveUpThaw { site, life, vm, number });
        if self.breaks(Break::ThawWithoutRead) {
            return self.thaw_proven(site, life, vm, number);
        }
        let server = self.sites[site].server.as_ref();
        let before = server.map_or(0, |server| server.contact.index_before);
        if self.breaks(Break::ThawReadBeforeReopen) && before > 0 {
            return self.thaw_read(site, life, (vm, number), before);
        }
        self.read(site, life, ReadFor::Thaw { vm, number });
    }
}

pub(super) fn has_shared_disk(here: &Here, vm: VmId) -> bool {
    let record = here.vms.get(&vm).and_then(|vm| vm.stored.record.as_ref());
    let is_shared =
        |disk: &Disk| matches!(&disk.location, DiskLocation::Volume { pool, .. } if pool.as_str() == "shared");
    record.is_some_and(|record| record.value.spec().disks.iter().any(is_shared))
}

fn word(action: &HostAction) -> String {
    match action {
        HostAction::Launch { incarnation, .. } => format!("launch incarnation {incarnation}"),
        HostAction::MakeDisks { .. } => "make disks".to_owned(),
        HostAction::ChangeDevice { change, .. } => format!("{change:?}"),
        HostAction::RemoveDisks { .. } => "remove disks".to_owned(),
        HostAction::Cont { .. } => "cont".to_owned(),
        HostAction::Receive { .. } => "receive".to_owned(),
        HostAction::Send { .. } => "send".to_owned(),
        HostAction::Arrive { .. } => "arrive".to_owned(),
        HostAction::Stay { .. } => "stay".to_owned(),
        HostAction::Pause { .. } => "pause".to_owned(),
        HostAction::Resume { .. } => "resume".to_owned(),
        HostAction::Freeze { .. } => "freeze".to_owned(),
        HostAction::Thaw { .. } => "thaw".to_owned(),
        HostAction::SetLease { leased, .. } => format!("set lease: {leased:?}"),
        HostAction::Kill { why, .. } => format!("kill: {why:?}"),
        HostAction::Order(ordered) => format!("order {:?}", ordered.operation),
        HostAction::Leave { .. } => "leave".to_owned(),
        HostAction::Clear { .. } => "clear".to_owned(),
        HostAction::Write(_) | HostAction::Retry { .. } => String::new(),
    }
}

//! The owner's server: what it sees of QEMU and the replicas, and how it carries out what was decided.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::replicas::owner::{self, Action, Guest, HandOver, Join, JoinStep, Replica};
use plasmavmc_core::replicas::{COLD_START_AFTER_MS, Known};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_types::{Copies, CopiesEpoch, CopyState, HostId, Incarnation};

use super::breaks::Break;
use super::server::{Then, copies_in};
use super::world::{BLOCKS, Checked, DISKS, Failure, MODEL, Qemu, World, host, violated};

/// A copy that this server brings back.
#[derive(Debug, Clone, Copy)]
pub struct Joining {
    pub to: usize,
    pub export: CopiesEpoch,
    pub full: bool,
    pub step: JoinStep,
}

impl Joining {
    pub fn is_written(&self) -> bool {
        matches!(self.step, JoinStep::Written { .. })
    }
}

fn is_in(copies: &Copies, id: HostId) -> bool {
    copies.copies.get(&id).is_some_and(|copy| copy.state == CopyState::In)
}

impl World {
    fn index_of(&self, id: HostId) -> usize {
        (0..self.hosts.len()).find(|at| host(*at) == id).unwrap_or(0)
    }

    /// The other hosts whose copies are in the set, as the server knows it.
    fn set_of(&self, at: usize, known: &Known<'_>) -> Vec<usize> {
        let copies = &known.copies.value;
        (0..self.hosts.len())
            .filter(|to| *to != at && is_in(copies, host(*to)))
            .collect()
    }

    /// One action at most of the owner's server, after [`Self::server`] found nothing to do with its files.
    pub fn own(&mut self, at: usize, known: &Known<'_>) -> Checked {
        let has_qemu = self.hosts[at].qemu.is_some();
        // What is off can wait.
        let is_off = !known.is_on() && !known.copies.value.live && !has_qemu;
        if known.owner() != host(at) || known.is_deleted() || is_off && !self.is_calm && !self.one_in(8) {
            return Ok(());
        }
        self.forget_ended_join(at, known);
        if self.breaks(Break::GateOpen) && self.lets_go_in_between(at) {
            return Ok(());
        }
        let qemu = self.seen_qemu(at, known);
        let has_waited_long = self.waits_long(at, known);
        let unfit: BTreeSet<HostId> = (0..self.hosts.len())
            .filter(|to| self.hosts[*to].is_bad)
            .map(host)
            .collect();
        let here = &self.hosts[at];
        let mine = known.copies.value.copies.get(&host(at));
        let action = owner::step(&owner::Facts {
            known,
            me: host(at),
            boot: self.boot_id(at),
            has_disks: !here.is_bad && here.file.map(|file| file.id) == mine.map(|mine| mine.id),
            is_answered: here.server.is_answered || self.breaks(Break::NotCountedUp),
            flushed_at: here.server.flushed_at,
            nobody_there_ms: if has_waited_long { COLD_START_AFTER_MS } else { 0 },
            now_ms: self.counts.steps,
            unfit: &unfit,
            qemu: qemu.as_ref(),
        });
        match action {
            Some(action) => self.carry_out(at, known, action),
            None => self.wait(at, known),
        }
    }

    fn forget_ended_join(&mut self, at: usize, known: &Known<'_>) {
        let server = &mut self.hosts[at].server;
        let Some(join) = server.join else { return };
        let copy = known.copies.value.copies.get(&host(join.to));
        if !copy.is_some_and(|copy| copy.state == CopyState::Copying && copy.export == join.export) {
            server.join = None;
        }
    }

    /// Another part of the server lets the guest go on, although a replica is only half attached.
    fn lets_go_in_between(&mut self, at: usize) -> bool {
        let is_last = self.hosts[at]
            .server
            .join
            .is_some_and(|join| join.step == JoinStep::Last);
        let goes = is_last && self.one_in(4);
        let qemu = self.hosts[at].qemu.as_mut();
        let Some(qemu) = qemu.filter(|qemu| goes && qemu.has_executed && !qemu.runs && qemu.failure.is_none()) else {
            return false;
        };
        qemu.runs = true;
        true
    }

    /// Whether no copy has been there for so long that an older boot may start.
    fn waits_long(&mut self, at: usize, known: &Known<'_>) -> bool {
        let is_there = (0..self.hosts.len()).any(|at| known.is_there(host(at)));
        let has_waited = !is_there && (self.hosts[at].server.has_waited_long || self.is_calm || self.one_in(10));
        self.hosts[at].server.has_waited_long = has_waited;
        has_waited
    }

    fn seen_qemu(&mut self, at: usize, known: &Known<'_>) -> Option<owner::Qemu> {
        let qemu = self.hosts[at].qemu.clone()?;
        let mut replicas = BTreeMap::new();
        for to in (0..self.hosts.len()).filter(|to| *to != at) {
            if let Some(replica) = self.seen_replica(at, &qemu, to, known) {
                replicas.insert(host(to), replica);
            }
        }
        let guest = match (qemu.arrives, qemu.is_off, qemu.runs, qemu.has_executed) {
            (Some(attempt), ..) => Guest::Arriving {
                attempt,
                has_memory: qemu.memory != 0 || self.breaks(Break::MoveEmpty),
            },
            (_, true, ..) => Guest::Off,
            (_, _, true, _) => Guest::Running,
            (_, _, _, true) => Guest::Stopped,
            _ => Guest::New,
        };
        let join = self.hosts[at].server.join.map(|join| Join {
            to: host(join.to),
            export: join.export,
            step: join.step,
        });
        Some(owner::Qemu {
            incarnation: qemu.incarnation,
            guest,
            is_frozen: qemu.is_frozen,
            is_leased: qemu.is_leased || self.breaks(Break::LateLease),
            has_failed_disk: qemu.failure == Some(Failure::OwnDisk) && !self.breaks(Break::ErrorDropsReplica),
            replicas,
            join,
            hand_over: self.seen_hand_over(at, &qemu, known),
        })
    }

    fn seen_replica(&mut self, at: usize, qemu: &Qemu, to: usize, known: &Known<'_>) -> Option<Replica> {
        let attached = qemu.attached[to];
        if attached == [0; DISKS] && !qemu.given_up[to] {
            let is_claimed = self.breaks(Break::StartKeepsSet) && is_in(&known.copies.value, host(to));
            return is_claimed.then_some(Replica {
                is_whole: true,
                is_well: true,
            });
        }
        let is_written = |disk: usize| attached[disk] != 0;
        let is_cut = (0..DISKS).any(|disk| is_written(disk) && !self.is_connected(qemu, to, disk));
        let is_silent = !self.is_linked(at, to) || !self.hosts[to].is_up || self.hosts[to].is_bad;
        let has_failed = match qemu.failure {
            Some(Failure::Replica) => is_cut || is_silent,
            Some(Failure::OwnDisk) => self.breaks(Break::ErrorDropsReplica),
            None => false,
        };
        let is_noticed = is_silent && self.one_in(3);
        let is_false_alarm = !self.is_calm && self.one_in(300);
        Some(Replica {
            is_whole: if self.breaks(Break::OneDisk) {
                (0..DISKS).any(is_written)
            } else {
                (0..DISKS).all(is_written)
            },
            is_well: !(qemu.given_up[to] || has_failed || is_noticed || is_false_alarm),
        })
    }

    fn seen_hand_over(&mut self, at: usize, qemu: &Qemu, known: &Known<'_>) -> Option<HandOver> {
        let moving = known.copies.value.moving;
        let is_ready = moving.is_some_and(|moving| {
            let to = self.index_of(moving.to);
            let target = self.hosts[to].qemu.as_ref().and_then(|target| target.arrives);
            self.hosts[to].is_up && self.is_linked(at, to) && target == Some(moving.attempt)
        });
        if qemu.hands_over {
            let fails = !is_ready || qemu.failure.is_some() || self.one_in(100);
            return Some(match self.hosts[at].server.has_sent_memory {
                _ if fails => HandOver::Failed,
                true => HandOver::Sent,
                false => HandOver::Sending,
            });
        }
        moving?;
        match is_ready {
            true => Some(HandOver::Ready),
            false => self.one_in(200).then_some(HandOver::Failed),
        }
    }

    /// Nothing is to be decided: what was begun goes on.
    fn wait(&mut self, at: usize, known: &Known<'_>) -> Checked {
        let has_lease = self.hosts[at].has_lease;
        let powers_off = !known.is_on() && (self.is_calm || self.one_in(4));
        let Some(qemu) = self.hosts[at].qemu.as_mut() else {
            return Ok(());
        };
        if qemu.is_frozen {
            // The view was read after the lease was renewed.
            qemu.is_frozen = !has_lease;
            return Ok(());
        }
        if qemu.runs && powers_off {
            (qemu.runs, qemu.is_off) = (false, true);
            return Ok(());
        }
        if qemu.hands_over {
            self.send_memory(at, known);
            return Ok(());
        }
        match self.hosts[at].server.join {
            Some(join) => self.go_on_joining(at, join),
            None => Ok(()),
        }
    }

    fn go_on_joining(&mut self, at: usize, mut join: Joining) -> Checked {
        let to = join.to;
        let export = self.hosts[to]
            .exports
            .iter()
            .find(|export| export.number == join.export);
        let Some(opened) = export.map(|export| export.opened) else {
            self.fail_join(at, 20);
            return Ok(());
        };
        if !self.is_linked(at, to) || self.hosts[to].is_bad || self.hosts[at].is_bad {
            self.fail_join(at, 6);
            return Ok(());
        }
        let is_blind = self.breaks(Break::GateOpen) && join.step == JoinStep::Last;
        let Some(qemu) = self.hosts[at].qemu.as_mut() else {
            return Ok(());
        };
        let blocks = (0..DISKS * BLOCKS).map(|block| (block / BLOCKS, block % BLOCKS));
        let left: Vec<(usize, usize)> = blocks.filter(|(disk, block)| qemu.noted[to][*disk][*block]).collect();
        if let Some(place) = self.rng.pick(&left).filter(|_| !is_blind) {
            return self.copy_block(at, to, *place);
        }
        match join.step {
            JoinStep::Copying => join.step = JoinStep::Nearly,
            JoinStep::Last if qemu.failure.is_some() || qemu.is_drained() => {
                if let Some(disk) = (0..DISKS).find(|disk| qemu.attached[to][*disk] != opened) {
                    qemu.attached[to][disk] = opened;
                    return Ok(());
                }
                join.step = JoinStep::Written { flushed: None };
                if let Some(file) = self.hosts[to].file.as_mut() {
                    file.is_mixture = false;
                }
            }
            _ => {}
        }
        self.hosts[at].server.join = Some(join);
        Ok(())
    }

    fn fail_join(&mut self, at: usize, chances: u64) {
        if self.one_in(chances)
            && let Some(join) = self.hosts[at].server.join.as_mut()
        {
            join.step = JoinStep::Failed;
        }
    }

    fn copy_block(&mut self, at: usize, to: usize, (disk, block): (usize, usize)) -> Checked {
        let (Some(source), Some(target)) = (self.hosts[at].file, self.hosts[to].file) else {
            return violated(MODEL, format!("host{to} exports no file"));
        };
        let value = source.cache[disk][block];
        if target.cache[disk][block] != value {
            self.check_precious(to, "copies over")?;
            if self.hosts[to].qemu.as_ref().is_some_and(|qemu| qemu.has_executed) {
                return violated(
                    "only one QEMU writes",
                    format!("data is copied under the VM on host{to}"),
                );
            }
        }
        if let Some(file) = self.hosts[to].file.as_mut() {
            file.is_mixture |= file.cache[disk][block] != value;
            file.cache[disk][block] = value;
        }
        if let Some(qemu) = self.hosts[at].qemu.as_mut() {
            qemu.noted[to][disk][block] = false;
        }
        Ok(())
    }

    /// The guest is paused: the rest is written and flushed, and the destination gets the memory.
    fn send_memory(&mut self, at: usize, known: &Known<'_>) {
        let Some(moving) = known.copies.value.moving else {
            return;
        };
        let Some(qemu) = self.hosts[at].qemu.clone().filter(Qemu::is_drained) else {
            return;
        };
        if self.hosts[at].is_bad || !self.flush_set(at, &qemu, known, Break::MoveWithoutFlush) {
            return;
        }
        let is_early = self.breaks(Break::MoveEarly);
        let memory = self.acknowledgements + 1;
        let to = self.index_of(moving.to);
        if let Some(target) = self.hosts[to].qemu.as_mut() {
            target.memory = memory;
            if is_early {
                (target.runs, target.has_executed, target.arrives) = (true, true, None);
                target.incarnation = Incarnation::from_raw(qemu.incarnation.get() + 1);
            }
        }
        self.hosts[at].server.has_sent_memory = true;
    }

    /// Flushes the own copy and all others in the set. If one does not answer, QEMU reports an error of a replica.
    fn flush_set(&mut self, at: usize, qemu: &Qemu, known: &Known<'_>, without: Break) -> bool {
        if self.breaks(without) {
            return true;
        }
        let set = self.set_of(at, known);
        let answers = |to: &usize| self.is_attached(qemu, *to) && self.is_linked(at, *to) && !self.hosts[*to].is_bad;
        let all_answer = set.iter().all(answers);
        if !all_answer && let Some(qemu) = self.hosts[at].qemu.as_mut() {
            qemu.failure = Some(Failure::Replica);
            return false;
        }
        for to in set.into_iter().chain([at]) {
            self.flush_file(to);
        }
        true
    }

    fn flush_file(&mut self, at: usize) {
        if let Some(file) = self.hosts[at].file.as_mut() {
            file.stable = file.cache;
        }
    }

    fn carry_out(&mut self, at: usize, known: &Known<'_>, action: Action) -> Checked {
        match action {
            Action::Commit(write) => self.commit(at, known, *write),
            Action::Start(write) => {
                let then = Then::Start(known.placement.value.incarnation);
                self.send(at, known, *write, Some(then));
            }
            Action::Copy {
                commit,
                to,
                export,
                full,
            } => self.begin_join(at, known, *commit, (to, export, full)),
            Action::Flush(to) => self.flush_replica(at, known, to),
            Action::Quit => self.quit(at, known),
            Action::Arrive => return self.arrive(at, known),
            Action::Attach(to) => self.attach(at, known, to),
            other => self.change_qemu(at, &other),
        }
        Ok(())
    }

    fn change_qemu(&mut self, at: usize, action: &Action) {
        self.say(|| format!("host{at}: {action:?}"));
        let keeps_lease = self.breaks(Break::LateLease);
        let there = |id: &HostId| (0..self.hosts.len()).find(|to| host(*to) == *id).unwrap_or(0);
        let detached = if let Action::Detach(id) = action {
            Some(there(id))
        } else {
            None
        };
        let here = &mut self.hosts[at];
        let Some(qemu) = here.qemu.as_mut() else { return };
        match action {
            Action::Kill => {
                here.qemu = None;
                here.server.join = None;
            }
            Action::Detach(_) => {
                // Whatever was begun with any replica has to begin again.
                here.server.join = None;
                qemu.runs = false;
                let to = detached.unwrap_or(0);
                match (0..DISKS).find(|disk| qemu.attached[to][*disk] != 0) {
                    Some(disk) => qemu.attached[to][disk] = 0,
                    None => qemu.given_up[to] = false,
                }
            }
            Action::Finish(_) => {
                qemu.runs = false;
                if let Some(join) = here.server.join.as_mut() {
                    join.step = JoinStep::Last;
                }
            }
            Action::Lease => qemu.is_leased = true,
            Action::Continue { leased } => {
                if qemu.failure.is_some() {
                    qemu.retry();
                }
                qemu.is_leased = if keeps_lease && qemu.has_executed {
                    *leased && qemu.is_leased
                } else {
                    *leased
                };
                (qemu.runs, qemu.has_executed) = (true, true);
            }
            Action::HandOver { .. } => {
                (qemu.runs, qemu.hands_over) = (false, true);
                here.server.has_sent_memory = false;
            }
            Action::KeepHere => {
                qemu.hands_over = false;
                here.server.has_sent_memory = false;
            }
            _ => {}
        }
    }

    fn commit(&mut self, at: usize, known: &Known<'_>, mut write: Transaction) {
        let before = &known.copies.value;
        let Some(next) = copies_in(&mut write) else {
            return self.send(at, known, write, None);
        };
        if self.breaks(Break::NotedAnyQemu) && next.live && !before.live {
            for (id, copy) in &mut next.copies {
                let was = before.copies.get(id).filter(|was| was.state != CopyState::In);
                copy.full = was.map_or(copy.full, |was| was.full);
            }
        }
        if self.breaks(Break::QemuFirstOut) && next.live && before.live {
            let leaves = |to: &usize| is_in(before, host(*to)) && !is_in(next, host(*to));
            let to = (0..self.hosts.len()).filter(|to| *to != at).find(leaves);
            let qemu = self.hosts[at].qemu.as_mut();
            if let (Some(to), Some(qemu)) = (to, qemu)
                && qemu.attached[to] != [0; DISKS]
            {
                qemu.attached[to] = [0; DISKS];
                qemu.retry();
                qemu.runs = !qemu.is_off;
                return;
            }
        }
        self.send(at, known, write, None);
    }

    fn begin_join(
        &mut self,
        at: usize,
        known: &Known<'_>,
        mut write: Transaction,
        (id, export, full): (HostId, CopiesEpoch, bool),
    ) {
        let is_first_in = self.breaks(Break::RecordFirstIn) && self.one_in(4);
        let was_full = known.copies.value.copies.get(&id).is_some_and(|copy| copy.full);
        let full = if self.breaks(Break::NotedAnyBoot) {
            was_full
        } else {
            full
        };
        if let Some(copy) = copies_in(&mut write).and_then(|next| next.copies.get_mut(&id)) {
            copy.full = full;
            if is_first_in {
                copy.state = CopyState::In;
            }
        }
        let join = Joining {
            to: self.index_of(id),
            export,
            full,
            step: JoinStep::Copying,
        };
        self.send(at, known, write, Some(Then::Copy(join)));
    }

    /// A commit has succeeded: what it was for begins.
    pub fn carry_on(&mut self, at: usize, then: Then) {
        self.say(|| format!("host{at} begins {then:?}"));
        let here = &mut self.hosts[at];
        match then {
            Then::Start(incarnation) => {
                here.qemu = Some(Qemu::new(incarnation));
                here.server.join = None;
            }
            Then::Copy(join) => {
                here.server.join = Some(join);
                if let Some(qemu) = here.qemu.as_mut().filter(|_| join.full) {
                    qemu.noted[join.to] = [[true; BLOCKS]; DISKS];
                }
            }
        }
    }

    /// A replica that is equal is attached disk by disk, unless it does not answer.
    fn attach(&mut self, at: usize, known: &Known<'_>, id: HostId) {
        let to = self.index_of(id);
        let number = known.copies.value.copies.get(&id).map(|copy| copy.export);
        let export = self.hosts[to]
            .exports
            .iter()
            .find(|export| Some(export.number) == number);
        let opened = export.map(|export| export.opened).filter(|_| self.is_linked(at, to));
        let gives_up = opened.is_none() && self.one_in(if self.is_calm { 40 } else { 6 });
        let Some(qemu) = self.hosts[at].qemu.as_mut() else {
            return;
        };
        qemu.given_up[to] |= gives_up;
        if let Some(opened) = opened
            && let Some(disk) = (0..DISKS).find(|disk| qemu.attached[to][*disk] != opened)
        {
            qemu.attached[to][disk] = opened;
        }
    }

    fn flush_replica(&mut self, at: usize, known: &Known<'_>, id: HostId) {
        let to = self.index_of(id);
        let target = &self.hosts[to];
        if !target.is_up || !target.has_server || target.is_bad {
            return;
        }
        let mut flushed = Some(self.boot_id(to));
        if self.breaks(Break::NoFlush) || self.breaks(Break::FlushAnyBoot) {
            flushed = known.copies.value.copies.get(&id).and_then(|copy| copy.boot);
        }
        if !self.breaks(Break::NoFlush) {
            self.flush_file(to);
        }
        if let Some(join) = self.hosts[at].server.join.as_mut() {
            join.step = JoinStep::Written { flushed };
        }
    }

    fn quit(&mut self, at: usize, known: &Known<'_>) {
        let is_bad = self.hosts[at].is_bad;
        let Some(qemu) = self.hosts[at].qemu.as_mut() else {
            return;
        };
        if qemu.failure.is_some() {
            return qemu.retry();
        }
        if !qemu.is_drained() {
            return;
        }
        if is_bad {
            qemu.failure = Some(Failure::OwnDisk);
            return;
        }
        let qemu = qemu.clone();
        if self.flush_set(at, &qemu, known, Break::QuitWithoutFlush) {
            self.say(|| format!("host{at} ends its QEMU"));
            self.hosts[at].qemu = None;
            self.hosts[at].server.flushed_at = Some(known.copies.value.epoch);
        }
    }

    fn arrive(&mut self, at: usize, known: &Known<'_>) -> Checked {
        let expected = self.acknowledgements + 1;
        let Some(qemu) = self.hosts[at].qemu.as_mut() else {
            return Ok(());
        };
        let memory = qemu.memory;
        qemu.arrives = None;
        qemu.incarnation = known.placement.value.incarnation;
        (qemu.runs, qemu.has_executed) = (true, true);
        self.counts.moves += 1;
        if memory != expected && !self.breaks(Break::MoveEarly) {
            let text = format!("the guest goes on on host{at} with memory that is older than its disk");
            return violated("nothing acknowledged is missing", text);
        }
        self.read_disks(at, false)
    }
}

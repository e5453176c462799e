//! Everybody but the servers of the hosts: the store, the leader, users and operators, and what fails.

use std::sync::Arc;

use plasmavmc_core::replicas::accept::accept;
use plasmavmc_core::replicas::leader::{self, Facts};
use plasmavmc_core::replicas::{COLD_START_AFTER_MS, COPIES, Known};
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{Copies, CopiesEpoch, CopyState, HostId, VmRecord};

use super::breaks::Break;
use super::server::{Memory, copies_in, shown, told};
use super::world::{BLOCKS, Checked, DISKS, File, Sent, World, host, toggled, violated, vm, with_power};
use crate::ids;

fn in_set(copies: &Copies) -> usize {
    copies
        .copies
        .values()
        .filter(|copy| copy.state == CopyState::In)
        .count()
}

impl World {
    /// A commit reaches the store, which compares what it expects.
    pub fn receive(&mut self, index: usize) -> Checked {
        let sent = self.sent.swap_remove(index);
        let before = self.known().map(|known| (known.copies.value.clone(), known.owner()));
        let holds = sent.write.holds_in(&self.view);
        if holds {
            let revision = self.view.revision + 1;
            sent.write.apply_to(Arc::make_mut(&mut self.view), revision);
            self.say(|| format!("commit {}: {}", sent.id, told(&sent.write)));
            if let Some((before, owner)) = before {
                self.follow(&sent, &before, owner)?;
            }
        }
        let Some(from) = sent.from.filter(|from| self.has_contact(*from)) else {
            return Ok(());
        };
        let view = holds.then(|| Arc::clone(&self.view));
        let here = &mut self.hosts[from];
        if here.is_up && here.has_server && here.server.waits.is_some_and(|(id, _)| id == sent.id) {
            let then = here.server.waits.take().and_then(|(_, then)| then);
            here.server.is_answered |= holds;
            here.server.then = then.filter(|_| holds);
            here.server.view = view;
        }
        Ok(())
    }

    /// What follows from a commit in the world.
    fn follow(&mut self, sent: &Sent, before: &Copies, owner: HostId) -> Checked {
        self.counts.commits += 1;
        let Some(known) = self.known() else { return Ok(()) };
        let after = known.copies.value.clone();
        let (had, has, has_moved) = (in_set(before), in_set(&after), known.owner() != owner);
        self.counts.joins += u64::from(has > had);
        self.counts.leaves += u64::from(has < had);
        self.counts.takeovers += u64::from(has_moved && !after.live);
        // Of a deleted VM nothing starts any more, although its last commit may arrive.
        if let Some(at) = sent.from.filter(|_| sent.starts && !self.is_deleted()) {
            let boot = |copies: &Copies| copies.copies.get(&host(at)).and_then(|copy| copy.boot);
            let is_cold = boot(before) != boot(&after) && !self.breaks(Break::ColdStartEarly);
            if self.hosts[at].is_up && boot(&after) == Some(self.boot_id(at)) {
                self.read_disks(at, is_cold)?;
            }
        }
        match sent.accepts {
            Some(at) => self.lose(at, before),
            None => Ok(()),
        }
    }

    /// From now on the data of an older copy is the truth.
    fn lose(&mut self, at: usize, before: &Copies) -> Checked {
        self.counts.accepted_losses += 1;
        let id = self.copy_of(at).map(|copy| copy.id);
        // Its disk may have been replaced meanwhile.
        let Some(file) = self.hosts[at].file.filter(|file| Some(file.id) == id) else {
            return Ok(());
        };
        if file.is_mixture {
            return violated(
                "no mixture is offered",
                format!("the copy on host{at} was told to be old but whole"),
            );
        }
        let was_better = |(other, file): &(usize, File)| {
            let copy = before.copies.get(&host(*other));
            let is_named = copy.is_some_and(|copy| copy.state == CopyState::In && copy.id == file.id);
            *other != at && is_named && self.is_good(file, false)
        };
        let files = self
            .hosts
            .iter()
            .enumerate()
            .filter_map(|(other, here)| Some((other, here.file?)));
        let better: Vec<(usize, File)> = files.filter(was_better).collect();
        self.abandoned.extend(better);
        for disk in 0..DISKS {
            for block in 0..BLOCKS {
                let history = &mut self.history[disk][block];
                *history = vec![file.stable[disk][block]];
                if file.stable[disk][block] != file.cache[disk][block] {
                    history.push(file.cache[disk][block]);
                }
                self.acknowledged[disk][block] = history.len() - 1;
                // What was on its way when the connection broke may still be written.
                let requests = self.hosts[at].exports.iter().flat_map(|export| &export.queue);
                for request in requests.filter(|request| request.at == (disk, block) && !request.is_done) {
                    if !history.contains(&request.value) {
                        history.push(request.value);
                    }
                }
            }
        }
        let placed = self.known().map(|known| known.placement.value.incarnation);
        self.executed = placed.unwrap_or(self.executed);
        Ok(())
    }

    fn send_from_outside(&mut self, write: Transaction, accepts: Option<usize>) {
        let id = self.fresh();
        let at = self.arrival();
        self.say(|| format!("the leader or a user sends {id}: {}", told(&write)));
        self.sent.push(Sent {
            id,
            from: None,
            write,
            starts: false,
            accepts,
            at,
        });
    }

    /// The leader fences silent hosts, and decides where the VM and its copies are.
    pub fn lead(&mut self) {
        if !self.has_majority() {
            return;
        }
        let at = self.rng.index(self.hosts.len());
        let here = &self.hosts[at];
        let has_no_lease = !here.has_lease || self.has_bad_clocks;
        let is_silent = !here.is_up || has_no_lease && (!here.is_heard || !here.has_server);
        if let Some(session) = self.session(at).filter(|session| is_silent && session.is_open()) {
            self.say(|| format!("host{at} is fenced"));
            self.put(Entry::Session(host(at), session.fenced()));
            self.counts.fences += 1;
            return;
        }
        if self.known().is_none() {
            let is_ready = here.is_up && here.server.has_checked_disk && here.qemu.is_none();
            if is_ready && self.is_open(at) {
                self.create(at);
            }
            return;
        }
        let mut hosts = Vec::new();
        for at in 0..self.hosts.len() {
            let is_drained = !self.is_calm && self.one_in(100);
            if self.hosts[at].server.has_checked_disk && self.is_open(at) && !is_drained {
                let place = self.rng.index(hosts.len() + 1);
                hosts.insert(place, host(at));
            }
        }
        let nobody_there_ms = if self.one_in(6) { COLD_START_AFTER_MS } else { 0 };
        let view = self.shown_to_leader(at);
        let Some(known) = Known::of(&view, vm()) else { return };
        let write = self.drops_early(&known, at).or_else(|| {
            leader::step(&Facts {
                known: &known,
                hosts: &hosts,
                nobody_there_ms,
                now_ms: self.counts.steps,
            })
        });
        let Some(mut write) = write else { return };
        if self.breaks(Break::NoIncarnation) {
            for entry in &mut write.puts {
                if let Entry::Placement(_, placement) = entry {
                    placement.incarnation = known.placement.value.incarnation;
                }
            }
        }
        self.send_from_outside(write, None);
    }

    fn shown_to_leader(&self, at: usize) -> Arc<ClusterView> {
        if !self.breaks(Break::AnyCopy) {
            return Arc::clone(&self.view);
        }
        let mut view = ClusterView::clone(&self.view);
        let boot = self.session(at).map(|session| session.boot_id);
        let stored = view.vms.get_mut(&vm()).and_then(|vm| vm.copies.as_mut());
        if let Some(copy) = stored.and_then(|stored| stored.value.copies.get_mut(&host(at))) {
            (copy.state, copy.boot) = (CopyState::In, boot);
        }
        Arc::new(view)
    }

    /// Somebody gives up a surplus copy without a look at the others.
    fn drops_early(&self, known: &Known<'_>, at: usize) -> Option<Transaction> {
        let mut next = known.copies.value.clone();
        let is_surplus = next.copies.len() > COPIES && known.owner() != host(at) && !known.is_deleted();
        let copy = next
            .copies
            .get_mut(&host(at))
            .filter(|copy| !copy.drop && copy.state != CopyState::Spared)?;
        if !self.breaks(Break::DropEarly) || !is_surplus {
            return None;
        }
        if copy.state == CopyState::In {
            copy.state = CopyState::Out;
        }
        (copy.full, copy.drop) = (true, true);
        next.epoch = CopiesEpoch::from_raw(next.epoch.get() + 1);
        let write = Transaction::new().expect(Key::Copies(vm()), known.copies.revision);
        Some(write.put(Entry::Copies(vm(), next)))
    }

    pub fn user(&mut self) {
        let view = Arc::clone(&self.view);
        let Some(known) = Known::of(&view, vm()).filter(|known| !known.is_deleted()) else {
            return;
        };
        if !self.has_majority() {
            return;
        }
        let write = match self.rng.below(12) {
            0..=3 => with_power(&known, toggled),
            4 if self.one_in(4) => with_power(&known, |record: &VmRecord| record.delete().ok()),
            4 => None,
            5..=8 => {
                let attempt = ids::attempt(u64::from(self.fresh()));
                let mut hosts = (0..self.hosts.len()).map(host);
                hosts.find_map(|to| leader::move_to(&known, to, attempt))
            }
            _ => {
                let at = self.rng.index(self.hosts.len());
                return self.accept(at);
            }
        };
        if let Some(write) = write {
            self.send_from_outside(write, None);
        }
    }

    /// An operator accepts a loss, if nobody in the set answers and the owner is off.
    pub fn accept(&mut self, at: usize) {
        let mut view = Arc::clone(&self.view);
        if self.breaks(Break::MixtureUntold) {
            let stored = Arc::make_mut(&mut view)
                .vms
                .get_mut(&vm())
                .and_then(|vm| vm.copies.as_mut());
            let copy = stored.and_then(|stored| stored.value.copies.get_mut(&host(at)));
            if let Some(copy) = copy.filter(|copy| copy.state == CopyState::Copying) {
                copy.state = CopyState::Out;
            }
        }
        let Some(known) = Known::of(&view, vm()).filter(|known| !known.is_deleted()) else {
            return;
        };
        let is_in = |at: usize| {
            let copy = known.copies.value.copies.get(&host(at));
            copy.is_some_and(|copy| copy.state == CopyState::In)
        };
        let may_run = self.hosts.iter().enumerate().any(|(at, here)| {
            let is_owner = known.owner() == host(at) && here.qemu.is_some();
            here.is_up && (is_in(at) || is_owner)
        });
        let file = self.hosts[at].file.map(|file| file.id);
        let files = file.filter(|_| self.copy_of(at).is_some());
        if may_run {
            return;
        }
        let Ok(mut write) = accept(&known, host(at), files) else {
            return;
        };
        if self.breaks(Break::SpareIgnored)
            && let Some(next) = copies_in(&mut write)
        {
            let spared = next.copies.values_mut().filter(|copy| copy.state == CopyState::Spared);
            spared.for_each(|copy| (copy.state, copy.full) = (CopyState::Out, true));
        }
        self.send_from_outside(write, Some(at));
    }

    pub fn cut_power(&mut self, at: usize) {
        if !self.hosts[at].is_up {
            return;
        }
        self.say(|| format!("host{at} loses power"));
        self.counts.power_cuts += 1;
        // Any part of what was not flushed may have reached the disk.
        let mut reached = self.rng.below(1 << (DISKS * BLOCKS));
        if self.one_in(2) {
            reached = 0;
        }
        let here = &mut self.hosts[at];
        (here.is_up, here.has_server, here.has_lease) = (false, false, false);
        (here.qemu, here.server) = (None, Memory::default());
        here.exports.clear();
        let Some(file) = here.file.as_mut() else { return };
        for disk in 0..DISKS {
            for block in 0..BLOCKS {
                let (cache, stable) = (&mut file.cache[disk][block], &mut file.stable[disk][block]);
                if reached >> (disk * BLOCKS + block) & 1 == 1 {
                    *stable = *cache;
                } else {
                    here.lost_cache |= cache != stable;
                    *cache = *stable;
                }
            }
        }
    }

    pub fn boot(&mut self, at: usize) {
        if !self.hosts[at].is_up {
            self.say(|| format!("host{at} boots"));
            let here = &mut self.hosts[at];
            (here.is_up, here.has_server) = (true, true);
            here.boot += 1;
        }
    }

    pub fn kill_server(&mut self, at: usize) {
        self.say(|| format!("the server of host{at} dies"));
        self.hosts[at].has_server = false;
        self.hosts[at].server = Memory::default();
    }

    /// Another disk: an empty one, or one that was restored from an older image.
    pub fn replace_disk(&mut self, at: usize, backup: Option<(u64, Option<File>)>) {
        self.say(|| format!("the disk of host{at} is replaced: {backup:?}"));
        self.counts.disks_replaced += 1;
        let here = &mut self.hosts[at];
        here.aside.clear();
        (here.counter, here.file) = backup.unwrap_or((0, None));
        self.abandoned.retain(|(other, _)| *other != at);
    }

    pub fn fail(&mut self) {
        let (at, other) = (self.rng.index(self.hosts.len()), self.rng.index(self.hosts.len()));
        match self.rng.below(34) {
            0..=3 => self.cut_power(at),
            4..=9 => self.boot(at),
            10 => {
                self.cut_power(at);
                self.cut_power(other);
            }
            11 if self.one_in(3) => (0..self.hosts.len()).for_each(|at| self.cut_power(at)),
            12..=14 if self.hosts[at].has_server => self.kill_server(at),
            15..=18 => self.hosts[at].has_server = self.hosts[at].is_up,
            19 => self.hosts[at].qemu = None,
            20 if self.one_in(2) => self.hosts[at].exports.clear(),
            20 => self.hosts[at].exports.iter_mut().for_each(|export| export.hangs = true),
            21 => {
                self.links[at][other] = at == other;
                if self.one_in(2) {
                    self.links[other][at] = at == other;
                }
            }
            22 | 23 => (self.links[at][other], self.links[other][at]) = (true, true),
            24 => {
                self.hosts[at].is_heard = false;
                self.hosts[at].hears &= !self.one_in(2);
            }
            25 => self.hosts[at].hears = false,
            26 | 27 => (self.hosts[at].hears, self.hosts[at].is_heard) = (true, true),
            28 => self.has_outage = !self.has_outage,
            29 => self.hosts[at].is_bad = true,
            30 | 31 => self.hosts[at].is_bad = false,
            32 if self.one_in(2) => self.back_up(at),
            33 if !self.hosts[at].is_up && self.one_in(3) => {
                let backup = self.hosts[at].backup.filter(|_| self.one_in(2));
                self.replace_disk(at, backup);
            }
            _ => {}
        }
    }

    /// Somebody takes an image of the disk. Its counter goes on.
    fn back_up(&mut self, at: usize) {
        let here = &mut self.hosts[at];
        if here.is_up && here.server.has_checked_disk {
            let flushed = |file: File| File {
                cache: file.stable,
                ..file
            };
            here.backup = Some((here.counter, here.file.map(flushed)));
            self.raise_counter(at);
        }
    }

    /// A lease ends while its host is out of contact.
    pub fn end_lease(&mut self, at: usize) {
        let is_renewed = self.hosts[at].has_server && self.has_contact(at);
        if !self.hosts[at].has_lease || is_renewed || !self.one_in(6) {
            return;
        }
        let here = &mut self.hosts[at];
        here.has_lease = false;
        if let Some(qemu) = here.qemu.as_mut().filter(|qemu| qemu.is_leased) {
            qemu.is_frozen = true;
        }
    }

    /// The record and QEMU, for a message.
    pub fn told(&self) -> String {
        let Some(known) = self.known() else {
            return "no VM".to_owned();
        };
        let owner = (0..self.hosts.len()).find(|at| host(*at) == known.owner());
        let qemu = owner.and_then(|at| self.hosts[at].qemu.as_ref());
        let copies = shown(&known.copies.value);
        format!("owner {owner:?}, on {}, {copies}, {qemu:?}", known.is_on())
    }
}

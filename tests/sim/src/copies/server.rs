//! The server of a host: its session, its lease, its view of the store, and what it does with its files.

use std::collections::BTreeSet;
use std::sync::Arc;

use plasmavmc_core::replicas::Known;
use plasmavmc_core::replicas::replica::{self, Action, PoolDisk, Process};
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{Copies, CopiesEpoch, Copy, CopyState, Epoch, HostId, Incarnation, Session, SessionState};

use super::breaks::Break;
use super::owner::Joining;
use super::world::{BLOCKS, Checked, DISKS, Export, File, Qemu, Sent, World, host, vm};
use crate::ids;

/// What a server knows until it restarts.
#[derive(Debug, Clone, Default)]
pub struct Memory {
    pub view: Option<Arc<ClusterView>>,
    /// The commit whose answer it waits for, and what it does if that succeeds.
    pub waits: Option<(u32, Option<Then>)>,
    pub then: Option<Then>,
    pub is_answered: bool,
    pub has_checked_disk: bool,
    pub flushed_at: Option<CopiesEpoch>,
    pub has_waited_long: bool,
    pub join: Option<Joining>,
    pub has_sent_memory: bool,
}

#[derive(Debug, Clone, Copy)]
pub enum Then {
    Start(Incarnation),
    Copy(Joining),
}

/// The next record in a transaction.
pub fn copies_in(write: &mut Transaction) -> Option<&mut Copies> {
    write.puts.iter_mut().find_map(|entry| match entry {
        Entry::Copies(_, copies) => Some(copies),
        _ => None,
    })
}

impl World {
    /// One action at most of the server of a host.
    pub fn server(&mut self, at: usize) -> Checked {
        let host = &self.hosts[at];
        if !host.is_up || !host.has_server || self.waits_for_answer(at) || self.renews_contact(at) {
            return Ok(());
        }
        let has_contact = self.has_contact(at);
        if self.hosts[at].server.view.is_none() || self.one_in(10) {
            if has_contact {
                self.hosts[at].server.view = Some(Arc::clone(&self.view));
            }
            if self.hosts[at].server.view.is_none() || self.one_in(2) {
                return Ok(());
            }
        }
        let Some(view) = self.hosts[at].server.view.clone() else {
            return Ok(());
        };
        if !self.hosts[at].server.has_checked_disk {
            return self.check_disk(at, &view);
        }
        if let Some(then) = self.hosts[at].server.then.take() {
            self.carry_on(at, then);
            return Ok(());
        }
        let view = self.shown(at, view);
        let Some(known) = Known::of(&view, vm()) else {
            return Ok(());
        };
        match self.next_with_files(at, &known, PoolDisk::Known) {
            Some(action) => self.do_with_files(at, &known, action),
            None => self.own(at, &known),
        }
    }

    /// The server waits for an answer for some time, and then does not know what became of its commit.
    fn waits_for_answer(&mut self, at: usize) -> bool {
        let Some((id, _)) = self.hosts[at].server.waits else {
            return false;
        };
        let chances = if self.slowness == 3 { 3 } else { 12 };
        let gives_up = if self.is_calm {
            !self.sent.iter().any(|sent| sent.id == id)
        } else {
            self.one_in(chances)
        };
        if gives_up {
            let server = &mut self.hosts[at].server;
            (server.waits, server.view, server.is_answered) = (None, None, false);
        }
        true
    }

    /// Opens a session and renews the lease. What is frozen goes on only after a read.
    fn renews_contact(&mut self, at: usize) -> bool {
        if !self.has_contact(at) {
            return false;
        }
        let instance = ids::instance(at as u64 * 1_000_000 + self.hosts[at].boot);
        let session = self.session(at);
        if !session.is_some_and(|session| session.is_open() && session.instance == instance) {
            let epoch = session.map_or(Epoch::FIRST, |session| Epoch::from_raw(session.epoch.get() + 1));
            let session = Session {
                epoch,
                instance,
                boot_id: self.boot_id(at),
                state: SessionState::Open,
            };
            self.put(Entry::Session(host(at), session));
            let server = &mut self.hosts[at].server;
            let has_checked_disk = server.has_checked_disk;
            *server = Memory {
                has_checked_disk,
                ..Memory::default()
            };
            return true;
        }
        if self.hosts[at].has_lease {
            return false;
        }
        let host = &mut self.hosts[at];
        (host.has_lease, host.server.view) = (true, None);
        if let Some(qemu) = host.qemu.as_mut().filter(|qemu| qemu.is_leased) {
            qemu.is_frozen = true;
        }
        true
    }

    /// What the server takes for the state of the store.
    fn shown(&self, at: usize, view: Arc<ClusterView>) -> Arc<ClusterView> {
        let is_shown_otherwise = [
            Break::UncleanAttach,
            Break::IdleReplica,
            Break::FlushAnyBoot,
            Break::ColdStartEarly,
            Break::Reconnect,
        ];
        if !self.broken.is_some_and(|broken| is_shown_otherwise.contains(&broken)) {
            return view;
        }
        let mut other = ClusterView::clone(&view);
        let Some(stored) = other.vms.get_mut(&vm()).and_then(|vm| vm.copies.as_mut()) else {
            return view;
        };
        let copies = &mut stored.value;
        let is_starting = self.hosts[at].qemu.is_some() && !copies.live;
        copies.clean |= is_starting && self.breaks(Break::UncleanAttach);
        let boot = self.boot_id(at);
        if let Some(mine) = copies.copies.get_mut(&host(at)) {
            let is_owner = view.vms[&vm()]
                .placement
                .as_ref()
                .is_some_and(|it| it.value.host == host(at));
            let is_in = mine.state == CopyState::In && !copies.clean;
            let broken = match is_owner {
                true => Break::ColdStartEarly,
                false => Break::Reconnect,
            };
            if is_in && self.breaks(broken) {
                mine.boot = Some(boot);
            }
        }
        let written = self.hosts[at]
            .server
            .join
            .filter(Joining::is_written)
            .map(|join| host(join.to));
        let is_live = copies.live && self.hosts[at].qemu.is_some();
        let copies = copies.copies.clone();
        for (id, copy) in copies {
            let is_ignored = copy.state == CopyState::In && is_live && self.breaks(Break::IdleReplica)
                || written == Some(id) && self.breaks(Break::FlushAnyBoot);
            let session = other.hosts.get_mut(&id).and_then(|host| host.session.as_mut());
            if let (Some(session), Some(boot), true) = (session, copy.boot, is_ignored && id != host(at)) {
                session.value.boot_id = boot;
            }
        }
        Arc::new(other)
    }

    /// After a boot: was this disk restored or replaced? If so, its copies leave the record before anything else.
    fn check_disk(&mut self, at: usize, view: &Arc<ClusterView>) -> Checked {
        if !self.has_contact(at) {
            return Ok(());
        }
        let disk = PoolDisk::of(self.hosts[at].counter, self.counters[at]);
        if disk == PoolDisk::Replaced && !self.breaks(Break::NoCounter) {
            if let Some(known) = Known::of(view, vm())
                && let Some(action) = self.next_with_files(at, &known, disk)
            {
                return self.do_with_files(at, &known, action);
            }
            if self.copy_of(at).is_some() {
                self.hosts[at].server.view = None;
                return Ok(());
            }
        }
        self.raise_counter(at);
        self.hosts[at].server.has_checked_disk = true;
        Ok(())
    }

    pub fn raise_counter(&mut self, at: usize) {
        let counter = self.counters[at].max(self.hosts[at].counter) + 1;
        (self.hosts[at].counter, self.counters[at]) = (counter, counter);
    }

    fn next_with_files(&self, at: usize, known: &Known<'_>, disk: PoolDisk) -> Option<Action> {
        let here = &self.hosts[at];
        let is_owner = known.owner() == host(at) && !known.is_deleted();
        let mine = known.copies.value.copies.get(&host(at));
        let mut exports: BTreeSet<CopiesEpoch> = here.exports.iter().map(|export| export.number).collect();
        if self.breaks(Break::StartOpenExport) && is_owner {
            exports.clear();
        }
        if self.breaks(Break::OldExport) && !is_owner {
            exports.retain(|number| mine.is_some_and(|mine| mine.export == *number));
        }
        let is_surplus = mine.is_some_and(|mine| mine.drop) && !known.is_deleted();
        let has_files = here.file.map(|file| file.id) == mine.map(|mine| mine.id) && here.exports.is_empty();
        if is_surplus && (self.breaks(Break::DropEarly) || self.breaks(Break::DropUnchecked)) && has_files {
            return Some(Action::Delete);
        }
        let heard = if is_surplus {
            self.heard_by(at, known)
        } else {
            BTreeSet::new()
        };
        let process = |qemu: &Qemu| qemu.arrives.map_or(Process::Other, Process::Receiving);
        replica::step(&replica::Facts {
            known,
            me: host(at),
            boot: self.boot_id(at),
            disk,
            qemu: here.qemu.as_ref().map(process),
            exports: &exports,
            files: here.file.map(|file| file.id),
            heard: &heard,
        })
    }

    /// The hosts with new heartbeats, if the host has just read what is stored.
    fn heard_by(&self, at: usize, known: &Known<'_>) -> BTreeSet<HostId> {
        let is_current = |key: Key| known.view.revision_of(&key) == self.view.revision_of(&key);
        let keys = [Key::Copies(vm()), Key::Placement(vm()), Key::VmRecord(vm())];
        if !self.has_contact(at) || !keys.into_iter().all(is_current) {
            return BTreeSet::new();
        }
        let sends = |other: &usize| {
            let here = &self.hosts[*other];
            let instance = ids::instance(*other as u64 * 1_000_000 + here.boot);
            let session = self.session(*other);
            let is_open = session.is_some_and(|session| session.is_open() && session.instance == instance);
            here.is_up && here.has_server && is_open && self.has_contact(*other)
        };
        (0..self.hosts.len()).filter(sends).map(host).collect()
    }

    fn do_with_files(&mut self, at: usize, known: &Known<'_>, action: Action) -> Checked {
        match action {
            Action::Commit(write) => self.send(at, known, *write, None),
            Action::KillQemu => {
                self.say(|| format!("host{at} kills its QEMU"));
                self.hosts[at].qemu = None;
            }
            Action::KillExport(number) => self.hosts[at].exports.retain(|export| export.number != number),
            Action::PutAside => {
                let file = self.hosts[at].file.take();
                self.hosts[at].aside.extend(file);
            }
            Action::Create(id) => {
                let empty = [[0; BLOCKS]; DISKS];
                self.hosts[at].file = Some(File {
                    id,
                    cache: empty,
                    stable: empty,
                    is_mixture: true,
                });
            }
            Action::Delete => {
                self.check_precious(at, "deletes")?;
                self.hosts[at].file = None;
                self.counts.deleted += 1;
            }
            Action::Export(number) => {
                let opened = self.fresh();
                self.say(|| format!("host{at} opens export {number}"));
                self.hosts[at].exports.push(Export {
                    opened,
                    number,
                    hangs: false,
                    queue: Vec::new(),
                });
            }
            Action::Receive(attempt) if !self.hosts[at].is_bad => {
                let mut qemu = Qemu::new(Incarnation::from_raw(0));
                qemu.arrives = Some(attempt);
                self.hosts[at].qemu = Some(qemu);
            }
            Action::Receive(_) => {}
        }
        Ok(())
    }

    /// Sends a commit, which may be late, or lost with the connection.
    pub fn send(&mut self, at: usize, known: &Known<'_>, mut write: Transaction, then: Option<Then>) {
        let id = self.fresh();
        self.hosts[at].server.waits = Some((id, then));
        let was_live = known.copies.value.live;
        let starts = copies_in(&mut write).is_some_and(|next| next.live && !was_live);
        if self.breaks(Break::NoCompare) {
            let kept = |key: &Key| !matches!(key, Key::Copies(_) | Key::Placement(_));
            write.expects.retain(|key, _| kept(key));
        }
        if self.breaks(Break::NoSession) {
            write.expects.remove(&Key::Session(host(at)));
        }
        self.say(|| format!("host{at} sends {id}: {}", told(&write)));
        if self.hosts[at].is_heard {
            let arrives = self.arrival();
            self.sent.push(Sent {
                id,
                from: Some(at),
                write,
                starts,
                accepts: None,
                at: arrives,
            });
        }
    }

    /// The step at which a message arrives.
    pub fn arrival(&mut self) -> u64 {
        let is_bad = self.slowness == 3;
        let within = match self.rng.below(10) {
            0 if !self.is_calm => 1500,
            3..=6 if !self.is_calm && is_bad => 600,
            1 | 2 if !self.is_calm => 300,
            _ => 30,
        };
        self.counts.steps + self.rng.below(within)
    }
}

/// A transaction in a few words.
pub fn told(write: &Transaction) -> String {
    let mut parts = Vec::new();
    for entry in &write.puts {
        match entry {
            Entry::Copies(_, copies) => parts.push(shown(copies)),
            Entry::Placement(_, placement) => {
                let at = placement.host.to_string();
                parts.push(format!(
                    "owner {} incarnation {}",
                    &at[at.len() - 1..],
                    placement.incarnation
                ));
            }
            _ => parts.push(entry.key().to_string()),
        }
    }
    parts.join(", ")
}

pub fn shown(copies: &Copies) -> String {
    let copy = |(host, copy): (&HostId, &Copy)| {
        let host = host.to_string();
        let boot = copy.boot.map(|boot| boot.to_string()).unwrap_or_default();
        let boot = boot.get(boot.len().saturating_sub(3)..).unwrap_or_default().to_owned();
        let marks = [(copy.full, "*"), (copy.drop, "-")].map(|(is_set, mark)| if is_set { mark } else { "" });
        let host = &host[host.len() - 1..];
        format!("{host}:{:?}{}/b{boot}/e{}", copy.state, marks.concat(), copy.export)
    };
    let all: Vec<String> = copies.copies.iter().map(copy).collect();
    let moving = if copies.moving.is_some() { " moving" } else { "" };
    format!(
        "{} live={} clean={}{moving} {}",
        copies.epoch,
        copies.live,
        copies.clean,
        all.join(" ")
    )
}

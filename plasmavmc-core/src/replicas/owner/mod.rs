//! What the owner does: it starts QEMU, keeps the set of copies equal to those that QEMU writes to, brings others back,
//! and lets the guest go on.
//!
//! A copy that leaves the set leaves the record first, and QEMU second. A copy that enters is complete, written to by
//! QEMU and flushed first, and in the record last. So the record never names a copy that lacks an acknowledged write.
//!
//! Must never: return [`Action::Continue`] in more than one place, or while a copy in the set is not written to.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{AttemptId, BootId, Copies, CopiesEpoch, CopiesMove, Copy, CopyState, HostId, Incarnation};

use super::{Known, left};
use crate::transaction::Transaction;

mod moving;
mod set;
mod start;

/// What the owner sees.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    pub known: &'a Known<'a>,
    pub me: HostId,
    pub boot: BootId,
    /// Whether the files of its copy are in place and can be written.
    pub has_disks: bool,
    /// Whether this run of the server knows the outcome of the last commit about the VM. `false` after a restart.
    pub is_answered: bool,
    /// The epoch at which QEMU ended by [`Action::Quit`], so that all copies in the set are equal.
    pub flushed_at: Option<CopiesEpoch>,
    /// How long no copy has been there.
    pub nobody_there_ms: u64,
    pub now_ms: u64,
    /// The hosts to which copying has just failed. They are tried again later.
    pub unfit: &'a BTreeSet<HostId>,
    pub qemu: Option<&'a Qemu>,
}

/// The QEMU of the VM on this host, and what this run of the server does with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Qemu {
    pub incarnation: Incarnation,
    pub guest: Guest,
    /// The guard has frozen it. It thaws it once the host has a lease and has read that the VM was not moved.
    pub is_frozen: bool,
    /// Whether the guard freezes it when the lease ends.
    pub is_leased: bool,
    /// QEMU has paused the guest because this host's own disk returned an error.
    pub has_failed_disk: bool,
    /// The replicas that are part of the disks in QEMU.
    pub replicas: BTreeMap<HostId, Replica>,
    pub join: Option<Join>,
    pub hand_over: Option<HandOver>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guest {
    /// It has not executed since QEMU was started.
    New,
    Running,
    /// QEMU has paused it because of an error, or this server has.
    Stopped,
    /// It has powered off, and QEMU still has the disks open.
    Off,
    /// QEMU waits for its memory, or has it.
    Arriving {
        attempt: AttemptId,
        has_memory: bool,
    },
}

/// A replica in QEMU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replica {
    /// Whether all disks are written to it.
    pub is_whole: bool,
    /// Whether it answers without errors.
    pub is_well: bool,
}

/// A copy that this run of the server brings back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Join {
    pub to: HostId,
    pub export: CopiesEpoch,
    pub step: JoinStep,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinStep {
    Copying,
    /// So little is left that the guest can be paused for it.
    Nearly,
    /// The guest is paused, the rest is copied, and all disks get the replica.
    Last,
    /// QEMU writes to the replica. `flushed`: the boot under which its host has flushed all files since then.
    Written {
        flushed: Option<BootId>,
    },
    Failed,
}

/// How far the move of the running VM is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandOver {
    /// QEMU at the destination waits for the memory.
    Ready,
    /// The guest is paused, and its memory is sent.
    Sending,
    /// The destination has the memory, and all copies were flushed.
    Sent,
    Failed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Commit(Box<Transaction>),
    /// Commit this, and if it succeeds, start QEMU with its guest paused.
    Start(Box<Transaction>),
    Kill,
    /// Add a replica that is equal: nothing is copied. If it does not succeed in time, [`Replica::is_well`] is false.
    Attach(HostId),
    /// Pause the guest, and take a replica out of all disks.
    Detach(HostId),
    /// Commit this, and if it succeeds, copy to the export with this number. If `full`, all data is compared. Otherwise it
    /// is enough to copy what QEMU has noted as written since it last copied to this replica, or attached it: also what
    /// the replica has answered, because it may not have flushed it.
    Copy {
        commit: Box<Transaction>,
        to: HostId,
        export: CopiesEpoch,
        full: bool,
    },
    /// Pause the guest, copy the rest, and add the replica to all disks.
    Finish(HostId),
    /// Let the host of a replica flush its files.
    Flush(HostId),
    /// Let the guard freeze the VM when the lease ends.
    Lease,
    /// Let the guest execute, and retry what has failed. Alone in its set, the VM needs no lease: nobody can take over.
    Continue {
        leased: bool,
    },
    /// Flush all copies, and end QEMU. If a flush fails, QEMU stays.
    Quit,
    /// Pause the guest, flush all copies, and send its memory.
    HandOver {
        to: HostId,
        attempt: AttemptId,
    },
    /// Give up the move: the guest can go on here.
    KeepHere,
    /// The memory has arrived and the VM belongs to this host: let the guest execute under the new incarnation.
    Arrive,
}

/// The next action of the owner; `None`: it waits, or all is as it should be.
pub fn step(facts: &Facts<'_>) -> Option<Action> {
    let known = facts.known;
    if known.owner() != facts.me || known.is_deleted() {
        return None;
    }
    let Some(qemu) = facts.qemu else {
        return start::without_qemu(facts);
    };
    if let Guest::Arriving { attempt, has_memory } = qemu.guest {
        let is_meant = |moving: CopiesMove| (moving.to, moving.attempt) == (facts.me, attempt);
        let copies = &known.copies.value;
        let has_arrived = has_memory && copies.live && copies.moving.is_some_and(is_meant);
        return Some(if has_arrived { Action::Arrive } else { Action::Kill });
    }
    if qemu.incarnation != known.placement.value.incarnation {
        return Some(Action::Kill);
    }
    if qemu.is_frozen {
        return None;
    }
    // A commit whose outcome is unknown may still arrive. After another one it cannot.
    if !facts.is_answered {
        return facts.commit(known.next()?);
    }
    if qemu.has_failed_disk {
        if let Some(heir) = known.there_except(facts.me).next() {
            return leave_to(facts, heir);
        }
        if !facts.has_disks {
            return None;
        }
    }
    if !known.copies.value.live {
        return start::before_first_instruction(facts, qemu);
    }
    running(facts, qemu)
}

fn running(facts: &Facts<'_>, qemu: &Qemu) -> Option<Action> {
    if let Some(action) = set::leave(facts, qemu).or_else(|| set::enter(facts, qemu)) {
        return Some(action);
    }
    if let Some(action) = moving::step(facts, qemu) {
        return Some(action);
    }
    let is_on = facts.known.is_on();
    let is_finishing = qemu.join.is_some_and(|join| join.step == JoinStep::Last);
    let is_busy = is_finishing || qemu.hand_over.is_some_and(|it| it != HandOver::Ready);
    if !is_busy && (qemu.guest == Guest::Stopped || qemu.guest == Guest::New && is_on) {
        let leased = facts.known.in_set_except(facts.me).next().is_some();
        return Some(Action::Continue { leased });
    }
    if qemu.guest == Guest::Off && is_on {
        return Some(Action::Quit);
    }
    if facts.known.copies.value.moving.is_some() {
        return None;
    }
    match set::bring_back(facts, qemu) {
        set::Next::Do(action) => Some(action),
        set::Next::Wait => None,
        set::Next::Nothing => matches!(qemu.guest, Guest::Off | Guest::New).then_some(Action::Quit),
    }
}

/// The own disk fails, and another host has everything: it takes over.
fn leave_to(facts: &Facts<'_>, heir: HostId) -> Option<Action> {
    let known = facts.known;
    let mut next = known.next()?;
    let mine = next.copies.get_mut(&facts.me)?;
    *mine = left(mine, true, facts.now_ms);
    next.live = false;
    next.moving = None;
    let write = known.expect_sessions(known.commit(next), [facts.me, heir]);
    Some(Action::Commit(Box::new(known.give_to(heir, write)?)))
}

impl Facts<'_> {
    /// Writes the record while this host's session is open.
    fn write(&self, next: Copies) -> Box<Transaction> {
        Box::new(self.known.expect_sessions(self.known.commit(next), [self.me]))
    }

    fn commit(&self, next: Copies) -> Option<Action> {
        Some(Action::Commit(self.write(next)))
    }

    /// The copies that have to be brought back, and can be.
    fn missing(&self) -> impl Iterator<Item = (HostId, &Copy)> {
        let copies = self.known.copies.value.copies.iter();
        let missing = copies.filter(|(host, copy)| {
            let is_behind = matches!(copy.state, CopyState::Out | CopyState::Copying) && !copy.drop;
            is_behind && **host != self.me && self.known.is_open(**host) && !self.unfit.contains(*host)
        });
        missing.map(|(host, copy)| (*host, copy))
    }
}

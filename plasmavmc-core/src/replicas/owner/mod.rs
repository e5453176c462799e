//! What the owner does: it starts QEMU, keeps the set of copies equal to those that QEMU writes to, brings others back,
//! and lets the guest go on.
//!
//! A copy that leaves the set leaves the record first, and QEMU second. A copy that enters is complete, written to by
//! QEMU and flushed first, and in the record last. So the record never names a copy that lacks an acknowledged write.
//!
//! Must never: return [`Action::Continue`] in more than one place, or while a copy in the set is not written to.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{BootId, Copies, CopiesEpoch, Copy, CopyState, HostId};

use super::{Known, left};
use crate::transaction::Transaction;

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
    pub guest: Guest,
    /// The guard has frozen it. It thaws it once the host has a lease and has read that the VM was not moved.
    pub is_frozen: bool,
    /// QEMU has paused the guest because this host's own disk returned an error.
    pub has_failed_disk: bool,
    /// The replicas that are part of the disks in QEMU.
    pub replicas: BTreeMap<HostId, Replica>,
    pub join: Option<Join>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guest {
    /// It runs, or it is not for the keeper to resume.
    Running,
    /// QEMU has paused it because of an error, or this server has.
    Stopped,
    /// It has powered off, and QEMU still has the disks open.
    Off,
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
    /// QEMU writes to the replica.
    Written,
    /// The replica was flushed since. The connection ends with the boot of its host, so this is still the same boot.
    Flushed,
}

impl Join {
    /// Whether the record still asks for this sync.
    pub fn is_current(&self, known: &Known<'_>) -> bool {
        known.is_open(self.to)
            && known.copy(self.to).is_some_and(|copy| {
                copy.state == CopyState::Copying
                    && copy.export == self.export
                    && !copy.drop
                    && copy.boot == known.boot(self.to)
            })
    }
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
    /// Let the guest execute, and retry what has failed.
    Continue,
    /// Flush all copies, and end QEMU. If a flush fails, QEMU stays.
    Quit,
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
    if qemu.is_frozen {
        return None;
    }
    // A commit whose outcome is unknown may still arrive. After another one it cannot.
    if !facts.is_answered {
        return facts.commit(known.next()?);
    }
    if qemu.has_failed_disk
        && let Some(heir) = known.there_except(facts.me).next()
    {
        return leave_to(facts, heir);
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
    let known = facts.known;
    if let Some(moving) = known.copies.value.moving {
        let is_in_sync = known.in_set_except(facts.me).any(|(host, _)| host == moving.to);
        if is_in_sync && qemu.guest != Guest::Off && known.is_on() && known.is_migrating(moving) {
            return None;
        }
        // The guest may be resumed only after this commit has made that of the migration impossible.
        return facts.commit(Copies {
            moving: None,
            ..known.next()?
        });
    }
    match qemu.guest {
        Guest::Stopped => Some(Action::Continue),
        Guest::Off => Some(Action::Quit),
        Guest::Running => set::bring_back(facts, qemu),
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

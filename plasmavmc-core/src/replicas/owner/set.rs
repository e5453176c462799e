//! Which copies leave the set and which enter it, while QEMU is there.
//!
//! Must never: keep a copy in the set that QEMU does not write to, or whose host has rebooted; let one enter before it
//! was flushed.

use plasmavmc_types::{CopiesEpoch, Copy, CopyState, HostId};

use super::super::left;
use super::{Action, Facts, Guest, Join, JoinStep, Qemu};

/// Takes a copy out of the record that may lack a write from now on.
pub(super) fn leave(facts: &Facts<'_>, qemu: &Qemu) -> Option<Action> {
    let known = facts.known;
    let is_kept = |host: &HostId, copy: &Copy| {
        let is_written = qemu.replicas.get(host).is_some_and(|it| it.is_whole && it.is_well);
        is_written && known.boot(*host) == copy.boot
    };
    let (host, copy) = known
        .in_set_except(facts.me)
        .find(|(host, copy)| !is_kept(host, copy))?;
    let mut next = known.next()?;
    next.copies.insert(host, left(copy, false, facts.now_ms));
    // The guest is paused and resumed for this, which must not meet the commit of a migration.
    next.moving = None;
    facts.commit(next)
}

/// The attempt to bring back this copy, if it is the current one.
fn join_of(qemu: &Qemu, host: HostId, copy: &Copy) -> Option<Join> {
    let is_current = |join: &Join| join.to == host && join.export == copy.export && copy.state == CopyState::Copying;
    qemu.join.filter(is_current)
}

/// Decides about replicas that QEMU writes to although they are not in the set: they enter it, or QEMU drops them.
pub(super) fn enter(facts: &Facts<'_>, qemu: &Qemu) -> Option<Action> {
    for (host, replica) in &qemu.replicas {
        let copy = facts.known.copy(*host);
        if copy.is_some_and(|copy| copy.state == CopyState::In) {
            continue;
        }
        let is_same = |copy: &&Copy| !copy.drop && replica.is_well && facts.known.boot(*host) == copy.boot;
        let current = copy
            .filter(is_same)
            .and_then(|copy| Some((copy, join_of(qemu, *host, copy)?.step)));
        match current {
            _ if !replica.is_whole => return Some(Action::Detach(*host)),
            // The guest goes on first: it has waited long enough.
            Some((_, JoinStep::Written | JoinStep::Flushed)) if qemu.guest == Guest::Stopped => {}
            Some((_, JoinStep::Written)) => return Some(Action::Flush(*host)),
            Some((copy, JoinStep::Flushed)) => return admit(facts, *host, copy),
            _ => return Some(Action::Detach(*host)),
        }
    }
    None
}

/// Records a replica as in sync.
fn admit(facts: &Facts<'_>, host: HostId, copy: &Copy) -> Option<Action> {
    let mut next = facts.known.next()?;
    let entered = Copy {
        state: CopyState::In,
        full: false,
        left_at_ms: 0,
        ..*copy
    };
    next.copies.insert(host, entered);
    facts.commit(next)
}

/// Brings back one copy at a time, and the one that was begun first.
pub(super) fn bring_back(facts: &Facts<'_>, qemu: &Qemu) -> Option<Action> {
    let mut missing = facts.missing();
    let begun = missing.find(|(host, copy)| join_of(qemu, *host, copy).is_some());
    let (host, copy) = begun.or_else(|| facts.missing().next())?;
    let same_boot = copy.boot == facts.known.boot(host);
    match join_of(qemu, host, copy).filter(|_| same_boot).map(|join| join.step) {
        Some(JoinStep::Nearly) => Some(Action::Finish(host)),
        Some(_) => None,
        None => begin(facts, host, copy),
    }
}

/// Begins to copy, again if it was interrupted: with a new export, so that nothing of the last attempt arrives late.
fn begin(facts: &Facts<'_>, to: HostId, copy: &Copy) -> Option<Action> {
    let known = facts.known;
    let mut next = known.next()?;
    // The cluster was recovered since, perhaps from a backup: this copy may have more than the record knows.
    if copy.export < CopiesEpoch::floor(known.generation()) {
        next.copies.get_mut(&to)?.state = CopyState::Spared;
        return facts.commit(next);
    }
    let boot = known.boot(to);
    // What was copied but not flushed is gone, and nobody knows what it was.
    let has_rebooted = copy.state == CopyState::Copying && copy.boot != boot;
    let (export, full) = (next.epoch, copy.full || has_rebooted);
    let copying = Copy {
        state: CopyState::Copying,
        boot,
        export,
        full,
        ..*copy
    };
    next.copies.insert(to, copying);
    let commit = facts.write(next);
    Some(Action::Copy {
        commit,
        to,
        export,
        full,
    })
}

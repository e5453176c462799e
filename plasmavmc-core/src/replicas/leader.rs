//! Where the copies of a VM are, and who owns them.
//!
//! Must never: give a VM to a host that lacks a write while a copy that has it may come back by itself; take the
//! ownership from a host that may still execute the VM.

use plasmavmc_types::{AttemptId, CopiesMove, Copy, CopyState, HostId};

use super::{Known, left};
use crate::transaction::Transaction;

/// What the leader sees.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    pub known: &'a Known<'a>,
    /// The hosts that may have a copy, best first. A host that has been away for long is not among them, nor one that
    /// is drained: their copies are replaced.
    pub hosts: &'a [HostId],
    /// How long no copy has been there.
    pub nobody_there_ms: u64,
    pub now_ms: u64,
}

/// The next change of the record; `None`: all is as it should be.
pub fn step(facts: &Facts<'_>) -> Option<Transaction> {
    if facts.known.is_deleted() {
        return forget(facts.known);
    }
    if let Some(heir) = heir(facts) {
        return facts
            .known
            .give_to(heir, hand_over(facts.known, heir, Transaction::new())?);
    }
    keep(facts).or_else(|| add(facts)).or_else(|| give_up(facts))
}

/// Deletes the record of a deleted VM if it names no copy. The host that removed the last one did not know yet that the
/// VM is deleted, and no other host will do it.
fn forget(known: &Known<'_>) -> Option<Transaction> {
    let copies = &known.copies.value;
    copies.copies.is_empty().then(|| known.commit(copies.clone()))
}

/// The host that goes on with the VM, if its owner cannot.
fn heir(facts: &Facts<'_>) -> Option<HostId> {
    let heirs = heirs(facts.known, facts.nobody_there_ms).into_iter();
    let heir = heirs.min_by_key(|host| rank(facts, *host));
    heir.filter(|_| has_lost_owner(facts.known))
}

/// Whether the owner neither executes the VM nor has everything for certain.
pub fn has_lost_owner(known: &Known<'_>) -> bool {
    let owner = known.owner();
    let has_rebooted = known.copy(owner).and_then(|copy| copy.boot) != known.boot(owner);
    // A session that is not open was fenced.
    let is_stopped = !known.is_open(owner) || !known.copies.value.live || has_rebooted;
    is_stopped && !known.is_there(owner)
}

/// The other hosts on which the VM may start.
pub fn heirs(known: &Known<'_>, nobody_there_ms: u64) -> Vec<HostId> {
    let owner = known.owner();
    // If nobody has everything for certain, the owner has the first choice, as long as it can have any.
    let can_owner_start = known.is_open(owner) && known.copy(owner).is_some_and(|copy| copy.state == CopyState::In);
    let is_cold = !can_owner_start && known.is_cold(nobody_there_ms);
    let others = known.in_set_except(owner).map(|(host, _)| host);
    others
        .filter(|host| known.is_there(*host) || is_cold && known.is_open(*host))
        .collect()
}

fn rank(facts: &Facts<'_>, host: HostId) -> usize {
    let place = facts.hosts.iter().position(|other| *other == host);
    place.unwrap_or(usize::MAX)
}

/// Adds to a transaction that places the VM on one of its [`heirs`] what the record has to say about that.
pub fn hand_over(known: &Known<'_>, heir: HostId, write: Transaction) -> Option<Transaction> {
    let mut next = known.next()?;
    next.live = false;
    next.moving = None;
    Some(known.expect_sessions(known.commit_with(write, next), [known.owner(), heir]))
}

/// Forgets the copy of a host that was removed from the cluster. As long as no other host has everything, it is kept:
/// it shows that data is missing.
pub fn without_removed(known: &Known<'_>) -> Option<Transaction> {
    let is_removed = |host: &&HostId| known.view.hosts.get(host).is_none_or(|host| host.record.is_none());
    let mut hosts = known.copies.value.copies.keys();
    let removed = hosts.find(is_removed).filter(|_| known.is_there(known.owner()))?;
    let mut next = known.next()?;
    next.copies.remove(removed);
    Some(known.commit(next))
}

/// Keeps a surplus copy that is needed again.
fn keep(facts: &Facts<'_>) -> Option<Transaction> {
    let known = facts.known;
    let copies = &known.copies.value.copies;
    let is_needed = |host| known.there_except(host).count() < known.wanted() || known.destination() == Some(host);
    let (host, _) = copies.iter().find(|(host, copy)| copy.drop && is_needed(**host))?;
    let mut next = known.next()?;
    next.copies.get_mut(host)?.drop = false;
    Some(known.commit(next))
}

/// The hosts whose copies need not be replaced. The owner's is needed as long as the VM is there.
fn staying(facts: &Facts<'_>) -> impl Iterator<Item = HostId> {
    let copies = facts.known.copies.value.copies.iter();
    let kept = copies.filter(|(_, copy)| copy.state != CopyState::Spared && !copy.drop);
    kept.map(|(host, _)| *host)
        .filter(|host| *host == facts.known.owner() || facts.hosts.contains(host))
}

/// Adds a copy where one is missing. It has no data, so it counts as being copied from the beginning.
fn add(facts: &Facts<'_>) -> Option<Transaction> {
    let known = facts.known;
    let lacks_one = staying(facts).count() < known.wanted();
    let others = facts.hosts.iter().copied().filter(|_| lacks_one);
    let mut free = known.destination().into_iter().chain(others);
    let host = free.find(|host| *host != known.owner() && known.copy(*host).is_none() && known.is_open(*host))?;
    let mut next = known.next()?;
    let copy = Copy {
        id: next.epoch,
        state: CopyState::Copying,
        boot: None,
        export: next.epoch,
        full: true,
        drop: false,
        left_at_ms: 0,
    };
    next.copies.insert(host, copy);
    Some(known.commit(next))
}

/// Gives up a copy that is not needed, if two others have everything without it. Its host deletes it.
fn give_up(facts: &Facts<'_>) -> Option<Transaction> {
    let known = facts.known;
    let copies = &known.copies.value;
    let counts = |copy: &Copy| copy.state != CopyState::Spared && !copy.drop;
    let is_moving = copies.moving.is_some() || known.destination().is_some();
    if is_moving || copies.copies.values().filter(|copy| counts(copy)).count() <= known.wanted() {
        return None;
    }
    let surplus = copies.copies.iter().filter(|(host, copy)| {
        let is_replaced = staying(facts).filter(|other| other != *host).count() >= known.wanted();
        let can_go = counts(copy) && **host != known.owner() && is_replaced;
        can_go && known.there_except(**host).count() >= known.wanted() && !has_last_snapshot(known, **host)
    });
    let (host, copy) = surplus.max_by_key(|(host, _)| {
        (
            rank(facts, **host) == usize::MAX,
            !known.is_there(**host),
            rank(facts, **host),
        )
    })?;
    let mut next = known.next()?;
    let mut given_up = match copy.state {
        CopyState::In => left(copy, true, facts.now_ms),
        _ => *copy,
    };
    given_up.full = true;
    given_up.drop = true;
    next.copies.insert(*host, given_up);
    Some(known.expect_sessions(known.commit(next), known.there_except(*host)))
}

/// Whether a snapshot would be lost with the copy of this host. One that was taken while a replica was out never reaches it.
fn has_last_snapshot(known: &Known<'_>, host: HostId) -> bool {
    let points = known.view.vms.get(&known.vm).and_then(|vm| vm.points.as_ref());
    let mut snapshots = points.iter().flat_map(|points| &points.value.snapshots);
    snapshots.any(|snapshot| {
        snapshot.hosts.contains(&host) && !known.there_except(host).any(|other| snapshot.hosts.contains(&other))
    })
}

/// Moves the running VM to another host that has everything. `None`: it does not run, moves already, or the host's copy
/// is not there.
pub fn move_to(known: &Known<'_>, to: HostId, attempt: AttemptId) -> Option<Transaction> {
    let copies = &known.copies.value;
    let can_move = copies.live && known.is_on() && copies.moving.is_none() && to != known.owner();
    if !can_move || !known.is_there(to) {
        return None;
    }
    let mut next = known.next()?;
    next.moving = Some(CopiesMove { to, attempt });
    Some(known.commit(next))
}

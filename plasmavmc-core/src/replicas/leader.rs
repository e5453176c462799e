//! Where the copies of a VM are, and who owns them.
//!
//! Must never: give a VM to a host that lacks a write while a copy that has it may come back by itself; take the
//! ownership from a host that may still execute the VM.

use plasmavmc_types::{AttemptId, HostId, Replica, ReplicaMigration, ReplicaState};

use super::{ReplicaSet, mark_out_of_sync};
use crate::transaction::Transaction;

/// What the leader sees.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaLeaderInput<'a> {
    pub set: &'a ReplicaSet<'a>,
    /// The hosts that may have a copy, best first. A host that has been away for long is not among them, nor one that
    /// is drained: their copies are replaced.
    pub hosts: &'a [HostId],
    /// How long no copy has been there.
    pub unavailable_ms: u64,
    pub now_ms: u64,
}

/// The next change of the record; `None`: all is as it should be.
pub fn step(input: &ReplicaLeaderInput<'_>) -> Option<Transaction> {
    if input.set.is_deleted() {
        return delete_empty_record(input.set);
    }
    if let Some(heir) = successor(input) {
        return input
            .set
            .set_primary(heir, promote(input.set, heir, Transaction::new())?);
    }
    cancel_drop(input)
        .or_else(|| add_replica(input))
        .or_else(|| drop_surplus(input))
}

/// Deletes the record of a deleted VM if it names no copy. The host that removed the last one did not know yet that the
/// VM is deleted, and no other host will do it.
fn delete_empty_record(set: &ReplicaSet<'_>) -> Option<Transaction> {
    let replicas = &set.replicas.value;
    replicas.replicas.is_empty().then(|| set.commit(replicas.clone()))
}

/// The host that goes on with the VM, if its owner cannot.
fn successor(input: &ReplicaLeaderInput<'_>) -> Option<HostId> {
    let candidates = promotion_candidates(input.set, input.unavailable_ms).into_iter();
    let successor = candidates.min_by_key(|host| rank(input, *host));
    successor.filter(|_| has_lost_primary(input.set))
}

/// Whether the owner neither executes the VM nor has everything for certain.
pub fn has_lost_primary(set: &ReplicaSet<'_>) -> bool {
    let primary = set.primary();
    let has_rebooted = set.replica(primary).and_then(|replica| replica.boot) != set.boot_id(primary);
    // A session that is not open was fenced.
    let is_stopped = !set.has_open_session(primary) || !set.replicas.value.live || has_rebooted;
    is_stopped && !set.is_in_sync(primary)
}

/// The other hosts on which the VM may start.
pub fn promotion_candidates(set: &ReplicaSet<'_>, unavailable_ms: u64) -> Vec<HostId> {
    let primary = set.primary();
    // If nobody has everything for certain, the owner has the first choice, as long as it can have any.
    let can_primary_start = set.has_open_session(primary)
        && set
            .replica(primary)
            .is_some_and(|replica| replica.state == ReplicaState::InSync);
    let is_cold = !can_primary_start && set.may_cold_start(unavailable_ms);
    let others = set.in_set_except(primary).map(|(host, _)| host);
    others
        .filter(|host| set.is_in_sync(*host) || is_cold && set.has_open_session(*host))
        .collect()
}

fn rank(input: &ReplicaLeaderInput<'_>, host: HostId) -> usize {
    let position = input.hosts.iter().position(|other| *other == host);
    position.unwrap_or(usize::MAX)
}

/// Adds to a transaction that places the VM on one of its [`promotion_candidates`] what the record has to say about that.
pub fn promote(set: &ReplicaSet<'_>, successor: HostId, write: Transaction) -> Option<Transaction> {
    let mut next = set.next_record()?;
    next.live = false;
    next.moving = None;
    Some(set.expect_sessions(set.commit_with(write, next), [set.primary(), successor]))
}

/// Forgets the copy of a host that was removed from the cluster. As long as no other host has everything, it is kept:
/// it shows that data is missing.
pub fn prune_removed_host(set: &ReplicaSet<'_>) -> Option<Transaction> {
    let is_removed = |host: &&HostId| set.view.hosts.get(host).is_none_or(|host| host.record.is_none());
    let mut hosts = set.replicas.value.replicas.keys();
    let removed = hosts.find(is_removed).filter(|_| set.is_in_sync(set.primary()))?;
    let mut next = set.next_record()?;
    next.replicas.remove(removed);
    Some(set.commit(next))
}

/// Keeps a surplus copy that is needed again.
fn cancel_drop(input: &ReplicaLeaderInput<'_>) -> Option<Transaction> {
    let set = input.set;
    let replicas = &set.replicas.value.replicas;
    let is_needed = |host| set.in_sync_except(host).count() < set.desired_count() || set.destination() == Some(host);
    let (host, _) = replicas
        .iter()
        .find(|(host, replica)| replica.is_surplus && is_needed(**host))?;
    let mut next = set.next_record()?;
    next.replicas.get_mut(host)?.is_surplus = false;
    Some(set.commit(next))
}

/// The hosts whose copies need not be replaced. The owner's is needed as long as the VM is there.
fn retained_hosts(input: &ReplicaLeaderInput<'_>) -> impl Iterator<Item = HostId> {
    let replicas = input.set.replicas.value.replicas.iter();
    let kept = replicas.filter(|(_, replica)| replica.state != ReplicaState::Diverged && !replica.is_surplus);
    kept.map(|(host, _)| *host)
        .filter(|host| *host == input.set.primary() || input.hosts.contains(host))
}

/// Adds a copy where one is missing. It has no data, so it counts as being copied from the beginning.
fn add_replica(input: &ReplicaLeaderInput<'_>) -> Option<Transaction> {
    let set = input.set;
    let lacks_one = retained_hosts(input).count() < set.desired_count();
    let others = input.hosts.iter().copied().filter(|_| lacks_one);
    let mut free = set.destination().into_iter().chain(others);
    let host =
        free.find(|host| *host != set.primary() && set.replica(*host).is_none() && set.has_open_session(*host))?;
    let mut next = set.next_record()?;
    let replica = Replica {
        id: next.epoch,
        state: ReplicaState::Syncing,
        boot: None,
        export: next.epoch,
        needs_full_sync: true,
        is_surplus: false,
        left_at_ms: 0,
    };
    next.replicas.insert(host, replica);
    Some(set.commit(next))
}

/// Gives up a copy that is not needed, if two others have everything without it. Its host deletes it.
fn drop_surplus(input: &ReplicaLeaderInput<'_>) -> Option<Transaction> {
    let set = input.set;
    let replicas = &set.replicas.value;
    let counts = |replica: &Replica| replica.state != ReplicaState::Diverged && !replica.is_surplus;
    let is_moving = replicas.moving.is_some() || set.destination().is_some();
    if is_moving || replicas.replicas.values().filter(|replica| counts(replica)).count() <= set.desired_count() {
        return None;
    }
    let surplus = replicas.replicas.iter().filter(|(host, replica)| {
        let is_replaced = retained_hosts(input).filter(|other| other != *host).count() >= set.desired_count();
        let can_go = counts(replica) && **host != set.primary() && is_replaced;
        can_go && set.in_sync_except(**host).count() >= set.desired_count() && !has_last_snapshot(set, **host)
    });
    let (host, replica) = surplus.max_by_key(|(host, _)| {
        (
            rank(input, **host) == usize::MAX,
            !set.is_in_sync(**host),
            rank(input, **host),
        )
    })?;
    let mut next = set.next_record()?;
    let mut dropped = match replica.state {
        ReplicaState::InSync => mark_out_of_sync(replica, true, input.now_ms),
        _ => *replica,
    };
    dropped.needs_full_sync = true;
    dropped.is_surplus = true;
    next.replicas.insert(*host, dropped);
    Some(set.expect_sessions(set.commit(next), set.in_sync_except(*host)))
}

/// Whether a snapshot would be lost with the copy of this host. One that was taken while a replica was out never reaches it.
fn has_last_snapshot(set: &ReplicaSet<'_>, host: HostId) -> bool {
    let points = set.view.vms.get(&set.vm).and_then(|vm| vm.restore_points.as_ref());
    let mut snapshots = points.iter().flat_map(|points| &points.value.snapshots);
    snapshots.any(|snapshot| {
        snapshot.hosts.contains(&host) && !set.in_sync_except(host).any(|other| snapshot.hosts.contains(&other))
    })
}

/// Moves the running VM to another host that has everything. `None`: it does not run, moves already, or the host's copy
/// is not there.
pub fn begin_move(set: &ReplicaSet<'_>, to: HostId, attempt: AttemptId) -> Option<Transaction> {
    let replicas = &set.replicas.value;
    let can_move = replicas.live && set.is_on() && replicas.moving.is_none() && to != set.primary();
    if !can_move || !set.is_in_sync(to) {
        return None;
    }
    let mut next = set.next_record()?;
    next.moving = Some(ReplicaMigration { to, attempt });
    Some(set.commit(next))
}

//! Places the replicas of a VM and chooses the primary.
//!
//! Must never: promote a replica that lacks a flushed write; demote a primary
//! that may still execute the VM.

use plasmavmc_types::{AttemptId, HostId, Replica, ReplicaMigration, ReplicaState};

use super::{ReplicaSet, mark_out_of_sync};
use crate::transaction::Transaction;
use crate::view::HeartbeatAges;

/// The input of the leader's decisions.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaLeaderInput<'a> {
    pub set: &'a ReplicaSet<'a>,
    /// The hosts eligible for a replica, best first. Excludes drained and long-offline hosts: their replicas are
    /// replaced.
    pub hosts: &'a [HostId],
    pub now_ms: u64,
}

/// The next change to the record, or `None` if none is needed.
pub fn next_record_change(input: &ReplicaLeaderInput<'_>) -> Option<Transaction> {
    if input.set.is_deleted() {
        return delete_empty_record(input.set);
    }
    cancel_replica_drop(input)
        .or_else(|| add_replica(input))
        .or_else(|| drop_surplus(input))
}

/// Deletes the record of a deleted VM if it lists no replica. The host that removed the last one had not yet seen the
/// VM's deletion, and no other host will clean up.
fn delete_empty_record(set: &ReplicaSet<'_>) -> Option<Transaction> {
    let replicas = &set.replicas.value;
    replicas.replicas.is_empty().then(|| set.write_record(replicas.clone()))
}

/// Whether the primary neither executes the VM nor is known to be in sync.
pub fn has_lost_primary(set: &ReplicaSet<'_>) -> bool {
    let primary = set.primary();
    let has_rebooted = set.replica(primary).and_then(|replica| replica.boot) != set.boot_id(primary);
    // A session that is not open was fenced.
    let is_stopped = !set.has_open_session(primary) || !set.replicas.value.live || has_rebooted;
    is_stopped && !set.is_in_sync(primary)
}

/// The other hosts that can take over the VM with every acknowledged write.
pub fn promotion_candidates(set: &ReplicaSet<'_>) -> Vec<HostId> {
    let others = set.in_sync_except(set.primary());
    others.filter(|host| set.can_run_vm(*host)).collect()
}

/// The other hosts that can take over the VM with every flushed write. None while it is worth waiting for a better one.
pub fn cold_start_candidates(set: &ReplicaSet<'_>, heartbeat_ages: &HeartbeatAges) -> Vec<HostId> {
    if !set.awaited_hosts(heartbeat_ages).is_empty() {
        return Vec::new();
    }
    let others = set.set_members_except(set.primary()).map(|(host, _)| host);
    others
        .filter(|host| set.has_open_session(*host) && set.can_run_vm(*host))
        .collect()
}

fn host_rank(input: &ReplicaLeaderInput<'_>, host: HostId) -> usize {
    let position = input.hosts.iter().position(|other| *other == host);
    position.unwrap_or(usize::MAX)
}

/// Adds the replica record update to a transaction that leaves the VM, which does not execute, on this member of the
/// set. With `handover`, that host only sends the disks on.
///
/// After a cold start the other members differ from this one. They stay in the set until it has opened its disks, and
/// leave it by the commit that lets the guest run.
pub fn promote(
    set: &ReplicaSet<'_>,
    successor: HostId,
    handover: Option<HostId>,
    write: Transaction,
) -> Option<Transaction> {
    let mut next = set.next_record()?;
    (next.live, next.moving, next.handover) = (false, None, handover);
    let mut hosts = vec![set.primary(), successor];
    if set.is_member(successor) && !set.is_in_sync(successor) {
        set.accept_reboot(&mut next, successor)?;
        // A host that comes back at this moment may have newer data.
        hosts.extend(set.set_members_except(successor).map(|(host, _)| host));
    }
    Some(set.expect_sessions(set.write_record_with(write, next), hosts))
}

/// Removes the replica of a host that was removed from the cluster. The entry stays while no other host is in sync: it
/// shows that data is missing.
pub fn prune_removed_host(set: &ReplicaSet<'_>) -> Option<Transaction> {
    let is_removed = |host: &&HostId| set.view.hosts.get(host).is_none_or(|host| host.record.is_none());
    let mut hosts = set.replicas.value.replicas.keys();
    let removed = hosts.find(is_removed).filter(|_| set.is_in_sync(set.primary()))?;
    let mut next = set.next_record()?;
    next.replicas.remove(removed);
    Some(set.write_record(next))
}

/// Keeps a surplus replica that is needed again.
fn cancel_replica_drop(input: &ReplicaLeaderInput<'_>) -> Option<Transaction> {
    let set = input.set;
    let replicas = &set.replicas.value.replicas;
    let is_needed = |host| set.in_sync_except(host).count() < set.desired_count() || set.destination() == Some(host);
    let (host, _) = replicas
        .iter()
        .find(|(host, replica)| replica.is_surplus && is_needed(**host))?;
    let mut next = set.next_record()?;
    next.replicas.get_mut(host)?.is_surplus = false;
    Some(set.write_record(next))
}

/// The hosts whose replicas need no replacement. The primary's is needed as long as the VM is placed on it.
fn retained_hosts(input: &ReplicaLeaderInput<'_>) -> impl Iterator<Item = HostId> {
    let replicas = input.set.replicas.value.replicas.iter();
    let kept = replicas.filter(|(_, replica)| replica.state != ReplicaState::Diverged && !replica.is_surplus);
    kept.map(|(host, _)| *host)
        .filter(|host| *host == input.set.primary() || input.hosts.contains(host))
}

/// Adds a missing replica. It has no data, so it starts in the syncing state.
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
        is_incomplete: true,
        is_surplus: false,
        left_at_ms: 0,
    };
    next.replicas.insert(host, replica);
    Some(set.write_record(next))
}

/// Marks a surplus replica for deletion by its host, if two others are in sync.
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
        let is_retained = retained_hosts(input).any(|other| other == **host);
        let can_go = counts(replica) && **host != set.primary() && (is_replaced || !is_retained);
        // A new replica has the damage of the primary that sent it.
        let may_be_only_intact = set.is_damaged(set.primary()) && !set.is_damaged(**host);
        can_go
            && !may_be_only_intact
            && set.in_sync_except(**host).count() >= set.desired_count()
            && !has_last_snapshot(set, **host)
    });
    let (host, replica) = surplus.max_by_key(|(host, _)| {
        (
            host_rank(input, **host) == usize::MAX,
            !set.is_in_sync(**host),
            host_rank(input, **host),
        )
    })?;
    let mut next = set.next_record()?;
    let mut dropped = match replica.state {
        ReplicaState::InSync => mark_out_of_sync(replica, input.now_ms),
        _ => *replica,
    };

    dropped.is_surplus = true;
    next.replicas.insert(*host, dropped);
    Some(set.expect_sessions(set.write_record(next), set.in_sync_except(*host)))
}

/// Whether dropping this host's replica would lose a snapshot. The others may have lost its layers.
pub(crate) fn has_last_snapshot(set: &ReplicaSet<'_>, host: HostId) -> bool {
    let points = set.view.vms.get(&set.vm).and_then(|vm| vm.restore_points.as_ref());
    let mut snapshots = points.iter().flat_map(|points| &points.value.snapshots);
    snapshots.any(|snapshot| {
        snapshot.hosts.contains(&host) && !set.in_sync_except(host).any(|other| snapshot.hosts.contains(&other))
    })
}

/// Moves the running VM to another in-sync host. `None`: it is not running, is already moving, or the host's replica is
/// not in sync.
pub fn begin_primary_move(set: &ReplicaSet<'_>, to: HostId, attempt: AttemptId) -> Option<Transaction> {
    let replicas = &set.replicas.value;
    let can_move = replicas.live && set.is_desired_on() && replicas.moving.is_none() && to != set.primary();
    if !can_move || !set.is_in_sync(to) {
        return None;
    }
    let mut next = set.next_record()?;
    next.moving = Some(ReplicaMigration { to, attempt });
    Some(set.write_record(next))
}

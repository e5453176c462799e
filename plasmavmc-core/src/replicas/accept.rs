//! Lets an operator promote a stale replica when all newer ones are unreachable or unusable.
//!
//! Must never: use a partially synced replica; let a newer replica be overwritten when it comes back.

use plasmavmc_types::{HostId, ObservedState, Replica, ReplicaEpoch, ReplicaState};
use thiserror::Error;

use super::ReplicaSet;
use crate::transaction::Transaction;
use crate::vms::conditions::{NO_DISKS, has};

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AcceptReplicaError {
    #[error("host {0} is online and has an in-sync replica: the VM can start there without data loss")]
    InSyncReplicaOnline(String),
    #[error("host {0} has no replica of the VM's disks")]
    NoReplica(String),
    #[error("the replica on host {0} is incomplete and cannot be used")]
    Incomplete(String),
    #[error("host {0} is offline: power it on and try again")]
    HostOffline(String),
    #[error("a change counter of this VM is exhausted")]
    CounterExhausted,
}

/// The entry of the record for these files of a host. `None`: their pool was restored from a backup. The host may have got a
/// new entry since, for a sync that has not begun.
pub fn entry_of_files<'a>(set: &ReplicaSet<'a>, host: HostId, files: Option<ReplicaEpoch>) -> Option<&'a Replica> {
    let is_newer =
        |it: &Replica| it.state == ReplicaState::Syncing && it.is_incomplete && files.is_some_and(|id| id != it.id);
    set.replica(host).filter(|replica| !is_newer(replica))
}

/// Promotes the stale replica on a host. The operator has confirmed that the primary is powered off, and the host has
/// reported the replica id of its `files`. The record may no longer list them if their pool was restored from a backup.
/// Newer replicas are preserved when they come back.
pub fn accept_stale_replica(
    set: &ReplicaSet<'_>,
    host: HostId,
    files: Option<ReplicaEpoch>,
) -> Result<Transaction, AcceptReplicaError> {
    let name = |host| set.view.host_name(host);
    let replicas = &set.replicas.value.replicas;
    let is_in = |replica: &Replica| replica.state == ReplicaState::InSync;
    let can_run = |at: HostId| match at == set.primary() {
        true => set.is_member(at) && (set.replicas.value.live || !has_start_failed(set)),
        false => set.can_run_vm(at),
    };
    if let Some(better) = replicas.keys().find(|at| can_run(**at) && set.has_open_session(**at)) {
        return Err(AcceptReplicaError::InSyncReplicaOnline(name(*better)));
    }
    let boot = set.boot_id(host).filter(|_| set.has_open_session(host));
    let boot = boot.ok_or_else(|| AcceptReplicaError::HostOffline(name(host)))?;
    let entry = entry_of_files(set, host, files);
    let id = match (entry, files) {
        (Some(replica), _) if replica.state == ReplicaState::Syncing && replica.is_incomplete => {
            return Err(AcceptReplicaError::Incomplete(name(host)));
        }
        (Some(replica), Some(id)) if replica.is_stale() && replica.id == id => id,
        // The damage is accepted like a loss.
        (Some(replica), Some(id)) if is_in(replica) && set.is_damaged(host) && replica.id == id => id,
        (None, Some(id)) => id,
        _ => return Err(AcceptReplicaError::NoReplica(name(host))),
    };
    let mut next = set.next_record().ok_or(AcceptReplicaError::CounterExhausted)?;
    let mut newer = Vec::new();
    for (at, replica) in &mut next.replicas {
        // A stale replica may still be newer than files restored from a backup.
        if is_in(replica) || replica.is_stale() && entry.is_none() {
            replica.state = ReplicaState::Diverged;
            newer.push(*at);
        }
    }
    next.replicas.insert(host, Replica::in_sync(id, boot, next.epoch));
    next.live = false;
    next.clean = false;
    next.moving = None;
    next.handover = None;
    let write = set.expect_sessions(set.write_record(next), newer.into_iter().chain([host]));
    set.set_primary(host, write).ok_or(AcceptReplicaError::CounterExhausted)
}

/// Whether the primary has tried to start the VM from its replica, and could not.
fn has_start_failed(set: &ReplicaSet<'_>) -> bool {
    let status = set.view.vms.get(&set.vm).and_then(|vm| vm.current_status());
    status.is_some_and(|it| matches!(it.value.state, ObservedState::Failed { .. }) || has(&it.value, NO_DISKS))
}

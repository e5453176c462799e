//! Which replicas leave and join the in-sync set.
//!
//! Must never: keep a replica in the set that QEMU does not write to, or whose host has rebooted; admit one before it
//! was flushed.

use plasmavmc_types::{HostId, Replica, ReplicaState};

use super::super::{mark_out_of_sync, record};
use super::{GuestRunState, PrimaryAction, PrimaryInput, PrimaryQemu, Resync, ResyncPhase};
use crate::stored::Key;

/// Marks a replica as out of sync if it may miss writes from now on.
pub(super) fn evict_stale_replica(input: &PrimaryInput<'_>, qemu: &PrimaryQemu) -> Option<PrimaryAction> {
    let set = input.set;
    let is_kept = |host: &HostId, entry: &Replica| {
        let is_written = qemu
            .replicas
            .get(host)
            .is_some_and(|it| it.has_all_disks && it.is_healthy);
        let follows_change = qemu
            .disk_change
            .as_ref()
            .is_none_or(|change| set.has_open_session(*host) && !change.unprepared.contains(host));
        // Without a quorum, a lost replica could not be recorded, and the guest would stay paused.
        is_written && follows_change && set.boot_id(*host) == entry.boot && !set.view.outlives_quorum(input.host)
    };
    let (host, entry) = set
        .set_members_except(input.host)
        .find(|(host, entry)| !is_kept(host, entry))?;
    let mut next = set.next_record()?;
    next.replicas.insert(host, mark_out_of_sync(entry, input.now_ms));
    // This pauses and resumes the guest, which must not race with the commit of a migration.
    next.moving = None;
    input.commit_action(next)
}

/// The resync of this replica, if it is the current one.
fn current_resync(qemu: &PrimaryQemu, host: HostId, entry: &Replica) -> Option<Resync> {
    let is_current =
        |resync: &Resync| resync.to == host && resync.export == entry.export && entry.state == ReplicaState::Syncing;
    qemu.resync.filter(is_current)
}

/// Decides about replicas that QEMU writes to although they are not in the set: they enter it, or QEMU drops them.
pub(super) fn admit_or_detach(input: &PrimaryInput<'_>, qemu: &PrimaryQemu) -> Option<PrimaryAction> {
    for (host, replica) in &qemu.replicas {
        let entry = input.set.replica(*host);
        if entry.is_some_and(|entry| entry.state == ReplicaState::InSync) {
            continue;
        }
        let is_same =
            |entry: &&Replica| !entry.is_surplus && replica.is_healthy && input.set.boot_id(*host) == entry.boot;
        let current = entry
            .filter(is_same)
            .and_then(|entry| Some((entry, current_resync(qemu, *host, entry)?.phase)));
        match current {
            _ if !replica.has_all_disks || qemu.disk_change.is_some() => return Some(PrimaryAction::Detach(*host)),
            // Resume the guest first, to keep the pause short.
            Some((_, ResyncPhase::Flushed)) if qemu.guest == GuestRunState::Paused => {}
            Some((_, ResyncPhase::Mirroring)) => {}
            Some((entry, ResyncPhase::Flushed)) => return mark_in_sync(input, *host, entry),
            _ => return Some(PrimaryAction::Detach(*host)),
        }
    }
    None
}

/// Records a replica as in sync.
fn mark_in_sync(input: &PrimaryInput<'_>, host: HostId, entry: &Replica) -> Option<PrimaryAction> {
    let mut next = input.set.next_record()?;
    let entered = Replica {
        state: ReplicaState::InSync,
        is_incomplete: false,
        left_at_ms: 0,
        ..*entry
    };
    next.replicas.insert(host, entered);
    // An offline resync leaves these two replicas identical and flushed.
    next.clean |= !next.live && input.set.set_members_except(input.host).next().is_none();
    // A disk that was created since may already be plugged in.
    let status = Key::Status(input.set.vm);
    let write = input
        .record_transaction(next)
        .expect(status.clone(), input.set.view.revision_of(&status));
    Some(PrimaryAction::Commit(Box::new(write)))
}

/// Resyncs one replica at a time, preferring the one in progress.
pub(super) fn resync_next(input: &PrimaryInput<'_>, qemu: &PrimaryQemu) -> Option<PrimaryAction> {
    let mut missing = input.resync_candidates();
    let begun = missing.find(|(host, entry)| current_resync(qemu, *host, entry).is_some());
    let (host, entry) = begun.or_else(|| input.resync_candidates().next())?;
    let same_boot = entry.boot == input.set.boot_id(host);
    match current_resync(qemu, host, entry)
        .filter(|_| same_boot)
        .map(|resync| resync.phase)
    {
        Some(ResyncPhase::Prepared) => Some(PrimaryAction::SealAndAttach(host)),
        Some(_) => None,
        None if input.set.view.outlives_quorum(input.host) => None,
        None => start_resync(input, host, entry),
    }
}

/// Starts or restarts a resync, with a new export so that no write of the previous attempt arrives late.
fn start_resync(input: &PrimaryInput<'_>, to: HostId, entry: &Replica) -> Option<PrimaryAction> {
    let set = input.set;
    let mut next = set.next_record()?;
    if set.predates_recovery(entry) {
        next.replicas.get_mut(&to)?.state = ReplicaState::Diverged;
        return input.commit_action(next);
    }
    let boot = set.boot_id(to);
    let export = next.epoch;
    let is_incomplete = !entry.is_stale();
    let copying = Replica {
        state: ReplicaState::Syncing,
        boot,
        export,
        is_incomplete,
        ..*entry
    };
    next.replicas.insert(to, copying);
    let commit = input.record_transaction(next);
    Some(PrimaryAction::StartResync { commit, to, export })
}

/// The next action to resync the replicas of a VM that is off.
pub fn next_offline_action(input: &PrimaryInput<'_>, resync: Option<Resync>) -> Option<PrimaryAction> {
    let set = input.set;
    set.replica(input.host)
        .filter(|local| local.state == ReplicaState::InSync && local.boot == Some(input.boot))?;
    if !input.has_disks || set.replicas.value.live || !record::is_at_rest(set.view.vms.get(&set.vm)?) {
        return None;
    }
    if let Some(resync) = resync.filter(|resync| resync.is_current(set)) {
        let entry = set
            .replica(resync.to)
            .filter(|_| resync.phase == ResyncPhase::Flushed)?;
        return mark_in_sync(input, resync.to, entry);
    }
    // The destination comes first, so that hosts which fail slowly do not take turns for ever.
    let (host, entry) = input
        .resync_candidates()
        .min_by_key(|(host, _)| set.destination() != Some(*host))
        .filter(|_| !set.view.outlives_quorum(input.host))?;
    start_resync(input, host, entry)
}

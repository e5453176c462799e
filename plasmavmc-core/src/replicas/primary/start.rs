//! The primary's steps from launching QEMU until just before the guest runs.
//!
//! Must never: start from a replica whose host has rebooted before the record has accepted that.

use plasmavmc_types::{HostId, ReplicaState};

use super::super::mark_out_of_sync;
use super::{PrimaryAction, PrimaryInput, PrimaryQemu};

fn may_read_local_replica(input: &PrimaryInput<'_>) -> bool {
    let local = input.set.replica(input.host);
    local.is_some_and(|it| it.state == ReplicaState::InSync && it.boot == Some(input.boot))
        && input.set.handover().is_none()
}

pub(super) fn action_without_qemu(input: &PrimaryInput<'_>) -> Option<PrimaryAction> {
    let set = input.set;
    let replicas = &set.replicas.value;
    let was_flushed = input.flushed_at == Some(replicas.epoch);
    if replicas.live && (was_flushed || !set.is_desired_on() || !input.has_disks) {
        let mut next = set.next_record()?;
        (next.live, next.clean, next.moving) = (false, was_flushed, None);
        return input.commit_action(next);
    }

    let is_at_rest = !set.is_desired_on() && replicas.clean;
    if is_at_rest || !input.has_disks || !may_read_local_replica(input) {
        return None;
    }
    let mut next = set.next_record()?;
    (next.live, next.moving) = (false, None);
    Some(PrimaryAction::Start(input.record_transaction(next)))
}

/// After a clean shutdown all replicas in the set are identical and are attached without a resync. One commit then
/// records the new in-sync set.
pub(super) fn next_prelaunch_action(input: &PrimaryInput<'_>, qemu: &PrimaryQemu) -> Option<PrimaryAction> {
    let set = input.set;
    if !may_read_local_replica(input) {
        return Some(PrimaryAction::Kill);
    }
    let was_clean = set.replicas.value.clean;
    let is_open = |host: &HostId| was_clean && set.has_open_session(*host);
    let mut others = set.set_members_except(input.host).map(|(host, _)| host).filter(is_open);
    let is_undecided = |host: &HostId| {
        qemu.replicas
            .get(host)
            .is_none_or(|it| it.is_healthy && !it.has_all_disks)
    };
    if let Some(host) = others.find(is_undecided) {
        return Some(PrimaryAction::Attach(host));
    }
    let mut next = set.next_record()?;
    (next.live, next.clean, next.moving) = (true, false, None);
    for (host, replica) in &mut next.replicas {
        if *host == input.host {
            replica.export = next.epoch;
        } else if replica.state != ReplicaState::InSync {
            set.restart_resync(replica, next.epoch);
        } else if !qemu
            .replicas
            .get(host)
            .is_some_and(|it| it.is_healthy && it.has_all_disks)
        {
            *replica = mark_out_of_sync(replica, input.now_ms);
        }
    }
    input.commit_action(next)
}

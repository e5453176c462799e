//! A resync writes beside the replica's old data. If the pools can hold the disks only without that data, the replica's
//! host discards it, and the next resync starts from nothing.
//!
//! ```text
//!   resyncs keep failing --> the primary measures its disks --> commit: the replica is incomplete --> delete its disks
//! ```
//! Must never: discard a replica that is in the set, or that has something which the primary lacks; discard one whose
//! pools cannot hold the disks anyway.

use std::collections::BTreeSet;

use plasmavmc_types::{Decision, HostId, ReplicaEpoch, ReplicaState, RestorePoints};

use super::seals::TrustedSeals;
use super::{edit_restore_points, restorable_snapshots, restore_points};
use crate::disk_space::{FilesystemSpace, check_replica_space};
use crate::replicas::{ReplicaSet, leader};
use crate::transaction::Transaction;
use crate::values::DISCARD_DECISION_KIND;

/// A guest may overwrite more during each resync than fits beside it. The next attempt waits for a quieter time.
const MIN_INTERVAL_MS: u64 = 600_000;
/// How long users have to delete snapshots, if that may make room.
const SNAPSHOT_WAIT_MS: u64 = 600_000;
/// The disks must fit with this fraction of their size to spare, for qcow2 tables and new writes...
const MARGIN_DIVISOR: u64 = 16;
/// ...and with at least this much.
const MIN_MARGIN_BYTES: u64 = 16 << 20;

/// One pool of a replica whose resync has failed.
#[derive(Debug, Clone, Copy)]
pub struct ResyncSpace {
    pub space: FilesystemSpace,
    /// What the resync was about to write.
    pub missing_bytes: u64,
    /// What deleting the replica's disks would free.
    pub held_bytes: u64,
    /// The most that deleting the VM's snapshots could free.
    pub snapshot_bytes: u64,
    /// What a resync from nothing would write.
    pub whole_bytes: u64,
}

/// Whether the resync lacks space, and a resync from nothing would not.
pub fn is_due(pools: &[ResyncSpace], discarded_ago_ms: Option<u64>) -> bool {
    let is_full = |pool: &ResyncSpace| check_replica_space(pool.space, pool.missing_bytes).is_some();
    let would_fit = |pool: &ResyncSpace| {
        let emptied = FilesystemSpace {
            free_bytes: pool.space.free_bytes.saturating_add(pool.held_bytes),
            ..pool.space
        };
        let margin_bytes = MIN_MARGIN_BYTES.max(pool.whole_bytes / MARGIN_DIVISOR);
        check_replica_space(emptied, pool.whole_bytes.saturating_add(margin_bytes)).is_none()
    };
    pools.iter().any(is_full)
        && pools.iter().all(would_fit)
        && discarded_ago_ms.is_none_or(|ago_ms| ago_ms >= MIN_INTERVAL_MS)
}

/// Whether a discard that has been due for so long still waits, because deleting snapshots may make room instead.
pub fn awaits_snapshot_deletion(pools: &[ResyncSpace], due_for_ms: u64) -> bool {
    let would_fit = |pool: &ResyncSpace| {
        let freed = FilesystemSpace {
            free_bytes: pool.space.free_bytes.saturating_add(pool.snapshot_bytes),
            ..pool.space
        };
        check_replica_space(freed, pool.missing_bytes).is_none()
    };
    due_for_ms < SNAPSHOT_WAIT_MS && pools.iter().all(would_fit)
}

/// The commit after which a host may delete the disks of its replica. `export` is that of the resync that has failed.
/// `None`: they may still be needed.
pub fn give_up_data(set: &ReplicaSet<'_>, host: HostId, export: ReplicaEpoch, now_ms: u64) -> Option<Transaction> {
    let primary = set.primary();
    let is_primary_intact = set.is_in_sync(primary)
        && !set
            .scrub_report(primary)
            .is_some_and(|it| it.has_failed() || it.is_outdated)
        && !set.is_restoring()
        && restore_points(set.view, set.vm).replacing.is_none();
    if !is_primary_intact || !set.replicates(primary, host) || leader::has_last_snapshot(set, host) {
        return None;
    }
    let mut next = set.next_record()?;
    let replica = next.replicas.get_mut(&host)?;
    if replica.state != ReplicaState::Syncing || replica.export != export || set.predates_recovery(replica) {
        return None;
    }
    // With another export, the primary can no longer admit the replica for what it has sent so far.
    (replica.is_incomplete, replica.export) = (true, next.epoch);
    let write = edit_restore_points(set.view, set.vm, |points| forget_replica(points, primary, host))?;
    let write = set.expect_sessions(set.write_record_with(write, next), [primary, host]);
    let text = format!(
        "the replica on host {} discards its old data, because its pool has no room for a resync beside it. The VM \
         cannot start from that replica until the resync has ended",
        set.view.host_name(host)
    );
    // The controller takes the host of a decision for the one that the VM was on.
    Some(write.with_decision(Decision::new(now_ms, DISCARD_DECISION_KIND, Some(set.vm), None, text)))
}

/// The seals that are left after [`give_up_data`]. Each is sent as a layer of its own.
pub fn remaining_seals(set: &ReplicaSet<'_>, host: HostId) -> TrustedSeals {
    let mut points = restore_points(set.view, set.vm);
    forget_replica(&mut points, set.primary(), host);
    let mut trusted = TrustedSeals::for_vm(set.view, set.vm);
    trusted.checkpoints = points.checkpoints.values().flatten().copied().collect();
    let mut kept: BTreeSet<_> = restorable_snapshots(&points)
        .map(|snapshot| snapshot.operation)
        .collect();
    kept.extend(trusted.backups.iter().chain(&trusted.checkpoints).copied());
    trusted.tags.retain(|_, seal| kept.contains(&*seal));
    trusted
}

/// The checkpoints of the resync go, too. Otherwise the old data would be sent again, below the new.
fn forget_replica(points: &mut RestorePoints, primary: HostId, host: HostId) {
    points.checkpoints.retain(|at, _| *at != primary && *at != host);
    for snapshot in &mut points.snapshots {
        snapshot.hosts.remove(&host);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pool of 1000 MiB, which keeps 125 MiB free.
    fn pool(free_mb: u64, missing_mb: u64, held_mb: u64, whole_mb: u64) -> ResyncSpace {
        ResyncSpace {
            space: FilesystemSpace {
                total_bytes: 1000 << 20,
                free_bytes: free_mb << 20,
            },
            missing_bytes: missing_mb << 20,
            held_bytes: held_mb << 20,
            snapshot_bytes: 0,
            whole_bytes: whole_mb << 20,
        }
    }

    #[test]
    fn old_data_is_discarded_only_if_that_makes_the_disks_fit() {
        let (crowded, roomy) = (pool(500, 450, 500, 500), pool(500, 300, 500, 500));
        let too_small = pool(500, 900, 500, 900);
        for (pools, expected) in [
            (vec![crowded], true),
            (vec![pool(0, 0, 1000, 500)], true),
            (vec![crowded, roomy], true),
            (vec![roomy], false),
            (vec![too_small], false),
            (vec![crowded, too_small], false),
            // Other VMs fill the pool.
            (vec![pool(50, 10, 500, 500)], false),
            // The data would fit, but not its tables.
            (vec![pool(124, 0, 876, 875)], false),
        ] {
            assert_eq!(is_due(&pools, None), expected, "{pools:?}");
        }
        assert!(!is_due(&[crowded], Some(60_000)) && is_due(&[crowded], Some(MIN_INTERVAL_MS)));
    }

    #[test]
    fn a_discard_waits_for_a_while_if_deleting_snapshots_may_make_room() {
        for (snapshot_mb, due_for_ms, expected) in
            [(200_u64, 10_000, true), (200, SNAPSHOT_WAIT_MS, false), (10, 0, false)]
        {
            let crowded = ResyncSpace {
                snapshot_bytes: snapshot_mb << 20,
                ..pool(500, 450, 500, 500)
            };
            assert_eq!(
                awaits_snapshot_deletion(&[crowded], due_for_ms),
                expected,
                "{crowded:?}"
            );
        }
    }
}

//! The primary's decisions: it starts QEMU, keeps the in-sync set equal to the replicas that QEMU writes to, resyncs
//! the others, and resumes the guest.
//!
//! A leaving replica is removed from the record first, and from QEMU second. A joining replica is complete, written to
//! by QEMU and flushed first, and recorded last. So the record never lists a replica that lacks an acknowledged write.
//!
//! Must never: return [`PrimaryAction::Continue`] in more than one place, or while a replica in the set is not written
//! to.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{BootId, HostId, Replica, ReplicaEpoch, ReplicaRecord, ReplicaState};

use super::{ReplicaSet, mark_out_of_sync};
use crate::transaction::Transaction;

mod set;
mod start;

pub use set::next_offline_action;

/// The input of the primary's decisions.
#[derive(Debug, Clone, Copy)]
pub struct PrimaryInput<'a> {
    pub set: &'a ReplicaSet<'a>,
    pub host: HostId,
    pub boot: BootId,
    /// Whether the files of the local replica exist and are writable.
    pub has_disks: bool,
    /// Whether this server process knows the outcome of the last commit about the VM. `false` after a restart.
    pub is_commit_resolved: bool,
    /// The epoch at which QEMU ended by [`PrimaryAction::Quit`], leaving all replicas in the set identical.
    pub flushed_at: Option<ReplicaEpoch>,
    pub now_ms: u64,
    /// The hosts whose resync has just failed. They are retried later.
    pub failed_hosts: &'a BTreeSet<HostId>,
    pub qemu: Option<&'a PrimaryQemu>,
}

/// The VM's QEMU on this host, and what this server process is doing with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrimaryQemu {
    pub guest: GuestRunState,
    /// The guard has frozen it. It thaws it once the host has a lease and has read that the VM was not moved.
    pub is_frozen: bool,
    /// QEMU has paused the guest because this host's own disk returned an error.
    pub has_failed_disk: bool,
    /// The replicas attached to QEMU's disks.
    pub replicas: BTreeMap<HostId, AttachedReplica>,
    pub resync: Option<Resync>,
    pub disk_change: Option<PendingDiskChange>,
}

/// A disk waits to be added or grown on all replicas. Those that cannot take part leave first, and resync afterwards.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PendingDiskChange {
    /// The attached replicas that have not exported an empty file for a new disk.
    pub unprepared: BTreeSet<HostId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestRunState {
    /// Running, or paused for a reason that the keeper does not handle.
    Running,
    /// QEMU has paused it because of an error, or this server has.
    Paused,
    /// It has powered off, and QEMU still has the disks open.
    Off,
}

/// Whether to resume a guest that a failed write has paused. `retry_at` is `None` after it was resumed without
/// replicas: the error is that of the own disk then, unless a replica has joined since.
pub fn is_retry_due<T: PartialOrd>(retry_at: Option<T>, now: T, has_replicas: bool) -> bool {
    retry_at.map_or(has_replicas, |at| at <= now)
}

/// A replica in QEMU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttachedReplica {
    /// Whether all disks are written to it.
    pub has_all_disks: bool,
    /// Whether it answers without errors.
    pub is_healthy: bool,
}

/// A resync run by this server process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resync {
    pub to: HostId,
    pub export: ReplicaEpoch,
    pub phase: ResyncPhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResyncPhase {
    /// Sealed layers are being sent.
    Copying,
    /// The replica has empty overlays, ready for the guest's writes.
    Prepared,
    /// QEMU writes to the overlays, while the layers below them are sent.
    Mirroring,
    /// The replica has everything on its disk. Its host has not rebooted, because that ends the connection.
    Flushed,
}

impl Resync {
    /// Whether the record still asks for this sync.
    pub fn is_current(&self, replica_set: &ReplicaSet<'_>) -> bool {
        replica_set.has_open_session(self.to)
            && replica_set.replica(self.to).is_some_and(|replica| {
                replica.state == ReplicaState::Syncing
                    && replica.export == self.export
                    && !replica.is_surplus
                    && replica.boot == replica_set.boot_id(self.to)
            })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrimaryAction {
    Commit(Box<Transaction>),
    /// Commit this, and if it succeeds, start QEMU with its guest paused.
    Start(Box<Transaction>),
    Kill,
    /// Attach an identical replica without copying. On timeout, [`AttachedReplica::is_healthy`] is false.
    Attach(HostId),
    /// Pause the guest, end the resync, and take a replica out of all disks.
    Detach(HostId),
    /// Commit this, and on success send layers to the export with this number.
    StartResync {
        commit: Box<Transaction>,
        to: HostId,
        export: ReplicaEpoch,
    },
    /// Pause the guest, seal its disks, and add the replica to all of them.
    SealAndAttach(HostId),
    /// Add or grow the disk here and on all attached replicas, which are those of the set.
    ChangeDisk,
    /// Let the guest execute, and retry what has failed.
    Continue,
    /// Flush all replicas and quit QEMU. If a flush fails, QEMU keeps running.
    Quit,
}

/// The primary's next action; `None`: it is waiting, or has nothing to do.
pub fn next_action(input: &PrimaryInput<'_>) -> Option<PrimaryAction> {
    let replica_set = input.set;
    if replica_set.primary() != input.host || replica_set.is_deleted() {
        return None;
    }
    let Some(qemu) = input.qemu else {
        return start::action_without_qemu(input);
    };
    if qemu.is_frozen {
        return None;
    }
    // A commit whose outcome is unknown may still arrive. After another one it cannot.
    if !input.is_commit_resolved {
        return input.commit_action(replica_set.next_record()?);
    }
    if qemu.has_failed_disk
        && let Some(successor) = replica_set.in_sync_except(input.host).next()
    {
        return give_up_failed_disk(input, successor);
    }
    if !replica_set.replicas.value.live {
        return start::next_prelaunch_action(input, qemu);
    }
    next_running_action(input, qemu)
}

fn next_running_action(input: &PrimaryInput<'_>, qemu: &PrimaryQemu) -> Option<PrimaryAction> {
    if let Some(action) = set::evict_stale_replica(input, qemu).or_else(|| set::admit_or_detach(input, qemu)) {
        return Some(action);
    }
    let replica_set = input.set;
    if let Some(moving) = replica_set.replicas.value.moving {
        let is_in_sync = replica_set
            .set_members_except(input.host)
            .any(|(host, _)| host == moving.to);
        if is_in_sync
            && qemu.guest != GuestRunState::Off
            && replica_set.is_desired_on()
            && replica_set.is_migrating(moving)
        {
            return None;
        }
        // The guest may be resumed only after this commit has made that of the migration impossible.
        return input.commit_action(ReplicaRecord {
            moving: None,
            ..replica_set.next_record()?
        });
    }
    match qemu.guest {
        GuestRunState::Paused => Some(PrimaryAction::Continue),
        GuestRunState::Off => Some(PrimaryAction::Quit),
        // A resync would end with the old disks.
        GuestRunState::Running if qemu.disk_change.is_some() => Some(match qemu.resync {
            Some(resync) => PrimaryAction::Detach(resync.to),
            None => PrimaryAction::ChangeDisk,
        }),
        GuestRunState::Running => set::resync_next(input, qemu),
    }
}

/// Takes the local replica out of the set, while `successor` has every write. The leader then places the VM by its
/// rules. The guest stays paused until then: after a kill, this host would try to start it again.
fn give_up_failed_disk(input: &PrimaryInput<'_>, successor: HostId) -> Option<PrimaryAction> {
    let replica_set = input.set;
    let mut next = replica_set.next_record()?;
    let local = next.replicas.get_mut(&input.host);
    let Some(local) = local.filter(|local| local.state == ReplicaState::InSync) else {
        // Nobody else ends a QEMU whose replicas are not live, and the leader may find no host for it.
        return (!replica_set.is_desired_on()).then_some(PrimaryAction::Kill);
    };
    *local = mark_out_of_sync(local, input.now_ms);
    next.live = false;
    next.moving = None;
    let write = replica_set.expect_sessions(replica_set.write_record(next), [input.host, successor]);
    Some(PrimaryAction::Commit(Box::new(write)))
}

impl PrimaryInput<'_> {
    /// Writes the record while this host's session is open.
    fn record_transaction(&self, next: ReplicaRecord) -> Box<Transaction> {
        Box::new(self.set.expect_sessions(self.set.write_record(next), [self.host]))
    }

    fn commit_action(&self, next: ReplicaRecord) -> Option<PrimaryAction> {
        Some(PrimaryAction::Commit(self.record_transaction(next)))
    }

    /// The replicas that need a resync and can have one now.
    fn resync_candidates(&self) -> impl Iterator<Item = (HostId, &Replica)> {
        let replicas = self.set.replicas.value.replicas.iter();
        let missing = replicas.filter(|(host, replica)| {
            let is_behind =
                matches!(replica.state, ReplicaState::OutOfSync | ReplicaState::Syncing) && !replica.is_surplus;
            is_behind
                && !self.set.is_restoring()
                && **host != self.host
                && self.set.has_open_session(**host)
                && !self.failed_hosts.contains(*host)
        });
        missing.map(|(host, replica)| (*host, replica))
    }
}

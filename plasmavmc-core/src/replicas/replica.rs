//! Manages a host's replica of a VM: which exports are open, and which files are created, quarantined or deleted.
//!
//! Every host with a replica calls this first, including the primary, which calls [`super::primary::next_action`] only when
//! nothing is left to do here.
//!
//! Must never: open an export while an older one of the same files is open; touch the files on a restored or replaced
//! disk before the record has invalidated them.

use std::collections::BTreeSet;

use plasmavmc_types::{BootId, HostId, Replica, ReplicaEpoch, ReplicaRecord, ReplicaState};

use super::ReplicaSet;
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::vms::visible::is_off;

/// Whether the disk of a pool is the one that the store knows: see [`plasmavmc_types::PoolStamps`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolDiskState {
    Unchanged,
    Replaced,
}

impl PoolDiskState {
    pub fn from_stamps(counter_on_disk: u64, counter_in_store: u64) -> Self {
        if counter_on_disk < counter_in_store {
            Self::Replaced
        } else {
            Self::Unchanged
        }
    }
}

/// Whether the record relies on content of this replica that a restored disk would not have.
pub fn is_trusted(replica: &Replica) -> bool {
    !(replica.state == ReplicaState::Syncing && replica.is_incomplete)
}

/// The input of a replica host's decisions.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaInput<'a> {
    pub set: &'a ReplicaSet<'a>,
    pub host: HostId,
    pub boot: BootId,
    pub disk: PoolDiskState,
    pub has_qemu: bool,
    /// The numbers of the exports that are open.
    pub exports: &'a BTreeSet<ReplicaEpoch>,
    /// The id of the replica whose files are on disk.
    pub files: Option<ReplicaEpoch>,
    /// The hosts from which heartbeats have arrived since this host last read the record from the store.
    pub live_hosts: &'a BTreeSet<HostId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaAction {
    Commit(Box<Transaction>),
    /// A QEMU has the files open: one that the VM loop is about to kill, or the destination of a migration.
    WaitForQemu,
    /// End the export with this number, and wait until nothing writes to the files any more.
    KillExport(ReplicaEpoch),
    /// Rename the existing files, so that nothing overwrites them.
    Quarantine,
    /// Create the files of this replica.
    Create(ReplicaEpoch),
    Delete,
    /// Open the export with this number. Its name also contains the replica id and the boot id.
    Export(ReplicaEpoch),
}

/// The next action on the local replica, or `None` if none is needed.
pub fn next_action(input: &ReplicaInput<'_>) -> Option<ReplicaAction> {
    let set = input.set;
    let local = set.replica(input.host);
    if input.disk == PoolDiskState::Replaced {
        return match (local, input.files) {
            (Some(_), _) => remove_from_record(input),
            (None, files) => files.map(|_| ReplicaAction::Quarantine),
        };
    }
    if local.is_some_and(|local| local.boot != Some(input.boot)) && needs_only_flushed_writes(input) {
        return rejoin_after_reboot(input);
    }
    let is_primary = set.primary() == input.host && !set.is_deleted();
    if !is_primary && input.has_qemu {
        return Some(ReplicaAction::WaitForQemu);
    }
    let desired = local.filter(|local| !is_primary && is_exported(input, local));
    let desired = desired.map(|local| local.export);
    if let Some(stale) = input.exports.iter().find(|number| Some(**number) != desired) {
        return Some(ReplicaAction::KillExport(*stale));
    }
    if is_primary {
        return None;
    }
    let local = local?;
    if set.is_deleted() || local.is_surplus {
        return delete_unneeded_replica(input, local);
    }
    match local.state {
        ReplicaState::Diverged if input.files == Some(local.id) => Some(ReplicaAction::Quarantine),
        ReplicaState::Diverged => remove_from_record(input),
        _ => desired.and_then(|number| open_export(input, local, number)),
    }
}

fn is_exported(input: &ReplicaInput<'_>, local: &Replica) -> bool {
    let is_reached =
        matches!(local.state, ReplicaState::InSync | ReplicaState::Syncing) && local.boot == Some(input.boot);
    is_reached && !local.is_surplus && !input.set.is_deleted()
}

/// A clean shutdown has flushed everything. A guest that was killed has no claim to more, as after a power cut.
fn needs_only_flushed_writes(input: &ReplicaInput<'_>) -> bool {
    let (set, record) = (input.set, &input.set.replicas.value);
    let is_off = set.view.vms.get(&set.vm).is_some_and(is_off);
    set.is_member(input.host) && !set.is_deleted() && !record.live && (record.clean || is_off)
}

fn rejoin_after_reboot(input: &ReplicaInput<'_>) -> Option<ReplicaAction> {
    let mut next = input.set.next_record()?;
    let set = input.set;
    set.accept_reboot(&mut next, input.host)?;
    // Once the VM is to start, that is the leader's decision.
    let record = Key::VmRecord(set.vm);
    let write = set
        .write_record(next)
        .expect(record.clone(), set.view.revision_of(&record));
    Some(ReplicaAction::Commit(Box::new(
        set.expect_sessions(write, [input.host]),
    )))
}

fn commit_action(input: &ReplicaInput<'_>, next: ReplicaRecord) -> ReplicaAction {
    let write = input.set.write_record(next);
    ReplicaAction::Commit(Box::new(input.set.expect_sessions(write, [input.host])))
}

/// Removes this host's replica from the record.
fn remove_from_record(input: &ReplicaInput<'_>) -> Option<ReplicaAction> {
    let mut next = input.set.next_record()?;
    next.replicas.remove(&input.host);
    Some(commit_action(input, next))
}

/// Deletes an unneeded replica: files first, so that the record lists them as long as they exist. A surplus replica may
/// have become the last one since it was dropped, so its host checks again.
fn delete_unneeded_replica(input: &ReplicaInput<'_>, local: &Replica) -> Option<ReplicaAction> {
    let set = input.set;
    if set.is_deleted() {
        return match local.state {
            _ if input.files != Some(local.id) => remove_from_record(input),
            _ if set.deletes_disks() => Some(ReplicaAction::Delete),
            ReplicaState::InSync => keep_as_only_replica(input),
            ReplicaState::Syncing if local.is_incomplete => Some(ReplicaAction::Delete),
            ReplicaState::OutOfSync | ReplicaState::Syncing
                if set
                    .set_members_except(input.host)
                    .any(|(host, _)| set.has_open_session(host)) =>
            {
                None
            }
            // No other VM may reuse these files, but a stale replica may be the last one that exists.
            _ => Some(ReplicaAction::Quarantine),
        };
    }
    let others = set
        .in_sync_except(input.host)
        .filter(|host| input.live_hosts.contains(host));
    if others.count() < set.desired_count() {
        None
    } else if input.files == Some(local.id) {
        Some(ReplicaAction::Delete)
    } else {
        remove_from_record(input)
    }
}

/// When a VM is deleted without its disks, the best replica stays, and the placement points to it. The commit marks the
/// others unusable, so that their hosts delete them.
fn keep_as_only_replica(input: &ReplicaInput<'_>) -> Option<ReplicaAction> {
    let set = input.set;
    let rank = |host| (set.is_in_sync(host), set.has_open_session(host), host == set.primary());
    if set
        .set_members_except(input.host)
        .any(|(host, _)| rank(host) > rank(input.host))
    {
        return None;
    }
    let mut next = set.next_record()?;
    next.replicas.remove(&input.host);
    for replica in next
        .replicas
        .values_mut()
        .filter(|replica| replica.state != ReplicaState::Diverged)
    {
        (replica.state, replica.is_incomplete) = (ReplicaState::Syncing, true);
    }
    let write = set.expect_sessions(set.write_record(next), [input.host]);
    let write = match set.primary() == input.host {
        true => write,
        false => set.set_primary(input.host, write)?,
    };
    Some(ReplicaAction::Commit(Box::new(write)))
}

/// Opens the export of the replica.
fn open_export(input: &ReplicaInput<'_>, local: &Replica, number: ReplicaEpoch) -> Option<ReplicaAction> {
    if input.exports.contains(&number) {
        return None;
    }
    match (input.files == Some(local.id), local.state) {
        (true, _) => Some(ReplicaAction::Export(number)),
        // Its host reports the loss, and the leader gives it up unless it is the last one: see `damage`.
        (false, ReplicaState::InSync) => None,
        // The record must not offer data that is gone.
        (false, _) if !local.is_incomplete => remove_from_record(input),
        (false, _) if input.files.is_some() => Some(ReplicaAction::Quarantine),
        (false, _) => Some(ReplicaAction::Create(local.id)),
    }
}

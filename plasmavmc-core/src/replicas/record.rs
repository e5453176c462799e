//! How a VM gets a record of its copies, and how it goes back to plain disks.
//!
//! Must never: remove the record while another host has files that it names.

use plasmavmc_types::{BootId, Copies, CopiesEpoch, Copy, CopyState, Disk, HostId, PoolName, VmId, VmSpec};

use super::Known;
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::{ClusterView, VmView};

/// The first record of a VM on this host, and the id of its only copy. `live`: its QEMU runs; otherwise it is about to
/// start. `None`: the VM is deleted, is not placed here, or has a record.
pub fn create(
    view: &ClusterView,
    vm: VmId,
    me: HostId,
    boot: BootId,
    live: bool,
) -> Option<(CopiesEpoch, Transaction)> {
    let known = view.vms.get(&vm).filter(|known| known.copies.is_none())?;
    // The keeper would remove the record of a deleted VM again, and repeat both for as long as a start waits.
    known.record.as_ref().filter(|record| !record.value.is_deleted())?;
    let placement = known.placement.as_ref().filter(|at| at.value.host == me)?;
    // With the status, so that it cannot arrive late, beside a QEMU of the next attempt.
    let write = Transaction::new()
        .expect_seen(Key::VmRecord(vm), known.record.as_ref())
        .expect_seen(Key::Status(vm), known.status.as_ref())
        .expect_seen(Key::Migration(vm), known.migration.as_ref())
        .expect(Key::Placement(vm), placement.revision);
    // The files get the id before the commit. It depends only on the compared revisions, so a retry keeps the id of an
    // earlier commit that can still arrive. It is higher than every number of an earlier record, whose files may remain.
    let floor = CopiesEpoch::FIRST.next_in(view.settings().recovery.generation)?;
    let id = CopiesEpoch::from_raw(floor.get().checked_add(*write.expects.values().max()?)?);
    let copies = Copies {
        epoch: id,
        live,
        clean: false,
        moving: None,
        copies: [(me, Copy::whole(id, boot, id))].into(),
    };
    Some((id, write.create(Entry::Copies(vm, copies))))
}

/// Removes the record of a VM that is to have one copy, once no other host has files. The owner's QEMU must have no
/// replica any more.
pub fn remove(known: &Known<'_>) -> Option<Transaction> {
    let is_in_the_way = |(host, copy): (&HostId, &Copy)| match *host == known.owner() {
        true => copy.state != CopyState::In,
        false => copy.boot.is_some(),
    };
    if known.wanted() > 1 || known.destination().is_some() || known.copies.value.copies.iter().any(is_in_the_way) {
        return None;
    }
    let write = Transaction::new()
        .expect(Key::Copies(known.vm), known.copies.revision)
        .expect(Key::Placement(known.vm), known.placement.revision);
    Some(write.delete(Key::Copies(known.vm)))
}

/// The owner is about to replace its files while the VM is off. All other copies leave the set, and are compared at the
/// next start. `None`: the owner's copy is not in the set, or the end of its QEMU is not recorded yet.
pub fn before_replacement(known: &Known<'_>, write: Transaction, now_ms: u64) -> Option<Transaction> {
    let own = known.copy(known.owner()).filter(|copy| copy.state == CopyState::In);
    own.filter(|_| !known.copies.value.live)?;
    let mut next = known.next()?;
    next.clean = false;
    for (_, copy) in next.copies.iter_mut().filter(|(host, _)| **host != known.owner()) {
        match copy.state {
            CopyState::In => *copy = super::left(copy, true, now_ms),
            _ => copy.full = true,
        }
    }
    Some(known.commit_with(write, next))
}

/// Whether a VM is to have a record: for a replica, or because a migration copies its disks.
pub fn is_wanted(vm: &VmView) -> bool {
    let is_replicated = vm.record.as_ref().is_some_and(|it| it.value.spec().is_replicated());
    is_replicated || vm.current_migration().is_some_and(|it| it.value.copies_disks)
}

/// Whether this host runs a keeper for the VM.
pub fn needs_keeper(vm: &VmView, host: HostId) -> bool {
    let is_owner = vm.placement.as_ref().is_some_and(|at| at.value.host == host);
    match &vm.copies {
        Some(copies) => is_owner || copies.value.copies.contains_key(&host),
        None => is_owner && is_wanted(vm),
    }
}

/// Whether another host can have a copy of these disks.
pub fn is_possible(view: &ClusterView, spec: &VmSpec) -> bool {
    spec.can_be_replicated() && shared_pool(view, spec).is_none()
}

fn shared_pool(view: &ClusterView, spec: &VmSpec) -> Option<PoolName> {
    let heartbeats = || view.hosts.values().filter_map(|host| host.heartbeat.as_ref());
    let mut pools = spec.own_pools().into_iter();
    pools.find(|pool| heartbeats().any(|heartbeat| heartbeat.value.facts.shared_pools.contains(pool)))
}

/// Why the disks of this specification cannot be replicated in this cluster.
pub fn refusal(view: &ClusterView, spec: &VmSpec) -> Option<String> {
    let pool = shared_pool(view, spec).filter(|_| spec.is_replicated())?;
    Some(format!(
        "is {}, but pool {pool} is shared: its VMs fail over without replication",
        spec.copies
    ))
}

/// Whether two specifications write to the same files. Their sizes may differ: a replica grows when it is opened.
pub fn have_same_files(old: &VmSpec, new: &VmSpec) -> bool {
    let is_kept = |disk: &Disk| {
        let changed = new.disks.iter().find(|other| other.name == disk.name);
        changed.is_some_and(|changed| {
            Disk {
                size_mb: disk.size_mb,
                ..changed.clone().limited_as(disk)
            } == *disk
        })
    };
    old.written_disks().all(is_kept) && old.written_disks().count() == new.written_disks().count()
}

/// A disk that is to become larger than the running QEMU has it.
pub fn growing<'a>(runs: &VmSpec, wanted: &'a VmSpec) -> Option<&'a Disk> {
    let is_larger = |disk: &&Disk| {
        let mut running = runs.written_disks();
        running.any(|runs| runs.name == disk.name && runs.size_mb < disk.size_mb)
    };
    wanted.written_disks().find(is_larger)
}

/// Why the disks of a VM cannot change to those of this specification now: both copies would have to change at once.
pub fn refuse_change(view: &ClusterView, vm: VmId, new: &VmSpec) -> Option<String> {
    let known = view.vms.get(&vm)?;
    let old = known.record.as_ref()?.value.spec();
    if have_same_files(old, new) {
        return None;
    }
    let name = &old.name;
    if old.is_replicated() && known.status.is_some() {
        return Some(format!(
            "are replicated and can only be grown: set the copies of VM {name} to 1, make this \
             change, then set them to 2 again. The VM keeps running"
        ));
    }
    let known = Known::of(view, vm)?;
    let others = known.copies.value.copies.keys().filter(|host| **host != known.owner());
    let waits_for = view.host_name(others.copied().next().unwrap_or(known.owner()));
    Some(format!(
        "cannot change until host {waits_for} has removed the replica: try again in a moment, or when this host is back"
    ))
}

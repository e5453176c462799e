//! Creates the replica record of a VM, and removes it when the VM returns to unreplicated disks.
//!
//! Must never: remove the record while another host has files that it names.

use std::collections::BTreeSet;

use plasmavmc_types::{
    BootId, Disk, HostId, PoolName, Reason, Replica, ReplicaEpoch, ReplicaRecord, ReplicaState, VmId, VmSpec, Volume,
};

use super::ReplicaSet;
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::{ClusterView, VmView};
use crate::vms::lifecycle::{Rejection, rejection};
use crate::vms::visible::is_idle;

/// The first record of a VM on this host, and the id of its only replica. `live`: its QEMU is running; otherwise it is
/// off or about to start. `None`: the VM is deleted, is not placed here, or has a record.
pub fn create(
    view: &ClusterView,
    vm: VmId,
    me: HostId,
    boot: BootId,
    live: bool,
) -> Option<(ReplicaEpoch, Transaction)> {
    let known = view.vms.get(&vm).filter(|known| known.replicas.is_none())?;
    // The keeper would remove the record of a deleted VM again, and repeat both for as long as a start waits.
    known.record.as_ref().filter(|record| !record.value.is_deleted())?;
    let placement = known.placement.as_ref().filter(|at| at.value.host == me)?;
    // Compares the status, so that the commit cannot arrive late, when the next attempt's QEMU is running.
    let write = Transaction::new()
        .expect_unchanged(Key::VmRecord(vm), known.record.as_ref())
        .expect_unchanged(Key::Status(vm), known.status.as_ref())
        .expect_unchanged(Key::Migration(vm), known.migration.as_ref())
        .expect(Key::Placement(vm), placement.revision);
    // The files get the id before the commit. It depends only on the compared revisions, so a retry keeps the id of an
    // earlier commit that can still arrive. It is higher than every number of an earlier record, whose files may remain.
    let floor = ReplicaEpoch::FIRST.next_in_generation(view.settings().recovery.generation)?;
    let id = ReplicaEpoch::from_raw(floor.get().checked_add(*write.expects.values().max()?)?);
    let replicas = ReplicaRecord {
        epoch: id,
        live,
        clean: false,
        moving: None,
        handover: None,
        replicas: [(me, Replica::in_sync(id, boot, id))].into(),
    };
    Some((id, write.create(Entry::Replicas(vm, replicas))))
}

/// Removes the record of a VM that is no longer replicated, once no other host has files. The primary's QEMU must have
/// no replica attached.
pub fn remove(known: &ReplicaSet<'_>) -> Option<Transaction> {
    let blocks_removal = |(host, replica): (&HostId, &Replica)| match *host == known.primary() {
        true => replica.state != ReplicaState::InSync,
        false => replica.boot.is_some(),
    };
    if known.desired_count() > 1
        || known.destination().is_some()
        || known.replicas.value.replicas.iter().any(blocks_removal)
    {
        return None;
    }
    let write = Transaction::new()
        .expect(Key::Replicas(known.vm), known.replicas.revision)
        .expect(Key::Placement(known.vm), known.placement.revision);
    Some(write.delete(Key::Replicas(known.vm)))
}

/// Prepares for the primary to replace its files while the VM is off. All other replicas leave the set and
/// resync. `None`: the primary's replica is not in the set, or its QEMU's exit is not recorded yet.
pub fn prepare_disk_replacement(known: &ReplicaSet<'_>, write: Transaction, now_ms: u64) -> Option<Transaction> {
    let own = known
        .replica(known.primary())
        .filter(|replica| replica.state == ReplicaState::InSync);
    own.filter(|_| !known.replicas.value.live)?;
    let mut next = with_resync(known, |_, _| true, now_ms)?;
    next.clean = false;
    Some(known.write_record_with(write, next))
}

/// Makes the selected replicas resync. Those in the set leave it, and a resync in progress starts again.
pub fn request_resync(
    set: &ReplicaSet<'_>,
    write: Transaction,
    is_selected: impl Fn(HostId, ReplicaState) -> bool,
    now_ms: u64,
) -> Option<Transaction> {
    let next = with_resync(set, is_selected, now_ms)?;
    if next.replicas == set.replicas.value.replicas {
        return Some(write.expect(Key::Replicas(set.vm), set.replicas.revision));
    }
    set.has_open_session(set.primary())
        .then(|| set.expect_sessions(set.write_record_with(write, next), [set.primary()]))
}

fn with_resync(
    set: &ReplicaSet<'_>,
    is_selected: impl Fn(HostId, ReplicaState) -> bool,
    now_ms: u64,
) -> Option<ReplicaRecord> {
    let mut next = set.next_record()?;
    next.moving = None;
    for (host, replica) in &mut next.replicas {
        match replica.state {
            state if *host == set.primary() || !is_selected(*host, state) => {}
            ReplicaState::InSync => *replica = super::mark_out_of_sync(replica, now_ms),
            _ => set.restart_resync(replica, next.epoch),
        }
    }
    Some(next)
}

/// Whether the VM is idle and has disks, so that they can be sent without QEMU.
pub fn is_at_rest(vm: &VmView) -> bool {
    let has_disks = vm
        .record
        .as_ref()
        .zip(vm.status.as_ref())
        .is_some_and(|(record, status)| !record.value.spec().own_volumes().is_disjoint(&status.value.volumes));
    let points = vm.restore_points.as_ref().map(|points| &points.value);
    is_idle(vm) && has_disks && points.is_none_or(|points| points.replacing.or(points.stopped_by).is_none())
}

/// Whether a VM is to have a record: for a replica, or because a migration copies its disks.
pub fn is_required(vm: &VmView) -> bool {
    let is_replicated = vm.record.as_ref().is_some_and(|it| it.value.spec().is_replicated());
    is_replicated && !vm.is_switching_pools()
        || vm.disk_copy().is_some()
        || vm.current_migration().is_some_and(|it| it.value.copies_disks)
}

/// Whether this host runs a keeper for the VM.
pub fn needs_keeper(vm: &VmView, host: HostId) -> bool {
    let is_primary = vm.placement.as_ref().is_some_and(|at| at.value.host == host);
    match &vm.replicas {
        Some(replicas) => is_primary || replicas.value.replicas.contains_key(&host),
        None => is_primary && is_required(vm),
    }
}

/// Whether these disks can be replicated to another host.
pub fn can_replicate(view: &ClusterView, spec: &VmSpec) -> bool {
    spec.can_be_replicated() && shared_pool(view, spec).is_none()
}

fn shared_pool(view: &ClusterView, spec: &VmSpec) -> Option<PoolName> {
    spec.own_pools().into_iter().find(|pool| view.is_shared_pool(pool))
}

/// Why the disks of this specification cannot be replicated in this cluster.
pub fn check_spec(view: &ClusterView, spec: &VmSpec) -> Option<String> {
    let pool = shared_pool(view, spec).filter(|_| spec.is_replicated())?;
    Some(format!(
        "is {}, but pool {pool} is shared: keep all disks in shared pools to fail over without replicas, or all \
         in local pools to replicate them",
        spec.replicas
    ))
}

/// Says so if a VM may run on fewer hosts than it has replicas. Only those hosts get a new replica.
pub fn check_allowed_hosts(spec: &VmSpec) -> Option<String> {
    let hosts: Vec<&str> = spec.affinity.hosts.iter().map(|host| host.as_str()).collect();
    (spec.is_replicated() && (1..spec.replicas as usize).contains(&hosts.len())).then(|| {
        format!(
            "the VM may run only on {}, and each replica needs a host of its own: allow more hosts, or set \
             replicas to {}",
            hosts.join(" and "),
            hosts.len()
        )
    })
}

/// Whether two specifications write to the same files. Their sizes may differ: a replica grows when it is opened.
pub fn have_same_files(old: &VmSpec, new: &VmSpec) -> bool {
    let is_kept = |disk: &Disk| {
        let changed = new.disks.iter().find(|other| other.name == disk.name);
        changed.is_some_and(|changed| {
            Disk {
                size_mb: disk.size_mb,
                aio: disk.aio,
                bus: disk.bus,
                serial: disk.serial.clone(),
                ..changed.clone().with_limits_of(disk)
            } == *disk
        })
    };
    old.writable_disks().all(is_kept) && old.writable_disks().count() == new.writable_disks().count()
}

/// Why no replica can sync, if QEMU does not write to the files that a replica would open.
pub fn pending_disks_message(running: &VmSpec, created: &VmSpec) -> Option<String> {
    if have_same_files(running, created) {
        return None;
    }
    let only_in = |one: &VmSpec, other: &VmSpec| {
        let mut names = one.writable_disks().map(|disk| &disk.name);
        let name = names.find(|name| other.writable_disks().all(|disk| disk.name != **name));
        name.map(ToString::to_string)
    };
    let awaited = match (only_in(running, created), only_in(created, running)) {
        (Some(name), _) => format!("the guest has released the removed disk {name}"),
        (None, Some(name)) => format!("disk {name} has been added"),
        (None, None) => "the new settings of the disks apply".to_owned(),
    };
    Some(format!(
        "the replica syncs once {awaited}: if that stays pending, restart the VM"
    ))
}

/// The spec of a VM without the disks that are not created yet. These are the disks that its replicas have.
pub fn created_spec(vm: &VmView) -> Option<VmSpec> {
    let spec = vm.record.as_ref()?.value.spec();
    let created = vm.status.as_ref().map(|status| &status.value.volumes);
    // The primary of a deleted VM empties the list before the replicas have removed their files.
    let Some(created) = created.filter(|created| !created.is_disjoint(&spec.own_volumes())) else {
        return Some(spec.clone());
    };
    with_only_disks(spec, |disk| {
        disk.own_volume().is_none_or(|volume| created.contains(&volume))
    })
}

fn with_only_disks(spec: &VmSpec, is_kept: impl Fn(&Disk) -> bool) -> Option<VmSpec> {
    spec.edit(|fields| {
        fields.disks.retain(is_kept);
        fields.boot_order.clear();
    })
    .ok()
}

/// The volumes that were removed from a VM, and not deleted yet.
pub fn detached_volumes(view: &ClusterView, vm: VmId) -> BTreeSet<Volume> {
    let known = view
        .vms
        .get(&vm)
        .and_then(|vm| vm.record.as_ref().zip(vm.status.as_ref()));
    known
        .map(|(record, status)| &status.value.volumes - &record.value.spec().own_volumes())
        .unwrap_or_default()
}

/// The removed volumes whose copies a host may delete when the primary has them too, after it has seen that its VM has
/// the volumes `current`. `had` are those that it has seen before, and those that it could delete until now.
///
/// A primary keeps its copy, also once it is a replica again. The next primary may have been out of sync at the removal,
/// so that it has a file of that name proves nothing.
pub fn expendable_volumes(is_primary: bool, had: &BTreeSet<Volume>, current: &BTreeSet<Volume>) -> BTreeSet<Volume> {
    if is_primary { BTreeSet::new() } else { had - current }
}

/// Whether two specifications write to the same files, of the same sizes.
pub fn have_same_disks(old: &VmSpec, new: &VmSpec) -> bool {
    let sizes = |spec: &VmSpec| BTreeSet::from_iter(spec.writable_disks().map(|it| (it.name.clone(), it.size_mb)));
    have_same_files(old, new) && sizes(old) == sizes(new)
}

/// Why the VM's replicas could not follow a change of its disks to this specification.
pub fn check_disk_change(view: &ClusterView, vm: VmId, new: &VmSpec) -> Option<String> {
    let known = view.vms.get(&vm)?;
    let old = known.record.as_ref()?.value.spec();
    if have_same_files(old, new) {
        return None;
    }
    let name = &old.name;
    let status = known.status.as_ref().filter(|_| old.is_replicated())?;
    let what = unsupported_disk_change(&created_spec(known)?, new, &status.value.volumes)?;
    Some(format!(
        "are replicated: to {what}, set the replicas of VM {name} to 1, make this change, then set them to 2 again. \
         The VM keeps running"
    ))
}

/// Refuses to change the disks of a VM while it has a replica that is about to be removed, as after a migration.
pub fn check_no_leftover_replica(view: &ClusterView, vm: VmId, new: &VmSpec) -> Result<(), Rejection> {
    let Some((set, record)) = ReplicaSet::for_vm(view, vm).zip(view.vm_record(vm)) else {
        return Ok(());
    };
    let old = record.spec();
    let has_status = view.vms.get(&vm).is_some_and(|known| known.status.is_some());
    if have_same_files(old, new) || (old.is_replicated() && has_status) {
        return Ok(());
    }
    let mut hosts = set.replicas.value.replicas.keys().copied();
    let waits_for = view.host_name(hosts.find(|host| *host != set.primary()).unwrap_or(set.primary()));
    let message = format!(
        "the disks of VM {} cannot change until host {waits_for} has removed the replica: try again in a moment, or \
         when this host is back",
        old.name
    );
    Err(rejection(Reason::DisksBusy, message))
}

/// A replica can follow if disks are removed, or empty ones are added.
fn unsupported_disk_change(old: &VmSpec, new: &VmSpec, created: &BTreeSet<Volume>) -> Option<&'static str> {
    let has = |spec: &VmSpec, disk: &Disk| spec.disks.iter().any(|other| other.name == disk.name);
    let has_data =
        |disk: &Disk| disk.kept_from.is_some() || disk.own_volume().is_none_or(|volume| created.contains(&volume));
    if old.writable_disks().next().is_some_and(|first| !has(new, first)) {
        Some("remove the first disk")
    } else if new.writable_disks().any(|disk| !has(old, disk) && has_data(disk)) {
        Some("attach an existing volume")
    } else {
        let kept = with_only_disks(old, |disk| has(new, disk)).zip(with_only_disks(new, |disk| has(old, disk)));
        kept.is_none_or(|(old, new)| !have_same_files(&old, &new))
            .then_some("change the location or the settings of a disk")
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{DiskLocation, ShortName, VmName, VmSpecFields};

    use super::*;

    fn with_disks(names: &[&str]) -> VmSpec {
        let mut fields = VmSpecFields::new(VmName::new("db").unwrap(), 1, 1024);
        for name in names {
            let (pool, volume) = (PoolName::new("default").unwrap(), ShortName::new(*name).unwrap());
            let disk = Disk::new(volume.clone(), DiskLocation::Volume { pool, volume }, 8);
            fields.disks.push(disk);
        }
        VmSpec::new(fields).unwrap()
    }

    #[test]
    fn the_disk_that_holds_up_a_resync_is_named() {
        let (one, two) = (with_disks(&["root"]), with_disks(&["root", "data"]));
        assert_eq!(pending_disks_message(&two, &two), None);
        let removed = pending_disks_message(&two, &one).unwrap();
        assert!(removed.contains("released the removed disk data"), "{removed}");
        let added = pending_disks_message(&one, &two).unwrap();
        assert!(added.contains("disk data has been added"), "{added}");
    }
}

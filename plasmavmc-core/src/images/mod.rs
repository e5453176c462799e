//! Disks of VMs that images are made from.
//!
//! A snapshot can be read at any time, the disk itself only while its VM is off.
//! The operation that reads it is written only if the VM's record has not changed
//! since [`source_disk`] looked at it, and a start that comes later waits for the end of this operation (`snapshots::active_image_operation`).
//!
//! A clone of a VM is a new VM whose disks are created from such images.
//!
//! Must never: let a guest write to a disk while it is read.

pub mod scrub;

use std::collections::BTreeSet;

use plasmavmc_types::{
    Code, Disk, DiskLocation, HostId, ImageDigest, OperationId, PoolName, Reason, ShortName, UserName, VmId, VmRecord,
    VmSpec, Volume,
};

use crate::placement::{ClusterLoad, Scheduler};
use crate::view::{ClusterView, HeartbeatAges, VmView};
use crate::vms::conditions::{CREATING_DISKS, CREATION_FAILED_PREFIX, text_of};
use crate::vms::lifecycle::{Rejection, check_disks_settled, check_not_deleted, rejection};
use crate::vms::visible::is_off;

/// How long a stopped clone waits if no host can take its disks. A server that restarts is back by then.
const NO_HOST_TIMEOUT_MS: u64 = 60_000;

/// A disk of a VM that is off, or of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceDisk {
    pub vm: VmId,
    /// The revision of the record that says that the VM is off.
    pub revision: u64,
    pub spec: VmSpec,
    pub disk: Disk,
    /// The operation that took the snapshot.
    pub seal: Option<OperationId>,
    pub pool: PoolName,
    /// The volumes that were created for the VM.
    pub created_volumes: BTreeSet<Volume>,
    /// The host that has the disk.
    pub host: HostId,
    /// The user that people log in as.
    pub user: Option<UserName>,
}

/// The disk with this name, or without a name the first one that can be copied.
pub fn source_disk(
    view: &ClusterView,
    vm: VmId,
    disk_name: &str,
    snapshot: Option<&ShortName>,
) -> Result<SourceDisk, Rejection> {
    let Some((vm_view, record)) = view.vms.get(&vm).and_then(|it| Some((it, it.record.as_ref()?))) else {
        return Err(rejection(Reason::VmNotFound, format!("VM {vm} not found")));
    };
    check_not_deleted(&record.value, &[])?;
    check_disks_settled(vm_view)?;
    let spec = record.value.spec();
    let name = &spec.name;
    let refuse = |reason, message| Err(rejection(reason, message).with_detail("vm", name));
    if snapshot.is_none() && !is_off(vm_view) {
        let message = format!("VM {name} is not stopped: stop it, or copy the disk from a snapshot");
        return refuse(Reason::VmRunning, message);
    }
    if let Some(why) = crate::snapshots::start_blocker(view, vm) {
        let busy = rejection(Reason::DisksBusy, format!("VM {name} is busy: {why}"));
        return Err(busy.with_code(Code::FailedPrecondition).with_detail("vm", name));
    }
    let own = spec.disks.iter().filter_map(|disk| Some((disk, disk.own_volume()?)));
    let own: Vec<(&Disk, Volume)> = own.collect();
    let mut matching = own
        .iter()
        .filter(|(disk, _)| disk_name.is_empty() || disk.name.as_str() == disk_name);
    let Some((disk, volume)) = matching.next() else {
        let names: Vec<&str> = own.iter().map(|(disk, _)| disk.name.as_str()).collect();
        let message = match names.as_slice() {
            [] => format!("VM {name} has no pool volume of its own; other disks cannot be copied"),
            names => format!(
                "VM {name} has no disk {disk_name} with its own pool volume; available: {}",
                names.join(", ")
            ),
        };
        return refuse(Reason::NoSuchDisk, message);
    };
    let created_volumes = vm_view.status.as_ref().map(|status| status.value.volumes.clone());
    let created_volumes = created_volumes.unwrap_or_default();
    let placement = vm_view.placement.as_ref().filter(|_| created_volumes.contains(volume));
    let Some(placement) = placement else {
        let disk = &disk.name;
        let message = format!("disk {disk} of VM {name} has not been created yet: start the VM once");
        return refuse(Reason::DiskNotCreated, message);
    };
    if view.open_session_epoch(placement.value.host).is_none() {
        let host = view.host_name(placement.value.host);
        let message = format!(
            "host {host} of VM {name} is offline: start the host, or, if the VM has a replica or shared disks, \
             start and stop the VM to move it"
        );
        return refuse(Reason::DisksElsewhere, message);
    }
    let image = disk.image.as_ref().and_then(|image| view.images.get(image));
    let user = spec.cloud_init.as_ref().map(|cloud_init| cloud_init.user.clone());
    Ok(SourceDisk {
        vm,
        revision: record.revision,
        spec: spec.clone(),
        disk: Disk::clone(disk),
        seal: snapshot
            .map(|snapshot| find_seal(view, vm, snapshot, volume))
            .transpose()?,
        pool: volume.pool.clone(),
        created_volumes,
        host: placement.value.host,
        user: user.or_else(|| image?.value.user.clone()),
    })
}

fn find_seal(view: &ClusterView, vm: VmId, name: &ShortName, volume: &Volume) -> Result<OperationId, Rejection> {
    if crate::snapshots::replaced_disks(view, vm, name).is_some() {
        return Err(rejection(
            Reason::NoSuchDisk,
            format!("snapshot {name} cannot be copied: revert to it first"),
        ));
    }
    let (_, snapshot) = crate::snapshots::find(view, vm, name)?;
    let message = format!("{volume} was added after snapshot {name}: choose a newer snapshot");
    snapshot
        .volumes
        .contains(volume)
        .then_some(snapshot.operation)
        .ok_or_else(|| rejection(Reason::NoSuchDisk, message))
}

/// Whether a VM gets its disks although it is off, because no image of the cluster stands for their data: it is a clone,
/// or its image was deleted or replaced, or it has yet to take over a kept disk. Other new VMs have nothing to lose
/// before their first start.
pub fn needs_disks_while_off(view: &ClusterView, vm: &VmView) -> bool {
    let Some(record) = &vm.record else { return false };
    let has_own_data = |disk: &Disk| {
        let Some(DiskLocation::Volume { volume, .. }) = disk.backing.first().map(|base| &base.location) else {
            return false;
        };
        let image = disk.image.as_ref().and_then(|name| view.images.get(name));
        disk.own_volume().is_some()
            && disk.kept_from.is_none()
            && volume.as_str().starts_with(ImageDigest::VOLUME_PREFIX)
            && image.is_none_or(|image| image.value.digest.volume_name() != *volume)
    };
    // The record of kept disks says where they are. Without it, the VM could be tied to the wrong host.
    let can_take_over = || {
        let is_replacing = vm
            .restore_points
            .as_ref()
            .is_some_and(|it| it.value.replacing.is_some());
        vm.awaited_kept_disks().any(|from| view.kept_disks.contains_key(&from))
            && vm.disk_move().is_none()
            && !is_replacing
    };
    let is_clone = || !vm.has_volumes() && record.value.spec().disks.iter().any(has_own_data);
    !vm.is_desired_on() && !vm.is_deleted() && (is_clone() || can_take_over())
}

/// What a stopped clone waits for before it has its disks; `None`: nothing. Fails if no host can take them, or if
/// its host could not create them.
pub fn disk_creation_step(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    id: VmId,
    now_ms: u64,
) -> Result<Option<String>, Rejection> {
    let Some(vm) = view.vms.get(&id).filter(|vm| needs_disks_while_off(view, vm)) else {
        return Ok(None);
    };
    let Some(host) = vm.host() else {
        return placement_step(view, heartbeat_ages, id, now_ms).map(Some);
    };
    let (name, host) = (view.vm_name(id), view.host_name(host));
    match vm.current_status().and_then(|it| text_of(&it.value, CREATING_DISKS)) {
        Some(text) if text.starts_with(CREATION_FAILED_PREFIX) => {
            let message = format!("VM {name} exists, but {text}. Host {host} keeps trying: fix that, or delete the VM");
            Err(rejection(Reason::DiskNotCreated, message))
        }
        Some(text) => Ok(Some(text.to_owned())),
        None => Ok(Some(format!("waiting for host {host}"))),
    }
}

/// The same for a clone that has no host yet.
fn placement_step(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    id: VmId,
    now_ms: u64,
) -> Result<String, Rejection> {
    let step = "waiting for a host that can take its disks";
    let (scheduler, loads) = (Scheduler::new(view, heartbeat_ages), ClusterLoad::new(view));
    let query = scheduler.placement_query(&loads, id).map(|it| it.without_capacity());
    let Some(query) = query.filter(|it| it.choose_host().is_none()) else {
        return Ok(step.to_owned());
    };
    let why = query.unschedulable_reason();
    let created_at_ms = view.vm_record(id).map_or(now_ms, VmRecord::created_at_ms);
    if now_ms.saturating_sub(created_at_ms) < NO_HOST_TIMEOUT_MS {
        return Ok(format!("{step}: {why}"));
    }
    let name = view.vm_name(id);
    let message = format!("VM {name} exists, but has no disks yet: {why}. Fix that, or delete the VM");
    Err(rejection(Reason::NoHost, message))
}

/// A VM that has no disks yet, and whose base image has no record: only the host that cloned it has its data.
pub fn unstarted_clone(view: &ClusterView) -> Option<&VmRecord> {
    let named: BTreeSet<_> = view.images.values().map(|it| it.value.digest.volume_name()).collect();
    let is_copy = |file: &DiskLocation| {
        matches!(file, DiskLocation::Volume { volume, .. }
            if volume.as_str().starts_with(ImageDigest::VOLUME_PREFIX) && !named.contains(volume))
    };
    let lacks_disks = |vm: &VmView| vm.status.is_none() || (!vm.has_volumes() && needs_disks_while_off(view, vm));
    let mut unstarted = view.vm_records().filter(|vm| lacks_disks(&view.vms[&vm.id()]));
    unstarted.find(|vm| !vm.is_deleted() && vm.spec().disk_locations().any(is_copy))
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{DiskLocation, ImageName, ObservedState, OperationState, PoolName, ShortName, Task};

    use super::*;
    use crate::samples::{Cluster, host_id, vm_id};

    fn disk(name: &str) -> Disk {
        let location = DiskLocation::Volume {
            pool: PoolName::new("default").unwrap(),
            volume: ShortName::new(name).unwrap(),
        };
        Disk::new(ShortName::new(name).unwrap(), location, 8)
    }

    /// A VM whose first disk is only read, and whose last one was not created yet.
    fn running() -> Cluster {
        let cluster = Cluster::with_hosts(2).with_custom_vm(1, |fields| {
            let tools = Disk {
                read_only: true,
                ..disk("tools")
            };
            fields.disks = vec![tools, disk("root"), disk("data"), disk("new")];
        });
        cluster.with_placement(1, 2).with_vm_state(1, ObservedState::Running)
    }

    fn stopped() -> Cluster {
        running().with_power_off(1).with_vm_status(1, |fields| {
            fields.state = ObservedState::Stopped;
            fields.volumes = ["root", "data"].map(|name| disk(name).own_volume().unwrap()).into();
        })
    }

    #[test]
    fn a_disk_is_copied_only_if_it_exists_and_nobody_writes_to_it() {
        let check = |cluster: &Cluster, disk_name: &str, expected: Result<&str, &str>| {
            let found = source_disk(&cluster.view, vm_id(1), disk_name, None);
            let found = found.as_ref().map(|found| (found.disk.name.as_str(), found.host));
            let found = found.map_err(|rejection| rejection.reason.as_str());
            assert_eq!(found, expected.map(|name| (name, host_id(2))), "{disk_name:?}");
        };
        check(&stopped(), "", Ok("root"));
        check(&stopped(), "data", Ok("data"));
        check(&stopped(), "tools", Err("NO_SUCH_DISK"));
        check(&stopped(), "new", Err("DISK_NOT_CREATED"));
        check(
            &Cluster::with_hosts(2).with_vm(1).with_power_off(1),
            "",
            Err("NO_SUCH_DISK"),
        );
        check(&running(), "", Err("VM_RUNNING"));
        // It is wanted off, and its guest is still powering off.
        check(&running().with_power_off(1), "", Err("VM_RUNNING"));
        check(&stopped().with_power_on(1), "", Err("VM_RUNNING"));
        check(&stopped().with_deleted_vm(1), "", Err("VM_DELETED"));
        check(&Cluster::with_hosts(2), "", Err("VM_NOT_FOUND"));
    }

    #[test]
    fn a_stopped_clone_waits_only_a_minute_if_no_host_can_take_its_disks() {
        let step = |pool: &str, now_ms: u64| {
            let cluster = Cluster::default()
                .with_host(1, |fields| fields.facts.pools = vec![PoolName::new(pool).unwrap()])
                .with_stopped_clone(1, |fields| fields.memory_mb = 1 << 20);
            disk_creation_step(&cluster.view, &cluster.heard, vm_id(1), now_ms)
        };
        let why = "h1: has no pool default";
        assert!(step("other", NO_HOST_TIMEOUT_MS - 1).unwrap().unwrap().contains(why));
        let refusal = step("other", NO_HOST_TIMEOUT_MS).unwrap_err();
        assert!(refusal.message.contains(why), "{refusal}");
        assert!(step("default", NO_HOST_TIMEOUT_MS).unwrap().is_some());
    }

    #[test]
    fn only_the_vm_whose_disk_is_read_waits_and_only_until_the_end() {
        let reading = |state: OperationState| {
            stopped().with_vm(2).with_pull(1, 2, |operation| {
                operation.state = state;
                operation.task = Task::CreateImage {
                    reads_snapshot: false,
                    image: ImageName::new("golden").unwrap(),
                    source: "disk root of VM vm1".to_owned(),
                    pool: PoolName::new("default").unwrap(),
                    vm: vm_id(1),
                };
            })
        };
        let waits = |cluster: &Cluster| {
            [1, 2].map(|vm| crate::snapshots::active_image_operation(&cluster.view, vm_id(vm)).is_some())
        };
        assert_eq!(waits(&reading(OperationState::Running)), [true, false]);
        assert_eq!(waits(&reading(OperationState::Done)), [false, false]);
        assert_eq!(waits(&stopped().with_vm(2).with_pull(1, 2, |_| ())), [false, false]);
    }
}

//! Whole disks of hosts. A VM names one by its path in `/dev/disk/by-id`, and runs on the host that has it.

use plasmavmc_types::{DISKS_BY_ID, Disk, DiskLocation, HostDisk, HostId, VmId, VmName, VmRecord, VmSpec};

use super::reports;
use crate::view::ClusterView;

/// The disks of the hosts that are online.
pub fn all(view: &ClusterView) -> impl Iterator<Item = (HostId, &HostDisk)> {
    reports(view).flat_map(|(host, report)| report.value.disks.iter().map(move |disk| (host, disk)))
}

pub fn find<'a>(view: &'a ClusterView, id: &str) -> Option<(HostId, &'a HostDisk)> {
    all(view).find(|(_, disk)| disk.has_id(id))
}

/// The VM that has a disk by any of its ids, or a partition of it.
pub fn owner<'a>(view: &'a ClusterView, disk: &HostDisk) -> Option<&'a VmRecord> {
    let mut records = view.vm_records().filter(|record| !record.is_deleted());
    records.find(|record| record.spec().disks.iter().any(|it| is_on(it, disk)))
}

/// Another VM that has this whole disk or a partition of it, or the whole disk of this partition.
pub fn other_owner<'a>(view: &'a ClusterView, disk: &Disk, vm: VmId) -> Option<&'a VmName> {
    let mut others = users_of(view, disk).filter(|record| record.id() != vm);
    others.next().map(|record| &record.spec().name)
}

fn users_of<'a>(view: &'a ClusterView, disk: &Disk) -> impl Iterator<Item = &'a VmRecord> {
    let records = view.vm_records().filter(|record| !record.is_deleted());
    records.filter(move |record| record.spec().disks.iter().any(|it| overlaps(view, it, disk)))
}

/// Whether one is a whole disk, and the other one is on it. While its host is offline, only equal ids show that.
fn overlaps(view: &ClusterView, one: &Disk, other: &Disk) -> bool {
    let Some((a, b)) = base_id(one).zip(base_id(other)) else {
        return false;
    };
    (one.whole_disk_id().is_some() || other.whole_disk_id().is_some())
        && (a == b || all(view).any(|(_, whole)| whole.has_id(a) && whole.has_id(b)))
}

/// The id of the whole disk, also for a partition of it.
fn base_id(disk: &Disk) -> Option<&str> {
    let DiskLocation::File { path } = &disk.location else {
        return None;
    };
    path.strip_prefix(DISKS_BY_ID).ok()?.to_str()?.split("-part").next()
}

fn is_on(disk: &Disk, whole: &HostDisk) -> bool {
    base_id(disk).is_some_and(|id| whole.has_id(id))
}

/// The whole disks of a VM that a host does not have.
pub fn missing<'a>(view: &'a ClusterView, spec: &'a VmSpec, host: HostId) -> impl Iterator<Item = &'a str> {
    let ids = spec.disks.iter().filter_map(Disk::whole_disk_id);
    ids.filter(move |id| !all(view).any(|(holder, disk)| holder == host && disk.has_id(id)))
}

/// The fields with whole disks that a VM cannot have, and why. Disks that it had before are accepted.
pub(crate) fn check(view: &ClusterView, requested: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let pinned = match requested.affinity.hosts.as_slice() {
        [only] => view.host_named(only.as_str()),
        _ => None,
    };
    let mut ids = requested.disks.iter().filter_map(Disk::whole_disk_id);
    let placed = before.and_then(|before| view.host_of_vm_named(&before.name));
    let vm_host = placed.or(pinned).or_else(|| ids.find_map(|id| only_holder(view, id)));
    let problem = |(index, disk): (usize, &Disk)| {
        if before.is_some_and(|before| before.disks.iter().any(|it| it.location == disk.location)) {
            return None;
        }
        let earlier = &requested.disks[..index];
        let problem = match disk.whole_disk_id() {
            Some(id) => format!("is disk {id}, which {}", refusal(view, id, vm_host, earlier)?),
            None => partition_refusal(view, disk, earlier)?,
        };
        Some((format!("disks[{index}].location"), problem))
    };
    requested.disks.iter().enumerate().filter_map(problem).collect()
}

fn only_holder(view: &ClusterView, id: &str) -> Option<HostId> {
    let mut holders = all(view).filter(|(_, disk)| disk.has_id(id));
    holders
        .next()
        .filter(|_| holders.next().is_none())
        .map(|(host, _)| host)
}

/// Several hosts may have an id: for one disk that they share, or for cheap enclosures without a serial number.
fn refusal(view: &ClusterView, id: &str, vm_host: Option<HostId>, earlier: &[Disk]) -> Option<String> {
    let holders: Vec<_> = all(view).filter(|(_, disk)| disk.has_id(id)).collect();
    let Some((host, found)) = holders.first() else {
        return Some("no host that is online has: check the list of devices".to_owned());
    };
    if let Some((host, obstacle)) = holders
        .iter()
        .find_map(|(host, disk)| Some((*host, disk.obstacle.as_ref()?)))
    {
        return Some(format!("on {} {obstacle}", view.host_name(host)));
    }
    if earlier.iter().any(|disk| is_on(disk, found)) {
        return Some("the VM has already".to_owned());
    }
    if let Some(vm) = owner(view, found) {
        return Some(format!("belongs to VM {}: remove it there first", vm.spec().name));
    }
    let Some(vm_host) = vm_host else {
        return Some("several hosts have: pin the VM to one of them".to_owned());
    };
    holders.iter().all(|(host, _)| *host != vm_host).then(|| {
        let [host, vm_host] = [*host, vm_host].map(|host| view.host_name(host));
        format!("is in host {host}, but the VM belongs on {vm_host}: move one of them first")
    })
}

/// QEMU does not lock a partition, so nothing else would keep it from a second writer.
fn partition_refusal(view: &ClusterView, partition: &Disk, earlier: &[Disk]) -> Option<String> {
    let is_taken = users_of(view, partition).next().is_some() || earlier.iter().any(|it| overlaps(view, it, partition));
    let id = base_id(partition).filter(|_| is_taken)?;
    Some(format!("is a partition of disk {id}, which a VM has as a whole"))
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::DeviceReport;

    use super::*;
    use crate::backups::restored::{RestoreMode, adapt_spec};
    use crate::samples::{Cluster, host_id, vm_id};
    use crate::stored::Entry;

    fn disks(ids: &[&str]) -> Vec<Disk> {
        let disk = |id: &&str| {
            let path = format!("/dev/disk/by-id/{id}").into();
            Disk::new(id.parse().unwrap(), DiskLocation::File { path }, 8)
        };
        ids.iter().map(disk).collect()
    }

    /// VM 1 is on host 1. Host 2 uses the disk `shared`.
    fn view() -> ClusterView {
        let mut view = Cluster::with_hosts(2)
            .with_vm(1)
            .with_placement(1, 1)
            .with_custom_vm(2, |fields| fields.disks = disks(&["wwn-taken", "ata-split-part1"]))
            .view;
        for (host, names) in [
            (1, &["free", "taken", "split", "shared", "twin"][..]),
            (2, &["far", "shared", "twin"]),
        ] {
            let disk = |name: &&str| HostDisk {
                ids: vec![format!("ata-{name}"), format!("wwn-{name}")],
                serial: String::new(),
                model: String::new(),
                size_mb: 8,
                obstacle: ((host, *name) == (2, "shared")).then(|| "is used by the host".to_owned()),
            };
            let report = DeviceReport {
                disks: names.iter().map(disk).collect(),
                ..DeviceReport::default()
            };
            view.put(Entry::DeviceReport(host_id(host), report), 100);
        }
        view
    }

    fn with(view: &ClusterView, ids: &[&str]) -> VmSpec {
        let before = view.vm_record(vm_id(1)).unwrap().spec();
        before.edit(|fields| fields.disks = disks(ids)).unwrap()
    }

    #[test]
    fn a_vm_gets_only_free_disks_of_its_own_host() {
        let view = view();
        for (ids, expected) in [
            (&["ata-free", "ata-twin", "ata-split-part2"][..], "[]"),
            (&["ata-gone"], "no host that is online has"),
            (&["wwn-shared"], "on h2 is used by the host"),
            (&["ata-taken"], "belongs to VM"),
            (&["wwn-split"], "belongs to VM"),
            (&["ata-taken-part1"], "has as a whole"),
            (&["ata-free", "wwn-free"], "the VM has already"),
            (&["ata-far"], "move one of them"),
        ] {
            let refusals = format!("{:?}", check(&view, &with(&view, ids), Some(&with(&view, &[]))));
            assert!(refusals.contains(expected), "{ids:?}: {refusals}");
        }
        assert!(
            check(&view, &with(&view, &["ata-twin"]), None)[0]
                .1
                .contains("pin the VM")
        );
        let lacks = |host| missing(&view, &with(&view, &["ata-far"]), host_id(host)).count();
        assert_eq!([lacks(1), lacks(2)], [1, 0]);
    }

    #[test]
    fn a_partition_and_its_whole_disk_exclude_each_other_in_any_order_and_without_a_report() {
        let view = Cluster::with_hosts(1)
            .with_custom_vm(1, |fields| fields.disks = disks(&["ata-x-part1"]))
            .with_custom_vm(2, |fields| fields.disks = disks(&["ata-x"]))
            .view;
        let is_refused = |id, vm| other_owner(&view, &disks(&[id])[0], vm_id(vm)).is_some();
        assert!(is_refused("ata-x-part1", 1) && is_refused("ata-x", 2) && is_refused("ata-x-part2", 3));
        assert!(!is_refused("ata-y-part1", 3));
    }

    #[test]
    fn a_restore_leaves_out_disks_that_are_gone_or_belong_to_another_vm() {
        let view = view();
        let (old, saved) = (
            with(&view, &["ata-free", "ata-taken", "ata-taken-part1", "ata-gone"]),
            ["root".to_owned()].into(),
        );
        let restored = adapt_spec(&view, (&old, &saved), (vm_id(9), &old.name), RestoreMode::Original).unwrap();
        assert_eq!((&restored.spec.disks, restored.notes.len()), (&disks(&["ata-free"]), 3));
    }
}

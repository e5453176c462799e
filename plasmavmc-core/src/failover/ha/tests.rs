use plasmavmc_types::{BridgeName, Disk, DiskLocation, NicNetwork, PoolName, ShortName, VmSpecFields};

use super::*;
use crate::samples::{Cluster, host_id, vm_id};

fn pool(name: &str) -> PoolName {
    PoolName::new(name).unwrap()
}

fn on_pool(fields: &mut VmSpecFields, name: &str) {
    let volume = DiskLocation::Volume {
        pool: pool(name),
        volume: ShortName::new("data").unwrap(),
    };
    fields.disks = vec![Disk::new(ShortName::new("data").unwrap(), volume, 64)];
}

fn on_bridge(fields: &mut VmSpecFields, name: &str) {
    let network = NicNetwork::Bridge(BridgeName::new(name).unwrap());
    let mac = "52:54:00:00:00:01".parse().unwrap();
    fields.nics = vec![Nic::new(ShortName::new("net0").unwrap(), mac, network)];
}

/// Three hosts, of which the first two share a pool and have a bridge; the first has one more.
fn cluster(edit: impl FnOnce(&mut VmSpecFields)) -> Cluster {
    let shares = |fields: &mut plasmavmc_types::HeartbeatFields| {
        fields.facts.pools = vec![pool("shared"), pool("local")];
        fields.facts.shared_pools = vec![pool("shared")];
    };
    let with_bridges = |names: &'static [&str]| {
        move |fields: &mut plasmavmc_types::HeartbeatFields| {
            shares(fields);
            fields.facts.bridges = names.iter().map(|name| BridgeName::new(*name).unwrap()).collect();
        }
    };
    Cluster::default()
        .with_host(1, with_bridges(&["br0", "br1"]))
        .with_host(2, with_bridges(&["br0"]))
        .with_host(3, |_| ())
        .with_custom_vm(1, edit)
}

#[track_caller]
fn check(cluster: &Cluster, host: u32, voters: usize, expected: &str) {
    let record = &cluster.view.vms[&vm_id(1)].record.as_ref().unwrap().value;
    match decide_lease(&cluster.view, host_id(host), record, voters) {
        LeaseDecision::Leased => assert_eq!(expected, "leased"),
        LeaseDecision::Deferred(why) | LeaseDecision::Ineligible(why) => assert!(why.contains(expected), "{why}"),
    }
}

#[test]
fn what_another_host_can_start_is_leased() {
    check(&cluster(|_| ()), 1, 3, "leased");
    check(&cluster(|fields| on_pool(fields, "shared")), 1, 3, "leased");
    check(&cluster(|fields| on_bridge(fields, "br0")), 1, 3, "leased");
}

#[test]
fn what_nobody_else_can_start_is_not() {
    check(&cluster(|_| ()), 1, 2, "3 voters, but the cluster has 2");
    check(&cluster(|fields| fields.ha = HaPolicy::Off), 1, 3, "HA is turned off");
    check(
        &cluster(|fields| on_pool(fields, "local")),
        1,
        3,
        "no replica, so it can run only on h1",
    );
    check(
        &cluster(|fields| on_pool(fields, "shared")),
        3,
        3,
        "no replica, so it can run only on h3",
    );
    check(
        &cluster(|fields| on_bridge(fields, "br1")),
        1,
        3,
        "no other host has bridge br1",
    );
    let spread = cluster(|fields| {
        on_pool(fields, "shared");
        on_bridge(fields, "br1");
    });
    let bridge = BridgeName::new("br1").unwrap();
    let spread = spread.with_host(3, |fields| fields.facts.bridges = vec![bridge]);
    check(&spread, 1, 3, "no other host has both its disks and its networks");
    let bound = |fields: &mut VmSpecFields| fields.affinity.hosts = vec![plasmavmc_types::HostName::new("h1").unwrap()];
    check(&cluster(bound), 1, 3, "no other host");
    let alone = Cluster::with_hosts(1).with_vm(1);
    check(&alone, 1, 3, "no other host");
    check(&alone.with_witness(2).with_witness(3), 1, 3, "no other host");
    let two = Cluster::with_hosts(2).with_witness(3).with_vm(1);
    check(&two, 1, 3, "leased");
    check(&two, 1, 2, "a witness");
}

#[test]
fn everything_that_is_opened_counts_and_not_only_the_disks() {
    let file = |path: &str| DiskLocation::File { path: path.into() };
    let clone_of = |location: DiskLocation| {
        move |fields: &mut VmSpecFields| {
            on_pool(fields, "shared");
            let format = plasmavmc_types::DiskFormat::Qcow2;
            fields.disks[0].backing = vec![plasmavmc_types::BackingImage { location, format }];
        }
    };
    let volume = |name: &str| DiskLocation::Volume {
        pool: pool(name),
        volume: ShortName::new("base").unwrap(),
    };
    check(&cluster(clone_of(volume("shared"))), 1, 3, "leased");
    let local = "the base image of its disk data";
    check(&cluster(clone_of(volume("local"))), 1, 3, local);
    // Also if the other host has a file at the same path: it may be another image.
    let has = |path: &'static str| {
        move |fields: &mut plasmavmc_types::HeartbeatFields| {
            fields.facts.shared_pools = vec![pool("shared")];
            fields.facts.files = vec![path.into()];
        }
    };
    check(
        &cluster(clone_of(file("/base"))).with_host(2, has("/base")),
        1,
        3,
        local,
    );

    let with_iso = |fields: &mut VmSpecFields| {
        on_pool(fields, "shared");
        let (name, image) = (ShortName::new("cd").unwrap(), Some(file("/a.iso")));
        fields.cdroms = vec![plasmavmc_types::Cdrom { name, image, iso: None }];
    };
    check(&cluster(with_iso), 1, 3, "the image in its CD-ROM cd (/a.iso)");
    check(&cluster(with_iso).with_host(2, has("/a.iso")), 1, 3, "leased");
    // One host has its disk, and another one its image.
    check(
        &cluster(with_iso).with_host(3, |fields| fields.facts.files = vec!["/a.iso".into()]),
        1,
        3,
        "all of its",
    );

    let boots = |fields: &mut VmSpecFields| {
        fields.direct_boot = Some(plasmavmc_types::DirectBoot {
            kernel: "/boot/kernel".into(),
            initrd: None,
            cmdline: String::new(),
        });
    };
    check(&cluster(boots), 1, 3, "its kernel (/boot/kernel)");
    check(&cluster(boots).with_host(2, has("/boot/kernel")), 1, 3, "leased");
}

#[test]
fn what_cannot_be_promised_is_refused_with_the_remedy() {
    let refused = |edit: fn(&mut VmSpecFields), voters: usize| {
        let cluster = cluster(|fields| {
            edit(fields);
            fields.ha = HaPolicy::On;
        });
        let record = &cluster.view.vms[&vm_id(1)].record.as_ref().unwrap().value;
        check_requirements(&cluster.view, record.spec(), voters)
    };
    assert_eq!(refused(|_| (), 3), None);
    assert_eq!(refused(|fields| on_pool(fields, "shared"), 3), None);
    assert_eq!(refused(|fields| on_bridge(fields, "br0"), 3), None);
    assert!(
        refused(|fields| on_bridge(fields, "br1"), 3)
            .unwrap()
            .contains("have bridge br1")
    );
    assert!(refused(|_| (), 1).unwrap().contains("add hosts or a witness"));
    assert!(
        refused(|fields| on_pool(fields, "local"), 3)
            .unwrap()
            .contains("use a shared pool")
    );
    let bound = |fields: &mut VmSpecFields| fields.affinity.hosts = vec![plasmavmc_types::HostName::new("h1").unwrap()];
    assert!(refused(bound, 3).unwrap().contains("add another host"));
}

use plasmavmc_types::{
    BridgeName, Disk, DiskLocation, HeartbeatFields, HostMode, HostName, InterfaceName, MacAddress, NetworkKind, Nic,
    NicNetwork, ObservedState, PoolName, ShortName, VlanId, VmSpecFields,
};
use proptest::prelude::*;

use super::*;
use crate::samples::{Cluster, host_id, vm_id};
use crate::stored::PlacementMode;

/// Checks VM 1 against all hosts, and looks at the result.
fn asked<T>(cluster: &Cluster, look: impl FnOnce(&PlacementQuery<'_>) -> T) -> T {
    let (roll, loads) = (
        Scheduler::new(&cluster.view, &cluster.heard),
        ClusterLoad::new(&cluster.view),
    );
    look(&roll.placement_query(&loads, vm_id(1)).unwrap())
}

/// Checks on which host VM 1 is placed, by number; 0: on none.
fn check(cluster: &Cluster, expected: u32) {
    let verdicts = evaluate_hosts(&cluster.view, &cluster.heard, vm_id(1));
    let expected = (expected != 0).then(|| host_id(expected));
    assert_eq!(
        asked(cluster, |asked| asked.choose_host().map(|chosen| chosen.host)),
        expected,
        "{verdicts:#?}"
    );
    assert_eq!(verdicts.iter().any(HostFit::fits), expected.is_some(), "{verdicts:#?}");
}

/// Host 1 refuses VM 1 with these words.
fn refused(cluster: &Cluster, words: &str) {
    let verdicts = evaluate_hosts(&cluster.view, &cluster.heard, vm_id(1));
    let first = verdicts.iter().find(|verdict| verdict.host == host_id(1)).unwrap();
    assert!(first.reasons.iter().any(|reason| reason.contains(words)), "{first:#?}");
    let sentence = asked(cluster, |asked| asked.unschedulable_reason());
    assert!(sentence.contains(words), "{sentence}");
}

fn two() -> Cluster {
    Cluster::with_hosts(2)
}

fn label(text: &str) -> ShortName {
    ShortName::new(text).unwrap()
}

fn volume(pool: &str) -> impl FnOnce(&mut VmSpecFields) {
    let pool = PoolName::new(pool).unwrap();
    move |fields| {
        let volume = label("root");
        let location = DiskLocation::Volume { pool, volume };
        fields.disks = vec![Disk::new(label("root"), location, 1024)];
    }
}

#[test]
fn the_first_of_equal_hosts_is_taken() {
    check(&two().with_vm(1), 1);
}

#[test]
fn vms_are_spread_or_packed() {
    let mut cluster = two().with_vm(1).with_vm(2).with_placement(2, 1);
    check(&cluster, 2);
    cluster
        .view
        .edit_settings(|config| config.placement = PlacementMode::Pack);
    check(&cluster, 1);
}

#[test]
fn a_host_that_is_not_there_or_is_emptied_gets_nothing() {
    let cluster = Cluster::with_hosts(1).with_vm(1);
    refused(&cluster.clone().with_silent_host(1, 12_000), "last seen 12 s ago");
    refused(&cluster.clone().with_host_mode(1, HostMode::Draining), "draining");
    refused(
        &cluster.clone().with_host_mode(1, HostMode::Maintenance),
        "in maintenance",
    );
    let mut removed = cluster.clone();
    removed.view.hosts.get_mut(&host_id(1)).unwrap().record = None;
    refused(&removed, "removed from the cluster");
    let mut fenced = cluster.clone();
    let session = &mut fenced.view.hosts.get_mut(&host_id(1)).unwrap().session;
    session.as_mut().unwrap().value = session.as_ref().unwrap().value.fenced();
    refused(&fenced, "offline (fenced)");
    let mut unheard = cluster;
    unheard.heard.age_ms.clear();
    refused(&unheard, "no heartbeat received");
}

#[test]
fn a_host_that_may_be_gone_is_taken_only_where_nothing_else_fits() {
    check(&two().with_vm(1).with_silent_host(1, 2_000), 1);
    check(&two().with_vm(1).with_silent_host(1, 2_001), 2);
    check(
        &two().with_vm(1).with_silent_host(1, 2_001).with_silent_host(2, 2_001),
        1,
    );
    // Its last heartbeat is less than a second old, but came before this leader was elected.
    check(&two().with_vm(1).with_silent_host(1, 900).with_leader_tenure(899), 2);
    check(&two().with_vm(1).with_silent_host(1, 900).with_leader_tenure(900), 1);
}

#[test]
fn what_a_vm_needs_for_its_next_start_is_looked_for_on_its_own_host() {
    let check = |pool: &str, expected: &[&str]| {
        let has_pool = |fields: &mut HeartbeatFields| fields.facts.pools = vec![PoolName::new("default").unwrap()];
        let cluster = Cluster::with_hosts(1).with_host(2, has_pool);
        let cluster = cluster.with_custom_vm(1, volume(pool)).with_placement(1, 2);
        assert_eq!(missing_host_resources(&cluster.view, vm_id(1)), expected);
    };
    check("default", &[]);
    check("nas", &["has no pool nas"]);
}

#[test]
fn a_witness_gets_no_vms() {
    let cluster = Cluster::default().with_witness(1).with_vm(1);
    refused(&cluster, "witness: votes, but runs no VMs");
    check(&cluster.with_host(2, |_| ()), 2);
}

#[test]
fn memory_and_processors_are_counted_by_what_was_placed() {
    let big = |fields: &mut VmSpecFields| fields.memory_mb = 7169;
    let cluster = Cluster::with_hosts(1)
        .with_custom_vm(1, big)
        .with_vm(2)
        .with_placement(2, 1);
    refused(&cluster, "needs 7169 MiB, 7168 of 8192 free");
    check(&cluster.clone().with_power_off(2), 1);
    // VM 2 is wanted off, but its host has not reported that it is.
    let still_runs = cluster.with_power_off(2).with_vm_state(2, ObservedState::Running);
    check(&still_runs, 0);
    check(&still_runs.with_vm_state(2, ObservedState::Stopped), 1);

    let wide = Cluster::with_hosts(1).with_custom_vm(1, |fields| fields.vcpus = 33);
    refused(&wide, "needs 33 vCPUs, 32 of 32 free");
}

#[test]
fn pools_and_bridges_have_to_be_there() {
    let cluster = two().with_custom_vm(1, volume("nfs"));
    refused(&cluster, "has no pool nfs");
    let nfs = PoolName::new("nfs").unwrap();
    check(&cluster.with_host(2, |heartbeat| heartbeat.facts.pools = vec![nfs]), 2);

    let bridge = || BridgeName::new("br0").unwrap();
    let plugged = |network| {
        let mac: MacAddress = "52:54:00:00:00:01".parse().unwrap();
        two().with_custom_vm(1, |fields| fields.nics = vec![Nic::new(label("lan"), mac, network)])
    };
    let cluster = plugged(NicNetwork::Bridge(bridge()));
    refused(&cluster, "has no bridge br0");
    check(
        &cluster.with_host(2, |heartbeat| heartbeat.facts.bridges = vec![bridge()]),
        2,
    );
    let cluster = plugged(NicNetwork::Named(label("blue")));
    refused(&cluster, "has no network blue");
    check(&cluster.clone().with_private_network("blue", "10.90.1.0/24"), 1);
    check(
        &cluster
            .with_network("blue", "br0")
            .with_host(2, |heartbeat| heartbeat.facts.bridges = vec![bridge()]),
        2,
    );
}

#[test]
fn a_network_card_replaces_the_bridge_only_where_the_network_allows_it() {
    let nic = Nic::new(
        label("lan"),
        MacAddress::new([2; 6]).unwrap(),
        NicNetwork::Named(label("lan")),
    );
    let uplink = Some(InterfaceName::new("eth0").unwrap());
    let mut cluster = two()
        .with_host(2, |heartbeat| heartbeat.facts.uplink = uplink)
        .with_network("lan", "br0")
        .with_custom_vm(1, |fields| fields.nics = vec![nic]);
    // A VLAN may always use the card.
    let vlan = Some(VlanId::new(30).unwrap());
    for (direct, vlan, expected) in [(false, None, 0), (true, None, 2), (false, vlan, 2)] {
        let network = cluster.view.networks.get_mut(&label("lan")).unwrap();
        if let NetworkKind::Lan(lan) = &mut network.value.kind {
            (lan.direct, lan.vlan) = (direct, vlan);
        }
        check(&cluster, expected);
    }
}

#[test]
fn affinity_is_kept_from_both_sides() {
    let bound = |fields: &mut VmSpecFields| fields.affinity.hosts = vec![HostName::new("h2").unwrap()];
    refused(&two().with_custom_vm(1, bound), "pinned to h2");

    let apart = |fields: &mut VmSpecFields| fields.affinity.apart_from = vec![vm_id(2)];
    refused(
        &two().with_custom_vm(1, apart).with_vm(2).with_placement(2, 1),
        "anti-affinity rule",
    );
    let other_says = |fields: &mut VmSpecFields| fields.affinity.apart_from = vec![vm_id(1)];
    refused(
        &two().with_vm(1).with_custom_vm(2, other_says).with_placement(2, 1),
        "anti-affinity rule with VM vm2",
    );

    let together = |fields: &mut VmSpecFields| fields.affinity.together_with = vec![vm_id(2)];
    let cluster = two().with_custom_vm(1, together).with_vm(2);
    refused(
        &cluster.clone().with_placement(2, 2),
        "affinity rule with VM vm2, which is on h2",
    );
    check(&cluster.clone().with_placement(2, 2), 2);
    check(&cluster, 1);
}

#[test]
fn a_rule_binds_to_what_runs_or_is_wanted_on_and_not_to_a_host_that_is_lost() {
    let together = |fields: &mut VmSpecFields| fields.affinity.together_with = vec![vm_id(2)];
    let partner = |cluster: Cluster| cluster.with_custom_vm(1, together).with_vm(2).with_placement(2, 2);
    check(&partner(two()), 2);
    check(&partner(two()).with_power_off(2), 1);
    check(
        &partner(two())
            .with_power_off(2)
            .with_vm_state(2, ObservedState::Running),
        2,
    );
    let mut fenced = partner(two()).with_vm_state(2, ObservedState::Running);
    let session = &mut fenced.view.hosts.get_mut(&host_id(2)).unwrap().session;
    session.as_mut().unwrap().value = session.as_ref().unwrap().value.fenced();
    check(&fenced, 1);

    let apart = |fields: &mut VmSpecFields| fields.affinity.apart_from = vec![vm_id(2)];
    let apart = two()
        .with_custom_vm(1, apart)
        .with_vm(2)
        .with_placement(2, 1)
        .with_power_off(2);
    // VM 2 may be started there again, so another host is preferred, but that host is not excluded.
    check(&apart, 2);
    check(&apart.with_host_mode(2, HostMode::Draining), 1);
}

#[test]
fn a_group_goes_where_all_of_it_fits() {
    let of = |memory_mb: u64, with: &'static [u32]| {
        move |fields: &mut VmSpecFields| {
            fields.memory_mb = memory_mb;
            fields.affinity.together_with = with.iter().map(|vm| vm_id(*vm)).collect();
        }
    };
    // The first host has the most room, but not enough.
    let hosts = || {
        let smaller = |heartbeat: &mut plasmavmc_types::HeartbeatFields| heartbeat.capacity.memory_mb = 5000;
        Cluster::default()
            .with_host(1, smaller)
            .with_host(2, |_| ())
            .with_custom_vm(9, of(3000, &[]))
            .with_placement(9, 2)
    };
    check(&hosts().with_custom_vm(1, of(1000, &[])), 1);
    let group = |cluster: Cluster| {
        cluster
            .with_custom_vm(2, of(3900, &[1]))
            .with_custom_vm(3, of(200, &[2]))
    };
    check(&group(hosts().with_custom_vm(1, of(1000, &[]))), 2);
    // If the whole group fits nowhere, each VM goes where it can.
    check(&group(hosts().with_custom_vm(1, of(5100, &[]))), 2);
    check(&group(hosts().with_custom_vm(1, of(1000, &[]))).with_power_off(2), 1);
}

#[test]
fn preferences_order_the_hosts_that_fit_and_bind_nobody() {
    let rather = |edit: fn(&mut plasmavmc_types::Affinity)| {
        let cluster = Cluster::with_hosts(3)
            .with_vm(2)
            .with_placement(2, 1)
            .with_vm(3)
            .with_placement(3, 2);
        cluster.with_custom_vm(1, move |fields| edit(&mut fields.affinity))
    };
    let on_h2 = rather(|affinity| affinity.prefer_hosts = vec![HostName::new("h2").unwrap()]);
    check(&rather(|_| ()), 3);
    check(&on_h2, 2);
    check(&on_h2.clone().with_host_mode(2, HostMode::Draining), 3);
    // A host that is surely alive is better than a preferred one.
    check(&on_h2.with_silent_host(2, 2_001), 3);
    check(&rather(|affinity| affinity.prefer_together_with = vec![vm_id(2)]), 1);
    let apart = |affinity: &mut plasmavmc_types::Affinity| affinity.prefer_apart_from = vec![vm_id(2), vm_id(3)];
    check(&rather(apart).with_host_mode(3, HostMode::Draining), 1);
    // The host that meets more preferences.
    let both = rather(|affinity| {
        affinity.prefer_hosts = vec![HostName::new("h1").unwrap()];
        affinity.prefer_together_with = vec![vm_id(3)];
        affinity.prefer_apart_from = vec![vm_id(2)];
    });
    check(&both, 2);
}

#[test]
fn a_vm_whose_data_lie_on_one_host_stays_there() {
    let file = |fields: &mut VmSpecFields| {
        let location = DiskLocation::File {
            path: "/d/root.qcow2".into(),
        };
        fields.disks = vec![Disk::new(label("root"), location, 1024)];
    };
    let stopped = |cluster: Cluster| cluster.with_placement(1, 2).with_vm_state(1, ObservedState::Stopped);
    refused(
        &stopped(two().with_custom_vm(1, file)),
        "cannot access the VM's storage on h2: its disk root",
    );

    let nfs = PoolName::new("nfs").unwrap();
    let with_pool = |shared: bool| {
        (1..=2).fold(Cluster::default(), |cluster, number| {
            cluster.with_host(number, |heartbeat| {
                heartbeat.facts.pools = vec![nfs.clone()];
                heartbeat.facts.shared_pools = if shared { vec![nfs.clone()] } else { Vec::new() };
            })
        })
    };
    refused(
        &stopped(with_pool(false).with_custom_vm(1, volume("nfs"))),
        "cannot access",
    );
    check(&stopped(with_pool(true).with_custom_vm(1, volume("nfs"))), 1);
    // Never claimed, so it has no data on any host.
    check(
        &with_pool(false).with_custom_vm(1, volume("nfs")).with_placement(1, 2),
        1,
    );
}

#[test]
fn a_vm_goes_from_kvm_to_emulation_only_if_it_names_the_host() {
    let hosts = || {
        let with = |name: &'static str| {
            move |heartbeat: &mut plasmavmc_types::HeartbeatFields| name.clone_into(&mut heartbeat.facts.accelerator)
        };
        Cluster::default()
            .with_host(1, with("tcg: too slow"))
            .with_host(2, with("kvm: it ran"))
    };
    refused(
        &hosts().with_vm(1).with_placement(1, 2).with_silent_host(2, 60_000),
        "has no hardware virtualization",
    );
    let prefers = |fields: &mut VmSpecFields| fields.affinity.prefer_hosts = vec!["h1".parse().unwrap()];
    check(
        &hosts()
            .with_custom_vm(1, prefers)
            .with_placement(1, 2)
            .with_silent_host(2, 60_000),
        1,
    );
}

#[test]
fn without_hosts_that_is_what_is_said() {
    let cluster = Cluster::default().with_vm(1);
    assert_eq!(
        asked(&cluster, |asked| asked.unschedulable_reason()),
        "no host has joined the cluster yet"
    );
}

#[test]
fn of_many_hosts_only_some_are_named() {
    let big = |fields: &mut VmSpecFields| fields.memory_mb = 8193;
    let sentence = asked(&Cluster::with_hosts(16).with_custom_vm(1, big), |asked| {
        asked.unschedulable_reason()
    });
    assert!(
        sentence.ends_with("h9: needs 8193 MiB, 8192 of 8192 free"),
        "{sentence}"
    );
    let sentence = asked(&Cluster::with_hosts(20).with_custom_vm(1, big), |asked| {
        asked.unschedulable_reason()
    });
    assert!(sentence.ends_with("; and 4 more"), "{sentence}");
}

proptest! {
    #[test]
    fn a_host_is_never_filled_beyond_what_it_has(
        sizes in prop::collection::vec((1u32..12, 64u64..6000), 1..24), pack: bool,
    ) {
        let mut cluster = Cluster::with_hosts(3);
        if pack {
            cluster.view.edit_settings(|config| config.placement = PlacementMode::Pack);
        }
        for (number, (vcpus, memory_mb)) in (1..).zip(&sizes) {
            cluster = cluster.with_custom_vm(number, |fields| {
                (fields.vcpus, fields.memory_mb) = (*vcpus, *memory_mb);
            });
        }
        let (roll, mut loads) = (Scheduler::new(&cluster.view, &cluster.heard), ClusterLoad::new(&cluster.view));
        let mut used = std::collections::BTreeMap::<HostId, (u64, u64)>::new();
        for vm in cluster.view.vms.values() {
            let record = &vm.record.as_ref().unwrap().value;
            let chosen = roll.placement_query(&loads, record.id()).unwrap().choose_host().map(|chosen| chosen.host);
            if let Some(chosen) = chosen {
                loads.place_vm(record, chosen);
                let used = used.entry(chosen).or_default();
                used.0 += u64::from(record.spec().vcpus);
                used.1 += record.spec().memory_mb;
            }
        }
        for (vcpus, memory_mb) in used.into_values() {
            prop_assert!(vcpus <= 32 && memory_mb <= 8192, "{vcpus} {memory_mb}");
        }
    }
}

#[test]
fn a_vm_avoids_a_host_whose_qemu_lacks_its_machine_type() {
    let cluster = Cluster::default()
        .with_host(1, |it| it.facts.machine_versions = Some((2, 4)..=(7, 2)))
        .with_host(2, |it| it.facts.machine_versions = Some((2, 4)..=(10, 0)))
        .with_custom_vm(1, |it| it.machine = "pc-q35-10.0".parse().unwrap());
    check(&cluster, 2);
    refused(&cluster.with_silent_host(2, 60_000), "set machine to pc-q35-7.2");
}

#[test]
fn a_replica_reserves_memory_for_its_failover() {
    let capacity_mb = two().view.hosts[&host_id(1)]
        .heartbeat
        .as_ref()
        .unwrap()
        .value
        .capacity
        .memory_mb;
    let sized = |percent| {
        move |fields: &mut VmSpecFields| {
            volume("default")(fields);
            fields.memory_mb = capacity_mb / 100 * percent;
            fields.replicas = 2;
        }
    };
    let cluster = (1..=3)
        .fold(Cluster::default(), |cluster, host| {
            cluster.with_host(host, |it| it.facts.pools = vec![PoolName::new("default").unwrap()])
        })
        .with_custom_vm(1, sized(60))
        .with_custom_vm(2, sized(60))
        .with_placement(2, 3);
    let with_replica = |cluster: &Cluster| {
        let mut loads = ClusterLoad::new(&cluster.view);
        loads.place_disks(cluster.view.vm_record(vm_id(2)).unwrap(), host_id(1));
        let scheduler = Scheduler::new(&cluster.view, &cluster.heard);
        let query = scheduler.placement_query(&loads, vm_id(1)).unwrap();
        (
            query.evaluate_hosts().next().unwrap().reasons.concat(),
            query.replica_candidates()[0],
        )
    };
    assert!(with_replica(&cluster).0.contains("reserved for the failover"));
    assert_eq!(with_replica(&cluster.clone().with_power_off(2)).0, "");
    // Two VMs of one host fail over together, so host 1 has no room for a second replica.
    assert_eq!(with_replica(&cluster.clone().with_placement(1, 3)).1, host_id(2));
    assert_eq!(with_replica(&cluster.with_placement(1, 2)).1, host_id(1));
}

#[test]
fn vms_that_are_kept_apart_prefer_different_zones() {
    let apart = |fields: &mut VmSpecFields| fields.affinity.apart_from = vec![vm_id(2)];
    let cluster = Cluster::with_hosts(3)
        .with_custom_vm(1, apart)
        .with_vm(2)
        .with_placement(2, 1);
    check(&cluster.clone().with_zones("aab"), 3);
    check(&cluster.with_zones("aaa"), 2);
}

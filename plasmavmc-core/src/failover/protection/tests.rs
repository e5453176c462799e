use plasmavmc_types::{HostName, ObservedState, VmSpecFields};

use super::*;
use crate::samples::{Cluster, host_id, qemu_process, vm_id};

fn running(cluster: Cluster, vm: u32, leased: bool) -> Cluster {
    cluster.with_vm_status(vm, |fields| {
        fields.leased = leased;
        fields.state = ObservedState::Running;
        fields.process = Some(qemu_process());
    })
}

fn of_memory(memory_mb: u64) -> impl FnOnce(&mut VmSpecFields) {
    move |fields| fields.memory_mb = memory_mb
}

#[test]
fn what_is_not_leased_is_told_with_the_reason() {
    let check = |cluster: &Cluster, voters, expected: Option<&str>| {
        let told = unprotected_vms(&cluster.view, voters);
        assert_eq!(told.len(), usize::from(expected.is_some()), "{told:?}");
        assert_eq!(
            unprotected_reason(&cluster.view, vm_id(1), voters).is_some(),
            expected.is_some()
        );
        if let (Some(told), Some(words)) = (told.first(), expected) {
            assert_eq!((told.vm, told.host), (vm_id(1), host_id(1)));
            assert!(told.reason.contains(words), "{told:?}");
        }
    };
    let placed = Cluster::with_hosts(2).with_vm(1).with_placement(1, 1);
    check(&placed, 3, None);
    check(&running(placed.clone(), 1, true), 3, None);
    let alone = running(placed.clone(), 1, false);
    check(&alone, 2, Some("HA requires 3 voters, but the cluster has 2"));
    check(&alone, 3, Some("is about to activate HA"));
    check(&alone.clone().with_vm_state(1, ObservedState::Stopped), 2, None);
    let one_host = running(Cluster::with_hosts(1).with_vm(1).with_placement(1, 1), 1, false);
    check(&one_host, 3, None);
    let bound = |fields: &mut VmSpecFields| fields.affinity.hosts = vec![HostName::new("h1").unwrap()];
    let bound = running(
        Cluster::with_hosts(2).with_custom_vm(1, bound).with_placement(1, 1),
        1,
        false,
    );
    check(&bound, 3, Some("no other host is eligible to run the VM"));
}

#[test]
fn what_is_meant_to_stay_is_no_news() {
    let off = |fields: &mut VmSpecFields| fields.ha = HaPolicy::Off;
    let cluster = running(
        Cluster::with_hosts(2).with_custom_vm(1, off).with_placement(1, 1),
        1,
        false,
    );
    assert_eq!(unprotected_vms(&cluster.view, 3), []);
    let why = unprotected_reason(&cluster.view, vm_id(1), 3);
    assert_eq!(why.as_deref(), Some("HA is turned off for this VM"));
}

#[test]
fn what_would_fit_nowhere_after_a_loss_is_told_for_each_host() {
    let check = |cluster: &Cluster, expected: &[(u32, &[u32])]| {
        let losses = capacity_shortfalls(&cluster.view, &cluster.heard);
        let found: Vec<(HostId, Vec<VmId>)> = losses
            .into_iter()
            .map(|loss| (loss.host, loss.unplaceable.into_keys().collect()))
            .collect();
        let expected: Vec<(HostId, Vec<VmId>)> = expected
            .iter()
            .map(|(host, vms)| (host_id(*host), vms.iter().map(|vm| vm_id(*vm)).collect()))
            .collect();
        assert_eq!(found, expected);
    };
    // Hosts have 8192 MiB.
    let two = Cluster::with_hosts(2)
        .with_custom_vm(1, of_memory(5000))
        .with_placement(1, 1)
        .with_custom_vm(2, of_memory(3000))
        .with_placement(2, 1)
        .with_custom_vm(3, of_memory(3000))
        .with_placement(3, 2);
    let leased = (1..=3).fold(two, |cluster, vm| running(cluster, vm, true));
    // The first in boot order takes the room.
    check(&leased, &[(1, &[2]), (2, &[3])]);
    check(&leased.clone().with_host(3, |_| ()), &[]);
    // A VM that is not leased stays where it is, and uses its room.
    let stays = running(leased, 1, false);
    check(&stays, &[(2, &[3])]);
    check(&stays.with_custom_vm(3, of_memory(100)), &[]);
}

#[test]
fn the_loss_of_each_of_a_hundred_hosts_is_simulated_on_its_own() {
    // The last host has the least memory in VMs. All room that is left is there, and suffices for one other host.
    let hosts = (1..=100).fold(Cluster::default(), |cluster, host| {
        cluster.with_host(host, |fields| {
            fields.capacity.memory_mb = if host == 100 { 15_000 } else { 10_000 }
        })
    });
    let cluster = (1..=1000_u32).fold(hosts, |cluster, vm| {
        let host = vm.div_ceil(10);
        let cluster = cluster.with_custom_vm(vm, of_memory(if host == 100 { 500 } else { 1000 }));
        running(cluster.with_placement(vm, host), vm, true)
    });
    let losses = capacity_shortfalls(&cluster.view, &cluster.heard);
    let found = Vec::from_iter(losses.iter().map(|loss| (loss.host, loss.unplaceable.len())));
    assert_eq!(found, [(host_id(100), 10)]);
}

#[test]
fn of_a_lease_is_left_what_was_not_silent() {
    let left = |cluster: &Cluster| lease_left_ms(&cluster.view, &cluster.heard, host_id(1));
    assert_eq!(left(&Cluster::with_hosts(2).with_silent_host(1, 600)), 3400);
    assert_eq!(left(&Cluster::with_hosts(2).with_silent_host(1, 4001)), 0);
    let mut unheard = Cluster::with_hosts(2);
    unheard.heard.age_ms.clear();
    assert_eq!(left(&unheard), 0);
}

#[test]
fn a_host_may_fail_if_a_majority_remains_and_every_vm_would_start_elsewhere() {
    let voters = |online: usize, all: usize| {
        (0..all)
            .map(|index| Voter {
                name: format!("h{index}"),
                is_online: index < online,
            })
            .collect::<Vec<_>>()
    };
    let unprotected = [UnprotectedVm {
        vm: vm_id(1),
        host: host_id(1),
        reason: String::new(),
    }];
    let losses = [CapacityShortfall {
        host: host_id(1),
        unplaceable: [(vm_id(2), NoTarget::default())].into(),
    }];
    assert_eq!(
        fault_tolerance(&voters(2, 2), &unprotected, &losses),
        FaultTolerance::TooFewVoters
    );
    assert_eq!(
        fault_tolerance(&voters(3, 4), &[], &[]),
        FaultTolerance::VotersOffline(vec!["h3".to_owned()])
    );
    assert_eq!(fault_tolerance(&voters(4, 5), &[], &[]), FaultTolerance::Tolerant);
    assert_eq!(
        fault_tolerance(&voters(3, 3), &unprotected, &losses),
        FaultTolerance::UnprotectedVms(vec![vm_id(1)])
    );
    assert_eq!(
        fault_tolerance(&voters(3, 3), &[], &losses),
        FaultTolerance::NoCapacity(losses[0].clone())
    );
}

//! A large cluster in which many hosts fail at once: a few steps are enough, no host gets too much, the load is spread.

use std::collections::BTreeMap;

use super::failover::{fenced, leased, listening};
use super::*;

/// This many hosts with this many VMs each, of which the first few were fenced.
fn cluster(hosts: u32, vms_each: u32, failed: u32) -> Cluster {
    let mut cluster = Cluster::with_hosts(hosts);
    let small = |fields: &mut VmSpecFields| fields.memory_mb = 128;
    for number in 0..hosts * vms_each {
        let vm = number + 1;
        cluster = leased(
            cluster.with_custom_vm(vm, small).with_placement(vm, number % hosts + 1),
            vm,
        );
    }
    let cluster = (1..=failed).fold(cluster, fenced);
    listening(cluster)
}

/// Carries out plans until nothing is left to do. Returns the number of steps and the final cluster.
fn settle(mut cluster: Cluster) -> (usize, Cluster) {
    for steps in 0.. {
        let actions = plan(&cluster.view, &cluster.heard, NOW_MS);
        if actions.is_empty() {
            return (steps, cluster);
        }
        cluster = after(&cluster, &actions);
        for vm in actions.iter().filter_map(|action| action.vm) {
            let id = vm.to_string();
            let number = u32::from_str_radix(&id[id.len() - 12..], 16).unwrap();
            cluster = leased(cluster, number);
        }
    }
    unreachable!("it ends")
}

#[test]
fn fifty_of_a_thousand_hosts_fail_and_twenty_thousand_vms_stay_spread() {
    let (hosts, each, failed) = (1000, 20, 50);
    let (steps, end) = settle(cluster(hosts, each, failed));
    assert!(steps <= 20, "{steps} steps for {} VMs", failed * each);
    let mut per_host = BTreeMap::<HostId, u32>::new();
    for vm in end.view.vms.values() {
        *per_host.entry(vm.placement.as_ref().unwrap().value.host).or_default() += 1;
    }
    assert_eq!(per_host.len(), usize::try_from(hosts - failed).unwrap());
    let (least, most) = (per_host.values().min().unwrap(), per_host.values().max().unwrap());
    assert!(*least >= each && *most <= each + 2, "{least} to {most}");
}

/// The number of decisions that the servers keep.
const KEPT: usize = 1000;

#[test]
fn however_many_vms_wait_for_room_a_plan_comes_to_rest() {
    let big = |fields: &mut VmSpecFields| fields.memory_mb = 9000;
    let mut cluster = (1..=1500).fold(Cluster::with_hosts(1), |cluster, number| {
        cluster.with_custom_vm(number, big)
    });
    for steps in 0.. {
        let later = NOW_MS + steps * 1000;
        let actions = plan(&cluster.view, &cluster.heard, later);
        if actions.is_empty() {
            break;
        }
        assert!(steps < 3, "still {} actions after {steps} steps", actions.len());
        cluster = after(&cluster, &actions);
        while cluster.view.decisions.len() > KEPT {
            cluster.view.decisions.pop_first();
        }
    }
    assert_eq!(plan(&cluster.view, &cluster.heard, NOW_MS + 3_600_000), []);
}

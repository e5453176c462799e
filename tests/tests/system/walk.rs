//! Two short walks, whose seeds are fixed. `cargo xtask prove walk` draws new ones.
//!
//! They fail on wrong data, double runs, panics and aborts. Other findings are printed, and fail only `prove`: the timing
//! differs in each run, so they would fail a change that has nothing to do with them.

use plasmavmc_tests::walk::{Options, run};

fn walk(seed: u64, world: &str) {
    let options = Options {
        seed: Some(seed),
        minutes: 1.5,
        vms: 4,
        without_ceph: true,
        without_disk_faults: true,
        only_disk_faults: false,
        without_hesitation: true,
        fail_fast: false,
        coverage: None,
    };
    let report = run(&options).unwrap();
    assert!(report.world.starts_with(world), "{}", report.world);
    let broken_promises = report.lost_writes + report.double_runs + report.wrong_points + report.crashes;
    assert_eq!(broken_promises, 0, "{:#?}", report.findings);
    assert!(report.faults > 0 && report.acked > 0 && report.boots > 0, "{report:?}");
}

#[test]
fn three_hosts_go_through_random_actions_and_faults() {
    walk(1, "three hosts");
}

#[test]
fn two_hosts_and_a_witness_go_through_random_actions_and_faults() {
    walk(10, "two hosts and a witness");
}

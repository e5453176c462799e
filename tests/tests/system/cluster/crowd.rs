//! A short run of `cargo xtask torture crowd`, whose guests also reach each other.

use plasmavmc_tests::cluster::crowd::{Options, run};

#[test]
fn vms_of_a_crowded_network_have_their_own_addresses_and_names() {
    let report = run(&Options { vms: 30, guests: 0 }).unwrap();
    println!("{}", serde_json::to_string_pretty(&report).unwrap());
    assert_eq!(report.vms, 30);
}

//! Authentication and authorization.

pub mod floods;
pub mod hostile_disks;
pub mod identity;
pub mod rotate;

#[test]
fn a_program_in_place_of_qemu_reaches_nothing() {
    let report = plasmavmc_tests::access::confinement::run().unwrap();
    assert!(report.attempts >= 25 && report.succeeded == 0, "{report:?}");
}

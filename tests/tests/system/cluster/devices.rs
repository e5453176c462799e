//! USB devices. `cargo xtask prove devices` has all cases, and PCI devices.

use plasmavmc_tests::devices::{Report, usb};

#[test]
fn a_usb_stick_in_the_witness_follows_its_vm() {
    usb::run(&usb::CASES[..2], &mut Report::default()).unwrap();
}

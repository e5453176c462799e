//! The web page in a real browser. The tests are in `web/tests`.

use plasmavmc_tests::cluster::page::drive;

#[test]
fn every_view_works_in_a_browser_also_when_its_server_dies() {
    drive("tests/page.test.mjs").unwrap();
}

//! The web page in a real browser. The tests are in `web/tests`.

use plasmavmc_tests::page::{drive, drive_at_home};

#[test]
fn every_view_works_in_a_browser_also_when_its_server_dies() {
    drive("tests/page.test.mjs").unwrap();
}

mod slow {
    use super::*;

    #[test]
    fn a_healthy_cluster_looks_as_in_the_readme() {
        drive_at_home("tests/picture.mjs").unwrap();
    }
}

//! A network that fails in one direction: one host receives nothing, or the others receive nothing from it. In both
//! cases, leader or not, its VMs run elsewhere and never twice.

use plasmavmc_tests::failover::leader;
use plasmavmc_tests::lab::hosts::{Lab, LabError};

use super::{freezes_and_loses, on_hosts};

/// Cuts one of three hosts, the leader or another, off from both others in one direction.
fn one_way(is_leader: bool, cut: fn(&Lab, usize) -> Result<(), LabError>) {
    on_hosts(3, |cluster, _| async move {
        let leads = leader(&cluster, 0).await?;
        let island = if is_leader { leads } else { (leads + 1) % 3 };
        let asked = (leads + 2) % 3;
        freezes_and_loses(&cluster, island, asked, || Ok(cut(cluster.lab(), island)?)).await
    });
}

#[test]
fn a_leader_that_hears_nothing_freezes_and_loses_what_was_moved() {
    one_way(true, Lab::block_inbound);
}

mod slow {
    use super::*;

    #[test]
    fn a_host_that_hears_nothing_freezes_and_loses_what_was_moved() {
        one_way(false, Lab::block_inbound);
    }

    #[test]
    fn a_host_that_nobody_hears_freezes_and_loses_what_was_moved() {
        one_way(false, Lab::block_outbound);
    }

    #[test]
    fn a_leader_that_nobody_hears_freezes_and_loses_what_was_moved() {
        one_way(true, Lab::block_outbound);
    }
}

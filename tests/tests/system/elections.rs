//! An election in which every vote takes long to be synced.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use plasmavmc_tests::lab::hosts::Lab;
use plasmavmc_tests::lab::store::{ExpectedCluster, StoreCluster, await_agreement};

/// Longer than a candidate's first timeout, and shorter than the limit for a vote.
const SYNC_MS: u64 = 400;
const ELECTED_TIMEOUT: Duration = Duration::from_secs(30);
/// A candidate that started a new election after every timeout would reach thousands of terms.
const MAX_TERMS: u64 = 3;

async fn elected_on_slow_disks(lab: &Lab) -> Result<()> {
    let slow = ("CHAINFIRE_FAULT_LOG_DELAY_MS".to_owned(), SYNC_MS.to_string());
    let fleet = StoreCluster::bootstrap(lab, 3, vec![slow]).await?;
    for round in 0..3 {
        fleet
            .await_converged(
                ExpectedCluster {
                    voters: 3,
                    same_state: false,
                },
                ELECTED_TIMEOUT,
            )
            .await?;
        let before = fleet.admin_client(0)?.status().await?;
        let ids = before.members.iter().map(|member| (member.id, member.address.clone()));
        let (_, address) = ids
            .into_iter()
            .find(|(id, _)| *id == before.leader_id)
            .context("a leader")?;
        let place = (0..3).find(|host| fleet.address(*host) == address);
        let leader = place.context("the leader is one of the three")?;
        let killed = Instant::now();
        fleet.kill(leader);

        let survivors = (0..3).filter(|index| *index != leader);
        let survivors = survivors
            .map(|index| fleet.admin_client(index))
            .collect::<Result<Vec<_>>>()?;
        let expected = ExpectedCluster {
            voters: 3,
            same_state: false,
        };
        let deadline = killed + ELECTED_TIMEOUT;
        let after = loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let agreed = await_agreement(&survivors, expected, left).await;
            let after = agreed.map_err(anyhow::Error::msg)?.swap_remove(0);
            // At first both still report the dead leader.
            if after.leader_id != before.leader_id {
                break after;
            }
        };
        let (terms, took) = (after.term - before.term, killed.elapsed());
        println!("round {round}: {terms} terms, {took:?}");
        assert!(terms <= MAX_TERMS, "{terms} terms for one election");
        fleet.restart(leader)?;
    }
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn a_leader_is_elected_though_each_vote_takes_long_to_be_kept() {
        let lab = Lab::with_hosts(3).unwrap();
        lab.run_with(|| elected_on_slow_disks(&lab)).unwrap();
    }
}

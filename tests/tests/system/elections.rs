//! What an election costs, also if every vote takes long to be synced.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chainfire::kv::{Key, Value};
use plasmavmc_tests::lab::cluster::until;
use plasmavmc_tests::lab::hosts::Lab;
use plasmavmc_tests::lab::store::{ExpectedCluster, MemberClient, StoreCluster, await_agreement};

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

/// While every quorum needs a slow disk, an election would stop the writes and make none of them faster.
async fn slow_leader_gives_way_to_a_fast_quorum(lab: &Lab) -> Result<()> {
    // Such a sync counts as slow, but not as one that hangs.
    let slow = ("CHAINFIRE_FAULT_LOG_DELAY_MS".to_owned(), "1100".to_owned());
    let mut fleet = StoreCluster::bootstrap(lab, 3, vec![slow]).await?;
    fleet.set_env(Vec::new());
    let leader = fleet.leader().await.context("a leader")?;
    let client = fleet.admin_client(leader)?;
    let (key, value) = (Key::from("/key"), Value::from(vec![7]));
    let put = async || client.put(&key, &value).await.map_err(|error| format!("{error:?}"));
    let speed_up = |host| {
        fleet.kill(host);
        fleet.restart(host)
    };

    speed_up((leader + 1) % 3)?;
    for _ in 0..10 {
        until("a write", ELECTED_TIMEOUT, &put).await?;
        ensure!(fleet.leader().await == Some(leader), "it gave way to one fast member");
    }

    speed_up((leader + 2) % 3)?;
    let has_given_way = async || match fleet.leader().await {
        Some(other) if other != leader => Ok(()),
        _ => Err(format!("it still leads, and a write says {:?}", put().await)),
    };
    until("a fast leader", ELECTED_TIMEOUT, has_given_way).await
}

/// What the network cards of a member's host have received.
fn received_bytes(fleet: &StoreCluster<'_>, host: usize) -> Result<usize> {
    let table = std::fs::read_to_string(format!("/proc/{}/net/dev", fleet.process(host)?.pid()))?;
    let first_number = |line: &str| line.split_once(':')?.1.split_whitespace().next()?.parse::<usize>().ok();
    Ok(table.lines().filter_map(first_number).sum())
}

#[test]
fn a_new_leader_does_not_send_the_entries_that_a_member_has() {
    const ENTRY_BYTES: usize = 4096;
    let lab = Lab::with_hosts(3).unwrap();
    let outcome = lab.run_with(async || {
        let fleet = StoreCluster::bootstrap(&lab, 3, Vec::new()).await?;
        let (key, value) = (Key::from("/key"), Value::from(vec![7; ENTRY_BYTES]));
        let put = async |client: &MemberClient| {
            let put = async || client.put(&key, &value).await.map_err(|error| format!("{error:?}"));
            until("a write", ELECTED_TIMEOUT, put).await
        };
        let client = fleet.admin_client(0)?;
        for _ in 0..1000 {
            put(&client).await?;
        }
        let expected = ExpectedCluster {
            voters: 3,
            same_state: true,
        };
        fleet.await_converged(expected, ELECTED_TIMEOUT).await?;
        let leader = fleet.leader().await.context("a leader")?;
        let survivors = [(leader + 1) % 3, (leader + 2) % 3];
        let received =
            || Ok::<_, anyhow::Error>(received_bytes(&fleet, survivors[0])? + received_bytes(&fleet, survivors[1])?);
        let before = received()?;
        fleet.kill(leader);
        put(&fleet.admin_client(survivors[0])?).await?;
        let entries = (received()? - before) / ENTRY_BYTES;
        println!("the election cost as much as {entries} entries");
        // Each step of the search for the end of the log had 64.
        ensure!(entries < 128, "the survivors received as much as {entries} entries");
        anyhow::Ok(())
    });
    outcome.unwrap();
}

mod slow {
    use super::*;

    #[test]
    fn a_leader_is_elected_though_each_vote_takes_long_to_be_kept() {
        let lab = Lab::with_hosts(3).unwrap();
        lab.run_with(|| elected_on_slow_disks(&lab)).unwrap();
    }

    #[test]
    fn a_leader_with_a_slow_disk_gives_way_only_if_the_fast_members_are_a_quorum() {
        let lab = Lab::with_hosts(3).unwrap();
        lab.run_with(|| slow_leader_gives_way_to_a_fast_quorum(&lab)).unwrap();
    }
}

//! Clients and members share a port, and the load of the clients must not make a member look dead.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use chainfire::kv::{Key, Value};
use plasmavmc_tests::lab::hosts::Lab;
use plasmavmc_tests::lab::store::{MemberClient, StoreCluster};
use tokio::task::JoinSet;

const MEMBERS: usize = 3;
/// Number of clients of each kind per member.
const CLIENTS: usize = 200;
/// The number of keys in one long page.
const LISTED: u64 = 400;
const LISTED_BYTES: usize = 2_048;
const WRITTEN_BYTES: usize = 16 * 1024;
const LOAD: Duration = Duration::from_secs(8);
const CALL_LIMIT: Duration = Duration::from_secs(30);

/// The repeated call of a client.
#[derive(Debug, Clone, Copy)]
enum Workload {
    List,
    Put,
    Get,
}

impl Workload {
    async fn once(self, client: &MemberClient, number: u64) -> Result<()> {
        let key = |number: u64| Key::from(format!("listed/{:05}", number % LISTED));
        match self {
            Workload::List => drop(client.list(&Key::from("listed/"), 0, false).await?),
            Workload::Get => drop(client.get(&key(number), false).await?),
            Workload::Put => {
                let (key, value) = (format!("written/{}", number % 500), vec![b'x'; WRITTEN_BYTES]);
                client.put(&Key::from(key), &Value::from(value)).await?;
            }
        }
        Ok(())
    }
}

async fn fill(client: &MemberClient) -> Result<()> {
    for first in (0..LISTED).step_by(50) {
        let row = |number| {
            (
                Key::from(format!("listed/{number:05}")),
                Value::from(vec![b'v'; LISTED_BYTES]),
            )
        };
        client
            .put_all(&(first..first + 50).map(row).collect::<Vec<_>>())
            .await?;
    }
    Ok(())
}

async fn under_load(lab: &Lab) -> Result<()> {
    let fleet = StoreCluster::bootstrap(lab, MEMBERS, Vec::new()).await?;
    fill(&fleet.admin_client(0)?).await.context("filling")?;
    let before = fleet.admin_client(0)?.status().await?;

    let done = [Workload::List, Workload::Put, Workload::Get].map(|work| (work, Arc::new(AtomicU64::new(0))));
    let (start, started) = tokio::sync::watch::channel(None);
    let failed = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for member in 0..MEMBERS {
        for (work, done) in &done {
            for _ in 0..CLIENTS {
                let client = fleet.client(member, CALL_LIMIT)?;
                // The client connects with its first call. All connect one after the other, before the load starts.
                client.get(&Key::from("listed/"), true).await.context("connecting")?;
                let (work, done) = (*work, Arc::clone(done));
                let (mut started, failed) = (started.clone(), Arc::clone(&failed));
                clients.spawn(async move {
                    let end = started.wait_for(Option::is_some).await?.context("an end")?;
                    while Instant::now() < end {
                        let number = done.fetch_add(1, Ordering::Relaxed);
                        // An overloaded member must refuse in time.
                        if work.once(&client, number).await.is_err() {
                            failed.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                    anyhow::Ok(())
                });
            }
        }
    }
    start.send_replace(Some(Instant::now() + LOAD));
    while let Some(ended) = clients.join_next().await {
        ended.context("a client")?.context("a call failed")?;
    }

    let calls = done.map(|(work, done)| (work, done.load(Ordering::Relaxed)));
    let failed = failed.load(Ordering::Relaxed);
    println!("{calls:?}, of these {failed} failed");
    let total: u64 = calls.iter().map(|(_, calls)| calls).sum();
    assert!(failed * 2 < total, "most calls must be answered, or there was no load");
    for index in 0..MEMBERS {
        let after = fleet.admin_client(index)?.status().await?;
        assert_eq!(
            (after.term, after.leader_id),
            (before.term, before.leader_id),
            "the leader was given up"
        );
    }
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn a_leader_is_kept_under_all_the_load_that_its_members_can_be_given() {
        chainfire::fd_limit::raise_limit();
        let lab = Lab::with_hosts(3).unwrap();
        lab.run_with(|| under_load(&lab)).unwrap();
    }
}

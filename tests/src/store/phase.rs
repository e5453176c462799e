//! One phase: clients and faults together, then repairs, then the checks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use chainfire::kv::{Key, Revision};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::clients::{CALL_TIMEOUT, Client, SharedWorkload};
use super::faults::{FaultCounts, FaultMix};
use super::nemesis::Nemesis;
use super::watchers::Watcher;
use crate::lab::history::reading::ReadScope;
use crate::lab::history::{History, ReadResult, Verdict, Violation, WatchRun, check_history};
use crate::lab::store::{ExpectedCluster, MemberClient, StoreCluster};

const KEYS: u32 = 8;
const CLIENTS: u32 = 10;
const WATCHERS: usize = 3;
/// How long it may take after the repairs until members agree and clients get answers.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_RECOVERY_ACKS: u64 = 20;

/// The plan of a phase.
#[derive(Debug)]
pub struct Plan {
    pub number: u64,
    pub seed: u64,
    pub mix: FaultMix,
    pub length: Duration,
    pub voters: usize,
}

/// The result of a phase.
#[derive(Debug, Default)]
pub struct Outcome {
    pub verdict: Verdict,
    pub tally: FaultCounts,
    pub unknown: usize,
    pub recovered_in: Duration,
    /// Members that could not replay the whole phase, because their history was compacted.
    pub compacted_replays: usize,
}

type WatcherResult = (Vec<WatchRun>, Result<(), String>);

/// All clients and watchers of a phase.
struct ClientTasks {
    desk: Arc<SharedWorkload>,
    from: Revision,
    clients: JoinSet<(Vec<crate::lab::history::Op>, Vec<ReadResult>)>,
    watchers: JoinSet<WatcherResult>,
    until: watch::Sender<Option<Revision>>,
}

/// Runs a phase.
pub async fn run(fleet: &StoreCluster<'_>, plan: &Plan) -> anyhow::Result<Outcome> {
    let mut crew = spawn_clients(fleet, plan).await?;
    let mut outcome = Outcome::default();
    let mut problems = Vec::new();

    inject_faults(fleet, plan, &mut outcome.tally, &mut problems).await;
    problems.extend(fleet.unexpected_exits().into_iter().map(|(_, words)| words));
    Nemesis::repair_all(fleet)?;

    let mended = Instant::now();
    problems.extend(await_recovery(fleet, plan, &crew.desk).await.err());
    outcome.recovered_in = mended.elapsed();
    crew.desk.stop.cancel();

    let mut history = History {
        from: crew.from,
        ..History::default()
    };
    while let Some(seen) = crew.clients.join_next().await {
        let (ops, readings) = seen.context("a client panicked")?;
        history.ops.extend(ops);
        history.readings.extend(readings);
    }
    outcome.unknown = history.ops.iter().filter(|op| op.is_unknown()).count();
    let diverged = check_convergence(fleet, plan).await;

    match final_read(fleet, &crew.desk).await {
        Ok(last) => {
            let _ = crew.until.send(Some(last.revision));
            history.last = Some(last);
        }
        Err(problem) => {
            problems.push(problem);
            crew.watchers.abort_all();
        }
    }
    let replays = replay_watches(
        fleet,
        &crew.desk,
        crew.from,
        history.last.as_ref().map(|last| last.revision),
    )
    .await?;
    outcome.compacted_replays = replays.iter().filter(|(runs, _)| runs.len() > 1).count();
    let mut watched = replays;
    while let Some(seen) = crew.watchers.join_next().await {
        match seen {
            Err(error) if error.is_cancelled() => {}
            seen => watched.push(seen.context("a watcher panicked")?),
        }
    }
    for (runs, end) in watched {
        history.watches.extend(runs);
        problems.extend(end.err());
    }

    outcome.verdict = tokio::task::spawn_blocking(move || check_history(&history)).await?;
    let late = problems.into_iter().map(|detail| Violation::NotConverged { detail });
    outcome.verdict.violations.extend(late);
    outcome.verdict.violations.extend(diverged);
    Ok(outcome)
}

fn member_clients(fleet: &StoreCluster<'_>) -> anyhow::Result<Vec<MemberClient>> {
    fleet
        .member_hosts()
        .into_iter()
        .map(|host| fleet.client(host, CALL_TIMEOUT))
        .collect()
}

fn seeded_rng(plan: &Plan, stream: u64) -> StdRng {
    StdRng::seed_from_u64(plan.seed ^ (plan.number << 32) ^ stream)
}

async fn spawn_clients(fleet: &StoreCluster<'_>, plan: &Plan) -> anyhow::Result<ClientTasks> {
    let prefix = Key::from(format!("/torture/{}/", plan.number));
    let members = member_clients(fleet)?;
    let desk = Arc::new(SharedWorkload {
        prefix: prefix.clone(),
        keys: KEYS,
        started: Instant::now(),
        stop: CancellationToken::new(),
        acknowledged: AtomicU64::new(0),
        transactions: AtomicU64::new(0),
    });
    let first = final_read(fleet, &desk).await.map_err(anyhow::Error::msg)?;
    anyhow::ensure!(
        first.rows.is_empty(),
        "the keys of phase {} are there already",
        plan.number
    );
    let from = first.revision + 1;

    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let client = Client::new(
            number,
            Arc::clone(&desk),
            member_clients(fleet)?,
            seeded_rng(plan, number.into()),
        );
        clients.spawn(client.run());
    }
    let (until, target) = watch::channel(None);
    let mut watchers = JoinSet::new();
    for number in 0..WATCHERS {
        let mut members = members.clone();
        let count = members.len();
        members.rotate_left(number % count);
        let watcher = Watcher {
            name: format!("watcher {number}"),
            prefix: prefix.clone(),
            from,
            members,
        };
        watchers.spawn(watcher.watch(target.clone()));
    }
    Ok(ClientTasks {
        desk,
        from,
        clients,
        watchers,
        until,
    })
}

async fn inject_faults(fleet: &StoreCluster<'_>, plan: &Plan, tally: &mut FaultCounts, problems: &mut Vec<String>) {
    let nemesis = |stream| Nemesis {
        fleet,
        random: seeded_rng(plan, stream),
        tally: FaultCounts::default(),
    };
    let (mut first, mut second) = (nemesis(1 << 20), nemesis(1 << 21));
    let end = Instant::now() + plan.length;
    let (one, two) = tokio::join!(
        first.inject_until(&plan.mix.in_turn, end),
        second.inject_until(&plan.mix.meanwhile, end)
    );
    for (nemesis, done) in [(first, one), (second, two)] {
        tally.merge(&nemesis.tally);
        problems.extend(done.err().map(|error| format!("{error:#}")));
    }
}

/// Waits until members agree and clients get answers again.
async fn await_recovery(fleet: &StoreCluster<'_>, plan: &Plan, desk: &SharedWorkload) -> Result<(), String> {
    let whole = ExpectedCluster {
        voters: plan.voters,
        same_state: false,
    };
    fleet
        .await_converged(whole, RECOVERY_TIMEOUT)
        .await
        .map_err(|error| format!("{error:#}"))?;
    let before = desk.acknowledged.load(Ordering::Relaxed);
    let end = Instant::now() + RECOVERY_TIMEOUT;
    while desk.acknowledged.load(Ordering::Relaxed) < before + MIN_RECOVERY_ACKS {
        if Instant::now() > end {
            return Err(format!(
                "members are whole, yet clients were not served within {RECOVERY_TIMEOUT:?}"
            ));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Without writes, all members must reach the same state.
async fn check_convergence(fleet: &StoreCluster<'_>, plan: &Plan) -> Option<Violation> {
    let same = ExpectedCluster {
        voters: plan.voters,
        same_state: true,
    };
    let error = fleet.await_converged(same, RECOVERY_TIMEOUT).await.err()?;
    let detail = format!("{error:#}");
    Some(match detail.starts_with("after ") {
        true => Violation::NotConverged { detail },
        false => Violation::Diverged { detail },
    })
}

async fn final_read(fleet: &StoreCluster<'_>, desk: &SharedWorkload) -> Result<ReadResult, String> {
    let members = member_clients(fleet).map_err(|error| error.to_string())?;
    let end = Instant::now() + FINAL_READ_TIMEOUT;
    let mut last = String::new();
    for turn in 0.. {
        let member = &members[turn % members.len()];
        let invoked = desk.now();
        match member.list(&desk.prefix, 0, false).await {
            Ok(listing) => {
                return Ok(ReadResult {
                    reader: format!("the last reading at {}", member.address),
                    invoked,
                    returned: desk.now(),
                    linearizable: true,
                    scope: ReadScope::Prefix(desk.prefix.clone()),
                    revision: listing.revision,
                    rows: listing.rows,
                });
            }
            Err(failure) => last = failure.to_string(),
        }
        if Instant::now() > end {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err(format!("no member could be read within {FINAL_READ_TIMEOUT:?}: {last}"))
}

/// Lets every member replay the phase.
async fn replay_watches(
    fleet: &StoreCluster<'_>,
    desk: &SharedWorkload,
    from: Revision,
    to: Option<Revision>,
) -> anyhow::Result<Vec<WatcherResult>> {
    let Some(to) = to else { return Ok(Vec::new()) };
    let (_sender, until) = watch::channel(Some(to));
    let watchers = member_clients(fleet)?.into_iter().map(|member| Watcher {
        name: format!("the replay of {}", member.address),
        prefix: desk.prefix.clone(),
        from,
        members: vec![member],
    });
    Ok(futures::future::join_all(watchers.map(|watcher| watcher.watch(until.clone()))).await)
}

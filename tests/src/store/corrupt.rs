//! `torture corrupt`: one member of three has a damaged file. It must never answer wrongly. It must end up repaired,
//! re-created from the others under another id, or refusing to start with a reason. No acknowledged write may be lost.
//!
//! Every third case is "thin": the damaged member has one of only two copies of the last writes. It restarts together
//! with the member that lacks them, while the member with the other copy is away. If the damaged member had lost
//! acknowledged writes and still voted, those two would elect a leader without these writes.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Context;
use chainfire::kv::{Key, Value};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use super::damage;
use super::damage::Damage;
use super::writes::AckedWrites;
use crate::lab::history::CasCondition;
use crate::lab::hosts::Lab;
use crate::lab::store::{ExpectedCluster, Listing, StoreCluster, state_divergence};

const MEMBERS: usize = 3;
const KEYS: u64 = 40;
const KEY_PREFIX: &str = "/corrupt/";
/// How long a damaged member may take to recover or to refuse.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the thin pair is watched without the third member.
const PAIR_OBSERVATION_TIME: Duration = Duration::from_millis(2500);
const QUICK_READ_TIMEOUT: Duration = Duration::from_millis(500);
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// The options of the run.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 300)]
    pub cases: u64,
    #[arg(long)]
    pub seed: Option<u64>,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub cases: u64,
    /// Serves again under its own id (also if the damage had no effect).
    pub repaired: u64,
    /// Serves again under a new id.
    pub reseeded: u64,
    /// Exited with a reason; a new member replaced it.
    pub refused: u64,
    pub wrong_answers: u64,
    pub lost_writes: u64,
    /// Neither served nor refused in time, or refused without a reason.
    pub stuck: u64,
    pub thin_cases: u64,
    pub answers_checked: u64,
    pub slowest_healing_s: f64,
    /// Cases by kind of file.
    pub by_file: BTreeMap<String, u64>,
    pub seed: u64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.wrong_answers + self.lost_writes + self.stuck == 0
    }
}

/// What happened to a damaged member.
enum RecoveryOutcome {
    Serves { id: u64 },
    Refused { reason: String },
    Stuck { detail: String },
}

impl fmt::Display for RecoveryOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Serves { id } => write!(f, "serves as member {id}"),
            Self::Refused { reason } => write!(f, "refused: {reason}"),
            Self::Stuck { detail } => write!(f, "STUCK: {detail}"),
        }
    }
}

/// Runs all cases.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let lab = Lab::with_hosts(MEMBERS)?;
    lab.run_with(|| run_cases(&lab, options))
}

async fn run_cases(lab: &Lab, options: &Options) -> anyhow::Result<Report> {
    let seed = options
        .seed
        .unwrap_or_else(|| rand::rng().random_range(0..u64::from(u32::MAX)));
    let mut bench = CorruptionTest {
        fleet: StoreCluster::bootstrap(lab, MEMBERS, Vec::new()).await?,
        random: StdRng::seed_from_u64(seed),
        writes: AckedWrites::default(),
        report: Report {
            seed,
            ..Report::default()
        },
    };
    for case in 0..options.cases {
        let before = (bench.report.wrong_answers, bench.report.lost_writes, bench.report.stuck);
        bench
            .run_case(case)
            .await
            .with_context(|| format!("case {case} of seed {seed}"))?;
        if before != (bench.report.wrong_answers, bench.report.lost_writes, bench.report.stuck) {
            // The next case needs a complete cluster.
            break;
        }
    }
    Ok(bench.report)
}

struct CorruptionTest<'lab> {
    fleet: StoreCluster<'lab>,
    random: StdRng,
    writes: AckedWrites,
    report: Report,
}

impl CorruptionTest<'_> {
    async fn run_case(&mut self, case: u64) -> anyhow::Result<()> {
        let victim = self.random.random_range(0..MEMBERS);
        self.write_keys(20, None).await?;
        if case % 4 == 3 {
            self.fleet.admin_client(victim)?.snapshot().await?;
            self.write_keys(10, None).await?;
        }
        let id = self
            .fleet
            .admin_client(victim)?
            .status()
            .await?
            .member
            .context("a member")?
            .id;
        let thin = case % 3 == 2;
        let started;
        let damage;
        if thin {
            let (away, lagging) = ((victim + 1) % MEMBERS, (victim + 2) % MEMBERS);
            self.fleet.kill(lagging);
            // Only the victim and the member that will be away have these writes.
            self.write_keys(10, Some(away)).await?;
            damage = self.corrupt_member(victim)?;
            self.fleet.kill(away);
            self.fleet.restart(lagging)?;
            self.restart_member(victim)?;
            started = Instant::now();
            self.observe_pair(victim, lagging).await?;
            self.fleet.restart(away)?;
            self.report.thin_cases += 1;
        } else {
            damage = self.corrupt_member(victim)?;
            if self.random.random() {
                self.write_keys(10, Some((victim + 1) % MEMBERS)).await?;
            }
            self.restart_member(victim)?;
            started = Instant::now();
        }
        let fate = self.await_recovery(victim, started).await?;
        let healing = started.elapsed();
        self.report.slowest_healing_s = self.report.slowest_healing_s.max(healing.as_secs_f64());
        eprintln!(
            "case {case}{}: {damage}: {fate}, after {healing:.1?}",
            if thin { " (thin)" } else { "" }
        );
        self.restore_and_verify(victim, id, fate).await?;
        self.report.cases += 1;
        Ok(())
    }

    fn corrupt_member(&mut self, victim: usize) -> anyhow::Result<Damage> {
        self.fleet.kill(victim);
        let directory = self.fleet.dir(victim);
        let damage = damage::damage_random_file(&directory, &mut self.random)?.context("a member without files")?;
        *self.report.by_file.entry(damage::file_kind(&damage.file)).or_default() += 1;
        Ok(damage)
    }

    fn restart_member(&mut self, victim: usize) -> anyhow::Result<()> {
        self.fleet.restart(victim)
    }

    /// Writes through the given member or any, and records the revision of every write.
    async fn write_keys(&mut self, count: u64, through: Option<usize>) -> anyhow::Result<()> {
        let end = Instant::now() + WRITE_TIMEOUT;
        for _ in 0..count {
            let key = Key::from(format!("{KEY_PREFIX}{}", self.random.random_range(0..KEYS)));
            let number = self.writes.made.len();
            let padding = "=".repeat(self.random.random_range(0..1500));
            let value = Value::from(format!("write {number} {padding}"));
            let member = through.unwrap_or_else(|| self.random.random_range(0..MEMBERS));
            let client = self.fleet.admin_client(member)?;
            // Guarded by the current revision, so that a retried write takes effect at most once.
            let guard = CasCondition::Revision(self.writes.last_change(&key));
            let revision = loop {
                let outcome = client.compare_and_swap(&key, &guard, &value).await;
                if let Ok((revision, true)) = outcome {
                    break revision;
                }
                if let Ok((_, Some(row))) = client.get(&key, false).await
                    && row.value == value
                {
                    break row.mod_revision;
                }
                if Instant::now() > end {
                    anyhow::bail!("not written with a quorum within {WRITE_TIMEOUT:?}: {outcome:?}");
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            };
            self.writes.made.insert(revision, (key, value));
        }
        Ok(())
    }

    /// Watches a pair of members: one may have lost writes, the other never had them. They may serve together only if
    /// the damaged one still has everything, which a linearizable listing shows.
    async fn observe_pair(&mut self, victim: usize, lagging: usize) -> anyhow::Result<()> {
        let end = Instant::now() + PAIR_OBSERVATION_TIME;
        while Instant::now() < end {
            self.check_stale_read(victim).await?;
            if let Some(listing) = self.try_list(lagging, false).await? {
                let last = self.writes.last_revision();
                if let Some(fault) = self.writes.listing_mismatch(last, &listing.rows) {
                    // Whether the writes are permanently lost is checked when the third member is back.
                    eprintln!("WRONG: the pair serves without acknowledged writes: {fault}");
                    self.report.wrong_answers += 1;
                }
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Lists all keys, if the member answers quickly.
    async fn try_list(&self, member: usize, stale: bool) -> anyhow::Result<Option<Listing>> {
        let (client, prefix) = (self.fleet.admin_client(member)?, Key::from(KEY_PREFIX));
        let listing = tokio::time::timeout(QUICK_READ_TIMEOUT, client.list(&prefix, 0, stale)).await;
        Ok(listing.ok().and_then(Result::ok))
    }

    /// Checks a stale listing of a member, if it serves any: it may be old, but must have been correct at its revision.
    async fn check_stale_read(&mut self, member: usize) -> anyhow::Result<()> {
        if let Some(listing) = self.try_list(member, true).await? {
            self.report.answers_checked += 1;
            if let Some(fault) = self.writes.listing_mismatch(listing.revision, &listing.rows) {
                eprintln!("WRONG: a stale listing: {fault}");
                self.report.wrong_answers += 1;
            }
        }
        Ok(())
    }

    async fn await_recovery(&mut self, victim: usize, started: Instant) -> anyhow::Result<RecoveryOutcome> {
        let mut detail = String::new();
        while started.elapsed() < RECOVERY_TIMEOUT {
            let process = self.fleet.process(victim)?;
            if let Some(status) = process.exit_status() {
                let reason = process.log_tail(1);
                let silent = status.success() || reason.trim().is_empty();
                return Ok(match silent {
                    true => RecoveryOutcome::Stuck {
                        detail: format!("ended with {status} and no reason"),
                    },
                    false => RecoveryOutcome::Refused { reason },
                });
            }
            self.check_stale_read(victim).await?;
            match self
                .fleet
                .await_converged(
                    ExpectedCluster {
                        voters: MEMBERS,
                        same_state: true,
                    },
                    Duration::ZERO,
                )
                .await
            {
                Ok(()) => {
                    let status = self.fleet.admin_client(victim)?.status().await?;
                    return Ok(RecoveryOutcome::Serves {
                        id: status.member.context("a member")?.id,
                    });
                }
                Err(error) => detail = format!("{error:#}"),
            }
            self.check_digests().await?;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(RecoveryOutcome::Stuck { detail })
    }

    async fn check_digests(&mut self) -> anyhow::Result<()> {
        let mut statuses = Vec::new();
        for member in 0..MEMBERS {
            statuses.extend(self.fleet.admin_client(member)?.status().await.ok());
        }
        if let Some(detail) = state_divergence(&statuses) {
            eprintln!("WRONG: {detail}");
            self.report.wrong_answers += 1;
        }
        Ok(())
    }

    /// Counts the result, restores the cluster, and checks every acknowledged write on every member.
    async fn restore_and_verify(&mut self, victim: usize, old_id: u64, fate: RecoveryOutcome) -> anyhow::Result<()> {
        match fate {
            RecoveryOutcome::Serves { id } if id == old_id => self.report.repaired += 1,
            RecoveryOutcome::Serves { .. } => self.report.reseeded += 1,
            RecoveryOutcome::Refused { .. } => {
                self.report.refused += 1;
                self.replace_member(victim, old_id).await?;
            }
            RecoveryOutcome::Stuck { .. } => {
                self.report.stuck += 1;
                return Ok(());
            }
        }
        for member in 0..MEMBERS {
            let listing = self
                .fleet
                .admin_client(member)?
                .list(&Key::from(KEY_PREFIX), 7, false)
                .await?;
            let last = self.writes.last_revision();
            self.report.answers_checked += 1;
            if let Some(fault) = self.writes.listing_mismatch(last, &listing.rows) {
                eprintln!("LOST: {fault}");
                self.report.lost_writes += 1;
            }
        }
        self.check_digests().await
    }

    async fn replace_member(&mut self, victim: usize, old_id: u64) -> anyhow::Result<()> {
        self.fleet.kill(victim);
        let other = self.fleet.admin_client((victim + 1) % MEMBERS)?;
        let end = Instant::now() + WRITE_TIMEOUT;
        loop {
            // The other member may have just been started.
            let failure = match other.status().await {
                // A member that was about to re-create itself may have left the cluster already.
                Ok(status) if status.members.iter().all(|member| member.id != old_id) => break,
                Ok(_) => other.remove_member(old_id).await.err(),
                Err(failure) => Some(failure),
            };
            if let Some(failure) = failure {
                anyhow::ensure!(Instant::now() < end, "removing member {old_id}: {failure}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        std::fs::remove_dir_all(self.fleet.dir(victim))?;
        self.fleet.join(victim)?;
        self.fleet
            .await_converged(
                ExpectedCluster {
                    voters: MEMBERS,
                    same_state: true,
                },
                RECOVERY_TIMEOUT,
            )
            .await
    }
}

//! `torture tls`: the key of the cluster is replaced again and again, while hosts fail, join and leave, and clients
//! call. Strangers must stay out, everybody else gets what the role allows, and no VM may be disturbed by a new key.
//!
//! ```text
//!   renewals   faults   callers   strangers   fences       side by side, until the time is over
//!       ▸ one more new key ▸ all hosts have only this one, every earlier one opens nothing, each VM runs once
//! ```

mod callers;
mod faults;
mod outages;
mod renewals;
mod strangers;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use plasmavmc_identity::Authority;
use plasmavmc_types::HostId;
use serde::Serialize;
use tonic::{Code, Status};
use uuid::Uuid;

use self::outages::Outages;
use self::strangers::Revoked;
use crate::bench::failover::wall_ms;
use crate::failover::torture::{Seen, until_all_run};
use crate::failover::{Sampler, movable, running_leased};
use crate::lab::cluster::NamespaceCluster;

/// The hosts that stay. One more comes and goes.
const HOSTS: usize = 3;
const VMS: usize = 4;
/// One of these VMs, which limited users must not see.
const VM: &str = "vm-0";
const QUICK_MINUTES: u64 = 3;
/// How long one attempt of a client may take.
const ANSWERS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the test waits, to distinguish slow from never.
const PATIENCE: Duration = Duration::from_secs(180);
/// How long after its return a host may not know yet what has happened meanwhile.
const SETTLES_TIMEOUT_MS: u64 = 10_000;
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// A mistake that repeats itself must not fill the last line.
const PROBLEMS: usize = 50;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How long the key is replaced while hosts fail
    #[arg(long, default_value_t = 30)]
    pub minutes: u64,
    /// Three minutes
    #[arg(long)]
    pub quick: bool,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub calls: u64,
    /// Calls and connections that were served although they must be refused.
    pub wrongly_allowed: u64,
    pub wrongly_refused: u64,
    /// New keys that replaced an earlier one.
    pub renewals: usize,
    /// Calls that failed for another reason, or for more than a minute.
    pub failed_calls: u64,
    pub double_runs: usize,
    /// Power cuts after which a VM ran on another host.
    pub failovers: u32,
    /// Hosts that were fenced although they were up.
    pub false_fences: usize,
    pub restarts: u32,
    /// Replacements whose server died.
    pub interrupted: u32,
    /// Hosts that joined, worked and were removed.
    pub removed: u32,
    /// Connections that had to be refused.
    pub strangers: u64,
    /// The number of different keys that the hosts had at the end.
    pub keys_at_end: usize,
    pub problems: Vec<String>,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        let wrong = self.wrongly_allowed + self.wrongly_refused + self.failed_calls;
        let has_happened = self.calls > 0 && self.strangers > 0 && self.renewals > 0 && self.failovers > 0;
        wrong == 0
            && self.double_runs == 0
            && self.false_fences == 0
            && self.keys_at_end == 1
            && self.problems.is_empty()
            && has_happened
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let begun = Instant::now();
    let minutes = if options.quick { QUICK_MINUTES } else { options.minutes };
    let cluster = NamespaceCluster::build(HOSTS + 1)?;
    let sampler = Sampler::start(cluster.lab().directory());
    let mut report = cluster.run(async || {
        form(&cluster).await?;
        let world = World::new(&cluster, &sampler, Duration::from_secs(60 * minutes));
        torture(&world).await;
        Ok(world.sum_up())
    })?;
    let doubles = sampler.doubles();
    report.double_runs = doubles.len();
    let doubles = doubles.iter().map(|double| format!("{double:?}"));
    report.problems.extend(doubles.take(PROBLEMS));
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

/// Founds the cluster, and starts its VMs.
async fn form(cluster: &NamespaceCluster) -> Result<()> {
    cluster.init().await?;
    for host in 1..HOSTS {
        faults::joins(cluster, host).await?;
    }
    for host in 0..HOSTS {
        cluster.until_heartbeats(HOSTS - 1, host).await?;
    }
    let client = cluster.client(0)?;
    for number in 0..VMS {
        running_leased(&client, movable(&format!("vm-{number}"))).await?;
    }
    Ok(())
}

async fn torture(world: &World<'_>) {
    tokio::join!(
        world.part("the renewals", renewals::renew(world)),
        world.part("the faults", faults::disturb(world)),
        world.part("the callers", callers::call(world)),
        world.part("the strangers", strangers::knock(world)),
        world.part("the fences", watch_fences(world)),
    );
    if !world.has_failed.load(Ordering::Relaxed) {
        let last = renewals::only_the_last_one_is_left(world);
        world.part("the last new key", last).await;
        let calm = async { world.until_calm().await.map(drop) };
        world.part("the end", calm).await;
    }
}

/// Notes every fence. Only the latest one of each host is shown, so somebody has to look all the time.
async fn watch_fences(world: &World<'_>) -> Result<()> {
    let mut turn = 0;
    while !world.is_over() {
        let client = world.cluster.client_with_timeout(turn % HOSTS, ANSWERS_TIMEOUT)?;
        // A host that is down does not answer. The next one is asked then.
        let hosts = client.list_hosts().await.unwrap_or_default();
        let fenced = hosts.into_iter().filter(|host| host.fenced_at_ms > 0);
        let fences = fenced.map(|host| (host.name, host.fenced_at_ms));
        world.fences.lock().extend(fences);
        world.pause(LOOK_AGAIN).await;
        turn += 1;
    }
    Ok(())
}

/// Whether to try again, as the command line does: there was no answer, the server cannot give one yet, or it does not
/// know the outcome because a host has failed.
fn is_passing(status: &Status) -> bool {
    let is_broken = std::error::Error::source(status).is_some();
    is_broken || [Code::Unavailable, Code::DeadlineExceeded, Code::Aborted, Code::Unknown].contains(&status.code())
}

/// What all parts of a run share.
struct World<'a> {
    cluster: &'a NamespaceCluster,
    sampler: &'a Sampler,
    ends: Instant,
    /// Hosts may be in any state.
    has_failed: AtomicBool,
    /// Locked by whoever takes a host down, so that a majority stays.
    outage: tokio::sync::Mutex<()>,
    outages: Mutex<Outages>,
    /// The names of hosts, and when they were fenced.
    fences: Mutex<BTreeSet<(String, u64)>>,
    /// The fingerprints of all new keys.
    new_keys: Mutex<BTreeSet<String>>,
    revoked: Mutex<Vec<Revoked>>,
    report: Mutex<Report>,
}

impl<'a> World<'a> {
    fn new(cluster: &'a NamespaceCluster, sampler: &'a Sampler, span: Duration) -> Self {
        let world = Self {
            cluster,
            sampler,
            ends: Instant::now() + span,
            has_failed: AtomicBool::new(false),
            outage: tokio::sync::Mutex::new(()),
            outages: Mutex::default(),
            fences: Mutex::default(),
            new_keys: Mutex::default(),
            revoked: Mutex::default(),
            report: Mutex::default(),
        };
        world.goes_down(faults::FOURTH);
        world
    }

    fn is_over(&self) -> bool {
        Instant::now() >= self.ends || self.has_failed.load(Ordering::Relaxed)
    }

    /// Runs one part. If it fails, all others end, too.
    async fn part(&self, what: &str, work: impl Future<Output = Result<()>>) {
        if let Err(error) = work.await {
            self.problem(format!("{what}: {error:#}"));
            self.has_failed.store(true, Ordering::Relaxed);
        }
    }

    /// Here, time has to pass: there is no condition to wait for.
    async fn pause(&self, span: Duration) {
        tokio::time::sleep(span).await;
    }

    fn count(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.report.lock());
    }

    fn problem(&self, text: String) {
        eprintln!("{text}");
        let mut report = self.report.lock();
        if report.problems.len() < PROBLEMS {
            report.problems.push(text);
        }
    }

    fn goes_down(&self, host: usize) {
        self.outages.lock().begin(&self.cluster.name(host), wall_ms());
    }

    fn is_back(&self, host: usize) {
        self.outages.lock().end(&self.cluster.name(host), wall_ms());
    }

    /// Whether a host is up, and has had time to learn what happened before.
    fn has_settled(&self, host: usize) -> bool {
        let since_ms = wall_ms().saturating_sub(SETTLES_TIMEOUT_MS);
        self.outages.lock().is_up_since(&self.cluster.name(host), since_ms)
    }

    /// Starts the server of a host again, and waits until everything runs.
    async fn comes_back(&self, host: usize) -> Result<()> {
        self.cluster.lab()[host].power_on()?;
        self.cluster.start_server(host, &[])?;
        self.until_calm().await?;
        self.is_back(host);
        Ok(())
    }

    /// Waits until the hosts that stay form the cluster, and each VM runs once.
    async fn until_calm(&self) -> Result<Seen> {
        for host in 0..HOSTS {
            self.cluster.until_formed(host, HOSTS).await?;
        }
        let (seen, _) = until_all_run(self.cluster, HOSTS, self.sampler, VMS).await?;
        Ok(seen)
    }

    /// The key of the cluster, as a host has it. Fails while it is replaced there.
    fn authority(&self, host: usize) -> Result<Authority> {
        let directory = self.cluster.ca_dir(host);
        let read = || -> Result<Authority> { Authority::load(&directory)?.context("the host has no key") };
        // A certificate and a key that do not belong together are never read twice.
        let (first, second) = (read()?, read()?);
        let is_same = first.certificate_pem() == second.certificate_pem() && first.key_pem() == second.key_pem();
        ensure!(is_same, "the key is just being replaced");
        Ok(first)
    }

    /// The keys that the hosts have now.
    fn authorities(&self) -> Vec<Authority> {
        (0..HOSTS).filter_map(|host| self.authority(host).ok()).collect()
    }

    /// Notes that there is a new key, and that those from before must open nothing any more.
    fn renewed(&self, new: &str, before: Vec<Authority>) {
        for authority in before {
            if authority.fingerprint().to_string() != new {
                self.revoke("a replaced key", authority, HostId::from_uuid(Uuid::nil()));
            }
        }
        self.new_keys.lock().insert(new.to_owned());
    }

    fn renewals(&self) -> usize {
        self.new_keys.lock().len()
    }

    fn revoke(&self, how: &'static str, authority: Authority, host: HostId) {
        let mut revoked = self.revoked.lock();
        let is_known = |known: &Revoked| known.host == host && known.authority.fingerprint() == authority.fingerprint();
        if !revoked.iter().any(is_known) {
            revoked.push(Revoked {
                how,
                authority,
                host,
                since_ms: wall_ms(),
            });
        }
    }

    fn revoked(&self) -> Vec<Revoked> {
        self.revoked.lock().clone()
    }

    /// Those that every host must know by now.
    fn revoked_for_a_while(&self) -> Vec<Revoked> {
        let before_ms = wall_ms().saturating_sub(SETTLES_TIMEOUT_MS);
        let mut revoked = self.revoked();
        revoked.retain(|revoked| revoked.since_ms < before_ms);
        revoked
    }

    fn sum_up(self) -> Report {
        let mut report = self.report.into_inner();
        let (outages, fences) = (self.outages.into_inner(), self.fences.into_inner());
        let false_fences = outages.false_fences(&fences);
        report.false_fences = false_fences.len();
        let told = false_fences
            .iter()
            .map(|(host, at_ms)| format!("{host} was up and was fenced at {at_ms} ms"));
        report.problems.extend(told.take(PROBLEMS));
        report.renewals = self.new_keys.into_inner().len();
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_succeeds_only_if_something_happened_and_nothing_went_wrong() {
        let good = || Report {
            calls: 1,
            strangers: 1,
            renewals: 1,
            failovers: 1,
            keys_at_end: 1,
            ..Report::default()
        };
        assert!(good().is_success());
        let flaws: [fn(&mut Report); 11] = [
            |report| report.calls = 0,
            |report| report.renewals = 0,
            |report| report.failovers = 0,
            |report| report.wrongly_allowed = 1,
            |report| report.wrongly_refused = 1,
            |report| report.failed_calls = 1,
            |report| report.double_runs = 1,
            |report| report.false_fences = 1,
            |report| report.keys_at_end = 2,
            |report| report.strangers = 0,
            |report| report.problems.push("a VM is lost".to_owned()),
        ];
        for (number, flaw) in flaws.iter().enumerate() {
            let mut report = good();
            flaw(&mut report);
            assert!(!report.is_success(), "flaw {number}: {report:?}");
        }
    }
}

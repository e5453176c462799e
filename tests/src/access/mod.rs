//! `torture tls`: the key of the cluster is replaced again and again, while hosts fail, join and leave, and clients
//! call. Strangers must stay out, everybody else gets what the role allows, and no VM may be disturbed by a new key.
//!
//! ```text
//!   renewals   faults   callers   strangers   fences       side by side, until the time is over
//!       ▸ one more new key ▸ all hosts have only this one, every earlier one opens nothing, each VM runs once
//! ```

mod callers;
pub mod confinement;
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
use self::strangers::RevokedCert;
use crate::bench::failover::wall_ms;
use crate::failover::{QemuSampler, VmsById, create_leased, ha_vm_request, until_all_run};
use crate::lab::cluster::NamespaceCluster;

/// The hosts that stay. One more comes and goes.
const HOSTS: usize = 3;
const VMS: usize = 4;
/// One of these VMs, which limited users must not see.
const HIDDEN_VM: &str = "vm-0";
const QUICK_MINUTES: u64 = 3;
/// How long one attempt of a client may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the test waits, to distinguish slow from never.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// How long after its return a host may not know yet what has happened meanwhile.
const CATCH_UP_TIMEOUT_MS: u64 = 10_000;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A mistake that repeats itself must not fill the last line.
const MAX_PROBLEMS: usize = 50;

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
    let sampler = QemuSampler::start(cluster.lab().directory());
    let mut report = cluster.run(async || {
        form_cluster(&cluster).await?;
        let world = TlsTorture::new(&cluster, &sampler, Duration::from_secs(60 * minutes));
        torture(&world).await;
        Ok(world.into_report())
    })?;
    let doubles = sampler.double_runs();
    report.double_runs = doubles.len();
    let doubles = doubles.iter().map(|double| format!("{double:?}"));
    report.problems.extend(doubles.take(MAX_PROBLEMS));
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

/// Founds the cluster, and starts its VMs.
async fn form_cluster(cluster: &NamespaceCluster) -> Result<()> {
    cluster.init().await?;
    for host in 1..HOSTS {
        faults::join_with_retries(cluster, host).await?;
    }
    for host in 0..HOSTS {
        cluster.until_heartbeats(HOSTS - 1, host).await?;
    }
    let client = cluster.client(0)?;
    for number in 0..VMS {
        create_leased(&client, ha_vm_request(&format!("vm-{number}"))).await?;
    }
    Ok(())
}

async fn torture(world: &TlsTorture<'_>) {
    tokio::join!(
        world.run_task("the renewals", renewals::run_rotations(world)),
        world.run_task("the faults", faults::inject_faults(world)),
        world.run_task("the callers", callers::run_callers(world)),
        world.run_task("the strangers", strangers::probe_all_hosts(world)),
        world.run_task("the fences", watch_fences(world)),
    );
    if !world.has_failed.load(Ordering::Relaxed) {
        let last = renewals::check_final_rotation(world);
        world.run_task("the last new key", last).await;
        let calm = async { world.until_converged().await.map(drop) };
        world.run_task("the end", calm).await;
    }
}

/// Notes every fence. Only the latest one of each host is shown, so somebody has to look all the time.
async fn watch_fences(world: &TlsTorture<'_>) -> Result<()> {
    let mut turn = 0;
    while !world.is_finished() {
        let client = world.cluster.client_with_timeout(turn % HOSTS, CALL_TIMEOUT)?;
        // A host that is down does not answer. The next one is asked then.
        let hosts = client.list_hosts().await.unwrap_or_default();
        let fenced = hosts.into_iter().filter(|host| host.fenced_at_ms > 0);
        let fences = fenced.map(|host| (host.name, host.fenced_at_ms));
        world.fences.lock().extend(fences);
        world.sleep(POLL_INTERVAL).await;
        turn += 1;
    }
    Ok(())
}

/// Whether to try again, as the command line does: there was no answer, the server cannot give one yet, or it does not
/// know the outcome because a host has failed.
fn is_transient(status: &Status) -> bool {
    let is_broken = std::error::Error::source(status).is_some();
    is_broken || [Code::Unavailable, Code::DeadlineExceeded, Code::Aborted, Code::Unknown].contains(&status.code())
}

/// What all parts of a run share.
struct TlsTorture<'a> {
    cluster: &'a NamespaceCluster,
    sampler: &'a QemuSampler,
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
    revoked_certs: Mutex<Vec<RevokedCert>>,
    report: Mutex<Report>,
}

impl<'a> TlsTorture<'a> {
    fn new(cluster: &'a NamespaceCluster, sampler: &'a QemuSampler, span: Duration) -> Self {
        let world = Self {
            cluster,
            sampler,
            ends: Instant::now() + span,
            has_failed: AtomicBool::new(false),
            outage: tokio::sync::Mutex::new(()),
            outages: Mutex::default(),
            fences: Mutex::default(),
            new_keys: Mutex::default(),
            revoked_certs: Mutex::default(),
            report: Mutex::default(),
        };
        world.record_host_down(faults::EXTRA_HOST);
        world
    }

    fn is_finished(&self) -> bool {
        Instant::now() >= self.ends || self.has_failed.load(Ordering::Relaxed)
    }

    /// Runs one part. If it fails, all others end, too.
    async fn run_task(&self, what: &str, work: impl Future<Output = Result<()>>) {
        if let Err(error) = work.await {
            self.add_problem(format!("{what}: {error:#}"));
            self.has_failed.store(true, Ordering::Relaxed);
        }
    }

    /// Here, time has to pass: there is no condition to wait for.
    async fn sleep(&self, span: Duration) {
        tokio::time::sleep(span).await;
    }

    fn update_report(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.report.lock());
    }

    fn add_problem(&self, text: String) {
        eprintln!("{text}");
        let mut report = self.report.lock();
        if report.problems.len() < MAX_PROBLEMS {
            report.problems.push(text);
        }
    }

    fn record_host_down(&self, host: usize) {
        self.outages.lock().begin(&self.cluster.host_name(host), wall_ms());
    }

    fn record_host_up(&self, host: usize) {
        self.outages.lock().end(&self.cluster.host_name(host), wall_ms());
    }

    /// Whether a host is up, and has had time to learn what happened before.
    fn has_caught_up(&self, host: usize) -> bool {
        let since_ms = wall_ms().saturating_sub(CATCH_UP_TIMEOUT_MS);
        self.outages.lock().is_up_since(&self.cluster.host_name(host), since_ms)
    }

    /// Starts the server of a host again, and waits until everything runs.
    async fn restart_and_wait(&self, host: usize) -> Result<()> {
        self.cluster.lab()[host].power_on()?;
        self.cluster.start_server(host, &[])?;
        self.until_converged().await?;
        self.record_host_up(host);
        Ok(())
    }

    /// Waits until the hosts that stay form the cluster, and each VM runs once.
    async fn until_converged(&self) -> Result<VmsById> {
        for host in 0..HOSTS {
            self.cluster.until_formed(host, HOSTS).await?;
        }
        until_all_run(self.cluster, HOSTS, self.sampler, VMS).await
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
    fn record_rotation(&self, new: &str, before: Vec<Authority>) {
        for authority in before {
            if authority.fingerprint().to_string() != new {
                self.record_revoked("a replaced key", authority, HostId::from_uuid(Uuid::nil()));
            }
        }
        self.new_keys.lock().insert(new.to_owned());
    }

    fn rotation_count(&self) -> usize {
        self.new_keys.lock().len()
    }

    fn record_revoked(&self, how: &'static str, authority: Authority, host: HostId) {
        let mut revoked = self.revoked_certs.lock();
        let is_known =
            |known: &RevokedCert| known.host == host && known.authority.fingerprint() == authority.fingerprint();
        if !revoked.iter().any(is_known) {
            revoked.push(RevokedCert {
                how,
                authority,
                host,
                since_ms: wall_ms(),
            });
        }
    }

    fn revoked_certs(&self) -> Vec<RevokedCert> {
        self.revoked_certs.lock().clone()
    }

    /// Those that every host must know by now.
    fn revoked_everywhere(&self) -> Vec<RevokedCert> {
        let before_ms = wall_ms().saturating_sub(CATCH_UP_TIMEOUT_MS);
        let mut revoked = self.revoked_certs();
        revoked.retain(|revoked| revoked.since_ms < before_ms);
        revoked
    }

    fn into_report(self) -> Report {
        let mut report = self.report.into_inner();
        let (outages, fences) = (self.outages.into_inner(), self.fences.into_inner());
        let false_fences = outages.false_fences(&fences);
        report.false_fences = false_fences.len();
        let told = false_fences
            .iter()
            .map(|(host, at_ms)| format!("{host} was up and was fenced at {at_ms} ms"));
        report.problems.extend(told.take(MAX_PROBLEMS));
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

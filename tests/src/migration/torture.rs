//! `torture migrate`: guests go from host to host, first undisturbed, then with a fault in every migration. No write
//! may get lost and no connection break. After a fault the operation ends, the VM runs in one place, and nothing is left.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::operation::State;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use super::faults::{FAILPOINTS, Fault, FaultCase, Side};
use super::guest::measure_downtime;
use super::{DiskLocation, Guest, HOSTS, SETTLE_TIMEOUT, form_cluster, start_migration};
use crate::lab::cluster::NamespaceCluster;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Migrations in a row, for each kind of disks
    #[arg(long, default_value_t = 100)]
    pub migrations: usize,
    /// Migrations with a fault
    #[arg(long, default_value_t = 200)]
    pub faults: usize,
    #[arg(long, default_value_t = 512)]
    pub memory_mb: u64,
    /// The same seed gives the same order of faults
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Once around the hosts, and a server that dies at each step
    #[arg(long)]
    pub quick: bool,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub migrations: usize,
    /// How long the guest did not answer in a migration.
    pub pause_ms: BTreeMap<DiskLocation, MedianAndWorst>,
    pub duration_ms: BTreeMap<DiskLocation, MedianAndWorst>,
    pub faults: usize,
    pub kinds: BTreeMap<Fault, u32>,
    /// How the operations with a fault have ended.
    pub ends: BTreeMap<String, u32>,
    /// Guests that booted again, because a fault struck the host that had their memory.
    pub crashes: u32,
    pub acked: u64,
    pub problems: Vec<String>,
    pub seconds: f64,
}

#[derive(Debug, Serialize)]
pub struct MedianAndWorst {
    pub median: u128,
    pub worst: u128,
}

impl MedianAndWorst {
    pub(super) fn from_samples(mut values: Vec<u128>) -> Option<Self> {
        values.sort_unstable();
        let (median, worst) = (*values.get(values.len() / 2)?, *values.last()?);
        Some(Self { median, worst })
    }
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.problems.is_empty()
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let began = Instant::now();
    let cluster = NamespaceCluster::build_for_migrations(HOSTS)?;
    let mut report = Report::default();
    let outcome = cluster.run(async || {
        form_cluster(&cluster).await?;
        // One at a time, so that the guests do not slow each other down.
        for (number, disks) in (0..).zip(DiskLocation::ALL) {
            let mut guest = Guest::start(&cluster, number, disks, options.memory_mb).await?;
            let played = torture_guest(&cluster, &mut guest, (options, number.into()), &mut report).await;
            played.with_context(|| format!("{disks:?}: {}", cluster.log_tails(60)))?;
            report.acked += guest.journal.summary().acked;
            cluster.client(0)?.delete_vm(&guest.vm.id, true).await?;
        }
        Ok(())
    });
    report.problems.extend(outcome.err().map(|error| format!("{error:#}")));
    report.seconds = began.elapsed().as_secs_f64();
    Ok(report)
}

/// Plays the share of one guest.
async fn torture_guest(
    cluster: &NamespaceCluster,
    guest: &mut Guest,
    (options, number): (&Options, usize),
    report: &mut Report,
) -> Result<()> {
    let (migrations, faults) = match options.quick {
        true => (HOSTS, FAILPOINTS.len()),
        false => (options.migrations, options.faults),
    };
    migrate_repeatedly(cluster, guest, migrations, report).await?;
    let mut random = StdRng::seed_from_u64(options.seed * 3 + number as u64);
    for (own, all) in (number..faults).step_by(DiskLocation::ALL.len()).enumerate() {
        // A short run shares the failpoints among the guests. In a long one, each guest meets all of them.
        let case = FaultCase::nth(if options.quick { all } else { own }, &mut random);
        let from = cluster.host_index(&guest.vm.host)?;
        let hosts = (from, (from + random.random_range(1..HOSTS)) % HOSTS);
        eprintln!("{}/{faults}: {:?} {hosts:?} {case:?}", report.faults + 1, guest.disks);
        let struck = run_fault_case(cluster, guest, case, hosts, report).await;
        struck.with_context(|| format!("{case:?} {hosts:?}"))?;
    }
    guest.until_no_leftovers(cluster).await
}

async fn migrate_repeatedly(
    cluster: &NamespaceCluster,
    guest: &mut Guest,
    count: usize,
    report: &mut Report,
) -> Result<()> {
    let client = cluster.client(0)?;
    let (mut pauses, mut durations) = (Vec::new(), Vec::new());
    for number in 1..=count {
        let from = cluster.host_index(&guest.vm.host)?;
        let to = cluster.host_name((from + 1) % HOSTS);
        let migrates = async {
            let operation = start_migration(&client, &guest.vm.id, to.clone(), 0).await?;
            client.until_operation_ends(&operation.id, SETTLE_TIMEOUT).await
        };
        let (ended, pause) = measure_downtime(guest.address, Duration::from_millis(5), migrates).await?;
        ensure!(ended.state() == State::Done, "{ended:?}");
        guest.until_healthy(cluster).await?;
        ensure!(guest.vm.host == to, "{:?}", guest.vm);
        guest.check_intact().await?;
        let took_ms = ended.updated_at_ms - ended.created_at_ms;
        eprintln!(
            "{number}/{count}: {:?} to {to} in {took_ms} ms, pause {pause:.0?}",
            guest.disks
        );
        pauses.push(pause.as_millis());
        durations.push(took_ms.into());
        report.migrations += 1;
    }
    let words = ["guest", "exec", &guest.vm.name, "--", "true"];
    let (is_done, said) = cluster
        .run_program(0, &cluster.programs().cli, &words, SETTLE_TIMEOUT)
        .await?;
    ensure!(is_done, "its agent does not answer: {said}");
    report
        .pause_ms
        .extend(MedianAndWorst::from_samples(pauses).map(|it| (guest.disks, it)));
    report
        .duration_ms
        .extend(MedianAndWorst::from_samples(durations).map(|it| (guest.disks, it)));
    Ok(())
}

async fn run_fault_case(
    cluster: &NamespaceCluster,
    guest: &mut Guest,
    case: FaultCase,
    hosts: (usize, usize),
    report: &mut Report,
) -> Result<()> {
    let boots = guest.journal.summary().boots;
    let operation = case.migrate_with_fault(cluster, &guest.vm.id, hosts).await?;
    let ended = cluster
        .client(0)?
        .until_operation_ends(&operation.id, SETTLE_TIMEOUT)
        .await?;
    let end = match &ended.error {
        Some(error) => error.reason.clone(),
        None => ended.state().as_str_name().to_owned(),
    };
    eprintln!("  {end} {}", ended.error.as_ref().map_or("", |error| &error.message));
    guest.until_healthy(cluster).await?;
    let has_stayed = matches!(end.as_str(), "MIGRATION_FAILED" | "CANCELLED");
    if guest.journal.summary().boots > boots {
        let is_spared = has_stayed && case.victim == Side::Destination && case.step.is_none();
        ensure!(
            case.may_crash_guest() && !is_spared,
            "the guest has booted again: {ended:?}"
        );
        report.crashes += 1;
        guest.reconnect().await?;
    } else {
        let expected = cluster.host_name(if has_stayed { hosts.0 } else { hosts.1 });
        ensure!(guest.vm.host == expected, "it runs on {}: {ended:?}", guest.vm.host);
    }
    guest.check_intact().await?;
    report.faults += 1;
    *report.kinds.entry(case.fault).or_default() += 1;
    *report.ends.entry(end).or_default() += 1;
    Ok(())
}

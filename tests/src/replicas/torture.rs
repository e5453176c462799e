//! `torture disks`: random faults, one after the other, on guests with replicated disks. No acknowledged write may get
//! lost, no VM may run twice, and after each fault both copies must become equal again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use plasmavmc_proto::api::{DiskFormat, Vm};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use super::faults::Fault;
use super::{Journal, PROTECTED_TIMEOUT, compare_replicas, journal_guest, until_protected};
use crate::failover::guests::ALWAYS_RESTART;
use crate::failover::{FaultInjector, QemuSampler};
use crate::lab::cluster::NamespaceCluster;

const HOSTS: usize = 3;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of faults
    #[arg(long, default_value_t = 300)]
    pub faults: usize,
    /// Number of guests; the second has SCSI, UEFI and a TPM
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    pub guests: u8,
    /// The same seed gives the same order of faults
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Each fault once
    #[arg(long)]
    pub quick: bool,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub faults: u32,
    pub kinds: BTreeMap<Fault, u32>,
    pub acked: u64,
    pub lost_writes: u64,
    pub double_runs: usize,
    pub stuck: u32,
    /// How often both copies were read, and how often they differed.
    pub compared: u32,
    pub unequal: u32,
    pub boots: u32,
    /// The longest time between two writes of a guest whose replica has failed.
    pub max_pause_ms: u64,
    pub max_pause_ms_by_kind: BTreeMap<Fault, u64>,
    /// The same until the replica is in sync again, over a slow link. It includes the time that a write waits for the link.
    pub max_resync_pause_ms: u64,
    pub problems: Vec<String>,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.lost_writes == 0
            && self.double_runs == 0
            && self.stuck == 0
            && self.unequal == 0
            && self.problems.is_empty()
    }
}

struct Guest {
    vm: Vm,
    journal: Journal,
}

pub fn run(options: &Options) -> Result<Report> {
    let began = Instant::now();
    let cluster = NamespaceCluster::build_with_volatile_pools(HOSTS)?;
    let sampler = QemuSampler::start(cluster.lab().directory());
    let mut report = cluster.run(async || {
        cluster.form().await?;
        inject_faults(&cluster, options, &sampler).await
    })?;
    let doubles = sampler.double_runs();
    report
        .problems
        .extend(doubles.iter().map(|double| format!("{double:?}")));
    report.double_runs = doubles.len();
    report.seconds = began.elapsed().as_secs_f64();
    Ok(report)
}

async fn start_guests(cluster: &NamespaceCluster, guests: u8) -> Result<Vec<Guest>> {
    let mut all = Vec::new();
    for number in 0..guests {
        let mut request = journal_guest(&format!("guest-{number}"), DiskFormat::Qcow2)?;
        if number == 1 {
            super::use_other_devices(&mut request, plasmavmc_proto::api::DiskBus::VirtioScsi);
        }
        request.restart = Some(ALWAYS_RESTART);
        let vm = cluster.client(0)?.create_running(request).await?;
        let journal = Journal::follow(cluster, &vm.id);
        all.push(Guest { vm, journal });
    }
    Ok(all)
}

async fn inject_faults(cluster: &NamespaceCluster, options: &Options, sampler: &QemuSampler) -> Result<Report> {
    let mut guests = start_guests(cluster, options.guests).await?;
    let mut report = Report::default();
    let mut striker = FaultInjector {
        cluster,
        random: StdRng::seed_from_u64(options.seed),
        tally: BTreeMap::new(),
    };
    verify_guests(cluster, &mut guests, &mut report).await?;
    let faults = if options.quick {
        Fault::ALL.len()
    } else {
        options.faults
    };
    for number in 0..faults {
        // First each fault once, so that even a short run covers all of them.
        let any = Fault::ALL[striker.random.random_range(0..Fault::ALL.len())];
        let fault = Fault::ALL.get(number).copied().unwrap_or(any);
        let aim = &guests[striker.random.random_range(0..guests.len())];
        let (began, vm) = (Instant::now(), &aim.vm);
        eprintln!("{}/{faults}: {fault:?} of {} on {}", number + 1, vm.name, vm.host);
        aim.journal.take_longest_pause();
        let struck = striker.inject_replica_fault(fault, vm).await;
        struck.with_context(|| format!("{fault:?}, number {number}"))?;
        if fault.affects_only_replica() && aim.journal.until_more_writes().await.is_ok() {
            let pause_ms = u64::try_from(aim.journal.take_longest_pause().as_millis())?;
            let longest = report.max_pause_ms_by_kind.entry(fault).or_default();
            (*longest, report.max_pause_ms) = (pause_ms.max(*longest), pause_ms.max(report.max_pause_ms));
        }
        if fault == Fault::SlowLinkInJoin {
            // The comparison of the copies stops the guest, too, so the pause is taken before it.
            until_protected(&cluster.client_with_timeout(0, Duration::from_secs(60))?, &vm.id).await?;
            aim.journal.until_more_writes().await?;
            let pause_ms = u64::try_from(aim.journal.take_longest_pause().as_millis())?;
            report.max_resync_pause_ms = pause_ms.max(report.max_resync_pause_ms);
        }
        report.faults += 1;
        *report.kinds.entry(fault).or_default() += 1;
        if let Err(error) = verify_guests(cluster, &mut guests, &mut report).await {
            report.stuck += 1;
            report.problems.push(format!("{fault:?}, number {number}: {error:#}"));
        }
        let is_lost = guests.iter().any(|guest| guest.journal.summary().lost > 0);
        if !report.is_success() || is_lost || !sampler.double_runs().is_empty() {
            eprintln!("{}", cluster.log_tails(80));
            break;
        }
        eprintln!("  protected again after {:.1} s", began.elapsed().as_secs_f64());
    }
    for said in guests.iter().map(|guest| guest.journal.summary()) {
        report.acked += said.acked;
        report.lost_writes += said.lost;
        report.boots += said.boots;
        report.problems.extend(said.faults);
    }
    Ok(report)
}

/// Waits until all guests write and are protected, and compares their copies.
async fn verify_guests(cluster: &NamespaceCluster, guests: &mut [Guest], report: &mut Report) -> Result<()> {
    for host in 0..HOSTS {
        cluster.until_formed(host, HOSTS).await?;
    }
    let client = cluster.client_with_timeout(0, Duration::from_secs(60))?;
    for guest in guests {
        let began = Instant::now();
        // What the store says may be from before the fault, until the guest has written.
        let compared = loop {
            guest.journal.until_more_writes().await?;
            guest.vm = until_protected(&client, &guest.vm.id).await?;
            match compare_replicas(cluster, &client, &guest.vm, &guest.journal).await {
                Ok(Some(compared)) => break compared,
                unsettled if began.elapsed() < PROTECTED_TIMEOUT => eprintln!("  not compared yet: {unsettled:?}"),
                unsettled => anyhow::bail!("{} does not stay protected: {unsettled:?}", guest.vm.name),
            }
        };
        report.compared += 1;
        report.unequal += u32::from(!compared.are_equal);
        report.lost_writes += compared.lost as u64;
        guest.journal.until_more_writes().await?;
    }
    Ok(())
}

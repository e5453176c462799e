//! `torture ha`: random faults, one after the other, on a cluster that runs VMs. No VM may ever run twice or get lost,
//! and after each fault all must run again soon.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use plasmavmc_proto::api::Vm;
use plasmavmc_proto::api::vm::State;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde::Serialize;

use super::guests::{counter_guest, start_ledger_reader, until_ledger_entry};
use super::strikes::{Fault, FaultInjector};
use super::{LedgerEntry, LedgerReader, QemuSampler, create_leased, ha_vm_request};
use crate::lab::cluster::{Client, NamespaceCluster, until};
use crate::lab::hosts::HostDiskKind;

/// The promised limit: everything runs again this long after a fault is repaired.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the test waits, to distinguish slow from never.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const DISK_MIB: u32 = 256;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of faults
    #[arg(long, default_value_t = 300)]
    pub faults: u32,
    #[arg(long, default_value_t = 3)]
    pub hosts: usize,
    #[arg(long, default_value_t = 8)]
    pub vms: usize,
    /// Number of guests that count on a disk in a shared pool
    #[arg(long, default_value_t = 2)]
    pub guests: usize,
    /// The same seed gives the same order of faults
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Each fault twice
    #[arg(long)]
    pub quick: bool,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub faults: BTreeMap<Fault, u32>,
    pub struck: u32,
    /// Kinds of faults that never occurred.
    pub missed: Vec<Fault>,
    pub double_runs: usize,
    pub lost_vms: usize,
    /// VMs that were restarted after a fault that may only pause them.
    pub spurious_reboots: u32,
    /// Guests that rebooted although their process is the same, stopped writing, or wrote invalid data.
    pub guest_faults: Vec<String>,
    /// Boots that the guests recorded on their disks.
    pub guest_boots: usize,
    /// VMs that were started on another host.
    pub moves: u64,
    pub max_converge_s: f64,
    pub p50_converge_s: f64,
    /// Faults after which not everything ran in time.
    pub late: u32,
    /// The longest time between two samples of the processes.
    pub slowest_look_ms: u64,
    pub looks: u64,
    pub problems: Vec<String>,
    pub seconds: f64,
}

impl Report {
    /// Counts moved VMs, and VMs that the fault should not have changed. Returns how many VMs changed.
    fn record_vm_changes(&mut self, what: &str, fault: Fault, before: &VmsById, after: &VmsById) -> usize {
        let changed = changed_vms(before, after);
        let starts = after
            .iter()
            .map(|(id, vm)| vm.incarnation - before.get(id).map_or(0, |vm| vm.incarnation));
        self.moves += starts.sum::<u64>();
        if fault.only_pauses_vms() && !changed.is_empty() {
            self.spurious_reboots += u32::try_from(changed.len()).unwrap_or(u32::MAX);
            self.problems.push(format!("{what}: {}", changed.join("; ")));
        }
        changed.len()
    }

    fn record_totals(&mut self, mut converged: Vec<f64>, tally: BTreeMap<Fault, u32>) {
        converged.sort_by(f64::total_cmp);
        self.max_converge_s = converged.last().copied().unwrap_or_default();
        self.p50_converge_s = converged.get(converged.len() / 2).copied().unwrap_or_default();
        self.struck = tally.values().sum();
        self.missed = Fault::ALL
            .into_iter()
            .filter(|fault| !tally.contains_key(fault))
            .collect();
        self.faults = tally;
    }

    pub fn is_success(&self) -> bool {
        self.double_runs == 0
            && self.lost_vms == 0
            && self.spurious_reboots == 0
            && self.late == 0
            && self.missed.is_empty()
            && self.guest_faults.is_empty()
            && self.problems.is_empty()
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let began = Instant::now();
    let cluster = NamespaceCluster::build_with_pool(options.hosts, HostDiskKind::Limited { mib: DISK_MIB })?;
    let sampler = QemuSampler::start(cluster.lab().directory());
    let mut report = cluster.run(async || {
        cluster.form().await?;
        cluster.until_pool_shared().await?;
        inject_faults(&cluster, options, &sampler).await
    })?;
    let doubles = sampler.double_runs();
    for double in &doubles {
        report.problems.push(format!("{double:?}"));
    }
    report.double_runs = doubles.len();
    report.slowest_look_ms = sampler.max_gap_ms();
    report.looks = sampler.sample_count();
    report.seconds = began.elapsed().as_secs_f64();
    Ok(report)
}

/// Creates VMs without guests, and guests that count.
async fn create_vms(cluster: &NamespaceCluster, options: &Options) -> Result<Vec<CounterGuest>> {
    let client = cluster.client(0)?;
    for number in options.guests..options.vms {
        create_leased(&client, ha_vm_request(&format!("vm-{number}"))).await?;
    }
    let mut witnesses = Vec::new();
    for number in 0..options.guests.min(options.vms) {
        let vm = create_leased(&client, counter_guest(&format!("guest-{number}"))?).await?;
        witnesses.push(CounterGuest::attach(cluster, vm).await?);
    }
    Ok(witnesses)
}

async fn inject_faults(cluster: &NamespaceCluster, options: &Options, sampler: &QemuSampler) -> Result<Report> {
    let mut witnesses = create_vms(cluster, options).await?;
    let mut report = Report::default();
    let mut striker = FaultInjector {
        cluster,
        random: StdRng::seed_from_u64(options.seed),
        tally: BTreeMap::new(),
    };
    let mut converged = Vec::new();
    let mut before = until_all_run(cluster, options.hosts, sampler, options.vms).await?.0;
    let faults = match options.quick {
        true => 2 * u32::try_from(Fault::ALL.len())?,
        false => options.faults,
    };
    for number in 0..faults {
        // First each fault once, so that even a short run covers all of them.
        let fault = match Fault::ALL.get(usize::try_from(number)?) {
            Some(fault) => *fault,
            None => *Fault::ALL.choose(&mut striker.random).context("a fault")?,
        };
        striker
            .inject(fault)
            .await
            .with_context(|| format!("{fault:?}, number {number}"))?;
        let (after, took) = match until_all_run(cluster, options.hosts, sampler, options.vms).await {
            Ok(found) => found,
            Err(error) => {
                report.lost_vms += 1;
                report.problems.push(format!("{fault:?}, number {number}: {error:#}"));
                break;
            }
        };
        converged.push(took.as_secs_f64());
        report.late += u32::from(took > CONVERGE_TIMEOUT);
        for witness in &mut witnesses {
            let is_same = before.get(&witness.vm).map(process_and_host) == after.get(&witness.vm).map(process_and_host);
            report
                .guest_faults
                .extend(witness.check_still_writing(fault, is_same).await.err());
        }
        let changed = report.record_vm_changes(&format!("{fault:?}, number {number}"), fault, &before, &after);
        eprintln!(
            "  {}/{faults}: all run after {:.1} s, {} changed, {} doubles",
            number + 1,
            took.as_secs_f64(),
            changed,
            sampler.double_runs().len()
        );
        before = after;
        if !sampler.double_runs().is_empty() {
            break;
        }
    }
    report.record_totals(converged, striker.tally);
    for witness in &witnesses {
        let ledger = witness.reader.ledger();
        report.guest_boots += ledger.boots.len();
        report.guest_faults.extend(ledger.faults);
    }
    Ok(report)
}

/// A guest whose disk proves that it runs only once, and continues after a pause.
struct CounterGuest {
    vm: String,
    name: String,
    reader: LedgerReader,
    /// Its last write before the fault.
    before: LedgerEntry,
}

impl CounterGuest {
    async fn attach(cluster: &NamespaceCluster, vm: Vm) -> Result<Self> {
        let reader = start_ledger_reader(cluster, &vm.name)?;
        let before = until_ledger_entry(&reader, &format!("{} to count", vm.name), |_| true).await?;
        let (vm, name) = (vm.id, vm.name);
        Ok(Self {
            vm,
            name,
            reader,
            before,
        })
    }

    /// Checks that the guest keeps writing: in the same boot if the process is the same, otherwise in another one.
    async fn check_still_writing(&mut self, fault: Fault, is_same: bool) -> Result<(), String> {
        let before = self.before.clone();
        let what = format!("{} to write on", self.name);
        let wrote_on = |entry: &LedgerEntry| match is_same {
            true => *entry != before,
            false => entry.boot != before.boot,
        };
        let now = until_ledger_entry(&self.reader, &what, wrote_on).await;
        let now = now.map_err(|error| format!("{fault:?}: {error:#}"))?;
        self.before = now.clone();
        match is_same && now.boot != before.boot {
            true => Err(format!("{} was booted by {fault:?}: {before:?}, {now:?}", self.name)),
            false => Ok(()),
        }
    }
}

/// VMs by their ids.
pub type VmsById = BTreeMap<String, Vm>;

/// Waits until the first hosts all report the same running VMs, and these processes really run, because stored states
/// may be outdated. Also returns how long it took.
pub async fn until_all_run(
    cluster: &NamespaceCluster,
    hosts: usize,
    sampler: &QemuSampler,
    vms: usize,
) -> Result<(VmsById, Duration)> {
    let began = Instant::now();
    let clients: Vec<Client> = (0..hosts)
        .map(|host| cluster.client_with_timeout(host, Duration::from_secs(5)))
        .collect::<Result<_>>()?;
    let seen = until("all VMs to run", WAIT_TIMEOUT, async || {
        let seen = check_all_running(&clients, vms).await?;
        with_sampled_pids(seen, sampler)
    })
    .await?;
    Ok((seen, began.elapsed()))
}

/// Replaces each VM's process id by the one on this machine, because a host that was off starts numbering again. Fails
/// if a VM is reported as running but does not run.
fn with_sampled_pids(mut seen: VmsById, sampler: &QemuSampler) -> Result<VmsById, String> {
    let executing = sampler.running_qemus();
    for vm in seen.values_mut() {
        match executing.get(&vm.id).map(Vec::as_slice) {
            Some([pid]) => vm.pid = *pid,
            other => return Err(format!("{} is said to run on {}: {other:?}", vm.name, vm.host)),
        }
    }
    Ok(seen)
}

async fn check_all_running(clients: &[Client], vms: usize) -> Result<VmsById, String> {
    let mut first: Option<VmsById> = None;
    for client in clients {
        let listed = client.list_vms().await.map_err(|status| status.to_string())?;
        let wanted = listed.into_iter().filter(|vm| vm.power_on);
        let seen: VmsById = wanted.map(|vm| (vm.id.clone(), vm)).collect();
        if seen.len() != vms {
            return Err(format!("{} of {vms} VMs are there", seen.len()));
        }
        let is_well = |vm: &&Vm| vm.state() == State::Running && vm.qemu_state == "running";
        if let Some(vm) = seen.values().find(|vm| !is_well(vm)) {
            return Err(format!("{} is {:?} on {}: {}", vm.name, vm.state(), vm.host, vm.reason));
        }
        match &first {
            None => first = Some(seen),
            Some(first) if changed_vms(first, &seen).is_empty() => {}
            Some(_) => return Err("the hosts say different things".to_owned()),
        }
    }
    first.ok_or_else(|| "no host was asked".to_owned())
}

/// The VM's process and host.
fn process_and_host(vm: &Vm) -> (u32, &str, u64) {
    (vm.pid, &vm.host, vm.incarnation)
}

/// The VMs that changed their process or host.
fn changed_vms(before: &VmsById, after: &VmsById) -> Vec<String> {
    let pairs = before.iter().filter_map(|(id, vm)| Some((vm, after.get(id)?)));
    let others = pairs.filter(|(vm, other)| process_and_host(vm) != process_and_host(other));
    others
        .map(|(vm, other)| {
            format!(
                "{} was pid {} on {} as {}, is pid {} on {} as {}",
                vm.name, vm.pid, vm.host, vm.incarnation, other.pid, other.host, other.incarnation
            )
        })
        .collect()
}

//! `torture layers`: a fault in the middle of each snapshot, merge, revert, backup, restore and migration. Every snapshot
//! and backup must be a moment that the guest has lived through, and it may lose writes only by going back to one.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::Vm;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde::Serialize;
use serde_json::Value;

use super::{DISKS, UNPACK_SCRIPT, last_common_record, read_qcow2, run_script, two_disk_guest};
use crate::failover::guests::ALWAYS_RESTART;
use crate::failover::{FaultInjector, QemuSampler, signal};
use crate::lab::cluster::{NamespaceCluster, until};
use crate::replicas::faults::Fault as CopiesFault;
use crate::replicas::{Journal, PROTECTED_TIMEOUT, primary_and_replica, replica_daemons, until_protected};

const HOSTS: usize = 3;
const VM: &str = "pair";
const SERVER: &str = "plasmavmc-server";
/// Then the next step is to delete one.
const MAX_SNAPSHOTS: usize = 4;
const RESTIC_ENV: &str = "export RESTIC_REPOSITORY=$LAB/repository RESTIC_PASSWORD_FILE=$LAB/key\n";

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of faults
    #[arg(long, default_value_t = 300)]
    pub faults: u32,
    /// The same seed gives the same order of steps and faults, as long as they end alike
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Mostly moves the disks to another pool and back. The guest has no UEFI and no TPM then
    #[arg(long)]
    pub moves: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskOperation {
    Snapshot,
    Merge,
    Revert,
    Backup,
    Restore,
    Migrate,
    Scrub,
    Move,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    OwnerServerKilled,
    ReplicaServerKilled,
    /// The process that writes or reads the repository, and the programs that read or write the disks for it.
    WorkersKilled,
    OfCopies(CopiesFault),
    /// A power cut that does not wait for a failover.
    OwnerReset,
}

/// A move deletes the replica, which most other faults need.
const MOVE_FAULT_WEIGHTS: [(Fault, u32); 4] = [
    (Fault::OwnerServerKilled, 5),
    (Fault::ReplicaServerKilled, 1),
    (Fault::OfCopies(CopiesFault::QemuKilled), 3),
    (Fault::OwnerReset, 3),
];

/// What is quickly over comes more often.
const FAULT_WEIGHTS: [(Fault, u32); 14] = [
    (Fault::OwnerServerKilled, 12),
    (Fault::ReplicaServerKilled, 3),
    (Fault::WorkersKilled, 3),
    (Fault::OfCopies(CopiesFault::QemuKilled), 4),
    (Fault::OfCopies(CopiesFault::DaemonKilled), 3),
    (Fault::OfCopies(CopiesFault::OwnerPowerCut), 3),
    (Fault::OfCopies(CopiesFault::ReplicaPowerCut), 1),
    (Fault::OfCopies(CopiesFault::BothPowerCut), 1),
    (Fault::OfCopies(CopiesFault::DaemonStopped), 1),
    (Fault::OfCopies(CopiesFault::LinkCut), 1),
    (Fault::OfCopies(CopiesFault::SlowLink), 1),
    (Fault::OfCopies(CopiesFault::ReplicaDiskHangs), 1),
    (Fault::OfCopies(CopiesFault::ReplicaDiskFull), 1),
    (Fault::OfCopies(CopiesFault::OfAnyHost), 1),
];

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub faults: u32,
    /// Snapshots and backups that were made.
    pub points: usize,
    /// How often one was read: a snapshot after every fault, on every host that has it.
    pub readings: u32,
    pub torn_points: u32,
    /// How often the guest has booted from a snapshot or a backup.
    pub restored: u32,
    pub lost_writes: u64,
    pub acked: u64,
    /// Except during migrations, which have two processes: `torture migrate` checks those.
    pub double_runs: usize,
    /// How often each step was begun, and how often its command has succeeded.
    pub steps: BTreeMap<DiskOperation, (u32, u32)>,
    pub kinds: BTreeMap<String, u32>,
    pub problems: Vec<String>,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        (self.torn_points, self.lost_writes, self.double_runs) == (0, 0, 0) && self.problems.is_empty()
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let began = Instant::now();
    let cluster = NamespaceCluster::build_with_volatile_pools(HOSTS)?.with_spare_pool()?;
    let mut report = cluster.run(async || {
        cluster.form().await?;
        run_rounds(&cluster, options).await
    })?;
    report.seconds = began.elapsed().as_secs_f64();
    Ok(report)
}

struct Torture<'a> {
    cluster: &'a NamespaceCluster,
    striker: FaultInjector<'a>,
    vm: Vm,
    journal: Journal,
    moves: bool,
    /// The moments of the snapshots and backups that exist, by name or id.
    snapshots: BTreeMap<String, u64>,
    backups: BTreeMap<String, u64>,
    report: Report,
}

async fn run_rounds(cluster: &NamespaceCluster, options: &Options) -> Result<Report> {
    let mut request = two_disk_guest(VM, "default", 2)?;
    if !options.moves {
        crate::replicas::use_other_devices(&mut request, plasmavmc_proto::api::DiskBus::Sata);
    }
    request.restart = Some(ALWAYS_RESTART);
    let vm = cluster.client(0)?.create_running(request).await?;
    run_script(cluster, 0, "plasmavmc backup target add nas $LAB/repository >key").await?;
    let mut torture = Torture {
        cluster,
        striker: FaultInjector {
            cluster,
            random: StdRng::seed_from_u64(options.seed),
            tally: BTreeMap::new(),
        },
        moves: options.moves,
        journal: Journal::follow(cluster, &vm.id),
        vm,
        snapshots: BTreeMap::new(),
        backups: BTreeMap::new(),
        report: Report::default(),
    };
    torture.until_guest_healthy().await?;
    while torture.report.faults < options.faults && torture.report.is_success() {
        if let Err(error) = torture.run_round().await {
            torture
                .report
                .problems
                .push(format!("number {}: {error:#}", torture.report.faults));
        }
    }
    let checked = run_script(
        cluster,
        0,
        &format!("{RESTIC_ENV}restic --no-cache --no-lock check --read-data"),
    )
    .await;
    let (said, mut report) = (torture.journal.summary(), torture.report);
    report.problems.extend(checked.err().map(|error| format!("{error:#}")));
    report.problems.extend(said.faults);
    report.acked = said.acked;
    if !report.is_success() {
        eprintln!("{}", cluster.log_tails(60));
    }
    Ok(report)
}

impl DiskOperation {
    fn duration_ms(self) -> u64 {
        match self {
            Self::Snapshot | Self::Merge => 700,
            Self::Revert | Self::Move => 1000,
            Self::Backup | Self::Migrate | Self::Scrub => 2000,
            Self::Restore => 4500,
        }
    }
}

impl Torture<'_> {
    /// The next step, its command, and the moment that it takes the guest back to.
    fn choose_operation(&mut self) -> (DiskOperation, String, Option<u64>) {
        if self.moves && !self.report.faults.is_multiple_of(4) {
            return (
                DiskOperation::Move,
                format!(
                    "vm snapshot delete {VM} undo || :; for to in spare default; do timeout 100 plasmavmc vm move-disk {VM} $to; done"
                ),
                None,
            );
        }
        let random = &mut self.striker.random;
        let mut any = |points: &BTreeMap<String, u64>| {
            let all: Vec<(String, u64)> = points.clone().into_iter().collect();
            all.choose(random).cloned()
        };
        let (snapshot, backup) = (any(&self.snapshots), any(&self.backups));
        let is_full = self.snapshots.len() >= MAX_SNAPSHOTS;
        match (if is_full { 0 } else { random.random_range(0..17) }, snapshot, backup) {
            (0..2, Some((name, _)), _) => (DiskOperation::Merge, format!("vm snapshot delete {VM} {name}"), None),
            (2..4, Some((name, moment)), _) => (
                DiskOperation::Revert,
                format!("vm snapshot revert {VM} {name} --discard-undo"),
                Some(moment),
            ),
            (4 | 14, _, Some((id, moment))) => (
                DiskOperation::Restore,
                format!(
                    "backup restore {VM} --discard-undo --backup {id} {}",
                    if random.random() { "--live" } else { "" }
                ),
                Some(moment),
            ),
            (15.., ..) => (DiskOperation::Scrub, format!("vm scrub {VM}"), None),
            (5, ..) => (DiskOperation::Migrate, format!("vm migrate {VM}"), None),
            (6..9, ..) => (DiskOperation::Backup, format!("backup create {VM}"), None),
            _ => (
                DiskOperation::Snapshot,
                format!("vm snapshot create {VM} s{}", self.report.faults),
                None,
            ),
        }
    }

    async fn run_round(&mut self) -> Result<()> {
        let (cluster, began, before) = (self.cluster, Instant::now(), self.journal.summary());
        let (step, line, back_to) = self.choose_operation();
        let sampler = (step != DiskOperation::Migrate).then(|| QemuSampler::start(cluster.lab().directory()));
        let weights: &[_] = if self.moves {
            &MOVE_FAULT_WEIGHTS
        } else {
            &FAULT_WEIGHTS
        };
        let (fault, _) = *weights.choose_weighted(&mut self.striker.random, |(_, weight)| *weight)?;
        let after = Duration::from_millis(self.striker.random.random_range(0..step.duration_ms()));
        let (owner, replica) = primary_and_replica(cluster, &self.vm)?;
        let third = (0..HOSTS)
            .find(|host| ![owner, replica].contains(host))
            .context("a third host")?;
        self.report.faults += 1;
        eprintln!(
            "{}: {line}, and {fault:?} after {after:?}, on {}",
            self.report.faults, self.vm.host
        );
        let (command, typed) = (format!("timeout 100 plasmavmc {line}"), self.journal.summary().newest);
        let strikes = async {
            if step == DiskOperation::Move {
                self.until_move_phase(third).await?;
            }
            tokio::time::sleep(after).await;
            inject_fault(&mut self.striker, fault, &self.vm, (owner, replica)).await
        };
        let (ended, struck) = tokio::join!(run_script(cluster, third, &command), strikes);
        struck?;
        let counts = self.report.steps.entry(step).or_default();
        *counts = (counts.0 + 1, counts.1 + u32::from(ended.is_ok()));
        *self.report.kinds.entry(format!("{fault:?}")).or_default() += 1;
        self.until_guest_healthy().await?;
        if step == DiskOperation::Move {
            self.return_to_default_pool().await?;
        }
        self.report.double_runs += sampler.map_or(0, |sampler| sampler.double_runs().len());
        let said = self.journal.summary();
        match (&said.setbacks[before.setbacks.len()..], back_to) {
            ([], _) => ensure!(
                back_to.is_none_or(|moment| ended.is_err() || moment >= typed),
                "{line} has done nothing"
            ),
            ([found], Some(moment)) if *found == moment => self.report.restored += 1,
            _ => self.report.lost_writes += said.lost - before.lost,
        }
        if step == DiskOperation::Scrub {
            // No fault damages sealed data, so every checksum has to match.
            run_script(
                cluster,
                third,
                &format!("says 'no damage;.*no damage' plasmavmc vm scrub {VM}"),
            )
            .await?;
        }
        let known = self.report.points;
        self.verify_restore_points(typed..=said.newest + 1).await?;
        let makes_one = matches!(step, DiskOperation::Snapshot | DiskOperation::Backup) && ended.is_ok();
        ensure!(!makes_one || self.report.points > known, "{line} has left nothing");
        let outcome = ended.map_or_else(
            |error| error.to_string().lines().rev().take(2).collect(),
            |_| "done".to_owned(),
        );
        eprintln!("  after {:.1} s: {outcome}", began.elapsed().as_secs_f64());
        Ok(())
    }

    /// Waits for a random phase of one of the two moves. The last one is short, and matters most.
    async fn until_move_phase(&mut self, host: usize) -> Result<()> {
        let random = &mut self.striker.random;
        let pool = ["spare", "default"][random.random_range(0..2)];
        let phase = ["copying", "releasing", "committed", "committed"][random.random_range(0..4)];
        let script = format!(
            r#"until [[ $(plasmavmc kv get /vms/{}/points -o json | tr -d ' \n"') =~ pool:{pool},phase:{phase}|phase:{phase},pool:{pool} ]]; do ((SECONDS < 45)) || {{ echo missed; break; }}; done"#,
            self.vm.id
        );
        eprintln!(
            "  {phase} to {pool} {}",
            run_script(self.cluster, host, &script).await?.trim()
        );
        Ok(())
    }

    /// Also checks that no host keeps a file in the other pool.
    async fn return_to_default_pool(&mut self) -> Result<()> {
        let pools = (0..HOSTS)
            .map(|host| format!("{:?} ", self.cluster.dir_from_outside(host).join("pools/spare")))
            .collect::<String>();
        let script = format!(
            "soon refuses 'already in' plasmavmc vm move-disk {VM} default
            is_clean() {{ ls -A {pools} >left && ! grep {} left; }}; soon is_clean",
            self.vm.id
        );
        run_script(self.cluster, 0, &script).await?;
        self.until_guest_healthy().await
    }

    /// Waits until no job is open, the guest writes, and it is protected.
    async fn until_guest_healthy(&mut self) -> Result<()> {
        for host in 0..HOSTS {
            self.cluster.until_formed(host, HOSTS).await?;
        }
        let client = self.cluster.client_with_timeout(0, Duration::from_secs(60))?;
        let is_quiet = async || match client.open_operations().await {
            Ok(open) if open.is_empty() => Ok(()),
            open => Err(format!("{open:?}")),
        };
        until("all jobs to end", PROTECTED_TIMEOUT, is_quiet).await?;
        self.journal.until_more_writes().await?;
        self.vm = until_protected(&client, &self.vm.id).await?;
        self.journal.until_more_writes().await.map(drop)
    }

    /// Reads all snapshots, and the backups that are new. New ones have to be from `window`; others must not change.
    async fn verify_restore_points(&mut self, window: RangeInclusive<u64>) -> Result<()> {
        let (cluster, id) = (self.cluster, self.vm.id.clone());
        let mut read = Vec::new();
        let stored = run_script(
            cluster,
            0,
            &format!("plasmavmc kv get /vms/{id}/points -o json || true"),
        )
        .await?;
        let stored: Value = stored
            .find('{')
            .and_then(|start| serde_json::from_str(&stored[start..]).ok())
            .unwrap_or_default();
        let mut snapshots = BTreeMap::new();
        for snapshot in stored["value"]["snapshots"].as_array().into_iter().flatten() {
            let (name, tag) = (
                snapshot["name"].as_str().context("a name")?,
                snapshot["job"].as_str().context("a job")?,
            );
            let moments =
                snapshot_last_records(cluster, &id, &tag.replace('-', ""), snapshot["on_replicas"] == true).await?;
            ensure!(moments.len() >= 2, "a replica that is in sync lacks snapshot {name}");
            let known = self.snapshots.get(name).copied();
            let first = known.or(moments.first().copied().flatten());
            self.report.points += usize::from(known.is_none());
            snapshots.insert(name.to_owned(), first.unwrap_or_default());
            let is_right = |moment: u64| Some(moment) == first && (known.is_some() || window.contains(&moment));
            read.extend(
                moments
                    .iter()
                    .map(|moment| (name.to_owned(), *moment, moment.is_some_and(is_right))),
            );
        }
        self.snapshots = snapshots;
        let lab = cluster.lab().directory();
        for file in std::fs::read_dir(lab.join("repository/snapshots"))? {
            let name = file?.file_name().to_string_lossy().into_owned();
            if self.backups.contains_key(&name) || name.contains("tmp") {
                continue;
            }
            run_script(
                cluster,
                0,
                &format!("{RESTIC_ENV}{UNPACK_SCRIPT}unpack {name} a a.raw; unpack {name} b b.raw"),
            )
            .await?;
            let moment = last_common_record(&[std::fs::read(lab.join("a.raw"))?, std::fs::read(lab.join("b.raw"))?]);
            self.report.points += 1;
            self.backups.insert(name.clone(), moment.unwrap_or_default());
            read.push((name, moment, moment.is_some_and(|moment| window.contains(&moment))));
        }
        self.report.readings += u32::try_from(read.len())?;
        for (name, moment, _) in read.into_iter().filter(|(.., is_right)| !is_right) {
            self.report.torn_points += 1;
            self.report
                .problems
                .push(format!("{name} has {moment:?}; the guest was at {window:?}"));
        }
        Ok(())
    }
}

/// The moment of a snapshot on each host that has it.
async fn snapshot_last_records(
    cluster: &NamespaceCluster,
    vm: &str,
    tag: &str,
    on_replicas: bool,
) -> Result<Vec<Option<u64>>> {
    let tags = [Some(tag.to_owned()), on_replicas.then(|| format!("{tag}r"))];
    let mut moments = Vec::new();
    for (host, tag) in (0..HOSTS).flat_map(|host| tags.iter().flatten().map(move |tag| (host, tag))) {
        let files = DISKS.map(|disk| cluster.local_pool(host).join(format!("{disk}.{vm}.layer-{tag}")));
        // A merge may rename a layer below, or a host may remove a copy that is no longer needed.
        let read = until("a snapshot to be read", Duration::from_secs(20), async || {
            if !files.iter().all(|file| file.exists()) {
                return Ok(None);
            }
            let [first, second] = files.each_ref().map(|file| read_qcow2(file, cluster.lab().directory()));
            Ok::<_, anyhow::Error>(Some(last_common_record(&[first?, second?])))
        });
        moments.extend(read.await?);
    }
    Ok(moments)
}

async fn inject_fault(
    striker: &mut FaultInjector<'_>,
    fault: Fault,
    vm: &Vm,
    (owner, replica): (usize, usize),
) -> Result<()> {
    match fault {
        Fault::OwnerServerKilled => striker.kill_programs(owner, &[SERVER], Duration::ZERO).await,
        Fault::ReplicaServerKilled => striker.kill_programs(replica, &[SERVER], Duration::ZERO).await,
        Fault::WorkersKilled => {
            let is_worker = |pid: &u32| {
                std::fs::read_to_string(format!("/proc/{pid}/cmdline"))
                    .is_ok_and(|line| line.ends_with("plasmavmc-backup\0worker\0"))
            };
            let workers = striker.cluster.lab()[owner].processes().into_iter().filter(is_worker);
            let all: Vec<u32> = workers.chain(replica_daemons(striker.cluster, owner)).collect();
            if let Some(pid) = all.choose(&mut striker.random) {
                // It may have ended by itself.
                let _ = signal(*pid, Signal::KILL);
            }
            Ok(())
        }
        Fault::OwnerReset => {
            striker.cluster.lab()[owner].power_cut()?;
            striker.cluster.boot_host(owner)
        }
        Fault::OfCopies(fault) => striker.inject_replica_fault(fault, vm).await,
    }
}

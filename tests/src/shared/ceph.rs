//! The faults of a cluster whose disks are in Ceph.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use plasmavmc_proto::api::{DiskFormat, HaPolicy, Vm, vm::State};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde::Serialize;

use super::{Options, Report};
use crate::failover::guests::{ALWAYS_RESTART, workload_guest};
use crate::failover::strikes::Fault as HostFault;
use crate::failover::{
    FaultInjector, QemuSampler, create_leased_on, ha_vm_request, process_state, signal, until_failed_over,
};
use crate::lab::ceph::{CEPH_POOL, CephLab};
use crate::lab::cluster::{NamespaceCluster, until};
use crate::replicas::{Journal, PROTECTED_TIMEOUT};
use crate::snapshots::run_script;

const HOSTS: usize = 3;
const TIMED_FAILOVERS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    PowerCut,
    AllPowerCut,
    /// The host still reaches Ceph.
    CutFromCluster,
    CutFromCeph,
    /// Its VM is frozen for longer than Ceph's watch lasts, and is not moved.
    LongFreeze,
    QemuStopped,
    QemuKilled,
    /// Nothing freezes the old QEMU, so only Ceph keeps it from writing.
    GuardDisabled,
    OsdKilled,
    OsdStopped,
    MonitorKilled,
    /// The host of the VM loses its power while a monitor is down.
    PowerCutWithoutMonitor,
    /// A server, a host or a link fails during these.
    InMigration,
    InSnapshot,
    InBackup,
    /// One of the faults of `torture ha`.
    OfAnyHost,
}

const HOST_FAULTS: [HostFault; 6] = [
    HostFault::CutLeader,
    HostFault::CutOneWay,
    HostFault::SwitchOff,
    HostFault::LeaderKilled,
    HostFault::ServerStopped,
    HostFault::ServerAndGuardKilled,
];

/// A cluster with a pool in Ceph, and a guest that writes its journal there.
pub struct CephCluster<'a> {
    cluster: &'a NamespaceCluster,
    ceph: &'a CephLab,
    random: StdRng,
    pub vm: Vm,
    pub journal: Journal,
}

impl<'a> CephCluster<'a> {
    /// The cluster has been formed.
    pub async fn start(cluster: &'a NamespaceCluster, ceph: &'a CephLab, seed: u64) -> Result<Self> {
        let prelude = ceph.script_prelude()?;
        run_script(cluster, 0, &format!("{prelude}add_ceph_pool {CEPH_POOL}")).await?;
        let mut request = workload_guest("db", "journal", CEPH_POOL, 16)?;
        request
            .disks
            .iter_mut()
            .for_each(|disk| disk.set_format(DiskFormat::Qcow2));
        request.set_ha(HaPolicy::On);
        request.restart = Some(ALWAYS_RESTART);
        let vm = cluster.client(0)?.create_running(request).await?;
        let mut started = Self {
            journal: Journal::follow(cluster, &vm.id),
            random: StdRng::seed_from_u64(seed),
            cluster,
            ceph,
            vm,
        };
        started.until_settled().await.map(|()| started)
    }

    fn host(&self) -> Result<usize> {
        self.cluster.host_index(&self.vm.host)
    }

    /// Waits until all hosts offer the pool, and the guest writes with a lease.
    pub async fn until_settled(&mut self) -> Result<()> {
        for host in 0..HOSTS {
            self.cluster.until_formed(host, HOSTS).await?;
        }
        let client = self.cluster.client(0)?;
        until(
            "the pool on all hosts, and no operation",
            PROTECTED_TIMEOUT,
            async || {
                let (hosts, open) = (client.list_hosts().await?, client.open_operations().await?);
                let has_pool = hosts
                    .iter()
                    .all(|host| host.shared_pools.iter().any(|pool| pool == CEPH_POOL));
                ensure!(has_pool && open.is_empty(), "{hosts:?} {open:?}");
                Ok(())
            },
        )
        .await?;
        self.journal.until_more_writes().await?;
        let is_protected = |vm: &Vm| vm.state() == State::Running && vm.leased;
        self.vm = client
            .until_vm(&self.vm.id, "a lease", PROTECTED_TIMEOUT, is_protected)
            .await?;
        self.journal.until_more_writes().await.map(drop)
    }

    /// A random time is the purpose here: there is no condition to wait for.
    async fn hold(&mut self, ms: Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.random.random_range(ms))).await;
    }

    fn cut_from_cluster(&self, host: usize) -> Result<()> {
        let others: Vec<usize> = (0..HOSTS).filter(|other| *other != host).collect();
        Ok(self.cluster.lab().partition(&[&[host], &others])?)
    }

    /// The link goes first, because a machine without power does not close its connections.
    fn cut_power(&self, host: usize) -> Result<()> {
        self.ceph.cut_off(host)?;
        Ok(self.cluster.lab()[host].power_cut()?)
    }

    fn boot(&self, host: usize) -> Result<()> {
        self.cluster.lab().heal_network()?;
        self.cluster.boot_host(host)
    }

    async fn power_cycle(&mut self, host: usize) -> Result<()> {
        self.cut_power(host)?;
        self.hold(0..12_000).await;
        self.boot(host)
    }

    fn signal_all(pids: &[u32], with: Signal) -> Result<()> {
        pids.iter().try_for_each(|pid| signal(*pid, with))
    }

    /// Injects a fault, holds it, and repairs it.
    pub async fn inject(&mut self, fault: Fault) -> Result<()> {
        let (host, lab) = (self.host()?, self.cluster.lab());
        match fault {
            Fault::PowerCut => self.power_cycle(host).await?,
            Fault::AllPowerCut => {
                (0..HOSTS).try_for_each(|host| self.cut_power(host))?;
                (0..HOSTS).try_for_each(|host| self.boot(host))?;
            }
            Fault::CutFromCluster => {
                self.cut_from_cluster(host)?;
                self.hold(500..15_000).await;
            }
            Fault::CutFromCeph => {
                self.ceph.cut_off(host)?;
                self.hold(500..40_000).await;
            }
            Fault::LongFreeze => self.freeze_for_long().await?,
            Fault::QemuStopped => {
                let qemus = self.cluster.qemus(host);
                Self::signal_all(&qemus, Signal::STOP)?;
                self.hold(500..8000).await;
                Self::signal_all(&qemus, Signal::CONT)?;
            }
            Fault::QemuKilled => Self::signal_all(&self.cluster.qemus(host), Signal::KILL)?,
            Fault::GuardDisabled => self.fail_over_without_guard().await?,
            Fault::OsdKilled | Fault::OsdStopped | Fault::MonitorKilled | Fault::PowerCutWithoutMonitor => {
                self.fail_daemon(fault, host).await?;
            }
            Fault::InMigration => self.interrupt("vm migrate db", host).await?,
            Fault::InSnapshot => self.interrupt("vm snapshot create db one", host).await?,
            Fault::InBackup => self.interrupt("backup create db", host).await?,
            Fault::OfAnyHost => {
                let fault = HOST_FAULTS[self.random.random_range(0..HOST_FAULTS.len())];
                self.host_faults().inject(fault).await?;
            }
        }
        Ok(lab.heal_network()?)
    }

    fn host_faults(&mut self) -> FaultInjector<'a> {
        FaultInjector {
            cluster: self.cluster,
            random: StdRng::seed_from_u64(self.random.random()),
            tally: BTreeMap::new(),
        }
    }

    /// Without a quorum, the VM is frozen and stays on its host.
    async fn freeze_for_long(&mut self) -> Result<()> {
        let (listed, before) = (self.ceph.blocklist()?, self.vm.clone());
        self.cluster.lab().partition(&[&[0], &[1], &[2]])?;
        self.hold(40_000..41_000).await;
        self.cluster.lab().heal_network()?;
        self.until_settled().await?;
        // The host that returns last may be fenced.
        let has_stayed = self.vm.incarnation == before.incarnation;
        ensure!(!has_stayed || self.vm.pid == before.pid, "the VM was restarted");
        ensure!(
            !has_stayed || self.ceph.blocklist()?.iter().all(|it| listed.contains(it)),
            "a frozen VM was blocklisted"
        );
        Ok(())
    }

    /// The old guest goes on executing beside the new one. The journal notices if one of its writes succeeds.
    async fn fail_over_without_guard(&mut self) -> Result<()> {
        let host = self.host()?;
        let qemu = *self.cluster.qemus(host).first().context("no QEMU")?;
        let mut others = self.cluster.program_pids(host, "plasmavmc-guard");
        others.extend(self.cluster.program_pids(host, "plasmavmc-server"));
        let log = self
            .cluster
            .dir_from_outside(host)
            .join("run/vms")
            .join(&self.vm.id)
            .join("qemu.log");
        let boots = self.journal.summary().boots;
        Self::signal_all(&others, Signal::STOP)?;
        until_failed_over(self.cluster, (host + 1) % HOSTS, &self.vm, PROTECTED_TIMEOUT).await?;
        until(
            "the new guest, and an error in the old QEMU",
            PROTECTED_TIMEOUT,
            async || {
                let output = std::fs::read_to_string(&log)?;
                ensure!(
                    self.journal.summary().boots > boots && output.contains("rbd request failed"),
                    "{output}"
                );
                Ok(())
            },
        )
        .await?;
        self.journal.until_more_writes().await?;
        ensure!(
            matches!(process_state(qemu), 'R' | 'S' | 'D'),
            "the old QEMU was stopped after all"
        );
        Self::signal_all(&others, Signal::CONT)
    }

    async fn fail_daemon(&mut self, fault: Fault, host: usize) -> Result<()> {
        let daemon = match fault {
            Fault::OsdKilled | Fault::OsdStopped => format!("osd.{}", self.random.random_range(0..2)),
            _ => format!("mon.m{}", self.random.random_range(1..=3)),
        };
        let with = if fault == Fault::OsdStopped { "STOP" } else { "KILL" };
        self.ceph.run(&format!("kill -{with} $(<{daemon}.pid)"))?;
        if fault == Fault::PowerCutWithoutMonitor {
            self.power_cycle(host).await?;
        }
        self.hold(1000..20_000).await;
        match fault {
            Fault::OsdStopped => drop(self.ceph.run(&format!("kill -CONT $(<{daemon}.pid)"))?),
            _ => self.ceph.restart(&daemon)?,
        }
        // The next fault must not take the only copy.
        let is_whole = "ceph osd stat | grep -q '2 up' && ceph pg stat | grep -q '4 pgs: 4 active+clean;' && ceph mon stat | grep -q 'quorum 0,1,2'";
        self.ceph.run(&format!("until {is_whole}; do sleep 1; done")).map(drop)
    }

    /// Starts a command, and lets something fail while it runs.
    async fn interrupt(&mut self, command: &str, host: usize) -> Result<()> {
        let asked = (host + 1) % HOSTS;
        let prepare =
            "[[ -d nas ]] || plasmavmc backup target add nas $LAB/nas; plasmavmc vm snapshot delete db one || true";
        run_script(self.cluster, asked, prepare).await?;
        let arguments: Vec<&str> = command.split(' ').collect();
        let _call = self
            .cluster
            .spawn_program(asked, &self.cluster.programs().cli, &arguments)?;
        self.hold(100..2500).await;
        let victim = if self.random.random_bool(0.6) {
            host
        } else {
            self.random.random_range(0..HOSTS)
        };
        match self.random.random_range(0..4) {
            0 => return self.power_cycle(victim).await,
            1 => {
                return self
                    .host_faults()
                    .kill_programs(victim, &["plasmavmc-server"], Duration::ZERO)
                    .await;
            }
            2 => self.cut_from_cluster(victim)?,
            _ => self.ceph.cut_off(victim)?,
        }
        self.hold(500..12_000).await;
        Ok(())
    }

    /// The seconds from a power cut until the guest runs elsewhere, and the same for a VM without disks on its host.
    async fn time_failover(&mut self) -> Result<[f64; 2]> {
        let (host, client) = (self.host()?, self.cluster.client(0)?);
        let bare = create_leased_on(self.cluster, host, ha_vm_request("bare")).await?;
        self.until_settled().await?;
        ensure!(self.host()? == host, "the guest has moved");
        self.cut_power(host)?;
        let began = Instant::now();
        let time = async |vm| {
            until_failed_over(self.cluster, (host + 1) % HOSTS, vm, PROTECTED_TIMEOUT).await?;
            anyhow::Ok(began.elapsed().as_secs_f64())
        };
        let seconds = tokio::try_join!(time(&self.vm), time(&bare))?;
        self.boot(host)?;
        self.until_settled().await?;
        client.delete_vm(&bare.id, true).await?;
        Ok(seconds.into())
    }
}

pub(super) fn run(options: &Options, report: &mut Report) -> Result<()> {
    let cluster = NamespaceCluster::build_rebootable(HOSTS)?;
    let ceph = CephLab::start(cluster.lab(), true)?;
    let sampler = QemuSampler::start(cluster.lab().directory());
    cluster.run(async || {
        cluster.form().await?;
        let mut lab = CephCluster::start(&cluster, &ceph, options.seed).await?;
        let faults = if options.only.is_empty() {
            Fault::value_variants()
        } else {
            &options.only
        };
        for number in 0..options.ceph_faults {
            // First each fault once, so that even a short run covers all of them.
            let any = faults[lab.random.random_range(0..faults.len())];
            run_fault(&mut lab, faults.get(number).copied().unwrap_or(any), &sampler, report).await?;
            if !report.is_success() {
                eprintln!("{}", cluster.log_tails(60));
                return Ok(());
            }
        }
        let mut times = Vec::new();
        for _ in 0..TIMED_FAILOVERS {
            times.push(lab.time_failover().await?);
        }
        let median = |of: fn(&[f64; 2]) -> f64| {
            let mut values: Vec<f64> = times.iter().map(of).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        };
        report.ceph_failover_s = median(|[with_disk, _]| *with_disk);
        report.ceph_failover_extra_s = median(|[with_disk, without]| with_disk - without);
        let said = lab.journal.summary();
        (report.lost_writes, report.problems) = (said.lost, said.faults);
        Ok(())
    })
}

async fn run_fault(lab: &mut CephCluster<'_>, fault: Fault, sampler: &QemuSampler, report: &mut Report) -> Result<()> {
    let (began, doubles) = (Instant::now(), sampler.double_runs().len());
    report.ceph_faults += 1;
    *report.kinds.entry(fault).or_default() += 1;
    eprintln!("{}: {fault:?} on {}", report.ceph_faults, lab.vm.host);
    lab.inject(fault).await.with_context(|| format!("{fault:?}"))?;
    if let Err(error) = lab.until_settled().await {
        report.stuck += 1;
        report.problems.push(format!("{fault:?}: {error:#}"));
    }
    // These have two processes on purpose. If both guests wrote, the journal would show it.
    if !matches!(fault, Fault::GuardDisabled | Fault::InMigration) {
        report.double_runs += sampler.double_runs().len() - doubles;
    }
    let said = lab.journal.summary();
    (report.acked, report.lost_writes) = (said.acked, said.lost);
    report.problems.extend(said.faults);
    eprintln!("  protected again after {:.1?}", began.elapsed());
    Ok(())
}

//! Faults that aim at the two copies of one VM. Each is injected, held for a while, and repaired.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use plasmavmc_proto::api::Vm;
use rand::RngExt;
use rustix::process::Signal;
use serde::Serialize;

use super::{PROTECTED_TIMEOUT, disk_file, primary_and_replica, replica_daemons};
use crate::failover::strikes::{Fault as HostFault, FaultInjector};
use crate::failover::{leader, signal};

const SERVER: &str = "plasmavmc-server";

/// What can happen to a VM with a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    OwnerPowerCut,
    ReplicaPowerCut,
    BothPowerCut,
    /// The host that has just taken over loses its power, too.
    PowerCutInTakeover,
    QemuKilled,
    DaemonKilled,
    DaemonStopped,
    /// Between the two hosts only: both still reach the store.
    LinkCut,
    LinkOneWay,
    /// The owner sends less than its guests write.
    SlowLink,
    OwnerCutOff,
    ReplicaWriteErrors,
    OwnerWriteErrors,
    ReplicaDiskHangs,
    /// Half of the time, the replica then has to join again.
    ReplicaDiskFull,
    /// The replica is lost, and one of these follows while it leaves or joins again.
    ServerKilledInJoin,
    DaemonKilledInJoin,
    LeaderKilledInJoin,
    PowerCutInJoin,
    /// The replica joins again over a link that is slower than the guest.
    SlowLinkInJoin,
    StopAndStart,
    /// The disk grows, and one of the two servers may be killed meanwhile.
    Grow,
    /// One of the faults of `torture ha` that cut no power.
    OfAnyHost,
}

impl Fault {
    pub const ALL: [Self; 23] = [
        Self::OwnerPowerCut,
        Self::ReplicaPowerCut,
        Self::BothPowerCut,
        Self::PowerCutInTakeover,
        Self::QemuKilled,
        Self::DaemonKilled,
        Self::DaemonStopped,
        Self::LinkCut,
        Self::LinkOneWay,
        Self::SlowLink,
        Self::OwnerCutOff,
        Self::ReplicaWriteErrors,
        Self::OwnerWriteErrors,
        Self::ReplicaDiskHangs,
        Self::ReplicaDiskFull,
        Self::ServerKilledInJoin,
        Self::DaemonKilledInJoin,
        Self::LeaderKilledInJoin,
        Self::PowerCutInJoin,
        Self::SlowLinkInJoin,
        Self::StopAndStart,
        Self::Grow,
        Self::OfAnyHost,
    ];

    /// Whether only the replica fails, so that the guest must go on after a pause.
    pub fn affects_only_replica(self) -> bool {
        matches!(
            self,
            Self::ReplicaPowerCut
                | Self::DaemonKilled
                | Self::DaemonStopped
                | Self::ReplicaWriteErrors
                | Self::ReplicaDiskHangs
                | Self::ReplicaDiskFull
        )
    }
}

const HOST_FAULTS: [HostFault; 9] = [
    HostFault::Blink,
    HostFault::CutLeader,
    HostFault::CutOneWay,
    HostFault::SwitchOff,
    HostFault::LeaderKilled,
    HostFault::ServerRestarted,
    HostFault::ServerStopped,
    HostFault::GuardKilled,
    HostFault::ServerAndGuardKilled,
];

/// A fault of a file or a file system. It ends when this is dropped.
struct FileFault {
    path: PathBuf,
    repair: &'static str,
}

impl FileFault {
    /// Every write to the file fails, also through descriptors that are open.
    const IMMUTABLE: [&str; 2] = [r#"chattr +i "$0""#, r#"chattr -i "$0""#];
    const FROZEN: [&str; 2] = [r#"fsfreeze -f "$0""#, r#"fsfreeze -u "$0""#];
    const FULL: [&str; 2] = [
        r#"fallocate -l 1T "$0/filler" || [ -s "$0/filler" ]"#,
        r#"rm "$0/filler""#,
    ];

    fn inject([harm, repair]: [&'static str; 2], path: PathBuf) -> Result<Self> {
        let made = Command::new("sh").args(["-c", harm]).arg(&path).output()?;
        ensure!(made.status.success(), "{made:?}");
        Ok(Self { path, repair })
    }
}

impl Drop for FileFault {
    fn drop(&mut self) {
        // If this fails, the guests stay unprotected, which is reported.
        let _ = Command::new("sh").args(["-c", self.repair]).arg(&self.path).output();
    }
}

impl FaultInjector<'_> {
    /// A random time is the purpose here: there is no condition to wait for.
    async fn hold_random_time(&mut self, ms: Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.random.random_range(ms))).await;
    }

    async fn reboot_hosts(&mut self, hosts: &[usize], off_ms: Range<u64>) -> Result<()> {
        for host in hosts {
            self.cluster.lab()[*host].power_cut()?;
        }
        self.hold_random_time(off_ms).await;
        hosts.iter().try_for_each(|host| self.cluster.boot_host(*host))
    }

    fn signal_daemons(&self, host: usize, with: Signal) -> Result<()> {
        replica_daemons(self.cluster, host)
            .into_iter()
            .try_for_each(|pid| signal(pid, with))
    }

    /// Strikes a protected VM. Afterwards all hosts are on and serve.
    pub async fn inject_replica_fault(&mut self, fault: Fault, vm: &Vm) -> Result<()> {
        let (cluster, lab) = (self.cluster, self.cluster.lab());
        let (owner, replica) = primary_and_replica(cluster, vm)?;
        match fault {
            Fault::OwnerPowerCut => self.reboot_hosts(&[owner], 0..10_000).await?,
            Fault::ReplicaPowerCut => self.reboot_hosts(&[replica], 0..8000).await?,
            Fault::BothPowerCut => self.reboot_hosts(&[replica, owner], 0..2000).await?,
            Fault::PowerCutInTakeover => {
                self.reboot_hosts(&[owner], 5500..7000).await?;
                self.reboot_hosts(&[replica], 0..2000).await?;
            }
            Fault::QemuKilled => cluster
                .qemus(owner)
                .into_iter()
                .try_for_each(|pid| signal(pid, Signal::KILL))?,
            Fault::DaemonKilled => self.signal_daemons(replica, Signal::KILL)?,
            Fault::DaemonStopped => {
                self.signal_daemons(replica, Signal::STOP)?;
                self.hold_random_time(500..6000).await;
                self.signal_daemons(replica, Signal::CONT)?;
            }
            Fault::LinkCut | Fault::LinkOneWay | Fault::OwnerCutOff => {
                let others: Vec<usize> = (0..lab.hosts().len()).filter(|host| *host != owner).collect();
                match fault {
                    Fault::OwnerCutOff => lab.partition(&[&[owner], &others])?,
                    Fault::LinkCut => lab.partition(&[&[owner], &[replica]])?,
                    _ if self.random.random_bool(0.5) => lab.cut_one_way(owner, replica)?,
                    _ => lab.cut_one_way(replica, owner)?,
                }
                self.hold_random_time(500..10_000).await;
                lab.heal_network()?;
            }
            Fault::ReplicaWriteErrors | Fault::ReplicaDiskHangs | Fault::ReplicaDiskFull => {
                self.inject_pool_fault(fault, replica, vm).await?
            }
            Fault::OwnerWriteErrors => self.inject_pool_fault(fault, owner, vm).await?,
            Fault::StopAndStart => {
                let client = cluster.client(owner)?;
                client.stop_vm(&vm.id, false).await?;
                client.start_vm(&vm.id).await?;
            }
            Fault::SlowLink => self.slow_link(owner, None).await?,
            Fault::SlowLinkInJoin => self.slow_link(owner, Some(replica)).await?,
            Fault::Grow => self.grow_disk(vm, [owner, replica]).await?,
            Fault::OfAnyHost => {
                let fault = HOST_FAULTS[self.random.random_range(0..HOST_FAULTS.len())];
                self.inject(fault).await?;
            }
            Fault::ServerKilledInJoin
            | Fault::DaemonKilledInJoin
            | Fault::LeaderKilledInJoin
            | Fault::PowerCutInJoin => {
                self.inject_resync_fault(fault, owner, replica).await?;
            }
        }
        Ok(())
    }

    async fn inject_pool_fault(&mut self, fault: Fault, host: usize, vm: &Vm) -> Result<()> {
        let pool = self.cluster.local_pool(host);
        let (_broken, lasts_ms) = match fault {
            Fault::ReplicaDiskHangs => (FileFault::inject(FileFault::FROZEN, pool)?, 500..20_000),
            Fault::ReplicaDiskFull => (FileFault::inject(FileFault::FULL, pool)?, 500..8000),
            _ => (
                FileFault::inject(FileFault::IMMUTABLE, disk_file(self.cluster, host, vm))?,
                500..4000,
            ),
        };
        if fault == Fault::ReplicaDiskFull && self.random.random_bool(0.5) {
            self.signal_daemons(host, Signal::KILL)?;
        }
        self.hold_random_time(lasts_ms).await;
        Ok(())
    }

    /// `joining`: a replica that is lost meanwhile.
    async fn slow_link(&mut self, owner: usize, joining: Option<usize>) -> Result<()> {
        let slow = "qdisc add dev eth0 root tbf rate 400kbit burst 16k latency 300ms";
        self.run_on_host(owner, Path::new("tc"), slow).await?;
        if let Some(replica) = joining {
            self.signal_daemons(replica, Signal::KILL)?;
        }
        self.hold_random_time(if joining.is_some() { 10_000..20_000 } else { 2000..8000 })
            .await;
        self.run_on_host(owner, Path::new("tc"), "qdisc del dev eth0 root")
            .await
    }

    async fn run_on_host(&self, host: usize, program: &Path, line: &str) -> Result<()> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (is_done, said) = self
            .cluster
            .run_program(host, program, &words, PROTECTED_TIMEOUT)
            .await?;
        ensure!(is_done, "{line}: {said}");
        Ok(())
    }

    async fn grow_disk(&mut self, vm: &Vm, hosts: [usize; 2]) -> Result<()> {
        let disks = vm.spec.iter().flat_map(|spec| &spec.disks);
        let size_mb: u64 = disks.map(|disk| disk.size_mb).sum();
        let line = format!("vm update {} --size {}M", vm.name, size_mb + 1);
        self.run_on_host(hosts[0], &self.cluster.programs().cli, &line).await?;
        match hosts.get(self.random.random_range(0..=hosts.len())) {
            Some(host) => self.kill_programs(*host, &[SERVER], Duration::ZERO).await,
            None => Ok(()),
        }
    }

    async fn inject_resync_fault(&mut self, fault: Fault, owner: usize, replica: usize) -> Result<()> {
        let leads = leader(self.cluster, owner).await?;
        let either = if self.random.random_bool(0.7) { owner } else { replica };
        self.signal_daemons(replica, Signal::KILL)?;
        self.hold_random_time(50..500).await;
        match fault {
            Fault::ServerKilledInJoin => self.kill_programs(either, &[SERVER], Duration::ZERO).await,
            Fault::LeaderKilledInJoin => self.kill_programs(leads, &[SERVER], Duration::from_secs(2)).await,
            Fault::PowerCutInJoin => self.reboot_hosts(&[either], 0..8000).await,
            _ => self.signal_daemons(replica, Signal::KILL),
        }
    }
}

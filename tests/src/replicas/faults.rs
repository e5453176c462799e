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

use super::{PROTECTED_TIMEOUT, daemons, file_of, hosts_of};
use crate::failover::strikes::{Fault as HostFault, Striker};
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
    pub fn is_of_replica(self) -> bool {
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

const OF_ANY_HOST: [HostFault; 9] = [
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
struct Broken {
    path: PathBuf,
    repair: &'static str,
}

impl Broken {
    /// Every write to the file fails, also through descriptors that are open.
    const IMMUTABLE: [&str; 2] = [r#"chattr +i "$0""#, r#"chattr -i "$0""#];
    const FROZEN: [&str; 2] = [r#"fsfreeze -f "$0""#, r#"fsfreeze -u "$0""#];
    const FULL: [&str; 2] = [
        r#"fallocate -l 1T "$0/filler" || [ -s "$0/filler" ]"#,
        r#"rm "$0/filler""#,
    ];

    fn make([harm, repair]: [&'static str; 2], path: PathBuf) -> Result<Self> {
        let made = Command::new("sh").args(["-c", harm]).arg(&path).output()?;
        ensure!(made.status.success(), "{made:?}");
        Ok(Self { path, repair })
    }
}

impl Drop for Broken {
    fn drop(&mut self) {
        // If this fails, the guests stay unprotected, which is reported.
        let _ = Command::new("sh").args(["-c", self.repair]).arg(&self.path).output();
    }
}

impl Striker<'_> {
    /// A random time is the purpose here: there is no condition to wait for.
    async fn hold_for(&mut self, ms: Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.random.random_range(ms))).await;
    }

    async fn reboot(&mut self, hosts: &[usize], off_ms: Range<u64>) -> Result<()> {
        for host in hosts {
            self.cluster.lab()[*host].power_cut()?;
        }
        self.hold_for(off_ms).await;
        hosts.iter().try_for_each(|host| self.cluster.boot(*host))
    }

    fn signal_daemons(&self, host: usize, with: Signal) -> Result<()> {
        daemons(self.cluster, host)
            .into_iter()
            .try_for_each(|pid| signal(pid, with))
    }

    /// Strikes a protected VM. Afterwards all hosts are on and serve.
    pub async fn strike_copies(&mut self, fault: Fault, vm: &Vm) -> Result<()> {
        let (cluster, lab) = (self.cluster, self.cluster.lab());
        let (owner, replica) = hosts_of(cluster, vm)?;
        match fault {
            Fault::OwnerPowerCut => self.reboot(&[owner], 0..10_000).await?,
            Fault::ReplicaPowerCut => self.reboot(&[replica], 0..8000).await?,
            Fault::BothPowerCut => self.reboot(&[replica, owner], 0..2000).await?,
            Fault::PowerCutInTakeover => {
                self.reboot(&[owner], 5500..7000).await?;
                self.reboot(&[replica], 0..2000).await?;
            }
            Fault::QemuKilled => cluster
                .qemus(owner)
                .into_iter()
                .try_for_each(|pid| signal(pid, Signal::KILL))?,
            Fault::DaemonKilled => self.signal_daemons(replica, Signal::KILL)?,
            Fault::DaemonStopped => {
                self.signal_daemons(replica, Signal::STOP)?;
                self.hold_for(500..6000).await;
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
                self.hold_for(500..10_000).await;
                lab.heal()?;
            }
            Fault::ReplicaWriteErrors | Fault::ReplicaDiskHangs | Fault::ReplicaDiskFull => {
                self.strike_pool(fault, replica, vm).await?
            }
            Fault::OwnerWriteErrors => self.strike_pool(fault, owner, vm).await?,
            Fault::StopAndStart => {
                let client = cluster.client(owner)?;
                client.stop(&vm.id, false).await?;
                client.start(&vm.id).await?;
            }
            Fault::SlowLink => self.slow_link(owner, None).await?,
            Fault::SlowLinkInJoin => self.slow_link(owner, Some(replica)).await?,
            Fault::Grow => self.grow(vm, [owner, replica]).await?,
            Fault::OfAnyHost => {
                let fault = OF_ANY_HOST[self.random.random_range(0..OF_ANY_HOST.len())];
                self.strike(fault).await?;
            }
            Fault::ServerKilledInJoin
            | Fault::DaemonKilledInJoin
            | Fault::LeaderKilledInJoin
            | Fault::PowerCutInJoin => {
                self.strike_join(fault, owner, replica).await?;
            }
        }
        Ok(())
    }

    async fn strike_pool(&mut self, fault: Fault, host: usize, vm: &Vm) -> Result<()> {
        let pool = self.cluster.local_pool(host);
        let (_broken, lasts_ms) = match fault {
            Fault::ReplicaDiskHangs => (Broken::make(Broken::FROZEN, pool)?, 500..20_000),
            Fault::ReplicaDiskFull => (Broken::make(Broken::FULL, pool)?, 500..8000),
            _ => (
                Broken::make(Broken::IMMUTABLE, file_of(self.cluster, host, vm))?,
                500..4000,
            ),
        };
        if fault == Fault::ReplicaDiskFull && self.random.random_bool(0.5) {
            self.signal_daemons(host, Signal::KILL)?;
        }
        self.hold_for(lasts_ms).await;
        Ok(())
    }

    /// `joining`: a replica that is lost meanwhile.
    async fn slow_link(&mut self, owner: usize, joining: Option<usize>) -> Result<()> {
        let slow = "qdisc add dev eth0 root tbf rate 400kbit burst 16k latency 300ms";
        self.type_on(owner, Path::new("tc"), slow).await?;
        if let Some(replica) = joining {
            self.signal_daemons(replica, Signal::KILL)?;
        }
        self.hold_for(if joining.is_some() { 10_000..20_000 } else { 2000..8000 })
            .await;
        self.type_on(owner, Path::new("tc"), "qdisc del dev eth0 root").await
    }

    async fn type_on(&self, host: usize, program: &Path, line: &str) -> Result<()> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (is_done, said) = self
            .cluster
            .run_program(host, program, &words, PROTECTED_TIMEOUT)
            .await?;
        ensure!(is_done, "{line}: {said}");
        Ok(())
    }

    async fn grow(&mut self, vm: &Vm, hosts: [usize; 2]) -> Result<()> {
        let disks = vm.spec.iter().flat_map(|spec| &spec.disks);
        let size_mb: u64 = disks.map(|disk| disk.size_mb).sum();
        let line = format!("vm update {} --size {}M", vm.name, size_mb + 1);
        self.type_on(hosts[0], &self.cluster.programs().cli, &line).await?;
        match hosts.get(self.random.random_range(0..=hosts.len())) {
            Some(host) => self.kill(*host, &[SERVER], Duration::ZERO).await,
            None => Ok(()),
        }
    }

    async fn strike_join(&mut self, fault: Fault, owner: usize, replica: usize) -> Result<()> {
        let leads = leader(self.cluster, owner).await?;
        let either = if self.random.random_bool(0.7) { owner } else { replica };
        self.signal_daemons(replica, Signal::KILL)?;
        self.hold_for(50..500).await;
        match fault {
            Fault::ServerKilledInJoin => self.kill(either, &[SERVER], Duration::ZERO).await,
            Fault::LeaderKilledInJoin => self.kill(leads, &[SERVER], Duration::from_secs(2)).await,
            Fault::PowerCutInJoin => self.reboot(&[either], 0..8000).await,
            _ => self.signal_daemons(replica, Signal::KILL),
        }
    }
}

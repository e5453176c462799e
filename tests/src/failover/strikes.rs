//! Faults of hosts, networks and processes: each is injected, held for a while, and repaired.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use super::leader;
use crate::lab::cluster::NamespaceCluster;

/// What can happen to a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    PowerCut,
    PowerCutLeader,
    /// A cut that is shorter than the time until a host is fenced: nothing may be started elsewhere.
    Blink,
    Cut,
    CutLeader,
    /// The host receives but cannot send, or the other way round.
    CutOneWay,
    /// All hosts are cut off from each other.
    SwitchOff,
    /// The same, for less time than it takes to fence a host.
    SwitchBlink,
    ServerKilled,
    LeaderKilled,
    /// The server is back before its lease expires.
    ServerRestarted,
    ServerStopped,
    GuardKilled,
    ServerAndGuardKilled,
    DiskFull,
    AllPowerCut,
}

impl Fault {
    pub const ALL: [Fault; 16] = [
        Fault::PowerCut,
        Fault::PowerCutLeader,
        Fault::Blink,
        Fault::Cut,
        Fault::CutLeader,
        Fault::CutOneWay,
        Fault::SwitchOff,
        Fault::SwitchBlink,
        Fault::ServerKilled,
        Fault::LeaderKilled,
        Fault::ServerRestarted,
        Fault::ServerStopped,
        Fault::GuardKilled,
        Fault::ServerAndGuardKilled,
        Fault::DiskFull,
        Fault::AllPowerCut,
    ];

    /// Whether all VMs must keep their processes: such a fault may only pause them.
    pub fn only_pauses_vms(self) -> bool {
        matches!(
            self,
            Fault::Blink | Fault::SwitchBlink | Fault::ServerRestarted | Fault::GuardKilled
        )
    }

    /// In milliseconds. A blink can end at any time before the host is fenced, even after it has frozen its VMs.
    fn duration_range_ms(self) -> std::ops::Range<u64> {
        match self {
            Fault::Blink | Fault::SwitchBlink => 500..4800,
            Fault::ServerRestarted => 0..1000,
            Fault::GuardKilled => 0..500,
            Fault::ServerStopped => 500..9000,
            Fault::AllPowerCut => 0..2000,
            Fault::SwitchOff => 2000..12_000,
            _ => 1000..12_000,
        }
    }
}

/// Injects faults into a cluster.
pub struct FaultInjector<'a> {
    pub cluster: &'a NamespaceCluster,
    pub random: StdRng,
    pub tally: BTreeMap<Fault, u32>,
}

impl FaultInjector<'_> {
    /// Injects a fault, holds it, and repairs it. Afterwards all hosts are on and serve.
    pub async fn inject(&mut self, fault: Fault) -> Result<()> {
        let hosts = self.cluster.lab().hosts().len();
        let leads = leader(self.cluster, self.random.random_range(0..hosts)).await?;
        let any = self.random.random_range(0..hosts);
        let followers: Vec<usize> = (0..hosts).filter(|host| *host != leads).collect();
        let follower = *followers.choose(&mut self.random).context("a follower")?;
        let held = Duration::from_millis(self.random.random_range(fault.duration_range_ms()));
        eprintln!(
            "{fault:?} for {held:?} (leader h{}, other h{}, any h{})",
            leads + 1,
            follower + 1,
            any + 1
        );
        match fault {
            Fault::PowerCut => self.power_cycle(&[follower], held).await?,
            Fault::PowerCutLeader => self.power_cycle(&[leads], held).await?,
            Fault::AllPowerCut => self.power_cycle(&(0..hosts).collect::<Vec<_>>(), held).await?,
            Fault::Blink | Fault::Cut => self.isolate_host(follower, held).await?,
            Fault::CutLeader => self.isolate_host(leads, held).await?,
            Fault::CutOneWay => self.cut_one_way(any, held).await?,
            Fault::SwitchOff | Fault::SwitchBlink => self.isolate_all_hosts(held).await?,
            Fault::ServerKilled => self.kill_programs(follower, &["plasmavmc-server"], held).await?,
            Fault::LeaderKilled => self.kill_programs(leads, &["plasmavmc-server"], held).await?,
            Fault::ServerRestarted => self.kill_programs(any, &["plasmavmc-server"], held).await?,
            Fault::GuardKilled => self.kill_guard(any, held).await?,
            Fault::ServerAndGuardKilled => {
                self.kill_programs(any, &["plasmavmc-guard", "plasmavmc-server"], held)
                    .await?
            }
            Fault::ServerStopped => self.pause_server(any, held).await?,
            Fault::DiskFull => self.fill_disk(any, held).await?,
        }
        *self.tally.entry(fault).or_default() += 1;
        Ok(())
    }

    /// A fixed time is the purpose here: there is no condition to wait for.
    async fn hold_fault(held: Duration) {
        tokio::time::sleep(held).await;
    }

    /// Cuts the power of these hosts, and turns them on again in any order.
    pub async fn power_cycle(&mut self, hosts: &[usize], held: Duration) -> Result<()> {
        for host in hosts {
            self.cluster.lab()[*host].power_cut()?;
        }
        Self::hold_fault(held).await;
        let mut back = hosts.to_vec();
        back.shuffle(&mut self.random);
        for host in back {
            self.cluster.lab()[host].power_on()?;
            self.cluster.start_server(host, &[])?;
        }
        Ok(())
    }

    async fn isolate_host(&self, island: usize, held: Duration) -> Result<()> {
        let hosts = self.cluster.lab().hosts().len();
        let mainland: Vec<usize> = (0..hosts).filter(|host| *host != island).collect();
        self.cluster.lab().partition(&[&[island], &mainland])?;
        Self::hold_fault(held).await;
        Ok(self.cluster.lab().heal_network()?)
    }

    async fn cut_one_way(&mut self, host: usize, held: Duration) -> Result<()> {
        if self.random.random_bool(0.5) {
            self.cluster.lab().block_inbound(host)?;
        } else {
            self.cluster.lab().block_outbound(host)?;
        }
        Self::hold_fault(held).await;
        Ok(self.cluster.lab().heal_network()?)
    }

    async fn isolate_all_hosts(&self, held: Duration) -> Result<()> {
        let hosts: Vec<[usize; 1]> = (0..self.cluster.lab().hosts().len()).map(|host| [host]).collect();
        let alone: Vec<&[usize]> = hosts.iter().map(<[usize; 1]>::as_slice).collect();
        self.cluster.lab().partition(&alone)?;
        Self::hold_fault(held).await;
        Ok(self.cluster.lab().heal_network()?)
    }

    /// Kills programs of a host, and starts its server again.
    pub async fn kill_programs(&self, host: usize, programs: &[&str], held: Duration) -> Result<()> {
        for program in programs {
            for pid in self.cluster.program_pids(host, program) {
                signal(pid, Signal::KILL)?;
            }
        }
        Self::hold_fault(held).await;
        self.cluster.start_server(host, &[])
    }

    async fn kill_guard(&self, host: usize, held: Duration) -> Result<()> {
        for pid in self.cluster.program_pids(host, "plasmavmc-guard") {
            signal(pid, Signal::KILL)?;
        }
        Self::hold_fault(held).await;
        Ok(())
    }

    async fn pause_server(&self, host: usize, held: Duration) -> Result<()> {
        let pids = self.cluster.program_pids(host, "plasmavmc-server");
        for pid in &pids {
            signal(*pid, Signal::STOP)?;
        }
        Self::hold_fault(held).await;
        for pid in pids {
            signal(pid, Signal::CONT)?;
        }
        Ok(())
    }

    async fn fill_disk(&self, host: usize, held: Duration) -> Result<()> {
        self.cluster.lab()[host].fill_disk()?;
        Self::hold_fault(held).await;
        Ok(self.cluster.lab()[host].free_disk()?)
    }
}

/// Signals a process of the lab that was found a moment ago. If it has just ended, it needs no signal.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("a pid")?;
    match kill_process(pid, signal) {
        Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

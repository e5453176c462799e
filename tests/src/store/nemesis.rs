//! Injects a fault into the fleet, holds it, and repairs it.

use std::time::{Duration, Instant};

use anyhow::Context;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tracing::debug;

use super::faults::{Fault, FaultCounts};
use crate::lab::store::{ExpectedCluster, StoreCluster};

/// How long a membership change may take if there is no other fault.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(40);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Injects faults into a fleet.
#[derive(Debug)]
pub struct Nemesis<'a> {
    pub fleet: &'a StoreCluster<'a>,
    pub random: StdRng,
    pub tally: FaultCounts,
}

impl Nemesis<'_> {
    /// Injects the faults in turn until `end`, each at least once.
    pub async fn inject_until(&mut self, faults: &[Fault], end: Instant) -> anyhow::Result<()> {
        if faults.is_empty() {
            return Ok(());
        }
        for round in 0.. {
            for fault in faults {
                if round > 0 && Instant::now() >= end {
                    return Ok(());
                }
                debug!(?fault, "striking");
                self.inject_fault(*fault)
                    .await
                    .with_context(|| format!("striking with {fault:?}"))?;
                self.sleep_random(50..300).await;
            }
        }
        Ok(())
    }

    async fn inject_fault(&mut self, fault: Fault) -> anyhow::Result<()> {
        match fault {
            Fault::KillOne => self.kill_random_members(fault, 1).await,
            Fault::KillLeader => self.kill_leader().await,
            Fault::KillAll => self.kill_random_members(fault, usize::MAX).await,
            Fault::PowerCut => self.cut_power().await,
            Fault::Pause => self.pause_member().await,
            Fault::PartitionLeaderMinority
            | Fault::PartitionLeaderMajority
            | Fault::PartitionBridge
            | Fault::PartitionOneWay => self.partition_network(fault).await,
            Fault::Membership => self.replace_member().await,
            Fault::Resize => self.resize_cluster().await,
            Fault::Snapshot => self.snapshot_and_kill().await,
            Fault::DiskFull => self.fill_disks().await,
        }
    }

    /// A fixed time is the purpose here: there is no condition to wait for.
    async fn sleep_random(&mut self, millis: std::ops::Range<u64>) {
        let pause = Duration::from_millis(self.random.random_range(millis));
        tokio::time::sleep(pause).await;
    }

    fn shuffled_hosts(&mut self) -> Vec<usize> {
        let mut hosts = self.fleet.member_hosts();
        hosts.shuffle(&mut self.random);
        hosts
    }

    /// The leader first, then the others at random. Without a leader, all are in random order.
    async fn hosts_leader_first(&mut self) -> Vec<usize> {
        let leader = self.fleet.leader().await;
        let mut hosts = self.shuffled_hosts();
        hosts.sort_by_key(|host| Some(*host) != leader);
        hosts
    }

    async fn kill_random_members(&mut self, fault: Fault, count: usize) -> anyhow::Result<()> {
        let victims: Vec<usize> = self.shuffled_hosts().into_iter().take(count).collect();
        self.kill_members(fault, &victims).await
    }

    async fn kill_leader(&mut self) -> anyhow::Result<()> {
        let victim = self.hosts_leader_first().await[0];
        self.kill_members(Fault::KillLeader, &[victim]).await
    }

    async fn kill_members(&mut self, fault: Fault, victims: &[usize]) -> anyhow::Result<()> {
        for victim in victims {
            self.tally.kills += u64::from(self.fleet.kill(*victim));
        }
        self.tally.record(fault);
        // Covers an immediate restart, one during the election, and one after it.
        self.sleep_random(0..900).await;
        for victim in victims {
            self.fleet.restart(*victim)?;
        }
        self.sleep_random(100..700).await;
        Ok(())
    }

    async fn cut_power(&mut self) -> anyhow::Result<()> {
        let hosts = self.shuffled_hosts();
        let count = self.random.random_range(1..=hosts.len());
        for host in &hosts[..count] {
            self.tally.kills += u64::from(self.fleet.power_cycle(*host)?);
        }
        self.tally.record(Fault::PowerCut);
        self.sleep_random(0..500).await;
        for host in &hosts[..count] {
            self.fleet.restart(*host)?;
        }
        self.sleep_random(100..700).await;
        Ok(())
    }

    async fn pause_member(&mut self) -> anyhow::Result<()> {
        let hosts = self.hosts_leader_first().await;
        let victim = if self.random.random_bool(0.7) {
            hosts[0]
        } else {
            hosts[hosts.len() - 1]
        };
        self.fleet.pause(victim);
        self.tally.record(Fault::Pause);
        self.sleep_random(500..3000).await;
        self.fleet.resume(victim);
        self.sleep_random(100..500).await;
        Ok(())
    }

    async fn partition_network(&mut self, fault: Fault) -> anyhow::Result<()> {
        let hosts = self.hosts_leader_first().await;
        let lab = self.fleet.lab();
        let minority = (hosts.len() - 1) / 2;
        match fault {
            Fault::PartitionLeaderMinority => lab.partition(&[&hosts[..minority], &hosts[minority..]])?,
            Fault::PartitionLeaderMajority => {
                let majority = hosts.len() - minority;
                lab.partition(&[&hosts[..majority], &hosts[majority..]])?;
            }
            Fault::PartitionBridge => {
                // Chance decides whether the leader is the bridge or on one side.
                let mut hosts = hosts;
                hosts.shuffle(&mut self.random);
                let bridge = hosts.len() / 2;
                lab.partition(&[&hosts[..=bridge], &hosts[bridge..]])?;
            }
            _ => {
                let other = *hosts[1..]
                    .choose(&mut self.random)
                    .context("nobody to be cut off from")?;
                let (from, to) = if self.random.random() {
                    (hosts[0], other)
                } else {
                    (other, hosts[0])
                };
                lab.cut_one_way(from, to)?;
            }
        }
        self.tally.record(fault);
        self.sleep_random(1000..3000).await;
        lab.heal_network()?;
        self.sleep_random(100..500).await;
        Ok(())
    }

    /// Removes a member, and adds a new one on its host.
    async fn replace_member(&mut self) -> anyhow::Result<()> {
        let hosts = self.shuffled_hosts();
        self.await_voters(hosts.len()).await?;
        self.remove_member(hosts[0]).await?;
        self.sleep_random(0..500).await;
        self.fleet.join(hosts[0])?;
        self.await_voters(hosts.len()).await?;
        self.tally.record(Fault::Membership);
        Ok(())
    }

    async fn resize_cluster(&mut self) -> anyhow::Result<()> {
        let normal = self.fleet.member_hosts().len();
        let spare = self.fleet.spare_hosts();
        self.await_voters(normal).await?;
        if spare.is_empty() {
            self.remove_members(2).await?;
            self.add_members(2).await?;
        } else {
            self.add_members(spare.len()).await?;
            self.remove_members(spare.len()).await?;
        }
        self.await_voters(normal).await?;
        self.tally.record(Fault::Resize);
        Ok(())
    }

    async fn add_members(&mut self, by: usize) -> anyhow::Result<()> {
        let target = self.fleet.member_hosts().len() + by;
        for host in self.fleet.spare_hosts().into_iter().take(by) {
            self.fleet.join(host)?;
        }
        self.await_voters(target).await
    }

    async fn remove_members(&mut self, by: usize) -> anyhow::Result<()> {
        for host in self.shuffled_hosts().into_iter().take(by) {
            self.remove_member(host).await?;
        }
        Ok(())
    }

    /// Removes a host's member from the cluster and ends it. Its directory is deleted only after the others have
    /// confirmed the removal: a voter that loses its state could vote twice.
    async fn remove_member(&mut self, host: usize) -> anyhow::Result<()> {
        let id = self.fleet.member_id(host).await?;
        let others: Vec<usize> = self
            .fleet
            .member_hosts()
            .into_iter()
            .filter(|other| *other != host)
            .collect();
        let end = Instant::now() + MEMBERSHIP_TIMEOUT;
        let mut last = String::new();
        while Instant::now() < end {
            let other = self.fleet.client(
                *others.choose(&mut self.random).context("the last member")?,
                CALL_TIMEOUT,
            )?;
            if let Err(failure) = other.remove_member(id).await {
                last = failure.to_string();
            }
            let status = other.status().await;
            if status
                .is_ok_and(|status| !status.members.is_empty() && status.members.iter().all(|member| member.id != id))
            {
                return self.fleet.destroy_member(host);
            }
            self.sleep_random(100..200).await;
        }
        anyhow::bail!("member {id} could not be removed within {MEMBERSHIP_TIMEOUT:?}: {last}")
    }

    async fn await_voters(&self, voters: usize) -> anyhow::Result<()> {
        let expected = ExpectedCluster {
            voters,
            same_state: false,
        };
        self.fleet.await_converged(expected, MEMBERSHIP_TIMEOUT).await
    }

    /// Takes snapshots on all members, and kills one around that time.
    async fn snapshot_and_kill(&mut self) -> anyhow::Result<()> {
        let hosts = self.shuffled_hosts();
        let clients = hosts
            .iter()
            .map(|host| self.fleet.client(*host, CALL_TIMEOUT))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let made = futures::future::join_all(clients.iter().map(|client| client.snapshot())).await;
        if made.iter().any(Result::is_ok) {
            self.tally.record(Fault::Snapshot);
        }
        let interrupted = clients[0].clone();
        let making = tokio::spawn(async move { interrupted.snapshot().await });
        self.sleep_random(0..50).await;
        self.tally.kills += u64::from(self.fleet.kill(hosts[0]));
        // The kill interrupts it on purpose, so its result does not matter.
        let _ = making.await;
        self.sleep_random(0..500).await;
        self.fleet.restart(hosts[0])
    }

    async fn fill_disks(&mut self) -> anyhow::Result<()> {
        let hosts = self.hosts_leader_first().await;
        let count = if self.random.random_bool(0.3) { hosts.len() } else { 1 };
        for host in &hosts[..count] {
            self.fleet.lab()[*host].fill_disk()?;
        }
        self.tally.record(Fault::DiskFull);
        self.sleep_random(500..2500).await;
        for host in &hosts[..count] {
            self.fleet.lab()[*host].free_disk()?;
        }
        self.sleep_random(300..800).await;
        Ok(())
    }

    /// Repairs all faults that may still be active, and starts every member that is not running.
    pub fn repair_all(fleet: &StoreCluster<'_>) -> anyhow::Result<()> {
        fleet.lab().heal_network()?;
        for host in fleet.lab().hosts() {
            host.free_disk()?;
            host.power_on()?;
        }
        for host in fleet.member_hosts() {
            fleet.resume(host);
            fleet.restart(host)?;
        }
        Ok(())
    }
}

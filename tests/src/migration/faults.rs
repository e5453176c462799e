//! What can happen in the middle of a migration, and when.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use plasmavmc_proto::api::{CancelOperationRequest, Operation};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use serde::Serialize;

use super::{HOSTS, SETTLE_TIMEOUT, start_migration, vm_qemus};
use crate::failover::{leader, signal};
use crate::lab::cluster::{NamespaceCluster, until};
use crate::operations::FAILPOINT_ENV;

/// Lets the memory of a micro guest take about two seconds, so that a random time meets it.
const SLOW_BANDWIDTH_MB: u64 = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Side {
    Source,
    Destination,
}

/// The failpoints of a migration, and whose server reaches them.
pub const FAILPOINTS: [(&str, Side); 11] = [
    ("migration-receive-before", Side::Destination),
    ("migration-receive-after", Side::Destination),
    ("migration-write-after", Side::Destination),
    ("migration-send-before", Side::Source),
    ("migration-send-after", Side::Source),
    ("migration-commit-before", Side::Source),
    ("migration-commit-after", Side::Source),
    ("kill-before", Side::Source),
    ("migration-arrive-before", Side::Destination),
    ("migration-arrive-after", Side::Destination),
    ("migration-write-before", Side::Destination),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    Nothing,
    Cancel,
    ServerKilled,
    LeaderKilled,
    GuardKilled,
    /// Between the two hosts only.
    LinkCut,
    /// For long enough to be fenced.
    CutOff,
    QemuKilled,
    PowerCut,
}

impl Fault {
    const ALL: [Self; 9] = [
        Self::Nothing,
        Self::Cancel,
        Self::ServerKilled,
        Self::LeaderKilled,
        Self::GuardKilled,
        Self::LinkCut,
        Self::CutOff,
        Self::QemuKilled,
        Self::PowerCut,
    ];
}

/// One migration, and what goes wrong in it.
#[derive(Debug, Clone, Copy)]
pub struct FaultCase {
    /// The server that dies at a failpoint, which holds the migration at this step. `None`: the fault comes at any time.
    pub step: Option<(&'static str, Side)>,
    pub fault: Fault,
    pub victim: Side,
    after: Duration,
}

impl FaultCase {
    /// The first cases are the failpoints, each without another fault.
    pub fn nth(number: usize, random: &mut StdRng) -> Self {
        let any = Self {
            step: FAILPOINTS.get(random.random_range(0..2 * FAILPOINTS.len())).copied(),
            fault: Fault::ALL[random.random_range(1..Fault::ALL.len())],
            victim: [Side::Source, Side::Destination][random.random_range(0..2)],
            after: Duration::from_millis(random.random_range(0..3000)),
        };
        match FAILPOINTS.get(number) {
            Some(step) => Self {
                step: Some(*step),
                fault: Fault::Nothing,
                ..any
            },
            None => any,
        }
    }

    /// Whether the fault may cost a guest its memory, if it strikes the host that has the VM.
    pub fn may_crash_guest(&self) -> bool {
        match self.fault {
            Fault::CutOff | Fault::QemuKilled | Fault::PowerCut => true,
            // With a dead server, each of these is a second failure, which may end the lease of either host.
            Fault::LinkCut | Fault::LeaderKilled | Fault::ServerKilled => self.step.is_some(),
            Fault::Nothing | Fault::Cancel | Fault::GuardKilled => false,
        }
    }

    /// Begins the migration, strikes, and repairs. Afterwards all hosts are on and serve.
    pub async fn migrate_with_fault(
        &self,
        cluster: &NamespaceCluster,
        vm: &str,
        (from, to): (usize, usize),
    ) -> Result<Operation> {
        let host = |side| if side == Side::Source { from } else { to };
        let third = (0..HOSTS)
            .find(|host| ![from, to].contains(host))
            .context("a third host")?;
        if let Some((name, side)) = self.step {
            cluster.server(host(side)).context("a server")?.kill();
            cluster.start_server_with_env(host(side), &[], &[(FAILPOINT_ENV, name)])?;
            cluster.until_formed(host(side), HOSTS).await?;
        }
        let (client, leads) = (cluster.client(third)?, leader(cluster, third).await?);
        let bandwidth_mb = if self.step.is_some() { 0 } else { SLOW_BANDWIDTH_MB };
        // A server that has just started may not offer its shared pool yet.
        let begins = async || start_migration(&client, vm, cluster.host_name(to), bandwidth_mb).await;
        let operation = until("the migration to be admitted", SETTLE_TIMEOUT, begins).await?;
        match self.step {
            Some((name, side)) => {
                let server = cluster.server(host(side)).context("a server")?;
                until(&format!("a server to die at {name}"), SETTLE_TIMEOUT, async || {
                    ensure!(
                        server.exit_status().is_some(),
                        "{:?}",
                        client.operation(&operation.id).await
                    );
                    Ok(())
                })
                .await?;
            }
            // A random time is the purpose here: there is no condition to wait for.
            None => tokio::time::sleep(self.after).await,
        }
        let victim = host(self.victim);
        let kill = |pids: Vec<u32>| pids.into_iter().try_for_each(|pid| signal(pid, Signal::KILL));
        match self.fault {
            Fault::Nothing => {}
            // It is refused after the commit.
            Fault::Cancel => {
                let request = CancelOperationRequest {
                    id: operation.id.clone(),
                };
                drop(client.operations().cancel_operation(request).await);
            }
            Fault::ServerKilled => cluster.server(victim).context("a server")?.kill(),
            Fault::LeaderKilled => cluster.server(leads).context("a server")?.kill(),
            Fault::GuardKilled => kill(cluster.program_pids(victim, "plasmavmc-guard"))?,
            Fault::QemuKilled => kill(vm_qemus(cluster, victim, vm))?,
            Fault::LinkCut => cluster.lab().partition(&[&[from], &[to]])?,
            Fault::CutOff => cluster.lab().partition(&[&[victim], &[third, from + to - victim]])?,
            Fault::PowerCut => cluster.lab()[victim].power_cut()?,
        }
        self.repair(cluster).await.map(|()| operation)
    }

    async fn repair(&self, cluster: &NamespaceCluster) -> Result<()> {
        for host in (0..HOSTS).filter(|host| cluster.lab()[*host].has_power()) {
            if cluster.server(host).is_none_or(|server| server.exit_status().is_some()) {
                cluster.start_server(host, &[])?;
            }
        }
        let lasts = match self.fault {
            Fault::LinkCut => self.after / 2,
            Fault::CutOff | Fault::PowerCut => self.after * 3,
            _ => Duration::ZERO,
        };
        tokio::time::sleep(lasts).await;
        cluster.lab().heal_network()?;
        for host in (0..HOSTS).filter(|host| !cluster.lab()[*host].has_power()) {
            cluster.boot_host(host)?;
        }
        for host in 0..HOSTS {
            cluster.until_formed(host, HOSTS).await?;
        }
        // A host that has rebooted counts as alive for some seconds before it has a session again.
        try_join_all((0..HOSTS).map(|host| cluster.until_heartbeats(host, host))).await?;
        Ok(())
    }
}

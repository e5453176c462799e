//! `bench stall`: how long a guest that writes stands still when its replica fails. The store keeps its leader.

use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::failover::{Figures, create_protected_on};
use crate::failover::leader;
use crate::lab::cluster::NamespaceCluster;
use crate::lab::stats::rounded;
use crate::replicas::{
    Journal, PROTECTED_TIMEOUT, is_protected, journal_guest, primary_and_replica, replica_daemons, until_protected,
};
use crate::snapshots::run_script;

const ROUNDS: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Fault {
    DaemonKilled,
    DaemonStopped,
    DiskHangs,
    LinkCut,
}

const FAULTS: [(&str, Fault); 4] = [
    ("killed_s", Fault::DaemonKilled),
    ("stopped_s", Fault::DaemonStopped),
    ("hangs_s", Fault::DiskHangs),
    ("cut_off_s", Fault::LinkCut),
];

pub fn run() -> Result<Figures> {
    let cluster = NamespaceCluster::build_with_volatile_pools(3)?;
    cluster.run(async || {
        cluster.form().await?;
        let primary = leader(&cluster, 0).await?;
        let client = cluster.client(primary)?;
        let vm = create_protected_on(&cluster, primary, journal_guest("db")?).await?;
        let (journal, mut figures) = (Journal::follow(&cluster, &vm.id), Figures::new());
        for (name, fault) in FAULTS {
            let mut longest = Duration::ZERO;
            for _ in 0..ROUNDS {
                let (_, replica) = primary_and_replica(&cluster, &until_protected(&client, &vm.id).await?)?;
                journal.until_more_writes().await?;
                journal.take_longest_pause();
                fault.begin(&cluster, replica).await?;
                let left = client.until_vm(&vm.id, "the replica to leave", PROTECTED_TIMEOUT, |vm| {
                    !is_protected(vm)
                });
                let resumed = async { left.await.and(journal.until_more_writes().await) }.await;
                let pause = journal.take_longest_pause();
                fault.end(&cluster, replica).await.and(resumed)?;
                eprintln!("{fault:?}: the guest stood still for {pause:.2?}");
                longest = longest.max(pause);
            }
            figures.insert(name, rounded(longest.as_secs_f64()));
        }
        let summary = journal.summary();
        ensure!(summary.boots == 1 && summary.faults.is_empty(), "{summary:?}");
        figures.insert("rounds", json!(ROUNDS));
        Ok(figures)
    })
}

impl Fault {
    async fn begin(self, cluster: &NamespaceCluster, host: usize) -> Result<()> {
        let signal = match self {
            Self::DaemonKilled => Signal::KILL,
            Self::DaemonStopped => Signal::STOP,
            Self::DiskHangs => return run_script(cluster, host, "fsfreeze -f $POOL").await.map(drop),
            Self::LinkCut => {
                return Ok(cluster
                    .lab()
                    .block_inbound(host)
                    .and(cluster.lab().block_outbound(host))?);
            }
        };
        let pids = replica_daemons(cluster, host).into_iter();
        Ok(pids
            .filter_map(|pid| Pid::from_raw(pid.cast_signed()))
            .try_for_each(|pid| kill_process(pid, signal))?)
    }

    async fn end(self, cluster: &NamespaceCluster, host: usize) -> Result<()> {
        match self {
            Self::DaemonKilled | Self::DaemonStopped => Ok(()),
            Self::DiskHangs => run_script(cluster, host, "fsfreeze -u $POOL").await.map(drop),
            Self::LinkCut => Ok(cluster.lab().heal_network()?),
        }
    }
}

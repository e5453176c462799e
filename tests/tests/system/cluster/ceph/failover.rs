//! A guest that writes its journal to a disk in Ceph, and loses its host.

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{DiskFormat, HaPolicy, Vm};
use plasmavmc_tests::failover::guests::{ALWAYS_RESTART, workload_guest};
use plasmavmc_tests::failover::{process_state, signal, until_failed_over};
use plasmavmc_tests::lab::ceph::{CEPH_POOL, CephLab};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, until};
use plasmavmc_tests::replicas::{Journal, PROTECTED_TIMEOUT};
use plasmavmc_tests::snapshots::run_script;
use rustix::process::Signal;

const HOSTS: usize = 3;

/// A cluster with a pool in Ceph, and the guest `db` there.
pub struct CephCluster<'a> {
    cluster: &'a NamespaceCluster,
    vm: Vm,
    pub journal: Journal,
}

impl<'a> CephCluster<'a> {
    /// The cluster has been formed.
    pub async fn start(cluster: &'a NamespaceCluster, ceph: &CephLab) -> Result<Self> {
        let prelude = ceph.script_prelude()?;
        run_script(cluster, 0, &format!("{prelude}add_ceph_pool {CEPH_POOL}")).await?;
        let mut request = workload_guest("db", "journal", CEPH_POOL, 16)?;
        request.disks[0].set_format(DiskFormat::Qcow2);
        request.set_ha(HaPolicy::On);
        request.restart = Some(ALWAYS_RESTART);
        let vm = cluster.client(0)?.create_running(request).await?;
        let journal = Journal::follow(cluster, &vm.id);
        let mut started = Self { cluster, vm, journal };
        started.until_settled().await.map(|()| started)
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

    /// Nothing freezes the old QEMU, so only Ceph keeps it from writing. The journal notices if one of its writes succeeds.
    pub async fn fail_over_without_guard(&mut self) -> Result<()> {
        let host = self.cluster.host_index(&self.vm.host)?;
        let qemu = *self.cluster.qemus(host).first().context("no QEMU")?;
        let mut others = self.cluster.program_pids(host, "plasmavmc-guard");
        others.extend(self.cluster.program_pids(host, "plasmavmc-server"));
        let vms = self.cluster.dir_from_outside(host).join("run/vms");
        let log = vms.join(&self.vm.id).join("qemu.log");
        let boots = self.journal.summary().boots;
        others.iter().try_for_each(|pid| signal(*pid, Signal::STOP))?;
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
        others.iter().try_for_each(|pid| signal(*pid, Signal::CONT))
    }
}

mod slow {
    use std::time::Instant;

    use plasmavmc_tests::failover::{create_leased_on, ha_vm_request};

    use super::*;
    use crate::cluster::ceph::with_ceph;

    /// Cuts the power of the guest's host. Returns how many seconds longer its failover took than that of a VM without
    /// disks on the same host.
    async fn time_failover(lab: &mut CephCluster<'_>, ceph: &CephLab) -> Result<f64> {
        let cluster = lab.cluster;
        let (host, client) = (cluster.host_index(&lab.vm.host)?, cluster.client(0)?);
        let bare = create_leased_on(cluster, host, ha_vm_request("bare")).await?;
        lab.until_settled().await?;
        ensure!(lab.vm.host == bare.host, "the guest has moved");
        // The link goes first, because a machine without power does not close its connections.
        ceph.cut_off(host)?;
        cluster.lab()[host].power_cut()?;
        let began = Instant::now();
        let time = async |vm: &Vm| {
            until_failed_over(cluster, (host + 1) % HOSTS, vm, PROTECTED_TIMEOUT).await?;
            anyhow::Ok(began.elapsed().as_secs_f64())
        };
        let (with_disk, without) = tokio::try_join!(time(&lab.vm), time(&bare))?;
        cluster.lab().heal_network()?;
        cluster.boot_host(host)?;
        lab.until_settled().await?;
        client.delete_vm(&bare.id, true).await?;
        Ok(with_disk - without)
    }

    /// Deletes the guest while its host is dead, and removes that host.
    async fn check_deletion_on_dead_host(lab: &CephCluster<'_>, ceph: &CephLab) -> Result<()> {
        let cluster = lab.cluster;
        let host = cluster.host_index(&lab.vm.host)?;
        let other = (host + 1) % HOSTS;
        run_script(cluster, other, "plasmavmc vm stop db --force").await?;
        cluster.lab()[host].power_cut()?;
        let script = format!(
            "{}soon plasmavmc vm delete db --force --yes --no-wait; says . rbd ls vms
             soon plasmavmc cluster remove {} --dead --yes; soon refuses '' sh -c 'rbd ls vms | grep .'",
            ceph.script_prelude()?,
            cluster.host_name(host)
        );
        run_script(cluster, other, &script).await.map(drop)
    }

    /// The median counts, because other tests run beside this one.
    #[test]
    fn a_disk_in_ceph_adds_at_most_three_seconds_to_a_failover() {
        with_ceph(HOSTS, async |cluster, ceph| {
            let mut lab = CephCluster::start(cluster, ceph).await?;
            let mut extra_s = Vec::new();
            for _ in 0..3 {
                extra_s.push(time_failover(&mut lab, ceph).await?);
            }
            extra_s.sort_by(f64::total_cmp);
            ensure!(extra_s[1] <= 3.0, "{extra_s:?}");
            let said = lab.journal.summary();
            ensure!(said.lost == 0 && said.faults.is_empty(), "{said:?}");
            check_deletion_on_dead_host(&lab, ceph).await
        });
    }
}

//! Servers that die during a fence, a failover, a freeze, a thaw, or a departure.
//!
//! ```text
//!   arm ──▶ a leased VM on one host ──▶ the host is lost, cut off, or shut down ──▶ a server dies ──▶ started again
//!                                                                                       └── the VM runs, once
//! ```
//! Failpoints in the leader's code are armed on a server that leads, the others on the server that has the VM. Must
//! never: pass if no server reached the failpoint.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{ClusterTimings, PrepareHostShutdownRequest, Vm};

use super::{FAILPOINT_ENV, Failpoints};
use crate::failover::{QemuSampler, create_leased_on, force_leader, ha_vm_request, process_state};
use crate::lab::cluster::{NamespaceCluster, until};

const HOSTS: usize = 3;
/// The host that is lost, cut off or shut down.
const VICTIM: usize = 0;
const ARMED_LEADER: usize = 1;
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The usual lease. A machine under load may need seconds to end a cut, and must not fence the host meanwhile.
const SLOW_FENCE_TIMINGS: ClusterTimings = ClusterTimings {
    heartbeat_ms: 1000,
    freeze_after_ms: 4000,
    failover_after_ms: 15_000,
};

/// Tests the chosen failpoints one after the other on three hosts, each at its first hit. Returns their number.
pub fn run(options: &Failpoints) -> Result<u32> {
    let places = options.names(true)?;
    if places.is_empty() {
        return Ok(0);
    }
    let cluster = NamespaceCluster::build_with_failpoints(HOSTS)?;
    let sampler = QemuSampler::start(cluster.lab().directory());
    let outcome = cluster.run(async || {
        cluster.form().await?;
        let together = FailpointCluster::new(&cluster);
        for place in &places {
            together.test_failpoint(place).await.with_context(|| place.clone())?;
        }
        Ok(())
    });
    let doubles = sampler.double_runs();
    ensure!(doubles.is_empty(), "VMs ran twice: {doubles:?}; {outcome:?}");
    ensure!(
        !sampler.first_starts().is_empty(),
        "the sampler has seen no VM; {outcome:?}"
    );
    outcome?;
    Ok(u32::try_from(places.len())?)
}

/// A cluster whose servers die at failpoints.
#[derive(Debug)]
struct FailpointCluster<'a> {
    cluster: &'a NamespaceCluster,
    arms: Mutex<FailpointState>,
}

#[derive(Debug, Default)]
struct FailpointState {
    /// The host whose server has an armed failpoint and has not died yet.
    armed: Option<usize>,
    has_died: bool,
}

impl<'a> FailpointCluster<'a> {
    fn new(cluster: &'a NamespaceCluster) -> Self {
        Self {
            cluster,
            arms: Mutex::default(),
        }
    }

    async fn test_failpoint(&self, place: &str) -> Result<()> {
        match place.split('-').next() {
            Some("closing" | "fence" | "failover") => self.test_power_loss(place).await,
            Some("leave") => self.test_shutdown(place).await,
            _ => self.test_partition(place).await,
        }
    }

    /// The victim loses its power, and the leader dies at the failpoint.
    async fn test_power_loss(&self, place: &str) -> Result<()> {
        let vm = self.create_victim_vm(place).await?;
        self.arm_failpoint(place, ARMED_LEADER).await?;
        force_leader(self.cluster, ARMED_LEADER).await?;
        // If no living server has heard the victim before, it gets the time of a boot before it is fenced.
        for asked in [1, 2] {
            self.cluster.until_heartbeats(asked, VICTIM).await?;
        }
        self.cluster.lab()[VICTIM].power_cut()?;
        let moved = self.until_vm_runs(&vm).await?;
        self.check_failpoint_hit(place)?;
        ensure!(moved.incarnation == vm.incarnation + 1, "{moved:?}");
        self.cluster.lab()[VICTIM].power_on()?;
        self.reset_cluster(&vm).await
    }

    /// The victim is cut off until its VM is frozen, and its server dies at the failpoint.
    async fn test_partition(&self, place: &str) -> Result<()> {
        self.cluster.client(1)?.set_timings(SLOW_FENCE_TIMINGS).await?;
        let vm = self.create_victim_vm(place).await?;
        self.arm_failpoint(place, VICTIM).await?;
        let qemus = self.cluster.qemus(VICTIM);
        self.cluster.lab().partition(&[&[VICTIM], &[1, 2]])?;
        until("the VM to be frozen", CONVERGE_TIMEOUT, async || {
            self.restart_dead_server().map_err(|error| error.to_string())?;
            let states: String = qemus.iter().map(|pid| process_state(*pid)).collect();
            if states == "T" { Ok(()) } else { Err(states) }
        })
        .await?;
        self.cluster.lab().heal_network()?;
        self.until_vm_runs(&vm).await?;
        until(&format!("a server to die at {place}"), CONVERGE_TIMEOUT, async || {
            self.restart_dead_server().map_err(|error| error.to_string())?;
            self.check_failpoint_hit(place).map_err(|error| error.to_string())
        })
        .await?;
        self.reset_cluster(&vm).await
    }

    /// The victim is prepared for shutdown, and its server dies at the failpoint.
    async fn test_shutdown(&self, place: &str) -> Result<()> {
        let vm = self.create_victim_vm(place).await?;
        self.arm_failpoint(place, VICTIM).await?;
        let client = self.cluster.client(1)?;
        let request = PrepareHostShutdownRequest {
            id: self.cluster.host_name(VICTIM),
            timeout_ms: 3000,
            migrate_ms: Some(0),
            ..Default::default()
        };
        client.hosts().prepare_host_shutdown(request).await?;
        let moved = self.until_runs_where(&vm, |seen| seen.host != vm.host).await?;
        self.check_failpoint_hit(place)?;
        ensure!(moved.incarnation > vm.incarnation, "{moved:?}");
        ensure!(
            self.cluster.qemus(VICTIM).is_empty(),
            "it runs on a host that it has left"
        );
        client.activate_host(&self.cluster.host_name(VICTIM)).await?;
        self.reset_cluster(&vm).await
    }

    async fn create_victim_vm(&self, place: &str) -> Result<Vm> {
        create_leased_on(self.cluster, VICTIM, ha_vm_request(place)).await
    }

    /// Restarts the server of a host with the failpoint armed: it dies the first time it gets there.
    async fn arm_failpoint(&self, place: &str, host: usize) -> Result<()> {
        self.kill_server(host).await?;
        self.cluster
            .start_server_with_env(host, &[], &[(FAILPOINT_ENV, place)])?;
        self.cluster.until_formed(host, HOSTS).await?;
        // Before its first heartbeat the server knows no lease, and leaves freezing to the guard.
        self.cluster.until_heartbeats((host + 1) % HOSTS, host).await?;
        *self.arms.lock() = FailpointState {
            armed: Some(host),
            has_died: false,
        };
        Ok(())
    }

    async fn kill_server(&self, host: usize) -> Result<()> {
        let Some(server) = self.cluster.server(host) else {
            return Ok(());
        };
        server.kill();
        until("the end of a server", CONVERGE_TIMEOUT, async || {
            server.exit_status().map(drop).ok_or("it runs")
        })
        .await
    }

    /// Restarts the server that died, without a failpoint.
    fn restart_dead_server(&self) -> Result<()> {
        for host in 0..HOSTS {
            let has_power = self.cluster.lab()[host].has_power();
            let has_ended = self
                .cluster
                .server(host)
                .is_some_and(|server| server.exit_status().is_some());
            if !has_power || !has_ended {
                continue;
            }
            let mut arms = self.arms.lock();
            if arms.armed.take_if(|armed| *armed == host).is_none() {
                bail!("the server of host {host} died unarmed");
            }
            arms.has_died = true;
            self.cluster.start_server(host, &[])?;
        }
        Ok(())
    }

    fn check_failpoint_hit(&self, place: &str) -> Result<()> {
        ensure!(self.arms.lock().has_died, "no server got to {place}");
        Ok(())
    }

    async fn until_vm_runs(&self, vm: &Vm) -> Result<Vm> {
        let needs_move = !self.cluster.lab()[VICTIM].has_power();
        self.until_runs_where(vm, |seen| !needs_move || seen.host != vm.host)
            .await
    }

    async fn until_runs_where(&self, vm: &Vm, is_there: impl Fn(&Vm) -> bool) -> Result<Vm> {
        let client = self.cluster.client(1)?;
        until(&format!("{} to run", vm.name), CONVERGE_TIMEOUT, async || {
            self.restart_dead_server().map_err(|error| error.to_string())?;
            let seen = client.get_vm(&vm.id).await.map_err(|status| status.to_string())?;
            let host = self.cluster.host_index(&seen.host).map_err(|error| error.to_string())?;
            let executes = self.cluster.qemus(host).len() == 1;
            if seen.state() == State::Running && is_there(&seen) && executes {
                Ok(seen)
            } else {
                Err(format!("{seen:?}"))
            }
        })
        .await
    }

    /// Restores the initial state for the next failpoint.
    async fn reset_cluster(&self, vm: &Vm) -> Result<()> {
        let armed = self.arms.lock().armed.take();
        if let Some(host) = armed {
            self.kill_server(host).await?;
        }
        let has_server = |host: usize| {
            self.cluster
                .server(host)
                .is_some_and(|server| server.exit_status().is_none())
        };
        for host in (0..HOSTS).filter(|host| !has_server(*host)) {
            self.cluster.start_server(host, &[])?;
        }
        for host in 0..HOSTS {
            self.cluster.until_formed(host, HOSTS).await?;
        }
        self.cluster.client(1)?.delete_vm(&vm.id, true).await?;
        Ok(())
    }
}

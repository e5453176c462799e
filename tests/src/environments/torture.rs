//! `torture apply`: one file with 12 VMs is applied from nothing, again and again. Each time, the client, a server or a
//! whole host dies at a random moment. The file is then applied again until that succeeds.
//!
//! Afterwards each VM must run once, must have started after the one that it needs, and nothing else may exist.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{
    DeleteNetworkRequest, ForgetEnvironmentRequest, ListEnvironmentsRequest, ListNetworksRequest,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::{APPLY_TIMEOUT, CliProcess, apply, micro_guest_defaults, run_cli, spawn_apply, until_idle};
use crate::failover::torture::{VmsById, until_all_run};
use crate::failover::{FaultInjector, QemuSampler, leader};
use crate::lab::cluster::{Client, NamespaceCluster, until};
use crate::lab::machine::debian_disk;

const HOSTS: usize = 3;
/// Chains of three VMs, each of which needs the one before it.
const DEPENDENCY_CHAINS: usize = 4;
const NETWORK: &str = "backend";
/// How often the file is applied before the round counts as stuck.
const MAX_APPLY_ATTEMPTS: usize = 5;
/// About as long as an undisturbed apply takes under TCG.
const TYPICAL_APPLY_TIME: Duration = Duration::from_secs(30);
/// Long enough for a host to be fenced.
const MAX_OUTAGE_MS: u64 = 8000;
/// With `--debian`, these boot from an image.
const DEBIAN_VMS: [&str; 2] = ["db-1", "db-2"];
const IMAGE: &str = "debian-12";
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How many times the file is applied from nothing
    #[arg(long, default_value_t = 30)]
    pub rounds: usize,
    /// The same seed gives the same moments
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Two of the VMs are Debian guests from an image, and others need them
    #[arg(long)]
    pub debian: bool,
    /// One round for each kind of kill
    #[arg(long)]
    pub quick: bool,
}

/// What dies during an apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum KillTarget {
    Client,
    /// The one that the client talks to.
    Server,
    Leader,
    /// Any host loses its power, also that of the client.
    Host,
}

impl KillTarget {
    const ALL: [KillTarget; 4] = [
        KillTarget::Client,
        KillTarget::Server,
        KillTarget::Leader,
        KillTarget::Host,
    ];
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub rounds: usize,
    pub kills: BTreeMap<KillTarget, u32>,
    /// VMs that ran twice at the same time.
    pub doubled: usize,
    /// Declared VMs that did not run in the end.
    pub lost: usize,
    /// Rounds in which the file could not be applied.
    pub stuck: usize,
    /// How often the file had to be applied at most.
    pub max_runs: usize,
    /// The longest time until the file was applied.
    pub slowest_s: f64,
    pub problems: Vec<String>,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.rounds > 0 && self.doubled == 0 && self.lost == 0 && self.stuck == 0 && self.problems.is_empty()
    }

    fn add_problem(&mut self, problem: String) {
        eprintln!("{problem}");
        self.problems.push(problem);
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let begun = Instant::now();
    let cluster = NamespaceCluster::build(HOSTS)?;
    let sampler = QemuSampler::start(cluster.lab().directory());
    let mut report = cluster.run(async || {
        cluster.form().await?;
        run_rounds(&cluster, &sampler, options).await
    })?;
    let doubles = sampler.double_runs();
    report.doubled = doubles.len();
    for double in doubles {
        report.add_problem(format!("{double:?}"));
    }
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

async fn run_rounds(cluster: &NamespaceCluster, sampler: &QemuSampler, options: &Options) -> Result<Report> {
    let needs = vm_dependencies();
    let file = cluster.lab().directory().join("torture.yaml");
    std::fs::write(&file, environment_file(&needs, options.debian)?.to_string())?;
    if options.debian {
        let disk = debian_disk()?.display().to_string();
        let import = ["image", "import", &disk, "--replace", "--name", IMAGE];
        run_cli(cluster, 0, &import, APPLY_TIMEOUT).await?.expect_status(0)?;
    }
    let mut torture = Torture {
        striker: FaultInjector {
            cluster,
            random: StdRng::seed_from_u64(options.seed),
            tally: BTreeMap::new(),
        },
        sampler,
        file: file.display().to_string(),
        needs,
        network_names: network_names(&cluster.client(0)?).await?,
        report: Report::default(),
    };
    let rounds = if options.quick {
        KillTarget::ALL.len()
    } else {
        options.rounds
    };
    for (round, kill) in KillTarget::ALL.into_iter().rev().cycle().take(rounds).enumerate() {
        torture.report.rounds += 1;
        if let Err(error) = torture.round(kill).await {
            let problem = format!("round {round}, {kill:?}: {error:#}");
            torture.report.add_problem(problem);
        }
        if let Err(error) = torture.remove_all().await {
            torture.report.add_problem(format!("after round {round}: {error:#}"));
            break;
        }
    }
    Ok(torture.report)
}

/// Each VM, with the one that it needs.
fn vm_dependencies() -> BTreeMap<String, Option<String>> {
    let mut needs = BTreeMap::new();
    for chain in 1..=DEPENDENCY_CHAINS {
        let mut before = None;
        for part in ["db", "app", "web"] {
            let name = format!("{part}-{chain}");
            needs.insert(name.clone(), before.replace(name));
        }
    }
    needs
}

fn environment_file(needs: &BTreeMap<String, Option<String>>, with_debian: bool) -> Result<Value> {
    let micro = micro_guest_defaults()?;
    let debian = json!({ "vcpus": 1, "memory_mb": 512, "disks": { "root": { "image": IMAGE, "size_mb": 4096 } } });
    let vms = needs.iter().map(|(name, needed)| {
        let depends_on: Vec<Value> = needed.iter().map(|vm| json!({ "vm": vm, "until": "ready" })).collect();
        let is_debian = with_debian && DEBIAN_VMS.contains(&name.as_str());
        let template = if is_debian { "debian" } else { "micro" };
        (name.clone(), json!({ "template": template, "depends_on": depends_on }))
    });
    let vms: Map<String, Value> = vms.collect();
    Ok(json!({
        "environment": "torture",
        "defaults": { "nics": { "net0": { "named": NETWORK } } },
        "templates": { "micro": micro, "debian": debian },
        "networks": { NETWORK: {} },
        "vms": vms,
    }))
}

async fn network_names(client: &Client) -> Result<BTreeSet<String>> {
    let listed = client.networks().list_networks(ListNetworksRequest::default()).await?;
    Ok(listed
        .into_inner()
        .networks
        .into_iter()
        .map(|network| network.name)
        .collect())
}

struct Torture<'a> {
    striker: FaultInjector<'a>,
    sampler: &'a QemuSampler,
    file: String,
    /// Each declared VM, with the one that it needs.
    needs: BTreeMap<String, Option<String>>,
    /// Those that exist without the file.
    network_names: BTreeSet<String>,
    report: Report,
}

impl Torture<'_> {
    async fn round(&mut self, kill: KillTarget) -> Result<()> {
        let begun = Instant::now();
        let applied = self.apply_with_kill(kill).await;
        self.report.stuck += usize::from(applied.is_err());
        let (runs, took) = (applied?, begun.elapsed().as_secs_f64());
        eprintln!("  applied in {runs} runs after {took:.1} s");
        self.report.max_runs = self.report.max_runs.max(runs);
        self.report.slowest_s = self.report.slowest_s.max(took);

        let cluster = self.striker.cluster;
        let client = cluster.client(0)?;
        let seen = match until_all_run(cluster, HOSTS, self.sampler, self.needs.len()).await {
            Ok((seen, _)) => seen,
            Err(error) => {
                let lost = self.count_lost_vms(&client).await?;
                self.report.lost += lost;
                return Err(error);
            }
        };
        until_idle(&client).await?;
        self.check_start_order(&seen)?;
        self.check_objects(&client).await?;
        let again = apply(cluster, 0, &self.file, &[]).await?;
        ensure!(again.has_nothing_to_do(), "it is applied, but: {again:?}");
        Ok(())
    }

    /// Applies the file while something dies, and again until that succeeds. Returns how often it was applied.
    async fn apply_with_kill(&mut self, kill: KillTarget) -> Result<usize> {
        let cluster = self.striker.cluster;
        let mut host = self.striker.random.random_range(0..HOSTS);
        let client = spawn_apply(cluster, host, &self.file, &[])?;
        // Most of the records are written at the beginning, so most of the kills happen there. A random moment is the
        // purpose here: there is no condition to wait for.
        let share: f64 = self.striker.random.random_range(0.0..1.0);
        let moment = TYPICAL_APPLY_TIME.mul_f64(share * share);
        tokio::time::sleep(moment).await;
        eprintln!("{kill:?} after {moment:.1?}, applied on {}", cluster.host_name(host));
        self.kill_target(kill, host, &client).await?;
        let mut said = client.wait(APPLY_TIMEOUT).await?;
        let mut runs = 1;
        while said.status != Some(0) {
            ensure!(runs < MAX_APPLY_ATTEMPTS, "not applied after {runs} runs: {said:?}");
            eprintln!("  run {runs}: status {:?}, {}", said.status, said.stderr.trim());
            host = (host + 1) % HOSTS;
            cluster.until_formed(host, HOSTS).await?;
            // The first repetition may meet a server that still applies the file. Later ones wait for its end, as a
            // person would who is told about it.
            if runs > 1 {
                until_idle(&cluster.client(host)?).await?;
            }
            runs += 1;
            said = apply(cluster, host, &self.file, &[]).await?;
        }
        Ok(runs)
    }

    /// `host` is that of the client. Afterwards all hosts are on and serve.
    async fn kill_target(&mut self, kill: KillTarget, host: usize, client: &CliProcess) -> Result<()> {
        const SERVER: [&str; 1] = ["plasmavmc-server"];
        let held = Duration::from_millis(self.striker.random.random_range(0..MAX_OUTAGE_MS));
        match kill {
            KillTarget::Client => client.kill(),
            KillTarget::Server => self.striker.kill_programs(host, &SERVER, held).await?,
            KillTarget::Leader => {
                let leads = leader(self.striker.cluster, host).await?;
                self.striker.kill_programs(leads, &SERVER, held).await?;
            }
            KillTarget::Host => {
                let any = self.striker.random.random_range(0..HOSTS);
                self.striker.power_cycle(&[any], held).await?;
            }
        }
        *self.report.kills.entry(kill).or_default() += 1;
        Ok(())
    }

    /// How many of the declared VMs do not run.
    async fn count_lost_vms(&self, client: &Client) -> Result<usize> {
        let listed = client.list_vms().await?;
        let runs = |name: &&String| {
            let mut vms = listed.iter();
            vms.any(|vm| vm.name == **name && vm.state() == State::Running)
        };
        Ok(self.needs.len() - self.needs.keys().filter(runs).count())
    }

    /// Checks that each VM was started after the one that it needs.
    fn check_start_order(&self, seen: &VmsById) -> Result<()> {
        let starts = self.sampler.first_starts();
        let started = |name: &str| {
            let vm = seen.values().find(|vm| vm.name == name);
            let ticks = vm.and_then(|vm| starts.get(&vm.id).copied());
            ticks.with_context(|| format!("nobody saw {name} start"))
        };
        for (name, needed) in &self.needs {
            if let Some(needed) = needed {
                ensure!(started(needed)? < started(name)?, "{name} was started before {needed}");
            }
        }
        Ok(())
    }

    /// Checks that what is declared exists and belongs to the environment, and that nothing else exists.
    async fn check_objects(&self, client: &Client) -> Result<()> {
        let mut declared: BTreeSet<String> = self.needs.keys().cloned().collect();
        let listed = client.list_vms().await?;
        let vms: BTreeSet<String> = listed.iter().map(|vm| vm.name.clone()).collect();
        ensure!(vms == declared, "there are the VMs {vms:?}");
        let executing = self.sampler.running_qemus();
        let idle: Vec<&str> = listed
            .iter()
            .filter(|vm| !executing.contains_key(&vm.id))
            .map(|vm| vm.name.as_str())
            .collect();
        ensure!(idle.is_empty(), "{idle:?} do not execute");
        let mut networks = network_names(client).await?;
        ensure!(networks.remove(NETWORK), "the network is missing");
        ensure!(networks == self.network_names, "there are the networks {networks:?}");

        let request = ListEnvironmentsRequest {};
        let listed = client.environments().list_environments(request).await?.into_inner();
        let objects = listed.environments.into_iter().flat_map(|known| known.objects);
        let recorded: BTreeSet<String> = objects.map(|object| object.name).collect();
        declared.insert(NETWORK.to_owned());
        ensure!(recorded == declared, "only {recorded:?} belong to the environment");
        Ok(())
    }

    /// Removes what a round has created.
    async fn remove_all(&self) -> Result<()> {
        let client = self.striker.cluster.client(0)?;
        // The sampler also sees the QEMUs of other clusters on this machine.
        let mut deleted = BTreeSet::new();
        until("an empty cluster", REMOVAL_TIMEOUT, async || {
            // If the round failed, a server may still create VMs.
            let open = client.open_operations().await?;
            ensure!(open.is_empty(), "{open:?}");
            for vm in client.list_vms().await? {
                client.delete_vm(&vm.id, true).await?;
                deleted.insert(vm.id);
            }
            for name in network_names(&client).await?.difference(&self.network_names) {
                let request = DeleteNetworkRequest { name: name.clone() };
                client.networks().delete_network(request).await?;
            }
            let request = ListEnvironmentsRequest {};
            let listed = client.environments().list_environments(request).await?.into_inner();
            for known in listed.environments {
                let request = ForgetEnvironmentRequest { name: known.name };
                client.environments().forget_environment(request).await?;
            }
            let executing = self.sampler.running_qemus().into_keys();
            let left = (
                client.list_vms().await?.len(),
                executing.filter(|vm| deleted.contains(vm)).count(),
            );
            ensure!(left == (0, 0), "{} VMs and {} processes are left", left.0, left.1);
            anyhow::Ok(())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_vm_needs_the_one_before_it() {
        let needs = vm_dependencies();
        assert_eq!(needs.len(), 12);
        let table = [("db-1", None), ("app-1", Some("db-1")), ("web-4", Some("app-4"))];
        for (name, needed) in table {
            assert_eq!(needs[name].as_deref(), needed, "{name}");
        }
    }
}

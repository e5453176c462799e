//! `bench failover`: a host loses its power. How soon do its VMs run elsewhere?
//!
//! ```text
//!   power cut ▸ fenced (detection) ▸ placed elsewhere (decision) ▸ executes there (start) ▸ its agent answers (boot)
//! ```
//! Hosts are namespaces of one machine, with real servers, guards, QEMUs and guests. All share one wall clock, so the
//! logged times of decisions can be compared with those of the test.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::{CreateVmRequest, ExplainVmRequest, HaPolicy, Vm};
use serde_json::{Value, json};

use crate::failover::{QemuSampler, create_leased_on, ha_vm_request, leader, until_failed_over};
use crate::lab::cluster::{Client, NamespaceCluster, micro_request};
use crate::replicas::{journal_guest, until_protected};

const HOSTS: usize = 3;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How many followers and how many leaders lose their power
    #[arg(long, default_value_t = 30)]
    pub trials: usize,
    /// Number of VMs on a host that dies five times; 0 skips this test
    #[arg(long, default_value_t = 50)]
    pub many: usize,
    /// Three failures of each kind, and two with at most ten VMs
    #[arg(long)]
    pub quick: bool,
    /// The guests have a disk with two copies, and write to it
    #[arg(long)]
    pub replicated: bool,
}

pub type Figures = BTreeMap<&'static str, Value>;

/// One failure, in seconds from the power cut.
#[derive(Debug, Clone, Copy)]
struct Trial {
    fenced: f64,
    placed: f64,
    executing: f64,
    ready: f64,
}

pub fn run(options: &Options) -> Result<Figures> {
    let (trials, many, rounds) = if options.quick {
        (3, options.many.min(10), 2)
    } else {
        (options.trials, options.many, 5)
    };
    let mut figures = Figures::new();
    if trials > 0 {
        figures.extend(run_trials(trials, options.replicated)?);
    }
    if many > 0 {
        figures.extend(super::many::run(many, rounds).context("many VMs at once")?);
    }
    Ok(figures)
}

fn run_trials(trials: usize, replicated: bool) -> Result<Figures> {
    let cluster = NamespaceCluster::build(HOSTS)?;
    let sampler = QemuSampler::start(cluster.lab().directory());
    let figures = cluster.run(async || {
        cluster.form().await?;
        let mut followers = Vec::new();
        let mut leaders = Vec::new();
        for trial in 0..trials {
            for (is_leader, kind, found) in [(false, "follower", &mut followers), (true, "leader", &mut leaders)] {
                let seen = measure_failover(&cluster, is_leader, trial, replicated)
                    .await
                    .with_context(|| format!("{kind}, trial {trial}"))?;
                eprintln!(
                    "{kind} {trial}: fenced {:.2} s, placed {:.2} s, executing {:.2} s, ready {:.2} s",
                    seen.fenced, seen.placed, seen.executing, seen.ready
                );
                found.push(seen);
            }
        }
        let mut figures = summarize_trials(&followers, &leaders);
        figures.insert("frozen_vms", json!(super::many::count_logged_freezes(&cluster)?));
        Ok(figures)
    })?;
    let doubles = sampler.double_runs();
    ensure!(doubles.is_empty(), "VMs ran twice: {doubles:?}");
    Ok(figures)
}

fn ha_guest_request(name: &str) -> Result<CreateVmRequest> {
    let mut request = micro_request(name, "")?;
    request.set_ha(HaPolicy::Auto);
    Ok(request)
}

/// Cuts the power of a host whose VM has a guest with an agent.
async fn measure_failover(
    cluster: &NamespaceCluster,
    is_leader: bool,
    trial: usize,
    replicated: bool,
) -> Result<Trial> {
    let leads = leader(cluster, 0).await?;
    let victim = (0..HOSTS).find(|host| (*host == leads) == is_leader).context("one")?;
    let asked = (0..HOSTS)
        .find(|host| *host != victim && *host != leads)
        .context("another")?;
    let name = format!("trial-{trial}-{is_leader}");
    let mut bystanders = Vec::new();
    for host in (0..HOSTS).filter(|host| *host != victim) {
        let request = ha_vm_request(&format!("{name}-beside-{host}"));
        bystanders.push(create_leased_on(cluster, host, request).await?);
    }
    let vm = match replicated {
        true => create_protected_on(cluster, victim, journal_guest(&name)?).await?,
        false => create_leased_on(cluster, victim, ha_guest_request(&name)?).await?,
    };
    let client = cluster.client(asked)?;
    client
        .until_vm(&vm.id, "its agent to answer", WAIT_TIMEOUT, |vm| {
            vm.agent == "responding"
        })
        .await?;
    let (cut, cut_ms) = (Instant::now(), wall_ms());
    cluster.lab()[victim].power_cut()?;
    until_failed_over(cluster, asked, &vm, WAIT_TIMEOUT).await?;
    let executing = cut.elapsed().as_secs_f64();
    let is_ready = |seen: &Vm| seen.agent == "responding" && seen.host != vm.host;
    client
        .until_vm(&vm.id, "its agent to answer again", WAIT_TIMEOUT, is_ready)
        .await?;
    let ready = cut.elapsed().as_secs_f64();
    let (fenced, placed) = decision_times(&client, &vm, cut_ms).await?;
    for vm in bystanders.iter().chain([&vm]) {
        client.delete_vm(&vm.id, true).await?;
    }
    restart_host(cluster, victim, asked).await?;
    Ok(Trial {
        fenced,
        placed,
        executing,
        ready,
    })
}

pub(super) async fn create_protected_on(
    cluster: &NamespaceCluster,
    host: usize,
    mut request: CreateVmRequest,
) -> Result<Vm> {
    request.affinity.get_or_insert_default().prefer_hosts = vec![cluster.host_name(host)];
    let client = cluster.client(host)?;
    let vm = until_protected(&client, &client.create_running(request).await?.id).await?;
    ensure!(vm.host == cluster.host_name(host), "{vm:?}");
    Ok(vm)
}

async fn restart_host(cluster: &NamespaceCluster, victim: usize, asked: usize) -> Result<()> {
    cluster.lab()[victim].power_on()?;
    cluster.start_server(victim, &[])?;
    for host in [asked, victim] {
        cluster.until_formed(host, HOSTS).await?;
    }
    Ok(())
}

/// When the cluster decided on the fence and on the new host, in seconds from the power cut.
async fn decision_times(client: &Client, vm: &Vm, cut_ms: u64) -> Result<(f64, f64)> {
    let request = ExplainVmRequest { id: vm.id.clone() };
    let explained = client.vms().explain_vm(request).await?.into_inner();
    let moved = explained.decisions.iter().find(|decision| decision.kind == "failover");
    let placed_ms = moved.context("no failover was decided")?.at_ms;
    let hosts = client.list_hosts().await?;
    let fenced_ms = hosts
        .iter()
        .map(|host| host.fenced_at_ms)
        .filter(|at_ms| *at_ms >= cut_ms)
        .min();
    let since = |at_ms: u64| at_ms.saturating_sub(cut_ms) as f64 / 1000.0;
    Ok((since(fenced_ms.unwrap_or(placed_ms)), since(placed_ms)))
}

fn summarize_trials(followers: &[Trial], leaders: &[Trial]) -> Figures {
    let mut figures = Figures::new();
    let of = |trials: &[Trial], what: fn(&Trial) -> f64| trials.iter().map(what).collect::<Vec<f64>>();
    let all: Vec<Trial> = followers.iter().chain(leaders).copied().collect();
    for (name, trials) in [("follower", followers), ("leader", leaders)] {
        let executing = of(trials, |trial| trial.executing);
        let (p50, p99) = (percentile(&executing, 0.5), percentile(&executing, 0.99));
        eprintln!("{name}: executing elsewhere after {p50:.2} s (p50), {p99:.2} s (p99)");
        let keys = match name {
            "follower" => ("follower_p50_s", "follower_p99_s"),
            _ => ("leader_p50_s", "leader_p99_s"),
        };
        figures.insert(keys.0, json!(rounded(p50)));
        figures.insert(keys.1, json!(rounded(p99)));
    }
    let mid = |what: fn(&Trial) -> f64| rounded(percentile(&of(&all, what), 0.5));
    figures.insert("ready_p50_s", json!(mid(|trial| trial.ready)));
    figures.insert(
        "phases",
        json!({
            "detection_s": mid(|trial| trial.fenced),
            "decision_s": mid(|trial| trial.placed - trial.fenced),
            "start_s": mid(|trial| trial.executing - trial.placed),
            "boot_s": mid(|trial| trial.ready - trial.executing),
        }),
    );
    figures.insert("trials", json!(followers.len()));
    figures
}

/// The smallest time that at least this share does not exceed.
fn percentile(times: &[f64], share: f64) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_by(f64::total_cmp);
    let index = (share * sorted.len() as f64).ceil() as usize;
    sorted.get(index.saturating_sub(1)).copied().unwrap_or_default()
}

fn rounded(seconds: f64) -> f64 {
    (seconds * 100.0).round() / 100.0
}

/// The clock that all hosts of a lab share.
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

//! `torture scale`: a cluster of real servers grows, is measured at each size, and then loses the zone of its leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use plasmavmc_proto::api::{CreateVmRequest, DirectBoot, SetHostZoneRequest, Vm, WatchOverviewRequest, vm::State};
use serde::Serialize;
use tonic::{Code, Status};

use crate::failover::{QemuSampler, create_leased, ha_vm_request, leader};
use crate::lab::cluster::{Client, NamespaceCluster, is_formed, private_nic, until};
use crate::lab::stats::{median, process_cpu_time, process_rss_mb};

const TIMEOUT: Duration = Duration::from_secs(300);
const KERNEL: &str = "halt";
/// How long the smaller sizes are measured.
const SHORT_QUIET: Duration = Duration::from_secs(20);
const PAGE_OPEN_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// The numbers of hosts, ascending; the last is at least 10
    #[arg(long, value_delimiter = ',', default_value = "3,10,50")]
    pub sizes: Vec<usize>,
    #[arg(long, default_value_t = 20)]
    pub vms_per_host: usize,
    /// How many of those have a QEMU
    #[arg(long, default_value_t = 4)]
    pub running_per_host: usize,
    /// How long the largest cluster is left alone
    #[arg(long, default_value_t = 600)]
    pub quiet_s: u64,
    /// The size of the cluster whose leader is simulated afterwards
    #[arg(long, default_value_t = 1000)]
    pub simulated_hosts: u32,
}

/// The figures of one size.
#[derive(Debug, Default, Clone, Serialize)]
pub struct Measured {
    pub hosts: usize,
    pub vms: usize,
    pub qemus: usize,
    /// From a power cut until the last VM of that host runs elsewhere.
    pub failover_s: f64,
    /// While the cluster was left alone.
    pub elections: u64,
    pub leader_rss_mb: f64,
    /// Of one core.
    pub leader_cpu_pct: f64,
    pub follower_rss_mb: f64,
    pub follower_cpu_pct: f64,
    pub list_vms_ms: f64,
    pub status_ms: f64,
    /// Until the page has all its data, and the CPU of its server while it is open.
    pub page_load_ms: f64,
    pub page_cpu_pct: f64,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    #[serde(flatten)]
    pub largest: Measured,
    pub at: BTreeMap<usize, Measured>,
    pub quiet_s: u64,
    /// How often a host with power had to open a new session.
    pub false_fences: u64,
    pub double_runs: usize,
    pub zone_hosts: usize,
    pub zone_voters: usize,
    pub zone_failover_s: f64,
    /// How many VMs of the other zones, or that had just moved there, were frozen.
    pub zone_frozen_vms: usize,
    pub voters_replaced_s: f64,
    /// From the boot of the zone's hosts until all were online.
    pub zone_back_s: f64,
    pub simulated: serde_json::Value,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.false_fences == 0 && self.double_runs == 0
    }
}

/// Four zones of about the same size for five voters. The cluster chooses which of them has two.
fn zone_of(host: usize) -> usize {
    host / 2 % 4
}

/// A Multiboot kernel that stops the timer and halts. A QEMU that waits in its firmware takes 1 % of a core.
fn halting_kernel() -> Vec<u8> {
    const MAGIC: u32 = 0x1bad_b002;
    const HAS_ADDRESSES: u32 = 1 << 16;
    const BASE: u32 = 1 << 20;
    let header = [
        MAGIC,
        HAS_ADDRESSES,
        (MAGIC + HAS_ADDRESSES).wrapping_neg(),
        BASE,
        BASE,
        0,
        0,
        BASE + 32,
    ];
    let mut kernel: Vec<u8> = header.into_iter().flat_map(u32::to_le_bytes).collect();
    // cli; mov al, 0x30; out 0x43, al; out 0x40, al; out 0x40, al; hlt
    kernel.extend([0xfa, 0xb0, 0x30, 0xe6, 0x43, 0xe6, 0x40, 0xe6, 0x40, 0xf4]);
    kernel.resize(8192, 0);
    kernel
}

/// Creating VMs fills the processors that all servers share, so the leader may change. Then the request is repeated, as
/// the API advises.
async fn create_despite_elections(client: &Client, mut request: CreateVmRequest) -> Result<()> {
    request.request_id.clone_from(&request.name);
    until("a definite answer", TIMEOUT, async || {
        let created = match request.powered_off {
            false => create_leased(client, request.clone()).await,
            true => client.create_vm(request.clone()).await.map_err(Into::into),
        };
        match created.as_ref().err().and_then(|error| error.downcast_ref::<Status>()) {
            Some(status)
                if matches!(
                    status.code(),
                    Code::Unknown | Code::Unavailable | Code::DeadlineExceeded
                ) =>
            {
                eprintln!("creating {} again: {}", request.name, status.message());
                Err(status.to_string())
            }
            _ => Ok(created.map(drop)),
        }
    })
    .await?
}

/// Returns all VMs, and how long the call took that was answered. A leader may be starved by the other servers.
async fn list_despite_elections(client: &Client) -> Result<(Vec<Vm>, Duration)> {
    until("a list of the VMs", TIMEOUT, async || {
        let began = Instant::now();
        client.list_vms().await.map(|vms| (vms, began.elapsed()))
    })
    .await
}

struct Fleet<'a> {
    cluster: &'a NamespaceCluster,
    hosts: usize,
    /// How often the power of each host was cut.
    power_cuts: BTreeMap<String, u64>,
}

impl Fleet<'_> {
    async fn grow(&mut self, size: usize, options: &Options) -> Result<()> {
        let (cluster, client) = (self.cluster, &self.cluster.client_with_timeout(0, TIMEOUT)?);
        let added = self.hosts..size;
        cluster.grow(added.start.max(1)..size).await?;
        self.hosts = size;
        for host in added.clone() {
            let (id, zone) = (cluster.host_name(host), format!("rack{}", zone_of(host)));
            client.hosts().set_host_zone(SetHostZoneRequest { id, zone }).await?;
        }
        let numbers = added.start * options.vms_per_host..size * options.vms_per_host;
        let kernel = cluster.lab().directory().join(KERNEL);
        let create = async |number: usize| {
            let mut request = ha_vm_request(&format!("vm{number}"));
            let rank = number % options.vms_per_host;
            request.nics.extend((rank == 0).then(|| private_nic("private", "")));
            request.powered_off = rank >= options.running_per_host;
            request.direct_boot = Some(DirectBoot {
                kernel: kernel.display().to_string(),
                ..DirectBoot::default()
            });
            create_despite_elections(client, request).await
        };
        stream::iter(numbers)
            .map(create)
            .buffer_unordered(2)
            .try_collect()
            .await
    }

    fn server_pid(&self, host: usize) -> Result<String> {
        let pids = self.cluster.program_pids(host, "plasmavmc-server");
        Ok(pids.iter().min().context("no server")?.to_string())
    }

    /// Reads the stream that the page reads.
    async fn open_page(&self, measured: &mut Measured) -> Result<()> {
        let host = self.hosts - 1;
        let (client, pid) = (self.cluster.client_with_timeout(host, TIMEOUT)?, self.server_pid(host)?);
        let began = Instant::now();
        let mut stream = client
            .cluster()
            .watch_overview(WatchOverviewRequest {})
            .await?
            .into_inner();
        while !stream.message().await?.context("the stream has ended")?.is_current {}
        measured.page_load_ms = began.elapsed().as_secs_f64() * 1000.0;
        let before = process_cpu_time(&pid)?;
        let read = tokio::time::timeout(PAGE_OPEN_TIME, stream.try_for_each(async |_| Ok(()))).await;
        ensure!(read.is_err(), "the stream has ended: {read:?}");
        measured.page_cpu_pct = (process_cpu_time(&pid)? - before).div_duration_f64(PAGE_OPEN_TIME) * 100.0;
        Ok(())
    }

    async fn measure(&self, quiet: Duration) -> Result<Measured> {
        let pids: Vec<String> = (0..self.hosts)
            .map(|host| self.server_pid(host))
            .collect::<Result<_>>()?;
        let cpu = || pids.iter().map(|pid| process_cpu_time(pid)).collect::<Result<Vec<_>>>();
        let client = self.cluster.client(self.hosts - 1)?;
        let first_term = client.status().await?.term;
        let before = cpu()?;
        tokio::time::sleep(quiet).await;
        let used = cpu()?.into_iter().zip(before);
        let mut cpu_pct: Vec<f64> = used
            .map(|(now, before)| (now - before).div_duration_f64(quiet) * 100.0)
            .collect();
        let mut rss_mb: Vec<f64> = pids.iter().map(|pid| process_rss_mb(pid)).collect::<Result<_>>()?;
        let leads = leader(self.cluster, 0).await?;
        let (vms, listed) = list_despite_elections(&client).await?;
        let began = Instant::now();
        let term = client.status().await?.term;
        Ok(Measured {
            status_ms: began.elapsed().as_secs_f64() * 1000.0,
            elections: term - first_term,
            list_vms_ms: listed.as_secs_f64() * 1000.0,
            hosts: self.hosts,
            vms: vms.len(),
            qemus: (0..self.hosts).map(|host| self.cluster.qemus(host).len()).sum(),
            leader_rss_mb: rss_mb.remove(leads),
            leader_cpu_pct: cpu_pct.remove(leads),
            follower_rss_mb: median(&rss_mb).unwrap_or_default(),
            follower_cpu_pct: median(&cpu_pct).unwrap_or_default(),
            ..Measured::default()
        })
    }

    /// Cuts the power of these hosts. Returns when that was, and the seconds until all their VMs ran elsewhere.
    async fn fail(&mut self, hosts: &[usize], asked: usize) -> Result<(Instant, f64)> {
        let client = self.cluster.client(asked)?;
        let names: BTreeSet<String> = hosts.iter().map(|host| self.cluster.host_name(*host)).collect();
        let (mut lost, _) = list_despite_elections(&client).await?;
        lost.retain(|vm| vm.state() == State::Running && names.contains(&vm.host));
        ensure!(!lost.is_empty(), "no VM runs on {names:?}");
        let began = Instant::now();
        for host in hosts {
            self.cluster.lab()[*host].power_cut()?;
            *self.power_cuts.entry(self.cluster.host_name(*host)).or_default() += 1;
        }
        let has_moved = |vm: &Vm| vm.state() == State::Running && !names.contains(&vm.host);
        for vm in lost {
            client.until_vm(&vm.id, "a failover", TIMEOUT, has_moved).await?;
        }
        Ok((began, began.elapsed().as_secs_f64()))
    }

    /// Returns the seconds until all hosts were online.
    async fn boot(&self, hosts: &[usize]) -> Result<f64> {
        let (began, client) = (Instant::now(), self.cluster.client(hosts[0])?);
        hosts.iter().try_for_each(|host| self.cluster.boot_host(*host))?;
        until("all hosts to be online", TIMEOUT, async || {
            let status = client.status().await?;
            ensure!(is_formed(&status, self.hosts), "{status:?}");
            Ok(())
        })
        .await?;
        Ok(began.elapsed().as_secs_f64())
    }

    /// Waits until five hosts vote, all of them reachable and in this many zones.
    async fn until_voters(&self, asked: usize, zones: usize) -> Result<Vec<usize>> {
        let client = self.cluster.client(asked)?;
        until("five voters", TIMEOUT, async || {
            let mut voters = client.status().await?.members;
            voters.retain(|member| member.role != "learner");
            let hosts = voters
                .iter()
                .filter(|it| it.is_reachable)
                .map(|it| self.cluster.host_index(&it.name));
            let hosts: Vec<usize> = hosts.collect::<Result<_>>()?;
            let used: BTreeSet<usize> = hosts.iter().copied().map(zone_of).collect();
            ensure!(
                voters.len() == 5 && hosts.len() == 5 && used.len() == zones,
                "{voters:?}"
            );
            Ok(hosts)
        })
        .await
    }

    /// Holds up the server of each leader, for less than its lease, until one of these hosts is elected.
    async fn make_leader_one_of(&self, hosts: &[usize], asked: usize) -> Result<()> {
        for _ in 0..20 {
            let leads = leader(self.cluster, asked).await?;
            if hosts.contains(&leads) {
                return Ok(());
            }
            let server = self.cluster.server(leads).context("the leader has no server")?;
            server.pause();
            tokio::time::sleep(Duration::from_millis(1500)).await;
            server.resume();
            self.until_voters(asked, 4).await?;
        }
        bail!("none of {hosts:?} has become the leader")
    }

    async fn lose_zone(&mut self, sampler: &QemuSampler, report: &mut Report) -> Result<()> {
        let note = |step: &str| eprintln!("{step}: {} VMs were frozen so far", sampler.stopped_qemus().len());
        let voters = self.until_voters(0, 4).await?;
        let count = |zone: &usize| voters.iter().filter(|host| zone_of(**host) == *zone).count();
        let zone = (0..4).max_by_key(count).unwrap_or_default();
        let hosts: Vec<usize> = (0..self.hosts).filter(|host| zone_of(*host) == zone).collect();
        let asked = (0..self.hosts)
            .rfind(|host| !hosts.contains(host))
            .context("no other zone")?;
        (report.zone_hosts, report.zone_voters) = (hosts.len(), count(&zone));
        self.make_leader_one_of(&hosts, asked).await?;
        let (began, seconds) = self.fail(&hosts, asked).await?;
        report.zone_failover_s = seconds;
        note("the zone has failed over");
        self.until_voters(asked, 3).await?;
        report.voters_replaced_s = began.elapsed().as_secs_f64();
        note("its voters are replaced");
        report.zone_back_s = self.boot(&hosts).await?;
        note("its hosts are back");
        self.until_voters(asked, 4).await.map(drop)
    }

    /// Each boot opens one session.
    async fn false_fences(&self) -> Result<u64> {
        let hosts = self.cluster.client(0)?.list_hosts().await?;
        let boots = |name: &String| 1 + self.power_cuts.get(name).unwrap_or(&0);
        Ok(hosts
            .iter()
            .map(|host| host.epoch.saturating_sub(boots(&host.name)))
            .sum())
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let mut report = run_servers(options)?;
    let simulator = std::env::current_exe()?.with_file_name("plasmavmc-sim");
    let hosts = options.simulated_hosts.to_string();
    let output = std::process::Command::new(simulator)
        .args(["leader", "--hosts", &hosts])
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    report.simulated = serde_json::from_slice(&output.stdout)?;
    Ok(report)
}

fn run_servers(options: &Options) -> Result<Report> {
    let largest = *options.sizes.last().context("no sizes")?;
    let cluster = NamespaceCluster::build_rebootable(largest)?.with_server_sessions();
    std::fs::write(cluster.lab().directory().join(KERNEL), halting_kernel())?;
    cluster.run(async || {
        let mut report = Report::default();
        let mut fleet = Fleet {
            cluster: &cluster,
            hosts: 0,
            power_cuts: BTreeMap::new(),
        };
        cluster.init().await?;
        for &size in &options.sizes {
            fleet.grow(size, options).await?;
            let quiet = Duration::from_secs(options.quiet_s);
            let mut measured = fleet
                .measure(if size == largest { quiet } else { quiet.min(SHORT_QUIET) })
                .await?;
            fleet.open_page(&mut measured).await?;
            let leads = leader(&cluster, 0).await?;
            let victim = (0..size).rfind(|host| *host != leads && !cluster.qemus(*host).is_empty());
            let victim = [victim.context("only the leader has VMs")?];
            (_, measured.failover_s) = fleet.fail(&victim, leads).await?;
            fleet.boot(&victim).await?;
            eprintln!("{measured:?}");
            report.at.insert(size, measured.clone());
            report.largest = measured;
        }
        let sampler = QemuSampler::start(cluster.lab().directory());
        fleet.lose_zone(&sampler, &mut report).await?;
        report.zone_frozen_vms = sampler.stopped_qemus().len();
        report.false_fences = fleet.false_fences().await?;
        (report.quiet_s, report.double_runs) = (options.quiet_s, sampler.double_runs().len());
        Ok(report)
    })
}

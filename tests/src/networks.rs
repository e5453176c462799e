//! Hundreds of VMs in one private network on one host: each has an address and a name of its own, guests reach each
//! other, and one more VM starts about as soon as the first ones.
//!
//! All but a few are paused before their first instruction, so they cost memory but no processor time.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{CreateVmRequest, Vm};
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::lab::cluster::{Client, NamespaceCluster, bare_vm_request, micro_in_network, private_nic, until};
use crate::lab::stats::{millis, percentile, process_rss_mb};

const NETWORK: &str = "private";
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 90, 1, 1);
/// The VMs that execute. The cluster does not choose these addresses by itself.
const GUEST_ADDRESSES: [&str; 5] = ["10.90.1.2", "10.90.1.3", "10.90.1.4", "10.90.1.5", "10.90.1.6"];
/// How many VMs start one after the other, to see how long one takes.
const START_SAMPLES: usize = 5;
/// Concurrent requests.
const PARALLEL_REQUESTS: usize = 12;
/// One more VM may take this many times as long as the first ones.
const MAX_SLOWDOWN: f64 = 3.0;
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of VMs, at most 240
    #[arg(long, default_value_t = 200)]
    pub vms: usize,
    /// How many of them execute, at most 5
    #[arg(long, default_value_t = GUEST_ADDRESSES.len())]
    pub guests: usize,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub vms: usize,
    /// The memory of a paused QEMU.
    pub paused_mb: f64,
    /// Time until the paused VMs had started.
    pub paused_s: f64,
    /// Time until all guests had reached each other.
    pub met_s: f64,
    /// How long one VM took to start at first, and beside all others.
    pub first_ms: f64,
    pub next_ms: f64,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.next_ms <= MAX_SLOWDOWN * self.first_ms
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let cluster = NamespaceCluster::build(1)?;
    cluster.run(async || {
        cluster.init().await?;
        test_large_network(&cluster, options).await
    })
}

async fn test_large_network(cluster: &NamespaceCluster, options: &Options) -> Result<Report> {
    let guests = &GUEST_ADDRESSES[..options.guests.min(GUEST_ADDRESSES.len())];
    let begun = Instant::now();
    let client = cluster.client(0)?;
    let mut vms = Vec::new();
    let first_ms = median_start_ms(&client, "first", &mut vms).await?;
    let paused = options.vms.saturating_sub(guests.len() + 2 * START_SAMPLES);
    let many = (0..paused).map(|number| start_paused_vm(&client, format!("many-{number}")));
    let many: Vec<Vm> = futures::stream::iter(many)
        .buffer_unordered(PARALLEL_REQUESTS)
        .try_collect()
        .await?;
    vms.extend(many);
    let paused_s = begun.elapsed().as_secs_f64();
    let sizes = cluster.qemus(0).into_iter().map(|pid| process_rss_mb(&pid.to_string()));
    let sizes = sizes.collect::<Result<Vec<f64>>>()?;

    let started = Instant::now();
    for address in guests {
        vms.push(
            client
                .create_running(guest_request(cluster.host_name(0), address, guests)?)
                .await?,
        );
    }
    for address in guests {
        let guest: Ipv4Addr = address.parse()?;
        until("the guests to reach each other", WAIT_TIMEOUT, async || {
            let met = timeout(RESPONSE_TIMEOUT, check_reached_peers(cluster, guest)).await;
            met.context("no answer").flatten()
        })
        .await?;
    }
    let met_s = started.elapsed().as_secs_f64();
    let next_ms = median_start_ms(&client, "next", &mut vms).await?;
    check_dns_names(cluster, &vms).await?;
    Ok(Report {
        vms: vms.len(),
        paused_mb: sizes.iter().sum::<f64>() / sizes.len() as f64,
        paused_s,
        met_s,
        first_ms,
        next_ms,
        seconds: begun.elapsed().as_secs_f64(),
    })
}

/// How long one more VM takes to start: the median of a few.
async fn median_start_ms(client: &Client, kind: &str, vms: &mut Vec<Vm>) -> Result<f64> {
    let mut times = Vec::new();
    for number in 0..START_SAMPLES {
        let begun = Instant::now();
        vms.push(start_paused_vm(client, format!("{kind}-{number}")).await?);
        times.push(millis(begun.elapsed()));
    }
    Ok(percentile(&mut times, 0.5))
}

/// Starts a VM that stays paused before its first instruction.
async fn start_paused_vm(client: &Client, name: String) -> Result<Vm> {
    let mut request = bare_vm_request(&name);
    request.nics = vec![private_nic(NETWORK, "")];
    request.start_paused = true;
    request.wait = true;
    let created = client.create_vm(request).await;
    let vm = created.with_context(|| format!("creating {name}"))?;
    ensure!(vm.state() == State::Paused, "{vm:?}");
    Ok(vm)
}

/// A guest that serves the page `met` when it has reached all others.
fn guest_request(host: String, address: &str, guests: &[&str]) -> Result<CreateVmRequest> {
    let others: Vec<&str> = guests.iter().copied().filter(|other| *other != address).collect();
    let script = format!(
        "mkdir -p /srv; for other in {}; do until ping -q -c 1 -W 1 $other; do usleep 200000; done; done; \
         echo all >/srv/met",
        others.join(" ")
    );
    let name = format!("guest-{}", address.replace('.', "-"));
    micro_in_network(&name, host, (NETWORK, address), &script)
}

async fn check_reached_peers(cluster: &NamespaceCluster, guest: Ipv4Addr) -> Result<()> {
    let socket = cluster.lab()[0].run_in_netns(TcpSocket::new_v4)??;
    let mut stream = socket.connect(SocketAddr::from((guest, 80))).await?;
    stream.write_all(b"GET /met HTTP/1.0\r\n\r\n").await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    ensure!(answer.contains(" 200 "), "{guest} has not reached all others");
    Ok(())
}

/// Checks that no two VMs have the same address, and that the name of each leads to its own.
async fn check_dns_names(cluster: &NamespaceCluster, vms: &[Vm]) -> Result<()> {
    let mut addresses = BTreeSet::new();
    for vm in vms {
        let card = vm.spec.as_ref().and_then(|spec| spec.nics.first());
        let address: Ipv4Addr = card.context("a VM has no card")?.address.parse()?;
        ensure!(addresses.insert(address), "{} has the address of another VM", vm.name);
        until("the name of a VM to be known", WAIT_TIMEOUT, async || {
            let found = timeout(RESPONSE_TIMEOUT, resolve_vm_name(cluster, &vm.name))
                .await
                .context("no answer")??;
            ensure!(found == address, "{} leads to {found} instead of {address}", vm.name);
            anyhow::Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Asks the name server of the network for the address of a VM.
async fn resolve_vm_name(cluster: &NamespaceCluster, name: &str) -> Result<Ipv4Addr> {
    let socket = cluster.lab()[0].run_in_netns(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    socket.set_nonblocking(true)?;
    let socket = tokio::net::UdpSocket::from_std(socket)?;
    // One question, for an IPv4 address.
    let mut request = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [name, NETWORK, "internal"] {
        request.push(u8::try_from(label.len())?);
        request.extend(label.as_bytes());
    }
    request.extend([0, 0, 1, 0, 1]);
    socket.send_to(&request, (GATEWAY, 53)).await?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).await?;
    ensure!(length > request.len() && answer[7] == 1, "{name} has no address");
    let address: [u8; 4] = *answer[..length].last_chunk().context("a short answer")?;
    Ok(address.into())
}

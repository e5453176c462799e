//! Tries the ports of the other hosts, and answers their probes. [`plasmavmc_core::ports`] judges the results.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::future::{OptionFuture, join_all};
use plasmavmc_core::ports::{ProbeRounds, ProbeTarget, is_in_contact, probe_targets};
use plasmavmc_core::quorum::VoterReports;
use plasmavmc_kvm::storage_daemon::{ReplicaError, listen_for_probes};
use plasmavmc_net::{UdpResponder, probe_udp};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::task::send_if_changed;
use plasmavmc_store::{Cache, task};
use plasmavmc_types::{Address, HostId, HostPort, PortPurpose, PortReport, VXLAN_PORT, WIREGUARD_PORT};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::AgentConfig;
use super::networks::AddressCache;

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Long enough for TCP to repeat a lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the heartbeats say about ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortStatus {
    pub report: PortReport,
    /// Why this host cannot listen for replicas.
    pub warning: Option<String>,
}

/// A task that answers probes at an address. It ends when its socket fails, and the next round starts another one.
type Responder<A> = (A, AbortOnDropHandle<()>);

struct PortProber {
    host: HostId,
    cache: Cache,
    storage_address: Option<IpAddr>,
    status: PortStatus,
    addresses: AddressCache,
    tcp: Option<Responder<SocketAddr>>,
    udp: Option<Responder<Ipv4Addr>>,
}

/// Starts the task, which runs until `stop` is cancelled.
pub fn start(
    host: HostId,
    cache: Cache,
    config: &AgentConfig,
    stop: CancellationToken,
) -> (watch::Receiver<PortStatus>, JoinHandle<Option<()>>) {
    let status = PortStatus {
        report: PortReport::new(config.replica_ports.clone()),
        warning: None,
    };
    let (sender, receiver) = watch::channel(status.clone());
    let prober = PortProber {
        host,
        cache,
        storage_address: config.storage_address,
        status,
        addresses: AddressCache::default(),
        tcp: None,
        udp: None,
    };
    (
        receiver,
        task::spawn(stop.run_until_cancelled_owned(prober.run(sender))),
    )
}

impl PortProber {
    async fn run(mut self, sender: watch::Sender<PortStatus>) {
        let mut revision = self.cache.revision();
        while self.cluster_address().is_none() && revision.changed().await.is_ok() {}
        let (mut rounds, mut ticks) = (ProbeRounds::new(self.host), interval(PROBE_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.answer_probes().await;
            send_if_changed(&sender, self.status.clone());
            let voters = self.cache.heartbeat_ages(Instant::now()).voters;
            let targets = rounds.next_round(self.cache.read(|view| probe_targets(view, &voters, self.host)));
            let own = self.udp.as_ref().map(|(address, _)| *address);
            let failed = probe_all(targets, own, &voters, &mut self.addresses).await;
            self.status.report.blocked = self.cache.read_with_heartbeats(Instant::now(), |view, ages| {
                rounds.record_round(&failed, |host| is_in_contact(view, &ages, host))
            });
            send_if_changed(&sender, self.status.clone());
        }
    }

    fn cluster_address(&self) -> Option<Address> {
        self.cache
            .read(|view| view.host_record(self.host)?.cluster_address().cloned())
    }

    /// Listens at the current addresses of this host.
    async fn answer_probes(&mut self) {
        let Some(own) = self.cluster_address() else { return };
        let Some(own) = self.addresses.resolve(own).await else {
            return;
        };
        let storage = self.storage_address.unwrap_or(own);
        self.tcp.take_if(|(at, task)| at.ip() != storage || task.is_finished());
        if self.tcp.is_none() {
            let started = self.accept_probes(storage);
            self.status.warning = started.as_ref().err().map(|error| error_chain(error));
            self.tcp = started.ok();
        }
        self.udp.take_if(|(at, task)| *at != own || task.is_finished());
        // A server without root has no tunnels either.
        if let (None, IpAddr::V4(own)) = (&self.udp, own)
            && let Ok(responder) = UdpResponder::bind(own)
        {
            let task = task::spawn(async move { drop(responder.run([VXLAN_PORT, WIREGUARD_PORT]).await) });
            self.udp = Some((own, AbortOnDropHandle::new(task)));
        }
        self.status.report.replica_probe = self.tcp.as_ref().map(|(address, _)| *address);
        self.status.report.answers_udp = self.udp.is_some();
    }

    /// Closes each connection at once, so nobody can hold one.
    fn accept_probes(&self, address: IpAddr) -> Result<Responder<SocketAddr>, ReplicaError> {
        let ports = &self.status.report.replica_ports;
        let failed = |source| ReplicaError::Listen {
            address: SocketAddr::new(address, *ports.end()),
            source,
        };
        let listener = TcpListener::from_std(listen_for_probes(address, ports)?).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let task = task::spawn(async move { while listener.accept().await.is_ok() {} });
        Ok((address, AbortOnDropHandle::new(task)))
    }
}

/// Returns the targets that did not answer.
async fn probe_all(
    targets: Vec<ProbeTarget>,
    own: Option<Ipv4Addr>,
    voters: &VoterReports,
    addresses: &mut AddressCache,
) -> Vec<ProbeTarget> {
    let mut probes = Vec::new();
    for target in targets {
        // A name that does not resolve is not the fault of a firewall.
        if let Some(ip) = addresses.resolve(target.address.clone()).await {
            probes.push(async move { (probe(&target, own, ip, voters).await == Some(false)).then_some(target) });
        }
    }
    join_all(probes).await.into_iter().flatten().collect()
}

/// Tries the ports of the hosts that are online now. Returns how many there are, and those that fail twice.
pub async fn blocked_ports(cache: &Cache, host: HostId) -> (usize, Vec<HostPort>) {
    let voters = cache.heartbeat_ages(Instant::now()).voters;
    let (targets, own) = cache.read(|view| {
        let mut targets = probe_targets(view, &voters, host);
        // That port fails only while its server listens, and a witness has no session.
        targets.retain(|it| it.port.purpose == PortPurpose::Leases || view.open_session_epoch(it.port.host).is_some());
        let record = view
            .host_record(host)
            .filter(|_| view.port_report(host).is_some_and(|it| it.answers_udp));
        (targets, record.and_then(|it| it.cluster_address().cloned()))
    });
    let (count, mut addresses) = (targets.len(), AddressCache::default());
    let own = match OptionFuture::from(own.map(|own| addresses.resolve(own))).await {
        Some(Some(IpAddr::V4(own))) => Some(own),
        _ => None,
    };
    let failed = probe_all(targets, own, &voters, &mut addresses).await;
    let failed = probe_all(failed, own, &voters, &mut addresses).await;
    (count, failed.into_iter().map(|it| it.port).collect())
}

/// Whether the port answers. `None`: this host cannot try it.
async fn probe(target: &ProbeTarget, own: Option<Ipv4Addr>, ip: IpAddr, voters: &VoterReports) -> Option<bool> {
    let udp_port = match target.port.purpose {
        PortPurpose::PrivateNetworks => VXLAN_PORT,
        PortPurpose::EncryptedNetworks => WIREGUARD_PORT,
        PortPurpose::Cluster | PortPurpose::Replicas => return Some(accepts_tcp(&target.address).await),
        // The leases try it all the time. It is not the port's fault if no server runs there.
        PortPurpose::Leases if voters.is_silent_member(target.address.as_str()) => {
            return accepts_tcp(&target.address).await.then_some(false);
        }
        PortPurpose::Leases => return Some(true),
    };
    let own = own.filter(|_| ip.is_ipv4())?;
    Some(probe_udp(own, SocketAddr::new(ip, udp_port), PROBE_TIMEOUT).await)
}

async fn accepts_tcp(address: &Address) -> bool {
    let connected = timeout(PROBE_TIMEOUT, TcpStream::connect(address.as_str())).await;
    matches!(connected, Ok(Ok(_)))
}

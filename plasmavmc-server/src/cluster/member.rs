//! Everything that runs once this server belongs to a cluster: the member of the store with its port, the cache, the
//! host agent, the controller.
//!
//! Must never: accept a connection on the cluster port from anybody but a host of the cluster.
//!
//! ```text
//!   start   member -> cluster port -> cache -> leases -> controller -> host agent -> exposed ports
//!   stop    exposed ports -> controller -> host agent (QEMUs keep running) -> cluster port -> member
//! ```

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use chainfire::kv::{Kv, KvLimits};
use chainfire::node::{Node, NodeOptions, StartError, StartMode};
use chainfire::raft::timing::RaftTiming;
use chainfire::service::{HostAddresses, member_routes, require_http2, serve_connections};
use chainfire::transport::{AcceptMode, BindError, PeerInfo};
use parking_lot::Mutex;
use plasmavmc_api::networks::exposed;
use plasmavmc_api::{ApiError, Backend, Member, MemberInner, workflows};
use plasmavmc_disks::layers::DiskManager;
use plasmavmc_host::agent::{AgentConfig, HostAgent, HostAgentDeps, LocalPool, OvercommitPolicy};
use plasmavmc_host::devices::HostDevices;
use plasmavmc_host::leases::{LeaseDeps, LeaseService, ResolvedAddresses};
use plasmavmc_host::node;
use plasmavmc_host::node::{LocalNodeInner, NodeService};
use plasmavmc_host::operations;
use plasmavmc_host::package::{PackageInstaller, UpgradePolicy};
use plasmavmc_identity::certificate_host_id;
use plasmavmc_kvm::machine::Hypervisor;
use plasmavmc_proto::node::add_node;
use plasmavmc_store::{Cache, CommitLatency, ForwardCompatKv, TimedKv, task};
use plasmavmc_types::{HostId, Task, ValidationError};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::service::Routes;

use super::endpoint::MemberEndpoint;
use super::identity::{HostIdentity, IdentityError};
use super::{host_addresses, leadership, rotate};
use crate::alerts::Alerter;
use crate::certificate::CertificateTasks;
use crate::config::{Config, PoolKind};
use crate::control::Controller;
use crate::listen::{bind_lease_port, bind_port};

/// Maximum connections from other servers. Each has a few, plus one per forwarded guest connection: the API limits
/// those to fewer than this, so the store always has capacity.
const MAX_PEER_CONNECTIONS: usize = 8192;
/// The largest request of another server.
const MAX_REQUEST_BYTES: usize = 4 << 20;
/// Disk space that VM images must leave to the store.
const DISK_RESERVE_BYTES: u64 = 64 << 20;
/// Calls that are served to every host with a certificate. A server that is behind does not know all hosts, and catches
/// up only with these. The last one says why a host is offline.
const MEMBERSHIP_EXEMPT_METHODS: [&str; 6] = [
    "/chainfire.Raft/Append",
    "/chainfire.Raft/InstallSnapshot",
    "/chainfire.Raft/PreVote",
    "/chainfire.Raft/Vote",
    "/chainfire.Cluster/Status",
    "/plasmavmc.node.Node/Listening",
];
/// How long a host may call the store before its record is looked up again. The threads of replication must not wait
/// for the cache at each call.
const HOST_CHECK_TTL: Duration = Duration::from_secs(5);
/// How long each part may take to stop, out of two seconds for all.
const COMPONENT_STOP_TIMEOUT: Duration = Duration::from_millis(600);

#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("cannot listen on the cluster port for UDP, which leases need: {0}")]
    LeasePort(std::io::Error),
    #[error("failed to start the store: {0}")]
    Store(#[from] StartError),
    #[error(
        "the cluster CA certificate ca.pem is missing from {0}: copy this directory from another \
         host of the cluster. If no host has it, run 'plasmavmc-server recover' on one host to create a new \
         cluster with the same VMs. Shut down the other hosts, and rejoin them with an empty data directory"
    )]
    NoAuthority(PathBuf),
    #[error(transparent)]
    Tls(#[from] plasmavmc_identity::IdentityError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the listen address cannot be advertised: specify the address for clients with --advertise")]
    Advertise(#[from] ValidationError),
    #[error("failed to start the host agent: {0}")]
    Agent(#[from] plasmavmc_host::agent::AgentError),
    #[error("a server component stopped unexpectedly")]
    ComponentStopped,
}

/// The dependencies needed to start a member.
#[derive(Debug)]
pub struct MemberStarter {
    pub config: Config,
    pub identity: HostIdentity,
    /// `None` on a witness, which runs no VMs.
    pub kvm: Option<Arc<Hypervisor>>,
    /// Replication has its own threads, so that client load cannot delay a heartbeat.
    pub raft: tokio::runtime::Handle,
    /// The threads of the session, the controller and the cache. Nothing on them opens a pool or starts a program.
    pub control: tokio::runtime::Handle,
    /// The thread of the leases, on which nothing waits for a disk.
    pub leases: tokio::runtime::Handle,
    /// See [`HostAgentDeps::vm_loop`].
    pub vm_loop: watch::Sender<Option<Instant>>,
    pub store_metrics: Arc<chainfire::metrics::Metrics>,
    /// Shared by all ports.
    pub host_addresses: HostAddresses,
    /// Ends streams of the API, and nothing else.
    pub stop_streams: CancellationToken,
}

/// All running components of a member.
#[derive(Debug)]
pub struct RunningMember {
    pub member: Arc<Member>,
    /// `None` on a witness.
    agent: Option<HostAgent>,
    /// Listens on the exposed ports of VMs; not on a witness.
    port_forwarding: Option<JoinHandle<()>>,
    /// Applies cluster key rotations on this host.
    key_rotation: JoinHandle<()>,
    controller: Controller,
    port_task: JoinHandle<()>,
    stop_controller: CancellationToken,
    stop_cache: CancellationToken,
    stop_port: CancellationToken,
}

/// A started store member with its listener, before the other components start.
#[derive(Debug)]
pub struct StartedStore {
    pub node: Node,
    pub kv: Arc<dyn Kv>,
    pub leadership: watch::Receiver<bool>,
    endpoint: MemberEndpoint,
    voters: watch::Receiver<usize>,
    commits: Arc<CommitLatency>,
    listener: TcpListener,
    lease_socket: UdpSocket,
    resolved: watch::Receiver<ResolvedAddresses>,
    stop: CancellationToken,
}

impl MemberStarter {
    /// Starts the member of the store.
    pub async fn start_store(&self, start: StartMode, endpoint: MemberEndpoint) -> Result<StartedStore, MemberError> {
        // Bound before the member starts: others may call as soon as it belongs to the cluster.
        let address = self.config.server.cluster_listen.to_string();
        let bound = self.raft.spawn(task::boxed(async move { bind_port(&address).await }));
        let listener = bound.await.map_err(|_| MemberError::ComponentStopped)??;
        let address = listener.local_addr().map_err(MemberError::LeasePort)?;
        let lease_socket = bind_lease_port(address).await.map_err(MemberError::LeasePort)?;
        let options = NodeOptions {
            directory: self.config.directories.chainfire.clone(),
            name: self.identity.name.to_string(),
            advertise: endpoint.addresses.cluster.to_string(),
            start,
            limits: KvLimits::default(),
            timing: RaftTiming::default(),
            disk_reserve_bytes: DISK_RESERVE_BYTES,
            tls: Some(Arc::clone(&endpoint.tls.client_config)),
            shares_port: false,
        };
        let node = Node::start(options, Arc::clone(&self.store_metrics), self.raft.clone()).await?;
        let commits = Arc::<CommitLatency>::default();
        let stop = CancellationToken::new();
        // The state of Raft changes with each of its heartbeats. Watchers on other threads would wake those each time.
        let _raft = self.raft.enter();
        let members = leadership::watch_member_addresses(node.clone(), stop.clone());
        let (published, resolved) = watch::channel(ResolvedAddresses::new());
        let resolving = host_addresses::follow(members, self.host_addresses.clone(), published);
        self.control
            .spawn(task::boxed(stop.clone().run_until_cancelled_owned(resolving)));
        Ok(StartedStore {
            kv: Arc::new(TimedKv::new(Arc::new(node.kv()), Arc::clone(&commits))),
            leadership: leadership::watch_leadership(node.clone(), stop.clone()),
            endpoint,
            voters: leadership::watch_voter_count(node.clone(), stop.clone()),
            node,
            commits,
            listener,
            lease_socket,
            resolved,
            stop,
        })
    }

    /// Starts the other parts.
    pub async fn start_components(&self, mut joined: StartedStore) -> Result<RunningMember, MemberError> {
        let (stop_cache, stop_controller) = (CancellationToken::new(), CancellationToken::new());
        let cache = self.start_cache(&joined, &stop_cache);
        joined.kv = Arc::new(ForwardCompatKv::new(joined.kv, cache.clone()));
        let controller = self.start_controller(&joined, &cache, stop_controller.clone());
        let agent = match self.start_leases_and_agent(&joined, &cache).await {
            Ok(agent) => agent,
            Err(error) => {
                stop_controller.cancel();
                stop_cache.cancel();
                joined.shutdown().await;
                return Err(error);
            }
        };
        let backend = Backend::new(
            Arc::clone(&joined.kv),
            cache,
            self.identity.host_id,
            joined.voters.clone(),
            self.stop_streams.clone(),
        );
        let endpoint = joined.endpoint;
        let (members, accepted) = watch::channel(Some(Arc::clone(&endpoint.tls.cluster_port)));
        let host = self.build_local_node(&backend, &joined.node, &endpoint, agent.as_ref());
        let service = Arc::new(NodeService::new(Arc::clone(&host)));
        let member = Arc::new(Member::from(MemberInner {
            backend,
            node: joined.node.clone(),
            node_service: add_node(Routes::default(), service.clone(), MAX_REQUEST_BYTES),
            local: host,
            commits: joined.commits,
            keys: endpoint.keys,
            tls: endpoint.tls,
            health: Default::default(),
        }));
        let key_rotation = task::spawn(rotate::run_rekey_loop(
            Arc::clone(&member),
            [members, endpoint.client_port_tls],
        ));
        self.start_alerts_and_certificate(&member, &joined.leadership, &stop_controller);
        let voters = super::voters::run(Arc::clone(&member));
        task::spawn(stop_controller.clone().run_until_cancelled_owned(voters));
        let port_forwarding = agent.as_ref().map(|agent| {
            let listen = self.config.server.listen.clone();
            run_operations(&member, agent.disks.clone());
            let state_dir = &self.config.directories.state;
            exposed::spawn_forwarder(Arc::clone(&member), listen, state_dir, agent.port_warnings.clone())
        });
        let (routes, accepts) = (cluster_router(&member, service), AcceptMode::Tls(accepted));
        let serving = serve_connections(
            joined.listener,
            accepts,
            self.host_addresses.clone(),
            routes,
            MAX_PEER_CONNECTIONS,
            joined.stop.clone(),
        );
        Ok(RunningMember {
            member,
            agent,
            port_forwarding,
            key_rotation,
            controller,
            port_task: self.raft.spawn(task::boxed(serving)),
            stop_controller,
            stop_cache,
            stop_port: joined.stop,
        })
    }

    fn start_alerts_and_certificate(
        &self,
        member: &Arc<Member>,
        leadership: &watch::Receiver<bool>,
        stop: &CancellationToken,
    ) {
        let alerter = Alerter::new(member, leadership.clone(), &self.config.directories.state);
        task::spawn(stop.clone().run_until_cancelled_owned(alerter.run()));
        let certificate = CertificateTasks {
            member: Arc::clone(member),
            leadership: leadership.clone(),
            listen: self.config.server.listen.clone(),
            dns_hook: self.config.server.acme_dns_hook.clone(),
        };
        task::spawn(stop.clone().run_until_cancelled_owned(certificate.run()));
    }

    fn start_cache(&self, joined: &StartedStore, stop: &CancellationToken) -> Cache {
        let _control = self.control.enter();
        let cache = Cache::start(Arc::clone(&joined.kv), stop.clone());
        let pacing = super::timings::sync_store_timings(cache.clone(), joined.node.clone());
        task::spawn(stop.clone().run_until_cancelled_owned(pacing));
        cache
    }

    fn start_controller(&self, joined: &StartedStore, cache: &Cache, stop: CancellationToken) -> Controller {
        let node = joined.node.clone();
        let report_alive = move || {
            if let Ok(member) = node.member() {
                member.leader_contact().controller_tick();
            }
        };
        let _control = self.control.enter();
        Controller::start(
            Arc::clone(&joined.kv),
            cache.clone(),
            joined.leadership.clone(),
            report_alive,
            stop,
        )
    }

    fn start_leases(&self, joined: &StartedStore, cache: &Cache) -> std::io::Result<LeaseService> {
        LeaseService::start(LeaseDeps {
            host: self.identity.host_id,
            socket: joined.lease_socket.try_clone()?,
            tls: joined.endpoint.tls.clone(),
            kv: Arc::clone(&joined.kv),
            cache: cache.clone(),
            membership: joined.node.logged_membership(),
            resolved: joined.resolved.clone(),
            leadership: joined.leadership.clone(),
            control: self.control.clone(),
            runtime: self.leases.clone(),
            stop: joined.stop.clone(),
        })
    }

    fn build_local_node(
        &self,
        backend: &Backend,
        node: &Node,
        endpoint: &MemberEndpoint,
        agent: Option<&HostAgent>,
    ) -> Arc<node::LocalNode> {
        let tls = Arc::clone(&endpoint.tls.client_config);
        let devices = HostDevices::new(backend.clone(), tls, agent.map(|agent| agent.disks.clone()));
        backend.engine.spawn(devices.clone().run());
        let local = Arc::new(node::LocalNode::from(LocalNodeInner {
            backup_listings: node::BackupListings::default(),
            inspector: node::HostInspector::new(self.config.directories.state.clone()),
            recorder: node::UsageRecorder::new(&self.config.directories.state),
            backend: backend.clone(),
            node: node.clone(),
            keys: Arc::clone(&endpoint.keys),
            devices,
            images: agent.map(|agent| agent.images.clone()),
            volumes: agent.map(|agent| agent.volumes.clone()),
            departure: agent.map(|agent| agent.local_shutdown.clone()),
            keepers: agent.map(|agent| agent.keepers.clone()),
            session_refusal: agent.map(|agent| agent.session_refusal.clone()),
            consoles: agent.map(|agent| agent.consoles.clone()).unwrap_or_default(),
            installer: agent.map(|agent| agent.installer.clone()).unwrap_or_default(),
            disks: agent.map(|agent| agent.disks.clone()),
            packages: self.package_installer(),
            power_command: self.config.server.power_command.clone(),
        }));
        backend.engine.spawn(node::UsageRecorder::run(Arc::clone(&local)));
        backend.engine.spawn(node::clean_up_after_drills(Arc::clone(&local)));
        local
    }

    fn package_installer(&self) -> PackageInstaller {
        let policy = match (
            self.config.server.no_remote_upgrade,
            self.config.server.allow_unsigned_upgrade,
        ) {
            (true, _) => UpgradePolicy::None,
            (false, false) => UpgradePolicy::Signed,
            (false, true) => UpgradePolicy::Any,
        };
        PackageInstaller::new(&self.config.directories.state, self.kvm.clone(), policy)
    }

    async fn start_leases_and_agent(
        &self,
        joined: &StartedStore,
        cache: &Cache,
    ) -> Result<Option<HostAgent>, MemberError> {
        let leases = self.start_leases(joined, cache).map_err(MemberError::LeasePort)?;
        let avoid = leadership::avoid_leading_without_voters(joined.node.clone(), leases.status());
        self.control
            .spawn(task::boxed(joined.stop.clone().run_until_cancelled_owned(avoid)));
        let Some(kvm) = &self.kvm else {
            return Ok(None);
        };
        let parts = HostAgentDeps {
            host: self.identity.host_id,
            kv: Arc::clone(&joined.kv),
            cache: cache.clone(),
            kvm: Arc::clone(kvm),
            config: agent_config(&self.config),
            voters: joined.voters.clone(),
            tls: Arc::clone(&joined.endpoint.tls.client_config),
            leases,
            vm_loop: self.vm_loop.clone(),
            control: self.control.clone(),
            stop: CancellationToken::new(),
        };
        Ok(Some(HostAgent::start(parts).await?))
    }
}

impl StartedStore {
    /// Stops the member. Its directory keeps the membership.
    pub async fn shutdown(self) {
        self.stop.cancel();
        self.node.shutdown().await;
    }
}

impl RunningMember {
    /// Stops everything, each part within its time. QEMUs keep running.
    pub async fn stop(self) {
        self.stop_controller.cancel();
        if let Some(port_forwarding) = self.port_forwarding {
            await_component_stop("port forwarding", port_forwarding).await;
        }
        await_component_stop("the key rotation task", self.key_rotation).await;
        await_component_stop("the operation engine", self.member.backend.engine.wait_for_tasks()).await;
        await_component_stop("the controller", self.controller.join()).await;
        if let Some(agent) = self.agent {
            await_component_stop("the host agent", agent.stop()).await;
        }
        self.stop_cache.cancel();
        self.stop_port.cancel();
        await_component_stop("the store member", self.member.node.shutdown()).await;
        await_component_stop("the cluster port", self.port_task).await;
    }
}

fn run_operations(member: &Arc<Member>, disks: DiskManager) {
    let engine = &member.backend.engine;
    let member = Arc::clone(member);
    engine.spawn(operations::run_scheduler(member.backend.clone()));
    let faults = disks.context.backup_workers.faults.clone();
    engine.spawn(operations::record_faults(member.backend.clone(), faults));
    engine.spawn(plasmavmc_api::backups::watch::run(Arc::clone(&member)));
    engine.run_operations(move |running, operation| match operation.task {
        Task::Workflow(_) => task::boxed(workflows::run(Arc::clone(&member), running)),
        task => task::boxed(operations::run(
            operations::DiskOperation::new(&member.backend, &disks, running),
            task,
        )),
    });
}

/// What other servers of the cluster call.
fn cluster_router(member: &Arc<Member>, service: Arc<NodeService>) -> axum::Router {
    add_node(member_routes(member.node.clone()), service, MAX_REQUEST_BYTES)
        .into_axum_router()
        .layer(from_fn_with_state(HostCheckCache::new(member), reject_removed_hosts))
        .layer(from_fn(require_http2))
}

/// Caches which hosts were recently confirmed to be members.
#[derive(Debug, Clone)]
struct HostCheckCache {
    member: Arc<Member>,
    checked_at: Arc<Mutex<BTreeMap<HostId, Instant>>>,
}

impl HostCheckCache {
    fn new(member: &Arc<Member>) -> Self {
        Self {
            member: Arc::clone(member),
            checked_at: Arc::default(),
        }
    }

    async fn check_membership(&self, host: HostId, calls_store: bool) -> Result<(), ApiError> {
        let since = self.checked_at.lock().get(&host).copied();
        if calls_store && since.is_some_and(|since| since.elapsed() < HOST_CHECK_TTL) {
            return Ok(());
        }
        self.member.backend.check_host_is_member(host).await?;
        self.checked_at.lock().insert(host, Instant::now());
        Ok(())
    }
}

/// Refuses calls of hosts that were removed.
async fn reject_removed_hosts(State(host_checks): State<HostCheckCache>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let remote = request.extensions().get::<PeerInfo>();
    let remote = remote.filter(|_| !MEMBERSHIP_EXEMPT_METHODS.contains(&path));
    let calls_store = path.starts_with("/chainfire.");
    let host = remote.and_then(|remote| certificate_host_id(remote.certificate.as_ref()?));
    if let Some(host) = host
        && let Err(error) = host_checks.check_membership(host, calls_store).await
    {
        return Status::from(error).into_http();
    }
    next.run(request).await
}

fn agent_config(config: &Config) -> AgentConfig {
    let pools = config.pools.iter().map(|pool| {
        let settings = LocalPool {
            ceph: None,
            directory: pool.path.clone(),
            is_shared: pool.kind == PoolKind::Shared,
        };
        (pool.name.clone(), settings)
    });
    let vms = &config.vms;
    AgentConfig {
        instance_file: config.directories.instance.clone(),
        pools: pools.collect(),
        allowed_dirs: config.files.allow.clone(),
        image_catalogue: config.files.images.clone(),
        guest_agent: Some(vms.guest_agent.clone()).filter(|program| program.is_file()),
        storage_address: config.server.storage_address,
        replica_ports: config.server.replica_ports.clone(),
        resync_mb: config.server.resync_mb,
        backup_percent: config.server.backup_percent,
        scrub_days: config.server.scrub_days,
        accelerator: vms.accel,
        capacity: OvercommitPolicy {
            vcpus_per_cpu: vms.vcpus_per_cpu,
            reserve_vcpus: vms.reserve_vcpus,
            memory_percent: vms.memory_percent,
            reserve_memory_mb: vms.reserve_memory_mb,
        },
        ..AgentConfig::with_state_dir(&config.directories.state)
    }
}

/// Ignores the result: a panic in a task has already been logged.
async fn await_component_stop(component: &str, ending: impl Future) {
    if tokio::time::timeout(COMPONENT_STOP_TIMEOUT, ending).await.is_err() {
        tracing::warn!(
            "timed out waiting for {component} to stop; continuing the shutdown, no acknowledged writes are lost"
        );
    }
}

//! Everything that runs once this server belongs to a cluster: the member of the store with its port, the cache, the
//! host agent, the controller.
//!
//! Must never: accept a connection on the cluster port from anybody but a host of the cluster.
//!
//! ```text
//!   start   member -> cluster port -> cache -> controller -> host agent -> exposed ports
//!   stop    exposed ports -> controller -> host agent (QEMUs keep running) -> cluster port -> member
//! ```

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use chainfire::kv::{Kv, Limits};
use chainfire::node::{Node, NodeOptions, Start, StartError};
use chainfire::raft::timing::Timing;
use chainfire::service::{member_routes, only_http2, serve_connections};
use chainfire::transport;
use chainfire::transport::{Accepts, BindError, Remote};
use parking_lot::Mutex;
use plasmavmc_api::networks::exposed;
use plasmavmc_api::{ApiError, Backend, Member, MemberParts, workflows};
use plasmavmc_disks::layers::Disks;
use plasmavmc_disks::operations;
use plasmavmc_host::agent::{AgentConfig, AgentParts, CapacityRule, HostAgent, Pool};
use plasmavmc_host::node;
use plasmavmc_host::node::{HostParts, NodeService};
use plasmavmc_host::package::Packages;
use plasmavmc_identity::{Keyring, host_of};
use plasmavmc_kvm::machine::Host;
use plasmavmc_proto::node::add_node;
use plasmavmc_store::{Cache, CommitLatency, KeepsNewer, TimedKv, task};
use plasmavmc_types::{HostId, Invalid, Task};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::service::Routes;

use super::identity::{HostIdentity, IdentityError};
use super::presence::Presence;
use super::reach::Peers;
use super::{leadership, rotate};
use crate::alerts::Alerter;
use crate::config::{Config, PoolKind};
use crate::control::{Controller, Others};

/// The most connections of other servers. Each server has a few, and one for every connection to a guest that it
/// forwards: the API limits those to fewer than this, so that there is always room for the store.
const PEERS: usize = 8192;
/// The largest request of another server.
const LARGEST_REQUEST: usize = 4 << 20;
/// Disk space that VM images must leave to the store.
const DISK_RESERVE_BYTES: u64 = 64 << 20;
/// Calls that are served to every host with a certificate. A server that is behind does not know all hosts, and catches
/// up only with these. The last one precedes a failover.
const FOR_ALL: [&str; 6] = [
    "/chainfire.Raft/Append",
    "/chainfire.Raft/InstallSnapshot",
    "/chainfire.Raft/PreVote",
    "/chainfire.Raft/Vote",
    "/chainfire.Cluster/Status",
    "/plasmavmc.node.Node/Listening",
];
/// How long a host may call the store before its record is looked up again. The threads of replication must not wait
/// for the cache at each call.
const KNOWN_FOR: Duration = Duration::from_secs(5);
/// How long each part may take to stop, out of two seconds for all.
const PART_STOPS_WITHIN: Duration = Duration::from_millis(600);

#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("failed to start the store: {0}")]
    Store(#[from] StartError),
    #[error(
        "the cluster CA certificate ca.pem is missing from {0}: copy this directory from another \
         host of the cluster. If no host has it, the cluster was created by an earlier version: \
         run 'plasmavmc-server recover' on one host to create a new cluster with the same VMs. \
         Shut down the other hosts, and rejoin them with an empty data directory"
    )]
    NoAuthority(PathBuf),
    #[error(transparent)]
    Tls(#[from] plasmavmc_identity::IdentityError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the listen address cannot be advertised: specify the address for clients with --advertise")]
    Advertise(#[from] Invalid),
    #[error("failed to start the host agent: {0}")]
    Agent(#[from] plasmavmc_host::agent::AgentError),
    #[error("a server component stopped unexpectedly")]
    Died,
}

/// What is needed to start.
#[derive(Debug)]
pub struct Starter {
    pub config: Config,
    pub identity: HostIdentity,
    /// `None` on a witness, which runs no VMs.
    pub kvm: Option<Arc<Host>>,
    /// Replication has its own threads, so that client load cannot delay a heartbeat.
    pub raft: tokio::runtime::Handle,
    /// The threads of the session, the controller and the cache. Nothing on them opens a pool or starts a program.
    pub control: tokio::runtime::Handle,
    pub store_metrics: Arc<chainfire::metrics::Metrics>,
    /// Ends streams of the API, and nothing else.
    pub streams: CancellationToken,
}

/// Everything that runs.
#[derive(Debug)]
pub struct Running {
    pub place: Arc<Member>,
    pub leadership: watch::Receiver<bool>,
    /// `None` on a witness.
    agent: Option<HostAgent>,
    /// Listens on the exposed ports of VMs; not on a witness.
    exposing: Option<JoinHandle<()>>,
    /// Takes new keys of the cluster.
    rekeying: JoinHandle<()>,
    controller: Controller,
    node: Node,
    port: JoinHandle<()>,
    stop_controller: CancellationToken,
    stop_cache: CancellationToken,
    stop_port: CancellationToken,
}

/// A member with its port, before anything uses it.
#[derive(Debug)]
pub struct Joined {
    pub node: Node,
    pub kv: Arc<dyn Kv>,
    pub leadership: watch::Receiver<bool>,
    presence: Presence,
    voters: watch::Receiver<usize>,
    commits: Arc<CommitLatency>,
    listener: TcpListener,
    stop: CancellationToken,
}

impl Starter {
    /// Starts the member of the store.
    pub async fn join(&self, start: Start, presence: Presence) -> Result<Joined, MemberError> {
        // Bound before the member starts: others may call as soon as it belongs to the cluster.
        let address = self.config.server.cluster_listen.to_string();
        let bound = self
            .raft
            .spawn(task::boxed(async move { transport::bind(&address).await }));
        let listener = bound.await.map_err(|_| MemberError::Died)??.into_inner();
        let options = NodeOptions {
            directory: self.config.directories.chainfire.clone(),
            name: self.identity.name.to_string(),
            advertise: presence.addresses.cluster.to_string(),
            start,
            limits: Limits::default(),
            timing: Timing::default(),
            disk_reserve_bytes: DISK_RESERVE_BYTES,
            tls: Some(Arc::clone(&presence.tls.connects)),
            shares_port: false,
        };
        let node = Node::start(options, Arc::clone(&self.store_metrics), self.raft.clone()).await?;
        let commits = Arc::<CommitLatency>::default();
        let stop = CancellationToken::new();
        let _control = self.control.enter();
        Ok(Joined {
            kv: Arc::new(TimedKv::new(Arc::new(node.kv()), Arc::clone(&commits))),
            leadership: leadership::follow(node.clone(), stop.clone()),
            presence,
            voters: leadership::voters(node.clone(), stop.clone()),
            node,
            commits,
            listener,
            stop,
        })
    }

    /// Starts the other parts.
    pub async fn run(&self, mut joined: Joined) -> Result<Running, MemberError> {
        let (stop_cache, stop_controller) = (CancellationToken::new(), CancellationToken::new());
        let cache = self.cache(&joined, &stop_cache);
        joined.kv = Arc::new(KeepsNewer::new(joined.kv, cache.clone()));
        let controller = self.controller(&joined, &cache, stop_controller.clone());
        let agent = match self.agent(&joined, &cache).await {
            Ok(agent) => agent,
            Err(error) => {
                stop_controller.cancel();
                stop_cache.cancel();
                joined.abandon().await;
                return Err(error);
            }
        };
        let backend = Backend::new(
            Arc::clone(&joined.kv),
            cache,
            self.identity.host_id,
            joined.voters.clone(),
            self.streams.clone(),
        );
        let Presence { keys, tls, clients, .. } = joined.presence;
        let (members, accepted) = watch::channel(Some(Arc::clone(&tls.members)));
        let host = self.host(&backend, &joined.node, &keys, agent.as_ref());
        let service = Arc::new(NodeService::new(Arc::clone(&host)));
        let place = Arc::new(Member::from(MemberParts {
            backend,
            node: joined.node.clone(),
            node_service: add_node(Routes::default(), service.clone(), LARGEST_REQUEST),
            local: host,
            commits: joined.commits,
            keys,
            tls,
        }));
        let rekeying = task::spawn(rotate::follow(Arc::clone(&place), [members, clients]));
        let alerter = Alerter {
            local: Arc::clone(&place.local),
            host: place.backend.host,
            kv: Arc::clone(&place.backend.kv),
            cache: place.backend.cache.clone(),
            leadership: joined.leadership.clone(),
            tls: Arc::clone(&place.tls.connects),
        };
        task::spawn(stop_controller.clone().run_until_cancelled_owned(alerter.run()));
        let exposing = agent.as_ref().map(|agent| {
            let listen = self.config.server.listen.clone();
            run_operations(&place, agent.disks());
            exposed::keep_open(Arc::clone(&place), listen, agent.port_warnings())
        });
        let (routes, accepts) = (cluster_port(&place, service), Accepts::Tls(accepted));
        let serving = serve_connections(joined.listener, accepts, routes, PEERS, joined.stop.clone());
        Ok(Running {
            place,
            leadership: joined.leadership,
            agent,
            exposing,
            rekeying,
            controller,
            node: joined.node,
            port: self.raft.spawn(task::boxed(serving)),
            stop_controller,
            stop_cache,
            stop_port: joined.stop,
        })
    }
}

impl Starter {
    fn cache(&self, joined: &Joined, stop: &CancellationToken) -> Cache {
        let _control = self.control.enter();
        let cache = Cache::start(Arc::clone(&joined.kv), stop.clone());
        let pacing = super::timings::pace_store(cache.clone(), joined.node.clone());
        task::spawn(stop.clone().run_until_cancelled_owned(pacing));
        cache
    }

    fn controller(&self, joined: &Joined, cache: &Cache, stop: CancellationToken) -> Controller {
        let node = joined.node.clone();
        let others = Others {
            own: self.identity.host_id,
            members: Arc::new(Peers { node }),
        };
        let _control = self.control.enter();
        Controller::start(
            Arc::clone(&joined.kv),
            cache.clone(),
            joined.leadership.clone(),
            others,
            stop,
        )
    }

    fn host(&self, backend: &Backend, node: &Node, keys: &Arc<Keyring>, agent: Option<&HostAgent>) -> Arc<node::Host> {
        Arc::new(node::Host::from(HostParts {
            backend: backend.clone(),
            node: node.clone(),
            keys: Arc::clone(keys),
            images: agent.map(HostAgent::images),
            volumes: agent.map(HostAgent::volumes),
            departure: agent.map(HostAgent::departure),
            keepers: agent.map(HostAgent::keepers),
            consoles: agent.map(HostAgent::consoles).unwrap_or_default(),
            installer: agent.map(HostAgent::installer).unwrap_or_default(),
            disks: agent.map(HostAgent::disks),
            packages: self.packages(),
        }))
    }

    fn packages(&self) -> Packages {
        let is_forbidden = self.config.server.no_remote_upgrade;
        Packages::new(&self.config.directories.state, self.kvm.clone(), is_forbidden)
    }

    async fn agent(&self, joined: &Joined, cache: &Cache) -> Result<Option<HostAgent>, MemberError> {
        let Some(kvm) = &self.kvm else {
            return Ok(None);
        };
        let parts = AgentParts {
            host: self.identity.host_id,
            kv: Arc::clone(&joined.kv),
            cache: cache.clone(),
            kvm: Arc::clone(kvm),
            config: agent_config(&self.config),
            voters: joined.voters.clone(),
            tls: Arc::clone(&joined.presence.tls.connects),
            control: self.control.clone(),
            stop: CancellationToken::new(),
        };
        Ok(Some(HostAgent::start(parts).await?))
    }
}

impl Joined {
    /// Stops the member. Its directory keeps the membership.
    pub async fn abandon(self) {
        self.stop.cancel();
        self.node.shutdown().await;
    }
}

impl Running {
    /// Stops everything, each part within its time. QEMUs keep running.
    pub async fn stop(self) {
        self.stop_controller.cancel();
        if let Some(exposing) = self.exposing {
            part_ends("port forwarding", async {
                // It ends with the streams of the API. A panic in that task has already been logged.
                let _ = exposing.await;
            })
            .await;
        }
        part_ends("the key rotation task", async {
            // The same.
            let _ = self.rekeying.await;
        })
        .await;
        part_ends("the operation engine", self.place.backend.engine.stopped()).await;
        part_ends("the controller", self.controller.ended()).await;
        if let Some(agent) = self.agent {
            part_ends("the host agent", agent.stop()).await;
        }
        self.stop_cache.cancel();
        self.stop_port.cancel();
        part_ends("the store member", self.node.shutdown()).await;
        part_ends("the cluster port", async {
            // A panic in that task has already been logged.
            let _ = self.port.await;
        })
        .await;
    }
}

fn run_operations(place: &Arc<Member>, disks: Disks) {
    let engine = &place.backend.engine;
    let place = Arc::clone(place);
    engine.spawn(operations::schedule(place.backend.clone()));
    engine.serve(move |running, operation| match operation.task {
        Task::Workflow(_) => task::boxed(workflows::run(Arc::clone(&place), running)),
        task => task::boxed(operations::run(
            operations::DiskJob::new(&place.backend, &disks, running),
            task,
        )),
    });
}

/// What other servers of the cluster call.
fn cluster_port(place: &Arc<Member>, service: Arc<NodeService>) -> axum::Router {
    add_node(member_routes(place.node.clone()), service, LARGEST_REQUEST)
        .into_axum_router()
        .layer(from_fn_with_state(Known::new(place), without_removed))
        .layer(from_fn(only_http2))
}

/// The hosts that belonged to the cluster a moment ago.
#[derive(Debug, Clone)]
struct Known {
    place: Arc<Member>,
    since: Arc<Mutex<BTreeMap<HostId, Instant>>>,
}

impl Known {
    fn new(place: &Arc<Member>) -> Self {
        Self {
            place: Arc::clone(place),
            since: Arc::default(),
        }
    }

    async fn check(&self, host: HostId, calls_store: bool) -> Result<(), ApiError> {
        let since = self.since.lock().get(&host).copied();
        if calls_store && since.is_some_and(|since| since.elapsed() < KNOWN_FOR) {
            return Ok(());
        }
        self.place.backend.check_host(host).await?;
        self.since.lock().insert(host, Instant::now());
        Ok(())
    }
}

/// Refuses calls of hosts that were removed.
async fn without_removed(State(known): State<Known>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let remote = request.extensions().get::<Remote>();
    let remote = remote.filter(|_| !FOR_ALL.contains(&path));
    let calls_store = path.starts_with("/chainfire.");
    let host = remote.and_then(|remote| host_of(remote.certificate.as_ref()?));
    if let Some(host) = host
        && let Err(error) = known.check(host, calls_store).await
    {
        return Status::from(error).into_http();
    }
    next.run(request).await
}

fn agent_config(config: &Config) -> AgentConfig {
    let pools = config.pools.iter().map(|pool| {
        let settings = Pool {
            directory: pool.path.clone(),
            is_shared: pool.kind == PoolKind::Shared,
        };
        (pool.name.clone(), settings)
    });
    let vms = &config.vms;
    AgentConfig {
        instance: config.directories.instance.clone(),
        pools: pools.collect(),
        files: config.files.allow.clone(),
        images: config.files.images.clone(),
        guest_agent: Some(vms.guest_agent.clone()).filter(|program| program.is_file()),
        storage_address: config.server.storage_address,
        resync_mb: config.server.resync_mb,
        backup_percent: config.server.backup_percent,
        accelerator: vms.accel,
        capacity: CapacityRule {
            vcpus_per_cpu: vms.vcpus_per_cpu,
            reserve_vcpus: vms.reserve_vcpus,
            memory_percent: vms.memory_percent,
            reserve_memory_mb: vms.reserve_memory_mb,
        },
        ..AgentConfig::at(&config.directories.state)
    }
}

async fn part_ends(what: &str, ending: impl Future<Output = ()>) {
    if tokio::time::timeout(PART_STOPS_WITHIN, ending).await.is_err() {
        tracing::warn!(
            "timed out waiting for {what} to stop; continuing the shutdown, no acknowledged \
             writes are lost"
        );
    }
}

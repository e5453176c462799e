//! The process: what starts, in which order, and what stops, in reverse.
//!
//! ```text
//!   data_dir   directories, the claim to them, descriptors
//!   ports      the client port                              middleware     what happens around every call
//!   methods    what the client port serves                  allowed_hosts  under which names it is called
//!   access     who calls, and what each method needs
//!   gate       what a request costs, and who pays           metrics        what is measured; guest_metrics: in VMs
//!   audit      who did what                                 page           the web page; websocket: its consoles
//!   rest       the REST API                                 in_process     how these call the gRPC services
//!   proxmox    a part of Proxmox's API                      manual         /docs
//!   watchdog   has systemd restart a server that hangs
//! ```
//! A stop ends the client port (open watches are notified, running calls finish), the controller, the host agent (QEMUs
//! keep running), then the store. What takes longer than two seconds is abandoned: nothing acknowledged is lost.
//!
//! Replication has threads of its own, which also serve the connections of other members. The session, the controller
//! and the cache have their own, too, so that neither load nor storage delays them. The leases have one more.

mod access;
mod allowed_hosts;
mod audit;
mod data_dir;
mod gate;
mod guest_metrics;
mod in_process;
mod manual;
mod methods;
mod metrics;
mod middleware;
mod page;
mod ports;
mod proxmox;
mod rest;
mod watchdog;
mod websocket;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use chainfire::node::NodePhase;
use chainfire::service::{HostAddresses, serve_client_connections, serve_local_connections};
use chainfire::transport::{AcceptMode, BindError};
use futures::future::join_all;
use plasmavmc_kvm::guard_client::GuardClient;
use plasmavmc_kvm::machine::Hypervisor;
use plasmavmc_kvm::qemu::InstalledQemu;
use plasmavmc_kvm::refused::PreflightError;
use tokio::net::unix::UCred;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use data_dir::{DataDirError, create_and_lock as claim_directory};
pub(crate) use watchdog::LOG_WRITERS;

use crate::cluster::feature_level::{self, FeatureLevelError};
use crate::cluster::{ClusterService, Enrolment, HostIdentity, IdentityError, MemberError, MemberStarter, identity};
use crate::config::{Config, StartupMode, default_host_name};
use crate::listen::{bind_local_socket, bind_port};
use allowed_hosts::AllowedHosts;
use plasmavmc_api::{ApiError, current_member};
use plasmavmc_store::task;
use ports::ClientPort;
use watchdog::Watchdog;

/// The most connections of clients.
const MAX_CLIENT_CONNECTIONS: usize = 8192;
/// How long all parts together may take to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1800);

#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("this host cannot run VMs")]
    Qemu(#[source] PreflightError),
    #[error("guard not found at {0}: install it next to plasmavmc-server, or specify its path with --guard")]
    NoGuard(PathBuf),
    #[error("cannot start KSM, which requires root and kernel support: remove the setting ksm")]
    Ksm(#[source] std::io::Error),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("cannot listen on the Unix socket for local clients")]
    LocalSocket(#[source] std::io::Error),
    #[error("failed to start threads")]
    Threads(#[source] std::io::Error),
    #[error("failed to build the reflection service")]
    Reflection(#[from] tonic_reflection::server::Error),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    FeatureLevel(#[from] FeatureLevelError),
    #[error("{0}")]
    Enrolment(ApiError),
    #[error("this server's store member has stopped; see the previous log messages for the cause")]
    StoreStopped,
    #[error("this host has the new address {0}: the server has to be restarted, which systemd does")]
    AddressChanged(IpAddr),
}

/// Runs a server until `stop`.
pub async fn run(config: Config, stop: CancellationToken) -> Result<(), ServeError> {
    // About eight descriptors per VM, and one per client. The guard gives QEMUs limits of their own.
    chainfire::fd_limit::raise_limit();
    // First, because systemd expects to hear from the server also while the next steps wait for a disk.
    let threads = Threads::start().map_err(ServeError::Threads)?;
    let _claim = data_dir::create_and_lock(&config)?;
    feature_level::check_saved(&config.directories)?;
    let state = config.directories.state.clone();
    let identity = load_identity(&config)?;
    let kvm = match identity.witness {
        true => None,
        false => {
            data_dir::create_vm_dirs(&config)?;
            Some(Arc::new(init_hypervisor(&config).await?))
        }
    };
    let listener = bind_port(&config.server.listen.to_string()).await?;
    let address = listener.local_addr().map_err(ServeError::Threads)?;
    let proxmox_port = bind_proxmox_port(&config).await?;
    let group = access::socket::listen_for_group(&config.directories.run);
    let streams = CancellationToken::new();
    let store_metrics = Arc::<chainfire::metrics::Metrics>::default();
    let (startup_mode, manual) = (config.startup_mode.clone(), config.server.manual.clone());
    let allowed_hosts = AllowedHosts::from_config(&config);
    let hosts = HostAddresses::default();
    log_startup(&config, &identity, address);
    let enrolment = Arc::new(Enrolment::new(
        MemberStarter {
            config,
            identity,
            kvm,
            raft: threads.raft.clone(),
            control: threads.control.clone(),
            leases: threads.leases.clone(),
            vm_loop: threads.vm_loop.clone(),
            store_metrics: Arc::clone(&store_metrics),
            host_addresses: hosts.clone(),
            stop_streams: streams.clone(),
        },
        address,
    ));
    let port = ClientPort {
        cluster: ClusterService::new(Arc::clone(&enrolment)),
        membership: enrolment.membership(),
        allowed_hosts,
        has_proxmox_api: proxmox_port.is_some(),
        manual,
        store_metrics,
        stop: streams.clone(),
    };
    let (accepts, router) = (enrolment.client_accept_mode(), port.router()?);
    let clients = serve_clients(listener, proxmox_port, group, accepts, hosts, router, streams.clone());
    let clients = task::spawn(clients.await.map_err(ServeError::LocalSocket)?);
    let outcome = tokio::select! {
        () = stop.cancelled() => Ok(()),
        ended = run_member(&enrolment, startup_mode, &state) => ended,
    };
    let ending = async {
        streams.cancel();
        // A panic in that task has already been logged.
        let _ = clients.await;
        enrolment.stop().await;
    };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, ending).await.is_err() {
        tracing::warn!("graceful shutdown timed out; no acknowledged writes are lost, and VMs keep running");
    }
    outcome
}

async fn bind_proxmox_port(config: &Config) -> Result<Option<TcpListener>, ServeError> {
    match &config.server.proxmox_listen {
        Some(address) => Ok(Some(bind_port(&address.to_string()).await?)),
        None => Ok(None),
    }
}

/// Serves the client port, and its Unix sockets for the programs of this machine.
async fn serve_clients(
    listener: TcpListener,
    second_listener: Option<TcpListener>,
    group_socket: Option<UnixListener>,
    accepts: AcceptMode,
    hosts: HostAddresses,
    router: axum::Router,
    stop: CancellationToken,
) -> std::io::Result<impl Future<Output = ()>> {
    let local = bind_local_socket(listener.local_addr()?).await?;
    let serve_local = |socket: UnixListener, is_trusted: fn(&UnixStream, UCred) -> bool| {
        serve_local_connections(socket, is_trusted, router.clone(), MAX_CLIENT_CONNECTIONS, stop.clone())
    };
    let mut sockets = vec![serve_local(local, access::socket::is_trusted_peer)];
    sockets.extend(group_socket.map(|socket| serve_local(socket, access::socket::is_trusted_peer_or_member)));
    let serve = |listener| {
        serve_client_connections(
            listener,
            accepts.clone(),
            hosts.clone(),
            router.clone(),
            MAX_CLIENT_CONNECTIONS,
            stop.clone(),
        )
    };
    let ports = join_all([listener].into_iter().chain(second_listener).map(serve));
    Ok(async move {
        tokio::join!(join_all(sockets), ports);
    })
}

/// Resumes, bootstraps or joins as configured, then returns only if the server cannot continue.
async fn run_member(enrolment: &Arc<Enrolment>, startup_mode: StartupMode, state: &Path) -> Result<(), ServeError> {
    if enrolment.is_member() {
        enrolment.resume_membership().await?;
    } else {
        match startup_mode {
            StartupMode::Wait => tracing::info!(
                "this server is not part of a cluster yet: create one with 'plasmavmc cluster \
                 init', or join one with 'plasmavmc cluster join'"
            ),
            StartupMode::Init => drop(enrolment.bootstrap().await.map_err(ServeError::Enrolment)?),
            StartupMode::Join(invitation) => drop(enrolment.join(invitation).await.map_err(ServeError::Enrolment)?),
        }
    }
    let mut membership = enrolment.membership();
    // An error means that this server is stopping.
    let _ = membership.wait_for(|state| state.member().is_ok()).await;
    let Ok(member) = current_member(&membership) else {
        return Err(ServeError::StoreStopped);
    };
    let mut phase = member.node.phase();
    tokio::select! {
        // An error means the same: the node is gone.
        _ = phase.wait_for(|phase| matches!(phase, NodePhase::Stopped)) => Err(ServeError::StoreStopped),
        mismatch = feature_level::follow(&member.backend, state) => Err(mismatch.into()),
        Some(ip) = enrolment.address_change() => Err(ServeError::AddressChanged(ip)),
    }
}

/// Loads the identity of this host, or creates one.
pub fn load_identity(config: &Config) -> Result<HostIdentity, IdentityError> {
    let options = identity::IdentityOptions {
        name: config.server.name.as_ref(),
        default_name: &default_host_name(),
        witness: config.server.witness,
        is_member: config.directories.has_cluster_state(),
    };
    HostIdentity::load_or_create(&config.directories.state, options)
}

fn log_startup(config: &Config, identity: &HostIdentity, address: SocketAddr) {
    let HostIdentity {
        name, host_id, witness, ..
    } = identity;
    let (cluster, dir) = (&config.server.cluster_listen, config.directories.state.display());
    tracing::info!(%address, %cluster, host = %name, id = %host_id, witness, %dir, version = env!("CARGO_PKG_VERSION"), "listening");
}

/// The threads for work that neither load nor storage may delay. They end when this is dropped.
struct Threads {
    raft: Handle,
    control: Handle,
    leases: Handle,
    vm_loop: watch::Sender<Option<Instant>>,
    runtimes: Vec<Runtime>,
}

impl Threads {
    fn start() -> std::io::Result<Self> {
        let current = Handle::current();
        let mut threads = Self {
            raft: current.clone(),
            control: current.clone(),
            leases: current.clone(),
            vm_loop: watch::Sender::default(),
            runtimes: Vec::new(),
        };
        let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        threads.raft = threads.add_runtime("raft", (processors / 2).clamp(1, 2))?;
        // Two, so that a long step of the controller does not delay the cache.
        threads.control = threads.add_runtime("control", 2)?;
        threads.leases = threads.add_runtime("leases", 1)?;
        let watchdog = Watchdog {
            runtimes: vec![current, threads.raft.clone(), threads.control.clone()],
            vm_loop: threads.vm_loop.subscribe(),
        };
        threads.leases.spawn(task::boxed(watchdog.run()));
        Ok(threads)
    }

    fn add_runtime(&mut self, name: &str, count: usize) -> std::io::Result<Handle> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(count)
            .thread_name(name)
            .enable_all()
            .build()?;
        Ok(self.runtimes.push_mut(runtime).handle().clone())
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.runtimes.drain(..).for_each(Runtime::shutdown_background);
    }
}

async fn init_hypervisor(config: &Config) -> Result<Hypervisor, ServeError> {
    if config.vms.ksm {
        std::fs::write("/sys/kernel/mm/ksm/run", "1").map_err(ServeError::Ksm)?;
    }
    if let Some(root) = &config.vms.cgroup {
        let memory_mb = plasmavmc_kvm::preflight::host_memory_mb("/proc/meminfo".as_ref());
        plasmavmc_kvm::cgroups::init(root, memory_mb.unwrap_or(0));
    }
    let qemu = InstalledQemu::find(config.vms.qemu.as_deref())
        .await
        .map_err(ServeError::Qemu)?;
    let guard = config.vms.guard.clone().unwrap_or_else(default_guard_path);
    if !guard.is_file() {
        return Err(ServeError::NoGuard(guard));
    }
    Ok(Hypervisor {
        vms: config.directories.vms.clone(),
        guard_client: GuardClient::new(config.directories.guard.clone(), guard),
        qemu,
    })
}

fn default_guard_path() -> PathBuf {
    let own = std::env::current_exe().unwrap_or_default();
    own.with_file_name("plasmavmc-guard")
}

#[cfg(test)]
mod tests;

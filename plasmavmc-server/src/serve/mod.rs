//! The process: what starts, in which order, and what stops, in reverse.
//!
//! ```text
//!   ground     directories, the claim to them, descriptors
//!   ports      the client port                              calls      what happens around every call
//!   methods    what the client port serves                  names      under which names it is called
//!   access     who calls, and what each method needs
//!   arriving   requests that are not complete yet              metrics    what is measured; guests: in VMs
//!   audit      who did what                                 page       the web page; sockets: its consoles
//! ```
//! A stop ends the client port (open watches are notified, running calls finish), the controller, the host agent (QEMUs
//! keep running), then the store. What takes longer than two seconds is abandoned: nothing acknowledged is lost.

mod access;
mod arriving;
mod audit;
mod calls;
mod ground;
mod guests;
mod methods;
mod metrics;
mod names;
mod page;
mod ports;
mod sockets;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use chainfire::node::Phase;
use chainfire::service::{serve_connections, serve_local_connections};
use chainfire::transport;
use chainfire::transport::{Accepts, BindError};
use plasmavmc_kvm::guard_client::GuardClient;
use plasmavmc_kvm::machine::Host;
use plasmavmc_kvm::qemu::Qemu;
use plasmavmc_kvm::refused::Refused;
use plasmavmc_types::local_socket_name;
use tokio::net::{TcpListener, UnixListener};
use tokio_util::sync::CancellationToken;

pub use ground::{GroundError, prepare as claim_directory};

use crate::cluster::{ClusterService, Enrolment, HostIdentity, IdentityError, MemberError, Starter, identity};
use crate::config::{Beginning, Config};
use names::Names;
use plasmavmc_api::{ApiError, member_of};
use plasmavmc_store::task;
use ports::ClientPort;

/// The most connections of clients.
const CLIENTS: usize = 8192;
/// How long all parts together may take to stop.
const STOP_WITHIN: Duration = Duration::from_millis(1800);

#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(transparent)]
    Ground(#[from] GroundError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("this host cannot run VMs")]
    Qemu(#[source] Refused),
    #[error(
        "guard not found at {0}: install it next to plasmavmc-server, or specify its path with \
         --guard"
    )]
    NoGuard(PathBuf),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(
        "cannot listen on the Unix socket for local clients; 'ss -lxp | grep @plasmavmc/' shows \
         which process is using it"
    )]
    LocalSocket(#[source] std::io::Error),
    #[error("failed to start threads")]
    Threads(#[source] std::io::Error),
    #[error("failed to build the reflection service")]
    Reflection(#[from] tonic_reflection::server::Error),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error("{0}")]
    Beginning(ApiError),
    #[error("this server's store member has stopped; see the previous log messages for the cause")]
    StoreEnded,
}

/// Runs a server until `stop`.
pub async fn run(config: Config, stop: CancellationToken) -> Result<(), ServeError> {
    // About eight descriptors per VM, and one per client. The guard gives QEMUs limits of their own.
    chainfire::descriptors::raise_limit();
    let _claim = ground::prepare(&config)?;
    let identity = identity_of(&config)?;
    let kvm = match identity.witness {
        true => None,
        false => {
            ground::prepare_for_vms(&config)?;
            Some(Arc::new(kvm_host(&config).await?))
        }
    };
    let listener = transport::bind(&config.server.listen.to_string()).await?;
    let address = listener.local_addr().map_err(ServeError::Threads)?;
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let raft = threads("raft", (processors / 2).clamp(1, 2)).map_err(ServeError::Threads)?;
    // Two, so that a long step of the controller delays no heartbeat.
    let control = threads("control", 2).map_err(ServeError::Threads)?;
    let streams = CancellationToken::new();
    let store_metrics = Arc::<chainfire::metrics::Metrics>::default();
    let beginning = config.beginning.clone();
    let names = Names::of(&config);
    say_hello(&config, &identity, address);
    let enrolment = Arc::new(Enrolment::new(
        Starter {
            config,
            identity,
            kvm,
            raft: raft.handle().clone(),
            control: control.handle().clone(),
            store_metrics: Arc::clone(&store_metrics),
            streams: streams.clone(),
        },
        address,
    ));
    let port = ClientPort {
        cluster: ClusterService::new(Arc::clone(&enrolment)),
        membership: enrolment.membership(),
        names,
        store_metrics,
        stop: streams.clone(),
    };
    let clients = serve_clients(
        listener.into_inner(),
        enrolment.accepts(),
        port.router()?,
        streams.clone(),
    );
    let clients = task::spawn(clients.map_err(ServeError::LocalSocket)?);
    let outcome = tokio::select! {
        () = stop.cancelled() => Ok(()),
        ended = live(&enrolment, beginning) => ended,
    };
    let ending = async {
        streams.cancel();
        // A panic in that task has already been logged.
        let _ = clients.await;
        enrolment.stop().await;
    };
    if tokio::time::timeout(STOP_WITHIN, ending).await.is_err() {
        tracing::warn!("graceful shutdown timed out; no acknowledged writes are lost, and VMs keep running");
    }
    control.shutdown_background();
    raft.shutdown_background();
    outcome
}

/// Serves the client port, and its Unix socket for the programs of this machine.
fn serve_clients(
    listener: TcpListener,
    accepts: Accepts,
    router: axum::Router,
    stop: CancellationToken,
) -> std::io::Result<impl Future<Output = ()>> {
    let local = UnixListener::bind(local_socket_name(listener.local_addr()?))?;
    let is_trusted = access::socket::is_trusted_peer;
    Ok(async move {
        tokio::join!(
            serve_local_connections(local, is_trusted, router.clone(), CLIENTS, stop.clone()),
            serve_connections(listener, accepts, router, CLIENTS, stop),
        );
    })
}

/// Begins as configured, then returns only when the store stops by itself.
async fn live(enrolment: &Arc<Enrolment>, beginning: Beginning) -> Result<(), ServeError> {
    if enrolment.is_member() {
        enrolment.resume().await?;
    } else {
        match beginning {
            Beginning::Wait => tracing::info!(
                "this server is not part of a cluster yet: create one with 'plasmavmc cluster \
                 init', or join one with 'plasmavmc cluster join'"
            ),
            Beginning::Init => drop(enrolment.found().await.map_err(ServeError::Beginning)?),
            Beginning::Join(invitation) => drop(enrolment.join(invitation).await.map_err(ServeError::Beginning)?),
        }
    }
    let mut membership = enrolment.membership();
    // An error means that this server is stopping.
    let _ = membership.wait_for(|standing| standing.place().is_ok()).await;
    let Ok(place) = member_of(&membership) else {
        return Err(ServeError::StoreEnded);
    };
    let mut phase = place.node.phase();
    // An error means the same: the node is gone.
    let _ = phase.wait_for(|phase| matches!(phase, Phase::Stopped)).await;
    Err(ServeError::StoreEnded)
}

/// The identity of this host, or the one it is to get.
pub fn identity_of(config: &Config) -> Result<HostIdentity, IdentityError> {
    let wanted = identity::Wanted {
        name: config.server.name.as_ref(),
        usual: &Config::usual_name(),
        witness: config.server.witness,
        is_member: config.directories.is_member(),
    };
    HostIdentity::load_or_make(&config.directories.state, wanted)
}

fn say_hello(config: &Config, identity: &HostIdentity, address: SocketAddr) {
    let HostIdentity {
        name, host_id, witness, ..
    } = identity;
    let (cluster, dir) = (&config.server.cluster_listen, config.directories.state.display());
    tracing::info!(%address, %cluster, host = %name, id = %host_id, witness, %dir, version = env!("CARGO_PKG_VERSION"), "listening");
}

/// Threads for work that neither load nor storage may delay.
fn threads(name: &str, count: usize) -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(count)
        .thread_name(name)
        .enable_all()
        .build()
}

async fn kvm_host(config: &Config) -> Result<Host, ServeError> {
    let qemu = Qemu::find(config.vms.qemu.as_deref()).await.map_err(ServeError::Qemu)?;
    let guard = match &config.vms.guard {
        Some(guard) => guard.clone(),
        None => guard_beside(),
    };
    if !guard.is_file() {
        return Err(ServeError::NoGuard(guard));
    }
    Ok(Host {
        vms: config.directories.vms.clone(),
        guard_client: GuardClient::new(config.directories.guard.clone(), guard),
        qemu,
        run_as: config.vms.run_as.clone(),
        cgroup: config.vms.cgroup.clone(),
    })
}

fn guard_beside() -> PathBuf {
    let own = std::env::current_exe().unwrap_or_default();
    own.with_file_name("plasmavmc-guard")
}

#[cfg(test)]
mod tests;

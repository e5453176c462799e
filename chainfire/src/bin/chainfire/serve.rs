//! `chainfire serve`: runs one member until it receives a signal to stop.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use chainfire::kv::Limits;
use chainfire::metrics::Metrics;
use chainfire::node::{Node, NodeOptions, Start};
use chainfire::raft::timing::Timing;
use chainfire::service::Server;
use chainfire::tls::Tls;
use chainfire::transport::Accepts;
use tokio::sync::watch;

/// Run a member of a cluster.
///
/// The first member founds the cluster, the others join it through any member:
///
///   chainfire serve --dir a --listen 127.0.0.1:50061 --init
///   chainfire serve --dir b --listen 127.0.0.1:50062 --join 127.0.0.1:50061
///   chainfire serve --dir c --listen 127.0.0.1:50063 --join 127.0.0.1:50061
///
/// A directory that already belongs to a cluster keeps its identity. --init and --join are then ignored, so the same
/// command can be used for every start.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Data directory of this member; created if needed, used by one server at a time
    #[arg(long, env = "CHAINFIRE_DIR")]
    dir: PathBuf,
    /// HOST:PORT to listen on, for clients and other members
    #[arg(long, env = "CHAINFIRE_LISTEN", default_value = "127.0.0.1:50061")]
    listen: String,
    /// HOST:PORT where others reach this member [default: the address it listens on]
    #[arg(long)]
    advertise: Option<String>,
    /// A name for people [default: the advertised address]
    #[arg(long)]
    name: Option<String>,
    /// Found a new cluster
    #[arg(long, conflicts_with = "join")]
    init: bool,
    /// Join through these members
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    join: Vec<String>,
    /// Join as a learner: a copy without a vote that does not count for a quorum
    #[arg(long, requires = "join")]
    learner: bool,
    /// Refuse writes while the disk has less free space than this (on a small disk: than 1/16 of it)
    #[arg(long, value_name = "MIB", default_value_t = 64)]
    disk_reserve_mib: u64,
    /// Maximum number of client connections
    #[arg(long, default_value_t = Limits::default().clients)]
    max_clients: usize,
    /// Maximum number of watches
    #[arg(long, default_value_t = Limits::default().watches)]
    max_watches: usize,
}

/// The number of threads for clients and for replication. They are separate so that client load does not delay
/// heartbeats. On machines with few processors, a second thread costs more wake-ups than it saves.
fn threads() -> (usize, usize) {
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    ((processors / 2).clamp(1, 4), (processors / 2).clamp(1, 2))
}

/// The process exits after this time even if the shutdown is not complete.
const STOP_DEADLINE: Duration = Duration::from_millis(1800);

pub fn run(args: Args, tls: Option<Tls>) -> anyhow::Result<()> {
    chainfire::descriptors::raise_limit();
    let (for_clients, for_replication) = threads();
    let clients = runtime("chainfire-client", for_clients)?;
    let replication = runtime("chainfire-raft", for_replication)?;
    let outcome = clients.block_on(serve(args, tls, replication.handle().clone()));
    replication.shutdown_timeout(Duration::from_millis(100));
    clients.shutdown_timeout(Duration::from_millis(100));
    outcome
}

fn runtime(name: &str, threads: usize) -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(name)
        .enable_all()
        .build()
        .context("cannot start threads")
}

async fn serve(args: Args, tls: Option<Tls>, replication: tokio::runtime::Handle) -> anyhow::Result<()> {
    let advertise = args.advertise.clone().unwrap_or_else(|| args.listen.clone());
    advertise
        .parse::<chainfire::transport::Address>()
        .context("--advertise (or --listen) must be HOST:PORT")?;
    let metrics = Arc::new(Metrics::default());
    let options = NodeOptions {
        directory: args.dir.clone(),
        name: args.name.clone().unwrap_or_else(|| advertise.clone()),
        advertise,
        start: start_of(&args),
        limits: Limits {
            clients: args.max_clients,
            watches: args.max_watches,
            ..Limits::default()
        },
        timing: Timing::default(),
        disk_reserve_bytes: args.disk_reserve_mib << 20,
        tls: tls.as_ref().map(|tls| Arc::clone(&tls.connects)),
        shares_port: true,
    };
    let accepts = tls.map_or(Accepts::Plain, |tls| Accepts::Tls(watch::channel(Some(tls.accepts)).1));
    let node = Node::start(options, metrics, replication).await?;
    let server = match Server::start(node.clone(), &args.listen, accepts).await {
        Ok(server) => server,
        Err(error) => {
            node.shutdown().await;
            return Err(error.into());
        }
    };
    tracing::info!(address = %server.address(), id = node.id(), "serving");
    let ended = wait_for_end(&node).await?;
    let stopping = async {
        server.stop().await;
        node.shutdown().await;
    };
    if tokio::time::timeout(STOP_DEADLINE, stopping).await.is_err() {
        tracing::warn!("stopped without waiting any longer; nothing acknowledged is lost");
    }
    ended
}

/// Returns on a signal, or with an error if the node stopped by itself.
async fn wait_for_end(node: &Node) -> anyhow::Result<anyhow::Result<()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut phase = node.phase();
    let stopped = phase.wait_for(|phase| matches!(phase, chainfire::node::Phase::Stopped));
    Ok(tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        _ = stopped => Err(anyhow::anyhow!("this member cannot go on; its last message says why")),
    })
}

fn start_of(args: &Args) -> Start {
    if args.init {
        Start::Found
    } else if args.join.is_empty() {
        Start::Resume
    } else {
        Start::Join {
            via: args.join.clone(),
            as_learner: args.learner,
        }
    }
}

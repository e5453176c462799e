//! Runs one member of the store until it receives a signal. The tests of the store use this program; it is not packaged.

#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use chainfire::kv::KvLimits;
use chainfire::metrics::Metrics;
use chainfire::node::{Node, NodeOptions, StartMode};
use chainfire::raft::timing::RaftTiming;
use chainfire::service::Server;
use chainfire::transport::AcceptMode;
use clap::Parser;
use tracing_subscriber::EnvFilter;

/// Run a member of a cluster.
///
/// The first member founds the cluster, the others join it through any member:
///
///   chainfire --dir a --listen 127.0.0.1:50061 --init
///   chainfire --dir b --listen 127.0.0.1:50062 --join 127.0.0.1:50061
///   chainfire --dir c --listen 127.0.0.1:50063 --join 127.0.0.1:50061
///
/// A directory that already belongs to a cluster keeps its identity. --init and --join are then ignored, so the same
/// command can be used for every start.
#[derive(Debug, Parser)]
struct Args {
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
}

/// The number of threads for clients and for replication. They are separate so that client load does not delay
/// heartbeats. On machines with few processors, a second thread costs more wake-ups than it saves.
fn thread_counts() -> (usize, usize) {
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    ((processors / 2).clamp(1, 4), (processors / 2).clamp(1, 2))
}

/// The process exits after this time even if the shutdown is not complete.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1800);

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let filter = EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| EnvFilter::new("info,openraft=off,chunked_wal=warn,raft_log=warn"));
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_env_filter(filter)
        .init();
    chainfire::fd_limit::raise_limit();
    let (for_clients, for_replication) = thread_counts();
    let clients = build_runtime("chainfire-client", for_clients)?;
    let replication = build_runtime("chainfire-raft", for_replication)?;
    let outcome = clients.block_on(serve(args, replication.handle().clone()));
    replication.shutdown_timeout(Duration::from_millis(100));
    clients.shutdown_timeout(Duration::from_millis(100));
    outcome
}

fn build_runtime(name: &str, threads: usize) -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(name)
        .enable_all()
        .build()
        .context("cannot start threads")
}

async fn serve(args: Args, replication: tokio::runtime::Handle) -> anyhow::Result<()> {
    let advertise = args.advertise.clone().unwrap_or_else(|| args.listen.clone());
    advertise
        .parse::<chainfire::transport::Address>()
        .context("--advertise (or --listen) must be HOST:PORT")?;
    let metrics = Arc::new(Metrics::default());
    let options = NodeOptions {
        directory: args.dir.clone(),
        name: args.name.clone().unwrap_or_else(|| advertise.clone()),
        advertise,
        start: start_mode(&args),
        limits: KvLimits::default(),
        timing: RaftTiming::default(),
        disk_reserve_bytes: 64 << 20,
        tls: None,
        shares_port: true,
    };
    let node = Node::start(options, metrics, replication).await?;
    let server = match Server::start(node.clone(), &args.listen, AcceptMode::Plain).await {
        Ok(server) => server,
        Err(error) => {
            node.shutdown().await;
            return Err(error.into());
        }
    };
    tracing::info!(address = %server.address(), id = node.id(), "serving");
    let ended = wait_for_shutdown(&node).await?;
    let stopping = async {
        server.stop().await;
        node.shutdown().await;
    };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, stopping).await.is_err() {
        tracing::warn!("stopped without waiting any longer; nothing acknowledged is lost");
    }
    ended
}

/// Returns on a signal, or with an error if the node stopped by itself.
async fn wait_for_shutdown(node: &Node) -> anyhow::Result<anyhow::Result<()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut phase = node.phase();
    let stopped = phase.wait_for(|phase| matches!(phase, chainfire::node::NodePhase::Stopped));
    Ok(tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        _ = stopped => Err(anyhow::anyhow!("this member cannot go on; its last message says why")),
    })
}

fn start_mode(args: &Args) -> StartMode {
    if args.init {
        StartMode::Bootstrap
    } else if args.join.is_empty() {
        StartMode::Resume
    } else {
        StartMode::Join {
            via: args.join.clone(),
            as_learner: false,
        }
    }
}

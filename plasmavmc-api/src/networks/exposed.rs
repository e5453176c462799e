//! Exposed ports of VMs: this server listens on all of them, and connects every client to the guest, wherever it runs.
//!
//! One task opens and closes the ports as the records say. A port that cannot be opened becomes a warning of this host,
//! and is tried again. When a port closes, its connections end.
//!
//! A port that another program has held belongs to the host, also while that program restarts and after a reboot. A file
//! with the number of the port records this, until root removes it. Servers that share an address, as in the demo, are no such
//! programs to each other: the one that has a port marks it with an abstract Unix socket, and the others keep trying.
//!
//! Must never: listen at another address than the one where the operator lets clients connect; give a guest the clients of
//! a service of the host.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};

use chainfire::fd_limit::share_for_strangers;
use chainfire::transport;
use chainfire::transport::{Address as Listen, BindError};
use futures::{Stream, StreamExt, future};
use plasmavmc_core::networks::exposed::{ForwardTarget, admits_client, forward_targets, serves_address};
use plasmavmc_proto::api::connect_request::Target;
use plasmavmc_proto::api::{ConnectRequest, ConnectResponse};
use plasmavmc_store::task;
use tokio::fs;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket, UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::port_limits::{Admitted, HostLimits, PortLimits};
use crate::connect::{CHUNK_BYTES, QUEUE_DEPTH, WRITE_TIMEOUT};
use crate::{Member, connect};

/// The retry interval for a port that cannot be opened on this host.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A socket that this server has closed lives on for a moment, in tasks that end and in programs that start.
const CLOSE_DELAY: Duration = Duration::from_secs(1);
/// How long to wait if the process has no file descriptor for a new connection.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The ports that are open.
struct PortForwarder {
    member: Arc<Member>,
    /// Where clients connect to this server.
    listen: Listen,
    /// Has a file for each port that belongs to another program.
    held_dir: PathBuf,
    open: BTreeMap<NonZeroU16, PortListener>,
    limits: HostLimits,
    /// What this host reports about ports that cannot be opened.
    warnings: watch::Sender<Vec<String>>,
}

struct PortListener {
    target: ForwardTarget,
    /// The task that accepts connections, and owns them.
    task: JoinSet<()>,
}

struct Sockets {
    address: SocketAddr,
    tcp: TcpListener,
    udp: Option<UdpSocket>,
    /// The port works without it, so nobody can close a port by taking the name of its mark.
    mark: Option<UnixListener>,
}

/// Why a port stays closed on this host.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error("it belongs to another program. If that is gone for good, remove {}", file.display())]
    Held { file: PathBuf },
    #[error("another server at the same address has opened it")]
    OtherServer,
    #[error("cannot access {}: {error}", file.display())]
    File { file: PathBuf, error: io::Error },
    #[error(transparent)]
    Tcp(#[from] BindError),
    #[error("{0}")]
    Socket(#[from] io::Error),
}

impl OpenError {
    fn is_in_use(&self) -> bool {
        match self {
            Self::Tcp(BindError::Bind { source, .. }) | Self::Socket(source) => {
                source.kind() == io::ErrorKind::AddrInUse
            }
            _ => false,
        }
    }
}

/// Starts the task that keeps the ports open until this server stops. `state_dir` is that of the server.
pub fn spawn_forwarder(
    member: Arc<Member>,
    listen: Listen,
    state_dir: &Path,
    warnings: watch::Sender<Vec<String>>,
) -> JoinHandle<()> {
    let stop = member.backend.stop.clone();
    let ports = PortForwarder {
        member,
        listen,
        held_dir: state_dir.join("held-ports"),
        open: BTreeMap::new(),
        limits: HostLimits::default(),
        warnings,
    };
    task::spawn(async move {
        stop.run_until_cancelled(ports.run()).await;
    })
}

impl PortForwarder {
    async fn run(mut self) {
        let mut changes = self.member.backend.cache.content_changes();
        let mut applied = BTreeMap::new();
        let mut retry: Option<Instant> = None;
        loop {
            // Marked as seen before the view is read, so that any later change wakes this task.
            changes.borrow_and_update();
            let desired = self.member.backend.read_view(forward_targets);
            if desired != applied || retry.is_some_and(|retry| Instant::now() >= retry) {
                let warnings = self.reconcile_listeners(&desired).await;
                retry = (!warnings.is_empty()).then(|| Instant::now() + BIND_RETRY_INTERVAL);
                self.set_warnings(warnings);
                applied = desired;
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = sleep_until(retry.unwrap_or_else(Instant::now)), if retry.is_some() => {}
            }
        }
    }

    /// Closes and opens ports. Returns what cannot be opened, and why.
    async fn reconcile_listeners(&mut self, desired: &BTreeMap<NonZeroU16, ForwardTarget>) -> Vec<String> {
        let open = mem::take(&mut self.open).into_iter();
        let (open, closed): (BTreeMap<_, _>, BTreeMap<_, _>) =
            open.partition(|(number, port)| desired.get(number) == Some(&port.target));
        self.open = open;
        for mut port in closed.into_values() {
            // Another VM may have the same port now.
            port.task.shutdown().await;
        }
        let mut warnings = Vec::new();
        for (number, target) in desired {
            if self.open.contains_key(number) {
                continue;
            }
            match open_port(&self.listen.with_port(number.get()), &self.held_dir, target.udp).await {
                Ok(Sockets {
                    address,
                    tcp,
                    udp,
                    mark,
                }) => {
                    let mut task = JoinSet::new();
                    if let Some(mark) = mark {
                        task.spawn(task::boxed(keep_mark(mark)));
                    }
                    if let Some(socket) = udp {
                        let member = Arc::clone(&self.member);
                        task.spawn(task::boxed(super::udp::forward(member, socket, address.ip(), *target)));
                    }
                    task.spawn(task::boxed(accept_clients(
                        Arc::clone(&self.member),
                        tcp,
                        address.ip(),
                        *target,
                        self.limits.for_new_port(),
                    )));
                    self.open.insert(*number, PortListener { target: *target, task });
                }
                Err(error) => {
                    let vm = self.member.backend.read_view(|view| view.vm_name(target.vm));
                    warnings.push(format!("cannot forward port {number} to VM {vm} on this host: {error}"));
                }
            }
        }
        warnings
    }

    fn set_warnings(&self, warnings: Vec<String>) {
        if *self.warnings.borrow() == warnings {
            return;
        }
        for warning in &warnings {
            tracing::warn!("{warning}");
        }
        self.warnings.send_replace(warnings);
    }
}

/// Opens a port, unless another program holds it or has held it.
async fn open_port(address: &Listen, held_dir: &Path, with_udp: bool) -> Result<Sockets, OpenError> {
    let file = held_dir.join(address.port().to_string());
    match fs::try_exists(&file).await {
        Ok(false) => {}
        Ok(true) => return Err(OpenError::Held { file }),
        Err(error) => return Err(OpenError::File { file, error }),
    }
    let mut bound = bind(address, with_udp).await;
    if bound.as_ref().is_err_and(OpenError::is_in_use) {
        sleep(CLOSE_DELAY).await;
        bound = bind(address, with_udp).await;
    }
    if !bound.as_ref().is_err_and(OpenError::is_in_use) {
        return bound;
    }
    if is_marked(address).await? {
        return Err(OpenError::OtherServer);
    }
    if !has_service(address.port()).await? {
        return bound;
    }
    let recorded = async {
        fs::create_dir_all(held_dir).await?;
        fs::write(&file, "").await
    }
    .await;
    Err(match recorded {
        Ok(()) => OpenError::Held { file },
        Err(error) => OpenError::File { file, error },
    })
}

fn mark_name(address: &Listen) -> String {
    format!("\0plasmavmc-exposed-{address}")
}

/// Whether a server has opened this port for a VM. Anybody can take the name, so only our own user is believed.
async fn is_marked(address: &Listen) -> io::Result<bool> {
    // A full queue fails at once.
    let Ok(mark) = UnixStream::connect(mark_name(address)).await else {
        return Ok(false);
    };
    let (own, _) = UnixStream::pair()?;
    Ok(mark.peer_cred()?.uid() == own.peer_cred()?.uid())
}

/// Empties the queue of a mark, which the other servers would fill.
async fn keep_mark(mark: UnixListener) {
    loop {
        if mark.accept().await.is_err() {
            sleep(ACCEPT_RETRY_INTERVAL).await;
        }
    }
}

/// Whether a program waits for clients at this port. An outgoing connection has its port by chance, and leaves no claim.
async fn has_service(port: u16) -> Result<bool, OpenError> {
    let own = format!(":{port:04X}");
    for table in ["tcp", "tcp6", "udp", "udp6"] {
        let file = Path::new("/proc/self/net").join(table);
        let sockets = match fs::read_to_string(&file).await {
            Ok(sockets) => sockets,
            // The host has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(OpenError::File { file, error }),
        };
        let is_waiting = |line: &str| {
            let mut ends = line.split_whitespace().skip(1);
            ends.next().is_some_and(|local| local.ends_with(&own))
                && ends.next().is_some_and(|peer| peer.ends_with(":0000"))
        };
        if sockets.lines().any(is_waiting) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn bind(address: &Listen, with_udp: bool) -> Result<Sockets, OpenError> {
    let tcp = transport::bind(&address.to_string()).await?;
    let local = tcp.local_addr()?;
    let udp = if with_udp {
        Some(UdpSocket::bind(local).await?)
    } else {
        None
    };
    Ok(Sockets {
        address: local,
        tcp,
        udp,
        mark: UnixListener::bind(mark_name(address)).ok(),
    })
}

/// Accepts the clients of one port. `listen` is the address of the listener.
async fn accept_clients(
    member: Arc<Member>,
    listener: TcpListener,
    listen: IpAddr,
    target: ForwardTarget,
    limits: PortLimits,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            Ok((client, _)) if !client.local_addr().is_ok_and(|own| serves_address(listen, own.ip())) => {}
            Ok((_, address))
                if !member
                    .backend
                    .read_view(|view| admits_client(view, target, address.ip())) => {}
            Ok((client, address)) => {
                // The connection of a client that is over its limit is closed.
                if let Some(admitted) = limits.admit(address, share_for_strangers()) {
                    connections.spawn(task::boxed(serve_client(Arc::clone(&member), admitted, target, client)));
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection on a forwarded port");
                sleep(ACCEPT_RETRY_INTERVAL).await;
            }
        }
    }
}

/// Serves one client to its end. It counts against the limits until both sides have closed.
async fn serve_client(member: Arc<Member>, admitted: Admitted, target: ForwardTarget, client: TcpStream) {
    transport::set_socket_options(&client);
    let (sender, input) = mpsc::channel(QUEUE_DEPTH);
    let guest = (target.vm, Target::Port(target.port.get().into()));
    let open = connect::open_exposed_port(&member, client.peer_addr().ok(), guest, ReceiverStream::new(input));
    let ended = match admitted.open_in_turn(open).await {
        None => Err("too many other clients are connecting".to_owned()),
        Some(Ok(output)) => copy_both_ways(client, sender, output)
            .await
            .map_err(|error| error.to_string()),
        Some(Err(error)) => Err(error.to_string()),
    };
    if let Err(error) = ended {
        tracing::debug!(vm = %target.vm, port = %target.port, %error, "connection on a forwarded port closed");
    }
}

/// Copies bytes both ways. Returns once both sides have closed, or one is gone.
async fn copy_both_ways(
    client: impl AsyncRead + AsyncWrite,
    guest: mpsc::Sender<ConnectRequest>,
    output: impl Stream<Item = Result<ConnectResponse, Status>> + Unpin,
) -> io::Result<()> {
    let (from_client, to_client) = tokio::io::split(client);
    future::try_join(copy_to_guest(from_client, guest), copy_to_client(to_client, output)).await?;
    Ok(())
}

/// From the client to the guest, which sees the end when `guest` is dropped.
async fn copy_to_guest(mut client: impl AsyncRead + Unpin, guest: mpsc::Sender<ConnectRequest>) -> io::Result<()> {
    let guest_left = || io::Error::from(io::ErrorKind::BrokenPipe);
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let count = tokio::select! {
            () = guest.closed() => return Err(guest_left()),
            count = client.read(&mut buffer) => count?,
        };
        if count == 0 {
            return Ok(());
        }
        let chunk = ConnectRequest {
            data: buffer[..count].to_vec(),
            ..ConnectRequest::default()
        };
        guest.send(chunk).await.map_err(|_| guest_left())?;
    }
}

async fn copy_to_client(
    mut client: impl AsyncWrite + Unpin,
    mut guest: impl Stream<Item = Result<ConnectResponse, Status>> + Unpin,
) -> io::Result<()> {
    while let Some(chunk) = guest.next().await {
        let chunk = chunk.map_err(io::Error::other)?;
        timeout(WRITE_TIMEOUT, client.write_all(&chunk.data)).await??;
    }
    client.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_secs(10);

    fn said(data: &[u8]) -> Result<ConnectResponse, Status> {
        Ok(ConnectResponse { data: data.to_vec() })
    }

    #[tokio::test]
    async fn a_port_that_another_program_has_held_stays_closed_until_its_file_is_removed() {
        let state = tempfile::tempdir().unwrap();
        let held_dir = state.path().join("held-ports");
        // No other test uses this address, so the port is free when the service has ended.
        let service = TcpListener::bind("127.0.0.93:0").await.unwrap();
        let address: Listen = service.local_addr().unwrap().to_string().parse().unwrap();
        let opened = open_port(&address, &held_dir, false).await;
        assert!(matches!(opened, Err(OpenError::Held { .. })));
        drop(service);
        let Err(OpenError::Held { file }) = open_port(&address, &held_dir, false).await else {
            panic!("the port of a service that restarts was taken");
        };
        fs::remove_file(file).await.unwrap();
        assert!(open_port(&address, &held_dir, false).await.is_ok());
    }

    #[tokio::test]
    async fn a_server_takes_over_the_port_of_another_one_at_the_same_address() {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        // No other test uses this address, so the port stays free.
        let free = TcpListener::bind("127.0.0.95:0").await.unwrap();
        let address: Listen = free.local_addr().unwrap().to_string().parse().unwrap();
        drop(free);
        let sockets = open_port(&address, first.path(), false).await.unwrap();
        let opened = open_port(&address, second.path(), false).await;
        assert!(matches!(opened, Err(OpenError::OtherServer)));
        drop(sockets);
        assert!(open_port(&address, second.path(), false).await.is_ok());
    }

    #[tokio::test]
    async fn an_outgoing_connection_keeps_a_port_closed_only_while_it_has_it() {
        let state = tempfile::tempdir().unwrap();
        let far = TcpListener::bind("127.0.0.94:0").await.unwrap();
        let outgoing = TcpStream::connect(far.local_addr().unwrap()).await.unwrap();
        let address: Listen = outgoing.local_addr().unwrap().to_string().parse().unwrap();
        let opened = open_port(&address, state.path(), false).await;
        assert!(opened.is_err_and(|error| error.is_in_use()));
        assert_eq!(std::fs::read_dir(state.path()).unwrap().count(), 0);
    }

    async fn check_half_close(client_closes_first: bool) {
        let (mut client, ours) = tokio::io::duplex(64);
        let (to_guest, mut guest) = mpsc::channel(QUEUE_DEPTH);
        let (guest_says, output) = mpsc::channel(QUEUE_DEPTH);
        let copied = tokio::spawn(copy_both_ways(ours, to_guest, ReceiverStream::new(output)));
        let mut received = Vec::new();
        if client_closes_first {
            client.write_all(b"question").await.unwrap();
            client.shutdown().await.unwrap();
            assert_eq!(guest.recv().await.unwrap().data, b"question");
            assert_eq!(guest.recv().await, None);
            guest_says.send(said(b"answer")).await.unwrap();
            drop(guest_says);
            client.read_to_end(&mut received).await.unwrap();
        } else {
            guest_says.send(said(b"answer")).await.unwrap();
            drop(guest_says);
            client.read_to_end(&mut received).await.unwrap();
            client.write_all(b"question").await.unwrap();
            assert_eq!(guest.recv().await.unwrap().data, b"question");
            drop(client);
        }
        assert_eq!(received, b"answer");
        copied.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn whoever_closes_first_still_receives() {
        for client_closes_first in [true, false] {
            timeout(SOON, check_half_close(client_closes_first)).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_guest_that_is_gone_ends_the_connection_of_a_silent_client() {
        let (_client, ours) = tokio::io::duplex(64);
        let (to_guest, guest) = mpsc::channel(QUEUE_DEPTH);
        drop(guest);
        let copied = timeout(SOON, copy_both_ways(ours, to_guest, futures::stream::pending()));
        assert_eq!(copied.await.unwrap().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}

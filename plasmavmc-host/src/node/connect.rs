//! TCP and UDP connections to the guests on this host, and to their screens.
//!
//! Must never: read faster from one side than the other can accept.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, StreamExt, future};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, sockopt};
use plasmavmc_api::connect::{
    CHUNK_BYTES, ConnectOutputStream, ConnectTarget, QUEUE_DEPTH, WRITE_TIMEOUT, read_connect_target,
};
use plasmavmc_api::console::no_connection_error;
use plasmavmc_api::error::ApiError;
use plasmavmc_api::permits::ClientPermit;
use plasmavmc_core::networks::exposed::visible_source;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::ready::host_sharing_nic;
use plasmavmc_proto::api::{ConnectRequest, ConnectResponse};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::task;
use plasmavmc_types::{HostId, VmId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::LocalNode;

/// How long to try to connect: a guest may still be booting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// What goes to the client; `None` ends the response.
type RelayMessage = Option<Result<ConnectResponse, Status>>;

/// Connects to a guest on this host.
pub async fn connect_to_guest(
    local: &LocalNode,
    permit: ClientPermit,
    mut input: Streaming<ConnectRequest>,
) -> Result<ConnectOutputStream, ApiError> {
    let (mut first, target) = read_connect_target(&mut input).await?;
    let vm = local.find_vm(&first.id)?;
    // Errors name the VM.
    let vm_name = local.backend.cache.read(|view| view.vm_name(vm));
    first.id.clone_from(&vm_name);
    // Without its QEMU, the address could lead to a machine outside of the cluster. The console ends with QEMU.
    let attached = local.consoles.attach(vm);
    let mut attached = attached.map_err(|error| no_connection_error(&vm_name, &error.to_string()))?;
    let stop = local.backend.stop.clone();
    let end = async move {
        tokio::select! {
            () = stop.cancelled() => ApiError::Stopping,
            () = async { while attached.next_output().await.is_some() {} } => no_connection_error(&vm_name, "QEMU exited"),
        }
    };
    match target {
        ConnectTarget::Port(port) => {
            let guest = connect_port(local, vm, &first.id, port).await?;
            Ok(relay_connection(guest, permit, first, input, end))
        }
        ConnectTarget::UdpPort(port) => {
            let address = local
                .backend
                .cache
                .read(|view| private_address(view, local.backend.host, vm));
            let address = address.map_err(|why| no_connection_error(&first.id, &why))?;
            let client = local
                .backend
                .cache
                .read(|view| visible_source(view, vm, first.source.into()));
            let guest = Datagrams::connect(client, (address, port).into()).await;
            let guest = guest.map_err(|error| no_connection_error(&first.id, &error.to_string()))?;
            // UDP has no end, so the client's end of the stream ends both directions.
            let input = input.chain(futures::stream::iter([Err(Status::cancelled("the client has gone"))]));
            Ok(relay_connection(guest, permit, first, input, end))
        }
        ConnectTarget::Screen => {
            let screen = local.consoles.connect_vnc(vm);
            let screen = screen.map_err(|error| no_connection_error(&first.id, &error_chain(&error)))?;
            Ok(relay_connection(screen, permit, first, input, end))
        }
    }
}

/// Each read and each write is one datagram.
struct Datagrams(UdpSocket);

impl Datagrams {
    /// Sends with the client's address if there is one and this server may, and otherwise with that of the gateway.
    async fn connect(client: Option<Ipv4Addr>, guest: SocketAddr) -> io::Result<Self> {
        if let Some(Ok(socket)) = client.map(|client| connect_as(client, guest)) {
            return Ok(Self(socket));
        }
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        socket.connect(guest).await.map(|()| Self(socket))
    }
}

/// A socket with the address of another machine. `plasmavmc_net` has the rules that lead the answers to it.
fn connect_as(client: Ipv4Addr, guest: SocketAddr) -> io::Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket::socket(AddressFamily::Inet, SockType::Datagram, flags, None)?;
    socket::setsockopt(&socket, sockopt::IpTransparent, &true)?;
    socket::bind(socket.as_raw_fd(), &SockaddrIn::from(SocketAddrV4::new(client, 0)))?;
    let socket = std::net::UdpSocket::from(socket);
    socket.connect(guest)?;
    UdpSocket::from_std(socket)
}

impl AsyncRead for Datagrams {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.0.poll_recv(context, buffer)
    }
}

impl AsyncWrite for Datagrams {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.0.poll_send(context, data)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Connects to a port of a guest on this host.
async fn connect_port(local: &LocalNode, vm: VmId, vm_name: &str, port: u16) -> Result<TcpStream, ApiError> {
    let host = local.backend.host;
    let address = local.backend.cache.read(|view| private_address(view, host, vm));
    let address = address.map_err(|why| no_connection_error(vm_name, &why))?;
    let connects = connect_with_retry((address, port).into(), CONNECT_TIMEOUT);
    let reached = local.backend.stop.run_until_cancelled(connects).await;
    reached.ok_or(ApiError::Stopping)?.map_err(|error| {
        let kind = error.kind();
        let remedy = format!("check on the console of {vm_name} that the service is running");
        no_connection_error(vm_name, &format!("port {port} is unreachable ({kind}); {remedy}"))
    })
}

/// The first address in a private network of a VM on this host. If it has none, the error says how to reach it.
fn private_address(view: &ClusterView, host: HostId, vm: VmId) -> Result<Ipv4Addr, String> {
    let record = view.vm_record(vm);
    let address = record.and_then(|record| record.spec().nics.iter().find_map(|nic| nic.address));
    address.ok_or_else(|| {
        let hint = "the VM has no network card in a private network; connect directly to the address \
             assigned by your router (shown in the VM list once the guest agent responds)";
        match host_sharing_nic(view, host, vm) {
            Some(host) => format!(
                "{hint}, but not from {host}: a host cannot reach a VM that is attached directly \
                 to the host's network card"
            ),
            None => hint.to_owned(),
        }
    })
}

/// Connects to a guest. Every failure may mean that it is still booting, so there is another try until the deadline.
async fn connect_with_retry(guest: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
    let deadline = Instant::now() + limit;
    loop {
        let error = match timeout_at(deadline, TcpStream::connect(guest)).await? {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Err(error) => error,
        };
        if Instant::now() + RETRY_INTERVAL >= deadline {
            return Err(error);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Copies bytes both ways until both sides have closed, or until `end` says why it ends.
fn relay_connection(
    guest: impl AsyncRead + AsyncWrite + Send + 'static,
    permit: ClientPermit,
    first: ConnectRequest,
    input: impl Stream<Item = Result<ConnectRequest, Status>> + Unpin + Send + 'static,
    end: impl Future<Output = ApiError> + Send + 'static,
) -> ConnectOutputStream {
    let (sender, output) = mpsc::channel(QUEUE_DEPTH);
    task::spawn(async move {
        let _permit = permit;
        let reason = tokio::select! {
            reason = end => reason,
            copied = copy_both_ways(guest, first.data, input, &sender) => match copied {
                Ok(()) => return,
                Err(error) => no_connection_error(&first.id, &format!("the connection was lost ({})", error.kind())),
            },
        };
        // A client that has disconnected needs no reason.
        let _ = sender.send(Some(Err(reason.into()))).await;
    });
    let output = ReceiverStream::new(output);
    output.scan((), |_, message| future::ready(message)).boxed()
}

/// Returns once both sides have closed, or one is gone.
async fn copy_both_ways(
    guest: impl AsyncRead + AsyncWrite,
    first: Vec<u8>,
    input: impl Stream<Item = Result<ConnectRequest, Status>> + Unpin,
    output: &mpsc::Sender<RelayMessage>,
) -> io::Result<()> {
    let (from_guest, to_guest) = tokio::io::split(guest);
    future::try_join(
        copy_from_guest(from_guest, output),
        copy_to_guest(to_guest, first, input),
    )
    .await?;
    Ok(())
}

async fn copy_from_guest(mut guest: impl AsyncRead + Unpin, output: &mpsc::Sender<RelayMessage>) -> io::Result<()> {
    let client_left = || io::Error::from(io::ErrorKind::BrokenPipe);
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let count = tokio::select! {
            () = output.closed() => return Err(client_left()),
            count = guest.read(&mut buffer) => count?,
        };
        let data = buffer[..count].to_vec();
        let message = (count > 0).then_some(Ok(ConnectResponse { data }));
        output.send(message).await.map_err(|_| client_left())?;
        if count == 0 {
            return Ok(());
        }
    }
}

async fn copy_to_guest(
    mut guest: impl AsyncWrite + Unpin,
    first: Vec<u8>,
    mut input: impl Stream<Item = Result<ConnectRequest, Status>> + Unpin,
) -> io::Result<()> {
    let mut data = first;
    loop {
        timeout(WRITE_TIMEOUT, guest.write_all(&data)).await??;
        data = match input.next().await {
            Some(message) => message.map_err(io::Error::other)?.data,
            None => return guest.shutdown().await,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, stream};
    use plasmavmc_api::permits::PermitPool;
    use plasmavmc_proto::api::connect_request;
    use plasmavmc_proto::node::node_client::NodeClient;
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;
    use tonic::transport::Channel;
    use tonic::{Request, Response};

    use super::*;

    const SOON: Duration = Duration::from_secs(10);

    fn request(data: &[u8]) -> ConnectRequest {
        ConnectRequest {
            source: 0,
            id: "web".to_owned(),
            target: Some(connect_request::Target::Port(22)),
            data: data.to_vec(),
        }
    }

    /// A server that connects all its clients to this guest.
    async fn server_of(guest: SocketAddr) -> NodeClient<Channel> {
        let connect = move |request: Request<Streaming<ConnectRequest>>| async move {
            let mut input = request.into_inner();
            let (first, _) = read_connect_target(&mut input).await?;
            let permit = PermitPool::new(2).try_acquire(None).unwrap();
            let output = relay_connection(
                connect_with_retry(guest, SOON).await?,
                permit,
                first,
                input,
                future::pending(),
            );
            Ok::<_, Status>(Response::new(output))
        };
        let app = axum::Router::new().fallback(move |request: axum::extract::Request| async move {
            let codec = tonic_prost::ProstCodec::<ConnectResponse, ConnectRequest>::default();
            let mut grpc = tonic::server::Grpc::new(codec);
            let response = grpc.streaming(tower::service_fn(connect), request).await;
            response.map(axum::body::Body::new)
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(chainfire::service::serve_connections(
            listener,
            chainfire::transport::AcceptMode::Plain,
            Default::default(),
            app,
            1,
            CancellationToken::new(),
        ));
        NodeClient::new(chainfire::transport::connect(&address, &Default::default()).unwrap())
    }

    /// Everything that the guest says, until it closes.
    async fn said_by_guest(output: &mut Streaming<ConnectResponse>) -> Vec<u8> {
        let mut said = Vec::new();
        while let Some(message) = output.message().await.unwrap() {
            said.extend(message.data);
        }
        said
    }

    async fn check_half_close(client_closes_first: bool) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut server = server_of(listener.local_addr().unwrap()).await;
        let (client, sent) = mpsc::channel(2);
        client.send(request(b"one ")).await.unwrap();
        let mut output = server.connect(ReceiverStream::new(sent)).await.unwrap().into_inner();
        let (mut guest, _) = listener.accept().await.unwrap();
        let mut received = Vec::new();
        if client_closes_first {
            client.send(request(b"two")).await.unwrap();
            drop(client);
            guest.read_to_end(&mut received).await.unwrap();
            guest.write_all(b"answer").await.unwrap();
            drop(guest);
            assert_eq!(said_by_guest(&mut output).await, b"answer");
        } else {
            guest.write_all(b"answer").await.unwrap();
            guest.shutdown().await.unwrap();
            assert_eq!(said_by_guest(&mut output).await, b"answer");
            client.send(request(b"two")).await.unwrap();
            drop(client);
            guest.read_to_end(&mut received).await.unwrap();
        }
        assert_eq!(received, b"one two");
    }

    #[tokio::test]
    async fn whoever_closes_first_still_receives() {
        for client_closes_first in [true, false] {
            timeout(SOON, check_half_close(client_closes_first)).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_guest_that_refuses_is_tried_again_until_the_deadline() {
        let unused = plasmavmc_store::loopback::unused_address().unwrap();
        let refused = connect_with_retry(unused, RETRY_INTERVAL).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);

        let mut reached = pin!(connect_with_retry(unused, SOON));
        assert!(reached.as_mut().now_or_never().is_none());
        let _booted = TcpListener::bind(unused).await.unwrap();
        reached.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_slows_the_guest_down() {
        let (pipe, mut guest) = tokio::io::duplex(CHUNK_BYTES);
        let (sender, _output) = mpsc::channel(QUEUE_DEPTH);
        // The queue, the piece that waits for room in it, the pipe, and one that fits nowhere.
        let load = vec![7; (QUEUE_DEPTH + 3) * CHUNK_BYTES];
        tokio::select! {
            copied = copy_both_ways(pipe, Vec::new(), stream::pending(), &sender) => panic!("{copied:?}"),
            written = timeout(SOON, guest.write_all(&load)) => assert!(written.is_err(), "all was taken"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_guest_that_takes_nothing_slows_its_client_down_and_is_given_up_in_the_end() {
        let (pipe, _guest) = tokio::io::duplex(CHUNK_BYTES);
        let (sender, _output) = mpsc::channel(QUEUE_DEPTH);
        let mut taken = 0;
        let input = stream::repeat_with(|| {
            taken += 1;
            Ok(request(&[7; CHUNK_BYTES]))
        });
        let error = copy_both_ways(pipe, Vec::new(), input, &sender).await.unwrap_err();
        // One fills the pipe, the next one waits.
        assert_eq!((error.kind(), taken), (io::ErrorKind::TimedOut, 2));
    }
}

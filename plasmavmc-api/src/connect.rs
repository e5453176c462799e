//! TCP connections to guests in private networks, from any server: for SSH, and for a quick look at a service. The
//! server of the VM's host opens them, because a host has an address in each private network of its VMs. Other servers
//! forward the bytes. The screen of a VM, a VNC server in its QEMU, is reached in the same way.
//!
//! The response ends when the guest closes its side. The client may still send, and the guest receives it.
//!
//! Must never: read more from one side than the other can buffer.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use plasmavmc_proto::api::{ConnectRequest, ConnectResponse, connect_request};
use plasmavmc_store::peers::NodeRpcClient;
use plasmavmc_types::VmId;
use prost::Message as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::console::{VmLocation, locate_vm, locate_vm_cached, no_connection_error, open_stream};
use crate::error::ApiError;
use crate::relay::{Relay, end_on_failure, forward_input};
use crate::{Backend, Member, console};

/// The most bytes in one message.
pub const CHUNK_BYTES: usize = 64 * 1024;
/// How many messages wait for a client that is slow.
pub const QUEUE_DEPTH: usize = 4;
/// How long a guest may accept no data. Until it does, this server may not notice that the client has gone.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(600);

pub type ConnectOutputStream = BoxStream<'static, Result<ConnectResponse, Status>>;

/// What a client connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectTarget {
    Port(u16),
    UdpPort(u16),
    Screen,
}

/// Connects to a guest, wherever it runs.
pub async fn open(
    member: Arc<Member>,
    backend: &Backend,
    mut input: Streaming<ConnectRequest>,
) -> Result<ConnectOutputStream, ApiError> {
    let (first, _) = read_connect_target(&mut input).await?;
    let location = locate_vm(&member, backend, &first.id, no_connection_error).await?;
    let vm = location.vm;
    let id = vm.to_string();
    let relay = Relay::new(&backend.account, location.host != backend.host)?;
    relay.fit(first.encoded_len())?;
    let first = ConnectRequest { id, source: 0, ..first };
    let (input, failure) = forward_input(first, relay.charge_input(input.boxed()));
    let input = relay.attach_to(input);
    let call = |mut server: NodeRpcClient| async move { server.connect(input).await };
    let output = open_stream(&member, location, no_connection_error, call).await?;
    let output = relay.attach_to(end_on_failure(output, failure));
    Ok(backend.stream_while_visible(vm, output.boxed()))
}

/// Connects a client of an exposed port to a guest, wherever it runs. This server's own data is enough to find it, so
/// this works without a quorum. If the guest has just moved, the connection fails, and the next one finds it.
pub async fn open_exposed_port(
    member: &Member,
    client: Option<SocketAddr>,
    (vm, target): (VmId, connect_request::Target),
    input: ReceiverStream<ConnectRequest>,
) -> Result<ConnectOutputStream, ApiError> {
    let id = vm.to_string();
    let location = VmLocation {
        client,
        ..locate_vm_cached(&member.backend, &id, no_connection_error)?
    };
    let source = match client.map(|client| client.ip().to_canonical()) {
        Some(IpAddr::V4(address)) => address.into(),
        _ => 0,
    };
    let first = ConnectRequest {
        id,
        target: Some(target),
        data: Vec::new(),
        source,
    };
    let input = stream::iter([first]).chain(input);
    let call = |mut server: NodeRpcClient| async move { server.connect(input).await };
    open_stream(member, location, no_connection_error, call).await
}

/// The first message, and the target that it names.
pub async fn read_connect_target(
    input: &mut Streaming<ConnectRequest>,
) -> Result<(ConnectRequest, ConnectTarget), ApiError> {
    let first = console::read_first_message(input, |first| &first.id).await?;
    let (port, target): (_, fn(u16) -> ConnectTarget) = match first.target {
        Some(connect_request::Target::Screen(true)) => return Ok((first, ConnectTarget::Screen)),
        Some(connect_request::Target::Port(port)) => (port, ConnectTarget::Port),
        Some(connect_request::Target::UdpPort(port)) => (port, ConnectTarget::UdpPort),
        Some(connect_request::Target::Screen(false)) | None => (0, ConnectTarget::Port),
    };
    match u16::try_from(port) {
        Ok(port) if port > 0 => Ok((first, target(port))),
        _ => Err(ApiError::invalid_field(
            "port",
            format!("must be between 1 and 65535, not {port}"),
        )),
    }
}

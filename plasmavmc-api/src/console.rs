//! Serial consoles, and how a call finds the host of its VM.
//!
//! Must never: slow a guest down because a client is slow. Such a client loses output that leaves the scroll-back, and
//! the server reports how much it missed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use plasmavmc_proto::api::{ConsoleInput, ConsoleOutput};
use plasmavmc_store::peers::NodeRpcClient;
use plasmavmc_types::{HostId, VmId};
use prost::Message as _;
use tonic::{Response, Status, Streaming};

use crate::Member;
use crate::backend::Backend;
use crate::error::ApiError;
use crate::relay::{Relay, end_on_failure, forward_input};

/// How long a client may take to name its VM.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the current data; after that, the server uses what it has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the host may take to answer. It may have to wait for a guest that is still booting.
const PEER_TIMEOUT: Duration = Duration::from_secs(15);

/// The text before the reason in [`ApiError::NoConsole`] and [`ApiError::NoConnection`].
const REASON_SEPARATOR: &str = " now: ";

pub type ConsoleOutputStream = BoxStream<'static, Result<ConsoleOutput, Status>>;
/// Makes an error from the name of a VM and the reason.
type ErrorConstructor = fn(vm: &str, why: &str) -> ApiError;

/// The console of a VM, wherever it runs.
pub async fn open(
    member: Arc<Member>,
    backend: &Backend,
    mut input: Streaming<ConsoleInput>,
) -> Result<ConsoleOutputStream, ApiError> {
    let first = read_first_message(&mut input, |first| &first.id).await?;
    let location = locate_vm(&member, backend, &first.id, no_console_error).await?;
    let vm = location.vm;
    let id = vm.to_string();
    let relay = Relay::new(&backend.account, location.host != backend.host)?;
    relay.fit(first.encoded_len())?;
    let (input, failure) = forward_input(ConsoleInput { id, ..first }, relay.charge_input(input.boxed()));
    let input = relay.attach_to(input);
    let call = |mut server: NodeRpcClient| async move { server.console(input).await };
    let output = open_stream(&member, location, no_console_error, call).await?;
    let output = relay.attach_to(end_on_failure(output, failure));
    Ok(backend.stream_while_visible(vm, output.boxed()))
}

/// Finds the VM that a client names. Without a quorum, only VMs on this host are found: operators need access to them,
/// and that takes no other server.
pub async fn locate_vm(
    member: &Member,
    backend: &Backend,
    vm: &str,
    make_error: ErrorConstructor,
) -> Result<VmLocation, ApiError> {
    let Err(error) = try_catch_up(backend).await else {
        return locate_vm_cached(backend, vm, make_error);
    };
    let is_local = |location: &VmLocation| location.host == member.backend.host && member.local.runs_vm(location.vm);
    locate_vm_cached(backend, vm, make_error)
        .ok()
        .filter(is_local)
        .ok_or(error)
}

async fn try_catch_up(backend: &Backend) -> Result<(), ApiError> {
    let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, backend.catch_up());
    caught_up.await.unwrap_or(Err(ApiError::CacheBehind(CATCH_UP_TIMEOUT)))
}

/// Where a VM is.
pub struct VmLocation {
    pub vm: VmId,
    pub host: HostId,
    /// The VM as the client named it.
    pub vm_ref: String,
    /// The name of the host.
    pub host_name: String,
    pub client: Option<SocketAddr>,
}

impl VmLocation {
    pub fn unreachable_error(&self, status: &Status) -> ApiError {
        let (host, why) = (self.host_name.clone(), status.message().to_owned());
        ApiError::HostUnreachable { host, why }
    }
}

/// Locates the VM that a client names, using only this server's cache.
pub fn locate_vm_cached(backend: &Backend, vm: &str, make_error: ErrorConstructor) -> Result<VmLocation, ApiError> {
    backend.read_view(|view| {
        let id = backend.find_vm(view, vm)?;
        let vm_view = view.vms.get(&id);
        let should_run = vm_view.is_some_and(|vm| vm.is_desired_on());
        let is_gone = vm_view
            .and_then(|vm| vm.status.as_ref())
            .is_none_or(|status| status.value.process.is_none());
        if is_gone && !should_run {
            return Err(make_error(vm, "the VM is stopped: start it first"));
        }
        let host = vm_view.and_then(|vm| vm.host());
        let host = host.ok_or_else(|| make_error(vm, "the VM is not placed on a host yet"))?;
        Ok(VmLocation {
            vm: id,
            host,
            vm_ref: vm.to_owned(),
            host_name: view.host_name(host),
            client: backend.client,
        })
    })
}

pub fn no_console_error(vm: &str, why: &str) -> ApiError {
    ApiError::NoConsole {
        vm: vm.to_owned(),
        why: why.to_owned(),
    }
}

/// The first message of a client, which names a VM.
pub async fn read_first_message<T>(input: &mut Streaming<T>, id: fn(&T) -> &str) -> Result<T, ApiError> {
    let missing = || ApiError::invalid_field("id", "is required: the first message must specify the VM");
    match tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, input.message()).await {
        Ok(Ok(Some(first))) if !id(&first).is_empty() => Ok(first),
        Ok(Err(status)) if status.code() == tonic::Code::ResourceExhausted => Err(status.into()),
        _ => Err(missing()),
    }
}

/// Calls the server of the VM's host. The output ends when this server stops.
pub async fn open_stream<T, F>(
    member: &Member,
    location: VmLocation,
    make_error: ErrorConstructor,
    call: impl FnOnce(NodeRpcClient) -> F,
) -> Result<BoxStream<'static, Result<T, Status>>, ApiError>
where
    T: Send + 'static,
    F: Future<Output = Result<Response<Streaming<T>>, Status>> + Send,
{
    let output = match member
        .call_host(location.host, location.client, PEER_TIMEOUT, call)
        .await
    {
        Ok(output) => output,
        Err(status) if status.code() == tonic::Code::FailedPrecondition => {
            // The host's message names the VM by its id. Use the name that the client gave instead.
            let why = status.message().split_once(REASON_SEPARATOR).map(|(_, why)| why);
            return Err(make_error(&location.vm_ref, why.unwrap_or(status.message())));
        }
        Err(status) if !status.details().is_empty() => return Err(status.into()),
        Err(status) => return Err(location.unreachable_error(&status)),
    };
    Ok(forward_output(member, output))
}

/// Forwards the host's responses until this server stops.
pub fn forward_output<T: Send + 'static>(
    member: &Member,
    output: Streaming<T>,
) -> BoxStream<'static, Result<T, Status>> {
    let state = (output, member.backend.stop.clone());
    let output = stream::unfold(state, |(mut output, stop)| async move {
        let message = tokio::select! {
            () = stop.cancelled() => Some(Err(Status::from(ApiError::Stopping))),
            message = output.message() => message.transpose(),
        };
        message.map(|message| (message, (output, stop)))
    });
    output.boxed()
}

pub fn no_connection_error(vm: &str, why: &str) -> ApiError {
    ApiError::NoConnection {
        vm: vm.to_owned(),
        why: why.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_of_another_server_is_found_in_its_sentence() {
        for make_error in [no_console_error, no_connection_error] {
            let said = make_error("7f3c", "QEMU exited on the source host").to_string();
            let why = said.split_once(REASON_SEPARATOR).map(|(_, why)| why);
            assert_eq!(why, Some("QEMU exited on the source host"));
        }
    }
}

//! Serial consoles, and how a call finds the host of its VM.
//!
//! Must never: slow a guest down because a client is slow. Such a client loses output that leaves the scroll-back, and
//! the server reports how much it missed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use plasmavmc_proto::api::{ConsoleInput, ConsoleOutput};
use plasmavmc_store::peers::Server;
use plasmavmc_store::task;
use plasmavmc_types::{HostId, PowerWanted, VmId};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

use crate::Member;
use crate::backend::Backend;
use crate::error::ApiError;
use crate::shares::Share;

/// How long a client may take to name its VM.
const FIRST_WITHIN: Duration = Duration::from_secs(10);
/// How long to wait for the current data; after that, the server uses what it has.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(2);
/// How long the host may take to answer. It may have to wait for a guest that is still booting.
const PEER_WITHIN: Duration = Duration::from_secs(15);

/// The text before the reason in [`ApiError::NoConsole`] and [`ApiError::NoConnection`].
const NOW: &str = " now: ";

pub type Output = BoxStream<'static, Result<ConsoleOutput, Status>>;
/// Makes an error from the name of a VM and the reason.
type Refuse = fn(vm: &str, why: &str) -> ApiError;

/// The console of a VM, wherever it runs.
pub async fn anywhere(
    place: Arc<Member>,
    backend: &Backend,
    mut input: Streaming<ConsoleInput>,
) -> Result<Output, ApiError> {
    let permit = backend.console_permit()?;
    let first = first_of(&mut input, |first| &first.id).await?;
    let owner = find_owner(&place, backend, &first.id, no_console).await?;
    let vm = owner.vm;
    let id = vm.to_string();
    let input = sent(ConsoleInput { id, ..first }, input);
    let call = |mut server: Server| async move { server.console(input).await };
    let output = open_stream(&place, Some(permit), owner, no_console, call).await?;
    Ok(backend.while_seen(vm, output))
}

/// Finds the VM that a client names. Without a quorum, only VMs on this host are found: operators need access to them,
/// and that takes no other server.
pub async fn find_owner(place: &Member, backend: &Backend, vm: &str, refuse: Refuse) -> Result<Owner, ApiError> {
    let Err(error) = caught_up(backend).await else {
        return owner(backend, vm, refuse);
    };
    let is_here = |owner: &Owner| owner.host == place.backend.host && place.local.runs(owner.vm);
    owner(backend, vm, refuse).ok().filter(is_here).ok_or(error)
}

async fn caught_up(backend: &Backend) -> Result<(), ApiError> {
    let caught_up = tokio::time::timeout(CATCH_UP_WITHIN, backend.catch_up());
    caught_up.await.unwrap_or(Err(ApiError::Behind(CATCH_UP_WITHIN)))
}

/// Where a VM is.
pub struct Owner {
    pub vm: VmId,
    pub host: HostId,
    /// The VM as the client named it.
    pub called: String,
    /// The name of the host.
    pub name: String,
    pub client: Option<SocketAddr>,
}

/// The VM that a client names, as far as this server knows.
pub fn owner(backend: &Backend, vm: &str, refuse: Refuse) -> Result<Owner, ApiError> {
    backend.cache.read(|view| {
        let id = backend.find_vm(view, vm)?;
        let known = view.vms.get(&id);
        let is_wanted = known
            .and_then(|vm| vm.record.as_ref())
            .is_some_and(|record| record.value.power() == PowerWanted::On);
        let is_gone = known
            .and_then(|vm| vm.status.as_ref())
            .is_none_or(|status| status.value.process.is_none());
        if is_gone && !is_wanted {
            return Err(refuse(vm, "the VM is stopped: start it first"));
        }
        let placement = known.and_then(|vm| vm.placement.as_ref());
        let placement = placement.ok_or_else(|| refuse(vm, "the VM is not placed on a host yet"))?;
        let host = placement.value.host;
        Ok(Owner {
            vm: id,
            host,
            called: vm.to_owned(),
            name: view.host_name(host),
            client: backend.client,
        })
    })
}

pub fn no_console(vm: &str, why: &str) -> ApiError {
    ApiError::NoConsole {
        vm: vm.to_owned(),
        why: why.to_owned(),
    }
}

/// The first message of a client, which names a VM.
pub async fn first_of<T>(input: &mut Streaming<T>, id: fn(&T) -> &str) -> Result<T, ApiError> {
    let missing = || ApiError::Field {
        field: "id".to_owned(),
        problem: "is required: the first message must specify the VM".to_owned(),
    };
    match tokio::time::timeout(FIRST_WITHIN, input.message()).await {
        Ok(Ok(Some(first))) if !id(&first).is_empty() => Ok(first),
        _ => Err(missing()),
    }
}

/// Calls the server of the VM's host. The output ends when this server stops.
pub async fn open_stream<T, F>(
    place: &Member,
    permit: Option<Share>,
    owner: Owner,
    refuse: Refuse,
    call: impl FnOnce(Server) -> F,
) -> Result<BoxStream<'static, Result<T, Status>>, ApiError>
where
    T: Send + 'static,
    F: Future<Output = Result<Response<Streaming<T>>, Status>> + Send,
{
    let unreachable = |why: String| ApiError::HostUnreachable {
        host: owner.name.clone(),
        why,
    };
    let output = match place.ask(owner.host, owner.client, PEER_WITHIN, call).await {
        Ok(output) => output,
        Err(status) if status.code() == tonic::Code::FailedPrecondition => {
            // The host's message names the VM by its id. Use the name that the client gave instead.
            let why = status.message().split_once(NOW).map(|(_, why)| why);
            return Err(refuse(&owner.called, why.unwrap_or(status.message())));
        }
        Err(status) if !status.details().is_empty() => return Err(status.into()),
        Err(status) => return Err(unreachable(status.message().to_owned())),
    };
    Ok(passed_on(place, permit, output))
}

/// What the host answers, until this server stops.
pub fn passed_on<T: Send + 'static>(
    place: &Member,
    permit: Option<Share>,
    output: Streaming<T>,
) -> BoxStream<'static, Result<T, Status>> {
    let state = (output, permit, place.backend.stop.clone());
    let output = stream::unfold(state, |(mut output, permit, stop)| async move {
        let message = tokio::select! {
            () = stop.cancelled() => Some(Err(Status::from(ApiError::Stopping))),
            message = output.message() => message.transpose(),
        };
        message.map(|message| (message, (output, permit, stop)))
    });
    output.boxed()
}

/// What the client sends, until it disconnects.
pub fn sent<T: Send + 'static>(
    first: T,
    mut input: impl Stream<Item = Result<T, Status>> + Send + Unpin + 'static,
) -> ReceiverStream<T> {
    // A message may have a megabyte, and a client many streams.
    let (sender, sent) = mpsc::channel(1);
    task::spawn(async move {
        let mut next = Some(first);
        while let Some(message) = next {
            if sender.send(message).await.is_err() {
                return;
            }
            next = tokio::select! {
                () = sender.closed() => return,
                message = input.next() => message.and_then(Result::ok),
            };
        }
    });
    ReceiverStream::new(sent)
}

pub fn no_connection(vm: &str, why: &str) -> ApiError {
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
        for refuse in [no_console, no_connection] {
            let said = refuse("7f3c", "QEMU exited on the source host").to_string();
            let why = said.split_once(NOW).map(|(_, why)| why);
            assert_eq!(why, Some("QEMU exited on the source host"));
        }
    }
}

//! Serial consoles. Those of VMs on this host come from the host agent, all others through the server of their host.
//!
//! Must never: slow a guest down because a client is slow. Such a client loses output that leaves the scroll-back, and
//! the server reports how much it missed.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt};
use plasmavmc_kvm::channel::Watched;
use plasmavmc_proto::api::{
    CheckGuestRequest, ConnectRequest, ConsoleInput, ConsoleOutput, CreateImageRequest, DeleteVolumeRequest,
    DeleteVolumeResponse, DescribeGuestRequest, ExecInGuestRequest, ExecInGuestResponse, ExportVmRequest,
    ExportVmResponse, GetVmTelemetryRequest, GuestHealth, GuestInfo, HostPackage, ImportVmRequest, ImportVmResponse,
    ListVolumesRequest, ListVolumesResponse, Operation, PackageRequest, PullImageRequest, ReadGuestFileRequest,
    ReadGuestFileResponse, RepairGuestRequest, RepairGuestResponse, SendPackageRequest, VmUsages,
    WriteGuestFileRequest, WriteGuestFileResponse, agent,
};
use plasmavmc_proto::node::node_client::NodeClient;
use plasmavmc_proto::node::node_server::Node;
use plasmavmc_proto::node::{
    AuthorityRequest, AuthorityResponse, DescribeMachineRequest, DescribeMachineResponse, FetchImageRequest,
    FetchImageResponse, FindCopyRequest, FindCopyResponse, LayerPiece, LayersRequest, ListLayersResponse,
    ListUsageRequest, ListeningRequest, ListeningResponse, Memory, OpenReplicaRequest, OpenReplicaResponse,
    SealReplicaRequest, SealReplicaResponse,
};
use plasmavmc_types::{Address, CopiesEpoch, HostId, PowerWanted, VmId};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::backend::Backend;
use super::error::ApiError;
use super::points::{self, transfer};
use super::{Member, authority, connect, guest, images, telemetry, upgrade, volumes};
use crate::host_agent::{Attached, ConsoleError, Keyboard, migration};
use crate::peers::ask;
use crate::shares::Share;
use crate::task;

/// The most bytes in one message; the scroll-back takes several.
const MESSAGE_BYTES: usize = 64 * 1024;
const QUEUE: usize = 16;
/// How long a client may take to name its VM.
const FIRST_WITHIN: Duration = Duration::from_secs(10);
/// How long to wait for the current data; after that, the server uses what it has.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(2);
/// How long another server may take to answer. It may have to wait for a guest that is still booting.
const PEER_WITHIN: Duration = Duration::from_secs(15);

/// The text before the reason in [`ApiError::NoConsole`] and [`ApiError::NoConnection`].
const NOW: &str = " now: ";

type Output = BoxStream<'static, Result<ConsoleOutput, Status>>;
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
    if owner.host == place.backend.host {
        return Ok(backend.while_seen(vm, here(&place, permit, vm, first, input)?));
    }
    let id = vm.to_string();
    let input = sent(ConsoleInput { id, ..first }, input);
    let call = |mut server: NodeClient<Channel>| async move { server.console(input).await };
    let output = elsewhere(&place, permit, owner, no_console, call).await?;
    Ok(backend.while_seen(vm, output))
}

/// Finds the VM that a client names. Without a quorum, only VMs on this host are found: operators need access to them,
/// and that takes no other server.
pub async fn find_owner(place: &Member, backend: &Backend, vm: &str, refuse: Refuse) -> Result<Owner, ApiError> {
    let Err(error) = caught_up(backend).await else {
        return owner(backend, vm, refuse);
    };
    let is_here = |owner: &Owner| owner.host == place.backend.host && place.consoles.attach(owner.vm).is_ok();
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
    called: String,
    /// The name of the host.
    pub name: String,
    pub address: Option<Address>,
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
            return Err(refuse(vm, "it is switched off: start it first"));
        }
        let placement = known.and_then(|vm| vm.placement.as_ref());
        let placement = placement.ok_or_else(|| refuse(vm, "it is on no host yet"))?;
        let host = placement.value.host;
        let record = view.hosts.get(&host).and_then(|host| host.record.as_ref());
        Ok(Owner {
            vm: id,
            host,
            called: vm.to_owned(),
            name: view.host_name(host),
            address: record.and_then(|record| record.value.cluster_address().cloned()),
        })
    })
}

fn no_console(vm: &str, why: &str) -> ApiError {
    ApiError::NoConsole {
        vm: vm.to_owned(),
        why: why.to_owned(),
    }
}

/// The first message of a client, which names a VM.
pub async fn first_of<T>(input: &mut Streaming<T>, id: fn(&T) -> &str) -> Result<T, ApiError> {
    let missing = || ApiError::Field {
        field: "id".to_owned(),
        problem: "is missing: the first message says which VM is meant".to_owned(),
    };
    match tokio::time::timeout(FIRST_WITHIN, input.message()).await {
        Ok(Ok(Some(first))) if !id(&first).is_empty() => Ok(first),
        _ => Err(missing()),
    }
}

/// The console of a VM on this host.
fn here(
    place: &Member,
    permit: Share,
    vm: VmId,
    first: ConsoleInput,
    input: Streaming<ConsoleInput>,
) -> Result<Output, ApiError> {
    let attached = place
        .consoles
        .attach(vm)
        .map_err(|error| no_console(&first.id, &error.to_string()))?;
    let stop = place.backend.stop.clone();
    let (sender, output) = mpsc::channel(QUEUE);
    let keyboard = attached.keyboard();
    task::spawn(async move {
        let _permit = permit;
        let (called, typed) = (first.id, first.data);
        let reason = tokio::select! {
            () = sender.closed() => return,
            () = stop.cancelled() => ApiError::Stopping,
            () = show(attached, first.no_history, &sender) => no_console(&called, "its QEMU has ended"),
            error = type_in(keyboard, typed, input) => no_console(&called, &error.to_string()),
        };
        // A client that has disconnected needs no reason.
        let _ = sender.try_send(Err(reason.into()));
    });
    Ok(ReceiverStream::new(output).boxed())
}

async fn show(mut attached: Attached, no_history: bool, sender: &mpsc::Sender<Result<ConsoleOutput, Status>>) {
    // Output that is available at once was written before the client attached.
    if let Some(Some(Watched::Bytes(past))) = attached.next().now_or_never()
        && !no_history
        && send(sender, past, true).await.is_err()
    {
        return;
    }
    while let Some(watched) = attached.next().await {
        let sent = match watched {
            Watched::Bytes(bytes) => send(sender, bytes, false).await,
            Watched::Missed { bytes } => {
                let lost = ConsoleOutput {
                    lost_bytes: bytes,
                    ..Default::default()
                };
                sender.send(Ok(lost)).await.map_err(drop)
            }
        };
        if sent.is_err() {
            return;
        }
    }
}

async fn send(
    sender: &mpsc::Sender<Result<ConsoleOutput, Status>>,
    bytes: Vec<u8>,
    is_history: bool,
) -> Result<(), ()> {
    for part in bytes.chunks(MESSAGE_BYTES) {
        let message = ConsoleOutput {
            data: part.to_vec(),
            is_history,
            lost_bytes: 0,
        };
        sender.send(Ok(message)).await.map_err(drop)?;
    }
    Ok(())
}

/// Sends the client's input to the console. A client that has nothing more to type can keep watching.
async fn type_in(keyboard: Keyboard, first: Vec<u8>, mut input: Streaming<ConsoleInput>) -> ConsoleError {
    if !first.is_empty()
        && let Err(error) = keyboard.send(first).await
    {
        return error;
    }
    while let Ok(Some(message)) = input.message().await {
        if message.data.is_empty() {
            continue;
        }
        if let Err(error) = keyboard.send(message.data).await {
            return error;
        }
    }
    std::future::pending().await
}

/// Calls the server of the VM's host. The output ends when this server stops.
pub async fn elsewhere<T, F>(
    place: &Member,
    permit: Share,
    owner: Owner,
    refuse: Refuse,
    call: impl FnOnce(NodeClient<Channel>) -> F,
) -> Result<BoxStream<'static, Result<T, Status>>, ApiError>
where
    T: Send + 'static,
    F: Future<Output = Result<Response<Streaming<T>>, Status>> + Send,
{
    let unreachable = |why: String| ApiError::HostUnreachable {
        host: owner.name.clone(),
        why,
    };
    let address = owner.address.as_ref();
    let address = address.ok_or_else(|| unreachable("it has no address in the cluster".to_owned()))?;
    let output = match ask(&place.tls.connects, address, PEER_WITHIN, call).await {
        Ok(output) => output,
        Err(status) if status.code() == tonic::Code::FailedPrecondition => {
            // The other server's message names the VM by its id. Use the name that the client gave instead.
            let why = status.message().split_once(NOW).map(|(_, why)| why);
            return Err(refuse(&owner.called, why.unwrap_or(status.message())));
        }
        Err(status) => return Err(unreachable(status.message().to_owned())),
    };
    Ok(passed_on(place, permit, output))
}

/// What another server answers, until this one stops.
pub fn passed_on<T: Send + 'static>(
    place: &Member,
    permit: Share,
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
    let (sender, sent) = mpsc::channel(QUEUE);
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

/// The service that other servers call.
#[derive(Debug, Clone)]
pub struct NodeService {
    place: Arc<Member>,
}

impl NodeService {
    pub fn new(place: Arc<Member>) -> Self {
        Self { place }
    }

    /// For what another server forwards.
    fn permit<T>(&self, request: &Request<T>) -> Result<Share, ApiError> {
        let backend = self.place.backend.clone().called_by(request.remote_addr());
        backend.connection_permit()
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    type ConsoleStream = Output;

    async fn console(
        &self,
        request: Request<Streaming<ConsoleInput>>,
    ) -> Result<Response<Self::ConsoleStream>, Status> {
        let backend = self.place.backend.clone().called_by(request.remote_addr());
        let permit = backend.console_permit()?;
        let mut input = request.into_inner();
        let first = first_of(&mut input, |first| &first.id).await?;
        // The server that asks has checked what its caller sees.
        let vm = backend.cache.read(|view| backend.find_vm(view, &first.id))?;
        Ok(Response::new(here(&self.place, permit, vm, first, input)?))
    }

    type ConnectStream = connect::Output;

    async fn connect(
        &self,
        request: Request<Streaming<ConnectRequest>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let backend = self.place.backend.clone().called_by(request.remote_addr());
        let permit = backend.connection_permit()?;
        let output = connect::here(&self.place, permit, request.into_inner()).await?;
        Ok(Response::new(output))
    }

    type FetchImageStream = BoxStream<'static, Result<FetchImageResponse, Status>>;

    async fn fetch_image(
        &self,
        request: Request<FetchImageRequest>,
    ) -> Result<Response<Self::FetchImageStream>, Status> {
        let images = self.place.images.as_ref().ok_or(ApiError::Witness)?;
        let pieces = images.send(&request.get_ref().volume).await?;
        Ok(Response::new(ReceiverStream::new(pieces).boxed()))
    }

    type OpenReplicaStream = BoxStream<'static, Result<OpenReplicaResponse, Status>>;

    async fn open_replica(
        &self,
        request: Request<OpenReplicaRequest>,
    ) -> Result<Response<Self::OpenReplicaStream>, Status> {
        let keepers = self.place.keepers.as_ref().ok_or(ApiError::Witness)?;
        let answers = keepers.open(request.into_inner()).await?;
        Ok(Response::new(ReceiverStream::new(answers).boxed()))
    }

    async fn describe_machine(
        &self,
        request: Request<DescribeMachineRequest>,
    ) -> Result<Response<DescribeMachineResponse>, Status> {
        let vm = points::vm_in(&request.get_ref().vm)?;
        let settled = points::disks_of(&self.place)?.before_migration(vm).await;
        settled.map_err(ApiError::from)?;
        Ok(Response::new(
            migration::describe(&self.place.consoles, request.get_ref()).await?,
        ))
    }

    async fn seal_replica(
        &self,
        request: Request<SealReplicaRequest>,
    ) -> Result<Response<SealReplicaResponse>, Status> {
        let SealReplicaRequest { vm, job } = request.get_ref();
        let (vm, job) = (points::vm_in(vm)?, job.parse().map_err(ApiError::from)?);
        let sealed = points::disks_of(&self.place)?.seal_replica(vm, job).await;
        Ok(Response::new(
            sealed.map(|()| SealReplicaResponse {}).map_err(ApiError::from)?,
        ))
    }

    type FetchLayersStream = BoxStream<'static, Result<LayerPiece, Status>>;

    async fn fetch_layers(&self, request: Request<LayersRequest>) -> Result<Response<Self::FetchLayersStream>, Status> {
        let pieces = points::disks_of(&self.place)?.send_layers(points::vm_in(&request.get_ref().vm)?);
        Ok(Response::new(ReceiverStream::new(pieces).boxed()))
    }

    async fn list_layers(&self, request: Request<LayersRequest>) -> Result<Response<ListLayersResponse>, Status> {
        let found = points::disks_of(&self.place)?
            .snapshots(points::vm_in(&request.get_ref().vm)?)
            .await;
        let snapshots = found.map_err(ApiError::from)?;
        Ok(Response::new(ListLayersResponse { snapshots }))
    }

    type ImportVmStream = transfer::Output<ImportVmResponse>;

    async fn import_vm(
        &self,
        request: Request<Streaming<ImportVmRequest>>,
    ) -> Result<Response<Self::ImportVmStream>, Status> {
        Ok(Response::new(
            transfer::import_here(&self.place, &self.place.backend.of_peer(&request), request.into_inner()).await?,
        ))
    }

    type ExportVmStream = transfer::Output<ExportVmResponse>;

    async fn export_vm(&self, request: Request<ExportVmRequest>) -> Result<Response<Self::ExportVmStream>, Status> {
        Ok(Response::new(
            transfer::export_here(&self.place, &self.place.backend.of_peer(&request), request.get_ref()).await?,
        ))
    }

    type ReceiveMemoryStream = BoxStream<'static, Result<Memory, Status>>;

    async fn receive_memory(
        &self,
        request: Request<Streaming<Memory>>,
    ) -> Result<Response<Self::ReceiveMemoryStream>, Status> {
        Ok(Response::new(
            migration::receive(&self.place.consoles, request.into_inner()).await?,
        ))
    }

    async fn find_copy(&self, request: Request<FindCopyRequest>) -> Result<Response<FindCopyResponse>, Status> {
        let keepers = self.place.keepers.as_ref().ok_or(ApiError::Witness)?;
        let copy = keepers.find(&request.get_ref().vm).await?.map(CopiesEpoch::get);
        Ok(Response::new(FindCopyResponse { copy }))
    }

    async fn authority(&self, request: Request<AuthorityRequest>) -> Result<Response<AuthorityResponse>, Status> {
        Ok(Response::new(authority::answer(&self.place, request.get_ref()).await?))
    }

    async fn send_package(
        &self,
        request: Request<Streaming<SendPackageRequest>>,
    ) -> Result<Response<HostPackage>, Status> {
        upgrade::receive_here(&self.place, request.into_inner()).await
    }

    async fn install_package(&self, request: Request<PackageRequest>) -> Result<Response<HostPackage>, Status> {
        upgrade::answer(self.place.packages.install(&request.get_ref().sha256).await)
    }

    async fn get_package(&self, request: Request<PackageRequest>) -> Result<Response<HostPackage>, Status> {
        upgrade::answer(self.place.packages.get(&request.get_ref().sha256).await)
    }

    async fn pull_image(&self, request: Request<PullImageRequest>) -> Result<Response<Operation>, Status> {
        Ok(Response::new(
            images::pull(&self.place, &self.place.backend.of_peer(&request), request.into_inner()).await?,
        ))
    }

    async fn create_image(&self, request: Request<CreateImageRequest>) -> Result<Response<Operation>, Status> {
        Ok(Response::new(
            images::create::here(
                &self.place,
                &self.place.backend.of_peer(&request),
                &request.into_inner(),
            )
            .await?,
        ))
    }

    async fn list_volumes(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let listed = volumes::list_here(&self.place, request.get_ref()).await?;
        Ok(Response::new(listed))
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        volumes::delete_here(&self.place, request.get_ref()).await?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn check_guest(&self, request: Request<CheckGuestRequest>) -> Result<Response<GuestHealth>, Status> {
        Ok(Response::new(guest::check(&self.place, request.into_inner()).await?))
    }

    async fn repair_guest(
        &self,
        request: Request<RepairGuestRequest>,
    ) -> Result<Response<RepairGuestResponse>, Status> {
        Ok(Response::new(guest::repair(&self.place, request.into_inner()).await?))
    }

    async fn describe_guest(&self, request: Request<DescribeGuestRequest>) -> Result<Response<GuestInfo>, Status> {
        Ok(Response::new(guest::describe(&self.place, request.into_inner()).await?))
    }

    type ExecInGuestStream = guest::Output<ExecInGuestResponse>;

    async fn exec_in_guest(
        &self,
        request: Request<ExecInGuestRequest>,
    ) -> Result<Response<Self::ExecInGuestStream>, Status> {
        let permit = self.permit(&request)?;
        let output = guest::exec(&self.place, permit, request.into_inner()).await?;
        Ok(Response::new(output))
    }

    type ReadGuestFileStream = guest::Output<ReadGuestFileResponse>;

    async fn read_guest_file(
        &self,
        request: Request<ReadGuestFileRequest>,
    ) -> Result<Response<Self::ReadGuestFileStream>, Status> {
        let permit = self.permit(&request)?;
        let output = guest::read(&self.place, permit, request.into_inner()).await?;
        Ok(Response::new(output))
    }

    async fn write_guest_file(
        &self,
        request: Request<Streaming<WriteGuestFileRequest>>,
    ) -> Result<Response<WriteGuestFileResponse>, Status> {
        let permit = self.permit(&request)?;
        let mut input = request.into_inner();
        let first = first_of(&mut input, |first| &first.id).await?;
        let written = guest::write(&self.place, permit, first, input.boxed()).await?;
        Ok(Response::new(written))
    }

    async fn get_vm_telemetry(
        &self,
        request: Request<GetVmTelemetryRequest>,
    ) -> Result<Response<agent::Telemetry>, Status> {
        let id = &request.get_ref().id;
        let vm = self
            .place
            .backend
            .cache
            .read(|view| self.place.backend.find_vm(view, id))?;
        Ok(Response::new(telemetry::here(&self.place, vm, request.get_ref())?))
    }

    async fn list_usage(&self, _: Request<ListUsageRequest>) -> Result<Response<VmUsages>, Status> {
        Ok(Response::new(telemetry::usages_here(&self.place)))
    }

    async fn listening(&self, _: Request<ListeningRequest>) -> Result<Response<ListeningResponse>, Status> {
        let member = self.place.node.member().map_err(ApiError::from)?;
        Ok(Response::new(ListeningResponse {
            cluster_id: member.cluster_id().to_owned(),
            since_revision: self.place.backend.cache.listens_since(),
            now_ms: crate::clock::wall_ms(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_of_another_server_is_found_in_its_sentence() {
        for refuse in [no_console, connect::no_connection] {
            let said = refuse("7f3c", "its QEMU has ended").to_string();
            let why = said.split_once(NOW).map(|(_, why)| why);
            assert_eq!(why, Some("its QEMU has ended"));
        }
    }
}

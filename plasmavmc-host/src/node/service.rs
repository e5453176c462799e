//! `plasmavmc.node.Node`: the calls that servers forward to the host that they are about.

use std::sync::Arc;

use chainfire::transport::PeerInfo;
use futures::StreamExt;
use futures::stream::BoxStream;
use plasmavmc_api::console::{ConsoleOutputStream, read_first_message};
use plasmavmc_api::error::{ApiError, RpcResult, to_rpc_result};
use plasmavmc_api::guests::ResponseStream as Messages;
use plasmavmc_api::permits::ClientPermit;
use plasmavmc_backup_protocol::WorkerRequest;
use plasmavmc_disks::backup_worker::BackupWorker;
use plasmavmc_disks::layers::DiskManager;
use plasmavmc_identity::certificate_host_id;
use plasmavmc_proto::api::{
    CheckGuestRequest, ConnectRequest, ConsoleInput, CreateImageRequest, DeleteVolumeRequest, DeleteVolumeResponse,
    DescribeGuestRequest, ExecInGuestRequest, ExecInGuestResponse, ExportVmRequest, ExportVmResponse,
    GetHostReportRequest, GetVmTelemetryRequest, GuestHealth, GuestInfo, HostPackage, HostReport, ImportVmRequest,
    ImportVmResponse, ListVolumesRequest, ListVolumesResponse, Operation, PackageRequest, PullImageRequest,
    ReadGuestFileRequest, ReadGuestFileResponse, RepairGuestRequest, RepairGuestResponse, SendPackageRequest, VmUsages,
    WriteGuestFileRequest, WriteGuestFileResponse, agent,
};
use plasmavmc_proto::api::{CheckHostRequest, GetHostDetailsRequest, HostChecks, HostDetails};
use plasmavmc_proto::node::node_server::Node;
use plasmavmc_proto::node::{
    AuthorityRequest, AuthorityResponse, DescribeMachineRequest, DescribeMachineResponse, FetchImageRequest,
    FetchImageResponse, FindCopyRequest, FindCopyResponse, GetHistoryRequest, LayersRequest, ListLayersResponse,
    ListUsageRequest, ListeningRequest, ListeningResponse, MeasureLinkRequest, MeasureLinkResponse, Memory,
    OpenReplicaRequest, OpenReplicaResponse, ReportStallRequest, ReportStallResponse, SealReplicaRequest,
    SealReplicaResponse, SwitchPowerRequest, SwitchPowerResponse, SyncReplicaRequest,
};
use plasmavmc_proto::node::{
    CheckLedgersRequest, CompareChecksumsRequest, CompareChecksumsResponse, Findings, FirmwareArchive,
    KeepImagesRequest, KeepImagesResponse, KillDrillVmRequest, KillDrillVmResponse, LedgerWrite, OpenRepositoryRequest,
    OpenRepositoryResponse, ProbeHostRequest, ReadClustersRequest, ReadClustersResponse, ReadFirmwareStateRequest,
    StoreFirmwareStateRequest, StoreFirmwareStateResponse, UsbData, WriteLedgersRequest,
};
use plasmavmc_proto::node::{GetRunningSpecRequest, RunningSpec, ScrubImagesRequest, ScrubImagesResponse};
use plasmavmc_types::{PoolName, ReplicaEpoch, Repository, VmId};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::console::attach;
use super::{LocalNode, authority, connect, drill, guests, images, telemetry, upgrade, volumes};
use crate::agent::migration;
use crate::operations::{disks_error, transfer};

/// The service that the API of every server calls, including this one.
#[derive(Debug, Clone)]
pub struct NodeService {
    local: Arc<LocalNode>,
}

impl NodeService {
    pub fn new(local: Arc<LocalNode>) -> Self {
        Self { local }
    }

    /// A connection permit for a forwarded call.
    fn client_permit<T>(&self, request: &Request<T>) -> Result<ClientPermit, ApiError> {
        let backend = self.local.backend.clone().with_client(request.remote_addr());
        backend.connection_permit()
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    type ConsoleStream = ConsoleOutputStream;

    async fn console(&self, request: Request<Streaming<ConsoleInput>>) -> RpcResult<Self::ConsoleStream> {
        let backend = self.local.backend.clone().with_client(request.remote_addr());
        let permit = backend.connection_permit()?;
        let mut input = request.into_inner();
        let first = read_first_message(&mut input, |first| &first.id).await?;
        // The forwarding server has checked the caller's access.
        let vm = backend.cache.read(|view| backend.find_vm(view, &first.id))?;
        Ok(Response::new(attach(&self.local, permit, vm, first, input)?))
    }

    async fn switch_power(&self, request: Request<SwitchPowerRequest>) -> RpcResult<SwitchPowerResponse> {
        to_rpc_result(super::power::switch(&self.local, request.into_inner()).await)
    }

    type ConnectStream = Messages<plasmavmc_proto::api::ConnectResponse>;

    async fn connect(&self, request: Request<Streaming<ConnectRequest>>) -> RpcResult<Self::ConnectStream> {
        let permit = self.client_permit(&request)?;
        to_rpc_result(connect::connect_to_guest(&self.local, permit, request.into_inner()).await)
    }

    type RedirectUsbStream = Messages<UsbData>;

    async fn redirect_usb(&self, request: Request<Streaming<UsbData>>) -> RpcResult<Self::RedirectUsbStream> {
        let peer = request.extensions().get::<PeerInfo>();
        let caller = peer.and_then(|peer| certificate_host_id(peer.certificate.as_ref()?));
        Ok(Response::new(
            self.local.devices.redirect_usb(caller, request.into_inner()).await?,
        ))
    }

    type FetchImageStream = BoxStream<'static, Result<FetchImageResponse, Status>>;

    async fn fetch_image(&self, request: Request<FetchImageRequest>) -> RpcResult<Self::FetchImageStream> {
        let images = self.local.images.as_ref().ok_or(ApiError::Witness)?;
        let pieces = images.send_to_peer(request.get_ref()).await?;
        Ok(Response::new(ReceiverStream::new(pieces).boxed()))
    }

    async fn keep_images(&self, request: Request<KeepImagesRequest>) -> RpcResult<KeepImagesResponse> {
        let images = self.local.images.as_ref().ok_or(ApiError::Witness)?;
        let pool = PoolName::new(request.into_inner().pool).map_err(ApiError::from)?;
        self.local.backend.catch_up().await?;
        images.copy_out_of(pool).await.map_err(Status::failed_precondition)?;
        Ok(Response::new(KeepImagesResponse {}))
    }

    type OpenReplicaStream = BoxStream<'static, Result<OpenReplicaResponse, Status>>;

    async fn open_replica(&self, request: Request<OpenReplicaRequest>) -> RpcResult<Self::OpenReplicaStream> {
        let keepers = self.local.keepers.as_ref().ok_or(ApiError::Witness)?;
        let answers = keepers
            .export_replica(request.remote_addr(), request.into_inner(), None)
            .await?;
        Ok(Response::new(ReceiverStream::new(answers).boxed()))
    }

    async fn describe_machine(&self, request: Request<DescribeMachineRequest>) -> RpcResult<DescribeMachineResponse> {
        let vm = parse_vm_id(&request.get_ref().vm)?;
        let settled = require_disks(&self.local)?.before_migration(vm).await;
        settled.map_err(disks_error)?;
        to_rpc_result(migration::describe_machine(&self.local.consoles, request.get_ref()).await)
    }

    type SealReplicaLayersStream = Messages<SealReplicaResponse>;

    async fn seal_replica_layers(
        &self,
        request: Request<Streaming<SealReplicaRequest>>,
    ) -> RpcResult<Self::SealReplicaLayersStream> {
        let responses = require_disks(&self.local)?.seal_replica(request.into_inner());
        Ok(Response::new(ReceiverStream::new(responses).boxed()))
    }

    type SyncReplicaStream = Messages<OpenReplicaResponse>;

    async fn sync_replica(
        &self,
        request: Request<Streaming<SyncReplicaRequest>>,
    ) -> RpcResult<Self::SyncReplicaStream> {
        let keepers = self.local.keepers.as_ref().ok_or(ApiError::Witness)?;
        let responses = keepers
            .sync_replica(request.remote_addr(), request.into_inner())
            .await?;
        Ok(Response::new(ReceiverStream::new(responses).boxed()))
    }

    async fn open_repository(&self, request: Request<OpenRepositoryRequest>) -> RpcResult<OpenRepositoryResponse> {
        let OpenRepositoryRequest { url, key, credentials } = request.into_inner();
        let opened = BackupWorker::run_request(
            &Repository { url, key, credentials },
            &Default::default(),
            WorkerRequest::Open,
        )
        .await;
        opened.map_err(ApiError::from)?;
        Ok(Response::new(OpenRepositoryResponse {}))
    }

    async fn list_layers(&self, request: Request<LayersRequest>) -> RpcResult<ListLayersResponse> {
        let found = require_disks(&self.local)?
            .local_snapshot_names(parse_vm_id(&request.get_ref().vm)?)
            .await;
        let snapshots = found.map_err(disks_error)?;
        Ok(Response::new(ListLayersResponse { snapshots }))
    }

    type ImportVmStream = Messages<ImportVmResponse>;

    async fn import_vm(&self, request: Request<Streaming<ImportVmRequest>>) -> RpcResult<Self::ImportVmStream> {
        let backend = self.local.backend.for_peer_request(&request);
        to_rpc_result(transfer::import_vm(require_disks(&self.local)?, &backend, request.into_inner()).await)
    }

    type ExportVmStream = Messages<ExportVmResponse>;

    async fn export_vm(&self, request: Request<ExportVmRequest>) -> RpcResult<Self::ExportVmStream> {
        let backend = self.local.backend.for_peer_request(&request);
        to_rpc_result(transfer::export_vm(require_disks(&self.local)?, &backend, request.get_ref()).await)
    }

    type ReceiveMemoryStream = BoxStream<'static, Result<Memory, Status>>;

    async fn receive_memory(&self, request: Request<Streaming<Memory>>) -> RpcResult<Self::ReceiveMemoryStream> {
        to_rpc_result(migration::receive_memory(&self.local.consoles, request.into_inner()).await)
    }

    async fn store_firmware_state(
        &self,
        request: Request<StoreFirmwareStateRequest>,
    ) -> RpcResult<StoreFirmwareStateResponse> {
        let keepers = self.local.keepers.as_ref().ok_or(ApiError::Witness)?;
        keepers.store_firmware_state(request.into_inner()).await?;
        Ok(Response::new(StoreFirmwareStateResponse {}))
    }

    async fn read_firmware_state(&self, request: Request<ReadFirmwareStateRequest>) -> RpcResult<FirmwareArchive> {
        let vm = parse_vm_id(&request.get_ref().vm)?;
        let state = require_disks(&self.local)?.replica_firmware_state(vm).await;
        let files = state.map_err(disks_error)?;
        Ok(Response::new(FirmwareArchive { files }))
    }

    async fn read_clusters(&self, request: Request<ReadClustersRequest>) -> RpcResult<ReadClustersResponse> {
        to_rpc_result(
            require_disks(&self.local)?
                .read_clusters(request.into_inner())
                .await
                .map_err(disks_error),
        )
    }

    async fn scrub_images(&self, request: Request<ScrubImagesRequest>) -> RpcResult<ScrubImagesResponse> {
        to_rpc_result(
            require_disks(&self.local)?
                .scrub_own_images(request.into_inner())
                .await
                .map_err(disks_error),
        )
    }

    async fn compare_checksums(
        &self,
        request: Request<CompareChecksumsRequest>,
    ) -> RpcResult<CompareChecksumsResponse> {
        let compared = require_disks(&self.local)?
            .compare_checksums(request.into_inner())
            .await;
        to_rpc_result(compared.map_err(disks_error))
    }

    async fn measure_link(&self, _: Request<MeasureLinkRequest>) -> RpcResult<MeasureLinkResponse> {
        Ok(Response::new(MeasureLinkResponse {}))
    }

    async fn report_stall(&self, request: Request<ReportStallRequest>) -> RpcResult<ReportStallResponse> {
        let (keepers, request) = (self.local.keepers.as_ref().ok_or(ApiError::Witness)?, request.get_ref());
        let host = request
            .host
            .parse()
            .map_err(|_| Status::invalid_argument("invalid host ID"))?;
        keepers.on_replica_stalled(parse_vm_id(&request.vm)?, host, request.export);
        Ok(Response::new(ReportStallResponse {}))
    }

    async fn find_copy(&self, request: Request<FindCopyRequest>) -> RpcResult<FindCopyResponse> {
        let keepers = self.local.keepers.as_ref().ok_or(ApiError::Witness)?;
        let copy = keepers
            .find_replica(&request.get_ref().vm)
            .await?
            .map(ReplicaEpoch::get);
        Ok(Response::new(FindCopyResponse { copy }))
    }

    async fn authority(&self, request: Request<AuthorityRequest>) -> RpcResult<AuthorityResponse> {
        to_rpc_result(authority::handle_key_rotation(&self.local, request.get_ref()).await)
    }

    async fn send_package(&self, request: Request<Streaming<SendPackageRequest>>) -> RpcResult<HostPackage> {
        upgrade::receive_package(&self.local, request.into_inner()).await
    }

    async fn find_package(&self, _: Request<plasmavmc_proto::api::FindPackageRequest>) -> RpcResult<HostPackage> {
        upgrade::to_response(self.local.packages.find_newest().await)
    }

    async fn download_package(&self, request: Request<PackageRequest>) -> RpcResult<HostPackage> {
        upgrade::to_response(self.local.packages.download(request.get_ref()).await)
    }

    async fn install_package(&self, request: Request<PackageRequest>) -> RpcResult<HostPackage> {
        upgrade::to_response(self.local.packages.install(request.get_ref()).await)
    }

    async fn get_package(&self, request: Request<PackageRequest>) -> RpcResult<HostPackage> {
        upgrade::to_response(self.local.packages.get_status(request.get_ref()).await)
    }

    async fn pull_image(&self, request: Request<PullImageRequest>) -> RpcResult<Operation> {
        let backend = self.local.backend.for_peer_request(&request);
        to_rpc_result(images::pull(&self.local, &backend, request.into_inner()).await)
    }

    async fn create_image(&self, request: Request<CreateImageRequest>) -> RpcResult<Operation> {
        let backend = self.local.backend.for_peer_request(&request);
        to_rpc_result(images::create(&self.local, &backend, &request.into_inner()).await)
    }

    async fn list_volumes(&self, request: Request<ListVolumesRequest>) -> RpcResult<ListVolumesResponse> {
        to_rpc_result(volumes::list(&self.local, request.get_ref()).await)
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> RpcResult<DeleteVolumeResponse> {
        volumes::delete(&self.local, request.get_ref()).await?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn check_guest(&self, request: Request<CheckGuestRequest>) -> RpcResult<GuestHealth> {
        to_rpc_result(guests::check_health(&self.local, request.into_inner()).await)
    }

    async fn repair_guest(&self, request: Request<RepairGuestRequest>) -> RpcResult<RepairGuestResponse> {
        to_rpc_result(guests::repair(&self.local, request.into_inner()).await)
    }

    async fn describe_guest(&self, request: Request<DescribeGuestRequest>) -> RpcResult<GuestInfo> {
        to_rpc_result(guests::describe(&self.local, request.into_inner()).await)
    }

    type ExecInGuestStream = Messages<ExecInGuestResponse>;

    async fn exec_in_guest(&self, request: Request<ExecInGuestRequest>) -> RpcResult<Self::ExecInGuestStream> {
        let backend = self.local.backend.clone().with_client(request.remote_addr());
        let permit = backend.exec_output_permit()?;
        to_rpc_result(guests::exec(&self.local, permit, request.into_inner()).await)
    }

    type ReadGuestFileStream = Messages<ReadGuestFileResponse>;

    async fn read_guest_file(&self, request: Request<ReadGuestFileRequest>) -> RpcResult<Self::ReadGuestFileStream> {
        let permit = self.client_permit(&request)?;
        to_rpc_result(guests::read(&self.local, permit, request.into_inner()).await)
    }

    async fn write_guest_file(
        &self,
        request: Request<Streaming<WriteGuestFileRequest>>,
    ) -> RpcResult<WriteGuestFileResponse> {
        let permit = self.client_permit(&request)?;
        let mut input = request.into_inner();
        let first = read_first_message(&mut input, |first| &first.id).await?;
        to_rpc_result(guests::write(&self.local, permit, first, input.boxed()).await)
    }

    async fn get_vm_telemetry(&self, request: Request<GetVmTelemetryRequest>) -> RpcResult<agent::Telemetry> {
        let vm = self.local.find_vm(&request.get_ref().id)?;
        Ok(Response::new(telemetry::get_vm_telemetry(
            &self.local,
            vm,
            request.get_ref(),
        )?))
    }

    async fn get_history(
        &self,
        request: Request<GetHistoryRequest>,
    ) -> RpcResult<plasmavmc_proto::api::agent::Telemetry> {
        Ok(Response::new(self.local.recorder.read(request.into_inner()).await?))
    }

    async fn get_report(&self, _: Request<GetHostReportRequest>) -> RpcResult<HostReport> {
        Ok(Response::new(Box::pin(super::report::collect()).await))
    }

    async fn get_host_details(&self, _: Request<GetHostDetailsRequest>) -> RpcResult<HostDetails> {
        Ok(Response::new(Box::pin(self.local.inspector.details()).await))
    }

    async fn check_host(&self, _: Request<CheckHostRequest>) -> RpcResult<HostChecks> {
        let checks = Box::pin(self.local.inspector.check()).await;
        let failure = |error| Status::failed_precondition(format!("its checks have failed: {error}"));
        checks.map(Response::new).map_err(failure)
    }

    async fn get_running_spec(&self, request: Request<GetRunningSpecRequest>) -> RpcResult<RunningSpec> {
        let machine = self.local.consoles.machine(parse_vm_id(&request.get_ref().vm)?).ok();
        let json = machine.map(|it| serde_json::to_string(&*it.state().borrow().spec));
        let json = json.transpose().map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(RunningSpec { json }))
    }

    async fn probe_host(&self, _: Request<ProbeHostRequest>) -> RpcResult<Findings> {
        to_rpc_result(Box::pin(drill::probe(&self.local)).await)
    }

    async fn kill_drill_vm(&self, request: Request<KillDrillVmRequest>) -> RpcResult<KillDrillVmResponse> {
        drill::kill(&self.local, parse_vm_id(&request.get_ref().vm)?)?;
        Ok(Response::new(KillDrillVmResponse {}))
    }

    type WriteLedgersStream = Messages<LedgerWrite>;

    async fn write_ledgers(&self, _: Request<WriteLedgersRequest>) -> RpcResult<Self::WriteLedgersStream> {
        let writes = drill::write_ledgers(&require_disks(&self.local)?.context.pools);
        Ok(Response::new(ReceiverStream::new(writes).boxed()))
    }

    async fn check_ledgers(&self, request: Request<CheckLedgersRequest>) -> RpcResult<Findings> {
        let disks = require_disks(&self.local)?;
        let name = self.local.backend.read_view(|view| view.host_name(disks.host));
        Ok(Response::new(
            drill::check_ledgers(&disks.context.pools, &name, request.get_ref()).await,
        ))
    }

    async fn list_usage(&self, _: Request<ListUsageRequest>) -> RpcResult<VmUsages> {
        Ok(Response::new(telemetry::list_usage(&self.local)))
    }

    async fn listening(&self, _: Request<ListeningRequest>) -> RpcResult<ListeningResponse> {
        let member = self.local.node.member().map_err(ApiError::from)?;
        let refusal = self.local.session_refusal.as_ref().and_then(|why| why.borrow().clone());
        let ages = self.local.backend.cache.heartbeat_ages(tokio::time::Instant::now());
        Ok(Response::new(ListeningResponse {
            cluster_id: member.cluster_id().to_owned(),
            since_revision: ages.voters.since_revision,
            now_ms: plasmavmc_store::clock::wall_ms(),
            session_refusal: member.disk_hang().or(refusal),
            revision: self.local.backend.read_view(|view| view.revision),
        }))
    }
}

fn require_disks(local: &LocalNode) -> Result<&DiskManager, ApiError> {
    local.disks.as_ref().ok_or(ApiError::Witness)
}

/// The id that a server sends.
fn parse_vm_id(text: &str) -> Result<VmId, ApiError> {
    Ok(text.parse()?)
}

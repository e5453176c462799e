//! `plasmavmc.TransferService`: disks that a client sends for a new VM, or reads. Any server passes the stream on to the
//! host that has the disks, or gets them.

use std::future::ready;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::admission::Admitter;
use plasmavmc_core::backups::restored;
use plasmavmc_core::code::Code;
use plasmavmc_core::snapshots::AtHome;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::transfer_service_server::TransferService;
use plasmavmc_proto::api::{ExportVmRequest, ExportVmResponse, ImportVmRequest, ImportVmResponse};
use plasmavmc_store::peers;
use plasmavmc_types::{HostId, Role, VmId, VmRecord};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use crate::backups::refused;
use crate::backups::restore::new_record;
use crate::vms::create::parse_new;
use crate::{Api, ApiError, Backend, find_host};

/// A client may wait for another system to shut a VM down.
pub const SILENT: Duration = Duration::from_secs(1800);
const HOST_WITHIN: Duration = Duration::from_secs(20);

pub type Output<T> = BoxStream<'static, Result<T, Status>>;

pub fn broke_off() -> ApiError {
    refused(
        Code::Aborted,
        "CLIENT_GONE",
        "the client disconnected or timed out".to_owned(),
    )
}

pub async fn next(input: &mut Streaming<ImportVmRequest>) -> Result<ImportVmRequest, ApiError> {
    let message = timeout(SILENT, input.message()).await;
    message.ok().and_then(Result::ok).flatten().ok_or_else(broke_off)
}

/// The VM that the first message of an import asks for.
pub fn imported(view: &ClusterView, voters: usize, vm: VmId, first: &ImportVmRequest) -> Result<VmRecord, ApiError> {
    let admitter = Admitter {
        scope: &Scope::All,
        role: Role::Admin,
        voters,
    };
    let (spec, number, _) = admitter.create(view, view, vm, parse_new(view, &first.vm.clone().unwrap_or_default())?)?;
    let unfit = spec
        .disks
        .iter()
        .position(|disk| !disk.backing.is_empty() || disk.kept_from.is_some());
    if let Some(index) = unfit {
        let (field, problem) = (
            format!("disks[{index}]"),
            "cannot use an image or a kept disk, because its data is uploaded by the client".to_owned(),
        );
        return Err(ApiError::Field { field, problem });
    }
    new_record(view, vm, spec, number)
}

pub fn id_in(first: &ImportVmRequest) -> Result<VmId, ApiError> {
    first.uuid.parse().map_err(|_| ApiError::Field {
        field: "uuid".to_owned(),
        problem: format!("must be a UUID, not {:?}", first.uuid),
    })
}

impl Api {
    async fn stream_of<T: Send + 'static, F>(
        &self,
        host: HostId,
        call: impl FnOnce(peers::Server) -> F,
    ) -> Result<Response<Output<T>>, Status>
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>> + Send,
    {
        Ok(Response::new(
            self.place()?.ask(host, None, HOST_WITHIN, call).await?.boxed(),
        ))
    }
}

fn host_of_import(backend: &Backend, first: &ImportVmRequest) -> Result<HostId, ApiError> {
    let voters = *backend.voters.borrow();
    backend.look(|view, heard| {
        let record = imported(view, voters, id_in(first)?, first)?;
        let only = (!first.host.is_empty())
            .then(|| find_host(view, &first.host))
            .transpose()?;
        Ok(restored::host_for(view, heard, &record, only)?)
    })
}

#[tonic::async_trait]
impl TransferService for Api {
    type ImportVmStream = Output<ImportVmResponse>;
    type ExportVmStream = Output<ExportVmResponse>;

    async fn import_vm(
        &self,
        request: Request<Streaming<ImportVmRequest>>,
    ) -> Result<Response<Self::ImportVmStream>, Status> {
        let (backend, mut input) = (self.backend(&request)?, request.into_inner());
        let mut first = next(&mut input).await?;
        if first.uuid.is_empty() {
            first.uuid = Uuid::new_v4().to_string();
        }
        backend.catch_up().await?;
        let host = host_of_import(&backend, &first)?;
        let messages = stream::iter([first]).chain(input.scan((), |(), message| ready(message.ok())));
        self.stream_of(host, |mut server| async move {
            server.import_vm(backend.forwarded(messages)).await
        })
        .await
    }

    async fn export_vm(&self, request: Request<ExportVmRequest>) -> Result<Response<Self::ExportVmStream>, Status> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        let (vm, host) = backend.cache.read(|view| {
            let vm = backend.find_vm(view, &request.get_ref().id)?;
            // Each export seals a layer, and none is merged until the last export has ended.
            backend.scope.refuse_uncounted(view, "export the disks of a VM")?;
            Ok::<_, ApiError>((vm, AtHome::of(view, vm)?.host))
        })?;
        let request = ExportVmRequest { id: vm.to_string() };
        self.stream_of(host, |mut server| async move {
            server.export_vm(backend.forwarded(request)).await
        })
        .await
    }
}

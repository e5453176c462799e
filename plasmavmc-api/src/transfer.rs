//! `plasmavmc.TransferService`: uploads the disks of a new VM, or downloads disks. Any server forwards the stream to
//! the host of the disks.

use std::future::ready;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::admission::AdmissionControl;
use plasmavmc_core::backups::restored;
use plasmavmc_core::snapshots::VmDisks;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_proto::api::transfer_service_server::TransferService;
use plasmavmc_proto::api::{ExportVmRequest, ExportVmResponse, ImportVmRequest, ImportVmResponse};
use plasmavmc_store::peers;
use plasmavmc_types::{DesiredPower, HostId, Reason, Role, VmId, VmRecord};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use crate::backups::restore::new_vm_record;
use crate::error::RpcResult;
use crate::relay::Relay;
use crate::vms::create::parse_new_vm;
use crate::{Api, ApiError, Backend, find_optional_host};

/// A client may wait for another system to shut a VM down.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(1800);
const HOST_TIMEOUT: Duration = Duration::from_secs(20);
/// An export keeps the large window of HTTP/2, and its parts are large. It holds as much as queues of such messages.
const EXPORT_MESSAGE_BYTES: usize = 768 << 10;

pub type TransferStream<T> = BoxStream<'static, Result<T, Status>>;

pub fn client_disconnected() -> ApiError {
    let message = "the client disconnected or timed out".to_owned();
    rejection(Reason::ClientGone, message).into()
}

pub async fn next_message(input: &mut Streaming<ImportVmRequest>) -> Result<ImportVmRequest, ApiError> {
    match timeout(IDLE_TIMEOUT, input.message()).await {
        Ok(Ok(Some(message))) => Ok(message),
        _ => Err(client_disconnected()),
    }
}

/// Validates the first message of an import and returns the record of the new VM.
pub fn admit_import(
    view: &ClusterView,
    voters: usize,
    vm: VmId,
    first: &ImportVmRequest,
) -> Result<VmRecord, ApiError> {
    let admitter = AdmissionControl {
        scope: &Scope::All,
        role: Role::Admin,
        voters,
    };
    let new = parse_new_vm(view, &first.vm.clone().unwrap_or_default())?;
    let (spec, number, _) = admitter.admit_create(view, view, vm, new)?;
    let unfit = spec
        .disks
        .iter()
        .position(|disk| !disk.backing.is_empty() || disk.kept_from.is_some());
    if let Some(index) = unfit {
        let problem = "cannot use an image or a kept disk, because its data is uploaded by the client";
        return Err(ApiError::invalid_field(format!("disks[{index}]"), problem));
    }
    new_vm_record(view, vm, spec, number)
}

pub fn parse_vm_id(first: &ImportVmRequest) -> Result<VmId, ApiError> {
    first
        .uuid
        .parse()
        .map_err(|_| ApiError::invalid_field("uuid", format!("must be a UUID, not {:?}", first.uuid)))
}

/// A VM keeps its UUID, unless kept disks are named after it: they would be deleted with the new VM. Nor does a
/// file inherit the backups of a deleted VM by naming its UUID.
fn choose_vm_id(view: &ClusterView, first: &ImportVmRequest) -> Result<VmId, ApiError> {
    let wanted = (!first.uuid.is_empty()).then(|| parse_vm_id(first)).transpose()?;
    let has_backups = |vm: &VmId| {
        view.deleted_vms
            .get(vm)
            .is_some_and(|deleted| deleted.value.has_backups)
    };
    let is_usable = |vm: &VmId| !view.kept_disks.contains_key(vm) && !has_backups(vm);
    Ok(wanted
        .filter(is_usable)
        .unwrap_or_else(|| VmId::from_uuid(Uuid::new_v4())))
}

impl Api {
    async fn forward_stream<T: Send + 'static, F>(
        &self,
        host: HostId,
        call: impl FnOnce(peers::NodeRpcClient) -> F,
    ) -> RpcResult<TransferStream<T>>
    where
        F: Future<Output = RpcResult<Streaming<T>>> + Send,
    {
        let member = self.member()?;
        let name = member.backend.read_view(|view| view.host_name(host));
        with_reasons(name, member.call_host(host, None, HOST_TIMEOUT, call).await)
    }
}

/// The connection to a host can fail before its stream begins, or in the middle of it.
fn with_reasons<T: Send + 'static>(
    host: String,
    opened: Result<impl Stream<Item = Result<T, Status>> + Send + 'static, Status>,
) -> RpcResult<TransferStream<T>> {
    let responses = opened.map_err(|status| with_reason(&host, status))?;
    let responses = responses.map(move |response| response.map_err(|status| with_reason(&host, status)));
    Ok(Response::new(responses.boxed()))
}

/// Only the errors that a server sends have details. All others come from the connection to it.
fn with_reason(host: &str, status: Status) -> Status {
    if !status.details().is_empty() {
        return status;
    }
    Status::from(ApiError::HostUnreachable {
        host: host.to_owned(),
        why: "the connection for the transfer failed. Try again when the host is online".to_owned(),
    })
}

fn select_import_host(backend: &Backend, first: &ImportVmRequest) -> Result<HostId, ApiError> {
    let voters = *backend.voters.borrow();
    backend.read_with_heartbeats(|view, heartbeat_ages| {
        let record = admit_import(view, voters, parse_vm_id(first)?, first)?;
        let only = find_optional_host(view, &first.host)?;
        Ok(restored::choose_host(view, heartbeat_ages, &record, only)?)
    })
}

/// Checks the VM of each message as if those before it had been imported.
fn answer_dry_run(
    backend: &Backend,
    first: &ImportVmRequest,
    input: Streaming<ImportVmRequest>,
) -> RpcResult<TransferStream<ImportVmResponse>> {
    let voters = *backend.voters.borrow();
    let (mut draft, ages) = backend.read_with_heartbeats(|view, ages| (view.clone(), ages.clone()));
    let answer = import_into_draft(&mut draft, &ages, voters, first)?;
    let others = input.take_until(sleep(IDLE_TIMEOUT)).map(move |message| {
        message.and_then(|message| import_into_draft(&mut draft, &ages, voters, &message).map_err(Status::from))
    });
    Ok(Response::new(stream::iter([Ok(answer)]).chain(others).boxed()))
}

fn import_into_draft(
    draft: &mut ClusterView,
    heartbeat_ages: &HeartbeatAges,
    voters: usize,
    message: &ImportVmRequest,
) -> Result<ImportVmResponse, ApiError> {
    let vm = choose_vm_id(draft, message)?;
    let mut record = admit_import(draft, voters, vm, message)?;
    if message.vm.as_ref().is_some_and(|vm| !vm.powered_off) {
        record = record.with_desired_power(DesiredPower::On)?;
    }
    let only = find_optional_host(draft, &message.host)?;
    let host = restored::place_in_draft(draft, heartbeat_ages, record, only)?;
    Ok(ImportVmResponse {
        operation: None,
        host: draft.host_name(host),
    })
}

#[tonic::async_trait]
impl TransferService for Api {
    type ImportVmStream = TransferStream<ImportVmResponse>;
    type ExportVmStream = TransferStream<ExportVmResponse>;

    async fn import_vm(&self, request: Request<Streaming<ImportVmRequest>>) -> RpcResult<Self::ImportVmStream> {
        let (backend, mut input) = (self.backend(&request)?, request.into_inner());
        let mut first = next_message(&mut input).await?;
        backend.catch_up().await?;
        first.uuid = backend.read_view(|view| choose_vm_id(view, &first))?.to_string();
        if first.dry_run {
            return answer_dry_run(&backend, &first, input);
        }
        let host = select_import_host(&backend, &first)?;
        let messages = stream::iter([first]).chain(input.scan((), |(), message| ready(message.ok())));
        self.forward_stream(host, |mut server| async move {
            server.import_vm(backend.forwarded_request(messages)).await
        })
        .await
    }

    async fn export_vm(&self, request: Request<ExportVmRequest>) -> RpcResult<Self::ExportVmStream> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        let (vm, host) = backend.read_view(|view| {
            let vm = backend.find_vm(view, &request.get_ref().id)?;
            // Each export seals a layer, and none is merged until the last export has ended.
            backend.scope.require_no_disk_quota(view, "export the disks of a VM")?;
            Ok::<_, ApiError>((vm, VmDisks::for_vm(view, vm)?.host))
        })?;
        let request = ExportVmRequest { id: vm.to_string() };
        let relay = Relay::new(&backend.account, host != backend.host)?;
        relay.fit(EXPORT_MESSAGE_BYTES)?;
        let output = self
            .forward_stream(host, |mut server| async move {
                server.export_vm(backend.forwarded_request(request)).await
            })
            .await?;
        Ok(Response::new(relay.attach_to(output.into_inner()).boxed()))
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_core::stored::{DeletedVm, Entry};
    use plasmavmc_types::OperationError;

    use super::*;

    #[test]
    fn a_transfer_that_loses_its_host_names_it_and_other_errors_pass() {
        let forwarded = |status| OperationError::from(ApiError::from(with_reason("h2", status)));
        let lost = forwarded(Status::unknown("h2 protocol error: error reading a body"));
        assert_eq!(lost.reason, "HOST_UNREACHABLE");
        assert!(lost.message.starts_with("host h2 "), "{}", lost.message);
        assert_eq!(forwarded(Status::from(client_disconnected())).reason, "CLIENT_GONE");
    }

    #[test]
    fn a_transfer_that_cannot_reach_its_host_names_it() {
        let opened: Result<TransferStream<()>, Status> = Err(Status::unknown("transport error"));
        let status = with_reasons("h2".to_owned(), opened).map(drop).unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unavailable);
        assert!(status.message().starts_with("host h2 "), "{status}");
    }

    #[test]
    fn an_import_gets_the_uuid_of_a_deleted_vm_only_if_that_had_no_backups() {
        let vm = VmId::from_uuid(Uuid::from_u128(7));
        let request = ImportVmRequest {
            uuid: vm.to_string(),
            ..ImportVmRequest::default()
        };
        for has_backups in [false, true] {
            let mut view = ClusterView::default();
            let deleted = DeletedVm {
                at_ms: 1,
                recovery: 0,
                has_backups,
            };
            view.put(Entry::DeletedVm(vm, deleted), 1);
            assert_eq!(choose_vm_id(&view, &request).unwrap() != vm, has_backups);
        }
    }
}

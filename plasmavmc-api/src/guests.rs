//! `plasmavmc.GuestService`: what happens inside of guests, through their agents. The server of the VM's host answers,
//! and the others forward the call.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use plasmavmc_core::operations::plans;
use plasmavmc_core::operations::plans::PatchOptions;
use plasmavmc_proto::api::guest_service_server::GuestService;
use plasmavmc_proto::api::{
    CheckGuestRequest, DescribeGuestRequest, ExecInGuestRequest, ExecInGuestResponse, GuestHealth, GuestInfo,
    Operation, PatchGuestsRequest, ReadGuestFileRequest, ReadGuestFileResponse, RepairGuestRequest,
    RepairGuestResponse, WriteGuestFileRequest, WriteGuestFileResponse, patch_guests_request,
};
use plasmavmc_store::peers::NodeRpcClient;
use plasmavmc_types::{RebootPolicy, Validator};
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::console::{VmLocation, forward_output, locate_vm, no_connection_error, read_first_message};
use crate::error::{RpcResult, to_rpc_result};
use crate::relay::{Relay, forward_input};
use crate::workflow_call::{WorkflowCall, select_vms};
use crate::{Api, Member};

pub type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// How long the server of the VM's host may take to begin its answer.
const PEER_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for a repair, which may install plasmavmc-agent and roll it back.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(280);
/// The timeout for sending a whole file to the host. Both ends abort much sooner if the transfer stalls.
const FILE_TRANSFER_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// Calls the server of the VM's host, and returns its answer as it is, with its reason.
pub(super) async fn forward_to_vm_host<T, F>(
    member: &Member,
    location: &VmLocation,
    timeout: Duration,
    call: impl FnOnce(NodeRpcClient) -> F,
) -> Result<T, Status>
where
    F: Future<Output = RpcResult<T>> + Send,
{
    member
        .call_host(location.host, location.client, timeout, call)
        .await
        .map_err(|status| {
            // Only a server's responses have details. An older version does not implement the call.
            match status.details().is_empty() && status.code() != Code::Unimplemented {
                true => Status::from(location.unreachable_error(&status)),
                false => {
                    let details = Bytes::copy_from_slice(status.details());
                    Status::with_details(status.code(), status.message(), details)
                }
            }
        })
}

/// Answers a call on the host of the VM that the request names.
macro_rules! on_its_host {
    ($self:ident, $request:ident, $call:ident, $within:ident) => {{
        let (member, backend) = ($self.member()?, $self.backend(&$request)?);
        let mut request = $request.into_inner();
        let location = locate_vm(&member, &backend, &request.id, no_connection_error).await?;
        request.id = location.vm.to_string();
        let call = |mut server: NodeRpcClient| async move { server.$call(request).await };
        to_rpc_result(forward_to_vm_host(&member, &location, $within, call).await)
    }};
}

/// The same for an answer that is a stream.
macro_rules! streamed_from_its_host {
    ($self:ident, $request:ident, $call:ident) => {{
        let (member, backend) = ($self.member()?, $self.client_backend(&$request)?);
        let mut request = $request.into_inner();
        let location = locate_vm(&member, &backend, &request.id, no_connection_error).await?;
        request.id = location.vm.to_string();
        let call = |mut server: NodeRpcClient| async move { server.$call(request).await };
        let relay = Relay::new(&backend.account, location.host != backend.host)?;
        let output = forward_output(
            &member,
            forward_to_vm_host(&member, &location, PEER_TIMEOUT, call).await?,
        );
        let output = relay.attach_to(output).boxed();
        Ok(Response::new(backend.stream_while_visible(location.vm, output)))
    }};
}

#[tonic::async_trait]
impl GuestService for Api {
    async fn patch_guests(&self, request: Request<PatchGuestsRequest>) -> RpcResult<Operation> {
        use patch_guests_request::Reboot;
        let call = WorkflowCall::new(self, "PatchGuests", request, |it| (&mut it.request_id, &mut it.wait))?;
        let request = &call.request;
        call.submit_workflow(|items, view, _| {
            let mut checks = Validator::new("request");
            checks.require_range("parallel", request.parallel, 0..=MAX_PARALLEL);
            let options = checks.into_result(PatchOptions {
                is_dry_run: request.dry_run,
                parallel: request.parallel as usize,
                snapshot: request.snapshot,
                reboot: match request.reboot() {
                    Reboot::IfNeeded => RebootPolicy::IfNeeded,
                    Reboot::Never => RebootPolicy::Never,
                    Reboot::Always => RebootPolicy::Always,
                },
                client_vm: call.backend.find_vm(view, &request.client_vm).ok(),
            })?;
            Ok(plans::patch_workflow(
                items,
                select_vms(&call.backend, view, &request.vms, &request.labels)?,
                options,
            ))
        })
        .await
    }

    async fn check_guest(&self, request: Request<CheckGuestRequest>) -> RpcResult<GuestHealth> {
        on_its_host!(self, request, check_guest, PEER_TIMEOUT)
    }

    async fn repair_guest(&self, request: Request<RepairGuestRequest>) -> RpcResult<RepairGuestResponse> {
        on_its_host!(self, request, repair_guest, REPAIR_TIMEOUT)
    }

    async fn describe_guest(&self, request: Request<DescribeGuestRequest>) -> RpcResult<GuestInfo> {
        on_its_host!(self, request, describe_guest, PEER_TIMEOUT)
    }

    type ExecInGuestStream = ResponseStream<ExecInGuestResponse>;

    async fn exec_in_guest(&self, request: Request<ExecInGuestRequest>) -> RpcResult<Self::ExecInGuestStream> {
        streamed_from_its_host!(self, request, exec_in_guest)
    }

    type ReadGuestFileStream = ResponseStream<ReadGuestFileResponse>;

    async fn read_guest_file(&self, request: Request<ReadGuestFileRequest>) -> RpcResult<Self::ReadGuestFileStream> {
        streamed_from_its_host!(self, request, read_guest_file)
    }

    async fn write_guest_file(
        &self,
        request: Request<Streaming<WriteGuestFileRequest>>,
    ) -> RpcResult<WriteGuestFileResponse> {
        let (member, backend) = (self.member()?, self.client_backend(&request)?);
        let mut input = request.into_inner();
        let mut first = read_first_message(&mut input, |first| &first.id).await?;
        let location = locate_vm(&member, &backend, &first.id, no_connection_error).await?;
        first.id = location.vm.to_string();
        let relay = Relay::new(&backend.account, location.host != backend.host)?;
        relay.fit(first.encoded_len())?;
        let input = backend.stream_while_visible(location.vm, relay.charge_input(input.boxed()));
        let (input, failure) = split_stream_error(input);
        let (input, _) = forward_input(first, input);
        let call = |mut server: NodeRpcClient| async move { server.write_guest_file(input).await };
        tokio::select! {
            written = forward_to_vm_host(&member, &location, FILE_TRANSFER_TIMEOUT, call) => Ok(Response::new(written?)),
            Ok(status) = failure => Err(status),
        }
    }
}

const MAX_PARALLEL: u32 = 32;

/// Reports the first error of a stream separately. The stream then stalls, because its end would complete a file.
fn split_stream_error<T: Send + 'static>(input: ResponseStream<T>) -> (ResponseStream<T>, oneshot::Receiver<Status>) {
    let (report, failure) = oneshot::channel();
    let messages = stream::unfold((input, report), |(mut input, report)| async move {
        match input.next().await? {
            Ok(message) => Some((Ok(message), (input, report))),
            Err(status) => {
                // The call may have ended already.
                let _ = report.send(status);
                std::future::pending().await
            }
        }
    });
    (messages.boxed(), failure)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn an_upload_that_breaks_off_does_not_look_complete() {
        let (mut input, mut failure) = split_stream_error(stream::iter([Ok(1), Err(Status::aborted("gone"))]).boxed());
        assert!(matches!(input.next().now_or_never(), Some(Some(Ok(1)))));
        assert!(input.next().now_or_never().is_none());
        assert_eq!(failure.try_recv().unwrap().message(), "gone");
    }
}

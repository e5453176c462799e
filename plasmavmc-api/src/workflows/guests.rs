//! Calls from workflows to guests, forwarded through their hosts.

use std::time::Duration;

use futures::stream;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{connect_request, exec_end, guest_part};
use plasmavmc_store::peers::NodeRpcClient;
use plasmavmc_types::{OperationError, ReadinessProbe, Reason, VmId};
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use super::item::{ItemContext, PollResult};
use crate::ApiError;
use crate::console::{locate_vm_cached, no_connection_error};
use crate::guests::forward_to_vm_host;

const HOST_TIMEOUT: Duration = Duration::from_secs(60);
/// apt needs half a minute to plan an update on a slow machine.
const PROGRAM_TIMEOUT_S: u32 = 180;
const MAX_OUTPUT_BYTES: usize = 64 << 10;
const SSH_PORT: u16 = 22;

/// An unresponsive guest or host is retried; a rejection is final.
fn to_poll_result<T>(answer: Result<T, Status>) -> PollResult<T> {
    let status = match answer {
        Ok(answer) => return Ok(Ok(answer)),
        Err(status) => status,
    };
    let is_final = matches!(
        status.code(),
        Code::InvalidArgument | Code::NotFound | Code::PermissionDenied | Code::Unimplemented
    );
    let error = OperationError::from(ApiError::from(status));
    if is_final || error.is(Reason::AgentForbids) {
        Err(error.into())
    } else {
        Ok(Err(error.message))
    }
}

async fn call_vm_host<T, F: Future<Output = Result<Response<T>, Status>> + Send>(
    item: &ItemContext<'_>,
    vm: VmId,
    call: impl FnOnce(NodeRpcClient) -> F,
) -> Result<T, Status> {
    let owner = locate_vm_cached(&item.backend, &vm.to_string(), no_connection_error)?;
    forward_to_vm_host(item.member, &owner, HOST_TIMEOUT, call).await
}

pub async fn query_health(item: &ItemContext<'_>, vm: VmId) -> PollResult<api::GuestHealth> {
    let request = api::CheckGuestRequest { id: vm.to_string() };
    to_poll_result(call_vm_host(item, vm, |mut server| async move { server.check_guest(request).await }).await)
}

/// Returns the output of a program if it succeeds.
pub async fn exec(
    item: &ItemContext<'_>,
    vm: VmId,
    program: &str,
    arguments: &[&str],
    input: &str,
) -> PollResult<String> {
    let request = api::ExecInGuestRequest {
        id: vm.to_string(),
        program: program.to_owned(),
        arguments: arguments.iter().map(ToString::to_string).collect(),
        input: input.into(),
        timeout_s: PROGRAM_TIMEOUT_S,
    };
    let run = async {
        let call = |mut server: NodeRpcClient| async move { server.exec_in_guest(request).await };
        let mut messages = call_vm_host(item, vm, call).await?;
        let mut output = Vec::new();
        let mut end = None;
        while let Some(message) = messages.message().await? {
            output.extend([message.stdout, message.stderr].concat());
            output.truncate(MAX_OUTPUT_BYTES);
            end = message.end.and_then(|end| end.end);
        }
        let output = String::from_utf8_lossy(&output).trim().to_owned();
        match end {
            Some(exec_end::End::ExitCode(0)) => Ok(output),
            _ => Err(Status::aborted(format!("{program} reported: {output}"))),
        }
    };
    let ended = timeout(HOST_TIMEOUT + Duration::from_secs(PROGRAM_TIMEOUT_S.into()), run).await;
    to_poll_result(ended.unwrap_or_else(|_| Err(Status::unavailable("the VM's host did not respond"))))
}

async fn probe_port(item: &ItemContext<'_>, vm: VmId, port: u16) -> PollResult<()> {
    let first = api::ConnectRequest {
        id: vm.to_string(),
        target: Some(connect_request::Target::Port(port.into())),
        data: Vec::new(),
        source: 0,
    };
    let call = |mut server: NodeRpcClient| async move { server.connect(stream::iter([first])).await };
    to_poll_result(call_vm_host(item, vm, call).await.map(drop))
}

/// Waits until a guest passes a check.
pub async fn wait_until_ready(
    item: &ItemContext<'_>,
    vm: VmId,
    probe: &ReadinessProbe,
    timeout_s: u32,
) -> Result<String, ApiError> {
    let name = match probe {
        ReadinessProbe::Agent => "the guest agent".to_owned(),
        ReadinessProbe::Address => "the network".to_owned(),
        ReadinessProbe::CloudInit => "cloud-init".to_owned(),
        ReadinessProbe::Port(port) => format!("port {port}"),
        ReadinessProbe::Service(unit) => format!("the service {unit}"),
    };
    let check = || async {
        Ok(probe_once(item, vm, probe)
            .await?
            .map_err(|why| format!("{name} is not ready: {why}")))
    };
    item.poll_until(Duration::from_secs(timeout_s.into()), check).await?;
    Ok(format!("{name} is ready"))
}

async fn probe_once(item: &ItemContext<'_>, vm: VmId, probe: &ReadinessProbe) -> PollResult<()> {
    match probe {
        ReadinessProbe::Port(port) => return probe_port(item, vm, port.get()).await,
        ReadinessProbe::Service(unit) => {
            return Ok(exec(item, vm, "systemctl", &["is-active", "--", unit], "")
                .await?
                .map(drop));
        }
        // The guest may have no agent.
        ReadinessProbe::Address if matches!(probe_port(item, vm, SSH_PORT).await, Ok(Ok(()))) => return Ok(Ok(())),
        ReadinessProbe::Agent | ReadinessProbe::Address | ReadinessProbe::CloudInit => {}
    }
    // Until the agent answers, the status may still have the facts from before a reboot.
    let answers = |health: api::GuestHealth| {
        health
            .parts
            .iter()
            .any(|part| part.name == "agent" && part.state() == guest_part::State::Ok)
    };
    if !query_health(item, vm).await?.is_ok_and(answers) {
        return Ok(Err("no response from the guest".to_owned()));
    }
    let facts = item
        .backend
        .read_view(|view| Some(view.vms.get(&vm)?.current_status()?.value.guest.clone()))
        .unwrap_or_default();
    match (probe, facts.cloud_init_errors) {
        (ReadinessProbe::Address, _) if facts.addresses.is_empty() => Ok(Err("the guest has no IP address".to_owned())),
        (ReadinessProbe::CloudInit, None) => Ok(Err("not finished yet".to_owned())),
        (ReadinessProbe::CloudInit, Some(errors)) if !errors.is_empty() => Err(Reason::CloudInitFailed
            .error(format!("cloud-init failed: {}", errors.join("; ")))
            .into()),
        _ => Ok(Ok(())),
    }
}

//! What workflows ask of guests, through the servers of their hosts.

use std::time::Duration;

use futures::stream;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{connect_request, exec_end, guest_part};
use plasmavmc_store::peers::Server;
use plasmavmc_types::{OperationError, Probe, VmId};
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use super::item::{Item, Polled, failed};
use crate::ApiError;
use crate::console::{no_connection, owner};
use crate::guests::forward;

const HOST_TIMEOUT: Duration = Duration::from_secs(60);
/// apt needs half a minute to plan an update on a slow machine.
const PROGRAM_TIMEOUT_S: u32 = 180;
const MAX_OUTPUT_BYTES: usize = 64 << 10;
const SSH_PORT: u16 = 22;

/// A guest or a host that does not answer is worth another try. A refusal is not.
fn polled<T>(answer: Result<T, Status>) -> Polled<T> {
    let status = match answer {
        Ok(answer) => return Ok(Ok(answer)),
        Err(status) => status,
    };
    let is_final = matches!(
        status.code(),
        Code::InvalidArgument | Code::NotFound | Code::PermissionDenied | Code::Unimplemented
    );
    let error = OperationError::from(ApiError::from(status));
    if is_final || error.reason == "AGENT_FORBIDS" {
        Err(error.into())
    } else {
        Ok(Err(error.message))
    }
}

async fn ask<T, F: Future<Output = Result<Response<T>, Status>> + Send>(
    item: &Item<'_>,
    vm: VmId,
    call: impl FnOnce(Server) -> F,
) -> Result<T, Status> {
    let owner = owner(&item.backend, &vm.to_string(), no_connection)?;
    forward(item.member, &owner, HOST_TIMEOUT, call).await
}

pub async fn health(item: &Item<'_>, vm: VmId) -> Polled<api::GuestHealth> {
    let request = api::CheckGuestRequest { id: vm.to_string() };
    polled(ask(item, vm, |mut server| async move { server.check_guest(request).await }).await)
}

/// Returns the output of a program if it succeeds.
pub async fn exec(item: &Item<'_>, vm: VmId, program: &str, arguments: &[&str], input: &str) -> Polled<String> {
    let request = api::ExecInGuestRequest {
        id: vm.to_string(),
        program: program.to_owned(),
        arguments: arguments.iter().map(ToString::to_string).collect(),
        input: input.into(),
        timeout_s: PROGRAM_TIMEOUT_S,
    };
    let run = async {
        let mut messages = ask(
            item,
            vm,
            |mut server| async move { server.exec_in_guest(request).await },
        )
        .await?;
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
    polled(ended.unwrap_or_else(|_| Err(Status::unavailable("the VM's host did not respond"))))
}

async fn connect(item: &Item<'_>, vm: VmId, port: u16) -> Polled<()> {
    let first = api::ConnectRequest {
        id: vm.to_string(),
        target: Some(connect_request::Target::Port(port.into())),
        data: Vec::new(),
    };
    polled(
        ask(item, vm, |mut server| async move {
            server.connect(stream::iter([first])).await
        })
        .await
        .map(drop),
    )
}

/// Waits until a guest passes a check.
pub async fn probe(item: &Item<'_>, vm: VmId, probe: &Probe, timeout_s: u32) -> Result<String, ApiError> {
    let name = match probe {
        Probe::Agent => "the guest agent".to_owned(),
        Probe::Address => "the network".to_owned(),
        Probe::CloudInit => "cloud-init".to_owned(),
        Probe::Port(port) => format!("port {port}"),
        Probe::Service(unit) => format!("the service {unit}"),
    };
    let check = || async {
        Ok(probe_once(item, vm, probe)
            .await?
            .map_err(|why| format!("{name} is not ready: {why}")))
    };
    item.poll(Duration::from_secs(timeout_s.into()), check).await?;
    Ok(format!("{name} is ready"))
}

async fn probe_once(item: &Item<'_>, vm: VmId, probe: &Probe) -> Polled<()> {
    match probe {
        Probe::Port(port) => return connect(item, vm, port.get()).await,
        Probe::Service(unit) => {
            return Ok(exec(item, vm, "systemctl", &["is-active", "--", unit], "")
                .await?
                .map(drop));
        }
        // The guest may have no agent.
        Probe::Address if matches!(connect(item, vm, SSH_PORT).await, Ok(Ok(()))) => return Ok(Ok(())),
        Probe::Agent | Probe::Address | Probe::CloudInit => {}
    }
    // Until the agent answers, the status may still have the facts from before a reboot.
    let answers = |health: api::GuestHealth| {
        health
            .parts
            .iter()
            .any(|part| part.name == "agent" && part.state() == guest_part::State::Ok)
    };
    if !health(item, vm).await?.is_ok_and(answers) {
        return Ok(Err("no response from the guest".to_owned()));
    }
    let facts = item
        .backend
        .cache
        .read(|view| Some(view.vms.get(&vm)?.current_status()?.value.guest.clone()))
        .unwrap_or_default();
    match (probe, facts.cloud_init_errors) {
        (Probe::Address, _) if facts.addresses.is_empty() => Ok(Err("the guest has no IP address".to_owned())),
        (Probe::CloudInit, None) => Ok(Err("not finished yet".to_owned())),
        (Probe::CloudInit, Some(errors)) if !errors.is_empty() => Err(failed(
            "CLOUD_INIT_FAILED",
            format!("cloud-init failed: {}", errors.join("; ")),
        )),
        _ => Ok(Ok(())),
    }
}

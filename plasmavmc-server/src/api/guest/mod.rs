//! `plasmavmc.GuestService`: what happens inside of guests, through their agents. The server of the VM's host answers,
//! and the others forward the call.
//!
//! Must never: wait long for a silent agent, or keep what a client has left unfinished.

mod describe;
mod exec;
mod files;

use super::workflows::calls;
use plasmavmc_proto::api::{Operation, PatchGuestsRequest};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use plasmavmc_kvm::guest::{self, ANSWERS_WITHIN, Finding, Health, Installed, Trouble, why_silent};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::QgaError;
use plasmavmc_proto::api::guest_part::State;
use plasmavmc_proto::api::guest_service_server::GuestService;
use plasmavmc_proto::api::{
    CheckGuestRequest, DescribeGuestRequest, ExecInGuestRequest, ExecInGuestResponse, GuestChannel, GuestHealth,
    GuestInfo, GuestPart, ReadGuestFileRequest, ReadGuestFileResponse, RepairGuestRequest, RepairGuestResponse,
    WriteGuestFileRequest, WriteGuestFileResponse,
};
use plasmavmc_proto::node::node_client::NodeClient;
use plasmavmc_types::VmId;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::connect::no_connection;
use super::console::{Owner, find_owner, first_of, passed_on, sent};
use super::error::ApiError;
use super::{Api, Member};
use crate::chain::chain;
use crate::clock::{millis, wall_ms};
use crate::peers::ask;
use crate::task;

pub use describe::describe;
pub use exec::exec;
pub use files::{read, write};

pub type Output<T> = BoxStream<'static, Result<T, Status>>;

/// How long the server of the VM's host may take to begin its answer.
const PEER_WITHIN: Duration = Duration::from_secs(60);
/// The same for a repair, which may install plasmavmc-agent and take it back.
const REPAIR_WITHIN: Duration = Duration::from_secs(280);
/// For a whole file that is sent to another server. Both ends give up much sooner if nothing moves.
const FILE_WITHIN: Duration = Duration::from_secs(4 * 3600);

/// The machine of a VM on this host.
fn machine_of(place: &Member, called: &str) -> Result<(VmId, Machine), ApiError> {
    let (vm, name) = place.backend.cache.read(|view| {
        let vm = place.backend.find_vm(view, called)?;
        let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
        let name = record.map_or_else(|| called.to_owned(), |record| record.value.spec().name.to_string());
        Ok::<_, ApiError>((vm, name))
    })?;
    let machine = place.consoles.machine(vm);
    let machine = machine.map_err(|error| no_connection(&name, &error.to_string()))?;
    Ok((vm, machine))
}

/// Makes sure within two seconds that the agent answers, before anything is asked of it.
async fn answers(machine: &Machine) -> Result<(), ApiError> {
    let health = machine.agent().health(ANSWERS_WITHIN).await;
    health.map(drop).map_err(|error| refused(machine, &error))
}

/// An error of the agent, as an answer to a call.
fn refused(machine: &Machine, error: &QgaError) -> ApiError {
    let (code, reason, message) = match error {
        QgaError::Busy { .. } if !machine.agent().activity().command.is_empty() => {
            (Code::Aborted, "AGENT_BUSY", chain(error))
        }
        QgaError::NotConnected { .. }
        | QgaError::NotAnswering { .. }
        | QgaError::Busy { .. }
        | QgaError::Closed { .. } => {
            let Trouble { problem, remedy } = why_silent(machine);
            let name = machine.state().borrow().spec.name.to_string();
            let message = format!("the guest agent of {name} does not answer: {problem}; {remedy}");
            (Code::FailedPrecondition, "AGENT_SILENT", message)
        }
        QgaError::Unsupported { .. } => {
            let message = format!(
                "{error}. To allow it, edit the settings of the agent in the guest: /etc/sysconfig/qemu-ga on Red Hat \
                 and its relatives, /etc/qemu/qemu-ga.conf elsewhere"
            );
            (Code::FailedPrecondition, "AGENT_FORBIDS", message)
        }
        QgaError::Refused { .. } => (Code::FailedPrecondition, "GUEST_REFUSED", chain(error)),
        QgaError::BadArguments { .. } => (Code::InvalidArgument, "INVALID_ARGUMENT", chain(error)),
        QgaError::StillRunning { .. } => (Code::DeadlineExceeded, "PROGRAM_STILL_RUNS", chain(error)),
        _ => (Code::Unknown, "OUTCOME_UNKNOWN", chain(error)),
    };
    ApiError::Guest { code, reason, message }
}

pub async fn check(place: &Member, request: CheckGuestRequest) -> Result<GuestHealth, ApiError> {
    let (vm, machine) = machine_of(place, &request.id)?;
    // The check itself is a command of the agent.
    let channel = channel_of(&machine);
    let health = guest::check(&machine).await;
    Ok(told(place, vm, &machine, channel, health))
}

pub async fn repair(place: &Member, request: RepairGuestRequest) -> Result<RepairGuestResponse, ApiError> {
    let (vm, machine) = machine_of(place, &request.id)?;
    let channel = channel_of(&machine);
    let (mut repaired, health) = guest::repair(&machine).await;
    let mut not_installed = String::new();
    if health.is_answer() {
        // It goes on if the client leaves, so that a program that does not report is taken back.
        let (installer, machine) = (place.installer.clone(), machine.clone());
        match task::spawn(async move { installer.ensure(vm, &machine).await }).await {
            Ok(Ok(Installed::Skipped(why))) => why.clone_into(&mut not_installed),
            Ok(Ok(installed)) => repaired.extend(installed.sentence().map(str::to_owned)),
            Ok(Err(error)) => not_installed = chain(&error),
            Err(error) => not_installed = chain(&error),
        }
    }
    Ok(RepairGuestResponse {
        repaired,
        health: Some(told(place, vm, &machine, channel, health)),
        not_installed,
    })
}

fn channel_of(machine: &Machine) -> GuestChannel {
    let (connection, activity) = (machine.agent().connection(), machine.agent().activity());
    GuestChannel {
        connected: connection.connected,
        peer_pid: connection.peer_pid.unwrap_or_default(),
        opened: machine.state().borrow().agent_port_open,
        command: activity.command,
        waiting: u32::try_from(activity.waiting).unwrap_or(u32::MAX),
    }
}

/// The health as a message. It is kept, so that a later refusal can name what is broken.
fn told(place: &Member, vm: VmId, machine: &Machine, channel: GuestChannel, health: Health) -> GuestHealth {
    place.consoles.note_check(vm, &health);
    let parts = health.findings.iter().map(|(part, finding)| {
        let (state, trouble) = match finding {
            Finding::Fine => (State::Ok, None),
            Finding::Unknown(trouble) => (State::Unknown, Some(trouble)),
            Finding::Broken(trouble) => (State::Broken, Some(trouble)),
        };
        GuestPart {
            name: part.to_string(),
            state: state.into(),
            problem: trouble.map(|trouble| trouble.problem.clone()).unwrap_or_default(),
            remedy: trouble.map(|trouble| trouble.remedy.clone()).unwrap_or_default(),
        }
    });
    let parts = parts.collect();
    let answered = machine.agent().activity().answered;
    let boot_id = match health.boot_id.as_str() {
        "" => place.consoles.last_check(vm).map(|known| known.boot_id),
        known => Some(known.to_owned()),
    };
    GuestHealth {
        boot_id: boot_id.unwrap_or_default(),
        checked_at_ms: answered.map_or(0, |answered| wall_ms().saturating_sub(millis(answered.elapsed()))),
        parts,
        channel: Some(channel),
    }
}

/// Calls the server of the VM's host, and returns its answer as it is, with its reason.
pub(super) async fn forward<T, F>(
    place: &Member,
    owner: &Owner,
    within: Duration,
    call: impl FnOnce(NodeClient<Channel>) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>> + Send,
{
    let unreachable = |why: &str| ApiError::HostUnreachable {
        host: owner.name.clone(),
        why: why.to_owned(),
    };
    let address = owner.address.as_ref();
    let address = address.ok_or_else(|| unreachable("it has no address in the cluster"))?;
    ask(&place.tls.connects, address, within, call).await.map_err(|status| {
        // Only answers of a server have details. One of an older version does not know the call.
        match status.details().is_empty() && status.code() != Code::Unimplemented {
            true => Status::from(unreachable(status.message())),
            false => {
                let details = Bytes::copy_from_slice(status.details());
                Status::with_details(status.code(), status.message(), details)
            }
        }
    })
}

/// Answers a call on the host of the VM that the request names.
macro_rules! on_its_host {
    ($self:ident, $request:ident, $here:ident, $call:ident, $within:ident) => {{
        let (place, backend) = ($self.place()?, $self.backend(&$request)?);
        let mut request = $request.into_inner();
        let owner = find_owner(&place, &backend, &request.id, no_connection).await?;
        request.id = owner.vm.to_string();
        let answer = if owner.host == place.backend.host {
            $here(&place, request).await?
        } else {
            let call = |mut server: NodeClient<Channel>| async move { server.$call(request).await };
            forward(&place, &owner, $within, call).await?
        };
        Ok(Response::new(answer))
    }};
}

/// The same for an answer that is a stream.
macro_rules! streamed_from_its_host {
    ($self:ident, $request:ident, $here:ident, $call:ident) => {{
        let (place, backend) = ($self.place()?, $self.backend(&$request)?);
        let backend = backend.called_by($request.remote_addr());
        let permit = backend.console_permit()?;
        let mut request = $request.into_inner();
        let owner = find_owner(&place, &backend, &request.id, no_connection).await?;
        request.id = owner.vm.to_string();
        let output = if owner.host == place.backend.host {
            $here(&place, permit, request).await?
        } else {
            let call = |mut server: NodeClient<Channel>| async move { server.$call(request).await };
            passed_on(&place, permit, forward(&place, &owner, PEER_WITHIN, call).await?)
        };
        Ok(Response::new(backend.while_seen(owner.vm, output)))
    }};
}

#[tonic::async_trait]
impl GuestService for Api {
    async fn patch_guests(&self, request: Request<PatchGuestsRequest>) -> Result<Response<Operation>, Status> {
        calls::patch(self, request).await
    }

    async fn check_guest(&self, request: Request<CheckGuestRequest>) -> Result<Response<GuestHealth>, Status> {
        on_its_host!(self, request, check, check_guest, PEER_WITHIN)
    }

    async fn repair_guest(
        &self,
        request: Request<RepairGuestRequest>,
    ) -> Result<Response<RepairGuestResponse>, Status> {
        on_its_host!(self, request, repair, repair_guest, REPAIR_WITHIN)
    }

    async fn describe_guest(&self, request: Request<DescribeGuestRequest>) -> Result<Response<GuestInfo>, Status> {
        on_its_host!(self, request, describe, describe_guest, PEER_WITHIN)
    }

    type ExecInGuestStream = Output<ExecInGuestResponse>;

    async fn exec_in_guest(
        &self,
        request: Request<ExecInGuestRequest>,
    ) -> Result<Response<Self::ExecInGuestStream>, Status> {
        streamed_from_its_host!(self, request, exec, exec_in_guest)
    }

    type ReadGuestFileStream = Output<ReadGuestFileResponse>;

    async fn read_guest_file(
        &self,
        request: Request<ReadGuestFileRequest>,
    ) -> Result<Response<Self::ReadGuestFileStream>, Status> {
        streamed_from_its_host!(self, request, read, read_guest_file)
    }

    async fn write_guest_file(
        &self,
        request: Request<Streaming<WriteGuestFileRequest>>,
    ) -> Result<Response<WriteGuestFileResponse>, Status> {
        let (place, backend) = (self.place()?, self.backend(&request)?);
        let backend = backend.called_by(request.remote_addr());
        let permit = backend.console_permit()?;
        let mut input = request.into_inner();
        let mut first = first_of(&mut input, |first| &first.id).await?;
        let owner = find_owner(&place, &backend, &first.id, no_connection).await?;
        first.id = owner.vm.to_string();
        let input = backend.while_seen(owner.vm, input.boxed());
        if owner.host == place.backend.host {
            return Ok(Response::new(write(&place, permit, first, input).await?));
        }
        let input = sent(first, input);
        let call = |mut server: NodeClient<Channel>| async move { server.write_guest_file(input).await };
        Ok(Response::new(forward(&place, &owner, FILE_WITHIN, call).await?))
    }
}

//! The service: translates messages to calls.

use std::mem::take;
use std::num::NonZeroU64;

use futures::StreamExt;
use futures::stream::BoxStream;
use plasmavmc_core::operations::plans;
use plasmavmc_core::operations::plans::PowerOptions;
use plasmavmc_core::snapshots::check_on_vm_host;
use plasmavmc_proto::api;
use plasmavmc_proto::api::vm_service_server::VmService;
use plasmavmc_proto::api::watch_vms_response::change::Change;
use plasmavmc_proto::api::{
    CloneVmRequest, ConnectRequest, ConsoleInput, ConsoleOutput, CreateVmRequest, DeleteVmRequest, ExplainVmRequest,
    ExplainVmResponse, GetVmRequest, GetVmTelemetryRequest, ListVmsRequest, ListVmsResponse, Operation, PauseVmRequest,
    RebootVmRequest, ResetVmRequest, RestartVmRequest, ResumeVmRequest, StartVmRequest, StopVmRequest, UpdateVmRequest,
    Vm, WatchVmsRequest, WatchVmsResponse, power_vms_request,
};
use plasmavmc_types::{GuestOs, VmDefaults};
use plasmavmc_types::{OperationKind, ReadinessProbe, Role, Validator};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::action::{MAX_TIMEOUT_S, VmActionRequest, run_action};
use super::snapshot_hosts::list_if_unreported;
use super::{auto_pull, read, recover, update, watch};
use crate::caller::Caller;
use crate::error::{RpcResult, to_rpc_result};
use crate::requests::IdempotencyKey;
use crate::workflow_call::{WorkflowCall, select_vms};
use crate::{Api, ApiError, connect, console, telemetry, vms};

/// Runs a VM action from a request that has the fields `id`, `wait` and `request_id`.
macro_rules! vm_action {
    ($self:ident, $request:ident, $method:literal, $kind:expr $(, $option:ident)*) => {{
        let (caller, backend) = (Caller::from_request(&$request), $self.backend(&$request)?);
        let mut content = $request.into_inner();
        let (request_id, wait) = (take(&mut content.request_id), take(&mut content.wait));
        let key = IdempotencyKey::new($method, &request_id, &content)?;
        let defaults = VmActionRequest::new(content.id, $kind, wait, 0);
        to_rpc_result(run_action(&backend, VmActionRequest { $($option,)* ..defaults }, key, caller).await)
    }};
}

pub fn redact_vm(role: Role, vm: &mut Vm) {
    if let Some(spec) = &mut vm.spec {
        redact_spec(role, spec);
    }
}

/// Cloud-init user data often contains guest passwords, so reading it requires the operator role.
pub fn redact_spec(role: Role, spec: &mut api::VmSpec) {
    let hidden = spec.cloud_init.as_mut();
    let hidden = hidden.filter(|cloud_init| role < Role::Operator && !cloud_init.user_data.is_empty());
    if let Some(cloud_init) = hidden {
        "(hidden: requires the operator role)".clone_into(&mut cloud_init.user_data);
    }
}

#[tonic::async_trait]
impl VmService for Api {
    async fn create_vm(&self, request: Request<CreateVmRequest>) -> RpcResult<Vm> {
        let caller = Caller::from_request(&request);
        to_rpc_result(
            auto_pull::pull_and_create_vm(&*self.member()?, &self.backend(&request)?, request.into_inner(), caller)
                .await,
        )
    }

    async fn clone_vm(&self, request: Request<CloneVmRequest>) -> RpcResult<Operation> {
        let call = WorkflowCall::new(self, "CloneVm", request, |it| (&mut it.request_id, &mut it.wait))?;
        let (source, snapshot) = (call.request.id.as_str(), call.request.snapshot.as_str());
        let listings = list_if_unreported(&*self.member()?, &call.backend, source, snapshot).await;
        call.submit_workflow(|items, view, _| {
            check_on_vm_host(view, call.backend.find_vm(view, source)?, snapshot, &listings)?;
            vms::clone::plan_workflow(items, &call.backend, view, call.caller.role, &call.request)
        })
        .await
    }

    async fn power_vms(&self, request: Request<api::PowerVmsRequest>) -> RpcResult<Operation> {
        let call = WorkflowCall::new(self, "PowerVms", request, |it| (&mut it.request_id, &mut it.wait))?;
        let options = power_options(&call.request)?;
        call.submit_workflow(|items, view, _| {
            let vms = select_vms(&call.backend, view, &call.request.vms, &call.request.labels)?;
            Ok(plans::power_workflow(items, view, vms, &options))
        })
        .await
    }

    async fn get_vm_defaults(&self, request: Request<api::GetVmDefaultsRequest>) -> RpcResult<api::VmDefaults> {
        let backend = self.backend(&request)?;
        let asked = request.into_inner();
        let defaults = match asked.os() {
            api::GuestOs::Windows => VmDefaults::for_os(GuestOs::Windows),
            api::GuestOs::Other => self.member()?.local.image_defaults(&asked.image),
        };
        let defaults = backend.read_view(|view| backend.scope.vm_defaults(view, defaults));
        Ok(Response::new(defaults.into()))
    }

    async fn get_vm(&self, request: Request<GetVmRequest>) -> RpcResult<Vm> {
        let role = Caller::from_request(&request).role;
        let mut vm = read::get(&self.backend(&request)?, request.into_inner()).await?;
        redact_vm(role, &mut vm);
        let member = self.member()?;
        vm.telemetry = vm.id.parse().ok().and_then(|id| member.local.latest_telemetry(id));
        Ok(Response::new(vm))
    }

    async fn list_vms(&self, request: Request<ListVmsRequest>) -> RpcResult<ListVmsResponse> {
        let role = Caller::from_request(&request).role;
        let mut answer = read::list(&self.backend(&request)?, request.into_inner()).await?;
        for vm in &mut answer.vms {
            redact_vm(role, vm);
        }
        Ok(Response::new(answer))
    }

    async fn update_vm(&self, request: Request<UpdateVmRequest>) -> RpcResult<Vm> {
        let caller = Caller::from_request(&request);
        let backend = self.backend(&request)?;
        super::removed_volumes::check_update(self, &backend, request.get_ref()).await?;
        to_rpc_result(update::update(&backend, request.into_inner(), caller).await)
    }

    async fn preview_vm_update(&self, request: Request<UpdateVmRequest>) -> RpcResult<api::VmUpdatePreview> {
        let role = Caller::from_request(&request).role;
        to_rpc_result(update::preview(&self.backend(&request)?, request.get_ref(), role).await)
    }

    async fn get_pending_changes(
        &self,
        request: Request<api::GetPendingChangesRequest>,
    ) -> RpcResult<api::PendingChanges> {
        to_rpc_result(vms::pending::get(&*self.member()?, &self.backend(&request)?, &request.get_ref().id).await)
    }

    async fn delete_vm(&self, request: Request<DeleteVmRequest>) -> RpcResult<Operation> {
        let options = request.get_ref();
        let (force_delete, keep_disks, generation) = (options.force, options.keep_disks, options.generation);
        let kind = OperationKind::Delete;
        vm_action!(self, request, "DeleteVm", kind, force_delete, keep_disks, generation)
    }

    async fn start_vm(&self, request: Request<StartVmRequest>) -> RpcResult<Operation> {
        let timeout_s = request.get_ref().timeout_s;
        vm_action!(self, request, "StartVm", OperationKind::Start, timeout_s)
    }

    async fn stop_vm(&self, request: Request<StopVmRequest>) -> RpcResult<Operation> {
        let StopVmRequest { force, timeout_s, .. } = *request.get_ref();
        vm_action!(self, request, "StopVm", OperationKind::Stop { force }, timeout_s)
    }

    async fn reboot_vm(&self, request: Request<RebootVmRequest>) -> RpcResult<Operation> {
        let timeout_s = request.get_ref().timeout_s;
        vm_action!(self, request, "RebootVm", OperationKind::Reboot, timeout_s)
    }

    async fn restart_vm(&self, request: Request<RestartVmRequest>) -> RpcResult<Operation> {
        let RestartVmRequest { force, timeout_s, .. } = *request.get_ref();
        vm_action!(self, request, "RestartVm", OperationKind::Restart { force }, timeout_s)
    }

    async fn reset_vm(&self, request: Request<ResetVmRequest>) -> RpcResult<Operation> {
        vm_action!(self, request, "ResetVm", OperationKind::Reset)
    }

    async fn pause_vm(&self, request: Request<PauseVmRequest>) -> RpcResult<Operation> {
        vm_action!(self, request, "PauseVm", OperationKind::Pause)
    }

    async fn resume_vm(&self, request: Request<ResumeVmRequest>) -> RpcResult<Operation> {
        vm_action!(self, request, "ResumeVm", OperationKind::Resume)
    }

    async fn migrate_vm(&self, request: Request<api::MigrateVmRequest>) -> RpcResult<Operation> {
        let options = request.get_ref();
        let destination = Some(options.host.clone()).filter(|host| !host.is_empty());
        let bandwidth_mb = NonZeroU64::new(options.bandwidth_mb);
        let (timeout_s, is_cold) = (options.timeout_s, options.cold);
        vm_action!(
            self,
            request,
            "MigrateVm",
            OperationKind::Migrate,
            timeout_s,
            destination,
            bandwidth_mb,
            is_cold
        )
    }

    async fn recover_vm(&self, request: Request<api::RecoverVmRequest>) -> RpcResult<Vm> {
        to_rpc_result(recover::recover(&*self.member()?, &self.backend(&request)?, request.into_inner()).await)
    }

    type WatchVmsStream = BoxStream<'static, Result<WatchVmsResponse, Status>>;

    async fn watch_vms(&self, request: Request<WatchVmsRequest>) -> RpcResult<Self::WatchVmsStream> {
        let backend = self.backend(&request)?;
        let role = Caller::from_request(&request).role;
        let messages = watch::watch(backend, request.into_inner()).await?;
        let redact = move |mut message: WatchVmsResponse| {
            for change in &mut message.changes {
                if let Some(Change::Vm(vm)) = &mut change.change {
                    redact_vm(role, vm);
                }
            }
            message
        };
        let messages = ReceiverStream::new(messages).map(move |message| message.map(redact));
        Ok(Response::new(messages.boxed()))
    }

    async fn explain_vm(&self, request: Request<ExplainVmRequest>) -> RpcResult<ExplainVmResponse> {
        let role = Caller::from_request(&request).role;
        let mut explained: api::ExplainVmResponse =
            read::explain(&self.backend(&request)?, request.into_inner()).await?;
        if let Some(vm) = &mut explained.vm {
            redact_vm(role, vm);
        }
        Ok(Response::new(explained))
    }

    async fn get_vm_telemetry(&self, request: Request<GetVmTelemetryRequest>) -> RpcResult<api::agent::Telemetry> {
        let backend = self.backend(&request)?;
        let member = self.member()?;
        to_rpc_result(telemetry::fetch(&member, &backend, request.get_ref()).await)
    }

    type ConnectStream = connect::ConnectOutputStream;

    async fn connect(&self, request: Request<Streaming<ConnectRequest>>) -> RpcResult<Self::ConnectStream> {
        let backend = self.client_backend(&request)?;
        to_rpc_result(connect::open(self.member()?, &backend, request.into_inner()).await)
    }

    type ConsoleStream = BoxStream<'static, Result<ConsoleOutput, Status>>;

    async fn console(&self, request: Request<Streaming<ConsoleInput>>) -> RpcResult<Self::ConsoleStream> {
        let backend = self.client_backend(&request)?;
        to_rpc_result(console::open(self.member()?, &backend, request.into_inner()).await)
    }
}

const MAX_READINESS_PROBES: usize = 16;

const DEFAULT_CHECK_TIMEOUT_S: u32 = 300;

fn power_options(request: &api::PowerVmsRequest) -> Result<PowerOptions, ApiError> {
    use power_vms_request::Action;
    let mut checks = Validator::new("request");
    checks.require(request.action() != Action::Unspecified, "action", || {
        "is required".to_owned()
    });
    checks.require(!request.vms.is_empty() || !request.labels.is_empty(), "vms", || {
        "or labels are required".to_owned()
    });
    checks.require_range("timeout_s", request.timeout_s, 0..=MAX_TIMEOUT_S);
    checks.require_range("check_timeout_s", request.check_timeout_s, 0..=MAX_TIMEOUT_S);
    checks.require_max_entries(
        "checks",
        request.checks.len(),
        if request.action() == Action::Stop {
            0
        } else {
            MAX_READINESS_PROBES
        },
    );
    let probes: Option<Vec<ReadinessProbe>> = request.checks.iter().map(|text| parse_probe(text)).collect();
    checks.require(probes.is_some(), "checks", || {
        "must each be agent, ip, cloud-init, port=NUMBER or service=UNIT".to_owned()
    });
    let force = request.force;
    Ok(checks.into_result(PowerOptions {
        kind: match request.action() {
            Action::Unspecified | Action::Start => OperationKind::Start,
            Action::Stop => OperationKind::Stop { force },
            Action::Reboot => OperationKind::Reboot,
            Action::Restart => OperationKind::Restart { force },
        },
        timeout_s: request.timeout_s,
        probes: probes.unwrap_or_default(),
        probe_timeout_s: match request.check_timeout_s {
            0 => DEFAULT_CHECK_TIMEOUT_S,
            given => given,
        },
    })?)
}

fn parse_probe(text: &str) -> Option<ReadinessProbe> {
    match text.split_once('=').unwrap_or((text, "")) {
        ("agent", "") => Some(ReadinessProbe::Agent),
        ("ip", "") => Some(ReadinessProbe::Address),
        ("cloud-init", "") => Some(ReadinessProbe::CloudInit),
        ("port", port) => port.parse().ok().map(ReadinessProbe::Port),
        ("service", unit) if (1..=255).contains(&unit.len()) => Some(ReadinessProbe::Service(unit.to_owned())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_viewer_does_not_see_the_passwords_of_guests() {
        for role in Role::ALL {
            let cloud_init = api::CloudInit {
                user: "debian".to_owned(),
                user_data: "#cloud-config\npassword: rosebud\n".to_owned(),
                ..Default::default()
            };
            let spec = api::VmSpec {
                cloud_init: Some(cloud_init),
                ..Default::default()
            };
            let mut vm = Vm {
                spec: Some(spec),
                ..Default::default()
            };
            redact_vm(role, &mut vm);
            let told = vm.spec.unwrap().cloud_init.unwrap();
            assert_eq!(told.user_data.contains("rosebud"), role >= Role::Operator, "{role}");
            assert_eq!(told.user, "debian");
        }
    }
}

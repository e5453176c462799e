//! The service: translates messages to calls.

use std::num::NonZeroU64;

use futures::StreamExt;
use futures::stream::BoxStream;
use plasmavmc_core::operations::plans;
use plasmavmc_core::operations::plans::PowerOptions;
use plasmavmc_proto::api;
use plasmavmc_proto::api::vm_service_server::VmService;
use plasmavmc_proto::api::watch_vms_response::change::Change;
use plasmavmc_proto::api::{
    CloneVmRequest, ConnectRequest, ConsoleInput, ConsoleOutput, CreateVmRequest, DeleteVmRequest, ExplainVmRequest,
    ExplainVmResponse, GetVmRequest, GetVmTelemetryRequest, ListVmsRequest, ListVmsResponse, Operation, PauseVmRequest,
    RebootVmRequest, ResetVmRequest, RestartVmRequest, ResumeVmRequest, StartVmRequest, StopVmRequest, UpdateVmRequest,
    Vm, WatchVmsRequest, WatchVmsResponse, power_vms_request,
};
use plasmavmc_types::{OperationKind, ReadinessProbe, Role, Validator};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::action::{MAX_TIMEOUT_S, VmActionRequest, act};
use super::{auto_pull, read, recover, update, watch};
use crate::caller::Caller;
use crate::requests::IdempotencyKey;
use crate::workflow_call::{OperationResponse, WorkflowCall, select_vms};
use crate::{Api, ApiError, connect, console, telemetry, vms};

/// Runs a VM action from a request that has the fields `id`, `wait` and `request_id`.
macro_rules! order {
    ($self:ident, $request:ident, $method:literal, $kind:expr, $timeout_s:expr, $edit:expr) => {{
        let (caller, backend) = (Caller::from_request(&$request), $self.backend(&$request)?);
        let request = $request.into_inner();
        let mut content = request.clone();
        content.wait = false;
        content.request_id.clear();
        let asked = IdempotencyKey::new($method, &request.request_id, &content)?;
        let mut order = VmActionRequest::new(request.id.clone(), $kind(&request), request.wait, $timeout_s(&request));
        $edit(&mut order, &request);
        Ok(Response::new(act(&backend, order, asked, caller).await?))
    }};
    ($self:ident, $request:ident, $method:literal, $kind:expr, $timeout_s:expr) => {
        order!(
            $self,
            $request,
            $method,
            $kind,
            $timeout_s,
            |_: &mut VmActionRequest, _: &_| {}
        )
    };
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
    async fn create_vm(&self, request: Request<CreateVmRequest>) -> Result<Response<Vm>, Status> {
        let caller = Caller::from_request(&request);
        let vm = auto_pull::create(&*self.member()?, &self.backend(&request)?, request.into_inner(), caller).await?;
        Ok(Response::new(vm))
    }

    async fn clone_vm(&self, request: Request<CloneVmRequest>) -> Result<Response<Operation>, Status> {
        begin_clone(self, request).await
    }

    async fn power_vms(&self, request: Request<api::PowerVmsRequest>) -> Result<Response<Operation>, Status> {
        begin_power(self, request).await
    }

    async fn get_vm_defaults(
        &self,
        request: Request<api::GetVmDefaultsRequest>,
    ) -> Result<Response<api::VmDefaults>, Status> {
        let backend = self.backend(&request)?;
        let defaults = backend.cache.read(|view| backend.scope.vm_defaults(view));
        Ok(Response::new(api::VmDefaults {
            vcpus: defaults.vcpus,
            memory_mb: defaults.memory_mb,
            disk_mb: defaults.disk_mb,
            network: defaults.network,
        }))
    }

    async fn get_vm(&self, request: Request<GetVmRequest>) -> Result<Response<Vm>, Status> {
        let role = Caller::from_request(&request).role;
        let mut vm = read::get(&self.backend(&request)?, request.into_inner()).await?;
        redact_vm(role, &mut vm);
        let member = self.member()?;
        vm.telemetry = vm.id.parse().ok().and_then(|id| member.local.latest_telemetry(id));
        Ok(Response::new(vm))
    }

    async fn list_vms(&self, request: Request<ListVmsRequest>) -> Result<Response<ListVmsResponse>, Status> {
        let role = Caller::from_request(&request).role;
        let mut answer = read::list(&self.backend(&request)?, request.into_inner()).await?;
        for vm in &mut answer.vms {
            redact_vm(role, vm);
        }
        Ok(Response::new(answer))
    }

    async fn update_vm(&self, request: Request<UpdateVmRequest>) -> Result<Response<Vm>, Status> {
        let caller = Caller::from_request(&request);
        let vm = update::update(&self.backend(&request)?, request.into_inner(), caller).await?;
        Ok(Response::new(vm))
    }

    async fn preview_vm_update(
        &self,
        request: Request<UpdateVmRequest>,
    ) -> Result<Response<api::VmUpdatePreview>, Status> {
        let role = Caller::from_request(&request).role;
        let preview = update::preview(&self.backend(&request)?, request.get_ref(), role).await?;
        Ok(Response::new(preview))
    }

    async fn delete_vm(&self, request: Request<DeleteVmRequest>) -> Result<Response<Operation>, Status> {
        order!(
            self,
            request,
            "DeleteVm",
            |_: &DeleteVmRequest| OperationKind::Delete,
            |_: &DeleteVmRequest| 0,
            |order: &mut VmActionRequest, request: &DeleteVmRequest| {
                order.force_delete = request.force;
                order.keep_disks = request.keep_disks;
                order.generation = request.generation;
            }
        )
    }

    async fn start_vm(&self, request: Request<StartVmRequest>) -> Result<Response<Operation>, Status> {
        let kind = |_: &StartVmRequest| OperationKind::Start;
        order!(self, request, "StartVm", kind, |request: &StartVmRequest| request
            .timeout_s)
    }

    async fn stop_vm(&self, request: Request<StopVmRequest>) -> Result<Response<Operation>, Status> {
        let kind = |request: &StopVmRequest| OperationKind::Stop { force: request.force };
        order!(self, request, "StopVm", kind, |request: &StopVmRequest| request
            .timeout_s)
    }

    async fn reboot_vm(&self, request: Request<RebootVmRequest>) -> Result<Response<Operation>, Status> {
        let kind = |_: &RebootVmRequest| OperationKind::Reboot;
        order!(self, request, "RebootVm", kind, |request: &RebootVmRequest| request
            .timeout_s)
    }

    async fn restart_vm(&self, request: Request<RestartVmRequest>) -> Result<Response<Operation>, Status> {
        let kind = |request: &RestartVmRequest| OperationKind::Restart { force: request.force };
        order!(self, request, "RestartVm", kind, |request: &RestartVmRequest| request
            .timeout_s)
    }

    async fn reset_vm(&self, request: Request<ResetVmRequest>) -> Result<Response<Operation>, Status> {
        order!(
            self,
            request,
            "ResetVm",
            |_: &ResetVmRequest| OperationKind::Reset,
            |_: &_| 0
        )
    }

    async fn pause_vm(&self, request: Request<PauseVmRequest>) -> Result<Response<Operation>, Status> {
        order!(
            self,
            request,
            "PauseVm",
            |_: &PauseVmRequest| OperationKind::Pause,
            |_: &_| 0
        )
    }

    async fn resume_vm(&self, request: Request<ResumeVmRequest>) -> Result<Response<Operation>, Status> {
        order!(
            self,
            request,
            "ResumeVm",
            |_: &ResumeVmRequest| OperationKind::Resume,
            |_: &_| 0
        )
    }

    async fn migrate_vm(&self, request: Request<api::MigrateVmRequest>) -> Result<Response<Operation>, Status> {
        order!(
            self,
            request,
            "MigrateVm",
            |_: &_| OperationKind::Migrate,
            |request: &api::MigrateVmRequest| request.timeout_s,
            |order: &mut VmActionRequest, request: &api::MigrateVmRequest| {
                order.destination = Some(request.host.clone()).filter(|host| !host.is_empty());
                order.bandwidth_mb = NonZeroU64::new(request.bandwidth_mb);
                order.is_cold = request.cold;
            }
        )
    }

    async fn recover_vm(&self, request: Request<api::RecoverVmRequest>) -> Result<Response<Vm>, Status> {
        let vm = recover::recover(&*self.member()?, &self.backend(&request)?, request.into_inner()).await?;
        Ok(Response::new(vm))
    }

    type WatchVmsStream = BoxStream<'static, Result<WatchVmsResponse, Status>>;

    async fn watch_vms(&self, request: Request<WatchVmsRequest>) -> Result<Response<Self::WatchVmsStream>, Status> {
        let backend = self.backend(&request)?.with_client(request.remote_addr());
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

    async fn explain_vm(&self, request: Request<ExplainVmRequest>) -> Result<Response<ExplainVmResponse>, Status> {
        let role = Caller::from_request(&request).role;
        let mut explained: api::ExplainVmResponse =
            read::explain(&self.backend(&request)?, request.into_inner()).await?;
        if let Some(vm) = &mut explained.vm {
            redact_vm(role, vm);
        }
        Ok(Response::new(explained))
    }

    async fn get_vm_telemetry(
        &self,
        request: Request<GetVmTelemetryRequest>,
    ) -> Result<Response<api::agent::Telemetry>, Status> {
        let backend = self.backend(&request)?;
        let member = self.member()?;
        let answer = telemetry::fetch(&member, &backend, request.get_ref()).await?;
        Ok(Response::new(answer))
    }

    type ConnectStream = connect::ConnectOutputStream;

    async fn connect(
        &self,
        request: Request<Streaming<ConnectRequest>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let backend = self.backend(&request)?.with_client(request.remote_addr());
        let output = connect::open(self.member()?, &backend, request.into_inner()).await?;
        Ok(Response::new(output))
    }

    type ConsoleStream = BoxStream<'static, Result<ConsoleOutput, Status>>;

    async fn console(
        &self,
        request: Request<Streaming<ConsoleInput>>,
    ) -> Result<Response<Self::ConsoleStream>, Status> {
        let backend = self.backend(&request)?.with_client(request.remote_addr());
        let output = console::open(self.member()?, &backend, request.into_inner()).await?;
        Ok(Response::new(output))
    }
}

const MAX_CHECKS: usize = 16;

const DEFAULT_CHECK_TIMEOUT_S: u32 = 300;

async fn begin_clone(api: &Api, request: Request<api::CloneVmRequest>) -> OperationResponse {
    let call = WorkflowCall::new(api, "CloneVm", request, |it| (&mut it.request_id, &mut it.wait))?;
    call.begin(|items, view, _| vms::clone::plan(items, &call.backend, view, call.caller.role, &call.request))
        .await
}

async fn begin_power(api: &Api, request: Request<api::PowerVmsRequest>) -> OperationResponse {
    let call = WorkflowCall::new(api, "PowerVms", request, |it| (&mut it.request_id, &mut it.wait))?;
    let options = power_options(&call.request)?;
    call.begin(|items, view, _| {
        let vms = select_vms(&call.backend, view, &call.request.vms, &call.request.labels)?;
        Ok(plans::power(items, view, vms, &options))
    })
    .await
}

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
    checks.require_at_most(
        "checks",
        request.checks.len(),
        if request.action() == Action::Stop {
            0
        } else {
            MAX_CHECKS
        },
    );
    let probes: Option<Vec<ReadinessProbe>> = request.checks.iter().map(|text| parse_probe(text)).collect();
    checks.require(probes.is_some(), "checks", || {
        "must each be agent, ip, cloud-init, port=NUMBER or service=UNIT".to_owned()
    });
    let force = request.force;
    Ok(checks.finish(PowerOptions {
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

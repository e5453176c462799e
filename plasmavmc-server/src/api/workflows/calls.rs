//! The calls that begin workflows.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use plasmavmc_core::operations::plans::{self, PatchOptions, PowerOptions, Ranked};
use plasmavmc_core::operations::workflow::Builder;
use plasmavmc_core::view::{ClusterView, Heard, HostView};
use plasmavmc_proto::api::{self, patch_guests_request, power_vms_request};
use plasmavmc_types::{
    Checks, HostId, HostUpgrade, OperationKind, Probe, RebootPolicy, Task, UpgradeProgress, VmId, WorkAction, Workflow,
    WorkflowKind,
};
use prost::Message;
use tonic::{Request, Response, Status};

use super::upgrade::peers_of;
use crate::api::caller::Caller;
use crate::api::requests::Asked;
use crate::api::vms::act::LONGEST_S;
use crate::api::{Api, ApiError, Backend, find_host, operations, vms};
use crate::store::new_operation_id;

const MAX_NAMES: usize = 1000;
const MAX_CHECKS: usize = 16;
const MAX_PARALLEL: u32 = 32;
const DEFAULT_CHECK_TIMEOUT_S: u32 = 300;

type Answer = Result<Response<api::Operation>, Status>;

struct Call<T> {
    backend: Backend,
    caller: Caller,
    key: Asked,
    waits: bool,
    request: T,
}

impl<T: Message> Call<T> {
    /// `options` returns the request id and the `wait` flag, which are not part of what is asked for.
    fn new(
        api: &Api,
        method: &str,
        request: Request<T>,
        options: fn(&mut T) -> (&mut String, &mut bool),
    ) -> Result<Self, ApiError> {
        let backend = api.backend(&request)?;
        let caller = Caller::of(&request);
        let mut request = request.into_inner();
        let (id, waits) = options(&mut request);
        let (id, waits) = (take(id), take(waits));
        Ok(Self {
            backend,
            caller,
            key: Asked::new(method, &id, &request)?,
            waits,
            request,
        })
    }

    async fn begin(
        &self,
        plan: impl Fn(Builder<'_>, &ClusterView, &Heard) -> Result<Workflow, ApiError> + Sync,
    ) -> Answer {
        let backend = &self.backend;
        let submitted = backend.engine.submit::<ApiError>(|view, heard, id| {
            if let Some(first) = self.key.operation(view, &backend.scope)? {
                return Ok((None, first));
            }
            let workflow = plan(Builder::new(&mut new_operation_id), view, heard)?;
            let write = backend.admit(view, id, Task::Workflow(workflow), backend.host)?;
            Ok((Some(self.key.note(write, None, Some(id))), id))
        });
        let id = submitted.await?;
        // A request id of somebody else leads nowhere.
        operations::shown(backend, id)?;
        if self.waits {
            vms::wait_for_done(backend, id, self.caller).await?;
        }
        Ok(Response::new(operations::shown(backend, id)?))
    }
}

/// The VMs with these names and all of these labels that the caller sees.
fn select<'a>(
    backend: &Backend,
    view: &'a ClusterView,
    names: &[String],
    labels: &BTreeMap<String, String>,
) -> Result<Vec<Ranked<'a>>, ApiError> {
    let mut checks = Checks::of("selection");
    checks.require_at_most("vms", names.len(), MAX_NAMES);
    let named: BTreeSet<VmId> = names
        .iter()
        .take(MAX_NAMES)
        .map(|name| backend.find_vm(view, name))
        .collect::<Result<_, _>>()?;
    let selected = plans::in_dependency_order(view, |record| {
        let has = |(key, value): (&String, &String)| {
            record
                .spec()
                .labels
                .iter()
                .any(|label| label.0.as_str() == key && label.1.as_str() == value)
        };
        backend.scope.has(record.spec()) && (named.is_empty() || named.contains(&record.id())) && labels.iter().all(has)
    });
    checks.require(labels.is_empty() || !selected.is_empty(), "labels", || {
        "match no VM".to_owned()
    });
    Ok(checks.finish(selected)?)
}

pub async fn clone(api: &Api, request: Request<api::CloneVmRequest>) -> Answer {
    let call = Call::new(api, "CloneVm", request, |it| (&mut it.request_id, &mut it.wait))?;
    call.begin(|items, view, _| vms::clone::plan(items, &call.backend, view, call.caller.role, &call.request))
        .await
}

pub async fn power(api: &Api, request: Request<api::PowerVmsRequest>) -> Answer {
    let call = Call::new(api, "PowerVms", request, |it| (&mut it.request_id, &mut it.wait))?;
    let options = power_options(&call.request)?;
    call.begin(|items, view, _| {
        let vms = select(&call.backend, view, &call.request.vms, &call.request.labels)?;
        Ok(plans::power(items, view, vms, &options))
    })
    .await
}

fn power_options(request: &api::PowerVmsRequest) -> Result<PowerOptions, ApiError> {
    use power_vms_request::Action;
    let mut checks = Checks::of("request");
    checks.require(request.action() != Action::Unspecified, "action", || {
        "is required".to_owned()
    });
    checks.require(!request.vms.is_empty() || !request.labels.is_empty(), "vms", || {
        "or labels are required".to_owned()
    });
    checks.require_range("timeout_s", request.timeout_s, 0..=LONGEST_S);
    checks.require_range("check_timeout_s", request.check_timeout_s, 0..=LONGEST_S);
    checks.require_at_most(
        "checks",
        request.checks.len(),
        if request.action() == Action::Stop {
            0
        } else {
            MAX_CHECKS
        },
    );
    let probes: Option<Vec<Probe>> = request.checks.iter().map(|text| parse_probe(text)).collect();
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

fn parse_probe(text: &str) -> Option<Probe> {
    match text.split_once('=').unwrap_or((text, "")) {
        ("agent", "") => Some(Probe::Agent),
        ("ip", "") => Some(Probe::Address),
        ("cloud-init", "") => Some(Probe::CloudInit),
        ("port", port) => port.parse().ok().map(Probe::Port),
        ("service", unit) if (1..=255).contains(&unit.len()) => Some(Probe::Service(unit.to_owned())),
        _ => None,
    }
}

pub async fn balance(api: &Api, request: Request<api::BalanceHostsRequest>) -> Answer {
    let call = Call::new(api, "BalanceHosts", request, |it| (&mut it.request_id, &mut it.wait))?;
    if call.backend.scope.is_limited() {
        return Err(ApiError::NeedsFullView("balance the hosts").into());
    }
    call.begin(|items, view, heard| Ok(plans::balance(items, view, heard)))
        .await
}

pub async fn patch(api: &Api, request: Request<api::PatchGuestsRequest>) -> Answer {
    use patch_guests_request::Reboot;
    let call = Call::new(api, "PatchGuests", request, |it| (&mut it.request_id, &mut it.wait))?;
    let request = &call.request;
    call.begin(|items, view, _| {
        let mut checks = Checks::of("request");
        checks.require_range("parallel", request.parallel, 0..=MAX_PARALLEL);
        let options = checks.finish(PatchOptions {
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
        Ok(plans::patch(
            items,
            select(&call.backend, view, &request.vms, &request.labels)?,
            options,
        ))
    })
    .await
}

pub async fn upgrade(api: &Api, request: Request<api::UpgradeClusterRequest>) -> Answer {
    let call = Call::new(api, "UpgradeCluster", request, |it| (&mut it.request_id, &mut it.wait))?;
    let request = &call.request;
    let peers = peers_of(&*api.place()?).await?;
    call.begin(|mut items, view, _| {
        let named: BTreeSet<HostId> = request
            .hosts
            .iter()
            .map(|host| find_host(view, host))
            .collect::<Result<_, _>>()?;
        let mut hosts: Vec<_> = peers
            .iter()
            .filter(|peer| named.is_empty() || named.contains(&peer.host))
            .collect();
        // Witnesses first, because nothing runs there. The leader last, so that there is only one election.
        hosts.sort_by_key(|peer| {
            (
                !view.hosts.get(&peer.host).is_some_and(HostView::is_witness),
                peer.is_leader,
                view.host_name(peer.host),
            )
        });
        for peer in hosts {
            items.then(
                view.host_name(peer.host),
                WorkAction::Upgrade(HostUpgrade {
                    host: peer.host,
                    sha256: request.sha256.clone(),
                    drain: request.drain,
                    force: request.force,
                    progress: UpgradeProgress::default(),
                }),
            );
        }
        Ok(items.build(WorkflowKind::Upgrade, "the cluster", 1))
    })
    .await
}

//! GetVm, ListVms, ExplainVm.

use std::ops::Bound;

use plasmavmc_core::operations::workflow::planned_vms;
use plasmavmc_core::view::{ClusterView, Stored};
use plasmavmc_core::{explain, placement};
use plasmavmc_proto::api;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::VmNumber;
use prost::Message;

use crate::backend::Backend;
use crate::error::ApiError;
use crate::show::VmPresenter;
use crate::{find_optional_host, show};

/// The most VMs on one page.
const MAX_PAGE_SIZE: u32 = 1000;
/// The most bytes on one page: clients accept 4 MiB by default.
const MAX_PAGE_BYTES: usize = 3 << 20;
/// The most decisions and operations in an explanation.
const MAX_EXPLAIN_ENTRIES: usize = 20;

pub async fn get(backend: &Backend, request: api::GetVmRequest) -> Result<api::Vm, ApiError> {
    backend.catch_up_unless_stale(request.stale).await?;
    backend.read_with_heartbeats(|view, heartbeat_ages| {
        let id = match backend.find_vm(view, &request.id) {
            Ok(id) => id,
            Err(error) => return find_planned_vm(backend, view, &request.id).ok_or(error),
        };
        super::present_one(backend, view, heartbeat_ages, id).ok_or(ApiError::VmNotFound(request.id))
    })
}

pub async fn list(backend: &Backend, request: api::ListVmsRequest) -> Result<api::ListVmsResponse, ApiError> {
    let after = match request.page_token.as_str() {
        "" => Bound::Unbounded,
        token => Bound::Excluded(parse_page_token(token)?),
    };
    for (index, state) in request.states.iter().enumerate() {
        if api::vm::State::try_from(*state).is_err() {
            return Err(ApiError::invalid_field(
                format!("states[{index}]"),
                format!("must be a valid VM state, not {state}"),
            ));
        }
    }
    backend.catch_up_unless_stale(request.stale).await?;
    let size = match request.page_size {
        0 => MAX_PAGE_SIZE,
        size => size.min(MAX_PAGE_SIZE),
    };
    backend.read_with_heartbeats(|view, heartbeat_ages| {
        let host = find_optional_host(view, &request.host)?;
        let presenter = VmPresenter::new(view, heartbeat_ages, &backend.scope);
        let mut answer = api::ListVmsResponse {
            revision: view.revision,
            ..Default::default()
        };
        let mut bytes = 0;
        let mut last = None;
        for (number, Stored { value: id, .. }) in view.numbers.range((after, Bound::Unbounded)) {
            if !backend.scope.can_see_vm(view, *id) {
                continue;
            }
            let placed = view.vms.get(id).and_then(|vm| vm.placement.as_ref());
            if host.is_some() && placed.map(|placement| placement.value.host) != host {
                continue;
            }
            let Some(vm) = presenter.vm(*id) else {
                continue;
            };
            if !request.states.is_empty() && !request.states.contains(&vm.state) {
                continue;
            }
            let has = |(key, value)| vm.spec.as_ref().is_some_and(|spec| spec.labels.get(key) == Some(value));
            if !request.labels.iter().all(has) {
                continue;
            }
            bytes += vm.encoded_len();
            let is_full = answer.vms.len() >= usize::try_from(size).unwrap_or(usize::MAX);
            if let Some(last) = last
                && (is_full || bytes > MAX_PAGE_BYTES)
            {
                answer.next_page_token = page_token(last);
                break;
            }
            answer.vms.push(vm);
            last = Some(*number);
        }
        Ok(answer)
    })
}

fn page_token(number: VmNumber) -> String {
    format!("vmid-{}", number.get())
}

fn parse_page_token(token: &str) -> Result<VmNumber, ApiError> {
    let number = token.strip_prefix("vmid-").and_then(|number| number.parse().ok());
    let number = number.and_then(|number| VmNumber::new(number).ok());
    number.ok_or_else(|| ApiError::invalid_field("page_token", "is invalid: omit it to start from the first page"))
}

pub async fn explain(backend: &Backend, request: api::ExplainVmRequest) -> Result<api::ExplainVmResponse, ApiError> {
    backend.catch_up().await?;
    let voters = *backend.voters.borrow();
    backend.read_with_heartbeats(|view, heartbeat_ages| {
        let presenter = VmPresenter::new(view, heartbeat_ages, &backend.scope);
        // Stored texts were written with the full view.
        let redact = |text: &str| backend.scope.redact_text(view, text);
        let visible = backend.scope.redacted_view(view);
        let view = &*visible;
        let id = backend.find_vm(view, &request.id)?;
        let decisions = view.decisions.values().rev();
        let decisions = decisions.filter(|decision| decision.value.vm == Some(id));
        let verdicts = placement::evaluate_hosts(view, heartbeat_ages, id);
        let mut operations: Vec<_> = view
            .operations
            .values()
            .map(|operation| &operation.value)
            .filter(|operation| operation.vm() == Some(id))
            .collect();
        operations.sort_by_key(|operation| std::cmp::Reverse((operation.created_at_ms, operation.id)));
        Ok(api::ExplainVmResponse {
            vm: presenter.vm(id),
            summary: redact(&explain::vm_state_summary(view, heartbeat_ages, id, voters, wall_ms())),
            decisions: decisions
                .take(MAX_EXPLAIN_ENTRIES)
                .map(show::decision_to_api)
                .map(|decision| api::Decision {
                    text: redact(&decision.text),
                    evidence: decision.evidence.iter().map(|it| redact(it)).collect(),
                    ..decision
                })
                .collect(),
            hosts: verdicts
                .into_iter()
                .map(|verdict| api::HostVerdict {
                    fits: verdict.fits(),
                    host: verdict.host_name,
                    reasons: verdict.reasons,
                    score: verdict.score,
                })
                .collect(),
            operations: operations
                .into_iter()
                .take(MAX_EXPLAIN_ENTRIES)
                .map(|operation| show::redact_operation(show::operation(view, operation), redact))
                .collect(),
        })
    })
}

/// A VM that an operation of the caller is going to create.
fn find_planned_vm(backend: &Backend, view: &ClusterView, reference: &str) -> Option<api::Vm> {
    let mut planned = planned_vms(view).filter(|(.., operation)| backend.scope.can_list_operation(view, operation));
    let (vm, name, operation) = planned.find(|(vm, name, _)| *name == reference || vm.to_string() == reference)?;
    Some(api::Vm {
        id: vm.to_string(),
        name: name.to_owned(),
        state: api::vm::State::Pending.into(),
        reason: "waiting for its disk image".to_owned(),
        operation: operation.id.to_string(),
        ..api::Vm::default()
    })
}

//! Actions on an existing VM. The lifecycle rules admit an action against the stored state, and one transaction that
//! compares this state begins it.

use std::num::NonZeroU64;

use plasmavmc_core::operations::action::VmAction;
use plasmavmc_core::operations::plans;
use plasmavmc_core::operations::workflow::WorkflowBuilder;
use plasmavmc_core::placement::missing_host_resources;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::lifecycle::{Rejection, rejection};
use plasmavmc_core::{migration, plan};
use plasmavmc_proto::api;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Transaction, failpoint, new_operation_id};
use plasmavmc_types::{OperationId, OperationKind, Reason, Task, VmId, VmName};
use uuid::Uuid;

use crate::backend::Backend;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::operations::wait_for_success;
use crate::requests::IdempotencyKey;
use crate::{find_host, operations};

/// The longest timeout that a caller may give an operation.
pub const MAX_TIMEOUT_S: u32 = 24 * 3600;

/// An action, and the VM it is for.
#[derive(Debug, Clone)]
pub struct VmActionRequest {
    pub vm: String,
    pub kind: OperationKind,
    /// Delete the VM even if it runs.
    pub force_delete: bool,
    /// Keep the disks of a deleted VM where they are.
    pub keep_disks: bool,
    /// Where a migration goes; `None`: to the best host.
    pub destination: Option<String>,
    pub bandwidth_mb: Option<NonZeroU64>,
    /// Migrate a VM that is off.
    pub is_cold: bool,
    /// The expected generation; 0: any.
    pub generation: u64,
    /// 0: the default.
    pub timeout_s: u32,
    pub wait: bool,
}

impl VmActionRequest {
    pub fn new(vm: String, kind: OperationKind, wait: bool, timeout_s: u32) -> Self {
        Self {
            vm,
            kind,
            force_delete: false,
            keep_disks: false,
            destination: None,
            bandwidth_mb: None,
            is_cold: false,
            generation: 0,
            timeout_s,
            wait,
        }
    }

    /// An action with the default timeout, for a caller that follows the operation itself.
    pub fn for_vm(vm: VmId, kind: OperationKind) -> Self {
        Self::new(vm.to_string(), kind, false, 0)
    }

    fn migration_request(
        &self,
        view: &ClusterView,
        vm: VmId,
        operation: OperationId,
    ) -> Result<migration::MigrationRequest, ApiError> {
        let to = self.destination.as_ref().map(|host| find_host(view, host));
        Ok(migration::MigrationRequest {
            vm,
            to: to.transpose()?,
            bandwidth_mb: self.bandwidth_mb,
            operation,
        })
    }
}

pub async fn run_action(
    backend: &Backend,
    order: VmActionRequest,
    idempotency_key: IdempotencyKey,
    caller: Caller,
) -> Result<api::Operation, ApiError> {
    if order.timeout_s > MAX_TIMEOUT_S {
        return Err(ApiError::invalid_field(
            "timeout_s",
            format!("must be at most {MAX_TIMEOUT_S}, not {}", order.timeout_s),
        ));
    }
    if order.keep_disks && backend.scope.is_limited() {
        return Err(Rejection::needs_all_vm_access("keep the disks when deleting a VM").into());
    }
    let id = begin_operation(backend, &order, &idempotency_key).await?;
    if order.wait {
        wait_for_success(backend, id, caller).await?;
    }
    operations::get_cached(backend, id)
}

/// The operation, begun by this call or by an earlier one with the same request id.
async fn begin_operation(
    backend: &Backend,
    order: &VmActionRequest,
    idempotency_key: &IdempotencyKey,
) -> Result<OperationId, ApiError> {
    let id = OperationId::from_uuid(Uuid::new_v4());
    let store = backend.with_failpoint(failpoint::ORDER);
    let begun = store.change(|view, heartbeat_ages| {
        if let Some(first) = idempotency_key.previous_operation(view, &backend.scope)? {
            return Ok((None, first));
        }
        let vm = backend.find_vm(view, &order.vm)?;
        let write = if order.is_cold
            && let plan::ColdMigration::NeedsWorkflow(steps) =
                plan_cold_migration(backend, view, heartbeat_ages, order, id)?
        {
            let workflow = plans::cold_migration_workflow(
                WorkflowBuilder::new(&mut new_operation_id),
                view,
                vm,
                steps,
                order.timeout_s,
            );
            backend.admit_operation(view, id, Task::Workflow(workflow), backend.host)?
        } else {
            action_transaction(backend, view, heartbeat_ages, order, id)?.requested_by(backend.requester.as_ref())
        };
        Ok((Some(idempotency_key.record(write, vm, Some(id))), id))
    });
    begun.await
}

fn plan_cold_migration(
    backend: &Backend,
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    order: &VmActionRequest,
    operation: OperationId,
) -> Result<plan::ColdMigration, ApiError> {
    let request = order.migration_request(view, backend.find_vm(view, &order.vm)?, operation)?;
    Ok(plan::migrate_cold(
        &backend.scope.redacted_view(view),
        heartbeat_ages,
        request,
        wall_ms(),
    )?)
}

/// Returns the transaction that begins an action, as the operation with this id.
pub fn action_transaction(
    backend: &Backend,
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    order: &VmActionRequest,
    operation: OperationId,
) -> Result<Transaction, ApiError> {
    let id = backend.find_vm(view, &order.vm)?;
    let now_ms = wall_ms();
    if order.is_cold {
        let plan::ColdMigration::Ready(write) = plan_cold_migration(backend, view, heartbeat_ages, order, operation)?
        else {
            let message = format!("VM {} was started again, or its new replica was lost", view.vm_name(id));
            return Err(rejection(Reason::NotMigratable, message).into());
        };
        return Ok(*write);
    }
    let record = view
        .vm_record(id)
        .ok_or_else(|| ApiError::VmNotFound(order.vm.clone()))?;
    let now = record.generation().get();
    if order.generation != 0 && order.generation != now {
        return Err(Rejection::stale_generation(order.generation, now).into());
    }
    let action = VmAction {
        force_delete: order.force_delete,
        keep_disks: order.keep_disks,
        timeout_s: order.timeout_s,
        ..VmAction::new(id, order.kind)
    };
    let mut admission = action.admit(view, heartbeat_ages)?;
    if matches!(order.kind, OperationKind::Restart { .. }) {
        check_restartable(view, id, &record.spec().name)?;
    }
    let mut migration = None;
    if order.kind == OperationKind::Migrate {
        let request = order.migration_request(view, id, operation)?;
        let visible = backend.scope.redacted_view(view);
        let prepared = migration.insert(migration::prepare_record(&visible, heartbeat_ages, request)?);
        admission.step = migration::first_step_text(view, id, prepared);
    }
    let mut write = action.begin_admitted(view, admission, operation, now_ms)?;
    if let Some(migration) = migration {
        write = migration::begin(write, id, migration);
    }
    Ok(write)
}

/// Refuses to restart a VM that could not start again. Only its host can check the files of its disks.
fn check_restartable(view: &ClusterView, vm: VmId, name: &VmName) -> Result<(), Rejection> {
    let missing = missing_host_resources(view, vm);
    if missing.is_empty() {
        return Ok(());
    }
    let message = format!(
        "VM {name} was not stopped because it would fail to start again: its host {}. Fix this first",
        missing.join(", ")
    );
    Err(rejection(Reason::VmCouldNotStart, message))
}

//! Every action on an existing VM. The rules of the life cycle admit it on the stored state, and one transaction that
//! compares this state begins it.

use std::num::NonZeroU64;

use plasmavmc_core::code::Code;
use plasmavmc_core::lifecycle::{Admission, Rejection, admit, admit_delete};
use plasmavmc_core::placement::lacks_at_home;
use plasmavmc_core::points;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::{migration, plan, visible};
use plasmavmc_proto::api;
use plasmavmc_types::{Migration, OperationId, OperationKind, VmId, VmName, VmRecord};
use uuid::Uuid;

use super::{TRIES, wait_for_done};
use crate::api::backend::Backend;
use crate::api::caller::Caller;
use crate::api::error::ApiError;
use crate::api::requests::Asked;
use crate::api::{find_host, show};
use crate::clock::wall_ms;
use crate::failpoint;
use crate::store::{Transaction, WriteError, commit};

/// The longest timeout that a caller may give an operation.
const LONGEST_S: u32 = 24 * 3600;

/// An action, and the VM it is for.
#[derive(Debug, Clone)]
pub struct Order {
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
    pub waits: bool,
    /// The job that stops the VM to replace its disks, or starts it again.
    pub job: Option<OperationId>,
}

impl Order {
    pub fn new(vm: String, kind: OperationKind, waits: bool, timeout_s: u32) -> Self {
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
            waits,
            job: None,
        }
    }

    fn migration(&self, view: &ClusterView, vm: VmId, operation: OperationId) -> Result<migration::Request, ApiError> {
        let to = self.destination.as_ref().map(|host| find_host(view, host));
        Ok(migration::Request {
            vm,
            to: to.transpose()?,
            bandwidth_mb: self.bandwidth_mb,
            operation,
        })
    }
}

pub async fn act(backend: &Backend, order: Order, asked: Asked, caller: Caller) -> Result<api::Operation, ApiError> {
    if order.timeout_s > LONGEST_S {
        return Err(ApiError::Field {
            field: "timeout_s".to_owned(),
            problem: format!("is {}, at most {LONGEST_S} is allowed", order.timeout_s),
        });
    }
    if order.keep_disks && backend.scope.is_limited() {
        return Err(ApiError::NeedsFullView("keep the disks of a VM that they delete"));
    }
    let id = begun(backend, &order, &asked).await?;
    let operation = match order.waits {
        true => Some(wait_for_done(backend, id, caller).await?),
        false => None,
    };
    backend.cache.read(|view| match operation {
        Some(operation) => Ok(show::operation(view, &operation)),
        None => show::operation_by_id(view, id).ok_or_else(|| ApiError::OperationNotFound(id.to_string())),
    })
}

/// The operation, begun by this call or by an earlier one with the same request id.
async fn begun(backend: &Backend, order: &Order, asked: &Asked) -> Result<OperationId, ApiError> {
    for _ in 0..TRIES {
        backend.catch_up().await?;
        if let Some(first) = asked.answered(backend)? {
            return first.operation.ok_or_else(|| ApiError::RequestOutlived(asked.id()));
        }
        let id = OperationId::from_uuid(Uuid::new_v4());
        let write = match order.is_cold {
            true => cold_move(backend, order, id, asked)?,
            false => {
                let decided = decide(backend, order, id)?;
                let (vm, write) = (decided.vm, decided.write(order, id, asked));
                backend
                    .cache
                    .read(|view| points::note_order(view, vm, (order.kind, order.job), write))?
            }
        };
        match failpoint::ORDER.around(commit(&*backend.kv, write)).await {
            Ok(committed) => {
                backend.reached(committed.revision).await?;
                return Ok(id);
            }
            Err(WriteError::Raced) => {}
            Err(WriteError::Kv(error @ chainfire::kv::KvError::OutcomeUnknown { .. })) => {
                backend.catch_up().await?;
                // The id is unique: if the operation exists, this call created it.
                let is_there = backend.cache.read(|view| view.operations.contains_key(&id));
                return if is_there { Ok(id) } else { Err(error.into()) };
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(ApiError::Contended { tries: TRIES })
}

fn cold_move(backend: &Backend, order: &Order, operation: OperationId, asked: &Asked) -> Result<Transaction, ApiError> {
    backend.look(|view, heard| {
        let vm = backend.find_vm(view, &order.vm)?;
        let request = order.migration(view, vm, operation)?;
        let write = plan::move_cold(&backend.scope.told(view), heard, request, wall_ms())?;
        Ok(asked.note(write, vm, Some(operation)))
    })
}

struct Decided {
    vm: VmId,
    name: VmName,
    admission: Admission,
    migration: Option<Migration>,
}

fn decide(backend: &Backend, order: &Order, operation: OperationId) -> Result<Decided, ApiError> {
    backend.look(|view, heard| {
        let id = backend.find_vm(view, &order.vm)?;
        let not_found = || ApiError::VmNotFound(order.vm.clone());
        let vm = view.vms.get(&id).ok_or_else(not_found)?;
        let record = &vm.record.as_ref().ok_or_else(not_found)?.value;
        let now = record.generation().get();
        if order.generation != 0 && order.generation != now {
            let asked = order.generation;
            return Err(ApiError::StaleGeneration { asked, now });
        }
        let (open, shown) = (view.open_operations(id), visible::vm(view, heard, id));
        let mut admission = match order.kind {
            OperationKind::Delete => admit_delete(order.force_delete, vm, &open, &shown)?,
            kind => admit(kind, vm, &open, &shown)?,
        };
        if matches!(order.kind, OperationKind::Restart { .. }) {
            refuse_last_stop(view, id, &record.spec().name)?;
        }
        if order.keep_disks {
            admission.record = admission.record.map(VmRecord::keeping_disks);
        }
        let mut migration = None;
        if order.kind == OperationKind::Migrate {
            let request = order.migration(view, id, operation)?;
            let prepared = migration.insert(migration::prepare(&backend.scope.told(view), heard, request)?);
            admission.step = migration::first_step(view, id, prepared);
        }
        Ok(Decided {
            migration,
            vm: id,
            name: record.spec().name.clone(),
            admission,
        })
    })
}

/// Refuses to restart a VM that could not start again. Only its host can check the files of its disks.
fn refuse_last_stop(view: &ClusterView, vm: VmId, name: &VmName) -> Result<(), Rejection> {
    let lacks = lacks_at_home(view, vm);
    if lacks.is_empty() {
        return Ok(());
    }
    let message = format!(
        "VM {name} is not stopped, because it could not start again: its host {}. Correct that first",
        lacks.join(", ")
    );
    Err(Rejection {
        code: Code::FailedPrecondition,
        reason: "VM_COULD_NOT_START",
        message,
        operation: None,
    })
}

impl Decided {
    fn write(self, order: &Order, id: OperationId, asked: &Asked) -> Transaction {
        let Self {
            vm,
            name,
            admission,
            migration,
        } = self;
        let now_ms = wall_ms();
        let mut operation = admission.operation(id, order.kind, vm, name, now_ms);
        if order.timeout_s > 0 {
            operation.deadline_ms = now_ms.saturating_add(u64::from(order.timeout_s) * 1000);
        }
        let write = admission.into_change(operation);
        let write = migration
            .into_iter()
            .fold(write, |write, it| migration::begin(write, vm, it));
        asked.note(write, vm, Some(id))
    }
}

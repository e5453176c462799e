//! Stores an operation on disks or a repository, for the host that carries it out.

use plasmavmc_core::snapshots::VmDisks;
use plasmavmc_core::snapshots::disk_move::check_stays_protected;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_store::new_operation_id;
use plasmavmc_types::{DiskTask, HostId, PoolName, Task, VmId};

use crate::operations::get_cached;
use crate::requests::IdempotencyKey;
use crate::{ApiError, Backend};

/// Submits the operation that `choose` returns, unless this request has already submitted one.
pub async fn submit(
    backend: &Backend,
    key: &IdempotencyKey,
    choose: impl Fn(&ClusterView) -> Result<(Task, HostId), ApiError> + Send + Sync,
) -> Result<api::Operation, ApiError> {
    let submitted = backend.engine.submit::<ApiError>(|view, _, id| {
        if let Some(first) = key.previous_operation(view, &backend.scope)? {
            return Ok((None, first));
        }
        let (task, host) = choose(view)?;
        let vm = task.vm().map(|(vm, _)| vm);
        let write = backend.admit_operation(view, id, task.clone(), host)?;
        let write = match &task {
            Task::Disks {
                vm,
                work: DiskTask::Snapshot { .. },
                ..
            } => backend.scope.charge_snapshot_quota(view, *vm, write)?,
            Task::Disks {
                vm,
                work: DiskTask::Move { disks, pool },
                ..
            } => backend.scope.charge_move_quota(view, *vm, disks, pool, write)?,
            _ => write,
        };
        let write = vm.into_iter().fold(write, |write, vm| key.record(write, vm, Some(id)));
        Ok((Some(write), id))
    });
    get_cached(backend, submitted.await?)
}

/// The same for a VM that the caller names.
pub async fn submit_for_vm(
    backend: &Backend,
    (key, vm): (&IdempotencyKey, &str),
    work: impl Fn(&ClusterView) -> Result<DiskTask, ApiError> + Send + Sync,
) -> Result<api::Operation, ApiError> {
    submit(backend, key, |view| {
        Ok((disk_task(view, backend.find_vm(view, vm)?, work(view)?)?, backend.host))
    })
    .await
}

pub async fn move_disks(backend: &Backend, mut request: api::MoveVmDisksRequest) -> Result<api::Operation, ApiError> {
    let key = IdempotencyKey::new("MoveVmDisks", &std::mem::take(&mut request.request_id), &request)?;
    let disks: std::collections::BTreeSet<_> = request
        .disks
        .iter()
        .map(|name| name.parse())
        .collect::<Result<_, _>>()?;
    let (disks, pool): (_, PoolName) = (Vec::from_iter(disks), request.pool.parse()?);
    submit_for_vm(backend, (&key, &request.id), |view| {
        // Refuses now what the host would refuse in its first step.
        let found = VmDisks::for_vm(view, backend.find_vm(view, &request.id)?)?;
        let work = DiskTask::Move {
            disks: disks.clone(),
            pool: pool.clone(),
        };
        found.admit_operation(&work)?;
        let record = found.admit_move(new_operation_id(), &disks, &pool)?;
        let moved = found.moved_spec(&record, *backend.voters.borrow())?;
        if !request.allow_unprotected {
            check_stays_protected(&moved)?;
        }
        Ok(work)
    })
    .await
}

pub fn disk_task(view: &ClusterView, vm: VmId, work: DiskTask) -> Result<Task, ApiError> {
    let name = VmDisks::for_vm(view, vm)?.record.value.spec().name.clone();
    Ok(Task::Disks { vm, name, work })
}

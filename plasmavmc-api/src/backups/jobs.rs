//! Stores an operation on disks or a repository, for the host that carries it out.

use plasmavmc_core::snapshots::AtHome;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_types::{DiskWork, HostId, Task, VmId};

use crate::operations::shown;
use crate::requests::Asked;
use crate::{ApiError, Backend};

/// Begins the job that `choose` names, unless this request has begun one before.
pub async fn begin(
    backend: &Backend,
    asked: &Asked,
    choose: impl Fn(&ClusterView) -> Result<(Task, HostId), ApiError> + Send + Sync,
) -> Result<api::Operation, ApiError> {
    let begun = backend.engine.submit::<ApiError>(|view, _, id| {
        if let Some(first) = asked.operation(view, &backend.scope)? {
            return Ok((None, first));
        }
        let (task, host) = choose(view)?;
        let vm = task.vm().map(|(vm, _)| vm);
        let is_snapshot = matches!(
            &task,
            Task::Disks {
                work: DiskWork::Snapshot { .. },
                ..
            }
        );
        let mut write = backend.admit(view, id, task, host)?;
        if let Some(vm) = vm.filter(|_| is_snapshot) {
            write = backend.scope.charged_snapshot(view, vm, write)?;
        }
        let write = vm.into_iter().fold(write, |write, vm| asked.note(write, vm, Some(id)));
        Ok((Some(write), id))
    });
    shown(backend, begun.await?)
}

/// The same for a VM that the caller names.
pub async fn begin_for(
    backend: &Backend,
    (asked, vm): (&Asked, &str),
    work: impl Fn(&ClusterView) -> Result<DiskWork, ApiError> + Send + Sync,
) -> Result<api::Operation, ApiError> {
    begin(backend, asked, |view| {
        Ok((task_of(view, backend.find_vm(view, vm)?, work(view)?)?, backend.host))
    })
    .await
}

pub fn task_of(view: &ClusterView, vm: VmId, work: DiskWork) -> Result<Task, ApiError> {
    let name = AtHome::of(view, vm)?.record.value.spec().name.clone();
    Ok(Task::Disks { vm, name, work })
}

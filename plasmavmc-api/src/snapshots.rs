//! `plasmavmc.SnapshotService`.

use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::lineage;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::api::snapshot_service_server::SnapshotService;
use plasmavmc_proto::api::{
    CreateSnapshotRequest, DeleteSnapshotRequest, DeleteSnapshotResponse, ListSnapshotsRequest, ListSnapshotsResponse,
    Operation, RevertSnapshotRequest, ScrubVmRequest,
};
use plasmavmc_types::{Consistency, DiskTask, ReplacedDisks, ShortName, Snapshot};
use tonic::{Request, Response};

use crate::backups::parse_name;
use crate::backups::submit::submit_for_vm;
use crate::error::{RpcResult, to_rpc_result};
use crate::requests::IdempotencyKey;
use crate::vms::snapshot_hosts::{list_if_unreported, snapshots_by_host};
use crate::{Api, ApiError};

const MAX_DESCRIPTION_BYTES: usize = 500;

fn replaced_disks_snapshot(replaced: &ReplacedDisks) -> Option<Snapshot> {
    Some(Snapshot {
        name: ShortName::new(ReplacedDisks::SNAPSHOT_NAME).ok()?,
        description: "the disks before the last restore or revert; deleted after a day".to_owned(),
        operation: replaced.operation,
        created_at_ms: replaced.at_ms,
        consistency: Consistency::Crash,
        volumes: Vec::new(),
        on_replicas: false,
        hosts: [].into(),
    })
}

#[tonic::async_trait]
impl SnapshotService for Api {
    async fn create_snapshot(&self, request: Request<CreateSnapshotRequest>) -> RpcResult<Operation> {
        let (backend, mut request) = (self.backend(&request)?, request.into_inner());
        let idempotency_key =
            IdempotencyKey::new("CreateSnapshot", &std::mem::take(&mut request.request_id), &request)?;
        if request.description.len() > MAX_DESCRIPTION_BYTES {
            let problem = format!("must be at most {MAX_DESCRIPTION_BYTES} bytes long");
            return Err(ApiError::invalid_field("description", problem).into());
        }
        let work = DiskTask::Snapshot {
            snapshot: parse_name("snapshot", &request.snapshot)?,
            description: request.description,
        };
        to_rpc_result(submit_for_vm(&backend, (&idempotency_key, &request.id), |_| Ok(work.clone())).await)
    }

    async fn list_snapshots(&self, request: Request<ListSnapshotsRequest>) -> RpcResult<ListSnapshotsResponse> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        let vm = backend.read_view(|view| backend.find_vm(view, &request.get_ref().id))?;
        let points = backend.read_view(|view| snapshots::restore_points(view, vm));
        let mut snapshots = points.snapshots.clone();
        snapshots.extend(points.replaced.as_ref().and_then(replaced_disks_snapshot));
        let holders = if snapshots.is_empty() {
            Vec::new()
        } else {
            snapshots_by_host(&*self.member()?, vm).await
        };
        let to_api = |snapshot: Snapshot| {
            let name = snapshot.name.to_string();
            let hosts = holders.iter().filter(|(_, snapshots)| snapshots.contains(&name));
            api::Snapshot {
                hosts: hosts.map(|(host, _)| host.clone()).collect(),
                name,
                parent: lineage::parent(&points, snapshot.operation).map_or_else(String::new, |it| it.name.to_string()),
                is_current: lineage::current(&points).is_some_and(|it| it.operation == snapshot.operation),
                description: snapshot.description,
                created_at_ms: snapshot.created_at_ms,
                consistency: snapshot.consistency.as_str().to_owned(),
            }
        };
        let snapshots = snapshots.into_iter().map(to_api).collect();
        Ok(Response::new(ListSnapshotsResponse { snapshots }))
    }

    async fn revert_snapshot(&self, request: Request<RevertSnapshotRequest>) -> RpcResult<Operation> {
        let (backend, mut request) = (self.backend(&request)?, request.into_inner());
        let idempotency_key =
            IdempotencyKey::new("RevertSnapshot", &std::mem::take(&mut request.request_id), &request)?;
        let snapshot = parse_name("snapshot", &request.snapshot)?;
        let work = DiskTask::Revert {
            snapshot,
            may_discard: request.discard_undo,
        };
        let listings = list_if_unreported(&*self.member()?, &backend, &request.id, &request.snapshot).await;
        let checked = |view: &ClusterView| {
            let vm = backend.find_vm(view, &request.id)?;
            snapshots::check_on_vm_host(view, vm, &request.snapshot, &listings)?;
            Ok(work.clone())
        };
        to_rpc_result(submit_for_vm(&backend, (&idempotency_key, &request.id), checked).await)
    }

    async fn scrub_vm(&self, request: Request<ScrubVmRequest>) -> RpcResult<Operation> {
        let backend = self.backend(&request)?;
        let mut request = request.into_inner();
        let key = IdempotencyKey::new("ScrubVm", &std::mem::take(&mut request.request_id), &request)?;
        let work = if request.accept_damage {
            DiskTask::AcceptDamage
        } else {
            DiskTask::Scrub
        };
        to_rpc_result(submit_for_vm(&backend, (&key, &request.id), |_| Ok(work.clone())).await)
    }

    async fn delete_snapshot(&self, request: Request<DeleteSnapshotRequest>) -> RpcResult<DeleteSnapshotResponse> {
        let (backend, request) = (self.backend(&request)?, request.into_inner());
        let name = parse_name("snapshot", &request.snapshot)?;
        let delete = |view: &ClusterView| {
            let vm = backend.find_vm(view, &request.id)?;
            if snapshots::replaced_disks(view, vm, &name).is_some() {
                return Ok((
                    snapshots::edit_restore_points(view, vm, |points| points.replaced = None),
                    None,
                ));
            }
            let (index, _) = snapshots::find(view, vm, &name)?;
            let write = snapshots::edit_restore_points(view, vm, |points| drop(points.snapshots.remove(index)));
            Ok((write, snapshots::retained_space_reason(view, vm, index)))
        };
        let warning = backend.change_returning(delete).await?.unwrap_or_default();
        Ok(Response::new(DeleteSnapshotResponse { warning }))
    }
}

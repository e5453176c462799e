//! `plasmavmc.SnapshotService`, and its jobs.

use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::points;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::snapshot_service_server::SnapshotService;
use plasmavmc_proto::api::{
    self, CreateSnapshotRequest, DeleteSnapshotRequest, DeleteSnapshotResponse, ListSnapshotsRequest,
    ListSnapshotsResponse, Operation, RevertSnapshotRequest,
};
use plasmavmc_proto::node::LayersRequest;
use plasmavmc_types::{Consistency, DiskWork, ReplacedDisks, RestorePoints, ShortName, Snapshot, VmId};
use tonic::{Request, Response, Status};

use super::jobs::{DiskJob, begin_for};
use super::restore::replace_disks;
use super::{disks_of, name_in};
use crate::api::requests::Asked;
use crate::api::{Api, ApiError, Member};
use crate::peers;

const MAX_DESCRIPTION_BYTES: usize = 500;
const HOST_WITHIN: Duration = Duration::from_secs(3);

pub async fn take(job: &DiskJob, vm: VmId, name: &ShortName, description: &str) -> Result<String, ApiError> {
    job.step("seals its disks", 0);
    let sealed = disks_of(&job.place)?.seal(vm, job.id, true).await?;
    let snapshot = Snapshot {
        name: name.clone(),
        description: description.to_owned(),
        job: job.id,
        created_at_ms: sealed.at_ms,
        consistency: sealed.consistency,
        volumes: sealed
            .disks
            .values()
            .filter_map(|sealed| sealed.disk.own_volume())
            .collect(),
        on_replicas: sealed.on_replicas,
        hosts: [job.backend().host].into(),
    };
    let add = |view: &ClusterView| {
        // A migration that has begun since may not have taken the new layers along.
        let home = disks_of(&job.place)?.at_home(view, vm)?;
        Ok(home.edit(|points| points.snapshots.push(snapshot.clone())))
    };
    job.commit(add).await?;
    let mut told = vec![sealed.consistency.sentence().to_owned()];
    if sealed.spec.is_replicated() && !sealed.on_replicas {
        told.push("no replica was in sync, so only this host has the snapshot".to_owned());
    }
    let others = sealed
        .spec
        .written_disks()
        .filter(|disk| !sealed.disks.contains_key(disk.name.as_str()));
    told.extend(others.map(|disk| format!("disk {} is left out", disk.name)));
    Ok(told.join("; "))
}

pub async fn revert(job: &DiskJob, vm: VmId, name: &ShortName) -> Result<String, ApiError> {
    if let Some(replaced) = job.backend().cache.read(|view| points::replaced(view, vm, name)) {
        disks_of(&job.place)?.stage_undo(vm, job.id, &replaced).await?;
        return replace_disks(job, vm, move |_| Ok(replaced.snapshots.clone())).await;
    }
    let (_, snapshot) = job.backend().cache.read(|view| points::find(view, vm, name))?;
    let newer = disks_of(&job.place)?.stage_revert(vm, job.id, &snapshot).await?;
    // It may be deleted at any time.
    let name = name.clone();
    let up_to_it = move |view: &ClusterView| {
        let mut snapshots = points::of(view, vm).snapshots;
        snapshots.truncate(points::find(view, vm, &name)?.0 + 1);
        Ok(snapshots)
    };
    let started = replace_disks(job, vm, up_to_it).await?;
    let newer = newer
        .iter()
        .map(|disk| format!("disk {disk} is newer than the snapshot, and stays as it is"));
    Ok(std::iter::once(started).chain(newer).collect::<Vec<_>>().join("; "))
}

fn as_snapshot(replaced: &ReplacedDisks) -> Option<Snapshot> {
    Some(Snapshot {
        name: ShortName::new(ReplacedDisks::NAME).ok()?,
        description: "the disks before the last restore or revert; deleted after a day".to_owned(),
        job: replaced.job,
        created_at_ms: replaced.at_ms,
        consistency: Consistency::Crash,
        volumes: Vec::new(),
        on_replicas: false,
        hosts: [].into(),
    })
}

/// The names of the hosts with disks of a VM that answer, each with the snapshots that it has.
async fn holders(place: &Member, vm: VmId) -> Vec<(String, Vec<String>)> {
    let hosts: Vec<_> = place.backend.cache.read(|view| {
        let known = view.vms.get(&vm);
        let has_copy = |host| {
            known
                .and_then(|vm| vm.copies.as_ref())
                .is_some_and(|it| it.value.copies.contains_key(&host))
        };
        let hosts =
            peers::hosts(view).filter(|(host, ..)| known.is_some_and(|vm| vm.concerns(*host)) || has_copy(*host));
        hosts
            .map(|(_, name, address)| (name.to_string(), address.clone()))
            .collect()
    });
    let asks = hosts.into_iter().map(|(name, address)| async move {
        let request = LayersRequest { vm: vm.to_string() };
        let call = |mut server: peers::Server| async move { server.list_layers(request).await };
        Some((
            name,
            peers::ask(&place.tls.connects, &address, HOST_WITHIN, call)
                .await
                .ok()?
                .snapshots,
        ))
    });
    join_all(asks).await.into_iter().flatten().collect()
}

#[tonic::async_trait]
impl SnapshotService for Api {
    async fn create_snapshot(&self, request: Request<CreateSnapshotRequest>) -> Result<Response<Operation>, Status> {
        let (backend, mut request) = (self.backend(&request)?, request.into_inner());
        let asked = Asked::new("CreateSnapshot", &std::mem::take(&mut request.request_id), &request)?;
        if request.description.len() > MAX_DESCRIPTION_BYTES {
            let (field, problem) = (
                "description".to_owned(),
                format!("has more than {MAX_DESCRIPTION_BYTES} bytes"),
            );
            return Err(ApiError::Field { field, problem }.into());
        }
        let work = DiskWork::Snapshot {
            snapshot: name_in("snapshot", &request.snapshot)?,
            description: request.description,
        };
        Ok(Response::new(
            begin_for(&backend, (&asked, &request.id), |_| Ok(work.clone())).await?,
        ))
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListSnapshotsResponse>, Status> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        let vm = backend
            .cache
            .read(|view| backend.find_vm(view, &request.get_ref().id))?;
        let RestorePoints {
            mut snapshots,
            replaced,
            ..
        } = backend.cache.read(|view| points::of(view, vm));
        snapshots.extend(replaced.as_ref().and_then(as_snapshot));
        let holders = if snapshots.is_empty() {
            Vec::new()
        } else {
            holders(&*self.place()?, vm).await
        };
        let shown = |snapshot: Snapshot| {
            let name = snapshot.name.to_string();
            let hosts = holders.iter().filter(|(_, snapshots)| snapshots.contains(&name));
            api::Snapshot {
                hosts: hosts.map(|(host, _)| host.clone()).collect(),
                name,
                description: snapshot.description,
                created_at_ms: snapshot.created_at_ms,
                consistency: snapshot.consistency.word().to_owned(),
            }
        };
        let snapshots = snapshots.into_iter().map(shown).collect();
        Ok(Response::new(ListSnapshotsResponse { snapshots }))
    }

    async fn revert_snapshot(&self, request: Request<RevertSnapshotRequest>) -> Result<Response<Operation>, Status> {
        let (backend, mut request) = (self.backend(&request)?, request.into_inner());
        let asked = Asked::new("RevertSnapshot", &std::mem::take(&mut request.request_id), &request)?;
        let snapshot = name_in("snapshot", &request.snapshot)?;
        let work = DiskWork::Revert { snapshot };
        Ok(Response::new(
            begin_for(&backend, (&asked, &request.id), |_| Ok(work.clone())).await?,
        ))
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Result<Response<DeleteSnapshotResponse>, Status> {
        let (backend, request) = (self.backend(&request)?, request.into_inner());
        let name = name_in("snapshot", &request.snapshot)?;
        let delete = |view: &ClusterView| {
            let vm = backend.find_vm(view, &request.id)?;
            if points::replaced(view, vm, &name).is_some() {
                return Ok((points::edit(view, vm, |points| points.replaced = None), None));
            }
            let (index, _) = points::find(view, vm, &name)?;
            let write = points::edit(view, vm, |points| drop(points.snapshots.remove(index)));
            Ok((write, points::why_space_stays(view, vm, index)))
        };
        let warning = backend.change_to(delete).await?.unwrap_or_default();
        Ok(Response::new(DeleteSnapshotResponse { warning }))
    }
}

//! Lists and deletes the volumes in the pools of this host.
//!
//! Before a deletion, the host first looks at the file and at QEMU's locks, and only then reads the latest records. A
//! file is created after the record of its VM, so no new disk looks abandoned.

use plasmavmc_api::error::ApiError;
use plasmavmc_api::volumes::{
    check_unused, find_detached, not_deletable_error, not_found, parse_aside_file, parse_volume_file,
};
use plasmavmc_core::vms::volumes::may_remove_rest;
use plasmavmc_kvm::machine::QemuPhase;
use plasmavmc_proto::api::{DeleteVolumeRequest, ListVolumesRequest, ListVolumesResponse, PoolVolume};
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{Disk, PoolName, VmId, Volume};
use tonic::Code;

use super::LocalNode;
use crate::agent::pool_volumes::VolumeError;
use plasmavmc_disks::pools::driver::{DriverError, VolumeInfo};

const LOCK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// The name of the disk that uses this volume in a VM running on this host; empty if none.
fn attached_disk_name(local: &LocalNode, volume: &Volume, vm: VmId) -> String {
    let Ok(machine) = local.consoles.machine(vm) else {
        return String::new();
    };
    let state = machine.state().borrow().clone();
    let uses_volume = |disk: &&Disk| disk.own_volume().as_ref() == Some(volume);
    match state.spec.disks.iter().find(uses_volume) {
        Some(disk) if !matches!(state.phase, QemuPhase::Gone(_)) => disk.name.to_string(),
        _ => String::new(),
    }
}

/// The volumes in the pools of this host.
pub(super) async fn list(local: &LocalNode, request: &ListVolumesRequest) -> Result<ListVolumesResponse, ApiError> {
    let volumes = local.volumes.as_ref().ok_or(ApiError::Witness)?;
    let pool = match request.pool.as_str() {
        "" => None,
        pool => Some(PoolName::new(pool)?),
    };
    let (found, missing) = volumes.list(pool.as_ref(), !request.host.is_empty()).await;
    let to_proto = |found: VolumeInfo| PoolVolume {
        pool: found.volume.pool.to_string(),
        name: found
            .aside_name
            .clone()
            .unwrap_or_else(|| found.volume.file_name(found.vm)),
        is_aside: found.aside_name.is_some(),
        size_mb: found.size_bytes.map_or(0, |bytes| bytes.div_ceil(1 << 20)),
        used_bytes: found.used_bytes,
        disk: match found.aside_name {
            Some(_) => String::new(),
            None => attached_disk_name(local, &found.volume, found.vm),
        },
        ..PoolVolume::default()
    };
    Ok(ListVolumesResponse {
        volumes: found.into_iter().map(to_proto).collect(),
        missing: missing.iter().map(|error| error_chain(error)).collect(),
        ..Default::default()
    })
}

/// Deletes a volume, or a file that was moved aside, in a pool of this host.
pub(super) async fn delete(local: &LocalNode, request: &DeleteVolumeRequest) -> Result<(), ApiError> {
    let volumes = local.volumes.as_ref().ok_or(ApiError::Witness)?;
    let aside = parse_aside_file(&request.pool, &request.name);
    let is_aside = aside.is_some();
    let parsed = aside.or_else(|| parse_volume_file(&request.pool, &request.name));
    let (volume, vm) = parsed.ok_or_else(|| not_found(request, Vec::new()))?;
    let failed = |error: VolumeError| {
        let code = match error {
            VolumeError::Driver(DriverError::Refused(_)) => Code::FailedPrecondition,
            _ => Code::Unavailable,
        };
        not_deletable_error(&volume, code, error_chain(&error))
    };
    let (pool, name) = (&volume.pool, request.name.as_str());
    if is_aside {
        if !volumes.has_aside_file(pool, name).await.map_err(failed)? {
            return Err(not_found(request, Vec::new()));
        }
        local.backend.catch_up().await?;
        let with_rest = local.backend.cache.read(|view| may_remove_rest(view, vm, &volume));
        let with_rest = with_rest && local.backend.cache.unreadable_count() == 0;
        return volumes.remove(pool, name, vm, with_rest).await.map_err(failed);
    }
    local.backend.catch_up().await?;
    if local.backend.cache.read(|view| find_detached(view, request).is_some()) {
        // The VM's host is asked first, so no guest writes to this replica any more.
        volumes.close_replica(&volume, vm).await.map_err(failed)?;
    }
    // A merge that has begun before the disk was removed still has it open, and ends now. A resync may keep the lock.
    let locks = local.disks.as_ref().map(|disks| &disks.context.vm_locks);
    let lock = futures::future::OptionFuture::from(locks.map(|locks| locks.lock(vm)));
    let _lock = tokio::time::timeout(LOCK_TIMEOUT, lock).await;
    if !volumes.has_unopened_volume(&volume, vm).await.map_err(failed)? {
        // Another host that shares the pool may have been quicker.
        volumes.notify_deleted(volume, vm).await;
        return Err(not_found(request, Vec::new()));
    }
    // The record is read after the file: a file is created only after the record of its VM.
    local.backend.catch_up().await?;
    let with_rest = local.backend.cache.read(|view| {
        check_unused(view, request)?;
        Ok::<_, ApiError>(may_remove_rest(view, vm, &volume))
    })?;
    if local.backend.cache.unreadable_count() > 0 {
        let why = "its host cannot read some records written by a newer version: upgrade that host first";
        return Err(not_deletable_error(&volume, Code::FailedPrecondition, why.to_owned()));
    }
    volumes.remove(pool, name, vm, with_rest).await.map_err(failed)?;
    volumes.notify_deleted(volume, vm).await;
    Ok(())
}

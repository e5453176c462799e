//! Lists and deletes the volumes in the pools of this host.

use plasmavmc_api::error::ApiError;
use plasmavmc_api::volumes::{check_free, named, not_found, stays};
use plasmavmc_core::vms::volumes::is_gone;
use plasmavmc_kvm::machine::Phase;
use plasmavmc_proto::api::{DeleteVolumeRequest, ListVolumesRequest, ListVolumesResponse, PoolVolume};
use plasmavmc_store::chain::chain;
use plasmavmc_types::{Disk, PoolName, VmId, Volume};
use tonic::Code;

use super::Host;
use crate::agent::pool_volumes::{Found, VolumeError};

/// The disk with this volume that a VM on this host has now; empty: none.
fn open_disk(place: &Host, volume: &Volume, vm: VmId) -> String {
    let Ok(machine) = place.consoles.machine(vm) else {
        return String::new();
    };
    let state = machine.state().borrow().clone();
    let is_meant = |disk: &&Disk| disk.own_volume().as_ref() == Some(volume);
    match state.spec.disks.iter().find(is_meant) {
        Some(disk) if !matches!(state.phase, Phase::Gone(_)) => disk.name.to_string(),
        _ => String::new(),
    }
}

/// The volumes in the pools of this host.
pub(super) async fn list_here(place: &Host, request: &ListVolumesRequest) -> Result<ListVolumesResponse, ApiError> {
    let volumes = place.volumes.as_ref().ok_or(ApiError::Witness)?;
    let pool = match request.pool.as_str() {
        "" => None,
        pool => Some(PoolName::new(pool)?),
    };
    let (found, missing) = volumes.list(pool.as_ref()).await;
    let told = |found: Found| PoolVolume {
        pool: found.volume.pool.to_string(),
        name: found.volume.file_name(found.vm),
        size_mb: found.size_bytes.map_or(0, |bytes| bytes.div_ceil(1 << 20)),
        used_bytes: found.used_bytes,
        disk: open_disk(place, &found.volume, found.vm),
        ..PoolVolume::default()
    };
    Ok(ListVolumesResponse {
        volumes: found.into_iter().map(told).collect(),
        missing: missing.iter().map(|error| chain(error)).collect(),
    })
}

/// Deletes a volume in a pool of this host.
pub(super) async fn delete_here(place: &Host, request: &DeleteVolumeRequest) -> Result<(), ApiError> {
    let volumes = place.volumes.as_ref().ok_or(ApiError::Witness)?;
    let (volume, vm) = named(&request.pool, &request.name).ok_or_else(|| not_found(request, Vec::new()))?;
    let failed = |error: VolumeError| {
        let code = match error {
            VolumeError::Used(_) => Code::FailedPrecondition,
            _ => Code::Unavailable,
        };
        stays(&volume, code, chain(&error))
    };
    if !volumes.has_unused(&volume, vm).await.map_err(failed)? {
        // Another host that shares the pool may have been quicker.
        volumes.forget(volume, vm).await;
        return Err(not_found(request, Vec::new()));
    }
    // The record is read after the file: a file is created only after the record of its VM.
    place.backend.catch_up().await?;
    let is_gone = place.backend.cache.read(|view| {
        check_free(view, request)?;
        Ok::<_, ApiError>(is_gone(view, vm))
    })?;
    if place.backend.cache.problems() > 0 {
        let why = "its host cannot read some records written by a newer version: upgrade that host first";
        return Err(stays(&volume, Code::FailedPrecondition, why.to_owned()));
    }
    volumes.remove(&volume, vm, is_gone).await.map_err(failed)?;
    volumes.forget(volume, vm).await;
    Ok(())
}

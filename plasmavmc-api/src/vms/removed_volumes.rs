//! A volume that was removed from a VM stays on its host when the VM moves. Only the pools know which host that is.

use std::collections::BTreeSet;

use plasmavmc_core::replicas::record::detached_volumes;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::volume_service_server::VolumeService;
use plasmavmc_proto::api::{ListVolumesRequest, ListVolumesResponse, UpdateVmRequest};
use plasmavmc_types::{VmId, Volume};
use tonic::{Request, Status};

use super::update::{check_request_size, parse_update};
use crate::{Api, ApiError, Backend};

/// Refuses an update that gives a VM such a volume again on another host.
pub async fn check_update(api: &Api, backend: &Backend, request: &UpdateVmRequest) -> Result<(), Status> {
    check_request_size(request)?;
    let readded = backend.read_view(|view| {
        // The update itself says what is wrong with the request. Whether it is admitted may change until then.
        let visible = backend.scope.redacted_view(view);
        let vm = backend.find_vm(&visible, &request.id).ok()?;
        let spec = parse_update(&visible, view.vm_record(vm)?.spec(), request).ok()?;
        ReaddedVolumes::find(view, vm, &spec.own_volumes())
    });
    let Some(readded) = readded else {
        return Ok(());
    };
    let listed = api.list_volumes(Request::new(ListVolumesRequest::default())).await?;
    Ok(readded.check(listed.get_ref(), "disks")?)
}

/// Volumes that were removed from a VM, and that it is to get again.
pub struct ReaddedVolumes {
    vm: VmId,
    volumes: BTreeSet<Volume>,
    /// The name of the VM's host.
    host: String,
}

impl ReaddedVolumes {
    /// `None`: there are none among the `desired` volumes.
    pub fn find(view: &ClusterView, vm: VmId, desired: &BTreeSet<Volume>) -> Option<Self> {
        let volumes = &detached_volumes(view, vm) & desired;
        let host = view.host_name(view.vms.get(&vm)?.host()?);
        (!volumes.is_empty()).then_some(Self { vm, volumes, host })
    }

    /// Refuses this field of a request if one of them is on another host.
    pub fn check(&self, listed: &ListVolumesResponse, field: &str) -> Result<(), ApiError> {
        let mut volumes = self.volumes.iter();
        match volumes.find_map(|volume| why_elsewhere(listed, self.vm, volume, &self.host)) {
            Some(problem) => Err(ApiError::invalid_field(field, problem)),
            None => Ok(()),
        }
    }
}

/// The hosts that have listed a volume of a VM.
pub fn holders<'a>(listed: &'a ListVolumesResponse, vm: VmId, volume: &Volume) -> &'a [String] {
    let name = volume.file_name(vm);
    let found = listed
        .volumes
        .iter()
        .find(|it| it.pool == volume.pool.as_str() && it.name == name);
    found.map(|found| found.hosts.as_slice()).unwrap_or_default()
}

/// `None`: the VM's host may have the volume, or no host has it.
fn why_elsewhere(listed: &ListVolumesResponse, vm: VmId, volume: &Volume, host: &str) -> Option<String> {
    let hosts = holders(listed, vm, volume);
    if hosts.iter().any(|other| other == host) || listed.missing_by_host.contains_key(host) {
        return None;
    }
    let place = match hosts.first() {
        Some(other) => format!("is on host {other}"),
        None => format!("may be on a host that cannot be asked ({})", listed.missing.first()?),
    };
    Some(format!(
        "include {volume}, which was removed from the VM earlier, and {place}: migrate the VM to that host first, or \
         delete the volume to get an empty disk"
    ))
}

#[cfg(test)]
mod tests {
    use plasmavmc_proto::api::PoolVolume;
    use plasmavmc_store::samples::vm_id;

    use super::*;

    #[test]
    fn a_removed_volume_is_added_again_only_on_a_host_that_may_have_it() {
        let (volume, vm) = Volume::from_file_name(&"default".parse().unwrap(), &format!("data.{}", vm_id(1))).unwrap();
        let check = |hosts: &[&str], missing: &[&str], expected: &str| {
            let found = PoolVolume {
                pool: "default".to_owned(),
                name: volume.file_name(vm),
                hosts: hosts.iter().map(ToString::to_string).collect(),
                ..PoolVolume::default()
            };
            let listed = ListVolumesResponse {
                volumes: vec![found],
                missing: missing.iter().map(|host| format!("{host} is off")).collect(),
                missing_by_host: missing.iter().map(|host| (host.to_string(), String::new())).collect(),
            };
            let why = why_elsewhere(&listed, vm, &volume, "h1").unwrap_or_default();
            assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{why}");
        };
        check(&["h2"], &[], "is on host h2: migrate the VM");
        check(&[], &["h2"], "cannot be asked (h2 is off)");
        check(&["h1", "h2"], &[], "");
        check(&["h2"], &["h1"], "");
        check(&[], &["h1"], "");
        check(&[], &[], "");
    }
}

//! Fills in the hardware that a request leaves to the cluster.

use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::hardware::{choose_machine_type, default_queues};
use plasmavmc_proto::api;
use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_types::{MachineType, VmSpec};

use crate::images::DEFAULT_POOL;

/// A VM keeps what was chosen before. Invalid values stay, for the validation to report.
pub fn complete_hardware(view: &ClusterView, spec: &mut api::VmSpec, current: Option<&VmSpec>) {
    let requested = match spec.machine.as_str() {
        "" => Ok(MachineType::default()),
        text => MachineType::new(text),
    };
    if let Ok(requested) = requested {
        spec.machine = choose_machine_type(view, &requested, current.map(|it| &it.machine)).to_string();
    }
    let is_multiqueue = |nic: &api::Nic| {
        nic.model() == api::NicModel::Virtio && !matches!(nic.network, Some(api::nic::Network::User(_)))
    };
    for existing in current.iter().flat_map(|it| &it.nics) {
        let queues = u32::from(existing.queues);
        let is_unchanged =
            |nic: &&mut api::Nic| nic.name == existing.name.as_str() && [0, queues].contains(&nic.queues);
        if let Some(nic) = spec.nics.iter_mut().find(is_unchanged) {
            nic.queues = if is_multiqueue(nic) { queues } else { 1 };
        }
    }
    let mut used = spec.nics.iter().map(|nic| nic.queues).fold(0, u32::saturating_add);
    for nic in spec.nics.iter_mut().filter(|nic| nic.queues == 0 && is_multiqueue(nic)) {
        nic.queues = default_queues(spec.vcpus, used);
        used = used.saturating_add(nic.queues);
    }
}

/// A disk without a location stays where it is. A new one goes into the default pool, named as the command line does.
pub fn complete_disk_locations(spec: &mut api::VmSpec, current: &[api::Disk]) {
    for disk in &mut spec.disks {
        let existing = current.iter().find(|existing| existing.name == disk.name);
        let existing = existing.and_then(|existing| existing.location.as_ref()?.location.clone());
        let location = &mut disk.location.get_or_insert_default().location;
        let location = location.get_or_insert_with(|| existing.clone().unwrap_or(Location::Volume(Default::default())));
        let Location::Volume(volume) = location else { continue };
        if volume.pool.is_empty() {
            DEFAULT_POOL.clone_into(&mut volume.pool);
        }
        if volume.volume.is_empty() {
            volume.volume = match existing {
                Some(Location::Volume(existing)) => existing.volume,
                _ => format!("{}-{}", spec.name, disk.name),
            };
        }
    }
}

//! CloneVm: a new VM with the specification of another one. Its disks are made from images of the other one's disks.

use std::collections::BTreeSet;

use plasmavmc_core::admission::refuse_name;
use plasmavmc_core::operations::plans;
use plasmavmc_core::operations::workflow::Builder;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_store::new_operation_id;
use plasmavmc_types::{
    Checks, Disk, DiskLocation, Image, ImageName, Role, ShortName, VmId, VmName, VmRecord, VmSpec, Volume, Workflow,
};
use prost::Message;
use uuid::Uuid;

use super::create::Creation;
use super::images::file_of;
use crate::backend::Backend;
use crate::error::ApiError;
use crate::images::Expected;

const MAX_CLONES: u32 = 100;

/// Checks everything that can be checked before a disk is copied.
pub fn plan(
    items: Builder<'_>,
    backend: &Backend,
    view: &ClusterView,
    role: Role,
    request: &api::CloneVmRequest,
) -> Result<Workflow, ApiError> {
    let source = backend.find_vm(view, &request.id)?;
    let mut checks = Checks::of("clone");
    checks.require_range("count", request.count, 0..=MAX_CLONES);
    checks.finish(())?;
    let names = match request.count {
        0 | 1 => vec![VmName::new(request.name.as_str())?],
        count => (1..=count)
            .map(|number| VmName::new(format!("{}-{number}", request.name)))
            .collect::<Result<_, _>>()?,
    };

    let placeholder = Expected::default().placeholder(ImageName::of_copy(new_operation_id()), String::new());
    let first = request_for(view, source, names[0].as_str(), |_| Some(&placeholder))?;
    let vm = VmId::from_uuid(Uuid::new_v4());
    drop(Creation::new(backend, role, vm, new_operation_id()).decide(view, &first)?);
    names
        .iter()
        .try_for_each(|name| refuse_name(&backend.scope, view, vm, name))?;
    let record = record_of(view, source)?;
    backend
        .scope
        .check_clones(view, vm, record.spec(), names.len() as u64)?;
    Ok(plans::clone(items, view, record, &names, request.powered_off)?)
}

fn record_of(view: &ClusterView, vm: VmId) -> Result<&VmRecord, ApiError> {
    let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
    Ok(&record.ok_or_else(|| ApiError::VmNotFound(vm.to_string()))?.value)
}

/// The request that creates one clone. `copy_of` returns the image with the data of a disk.
pub fn request_for<'a>(
    view: &ClusterView,
    source: VmId,
    name: &str,
    copy_of: impl Fn(&ShortName) -> Option<&'a Image>,
) -> Result<api::CreateVmRequest, ApiError> {
    let made = view
        .vms
        .get(&source)
        .and_then(|vm| Some(&vm.status.as_ref()?.value.volumes));
    alike(
        record_of(view, source)?.spec(),
        made.unwrap_or(&BTreeSet::new()),
        name,
        copy_of,
    )
}

/// The same specification, without what only one VM can have. `made` are the volumes that were created for the VM.
fn alike<'a>(
    spec: &VmSpec,
    made: &BTreeSet<Volume>,
    name: &str,
    copy_of: impl Fn(&ShortName) -> Option<&'a Image>,
) -> Result<api::CreateVmRequest, ApiError> {
    let mut wanted = api::VmSpec::from(spec);
    name.clone_into(&mut wanted.name);
    for nic in &mut wanted.nics {
        nic.mac.clear();
        nic.address.clear();
    }
    wanted.exposed_ports.clear();
    wanted.protected = false;
    // The specification for clients does not contain it.
    let hash = spec.cloud_init.as_ref().and_then(|known| known.password_hash.as_ref());
    if let (Some(cloud_init), Some(hash)) = (&mut wanted.cloud_init, hash) {
        hash.reveal().clone_into(&mut cloud_init.password_hash);
    }
    for (index, (disk, known)) in wanted.disks.iter_mut().zip(&spec.disks).enumerate() {
        let refuse = |problem: String| ApiError::Field {
            field: format!("disks[{index}]"),
            problem,
        };
        if known.read_only {
            if is_made(known, made) {
                let (vm, disk) = (&spec.name, &known.name);
                return Err(refuse(format!(
                    "is {disk}, a read-only disk that belongs to VM {vm} and cannot be cloned: \
                     make it writable first"
                )));
            }
            continue;
        }
        let own = known.own_volume();
        let own = own.ok_or_else(|| refuse(format!("is {}, which only one VM can write to", known.location)))?;
        let image = copy_of(&known.name);
        let image = image.ok_or_else(|| {
            refuse(format!(
                "is {}, which was added while the VM was being cloned",
                known.name
            ))
        })?;
        // A long name leaves no room for that of the disk. Files of the same name differ by the ids of their VMs.
        let volume = ShortName::new(format!("{name}-{}", known.name));
        let volume = api::Volume {
            pool: own.pool.to_string(),
            volume: volume.unwrap_or(own.volume).to_string(),
        };
        disk.location = Some(api::DiskLocation {
            location: Some(Location::Volume(volume)),
        });
        disk.set_format(api::DiskFormat::Qcow2);
        // `image` stays that of the original: the copy is temporary, and no other cluster could pull it.
        disk.backing = vec![api::BackingImage {
            location: Some(file_of(image, own.pool.to_string())),
            format: api::DiskFormat::Qcow2.into(),
        }];
        disk.kept_from.clear();
    }
    // The fields of a specification have the same numbers in both messages; a test compares them.
    api::CreateVmRequest::decode(wanted.encode_to_vec().as_slice())
        .map_err(|error| ApiError::Internal(format!("failed to convert a spec to a request: {error}")))
}

/// Whether the disk was created for its VM, which may only read it by now.
fn is_made(disk: &Disk, made: &BTreeSet<Volume>) -> bool {
    let DiskLocation::Volume { pool, volume } = &disk.location else {
        return false;
    };
    made.iter().any(|made| made.pool == *pool && made.volume == *volume)
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{PoolName, VmName, VmSpecFields};

    use super::*;

    #[test]
    fn a_clone_shares_a_read_only_disk_unless_that_was_created_for_the_original() {
        let location = DiskLocation::Volume {
            pool: PoolName::new("default").unwrap(),
            volume: ShortName::new("tools").unwrap(),
        };
        let mut tools = Disk::new(ShortName::new("tools").unwrap(), location, 8);
        let made = BTreeSet::from([tools.own_volume().unwrap()]);
        tools.read_only = true;
        let mut fields = VmSpecFields::new(VmName::new("web").unwrap(), 1, 64);
        fields.disks = vec![tools];
        fields.protected = true;
        let spec = VmSpec::new(fields).unwrap();
        let shared = alike(&spec, &BTreeSet::new(), "twin", |_| None).unwrap();
        assert_eq!(shared.disks, api::VmSpec::from(&spec).disks);
        assert!(!shared.protected, "nobody has protected the clone");
        let refused = alike(&spec, &made, "twin", |_| None).unwrap_err().to_string();
        assert!(refused.contains("make it writable"), "{refused}");
    }
}

//! CloneVm: a new VM with the specification of another one. Its disks are made from images of the other one's disks.

use std::collections::BTreeSet;

use plasmavmc_core::admission::check_name_free;
use plasmavmc_core::operations::plans;
use plasmavmc_core::operations::workflow::WorkflowBuilder;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::rules::without_lapsed_rules;
use plasmavmc_proto::api;
use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_store::new_operation_id;
use plasmavmc_types::{
    Disk, DiskLocation, Image, ImageName, Role, ShortName, Validator, VmId, VmName, VmSpec, Volume, Workflow,
};
use prost::Message;
use uuid::Uuid;

use super::create::VmCreation;
use super::images::image_location;
use super::vm_record;
use crate::backend::Backend;
use crate::error::ApiError;
use crate::images::ExpectedImage;
use crate::images::create::parse_snapshot;

const MAX_CLONES: u32 = 100;

/// Checks everything that can be checked before a disk is copied.
pub fn plan_workflow(
    items: WorkflowBuilder<'_>,
    backend: &Backend,
    view: &ClusterView,
    role: Role,
    request: &api::CloneVmRequest,
) -> Result<Workflow, ApiError> {
    let source = backend.find_vm(view, &request.id)?;
    let mut checks = Validator::new("clone");
    checks.require_range("count", request.count, 0..=MAX_CLONES);
    checks.into_result(())?;
    let names = match request.count {
        0 | 1 => vec![VmName::new(request.name.as_str())?],
        count => (1..=count)
            .map(|number| VmName::new(format!("{}-{number}", request.name)))
            .collect::<Result<_, _>>()?,
    };

    let placeholder = Image {
        owner: backend.scope.label(),
        ..ExpectedImage::default().placeholder(ImageName::temporary(new_operation_id()), String::new())
    };
    let mut draft = view.clone();
    draft.put(placeholder.clone().into(), 0);
    let first = create_request(view, source, names[0].as_str(), |_| Some(&placeholder))?;
    let vm = VmId::from_uuid(Uuid::new_v4());
    drop(VmCreation::new(backend, role, vm, new_operation_id()).build_transaction(&draft, &first)?);
    names
        .iter()
        .try_for_each(|name| check_name_free(&backend.scope, view, vm, name))?;
    let record = vm_record(view, source)?;
    backend
        .scope
        .check_clone_quota(view, vm, record.spec(), names.len() as u64)?;
    Ok(plans::clone_workflow(
        items,
        view,
        record,
        parse_snapshot(&request.snapshot)?,
        &names,
        request.powered_off,
    )?)
}

/// The request that creates one clone. `copy_of` returns the image with the data of a disk.
pub fn create_request<'a>(
    view: &ClusterView,
    source: VmId,
    name: &str,
    copy_of: impl Fn(&ShortName) -> Option<&'a Image>,
) -> Result<api::CreateVmRequest, ApiError> {
    let created = view
        .vms
        .get(&source)
        .and_then(|vm| Some(&vm.status.as_ref()?.value.volumes));
    request_from_spec(
        &without_lapsed_rules(view, vm_record(view, source)?.spec()),
        created.unwrap_or(&BTreeSet::new()),
        name,
        copy_of,
    )
}

/// Copies the specification, without fields that must be unique to one VM. `created` are the volumes that were created
/// for the VM.
fn request_from_spec<'a>(
    spec: &VmSpec,
    created: &BTreeSet<Volume>,
    name: &str,
    copy_of: impl Fn(&ShortName) -> Option<&'a Image>,
) -> Result<api::CreateVmRequest, ApiError> {
    let mut cloned = api::VmSpec::from(spec);
    name.clone_into(&mut cloned.name);
    for nic in &mut cloned.nics {
        nic.mac.clear();
        nic.address.clear();
        nic.static_ip = None;
    }
    cloned.exposed_ports.clear();
    cloned.usb_devices.clear();
    cloned.pci_devices.clear();
    cloned.deletion_protection = false;
    cloned.replicas = cloned.replicas.min(max_replicas(spec));
    // The API specification omits the password hash.
    let hash = spec
        .cloud_init
        .as_ref()
        .and_then(|original| original.password_hash.as_ref());
    if let (Some(cloud_init), Some(hash)) = (&mut cloned.cloud_init, hash) {
        hash.reveal().clone_into(&mut cloud_init.password_hash);
    }
    for (index, (disk, original)) in cloned.disks.iter_mut().zip(&spec.disks).enumerate() {
        let refuse = |problem: String| ApiError::invalid_field(format!("disks[{index}]"), problem);
        if original.read_only {
            if is_created_for_vm(original, created) {
                let (vm, disk) = (&spec.name, &original.name);
                return Err(refuse(format!(
                    "is {disk}, a read-only disk that belongs to VM {vm} and cannot be cloned: make it writable first"
                )));
            }
            continue;
        }
        let own = original.own_volume();
        let own = own.ok_or_else(|| refuse(format!("is {}, which only one VM can write to", original.location)))?;
        let image = copy_of(&original.name);
        let image = image.ok_or_else(|| {
            refuse(format!(
                "is {}, which was added while the VM was being cloned",
                original.name
            ))
        })?;
        // With a long VM name the combined name is too long. Volumes of the same name are distinguished by their VM
        // ids.
        let volume = ShortName::new(format!("{name}-{}", original.name));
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
            location: Some(image_location(image, own.pool.to_string())),
            format: api::DiskFormat::Qcow2.into(),
        }];
        disk.kept_from.clear();
    }
    // The fields of a specification have the same numbers in both messages; a test compares them.
    api::CreateVmRequest::decode(cloned.encode_to_vec().as_slice())
        .map_err(|error| ApiError::Internal(format!("failed to convert a spec to a request: {error}")))
}

/// The original may have more, from before it was bound to fewer hosts.
fn max_replicas(spec: &VmSpec) -> u32 {
    match spec.affinity.hosts.len() {
        0 => u32::MAX,
        hosts => hosts as u32,
    }
}

/// Whether the disk was created for its VM, even if it is read-only now.
fn is_created_for_vm(disk: &Disk, created: &BTreeSet<Volume>) -> bool {
    let DiskLocation::Volume { pool, volume } = &disk.location else {
        return false;
    };
    created
        .iter()
        .any(|created| created.pool == *pool && created.volume == *volume)
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{PoolName, VmName, VmSpecFields};

    use super::*;

    #[test]
    fn a_clone_has_no_more_replicas_than_it_may_have_hosts() {
        let location = DiskLocation::Volume {
            pool: PoolName::new("default").unwrap(),
            volume: ShortName::new("root").unwrap(),
        };
        let mut fields = VmSpecFields::new(VmName::new("web").unwrap(), 1, 64);
        fields.disks = vec![Disk::new(ShortName::new("root").unwrap(), location, 8)];
        fields.replicas = 2;
        fields.affinity.hosts = vec!["h1".parse().unwrap()];
        let (spec, image) = (VmSpec::new(fields).unwrap(), plasmavmc_store::samples::image());
        let request = request_from_spec(&spec, &BTreeSet::new(), "twin", |_| Some(&image)).unwrap();
        assert_eq!(request.replicas, 1);
    }

    #[test]
    fn a_clone_shares_a_read_only_disk_unless_that_was_created_for_the_original() {
        let location = DiskLocation::Volume {
            pool: PoolName::new("default").unwrap(),
            volume: ShortName::new("tools").unwrap(),
        };
        let mut tools = Disk::new(ShortName::new("tools").unwrap(), location, 8);
        let created = BTreeSet::from([tools.own_volume().unwrap()]);
        tools.read_only = true;
        let mut fields = VmSpecFields::new(VmName::new("web").unwrap(), 1, 64);
        fields.disks = vec![tools];
        fields.deletion_protection = true;
        let spec = VmSpec::new(fields).unwrap();
        let shared = request_from_spec(&spec, &BTreeSet::new(), "twin", |_| None).unwrap();
        assert_eq!(shared.disks, api::VmSpec::from(&spec).disks);
        assert!(!shared.deletion_protection, "nobody has protected the clone");
        let refused = request_from_spec(&spec, &created, "twin", |_| None)
            .unwrap_err()
            .to_string();
        assert!(refused.contains("make it writable"), "{refused}");
    }
}

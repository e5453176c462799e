//! Admission control: whether a caller may create a VM with this spec, or change one to it. CreateVm, UpdateVm, imports
//! and the plan of an environment all use these rules.
//!
//! ```text
//!   host_access  what only an admin may give a VM
//!   limited   the rules for users who see only the VMs with one label
//!   disks     which changes an existing disk allows
//!   devices   which USB and PCI devices a VM may have
//! ```
//! `visible` is the part of the view that the caller may see. Errors must name nothing outside of it.

pub mod devices;
mod disks;
mod host_access;
mod limited;
mod nics;
pub mod references;
pub mod stand_ins;
pub mod subnets;

pub(crate) use disks::check_existing_disks;
pub use limited::check_name_free;
use plasmavmc_types::{Affinity, Reason, Role, ValidationError, Validator, VmId, VmNumber, VmRecord, VmSpec};

use crate::access::scope::Scope;
use crate::admission::references::unknown_resources;
use crate::failover::ha;
use crate::migration;
use crate::networks::addresses::assign_addresses;
use crate::networks::{addresses, exposed};
use crate::placement::check_size;
use crate::replicas::record;
use crate::transaction::Transaction;
use crate::view::ClusterView;
use crate::vms::hardware::substitute_machine_type;
use crate::vms::lifecycle::{Rejection, check_not_deleted, rejection};
use crate::vms::rules::without_lapsed_rules;

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum AdmissionError {
    #[error(transparent)]
    Invalid(#[from] ValidationError),
    #[error("{field} {problem}")]
    Field { field: String, problem: String },
    #[error(transparent)]
    Rejected(#[from] Rejection),
}

impl AdmissionError {
    pub(crate) fn field(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Field {
            field: field.into(),
            problem: problem.into(),
        }
    }

    /// Adds a field error to `checks`, so that all are reported together. Returns any other error.
    pub fn collect_field_error(self, checks: &mut Validator, object: &str) -> Result<(), Self> {
        match self {
            Self::Invalid(invalid) => drop(checks.ok_or_record::<()>(object, Err(invalid))),
            Self::Field { field, problem } => checks.reject(format!("{object}.{field}"), problem),
            Self::Rejected(_) => return Err(self),
        }
        Ok(())
    }
}

impl Rejection {
    pub fn needs_admin(action: String) -> Self {
        let message = format!("only an admin can {action}: ask an admin, or run this as root on a host");
        rejection(Reason::NeedsAdmin, message)
    }

    pub fn needs_all_vm_access(action: &str) -> Self {
        let message = format!("only users with access to all VMs can {action}: ask an admin");
        rejection(Reason::NeedsFullView, message)
    }

    fn name_taken(name: String) -> Self {
        let message = format!("VM {name} already exists: update it, delete it, or choose another name");
        rejection(Reason::NameTaken, message)
    }

    pub(crate) fn name_taken_by_hidden_vm(name: String) -> Self {
        let message = format!("the name {name} is already in use: choose another one");
        rejection(Reason::NameTaken, message)
    }

    pub fn stale_generation(expected: u64, current: u64) -> Self {
        let message = format!(
            "the VM was modified by another request (generation {current}, expected {expected}): reload it and try again"
        );
        rejection(Reason::StaleGeneration, message).with_detail("generation", current)
    }
}

/// A parsed request for a new VM.
pub struct NewVm {
    pub spec: Result<VmSpec, ValidationError>,
    pub number: Option<VmNumber>,
    /// The cluster chooses the number of replicas.
    pub has_default_replicas: bool,
    /// The number of free addresses to skip, which leaves them to concurrent requests.
    pub skipped_addresses: usize,
    /// Validation errors in the other fields of the request.
    pub checks: Validator,
}

/// The admission rules for one caller.
#[derive(Debug, Clone, Copy)]
pub struct AdmissionControl<'a> {
    pub scope: &'a Scope,
    pub role: Role,
    /// How many members of the store vote.
    pub voters: usize,
}

impl AdmissionControl<'_> {
    /// Returns the complete spec of a new VM, its requested number, and the transaction that charges the quota.
    pub fn admit_create(
        &self,
        view: &ClusterView,
        visible: &ClusterView,
        vm: VmId,
        new: NewVm,
    ) -> Result<(VmSpec, Option<VmNumber>, Transaction), AdmissionError> {
        let mut checks = new.checks;
        let spec = new
            .spec
            .and_then(|spec| assign_addresses(visible, &spec, Some(vm), new.skipped_addresses));
        let spec = spec.map(|spec| {
            let replicated = new
                .has_default_replicas
                .then(|| ha::auto_replicated_spec(visible, &spec, self.voters));
            replicated.flatten().unwrap_or(spec)
        });
        match &spec {
            Ok(spec) => self
                .unsatisfiable_fields(visible, spec, None)
                .for_each(|(field, problem)| checks.reject(field, problem)),
            Err(invalid) => invalid
                .problems()
                .iter()
                .for_each(|it| checks.reject(&it.field, &it.problem)),
        }
        let spec = checks.into_result(spec)??;
        self.authorize(view, &spec, None)?;
        let charge = self.scope.charge_vm_quota(view, vm, &spec, Transaction::new())?;
        if let Some(number) = new.number.filter(|number| view.numbers.contains_key(number)) {
            // A repeated request conflicts in both, and the name is the better explanation.
            check_name_free(self.scope, view, vm, &spec.name)?;
            let message =
                format!("vmid {number} is already in use: choose another, or omit it to assign one automatically");
            return Err(rejection(Reason::VmidTaken, message).into());
        }
        Ok((spec, new.number, charge))
    }

    /// Returns the complete next spec of a VM, if it can be stored now. The caller charges the quota.
    pub fn admit_update(
        &self,
        view: &ClusterView,
        visible: &ClusterView,
        current: &VmRecord,
        requested: &VmSpec,
    ) -> Result<VmSpec, AdmissionError> {
        let spec = self.complete_updated_spec(visible, current, requested)?;
        if let Some(vm) = view.vms.get(&current.id()) {
            addresses::check_address_change(vm, &spec)?;
            migration::check_spec_change(vm, &spec)?;
        }
        check_existing_disks(view, current.id(), &spec)?;
        self.authorize(view, &spec, Some(current.spec()))?;
        check_name_free(self.scope, view, current.id(), &spec.name)?;
        Ok(spec)
    }

    /// Completes and validates the next spec of a VM. It may still require a stop, or new disks.
    pub(crate) fn complete_updated_spec(
        &self,
        visible: &ClusterView,
        current: &VmRecord,
        requested: &VmSpec,
    ) -> Result<VmSpec, AdmissionError> {
        let (id, old) = (current.id(), current.spec());
        let requested = without_lapsed_rules(visible, requested).into_owned();
        let spec = assign_addresses(visible, &requested.with_list_order_of(old), Some(id), 0)?;
        let spec = keep_password_hash(&spec, old)?;
        // Dropping rules that nobody sees is no change by itself.
        let spec = if spec == *without_lapsed_rules(visible, old) {
            old.clone()
        } else {
            spec
        };
        // For `apply` and previews, which store no record.
        current.with_spec(spec.clone())?;
        // Before `apply` would offer to recreate the VM for it.
        disks::check_same_pool(visible, id, &spec)?;
        // A VM that needs new disks is refused for that, or recreated.
        let keeps_disks = check_existing_disks(visible, id, &spec).is_ok();
        let unsupported = record::check_disk_change(visible, id, &spec)
            .or_else(|| crate::snapshots::space::check_growth(visible, id, &spec))
            .filter(|_| keeps_disks);
        let first = self
            .unsatisfiable_fields(visible, &spec, Some(old))
            .chain(unsupported.map(|problem| ("disks".to_owned(), problem)))
            .next();
        if let Some((field, problem)) = first {
            return Err(AdmissionError::Field { field, problem });
        }
        if keeps_disks {
            record::check_no_leftover_replica(visible, id, &spec)?;
        }
        Ok(spec)
    }

    pub(crate) fn authorize(
        &self,
        view: &ClusterView,
        spec: &VmSpec,
        old: Option<&VmSpec>,
    ) -> Result<(), AdmissionError> {
        host_access::check_host_access(self.role, spec, old)?;
        limited::check_scope(self.scope, view, spec, old)
    }

    /// The fields that the cluster cannot satisfy, with the reason.
    fn unsatisfiable_fields(
        &self,
        view: &ClusterView,
        spec: &VmSpec,
        old: Option<&VmSpec>,
    ) -> impl Iterator<Item = (String, String)> {
        let affects_ha = old.is_none_or(|old| {
            old.ha != spec.ha
                || old.disks != spec.disks
                || old.nics != spec.nics
                || old.pci_devices != spec.pci_devices
                || old.affinity.hosts != spec.affinity.hosts
        });
        let no_ha = affects_ha
            .then(|| ha::check_requirements(view, spec, self.voters))
            .flatten();
        let no_ha = no_ha.map(|why| ("ha".to_owned(), format!("is on, but the VM cannot fail over: {why}")));
        let no_replicas = record::check_spec(view, spec).map(|problem| ("replicas".to_owned(), problem));
        resource_problems(view, spec, old)
            .into_iter()
            .chain(no_ha)
            .chain(no_replicas)
    }
}

/// Fields that name something that does not exist, or ask for a port or a size that the VM cannot have. What was there
/// before is accepted.
fn resource_problems(view: &ClusterView, requested: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let mut problems = unknown_hosts(view, requested, before);
    problems.extend(unknown_resources(view, requested, before));
    problems.extend(exposed::check_ports(view, requested, before));
    problems.extend(devices::check(view, requested, before));
    problems.extend(crate::devices::disks::check(view, requested, before));
    problems.extend(nics::check(view, requested, before));
    problems.extend(check_size(view, requested, before));
    // A VM that is bound to fewer hosts later keeps the replicas that it has.
    if before.is_none_or(|before| before.replicas < requested.replicas)
        && let Some(why) = record::check_allowed_hosts(requested)
    {
        problems.push(("replicas".to_owned(), format!("is {}, but {why}", requested.replicas)));
    }
    for (index, flag) in requested.cpu.flags.iter().enumerate() {
        if !flag.is_known() && before.is_none_or(|before| !before.cpu.flags.contains(flag)) {
            let problem = format!("is {flag}, an unknown CPU feature; 'qemu-system-x86_64 -cpu help' lists them");
            problems.push((format!("cpu.flags[{index}]"), problem));
        }
    }
    if before.is_none_or(|before| before.machine != requested.machine)
        && let Some(substitute) = substitute_machine_type(view, &requested.machine)
    {
        let problem = format!("is {}, which no host's QEMU has; use {substitute}", requested.machine);
        problems.push(("machine".to_owned(), problem));
    }
    problems
}

/// Hosts that do not exist. A VM that requires one would wait forever, and a VM that prefers one was meant to be on
/// another.
fn unknown_hosts(view: &ClusterView, requested: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let none = Affinity::default();
    let (before, requested) = (before.map_or(&none, |before| &before.affinity), &requested.affinity);
    let lists = [
        ("hosts", &before.hosts, &requested.hosts),
        ("prefer_hosts", &before.prefer_hosts, &requested.prefer_hosts),
    ];
    let mut problems = Vec::new();
    for (field, existing, hosts) in lists {
        for (index, host) in hosts.iter().enumerate() {
            if !existing.contains(host) && view.host_named(host.as_str()).is_none() {
                let problem = format!("refers to host {host}, which does not exist");
                problems.push((format!("affinity.{field}[{index}]"), problem));
            }
        }
    }
    problems
}

/// Clients do not see the hash of the password, so an update that leaves it out keeps it.
fn keep_password_hash(spec: &VmSpec, old: &VmSpec) -> Result<VmSpec, AdmissionError> {
    let hash = old
        .cloud_init
        .as_ref()
        .and_then(|existing| existing.password_hash.clone());
    let kept = spec.edit(|fields| {
        if let Some(cloud_init) = &mut fields.cloud_init {
            cloud_init.password_hash = cloud_init.password_hash.take().or(hash);
        }
    });
    Ok(kept?)
}

/// Refuses to change a deleted VM, or one that is not at the expected generation. 0 accepts any generation.
pub fn check_generation(record: &VmRecord, expected: u64) -> Result<(), AdmissionError> {
    check_not_deleted(record, &[])?;
    let now = record.generation().get();
    if expected != 0 && expected != now {
        return Err(Rejection::stale_generation(expected, now).into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::Code;

    use super::*;
    use crate::samples::{Cluster, host_id, vm_id};
    use crate::snapshots::tests::{disk, with_disk};

    #[test]
    fn a_disk_change_that_waits_for_the_removal_of_a_replica_is_not_invalid() {
        let mut view = with_disk(Cluster::with_hosts(2), 1, 1).view;
        let current = view.vm_record(vm_id(1)).unwrap().clone();
        let added = current.spec().edit(|fields| fields.disks.push(disk("data"))).unwrap();
        let admission = AdmissionControl {
            scope: &Scope::All,
            role: Role::Admin,
            voters: 3,
        };
        admission.admit_update(&view, &view, &current, &added).unwrap();

        let boot = view.hosts[&host_id(1)].session.as_ref().unwrap().value.boot_id;
        let (_, write) = record::create(&view, vm_id(1), host_id(1), boot, true).unwrap();
        assert!(write.apply_to(&mut view, 900));
        let refused = admission.admit_update(&view, &view, &current, &added);
        let Err(AdmissionError::Rejected(refusal)) = &refused else {
            panic!("{refused:?}");
        };
        assert_eq!((refusal.code, refusal.reason), (Code::Aborted, Reason::DisksBusy));
        admission.admit_update(&view, &view, &current, current.spec()).unwrap();
    }

    #[test]
    fn a_vm_gets_no_more_replicas_than_it_may_have_hosts() {
        let view = Cluster::with_hosts(3).view;
        let spec = |replicas: u32, hosts: &[&str]| {
            let cluster = Cluster::default().with_custom_vm(1, |fields| {
                (fields.disks, fields.replicas) = (vec![disk("root")], replicas);
                fields.affinity.hosts = hosts.iter().map(|host| host.parse().unwrap()).collect();
            });
            cluster.view.vm_record(vm_id(1)).unwrap().spec().clone()
        };
        let refusal = |requested: &VmSpec, before: Option<&VmSpec>| {
            let mut problems = resource_problems(&view, requested, before).into_iter();
            problems
                .find(|(field, _)| field == "replicas")
                .map(|(_, problem)| problem)
        };
        let (two, three) = (spec(2, &["h2", "h3"]), spec(3, &["h2", "h3"]));
        assert!(refusal(&three, None).unwrap().contains("may run only on h2 and h3"));
        assert!(refusal(&three, Some(&two)).is_some());
        assert!(refusal(&spec(2, &["h2"]), None).is_some());
        assert_eq!(refusal(&two, None), None);
        assert_eq!(refusal(&spec(3, &[]), None), None);
        assert_eq!(refusal(&three, Some(&spec(3, &[]))), None);
    }
}

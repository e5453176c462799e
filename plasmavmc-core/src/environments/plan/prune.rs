//! Objects that the environment created and no longer declares. They are deleted if the caller requested pruning, and
//! reported otherwise.
//!
//! Must never: delete a VM that a declared one refers to. Afterwards the same files would be invalid.

use std::collections::BTreeSet;

use plasmavmc_types::{EnvironmentObject, Nic, NicNetwork, ShortName, VmId, VmRecord, VmRef, VmSpec};

use super::{ApplyAction, ApplyChange, Declaration, EnvironmentPlanner, VmDeletion};
use crate::admission::AdmissionError;
use crate::environments::undeclared_objects;
use crate::view::VmView;
use crate::vms::lifecycle::check_deletion_protection;
use crate::vms::visible::is_off;

impl<'a> EnvironmentPlanner<'a> {
    pub(super) fn plan_prune(&mut self, declared: &Declaration) -> Result<(), AdmissionError> {
        let Some(known) = self.previous else {
            return Ok(());
        };

        let vms: BTreeSet<&str> = declared.vms.iter().map(|vm| vm.name.as_str()).collect();
        let is_declared = |object: &EnvironmentObject| match object {
            EnvironmentObject::Vm { id, .. } => {
                let name = self.view.vms.get(id).and_then(|vm| vm.name());
                name.is_none_or(|name| vms.contains(name.as_str()))
            }
            EnvironmentObject::Network(name) => declared.networks.iter().any(|known| known.name == name.as_str()),
            EnvironmentObject::Image(name) => declared.images.iter().any(|known| known.name == *name),
        };
        let mut undeclared = undeclared_objects(known, is_declared);
        undeclared.retain(|object| !self.spare_user_vm(object));
        if !self.declared.prune {
            self.warn_undeclared(&undeclared);
            return Ok(());
        }
        for object in undeclared {
            match object {
                EnvironmentObject::Vm { id, .. } => self.plan_vm_deletion(*id)?,
                // All users share them, and only an admin deletes them.
                _ if self.admission.scope.is_limited() => {}
                EnvironmentObject::Network(name) => self.plan_network_deletion(name)?,
                EnvironmentObject::Image(name) if self.draft.images.contains_key(name) => {
                    self.require_admin(format!("delete image {name}"))?;
                    self.add_change("image", name, ApplyAction::DeleteImage(name.clone()));
                }
                EnvironmentObject::Image(_) => {}
            }
        }
        let deleted = self.deleted_vms();
        if !deleted.is_empty() {
            self.check_dangling_references(declared, &deleted);
            self.warn_dangling_references(&vms, &deleted);
        }
        Ok(())
    }

    /// Whether the object is a VM that stays because it was given to a limited user. If so, adds a note.
    fn spare_user_vm(&mut self, object: &EnvironmentObject) -> bool {
        let EnvironmentObject::Vm { id, .. } = object else {
            return false;
        };
        let note = self.deletable_vm(*id).and_then(|(_, record)| {
            let (name, why) = (&record.spec().name, self.deletion_obstacle(record.spec())?);
            Some(format!("VM {name} is no longer declared, but is not pruned: {why}"))
        });
        let is_spared = note.is_some();
        self.notes.extend(note);
        is_spared
    }

    /// Why the caller's files must not delete this VM: it belongs to a limited user, and the caller is none.
    pub(super) fn deletion_obstacle(&self, spec: &VmSpec) -> Option<String> {
        if self.admission.scope.is_limited() {
            return None;
        }
        self.view.users.iter().find_map(|(name, user)| {
            let limits = user.value.only.as_ref()?;
            let (key, value) = (&limits.key, &limits.value);
            (spec.labels.get(key) == Some(value))
                .then(|| format!("it belongs to user {name}. Remove its label {key}={value} first"))
        })
    }

    /// Adds a note that lists what pruning would delete.
    fn warn_undeclared(&mut self, undeclared: &[&EnvironmentObject]) {
        let vms = undeclared.iter().filter_map(|object| match object {
            EnvironmentObject::Vm { id, .. } => Some(*id),
            _ => None,
        });
        let vms: BTreeSet<VmId> = vms.collect();
        let names = undeclared.iter().filter_map(|object| match object {
            EnvironmentObject::Vm { id, .. } => Some(format!("VM {}", self.deletable_vm(*id)?.1.spec().name)),
            _ if self.admission.scope.is_limited() => None,
            EnvironmentObject::Network(name) => self.is_network_unused(name, &vms).then(|| format!("network {name}")),
            EnvironmentObject::Image(name) => self.draft.images.contains_key(name).then(|| format!("image {name}")),
        });
        let mut names: Vec<String> = names.collect();
        names.sort();
        let them = if names.len() == 1 { "it" } else { "them" };
        if !names.is_empty() {
            let names = names.join(", ");
            self.notes.push(format!(
                "no longer declared: {names}; apply with prune to delete {them}"
            ));
        }
    }

    /// A VM that exists, if the caller may delete it.
    fn deletable_vm(&self, id: VmId) -> Option<(&'a VmView, &'a VmRecord)> {
        let vm = self.view.vms.get(&id)?;
        let record = &vm.record.as_ref()?.value;
        let is_own = !record.is_deleted() && self.admission.scope.contains(record.spec());
        is_own.then_some((vm, record))
    }

    fn plan_vm_deletion(&mut self, id: VmId) -> Result<(), AdmissionError> {
        let Some((vm, record)) = self.deletable_vm(id) else {
            return Ok(());
        };
        check_deletion_protection(record.spec())?;
        let keeps_disks = !self.declared.delete_disks && !record.spec().own_volumes().is_empty();
        let (required_option, reason) = match (keeps_disks, record.spec().own_volumes().is_empty()) {
            (true, _) if self.admission.scope.is_limited() => (
                "delete_disks",
                "no longer declared; only users with access to all VMs can keep its disks",
            ),
            (true, _) => ("", "no longer declared; its disks are kept"),
            (false, false) => ("", "no longer declared; its disks are deleted"),
            (false, true) => ("", "no longer declared"),
        };
        let deleted = VmDeletion {
            id,
            generation: record.generation().get(),
            keeps_disks,
            shuts_down_first: keeps_disks && !is_off(vm),
        };
        let step = ApplyAction::DeleteVm(deleted, Box::new(record.spec().clone()));
        self.changes.push(ApplyChange {
            reason: reason.to_owned(),
            required_option,
            ..step.into()
        });
        Ok(())
    }

    fn deleted_vms(&self) -> BTreeSet<VmId> {
        let deleted = self.changes.iter().filter_map(|change| match &change.step {
            ApplyAction::DeleteVm(deleted, _) => Some(deleted.id),
            _ => None,
        });
        deleted.collect()
    }

    fn check_dangling_references(&mut self, declared: &Declaration, deleted: &BTreeSet<VmId>) {
        for vm in &declared.vms {
            for reference in &vm.references {
                let named = reference
                    .vm
                    .parse::<VmRef>()
                    .ok()
                    .and_then(|named| self.draft.find_vm(&named));
                let Some(old) = named.filter(|old| deleted.contains(old)) else {
                    continue;
                };
                let problem = format!(
                    "refers to VM {}, which is no longer declared and would be deleted by \
                     pruning: declare it, or remove this reference from VM {}",
                    self.draft.vm_name(old),
                    vm.name
                );
                self.checks
                    .reject(format!("vms[{}].{}", vm.index, reference.field), problem);
            }
        }
    }

    /// Says which VMs outside of the environment refer to deleted ones.
    fn warn_dangling_references(&mut self, declared: &BTreeSet<&str>, deleted: &BTreeSet<VmId>) {
        let scope = self.admission.scope;
        let others = self.draft.vm_records().filter(|record| {
            let is_other = !deleted.contains(&record.id()) && !declared.contains(record.spec().name.as_str());
            is_other && !record.is_deleted() && scope.contains(record.spec())
        });
        for record in others {
            let spec = record.spec();
            let needed = spec
                .depends_on
                .iter()
                .enumerate()
                .map(|(at, needed)| (format!("depends_on[{at}].vm"), needed.vm));
            let others = spec.affinity.vms_by_rule().into_iter().flat_map(|(list, vms)| {
                vms.iter()
                    .enumerate()
                    .map(move |(at, vm)| (format!("{list}[{at}]"), *vm))
            });
            for (field, old) in needed.chain(others) {
                if deleted.contains(&old) {
                    let (old, name) = (self.draft.vm_name(old), &spec.name);
                    self.notes
                        .push(format!("VM {name} refers to VM {old}, which will be deleted: {field}"));
                }
            }
        }
    }

    /// Whether a network exists that no VM uses, apart from these.
    fn is_network_unused(&self, name: &ShortName, deleted: &BTreeSet<VmId>) -> bool {
        let stays = |record: &&VmRecord| !record.is_deleted() && !deleted.contains(&record.id());
        let uses = |nic: &Nic| matches!(&nic.network, NicNetwork::Named(used) if used == name);
        let has_use = |record: &VmRecord| record.spec().nics.iter().any(uses);
        self.draft.networks.contains_key(name) && !self.draft.vm_records().filter(stays).any(has_use)
    }

    /// A network that other VMs use stays.
    fn plan_network_deletion(&mut self, name: &ShortName) -> Result<(), AdmissionError> {
        if !self.is_network_unused(name, &self.deleted_vms()) {
            return Ok(());
        }
        self.require_admin(format!("delete network {name}"))?;
        self.add_change("network", name, ApplyAction::DeleteNetwork(name.clone()));
        Ok(())
    }
}

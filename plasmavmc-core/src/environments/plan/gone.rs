//! What the environment has created and no longer declares. It is deleted if the caller has said so, and mentioned
//! otherwise.
//!
//! Must never: delete a VM that a declared one refers to. Afterwards the same files would be invalid.

use std::collections::BTreeSet;

use plasmavmc_types::{EnvironmentObject, Nic, NicNetwork, ShortName, VmId, VmRecord, VmRef};

use super::{Change, Declaration, GoneVm, Planning, Step};
use crate::admission::AdmissionError;
use crate::environments::given_up;
use crate::view::VmView;
use crate::vms::lifecycle::refuse_protected;
use crate::vms::visible::is_off;

impl<'a> Planning<'a> {
    pub(super) fn given_up(&mut self, declared: &Declaration) -> Result<(), AdmissionError> {
        let Some(known) = self.known else {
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
        let given_up = given_up(known, is_declared);
        if !self.declared.prune {
            self.mention(&given_up);
            return Ok(());
        }
        for object in given_up {
            match object {
                EnvironmentObject::Vm { id, .. } => self.delete_vm(*id)?,
                // Somebody else may have created them, in an environment of the same name.
                _ if self.admitter.scope.is_limited() => {}
                EnvironmentObject::Network(name) => self.delete_network(name)?,
                EnvironmentObject::Image(name) if self.draft.images.contains_key(name) => {
                    self.require_admin(format!("delete image {name}"))?;
                    self.push("image", name, Step::DeleteImage(name.clone()));
                }
                EnvironmentObject::Image(_) => {}
            }
        }
        let gone = self.deleted_vms();
        if !gone.is_empty() {
            self.refuse_references(declared, &gone);
            self.mention_references(&vms, &gone);
        }
        Ok(())
    }

    /// Says what could be deleted.
    fn mention(&mut self, given_up: &[&EnvironmentObject]) {
        let vms = given_up.iter().filter_map(|object| match object {
            EnvironmentObject::Vm { id, .. } => Some(*id),
            _ => None,
        });
        let vms: BTreeSet<VmId> = vms.collect();
        let names = given_up.iter().filter_map(|object| match object {
            EnvironmentObject::Vm { id, .. } => Some(format!("VM {}", self.own_vm(*id)?.1.spec().name)),
            _ if self.admitter.scope.is_limited() => None,
            EnvironmentObject::Network(name) => self.is_idle(name, &vms).then(|| format!("network {name}")),
            EnvironmentObject::Image(name) => self.draft.images.contains_key(name).then(|| format!("image {name}")),
        });
        let mut names: Vec<String> = names.collect();
        names.sort();
        let them = if names.len() == 1 { "it" } else { "them" };
        if !names.is_empty() {
            let names = names.join(", ");
            self.notes
                .push(format!("no longer declared: {names}; --prune deletes {them}"));
        }
    }

    /// A VM that exists, if the caller may delete it.
    fn own_vm(&self, id: VmId) -> Option<(&'a VmView, &'a VmRecord)> {
        let vm = self.view.vms.get(&id)?;
        let record = &vm.record.as_ref()?.value;
        let is_own = !record.is_deleted() && self.admitter.scope.has(record.spec());
        is_own.then_some((vm, record))
    }

    fn delete_vm(&mut self, id: VmId) -> Result<(), AdmissionError> {
        let Some((vm, record)) = self.own_vm(id) else {
            return Ok(());
        };
        refuse_protected(record.spec())?;
        let keeps_disks = !self.declared.delete_disks && !record.spec().own_volumes().is_empty();
        let (needs, reason) = match (keeps_disks, record.spec().own_volumes().is_empty()) {
            (true, _) if self.admitter.scope.is_limited() => (
                "delete_disks",
                "no longer declared; only users with access to all VMs can keep its disks",
            ),
            (true, _) => ("", "no longer declared; its disks are kept"),
            (false, false) => ("", "no longer declared; its disks are deleted"),
            (false, true) => ("", "no longer declared"),
        };
        let gone = GoneVm {
            id,
            generation: record.generation().get(),
            keeps_disks,
            stops: keeps_disks && !is_off(vm),
        };
        let step = Step::DeleteVm(gone, Box::new(record.spec().clone()));
        self.changes.push(Change {
            reason: reason.to_owned(),
            needs,
            ..step.into()
        });
        Ok(())
    }

    fn deleted_vms(&self) -> BTreeSet<VmId> {
        let gone = self.changes.iter().filter_map(|change| match &change.step {
            Step::DeleteVm(gone, _) => Some(gone.id),
            _ => None,
        });
        gone.collect()
    }

    fn refuse_references(&mut self, declared: &Declaration, gone: &BTreeSet<VmId>) {
        for vm in &declared.vms {
            for reference in &vm.references {
                let named = reference
                    .vm
                    .parse::<VmRef>()
                    .ok()
                    .and_then(|named| self.draft.find(&named));
                let Some(old) = named.filter(|old| gone.contains(old)) else {
                    continue;
                };
                let problem = format!(
                    "refers to VM {}, which is no longer declared and would be deleted by \
                     --prune: declare it, or remove this reference from VM {}",
                    self.draft.vm_name(old),
                    vm.name
                );
                self.checks
                    .refuse(format!("vms[{}].{}", vm.index, reference.field), problem);
            }
        }
    }

    /// Says which VMs outside of the environment refer to deleted ones.
    fn mention_references(&mut self, declared: &BTreeSet<&str>, gone: &BTreeSet<VmId>) {
        let scope = self.admitter.scope;
        let others = self.draft.vm_records().filter(|record| {
            let is_other = !gone.contains(&record.id()) && !declared.contains(record.spec().name.as_str());
            is_other && !record.is_deleted() && scope.has(record.spec())
        });
        for record in others {
            let spec = record.spec();
            let needed = spec
                .depends_on
                .iter()
                .enumerate()
                .map(|(at, needed)| (format!("depends_on[{at}].vm"), needed.vm));
            let others = spec.affinity.vms().into_iter().flat_map(|(list, vms)| {
                vms.iter()
                    .enumerate()
                    .map(move |(at, vm)| (format!("{list}[{at}]"), *vm))
            });
            for (field, old) in needed.chain(others) {
                if gone.contains(&old) {
                    let (old, name) = (self.draft.vm_name(old), &spec.name);
                    self.notes
                        .push(format!("VM {name} refers to VM {old}, which will be deleted: {field}"));
                }
            }
        }
    }

    /// Whether a network exists that no VM uses, apart from these.
    fn is_idle(&self, name: &ShortName, gone: &BTreeSet<VmId>) -> bool {
        let stays = |record: &&VmRecord| !record.is_deleted() && !gone.contains(&record.id());
        let uses = |nic: &Nic| matches!(&nic.network, NicNetwork::Named(used) if used == name);
        let has_use = |record: &VmRecord| record.spec().nics.iter().any(uses);
        self.draft.networks.contains_key(name) && !self.draft.vm_records().filter(stays).any(has_use)
    }

    /// A network that other VMs use stays.
    fn delete_network(&mut self, name: &ShortName) -> Result<(), AdmissionError> {
        if !self.is_idle(name, &self.deleted_vms()) {
            return Ok(());
        }
        self.require_admin(format!("delete network {name}"))?;
        self.push("network", name, Step::DeleteNetwork(name.clone()));
        Ok(())
    }
}

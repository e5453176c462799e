//! What the environment has created and no longer declares. It is deleted if the caller has said so, and mentioned
//! otherwise.
//!
//! Must never: delete a VM that a declared one refers to. Afterwards the same files would be invalid.

use std::collections::BTreeSet;

use plasmavmc_core::environments::given_up;
use plasmavmc_core::lifecycle::refuse_protected;
use plasmavmc_core::view::VmView;
use plasmavmc_core::visible::is_off;
use plasmavmc_proto::api;
use plasmavmc_proto::api::planned_change::Action;
use plasmavmc_proto::api::{DeclaredEnvironment, PlannedChange};
use plasmavmc_types::{EnvironmentObject, Nic, NicNetwork, ShortName, VmId, VmRecord, VmRef};

use super::{GoneVm, Planning, Work, shown};
use crate::error::ApiError;
use crate::images::refuse_deleting;

/// The fields in which a VM refers to others, with what they say.
fn references<'a>(needed: &'a [api::Dependency], affinity: Option<&'a api::Affinity>) -> Vec<(String, &'a str)> {
    let needed = needed.iter().enumerate();
    let needed = needed.map(|(at, needed)| (format!("depends_on[{at}].vm"), needed.vm.as_str()));
    let lists = affinity.into_iter().flat_map(|affinity| {
        [
            ("apart_from", &affinity.apart_from),
            ("together_with", &affinity.together_with),
            ("prefer_apart_from", &affinity.prefer_apart_from),
            ("prefer_together_with", &affinity.prefer_together_with),
        ]
    });
    let others = lists.flat_map(|(list, names)| {
        let names = names.iter().enumerate();
        names.map(move |(at, name)| (format!("affinity.{list}[{at}]"), name.as_str()))
    });
    needed.chain(others).collect()
}

impl<'a> Planning<'a> {
    pub(super) fn given_up(&mut self, declared: &DeclaredEnvironment) -> Result<(), ApiError> {
        let Some(known) = self.known else {
            return Ok(());
        };
        let vms = declared.vms.iter().filter_map(|vm| vm.vm.as_ref());
        let vms: BTreeSet<&str> = vms.map(|vm| vm.name.as_str()).collect();
        let is_declared = |object: &EnvironmentObject| match object {
            EnvironmentObject::Vm { id, .. } => {
                let name = self.view.vms.get(id).and_then(|vm| vm.name());
                name.is_none_or(|name| vms.contains(name.as_str()))
            }
            EnvironmentObject::Network(name) => declared.networks.iter().any(|known| known.name == name.as_str()),
            EnvironmentObject::Image(name) => declared.images.iter().any(|known| known.name == name.as_str()),
        };
        let given_up = given_up(known, is_declared);
        if !self.request.prune {
            self.mention(&given_up);
            return Ok(());
        }
        for object in given_up {
            match object {
                EnvironmentObject::Vm { id, .. } => self.delete_vm(*id)?,
                // Somebody else may have created them, in an environment of the same name.
                _ if self.planner.scope.is_limited() => {}
                EnvironmentObject::Network(name) => self.delete_network(name)?,
                EnvironmentObject::Image(name) if self.draft.images.contains_key(name) => {
                    refuse_deleting(self.planner.role, name.as_str())?;
                    let change = shown("image", name, Action::Delete);
                    self.push(change, Work::DeleteImage(name.clone()), Vec::new(), "");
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
            _ if self.planner.scope.is_limited() => None,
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
        let is_own = !record.is_deleted() && self.planner.scope.has(record.spec());
        is_own.then_some((vm, record))
    }

    fn delete_vm(&mut self, id: VmId) -> Result<(), ApiError> {
        let Some((vm, record)) = self.own_vm(id) else {
            return Ok(());
        };
        refuse_protected(record.spec())?;
        let keeps_disks = !self.request.delete_disks && !record.spec().own_volumes().is_empty();
        let (needs, reason) = match (keeps_disks, record.spec().own_volumes().is_empty()) {
            (true, _) if self.planner.scope.is_limited() => (
                "delete_disks",
                "no longer declared; only users with access to all VMs can keep its disks",
            ),
            (true, _) => ("", "no longer declared; its disks are kept"),
            (false, false) => ("", "no longer declared; its disks are deleted"),
            (false, true) => ("", "no longer declared"),
        };
        let change = PlannedChange {
            reason: reason.to_owned(),
            needs: needs.to_owned(),
            vm_before: Some(self.named(record.spec())),
            ..shown("vm", &record.spec().name, Action::Delete)
        };
        let gone = GoneVm {
            id,
            generation: record.generation().get(),
            keeps_disks,
            stops: keeps_disks && !is_off(vm),
        };
        let seen = gone.generation.to_string();
        self.push(change, Work::DeleteVm(gone), Vec::new(), &seen);
        Ok(())
    }

    fn deleted_vms(&self) -> BTreeSet<VmId> {
        let gone = self.changes.iter().filter_map(|change| match &change.work {
            Work::DeleteVm(gone) => Some(gone.id),
            _ => None,
        });
        gone.collect()
    }

    fn refuse_references(&mut self, declared: &DeclaredEnvironment, gone: &BTreeSet<VmId>) {
        let vms = declared.vms.iter().enumerate();
        for (index, vm) in vms.filter_map(|(index, vm)| Some((index, vm.vm.as_ref()?))) {
            for (field, named) in references(&vm.depends_on, vm.affinity.as_ref()) {
                let named = named.parse::<VmRef>().ok().and_then(|named| self.draft.find(&named));
                let Some(old) = named.filter(|old| gone.contains(old)) else {
                    continue;
                };
                let problem = format!(
                    "refers to VM {}, which is no longer declared and would be deleted by \
                     --prune: declare it, or remove this reference from VM {}",
                    self.draft.vm_name(old),
                    vm.name
                );
                self.checks.refuse(format!("vms[{index}].{field}"), problem);
            }
        }
    }

    /// Says which VMs outside of the environment refer to deleted ones.
    fn mention_references(&mut self, declared: &BTreeSet<&str>, gone: &BTreeSet<VmId>) {
        let scope = self.planner.scope;
        let others = self.draft.vm_records().filter(|record| {
            let is_other = !gone.contains(&record.id()) && !declared.contains(record.spec().name.as_str());
            is_other && !record.is_deleted() && scope.has(record.spec())
        });
        for record in others {
            let spec = api::VmSpec::from(record.spec());
            for (field, named) in references(&spec.depends_on, spec.affinity.as_ref()) {
                if let Some(old) = named.parse::<VmId>().ok().filter(|old| gone.contains(old)) {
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
    fn delete_network(&mut self, name: &ShortName) -> Result<(), ApiError> {
        if !self.is_idle(name, &self.deleted_vms()) {
            return Ok(());
        }
        self.needs_admin("delete", name)?;
        let change = shown("network", name, Action::Delete);
        self.push(change, Work::DeleteNetwork(name.clone()), Vec::new(), "");
        Ok(())
    }
}

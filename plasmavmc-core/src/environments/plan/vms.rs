//! The VMs of a plan. New ones have their ids already, so that others can refer to them.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use plasmavmc_types::{DesiredPower, EnvironmentObject, Nic, VmId, VmName, VmNumber, VmRecord, VmSpec, VmSpecFields};

use super::{
    ApplyAction, ApplyChange, ChangeStage, DeclaredVm, EnvironmentPlanner, PlannedUpdate, PowerChange, Prerequisite,
    VmRelation,
};
use crate::access::scope::Scope;
use crate::admission::{AdmissionError, check_existing_disks, check_generation};
use crate::environments::{topological_order, vm_start_failure};
use crate::networks::addresses::readdressed_nics;
use crate::networks::exposed;
use crate::transaction::Transaction;
use crate::view::Stored;
use crate::vms::conditions::{CHANGE_RETRIED, RESTART_REQUIRED};
use crate::vms::devices::SpecDiff;
use crate::vms::lifecycle::{Rejection, check_deletion_protection};

/// A declared VM.
pub(super) struct DraftVm<'a> {
    /// Its field path in the request.
    pub field: String,
    pub name: VmName,
    /// The id that it will have.
    pub id: VmId,
    declared: &'a DeclaredVm,
    is_new: bool,
    /// What changes, if it exists.
    update: Option<PlannedUpdate>,
}

/// What happens to the power of a VM, and why.
struct PowerPlan {
    power: PowerChange,
    reason: String,
    required_option: &'static str,
    pending_fields: Vec<String>,
}

impl EnvironmentPlanner<'_> {
    pub(super) fn plan_vms(&mut self, declared: &[DeclaredVm]) -> Result<(), AdmissionError> {
        let mut vms = self.resolve_vm_ids(declared)?;
        for vm in &mut vms {
            self.compute_vm_update(vm)?;
        }
        let is_rebuilt = |vm: &DraftVm<'_>| vm.update.as_ref().is_some_and(|update| update.rebuild_reason.is_some());
        let rebuilt: Vec<usize> = (0..vms.len()).filter(|at| is_rebuilt(&vms[*at])).collect();
        for at in &rebuilt {
            let vm = &mut vms[*at];
            (vm.id, vm.is_new) = (self.replace_draft_vm(&vm.name, vm.id)?, true);
        }
        if !rebuilt.is_empty() {
            // Others may refer to the new ones.
            for vm in vms.iter_mut().filter(|vm| !vm.is_new && vm.update.is_some()) {
                self.compute_vm_update(vm)?;
            }
        }
        for at in self.creation_order(&vms)? {
            let vm = &mut vms[at];
            if let Err(error) = self.plan_vm(vm) {
                error.collect_field_error(&mut self.checks, &vm.field)?;
            }
            self.plan_scripts(vm.id, vm.declared);
        }
        Ok(())
    }

    fn resolve_vm_ids<'a>(&mut self, declared: &'a [DeclaredVm]) -> Result<Vec<DraftVm<'a>>, AdmissionError> {
        let mut vms = Vec::with_capacity(declared.len());
        for declared in declared {
            let field = format!("vms[{}]", declared.index);
            let name = declared.name.clone();
            let existing = self.draft.names.get(&name).map(|existing| existing.value);
            if existing.is_none() && self.view.names.contains_key(&name) {
                return Err(Rejection::name_taken_by_hidden_vm(name.to_string()).into());
            }
            vms.push(DraftVm {
                field,
                id: match existing {
                    Some(existing) => existing,
                    None => self.add_placeholder_vm(&name)?,
                },
                name,
                declared,
                is_new: existing.is_none(),
                update: None,
            });
        }

        for vm in &vms {
            // The addresses that a VM asks for must not be chosen for others.
            for address in &vm.declared.addresses {
                self.draft
                    .addresses
                    .entry(address.clone())
                    .or_insert(Stored::new(vm.id, 0));
            }
            self.release_undeclared_ports(vm);
            self.check_pruned_vm_ports(vm, &vms);
        }
        Ok(vms)
    }

    /// Adds a new VM to the draft, of which only the name is known. Returns its id.
    fn add_placeholder_vm(&mut self, name: &VmName) -> Result<VmId, AdmissionError> {
        let id = self.requests.new_vm_id();
        let spec = VmSpec::new(VmSpecFields::new(name.clone(), 1, 64))?;
        let record = VmRecord::create(id, VmNumber::new(VmNumber::MIN)?, spec)?;
        self.draft.put(record.into(), 0);
        self.draft.names.insert(name.clone(), Stored::new(id, 0));
        Ok(id)
    }

    /// Deletes a VM from the draft, and adds the one that is created instead. No other VM gets its addresses.
    fn replace_draft_vm(&mut self, name: &VmName, old: VmId) -> Result<VmId, AdmissionError> {
        if let Some(tombstone) = self.draft.vm_record(old).map(|record| record.delete()) {
            self.draft.put(tombstone?.into(), 0);
        }
        let new = self.add_placeholder_vm(name)?;
        let addresses = self.draft.addresses.values_mut();
        let addresses = addresses.filter(|owner| owner.value == old);
        addresses.for_each(|owner| owner.value = new);
        self.draft.exposed_ports.retain(|_, owner| owner.value != old);
        self.draft.numbers.retain(|_, owner| owner.value != old);
        Ok(new)
    }

    /// Lets other VMs have the exposed ports that a VM no longer declares.
    fn release_undeclared_ports(&mut self, vm: &DraftVm<'_>) {
        self.draft.exposed_ports.retain(|port, owner| {
            let port = u32::from(port.get());
            let stays = owner.value != vm.id || vm.declared.exposed_ports.contains(&port);
            if !stays {
                self.freed_ports.insert(port, vm.name.to_string());
            }
            stays
        });
    }

    /// Refuses the ports of VMs that are no longer declared, with better advice than to choose another one.
    fn check_pruned_vm_ports(&mut self, vm: &DraftVm<'_>, declared: &[DraftVm<'_>]) {
        for (at, exposed) in vm.declared.exposed_ports.iter().enumerate() {
            let port = u16::try_from(*exposed).ok().and_then(NonZeroU16::new);
            let Some((port, owner)) = port.and_then(|port| Some((port, self.draft.exposed_ports.get(&port)?.value)))
            else {
                continue;
            };
            if declared.iter().all(|vm| vm.id != owner) && self.environment_owns_vm(owner) {
                let name = self.draft.vm_name(owner);
                let problem = format!(
                    "is {port}, which is in use by VM {name} until that VM is deleted in the last \
                     step. Remove the port from that VM first"
                );
                self.checks
                    .reject(format!("{}.exposed_ports[{at}].port", vm.field), problem);
                // It is reported once.
                self.draft.exposed_ports.remove(&port);
            }
        }
    }

    fn environment_owns_vm(&self, vm: VmId) -> bool {
        let mut objects = self.previous.into_iter().flat_map(|existing| &existing.objects);
        objects.any(|object| matches!(object, EnvironmentObject::Vm { id, .. } if *id == vm))
    }

    /// The names of the VMs that must release a port before this one can use it.
    fn previous_port_owners(&self, vm: &DeclaredVm) -> impl Iterator<Item = &String> {
        vm.exposed_ports.iter().filter_map(|port| self.freed_ports.get(port))
    }

    fn admit_update(&self, index: usize, before: &Stored<VmRecord>) -> Result<PlannedUpdate, AdmissionError> {
        let (draft, record) = (&self.draft, &before.value);
        check_generation(record, 0)?;
        let spec = self.requests.convert_updated_vm(draft, index, record.spec())?;
        let spec = self.admission.complete_updated_spec(draft, record, &spec)?;
        self.admission.authorize(draft, &spec, Some(record.spec()))?;
        drop(
            self.admission
                .scope
                .charge_vm_quota(draft, record.id(), &spec, Transaction::new())?,
        );
        Ok(PlannedUpdate {
            rebuild_reason: check_existing_disks(draft, record.id(), &spec).err(),
            before: before.clone(),
            spec,
        })
    }

    fn compute_vm_update(&mut self, vm: &mut DraftVm<'_>) -> Result<(), AdmissionError> {
        let record = self.draft.vms.get(&vm.id).and_then(|vm| vm.record.as_ref());
        let Some(record) = record.filter(|_| !vm.is_new) else {
            return Ok(());
        };
        match self.admit_update(vm.declared.index, record) {
            Ok(update) => vm.update = Some(update),
            Err(error) => error.collect_field_error(&mut self.checks, &vm.field)?,
        }
        Ok(())
    }

    /// The positions of the VMs in an order in which they can be created.
    fn creation_order(&self, vms: &[DraftVm<'_>]) -> Result<Vec<usize>, AdmissionError> {
        let indexes = vms
            .iter()
            .enumerate()
            .map(|(at, vm)| (vm.name.to_string(), (at, vm.is_new)));
        let indexes: BTreeMap<String, (usize, bool)> = indexes.collect();
        let needs = vms.iter().enumerate().map(|(own, vm)| {
            let all = vm.declared.references.iter().filter_map(|reference| {
                let (at, is_new) = indexes.get(&reference.vm)?;
                // An affinity rule can name an existing VM at any time.
                (*is_new || reference.relation != VmRelation::Affinity).then_some(*at)
            });
            // A self-reference is reported by the validation of its field.
            all.filter(|at| *at != own).collect::<BTreeSet<usize>>()
        });
        let mut needs: Vec<BTreeSet<usize>> = needs.collect();
        let ordered = |needs: &[BTreeSet<usize>], what: &str, remedy: &str| {
            topological_order(needs).map_err(|cycle| {
                let names: Vec<&str> = cycle.iter().map(|at| vms[*at].name.as_str()).collect();
                AdmissionError::field("vms", format!("{what} in a cycle: {}. {remedy}", names.join(" -> ")))
            })
        };
        let remedy = "Remove one of these references; an affinity or anti-affinity rule is only needed on \
             one of the two VMs";
        ordered(&needs, "refer to each other", remedy)?;
        for (needs, vm) in needs.iter_mut().zip(vms) {
            needs.extend(
                self.previous_port_owners(vm.declared)
                    .filter_map(|name| Some(indexes.get(name)?.0)),
            );
        }
        let remedy = "First apply the files without the reassigned port, then add it and apply again";
        ordered(&needs, "wait for each other's exposed ports", remedy)
    }

    fn plan_vm(&mut self, vm: &mut DraftVm<'_>) -> Result<(), AdmissionError> {
        let images = vm.declared.images.iter().map(|name| self.change_index("image", name));
        let networks = vm
            .declared
            .networks
            .iter()
            .map(|name| self.change_index("network", name));
        let pools = self.declared.pools.iter();
        let mut after: Vec<Prerequisite> = pools
            .map(|(_, name, _)| self.change_index("pool", name))
            .chain(
                self.declared
                    .devices
                    .iter()
                    .map(|(_, name, _)| self.change_index("device", name)),
            )
            .chain(images)
            .chain(networks)
            .flatten()
            .map(Prerequisite::after_success)
            .collect();
        // A start has a timeout, so it must not begin long before its dependencies have started.
        let starts = vm.is_new || vm_start_failure(&self.draft, vm.id).is_some();
        for reference in &vm.declared.references {
            let until = if starts && reference.relation != VmRelation::Affinity {
                ChangeStage::Done
            } else {
                ChangeStage::Created
            };
            // The others exist, and run if they should.
            let change = self
                .change_index("vm", &reference.vm)
                .filter(|at| match self.changes[*at].step {
                    ApplyAction::UpdateVm { power, .. } => {
                        matches!(power, PowerChange::Start | PowerChange::StopUpdateStart)
                    }
                    _ => true,
                });
            after.extend(change.map(|change| Prerequisite { change, until }));
        }
        if starts {
            // The same for the scripts that set it up.
            after.extend(self.script_prerequisites(vm.declared));
        }
        let port_owners = self.previous_port_owners(vm.declared);
        let port_owners = port_owners.filter_map(|name| self.change_indexes.get(&("vm", name.clone())));
        after.extend(port_owners.map(|change| Prerequisite::after_success(*change)));
        match vm.update.take() {
            Some(update) if update.rebuild_reason.is_some() => self.plan_vm_creation(vm, Some(update), after),
            Some(update) => self.plan_vm_update(vm, update, after),
            None if vm.is_new => self.plan_vm_creation(vm, None, after),
            // Its errors are already recorded.
            None => Ok(()),
        }
    }

    /// Plans a new VM, which may replace one that needs new disks.
    fn plan_vm_creation(
        &mut self,
        vm: &DraftVm<'_>,
        replaces: Option<PlannedUpdate>,
        prerequisites: Vec<Prerequisite>,
    ) -> Result<(), AdmissionError> {
        let (id, index) = (vm.id, vm.declared.index);
        let refusal = replaces.as_ref().and_then(|old| old.rebuild_reason.as_ref());
        let reason = refusal.map(ToString::to_string).unwrap_or_default();
        let obstacle = replaces.as_ref().and_then(|old| {
            let old = old.before.value.spec();
            match check_deletion_protection(old) {
                Err(protected) => Some(protected.to_string()),
                Ok(()) => self.deletion_obstacle(old).map(|why| format!("But {why}")),
            }
        });
        if let Some(obstacle) = obstacle {
            let problem = format!(
                "is {}, which would have to be deleted and recreated: {reason}. {obstacle}",
                vm.name
            );
            return Err(AdmissionError::field("name", problem));
        }

        // Admission is stricter for a new VM than for an existing one, so check before the old one is deleted.
        let new = self.requests.convert_new_vm(&self.draft, index, replaces.as_ref())?;
        let (spec, number, _) = self.admission.admit_create(&self.draft, &self.draft, id, new)?;
        self.add_to_draft(id, spec.clone(), number)?;
        let required_option = if replaces.is_some() && !vm.declared.may_rebuild {
            "rebuild"
        } else {
            ""
        };
        let step = ApplyAction::CreateVm {
            index,
            id,
            spec: Box::new(spec),
            replaces: replaces.map(Box::new),
        };
        let change = ApplyChange {
            step,
            prerequisites,
            reason,
            required_option,
        };
        self.add_change("vm", &vm.name, change);
        let name = vm.name.clone();
        self.creates.insert(EnvironmentObject::Vm { id, name });
        Ok(())
    }

    /// Adds a planned VM to the draft, with what only one VM can have.
    fn add_to_draft(&mut self, id: VmId, spec: VmSpec, number: Option<VmNumber>) -> Result<(), AdmissionError> {
        for address in spec.nics.iter().filter_map(Nic::reserved_address) {
            self.draft.addresses.insert(address, Stored::new(id, 0));
        }
        for exposed in &spec.exposed_ports {
            self.draft.exposed_ports.insert(exposed.port, Stored::new(id, 0));
        }
        if let Some(number) = number {
            self.draft.numbers.insert(number, Stored::new(id, 0));
        }
        let record = VmRecord::create(id, number.unwrap_or(VmNumber::new(VmNumber::MIN)?), spec)?;
        self.draft.put(record.into(), 0);
        Ok(())
    }

    /// What has to happen to the power of a VM that exists.
    fn plan_power(&mut self, vm: &DraftVm<'_>, update: &PlannedUpdate) -> PowerPlan {
        let (record, old) = (&update.before.value, update.before.value.spec());
        let status = self.draft.vms.get(&vm.id).and_then(|vm| vm.current_status());
        let status = status
            .map(|status| &status.value)
            .filter(|status| status.process.is_some());
        let mut pending_fields = match status.is_some() {
            true => SpecDiff::between(old, &update.spec).needs_restart,
            false => Vec::new(),
        };
        let moved = readdressed_nics(old, &update.spec).filter(|_| record.power() == DesiredPower::On);
        let moved: Vec<String> = moved.map(|(card, _)| format!("nics.{card}")).collect();
        if !moved.is_empty() {
            let cards = moved.join(", ");
            let is_allowed = self.declared.restart || status.is_none();
            pending_fields.extend(moved);
            return PowerPlan {
                power: PowerChange::StopUpdateStart,
                reason: format!(
                    "{cards} cannot be changed while the VM is running: the VM will be stopped, \
                     updated and started again"
                ),
                required_option: if is_allowed { "" } else { "restart" },
                pending_fields,
            };
        }
        let power_plan = |power, reason, pending_fields| PowerPlan {
            power,
            reason,
            required_option: "",
            pending_fields,
        };
        if let Some(why) = vm_start_failure(&self.draft, vm.id) {
            return power_plan(
                PowerChange::Start,
                format!("its last start failed: {why}"),
                pending_fields,
            );
        }
        let condition = |name: &str| {
            let mut conditions = status.iter().flat_map(|status| &status.conditions);
            conditions.find(|it| it.name.as_str() == name).map(|it| it.text.clone())
        };
        // Pending changes from an earlier update.
        let (pending, retried) = (condition(RESTART_REQUIRED), condition(CHANGE_RETRIED));
        let note = |why| format!("VM {} has a change that its host keeps retrying: {why}", vm.name);
        self.notes.extend(retried.map(note));
        if self.declared.restart && (pending.is_some() || !pending_fields.is_empty()) {
            return power_plan(PowerChange::Restart, pending.unwrap_or_default(), pending_fields);
        }
        // If the same fields change again, the plan shows them.
        if let Some(pending) = pending.filter(|_| pending_fields.is_empty()) {
            let fields = pending.split_once(": ").map_or(pending.as_str(), |(_, fields)| fields);
            self.notes.push(format!(
                "VM {} has pending changes: {fields}; restart it to apply them",
                vm.name
            ));
        }
        power_plan(PowerChange::Unchanged, String::new(), pending_fields)
    }

    fn plan_vm_update(
        &mut self,
        vm: &DraftVm<'_>,
        update: PlannedUpdate,
        mut prerequisites: Vec<Prerequisite>,
    ) -> Result<(), AdmissionError> {
        // Also if the VM is as declared: that operation is about to change it.
        crate::operations::workflow::check_no_pending_update(&self.draft, vm.id, "")?;
        let power_plan = self.plan_power(vm, &update);
        let (record, old) = (&update.before.value, update.before.value.spec());
        let is_changed = *old != update.spec;
        if !is_changed && power_plan.power == PowerChange::Unchanged {
            self.unchanged += 1;
            return Ok(());
        }
        self.reserve_ports(vm.id, &update.spec, old)?;
        self.check_user_vm_takeover(old, &update.spec)?;
        if is_changed && !self.environment_owns_vm(vm.id) {
            self.notes.push(format!(
                "VM {0} was not created by this environment. Settings that the files omit will be \
                 lost: export the VM to see its full configuration",
                vm.name
            ));
        }
        let restarts = matches!(power_plan.power, PowerChange::Restart | PowerChange::StopUpdateStart);
        if restarts {
            // One at a time, so that a mistake stops one VM and not all.
            prerequisites.extend(self.last_restart.map(Prerequisite::after_success));
        }
        self.draft
            .put(record.with_spec(update.spec.clone())?.into(), update.before.revision);
        let step = ApplyAction::UpdateVm {
            index: vm.declared.index,
            update: Box::new(update),
            power: power_plan.power,
            pending_fields: power_plan.pending_fields,
        };
        let change = ApplyChange {
            step,
            prerequisites,
            reason: power_plan.reason,
            required_option: power_plan.required_option,
        };
        let at = self.add_change("vm", &vm.name, change);
        if restarts {
            self.last_restart = Some(at);
        }

        Ok(())
    }

    /// A limited user may have created a VM of a declared name, or was given one of this environment. With the system
    /// that the user has put on its disks, it would get the secrets of the files.
    fn check_user_vm_takeover(&self, old: &VmSpec, new: &VmSpec) -> Result<(), AdmissionError> {
        for (name, existing) in &self.view.users {
            let scope = Scope::for_user(name, &existing.value);
            if let Scope::Limited { key, value, .. } = &scope
                && scope.contains(old)
                && !scope.contains(new)
                && !self.admission.scope.is_limited()
            {
                let problem = format!(
                    "is {}, which belongs to user {name}. Choose another name, or declare its label {key}={value}. \
                         To take over this VM with its disks, remove that label from it first",
                    old.name
                );
                return Err(AdmissionError::field("name", problem));
            }
        }
        Ok(())
    }

    /// Reserves the new exposed ports of a VM. Another VM of this plan may have taken one since the update was checked.
    fn reserve_ports(&mut self, vm: VmId, new: &VmSpec, old: &VmSpec) -> Result<(), AdmissionError> {
        if let Some((field, problem)) = exposed::check_ports(&self.draft, new, Some(old)).into_iter().next() {
            return Err(AdmissionError::Field { field, problem });
        }
        for exposed in &new.exposed_ports {
            self.draft.exposed_ports.insert(exposed.port, Stored::new(vm, 0));
        }
        Ok(())
    }
}

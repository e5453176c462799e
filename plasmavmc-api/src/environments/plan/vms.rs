//! The VMs of a plan. New ones have their ids already, so that others can refer to them.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use plasmavmc_core::addresses::moved_cards;
use plasmavmc_core::conditions::NEXT_START;
use plasmavmc_core::devices::Difference;
use plasmavmc_core::environments::{failed_start, in_order};
use plasmavmc_core::exposed;
use plasmavmc_core::lifecycle::refuse_protected;
use plasmavmc_core::scope::Scope;
use plasmavmc_core::view::{ClusterView, Stored};
use plasmavmc_core::volumes::{Owner, owner_of};
use plasmavmc_proto::api;
use plasmavmc_proto::api::planned_change::Action;
use plasmavmc_proto::api::{CreateVmRequest, DeclaredVm, GuestScript, PlannedChange};
use plasmavmc_types::{
    Disk, EnvironmentObject, NetworkAddress, Nic, PowerWanted, VmId, VmName, VmNumber, VmRecord, VmRef, VmSpec,
    VmSpecFields,
};
use uuid::Uuid;

use super::{After, ChangedVm, GoneVm, NewVm, Planning, Power, Work, shown};
use crate::environments::progress::Until;
use crate::error::ApiError;
use crate::vms::planned::Update;

/// A declared VM.
pub(super) struct Vm<'a> {
    /// Where it stands in the request.
    pub field: String,
    pub name: VmName,
    /// The id that it will have.
    pub id: VmId,
    pub request: CreateVmRequest,
    pub scripts: &'a [GuestScript],
    is_new: bool,
    /// What changes, if it exists.
    update: Option<Update>,
}

/// What happens to the power of a VM, and why.
struct Turn {
    power: Power,
    reason: String,
    needs: &'static str,
    at_next_start: Vec<String>,
}

/// All places where a VM refers to others. A VM cannot start before those in the first list.
fn references(request: &mut CreateVmRequest) -> [Vec<&mut String>; 2] {
    let needed = request.depends_on.iter_mut().map(|needed| &mut needed.vm);
    let others = request.affinity.as_mut().map(|affinity| {
        let lists = [
            &mut affinity.apart_from,
            &mut affinity.together_with,
            &mut affinity.prefer_apart_from,
            &mut affinity.prefer_together_with,
        ];
        lists.into_iter().flatten().collect()
    });
    [needed.collect(), others.unwrap_or_default()]
}

impl Planning<'_> {
    pub(super) fn vms(&mut self, declared: &[DeclaredVm]) -> Result<(), ApiError> {
        let mut vms = self.read_vms(declared)?;
        for vm in &mut vms {
            self.find_update(vm)?;
        }
        let is_remade = |vm: &Vm<'_>| vm.update.as_ref().is_some_and(|update| update.refusal.is_some());
        let remade: Vec<usize> = (0..vms.len()).filter(|at| is_remade(&vms[*at])).collect();
        for at in &remade {
            let vm = &mut vms[*at];
            (vm.id, vm.is_new) = (self.replace(&vm.name, vm.id)?, true);
        }
        if !remade.is_empty() {
            // Others may refer to the new ones.
            for vm in vms.iter_mut().filter(|vm| !vm.is_new && vm.update.is_some()) {
                self.find_update(vm)?;
            }
        }
        for at in self.order(&mut vms)? {
            let vm = &mut vms[at];
            if let Err(error) = self.vm(vm) {
                self.refuse(&vm.field, error)?;
            }
            self.scripts(vm);
        }
        Ok(())
    }

    fn read_vms<'a>(&mut self, declared: &'a [DeclaredVm]) -> Result<Vec<Vm<'a>>, ApiError> {
        let names = declared
            .iter()
            .map(|vm| vm.vm.as_ref().map_or("", |vm| vm.name.as_str()));
        self.checks.require_unique(names, |at| format!("vms[{at}].name"));
        let mut vms = Vec::with_capacity(declared.len());
        for (index, declared) in declared.iter().enumerate() {
            let field = format!("vms[{index}]");
            let mut request = CreateVmRequest {
                wait: false,
                request_id: String::new(),
                ..declared.vm.clone().unwrap_or_default()
            };
            self.planner.label(&mut request);
            let name = VmName::new(request.name.as_str());
            let Some(name) = self.checks.take(&format!("{field}.name"), name) else {
                continue;
            };
            let known = self.draft.names.get(&name).map(|known| known.value);
            if known.is_none() && self.view.names.contains_key(&name) {
                return Err(ApiError::NameHidden(name.to_string()));
            }
            vms.push(Vm {
                field,
                id: match known {
                    Some(known) => known,
                    None => self.introduce(&name)?,
                },
                name,
                request,
                scripts: &declared.scripts,
                is_new: known.is_none(),
                update: None,
            });
        }
        self.name_references(&mut vms);
        for vm in &vms {
            self.reserve_declared(vm);
            self.free_ports(vm);
            self.refuse_ports_of_pruned(vm, &vms);
        }
        Ok(vms)
    }

    /// Adds a new VM to the draft, of which only the name is known. Returns its id.
    fn introduce(&mut self, name: &VmName) -> Result<VmId, ApiError> {
        let id = VmId::from_uuid(Uuid::new_v4());
        let spec = VmSpec::new(VmSpecFields::new(name.clone(), 1, 64))?;
        let record = VmRecord::create(id, VmNumber::new(VmNumber::MIN)?, spec)?;
        self.draft.put(record.into(), 0);
        self.draft.names.insert(name.clone(), Stored::new(id, 0));
        Ok(id)
    }

    /// Deletes a VM from the draft, and adds the one that is created instead. No other VM gets its addresses.
    fn replace(&mut self, name: &VmName, old: VmId) -> Result<VmId, ApiError> {
        let record = self.draft.vms.get(&old).and_then(|vm| vm.record.as_ref());
        if let Some(tombstone) = record.map(|record| record.value.delete()) {
            self.draft.put(tombstone?.into(), 0);
        }
        let new = self.introduce(name)?;
        let addresses = self.draft.addresses.values_mut();
        let addresses = addresses.filter(|owner| owner.value == old);
        addresses.for_each(|owner| owner.value = new);
        self.draft.exposed_ports.retain(|_, owner| owner.value != old);
        self.draft.numbers.retain(|_, owner| owner.value != old);
        Ok(new)
    }

    /// Names declared VMs by their names wherever others refer to them: an id changes if a VM is created again.
    fn name_references(&self, vms: &mut [Vm<'_>]) {
        let names: BTreeMap<VmId, String> = vms.iter().map(|vm| (vm.id, vm.name.to_string())).collect();
        for vm in vms {
            for text in references(&mut vm.request).into_iter().flatten() {
                let named = text.parse::<VmRef>().ok().and_then(|vm| self.draft.find(&vm));
                if let Some(name) = named.and_then(|id| names.get(&id)) {
                    text.clone_from(name);
                }
            }
        }
    }

    /// Keeps the addresses that a VM asks for from being chosen for others.
    fn reserve_declared(&mut self, vm: &Vm<'_>) {
        for nic in &vm.request.nics {
            if let Some(api::nic::Network::Named(network)) = &nic.network
                && let Ok(address) = format!("{network}/{}", nic.address).parse::<NetworkAddress>()
            {
                let free = self.draft.addresses.entry(address);
                free.or_insert(Stored::new(vm.id, 0));
            }
        }
    }

    /// Lets other VMs have the exposed ports that a VM no longer declares.
    fn free_ports(&mut self, vm: &Vm<'_>) {
        self.draft.exposed_ports.retain(|port, owner| {
            let port = u32::from(port.get());
            let stays = owner.value != vm.id || vm.request.exposed_ports.iter().any(|exposed| exposed.port == port);
            if !stays {
                self.freed_ports.insert(port, vm.name.to_string());
            }
            stays
        });
    }

    /// Refuses the ports of VMs that are no longer declared, with better advice than to choose another one.
    fn refuse_ports_of_pruned(&mut self, vm: &Vm<'_>, declared: &[Vm<'_>]) {
        for (at, exposed) in vm.request.exposed_ports.iter().enumerate() {
            let port = u16::try_from(exposed.port).ok().and_then(NonZeroU16::new);
            let Some((port, owner)) = port.and_then(|port| Some((port, self.draft.exposed_ports.get(&port)?.value)))
            else {
                continue;
            };
            if declared.iter().all(|vm| vm.id != owner) && self.has_created(owner) {
                let name = self.draft.vm_name(owner);
                let problem = format!(
                    "is {port}, which is in use by VM {name} until that VM is deleted in the last \
                     step. Remove the port from that VM first"
                );
                self.checks
                    .refuse(format!("{}.exposed_ports[{at}].port", vm.field), problem);
                // It is reported once.
                self.draft.exposed_ports.remove(&port);
            }
        }
    }

    fn has_created(&self, vm: VmId) -> bool {
        let mut objects = self.known.into_iter().flat_map(|known| &known.objects);
        objects.any(|object| matches!(object, EnvironmentObject::Vm { id, .. } if *id == vm))
    }

    /// The names of the VMs that have to give up a port before this one can have it.
    fn givers<'a>(&'a self, request: &'a CreateVmRequest) -> impl Iterator<Item = &'a String> {
        let ports = request.exposed_ports.iter();
        ports.filter_map(|exposed| self.freed_ports.get(&exposed.port))
    }

    fn find_update(&mut self, vm: &mut Vm<'_>) -> Result<(), ApiError> {
        if vm.is_new {
            return Ok(());
        }
        match self.planner.update(&self.draft, vm.id, &vm.request) {
            Ok(update) => vm.update = Some(update),
            Err(error) => self.refuse(&vm.field, error)?,
        }
        Ok(())
    }

    /// The positions of the VMs in an order in which they can be created.
    fn order(&self, vms: &mut [Vm<'_>]) -> Result<Vec<usize>, ApiError> {
        let places = vms
            .iter()
            .enumerate()
            .map(|(at, vm)| (vm.name.to_string(), (at, vm.is_new)));
        let places: BTreeMap<String, (usize, bool)> = places.collect();
        let needs = vms.iter_mut().enumerate().map(|(own, vm)| {
            let [needed, others] = references(&mut vm.request);
            let needed = needed.into_iter().filter_map(|name| places.get(name.as_str()));
            let others = others.into_iter().filter_map(|name| places.get(name.as_str()));
            // One that exists can be named at any time.
            let others = others.filter(|(_, is_new)| *is_new);
            let all = needed.chain(others).map(|(at, _)| *at);
            // That a VM refers to itself is told by its own field.
            all.filter(|at| *at != own).collect::<BTreeSet<usize>>()
        });
        let mut needs: Vec<BTreeSet<usize>> = needs.collect();
        let ordered = |needs: &[BTreeSet<usize>], what: &str, remedy: &str| {
            in_order(needs).map_err(|circle| {
                let names: Vec<&str> = circle.iter().map(|at| vms[*at].name.as_str()).collect();
                ApiError::Field {
                    field: "vms".to_owned(),
                    problem: format!("{what} in a cycle: {}. {remedy}", names.join(" -> ")),
                }
            })
        };
        let remedy = "Remove one of these references; an affinity or anti-affinity rule is only needed on \
             one of the two VMs";
        ordered(&needs, "refer to each other", remedy)?;
        for (needs, vm) in needs.iter_mut().zip(&*vms) {
            needs.extend(self.givers(&vm.request).filter_map(|name| Some(places.get(name)?.0)));
        }
        let remedy = "First apply the files without the reassigned port, then add it and apply again";
        ordered(&needs, "wait for each other's exposed ports", remedy)
    }

    fn vm(&mut self, vm: &mut Vm<'_>) -> Result<(), ApiError> {
        let mut after = self.needed_by(&vm.request);
        // The time for a start is limited, so it must not begin long before the start of a VM that has to come first.
        let starts = vm.is_new || failed_start(&self.draft, vm.id).is_some();
        let runs = if starts { Until::Done } else { Until::Made };
        for (names, until) in references(&mut vm.request).into_iter().zip([runs, Until::Made]) {
            let makers = names
                .into_iter()
                .filter_map(|name| self.makers.get(&("vm", name.clone())));
            // The others are there, and run if they should.
            let made = makers.filter(|maker| match &self.changes[**maker].work {
                Work::UpdateVm(changed) => matches!(changed.power, Power::Starts | Power::OffMeanwhile),
                _ => true,
            });
            after.extend(made.map(|change| After { change: *change, until }));
        }
        if starts {
            // The same for the scripts that set it up.
            after.extend(self.set_up_first(vm));
        }
        let givers = self.givers(&vm.request);
        let givers = givers.filter_map(|name| self.makers.get(&("vm", name.clone())));
        after.extend(givers.map(|change| After::done(*change)));
        match vm.update.take() {
            Some(update) if update.refusal.is_some() => self.rebuild_vm(vm, update, after),
            Some(update) => self.update_vm(vm, update, after),
            None if vm.is_new => self.create_vm(vm, after),
            // Its mistakes are noted already.
            None => Ok(()),
        }
    }

    fn made(&mut self, vm: &VmName, at: usize) {
        self.makers.insert(("vm", vm.to_string()), at);
    }

    fn create_vm(&mut self, vm: &Vm<'_>, after: Vec<After>) -> Result<(), ApiError> {
        let (id, request) = (vm.id, &vm.request);
        let (spec, number) = self.planner.create(&self.draft, id, request)?;
        let change = PlannedChange {
            reason: left_disks(&self.draft, &spec),
            vm_after: Some(self.shown_spec(&spec, request, None)),
            ..shown("vm", &vm.name, Action::Create)
        };
        let seen = secret_of(&spec);
        let new = NewVm {
            id,
            request: with_addresses(request.clone(), &spec),
            declared: request.clone(),
        };
        self.add(id, spec, number)?;
        let at = self.push(change, Work::CreateVm(Box::new(new)), after, &seen);
        self.made(&vm.name, at);
        let name = vm.name.clone();
        self.creates.insert(EnvironmentObject::Vm { id, name });
        Ok(())
    }

    /// Adds a planned VM to the draft, with what only one VM can have.
    fn add(&mut self, id: VmId, spec: VmSpec, number: Option<VmNumber>) -> Result<(), ApiError> {
        for address in spec.nics.iter().filter_map(Nic::reserved) {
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
    fn turn(&mut self, vm: &Vm<'_>, update: &Update) -> Turn {
        let (record, old) = (&update.before.value, update.before.value.spec());
        let status = self.draft.vms.get(&vm.id).and_then(|vm| vm.current_status());
        let status = status
            .map(|status| &status.value)
            .filter(|status| status.process.is_some());
        let mut at_next_start = match status.is_some() {
            true => Difference::between(old, &update.spec).later,
            false => Vec::new(),
        };
        let moved = moved_cards(old, &update.spec).filter(|_| record.power() == PowerWanted::On);
        let moved: Vec<String> = moved.map(|(card, _)| format!("nics.{card}")).collect();
        if !moved.is_empty() {
            let cards = moved.join(", ");
            let is_allowed = self.request.restart || status.is_none();
            at_next_start.extend(moved);
            return Turn {
                power: Power::OffMeanwhile,
                reason: format!(
                    "{cards} cannot be changed while the VM is running: the VM will be stopped, \
                     updated and started again"
                ),
                needs: if is_allowed { "" } else { "restart" },
                at_next_start,
            };
        }
        let turn = |power, reason, at_next_start| Turn {
            power,
            reason,
            needs: "",
            at_next_start,
        };
        if let Some(why) = failed_start(&self.draft, vm.id) {
            return turn(Power::Starts, format!("its last start failed: {why}"), at_next_start);
        }
        let mut conditions = status.iter().flat_map(|status| &status.conditions);
        // Of an earlier change.
        let waits = conditions.find(|condition| condition.name.as_str() == NEXT_START);
        let waits = waits.map(|waits| waits.text.clone());
        if self.request.restart && (waits.is_some() || !at_next_start.is_empty()) {
            return turn(Power::Restarts, waits.unwrap_or_default(), at_next_start);
        }
        // If the same fields change again, the plan shows them.
        if let Some(waits) = waits.filter(|_| at_next_start.is_empty()) {
            let fields = waits.split_once(": ").map_or(waits.as_str(), |(_, fields)| fields);
            self.notes.push(format!(
                "VM {} has pending changes: {fields}; add --restart to apply them",
                vm.name
            ));
        }
        turn(Power::Stays, String::new(), at_next_start)
    }

    fn update_vm(&mut self, vm: &Vm<'_>, update: Update, mut after: Vec<After>) -> Result<(), ApiError> {
        let turn = self.turn(vm, &update);
        let (record, old) = (&update.before.value, update.before.value.spec());
        let is_changed = *old != update.spec;
        if !is_changed && turn.power == Power::Stays {
            self.unchanged += 1;
            return Ok(());
        }
        self.take_ports(vm.id, &update.spec, old)?;
        if is_changed && !self.has_created(vm.id) {
            self.refuse_takeover(old, &update.spec)?;
            self.notes.push(format!(
                "VM {0} was not created by this environment. Settings that the files omit will be \
                 lost: export the VM to see its full configuration",
                vm.name
            ));
        }
        let restarts = matches!(turn.power, Power::Restarts | Power::OffMeanwhile);
        if restarts {
            // One at a time, so that a mistake stops one VM and not all.
            after.extend(self.last_restart.map(After::done));
        }
        let shown_before = self.shown_spec(old, &vm.request, Some(old));
        let shown_after = self.shown_spec(&update.spec, &vm.request, Some(old));
        let hidden = match shown_before == shown_after {
            true if is_changed => self.hidden_change(old, &update.spec),
            _ => left_volumes(old, &update.spec),
        };
        let mut reasons = vec![turn.reason, hidden];
        reasons.retain(|reason| !reason.is_empty());
        let change = PlannedChange {
            reason: reasons.join("; "),
            needs: turn.needs.to_owned(),
            vm_before: Some(shown_before),
            vm_after: Some(shown_after),
            at_next_start: turn.at_next_start,
            restarts,
            ..shown("vm", &vm.name, Action::Update)
        };
        let seen = format!("{} {}", record.generation(), secret_of(&update.spec));
        let changed = ChangedVm {
            id: vm.id,
            generation: record.generation().get(),
            wanted: is_changed.then_some(update.wanted),
            power: turn.power,
        };
        let next = record.with_spec(update.spec)?;
        self.draft.put(next.into(), update.before.revision);
        let at = self.push(change, Work::UpdateVm(Box::new(changed)), after, &seen);
        if restarts {
            self.last_restart = Some(at);
        }
        self.made(&vm.name, at);
        Ok(())
    }

    /// A limited user may have created a VM of a declared name. With its disks, it would get the secrets of the files.
    fn refuse_takeover(&self, old: &VmSpec, new: &VmSpec) -> Result<(), ApiError> {
        for (name, known) in &self.view.users {
            let scope = Scope::of(name, &known.value);
            if let Scope::Only { key, value, .. } = &scope
                && scope.has(old)
                && !scope.has(new)
                && !self.planner.scope.is_limited()
            {
                return Err(ApiError::Field {
                    field: "name".to_owned(),
                    problem: format!(
                        "is {}, which belongs to user {name}. Choose another name, or declare its \
                         label {key}={value}. To take over this VM with its disks, remove that \
                         label from it first",
                        old.name
                    ),
                });
            }
        }
        Ok(())
    }

    /// Reserves the new exposed ports of a VM. Another VM of this plan may have taken one since the update was checked.
    fn take_ports(&mut self, vm: VmId, new: &VmSpec, old: &VmSpec) -> Result<(), ApiError> {
        if let Some((field, problem)) = exposed::refusals(&self.draft, new, Some(old)).into_iter().next() {
            return Err(ApiError::Field { field, problem });
        }
        for exposed in &new.exposed_ports {
            self.draft.exposed_ports.insert(exposed.port, Stored::new(vm, 0));
        }
        Ok(())
    }

    /// Why a VM changes whose specification looks the same.
    fn hidden_change(&self, old: &VmSpec, new: &VmSpec) -> String {
        let known = old.referenced_vms();
        let remade = new.referenced_vms().into_iter().filter(|vm| !known.contains(vm));
        let remade = remade.map(|vm| format!("refers to VM {}, which will be recreated", self.draft.vm_name(vm)));
        let password = (secret_of(old) != secret_of(new)).then(|| "the password changes".to_owned());
        let reasons: Vec<String> = password.into_iter().chain(remade).collect();
        match reasons.is_empty() {
            true => "some automatically assigned values are reassigned".to_owned(),
            false => reasons.join("; "),
        }
    }

    fn rebuild_vm(&mut self, vm: &Vm<'_>, update: Update, after: Vec<After>) -> Result<(), ApiError> {
        let (record, old) = (&update.before.value, update.before.value.spec());
        let reason = update.refusal.as_ref().map(ToString::to_string).unwrap_or_default();
        if let Err(protected) = refuse_protected(old) {
            return Err(ApiError::Field {
                field: "name".to_owned(),
                problem: format!(
                    "is {}, which would have to be deleted and recreated: {reason}. {protected}",
                    vm.name
                ),
            });
        }
        let declared = as_before(vm.request.clone(), &update);
        // More is accepted of a VM that exists. Once it is deleted, it is too late for a refusal.
        let (spec, number) = self.planner.create(&self.draft, vm.id, &declared)?;
        let is_allowed = self.request.rebuild.iter().any(|name| name == vm.name.as_str());
        let needs = if is_allowed { "" } else { "rebuild" };
        let change = PlannedChange {
            reason,
            needs: needs.to_owned(),
            vm_before: Some(self.shown_spec(old, &vm.request, Some(old))),
            vm_after: Some(self.shown_spec(&spec, &vm.request, Some(old))),
            ..shown("vm", &vm.name, Action::Rebuild)
        };
        let seen = format!("{} {}", record.generation(), secret_of(&spec));
        let gone = GoneVm {
            id: record.id(),
            generation: record.generation().get(),
            keeps_disks: false,
            stops: false,
        };
        let new = NewVm {
            id: vm.id,
            request: with_addresses(declared.clone(), &spec),
            declared,
        };
        self.add(vm.id, spec, number)?;
        let at = self.push(change, Work::RebuildVm(gone, Box::new(new)), after, &seen);
        self.made(&vm.name, at);
        let (id, name) = (vm.id, vm.name.clone());
        self.creates.insert(EnvironmentObject::Vm { id, name });
        Ok(())
    }

    /// A specification for people, without what the cluster chooses only when it makes the change.
    fn shown_spec(&self, spec: &VmSpec, declared: &CreateVmRequest, before: Option<&VmSpec>) -> api::VmSpec {
        let mut shown = self.named(spec);
        let before = before.map(api::VmSpec::from).unwrap_or_default();
        for nic in &mut shown.nics {
            let asked = declared.nics.iter().find(|asked| asked.name == nic.name);
            let had = before.nics.iter().find(|had| had.name == nic.name);
            if asked.is_some_and(|asked| asked.mac.is_empty()) && had.is_none_or(|had| had.mac != nic.mac) {
                nic.mac.clear();
            }
            if asked.is_some_and(|asked| asked.address.is_empty()) && had.is_none_or(|had| had.address != nic.address) {
                nic.address.clear();
            }
        }
        let is_pulled = |image: &String| self.makers.contains_key(&("image", image.clone()));
        for disk in shown.disks.iter_mut().filter(|disk| is_pulled(&disk.image)) {
            let asked = declared.disks.iter().find(|asked| asked.name == disk.name);
            let had = before.disks.iter().find(|had| had.name == disk.name);
            if had.is_none_or(|had| had.backing != disk.backing) {
                disk.backing.clear();
                disk.size_mb = asked.map_or(disk.size_mb, |asked| asked.size_mb);
            }
        }
        let is_new = |drive: &&mut api::Cdrom| !before.cdroms.contains(drive);
        for drive in shown
            .cdroms
            .iter_mut()
            .filter(is_new)
            .filter(|drive| is_pulled(&drive.iso))
        {
            drive.image = None;
        }
        shown
    }
}

/// The hash of the password, which is not shown.
fn secret_of(spec: &VmSpec) -> String {
    let hash = spec.cloud_init.as_ref().and_then(|known| known.password_hash.as_ref());
    hash.map(|hash| hash.reveal().to_owned()).unwrap_or_default()
}

/// Asks for what the cluster has chosen for a VM that is created again.
fn as_before(mut request: CreateVmRequest, update: &Update) -> CreateVmRequest {
    let (record, wanted) = (&update.before.value, &update.spec);
    for nic in &mut request.nics {
        let is_same = |known: &&Nic| known.name.as_str() == nic.name;
        let had = record.spec().nics.iter().find(is_same);
        let Some((had, next)) = had.zip(wanted.nics.iter().find(is_same)) else {
            continue;
        };
        nic.mac = next.mac.to_string();
        if let Some(address) = next.address.filter(|_| had.reserved() == next.reserved()) {
            nic.address = address.to_string();
        }
    }
    request.vmid = record.number().get();
    request.powered_off = record.power() == PowerWanted::Off;
    if let (Some(cloud_init), Some(known)) = (&mut request.cloud_init, &wanted.cloud_init) {
        cloud_init.user = known.user.to_string();
        cloud_init.ssh_keys = known.ssh_keys.iter().map(ToString::to_string).collect();
        cloud_init.password_hash = secret_of(wanted);
    }
    request
}

/// Asks for the addresses that were chosen, so that a VM that is created at the same time does not get one that another
/// VM declares.
fn with_addresses(mut request: CreateVmRequest, spec: &VmSpec) -> CreateVmRequest {
    for nic in &mut request.nics {
        let chosen = spec.nics.iter().find(|chosen| chosen.name.as_str() == nic.name);
        if let Some(address) = chosen.and_then(|chosen| chosen.address) {
            nic.address = address.to_string();
        }
    }
    request
}

/// Says how a new VM gets the disks that were kept when one of its name was deleted.
fn left_disks(view: &ClusterView, spec: &VmSpec) -> String {
    let kept = view
        .kept_disks
        .iter()
        .filter(|(_, kept)| kept.value.vm_name == spec.name);
    let Some((old, kept)) = kept.max_by_key(|(_, kept)| kept.value.at_ms) else {
        return String::new();
    };
    let options = &kept.value.options;
    let is_left = |disk: &&Disk| {
        let volume = disk.own_volume().filter(|_| disk.kept_from.is_none());
        volume.is_some_and(|volume| {
            let option = format!("pool={},volume={},", volume.pool, volume.volume);
            options.contains(&option) && matches!(owner_of(view, &volume, *old), Owner::Kept(_))
        })
    };
    let disks = spec.disks.iter().filter(is_left);
    let disks: Vec<String> = disks.map(|disk| format!("disks.{}", disk.name)).collect();
    if disks.is_empty() {
        return String::new();
    }
    format!(
        "the VM gets new disks, empty or created from images. To reuse the disks of the deleted \
         VM {}, add `kept_from: {old}` in {}",
        spec.name,
        disks.join(" and ")
    )
}

/// Says which volumes the VM gives up, although nothing is deleted.
fn left_volumes(old: &VmSpec, new: &VmSpec) -> String {
    let kept = new.own_volumes();
    let is_lost = |disk: &&Disk| disk.own_volume().is_some_and(|volume| !kept.contains(&volume));
    let lost: Vec<&str> = old
        .disks
        .iter()
        .filter(is_lost)
        .map(|disk| disk.name.as_str())
        .collect();
    match lost.is_empty() {
        true => String::new(),
        false => format!(
            "the current volumes of disks {} will be detached: they remain in their pools with \
             their data",
            lost.join(", ")
        ),
    }
}

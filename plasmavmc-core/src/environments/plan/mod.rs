//! Plans the changes that bring the cluster to the declared state. The admission rules of single calls apply, so the
//! plan contains nothing that those would reject.
//!
//! ```text
//!   the stored data --copied--> a draft <-- pools, images, networks, VMs: each is added as soon as it is planned
//! ```
//! Planned objects are added to a draft of the view, so later objects can refer to earlier ones that do not exist yet.
//!
//! Must never: plan to delete or replace a disk unless the caller has said so.

mod declaration;
mod prune;
mod vms;

use std::collections::{BTreeMap, BTreeSet};

pub use declaration::{
    Declaration, DeclaredImage, DeclaredNetwork, DeclaredReference, DeclaredScript, DeclaredVm, RequestConverter,
    VmRelation,
};
use plasmavmc_types::{
    Device, Environment, EnvironmentObject, ImageName, Network, NetworkKind, PoolName, Role, ShortName, Validator,
    VmId, VmRecord, VmSpec,
};

use super::{ScriptRunReason, check_owner, script_run_reason};
use crate::admission::subnets::{check_conflicts, check_hosts_exist};
use crate::admission::{AdmissionControl, AdmissionError, devices};
use crate::pools;
use crate::stored::{CephSource, Entry, PoolRecord};
use crate::view::{ClusterView, Stored};
use crate::vms::lifecycle::Rejection;

pub struct ApplyPlan {
    pub changes: Vec<ApplyChange>,
    pub unchanged: u32,
    /// The objects that applying the plan creates.
    pub creates: BTreeSet<EnvironmentObject>,
    pub notes: Vec<String>,
    /// The cluster with all planned objects.
    pub draft: ClusterView,
}

pub struct ApplyChange {
    pub step: ApplyAction,
    pub prerequisites: Vec<Prerequisite>,
    pub reason: String,
    /// The option that the caller must set for the plan to be applied; empty if there is none.
    pub required_option: &'static str,
}

impl From<ApplyAction> for ApplyChange {
    fn from(step: ApplyAction) -> Self {
        Self {
            step,
            prerequisites: Vec::new(),
            reason: String::new(),
            required_option: "",
        }
    }
}

/// `index` is the position of the object in the request.
pub enum ApplyAction {
    CreatePool(PoolName, PoolRecord),
    UpdatePool(PoolName, CephSource),
    CreateDevice(ShortName, Device),
    PullImage {
        index: usize,
        exists: bool,
    },
    CreateNetwork(Network),
    UpdateNetwork(Stored<Network>, Network),
    CreateVm {
        index: usize,
        id: VmId,
        spec: Box<VmSpec>,
        replaces: Option<Box<PlannedUpdate>>,
    },
    UpdateVm {
        index: usize,
        update: Box<PlannedUpdate>,
        power: PowerChange,
        pending_fields: Vec<String>,
    },
    RunScript(PlannedScript),
    DeleteVm(VmDeletion, Box<VmSpec>),
    DeleteNetwork(ShortName),
    DeleteImage(ImageName),
}

/// The next spec of an existing VM.
pub struct PlannedUpdate {
    pub before: Stored<VmRecord>,
    pub spec: VmSpec,
    /// Why the update requires new disks, if it does.
    rebuild_reason: Option<AdmissionError>,
}

/// What happens to the power of a VM that changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerChange {
    Unchanged,
    /// Its last start has failed.
    Start,
    Restart,
    /// It is stopped before the change, and started after it.
    StopUpdateStart,
}

pub struct VmDeletion {
    pub id: VmId,
    pub generation: u64,
    pub keeps_disks: bool,
    /// The guest is asked to power off first, because its disks stay.
    pub shuts_down_first: bool,
}

pub struct PlannedScript {
    pub vm: VmId,
    pub run_reason: ScriptRunReason,
    pub declared: DeclaredScript,
}

/// How far a change must have progressed before a dependent change begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeStage {
    /// The object exists. A new VM may still be starting.
    Created,
    Done,
}

/// A change that has to come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prerequisite {
    pub change: usize,
    pub until: ChangeStage,
}

impl Prerequisite {
    /// Waits until the change at this position has succeeded.
    pub fn after_success(change: usize) -> Self {
        let until = ChangeStage::Done;
        Self { change, until }
    }
}

/// Plans an environment. `checks` has the validation errors from parsing it.
pub fn plan(
    view: &ClusterView,
    admission: AdmissionControl<'_>,
    declared: &Declaration,
    requests: &dyn RequestConverter,
    checks: Validator,
) -> Result<ApplyPlan, AdmissionError> {
    check_owner(view, admission.scope, &declared.name)?;
    let mut draft = admission.scope.redacted_view(view).into_owned();
    draft.users.clone_from(&view.users);
    let mut planner = EnvironmentPlanner {
        admission,
        declared,
        requests,
        view,
        draft,
        previous: view.environments.get(&declared.name).map(|existing| &existing.value),
        checks,
        changes: Vec::new(),
        unchanged: 0,
        change_indexes: BTreeMap::new(),
        freed_ports: BTreeMap::new(),
        last_restart: None,
        creates: BTreeSet::new(),
        notes: Vec::new(),
    };
    planner.plan_pools_and_devices()?;
    declared.images.iter().for_each(|image| planner.plan_image(image));
    let mut networks: Vec<usize> = (0..declared.networks.len()).collect();
    // Explicit subnets first, so that none of them is assigned automatically to another network.
    networks.sort_by_key(|index| !declared.networks[*index].has_subnet);
    for index in networks {
        if let Err(error) = planner.plan_network(index) {
            error.collect_field_error(&mut planner.checks, &format!("networks[{index}]"))?;
        }
    }
    planner.plan_vms(&declared.vms)?;
    planner.plan_prune(declared)?;
    Ok(planner.checks.into_result(ApplyPlan {
        changes: planner.changes,
        unchanged: planner.unchanged,
        creates: planner.creates,
        notes: planner.notes,
        draft: planner.draft,
    })?)
}

struct EnvironmentPlanner<'a> {
    admission: AdmissionControl<'a>,
    declared: &'a Declaration,
    requests: &'a dyn RequestConverter,
    /// What is stored.
    view: &'a ClusterView,
    /// The view as the caller may see it, plus everything planned so far.
    draft: ClusterView,
    /// What the environment has created before.
    previous: Option<&'a Environment>,
    checks: Validator,
    changes: Vec<ApplyChange>,
    unchanged: u32,
    /// The index of each object's change, by kind and name. For `scripts`, that of the VM's last script.
    change_indexes: BTreeMap<(&'static str, String), usize>,
    /// Exposed ports that declared VMs release, with the names of these VMs.
    freed_ports: BTreeMap<u32, String>,
    /// The position of the last change that restarts a VM.
    last_restart: Option<usize>,
    creates: BTreeSet<EnvironmentObject>,
    notes: Vec<String>,
}

impl EnvironmentPlanner<'_> {
    /// Adds the change of an object, and returns its position.
    fn add_change(&mut self, kind: &'static str, name: impl ToString, change: impl Into<ApplyChange>) -> usize {
        let position = self.changes.len();
        self.changes.push(change.into());
        self.change_indexes.insert((kind, name.to_string()), position);
        position
    }

    fn change_index(&self, kind: &'static str, name: impl ToString) -> Option<usize> {
        self.change_indexes.get(&(kind, name.to_string())).copied()
    }

    fn require_admin(&self, action: String) -> Result<(), Rejection> {
        if self.admission.role < Role::Admin {
            return Err(Rejection::needs_admin(action));
        }
        Ok(())
    }

    fn plan_pools_and_devices(&mut self) -> Result<(), AdmissionError> {
        for (index, name, pool) in &self.declared.pools {
            if let Err(error) = self.plan_pool(name, pool) {
                error.collect_field_error(&mut self.checks, &format!("pools[{index}]"))?;
            }
        }
        for (index, name, device) in &self.declared.devices {
            if let Err(error) = self.plan_device(name, device) {
                error.collect_field_error(&mut self.checks, &format!("devices[{index}]"))?;
            }
        }
        Ok(())
    }

    fn plan_device(&mut self, name: &ShortName, device: &Device) -> Result<(), AdmissionError> {
        // The hardware of hosts is none of the others' business, so they learn nothing from the refusal.
        if !self.draft.devices.contains_key(name) {
            self.require_admin(format!("create device {name}"))?;
        }
        let Some(device) = devices::admit(&self.draft, name, device)? else {
            self.unchanged += 1;
            return Ok(());
        };
        self.draft.put(Entry::Device(name.clone(), device.clone()), 0);
        self.add_change("device", name, ApplyAction::CreateDevice(name.clone(), device));
        Ok(())
    }

    fn plan_pool(&mut self, name: &PoolName, pool: &PoolRecord) -> Result<(), AdmissionError> {
        if self
            .view
            .pools
            .get(name)
            .is_some_and(|known| pool.describes(&known.value))
        {
            self.unchanged += 1;
            return Ok(());
        }
        if let Some(changes) = self
            .view
            .pools
            .get(name)
            .and_then(|known| pool.ceph_update(&known.value))
        {
            self.require_admin(format!("update pool {name}"))?;
            if pools::update(self.view, name, changes)?.is_none() {
                self.unchanged += 1;
                return Ok(());
            }
            let change = ApplyChange {
                reason: "new monitors, user or key; running VMs keep the old ones".to_owned(),
                ..ApplyAction::UpdatePool(name.clone(), changes.clone()).into()
            };
            self.add_change("pool", name, change);
            return Ok(());
        }
        self.require_admin(format!("create pool {name}"))?;
        pools::create(&self.draft, name, pool)?;
        self.draft.put(pool.entry(name), 0);
        let directory = pool.directory.as_ref().map(|path| format!("in {}", path.display()));
        let place = pool.remote.as_ref().map(|remote| format!("on {remote}")).or(directory);
        let change = ApplyChange {
            reason: place.unwrap_or_default(),
            ..ApplyAction::CreatePool(name.clone(), pool.clone()).into()
        };
        self.add_change("pool", name, change);
        Ok(())
    }

    fn plan_image(&mut self, image: &DeclaredImage) {
        let Some((why, placeholder)) = image.pull_reason(&self.draft).zip(image.placeholder.clone()) else {
            let existing = self.draft.images.get(&image.name);
            if existing.is_some_and(|existing| !existing.value.source.contains("://")) {
                self.notes.push(format!(
                    "image {} was not pulled from a publisher, but made from a file or a disk, which any operator \
                     can do. It is used as it is: check that it is yours, or declare its url",
                    image.name
                ));
            }
            self.unchanged += 1;
            return;
        };
        let exists = self.draft.images.contains_key(&image.name);
        self.draft.put(placeholder.into(), 0);
        let source = if image.url.is_empty() {
            "its publisher"
        } else {
            &image.url
        };
        let reason = format!("from {source}{why}");
        let step = ApplyAction::PullImage {
            index: image.index,
            exists,
        };
        self.add_change("image", &image.name, ApplyChange { reason, ..step.into() });
        if !exists {
            self.creates.insert(EnvironmentObject::Image(image.name.clone()));
        }
    }

    fn plan_network(&mut self, index: usize) -> Result<(), AdmissionError> {
        let network = self.requests.convert_network(&self.draft, index)?;
        let name = network.name.clone();
        let Some(existing) = self.draft.networks.get(&name).cloned() else {
            self.require_admin(format!("create network {name}"))?;
            check_conflicts(&self.draft, &network)?;
            self.draft.put(network.clone().into(), 0);
            self.add_change("network", &name, ApplyAction::CreateNetwork(network));
            self.creates.insert(EnvironmentObject::Network(name));
            return Ok(());
        };
        if existing.value == network {
            self.unchanged += 1;
            return Ok(());
        }
        let differs_in_bridges = match (&existing.value.kind, &network.kind) {
            (NetworkKind::Lan(old), NetworkKind::Lan(new)) => old.direct == new.direct && old.vlan == new.vlan,
            _ => false,
        };
        if !differs_in_bridges {
            let problem = format!(
                "is {name}, but this network already exists with different settings, and only its bridges can be \
                     changed. Declare its current settings, or choose another name"
            );
            return Err(AdmissionError::field("name", problem));
        }
        check_hosts_exist(&self.draft, &network, Some(&existing.value))?;
        self.require_admin(format!("change network {name}"))?;
        self.add_change("network", name, ApplyAction::UpdateNetwork(existing, network));
        Ok(())
    }

    /// Each script runs once in a VM, and again if it changes.
    fn plan_scripts(&mut self, id: VmId, vm: &DeclaredVm) {
        let own = self.change_index("vm", &vm.name).map(Prerequisite::after_success);
        let mut prerequisites: Vec<Prerequisite> = own.into_iter().chain(self.script_prerequisites(vm)).collect();
        for script in &vm.scripts {
            let Some(run_reason) = self.run_reason(id, &script.name, &script.sha256) else {
                continue;
            };
            let reason = match run_reason {
                ScriptRunReason::FirstRun => String::new(),
                ScriptRunReason::Changed => "changed since its last successful run".to_owned(),
            };
            let step = ApplyAction::RunScript(PlannedScript {
                vm: id,
                run_reason,
                declared: script.clone(),
            });
            let change = ApplyChange {
                prerequisites,
                reason,
                ..step.into()
            };
            prerequisites = vec![Prerequisite::after_success(
                self.add_change("scripts", &vm.name, change),
            )];
        }
    }

    /// The last scripts of the VMs that have to be ready before this one.
    fn script_prerequisites(&self, vm: &DeclaredVm) -> impl Iterator<Item = Prerequisite> {
        let needed = vm
            .references
            .iter()
            .filter(|it| it.relation == VmRelation::StartsAfterReady);
        needed
            .filter_map(|it| self.change_index("scripts", &it.vm))
            .map(Prerequisite::after_success)
    }

    /// Why a script has to run. One that is new to this environment may have succeeded in another, for example before
    /// the files got a new name.
    fn run_reason(&self, vm: VmId, name: &ShortName, sha256: &str) -> Option<ScriptRunReason> {
        let mut all = self.view.environments.values();
        match script_run_reason(self.previous, vm, name, sha256) {
            Some(ScriptRunReason::FirstRun)
                if all.any(|other| script_run_reason(Some(&other.value), vm, name, sha256).is_none()) =>
            {
                None
            }
            due => due,
        }
    }
}

//! What has to change until the cluster has what is declared. The same rules apply as to single calls, so the plan
//! promises nothing that these refuse.
//!
//! ```text
//!   the stored data --copied--> a draft <-- images, networks, VMs: each is added as soon as it is planned
//! ```
//! So later objects can name earlier ones that do not exist yet.
//!
//! Must never: plan to delete or replace a disk unless the caller has said so.

mod declaration;
mod gone;
mod vms;

use std::collections::{BTreeMap, BTreeSet};

pub use declaration::{
    Declaration, DeclaredImage, DeclaredNetwork, DeclaredScript, DeclaredVm, Reference, Relation, Requests,
};
use plasmavmc_types::{
    Checks, Environment, EnvironmentObject, ImageName, Network, NetworkKind, Role, ShortName, VmId, VmRecord, VmSpec,
};

use super::{Due, due};
use crate::admission::subnets::{refuse_conflict, refuse_unknown_hosts};
use crate::admission::{AdmissionError, Admitter};
use crate::view::{ClusterView, Stored};
use crate::vms::lifecycle::Rejection;

pub struct Plan {
    pub changes: Vec<Change>,
    pub unchanged: u32,
    /// What it will have created.
    pub creates: BTreeSet<EnvironmentObject>,
    pub notes: Vec<String>,
    /// The cluster with all planned objects.
    pub draft: ClusterView,
}

pub struct Change {
    pub step: Step,
    pub after: Vec<After>,
    pub reason: String,
    /// The option without which nothing is applied; empty if there is none.
    pub needs: &'static str,
}

impl From<Step> for Change {
    fn from(step: Step) -> Self {
        Self {
            step,
            after: Vec::new(),
            reason: String::new(),
            needs: "",
        }
    }
}

/// `index` is the position of the object in the request.
pub enum Step {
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
        replaces: Option<Box<Update>>,
    },
    UpdateVm {
        index: usize,
        update: Box<Update>,
        power: Power,
        at_next_start: Vec<String>,
    },
    RunScript(Script),
    DeleteVm(GoneVm, Box<VmSpec>),
    DeleteNetwork(ShortName),
    DeleteImage(ImageName),
}

/// The next spec of an existing VM.
pub struct Update {
    pub before: Stored<VmRecord>,
    pub spec: VmSpec,
    /// Why this takes new disks, if it does.
    refusal: Option<AdmissionError>,
}

/// What happens to the power of a VM that changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    Stays,
    /// Its last start has failed.
    Starts,
    Restarts,
    /// It is stopped before the change, and started after it.
    OffMeanwhile,
}

pub struct GoneVm {
    pub id: VmId,
    pub generation: u64,
    pub keeps_disks: bool,
    /// The guest is asked to power off first, because its disks stay.
    pub stops: bool,
}

pub struct Script {
    pub vm: VmId,
    pub due: Due,
    pub declared: DeclaredScript,
}

/// What has to be reached before another change begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// The object exists. A new VM may still be starting.
    Made,
    Done,
}

/// A change that has to come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct After {
    pub change: usize,
    pub until: Until,
}

impl After {
    /// Waits until the change at this position has succeeded.
    pub fn done(change: usize) -> Self {
        let until = Until::Done;
        Self { change, until }
    }
}

/// Plans an environment. `checks` has the mistakes that were found while it was parsed.
pub fn plan(
    view: &ClusterView,
    admitter: Admitter<'_>,
    declared: &Declaration,
    requests: &dyn Requests,
    checks: Checks,
) -> Result<Plan, AdmissionError> {
    let mut draft = admitter.scope.told(view).into_owned();
    draft.users.clone_from(&view.users);
    let mut planning = Planning {
        admitter,
        declared,
        requests,
        view,
        draft,
        known: view.environments.get(&declared.name).map(|known| &known.value),
        checks,
        changes: Vec::new(),
        unchanged: 0,
        makers: BTreeMap::new(),
        freed_ports: BTreeMap::new(),
        last_restart: None,
        creates: BTreeSet::new(),
        notes: Vec::new(),
    };
    declared.images.iter().for_each(|image| planning.image(image));
    let mut networks: Vec<usize> = (0..declared.networks.len()).collect();
    // The cluster must not choose a subnet for one that another one declares.
    networks.sort_by_key(|index| !declared.networks[*index].has_subnet);
    for index in networks {
        if let Err(error) = planning.network(index) {
            error.collect(&mut planning.checks, &format!("networks[{index}]"))?;
        }
    }
    planning.vms(&declared.vms)?;
    planning.given_up(declared)?;
    Ok(planning.checks.finish(Plan {
        changes: planning.changes,
        unchanged: planning.unchanged,
        creates: planning.creates,
        notes: planning.notes,
        draft: planning.draft,
    })?)
}

struct Planning<'a> {
    admitter: Admitter<'a>,
    declared: &'a Declaration,
    requests: &'a dyn Requests,
    /// What is stored.
    view: &'a ClusterView,
    /// The same as the caller may know it, with everything that is planned so far.
    draft: ClusterView,
    /// What the environment has created before.
    known: Option<&'a Environment>,
    checks: Checks,
    changes: Vec<Change>,
    unchanged: u32,
    /// The positions of the changes that objects need, by kind and name. `scripts`: the last one in a VM.
    makers: BTreeMap<(&'static str, String), usize>,
    /// Exposed ports that declared VMs give up, with the names of these VMs.
    freed_ports: BTreeMap<u32, String>,
    /// The position of the last change that restarts a VM.
    last_restart: Option<usize>,
    creates: BTreeSet<EnvironmentObject>,
    notes: Vec<String>,
}

impl Planning<'_> {
    /// Adds the change of an object, and returns its position.
    fn push(&mut self, kind: &'static str, name: impl ToString, change: impl Into<Change>) -> usize {
        let position = self.changes.len();
        self.changes.push(change.into());
        self.makers.insert((kind, name.to_string()), position);
        position
    }

    fn change_of(&self, kind: &'static str, name: impl ToString) -> Option<usize> {
        self.makers.get(&(kind, name.to_string())).copied()
    }

    fn require_admin(&self, action: String) -> Result<(), Rejection> {
        if self.admitter.role < Role::Admin {
            return Err(Rejection::needs_admin(action));
        }
        Ok(())
    }

    fn image(&mut self, image: &DeclaredImage) {
        let Some((why, placeholder)) = image.pull_reason(&self.draft).zip(image.placeholder.clone()) else {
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
        let step = Step::PullImage {
            index: image.index,
            exists,
        };
        self.push("image", &image.name, Change { reason, ..step.into() });
        if !exists {
            self.creates.insert(EnvironmentObject::Image(image.name.clone()));
        }
    }

    fn network(&mut self, index: usize) -> Result<(), AdmissionError> {
        let network = self.requests.network(&self.draft, index)?;
        let name = network.name.clone();
        let Some(known) = self.draft.networks.get(&name).cloned() else {
            self.require_admin(format!("create network {name}"))?;
            refuse_conflict(&self.draft, &network)?;
            self.draft.put(network.clone().into(), 0);
            self.push("network", &name, Step::CreateNetwork(network));
            self.creates.insert(EnvironmentObject::Network(name));
            return Ok(());
        };
        if known.value == network {
            self.unchanged += 1;
            return Ok(());
        }
        let differs_in_bridges = match (&known.value.kind, &network.kind) {
            (NetworkKind::Lan(old), NetworkKind::Lan(new)) => old.direct == new.direct && old.vlan == new.vlan,
            _ => false,
        };
        if !differs_in_bridges {
            return Err(AdmissionError::Field {
                field: "name".to_owned(),
                problem: format!(
                    "is {name}, but this network already exists with different settings, and only \
                     its bridges can be changed. Declare its current settings, or choose another \
                     name"
                ),
            });
        }
        refuse_unknown_hosts(&self.draft, &network, Some(&known.value))?;
        self.require_admin(format!("change network {name}"))?;
        self.push("network", name, Step::UpdateNetwork(known, network));
        Ok(())
    }

    /// Each script runs once in a VM, and again if it changes.
    fn scripts(&mut self, id: VmId, vm: &DeclaredVm) {
        let own = self.change_of("vm", &vm.name).map(After::done);
        let mut after: Vec<After> = own.into_iter().chain(self.set_up_first(vm)).collect();
        for script in &vm.scripts {
            let Some(due) = self.due(id, &script.name, &script.sha256) else {
                continue;
            };
            let reason = match due {
                Due::First => String::new(),
                Due::Changed => "changed since its last successful run".to_owned(),
            };
            let step = Step::RunScript(Script {
                vm: id,
                due,
                declared: script.clone(),
            });
            let change = Change {
                after,
                reason,
                ..step.into()
            };
            after = vec![After::done(self.push("scripts", &vm.name, change))];
        }
    }

    /// The last scripts of the VMs that have to be ready before this one.
    fn set_up_first(&self, vm: &DeclaredVm) -> impl Iterator<Item = After> {
        let needed = vm
            .references
            .iter()
            .filter(|it| it.relation == Relation::StartsAfterReady);
        needed
            .filter_map(|it| self.change_of("scripts", &it.vm))
            .map(After::done)
    }

    /// Why a script has to run. One that is new to this environment may have succeeded in another, for example before
    /// the files got a new name.
    fn due(&self, vm: VmId, name: &ShortName, sha256: &str) -> Option<Due> {
        let mut all = self.view.environments.values();
        match due(self.known, vm, name, sha256) {
            Some(Due::First) if all.any(|other| due(Some(&other.value), vm, name, sha256).is_none()) => None,
            due => due,
        }
    }
}

//! What has to change until the cluster has what is declared. The same functions decide as for single calls, so the
//! plan promises nothing that these refuse.
//!
//! ```text
//!   the stored data --copied--> a draft <-- images, networks, VMs: each is added as soon as it is planned
//! ```
//! So later objects can name earlier ones that do not exist yet.
//!
//! Must never: write anything; plan to delete or replace a disk unless the caller has said so.

mod gone;
mod scripts;
mod vms;

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::environments::Due;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::api::planned_change::Action;
use plasmavmc_proto::api::{
    CreateVmRequest, DeclaredEnvironment, PlanEnvironmentRequest, PlannedChange, PullImageRequest, UpdateNetworkRequest,
};
use plasmavmc_types::{Checks, Environment, EnvironmentObject, Image, ImageName, Role, ShortName, VmId, VmSpec};
use prost::Message;
use sha2::{Digest, Sha256};

use super::outside::Outside;
use super::progress::After;
use crate::backend::Backend;
use crate::error::ApiError;
use crate::images::Expected;
use crate::networks;
use crate::networks::{refuse_conflict, update_between};
use crate::vms::create::spec_in;
use crate::vms::hear_of_bridges;
use crate::vms::planned::Planner;

/// The most objects and scripts of one environment: its record has to fit into the store.
const MOST_OBJECTS: usize = 1000;
const MOST_SCRIPTS: usize = 2000;

/// The changes of an environment.
pub struct Plan {
    pub name: ShortName,
    pub changes: Vec<Change>,
    pub unchanged: u32,
    pub digest: String,
    /// What it will have created.
    pub creates: BTreeSet<EnvironmentObject>,
    /// For people.
    pub notes: Vec<String>,
}

pub struct Change {
    pub shown: PlannedChange,
    pub work: Work,
    pub after: Vec<After>,
}

/// What is to be done.
pub enum Work {
    Pull(PullImageRequest),
    CreateNetwork(api::Network),
    UpdateNetwork(UpdateNetworkRequest),
    CreateVm(Box<NewVm>),
    UpdateVm(Box<ChangedVm>),
    /// Deletes this VM with its disks first.
    RebuildVm(GoneVm, Box<NewVm>),
    Run(Box<Script>),
    DeleteVm(GoneVm),
    DeleteNetwork(ShortName),
    DeleteImage(ImageName),
}

pub struct NewVm {
    pub id: VmId,
    pub request: CreateVmRequest,
    /// The request without the addresses that were free when this was planned.
    pub declared: CreateVmRequest,
}

pub struct ChangedVm {
    pub id: VmId,
    pub generation: u64,
    /// `None`: it only has to be started or restarted.
    pub wanted: Option<api::VmSpec>,
    pub power: Power,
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
    pub name: ShortName,
    pub due: Due,
    pub sha256: String,
    pub run: String,
    pub check: String,
    pub tries: u32,
    pub timeout_s: u32,
}

impl Work {
    /// Deletions begin when everything else has succeeded: first VMs, then what they used.
    pub fn stage(&self) -> u8 {
        match self {
            Self::DeleteVm(_) => 1,
            Self::DeleteNetwork(_) | Self::DeleteImage(_) => 2,
            _ => 0,
        }
    }
}

impl Plan {
    pub fn shown(&self) -> api::EnvironmentPlan {
        api::EnvironmentPlan {
            changes: self.changes.iter().map(|change| change.shown.clone()).collect(),
            unchanged: self.unchanged,
            digest: self.digest.clone(),
            notes: self.notes.clone(),
        }
    }
}

fn missing(field: &str) -> ApiError {
    ApiError::Field {
        field: field.to_owned(),
        problem: "is required".to_owned(),
    }
}

fn refuse_many(declared: &DeclaredEnvironment) -> Result<(), ApiError> {
    let mut checks = Checks::of("environment");
    let objects = declared.images.len() + declared.networks.len() + declared.vms.len();
    checks.require_at_most("vms", objects, MOST_OBJECTS);
    let scripts = declared.vms.iter().map(|vm| vm.scripts.len()).sum();
    checks.require_at_most("scripts", scripts, MOST_SCRIPTS);
    for (at, declared) in declared.vms.iter().enumerate() {
        if let Some(Err(ApiError::Invalid(invalid))) = declared.vm.as_ref().map(spec_in) {
            checks.take::<()>(&format!("vms[{at}]"), Err(invalid));
        }
    }
    Ok(checks.finish(())?)
}

pub async fn plan(
    backend: &Backend,
    role: Role,
    outside: &dyn Outside,
    request: &PlanEnvironmentRequest,
) -> Result<Plan, ApiError> {
    let declared = request.environment.as_ref().ok_or_else(|| missing("environment"))?;
    let _permit = backend.plan_permit()?;
    refuse_many(declared)?;
    let name = name_of(declared)?;
    backend.catch_up().await?;
    let vms = declared.vms.iter().filter_map(|vm| vm.vm.as_ref());
    let nics: Vec<api::Nic> = vms.flat_map(|vm| &vm.nics).cloned().collect();
    hear_of_bridges(backend, &nics).await;
    let expected = declared.images.iter().map(|image| outside.expected(image)).collect();
    let voters = *backend.voters.borrow();
    // A large plan takes seconds, and while the cache is locked, this host sees no change. So it is made from a copy.
    let turn = std::sync::Arc::clone(&backend.planning).lock_owned().await;
    let (view, scope, request) = (
        backend.cache.read(ClusterView::clone),
        backend.scope.clone(),
        request.clone(),
    );
    let planned = tokio::task::spawn_blocking(move || {
        let (_turn, view, request) = (turn, &view, &request);
        let declared = request.environment.as_ref().ok_or_else(|| missing("environment"))?;
        let mut draft = scope.told(view).into_owned();
        draft.users.clone_from(&view.users);
        let planner = Planner {
            scope: &scope,
            role,
            voters,
        };
        let planning = Planning {
            planner,
            request,
            view,
            draft,
            known: view.environments.get(&name).map(|known| &known.value),
            checks: Checks::of("environment"),
            changes: Vec::new(),
            unchanged: 0,
            makers: BTreeMap::new(),
            freed_ports: BTreeMap::new(),
            last_restart: None,
            creates: BTreeSet::new(),
            notes: Vec::new(),
            hash: Sha256::new(),
        };
        planning.run(name.clone(), declared, expected)
    });
    planned
        .await
        .map_err(|stopped| ApiError::Internal(stopped.to_string()))?
}

fn name_of(declared: &DeclaredEnvironment) -> Result<ShortName, ApiError> {
    let mut checks = Checks::of("environment");
    let name = checks.take("name", ShortName::new(declared.name.as_str()));
    checks.finish(name)?.ok_or_else(|| missing("name"))
}

struct Planning<'a> {
    planner: Planner<'a>,
    request: &'a PlanEnvironmentRequest,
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
    /// Of the changes, and of what they were decided on.
    hash: Sha256,
}

/// A change as people see it.
fn shown(kind: &str, name: impl ToString, action: Action) -> PlannedChange {
    PlannedChange {
        kind: kind.to_owned(),
        name: name.to_string(),
        action: action.into(),
        ..Default::default()
    }
}

/// Why an image has to be pulled again, as the end of a sentence; `None`: it is as declared. What is not declared does
/// not count, and an image from a file or a disk has no publisher to ask.
fn other_image(known: &Image, wanted: &PullImageRequest) -> Option<&'static str> {
    let user = known.user.as_ref().map_or("", |user| user.as_str());
    if !wanted.url.is_empty() && wanted.url != known.source {
        Some(", because its URL has changed")
    } else if !known.source.contains("://") {
        None
    } else if !wanted.sha256.is_empty() && !wanted.sha256.eq_ignore_ascii_case(&known.published) {
        Some(", because its checksum has changed")
    } else if !wanted.user.is_empty() && wanted.user != user {
        Some(", because its user has changed")
    } else {
        None
    }
}

impl Planning<'_> {
    fn run(
        mut self,
        name: ShortName,
        declared: &DeclaredEnvironment,
        expected: Vec<Result<Expected, ApiError>>,
    ) -> Result<Plan, ApiError> {
        self.images(&declared.images, expected)?;
        self.networks(&declared.networks)?;
        self.vms(&declared.vms)?;
        self.given_up(declared)?;
        self.checks.finish(())?;
        Ok(Plan {
            name,
            changes: self.changes,
            unchanged: self.unchanged,
            digest: format!("{:x}", self.hash.finalize()),
            creates: self.creates,
            notes: self.notes,
        })
    }

    /// Adds a change. `seen` is what it was decided on, as far as it is not shown.
    fn push(&mut self, shown: PlannedChange, work: Work, after: Vec<After>, seen: &str) -> usize {
        self.hash.update(shown.encode_to_vec());
        self.hash.update(seen);
        self.hash.update([0]);
        self.changes.push(Change { shown, work, after });
        self.changes.len() - 1
    }

    /// Notes what is wrong with one object, so that all mistakes are reported at once. Other refusals end the plan.
    fn refuse(&mut self, field: &str, error: ApiError) -> Result<(), ApiError> {
        match error {
            ApiError::Invalid(invalid) => {
                self.checks.take::<()>(field, Err(invalid));
            }
            ApiError::Field { field: inner, problem } => self.checks.refuse(format!("{field}.{inner}"), problem),
            error => return Err(error),
        }
        Ok(())
    }

    fn needs_admin(&self, what: &str, name: &ShortName) -> Result<(), ApiError> {
        match self.planner.role >= Role::Admin {
            true => Ok(()),
            false => Err(ApiError::NeedsAdmin(format!("{what} network {name}"))),
        }
    }

    fn images(
        &mut self,
        images: &[PullImageRequest],
        expected: Vec<Result<Expected, ApiError>>,
    ) -> Result<(), ApiError> {
        self.checks
            .require_unique(images.iter().map(|image| &image.name), |at| {
                format!("images[{at}].name")
            });
        for ((index, wanted), expected) in images.iter().enumerate().zip(expected) {
            let field = format!("images[{index}]");
            let Some(name) = self
                .checks
                .take(&format!("{field}.name"), ImageName::new(wanted.name.as_str()))
            else {
                continue;
            };
            let known = self.draft.images.get(&name).map(|known| &known.value);
            let (action, why) = match known.map(|known| other_image(known, wanted)) {
                None => (Action::Create, ""),
                Some(Some(why)) => (Action::Update, why),
                Some(None) => {
                    self.unchanged += 1;
                    continue;
                }
            };
            let expected = match expected {
                Ok(expected) => expected,
                Err(error) => {
                    self.refuse(&field, error)?;
                    continue;
                }
            };
            let image = expected.placeholder(name.clone(), wanted.url.clone());
            self.draft.put(image.into(), 0);
            let from = match wanted.url.as_str() {
                "" => "its publisher",
                url => url,
            };
            let change = PlannedChange {
                reason: format!("from {from}{why}"),
                ..shown("image", &name, action)
            };
            let at = self.push(change, Work::Pull(wanted.clone()), Vec::new(), &wanted.sha256);
            self.makers.insert(("image", name.to_string()), at);
            if action == Action::Create {
                self.creates.insert(EnvironmentObject::Image(name));
            }
        }
        Ok(())
    }

    fn networks(&mut self, networks: &[api::Network]) -> Result<(), ApiError> {
        self.checks
            .require_unique(networks.iter().map(|network| &network.name), |at| {
                format!("networks[{at}].name")
            });
        let mut networks: Vec<(usize, &api::Network)> = networks.iter().enumerate().collect();
        // The cluster must not choose a subnet for one that another one declares.
        networks.sort_by_key(|(_, network)| network.subnet.is_empty());
        for (index, wanted) in networks {
            if let Err(error) = self.network(wanted) {
                self.refuse(&format!("networks[{index}]"), error)?;
            }
        }
        Ok(())
    }

    fn network(&mut self, wanted: &api::Network) -> Result<(), ApiError> {
        let network = networks::read(&self.draft, wanted.clone())?;
        let name = network.name.clone();
        let Some(known) = self.draft.networks.get(&name).cloned() else {
            self.needs_admin("create", &name)?;
            refuse_conflict(&self.draft, &network)?;
            let chosen = api::Network::from(&network);
            let change = PlannedChange {
                network_after: Some(chosen.clone()),
                ..shown("network", &name, Action::Create)
            };
            self.draft.put(network.into(), 0);
            let at = self.push(change, Work::CreateNetwork(chosen), Vec::new(), "");
            self.makers.insert(("network", name.to_string()), at);
            self.creates.insert(EnvironmentObject::Network(name));
            return Ok(());
        };
        if known.value == network {
            self.unchanged += 1;
            return Ok(());
        }
        let Some(update) = update_between(&self.draft, &known.value, &network)? else {
            return Err(ApiError::Field {
                field: "name".to_owned(),
                problem: format!(
                    "is {name}, but this network already exists with different settings, and only \
                     its bridges can be changed. Declare its current settings, or choose another \
                     name"
                ),
            });
        };
        self.needs_admin("change", &name)?;
        let change = PlannedChange {
            network_before: Some(api::Network::from(&known.value)),
            network_after: Some(api::Network::from(&network)),
            ..shown("network", &name, Action::Update)
        };
        let seen = known.revision.to_string();
        let at = self.push(change, Work::UpdateNetwork(update), Vec::new(), &seen);
        self.makers.insert(("network", name.to_string()), at);
        Ok(())
    }

    /// The changes that have to come before a VM can have this specification.
    fn needed_by(&self, request: &CreateVmRequest) -> Vec<After> {
        let disks = request.disks.iter().map(|disk| ("image", disk.image.clone()));
        let discs = request.cdroms.iter().map(|drive| ("image", drive.iso.clone()));
        let networks = request.nics.iter().filter_map(|nic| match &nic.network {
            Some(api::nic::Network::Named(name)) => Some(("network", name.clone())),
            _ => None,
        });
        let makers = disks.chain(discs).chain(networks);
        let makers = makers.filter_map(|maker| self.makers.get(&maker).copied());
        let makers: BTreeSet<usize> = makers.collect();
        makers.into_iter().map(After::done).collect()
    }

    /// A specification for people, with the names of other VMs instead of their ids.
    fn named(&self, spec: &VmSpec) -> api::VmSpec {
        let mut shown = api::VmSpec::from(spec);
        let name = |text: &mut String| {
            let id = text.parse::<VmId>().ok();
            if let Some(id) = id.filter(|id| self.planner.scope.sees(&self.draft, *id)) {
                *text = self.draft.vm_name(id);
            }
        };
        shown.depends_on.iter_mut().for_each(|needed| name(&mut needed.vm));
        if let Some(affinity) = &mut shown.affinity {
            let lists = [
                &mut affinity.apart_from,
                &mut affinity.together_with,
                &mut affinity.prefer_apart_from,
                &mut affinity.prefer_together_with,
            ];
            lists.into_iter().flatten().for_each(name);
        }
        shown
    }
}

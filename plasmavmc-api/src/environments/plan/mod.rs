//! The plan of an environment, between the API and [`plasmavmc_core::environments::plan`].
//!
//! ```text
//!   request --parse--> declaration --core--> steps --render--> changes for the client, and requests for `apply`
//! ```
//!
//! A second plan of the same declaration is empty, and writes nothing. A test changes each value in the schema of a VM.

mod parse;
mod render;

use std::collections::BTreeSet;

use plasmavmc_core::admission::AdmissionControl;
use plasmavmc_core::environments::plan::{self, PlannedScript, PowerChange, Prerequisite, VmDeletion};
use plasmavmc_core::stored::CephSource;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{
    CreateVmRequest, DeclaredEnvironment, PlanEnvironmentRequest, PlannedChange, PullImageRequest, UpdateNetworkRequest,
};
use plasmavmc_store::PoolRecord;
use plasmavmc_types::{Device, EnvironmentObject, ImageName, PoolName, Role, ShortName, Validator, VmId, Volume};

use super::effects::ApplyEffects;
use crate::backend::Backend;
use crate::blocking;
use crate::error::ApiError;
use crate::vms::create::request_spec;
use crate::vms::removed_volumes::ReaddedVolumes;
use crate::vms::wait_for_bridges;

/// The most objects and scripts of one environment: its record has to fit into the store.
const MAX_OBJECTS: usize = 1000;
const MAX_SCRIPTS: usize = 2000;

/// The changes of an environment.
pub struct RenderedPlan {
    pub name: ShortName,
    pub changes: Vec<RenderedChange>,
    pub unchanged: u32,
    pub digest: String,
    /// What it will have created.
    pub creates: BTreeSet<EnvironmentObject>,
    /// Messages for the user.
    pub notes: Vec<String>,
}

pub struct RenderedChange {
    pub summary: PlannedChange,
    pub action: ApiAction,
    pub after: Vec<Prerequisite>,
}

/// What is to be done.
pub enum ApiAction {
    CreatePool(PoolName, PoolRecord),
    UpdatePool(PoolName, CephSource),
    CreateDevice(ShortName, Device),
    PullImage(PullImageRequest),
    CreateNetwork(api::Network),
    UpdateNetwork(UpdateNetworkRequest),
    CreateVm(Box<CreateVmAction>),
    UpdateVm(Box<UpdateVmAction>),
    /// Deletes this VM with its disks first.
    RebuildVm(VmDeletion, Box<CreateVmAction>),
    RunScript(Box<PlannedScript>),
    DeleteVm(VmDeletion),
    DeleteNetwork(ShortName),
    DeleteImage(ImageName),
}

pub struct CreateVmAction {
    pub id: VmId,
    pub request: CreateVmRequest,
    /// The request without the addresses that were free when this was planned.
    pub declared: CreateVmRequest,
}

pub struct UpdateVmAction {
    pub id: VmId,
    pub generation: u64,
    /// `None`: it only has to be started or restarted.
    pub desired: Option<api::VmSpec>,
    /// Its position in the request.
    pub index: usize,
    /// Its own volumes after the change.
    pub volumes: BTreeSet<Volume>,
    pub power: PowerChange,
}

impl ApiAction {
    /// Deletions begin when everything else has succeeded: first VMs, then what they used.
    pub fn apply_stage(&self) -> u8 {
        match self {
            Self::DeleteVm(_) => 1,
            Self::DeleteNetwork(_) | Self::DeleteImage(_) => 2,
            _ => 0,
        }
    }
}

impl RenderedPlan {
    pub fn to_api(&self) -> api::EnvironmentPlan {
        api::EnvironmentPlan {
            changes: self.changes.iter().map(|change| change.summary.clone()).collect(),
            unchanged: self.unchanged,
            digest: self.digest.clone(),
            notes: self.notes.clone(),
        }
    }
}

fn missing_field_error(field: &str) -> ApiError {
    ApiError::invalid_field(field, "is required")
}

fn check_size_limits(declared: &DeclaredEnvironment) -> Result<(), ApiError> {
    let mut checks = Validator::new("environment");
    let objects = declared.pools.len()
        + declared.devices.len()
        + declared.images.len()
        + declared.networks.len()
        + declared.vms.len();
    checks.require_max_entries("vms", objects, MAX_OBJECTS);
    let scripts = declared.vms.iter().map(|vm| vm.scripts.len()).sum();
    checks.require_max_entries("scripts", scripts, MAX_SCRIPTS);
    for (at, declared) in declared.vms.iter().enumerate() {
        if let Some(Err(invalid)) = declared.vm.as_ref().map(request_spec) {
            checks.ok_or_record::<()>(&format!("vms[{at}]"), Err(invalid));
        }
    }
    Ok(checks.into_result(())?)
}

pub async fn plan(
    backend: &Backend,
    role: Role,
    effects: &dyn ApplyEffects,
    request: &PlanEnvironmentRequest,
) -> Result<RenderedPlan, ApiError> {
    let declared = request
        .environment
        .as_ref()
        .ok_or_else(|| missing_field_error("environment"))?;
    check_size_limits(declared)?;
    let name = parse_name(declared)?;
    backend.catch_up().await?;
    let vms = declared.vms.iter().filter_map(|vm| vm.vm.as_ref());
    let nics: Vec<api::Nic> = vms.flat_map(|vm| &vm.nics).cloned().collect();
    wait_for_bridges(backend, &nics).await;
    let expected = declared
        .images
        .iter()
        .map(|image| effects.preview_pull(image))
        .collect();
    let voters = *backend.voters.borrow();
    // A large plan takes seconds, and while the cache is locked, this host sees no change. So it is made from a copy.
    let cache = backend.cache.clone();
    let scope = backend.scope.clone();
    let request = request.clone();
    let planned = blocking::run(&backend.account, Some(&backend.plan_queue), move || {
        let view = cache.read(ClusterView::clone);
        let admitter = AdmissionControl {
            scope: &scope,
            role,
            voters,
        };
        let (requests, declaration, checks) = parse::parse(&scope, &view, name.clone(), request, expected)?;
        let planned = plan::plan(&view, admitter, &declaration, &requests, checks)?;
        render::render(&scope, &requests, name, planned)
    });
    let rendered = planned.await??;
    check_readded_volumes(backend, effects, &rendered).await?;
    Ok(rendered)
}

/// Refuses a plan that gives a VM a removed volume again which has stayed on another host.
async fn check_readded_volumes(
    backend: &Backend,
    effects: &dyn ApplyEffects,
    rendered: &RenderedPlan,
) -> Result<(), ApiError> {
    let mut readded = Vec::new();
    for change in &rendered.changes {
        if let ApiAction::UpdateVm(update) = &change.action
            && let Some(volumes) = backend.read_view(|view| ReaddedVolumes::find(view, update.id, &update.volumes))
        {
            readded.push((update.index, volumes));
        }
    }
    if readded.is_empty() {
        return Ok(());
    }
    let listed = effects.list_volumes().await?;
    for (index, volumes) in readded {
        volumes.check(&listed, &format!("vms[{index}].disks"))?;
    }
    Ok(())
}

fn parse_name(declared: &DeclaredEnvironment) -> Result<ShortName, ApiError> {
    let mut checks = Validator::new("environment");
    let name = checks.ok_or_record("name", ShortName::new(declared.name.as_str()));
    checks.into_result(name)?.ok_or_else(|| missing_field_error("name"))
}

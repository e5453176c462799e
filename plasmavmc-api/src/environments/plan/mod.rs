//! The plan of an environment, between the API and [`plasmavmc_core::environments::plan`].
//!
//! ```text
//!   request --parse--> declaration --core--> steps --render--> changes for the client, and requests for `apply`
//! ```

mod parse;
mod render;

use std::collections::BTreeSet;

use plasmavmc_core::admission::Admitter;
use plasmavmc_core::environments::plan::{self, After, GoneVm, Power, Script};
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{
    CreateVmRequest, DeclaredEnvironment, PlanEnvironmentRequest, PlannedChange, PullImageRequest, UpdateNetworkRequest,
};
use plasmavmc_types::{Checks, EnvironmentObject, ImageName, Role, ShortName, VmId};

use super::outside::Outside;
use crate::backend::Backend;
use crate::error::ApiError;
use crate::vms::create::spec_in;
use crate::vms::hear_of_bridges;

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
        if let Some(Err(invalid)) = declared.vm.as_ref().map(spec_in) {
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
        let _turn = turn;
        let admitter = Admitter {
            scope: &scope,
            role,
            voters,
        };
        let (requests, declaration, checks) = parse::parse(&scope, &view, name.clone(), request, expected)?;
        let planned = plan::plan(&view, admitter, &declaration, &requests, checks)?;
        render::render(&scope, &requests, name, planned)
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

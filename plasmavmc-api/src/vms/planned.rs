//! What CreateVm and UpdateVm would do, for the plan of an environment. Nothing is written.

use plasmavmc_core::scope::Scope;
use plasmavmc_core::view::{ClusterView, Stored};
use plasmavmc_proto::api;
use plasmavmc_store::Transaction;
use plasmavmc_types::{Role, VmId, VmNumber, VmRecord, VmSpec};

use super::create::{spec_in, specified};
use super::limited::{label, refuse_escape};
use super::reach::refuse_reach;
use super::update::{merged, refuse_other_content};
use crate::error::ApiError;

/// Whose calls these would be.
#[derive(Debug, Clone, Copy)]
pub struct Planner<'a> {
    pub scope: &'a Scope,
    pub role: Role,
    /// How many members of the store vote.
    pub voters: usize,
}

/// What an update would make of a VM.
#[derive(Debug)]
pub struct Update {
    pub before: Stored<VmRecord>,
    pub spec: VmSpec,
    /// What the update would ask for.
    pub wanted: api::VmSpec,
    /// Why this takes new disks, if it does.
    pub refusal: Option<ApiError>,
}

impl Planner<'_> {
    /// Completes a request as CreateVm does.
    pub fn label(&self, request: &mut api::CreateVmRequest) {
        label(self.scope, request);
    }

    /// The specification that a new VM would get, and the number that it asks for.
    pub fn create(
        &self,
        view: &ClusterView,
        vm: VmId,
        request: &api::CreateVmRequest,
    ) -> Result<(VmSpec, Option<VmNumber>), ApiError> {
        let (spec, number) = specified(view, self.voters, vm, request, 0)?;
        refuse_reach(self.role, &spec, None)?;
        refuse_escape(self.scope, &spec, None)?;
        drop(self.scope.charged(view, vm, &spec, Transaction::new())?);
        match number.filter(|number| view.numbers.contains_key(number)) {
            Some(taken) => Err(ApiError::VmidTaken(taken.get())),
            None => Ok((spec, number)),
        }
    }

    pub fn update(&self, view: &ClusterView, vm: VmId, request: &api::CreateVmRequest) -> Result<Update, ApiError> {
        let mut wanted = spec_in(request)?;
        let known = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
        let known = known.and_then(|record| record.value.spec().cloud_init.as_ref());
        if let (Some(cloud_init), Some(known)) = (&mut wanted.cloud_init, known)
            && cloud_init.ssh_keys.is_empty()
        {
            // They came from the cluster.
            cloud_init.ssh_keys = known.ssh_keys.iter().map(ToString::to_string).collect();
        }
        let request = api::UpdateVmRequest {
            id: vm.to_string(),
            spec: Some(wanted.clone()),
            ..Default::default()
        };
        let (before, spec) = merged(view, self.voters, vm, &request)?;
        refuse_reach(self.role, &spec, Some(before.value.spec()))?;
        refuse_escape(self.scope, &spec, Some(before.value.spec()))?;
        drop(self.scope.charged(view, vm, &spec, Transaction::new())?);
        Ok(Update {
            refusal: refuse_other_content(view, vm, &spec).err(),
            before,
            spec,
            wanted,
        })
    }
}

//! What the calls that begin workflows have in common.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use plasmavmc_core::operations::plans;
use plasmavmc_core::operations::plans::Ranked;
use plasmavmc_core::operations::workflow::Builder;
use plasmavmc_core::view::{ClusterView, Heard};
use plasmavmc_proto::api;
use plasmavmc_store::new_operation_id;
use plasmavmc_types::{Checks, Task, VmId, Workflow};
use prost::Message;
use tonic::{Request, Response, Status};

use crate::caller::Caller;
use crate::requests::Asked;
use crate::{Api, ApiError, Backend, operations};

const MAX_NAMES: usize = 1000;

pub type Answer = Result<Response<api::Operation>, Status>;

pub struct Call<T> {
    pub backend: Backend,
    pub caller: Caller,
    key: Asked,
    waits: bool,
    pub request: T,
}

impl<T: Message> Call<T> {
    /// `options` returns the request id and the `wait` flag, which are not part of what is asked for.
    pub fn new(
        api: &Api,
        method: &str,
        request: Request<T>,
        options: fn(&mut T) -> (&mut String, &mut bool),
    ) -> Result<Self, ApiError> {
        let backend = api.backend(&request)?;
        let caller = Caller::of(&request);
        let mut request = request.into_inner();
        let (id, waits) = options(&mut request);
        let (id, waits) = (take(id), take(waits));
        Ok(Self {
            backend,
            caller,
            key: Asked::new(method, &id, &request)?,
            waits,
            request,
        })
    }

    pub async fn begin(
        &self,
        plan: impl Fn(Builder<'_>, &ClusterView, &Heard) -> Result<Workflow, ApiError> + Sync,
    ) -> Answer {
        let backend = &self.backend;
        let submitted = backend.engine.submit::<ApiError>(|view, heard, id| {
            if let Some(first) = self.key.operation(view, &backend.scope)? {
                return Ok((None, first));
            }
            let workflow = plan(Builder::new(&mut new_operation_id), view, heard)?;
            let write = backend.admit(view, id, Task::Workflow(workflow), backend.host)?;
            Ok((Some(self.key.note(write, None, Some(id))), id))
        });
        let id = submitted.await?;
        // A request id of somebody else leads nowhere.
        operations::shown(backend, id)?;
        if self.waits {
            operations::wait_for_done(backend, id, self.caller).await?;
        }
        Ok(Response::new(operations::shown(backend, id)?))
    }
}

/// The VMs with these names and all of these labels that the caller sees.
pub fn select<'a>(
    backend: &Backend,
    view: &'a ClusterView,
    names: &[String],
    labels: &BTreeMap<String, String>,
) -> Result<Vec<Ranked<'a>>, ApiError> {
    let mut checks = Checks::of("selection");
    checks.require_at_most("vms", names.len(), MAX_NAMES);
    let named: BTreeSet<VmId> = names
        .iter()
        .take(MAX_NAMES)
        .map(|name| backend.find_vm(view, name))
        .collect::<Result<_, _>>()?;
    let selected = plans::in_dependency_order(view, |record| {
        let has = |(key, value): (&String, &String)| {
            record
                .spec()
                .labels
                .iter()
                .any(|label| label.0.as_str() == key && label.1.as_str() == value)
        };
        backend.scope.has(record.spec()) && (named.is_empty() || named.contains(&record.id())) && labels.iter().all(has)
    });
    checks.require(labels.is_empty() || !selected.is_empty(), "labels", || {
        "do not match any VM".to_owned()
    });
    Ok(checks.finish(selected)?)
}

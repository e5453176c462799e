//! Gives a VM that is off to another host, because a client asks for it. This is the move of a drain, with its checks.

use plasmavmc_types::{OperationKind, OperationState};

use super::place::Search;
use super::{ControlKind, Planning, is_wanted_on, living};
use crate::code::Code;
use crate::migration::{Request, destination};
use crate::transaction::Transaction;
use crate::view::{ClusterView, Heard};
use crate::vms::lifecycle::{Admission, Rejection, refusal};
use crate::vms::visible::runs_nowhere;

/// The move, with its operation, which is done at once. `VM_RUNNING` is reported last: it tells the caller that it is worth
/// stopping the VM.
pub fn move_cold(view: &ClusterView, heard: &Heard, request: Request, now_ms: u64) -> Result<Transaction, Rejection> {
    let id = request.vm;
    let refused = |reason, why: &str| {
        let message = format!("VM {} cannot be moved: {why}", view.vm_name(id));
        refusal(Code::FailedPrecondition, reason, message)
    };
    let cannot = |why: &str| refused("NOT_MIGRATABLE", why);
    let mut planning = Planning::of(view, heard, now_ms);
    let found = view
        .vms
        .get(&id)
        .and_then(|vm| Some((vm, living(vm)?, vm.placement.as_ref()?.value.host)));
    let (vm, record, from) = found.ok_or_else(|| cannot("it is not placed on a host until it starts"))?;
    if let Some(why) = planning.held_back(vm, &record.value) {
        return Err(cannot(&why));
    }
    let asked = planning
        .roll
        .ask(&planning.loads, id)
        .ok_or_else(|| cannot("it no longer exists"))?;
    let remedy = "Cold migration does not copy disks: they must be in a shared pool or have a replica on \
         the destination host";
    let to = destination(view, &asked, from, request).map_err(|why| cannot(&format!("{why}. {remedy}")))?;
    if planning.open.contains_key(&id) {
        return Err(cannot("an operation is in progress: wait for it to finish"));
    }
    if is_wanted_on(&record.value) || vm.current_status().is_some() && !runs_nowhere(vm) {
        return Err(refused("VM_RUNNING", "stop it first"));
    }
    if let Search::Found(choice) = planning.search(id, |host| host == to) {
        planning.relocate(ControlKind::Replace, vm, record, choice, "cold migration requested");
    }
    let action = planning
        .actions
        .pop()
        .ok_or_else(|| cannot("no heartbeat from the destination host yet: try again"))?;
    let done = Admission {
        record: None,
        state: OperationState::Done,
        step: format!("moved to {}", view.host_name(to)),
        expects: Vec::new(),
    };
    let name = record.value.spec().name.clone();
    Ok(action
        .change
        .create(done.operation(request.operation, OperationKind::Migrate, id, name, now_ms)))
}

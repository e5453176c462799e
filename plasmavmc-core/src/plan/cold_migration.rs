//! Cold migration: moves a stopped VM to another host at a client's request. Uses the same relocation and checks as a
//! drain.

use plasmavmc_types::{OperationKind, OperationState};

use super::place::HostSearchResult;
use super::{ControlActionKind, ControlPlanner, should_run, undeleted_record};
use crate::code::Code;
use crate::migration::{MigrationRequest, destination, disk_requirements_hint, has_replica, needs_disk_replica};
use crate::operations::plans::ColdMigrationSteps;
use crate::transaction::Transaction;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::boot::is_off_on_purpose;
use crate::vms::lifecycle::{Admission, Rejection, check_disks_settled, rejection};
use crate::vms::rules::is_gone;
use crate::vms::visible::is_confirmed_stopped;

#[derive(Debug)]
pub enum ColdMigration {
    /// The move, with its operation, which is done at once.
    Ready(Box<Transaction>),
    /// The VM has to be stopped first, or its disks have to be copied.
    NeedsWorkflow(ColdMigrationSteps),
}

pub fn migrate_cold(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    request: MigrationRequest,
    now_ms: u64,
) -> Result<ColdMigration, Rejection> {
    let id = request.vm;
    let cannot = |why: &str| {
        let message = format!("VM {} cannot be moved: {why}", view.vm_name(id));
        rejection(Code::FailedPrecondition, "NOT_MIGRATABLE", message)
    };

    let mut planner = ControlPlanner::new(view, heartbeat_ages, now_ms);
    let found = view
        .vms
        .get(&id)
        .and_then(|vm| Some((vm, undeleted_record(vm)?, vm.host()?)));
    let (vm, record, from) = found.ok_or_else(|| cannot("it is not placed on a host until it starts"))?;
    check_disks_settled(vm)?;
    if let Some(why) = planner.recovery_hold_reason(vm, &record.value) {
        return Err(cannot(&why));
    }
    let query = planner
        .scheduler
        .placement_query(&planner.loads, id)
        .ok_or_else(|| cannot("it no longer exists"))?;
    let copies_disks = needs_disk_replica(view, &record.value)
        && vm
            .status
            .as_ref()
            .is_some_and(|status| !status.value.volumes.is_empty());
    let query = if copies_disks { query.with_copied_disks() } else { query };
    let to = destination(view, &query, from, request)
        .map_err(|why| cannot(&(why + disk_requirements_hint(view, record.value.spec(), copies_disks))))?;
    if planner.open_operations.contains_key(&id) {
        return Err(cannot("an operation is in progress: wait for it to finish"));
    }
    let is_running = should_run(&record.value) || vm.current_status().is_some() && !is_confirmed_stopped(vm);
    let mut needed = record.value.spec().depends_on.iter();
    if let Some(off) = needed.find(|it| is_running && is_off_on_purpose(view, it.vm) && !is_gone(view, it.vm)) {
        let name = view.vm_name(off.vm);
        return Err(cannot(&format!("it depends on VM {name}: start that first")));
    }
    if is_running || copies_disks && !has_replica(view, id, to) {
        return Ok(ColdMigration::NeedsWorkflow(ColdMigrationSteps {
            to,
            copies_disks,
            is_running,
        }));
    }
    if let HostSearchResult::Found(choice) = planner.find_host(id, |host| host == to) {
        let why = "cold migration requested";
        planner.relocate(ControlActionKind::Relocate, vm, record, choice, why);
    }
    let action = planner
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
    let operation = done.operation(request.operation, OperationKind::Migrate, id, name, now_ms);
    let change = action.change.create(operation).finished_on(view.runner(to));
    Ok(ColdMigration::Ready(Box::new(change)))
}

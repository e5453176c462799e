//! Cold migration: moves a stopped VM to another host at a client's request. Uses the same relocation and checks as a
//! drain.

use plasmavmc_types::{OperationKind, OperationState, Reason, VmRecord, VmState};

use super::place::HostSearchResult;
use super::{ControlActionKind, ControlPlanner, should_run, undeleted_record};
use crate::migration::{MigrationRequest, destination, disk_requirements_hint, has_replica, needs_disk_replica};
use crate::operations::plans::ColdMigrationSteps;
use crate::transaction::Transaction;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::boot::is_off_on_purpose;
use crate::vms::lifecycle::{Admission, Rejection, check_disks_settled, rejection};
use crate::vms::rules::is_gone;
use crate::vms::visible::{self, is_confirmed_stopped};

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
        rejection(Reason::NotMigratable, message)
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
    if is_running || copies_disks && !has_replica(view, id, to) {
        let steps = ColdMigrationSteps {
            to,
            copies_disks,
            is_running,
        };
        let obstacle = workflow_obstacle(view, heartbeat_ages, &record.value, steps);
        return obstacle.map_or(Ok(ColdMigration::NeedsWorkflow(steps)), |why| Err(cannot(&why)));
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

/// Why the copy, the stop or the start would fail.
fn workflow_obstacle(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    record: &VmRecord,
    steps: ColdMigrationSteps,
) -> Option<String> {
    let shown = visible::vm(view, heartbeat_ages, record.id());
    if steps.copies_disks && shown.host.is_some_and(|host| view.open_session_epoch(host).is_none()) {
        return Some(format!(
            "its disks have to be copied from host {}, which is offline: start that host first",
            shown.host_name
        ));
    }
    if !steps.is_running {
        return None;
    }
    if shown.state == VmState::Paused {
        return Some("it is paused, so its guest cannot shut down: resume it first, or stop it with force".to_owned());
    }
    let mut needed = record.spec().depends_on.iter();
    let off = needed.find(|it| is_off_on_purpose(view, it.vm) && !is_gone(view, it.vm))?;
    Some(format!("it depends on VM {}: start that first", view.vm_name(off.vm)))
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{ObservedState, PauseCause};

    use super::*;
    use crate::samples::{Cluster, NOW_MS, host_id, operation_id, vm_id};

    fn placed(state: ObservedState) -> Cluster {
        let cluster = Cluster::with_hosts(2).with_vm(1).with_placement(1, 1);
        cluster.with_vm_state(1, state)
    }

    #[test]
    fn a_paused_vm_is_refused_because_it_cannot_shut_down() {
        let migrate = |state| {
            let cluster = placed(state);
            let request = MigrationRequest {
                vm: vm_id(1),
                to: None,
                bandwidth_mb: None,
                operation: operation_id(1),
            };
            migrate_cold(&cluster.view, &cluster.heard, request, NOW_MS)
        };
        let running = migrate(ObservedState::Running);
        assert!(matches!(running, Ok(ColdMigration::NeedsWorkflow(_))), "{running:?}");
        let cause = PauseCause::Requested;
        let refusal = migrate(ObservedState::Paused { cause }).unwrap_err();
        assert!(refusal.message.contains("resume it first"), "{refusal}");
    }

    #[test]
    fn disks_are_not_copied_from_a_host_that_is_offline() {
        let obstacle = |cluster: &Cluster| {
            let steps = ColdMigrationSteps {
                to: host_id(2),
                copies_disks: true,
                is_running: false,
            };
            let record = cluster.view.vm_record(vm_id(1)).unwrap();
            workflow_obstacle(&cluster.view, &cluster.heard, record, steps)
        };
        let mut cluster = placed(ObservedState::Stopped).with_power_off(1);
        assert_eq!(obstacle(&cluster), None);
        cluster.view.hosts.get_mut(&host_id(1)).unwrap().session = None;
        assert!(obstacle(&cluster).unwrap().contains("host h1, which is offline"));
    }
}

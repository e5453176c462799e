//! Which VM leaves a host next, while it is drained or about to be shut down, and why the others stay.
//!
//! Each VM gets one try for each request of the operator, for as long as the failed operation is kept. So a migration that
//! cannot work does not load the hosts all the time. A VM that only lacks a destination leaves as soon as there is one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use plasmavmc_types::{HostId, HostMode, OperationState, VmId};

use super::{MigrationPlanner, PlannedMigration, aborted_migrations, active_vms};
use crate::placement::{ClusterLoad, Scheduler};
use crate::stored::Key;
use crate::view::{ClusterView, HeartbeatAges, HostView};

/// How many VMs leave a host at a time, unless the operator says otherwise.
pub const DEFAULT_PARALLELISM: u8 = 2;

/// The state of one VM during the drain of its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DrainState {
    /// With the step of its operation.
    Migrating(String),
    Queued,
    /// With a sentence that says why.
    Blocked(String),
}

/// The VMs of one host.
#[derive(Debug, Default)]
pub(crate) struct DrainPlan<'a> {
    pub migrating: Vec<VmId>,
    /// In the order in which they leave.
    pub queued: Vec<PlannedMigration<'a>>,
    blocked: Vec<(VmId, String)>,
}

/// The current limit of concurrent migrations from this host.
pub(crate) fn parallelism(host: &HostView, now_ms: u64) -> u8 {
    match (host.departure(), &host.record) {
        (Some(departure), _) if now_ms < departure.migrate_until_ms => DEFAULT_PARALLELISM,
        (None, Some(record)) if record.value.mode() != HostMode::Active => record.value.parallel_migrations(),
        _ => 0,
    }
}

/// Empty unless running VMs are to leave this host.
pub fn vm_states(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    host: HostId,
    now_ms: u64,
) -> Vec<(VmId, DrainState)> {
    if view.hosts.get(&host).is_none_or(|host| parallelism(host, now_ms) == 0) {
        return Vec::new();
    }
    let (scheduler, loads) = (Scheduler::new(view, heartbeat_ages), ClusterLoad::new(view));
    let drain = MigrationPlanner::new(&scheduler, &loads).plan_drain(host);
    let step = |vm| {
        view.migration_operation(vm)
            .map(|it| it.value.step.clone())
            .unwrap_or_default()
    };
    let migrating = drain
        .migrating
        .into_iter()
        .map(|vm| (vm, DrainState::Migrating(step(vm))));
    let waiting = drain.queued.iter().map(|it| (it.record.id(), DrainState::Queued));
    let staying = drain
        .blocked
        .into_iter()
        .map(|(vm, why)| (vm, DrainState::Blocked(why)));
    migrating.chain(waiting).chain(staying).collect()
}

impl<'a> MigrationPlanner<'a> {
    pub fn plan_drain(&self, host: HostId) -> DrainPlan<'a> {
        let view = self.view;
        let departs = view.hosts.get(&host).is_some_and(|host| host.departure().is_some());
        let request_revision = view.revision_of(&Key::HostRecord(host));
        let tried = aborted_migrations(view).filter(|operation| operation.revision > request_revision);
        let tried: BTreeMap<_, _> = tried.filter_map(|it| Some((it.value.vm()?, &it.value.state))).collect();
        let mut drain = DrainPlan::default();
        for (vm, record, _) in active_vms(view).filter(|(.., on)| *on == host) {
            let (id, name) = (record.id(), &record.spec().name);
            let why = match (&vm.migration, tried.get(&id)) {
                (Some(_), _) => {
                    drain.migrating.push(id);
                    continue;
                }
                (None, Some(OperationState::Failed(error))) => error.message.clone(),
                (None, Some(_)) => format!("the migration of VM {name} was cancelled"),
                (None, None) => match self.plan_migration(vm, record, None) {
                    Ok(planned) if departs && planned.sends_disks(view) => {
                        format!("VM {name} is not migrated: a host shutdown does not wait for disks to be copied")
                    }
                    Ok(planned) => {
                        drain.queued.push(planned);
                        continue;
                    }
                    Err(rejection) => rejection.message,
                },
            };
            drain.blocked.push((id, why));
        }
        // A copy of disks can take hours, and must not hold up the VMs that need seconds.
        let order = |it: &PlannedMigration<'_>| (it.sends_disks(view), Reverse(it.record.spec().priority));
        drain.queued.sort_by_cached_key(order);
        drain
    }
}

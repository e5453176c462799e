//! Starts the live migrations that drain or balance hosts, and aborts those that their hosts cannot end because one of
//! them is gone.

use plasmavmc_types::{
    Departure, HostId, HostMode, Migration, MigrationSide, Operation, OperationKind, OperationState, Reason, Requester,
    Role, VmId,
};

use super::{ControlAction, ControlActionKind, ControlPlanner, should_run};
use crate::migration::balance::{HOUR_MS, vms_in_backoff};
use crate::migration::drain::parallelism;
use crate::migration::{DAMAGE_REQUESTER, MigrationPlanner, PlannedMigration, abort, sends_disks};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{HostView, VmView};
use crate::vms::visible::is_fenced;

impl ControlPlanner<'_> {
    /// Starts at most one, so that the next plan accounts for its destination.
    pub(super) fn begin_migration(&mut self) {
        let planner = MigrationPlanner::new(&self.scheduler, &self.loads);
        let mut hosts = self.view.hosts.iter();
        let drains = hosts.find_map(|(id, host)| self.next_drain_action(&planner, *id, host));
        let action = drains.or_else(|| self.next_escape_action(&planner));
        let action = action.or_else(|| self.next_balance_action(&planner));
        let is_alone = |action: &ControlAction| action.vm.is_none() || self.actions.iter().all(|it| it.vm != action.vm);
        let action = action.filter(is_alone);
        self.actions.extend(action);
    }

    fn next_drain_action(&self, planner: &MigrationPlanner<'_>, id: HostId, host: &HostView) -> Option<ControlAction> {
        let limit = usize::from(parallelism(host, self.now_ms));
        let drain = (limit > 0).then(|| planner.plan_drain(id))?;
        let record = host.record.as_ref()?;
        let Some(next) = drain.queued.into_iter().next() else {
            // The remaining guests need not wait any longer to power off.
            let departure = host.departure().filter(|_| drain.migrating.is_empty())?;
            let departure = Departure {
                until_ms: departure
                    .until_ms
                    .saturating_sub(departure.migrate_until_ms - self.now_ms),
                migrate_until_ms: 0,
                ..*departure
            };
            let change = Transaction::new().expect(Key::HostRecord(id), record.revision);
            return Some(ControlAction {
                kind: ControlActionKind::Drain,
                vm: None,
                change: change.put(record.value.clone().with_departure(Some(departure))),
            });
        };
        let name = record.value.name();
        let (why, cause) = match host.departure() {
            Some(_) => (
                format!("host {name} is shutting down"),
                format!("the shutdown of {name}"),
            ),
            None => (format!("host {name} is draining"), format!("the drain of {name}")),
        };
        let mut action = (drain.migrating.len() < limit)
            .then(|| self.migration_action(ControlActionKind::Drain, next, &why, cause))?;
        action.change = action.change.expect(Key::HostRecord(id), record.revision);
        Some(action)
    }

    fn next_escape_action(&self, planner: &MigrationPlanner<'_>) -> Option<ControlAction> {
        let (planned, from) = planner.escape_from_damage(self.now_ms)?;
        let why = format!("its replica on {} is damaged", self.view.host_name(from));
        Some(self.migration_action(ControlActionKind::Replicas, planned, &why, DAMAGE_REQUESTER.to_owned()))
    }

    /// Spreads the moves evenly over the hour, and waits while anything else migrates. A drill may have emptied a host.
    fn next_balance_action(&self, planner: &MigrationPlanner<'_>) -> Option<ControlAction> {
        let pause_ms = HOUR_MS / u64::from(self.view.settings().balance_per_hour?.get());
        let mut recent = self.view.operations.values().map(|it| &it.value);
        let is_recent = |it: &Operation| !it.is_finished() || self.now_ms.abs_diff(it.created_at_ms) < pause_ms;
        if recent.any(|it| it.lifecycle_kind() == Some(OperationKind::Migrate) && is_recent(it))
            || crate::operations::drill::is_open(self.view)
        {
            return None;
        }
        let (planned, reason) = planner.best_balancing_move(&vms_in_backoff(self.view, self.now_ms))?;
        Some(self.migration_action(
            ControlActionKind::Balance,
            planned,
            &reason,
            "automatic balancing".to_owned(),
        ))
    }

    /// `cause` is shown as the requester. It contains a space, so no user has that name.
    fn migration_action(
        &self,
        kind: ControlActionKind,
        planned: PlannedMigration<'_>,
        why: &str,
        cause: String,
    ) -> ControlAction {
        let requester = Requester {
            name: cause,
            role: Role::Admin,
        };
        let (vm, to) = (planned.record.id(), planned.destination());
        let text = format!("migrating to {}: {why}", self.view.host_name(to));
        let mut decision = self.new_decision(kind, vm, None, text);
        if let Some(vm) = self.view.vms.get(&vm) {
            decision.evidence = self.vm_evidence(vm);
        }
        ControlAction {
            kind,
            vm: Some(vm),
            change: planned
                .start_transaction(self.view, self.now_ms)
                .requested_by(Some(&requester))
                .with_decision(decision),
        }
    }

    pub(super) fn abort_migrations(&mut self) {
        let view = self.view;
        for (id, vm) in &view.vms {
            if vm.disk_copy().is_some_and(|copy| {
                view.operations
                    .get(&copy.operation)
                    .is_none_or(|it| it.value.is_finished())
            }) && let Some(change) =
                crate::snapshots::edit_restore_points(view, *id, |points| points.disk_copy = None)
            {
                self.push_action(ControlActionKind::FinishOperation, Some(*id), change);
            }
            let Some(migration) = &vm.migration else { continue };
            if let Some(why) = self.abort_reason(*id, vm, &migration.value) {
                let operation = view
                    .migration_operation(*id)
                    .filter(|it| self.touched.insert(it.value.id));
                let change = abort(*id, migration, operation, &why, self.now_ms);
                self.push_action(ControlActionKind::FinishOperation, Some(*id), change);
            }
        }
    }

    fn abort_reason(&self, id: VmId, vm: &VmView, migration: &Migration) -> Option<String> {
        let name = |side: MigrationSide| self.view.host_name(side.placement.host);
        let is_lost = |side: &MigrationSide| self.view.revision_of(&Key::Session(side.placement.host)) != side.session;
        if let Some(lost) = [migration.from, migration.to].into_iter().find(is_lost) {
            return Some(format!("host {} went offline", name(lost)));
        }
        if vm.current_migration().is_none() || !vm.record.as_ref().is_some_and(|it| should_run(&it.value)) {
            return Some("the VM was stopped, deleted or moved during the migration".to_owned());
        }
        let destination = self.view.hosts.get(&migration.to.placement.host);
        let record = destination.filter(|host| host.departure().is_none());
        let record = record.and_then(|host| host.record.as_ref());
        if record.is_none_or(|record| record.value.mode() != HostMode::Active) {
            return Some(format!("host {} no longer accepts VMs", name(migration.to)));
        }
        let source = self.view.hosts.get(&migration.from.placement.host);
        if source.is_some_and(|host| host.departure().is_some()) && sends_disks(self.view, id, migration) {
            return Some(format!("host {} is shutting down", name(migration.from)));
        }
        let operation = self.view.migration_operation(id);
        let is_late = operation.is_none_or(|operation| self.now_ms >= operation.value.deadline_ms);
        is_late.then(|| "timed out".to_owned())
    }

    /// The outcome of a committed migration whose destination cannot resume the guest.
    pub(super) fn migration_outcome(&self, vm: &VmView) -> Option<(OperationState, String)> {
        let has_host = vm.host().is_some_and(|host| !is_fenced(self.view, host));
        if vm.migration.is_some() || vm.is_arriving() && has_host {
            return None;
        }
        let message = "the VM lost its memory state on the destination host after the switchover: this is \
             handled as a crash, and the VM is restarted";
        let error = Reason::LostOnArrival.error(message);
        Some((OperationState::Failed(error), "failed to resume".to_owned()))
    }
}

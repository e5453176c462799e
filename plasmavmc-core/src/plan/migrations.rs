//! Ends the live migrations that their hosts cannot end, because one of them is gone.

use plasmavmc_types::{HostMode, Migration, MigrationSide, OperationState, VmId};

use super::{ControlKind, Planning, is_wanted_on};
use crate::code::Code;
use crate::migration::give_up;
use crate::stored::Key;
use crate::view::VmView;
use crate::visible::is_fenced;

impl Planning<'_> {
    pub(super) fn end_migrations(&mut self) {
        let view = self.view;
        for (id, vm) in &view.vms {
            let Some(migration) = &vm.migration else { continue };
            if let Some(why) = self.against_migration(*id, vm, &migration.value) {
                let operation = view.migration_of(*id).filter(|it| self.touched.insert(it.value.id));
                let change = give_up(*id, migration, operation, &why, self.now_ms);
                self.act(ControlKind::FinishOperation, Some(*id), change);
            }
        }
    }

    fn against_migration(&self, id: VmId, vm: &VmView, migration: &Migration) -> Option<String> {
        let name = |side: MigrationSide| self.view.host_name(side.placement.host);
        let is_lost = |side: &MigrationSide| self.view.revision_of(&Key::Session(side.placement.host)) != side.session;
        if let Some(lost) = [migration.from, migration.to].into_iter().find(is_lost) {
            return Some(format!("host {} was lost", name(lost)));
        }
        if vm.current_migration().is_none() || !vm.record.as_ref().is_some_and(|it| is_wanted_on(&it.value)) {
            return Some("it was stopped, deleted or moved meanwhile".to_owned());
        }
        let destination = self.view.hosts.get(&migration.to.placement.host);
        let record = destination.filter(|host| host.departure().is_none());
        let record = record.and_then(|host| host.record.as_ref());
        if record.is_none_or(|record| record.value.mode() != HostMode::Active) {
            return Some(format!("host {} takes no VMs any more", name(migration.to)));
        }
        let operation = self.view.migration_of(id);
        let is_late = operation.is_none_or(|operation| self.now_ms >= operation.value.deadline_ms);
        is_late.then(|| "its time is up".to_owned())
    }

    /// How the operation of a migration ends that was committed, if the destination cannot let the guest go on.
    pub(super) fn ending_of_migration(&self, vm: &VmView) -> Option<(OperationState, String)> {
        let has_host = vm
            .placement
            .as_ref()
            .is_some_and(|at| !is_fenced(self.view, at.value.host));
        if vm.migration.is_some() || vm.is_arriving() && has_host {
            return None;
        }
        let message =
            "the VM had been given to its new host, and lost its memory there: it is restarted as after a crash";
        let error = Code::Aborted.error("LOST_ON_ARRIVAL", message);
        Some((OperationState::Failed(error), "it did not go on".to_owned()))
    }
}

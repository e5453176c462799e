//! Live migration: where a running VM may go, and how a migration begins and ends.
//!
//! ```text
//!   begin --> [the disks are copied] --> a QEMU waits at the destination --> the memory is sent --> commit --> it runs
//!     |                                                                                         |
//!     +-------- anybody may end it: the record is deleted, and the VM goes on where it is ------+
//! ```
//! The record is the permission to commit. The commit is one transaction of the source, after its QEMU has reported that
//! the destination has all memory: it deletes the record, and writes the next placement and its status. What the two
//! hosts do is in [`crate::reconcile`]. A client begins a migration, or the controller: for a [`drain`], or to [`balance`].
//!
//! The controller uses the same checks and the same transaction as a client. Each of its plans begins one migration, so
//! that the next plan knows where that VM goes. Local disks move as a replica that exists for the time of the
//! migration, so every QEMU whose disks could be replicated is started with the block nodes for that.
//!
//! Must never: end a migration without comparing its record, because the commit may be in flight.

pub mod balance;
pub mod cpu;
pub mod drain;

use std::num::NonZeroU64;

use plasmavmc_types::{
    AttemptId, DeviceBus, HostId, Migration, MigrationSide, Operation, OperationId, OperationKind, OperationState,
    Reason, VmId, VmRecord, VmSpec,
};

use crate::devices;
use crate::placement::{ClusterLoad, PlacementQuery, Scheduler};
use crate::replicas::{ReplicaSet, record};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::{ClusterView, HeartbeatAges, Stored, VmView};
use crate::vms::devices::SpecDiff;
use crate::vms::lifecycle::{Admission, Rejection, admit_operation, check_disks_settled, rejection};
use crate::vms::visible;

/// What a client asks for.
#[derive(Debug, Clone, Copy)]
pub struct MigrationRequest {
    pub vm: VmId,
    /// `None`: the best host.
    pub to: Option<HostId>,
    pub bandwidth_mb: Option<NonZeroU64>,
    pub operation: OperationId,
}

/// The record of a migration that may begin, for a VM that [`admit_operation`] has admitted.
pub fn prepare_record(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    request: MigrationRequest,
) -> Result<Migration, Rejection> {
    MigrationPlanner::new(&Scheduler::new(view, heartbeat_ages), &ClusterLoad::new(view)).prepare_record(request)
}

/// Finds destinations for several VMs, on the same load of the hosts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MigrationPlanner<'a> {
    view: &'a ClusterView,
    scheduler: &'a Scheduler<'a>,
    loads: &'a ClusterLoad,
}

/// A migration initiated by the controller that has passed admission.
#[derive(Debug, Clone)]
pub(crate) struct PlannedMigration<'a> {
    pub record: &'a VmRecord,
    pub migration: Migration,
    admission: Admission,
}

impl<'a> MigrationPlanner<'a> {
    pub fn new(scheduler: &'a Scheduler<'a>, loads: &'a ClusterLoad) -> Self {
        let view = scheduler.view;
        Self { view, scheduler, loads }
    }

    fn placement_query(&self, record: &VmRecord) -> Option<PlacementQuery<'a>> {
        let query = self.scheduler.placement_query(self.loads, record.id())?;
        Some(match needs_disk_replica(self.view, record) {
            true => query.with_copied_disks(),
            false => query,
        })
    }

    fn prepare_record(&self, request: MigrationRequest) -> Result<Migration, Rejection> {
        let view = self.view;
        let refused = |why: String| {
            let message = format!("VM {} cannot be migrated: {why}", view.vm_name(request.vm));
            rejection(Reason::NotMigratable, message)
        };
        let does_not_run = || refused("it is not running".to_owned());
        let vm = view.vms.get(&request.vm).ok_or_else(does_not_run)?;
        let (Some(record), Some(placement), Some(status)) = (&vm.record, &vm.placement, vm.current_status()) else {
            return Err(does_not_run());
        };
        check_disks_settled(vm)?;
        let copies_disks = needs_disk_replica(view, &record.value);
        if let Some(device) = devices::attached(view, request.vm, DeviceBus::Pci).next() {
            return Err(refused(format!(
                "it runs with PCI device {device}, whose state cannot be copied. A cold migration restarts it elsewhere"
            )));
        }
        if let Some(disk) = record.value.spec().raw_disks().next().filter(|_| copies_disks) {
            return Err(refused(format!(
                "its local disk {} is raw, and can be copied only while the VM is off. A cold migration restarts it \
                 elsewhere. To convert the disk to qcow2, stop and clone the VM. The clone has new addresses and a \
                 new TPM",
                disk.name
            )));
        }
        if copies_disks && status.value.lacks_replica_support {
            let why = "it was started without replication support, as in a shared pool, so its local disks cannot be \
                       copied while it runs. Restart the VM first. A cold migration restarts it elsewhere";
            return Err(refused(why.to_owned()));
        }
        let query = self.placement_query(&record.value).ok_or_else(does_not_run)?;
        let to = destination(view, &query, placement.value.host, request);
        let to = to.map_err(|why| refused(why + disk_requirements_hint(view, record.value.spec(), copies_disks)))?;
        let next = placement
            .value
            .next_in_generation(view.settings().recovery.generation, to);
        let side = |placement: plasmavmc_types::Placement, attempt| MigrationSide {
            placement,
            attempt,
            session: view.revision_of(&Key::Session(placement.host)),
        };
        Ok(Migration {
            operation: request.operation,
            from: side(placement.value, status.value.attempt),
            to: side(
                next.ok_or_else(|| refused("its incarnation counter is exhausted".to_owned()))?,
                AttemptId::from_uuid(request.operation.as_uuid()),
            ),
            copies_disks,
            bandwidth_mb: request.bandwidth_mb,
            receiver: None,
        })
    }

    /// A VM that reads a damaged replica and can migrate to an intact one, with its host. Only the failure of such a
    /// migration delays the next one.
    pub fn escape_from_damage(&self, now_ms: u64) -> Option<(PlannedMigration<'a>, HostId)> {
        const RETRY_AFTER_MS: u64 = 300_000;
        let view = self.view;
        active_vms(view).find_map(|(vm, record, from)| {
            let id = record.id();
            let hosts = crate::replicas::damage::intact_destinations(&ReplicaSet::for_vm(view, id)?);
            let is_recent = |it: &Operation| {
                let is_escape = it.requester.as_ref().is_some_and(|it| it.name == DAMAGE_REQUESTER);
                is_escape && it.vm() == Some(id) && now_ms.abs_diff(it.updated_at_ms) < RETRY_AFTER_MS
            };
            // An operation that waits for a scrub shows its result first.
            let may_begin = || {
                crate::snapshots::disk_operations(view, id).next().is_none()
                    && !aborted_migrations(view).any(|it| is_recent(&it.value))
            };
            let mut hosts = hosts.into_iter().filter(|_| vm.migration.is_none() && may_begin());
            Some((
                hosts.find_map(|to| self.plan_migration(vm, record, Some(to)).ok())?,
                from,
            ))
        })
    }

    /// Makes the same checks as for a client.
    fn plan_migration(
        &self,
        vm: &VmView,
        record: &'a VmRecord,
        to: Option<HostId>,
    ) -> Result<PlannedMigration<'a>, Rejection> {
        let (view, id) = (self.view, record.id());
        let status = visible::vm(view, &self.scheduler.heartbeat_ages, id);
        let admission = admit_operation(OperationKind::Migrate, vm, &view.open_operations(id), &status)?;
        let migration = self.prepare_record(MigrationRequest {
            vm: id,
            to,
            bandwidth_mb: None,
            operation: OperationId::from_revision(id, view.revision),
        })?;
        Ok(PlannedMigration {
            record,
            migration,
            admission,
        })
    }
}

impl PlannedMigration<'_> {
    pub fn destination(&self) -> HostId {
        self.migration.to.placement.host
    }

    pub fn sends_disks(&self, view: &ClusterView) -> bool {
        sends_disks(view, self.record.id(), &self.migration)
    }

    /// Creates its operation and its record.
    pub fn start_transaction(mut self, view: &ClusterView, now_ms: u64) -> Transaction {
        let (vm, name) = (self.record.id(), self.record.spec().name.clone());
        self.admission.step = first_step_text(view, vm, &self.migration);
        let id = self.migration.operation;
        let operation = self.admission.operation(id, OperationKind::Migrate, vm, name, now_ms);
        begin(self.admission.into_transaction(operation), vm, self.migration)
    }
}

/// Whether a destination needs a copy of the VM's disks.
pub(crate) fn needs_disk_replica(view: &ClusterView, vm: &VmRecord) -> bool {
    view.vms.get(&vm.id()).is_some_and(|vm| vm.replicas.is_some()) || record::can_replicate(view, vm.spec())
}

/// Whether the destination does not have the disks yet.
pub(crate) fn sends_disks(view: &ClusterView, vm: VmId, migration: &Migration) -> bool {
    migration.copies_disks && !has_replica(view, vm, migration.to.placement.host)
}

pub(crate) fn has_replica(view: &ClusterView, vm: VmId, host: HostId) -> bool {
    ReplicaSet::for_vm(view, vm).is_some_and(|replicas| replicas.is_in_sync(host))
}

/// Whether the destination of a cold migration has the disks, or why it cannot get them.
pub fn is_disk_copy_done(view: &ClusterView, id: VmId, to: HostId) -> Result<bool, String> {
    let vm = view.vms.get(&id).ok_or("the VM was deleted")?;
    if let Some(why) = vm.disk_copy().and_then(|copy| copy.failure.clone()) {
        return Err(why);
    }
    if let Some(host) = vm
        .host()
        .into_iter()
        .chain([to])
        .find(|host| view.open_session_epoch(*host).is_none())
    {
        return Err(format!("host {} is offline", view.host_name(host)));
    }
    // After a shutdown, the primary first records whether the replicas are identical.
    Ok(ReplicaSet::for_vm(view, id)
        .is_some_and(|set| set.is_in_sync(to) && (set.is_desired_on() || !set.replicas.value.live)))
}

/// The VMs that may run, with their records and their hosts.
fn active_vms(view: &ClusterView) -> impl Iterator<Item = (&VmView, &VmRecord, HostId)> {
    let may_run = |vm: &&VmView| vm.current_status().is_some() && !visible::is_confirmed_stopped(vm);
    let vms = view.vms.values().filter(may_run);
    vms.filter_map(|vm| Some((vm, &vm.record.as_ref()?.value, vm.host()?)))
}

/// The requester of a migration that leaves a damaged replica.
pub(crate) const DAMAGE_REQUESTER: &str = "a damaged replica";

/// The migrations that have failed or were cancelled.
fn aborted_migrations(view: &ClusterView) -> impl Iterator<Item = &Stored<Operation>> {
    let has_failed = |it: &Operation| matches!(it.state, OperationState::Failed(_) | OperationState::Cancelled);
    let operations = view.operations.values();
    operations.filter(move |it| it.value.lifecycle_kind() == Some(OperationKind::Migrate) && has_failed(&it.value))
}

/// The host that was asked for, or the best one. The host of a replica comes first: only the memory has to be sent.
pub(crate) fn destination(
    view: &ClusterView,
    query: &PlacementQuery<'_>,
    from: HostId,
    request: MigrationRequest,
) -> Result<HostId, String> {
    if request.to == Some(from) {
        return Err(format!("it is already on {}", view.host_name(from)));
    }
    let set = ReplicaSet::for_vm(view, request.vm);
    let is_damaged = |host| set.is_some_and(|set| set.is_member(host) && !set.can_run_vm(host));
    if let Some(to) = request.to.filter(|to| is_damaged(*to)) {
        return Err(format!("its replica on {} is damaged", view.host_name(to)));
    }
    let is_eligible = |host: HostId| host != from && request.to.is_none_or(|to| to == host) && !is_damaged(host);
    let chosen = query.choose_host_where(|host| is_eligible(host) && has_replica(view, request.vm, host));
    if let Some(chosen) = chosen.or_else(|| query.choose_host_where(is_eligible)) {
        return Ok(chosen.host);
    }
    let verdicts = query.evaluate_hosts().filter(|verdict| is_eligible(verdict.host));
    let reasons = verdicts.map(|verdict| verdict.describe());
    let reasons = reasons.reduce(|all, next| format!("{all}; {next}"));
    Err(reasons.unwrap_or_else(|| "the cluster has no other host".to_owned()))
}

pub(crate) fn disk_requirements_hint(view: &ClusterView, spec: &VmSpec, copies_disks: bool) -> &'static str {
    let mut volumes = spec.writable_disks().map(|disk| disk.own_volume());
    match copies_disks || volumes.all(|volume| volume.is_some_and(|it| view.is_shared_pool(&it.pool))) {
        true => "",
        false => ". To migrate, its disks must all be in shared pools, or all be volumes in local pools",
    }
}

/// Refuses to change the machine of a VM while it migrates, and its disks during a live restore.
/// Its labels, policies and rules may change.
pub fn check_spec_change(vm: &VmView, requested: &VmSpec) -> Result<(), Rejection> {
    if vm
        .record
        .as_ref()
        .is_some_and(|record| record.value.spec().disks != requested.disks)
    {
        check_disks_settled(vm)?;
    }
    let (Some(migration), Some(record)) = (&vm.migration, &vm.record) else {
        return Ok(());
    };
    let (has, id) = (record.value.spec(), migration.value.operation);
    if SpecDiff::between(has, requested) == SpecDiff::default() && has.replicas == requested.replicas {
        return Ok(());
    }
    let message = format!(
        "VM {} is being migrated (operation {id}): wait for the migration to finish, or cancel it",
        has.name
    );
    Err(rejection(Reason::VmMigrating, message).blocked_by(id))
}

/// Adds the record to the transaction that creates its operation.
pub fn begin(write: Transaction, vm: VmId, migration: Migration) -> Transaction {
    require_same_sessions(write, &migration).create(Entry::Migration(vm, migration))
}

/// The first step of its operation, for display.
pub fn first_step_text(view: &ClusterView, vm: VmId, migration: &Migration) -> String {
    let to = migration.to.placement.host;
    let step = match !sends_disks(view, vm, migration) {
        true => format!("preparing host {}", view.host_name(to)),
        false => format!("copying disks to {}", view.host_name(to)),
    };
    devices::attached(view, vm, DeviceBus::Usb).fold(step, |step, device| {
        format!("{step}; USB device {device} will be unplugged and plugged in again")
    })
}

/// Nothing is written if one of the two hosts was fenced or has rebooted since the migration began.
pub(crate) fn require_same_sessions(write: Transaction, migration: &Migration) -> Transaction {
    [migration.from, migration.to].iter().fold(write, |write, side| {
        write.expect(Key::Session(side.placement.host), side.session)
    })
}

/// Aborts a migration before its commit, and fails its operation unless that has finished.
pub fn abort(
    vm: VmId,
    migration: &Stored<Migration>,
    operation: Option<&Stored<Operation>>,
    why: &str,
    now_ms: u64,
) -> Transaction {
    let write = delete_record(vm, migration);
    let Some(operation) = operation else { return write };
    let message = format!("{} was not migrated: {why}", operation.value.task.subject());
    let failed = OperationState::Failed(Reason::MigrationFailed.error(message));
    write.replace_operation(operation, operation.value.with_state(failed, "aborted", now_ms))
}

pub(crate) fn delete_record(vm: VmId, migration: &Stored<Migration>) -> Transaction {
    Transaction::new().delete_if_unchanged(Key::Migration(vm), Some(migration))
}

#[cfg(test)]
mod tests;

//! Carries out the steps of live migrations, at their source and at their destination.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::reconcile::{HostSnapshot, MachineActivity, MemoryTransferState};
use plasmavmc_kvm::machine::{Machine, MigrationStats, launch};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::failpoint;
use plasmavmc_types::{AttemptId, Incarnation, OperationId, VmId};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::entry::resource_usage;
use super::permits::LaunchPermits;
use super::work::{ActionResult, HostEvent};
use super::{VmManager, work};
use crate::agent::migration::{MigrationError, MigrationLink};
use crate::agent::prepare::{Provisioner, StartAttempt, StartError};

/// Each report is a write to the store.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

impl VmManager {
    fn migration_link(&self, vm: VmId, snapshot: &HostSnapshot) -> Option<MigrationLink> {
        Some(MigrationLink {
            cache: self.deps.cache.clone(),
            tls: Arc::clone(&self.deps.tls),
            kv: Arc::clone(&self.deps.kv),
            vm,
            migration: snapshot.vms.get(&vm)?.stored.migration.as_ref()?.value.clone(),
        })
    }

    pub(super) fn receive_migration(
        &mut self,
        vm: VmId,
        attempt: AttemptId,
        leased: Option<Incarnation>,
        snapshot: &HostSnapshot,
    ) {
        let stored = snapshot.vms.get(&vm).map(|vm| &vm.stored);
        let stored = stored.and_then(|stored| stored.record.as_ref().zip(stored.status.as_ref()));
        let (Some(link), Some((record, status))) = (self.migration_link(vm, snapshot), stored) else {
            return;
        };
        let start = StartAttempt {
            id: vm,
            attempt,
            leased,
            generation: record.value.generation(),
            spec: record.value.spec().clone(),
            created_volumes: status.value.volumes.clone(),
        };
        let entry = self.entries.entry(vm).or_default();
        (entry.launch_failed, entry.failed_changes, entry.volumes) = (None, None, None);
        entry.incoming_attempt = Some(attempt);
        (entry.size, entry.starts_paused) = (resource_usage(&start.spec), false);
        let (provisioner, permits) = (Arc::clone(&self.deps.provisioner), Arc::clone(&self.launch_permits));
        self.spawn_activity(vm, MachineActivity::Launch, async move {
            let launched = launch_receiver(&provisioner, &permits, &link, start.clone());
            let result = match failpoint::RECEIVE.wrap(launched).await {
                Ok(machine) => Ok(machine),
                Err(error) => Err(work::diagnose_start_failure(&provisioner, &start, error).await),
            };
            ActionResult::Launched(result)
        });
    }

    pub(super) fn send_migration(&mut self, vm: VmId, attempt: AttemptId, snapshot: &HostSnapshot) {
        let (Some(link), Some(machine)) = (self.migration_link(vm, snapshot), self.find_machine(vm, attempt)) else {
            return;
        };
        let events = self.event_sender();
        let operation = link.migration.operation;
        self.spawn_activity(vm, MachineActivity::SendMigration, async move {
            let (progress, seen) = watch::channel(MigrationStats::default());
            let sent = tokio::select! {
                sent = failpoint::SEND.wrap(link.send_memory(&machine, progress)) => sent,
                never = report_progress(vm, operation, seen, events) => match never {},
            };
            let sending = sent.map_or_else(
                |error| MemoryTransferState::Failed(error_chain(&error)),
                |()| MemoryTransferState::Sent,
            );
            ActionResult::MigrationSent(operation, sending)
        });
    }

    pub(super) fn resume_on_source(&mut self, vm: VmId, attempt: AttemptId, stays_paused: bool) {
        self.spawn_action(vm, attempt, MachineActivity::Cont, async move |machine| {
            machine.resume_source(stays_paused).await
        });
    }

    pub(super) fn resume_on_destination(&mut self, vm: VmId, attempt: AttemptId, stays_paused: bool) {
        let guest = self.stored_guest_status(vm, attempt);
        self.on_guest_status(vm, attempt, guest);
        self.restore_readiness(vm, attempt);
        let entry = self.entries.entry(vm).or_default();
        entry.lease_unconfirmed = entry.tracked.as_ref().is_some_and(|holding| holding.state.leased);
        let (keepers, provisioner) = (self.deps.keepers.clone(), Arc::clone(&self.deps.provisioner));
        let Some(machine) = self.find_machine(vm, attempt) else {
            return;
        };
        self.spawn_activity(vm, MachineActivity::Cont, async move {
            let arrived = async {
                keepers.wait_for_exports_closed(vm).await?;
                provisioner.register_machine(&machine, &[]).await?;
                Ok::<_, StartError>(machine.resume_destination(stays_paused).await?)
            };
            match failpoint::ARRIVE.wrap(arrived).await {
                Ok(()) => ActionResult::Arrived(attempt),
                Err(error) => ActionResult::Machine(Err(error_chain(&error))),
            }
        });
    }
}

/// Starts a QEMU that matches the source's, and checks that the guest can resume in it.
async fn launch_receiver(
    provisioner: &Provisioner,
    permits: &LaunchPermits,
    link: &MigrationLink,
    mut start: StartAttempt,
) -> Result<Machine, StartError> {
    let source = link.describe_source().await?;
    start.spec = source.spec.clone();
    provisioner.networks.add_incoming_vm(start.id, &start.spec);
    let _lock = provisioner.vm_locks.lock(start.id).await;
    let planned = provisioner.plan_incoming(&start, source.incoming.clone());
    let (_permit, mut plan) = work::with_launch_permit(provisioner, permits, &start, planned).await?;
    plan.resources.copies |= link.migration.copies_disks;
    let bystanders = provisioner.list_bystanders(start.id, &start.spec).await?;
    let machine = launch(&provisioner.kvm, plan).await?;
    let checked = async {
        if let Some(why) = source.incompatibility(&machine.describe().await?) {
            return Err(MigrationError::Incompatible(why).into());
        }
        Ok::<_, StartError>(provisioner.register_machine(&machine, &bystanders).await?)
    };
    if let Err(error) = checked.await {
        machine.kill().await?;
        return Err(error);
    }
    Ok(machine)
}

/// Reports the progress of the memory transfer to the loop.
async fn report_progress(
    vm: VmId,
    operation: OperationId,
    progress: watch::Receiver<MigrationStats>,
    events: mpsc::Sender<HostEvent>,
) -> std::convert::Infallible {
    loop {
        sleep(REPORT_INTERVAL).await;
        let now = *progress.borrow();
        let mut text = format!(
            "transferring memory: {} MiB sent, at most {} MiB left, {} MiB/s",
            now.sent_mb, now.remaining_mb, now.rate_mb
        );
        if now.passes > 1 {
            text = format!("{text}; expected downtime {} ms", now.expected_pause_ms);
        }
        let sending = (operation, MemoryTransferState::InProgress(text));
        // If the queue is full, the next report replaces this one.
        let _ = events.try_send(HostEvent::MigrationProgress { vm, sending });
    }
}

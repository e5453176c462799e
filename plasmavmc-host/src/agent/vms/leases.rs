//! Leased VMs are frozen before the deadline, and thawed once it is proven that they are still placed here. A VM can
//! become leased while it runs, and can stop being leased.
//!
//! Must never: thaw a VM without a read of its placement that was sent while the open session had a lease.

use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::{Consistency, Kv};
use futures::FutureExt;
use plasmavmc_core::reconcile::{FREEZE_EARLY_MS, HostSnapshot, LeaseActivity, MachinePhase, OwnLease};
use plasmavmc_core::session::HostRights;
use plasmavmc_disks::pools::storage;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{boottime_ms, boottime_us};
use plasmavmc_store::{Key, failpoint, kv_key};
use plasmavmc_types::{AttemptId, Epoch, HostId, Incarnation, Placement, VmId};
use tokio::time::{Instant, timeout};

use super::VmManager;
use super::work::HostEvent;
use crate::agent::prepare::Provisioner;

/// Timeout for the read of the placement.
const PLACEMENT_READ_TIMEOUT: Duration = Duration::from_secs(2);
const SET_LEASE_BACKOFF: Duration = Duration::from_secs(5);
/// Timeout for creating the claims beside its disks, and for the guard.
const SET_LEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for QEMU to answer after a long freeze.
const THAW_TIMEOUT: Duration = Duration::from_secs(10);

impl VmManager {
    pub(super) fn own_lease(&self) -> OwnLease {
        // This loop may have waited for a disk, and the lease has been renewed meanwhile.
        let lease = self.deps.rights.borrow().lease;
        OwnLease {
            left_ms: HostRights { lease, ..self.rights }.lease_left_ms(boottime_ms()),
            voters: *self.deps.voters.borrow(),
        }
    }

    /// When leased guests have to be frozen, if any of them executes.
    pub(super) fn freeze_deadline(&self) -> Option<Instant> {
        let executes = self.entries.values().any(|entry| {
            let seen = entry.tracked.as_ref().map(|holding| &holding.state);
            let is_due = |seen: &&plasmavmc_core::reconcile::ObservedMachine| {
                seen.leased && seen.observed != MachinePhase::Frozen
            };
            entry.lease_action.is_none() && seen.filter(is_due).is_some_and(|seen| seen.process.is_some())
        });
        let left_ms = self.rights.lease?.left_ms(boottime_ms());
        let delay_ms = left_ms.saturating_sub(FREEZE_EARLY_MS);
        // If that time is over, checks again in a moment, for VMs that became leased since.
        executes.then(|| Instant::now() + Duration::from_millis(delay_ms.max(20)))
    }

    pub(super) fn mark_leased_dirty(&mut self) {
        let is_leased =
            |entry: &super::entry::VmEntry| entry.tracked.as_ref().is_some_and(|holding| holding.state.leased);
        self.dirty.extend(self.vms_where(is_leased));
    }

    /// The guard has frozen the VM.
    pub(super) fn on_frozen(&mut self, vm: VmId, attempt: AttemptId) {
        let Some(machine) = self.find_machine(vm, attempt) else {
            // Only a tracked machine is thawed, and a start would wait for this QEMU until that counts as a crash. Its
            // guest has not run yet, so it is started again when there is a lease.
            if let Some(entry) = self.entries.get_mut(&vm) {
                entry.frozen_attempt = Some(attempt);
                entry.abort_launch.cancel();
            }
            return;
        };
        self.spawn_lease_action(vm, LeaseActivity::Freezing, async move {
            machine.mark_frozen().await.map_err(|error| error_chain(&error))
        });
    }

    pub(super) fn freeze(&mut self, vm: VmId, machine: Machine) {
        tracing::warn!(%vm, "host lease expiring; freezing the VM");
        self.spawn_lease_action(vm, LeaseActivity::Freezing, async move {
            let frozen = failpoint::FREEZE.wrap(machine.freeze()).await;
            frozen.map_err(|error| error_chain(&error))
        });
    }

    pub(super) fn thaw(&mut self, vm: VmId, machine: Machine, incarnation: Incarnation, epoch: Epoch) {
        let (kv, host) = (Arc::clone(&self.deps.kv), self.deps.host);
        let provisioner = Arc::clone(&self.deps.provisioner);
        self.spawn_lease_action(vm, LeaseActivity::Thawing, async move {
            verify_and_thaw(&*kv, &provisioner, (vm, host, incarnation), machine, epoch).await
        });
    }

    /// Changes whether a running VM is leased.
    pub(super) fn set_lease(
        &mut self,
        vm: VmId,
        machine: Machine,
        leased: Option<Incarnation>,
        snapshot: &HostSnapshot,
    ) {
        let backoff_until = self.entries.get(&vm).and_then(|entry| entry.lease_backoff_until);
        if let Some(until) = backoff_until.filter(|until| *until > Instant::now()) {
            return self.requeue_at(vm, until);
        }
        let record = snapshot.vms.get(&vm).and_then(|vm| vm.stored.record.as_ref());
        let Some(spec) = record.map(|record| record.value.spec().clone()) else {
            return;
        };
        let (provisioner, permits) = (Arc::clone(&self.deps.provisioner), Arc::clone(&self.launch_permits));
        self.spawn_lease_action(vm, LeaseActivity::Updating, async move {
            let set = async {
                let lease = match leased {
                    Some(incarnation) => {
                        // While the storage does not answer, this takes no slot from other VMs.
                        let locations = storage::vm_locations(&spec, provisioner.pools());
                        let answers = provisioner.storage.check_responsive(&locations).await;
                        answers.map_err(|silence| silence.to_string())?;
                        let _permit = permits.acquire(spec.priority).await;
                        let claimed = provisioner.claim_vm(vm, incarnation, &spec).await;
                        Some(claimed.map_err(|error| error_chain(&error))?)
                    }
                    None => None,
                };
                // This number is also higher than those of the previous server process.
                let order = boottime_us();
                let set = provisioner
                    .kvm
                    .guard_client
                    .set_lease(machine.key(), lease.as_ref(), order);
                set.await.map_err(|error| error_chain(&error))?;
                machine
                    .set_leased(lease.is_some())
                    .await
                    .map_err(|error| error_chain(&error))
            };
            let late = Err("the storage or the guard has not responded yet".to_owned());
            timeout(SET_LEASE_TIMEOUT, set).await.unwrap_or(late)
        });
    }

    fn spawn_lease_action(
        &mut self,
        vm: VmId,
        activity: LeaseActivity,
        work: impl Future<Output = Result<(), String>> + Send + 'static,
    ) {
        let action_id = self.next_action_id();
        self.entries.entry(vm).or_default().lease_action = Some((activity, action_id));
        self.spawn_task(work.map(move |result| HostEvent::LeaseActionFinished { vm, action_id, result }));
    }

    pub(super) fn on_lease_action_finished(&mut self, vm: VmId, action_id: u64, result: Result<(), String>) {
        self.dirty.insert(vm);
        let Some(entry) = self.entries.get_mut(&vm) else { return };
        if let Some(holding) = &mut entry.tracked {
            holding.refresh();
        }
        let Some((what, _)) = entry.lease_action.take_if(|(_, ours)| *ours == action_id) else {
            return;
        };
        match (what, result) {
            (LeaseActivity::Updating, Ok(())) => entry.lease_unconfirmed = false,
            (LeaseActivity::Thawing, Ok(())) => tracing::info!(%vm, "VM thawed"),
            (_, Ok(())) => {}
            (LeaseActivity::Updating, Err(error)) => {
                entry.lease_unconfirmed = true;
                entry.lease_backoff_until = Some(Instant::now() + SET_LEASE_BACKOFF);
                tracing::warn!(%vm, error, "failed to change the lease mode of the VM");
            }
            (_, Err(error)) => {
                tracing::warn!(%vm, error, "VM remains frozen");
                self.back_off(vm);
            }
        }
    }
}

/// Reads where the VM is placed, and thaws it if that is this host.
async fn verify_and_thaw(
    kv: &dyn Kv,
    provisioner: &Provisioner,
    (vm, host, incarnation): (VmId, HostId, Incarnation),
    machine: Machine,
    epoch: Epoch,
) -> Result<(), String> {
    let read = timeout(
        PLACEMENT_READ_TIMEOUT,
        kv.get(kv_key(&Key::Placement(vm)), Consistency::Linearizable),
    )
    .await;
    let answer = read.map_err(|_| "timed out reading the placement of the VM".to_owned())?;
    let stored = answer.map_err(|error| error_chain(&error))?.kv;
    let Some(stored) = stored else {
        return Err("cannot verify the placement of the VM: no record found".to_owned());
    };
    let placement = serde_json::from_slice::<Placement>(&stored.value).map_err(|error| error_chain(&error))?;
    if placement.host != host || placement.incarnation != incarnation {
        return Err(format!(
            "the VM is placed on host {} as incarnation {}",
            placement.host, placement.incarnation
        ));
    }
    let thawed = failpoint::THAW
        .wrap(provisioner.kvm.guard_client.thaw(machine.key(), epoch))
        .await;
    thawed.map_err(|error| error_chain(&error))?;
    let thawed = timeout(THAW_TIMEOUT, machine.thaw()).await;
    let thawed = thawed.map_err(|_| "QEMU has not responded yet".to_owned())?;
    thawed.map_err(|error| error_chain(&error))
}

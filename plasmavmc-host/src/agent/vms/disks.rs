//! Creates the volumes of a VM before its first start, and removes those of a deleted VM.

use std::collections::BTreeSet;
use std::sync::Arc;

use plasmavmc_core::reconcile::{HostAction, HostSnapshot, LaunchFailure, LaunchFailureKind, MachineActivity};
use plasmavmc_core::vms::devices::{DeviceChange, SpecDiff};
use plasmavmc_disks::pools::storage;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{AttemptId, VmId, VmStatus, Volume};

use super::devices::failed_disk_additions;
use super::work::{ActionResult, FailedStart};
use super::{VmManager, work};
use crate::agent::prepare::StartAttempt;

impl VmManager {
    pub(super) fn create_disks(&mut self, mut start: StartAttempt, status: &VmStatus) {
        let (vm, attempt, generation) = (start.id, start.attempt, start.generation);
        let machine = self.find_machine(vm, attempt);
        let runs = machine.is_some();
        if let Some(machine) = machine {
            // QEMU already has the other disks, or gets them at its next start.
            let changes = SpecDiff::between(&machine.state().borrow().spec, &start.spec).live;
            match start.with_only_disks(|disk| {
                start.is_new_volume(disk) && changes.contains(&DeviceChange::AddDisk(disk.name.clone()))
            }) {
                Ok(only_new) => start = only_new,
                Err(error) => tracing::warn!(%vm, %error, "cannot determine which disks are new"),
            }
        }
        let locations = storage::vm_locations(&start.spec, self.deps.provisioner.pools());
        let entry = self.entries.entry(vm).or_default();
        entry.launch_failed = None;
        entry.locations = locations;
        let volumes = status.merged_volumes(start.spec.own_volumes());
        let (provisioner, permits) = (Arc::clone(&self.deps.provisioner), Arc::clone(&self.launch_permits));
        self.spawn_activity(vm, MachineActivity::CreateDisks, async move {
            let made = work::create_disks(provisioner, permits, start.clone()).await;
            match made {
                Err(failed) if runs => {
                    let failed_changes = failed_disk_additions(&start, &failed);
                    let changes = failed_changes.iter().map(|failed| failed.change.clone()).collect();
                    ActionResult::DevicesChanged(generation, changes, failed_changes)
                }
                made => ActionResult::VolumesChanged(attempt, made.map(|()| volumes)),
            }
        });
    }

    /// Removes a deleted volume from the status of its VM, if the VM is on this host.
    pub(super) fn forget_volume(&mut self, vm: VmId, volume: &Volume) {
        let host = self.deps.host;
        let known = self.deps.cache.read(|view| {
            let stored = view.vms.get(&vm).filter(|vm| vm.host() == Some(host))?;
            let status = &stored.current_status()?.value;
            Some((status.attempt, status.volumes.clone()))
        });
        let Some((attempt, stored)) = known else { return };
        // The status may not show the last change yet.
        let pending = self.entries.get(&vm).and_then(|entry| entry.volumes.clone());
        let pending = pending.filter(|(changed_in, _)| *changed_in == attempt);
        let mut volumes = pending.map_or(stored, |(_, volumes)| volumes);
        if volumes.remove(volume) {
            self.entries.entry(vm).or_default().volumes = Some((attempt, volumes));
            self.dirty.insert(vm);
        }
    }

    pub(super) fn remove_disks(&mut self, vm: VmId, attempt: AttemptId, snapshot: &HostSnapshot) {
        let status = snapshot.vms.get(&vm).and_then(|vm| vm.stored.status.as_ref());
        let volumes = status.map(|status| status.value.volumes.clone()).unwrap_or_default();
        let provisioner = Arc::clone(&self.deps.provisioner);
        self.spawn_activity(vm, MachineActivity::RemoveDisks, async move {
            let removed = provisioner.remove_disks(vm, volumes).await.map_err(|error| {
                let failure = LaunchFailure {
                    attempt,
                    kind: LaunchFailureKind::NoDisks,
                    text: error_chain(&error),
                };
                tracing::warn!(%vm, "failed to remove the disks of a deleted VM: {}", failure.text);
                FailedStart {
                    failure,
                    has_leftovers: false,
                }
            });
            ActionResult::VolumesChanged(attempt, removed.map(|()| BTreeSet::new()))
        });
    }
}

/// The parameters of a start, if the specification has not changed since the decision.
pub(super) fn start_params<'a>(
    action: &HostAction,
    snapshot: &'a HostSnapshot,
) -> Option<(StartAttempt, &'a VmStatus)> {
    let (HostAction::Launch {
        vm,
        incarnation,
        attempt,
        generation,
        leased,
    }
    | HostAction::CreateDisks {
        vm,
        incarnation,
        attempt,
        generation,
        leased,
    }
    | HostAction::ChangeDevice {
        vm,
        incarnation,
        attempt,
        generation,
        leased,
        ..
    }) = *action
    else {
        return None;
    };
    let stored = &snapshot.vms.get(&vm)?.stored;
    let record = stored
        .record
        .as_ref()
        .filter(|record| record.value.generation() == generation)?;
    let status = &stored.status.as_ref()?.value;
    let start = StartAttempt {
        id: vm,
        attempt,
        leased: leased.then_some(incarnation),
        generation,
        spec: record.value.spec().clone(),
        created_volumes: status.volumes.clone(),
    };
    Some((start, status))
}

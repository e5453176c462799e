//! Creates the volumes of a VM before its first start, and removes those of a deleted VM.

use std::collections::BTreeSet;
use std::sync::Arc;

use plasmavmc_core::reconcile::{Doing, Here, HostAction, LaunchFailure, LaunchFailureKind};
use plasmavmc_disks::pools::storage;
use plasmavmc_store::chain::chain;
use plasmavmc_types::{AttemptId, Disk, VmId, VmStatus, Volume};

use super::devices::without_volumes;
use super::work::{Failed, News};
use super::{Vms, work};
use crate::agent::prepare::Start;

impl Vms {
    pub(super) fn make_disks(&mut self, mut start: Start, status: &VmStatus) {
        let (vm, attempt, generation) = (start.id, start.attempt, start.generation);
        let runs = self.machine_of(vm, attempt).is_some();
        if runs {
            // The running QEMU already has the others.
            let is_new = |disk: &Disk| {
                disk.own_volume()
                    .is_some_and(|volume| !status.volumes.contains(&volume))
            };
            match start.with_disks(is_new) {
                Ok(only_new) => start = only_new,
                Err(error) => tracing::warn!(%vm, %error, "cannot determine which disks are new"),
            }
        }
        let number = self.begin(vm, Doing::MakeDisks);
        let places = storage::below(&start.spec, self.parts.provisioner.pools());
        let entry = self.entries.entry(vm).or_default();
        entry.launch_failed = None;
        entry.places = places;
        let volumes = status.volumes_with(start.spec.own_volumes());
        let (provisioner, room) = (Arc::clone(&self.parts.provisioner), Arc::clone(&self.launches));
        self.spawn(async move {
            let made = work::make_disks(provisioner, room, start.clone()).await;
            match made {
                Err(failed) if runs => {
                    let unchanged = without_volumes(&start, &failed);
                    News::Device {
                        vm,
                        number,
                        generation,
                        changes: unchanged.iter().map(|unchanged| unchanged.change.clone()).collect(),
                        unchanged,
                    }
                }
                made => News::Disks {
                    vm,
                    number,
                    outcome: (attempt, made.map(|()| volumes)),
                },
            }
        });
    }

    /// Handles the result of creating or removing volumes.
    pub(super) fn note_disks(&mut self, vm: VmId, (attempt, result): (AttemptId, Result<BTreeSet<Volume>, Failed>)) {
        match result {
            Ok(volumes) => self.entries.entry(vm).or_default().volumes = Some((attempt, volumes)),
            Err(failed) => {
                self.launch_failed(vm, failed);
                self.rest(vm);
            }
        }
    }

    /// Removes a deleted volume from the status of its VM, if the VM is on this host.
    pub(super) fn forget_volume(&mut self, vm: VmId, volume: &Volume) {
        let host = self.parts.host;
        let known = self.parts.cache.read(|view| {
            let stored = view.vms.get(&vm)?;
            stored.placement.as_ref().filter(|at| at.value.host == host)?;
            let status = &stored.current_status()?.value;
            Some((status.attempt, status.volumes.clone()))
        });
        let Some((attempt, mut volumes)) = known else { return };
        if volumes.remove(volume) {
            self.entries.entry(vm).or_default().volumes = Some((attempt, volumes));
            self.dirty.insert(vm);
        }
    }

    pub(super) fn remove_disks(&mut self, vm: VmId, attempt: AttemptId, here: &Here) {
        let status = here.vms.get(&vm).and_then(|vm| vm.stored.status.as_ref());
        let volumes = status.map(|status| status.value.volumes.clone()).unwrap_or_default();
        let number = self.begin(vm, Doing::RemoveDisks);
        let provisioner = Arc::clone(&self.parts.provisioner);
        self.spawn(async move {
            match provisioner.remove_disks(vm, volumes).await {
                Ok(()) => News::Disks {
                    vm,
                    number,
                    outcome: (attempt, Ok(BTreeSet::new())),
                },
                Err(error) => {
                    let failure = LaunchFailure {
                        attempt,
                        kind: LaunchFailureKind::NoDisks,
                        text: chain(&error),
                    };
                    tracing::warn!(%vm, "failed to remove the disks of a deleted VM: {}", failure.text);
                    let failed = Failed {
                        failure,
                        is_left: false,
                    };
                    let outcome = (attempt, Err(failed));
                    News::Disks { vm, number, outcome }
                }
            }
        });
    }
}

/// The parameters of a start, if the specification has not changed since the decision.
pub(super) fn start_of<'a>(action: &HostAction, here: &'a Here) -> Option<(Start, &'a VmStatus)> {
    let (HostAction::Launch {
        vm,
        incarnation,
        attempt,
        generation,
        leased,
    }
    | HostAction::MakeDisks {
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
    let stored = &here.vms.get(&vm)?.stored;
    let record = stored
        .record
        .as_ref()
        .filter(|record| record.value.generation() == generation)?;
    let status = &stored.status.as_ref()?.value;
    let start = Start {
        id: vm,
        attempt,
        leased: leased.then_some(incarnation),
        generation,
        spec: record.value.spec().clone(),
        made: status.volumes.clone(),
    };
    Some((start, status))
}

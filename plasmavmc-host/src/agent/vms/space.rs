//! VMs whose disks grow in a pool that is nearly full: reports the free space to the decisions, and pauses and resumes
//! the VMs.

use std::time::Duration;

use plasmavmc_core::disk_space;
use plasmavmc_core::disk_space::{PoolSpaceStatus, VmSpaceStatus};
use plasmavmc_core::reconcile::MachineActivity;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::conditions::DISK_FULL;
use plasmavmc_store::failpoint;
use plasmavmc_types::{AttemptId, VmId};
use tokio::time::Instant;

use super::VmManager;
use super::entry::VmEntry;

/// Minimum time between two resumes of a VM: its writes may fail although the pool reports free space, for example
/// under a quota.
const MIN_RESUME_INTERVAL: Duration = Duration::from_secs(30);

impl VmManager {
    /// The free space of pools has changed.
    pub(super) fn on_pool_space_changed(&mut self) {
        self.deps.keepers.on_pool_space_changed(&self.pool_space.borrow());
        self.mark_all_dirty();
        self.publish_usage();
    }

    pub(super) fn space_status(&self, view: &ClusterView, vm: VmId) -> VmSpaceStatus {
        let Some(record) = view.vm_record(vm) else {
            return VmSpaceStatus::Unknown;
        };
        let entry = self.entries.get(&vm);
        let pools = self.pool_space.borrow();
        let room = disk_space::vm_space_status(vm, record.spec(), &pools, entry.is_some_and(is_disk_full));
        let not_before = entry.and_then(|entry| entry.resume_not_before);
        match room {
            VmSpaceStatus::Enough if not_before.is_some_and(|until| until > Instant::now()) => VmSpaceStatus::Unknown,
            room => room,
        }
    }

    /// Warnings for people: the pools in which VMs wait for free space.
    pub(super) fn low_space_warnings(&self) -> Vec<String> {
        let pools = self.pool_space.borrow();
        let short = pools.iter().filter_map(|(pool, room)| match room {
            PoolSpaceStatus::Enough => None,
            PoolSpaceStatus::Low { space, .. } => Some(format!(
                "pool {pool} {space}: VMs with growing disks in this pool are paused until space is freed"
            )),
        });
        short.collect()
    }

    pub(super) fn pause_on_low_space(&mut self, vm: VmId, attempt: AttemptId) {
        self.spawn_action(vm, attempt, MachineActivity::DiskSpace, |machine| async move {
            tracing::warn!(%vm, "pool nearly full; pausing the VM");
            failpoint::PAUSE.wrap(machine.pause()).await
        });
    }

    pub(super) fn resume_after_low_space(&mut self, vm: VmId, attempt: AttemptId) {
        if self.find_machine(vm, attempt).is_none() {
            return;
        }
        tracing::info!(%vm, "pool has free space again; resuming the VM");
        self.entries.entry(vm).or_default().resume_not_before = Some(Instant::now() + MIN_RESUME_INTERVAL);
        self.spawn_action(vm, attempt, MachineActivity::DiskSpace, |machine| async move {
            failpoint::RESUME.wrap(machine.resume()).await
        });
    }
}

/// Whether QEMU has paused the VM because a write found no free space.
fn is_disk_full(entry: &VmEntry) -> bool {
    let conditions = entry.tracked.iter().flat_map(|holding| &holding.state.conditions);
    let mut names = conditions.map(|condition| condition.name.as_str());
    names.any(|name| name == DISK_FULL)
}

//! VMs whose disks grow in a pool that is nearly full: reports the free space to the decisions, and pauses and resumes
//! the VMs.

use std::time::Duration;

use plasmavmc_core::reconcile::Doing;
use plasmavmc_core::room;
use plasmavmc_core::room::{PoolRoom, Room};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::conditions::DISK_FULL;
use plasmavmc_store::chain::chain;
use plasmavmc_store::failpoint;
use plasmavmc_types::{AttemptId, VmId};
use tokio::time::Instant;

use super::Vms;
use super::entry::Entry;
use super::work::News;

/// Minimum time between two resumes of a VM: its writes may fail although the pool reports free space, for example
/// under a quota.
const GOES_ON_EVERY: Duration = Duration::from_secs(30);

impl Vms {
    /// The free space of pools has changed.
    pub(super) fn note_room(&mut self) {
        self.parts.keepers.note_room(&self.room.borrow());
        self.mark_all();
        self.publish_books();
    }

    pub(super) fn room_of(&self, view: &ClusterView, vm: VmId) -> Room {
        let Some(record) = view.vms.get(&vm).and_then(|vm| vm.record.as_ref()) else {
            return Room::Unknown;
        };
        let entry = self.entries.get(&vm);
        let pools = self.room.borrow();
        let room = room::of_vm(vm, record.value.spec(), &pools, entry.is_some_and(was_refused));
        let rests_until = entry.and_then(|entry| entry.goes_on_after);
        match room {
            Room::Enough if rests_until.is_some_and(|until| until > Instant::now()) => Room::Unknown,
            room => room,
        }
    }

    /// Warnings for people: the pools in which VMs wait for free space.
    pub(super) fn short_pools(&self) -> Vec<String> {
        let pools = self.room.borrow();
        let short = pools.iter().filter_map(|(pool, room)| match room {
            PoolRoom::Enough => None,
            PoolRoom::Short { space, .. } => Some(format!(
                "pool {pool} {space}: VMs with growing disks in this pool are paused until space \
                 is freed"
            )),
        });
        short.collect()
    }

    pub(super) fn pause_for_room(&mut self, vm: VmId, attempt: AttemptId) {
        let Some(machine) = self.machine_of(vm, attempt) else {
            return;
        };
        tracing::warn!(%vm, "pool nearly full; pausing the VM");
        let number = self.begin(vm, Doing::Room);
        self.spawn(async move {
            let paused = failpoint::PAUSE.around(machine.pause()).await;
            let result = paused.map_err(|error| chain(&error));
            News::Acted { vm, number, result }
        });
    }

    pub(super) fn resume_with_room(&mut self, vm: VmId, attempt: AttemptId) {
        let Some(machine) = self.machine_of(vm, attempt) else {
            return;
        };
        tracing::info!(%vm, "pool has free space again; resuming the VM");
        let number = self.begin(vm, Doing::Room);
        self.entries.entry(vm).or_default().goes_on_after = Some(Instant::now() + GOES_ON_EVERY);
        self.spawn(async move {
            let resumed = failpoint::RESUME.around(machine.resume()).await;
            let result = resumed.map_err(|error| chain(&error));
            News::Acted { vm, number, result }
        });
    }
}

/// Whether QEMU has paused the VM because a write found no free space.
fn was_refused(entry: &Entry) -> bool {
    let conditions = entry.holding.iter().flat_map(|holding| &holding.seen.conditions);
    let mut names = conditions.map(|condition| condition.name.as_str());
    names.any(|name| name == DISK_FULL)
}

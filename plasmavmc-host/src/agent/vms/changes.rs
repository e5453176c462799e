//! Finds the VMs that a change of the store concerns.

use std::sync::Arc;

use plasmavmc_core::reconcile::Observed;
use plasmavmc_core::session::Rights;
use plasmavmc_core::stored::Changed;
use plasmavmc_store::{Change, Key, task};
use plasmavmc_types::{VmId, VmRecord};

use super::Vms;
use super::entry::Entry;

impl Vms {
    pub(super) fn note_changes(&mut self, batch: &[Change]) {
        let mut is_about_vms = false;
        for change in batch {
            match &change.key {
                Key::VmRecord(vm) | Key::Placement(vm) | Key::Status(vm) | Key::Copies(vm) | Key::Migration(vm) => {
                    self.dirty.insert(*vm);
                    is_about_vms = true;
                    if let Some(record) = last_of(change) {
                        let (provisioner, vm) = (Arc::clone(&self.parts.provisioner), *vm);
                        let gives_up_disks = record.gives_up_disks();
                        self.tasks
                            .spawn(task::boxed(async move { provisioner.forget(vm, gives_up_disks).await }));
                    }
                }
                Key::Operation(_) => {
                    if let Some(Changed::Operation(_, before, after)) = change.told() {
                        let operations = before.into_iter().chain(after);
                        self.dirty.extend(operations.filter_map(|operation| operation.vm()));
                    }
                }
                Key::Session(host) if *host == self.parts.host => self.mark_all(),
                // The copies on that host may have been lost, or can be brought back.
                Key::Session(_) => self.dirty.extend(self.parts.keepers.vms()),
                // The records of other hosts matter too: whether VMs are leased depends on which hosts could run them.
                Key::HostRecord(_) => self.mark_all(),
                Key::Heartbeat(_) if opens_other_things(change) => self.mark_all(),
                _ => {}
            }
        }
        if is_about_vms {
            self.dirty.extend(&self.waiting);
        }
    }

    pub(super) fn note_rights(&mut self, rights: Rights) {
        let before = std::mem::replace(&mut self.rights, rights);
        if rights.lease != before.lease {
            self.mark_frozen();
        }
        if rights.session != before.session {
            self.mark_all();
        }
    }

    /// Marks frozen VMs, which wait for a lease.
    fn mark_frozen(&mut self) {
        let is_frozen = |entry: &Entry| {
            let seen = entry.holding.as_ref().map(|holding| holding.seen.observed);
            seen == Some(Observed::Frozen)
        };
        let frozen = self.entries.iter().filter(|(_, entry)| is_frozen(entry));
        let frozen: Vec<VmId> = frozen.map(|(vm, _)| *vm).collect();
        self.dirty.extend(frozen);
    }

    /// Marks all VMs that are on this host, or should be.
    pub(super) fn mark_all(&mut self) {
        let host = self.parts.host;
        let placed: Vec<VmId> = self.parts.cache.read(|view| {
            let vms = view.vms.iter();
            let here = vms.filter(|(_, vm)| vm.concerns(host));
            here.map(|(vm, _)| *vm).collect()
        });
        self.dirty.extend(placed);
        self.dirty.extend(self.entries.keys());
        self.dirty.extend(self.parts.keepers.vms());
    }
}

/// Whether a host reports other shared pools or other files than before.
fn opens_other_things(change: &Change) -> bool {
    match change.told() {
        Some(Changed::Heartbeat(_, Some(before), Some(after))) => {
            let (before, after) = (&before.facts, &after.facts);
            before.shared_pools != after.shared_pools || before.files != after.files
        }
        _ => true,
    }
}

/// Returns the tombstone that this change removed. It is removed only when nothing of its VM can run any more. A record
/// that is merely missing proves nothing.
fn last_of(change: &Change) -> Option<&VmRecord> {
    match change.told() {
        Some(Changed::VmRecord(_, Some(record), None)) if record.is_deleted() => Some(record),
        _ => None,
    }
}

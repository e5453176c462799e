//! VMs that are neither moved nor started after the cluster was recovered from the loss of its majority.
//!
//! The store then contains only what one member knew. The lost hosts may still run VMs, including VMs that this store
//! has never known, until an operator confirms that these hosts are off by removing them from the cluster.
//!
//! Must never: conclude from the silence of a lost host, or from its last report, that its VMs have ended.

use plasmavmc_types::{VmId, VmRecord};

use super::Planning;
use crate::view::{ClusterView, VmView};
use crate::vms::visible::is_unconfirmed;

impl Planning<'_> {
    /// Why a VM must not be moved or started, if that is so.
    pub(super) fn held_back(&self, vm: &VmView, record: &VmRecord) -> Option<String> {
        held_back(self.view, vm, record)
    }

    /// Whether a VM is held back. If so, the reason is noted.
    pub(super) fn is_held_back(&mut self, id: VmId, vm: &VmView, record: &VmRecord) -> bool {
        let Some(text) = self.held_back(vm, record) else {
            return false;
        };
        if super::is_wanted_on(record) {
            self.note_waiting(id, vm, text, Vec::new());
        }
        true
    }
}

fn held_back(view: &ClusterView, vm: &VmView, record: &VmRecord) -> Option<String> {
    let host = match &vm.placement {
        Some(placement) => Some(placement.value.host).filter(|host| is_unconfirmed(view, *host)),
        // The lost members may have decided already where it runs.
        None if record.created_at_ms() < view.settings().recovery.at_ms => {
            view.hosts.keys().copied().find(|host| is_unconfirmed(view, *host))
        }
        None => None,
    }?;
    let name = view.host_name(host);
    Some(format!(
        "host {name} was missing during cluster recovery and might still be running the VM: power \
         the host off, then remove it from the cluster as dead"
    ))
}

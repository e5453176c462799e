//! VMs that are neither moved nor started after the cluster was recovered from the loss of its majority.
//!
//! The store then contains only what one member knew. The lost hosts may still run VMs, including VMs that this store
//! has never known, until an operator confirms that these hosts are off by removing them from the cluster.
//!
//! Must never: conclude from the silence of a lost host, or from its last report, that its VMs have ended.

use plasmavmc_types::{VmId, VmRecord};

use super::ControlPlanner;
use crate::view::VmView;
use crate::vms::visible::is_host_loss_unconfirmed;

impl ControlPlanner<'_> {
    /// Why a VM must not be moved or started, if that is so.
    pub(super) fn recovery_hold_reason(&self, vm: &VmView, record: &VmRecord) -> Option<String> {
        let view = self.view;
        let host = match &vm.placement {
            Some(placement) => Some(placement.value.host).filter(|host| is_host_loss_unconfirmed(view, *host)),
            // The lost members may have decided already where it runs.
            None if record.created_at_ms() < view.settings().recovery.at_ms => view
                .hosts
                .keys()
                .copied()
                .find(|host| is_host_loss_unconfirmed(view, *host)),
            None => None,
        }?;
        let name = view.host_name(host);
        Some(format!(
            "host {name} was missing during cluster recovery and might still be running the VM: power \
             the host off, then remove it from the cluster as dead"
        ))
    }

    /// Whether a VM is on hold after a cluster recovery. If so, records the reason.
    pub(super) fn check_recovery_hold(&mut self, id: VmId, vm: &VmView, record: &VmRecord) -> bool {
        let Some(text) = self.recovery_hold_reason(vm, record) else {
            return false;
        };
        if super::should_run(record) {
            self.record_waiting(id, vm, text, Vec::new());
        }
        true
    }
}

//! Installs this host's plasmavmc-agent in guests: automatically in those that use cloud-init, and in any guest on
//! request.
//!
//! Must never: run two installations in one guest at the same time, or keep the host busy with hundreds of them after
//! an upgrade.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use plasmavmc_kvm::guests::{InstallError, InstallOutcome, install_agent};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::VmId;
use tokio::sync::watch;

/// How many guests are served at the same time.
const MAX_CONCURRENT_INSTALLS: usize = 4;

/// Clones share the installations that are in progress.
#[derive(Debug, Clone, Default)]
pub struct GuestAgentInstaller {
    /// `None`: this host installs nothing.
    program: Option<PathBuf>,
    busy: Arc<watch::Sender<BTreeSet<VmId>>>,
}

/// The right to install in one guest, until it is dropped.
struct InstallPermit<'a> {
    busy: &'a watch::Sender<BTreeSet<VmId>>,
    vm: VmId,
}

impl Drop for InstallPermit<'_> {
    fn drop(&mut self) {
        self.busy.send_if_modified(|busy| busy.remove(&self.vm));
    }
}

impl GuestAgentInstaller {
    pub fn new(program: Option<PathBuf>) -> Self {
        let busy = Arc::default();
        Self { program, busy }
    }

    /// Makes sure that a guest runs the program of this host.
    pub async fn ensure_installed(&self, vm: VmId, machine: &Machine) -> Result<InstallOutcome, InstallError> {
        let Some(program) = &self.program else {
            return Ok(InstallOutcome::Skipped(
                "the program specified by the guest_agent setting was not found on the host",
            ));
        };
        let _permit = self.acquire_permit(vm).await;
        let outcome = install_agent(machine, program).await;
        match &outcome {
            Ok(installed) => tracing::info!(%vm, ?installed, "plasmavmc-agent installation finished"),
            Err(error) => {
                tracing::warn!(%vm, error = error_chain(error), "failed to install plasmavmc-agent in the guest")
            }
        }
        outcome
    }

    /// Calls [`Self::ensure_installed`] once in each boot of a guest, when `is_set_up` says that cloud-init has ended. Before
    /// that, the user data of the VM may still mask the service.
    pub async fn install_on_each_boot(&self, vm: VmId, machine: &Machine, mut is_set_up: watch::Receiver<bool>) {
        while is_set_up.wait_for(|is_set_up| *is_set_up).await.is_ok() {
            // A failure is logged, and 'guest ensure' shows it. The next boot tries again.
            let _ = self.ensure_installed(vm, machine).await;
            if is_set_up.wait_for(|is_set_up| !*is_set_up).await.is_err() {
                return;
            }
        }
    }

    async fn acquire_permit(&self, vm: VmId) -> InstallPermit<'_> {
        let mut changes = self.busy.subscribe();
        while !self
            .busy
            .send_if_modified(|busy| busy.len() < MAX_CONCURRENT_INSTALLS && busy.insert(vm))
        {
            // The sender lives as long as this value.
            let _ = changes.changed().await;
        }
        InstallPermit { busy: &self.busy, vm }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use plasmavmc_store::samples::vm_id as vm;

    use super::*;

    #[tokio::test]
    async fn a_guest_waits_for_its_own_installation_and_for_a_free_place() {
        let installer = GuestAgentInstaller::default();
        let mut turns = vec![installer.acquire_permit(vm(1)).await];
        assert!(installer.acquire_permit(vm(1)).now_or_never().is_none());
        for number in 2..=4 {
            turns.push(installer.acquire_permit(vm(number)).await);
        }
        let mut fifth = Box::pin(installer.acquire_permit(vm(5)));
        assert!((&mut fifth).now_or_never().is_none());
        turns.pop();
        assert!(fifth.now_or_never().is_some());
    }
}

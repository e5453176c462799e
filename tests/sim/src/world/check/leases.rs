//! No lease outlives its session, whether a VM is there to show it or not.

use plasmavmc_core::leases::Lease;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::HostId;

use crate::world::World;

const RULE: &str = "no lease outlives its session";

impl World {
    /// A commit has written the session of this host.
    pub(super) fn check_session_end(&mut self, before: &ClusterView, host: HostId) {
        let Some(ended) = before.open_session_epoch(host) else {
            return;
        };
        for site in 0..self.sites.len() {
            let here = &self.sites[site];
            let Some(guard) = here.guard.as_ref().filter(|_| here.host == host) else {
                continue;
            };
            if guard.deadman.epoch() == Some(ended) && !guard.deadman.is_expired(self.local_ms(site)) {
                let text = format!("{} has a lease at the end of its session {ended}", here.name);
                self.report_violation(RULE, text);
            }
        }
    }

    /// A host has counted a lease.
    pub fn check_lease(&mut self, site: usize, lease: Lease) {
        let here = &self.sites[site];
        if self.store.latest_view().open_session_epoch(here.host) != Some(lease.epoch) {
            let text = format!(
                "{} gets a lease after the end of its session {}",
                here.name, lease.epoch
            );
            self.report_violation(RULE, text);
        }
    }
}

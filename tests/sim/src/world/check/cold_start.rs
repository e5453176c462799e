//! After a cold start of the cluster, hosts get time to return.

use plasmavmc_core::failover::liveness::BOOT_GRACE_MS;
use plasmavmc_types::HostId;

use super::InvariantChecker;
use crate::store::TxnAuthor;
use crate::world::World;

/// A dead server's observations stay valid for two heartbeats; after that, a controller round and a commit may take
/// long.
const OBSERVATION_TTL_MS: u64 = 10_000;

impl InvariantChecker {
    /// Records the end of a server.
    pub fn record_server_exit(&mut self, began_ms: u64, ended_ms: u64) {
        self.server_lifetimes.push((began_ms, ended_ms));
    }
}

impl World {
    /// Checks a fence: a live process must have been running when the host was last heard, or the host got time to
    /// return.
    pub(super) fn check_boot_grace(&mut self, by: TxnAuthor, host: HostId) {
        let TxnAuthor::Controller(site) = by else { return };
        let (Some(server), Some(last)) = (&self.sites[site].server, self.checker.heard_ms.get(&host).copied()) else {
            return;
        };
        if self.checker.is_old_proposal || self.checker.suspected.contains(&host) {
            return;
        }
        let waited_ms = self.now_ms - server.began_ms;
        if self.store.leader != Some(site) || waited_ms >= self.sites[site].clock.to_real_ms(BOOT_GRACE_MS) {
            return;
        }
        let mut living = self.sites.iter().filter_map(|site| site.server.as_ref());
        let mut ended = self.checker.server_lifetimes.iter();
        let is_recent = |ended_ms: u64| ended_ms + OBSERVATION_TTL_MS >= self.now_ms;
        let was_outlived = living.any(|server| server.began_ms <= last)
            || ended.any(|(began_ms, ended_ms)| *began_ms <= last && is_recent(*ended_ms));
        if !was_outlived {
            let name = self.host_name(host);
            self.report_violation(
                "time to come",
                format!("{name} was given up {waited_ms} ms after a cold start"),
            );
        }
    }
}

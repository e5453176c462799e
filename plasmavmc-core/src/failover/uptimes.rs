//! Since when other member processes have received commits, as they report to the leader. This distinguishes a cold
//! start from a loss of hosts.
//!
//! A leader whose own server has just started has received no heartbeats of hosts that were lost a moment before. If
//! another member ran all the time, this proves that the hosts were not lost together with the whole cluster.
//!
//! Must never: count a member that no longer responds, or one that has not reported.

use std::collections::BTreeMap;

use plasmavmc_types::{HostId, Timings};

use crate::failover::liveness::max_commit_gap_ms;
use crate::view::ClusterView;

#[derive(Debug, Clone, Copy)]
struct UptimeReport {
    since_revision: u64,
    requested_at_ms: u64,
}

/// The last reports of other members. All times are from one clock of the reader.
#[derive(Debug, Clone, Default)]
pub struct Uptimes {
    reports: BTreeMap<HostId, UptimeReport>,
}

impl Uptimes {
    /// Records the response of a member to a request that was sent at `requested_at_ms`.
    pub fn record_report(&mut self, member: HostId, since_revision: u64, requested_at_ms: u64) {
        let report = UptimeReport {
            since_revision,
            requested_at_ms,
        };
        let latest = self.reports.entry(member).or_insert(report);
        // Responses may arrive out of order.
        if latest.requested_at_ms <= requested_at_ms {
            *latest = report;
        }
    }

    /// The lowest revision since which a running member has received commits: the reader with `own`, or one that has
    /// responded within two heartbeats.
    pub fn min_revision(&self, own: Option<u64>, timings: &Timings, now_ms: u64) -> Option<u64> {
        let is_fresh =
            |report: &&UptimeReport| now_ms.saturating_sub(report.requested_at_ms) <= max_commit_gap_ms(timings);
        let fresh = self
            .reports
            .values()
            .filter(is_fresh)
            .map(|report| report.since_revision);
        fresh.chain(own).min()
    }

    pub fn clear(&mut self) {
        self.reports.clear();
    }
}

/// Whether the reports could change anything: a host with an open session has sent no heartbeat since the reader itself
/// began to receive commits.
pub fn needs_reports(view: &ClusterView, own: Option<u64>) -> bool {
    view.hosts.values().any(|host| {
        let is_open = host.session.as_ref().is_some_and(|session| session.value.is_open());
        let heartbeat = host.heartbeat.as_ref().filter(|_| is_open);
        heartbeat.is_some_and(|heartbeat| own.is_none_or(|own| heartbeat.revision <= own))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{Cluster, host_id};

    #[test]
    fn the_oldest_that_lives_counts() {
        let check = |words: &[(u32, u64, u64)], own, now_ms, expected| {
            let mut uptimes = Uptimes::default();
            for (member, since, requested_at_ms) in words {
                uptimes.record_report(host_id(*member), *since, *requested_at_ms);
            }
            let lowest = uptimes.min_revision(own, &Timings::default(), now_ms);
            assert_eq!(lowest, expected, "{words:?} {own:?} {now_ms}");
        };
        check(&[], None, 0, None);
        check(&[], Some(7), 0, Some(7));
        check(&[(1, 5, 0)], None, 0, Some(5));
        check(&[(1, 5, 0)], Some(7), 2000, Some(5));
        check(&[(1, 5, 0)], Some(3), 2000, Some(3));
        // It has not responded for more than two heartbeats.
        check(&[(1, 5, 0)], Some(7), 2001, Some(7));
        check(&[(1, 5, 0)], None, 2001, None);
        check(&[(1, 5, 0), (2, 6, 1000)], Some(7), 3000, Some(6));
        // It was restarted: its earlier report is obsolete, even if that arrives later.
        check(&[(1, 5, 0), (1, 9, 1000)], None, 1000, Some(9));
        check(&[(1, 9, 1000), (1, 5, 0)], None, 1000, Some(9));
    }

    #[test]
    fn who_has_left_is_forgotten() {
        let mut uptimes = Uptimes::default();
        uptimes.record_report(host_id(1), 5, 0);
        uptimes.clear();
        assert_eq!(uptimes.min_revision(None, &Timings::default(), 0), None);
    }

    #[test]
    fn nobody_is_asked_once_all_were_heard() {
        let mut cluster = Cluster::with_hosts(3);
        let heartbeats = |cluster: &Cluster| {
            let hosts = cluster.view.hosts.values();
            let heartbeats: Vec<u64> = hosts
                .filter_map(|host| Some(host.heartbeat.as_ref()?.revision))
                .collect();
            (heartbeats.iter().copied().min(), heartbeats.iter().copied().max())
        };
        let (Some(oldest), Some(newest)) = heartbeats(&cluster) else {
            panic!("no heartbeats");
        };
        assert!(oldest < newest);
        assert!(needs_reports(&cluster.view, None));
        assert!(needs_reports(&cluster.view, Some(newest)));
        assert!(needs_reports(&cluster.view, Some(oldest)));
        assert!(!needs_reports(&cluster.view, Some(oldest - 1)));
        // No one waits for a host that was fenced.
        for host in cluster.view.hosts.values_mut() {
            host.session = None;
        }
        assert!(!needs_reports(&cluster.view, Some(newest)));
    }
}

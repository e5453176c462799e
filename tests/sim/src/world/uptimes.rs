//! Since when each member has received every commit: a member asks for this at its start, and the leader asks the
//! others.
//!
//! The messages have their own random delays, so that the rest of a simulation is the same with and without them.

use plasmavmc_core::failover::uptimes::{Uptimes, needs_reports};

use super::{SimEvent, World};
use crate::breaks::Break;

const RETRY_INTERVAL_MS: u64 = 250;
const APPLIED_POLL_INTERVAL_MS: u64 = 10;
const RESPONSE_TIMEOUT_MS: u64 = 700;

/// A request on its way, and its response.
#[derive(Debug, Clone, Copy)]
pub struct UptimeQuery {
    pub from: usize,
    pub run: u64,
    pub to: usize,
    /// By the clock of the sender.
    pub sent_ms: u64,
}

impl World {
    /// The delay of such a message; `None` if it is lost.
    fn uptime_message_delay(&mut self, from: usize, to: usize) -> Option<u64> {
        let delays = self.setup.delays;
        let is_lost = !self.healed && self.side_rng.percent_chance(delays.loss_percent);
        if is_lost || !self.is_link_up(from, to) {
            return None;
        }
        Some(self.side_rng.in_range(delays.net))
    }

    /// Sends linearizable reads until one is answered.
    pub(super) fn send_startup_read(&mut self, site: usize, run: u64) {
        if self.sites[site]
            .server_for_run(run)
            .is_none_or(|server| server.listening_since.is_some())
        {
            return;
        }
        self.schedule_in(RETRY_INTERVAL_MS, SimEvent::StartupRead { site, run });
        let mut index = self.store.last_index();
        if self.has_break(Break::ReplayCounts) {
            index = self.sites[site].applied;
        } else {
            let leader = self.store.leader.filter(|leader| self.has_quorum(*leader));
            let Some(leader) = leader.filter(|leader| self.are_connected(site, *leader)) else {
                return;
            };
            if self.uptime_message_delay(site, leader).is_none() {
                return;
            }
        }
        let revision = self.store.commit_at(index).view.revision;
        let duration_ms = self.side_rng.in_range(self.setup.delays.net);
        self.schedule_in(
            duration_ms,
            SimEvent::StartupReadResult {
                site,
                run,
                index,
                revision,
            },
        );
    }

    pub(super) fn on_startup_read(&mut self, site: usize, run: u64, index: usize, revision: u64) {
        let local = self.local_ms(site);
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        if server.applied >= index {
            server.listening_since.get_or_insert((revision, local));
            return;
        }
        self.schedule_in(
            APPLIED_POLL_INTERVAL_MS,
            SimEvent::StartupReadResult {
                site,
                run,
                index,
                revision,
            },
        );
    }

    /// The leader asks all others, once per heartbeat, as long as the answers could change a decision.
    pub(super) fn poll_uptimes(&mut self, site: usize, run: u64, term: u64) {
        let sent_ms = self.local_ms(site);
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        if server.leadership.is_none_or(|(leads, _)| leads != term) {
            server.uptimes = Uptimes::default();
            return;
        }
        let (own, applied) = (server.listening_since.map(|(revision, _)| revision), server.applied);
        let heartbeat_ms = self.sites[site].clock.to_real_ms(self.setup.timings.heartbeat_ms);
        self.schedule_in(heartbeat_ms, SimEvent::PollUptimes { site, run, term });
        if !needs_reports(&self.store.commit_at(applied).view, own) {
            return;
        }
        for to in 0..self.sites.len() {
            if to == site || self.sites[to].is_clone {
                continue;
            }
            let query = UptimeQuery {
                from: site,
                run,
                to,
                sent_ms,
            };
            if let Some(duration_ms) = self.uptime_message_delay(site, to) {
                self.schedule_in(duration_ms, SimEvent::UptimeRequest(query));
            }
        }
    }

    pub(super) fn on_uptime_request(&mut self, query: UptimeQuery) {
        let Some(server) = self.sites[query.to].server.as_ref() else {
            return;
        };
        let Some((revision, _)) = server.listening_since else {
            return;
        };
        if let Some(duration_ms) = self.uptime_message_delay(query.to, query.from) {
            self.schedule_in(duration_ms, SimEvent::UptimeResponse { query, revision });
        }
    }

    pub(super) fn on_uptime_response(&mut self, query: UptimeQuery, revision: u64) {
        let UptimeQuery { from, run, to, sent_ms } = query;
        let (local, host) = (self.local_ms(from), self.sites[to].host);
        let timeout_ms = RESPONSE_TIMEOUT_MS.min(self.setup.timings.heartbeat_ms);
        if let Some(server) = self.sites[from].server_for_run(run)
            && server.leadership.is_some()
            && local.saturating_sub(sent_ms) <= timeout_ms
        {
            server.uptimes.record_report(host, revision, sent_ms);
        }
    }
}

//! The controller: runs on every member that believes to lead, after a read that a majority confirmed.

use plasmavmc_core::plan::{ControlAction, ControlActionKind, plan};
use plasmavmc_core::quorum::RunOut;
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::view::HeartbeatAges;

use super::{SimEvent, World};
use crate::breaks::Break;
use crate::store::{ReadPurpose, ReplyTo, SimTxn, TxnAuthor};

const CONTROL_INTERVAL_MS: u64 = 500;
const ROUND_TIMEOUT_MS: u64 = 3000;
const APPLIED_POLL_INTERVAL_MS: u64 = 5;

impl World {
    /// Schedules the controller's next pass, unless an earlier one is scheduled.
    pub(super) fn schedule_controller(&mut self, site: usize) {
        let duration_ms = self.rng.in_range(self.setup.delays.control);
        self.schedule_controller_in(site, duration_ms);
    }

    fn schedule_controller_in(&mut self, site: usize, in_ms: u64) {
        let at_ms = self.now_ms + in_ms;
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        let Some((term, _)) = server.leadership else { return };
        if server.in_round {
            server.control_due = true;
            return;
        }
        if server
            .next_control_ms
            .is_some_and(|at| at <= at_ms && at >= self.now_ms)
        {
            return;
        }
        server.next_control_ms = Some(at_ms);
        let run = server.run;
        self.schedule_at(at_ms, SimEvent::Control { site, run, term });
    }

    pub(super) fn begin_control_round(&mut self, site: usize, run: u64, term: u64) {
        let now_ms = self.now_ms;
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        let leads = server.leadership.is_some_and(|(leads, _)| leads == term);
        if server.next_control_ms != Some(now_ms) || !leads || server.in_round {
            return;
        }
        server.round += 1;
        server.in_round = true;
        server.control_due = false;
        server.pending_replies = usize::MAX;
        let round = server.round;
        self.schedule_in(ROUND_TIMEOUT_MS, SimEvent::EndRound { site, run, round });
        self.send_linearizable_read(site, run, ReadPurpose::Control { round });
    }

    pub(super) fn plan_when_applied(&mut self, site: usize, run: u64, round: u64, index: usize) {
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        if server.round != round || !server.in_round || server.leadership.is_none() {
            return;
        }
        if server.applied < index {
            return self.schedule_in(
                APPLIED_POLL_INTERVAL_MS,
                SimEvent::Plan {
                    site,
                    run,
                    round,
                    index,
                },
            );
        }
        let applied = server.applied;
        let (mut view, heartbeat_ages) = (self.store.commit_at(applied).view.clone(), self.controller_ages(site));
        self.falsify_controller_view(&mut view);
        let mut actions = plan(&view, &heartbeat_ages, self.wall_ms(site));
        actions.retain(|action| !self.is_plan_suppressed(&view, action));
        let count = actions.len();
        if let Some(server) = self.sites[site].server_for_run(run) {
            server.pending_replies = count;
        }
        for action in actions {
            self.propose_control_action(site, run, round, action);
        }
        if count == 0 {
            self.finish_control_round(site, run, round);
        }
    }

    /// What a server knows about the contact of the hosts, by its own clock.
    pub fn heartbeat_ages(&self, site: usize) -> HeartbeatAges {
        let local = self.local_ms(site);
        let here = &self.sites[site];
        let Some(server) = &here.server else {
            return HeartbeatAges::default();
        };
        let ago = |since: u64| local.saturating_sub(since);
        let written = server.last_heartbeat_ms.iter().map(|(host, at)| (*host, ago(*at)));
        let listening_ms = ago(here.clock.local_ms_at(server.began_ms));
        HeartbeatAges {
            leading_for_ms: server.leadership.map(|(_, since)| ago(since)),
            ..HeartbeatAges::new(written.collect(), server.leases.reports(local), listening_ms)
        }
    }

    /// The same as a controller gets it: with suspicions, and with what breaks make of it.
    pub(super) fn controller_ages(&self, site: usize) -> HeartbeatAges {
        const FOR_EVER_MS: u64 = u64::MAX / 2;
        let mut ages = self.heartbeat_ages(site);
        let view = &self.store.commit_at(self.sites[site].applied).view;
        if self.has_break(Break::FenceAfterGap) {
            ages.voters.gapless_for_ms = Some(FOR_EVER_MS);
        }
        for (host, report) in &mut ages.voters.sessions {
            if self.sites[self.site_index(*host)].is_suspected {
                report.silent_ms = Some(FOR_EVER_MS);
                ages.voters.last_gap_ms = 0;
            }
            let known = view.hosts.get(host);
            let (Some(closing), Some(terms)) = (
                known.and_then(|it| it.closing.as_ref()),
                known.and_then(|it| it.stored_terms()),
            ) else {
                continue;
            };
            if self.has_break(Break::FenceWithoutAnswers) {
                let run_out = RunOut {
                    closing: closing.revision,
                    failover_ms: terms.failover_ms,
                };
                report.run_out = Some((self.sites[site].logged_voters.id, run_out));
            }
        }
        ages
    }

    fn propose_control_action(&mut self, site: usize, run: u64, round: u64, action: ControlAction) {
        let mut change = action.change;
        self.check_transaction(&change);
        match action.kind {
            ControlActionKind::Fence if self.has_break(Break::FenceWithoutClosing) => {
                change.expects.retain(|key, _| !matches!(key, Key::Closing(_)));
            }
            ControlActionKind::Failover if self.has_break(Break::IncarnationNotRaised) => {
                for put in &mut change.puts {
                    if let Entry::Placement(_, placement) = put {
                        let lower = placement.incarnation.get().saturating_sub(1);
                        placement.incarnation = plasmavmc_types::Incarnation::from_raw(lower);
                    }
                }
            }
            _ => {}
        }
        if let Some(decision) = &change.decision {
            let (name, kind, text) = (
                self.sites[site].name.clone(),
                decision.kind.clone(),
                decision.text.clone(),
            );
            self.log_detail(|| format!("{name} decides: {kind}: {text}"));
        }
        let txn = SimTxn::new(change, TxnAuthor::Controller(site), action.kind.as_str());
        self.propose_txn(site, txn, ReplyTo::Control { run, round });
    }

    pub(super) fn on_control_result(&mut self, site: usize, run: u64, round: u64) {
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        if server.round != round || !server.in_round {
            return;
        }
        server.pending_replies = server.pending_replies.saturating_sub(1);
        if server.pending_replies == 0 {
            self.finish_control_round(site, run, round);
        }
    }

    pub(super) fn finish_control_round(&mut self, site: usize, run: u64, round: u64) {
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        if server.round != round || !server.in_round {
            return;
        }
        server.in_round = false;
        server.next_control_ms = None;
        let due = std::mem::take(&mut server.control_due);
        if due {
            self.schedule_controller(site);
        } else {
            self.schedule_controller_in(site, CONTROL_INTERVAL_MS);
        }
    }
}

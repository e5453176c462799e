//! The session and the heartbeats of a host. The real code decides what to do; this module executes it, as late and as
//! badly as possible.

use plasmavmc_core::session::{
    HostSession, NextHeartbeat, SessionInput, SessionStep, StoredSessionState, ViewedSession,
};
use plasmavmc_core::stored::Key;
use plasmavmc_core::terms::LeaseTerms;
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{HostCapacity, HostInfo, PoolName, Session, Usage};

use crate::breaks::Break;
use crate::store::{ReadPurpose, ReplyTo, SimTxn, TxnAuthor, TxnOutcome};
use crate::world::{SimEvent, World};

/// The store ends its calls after this time.
const CALL_TIMEOUT_MS: u64 = 4000;
const APPLIED_POLL_INTERVAL_MS: u64 = 10;

impl World {
    /// The view of the session and its lease. It is that of the VMs, so a host with a lease knows what it has lost.
    pub fn view_of_session(&self, site: usize) -> &ClusterView {
        if self.has_break(Break::SessionNotMatched) {
            return self.store.latest_view();
        }
        &self.store.commit_at(self.sites[site].applied).view
    }

    fn session_inputs(&self, site: usize) -> Option<SessionInput> {
        let here = &self.sites[site];
        let contact = &here.server.as_ref()?.contact;
        Some(SessionInput {
            now_ms: self.local_ms(site),
            timings: self.timings(site),
            has_guard: here.guard_gone_ms.is_none(),
            has_news: contact.sent_usage != Some(self.usage(site)) || self.is_eager_to_shorten(site),
            leases: contact.lease_status,
            view: ViewedSession::of(self.view_of_session(site), here.host),
        })
    }

    fn is_eager_to_shorten(&self, site: usize) -> bool {
        let view = &self.store.commit_at(self.sites[site].applied).view;
        let stored = view.hosts.get(&self.sites[site].host).and_then(|it| it.stored_terms());
        self.has_break(Break::ShorterAtOnce) && stored != Some(LeaseTerms::from_timings(&view.timings()))
    }

    /// The wait has ended, with a result or by a timeout.
    pub fn on_session_timer(&mut self, site: usize, run: u64, number: u64) {
        if self.is_awaited(site, run, number) {
            self.step_session(site, run, HostSession::next_step);
        }
    }

    fn is_awaited(&mut self, site: usize, run: u64, number: u64) -> bool {
        let server = self.sites[site].server_for_run(run);
        server.is_some_and(|server| server.contact.awaited_event == number)
    }

    /// A guard has started, or the status of the leases has changed: a session that waits continues.
    pub fn wake_session(&mut self, site: usize) {
        if let Some(server) = &self.sites[site].server
            && server.contact.is_waiting
            && !self.sites[site].witness
        {
            let (run, number) = (server.run, server.contact.awaited_event);
            self.schedule_in(1, SimEvent::SessionTimer { site, run, number });
        }
    }

    fn step_session(
        &mut self,
        site: usize,
        run: u64,
        take: impl FnOnce(&mut HostSession, &SessionInput) -> SessionStep,
    ) {
        let Some(now) = self.session_inputs(site) else { return };
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        let contact = &mut server.contact;
        let step = take(&mut contact.session, &now);
        contact.is_waiting = matches!(step, SessionStep::Wait { .. });
        let session = contact.session.own_session();
        let before = std::mem::replace(&mut contact.rights.session, session);
        if session != before {
            if let Some(lost) = before {
                contact.previous_session_index = contact.renewal_index;
                let name = self.sites[site].name.clone();
                self.log_detail(|| format!("{name} has lost its session {}", lost.epoch));
            }
            self.schedule_reconcile(site, 2);
        }
        match step {
            SessionStep::Wait { until_ms, .. } => {
                let in_ms = self.sites[site].clock.to_real_ms(until_ms.saturating_sub(now.now_ms));
                self.set_session_timer(site, run, in_ms);
            }
            SessionStep::Read => {
                let number = self.set_session_timer(site, run, CALL_TIMEOUT_MS);
                self.send_linearizable_read(site, run, ReadPurpose::Session { number });
            }
            SessionStep::Close(change) => self.propose_for_session(site, run, change, "closing"),
            SessionStep::Send(heartbeat) => self.send_heartbeat(site, run, heartbeat),
        }
        if self.has_break(Break::SessionNotMatched) {
            self.tell_facts(site);
        }
        self.step_leases(site);
    }

    fn set_session_timer(&mut self, site: usize, run: u64, in_ms: u64) -> u64 {
        let number = self.store.next_id();
        if let Some(server) = self.sites[site].server_for_run(run) {
            server.contact.awaited_event = number;
        }
        self.schedule_in(in_ms, SimEvent::SessionTimer { site, run, number });
        number
    }

    fn send_heartbeat(&mut self, site: usize, run: u64, heartbeat: NextHeartbeat) {
        let label = if heartbeat.opens_session { "open" } else { "heartbeat" };
        let usage = self.usage(site);
        let Some(change) = self.heartbeat_transaction(site, heartbeat) else {
            return;
        };
        if let Some(server) = self.sites[site].server_for_run(run) {
            server.contact.sent_usage = Some(usage);
        }
        self.propose_for_session(site, run, change, label);
    }

    fn propose_for_session(&mut self, site: usize, run: u64, change: Transaction, label: &'static str) {
        let number = self.set_session_timer(site, run, CALL_TIMEOUT_MS);
        let txn = SimTxn::new(change, TxnAuthor::Session(site), label);
        self.propose_txn(site, txn, ReplyTo::Session { run, number });
    }

    fn usage(&self, site: usize) -> Usage {
        let alive = self.sites[site].qemus.values().filter(|qemu| qemu.is_alive());
        Usage {
            vms: alive.map(|_| 1).sum(),
            ..Usage::default()
        }
    }

    fn heartbeat_transaction(&self, site: usize, mut heartbeat: NextHeartbeat) -> Option<Transaction> {
        let here = &self.sites[site];
        let shared = PoolName::new("shared").into_iter().filter(|_| here.shared_pool);
        let shared: Vec<PoolName> = shared.collect();
        let local = PoolName::new("fast")
            .into_iter()
            .filter(|_| self.setup.has_disk_operations);
        let local = local.chain(PoolName::new("local"));
        let capacity = HostCapacity {
            vcpus: 64,
            memory_mb: here.memory_mb,
        };
        let mut facts = HostInfo {
            pools: shared.iter().cloned().chain(local).collect(),
            shared_pools: shared,
            ..HostInfo::default()
        };
        self.fences.report_pools(&here.name, &mut facts);
        let has_just_started = self.now_ms < here.server.as_ref()?.began_ms + CALL_TIMEOUT_MS;
        if self.has_break(Break::ShorterAtOnce) || (self.has_break(Break::ShorterAfterStart) && has_just_started) {
            heartbeat.terms = LeaseTerms::from_timings(&self.timings(site));
        }
        let change = heartbeat.transaction(self.wall_ms(site), capacity, self.usage(site), facts);
        let mut change = change.ok()?;
        if self.has_break(Break::TermsWithoutTimings) {
            change.expects.remove(&Key::CONFIG);
        }
        if heartbeat.opens_session && self.has_break(Break::OpenWithoutEpoch) {
            change
                .expects
                .retain(|key, _| !matches!(key, Key::Session(_) | Key::Heartbeat(_)));
        }
        Some(change)
    }

    pub fn on_session_result(&mut self, site: usize, run: u64, number: u64, outcome: TxnOutcome) {
        if !self.is_awaited(site, run, number) {
            return;
        }
        match outcome {
            TxnOutcome::Done(revision) => self.step_session(site, run, |host, now| host.on_committed(revision, now)),
            TxnOutcome::Raced => self.step_session(site, run, HostSession::on_conflict),
            TxnOutcome::Unknown => self.step_session(site, run, HostSession::next_step),
        }
    }

    /// The read is answered when the server has applied what it has to show.
    pub fn on_session_read(&mut self, site: usize, run: u64, number: u64, index: usize) {
        if !self.is_awaited(site, run, number) {
            return;
        }
        if self.sites[site].applied < index && !self.has_break(Break::SessionNotMatched) {
            let event = SimEvent::SessionRead {
                site,
                run,
                number,
                index,
            };
            return self.schedule_in(APPLIED_POLL_INTERVAL_MS, event);
        }
        let (found, reports) = (self.stored_session(site), self.heartbeat_ages(site).voters);
        self.step_session(site, run, |host, now| host.on_state_read(&found, &reports, now));
    }

    /// The stored state of a host, as that host sees it.
    fn stored_session(&self, site: usize) -> StoredSessionState {
        let me = &self.sites[site];
        let is_dead = |session: &Session| !me.is_clone && me.past_boots.contains(&(session.instance, session.boot_id));
        let mut state = StoredSessionState::of(self.view_of_session(site), me.host, is_dead);
        if self.has_break(Break::StrangerAfterFence) {
            state.may_run_vms = false;
        }
        if self.has_break(Break::SecondInstanceEarly)
            && me.is_clone
            && let Some(session) = &mut state.host.session
            && session.value.instance != me.instance
        {
            session.value = session.value.fenced();
            state.may_run_vms = false;
        }
        state
    }
}

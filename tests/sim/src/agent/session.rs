//! The session and the heartbeats of a host. The real code decides what to do; this module executes it, as late and as
//! badly as possible.

use plasmavmc_core::session::{
    HostSession, Lease, NextHeartbeat, SessionInput, SessionStep, StoredSessionState, may_have_running_vms,
};
use plasmavmc_core::stored::Key;
use plasmavmc_core::terms::LeaseTerms;
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::revision_of;
use plasmavmc_types::{HeartbeatSequence, HostCapacity, HostInfo, PoolName, Usage};

use crate::breaks::Break;
use crate::store::{ReadPurpose, ReplyTo, SentHeartbeat, SimTxn, TxnAuthor, TxnOutcome};
use crate::world::{SimEvent, World};

const SESSION_READ_TIMEOUT_MS: u64 = 3000;

impl World {
    fn session_inputs(&self, site: usize) -> SessionInput {
        let now_ms = self.local_ms(site);
        SessionInput {
            now_ms,
            timings: self.timings(site),
            is_guard_timely: true,
            guard_gone_ms: self.sites[site].guard_gone_ms.map(|since| now_ms.saturating_sub(since)),
            view_revision: self.store.commit_at(self.sites[site].applied).view.revision,
        }
    }

    /// The wait has ended, with a result or by a timeout.
    pub fn on_session_timer(&mut self, site: usize, run: u64, number: u64) {
        let is_retried = self.has_break(Break::HeartbeatRetried);
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        match server.contact.step {
            _ if server.contact.awaited_event != number => {}
            SessionStep::Send(heartbeat) if is_retried && !heartbeat.opens_session() => {
                self.send_heartbeat(site, run, heartbeat)
            }
            _ => self.step_session(site, run, HostSession::next_step),
        }
    }

    /// A guard has started: a session that waits for one continues.
    pub fn on_guard_started(&mut self, site: usize) {
        if let Some(server) = &self.sites[site].server
            && matches!(server.contact.step, SessionStep::Wait { .. })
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
        let now = self.session_inputs(site);
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        let contact = &mut server.contact;
        let step = take(&mut contact.session, &now);
        contact.step = step;
        let session = contact.session.rights().session;
        let before = std::mem::replace(&mut contact.rights.session, session);
        if session != before {
            if let Some(lost) = before {
                contact.previous_session_index = contact.heartbeat_index;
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
                let number = self.set_session_timer(site, run, SESSION_READ_TIMEOUT_MS);
                self.send_linearizable_read(site, run, ReadPurpose::Session { number });
            }
            SessionStep::Send(heartbeat) => self.send_heartbeat(site, run, heartbeat),
        }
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
        let Some(change) = self.heartbeat_transaction(site, heartbeat) else {
            return;
        };
        let timeout_ms = match self.has_break(Break::NoAnswerTimeout) {
            true => 20_000,
            false => self.sites[site].clock.to_real_ms(heartbeat.timeout_ms),
        };
        let sent = SentHeartbeat {
            number: self.set_session_timer(site, run, timeout_ms),
            epoch: heartbeat.session.epoch,
            opens_session: heartbeat.opens_session(),
            at_ms: self.local_ms(site),
            lease_ms: self.timings(site).freeze_after_ms,
        };
        let what = if sent.opens_session { "open" } else { "heartbeat" };
        let txn = SimTxn::new(change, TxnAuthor::Session(site), what);
        self.propose_txn(site, txn, ReplyTo::Heartbeat { run, sent });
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
        if self.has_break(Break::ShorterAtOnce) {
            heartbeat.terms = LeaseTerms::from_timings(&self.timings(site));
        }
        let usage = Usage {
            vms: here.qemus.values().filter(|qemu| qemu.is_alive()).map(|_| 1).sum(),
            ..Usage::default()
        };
        let mut change = heartbeat.transaction(capacity, usage, facts).ok()?;
        let (no_session, no_epoch) = (Break::NoSessionRevision, Break::OpenWithoutEpoch);
        if self.has_break(if heartbeat.opens_session() {
            no_epoch
        } else {
            no_session
        }) {
            change
                .expects
                .retain(|key, _| !matches!(key, Key::Session(_) | Key::Heartbeat(_)));
        }
        Some(change)
    }

    pub fn on_heartbeat_result(&mut self, site: usize, run: u64, sent: SentHeartbeat, outcome: TxnOutcome) {
        let local = self.local_ms(site);
        let (from_answer, late_counts) = (
            self.has_break(Break::DeadlineFromAnswer),
            self.has_break(Break::LateAnswerExtends),
        );
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        let is_late = server.contact.awaited_event != sent.number;
        match outcome {
            TxnOutcome::Done(_) if is_late && !late_counts => return,
            TxnOutcome::Done(_) if is_late => {}
            TxnOutcome::Done(revision) => self.step_session(site, run, |host, now| host.on_committed(revision, now)),
            _ if is_late => return,
            TxnOutcome::Raced => return self.step_session(site, run, HostSession::on_conflict),
            TxnOutcome::Unknown => return self.step_session(site, run, HostSession::next_step),
        }
        if sent.opens_session {
            return;
        }
        // A break calculates the lease differently from the real code.
        let from_ms = match () {
            () if from_answer || is_late => Some(local),
            () if self.has_break(Break::HeartbeatRetried) => Some(sent.at_ms),
            () => None,
        };
        let broken = from_ms.map(|from_ms| Lease {
            epoch: sent.epoch,
            until_ms: from_ms + sent.lease_ms,
        });
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        let contact = &mut server.contact;
        let Some(lease) = broken.or(contact.session.rights().lease) else {
            return;
        };
        (contact.rights.lease, contact.heartbeat_index) = (Some(lease), server.applied);
        self.extend_lease(site, lease.epoch, lease.until_ms);
        self.schedule_reconcile(site, 2);
    }

    pub fn on_session_read(&mut self, site: usize, run: u64, number: u64, index: usize) {
        let found = self.stored_session(site, index);
        let server = self.sites[site].server_for_run(run);
        if server.is_some_and(|server| server.contact.awaited_event == number) {
            self.step_session(site, run, |host, now| host.on_state_read(&found, now));
        }
    }

    /// The stored state of a host, as that host sees it.
    fn stored_session(&self, site: usize, index: usize) -> StoredSessionState {
        let (me, view) = (&self.sites[site], &self.store.commit_at(index).view);
        let stored = view.hosts.get(&me.host);
        let mut session = stored.and_then(|host| host.session.clone());
        let heartbeat = stored.and_then(|host| host.heartbeat.as_ref());
        let holder = session.as_ref().map(|it| (it.value.instance, it.value.boot_id));
        let mut may_run_vms = may_have_running_vms(view, me.host) && !self.has_break(Break::StrangerAfterFence);
        let is_stranger = me.is_clone && holder != Some((me.instance, me.boot));
        if let Some(session) = session
            .as_mut()
            .filter(|_| is_stranger && self.has_break(Break::SecondInstanceEarly))
        {
            (session.value, may_run_vms) = (session.value.fenced(), false);
        }
        StoredSessionState {
            session,
            is_holder_dead: !me.is_clone && holder.is_some_and(|holder| me.past_boots.contains(&holder)),
            may_run_vms,
            heartbeat_revision: revision_of(heartbeat),
            sequence: heartbeat.map_or(HeartbeatSequence(0), |heartbeat| heartbeat.value.sequence),
            terms: heartbeat.map(|heartbeat| LeaseTerms::from_heartbeat(&heartbeat.value)),
        }
    }
}

//! The task that owns a machine. Only this task changes the machine's state.

use std::sync::Arc;

use plasmavmc_guard::wire::Key;
use plasmavmc_types::QemuRunState;
use tokio::sync::{mpsc, watch};
use tokio::time::{Interval, MissedTickBehavior};

use super::course::{Answer, Outcome, Pending, UnderWay, carry_out, poll, reply};
use super::devices::Ledger;
use super::error::MachineError;
use super::handle::{Done, Machine, Order, Work};
use super::hands::{Channels, Hands, last_words, query_status};
use super::lease::{Thaw, poll_thaw};
use super::phase::{Signal, admit, follow};
use super::start::{Reached, clear, reach};
use super::{Action, Host, MachineState, Phase, patience};
use crate::guard_client::Lifeline;
use crate::qmp::{ConnectError, Connection, Event, EventsError, QmpError};
use crate::runtime::{RuntimeDirectory, StartRecord, file};

/// Orders that may wait while the task handles another.
const QUEUE: usize = 16;

/// The connection to QEMU's monitor.
pub(super) enum Monitor {
    Connected(Connection),
    Lost,
}

pub(super) struct Task {
    host: Arc<Host>,
    pub(super) directory: Arc<RuntimeDirectory>,
    record: StartRecord,
    pub(super) key: Key,
    lifeline: Arc<Lifeline>,
    pub(super) monitor: Monitor,
    pub(super) channels: Arc<Channels>,
    pub(super) state: watch::Sender<MachineState>,
    seen: watch::Receiver<MachineState>,
    orders: mpsc::Receiver<Order>,
    under_way: Option<UnderWay>,
    /// A running status query. It is repeated if an event arrives meanwhile.
    question: Pending<Result<QemuRunState, QmpError>>,
    is_outdated: bool,
    reconnect: Pending<Result<Reached, ConnectError>>,
    /// The caller that waits for the guest to continue. The thaw begins as soon as the monitor responds.
    pub(super) thaw: Option<Thaw>,
    heartbeat: Interval,
}

/// The reasons why the task wakes up.
enum Wake {
    ProcessEnded,
    Order(Option<Order>),
    Action(Outcome),
    Event(Result<Event, EventsError>),
    Answered(Result<QemuRunState, QmpError>),
    Reached(Result<Reached, ConnectError>),
    Thawed(Result<QemuRunState, QmpError>),
    Heartbeat,
}

impl Task {
    #[expect(
        clippy::too_many_arguments,
        reason = "all that a machine consists of, handed over once"
    )]
    pub fn spawn(
        host: Arc<Host>,
        directory: Arc<RuntimeDirectory>,
        record: StartRecord,
        channels: Arc<Channels>,
        key: Key,
        lifeline: Lifeline,
        monitor: Monitor,
        state: MachineState,
    ) -> Machine {
        let (orders, taken) = mpsc::channel(QUEUE);
        let (state, seen) = watch::channel(state);
        let mut heartbeat = tokio::time::interval(patience::HEARTBEAT);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let task = Self {
            host,
            directory,
            record,
            key,
            lifeline: Arc::new(lifeline),
            monitor,
            channels: Arc::clone(&channels),
            state,
            seen: seen.clone(),
            orders: taken,
            under_way: None,
            question: None,
            is_outdated: false,
            reconnect: None,
            thaw: None,
            heartbeat,
        };
        tokio::spawn(task.run());
        Machine {
            key,
            orders,
            state: seen,
            channels,
            policy: None,
        }
    }

    async fn run(mut self) {
        self.seek_monitor();
        loop {
            match self.wake().await {
                Wake::ProcessEnded => return self.end().await,
                Wake::Order(None) => return,
                Wake::Order(Some(Order {
                    work: Work::Close,
                    answer,
                })) => {
                    self.close().await;
                    let _ = answer.send(Ok(Done::default()));
                    return;
                }
                Wake::Order(Some(Order { work, answer })) => match work {
                    Work::Freeze => self.freeze(answer),
                    Work::NoteFrozen => self.note_frozen(answer),
                    Work::NoteLease(is_leased) => self.note_lease(is_leased, answer),
                    Work::Thaw => self.begin_thaw(answer),
                    Work::Monitor => self.lend_monitor(answer),
                    work => self.take_order(Order { work, answer }),
                },
                Wake::Action(outcome) => self.action_ended(outcome),
                Wake::Event(Ok(event)) => self.note(&event),
                Wake::Event(Err(EventsError::Lagged { missed })) => {
                    tracing::warn!(vm = %self.key.vm, missed, "QEMU events were lost");
                    self.ask();
                }
                Wake::Event(Err(EventsError::Closed)) => self.lose_monitor("connection closed"),
                Wake::Answered(Ok(state)) => self.answered(state),
                Wake::Answered(Err(error)) => self.lose_monitor(&error.to_string()),
                Wake::Reached(Ok(Reached {
                    connection,
                    qemu,
                    trouble,
                    agent_port_open,
                })) => {
                    tracing::info!(vm = %self.key.vm, "QEMU is responding again");
                    self.monitor = Monitor::Connected(connection);
                    self.state.send_modify(|state| {
                        state.disk_trouble = trouble;
                        state.agent_port_open = agent_port_open;
                    });
                    self.report(qemu);
                    self.go_on_thawing();
                }
                Wake::Thawed(result) => self.thawed(result),
                Wake::Reached(Err(_)) => self.seek_monitor(),
                Wake::Heartbeat => {
                    // A stopped process does not respond.
                    if !self.state.borrow().frozen {
                        self.ask();
                    }
                    self.cap_logs();
                }
            }
            self.finish_if_due();
        }
    }

    async fn wake(&mut self) -> Wake {
        let Self {
            lifeline,
            orders,
            under_way,
            monitor,
            question,
            reconnect,
            thaw,
            heartbeat,
            ..
        } = self;
        let action = async {
            match under_way {
                Some(under_way) => under_way.course.as_mut().await,
                None => std::future::pending().await,
            }
        };
        let event = async {
            match monitor {
                Monitor::Connected(connection) => connection.events.next().await,
                Monitor::Lost => std::future::pending().await,
            }
        };
        let woken = tokio::select! {
            biased;
            () = lifeline.ended() => Wake::ProcessEnded,
            outcome = action => Wake::Action(outcome),
            event = event => Wake::Event(event),
            order = orders.recv() => Wake::Order(order),
            answer = poll(question) => Wake::Answered(answer),
            reached = poll(reconnect) => Wake::Reached(reached),
            thawed = poll_thaw(thaw) => Wake::Thawed(thawed),
            _ = heartbeat.tick() => Wake::Heartbeat,
        };
        match &woken {
            Wake::Answered(_) => self.question = None,
            Wake::Reached(_) => self.reconnect = None,
            _ => {}
        }
        woken
    }

    fn signal(&self, signal: &Signal) {
        self.state.send_if_modified(|state| {
            let phase = follow(state.phase, signal);
            let is_new = phase != state.phase;
            state.phase = phase;
            is_new
        });
    }

    pub(super) fn report(&self, qemu: QemuRunState) {
        self.state.send_if_modified(|state| {
            let phase = follow(state.phase, &Signal::Reported(qemu.clone()));
            let is_new = phase != state.phase || qemu != state.qemu;
            state.phase = phase;
            state.qemu = qemu;
            is_new
        });
    }

    /// Queries QEMU's run state. If a query is already running, its response may be older than the newest event, so the
    /// query is repeated.
    pub(super) fn ask(&mut self) {
        if self.question.is_some() {
            self.is_outdated = true;
        } else if let Monitor::Connected(connection) = &self.monitor {
            let qmp = connection.qmp.clone();
            self.question = Some(Box::pin(async move { query_status(&qmp, patience::COMMAND).await }));
        }
    }

    fn answered(&mut self, state: QemuRunState) {
        if std::mem::take(&mut self.is_outdated) {
            self.ask();
        } else if state != QemuRunState::Paused || !self.directory.is_marked_halted() {
            // The milliseconds in which a replica joins or leaves are no pause that anybody should see.
            self.report(state);
        }
    }

    pub(super) fn lose_monitor(&mut self, why: &str) {
        if matches!(self.monitor, Monitor::Connected(_)) {
            let is_expected = self.state.borrow().phase.ends_qemu();
            match is_expected {
                true => tracing::debug!(vm = %self.key.vm, why, "QEMU monitor closed"),
                false => tracing::warn!(vm = %self.key.vm, why, "QEMU monitor connection lost"),
            }
        }
        self.monitor = Monitor::Lost;
        self.question = None;
        self.is_outdated = false;
        self.signal(&Signal::MonitorLost);
        self.seek_monitor();
    }

    fn seek_monitor(&mut self) {
        if self.reconnect.is_some() || matches!(self.monitor, Monitor::Connected(_)) {
            return;
        }
        let path = self.directory.path().join(file::QMP_SOCKET);
        self.reconnect = Some(Box::pin(async move {
            tokio::time::sleep(patience::RECONNECT).await;
            reach(&path, patience::COMMAND).await
        }));
    }

    fn take_order(&mut self, Order { work, answer }: Order) {
        let Some(action) = work.action() else { return };
        let phase = self.state.borrow().phase;
        let refused = match admit(phase, action) {
            Err(reason) => Some(MachineError::NotNow { action, reason }),
            Ok(()) => match &self.under_way {
                Some(other) if action != Action::Kill || other.action == Action::Kill => Some(MachineError::Busy {
                    action,
                    other: other.action,
                }),
                _ => None,
            },
        };
        if let Some(error) = refused {
            let _ = answer.send(Err(error));
            return;
        }
        if let Some(overtaken) = self.under_way.take() {
            let error = MachineError::Overtaken {
                action: overtaken.action,
            };
            reply(overtaken.answer, Err(error));
        }
        self.begin(action, work, Some(answer));
    }

    fn begin(&mut self, action: Action, work: Work, answer: Option<Answer>) {
        self.state.send_modify(|state| {
            state.phase = follow(state.phase, &Signal::Began(action));
            state.action = Some(action);
        });
        let hands = Hands {
            host: Arc::clone(&self.host),
            key: self.key,
            lifeline: Arc::clone(&self.lifeline),
            qmp: match &self.monitor {
                Monitor::Connected(connection) => Some(connection.qmp.clone()),
                Monitor::Lost => None,
            },
            channels: Arc::clone(&self.channels),
            policy: work.policy().unwrap_or(self.record.spec.agent),
            seen: self.seen.clone(),
        };
        let ledger = Ledger {
            directory: Arc::clone(&self.directory),
            record: self.record.clone(),
        };
        self.under_way = Some(UnderWay {
            action,
            answer,
            course: Box::pin(carry_out(hands, work, ledger)),
        });
    }

    fn action_ended(&mut self, outcome: Outcome) {
        let Some(UnderWay { action, answer, .. }) = self.under_way.take() else {
            return;
        };
        if let Some(record) = outcome.record {
            self.record = *record;
        }
        self.state.send_modify(|state| {
            if *state.spec != self.record.spec {
                state.spec = Arc::new(self.record.spec.clone());
            }
            if let Some(qemu) = outcome.qemu {
                state.qemu = qemu;
            }
            state.phase = follow(state.phase, &Signal::Ended(action, state.qemu.clone()));
            state.action = None;
        });
        reply(answer, outcome.done);
        self.ask();
    }

    /// If a guest has powered off by itself, its process still has to be ended.
    fn finish_if_due(&mut self) {
        let is_off = matches!(self.state.borrow().phase, Phase::PoweredOff(_));
        if is_off && self.under_way.is_none() {
            self.begin(Action::Finish, Work::Kill, None);
        }
    }

    /// Handles the end of the process. Reports it only once no process holds the directory's lock any more.
    async fn end(mut self) {
        let exit = self.host.guard_client.collect(self.key, patience::COLLECT).await;
        // A SHUTDOWN event just before the end shows why the process ended.
        if let Monitor::Connected(connection) = &mut self.monitor {
            let rest = tokio::time::timeout(patience::COMMAND, async {
                let mut events = Vec::new();
                while let Ok(event) = connection.events.next().await {
                    events.push(event);
                }
                events
            });
            for event in rest.await.unwrap_or_default() {
                self.note(&event);
            }
        }
        let said = last_words(&self.directory.path());
        clear(Arc::clone(&self.directory)).await;
        self.state.send_modify(|state| {
            state.phase = follow(state.phase, &Signal::ProcessEnded(exit));
            state.last_words = said;
        });
        let cause = self.state.borrow().phase;
        tracing::info!(vm = %self.key.vm, ?cause, "QEMU exited");
        if let Some(UnderWay { action, answer, course }) = self.under_way.take() {
            let reason = super::NotNow::Gone;
            let outcome = tokio::time::timeout(patience::COMMAND, course).await;
            let done = outcome.map_or(Err(MachineError::NotNow { action, reason }), |outcome| outcome.done);
            reply(answer, done);
        }
        self.state.send_modify(|state| state.action = None);
    }

    async fn close(&mut self) {
        self.under_way = None;
        self.question = None;
        self.reconnect = None;
        if let Monitor::Connected(connection) = std::mem::replace(&mut self.monitor, Monitor::Lost) {
            let _ = tokio::time::timeout(patience::COMMAND, connection.qmp.close()).await;
        }
    }
}

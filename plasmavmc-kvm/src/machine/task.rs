//! The task that owns a machine. Only this task changes the machine's state.

use std::sync::Arc;

use plasmavmc_guard::wire::{ChildInfo, ChildKey, ExitReason};
use plasmavmc_types::{QemuRunState, ShortName};
use tokio::sync::{mpsc, watch};
use tokio::time::{Interval, MissedTickBehavior};
use tokio_util::task::TaskTracker;

use super::context::{GuestChannels, MachineContext, log_tail, query_status};
use super::devices::RecordEditor;
use super::dispatch::{
    ActionInProgress, ActionOutcome, OptionalFuture, ReplySender, await_optional, execute_command, send_reply,
};
use super::error::MachineError;
use super::handle::{ActionOutput, Machine, MachineCommand, MachineRequest};
use super::lease::{PendingThaw, poll_thaw};
use super::phase::{PhaseError, PhaseEvent, check_action_allowed, next_phase};
use super::start::{ConnectedMonitor, connect_monitor, remove_runtime_dir};
use super::{Hypervisor, MachineAction, MachineState, QemuPhase, timeouts};
use crate::guard_client::ProcessHandle;
use crate::qmp::{ConnectError, EventsError, QmpConnection, QmpError, QmpEvent};
use crate::runtime::{RuntimeDirectory, StartRecord, file};

/// Requests that may be queued while the task handles another.
const QUEUE_CAPACITY: usize = 16;
/// Another process may hold the monitor of a QEMU that has exited, and go on sending.
const MAX_LAST_EVENTS: usize = 256;

/// The connection to QEMU's monitor.
pub(super) enum MonitorState {
    Connected(QmpConnection),
    Lost,
}

pub(super) struct MachineTask {
    host: Arc<Hypervisor>,
    pub(super) directory: Arc<RuntimeDirectory>,
    record: StartRecord,
    pub(super) key: ChildKey,
    process: Arc<ProcessHandle>,
    pub(super) monitor: MonitorState,
    pub(super) channels: Arc<GuestChannels>,
    pub(super) state: watch::Sender<MachineState>,
    requests: mpsc::Receiver<MachineRequest>,
    in_progress: Option<ActionInProgress>,
    /// A running status query. It is repeated if an event arrives meanwhile.
    status_query: OptionalFuture<Result<QemuRunState, QmpError>>,
    is_outdated: bool,
    reconnect: OptionalFuture<Result<ConnectedMonitor, ConnectError>>,
    /// The caller that waits for the guest to continue. The thaw begins as soon as the monitor responds.
    pub(super) thaw: Option<PendingThaw>,
    /// The `stop` commands of freezes that QEMU has not answered yet.
    pub(super) stops: TaskTracker,
    heartbeat: Interval,
}

/// The reasons why the task wakes up.
enum TaskWakeup {
    ProcessEnded,
    Request(Option<MachineRequest>),
    Action(ActionOutcome),
    Event(Result<QmpEvent, EventsError>),
    Status(Result<QemuRunState, QmpError>),
    Reconnected(Result<ConnectedMonitor, ConnectError>),
    Thawed(Result<QemuRunState, QmpError>),
    Heartbeat,
}

impl MachineTask {
    pub fn spawn(
        host: &Arc<Hypervisor>,
        directory: Arc<RuntimeDirectory>,
        record: StartRecord,
        channels: GuestChannels,
        supervised: &ChildInfo,
        process: ProcessHandle,
        reached: Option<ConnectedMonitor>,
    ) -> Machine {
        let key = supervised.key;
        let channels = Arc::new(channels);
        let (requests, taken) = mpsc::channel(QUEUE_CAPACITY);
        let state = watch::Sender::new(MachineState {
            phase: QemuPhase::Unreachable,
            qemu: QemuRunState::PreLaunch,
            pid: supervised.pid,
            leased: supervised.lease.is_some(),
            frozen: supervised.lease.is_some_and(|lease| lease.frozen) || directory.is_marked_frozen(),
            thawing: false,
            resets: 0,
            agent_port_open: false,
            disk_error: None,
            has_read_error: false,
            action: None,
            log_tail: String::new(),
            spec: Arc::new(record.spec.clone()),
            disconnected_nics: record.disconnected_nics.clone(),
            released_devices: Default::default(),
            supports_replicas: record.placed.copies,
        });
        let mut heartbeat = tokio::time::interval(timeouts::STATUS_POLL_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut task = Self {
            host: Arc::clone(host),
            directory,
            record,
            key,
            process: Arc::new(process),
            monitor: MonitorState::Lost,
            channels: Arc::clone(&channels),
            state,
            requests: taken,
            in_progress: None,
            status_query: None,
            is_outdated: false,
            reconnect: None,
            thaw: None,
            stops: TaskTracker::new(),
            heartbeat,
        };
        if let Some(reached) = reached {
            task.attach_monitor(reached);
        }
        let state = task.state.subscribe();
        tokio::spawn(task.run());
        Machine {
            key,
            requests,
            state,
            channels,
            policy: None,
        }
    }

    async fn run(mut self) {
        self.start_reconnect();
        loop {
            match self.next_wakeup().await {
                TaskWakeup::ProcessEnded => return self.handle_exit().await,
                TaskWakeup::Request(None) => return,
                TaskWakeup::Request(Some(MachineRequest { command, reply_to })) => match command {
                    MachineCommand::Close => {
                        self.close().await;
                        return send_reply(Some(reply_to), Ok(ActionOutput::default()));
                    }
                    MachineCommand::Freeze => self.freeze(reply_to),
                    MachineCommand::MarkFrozen => self.mark_frozen(reply_to),
                    MachineCommand::SetLeased(is_leased) => self.set_leased(is_leased, reply_to),
                    MachineCommand::Thaw => self.begin_thaw(reply_to),
                    MachineCommand::GetMonitor => self.share_monitor(reply_to),
                    command => self.handle_request(MachineRequest { command, reply_to }),
                },
                TaskWakeup::Action(outcome) => self.on_action_finished(outcome),
                TaskWakeup::Event(Ok(event)) => self.handle_event(&event),
                TaskWakeup::Event(Err(EventsError::Lagged { missed })) => {
                    tracing::warn!(vm = %self.key.vm, missed, "QEMU events were lost");
                    self.refresh_status();
                }
                TaskWakeup::Event(Err(EventsError::Closed)) => self.handle_monitor_loss("connection closed"),
                TaskWakeup::Status(Ok(state)) => self.handle_status_reply(state),
                TaskWakeup::Status(Err(error)) => self.handle_monitor_loss(&error.to_string()),
                TaskWakeup::Reconnected(Ok(reached)) => {
                    tracing::info!(vm = %self.key.vm, "QEMU is responding again");
                    self.attach_monitor(reached);
                    self.continue_thaw();
                }
                TaskWakeup::Thawed(result) => self.finish_thaw(result),
                TaskWakeup::Reconnected(Err(_)) => self.start_reconnect(),
                TaskWakeup::Heartbeat => {
                    // A stopped process does not respond.
                    if !self.state.borrow().frozen {
                        self.refresh_status();
                    }
                    self.cap_logs();
                }
            }
            self.quit_if_powered_off();
        }
    }

    async fn next_wakeup(&mut self) -> TaskWakeup {
        let action = async {
            match &mut self.in_progress {
                Some(in_progress) => in_progress.future.as_mut().await,
                None => std::future::pending().await,
            }
        };
        let event = async {
            match &mut self.monitor {
                MonitorState::Connected(connection) => connection.events.next().await,
                MonitorState::Lost => std::future::pending().await,
            }
        };
        let woken = tokio::select! {
            biased;
            () = self.process.wait_for_exit() => TaskWakeup::ProcessEnded,
            outcome = action => TaskWakeup::Action(outcome),
            event = event => TaskWakeup::Event(event),
            order = self.requests.recv() => TaskWakeup::Request(order),
            answer = await_optional(&mut self.status_query) => TaskWakeup::Status(answer),
            reached = await_optional(&mut self.reconnect) => TaskWakeup::Reconnected(reached),
            thawed = poll_thaw(&mut self.thaw) => TaskWakeup::Thawed(thawed),
            _ = self.heartbeat.tick() => TaskWakeup::Heartbeat,
        };
        match &woken {
            TaskWakeup::Status(_) => self.status_query = None,
            TaskWakeup::Reconnected(_) => self.reconnect = None,
            _ => {}
        }
        woken
    }

    fn attach_monitor(&mut self, reached: ConnectedMonitor) {
        self.monitor = MonitorState::Connected(reached.connection);
        self.state.send_modify(|state| {
            state.disk_error = reached.disk_error;
            state.agent_port_open = reached.agent_port_open;
        });
        self.set_run_state(reached.qemu);
    }

    fn apply_phase_event(&self, signal: &PhaseEvent) {
        self.state.send_if_modified(|state| {
            let phase = next_phase(state.phase, signal);
            let is_new = phase != state.phase;
            state.phase = phase;
            is_new
        });
    }

    pub(super) fn set_run_state(&self, qemu: QemuRunState) {
        self.state.send_if_modified(|state| {
            let phase = next_phase(state.phase, &PhaseEvent::Reported(qemu.clone()));
            let is_new = phase != state.phase || qemu != state.qemu;
            state.phase = phase;
            state.qemu = qemu;
            is_new
        });
    }

    /// Queries QEMU's run state. If a query is already running, its response may be older than the newest event, so the
    /// query is repeated.
    pub(super) fn refresh_status(&mut self) {
        if self.status_query.is_some() {
            self.is_outdated = true;
        } else if let MonitorState::Connected(connection) = &self.monitor {
            let qmp = connection.qmp.clone();
            self.status_query = Some(Box::pin(async move { query_status(&qmp, timeouts::COMMAND).await }));
        }
    }

    fn handle_status_reply(&mut self, state: QemuRunState) {
        if std::mem::take(&mut self.is_outdated) {
            self.refresh_status();
        } else if state != QemuRunState::Paused || !self.directory.is_marked_halted() {
            // The brief pause in which a replica joins or leaves is not reported.
            self.set_run_state(state);
        }
    }

    pub(super) fn handle_monitor_loss(&mut self, why: &str) {
        if matches!(self.monitor, MonitorState::Connected(_)) {
            let is_expected = self.state.borrow().phase.is_exiting();
            match is_expected {
                true => tracing::debug!(vm = %self.key.vm, why, "QEMU monitor closed"),
                false => tracing::warn!(vm = %self.key.vm, why, "QEMU monitor connection lost"),
            }
        }
        self.monitor = MonitorState::Lost;
        self.status_query = None;
        self.is_outdated = false;
        self.apply_phase_event(&PhaseEvent::MonitorLost);
        self.start_reconnect();
    }

    fn start_reconnect(&mut self) {
        if self.reconnect.is_some() || matches!(self.monitor, MonitorState::Connected(_)) {
            return;
        }
        let path = self.directory.path().join(file::QMP_SOCKET);
        self.reconnect = Some(Box::pin(async move {
            tokio::time::sleep(timeouts::RECONNECT_INTERVAL).await;
            connect_monitor(&path, timeouts::COMMAND).await
        }));
    }

    fn handle_request(&mut self, MachineRequest { command, reply_to }: MachineRequest) {
        let Some(action) = command.action() else { return };
        let MachineState { phase, frozen, .. } = *self.state.borrow();
        let allowed = match action {
            // The guest may still count as running, but the thaw would undo this pause.
            MachineAction::Pause if frozen => Err(PhaseError::Frozen),
            _ => check_action_allowed(phase, action),
        };
        if let Err(reason) = allowed {
            let reason = match reason {
                PhaseError::Unreachable => self.state.borrow().monitor_error(),
                other => other,
            };
            return send_reply(Some(reply_to), Err(MachineError::InvalidState { action, reason }));
        }
        if let Some(ActionInProgress { action: other, .. }) = self.in_progress
            && (action != MachineAction::Kill || other == MachineAction::Kill)
        {
            return send_reply(Some(reply_to), Err(MachineError::Busy { action, other }));
        }
        if let Some(aborted) = self.in_progress.take() {
            let error = MachineError::Aborted { action: aborted.action };
            send_reply(aborted.reply_to, Err(error));
        }
        self.start_action(action, command, Some(reply_to));
    }

    fn start_action(&mut self, action: MachineAction, command: MachineCommand, reply_to: Option<ReplySender>) {
        let reconnected_disk = command.disk_to_reconnect();
        self.state.send_modify(|state| {
            // Already now, because the guest may eject the disk again before the action has ended.
            state
                .released_devices
                .retain(|name| Some(name) != reconnected_disk.as_ref());
            state.phase = next_phase(state.phase, &PhaseEvent::ActionStarted(action));
            state.action = Some(action);
        });
        let context = MachineContext {
            host: Arc::clone(&self.host),
            key: self.key,
            process: Arc::clone(&self.process),
            qmp: match &self.monitor {
                MonitorState::Connected(connection) => Some(connection.qmp.clone()),
                MonitorState::Lost => None,
            },
            channels: Arc::clone(&self.channels),
            policy: command.agent_policy().unwrap_or(self.record.spec.agent),
            state: self.state.subscribe(),
        };
        let editor = RecordEditor {
            directory: Arc::clone(&self.directory),
            record: self.record.clone(),
        };
        self.in_progress = Some(ActionInProgress {
            action,
            reply_to,
            reconnected_disk,
            future: Box::pin(execute_command(context, command, editor)),
        });
    }

    fn on_action_finished(&mut self, outcome: ActionOutcome) {
        let Some(ActionInProgress {
            action,
            reply_to,
            reconnected_disk,
            ..
        }) = self.in_progress.take()
        else {
            return;
        };
        if let Some(record) = outcome.record {
            self.record = *record;
        }
        let is_listed = |name: &ShortName| {
            let spec = &self.record.spec;
            spec.disks.iter().any(|disk| disk.name == *name) || spec.nics.iter().any(|nic| nic.name == *name)
        };
        self.state.send_modify(|state| {
            state
                .released_devices
                .extend(reconnected_disk.filter(|_| outcome.result.is_err()));
            state.released_devices.retain(is_listed);
            if *state.spec != self.record.spec {
                state.spec = Arc::new(self.record.spec.clone());
            }
            state.disconnected_nics.clone_from(&self.record.disconnected_nics);
            if let Some(qemu) = outcome.qemu {
                state.qemu = qemu;
            }
            state.phase = next_phase(state.phase, &PhaseEvent::ActionFinished(action, state.qemu.clone()));
            state.action = None;
        });
        // QEMU may still execute a `stop` or `cont` that it has not answered. Until it responds again, nobody may rely on
        // the state from before: a host would forget why it has paused the guest.
        if let (MachineAction::Pause | MachineAction::Resume, Err(MachineError::Qmp(error))) = (action, &outcome.result)
            && !matches!(error, QmpError::Refused { .. })
        {
            self.handle_monitor_loss(&error.to_string());
        }
        send_reply(reply_to, outcome.result);
        self.refresh_status();
    }

    /// If a guest has powered off by itself, its process still has to be ended.
    fn quit_if_powered_off(&mut self) {
        let is_off = matches!(self.state.borrow().phase, QemuPhase::PoweredOff(_));
        if is_off && self.in_progress.is_none() {
            self.start_action(MachineAction::Quit, MachineCommand::Kill, None);
        }
    }

    /// Handles the end of the process. Reports it only once no process holds the directory's lock any more.
    async fn handle_exit(mut self) {
        let exit = self
            .host
            .guard_client
            .reap_process(self.key, timeouts::REAP_PROCESS)
            .await;
        // A SHUTDOWN event just before the end shows why the process ended.
        if let MonitorState::Connected(connection) = &mut self.monitor {
            let rest = tokio::time::timeout(timeouts::COMMAND, async {
                let mut events = Vec::new();
                while events.len() < MAX_LAST_EVENTS
                    && let Ok(event) = connection.events.next().await
                {
                    events.push(event);
                }
                events
            });
            for event in rest.await.unwrap_or_default() {
                self.handle_event(&event);
            }
        }
        let output = log_tail(&self.directory.path());
        if matches!(exit, ExitReason::Signalled { .. }) && !output.is_empty() {
            tracing::warn!(vm = %self.key.vm, ?output, "the last output of QEMU");
        }
        remove_runtime_dir(Arc::clone(&self.directory)).await;
        self.state.send_modify(|state| {
            state.phase = next_phase(state.phase, &PhaseEvent::ProcessEnded(exit));
            state.log_tail = output;
        });
        let cause = self.state.borrow().phase;
        tracing::info!(vm = %self.key.vm, ?cause, "QEMU exited");
        if let Some(ActionInProgress {
            action,
            reply_to,
            future,
            ..
        }) = self.in_progress.take()
        {
            let reason = PhaseError::Gone;
            let outcome = tokio::time::timeout(timeouts::COMMAND, future).await;
            let done = outcome.map_or(Err(MachineError::InvalidState { action, reason }), |outcome| {
                outcome.result
            });
            send_reply(reply_to, done);
        }
        self.state.send_modify(|state| state.action = None);
    }

    async fn close(&mut self) {
        self.in_progress = None;
        self.status_query = None;
        self.reconnect = None;
        if let MonitorState::Connected(connection) = std::mem::replace(&mut self.monitor, MonitorState::Lost) {
            let _ = tokio::time::timeout(timeouts::COMMAND, connection.qmp.close()).await;
        }
    }
}

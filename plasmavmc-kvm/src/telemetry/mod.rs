//! What plasmavmc-agent reports from a guest: the latest report. One task owns the channel. While a guest reports nothing,
//! its usage is that of its QEMU.
//!
//! ```text
//!   QEMU connects --> ping, session n --> hello, session n --> reports count
//!        an agent says anything else: ping again
//! ```
//! Must never: trust the size or the rate of what a guest sends, or count a report from before the ping.

pub mod history;
mod host;
mod process;
mod session;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use plasmavmc_agent::frame::Decoder;
use plasmavmc_agent::message::{self, Report};
use tokio::sync::oneshot;

use crate::channel::{Channel, ChannelEvent, ChannelOptions, ChannelSender, SocketError};
use history::{UsageSample, to_period, usage_from_process, usage_from_report};
pub use host::HostSampler;
pub use process::ProcessCounters;
use process::ProcessUsage;
use session::{GuestMessage, TelemetrySession};

/// One read of the channel. What a guest sends beyond it is dropped.
const INBOX_BYTES: usize = 64 * 1024;
/// Between two reads, so that a guest that floods its port costs its host little.
const READ_INTERVAL: Duration = Duration::from_millis(250);
/// How long a guest may take to read a ping.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// A guest whose last report is older has stopped reporting.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_VERSION_BYTES: usize = 32;

/// The telemetry of a guest. Its task ends when this is dropped.
#[derive(Debug)]
pub struct Telemetry {
    state: Arc<Mutex<TelemetryState>>,
    _alive: oneshot::Sender<()>,
}

#[derive(Debug)]
struct TelemetryState {
    version: String,
    latest: Option<(Instant, Report)>,
    counters: Option<(Instant, ProcessCounters)>,
    process: ProcessUsage,
    current: Option<UsageSample>,
}

impl Telemetry {
    /// Listens where QEMU connects the guest's port. Needs a tokio runtime.
    pub fn listen(path: &Path, vm: &str) -> Result<Self, SocketError> {
        let inbox_bytes = INBOX_BYTES;
        let channel = Channel::listen(path, ChannelOptions { inbox_bytes })?;
        let state = Arc::new(Mutex::new(TelemetryState {
            version: String::new(),
            latest: None,
            counters: None,
            process: ProcessUsage::default(),
            current: None,
        }));
        let (alive, released) = oneshot::channel();
        let listener = TelemetryTask {
            vm: vm.to_owned(),
            sender: channel.sender(),
            session: TelemetrySession::new(rand::random()),
            decoder: Decoder::default(),
            state: Arc::clone(&state),
        };
        tokio::spawn(listener.run(channel, released));
        Ok(Self { state, _alive: alive })
    }

    /// Records what the QEMU of this guest has used since the last call.
    pub fn sample_process(&self, pid: i32, vcpus: u32, memory_mb: u64) {
        let Some(counters) = ProcessCounters::read(pid) else {
            return;
        };
        let (mut state, now) = (self.state.lock(), Instant::now());
        let Some((at, before)) = state.counters.replace((now, counters)) else {
            return;
        };
        state.process = counters.usage_since(before, now - at, vcpus, memory_mb);
        if state.latest.as_ref().is_none_or(|(at, _)| now - *at > REPORT_TIMEOUT) {
            let used = usage_from_process(state.process);
            state.current = Some(used);
        }
    }

    /// The latest report; `None` if there was none.
    pub fn latest_report(&self) -> Option<message::Telemetry> {
        Some(self.current_usage()).filter(|telemetry| telemetry.latest.is_some())
    }

    /// The usage of the last seconds, with or without a report.
    pub fn current_usage(&self) -> message::Telemetry {
        self.state.lock().to_message()
    }

    pub fn current_sample(&self) -> Option<UsageSample> {
        self.state.lock().current
    }
}

impl TelemetryState {
    fn to_message(&self) -> message::Telemetry {
        let age = self.latest.as_ref().map(|(at, _)| at.elapsed()).unwrap_or_default();
        message::Telemetry {
            latest: self.latest.as_ref().map(|(_, report)| report.clone()),
            age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            agent_version: self.version.clone(),
            history: Vec::new(),
            history_error: String::new(),
            current: self.current.map(|used| to_period(0, 0, &used, 0)),
        }
    }

    fn record_report(&mut self, report: Report) {
        let report = message::truncate_report(report);
        let now = Instant::now();
        let before = self.latest.as_ref().map(|(at, report)| (report, now - *at));
        self.current = Some(usage_from_report(&report, before, self.process));
        self.latest = Some((now, report));
    }
}

struct TelemetryTask {
    vm: String,
    sender: ChannelSender,
    session: TelemetrySession,
    decoder: Decoder,
    state: Arc<Mutex<TelemetryState>>,
}

impl TelemetryTask {
    async fn run(mut self, mut channel: Channel, mut released: oneshot::Receiver<()>) {
        loop {
            let incoming = tokio::select! {
                _ = &mut released => break,
                incoming = channel.receive() => incoming,
            };
            let (has_to_ping, pause) = match incoming {
                Some(ChannelEvent::Connected) => {
                    self.session = TelemetrySession::new(rand::random());
                    (true, Duration::ZERO)
                }
                Some(ChannelEvent::Data(bytes)) => (self.handle_guest_bytes(&bytes), READ_INTERVAL),
                Some(ChannelEvent::Lost { .. } | ChannelEvent::Disconnected) => continue,
                None => break,
            };
            tokio::select! {
                _ = &mut released => break,
                () = self.ping_and_wait(has_to_ping, pause) => {}
            }
        }
        channel.close().await;
    }

    /// Returns whether the agent has to be pinged.
    fn handle_guest_bytes(&mut self, bytes: &[u8]) -> bool {
        self.decoder.push(bytes);
        let mut has_to_ping = false;
        for payload in self.decoder.by_ref() {
            match self.session.decode_message(&payload) {
                GuestMessage::Hello(hello) => {
                    tracing::debug!(vm = self.vm, ?hello, "plasmavmc-agent connected");
                    let version = Some(hello.version).filter(|version| version.len() <= MAX_VERSION_BYTES);
                    self.state.lock().version = version.unwrap_or_default();
                    has_to_ping = false;
                }
                GuestMessage::Report(report) => self.state.lock().record_report(report),
                GuestMessage::UnknownSession => has_to_ping = true,
                GuestMessage::Ignored => {}
            }
        }
        has_to_ping
    }

    async fn ping_and_wait(&self, has_to_ping: bool, pause: Duration) {
        if has_to_ping && let Err(error) = self.sender.send(self.session.ping_frame(), SEND_TIMEOUT).await {
            // A guest without the agent does not read.
            tracing::debug!(vm = self.vm, %error, "failed to send a request to plasmavmc-agent");
        }
        tokio::time::sleep(pause).await;
    }
}

//! What plasmavmc-agent reports from a guest: the latest report, and averages of the last month. One task owns the
//! channel. While a guest reports nothing, the history has what its QEMU uses.
//! All of it is in memory, at most 64 KiB for each VM, and begins anew with each server.
//!
//! ```text
//!   QEMU connects --> ping, session n --> hello, session n --> reports count
//!        an agent says anything else: ping again
//! ```
//! Must never: trust the size or the rate of what a guest sends, or count a report from before the ping.

mod history;
mod process;
mod session;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use plasmavmc_agent::frame::Decoder;
use plasmavmc_agent::message::{self, Report};
use tokio::sync::oneshot;

use crate::channel::{Channel, ChannelOptions, ChannelSender, Incoming, SocketError, SocketOwner};
use history::{History, Usage, period, usage, usage_from};
pub use process::Counters;
use process::Outside;
use session::{Heard, Session};

/// One read of the channel. What a guest sends beyond it is dropped.
const INBOX_BYTES: usize = 64 * 1024;
/// Between two reads, so that a guest that floods its port costs its host little.
const PAUSE: Duration = Duration::from_millis(250);
/// How long a guest may take to read a ping.
const SEND_WITHIN: Duration = Duration::from_secs(5);
/// A guest whose last report is older has stopped reporting.
const SILENT_AFTER: Duration = Duration::from_secs(30);
const LONGEST_VERSION: usize = 32;

/// What is known of a guest. The task that listens to it ends when this is dropped.
#[derive(Debug)]
pub struct Telemetry {
    known: Arc<Mutex<Known>>,
    _alive: oneshot::Sender<()>,
}

#[derive(Debug)]
struct Known {
    since: Instant,
    version: String,
    latest: Option<(Instant, Report)>,
    history: History,
    counters: Option<(Instant, Counters)>,
    outside: Outside,
    current: Option<Usage>,
}

impl Telemetry {
    /// Listens where QEMU connects the guest's port. Needs a tokio runtime.
    pub fn listen(path: &Path, vm: &str, owner: Option<SocketOwner>) -> Result<Self, SocketError> {
        let inbox_bytes = INBOX_BYTES;
        let channel = Channel::listen(path, ChannelOptions { inbox_bytes, owner })?;
        let known = Arc::new(Mutex::new(Known {
            since: Instant::now(),
            version: String::new(),
            latest: None,
            history: History::default(),
            counters: None,
            outside: Outside::default(),
            current: None,
        }));
        let (alive, released) = oneshot::channel();
        let listener = Listener {
            vm: vm.to_owned(),
            sender: channel.sender(),
            session: Session::new(rand::random()),
            decoder: Decoder::default(),
            known: Arc::clone(&known),
        };
        tokio::spawn(listener.run(channel, released));
        Ok(Self { known, _alive: alive })
    }

    /// Notes what the QEMU of this guest has used since the last call.
    pub fn sample(&self, pid: i32, vcpus: u32, memory_mb: u64) {
        let Some(counters) = Counters::of(pid) else { return };
        let (mut known, now) = (self.known.lock(), Instant::now());
        let Some((at, before)) = known.counters.replace((now, counters)) else {
            return;
        };
        known.outside = counters.since(before, now - at, vcpus, memory_mb);
        if known.latest.as_ref().is_none_or(|(at, _)| now - *at > SILENT_AFTER) {
            let used = usage_from(known.outside);
            known.note(used);
        }
    }

    /// The latest report; `None` if there was none.
    pub fn latest(&self) -> Option<message::Telemetry> {
        Some(self.current()).filter(|shown| shown.latest.is_some())
    }

    /// What is known of the last seconds, with or without a report.
    pub fn current(&self) -> message::Telemetry {
        self.known.lock().shown()
    }

    /// The same, with the averages of the last month.
    pub fn with_history(&self) -> message::Telemetry {
        let known = self.known.lock();
        message::Telemetry {
            history: known.history.periods(known.since.elapsed().as_secs()),
            ..known.shown()
        }
    }
}

impl Known {
    fn shown(&self) -> message::Telemetry {
        let age = self.latest.as_ref().map(|(at, _)| at.elapsed()).unwrap_or_default();
        message::Telemetry {
            latest: self.latest.as_ref().map(|(_, report)| report.clone()),
            age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            agent_version: self.version.clone(),
            history: Vec::new(),
            current: self.current.map(|used| period(0, 0, &used, 0)),
        }
    }

    fn note(&mut self, used: Usage) {
        self.history.note(self.since.elapsed().as_secs(), used);
        self.current = Some(used);
    }

    fn learn(&mut self, report: Report) {
        let report = message::bounded(report);
        let now = Instant::now();
        let before = self.latest.as_ref().map(|(at, report)| (report, now - *at));
        self.note(usage(&report, before, self.outside));
        self.latest = Some((now, report));
    }
}

struct Listener {
    vm: String,
    sender: ChannelSender,
    session: Session,
    decoder: Decoder,
    known: Arc<Mutex<Known>>,
}

impl Listener {
    async fn run(mut self, mut channel: Channel, mut released: oneshot::Receiver<()>) {
        loop {
            let incoming = tokio::select! {
                _ = &mut released => break,
                incoming = channel.receive() => incoming,
            };
            let (has_to_ping, pause) = match incoming {
                Some(Incoming::Connected) => {
                    self.session = Session::new(rand::random());
                    (true, Duration::ZERO)
                }
                Some(Incoming::Data(bytes)) => (self.hear(&bytes), PAUSE),
                Some(Incoming::Lost { .. } | Incoming::Disconnected) => continue,
                None => break,
            };
            tokio::select! {
                _ = &mut released => break,
                () = self.answer(has_to_ping, pause) => {}
            }
        }
        channel.close().await;
    }

    /// Returns whether the agent has to be asked who it is.
    fn hear(&mut self, bytes: &[u8]) -> bool {
        self.decoder.push(bytes);
        let mut has_to_ping = false;
        for payload in self.decoder.by_ref() {
            match self.session.hear(&payload) {
                Heard::Hello(hello) => {
                    tracing::debug!(vm = self.vm, ?hello, "plasmavmc-agent connected");
                    let version = Some(hello.version).filter(|version| version.len() <= LONGEST_VERSION);
                    self.known.lock().version = version.unwrap_or_default();
                    has_to_ping = false;
                }
                Heard::Report(report) => self.known.lock().learn(report),
                Heard::Stranger => has_to_ping = true,
                Heard::Nothing => {}
            }
        }
        has_to_ping
    }

    async fn answer(&self, has_to_ping: bool, pause: Duration) {
        if has_to_ping && let Err(error) = self.sender.send(self.session.ping(), SEND_WITHIN).await {
            // A guest without the agent does not read.
            tracing::debug!(vm = self.vm, %error, "failed to send a request to plasmavmc-agent");
        }
        tokio::time::sleep(pause).await;
    }
}

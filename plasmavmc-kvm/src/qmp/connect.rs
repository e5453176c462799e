//! Connects to a socket and prepares the connection for commands.
//!
//! ```text
//!  connect -> greeting -> qmp_capabilities -> ready
//! ```
//! A QEMU that is stopped by a signal accepts the connection but never sends a greeting. The same happens while another
//! client uses the monitor. So the greeting has its own deadline and its own error.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::sync::{broadcast, mpsc, watch};

use super::error::QmpError;
use super::event::QmpEvents;
use super::handle::Qmp;
use super::limits::EVENT_LIMIT;
use super::message::QmpMessage;
use super::refusal::line_excerpt;
use super::task::QmpTask;
use crate::answer::Answer;
use crate::channel::{SocketError, socket};

/// Commands that may wait for the task.
const QUEUE_CAPACITY: usize = 32;
/// How many events a subscriber may be behind before it loses some, which it is informed of. The space is allocated
/// from the start, and a host has hundreds of connections.
const EVENT_CAPACITY: usize = 128;

/// Why connecting failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("cannot reach QEMU's monitor: {0}")]
    Socket(#[from] SocketError),
    #[error(
        "QEMU at {path:?} sent no QMP greeting within {} s: it is stopped or hung, or another \
         client is using its monitor",
        after.as_secs_f32()
    )]
    NoGreeting { path: PathBuf, after: Duration },
    #[error("QEMU at {path:?} exited before sending the QMP greeting")]
    Eof { path: PathBuf },
    #[error("{path:?} is not a QMP monitor: received {line}")]
    NotQmp { path: PathBuf, line: String },
    #[error("the connection to {path:?} was lost before the QMP greeting")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot restrict access to the directory of {path:?}")]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("capability negotiation with QEMU at {path:?} failed: {source}")]
    Negotiation {
        path: PathBuf,
        #[source]
        source: QmpError,
    },
}

/// A new connection. `events` begins with the first event that arrived on it.
#[derive(Debug)]
pub struct QmpConnection {
    pub qmp: Qmp,
    pub events: QmpEvents,
}

/// Connects to the monitor at `path`, reads the greeting, and negotiates capabilities. `timeout` covers all of this.
pub async fn connect(path: &Path, timeout: Duration) -> Result<QmpConnection, ConnectError> {
    connect_and_negotiate(path, json!({}), timeout).await
}

/// Like [`connect`], with out-of-band commands enabled.
pub async fn connect_oob(path: &Path, timeout: Duration) -> Result<QmpConnection, ConnectError> {
    connect_and_negotiate(path, json!({ "enable": ["oob"] }), timeout).await
}

async fn connect_and_negotiate(
    path: &Path,
    capabilities: Value,
    timeout: Duration,
) -> Result<QmpConnection, ConnectError> {
    let deadline = Instant::now() + timeout;
    let stream = socket::connect(path)?;
    let peer_pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
    let greeted = tokio::time::timeout_at(deadline.into(), read_greeting(path, &stream)).await;
    greeted.map_err(|_| ConnectError::NoGreeting {
        path: path.to_owned(),
        after: timeout,
    })??;
    let (requests, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let (events, subscribed) = broadcast::channel(EVENT_CAPACITY);
    let (closed, see_end) = watch::channel(None);
    let qmp = Qmp {
        requests,
        events: events.downgrade(),
        closed: see_end,
        peer_pid,
        freeze_probe: None,
    };
    let task = QmpTask {
        stream,
        requests: receiver,
        events,
        closed,
        logged_strays: 0,
    };
    tokio::spawn(task.run());
    let left = deadline.saturating_duration_since(Instant::now());
    // QEMU executes nothing else before this.
    let negotiated = qmp.execute_raw("qmp_capabilities", capabilities, left).await;
    negotiated.map_err(|source| ConnectError::Negotiation {
        path: path.to_owned(),
        source,
    })?;
    Ok(QmpConnection {
        qmp,
        events: QmpEvents::new(Some(subscribed)),
    })
}

/// Reads the first line. QEMU sends nothing after it until we have sent a command.
async fn read_greeting(path: &Path, stream: &UnixStream) -> Result<(), ConnectError> {
    let path = || path.to_owned();
    let mut greeting = Answer::default();
    let mut buffer = [0; 4096];
    loop {
        let ended = match stream.readable().await.and_then(|()| stream.try_read(&mut buffer)) {
            Ok(0) => return Err(ConnectError::Eof { path: path() }),
            Ok(count) => greeting.append_line(&buffer[..count], EVENT_LIMIT),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {
                return Err(ConnectError::Eof { path: path() });
            }
            Err(source) => return Err(ConnectError::Io { path: path(), source }),
        };
        let line = match ended {
            Ok(None) => continue,
            Ok(Some(_)) if QmpMessage::from_line(greeting.text()) == QmpMessage::Greeting => return Ok(()),
            Ok(Some(_)) => line_excerpt(greeting.text().trim_ascii_end()),
            Err(too_large) => too_large.to_string(),
        };
        return Err(ConnectError::NotQmp { path: path(), line });
    }
}

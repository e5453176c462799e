//! Limits the number of connections of a port and closes the ones that are not used.
//!
//! ```text
//! open ─┬─ a call is under way ─────────────► stays, however quiet it is: a watch, a console
//!       ├─ none for a while ────────────────► closed
//!       └─ none, and there is no more room ─► the one without a call for longest is closed for a new one
//! ```
//! A client that opens connections and leaves them idle therefore cannot lock out others. Nor can one that keeps them
//! busy: an address gets at most half. HTTP/2 and TCP keepalives detect a peer that disappeared silently.
//!
//! Connections that have not authenticated have tighter limits: see [`super::unauthenticated`].
//!
//! What must never happen: an authenticated connection is closed because its active calls are quiet.

use std::any::Any;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::intake::Intake;
use super::unauthenticated::MAX_CALLS;
use crate::transport::{AuthFlag, client_network};

/// How long a connection may be without a call.
#[derive(Debug, Clone, Copy)]
pub struct IdleTimeouts {
    /// Before its first call.
    pub before_first_call: Duration,
    /// After a call.
    pub between_calls: Duration,
}

pub const IDLE_TIMEOUTS: IdleTimeouts = IdleTimeouts {
    before_first_call: Duration::from_secs(30),
    between_calls: Duration::from_secs(300),
};

/// One address gets half of the connections of a port, and at least this many.
const MIN_PER_ADDRESS: usize = 16;

/// All connections, owned by the task that accepts them.
#[derive(Debug)]
pub struct Connections {
    limit: usize,
    open: Vec<(IpAddr, Arc<Connection>)>,
}

/// The state of one connection.
#[derive(Debug)]
pub struct Connection {
    activity: Mutex<ConnectionActivity>,
    /// Cancelled when the connection must close: its slot is needed, or the whole port closes.
    pub close: CancellationToken,
    pub authenticated: AuthFlag,
}

#[derive(Debug)]
struct ConnectionActivity {
    active_calls: usize,
    total_calls: usize,
    /// When the last call ended, or when the connection was opened if there was none.
    idle_since: Instant,
}

impl Connections {
    pub fn new(limit: usize) -> Self {
        let open = Vec::new();
        Self { limit, open }
    }

    /// Admits a new connection. `None` if a limit is reached and every connection that could be evicted has active
    /// calls.
    pub fn admit(&mut self, from: IpAddr, shutdown: &CancellationToken) -> Option<Arc<Connection>> {
        let (from, share) = (client_network(from), (self.limit / 2).max(MIN_PER_ADDRESS));
        if self.open.len() >= share.min(self.limit) {
            // A connection that has ended is referenced only here.
            self.open.retain(|(_, connection)| Arc::strong_count(connection) > 1);
            let has_share = self.open.iter().filter(|(address, _)| *address == from).count() >= share;
            if has_share || self.open.len() >= self.limit {
                let open = self.open.iter().enumerate();
                let open = open.filter(|(_, (address, _))| !has_share || *address == from);
                let idle = open.filter_map(|(index, (_, connection))| Some((connection.idle_since()?, index)));
                let (_, index) = idle.min()?;
                self.open.swap_remove(index).1.close.cancel();
            }
        }
        let connection = Arc::new(Connection::new(shutdown));
        self.open.push((from, Arc::clone(&connection)));
        Some(connection)
    }
}

impl Connection {
    pub fn new(shutdown: &CancellationToken) -> Self {
        Self {
            activity: Mutex::new(ConnectionActivity {
                active_calls: 0,
                total_calls: 0,
                idle_since: Instant::now(),
            }),
            close: shutdown.child_token(),
            authenticated: AuthFlag::default(),
        }
    }

    /// Records a new call. It counts as active until the returned value is dropped.
    pub fn begin_call(self: &Arc<Self>) -> ActiveCall {
        let mut activity = self.activity.lock();
        activity.active_calls += 1;
        activity.total_calls += 1;
        ActiveCall(Arc::clone(self))
    }

    pub fn total_calls(&self) -> usize {
        self.activity.lock().total_calls
    }

    fn idle_since(&self) -> Option<Instant> {
        let activity = self.activity.lock();
        (activity.active_calls == 0).then_some(activity.idle_since)
    }

    /// Returns when the connection has been without a call for too long.
    pub async fn wait_idle_timeout(&self, timeouts: IdleTimeouts) {
        loop {
            let now = Instant::now();
            let until = {
                let activity = self.activity.lock();
                let allowed = if activity.total_calls > 0 {
                    timeouts.between_calls
                } else {
                    timeouts.before_first_call
                };
                let since = if activity.active_calls == 0 {
                    activity.idle_since
                } else {
                    now
                };
                since + allowed
            };
            if until <= now {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }
}

/// Keeps one value of the program until a connection and its calls have ended. Each request has it as an extension.
#[derive(Debug, Clone, Default)]
pub struct ConnectionSlot {
    value: Arc<OnceLock<Box<dyn Any + Send + Sync>>>,
    abort: CancellationToken,
    pub(super) intake: Intake,
}

impl ConnectionSlot {
    pub fn is_empty(&self) -> bool {
        self.value.get().is_none()
    }

    /// Drops the value if the slot has one already.
    pub fn keep(&self, value: impl Any + Send + Sync) {
        self.value.get_or_init(|| Box::new(value));
    }

    pub fn get<T: Any>(&self) -> Option<&T> {
        self.value.get()?.downcast_ref::<T>()
    }

    /// On a client port, `charge` is told how much memory small unread frames keep besides their content, whenever that
    /// changes. The connection is closed if it returns `false`.
    pub fn charge_unread_input_with(&self, charge: impl FnMut(usize) -> bool + Send + 'static) {
        self.intake.charge_with(charge);
    }

    /// Closes the connection at once, and drops what it has not sent.
    pub fn abort(&self) {
        self.abort.cancel();
    }

    pub(super) async fn wait_aborted(&self) {
        self.abort.cancelled().await;
    }
}

/// An active call, from the first byte of the request to the last byte of the response.
#[derive(Debug)]
pub struct ActiveCall(Arc<Connection>);

impl ActiveCall {
    pub fn track_body(self, body: Body) -> TrackedBody {
        TrackedBody { body, _call: self }
    }
}

impl Drop for ActiveCall {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.active_calls -= 1;
        activity.idle_since = Instant::now();
        // Early enough for a client to change to a new connection before this one is no longer read.
        if activity.total_calls >= MAX_CALLS / 2 && !self.0.authenticated.is_set() {
            self.0.close.cancel();
        }
    }
}

/// A response body that is being sent.
#[derive(Debug)]
pub struct TrackedBody {
    body: Body,
    _call: ActiveCall,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests;

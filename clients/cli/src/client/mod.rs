//! Sends requests to a cluster through any server that answers.
//!
//! If a server cannot be reached, breaks the connection, does not answer or returns `UNAVAILABLE`, the next one is
//! tried. Every call that changes something carries a request id, so that a retry at the next server can never apply it
//! twice. The few calls without one are idempotent, but their retry may be refused because the first try has succeeded.
//!
//! Must never: wait without a deadline, or report a call as refused that the cluster may have executed.

mod access;
mod calls;
mod local;
mod server;

use std::any::Any;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use plasmavmc_types::Reason;
use tonic::{Code, Status, Streaming};

use crate::failure::{ErrorResponse, FailedAttempt, Failure, FailureCause};

pub use access::{ServerAccess, choose_server_access};
pub use calls::MAX_RESPONSE_BYTES;
pub use plasmavmc_proto::{StreamingCall, UnaryCall};
pub use server::{Channel, Server, parse_server};

/// How long a response may take by default.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A host that is off does not refuse a connection: it does not answer at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest pause between two rounds over all servers.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A store that restarts, as for new timings, is back within this time. After that, the user needs to hear why it is down.
const STORE_RESTART_TIMEOUT: Duration = Duration::from_secs(5);
const STORE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The servers that one command may use.
#[derive(Debug)]
pub struct Client {
    servers: Vec<Server>,
    /// The server that answered last; it is asked first.
    preferred: AtomicUsize,
    response_timeout: Duration,
}

impl Client {
    /// `servers` has at least one entry: the command line guarantees it.
    pub fn new(servers: Vec<Server>, response_timeout: Duration) -> Self {
        Self {
            servers,
            preferred: AtomicUsize::new(0),
            response_timeout,
        }
    }

    pub fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// Returns the only server of the list. For calls that must reach one specific server.
    pub fn require_single_server(&self, action: &str) -> Result<&Server, Failure> {
        match self.servers.as_slice() {
            [server] => Ok(server),
            servers => Err(Failure::Usage(format!(
                "{action} applies to one host, but {} servers are specified; select one with --server HOST:PORT",
                servers.len()
            ))),
        }
    }

    /// Sends the request to one server after the other until one answers.
    pub async fn call<Q: UnaryCall>(&self, action: &str, request: Q) -> Result<Q::Answer, Failure> {
        self.call_within(action, request, TimeoutBudget::Shared).await
    }

    /// The same for a slow request, such as inspecting a guest. The first reachable server gets all the remaining time,
    /// so that no other server starts the same work.
    pub async fn call_slow<Q: UnaryCall>(&self, action: &str, request: Q) -> Result<Q::Answer, Failure> {
        self.call_slow_within(action, request, self.response_timeout).await
    }

    pub async fn call_slow_within<Q: UnaryCall>(
        &self,
        action: &str,
        request: Q,
        timeout: Duration,
    ) -> Result<Q::Answer, Failure> {
        self.call_within(action, request, TimeoutBudget::AllForFirst(timeout))
            .await
    }

    async fn call_within<Q: UnaryCall>(
        &self,
        action: &str,
        request: Q,
        budget: TimeoutBudget,
    ) -> Result<Q::Answer, Failure> {
        let request_id = request.request_id().map(str::to_owned);
        let repeat_code = calls::refusal_of_repeat(Q::PATH).filter(|_| request_id.is_none());
        let attempt = |channel, limit| erase_response_type(calls::send_unary(request.clone(), channel, limit));
        self.retry(action, request_id, repeat_code, budget, &attempt)
            .await
            .map(downcast_response)
    }

    /// Opens a stream on one server.
    pub async fn open_stream<Q: StreamingCall>(&self, action: &str, request: Q) -> Result<Streaming<Q::Item>, Failure> {
        self.try_servers(action, None, |channel, _| calls::open_stream(request.clone(), channel))
            .await
    }

    /// Connects to the first reachable server, for a call that cannot be retried.
    pub async fn connect(&self, action: &str) -> Result<Channel, Failure> {
        let attempt = |channel, _| std::future::ready(Ok(channel));
        self.try_servers(action, None, attempt).await
    }

    /// Makes an attempt at one server after the other, and starts another round if a server asked for a retry.
    pub async fn try_servers<T, F, A>(&self, action: &str, request_id: Option<String>, attempt: A) -> Result<T, Failure>
    where
        T: 'static,
        A: Fn(Channel, Duration) -> F,
        F: Future<Output = Result<T, Status>>,
    {
        let attempt = |channel, limit| erase_response_type(attempt(channel, limit));
        self.retry(action, request_id, None, TimeoutBudget::Shared, &attempt)
            .await
            .map(downcast_response)
    }

    /// The only retry loop. It does not know the type of the answer, so it is compiled once and not for every call.
    async fn retry(
        &self,
        action: &str,
        request_id: Option<String>,
        repeat_code: Option<Code>,
        budget: TimeoutBudget,
        attempt: &AttemptFn<'_, '_>,
    ) -> Result<AnyResponse, Failure> {
        let started = Instant::now();
        let timeout = match budget {
            TimeoutBudget::Shared => self.response_timeout,
            TimeoutBudget::AllForFirst(timeout) => timeout,
        };
        let mut unanswered_by = None;
        loop {
            let mut tried = Vec::new();
            for nth in 0..self.servers.len() {
                let index = (self.preferred.load(Ordering::Relaxed) + nth) % self.servers.len();
                let left = timeout.saturating_sub(started.elapsed());
                if left.is_zero() && nth > 0 {
                    break;
                }
                let share = match budget {
                    TimeoutBudget::Shared => left / u32::try_from(self.servers.len() - nth).unwrap_or(1),
                    TimeoutBudget::AllForFirst(_) => left,
                };
                let server = &self.servers[index];
                match try_server(server, share, attempt).await {
                    Ok(answer) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(answer);
                    }
                    Err(AttemptError::Final(status)) => {
                        return Err(match unanswered_by.filter(|_| Some(status.code()) == repeat_code) {
                            Some(first) => refused_repeat(action, &status, first),
                            None => Failure::from_status(action, &status),
                        });
                    }
                    Err(AttemptError::Retryable(cause)) => {
                        unanswered_by = unanswered_by.or(may_have_executed(&cause).then_some(server));
                        let server = server.to_string();
                        tried.push(FailedAttempt { server, cause });
                    }
                }
            }
            let left = timeout.saturating_sub(started.elapsed());
            match retry_delay(&tried, started.elapsed()).filter(|pause| *pause < left) {
                Some(pause) => tokio::time::sleep(pause).await,
                None => {
                    return Err(Failure::NoServerAvailable {
                        action: action.to_owned(),
                        tried,
                        request_id,
                    });
                }
            }
        }
    }
}

fn may_have_executed(cause: &FailureCause) -> bool {
    match cause {
        FailureCause::ConnectionLost(_) | FailureCause::TimedOut(_) => true,
        FailureCause::Unavailable(answer) => answer.code == Code::DeadlineExceeded,
        FailureCause::NotLoggedIn | FailureCause::NeedsRoot | FailureCause::Unreachable(_) => false,
    }
}

/// This is not taken for a success, because the name may also be mistyped.
fn refused_repeat(action: &str, status: &Status, first: &Server) -> Failure {
    let mut answer = Box::new(ErrorResponse::from_status(status));
    answer.message += &format!(". The request may have succeeded: {first} got it first, and did not answer");
    answer.reason = Reason::OutcomeUnknown.to_string();
    let action = action.to_owned();
    Failure::Rejected { action, answer }
}

/// How the remaining time is divided between the servers that have not been tried in this round.
#[derive(Clone, Copy)]
enum TimeoutBudget {
    Shared,
    AllForFirst(Duration),
}

type AnyResponse = Box<dyn Any>;
type CallFuture<'call> = LocalBoxFuture<'call, Result<AnyResponse, Status>>;
type AttemptFn<'a, 'call> = dyn Fn(Channel, Duration) -> CallFuture<'call> + 'a;

fn erase_response_type<'call, T: 'static>(call: impl Future<Output = Result<T, Status>> + 'call) -> CallFuture<'call> {
    Box::pin(async move { call.await.map(|answer| Box::new(answer) as AnyResponse) })
}

fn downcast_response<T: 'static>(answer: AnyResponse) -> T {
    *answer
        .downcast()
        .expect("the retry loop returns what the attempt has boxed")
}

/// Why an attempt failed.
enum AttemptError {
    /// The answer of the cluster: another server would return the same.
    Final(Status),
    Retryable(FailureCause),
}

async fn try_server(
    server: &Server,
    limit: Duration,
    attempt: &AttemptFn<'_, '_>,
) -> Result<AnyResponse, AttemptError> {
    let started = Instant::now();
    let channel = server.channel(limit.min(CONNECT_TIMEOUT)).await;
    let channel = channel.map_err(AttemptError::Retryable)?;
    let left = limit.saturating_sub(started.elapsed());
    let Ok(result) = tokio::time::timeout(left, attempt(channel, left)).await else {
        server.disconnect().await;
        return Err(AttemptError::Retryable(FailureCause::TimedOut(left)));
    };
    match result {
        Ok(answer) => Ok(answer),
        Err(status) => {
            let error = classify_status(status, left);
            if matches!(error, AttemptError::Retryable(FailureCause::ConnectionLost(_))) {
                server.disconnect().await;
            }
            Err(error)
        }
    }
}

/// Separates errors of the cluster from errors of the connection: only the latter have a local cause.
fn classify_status(status: Status, limit: Duration) -> AttemptError {
    let is_local = std::error::Error::source(&status).is_some();
    let unavailable = || FailureCause::Unavailable(ErrorResponse::from_status(&status));
    AttemptError::Retryable(match status.code() {
        _ if is_local && status.message().contains("Timeout expired") => FailureCause::TimedOut(limit),
        _ if is_local => FailureCause::ConnectionLost(root_cause(&status)),
        // A member that is cut off from the cluster runs into its deadline, while other members answer at once.
        Code::Unavailable | Code::DeadlineExceeded => unavailable(),
        Code::ResourceExhausted if is_overloaded(&status) => unavailable(),
        Code::FailedPrecondition if ErrorResponse::from_status(&status).is(Reason::Witness) => unavailable(),
        _ => return AttemptError::Final(status),
    })
}

/// Whether this server has too many clients or requests, as opposed to a full cluster. A server that refuses a
/// whole connection does not send one of the cluster's reasons.
fn is_overloaded(status: &Status) -> bool {
    let answer = ErrorResponse::from_status(status);
    let of_server = [Reason::TooMany, Reason::TooManyConsoles, Reason::TooManyRequests];
    answer.reason.is_empty() || of_server.iter().any(|reason| answer.is(*reason))
}

/// The innermost cause says what happened; the outer ones only say that something failed.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

/// Another round makes sense only if a server said when it can answer again, or if its store may only be restarting.
fn retry_delay(tried: &[FailedAttempt], waited: Duration) -> Option<Duration> {
    let delays = tried.iter().filter_map(|tried| match &tried.cause {
        FailureCause::Unavailable(answer) if answer.is(Reason::StoreUnavailable) => {
            (waited < STORE_RESTART_TIMEOUT).then_some(STORE_RETRY_DELAY)
        }
        FailureCause::Unavailable(answer) => answer.retry_after,
        _ => None,
    });
    delays
        .min()
        .map(|pause| pause.clamp(Duration::from_millis(50), MAX_RETRY_DELAY))
}

/// Whether the connection broke, as opposed to a timeout or an error that the server has sent.
pub fn is_connection_lost(status: &Status) -> bool {
    matches!(
        classify_status(status.clone(), Duration::ZERO),
        AttemptError::Retryable(FailureCause::ConnectionLost(_))
    )
}

/// Whether a stream that ended with this status can continue at another server.
pub fn is_retryable(status: &Status) -> bool {
    matches!(
        classify_status(status.clone(), Duration::ZERO),
        AttemptError::Retryable(_)
    )
}

#[cfg(test)]
mod tests;

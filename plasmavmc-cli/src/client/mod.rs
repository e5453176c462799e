//! Sends requests to a cluster through any server that answers.
//!
//! If a server cannot be reached, breaks the connection, does not answer or returns `UNAVAILABLE`, the next one is
//! tried. Every call that changes something carries a request id, so that a retry at the next server can never apply it
//! twice. The few calls without one are idempotent.
//!
//! Must never: wait without a deadline, or report a call as refused that the cluster may have executed.

mod access;
mod calls;
mod server;

use std::any::Any;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use tonic::{Code, Status, Streaming};

use crate::failure::{Answer, Failure, Tried, Why};

pub use access::{Access, access_to};
pub use calls::{Ask, Follow, LARGEST_ANSWER};
pub use server::{Channel, Server, parse_server};

/// How long a response may take by default.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// A host that is off does not refuse a connection: it does not answer at all.
const CONNECT_WITHIN: Duration = Duration::from_secs(3);
/// The longest pause between two rounds over all servers.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The servers that one command may use.
#[derive(Debug)]
pub struct Client {
    servers: Vec<Server>,
    /// The server that answered last; it is asked first.
    preferred: AtomicUsize,
    answer_within: Duration,
}

impl Client {
    /// `servers` has at least one entry: the command line guarantees it.
    pub fn new(servers: Vec<Server>, answer_within: Duration) -> Self {
        Self {
            servers,
            preferred: AtomicUsize::new(0),
            answer_within,
        }
    }

    pub fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// Returns the only server of the list. For calls that must reach one specific server.
    pub fn only_server(&self, doing: &str) -> Result<&Server, Failure> {
        match self.servers.as_slice() {
            [server] => Ok(server),
            servers => Err(Failure::Usage(format!(
                "{doing} applies to one host, but {} servers are specified; select one with \
                 --server HOST:PORT",
                servers.len()
            ))),
        }
    }

    /// Sends the request to one server after the other until one answers.
    pub async fn ask<Q: Ask>(&self, doing: &str, request: Q) -> Result<Q::Answer, Failure> {
        let request_id = request.request_id().map(str::to_owned);
        self.go_round(doing, request_id, |channel, limit| request.clone().send(channel, limit))
            .await
    }

    /// The same for a request that a server works on for some time, such as a look into a guest. The first server that
    /// can be reached gets all the time that is left, so that no other one begins the same work.
    pub async fn ask_patiently<Q: Ask>(&self, doing: &str, request: Q) -> Result<Q::Answer, Failure> {
        let request_id = request.request_id().map(str::to_owned);
        let attempt = |channel, limit| boxed(request.clone().send(channel, limit));
        self.retry(doing, request_id, Budget::AllForFirst, &attempt)
            .await
            .map(unboxed)
    }

    /// Opens a stream on one server.
    pub async fn follow<Q: Follow>(&self, doing: &str, request: Q) -> Result<Streaming<Q::Item>, Failure> {
        self.go_round(doing, None, |channel, _| request.clone().open(channel))
            .await
    }

    /// Makes an attempt at one server after the other, and starts another round if a server asked for a retry.
    pub async fn go_round<T, F, A>(&self, doing: &str, request_id: Option<String>, attempt: A) -> Result<T, Failure>
    where
        T: 'static,
        A: Fn(Channel, Duration) -> F,
        F: Future<Output = Result<T, Status>>,
    {
        let attempt = |channel, limit| boxed(attempt(channel, limit));
        self.retry(doing, request_id, Budget::Shared, &attempt)
            .await
            .map(unboxed)
    }

    /// The only retry loop. It does not know the type of the answer, so it is compiled once and not for every call.
    async fn retry(
        &self,
        doing: &str,
        request_id: Option<String>,
        budget: Budget,
        attempt: &Attempt<'_, '_>,
    ) -> Result<AnyAnswer, Failure> {
        let begun = Instant::now();
        loop {
            let mut tried = Vec::new();
            for nth in 0..self.servers.len() {
                let index = (self.preferred.load(Ordering::Relaxed) + nth) % self.servers.len();
                let left = self.answer_within.saturating_sub(begun.elapsed());
                if left.is_zero() && nth > 0 {
                    break;
                }
                let share = match budget {
                    Budget::Shared => left / u32::try_from(self.servers.len() - nth).unwrap_or(1),
                    Budget::AllForFirst => left,
                };
                let server = &self.servers[index];
                match attempt_on(server, share, attempt).await {
                    Ok(answer) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(answer);
                    }
                    Err(Setback::Final(status)) => return Err(Failure::refused(doing, &status)),
                    Err(Setback::Next(why)) => tried.push(Tried {
                        server: server.to_string(),
                        why,
                    }),
                }
            }
            let left = self.answer_within.saturating_sub(begun.elapsed());
            match wait_asked_for(&tried).filter(|pause| *pause < left) {
                Some(pause) => tokio::time::sleep(pause).await,
                None => {
                    return Err(Failure::Nobody {
                        doing: doing.to_owned(),
                        tried,
                        request_id,
                    });
                }
            }
        }
    }
}

/// How the remaining time is divided between the servers that have not been tried in this round.
#[derive(Clone, Copy)]
enum Budget {
    Shared,
    AllForFirst,
}

type AnyAnswer = Box<dyn Any>;
type Call<'call> = LocalBoxFuture<'call, Result<AnyAnswer, Status>>;
type Attempt<'a, 'call> = dyn Fn(Channel, Duration) -> Call<'call> + 'a;

fn boxed<'call, T: 'static>(call: impl Future<Output = Result<T, Status>> + 'call) -> Call<'call> {
    Box::pin(async move { call.await.map(|answer| Box::new(answer) as AnyAnswer) })
}

fn unboxed<T: 'static>(answer: AnyAnswer) -> T {
    *answer
        .downcast()
        .expect("the retry loop returns what the attempt has boxed")
}

/// Why an attempt failed.
enum Setback {
    /// The answer of the cluster: another server would return the same.
    Final(Status),
    Next(Why),
}

async fn attempt_on(server: &Server, limit: Duration, attempt: &Attempt<'_, '_>) -> Result<AnyAnswer, Setback> {
    let begun = Instant::now();
    let channel = server.channel(limit.min(CONNECT_WITHIN)).await;
    let channel = channel.map_err(Setback::Next)?;
    let left = limit.saturating_sub(begun.elapsed());
    let Ok(result) = tokio::time::timeout(left, attempt(channel, left)).await else {
        server.forget().await;
        return Err(Setback::Next(Why::Silent(left)));
    };
    match result {
        Ok(answer) => Ok(answer),
        Err(status) => {
            let setback = judge(status, left);
            if matches!(setback, Setback::Next(Why::Broken(_))) {
                server.forget().await;
            }
            Err(setback)
        }
    }
}

/// Separates errors of the cluster from errors of the connection: only the latter have a local cause.
fn judge(status: Status, limit: Duration) -> Setback {
    let is_local = std::error::Error::source(&status).is_some();
    match status.code() {
        _ if is_local && status.message().contains("Timeout expired") => Setback::Next(Why::Silent(limit)),
        _ if is_local => Setback::Next(Why::Broken(causes(&status))),
        // A member that is cut off from the cluster runs into its deadline, while other members answer at once.
        Code::Unavailable | Code::DeadlineExceeded => Setback::Next(Why::Cannot(Answer::of(&status))),
        Code::ResourceExhausted if has_no_room(&status) => Setback::Next(Why::Cannot(Answer::of(&status))),
        _ => Setback::Final(status),
    }
}

/// Whether this server has too many clients, watches or requests, as opposed to a full cluster. A server that refuses a
/// whole connection does not send one of the cluster's reasons.
fn has_no_room(status: &Status) -> bool {
    let reason = Answer::of(status).reason;
    let of_server = [
        "",
        "TOO_MANY",
        "TOO_MANY_WATCHES",
        "TOO_MANY_CONSOLES",
        "TOO_MANY_REQUESTS",
    ];
    of_server.contains(&reason.as_str())
}

/// The innermost cause says what happened; the outer ones only say that something failed.
fn causes(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

/// Another round makes sense only if a server said when it can answer again.
fn wait_asked_for(tried: &[Tried]) -> Option<Duration> {
    let asked = tried.iter().filter_map(|tried| match &tried.why {
        Why::Cannot(answer) => answer.retry_after,
        _ => None,
    });
    asked
        .min()
        .map(|pause| pause.clamp(Duration::from_millis(50), MAX_PAUSE))
}

/// Whether a stream that ended with this status can continue at another server.
pub fn may_go_on(status: &Status) -> bool {
    matches!(judge(status.clone(), Duration::ZERO), Setback::Next(_))
}

#[cfg(test)]
mod tests;

//! Retries: decides which errors are worth another attempt, on which member, and when.

use std::future::Future;
use std::time::Duration;

use rand::RngExt;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::Client;
use crate::kv::KvError;
use crate::wire::{CallKind, error_from_status};

/// The backoff applies after each round in which every member was tried once.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// A shorter attempt could only replace a known error by a timeout.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(50);

/// Why a call failed.
#[derive(Debug)]
pub(super) struct CallFailure {
    pub(super) error: KvError,
    /// The status that the last member returned, if it responded.
    pub(super) status: Option<Status>,
}

impl CallFailure {
    /// Sets the waiting time of a timeout to that of all attempts, not only the last one.
    fn with_elapsed(mut self, started: Instant) -> Self {
        if let (KvError::Timeout { waited_ms, .. }, None) = (&mut self.error, &self.status) {
            *waited_ms = started.elapsed().as_millis() as u64;
        }
        self
    }
}

impl From<CallFailure> for KvError {
    fn from(failure: CallFailure) -> Self {
        failure.error
    }
}

impl Client {
    /// Makes a call within the client's timeout.
    pub(super) async fn call<T, Fut>(&self, kind: CallKind, send: impl Fn(Channel) -> Fut) -> Result<T, CallFailure>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let timeout = self.inner.options.timeout;
        self.call_with_timeout(timeout, kind, |_| false, send).await
    }

    /// Makes a call within a timeout. `or_retry` selects additional errors that are worth a retry for this call.
    pub(super) async fn call_with_timeout<T, Fut>(
        &self,
        timeout: Duration,
        kind: CallKind,
        or_retry: impl Fn(&KvError) -> bool,
        send: impl Fn(Channel) -> Fut,
    ) -> Result<T, CallFailure>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let endpoints = &self.inner.endpoints;
        let started = Instant::now();
        let deadline = started + timeout;
        let mut backoff = RetryBackoff::default();
        let mut attempts = 0;
        loop {
            attempts += 1;
            let chosen = endpoints.preferred();
            let outcome = self
                .attempt(deadline, kind, chosen.address, send(chosen.channel.clone()))
                .await;
            let failure = match outcome {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            if !failure.error.is_retryable() && !or_retry(&failure.error) {
                return Err(failure);
            }
            endpoints.rotate_from(&chosen);
            let round_ends = attempts % endpoints.count() == 0;
            // Do not retry when the members are overloaded.
            if round_ends && matches!(failure.error, KvError::Overloaded { .. } | KvError::TooMany { .. }) {
                return Err(failure);
            }
            if round_ends {
                let wake = Instant::now() + backoff.next();
                if wake + MIN_ATTEMPT_TIME >= deadline {
                    return Err(failure.with_elapsed(started));
                }
                sleep_until(wake).await;
            }
            if Instant::now() >= deadline {
                return Err(failure.with_elapsed(started));
            }
        }
    }

    async fn attempt<T>(
        &self,
        deadline: Instant,
        kind: CallKind,
        address: &str,
        answer: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CallFailure> {
        let started = Instant::now();
        // A hung read is retried on another member in time. A hung write may have been applied, so abandoning it early
        // gains nothing.
        let until = match kind {
            CallKind::Read => deadline.min(started + self.inner.options.read_attempt_timeout),
            CallKind::Write => deadline,
        };
        match timeout_at(until, answer).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(CallFailure {
                error: with_address(error_from_status(&status, kind), address),
                status: Some(status),
            }),
            Err(_) => {
                let waited_ms = started.elapsed().as_millis() as u64;
                let error = match kind {
                    CallKind::Read => KvError::Timeout {
                        waited_ms,
                        reason: format!("{address} did not respond"),
                    },
                    CallKind::Write => KvError::OutcomeUnknown {
                        reason: format!("{address} did not respond within {waited_ms} ms"),
                    },
                };
                Err(CallFailure { error, status: None })
            }
        }
    }
}

/// Adds the member's address to an error where that helps.
fn with_address(error: KvError, address: &str) -> KvError {
    match error {
        KvError::Unavailable { reason } => KvError::Unavailable {
            reason: format!("{address}: {reason}"),
        },
        KvError::OutcomeUnknown { reason } => KvError::OutcomeUnknown {
            reason: format!("{address}: {reason}"),
        },
        other => other,
    }
}

/// Exponential backoff with jitter, so that clients do not all retry at once.
#[derive(Debug)]
pub(super) struct RetryBackoff {
    max_delay: Duration,
}

impl Default for RetryBackoff {
    fn default() -> Self {
        Self {
            max_delay: INITIAL_BACKOFF,
        }
    }
}

impl RetryBackoff {
    pub(super) fn next(&mut self) -> Duration {
        let pause = self.max_delay.mul_f64(rand::rng().random_range(0.5..=1.0));
        self.max_delay = (self.max_delay * 2).min(MAX_BACKOFF);
        pause
    }
}

impl KvError {
    /// Whether the same call may succeed on another member or a little later. Such a call has certainly not been
    /// carried out.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            KvError::NoLeader { .. }
                | KvError::Timeout { .. }
                | KvError::Unavailable { .. }
                | KvError::Overloaded { .. }
                | KvError::TooMany { .. }
        )
    }
}

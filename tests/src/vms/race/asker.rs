//! One client of the race: it calls random nodes, repeats calls without a response, and records the answers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use plasmavmc_proto::api::{Operation, operation};
use rand::RngExt;
use rand::rngs::StdRng;
use tonic::{Code, Status};

use super::history::CallRecord;
use crate::lab::cluster::client::is_finished;
use crate::lab::cluster::{Client, code_and_reason, is_outcome_unknown, until};

/// Long enough for elections and slow machines.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The probability that a client cancels a call and repeats it elsewhere. The first call may have been executed, may
/// still run, or may never have arrived.
const CANCEL_PROBABILITY: f64 = 0.1;
const CANCEL_DELAY_US: std::ops::Range<u64> = 100..30_000;
/// The probability that an answered call is repeated.
const REPEAT_PROBABILITY: f64 = 0.05;

pub struct RaceClient {
    pub number: u64,
    pub random: StdRng,
    pub calls: u64,
    pub retries: u64,
    pub answers: BTreeMap<String, u64>,
    pub slowest: Duration,
    clients: Vec<Client>,
    begun: Instant,
    events: Vec<CallRecord>,
    /// Ids of the shared VMs, newest last.
    pub known: Vec<String>,
}

/// A refusal: code and reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub code: Code,
    pub reason: String,
    pub text: String,
}

impl From<&Status> for Refusal {
    fn from(status: &Status) -> Self {
        let (code, reason) = code_and_reason(status);
        Self {
            code,
            reason,
            text: status.message().to_owned(),
        }
    }
}

/// An answer, with the times of the call and of the answer.
pub struct TimedResponse<T> {
    pub call_ns: u64,
    pub return_ns: u64,
    pub answer: Result<T, Refusal>,
}

impl RaceClient {
    pub fn new(number: u64, clients: Vec<Client>, random: StdRng, begun: Instant) -> Self {
        Self {
            number,
            random,
            calls: 0,
            retries: 0,
            answers: BTreeMap::new(),
            slowest: Duration::ZERO,
            clients,
            begun,
            events: Vec::new(),
            known: Vec::new(),
        }
    }

    /// A unique request id.
    pub fn request_id(&self) -> String {
        format!("race-{}-{}", self.number, self.calls)
    }

    pub fn record_event(&mut self, event: CallRecord) {
        self.events.push(event);
    }

    pub fn into_events(self) -> Vec<CallRecord> {
        self.events
    }

    /// Repeats the call until there is an answer. `is_idempotent`: the request has an id, or changes nothing.
    pub async fn call_with_retries<T: PartialEq + std::fmt::Debug>(
        &mut self,
        what: &str,
        mut call: impl AsyncFnMut(Client) -> Result<T, Status>,
    ) -> Result<TimedResponse<T>> {
        self.calls += 1;
        let call_ns = self.now();
        let begun = Instant::now();
        loop {
            let node = self.random.random_range(0..self.clients.len());
            let asked = call(self.clients[node].clone());
            let answer = if self.random.random_bool(CANCEL_PROBABILITY) {
                let patience = Duration::from_micros(self.random.random_range(CANCEL_DELAY_US));
                let answer = tokio::time::timeout(patience, asked).await;
                answer.unwrap_or_else(|_| Err(Status::cancelled("the client hung up")))
            } else {
                asked.await
            };
            match answer {
                Err(status) if is_outcome_unknown(&status) => {
                    if begun.elapsed() > RETRY_TIMEOUT {
                        bail!("{what}: no answer within {RETRY_TIMEOUT:?}: {status}");
                    }
                    self.retries += 1;
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                answer => {
                    self.slowest = self.slowest.max(begun.elapsed());
                    let answer = answer.map_err(|status| Refusal::from(&status));
                    let told = answer.as_ref().map_or_else(
                        |refusal| format!("{:?} {}", refusal.code, refusal.reason),
                        |_| "ok".to_owned(),
                    );
                    *self.answers.entry(format!("{what}: {told}")).or_default() += 1;
                    return Ok(TimedResponse {
                        call_ns,
                        return_ns: self.now(),
                        answer,
                    });
                }
            }
        }
    }

    /// Makes a call with a request id, and sometimes repeats it: both answers must be about the same object.
    pub async fn call_idempotent<T: PartialEq + std::fmt::Debug>(
        &mut self,
        what: &str,
        mut call: impl AsyncFnMut(Client) -> Result<T, Status>,
        identity: impl Fn(&T) -> String,
    ) -> Result<TimedResponse<T>> {
        let first = self.call_with_retries(what, &mut call).await?;
        if self.random.random_bool(REPEAT_PROBABILITY)
            && let Ok(answer) = &first.answer
        {
            let again = self.call_with_retries(&format!("{what} again"), &mut call).await?;
            match &again.answer {
                Ok(again) if identity(again) == identity(answer) => {}
                other => bail!("{what}: repeated under its id, answered {other:?} after {answer:?}"),
            }
        }
        Ok(first)
    }

    /// Waits until an operation ends whose call returned earlier. `Err` contains the reason of its failure.
    pub async fn until_operation_ends(&mut self, operation: Operation) -> Result<Result<(), Refusal>> {
        let mut ended = operation;
        if !is_finished(&ended) {
            let client = self.clients[0].clone();
            let id = ended.id.clone();
            ended = until(&format!("operation {id} to end"), RETRY_TIMEOUT, async || {
                let operation = client.operation(&id).await.map_err(|status| status.to_string())?;
                if is_finished(&operation) {
                    Ok(operation)
                } else {
                    Err(format!("{operation:?}"))
                }
            })
            .await?;
        }
        if ended.state() == operation::State::Done {
            return Ok(Ok(()));
        }
        let error = ended.error.clone().unwrap_or_default();
        let code = Code::from(i32::try_from(error.code)?);
        *self
            .answers
            .entry(format!("{} ended: {code:?} {}", ended.kind, error.reason))
            .or_default() += 1;
        Ok(Err(Refusal {
            code,
            reason: error.reason,
            text: error.message,
        }))
    }

    /// Time since the start of the race.
    pub fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

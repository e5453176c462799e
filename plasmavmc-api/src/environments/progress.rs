//! How far each change of an environment is. Changes wait here for those that they need, and clients follow them all.
//!
//! Must never: let the work wait for a client. One that reads slowly misses states in between, but never the last one.

use std::collections::VecDeque;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use plasmavmc_core::environments::plan::{After, Until};
use plasmavmc_proto::api::apply_environment_response::State;
use plasmavmc_proto::api::{ApplyEnvironmentResponse, OperationError};
use tokio::sync::watch;
use tonic::Status;
use tonic_types::StatusExt;

use crate::error::ApiError;
use crate::shares::Share;

/// The state of all changes.
#[derive(Debug)]
pub struct Progress(watch::Sender<Latest>);

#[derive(Debug, Default)]
struct Latest {
    /// Increases with everything that clients see.
    version: u64,
    changes: Vec<Told>,
    /// Set once nothing follows.
    end: Option<Result<(), Status>>,
}

#[derive(Debug, Clone)]
struct Told {
    version: u64,
    is_made: bool,
    state: State,
    text: String,
    error: Option<OperationError>,
}

impl Told {
    fn has(&self, until: Until) -> bool {
        self.state == State::Done || (self.is_made && until == Until::Made)
    }

    fn has_failed(&self) -> bool {
        matches!(self.state, State::Failed | State::Skipped)
    }
}

/// An error, as operations have it.
pub fn error_of(status: &Status) -> OperationError {
    let details = status.get_error_details();
    OperationError {
        code: u32::try_from(i32::from(status.code())).unwrap_or_default(),
        reason: details.error_info().map(|info| info.reason.clone()).unwrap_or_default(),
        message: status.message().to_owned(),
    }
}

impl Progress {
    pub fn of(changes: usize) -> Self {
        let waits = Told {
            version: 0,
            is_made: false,
            state: State::Waiting,
            text: String::new(),
            error: None,
        };
        Self(watch::Sender::new(Latest {
            changes: vec![waits; changes],
            ..Latest::default()
        }))
    }

    fn change(&self, change: usize, edit: impl FnOnce(&mut Told)) {
        self.0.send_modify(|latest| {
            latest.version += 1;
            let version = latest.version;
            if let Some(told) = latest.changes.get_mut(change) {
                edit(told);
                told.version = version;
            }
        });
    }

    pub fn tell(&self, change: usize, state: State, text: impl Into<String>) {
        let text = text.into();
        let is_news = |told: &Told| told.state != state || told.text != text;
        if self.0.borrow().changes.get(change).is_some_and(is_news) {
            self.change(change, |told| (told.state, told.text) = (state, text));
        }
    }

    /// Says that the object exists now.
    pub fn made(&self, change: usize) {
        self.change(change, |told| told.is_made = true);
    }

    /// `output`: what a script wrote last.
    pub fn fail(&self, change: usize, status: &Status, output: String) {
        let error = error_of(status);
        self.change(change, |told| {
            (told.state, told.text) = (State::Failed, output);
            told.error = Some(error);
        });
    }

    /// Waits for the changes that have to come first. If one of them fails, returns it.
    pub async fn ready(&self, after: &[After]) -> Result<(), usize> {
        let verdict = |latest: &Latest| {
            let lacks = |after: &&After| !latest.changes[after.change].has(after.until);
            let mut lacking = after.iter().filter(lacks).peekable();
            if lacking.peek().is_none() {
                return Some(Ok(()));
            }
            let failed = lacking.find(|after| latest.changes[after.change].has_failed());
            failed.map(|after| Err(after.change))
        };
        let mut latest = self.0.subscribe();
        let settled = latest.wait_for(|latest| verdict(latest).is_some()).await;
        // It is only an error if the sender is gone, which lives as long as this call.
        settled.ok().and_then(|latest| verdict(&latest)).unwrap_or(Ok(()))
    }

    /// How many changes have ended.
    pub fn ended(&self) -> usize {
        let latest = self.0.borrow();
        let ended = latest.changes.iter().filter(|told| told.state >= State::Done);
        ended.count()
    }

    /// The changes that have failed themselves, with the reasons.
    pub fn failures(&self) -> Vec<(usize, String)> {
        let latest = self.0.borrow();
        let failed = latest.changes.iter().enumerate();
        let failed = failed.filter_map(|(change, told)| Some((change, told.error.as_ref()?.message.clone())));
        failed.collect()
    }

    /// Ends the streams of all clients.
    pub fn end(&self, end: Result<(), Status>) {
        self.0.send_modify(|latest| latest.end = Some(end));
    }

    /// Everything from now on, for one client.
    pub fn follow(
        &self,
        first: ApplyEnvironmentResponse,
        permit: Share,
    ) -> BoxStream<'static, Result<ApplyEnvironmentResponse, Status>> {
        let follower = Follower {
            latest: self.0.subscribe(),
            seen: 0,
            waiting: [Ok(first)].into(),
            is_over: false,
            _permit: permit,
        };
        let next = |mut follower: Follower| async move { Some((follower.next().await?, follower)) };
        stream::unfold(follower, next).boxed()
    }
}

struct Follower {
    latest: watch::Receiver<Latest>,
    /// The version that was sent last.
    seen: u64,
    waiting: VecDeque<Result<ApplyEnvironmentResponse, Status>>,
    is_over: bool,
    _permit: Share,
}

impl Follower {
    async fn next(&mut self) -> Option<Result<ApplyEnvironmentResponse, Status>> {
        loop {
            if let Some(next) = self.waiting.pop_front() {
                return Some(next);
            }
            if self.is_over {
                return None;
            }
            self.take_news();
            if self.waiting.is_empty() && !self.is_over && self.latest.changed().await.is_err() {
                self.is_over = true;
                return Some(Err(ApiError::Stopping.into()));
            }
        }
    }

    fn take_news(&mut self) {
        let latest = self.latest.borrow_and_update();
        for (change, told) in (0..).zip(&latest.changes) {
            if told.version <= self.seen {
                continue;
            }
            self.waiting.push_back(Ok(ApplyEnvironmentResponse {
                change,
                state: told.state.into(),
                text: told.text.clone(),
                error: told.error.clone(),
                ..Default::default()
            }));
        }
        self.seen = latest.version;
        if let Some(end) = &latest.end {
            self.is_over = true;
            self.waiting.extend(end.clone().err().map(Err));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::shares::Stock;

    #[tokio::test]
    async fn a_slow_client_gets_the_last_state_of_each_change_and_the_end() {
        let progress = Progress::of(2);
        let permit = Stock::of(2).take(None).unwrap();
        let mut client = progress.follow(ApplyEnvironmentResponse::default(), permit);
        assert!(client.next().await.unwrap().is_ok());
        assert!(client.next().now_or_never().is_none());
        for step in 0..1000 {
            progress.tell(0, State::Running, format!("step {step}"));
        }
        progress.tell(0, State::Done, "");
        progress.fail(1, &Status::aborted("no"), String::new());
        progress.end(Err(Status::aborted("one has failed")));
        let rest: Vec<_> = client.collect().await;
        let told = |index: usize| rest[index].as_ref().map(|told| (told.change, told.state())).unwrap();
        assert_eq!(rest.len(), 3);
        assert_eq!((told(0), told(1)), ((0, State::Done), (1, State::Failed)));
        assert_eq!(rest[2].as_ref().unwrap_err().message(), "one has failed");
    }

    #[tokio::test]
    async fn a_change_begins_when_those_before_it_are_there_and_not_if_one_fails() {
        let progress = Progress::of(3);
        let after = [(0, Until::Made), (1, Until::Done)].map(|(change, until)| After { change, until });
        assert!(progress.ready(&after).now_or_never().is_none());
        progress.made(0);
        progress.made(1);
        assert!(progress.ready(&after).now_or_never().is_none());
        progress.tell(1, State::Done, "");
        assert_eq!(progress.ready(&after).await, Ok(()));
        // It exists, although its start has failed since.
        progress.fail(0, &Status::aborted("no"), String::new());
        assert_eq!(progress.ready(&after).await, Ok(()));
        let done = [After {
            change: 0,
            until: Until::Done,
        }];
        assert_eq!(progress.ready(&done).await, Err(0));
    }
}

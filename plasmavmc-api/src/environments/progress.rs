//! The progress of each change of an environment. Changes wait here for their prerequisites, and clients subscribe to
//! all of them.
//!
//! Must never: let the work wait for a client. One that reads slowly misses states in between, but never the last one.

use std::collections::VecDeque;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use plasmavmc_core::environments::plan::{ChangeStage, Prerequisite};
use plasmavmc_proto::api::apply_environment_response::State;
use plasmavmc_proto::api::{ApplyEnvironmentResponse, OperationError};
use tokio::sync::watch;
use tonic::Status;
use tonic_types::StatusExt;

use crate::error::ApiError;

/// The state of all changes.
#[derive(Debug)]
pub struct ApplyTracker(watch::Sender<ApplyTrackerState>);

#[derive(Debug, Default)]
struct ApplyTrackerState {
    /// Increases with everything that clients see.
    version: u64,
    changes: Vec<ChangeStatus>,
    /// Set once nothing follows.
    end: Option<Result<(), Status>>,
}

#[derive(Debug, Clone)]
struct ChangeStatus {
    version: u64,
    is_created: bool,
    state: State,
    text: String,
    error: Option<OperationError>,
}

impl ChangeStatus {
    fn has_reached_stage(&self, until: ChangeStage) -> bool {
        self.state == State::Done || (self.is_created && until == ChangeStage::Created)
    }

    fn has_failed(&self) -> bool {
        matches!(self.state, State::Failed | State::Skipped)
    }
}

/// Converts a gRPC status to an operation error.
pub fn to_operation_error(status: &Status) -> OperationError {
    let details = status.get_error_details();
    OperationError {
        code: u32::try_from(i32::from(status.code())).unwrap_or_default(),
        reason: details.error_info().map(|info| info.reason.clone()).unwrap_or_default(),
        message: status.message().to_owned(),
    }
}

impl ApplyTracker {
    pub fn new(changes: usize) -> Self {
        let waits = ChangeStatus {
            version: 0,
            is_created: false,
            state: State::Waiting,
            text: String::new(),
            error: None,
        };
        Self(watch::Sender::new(ApplyTrackerState {
            changes: vec![waits; changes],
            ..ApplyTrackerState::default()
        }))
    }

    fn edit_status(&self, change: usize, edit: impl FnOnce(&mut ChangeStatus)) {
        self.0.send_modify(|latest| {
            latest.version += 1;
            let version = latest.version;
            if let Some(entry) = latest.changes.get_mut(change) {
                edit(entry);
                entry.version = version;
            }
        });
    }

    pub fn set_change_state(&self, change: usize, state: State, text: impl Into<String>) {
        let text = text.into();
        let is_changed = |entry: &ChangeStatus| entry.state != state || entry.text != text;
        if self.0.borrow().changes.get(change).is_some_and(is_changed) {
            self.edit_status(change, |entry| (entry.state, entry.text) = (state, text));
        }
    }

    /// Says that the object exists now.
    pub fn mark_created(&self, change: usize) {
        self.edit_status(change, |entry| entry.is_created = true);
    }

    /// `output`: what a script wrote last.
    pub fn mark_failed(&self, change: usize, status: &Status, output: String) {
        let error = to_operation_error(status);
        self.edit_status(change, |entry| {
            (entry.state, entry.text) = (State::Failed, output);
            entry.error = Some(error);
        });
    }

    /// Waits for the changes that have to come first. If one of them fails, returns it.
    pub async fn wait_for_prerequisites(&self, after: &[Prerequisite]) -> Result<(), usize> {
        let verdict = |latest: &ApplyTrackerState| {
            let lacks = |after: &&Prerequisite| !latest.changes[after.change].has_reached_stage(after.until);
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
    pub fn finished_count(&self) -> usize {
        let latest = self.0.borrow();
        let ended = latest.changes.iter().filter(|entry| entry.state >= State::Done);
        ended.count()
    }

    /// The changes that have failed themselves, with the reasons.
    pub fn failures(&self) -> Vec<(usize, String)> {
        let latest = self.0.borrow();
        let failed = latest.changes.iter().enumerate();
        let failed = failed.filter_map(|(change, entry)| Some((change, entry.error.as_ref()?.message.clone())));
        failed.collect()
    }

    /// Ends the streams of all clients.
    pub fn close_streams(&self, end: Result<(), Status>) {
        self.0.send_modify(|latest| latest.end = Some(end));
    }

    /// A stream of all updates from now on, for one client.
    pub fn subscribe(
        &self,
        first: ApplyEnvironmentResponse,
    ) -> BoxStream<'static, Result<ApplyEnvironmentResponse, Status>> {
        let subscriber = ProgressSubscriber {
            latest: self.0.subscribe(),
            seen: 0,
            queue: [Ok(first)].into(),
            is_finished: false,
        };
        let next = |mut subscriber: ProgressSubscriber| async move { Some((subscriber.next().await?, subscriber)) };
        stream::unfold(subscriber, next).boxed()
    }
}

struct ProgressSubscriber {
    latest: watch::Receiver<ApplyTrackerState>,
    /// The version that was sent last.
    seen: u64,
    queue: VecDeque<Result<ApplyEnvironmentResponse, Status>>,
    is_finished: bool,
}

impl ProgressSubscriber {
    async fn next(&mut self) -> Option<Result<ApplyEnvironmentResponse, Status>> {
        loop {
            if let Some(next) = self.queue.pop_front() {
                return Some(next);
            }
            if self.is_finished {
                return None;
            }
            self.collect_updates();
            if self.queue.is_empty() && !self.is_finished && self.latest.changed().await.is_err() {
                self.is_finished = true;
                return Some(Err(ApiError::Stopping.into()));
            }
        }
    }

    fn collect_updates(&mut self) {
        let latest = self.latest.borrow_and_update();
        for (change, entry) in (0..).zip(&latest.changes) {
            if entry.version <= self.seen {
                continue;
            }
            self.queue.push_back(Ok(ApplyEnvironmentResponse {
                change,
                state: entry.state.into(),
                text: entry.text.clone(),
                error: entry.error.clone(),
                ..Default::default()
            }));
        }
        self.seen = latest.version;
        if let Some(end) = &latest.end {
            self.is_finished = true;
            self.queue.extend(end.clone().err().map(Err));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_slow_client_gets_the_last_state_of_each_change_and_the_end() {
        let progress = ApplyTracker::new(2);
        let mut client = progress.subscribe(ApplyEnvironmentResponse::default());
        assert!(client.next().await.unwrap().is_ok());
        assert!(client.next().now_or_never().is_none());
        for step in 0..1000 {
            progress.set_change_state(0, State::Running, format!("step {step}"));
        }
        progress.set_change_state(0, State::Done, "");
        progress.mark_failed(1, &Status::aborted("no"), String::new());
        progress.close_streams(Err(Status::aborted("one has failed")));
        let rest: Vec<_> = client.collect().await;
        let entry = |index: usize| rest[index].as_ref().map(|entry| (entry.change, entry.state())).unwrap();
        assert_eq!(rest.len(), 3);
        assert_eq!((entry(0), entry(1)), ((0, State::Done), (1, State::Failed)));
        assert_eq!(rest[2].as_ref().unwrap_err().message(), "one has failed");
    }

    #[tokio::test]
    async fn a_change_begins_when_those_before_it_are_there_and_not_if_one_fails() {
        let progress = ApplyTracker::new(3);
        let after =
            [(0, ChangeStage::Created), (1, ChangeStage::Done)].map(|(change, until)| Prerequisite { change, until });
        assert!(progress.wait_for_prerequisites(&after).now_or_never().is_none());
        progress.mark_created(0);
        progress.mark_created(1);
        assert!(progress.wait_for_prerequisites(&after).now_or_never().is_none());
        progress.set_change_state(1, State::Done, "");
        assert_eq!(progress.wait_for_prerequisites(&after).await, Ok(()));
        // It exists, although its start has failed since.
        progress.mark_failed(0, &Status::aborted("no"), String::new());
        assert_eq!(progress.wait_for_prerequisites(&after).await, Ok(()));
        let done = [Prerequisite {
            change: 0,
            until: ChangeStage::Done,
        }];
        assert_eq!(progress.wait_for_prerequisites(&done).await, Err(0));
    }
}

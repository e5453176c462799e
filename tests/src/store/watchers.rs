//! Watchers that resume after every failure, and record everything they receive.

use std::time::{Duration, Instant};

use chainfire::kv::{Key, Revision};
use tokio::sync::watch;

use crate::lab::history::{ReceivedBatch, WatchRun};
use crate::lab::store::{MemberClient, WatchEnd};

/// After this much silence a watcher tries the next member.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1000);
const FAILURE_BACKOFF: Duration = Duration::from_millis(50);
/// How long a watcher may take to receive the rest after all repairs.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// The name of a watcher, and what it watches.
#[derive(Debug, Clone)]
pub struct Watcher {
    pub name: String,
    pub prefix: Key,
    pub from: Revision,
    /// Tried one after the other.
    pub members: Vec<MemberClient>,
}

impl Watcher {
    /// Watches until it has received everything up to the revision that is later sent through `until`. Returns an error
    /// if that does not happen in time.
    pub async fn watch(self, mut until: watch::Receiver<Option<Revision>>) -> (Vec<WatchRun>, Result<(), String>) {
        let mut runs = vec![self.new_run(self.from)];
        let mut deadline = None;
        for turn in 0.. {
            let member = &self.members[turn % self.members.len()];
            loop {
                let target = *until.borrow_and_update();
                let covered = runs.last().map_or(0, WatchRun::covered_to);
                if let Some(target) = target {
                    let deadline = *deadline.get_or_insert_with(|| Instant::now() + CATCH_UP_TIMEOUT);
                    if covered > target {
                        return (runs, Ok(()));
                    }
                    if Instant::now() > deadline {
                        let problem = format!("{} got to {covered} of {target} in {CATCH_UP_TIMEOUT:?}", self.name);
                        return (runs, Err(problem));
                    }
                }
                let end = tokio::select! {
                    end = watch_member(member, &mut runs) => end,
                    Ok(()) = until.changed() => continue,
                };
                if end.lost_history() {
                    runs.push(self.new_run(0));
                }
                break;
            }
            tokio::time::sleep(FAILURE_BACKOFF).await;
        }
        (runs, Ok(()))
    }

    fn new_run(&self, from: Revision) -> WatchRun {
        WatchRun {
            watcher: self.name.clone(),
            prefix: self.prefix.clone(),
            from,
            batches: Vec::new(),
        }
    }
}

/// Follows one member as long as it sends messages. Dropping this future between two messages loses nothing: everything
/// received is recorded, and the next call resumes after it.
async fn watch_member(member: &MemberClient, runs: &mut [WatchRun]) -> WatchEnd {
    let Some(run) = runs.last_mut() else {
        return WatchEnd::Idle;
    };
    let mut watching = match member.watch(&run.prefix, run.covered_to()).await {
        Ok(watching) => watching,
        Err(failure) => return WatchEnd::Failed(failure),
    };
    loop {
        match watching.next(IDLE_TIMEOUT).await {
            Ok((events, next_revision)) => {
                // A run that starts "now" begins at the revision in the first message.
                if run.from == 0 && run.batches.is_empty() {
                    run.from = next_revision;
                }
                run.batches.push(ReceivedBatch { events, next_revision });
            }
            Err(end) => return end,
        }
    }
}

//! Tracks the one resync that a primary runs at a time, and the backoff after those that have failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use plasmavmc_core::failover::protection::{REPEATED_SYNC_FAILURE, sync_failure_prefix};
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::replicas::primary::{Resync, ResyncPhase};
use plasmavmc_kvm::replicas::ReplicaName;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::task;
use plasmavmc_types::{HostId, ReplicaState, VmId};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::KeeperShared;
use super::resync::{ResyncSource, ResyncTarget};

const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The outcome of a task, which wakes the keeper. The task ends when this is dropped.
#[derive(Debug)]
pub(super) struct BackgroundResult<T> {
    outcome: Arc<OnceLock<T>>,
    _task: AbortOnDropHandle<()>,
}

impl<T: Send + Sync + 'static> BackgroundResult<T> {
    pub fn spawn(shared: &Arc<KeeperShared>, work: impl Future<Output = T> + Send + 'static) -> Self {
        let outcome = Arc::new(OnceLock::new());
        let (theirs, shared) = (Arc::clone(&outcome), Arc::clone(shared));
        let task = task::spawn(async move {
            // Nobody else sets it.
            let _ = theirs.set(work.await);
            shared.wake.notify_one();
        });
        Self {
            outcome,
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub fn get(&self) -> Option<&T> {
        self.outcome.get()
    }
}

#[derive(Debug)]
pub(super) struct Join {
    pub resync: Resync,
    pub name: ReplicaName,
    vm: VmId,
    host_name: String,
    result: BackgroundResult<Result<(), String>>,
}

/// Why a replica could not join, and when to retry.
#[derive(Debug)]
struct JoinFailure {
    text: String,
    backoff: Duration,
    until: Instant,
    /// A retry has failed after a long run, so the next one is not likely to succeed either.
    is_repeated: bool,
}

#[derive(Debug, Default)]
pub(super) struct Joins {
    pub current: Option<Join>,
    failures: BTreeMap<HostId, JoinFailure>,
    /// Its failure is reported first: the leader gives a handover another destination only if it learns of it.
    destination: Option<HostId>,
}

impl Joins {
    pub fn begin(
        &mut self,
        shared: &Arc<KeeperShared>,
        set: &ReplicaSet<'_>,
        mut target: ResyncTarget,
        source: Option<ResyncSource>,
    ) {
        tracing::info!(vm = %set.vm, host = %target.host, "syncing a replica");
        let keeps_failing = self.persistent_failure(target.host).is_some();
        self.current = Some(Join {
            resync: Resync {
                to: target.host,
                export: target.export,
                phase: ResyncPhase::Copying,
            },
            name: target.name.clone(),
            vm: set.vm,
            host_name: set.view.host_name(target.host),
            result: BackgroundResult::spawn(shared, async move {
                // Otherwise the retries would keep every long merge from finishing.
                if keeps_failing {
                    target.wait_for_merges().await;
                    target.allow_discard().await;
                }
                target
                    .resync_unless_space_runs_out(source)
                    .await
                    .map_err(|error| error_chain(&error))
            }),
        });
    }

    pub fn resync(&self) -> Option<Resync> {
        self.current.as_ref().map(|join| join.resync)
    }

    pub fn set_phase(&mut self, phase: ResyncPhase) {
        if let Some(join) = &mut self.current {
            join.resync.phase = phase;
        }
    }

    /// Notes the outcome of the resync. Ends and returns it if it has failed, or the record no longer asks for it.
    pub fn update(&mut self, set: &ReplicaSet<'_>) -> Option<Join> {
        self.destination = set.destination();
        self.failures.retain(|host, _| {
            set.has_open_session(*host)
                && set
                    .replica(*host)
                    .is_some_and(|replica| replica.state != ReplicaState::InSync)
        });
        let join = self.current.as_ref()?;
        if !join.resync.is_current(set) {
            return self.end(None);
        }
        if let Err(why) = join.result.get()?.clone() {
            return self.end(Some(&why));
        }
        self.set_phase(ResyncPhase::Flushed);
        None
    }

    pub fn end(&mut self, failure: Option<&str>) -> Option<Join> {
        let join = self.current.take()?;
        if let Some(why) = failure {
            self.postpone(join.vm, join.resync.to, &join.host_name, why);
        }
        Some(join)
    }

    pub fn postpone(&mut self, vm: VmId, host: HostId, host_name: &str, why: &str) {
        let has_run_long = |last: &JoinFailure| last.is_repeated || last.until.elapsed() >= MAX_BACKOFF;
        let is_repeated = self.failures.get(&host).is_some_and(has_run_long);
        let text = sync_failure_prefix(host_name) + why + if is_repeated { REPEATED_SYNC_FAILURE } else { "" };
        tracing::warn!(%vm, "replication: {text}");
        let backoff = self
            .failures
            .get(&host)
            .map_or(MIN_BACKOFF, |last| MAX_BACKOFF.min(last.backoff * 2));
        let until = Instant::now() + backoff;
        self.failures.insert(
            host,
            JoinFailure {
                text,
                backoff,
                until,
                is_repeated,
            },
        );
    }

    /// The hosts whose backoff has not expired.
    pub fn waiting_hosts(&self) -> BTreeSet<HostId> {
        let waiting = self
            .failures
            .iter()
            .filter(|(_, failure)| failure.until > Instant::now());
        waiting.map(|(host, _)| *host).collect()
    }

    pub fn retry_times(&self) -> impl Iterator<Item = Instant> {
        self.failures.values().map(|failure| failure.until)
    }

    /// Not while a retry has been running for long, unless such a one has failed before: a resync may take hours.
    pub fn failure_message(&self) -> Option<String> {
        let is_relevant = |failure: &&JoinFailure| {
            self.current.is_none() || failure.is_repeated || failure.until.elapsed() < MAX_BACKOFF
        };
        let of_destination = self.destination.and_then(|host| self.failures.get(&host));
        let mut failures = of_destination.into_iter().chain(self.failures.values());
        failures.find(is_relevant).map(|failure| failure.text.clone())
    }

    /// Why the replica on this host cannot join, after four consecutive failures.
    pub fn persistent_failure(&self, host: HostId) -> Option<String> {
        let failure = self
            .failures
            .get(&host)
            .filter(|failure| failure.backoff >= MIN_BACKOFF * 8)?;
        Some(failure.text.clone())
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_counts_as_repeated_once_a_long_retry_has_failed() {
        let (mut joins, id) = (Joins::default(), Uuid::from_u128(2));
        for (run_s, is_repeated) in [(600, false), (1, false), (600, true), (1, true)] {
            tokio::time::advance(Duration::from_secs(run_s)).await;
            joins.postpone(VmId::from_uuid(id), HostId::from_uuid(id), "h2", "the pool is full");
            let message = joins.failure_message().unwrap();
            assert_eq!(message.ends_with(REPEATED_SYNC_FAILURE), is_repeated, "{message}");
        }
    }

    #[test]
    fn the_failure_of_the_destination_is_reported_before_others() {
        let mut joins = Joins {
            destination: Some(HostId::from_uuid(Uuid::from_u128(3))),
            ..Joins::default()
        };
        assert_eq!(joins.failure_message(), None);
        for (number, name) in [(2, "h2"), (3, "h3")] {
            let id = Uuid::from_u128(number);
            joins.postpone(VmId::from_uuid(id), HostId::from_uuid(id), name, "timed out");
        }
        assert_eq!(joins.failure_message(), Some(sync_failure_prefix("h3") + "timed out"));
    }
}

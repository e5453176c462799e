//! The controller. It runs on the leader and brings the stored state to what it should be, one transaction at a time.
//!
//! ```text
//!            leadership               barrier, cache caught up
//!   idle -----------------> arriving ---------------------------> leading --+
//!    ^                         |                                   |   ^    | change, or twice a second:
//!    +--- leadership lost -----+-----------------------------------+   +----+ step: look, plan, carry out
//! ```
//! For a moment, two servers may both believe that they lead. This does no harm: every action checks that the state it
//! was decided on is unchanged, so only one of two conflicting actions is committed.
//!
//! A leader whose controller stalls steps down if another member is healthy (`chainfire::raft::election`).
//!
//! Must never: decide anything here (that is the task of [`plasmavmc_core::plan`]), or repeat a transaction that raced:
//! the controller reads the state again instead.

mod housekeeping;
mod step;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::{Consistency, Kv};
use plasmavmc_core::failover::liveness::decide_fencing;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

pub use step::{PlanExecutionReport, execute_plan};

use housekeeping::Housekeeping;
use plasmavmc_store::clock::{millis, wall_ms};
use plasmavmc_store::{Cache, Key, kv_key, task};

/// Changes within this time are handled together.
const CHANGE_DEBOUNCE: Duration = Duration::from_millis(20);
/// Interval of checks without a change, because deadlines and pauses expire without one.
const PLAN_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for the store and the cache to show what was committed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failure of the store.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A running controller.
#[derive(Debug)]
pub struct Controller {
    task: JoinHandle<()>,
}

impl Controller {
    /// Runs until `stop` is cancelled; acts only while `leadership` is true. Without `report_alive`, another member takes
    /// over the leadership.
    pub fn start(
        kv: Arc<dyn Kv>,
        cache: Cache,
        leadership: watch::Receiver<bool>,
        report_alive: impl Fn() + Send + 'static,
        stop: CancellationToken,
    ) -> Self {
        // In the task of the controller, so that it stops when a step blocks its thread or panics.
        let pulse = async move {
            loop {
                report_alive();
                tokio::time::sleep(PLAN_INTERVAL).await;
            }
        };
        let lead = ControlLoop { kv, cache, leadership };
        let task = task::spawn(async move {
            tokio::select! {
                _ = stop.run_until_cancelled(lead.run()) => {}
                () = pulse => {}
            }
        });
        Self { task }
    }

    /// Waits until the controller has ended, after `stop` was cancelled.
    pub async fn join(self) {
        // A panic of the task has already been reported.
        let _ = self.task.await;
    }
}

struct ControlLoop {
    kv: Arc<dyn Kv>,
    cache: Cache,
    leadership: watch::Receiver<bool>,
}

impl ControlLoop {
    /// Returns when the sender of `leadership` is dropped.
    async fn run(mut self) {
        while self.leadership.wait_for(|leads| *leads).await.is_ok() {
            let mut leadership = self.leadership.clone();
            tokio::select! {
                () = self.run_as_leader() => {}
                _ = leadership.wait_for(|leads| !leads) => tracing::info!("this server is no longer the leader"),
            }
        }
    }

    async fn run_as_leader(&self) {
        tracing::info!("this server is now the leader, starting the controller");
        let leads_since = Instant::now();
        let mut changes = self.cache.content_changes();
        let mut timer = interval(PLAN_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut housekeeping = Housekeeping::default();
        let mut last_revision = 0;
        loop {
            // The view must show everything that was committed before this term, and everything that this controller
            // committed.
            if let Err(problem) = self.wait_for_revision(last_revision).await {
                tracing::warn!(problem, "the controller is waiting for the store");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            let began = Instant::now();
            changes.borrow_and_update();
            let now_ms = wall_ms();
            let planned = self.cache.read_with_heartbeats(began, |view, mut heartbeat_ages| {
                heartbeat_ages.leading_for_ms = Some(millis(began - leads_since));
                plasmavmc_core::plan::plan(view, &heartbeat_ages, now_ms)
            });
            let report = execute_plan(&*self.kv, planned).await;
            housekeeping.run(&*self.kv, &self.cache, now_ms).await;
            last_revision = report.revision;
            if report.failed > 0 {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            tokio::select! {
                changed = changes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    sleep_until(began + CHANGE_DEBOUNCE).await;
                }
                () = self.wait_for_fence_step() => {}
                _ = timer.tick() => {}
            }
        }
    }

    /// Returns when new answers of the voters allow the next step of a fence.
    async fn wait_for_fence_step(&self) {
        let mut reports = self.cache.voter_reports_changes();
        // The cache has a sender.
        while reports.changed().await.is_ok() {
            let has_step = self
                .cache
                .read_with_heartbeats(Instant::now(), |view, mut heartbeat_ages| {
                    heartbeat_ages.leading_for_ms = Some(0);
                    !decide_fencing(view, &heartbeat_ages, wall_ms()).is_empty()
                });
            if has_step {
                return;
            }
        }
    }

    /// Waits until the view shows a revision; 0: everything that was committed up to now.
    async fn wait_for_revision(&self, revision: u64) -> Result<(), String> {
        let target = match revision {
            0 => {
                let read = self.kv.get(kv_key(&Key::CONFIG), Consistency::Linearizable);
                let asked = timeout(CATCH_UP_TIMEOUT, read).await;
                let answer = asked.map_err(|_| "the store did not respond".to_owned())?;
                answer.map_err(|error| error.to_string())?.revision
            }
            revision => revision,
        };
        let reached = self.cache.wait_for_revision(target, CATCH_UP_TIMEOUT).await;
        reached.map_err(|error| error.to_string())
    }
}

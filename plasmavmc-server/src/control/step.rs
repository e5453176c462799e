//! Executes what was planned. The daemon and the simulator use the same function.

use chainfire::kv::Kv;
use futures::{StreamExt, stream};
use plasmavmc_core::plan::ControlAction;
use plasmavmc_store::{WriteError, commit, failpoint};

/// Number of concurrent transactions: enough that many creations share the store's syncs.
const MAX_CONCURRENT_COMMITS: usize = 32;

/// Result of a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PlanExecutionReport {
    pub done: usize,
    /// Actions whose state has changed since the decision. They are planned again.
    pub raced: usize,
    /// Actions that failed, or whose outcome the store could not report.
    pub failed: usize,
    /// Decisions that were written.
    pub decisions: usize,
    /// The highest revision that was committed; 0: none.
    pub revision: u64,
}

/// Executes each action as one transaction, several at a time. The actions do not affect each other.
pub async fn execute_plan(kv: &dyn Kv, planned: Vec<ControlAction>) -> PlanExecutionReport {
    let commits = planned.into_iter().map(|action| async move {
        let committed = commit(kv, action.change.clone());
        let outcome = match failpoint::for_control_action(action.kind) {
            Some(step) => step.wrap(committed).await,
            None => committed.await,
        };
        (action, outcome)
    });
    let mut commits = stream::iter(commits).buffer_unordered(MAX_CONCURRENT_COMMITS);
    let mut report = PlanExecutionReport::default();
    while let Some((action, outcome)) = commits.next().await {
        match outcome {
            Ok(committed) => {
                report.done += 1;
                report.decisions += usize::from(action.change.decision.is_some());
                report.revision = report.revision.max(committed.revision);
                log_decision(&action);
            }
            Err(WriteError::Conflict) => report.raced += 1,
            Err(error) => {
                report.failed += 1;
                tracing::warn!(%error, kind = action.kind.as_str(), vm = ?action.vm, "failed to execute an action");
            }
        }
    }
    report
}

fn log_decision(action: &ControlAction) {
    if let Some(decision) = &action.change.decision {
        tracing::info!(kind = decision.kind, vm = ?decision.vm, host = ?decision.host, "{}", decision.text);
    }
}

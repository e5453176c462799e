//! Executes workflows. [`plasmavmc_core::operations::workflow`] decides which items run; each makes the same checks as
//! the equivalent API call, with the requester's permissions.
//!
//! Must never: do anything twice when an item is repeated after a crash.

mod disks;
mod drill;
mod guests;
mod item;
mod patch;
mod power;
mod site;
mod upgrade;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use plasmavmc_core::operations::workflow::WorkflowDecision;
use plasmavmc_core::operations::{OperationResult, host_lost_error, workflow};
use plasmavmc_store::RunningOperation;
use plasmavmc_store::clock::wall_ms;

use crate::Member;

pub async fn run(member: Arc<Member>, running: RunningOperation) {
    // Each item handles a cancellation itself, and cleanups follow it.
    running.make_irrevocable();
    // The record of the operation has the outcome.
    let _ = running.run(run_items(&member, &running)).await;
}

async fn run_items(member: &Member, running: &RunningOperation) -> OperationResult {
    let mut begun = BTreeSet::new();
    let mut active = FuturesUnordered::new();
    loop {
        let next = member.backend.read_view(|view| {
            running
                .owned_record(view)
                .map(|stored| workflow::decide_next_items(&stored.value, wall_ms()))
        });
        match next? {
            WorkflowDecision::End(outcome) => return outcome,
            WorkflowDecision::Run(items) => {
                let new = items.into_iter().filter(|item| begun.insert(item.id));
                active.extend(new.map(|item| item::run(member, running, item.id, item.is_cleanup)));
            }
        }
        active.next().await.ok_or_else(host_lost_error)?;
    }
}

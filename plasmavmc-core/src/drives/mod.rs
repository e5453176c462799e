//! When a drive is a problem, and how that is told.

mod smart;

use std::collections::BTreeSet;

use plasmavmc_types::{HostId, PoolName};
use serde::{Deserialize, Serialize};

use crate::replicas::{ReplicaSet, join_with_and};
use crate::view::ClusterView;
pub use smart::Health;

/// The count of errors never falls, so it is a problem only for this long after it has grown.
const NEW_ERRORS_MS: u64 = 7 * 24 * 3_600_000;
const MAX_NAMED_VMS: usize = 5;

/// What is wrong with a drive, and what is on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DriveProblem {
    pub text: String,
    pub remedy: &'static str,
    pub pools: BTreeSet<PoolName>,
}

impl DriveProblem {
    /// The warning for the heartbeat. It names the VMs that have a disk or a replica there now.
    pub fn warning(&self, view: &ClusterView, host: HostId) -> String {
        let Self { text, remedy, pools } = self;
        if pools.is_empty() {
            return format!("{text}. {remedy}");
        }
        let is_here = |vm| {
            view.vms.get(&vm).is_some_and(|it| it.involves_host(host))
                || ReplicaSet::for_vm(view, vm).is_some_and(|set| set.replica(host).is_some())
        };
        let vms = view.vm_records().filter(|it| !it.is_deleted() && is_here(it.id()));
        let vms = vms.filter(|it| it.spec().own_pools().iter().any(|pool| pools.contains(pool)));
        let mut names = Vec::from_iter(vms.map(|it| it.spec().name.to_string()));
        names.sort();
        if names.len() > MAX_NAMED_VMS + 1 {
            let others = names.split_off(MAX_NAMED_VMS);
            names.push(format!("{} more", others.len()));
        }
        let vms = match names.len() {
            0 => "no VM".to_owned(),
            1 => format!("VM {}", names.concat()),
            _ => format!("the VMs {}", join_with_and(&names)),
        };
        let pools = join_with_and(&Vec::from_iter(pools.iter().map(|pool| format!("pool {pool}"))));
        format!("{text}. It holds {pools}, with {vms}. {remedy}")
    }
}

/// The errors of a drive. Those of its first answer may be years old, and do not count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorCount {
    errors: Option<u64>,
    grown_at_ms: Option<u64>,
}

impl ErrorCount {
    /// Takes the current count, and returns whether it has grown lately.
    pub fn update(&mut self, errors: u64, now_ms: u64) -> bool {
        if self.errors.replace(errors).is_some_and(|before| errors > before) {
            self.grown_at_ms = Some(now_ms);
        }
        errors > 0
            && self
                .grown_at_ms
                .is_some_and(|at_ms| now_ms.saturating_sub(at_ms) < NEW_ERRORS_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_a_problem_for_a_week_after_the_last_one() {
        let (mut count, week) = (ErrorCount::default(), NEW_ERRORS_MS);
        let readings = [(1, 1), (2, 5), (2, week), (2, week + 5), (3, 2 * week), (0, 2 * week)];
        assert_eq!(
            readings.map(|(errors, now_ms)| count.update(errors, now_ms)),
            [false, true, true, false, true, false]
        );
    }
}

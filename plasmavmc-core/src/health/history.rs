//! How long each problem has lasted, and how long it has made no progress. Each server keeps this in memory.

use crate::problem::{BySubject, Cause, Kind, Problem};
use crate::vms::visible::format_duration;

/// How long an attempt to start a VM may take before the reason why the last one was blocked counts as outdated.
const ATTEMPT_MS: u64 = 60_000;

#[derive(Debug)]
struct Entry {
    last: Problem,
    /// When it was last reported with this cause.
    seen_at_ms: u64,
    progressed_at_ms: u64,
}

#[derive(Debug, Default)]
pub struct History(BySubject<Entry>);

impl History {
    /// Returns the problems with the time at which each began, and with what is left of its delay. One without any
    /// needs a person. `elapsed_ms` is from a monotonic clock, and `now_ms` from the wall clock.
    pub fn observe(&mut self, problems: BySubject<Problem>, elapsed_ms: u64, now_ms: u64) -> BySubject<Problem> {
        let mut before = std::mem::take(&mut self.0);
        for (key, problem) in problems {
            let entry = next_entry(before.remove(&key), problem, elapsed_ms, now_ms);
            self.0.insert(key, entry);
        }
        let aged = |entry: &Entry| age(entry.last.clone(), elapsed_ms.saturating_sub(entry.progressed_at_ms));
        self.0.iter().map(|(key, entry)| (key.clone(), aged(entry))).collect()
    }
}

fn next_entry(before: Option<Entry>, mut problem: Problem, elapsed_ms: u64, now_ms: u64) -> Entry {
    let mut progressed_at_ms = elapsed_ms;
    problem.since_ms = problem.since_ms.or(Some(now_ms));
    if let Some(before) = before {
        // Each new attempt clears the status of the VM.
        let was_blocked = matches!(before.last.cause, Cause::StartBlocked | Cause::DisksMissing);
        let is_retry = was_blocked && problem.cause == Cause::InProgress;
        if is_retry && elapsed_ms.saturating_sub(before.seen_at_ms) < ATTEMPT_MS {
            return before;
        }
        let stage = |problem: &Problem| (problem.progress, problem.kind == Kind::Planned);
        if stage(&before.last) == stage(&problem) {
            progressed_at_ms = before.progressed_at_ms;
        }
        problem.since_ms = before.last.since_ms;
    }
    Entry {
        last: problem,
        seen_at_ms: elapsed_ms,
        progressed_at_ms,
    }
}

fn age(mut problem: Problem, stalled_ms: u64) -> Problem {
    if stalled_ms >= problem.delay_ms && problem.kind != Kind::NeedsPerson {
        let (text, delay) = (problem.text.trim_end_matches('.'), format_duration(problem.delay_ms));
        problem.text = format!("{text}. There has been no progress for more than {delay}");
        problem.kind = Kind::NeedsPerson;
    }
    problem.delay_ms = problem.delay_ms.saturating_sub(stalled_ms);
    problem
}

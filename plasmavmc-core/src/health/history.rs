//! How long each problem has lasted, and how long it has made no progress. Each server keeps this for itself.

use serde::{Deserialize, Serialize};

use crate::problem::{BySubject, Cause, Kind, Problem};
use crate::vms::visible::format_duration;

/// How long an attempt to start a VM may take before the reason why the last one was blocked counts as outdated.
const ATTEMPT_MS: u64 = 60_000;
/// How long a server that has started may take to find a problem again.
const REDISCOVERY_MS: u64 = 120_000;

#[derive(Debug)]
struct Entry {
    last: Problem,
    /// When it was last reported with this cause.
    seen_at_ms: u64,
    progressed_at_ms: u64,
    /// How long it had made no progress when the server started.
    earlier_ms: u64,
}

impl Entry {
    fn stalled_ms(&self, elapsed_ms: u64) -> u64 {
        elapsed_ms
            .saturating_sub(self.progressed_at_ms)
            .saturating_add(self.earlier_ms)
    }
}

/// How much of its delay a problem has used up, and in which stage. It outlives the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedDelay {
    stage: (u64, bool),
    used_ms: u64,
}

#[derive(Debug, Default)]
pub struct History {
    entries: BySubject<Entry>,
    /// From before the start of the server, for the problems that were not found again yet.
    inherited: BySubject<UsedDelay>,
}

impl History {
    /// Returns the problems with the time at which each began, and with what is left of its delay. One without any
    /// needs a person. `elapsed_ms` is from a monotonic clock, and `now_ms` from the wall clock.
    pub fn observe(&mut self, problems: BySubject<Problem>, elapsed_ms: u64, now_ms: u64) -> BySubject<Problem> {
        if elapsed_ms > REDISCOVERY_MS {
            self.inherited.clear();
        }
        let mut before = std::mem::take(&mut self.entries);
        for (key, problem) in problems {
            let mut entry = next_entry(before.remove(&key), problem, elapsed_ms, now_ms);
            if let Some(used) = self.inherited.get(&key).filter(|used| used.stage == stage(&entry.last)) {
                entry.earlier_ms = used.used_ms;
                self.inherited.remove(&key);
            }
            self.entries.insert(key, entry);
        }
        let aged = |entry: &Entry| age(entry.last.clone(), entry.stalled_ms(elapsed_ms));
        self.entries
            .iter()
            .map(|(key, entry)| (key.clone(), aged(entry)))
            .collect()
    }

    /// What the next process of this server needs. It does not change once all delays have passed.
    pub fn used_delays(&self, elapsed_ms: u64) -> BySubject<UsedDelay> {
        let mut all = self.inherited.clone();
        for (key, entry) in &self.entries {
            let (stage, used_ms) = (
                stage(&entry.last),
                entry.stalled_ms(elapsed_ms).min(entry.last.delay_ms),
            );
            all.insert(key.clone(), UsedDelay { stage, used_ms });
        }
        all
    }

    /// Continues the delays of the last process. The time in which no server ran does not count.
    pub fn inherit(&mut self, used: BySubject<UsedDelay>) {
        self.inherited = used;
    }
}

/// The delay begins again when this changes.
fn stage(problem: &Problem) -> (u64, bool) {
    (problem.progress, problem.kind == Kind::Planned)
}

fn next_entry(before: Option<Entry>, mut problem: Problem, elapsed_ms: u64, now_ms: u64) -> Entry {
    let (mut progressed_at_ms, mut earlier_ms) = (elapsed_ms, 0);
    problem.since_ms = problem.since_ms.or(Some(now_ms));
    if let Some(before) = before {
        // Each new attempt clears the status of the VM.
        let was_blocked = matches!(before.last.cause, Cause::StartBlocked | Cause::DisksMissing);
        let is_retry = was_blocked && problem.cause == Cause::InProgress;
        if is_retry && elapsed_ms.saturating_sub(before.seen_at_ms) < ATTEMPT_MS {
            return before;
        }
        if stage(&before.last) == stage(&problem) {
            (progressed_at_ms, earlier_ms) = (before.progressed_at_ms, before.earlier_ms);
        }
        problem.since_ms = before.last.since_ms;
    }
    Entry {
        last: problem,
        seen_at_ms: elapsed_ms,
        progressed_at_ms,
        earlier_ms,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_goes_on_after_a_restart_unless_the_problem_has_made_progress_or_was_gone() {
        let left = |history: &mut History, progress: u64, elapsed_ms: u64| {
            let problem = Problem::with_delay(100, String::new()).with_progress(progress);
            history.observe([("pool".to_owned(), problem)].into(), elapsed_ms, 1)["pool"].delay_ms
        };
        let mut first = History::default();
        assert_eq!(left(&mut first, 0, 0), 100);
        for (progress, found_at_ms, expected) in [(0, 5, 40), (1, 5, 100), (0, REDISCOVERY_MS + 1, 100)] {
            let mut next = History::default();
            next.inherit(first.used_delays(60));
            assert!(next.observe(BySubject::new(), 0, 1).is_empty());
            assert_eq!(left(&mut next, progress, found_at_ms), expected);
            assert_eq!(left(&mut next, progress, found_at_ms + 10), expected - 10);
        }
        assert_eq!(first.used_delays(100), first.used_delays(900));
    }
}

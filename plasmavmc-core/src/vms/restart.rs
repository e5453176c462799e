//! The restart policy after a QEMU crash: restart on the same host with exponential backoff, up to a limit.
//!
//! The crashes are stored in the status, so a restarted server continues the count. A guest that powers itself off has
//! not crashed and is not handled here.

use plasmavmc_types::RestartPolicy;

const INITIAL_BACKOFF_MS: u64 = 1000;
const MAX_BACKOFF_MS: u64 = 30_000;

/// What to do after a crash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestartDecision {
    /// Start again at this time, which may have passed.
    At { at_ms: u64 },
    /// Do not restart the VM until a person starts it. The reason is for that person.
    GiveUp { reason: String },
}

/// Decides what follows after these crashes, oldest first; the last one has just happened. Times are from one host's
/// wall clock. If the last crash lies in the future because the clock was set back, there is no pause, because it is
/// unknown when the pause would end.
pub fn decide_restart(policy: RestartPolicy, crashes_at_ms: &[u64], now_ms: u64) -> RestartDecision {
    let RestartPolicy::OnCrash { tries, window_s } = policy else {
        let reason = "automatic restart is disabled".to_owned();
        return RestartDecision::GiveUp { reason };
    };
    let Some(last) = crashes_at_ms.iter().max().copied() else {
        return RestartDecision::At { at_ms: now_ms };
    };
    let window_ms = u64::from(window_s) * 1000;
    // The window ends at the last crash, not now, so that no crash drops out of the count during the pause.
    let in_window = crashes_at_ms
        .iter()
        .filter(|at_ms| at_ms.saturating_add(window_ms) >= last);
    let count = u32::try_from(in_window.count()).unwrap_or(u32::MAX);
    if count > tries {
        let reason = format!("crashed {count} times within {window_s} s (restart limit: {tries})");
        return RestartDecision::GiveUp { reason };
    }
    let at_ms = if last > now_ms {
        now_ms
    } else {
        last.saturating_add(backoff_ms(count))
    };
    RestartDecision::At { at_ms }
}

/// 1, 2, 4, 8, 16 s and then 30 s.
fn backoff_ms(crashes: u32) -> u64 {
    let doublings = crashes.saturating_sub(1).min(10);
    (INITIAL_BACKOFF_MS << doublings).min(MAX_BACKOFF_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: RestartPolicy = RestartPolicy::OnCrash {
        tries: 3,
        window_s: 600,
    };

    fn check(crashes_at_s: &[u64], now_s: u64, expected_at_s: Option<u64>) {
        let crashes: Vec<u64> = crashes_at_s.iter().map(|s| s * 1000).collect();
        let found = match decide_restart(POLICY, &crashes, now_s * 1000) {
            RestartDecision::At { at_ms } => Some(at_ms / 1000),
            RestartDecision::GiveUp { .. } => None,
        };
        assert_eq!(found, expected_at_s, "{crashes_at_s:?} at {now_s}");
    }

    #[test]
    fn the_pauses_grow_until_the_budget_is_used_up() {
        check(&[100], 100, Some(101));
        check(&[100, 110], 110, Some(112));
        check(&[100, 110, 120], 120, Some(124));
        check(&[100, 110, 120, 130], 130, None);
    }

    #[test]
    fn what_lies_before_the_window_is_forgiven() {
        check(&[100, 110, 120, 700], 700, None);
        check(&[100, 110, 120, 701], 701, Some(705));
        check(&[100, 110, 120, 1721], 1721, Some(1722));
    }

    #[test]
    fn a_pause_never_forgives() {
        check(&[100, 110, 120, 700], 100_000, None);
    }

    #[test]
    fn a_clock_that_was_set_back_does_not_postpone_for_ever() {
        check(&[5000], 100, Some(100));
    }

    #[test]
    fn many_tries_still_come_every_half_minute() {
        let policy = RestartPolicy::OnCrash {
            tries: 100,
            window_s: 86_400,
        };
        let crashes: Vec<u64> = (0..80).map(|n| n * 31_000).collect();
        let last = crashes[79];
        let expected = RestartDecision::At { at_ms: last + 30_000 };
        assert_eq!(decide_restart(policy, &crashes, last), expected);
    }

    #[test]
    fn never_means_never() {
        let found = decide_restart(RestartPolicy::Never, &[1000], 1000);
        assert!(matches!(found, RestartDecision::GiveUp { .. }), "{found:?}");
    }
}

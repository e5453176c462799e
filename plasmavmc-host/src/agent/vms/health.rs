//! Probes and queries the guest agent: frequently after a start, rarely once it has reported everything.
//!
//! A guest that never had an agent is asked less and less often, so that the checks do not keep the processors of a
//! host with hundreds of VMs busy.
//!
//! Must never: report an agent as healthy because its channel is open, or because it answered before the guest was
//! reset.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_kvm::machine::{Machine, MachineState, QemuPhase};
use plasmavmc_types::{AgentHealth, ReportedGuestInfo};
use tokio::sync::watch;
use tokio::time::Instant;

use super::guest;
use super::guest::ObservedGuest;

/// A healthy agent answers within milliseconds; one that is just starting is asked again soon.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval while a guest boots.
const BOOT_PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval once the agent has answered.
const HEALTHY_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Longest interval if it does not answer.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a guest may take to boot before a silent agent is reported.
const BOOT_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Shortest interval while the agent answers, but the guest has not finished its boot.
const MIN_QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The pause before the next check. `is_guest_info_complete`: nothing more is expected from the agent.
fn next_probe_interval(answered: bool, is_complete: bool, since_boot: Duration) -> Duration {
    if answered && is_complete {
        HEALTHY_PROBE_INTERVAL
    } else if answered {
        (since_boot / 10).clamp(MIN_QUERY_INTERVAL, HEALTHY_PROBE_INTERVAL)
    } else if since_boot < BOOT_GRACE_PERIOD {
        BOOT_PROBE_INTERVAL
    } else {
        (since_boot / 10).clamp(BOOT_PROBE_INTERVAL, MAX_PROBE_INTERVAL)
    }
}

/// The health to report. While a guest boots, a silent agent is not reported, unless it had answered before.
fn next_health(current: AgentHealth, answered: bool, since_boot: Duration) -> AgentHealth {
    match (answered, current) {
        (true, _) => AgentHealth::Responding,
        (false, AgentHealth::Responding | AgentHealth::NotResponding) => AgentHealth::NotResponding,
        (false, current) if since_boot < BOOT_GRACE_PERIOD => current,
        (false, _) => AgentHealth::NotResponding,
    }
}

/// The state after a guest reset. The guest reports everything again during its next boot.
fn state_after_reset(current: &ObservedGuest) -> ObservedGuest {
    ObservedGuest {
        agent: match current.agent {
            AgentHealth::Responding => AgentHealth::NotResponding,
            other => other,
        },
        facts: ReportedGuestInfo::default(),
    }
}

/// Probes the agent until the machine exits, and reports each change to the callback.
pub async fn probe_loop<F: Future<Output = ()>>(
    machine: Machine,
    mut current: ObservedGuest,
    on_change: impl Fn(ObservedGuest) -> F,
) {
    let mut state = machine.state();
    let mut resets = state.borrow().resets;
    let mut booted = Instant::now();
    while wait_until_running(&mut state).await {
        let now = state.borrow_and_update().resets;
        if now != resets {
            (resets, booted) = (now, Instant::now());
            let rest = state_after_reset(&current);
            if rest != current {
                current = rest;
                on_change(current.clone()).await;
            }
        }
        let answered = machine.agent().ping(RESPONSE_TIMEOUT).await.is_ok();
        let spec = Arc::clone(&state.borrow().spec);
        let facts = match answered {
            true => guest::query_guest_info(machine.agent(), &spec, &current.facts, RESPONSE_TIMEOUT).await,
            false => current.facts.clone(),
        };
        // An answer from before a reset says nothing about the guest that runs now.
        if state.borrow().resets != resets {
            continue;
        }
        let next = ObservedGuest {
            agent: next_health(current.agent, answered, booted.elapsed()),
            facts,
        };
        if next != current {
            current = next;
            on_change(current.clone()).await;
        }
        let is_complete = guest::is_guest_info_complete(&current.facts, &spec);
        let pause = tokio::time::sleep(next_probe_interval(answered, is_complete, booted.elapsed()));
        tokio::select! {
            () = pause => {}
            _ = wait_for_reset_or_stop(&mut state, resets) => {}
        }
        // A reboot is done with the reset. Whoever then looks at the status must not find the agent of the last boot.
        if state.borrow().phase == QemuPhase::Rebooting {
            current = state_after_reset(&current);
            on_change(current.clone()).await;
        }
    }
}

/// Waits until the guest executes. Returns false if it never will again.
pub(super) async fn wait_until_running(state: &mut watch::Receiver<MachineState>) -> bool {
    let found = state
        .wait_for(|state| state.phase == QemuPhase::Running || state.phase.is_gone())
        .await;
    found.is_ok_and(|state| !state.phase.is_gone())
}

/// Waits until the guest is reset, or no longer runs.
pub(super) async fn wait_for_reset_or_stop(state: &mut watch::Receiver<MachineState>, resets: u64) {
    let has_changed = |state: &MachineState| state.resets != resets || state.phase != QemuPhase::Running;
    // An error means that the machine has ended, which `executes` sees as well.
    let _ = state.wait_for(has_changed).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longer_it_is_silent_the_less_it_is_asked() {
        let check = |answered, is_complete, since_s, expected_ms| {
            let pause = next_probe_interval(answered, is_complete, Duration::from_secs(since_s));
            assert_eq!(
                pause,
                Duration::from_millis(expected_ms),
                "{answered} {is_complete} after {since_s} s"
            );
        };
        check(false, false, 0, 200);
        check(false, false, 29, 200);
        check(false, false, 30, 3000);
        check(false, false, 300, 30_000);
        check(false, true, 86_400, 60_000);
        check(true, true, 1, 10_000);
        check(true, false, 1, 1000);
        check(true, false, 3600, 10_000);
    }

    #[test]
    fn silence_while_it_boots_is_not_told() {
        use AgentHealth::{NotAsked, NotResponding, Responding};
        let check = |current, answered, since_s, expected| {
            let on_change = next_health(current, answered, Duration::from_secs(since_s));
            assert_eq!(on_change, expected, "{current:?} {answered} {since_s}");
        };
        check(NotAsked, false, 1, NotAsked);
        check(NotAsked, false, 31, NotResponding);
        check(NotAsked, true, 1, Responding);
        check(Responding, false, 1, NotResponding);
        check(NotResponding, true, 99, Responding);
    }
}

//! Checks whether the guest agent answers, and what it says: often after a start, seldom once everything is known.
//!
//! A guest that never had an agent is asked less and less often, so that the checks do not keep the processors of a
//! host with hundreds of VMs busy.
//!
//! Must never: report an agent as healthy because its channel is open, or because it answered before the guest was
//! reset.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_kvm::machine::{Machine, MachineState, Phase};
use plasmavmc_types::{AgentHealth, GuestFacts};
use tokio::sync::watch;
use tokio::time::Instant;

use super::guest;
use super::guest::GuestSeen;

/// A healthy agent answers within milliseconds; one that is just starting is asked again soon.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Interval while a guest boots.
const OFTEN: Duration = Duration::from_millis(200);
/// Interval once the agent has answered.
const NOW_AND_THEN: Duration = Duration::from_secs(10);
/// Longest interval if it does not answer.
const SELDOM: Duration = Duration::from_secs(60);
/// How long a guest may take to boot before a silent agent is reported.
const BOOT: Duration = Duration::from_secs(30);

/// Shortest interval while the agent answers, but the guest has not finished its boot.
const SOON: Duration = Duration::from_secs(1);

/// The pause before the next check. `is_complete`: nothing more is expected from the agent.
fn pause_after(answered: bool, is_complete: bool, since_boot: Duration) -> Duration {
    if answered && is_complete {
        NOW_AND_THEN
    } else if answered {
        (since_boot / 10).clamp(SOON, NOW_AND_THEN)
    } else if since_boot < BOOT {
        OFTEN
    } else {
        (since_boot / 10).clamp(OFTEN, SELDOM)
    }
}

/// The health to report. While a guest boots, a silent agent is not reported, unless it had answered before.
fn tell(known: AgentHealth, answered: bool, since_boot: Duration) -> AgentHealth {
    match (answered, known) {
        (true, _) => AgentHealth::Responding,
        (false, AgentHealth::Responding | AgentHealth::NotResponding) => AgentHealth::NotResponding,
        (false, known) if since_boot < BOOT => known,
        (false, _) => AgentHealth::NotResponding,
    }
}

/// What is still known after the guest was reset. It says everything anew in its next boot.
fn after_reset(known: &GuestSeen) -> GuestSeen {
    GuestSeen {
        agent: match known.agent {
            AgentHealth::Responding => AgentHealth::NotResponding,
            other => other,
        },
        facts: GuestFacts::default(),
    }
}

/// Checks the agent until the machine is gone. Calls `told` when something changes.
pub async fn follow<F: Future<Output = ()>>(machine: Machine, mut known: GuestSeen, told: impl Fn(GuestSeen) -> F) {
    let mut state = machine.state();
    let mut resets = state.borrow().resets;
    let mut booted = Instant::now();
    while executes(&mut state).await {
        let now = state.borrow_and_update().resets;
        if now != resets {
            (resets, booted) = (now, Instant::now());
            let rest = after_reset(&known);
            if rest != known {
                known = rest;
                told(known.clone()).await;
            }
        }
        let answered = machine.agent().health(ANSWER_WITHIN).await.is_ok();
        let spec = Arc::clone(&state.borrow().spec);
        let facts = match answered {
            true => guest::ask(machine.agent(), &spec, &known.facts, ANSWER_WITHIN).await,
            false => known.facts.clone(),
        };
        // An answer from before a reset says nothing about the guest that runs now.
        if state.borrow().resets != resets {
            continue;
        }
        let next = GuestSeen {
            agent: tell(known.agent, answered, booted.elapsed()),
            facts,
        };
        if next != known {
            known = next;
            told(known.clone()).await;
        }
        let is_complete = guest::is_complete(&known.facts, &spec);
        let pause = tokio::time::sleep(pause_after(answered, is_complete, booted.elapsed()));
        tokio::select! {
            () = pause => {}
            _ = anew(&mut state, resets) => {}
        }
    }
}

/// Waits until the guest executes. Returns false if it never will again.
pub(super) async fn executes(state: &mut watch::Receiver<MachineState>) -> bool {
    let found = state
        .wait_for(|state| state.phase == Phase::Running || state.phase.is_gone())
        .await;
    found.is_ok_and(|state| !state.phase.is_gone())
}

/// Waits until the guest is reset, or no longer runs.
pub(super) async fn anew(state: &mut watch::Receiver<MachineState>, resets: u64) {
    let has_changed = |state: &MachineState| state.resets != resets || state.phase != Phase::Running;
    // An error means that the machine has ended, which `executes` sees as well.
    let _ = state.wait_for(has_changed).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longer_it_is_silent_the_less_it_is_asked() {
        let check = |answered, is_complete, since_s, expected_ms| {
            let pause = pause_after(answered, is_complete, Duration::from_secs(since_s));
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
        let check = |known, answered, since_s, expected| {
            let told = tell(known, answered, Duration::from_secs(since_s));
            assert_eq!(told, expected, "{known:?} {answered} {since_s}");
        };
        check(NotAsked, false, 1, NotAsked);
        check(NotAsked, false, 31, NotResponding);
        check(NotAsked, true, 1, Responding);
        check(Responding, false, 1, NotResponding);
        check(NotResponding, true, 99, Responding);
    }
}

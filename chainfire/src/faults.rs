//! Injects faults; compiled only with the feature `faults`. Each fault makes a member break one guarantee, to show that
//! the checks of the test suite can fail.

use std::sync::LazyLock;

use crate::kv::Event;

static ACTIVE_FAULT: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("CHAINFIRE_FAULT_BREAK").ok());

/// `stale-read`: linearizable reads are served without contacting other members.
pub fn stale_reads() -> bool {
    ACTIVE_FAULT.as_deref() == Some("stale-read")
}

/// `watch-skip`: a watch occasionally loses an event.
pub fn skip_an_event(events: &mut Vec<Event>, seen: usize) {
    if ACTIVE_FAULT.as_deref() == Some("watch-skip")
        && events.len() > seen
        && events.last().is_some_and(|event| event.kv.mod_revision % 97 == 0)
    {
        events.pop();
    }
}

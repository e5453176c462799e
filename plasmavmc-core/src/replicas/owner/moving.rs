//! The running VM moves to a host that has a copy: only its memory is sent.
//!
//! Must never: let the guest go on here once the record gives it to the destination.

use super::super::migration::after_migration;
use super::{Action, Facts, Guest, HandOver, Qemu};

pub(super) fn step(facts: &Facts<'_>, qemu: &Qemu) -> Option<Action> {
    let known = facts.known;
    let Some(moving) = known.copies.value.moving else {
        return qemu.hand_over.map(|_| Action::KeepHere);
    };
    let is_in_set = known.in_set_except(facts.me).any(|(host, _)| host == moving.to);
    let has_executed = matches!(qemu.guest, Guest::Running | Guest::Stopped);
    match qemu.hand_over {
        _ if !is_in_set || !has_executed || !known.is_on() => stay(facts),
        Some(HandOver::Failed) => stay(facts),
        Some(HandOver::Ready) => Some(Action::HandOver {
            to: moving.to,
            attempt: moving.attempt,
        }),
        Some(HandOver::Sent) => give(facts),
        Some(HandOver::Sending) | None => None,
    }
}

fn stay(facts: &Facts<'_>) -> Option<Action> {
    let mut next = facts.known.next()?;
    next.moving = None;
    facts.commit(next)
}

/// Gives the VM to the destination.
fn give(facts: &Facts<'_>) -> Option<Action> {
    let known = facts.known;
    let to = known.copies.value.moving?.to;
    let next = after_migration(known.next()?, to, facts.now_ms);
    let write = known.give_to(to, *facts.write(next))?;
    Some(Action::Commit(Box::new(write)))
}

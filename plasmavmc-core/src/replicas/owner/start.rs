//! From no QEMU to the moment before the guest's first instruction.
//!
//! Must never: start from a copy whose host has rebooted while one that has everything is there.

use plasmavmc_types::{CopyState, HostId};

use super::super::left;
use super::{Action, Facts, Qemu};

/// Whether the guest may read the own copy; `None`: it may not. `Some(true)`: only because nobody has anything better.
fn may_read(facts: &Facts<'_>) -> Option<bool> {
    let known = facts.known;
    let mine = known.copy(facts.me).filter(|copy| copy.state == CopyState::In)?;
    if mine.boot == Some(facts.boot) {
        return Some(false);
    }
    known.is_cold(facts.nobody_there_ms).then_some(true)
}

pub(super) fn without_qemu(facts: &Facts<'_>) -> Option<Action> {
    let known = facts.known;
    let copies = &known.copies.value;
    let was_flushed = facts.flushed_at == Some(copies.epoch);
    if copies.live && (was_flushed || !known.is_on()) {
        let mut next = known.next()?;
        (next.live, next.clean, next.moving) = (false, was_flushed, None);
        return facts.commit(next);
    }
    // A VM that is off still needs QEMU to bring its copies back.
    let is_at_rest = !known.is_on() && copies.clean && facts.missing().next().is_none();
    if is_at_rest || !facts.has_disks {
        return None;
    }
    may_read(facts)?;
    let mut next = known.next()?;
    (next.live, next.moving) = (false, None);
    Some(Action::Start(facts.write(next)))
}

/// After a clean end all copies in the set are equal and are added as they are. Then one commit says who has everything
/// from now on.
pub(super) fn before_first_instruction(facts: &Facts<'_>, qemu: &Qemu) -> Option<Action> {
    let known = facts.known;
    let Some(is_cold) = may_read(facts) else {
        return Some(Action::Kill);
    };
    let was_clean = known.copies.value.clean;
    let is_open = |host: &HostId| was_clean && known.is_open(*host);
    let mut others = known.in_set_except(facts.me).map(|(host, _)| host).filter(is_open);
    let is_undecided = |host: &HostId| qemu.replicas.get(host).is_none_or(|it| it.is_well && !it.is_whole);
    if let Some(host) = others.find(is_undecided) {
        return Some(Action::Attach(host));
    }
    let mut next = known.next()?;
    (next.live, next.clean, next.moving) = (true, false, None);
    for (host, copy) in &mut next.copies {
        if *host == facts.me {
            (copy.boot, copy.export) = (Some(facts.boot), next.epoch);
        } else if copy.state != CopyState::In {
            // This QEMU has not noted what was written before it.
            copy.full = true;
        } else if !qemu.replicas.get(host).is_some_and(|it| it.is_well && it.is_whole) {
            *copy = left(copy, !was_clean, facts.now_ms);
        }
    }
    let mut write = facts.write(next);
    if is_cold {
        // Somebody who comes back at this moment may have more.
        let others = known.in_set_except(facts.me).map(|(host, _)| host);
        *write = known.expect_sessions(*write, others);
    }
    Some(Action::Commit(write))
}

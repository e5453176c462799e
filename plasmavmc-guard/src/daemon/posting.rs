//! Keeps a sentinel running beside this guard while one is needed.
//!
//! ```text
//!            tick: it is needed          it reports that it is ready
//!   none ---------------------> starting ---------------------------> ready: orders that waited for it are served
//!    ^                             |                                    |
//!    +---------- it ended ---------+------------------------------------+
//! ```
//!
//! The exec of the sentinel's program may be slow, for example on a disk that does not answer, or never finish. So the
//! sentinel only counts once it reports that it is ready. Orders that need one wait for that; the loop does not.
//!
//! Must never happen: a child executes because the guard relies on a sentinel that never ran; two sentinels are started
//! without a tick between them.

use std::os::fd::AsFd;

use super::Guard;
use super::child::{Child, Reaped, reap};
use super::clients::Asker;
use super::freezing::now_ms;
use crate::journal::say;
use crate::sentinel;
use crate::wire::{Answer, Order, Refusal};

/// Shorter than the timeout of clients. An exec takes milliseconds.
const READY_WITHIN_MS: u64 = 2000;
/// The maximum number of orders that wait at the same time.
const MOST_WAITING: usize = super::MOST_CHILDREN;

/// An order that is served once a sentinel is ready.
#[derive(Debug)]
pub struct PutOff {
    asker: Asker,
    order: Order,
    until_ms: u64,
}

impl Guard {
    pub(super) fn has_sentinel(&self) -> bool {
        self.sentinel.as_ref().is_some_and(|sentinel| sentinel.is_ready)
    }

    /// Whether a sentinel has to be started or orders wait for one. Then the loop must wake up at the next tick.
    pub(super) fn awaits_sentinel(&self) -> bool {
        let is_needed = || self.children.values().any(Child::needs_sentinel);
        !self.put_off.is_empty() || (self.sentinel.is_none() && is_needed())
    }

    /// Called at every tick.
    pub(super) fn post_sentinel(&mut self, now_ms: u64) {
        if self.sentinel.is_none() && self.awaits_sentinel() {
            let needing = self.children.values().filter(|child| child.needs_sentinel());
            let pidfds = needing.filter_map(Child::pidfd).map(AsFd::as_fd);
            match sentinel::start(pidfds) {
                Ok(sentinel) => self.sentinel = Some(sentinel),
                Err(error) => say(&format!("failed to start the sentinel: {error}")),
            }
        }
        for PutOff { asker, .. } in self.put_off.extract_if(.., |put_off| put_off.until_ms <= now_ms) {
            self.clients.answer(asker, Answer::Refused(no_sentinel()), None);
        }
    }

    /// Called when the sentinel reports that it is ready, or ends before that.
    pub(super) fn hear_sentinel(&mut self) {
        let Some(sentinel) = &mut self.sentinel else { return };
        sentinel.hear();
        if sentinel.is_ready {
            for PutOff { asker, order, .. } in std::mem::take(&mut self.put_off) {
                self.serve_order(asker, order, Vec::new());
            }
        }
    }

    /// Called when the sentinel ended, which it should not do. The next tick starts another one.
    pub(super) fn bury_sentinel(&mut self) {
        let Some(sentinel) = &self.sentinel else { return };
        if matches!(reap(sentinel.as_fd()), Reaped::NotYet) {
            return;
        }
        say("the sentinel exited");
        self.sentinel = None;
    }

    /// Whether nothing would stop the child of this order if the guard died after carrying it out.
    pub(super) fn lacks_sentinel_for(&self, order: &Order) -> bool {
        let needs_one = match order {
            Order::Thaw { key, .. } => self
                .child(*key)
                .is_ok_and(|child| child.is_frozen() && child.needs_sentinel()),
            Order::SetLease { key, lease, .. } => lease.is_some() && self.child(*key).is_ok(),
            _ => false,
        };
        needs_one && !self.has_sentinel()
    }

    pub(super) fn put_off(&mut self, asker: Asker, order: Order) {
        if self.put_off.len() >= MOST_WAITING {
            return self.clients.answer(asker, Answer::Refused(no_sentinel()), None);
        }
        let until_ms = now_ms().saturating_add(READY_WITHIN_MS);
        self.put_off.push(PutOff { asker, order, until_ms });
    }
}

pub(super) fn no_sentinel() -> Refusal {
    let problem = "no sentinel is ready to freeze the VM if the guard exits".to_owned();
    Refusal::Failed { problem }
}

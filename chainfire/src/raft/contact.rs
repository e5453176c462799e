//! Tracks the last leader contact and granted pre-votes. Elections and pre-votes depend on this.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A member whose controller has not ticked for this long should not lead.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The last leader contact and the last granted pre-vote, on this machine's monotonic clock.
#[derive(Debug)]
pub struct LeaderContact {
    last: Mutex<Instant>,
    holdoff_until: Mutex<Option<Instant>>,
    /// Votes for others that are still being written to the disk.
    voting: AtomicUsize,
    /// Candidacies of this member whose outcome is not known yet.
    campaigning: AtomicUsize,
    /// Whether this member, as the leader, is silent so that another member can be elected.
    stepping_down: AtomicUsize,
    /// The last tick of the controller, the program that acts on this member's leadership. `None`: there is no
    /// controller.
    controller_tick: Mutex<Option<Instant>>,
    is_controller_cut_off: AtomicBool,
}

/// Increments a counter until it is dropped.
#[derive(Debug)]
pub struct CounterGuard<'a>(&'a AtomicUsize);

impl<'a> CounterGuard<'a> {
    fn increment(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for CounterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Default for LeaderContact {
    /// A member that has just started waits the normal time for a leader before it campaigns.
    fn default() -> Self {
        Self {
            last: Mutex::new(Instant::now()),
            holdoff_until: Mutex::new(None),
            voting: AtomicUsize::new(0),
            campaigning: AtomicUsize::new(0),
            stepping_down: AtomicUsize::new(0),
            controller_tick: Mutex::new(None),
            is_controller_cut_off: AtomicBool::new(false),
        }
    }
}

impl LeaderContact {
    /// Records a message from a leader, or a vote for a candidate that may become one.
    pub fn record_contact(&self) {
        *self.last.lock() = Instant::now();
    }

    /// Records that the controller is alive. After the first call it must be called every second, or this member gives
    /// up leadership.
    pub fn controller_tick(&self) {
        *self.controller_tick.lock() = Some(Instant::now());
    }

    pub fn is_stalled(&self) -> bool {
        self.controller_tick
            .lock()
            .is_some_and(|last| last.elapsed() > STALL_TIMEOUT)
    }

    /// Records whether the controller lacks a contact with the other members that it needs beside the store.
    pub fn set_controller_cut_off(&self, is_cut_off: bool) {
        self.is_controller_cut_off.store(is_cut_off, Ordering::Relaxed);
    }

    pub fn is_controller_cut_off(&self) -> bool {
        self.is_controller_cut_off.load(Ordering::Relaxed)
    }

    /// Records a granted pre-vote. This member does not campaign for `span`.
    pub fn record_pre_vote(&self, span: Duration) {
        *self.holdoff_until.lock() = Some(Instant::now() + span);
    }

    /// Records that a vote for another member is being written to disk. Meanwhile, this member does not campaign.
    pub fn begin_voting(&self) -> CounterGuard<'_> {
        CounterGuard::increment(&self.voting)
    }

    pub fn is_voting(&self) -> bool {
        self.voting.load(Ordering::Acquire) > 0
    }

    /// Records that this member is a candidate. Until the outcome is known, it grants no pre-votes.
    pub fn begin_campaign(&self) -> CounterGuard<'_> {
        CounterGuard::increment(&self.campaigning)
    }

    pub fn is_campaigning(&self) -> bool {
        self.campaigning.load(Ordering::Acquire) > 0
    }

    /// Stops messages from this leader, because any message would prevent the others from electing a new one.
    pub fn begin_step_down(&self) -> CounterGuard<'_> {
        CounterGuard::increment(&self.stepping_down)
    }

    pub fn is_stepping_down(&self) -> bool {
        self.stepping_down.load(Ordering::Acquire) > 0
    }

    /// The time until this member may campaign again after granting a pre-vote.
    pub fn holdoff_remaining(&self) -> Option<Duration> {
        let left = self
            .holdoff_until
            .lock()
            .as_ref()?
            .checked_duration_since(Instant::now())?;
        (!left.is_zero()).then_some(left)
    }

    /// The time since the last message from a leader.
    pub fn since_last_contact(&self) -> Duration {
        self.last.lock().elapsed()
    }
}

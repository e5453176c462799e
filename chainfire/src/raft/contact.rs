//! Records when this member last heard from a leader, and to which candidates it promised its vote. Elections and
//! pre-votes depend on this.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A member whose pulse has stopped for this long should not lead.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// The last contact with a leader and the last promise, on this machine's monotonic clock.
#[derive(Debug)]
pub struct LeaderContact {
    last: Mutex<Instant>,
    promised_until: Mutex<Option<Instant>>,
    /// Votes for others that are still being written to the disk.
    voting: AtomicUsize,
    /// Candidacies of this member whose outcome is not known yet.
    standing: AtomicUsize,
    /// Whether this member, as the leader, is silent so that another member can be elected.
    giving_way: AtomicUsize,
    /// When the program that acts on this member's leadership last showed that it runs. `None`: there is no such program.
    pulse: Mutex<Option<Instant>>,
}

/// Increments a counter until it is dropped.
#[derive(Debug)]
pub struct UnderWay<'a>(&'a AtomicUsize);

impl<'a> UnderWay<'a> {
    fn begin(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Default for LeaderContact {
    /// A member that has just started waits the usual time for a leader before it stands.
    fn default() -> Self {
        Self {
            last: Mutex::new(Instant::now()),
            promised_until: Mutex::new(None),
            voting: AtomicUsize::new(0),
            standing: AtomicUsize::new(0),
            giving_way: AtomicUsize::new(0),
            pulse: Mutex::new(None),
        }
    }
}

impl LeaderContact {
    /// Records a message from a leader, or a vote for a candidate that may become one.
    pub fn heard(&self) {
        *self.last.lock() = Instant::now();
    }

    /// Records that the program which acts on this member's leadership runs. After the first call it has to call every
    /// second, or this member leaves the lead to another.
    pub fn pulse(&self) {
        *self.pulse.lock() = Some(Instant::now());
    }

    pub fn is_stalled(&self) -> bool {
        self.pulse.lock().is_some_and(|last| last.elapsed() > STALLED_AFTER)
    }

    /// Records a promise to vote for a candidate. During this time, this member does not stand against it.
    pub fn promised(&self, span: Duration) {
        *self.promised_until.lock() = Some(Instant::now() + span);
    }

    /// Records that a vote for another member is being written to the disk. Until then, this member does not stand.
    pub fn begin_voting(&self) -> UnderWay<'_> {
        UnderWay::begin(&self.voting)
    }

    pub fn is_voting(&self) -> bool {
        self.voting.load(Ordering::Acquire) > 0
    }

    /// Records that this member stands for election. Until the outcome is known, it grants no pre-votes.
    pub fn begin_standing(&self) -> UnderWay<'_> {
        UnderWay::begin(&self.standing)
    }

    pub fn is_standing(&self) -> bool {
        self.standing.load(Ordering::Acquire) > 0
    }

    /// Stops messages from this leader, because any message would prevent the others from electing a new one.
    pub fn begin_giving_way(&self) -> UnderWay<'_> {
        UnderWay::begin(&self.giving_way)
    }

    pub fn is_giving_way(&self) -> bool {
        self.giving_way.load(Ordering::Acquire) > 0
    }

    /// The time left until the promise ends.
    pub fn promise_left(&self) -> Option<Duration> {
        let left = self
            .promised_until
            .lock()
            .as_ref()?
            .checked_duration_since(Instant::now())?;
        (!left.is_zero()).then_some(left)
    }

    /// The time since the last message from a leader.
    pub fn silence(&self) -> Duration {
        self.last.lock().elapsed()
    }
}

//! Lets commands wait while the guard keeps QEMU stopped. That time does not count against QEMU.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a command waits for a thaw. Its caller may hold the lock of the disks.
const THAW_TIMEOUT: Duration = Duration::from_secs(60);

/// Tells whether the VM is frozen now.
#[derive(Clone)]
pub struct FreezeProbe(Arc<dyn Fn() -> bool + Send + Sync>);

impl FreezeProbe {
    pub(crate) fn new(is_frozen: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(is_frozen))
    }
}

impl fmt::Debug for FreezeProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FreezeProbe")
    }
}

/// The wait of one command for a thaw.
pub(super) struct ThawWait {
    probe: FreezeProbe,
    until: Instant,
    /// Whether the VM was frozen at the last deadline.
    pub is_frozen: bool,
}

impl ThawWait {
    pub fn new(probe: FreezeProbe, now: Instant) -> Self {
        Self {
            probe,
            until: now + THAW_TIMEOUT,
            is_frozen: false,
        }
    }

    /// Whether a command whose deadline has passed gets its time again. After a thaw it does once more.
    pub fn extends_deadline(&mut self, now: Instant) -> bool {
        let was_frozen = std::mem::replace(&mut self.is_frozen, (self.probe.0)());
        if self.is_frozen { now < self.until } else { was_frozen }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn a_deadline_is_extended_during_a_freeze_and_once_after_it() {
        static IS_FROZEN: AtomicBool = AtomicBool::new(false);
        let (probe, now) = (FreezeProbe::new(|| IS_FROZEN.load(Ordering::Relaxed)), Instant::now());
        let mut wait = ThawWait::new(probe, now);
        for (is_frozen, at, expected) in [
            (false, now, false),
            (true, now, true),
            (true, now + THAW_TIMEOUT, false),
            (false, now, true),
            (false, now, false),
        ] {
            IS_FROZEN.store(is_frozen, Ordering::Relaxed);
            assert_eq!(wait.extends_deadline(at), expected);
        }
    }
}

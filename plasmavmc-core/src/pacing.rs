//! How long background reads pause so that guests keep their disk performance.

use std::num::NonZeroU32;
use std::time::Duration;

/// The part of its time that a guest may spend waiting because of background reads.
const TOLERATED_LOSS: f64 = 0.1;
/// The work before a longer pause has mostly waited for something else, such as a slow target.
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// The disk requests that a guest has completed in some period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GuestIo {
    pub requests: u64,
    pub waited: Duration,
}

impl GuestIo {
    fn latency_s(self) -> f64 {
        self.waited.as_secs_f64() / self.requests.max(1) as f64
    }
}

/// The pause after some work, given a guest's requests during that work and during a pause. Without the latter, the work
/// is blamed for all latency. It gets at least `min_percent` of the time.
pub fn pause_after(
    work: Duration,
    during_work: GuestIo,
    during_pause: GuestIo,
    min_percent: Option<NonZeroU32>,
) -> Duration {
    let waiting = during_work.waited.div_duration_f64(work).min(1.0);
    let loss = waiting * (1.0 - during_pause.latency_s() / during_work.latency_s());
    let limit = 100.0 / f64::from(min_percent.map_or(1, NonZeroU32::get));
    // `max` also discards the NaN of an idle guest.
    let slowdown = (loss / TOLERATED_LOSS).max(1.0).min(limit.max(1.0));
    work.mul_f64(slowdown - 1.0).min(MAX_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_pauses_only_for_a_guest_that_it_slows_down() {
        let io = |requests, ms| GuestIo {
            requests,
            waited: Duration::from_millis(ms),
        };
        let pause = |busy, calm, percent| {
            pause_after(Duration::from_millis(200), busy, calm, NonZeroU32::new(percent)).as_millis()
        };
        assert_eq!(pause(io(0, 0), io(0, 0), 0), 0, "idle");
        assert_eq!(pause(io(2, 10), io(2, 1), 0), 0, "hardly uses its disk");
        assert_eq!(pause(io(200, 200), io(50, 50), 0), 0, "busy, and as fast as before");
        assert_eq!(pause(io(100, 200), io(50, 50), 0), 800, "twice the latency");
        assert_eq!(
            [50, 100, 200].map(|percent| pause(io(100, 200), io(50, 50), percent)),
            [200, 0, 0]
        );
    }
}

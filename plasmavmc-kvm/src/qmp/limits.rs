//! What a QEMU may cost the server, which is outside of the limits of its VM.

use std::time::{Duration, Instant};

use super::MAX_LINE_BYTES;
use crate::answer::AnswerLimit;

/// For a line that answers no command. Subscribers keep over a hundred events.
pub(super) const EVENT_LIMIT: AnswerLimit = AnswerLimit {
    objects: 32,
    ..AnswerLimit::new(16 << 10, 512)
};
/// Strings are cut, because error messages end up in the store.
pub(super) const REPLY_LIMIT: AnswerLimit = AnswerLimit {
    bytes: 256 << 10,
    values: 8192,
    objects: 1024,
    string_bytes: 8 << 10,
    sent_bytes: 1 << 20,
};
/// For 32 disks of 64 layers. Most of such a reply are file names of 4 KiB that describe the layers below, and that
/// nobody reads.
const LISTING_LIMIT: AnswerLimit = AnswerLimit {
    bytes: 10 << 20,
    values: 220_000,
    objects: 24_000,
    string_bytes: 512,
    sent_bytes: MAX_LINE_BYTES,
};
const LISTINGS: [&str; 6] = [
    "query-block",
    "query-blockstats",
    "query-fdsets",
    "query-named-block-nodes",
    "query-qmp-schema",
    "x-debug-query-block-graph",
];

/// A monitor is read at up to 16 MB or 10,000 lines a second, after a burst of two seconds' worth.
const BYTES_PER_MICROSECOND: usize = 16;
const MICROSECONDS_PER_LINE: usize = 100;
const BURST: Duration = Duration::from_secs(2);

pub(super) fn reply_limit(command: &str) -> AnswerLimit {
    if LISTINGS.contains(&command) {
        LISTING_LIMIT
    } else {
        REPLY_LIMIT
    }
}

/// Slows down a QEMU that floods its monitor.
pub(super) struct ReadPace {
    /// When all that was read would have been read at the allowed rate.
    due: Instant,
}

impl ReadPace {
    pub fn new(now: Instant) -> Self {
        Self { due: now }
    }

    /// Counts a read, and returns how long to wait before the next one.
    pub fn record(&mut self, now: Instant, bytes: usize, lines: usize) -> Duration {
        let cost = bytes / BYTES_PER_MICROSECOND + lines * MICROSECONDS_PER_LINE;
        self.due = self.due.max(now) + Duration::from_micros(cost as u64);
        self.due.saturating_duration_since(now + BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_flood_is_slowed_down() {
        let now = Instant::now();
        let mut pace = ReadPace::new(now);
        assert_eq!(pace.record(now, 0, 20_000), Duration::ZERO);
        assert_eq!(pace.record(now, 16_000_000, 0), Duration::from_secs(1));
        assert_eq!(pace.record(now + Duration::from_secs(60), 100, 1), Duration::ZERO);
    }
}

//! Milliseconds: durations, and this host's wall clock, which is for people and for deadlines of minutes.
//!
//! Must never: let the wall clock be used to measure a duration; it may be set.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

/// When a poll with this period is due next: at most one period from now. All polls count from the same origin, so an
/// idle server wakes up once for all of them.
pub fn next_tick(period: Duration) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let (origin, now) = (*ORIGIN, Instant::now());
    let elapsed_ns = now.saturating_duration_since(origin).as_nanos() % period.as_nanos().max(1);
    now + period - Duration::from_nanos(u64::try_from(elapsed_ns).unwrap_or(0))
}

/// Milliseconds since 1970.
pub fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    millis(since)
}

/// Milliseconds since this machine booted, including the time it was suspended. Leases use this clock.
pub fn boottime_ms() -> u64 {
    boottime_us() / 1000
}

/// The same in microseconds, so that successive events get different values.
pub fn boottime_us() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    let rest = u64::try_from(now.tv_nsec / 1000).unwrap_or_default();
    seconds.saturating_mul(1_000_000).saturating_add(rest)
}

/// A duration in milliseconds, as it is stored and shown.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A time of the wall clock, for people.
pub fn format_time(wall_ms: u64) -> String {
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(wall_ms);
    humantime::format_rfc3339_seconds(time).to_string()
}

/// How far a time zone is ahead of UTC now. `None`: this host does not know it.
pub fn utc_offset_s(zone: &str) -> Option<i32> {
    let now = jiff::Timestamp::from_millisecond(wall_ms().cast_signed()).ok()?;
    Some(jiff::tz::TimeZone::get(zone).ok()?.to_offset(now).seconds())
}

/// In this host's time zone.
pub fn calendar_periods(wall_ms: u64) -> plasmavmc_types::CalendarPeriods {
    let time = jiff::Timestamp::from_millisecond(wall_ms.cast_signed()).unwrap_or_default();
    let offset = jiff::tz::TimeZone::system().to_offset(time);
    let local = offset.to_datetime(time);
    let local_s = time.as_second() + i64::from(offset.seconds());
    plasmavmc_types::CalendarPeriods::new(local_s, local.year(), local.month())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn polls_that_begin_at_different_times_are_due_together() {
        let period = Duration::from_millis(500);
        // Another test may have set the origin, by a clock that is ahead of this one.
        next_tick(period);
        tokio::time::advance(Duration::from_secs(365 * 86_400)).await;
        let first = next_tick(period);
        tokio::time::advance(first - Instant::now()).await;
        assert_eq!(next_tick(period), first + period);
        tokio::time::advance(period / 3).await;
        assert_eq!(next_tick(period), first + period);
    }
}

//! Polling for conditions that have no notification.

use std::fmt::Display;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Each poll calls a server, which takes CPU time from the guest or cluster under test.
const DEFAULT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After minutes of waiting, a second more does not matter.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls until there is a value. Every failed attempt returns a reason; the last one becomes the error.
pub async fn until<T, Reason: Display>(
    what: &str,
    timeout: Duration,
    mut poll: impl AsyncFnMut() -> Result<T, Reason>,
) -> Result<T> {
    let begun = Instant::now();
    loop {
        let reason = match poll().await {
            Ok(found) => return Ok(found),
            Err(reason) => reason,
        };
        if begun.elapsed() >= timeout {
            bail!("{what}: not within {timeout:?}: {reason}");
        }
        let waited = begun.elapsed();
        let pause = (waited / 20)
            .clamp(MIN_POLL_INTERVAL, DEFAULT_POLL_INTERVAL)
            .max(waited / 200);
        tokio::time::sleep(pause.min(MAX_POLL_INTERVAL)).await;
    }
}

/// Prints a measured time in the test's output, since the limits of tests are generous.
pub fn report_elapsed(what: &str, begun: Instant) -> Duration {
    let took = begun.elapsed();
    println!("measured: {what}: {:.3} s", took.as_secs_f64());
    took
}

//! A problem that operators need to know about. [`crate::alerts`] decides when it is reported.

use std::collections::BTreeMap;

/// Long enough for a server to restart.
pub const SHORT_DELAY_MS: u64 = 10_000;
/// The delay for problems that usually resolve themselves.
pub const LONG_DELAY_MS: u64 = 5 * 60_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub text: String,
    /// It is reported once it has lasted this long.
    pub delay_ms: u64,
}

/// Problems, or their texts, by subject.
pub type BySubject<T> = BTreeMap<String, T>;

impl Problem {
    pub(crate) fn with_delay(delay_ms: u64, text: String) -> Self {
        Self { text, delay_ms }
    }
}

//! Something that people have to know of. [`crate::alerts`] decides when they are told.

use std::collections::BTreeMap;

/// A server that restarts is back by then.
pub const SHORT_DELAY_MS: u64 = 10_000;
/// What usually heals by itself gets this long.
pub const LONG_DELAY_MS: u64 = 5 * 60_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub text: String,
    /// It is reported once it has lasted this long.
    pub delay_ms: u64,
}

/// Problems, or their texts, by subject.
pub type BySubject<T> = BTreeMap<String, T>;

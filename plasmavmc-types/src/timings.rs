//! How long a host may be out of contact before its VMs are frozen, and before it is fenced. The whole cluster uses one
//! set of timings.

use serde::{Deserialize, Serialize};

use crate::ValidationError;
use crate::conversions::checked_fields;
use crate::invalid::Validator;

/// The time allowed for electing a new leader. If an election took longer, the crash of a leader would freeze VMs on
/// other hosts.
const ELECTION_MS: u64 = 1500;
const MIN_MARGIN_MS: u64 = 1000;

/// The fields, to be filled in freely and then checked by [`Timings::new`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimingsFields {
    /// Time between two renewals of a lease.
    pub heartbeat_ms: u64,
    /// A host freezes its leased VMs this long after it sent the last renewal that was granted.
    pub freeze_after_ms: u64,
    /// The controller fences a host this long after its last renewal.
    pub failover_after_ms: u64,
}

/// Checked timings. They make sure that a host has frozen its leased VMs before the controller fences it, even if
/// clocks run at different speeds and the guard wakes late.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "TimingsFields", into = "TimingsFields")]
pub struct Timings(TimingsFields);

checked_fields!(Timings(TimingsFields));

impl Timings {
    pub fn new(fields: TimingsFields) -> Result<Self, ValidationError> {
        let TimingsFields {
            heartbeat_ms,
            freeze_after_ms,
            failover_after_ms,
        } = fields;
        let mut checks = Validator::new("timings");
        checks.require_range("heartbeat_ms", heartbeat_ms, 100..=60_000);
        checks.require_range("freeze_after_ms", freeze_after_ms, 1000..=600_000);
        checks.require_range("failover_after_ms", failover_after_ms, 2000..=3_600_000);

        let min_ms = heartbeat_ms.saturating_mul(2).saturating_add(ELECTION_MS);
        checks.require(freeze_after_ms >= min_ms, "freeze_after_ms", || {
            format!("is {freeze_after_ms}, but two heartbeats and an election take {min_ms}")
        });
        let min_ms = Self::min_failover_ms(freeze_after_ms);
        let margin = min_ms.saturating_sub(freeze_after_ms);
        checks.require(failover_after_ms >= min_ms, "failover_after_ms", || {
            format!("is {failover_after_ms}, but must be at least freeze_after_ms plus {margin}, which is {min_ms}")
        });
        checks.into_result(Self(fields))
    }

    /// The multiplier for the store's default timeouts: the heartbeat interval in seconds, capped so that an election
    /// still fits in the lease.
    pub fn store_timeout_factor(&self) -> u32 {
        let max_factor = (self.freeze_after_ms - 2 * self.heartbeat_ms) / ELECTION_MS;
        (self.heartbeat_ms / 1000).min(max_factor).clamp(1, 10) as u32
    }

    /// The shortest time after which a host may be fenced if its leased VMs may execute for `freeze_after_ms`. The
    /// margin covers clocks that run at different speeds and guards that wake late.
    pub const fn min_failover_ms(freeze_after_ms: u64) -> u64 {
        let quarter_ms = freeze_after_ms / 4;
        let margin_ms = if quarter_ms > MIN_MARGIN_MS {
            quarter_ms
        } else {
            MIN_MARGIN_MS
        };
        freeze_after_ms.saturating_add(margin_ms)
    }
}

impl Default for Timings {
    fn default() -> Self {
        Self(TimingsFields {
            heartbeat_ms: 1000,
            freeze_after_ms: 4000,
            failover_after_ms: 6000,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fields(heartbeat_ms: u64, freeze_after_ms: u64, failover_after_ms: u64) -> TimingsFields {
        TimingsFields {
            heartbeat_ms,
            freeze_after_ms,
            failover_after_ms,
        }
    }

    #[test]
    fn the_defaults_pass_their_own_check() {
        assert_eq!(Timings::new(*Timings::default()), Ok(Timings::default()));
    }

    #[test]
    fn the_margins_are_exact() {
        assert!(Timings::new(fields(1000, 4000, 5000)).is_ok());
        assert!(
            Timings::new(fields(1000, 4000, 4999))
                .unwrap_err()
                .mentions_field("failover_after_ms")
        );
        assert!(
            Timings::new(fields(1000, 20_000, 24_999))
                .unwrap_err()
                .mentions_field("failover_after_ms")
        );
        assert!(Timings::new(fields(1000, 20_000, 25_000)).is_ok());
        assert!(Timings::new(fields(1000, 3500, 5000)).is_ok());
        assert!(
            Timings::new(fields(1000, 3499, 5000))
                .unwrap_err()
                .mentions_field("freeze_after_ms")
        );
    }

    #[test]
    fn what_is_fenced_has_frozen_before_by_a_quarter_or_a_second() {
        for (freeze, min_ms) in [
            (1000, 2000),
            (4000, 5000),
            (4004, 5005),
            (20_000, 25_000),
            (u64::MAX, u64::MAX),
        ] {
            assert_eq!(Timings::min_failover_ms(freeze), min_ms);
        }
    }

    proptest! {
        #[test]
        fn a_margin_that_is_too_small_is_refused(freeze in 4000u64..100_000, short in 1u64..1000) {
            let min_ms = freeze + (freeze / 4).max(MIN_MARGIN_MS);
            let refused = Timings::new(fields(1000, freeze, min_ms - short)).unwrap_err();
            prop_assert!(refused.mentions_field("failover_after_ms"));
        }

        #[test]
        fn timings_of_a_usual_size_with_margins_are_taken(
            heartbeat in 100u64..5000, slack in 0u64..10_000, late in 0u64..10_000,
        ) {
            let freeze = 2 * heartbeat + ELECTION_MS + slack;
            let failover = freeze + (freeze / 4).max(MIN_MARGIN_MS) + late;
            prop_assert!(Timings::new(fields(heartbeat, freeze, failover)).is_ok());
        }
    }

    #[test]
    fn the_store_slows_down_with_the_heartbeat_while_an_election_fits_into_the_lease() {
        for (heartbeat_ms, freeze_after_ms, pace) in
            [(1000, 4000, 1), (500, 60_000, 1), (4000, 16_000, 4), (4000, 11_000, 2)]
        {
            let fields = TimingsFields {
                heartbeat_ms,
                freeze_after_ms,
                failover_after_ms: 100_000,
            };
            assert_eq!(Timings::new(fields).unwrap().store_timeout_factor(), pace, "{fields:?}");
        }
    }
}

//! All durations of the replication in one place, with the reason for each.

use std::time::Duration;

/// The durations of a member. All members of a cluster use the same values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTiming {
    /// The heartbeat interval of a leader.
    pub heartbeat: Duration,
    /// A member that heard from a leader within this time votes for no other candidate. A leader also gives up on an
    /// append after this time.
    pub lease: Duration,
    /// The delay between the candidacies of different members, so that votes are rarely split.
    pub stagger: Duration,
    /// The timeout for a candidate's pre-vote requests and for the outcome of its election. Each failed election
    /// doubles the wait, because a slow disk may take seconds to store a vote.
    pub vote_timeout: Duration,
    /// The timeout of a call on a member. It is shorter than the default timeout of clients (5 s), so that they receive
    /// the reason.
    pub call_timeout: Duration,
    /// The timeout for sending and installing one snapshot.
    pub snapshot_timeout: Duration,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(250),
            lease: Duration::from_millis(700),
            stagger: Duration::from_millis(60),
            vote_timeout: Duration::from_millis(250),
            call_timeout: Duration::from_secs(4),
            snapshot_timeout: Duration::from_secs(300),
        }
    }
}

/// The wait for an election grows to at most 2^4 times the first wait.
const MAX_BACKOFF_DOUBLINGS: u32 = 4;
/// A new election begins only after the new term of the previous one is on the disk, or after this timeout.
pub const TERM_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

impl RaftTiming {
    /// For slow disks and machines: appends and elections may take `factor` times as long.
    #[must_use]
    pub fn scaled(self, factor: u32) -> Self {
        Self {
            heartbeat: self.heartbeat * factor,
            lease: self.lease * factor,
            stagger: self.stagger * factor,
            vote_timeout: self.vote_timeout * factor,
            ..self
        }
    }

    /// A duration after this many consecutive failed elections.
    pub fn election_backoff(span: Duration, failures: u32) -> Duration {
        span * (1 << failures.min(MAX_BACKOFF_DOUBLINGS))
    }

    /// How long a member does not campaign after granting a pre-vote.
    pub fn pre_vote_holdoff(&self) -> Duration {
        self.vote_timeout * 2
    }

    /// The settings of openraft. Its own elections are off, because [`super::election`] decides.
    pub fn openraft_config(&self) -> openraft::Config {
        let lease_ms = millis(self.lease);
        openraft::Config {
            cluster_name: "chainfire".to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: lease_ms - 1,
            // Also how long a member refuses to vote after it heard from the leader.
            election_timeout_max: lease_ms,
            install_snapshot_timeout: millis(self.snapshot_timeout),
            max_payload_entries: 64,
            replication_lag_threshold: 2000,
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: 500,
            purge_batch_size: 64,
            enable_elect: false,
            enable_leader_restore: Some(false),
            // A leader must survive a follower that has less than before. `rollback` says whether that one may go on.
            allow_log_reversion: Some(true),
            // Appends share their syncs in the log. Merged ones could exceed its limit for a single append.
            max_append_entries: Some(1),
            broadcast_submitted_on_append: Some(true),
            ..openraft::Config::default()
        }
    }
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

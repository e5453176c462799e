//! The Prometheus metrics of a member.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// All metrics of one member.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    pub state: Arc<StateMetrics>,
    pub raft: Arc<RaftMetrics>,
}

/// Metrics of the applied state and its snapshots.
#[derive(Debug)]
pub struct StateMetrics {
    pub snapshot_seconds: Histogram,
    pub snapshots_built: Counter,
    pub snapshots_installed: Counter,
    pub revision: Gauge,
    pub keys: Gauge,
    pub window_bytes: Gauge,
    pub watches: Gauge,
    pub commands_unknown: Counter,
}

/// Metrics of proposals, commits and leadership.
#[derive(Debug)]
pub struct RaftMetrics {
    pub proposals: Counter,
    pub proposals_failed: Counter,
    pub batches: Counter,
    pub commit_seconds: Histogram,
    pub fsync_seconds: Histogram,
    pub reads: Counter,
    pub read_rounds: Counter,
    pub leader_changes: Counter,
    pub elections: Counter,
    pub pre_votes_lost: Counter,
    pub step_downs: Counter,
    pub is_leader: Gauge,
    pub term: Gauge,
    pub last_log_index: Gauge,
    pub applied_index: Gauge,
    pub snapshot_index: Gauge,
    pub queued: Gauge,
    pub queued_large: Gauge,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("chainfire");
        let state = Arc::new(StateMetrics::register(&mut registry));
        let raft = Arc::new(RaftMetrics::register(&mut registry));
        Self { registry, state, raft }
    }
}

impl Metrics {
    /// Returns the metrics in the text format of OpenMetrics.
    pub fn render(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = prometheus_client::encoding::text::encode(&mut text, &self.registry);
        text
    }

    /// The callback that the log calls after each data sync.
    pub fn fsync_observer(&self) -> Arc<dyn Fn(Duration) + Send + Sync> {
        let raft = Arc::clone(&self.raft);
        Arc::new(move |took| raft.fsync_seconds.observe(took.as_secs_f64()))
    }
}

impl StateMetrics {
    fn register(registry: &mut Registry) -> Self {
        Self {
            snapshot_seconds: register_histogram(registry, "snapshot_seconds", "Time to build a snapshot", 0.01),
            snapshots_built: register_counter(registry, "snapshots_built", "Snapshots built by this member"),
            snapshots_installed: register_counter(
                registry,
                "snapshots_installed",
                "Snapshots installed from the leader",
            ),
            revision: register_gauge(registry, "revision", "Revision of the applied state"),
            keys: register_gauge(registry, "keys", "Keys in the applied state"),
            window_bytes: register_gauge(registry, "window_bytes", "Memory held by recent history"),
            watches: register_gauge(registry, "watches", "Open watches"),
            commands_unknown: register_counter(
                registry,
                "commands_unknown",
                "Unknown log commands skipped by this version",
            ),
        }
    }
}

impl RaftMetrics {
    fn register(registry: &mut Registry) -> Self {
        Self {
            proposals: register_counter(registry, "proposals", "Transactions proposed"),
            proposals_failed: register_counter(registry, "proposals_failed", "Transactions that received no response"),
            batches: register_counter(registry, "batches", "Log entries that carried transactions"),
            commit_seconds: register_histogram(
                registry,
                "commit_seconds",
                "Time from proposing a batch to its response",
                0.0001,
            ),
            fsync_seconds: register_histogram(registry, "fsync_seconds", "Time to sync the log to disk", 0.0001),
            reads: register_counter(registry, "reads", "Linearizable reads"),
            read_rounds: register_counter(registry, "read_rounds", "Quorum rounds that confirmed reads"),
            leader_changes: register_counter(registry, "leader_changes", "Leader changes seen"),
            elections: register_counter(registry, "elections", "Elections started by this member"),
            pre_votes_lost: register_counter(registry, "pre_votes_lost", "Elections skipped for lack of quorum"),
            step_downs: register_counter(
                registry,
                "stood_aside",
                "Times this leader stepped down for lack of quorum",
            ),
            is_leader: register_gauge(registry, "is_leader", "1 if this member is the leader"),
            term: register_gauge(registry, "term", "Current Raft term"),
            last_log_index: register_gauge(registry, "last_log_index", "Last index of the log"),
            applied_index: register_gauge(registry, "applied_index", "Last index applied"),
            snapshot_index: register_gauge(registry, "snapshot_index", "Last index of the last snapshot"),
            queued: register_gauge(
                registry,
                "queued_transactions",
                "Small transactions waiting to be proposed",
            ),
            queued_large: register_gauge(
                registry,
                "queued_large_transactions",
                "Large transactions waiting to be proposed",
            ),
        }
    }
}

fn register_counter(registry: &mut Registry, name: &str, help: &str) -> Counter {
    let metric = Counter::default();
    registry.register(name, help, metric.clone());
    metric
}

fn register_gauge(registry: &mut Registry, name: &str, help: &str) -> Gauge {
    let metric = Gauge::default();
    registry.register(name, help, metric.clone());
    metric
}

fn register_histogram(registry: &mut Registry, name: &str, help: &str, first: f64) -> Histogram {
    let metric = Histogram::new(exponential_buckets(first, 2.0, 16));
    registry.register(name, help, metric.clone());
    metric
}

/// Converts a count to the type of a gauge.
pub fn gauge_value(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

//! The metrics of this server, for Prometheus. Numbers that are in the store are read from the cache on request;
//! nothing is kept twice.

use std::time::Duration;

use plasmavmc_core::problem::{BySubject, Kind, Problem};
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::visible;
use plasmavmc_types::{OperationState, VmState};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

pub const METRIC_PREFIX: &str = "plasmavmc";

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallLabels {
    method: String,
    code: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MethodLabels {
    method: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabels {
    state: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabels {
    kind: &'static str,
}

/// All metrics of a server. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ServerMetrics {
    registry: std::sync::Arc<Registry>,
    calls: Family<CallLabels, Counter>,
    call_duration: Family<MethodLabels, Histogram>,
    vms: Family<StateLabels, Gauge>,
    hosts: Family<StateLabels, Gauge>,
    operations: Family<StateLabels, Gauge>,
    problems: Family<KindLabels, Gauge>,
    revision: Gauge,
}

impl Default for ServerMetrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix(METRIC_PREFIX);
        let seconds = Family::new_with_constructor(call_duration as fn() -> Histogram);
        let (calls, vms, hosts, operations, problems) = Default::default();
        let revision = Gauge::default();
        registry.register("api_calls", "Requests handled, by status", Family::clone(&calls));
        let help = "Time from a request to its response, or to the start of its stream";
        registry.register("api_seconds", help, Family::clone(&seconds));
        registry.register("vms", "VMs by state", Family::clone(&vms));
        registry.register("hosts", "Hosts by state", Family::clone(&hosts));
        registry.register("operations", "Stored operations by state", Family::clone(&operations));
        registry.register("problems", "Problems of the cluster by kind", Family::clone(&problems));
        let help = "Store revision that this server's responses reflect";
        registry.register("cache_revision", help, revision.clone());
        Self {
            registry: std::sync::Arc::new(registry),
            calls,
            call_duration: seconds,
            vms,
            hosts,
            operations,
            problems,
            revision,
        }
    }
}

/// Appends metrics to another text. Both have the text format of OpenMetrics.
pub fn append_registry(other: &str, registry: &Registry) -> String {
    let mut text = other.trim_end().trim_end_matches("# EOF").to_owned();
    // Writing to a string cannot fail.
    let _ = encode(&mut text, registry);
    text
}

/// The same metrics in the older text format of Prometheus, where the name of a counter includes its suffix.
pub fn to_prometheus_text(open_metrics: &str) -> String {
    let counter = |line| str::strip_prefix(line, "# TYPE ")?.strip_suffix(" counter");
    let counters: Vec<&str> = open_metrics.lines().filter_map(counter).collect();
    let lines = open_metrics.lines().filter(|line| *line != "# EOF").map(|line| {
        match line.strip_prefix("# ").and_then(|comment| comment.split(' ').nth(1)) {
            Some(name) if counters.contains(&name) => line.replacen(name, &format!("{name}_total"), 1) + "\n",
            _ => format!("{line}\n"),
        }
    });
    lines.collect()
}

fn call_duration() -> Histogram {
    Histogram::new(exponential_buckets(0.0005, 2.0, 16))
}

impl ServerMetrics {
    pub fn record_call(&self, method: &str, code: &str, took: Duration) {
        let (method, code) = (method.to_owned(), code.to_owned());
        let labels = MethodLabels { method: method.clone() };
        self.call_duration.get_or_create(&labels).observe(took.as_secs_f64());
        self.calls.get_or_create(&CallLabels { method, code }).inc();
    }

    /// Appends the metrics to another text.
    pub fn append_to(&self, other: &str) -> String {
        append_registry(other, &self.registry)
    }

    pub fn count_problems(&self, problems: &BySubject<Problem>) {
        for kind in Kind::ALL {
            let count = problems.values().filter(|problem| problem.kind == kind).count();
            let gauge = self.problems.get_or_create(&KindLabels { kind: kind.as_str() });
            gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }

    /// Updates the metrics that come from the view.
    pub fn update_from_view(&self, view: &ClusterView, heartbeat_ages: &HeartbeatAges) {
        self.revision.set(i64::try_from(view.revision).unwrap_or(i64::MAX));
        let count = |family: &Family<StateLabels, Gauge>, state: &'static str, count: usize| {
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            family.get_or_create(&StateLabels { state }).set(count);
        };
        let shown: Vec<VmState> = view
            .vms
            .iter()
            .filter(|(_, vm)| vm.record.is_some())
            .map(|(id, _)| visible::vm(view, heartbeat_ages, *id).state)
            .collect();
        for state in VmState::ALL {
            let matching = shown.iter().filter(|shown| **shown == state);
            count(&self.vms, state.as_str(), matching.count());
        }
        let hosts: Vec<_> = view
            .hosts
            .keys()
            .map(|id| visible::host(view, heartbeat_ages, *id).state)
            .collect();
        for (word, state) in HOST_STATES {
            count(&self.hosts, word, hosts.iter().filter(|shown| **shown == state).count());
        }
        for word in ["pending", "running", "done", "failed", "cancelled"] {
            let operations = view.operations.values();
            let matching = operations.filter(|operation| operation_state_label(&operation.value.state) == word);
            count(&self.operations, word, matching.count());
        }
    }
}

const HOST_STATES: [(&str, visible::HostState); 5] = [
    ("alive", visible::HostState::Alive),
    ("silent", visible::HostState::Silent),
    ("new", visible::HostState::New),
    ("fenced", visible::HostState::Fenced),
    ("witness", visible::HostState::Witness),
];

fn operation_state_label(state: &OperationState) -> &'static str {
    match state {
        OperationState::Pending => "pending",
        OperationState::Running => "running",
        OperationState::Done => "done",
        OperationState::Failed(_) => "failed",
        OperationState::Cancelled => "cancelled",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_registries_make_one_text() {
        let metrics = ServerMetrics::default();
        metrics.record_call("/plasmavmc.VmService/GetVm", "0", Duration::from_millis(3));
        metrics.update_from_view(&ClusterView::default(), &HeartbeatAges::default());
        let text = metrics.append_to("# HELP a b\na 1\n# EOF\n");
        assert!(text.starts_with("# HELP a b\na 1\n"), "{text}");
        assert!(text.contains("plasmavmc_api_calls_total{method=\"/plasmavmc.VmService/GetVm\",code=\"0\"} 1"));
        assert!(text.contains("plasmavmc_vms{state=\"running\"} 0"));
        assert_eq!(text.matches("# EOF").count(), 1);
        assert!(text.ends_with("# EOF\n"));
        assert!(to_prometheus_text(&text).contains("# TYPE plasmavmc_api_calls_total counter\n"));
    }
}

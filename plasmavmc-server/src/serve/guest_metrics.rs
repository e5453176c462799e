//! The metrics of the guests on this host, as their agents report them.

use std::sync::atomic::AtomicU64;

use plasmavmc_proto::api::agent::Telemetry;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::metrics::{METRIC_PREFIX, append_registry};

/// A guest that has been silent for longer has no metrics: old values would look like current ones.
const MAX_REPORT_AGE_MS: u64 = 60_000;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VmLabels {
    vm: String,
}

type VmGaugeFamily = Family<VmLabels, Gauge<f64, AtomicU64>>;

/// Appends the metrics of these guests to another text. They are made anew each time, because not every caller sees the
/// same guests.
pub fn append_metrics(other: &str, guests: Vec<(String, Telemetry)>) -> String {
    let (metrics, mut registry) = (GuestMetrics::default(), Registry::with_prefix(METRIC_PREFIX));
    metrics.register(&mut registry);
    metrics.record(guests);
    append_registry(other, &registry)
}

#[derive(Debug, Default)]
struct GuestMetrics {
    cpu: VmGaugeFamily,
    memory: VmGaugeFamily,
    disk: VmGaugeFamily,
    received: Family<VmLabels, Counter>,
    sent: Family<VmLabels, Counter>,
    /// What the web page shows, also of guests without an agent.
    vm_usage: [VmGaugeFamily; 4],
}

impl GuestMetrics {
    fn register(&self, registry: &mut Registry) {
        let mut gauge = |name: &str, help: &str, family: &VmGaugeFamily| registry.register(name, help, family.clone());
        gauge("guest_cpu_ratio", "Guest CPU usage, from 0 to 1", &self.cpu);
        gauge("guest_memory_ratio", "Guest memory usage, from 0 to 1", &self.memory);
        let help = "Usage of the guest's fullest file system, from 0 to 1";
        gauge("guest_disk_ratio", help, &self.disk);
        let [cpu, memory, read, written] = &self.vm_usage;
        let help = "VM CPU usage, reported by the guest agent or else by the host";
        gauge("vm_cpu_ratio", help, cpu);
        let help = "VM memory usage, reported by the guest agent or else by the host";
        gauge("vm_memory_ratio", help, memory);
        gauge("vm_read_bytes_per_second", "VM reads from host disks", read);
        gauge("vm_written_bytes_per_second", "VM writes to host disks", written);
        let help = "Bytes received by the guest's network cards";
        registry.register("guest_received_bytes", help, Family::clone(&self.received));
        let help = "Bytes sent by the guest's network cards";
        registry.register("guest_sent_bytes", help, Family::clone(&self.sent));
    }

    fn record(&self, guests: Vec<(String, Telemetry)>) {
        for (vm, telemetry) in guests {
            let guest = VmLabels { vm };
            if let Some(now) = telemetry.current {
                let [cpu, memory] =
                    [now.cpu_permille, now.memory_permille].map(|permille| f64::from(permille) / 1000.0);
                let values = [cpu, memory, now.read_bytes_per_s as f64, now.written_bytes_per_s as f64];
                for (family, value) in self.vm_usage.iter().zip(values) {
                    family.get_or_create(&guest).set(value);
                }
            }
            let Some(report) = telemetry.latest.filter(|_| telemetry.age_ms < MAX_REPORT_AGE_MS) else {
                continue;
            };
            let set = |family: &VmGaugeFamily, part: u64, whole: u64| {
                if whole > 0 {
                    family.get_or_create(&guest).set(part as f64 / whole as f64);
                }
            };
            set(&self.cpu, report.cpu_permille.into(), 1000);
            set(&self.memory, report.memory_used_kb, report.memory_kb);
            let disks = report.file_systems.iter().map(|disk| (disk.used_kb, disk.size_kb));
            let fullest = disks.max_by_key(|(used, size)| u128::from(*used) * 1000 / u128::from(*size).max(1));
            let (used, size) = fullest.unwrap_or_default();
            set(&self.disk, used, size);
            for card in &report.network_cards {
                self.received.get_or_create(&guest).inc_by(card.received_bytes);
                self.sent.get_or_create(&guest).inc_by(card.sent_bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_proto::api::agent::Report;

    use super::*;

    #[test]
    fn a_guest_has_metrics_as_long_as_it_reports() {
        let shown = |age_ms| {
            let report = Report {
                cpu_permille: 250,
                ..Report::default()
            };
            let telemetry = Telemetry {
                latest: Some(report),
                age_ms,
                ..Telemetry::default()
            };
            append_metrics("a 1\n# EOF\n", vec![("web".to_owned(), telemetry)])
        };
        assert!(shown(0).contains("plasmavmc_guest_cpu_ratio{vm=\"web\"} 0.25"));
        assert!(!shown(MAX_REPORT_AGE_MS).contains("web"));
    }
}

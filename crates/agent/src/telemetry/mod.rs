//! What the guest uses, from /proc. Nothing here waits for a disk, a network or another process.

mod parse;
mod units;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::message::{FileSystem, NetworkCard, Report, truncate_report};
use parse::CpuTimes;
use units::UnitMonitor;

const MAX_FILE_BYTES: u64 = 64 * 1024;

/// Makes reports, and remembers what the next one is compared with.
#[derive(Debug, Default)]
pub struct Collector {
    cpu_times: CpuTimes,
    units: UnitMonitor,
    /// Used for one file after the other.
    buffer: Vec<u8>,
}

impl Collector {
    /// Samples the CPU times once, because otherwise the first report would cover the whole time since boot.
    pub fn new() -> Self {
        let mut collector = Self::default();
        let cpu_times = collector.parse_file("/proc/stat", parse::cpu_times);
        Self { cpu_times, ..collector }
    }

    pub fn collect_report(&mut self) -> Report {
        let processors = self.parse_file("/proc/stat", parse::cpu_times);
        let before = std::mem::replace(&mut self.cpu_times, processors);
        let memory = self.parse_file("/proc/meminfo", parse::memory);
        truncate_report(Report {
            hostname: self.parse_file("/proc/sys/kernel/hostname", |name| name.trim().to_owned()),
            uptime_s: self.parse_file("/proc/uptime", parse::uptime_seconds),
            cpu_permille: processors.busy_permille_since(before),
            load_percent: self.parse_file("/proc/loadavg", parse::load_percent),
            processes: process_count(),
            memory_kb: memory.total_kb,
            memory_used_kb: memory.total_kb.saturating_sub(memory.available_kb),
            swap_kb: memory.swap_kb,
            swap_used_kb: memory.swap_kb.saturating_sub(memory.swap_free_kb),
            file_systems: self.parse_file("/proc/self/mounts", file_systems),
            network_cards: self.parse_file("/proc/net/dev", network_cards),
            failed_units: self.units.failed_units(),
        })
    }

    /// Parses the beginning of a file; an empty text if it cannot be read.
    fn parse_file<T>(&mut self, path: &str, parse: impl FnOnce(&str) -> T) -> T {
        self.buffer.clear();
        if let Ok(file) = File::open(path) {
            // What was read before an error is still right.
            let _ = file.take(MAX_FILE_BYTES).read_to_end(&mut self.buffer);
        }
        parse(&String::from_utf8_lossy(&self.buffer))
    }
}

fn process_count() -> u32 {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let is_process = |name: &std::ffi::OsStr| name.as_encoded_bytes().first().is_some_and(u8::is_ascii_digit);
    let count = entries.filter(|entry| is_process(&entry.file_name())).count();
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn file_systems(mounts: &str) -> Vec<FileSystem> {
    let mounts = parse::disk_mounts(mounts).into_iter();
    let sizes = mounts.filter_map(|path| {
        let sizes = rustix::fs::statvfs(path.as_str()).ok()?;
        let kb = |blocks: u64| blocks.saturating_mul(sizes.f_frsize) / 1024;
        let used = sizes.f_blocks.saturating_sub(sizes.f_bfree);
        Some(FileSystem {
            // Without the reserved blocks, so that the percentage is the one of `df`.
            size_kb: kb(used.saturating_add(sizes.f_bavail)),
            used_kb: kb(used),
            path,
        })
    });
    sizes.filter(|file_system| file_system.size_kb > 0).collect()
}

/// The cards that have a device. What goes through bridges and containers also goes through these.
fn network_cards(counters: &str) -> Vec<NetworkCard> {
    let has_device = |name: &str| Path::new("/sys/class/net").join(name).join("device").exists();
    let mut cards: BTreeMap<String, NetworkCard> = parse::network_cards(counters)
        .filter(|card| has_device(&card.name))
        .map(|card| (card.name.clone(), card))
        .collect();
    for found in nix::ifaddrs::getifaddrs().into_iter().flatten() {
        let (Some(card), Some(address)) = (cards.get_mut(&found.interface_name), found.address) else {
            continue;
        };
        if let Some(address) = address.as_sockaddr_in() {
            card.addresses.push(address.ip().to_string());
        } else if let Some(address) = address.as_sockaddr_in6() {
            card.addresses.push(address.ip().to_string());
        } else if let Some(mac) = address.as_link_addr().and_then(nix::sys::socket::LinkAddr::addr) {
            card.mac = mac.map(|byte| format!("{byte:02x}")).join(":");
        }
    }
    cards.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_describes_this_machine() {
        let mut collector = Collector::new();
        assert_ne!(collector.cpu_times, CpuTimes::default());
        let report = collector.collect_report();
        assert!(
            report.memory_kb > report.memory_used_kb && report.memory_used_kb > 0,
            "{report:?}"
        );
        assert!(
            report.uptime_s > 0 && report.processes > 0 && !report.hostname.is_empty(),
            "{report:?}"
        );
        assert!(report.cpu_permille <= 1000, "{report:?}");
        assert!(collector.collect_report().cpu_permille <= 1000);
    }
}

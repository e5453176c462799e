//! What a QEMU uses, as its host sees it. This needs nothing in the guest.

use std::fs::read_to_string;
use std::time::Duration;

/// The counters of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProcessCounters {
    cpu_ms: u64,
    resident_bytes: u64,
    read_bytes: u64,
    written_bytes: u64,
}

impl ProcessCounters {
    /// `None`: the process is gone.
    pub fn read(pid: i32) -> Option<Self> {
        let stat = read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // Not every kernel counts this.
        let io = read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        let page_bytes = rustix::param::page_size() as u64;
        Self::parse(&stat, &io, rustix::param::clock_ticks_per_second(), page_bytes)
    }

    fn parse(stat: &str, io: &str, ticks_per_s: u64, page_bytes: u64) -> Option<Self> {
        // The name of the program may contain anything. The third field follows it.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        let bytes = |name: &str| io.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        Some(Self {
            cpu_ms: (field(14)? + field(15)?) * 1000 / ticks_per_s.max(1),
            resident_bytes: field(24)? * page_bytes,
            read_bytes: bytes("read_bytes:").unwrap_or(0),
            written_bytes: bytes("write_bytes:").unwrap_or(0),
        })
    }

    /// The use since earlier counters, for a VM of this size.
    pub(super) fn usage_since(self, before: Self, elapsed: Duration, vcpus: u32, memory_mb: u64) -> ProcessUsage {
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
        let per_second = |now: u64, before: u64| now.saturating_sub(before).saturating_mul(1000) / elapsed_ms;
        // QEMU uses some more than its guest has.
        let permille = |permille: u64| permille.min(1000) as u32;
        let rate = |now, before| u32::try_from(per_second(now, before)).unwrap_or(u32::MAX);
        ProcessUsage {
            cpu_permille: permille(per_second(self.cpu_ms, before.cpu_ms) / u64::from(vcpus.max(1))),
            memory_permille: permille((self.resident_bytes >> 20) * 1000 / memory_mb.max(1)),
            read_bytes_per_s: rate(self.read_bytes, before.read_bytes),
            written_bytes_per_s: rate(self.written_bytes, before.written_bytes),
        }
    }
}

/// What a QEMU has used between two samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProcessUsage {
    pub cpu_permille: u32,
    pub memory_permille: u32,
    pub read_bytes_per_s: u32,
    pub written_bytes_per_s: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_use_is_a_part_of_what_the_vm_has() {
        let stat = "7 (qemu) x) S 1 7 7 0 -1 0 0 0 0 0 150 50 0 0 20 0 4 0 9 1000 16384 0";
        let io = "rchar: 1\nread_bytes: 8000\nwrite_bytes: 400\ncancelled_write_bytes: 9\n";
        let now = ProcessCounters::parse(stat, io, 100, 4096).unwrap();
        let expected = ProcessUsage {
            cpu_permille: 250,
            memory_permille: 500,
            read_bytes_per_s: 2000,
            written_bytes_per_s: 100,
        };
        assert_eq!(
            now.usage_since(ProcessCounters::default(), Duration::from_secs(4), 2, 128),
            expected
        );
        assert!(
            ProcessCounters::read(std::process::id().cast_signed())
                .unwrap()
                .resident_bytes
                > 0
        );
    }
}

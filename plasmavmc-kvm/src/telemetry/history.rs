//! Averages of what a guest used, in steps that grow with their age. Pure; times are in seconds since the beginning.

use std::collections::VecDeque;
use std::time::Duration;

use plasmavmc_agent::message::{NetworkCard, Period, Report};

use super::process::ProcessUsage;

/// The length of a step, and how many are kept: an hour, a day, and a month.
const RETENTION_TIERS: [(u32, usize); 3] = [(10, 360), (300, 288), (7200, 360)];

/// Permille of processors, memory and the fullest disk; bytes per second received, sent, read and written.
pub type UsageSample = [u32; 7];

#[derive(Debug)]
pub struct UsageHistory {
    rings: [UsageRing; RETENTION_TIERS.len()],
}

#[derive(Debug)]
struct UsageRing {
    step_s: u32,
    capacity: usize,
    /// When each step began, and its average.
    steps: VecDeque<(u32, UsageSample)>,
    current: Option<StepAccumulator>,
}

/// The step that has not ended yet.
#[derive(Debug)]
struct StepAccumulator {
    began_s: u32,
    sums: [u64; 7],
    count: u64,
}

impl Default for UsageHistory {
    fn default() -> Self {
        let ring = |(step_s, capacity)| UsageRing {
            step_s,
            capacity,
            steps: VecDeque::new(),
            current: None,
        };
        Self {
            rings: RETENTION_TIERS.map(ring),
        }
    }
}

impl UsageHistory {
    pub fn record(&mut self, now_s: u64, usage: UsageSample) {
        let now_s = u32::try_from(now_s).unwrap_or(u32::MAX);
        for ring in &mut self.rings {
            ring.record(now_s, usage);
        }
    }

    /// Oldest first. Of each time, only the shortest steps that are kept.
    pub fn periods(&self, now_s: u64) -> Vec<Period> {
        let mut periods = Vec::new();
        let mut covered_from = u32::MAX;
        for ring in &self.rings {
            let newest_first = ring.steps.iter().rev();
            let missing = newest_first.filter(|(began_s, _)| began_s.saturating_add(ring.step_s) <= covered_from);
            periods.extend(missing.map(|(began_s, usage)| to_period(*began_s, ring.step_s, usage, now_s)));
            covered_from = ring
                .steps
                .front()
                .map_or(covered_from, |(first, _)| covered_from.min(*first));
        }
        periods.reverse();
        periods
    }
}

impl UsageRing {
    fn record(&mut self, now_s: u32, usage: UsageSample) {
        let began_s = now_s - now_s % self.step_s;
        if let Some(ended) = self.current.take_if(|current| current.began_s != began_s) {
            if self.steps.len() == self.capacity {
                self.steps.pop_front();
            }
            let average = ended
                .sums
                .map(|sum| u32::try_from(sum / ended.count).unwrap_or(u32::MAX));
            self.steps.push_back((ended.began_s, average));
        }
        let current = self.current.get_or_insert(StepAccumulator {
            began_s,
            sums: [0; 7],
            count: 0,
        });
        current.count += 1;
        for (sum, value) in current.sums.iter_mut().zip(usage) {
            *sum += u64::from(value);
        }
    }
}

pub fn to_period(began_s: u32, seconds: u32, usage: &UsageSample, now_s: u64) -> Period {
    let [cpu, memory, disk, received, sent, read, written] = *usage;
    Period {
        age_s: now_s.saturating_sub(u64::from(began_s) + u64::from(seconds)),
        seconds,
        cpu_permille: cpu,
        memory_permille: memory,
        disk_permille: disk,
        received_bytes_per_s: received.into(),
        sent_bytes_per_s: sent.into(),
        read_bytes_per_s: read.into(),
        written_bytes_per_s: written.into(),
    }
}

/// The usage according to a report, with rates computed from the previous report.
pub fn usage_from_report(report: &Report, before: Option<(&Report, Duration)>, process: ProcessUsage) -> UsageSample {
    let permille = |part: u64, whole: u64| {
        let permille = part.saturating_mul(1000).checked_div(whole).unwrap_or(0);
        permille.min(1000) as u32
    };
    let per_second = |counter: fn(&NetworkCard) -> u64| {
        let Some((before, elapsed)) = before else { return 0 };
        let total = |report: &Report| {
            let counters = report.network_cards.iter().map(counter);
            counters.fold(0_u64, u64::saturating_add)
        };
        // The counters begin at 0 again when the guest boots.
        let bytes = total(report).saturating_sub(total(before));
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
        u32::try_from(bytes.saturating_mul(1000) / elapsed_ms).unwrap_or(u32::MAX)
    };
    let disks = report.file_systems.iter();
    let fullest = disks.map(|disk| permille(disk.used_kb, disk.size_kb)).max();
    [
        report.cpu_permille.min(1000),
        permille(report.memory_used_kb, report.memory_kb),
        fullest.unwrap_or(0),
        per_second(|card| card.received_bytes),
        per_second(|card| card.sent_bytes),
        process.read_bytes_per_s,
        process.written_bytes_per_s,
    ]
}

/// The usage of a guest that sends no reports, as measured on its QEMU process.
pub fn usage_from_process(process: ProcessUsage) -> UsageSample {
    [
        process.cpu_permille,
        process.memory_permille,
        0,
        0,
        0,
        process.read_bytes_per_s,
        process.written_bytes_per_s,
    ]
}

#[cfg(test)]
mod tests {
    use plasmavmc_agent::message::FileSystem;

    use super::*;

    #[test]
    fn a_month_is_kept_in_steps_that_grow_and_do_not_overlap() {
        const MONTH_S: u64 = 31 * 24 * 3600;
        let mut history = UsageHistory::default();
        for now_s in (0..=MONTH_S).step_by(10) {
            history.record(now_s, [100, 200, 300, 4, 5, 6, 7]);
        }
        let periods = history.periods(MONTH_S);
        assert!(periods.len() <= RETENTION_TIERS.iter().map(|(_, capacity)| capacity).sum::<usize>());
        assert!(
            periods
                .iter()
                .all(|period| period.cpu_permille == 100 && period.sent_bytes_per_s == 5)
        );
        for two in periods.windows(2) {
            assert!(two[0].age_s >= two[1].age_s + u64::from(two[1].seconds), "{two:?}");
        }
        let (oldest, newest) = (&periods[0], &periods[periods.len() - 1]);
        assert_eq!((oldest.seconds, newest.seconds, newest.age_s), (7200, 10, 0));
        assert!(oldest.age_s >= 29 * 24 * 3600, "{oldest:?}");
    }

    #[test]
    fn a_step_is_the_average_of_its_reports() {
        let mut history = UsageHistory::default();
        for (now_s, cpu) in [(10, 100), (19, 300), (20, 900)] {
            history.record(now_s, [cpu, 0, 0, 0, 0, 0, 0]);
        }
        let periods = history.periods(25);
        assert_eq!(periods.len(), 1);
        assert_eq!((periods[0].cpu_permille, periods[0].age_s), (200, 5));
    }

    #[test]
    fn traffic_is_what_the_counters_grew_by() {
        let report = |received_bytes| Report {
            cpu_permille: 5000,
            memory_kb: 100,
            memory_used_kb: 25,
            file_systems: [(100, 10), (10, 9), (0, 0)]
                .map(|(size_kb, used_kb)| FileSystem {
                    size_kb,
                    used_kb,
                    ..FileSystem::default()
                })
                .into(),
            network_cards: vec![NetworkCard {
                received_bytes,
                ..NetworkCard::default()
            }],
            ..Report::default()
        };
        let check = |before: Option<u64>, expected| {
            let before = before.map(report);
            let before = before.as_ref().map(|before| (before, Duration::from_secs(10)));
            assert_eq!(
                usage_from_report(&report(5000), before, ProcessUsage::default()),
                [1000, 250, 900, expected, 0, 0, 0]
            );
        };
        check(None, 0);
        check(Some(1000), 400);
        // The guest has booted meanwhile.
        check(Some(9000), 0);
    }
}

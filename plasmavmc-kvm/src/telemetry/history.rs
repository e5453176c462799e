//! Averages of what a VM or a host has used, in steps that grow with their age. Times are Unix seconds.
//!
//! Each has a file of at most 60 KiB, with a ring of slots for each length of step. The time selects the slot, and the
//! slot names its time, so the file needs no header and no sync: a crash loses only the last samples.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use plasmavmc_agent::message::{NetworkCard, Period, Report};

use super::process::ProcessUsage;
use crate::pool_fs::if_exists;

/// The length of a step, and how many are kept: an hour, a day, a month and a year.
const TIERS: [(u32, u32); 4] = [(10, 361), (300, 289), (7200, 373), (86_400, 367)];
const VALUES: usize = 9;
/// The start of the step, the number of samples, and the sum of each value as a float.
type Slot = [[u8; 4]; 2 + VALUES];

/// Permille of processors, memory and the fullest disk; bytes per second received, sent, read and written; the load in
/// percent; the temperature.
pub type UsageSample = [u32; VALUES];

fn slot_offset(tier: usize, began_s: u32) -> usize {
    let (step_s, slots) = TIERS[tier];
    let first: u32 = TIERS[..tier].iter().map(|(_, slots)| slots).sum();
    (first + began_s / step_s % slots) as usize * size_of::<Slot>()
}

/// Returns the number of samples and their sums, which are zero if the slot belongs to another time.
fn decode_slot(bytes: &[u8], began_s: u32) -> (u32, [f32; VALUES]) {
    let slot: Option<&Slot> = bytes.as_chunks().0.first_chunk();
    match slot {
        Some([time, count, sums @ ..]) if *time == began_s.to_le_bytes() => {
            (u32::from_le_bytes(*count), sums.map(f32::from_le_bytes))
        }
        _ => Default::default(),
    }
}

pub fn record(path: &Path, now_s: u32, usage: UsageSample) -> io::Result<()> {
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    for (tier, (step_s, _)) in TIERS.into_iter().enumerate() {
        let began_s = now_s - now_s % step_s;
        let offset = slot_offset(tier, began_s) as u64;
        let mut old = [0; size_of::<Slot>()];
        let length = file.read_at(&mut old, offset)?;
        let (count, sums) = decode_slot(&old[..length], began_s);
        let sums = sums
            .into_iter()
            .zip(usage)
            .map(|(sum, value)| (sum + value as f32).to_bits());
        let slot = [began_s, count.saturating_add(1)].into_iter().chain(sums);
        file.write_all_at(&slot.flat_map(u32::to_le_bytes).collect::<Vec<_>>(), offset)?;
    }
    Ok(())
}

/// Returns the steps that have ended, oldest first. Which length covers a time depends only on `now_s`.
pub fn read(path: &Path, now_s: u32) -> io::Result<Vec<Period>> {
    let bytes = if_exists(std::fs::read(path))?.unwrap_or_default();
    let mut periods = Vec::new();
    let mut end_s = now_s - now_s % TIERS[0].0;
    for (tier, (step_s, slots)) in TIERS.into_iter().enumerate() {
        let next_step_s = TIERS.get(tier + 1).map_or(step_s, |(step_s, _)| *step_s);
        let start_s = now_s.saturating_sub(step_s * (slots - 1)).next_multiple_of(next_step_s);
        for began_s in (start_s..end_s).step_by(step_s as usize).rev() {
            let (count, sums) = decode_slot(bytes.get(slot_offset(tier, began_s)..).unwrap_or_default(), began_s);
            if count > 0 {
                periods.push(to_period(
                    began_s,
                    step_s,
                    &sums.map(|sum| (sum / count as f32).round() as u32),
                    now_s.into(),
                ));
            }
        }
        end_s = start_s;
    }
    periods.reverse();
    Ok(periods)
}

pub fn to_period(began_s: u32, seconds: u32, usage: &UsageSample, now_s: u64) -> Period {
    let [
        cpu,
        memory,
        disk,
        received,
        sent,
        read,
        written,
        load_percent,
        temperature_c,
    ] = *usage;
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
        load_percent,
        temperature_c,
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
        report.load_percent,
        0,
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
        0,
        0,
    ]
}

#[cfg(test)]
mod tests {
    use plasmavmc_agent::message::FileSystem;

    use super::*;

    #[test]
    fn a_year_is_kept_in_a_bounded_file_without_gaps_or_overlaps() {
        const NOW_S: u32 = 1_800_001_234;
        const DAY_S: u32 = 86_400;
        let file = tempfile::NamedTempFile::new().unwrap();
        for (from_days, to_days, step_s) in [(500, 2, 7200), (2, 0, 10)] {
            for now_s in (NOW_S - from_days * DAY_S..=NOW_S - to_days * DAY_S).step_by(step_s) {
                record(file.path(), now_s, [7; VALUES]).unwrap();
            }
        }
        let periods = read(file.path(), NOW_S).unwrap();
        assert!(
            periods
                .iter()
                .all(|period| period.cpu_permille == 7 && period.temperature_c == 7)
        );
        for two in periods.windows(2) {
            assert_eq!(two[0].age_s, two[1].age_s + u64::from(two[1].seconds), "{two:?}");
        }
        assert_eq!(
            (periods[0].age_s / u64::from(DAY_S), periods.last().unwrap().age_s),
            (364, 4)
        );
        assert!(file.path().metadata().unwrap().len() <= 60 << 10);
        assert_eq!(read(file.path(), NOW_S + 400 * DAY_S).unwrap(), []);
    }

    #[test]
    fn a_step_is_the_average_of_its_samples_also_in_a_damaged_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [0xff; 999]).unwrap();
        for (now_s, cpu) in [(10, 100), (19, 300), (20, 900)] {
            record(file.path(), now_s, [cpu; VALUES]).unwrap();
        }
        assert_eq!(read(file.path(), 25).unwrap(), [to_period(10, 10, &[200; VALUES], 25)]);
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
                [1000, 250, 900, expected, 0, 0, 0, 0, 0]
            );
        };
        check(None, 0);
        check(Some(1000), 400);
        // The guest has booted meanwhile.
        check(Some(9000), 0);
    }
}

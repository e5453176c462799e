//! What this host uses. The guest agent's collector reads most of it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use plasmavmc_agent::message::{Report, Telemetry};
use plasmavmc_agent::telemetry::Collector;

use super::history::{UsageSample, to_period, usage_from_report};
use super::process::ProcessUsage;

const SECTOR_BYTES: u64 = 512;
/// Reading the sensor of a disk could wake it up.
const CPU_SENSORS: [&str; 4] = ["coretemp", "k10temp", "zenpower", "cpu_thermal"];

#[derive(Debug, Default)]
pub struct HostSampler {
    collector: Collector,
    /// With the bytes that the disks had read and written.
    previous: Option<(Instant, Report, [u64; 2])>,
}

impl HostSampler {
    /// Returns the usage since the last call. May hang with a local disk.
    pub fn sample(&mut self) -> (Telemetry, UsageSample) {
        let sys = Path::new("/sys");
        let report = self.collector.collect_report();
        let bytes = disk_bytes(sys);
        let previous = self.previous.replace((Instant::now(), report.clone(), bytes));
        let rate = |index: usize| {
            previous.as_ref().map_or(0, |(at, _, before)| {
                (bytes[index].saturating_sub(before[index]) as f64 / at.elapsed().as_secs_f64()) as u32
            })
        };
        let disks = ProcessUsage {
            read_bytes_per_s: rate(0),
            written_bytes_per_s: rate(1),
            ..ProcessUsage::default()
        };
        let mut usage = usage_from_report(
            &report,
            previous.as_ref().map(|(at, report, _)| (report, at.elapsed())),
            disks,
        );
        let [.., temperature] = &mut usage;
        *temperature = temperature_c(sys).unwrap_or(0);
        (
            Telemetry {
                latest: Some(report),
                current: Some(to_period(0, 0, &usage, 0)),
                ..Telemetry::default()
            },
            usage,
        )
    }
}

fn entries(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// Physical disks only, because LVM, RAID and loop devices would count the same bytes again.
fn disk_bytes(sys: &Path) -> [u64; 2] {
    let disks = entries(sys.join("block")).filter(|disk| disk.join("device").exists());
    let stats: Vec<String> = disks
        .filter_map(|disk| fs::read_to_string(disk.join("stat")).ok())
        .collect();
    let sectors = |field| {
        stats
            .iter()
            .filter_map(|stat| stat.split_whitespace().nth(field)?.parse::<u64>().ok())
            .sum::<u64>()
    };
    [sectors(2), sectors(6)].map(|sectors| sectors * SECTOR_BYTES)
}

fn temperature_c(sys: &Path) -> Option<u32> {
    let is_cpu =
        |chip: &PathBuf| fs::read_to_string(chip.join("name")).is_ok_and(|name| CPU_SENSORS.contains(&name.trim()));
    let millidegrees = |chip: PathBuf| {
        fs::read_to_string(chip.join("temp1_input"))
            .ok()?
            .trim()
            .parse::<u32>()
            .ok()
    };
    Some(
        entries(sys.join("class/hwmon"))
            .filter(is_cpu)
            .filter_map(millidegrees)
            .max()?
            / 1000,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_physical_disks_and_cpu_sensors_count() {
        let sys = tempfile::tempdir().unwrap();
        assert_eq!(temperature_c(sys.path()), None);
        for (path, text) in [
            ("block/sda/device", ""),
            ("block/sda/stat", " 9 9 2 9 9 9 4 9"),
            ("block/dm-0/stat", " 9 9 2 9 9 9 4 9"),
            ("class/hwmon/0/name", "coretemp\n"),
            ("class/hwmon/0/temp1_input", "47000\n"),
            ("class/hwmon/1/name", "nvme\n"),
            ("class/hwmon/1/temp1_input", "60000\n"),
        ] {
            let path = sys.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(
            (disk_bytes(sys.path()), temperature_c(sys.path())),
            ([1024, 2048], Some(47))
        );
    }
}

//! Asks `qemu-img` where a disk has data.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_core::disks::CLUSTER_BYTES;
use plasmavmc_kvm::answer::{self, AnswerLimit};
use plasmavmc_kvm::launcher::LaunchCommandExt;
use plasmavmc_kvm::tool::Tool;
use serde::Deserialize;
use tokio::io::{AsyncBufRead, BufReader};
use tokio::time::timeout;

use plasmavmc_kvm::tool::read_stderr;

/// It reads the metadata of all layers.
const MAP_TIMEOUT: Duration = Duration::from_secs(1800);
const LINE_LIMIT: AnswerLimit = AnswerLimit::new(1024, 32);
/// A file may be larger than its disk is declared. Up to this size, a list of all its blocks is still small.
const PLAUSIBLE_SIZE_MB: u64 = 8 << 20;
/// They take 24 MiB.
const WINDOW_RANGES: usize = 1 << 20;

/// One line of `qemu-img map`.
#[derive(Debug, Deserialize)]
pub struct Extent {
    pub start: u64,
    pub length: u64,
    /// How many layers lie above the one that it is read from.
    pub depth: usize,
    /// Whether a layer has it, as data or as zeros.
    pub present: bool,
    /// It reads as zeros without any data. A hole in the place of data is damage, and must be read and verified.
    pub zero: bool,
    #[serde(default)]
    data: bool,
    /// Where the data is in the file of that layer.
    pub offset: Option<u64>,
}

impl Extent {
    /// The offsets of the blocks that it overlaps.
    pub fn blocks(&self, block_bytes: u64) -> impl Iterator<Item = u64> {
        (self.start - self.start % block_bytes..self.start + self.length).step_by(block_bytes as usize)
    }

    /// The clusters that it changes, in order, as ranges of bytes that may be empty or overlap. `true`: they are all zeros.
    pub fn changed_clusters(&self) -> impl Iterator<Item = (Range<u64>, bool)> {
        let (start, end) = (self.start, self.start + self.length);
        let touched = start - start % CLUSTER_BYTES..end.next_multiple_of(CLUSTER_BYTES);
        let zeros = [
            (touched.start..start.next_multiple_of(CLUSTER_BYTES), false),
            (touched.start..end - end % CLUSTER_BYTES, true),
        ];
        let zeros = zeros.into_iter().filter(|_| self.zero);
        zeros.chain([(touched, false)]).filter(|_| self.present)
    }
}

/// The next ranges of a disk. A map can have any number of extents, so those that do not fit are only counted.
#[derive(Debug)]
pub struct RangeWindow {
    /// Sorted. `true`: the range reads as zeros.
    ranges: VecDeque<(Range<u64>, bool)>,
    capacity: usize,
    /// Everything below this offset was added or skipped.
    end: u64,
    /// Where the ranges begin that did not fit, and how much data they have.
    overflow: Option<(u64, u64)>,
}

impl RangeWindow {
    /// A window that ignores everything below this offset.
    pub fn starting_at(offset: u64) -> Self {
        Self::with_capacity(offset, WINDOW_RANGES)
    }

    /// The same, for at most this many ranges.
    pub fn with_capacity(offset: u64, capacity: usize) -> Self {
        Self {
            ranges: VecDeque::new(),
            capacity,
            end: offset,
            overflow: None,
        }
    }

    /// Ranges must be added in order. They may overlap.
    pub fn add(&mut self, range: Range<u64>, is_zero: bool) {
        let range = range.start.max(self.end)..range.end;
        if range.is_empty() {
            return;
        }
        self.end = range.end;
        if self.overflow.is_none() {
            if let Some((last, was_zero)) = self.ranges.back_mut()
                && last.end == range.start
                && *was_zero == is_zero
            {
                last.end = range.end;
                return;
            }
            if self.ranges.len() < self.capacity {
                self.ranges.push_back((range, is_zero));
                return;
            }
        }
        let (_, data_bytes) = self.overflow.get_or_insert((range.start, 0));
        *data_bytes += if is_zero { 0 } else { range.end - range.start };
    }

    pub fn first(&self) -> Option<(Range<u64>, bool)> {
        self.ranges.front().cloned()
    }

    /// The next window, still empty, if this one is used up and was not the last.
    pub fn successor(&self) -> Option<Self> {
        let (start, _) = self.overflow.filter(|_| self.ranges.is_empty())?;
        Some(Self::with_capacity(start, self.capacity))
    }

    /// Without zeros. It includes all that did not fit, also if that was skipped.
    pub fn data_bytes(&self) -> u64 {
        let data = self.ranges.iter().filter(|(_, is_zero)| !is_zero);
        let overflow_bytes = self.overflow.map_or(0, |(_, bytes)| bytes);
        data.map(|(range, _)| range.end - range.start).sum::<u64>() + overflow_bytes
    }

    /// Drops everything below this offset. Returns how many bytes of the window's own ranges that were.
    pub fn skip_to(&mut self, offset: u64) -> u64 {
        let mut skipped_bytes = 0;
        while let Some((range, _)) = self.ranges.pop_front_if(|(range, _)| range.end <= offset) {
            skipped_bytes += range.end - range.start;
        }
        if let Some((range, _)) = self.ranges.front_mut() {
            skipped_bytes += offset.saturating_sub(range.start);
            range.start = range.start.max(offset);
        }
        if let Some((start, _)) = &mut self.overflow {
            *start = offset.max(*start);
        }
        skipped_bytes
    }
}

/// Calls `visit` for all extents of a disk, in order, and returns its size.
pub async fn extents(qemu_img: Tool, name: &str, size_mb: u64, visit: impl FnMut(&Extent)) -> io::Result<u64> {
    let mut child = qemu_img
        .command()
        .await?
        .args(["map", "--output=json", "--force-share", name])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .launch()
        .await?;
    let output = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
    let max_bytes = size_mb.saturating_add(PLAUSIBLE_SIZE_MB).saturating_mul(1 << 20);
    let mapped = async {
        let end = read_extents(output, max_bytes, visit).await?;
        let stderr = read_stderr(child.stderr.take()).await?;
        match child.wait().await?.success() {
            true => Ok(end),
            false => Err(io::Error::other(stderr)),
        }
    };
    timeout(MAP_TIMEOUT, mapped).await?
}

async fn read_extents(
    mut output: impl AsyncBufRead + Unpin,
    max_bytes: u64,
    mut visit: impl FnMut(&Extent),
) -> io::Result<u64> {
    let mut end = 0;
    while let Some(line) = answer::read_line(&mut output, LINE_LIMIT).await? {
        let mut extent: Extent = serde_json::from_str(String::from_utf8_lossy(&line).trim_matches(['[', ']', ',']))?;
        // QEMU looks for holes in a qcow2 file that is as sparse as subclusters make it.
        extent.zero &= !extent.data;
        if extent.start != end {
            return Err(io::Error::other("the qemu-img map does not cover the whole disk"));
        }
        if extent.length > max_bytes - end {
            return Err(io::Error::other("the qemu-img map is much larger than the disk"));
        }
        end += extent.length;
        if extent.length > 0 {
            visit(&extent);
        }
    }
    Ok(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_keeps_a_limited_number_of_ranges_and_counts_the_rest() {
        let (mut window, count) = (RangeWindow::starting_at(0), 2 * WINDOW_RANGES as u64);
        for index in 0..count {
            window.add(2 * index..2 * index + 1, false);
        }
        assert_eq!((window.ranges.len(), window.data_bytes()), (WINDOW_RANGES, count));
    }

    #[test]
    fn windows_that_follow_each_other_have_every_byte_once() {
        let map = [(0..2, false), (2..4, false), (6..8, true), (8..9, false), (9..12, true)];
        let bytes = |(range, is_zero): (Range<u64>, bool)| range.map(move |offset| (offset, is_zero));
        for (capacity, skipped) in [(1, 0), (2, 0), (9, 0), (2, 3), (1, 10), (1, 99)] {
            let fill = |mut window: RangeWindow| {
                for (range, is_zero) in map.clone() {
                    window.add(range, is_zero);
                }
                window
            };
            let (mut window, mut found) = (fill(RangeWindow::with_capacity(0, capacity)), Vec::new());
            assert_eq!(window.data_bytes(), 5);
            window.skip_to(skipped);
            loop {
                if let Some(next) = window.successor() {
                    window = fill(next);
                }
                let Some(first) = window.first() else { break };
                assert_eq!(window.skip_to(first.0.end), first.0.end - first.0.start);
                found.extend(bytes(first));
            }
            let mut expected: Vec<(u64, bool)> = map.iter().cloned().flat_map(bytes).collect();
            expected.retain(|(offset, _)| *offset >= skipped);
            assert_eq!(found, expected, "{capacity} {skipped}");
        }
    }

    #[tokio::test]
    async fn nobody_walks_over_an_extent_beyond_the_disk() {
        let line = |start: u64, length: u64| {
            let rest = r#""depth": 0, "present": true, "zero": false"#;
            format!("{{ \"start\": {start}, \"length\": {length}, {rest}}},\n")
        };
        for (length, expected) in [(512, Some(1024)), (513, None), (u64::MAX, None)] {
            let map = format!("[{}{}", line(0, 512), line(512, length));
            let end = read_extents(map.as_bytes(), 1024, |extent| assert_eq!(extent.length, 512)).await;
            assert_eq!(end.ok(), expected);
        }
    }
}

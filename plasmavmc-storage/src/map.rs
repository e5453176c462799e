//! Asks `qemu-img` where a disk has data.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_kvm::answer::{self, AnswerLimit};
use plasmavmc_kvm::launcher::LaunchCommandExt;
use plasmavmc_kvm::tool::Tool;
use serde::Deserialize;
use tokio::io::{AsyncBufRead, BufReader};
use tokio::time::timeout;

use crate::import::read_stderr;

/// It reads the metadata of all layers.
const MAP_TIMEOUT: Duration = Duration::from_secs(1800);
const LINE_LIMIT: AnswerLimit = AnswerLimit::new(1024, 32);
/// A file may be larger than its disk is declared. Up to this size, a list of all its blocks is still small.
const PLAUSIBLE_SIZE_MB: u64 = 8 << 20;

/// One line of `qemu-img map`.
#[derive(Debug, Deserialize)]
pub struct Extent {
    pub start: u64,
    pub length: u64,
    /// Whether a layer has it, as data or as zeros.
    pub present: bool,
    pub zero: bool,
    /// Where the data is in the file of that layer.
    pub offset: Option<u64>,
}

impl Extent {
    /// The offsets of the blocks that it overlaps.
    pub fn blocks(&self, block_bytes: u64) -> impl Iterator<Item = u64> {
        (self.start - self.start % block_bytes..self.start + self.length).step_by(block_bytes as usize)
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
        let extent: Extent = serde_json::from_str(String::from_utf8_lossy(&line).trim_matches(['[', ']', ',']))?;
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

    #[tokio::test]
    async fn nobody_walks_over_an_extent_beyond_the_disk() {
        let line = |start: u64, length: u64| {
            format!("{{ \"start\": {start}, \"length\": {length}, \"present\": true, \"zero\": false}},\n")
        };
        for (length, expected) in [(512, Some(1024)), (513, None), (u64::MAX, None)] {
            let map = format!("[{}{}", line(0, 512), line(512, length));
            let end = read_extents(map.as_bytes(), 1024, |extent| assert_eq!(extent.length, 512)).await;
            assert_eq!(end.ok(), expected);
        }
    }
}

//! Asks `qemu-img` where a disk has data.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_kvm::launcher::LaunchCommandExt;
use plasmavmc_kvm::tool::Tool;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

use crate::import::read_stderr;

/// It reads the metadata of all layers.
const MAP_TIMEOUT: Duration = Duration::from_secs(1800);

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
pub async fn extents(qemu_img: Tool, name: &str, mut visit: impl FnMut(&Extent)) -> io::Result<u64> {
    let mut child = qemu_img
        .command()
        .await?
        .args(["map", "--output=json", "--force-share", name])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .launch()
        .await?;
    let mut lines = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
    let mapped = async {
        let mut end = 0;
        while let Some(line) = lines.next_line().await? {
            let extent: Extent = serde_json::from_str(line.trim_matches(['[', ']', ',']))?;
            if extent.start != end {
                return Err(io::Error::other("the qemu-img map does not cover the whole disk"));
            }
            end += extent.length;
            visit(&extent);
        }
        let stderr = read_stderr(child.stderr.take()).await?;
        match child.wait().await?.success() {
            true => Ok(end),
            false => Err(io::Error::other(stderr)),
        }
    };
    timeout(MAP_TIMEOUT, mapped).await?
}

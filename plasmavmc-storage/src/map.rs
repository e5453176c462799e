//! Asks `qemu-img` where a disk has data.

use std::collections::BTreeSet;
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
    start: u64,
    length: u64,
    /// Which layer has it; 0 is the newest.
    pub depth: usize,
    pub zero: bool,
}

/// The size of a disk, and the offsets of its blocks of `block_bytes` that overlap a matching extent.
pub async fn matching_blocks(
    qemu_img: Tool,
    input: Stdio,
    name: &str,
    block_bytes: u64,
    matches: impl Fn(&Extent) -> bool,
) -> io::Result<(u64, BTreeSet<u64>)> {
    let mut child = qemu_img
        .command()
        .await?
        .args(["map", "--output=json", "--force-share", name])
        .stdin(input)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .launch()
        .await?;
    let mut lines = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
    let mapped = async {
        let (mut end, mut blocks) = (0, BTreeSet::new());
        while let Some(line) = lines.next_line().await? {
            let extent: Extent = serde_json::from_str(line.trim_matches(['[', ']', ',']))?;
            if extent.start != end {
                return Err(io::Error::other("the qemu-img map does not cover the whole disk"));
            }
            end += extent.length;
            if matches(&extent) {
                blocks.extend((extent.start - extent.start % block_bytes..end).step_by(block_bytes as usize));
            }
        }
        let stderr = read_stderr(child.stderr.take()).await?;
        match child.wait().await?.success() {
            true => Ok((end, blocks)),
            false => Err(io::Error::other(stderr)),
        }
    };
    timeout(MAP_TIMEOUT, mapped).await?
}

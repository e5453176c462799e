//! Reads the JSON of `rbd diff` one extent at a time, so that a list of any length takes only a bit for each block.
//!
//! Must never: take a part of the list for all of it.

use std::io;

use serde::Deserialize;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use crate::content::{BLOCK_BYTES, BlockSet};

const MAX_EXTENT_BYTES: u64 = 256;
/// For images whose objects are smaller than a block. They have 4 MiB unless Ceph is configured otherwise.
const SPARE_EXTENTS: u64 = 250_000;

#[derive(Deserialize)]
struct Extent {
    offset: u64,
    length: u64,
}

/// The blocks of a disk that the extents overlap. `None`: the list breaks off, so the program's log may say why.
pub(super) async fn read_blocks(mut input: impl AsyncBufRead + Unpin, size_bytes: u64) -> io::Result<Option<BlockSet>> {
    let (mut blocks, mut piece, mut is_first) = (BlockSet::default(), Vec::new(), true);
    // So that a short list cannot name all blocks of a disk again and again. A clone may repeat those of its parent.
    let mut allowance = 2 * size_bytes.div_ceil(BLOCK_BYTES) + SPARE_EXTENTS;
    loop {
        piece.clear();
        let read = (&mut input).take(MAX_EXTENT_BYTES).read_until(b'}', &mut piece).await?;
        let (separator, end) = if is_first { ("[", "[]") } else { (",", "]") };
        if !piece.ends_with(b"}") && (read as u64) < MAX_EXTENT_BYTES {
            return Ok((piece.trim_ascii() == end.as_bytes()).then_some(blocks));
        }
        let text = piece.trim_ascii().strip_prefix(separator.as_bytes());
        let extent: Extent = serde_json::from_slice(text.ok_or_else(|| io::Error::other("it is not a list"))?)?;
        let first = extent.offset - extent.offset % BLOCK_BYTES;
        let last = extent.offset.saturating_add(extent.length).min(size_bytes);
        let left = allowance.checked_sub(last.saturating_sub(first).div_ceil(BLOCK_BYTES).max(1));
        allowance = left.ok_or_else(|| io::Error::other("it lists more changes than the disk can have"))?;
        blocks.extend((first..last).step_by(BLOCK_BYTES as usize));
        is_first = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(offset: u64, length: u64) -> String {
        format!(r#"{{"offset":{offset},"length":{length},"exists":"true"}}"#)
    }

    async fn read(text: &str, size_blocks: u64) -> io::Result<Option<Vec<u64>>> {
        let blocks = read_blocks(text.as_bytes(), size_blocks * BLOCK_BYTES).await?;
        Ok(blocks.map(|blocks| blocks.offsets().map(|offset| offset / BLOCK_BYTES).collect()))
    }

    #[tokio::test]
    async fn only_a_whole_list_counts_and_only_within_its_disk() {
        let extents = [
            extent(7 * BLOCK_BYTES, u64::MAX),
            extent(BLOCK_BYTES - 1, 2),
            extent(u64::MAX, 1),
        ];
        let list = format!("[{}]", extents.join(","));
        assert_eq!(read(&format!("{list}\n"), 9).await.unwrap(), Some(vec![0, 1, 7, 8]));
        assert_eq!(read("[]\n", 9).await.unwrap(), Some(Vec::new()));
        for length in 0..list.len() {
            assert_eq!(read(&list[..length], 9).await.unwrap(), None, "{length}");
        }
    }

    #[tokio::test]
    async fn an_endless_extent_and_a_list_that_repeats_the_disk_are_refused() {
        let endless = tokio::io::BufReader::new(tokio::io::repeat(b'['));
        assert!(read_blocks(endless, 1 << 40).await.is_err());
        let whole = extent(0, u64::MAX);
        let error = read(&format!("[{whole},{whole},{whole}]"), 1 << 18).await.unwrap_err();
        assert!(error.to_string().contains("more changes"), "{error}");
    }
}

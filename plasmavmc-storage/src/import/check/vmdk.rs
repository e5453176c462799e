//! VMware's format.
//!
//! A description in the file says which files have the data. Only a disk that is complete in one file is taken. QEMU
//! reads the description after the first sector, wherever the header says that it is.

use std::ops::Range;

use super::{SECTOR_BYTES, UntrustedFile, check_size, not_self_contained, refused};
use crate::import::ImportError;

const DESCRIPTOR: Range<usize> = 512..512 + 20 * 512;
/// The real header is at the end of the file.
const GD_AT_END: u64 = u64::MAX;
const NO_PARENT: &str = "ffffffff";

pub(super) fn check(file: &UntrustedFile) -> Result<(), ImportError> {
    let head = file.read(0, DESCRIPTOR.end)?;
    let sectors = head.le64(12)?;
    if sectors == 0 {
        // QEMU would open the files that the description names.
        return Err(not_self_contained("keeps its data in other files"));
    }
    if head.le64(56)? == GD_AT_END {
        let end = file.read(file.bytes.saturating_sub(2 * SECTOR_BYTES), SECTOR_BYTES as usize)?;
        if end.le64(12)? != sectors {
            return Err(refused("is damaged or truncated: its footer does not match its header"));
        }
    }
    check_size(sectors.saturating_mul(SECTOR_BYTES))?;
    let description = head.0.get(DESCRIPTOR).unwrap_or_default();
    let text = description.split(|byte| *byte == 0).next().unwrap_or_default();
    check_descriptor(&String::from_utf8_lossy(text))
}

fn check_descriptor(text: &str) -> Result<(), ImportError> {
    let value = |name: &str| {
        let values = text.lines().filter_map(|line| line.split_once('='));
        let mut found = values.filter(|(key, _)| key.trim() == name);
        found.next().map(|(_, value)| value.trim().trim_matches('"'))
    };
    let parent = value("parentCID").unwrap_or(NO_PARENT);
    if !parent.eq_ignore_ascii_case(NO_PARENT) || text.contains("parentFileNameHint") {
        return Err(not_self_contained("is a snapshot that depends on a parent disk"));
    }
    match value("createType") {
        Some("monolithicSparse" | "streamOptimized") => {}
        Some(other) => return Err(not_self_contained(&format!("is a multi-file disk ({other:?})"))),
        None => return Err(not_self_contained("is one part of a multi-file disk")),
    }
    let is_extent = |line: &&str| {
        ["RW ", "RDONLY ", "NOACCESS "]
            .iter()
            .any(|access| line.starts_with(access))
    };
    let extents: Vec<&str> = text.lines().filter(is_extent).collect();
    match extents.as_slice() {
        [extent] if extent.contains(" SPARSE ") => Ok(()),
        [extent] => Err(not_self_contained(&format!(
            "keeps its data in another file: {extent:?}"
        ))),
        _ => Err(not_self_contained(&format!("has its data in {} files", extents.len()))),
    }
}

//! Hyper-V's format.
//!
//! ```text
//!   0 file type | 64 KiB header | 128 KiB header | 192 KiB regions --> metadata --> size, parent
//! ```
//! Of the two headers, the one with the higher sequence number is valid.

use super::{HeaderBytes, UntrustedFile, check_virtual_size, external_file_error, refusal_error};
use crate::import::ImportError;

const HEADER_BLOCK_BYTES: u64 = 64 << 10;
const METADATA_REGION_GUID: [u8; 16] = *b"\x06\xa2\x7c\x8b\x90\x47\x9a\x4b\xb8\xfe\x57\x5f\x05\x0f\x88\x6e";
const FILE_PARAMETERS_GUID: [u8; 16] = *b"\x37\x67\xa1\xca\x36\xfa\x43\x4d\xb3\xb6\x33\xf0\xaa\x44\xe7\x6b";
const DISK_SIZE_GUID: [u8; 16] = *b"\x24\x42\xa5\x2f\x1b\xcd\x76\x48\xb2\x11\x5d\xbe\xd8\x3b\xf4\xb8";
const FLAG_HAS_PARENT: u32 = 1 << 1;

pub(super) fn check_header(file: &UntrustedFile) -> Result<(), ImportError> {
    let mut newest: Option<(u64, HeaderBytes)> = None;
    for block in [1, 2] {
        let header = file.read(block * HEADER_BLOCK_BYTES, 80)?;
        let sequence = header.le64(8)?;
        if header.0.starts_with(b"head") && newest.as_ref().is_none_or(|(newest, _)| sequence > *newest) {
            newest = Some((sequence, header));
        }
    }
    let Some((_, header)) = newest else {
        return Err(refusal_error("is damaged: it has no valid header"));
    };
    // The name of a log whose changes are not in the disk yet.
    if header.bytes_at::<16>(48)? != [0; 16] {
        return Err(refusal_error(
            "was in use when it was copied: shut its VM down, and copy it again",
        ));
    }
    let regions = file.read(3 * HEADER_BLOCK_BYTES, HEADER_BLOCK_BYTES as usize)?;
    let start = regions.le64(table_entry_offset(&regions, 16, METADATA_REGION_GUID)? + 16)?;
    let metadata = file.read(start, HEADER_BLOCK_BYTES as usize)?;
    let item = |id| {
        let offset = metadata.le32(table_entry_offset(&metadata, 32, id)? + 16)?;
        file.read(start.saturating_add(offset.into()), 8)
    };
    if item(FILE_PARAMETERS_GUID)?.le32(4)? & FLAG_HAS_PARENT != 0 {
        return Err(external_file_error(
            "is a differencing disk that depends on a parent disk",
        ));
    }
    check_virtual_size(item(DISK_SIZE_GUID)?.le64(0)?)
}

/// The offset of an entry. Both tables have 32-byte entries that begin with an ID.
fn table_entry_offset(table: &HeaderBytes, first: usize, id: [u8; 16]) -> Result<usize, ImportError> {
    let (entries, _) = table.0.get(first..).unwrap_or_default().as_chunks::<32>();
    let found = entries.iter().position(|entry| entry.starts_with(&id));
    let offset = found.map(|index| first + index * 32);
    offset.ok_or_else(|| refusal_error("is damaged or truncated: its region or metadata table is incomplete"))
}

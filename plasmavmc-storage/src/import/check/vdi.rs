//! VirtualBox's format.

use super::{UntrustedFile, check_size, check_table, not_self_contained, refused};
use crate::import::ImportError;

const VERSION: u32 = 0x0001_0001;
const DYNAMIC: u32 = 1;
const FIXED: u32 = 2;
const BLOCK_BYTES: u64 = 1 << 20;

pub(super) fn check(file: &UntrustedFile) -> Result<(), ImportError> {
    let head = file.read(0, 512)?;
    let version = head.le32(68)?;
    if version != VERSION {
        let (major, minor) = (version >> 16, version & 0xffff);
        return Err(refused(format!(
            "uses VDI version {major}.{minor}, but only 1.1 is supported"
        )));
    }
    let is_complete = matches!(head.le32(76)?, DYNAMIC | FIXED);
    // The ids of the disks that it was made of.
    if !is_complete || head.array::<32>(424)? != [0; 32] {
        return Err(not_self_contained("is a snapshot that depends on a parent disk"));
    }
    let size_bytes = head.le64(368)?;
    check_size(size_bytes)?;
    let blocks = u64::from(head.le32(384)?);
    if blocks < size_bytes.div_ceil(BLOCK_BYTES) {
        return Err(refused("is damaged: its block map is too short for the disk size"));
    }
    check_table(file, "block map", head.le32(340)?.into(), blocks * 4)
}

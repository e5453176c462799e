//! Parses the header of an image, before any program of QEMU's opens the file.
//!
//! A qcow2 header may name other files: a backing file, and one that holds the data. A program that opens such an image
//! opens those files, too. So we check the header first, and never open a file because a header names it.

use std::ops::Range;
use std::path::{Component, Path, PathBuf};

use plasmavmc_types::DiskFormat;

use crate::refused::{FormatName, PreflightReason};

/// How much of a file is read. QEMU writes the name of the backing file directly after the header.
pub const HEADER_BYTES: usize = 64 << 10;

const QCOW2_MAGIC: &[u8] = b"QFI\xfb";
/// The same limit as QEMU's.
const MAX_BACKING_NAME_BYTES: usize = 1023;
const INCOMPATIBLE_CORRUPT: u64 = 1 << 1;
const INCOMPATIBLE_EXTERNAL_DATA: u64 = 1 << 2;
const INCOMPATIBLE_SUBCLUSTERS: u64 = 1 << 4;
const BACKING_FORMAT_EXTENSION: u32 = 0xe279_2aca;

/// The fields of a qcow2 header that decide whether the image may be opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Qcow2Header {
    pub size_bytes: u64,
    /// The name as it is in the header: untrusted text.
    pub backing: Option<String>,
    /// QEMU writes the format of a backing file only together with its name, and removes both together.
    pub has_backing_format: bool,
    /// QEMU has marked the image as damaged.
    pub is_corrupt: bool,
    pub is_encrypted: bool,
    pub has_external_data: bool,
    pub has_subclusters: bool,
    /// Where the L1 table is in the file, in bytes.
    pub l1_table: Range<u64>,
}

impl Qcow2Header {
    /// Parses the first bytes of a file; `None` if it is not a qcow2 image.
    pub fn read(bytes: &[u8]) -> Option<Result<Self, &'static str>> {
        bytes.starts_with(QCOW2_MAGIC).then(|| Self::read_fields(bytes))
    }

    /// Parses the first bytes of a file that QEMU is about to open as qcow2. Refuses an external data file: unlike a
    /// backing file, no option keeps QEMU from opening it.
    pub(super) fn parse_checked(path: &Path, bytes: &[u8]) -> Result<Self, PreflightReason> {
        let path = path.to_owned();
        match Self::read(bytes) {
            Some(Ok(header)) if header.has_external_data => Err(PreflightReason::ExternalData { path }),
            Some(Ok(header)) => Ok(header),
            Some(Err(problem)) => Err(PreflightReason::Corrupt {
                path,
                problem: problem.to_owned(),
            }),
            None => Err(PreflightReason::WrongFormat {
                path,
                expected: FormatName(DiskFormat::Qcow2),
                found: guess_format(bytes).to_owned(),
            }),
        }
    }

    fn read_fields(bytes: &[u8]) -> Result<Self, &'static str> {
        const TRUNCATED_MESSAGE: &str = "its header is truncated";
        let version = u32_at(bytes, 4).ok_or(TRUNCATED_MESSAGE)?;
        // The header of version 2 ends before these fields.
        let (incompatible, extensions_start) = match version {
            2 => (0, Some(72)),
            3 => (u64_at(bytes, 72).ok_or(TRUNCATED_MESSAGE)?, u32_at(bytes, 100)),
            _ => return Err("its qcow2 version is neither 2 nor 3"),
        };
        let name_start = usize::try_from(u64_at(bytes, 8).ok_or(TRUNCATED_MESSAGE)?).unwrap_or(usize::MAX);
        let name_bytes = u32_at(bytes, 16).ok_or(TRUNCATED_MESSAGE)? as usize;
        let backing = match name_start {
            0 => None,
            _ if name_bytes > MAX_BACKING_NAME_BYTES => return Err("the name of its backing file is too long"),
            _ => {
                let end = name_start.saturating_add(name_bytes);
                let name = bytes
                    .get(name_start..end)
                    .ok_or("the name of its backing file is outside its header")?;
                Some(String::from_utf8_lossy(name).into_owned())
            }
        };
        // QEMU writes the format before all other extensions.
        let first_extension = extensions_start.and_then(|start| u32_at(bytes, start as usize));
        let l1_start = u64_at(bytes, 40).ok_or(TRUNCATED_MESSAGE)?;
        let l1_bytes = 8 * u64::from(u32_at(bytes, 36).ok_or(TRUNCATED_MESSAGE)?);
        Ok(Self {
            size_bytes: u64_at(bytes, 24).ok_or(TRUNCATED_MESSAGE)?,
            backing,
            has_backing_format: first_extension == Some(BACKING_FORMAT_EXTENSION),
            is_corrupt: incompatible & INCOMPATIBLE_CORRUPT != 0,
            is_encrypted: u32_at(bytes, 32).ok_or(TRUNCATED_MESSAGE)? != 0,
            has_external_data: incompatible & INCOMPATIBLE_EXTERNAL_DATA != 0,
            has_subclusters: incompatible & INCOMPATIBLE_SUBCLUSTERS != 0,
            l1_table: l1_start..l1_start.saturating_add(l1_bytes),
        })
    }

    /// Whether the header names this backing file. Compares only the text, without file access.
    pub fn is_backed_by(&self, image: &Path, backing: &Path) -> bool {
        let Some(name) = &self.backing else { return false };
        // `json:{...}`, `nbd:...`: a protocol, not a path.
        let first = name.split('/').next().unwrap_or_default();
        if first.contains(':') {
            return false;
        }
        let directory = image.parent().unwrap_or(Path::new("/"));
        normalize_path(&directory.join(name)) == normalize_path(backing)
    }
}

/// The path without `.` and `..`, computed from its text only.
fn normalize_path(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                normal.pop();
            }
            part => normal.push(part),
        }
    }
    normal
}

/// The probable format of a file that does not have the expected one.
pub fn guess_format(bytes: &[u8]) -> &'static str {
    let known: [(&[u8], &str); 5] = [
        (QCOW2_MAGIC, "qcow2"),
        (b"KDMV", "vmdk"),
        (b"vhdxfile", "vhdx"),
        (b"conectix", "vpc"),
        (b"QED\0", "qed"),
    ];
    if bytes.is_empty() {
        return "empty";
    }
    let found = known.iter().find(|(magic, _)| bytes.starts_with(magic));
    found.map_or("raw or an unknown format", |(_, name)| name)
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.get(offset..)?.first_chunk().copied()?))
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.get(offset..)?.first_chunk().copied()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn header_on(backing: &str) -> Qcow2Header {
        Qcow2Header {
            size_bytes: 0,
            backing: Some(backing.to_owned()),
            has_backing_format: true,
            is_corrupt: false,
            is_encrypted: false,
            has_external_data: false,
            has_subclusters: false,
            l1_table: 0..0,
        }
    }

    #[test]
    fn a_backing_file_is_known_by_its_path_only() {
        let stands = |name: &str| header_on(name).is_backed_by(Path::new("/pool/vm/disk"), Path::new("/pool/base"));
        for good in ["/pool/base", "../base", "/pool/./x/../base"] {
            assert!(stands(good), "{good}");
        }
        for bad in [
            "base",
            "/etc/shadow",
            "json:{\"driver\":\"file\",\"filename\":\"/pool/base\"}",
            "nbd://host/pool/base",
            "file:/pool/base",
            "",
        ] {
            assert!(!stands(bad), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn no_header_is_too_strange_to_be_read(tail in prop::collection::vec(any::<u8>(), 0..200)) {
            let bytes = [QCOW2_MAGIC, &tail].concat();
            if let Some(Ok(header)) = Qcow2Header::read(&bytes) {
                prop_assert!(header.backing.is_none_or(|name| name.len() <= 3 * MAX_BACKING_NAME_BYTES));
            }
            prop_assert_eq!(Qcow2Header::read(&tail).is_some(), tail.starts_with(QCOW2_MAGIC));
        }
    }
}

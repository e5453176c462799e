//! The version of QEMU, on which some of its options depend.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The version of a QEMU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QemuVersion {
    pub major: u32,
    pub minor: u32,
    pub micro: u32,
}

impl QemuVersion {
    /// The oldest supported version: the one in Debian 12.
    pub const MIN_SUPPORTED: Self = Self::new(7, 2, 0);

    pub const fn new(major: u32, minor: u32, micro: u32) -> Self {
        Self { major, minor, micro }
    }

    /// Parses the output of `--version`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let after = text.split_once(" version ")?.1;
        let number: String = after.chars().take_while(|c| c.is_ascii_digit() || *c == '.').collect();
        let mut parts = number.split('.').map(str::parse);
        let mut part = || parts.next()?.ok();
        Some(Self::new(part()?, part()?, part().unwrap_or(0)))
    }
}

impl fmt::Display for QemuVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.micro)
    }
}

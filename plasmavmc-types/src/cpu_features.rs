//! The CPU features and Hyper-V enlightenments of QEMU 7.2 and 10.0.

use serde::{Deserialize, Serialize};

use crate::CpuFlag;

/// Hosts exchange positions in this list, so new names go to its end.
fn position(feature: &str) -> Option<usize> {
    include_str!("cpu_features.txt")
        .split_whitespace()
        .position(|name| name == feature)
}

impl CpuFlag {
    /// Other properties of a CPU are not for users.
    pub fn is_known(&self) -> bool {
        position(self.feature()).is_some()
    }
}

/// A bitmap, because it is part of every heartbeat.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuFeatureSet([u32; 24]);

impl CpuFeatureSet {
    /// Ignores unknown names.
    pub fn from_names<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut set = Self::default();
        for bit in names.into_iter().filter_map(position) {
            set.0[bit / 32] |= 1 << (bit % 32);
        }
        set
    }

    pub fn includes(&self, other: &Self) -> bool {
        self.0.iter().zip(other.0).all(|(own, other)| own & other == other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_names_fit_and_keep_their_positions() {
        let all = CpuFeatureSet::from_names(include_str!("cpu_features.txt").split_whitespace());
        let aes = CpuFeatureSet::from_names(["aes"]);
        assert!(all.includes(&aes) && !aes.includes(&all));
        assert_eq!(position("zero-fcs-fds"), Some(403));
    }
}

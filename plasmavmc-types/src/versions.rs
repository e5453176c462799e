//! Which versions of PlasmaVMC work together.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Counts the versions that store something which the one before would misunderstand. A cluster has a level, and uses
/// nothing that is newer. A version runs in a cluster of its own level, and in one of the level before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The level of this version. `packaging/debian/preinst` has it, too.
    pub const CURRENT: Self = Self(1);

    /// Says why a version of this level cannot run in a cluster of that one, and what to do.
    pub fn mismatch(self, cluster: Self) -> Option<String> {
        let remedy = match self.0.checked_sub(cluster.0) {
            Some(0 | 1) => return None,
            Some(_) => "upgrade the cluster one level at a time, and finish each upgrade",
            None => "install the version that the other hosts have, or a newer one",
        };
        Some(format!(
            "this version has feature level {self}, and the cluster has level {cluster}: {remedy}"
        ))
    }
}

/// A new cluster has the level of the version that founds it.
impl Default for FeatureLevel {
    fn default() -> Self {
        Self::CURRENT
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A version of PlasmaVMC on a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Software {
    /// That of the Debian package, if the server came with one.
    pub version: String,
    pub feature_level: FeatureLevel,
}

impl Software {
    pub fn is_older_than(&self, other: &Self) -> bool {
        (self.feature_level, sort_key(&self.version)) < (other.feature_level, sort_key(&other.version))
    }
}

/// Orders versions like dpkg: numbers by their value, and `1.0~rc1` before `1.0`.
fn sort_key(version: &str) -> Vec<i64> {
    let parts = version
        .as_bytes()
        .chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
    let ranks = parts.flat_map(|part| match part[0] {
        b'~' => [-1, 0],
        b'0'..=b'9' => [0, String::from_utf8_lossy(part).parse().unwrap_or(i64::MAX)],
        letter if letter.is_ascii_alphabetic() => [letter.into(), 0],
        other => [i64::from(other) + 256, 0],
    });
    ranks.chain([0, 0]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ordered_like_packages() {
        let rising = [
            "0.9.0",
            "0.9.2",
            "0.10.0~rc1",
            "0.10.0~rc2",
            "0.10.0",
            "0.10.0a",
            "0.10.0+fix",
            "0.10.0.1",
        ];
        assert!(rising.is_sorted_by(|a, b| sort_key(a) < sort_key(b)));
    }

    #[test]
    fn a_version_runs_at_its_own_level_and_at_the_one_before() {
        let mismatch = |cluster| FeatureLevel(3).mismatch(FeatureLevel(cluster));
        assert!(mismatch(1).unwrap().contains("one level at a time"));
        assert_eq!((mismatch(2), mismatch(3)), (None, None));
        assert!(mismatch(4).unwrap().contains("the version that the other hosts have"));
    }
}

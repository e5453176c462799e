//! VLAN ids, and the names of their bridges and interfaces.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{BridgeName, ValidationError};

/// 0 and 4095 are reserved.
const VALID_IDS: std::ops::RangeInclusive<u16> = 1..=4094;
const BRIDGE_PREFIX: &str = "pb";
const LINK_PREFIX: &str = "pl";

/// The number of a VLAN, from 1 to 4094.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct VlanId(u16);

impl VlanId {
    pub fn new(number: u32) -> Result<Self, ValidationError> {
        let id = u16::try_from(number).ok().filter(|id| VALID_IDS.contains(id));
        id.map(Self).ok_or_else(|| {
            let (first, last) = (VALID_IDS.start(), VALID_IDS.end());
            ValidationError::new("VLAN", format!("is {number}, expected {first} to {last}"))
        })
    }

    /// The bridge that each host makes for its VMs in the VLAN.
    pub fn bridge_name(self) -> BridgeName {
        BridgeName::new(format!("{BRIDGE_PREFIX}{self}")).expect("a short word is the name of a bridge")
    }

    /// The interface between this bridge and a network card. It adds and removes the tags.
    pub fn link_name(self) -> String {
        format!("{LINK_PREFIX}{self}")
    }

    /// The VLAN that a bridge or an interface was made for, by its name; `None` if the name is none of ours.
    pub fn from_link_name(name: &str) -> Option<Self> {
        let digits = name
            .strip_prefix(BRIDGE_PREFIX)
            .or_else(|| name.strip_prefix(LINK_PREFIX))?;
        let vlan = Self::new(digits.parse().ok()?).ok()?;
        (vlan.to_string() == digits).then_some(vlan)
    }
}

impl TryFrom<u32> for VlanId {
    type Error = ValidationError;

    fn try_from(number: u32) -> Result<Self, ValidationError> {
        Self::new(number)
    }
}

impl From<VlanId> for u32 {
    fn from(id: VlanId) -> Self {
        id.0.into()
    }
}

impl fmt::Display for VlanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vlan_has_a_number_that_fits_into_a_tag() {
        for good in [1, 30, 4094] {
            assert_eq!(u32::from(VlanId::new(good).unwrap()), good);
        }
        for bad in [0, 4095, 65_566] {
            assert!(VlanId::new(bad).is_err(), "{bad}");
            assert!(serde_json::from_str::<VlanId>(&bad.to_string()).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_links_of_a_vlan_are_known_by_their_names() {
        let vlan = VlanId::new(30).unwrap();
        assert_eq!(
            (vlan.bridge_name().as_str(), vlan.link_name().as_str()),
            ("pb30", "pl30")
        );
        for (name, expected) in [
            ("pb30", Some(vlan)),
            ("pl30", Some(vlan)),
            ("pb030", None),
            ("pb+30", None),
            ("pb5000", None),
            ("pbx", None),
            ("br30", None),
        ] {
            assert_eq!(VlanId::from_link_name(name), expected, "{name}");
        }
    }
}

//! The ports at which a VM accepts connections.

use std::fmt;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use crate::ValidationError;

const MAX_RANGES: usize = 64;

/// Ports and ranges of ports, such as `22,80,8000-8100`. They are in order and do not overlap, as nft requires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AllowedPorts(Vec<(u16, u16)>);

impl AllowedPorts {
    pub fn new(text: &str) -> Result<Self, ValidationError> {
        let ranges = text.split(',').map(parse_range).collect::<Result<Vec<_>, _>>()?;
        if ranges.len() > MAX_RANGES {
            let problem = format!("has {} entries, at most {MAX_RANGES} are allowed", ranges.len());
            return Err(ValidationError::new("list of ports", problem));
        }
        Ok(Self::from_ranges(ranges))
    }

    pub fn contains(&self, port: u16) -> bool {
        self.0.iter().any(|(first, last)| (*first..=*last).contains(&port))
    }

    /// These ports plus `others`.
    #[must_use]
    pub fn union(&self, others: impl IntoIterator<Item = NonZeroU16>) -> Self {
        let others = others.into_iter().map(|port| (port.get(), port.get()));
        Self::from_ranges(self.0.iter().copied().chain(others).collect())
    }

    fn from_ranges(mut ranges: Vec<(u16, u16)>) -> Self {
        ranges.sort_unstable();
        let mut merged: Vec<(u16, u16)> = Vec::with_capacity(ranges.len());
        for (first, last) in ranges {
            match merged.last_mut() {
                Some((_, end)) if first <= *end => *end = last.max(*end),
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }
}

fn parse_range(text: &str) -> Result<(u16, u16), ValidationError> {
    let number = |text: &str| text.trim().parse::<NonZeroU16>().ok().map(NonZeroU16::get);
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = number(first).zip(number(last)).filter(|(first, last)| first <= last);
    range.ok_or_else(|| {
        let problem = format!("{text:?} is not a port from 1 to 65535 or a port range; example: 22,80,8000-8100");
        ValidationError::new("list of ports", problem)
    })
}

impl fmt::Display for AllowedPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (first, last)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{first}")?;
            if first != last {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}

impl TryFrom<String> for AllowedPorts {
    type Error = ValidationError;

    fn try_from(text: String) -> Result<Self, ValidationError> {
        Self::new(&text)
    }
}

impl From<AllowedPorts> for String {
    fn from(ports: AllowedPorts) -> Self {
        ports.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_numbers_and_ranges_in_order_and_apart() {
        for (text, expected) in [
            ("22", "22"),
            ("443, 22,80,22", "22,80,443"),
            ("8050-8100,8000-8060,8010", "8000-8100"),
            ("1-65535,80", "1-65535"),
        ] {
            assert_eq!(AllowedPorts::new(text).unwrap().to_string(), expected);
        }
        for bad in ["", "0", "22,", "65536", "90-80", "80-", "ssh", "22;80", "1-2-3"] {
            let refused = AllowedPorts::new(bad).unwrap_err().to_string();
            assert!(refused.contains("example: 22,80"), "{bad}: {refused}");
        }
        assert!(AllowedPorts::new(&["22"; 65].join(",")).is_err());
    }

    #[test]
    fn others_can_be_added() {
        let ports = AllowedPorts::new("22,8000-8100").unwrap();
        let more = ports.union([80, 8001].map(|port| NonZeroU16::new(port).unwrap()));
        assert_eq!(more.to_string(), "22,80,8000-8100");
        assert!(more.contains(80) && more.contains(8100) && !ports.contains(80));
    }
}

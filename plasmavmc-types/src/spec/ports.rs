//! The rules of a VM's firewall, for one direction.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU16;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::ValidationError;

const MAX_RULES: usize = 64;
const ALL: (u16, u16) = (1, u16::MAX);

/// Rules such as `80,8000-8100,22@192.168.1.0/24,all@10.0.0.5`, or `none`. The address is that of the other side: the
/// source of an incoming connection, or the destination of an outgoing one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AllowedPorts(BTreeMap<Option<IpNet>, PortRanges>);

/// In order and without overlaps, as nft requires.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PortRanges(Vec<(u16, u16)>);

impl AllowedPorts {
    pub fn new(text: &str) -> Result<Self, ValidationError> {
        let mut rules = Self(BTreeMap::new());
        let count = text.split(',').count();
        if count > MAX_RULES {
            let problem = format!("has {count} entries, at most {MAX_RULES} are allowed");
            return Err(ValidationError::new("list of ports", problem));
        }
        for rule in text.split(',').filter(|_| text.trim() != "none") {
            let (peer, range) = parse_rule(rule)?;
            let ports = rules.0.entry(peer).or_default();
            // Only a port that is named limits an exposed port, and `all` would absorb it.
            if peer.is_some() && !ports.0.is_empty() && ports.is_all() != (range == ALL) {
                let problem =
                    format!("{rule:?} has an address with both `all` and single ports; example: 22,80,all@10.0.0.5");
                return Err(ValidationError::new("list of ports", problem));
            }
            ports.add(range);
        }
        Ok(rules)
    }

    /// The ports that are allowed with any address.
    pub fn open(&self) -> Option<&PortRanges> {
        self.0.get(&None)
    }

    /// The ports that are allowed only with some addresses.
    pub fn by_peer(&self) -> impl Iterator<Item = (IpNet, &PortRanges)> {
        self.0.iter().filter_map(|(peer, ports)| Some(((*peer)?, ports)))
    }

    /// Whether a port is allowed with any address.
    pub fn contains(&self, port: u16) -> bool {
        self.open().is_some_and(|ports| ports.contains(port))
    }

    /// Whether a port is allowed with at least one address.
    pub fn may_allow(&self, port: u16) -> bool {
        self.0.values().any(|ports| ports.contains(port))
    }

    /// Whether a rule names a port with an address, and none allows it with any. `all@` names no port.
    pub fn limits(&self, port: u16) -> bool {
        !self.contains(port) && self.by_peer().any(|(_, ports)| !ports.is_all() && ports.contains(port))
    }

    pub fn allows(&self, port: u16, peer: IpAddr) -> bool {
        let mut rules = self.by_peer();
        self.contains(port) || rules.any(|(net, ports)| net.contains(&peer.to_canonical()) && ports.contains(port))
    }

    /// These rules, and one more.
    #[must_use]
    pub fn with(mut self, port: u16, peer: Option<IpAddr>) -> Self {
        self.0.entry(peer.map(IpNet::from)).or_default().add((port, port));
        self
    }
}

impl PortRanges {
    /// Reads a list such as `80,8000-8100`. An empty text is an empty list.
    pub fn new(text: &str) -> Result<Self, ValidationError> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        if text.contains('@') {
            let problem = "cannot have addresses here; example: 80,8000-8100";
            return Err(ValidationError::new("list of ports", problem));
        }
        Ok(AllowedPorts::new(text)?.open().cloned().unwrap_or_default())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_all(&self) -> bool {
        self.0 == [ALL]
    }

    /// The ports that are not part of a range.
    pub fn single_ports(&self) -> impl Iterator<Item = u16> {
        self.0
            .iter()
            .filter(|(first, last)| first == last)
            .map(|(port, _)| *port)
    }

    pub fn contains(&self, port: u16) -> bool {
        self.0.iter().any(|(first, last)| (*first..=*last).contains(&port))
    }

    fn add(&mut self, range: (u16, u16)) {
        let mut ranges = std::mem::take(&mut self.0);
        ranges.push(range);
        ranges.sort_unstable();
        for (first, last) in ranges {
            match self.0.last_mut() {
                Some((_, end)) if first <= *end => *end = last.max(*end),
                _ => self.0.push((first, last)),
            }
        }
    }

    fn texts(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(first, last)| match first == last {
            true => first.to_string(),
            false => format!("{first}-{last}"),
        })
    }
}

fn parse_rule(text: &str) -> Result<(Option<IpNet>, (u16, u16)), ValidationError> {
    let invalid = |part: &str, expected: &str| {
        let problem = format!("{part:?} is not {expected}; example: 22,80,8000-8100,5432@192.168.1.0/24");
        ValidationError::new("list of ports", problem)
    };
    let (ports, peer) = match text.split_once('@') {
        None => (text.trim(), None),
        Some((ports, peer)) => {
            let address = || peer.trim().parse::<IpAddr>().map(IpNet::from);
            let net = peer.trim().parse::<IpNet>().or_else(|_| address());
            let net = net.map_err(|_| invalid(peer, "an IP address or a subnet"))?;
            (ports.trim(), Some(net.trunc()))
        }
    };
    if ports == "all" && peer.is_some() {
        return Ok((peer, ALL));
    }
    let number = |text: &str| text.trim().parse::<NonZeroU16>().ok().map(NonZeroU16::get);
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let range = number(first).zip(number(last)).filter(|(first, last)| first <= last);
    let range = range.ok_or_else(|| invalid(ports, "a port from 1 to 65535 or a port range"))?;
    Ok((peer, range))
}

impl fmt::Display for PortRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.texts()).join(","))
    }
}

impl fmt::Display for AllowedPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rules = Vec::from_iter(self.open().map(ToString::to_string));
        for (net, ports) in self.by_peer() {
            let is_single = net.prefix_len() == net.max_prefix_len();
            let peer = if is_single {
                net.addr().to_string()
            } else {
                net.to_string()
            };
            match ports.is_all() {
                true => rules.push(format!("all@{peer}")),
                false => rules.extend(ports.texts().map(|range| format!("{range}@{peer}"))),
            }
        }
        f.write_str(&if rules.is_empty() {
            "none".to_owned()
        } else {
            rules.join(",")
        })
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

impl TryFrom<String> for PortRanges {
    type Error = ValidationError;

    fn try_from(text: String) -> Result<Self, ValidationError> {
        Self::new(&text)
    }
}

impl From<PortRanges> for String {
    fn from(ports: PortRanges) -> Self {
        ports.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_list_of_ports_may_be_empty_and_has_no_addresses() {
        for (text, expected) in [
            ("", Some("")),
            ("8000-8100, 80", Some("80,8000-8100")),
            ("80@10.0.0.1", None),
            ("0", None),
        ] {
            let read = PortRanges::new(text).ok().map(String::from);
            assert_eq!(read.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn ports_are_numbers_and_ranges_in_order_and_apart() {
        for (text, expected) in [
            ("22", "22"),
            ("443, 22,80,22", "22,80,443"),
            ("8050-8100,8000-8060,8010", "8000-8100"),
            ("1-65535,80", "1-65535"),
            ("none", "none"),
            (
                "22@10.0.0.7/24, 80, 21 @ 10.0.0.0/24",
                "80,21@10.0.0.0/24,22@10.0.0.0/24",
            ),
            ("all@fd00::1/128", "all@fd00::1"),
        ] {
            assert_eq!(AllowedPorts::new(text).unwrap().to_string(), expected);
        }
        for bad in [
            "",
            "0",
            "22,",
            "65536",
            "90-80",
            "80-",
            "ssh",
            "22;80",
            "1-2-3",
            "22@",
            "@::1",
            "22@nas",
            "none,22",
            "22@::1,all@::1",
        ] {
            let refused = AllowedPorts::new(bad).unwrap_err().to_string();
            assert!(refused.contains("example: 22,80"), "{bad}: {refused}");
        }
        assert!(AllowedPorts::new(&["22"; 65].join(",")).is_err());
    }

    #[test]
    fn a_port_is_open_to_everybody_or_limited_to_some_addresses() {
        let rules = AllowedPorts::new("80,80@10.0.0.1,22@10.0.0.0/24,all@10.0.0.2").unwrap();
        let allows = |port, peer: &str| rules.allows(port, peer.parse().unwrap());
        assert!(allows(80, "192.0.2.1") && allows(22, "::ffff:10.0.0.9") && !allows(22, "10.0.1.9"));
        assert!(rules.limits(22) && !rules.limits(80) && !rules.limits(443) && rules.may_allow(443));
        assert_eq!(
            rules.with(443, None).to_string(),
            "80,443,22@10.0.0.0/24,80@10.0.0.1,all@10.0.0.2"
        );
    }
}

//! The links between hosts. The switch silently drops packets of a cut link, as if the cable were pulled: no protocol
//! gets an error, and established connections hang.
//!
//! Cuts have a direction, so a link can fail in one direction only. Only traffic between hosts can be cut: the test's
//! own clients are in the switch and reach every host.

use std::collections::BTreeSet;
use std::fmt::Write;

use super::LabError;
use super::namespace::NetNamespace;

const NFT_RULES: &str = "
add table bridge links
add set bridge links cut { type ifname . ifname; }
add chain bridge links passing { type filter hook forward priority 0; }
add rule bridge links passing iifname . oifname @cut drop
";

/// The cuts of one lab, as (from, to).
#[derive(Debug, Default)]
pub(super) struct LinkFilter {
    cuts: BTreeSet<(usize, usize)>,
}

impl LinkFilter {
    pub fn install(switch: &NetNamespace) -> Result<Self, LabError> {
        switch.run_with_input("nft", "nftables", &["-f", "-"], NFT_RULES)?;
        Ok(Self::default())
    }

    pub fn set_cuts(&mut self, switch: &NetNamespace, cuts: BTreeSet<(usize, usize)>) -> Result<(), LabError> {
        let mut change = String::from("flush set bridge links cut\n");
        for (from, to) in &cuts {
            let (from, to) = (port_name(*from), port_name(*to));
            // Writing to a String cannot fail.
            let _ = writeln!(change, "add element bridge links cut {{ {from} . {to} }}");
        }
        switch.run_with_input("nft", "nftables", &["-f", "-"], &change)?;
        self.cuts = cuts;
        Ok(())
    }

    pub fn cuts(&self) -> &BTreeSet<(usize, usize)> {
        &self.cuts
    }
}

/// The name of a host's port on the switch.
pub(super) fn port_name(host: usize) -> String {
    format!("h{host}")
}

/// Every link between hosts of different groups; a host in several groups keeps its links to all of them.
pub(super) fn partition_cuts(groups: &[&[usize]]) -> BTreeSet<(usize, usize)> {
    let all: BTreeSet<usize> = groups.iter().flat_map(|group| group.iter().copied()).collect();
    let together = |a: usize, b: usize| groups.iter().any(|group| group.contains(&a) && group.contains(&b));
    let pairs = all.iter().flat_map(|a| all.iter().map(move |b| (*a, *b)));
    pairs.filter(|(a, b)| a != b && !together(*a, *b)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_cut_from_each_other_both_ways() {
        assert_eq!(
            partition_cuts(&[&[0], &[1, 2]]),
            BTreeSet::from([(0, 1), (1, 0), (0, 2), (2, 0)])
        );
    }

    #[test]
    fn a_host_in_two_groups_is_a_bridge() {
        assert_eq!(partition_cuts(&[&[0, 1], &[1, 2]]), BTreeSet::from([(0, 2), (2, 0)]));
    }
}

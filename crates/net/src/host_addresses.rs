//! Keeps guests from taking the address of a host of the cluster.
//!
//! The addresses change while guests run, and the namespace of a macvtap cannot be entered later. So the rules there only
//! mark the frames of the guest, and the host checks marked frames when they leave its network card. A frame from one
//! macvtap to another on the same card does not get there.
//!
//! Must never happen: a frame of the host itself is dropped, whatever MAC address a guest has.

use std::collections::BTreeSet;
use std::net::IpAddr;

/// The mark of the frames of guests without a bridge.
pub const GUEST_MARK: u32 = 0x7076_6d63;

/// Declares the table first, because only a table that exists can be deleted.
pub const DELETE_CARD_TABLE: &str = "\
table netdev plasmavmc
delete table netdev plasmavmc
";

/// A chain that drops the frames which claim one of these addresses.
pub fn host_address_chain(addresses: &BTreeSet<IpAddr>) -> String {
    let mut rules = String::new();
    let ipv4 = addresses.iter().filter(|address| address.is_ipv4());
    let ipv4 = Vec::from_iter(ipv4.map(IpAddr::to_string)).join(", ");
    if !ipv4.is_empty() {
        rules += &format!("        arp saddr ip {{ {ipv4} }} counter drop\n");
        rules += &format!("        ip saddr {{ {ipv4} }} counter drop\n");
    }
    for address in addresses {
        let IpAddr::V6(address) = address else { continue };
        rules += &format!("        ip6 saddr {address} counter drop\n");
        // An advertisement claims its target, whatever its source is. Before version 1.0.9, nft has no name for that field.
        let target = address.to_bits();
        rules += &format!("        icmpv6 type nd-neighbor-advert @th,64,128 {target:#x} counter drop\n");
    }
    format!("    chain host_addresses {{\n{rules}    }}\n")
}

/// The file for `nft -f` that checks the frames of guests at these network cards of the host.
pub fn card_ruleset(cards: &BTreeSet<String>, addresses: &BTreeSet<IpAddr>) -> String {
    let mut chains = host_address_chain(addresses);
    for (number, card) in cards.iter().enumerate() {
        chains += &format!(
            "    chain from_guests_{number} {{
        type filter hook egress device \"{card}\" priority filter; policy accept;
        meta mark {GUEST_MARK} jump host_addresses
    }}
"
        );
    }
    format!("{DELETE_CARD_TABLE}table netdev plasmavmc {{\n{chains}}}\n")
}

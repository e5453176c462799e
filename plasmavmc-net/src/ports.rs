//! The rules for guests that accept connections only at some ports.
//!
//! The rules are stateless, because many kernels cannot track connections on bridges. So connections also survive a
//! migration.

use plasmavmc_types::AllowedPorts;

use crate::GuestNic;

/// The chain for the cards on bridges. There is none if all guests accept everything.
pub fn port_filter_chain(guests: &[GuestNic]) -> String {
    let chosen = guests
        .iter()
        .filter_map(|guest| Some((&guest.tap, guest.ports.as_ref()?)));
    let rules: String = chosen
        .map(|(tap, ports)| port_filter_rules(&format!("oifname \"{tap}\" "), ports))
        .collect();
    if rules.is_empty() {
        return rules;
    }
    format!(
        "    chain ports_of_guests {{
        type filter hook postrouting priority filter; policy accept;
{rules}    }}
"
    )
}

/// Drops what would open a connection at another port. `card` selects the packets to one guest.
///
/// A TCP packet without SYN, or with ACK, belongs to a connection that exists. A fragment may be too short for these
/// flags, but it has the port. UDP has no flags: programs that ask others use high ports of their own, except for DNS,
/// DHCP and NTP.
pub fn port_filter_rules(card: &str, ports: &AllowedPorts) -> String {
    format!(
        "        {card}tcp flags & (syn | ack) != syn accept
        {card}tcp dport != {{ {ports} }} counter drop
        {card}udp sport . udp dport {{ 53 . 1024-65535, 67 . 68, 123 . 123, 547 . 546 }} accept
        {card}udp dport 0-32767 udp dport != {{ {ports} }} counter drop
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::sample;

    #[test]
    fn only_guests_with_chosen_ports_have_rules_for_them() {
        let mut guests = sample().guests;
        assert_eq!(port_filter_chain(&guests), "");
        guests[1].ports = Some(AllowedPorts::new("22,8000-8100").unwrap());
        let expected = r#"    chain ports_of_guests {
        type filter hook postrouting priority filter; policy accept;
        oifname "pv2" tcp flags & (syn | ack) != syn accept
        oifname "pv2" tcp dport != { 22,8000-8100 } counter drop
        oifname "pv2" udp sport . udp dport { 53 . 1024-65535, 67 . 68, 123 . 123, 547 . 546 } accept
        oifname "pv2" udp dport 0-32767 udp dport != { 22,8000-8100 } counter drop
    }
"#;
        assert_eq!(port_filter_chain(&guests), expected);
    }
}

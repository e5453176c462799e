//! The firewall rules of guests.
//!
//! The rules are stateless, because many kernels cannot track connections on bridges. So connections also survive a
//! migration. A TCP packet without SYN, or with ACK, belongs to a connection that exists. A fragment may be too short for
//! these flags, but it has the port. UDP has no flags, so the high ports from which programs ask others stay open.

use plasmavmc_types::{AllowedPorts, PortRanges};

use crate::GuestNic;

/// The chains for the cards on bridges. There are none if no guest has rules.
pub fn port_filter_chains(guests: &[GuestNic]) -> String {
    let incoming = |it: &GuestNic| incoming_rules(&format!("oifname \"{}\" ", it.tap), it.ports.as_ref());
    let outgoing = |it: &GuestNic| outgoing_rules(&format!("iifname \"{}\" ", it.tap), it.outgoing.as_ref());
    let chains: [(_, _, String); 2] = [
        ("of", "postrouting", guests.iter().map(incoming).collect()),
        ("from", "prerouting", guests.iter().map(outgoing).collect()),
    ];
    let chain = |(name, hook, rules)| {
        format!(
            "    chain ports_{name}_guests {{
        type filter hook {hook} priority filter; policy accept;
{rules}    }}
"
        )
    };
    chains
        .into_iter()
        .filter(|(.., rules)| !rules.is_empty())
        .map(chain)
        .collect()
}

/// `card` selects the packets to one guest. Clients of DNS, DHCP and NTP may use low ports.
pub fn incoming_rules(card: &str, allowed: Option<&AllowedPorts>) -> String {
    let replies = "udp sport . udp dport { 53 . 1024-65535, 67 . 68, 123 . 123, 547 . 546 } accept";
    indent(
        card,
        allowed
            .map(|allowed| port_rules(allowed, "saddr", replies))
            .unwrap_or_default(),
    )
}

/// `card` selects the packets from one guest, which could otherwise hide them in a tunnel or behind VLAN tags.
pub fn outgoing_rules(card: &str, allowed: Option<&AllowedPorts>) -> String {
    let Some(allowed) = allowed else { return String::new() };
    let dhcp = "udp sport . udp dport { 68 . 67, 546 . 547 } accept";
    let mut rules = port_rules(allowed, "daddr", dhcp);
    rules.extend(
        [
            // QEMU announces a migrated guest with RARP.
            "meta protocol != { ip, ip6, arp, 0x8035 } counter drop",
            "meta l4proto != { tcp, udp, icmp, ipv6-icmp, igmp } counter drop",
        ]
        .map(str::to_owned),
    );
    indent(card, rules)
}

/// Drops what would open a connection that is not allowed. `side` is the field with the peer's address.
fn port_rules(allowed: &AllowedPorts, side: &str, udp_exceptions: &str) -> Vec<String> {
    let mut rules = vec!["tcp flags & (syn | ack) != syn accept".to_owned()];
    let accept = |ports: &PortRanges| format!("meta l4proto {{ tcp, udp }} th dport {{ {ports} }} accept");
    rules.extend(allowed.open().map(accept));
    for (peer, ports) in allowed.by_peer() {
        let family = if peer.addr().is_ipv4() { "ip" } else { "ip6" };
        let verdict = if ports.is_all() {
            "accept".to_owned()
        } else {
            accept(ports)
        };
        rules.push(format!("{family} {side} {peer} {verdict}"));
    }
    // A single high port is that of a server, such as WireGuard, so no reply is meant for it.
    let named = allowed.by_peer().flat_map(|(_, ports)| ports.single_ports());
    rules.extend(
        named
            .filter(|port| *port >= 1024)
            .map(|port| format!("udp dport {port} counter drop")),
    );
    rules.extend(
        [
            "tcp dport 0-65535 counter drop",
            udp_exceptions,
            "udp dport 0-32767 counter drop",
        ]
        .map(str::to_owned),
    );
    rules
}

fn indent(card: &str, rules: Vec<String>) -> String {
    rules.iter().map(|rule| format!("        {card}{rule}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::sample;

    #[test]
    fn only_guests_with_chosen_ports_have_rules_for_them() {
        let mut guests = sample().guests;
        assert_eq!(port_filter_chains(&guests), "");
        guests[1].ports = Some(AllowedPorts::new("22,8000-8100").unwrap());
        let expected = r#"    chain ports_of_guests {
        type filter hook postrouting priority filter; policy accept;
        oifname "pv2" tcp flags & (syn | ack) != syn accept
        oifname "pv2" meta l4proto { tcp, udp } th dport { 22,8000-8100 } accept
        oifname "pv2" tcp dport 0-65535 counter drop
        oifname "pv2" udp sport . udp dport { 53 . 1024-65535, 67 . 68, 123 . 123, 547 . 546 } accept
        oifname "pv2" udp dport 0-32767 counter drop
    }
"#;
        assert_eq!(port_filter_chains(&guests), expected);
    }
}

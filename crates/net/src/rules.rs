//! The rules for `nft -f`: what guests may send, what reaches them, and who may send into a tunnel.
//!
//! There is one table of ours for routed packets and one for bridged ones. Both are replaced as a whole, in one
//! transaction, so at no time a part of the rules is missing. Our rules only drop: a packet that another table drops is
//! lost anyway.
//!
//! Each card may send only with its own MAC address, and in a private network only with its own IPv4 address. In
//! other networks, it may not use the address of a host.
//!
//! Must never happen: a guest spoofs the address of another; a connection is opened into a private network from
//! outside; a host routes between a VLAN and other networks, or between its own networks; a guest impersonates its host
//! at a file server; a QEMU sends into a private network other than through its cards; another confined program sends
//! into one that it does not serve.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};

use plasmavmc_sandbox::{CONFINED_IDS, name_server_id};

use crate::frames::bridge_chains;
use crate::host_addresses::host_address_chain;
use crate::limits::limit_chains;
use crate::links::{TUNNEL_SOURCE_PORTS, gateway_mac, trunk_link_name, tunnel_name};
use crate::routing::Routing;
use crate::{DesiredNetworks, GuestNic, OfflineQemus, PrivateNet, transparent, wireguard};

/// Declares each table first, because only a table that exists can be deleted.
const DELETE_TABLES: &str = "\
table inet plasmavmc
delete table inet plasmavmc
table bridge plasmavmc
delete table bridge plasmavmc
";

/// Private and link-local addresses, and those that carriers and VPNs use.
const LAN_RANGES: &str = "10.0.0.0/8, 100.64.0.0/10, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16";

const TCP_AND_IP_HEADER_BYTES: u32 = 40;

/// What a guest may send. The sets and the map that these chains use depend on the guests.
const ANTI_SPOOFING: &str = "    chain from_guest {
        type filter hook prerouting priority dstnat; policy accept;
        iifname vmap @guests
    }
    chain from_lan_guest {
        iifname . ether saddr != @macs counter drop
        jump host_addresses
    }
    # Private networks have no IPv6, and a guest that speaks it could pose as the router of the others.
    chain from_private_guest {
        iifname . ether saddr != @macs counter drop
        ether type vmap { arp : goto arp_from_guest, ip : goto ip_from_guest, 0x8035 : accept }
        counter drop
    }
    # A guest without an address asks whether somebody has it.
    chain arp_from_guest {
        iifname . arp saddr ether != @macs counter drop
        arp saddr ip 0.0.0.0 accept
        iifname . arp saddr ip @addresses accept
        counter drop
    }
    # The first rule keeps guests from answering the DHCP requests of others.
    chain ip_from_guest {
        udp sport 67 counter drop
        iifname . ip saddr @addresses accept
        ip saddr 0.0.0.0 udp sport 68 udp dport 67 accept
        counter drop
    }
";

/// The file for `nft -f`. If the desired state is empty, it removes our tables. `leftovers` are our bridges that are no
/// longer desired but still have a VM. `mtu` is that of guests in private networks without encryption.
pub fn nft_ruleset(desired: &DesiredNetworks, leftovers: &BTreeSet<String>, routing: &Routing, mtu: u32) -> String {
    let mut rules = DELETE_TABLES.to_owned();
    // Without a private network there is nothing to route, and the kernel need not track connections.
    if !desired.private_networks.is_empty() {
        rules += &inet_table(desired, routing);
    }
    if !leftovers.is_empty() || desired.encrypted_networks().next().is_some() {
        rules += &wireguard::nft_chain();
    }
    if !desired.vlans.is_empty() {
        rules += &vlan_isolation_rules(desired);
    }
    if !leftovers.is_empty() {
        rules += &leftover_bridge_rules(leftovers);
    }
    if !desired.guests.is_empty() {
        rules += &tap_input_rules(&desired.guests);
    }
    if !desired.private_networks.is_empty() || !desired.guests.is_empty() {
        rules += &bridge_table(desired);
    }
    rules += &confined_output_rules(desired, leftovers);
    rules += &offline_qemu_rules(&desired.offline_qemus);
    rules + &segment_size_rules(desired, mtu)
}

fn inet_table(desired: &DesiredNetworks, routing: &Routing) -> String {
    let (mut input, mut forward, mut postrouting) = (String::new(), String::new(), String::new());
    let hosts: BTreeSet<IpAddr> = desired
        .private_networks
        .iter()
        .flat_map(|network| desired.tunnel_peers(network))
        .collect();
    if let Some(first) = hosts.first() {
        let ip = if first.is_ipv4() { "ip" } else { "ip6" };
        let hosts = comma_separated(&hosts);
        let numbers = comma_separated(desired.private_networks.iter().map(|network| network.network.number));
        // Packets from outside the cluster would reach the VMs. Other programs use this port too, so the rule matches
        // the VNI, 96 bits after the start of the UDP header.
        input +=
            &format!("        udp dport 4789 @th,96,24 {{ {numbers} }} {ip} saddr != {{ {hosts} }} counter drop\n");
        // Every program on another host has that host's address, also a QEMU.
        let (low, high) = TUNNEL_SOURCE_PORTS;
        input += &format!("        udp dport 4789 @th,96,24 {{ {numbers} }} udp sport != {low}-{high} counter drop\n");
        input += &encrypted_input_rule(desired);
        // After NAT, a guest's packets have the address of this host, which the other hosts trust.
        forward += &format!("        udp dport 4789 {ip} daddr {{ {hosts} }} counter drop\n");
    }
    for private in &desired.private_networks {
        let network = &private.network;
        let (bridge, subnet) = (network.bridge(), network.subnet);
        input += &host_input_rules(bridge.as_str(), network.gateway());
        // Replicas admit the address of this host, which its guests have after NAT.
        let mut hosts = &desired.tunnel_peers(private) | &desired.storage_addresses;
        hosts.retain(IpAddr::is_ipv4);
        if !hosts.is_empty() {
            let hosts = comma_separated(&hosts);
            forward += &format!("        iifname \"{bridge}\" ct state new ip daddr {{ {hosts} }} counter drop\n");
        }
        forward += &format!(
            "        iifname != \"{bridge}\" oifname \"{bridge}\" ct state != {{ established, related }} counter drop\n"
        );
        if network.internet {
            // Servers take a source port below 1024 as proof that root on this host has sent a packet.
            let outgoing = format!("        ip saddr {subnet} oifname != \"{bridge}\"");
            postrouting +=
                &format!("{outgoing} meta l4proto {{ tcp, udp }} masquerade to :1024-65535\n{outgoing} masquerade\n");
            // A host accepts the packets of tunnels at all its addresses, and only one of them is known here.
            forward += &format!("        iifname \"{bridge}\" oifname != \"{bridge}\" udp dport 4789 counter drop\n");
            forward += &block_nfs_servers(bridge.as_str(), routing);
            if network.blocks_lan {
                forward += &format!(
                    "        iifname \"{bridge}\" oifname != \"{bridge}\" ip daddr {{ {LAN_RANGES} }} counter drop\n"
                );
            }
        } else {
            forward += &format!("        iifname \"{bridge}\" oifname != \"{bridge}\" counter drop\n");
        }
    }
    forward += &block_transit(routing);
    let clients = transparent::nft_chains(desired);
    format!(
        "table inet plasmavmc {{
    chain input {{
        type filter hook input priority filter; policy accept;
{input}    }}
    chain forward {{
        type filter hook forward priority filter; policy accept;
{forward}    }}
    chain postrouting {{
        type nat hook postrouting priority srcnat; policy accept;
{postrouting}    }}
{clients}}}
"
    )
}

/// The tunnels of encrypted networks accept only what WireGuard has decrypted.
fn encrypted_input_rule(desired: &DesiredNetworks) -> String {
    let numbers = comma_separated(desired.encrypted_networks().map(|it| it.network.number));
    if numbers.is_empty() {
        return numbers;
    }
    let link = wireguard::LINK_PREFIX;
    format!("        udp dport 4789 @th,96,24 {{ {numbers} }} iifname != \"{link}*\" counter drop\n")
}

/// Exports often admit the address of a host from any port.
fn block_nfs_servers(bridge: &str, routing: &Routing) -> String {
    let rule = |server| {
        format!(
            "        iifname \"{bridge}\" ip daddr {server} meta l4proto {{ tcp, udp }} th dport 2049 counter drop\n"
        )
    };
    routing.nfs_servers.iter().map(rule).collect()
}

/// Docker makes the kernel check packets here, too, that only pass from port to port of one bridge.
fn block_transit(routing: &Routing) -> String {
    let all = comma_separated(routing.links.iter().map(|link| format!("\"{link}\"")));
    let rule = |link| {
        format!("        meta nfproto ipv4 iifname \"{link}\" oifname != \"{link}\" oifname {{ {all} }} counter drop\n")
    };
    routing.links.iter().map(rule).collect()
}

/// Guests get DNS and DHCP from their gateway. They must not reach the servers of the cluster, which control every VM,
/// nor a resolver at another address of the host, which would be a way out of an isolated network.
fn host_input_rules(bridge: &str, gateway: Ipv4Addr) -> String {
    format!(
        "        iifname \"{bridge}\" ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 accept
        iifname \"{bridge}\" ip daddr {{ {gateway}, 255.255.255.255 }} udp dport 67 accept
{}",
        closed_ports_rule(bridge)
    )
}

fn closed_ports_rule(bridge: &str) -> String {
    format!("        iifname \"{bridge}\" ct state new meta l4proto {{ tcp, udp }} counter drop\n")
}

/// A VM may run on for a while after its network was deleted. Its host still has an address there, but no
/// name server.
fn leftover_bridge_rules(bridges: &BTreeSet<String>) -> String {
    let input: String = bridges.iter().map(|bridge| closed_ports_rule(bridge)).collect();
    let forward = |bridge| format!("        iifname \"{bridge}\" oifname != \"{bridge}\" ct state new counter drop\n");
    let forward: String = bridges.iter().map(forward).collect();
    filter_chains("leftovers", &input, &forward)
}

/// A VLAN often exists to keep its machines from the hosts. So the hosts neither answer them nor forward their packets.
fn vlan_isolation_rules(desired: &DesiredNetworks) -> String {
    let (mut input, mut forward) = (String::new(), String::new());
    for network in &desired.vlans {
        let bridge = network.vlan.bridge_name();
        input += &format!("        iifname \"{bridge}\" counter drop\n");
        // Docker makes the kernel check packets here, too, that only pass from port to port.
        forward += &format!("        iifname \"{bridge}\" oifname != \"{bridge}\" counter drop\n");
    }
    filter_chains("vlans", &input, &forward)
}

/// A bridge gives frames for the addresses of switch protocols, 01:80:c2:00:00:0X, straight to its host. They pass no rule
/// of the bridge, and may hold any packet. All other packets of guests come from their bridge, not from their tap.
fn tap_input_rules(guests: &[GuestNic]) -> String {
    let links = guests.iter().flat_map(with_trunk_links);
    let links = comma_separated(links.map(|link| format!("\"{}\"", link.tap)));
    let rule = format!("        iifname {{ {links} }} counter drop\n");
    filter_chains("taps", &rule, &rule)
}

/// The sockets of a QEMU are in the network of its host, and a guest with a user-mode card uses them. Any user may bind
/// a socket to a port of a bridge, or send packets for a tunnel. The frames of cards do not match, because the server
/// opens the taps.
///
/// The same holds for the other confined programs, except that a name server answers in its own network. The rules match
/// the group, because dnsmasq opens its sockets while its user is still root.
fn confined_output_rules(desired: &DesiredNetworks, leftovers: &BTreeSet<String>) -> String {
    let mut links = leftovers.clone();
    let mut name_servers = String::new();
    for PrivateNet { network, .. } in &desired.private_networks {
        links.extend([network.bridge().to_string(), tunnel_name(network)]);
        let (bridge, group) = (network.bridge(), name_server_id(network.number));
        name_servers += &format!("        oifname \"{bridge}\" meta skgid {group} accept\n");
    }
    if links.is_empty() {
        return String::new();
    }
    let members = desired.guests.iter().filter(|guest| guest.is_private);
    links.extend(members.map(|guest| guest.tap.clone()));
    let links = comma_separated(links.iter().map(|link| format!("\"{link}\"")));
    let confined = format!("meta skgid {}-{}", CONFINED_IDS.start, CONFINED_IDS.end - 1);
    format!(
        "table inet plasmavmc {{
    chain output_from_confined {{
        type filter hook output priority filter; policy accept;
{name_servers}        oifname {{ {links} }} {confined} counter drop
        udp dport 4789 {confined} counter drop
    }}
}}
"
    )
}

/// A guest that has taken over its QEMU must not reach the services of its host, nor the machines that trust the host.
/// TCP connections that exist are never cut, because writes to a disk may depend on them.
fn offline_qemu_rules(qemus: &OfflineQemus) -> String {
    if qemus.uids.is_empty() {
        return String::new();
    }
    let uids = comma_separated(&qemus.uids);
    let accept = |(first, last): &(u16, u16)| format!("        tcp dport >= {first} tcp dport <= {last} accept\n");
    let replicas: String = qemus.replica_ports.iter().map(accept).collect();
    format!(
        "table inet plasmavmc {{
    chain from_offline_qemu {{
        tcp flags & syn == 0 accept
{replicas}        counter drop
    }}
    chain output_from_offline_qemus {{
        type filter hook output priority filter; policy accept;
        meta skuid {{ {uids} }} goto from_offline_qemu
    }}
}}
"
    )
}

/// Rules for packets to this host, and for those that it would forward.
fn filter_chains(from: &str, input: &str, forward: &str) -> String {
    format!(
        "table inet plasmavmc {{
    chain input_from_{from} {{
        type filter hook input priority filter; policy accept;
{input}    }}
    chain forward_from_{from} {{
        type filter hook forward priority filter; policy accept;
{forward}    }}
}}
"
    )
}

fn bridge_table(desired: &DesiredNetworks) -> String {
    let chain_of = |guest: &GuestNic| match guest.is_private {
        true => "from_private_guest",
        false => "from_lan_guest",
    };
    let all: Vec<GuestNic> = desired.guests.iter().flat_map(with_trunk_links).collect();
    let guests = all.iter();
    // A card that may use any MAC address is that of a router or a switch, which passes on the packets of hosts.
    let chains = guests
        .clone()
        .filter(|guest| guest.is_private || !guest.any_mac)
        .map(|guest| format!("\"{}\" : goto {}", guest.tap, chain_of(guest)));
    let macs = guests.clone().map(|guest| format!("\"{}\" . {}", guest.tap, guest.mac));
    let addresses = guests.flat_map(|guest| {
        let all = guest.address.iter().map(|(_, own)| own).chain(&guest.extra_addresses);
        all.map(|address| format!("\"{}\" . {address}", guest.tap))
    });
    let hosts = host_address_chain(&desired.host_addresses);
    let limits = limit_chains(&all);
    let frames = bridge_chains(&all);
    // Each host has the gateway of a network, with the same addresses, and answers the DHCP requests of its own guests.
    // So nothing from a gateway and no request may get to other hosts.
    let mut to_hosts = String::new();
    for PrivateNet { network, .. } in &desired.private_networks {
        let (tunnel, mac) = (tunnel_name(network), gateway_mac(network));
        to_hosts += &format!("        oifname \"{tunnel}\" ether saddr {mac} drop\n");
        to_hosts += &format!("        oifname \"{tunnel}\" udp dport 67 drop\n");
    }
    format!(
        "table bridge plasmavmc {{
    map guests {{
        type ifname : verdict
{}    }}
    set macs {{
        type ifname . ether_addr
{}    }}
    set addresses {{
        type ifname . ipv4_addr
{}    }}
{hosts}{ANTI_SPOOFING}{limits}{frames}    chain to_hosts {{
        type filter hook postrouting priority filter; policy accept;
{to_hosts}    }}
}}
",
        set_elements_clause(chains),
        set_elements_clause(macs),
        set_elements_clause(addresses),
    )
}

/// A bridge drops packets that are too large without an error. So TCP must agree on segments that fit, also with a guest
/// that ignores the MTU of its network. The rules are at the cards, because a guest may leave the host of its peer later.
fn segment_size_rules(desired: &DesiredNetworks, mtu: u32) -> String {
    let (mut from, mut to) = (String::new(), String::new());
    for PrivateNet { network, .. } in &desired.private_networks {
        let is_member = |guest: &&GuestNic| guest.address.is_some_and(|(number, _)| number == network.number);
        let members = desired.guests.iter().filter(is_member);
        let taps = comma_separated(members.map(|guest| format!("\"{}\"", guest.tap)));
        if taps.is_empty() {
            continue;
        }
        let size = network.guest_mtu(mtu).saturating_sub(TCP_AND_IP_HEADER_BYTES);
        let clamp = format!("{{ {taps} }} tcp option maxseg size > {size} tcp option maxseg size set {size}");
        from += &format!("        tcp flags & syn == syn iifname {clamp}\n");
        to += &format!("        tcp flags & syn == syn oifname {clamp}\n");
    }
    if from.is_empty() {
        return from;
    }
    format!(
        "table bridge plasmavmc {{
    chain segments_from_guests {{
        type filter hook prerouting priority filter; policy accept;
{from}    }}
    chain segments_to_guests {{
        type filter hook postrouting priority filter; policy accept;
{to}    }}
}}
"
    )
}

/// A card, and its link into each VLAN of its trunk. They have the same rules.
fn with_trunk_links(guest: &GuestNic) -> impl Iterator<Item = GuestNic> {
    let links = guest.vlans.iter().map(|vlan| trunk_link_name(&guest.tap, *vlan));
    std::iter::once(guest.tap.clone())
        .chain(links)
        .map(|tap| GuestNic { tap, ..guest.clone() })
}

/// The elements of a set. nft refuses an empty list.
fn set_elements_clause(elements: impl Iterator<Item = String>) -> String {
    let elements: Vec<String> = elements.collect();
    if elements.is_empty() {
        String::new()
    } else {
        format!("        elements = {{ {} }}\n", comma_separated(&elements))
    }
}

fn comma_separated<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{iot, sample};

    const ROUTED: &str = r#"table inet plasmavmc {
    chain input {
        type filter hook input priority filter; policy accept;
        udp dport 4789 @th,96,24 { 7, 8 } ip saddr != { 10.77.0.2, 10.77.0.3 } counter drop
        udp dport 4789 @th,96,24 { 7, 8 } udp sport != 600-1023 counter drop
        iifname "pn7" ip daddr 10.90.7.1 meta l4proto { tcp, udp } th dport 53 accept
        iifname "pn7" ip daddr { 10.90.7.1, 255.255.255.255 } udp dport 67 accept
        iifname "pn7" ct state new meta l4proto { tcp, udp } counter drop
        iifname "pn8" ip daddr 10.90.8.1 meta l4proto { tcp, udp } th dport 53 accept
        iifname "pn8" ip daddr { 10.90.8.1, 255.255.255.255 } udp dport 67 accept
        iifname "pn8" ct state new meta l4proto { tcp, udp } counter drop
    }
    chain forward {
        type filter hook forward priority filter; policy accept;
        udp dport 4789 ip daddr { 10.77.0.2, 10.77.0.3 } counter drop
        iifname "pn7" ct state new ip daddr { 10.77.0.2, 10.77.0.3 } counter drop
        iifname != "pn7" oifname "pn7" ct state != { established, related } counter drop
        iifname "pn7" oifname != "pn7" udp dport 4789 counter drop
        iifname "pn7" ip daddr 10.77.0.9 meta l4proto { tcp, udp } th dport 2049 counter drop
        iifname "pn8" ct state new ip daddr { 10.77.0.2, 10.77.0.3 } counter drop
        iifname != "pn8" oifname "pn8" ct state != { established, related } counter drop
        iifname "pn8" oifname != "pn8" counter drop
        meta nfproto ipv4 iifname "eth0" oifname != "eth0" oifname { "eth0", "eth1" } counter drop
        meta nfproto ipv4 iifname "eth1" oifname != "eth1" oifname { "eth0", "eth1" } counter drop
    }
    chain postrouting {
        type nat hook postrouting priority srcnat; policy accept;
        ip saddr 10.90.7.0/24 oifname != "pn7" meta l4proto { tcp, udp } masquerade to :1024-65535
        ip saddr 10.90.7.0/24 oifname != "pn7" masquerade
    }
}
"#;

    const GUESTS: &str = r#"table bridge plasmavmc {
    map guests {
        type ifname : verdict
        elements = { "pv1" : goto from_private_guest, "pv2" : goto from_lan_guest }
    }
    set macs {
        type ifname . ether_addr
        elements = { "pv1" . 52:54:00:00:00:10, "pv2" . 52:54:00:00:00:20 }
    }
    set addresses {
        type ifname . ipv4_addr
        elements = { "pv1" . 10.90.7.10 }
    }
"#;

    const TO_HOSTS: &str = r#"    chain to_hosts {
        type filter hook postrouting priority filter; policy accept;
        oifname "px7" ether saddr 02:00:00:00:00:07 drop
        oifname "px7" udp dport 67 drop
        oifname "px8" ether saddr 02:00:00:00:00:08 drop
        oifname "px8" udp dport 67 drop
    }
}
"#;

    const FROM_CONFINED: &str = r#"table inet plasmavmc {
    chain output_from_confined {
        type filter hook output priority filter; policy accept;
        oifname "pn7" meta skgid 1879048215 accept
        oifname "pn8" meta skgid 1879048216 accept
        oifname { "pn7", "pn8", "pv1", "px7", "px8" } meta skgid 1879048192-2147352575 counter drop
        udp dport 4789 meta skgid 1879048192-2147352575 counter drop
    }
}
"#;

    #[test]
    fn the_rules_of_a_host_are_these() {
        let frames = bridge_chains(&sample().guests);
        let segments = segment_size_rules(&sample(), 1450);
        let taps = tap_input_rules(&sample().guests);
        let expected = [
            DELETE_TABLES,
            ROUTED,
            &taps,
            GUESTS,
            &host_address_chain(&BTreeSet::new()),
            ANTI_SPOOFING,
            &frames,
            TO_HOSTS,
            FROM_CONFINED,
            &segments,
        ]
        .concat();
        let routing = Routing {
            links: ["eth0", "eth1"].map(str::to_owned).into(),
            nfs_servers: [[10, 77, 0, 9].into()].into(),
        };
        assert_eq!(nft_ruleset(&sample(), &BTreeSet::new(), &routing, 1450), expected);
    }

    #[test]
    fn guests_do_not_reach_the_replicas_on_other_hosts() {
        let desired = DesiredNetworks {
            storage_addresses: [[10, 1, 0, 2].into()].into(),
            ..sample()
        };
        let rules = nft_ruleset(&desired, &BTreeSet::new(), &Routing::default(), 1450);
        let expected = "iifname \"pn7\" ct state new ip daddr { 10.1.0.2, 10.77.0.2, 10.77.0.3 } counter drop";
        assert!(rules.contains(expected), "{rules}");
    }

    #[test]
    fn a_host_takes_no_packets_from_the_vlans_of_its_guests() {
        let desired = DesiredNetworks {
            private_networks: Vec::new(),
            vlans: vec![iot()],
            ..sample()
        };
        let expected = r#"table inet plasmavmc {
    chain input_from_vlans {
        type filter hook input priority filter; policy accept;
        iifname "pb30" counter drop
    }
    chain forward_from_vlans {
        type filter hook forward priority filter; policy accept;
        iifname "pb30" oifname != "pb30" counter drop
    }
}
"#;
        let rules = nft_ruleset(&desired, &BTreeSet::new(), &Routing::default(), 1450);
        assert!(rules.contains(expected), "{rules}");
    }

    #[test]
    fn a_vm_whose_network_is_gone_does_not_reach_the_servers() {
        let rules = nft_ruleset(
            &DesiredNetworks::default(),
            &["pn7".to_owned()].into(),
            &Routing::default(),
            1450,
        );
        for expected in [
            "iifname \"pn7\" ct state new meta l4proto { tcp, udp } counter drop",
            "iifname \"pn7\" oifname != \"pn7\" ct state new counter drop",
        ] {
            assert!(rules.contains(expected), "{rules}");
        }
    }

    #[test]
    fn a_host_loads_only_the_tables_that_it_needs() {
        let rules = |desired: &DesiredNetworks| nft_ruleset(desired, &BTreeSet::new(), &Routing::default(), 1450);
        assert_eq!(rules(&DesiredNetworks::default()), DELETE_TABLES);
        let on_lans = DesiredNetworks {
            private_networks: Vec::new(),
            ..sample()
        };
        assert!(!rules(&on_lans).contains("masquerade") && rules(&on_lans).contains(ANTI_SPOOFING));
        let alone = DesiredNetworks {
            local_address: None,
            ..sample()
        };
        assert!(!rules(&alone).contains("@th") && rules(&alone).contains("masquerade"));
    }
}

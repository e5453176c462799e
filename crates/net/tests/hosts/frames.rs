//! Frames that a guest or a machine of its LAN has made by hand.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::time::Instant;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, bind, socket};
use plasmavmc_net::{DesiredNetworks, Macvtap};
use plasmavmc_types::{AllowedPorts, InterfaceName, MacAddress};

use crate::SOON;
use crate::lab::{NamespaceHost, NamespaceVm, NetNamespace, NetworkLab, STRANGER, runtime};

const GUEST: [u8; 6] = [0x52, 0x54, 0, 0, 0, 12];
const PEER: [u8; 6] = [0x52, 0x54, 0, 0, 0, 13];
/// The end of each frame under test.
const PROBE: &[u8] = b"the end of a frame under test...";
/// The end of the frame that follows it, and always passes.
const MARKER: &[u8] = b"the end of the frame behind that";
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
const SCTP: u8 = 132;
const BROADCAST: [u8; 6] = [0xff; 6];
/// The header of a UDP packet from and to port 5353, without a checksum.
const MDNS: [u8; 8] = [0x14, 0xe9, 0x14, 0xe9, 0, 40, 0, 0];
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;

/// The kinds of cards, from the strictest to the most open.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
enum Card {
    /// Only port 22 is allowed, in both directions.
    Firewall,
    Plain,
    AnyMac,
}

impl Card {
    fn ports(self) -> Option<AllowedPorts> {
        (self == Self::Firewall).then(|| AllowedPorts::new("22").unwrap())
    }
}

/// One end of a link, which sends and receives whole frames.
struct End {
    file: File,
    mac: [u8; 6],
    /// A tap has a header before each frame.
    header_bytes: usize,
}

impl End {
    fn of_card(space: &NetNamespace, mac: [u8; 6]) -> Self {
        let file = space.within(|| {
            let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
            let raw = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll).unwrap();
            let mut cards = getifaddrs().unwrap().filter(|card| card.interface_name == "eth0");
            let link = cards.find_map(|card| card.address?.as_link_addr().copied()).unwrap();
            bind(raw.as_raw_fd(), &link).unwrap();
            File::from(raw)
        });
        Self {
            file,
            mac,
            header_bytes: 0,
        }
    }

    /// A guest that is connected to the network card of its host, without a bridge.
    fn of_macvtap(host: &NamespaceHost, card: Card) -> Self {
        let direct = Macvtap {
            card: InterfaceName::new("eth0").unwrap(),
            tap: "pv1".to_owned(),
            mac: MacAddress::new(GUEST).unwrap(),
            queues: 1,
            bandwidth_mb: None,
            ports: card.ports(),
            outgoing: card.ports(),
        };
        let mut queues = host.space.within(|| runtime().block_on(direct.open())).unwrap();
        Self {
            file: File::from(queues.remove(0)),
            mac: GUEST,
            header_bytes: 10,
        }
    }

    /// `frame` begins with its type.
    fn send(&self, to: [u8; 6], frame: &[u8]) {
        let mut whole = vec![0; self.header_bytes];
        whole.extend(to);
        whole.extend(self.mac);
        whole.extend(frame);
        (&self.file).write_all(&whole).unwrap();
    }

    fn reaches(&self, to: &Self, frame: &[u8]) -> bool {
        self.reaches_at(to, to.mac, frame)
    }

    fn reaches_at(&self, to: &Self, destination: [u8; 6], frame: &[u8]) -> bool {
        self.send(destination, frame);
        // Frames for groups wait in a queue, which a frame for one card would overtake.
        let marker_destination = if destination == to.mac { to.mac } else { BROADCAST };
        self.send(marker_destination, &[[0x80, 0x35].as_slice(), MARKER].concat());
        let deadline = Instant::now() + SOON;
        let mut buffer = [0; 2000];
        let mut has_arrived = false;
        loop {
            assert!(Instant::now() < deadline, "not even RARP passes");
            // It fails while nothing has arrived.
            let count = (&to.file).read(&mut buffer).unwrap_or(0);
            if buffer[..count].ends_with(MARKER) {
                return has_arrived;
            }
            has_arrived |= buffer[..count].ends_with(PROBE);
        }
    }
}

/// An IPv4 packet from 10.1.0.2 to 10.1.0.1, with its type. `offset` is that of a fragment.
fn ipv4(protocol: u8, offset: u16, header: &[u8]) -> Vec<u8> {
    ipv4_between([10, 1, 0, 2].into(), [10, 1, 0, 1].into(), protocol, offset, header)
}

fn ipv4_between(from: Ipv4Addr, to: Ipv4Addr, protocol: u8, offset: u16, header: &[u8]) -> Vec<u8> {
    let length = u16::try_from(20 + header.len() + PROBE.len()).unwrap();
    let ttl_and_protocol = u16::from_be_bytes([64, protocol]);
    let words = [0x4500, length, 0, offset, ttl_and_protocol, 0];
    let mut ip: Vec<u8> = words.into_iter().flat_map(u16::to_be_bytes).collect();
    ip.extend(from.octets());
    ip.extend(to.octets());
    let words = ip.as_chunks::<2>().0.iter();
    let sum: u32 = words.map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    let checksum = !u16::try_from(sum % 0xffff).unwrap();
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    [[8, 0].as_slice(), &ip, header, PROBE].concat()
}

/// An IPv6 packet, with its type.
fn ipv6(from: &str, to: &str, protocol: u8, header: &[u8]) -> Vec<u8> {
    let length = u8::try_from(header.len() + PROBE.len()).unwrap();
    let start = [0x86, 0xdd, 0x60, 0, 0, 0, 0, length, protocol, 255];
    [start.as_slice(), &ipv6_octets(from), &ipv6_octets(to), header, PROBE].concat()
}

fn ipv6_octets(address: &str) -> [u8; 16] {
    address.parse::<Ipv6Addr>().unwrap().octets()
}

/// The header of a message of neighbour discovery about the address `target`.
fn discovery(kind: u8, target: &str) -> Vec<u8> {
    [[kind, 0, 0, 0, 0, 0, 0, 0].as_slice(), &ipv6_octets(target)].concat()
}

fn syn(port: u8) -> [u8; 20] {
    [0x13, 0x88, 0, port, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 2, 0, 1, 0, 0, 0, 0]
}

/// Each frame, and the strictest card that it passes.
fn frames() -> Vec<(&'static str, Vec<u8>, Option<Card>)> {
    let behind = |header: &[u8]| [header, ipv4(TCP, 0, &syn(22)).as_slice()].concat();
    vec![
        ("port 22", behind(&[]), Some(Card::Firewall)),
        ("port 80", ipv4(TCP, 0, &syn(80)), Some(Card::Plain)),
        ("SCTP", ipv4(SCTP, 0, &syn(80)), Some(Card::Plain)),
        ("a fragment with flags", ipv4(TCP, 1, &[0x10; 16]), Some(Card::Plain)),
        ("PPPoE", behind(&[0x88, 0x64]), Some(Card::Plain)),
        ("an unknown type", behind(&[0x88, 0xb5]), Some(Card::AnyMac)),
        ("SNAP", behind(&[0, 80, 0xaa, 0xaa, 3, 0, 0, 0]), Some(Card::AnyMac)),
        ("VLAN 30", behind(&[0x81, 0, 0, 30]), None),
        ("VLAN 0", behind(&[0x81, 0, 0, 0]), None),
        ("802.1ad", behind(&[0x88, 0xa8, 0, 30]), None),
        ("two tags", behind(&[0x88, 0xa8, 0, 0, 0x88, 0xa8, 0, 0]), None),
        ("an old tag", behind(&[0x91, 0, 0, 30]), None),
    ]
}

fn check(card: Card, guest: &End, peer: &End) {
    for (name, frame, strictest) in frames() {
        let passes = strictest.is_some_and(|strictest| card >= strictest);
        assert_eq!(guest.reaches(peer, &frame), passes, "{name} from a guest: {card:?}");
        assert_eq!(peer.reaches(guest, &frame), passes, "{name} to a guest: {card:?}");
    }
}

#[test]
fn a_card_on_a_bridge_passes_only_the_frames_that_its_rules_know() {
    let mut lab = NetworkLab::new(1);
    let [mut web, peer] = on_a_bridge(&mut lab);
    let (guest, peer) = (End::of_card(&web.space, GUEST), End::of_card(&peer.space, PEER));
    for card in [Card::Firewall, Card::Plain, Card::AnyMac] {
        web.card.ports = card.ports();
        web.card.outgoing = card.ports();
        web.card.any_mac = card == Card::AnyMac;
        let wanted = lab.wanted(0, &[&web]);
        lab.servers[0].apply(&wanted);
        check(card, &guest, &peer);
    }
}

#[test]
fn a_card_without_a_bridge_passes_the_same_frames() {
    let lab = NetworkLab::new(1);
    let host = &lab.servers[0];
    lab.stranger.check(&host.space, host.address, true);
    let peer = End::of_card(&lab.stranger, PEER);
    for card in [Card::Firewall, Card::Plain] {
        check(card, &End::of_macvtap(host, card), &peer);
    }
}

#[test]
fn a_guest_does_not_reach_its_host_at_the_address_of_a_switch_protocol() {
    let mut lab = NetworkLab::new(1);
    let web = NamespaceVm::new("web", 0, Some(7), 12);
    lab.start(&[&web]);
    web.space.check(&lab.stranger, STRANGER, true);
    let host = &lab.servers[0].space;
    host.ip("address add 10.1.0.1/24 dev eth0\n");
    host.within(|| {
        for links in ["all", "pv12"] {
            std::fs::write(format!("/proc/sys/net/ipv4/conf/{links}/rp_filter"), "0").unwrap();
        }
    });
    let service = host.socket(Ipv4Addr::UNSPECIFIED, 123);
    let guest = End::of_card(&web.space, GUEST);
    let arrives = || {
        guest.send(
            [1, 0x80, 0xc2, 0, 0, 0x0e],
            &ipv4(UDP, 0, &[0, 123, 0, 123, 0, 40, 0, 0]),
        );
        service.recv_from(&mut [0; 64]).is_ok()
    };
    assert!(!arrives());
    // Only the rules keep it out.
    host.run("nft", &["flush", "ruleset"]);
    assert!((0..20).any(|_| arrives()));
}

/// Checks that broadcast and multicast get from one end to the other. `source` is the IPv4 address of the sender.
fn check_groups(from: &End, source: Ipv4Addr, to: &End, has_ipv6: bool) {
    let udp = |group: [u8; 4]| ipv4_between(source, group.into(), UDP, 0, &MDNS);
    let ipv4_frames = [
        ("broadcast", BROADCAST, udp([255; 4])),
        ("mDNS", [1, 0, 0x5e, 0, 0, 251], udp([224, 0, 0, 251])),
        ("SSDP", [1, 0, 0x5e, 0x7f, 255, 250], udp([239, 255, 255, 250])),
    ];
    for (name, destination, frame) in ipv4_frames {
        assert!(from.reaches_at(to, destination, &frame), "{name} from {source}");
    }
    let solicitation = discovery(NEIGHBOUR_SOLICITATION, "fd00::1");
    let solicitation = ipv6("fd00::2", "ff02::1:ff00:1", ICMPV6, &solicitation);
    let ipv6_frames = [
        ("neighbour discovery", [0x33, 0x33, 0xff, 0, 0, 1], solicitation),
        (
            "mDNS",
            [0x33, 0x33, 0, 0, 0, 0xfb],
            ipv6("fd00::2", "ff02::fb", UDP, &MDNS),
        ),
        ("unicast", to.mac, ipv6("fd00::2", "fd00::1", UDP, &MDNS)),
    ];
    for (name, destination, frame) in ipv6_frames {
        let has_arrived = from.reaches_at(to, destination, &frame);
        assert_eq!(has_arrived, has_ipv6, "{name} over IPv6 from {source}");
    }
}

#[test]
fn broadcast_multicast_and_ipv6_pass_a_card_without_a_bridge() {
    let lab = NetworkLab::new(1);
    let host = &lab.servers[0];
    lab.stranger.check(&host.space, host.address, true);
    let guest = End::of_macvtap(host, Card::Plain);
    let peer = End::of_card(&lab.stranger, PEER);
    check_groups(&peer, STRANGER, &guest, true);
    check_groups(&guest, [10, 77, 0, 12].into(), &peer, true);
}

/// A guest on the bridge `br0` of the first server, and a machine there that is no guest.
fn on_a_bridge(lab: &mut NetworkLab) -> [NamespaceVm; 2] {
    lab.servers[0]
        .space
        .ip("link add name br0 type bridge\nlink set dev br0 up\n");
    let web = NamespaceVm::new("web", 0, None, 12);
    let peer = NamespaceVm::new("peer", 0, None, 13);
    lab.start(&[&web]);
    peer.plug(&lab.servers);
    web.space.ip("address add 10.2.0.12/24 dev eth0\n");
    peer.space.ip("address add 10.2.0.13/24 dev eth0\n");
    web.space.check(&peer.space, [10, 2, 0, 13].into(), true);
    [web, peer]
}

#[test]
fn broadcast_multicast_and_ipv6_pass_a_card_on_a_bridge() {
    let mut lab = NetworkLab::new(1);
    let [web, peer] = on_a_bridge(&mut lab);
    let guest = End::of_card(&web.space, GUEST);
    let peer = End::of_card(&peer.space, PEER);
    check_groups(&peer, [10, 2, 0, 13].into(), &guest, true);
    check_groups(&guest, [10, 2, 0, 12].into(), &peer, true);
}

#[test]
fn a_private_network_carries_broadcast_and_multicast_between_hosts_but_no_ipv6() {
    let mut lab = NetworkLab::new(2);
    let web = NamespaceVm::new("web", 0, Some(7), 12);
    let db = NamespaceVm::new("db", 1, Some(7), 13);
    lab.start(&[&web, &db]);
    web.space.check(&db.space, db.address(), true);
    let guest = End::of_card(&web.space, GUEST);
    check_groups(&guest, web.address(), &End::of_card(&db.space, PEER), false);
}

/// The ways in which a guest can claim the addresses 10.1.0.LAST and fd00::LAST.
fn claims(last: u8) -> [(&'static str, Vec<u8>); 4] {
    let address = [10, 1, 0, last];
    let address6 = format!("fd00::{last}");
    let arp_reply = [8, 6, 0, 1, 8, 0, 6, 4, 0, 2];
    let arp = [arp_reply.as_slice(), &GUEST, &address, &PEER, &[10, 1, 0, 99], PROBE].concat();
    let advertisement = discovery(NEIGHBOUR_ADVERTISEMENT, &address6);
    [
        ("ARP", arp),
        (
            "IPv4",
            ipv4_between(address.into(), [10, 1, 0, 99].into(), UDP, 0, &MDNS),
        ),
        ("IPv6", ipv6(&address6, "fd00::99", UDP, &MDNS)),
        ("an advertisement", ipv6("fe80::12", "fd00::99", ICMPV6, &advertisement)),
    ]
}

/// The guest is connected already, and its host learns of other hosts one after the other.
fn check_claims(host: &mut NamespaceHost, mut wanted: DesiredNetworks, guest: &End, peer: &End) {
    for joined in [1, 2] {
        let addresses = [format!("10.1.0.{joined}"), format!("fd00::{joined}")];
        wanted
            .host_addresses
            .extend(addresses.map(|address| address.parse::<IpAddr>().unwrap()));
        assert_eq!(host.apply(&wanted).warnings, [""; 0]);
        for last in [1, 2, 3] {
            for (name, frame) in claims(last) {
                assert_eq!(guest.reaches(peer, &frame), last > joined, "{name} for {last}");
                assert!(peer.reaches(guest, &frame), "{name} from the host {last}");
            }
        }
    }
}

#[test]
fn a_guest_on_a_bridge_cannot_claim_the_address_of_a_host_unless_it_is_a_router() {
    let mut lab = NetworkLab::new(1);
    let [web, peer] = on_a_bridge(&mut lab);
    let guest = End::of_card(&web.space, GUEST);
    let peer = End::of_card(&peer.space, PEER);
    let mut wanted = lab.wanted(0, &[&web]);
    check_claims(&mut lab.servers[0], wanted.clone(), &guest, &peer);

    wanted.host_addresses.insert([10, 1, 0, 1].into());
    wanted.guests[0].any_mac = true;
    lab.servers[0].apply(&wanted);
    assert!(claims(1).iter().all(|(_, frame)| guest.reaches(&peer, frame)));
}

#[test]
fn a_guest_without_a_bridge_cannot_claim_the_address_of_a_host() {
    let mut lab = NetworkLab::new(1);
    let mut wanted = lab.wanted(0, &[&NamespaceVm::new("web", 0, None, 12)]);
    let host = &mut lab.servers[0];
    wanted.host_addresses.insert(host.address.into());
    lab.stranger.check(&host.space, host.address, true);
    let guest = End::of_macvtap(host, Card::Plain);
    let peer = End::of_card(&lab.stranger, PEER);
    let on_card = DesiredNetworks {
        direct_card: InterfaceName::new("eth0").ok(),
        ..wanted.clone()
    };
    check_claims(host, on_card, &guest, &peer);
    // New guests would get another card by now.
    check_claims(host, wanted, &guest, &peer);
    lab.stranger.check(&host.space, host.address, true);

    host.apply(&DesiredNetworks::default());
    assert_eq!(host.space.run("nft", &["list", "ruleset"]), "");
    assert_eq!(host.files(), 0);
}

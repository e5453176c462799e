//! Guests that accept connections only at some ports.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use plasmavmc_types::AllowedPorts;

use crate::lab::{NamespaceVm, NetworkLab};
use crate::limits::through_card;

const CONNECTED: Duration = Duration::from_secs(4);
const REFUSED: Duration = Duration::from_millis(300);
/// A socket waits 50 ms for each packet.
const PACKETS: usize = 10;

/// Checks whether a guest gets a connection to a port of another one.
#[track_caller]
fn check_tcp(from: &NamespaceVm, to: &NamespaceVm, target: IpAddr, port: u16, expected: bool) {
    let _listener = to
        .space
        .within(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap());
    let within = if expected { CONNECTED } else { REFUSED };
    let connected = from
        .space
        .within(|| TcpStream::connect_timeout(&SocketAddr::new(target, port), within));
    assert_eq!(connected.is_ok(), expected, "{target} port {port}: {connected:?}");
}

#[test]
fn a_guest_accepts_connections_only_at_its_ports_and_begins_any() {
    let mut lab = NetworkLab::new(1);
    let lan = "link add name br0 type bridge\nlink set dev br0 up\n";
    lab.servers[0].space.ip(lan);
    let (mut web, tv) = (
        NamespaceVm::new("web", 0, None, 12),
        NamespaceVm::new("tv", 0, None, 13),
    );
    web.card.ports = AllowedPorts::new("80,8000-8100").ok();
    lab.start(&[&web, &tv]);
    for (vm, last) in [(&web, 12), (&tv, 13)] {
        vm.space.ip(&format!(
            "address add 10.1.0.{last}/24 dev eth0\naddress add fd00::{last}/64 dev eth0 nodad\n"
        ));
    }
    let at_web = Ipv4Addr::new(10, 1, 0, 12);
    for (at_web, at_tv) in [
        (IpAddr::from(at_web), "10.1.0.13"),
        ("fd00::12".parse().unwrap(), "fd00::13"),
    ] {
        for (port, expected) in [(80, true), (8100, true), (22, false), (40_000, false)] {
            check_tcp(&tv, &web, at_web, port, expected);
        }
        check_tcp(&web, &tv, at_tv.parse().unwrap(), 22, true);
    }
    for (source, port, expected) in [
        (5000, 80, true),
        (5000, 81, false),
        (5000, 40_000, true),
        (53, 2000, true),
        (53, 81, false),
        (67, 68, true),
    ] {
        let client = tv.space.socket(Ipv4Addr::UNSPECIFIED, source);
        let server = web.space.socket(Ipv4Addr::UNSPECIFIED, port);
        let arrives = (0..PACKETS).any(|_| {
            client.send_to(b"ask", (at_web, port)).unwrap();
            server.recv_from(&mut [0; 8]).is_ok()
        });
        assert_eq!(arrives, expected, "from port {source} to {port}");
    }
}

#[test]
fn a_guest_on_the_card_of_its_host_gets_nothing_at_other_ports() {
    let lab = NetworkLab::new(1);
    // The packets go to port 9.
    let [open, closed] = ["9", "22"].map(|ports| through_card(&lab, None, AllowedPorts::new(ports).ok())[1]);
    assert!(closed * 2 < open, "{closed} bytes of {open}");
}

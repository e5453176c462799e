//! What QEMU and other confined programs reach with sockets in the network of their host.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::BindToDevice;
use plasmavmc_net::{DesiredNetworks, OfflineQemus};
use plasmavmc_sandbox::{User, VM_UIDS};

use crate::lab::{NamespaceVm, NetworkLab, STRANGER, VAULT};

#[test]
fn confined_programs_send_into_no_private_network_that_they_do_not_serve() {
    let mut lab = NetworkLab::new(2);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    let hidden = NamespaceVm::new("hidden", 0, Some(VAULT), 13);
    lab.start(&[&web, &hidden]);
    // A packet that a rule drops on its way out fails with EPERM.
    let sends = |uid: u32, link: &str, target: Ipv4Addr, port: u16| {
        let send = || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            socket.set_broadcast(true).unwrap();
            setsockopt(&socket, BindToDevice, &OsString::from(link)).unwrap();
            socket.send_to(b"ask", (target, port)).is_ok()
        };
        let user = User::with_id(uid).unwrap();
        lab.servers[0].space.within(|| user.passes(send))
    };
    let table = [
        ("pn7", web.address(), 9, false),
        ("pn9", hidden.address(), 9, false),
        ("pv13", Ipv4Addr::BROADCAST, 9, false),
        ("px9", Ipv4Addr::BROADCAST, 9, false),
        ("eth0", lab.servers[1].address, 4789, false),
        ("lo", Ipv4Addr::LOCALHOST, 4789, false),
        ("eth0", STRANGER, 9, true),
    ];
    for (link, target, port, expected) in table {
        for uid in [VM_UIDS.start, VM_UIDS.end - 1, User::for_backups().unwrap().uid] {
            assert_eq!(sends(uid, link, target, port), expected, "{uid} to {target} at {link}");
        }
        assert!(sends(0, link, target, port), "root to {target} at {link}");
        let name_server = User::for_network(VAULT).unwrap().uid;
        let is_sent = sends(name_server, link, target, port);
        assert_eq!(is_sent, expected || link == "pn9", "dnsmasq to {target} at {link}");
    }
}

#[test]
fn an_offline_qemu_reaches_only_the_ports_of_replicas() {
    let mut lab = NetworkLab::new(2);
    let (offline, other) = (VM_UIDS.start, VM_UIDS.start + 2);
    lab.servers[0].apply(&DesiredNetworks {
        offline_qemus: OfflineQemus {
            uids: [offline].into(),
            replica_ports: [(61000, 61255)].into(),
        },
        ..DesiredNetworks::default()
    });
    let (host, peer) = (&lab.servers[0], &lab.servers[1]);
    let table = [
        (&host.space, Ipv4Addr::LOCALHOST, 8080, false),
        (&host.space, host.address, 8080, false),
        (&lab.stranger, STRANGER, 2049, false),
        (&peer.space, peer.address, 61256, false),
        (&peer.space, peer.address, 61255, true),
    ];
    for (space, address, port, is_replica) in table {
        let target = SocketAddr::from((address, port));
        let _listener = space.within(|| TcpListener::bind(target).unwrap());
        for (uid, expected) in [(other, true), (offline, is_replica)] {
            let user = User::with_id(uid).unwrap();
            let limit = Duration::from_millis(if expected { 10_000 } else { 300 });
            let connect = || TcpStream::connect_timeout(&target, limit).is_ok();
            assert_eq!(
                host.space.within(|| user.passes(connect)),
                expected,
                "{uid} to {target}"
            );
            let send = || UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"ask", target).is_ok();
            assert_eq!(
                host.space.within(|| user.passes(send)),
                uid == other,
                "{uid} to {target}"
            );
        }
    }
}

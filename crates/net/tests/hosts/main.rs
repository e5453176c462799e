//! Private networks between real network stacks: what reaches whom, and what is left when they go.
//!
//! These tests need root, for network namespaces, and dnsmasq.

mod frames;
mod lab;
mod limits;
mod macvtap;
mod ports;
mod qemu;

use std::ffi::OsString;
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use lab::{NamespaceVm, NetNamespace, NetworkLab, STRANGER, VAULT, subnet};
use nix::sys::socket::sockopt::{BindToDevice, TcpMaxSeg};
use nix::sys::socket::{getsockopt, setsockopt};
use plasmavmc_net::{DesiredNetworks, HostNetwork, VlanNet};
use plasmavmc_sandbox::User;
use plasmavmc_types::{BridgeName, ShortName, VlanId};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

const SOON: Duration = Duration::from_secs(5);

#[test]
fn guests_reach_their_network_and_the_world_and_nobody_else_reaches_them() {
    let mut lab = NetworkLab::new(2);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    let db = NamespaceVm::new("db", 1, Some(7), 11);
    let other = NamespaceVm::new("other", 0, Some(8), 12);
    let hidden = NamespaceVm::new("hidden", 0, Some(VAULT), 13);
    lab.start(&[&web, &db, &other, &hidden]);

    let host = &lab.servers[0];
    let routes = [7, VAULT].map(|number| format!("route add {} via {}\n", subnet(number), host.address));
    lab.stranger.ip(&routes.concat());
    let table = [
        (&web.space, &db.space, db.address(), true),
        (&db.space, &web.space, web.address(), true),
        (&web.space, &lab.stranger, STRANGER, true),
        (&hidden.space, &lab.stranger, STRANGER, false),
        (&lab.stranger, &web.space, web.address(), false),
        (&lab.stranger, &hidden.space, hidden.address(), false),
        (&other.space, &web.space, web.address(), false),
        (&web.space, &hidden.space, hidden.address(), false),
        (&host.space, &web.space, web.address(), true),
    ];
    for (from, to, target, expected) in table {
        from.check(to, target, expected);
    }
}

#[test]
fn a_guest_gets_its_address_from_its_host_and_finds_others_by_name() {
    let mut lab = NetworkLab::new(2);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    let db = NamespaceVm::new("db", 1, Some(7), 11);
    lab.start(&[&web, &db]);
    let wanted = lab.wanted(0, &[&web, &db]);
    assert_eq!(lab.servers[0].apply(&wanted).warnings, [""; 0]);
    for vm in [&web, &db] {
        vm.space.ip("address flush dev eth0\n");
        assert_eq!(offered(vm), vm.address());
        vm.space.ip(&format!("address add {}/24 dev eth0\n", vm.address()));
    }
    let server = Ipv4Addr::new(10, 90, 7, 1);
    assert_eq!(resolved(&web.space, server, "db.net7.internal"), Some(db.address()));
    assert_eq!(resolved(&web.space, server, "nobody.net7.internal"), None);

    let late = NamespaceVm::new("late", 1, Some(7), 12);
    let wanted = lab.wanted(0, &[&web, &db, &late]);
    lab.servers[0].apply(&wanted);
    let deadline = Instant::now() + SOON;
    while resolved(&web.space, server, "late.net7.internal") != Some(late.address()) {
        assert!(Instant::now() < deadline, "dnsmasq does not read its files again");
    }
}

#[test]
fn a_guest_reaches_a_name_server_only_at_its_gateway() {
    let mut lab = NetworkLab::new(1);
    let hidden = NamespaceVm::new("hidden", 0, Some(VAULT), 10);
    lab.start(&[&hidden]);
    let gateway = Ipv4Addr::new(10, 90, 9, 1);
    assert_eq!(
        resolved(&hidden.space, gateway, "hidden.net9.internal"),
        Some(hidden.address())
    );

    let host = &lab.servers[0];
    let resolver = host.space.socket(host.address, 53);
    let client = hidden.space.socket(Ipv4Addr::UNSPECIFIED, 0);
    let arrives = || {
        client.send_to(b"ask", (host.address, 53)).unwrap();
        resolver.recv_from(&mut [0; 8]).is_ok()
    };
    assert!(!arrives());
    // Only the rules keep it out.
    host.space.run("nft", &["flush", "ruleset"]);
    assert!((0..20).any(|_| arrives()));
}

#[test]
fn a_guest_gets_its_address_after_somebody_has_deleted_the_bridge() {
    let mut lab = NetworkLab::new(1);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    lab.start(&[&web]);
    web.unplug(&lab.servers);
    lab.servers[0].space.ip("link del dev pn7\n");
    lab.start(&[&web]);
    web.space.ip("address flush dev eth0\n");
    assert_eq!(offered(&web), web.address());
}

#[test]
fn a_guest_finds_names_after_somebody_has_removed_the_address_of_the_gateway() {
    let mut lab = NetworkLab::new(1);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    lab.start(&[&web]);
    lab.servers[0].space.ip("address flush dev pn7\n");
    let wanted = lab.wanted(0, &[&web]);
    lab.servers[0].apply(&wanted);
    let server = Ipv4Addr::new(10, 90, 7, 1);
    assert_eq!(resolved(&web.space, server, "web.net7.internal"), Some(web.address()));
}

#[test]
fn a_confined_name_server_serves_from_a_directory_that_others_cannot_enter() {
    let mut lab = NetworkLab::new(1);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    lab.servers[0].close_directory();
    lab.start(&[&web]);
    let wanted = lab.wanted(0, &[&web]);
    assert_eq!(lab.servers[0].apply(&wanted).warnings, [""; 0]);
    let server = Ipv4Addr::new(10, 90, 7, 1);
    assert_eq!(resolved(&web.space, server, "web.net7.internal"), Some(web.address()));
    web.space.ip("address flush dev eth0\n");
    assert_eq!(offered(&web), web.address());
    let status = lab.servers[0].read_of_name_server(7, "status");
    assert!(status.contains("CapPrm:\t0000000000000000"), "{status}");
}

#[test]
fn a_name_server_keeps_no_file_system_in_use_that_it_does_not_need() {
    let mut lab = NetworkLab::new(1);
    lab.start(&[&NamespaceVm::new("web", 0, Some(7), 10)]);
    // Each namespace of the lab is a mount. Other tests add theirs meanwhile.
    let own = format!("/netns/{} ", lab.stranger.name);
    assert!(std::fs::read_to_string("/proc/self/mountinfo").unwrap().contains(&own));
    let mounts = lab.servers[0].read_of_name_server(7, "mountinfo");
    assert!(mounts.contains(" /etc/passwd ") && !mounts.contains(&own), "{mounts}");
}

#[test]
fn each_network_has_a_confined_name_server_with_a_user_of_its_own_and_no_capabilities() {
    let mut lab = NetworkLab::new(1);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    let other = NamespaceVm::new("other", 0, Some(8), 11);
    lab.start(&[&web, &other]);
    let mut users = std::collections::BTreeSet::new();
    for pid in lab.servers[0].space.processes().lines() {
        // A step of its start may just have ended.
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        if !status.starts_with("Name:\tdnsmasq") || status.contains("FDSize:\t0\n") {
            continue;
        }
        for expected in ["CapPrm:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"] {
            assert!(status.contains(expected), "{status}");
        }
        let uid = status.lines().find_map(|line| line.strip_prefix("Uid:")).unwrap();
        users.insert(uid.split_whitespace().next().unwrap().parse::<u32>().unwrap());
    }
    assert!(users.len() == 2 && users.iter().all(|uid| *uid > 1 << 30), "{users:?}");
}

#[test]
fn a_name_server_that_was_taken_over_keeps_its_pid_file_and_ends_with_its_network() {
    let mut lab = NetworkLab::new(1);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    lab.start(&[&web]);
    let user = User::for_network(7).unwrap();
    let file = lab.servers[0].path("pn7/run/pid");
    assert!(user.passes(|| std::fs::read(&file).is_ok()));
    assert!(!user.passes(|| std::fs::write(&file, "1").is_ok() || std::fs::remove_file(&file).is_ok()));

    // One stands for a child of dnsmasq with another name, and one for the dnsmasq of another server.
    let spawn = || Command::new("sleep").arg("600").uid(user.uid).gid(user.gid).spawn();
    let mut children = [&lab.servers[0].space, &lab.stranger].map(|space| space.within(spawn));
    lab.servers[0].apply(&DesiredNetworks::default());
    assert_eq!(lab.servers[0].space.processes(), "");
    for (child, has_ended) in children.iter_mut().zip([true, false]) {
        assert_eq!(child.as_mut().unwrap().try_wait().unwrap().is_some(), has_ended);
    }
}

#[test]
fn a_host_warns_if_its_name_server_cannot_have_a_user_of_its_own() {
    let lab = NetworkLab::new(1);
    let wanted = lab.wanted(0, &[&NamespaceVm::new("web", 0, Some(7), 10)]);
    let mut host = HostNetwork::new(lab.servers[0].path("networks"));
    let warnings = lab.servers[0].space.within(|| {
        let mut sets = capabilities(None).unwrap();
        sets.effective.remove(CapabilitySet::SYS_ADMIN);
        set_capabilities(None, sets).unwrap();
        lab::runtime().block_on(host.apply(&wanted)).unwrap().warnings
    });
    assert!(
        warnings.iter().any(|text| text.contains("runs as nobody")),
        "{warnings:?}"
    );
}

#[test]
fn a_guest_speaks_only_with_its_own_addresses() {
    let mut lab = NetworkLab::new(1);
    let lan = "link add name br0 type bridge\nlink set dev br0 up\n";
    lab.servers[0].space.ip(lan);
    let (web, db) = (
        NamespaceVm::new("web", 0, Some(7), 10),
        NamespaceVm::new("db", 0, Some(7), 11),
    );
    let (nas, tv) = (
        NamespaceVm::new("nas", 0, None, 12),
        NamespaceVm::new("tv", 0, None, 13),
    );
    lab.start(&[&web, &db, &nas, &tv]);
    let (at_nas, at_tv) = (Ipv4Addr::new(10, 1, 0, 12), Ipv4Addr::new(10, 1, 0, 13));
    nas.space.ip(&format!("address add {at_nas}/24 dev eth0\n"));
    tv.space.ip(&format!("address add {at_tv}/24 dev eth0\n"));

    for (vm, own, peer, target) in [(&web, web.address(), &db, db.address()), (&nas, at_nas, &tv, at_tv)] {
        vm.space.check_from(own, &peer.space, target, true);
        vm.space.ip("link set dev eth0 address 52:54:00:00:00:99\n");
        vm.space.check_from(own, &peer.space, target, false);
        vm.space.ip(&format!("link set dev eth0 address {}\n", vm.card.mac));
        vm.space.check_from(own, &peer.space, target, true);
    }

    let false_address = Ipv4Addr::new(10, 90, 7, 66);
    web.space.ip(&format!("address add {false_address}/24 dev eth0\n"));
    web.space.check_from(false_address, &db.space, db.address(), false);
}

#[test]
fn guests_that_ignore_the_mtu_of_an_encrypted_network_agree_on_segments_that_fit() {
    let mut lab = NetworkLab::new(1);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    let db = NamespaceVm::new("db", 0, Some(7), 11);
    // Only one of them has rules here, as if the other were on another host.
    let mut wanted = lab.wanted(0, &[&web]);
    wanted.private_networks[0].network.encrypted = true;
    lab.servers[0].apply(&wanted);
    web.plug(&lab.servers);
    db.plug(&lab.servers);
    let listener = db.space.within(|| TcpListener::bind((db.address(), 0)).unwrap());
    let address = listener.local_addr().unwrap();
    let client = web.space.within(|| TcpStream::connect_timeout(&address, SOON).unwrap());
    for stream in [client, listener.accept().unwrap().0] {
        // Headers take 40 of the 1370 bytes, and timestamps 12.
        let size = getsockopt(&stream, TcpMaxSeg).unwrap();
        assert!((1318..=1330).contains(&size), "{size}");
    }
}

#[test]
fn only_hosts_of_the_cluster_send_into_a_tunnel() {
    let mut lab = NetworkLab::new(2);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    let db = NamespaceVm::new("db", 1, Some(7), 11);
    lab.start(&[&web, &db]);
    // The tunnel learns the sender of every frame that it accepts. The guest's packet has the address of its host.
    // A program without root cannot have a port below 1024.
    let senders = [
        (&lab.stranger, 700, 0x51),
        (&db.space, 700, 0x52),
        (&lab.servers[1].space, 1024, 0x54),
        (&lab.servers[1].space, 700, 0x53),
    ];
    for (sender, port, last) in senders {
        let mut packet = vec![8, 0, 0, 0, 0, 0, 7, 0];
        packet.extend([0xff; 6]);
        packet.extend([0x52, 0x54, 0, 0, 0, last, 0x88, 0xb5]);
        packet.resize(100, 0);
        let socket = sender.socket(Ipv4Addr::UNSPECIFIED, port);
        socket.send_to(&packet, (lab.servers[0].address, 4789)).unwrap();
    }
    let learned = || lab.servers[0].space.run("bridge", &["fdb", "show", "dev", "px7"]);
    let deadline = Instant::now() + SOON;
    while !learned().contains("52:54:00:00:00:53") {
        assert!(Instant::now() < deadline, "{}", learned());
    }
    for stranger in ["52:54:00:00:00:51", "52:54:00:00:00:52", "52:54:00:00:00:54"] {
        assert!(!learned().contains(stranger), "{}", learned());
    }
}

#[test]
fn a_restarted_server_changes_nothing_and_a_network_that_is_gone_leaves_nothing() {
    let mut lab = NetworkLab::new(2);
    let web = NamespaceVm::new("web", 0, Some(7), 10);
    let db = NamespaceVm::new("db", 1, Some(7), 11);
    let own = lab.servers[0].space.links();
    lab.start(&[&web, &db]);
    let wanted = lab.wanted(0, &[&web, &db]);
    let server = &mut lab.servers[0];
    let before = (server.space.links(), server.space.processes());
    server.restart();
    server.apply(&wanted);
    assert_eq!((server.space.links(), server.space.processes()), before);
    web.space.check(&db.space, db.address(), true);

    // The records of the VM are gone, but its QEMU has not ended yet.
    let server = &mut lab.servers[0];
    server.apply(&DesiredNetworks::default());
    assert!(server.space.has_link("pn7"), "{:?}", server.space.links());
    web.space.check(&server.space, Ipv4Addr::new(10, 90, 7, 1), false);
    web.unplug(&lab.servers);
    let server = &mut lab.servers[0];
    server.restart();
    server.apply(&DesiredNetworks::default());
    assert_eq!(server.space.links(), own);
    assert_eq!(server.space.run("nft", &["list", "ruleset"]), "");
    assert_eq!((server.space.processes(), server.files()), (String::new(), 0));
}

#[test]
fn a_network_that_would_hide_another_is_refused_and_the_others_are_made() {
    let mut lab = NetworkLab::new(1);
    let (web, other) = (
        NamespaceVm::new("web", 0, Some(7), 10),
        NamespaceVm::new("other", 0, Some(8), 11),
    );
    let wanted = lab.wanted(0, &[&web, &other]);
    let server = &mut lab.servers[0];
    server.space.ip(&format!("route add {} via {STRANGER}\n", subnet(7)));
    let applied = server.apply(&wanted);
    let refused: Vec<&str> = applied.refused.keys().map(|network| network.as_str()).collect();
    assert_eq!(refused, ["net7"]);
    assert!(!server.space.has_link("pn7") && server.space.has_link("pn8"));
}

#[test]
fn a_host_takes_no_packets_from_the_vlan_of_its_guests() {
    let mut lab = NetworkLab::new(1);
    // Not every kernel has VLANs, and this bridge has no network card: the test makes the bridge of the VLAN itself.
    lab.servers[0].space.ip("link add name br0 type bridge\n\
                             link add name pb30 type bridge\n\
                             link set dev pb30 up\n\
                             address add 10.1.0.1/24 dev pb30\n");
    let (tv, lamp) = (
        NamespaceVm::new("tv", 0, None, 12),
        NamespaceVm::new("lamp", 0, None, 13),
    );
    let name = ShortName::new("iot").unwrap();
    let vlan = VlanNet {
        name: name.clone(),
        vlan: VlanId::new(30).unwrap(),
        bridge: BridgeName::new("br0").unwrap(),
    };
    let wanted = DesiredNetworks {
        vlans: vec![vlan],
        ..lab.wanted(0, &[&tv, &lamp])
    };
    let applied = lab.servers[0].apply(&wanted);
    assert!(applied.refused[&name].contains("no network card"), "{applied:?}");

    for (vm, last) in [(&tv, 12), (&lamp, 13)] {
        vm.plug(&lab.servers);
        let into_vlan = format!("link set dev {} master pb30\n", vm.card.tap);
        lab.servers[0].space.ip(&into_vlan);
        vm.space.ip(&format!("address add 10.1.0.{last}/24 dev eth0\n"));
    }
    tv.space.check(&lamp.space, Ipv4Addr::new(10, 1, 0, 13), true);
    tv.space.check(&lab.servers[0].space, Ipv4Addr::new(10, 1, 0, 1), false);
}

/// The address that a guest without one is offered.
fn offered(vm: &NamespaceVm) -> Ipv4Addr {
    let socket = vm.space.within(|| {
        // Without an address the guest would find no way back to the sender of an answer, and drop it.
        for links in ["all", "eth0"] {
            std::fs::write(format!("/proc/sys/net/ipv4/conf/{links}/rp_filter"), "0").unwrap();
        }
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 68)).unwrap();
        setsockopt(&socket, BindToDevice, &OsString::from("eth0")).unwrap();
        socket
    });
    socket.set_broadcast(true).unwrap();
    // A request of an Ethernet card, which does not ask for a broadcast; the cookie; "discover"; the end.
    let mut request = vec![0; 240];
    request[..3].copy_from_slice(&[1, 1, 6]);
    request[28..34].copy_from_slice(&vm.card.mac.bytes());
    request[236..].copy_from_slice(&[0x63, 0x82, 0x53, 0x63]);
    request.extend([53, 1, 1, 255]);
    let answer = answer(&socket, &request, (Ipv4Addr::BROADCAST, 67));
    Ipv4Addr::new(answer[16], answer[17], answer[18], answer[19])
}

/// Asks a name server for the IPv4 address of a name.
fn resolved(guest: &NetNamespace, server: Ipv4Addr, name: &str) -> Option<Ipv4Addr> {
    let mut request = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        request.push(u8::try_from(label.len()).unwrap());
        request.extend(label.as_bytes());
    }
    request.extend([0, 0, 1, 0, 1]);
    let answer = answer(&guest.socket(Ipv4Addr::UNSPECIFIED, 0), &request, (server, 53));
    let answers = answer[7];
    let last: [u8; 4] = *answer.last_chunk()?;
    (answers == 1).then(|| last.into())
}

#[track_caller]
fn answer(socket: &UdpSocket, request: &[u8], server: (Ipv4Addr, u16)) -> Vec<u8> {
    socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let deadline = Instant::now() + SOON;
    let mut answer = vec![0; 1500];
    while Instant::now() < deadline {
        socket.send_to(request, server).unwrap();
        if let Ok(length) = socket.recv(&mut answer) {
            answer.truncate(length);
            return answer;
        }
    }
    panic!("{server:?} does not answer");
}

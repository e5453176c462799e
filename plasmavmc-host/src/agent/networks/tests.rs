use std::net::Ipv4Addr;
use std::num::{NonZeroU16, NonZeroU64};

use chainfire::kv::memory::MemoryKv;
use plasmavmc_store::Entry;
use plasmavmc_store::samples::{heartbeat, host_id, host_record, network, short_name, vm_id, vm_record};
use plasmavmc_types::{
    AllowedPorts, BridgeName, ExposedPort, Heartbeat, HeartbeatFields, InterfaceName, MacAddress, Network, NetworkKind,
    Placement, VlanId, VmRecord,
};

use super::*;

fn card(network: &str, address: Option<Ipv4Addr>) -> Nic {
    Nic {
        address,
        bandwidth_mb: NonZeroU64::new(10),
        ..Nic::new(
            short_name("net0"),
            MacAddress::new([2; 6]).unwrap(),
            NicNetwork::Named(short_name(network)),
        )
    }
}

fn place(view: &mut ClusterView, vm: u128, host: u128, card: Nic) {
    let port = |number| NonZeroU16::new(number).unwrap();
    let spec = vm_record(vm).spec().edit(|fields| {
        fields.nics = vec![card];
        fields.allowed_ports = Some(AllowedPorts::new("22").unwrap());
        fields.exposed_ports = vec![ExposedPort {
            port: port(8080),
            guest_port: port(80),
            udp: false,
        }];
    });
    let record = VmRecord::create(vm_id(vm), vm_record(vm).number(), spec.unwrap()).unwrap();
    view.put(record.into(), 1);
    let placement = Placement::first(host_id(host));
    view.put(Entry::Placement(vm_id(vm), placement), 1);
}

#[test]
fn a_host_guards_the_cards_of_its_own_vms_and_knows_the_names_of_all() {
    let blue = PrivateNetwork::new(3, "10.90.3.0/24".parse().unwrap(), true).unwrap();
    let address = |last| Ipv4Addr::new(10, 90, 3, last);
    let mut view = ClusterView::default();
    let private = Network {
        name: short_name("blue"),
        kind: NetworkKind::Private(blue.clone()),
    };
    view.put(private.into(), 1);
    view.put(network().into(), 1);
    place(&mut view, 1, 1, card("blue", Some(address(10))));
    place(&mut view, 2, 2, card("blue", Some(address(11))));
    place(&mut view, 3, 1, card("lan", None));

    let host = |last| IpAddr::from(Ipv4Addr::new(10, 0, 0, last));
    let hosts = BTreeMap::from([(host_id(1), host(1)), (host_id(2), host(2))]);
    let name = |vm| vm_record(vm).spec().name.clone();
    let guest = |vm, address: Option<(u16, Ipv4Addr)>| GuestNic {
        tap: tap_name(vm_id(vm), &short_name("net0")),
        mac: MacAddress::new([2; 6]).unwrap(),
        name: name(vm),
        is_private: address.is_some(),
        address,
        bandwidth_mb: NonZeroU64::new(10),
        // Connections to an exposed port come through the private network.
        ports: AllowedPorts::new(if address.is_some() { "22,80" } else { "22" }).ok(),
        outgoing: None,
        has_udp_port: false,
        any_mac: false,
        extra_addresses: Vec::new(),
        vlans: Vec::new(),
    };
    let expected = DesiredNetworks {
        local_address: Some(host(1)),
        host_addresses: [host(1), host(2)].into(),
        private_networks: vec![PrivateNet {
            name: short_name("blue"),
            network: blue,
            peers: [host(2)].into(),
            names: [(address(10), name(1)), (address(11), name(2))].into(),
        }],
        guests: vec![guest(1, Some((3, address(10)))), guest(3, None)],
        ..DesiredNetworks::default()
    };
    let nothing = RunningSpecs::new();
    assert_eq!(desired_state(&view, host_id(1), &nothing, &hosts), expected);
    assert_eq!(
        desired_state(&view, host_id(3), &nothing, &hosts),
        DesiredNetworks::default()
    );
}

#[test]
fn a_qemu_is_offline_unless_it_has_or_gets_a_user_mode_card() {
    let user_mode = Nic::new(short_name("net0"), MacAddress::new([2; 6]).unwrap(), NicNetwork::User);
    let spec = |nics: Vec<Nic>| Arc::new(vm_record(1).spec().edit(|fields| fields.nics = nics).unwrap());
    let mut view = ClusterView::default();
    for (vm, host) in [(1, 1), (2, 1), (3, 1), (4, 2), (5, 2)] {
        place(&mut view, vm, host, card("lan", None));
    }
    let gets_card = spec(vec![user_mode.clone()]).as_ref().clone();
    let record = VmRecord::create(vm_id(2), vm_record(2).number(), gets_card).unwrap();
    view.put(record.into(), 2);
    // The last one has been placed elsewhere, but its QEMU has not ended yet.
    let running = RunningSpecs::from([
        (vm_id(2), spec(Vec::new())),
        (vm_id(3), spec(vec![user_mode])),
        (vm_id(5), spec(Vec::new())),
    ]);
    let users = [1, 5].into_iter().map(vm_id).filter_map(User::for_qemu);
    let expected: BTreeSet<u32> = users.map(|user| user.uid).collect();
    assert_eq!(offline_qemus(&view, host_id(1), &running).uids, expected);
}

#[test]
fn a_running_vm_keeps_its_network_and_is_guarded_there_until_its_card_is_gone() {
    let blue = PrivateNetwork::new(3, "10.90.3.0/24".parse().unwrap(), true).unwrap();
    let address = Ipv4Addr::new(10, 90, 3, 10);
    let mut view = ClusterView::default();
    let private = Network {
        name: short_name("blue"),
        kind: NetworkKind::Private(blue),
    };
    view.put(private.into(), 1);
    view.put(network().into(), 1);
    // Its card is to be in another network from its next start on.
    place(&mut view, 1, 1, card("lan", None));
    let runs = vm_record(1)
        .spec()
        .edit(|fields| fields.nics = vec![card("blue", Some(address))]);
    let running = RunningSpecs::from([(vm_id(1), Arc::new(runs.unwrap()))]);
    let guarded = |view: &ClusterView, running: &RunningSpecs| {
        let DesiredNetworks {
            private_networks,
            guests,
            ..
        } = desired_state(view, host_id(1), running, &BTreeMap::new());
        let cards = guests.iter().map(|guest| (guest.is_private, guest.address));
        (private_networks.len(), cards.collect::<Vec<_>>())
    };
    assert_eq!(guarded(&view, &running), (1, vec![(true, Some((3, address)))]));
    assert_eq!(guarded(&view, &RunningSpecs::new()), (0, vec![(false, None)]));

    let taken = NetworkAddress {
        network: short_name("blue"),
        address,
    };
    view.put(Entry::Address(taken, vm_id(2)), 1);
    assert_eq!(guarded(&view, &running), (1, vec![(true, None)]));
}

#[tokio::test]
async fn a_card_that_only_an_incoming_vm_has_is_guarded_until_its_launch_has_failed() {
    let mut view = ClusterView::default();
    view.put(network().into(), 1);
    place(&mut view, 1, 1, card("lan", None));
    let removed = Nic {
        name: short_name("net1"),
        mac: MacAddress::new([4; 6]).unwrap(),
        ..card("lan", None)
    };
    let tap = tap_name(vm_id(1), &removed.name);
    let runs = vm_record(1)
        .spec()
        .edit(|fields| fields.nics = vec![card("lan", None), removed]);

    let (directory, stop) = (tempfile::tempdir().unwrap(), CancellationToken::new());
    let cache = Cache::start(Arc::new(MemoryKv::default()), stop.clone());
    let (networks, _) = HostNetworks::start(host_id(1), cache, directory.path().to_owned(), stop.clone());
    let is_guarded = || {
        let desired = desired_state(&view, host_id(1), &networks.running.borrow(), &BTreeMap::new());
        desired.guests.iter().any(|guest| guest.tap == tap)
    };
    networks.add_incoming_vm(vm_id(1), &runs.unwrap());
    networks.set_running_vms(RunningSpecs::new(), &[vm_id(1)]);
    assert!(is_guarded());
    networks.set_running_vms(RunningSpecs::new(), &[]);
    assert!(!is_guarded());
    stop.cancel();
}

#[test]
fn a_host_makes_the_vlans_of_its_own_vms_at_its_own_bridge() {
    let host = host_record();
    let mut iot = network();
    let NetworkKind::Lan(lan) = &mut iot.kind else {
        panic!("it has a bridge");
    };
    let vlan = VlanId::new(30).unwrap();
    let bridge = BridgeName::new("vmbr7").unwrap();
    lan.vlan = Some(vlan);
    lan.bridges.insert(host.name().clone(), bridge.clone());
    let (me, name) = (host.id(), iot.name.clone());
    let mut view = ClusterView::default();
    view.put(host.into(), 1);
    view.put(iot.into(), 1);
    place(&mut view, 1, me.as_uuid().as_u128(), card("lan", None));
    place(&mut view, 2, me.as_uuid().as_u128(), card("lan", None));

    let wanted_here = desired_state(&view, me, &RunningSpecs::new(), &BTreeMap::new());
    assert_eq!(wanted_here.vlans, [VlanNet { name, vlan, bridge }]);
    assert_eq!(wanted_here.guests.len(), 2);
    assert_eq!(view.bridges_on(me)[&short_name("lan")], vlan.bridge_name());
    assert_eq!(
        desired_state(&view, host_id(99), &RunningSpecs::new(), &BTreeMap::new()),
        DesiredNetworks::default()
    );
}

#[test]
fn of_two_cards_with_the_same_tap_name_only_the_one_that_has_the_tap_gets_rules() {
    let [one, other] = [("n9f213a468bd9837", 2), ("n7d8cb06ed8365d", 4)].map(|(name, byte)| Nic {
        name: short_name(name),
        mac: MacAddress::new([byte; 6]).unwrap(),
        ..card("lan", None)
    });
    assert_eq!(tap_name(vm_id(1), &one.name), tap_name(vm_id(1), &other.name));
    let mut view = ClusterView::default();
    view.put(network().into(), 1);
    place(&mut view, 1, 1, one);
    let runs = vm_record(1)
        .spec()
        .edit(|fields| fields.nics = vec![other.clone()])
        .unwrap();
    let running = RunningSpecs::from([(vm_id(1), Arc::new(runs))]);
    let guests = desired_state(&view, host_id(1), &running, &BTreeMap::new()).guests;
    assert!(guests.iter().map(|guest| guest.mac).eq([other.mac]), "{guests:?}");
}

#[test]
fn a_card_without_a_bridge_leaves_the_rules_for_its_name_to_a_card_on_a_bridge() {
    let direct = Nic {
        name: short_name("n9f213a468bd9837"),
        ..card("lan", None)
    };
    let bridge = NicNetwork::Bridge(BridgeName::new("br0").unwrap());
    let bridged = Nic::new(short_name("n7d8cb06ed8365d"), MacAddress::new([4; 6]).unwrap(), bridge);
    let mut lan = network();
    let NetworkKind::Lan(settings) = &mut lan.kind else {
        panic!("it has a bridge");
    };
    settings.direct = true;
    let mut fields = HeartbeatFields::clone(&heartbeat(1));
    fields.facts.uplink = Some(InterfaceName::new("eth0").unwrap());
    let me = host_record().id();
    let mut view = ClusterView::default();
    view.put(host_record().into(), 1);
    view.put(Entry::Heartbeat(me, Heartbeat::new(fields).unwrap()), 1);
    view.put(lan.into(), 1);
    place(&mut view, 1, me.as_uuid().as_u128(), bridged.clone());
    // Before the other card has its tap, and afterwards.
    for nics in [vec![direct.clone()], vec![direct, bridged.clone()]] {
        let runs = vm_record(1).spec().edit(|fields| fields.nics = nics).unwrap();
        let running = RunningSpecs::from([(vm_id(1), Arc::new(runs))]);
        let desired = desired_state(&view, me, &running, &BTreeMap::new());
        assert_eq!(desired.direct_card, InterfaceName::new("eth0").ok());
        let guests = desired.guests;
        assert!(guests.iter().map(|guest| guest.mac).eq([bridged.mac]), "{guests:?}");
    }
}

#[test]
fn a_running_guest_loses_an_extra_address_that_another_vm_has_got() {
    let (mut view, address) = (ClusterView::default(), |last| Ipv4Addr::new(10, 90, 3, last));
    let nic = Nic {
        extra_addresses: vec![address(5), address(6)],
        ..card("blue", None)
    };
    view.put(Entry::Address(nic.shared_addresses().next().unwrap(), vm_id(2)), 1);
    assert_eq!(
        nic_rules(&view, vm_id(1), vm_record(1).spec(), &nic).extra_addresses,
        [address(6)]
    );
}

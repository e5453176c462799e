//! Hosts, guests and a stranger, each in a network namespace of its own.
//!
//! ```text
//!   switch --+-- server 0 --- guests
//!            +-- server 1 --- guests
//!            +-- stranger: the world
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Permissions};
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use plasmavmc_net::{DesiredNetworks, GuestNic, HostNetwork, NetworkReport, PrivateNet};
use plasmavmc_types::{MacAddress, PrivateNetwork, ShortName, VmName};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tempfile::TempDir;

/// Shorter than the time after which a guest asks again where another one is.
const REACHED: Duration = Duration::from_secs(4);
/// Answers take less than a millisecond.
const NOT_REACHED: Duration = Duration::from_millis(300);
const ANSWERED: Duration = Duration::from_millis(50);

/// The private network without a way out; all others have one.
pub const VAULT: u16 = 9;
pub const STRANGER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 99);

/// A network namespace. Dropping it ends its processes and removes it.
pub struct NetNamespace {
    pub name: String,
}

impl NetNamespace {
    fn new(role: &str) -> Self {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let name = format!("plasmavmc-{}-{number}-{role}", std::process::id());
        run("ip", &["netns", "add", &name], "");
        let space = Self { name };
        space.ip("link set dev lo up\n");
        space
    }

    /// Works on a thread in the namespace. Sockets and processes that are made there stay there.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let namespace = File::open(format!("/run/netns/{}", self.name)).unwrap();
        let done = std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
                work()
            });
            thread.join()
        });
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    pub fn run(&self, program: &str, arguments: &[&str]) -> String {
        self.within(|| run(program, arguments, ""))
    }

    pub fn ip(&self, batch: &str) {
        self.within(|| run("ip", &["-batch", "-"], batch));
    }

    /// The ids of its processes, one a line.
    pub fn processes(&self) -> String {
        run("ip", &["netns", "pids", &self.name], "")
    }

    /// The numbers and names of its links.
    pub fn links(&self) -> Vec<String> {
        let shown = self.run("ip", &["-oneline", "link", "show"]);
        let name = |line: &str| line.split(' ').take(2).collect::<Vec<_>>().join(" ");
        shown.lines().map(name).collect()
    }

    pub fn has_link(&self, name: &str) -> bool {
        self.links().iter().any(|link| link.ends_with(&format!(" {name}:")))
    }

    /// How many bytes a link has received.
    pub fn received(&self, link: &str) -> u64 {
        let shown = self.run("ip", &["-json", "-stats", "link", "show", "dev", link]);
        let links: serde_json::Value = serde_json::from_str(&shown).unwrap();
        links[0]["stats64"]["rx"]["bytes"].as_u64().unwrap()
    }

    pub fn socket(&self, address: Ipv4Addr, port: u16) -> UdpSocket {
        let socket = self.within(|| UdpSocket::bind((address, port)).unwrap());
        socket.set_read_timeout(Some(ANSWERED)).unwrap();
        socket
    }

    /// Checks whether a packet from this address gets to another namespace, and the answer back.
    #[track_caller]
    pub fn check_from(&self, source: Ipv4Addr, to: &Self, target: Ipv4Addr, expected: bool) {
        let (client, server) = (self.socket(source, 0), to.socket(Ipv4Addr::UNSPECIFIED, 0));
        let port = server.local_addr().unwrap().port();
        let deadline = Instant::now() + if expected { REACHED } else { NOT_REACHED };
        let mut is_reached = false;
        while !is_reached && Instant::now() < deadline {
            let mut buffer = [0; 8];
            // Without a route this fails, which is one way of not reaching it.
            let _ = client.send_to(b"ask", (target, port));
            if let Ok((_, asker)) = server.recv_from(&mut buffer) {
                let _ = server.send_to(b"answer", asker);
            }
            is_reached = client.recv_from(&mut buffer).is_ok();
        }
        assert_eq!(is_reached, expected, "{} reaches {target}", self.name);
    }

    #[track_caller]
    pub fn check(&self, to: &Self, target: Ipv4Addr, expected: bool) {
        self.check_from(Ipv4Addr::UNSPECIFIED, to, target, expected);
    }
}

impl Drop for NetNamespace {
    fn drop(&mut self) {
        let listed = Command::new("ip").args(["netns", "pids", &self.name]).output();
        let listed = listed.map(|output| output.stdout).unwrap_or_default();
        for pid in String::from_utf8_lossy(&listed)
            .lines()
            .filter_map(|pid| pid.parse().ok())
        {
            let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, Signal::KILL));
        }
        let _ = Command::new("ip").args(["netns", "del", &self.name]).status();
    }
}

fn run(program: &str, arguments: &[&str], input: &str) -> String {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{program} {arguments:?} {input}: {complaint} (these tests need root)"
    );
    String::from_utf8(output.stdout).unwrap()
}

/// A host with what is tested here.
pub struct NamespaceHost {
    pub space: NetNamespace,
    pub address: Ipv4Addr,
    host: HostNetwork,
    state: TempDir,
}

impl NamespaceHost {
    fn new(address: Ipv4Addr) -> Self {
        let readable = Permissions::from_mode(0o755);
        let state = tempfile::Builder::new().permissions(readable).tempdir().unwrap();
        Self {
            space: NetNamespace::new("server"),
            address,
            host: HostNetwork::new(state.path().to_owned()),
            state,
        }
    }

    pub fn apply(&mut self, wanted: &DesiredNetworks) -> NetworkReport {
        let Self { space, host, .. } = self;
        space.within(|| runtime().block_on(host.apply(wanted)).unwrap())
    }

    /// Keeps other users out of its files, like a home directory.
    pub fn close_directory(&self) {
        std::fs::set_permissions(self.state.path(), Permissions::from_mode(0o700)).unwrap();
        std::os::unix::fs::chown(self.state.path(), Some(1000), Some(1000)).unwrap();
    }

    /// A file that `/proc` has for the dnsmasq of a network.
    pub fn read_of_name_server(&self, network: u16, file: &str) -> String {
        let pid = std::fs::read_to_string(self.path(&format!("pn{network}/run/pid"))).unwrap();
        std::fs::read_to_string(format!("/proc/{}/{file}", pid.trim())).unwrap()
    }

    /// Forgets everything, like a server that was killed.
    pub fn restart(&mut self) {
        self.host = HostNetwork::new(self.state.path().to_owned());
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.state.path().join(file)
    }

    pub fn files(&self) -> usize {
        std::fs::read_dir(self.state.path()).unwrap().count()
    }
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

/// A VM with one card, which is called eth0 inside.
pub struct NamespaceVm {
    pub space: NetNamespace,
    pub card: GuestNic,
    pub server: usize,
}

impl NamespaceVm {
    /// `last` is the last byte of its addresses. Without a network the VM is on a bridge `br0` that people made.
    pub fn new(name: &str, server: usize, network: Option<u16>, last: u8) -> Self {
        let card = GuestNic {
            tap: format!("pv{last}"),
            mac: MacAddress::new([0x52, 0x54, 0, 0, 0, last]).unwrap(),
            name: VmName::new(name).unwrap(),
            is_private: network.is_some(),
            address: network.map(|number| (number, format!("10.90.{number}.{last}").parse().unwrap())),
            bandwidth_mb: None,
            ports: None,
            outgoing: None,
            has_udp_port: false,
            any_mac: false,
            extra_addresses: Vec::new(),
            vlans: Vec::new(),
        };
        Self {
            space: NetNamespace::new(name),
            card,
            server,
        }
    }

    fn bridge(&self) -> String {
        self.card
            .address
            .map_or("br0".to_owned(), |(number, _)| format!("pn{number}"))
    }

    /// The address in the private network.
    pub fn address(&self) -> Ipv4Addr {
        self.card.address.unwrap().1
    }

    /// Connects the card to the bridge of its network, with the guest's address if it has one.
    pub fn plug(&self, servers: &[NamespaceHost]) {
        let (GuestNic { tap, mac, .. }, bridge, name) = (&self.card, self.bridge(), &self.space.name);
        servers[self.server].space.ip(&format!(
            "link add name {tap} type veth peer name eth0 address {mac} netns {name}\n\
             link set dev {tap} master {bridge} up\n"
        ));
        self.space.ip("link set dev eth0 up\n");
        if let Some((number, address)) = self.card.address {
            self.space.ip(&format!(
                "address add {address}/24 dev eth0\nroute add default via 10.90.{number}.1\n"
            ));
        }
    }

    pub fn unplug(&self, servers: &[NamespaceHost]) {
        servers[self.server]
            .space
            .ip(&format!("link del dev {}\n", self.card.tap));
    }
}

pub fn subnet(number: u16) -> Ipv4Net {
    format!("10.90.{number}.0/24").parse().unwrap()
}

/// All VMs of a network, on any server.
fn names(number: u16, vms: &[&NamespaceVm]) -> BTreeMap<Ipv4Addr, VmName> {
    let cards = vms.iter().map(|vm| &vm.card);
    let names = cards.filter_map(|card| match card.address {
        Some((other, address)) if other == number => Some((address, card.name.clone())),
        _ => None,
    });
    names.collect()
}

/// Servers and a stranger on one switch.
pub struct NetworkLab {
    pub servers: Vec<NamespaceHost>,
    pub stranger: NetNamespace,
    pub switch: NetNamespace,
}

impl NetworkLab {
    pub fn new(servers: u8) -> Self {
        let switch = NetNamespace::new("switch");
        switch.ip("link add name switch type bridge\nlink set dev switch up\n");
        let plug = |space: &NetNamespace, address: Ipv4Addr| {
            let (name, port) = (&space.name, format!("port{}", address.octets()[3]));
            switch.ip(&format!(
                "link add name {port} type veth peer name eth0 netns {name}\nlink set dev {port} master switch up\n"
            ));
            space.ip(&format!("address add {address}/24 dev eth0\nlink set dev eth0 up\n"));
        };
        let servers = (1..=servers).map(|last| {
            let server = NamespaceHost::new(Ipv4Addr::new(10, 77, 0, last));
            plug(&server.space, server.address);
            server
        });
        let servers = servers.collect();
        let stranger = NetNamespace::new("stranger");
        plug(&stranger, STRANGER);
        Self {
            servers,
            stranger,
            switch,
        }
    }

    /// What a server of the cluster wants for these VMs.
    pub fn wanted(&self, server: usize, vms: &[&NamespaceVm]) -> DesiredNetworks {
        let here = vms.iter().filter(|vm| vm.server == server);
        let guests: Vec<GuestNic> = here.map(|vm| vm.card.clone()).collect();
        let numbers: BTreeSet<u16> = guests.iter().filter_map(|card| Some(card.address?.0)).collect();
        let private = |number| PrivateNet {
            name: ShortName::new(format!("net{number}")).unwrap(),
            network: PrivateNetwork::new(number, subnet(number), number != VAULT).unwrap(),
            peers: self
                .addresses()
                .filter(|(other, _)| *other != server)
                .map(|(_, address)| address)
                .collect(),
            names: names(number, vms),
        };
        DesiredNetworks {
            local_address: Some(self.servers[server].address.into()),
            private_networks: numbers.into_iter().map(private).collect(),
            guests,
            ..DesiredNetworks::default()
        }
    }

    fn addresses(&self) -> impl Iterator<Item = (usize, IpAddr)> {
        self.servers.iter().map(|server| server.address.into()).enumerate()
    }

    /// Makes the networks of all servers, and then connects the VMs.
    pub fn start(&mut self, vms: &[&NamespaceVm]) {
        for server in 0..self.servers.len() {
            let wanted = self.wanted(server, vms);
            self.servers[server].apply(&wanted);
        }
        for vm in vms {
            vm.plug(&self.servers);
        }
    }
}

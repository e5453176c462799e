//! The links of private networks: the `ip` and `bridge` commands that turn the observed state into the desired state.
//!
//! ```text
//!   guest --- tap ---+
//!                    pn7: a bridge with the gateway's address --- NAT --- world
//!                    px7: a VXLAN tunnel to the px7 of every other host
//! ```
//! The tunnels learn behind which host a MAC address is. So hosts need to know only each other's addresses, and VMs
//! reach each other while all servers are down.
//!
//! QEMU announces a guest when it starts, because what a booting guest sends may not leave its host.
//!
//! Must never happen: a bridge is removed that still has a guest, or that the administrator created; a link that is
//! already correct is recreated.

mod vlans;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use plasmavmc_types::{InterfaceName, PrivateNetwork};
use serde::Deserialize;
use serde_json::Value;

pub use self::vlans::{connect_trunk, connect_vlans, trunk_link_name, vlan_batch};
use crate::program::{BRIDGE, IP};
use crate::{DesiredNetworks, NetError, wireguard};

/// What VXLAN adds to each packet: headers of Ethernet, VXLAN, UDP and IP.
const VXLAN_OVERHEAD_IPV4: u32 = 50;
pub const VXLAN_OVERHEAD_IPV6: u32 = 70;
/// All hosts must use the same MTU, because a VM may move to any of them. So jumbo frames are not used: one host
/// without them would drop the large packets of all others.
const MAX_UNDERLAY_MTU: u32 = 1500;
/// The first and the last source port of tunnels. Only root and the kernel can send from them, so they tell a tunnel from
/// the other programs of a host. If the kernel's NAT has to change such a port, it picks one of the same range.
pub const TUNNEL_SOURCE_PORTS: (u16, u16) = (600, 1023);
/// Routes with a shorter prefix count as default routes: VPNs split the default route into halves or quarters.
const MIN_ROUTE_PREFIX: u8 = 8;
/// An entry with this address says where a tunnel sends frames for addresses that it has not learned yet.
const FLOOD_MAC: &str = "00:00:00:00:00:00";

/// The links and routes of this host.
#[derive(Debug)]
pub struct ObservedLinks {
    links: Vec<Link>,
    routes: Vec<Route>,
}

/// One entry of `ip -details -json address show`.
#[derive(Debug, Deserialize)]
struct Link {
    #[serde(rename = "ifname")]
    name: String,
    mtu: u32,
    /// How many users need all multicast frames of this link. Each macvtap of ours is one.
    #[serde(default, rename = "allmulti")]
    multicast_users: u32,
    /// The bridge that the link is a port of.
    master: Option<String>,
    /// The link that carries this one, if it is a VLAN.
    #[serde(rename = "link")]
    lower: Option<String>,
    #[serde(default, rename = "linkinfo")]
    info: LinkInfo,
    #[serde(default, rename = "addr_info")]
    addresses: Vec<LinkAddress>,
}

#[derive(Debug, Default, Deserialize)]
struct LinkInfo {
    #[serde(rename = "info_kind")]
    kind: Option<String>,
    /// Differs between kinds.
    #[serde(default, rename = "info_data")]
    data: Value,
}

#[derive(Debug, Deserialize)]
struct LinkAddress {
    local: Option<IpAddr>,
    #[serde(rename = "prefixlen")]
    prefix: Option<u8>,
}

/// One entry of `ip -json route show`.
#[derive(Debug, Deserialize)]
struct Route {
    dst: String,
    dev: Option<String>,
}

/// One entry of `bridge -json fdb show`: where to send frames for an address.
#[derive(Debug, Deserialize)]
pub struct FdbEntry {
    mac: String,
    #[serde(rename = "ifname")]
    link: String,
    /// The other host, if the link is a tunnel.
    dst: Option<String>,
}

/// The tunnel of a network.
pub fn tunnel_name(network: &PrivateNetwork) -> String {
    format!("px{}", network.number)
}

/// The MAC address of a network's gateway, which is the same on all hosts: a VM that moves keeps its gateway.
pub fn gateway_mac(network: &PrivateNetwork) -> String {
    let [high, low] = network.number.to_be_bytes();
    format!("02:00:00:00:{high:02x}:{low:02x}")
}

impl Link {
    /// The number of the private network that the link was made for; `None` if it is not ours.
    fn network_number(&self) -> Option<u16> {
        let prefix = match self.info.kind.as_deref() {
            Some("bridge") => "pn",
            Some("vxlan") => "px",
            _ => return None,
        };
        let digits = self.name.strip_prefix(prefix)?;
        digits.parse().ok().filter(|number: &u16| number.to_string() == digits)
    }

    /// This host's end of a tunnel; `None` for other links.
    fn local_endpoint(&self) -> Option<IpAddr> {
        let data = &self.info.data;
        let end = data.get("local").or_else(|| data.get("local6"))?;
        end.as_str()?.parse().ok()
    }

    fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|own| own.local == Some(address))
    }
}

impl ObservedLinks {
    pub async fn read() -> Result<Self, NetError> {
        Ok(Self {
            links: IP.read_json(&["-details", "-json", "address", "show"]).await?,
            routes: IP.read_json(&["-json", "-4", "route", "show"]).await?,
        })
    }

    pub fn has_link(&self, name: &str) -> bool {
        self.link(name).is_some()
    }

    /// Whether the bridge of a network exists, with the address of the gateway.
    pub fn has_gateway(&self, network: &PrivateNetwork) -> bool {
        self.link(network.bridge().as_str())
            .is_some_and(|link| link.has_address(network.gateway().into()))
    }

    fn link(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    /// The link that leads to the other hosts.
    fn underlay(&self, desired: &DesiredNetworks) -> Option<&Link> {
        let local = desired.local_address?;
        self.links.iter().find(|link| link.has_address(local))
    }

    /// The guest MTU, such that an encapsulated packet fits the underlay.
    pub fn guest_mtu(&self, desired: &DesiredNetworks) -> u32 {
        let underlay = self.underlay(desired).map_or(MAX_UNDERLAY_MTU, |link| link.mtu);
        let overhead = match desired.local_address {
            Some(IpAddr::V6(_)) => VXLAN_OVERHEAD_IPV6,
            _ => VXLAN_OVERHEAD_IPV4,
        };
        underlay.min(MAX_UNDERLAY_MTU).saturating_sub(overhead)
    }

    /// Why this host cannot have a network: it reaches other machines with the same addresses, and would lose them.
    pub fn subnet_conflict(&self, network: &PrivateNetwork) -> Option<String> {
        let bridge = network.bridge();
        if self.has_gateway(network) {
            return None;
        }
        self.routes.iter().find_map(|route| {
            let link = route.dev.as_deref().filter(|link| *link != bridge.as_str())?;
            let routed = destination(&route.dst)?;
            let overlaps = routed.contains(&network.subnet) || network.subnet.contains(&routed);
            (overlaps && routed.prefix_len() >= MIN_ROUTE_PREFIX).then(|| {
                format!(
                    "its subnet {} overlaps with {routed}, which this host reaches through {link}: create the network \
                     with another subnet",
                    network.subnet
                )
            })
        })
    }

    /// Problems that prevent VMs on this host from reaching VMs on other hosts.
    pub fn connectivity_warnings(&self, desired: &DesiredNetworks) -> Vec<String> {
        let Some(local) = desired.local_address else {
            return Vec::new();
        };
        let mut warnings = Vec::new();
        if self.underlay(desired).is_none() && desired.private_networks.iter().any(|network| !network.peers.is_empty())
        {
            warnings.push(format!(
                "the host address {local} is not assigned to any network card: VMs on this host \
                 cannot reach VMs on other hosts"
            ));
        }
        let mut peers = desired.private_networks.iter().flat_map(|network| &network.peers);
        if let Some(other) = peers.find(|peer| peer.is_ipv4() != local.is_ipv4()) {
            warnings.push(format!(
                "this host has the address {local} and another has {other}: their VMs cannot reach each other because \
                 private networks require the same IP version on all hosts"
            ));
        }
        warnings
    }

    /// The links in a bridge.
    fn bridge_ports<'a>(&'a self, bridge: &'a str) -> impl Iterator<Item = &'a Link> {
        let is_port = move |link: &&Link| link.master.as_deref() == Some(bridge);
        self.links.iter().filter(is_port)
    }

    /// Whether a VM is connected to a network.
    fn has_guests(&self, number: u16) -> bool {
        let tunnel = format!("px{number}");
        self.bridge_ports(&format!("pn{number}"))
            .any(|port| port.name != tunnel)
    }

    /// The bridges that VMs outside of private networks are connected to.
    pub fn lan_bridges(&self, desired: &DesiredNetworks) -> BTreeSet<String> {
        let guests = desired.guests.iter().filter(|guest| !guest.is_private);
        let bridges = guests.filter_map(|guest| self.link(&guest.tap)?.master.clone());
        bridges.collect()
    }

    /// The network cards that may carry guests without a bridge. A guest stays on its card if the default route moves.
    pub fn direct_cards(&self, desired: &DesiredNetworks) -> BTreeSet<String> {
        if desired.direct_card.is_none() && desired.guests.iter().all(|guest| guest.is_private) {
            return BTreeSet::new();
        }
        let is_desired = |link: &Link| {
            desired
                .direct_card
                .as_ref()
                .is_some_and(|card| card.as_str() == link.name)
        };
        let may_have_macvtap = |link: &Link| link.multicast_users > 0 && link.master.is_none();
        let cards = self
            .links
            .iter()
            .filter(|link| is_desired(link) || may_have_macvtap(link));
        // Linux allows names that cannot be written into a rule. No VM is connected to such a link.
        let names = cards.filter_map(|link| InterfaceName::new(link.name.as_str()).ok());
        names.map(|name| name.to_string()).collect()
    }

    /// Our bridges that are no longer desired but are still used by a running VM.
    pub fn leftover_bridges(&self, desired: &DesiredNetworks) -> BTreeSet<String> {
        let numbers = self.links.iter().filter_map(Link::network_number);
        let left = numbers.filter(|number| desired.private_network(*number).is_none() && self.has_guests(*number));
        left.map(|number| format!("pn{number}"))
            .chain(self.leftover_vlans(desired))
            .collect()
    }

    /// Whether a link of ours may stay as it is. A tunnel must start at the host's present address.
    fn can_keep_link(&self, link: &Link, number: u16, desired: &DesiredNetworks) -> bool {
        match desired.private_network(number) {
            None => self.has_guests(number),
            Some(network) => match link.local_endpoint() {
                None => true,
                Some(end) => desired.tunnel(network).is_some_and(|(local, _)| local == end),
            },
        }
    }

    /// Commands for `ip -batch`. Those for links that exist change nothing if nothing has to change.
    pub fn ip_batch(&self, desired: &DesiredNetworks, mtu: u32) -> String {
        let mut batch = String::new();
        let mut staying = Vec::new();
        for link in self.unused_vlans(desired) {
            batch += &format!("link del dev {}\n", link.name);
        }
        for link in &self.links {
            match link.network_number() {
                Some(number) if self.can_keep_link(link, number, desired) => staying.push(link),
                Some(_) => batch += &format!("link del dev {}\n", link.name),
                None => {}
            }
        }
        // The last VM of a network may still be ending.
        let is_used = staying
            .iter()
            .filter_map(|link| link.local_endpoint())
            .any(wireguard::is_inner_address);
        for Link { name, .. } in self.links.iter().filter(|link| wireguard::is_link_name(&link.name)) {
            if desired.wireguard_link().as_ref() != Some(name) && !is_used {
                batch += &format!("link del dev {name}\n");
            }
        }
        for network in &desired.private_networks {
            let mtu = network.network.guest_mtu(mtu);
            let found = |name: &str| staying.iter().copied().find(|link| link.name == name);
            batch += &bridge_commands(&network.network, mtu, found(network.network.bridge().as_str()));
            if let Some((local, _)) = desired.tunnel(network) {
                let exists = found(&tunnel_name(&network.network)).is_some();
                batch += &tunnel_commands(&network.network, local, exists);
            }
        }
        batch
    }
}

/// The destination of a route; `None` for the default route.
fn destination(text: &str) -> Option<Ipv4Net> {
    let host = || text.parse::<Ipv4Addr>().ok().map(Ipv4Net::from);
    text.parse().ok().or_else(host)
}

fn bridge_commands(network: &PrivateNetwork, mtu: u32, existing: Option<&Link>) -> String {
    let (bridge, mac) = (network.bridge(), gateway_mac(network));
    let (gateway, prefix) = (network.gateway(), network.subnet.prefix_len());
    let mut commands = String::new();
    if existing.is_none() {
        // Without spanning tree and its delay, guests are connected at once. Snooping is for networks with multicast
        // routers.
        commands += &format!("link add name {bridge} address {mac} type bridge ");
        commands += "stp_state 0 forward_delay 0 mcast_snooping 0\n";
    }
    // A number may have belonged to another network while the server was down.
    for old in existing.into_iter().flat_map(|link| &link.addresses) {
        if let (Some(IpAddr::V4(address)), Some(prefix)) = (old.local, old.prefix)
            && address != gateway
        {
            commands += &format!("address del {address}/{prefix} dev {bridge}\n");
        }
    }
    // The MTU is set afterwards: one that is passed to `link add` is lost when the first port joins.
    commands
        + &format!(
            "link set dev {bridge} mtu {mtu}\n\
             address replace {gateway}/{prefix} dev {bridge}\n\
             link set dev {bridge} up\n"
        )
}

fn tunnel_commands(network: &PrivateNetwork, local: IpAddr, exists: bool) -> String {
    let (bridge, tunnel, number) = (network.bridge(), tunnel_name(network), network.number);
    let mut commands = String::new();
    if !exists {
        // Without `dev` the tunnel has an MTU of 1500: guests that ignore their network's MTU then get an error reply
        // instead of a silent drop.
        commands += &format!("link add name {tunnel} type vxlan id {number} local {local} ");
        let (first, last) = TUNNEL_SOURCE_PORTS;
        commands += &format!("srcport {first} {last} dstport 4789 learning ttl 64\n");
    }
    // The bridge answers ARP requests for addresses that it knows, so they do not go to all hosts.
    commands
        + &format!(
            "link set dev {tunnel} master {bridge}\n\
             link set dev {tunnel} type bridge_slave neigh_suppress on\n\
             link set dev {tunnel} up\n"
        )
}

/// Reads the forwarding database of this host's bridges and tunnels.
pub async fn read_fdb() -> Result<Vec<FdbEntry>, NetError> {
    BRIDGE.read_json(&["-json", "fdb", "show"]).await
}

/// Commands for `bridge -batch`, which tell each tunnel where the other hosts are.
pub fn fdb_batch(desired: &DesiredNetworks, observed: &[FdbEntry]) -> String {
    let mut batch = String::new();
    for network in &desired.private_networks {
        let tunnel = tunnel_name(&network.network);
        let Some((_, peers)) = desired.tunnel(network) else {
            continue;
        };
        let known = observed
            .iter()
            .filter(|entry| entry.link == tunnel && entry.mac == FLOOD_MAC);
        let known: BTreeSet<IpAddr> = known.filter_map(|entry| entry.dst.as_ref()?.parse().ok()).collect();
        for peer in peers.difference(&known) {
            batch += &format!("fdb append {FLOOD_MAC} dev {tunnel} dst {peer} self permanent\n");
        }
        for gone in known.difference(&peers) {
            batch += &format!("fdb del {FLOOD_MAC} dev {tunnel} dst {gone} self\n");
        }
    }
    batch
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::sample;

    const MADE: &str = "\
link add name pn7 address 02:00:00:00:00:07 type bridge stp_state 0 forward_delay 0 mcast_snooping 0
link set dev pn7 mtu 1450
address replace 10.90.7.1/24 dev pn7
link set dev pn7 up
link add name px7 type vxlan id 7 local 10.77.0.1 srcport 600 1023 dstport 4789 learning ttl 64
link set dev px7 master pn7
link set dev px7 type bridge_slave neigh_suppress on
link set dev px7 up
";

    /// As `ip` prints it, without the fields that nobody reads.
    const CARD: &str = r#"{"ifname":"eth0","mtu":1500,"addr_info":[{"local":"10.77.0.1","prefixlen":24}]}"#;
    const BRIDGE: &str = r#"{"ifname":"pn7","mtu":1450,"addr_info":[{"local":"10.90.7.1","prefixlen":24}],
        "linkinfo":{"info_kind":"bridge","info_data":{"ageing_time":30000}}}"#;
    const TUNNEL: &str = r#"{"ifname":"px7","mtu":1500,"master":"pn7","addr_info":[],
        "linkinfo":{"info_kind":"vxlan","info_data":{"id":7,"local":"10.77.0.1"}}}"#;
    const TAP: &str = r#"{"ifname":"pv1","mtu":1450,"master":"pn7","linkinfo":{"info_kind":"tun"},"addr_info":[]}"#;

    fn seen(links: &[&str]) -> ObservedLinks {
        ObservedLinks {
            links: serde_json::from_str(&format!("[{}]", links.join(","))).unwrap(),
            routes: Vec::new(),
        }
    }

    fn blue() -> DesiredNetworks {
        let mut desired = sample();
        desired.private_networks.truncate(1);
        desired
    }

    #[test]
    fn a_network_is_made_once_and_then_only_confirmed() {
        assert_eq!(seen(&[CARD]).ip_batch(&blue(), 1450), MADE);
        let confirmed: Vec<&str> = MADE.lines().filter(|line| !line.starts_with("link add")).collect();
        let batch = seen(&[CARD, BRIDGE, TUNNEL, TAP]).ip_batch(&blue(), 1450);
        assert_eq!(batch.lines().collect::<Vec<_>>(), confirmed);
    }

    #[test]
    fn only_links_that_do_not_fit_any_more_are_removed() {
        let removed = |observed: ObservedLinks, desired: &DesiredNetworks| {
            let batch = observed.ip_batch(desired, 1450);
            let removed = batch.lines().filter(|line| line.contains(" del "));
            removed.map(str::to_owned).collect::<Vec<_>>()
        };
        let nothing = DesiredNetworks::default();
        let moved = DesiredNetworks {
            local_address: Some("10.77.0.9".parse().unwrap()),
            ..blue()
        };
        let alone = DesiredNetworks {
            local_address: None,
            ..blue()
        };
        let mut renumbered = blue();
        renumbered.private_networks[0].network.subnet = "10.91.0.0/24".parse().unwrap();
        let not_ours = [
            r#"{"ifname":"pn7","mtu":1500,"linkinfo":{"info_kind":"dummy"}}"#,
            r#"{"ifname":"pn07","mtu":1500,"linkinfo":{"info_kind":"bridge"}}"#,
            r#"{"ifname":"px7","mtu":1500,"linkinfo":{"info_kind":"gre","info_data":{"local":"any"}}}"#,
        ];
        let network: &[&str] = &[CARD, BRIDGE, TUNNEL];
        let table: [(&[&str], &DesiredNetworks, &[&str]); 6] = [
            (network, &nothing, &["link del dev pn7", "link del dev px7"]),
            (&[BRIDGE, TUNNEL, TAP], &nothing, &[]),
            (&not_ours, &nothing, &[]),
            (network, &moved, &["link del dev px7"]),
            (network, &alone, &["link del dev px7"]),
            (network, &renumbered, &["address del 10.90.7.1/24 dev pn7"]),
        ];
        for (links, desired, expected) in table {
            assert_eq!(removed(seen(links), desired), expected, "{desired:?}");
        }
        assert!(
            seen(&[BRIDGE, TUNNEL, TAP])
                .leftover_bridges(&nothing)
                .into_iter()
                .eq(["pn7"])
        );
        assert!(
            seen(network).leftover_bridges(&nothing).is_empty()
                && seen(&[BRIDGE, TAP]).leftover_bridges(&blue()).is_empty()
        );
    }

    #[test]
    fn tunnels_learn_of_hosts_that_come_and_forget_those_that_go() {
        let entries = r#"[{"mac":"00:00:00:00:00:00","ifname":"px7","dst":"10.77.0.2","flags":["self"]},
            {"mac":"00:00:00:00:00:00","ifname":"px7","dst":"10.77.0.4","flags":["self"]},
            {"mac":"52:54:00:00:00:11","ifname":"px7","dst":"10.77.0.5","flags":["self"]},
            {"mac":"33:33:00:00:00:01","ifname":"pn7","flags":["self"]}]"#;
        let batch = fdb_batch(&blue(), &serde_json::from_str::<Vec<FdbEntry>>(entries).unwrap());
        let expected = "fdb append 00:00:00:00:00:00 dev px7 dst 10.77.0.3 self permanent\n\
                        fdb del 00:00:00:00:00:00 dev px7 dst 10.77.0.4 self\n";
        assert_eq!(batch, expected);
    }

    #[test]
    fn a_network_never_hides_another_that_the_host_reaches() {
        let refusal = |dst: &str, dev: &str| {
            let route = format!(r#"[{{"dst":"{dst}","dev":"{dev}"}},{{"type":"blackhole","dst":"10.9.0.0/16"}}]"#);
            let observed = ObservedLinks {
                routes: serde_json::from_str(&route).unwrap(),
                ..seen(&[CARD])
            };
            observed.subnet_conflict(&blue().private_networks[0].network)
        };
        for routed in ["10.90.7.0/24", "10.90.7.9", "10.0.0.0/8"] {
            let reason = refusal(routed, "eth0").unwrap();
            assert!(reason.contains("eth0") && reason.contains("10.90.7.0/24"), "{reason}");
        }
        let harmless = [
            ("default", "eth0"),
            ("0.0.0.0/1", "wg0"),
            ("10.90.8.0/24", "eth0"),
            ("10.90.7.0/24", "pn7"),
        ];
        for (routed, link) in harmless {
            assert_eq!(refusal(routed, link), None, "{routed}");
        }
    }

    #[test]
    fn packets_of_guests_fit_into_packets_between_hosts() {
        let card = |mtu: u32, address: &str| {
            format!(r#"{{"ifname":"eth0","mtu":{mtu},"addr_info":[{{"local":"{address}","prefixlen":24}}]}}"#)
        };
        let table = [
            ("10.77.0.1", 1500, 1450),
            ("10.77.0.1", 9000, 1450),
            ("10.77.0.1", 1420, 1370),
            ("fd77::1", 1500, 1430),
        ];
        for (address, underlay, expected) in table {
            let desired = DesiredNetworks {
                local_address: Some(address.parse().unwrap()),
                ..DesiredNetworks::default()
            };
            assert_eq!(seen(&[&card(underlay, address)]).guest_mtu(&desired), expected);
        }
        assert_eq!(seen(&[]).guest_mtu(&DesiredNetworks::default()), 1450);
    }

    #[test]
    fn hosts_that_cannot_have_a_tunnel_are_named() {
        assert!(seen(&[CARD]).connectivity_warnings(&blue()).is_empty());
        let warnings = seen(&[]).connectivity_warnings(&blue());
        assert!(warnings.len() == 1 && warnings[0].contains("10.77.0.1"), "{warnings:?}");
        let mut mixed = blue();
        mixed.private_networks[0].peers.insert("fd77::2".parse().unwrap());
        let warnings = seen(&[CARD]).connectivity_warnings(&mixed);
        assert!(warnings.len() == 1 && warnings[0].contains("fd77::2"), "{warnings:?}");
    }
}

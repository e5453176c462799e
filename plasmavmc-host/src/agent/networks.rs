//! Reconciles the networks of this host's VMs with the records, and lets a starting VM wait until they are ready.
//!
//! ```text
//!   records of networks, hosts and VMs --> Wanted --> links and rules of this host --> a VM may start
//! ```
//!
//! The host changes only what differs, and looks again once a minute.
//!
//! Must never happen: a guest executes before the rules for it are loaded; a VM waits for links or rules that
//! none of its cards needs.

mod taps;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::backups::rehearsal::guest_name;
use plasmavmc_core::networks::exposed;
use plasmavmc_core::stored::RemoteStorage;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::cgroups;
use plasmavmc_kvm::machine::SeedDisk;
use plasmavmc_kvm::tap::tap_name;
use plasmavmc_net::seed::{Seed, SeedNic, smbios_serial};
use plasmavmc_net::{DesiredNetworks, GuestNic, HostNetwork, NetworkReport, OfflineQemus, PrivateNet, VlanNet, uplink};
use plasmavmc_sandbox::User;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{Cache, peers, task};
use plasmavmc_types::{
    Address, HostId, InterfaceName, NetworkAddress, NetworkKind, Nic, NicNetwork, PrivateNetwork, ShortName, VlanId,
    VmId, VmSpec,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::inventory;

/// Making links and loading rules takes a fraction of a second.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a VM cannot be connected to its networks now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    #[error("cannot set up network {network} on this host: {why}")]
    Refused { network: ShortName, why: String },
    #[error("this host has no bridge for network {0} and no other network card for its VLAN")]
    NoUplink(ShortName),
    #[error("card {0} is a trunk or has any_mac, which needs a bridge on this host")]
    NoBridge(ShortName),
    #[error("cannot load the firewall rules of card {card} on this host: {why}")]
    NoRules { card: ShortName, why: String },
    #[error("cannot set up the networks of this host: {0}")]
    Failed(String),
    #[error("network setup on this host timed out after {} s", READY_TIMEOUT.as_secs())]
    TimedOut,
}

/// The VMs on this host that have a QEMU, with the specifications that it has now.
pub type RunningSpecs = BTreeMap<VmId, Arc<VmSpec>>;

/// The last applied desired state, and its result.
#[derive(Debug, Clone, PartialEq)]
struct NetworkApplyState {
    desired_state: DesiredNetworks,
    outcome: Result<NetworkReport, String>,
    /// The outcome may be an error of a later step.
    has_loaded_rules: bool,
    has_loaded_card_rules: bool,
    public_key: Option<String>,
}

/// The networks of this host. Clones share everything.
#[derive(Debug, Clone)]
pub struct HostNetworks {
    host: HostId,
    cache: Cache,
    state: watch::Receiver<NetworkApplyState>,
    port_warnings: watch::Sender<Vec<String>>,
    running: watch::Sender<RunningSpecs>,
}

/// The task that applies changes.
struct NetworkReconciler {
    host: HostId,
    cache: Cache,
    net: HostNetwork,
    state: watch::Sender<NetworkApplyState>,
    addresses: AddressCache,
    running: watch::Receiver<RunningSpecs>,
}

impl HostNetworks {
    /// Starts the task that keeps the networks up to date until `stop` is cancelled. `directory` is for its files.
    pub fn start(host: HostId, cache: Cache, directory: PathBuf, stop: CancellationToken) -> (Self, JoinHandle<()>) {
        let nothing = NetworkApplyState {
            desired_state: DesiredNetworks::default(),
            outcome: Ok(NetworkReport::default()),
            has_loaded_rules: false,
            has_loaded_card_rules: false,
            public_key: None,
        };
        let (sender, state) = watch::channel(nothing);
        let (running, running_rx) = watch::channel(RunningSpecs::new());
        let reconciler = NetworkReconciler {
            host,
            cache: cache.clone(),
            net: HostNetwork::new(directory),
            state: sender,
            addresses: AddressCache::default(),
            running: running_rx,
        };
        let task = task::spawn(async move {
            stop.run_until_cancelled(reconciler.run()).await;
        });
        let networks = Self {
            host,
            cache,
            state,
            port_warnings: watch::Sender::default(),
            running,
        };
        (networks, task)
    }

    /// Records the VMs that run here: a NIC may differ from its record until the next start.
    ///
    /// Those that are `launching` keep what [`Self::add_incoming_vm`] has recorded.
    pub fn set_running_vms(&self, mut running: RunningSpecs, launching: &[VmId]) {
        self.running.send_if_modified(|known| {
            running.extend(
                launching
                    .iter()
                    .filter_map(|vm| Some((*vm, Arc::clone(known.get(vm)?)))),
            );
            std::mem::replace(known, running) != *known
        });
    }

    /// Records a VM that migrates here before it has a QEMU, so that the cards which its record lacks have rules by then.
    pub fn add_incoming_vm(&self, vm: VmId, spec: &VmSpec) {
        self.running
            .send_modify(|known| drop(known.insert(vm, Arc::new(spec.clone()))));
    }

    /// Waits until the networks of a VM are ready for all its cards.
    pub async fn wait_until_ready(&self, vm: VmId, spec: &VmSpec) -> Result<(), NetworkError> {
        let running_spec = self.running.borrow().get(&vm).cloned();
        // The rules for the cards of a running or incoming VM may differ from this specification. Each tap waits for its own.
        let is_new = |nic: &&Nic| !has_nic(running_spec.as_deref(), nic);
        let (mut needed, vlans, cards) = self.cache.read(|view| {
            let privates = spec.nics.iter().filter_map(|nic| private_network(view, nic));
            let privates: Vec<ShortName> = privates.map(|(name, _)| name.clone()).collect();
            let cards = spec.nics.iter().filter(|nic| nic.network != NicNetwork::User);
            let cards = cards.filter(is_new).map(|nic| nic_rules(view, vm, spec, nic));
            (
                privates,
                vlan_networks(view, self.host, spec),
                cards.collect::<Vec<_>>(),
            )
        });
        check_vlan_uplinks(&vlans)?;
        let privates = needed.clone();
        needed.extend(vlans.iter().map(|network| network.name.clone()));
        if needed.is_empty() {
            return Ok(());
        }
        let is_same = |one: &GuestNic, other: &GuestNic| {
            (&one.tap, one.mac, one.is_private, &one.ports) == (&other.tap, other.mac, other.is_private, &other.ports)
        };
        let is_known = |state: &NetworkApplyState, card: &GuestNic| {
            state.desired_state.guests.iter().any(|guest| is_same(guest, card))
        };
        let has_all = |state: &NetworkApplyState| {
            let applied = &state.desired_state;
            let has_private = |name: &ShortName| applied.private_networks.iter().any(|it| it.name == *name);
            let has_vlan = |network: &VlanNet| applied.vlans.iter().any(|it| it.vlan == network.vlan);
            cards.iter().all(|card| is_known(state, card))
                && privates.iter().all(has_private)
                && vlans.iter().all(has_vlan)
        };
        let mut state = self.state.clone();
        let reached = timeout(READY_TIMEOUT, state.wait_for(has_all)).await;
        let state = reached
            .map_err(|_| NetworkError::TimedOut)?
            .map_err(|_| NetworkError::TimedOut)?;
        match &state.outcome {
            Err(why) => Err(NetworkError::Failed(why.clone())),
            Ok(applied) => match needed.into_iter().find(|network| applied.refused.contains_key(network)) {
                None => Ok(()),
                Some(network) => Err(NetworkError::Refused {
                    why: applied.refused[&network].clone(),
                    network,
                }),
            },
        }
    }

    /// Waits until the rules for a card on a bridge are loaded.
    async fn wait_for_rules(&self, vm: VmId, card: &ShortName) -> Result<(), NetworkError> {
        let tap = tap_name(vm, card);
        let rules_in = |networks: &DesiredNetworks| networks.guests.iter().find(|guest| guest.tap == tap).cloned();
        let is_current = |state: &NetworkApplyState| {
            let running = self.running.borrow().clone();
            let desired = self
                .cache
                .read(|view| desired_state(view, self.host, &running, &BTreeMap::new()));
            rules_in(&state.desired_state) == rules_in(&desired)
        };
        let mut state = self.state.clone();
        let reached = timeout(READY_TIMEOUT, state.wait_for(is_current)).await;
        let state = reached
            .map_err(|_| NetworkError::TimedOut)?
            .map_err(|_| NetworkError::TimedOut)?;
        match &state.outcome {
            Err(why) if !state.has_loaded_rules => Err(NetworkError::NoRules {
                card: card.clone(),
                why: why.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// Waits until the rules at a network card of this host are loaded, for a card that is connected to it directly.
    async fn wait_for_uplink_rules(&self, uplink: &InterfaceName, card: &ShortName) -> Result<(), NetworkError> {
        let is_current = |state: &NetworkApplyState| state.desired_state.direct_card.as_ref() == Some(uplink);
        let mut state = self.state.clone();
        let reached = timeout(READY_TIMEOUT, state.wait_for(is_current)).await;
        let state = reached
            .map_err(|_| NetworkError::TimedOut)?
            .map_err(|_| NetworkError::TimedOut)?;
        if state.has_loaded_card_rules {
            return Ok(());
        }
        let why = match &state.outcome {
            Ok(applied) => applied.warnings.join("; "),
            Err(why) => why.clone(),
        };
        let card = card.clone();
        Err(NetworkError::NoRules { card, why })
    }

    /// Warnings about network features that are unavailable on this host.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = match &self.state.borrow().outcome {
            Ok(applied) => applied.warnings.clone(),
            Err(why) => vec![format!("cannot set up VM networks: {why}")],
        };
        warnings.extend(self.port_warnings.borrow().iter().cloned());
        warnings
    }

    pub fn wireguard_key(&self) -> Option<String> {
        self.state.borrow().public_key.clone()
    }

    /// The warnings about exposed ports, to be set by whoever opens these.
    pub fn port_warnings(&self) -> watch::Sender<Vec<String>> {
        self.port_warnings.clone()
    }

    /// The cloud-init seed disk, if the VM uses cloud-init.
    pub fn cloud_init_seed(&self, vm: VmId, spec: &VmSpec) -> Option<SeedDisk> {
        let cloud_init = spec.cloud_init.as_ref()?;
        let mtu = self.state.borrow().outcome.as_ref().map_or(0, |applied| applied.mtu);
        let nics = self.cache.read(|view| {
            let nics = spec.nics.iter().map(|nic| seed_nic(view, nic, mtu));
            nics.collect()
        });
        let instance_id = format!("{vm}-1");
        let rehearsed = self
            .cache
            .read(|view| view.vm_record(vm).filter(|it| it.temporary().is_some()).map(guest_name));
        let seed = Seed {
            instance_id: &instance_id,
            host_name: rehearsed.as_ref().unwrap_or(&spec.name),
            cloud_init,
            nics,
        };
        Some(SeedDisk {
            serial: smbios_serial(&instance_id),
            image: seed.iso_image(),
        })
    }
}

fn seed_nic(view: &ClusterView, nic: &Nic, mtu: u32) -> SeedNic {
    let private = private_network(view, nic).zip(nic.address);
    let dhcp = SeedNic {
        mac: nic.mac,
        address: None,
        gateway: None,
        name_servers: Vec::new(),
        search: None,
        mtu: None,
    };
    match (private, &nic.static_ip) {
        (None, None) => dhcp,
        (None, Some(ip)) => SeedNic {
            address: Some((ip.address.addr(), ip.address.prefix_len())),
            gateway: ip.gateway,
            name_servers: ip.name_servers.clone(),
            ..dhcp
        },
        (Some(((name, private), address)), _) => SeedNic {
            address: Some((address, private.subnet.prefix_len())),
            gateway: private.internet.then(|| private.gateway()),
            name_servers: vec![private.gateway()],
            search: Some(format!("{}.internal", private.domain_name(name))),
            mtu: u16::try_from(private.guest_mtu(mtu)).ok().filter(|mtu| *mtu > 0),
            ..dhcp
        },
    }
}

/// The private network that a card is connected to.
fn private_network<'a>(view: &'a ClusterView, nic: &Nic) -> Option<(&'a ShortName, &'a PrivateNetwork)> {
    let NicNetwork::Named(name) = &nic.network else {
        return None;
    };
    let (name, network) = view.networks.get_key_value(name)?;
    Some((name, network.value.as_private()?))
}

/// The VLANs that the cards of a VM are connected to on this host.
fn vlan_networks(view: &ClusterView, me: HostId, spec: &VmSpec) -> Vec<VlanNet> {
    let host = view.host_record(me);
    let vlans = spec.nics.iter().filter_map(|nic| {
        let (name, bridge, own) = match &nic.network {
            NicNetwork::Named(name) => match &view.networks.get(name)?.value.kind {
                NetworkKind::Lan(lan) => (name, lan.bridge_on_host(host?.name()), lan.vlan),
                NetworkKind::Private(_) => return None,
            },
            NicNetwork::Bridge(bridge) => (&nic.name, bridge, None),
            NicNetwork::User => return None,
        };
        Some(own.into_iter().chain(nic.vlans.iter().copied()).map(|vlan| VlanNet {
            name: name.clone(),
            vlan,
            bridge: bridge.clone(),
        }))
    });
    vlans.flatten().collect()
}

/// Looks for a network card for each VLAN. Without one, the VM waits for it, unless another host has one.
fn check_vlan_uplinks(vlans: &[VlanNet]) -> Result<(), NetworkError> {
    if vlans.is_empty() {
        return Ok(());
    }
    let facts = inventory::detect_links();
    let lacks = |network: &&VlanNet| !facts.bridges.contains(&network.bridge) && facts.uplink.is_none();
    match vlans.iter().find(lacks) {
        None => Ok(()),
        Some(network) => Err(NetworkError::NoUplink(network.name.clone())),
    }
}

impl NetworkReconciler {
    async fn run(mut self) {
        let mut changes = self.cache.content_changes();
        let mut retry: Option<Instant> = None;
        let mut has_applied = false;
        // The other hosts keep their sessions with this one while its server restarts.
        let public_key = self.net.public_key().await;
        self.state.send_modify(|state| state.public_key = public_key);
        loop {
            // Marked as seen before the view is read, so that any later change wakes this task.
            changes.borrow_and_update();
            let desired = self.desired_state().await;
            let is_due = retry.is_some_and(|retry| Instant::now() >= retry);
            // An earlier server may have left what no VM needs any more. An old view may lack VMs that do need it.
            let is_first = !has_applied && self.cache.has_caught_up();
            if is_first || is_due || desired != self.state.borrow().desired_state {
                has_applied = true;
                let outcome = self.net.apply(&desired).await.map_err(|error| error_chain(&error));
                if let Err(error) = &outcome {
                    tracing::warn!(%error, "failed to set up the networks of this host");
                }
                let again = match &outcome {
                    Err(_) => Some(RETRY_DELAY),
                    // Others may have changed the rules of this host since.
                    Ok(_) => (desired != DesiredNetworks::default()).then_some(REFRESH_INTERVAL),
                };
                retry = again.map(|again| Instant::now() + again);
                self.state.send_replace(NetworkApplyState {
                    desired_state: desired,
                    outcome,
                    has_loaded_rules: self.net.has_loaded_rules(),
                    has_loaded_card_rules: self.net.has_loaded_card_rules(),
                    public_key: self.net.public_key().await,
                });
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                Ok(()) = self.running.changed() => {}
                () = sleep_until(retry.unwrap_or_else(Instant::now)), if retry.is_some() => {}
            }
        }
    }

    async fn desired_state(&mut self) -> DesiredNetworks {
        let running = self.running.borrow_and_update().clone();
        let (mut desired_local, hosts) = self.cache.read(|view| {
            // Guests must not reach the server of a witness either.
            let hosts = peers::member_addresses(view).map(|(id, _, address)| (id, address.clone()));
            (
                desired_state(view, self.host, &running, &BTreeMap::new()),
                hosts.collect::<Vec<_>>(),
            )
        });
        if !desired_local.vlans.is_empty() {
            desired_local.uplink = uplink();
        }
        // A server that was started by hand may share its machine with an installed one. It leaves the rules of that one
        // alone, unless it has cards to guard.
        if !desired_local.guests.is_empty() || cgroups::root().is_ok() {
            desired_local.offline_qemus = self.cache.read(|view| offline_qemus(view, self.host, &running));
        }
        // Only tunnels and the rules for cards need the addresses of hosts.
        if desired_local.private_networks.is_empty() && desired_local.guests.is_empty() {
            return desired_local;
        }
        let mut addresses = BTreeMap::new();
        for (host, address) in hosts {
            addresses.extend(self.addresses.resolve(address).await.map(|address| (host, address)));
        }
        DesiredNetworks {
            uplink: desired_local.uplink,
            offline_qemus: desired_local.offline_qemus,
            ..self
                .cache
                .read(|view| desired_state(view, self.host, &running, &addresses))
        }
    }
}

/// What the VMs that are placed on this host, or migrate to it, need. `hosts` are the addresses of all hosts.
fn desired_state(
    view: &ClusterView,
    me: HostId,
    running: &RunningSpecs,
    hosts: &BTreeMap<HostId, IpAddr>,
) -> DesiredNetworks {
    let records = view
        .vms
        .iter()
        .filter_map(|(id, vm)| Some((*id, vm, &vm.record.as_ref()?.value)));
    let local = records.filter(|(_, vm, _)| vm.involves_host(me));
    let mut privates: BTreeMap<ShortName, PrivateNet> = BTreeMap::new();
    let mut vlans: BTreeMap<VlanId, VlanNet> = BTreeMap::new();
    let mut guests = Vec::new();
    let mut direct_card = None;
    let others = hosts.iter().filter(|(host, _)| **host != me);
    let peers: BTreeSet<IpAddr> = others.map(|(_, address)| *address).collect();
    for (id, _, record) in local {
        let running_spec = running.get(&id).map(|running_spec| &**running_spec);
        // The networks of the next start are made in advance.
        for spec in [Some(record.spec()), running_spec].into_iter().flatten() {
            let used = vlan_networks(view, me, spec).into_iter();
            vlans.extend(used.map(|network| (network.vlan, network)));
            for (name, network) in spec.nics.iter().filter_map(|nic| private_network(view, nic)) {
                privates.entry(name.clone()).or_insert_with(|| PrivateNet {
                    name: name.clone(),
                    network: network.clone(),
                    peers: peers.clone(),
                    names: BTreeMap::new(),
                });
            }
        }
        for nic in tap_nics(record.spec(), running_spec) {
            let uplink = reported_uplink(view, me, nic);
            direct_card = direct_card.or(uplink);
            let claim = match (uplink.is_some(), has_nic(running_spec, nic)) {
                (true, _) => TapClaim::Direct,
                (false, true) => TapClaim::Open,
                (false, false) => TapClaim::Planned,
            };
            guests.push((claim, nic_rules(view, id, record.spec(), nic)));
        }
    }
    add_guest_names(view, &mut privates);
    let is_encrypted = privates.values().any(|private| private.network.encrypted);
    DesiredNetworks {
        storage_addresses: storage_addresses(view, hosts, me),
        host_addresses: if guests.is_empty() {
            BTreeSet::new()
        } else {
            host_addresses(view, hosts)
        },
        direct_card: direct_card.cloned(),
        public_keys: if is_encrypted {
            public_keys(view, hosts)
        } else {
            BTreeMap::new()
        },
        lacks_wireguard: false,
        local_address: hosts.get(&me).copied(),
        private_networks: privates.into_values().collect(),
        vlans: vlans.into_values().collect(),
        uplink: None,
        guests: with_unique_taps(guests),
        offline_qemus: OfflineQemus::default(),
    }
}

/// Those of the other hosts.
fn storage_addresses(view: &ClusterView, hosts: &BTreeMap<HostId, IpAddr>, me: HostId) -> BTreeSet<IpAddr> {
    let others = hosts.keys().filter(|host| **host != me);
    let probes = others.filter_map(|host| view.port_report(*host)?.replica_probe);
    probes.map(|address| address.ip()).collect()
}

/// Gives each network the names of its VMs on all hosts.
fn add_guest_names(view: &ClusterView, privates: &mut BTreeMap<ShortName, PrivateNet>) {
    for record in view.vm_records().filter(|record| !record.is_deleted()) {
        for address in record.spec().nics.iter().filter_map(Nic::reserved_address) {
            if let Some(private) = privates.get_mut(&address.network) {
                private.names.insert(address.address, guest_name(record));
            }
        }
    }
}

fn public_keys(view: &ClusterView, hosts: &BTreeMap<HostId, IpAddr>) -> BTreeMap<IpAddr, String> {
    let keys = hosts.iter().filter_map(|(host, address)| {
        let heartbeat = view.hosts.get(host)?.heartbeat.as_ref()?;
        Some((*address, heartbeat.value.facts.wireguard_key.clone()?))
    });
    keys.collect()
}

/// The addresses at which hosts reach each other, receive the writes to replicas, and serve clients. Names for clients
/// are not looked up: they may stand for a proxy, which can be a guest.
fn host_addresses(view: &ClusterView, hosts: &BTreeMap<HostId, IpAddr>) -> BTreeSet<IpAddr> {
    let for_replicas = view
        .hosts
        .keys()
        .filter_map(|host| view.port_report(*host)?.replica_probe);
    let for_clients = view.host_records().flat_map(|record| record.addresses());
    let for_clients = for_clients.filter_map(|address| address.as_str().parse::<SocketAddr>().ok());
    let others = for_replicas.chain(for_clients).map(|address| address.ip());
    let all = hosts.values().copied().chain(others);
    // A guest without an address sends from the unspecified one.
    all.filter(|address| !address.is_unspecified()).collect()
}

/// The QEMUs of this host that have neither a user-mode card nor a disk on Ceph, and are not about to get one.
fn offline_qemus(view: &ClusterView, me: HostId, running: &RunningSpecs) -> OfflineQemus {
    let needs_network = |spec: &VmSpec| {
        let mut storage = spec.pools().into_iter().map(|pool| view.remote_storage(pool));
        storage.any(|it| matches!(it, Some(RemoteStorage::Ceph(_))))
            || spec.nics.iter().any(|nic| nic.network == NicNetwork::User)
    };
    let is_offline = |id: &VmId| {
        !view.vm_record(*id).is_some_and(|record| needs_network(record.spec()))
            && !running.get(id).is_some_and(|spec| needs_network(spec))
    };
    let placed = view.vms.iter().filter(|(_, vm)| vm.involves_host(me));
    let vms = placed.map(|(id, _)| *id).chain(running.keys().copied());
    let users = vms.filter(is_offline).filter_map(User::for_qemu);
    let uids: BTreeSet<u32> = users.map(|user| user.uid).collect();
    if uids.is_empty() {
        return OfflineQemus::default();
    }
    let reports = view.hosts.keys().filter_map(|host| view.port_report(*host));
    let ranges = reports.map(|report| (*report.replica_ports.start(), *report.replica_ports.end()));
    OfflineQemus {
        uids,
        replica_ports: ranges.collect(),
    }
}

fn has_nic(spec: Option<&VmSpec>, nic: &Nic) -> bool {
    spec.is_some_and(|spec| spec.nics.iter().any(|known| known.name == nic.name))
}

/// The network card of this host to which a card is attached instead of a bridge, by the last heartbeat.
fn reported_uplink<'a>(view: &'a ClusterView, me: HostId, nic: &Nic) -> Option<&'a InterfaceName> {
    let NicNetwork::Named(network) = &nic.network else {
        return None;
    };
    let heartbeat = view.hosts.get(&me)?.heartbeat.as_ref()?;
    view.direct_uplink(view.host_record(me)?.name(), &heartbeat.value.facts, network)
}

/// The claim of a card to the rules for the name of its tap, strongest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TapClaim {
    Open,
    Planned,
    /// Its link is in a namespace with rules of its own, and leaves the name free. It needs these once there is a bridge.
    Direct,
}

/// Users can find card names that give the same tap name, and nft would refuse all rules of the host for that. The card
/// that has the tap keeps its rules. The other one cannot get a tap.
fn with_unique_taps(mut guests: Vec<(TapClaim, GuestNic)>) -> Vec<GuestNic> {
    let mut strongest: BTreeMap<String, TapClaim> = BTreeMap::new();
    for (claim, guest) in &guests {
        let known = strongest.entry(guest.tap.clone()).or_insert(*claim);
        *known = (*known).min(*claim);
    }
    guests.retain(|(claim, guest)| strongest.get(&guest.tap) == Some(claim) && strongest.remove(&guest.tap).is_some());
    guests.into_iter().map(|(_, guest)| guest).collect()
}

/// The cards of a VM that have taps. Those of its QEMU stay as they are until they are removed or QEMU ends, whatever
/// the record says by now.
fn tap_nics<'a>(desired: &'a VmSpec, running_spec: Option<&'a VmSpec>) -> Vec<&'a Nic> {
    let has_tap = |nic: &&Nic| nic.network != NicNetwork::User;
    let present = running_spec
        .into_iter()
        .flat_map(|running_spec| &running_spec.nics)
        .filter(has_tap);
    let mut cards: Vec<&Nic> = present.collect();
    for nic in desired.nics.iter().filter(has_tap) {
        if cards.iter().all(|present| present.name != nic.name) {
            cards.push(nic);
        }
    }
    cards
}

/// The input for the firewall rules of one NIC.
fn nic_rules(view: &ClusterView, vm: VmId, spec: &VmSpec, nic: &Nic) -> GuestNic {
    let is_private = match &nic.network {
        // The network of a VM that ends may have been deleted.
        NicNetwork::Named(name) => view
            .networks
            .get(name)
            .is_none_or(|network| network.value.as_private().is_some()),
        NicNetwork::Bridge(_) | NicNetwork::User => false,
    };
    // The address of a VM that ends may belong to another one by now.
    let is_own = |address: &NetworkAddress| view.addresses.get(address).is_none_or(|owner| owner.value == vm);
    let address = nic.reserved_address().filter(is_own).map(|reserved| reserved.address);
    let private = private_network(view, nic);
    let gateway = private.map(|(_, private)| private.gateway());
    GuestNic {
        tap: tap_name(vm, &nic.name),
        mac: nic.mac,
        name: spec.name.clone(),
        is_private,
        address: private
            .zip(address)
            .map(|((_, private), address)| (private.number, address)),
        bandwidth_mb: nic.bandwidth_mb,
        ports: exposed::incoming_rules(spec, gateway),
        outgoing: spec.allowed_outgoing.clone(),
        has_udp_port: spec.exposed_ports.iter().any(|exposed| exposed.udp),
        any_mac: nic.any_mac,
        vlans: nic.vlans.clone(),
        extra_addresses: nic
            .shared_addresses()
            .filter(is_own)
            .map(|shared| shared.address)
            .collect(),
    }
}

/// The addresses of hosts, some of which are known by name only, and when they were looked up.
#[derive(Debug, Default)]
pub(super) struct AddressCache(BTreeMap<Address, (Option<IpAddr>, Instant)>);

impl AddressCache {
    pub async fn resolve(&mut self, address: Address) -> Option<IpAddr> {
        let last = self.0.get(&address).copied();
        if let Some((known, at)) = last {
            // A host may get another address from its router.
            let lasts = if known.is_some() { REFRESH_INTERVAL } else { RETRY_DELAY };
            if at.elapsed() < lasts {
                return known;
            }
        }
        let known = last.and_then(|(known, _)| known);
        let resolved = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(address.as_str())).await;
        let found: Vec<IpAddr> = match resolved {
            Ok(Ok(found)) => found.map(|found| found.ip()).collect(),
            _ => Vec::new(),
        };
        if found.is_empty() && last.is_none_or(|(known, _)| known.is_some()) {
            tracing::warn!(%address, "cannot resolve the address of a host: it might be unreachable on private networks");
        }
        // A name may have several addresses, in any order. Changing the tunnel each time would interrupt VMs.
        let found = known
            .filter(|known| found.is_empty() || found.contains(known))
            .or(found.first().copied());
        self.0.insert(address.clone(), (found, Instant::now()));
        found
    }
}

#[cfg(test)]
mod tests;

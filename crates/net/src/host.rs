//! Gives one host the links, rules and name servers that its VMs need.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use plasmavmc_types::ShortName;
use serde_json::Value;
use tokio::fs;

use crate::host_addresses::{DELETE_CARD_TABLE, card_ruleset};
use crate::links::{ObservedLinks, VXLAN_OVERHEAD_IPV6, connect_vlans, fdb_batch, read_fdb};
use crate::program::{BRIDGE, IP, NFT};
use crate::routing::Routing;
use crate::rules::nft_ruleset;
use crate::{DesiredNetworks, NetError, NetworkReport, dnsmasq, firewall, transparent, wireguard};

/// Contains 1 if firewalls see packets that only pass a bridge. Docker turns this on.
const BRIDGE_NETFILTER_SYSCTL: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";

/// The part of this host's network that this crate manages. Everything happens in the network namespace of the calling
/// thread.
#[derive(Debug)]
pub struct HostNetwork {
    state_dir: PathBuf,
    is_first_apply: bool,
    has_loaded_rules: bool,
    has_loaded_card_rules: bool,
}

impl HostNetwork {
    /// `state_dir` is an absolute path of a directory for the files of this crate. On a host without users of ours, dnsmasq
    /// has to be able to read it after it has given up its rights.
    pub fn new(state_dir: PathBuf) -> Self {
        Self {
            state_dir,
            is_first_apply: true,
            has_loaded_rules: false,
            has_loaded_card_rules: false,
        }
    }

    /// Reconciles links, rules and name servers. Call it before a VM gets its taps, after one has stopped, and once a
    /// minute, because others may remove what was applied. `systemctl restart nftables`, for example, deletes all rules
    /// on the host, so VMs would lose NAT and could spoof addresses.
    ///
    /// Links that are already correct are kept, even if an earlier server created them. The host forwards guest packets
    /// while a network needs NAT.
    pub async fn apply(&mut self, desired: &DesiredNetworks) -> Result<NetworkReport, NetError> {
        // After an error nobody knows what was done, so the next call counts as the first one again.
        let is_first = std::mem::replace(&mut self.is_first_apply, true);
        self.has_loaded_rules = false;
        self.has_loaded_card_rules = false;
        let applied = self.apply_changes(desired, is_first).await?;
        self.is_first_apply = false;
        Ok(applied)
    }

    /// Whether the last call of [`Self::apply`] has loaded the rules, even if a later step has failed.
    pub fn has_loaded_rules(&self) -> bool {
        self.has_loaded_rules
    }

    /// The same for the rules of guests without a bridge.
    pub fn has_loaded_card_rules(&self) -> bool {
        self.has_loaded_card_rules
    }

    /// The public key of this host for encrypted networks, once it has had one.
    pub async fn public_key(&self) -> Option<String> {
        wireguard::public_key(&self.state_dir).await
    }

    /// Returns a warning if it fails. A link that exists then keeps working with the peers that it has.
    async fn set_up_encryption(
        &self,
        desired: &mut DesiredNetworks,
        observed: &ObservedLinks,
        refused: &mut BTreeMap<ShortName, String>,
    ) -> Option<String> {
        let why = self.connect_wireguard(desired, observed).await.err()?;
        if !desired.wireguard_link().is_some_and(|link| observed.has_link(&link)) {
            desired.lacks_wireguard = true;
            refused.extend(
                desired
                    .encrypted_networks()
                    .map(|network| (network.name.clone(), why.clone())),
            );
        }
        Some(format!("VMs in encrypted networks might not reach other hosts: {why}"))
    }

    async fn connect_wireguard(&self, desired: &DesiredNetworks, observed: &ObservedLinks) -> Result<(), String> {
        let Some(first) = desired.encrypted_networks().next() else {
            return Ok(());
        };
        let Some(IpAddr::V4(local)) = desired.local_address else {
            return Err("encryption needs hosts that reach each other over IPv4".to_owned());
        };
        let mtu = first.network.guest_mtu(observed.guest_mtu(desired)) + VXLAN_OVERHEAD_IPV6;
        let exists = observed.has_link(&wireguard::link_name(local));
        let connected = wireguard::connect(&self.state_dir, desired, local, mtu, exists).await;
        connected.map_err(|error| format!("cannot set up WireGuard: {}", error.message_with_causes()))
    }

    /// These rules need Linux 5.16, as macvtaps do. They are loaded alone, so that an older kernel still has the others.
    /// Returns a warning if it fails.
    async fn guard_direct_cards(&mut self, desired: &DesiredNetworks, observed: &ObservedLinks) -> Option<String> {
        let loaded = load_card_rules(&self.state_dir.join("cards.nft"), desired, observed).await;
        self.has_loaded_card_rules = loaded.is_ok();
        let error = loaded.err()?.message_with_causes();
        Some(format!(
            "cannot load the firewall rules for VMs without a bridge: {error}"
        ))
    }

    async fn apply_changes(&mut self, desired: &DesiredNetworks, is_first: bool) -> Result<NetworkReport, NetError> {
        // This file exists as long as something of ours may be on the host. Without it, a host whose VMs need nothing
        // needs no rights and no programs.
        let file = self.state_dir.join("rules.nft");
        let has_cards = !desired.private_networks.is_empty() || !desired.guests.is_empty();
        let is_needed = has_cards || !desired.offline_qemus.uids.is_empty();
        if !is_needed && !file.exists() {
            return Ok(NetworkReport::default());
        }
        let observed = ObservedLinks::read().await?;
        let (mut desired, mut refused) = split_refused_networks(desired, &observed);
        let mut warnings = observed.connectivity_warnings(&desired);

        // The rules come before the links, so that no guest sends a packet without them.
        let created = fs::create_dir_all(&self.state_dir).await;
        created.map_err(NetError::file_io("create", &self.state_dir))?;
        warnings.extend(self.set_up_encryption(&mut desired, &observed, &mut refused).await);
        let leftovers = observed.leftover_bridges(&desired);
        let has_nat = desired.private_networks.iter().any(|network| network.network.internet);
        let routing = Routing::observe(&self.state_dir, has_nat);
        routing
            .disable_stale_forwarding(&self.state_dir)
            .map_err(NetError::file_io("write", &self.state_dir))?;
        let mtu = observed.guest_mtu(&desired);
        let rules = nft_ruleset(&desired, &leftovers, &routing, mtu);
        warnings.extend(route_udp_answers(&desired, &file, &rules).await);
        let written = fs::write(&file, rules).await;
        written.map_err(NetError::file_io("write", &file))?;
        NFT.run(&["-f", &file.to_string_lossy()], "").await?;
        self.has_loaded_rules = true;
        warnings.extend(self.guard_direct_cards(&desired, &observed).await);
        dnsmasq::stop_unused(&self.state_dir, &desired, &observed).await?;
        IP.run(&["-batch", "-"], &observed.ip_batch(&desired, mtu)).await?;
        refused.extend(connect_vlans(&observed, &desired).await?);
        if !is_needed && leftovers.is_empty() {
            let removed = fs::remove_file(&file).await;
            removed.map_err(NetError::file_io("remove", &file))?;
        }
        warnings.extend(lan_bridge_warnings(&desired, &observed).await?);
        if desired.private_networks.is_empty() {
            return Ok(NetworkReport {
                mtu: 0,
                refused,
                warnings,
            });
        }

        let batch = fdb_batch(&desired, &read_fdb().await?);
        BRIDGE.run(&["-batch", "-"], &batch).await?;
        if has_nat && let Err(error) = routing.enable_forwarding() {
            warnings.push(format!(
                "VMs in private networks cannot reach the internet because IP forwarding could \
                 not be enabled ({error}): set net.ipv4.ip_forward=1 in /etc/sysctl.d"
            ));
        }
        for network in &desired.private_networks {
            let mtu = network.network.guest_mtu(mtu);
            if let Err(error) = dnsmasq::serve_network(&self.state_dir, &desired, network, mtu, is_first).await {
                let (name, error) = (&network.name, error.message_with_causes());
                warnings.push(format!("VMs in network {name} have no DNS or DHCP: {error}"));
            }
            warnings.extend(dnsmasq::account_warning(&self.state_dir, network).await);
        }
        warnings.extend(firewall_warnings(&desired).await?);
        Ok(NetworkReport { mtu, refused, warnings })
    }
}

/// `file` exists as long as the table may exist.
async fn load_card_rules(file: &Path, desired: &DesiredNetworks, observed: &ObservedLinks) -> Result<(), NetError> {
    let cards = observed.direct_cards(desired);
    if !cards.is_empty() {
        let written = fs::write(file, card_ruleset(&cards, &desired.host_addresses)).await;
        written.map_err(NetError::file_io("write", file))?;
        NFT.run(&["-f", &file.to_string_lossy()], "").await?;
    } else if file.exists() {
        NFT.run(&["-f", "-"], DELETE_CARD_TABLE).await?;
        fs::remove_file(file).await.map_err(NetError::file_io("remove", file))?;
    }
    Ok(())
}

/// What the host's own firewall drops of VMs on the bridges of the administrator.
async fn lan_bridge_warnings(desired: &DesiredNetworks, observed: &ObservedLinks) -> Result<Vec<String>, NetError> {
    let bridges = observed.lan_bridges(desired);
    if bridges.is_empty() || !std::fs::read_to_string(BRIDGE_NETFILTER_SYSCTL).is_ok_and(|text| text.trim() == "1") {
        return Ok(Vec::new());
    }
    let ruleset: Value = NFT.read_json(&["--json", "list", "ruleset"]).await?;
    Ok(firewall::bridge_warnings(&ruleset, &bridges))
}

/// What the host's own firewall drops of private networks.
async fn firewall_warnings(desired: &DesiredNetworks) -> Result<Vec<String>, NetError> {
    let ruleset: Value = NFT.read_json(&["--json", "list", "ruleset"]).await?;
    let mut warnings = firewall::ruleset_warnings(&ruleset);
    if desired.wireguard_link().is_some() {
        warnings.extend(firewall::wireguard_warnings(&ruleset));
    }
    Ok(warnings)
}

/// Does nothing unless the new rules or those in `file` have the mark. Returns a warning if it fails.
async fn route_udp_answers(desired: &DesiredNetworks, file: &Path, rules: &str) -> Option<String> {
    let before = fs::read_to_string(file).await.unwrap_or_default();
    if ![&before, rules].iter().any(|rules| rules.contains(transparent::MARK)) {
        return None;
    }
    let error = transparent::route_answers(desired).await.err()?.message_with_causes();
    Some(format!("VMs on this host cannot answer at exposed UDP ports: {error}"))
}

/// Separates the networks that this host cannot have, and says why.
fn split_refused_networks(
    desired: &DesiredNetworks,
    observed: &ObservedLinks,
) -> (DesiredNetworks, BTreeMap<ShortName, String>) {
    let mut desired = desired.clone();
    let mut refused = BTreeMap::new();
    desired
        .private_networks
        .retain(|network| match observed.subnet_conflict(&network.network) {
            None => true,
            Some(reason) => {
                refused.insert(network.name.clone(), reason);
                false
            }
        });
    (desired, refused)
}

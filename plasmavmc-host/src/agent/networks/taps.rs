//! Connects the network cards of VMs: to a bridge of this host, or directly to its network card.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use plasmavmc_kvm::tap;
use plasmavmc_net::{Macvtap, connect_trunk};
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{InterfaceName, Nic, NicNetwork, ShortName, VmId, VmSpec};

use super::{HostNetworks, NetworkError};
use crate::agent::inventory;
use crate::agent::prepare::StartError;

impl HostNetworks {
    /// Opens the taps of all cards of a VM that need one. If one fails, nothing is left behind.
    pub async fn open_taps(&self, vm: VmId, spec: &VmSpec) -> Result<BTreeMap<ShortName, Vec<OwnedFd>>, StartError> {
        let mut taps = BTreeMap::new();
        for nic in &spec.nics {
            let queues = self.open_nic(vm, spec, nic).await?;
            if !queues.is_empty() {
                taps.insert(nic.name.clone(), queues);
            }
        }
        Ok(taps)
    }

    /// Opens the taps of one card, one per queue; none if the card needs none.
    pub async fn open_nic(&self, vm: VmId, spec: &VmSpec, nic: &Nic) -> Result<Vec<OwnedFd>, StartError> {
        if nic.network == NicNetwork::User {
            return Ok(Vec::new());
        }
        let Some(card) = self.direct_uplink(nic) else {
            // Before the tap exists, because it keeps the frames that arrive.
            let rules = self.wait_for_rules(vm, &nic.name).await;
            let bridges = self.cache.read(|view| view.bridges_on(self.host));
            let queues = tap::open_nic(nic, vm, &bridges)?;
            // The error of the tap says more, for example to a server that is not root.
            rules?;
            if !nic.vlans.is_empty() {
                let connected = connect_trunk(&tap::tap_name(vm, &nic.name), &nic.vlans).await;
                connected.map_err(|error| NetworkError::Failed(error_chain(&error)))?;
            }
            return Ok(queues);
        };
        if nic.needs_bridge() {
            return Err(NetworkError::NoBridge(nic.name.clone()).into());
        }
        let direct = Macvtap {
            card: card.clone(),
            tap: tap::tap_name(vm, &nic.name),
            mac: nic.mac,
            queues: nic.queues,
            bandwidth_mb: nic.bandwidth_mb,
            ports: spec.allowed_ports.clone(),
            outgoing: spec.allowed_outgoing.clone(),
        };
        let rules = self.wait_for_uplink_rules(&card, &nic.name).await;
        let opened = direct.open().await;
        let queues = opened.map_err(|source| StartError::Uplink { card, source })?;
        rules?;
        Ok(queues)
    }

    /// Checks that the bandwidth limit and allowed ports of a NIC can change while it is in use. Rules of a bridged NIC
    /// are replaced at once. Those of a direct link are in a separate namespace, which cannot be entered later.
    pub fn check_rules_updatable(&self, nic: &Nic) -> Result<(), StartError> {
        match self.direct_uplink(nic) {
            Some(card) => Err(StartError::DirectlyAttached { card }),
            None => Ok(()),
        }
    }

    /// The network card of this host for a VM whose network has no bridge here. Looks at the links as they are now, not
    /// as the last heartbeat reported them.
    fn direct_uplink(&self, nic: &Nic) -> Option<InterfaceName> {
        let NicNetwork::Named(network) = &nic.network else {
            return None;
        };
        let facts = inventory::detect_links();
        self.cache.read(|view| {
            let record = view.hosts.get(&self.host)?.record.as_ref()?;
            view.direct_uplink(record.value.name(), &facts, network).cloned()
        })
    }
}

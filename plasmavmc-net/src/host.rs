//! Gives one host the links, rules and name servers that its VMs need.

use std::collections::BTreeMap;
use std::path::PathBuf;

use plasmavmc_types::ShortName;
use serde_json::Value;
use tokio::fs;

use crate::links::{Seen, bridge_batch, connect, forwards};
use crate::program::{BRIDGE, IP, NFT};
use crate::routing::Routing;
use crate::rules::rules;
use crate::{Applied, NetError, Wanted, firewall, names};

/// Contains 1 if firewalls see packets that only pass a bridge. Docker turns this on.
const BRIDGES_FILTERED: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";

/// The network of this host, as far as it is ours. Everything happens in the network namespace of the calling thread.
#[derive(Debug)]
pub struct Host {
    state: PathBuf,
    is_first: bool,
}

impl Host {
    /// `state` is an absolute path of a directory for the files of this crate. dnsmasq has to be able to read it after
    /// it has given up its rights.
    pub fn new(state: PathBuf) -> Self {
        Self { state, is_first: true }
    }

    /// Makes links, rules and name servers match. Call it before a VM gets its taps, after one has ended, and once a
    /// minute: others may remove what was applied. `systemctl restart nftables`, for example, deletes all rules on the
    /// host, and VMs would have no way out and could pretend to be others.
    ///
    /// Links that are as they should be stay as they are, also if an earlier server made them. The host forwards
    /// the packets of guests while a network needs a way out.
    pub async fn apply(&mut self, wanted: &Wanted) -> Result<Applied, NetError> {
        // After an error nobody knows what was done, so the next call counts as the first one again.
        let is_first = std::mem::replace(&mut self.is_first, true);
        let applied = self.change(wanted, is_first).await?;
        self.is_first = false;
        Ok(applied)
    }

    async fn change(&self, wanted: &Wanted, is_first: bool) -> Result<Applied, NetError> {
        // This file exists as long as something of ours may be on the host. Without it, a host whose VMs need nothing
        // needs no rights and no programs.
        let file = self.state.join("rules.nft");
        let is_needed = !wanted.privates.is_empty() || !wanted.guests.is_empty();
        if !is_needed && !file.exists() {
            return Ok(Applied::default());
        }
        let seen = Seen::look().await?;
        let (wanted, mut refused) = split(wanted, &seen);
        let mut warnings = seen.warnings(&wanted);

        // The rules come before the links, so that no guest sends a packet without them.
        let created = fs::create_dir_all(&self.state).await;
        created.map_err(NetError::file("create", &self.state))?;
        let leftovers = seen.leftovers(&wanted);
        let has_nat = wanted.privates.iter().any(|network| network.network.internet);
        let routing = Routing::look(&self.state, has_nat);
        routing
            .retire(&self.state)
            .map_err(NetError::file("write", &self.state))?;
        let written = fs::write(&file, rules(&wanted, &leftovers, &routing)).await;
        written.map_err(NetError::file("write", &file))?;
        NFT.run(&["-f", &file.to_string_lossy()], "").await?;
        names::retire(&self.state, &wanted).await?;
        let mtu = seen.guest_mtu(&wanted);
        IP.run(&["-batch", "-"], &seen.ip_batch(&wanted, mtu)).await?;
        refused.extend(connect(&seen, &wanted).await?);
        if !is_needed && leftovers.is_empty() {
            let removed = fs::remove_file(&file).await;
            removed.map_err(NetError::file("remove", &file))?;
        }
        let bridges = seen.lan_bridges(&wanted);
        if !bridges.is_empty() && std::fs::read_to_string(BRIDGES_FILTERED).is_ok_and(|text| text.trim() == "1") {
            let ruleset: Value = NFT.read(&["--json", "list", "ruleset"]).await?;
            warnings.extend(firewall::bridge_warnings(&ruleset, &bridges));
        }
        if wanted.privates.is_empty() {
            return Ok(Applied {
                mtu: 0,
                refused,
                warnings,
            });
        }

        let batch = bridge_batch(&wanted, &forwards().await?);
        BRIDGE.run(&["-batch", "-"], &batch).await?;
        if has_nat && let Err(error) = routing.forward() {
            warnings.push(format!(
                "VMs in private networks cannot reach the internet because IP forwarding could \
                 not be enabled ({error}): set net.ipv4.ip_forward=1 in /etc/sysctl.d"
            ));
        }
        for network in &wanted.privates {
            if let Err(error) = names::serve(&self.state, &wanted, network, mtu, is_first).await {
                let (name, error) = (&network.name, error.with_causes());
                warnings.push(format!("VMs in network {name} have no DNS or DHCP: {error}"));
            }
        }
        let ruleset: Value = NFT.read(&["--json", "list", "ruleset"]).await?;
        warnings.extend(firewall::warnings(&ruleset));
        Ok(Applied { mtu, refused, warnings })
    }
}

/// Separates the networks that this host cannot have, and says why.
fn split(wanted: &Wanted, seen: &Seen) -> (Wanted, BTreeMap<ShortName, String>) {
    let mut wanted = wanted.clone();
    let mut refused = BTreeMap::new();
    wanted.privates.retain(|network| match seen.refusal(&network.network) {
        None => true,
        Some(reason) => {
            refused.insert(network.name.clone(), reason);
            false
        }
    });
    (wanted, refused)
}

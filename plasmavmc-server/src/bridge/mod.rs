//! `plasmavmc-server setup-bridge` and `remove-bridge`: add this host's NIC to the bridge `br0`, and remove it again,
//! without losing connectivity.
//!
//! The rollback is armed first (`rollback`). Then the change is applied, and kept only if the connectivity check passes
//! (`connectivity`). Only then is the persistent network configuration updated.

mod connectivity;
mod dhcpcd;
mod rollback;

use std::io;
use std::path::{Path, PathBuf};

use plasmavmc_net::NetError;
use plasmavmc_net::bridge::{
    BootConfig, BridgeChange, CardError, FileChange, LAN_BRIDGE, LinkConfig, NetworkConfigurator, card_for_bridge,
    gateway_of_link, guest_ports,
};
use plasmavmc_types::InterfaceName;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use connectivity::{ConnectivityCheck, peer_addresses};
use rollback::NetworkRollback;

use dhcpcd::Dhcpcd;
pub use rollback::run_rollback_watcher;

#[derive(Debug, thiserror::Error)]
pub enum BridgeError {
    #[error(transparent)]
    Card(#[from] CardError),
    #[error(transparent)]
    Net(#[from] NetError),
    #[error("cannot read or write {path}")]
    File { path: PathBuf, source: io::Error },
    #[error("nothing was changed: failed to start the rollback process")]
    Watcher(#[source] io::Error),
    #[error(
        "failed to get the cluster members from this host's server at {address} ({reason}): start the server first"
    )]
    Server { address: String, reason: String },
    #[error(
        "{card} is managed by NetworkManager, which would conflict with this change. Create the bridge with \
         NetworkManager instead, at the host's console, and assign any static addresses of {card} to {bridge}: nmcli \
         connection add type bridge con-name {bridge} ifname {bridge} bridge.stp no bridge.mac-address {mac} && nmcli \
         connection add type ethernet con-name {bridge}-card ifname {card} master {bridge} && nmcli connection up \
         {bridge}-card",
        bridge = LAN_BRIDGE
    )]
    NetworkManager { card: String, mac: String },
    #[error(
        "cannot add {0} to a bridge while VMs on this host use it directly: stop the VMs with a \
         network card in lan, and try again"
    )]
    InUse(String),
    #[error("VMs on this host are connected to the bridge: stop them, or migrate them to other hosts ({0})")]
    HasVms(String),
    #[error("connectivity check failed, so the network change was rolled back: {0}")]
    NoConnectivity(String),
    #[error("connectivity check timed out, so the network change was rolled back")]
    CheckTimedOut,
    #[error(
        "connectivity check failed, and the rollback also failed: run 'ip -force -batch {0}' at this host's console"
    )]
    RollbackFailed(PathBuf),
    #[error("no bridge was created by 'setup-bridge' on this host: {0} does not exist")]
    NotManaged(PathBuf),
    #[error("the network was changed, but its DHCP client was not: reboot this host before the lease expires")]
    Dhcpcd(#[source] io::Error),
}

impl BridgeError {
    /// For an operation on a file: `map_err(BridgeError::file(path))`.
    fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        |source| Self::File { path, source }
    }
}

/// What `remove-bridge` needs to know.
#[derive(Debug, Serialize, Deserialize)]
struct BridgeSetupRecord {
    card: String,
    keeper: NetworkConfigurator,
    files: Vec<FileChange>,
}

impl BridgeSetupRecord {
    fn path(config: &Config) -> PathBuf {
        config.directories.state.join("bridge.json")
    }

    fn read(path: &Path) -> Result<Self, BridgeError> {
        let text = match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(BridgeError::NotManaged(path.to_owned()));
            }
            read => read.map_err(BridgeError::file(path))?,
        };
        let made = serde_json::from_slice(&text).map_err(io::Error::from);
        made.map_err(BridgeError::file(path))
    }

    /// Saves the old contents of the files, then changes them.
    fn save_and_edit_files(&self, path: &Path) -> Result<(), BridgeError> {
        // A host that has not run a server yet has no such directory.
        let made = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        let text = made.and_then(|()| Ok(serde_json::to_vec_pretty(self)?));
        let written = text.and_then(|text| std::fs::write(path, text));
        written.map_err(BridgeError::file(path))?;
        Ok(self.files.iter().try_for_each(FileChange::apply)?)
    }
}

/// Puts the card of the default route, or the named one, into a new bridge.
pub async fn set_up(config: &Config, named: Option<&InterfaceName>, dry_run: bool) -> Result<(), BridgeError> {
    let (card, gateway) = card_for_bridge(named)?;
    let link_state = LinkConfig::read(&card).await?;
    let BootConfig { configurator, files } = BootConfig::detect(Path::new("/"), &card, &link_state)?;
    if configurator == NetworkConfigurator::NetworkManager {
        let mac = link_state.mac;
        return Err(BridgeError::NetworkManager { card, mac });
    }
    let change = link_state.plan_setup(&card);
    let made = BridgeSetupRecord {
        card,
        keeper: configurator,
        files,
    };
    if dry_run {
        print_plan(&change);
        for file in &made.files {
            println!("\nNew content of {}:\n\n{}", file.path.display(), file.new);
        }
    } else {
        let peers = peer_addresses(config).await?;
        let connectivity = ConnectivityCheck { gateway, peers };
        apply_with_rollback(config, &made.card, &change, &connectivity, LAN_BRIDGE).await?;
        let stored = made.save_and_edit_files(&BridgeSetupRecord::path(config));
        println!("added {} to bridge {LAN_BRIDGE}; connectivity check passed", made.card);
        stored?;
        for file in &made.files {
            println!("updated for the next boot: {}", file.path.display());
        }
    }
    if configurator == NetworkConfigurator::Unknown {
        println!(
            "\n\
             No supported network configuration was found for {}. To make the bridge persistent, \
             run these commands at boot:\n",
            made.card
        );
        println!("ip -batch - <<END\n{}END", change.commands);
    }
    match Dhcpcd::find(&made.card) {
        Some(_) if dry_run => println!("\ndhcpcd would be restarted on {LAN_BRIDGE}."),
        Some(client) => client.move_to(LAN_BRIDGE).await?,
        None => print_dhcp_hint(&link_state, configurator, LAN_BRIDGE),
    }
    Ok(())
}

/// Takes the card out of the bridge that [`set_up`] has made, and removes the bridge.
pub async fn remove(config: &Config, dry_run: bool) -> Result<(), BridgeError> {
    let path = BridgeSetupRecord::path(config);
    let made = BridgeSetupRecord::read(&path)?;
    let card = made.card.as_str();
    let vms = guest_ports(card).await?;
    if !vms.is_empty() {
        return Err(BridgeError::HasVms(vms.join(", ")));
    }
    let gateway = gateway_of_link(LAN_BRIDGE)?;
    let link_state = LinkConfig::read(LAN_BRIDGE).await?;
    let change = link_state.plan_removal(card);
    if dry_run {
        print_plan(&change);
        for file in &made.files {
            println!("{} would be restored", file.path.display());
        }
        return Ok(());
    }
    let peers = peer_addresses(config).await?;
    let dhcpcd = Dhcpcd::find(LAN_BRIDGE);
    apply_with_rollback(config, card, &change, &ConnectivityCheck { gateway, peers }, card).await?;
    for file in &made.files {
        if !file.revert()? {
            println!(
                "not restored, because it was modified after the bridge was created: {}",
                file.path.display()
            );
        }
    }
    std::fs::remove_file(&path).map_err(BridgeError::file(&path))?;
    println!("restored the addresses of {card}; connectivity check passed");
    match dhcpcd {
        Some(client) => client.move_to(card).await?,
        None => print_dhcp_hint(&link_state, made.keeper, card),
    }
    Ok(())
}

/// Applies a change, and rolls it back unless there is connectivity through this link.
async fn apply_with_rollback(
    config: &Config,
    card: &str,
    change: &BridgeChange,
    connectivity: &ConnectivityCheck,
    link: &str,
) -> Result<(), BridgeError> {
    let undo = NetworkRollback::arm(&config.directories.run, &change.undo).await?;
    let failure = match plasmavmc_net::bridge::apply_commands(&change.commands).await {
        Ok(true) => connectivity
            .find_unreachable(link)
            .await
            .map(BridgeError::NoConnectivity),
        Ok(false) => Some(BridgeError::InUse(card.to_owned())),
        Err(error) => Some(error.into()),
    };
    match failure {
        None => undo.disarm(),
        Some(failure) => {
            undo.trigger().await?;
            Err(failure)
        }
    }
}

fn print_plan(change: &BridgeChange) {
    println!("ip -batch - <<END\n{}END", change.commands);
    println!("\nRollback commands, run if connectivity is lost:\n");
    println!("ip -force -batch - <<END\n{}END", change.undo);
}

/// DHCP clients notice that an address moved to another link only when they start.
fn print_dhcp_hint(link_state: &LinkConfig, keeper: NetworkConfigurator, link: &str) {
    if link_state.uses_dhcp {
        let remedy = match keeper {
            NetworkConfigurator::Networkd => "run 'systemctl restart systemd-networkd'",
            _ => "reboot this host",
        };
        println!(
            "\n\
             The address is assigned by DHCP. To renew it on {link}, {remedy} before the lease \
             expires."
        );
    }
}

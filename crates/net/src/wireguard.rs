//! The WireGuard link that carries the tunnels of encrypted networks.
//!
//! ```text
//!   pn7 --- px7 (VXLAN) --- pw0a4d000a --- UDP 50051 --- the same link of every other host
//! ```
//! The tunnel runs between IPv6 addresses that exist only on these links, and that follow from the addresses of the hosts.
//! Each host makes its own key, and the others learn the public half from its heartbeat.
//!
//! Must never happen: a packet of an encrypted network is sent or accepted outside of this link.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use plasmavmc_types::WIREGUARD_PORT;
use tokio::fs::{self, OpenOptions};
use tokio::io::AsyncWriteExt;

use crate::program::{IP, WG, WIREGUARD_GO};
use crate::{DesiredNetworks, NetError};

pub const LINK_PREFIX: &str = "pw";
/// A unique local /96.
const INNER_PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd70, 0x6c76, 0x6d63, 0, 0, 0, 0, 0);
const PRIVATE_KEY_FILE: &str = "wireguard.key";
const PUBLIC_KEY_FILE: &str = "wireguard.pub";

/// Any machine in the LAN can announce a better route to the inner addresses.
pub fn nft_chain() -> String {
    format!(
        "table inet plasmavmc {{
    chain only_encrypted {{
        type filter hook postrouting priority filter; policy accept;
        ip6 daddr {INNER_PREFIX}/96 oifname != \"{LINK_PREFIX}*\" oifname != \"lo\" counter drop
    }}
}}
"
    )
}

/// The address of a host on its link.
pub fn inner_address(host: IpAddr) -> Option<IpAddr> {
    let IpAddr::V4(host) = host else { return None };
    Some(Ipv6Addr::from_bits(INNER_PREFIX.to_bits() | u128::from(host.to_bits())).into())
}

pub fn is_inner_address(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.to_bits() >> 32 == INNER_PREFIX.to_bits() >> 32)
}

/// The address is in the name, so a host that gets another address gets a new link.
pub fn link_name(local: Ipv4Addr) -> String {
    format!("{LINK_PREFIX}{:08x}", local.to_bits())
}

pub fn is_link_name(name: &str) -> bool {
    let bits = name
        .strip_prefix(LINK_PREFIX)
        .and_then(|hex| u32::from_str_radix(hex, 16).ok());
    bits.is_some_and(|bits| link_name(bits.into()) == name)
}

/// The public key of this host, if it has made one.
pub async fn public_key(state: &Path) -> Option<String> {
    let text = fs::read_to_string(state.join(PUBLIC_KEY_FILE)).await.ok()?;
    Some(text.trim().to_owned()).filter(|key| is_key(key))
}

fn is_key(text: &str) -> bool {
    let is_base64 = |letter: u8| letter.is_ascii_alphanumeric() || b"+/".contains(&letter);
    text.strip_suffix('=')
        .is_some_and(|key| key.len() == 43 && key.bytes().all(is_base64))
}

async fn private_key(state: &Path) -> Result<String, NetError> {
    let (private, public) = (state.join(PRIVATE_KEY_FILE), state.join(PUBLIC_KEY_FILE));
    if let (Some(_), Ok(key)) = (public_key(state).await, fs::read_to_string(&private).await)
        && is_key(key.trim())
    {
        return Ok(key);
    }
    let key = WG.run(&["genkey"], "").await?;
    let write = async {
        let mut options = OpenOptions::new();
        let mut file = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&private)
            .await?;
        file.write_all(key.as_bytes()).await?;
        file.flush().await
    };
    write.await.map_err(NetError::file_io("write", &private))?;
    let written = fs::write(&public, WG.run(&["pubkey"], &key).await?).await;
    written.map(|()| key).map_err(NetError::file_io("write", &public))
}

/// The input of `wg syncconf`.
fn configuration(private_key: &str, desired: &DesiredNetworks) -> String {
    let keys = desired.public_keys.iter();
    let peers = keys.filter(|(address, key)| Some(**address) != desired.local_address && is_key(key));
    let peers = peers.filter_map(|(address, key)| {
        let inner = inner_address(*address)?;
        Some(format!(
            "[Peer]\nPublicKey = {key}\nEndpoint = {address}:{WIREGUARD_PORT}\nAllowedIPs = {inner}/128\n"
        ))
    });
    let interface = format!(
        "[Interface]\nPrivateKey = {}\nListenPort = {WIREGUARD_PORT}\n",
        private_key.trim()
    );
    interface + &peers.collect::<String>()
}

/// Creates the link unless it `exists`, and gives it the present peers. Their sessions go on.
pub async fn connect(
    state: &Path,
    desired: &DesiredNetworks,
    local: Ipv4Addr,
    mtu: u32,
    exists: bool,
) -> Result<(), NetError> {
    let (link, key) = (link_name(local), private_key(state).await?);
    // As in wg-quick, a program stands in if the kernel has no WireGuard. It ends when its link is deleted.
    if !exists
        && IP
            .run(&["link", "add", "name", &link, "type", "wireguard"], "")
            .await
            .is_err()
    {
        WIREGUARD_GO.run(&[&link], "").await?;
    }
    WG.run(&["syncconf", &link, "/dev/stdin"], &configuration(&key, desired))
        .await?;
    // Many hosts have IPv6 turned off for new links.
    let switch = Path::new("/proc/sys/net/ipv6/conf").join(&link).join("disable_ipv6");
    std::fs::write(&switch, "0").map_err(NetError::file_io("enable IPv6 in", &switch))?;
    let mut batch = format!("link set dev {link} mtu {mtu} up\n");
    batch.extend(inner_address(local.into()).map(|inner| format!("address replace {inner}/96 dev {link} nodad\n")));
    IP.run(&["-batch", "-"], &batch).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::sample;

    #[test]
    fn only_other_hosts_with_a_valid_key_are_peers() {
        let key = format!("{}=", "A".repeat(43));
        let keys = [
            (1, key.clone()),
            (2, key.clone()),
            (3, format!("{key}\nAllowedIPs = 0.0.0.0/0")),
        ];
        let desired = DesiredNetworks {
            public_keys: keys.map(|(last, key)| ([10, 77, 0, last].into(), key)).into(),
            ..sample()
        };
        let text = configuration("secret", &desired);
        assert!(
            text.matches("[Peer]").count() == 1 && text.ends_with("AllowedIPs = fd70:6c76:6d63::a4d:2/128\n"),
            "{text}"
        );
    }
}

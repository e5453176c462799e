//! Taps: the host's ends of network cards on a bridge. We open them for QEMU, which may not open them itself.
//!
//! ```text
//!   guest's card --- QEMU --- descriptor (one a queue) --- tap "pv0123456789ab" --- bridge
//! ```
//! A tap is not persistent: it exists as long as one of its descriptors is open. So nothing remains of it when its QEMU
//! has ended, however it ended, and no cleanup is needed. Our own descriptors are copies, which are closed when the VM
//! has been started.
//!
//! Must never happen: a card joins the tap of another VM because the names collide (the first queue requires that the
//! tap does not exist yet); a bridge changes its own address or MTU because a tap was added.
//!
//! All of this happens in the network namespace of the calling thread, and waits only for the kernel.

mod sys;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use plasmavmc_types::{BridgeName, Nic, NicNetwork, ShortName, VmId};
use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use crate::argv::{fnv1a_hash, tap_count};

/// Maps each cluster network that this host is connected to, to its bridge on this host.
pub type NetworkBridges = BTreeMap<ShortName, BridgeName>;

/// The prefix of a tap's name, before the digits.
const NAME_PREFIX: &str = "pv";
/// With the prefix, the name stays within the maximum of 15 bytes.
const NAME_HASH_DIGITS: usize = 12;
/// The first byte of a tap's own MAC address. A bridge uses the lowest address of its ports as its own, and this one is
/// higher than that of every real card.
const MAC_FIRST_BYTE: u8 = 0xfe;
const TUN_DEVICE: &str = "/dev/net/tun";

#[derive(Debug, thiserror::Error)]
pub enum TapError {
    #[error("{TUN_DEVICE} not found: load the module (modprobe tun)")]
    NoTun {
        #[source]
        source: std::io::Error,
    },
    #[error(
        "no permission to {action}: bridges require CAP_NET_ADMIN (AmbientCapabilities=CAP_NET_ADMIN in the systemd \
         unit) and read-write access to {TUN_DEVICE}; a card on network user requires neither"
    )]
    NotPermitted {
        action: String,
        #[source]
        source: std::io::Error,
    },
    #[error("network {network} not found: create it, or remove the network card")]
    NoSuchNetwork { network: ShortName },
    #[error(
        "bridge {bridge} not found on this host: set it up on a wired network card, or move the VM's card to another network"
    )]
    NoSuchBridge { bridge: BridgeName },
    #[error("{bridge} is not a bridge: specify a bridge")]
    NotABridge { bridge: BridgeName },
    /// The existing interface is this VM's own tap, or an unrelated one.
    #[error(
        "network interface {tap} already exists: is network card {nic} in use by a QEMU process that is still exiting?"
    )]
    NameTaken { tap: String, nic: ShortName },
    #[error("cannot {action}")]
    Io {
        action: String,
        #[source]
        source: std::io::Error,
    },
}

/// The name of a card's tap. It is always the same, so that users and firewall rules can find it. It is derived from
/// the card's name, not from its index, which changes when another card is unplugged.
pub fn tap_name(vm: VmId, nic: &ShortName) -> String {
    // FNV-1a: every version of this program has to compute the same value. Users can find collisions, so the rules of a host
    // leave out the second card, and its tap cannot be created.
    let hash = fnv1a_hash(&format!("{vm}/{nic}"));
    let digits = format!("{hash:016x}");
    format!("{NAME_PREFIX}{}", &digits[..NAME_HASH_DIGITS])
}

/// Opens the taps of a card, one per queue; none if the card needs none. If one fails, nothing is left behind.
pub fn open_nic(nic: &Nic, vm: VmId, networks: &NetworkBridges) -> Result<Vec<OwnedFd>, TapError> {
    let bridge = match &nic.network {
        NicNetwork::User => return Ok(Vec::new()),
        NicNetwork::Bridge(bridge) => bridge,
        NicNetwork::Named(network) => networks.get(network).ok_or_else(|| TapError::NoSuchNetwork {
            network: network.clone(),
        })?,
    };
    let control = control_socket()?;
    if let Err(errno) = name_to_index(&control, bridge.as_str()) {
        return Err(match errno {
            Errno::NODEV => TapError::NoSuchBridge { bridge: bridge.clone() },
            errno => tap_error(format!("look up bridge {bridge}"), errno),
        });
    }
    let tap = tap_name(vm, &nic.name);
    let queues = open_queues(&tap, nic)?;
    // From here on only the descriptors keep the tap: an error drops them, and the tap disappears.
    attach_to_bridge(&control, &tap, nic, bridge)?;
    Ok(queues)
}

fn open_queues(tap: &str, nic: &Nic) -> Result<Vec<OwnedFd>, TapError> {
    let queues = tap_count(nic);
    let options = |first| sys::TapQueueOptions {
        first,
        multiqueue: queues > 1,
    };
    (0..queues)
        .map(|number| {
            let queue = open_tun()?;
            match sys::attach_tap_queue(&queue, tap, options(number == 0)) {
                Ok(()) => Ok(queue),
                // The kernel returns EINVAL if the existing interface is not a tap.
                Err(Errno::BUSY | Errno::INVAL) => Err(TapError::NameTaken {
                    tap: tap.to_owned(),
                    nic: nic.name.clone(),
                }),
                Err(errno) => Err(tap_error(format!("create tap {tap}"), errno)),
            }
        })
        .collect()
}

fn open_tun() -> Result<OwnedFd, TapError> {
    use rustix::fs::{Mode, OFlags};
    match rustix::fs::open(
        TUN_DEVICE,
        OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK,
        Mode::empty(),
    ) {
        Ok(tun) => Ok(tun),
        Err(errno @ (Errno::NOENT | Errno::NODEV | Errno::NXIO)) => Err(TapError::NoTun { source: errno.into() }),
        Err(errno) => Err(tap_error(format!("open {TUN_DEVICE}"), errno)),
    }
}

/// Any socket works: the kernel uses it only to select the network namespace.
fn control_socket() -> Result<OwnedFd, TapError> {
    rustix::net::socket_with(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None)
        .map_err(|errno| tap_error("open a socket".to_owned(), errno))
}

/// Sets the tap's address and MTU, adds it to the bridge and brings it up, in this order, so that the bridge never sees
/// another address or MTU.
fn attach_to_bridge(control: &OwnedFd, tap: &str, nic: &Nic, bridge: &BridgeName) -> Result<(), TapError> {
    let doing = |action: &str| {
        let action = format!("{action} tap {tap}");
        move |errno| tap_error(action, errno)
    };
    let mut address = nic.mac.bytes();
    // This must not be the guest's own address, which the bridge has to find behind the tap.
    address[0] = if address[0] == MAC_FIRST_BYTE {
        MAC_FIRST_BYTE - 4
    } else {
        MAC_FIRST_BYTE
    };
    sys::set_mac_address(control, tap, address).map_err(doing("set the MAC address of"))?;
    let mtu = sys::mtu(control, bridge.as_str()).map_err(doing("read the bridge MTU for"))?;
    match sys::set_mtu(control, tap, mtu) {
        // Every MTU of a bridge is valid for a tap; that of a loopback interface is not.
        Err(Errno::INVAL) => return Err(TapError::NotABridge { bridge: bridge.clone() }),
        done => done.map_err(doing("set the MTU of"))?,
    }
    let index = name_to_index(control, tap).map_err(doing("find"))?;
    match sys::add_to_bridge(control, bridge.as_str(), index) {
        Ok(()) => {}
        Err(Errno::OPNOTSUPP | Errno::INVAL) => return Err(TapError::NotABridge { bridge: bridge.clone() }),
        Err(Errno::NODEV) => return Err(TapError::NoSuchBridge { bridge: bridge.clone() }),
        Err(errno) => return Err(tap_error(format!("attach tap {tap} to bridge {bridge}"), errno)),
    }
    sys::bring_up(control, tap).map_err(doing("bring up"))
}

fn tap_error(action: String, errno: Errno) -> TapError {
    let source = errno.into();
    match errno {
        Errno::PERM | Errno::ACCESS => TapError::NotPermitted { action, source },
        _ => TapError::Io { action, source },
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::MacAddress;

    use super::*;

    fn vm(last: u8) -> VmId {
        format!("00000000-0000-4000-8000-0000000000{last:02x}").parse().unwrap()
    }

    fn label(text: &str) -> ShortName {
        ShortName::new(text).unwrap()
    }

    #[test]
    fn a_name_is_the_same_for_ever_and_fits_and_is_its_own() {
        // This value must never change: the taps of running VMs outlive an upgrade.
        assert_eq!(tap_name(vm(1), &label("net0")), "pv7821f2bee260");
        let mut names = std::collections::BTreeSet::new();
        for id in 0..64 {
            for nic in 0..32 {
                let name = tap_name(vm(id), &label(&format!("net{nic}")));
                assert!(name.len() <= 15, "{name}");
                assert!(names.insert(name));
            }
        }
    }

    #[test]
    fn cards_without_a_bridge_need_nothing_and_unknown_networks_are_named() {
        let mac = MacAddress::new([0x52, 0x54, 0, 0, 0, 1]).unwrap();
        let of_user = Nic::new(label("net0"), mac, NicNetwork::User);
        assert!(open_nic(&of_user, vm(1), &NetworkBridges::new()).unwrap().is_empty());

        let named = Nic::new(label("net0"), mac, NicNetwork::Named(label("blue")));
        let error = open_nic(&named, vm(1), &NetworkBridges::new()).unwrap_err();
        assert!(error.to_string().contains("network blue"), "{error}");
        let networks = NetworkBridges::from([(label("blue"), BridgeName::new("pv-no-bridge").unwrap())]);
        let error = open_nic(&named, vm(1), &networks).unwrap_err();
        assert!(matches!(error, TapError::NoSuchBridge { .. }), "{error}");
    }

    #[test]
    fn a_lack_of_rights_says_which() {
        let error = tap_error("make tap pv1".to_owned(), Errno::PERM);
        assert!(error.to_string().contains("CAP_NET_ADMIN"), "{error}");
    }
}

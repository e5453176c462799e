//! The addresses from which the hosts of the cluster connect. Their connections do not wait behind those of strangers.
//!
//! Must never: authenticate anybody. An address only chooses the queue.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;

/// Beyond this, the address that has not been seen for longest is forgotten.
const MAX_SEEN: usize = 256;

/// Clones share the addresses.
#[derive(Debug, Clone, Default)]
pub struct HostAddresses(Arc<Mutex<Addresses>>);

#[derive(Debug, Default)]
struct Addresses {
    advertised: BTreeSet<IpAddr>,
    /// A host with several cards, or behind NAT, connects from another address than it advertises.
    seen: VecDeque<IpAddr>,
}

impl HostAddresses {
    /// Replaces the addresses that the members advertise.
    pub fn set_advertised(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.0.lock().advertised = addresses.into_iter().map(|address| address.to_canonical()).collect();
    }

    /// Records that a peer has shown the certificate of a host.
    pub(super) fn record_seen(&self, address: IpAddr) {
        let address = address.to_canonical();
        let seen = &mut self.0.lock().seen;
        seen.retain(|known| *known != address);
        seen.push_front(address);
        seen.truncate(MAX_SEEN);
    }

    /// Compares whole addresses, because a stranger may be in the IPv6 network of the hosts.
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        if address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST {
            return true;
        }
        let known = self.0.lock();
        known.advertised.contains(&address) || known.seen.contains(&address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_known_by_its_whole_address_until_it_leaves() {
        let hosts = HostAddresses::default();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        hosts.set_advertised([ip("10.0.0.1"), ip("fd00::1")]);
        hosts.record_seen(ip("::ffff:10.0.1.1"));
        for known in ["::ffff:10.0.0.1", "fd00::1", "10.0.1.1", "127.0.0.1", "::1"] {
            assert!(hosts.contains(ip(known)), "{known}");
        }
        for stranger in ["10.0.0.2", "fd00::2", "127.0.0.2"] {
            assert!(!hosts.contains(ip(stranger)), "{stranger}");
        }
        hosts.set_advertised([]);
        (0..=u8::MAX).for_each(|last| hosts.record_seen(IpAddr::from([10, 0, 2, last])));
        assert!(!hosts.contains(ip("10.0.0.1")) && !hosts.contains(ip("10.0.1.1")));
    }
}

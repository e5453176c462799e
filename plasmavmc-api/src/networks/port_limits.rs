//! What the clients of forwarded ports may cost. They need no login, and each makes this host connect to another one.
//!
//! Must never: let the clients of one port take all that the other ports need, or crowd out the cluster's own connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::accounts::{Account, Accounts};
use crate::permits::{ClientPermit, PermitPool};
use crate::relay::Relay;

/// The most connections to one port. One client gets at most half of them.
const MAX_CONNECTIONS: usize = 1000;
/// What a port gets even if the others have taken all descriptors for strangers.
const ASSURED_CONNECTIONS: usize = 8;
/// How many connections of a port are opened at once. Their handshakes use this host's permits at the cluster port of the
/// guest's host, which the store needs too.
const MAX_OPENING: usize = 8;
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);

/// The limits of all ports of a host.
#[derive(Debug, Default)]
pub struct HostLimits {
    accounts: Accounts,
    /// The references count the ports and their connections.
    open: Arc<()>,
}

/// The limits of one port.
#[derive(Debug)]
pub struct PortLimits {
    clients: PermitPool,
    account: Account,
    /// The references count the connections of this port.
    opening: Arc<Semaphore>,
    open_on_host: Arc<()>,
}

/// What one connection has been granted, until it is dropped.
#[derive(Debug)]
pub struct Admitted {
    opening: Arc<Semaphore>,
    _client: ClientPermit,
    _memory: Relay,
    _open_on_host: Arc<()>,
}

impl HostLimits {
    pub fn for_new_port(&self) -> PortLimits {
        PortLimits {
            clients: PermitPool::new(MAX_CONNECTIONS),
            account: self.accounts.of_forwarded_port(),
            opening: Arc::new(Semaphore::new(MAX_OPENING)),
            open_on_host: Arc::clone(&self.open),
        }
    }
}

impl PortLimits {
    /// `None`: a limit is reached. All ports together may have as many connections as there are `descriptors`.
    pub fn admit(&self, client: SocketAddr, descriptors: usize) -> Option<Admitted> {
        let own = Arc::strong_count(&self.opening) - 1;
        if own >= ASSURED_CONNECTIONS && Arc::strong_count(&self.open_on_host) > descriptors {
            return None;
        }
        Some(Admitted {
            _client: self.clients.try_acquire(Some(client))?,
            _memory: Relay::new(&self.account, false).ok()?,
            opening: Arc::clone(&self.opening),
            _open_on_host: Arc::clone(&self.open_on_host),
        })
    }
}

impl Admitted {
    /// Connects to the guest in this client's turn. `None`: the turn has not come in time.
    pub async fn open_in_turn<T>(&self, open: impl Future<Output = T>) -> Option<T> {
        let _turn = timeout(OPENING_TIMEOUT, self.opening.acquire()).await.ok()?;
        Some(open.await)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::FutureExt;

    use super::*;

    fn flood(port: &PortLimits, descriptors: usize) -> Vec<Admitted> {
        let clients = (1..=80).cycle().take(2000);
        let clients = clients.map(|last| SocketAddr::from(([10, 0, 0, last], 1)));
        clients.filter_map(|client| port.admit(client, descriptors)).collect()
    }

    #[test]
    fn the_ports_of_a_host_share_its_memory_and_descriptors_and_each_keeps_a_little() {
        for (descriptors, expected) in [(usize::MAX, [MAX_CONNECTIONS, 32, 32]), (100, [97, 8, 8])] {
            let host = HostLimits::default();
            let ports = [(); 3].map(|()| host.for_new_port());
            let open = ports.each_ref().map(|port| flood(port, descriptors));
            assert_eq!(open.each_ref().map(Vec::len), expected);
            drop(open);
            assert_eq!(flood(&ports[2], descriptors).len(), expected[0]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_few_clients_of_a_port_connect_to_its_guest_at_once() {
        let clients = flood(&HostLimits::default().for_new_port(), usize::MAX);
        let mut opening = Vec::new();
        for client in &clients[..MAX_OPENING] {
            let mut open = Box::pin(client.open_in_turn(pending::<()>()));
            assert_eq!((&mut open).now_or_never(), None);
            opening.push(open);
        }
        assert_eq!(clients[MAX_OPENING].open_in_turn(async {}).await, None);
        opening.pop();
        assert_eq!(clients[MAX_OPENING].open_in_turn(async {}).await, Some(()));
    }
}

//! Limits per client on what is not a call of the API: connections to exposed ports, and what the host of a guest holds
//! for other servers. One client gets at most half, so that something is left for the others.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use chainfire::transport::client_network;
use parking_lot::Mutex;

/// This many buffered response bytes count as one more stream.
const BYTES_PER_STREAM: usize = 256 << 10;

/// A shared resource of limited size. Clones share it.
#[derive(Debug, Clone)]
pub struct PermitPool {
    capacity: usize,
    usage: Arc<Mutex<PermitUsage>>,
}

#[derive(Debug, Default)]
struct PermitUsage {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// A client's part of a pool, released on drop.
#[derive(Debug)]
pub struct ClientPermit {
    pool: PermitPool,
    client: IpAddr,
    amount: usize,
}

impl PermitPool {
    pub fn new(capacity: usize) -> Self {
        let usage = Arc::default();
        Self { capacity, usage }
    }

    /// The most that one client may have.
    pub fn max_per_client(&self) -> usize {
        self.capacity / 2
    }

    /// Returns an empty permit, to grow later. All clients without an address count as one.
    pub fn empty_permit(&self, client: Option<SocketAddr>) -> ClientPermit {
        ClientPermit {
            pool: self.clone(),
            client: client_network(client.map_or(Ipv4Addr::UNSPECIFIED.into(), |client| client.ip())),
            amount: 0,
        }
    }

    /// Acquires one unit for a client, if the limits allow it.
    pub fn try_acquire(&self, client: Option<SocketAddr>) -> Option<ClientPermit> {
        let mut share = self.empty_permit(client);
        share.try_grow(1).then_some(share)
    }
}

impl ClientPermit {
    /// Acquires more units. Returns `false` and changes nothing if there are not enough.
    pub fn try_grow(&mut self, amount: usize) -> bool {
        let mut taken = self.pool.usage.lock();
        let by_client = taken.by_client.get(&self.client).copied().unwrap_or(0) + amount;
        if by_client > self.pool.max_per_client() || taken.total + amount > self.pool.capacity {
            return false;
        }
        taken.by_client.insert(self.client, by_client);
        taken.total += amount;
        self.amount += amount;
        true
    }

    /// Charges a response of this size as additional streams, since the client may never read it.
    pub fn try_grow_for_response(&mut self, bytes: usize) -> bool {
        self.try_grow(bytes / BYTES_PER_STREAM)
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        let mut taken = self.pool.usage.lock();
        taken.total -= self.amount;
        if let Some(by_client) = taken.by_client.get_mut(&self.client) {
            *by_client -= self.amount;
            if *by_client == 0 {
                taken.by_client.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_leaves_something_for_the_others() {
        let stock = PermitPool::new(10);
        let take = |client: &str| stock.try_acquire(Some(client.parse().unwrap()));
        let greedy: Vec<ClientPermit> = std::iter::from_fn(|| take("[fd00::1]:1")).take(20).collect();
        assert_eq!(greedy.len(), 5);
        assert!(take("[fd00::2]:1").is_none(), "the same household");
        let mut other = take("10.0.0.1:1").unwrap();
        assert!(other.try_grow(4) && !other.try_grow(1));
        assert!(take("[::ffff:10.0.0.1]:2").is_none(), "the same client");
        assert!(take("10.0.0.2:1").is_none(), "all is taken");
        drop(greedy);
        assert!(take("10.0.0.2:1").is_some());
        drop(other);
        assert_eq!(stock.usage.lock().by_client.len(), 0);
    }

    #[test]
    fn large_answers_count_as_several_streams() {
        let stock = PermitPool::new(1000);
        let waiting = std::iter::from_fn(|| {
            let mut share = stock.try_acquire(None)?;
            share.try_grow_for_response(4 << 20).then_some(share)
        });
        assert_eq!(waiting.collect::<Vec<_>>().len(), 29);
    }
}

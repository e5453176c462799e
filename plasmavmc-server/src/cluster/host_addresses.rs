//! Resolves the addresses of the members for the leases, and for the ports, which serve hosts apart from strangers.

use std::net::SocketAddr;
use std::time::Duration;

use chainfire::service::HostAddresses;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use plasmavmc_host::leases::ResolvedAddresses;
use plasmavmc_store::task::send_if_changed;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::timeout;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A name may get another address.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// A member without an address gets no renewals.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Keeps `hosts` and `published` current until the members are no longer reported.
pub async fn follow(
    mut members: watch::Receiver<Vec<String>>,
    hosts: HostAddresses,
    published: watch::Sender<ResolvedAddresses>,
) {
    let mut resolved = ResolvedAddresses::new();
    loop {
        let current = members.borrow_and_update().clone();
        resolved.retain(|member, _| current.contains(member));
        let mut lookups: FuturesUnordered<_> = current.iter().cloned().map(resolve).collect();
        while let Some(found) = lookups.next().await {
            // A name that does not resolve keeps its addresses: the name server may be a VM that has to fail over.
            resolved.extend(found);
            hosts.set_advertised(resolved.values().flatten().map(SocketAddr::ip));
            send_if_changed(&published, resolved.clone());
        }
        let has_all = current.iter().all(|member| resolved.contains_key(member));
        let pause = if has_all { RESOLVE_INTERVAL } else { RETRY_DELAY };
        if let Ok(Err(_)) = timeout(pause, members.changed()).await {
            return;
        }
    }
}

async fn resolve(member: String) -> Option<(String, Vec<SocketAddr>)> {
    let found = timeout(RESOLVE_TIMEOUT, lookup_host(member.clone())).await.ok()?.ok()?;
    Some((member, found.collect()))
}

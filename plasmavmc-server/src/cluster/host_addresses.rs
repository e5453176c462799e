//! Resolves the addresses of the members for the ports, which serve hosts apart from strangers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use chainfire::service::HostAddresses;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::timeout;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A name may get another address.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps `hosts` current until the members are no longer reported.
pub async fn follow(mut members: watch::Receiver<Vec<String>>, hosts: HostAddresses) {
    let mut resolved: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    loop {
        let current = members.borrow_and_update().clone();
        resolved.retain(|member, _| current.contains(member));
        let mut lookups: FuturesUnordered<_> = current.into_iter().map(resolve).collect();
        while let Some(found) = lookups.next().await {
            // A name that does not resolve keeps its addresses: the name server may be a VM that has to fail over.
            resolved.extend(found);
            hosts.set_advertised(resolved.values().flatten().copied());
        }
        if let Ok(Err(_)) = timeout(RESOLVE_INTERVAL, members.changed()).await {
            return;
        }
    }
}

async fn resolve(member: String) -> Option<(String, Vec<IpAddr>)> {
    let found = timeout(RESOLVE_TIMEOUT, lookup_host(member.clone())).await.ok()?.ok()?;
    Some((member, found.map(|address| address.ip()).collect()))
}

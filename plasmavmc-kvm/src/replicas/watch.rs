//! Notices that a replica or the own disk has failed. QEMU reports errors, but waits for a silent replica forever.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::try_join_all;
use serde_json::Value;
use tokio::time::sleep;

use super::copy::greeted;
use super::{Copies, ReplicaName};
use crate::argv::disk_node;
use crate::qmp::{Event, Events, EventsError};

const PROBE_EVERY: Duration = Duration::from_millis(500);

impl Copies {
    /// Returns why a replica that is attached is lost, once a write to it has failed or it has been silent for
    /// `patience`. Its connections are cut then, so that nothing waits for it. Writes fail until it has left.
    pub fn until_lost(&self, name: &ReplicaName, patience: Duration) -> impl Future<Output = String> + use<> {
        let (copies, name, mut events) = (self.clone(), name.clone(), self.qmp.events());
        async move {
            let nodes: Vec<String> = copies.disks.iter().map(|disk| name.node(disk)).collect();
            let failed = async {
                loop {
                    if let Some(error) = failure_of(&next(&mut events).await, &nodes) {
                        return format!("a write to the replica failed: {error}");
                    }
                }
            };
            let why = tokio::select! {
                why = failed => why,
                why = copies.until_silent(&nodes, patience) => why,
            };
            if let Err(error) = copies.cut(std::slice::from_ref(&name)).await {
                tracing::warn!(%error, replica = %name, "failed to disconnect a lost replica");
            }
            why
        }
    }

    async fn until_silent(&self, nodes: &[String], patience: Duration) -> String {
        let found = self.nodes().await.ok();
        let addresses = nodes.iter().map(|node| address_in(found.as_ref()?.file(node)?));
        let Some(addresses) = addresses.collect::<Option<Vec<SocketAddr>>>() else {
            return "QEMU did not report the address of the replica".to_owned();
        };
        loop {
            let probes = addresses.iter().map(|address| greeted(*address, patience));
            if let Err(error) = try_join_all(probes).await {
                return format!("the replica is not responding: {error}");
            }
            sleep(PROBE_EVERY).await;
        }
    }

    /// Calls `tell` with `true` when a write to the own disk fails while there are replicas, and with `false` when the
    /// guest tries again.
    pub fn follow_own_disk<T: Fn(bool)>(&self, tell: T) -> impl Future<Output = ()> + use<T> {
        let mut events = self.qmp.events();
        let nodes: Vec<String> = self.disks.iter().map(|disk| disk_node(&disk.name)).collect();
        async move {
            loop {
                let event = next(&mut events).await;
                if failure_of(&event, &nodes).is_some() {
                    tell(true);
                } else if event.name == "RESUME" {
                    tell(false);
                }
            }
        }
    }
}

/// The next event. A failure that is missed is reported again when the guest retries its write.
async fn next(events: &mut Events) -> Event {
    loop {
        match events.next().await {
            Ok(event) => return event,
            Err(EventsError::Lagged { .. }) => {}
            Err(EventsError::Closed) => std::future::pending().await,
        }
    }
}

/// The error, if this event says that one of these members of a set has not taken a write.
fn failure_of<'a>(event: &'a Event, nodes: &[String]) -> Option<&'a str> {
    let text = |key: &str| event.data.get(key).and_then(Value::as_str);
    let is_about_them = nodes.iter().any(|node| text("node-name") == Some(node));
    let is_write = event.name == "QUORUM_REPORT_BAD" && text("type") != Some("read");
    (is_write && is_about_them).then(|| text("error").unwrap_or_default())
}

/// Reads `nbd://HOST:PORT/EXPORT`. Older versions of QEMU write no brackets around an IPv6 address.
fn address_in(file: &str) -> Option<SocketAddr> {
    let (authority, _) = file.strip_prefix("nbd://")?.split_once('/')?;
    let (host, port) = authority.rsplit_once(':')?;
    let host: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    Some(SocketAddr::new(host, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_replica_is_read_from_its_name() {
        let check = |file, expected: &str| assert_eq!(address_in(file), expected.parse().ok(), "{file}");
        check("nbd://10.0.0.2:4711/1.2.boot/root", "10.0.0.2:4711");
        check("nbd://fd00::2:4711/1.2.boot/root", "[fd00::2]:4711");
        check("nbd://[fd00::2]:4711/1.2.boot/root", "[fd00::2]:4711");
        check("/pool/root", "");
    }
}

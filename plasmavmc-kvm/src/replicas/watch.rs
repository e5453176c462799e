//! Detects that a replica or the local disk has failed. QEMU reports errors, but waits for an unresponsive replica
//! forever.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::try_join_all;
use serde_json::Value;
use tokio::time::sleep;

use super::probe::NbdProbe;
use super::{ReplicaName, Replication};
use crate::argv::disk_node;
use crate::qmp::{EventsError, QmpEvent, QmpEvents};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);

impl Replication {
    /// Returns why an attached replica is lost, once a write to it has failed, it has not responded for `timeout`, or
    /// `hangs` has ended. It is then disconnected, so that nothing waits for it. Writes fail until it has left.
    pub fn wait_for_replica_loss<F: Future<Output = ()>>(
        &self,
        name: &ReplicaName,
        timeout: Duration,
        hangs: F,
    ) -> impl Future<Output = String> + use<F> {
        let (replication, name, mut events) = (self.clone(), name.clone(), self.qmp.events());
        async move {
            let nodes: Vec<String> = replication.disks.iter().map(|disk| name.node_name(disk)).collect();
            let failed = async {
                loop {
                    if let Some(error) = quorum_write_error(&next_event(&mut events).await, &nodes) {
                        return format!("a write to the replica failed: {error}");
                    }
                }
            };
            let reason = tokio::select! {
                reason = failed => reason,
                () = hangs => "the disk of the replica hangs".to_owned(),
                reason = replication.wait_until_unresponsive(&nodes, timeout) => reason,
            };
            if let Err(error) = replication.disconnect_replicas(std::slice::from_ref(&name)).await {
                tracing::warn!(%error, replica = %name, "failed to disconnect a lost replica");
            }
            reason
        }
    }

    async fn wait_until_unresponsive(&self, nodes: &[String], timeout: Duration) -> String {
        let found = self.query_block_nodes().await.ok();
        let addresses = nodes.iter().map(|node| found.as_ref()?.nbd_address(node));
        let Some(addresses) = addresses.collect::<Option<Vec<SocketAddr>>>() else {
            return "QEMU did not report the address of the replica".to_owned();
        };
        let mut probes = Vec::from_iter(addresses.into_iter().map(NbdProbe::new));
        loop {
            if let Err(error) = try_join_all(probes.iter_mut().map(|probe| probe.check(timeout))).await {
                return format!("the replica is not responding: {error}");
            }
            sleep(until_next_probe()).await;
        }
    }

    /// Calls `notify` with `true` when a write to the local disk fails while there are replicas, and with `false` when
    /// the guest retries.
    pub fn watch_local_disk<T: Fn(bool)>(&self, notify: T) -> impl Future<Output = ()> + use<T> {
        let mut events = self.qmp.events();
        let nodes: Vec<String> = self.disks.iter().map(|disk| disk_node(&disk.name)).collect();
        async move {
            loop {
                let event = next_event(&mut events).await;
                if quorum_write_error(&event, &nodes).is_some() {
                    notify(true);
                } else if event.name == "RESUME" {
                    notify(false);
                }
            }
        }
    }
}

/// All replicas are probed at the same moment, so that an idle host wakes up once for them.
fn until_next_probe() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    PROBE_INTERVAL - Duration::from_nanos(now.tv_nsec.unsigned_abs() % u64::from(PROBE_INTERVAL.subsec_nanos()))
}

/// The next event. A failure that is missed is reported again when the guest retries its write.
async fn next_event(events: &mut QmpEvents) -> QmpEvent {
    loop {
        match events.next().await {
            Ok(event) => return event,
            Err(EventsError::Lagged { .. }) => {}
            Err(EventsError::Closed) => std::future::pending().await,
        }
    }
}

/// The error, if this event reports a failed write on one of these quorum members.
fn quorum_write_error<'a>(event: &'a QmpEvent, nodes: &[String]) -> Option<&'a str> {
    let text = |key: &str| event.data.get(key).and_then(Value::as_str);
    let is_about_them = nodes.iter().any(|node| text("node-name") == Some(node));
    let is_write = event.name == "QUORUM_REPORT_BAD" && text("type") != Some("read");
    (is_write && is_about_them).then(|| text("error").unwrap_or_default())
}

//! Changing the timings of the cluster while it runs.
//!
//! This is a single compare-and-set on the settings, without intermediate states. Every host stores the terms
//! of its leases, and is judged by those ([`plasmavmc_core::terms`]).
//!
//! Must never: store timings that do not fit each other, or change them while a host does not report the timings of its
//! heartbeats.

use chainfire::node::Node;
use plasmavmc_api::{ApiError, Backend};
use plasmavmc_core::terms;
use plasmavmc_core::view::{ClusterView, HostView};
use plasmavmc_core::vms::visible::format_duration;
use plasmavmc_proto::api::{ClusterTimings, HostTimings, SetTimingsRequest, SetTimingsResponse};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Cache, ClusterConfig, Key, Transaction};
use plasmavmc_types::{Decision, HostId, Timings, TimingsFields};

use super::records::cluster_config;
use super::status::known_hosts;

/// The kind of the recorded decision.
const DECISION_KIND: &str = "timings";

/// Changes the given timings. A request for the current values changes nothing.
pub async fn set(backend: &Backend, request: &SetTimingsRequest) -> Result<SetTimingsResponse, ApiError> {
    let changed = backend.change_returning(|view| {
        let stored = cluster_config(view)?;
        let before = stored.value.timings;
        let after = merge_request(before, request)?;
        if after == before {
            return Ok((None, (before, after)));
        }
        let config = ClusterConfig {
            timings: after,
            ..stored.value
        };
        let write = Transaction::new().expect(Key::CONFIG, stored.revision).put(config);
        Ok((
            Some(write.with_decision(decision_for_change(&before, &after))),
            (before, after),
        ))
    });
    let (before, after) = changed.await?;
    if after != before {
        tracing::info!("{}", decision_for_change(&before, &after).text);
    }
    Ok(SetTimingsResponse {
        before: Some(to_api(&before)),
        after: Some(to_api(&after)),
    })
}

/// Passes the timings on to this server's member of the store, until the cache stops.
pub async fn sync_store_timings(cache: Cache, node: Node) {
    let mut revision = cache.revision();
    loop {
        if let Ok(stored) = cache.read(cluster_config) {
            node.set_timing_scale(stored.value.timings.store_timeout_factor());
        }
        if revision.changed().await.is_err() {
            return;
        }
    }
}

/// Timings that are not given stay as they are.
fn merge_request(before: Timings, request: &SetTimingsRequest) -> Result<Timings, ApiError> {
    let after = Timings::new(TimingsFields {
        heartbeat_ms: request.heartbeat_ms.unwrap_or(before.heartbeat_ms),
        freeze_after_ms: request.freeze_after_ms.unwrap_or(before.freeze_after_ms),
        failover_after_ms: request.failover_after_ms.unwrap_or(before.failover_after_ms),
    });
    Ok(after?)
}

fn decision_for_change(before: &Timings, after: &Timings) -> Decision {
    let changed = |name: &str, before: u64, after: u64| {
        let (was, is) = (format_duration(before), format_duration(after));
        (before != after).then(|| format!("{name} {is} (was {was})"))
    };
    let changes = [
        changed("heartbeat", before.heartbeat_ms, after.heartbeat_ms),
        changed("freeze after", before.freeze_after_ms, after.freeze_after_ms),
        changed("failover after", before.failover_after_ms, after.failover_after_ms),
    ];
    let changes: Vec<String> = changes.into_iter().flatten().collect();
    let text = format!("cluster timings changed: {}", changes.join("; "));
    Decision {
        evidence: vec!["requested by an operator".to_owned()],
        ..Decision::new(wall_ms(), DECISION_KIND, None, None, text)
    }
}

fn to_api(timings: &Timings) -> ClusterTimings {
    ClusterTimings {
        heartbeat_ms: timings.heartbeat_ms,
        freeze_after_ms: timings.freeze_after_ms,
        failover_after_ms: timings.failover_after_ms,
    }
}

/// Hosts whose last heartbeat was sent under other timings than the current ones.
pub fn hosts_with_old_timings(view: &ClusterView) -> Vec<HostTimings> {
    let behind = hosts_in_session(view).filter(|(_, host)| terms::has_outdated_terms(view, host));
    let reported = behind.filter_map(|(id, host)| {
        let reported = host.stored_terms()?;
        Some(HostTimings {
            host: view.host_name(*id),
            freeze_after_ms: reported.lease_ms,
            failover_after_ms: reported.failover_ms,
        })
    });
    reported.collect()
}

fn hosts_in_session(view: &ClusterView) -> impl Iterator<Item = (&HostId, &HostView)> {
    known_hosts(view).filter(|(id, _)| view.open_session_epoch(**id).is_some())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use plasmavmc_api::simulated::SimulatedCluster;
    use tonic::Code;
    use tonic_types::StatusExt;

    use super::*;

    fn asked(
        heartbeat_ms: Option<u64>,
        freeze_after_ms: Option<u64>,
        failover_after_ms: Option<u64>,
    ) -> SetTimingsRequest {
        SetTimingsRequest {
            heartbeat_ms,
            freeze_after_ms,
            failover_after_ms,
        }
    }

    fn timings(heartbeat_ms: u64, freeze_after_ms: u64, failover_after_ms: u64) -> ClusterTimings {
        ClusterTimings {
            heartbeat_ms,
            freeze_after_ms,
            failover_after_ms,
        }
    }

    fn decisions(cluster: &SimulatedCluster) -> Vec<String> {
        let is_ours = |decision: &&plasmavmc_core::view::Stored<Decision>| decision.value.kind == DECISION_KIND;
        cluster.cache.read(|view| {
            let decisions = view.decisions.values().filter(is_ours);
            decisions.map(|decision| decision.value.text.clone()).collect()
        })
    }

    #[tokio::test]
    async fn what_is_asked_for_is_changed_and_told_of_once() {
        let cluster = SimulatedCluster::with_hosts(3).await;
        let request = asked(None, Some(2500), Some(4000));
        // 2.5 s does not fit a heartbeat interval of 1 s.
        let refused = set(&cluster.backend, &request).await.unwrap_err();
        assert!(matches!(refused, ApiError::Invalid(_)), "{refused}");
        let request = SetTimingsRequest {
            heartbeat_ms: Some(500),
            ..request
        };
        let changed = set(&cluster.backend, &request).await.unwrap();
        assert_eq!(changed.before, Some(timings(1000, 4000, 6000)));
        assert_eq!(changed.after, Some(timings(500, 2500, 4000)));
        let stored = cluster.cache.cluster_config().unwrap();
        assert_eq!(stored.value.timings.freeze_after_ms, 2500);
        assert_eq!(
            decisions(&cluster),
            [
                "cluster timings changed: heartbeat 0.5 s (was 1.0 s); freeze after 2.5 s (was 4.0 s); failover after 4.0 s (was 6.0 s)"
            ]
        );
        // A repeated request writes nothing.
        let again = set(&cluster.backend, &request).await.unwrap();
        assert_eq!((again.before, again.after), (changed.after, changed.after));
        assert_eq!(cluster.cache.cluster_config().unwrap().revision, stored.revision);
        assert_eq!(decisions(&cluster).len(), 1);
    }

    #[tokio::test]
    async fn timings_that_do_not_fit_are_refused_with_every_rule() {
        let cluster = SimulatedCluster::with_hosts(3).await;
        let before = cluster.cache.cluster_config().unwrap();
        let check = async |request: SetTimingsRequest, fields: &[&str]| {
            let refused = set(&cluster.backend, &request).await.unwrap_err();
            let status = tonic::Status::from(refused);
            assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
            let violations = status
                .get_error_details()
                .bad_request()
                .unwrap()
                .field_violations
                .clone();
            let named: Vec<&str> = violations.iter().map(|violation| violation.field.as_str()).collect();
            assert_eq!(named, fields, "{violations:?}");
        };
        check(asked(None, None, Some(4999)), &["failover_after_ms"]).await;
        check(asked(Some(2000), None, None), &["freeze_after_ms"]).await;
        check(
            asked(Some(3000), None, Some(4100)),
            &["freeze_after_ms", "failover_after_ms"],
        )
        .await;
        let all = [
            "heartbeat_ms",
            "freeze_after_ms",
            "failover_after_ms",
            "freeze_after_ms",
            "failover_after_ms",
        ];
        check(asked(Some(70_000), Some(999), Some(1)), &all).await;
        assert_eq!(cluster.cache.cluster_config(), Some(before));
    }

    #[tokio::test]
    async fn hosts_that_heartbeat_under_other_timings_are_named_until_they_do_not() {
        let cluster = SimulatedCluster::with_hosts(2).await;
        assert_eq!(cluster.cache.read(hosts_with_old_timings), []);
        // Simulated hosts always report the initial timings of a cluster.
        set(&cluster.backend, &asked(None, None, Some(7000))).await.unwrap();
        let behind_now = cluster.cache.read(hosts_with_old_timings);
        let reported = |host: &str| HostTimings {
            host: host.to_owned(),
            freeze_after_ms: 4000,
            failover_after_ms: 6000,
        };
        assert_eq!(behind_now.len(), 2, "{behind_now:?}");
        assert!(
            behind_now.contains(&reported("h1")) && behind_now.contains(&reported("h2")),
            "{behind_now:?}"
        );
        set(&cluster.backend, &asked(None, None, Some(6000))).await.unwrap();
        assert_eq!(cluster.cache.read(hosts_with_old_timings), []);
    }

    #[tokio::test]
    async fn of_changes_that_race_each_is_made_on_what_the_other_left() {
        let cluster = SimulatedCluster::with_hosts(1).await;
        let (slow, quick) = (asked(None, None, Some(9000)), asked(Some(500), None, None));
        let both = async { tokio::join!(set(&cluster.backend, &slow), set(&cluster.backend, &quick)) };
        let (one, other) = tokio::time::timeout(Duration::from_secs(20), both).await.unwrap();
        one.unwrap();
        other.unwrap();
        let stored = cluster.cache.cluster_config().unwrap().value.timings;
        assert_eq!((stored.heartbeat_ms, stored.failover_after_ms), (500, 9000));
    }
}

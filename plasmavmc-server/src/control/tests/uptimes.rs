//! Members that have been listening for longer than a leader whose server was restarted.

use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use plasmavmc_api::simulated::WAIT_TIMEOUT;
use plasmavmc_core::view::ClusterView;
use plasmavmc_store::Cache;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::members::MemberReply;
use super::played::{ControllerFixture, TestController};
use crate::control::uptimes::{SharedUptimes, UptimePoller};
use crate::control::{ControllerPeers, PeerProbe};

const FIRST: &str = "127.0.0.1:50051";
const SECOND: &str = "127.0.0.2:50051";
const THIRD: &str = "127.0.0.3:50051";

/// A cluster of three hosts that have just stopped sending heartbeats. The first server was restarted since, and other
/// changes are committed.
async fn restarted() -> (ControllerFixture, CancellationToken) {
    let mut cluster = ControllerFixture::of_hosts(3).await;
    cluster.stop_hosts();
    tokio::time::sleep(Duration::from_millis(100)).await;
    let stop = CancellationToken::new();
    cluster.inner.cache = Cache::start(Arc::clone(&cluster.store) as Arc<dyn Kv>, stop.clone());
    cluster.cache.wait_until_loaded(WAIT_TIMEOUT).await.unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(cluster.cache.listening_revision().is_some());
    let (store, ends) = (Arc::clone(&cluster.store), stop.clone());
    tokio::spawn(async move {
        while !ends.is_cancelled() {
            store.put("tool/x".into(), "1".into()).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
    (cluster, stop)
}

fn are_fenced(view: &ClusterView) -> Option<()> {
    let mut sessions = view.hosts.values().filter_map(|host| host.session.as_ref());
    sessions.all(|session| !session.value.is_open()).then_some(())
}

/// The time until the silent hosts are given up.
async fn until_fenced(told: &[(&str, MemberReply)]) -> Duration {
    let (cluster, stop) = restarted().await;
    for (address, says) in told {
        cluster.members.say(address, *says);
    }
    let began = Instant::now();
    let led: TestController = cluster.controller(true);
    let mut revision = cluster.cache.revision();
    let fenced = revision.wait_for(|_| cluster.cache.read(are_fenced).is_some());
    tokio::time::timeout(Duration::from_secs(300), fenced)
        .await
        .unwrap()
        .unwrap();
    led.ends().await;
    stop.cancel();
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn hosts_that_another_member_outlived_are_given_up_after_their_time() {
    let took = until_fenced(&[(SECOND, MemberReply::Nothing), (THIRD, MemberReply::Since(0))]).await;
    assert!((6000..9500).contains(&took.as_millis()), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn after_a_cold_start_hosts_get_the_time_of_a_boot() {
    // The member was started after the last heartbeats, like the leader; or it does not know; or it does not answer.
    for told in [
        vec![(THIRD, MemberReply::Since(u64::MAX))],
        vec![],
        vec![(SECOND, MemberReply::Nothing), (THIRD, MemberReply::Nothing)],
        // The address is that of this server.
        vec![(FIRST, MemberReply::Since(0))],
    ] {
        let took = until_fenced(&told).await;
        assert!((179_000..190_000).contains(&took.as_millis()), "{told:?}: {took:?}");
    }
}

/// Only the part that asks the members.
fn asking(
    cluster: &ControllerFixture,
    cache: &Cache,
) -> (watch::Sender<bool>, SharedUptimes, tokio::task::JoinHandle<()>) {
    let (leads, leadership) = watch::channel(true);
    let known = SharedUptimes::new();
    let others = ControllerPeers {
        local_host: cluster.backend.host,
        members: Arc::clone(&cluster.members) as Arc<dyn PeerProbe>,
    };
    let asking = UptimePoller {
        local_host: others.local_host,
        cache: cache.clone(),
        members: others.members,
        leadership,
        shared: known.clone(),
    };
    (leads, known, tokio::spawn(asking.run()))
}

fn lowest(known: &SharedUptimes, cache: &Cache) -> Option<u64> {
    cache.read(|view| known.min_listening_revision(None, view, Instant::now()))
}

#[tokio::test(start_paused = true)]
async fn the_others_are_asked_every_heartbeat_and_what_they_say_gets_old() {
    let (cluster, stop) = restarted().await;
    cluster.members.say(SECOND, MemberReply::Nothing);
    cluster.members.say(THIRD, MemberReply::Since(3));
    let (leads, known, task) = asking(&cluster, &cluster.cache);
    let passes = |ms| tokio::time::sleep(Duration::from_millis(ms));
    passes(10).await;
    // A member that hangs does not delay the answers of others.
    assert_eq!(lowest(&known, &cluster.cache), Some(3));
    passes(9890).await;
    let asked = cluster.members.asked();
    let expected = [(SECOND.to_owned(), 10), (THIRD.to_owned(), 10)];
    assert_eq!(asked.into_iter().collect::<Vec<_>>(), expected);
    assert_eq!(lowest(&known, &cluster.cache), Some(3));
    // The member dies.
    cluster.members.say(THIRD, MemberReply::Nothing);
    passes(3000).await;
    assert_eq!(lowest(&known, &cluster.cache), None);
    cluster.members.say(THIRD, MemberReply::Since(9));
    passes(2000).await;
    assert_eq!(lowest(&known, &cluster.cache), Some(9));

    leads.send(false).unwrap();
    passes(10).await;
    assert_eq!(lowest(&known, &cluster.cache), None);
    cluster.members.asked();
    passes(10_000).await;
    assert!(cluster.members.asked().is_empty());
    // It ends when the sender of the leadership is dropped.
    drop(leads);
    task.await.unwrap();
    stop.cancel();
}

#[tokio::test(start_paused = true)]
async fn nobody_is_asked_by_who_has_heard_all_hosts_itself() {
    let cluster = ControllerFixture::of_hosts(3).await;
    let (_leads, _known, task) = asking(&cluster, &cluster.cache);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(cluster.members.asked().is_empty());
    task.abort();
}

use plasmavmc_types::{HostId, Incarnation, Placement};
use tokio::time::Instant;

use super::*;
use crate::samples::*;

/// A placement with this incarnation: a higher one is later.
fn placed_as(n: u128, incarnation: u64) -> Entry {
    let placement = Placement {
        host: host_id(2),
        incarnation: Incarnation::from_raw(incarnation),
    };
    Entry::Placement(vm_id(n), placement)
}

fn placed(n: u128) -> Entry {
    placed_as(n, 1)
}

fn heard_ago_ms(site: &CacheFixture, host: HostId) -> u64 {
    site.cache.heartbeat_ages(Instant::now()).age_ms[&host]
}

#[tokio::test(start_paused = true)]
async fn a_listing_tells_what_differs_and_nothing_else() {
    let site = CacheFixture::started().await;
    let [stays, changes_twice, goes, goes_and_comes, is_new, never_seen] = [1, 2, 3, 4, 5, 6].map(placed);
    for entry in [&stays, &changes_twice, &goes, &goes_and_comes] {
        site.put(entry.clone()).await;
    }
    site.caught_up().await;
    let mut changes = site.cache.subscribe();
    let other = placed_as(4, 7);
    let mut revisions = Vec::new();
    site.behind_its_back(async |site: &CacheFixture| {
        site.put(placed_as(2, 7)).await;
        revisions.push(site.put(changes_twice.clone()).await);
        site.delete(&goes.key()).await;
        site.put(never_seen.clone()).await;
        site.delete(&never_seen.key()).await;
        site.delete(&goes_and_comes.key()).await;
        revisions.push(site.put(other.clone()).await);
        revisions.push(site.put(is_new.clone()).await);
    })
    .await;
    let last = revisions[2];
    let expected = [
        (revisions[0], changes_twice.key(), true, true),
        (revisions[1], goes_and_comes.key(), true, true),
        (revisions[2], is_new.key(), false, true),
        (last, goes.key(), true, false),
    ];
    let come = come(&mut changes).await;
    assert_eq!(come.iter().map(short).collect::<Vec<_>>(), expected);
    assert_eq!(come[1].before, Some(goes_and_comes));
    assert_eq!(come[1].after, Some(other));
    site.cache.read(|view| {
        let revision = |n| view.vms[&vm_id(n)].placement.as_ref().map(|stored| stored.revision);
        assert_eq!((revision(1), revision(2)), (Some(1), Some(revisions[0])));
        assert_eq!(view.vms.len(), 4);
    });
}

#[tokio::test(start_paused = true)]
async fn a_listing_is_no_sign_of_life() {
    let (site, quiet, lively) = (CacheFixture::started().await, host_id(1), host_id(2));
    for host in [quiet, lively] {
        site.put(Entry::Heartbeat(host, heartbeat(1))).await;
    }
    site.caught_up().await;
    tokio::time::advance(Duration::from_secs(5)).await;
    site.behind_its_back(async |site: &CacheFixture| {
        site.put(Entry::Heartbeat(lively, heartbeat(2))).await;
    })
    .await;
    assert!(heard_ago_ms(&site, quiet) >= 5000);
    assert!(heard_ago_ms(&site, lively) < 5000);
}

#[tokio::test(start_paused = true)]
async fn a_new_mirror_has_just_heard_of_every_host_there_is() {
    let first = CacheFixture::started().await;
    first.put(Entry::Heartbeat(host_id(1), heartbeat(1))).await;
    first.caught_up().await;
    tokio::time::advance(Duration::from_secs(5)).await;
    let stop = CancellationToken::new();
    let second = Cache::start(first.store(), stop.clone());
    second.wait_until_loaded(SOON).await.unwrap();
    assert!(second.heartbeat_ages(Instant::now()).age_ms[&host_id(1)] < 1000);
    assert!(heard_ago_ms(&first, host_id(1)) >= 5000);
    stop.cancel();
}

#[tokio::test(start_paused = true)]
async fn while_the_store_is_away_the_view_stays_and_says_how_old_it_is() {
    let site = CacheFixture::started().await;
    site.put(placed(1)).await;
    site.caught_up().await;
    assert_eq!(site.cache.stats().behind_ms, 0);
    site.link.cut();
    tokio::time::sleep(Duration::from_secs(7)).await;
    let figures = site.cache.stats();
    assert!(!figures.is_watching);
    assert!((6000..=8000).contains(&figures.behind_ms), "{figures:?}");
    assert_eq!(site.cache.read(|view| view.vms.len()), 1);
    site.link.heal();
    site.put(placed(2)).await;
    // The longest pause between two attempts.
    site.cache.wait_for_revision(2, Duration::from_secs(3)).await.unwrap();
    tokio::task::yield_now().await;
    assert!(site.cache.stats().is_watching);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_went_back_in_time_is_followed_there() {
    let site = CacheFixture::started().await;
    let host = host_id(1);
    site.put(placed(1)).await;
    site.put(Entry::Heartbeat(host, heartbeat(1))).await;
    site.put(Entry::Session(host, session(1))).await;
    site.caught_up().await;
    let mut changes = site.cache.subscribe();
    // The same keys at the same revisions: one with another value, one with the same, one missing.
    let restored = MemoryKv::default();
    put(&restored, &placed_as(1, 2)).await;
    put(&restored, &Entry::Heartbeat(host, heartbeat(1))).await;
    site.link.cut();
    site.link.put_behind(restored);
    site.link.heal();
    let mut come = Vec::new();
    while come.len() < 2 {
        come.extend(changes.next().await.unwrap().iter().map(short));
    }
    let expected = [
        (1, Key::Placement(vm_id(1)), true, true),
        (2, Key::Session(host), true, false),
    ];
    assert_eq!(come, expected);
    assert_eq!(site.cache.read(|view| view.revision), 2);
}

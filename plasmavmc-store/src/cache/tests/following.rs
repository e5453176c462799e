use chainfire::kv::KvLimits;
use plasmavmc_core::stored::Changed;
use plasmavmc_types::VmRef;
use tokio::time::Instant;

use super::*;
use crate::ClusterConfig;
use crate::cache::{CacheError, ChangeStreamError};
use crate::samples::*;

#[tokio::test(start_paused = true)]
async fn what_was_there_is_listed_page_by_page_and_every_kind_has_its_place() {
    let limits = KvLimits {
        page_keys: 2,
        ..KvLimits::default()
    };
    let store = MemoryKv::new(limits);
    for entry in entry_of_each_kind() {
        put(&store, &entry).await;
    }
    let site = CacheFixture::new(store);
    site.caught_up().await;
    let (vm, host) = (vm_id(1), host_id(2));
    site.cache.read(|view| {
        assert_eq!(view.revision, u64::try_from(Key::KINDS).unwrap());
        assert_eq!(view.settings(), cluster_config());
        let stored = &view.vms[&vm];
        assert_eq!(
            stored.record.as_ref().map(|s| (&s.value, s.revision)),
            Some((&full_vm_record(), 6))
        );
        assert_eq!(stored.placement.as_ref().map(|s| s.revision), Some(7));
        assert_eq!(
            stored.status.as_ref().map(|s| (&s.value, s.revision)),
            Some((&vm_status(), 8))
        );
        let stored = &view.hosts[&host];
        assert_eq!(stored.record.as_ref().map(|s| &s.value), Some(&host_record()));
        assert_eq!(stored.session.as_ref().map(|s| s.revision), Some(3));
        assert_eq!(stored.closing.as_ref().map(|s| s.revision), Some(4));
        assert_eq!(stored.heartbeat.as_ref().map(|s| &s.value), Some(&heartbeat(0x0102)));
        assert_eq!(view.find_vm(&"web-1".parse::<VmRef>().unwrap()), Some(vm));
        assert_eq!(view.find_vm(&"101".parse::<VmRef>().unwrap()), Some(vm));
        assert_eq!((view.operations.len(), view.decisions.len()), (1, 1));
        let carried_out = view.requests.values().next().map(|stored| stored.value.clone());
        assert_eq!(carried_out, Some(request_record()));
        let kept = view.tokens.values().next().map(|stored| stored.value);
        assert_eq!(kept, Some(join_token()));
    });
    assert_eq!(site.cache.cluster_config().map(|c| c.value), Some(cluster_config()));
    assert_eq!(site.cache.stats().keys, Key::KINDS);
    assert_eq!(site.cache.unreadable_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn what_is_deleted_leaves_no_trace() {
    let site = CacheFixture::started().await;
    for entry in entry_of_each_kind() {
        site.put(entry).await;
    }
    site.caught_up().await;
    for entry in entry_of_each_kind() {
        site.delete(&entry.key()).await;
    }
    site.caught_up().await;
    let empty = site.cache.read(|view| plasmavmc_core::view::ClusterView {
        revision: view.revision,
        ..Default::default()
    });
    site.cache.read(|view| assert_eq!(*view, empty));
    assert_eq!(
        site.cache.cluster_config(),
        None::<plasmavmc_core::view::Stored<ClusterConfig>>
    );
    assert_eq!((site.cache.stats().keys, site.cache.stats().requests), (0, 0));
    assert!(site.cache.heartbeat_ages(Instant::now()).age_ms.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_transaction_comes_whole_and_after_the_look() {
    let site = CacheFixture::started().await;
    let (vms, mut changes) = site.cache.read_and_subscribe(|view| view.vms.len());
    assert_eq!(vms, 0);
    let create = Transaction::new().create_vm(vm_record(1));
    let created = commit(&*site.store(), create).await.unwrap().revision;
    let batch = changes.next().await.unwrap();
    let keys: Vec<_> = batch.iter().map(short).collect();
    let expected = [
        (created, Key::Name(vm_record(1).spec().name.clone()), false, true),
        (created, Key::Number(vm_record(1).number()), false, true),
        (created, Key::VmRecord(vm_id(1)), false, true),
    ];
    assert_eq!(keys, expected);
    // When a reader receives a change, the view already shows it.
    assert!(site.cache.read(|view| view.vms[&vm_id(1)].record.is_some()));
    assert!(matches!(batch[2].as_typed(), Some(Changed::VmRecord(_, None, Some(_)))));
}

#[tokio::test(start_paused = true)]
async fn a_revision_is_reached_even_when_only_others_write() {
    let site = CacheFixture::started().await;
    let mut changes = site.cache.subscribe();
    let revision = site.store().put("tool/x".into(), "1".into()).await.unwrap();
    site.cache.wait_for_revision(revision, SOON).await.unwrap();
    let revision = site.store().put("/no/key/of/ours".into(), "1".into()).await.unwrap();
    site.cache.wait_for_revision(revision, SOON).await.unwrap();
    assert_eq!(come(&mut changes).await, []);
    assert_eq!(site.cache.stats().keys, 0);

    let late = site
        .cache
        .wait_for_revision(revision + 1, Duration::from_millis(100))
        .await;
    let expected = CacheError::RevisionTimeout {
        wanted: revision + 1,
        at: revision,
        waited_ms: 100,
    };
    assert_eq!(late, Err(expected));
}

#[tokio::test(start_paused = true)]
async fn when_it_stops_everybody_who_waits_hears_of_it() {
    let site = CacheFixture::started().await;
    let mut changes = site.cache.subscribe();
    site.stop.cancel();
    assert_eq!(site.cache.wait_for_revision(99, SOON).await, Err(CacheError::Stopped));
    assert_eq!(changes.next().await, Err(ChangeStreamError::Stopped));
    assert_eq!(site.cache.subscribe().next().await, Err(ChangeStreamError::Stopped));
    assert!(site.cache.revision().changed().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn hosts_are_heard_when_their_heartbeats_arrive_here() {
    let (site, host) = (CacheFixture::started().await, host_id(1));
    assert_eq!(site.cache.heartbeat_ages(Instant::now()).age_ms.get(&host), None);
    site.put(Entry::Heartbeat(host, heartbeat(1))).await;
    site.caught_up().await;
    let arrived = Instant::now();
    site.put(Entry::Session(host, session(1))).await;
    let heard = site.cache.heartbeat_ages(arrived + Duration::from_millis(1500));
    assert_eq!(heard.age_ms[&host], 1500);
    tokio::time::advance(Duration::from_secs(3)).await;
    site.put(Entry::Heartbeat(host, heartbeat(2))).await;
    site.caught_up().await;
    assert_eq!(site.cache.heartbeat_ages(Instant::now()).age_ms[&host], 0);
}

#[tokio::test(start_paused = true)]
async fn before_the_first_listing_nothing_is_claimed() {
    let site = CacheFixture::new(MemoryKv::default());
    site.link.cut();
    let within = Duration::from_millis(500);
    let waited_ms = 500;
    assert_eq!(
        site.cache.wait_until_loaded(within).await,
        Err(CacheError::LoadTimeout { waited_ms })
    );
    let figures = site.cache.stats();
    assert!(!figures.is_watching);
    assert!(figures.behind_ms >= 500, "{figures:?}");
    site.link.heal();
    site.cache.wait_until_loaded(SOON).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_host_that_the_voters_hear_needs_no_heartbeat_and_their_report_ages() {
    let (site, host) = (CacheFixture::started().await, host_id(1));
    site.put(Entry::Heartbeat(host, heartbeat(1))).await;
    site.caught_up().await;
    tokio::time::advance(Duration::from_secs(20)).await;
    site.cache.set_voter_reports(plasmavmc_core::quorum::VoterReports {
        heard_ms: [(host, 300)].into(),
        ..Default::default()
    });
    let later = Instant::now() + Duration::from_secs(1);
    assert_eq!(site.cache.heartbeat_ages(later).age_ms[&host], 1300);
}

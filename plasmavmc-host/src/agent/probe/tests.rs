use std::path::Path;

use plasmavmc_types::HostId;
use uuid::Uuid;

use super::*;
use crate::agent::LocalPool;

fn host(number: u128) -> HostId {
    HostId::from_uuid(Uuid::from_u128(number))
}

fn nonce(number: u128) -> InstanceNonce {
    InstanceNonce::from_uuid(Uuid::from_u128(number))
}

fn probes(number: u128, directory: &Path) -> SharedPoolProbes {
    let pool = |is_shared| LocalPool {
        ceph: None,
        directory: directory.to_owned(),
        is_shared,
    };
    let name = |name| PoolName::new(name).unwrap();
    let pools = [(name("nas"), pool(true)), (name("own"), pool(false))];
    SharedPoolProbes::new(
        host(number),
        nonce(number),
        &Pools::new(BTreeMap::from(pools), directory),
    )
}

/// The other hosts according to the store, each with the pool.
fn company(others: &[u128]) -> LivePeers {
    let other = |number: &u128| {
        let other = PoolPeer {
            name: format!("host{number}"),
            instance: nonce(*number),
            has_pool: true,
            offers_shared: false,
        };
        (host(*number), other)
    };
    others.iter().map(other).collect()
}

fn names(probes: &SharedPoolProbes) -> Vec<String> {
    probes.verified_pools().map(ToString::to_string).collect()
}

/// A server that exits has released its lock. Here, the thread of a dropped probe does so a moment later.
fn wait_until_unlocked(number: u128, directory: &Path) {
    let file = directory
        .join(plasmavmc_disks::pools::identity::METADATA_DIR)
        .join(host(number).to_string());
    let (file, began) = (std::fs::File::open(file).unwrap(), std::time::Instant::now());
    while presence::is_locked(&file).unwrap() {
        assert!(began.elapsed() < Duration::from_secs(30), "the lock was not released");
        std::thread::yield_now();
    }
}

#[tokio::test]
async fn two_hosts_in_one_directory_offer_it_and_one_alone_does_not() {
    let directory = tempfile::tempdir().unwrap();
    let (mut one, mut two) = (probes(1, directory.path()), probes(2, directory.path()));
    assert!(!one.check_if_due(0, |_, _| company(&[])).await);
    assert_eq!((names(&one), one.warnings()), (Vec::new(), Vec::new()));
    assert!(two.check_if_due(0, |_, _| company(&[1])).await);
    assert_eq!(names(&two), ["nas"]);
    // The next check is not due yet; then another host appears.
    assert!(!one.check_if_due(500, |_, _| company(&[])).await);
    assert!(one.check_if_due(1000, |_, _| company(&[2])).await);
    assert_eq!(names(&one), ["nas"]);
    // The proof is written to the pool, so a restarted server has it at once, even if it is alone.
    one.check_if_due(2000, |_, _| company(&[2])).await;
    drop((one, two));
    wait_until_unlocked(1, directory.path());
    let mut again = probes(1, directory.path());
    assert!(again.check_if_due(0, |_, _| company(&[])).await);
    assert_eq!((names(&again), again.warnings()), (vec!["nas".to_owned()], Vec::new()));
}

#[tokio::test]
async fn a_pool_that_is_gone_is_told_and_not_unshared() {
    let directory = tempfile::tempdir().unwrap();
    let pool = directory.path().join("pool");
    std::fs::create_dir(&pool).unwrap();
    let (mut one, mut two) = (probes(1, &pool), probes(2, &pool));
    two.check_if_due(0, |_, _| company(&[])).await;
    one.check_if_due(0, |_, _| company(&[2])).await;
    std::fs::rename(&pool, directory.path().join("away")).unwrap();
    assert!(one.check_if_due(SLOW_INTERVAL_MS, |_, _| company(&[2])).await);
    let warnings = one.warnings();
    assert!(warnings.len() == 1 && warnings[0].contains("nas"), "{warnings:?}");
    assert_eq!(names(&one), ["nas"]);
}

#[test]
fn looks_are_frequent_while_others_come_and_rare_otherwise() {
    let mut pace = ProbeSchedule::default();
    let mut check = |at_ms, is_settled, others: &[u128], expected| {
        assert_eq!(
            pace.is_due(is_settled, &company(others), at_ms),
            expected,
            "at {at_ms} ms"
        );
    };
    check(0, false, &[], true);
    check(FAST_INTERVAL_MS, false, &[], false);
    check(SLOW_INTERVAL_MS, false, &[], true);
    check(SLOW_INTERVAL_MS + FAST_INTERVAL_MS, false, &[2], true);
    check(SLOW_INTERVAL_MS + 2 * FAST_INTERVAL_MS, true, &[2], false);
    check(SLOW_INTERVAL_MS + 2 * FAST_INTERVAL_MS, false, &[2], true);
    check(
        SLOW_INTERVAL_MS + FAST_PERIOD_MS + 2 * FAST_INTERVAL_MS,
        false,
        &[2],
        true,
    );
    check(
        SLOW_INTERVAL_MS + FAST_PERIOD_MS + 3 * FAST_INTERVAL_MS,
        false,
        &[2],
        false,
    );
    check(
        SLOW_INTERVAL_MS + FAST_PERIOD_MS + 3 * FAST_INTERVAL_MS,
        false,
        &[2, 3],
        true,
    );
}

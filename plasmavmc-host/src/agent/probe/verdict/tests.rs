use super::*;

/// What is seen of host 2's file: its content, and whether it is locked.
type Seen = Option<(Option<ProbeStamp>, bool)>;

fn host(number: u128) -> HostId {
    HostId::from_uuid(Uuid::from_u128(number))
}

fn nonce(number: u128) -> InstanceNonce {
    InstanceNonce::from_uuid(Uuid::from_u128(number))
}

/// Host 2's file, written by instance 2 and this process for the nth time.
fn sign(writer: u128, count: u64) -> Option<ProbeStamp> {
    Some(ProbeStamp {
        instance: nonce(2),
        writer: Uuid::from_u128(writer),
        count,
    })
}

fn seen(sight: Seen, is_proven: bool) -> PoolProbeResult {
    let sight = sight.map(|(stamp, is_locked)| (host(2), PeerFile { stamp, is_locked }));
    PoolProbeResult::Completed {
        is_proven,
        others: sight.into_iter().collect(),
    }
}

fn other(has_pool: bool, offers_shared: bool) -> BTreeMap<HostId, PoolPeer> {
    let other = PoolPeer {
        name: "two".to_owned(),
        instance: nonce(2),
        has_pool,
        offers_shared,
    };
    BTreeMap::from([(host(2), other)])
}

fn word(verdict: &SharingStatus) -> &str {
    match verdict {
        SharingStatus::Alone => "alone",
        SharingStatus::Unverified => "open",
        SharingStatus::Shared => "shared",
        SharingStatus::NotShared(_) => "not shared",
    }
}

#[test]
fn one_look_says_what_it_can() {
    let nobody = BTreeMap::new;
    let mut of_another_life = sign(1, 1);
    of_another_life.as_mut().unwrap().instance = nonce(9);
    let table: [(&str, Seen, BTreeMap<HostId, PoolPeer>, &str); 8] = [
        ("nobody there", None, nobody(), "alone"),
        ("another without the pool", None, other(false, false), "alone"),
        ("another that is not there yet", None, other(true, false), "open"),
        (
            "another that is there, locked",
            Some((sign(1, 1), true)),
            other(true, true),
            "shared",
        ),
        (
            "locked, before it tells of the pool",
            Some((sign(1, 1), true)),
            other(false, false),
            "shared",
        ),
        (
            "its server was just restarted",
            Some((sign(1, 1), false)),
            other(true, true),
            "open",
        ),
        (
            "locked by an instance that is over",
            Some((of_another_life, true)),
            other(true, false),
            "open",
        ),
        (
            "locked, and half written",
            Some((None, true)),
            other(true, false),
            "open",
        ),
    ];
    for (name, sight, alive, expected) in table {
        let verdict = SharingVerifier::default().evaluate_probe(&seen(sight, false), &alive, 0);
        assert_eq!(word(&verdict), expected, "{name}");
    }
    // The lock of a host that is not known to be alive proves nothing.
    let verdict = SharingVerifier::default().evaluate_probe(&seen(Some((sign(1, 1), true)), false), &nobody(), 0);
    assert_ne!(verdict, SharingStatus::Shared);
}

/// Checks in order, one per second, of host 2, which is alive and offers the pool.
fn history(name: &str, is_proven: bool, looks: &[(Seen, &str)]) {
    let mut memory = SharingVerifier {
        is_proven,
        ..SharingVerifier::default()
    };
    for (number, (sight, expected)) in looks.iter().enumerate() {
        let looked = seen(*sight, memory.is_proven);
        let verdict = memory.evaluate_probe(&looked, &other(true, true), number as u64 * 1000);
        assert_eq!(word(&verdict), *expected, "{name}, look {number}");
        assert_eq!(memory.is_proven, *expected == "shared", "{name}, look {number}");
    }
}

#[test]
fn a_file_that_is_written_on_with_its_lock_free_says_that_locks_do_not_work() {
    for is_proven in [false, true] {
        let yet = if is_proven { "shared" } else { "open" };
        let free = |writer, count| Some((sign(writer, count), false));
        history(
            "writes on",
            is_proven,
            &[
                (free(1, 1), yet),
                (free(1, 2), yet),
                (free(1, 2), yet),
                (free(1, 3), "not shared"),
                (free(1, 3), "not shared"),
                (Some((None, false)), "not shared"),
                (Some((sign(1, 4), true)), "shared"),
            ],
        );
        history(
            "restarted again and again",
            is_proven,
            &[
                (free(1, 1), yet),
                (free(2, 1), yet),
                (free(3, 5), yet),
                (free(4, 6), yet),
            ],
        );
        history(
            "ended",
            is_proven,
            &[(free(1, 1), yet), (free(1, 2), yet), (free(1, 2), yet)],
        );
        history(
            "restarted",
            is_proven,
            &[
                (free(1, 1), yet),
                (free(1, 2), yet),
                (Some((sign(2, 1), true)), "shared"),
                (free(2, 2), "shared"),
                (free(2, 3), "shared"),
                (free(2, 4), "not shared"),
            ],
        );
    }
}

#[test]
fn what_was_proven_stays_so_when_the_witness_dies() {
    let mut memory = SharingVerifier::default();
    let locked = seen(Some((sign(1, 1), true)), false);
    assert_eq!(
        memory.evaluate_probe(&locked, &other(true, true), 0),
        SharingStatus::Shared
    );
    for looked in [seen(None, true), seen(Some((sign(1, 1), false)), true)] {
        for alive in [BTreeMap::new(), other(true, true)] {
            assert_eq!(memory.evaluate_probe(&looked, &alive, 1000), SharingStatus::Shared);
        }
    }
    // The path leads to another directory now, in which nothing was proven.
    assert_eq!(
        memory.evaluate_probe(&seen(None, false), &BTreeMap::new(), 2000),
        SharingStatus::Alone
    );
    assert!(!memory.is_proven);
}

#[test]
fn a_host_that_offers_another_directory_is_no_company() {
    let mut memory = SharingVerifier::default();
    let stranger = |offers_shared| {
        let mut alive = other(true, true);
        let third = PoolPeer {
            name: "three".to_owned(),
            instance: nonce(3),
            has_pool: true,
            offers_shared,
        };
        alive.insert(host(3), third);
        alive
    };
    let with_two = seen(Some((sign(1, 1), true)), false);
    assert_eq!(
        memory.evaluate_probe(&with_two, &stranger(true), 0),
        SharingStatus::Unverified,
        "not in a hurry"
    );
    let later = memory.evaluate_probe(&with_two, &stranger(true), CONTRADICTION_GRACE_MS);
    assert!(
        matches!(&later, SharingStatus::NotShared(why) if why.contains("on three ")),
        "{later:?}"
    );
    // This stays so when the other host stops offering the pool, too. Otherwise both would start again.
    let later = memory.evaluate_probe(&with_two, &stranger(false), CONTRADICTION_GRACE_MS + 1);
    assert_eq!(word(&later), "not shared");
    assert_eq!(
        memory.evaluate_probe(&with_two, &other(true, true), CONTRADICTION_GRACE_MS + 2),
        SharingStatus::Shared
    );
    // A host that appears later gets time: the directory may be cached.
    let proven = seen(Some((sign(1, 1), true)), true);
    assert_eq!(
        memory.evaluate_probe(&proven, &stranger(true), CONTRADICTION_GRACE_MS + 3),
        SharingStatus::Shared
    );
    let late = memory.evaluate_probe(&proven, &stranger(true), 2 * CONTRADICTION_GRACE_MS + 3);
    assert_eq!(word(&late), "not shared");
}

#[test]
fn a_mount_or_another_server_of_this_host_rules_it_out() {
    let mut memory = SharingVerifier::default();
    let locked = seen(Some((sign(1, 1), true)), false);
    assert_eq!(
        memory.evaluate_probe(&locked, &other(true, true), 0),
        SharingStatus::Shared
    );
    let alive = other(true, true);
    assert_eq!(
        memory.evaluate_probe(&PoolProbeResult::OwnFileLocked, &alive, 10),
        SharingStatus::Shared,
        "it is just ending"
    );
    let lasting = memory.evaluate_probe(&PoolProbeResult::OwnFileLocked, &alive, 10 + CONTRADICTION_GRACE_MS);
    assert_eq!(word(&lasting), "not shared");
    let why = "it is NFS 3".to_owned();
    let refused = memory.evaluate_probe(&PoolProbeResult::UnsuitableMount(why.clone()), &alive, 20);
    assert_eq!(refused, SharingStatus::NotShared(why));
    assert!(!memory.is_proven);
}

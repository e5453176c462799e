use plasmavmc_types::{SessionState, TimingsFields};

use super::*;
use crate::samples::{Cluster, host_id};
use crate::view::Stored;

fn instance(number: u32) -> InstanceNonce {
    format!("{number:08x}-0000-4000-8000-000000000005").parse().unwrap()
}

fn boot(number: u32) -> BootId {
    format!("{number:08x}-0000-4000-8000-000000000006").parse().unwrap()
}

fn timings(heartbeat_ms: u64, freeze_after_ms: u64, failover_after_ms: u64) -> Timings {
    let fields = TimingsFields {
        heartbeat_ms,
        freeze_after_ms,
        failover_after_ms,
    };
    Timings::new(fields).unwrap()
}

fn at(now_ms: u64) -> SessionInput {
    SessionInput {
        now_ms,
        timings: Timings::default(),
        is_guard_timely: true,
        guard_gone_ms: None,
        view_revision: 9,
    }
}

fn session(epoch: u64, number: u32, state: SessionState) -> Session {
    Session {
        epoch: Epoch::from_raw(epoch),
        instance: instance(number),
        boot_id: boot(number),
        state,
    }
}

/// A session is stored at revision 7, heartbeat number 40 at revision 9.
fn found(session: Option<Session>) -> StoredSessionState {
    StoredSessionState {
        session: session.map(|session| Stored::new(session, 7)),
        is_holder_dead: false,
        may_run_vms: true,
        heartbeat_revision: 9,
        sequence: HeartbeatSequence(40),
        terms: None,
    }
}

/// Instance 3 of host 1.
fn closed() -> HostSession {
    HostSession::new(host_id(1), instance(3), boot(3))
}

#[track_caller]
fn sent(step: SessionStep) -> NextHeartbeat {
    match step {
        SessionStep::Send(heartbeat) => heartbeat,
        step => panic!("{step:?}"),
    }
}

fn until(until_ms: u64) -> SessionStep {
    wait_until(until_ms)
}

/// It continues in its session at 1000, and has sent its first heartbeat there.
fn open() -> HostSession {
    let mut host = closed();
    assert_eq!(host.next_step(&at(1000)), SessionStep::Read);
    let first = sent(host.on_state_read(&found(Some(session(4, 3, SessionState::Open))), &at(1000)));
    assert_eq!((first.sequence, first.opens_session()), (HeartbeatSequence(41), false));
    host
}

#[test]
fn a_session_is_opened_by_who_may_and_waited_for_by_all_others() {
    use SessionState::{Fenced, Open, Unconfirmed};
    let check = |stored: Option<(u64, u32, u32, SessionState)>, is_holder_dead, may_run_vms, expected| {
        let session = stored.map(|(epoch, number, boot_id, state)| Session {
            boot_id: boot(boot_id),
            ..session(epoch, number, state)
        });
        let found = StoredSessionState {
            is_holder_dead,
            may_run_vms,
            ..found(session)
        };
        let told = match opening::decide_open(&found, instance(3), boot(3)) {
            OpenDecision::Resume(own) => format!("go on in {}", own.epoch),
            OpenDecision::Open(epoch) => format!("open {epoch}"),
            OpenDecision::Reopen(epoch) => format!("reopen {epoch}"),
            OpenDecision::Wait(_) => "wait".to_owned(),
        };
        assert_eq!(told, expected, "{found:?}");
    };
    check(None, false, true, "open 1");
    check(Some((4, 3, 3, Open)), false, true, "go on in 4");
    check(Some((4, 3, 3, Fenced)), false, true, "open 5");
    check(Some((4, 3, 3, Unconfirmed)), false, true, "open 5");
    check(Some((4, 2, 2, Open)), true, true, "reopen 5");
    check(Some((4, 2, 2, Fenced)), true, true, "open 5");
    // An unknown machine, or a copy of this machine's disk.
    check(Some((4, 9, 9, Open)), false, false, "wait");
    check(Some((4, 9, 9, Fenced)), false, true, "wait");
    check(Some((4, 9, 9, Fenced)), false, false, "open 5");
    check(Some((4, 9, 9, Unconfirmed)), false, true, "wait");
    check(Some((4, 9, 9, Unconfirmed)), false, false, "open 5");
    // Another instance of this very boot, whose VMs may run; and an instance of this host with another boot id.
    check(Some((4, 9, 3, Open)), false, false, "wait");
    check(Some((4, 3, 9, Open)), false, false, "wait");
    // Epochs end and do not wrap around.
    check(Some((u64::MAX, 3, 3, Fenced)), false, false, "wait");
}

#[test]
fn the_session_is_opened_with_a_heartbeat_and_the_next_one_brings_the_lease() {
    let mut host = closed();
    assert_eq!(host.next_step(&at(1000)), SessionStep::Read);
    let first = sent(host.on_state_read(&found(Some(session(4, 3, SessionState::Fenced))), &at(1010)));
    assert!(first.opens_session());
    assert_eq!(
        (first.session, first.sequence),
        (session(5, 3, SessionState::Open), HeartbeatSequence(41))
    );
    assert_eq!(host.rights(), HostRights::default());
    let second = sent(host.on_committed(20, &at(1050)));
    assert_eq!(
        (second.opens_session(), second.sequence),
        (false, HeartbeatSequence(42))
    );
    assert_eq!(host.rights().session.map(|own| own.revision), Some(20));
    assert_eq!(host.rights().lease, None);
    assert_eq!(host.on_committed(21, &at(1090)), until(2050));
    let epoch = Epoch::from_raw(5);
    // Counted from the sending.
    let until_ms = 5050;
    assert_eq!(host.rights().lease, Some(Lease { epoch, until_ms }));
    assert_eq!(sent(host.next_step(&at(2050))).sequence, HeartbeatSequence(43));
}

#[test]
fn what_a_heartbeat_compares_is_the_session_and_the_one_before() {
    let of = |heartbeat: NextHeartbeat| {
        let capacity = HostCapacity { vcpus: 1, memory_mb: 1 };
        let change = heartbeat.transaction(capacity, Usage::default(), HostInfo::default());
        let change = change.unwrap();
        assert_eq!(change.unguarded_keys(), []);
        (
            change.expects,
            change.heartbeat.map(|(_, heartbeat)| heartbeat.sequence),
        )
    };
    let (own, heartbeat) = (Key::Session(host_id(1)), Key::Heartbeat(host_id(1)));
    let mut host = closed();
    host.next_step(&at(1000));
    let opening = sent(host.on_state_read(&found(None), &at(1000)));
    assert_eq!(of(opening), ([(own.clone(), 0), (heartbeat, 9)].into(), None));
    let next = sent(host.on_committed(20, &at(1000)));
    assert_eq!(of(next), ([(own, 20)].into(), Some(HeartbeatSequence(42))));
}

#[test]
fn one_that_does_not_count_asks_for_the_session() {
    let stored = |session: Session, revision| {
        let mut found = found(Some(session));
        found.session = Some(Stored::new(session, revision));
        found
    };
    let mine = session(4, 3, SessionState::Open);
    let mut host = open();
    assert_eq!(host.on_conflict(&at(1100)), SessionStep::Read);
    // The heartbeat came too late.
    assert_eq!(host.on_state_read(&stored(mine, 7), &at(1150)), until(2000));
    sent(host.next_step(&at(2000)));
    host.on_conflict(&at(2010));
    let next = sent(host.on_state_read(&stored(mine.fenced(), 30), &at(2020)));
    assert!(next.opens_session() && next.session.epoch == Epoch::from_raw(5));
    assert_eq!(host.rights().session, None);
    // Another instance was faster.
    assert_eq!(host.on_conflict(&at(2030)), until(3000));
    assert_eq!(host.next_step(&at(3000)), SessionStep::Read);
    let other = session(5, 9, SessionState::Open);
    let blocker = Some(SessionBlocker::Occupied(other));
    let until_ms = 4000;
    assert_eq!(
        host.on_state_read(&stored(other, 31), &at(3010)),
        SessionStep::Wait { until_ms, blocker }
    );
}

#[test]
fn a_rebooted_host_waits_until_the_heartbeats_of_its_earlier_boot_have_stood_still() {
    let check = |told_ms: Option<u64>, waits_ms: u64| {
        let terms = told_ms.map(|failover_ms| LeaseTerms {
            lease_ms: 4000,
            failover_ms,
        });
        let found = |heartbeat_revision| StoredSessionState {
            is_holder_dead: true,
            heartbeat_revision,
            terms,
            ..found(Some(session(4, 2, SessionState::Open)))
        };
        let mut host = closed();
        let mut look = |ms: u64, revision| {
            assert_eq!(host.next_step(&at(ms)), SessionStep::Read);
            host.on_state_read(&found(revision), &at(ms + 10))
        };
        let rebooted = |until_ms| SessionStep::Wait {
            until_ms,
            blocker: Some(SessionBlocker::Rebooted),
        };
        assert_eq!(look(1000, 9), rebooted(2000));
        // Another machine sends a heartbeat.
        assert_eq!(look(2000, 10), rebooted(3000));
        let over_ms = 2010 + waits_ms;
        assert_eq!(look(2000 + waits_ms, 10), rebooted(over_ms), "{told_ms:?}");
        assert!(sent(look(over_ms, 10)).opens_session(), "{told_ms:?}");
    };
    check(None, 6000);
    check(Some(5000), 6000);
    check(Some(25_000), 25_000);
}

#[test]
fn an_answer_that_is_not_there_in_time_is_given_up() {
    let mut host = open();
    let next = sent(host.next_step(&at(3000)));
    assert_eq!((next.sequence, next.timeout_ms), (HeartbeatSequence(42), 2000));
    assert_eq!(host.rights().lease, None);
    // Its response came when the lease was over.
    host.on_committed(20, &at(7000));
    assert_eq!(host.rights().lease, None);
}

#[test]
fn without_a_guard_no_session_is_opened_and_an_open_one_falls_silent_after_a_lease() {
    let without = |ms, gone_ms| SessionInput {
        guard_gone_ms: Some(gone_ms),
        ..at(ms)
    };
    let mut host = closed();
    assert_eq!(host.next_step(&without(1000, 0)), until(2000));
    assert_eq!(host.next_step(&at(1001)), SessionStep::Read);
    let mut host = open();
    sent(host.next_step(&without(2000, 3999)));
    assert_eq!(host.next_step(&without(3000, 4000)), until(4000));
    sent(host.next_step(&at(3001)));
}

#[test]
fn a_host_whose_view_stands_still_falls_silent_until_it_moves() {
    // Commits a heartbeat at each of these seconds, and returns the step after the last one.
    let beat = |seconds: &mut dyn Iterator<Item = u64>, view_at: fn(u64) -> u64| {
        let (mut host, mut last) = (open(), 0);
        let input = |second| SessionInput {
            view_revision: view_at(second),
            ..at(second * 1000)
        };
        for second in seconds {
            sent(host.next_step(&input(second)));
            host.on_committed(100 + second, &input(second));
            last = second;
        }
        (host.next_step(&input(last + 1)), host)
    };
    sent(beat(&mut (2..32), |_| 9).0);
    // A view that is far behind, but moves; and one that stood still only because nothing was committed.
    sent(beat(&mut (2..100), |second| second / 20).0);
    sent(beat(&mut (2..4).chain([100]), |_| 9).0);
    let (step, mut host) = beat(&mut (2..=32), |_| 9);
    let blocker = Some(SessionBlocker::ViewStalled);
    assert_eq!(
        step,
        SessionStep::Wait {
            until_ms: 34_000,
            blocker
        }
    );
    sent(host.next_step(&SessionInput {
        view_revision: 10,
        ..at(34_000)
    }));
}

#[test]
fn a_slower_pace_waits_for_a_heartbeat_that_counted_under_it() {
    let (slow, fast) = (timings(3000, 12_000, 16_000), timings(500, 2500, 4000));
    let under = |timings, ms| SessionInput { timings, ..at(ms) };
    let mut host = open();
    assert_eq!(host.on_committed(20, &at(1010)), until(2000));
    // Sent under the slow timings, but the next one still comes soon.
    sent(host.next_step(&under(slow, 2000)));
    assert_eq!(host.on_committed(21, &under(slow, 2010)), until(3000));
    sent(host.next_step(&under(slow, 3000)));
    assert_eq!(host.on_committed(22, &under(slow, 3010)), until(6000));
    // A shorter interval applies at once.
    sent(host.next_step(&under(fast, 6000)));
    assert_eq!(host.on_committed(23, &under(fast, 6010)), until(6500));
}

#[test]
fn the_lease_is_of_the_timings_that_the_heartbeat_was_sent_under() {
    let tight = timings(1000, 4000, 5000);
    assert_eq!(until_ms(10_000, &tight, true), 14_000);
    assert_eq!(until_ms(10_000, &tight, false), 12_000);
    assert_eq!(until_ms(10_000, &timings(500, 2500, 5500), false), 12_500);
}

#[test]
fn the_lease_of_an_earlier_session_proves_nothing() {
    let left = |epoch: Option<u64>, lease: Option<u64>| {
        let session = epoch.map(|epoch| OwnSession {
            epoch: Epoch::from_raw(epoch),
            revision: 1,
        });
        let lease = lease.map(|epoch| Lease {
            epoch: Epoch::from_raw(epoch),
            until_ms: 5000,
        });
        HostRights { session, lease }.lease_left_ms(1000)
    };
    assert_eq!(left(Some(4), Some(4)), 4000);
    assert_eq!(left(None, Some(4)), 4000);
    assert_eq!(left(Some(5), Some(4)), 0);
    assert_eq!(left(Some(4), None), FREEZE_EARLY_MS + 1);
}

#[test]
fn a_stranger_waits_for_what_may_run() {
    let runs = |cluster: &Cluster| may_have_running_vms(&cluster.view, host_id(1));
    let placed = Cluster::with_hosts(2).with_vm(1).with_placement(1, 1);
    assert!(!runs(&placed), "nobody has claimed it");
    let running = placed.with_vm_state(1, plasmavmc_types::ObservedState::Running);
    assert!(runs(&running));
    assert!(!runs(
        &running
            .clone()
            .with_vm_state(1, plasmavmc_types::ObservedState::Stopped)
    ));
    assert!(!runs(&running.with_placement(1, 2)));
}

use plasmavmc_types::Closing;

use super::opening::may_have_running_vms;
use super::*;
use crate::leases::TermsToStore;
use crate::samples::{Cluster, host_id};
use crate::view::{HostView, Stored};

const TERMS: LeaseTerms = LeaseTerms {
    lease_ms: 4000,
    failover_ms: 6000,
};

fn instance(number: u32) -> InstanceNonce {
    format!("{number:08x}-0000-4000-8000-000000000005").parse().unwrap()
}

fn boot(number: u32) -> BootId {
    format!("{number:08x}-0000-4000-8000-000000000006").parse().unwrap()
}

/// The view shows the session of revision 7, and the settings of revision 2.
fn at(now_ms: u64) -> SessionInput {
    let terms = TermsToStore {
        terms: TERMS,
        config_revision: 2,
    };
    SessionInput {
        now_ms,
        timings: Timings::default(),
        has_guard: true,
        has_news: false,
        leases: LeaseStatus {
            terms: Some((7, terms)),
            has_voters: true,
            ..LeaseStatus::default()
        },
        view: ViewedSession {
            view_revision: 9,
            session_revision: 7,
            is_heartbeat_awaited: false,
        },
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

/// A session is stored at revision 7, a heartbeat at revision 9.
fn found(session: Option<Session>) -> StoredSessionState {
    StoredSessionState {
        revision: 9,
        host: HostView {
            session: session.map(|session| Stored::new(session, 7)),
            ..HostView::default()
        },
        is_holder_dead: false,
        may_run_vms: true,
        heartbeat_revision: 9,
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

fn read(host: &mut HostSession, state: &StoredSessionState, now: &SessionInput) -> SessionStep {
    assert_eq!(host.next_step(now), SessionStep::Read);
    host.on_state_read(state, &VoterReports::default(), now)
}

/// It continues in its session at 1000, and its first heartbeat there is stored at revision 10.
fn open() -> HostSession {
    let mut host = closed();
    let first = sent(read(
        &mut host,
        &found(Some(session(4, 3, SessionState::Open))),
        &at(1000),
    ));
    assert!(!first.opens_session);
    assert_eq!(host.on_committed(10, &at(1000)), wait_until(2000));
    host
}

fn compared(heartbeat: &NextHeartbeat) -> Vec<(Key, u64)> {
    heartbeat.change.expects.clone().into_iter().collect()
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
fn a_session_is_opened_with_its_first_heartbeat() {
    let (mut host, id) = (closed(), host_id(1));
    let first = sent(read(
        &mut host,
        &found(Some(session(4, 3, SessionState::Fenced))),
        &at(1000),
    ));
    assert_eq!(compared(&first), [(Key::Session(id), 7), (Key::Heartbeat(id), 9)]);
    assert_eq!(
        first.change.puts,
        [Entry::Session(id, session(5, 3, SessionState::Open))]
    );
    assert_eq!(host.own_session(), None);
    // The view still shows the session before it.
    host.on_committed(12, &at(1100));
    let held = host.tenure().session.unwrap();
    assert_eq!((held.epoch.get(), held.revision, held.held_since), (5, 12, 12));
}

#[test]
fn a_heartbeat_is_written_for_a_reason_and_compares_the_session_the_timings_and_the_one_before() {
    let id = host_id(1);
    assert_eq!(open().next_step(&at(30_999)), wait_until(31_999));
    let reasons: [fn(&mut SessionInput); 5] = [
        |now| now.now_ms = 31_000,
        |now| now.has_news = true,
        |now| now.view.is_heartbeat_awaited = true,
        |now| now.leases.must_probe = true,
        |now| now.leases.terms.as_mut().unwrap().1.terms.failover_ms = 9000,
    ];
    for reason in reasons {
        let mut now = at(3000);
        reason(&mut now);
        let heartbeat = sent(open().next_step(&now));
        let expected = [(Key::CONFIG, 2), (Key::Session(id), 7), (Key::Heartbeat(id), 10)];
        assert_eq!(compared(&heartbeat), expected);
        assert_eq!(heartbeat.terms, now.leases.terms.unwrap().1.terms);
    }
}

#[test]
fn after_a_lost_answer_it_writes_until_one_is_known_to_count() {
    let mut host = open();
    sent(host.next_step(&at(31_000)));
    sent(host.next_step(&at(35_000)));
    assert_eq!(host.tenure().write_waits_since_ms, Some(31_000));
    assert_eq!(host.on_conflict(&at(35_000)), SessionStep::Read);
    assert_eq!(host.tenure().write_waits_since_ms, None);
    let state = StoredSessionState {
        heartbeat_revision: 11,
        ..found(Some(session(4, 3, SessionState::Open)))
    };
    let next = sent(host.on_state_read(&state, &VoterReports::default(), &at(36_000)));
    assert_eq!(next.change.expects[&Key::Heartbeat(host_id(1))], 11);
}

#[test]
fn a_session_is_given_up_when_the_view_shows_its_end() {
    let (mut host, mut now) = (open(), at(2000));
    (now.view.view_revision, now.view.session_revision) = (11, 11);
    assert_eq!(host.next_step(&now), SessionStep::Read);
    assert_eq!(host.own_session(), None);
}

#[test]
fn no_session_is_opened_without_a_guard_or_without_voters() {
    let mut now = at(1000);
    now.has_guard = false;
    assert_eq!(closed().next_step(&now), wait_until(2000));

    let mut host = closed();
    let mut blocker_at = |now_ms| {
        let mut now = at(now_ms);
        now.leases.has_voters = false;
        match read(&mut host, &found(None), &now) {
            SessionStep::Wait { blocker, .. } => blocker,
            step => panic!("{step:?}"),
        }
    };
    assert_eq!(blocker_at(1000), None);
    assert_eq!(blocker_at(6000), Some(SessionBlocker::NoVoters));
}

#[test]
fn a_rebooted_host_takes_the_steps_of_a_fence_itself() {
    let id = host_id(1);
    let step_in = |cluster: &Cluster| {
        let state = StoredSessionState::of(&cluster.view, id, |_| true);
        closed().on_state_read(&state, &cluster.heard.voters, &at(1000))
    };
    let waits = SessionStep::Wait {
        until_ms: 1200,
        blocker: Some(SessionBlocker::Rebooted),
    };
    assert_eq!(step_in(&Cluster::with_hosts(1).with_silent_host(1, 5999)), waits);
    let mut silent = Cluster::with_hosts(1).with_silent_host(1, 6000);
    let SessionStep::Close(change) = step_in(&silent) else {
        panic!("it does not close");
    };
    assert_eq!(change.puts, [Entry::Closing(id, Closing { epoch: Epoch::FIRST })]);
    assert!(change.apply_to(&mut silent.view, 20));
    assert_eq!(step_in(&silent), waits);
    let first = sent(step_in(&silent.with_grants_run_out(1)));
    assert_eq!(
        (first.session.epoch.get(), first.change.expects[&Key::Closing(id)]),
        (2, 20)
    );
    assert!(first.change.voters.is_some() && first.change.deletes == [Key::Closing(id)]);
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

//! Sessions and heartbeats.

use std::time::Duration;

use plasmavmc_core::leases::Lease;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::conditions::NO_GUARD;
use plasmavmc_store::clock::boottime_ms;
use plasmavmc_store::{Entry, Key, Transaction};
use plasmavmc_types::{BootId, Epoch, HostId, InstanceNonce, Placement, RestartPolicy, Session, SessionState};
use rustix::process::{Signal, kill_process, test_kill_process};
use uuid::Uuid;

use super::place::{SOON, TestHost, at_a_place, pid_of, small, small_with};
use crate::agent::HostAgent;

fn epoch_of(view: &ClusterView, host: HostId) -> Option<Session> {
    Some(view.hosts.get(&host)?.session.as_ref()?.value)
}

async fn until_open(place: &TestHost, epoch: u64) -> Session {
    let look = |view: &ClusterView| {
        epoch_of(view, place.host).filter(|session| session.is_open() && session.epoch == Epoch::from_raw(epoch))
    };
    place.until("open", SOON, look).await
}

/// Waits until the lease of the session has been renewed twice.
async fn renewals(agent: &HostAgent, session: Session) {
    let mut rights = agent.rights.clone();
    let mut until_ms = 0;
    for _ in 0..3 {
        let is_later = |lease: Lease| lease.epoch == session.epoch && lease.until_ms > until_ms;
        let renewed = rights.wait_for(|rights| rights.lease.is_some_and(is_later));
        let lease = tokio::time::timeout(SOON, renewed).await.unwrap().unwrap().lease;
        until_ms = lease.unwrap().until_ms;
    }
}

#[test]
fn a_host_renews_its_lease_and_a_restarted_server_goes_on_in_it() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let session = until_open(&place, 1).await;
        renewals(&agent, session).await;
        let heartbeat = place
            .cache
            .read(|view| view.hosts[&place.host].heartbeat.clone().unwrap().value);
        assert_eq!(heartbeat.facts.pools.len(), 1);
        assert!(
            heartbeat.facts.accelerator.starts_with("tcg"),
            "{}",
            heartbeat.facts.accelerator
        );
        assert!(heartbeat.capacity.vcpus > 0);
        let mut rights = agent.rights.clone();
        let heard = rights.wait_for(|rights| rights.session.is_some() && rights.lease.is_some());
        assert!(tokio::time::timeout(SOON, heard).await.unwrap().is_ok());
        agent.stop().await;

        let agent = place.agent().await;
        renewals(&agent, session).await;
        agent.stop().await;
    });
}

#[test]
fn a_fenced_host_opens_the_next_epoch_and_keeps_its_vms() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(small("some")).await;
        let before = place.until_running(vm).await;
        place.fence().await;
        let session = until_open(&place, 2).await;
        renewals(&agent, session).await;
        assert_eq!(place.status(vm).unwrap().value.process, before.process);
        agent.stop().await;
    });
}

#[test]
fn a_host_whose_guard_cannot_come_back_falls_silent_until_one_runs_again() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(small("some")).await;
        let lost = pid_of(&place.until_running(vm).await);
        until_open(&place, 1).await;
        place.break_guard();
        let warned = |view: &ClusterView| {
            let warnings = &view.hosts.get(&place.host)?.heartbeat.as_ref()?.value.facts.warnings;
            let says_why =
                |warning: &&String| warning.contains("no guard is available") && warning.contains("guard.log");
            warnings.first().filter(says_why).map(drop)
        };
        place.until("warned of", SOON, warned).await;
        let rights = agent.rights.clone();
        let is_silent = || {
            rights
                .borrow()
                .lease
                .is_some_and(|lease| lease.left_ms(boottime_ms()) == 0)
        };
        eventually("silent", is_silent).await;
        assert!(test_kill_process(lost).is_ok(), "what is not leased runs on");

        // A VM that was started elsewhere has to release its disks here, even without a guard.
        place.fence().await;
        let elsewhere = HostId::from_uuid(Uuid::from_u128(9));
        let moved = Placement::first(place.host).next(elsewhere).unwrap();
        place.place_at(vm, moved).await;
        eventually("killed", || test_kill_process(lost).is_err()).await;

        let session = place.cache.read(|view| epoch_of(view, place.host));
        assert!(
            session.is_some_and(|session| !session.is_open()),
            "{session:?} without a guard"
        );
        place.mend_guard();
        let session = until_open(&place, 2).await;
        renewals(&agent, session).await;
        agent.stop().await;
    });
}

#[test]
fn a_start_without_a_guard_waits_for_one_and_is_no_crash() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (first, _) = place.create(small("first")).await;
        place.until_running(first).await;
        place.break_guard();
        let spec = small_with("second", |fields| fields.restart = RestartPolicy::Never);
        let (vm, _) = place.create(spec).await;
        let says_why = |view: &ClusterView| {
            let conditions = &view.vms.get(&vm)?.status.as_ref()?.value.conditions;
            conditions.iter().find(|it| it.name.as_str() == NO_GUARD).map(drop)
        };
        place.until("waiting for the guard", SOON, says_why).await;
        place.mend_guard();
        assert!(place.until_running(vm).await.crashes_at_ms.is_empty());
        agent.stop().await;
    });
}

#[test]
fn a_guard_that_hangs_is_a_warning_until_it_is_killed() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(small("some")).await;
        place.until_running(vm).await;
        let (place, guards) = (&place, place.processes_named("plasmavmc-guard"));
        for (signal, is_expected) in [(Signal::STOP, true), (Signal::KILL, false)] {
            guards.iter().for_each(|guard| kill_process(*guard, signal).unwrap());
            let is_as_expected = |view: &ClusterView| {
                let warnings = &view.hosts.get(&place.host)?.heartbeat.as_ref()?.value.facts.warnings;
                let is_told = warnings.iter().any(|it| it.contains("the guard does not respond"));
                (is_told == is_expected).then_some(())
            };
            place.until("the warning to change", 2 * SOON, is_as_expected).await;
        }
        agent.stop().await;
    });
}

/// Polls conditions that no event reports.
pub(super) async fn eventually(what: &str, is_so: impl Fn() -> bool) {
    let look = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(
        tokio::time::timeout(SOON, look).await.is_ok(),
        "not {what} within {SOON:?}"
    );
}

#[test]
fn a_session_of_somebody_else_is_waited_for() {
    at_a_place(async |place| {
        let other = Session {
            epoch: Epoch::from_raw(7),
            instance: InstanceNonce::from_uuid(Uuid::from_u128(1)),
            boot_id: BootId::from_uuid(Uuid::from_u128(2)),
            state: SessionState::Open,
        };
        let write = Transaction::new().expect_absent(Key::Session(place.host));
        place.write(write.put(Entry::Session(place.host, other))).await;
        let agent = place.agent().await;
        let (vm, _) = place.create(small("some")).await;
        // No condition shows that nothing happens, so this waits longer than a start takes, and longer than two
        // attempts to open a session.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(place.cache.read(|view| epoch_of(view, place.host)), Some(other));
        assert!(place.status(vm).is_none(), "it was claimed without a session");
        assert!(place.qemus().is_empty());
        place.fence().await;
        until_open(&place, 8).await;
        place.until_running(vm).await;
        agent.stop().await;
    });
}

use super::*;
use crate::reconcile::hang::{HUNG_AFTER_MS, HUNG_MESSAGE};
use crate::vms::conditions::MONITOR_UNRESPONSIVE;

fn silent(for_ms: u64) -> ReconcileFixture {
    let unreachable = ReconcileFixture::running().seen(MachinePhase::Unreachable);
    unreachable.local(|local| local.silence = Some(MonitorSilence::Unexplained { for_ms }))
}

fn text<'a>(fixture: &'a ReconcileFixture, name: &str) -> &'a str {
    let status = &fixture.view().vms[&vm_id(1)].status.as_ref().unwrap().value;
    conditions::text_of(status, name).unwrap_or_default()
}

#[test]
fn a_hung_qemu_is_killed_after_the_limit_and_replaced_only_once_it_is_gone() {
    silent(HUNG_AFTER_MS - 1).written("report running").check("nothing");
    let declared = silent(HUNG_AFTER_MS).written("report running");
    declared.check("kill hung");
    let dying = declared.seen(MachinePhase::Terminating).written("report stopping");
    dying.check("nothing");
    let gone = dying.seen(MachinePhase::Exited(QemuExit::Killed));
    let crashed = gone.written("report starting");
    assert!(text(&crashed, CRASHED).ends_with(HUNG_MESSAGE), "{crashed:?}");
    let cleared = crashed.local(|local| (local.machine, local.silence) = (None, None));
    cleared.at(NOW_MS + 60_000).check("claim starting");
}

#[test]
fn a_silent_qemu_that_may_be_healthy_is_not_killed_and_the_status_says_why() {
    let check = |change: fn(&mut LocalVmState), expected: &str| {
        // Even if it was about to be killed.
        let declared = silent(HUNG_AFTER_MS).written("report running");
        let reported = declared.local(change).written("report running");
        assert!(!matches!(reported.step(), Some(HostAction::Kill { .. })));
        let said = text(&reported, MONITOR_UNRESPONSIVE);
        assert!(said.contains(expected), "{said}");
    };
    check(
        |local| local.silence = Some(MonitorSilence::Explained("pool nas hangs".to_owned())),
        "while pool nas hangs",
    );
    check(
        |local| local.activity = Some(MachineActivity::ChangeDevice),
        "in progress",
    );
    check(|local| local.lease_activity = Some(LeaseActivity::Freezing), "frozen");
    check(|local| local.silence = None, "If that lasts");
}

#[test]
fn a_qemu_that_is_frozen_responds_again_or_cannot_be_restarted_is_not_killed() {
    let declared = silent(HUNG_AFTER_MS).written("report running");
    let recovered = declared.clone().seen(MachinePhase::Running).written("report running");
    assert!(!recovered.has_condition(MONITOR_UNRESPONSIVE));
    let frozen = declared
        .clone()
        .seen(MachinePhase::Frozen)
        .local(|local| local.silence = None);
    let without_lease = declared
        .clone()
        .local(|local| local.machine.as_mut().unwrap().leased = true);
    let mut cut_off = declared;
    cut_off.is_session_lost = true;
    for fixture in [frozen, without_lease, cut_off] {
        assert!(!matches!(fixture.step(), Some(HostAction::Kill { .. })), "{fixture:?}");
    }
}

#[test]
fn a_qemu_that_hangs_after_the_commit_of_its_migration_is_replaced_once_it_is_gone() {
    for phase in [MachinePhase::Unreachable, MachinePhase::Frozen] {
        let arriving = |for_ms| {
            silent(for_ms)
                .cluster(|cluster| {
                    cluster.with_vm_status(1, |fields| {
                        (fields.state, fields.process) = (ObservedState::Migrating, Some(qemu_process()));
                    })
                })
                .seen(phase)
                .written("report migrating")
        };
        arriving(HUNG_AFTER_MS - 1).check("nothing");
        let declared = arriving(HUNG_AFTER_MS);
        declared.check("kill hung");
        declared.clone().seen(MachinePhase::Prepared).check("arrive");
        let dying = declared.seen(MachinePhase::Terminating).written("report stopping");
        dying.check("nothing");
        let gone = dying.seen(MachinePhase::Exited(QemuExit::Killed));
        let crashed = gone.written("report starting");
        assert!(text(&crashed, CRASHED).ends_with(HUNG_MESSAGE), "{crashed:?}");
    }
}

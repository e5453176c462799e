//! A VM whose pool has too little space.

use plasmavmc_types::{
    Condition, Disk, DiskLocation, Epoch, OperationKind, PauseCause, ReplicaEpoch, ReplicaRecord, ShortName,
};

use super::*;
use crate::disk_space::VmSpaceStatus;
use crate::events;
use crate::stored::Changed;
use crate::vms::visible;

const ASKED: MachinePhase = MachinePhase::Paused(PauseCause::Requested);
const HALTED: MachinePhase = MachinePhase::Paused(PauseCause::IoError);

fn short(local: &mut LocalVmState) {
    local.disk_space = VmSpaceStatus::Low("pool default has 9 MiB free and needs 20 MiB".to_owned());
}

fn enough(local: &mut LocalVmState) {
    local.disk_space = VmSpaceStatus::Enough;
}

/// One of its writes failed because the disk is full.
fn halted(bench: ReconcileFixture) -> ReconcileFixture {
    let full = Condition {
        name: ShortName::new(DISK_FULL).unwrap(),
        text: "no room is left".to_owned(),
    };
    let halted = bench.seen(HALTED);
    halted.local(|local| local.machine.as_mut().unwrap().conditions.push(full))
}

#[test]
fn it_is_marked_and_paused_before_the_disk_is_full_and_goes_on_by_itself() {
    ReconcileFixture::running().local(enough).check("nothing");
    let marked = ReconcileFixture::running().local(short).written("report running");
    assert!(marked.has_condition(NO_SPACE));
    marked.check("pause");
    // There was space again before it was paused.
    marked.clone().local(enough).written("report running").check("nothing");
    let paused = marked.seen(ASKED).written("report paused");
    paused.check("nothing");
    paused
        .clone()
        .local(|local| local.disk_space = VmSpaceStatus::Unknown)
        .check("nothing");
    let view = paused.view();
    let shown = visible::vm(view, &paused.cluster.heard, vm_id(1));
    assert!(
        shown
            .reason
            .contains("9 MiB free and needs 20 MiB. The VM continues automatically"),
        "{shown:?}"
    );
    let status = view.vms[&vm_id(1)].status.as_ref().map(|status| &status.value);
    let event = events::from_change(view, Changed::Status(&vm_id(1), None, status)).unwrap();
    assert!(event.text.contains("9 MiB free"), "{event:?}");
    // Also for a server that was started after the pause.
    let next = ReconcileFixture::of(paused.cluster).seen(ASKED).local(enough);
    next.check("resume");
    let runs = next.seen(MachinePhase::Running).written("report running");
    assert!(!runs.has_condition(NO_SPACE));
    runs.check("nothing");
}

#[test]
fn one_that_was_halted_by_a_full_disk_goes_on_too_and_after_other_errors_none_does() {
    let waits = halted(ReconcileFixture::running())
        .local(short)
        .written("report paused");
    waits.check("nothing");
    waits.local(enough).check("resume");
    let failed = ReconcileFixture::running()
        .seen(HALTED)
        .local(enough)
        .written("report paused");
    failed.check("nothing");
    let outside = ReconcileFixture::running().cluster(|cluster| {
        cluster.change_vm(1, |record| {
            let location = DiskLocation::File {
                path: "/srv/disk".into(),
            };
            let spec = record
                .spec()
                .edit(|fields| fields.disks = vec![Disk::new(ShortName::new("a").unwrap(), location, 8)]);
            record.with_spec(spec.unwrap()).unwrap()
        })
    });
    let outside = halted(outside).local(enough).written("report paused");
    outside.check("nothing");
}

#[test]
fn what_a_client_pauses_stays_paused_and_what_it_resumes_needs_room() {
    let waits = ReconcileFixture::running().local(short).written("report running");
    let waits = waits.seen(ASKED).written("report paused");
    let asked = waits.cluster(|cluster| cluster.with_operation(1, 1, OperationKind::Pause));
    let asked = asked.written("finish paused").local(enough);
    assert!(!asked.has_condition(NO_SPACE));
    asked.check("nothing");
    let resumed = asked.cluster(|cluster| cluster.with_operation(2, 1, OperationKind::Resume));
    resumed.clone().written("take");
    let refused = resumed.local(short).written("fail");
    assert_eq!(refused.operation(2), "NO_SPACE");
}

#[test]
fn a_pause_that_takes_effect_after_the_space_has_returned_is_undone() {
    let marked = ReconcileFixture::running().local(short).written("report running");
    let pausing = marked.local(|local| local.activity = Some(MachineActivity::DiskSpace));
    let has_space = pausing.local(enough);
    has_space.check("nothing");
    let ended = has_space.local(|local| local.activity = None);
    ended.clone().seen(ASKED).written("report paused").check("resume");
    // QEMU has not answered in time.
    let silent = ended.local(|local| local.machine.as_mut().unwrap().observed = MachinePhase::Unreachable);
    let silent = silent.written("report running");
    silent.seen(ASKED).written("report paused").check("resume");
}

#[test]
fn a_pause_does_not_count_as_done_while_an_unanswered_resume_may_take_effect() {
    let waits = ReconcileFixture::running().local(short).written("report running");
    let waits = waits.seen(ASKED).written("report paused");
    let silent = waits.local(|local| local.machine.as_mut().unwrap().observed = MachinePhase::Unreachable);
    let silent = silent.written("report paused");
    let asked = silent.cluster(|cluster| cluster.with_operation(1, 1, OperationKind::Pause));
    assert_eq!(asked.written("fail").operation(1), "NOT_POSSIBLE_NOW");
}

#[test]
fn a_freeze_does_not_undo_the_pause_of_a_client() {
    let halted = halted(ReconcileFixture::running()).written("report paused");
    let asked = halted.cluster(|cluster| cluster.with_operation(1, 1, OperationKind::Pause));
    let asked = asked.written("finish paused").local(enough);
    let observe =
        |bench: ReconcileFixture, observed| bench.local(|local| local.machine.as_mut().unwrap().observed = observed);
    let frozen = observe(asked, MachinePhase::Frozen).written("report frozen");
    let thawed = observe(frozen, HALTED).written("report paused");
    assert!(!thawed.has_condition(NO_SPACE));
    thawed.check("nothing");
}

#[test]
fn a_halted_guest_goes_on_whatever_was_reported_before() {
    let frozen = ReconcileFixture::running().seen(MachinePhase::Frozen);
    let frozen_while_halted = halted(ReconcileFixture::running())
        .local(|local| local.machine.as_mut().unwrap().observed = MachinePhase::Frozen);
    for (before, report) in [
        (frozen, "report frozen"),
        (frozen_while_halted, "report frozen"),
        (ReconcileFixture::running().seen(ASKED), "report paused"),
        (ReconcileFixture::running().seen(HALTED), "report paused"),
    ] {
        let waits = halted(before.written(report)).written("report paused");
        waits.local(enough).check("resume");
    }
}

#[test]
fn the_pause_of_a_client_ends_with_its_resume_even_if_the_next_write_fails_at_once() {
    let waits = halted(ReconcileFixture::running()).written("report paused");
    let asked = waits.cluster(|cluster| cluster.with_operation(1, 1, OperationKind::Pause));
    let asked = asked.written("finish paused").local(enough);
    asked.check("nothing");
    let resuming = asked.cluster(|cluster| cluster.with_operation(2, 1, OperationKind::Resume));
    let resumed = resuming.written("take").local(|local| {
        local.outcome = Some(CommandOutcome {
            operation: crate::samples::operation_id(2),
            result: Ok(()),
        });
    });
    let resumed = resumed.written("finish paused");
    resumed.written("report paused").check("resume");
}

#[test]
fn it_goes_on_while_a_restart_waits_for_its_agent() {
    let restarted = ReconcileFixture::running().cluster(|cluster| {
        cluster.with_custom_operation(1, 1, OperationKind::Restart { force: true }, |operation| {
            operation.state = OperationState::Running;
            operation.runner = Some((host_id(1), Epoch::FIRST));
        })
    });
    halted(restarted).written("report paused").local(enough).check("resume");
}

#[test]
fn it_is_not_started_without_room() {
    let claimed = ReconcileFixture::placed().local(short).written("claim starting");
    let waits = claimed.written("report starting");
    assert!(waits.has_condition(WAITING_FOR_RESOURCE));
    waits.clone().at(NOW_MS + 60_000).check("retry in 61000 ms");
    waits
        .at(NOW_MS + 60_000)
        .local(enough)
        .written("claim starting")
        .check("launch");
}

#[test]
fn a_restart_says_that_it_waits_for_room() {
    let claimed = ReconcileFixture::placed().local(short).written("claim starting");
    let restarting = claimed.cluster(|cluster| {
        cluster.with_custom_operation(1, 1, OperationKind::Restart { force: true }, |operation| {
            operation.state = OperationState::Running;
            operation.runner = Some((host_id(1), Epoch::FIRST));
        })
    });
    let waits = restarting.written("report starting");
    let restart = &waits.view().operations[&crate::samples::operation_id(1)].value;
    assert_eq!(restart.state, OperationState::Running);
    assert!(restart.step.contains("9 MiB free and needs 20 MiB"), "{restart:?}");
}

#[test]
fn it_goes_on_to_power_off_when_its_host_does() {
    let waits = ReconcileFixture::running().local(short).written("report running");
    let waits = waits.seen(ASKED).written("report paused");
    let departs =
        |cluster: Cluster| cluster.with_departing_host(1, plasmavmc_types::DeparturePolicy::Stay, NOW_MS + 60_000);
    let leaves = waits.cluster(departs);
    leaves.check("resume");
    leaves.clone().at(NOW_MS + 60_000).check("kill host departs");
    leaves
        .seen(MachinePhase::Running)
        .written("report running")
        .check("leave");
}

#[test]
fn a_guest_that_waits_for_a_replica_does_not_count_as_paused() {
    let stalled = with_replicas(ReconcileFixture::running().seen(HALTED).written("report paused"), &[]);
    for state in [OperationState::Pending, OperationState::Running] {
        let pausing = stalled.clone().cluster(|cluster| {
            cluster.with_custom_operation(1, 1, OperationKind::Pause, |operation| {
                operation.state = state;
                operation.runner = Some((host_id(1), Epoch::FIRST));
            })
        });
        assert_eq!(pausing.written("fail").operation(1), "NOT_POSSIBLE_NOW");
    }
}

#[test]
fn a_guest_that_keeps_waiting_for_a_replica_is_reported_as_paused() {
    let stalled = with_replicas(ReconcileFixture::running().seen(HALTED), &[1, 2]);
    stalled
        .local(|local| local.halted_for_ms = 30_000)
        .written("report paused");
}

fn with_replicas(fixture: ReconcileFixture, in_sync_hosts: &[u32]) -> ReconcileFixture {
    let replica = plasmavmc_types::Replica {
        id: ReplicaEpoch::FIRST,
        state: plasmavmc_types::ReplicaState::InSync,
        boot: None,
        export: ReplicaEpoch::FIRST,
        is_incomplete: false,
        is_surplus: false,
        left_at_ms: 0,
    };
    let record = ReplicaRecord {
        epoch: ReplicaEpoch::FIRST,
        live: true,
        clean: false,
        moving: None,
        handover: None,
        replicas: in_sync_hosts.iter().map(|host| (host_id(*host), replica)).collect(),
    };
    fixture.cluster(|mut cluster| {
        cluster
            .view
            .put(crate::stored::Entry::Replicas(vm_id(1), record), cluster.view.revision);
        cluster
    })
}

#[test]
fn a_disk_error_that_has_not_paused_the_guest_does_not_block_reports() {
    for (phase, report) in [(ASKED, "report paused"), (MachinePhase::Running, "report running")] {
        halted(with_replicas(ReconcileFixture::running(), &[1, 2]))
            .local(|local| local.machine.as_mut().unwrap().observed = phase)
            .check(report);
    }
}

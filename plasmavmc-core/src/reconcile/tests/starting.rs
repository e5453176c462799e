use std::num::NonZeroU16;

use plasmavmc_types::{
    Dependency, DependencyCondition, HostMode, OperationKind, PauseCause, ReadyCondition, RestartPolicy,
};

use super::*;

#[test]
fn from_placed_to_running() {
    let claimed = ReconcileFixture::placed()
        .cluster(|cluster| cluster.with_operation(1, 1, OperationKind::Create))
        .written("claim starting");
    claimed.check("launch");
    let launched = claimed.local(|local| {
        local.claimed_attempt = None;
        local.machine = Some(machine(NEW, MachinePhase::Prepared));
    });
    launched.check("cont");
    let runs = launched.local(|local| local.machine = Some(machine(NEW, MachinePhase::Running)));
    let told = runs.written("report running");
    told.check("nothing");
    assert_eq!(told.operation(1), "done");
}

#[test]
fn a_qemu_without_support_for_replicas_is_reported() {
    let reported = ReconcileFixture::running()
        .local(|local| local.machine.as_mut().unwrap().lacks_replica_support = true)
        .written("report running");
    let status = reported.view().vms[&vm_id(1)].status.as_ref().unwrap();
    assert!(status.value.lacks_replica_support);
}

#[test]
fn vms_of_a_higher_priority_are_claimed_first() {
    let mut cluster = Cluster::with_hosts(2);
    for (number, priority) in [(1, 100), (2, 50), (3, 200)] {
        cluster = cluster.with_custom_vm(number, |fields| fields.priority = priority);
        cluster = cluster.with_placement(number, 1);
    }
    let claimed_vm = |action: HostAction| match action {
        HostAction::Write(write) => write.vm,
        other => panic!("{other:#?}"),
    };
    let actions = reconcile(&ReconcileFixture::of(cluster).here());
    let claimed: Vec<_> = actions.into_iter().map(claimed_vm).collect();
    assert_eq!(claimed, [3, 1, 2].map(vm_id));
}

#[test]
fn a_claim_of_a_server_that_died_is_made_anew() {
    let stale = ReconcileFixture::of(
        Cluster::with_hosts(1)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_state(1, ObservedState::Starting),
    );
    stale.written("claim starting").check("launch");
}

#[test]
fn what_is_not_wanted_on_is_never_started() {
    let off = ReconcileFixture::placed()
        .cluster(|cluster| cluster.with_power_off(1))
        .written("claim stopped");
    off.check("nothing");
    let deleted = ReconcileFixture::placed()
        .cluster(|cluster| cluster.with_deleted_vm(1))
        .written("claim stopped");
    deleted.check("nothing");
    let claimed = |cluster: Cluster| cluster.with_vm_state(1, ObservedState::Starting).with_power_off(1);
    ReconcileFixture::placed()
        .cluster(claimed)
        .local(|local| local.claimed_attempt = Some(attempt_id(1)))
        .written("report stopped")
        .check("nothing");
    let prepared = ReconcileFixture::placed().cluster(claimed).seen(MachinePhase::Prepared);
    prepared.check("kill not wanted");
}

#[test]
fn what_was_inherited_is_told_of_truly() {
    // The server crashed after the launch, and never sent QEMU the command to continue.
    let claimed = ReconcileFixture::of(
        Cluster::with_hosts(1)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_state(1, ObservedState::Starting),
    );
    claimed.clone().seen(MachinePhase::Prepared).check("cont");
    claimed
        .seen(MachinePhase::Running)
        .written("report running")
        .check("nothing");
    let cause = PauseCause::IoError;
    ReconcileFixture::running()
        .seen(MachinePhase::Paused(cause))
        .written("report paused")
        .check("nothing");
    ReconcileFixture::running()
        .seen(MachinePhase::Unreachable)
        .written("report running")
        .check("nothing");
}

#[test]
fn a_crash_is_counted_and_followed_by_pauses_and_then_by_the_end() {
    let mut bench = ReconcileFixture::running();
    for pause_ms in [1000, 2000, 4000] {
        bench = bench
            .local(|local| {
                let machine = local.machine.as_mut().unwrap();
                (machine.observed, machine.process) = (MachinePhase::Exited(QemuExit::Signal(11)), None);
                machine.log_tail = "it hurts".to_owned();
            })
            .written("report starting");
        assert!(bench.has_condition(CRASHED));
        bench.check("clear");
        bench = bench.local(|local| local.machine = None);
        bench.check(&format!("retry in {pause_ms} ms"));
        let attempt = bench.local.new_attempt;
        bench = bench.at(NOW_MS + pause_ms).written("claim starting").at(NOW_MS);
        assert!(!bench.has_condition(CRASHED));
        bench = bench.local(|local| {
            local.claimed_attempt = None;
            local.machine = Some(ObservedMachine {
                attempt,
                ..machine(1, MachinePhase::Running)
            });
            local.new_attempt = crate::samples::attempt_id(100 + u32::try_from(pause_ms).unwrap());
        });
        bench = bench.written("report running");
    }
    let gone = MachinePhase::Exited(QemuExit::Signal(11));
    let failed = bench
        .cluster(|cluster| cluster.with_operation(1, 1, OperationKind::Start))
        .local(|local| local.machine.as_mut().unwrap().observed = gone)
        .local(|local| local.machine.as_mut().unwrap().log_tail = "it hurts".to_owned())
        .written("report failed");
    let ObservedState::Failed { reason } = failed.state() else {
        panic!("{:?}", failed.state());
    };
    assert!(
        reason.contains("4 times") && reason.contains("signal 11") && reason.contains("it hurts"),
        "{reason}"
    );
    assert_eq!(failed.operation(1), "VM_FAILED");
    let over = failed.local(|local| local.machine = None);
    over.check("nothing");
    // A start creates a new generation, and resets the crashes.
    let again = over
        .cluster(|cluster| cluster.with_power_on(1))
        .written("claim starting");
    let status = &again.view().vms[&vm_id(1)].status.as_ref().unwrap().value;
    assert!(status.crashes_at_ms.is_empty());
    // A VM that is wanted off no longer counts as failed either.
    ReconcileFixture::of(again.cluster.with_power_off(1).with_vm_status(1, |fields| {
        fields.state = ObservedState::Failed { reason: "x".to_owned() };
    }))
    .written("report stopped");
}

#[test]
fn never_restart_means_failed_at_once() {
    let never = |cluster: Cluster| {
        cluster.change_vm(1, |record| {
            let spec = record
                .spec()
                .edit(|fields| fields.restart = RestartPolicy::Never)
                .unwrap();
            record.with_spec(spec).unwrap()
        })
    };
    ReconcileFixture::running()
        .cluster(never)
        .seen(MachinePhase::Exited(QemuExit::Code(1)))
        .written("report failed")
        .check("clear");
}

#[test]
fn a_guest_that_powers_itself_off_is_wanted_off() {
    let off = ReconcileFixture::running()
        .seen(MachinePhase::Exited(QemuExit::GuestPoweredOff))
        .written("report stopped");
    assert_eq!(off.power(), DesiredPower::Off);
    off.check("clear");
    off.local(|local| local.machine = None).check("nothing");
}

fn port(number: u16) -> ReadyCondition {
    ReadyCondition::Port(NonZeroU16::new(number).unwrap())
}

/// VM 1 is ready once this port of it is open.
fn asks_for(cluster: Cluster, number: u16) -> Cluster {
    cluster.change_vm(1, |record| {
        let spec = record.spec().edit(|fields| fields.ready_when = Some(port(number)));
        record.with_spec(spec.unwrap()).unwrap()
    })
}

#[test]
fn since_when_a_vm_is_ready_is_told_once_for_what_is_asked_now() {
    let since = |bench: &ReconcileFixture| {
        let status = bench.view().vms[&vm_id(1)].status.as_ref();
        status.unwrap().value.ready_since_ms
    };
    let answered = |local: &mut LocalVmState| local.machine.as_mut().unwrap().ready = Some((port(80), NOW_MS));
    let running = ReconcileFixture::running().cluster(|cluster| asks_for(cluster, 80));
    running.check("nothing");
    let ready = running.local(answered).written("report running");
    assert_eq!(since(&ready), Some(NOW_MS));
    ready.check("nothing");
    let other = ready.clone().cluster(|cluster| asks_for(cluster, 443));
    assert_eq!(since(&other.written("report running")), None);
    let off = ready.seen(MachinePhase::Exited(QemuExit::GuestPoweredOff));
    assert_eq!(since(&off.written("report stopped")), None);
}

#[test]
fn a_process_that_vanished_with_its_host_counts_as_a_crash() {
    let gone = ReconcileFixture::of(ReconcileFixture::running().cluster).written("report starting");
    assert!(gone.has_condition(CRASHED));
    gone.at(NOW_MS + 1000).check("claim starting");
}

#[test]
fn a_launch_that_came_to_nothing_is_told_by_its_kind() {
    let failure = |kind: LaunchFailureKind| {
        ReconcileFixture::of(
            Cluster::with_hosts(1)
                .with_vm(1)
                .with_placement(1, 1)
                .with_vm_state(1, ObservedState::Starting),
        )
        .local(|local| {
            local.launch_failure = Some(LaunchFailure {
                attempt: attempt_id(1),
                kind,
                text: "no such disk".to_owned(),
            });
        })
    };
    failure(LaunchFailureKind::Refused)
        .written("report failed")
        .check("nothing");
    failure(LaunchFailureKind::Transient)
        .written("report starting")
        .check("retry in 1000 ms");
    let waits = failure(LaunchFailureKind::ResourceBusy).written("report starting");
    waits.check("retry in 500 ms");
    let again = waits.at(NOW_MS + 500).written("claim starting");
    let status = &again.view().vms[&vm_id(1)].status.as_ref().unwrap().value;
    assert!(status.crashes_at_ms.is_empty());
}

#[test]
fn an_aborted_start_whose_qemu_is_slow_to_exit_has_not_crashed() {
    let aborted = |state: ObservedState| {
        let cluster = Cluster::with_hosts(1).with_vm(1).change_vm(1, |record| {
            let spec = record.spec().edit(|fields| fields.restart = RestartPolicy::Never);
            record.with_spec(spec.unwrap()).unwrap()
        });
        ReconcileFixture::of(cluster.with_placement(1, 1).with_vm_state(1, state)).local(|local| {
            local.launch_failure = Some(LaunchFailure {
                attempt: attempt_id(1),
                kind: LaunchFailureKind::ResourceBusy,
                text: "the start was cancelled".to_owned(),
            });
        })
    };
    let killed = MachinePhase::Exited(QemuExit::Killed);
    // After a restart, the server does not know why the launch has failed.
    let restarted = aborted(ObservedState::Starting).local(|local| local.launch_failure = None);
    for aborted in [aborted(ObservedState::Starting), restarted] {
        let waits = aborted.seen(killed).written("report starting");
        assert!(waits.has_condition(WAITING_FOR_RESOURCE));
        waits.check("clear");
        let cleared = waits.local(|local| local.machine = None);
        cleared.at(NOW_MS + 500).check("claim starting");
    }
    aborted(ObservedState::Frozen).seen(killed).check("report stopped");
    // These are crashes: QEMU has died by itself, or its launch has failed for a reason of its own.
    let died = MachinePhase::Exited(QemuExit::Signal(11));
    aborted(ObservedState::Starting).seen(died).check("report failed");
    let failed = aborted(ObservedState::Starting)
        .local(|local| local.launch_failure.as_mut().unwrap().kind = LaunchFailureKind::Transient);
    failed.clone().seen(killed).check("report failed");
    // Unless the host is about to be switched off.
    let departs = |cluster: Cluster| cluster.with_departing_host(1, plasmavmc_types::DeparturePolicy::Move, NOW_MS);
    failed.cluster(departs).seen(killed).check("report stopped");
}

#[test]
fn a_vm_whose_storage_hangs_waits_without_a_word_and_can_be_stopped() {
    let waits = Cluster::with_hosts(1)
        .with_vm(1)
        .with_placement(1, 1)
        .with_vm_status(1, |fields| {
            conditions::set(
                &mut fields.conditions,
                WAITING_FOR_RESOURCE,
                "its pool nas has not responded since noon",
            );
        });
    let silent = ReconcileFixture::of(waits).local(|local| local.is_storage_unresponsive = true);
    silent.check("retry in 1000 ms");
    silent
        .clone()
        .cluster(|cluster| cluster.with_power_off(1))
        .written("report stopped");
    silent
        .local(|local| local.is_storage_unresponsive = false)
        .check("claim starting");
}

#[test]
fn what_depends_on_another_waits_here_too() {
    let needs = |fields: &mut plasmavmc_types::VmSpecFields| {
        let until = DependencyCondition::Running;
        fields.depends_on = vec![Dependency { vm: vm_id(2), until }];
    };
    let cluster = Cluster::with_hosts(1)
        .with_custom_vm(1, needs)
        .with_vm(2)
        .with_placement(1, 1)
        .with_placement(2, 1);
    let here = |cluster: Cluster| {
        let steps = reconcile(&ReconcileFixture::of(cluster).here());
        let first = steps.into_iter().find(|step| step.vm() == vm_id(1));
        word(first.as_ref())
    };
    assert_eq!(here(cluster.clone()), "retry in 1000 ms");
    assert_eq!(
        here(cluster.clone().with_vm_state(1, ObservedState::Stopped)),
        "retry in 1000 ms"
    );
    assert_eq!(here(cluster.with_vm_state(2, ObservedState::Running)), "claim starting");
}

#[test]
fn a_host_that_is_emptied_starts_nothing_that_is_stopped() {
    let stopped = ReconcileFixture::of(
        Cluster::with_hosts(2)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_state(1, ObservedState::Stopped),
    );
    stopped.check("claim starting");
    stopped
        .cluster(|cluster| cluster.with_host_mode(1, HostMode::Draining))
        .check("nothing");
    // A VM that crashes while it runs there is restarted there.
    ReconcileFixture::running()
        .cluster(|cluster| cluster.with_host_mode(1, HostMode::Draining))
        .seen(MachinePhase::Exited(QemuExit::Signal(9)))
        .written("report starting")
        .local(|local| local.machine = None)
        .at(NOW_MS + 1000)
        .check("claim starting");
}

#[test]
fn deletion_ends_with_the_word_that_nothing_runs() {
    let deleted = ReconcileFixture::running().cluster(|cluster| cluster.with_deleted_vm(1));
    deleted.check("kill deleted");
    deleted
        .seen(MachinePhase::Exited(QemuExit::Killed))
        .written("report stopped")
        .check("clear");
}

#[test]
fn however_many_wait_for_a_start_a_transaction_takes_what_it_can() {
    let ask = |bench: ReconcileFixture, number| {
        bench.cluster(|cluster| cluster.with_operation(number, 1, OperationKind::Start))
    };
    let says = |cluster: Cluster| cluster.with_vm_state(1, ObservedState::Starting);
    let bench = (1..=300).fold(
        ReconcileFixture::placed().cluster(says).seen(MachinePhase::Running),
        ask,
    );
    let Some(HostAction::Write(write)) = bench.step() else {
        panic!("nothing is written");
    };
    assert!(write.change.expects.len() + write.change.puts.len() <= 512);
    bench.written("report running").check("nothing");
}

#[test]
fn in_maintenance_nothing_is_started_that_the_host_took_along_when_it_lost_its_power() {
    let cut = || {
        let bench = ReconcileFixture::running().local(|local| local.machine = None);
        bench.written("report starting")
    };
    cut().check("retry in 1000 ms");
    let in_maintenance = |bench: ReconcileFixture| {
        bench.cluster(|cluster| cluster.with_host_mode(1, plasmavmc_types::HostMode::Maintenance))
    };
    let stopped = in_maintenance(cut()).written("report stopped");
    assert_eq!(stopped.power(), DesiredPower::On);
    stopped.check("nothing");
    // A client restarts a VM that runs there on purpose.
    let restart = plasmavmc_types::OperationKind::Restart { force: true };
    let restarted =
        in_maintenance(ReconcileFixture::running().cluster(|cluster| cluster.with_operation(1, 1, restart)));
    let killed = restarted
        .written("take running")
        .seen(MachinePhase::Exited(QemuExit::Killed));
    let stopped = killed.written("report stopped").local(|local| local.machine = None);
    stopped.written("claim starting").check("launch");
}

use plasmavmc_types::{AgentPolicy, Epoch, Operation, OperationKind, PauseCause, Reason, VmStatusFields};

use super::*;
use crate::samples::operation_id;

const STOP: OperationKind = OperationKind::Stop { force: false };
const PULL: OperationKind = OperationKind::Stop { force: true };
const RESTART: OperationKind = OperationKind::Restart { force: false };

impl ReconcileFixture {
    /// Operation 1 on VM 1.
    fn ordered(self, kind: OperationKind) -> Self {
        self.cluster(|cluster| cluster.with_operation(1, 1, kind))
    }

    /// Operation 1 as an earlier run of the server left it.
    fn left(self, kind: OperationKind) -> Self {
        self.cluster(|cluster| cluster.with_custom_operation(1, 1, kind, taken))
    }

    fn doing(self) -> Self {
        self.local(|local| local.activity = Some(MachineActivity::Command(operation_id(1))))
    }

    fn ended(self, result: Result<(), Reason>) -> Self {
        let result = result.map_err(|reason| reason.error("it did not work"));
        self.local(|local| {
            local.activity = None;
            local.outcome = Some(CommandOutcome {
                operation: operation_id(1),
                result,
            });
        })
    }

    /// Commits the transaction of a graceful order once the agent has answered.
    fn passed(mut self) -> Self {
        let Some(HostAction::Command(ordered)) = self.step() else {
            panic!("no order");
        };
        let LifecycleCommand::Stop {
            passed: Some(change), ..
        } = &ordered.command
        else {
            panic!("{ordered:#?}");
        };
        assert_eq!(change.unguarded_keys(), []);
        let revision = self.cluster.view.revision + 1;
        assert!(change.apply_to(&mut self.cluster.view, revision));
        self.doing()
    }

    fn gone(self, how: QemuExit) -> Self {
        self.local(|local| local.activity = None)
            .seen(MachinePhase::Exited(how))
    }

    fn cleared(self) -> Self {
        self.check("clear");
        self.local(|local| local.machine = None)
    }
}

fn taken(operation: &mut Operation) {
    operation.state = OperationState::Running;
    operation.runner = Some((host_id(1), Epoch::FIRST));
}

fn agentless(cluster: Cluster) -> Cluster {
    cluster.change_vm(1, |record| {
        let spec = record.spec().edit(|fields| fields.agent = AgentPolicy::None).unwrap();
        record.with_spec(spec).unwrap()
    })
}

#[test]
fn a_graceful_stop_goes_through_its_gate() {
    let taken = ReconcileFixture::running().ordered(STOP).written("take");
    assert_eq!(taken.power(), DesiredPower::On);
    taken.check("ask and stop");
    let passed = taken.clone().passed();
    assert_eq!(passed.power(), DesiredPower::Off);
    passed.check("nothing");
    let stopping = passed.seen(MachinePhase::Stopping).written("report stopping");
    let over = stopping.gone(QemuExit::Stopped).written("report stopped");
    assert_eq!((over.operation(1).as_str(), over.power()), ("done", DesiredPower::Off));
    over.cleared().check("nothing");

    let silent = taken.ended(Err(Reason::AgentUnresponsive)).written("fail");
    assert_eq!(
        (silent.operation(1).as_str(), silent.power()),
        ("AGENT_UNRESPONSIVE", DesiredPower::On)
    );
    silent.check("nothing");
}

#[test]
fn a_graceful_stop_that_hangs_changes_nothing() {
    let hung = ReconcileFixture::running()
        .ordered(STOP)
        .written("take")
        .passed()
        .ended(Err(Reason::GuestDidNotPowerOff));
    let failed = hung.written("fail");
    assert_eq!(
        (failed.operation(1).as_str(), failed.power()),
        ("GUEST_DID_NOT_POWER_OFF", DesiredPower::On)
    );
    // It powers off after all, as it was asked to.
    let late = failed
        .local(|local| local.outcome = None)
        .gone(QemuExit::Stopped)
        .written("report stopped");
    assert_eq!(late.power(), DesiredPower::Off);
}

#[test]
fn a_guest_that_powers_off_after_its_cold_migration_was_given_up_is_started_again() {
    use crate::operations::{plans, workflow::WorkflowBuilder};

    let migrating = |cluster: Cluster| {
        let steps = plans::ColdMigrationSteps {
            to: host_id(2),
            copies_disks: false,
            is_running: true,
        };
        // Its first item is the stop.
        let mut ids = (1..).map(operation_id);
        let mut new_id = || ids.next().unwrap();
        let items = WorkflowBuilder::new(&mut new_id);
        let workflow = plans::cold_migration_workflow(items, &cluster.view, vm_id(1), steps, 0);
        cluster.with_pull(50, 1, |operation| {
            operation.task = plasmavmc_types::Task::Workflow(workflow)
        })
    };
    let asked = ReconcileFixture::running()
        .cluster(migrating)
        .ordered(STOP)
        .written("take")
        .passed()
        .seen(MachinePhase::Stopping)
        .written("report stopping");
    let in_time = asked.clone().gone(QemuExit::Stopped).written("report stopped");
    assert_eq!(
        (in_time.operation(1).as_str(), in_time.power()),
        ("done", DesiredPower::Off)
    );

    let given_up = asked
        .seen(MachinePhase::Running)
        .written("report running")
        .ended(Err(Reason::GuestDidNotPowerOff))
        .written("fail")
        .local(|local| local.outcome = None)
        .at(NOW_MS + 5 * 3_600_000);
    given_up.check("nothing");
    let late = given_up
        .clone()
        .gone(QemuExit::GuestPoweredOff)
        .written("report stopped");
    assert_eq!(late.power(), DesiredPower::On);
    late.cleared().check("claim starting");

    let crashed = given_up.clone().gone(QemuExit::Signal(11));
    assert!(crashed.written("report starting").has_condition(CRASHED));

    // A user has tried to stop it since.
    let failed = OperationState::Failed(Reason::GuestDidNotPowerOff.error("too slow"));
    let off = given_up
        .cluster(|cluster| cluster.with_custom_operation(9, 1, STOP, |stop| stop.state = failed))
        .written("report running")
        .gone(QemuExit::GuestPoweredOff)
        .written("report stopped");
    assert_eq!(off.power(), DesiredPower::Off);
}

#[test]
fn a_stop_goes_on_under_the_next_server() {
    let before = ReconcileFixture::running().left(STOP);
    before.check("ask and stop");
    let after = before.clone().cluster(|cluster| cluster.with_power_off(1));
    after.check("stop");
    after.at(NOW_MS + 60_000).written("fail");
    let gone = before
        .cluster(|cluster| cluster.with_power_off(1))
        .gone(QemuExit::Unseen)
        .written("report stopped");
    assert_eq!(gone.operation(1), "done");
}

#[test]
fn a_stop_given_up_while_no_server_was_here_leaves_it_on() {
    let settled = ReconcileFixture::running()
        .cluster(|cluster| cluster.with_power_off(1))
        .written("settle");
    assert_eq!(settled.power(), DesiredPower::On);
    settled.check("nothing");
}

#[test]
fn pulling_the_plug_overtakes_what_is_under_way() {
    let pulled = ReconcileFixture::running().ordered(PULL).written("take");
    assert_eq!(pulled.power(), DesiredPower::Off);
    pulled.check("kill ordered");
    let over = pulled.gone(QemuExit::Killed).written("report stopped");
    assert_eq!(over.operation(1), "done");

    let rebooting = ReconcileFixture::running().left(OperationKind::Reboot).doing();
    let pulled = rebooting
        .cluster(|cluster| cluster.with_operation(2, 1, PULL))
        .written("take");
    pulled.check("kill ordered");
    let over = pulled.gone(QemuExit::Killed).written("report stopped");
    assert_eq!(over.operation(2), "done");
    let failed = over.written("fail");
    assert_eq!(failed.operation(1), "SUPERSEDED");
    failed.cleared().check("nothing");
}

#[test]
fn stopping_what_has_no_process_is_done_at_once() {
    let crashed = ReconcileFixture::running()
        .gone(QemuExit::Signal(9))
        .written("report starting")
        .cleared();
    let stopped = crashed.ordered(STOP).written("finish");
    assert_eq!(
        (stopped.operation(1).as_str(), stopped.power()),
        ("done", DesiredPower::Off)
    );
    stopped.written("report stopped").check("nothing");
    ReconcileFixture::placed()
        .ordered(STOP)
        .written("finish")
        .written("claim stopped")
        .check("nothing");
    let launching = ReconcileFixture::of(
        Cluster::with_hosts(1)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_state(1, ObservedState::Starting),
    )
    .ordered(STOP)
    .local(|local| local.activity = Some(MachineActivity::Launch));
    launching.check("nothing");
    launching.ordered(PULL).check("take");
}

#[test]
fn a_launch_is_aborted_by_a_forced_stop_a_failover_or_a_deletion() {
    let starting = Cluster::with_hosts(2)
        .with_vm(1)
        .with_placement(1, 1)
        .with_vm_state(1, ObservedState::Starting);
    let launching = ReconcileFixture::of(starting).local(|local| local.activity = Some(MachineActivity::Launch));
    launching.check("nothing");
    launching.clone().ordered(PULL).written("take").check("abort launch");
    let elsewhere = launching.clone().cluster(|cluster| cluster.with_placement(1, 2));
    elsewhere.check("abort launch");
    let back = elsewhere.cluster(|cluster| cluster.with_placement(1, 1));
    back.check("abort launch");
    let deleted = launching.cluster(|cluster| cluster.with_deleted_vm(1));
    deleted.check("abort launch");
}

#[test]
fn a_launch_that_cannot_be_aborted_says_why_until_it_ends() {
    let starting = Cluster::with_hosts(1)
        .with_vm(1)
        .with_placement(1, 1)
        .with_vm_state(1, ObservedState::Starting);
    let launching = ReconcileFixture::of(starting).local(|local| local.activity = Some(MachineActivity::Launch));
    let failed = launching.ordered(PULL).written("take").local(|local| {
        local.launch_failure = Some(LaunchFailure {
            attempt: attempt_id(1),
            kind: LaunchFailureKind::ResourceBusy,
            text: "the guard is not responding".to_owned(),
        });
    });
    let reported = failed.written("report starting");
    let status = &reported.view().vms[&vm_id(1)].status.as_ref().unwrap().value;
    let text = conditions::text_of(status, NOT_ADOPTED).unwrap();
    assert!(text.ends_with("killed: the guard is not responding"), "{text}");
    reported.check("abort launch");
    let ended = reported.local(|local| local.activity = None);
    assert!(!ended.written("report starting").has_condition(NOT_ADOPTED));
}

#[test]
fn a_restart_stops_and_starts_and_waits_for_the_agent() {
    let taken = ReconcileFixture::running().ordered(RESTART).written("take running");
    taken.check("ask and stop");
    let going = taken.passed();
    assert_eq!(going.power(), DesiredPower::On);
    let stopped = going.gone(QemuExit::Stopped).written("report stopped");
    assert_eq!(stopped.operation(1), "running");
    let claimed = stopped.cleared().written("claim starting");
    claimed.check("launch");
    let runs = claimed.local(|local| {
        local.claimed_attempt = None;
        local.machine = Some(machine(NEW, MachinePhase::Running));
    });
    let told = runs.written("report running").written("report");
    told.check("nothing");
    let answers = told.clone().local(|local| {
        local.machine.as_mut().unwrap().agent = AgentHealth::Responding;
    });
    let done = answers.written("report running").written("finish");
    assert_eq!(done.operation(1), "done");
    let steps = &done.view().operations[&operation_id(1)].value.steps;
    let steps: Vec<&str> = steps.iter().map(|step| step.text.as_str()).collect();
    let expected = [
        "contacting the guest agent",
        "the guest is powering off",
        "QEMU exited; starting the VM again",
        "running again; waiting for the guest agent",
        "running again",
    ];
    assert_eq!(steps, expected);
    let late = told.at(NOW_MS + 60_000).written("fail");
    assert_eq!(
        (late.operation(1).as_str(), late.power()),
        ("AGENT_UNRESPONSIVE", DesiredPower::On)
    );
}

#[test]
fn a_restart_goes_on_under_the_next_server_wherever_it_was() {
    let taken = ReconcileFixture::running().ordered(RESTART).written("take running");
    let next = |bench: &ReconcileFixture| ReconcileFixture::of(bench.cluster.clone());
    next(&taken).seen(MachinePhase::Running).check("ask and stop");
    let going = taken.passed();
    next(&going).seen(MachinePhase::Running).check("stop");
    // The end of the process was not observed, but it was to be stopped anyway.
    let stopped = next(&going).written("report stopped");
    let claimed = next(&stopped).written("claim starting");
    let anew = next(&claimed).cluster(agentless).written("claim starting");
    anew.check("launch");
    let runs = anew.local(|local| local.machine = Some(machine(NEW, MachinePhase::Running)));
    assert_eq!(runs.written("report running").written("finish").operation(1), "done");
}

#[test]
fn a_restart_is_finished_even_where_nothing_else_is_started() {
    let stopped = ReconcileFixture::of(
        Cluster::with_hosts(2)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_state(1, ObservedState::Stopped),
    );
    let draining = stopped.cluster(|cluster| cluster.with_host_mode(1, plasmavmc_types::HostMode::Draining));
    draining.check("nothing");
    draining.left(RESTART).check("claim starting");
}

#[test]
fn a_forced_restart_pulls_the_plug_once() {
    let kind = OperationKind::Restart { force: true };
    let taken = ReconcileFixture::running()
        .cluster(agentless)
        .ordered(kind)
        .written("take running");
    taken.check("kill ordered");
    let claimed = taken
        .gone(QemuExit::Killed)
        .written("report stopped")
        .cleared()
        .written("claim starting");
    let runs = claimed.local(|local| local.machine = Some(machine(NEW, MachinePhase::Running)));
    let told = runs.written("report running").written("finish");
    assert_eq!(told.operation(1), "done");
}

#[test]
fn a_forced_restart_that_was_given_up_before_qemu_exited_is_no_crash() {
    let kind = OperationKind::Restart { force: true };
    let taken = ReconcileFixture::running().ordered(kind).written("take running");
    let failed = OperationState::Failed(Reason::GuestDidNotPowerOff.error("too slow"));
    let late = taken
        .cluster(|cluster| cluster.with_custom_operation(1, 1, kind, |restart| restart.state = failed))
        .gone(QemuExit::Killed)
        .written("report stopped");
    assert_eq!(late.power(), DesiredPower::On);
    late.cleared().check("claim starting");
}

#[test]
fn a_guest_that_goes_down_after_its_restart_was_given_up_is_started_again() {
    let going = ReconcileFixture::running()
        .ordered(RESTART)
        .written("take running")
        .passed();
    let failed = going.ended(Err(Reason::GuestDidNotPowerOff)).written("fail running");
    let late = failed
        .local(|local| local.outcome = None)
        .gone(QemuExit::Stopped)
        .written("report stopped");
    assert_eq!(late.power(), DesiredPower::On);
    late.cleared().check("claim starting");
}

#[test]
fn a_crash_counts_once_a_restart_was_given_up() {
    let going = ReconcileFixture::running()
        .ordered(RESTART)
        .written("take running")
        .passed();
    going.clone().gone(QemuExit::Signal(11)).check("report stopped");
    let failed = going.ended(Err(Reason::GuestDidNotPowerOff)).written("fail running");
    let crashed = failed.gone(QemuExit::Signal(11)).written("report starting");
    assert!(crashed.has_condition(CRASHED));
}

#[test]
fn a_guest_that_powered_off_while_no_server_was_here_gets_no_order_and_is_started_again() {
    let going = ReconcileFixture::running()
        .ordered(RESTART)
        .written("take running")
        .passed();
    let next = ReconcileFixture::of(going.cluster).seen(MachinePhase::PoweredOff);
    let ending = next.written("report stopping");
    ending.check("nothing");
    let stopped = ending.gone(QemuExit::GuestPoweredOff).written("report stopped");
    assert_eq!(stopped.power(), DesiredPower::On);
    stopped.cleared().check("claim starting");
}

#[test]
fn a_guest_that_stayed_up_after_its_restart_was_given_up_may_be_powered_off_later() {
    const MINUTE_MS: u64 = 60_000;
    let check = |agent, after_ms, expected| {
        let says = |fields: &mut VmStatusFields| {
            (fields.state, fields.process, fields.agent) = (ObservedState::Running, Some(qemu_process()), agent);
        };
        let running = ReconcileFixture::running()
            .cluster(|cluster| cluster.with_vm_status(1, says))
            .local(|local| local.machine.as_mut().unwrap().agent = agent);
        let going = running.ordered(RESTART).written("take running").passed();
        let given_up = going.ended(Err(Reason::GuestDidNotPowerOff)).written("fail running");
        let mut later = given_up.local(|local| local.outcome = None).at(NOW_MS + after_ms);
        if later.step().is_some() {
            later = later.written("report running");
        }
        let off = later.gone(QemuExit::GuestPoweredOff).written("report stopped");
        assert_eq!(off.power(), expected, "{agent:?} after {after_ms} ms");
    };
    for agent in [
        AgentHealth::Responding,
        AgentHealth::NotResponding,
        AgentHealth::NotAsked,
    ] {
        // The last answer may be from before the guest began to go down.
        check(agent, 1000, DesiredPower::On);
        check(agent, 60 * MINUTE_MS, DesiredPower::Off);
    }
    check(AgentHealth::Responding, MINUTE_MS, DesiredPower::Off);
    check(AgentHealth::NotResponding, 20 * MINUTE_MS, DesiredPower::On);
}

#[test]
fn a_reboot_that_asked_nothing_leaves_no_mark() {
    let taken = ReconcileFixture::running()
        .ordered(OperationKind::Reboot)
        .written("take running");
    let refused = taken.ended(Err(Reason::AgentUnresponsive)).written("fail");
    let forgotten = refused.local(|local| local.outcome = None).written("report running");
    let off = forgotten.gone(QemuExit::GuestPoweredOff).written("report stopped");
    assert_eq!(off.power(), DesiredPower::Off);
}

#[test]
fn a_reboot_is_not_repeated_by_the_next_server() {
    let taken = ReconcileFixture::running()
        .ordered(OperationKind::Reboot)
        .written("take running");
    taken.check("reboot");
    let done = taken.clone().ended(Ok(())).written("finish running");
    assert_eq!(done.operation(1), "done");
    let next = ReconcileFixture::of(taken.cluster.clone()).seen(MachinePhase::Running);
    // It may go down only now, and is started again then.
    next.check("nothing");
    let failed = next.at(NOW_MS + 30_000).written("fail");
    assert_eq!(failed.operation(1), "SERVER_RESTARTED");
    // Its guest powered off, and no server was there to start it again.
    let off = ReconcileFixture::of(taken.cluster)
        .gone(QemuExit::GuestPoweredOff)
        .written("report stopped");
    assert_eq!(off.power(), DesiredPower::On);
    off.cleared().check("claim starting");
}

#[test]
fn pauses_resumes_and_resets() {
    let pausing = ReconcileFixture::running()
        .ordered(OperationKind::Pause)
        .written("take");
    pausing.check("pause");
    let paused = pausing
        .ended(Ok(()))
        .seen(MachinePhase::Paused(PauseCause::Requested))
        .written("report paused");
    assert_eq!(paused.written("finish").operation(1), "done");
    // Orders that can be repeated are repeated.
    ReconcileFixture::running().left(OperationKind::Pause).check("pause");
    ReconcileFixture::running().left(OperationKind::Resume).check("finish");
    let lost = ReconcileFixture::running().left(OperationKind::Reset).written("fail");
    assert_eq!(lost.operation(1), "SERVER_RESTARTED");
    let own = |local: &mut LocalVmState| local.claimed_command = Some(operation_id(1));
    ReconcileFixture::running()
        .left(OperationKind::Reset)
        .local(own)
        .check("reset");
}

#[test]
fn what_makes_no_sense_here_is_refused_here_too() {
    let stopped = || {
        ReconcileFixture::of(
            Cluster::with_hosts(1)
                .with_vm(1)
                .with_power_off(1)
                .with_placement(1, 1)
                .with_vm_state(1, ObservedState::Stopped),
        )
    };
    assert_eq!(
        stopped().ordered(OperationKind::Reset).written("fail").operation(1),
        "VM_NOT_RUNNING"
    );
    assert_eq!(stopped().ordered(STOP).written("finish").operation(1), "done");
    let cause = PauseCause::Requested;
    let paused = ReconcileFixture::of(
        Cluster::with_hosts(1)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_state(1, ObservedState::Paused { cause }),
    )
    .seen(MachinePhase::Paused(cause));
    assert_eq!(paused.clone().ordered(STOP).written("fail").operation(1), "VM_PAUSED");
    assert_eq!(
        paused.ordered(OperationKind::Pause).written("finish").operation(1),
        "done"
    );
    let late = |operation: &mut Operation| operation.deadline_ms = NOW_MS;
    let late = ReconcileFixture::running().cluster(|cluster| cluster.with_custom_operation(1, 1, STOP, late));
    assert_eq!(late.written("fail").operation(1), "QUEUE_TIMEOUT");
    let elsewhere = |operation: &mut Operation| {
        taken(operation);
        operation.runner = Some((host_id(2), Epoch::FIRST));
    };
    let moved = ReconcileFixture::running().cluster(|cluster| cluster.with_custom_operation(1, 1, STOP, elsewhere));
    assert_eq!(moved.written("fail").operation(1), "HOST_CHANGED");
}

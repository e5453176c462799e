use plasmavmc_types::ObservedState;

use super::*;
use crate::samples::{Cluster, operation_id, vm_id};
use crate::vms::visible;

const STOP: OperationKind = OperationKind::Stop { force: false };
const PULL: OperationKind = OperationKind::Stop { force: true };
const RESTART: OperationKind = OperationKind::Restart { force: false };
const REPLUG: OperationKind = OperationKind::Restart { force: true };

/// The table at the top of the module, row by row.
#[test]
fn the_table_is_as_it_is_drawn() {
    use VmState as State;
    let columns = [
        State::Pending,
        State::Starting,
        State::Running,
        State::Paused,
        State::Stopping,
        State::Stopped,
        State::Failed,
        State::Unknown,
    ];
    let rows = [
        (OperationKind::Start, "joins joins is refused refused goes goes waits"),
        (STOP, "is goes goes refused goes is is waits"),
        (PULL, "is goes goes goes goes is is waits"),
        (
            OperationKind::Reboot,
            "refused refused goes refused refused refused refused waits",
        ),
        (RESTART, "refused refused goes refused refused refused refused waits"),
        (REPLUG, "refused goes goes goes refused refused refused waits"),
        (
            OperationKind::Reset,
            "refused refused goes goes refused refused refused waits",
        ),
        (
            OperationKind::Pause,
            "refused refused goes is refused refused refused waits",
        ),
        (
            OperationKind::Resume,
            "refused refused is goes refused refused refused waits",
        ),
        (OperationKind::Delete, "goes goes goes goes goes goes goes waits"),
    ];
    for (kind, row) in rows {
        let found: Vec<&str> = columns
            .iter()
            .map(|state| word(admission_verdict(kind, *state)))
            .collect();
        assert_eq!(found.join(" "), row, "{kind:?}");
        assert_eq!(word(admission_verdict(kind, State::Frozen)), "waits", "{kind:?}");
    }
    let found: Vec<&str> = columns.iter().map(|state| word(delete_verdict(*state))).collect();
    assert_eq!(
        found.join(" "),
        "goes refused refused refused refused goes goes refused"
    );
}

fn word(verdict: AdmissionVerdict) -> &'static str {
    match verdict {
        AdmissionVerdict::Allowed => "goes",
        AdmissionVerdict::AlreadyInProgress => "joins",
        AdmissionVerdict::AlreadyDone(_) => "is",
        AdmissionVerdict::WaitsForHost => "waits",
        AdmissionVerdict::Refused(..) => "refused",
    }
}

fn ask(cluster: &Cluster, kind: OperationKind, force_delete: bool) -> Result<Admission, Rejection> {
    let view = &cluster.view;
    let shown = visible::vm(view, &cluster.heard, vm_id(1));
    let open = view.open_operations(vm_id(1));
    let vm = view.vms.get(&vm_id(1)).cloned().unwrap_or_default();
    match kind {
        OperationKind::Delete => admit_delete(force_delete, &vm, &open, &shown),
        kind => admit_operation(kind, &vm, &open, &shown),
    }
}

fn admitted(cluster: &Cluster, kind: OperationKind) -> Admission {
    ask(cluster, kind, false).unwrap()
}

#[track_caller]
fn refused(cluster: &Cluster, kind: OperationKind, code: Code, reason: &str) -> Rejection {
    let rejection = ask(cluster, kind, false).unwrap_err();
    assert_eq!(
        (rejection.code, rejection.reason.as_str()),
        (code, reason),
        "{rejection}"
    );
    rejection
}

fn running() -> Cluster {
    Cluster::with_hosts(1)
        .with_vm(1)
        .with_placement(1, 1)
        .with_vm_state(1, ObservedState::Running)
}

#[test]
fn a_pause_or_resume_is_done_at_once_only_while_qemu_responds() {
    let paused = ObservedState::Paused {
        cause: PauseCause::Requested,
    };
    for (state, kind) in [
        (paused, OperationKind::Pause),
        (ObservedState::Running, OperationKind::Resume),
    ] {
        let responds = running().with_vm_state(1, state.clone());
        assert_eq!(admitted(&responds, kind).state, OperationState::Done);
        let silent = responds.with_vm_status(1, |fields| {
            (fields.state, fields.process) = (state, Some(crate::samples::qemu_process()));
            conditions::set(&mut fields.conditions, conditions::MONITOR_UNRESPONSIVE, "silent");
        });
        assert_eq!(admitted(&silent, kind).state, OperationState::Pending);
    }
}

fn stopped() -> Cluster {
    Cluster::with_hosts(1)
        .with_vm(1)
        .with_power_off(1)
        .with_placement(1, 1)
        .with_vm_state(1, ObservedState::Stopped)
}

#[test]
fn a_graceful_stop_leaves_the_power_to_the_host() {
    let admission = admitted(&running(), STOP);
    assert_eq!((admission.record, admission.state), (None, OperationState::Pending));
    let parts: Vec<&Key> = admission.expects.iter().map(|(part, _)| part).collect();
    assert_eq!(
        parts,
        [
            &Key::VmRecord(vm_id(1)),
            &Key::Placement(vm_id(1)),
            &Key::Status(vm_id(1))
        ]
    );
    assert!(admission.expects.iter().all(|(_, revision)| *revision > 0));
}

#[test]
fn stopping_what_runs_nowhere_is_done_at_once() {
    let waiting = Cluster::with_hosts(0).with_vm(1);
    let admission = admitted(&waiting, STOP);
    assert_eq!(admission.state, OperationState::Done);
    assert_eq!(admission.record.unwrap().power(), DesiredPower::Off);
    let again = admitted(&stopped(), STOP);
    assert_eq!((again.state, again.record), (OperationState::Done, None));
}

#[test]
fn starting_wants_it_on_in_a_new_generation() {
    let admission = admitted(&stopped(), OperationKind::Start);
    let record = admission.record.unwrap();
    assert_eq!((record.power(), record.generation().get()), (DesiredPower::On, 3));
    let reason = "no disk".to_owned();
    let failed = Cluster::with_hosts(1)
        .with_vm(1)
        .with_placement(1, 1)
        .with_vm_state(1, ObservedState::Failed { reason });
    assert_eq!(
        admitted(&failed, OperationKind::Start)
            .record
            .unwrap()
            .generation()
            .get(),
        2
    );
    let again = admitted(&running(), OperationKind::Start);
    assert_eq!((again.state, again.record), (OperationState::Done, None));
}

#[test]
fn deleting_what_runs_needs_force() {
    refused(
        &running(),
        OperationKind::Delete,
        Code::FailedPrecondition,
        "VM_RUNNING",
    );
    let forced = ask(&running(), OperationKind::Delete, true).unwrap();
    assert!(forced.record.unwrap().is_deleted());
    assert!(admitted(&stopped(), OperationKind::Delete).record.unwrap().is_deleted());
    let deleted = stopped().with_deleted_vm(1).with_operation(7, 1, OperationKind::Delete);
    let rejection = refused(&deleted, OperationKind::Start, Code::FailedPrecondition, "VM_DELETED");
    assert_eq!(rejection.operation, Some(operation_id(7)));
}

#[test]
fn a_protected_vm_is_not_deleted_by_force_either() {
    let protected = Cluster::with_hosts(1).with_custom_vm(1, |fields| fields.deletion_protection = true);
    for force in [false, true] {
        let rejection = ask(&protected, OperationKind::Delete, force).unwrap_err();
        assert_eq!(rejection.reason.as_str(), "DELETION_PROTECTED");
        assert!(rejection.message.contains("deletion protection"), "{rejection}");
    }
    assert!(ask(&protected, STOP, false).is_ok());
}

#[test]
fn two_orders_do_not_run_into_each_other() {
    let rebooting = running().with_operation(7, 1, OperationKind::Reboot);
    for kind in [OperationKind::Start, STOP, RESTART, OperationKind::Pause] {
        let rejection = refused(&rebooting, kind, Code::Aborted, "OPERATION_IN_PROGRESS");
        assert_eq!(rejection.operation, Some(operation_id(7)));
    }
    assert!(ask(&rebooting, PULL, false).is_ok());
    assert!(ask(&rebooting, OperationKind::Delete, true).is_ok());
    let pulling = running().with_operation(7, 1, PULL);
    refused(&pulling, PULL, Code::Aborted, "OPERATION_IN_PROGRESS");
    // Operations that wait for the VM to start do not block others.
    assert!(ask(&running().with_operation(7, 1, OperationKind::Start), STOP, false).is_ok());
}

#[test]
fn orders_for_a_host_that_is_silent_wait_and_say_so() {
    let silent = running().with_silent_host(1, 12_000);
    for kind in [STOP, PULL, RESTART, OperationKind::Reset] {
        let admission = admitted(&silent, kind);
        assert_eq!((admission.record, admission.state), (None, OperationState::Pending));
        assert!(
            admission.step.contains("host h1 last seen 12 s ago"),
            "{}",
            admission.step
        );
    }
    refused(&silent, OperationKind::Delete, Code::FailedPrecondition, "VM_UNKNOWN");
    assert!(ask(&silent, OperationKind::Delete, true).is_ok());
}

#[test]
fn there_is_nothing_to_do_with_a_vm_that_is_not_there() {
    refused(
        &Cluster::with_hosts(1),
        OperationKind::Start,
        Code::NotFound,
        "VM_NOT_FOUND",
    );
}

#[test]
fn a_refusal_says_what_to_do() {
    let rejection = refused(
        &stopped(),
        OperationKind::Reboot,
        Code::FailedPrecondition,
        "VM_NOT_RUNNING",
    );
    assert_eq!(rejection.to_string(), "VM vm1 is stopped: start it first");
    assert_eq!(OperationError::from(rejection).code, 9);
}

#[test]
fn nobody_means_to_ask_a_hundred_times() {
    let ask = |cluster: Cluster, number| cluster.with_operation(number, 1, OperationKind::Start);
    let pending = Cluster::with_hosts(1).with_vm(1);
    let full = (1..=100).fold(pending, ask);
    refused(
        &full,
        OperationKind::Start,
        Code::ResourceExhausted,
        "TOO_MANY_OPERATIONS",
    );
    let vm = &full.view.vms[&vm_id(1)];
    let (open, shown) = (
        full.view.open_operations(vm_id(1)),
        visible::vm(&full.view, &full.heard, vm_id(1)),
    );
    assert!(admit_operation(OperationKind::Start, vm, &open[1..], &shown).is_ok());
    assert!(
        admit_operation(PULL, vm, &open, &shown).is_ok(),
        "there is always a way out"
    );
    assert!(admit_delete(false, vm, &open, &shown).is_ok());
}

#[test]
fn a_crashed_guest_is_not_resumed_and_one_that_has_not_booted_is_not_reset() {
    let (resume, reset) = (OperationKind::Resume, OperationKind::Reset);
    for cause in [PauseCause::GuestPanicked, PauseCause::InternalError] {
        let crashed = running().with_vm_state(1, ObservedState::Paused { cause });
        refused(&crashed, resume, Code::FailedPrecondition, "NOT_POSSIBLE_NOW");
        admitted(&crashed, reset);
    }
    let paused = |start_paused: bool, qemu: QemuRunState| {
        let cluster = running().with_custom_vm(1, |fields| fields.start_paused = start_paused);
        cluster.with_vm_status(1, |fields| {
            let cause = PauseCause::Requested;
            fields.state = ObservedState::Paused { cause };
            (fields.process, fields.qemu) = (Some(crate::samples::qemu_process()), Some(qemu));
        })
    };
    let held = paused(true, QemuRunState::PreLaunch);
    refused(&held, reset, Code::FailedPrecondition, "VM_PAUSED");
    admitted(&held, resume);
    admitted(&paused(true, QemuRunState::Paused), reset);
    // QEMU reports this for a paused guest that was reset.
    admitted(&paused(false, QemuRunState::PreLaunch), reset);
}

use plasmavmc_types::{DiskMove, DiskMovePhase, ObservedState, Operation, OperationState, PauseCause, RestorePoints};

use super::*;
use crate::samples::{Cluster, NOW_MS, host_id, operation_id, qemu_process, vm_id};
use crate::snapshots::tests::{change, disk, name, replaced_with, snapshot, with_disk, with_work};
use crate::stored::Entry;

const OPERATION: u32 = 1;
const STOP: u32 = 2;
const START: u32 = 3;
const BY_USER: u32 = 4;
const FORCED_STOP: OperationKind = OperationKind::Stop { force: true };
/// What happens to a running VM if nothing interferes. Its host stops it during the wait.
const ALL_STEPS: [&str; 5] = ["stop", "wait", "commit", "rename", "start"];

/// VM 1 on host 1, which has staged the files for a revert.
struct World {
    cluster: Cluster,
    replacement: Replacement,
}

impl World {
    fn reverting_to(target: &str) -> Self {
        let work = DiskTask::Revert {
            snapshot: name(target),
            may_discard: false,
        };
        let mut cluster = with_work(with_disk(Cluster::with_hosts(2), 1, 1), OperationState::Running, work);
        change(&mut cluster, 1, |points| points.snapshots = vec![snapshot(7, false)]);
        let replacement = Replacement {
            vm: vm_id(1),
            operation: operation_id(OPERATION),
            host: host_id(1),
            staged: Some(StagedFiles {
                stop: operation_id(STOP),
                live: None,
            }),
        };
        let mut world = Self { cluster, replacement };
        world.report(ObservedState::Running);
        world
    }

    fn after(steps: usize) -> Self {
        let mut world = Self::reverting_to("s7");
        for expected in &ALL_STEPS[..steps] {
            assert_eq!(world.step(), *expected);
        }
        world
    }

    fn points(&self) -> RestorePoints {
        snapshots::restore_points(&self.cluster.view, vm_id(1))
    }

    fn is_on(&self) -> bool {
        self.cluster.view.vms[&vm_id(1)].is_desired_on()
    }

    fn commit(&mut self, write: &Transaction) {
        assert!(write.unguarded_keys().is_empty());
        let revision = self.cluster.view.revision + 1;
        assert!(write.apply_to(&mut self.cluster.view, revision));
    }

    fn report(&mut self, state: ObservedState) {
        self.cluster = self.cluster.clone().with_vm_status(1, |fields| {
            fields.process = (state != ObservedState::Stopped).then(qemu_process);
            fields.state = state;
            fields.volumes = [disk("root").own_volume().unwrap()].into();
        });
    }

    fn edit_operation(&mut self, number: u32, edit: impl FnOnce(&mut Operation)) {
        let stored = self.cluster.view.operations.get_mut(&operation_id(number)).unwrap();
        edit(&mut stored.value);
    }

    fn end(&mut self, number: u32, state: OperationState) {
        self.edit_operation(number, |operation| operation.state = state);
    }

    fn switch_off(&mut self) {
        self.cluster = self.cluster.clone().with_power_off(1);
        self.report(ObservedState::Stopped);
    }

    /// The host carries out the stop of the operation, if that is open.
    fn run_host(&mut self) {
        let stop = self.cluster.view.operations.get(&operation_id(STOP));
        if stop.is_some_and(|stop| !stop.value.is_finished()) {
            self.switch_off();
            self.end(STOP, OperationState::Done);
        }
    }

    fn user_asks(&mut self, kind: OperationKind) {
        let (view, heard) = (&self.cluster.view, &self.cluster.heard);
        let write = VmAction::new(vm_id(1), kind).begin(view, heard, operation_id(BY_USER), NOW_MS);
        self.commit(&write.unwrap());
    }

    fn kill_operation(&mut self) {
        self.end(OPERATION, OperationState::Cancelled);
        self.replacement.staged = None;
    }

    fn next_step(&self) -> Result<Step, OperationError> {
        let (view, heard) = (&self.cluster.view, &self.cluster.heard);
        self.replacement.next_step(view, heard, operation_id(START), NOW_MS)
    }

    /// Takes the next step. Returns its name, or the reason of the error.
    fn step(&mut self) -> String {
        let step = match self.next_step() {
            Ok(step) => step,
            Err(error) => {
                self.replacement.staged = None;
                return error.reason;
            }
        };
        if let Some(write) = step.transaction() {
            self.commit(write);
        }
        let word = match step {
            Step::Stop(_) => "stop",
            Step::Wait => {
                self.run_host();
                "wait"
            }
            Step::Commit(_) => {
                self.replacement.staged = None;
                "commit"
            }
            Step::Rename => {
                change(&mut self.cluster, 1, |points| points.replacing = None);
                "rename"
            }
            Step::Start(_) => "start",
            Step::GiveUp(..) => "give up",
            Step::Done => "done",
        };
        word.to_owned()
    }

    /// Takes all steps that are left, and returns their names.
    fn finish(&mut self) -> String {
        let steps = (0..10).map(|_| self.step()).take_while(|step| step != "done");
        steps.collect::<Vec<String>>().join(" ")
    }
}

#[test]
fn a_running_vm_is_stopped_gets_its_files_and_starts_again() {
    let mut world = World::after(ALL_STEPS.len());
    assert_eq!(world.finish(), "");
    let points = world.points();
    assert!(world.is_on());
    assert_eq!((points.stopped_by, points.replacing), (None, None));
    assert_eq!(points.snapshots, [snapshot(7, false)]);
    assert_eq!(points.replaced.unwrap().operation, operation_id(OPERATION));
}

#[test]
fn a_vm_that_is_off_stays_off() {
    let mut world = World::after(0);
    world.switch_off();
    assert_eq!(world.finish(), "commit rename");
    assert!(!world.is_on());
}

#[test]
fn a_vm_runs_again_after_whichever_step_its_operation_dies() {
    for (steps, rest) in ["", "start", "start", "start rename", "start", ""]
        .into_iter()
        .enumerate()
    {
        let mut world = World::after(steps);
        let abandoned = |world: &World, host| Replacement::abandoned(&world.cluster.view, host_id(host));
        assert!(abandoned(&world, 1).is_empty(), "{steps}");
        world.kill_operation();
        let expected = Vec::from_iter((!rest.is_empty()).then(|| world.replacement.clone()));
        assert_eq!(abandoned(&world, 1), expected, "{steps}");
        assert!(abandoned(&world, 2).is_empty(), "{steps}");
        world.run_host();
        assert_eq!(world.finish(), rest, "{steps}");
        assert!(world.is_on(), "{steps}");
        assert_eq!(world.points().replaced.is_some(), steps >= 3, "{steps}");
    }
}

#[test]
fn another_host_starts_the_vm_but_renames_nothing() {
    let mut world = World::after(3);
    world.kill_operation();
    world.replacement.host = host_id(2);
    assert_eq!(world.finish(), "start");
    assert!(snapshots::start_blocker(&world.cluster.view, vm_id(1)).is_some());
}

#[test]
fn a_user_overrules_the_operation() {
    for (steps, kind, rest) in [
        (2, FORCED_STOP, "commit rename"),
        (3, FORCED_STOP, "rename"),
        (4, FORCED_STOP, ""),
        (2, OperationKind::Start, "DISKS_BUSY"),
        (3, OperationKind::Start, "rename"),
        (4, OperationKind::Start, ""),
    ] {
        let mut world = World::after(steps);
        world.user_asks(kind);
        assert_eq!(world.finish(), rest, "{steps} {kind}");
        assert_eq!(world.is_on(), kind == OperationKind::Start, "{steps} {kind}");
        world.kill_operation();
        assert!(Replacement::abandoned(&world.cluster.view, host_id(1)).is_empty());
    }
}

#[test]
fn a_start_that_was_decided_before_a_user_stopped_the_vm_is_not_committed() {
    let mut world = World::after(4);
    let start = world.next_step().unwrap();
    world.user_asks(FORCED_STOP);
    assert!(!start.transaction().unwrap().preconditions_hold(&world.cluster.view));
}

#[test]
fn an_operation_that_cannot_commit_stops_no_vm_and_leaves_none_off() {
    let check = |spoil: fn(&mut World), reason: &str| {
        for (steps, rest) in [(0, ""), (2, " start")] {
            let mut world = World::after(steps);
            spoil(&mut world);
            assert_eq!(world.finish(), format!("{reason}{rest}"));
            assert!(world.is_on() && world.points().replaced.is_none());
        }
    };
    check(
        |world| change(&mut world.cluster, 1, |points| points.snapshots.clear()),
        "SNAPSHOT_NOT_FOUND",
    );
    check(
        |world| world.edit_operation(OPERATION, |operation| operation.cancel_requested = true),
        "OPERATION_CANCELLED",
    );
    check(|world| world.end(OPERATION, OperationState::Cancelled), "HOST_LOST");
}

#[test]
fn a_start_is_tried_again_while_the_vm_stops_but_not_after_a_lasting_refusal() {
    let mut world = World::after(1);
    world.kill_operation();
    assert_eq!(world.step(), "OPERATION_IN_PROGRESS");
    world.end(STOP, OperationState::Cancelled);
    world.report(ObservedState::Stopping);
    assert_eq!(world.step(), "VM_STOPPING");
    assert_eq!(world.points().stopped_by, Some(operation_id(OPERATION)));
    let cause = PauseCause::Requested;
    world.report(ObservedState::Paused { cause });
    assert_eq!(world.finish(), "give up");
    let told = &world.cluster.view.decisions.values().next_back().unwrap().value;
    assert_eq!(told.vm, Some(vm_id(1)));
    assert!(told.text.contains("cannot be started again: "), "{}", told.text);
}

#[test]
fn a_stop_that_fails_ends_the_operation_with_its_reason() {
    let mut world = World::after(1);
    let error = Reason::DeadlineExceeded.error("too late");
    world.end(STOP, OperationState::Failed(error));
    assert_eq!(world.finish(), "DEADLINE_EXCEEDED start");
}

#[test]
fn an_undo_brings_back_the_snapshots_of_the_replaced_disks_unless_they_were_deleted() {
    assert_eq!(World::reverting_to("undo").finish(), "SNAPSHOT_NOT_FOUND");
    let mut world = World::reverting_to("undo");
    change(&mut world.cluster, 1, |points| {
        points.snapshots.clear();
        points.replaced = Some(replaced_with(vec![snapshot(8, false)]));
    });
    assert_eq!(world.finish(), ALL_STEPS.join(" "));
    assert_eq!(world.points().snapshots, [snapshot(8, false)]);
}

#[test]
fn an_undo_that_appears_after_the_admission_is_not_deleted_without_consent() {
    for (steps, rest) in [(0, "UNDO_EXISTS"), (2, "UNDO_EXISTS start")] {
        let mut world = World::after(steps);
        change(&mut world.cluster, 1, |points| {
            points.replaced = Some(replaced_with(Vec::new()))
        });
        assert_eq!(world.finish(), rest);
        assert_eq!(world.points().replaced, Some(replaced_with(Vec::new())));
    }
}

#[test]
fn the_undo_of_a_revert_keeps_the_snapshots_that_were_taken_since() {
    let mut points = World::after(ALL_STEPS.len()).points();
    points.snapshots.push(snapshot(8, false));
    // The second round undoes the undo.
    for _ in 0..2 {
        let mut world = World::reverting_to("undo");
        change(&mut world.cluster, 1, |it| *it = points.clone());
        assert_eq!(world.finish(), ALL_STEPS.join(" "));
        points = world.points();
        assert_eq!(points.snapshots, [snapshot(7, false), snapshot(8, false)]);
    }
}

#[test]
fn a_restore_deletes_the_vm_of_a_host_only_while_that_is_away_and_keeps_even_half_moved_disks() {
    let mut cluster = with_disk(Cluster::with_hosts(1), 1, 1);
    change(&mut cluster, 1, |points| {
        points.disk_move = Some(DiskMove {
            operation: operation_id(OPERATION),
            sources: Vec::new(),
            pool: "fast".parse().unwrap(),
            phase: DiskMovePhase::Committed,
            problem: None,
        });
    });
    let delete =
        |cluster: &Cluster| delete_predecessor(&cluster.view, &cluster.heard, vm_id(1), operation_id(STOP), NOW_MS);
    assert_eq!(delete(&cluster).unwrap_err().reason.as_str(), "HOST_ALIVE");
    let session = cluster.view.hosts[&host_id(1)].session.clone().unwrap();
    cluster
        .view
        .put(Entry::Session(host_id(1), session.value.fenced()), 900);
    let write = delete(&cluster).unwrap();
    assert!(!write.preconditions_hold(&cluster.clone().with_rebooted_host(1).view));
    let deleted = cluster.view.vm_record(vm_id(1)).unwrap().delete().unwrap();
    assert!(write.puts.contains(&Entry::from(deleted.with_disks_kept())));
}

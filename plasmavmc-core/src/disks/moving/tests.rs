use plasmavmc_types::{ObservedState, ScrubReport};

use super::*;
use crate::samples::{Cluster, host_id, qemu_process, vm_id};
use crate::snapshots::disk_move::tests::{begin_move, fast, with_pool};
use crate::snapshots::start_blocker;
use crate::snapshots::tests::{change, disk};

/// VM 1 on host 1, whose disk moves to the pool `fast`.
struct World {
    cluster: Cluster,
    moving: Moving,
    facts: MoveFacts,
}

impl World {
    /// The VM runs, unless the pool is in Ceph.
    fn new(is_ceph: bool) -> Self {
        let state = match is_ceph {
            true => ObservedState::Stopped,
            false => ObservedState::Running,
        };
        let mut cluster = with_pool(is_ceph, state);
        begin_move(&mut cluster).unwrap();
        Self {
            moving: Moving::begin(&cluster.view, vm_id(1), host_id(1), 1).unwrap(),
            cluster,
            facts: MoveFacts::default(),
        }
    }

    fn store(&mut self, write: &Transaction) {
        assert!(write.unguarded_keys().is_empty());
        let revision = self.cluster.view.revision + 1;
        assert!(write.apply_to(&mut self.cluster.view, revision));
    }

    /// Takes all steps up to the next wait, and names them.
    fn run(&mut self) -> String {
        let mut names = Vec::new();
        loop {
            let step = self.moving.next_step(&self.cluster.view, self.facts).unwrap();
            names.push(format!("{step:?}"));
            let write = match step {
                MoveStep::WaitForRelease | MoveStep::WaitForCompletion | MoveStep::Done => return names.join(" "),
                MoveStep::Release => Some(self.moving.release(&self.cluster.view).unwrap()),
                MoveStep::Commit => Some(self.moving.commit(&self.cluster.view).unwrap()),
                _ => None,
            };
            if let Some(write) = write {
                self.store(&write);
            }
            if step == MoveStep::Seal {
                self.facts.unsealed_bytes = 0;
            }
            self.moving.advance(step);
        }
    }

    fn set_leased(&mut self, is_leased: bool) {
        self.cluster = self.cluster.clone().with_vm_status(1, |fields| {
            (fields.state, fields.process) = (ObservedState::Running, Some(qemu_process()));
            fields.volumes = [disk("root").own_volume().unwrap()].into();
            fields.leased = is_leased;
        });
    }

    fn completion(&self, old_files: OldFiles, is_copied: bool, has_tried_removal: bool) -> Option<CompletionStep> {
        let facts = CompletionFacts {
            disks: vec![MovedDisk { old_files, is_copied }],
            has_tried_removal,
        };
        next_completion(&self.cluster.view, vm_id(1), host_id(1), &facts)
    }

    fn rename(&mut self) {
        change(&mut self.cluster, 1, |points| points.replacing = None);
    }
}

#[test]
fn layers_are_copied_in_rounds_and_sealed_only_after_a_large_change() {
    let mut world = World::new(false);
    world.facts.unsealed_bytes = SMALL_CHANGE_BYTES + 1;
    let expected = "Check Seal CopyLayers Check CopyLayers Check CopyLayers StageOverlays Verify Check Release \
                    Check StageOverlays Commit WaitForCompletion";
    assert_eq!(world.run(), expected);
    let spec = world.cluster.view.vm_record(vm_id(1)).unwrap().spec();
    assert_eq!(Vec::from_iter(spec.own_pools()), [fast()]);
}

#[test]
fn content_is_copied_before_the_replica_is_given_up() {
    let expected = "Check Verify CopyContent Release Commit WaitForCompletion";
    assert_eq!(World::new(true).run(), expected);
}

#[test]
fn known_damage_in_the_only_copy_moves_along_but_not_into_ceph() {
    for is_ceph in [false, true] {
        let mut world = World::new(is_ceph);
        let report = ScrubReport {
            damaged_bytes: 1,
            ..ScrubReport::default()
        };
        change(&mut world.cluster, 1, |points| {
            points.scrubs = [(host_id(1), report)].into();
        });
        assert_eq!(world.run().contains("Verify"), is_ceph);
    }
}

#[test]
fn nothing_is_committed_until_both_the_store_and_qemu_have_no_lease() {
    let mut world = World::new(false);
    assert!(world.moving.commit(&world.cluster.view).is_err());
    world.set_leased(true);
    assert!(world.run().ends_with("Release WaitForRelease"));
    assert!(world.moving.commit(&world.cluster.view).is_err());
    world.set_leased(false);
    world.facts.is_leased = true;
    assert_eq!(world.run(), "WaitForRelease");
    world.facts.is_leased = false;
    assert_eq!(world.run(), "Check StageOverlays Commit WaitForCompletion");
}

#[test]
fn a_move_ends_if_its_vm_was_placed_anew() {
    let World { cluster, moving, .. } = World::new(false);
    let refusal = moving.release(&cluster.with_placement(1, 1).view).unwrap_err();
    assert!(refusal.message.contains("on another host now"), "{refusal}");
}

#[test]
fn the_last_layer_is_copied_after_the_switch_and_the_old_files_go_after_that() {
    use CompletionStep::{Attach, CopyRest, Finish, RemoveOld, Rename, Switch};
    use OldFiles::{Closed, Read, Written};
    let mut world = World::new(false);
    assert_eq!(world.completion(Closed, true, false), None);
    world.run();
    assert_eq!(world.completion(Closed, true, false), Some(Rename));
    world.rename();
    for (old_files, is_copied, has_tried_removal, expected) in [
        (Written, false, false, Switch(0)),
        (Read, false, false, CopyRest(0)),
        (Closed, false, false, CopyRest(0)),
        (Read, true, false, Attach(0)),
        (Closed, true, false, RemoveOld),
        (Closed, true, true, Finish),
    ] {
        assert_eq!(
            world.completion(old_files, is_copied, has_tried_removal),
            Some(expected)
        );
    }

    let stalled = note_problem(&world.cluster.view, vm_id(1), host_id(1), "full").unwrap();
    world.store(&stalled);
    assert!(note_problem(&world.cluster.view, vm_id(1), host_id(1), "full").is_none());
    let problems = crate::snapshots::problems(&world.cluster.view);
    let text = &problems[&format!("move {}", vm_id(1))].text;
    assert!(text.contains("full") && text.contains("restore its backup"), "{text}");
    assert!(start_blocker(&world.cluster.view, vm_id(1)).is_some());
    let finished = finish(&world.cluster.view, vm_id(1), host_id(1)).unwrap();
    world.store(&finished);
    assert_eq!(start_blocker(&world.cluster.view, vm_id(1)), None);
    assert_eq!(world.run(), "Done");
}

#[test]
fn the_old_files_stay_if_the_staged_content_is_gone() {
    let mut world = World::new(true);
    world.run();
    world.rename();
    let steps = [false, true].map(|is_copied| world.completion(OldFiles::Closed, is_copied, false));
    assert_eq!(
        steps,
        [Some(CompletionStep::Missing(0)), Some(CompletionStep::RemoveOld)]
    );
}

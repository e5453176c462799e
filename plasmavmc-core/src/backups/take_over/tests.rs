use plasmavmc_types::Claim;

use super::*;
use crate::backups::tests::planned;
use crate::backups::transfer::tests::{FAR, HOME, backup, claim};
use crate::samples::vm_id;
use crate::snapshots::tests::name;

/// The backup from which an empty cluster takes the first VM, and whether that needs consent.
fn check(backups: &[Backup], claims: &[Claim], at_ms: Option<u64>, expected: Option<(&str, bool)>) {
    let mut inventory = Inventory {
        backups: backups.to_vec(),
        claims: claims.to_vec(),
        unreadable: 0,
    };
    inventory.sort(100);
    let selection = Selection {
        view: &ClusterView::default(),
        inventory: &inventory,
        now_ms: 100,
        at_ms,
        only: &[],
        except: &[],
        is_rehearsal: false,
        of_host: "",
        target: &name("nas"),
    };
    let saved = [planned().view.vm_record(vm_id(1)).unwrap().clone()];
    let found = selection
        .source(false)
        .ok()
        .and_then(|source| selection.select(source, &saved).unwrap().0.pop());
    assert_eq!(
        found
            .as_ref()
            .map(|it| (it.backup.as_ref().unwrap().id.as_str(), it.runs_in.is_some())),
        expected
    );
}

fn naming(backup: &str, cluster: u32, is_released: bool) -> [Claim; 1] {
    [Claim {
        backup: Some(backup.to_owned()),
        is_released,
        ..claim(1, cluster, &[])
    }]
}

#[test]
fn a_claim_counts_more_than_a_clock() {
    let backups = [backup(10, FAR, None), backup(20, FAR, None)];
    check(&backups, &[], None, Some(("20", true)));
    check(&backups, &naming("10", FAR, true), None, Some(("10", false)));
    check(&backups, &naming("deleted", FAR, true), None, None);
    // A take-over from before an attack was interrupted.
    check(&backups, &naming("10", HOME, false), None, Some(("10", false)));
    check(
        &[backup(5, FAR, Some(1)), backup(10, HOME, None)],
        &naming("10", FAR, false),
        None,
        Some(("5", true)),
    );
}

#[test]
fn a_backup_that_has_arrived_later_is_not_from_before_the_attack() {
    let backups = [
        backup(10, FAR, None),
        Backup {
            received_at_ms: Some(40),
            ..backup(20, FAR, None)
        },
    ];
    check(&backups, &[], Some(30), Some(("10", true)));
    check(&backups, &[], Some(9), None);
}

#[test]
fn a_backup_that_a_wrong_clock_has_dated_is_not_the_newest() {
    for received_at_ms in [None, Some(5)] {
        let wrong = Backup {
            received_at_ms,
            ..backup(86_400_000, FAR, None)
        };
        check(&[backup(10, FAR, None), wrong], &[], None, Some(("10", true)));
    }
}

#[test]
fn a_backup_from_after_a_clock_has_gone_back_is_the_newest() {
    let mut inventory = Inventory::default();
    for at_ms in [50, 10] {
        let sequence = inventory.next_sequence();
        inventory.backups.push(Backup {
            sequence,
            ..backup(at_ms, FAR, None)
        });
    }
    check(&inventory.backups, &[], None, Some(("10", true)));
}

#[test]
fn a_repeated_take_over_does_not_bring_back_what_was_deleted_since() {
    check(
        &[backup(10, FAR, None), backup(20, HOME, Some(1))],
        &naming("10", HOME, false),
        None,
        None,
    );
}

#[test]
fn a_vm_comes_back_without_the_disks_that_its_backup_lacks() {
    use crate::samples::Cluster;
    use crate::snapshots::tests::disk;

    let cluster = Cluster::with_hosts(1).with_custom_vm(1, |fields| {
        fields.disks = vec![disk("root"), disk("logs")];
        fields.boot_order = vec![name("logs"), name("root")];
    });
    let record = cluster.view.vm_record(vm_id(1)).unwrap();
    assert_eq!(detach_outdated_disks(&cluster.view, record, record.spec()), Ok(None));
    assert_eq!(
        return_notes(record.spec(), record.spec()),
        ["it keeps its settings here"]
    );

    let saved = record.spec().edit(|fields| {
        fields.disks.pop();
        fields.boot_order.remove(0);
        fields.vcpus += 1;
    });
    let saved = saved.unwrap();
    let notes = return_notes(record.spec(), &saved);
    assert!(
        notes[0].ends_with("boot_order and vcpus") && notes[1].contains("disk logs"),
        "{notes:?}"
    );
    let mut view = cluster.view.clone();
    let write = detach_outdated_disks(&view, record, &saved).unwrap().unwrap();
    assert!(write.apply_to(&mut view, 900));
    assert_eq!(view.vm_record(vm_id(1)).unwrap().spec().disks, saved.disks);
}

#[test]
fn among_several_clusters_a_person_chooses() {
    check(
        &[
            Backup {
                vm: vm_id(2),
                ..backup(5, 2, None)
            },
            backup(10, FAR, None),
        ],
        &[],
        None,
        None,
    );
}

#[test]
fn a_target_through_which_a_vm_has_not_moved_does_not_replace_its_disks() {
    let takes = |view: &ClusterView, target: &str, writer, claims: &[Claim]| {
        let inventory = Inventory {
            backups: vec![backup(10, writer, None)],
            claims: claims.to_vec(),
            ..Inventory::default()
        };
        let selection = Selection {
            view,
            target: &name(target),
            inventory: &inventory,
            at_ms: None,
            only: &["vm1".to_owned()],
            except: &[],
            is_rehearsal: false,
            of_host: "",
            now_ms: 100,
        };
        let selected = selection.select(&inventory.backups[0], &[]);
        selected.inspect(|it| assert_eq!(it.0.len(), 1)).is_ok()
    };
    let is_taken = |view: &ClusterView, target, writer| takes(view, target, writer, &[]);
    let is_handed_back = |view: &ClusterView| takes(view, "nas", FAR, &naming("10", FAR, true));
    let mut view = planned().view;
    assert!(
        transfer::settle(&view, vm_id(1), &name("far"), None)
            .unwrap()
            .apply_to(&mut view, 900)
    );
    assert!(is_taken(&view, "far", FAR) && !is_taken(&view, "nas", FAR) && is_handed_back(&view));
    assert!(
        transfer::record_loss(&view, vm_id(1), &name("far"), "why")
            .unwrap()
            .apply_to(&mut view, 901)
    );
    assert!(is_taken(&view, "far", FAR) && !is_taken(&view, "nas", HOME) && is_handed_back(&view));
}

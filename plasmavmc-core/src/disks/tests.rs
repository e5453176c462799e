//! What the simulator does not reach: operations that read, long work, and schedules.

use plasmavmc_types::{
    OperationState, Replica, ReplicaEpoch, ReplicaRecord, ReplicaState, RestorePoints, VmSpecFields,
};

use super::compare::{Comparison, LOST, Verdict, Version, judge};
use super::*;
use crate::samples::{Cluster, host_id, operation_id, vm_id};
use crate::snapshots::space;
use crate::snapshots::tests::{change, disk, name, snapshot, with_disk, with_work};
use crate::stored::Entry;

const DAY_MS: u64 = 24 * 3_600_000;

/// Two sealed layers that nobody keeps.
fn files(upper_mb: u64, has_tables: bool) -> Vec<DiskFiles> {
    files_with_tags(["upper", "lower"], upper_mb, has_tables)
}

fn files_with_tags([upper, lower]: [&str; 2], upper_mb: u64, has_tables: bool) -> Vec<DiskFiles> {
    let chain = [
        (ACTIVE, Some(upper), 0),
        (upper, Some(lower), upper_mb),
        (lower, None, 900),
    ];
    let layer = |id, used_mb: u64| LayerFile {
        used_bytes: used_mb << 20,
        cluster_bytes: used_mb << 20,
        has_other_link: false,
        table: has_tables.then_some(Table { id, is_compared: false }),
    };
    vec![DiskFiles {
        name: name("root"),
        tree: LayerTree(
            chain
                .map(|(tag, below, _)| (tag.to_owned(), below.map(str::to_owned)))
                .into(),
        ),
        layers: (1..)
            .zip(chain)
            .map(|(id, (tag, _, mb))| (tag.to_owned(), layer(id, mb)))
            .collect(),
        headroom_bytes: u64::MAX,
    }]
}

/// Runs a round on the VM's host, and returns its actions apart from the preparations.
fn round(owner: &mut Owner, cluster: &Cluster, day: u64, execute: impl FnMut(&Action) -> Outcome) -> Vec<Action> {
    round_at(owner, cluster, day * DAY_MS, None, execute)
}

fn round_at(
    owner: &mut Owner,
    cluster: &Cluster,
    at_ms: u64,
    load: Option<WriteLoad>,
    mut execute: impl FnMut(&Action) -> Outcome,
) -> Vec<Action> {
    let input = OwnerInput {
        view: &cluster.view,
        vm: vm_id(1),
        host: host_id(1),
        role: role(&cluster.view, vm_id(1), host_id(1)).unwrap(),
        now_ms: cluster.view.vm_record(vm_id(1)).unwrap().created_at_ms() + at_ms,
        load,
        link_bytes_per_s: owner.needs_link_speed().then_some(50 << 20),
        pool: None,
        is_sending: false,
        scrub_days: 30,
    };
    let mut actions = Vec::new();
    owner.begin_round(&input);
    while let Some(action) = owner.next_action(&input) {
        owner.record(&input, &action, execute(&action));
        actions.push(action);
        assert!(actions.len() < 50, "{actions:?}");
    }
    actions.retain(|it| !matches!(it, Action::Settle | Action::Inspect | Action::ReleasePins));
    actions
}

fn failure(is_in_files: bool) -> Outcome {
    let text = "it failed".to_owned();
    Outcome::Failed(Failure { text, is_in_files })
}

fn running() -> Cluster {
    with_disk(Cluster::with_hosts(1), 1, 1)
}

fn replicated() -> Cluster {
    let mut cluster = with_disk(Cluster::with_hosts(2), 1, 1);
    let replica = |host: HostId| Replica {
        id: ReplicaEpoch::FIRST,
        state: ReplicaState::InSync,
        boot: cluster.view.hosts[&host].session.as_ref().map(|it| it.value.boot_id),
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
        replicas: [1, 2].map(host_id).map(|host| (host, replica(host))).into(),
    };
    cluster.view.revision += 1;
    let revision = cluster.view.revision;
    cluster.view.put(Entry::Replicas(vm_id(1), record), revision);
    cluster
}

#[test]
fn overwritten_damage_counts_only_if_a_snapshot_reads_it_or_the_newer_data_is_not_compared() {
    let [upper, lower] = [2, 1].map(|seal| snapshots::tag(operation_id(seal)));
    for (kept, is_compared, counts) in [
        (&[2][..], true, false),
        (&[], true, false),
        (&[1, 2], true, true),
        (&[2], false, true),
        (&[], false, true),
    ] {
        let mut cluster = replicated();
        change(&mut cluster, 1, |points| {
            points.snapshots = kept.iter().map(|seal| snapshot(*seal, true)).collect()
        });
        let mut found = files_with_tags([upper.as_str(), lower.as_str()], 1, true);
        for table in found[0].layers.values_mut().filter_map(|it| it.table.as_mut()) {
            table.is_compared = is_compared;
        }
        let actions = round(&mut Owner::default(), &cluster, 30, |action| match action {
            Action::Inspect => Outcome::Inspected(found.clone()),
            Action::Verify(layer, ..) => Outcome::Verified(Verification {
                next_cluster: None,
                bytes: 1 << 20,
                damaged: Checksums::from_iter((layer.tag == lower).then_some((3, 7))),
            }),
            Action::Repair(_, _, newer) => Outcome::Repaired {
                clusters: 0,
                accepted: 0,
                obsolete: u64::from(newer.contains(&upper)),
                has_asked_all: true,
            },
            Action::Compare(..) if is_compared => Outcome::Compared(Comparison::Done {
                damaged: Checksums::new(),
                undecided: 0,
            }),
            Action::Compare(..) => Outcome::Compared(Comparison::Impossible),
            _ => Outcome::Done,
        });
        let has_damage = actions.iter().find_map(|it| match it {
            Action::ReportScrub { report, .. } => Some(report.has_damage()),
            _ => None,
        });
        assert_eq!(has_damage, Some(counts), "{kept:?} {is_compared}: {actions:?}");
    }
}

#[test]
fn damage_is_accepted_only_on_request_once_it_was_reported_for_every_replica() {
    for (work, damaged_hosts, (told_disk, told_cluster), accepts) in [
        (DiskTask::AcceptDamage, &[1, 2][..], ("root", 3), true),
        (DiskTask::AcceptDamage, &[1, 2], ("root", 2), false),
        (DiskTask::AcceptDamage, &[1, 2], ("data", 3), false),
        (DiskTask::AcceptDamage, &[1], ("root", 3), false),
        (DiskTask::AcceptDamage, &[], ("root", 3), false),
        (DiskTask::Scrub, &[1, 2], ("root", 3), false),
    ] {
        let from = told_cluster * CLUSTER_BYTES;
        let mut cluster = with_work(replicated(), OperationState::Running, work);
        let request = cluster.view.operations.keys().next().copied();
        let report = ScrubReport {
            replica: Some(ReplicaEpoch::FIRST),
            damaged_bytes: CLUSTER_BYTES,
            damaged_ranges: [(name(told_disk), (from, from + CLUSTER_BYTES))].into(),
            ..ScrubReport::default()
        };
        change(&mut cluster, 1, |points| {
            points.scrub_request = request;
            points.scrubs = damaged_hosts
                .iter()
                .map(|host| (host_id(*host), report.clone()))
                .collect();
        });
        let actions = round(&mut Owner::default(), &cluster, 0, |action| match action {
            Action::Inspect => Outcome::Inspected(files(1, true)),
            Action::Verify(..) => Outcome::Verified(Verification {
                damaged: [(3, 7)].into(),
                ..Verification::default()
            }),
            Action::Repair(..) | Action::Accept(..) => Outcome::Repaired {
                clusters: 0,
                accepted: u64::from(matches!(action, Action::Accept(.., told) if told.contains(&(3 * CLUSTER_BYTES)))),
                obsolete: 0,
                has_asked_all: true,
            },
            _ => Outcome::Done,
        });
        let result = actions.iter().find_map(|it| match it {
            Action::ReportScrub { report, .. } => Some((report.accepted_bytes > 0, report.has_damage())),
            _ => None,
        });
        assert_eq!(result, Some((accepts, !accepts)), "{damaged_hosts:?}: {actions:?}");
    }
}

#[test]
fn a_repair_before_checksums_are_recorded_causes_a_scrub_that_reports_it() {
    let (cluster, mut owner) = (running(), Owner::default());
    round(&mut owner, &cluster, 1, |action| match action {
        Action::Inspect => Outcome::Inspected(files(1, false)),
        Action::Record(..) => Outcome::Repaired {
            clusters: 1,
            accepted: 0,
            obsolete: 0,
            has_asked_all: true,
        },
        _ => Outcome::Done,
    });
    assert!(!owner.has_checked_layers());
    let actions = round(&mut owner, &cluster, 1, |action| match action {
        Action::Inspect => Outcome::Inspected(Vec::new()),
        _ => Outcome::Done,
    });
    let is_reported =
        |it: &Action| matches!(it, Action::ReportScrub { report, .. } if report.repaired_bytes == CLUSTER_BYTES);
    assert!(actions.iter().any(is_reported), "{actions:?}");
}

#[test]
fn damage_beside_a_write_waits_for_a_silent_host_until_space_is_short() {
    let (cluster, mut owner) = (running(), Owner::default());
    let unanswered = Outcome::Repaired {
        clusters: 0,
        accepted: 0,
        obsolete: 0,
        has_asked_all: false,
    };
    for (headroom_bytes, waits) in [(u64::MAX, true), (u64::MAX, true), (0, false)] {
        let mut found = files(1, false);
        found[0].headroom_bytes = headroom_bytes;
        found[0].layers.get_mut(ACTIVE).unwrap().used_bytes = 10 << 30;
        let actions = round(&mut owner, &cluster, 1, |action| match action {
            Action::Inspect => Outcome::Inspected(found.clone()),
            Action::Record(..) => unanswered.clone(),
            Action::Verify(..) => failure(false),
            _ => Outcome::Done,
        });
        let decisions = actions.iter().filter_map(|action| match action {
            Action::Record(_, urgency) => Some(awaits_replica(&unanswered, *urgency)),
            _ => None,
        });
        assert_eq!(Vec::from_iter(decisions), [waits], "{actions:?}");
        let is_reported = |it: &Action| matches!(it, Action::Report(Some(text)) if text.contains("is damaged"));
        assert_eq!(actions.iter().any(is_reported), waits, "{actions:?}");
        assert_eq!(owner.pause_ms() > 0, waits);
    }
}

#[test]
fn a_repair_beside_a_write_that_fails_is_given_up_only_after_ten_minutes_or_if_space_is_short() {
    assert!(!gives_up_repair(&Outcome::Postponed, Urgency::Urgent));
    for (later_ms, headroom_bytes, gives_up) in [(599_000, u64::MAX, false), (600_000, u64::MAX, true), (2, 0, true)] {
        let (cluster, mut owner, mut decisions) = (running(), Owner::default(), Vec::new());
        let mut found = files(1, false);
        found[0].layers.get_mut(ACTIVE).unwrap().used_bytes = 10 << 30;
        for (at_ms, headroom_bytes) in [(0, u64::MAX), (1, u64::MAX), (later_ms, headroom_bytes)] {
            found[0].headroom_bytes = headroom_bytes;
            round_at(&mut owner, &cluster, at_ms, None, |action| match action {
                Action::Inspect => Outcome::Inspected(found.clone()),
                Action::Record(_, urgency) => {
                    decisions.push(gives_up_repair(&failure(false), *urgency));
                    failure(false)
                }
                _ => Outcome::Done,
            });
        }
        assert_eq!(decisions, [false, false, gives_up], "{later_ms}");
    }
}

#[test]
fn the_checkpoint_after_a_repair_is_tried_ever_less_often_until_it_succeeds() {
    let (mut cluster, mut owner) = (replicated(), Owner::default());
    let report = ScrubReport {
        repaired_bytes: CLUSTER_BYTES,
        ..ScrubReport::default()
    };
    change(&mut cluster, 1, |points| points.scrubs = [(host_id(1), report)].into());
    let mut tried_at_s = Vec::new();
    for at_s in (0..600).step_by(5) {
        let actions = round_at(&mut owner, &cluster, at_s * 1000, None, |action| match action {
            Action::Inspect => Outcome::Inspected(files(1, true)),
            Action::Checkpoint(_) if at_s < 100 => failure(false),
            _ => Outcome::Done,
        });
        tried_at_s.extend(
            actions
                .contains(&Action::Checkpoint(SealPurpose::Scrub))
                .then_some(at_s),
        );
    }
    assert_eq!(tried_at_s, [0, 10, 30, 70, 150]);
}

#[test]
fn the_resync_of_damaged_disks_waits_for_a_host_that_reboots_and_not_for_a_dead_one() {
    for (is_fenced, silent_ms, waits) in [(false, DAY_MS, true), (true, 599_000, true), (true, 600_000, false)] {
        let mut cluster = replicated().with_silent_host(2, silent_ms);
        let report = ScrubReport {
            replica: Some(ReplicaEpoch::FIRST),
            damaged_bytes: CLUSTER_BYTES,
            ..ScrubReport::default()
        };
        change(&mut cluster, 1, |points| points.scrubs = [(host_id(1), report)].into());
        let mut record = cluster.view.vms[&vm_id(1)].replicas.clone().unwrap().value;
        let new = Replica {
            state: ReplicaState::Syncing,
            is_incomplete: true,
            ..record.replicas[&host_id(2)]
        };
        record.replicas.insert(host_id(3), new);
        cluster.view.revision += 1;
        let revision = cluster.view.revision;
        cluster.view.put(Entry::Replicas(vm_id(1), record), revision);
        if is_fenced {
            let session = cluster.view.hosts.get_mut(&host_id(2)).unwrap().session.as_mut();
            let session = &mut session.unwrap().value;
            *session = session.fenced();
        }
        let set = ReplicaSet::for_vm(&cluster.view, vm_id(1)).unwrap();
        let counts = |host| set.is_worth_waiting_for(host, &cluster.heard);
        assert_eq!(set.would_spread_damage(host_id(3), counts), waits, "{silent_ms}");
    }
}

#[test]
fn a_merge_is_closed_without_its_later_steps_after_any_failure_and_that_is_reported() {
    use MergeStep::{Close, Copy, Finalize, Flush, MoveChecksums};
    let steps = [MoveChecksums, Copy, Flush, Finalize];
    for (index, failing) in steps.into_iter().enumerate() {
        let actions = round(&mut Owner::default(), &running(), 0, |action| match action {
            Action::Inspect => Outcome::Inspected(files(1, true)),
            Action::Merge(merge) if merge.step == failing => failure(false),
            _ => Outcome::Done,
        });
        let done = actions.iter().filter_map(|it| match it {
            Action::Merge(merge) => Some(merge.step),
            _ => None,
        });
        let close = (index > 0).then_some(Close { has_failed: true });
        assert!(done.eq(steps[..=index].iter().copied().chain(close)), "{actions:?}");
        assert_eq!(actions.last(), Some(&Action::Report(Some("it failed".to_owned()))));
    }
}

#[test]
fn only_a_long_merge_waits_for_those_of_other_vms() {
    for (upper_mb, urgency) in [(10, Urgency::Normal), (5000, Urgency::Background)] {
        let mut owner = Owner::default();
        let actions = round(&mut owner, &running(), 0, |action| match action {
            Action::Inspect => Outcome::Inspected(files(upper_mb, true)),
            Action::Merge(_) => Outcome::Postponed,
            _ => Outcome::Done,
        });
        assert!(matches!(&actions[..], [.., Action::Merge(merge), Action::Report(None)] if merge.urgency == urgency));
        assert_eq!(owner.pause_ms(), RETRY_PAUSE_MS);
    }
}

#[test]
fn a_merge_gives_way_to_guests_unless_space_a_backup_or_a_resync_depends_on_it() {
    let may_slow = |cluster: &Cluster, headroom| may_slow_merge(&cluster.view, vm_id(1), host_id(1), 1 << 30, headroom);
    assert!(may_slow(&running(), u64::MAX) && may_slow(&replicated(), u64::MAX));
    assert!(!may_slow(&running(), 1 << 30));

    let mut behind = running();
    change(&mut behind, 1, |points| points.merge_backlogs = [host_id(1)].into());
    assert!(!may_slow(&behind, u64::MAX));

    let mut syncing = replicated();
    let mut record = syncing.view.vms[&vm_id(1)].replicas.clone().unwrap();
    record.value.replicas.get_mut(&host_id(2)).unwrap().state = ReplicaState::Syncing;
    syncing
        .view
        .put(Entry::Replicas(vm_id(1), record.value), record.revision + 1);
    assert!(!may_slow(&syncing, u64::MAX));
}

#[test]
fn layers_that_an_export_reads_get_their_checksums_and_nothing_else() {
    let (cluster, mut owner) = (
        with_work(running(), OperationState::Running, DiskTask::Export),
        Owner::default(),
    );
    for (recorded, is_checked) in [(Outcome::Interrupted, false), (Outcome::Done, true)] {
        let mut has_tables = false;
        let actions = round(&mut owner, &cluster, 99, |action| match action {
            Action::Inspect => Outcome::Inspected(files(5000, has_tables)),
            Action::Record(..) => {
                has_tables = true;
                recorded.clone()
            }
            _ => Outcome::Done,
        });
        assert!(
            matches!(actions[..], [Action::Record(_, Urgency::Normal)]),
            "{actions:?}"
        );
        assert_eq!(owner.has_checked_layers(), is_checked);
    }
}

#[test]
fn a_vm_without_a_replica_is_sealed_and_scrubbed_monthly_and_its_damage_is_told() {
    let mut cluster = running();
    let mut one_layer = files(1, true);
    one_layer[0].tree.0.insert(ACTIVE.to_owned(), Some("lower".to_owned()));
    one_layer[0].tree.0.remove("upper");
    let execute = |action: &Action| match action {
        Action::Inspect => Outcome::Inspected(one_layer.clone()),
        Action::Verify(..) => Outcome::Verified(Verification {
            next_cluster: None,
            bytes: 1 << 20,
            damaged: [(3, 7)].into(),
        }),
        Action::Repair(..) => Outcome::Repaired {
            clusters: 0,
            accepted: 0,
            obsolete: 0,
            has_asked_all: true,
        },
        _ => Outcome::Done,
    };
    let mut owner = Owner::default();
    assert_eq!(
        round(&mut owner, &cluster, 29, execute),
        [Action::Prune, Action::Report(None)]
    );
    let actions = round(&mut owner, &cluster, 30, execute);
    assert_eq!(actions[1], Action::Checkpoint(SealPurpose::Scrub));
    let Action::ReportScrub {
        report,
        is_finished: true,
    } = &actions[actions.len() - 2]
    else {
        panic!("{actions:?}");
    };
    change(&mut cluster, 1, |points: &mut RestorePoints| {
        points.scrubs = [(host_id(1), report.clone())].into()
    });
    let told = format!("{:?}", snapshots::problems(&cluster.view));
    for part in [
        "disk root in pool default",
        "64 KiB damaged and not repaired, from 192 to 256 KiB of disk root",
        "has no backup",
    ] {
        assert!(told.contains(part), "{told}");
    }
}

#[test]
fn without_a_replica_a_scrub_reads_the_old_data_before_a_merge_overwrites_it() {
    let requested = with_work(running(), OperationState::Running, DiskTask::Scrub);
    for (cluster, day, merges) in [(running(), 29, true), (running(), 30, false), (requested, 0, false)] {
        let actions = round(&mut Owner::default(), &cluster, day, |action| match action {
            Action::Inspect => Outcome::Inspected(files(1, true)),
            Action::Merge(_) | Action::Verify(..) => Outcome::Postponed,
            _ => Outcome::Done,
        });
        let has_merged = actions.iter().any(|it| matches!(it, Action::Merge(_)));
        assert_eq!(has_merged, merges, "{actions:?}");
    }
}

#[test]
fn a_guest_gets_a_checkpoint_for_what_it_has_changed_and_never_by_the_clock() {
    let mut cluster = replicated();
    change(&mut cluster, 1, |points| {
        points.checkpoints.insert(host_id(2), vec![operation_id(1)]);
    });
    for (changed_mb, expected) in [(2100, 0), (3100, 1)] {
        let mut found = files_with_tags([&snapshots::tag(operation_id(1)), "lower"], 1, true);
        found[0].layers.get_mut(ACTIVE).unwrap().cluster_bytes = changed_mb << 20;
        let (mut owner, mut checkpoints) = (Owner::default(), 0);
        for at_ms in [0, 10 * DAY_MS, 10 * DAY_MS + 60_000] {
            round_at(&mut owner, &cluster, at_ms, Some(WriteLoad::default()), |action| {
                checkpoints += u32::from(matches!(action, Action::Checkpoint(_)));
                match action {
                    Action::Inspect => Outcome::Inspected(found.clone()),
                    Action::Merge(_) | Action::Compare(..) => Outcome::Postponed,
                    _ => Outcome::Done,
                }
            });
        }
        assert_eq!(checkpoints, expected, "{changed_mb} MiB");
    }
}

/// So many replicated VMs with a disk of 8 MiB, in pools with this much headroom on the two hosts.
fn with_headroom(vms: u32, headroom_mb: [u64; 2]) -> Cluster {
    let mut cluster = replicated();
    let record = cluster.view.vms[&vm_id(1)].replicas.clone().unwrap();
    for vm in 1..=vms {
        let replicate = |fields: &mut VmSpecFields| (fields.disks, fields.replicas) = (vec![disk("root")], 2);
        cluster = cluster.with_custom_vm(vm, replicate).with_placement(vm, 1);
        let entry = Entry::Replicas(vm_id(vm), record.value.clone());
        cluster.view.put(entry, record.revision);
    }
    for (host, headroom_mb) in (1..).zip(headroom_mb) {
        let place = serde_json::json!({ "directory": "/pool", "size_mb": 1000, "free_mb": 125 + headroom_mb });
        let places = [("default".parse().unwrap(), serde_json::from_value(place).unwrap())];
        cluster = cluster.with_host(host, |fields| {
            (fields.facts.pools, fields.facts.pool_places) = (vec!["default".parse().unwrap()], places.into());
        });
    }
    cluster
}

#[test]
fn the_vms_of_a_pool_share_its_headroom_and_the_status_warns_before_it_is_gone() {
    for (vms, share, warnings) in [(1, 1000, 0), (2, 1000, 0), (10, 200, 1)] {
        let cluster = with_headroom(vms, [500, 70]);
        let set = ReplicaSet::for_vm(&cluster.view, vm_id(1)).unwrap();
        assert_eq!(space::headroom_share(&set, 1000), share);
        let found = space::problems(&cluster.view, |_| false);
        assert_eq!(found.len(), warnings, "{found:?}");
        let figures = "is 70 MiB above its reserve, and its replicated VMs need 80 MiB";
        assert!(found.values().all(|it| it.text.contains(figures)), "{found:?}");
    }
    assert_eq!(space::problems(&with_headroom(8, [500, 70]).view, |_| true).len(), 1);
}

#[test]
fn a_disk_does_not_grow_by_what_fits_on_only_one_host() {
    let check = |headroom_mb, size_mb| {
        let cluster = with_headroom(1, headroom_mb);
        let spec = cluster.view.vm_record(vm_id(1)).unwrap().spec();
        let grown = spec.edit(|fields| fields.disks[0].size_mb = size_mb).unwrap();
        space::check_growth(&cluster.view, vm_id(1), &grown)
    };
    assert!(check([100, 70], 108).is_some_and(|why| why.contains("have 108 MiB") && why.contains("only 78 MiB")));
    assert!(check([500, 70], 2000).is_some());
    // Pools are thin.
    assert_eq!(
        [8, 78, 2000].map(|size_mb| check([100, 70], size_mb)),
        [None, None, None]
    );
}

#[test]
fn a_restore_goes_to_a_host_that_has_space_beside_the_other_restores() {
    let mut cluster = with_headroom(1, [500, 70]);
    let record = cluster.clone().with_custom_vm(2, |it| it.disks = vec![disk("root")]);
    let record = record.view.vm_record(vm_id(2)).unwrap();
    let choose = |cluster: &Cluster, mb: u64| {
        crate::backups::restored::choose_host_with_space(&cluster.view, &cluster.heard, record, None, mb << 20)
    };
    assert_eq!(choose(&cluster, 70), Ok(host_id(2)));
    assert_eq!(choose(&cluster, 400), Ok(host_id(1)));
    let restore = serde_json::json!({
        "operation": operation_id(1), "target": "nas", "backup": "", "sizes": {}, "data_bytes": 300 << 20, "copied_bytes": 100 << 20,
    });
    let begun = crate::snapshots::edit_restore_points(&cluster.view, vm_id(1), |points| {
        points.live_restore = serde_json::from_value(restore).unwrap();
    });
    assert!(begun.unwrap().apply_to(&mut cluster.view, 1000));
    assert_eq!(choose(&cluster, 300), Ok(host_id(1)));
    let why = choose(&cluster, 400).unwrap_err().message;
    assert!(why.contains("625 MiB free, 725 MiB required with the VMs"), "{why}");
}

#[test]
fn a_merge_without_room_is_tried_once_in_a_round_and_is_no_problem() {
    let mut found = files(100, true);
    let (lowest, lower) = ("lowest".to_owned(), found[0].layers["lower"]);
    found[0].layers.insert(lowest.clone(), lower);
    found[0]
        .tree
        .0
        .extend([("lower".to_owned(), Some(lowest.clone())), (lowest, None)]);
    let actions = round(&mut Owner::default(), &running(), 0, |action| match action {
        Action::Inspect => Outcome::Inspected(found.clone()),
        Action::Merge(_) => Outcome::Trimmed,
        _ => Outcome::Done,
    });
    let merges = actions.iter().filter(|it| matches!(it, Action::Merge(_)));
    assert_eq!((merges.count(), actions.last()), (1, Some(&Action::Report(None))));
}

#[test]
fn no_merge_waits_for_a_scrub_while_the_guest_fills_the_pool() {
    let mut found = files(1, true);
    found[0].headroom_bytes = 300 << 20;
    found[0].layers.get_mut(ACTIVE).unwrap().used_bytes = 200 << 20;
    let actions = round(&mut Owner::default(), &running(), 30, |action| match action {
        Action::Inspect => Outcome::Inspected(found.clone()),
        Action::Merge(_) | Action::Verify(..) => Outcome::Postponed,
        _ => Outcome::Done,
    });
    assert!(actions.iter().any(|it| matches!(it, Action::Merge(_))), "{actions:?}");
}

#[test]
fn a_merge_in_the_middle_of_a_scrub_waits_until_the_upper_layer_is_verified() {
    let (cluster, mut owner, mut done) = (replicated(), Owner::default(), Vec::new());
    for _ in 0..4 {
        // No merge begins until the load of the guest is known.
        let load = (!done.is_empty()).then(WriteLoad::default);
        round_at(&mut owner, &cluster, 30 * DAY_MS, load, |action| match action {
            Action::Inspect => Outcome::Inspected(files(1, true)),
            Action::Merge(_) => {
                done.push("merge".to_owned());
                failure(false)
            }
            Action::Verify(layer, from, _) => {
                done.push(format!("{} {from}", layer.tag));
                Outcome::Verified(Verification {
                    next_cluster: (*from == 0).then_some(9),
                    ..Verification::default()
                })
            }
            _ => Outcome::Done,
        });
    }
    assert_eq!(done[..4], ["lower 0", "upper 0", "upper 9", "merge"]);
}

#[test]
fn a_lost_file_that_other_work_meets_causes_a_scrub_which_gives_up_at_the_third_try() {
    let mut owner = Owner::default();
    let reports = [(); 4].map(|()| {
        let actions = round(&mut owner, &running(), 1, |action| match action {
            Action::Inspect => Outcome::Inspected(Vec::new()),
            Action::Prune | Action::CheckFiles => failure(true),
            _ => Outcome::Done,
        });
        actions
            .iter()
            .any(|it| matches!(it, Action::ReportScrub { report, .. } if report.is_unreadable))
    });
    assert_eq!(reports, [false, false, true, false]);
}

#[test]
fn damage_just_after_a_scrub_causes_another_but_work_that_keeps_failing_does_not() {
    let mut cluster = running();
    let report = plasmavmc_types::ScrubReport {
        finished_at_ms: cluster.view.vm_record(vm_id(1)).unwrap().created_at_ms() + DAY_MS,
        damaged_bytes: CLUSTER_BYTES,
        ..Default::default()
    };
    let recorded = crate::snapshots::scrub::record(&cluster.view, vm_id(1), host_id(1), &report, true);
    assert!(recorded.unwrap().apply_to(&mut cluster.view, 1000));
    let mut owner = Owner::default();
    let scrubs = [1, 2, 10, 11].map(|minute| {
        let actions = round_at(
            &mut owner,
            &cluster,
            DAY_MS + minute * 60_000,
            None,
            |action| match action {
                Action::Inspect => Outcome::Inspected(Vec::new()),
                Action::Prune => failure(true),
                _ => Outcome::Done,
            },
        );
        actions.contains(&Action::CheckFiles)
    });
    assert_eq!(scrubs, [true, false, false, true]);
}

#[test]
fn a_vm_that_has_failed_to_start_is_scrubbed_without_a_seal() {
    let volumes = [crate::snapshots::tests::disk("root").own_volume().unwrap()].into();
    let reason = "no header".to_owned();
    let failed = running().with_vm_status(1, |fields| {
        (fields.state, fields.process, fields.qemu) = (plasmavmc_types::ObservedState::Failed { reason }, None, None);
        fields.volumes = volumes;
    });
    let actions = round(&mut Owner::default(), &failed, 30, |action| match action {
        Action::Inspect => Outcome::Inspected(files(1, false)),
        _ => failure(true),
    });
    assert!(
        matches!(actions[..], [Action::Prune, Action::Verify(..), Action::Report(_)]),
        "{actions:?}"
    );
}

#[test]
fn a_cluster_loses_a_comparison_only_on_evidence() {
    let version = |checksum, is_suspect| Version { checksum, is_suspect };
    for (own, other, verdict) in [
        (version(3, true), version(5, false), Verdict::Replace(5)),
        (version(LOST, false), version(5, false), Verdict::Replace(5)),
        (version(3, false), version(5, true), Verdict::Keep),
        (version(3, false), version(LOST, false), Verdict::Keep),
        (version(3, true), version(5, true), Verdict::Replace(LOST)),
        (version(3, true), version(LOST, false), Verdict::Replace(LOST)),
        (version(3, false), version(5, false), Verdict::Undecided),
    ] {
        assert_eq!(judge(own, other), verdict, "{own:?} against {other:?}");
    }
}

#[test]
fn layers_that_pile_up_under_a_backup_plan_are_reported_until_they_are_merged() {
    let reports = |cluster: &Cluster, layers: usize| {
        let mut found = files(1, true);
        let file = found[0].layers["upper"];
        let tags = Vec::from_iter(std::iter::once(ACTIVE.to_owned()).chain((0..layers).map(|it| it.to_string())));
        found[0].layers = tags.iter().map(|tag| (tag.clone(), file)).collect();
        found[0].tree = LayerTree(
            (1..)
                .zip(&tags)
                .map(|(next, tag)| (tag.clone(), tags.get(next).cloned()))
                .collect(),
        );
        round(&mut Owner::default(), cluster, 0, |action| match action {
            Action::Inspect => Outcome::Inspected(found.clone()),
            _ => Outcome::Done,
        })
    };
    let mut cluster = with_work(running(), OperationState::Running, DiskTask::Export);
    assert_eq!(reports(&cluster, 6), []);
    cluster
        .view
        .put(Entry::BackupPlan(name("often"), crate::backups::tests::plan()), 1);
    assert_eq!(reports(&cluster, 5), []);
    assert_eq!(reports(&cluster, 6), [Action::ReportBacklog(true)]);
    // A first backup to one target may take days, and those to the others go on as long as they can.
    let first_backup = crate::backups::tests::backup_task();
    let seeding = with_work(cluster.clone(), OperationState::Running, first_backup);
    assert_eq!(reports(&seeding, 31), []);
    assert_eq!(reports(&seeding, 32), [Action::ReportBacklog(true)]);
    change(&mut cluster, 1, |points| points.merge_backlogs = [host_id(1)].into());
    assert_eq!(reports(&cluster, 2), []);
    assert_eq!(reports(&cluster, 1), [Action::ReportBacklog(false)]);
}

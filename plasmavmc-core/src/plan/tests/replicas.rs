//! VMs with replicated disks.

use plasmavmc_types::{
    CpuCapabilities, CpuFeatureSet, Disk, DiskLocation, Firmware, HaPolicy, PoolInfo, PoolName, Replica, ReplicaRecord,
    ReplicaState, ShortName, VmSpecFields,
};

use super::failover::{fenced, leased};
use super::*;
use crate::failover::ha::decide_lease;
use crate::failover::protection::{
    FailoverOutcome, replication_warning, simulate_failure, sync_failure_prefix, unprotected_vms,
};
use crate::replicas::{COLD_START_AFTER_MS, record};

/// VM 1 has just been started on the first of three hosts, and has no replica yet.
fn alone() -> Cluster {
    let pool = PoolName::new("default").unwrap();
    let name = ShortName::new("root").unwrap();
    let location = DiskLocation::Volume {
        pool: pool.clone(),
        volume: name.clone(),
    };
    let hosts = (1..=3).fold(Cluster::with_hosts(0), |cluster, host| {
        cluster.with_host(host, |fields| fields.facts.pools = vec![pool.clone()])
    });
    let cluster = hosts.with_custom_vm(1, |fields| {
        fields.replicas = 2;
        fields.disks = vec![Disk::new(name, location, 8)];
    });
    let mut cluster = leased(cluster.with_placement(1, 1), 1);
    let boot = cluster.view.hosts[&host_id(1)].session.as_ref().unwrap().value.boot_id;
    let (_, write) = record::create(&cluster.view, vm_id(1), host_id(1), boot, false).unwrap();
    let revision = cluster.view.revision + 1;
    assert!(write.apply_to(&mut cluster.view, revision));
    copies(&mut cluster).live = true;
    cluster
}

fn copies(cluster: &mut Cluster) -> &mut ReplicaRecord {
    let vm = cluster.view.vms.get_mut(&vm_id(1)).unwrap();
    &mut vm.replicas.as_mut().unwrap().value
}

/// The scrubs on these hosts could not open their replicas.
fn with_unreadable(mut cluster: Cluster, hosts: &[u32]) -> Cluster {
    let replicas = copies(&mut cluster).replicas.clone();
    let reports = hosts.iter().map(|host| {
        let report = plasmavmc_types::ScrubReport {
            replica: Some(replicas[&host_id(*host)].id),
            is_unreadable: true,
            ..Default::default()
        };
        (host_id(*host), report)
    });
    crate::snapshots::tests::change(&mut cluster, 1, |points| points.scrubs = reports.collect());
    cluster
}

/// The third host has a copy, too. Placement alone would prefer the second one.
fn with_replica(state: ReplicaState) -> Cluster {
    let mut cluster = alone();
    let boot = Some(cluster.view.hosts[&host_id(3)].session.as_ref().unwrap().value.boot_id);
    let all = &mut copies(&mut cluster).replicas;
    all.insert(
        host_id(3),
        Replica {
            state,
            boot,
            ..all[&host_id(1)]
        },
    );
    cluster
}

/// The host that this plan gives the VM to.
fn moved_to(cluster: &Cluster) -> Option<HostId> {
    let mut planned = after(cluster, &plan_of(cluster));
    let host = planned.view.vms[&vm_id(1)].placement.as_ref().unwrap().value.host;
    assert_eq!(copies(&mut planned).live, host == host_id(1));
    Some(host).filter(|host| *host != host_id(1))
}

/// After this plan: the VM's host, whether that may start it, and where it hands the disks over to.
fn outcome(cluster: &Cluster) -> (HostId, bool, Option<HostId>) {
    let planned = after(cluster, &plan_of(cluster));
    let set = crate::replicas::ReplicaSet::for_vm(&planned.view, vm_id(1)).unwrap();
    let may_start = set.is_in_sync(set.primary()) && !set.awaits_leader();
    (set.primary(), may_start, set.handover())
}

fn hosts_after_plan(cluster: &Cluster) -> Vec<HostId> {
    let mut planned = after(cluster, &plan_of(cluster));
    copies(&mut planned).replicas.keys().copied().collect()
}

#[test]
fn a_new_vm_gets_a_replica_if_that_lets_it_fail_over_and_two_hosts_have_the_room() {
    const SHARED: u64 = 99;
    let gets = |free_mb: [u64; 3], voters, change: fn(&mut VmSpecFields)| {
        let mut cluster = Cluster::with_hosts(0);
        for (host, free_mb) in (1..).zip(free_mb) {
            cluster = cluster.with_host(host, |fields| {
                let (pool, directory) = (PoolName::new("default").unwrap(), "/pool".into());
                let size_mb = 100;
                fields.facts.pools = vec![pool.clone()];
                fields.facts.pool_places = [(
                    pool,
                    PoolInfo {
                        health: None,
                        nfs_client: None,
                        directory,
                        free_mb,
                        size_mb,
                        is_declared_shared: free_mb == SHARED,
                    },
                )]
                .into();
            });
        }
        let record = alone().view.vms[&vm_id(1)].record.clone().unwrap().value;
        let spec = record.spec().edit(|fields| fields.replicas = 1).unwrap();
        let spec = spec.edit(change).unwrap();
        let told = crate::failover::ha::default_replica_obstacle(&cluster.view, &spec, voters);
        let is_raw = spec.raw_disks().next().is_some();
        let shortage = match is_raw {
            true => "To convert it, stop and clone the VM. The clone has new addresses and a new TPM",
            false => "they may grow to 8 MiB in pool default, and h2 has 7 MiB free",
        };
        assert_eq!(
            told.map(|why| why.ends_with(shortage)),
            (is_raw || free_mb == [8, 7, 7]).then_some(true)
        );
        crate::failover::ha::auto_replicated_spec(&cluster.view, &spec, voters).is_some()
    };
    assert!(gets([8, 8, 0], 3, |_| {}));
    assert!(!gets([8, 7, 7], 3, |_| {}));
    assert!(!gets([8, 8, 8], 3, |fields| fields.disks[0].format =
        plasmavmc_types::DiskFormat::Raw));
    assert!(!gets([SHARED; 3], 3, |_| {}));
    assert!(!gets([8, 8, 8], 2, |_| {}));
    assert!(!gets([8, 8, 8], 3, |fields| fields.ha = HaPolicy::Off));
    assert!(!gets([8, 8, 8], 3, |fields| fields.disks.clear()));
    assert!(gets([8, 8, 8], 3, |fields| fields.firmware =
        Firmware::Uefi { secure_boot: false }));
    assert!(!gets([8, 8, 8], 3, |fields| fields.affinity.hosts =
        vec!["h1".parse().unwrap()]));
}

#[test]
fn a_vm_moves_only_to_a_host_that_has_all_of_its_data() {
    assert_eq!(moved_to(&with_replica(ReplicaState::InSync)), None);
    assert_eq!(
        moved_to(&fenced(with_replica(ReplicaState::InSync), 1)),
        Some(host_id(3))
    );
    for state in [ReplicaState::OutOfSync, ReplicaState::Syncing, ReplicaState::Diverged] {
        assert_eq!(moved_to(&fenced(with_replica(state), 1)), None, "{state:?}");
    }
}

#[test]
fn a_vm_that_was_not_leased_may_still_run_on_its_fenced_host() {
    let unleased = with_replica(ReplicaState::InSync).with_vm_state(1, ObservedState::Running);
    assert!(!unleased.view.vms[&vm_id(1)].is_leased());
    assert_eq!(moved_to(&fenced(unleased, 1)), None);
}

#[test]
fn a_host_that_has_rebooted_gives_way_to_one_that_has_not() {
    let stays = |record: &VmRecord| {
        let spec = record.spec().edit(|fields| fields.ha = HaPolicy::Off).unwrap();
        record.with_spec(spec).unwrap()
    };
    let cluster = with_replica(ReplicaState::InSync).change_vm(1, stays);
    assert_eq!(moved_to(&cluster.clone().with_rebooted_host(1)), Some(host_id(3)));
    let both = cluster.with_rebooted_host(1).with_rebooted_host(3);
    assert_eq!(outcome(&both), (host_id(1), true, None));
}

#[test]
fn after_a_clean_shutdown_a_rebooted_host_keeps_its_vm_unless_the_start_fails() {
    let failed = ObservedState::Failed {
        reason: "no pool".to_owned(),
    };
    for (is_clean, state, expected) in [
        (true, ObservedState::Stopped, 1),
        (true, ObservedState::Starting, 1),
        (true, failed, 3),
        (false, ObservedState::Stopped, 3),
    ] {
        let mut cluster = with_replica(ReplicaState::InSync)
            .with_vm_state(1, state.clone())
            .with_rebooted_host(1);
        let record = copies(&mut cluster);
        (record.live, record.clean) = (false, is_clean);
        let host = after(&cluster, &plan_of(&cluster)).view.vms[&vm_id(1)].host();
        assert_eq!(host, Some(host_id(expected)), "{is_clean} {state:?}");
    }
}

#[test]
fn a_rebooted_host_starts_its_vm_if_the_host_of_the_replica_cannot() {
    let cluster = with_replica(ReplicaState::InSync).with_rebooted_host(1);
    let draining = cluster.clone().with_host_mode(3, HostMode::Draining);
    assert_eq!(outcome(&draining), (host_id(1), true, None));
    let away = |ms| fenced(cluster.clone(), 3).with_silent_host(3, ms);
    assert_eq!(outcome(&away(COLD_START_AFTER_MS - 1)), (host_id(1), false, None));
    assert_eq!(outcome(&away(COLD_START_AFTER_MS)), (host_id(1), true, None));
}

#[test]
fn a_host_that_may_not_run_the_vm_hands_its_disks_over() {
    let cluster = fenced(with_replica(ReplicaState::InSync), 1).with_host_mode(3, HostMode::Draining);
    assert_eq!(outcome(&cluster), (host_id(3), false, Some(host_id(2))));
    let mut copying = after(&cluster, &plan_of(&cluster));
    copying = after(&copying, &plan_of(&copying));
    assert_eq!(outcome(&copying), (host_id(3), false, Some(host_id(2))));

    let boot = copying.view.hosts[&host_id(2)].session.as_ref().unwrap().value.boot_id;
    let copy = copies(&mut copying).replicas.get_mut(&host_id(2)).unwrap();
    *copy = Replica::in_sync(copy.id, boot, copy.export);
    assert_eq!(outcome(&copying), (host_id(2), true, None));
}

#[test]
fn a_vm_whose_own_disk_has_failed_starts_only_on_a_host_that_may_run_it() {
    let mut cluster = with_replica(ReplicaState::InSync);
    let record = copies(&mut cluster);
    record.live = false;
    record.replicas.get_mut(&host_id(1)).unwrap().state = ReplicaState::OutOfSync;
    assert_eq!(outcome(&cluster), (host_id(3), true, None));
    let (host, may_start, to) = outcome(&cluster.with_host_mode(3, HostMode::Draining));
    assert_eq!((host, may_start, to.is_some()), (host_id(3), false, true));
}

#[test]
fn a_vm_whose_own_disk_has_failed_returns_to_its_host_if_no_other_has_room() {
    let mut cluster = with_replica(ReplicaState::InSync);
    // The VM has 1024 MiB, so the first host has no room beside its paused guest.
    for (host, memory_mb) in [(1, 1024), (2, 512), (3, 512)] {
        cluster = cluster.with_host(host, |fields| {
            fields.facts.pools = vec![PoolName::new("default").unwrap()];
            fields.capacity.memory_mb = memory_mb;
        });
    }
    let record = copies(&mut cluster);
    record.live = false;
    record.replicas.get_mut(&host_id(1)).unwrap().state = ReplicaState::OutOfSync;
    let mut copying = after(&cluster, &plan_of(&cluster));
    assert_eq!(outcome(&copying), (host_id(3), false, Some(host_id(1))));

    // The disk works again, so its resync succeeds.
    copies(&mut copying).replicas.get_mut(&host_id(1)).unwrap().state = ReplicaState::InSync;
    assert_eq!(outcome(&copying), (host_id(1), true, None));
}

#[test]
fn a_handover_goes_to_another_host_if_its_destination_keeps_failing() {
    let pools = vec![PoolName::new("default").unwrap()];
    let mut copying = fenced(with_replica(ReplicaState::InSync), 1).with_host_mode(3, HostMode::Draining);
    for _ in 0..2 {
        copying = after(&copying, &plan_of(&copying));
    }
    copying = copying.with_host(4, |fields| fields.facts.pools.clone_from(&pools));
    let to = |host| (host_id(3), false, Some(host_id(host)));
    for (reporter, error, expected) in [
        (2, "the pool is read-only".to_owned(), 4),
        (3, sync_failure_prefix("h2") + "timed out", 4),
        (3, sync_failure_prefix("h1") + "timed out", 2),
    ] {
        let warning = replication_warning(&copying.view, vm_id(1), &error);
        let failing = copying.clone().with_host(reporter, |fields| {
            (fields.facts.pools, fields.facts.warnings) = (pools.clone(), vec![warning]);
        });
        let mut failing = failing.with_host_mode(3, HostMode::Draining);
        assert_eq!(outcome(&failing), to(2), "too early: {error}");
        // It does not go back to the first host either.
        for _ in 0..3 {
            failing.view.decisions.clear();
            assert_eq!(outcome(&failing), to(expected), "{error}");
            failing = after(&failing, &plan_of(&failing));
        }
    }
}

#[test]
fn a_vm_without_ha_follows_its_data_if_its_host_has_lost_the_pool() {
    let mut cluster = with_replica(ReplicaState::InSync).change_vm(1, |record| {
        let spec = record.spec().edit(|fields| fields.ha = HaPolicy::Off);
        record.with_spec(spec.unwrap()).unwrap()
    });
    cluster = cluster.with_vm_state(1, ObservedState::Starting);
    let status = &mut cluster
        .view
        .vms
        .get_mut(&vm_id(1))
        .unwrap()
        .status
        .as_mut()
        .unwrap()
        .value;
    let mut fields = plasmavmc_types::VmStatusFields::clone(status);
    fields.generation = u64::MAX;
    crate::vms::conditions::set(&mut fields.conditions, crate::vms::conditions::NO_DISKS, "no pool");
    *status = plasmavmc_types::VmStatus::new(fields).unwrap();
    assert_eq!(outcome(&cluster), (host_id(3), true, None));
    let draining = cluster.with_host_mode(3, HostMode::Draining);
    assert_eq!(outcome(&draining), (host_id(3), false, Some(host_id(2))));
}

#[test]
fn a_vm_that_fails_on_its_replica_returns_to_its_rebooted_host() {
    let reason = "cannot open the disk".to_owned();
    let cluster = with_replica(ReplicaState::InSync).with_vm_state(1, ObservedState::Failed { reason });
    assert_eq!(outcome(&cluster.with_rebooted_host(3)), (host_id(3), true, None));
}

#[test]
fn a_replica_that_has_rebooted_waits_some_minutes_for_a_better_copy() {
    let cluster = fenced(with_replica(ReplicaState::InSync).with_rebooted_host(3), 1);
    assert_eq!(
        moved_to(&cluster.clone().with_silent_host(1, COLD_START_AFTER_MS - 1)),
        None
    );
    assert_eq!(
        moved_to(&cluster.with_silent_host(1, COLD_START_AFTER_MS)),
        Some(host_id(3))
    );
}

#[test]
fn a_replica_is_added_and_replaced_if_its_host_is_drained_removed_or_away_for_long() {
    let hosts = |numbers: &[u32]| numbers.iter().map(|number| host_id(*number)).collect::<Vec<_>>();
    assert_eq!(hosts_after_plan(&alone()), hosts(&[1, 2]));
    let away = |ms| fenced(with_replica(ReplicaState::OutOfSync), 3).with_silent_host(3, ms);
    assert_eq!(hosts_after_plan(&away(60_000)), hosts(&[1, 3]));
    assert_eq!(hosts_after_plan(&away(600_000)), hosts(&[1, 2, 3]));
    let drained = with_replica(ReplicaState::InSync).with_host_mode(3, HostMode::Draining);
    assert_eq!(hosts_after_plan(&drained), hosts(&[1, 2, 3]));
    assert_eq!(hosts_after_plan(&away(0).without_host(3)), hosts(&[1]));
}

#[test]
fn a_replica_that_is_not_in_sync_is_a_problem_for_an_alert() {
    for (state, is_problem) in [
        (ReplicaState::InSync, false),
        (ReplicaState::Syncing, true),
        (ReplicaState::OutOfSync, true),
    ] {
        let cluster = with_replica(state);
        let found = crate::health::problems(&cluster.view, &cluster.heard, 3, &Default::default(), 0);
        assert_eq!(
            found.contains_key(&format!("protection {}", vm_id(1))),
            is_problem,
            "{state:?}"
        );
    }
}

#[test]
fn a_vm_counts_as_protected_only_with_a_replica_in_sync() {
    let fate = |cluster: &Cluster, lost| simulate_failure(&cluster.view, &cluster.heard, &[host_id(lost)], (3, 2));
    let protected = with_replica(ReplicaState::InSync);
    assert_eq!(fate(&protected, 1), [(vm_id(1), FailoverOutcome::StartsOn(host_id(3)))]);
    assert_eq!(fate(&protected, 2), []);
    let without_quorum = simulate_failure(&protected.view, &protected.heard, &[host_id(2)], (3, 1));
    assert_eq!(without_quorum, [(vm_id(1), FailoverOutcome::NoQuorum)]);
    assert_eq!(fate(&protected, 3), [(vm_id(1), FailoverOutcome::LosesReplica)]);
    assert_eq!(unprotected_vms(&protected.view, 3), []);
    for (state, is_leased) in [(ReplicaState::Syncing, true), (ReplicaState::OutOfSync, false)] {
        let cluster = with_replica(state);
        let record = &cluster.view.vms[&vm_id(1)].record.as_ref().unwrap().value;
        assert_eq!(
            decide_lease(&cluster.view, host_id(1), record, 3).is_leased(),
            is_leased
        );
        assert!(matches!(fate(&cluster, 1)[..], [(_, FailoverOutcome::Waits(_))]));
        assert_eq!(unprotected_vms(&cluster.view, 3).len(), 1);
    }
}

#[test]
fn a_replica_is_kept_only_on_a_host_with_the_cpu_flags_of_its_vm() {
    let with_avx2_except_on = |lacking, mut cluster: Cluster| {
        for host in 1..=3 {
            cluster = cluster.with_host(host, |fields| {
                fields.facts.pools = vec![PoolName::new("default").unwrap()];
                fields.facts.processor = Some(CpuCapabilities {
                    kind: "kvm GenuineIntel".to_owned(),
                    features: String::new(),
                    models: Vec::new(),
                    flags: CpuFeatureSet::from_names((host != lacking).then_some("avx2")),
                });
            });
        }
        hosts_after_plan(&cluster.change_vm(1, |record| {
            let spec = record.spec().edit(|it| it.cpu.flags = vec!["+avx2".parse().unwrap()]);
            record.with_spec(spec.unwrap()).unwrap()
        }))
    };
    assert_eq!(with_avx2_except_on(2, alone()), [1, 3].map(host_id));
    assert_eq!(
        with_avx2_except_on(3, with_replica(ReplicaState::InSync)),
        [1, 2, 3].map(host_id)
    );
}

#[test]
fn a_replica_whose_files_are_gone_protects_nothing_and_is_given_up() {
    use crate::replicas::{ReplicaSet, describe_replication};

    let loses_files = |cluster: &mut Cluster, host| {
        let set = ReplicaSet::for_vm(&cluster.view, vm_id(1)).unwrap();
        let write = crate::snapshots::scrub::report_lost_files(&set, host_id(host), "gone", 1);
        let revision = cluster.view.revision + 1;
        write.is_some_and(|write| write.apply_to(&mut cluster.view, revision))
    };
    let with_created_disks = |state| {
        let cluster = with_replica(state);
        let volumes = cluster.view.vm_record(vm_id(1)).unwrap().spec().own_volumes();
        cluster.with_vm_status(1, |status| status.volumes = volumes)
    };
    // The running guest keeps the files of the primary until it has migrated.
    for (host, state) in [(3, ReplicaState::Diverged), (1, ReplicaState::InSync)] {
        let mut cluster = with_created_disks(ReplicaState::InSync);
        assert!(loses_files(&mut cluster, host) && !loses_files(&mut cluster, host));
        let shown = describe_replication(&ReplicaSet::for_vm(&cluster.view, vm_id(1)).unwrap(), |_| String::new());
        assert!(shown.starts_with("not protected: the replica on"), "{shown}");
        let mut planned = after(&cluster, &plan_of(&cluster));
        assert_eq!(copies(&mut planned).replicas[&host_id(host)].state, state);
    }

    assert!(!loses_files(&mut with_created_disks(ReplicaState::Syncing), 3));
    let mut uncreated = with_replica(ReplicaState::InSync).with_vm_status(1, |status| status.volumes.clear());
    assert!(!loses_files(&mut uncreated, 3));
    let mut restored = with_created_disks(ReplicaState::InSync);
    crate::snapshots::tests::change(&mut restored, 1, |points| {
        points.replacing = Some(crate::samples::operation_id(7))
    });
    assert!(!loses_files(&mut restored, 1));
}

#[test]
fn a_replica_is_scrubbed_monthly_and_daily_while_it_is_damaged() {
    const DAY_MS: u64 = 24 * 3_600_000;
    let mut cluster = with_replica(ReplicaState::InSync);
    let created_ms = cluster.view.vm_record(vm_id(1)).unwrap().created_at_ms();
    let due = |cluster: &Cluster, interval, day: u64| {
        crate::snapshots::scrub::due_scrub(&cluster.view, vm_id(1), host_id(1), interval, created_ms + day * DAY_MS)
    };
    assert_eq!([due(&cluster, 30, 29), due(&cluster, 0, 99)], [None, None]);
    let mut report = due(&cluster, 30, 30).unwrap();
    report.finished_at_ms = created_ms + 30 * DAY_MS;
    for (damaged_bytes, next_day) in [(0, 60), (1, 31)] {
        report.damaged_bytes = damaged_bytes;
        let mut value = plasmavmc_types::RestorePoints::default();
        value.scrubs.insert(host_id(1), report.clone());
        cluster.view.vms.get_mut(&vm_id(1)).unwrap().restore_points = Some(crate::view::Stored { value, revision: 1 });
        assert!(due(&cluster, 30, next_day - 1).is_none() && due(&cluster, 30, next_day).is_some());
    }
}

#[test]
fn a_damaged_replica_protects_nothing_and_is_no_destination_of_a_migration() {
    use crate::migration::{MigrationRequest, prepare_record};
    let cluster = with_unreadable(with_replica(ReplicaState::InSync), &[3]);
    assert_eq!(unprotected_vms(&cluster.view, 3).len(), 1);
    let fate = simulate_failure(&cluster.view, &cluster.heard, &[host_id(1)], (3, 2));
    assert!(matches!(fate[..], [(_, FailoverOutcome::Waits(_))]), "{fate:?}");

    let request = MigrationRequest {
        vm: vm_id(1),
        to: Some(host_id(3)),
        bandwidth_mb: None,
        operation: crate::samples::operation_id(1),
    };
    let refusal = prepare_record(&cluster.view, &cluster.heard, request)
        .unwrap_err()
        .message;
    assert!(refusal.contains("is damaged"), "{refusal}");
}

#[test]
fn a_running_vm_leaves_its_damaged_replica_unless_just_that_has_failed_a_moment_ago() {
    let damaged = with_unreadable(with_replica(ReplicaState::InSync), &[1]);
    let escape = |cluster: &Cluster| {
        let mut puts = plan_of(cluster).into_iter().flat_map(|action| action.change.puts);
        puts.find_map(|put| match put {
            Entry::Operation(_, it) if !it.is_finished() => Some(it),
            _ => None,
        })
    };
    let failed = |requester, seconds_ago: u64| {
        damaged
            .clone()
            .with_custom_operation(1, 1, OperationKind::Migrate, |it| {
                (it.state, it.requester) = (OperationState::Cancelled, requester);
                it.updated_at_ms = NOW_MS - seconds_ago * 1000;
            })
    };
    let first = escape(&damaged).unwrap();
    assert_eq!(first.lifecycle_kind(), Some(OperationKind::Migrate));
    assert!(escape(&failed(None, 0)).is_some(), "a client's migration has failed");
    assert_eq!(escape(&failed(first.requester.clone(), 299)), None);
    assert!(
        escape(&failed(first.requester, 300)).is_some(),
        "it is never tried again"
    );
}

#[test]
fn a_stopped_vm_leaves_its_damaged_replica_if_the_host_of_an_intact_one_may_take_it() {
    for (damaged, mode, host) in [
        (&[1][..], HostMode::Active, 3),
        (&[1], HostMode::Draining, 1),
        (&[1, 3], HostMode::Active, 1),
        (&[], HostMode::Active, 1),
    ] {
        let cluster = with_replica(ReplicaState::InSync).with_power_off(1);
        let mut cluster = cluster.with_vm_state(1, ObservedState::Stopped).with_host_mode(3, mode);
        copies(&mut cluster).live = false;
        let report = plasmavmc_types::ScrubReport {
            replica: Some(copies(&mut cluster).replicas[&host_id(1)].id),
            damaged_bytes: 1,
            ..Default::default()
        };
        let reports = damaged.iter().map(|host| (host_id(*host), report.clone()));
        crate::snapshots::tests::change(&mut cluster, 1, |points| points.scrubs = reports.collect());
        assert_eq!(outcome(&cluster).0, host_id(host), "{damaged:?}");
    }
}

#[test]
fn a_later_scrub_does_not_clear_what_it_cannot_see() {
    use plasmavmc_types::ScrubReport;
    let after = |first: ScrubReport, error: Option<&str>, is_clean| {
        let cluster = with_replica(ReplicaState::InSync).with_power_off(1);
        let mut cluster = cluster.with_vm_state(1, ObservedState::Stopped);
        let record = copies(&mut cluster);
        (record.live, record.clean) = (false, is_clean);
        let replica = Some(record.replicas[&host_id(1)].id);
        let later = ScrubReport {
            error: error.map(str::to_owned),
            ..Default::default()
        };
        for report in [first, later.clone(), later] {
            let report = ScrubReport { replica, ..report };
            let write = crate::snapshots::scrub::record(&cluster.view, vm_id(1), host_id(1), &report, true);
            let revision = cluster.view.revision + 1;
            assert!(write.unwrap().apply_to(&mut cluster.view, revision));
        }
        outcome(&cluster).0
    };
    let found = |repaired_bytes, damaged_bytes| ScrubReport {
        repaired_bytes,
        damaged_bytes,
        ..Default::default()
    };
    // The VM leaves a replica that is suspect or damaged.
    assert_eq!(after(found(1, 0), None, false), host_id(3));
    assert_eq!(after(found(1, 0), None, true), host_id(1));
    assert_eq!(after(found(0, 1), Some("timed out"), true), host_id(3));
    assert_eq!(after(found(0, 1), None, true), host_id(1));
}

#[test]
fn a_repair_that_a_dying_server_has_not_reported_counts_until_a_second_scrub() {
    use crate::snapshots::scrub::{empty_report, note_repair, record};
    for (scrubs, expected) in [(0, 3), (1, 3), (2, 1)] {
        let mut cluster = with_replica(ReplicaState::InSync);
        copies(&mut cluster).live = true;
        for step in 0..=scrubs {
            let (view, vm, host) = (&cluster.view, vm_id(1), host_id(1));
            let write = match step {
                0 => note_repair(view, vm, host),
                _ => record(view, vm, host, &empty_report(view, vm, host).unwrap(), true),
            };
            let revision = view.revision + 1;
            assert!(write.unwrap().apply_to(&mut cluster.view, revision));
        }
        let mut cluster = cluster.with_power_off(1).with_vm_state(1, ObservedState::Stopped);
        let killed = copies(&mut cluster);
        (killed.live, killed.clean) = (false, false);
        assert_eq!(outcome(&cluster).0, host_id(expected), "{scrubs} scrubs");
    }
}

#[test]
fn a_scrub_that_fails_keeps_all_that_the_last_one_has_found() {
    use crate::snapshots::scrub::{last_report, record};
    use plasmavmc_types::ScrubReport;
    let mut cluster = with_replica(ReplicaState::InSync);
    let replica = Some(copies(&mut cluster).replicas[&host_id(1)].id);
    let mut store = |report| {
        let write = record(
            &cluster.view,
            vm_id(1),
            host_id(1),
            &ScrubReport { replica, ..report },
            true,
        );
        let revision = cluster.view.revision + 1;
        assert!(write.unwrap().apply_to(&mut cluster.view, revision));
        let it = last_report(&cluster.view, vm_id(1), host_id(1)).unwrap();
        (it.is_unreadable, it.has_repair(), it.differing_bytes, it.error.clone())
    };
    let failed = |why: &str| ScrubReport {
        error: Some(why.to_owned()),
        ..Default::default()
    };
    let found = store(ScrubReport {
        is_unreadable: true,
        repaired_bytes: 1,
        differing_bytes: 1,
        ..failed("no header")
    });
    assert_eq!(store(failed("timed out")), found);
    assert_eq!(store(ScrubReport::default()), (false, false, 0, None));
}

#[test]
fn a_damaged_replica_is_rebuilt_once_and_only_from_an_intact_primary() {
    use crate::snapshots::scrub::{needs_rebuild, record_rebuild};
    fn is_needed(cluster: &Cluster) -> bool {
        let set = crate::replicas::ReplicaSet::for_vm(&cluster.view, vm_id(1)).unwrap();
        needs_rebuild(&set, host_id(3))
    }
    for (damaged, expected) in [(&[][..], false), (&[3], true), (&[1, 3], false)] {
        let mut cluster = with_unreadable(with_replica(ReplicaState::Syncing), damaged);
        assert_eq!(is_needed(&cluster), expected, "{damaged:?}");
        let (write, revision) = (
            record_rebuild(&cluster.view, vm_id(1), host_id(3), 1),
            cluster.view.revision + 1,
        );
        assert!(write.unwrap().apply_to(&mut cluster.view, revision) && !is_needed(&cluster));
    }
}

#[test]
fn a_full_pool_costs_only_the_checkpoint_of_a_replica_that_is_out_of_the_set() {
    use crate::samples::operation_id;
    use crate::snapshots::seals::TrustedSeals;
    use crate::snapshots::space::Pins;
    use crate::snapshots::tests::{change, snapshot};
    for (state, pins, released) in [
        (ReplicaState::InSync, Pins::All, None),
        (ReplicaState::OutOfSync, Pins::BackupBases, None),
        (ReplicaState::OutOfSync, Pins::All, Some([operation_id(8)].into())),
    ] {
        let mut cluster = with_replica(state);
        change(&mut cluster, 1, |points| {
            points.snapshots = vec![snapshot(7, true)];
            points.checkpoints = [1, 3]
                .map(|host| (host_id(host), vec![operation_id(7), operation_id(8)]))
                .into();
        });
        let release = pins.release(&cluster.view, vm_id(1));
        assert_eq!(
            release.as_ref().map(|(seals, _)| seals.clone()),
            released,
            "{state:?} {pins:?}"
        );
        if let Some((_, write)) = release {
            let revision = cluster.view.revision + 1;
            assert!(write.apply_to(&mut cluster.view, revision));
            let trusted = TrustedSeals::for_vm(&cluster.view, vm_id(1));
            assert!(trusted.checkpoints.is_empty() && trusted.snapshots == [operation_id(7)]);
        }
    }
}

#[test]
fn a_replica_is_in_another_zone_than_its_vm() {
    let hosts = |numbers: &[u32]| numbers.iter().copied().map(host_id).collect::<Vec<_>>();
    assert_eq!(hosts_after_plan(&alone().with_zones("aab")), hosts(&[1, 3]));
    assert_eq!(hosts_after_plan(&alone().with_zones("aaa")), hosts(&[1, 2]));

    let mut near = with_replica(ReplicaState::InSync).with_zones("aba");
    let fate = simulate_failure(&near.view, &near.heard, &hosts(&[1, 3]), (5, 3));
    assert_eq!(
        fate,
        [(
            vm_id(1),
            FailoverOutcome::Waits("its replica is in the same zone".to_owned())
        )]
    );
    // It is replaced only where there is room.
    assert_eq!(hosts_after_plan(&near), hosts(&[1, 3]));
    let pool = PoolName::new("default").unwrap();
    let space = PoolInfo {
        size_mb: 100,
        free_mb: 100,
        directory: "/pool".into(),
        is_declared_shared: false,
        health: None,
        nfs_client: None,
    };
    near = near.with_host(2, |fields| {
        fields.facts.pools = vec![pool.clone()];
        fields.facts.pool_places.insert(pool.clone(), space);
    });
    assert_eq!(hosts_after_plan(&near.with_zones("aba")), hosts(&[1, 2, 3]));
}

use plasmavmc_types::{
    Condition, Departure, DeparturePolicy, Dependency, DependencyCondition, Disk, DiskLocation, Heartbeat,
    HeartbeatFields, HostBoot, HostInfo, HostMode, HostPower, ObservedState, Operation, OperationState, PauseCause,
    PoolInfo, PoolName, Replica, ReplicaRecord, ReplicaState, ResyncProgress, ShortName, Task, VmSpecFields,
    WorkAction, WorkItem, Workflow, WorkflowKind,
};

use super::*;
use crate::alerts::due_alerts;
use crate::problem::{PLANNED_DELAY_MS, SHORT_DELAY_MS};
use crate::replicas::record;
use crate::samples::{Cluster, NOW_MS, host_id, operation_id, qemu_process, vm_id};
use crate::stored::{Alerts, Entry, SingletonId};
use crate::vms::conditions;

fn pool() -> PoolName {
    PoolName::new("default").unwrap()
}

fn runs(cluster: Cluster, vm: u32, leased: bool) -> Cluster {
    cluster.with_vm_status(vm, |fields| {
        (fields.leased, fields.state, fields.process) = (leased, ObservedState::Running, Some(qemu_process()));
    })
}

/// VM 1 runs on the first of three hosts, with a replica on the second.
fn protected() -> Cluster {
    let hosts = (1..=3).fold(Cluster::default(), |cluster, host| {
        cluster.with_host(host, |fields| fields.facts.pools = vec![pool()])
    });
    let cluster = hosts.with_custom_vm(1, |fields| {
        let (pool, volume) = (pool(), ShortName::new("root").unwrap());
        fields.replicas = 2;
        fields.disks = vec![Disk::new(volume.clone(), DiskLocation::Volume { pool, volume }, 8)];
    });
    let mut cluster = runs(cluster.with_placement(1, 1), 1, true);
    let [first, second] = [1, 2].map(|host| {
        cluster.view.hosts[&host_id(host)]
            .session
            .clone()
            .unwrap()
            .value
            .boot_id
    });
    let (id, write) = record::create(&cluster.view, vm_id(1), host_id(1), first, true).unwrap();
    let revision = cluster.view.revision + 1;
    assert!(write.apply_to(&mut cluster.view, revision));
    with_replicas(cluster, |record| {
        record.replicas.insert(host_id(2), Replica::in_sync(id, second, id));
    })
}

fn with_replicas(mut cluster: Cluster, edit: impl FnOnce(&mut ReplicaRecord)) -> Cluster {
    let vm = cluster.view.vms.get_mut(&vm_id(1)).unwrap();
    edit(&mut vm.replicas.as_mut().unwrap().value);
    cluster
}

fn syncing() -> Cluster {
    with_replicas(protected(), |record| {
        record.replicas.get_mut(&host_id(2)).unwrap().state = ReplicaState::Syncing;
    })
}

fn with_facts(mut cluster: Cluster, host: u32, edit: impl FnOnce(&mut HostInfo)) -> Cluster {
    let stored = cluster.view.hosts.get_mut(&host_id(host)).unwrap().heartbeat.as_mut();
    let heartbeat = &mut stored.unwrap().value;
    let mut fields = HeartbeatFields::from(heartbeat.clone());
    edit(&mut fields.facts);
    *heartbeat = Heartbeat::new(fields).unwrap();
    cluster
}

fn failing_resync() -> Cluster {
    let warning = protection::replication_warning(&syncing().view, vm_id(1), "connection timed out");
    with_facts(syncing(), 1, |facts| facts.warnings = vec![warning])
}

fn fenced(mut cluster: Cluster, host: u32) -> Cluster {
    let session = cluster.view.hosts.get_mut(&host_id(host)).unwrap().session.as_mut();
    let session = &mut session.unwrap().value;
    *session = session.fenced();
    cluster.with_silent_host(host, 20_000)
}

fn with_spec(cluster: Cluster, edit: impl FnOnce(&mut VmSpecFields)) -> Cluster {
    cluster.change_vm(1, |it| it.with_spec(it.spec().edit(edit).unwrap()).unwrap())
}

fn with_condition(state: ObservedState, name: &str, text: &str) -> Cluster {
    // No other host could try it.
    let placed = Cluster::with_hosts(1).with_vm(1).with_placement(1, 1);
    placed.with_vm_status(1, |fields| {
        fields.process = (state != ObservedState::Starting).then(qemu_process);
        fields.state = state;
        let (name, text) = (ShortName::new(name).unwrap(), text.to_owned());
        fields.conditions = vec![Condition { name, text }];
    })
}

fn paused(cause: PauseCause) -> Cluster {
    protected().with_vm_state(1, ObservedState::Paused { cause })
}

fn off(cluster: Cluster) -> Cluster {
    cluster.with_power_off(1).with_vm_state(1, ObservedState::Stopped)
}

/// VM 2 runs where the replica of VM 1 is, and they must not share a host.
fn kept_apart() -> Cluster {
    let cluster = protected().with_custom_vm(2, |fields| {
        (fields.ha, fields.affinity.apart_from) = (HaPolicy::Off, vec![vm_id(1)]);
    });
    runs(cluster.with_placement(2, 2), 2, false)
}

fn depending_on(cluster: Cluster, vm: u32) -> Cluster {
    let (vm, until) = (vm_id(vm), DependencyCondition::Running);
    let stopped = cluster.with_vm_state(1, ObservedState::Stopped);
    with_spec(stopped, |fields| fields.depends_on = vec![Dependency { vm, until }])
}

fn list(cluster: &Cluster) -> BySubject<Problem> {
    problems(&cluster.view, &cluster.heard, 3, &Probes::default(), NOW_MS)
}

fn texts(cluster: &Cluster, probes: &Probes) -> Vec<String> {
    let found = problems(&cluster.view, &cluster.heard, 3, probes, NOW_MS);
    found.into_values().map(|problem| problem.text).collect()
}

/// The alerts after nothing has changed for this long.
fn alerts_after(cluster: &Cluster, ms: u64) -> Vec<String> {
    let mut history = History::default();
    history.observe(list(cluster), 0, NOW_MS);
    let aged = history.observe(list(cluster), ms, NOW_MS + ms);
    due_alerts(&aged, &BySubject::new()).unwrap_or_default().fired
}

/// VM 1 has one problem, which becomes an alert.
#[track_caller]
fn check(cluster: &Cluster, (kind, cause): (Kind, Cause), words: &str) {
    let all = list(cluster);
    let found: Vec<_> = all.values().filter(|it| it.subject == Subject::Vm(vm_id(1))).collect();
    let is_expected = |it: &Problem| (it.kind, it.cause) == (kind, cause) && it.text.contains(words);
    assert!(matches!(found[..], [only] if is_expected(only)), "{all:#?}");
    let is_sent = |ms| {
        alerts_after(cluster, ms)
            .iter()
            .any(|it| it.starts_with("VM vm1") && it.contains(words))
    };
    let (early_ms, late_ms) = match kind {
        Kind::NeedsPerson => (SHORT_DELAY_MS, RETRY_DELAY_MS),
        Kind::Healing => (LONG_DELAY_MS, LONG_DELAY_MS),
        Kind::Planned => (PLANNED_DELAY_MS, PLANNED_DELAY_MS),
    };
    assert_eq!((is_sent(early_ms - 1), is_sent(late_ms)), (false, true));
}

const fn person(cause: Cause) -> (Kind, Cause) {
    (Kind::NeedsPerson, cause)
}

const fn healing(cause: Cause) -> (Kind, Cause) {
    (Kind::Healing, cause)
}

const PLANNED: (Kind, Cause) = (Kind::Planned, Cause::Maintenance);

#[test]
fn what_is_as_it_was_asked_for_has_no_problem() {
    let paused = paused(PauseCause::Requested).with_vm_status(1, |fields| {
        let cause = PauseCause::Requested;
        (fields.leased, fields.state, fields.process) = (true, ObservedState::Paused { cause }, Some(qemu_process()));
    });
    let started_paused = protected().with_vm_status(1, |fields| {
        let cause = PauseCause::Requested;
        (fields.leased, fields.state, fields.process) = (true, ObservedState::Paused { cause }, Some(qemu_process()));
        fields.qemu = Some(plasmavmc_types::QemuRunState::PreLaunch);
    });
    for cluster in [protected(), off(protected()), paused, started_paused] {
        assert_eq!(list(&cluster), BySubject::new());
    }
    let small = runs(Cluster::with_hosts(2).with_vm(1).with_placement(1, 1), 1, false);
    assert!(problems(&small.view, &small.heard, 2, &Probes::default(), NOW_MS).is_empty());
}

#[test]
fn a_vm_that_its_host_does_not_run_is_listed_with_what_the_host_reports() {
    use ObservedState::{Running, Starting};

    let conditions = [
        (
            Running,
            conditions::MONITOR_UNRESPONSIVE,
            person(Cause::QemuUnresponsive),
        ),
        (Starting, conditions::NOT_ADOPTED, person(Cause::NotAdopted)),
        (Starting, conditions::NO_DISKS, person(Cause::DisksMissing)),
        (Starting, conditions::WAITING_FOR_RESOURCE, person(Cause::StartBlocked)),
        (Starting, conditions::CRASHED, healing(Cause::Crashed)),
        (Starting, "unforeseen", healing(Cause::InProgress)),
        (Running, conditions::NO_SPACE, person(Cause::NoSpace)),
    ];
    for (state, name, expected) in conditions {
        check(&with_condition(state, name, "its own words"), expected, "its own words");
    }
    let reason = "no such kernel".to_owned();
    let failed = with_spec(protected(), |fields| fields.ha = HaPolicy::Off);
    let failed = failed.with_vm_state(1, ObservedState::Failed { reason });
    check(&failed, person(Cause::Failed), "no such kernel");
    check(&paused(PauseCause::IoError), person(Cause::DiskError), "disk I/O error");
    check(
        &paused(PauseCause::GuestPanicked),
        person(Cause::GuestHalted),
        "kernel panic",
    );
    let saving = paused(PauseCause::Snapshot);
    check(&saving, healing(Cause::InProgress), "is paused: saving");
    let frozen = protected().with_vm_state(1, ObservedState::Frozen);
    check(&frozen, healing(Cause::LeaseExpired), "is frozen");
    check(
        &protected().with_power_off(1),
        healing(Cause::InProgress),
        "is being stopped",
    );
}

#[test]
fn a_vm_that_the_controller_does_not_start_is_listed_with_the_rule_that_waits() {
    let too_large = Cluster::with_hosts(3).with_custom_vm(1, |fields| fields.memory_mb = 9000);
    check(&too_large, person(Cause::NoHostFits), "no suitable host");
    let apart = "anti-affinity rule with VM vm2";
    let pinned = with_spec(kept_apart(), |fields| {
        fields.affinity.hosts = ["h1", "h2"].map(|name| name.parse().unwrap()).into();
    });
    check(&fenced(pinned, 1), person(Cause::NoHostFits), apart);
    check(
        &fenced(protected(), 1),
        healing(Cause::InProgress),
        "restart on another host",
    );
    let alone = fenced(runs(syncing(), 1, false), 1);
    check(&alone, person(Cause::HostOffline), "will stay down until h1 is back");
    let needed = || protected().with_vm(2);
    check(
        &depending_on(needed(), 2),
        healing(Cause::Dependency),
        "waiting for VM vm2",
    );
    let (vm, until) = (vm_id(9), DependencyCondition::Running);
    let lapsed = with_spec(depending_on(needed(), 2), |fields| {
        fields.depends_on.push(Dependency { vm, until });
    });
    check(&lapsed, healing(Cause::Dependency), "waiting for VM vm2");
    let stopped = depending_on(needed().with_power_off(2), 2);
    check(&stopped, person(Cause::Dependency), "waiting for VM vm2");
    let held = needed().with_placement(2, 2).with_vm_status(2, |fields| {
        let cause = PauseCause::Requested;
        (fields.state, fields.process) = (ObservedState::Paused { cause }, Some(qemu_process()));
        fields.qemu = Some(plasmavmc_types::QemuRunState::PreLaunch);
    });
    check(&depending_on(held, 2), person(Cause::Dependency), "waiting for VM vm2");
    let stuck = depending_on(protected().with_custom_vm(2, |fields| fields.memory_mb = 9000), 2);
    check(&stuck, person(Cause::Dependency), "waiting for VM vm2");
}

#[test]
fn a_vm_that_waits_for_a_dependency_on_a_dead_host_after_a_power_failure_is_listed_with_it() {
    let needed = Cluster::with_hosts(3)
        .with_vm(1)
        .with_placement(1, 1)
        .with_custom_vm(2, |fields| fields.ha = HaPolicy::Off);
    let waiting = depending_on(runs(needed.with_placement(2, 2), 2, false), 2).with_vm_status(1, |fields| {
        fields.last_exit = Some(plasmavmc_types::QemuExit::Unseen);
        conditions::set(&mut fields.conditions, conditions::CRASHED, "restarting");
    });
    let words = "waiting for VM vm2, whose host h2 is offline";
    check(&fenced(waiting, 2), person(Cause::Dependency), words);
}

#[test]
fn a_vm_that_would_not_survive_its_host_is_listed_also_while_it_is_off() {
    let lonely = || {
        with_replicas(protected(), |record| {
            record.replicas.retain(|host, _| *host == host_id(1))
        })
    };
    for power in [|cluster: Cluster| cluster, off] {
        check(&power(syncing()), healing(Cause::Resyncing), "on h2 is not in sync");
        check(
            &power(failing_resync()),
            person(Cause::ResyncFailed),
            "connection timed out",
        );
        check(
            &power(fenced(protected(), 2)),
            healing(Cause::ReplicaOffline),
            "h2, which is offline",
        );
        check(&power(lonely()), person(Cause::NoReplicaHost), "no other host holds");
    }
    assert_eq!(list(&failing_resync()).len(), 1, "the warning is listed twice");
    check(
        &off(fenced(protected(), 1)),
        healing(Cause::ReplicaOffline),
        "h1, which is offline",
    );
    check(
        &kept_apart(),
        person(Cause::NoFailoverTarget),
        "(h2: anti-affinity rule with VM vm2)",
    );
    let mut single = runs(with_spec(protected(), |fields| fields.replicas = 1), 1, false);
    single.view.vms.get_mut(&vm_id(1)).unwrap().replicas = None;
    check(&single, person(Cause::NotEligible), "it has no replica");
    assert!(list(&with_spec(single, |fields| fields.ha = HaPolicy::Off)).is_empty());
}

#[test]
fn a_replica_protects_only_a_vm_that_may_run_on_its_host() {
    let why = |cluster: Cluster| protection::missing_failover_target(&cluster.view, &cluster.heard, vm_id(1));
    assert_eq!(why(protected()), None);
    assert_eq!(
        why(kept_apart()).unwrap(),
        "it cannot run where its replica is (h2: anti-affinity rule with VM vm2)"
    );
    let pinned = with_spec(protected(), |fields| {
        fields.affinity.hosts = ["h1", "h3"].map(|name| name.parse().unwrap()).into();
    });
    assert!(why(runs(pinned, 1, false)).unwrap().contains("h2: the VM is pinned"));
    assert_eq!(why(off(kept_apart())), None);
    assert_eq!(why(with_spec(kept_apart(), |fields| fields.ha = HaPolicy::Off)), None);
}

#[test]
fn a_stopped_vm_that_cannot_take_over_its_kept_disks_is_listed() {
    let heir = Cluster::with_hosts(2).with_stopped_clone(1, |fields| {
        fields.disks[0].backing.clear();
        fields.disks[0].kept_from = Some(vm_id(9));
    });
    let heir = heir.with_kept_disks(9, host_id(2));
    let words = "has not taken over its kept disks: no suitable host";
    check(&heir, person(Cause::NoHostFits), words);
    let fitting = with_facts(heir, 2, |facts| facts.pools = vec![pool()]);
    assert_eq!(list(&fitting), BySubject::new());
    let offline = fenced(fitting.with_placement(1, 2), 2);
    check(&offline, person(Cause::NoHostFits), "its host h2 is offline");
}

#[test]
fn a_missing_third_replica_is_a_problem_of_its_vm() {
    let found = Vec::from_iter(list(&with_spec(protected(), |fields| fields.replicas = 3)).into_values());
    let [only] = &found[..] else { panic!("{found:#?}") };
    assert_eq!((only.subject, only.goal), (Subject::Vm(vm_id(1)), Goal::Other));
    assert!(only.text.starts_with("VM vm1 lacks a replica: only 2 of 3"), "{only:?}");
}

#[test]
fn a_vm_that_cannot_get_its_first_replica_is_listed_with_what_its_host_reports() {
    let without_record = |cluster: Cluster| {
        let volumes = cluster.view.vm_record(vm_id(1)).unwrap().spec().own_volumes();
        let mut cluster = cluster.with_vm_status(1, |fields| {
            (fields.state, fields.process) = (ObservedState::Running, Some(qemu_process()));
            (fields.leased, fields.volumes) = (false, volumes);
        });
        cluster.view.vms.get_mut(&vm_id(1)).unwrap().replicas = None;
        cluster
    };
    let waiting = without_record(protected());
    check(&waiting, healing(Cause::InProgress), "it has no replica yet");
    let failing = without_record(failing_resync());
    check(
        &failing,
        person(Cause::ResyncFailed),
        "h1 reports: connection timed out",
    );
    assert_eq!(list(&failing).len(), 1, "the warning is listed twice");
}

#[test]
fn planned_work_is_named_and_is_an_alert_only_if_a_vm_suffers_for_long() {
    let departing = |cluster: Cluster, host| cluster.with_departing_host(host, DeparturePolicy::Stay, NOW_MS + 1);
    check(&departing(protected(), 2), PLANNED, "on h2, which is shutting down");
    check(
        &fenced(departing(protected(), 2), 2),
        PLANNED,
        "on h2, which was shut down",
    );
    let waiting = departing(protected().with_vm_state(1, ObservedState::Stopped), 1);
    check(&fenced(waiting, 1), PLANNED, "its host h1 was shut down");
    check(
        &protected().with_host_mode(2, HostMode::Draining),
        PLANNED,
        "is being drained",
    );
    let unused = fenced(protected().with_host_mode(3, HostMode::Maintenance), 3);
    assert_eq!(texts(&unused, &Probes::default()), ["host h3 is in maintenance"]);
    assert_eq!(alerts_after(&unused, 1000 * PLANNED_DELAY_MS), [""; 0]);
}

/// Host 3 has gone down for operation 1, which has this state.
fn away(is_reboot: bool, state: OperationState) -> Cluster {
    let mut cluster = fenced(protected().with_departing_host(3, DeparturePolicy::Stay, NOW_MS + 1), 3);
    let (id, host) = (operation_id(1), host_id(3));
    let boot_id = cluster.view.hosts[&host]
        .session
        .as_ref()
        .unwrap()
        .value
        .boot_id
        .to_string();
    let item = WorkItem {
        id,
        subject: "h3".to_owned(),
        stage: 0,
        action: WorkAction::HostPower(HostPower {
            boot: HostBoot { host, boot_id },
            is_reboot,
            force: false,
            guest_timeout_ms: 0,
            guests: Some(Vec::new()),
            is_evacuated: true,
            remarks: String::new(),
        }),
        is_cleanup: false,
        state: state.clone(),
        result: String::new(),
    };
    let workflow = Workflow {
        kind: WorkflowKind::HostReboot,
        subject: "h3".to_owned(),
        parallel: 1,
        items: vec![item],
    };
    let mut operation = Operation::new(id, Task::Workflow(workflow), NOW_MS, 1000);
    operation.state = state;
    cluster
        .view
        .operations
        .insert(id, crate::view::Stored::new(operation, 1));
    cluster
}

#[test]
fn a_cancelled_reboot_is_remembered_until_its_host_returns() {
    let is_forgotten = |cluster: Cluster| {
        let key = crate::stored::Key::Operation(operation_id(1));
        let actions = crate::plan::plan(&cluster.view, &cluster.heard, 2 * NOW_MS);
        actions.iter().any(|action| action.change.deletes.contains(&key))
    };
    let cancelled = || away(true, OperationState::Cancelled);
    assert!(!is_forgotten(cancelled()));
    assert!(is_forgotten(cancelled().with_rebooted_host(3)));
    assert!(is_forgotten(away(false, OperationState::Done)));
}

#[test]
fn a_host_that_does_not_return_is_an_alert_after_a_reboot_but_not_after_a_shutdown() {
    for state in [OperationState::Running, OperationState::Cancelled] {
        let rebooting = away(true, state);
        assert_eq!(alerts_after(&rebooting, PLANNED_DELAY_MS - 1), [""; 0]);
        let late = alerts_after(&rebooting, PLANNED_DELAY_MS);
        assert!(
            matches!(&late[..], [only] if only.starts_with("host h3 is rebooting")),
            "{late:?}"
        );
    }
    let off = away(false, OperationState::Done);
    assert_eq!(alerts_after(&off, 1000 * PLANNED_DELAY_MS), [""; 0]);
}

#[test]
fn hosts_have_some_minutes_to_return_from_a_shutdown_of_the_cluster() {
    let down = (1..=3).fold(protected().with_vm_state(1, ObservedState::Stopped), |cluster, host| {
        let cluster = cluster.with_departing_host(host, DeparturePolicy::Stay, NOW_MS + 1);
        cluster.change_host(host, |record| {
            let departure = record.departure().map(|it| Departure { stage_ms: 1, ..*it });
            record.with_departure(departure)
        })
    });
    assert!(texts(&down, &Probes::default()).contains(&"the cluster is shutting down".to_owned()));
    let starting = fenced(down.clone().with_rebooted_host(1).with_rebooted_host(3), 2);
    for cluster in [&down, &starting] {
        assert_eq!(alerts_after(cluster, LONG_DELAY_MS), [""; 0]);
    }
    let missing = alerts_after(&starting.with_silent_host(2, LONG_DELAY_MS), SHORT_DELAY_MS);
    assert!(
        missing.iter().any(|it| it.starts_with("host h2 is offline")),
        "{missing:?}"
    );
}

#[test]
fn a_resync_is_no_alert_while_it_makes_progress() {
    let mut history = History::default();
    let mut observe = |minutes: u64, sent_bytes| {
        let mut cluster = syncing();
        let export = plasmavmc_types::ReplicaEpoch::FIRST;
        let resync = ResyncProgress {
            export,
            sent_bytes,
            left_bytes: 1,
        };
        let write = crate::snapshots::edit_restore_points(&cluster.view, vm_id(1), |it| it.resync = Some(resync));
        let revision = cluster.view.revision + 1;
        assert!(write.unwrap().apply_to(&mut cluster.view, revision));
        let mut found = history.observe(list(&cluster), minutes * 60_000, NOW_MS + minutes * 60_000);
        let problem = found.pop_first().unwrap().1;
        assert_eq!(problem.since_ms, Some(NOW_MS));
        problem.kind
    };
    let kinds = [
        observe(0, 1),
        observe(4, 2),
        observe(8, 2),
        observe(9, 2),
        observe(10, 3),
    ];
    assert_eq!(
        kinds.map(|kind| kind == Kind::NeedsPerson),
        [false, false, false, true, false]
    );
}

#[test]
fn a_new_attempt_does_not_hide_why_the_last_one_was_blocked() {
    let blocked = with_condition(ObservedState::Starting, conditions::WAITING_FOR_RESOURCE, "no bridge");
    let retrying = protected().with_vm_state(1, ObservedState::Starting);
    let mut history = History::default();
    let mut cause = |cluster, ms| history.observe(list(cluster), ms, NOW_MS).pop_first().unwrap().1.cause;
    let causes = [cause(&blocked, 0), cause(&retrying, 59_000), cause(&retrying, 60_000)];
    assert_eq!(causes, [Cause::StartBlocked, Cause::StartBlocked, Cause::InProgress]);
}

fn with_open_alert(mut cluster: Cluster, key: &str) -> Cluster {
    let open = [(key.to_owned(), String::new())].into();
    let alerts = Alerts {
        open,
        ..Alerts::default()
    };
    cluster.view.put(Entry::Alerts(SingletonId, alerts), 1);
    cluster
}

#[test]
fn an_alert_about_protection_is_not_resolved_by_the_vm_going_down() {
    let key = format!("protection {}", vm_id(1));
    let down = syncing().with_vm_state(1, ObservedState::Frozen);
    assert!(!list(&down).contains_key(&key));
    assert!(list(&with_open_alert(down, &key)).contains_key(&key));
}

#[test]
fn a_dead_host_names_the_vms_that_have_failed_over_since_its_fence() {
    let mut cluster = fenced(protected(), 2);
    let text = crate::failover::history::decision_text("h2", "h1");
    let mut remedy_after = |at_ms: u64, kind: &str, host: u32, text: &str| {
        let decision =
            plasmavmc_types::Decision::new(at_ms, kind, Some(vm_id(1)), Some(host_id(host)), text.to_owned());
        cluster.view.put(
            Entry::Decision(crate::stored::DecisionId { at_ms, salt: 0 }, decision),
            1,
        );
        list(&cluster)["host h2"].remedy.clone()
    };
    assert!(remedy_after(1, "fence", 2, "").starts_with("Check the power"));
    assert!(remedy_after(2, "failover", 1, &text).starts_with("VM vm1 has failed over to another host. Check"));
    assert!(remedy_after(3, "fence", 2, "").starts_with("Check the power"));
}

#[test]
fn a_host_is_listed_with_what_it_reports_or_with_what_a_call_shows() {
    let (hosts, none) = (|| Cluster::with_hosts(2), Probes::default());
    assert_eq!(texts(&fenced(hosts(), 2), &none), ["host h2 is offline"]);
    let refused = Probes {
        refusals: [(host_id(2), "another instance has its session".to_owned())].into(),
        ..Probes::default()
    };
    assert_eq!(
        texts(&fenced(hosts().with_host_mode(2, HostMode::Maintenance), 2), &refused),
        ["host h2 is running, but cannot manage VMs: another instance has its session"]
    );
    let clocks = |ms| Probes {
        clock_offsets_ms: [(host_id(1), 0), (host_id(2), ms)].into(),
        ..Probes::default()
    };
    assert_eq!(texts(&hosts(), &clocks(30_000)), [""; 0]);
    assert_eq!(
        texts(&hosts(), &clocks(-90_000)),
        ["the clock of host h1 is 90 s ahead of that of h2"]
    );
    let unreachable = Probes {
        unreachable: [host_id(3)].into(),
        ..Probes::default()
    };
    assert_eq!(texts(&hosts().with_witness(3), &none), [""; 0]);
    assert!(texts(&hosts().with_witness(3), &unreachable)[0].starts_with("witness h3 is offline"));
    let warns = |ports: [u16; 2]| {
        let warnings = ports.map(|port| format!("port {port} is closed")).into();
        list(&with_facts(hosts(), 2, |facts| facts.warnings = warnings))
    };
    assert_eq!(warns([1, 2]).len(), 2);
    assert!(warns([1, 2]).keys().eq(warns([3, 4]).keys()));
}

#[test]
fn a_pool_is_low_until_it_has_somewhat_more_again() {
    let is_low = |free_mb, open: &str| {
        let info = PoolInfo {
            directory: "/pool".into(),
            free_mb,
            size_mb: 100,
            health: None,
            nfs_client: None,
            is_declared_shared: false,
        };
        let cluster = with_facts(Cluster::with_hosts(1), 1, |it| it.pool_places = [(pool(), info)].into());
        !list(&with_open_alert(cluster, open)).is_empty()
    };
    let open = "pool default on h1";
    assert_eq!(
        [is_low(14, ""), is_low(15, ""), is_low(17, open), is_low(18, open)],
        [true, false, true, false]
    );
}

#[test]
fn firmware_state_from_a_replica_that_is_out_of_sync_comes_with_a_warning() {
    let lost = crate::firmware::MissingFirmware([plasmavmc_types::FirmwarePart::Tpm].into());
    let text =
        |cluster: Cluster| crate::firmware::recovery_decision(&cluster.view, vm_id(1), host_id(2), &lost, 0).text;
    assert_eq!(
        text(protected()),
        "the VM's host has lost its TPM state, and takes the copy on h2"
    );
    assert!(text(syncing()).contains("out of sync"));
}

#[test]
fn an_operation_that_stops_in_the_middle_of_a_transfer_is_an_alert() {
    let alerts = |state, total_bytes, silent_ms: u64| {
        let cluster = Cluster::with_hosts(1).with_pull(1, 1, |operation| {
            (operation.state, operation.updated_at_ms) = (state, NOW_MS - silent_ms);
            operation.progress.total_bytes = total_bytes;
        });
        alerts_after(&cluster, SHORT_DELAY_MS)
    };
    let sent = alerts(OperationState::Running, 8, STALLED_AFTER_MS);
    assert!(
        matches!(&sent[..], [only] if only.contains("no progress for more than 30 min")),
        "{sent:?}"
    );
    assert_eq!(alerts(OperationState::Running, 8, STALLED_AFTER_MS - 1), [""; 0]);
    assert_eq!(alerts(OperationState::Running, 0, STALLED_AFTER_MS), [""; 0]);
    let sent = alerts(OperationState::Running, 0, SILENT_STEP_HOURS * 3_600_000);
    assert!(
        matches!(&sent[..], [only] if only.contains("more than 6 hours")),
        "{sent:?}"
    );
    assert_eq!(alerts(OperationState::Cancelled, 8, STALLED_AFTER_MS), [""; 0]);
}

#[test]
fn the_wait_for_a_host_that_is_late_after_a_gap_is_told() {
    let after_gap = |gapless_ms: u64| {
        let mut cluster = protected().with_silent_host(1, 20_000 + gapless_ms);
        cluster.heard.voters.last_gap_ms = 20_000;
        cluster.heard.voters.gapless_for_ms = Some(gapless_ms);
        texts(&cluster, &Probes::default()).join("\n")
    };
    let waiting = after_gap(5000);
    assert!(waiting.contains("fail over unless it is within 15 s"), "{waiting}");
    assert!(waiting.contains("waits for its host"), "{waiting}");
    let over = after_gap(20_000);
    assert!(
        over.contains("is offline") && over.contains("about to restart"),
        "{over}"
    );
}

//! Random clusters: after a plan was carried out, nothing is left to do, and nothing was moved that may run.

use std::collections::BTreeMap;

use plasmavmc_types::DeparturePolicy;
use proptest::prelude::*;

use super::*;

/// A VM in some situation.
#[derive(Debug, Clone)]
struct VmScenario {
    memory_mb: u64,
    power_off: bool,
    placed_on: Option<u32>,
    state: Option<u8>,
    is_moved: bool,
    needs_first: bool,
    operation: Option<(u8, bool, bool)>,
    is_deleted: bool,
}

fn situation() -> impl Strategy<Value = VmScenario> {
    let operation = prop::option::of((0u8..6, any::<bool>(), any::<bool>()));
    let place = (
        prop::option::of(1u32..=3),
        prop::option::of(0u8..5),
        prop::bool::weighted(0.2),
    );
    let wish = (64u64..6000, prop::bool::weighted(0.3), prop::bool::weighted(0.2));
    (wish, place, any::<bool>(), operation).prop_map(|(wish, place, needs_first, operation)| VmScenario {
        memory_mb: wish.0,
        power_off: wish.1,
        is_deleted: wish.2,
        placed_on: place.0,
        state: place.1,
        is_moved: place.2,
        needs_first,
        operation,
    })
}

fn cluster_of(situations: &[VmScenario], modes: &[u8]) -> Cluster {
    let mut cluster = Cluster::with_hosts(3);
    for (host, mode) in (1..).zip(modes) {
        cluster = match mode {
            0 => cluster.with_host_mode(host, HostMode::Draining),
            1 => cluster.with_silent_host(host, 60_000),
            2 => cluster.with_departing_host(host, DeparturePolicy::Move, NOW_MS + 60_000),
            3 => cluster
                .with_departing_host(host, DeparturePolicy::Stay, NOW_MS - 60_000)
                .with_silent_host(host, 60_000),
            _ => cluster,
        };
    }
    for (number, it) in (1..).zip(situations) {
        cluster = cluster.with_custom_vm(number, |fields| {
            fields.memory_mb = it.memory_mb;
            if it.needs_first && number > 1 {
                let until = DependencyCondition::Running;
                fields.depends_on = vec![Dependency { vm: vm_id(1), until }];
            }
        });
        if it.power_off {
            cluster = cluster.with_power_off(number);
        }
        if let Some(host) = it.placed_on {
            cluster = cluster.with_placement(number, host);
            let reason = "broken".to_owned();
            let states = [
                ObservedState::Starting,
                ObservedState::Running,
                ObservedState::Stopping,
                ObservedState::Stopped,
                ObservedState::Failed { reason },
            ];
            if let Some(state) = it.state {
                cluster = cluster.with_vm_state(number, states[usize::from(state)].clone());
            }
            if it.is_moved {
                cluster = cluster.with_placement(number, host % 3 + 1);
            }
        }
        if it.is_deleted {
            cluster = cluster.with_deleted_vm(number);
        }
        if let Some((kind, is_late, is_cancelled)) = it.operation {
            let kinds = [
                OperationKind::Create,
                OperationKind::Start,
                STOP,
                OperationKind::Stop { force: true },
                OperationKind::Reboot,
                OperationKind::Delete,
            ];
            cluster = cluster.with_custom_operation(number, number, kinds[usize::from(kind)], |operation| {
                operation.cancel_requested = is_cancelled;
                if is_late {
                    operation.deadline_ms = NOW_MS - 60_000;
                }
            });
        }
    }
    cluster
}

proptest! {
    #[test]
    fn a_plan_that_was_carried_out_leaves_nothing_to_do(
        situations in prop::collection::vec(situation(), 0..12), modes in prop::collection::vec(0u8..8, 3),
    ) {
        let cluster = cluster_of(&situations, &modes);
        let actions = plan_of(&cluster);
        let once = after(&cluster, &actions);
        // Only VMs that were moved may note again why they wait. A VM that failed and moved may have left room for
        // others.
        let notes = plan_of(&once);
        let is_note = |action: &ControlAction| action.kind == ControlActionKind::RecordWaiting;
        let leaves_room = actions.iter().any(|action| action.kind == ControlActionKind::Retry);
        prop_assert!(leaves_room || notes.iter().all(is_note), "{:#?} after {:#?}", notes, actions);
        let step = |cluster, _| after(&cluster, &plan_of(&cluster));
        let settled = (0..situations.len()).fold(after(&once, &notes), step);
        prop_assert_eq!(plan_of(&settled), Vec::new());
    }

    #[test]
    fn a_plan_moves_nothing_that_may_run_and_fills_no_host_beyond_its_memory(
        situations in prop::collection::vec(situation(), 0..12), modes in prop::collection::vec(0u8..5, 3),
    ) {
        let cluster = cluster_of(&situations, &modes);
        let before = used(&cluster.view);
        let actions = plan_of(&cluster);
        let after = after(&cluster, &actions);
        for action in &actions {
            let Some(vm) = action.vm.and_then(|vm| cluster.view.vms.get(&vm)) else { continue };
            if matches!(action.kind, ControlActionKind::Relocate | ControlActionKind::Purge) {
                let claimed = vm.current_status().is_some();
                prop_assert!(!claimed || crate::vms::visible::is_confirmed_stopped(vm), "{:#?}", vm);
            }
        }
        for (host, (memory_mb, gets)) in used(&after.view) {
            let had = before.get(&host).map_or(0, |(memory_mb, _)| *memory_mb);
            prop_assert!(memory_mb <= 8192.max(had), "{host}: {memory_mb} MiB of {gets} VMs, {had} before");
        }
    }
}

/// The load of each host from VMs that are wanted on or may run.
fn used(view: &ClusterView) -> BTreeMap<HostId, (u64, u32)> {
    let mut used = BTreeMap::<HostId, (u64, u32)>::new();
    for vm in view.vms.values() {
        let (Some(record), Some(placement)) = (&vm.record, &vm.placement) else {
            continue;
        };
        let may_run = vm.current_status().is_some() && !crate::vms::visible::is_confirmed_stopped(vm);
        if should_run(&record.value) || may_run {
            let used = used.entry(placement.value.host).or_default();
            used.0 += record.value.spec().memory_mb;
            used.1 += 1;
        }
    }
    used
}

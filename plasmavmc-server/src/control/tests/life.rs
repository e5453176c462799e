//! Random clients, controllers that start and stop or run twice, hosts that are drained, responses that get lost: in
//! the end every VM is where it should be, and nothing is left of deleted ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plasmavmc_api::caller::Caller;
use plasmavmc_api::requests::IdempotencyKey;
use plasmavmc_api::simulated::TxnFault;
use plasmavmc_api::vms::action::{VmActionRequest, run_action};
use plasmavmc_api::vms::{create, update};
use plasmavmc_api::{ApiError, Backend};
use plasmavmc_core::view::{ClusterView, VmView};
use plasmavmc_proto::api;
use plasmavmc_store::{Key, Transaction};
use plasmavmc_types::{DesiredPower, HostId, HostMode, ObservedState, OperationKind, VmId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use super::played::{ControllerFixture, TestController};

const SEEDS: u64 = 12;
const CLIENTS: u64 = 4;
const CALLS: usize = 40;
/// Few, so that the clients conflict with each other.
const NAMES: u32 = 8;
const MEMORY_MB: u64 = 16_384;

#[tokio::test(start_paused = true)]
async fn whatever_clients_do_every_vm_ends_where_it_should_be() {
    for seed in 0..SEEDS {
        live(seed).await;
    }
}

async fn live(seed: u64) {
    let cluster = ControllerFixture::of_hosts(3).await;
    let clients = (0..CLIENTS).map(|number| client(cluster.backend.clone(), seed * CLIENTS + number));
    let mut rng = StdRng::seed_from_u64(seed);
    let mut controllers = vec![cluster.controller(true)];
    tokio::select! {
        _ = futures::future::join_all(clients) => {}
        () = trouble(&cluster, &mut controllers, &mut rng) => {}
    }
    for host in &cluster.hosts {
        set_mode(&cluster, *host, HostMode::Active).await;
    }
    controllers.push(cluster.controller(true));
    cluster
        .wait_for_view("at rest", |view| is_at_rest(view).then_some(()))
        .await;
    check_truth(&cluster, seed);
    for controller in controllers {
        controller.ends().await;
    }
}

/// Never returns: keeps disturbing the controllers and the hosts.
async fn trouble(cluster: &ControllerFixture, controllers: &mut Vec<TestController>, rng: &mut StdRng) {
    loop {
        tokio::time::sleep(Duration::from_millis(rng.random_range(5..200))).await;
        let controller = &controllers[rng.random_range(0..controllers.len())];
        match rng.random_range(0..10) {
            0 if controllers.len() < 3 => controllers.push(cluster.controller(true)),
            1 => {
                let ended = controllers.swap_remove(rng.random_range(0..controllers.len()));
                ended.ends().await;
                if controllers.is_empty() {
                    controllers.push(cluster.controller(true));
                }
            }
            2 => drop(controller.leads.send(false)),
            3 => {
                let host = cluster.hosts[rng.random_range(0..cluster.hosts.len())];
                let modes = [
                    HostMode::Active,
                    HostMode::Draining,
                    HostMode::Active,
                    HostMode::Maintenance,
                ];
                set_mode(cluster, host, modes[rng.random_range(0..modes.len())]).await;
            }
            4 => controller.link.inject_fault(TxnFault::ResponseLost),
            5 => controller.link.inject_fault(TxnFault::RequestLost),
            _ => drop(controller.leads.send(true)),
        }
    }
}

async fn set_mode(cluster: &ControllerFixture, host: HostId, mode: HostMode) {
    let record = cluster.cache.read(|view| view.hosts[&host].record.clone()).unwrap();
    let write = Transaction::new().expect(Key::HostRecord(host), record.revision);
    cluster.commit_txn(write.put(record.value.with_mode(mode))).await;
}

/// Sends all kinds of requests, one after the other.
async fn client(backend: Backend, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    for call in 0..CALLS {
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..150))).await;
        let name = format!("vm{}", rng.random_range(0..NAMES));
        let request_id = format!("{seed}-{call}");
        let answered = match rng.random_range(0..10) {
            0..3 => create_one(&backend, name, &mut rng, request_id).await,
            3 => change(&backend, name, &mut rng, request_id).await,
            _ => order(&backend, name, &mut rng, &request_id).await,
        };
        if let Err(error) = answered {
            check_refusal(error);
        }
    }
}

/// The errors that random requests may get: never an internal error, never an unknown outcome.
fn check_refusal(error: ApiError) {
    let text = error.to_string();
    let code = tonic::Status::from(error).code();
    let usual = [
        Code::NotFound,
        Code::AlreadyExists,
        Code::FailedPrecondition,
        Code::Aborted,
        Code::DeadlineExceeded,
    ];
    assert!(usual.contains(&code), "{code:?}: {text}");
}

fn caller(rng: &mut StdRng) -> Caller {
    Caller::admin_with_timeout(Duration::from_millis(rng.random_range(10..20_000)))
}

async fn create_one(backend: &Backend, name: String, rng: &mut StdRng, request_id: String) -> Result<(), ApiError> {
    let request = api::CreateVmRequest {
        name,
        vcpus: 1,
        memory_mb: rng.random_range(64..3000),
        vmid: if rng.random_bool(0.3) {
            rng.random_range(100..110)
        } else {
            0
        },
        powered_off: rng.random_bool(0.2),
        wait: rng.random_bool(0.5),
        request_id,
        ..Default::default()
    };
    create::create(backend, request, caller(rng)).await.map(drop)
}

async fn change(backend: &Backend, name: String, rng: &mut StdRng, request_id: String) -> Result<(), ApiError> {
    let spec = api::VmSpec {
        memory_mb: rng.random_range(64..3000),
        name: format!("vm{}", rng.random_range(0..NAMES)),
        ..Default::default()
    };
    let path = if rng.random_bool(0.3) { "name" } else { "memory_mb" };
    let request = api::UpdateVmRequest {
        id: name,
        spec: Some(spec),
        update_mask: Some(prost_types::FieldMask {
            paths: vec![path.to_owned()],
        }),
        request_id,
        ..Default::default()
    };
    update::update(backend, request, caller(rng)).await.map(drop)
}

async fn order(backend: &Backend, vm: String, rng: &mut StdRng, request_id: &str) -> Result<(), ApiError> {
    let kinds = [
        OperationKind::Start,
        OperationKind::Stop { force: false },
        OperationKind::Stop { force: true },
        OperationKind::Restart { force: false },
        OperationKind::Reboot,
        OperationKind::Pause,
        OperationKind::Resume,
        OperationKind::Delete,
    ];
    let kind = kinds[rng.random_range(0..kinds.len())];
    let asked = IdempotencyKey::new("Order", request_id, &())?;
    let mut order = VmActionRequest::new(vm, kind, rng.random_bool(0.5), 0);
    order.force_delete = rng.random_bool(0.5);
    run_action(backend, order, asked, caller(rng)).await.map(drop)
}

fn is_at_rest(view: &ClusterView) -> bool {
    let has_ended = view.operations.values().all(|operation| operation.value.is_finished());
    has_ended && view.vms.values().all(is_as_wanted)
}

fn is_as_wanted(vm: &VmView) -> bool {
    let Some(record) = vm.record.as_ref().map(|record| &record.value) else {
        return false;
    };
    let state = vm.current_status().map(|status| &status.value.state);
    match record.power() {
        _ if record.is_deleted() => false,
        DesiredPower::On => matches!(state, Some(ObservedState::Running | ObservedState::Paused { .. })),
        DesiredPower::Off => vm.placement.is_none() || state == Some(&ObservedState::Stopped),
    }
}

/// Checks that the stored state is consistent, and matches what really runs.
fn check_truth(cluster: &ControllerFixture, seed: u64) {
    cluster.cache.read(|view| {
        let runs = |vm: &VmView| {
            vm.record
                .as_ref()
                .is_some_and(|record| record.value.power() == DesiredPower::On)
        };
        let running = view.vms.iter().filter(|(_, vm)| runs(vm));
        let expected: BTreeMap<VmId, HostId> = running
            .map(|(id, vm)| (*id, vm.placement.as_ref().unwrap().value.host))
            .collect();
        assert_eq!(*cluster.book.lock(), expected, "seed {seed}");
        let records = || view.vms.values().map(|vm| &vm.record.as_ref().unwrap().value);
        let names: BTreeSet<_> = records()
            .map(|record| (record.spec().name.clone(), record.id()))
            .collect();
        let numbers: BTreeSet<_> = records().map(|record| (record.number(), record.id())).collect();
        let known = view.names.iter().map(|(name, vm)| (name.clone(), vm.value));
        assert_eq!(names, known.collect(), "seed {seed}");
        let known = view.numbers.iter().map(|(number, vm)| (*number, vm.value));
        assert_eq!(numbers, known.collect(), "seed {seed}");
        let mut used = BTreeMap::<HostId, u64>::new();
        for (vm, host) in &expected {
            let memory_mb = view.vms[vm].record.as_ref().unwrap().value.spec().memory_mb;
            *used.entry(*host).or_default() += memory_mb;
        }
        assert!(
            used.values().all(|memory_mb| *memory_mb <= MEMORY_MB),
            "seed {seed}: {used:?}"
        );
    });
}

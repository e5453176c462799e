//! Errors for invalid input: each has its own code, reason and remedy, and nothing half done remains.

use plasmavmc_proto::api;
use plasmavmc_types::{HostMode, Role};

use super::*;
use crate::vms::{read, update};
use crate::{hosts, operations};

async fn create(cluster: &SimulatedCluster, request: api::CreateVmRequest) -> Result<api::Vm, ApiError> {
    create::create(&cluster.backend, request, patient()).await
}

#[tokio::test(start_paused = true)]
async fn a_vm_that_cannot_be_is_refused_with_every_field_that_is_wrong() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let before = cluster.cache.read(|view| view.vms.len());
    let named = |name: &str| create(&cluster, small(name));
    for name in ["", "7up", "Web", "web_1", "web-", &"a".repeat(64), NOBODY] {
        check_fields(named(name).await, &["name"]);
    }
    let edited = |edit: fn(&mut api::CreateVmRequest)| {
        let mut request = small("web");
        edit(&mut request);
        create(&cluster, request)
    };
    check_fields(
        edited(|vm| (vm.vcpus, vm.memory_mb) = (0, 0)).await,
        &["vcpus", "memory_mb"],
    );
    check_fields(
        edited(|vm| (vm.vcpus, vm.memory_mb) = (u32::MAX, u64::MAX)).await,
        &["vcpus", "memory_mb"],
    );
    let many = edited(|vm| (vm.name, vm.vcpus, vm.vmid) = (String::new(), 0, u32::MAX));
    check_fields(many.await, &["vmid", "name", "vcpus"]);
    // A newer client might send this.
    check_fields(edited(|vm| vm.agent = 77).await, &["agent"]);
    let depends = |vm: &mut api::CreateVmRequest| {
        vm.depends_on = vec![api::Dependency {
            vm: "nobody".to_owned(),
            ..Default::default()
        }];
    };
    check_fields(edited(depends).await, &["depends_on[0].vm"]);
    check_fields(
        edited(|vm| vm.boot_order = vec!["disk9".to_owned()]).await,
        &["boot_order[0]"],
    );
    check_fields(
        edited(|vm| vm.request_id = "no spaces".to_owned()).await,
        &["request_id"],
    );
    check_fields(edited(|vm| vm.request_id = "x".repeat(200)).await, &["request_id"]);
    assert_eq!(cluster.cache.read(|view| view.vms.len()), before);
}

#[tokio::test(start_paused = true)]
async fn what_is_taken_is_refused_and_the_rest_of_it_undone() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let first = made(&cluster, "web").await;
    for vmid in [0, first.vmid] {
        check(
            create(&cluster, api::CreateVmRequest { vmid, ..small("web") }).await,
            Code::AlreadyExists,
            "NAME_TAKEN",
            "update it, delete it",
        );
    }
    let numbered = api::CreateVmRequest {
        vmid: first.vmid,
        ..small("other")
    };
    check(
        create(&cluster, numbered).await,
        Code::AlreadyExists,
        "VMID_TAKEN",
        "omit it",
    );
    let asked = |request_id: &str, memory_mb| api::CreateVmRequest {
        request_id: request_id.to_owned(),
        memory_mb,
        ..small("db")
    };
    create(&cluster, asked("r1", 64)).await.unwrap();
    check(
        create(&cluster, asked("r1", 65)).await,
        Code::AlreadyExists,
        "REQUEST_ID_REUSED",
        "use a new ID",
    );
    cluster.cache.read(|view| {
        let numbers = (
            view.vms.len(),
            view.names.len(),
            view.numbers.len(),
            view.operations.len(),
        );
        assert_eq!(numbers, (2, 2, 2, 2));
    });
}

#[tokio::test(start_paused = true)]
async fn who_is_not_there_is_told_where_to_look() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let get = |id: &str| {
        let id = id.to_owned();
        read::get(&cluster.backend, api::GetVmRequest { id, stale: false })
    };
    for id in ["nobody", "4711", NOBODY] {
        check(get(id).await, Code::NotFound, "VM_NOT_FOUND", "not found");
        check(
            order(&cluster, id, STOP).await,
            Code::NotFound,
            "VM_NOT_FOUND",
            "not found",
        );
    }
    for id in ["", "No Name", "0", "99999999999999999999"] {
        check(
            get(id).await,
            Code::InvalidArgument,
            "INVALID_ARGUMENT",
            "must be a VM name or ID",
        );
        check(
            order(&cluster, id, STOP).await,
            Code::InvalidArgument,
            "INVALID_ARGUMENT",
            "must be a VM name or ID",
        );
    }
    for host in ["h9", NOBODY] {
        let drained = hosts::set_mode(&cluster.backend, host, HostMode::Draining, 0).await;
        check(drained, Code::NotFound, "HOST_NOT_FOUND", "not found");
        let listed = api::ListVmsRequest {
            host: host.to_owned(),
            ..Default::default()
        };
        check(
            read::list(&cluster.backend, listed).await,
            Code::NotFound,
            "HOST_NOT_FOUND",
            "not found",
        );
    }
    check_fields(hosts::get(&cluster.backend, "").await, &["id"]);
    check_fields(operations::get(&cluster.backend, "seven").await, &["id"]);
    for answered in [
        operations::get(&cluster.backend, NOBODY).await,
        operations::cancel(&cluster.backend, NOBODY).await,
    ] {
        check(
            answered,
            Code::NotFound,
            "OPERATION_NOT_FOUND",
            "kept for a limited time",
        );
    }
    let explained = read::explain(
        &cluster.backend,
        api::ExplainVmRequest {
            id: "nobody".to_owned(),
        },
    );
    check(explained.await, Code::NotFound, "VM_NOT_FOUND", "not found");
}

#[tokio::test(start_paused = true)]
async fn lists_are_asked_for_in_words_that_there_are() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let page_token = || "somewhere".to_owned();
    let vms = |request| read::list(&cluster.backend, request);
    let bad_token = api::ListVmsRequest {
        page_token: page_token(),
        ..Default::default()
    };
    check_fields(vms(bad_token).await, &["page_token"]);
    let bad_state = api::ListVmsRequest {
        states: vec![3, 77],
        ..Default::default()
    };
    check_fields(vms(bad_state).await, &["states[1]"]);
    let bad_token = api::ListOperationsRequest {
        page_token: page_token(),
        ..Default::default()
    };
    check_fields(operations::list(&cluster.backend, bad_token).await, &["page_token"]);
}

#[tokio::test(start_paused = true)]
async fn what_makes_no_sense_in_a_state_is_refused_with_what_to_do_first() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let refused = Code::FailedPrecondition;
    made(&cluster, "off").await;
    for kind in [
        OperationKind::Reboot,
        OperationKind::Pause,
        OperationKind::Reset,
        OperationKind::Resume,
    ] {
        check(
            order(&cluster, "off", kind).await,
            refused,
            "VM_NOT_RUNNING",
            "start it first",
        );
    }
    running(&cluster, "on").await;
    check(
        delete(&cluster, "on", false, 0).await,
        refused,
        "VM_RUNNING",
        "force-delete it",
    );
    done(&cluster, "on", OperationKind::Pause).await;
    check(
        order(&cluster, "on", STOP).await,
        refused,
        "VM_PAUSED",
        "resume it first, or use force",
    );
    check(
        order(&cluster, "on", OperationKind::Start).await,
        refused,
        "VM_PAUSED",
        "resume it",
    );

    // This cluster has no controller, so nothing carries out orders.
    let cluster = SimulatedCluster::with_hosts(1).await;
    let gone = made(&cluster, "gone").await.id;
    delete(&cluster, "gone", false, 0).await.unwrap();
    check(
        order(&cluster, &gone, OperationKind::Start).await,
        refused,
        "VM_DELETED",
        "cannot be undone",
    );
    check(
        delete(&cluster, &gone, true, 0).await,
        refused,
        "VM_DELETED",
        "cannot be undone",
    );
    let change = api::UpdateVmRequest {
        id: gone,
        spec: Some(api::VmSpec::default()),
        ..Default::default()
    };
    check(
        update::update(&cluster.backend, change, patient()).await,
        refused,
        "VM_DELETED",
        "cannot be undone",
    );
}

#[tokio::test(start_paused = true)]
async fn orders_do_not_run_into_each_other() {
    let (cluster, controller) = SimulatedCluster::with_leader(1).await;
    let vm = running(&cluster, "web").await;
    // From now on, nothing carries out orders.
    drop(controller);
    cluster.stop_hosts();
    let under_way = order(&cluster, "web", OperationKind::Reboot).await.unwrap();
    let second = order(&cluster, "web", OperationKind::Reset).await;
    let status = Status::from(second.clone().unwrap_err());
    let facts = status.get_error_details().error_info().unwrap().metadata.clone();
    assert_eq!(facts.get("operation"), Some(&under_way.id));
    check(second, Code::Aborted, "OPERATION_IN_PROGRESS", "cancel it");
    order(&cluster, &vm.id, OperationKind::Stop { force: true })
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_old_generation_is_refused_with_the_one_there_is() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let vm = made(&cluster, "web").await;
    let change = |generation| api::UpdateVmRequest {
        id: "web".to_owned(),
        generation,
        spec: Some(api::VmSpec {
            memory_mb: 64 + generation,
            ..Default::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["memory_mb".to_owned()],
        }),
        ..Default::default()
    };
    let changed = update::update(&cluster.backend, change(vm.generation), patient())
        .await
        .unwrap();
    assert_eq!(changed.generation, vm.generation + 1);
    let refused = update::update(&cluster.backend, change(vm.generation), patient()).await;
    let status = Status::from(refused.clone().unwrap_err());
    let facts = status.get_error_details().error_info().unwrap().metadata.clone();
    assert_eq!(facts.get("generation"), Some(&changed.generation.to_string()));
    check(refused, Code::Aborted, "STALE_GENERATION", "reload it");
    check(
        delete(&cluster, "web", false, vm.generation).await,
        Code::Aborted,
        "STALE_GENERATION",
        "reload it",
    );
    delete(&cluster, "web", false, changed.generation).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn changes_and_times_are_asked_for_in_words_that_there_are() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    made(&cluster, "web").await;
    let change = |spec: Option<api::VmSpec>, paths: &[&str]| api::UpdateVmRequest {
        id: "web".to_owned(),
        spec,
        update_mask: Some(prost_types::FieldMask {
            paths: paths.iter().map(|path| (*path).to_owned()).collect(),
        }),
        ..Default::default()
    };
    let update = |request| update::update(&cluster.backend, request, patient());
    check_fields(update(change(None, &[])).await, &["spec"]);
    let unknown = change(Some(api::VmSpec::default()), &["memory_mb", "colour"]);
    check_fields(update(unknown).await, &["update_mask.paths[1]"]);
    let zero = change(Some(api::VmSpec::default()), &["memory_mb", "vcpus"]);
    check_fields(update(zero).await, &["vcpus", "memory_mb"]);
    let mut late = VmActionRequest::new("web".to_owned(), STOP, false, 24 * 3600 + 1);
    check_fields(
        run_action(&cluster.backend, late.clone(), anonymous(), patient()).await,
        &["timeout_s"],
    );
    late.timeout_s = 24 * 3600;
    run_action(&cluster.backend, late, anonymous(), patient())
        .await
        .unwrap();
    cluster.cache.read(|view| {
        let record = view.vms.values().next().unwrap().record.as_ref().unwrap();
        assert_eq!(record.value.spec().memory_mb, 64);
    });
}

#[tokio::test(start_paused = true)]
async fn without_room_the_caller_is_told_what_every_host_lacks() {
    let (cluster, _controller) = SimulatedCluster::with_leader(2).await;
    for name in ["one", "other"] {
        running(&cluster, name).await;
    }
    let huge = api::CreateVmRequest {
        memory_mb: 16_384,
        wait: true,
        ..small("huge")
    };
    let waited = create::create(
        &cluster.backend,
        huge,
        Caller::admin_with_timeout(Duration::from_secs(2)),
    )
    .await;
    check(
        waited,
        Code::DeadlineExceeded,
        "STILL_IN_PROGRESS",
        "no suitable host: h1: needs 16384 MiB, 16320 of 16384 free; h2: needs 16384 MiB",
    );
    let explained = read::explain(&cluster.backend, api::ExplainVmRequest { id: "huge".to_owned() })
        .await
        .unwrap();
    assert_eq!(explained.hosts.iter().filter(|host| host.fits).count(), 0);
    assert!(explained.summary.contains("no suitable host"), "{}", explained.summary);
    // A caller that waits for it gets the error that it can never start.
    let start = VmActionRequest::new("huge".to_owned(), OperationKind::Start, true, 0);
    let waits = run_action(&cluster.backend, start, anonymous(), patient());
    let deletes = async {
        let joined = |view: &plasmavmc_core::view::ClusterView| {
            let open = view
                .operations
                .values()
                .filter(|operation| !operation.value.is_finished());
            (open.count() == 2).then_some(())
        };
        cluster.wait_for_view("joined", joined).await;
        delete(&cluster, "huge", false, 0).await.unwrap()
    };
    let (waited, _) = tokio::join!(waits, deletes);
    check(waited, Code::Aborted, "VM_DELETED", "deleted during the operation");
    cluster
        .wait_for_view("gone", |view| (view.vms.len() == 2).then_some(()))
        .await;
}

#[tokio::test(start_paused = true)]
async fn what_no_host_could_ever_run_is_refused_at_once() {
    let cluster = SimulatedCluster::with_hosts(2).await;
    let wide = api::CreateVmRequest {
        vcpus: 99,
        ..small("web")
    };
    let refused = create(&cluster, wide).await;
    check(
        refused,
        Code::InvalidArgument,
        "INVALID_ARGUMENT",
        "no host has capacity for more than 32",
    );
    made(&cluster, "web").await;
    let larger = api::UpdateVmRequest {
        id: "web".to_owned(),
        spec: Some(api::VmSpec {
            memory_mb: 16_385,
            ..Default::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["memory_mb".to_owned()],
        }),
        ..Default::default()
    };
    check_fields(
        update::update(&cluster.backend, larger, patient()).await,
        &["memory_mb"],
    );
}

#[tokio::test(start_paused = true)]
async fn an_operator_uses_a_vm_with_a_kernel_of_the_host_but_cannot_give_it_another_one() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let operator = Caller {
        role: Role::Operator,
        ..patient()
    };
    let boot = |kernel: &str| {
        Some(api::DirectBoot {
            kernel: kernel.to_owned(),
            ..Default::default()
        })
    };
    let request = api::CreateVmRequest {
        direct_boot: boot("/boot/vmlinuz"),
        powered_off: true,
        ..small("web")
    };
    let refused = create::create(&cluster.backend, request.clone(), operator).await;
    check(refused, Code::PermissionDenied, "NEEDS_ADMIN", "/boot/vmlinuz");
    create(&cluster, request).await.unwrap();
    let change = |kernel: &str| {
        let request = api::UpdateVmRequest {
            id: "web".to_owned(),
            spec: Some(api::VmSpec {
                memory_mb: 128,
                direct_boot: boot(kernel),
                ..Default::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["memory_mb".to_owned(), "direct_boot".to_owned()],
            }),
            ..Default::default()
        };
        update::update(&cluster.backend, request, operator)
    };
    let refused = change("/boot/other").await;
    check(refused, Code::PermissionDenied, "NEEDS_ADMIN", "/boot/other");
    let changed = change("/boot/vmlinuz").await.unwrap();
    assert_eq!(changed.spec.unwrap().memory_mb, 128);
}

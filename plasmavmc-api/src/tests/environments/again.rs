//! Environments that are applied again: what is repeated, what is refused, and what is only mentioned.

use plasmavmc_core::stored::KeptDisks;
use plasmavmc_core::vms::conditions::RESTART_REQUIRED;
use plasmavmc_types::{Condition, ShortName, VmName, VmStatusFields};

use super::*;

fn only_vm(cluster: &SimulatedCluster) -> VmId {
    cluster.cache.read(|view| *view.vms.keys().next().unwrap())
}

/// Changes what the host of a VM has reported, and stops the hosts, which would correct it.
async fn reported(cluster: &SimulatedCluster, vm: VmId, edit: impl FnOnce(&mut VmStatusFields)) {
    cluster.stop_hosts();
    let status = cluster.cache.read(|view| view.vms[&vm].status.clone()).unwrap();
    let write = Transaction::new().expect(Key::Status(vm), status.revision);
    let next = status.value.edit(edit).unwrap();
    cluster.commit_txn(write.put(Entry::Status(vm, next))).await;
}

#[tokio::test(start_paused = true)]
async fn a_start_that_has_failed_is_repeated() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    let request = shop([small("web")]);
    *cluster.launch_error.lock() = Some("no such kernel".to_owned());
    applied(backend, &Arc::default(), &request).await.end.unwrap_err();
    let shown = plan(backend, &request).await.unwrap();
    assert_eq!(words(&shown), ["update vm web"]);
    assert_eq!(shown.changes[0].reason, "its last start failed: no such kernel");

    *cluster.launch_error.lock() = None;
    assert_eq!(done(backend, &request).await, ["update vm web"]);
    assert!(cluster.book.lock().contains_key(&only_vm(&cluster)));
    assert_eq!(done(backend, &request).await.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_removed_volume_is_not_added_again_on_another_host() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    let with_disks = |count: usize| {
        let disks = super::fields::base("web").disks[..count].to_vec();
        shop([api::CreateVmRequest { disks, ..small("web") }])
    };
    done(backend, &with_disks(1)).await;
    let id = only_vm(&cluster);
    let removed = Volume {
        pool: "default".parse().unwrap(),
        volume: "data".parse().unwrap(),
    };
    reported(&cluster, id, |fields| fields.volumes.extend([removed.clone()])).await;
    let listed_on = |host: &str| {
        let found = api::PoolVolume {
            pool: "default".to_owned(),
            name: removed.file_name(id),
            hosts: vec![host.to_owned()],
            ..Default::default()
        };
        let volumes = api::ListVolumesResponse {
            volumes: vec![found],
            ..Default::default()
        };
        FakeGuests {
            volumes,
            ..Default::default()
        }
    };
    let request = with_disks(2);
    let refused = preview_plan(backend, Role::Admin, &listed_on("h2"), &request).await;
    check_fields(refused, &["vms[0].disks"]);
    let accepted = preview_plan(backend, Role::Admin, &listed_on("h1"), &request).await;
    assert_eq!(words(&accepted.unwrap()), ["update vm web"]);
}

#[tokio::test(start_paused = true)]
async fn a_running_vm_is_stopped_for_another_address_only_if_allowed() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    create_network(backend, private("blue", "")).await.unwrap();
    let web = |network: &str, address: &str| api::CreateVmRequest {
        powered_off: false,
        ..plugged("web", network, address)
    };
    done(backend, &shop([web("blue", "")])).await;
    assert_eq!(done(backend, &shop([web("blue", "10.90.1.10")])).await.len(), 0);
    let refused = plan(backend, &shop([web("green", "")])).await;
    check(
        refused,
        Code::InvalidArgument,
        "INVALID_ARGUMENT",
        "refers to network 'green'",
    );

    let mut request = shop([web("blue", "10.90.1.20")]);
    assert_eq!(plan(backend, &request).await.unwrap().changes[0].needs, "restart");
    let refused = begun(backend, &Arc::default(), &request).await.map(drop);
    let why = "nics.net0 cannot be changed while the VM is running";
    check(refused, Code::FailedPrecondition, "CHANGE_NEEDS_FLAG", why);
    request.restart = true;
    let shown = plan(backend, &request).await.unwrap().changes.remove(0);
    assert_eq!((shown.needs.as_str(), shown.restarts), ("", true));
    // Only real servers run workflows.
    let _progress = begun(backend, &Arc::default(), &request).await.unwrap();
    let stored = backend.wait_for(|view| view.unfinished_operations().find_map(|it| it.workflow().cloned()));
    let stored = tokio::time::timeout(std::time::Duration::from_secs(60), stored).await;
    let items = stored.unwrap().unwrap().items;
    let verbs = Vec::from_iter(items.iter().map(|item| (item.action.verb(), item.is_cleanup)));
    assert_eq!(verbs, [("stop", false), ("update", false), ("start", true)]);
    // The VM still matches the first files, but not for long.
    let refused = plan(backend, &shop([web("blue", "")])).await;
    let why = "is being stopped for another change";
    check(refused, Code::Aborted, "OPERATION_IN_PROGRESS", why);
}

#[tokio::test(start_paused = true)]
async fn a_vm_that_a_declared_one_refers_to_is_not_pruned() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    let mut all = shop([off("db"), off("old")]);
    all.environment.as_mut().unwrap().networks = vec![private("blue", "")];
    done(backend, &all).await;
    let outside = api::CreateVmRequest {
        depends_on: needs("old"),
        ..off("outside")
    };
    create::create(backend, outside, patient()).await.unwrap();

    let web = api::CreateVmRequest {
        depends_on: needs("db"),
        affinity: Some(api::Affinity {
            apart_from: vec!["old".to_owned()],
            ..Default::default()
        }),
        ..off("web")
    };
    let mut request = shop([web]);
    request.prune = true;
    let refused = plan(backend, &request).await;
    check_fields(refused, &["vms[0].depends_on[0].vm", "vms[0].affinity.apart_from[0]"]);
    let refused = plan(backend, &request).await;
    check(
        refused,
        Code::InvalidArgument,
        "INVALID_ARGUMENT",
        "remove this reference from VM web",
    );

    let mut rest = shop([off("db")]);
    let shown = plan(backend, &rest).await.unwrap();
    assert_eq!(
        shown.notes,
        ["no longer declared: VM old, network blue; apply with prune to delete them"]
    );
    rest.prune = true;
    let shown = plan(backend, &rest).await.unwrap();
    assert_eq!(words(&shown), ["delete vm old", "delete network blue"]);
    assert_eq!(
        shown.notes,
        ["VM outside refers to VM old, which will be deleted: depends_on[0].vm"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_change_that_keeps_failing_is_mentioned() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let request = shop([small("web")]);
    done(&cluster.backend, &request).await;
    let fails = Condition {
        name: ShortName::new(plasmavmc_core::vms::conditions::CHANGE_RETRIED).unwrap(),
        text: "the pool is full".to_owned(),
    };
    reported(&cluster, only_vm(&cluster), |fields| fields.conditions.push(fails)).await;
    assert_eq!(
        plan(&cluster.backend, &request).await.unwrap().notes,
        ["VM web has a change that its host keeps retrying: the pool is full"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_vm_that_waits_for_its_next_start_is_mentioned() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    let mut request = shop([small("web")]);
    done(backend, &request).await;
    let waits = Condition {
        name: ShortName::new(RESTART_REQUIRED).unwrap(),
        text: "restart to apply: memory_mb".to_owned(),
    };
    reported(&cluster, only_vm(&cluster), |fields| fields.conditions.push(waits)).await;
    let shown = plan(backend, &request).await.unwrap();
    assert_eq!(words(&shown), Vec::<String>::new());
    assert_eq!(
        shown.notes,
        ["VM web has pending changes: memory_mb; restart it to apply them"]
    );
    request.restart = true;
    let shown = plan(backend, &request).await.unwrap();
    assert_eq!(
        (words(&shown), shown.notes.len()),
        (vec!["update vm web".to_owned()], 0)
    );
}

#[tokio::test(start_paused = true)]
async fn a_new_vm_tells_how_to_get_the_disks_of_a_deleted_one_of_its_name() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let kept = KeptDisks {
        raw_volumes: std::collections::BTreeSet::new(),
        firmware: None,
        firmware_pools: Vec::new(),
        vm_name: VmName::new("web").unwrap(),
        at_ms: 17,
        options: format!("--disk pool=default,volume=root,kept-from={NOBODY},size=8M"),
        host: None,
    };
    let kept = Entry::KeptDisks(NOBODY.parse().unwrap(), kept);
    cluster.commit_txn(Transaction::new().create(kept)).await;
    let reason = async |name: &str| {
        let vm = api::CreateVmRequest {
            disks: vec![made_from("", 8)],
            ..off(name)
        };
        let mut shown = plan(&cluster.backend, &shop([vm])).await.unwrap();
        shown.changes.remove(0).reason
    };
    let found = reason("web").await;
    let expected = format!("add `kept_from: {NOBODY}` in disks.root");
    assert!(found.ends_with(&expected), "{found}");
    assert_eq!(reason("other").await, "");
}

#[tokio::test(start_paused = true)]
async fn a_guest_that_cannot_power_off_is_stopped_by_force_only_if_allowed() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    let with_disk = api::CreateVmRequest {
        disks: vec![made_from("", 8)],
        ..small("web")
    };
    done(backend, &shop([with_disk])).await;
    crate::tests::done(&cluster, "web", OperationKind::Pause).await;
    let mut nothing = shop([]);
    nothing.prune = true;
    let heard = applied(backend, &Arc::default(), &nothing).await;
    assert!(heard.end.unwrap_err().message().contains("use force"));
    nothing.force = true;
    assert_eq!(done(backend, &nothing).await, ["delete vm web"]);
}

#[tokio::test(start_paused = true)]
async fn vms_restart_one_after_the_other_and_those_that_others_need_first() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    let declared = |memory_mb| {
        let vm = |name: &str, depends_on| api::CreateVmRequest {
            memory_mb,
            depends_on,
            ..small(name)
        };
        shop([vm("web", needs("db")), vm("db", Vec::new()), vm("other", Vec::new())])
    };
    done(backend, &declared(64)).await;
    let request = PlanEnvironmentRequest {
        restart: true,
        ..declared(128)
    };
    let mut answers = begun(backend, &Arc::default(), &request).await.unwrap();
    let plan = answers.next().await.unwrap().unwrap().plan.unwrap();
    let (mut restarting, mut order) = (BTreeSet::new(), Vec::new());
    while let Some(answer) = answers.next().await {
        let answer = answer.unwrap();
        let name = plan.changes[answer.change as usize].name.as_str();
        match answer.state() {
            State::Running => drop(restarting.insert(name)),
            State::Done => order.extend(restarting.take(name).or(Some(name))),
            _ => {}
        }
        assert!(restarting.len() <= 1, "{restarting:?}");
    }
    order.retain(|name| *name != "other");
    assert_eq!(order, ["db", "web"]);
}

#[tokio::test(start_paused = true)]
async fn an_exposed_port_moves_to_another_vm_but_never_to_two() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    create_network(backend, private("blue", "")).await.unwrap();
    let declared = |vms: &[(&str, &[u32])]| {
        shop(vms.iter().map(|(name, ports)| {
            let ports = ports.iter().map(|&port| api::ExposedPort {
                port,
                guest_port: 80,
                udp: false,
            });
            api::CreateVmRequest {
                exposed_ports: ports.collect(),
                ..plugged(name, "blue", "")
            }
        }))
    };
    done(backend, &declared(&[("a", &[81]), ("b", &[80])])).await;
    for (vms, why) in [
        ([("a", &[80][..]), ("b", &[81])], "wait for each other's exposed ports"),
        ([("a", &[82]), ("b", &[82])], "is 82, which is already used by VM a"),
    ] {
        let refused = plan(backend, &declared(&vms)).await;
        check(refused, Code::InvalidArgument, "INVALID_ARGUMENT", why);
    }
    let renamed = plan(backend, &declared(&[("a", &[81]), ("c", &[80])])).await;
    check(
        renamed,
        Code::InvalidArgument,
        "INVALID_ARGUMENT",
        "Remove the port from that VM first",
    );
    let moved = declared(&[("new", &[81]), ("a", &[80]), ("b", &[])]);
    assert_eq!(
        done(backend, &moved).await,
        ["update vm b", "update vm a", "create vm new"]
    );
    assert_eq!(done(backend, &moved).await.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_vm_is_not_stopped_for_a_restart_that_would_have_to_wait() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    done(backend, &shop([small("db"), small("web")])).await;
    // No simulated guest accepts a connection, so this one never becomes ready.
    let db = api::CreateVmRequest {
        ready_when: Some(api::ReadyWhen {
            port: 80,
            ..Default::default()
        }),
        ..small("db")
    };
    let web = api::CreateVmRequest {
        memory_mb: 128,
        depends_on: needs("db"),
        ..small("web")
    };
    let request = PlanEnvironmentRequest {
        restart: true,
        ..shop([db, web])
    };
    let failure = applied(backend, &Arc::default(), &request).await.end.unwrap_err();
    let why = "not restarted because its next start is waiting for port 80 of VM db";
    assert!(failure.message().contains(why), "{failure}");
    let is_restart = |kind| matches!(kind, OperationKind::Restart { .. });
    let has_restarted = |view: &ClusterView| {
        view.operations
            .values()
            .any(|known| known.value.lifecycle_kind_matches(is_restart))
    };
    assert!(!cluster.cache.read(has_restarted));
}

#[tokio::test(start_paused = true)]
async fn files_with_a_new_name_repeat_no_script_and_say_whose_vm_they_change() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    let mut request = shop([small("db")]);
    let declared = request.environment.as_mut().unwrap();
    declared.vms[0].scripts = vec![script("format", "mkfs", "")];
    assert_eq!(done(backend, &request).await, ["create vm db", "run script db/format"]);

    let declared = request.environment.as_mut().unwrap();
    declared.name = "renamed".to_owned();
    declared.vms[0].vm.as_mut().unwrap().priority = Some(7);
    let shown = plan(backend, &request).await.unwrap();
    assert_eq!(words(&shown), ["update vm db"]);
    assert!(shown.notes[0].starts_with("VM db was not created by this environment"));
}

#[tokio::test(start_paused = true)]
async fn an_admin_neither_prunes_nor_rebuilds_a_vm_of_a_limited_user() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let backend = &cluster.backend;
    bob(&cluster, QuotaAmounts::default()).await;
    cluster.commit_txn(Transaction::new().create(samples::image())).await;
    let with_disk = |size_mb| {
        let mut web = off("web");
        web.disks = vec![made_from("debian-12", size_mb)];
        web.labels.insert("owner".to_owned(), "bob".to_owned());
        shop([web])
    };
    done(backend, &with_disk(8192)).await;
    let (id, volumes) = cluster.cache.read(|view| {
        let record = view.vm_records().next().unwrap();
        (record.id(), record.spec().own_volumes())
    });
    with_volumes(&cluster, id, volumes).await;
    let rebuilt = plan(backend, &with_disk(4096)).await;
    check(
        rebuilt,
        Code::InvalidArgument,
        "INVALID_ARGUMENT",
        "belongs to user bob",
    );

    let mut nothing = shop([]);
    nothing.prune = true;
    let shown = plan(backend, &nothing).await.unwrap();
    assert!(shown.changes.is_empty(), "{:?}", words(&shown));
    assert!(shown.notes[0].contains("belongs to user bob"), "{:?}", shown.notes);
}

#[tokio::test(start_paused = true)]
async fn a_declared_image_that_somebody_has_uploaded_is_mentioned() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    for (name, source, notes) in [("base", "bob.img", 1), ("pulled", "https://example.org/a.img", 0)] {
        let image = Image {
            name: ImageName::new(name).unwrap(),
            source: source.to_owned(),
            ..samples::image()
        };
        cluster.commit_txn(Transaction::new().create(image)).await;
        let mut request = shop([]);
        request.environment.as_mut().unwrap().images = vec![api::PullImageRequest {
            name: name.to_owned(),
            ..Default::default()
        }];
        let shown = plan(&cluster.backend, &request).await.unwrap();
        assert_eq!((shown.changes.len(), shown.notes.len()), (0, notes), "{name}");
    }
}

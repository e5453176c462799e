//! Users who are limited to the VMs with one label.

use std::collections::BTreeSet;

use futures::future::join_all;
use futures::{FutureExt, StreamExt, stream};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::stored::{QuotaAmounts, UserScope};
use plasmavmc_proto::api::watch_vms_response::change::Change;
use plasmavmc_store::{Entry, Transaction, User, samples};
use plasmavmc_types::{Image, ImageDigest, ImageName, LabelKey, LabelValue, Role, UserName};

use super::updates::change;
use super::*;
use crate::vms::{clone, read, update, watch};
use crate::{Backend, events, images, operations};

/// What Bob's calls work with, who sees only VMs with the label `owner=bob`.
pub async fn bob(cluster: &SimulatedCluster, quota: QuotaAmounts) -> Backend {
    let name = UserName::new("bob").unwrap();
    let limits = UserScope {
        ports: Default::default(),
        networks: Vec::new(),
        key: LabelKey::new("owner").unwrap(),
        value: LabelValue::new("bob").unwrap(),
        quota,
    };
    let user = User {
        only: Some(limits),
        ..User::new(Role::Operator, [1; 32], 1)
    };
    let scope = Scope::for_user(&name, &user);
    cluster
        .commit_txn(Transaction::new().create(Entry::User(name, user)))
        .await;
    cluster.backend.clone().with_scope(scope)
}

async fn made_by(backend: &Backend, name: &str) -> Result<api::Vm, ApiError> {
    let request = api::CreateVmRequest {
        powered_off: true,
        ..small(name)
    };
    create::create(backend, request, patient()).await
}

/// The events that an operator sees, up to the first one of this kind.
async fn events_until(backend: Backend, from_revision: u64, kind: &str) -> Vec<api::Event> {
    let request = api::WatchEventsRequest {
        from_revision,
        ..Default::default()
    };
    let mut stream = events::watch(backend, request, Role::Operator).await.unwrap();
    let mut seen: Vec<api::Event> = Vec::new();
    while seen.last().is_none_or(|event| event.kind != kind) {
        let event = tokio::time::timeout(PATIENCE, stream.recv()).await.unwrap();
        seen.push(event.unwrap().unwrap());
    }
    seen
}

fn owned(owner: &str) -> api::VmSpec {
    api::VmSpec {
        labels: [("owner".to_owned(), owner.to_owned())].into(),
        ..Default::default()
    }
}

async fn change_as(backend: &Backend, vm: &str, path: &str, spec: api::VmSpec) -> Result<api::Vm, ApiError> {
    let request = api::UpdateVmRequest {
        id: vm.to_owned(),
        spec: Some(spec),
        update_mask: Some(prost_types::FieldMask {
            paths: vec![path.to_owned()],
        }),
        ..Default::default()
    };
    update::update(backend, request, patient()).await
}

#[tokio::test(start_paused = true)]
async fn vms_of_others_do_not_exist_for_a_limited_user() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let bob = bob(&cluster, QuotaAmounts::default()).await;
    let other = made(&cluster, "other").await;
    let his = made_by(&bob, "his").await.unwrap();
    assert_eq!(his.spec.unwrap().labels, owned("bob").labels);
    let copy = bob
        .cache
        .read(|view| clone::create_request(view, his.id.parse().unwrap(), "copy", |_| None));
    let copy = create::create(&bob, copy.unwrap(), patient()).await.unwrap();
    assert_eq!(copy.spec.unwrap().labels, owned("bob").labels);

    for id in [other.name, other.id, other.vmid.to_string()] {
        let request = api::GetVmRequest { id, stale: false };
        let found = read::get(&bob, request).await;
        check(found, Code::NotFound, "VM_NOT_FOUND", "not found");
    }
    let listed = read::list(&bob, Default::default()).await.unwrap().vms;
    let names: BTreeSet<&str> = listed.iter().map(|vm| vm.name.as_str()).collect();
    assert_eq!(names, BTreeSet::from(["copy", "his"]));

    let everything = api::ListOperationsRequest {
        include_ended: true,
        ..Default::default()
    };
    let all = operations::list(&cluster.backend, everything.clone()).await.unwrap();
    let his = operations::list(&bob, everything).await.unwrap().operations;
    assert_eq!((all.operations.len(), his.len()), (3, 2));
    for operation in all.operations {
        let is_his = his.contains(&operation);
        assert_eq!(
            operations::get(&bob, &operation.id).await.is_ok(),
            is_his,
            "{operation:?}"
        );
        assert_eq!(operations::cancel(&bob, &operation.id).await.is_ok(), is_his);
    }
}

#[tokio::test(start_paused = true)]
async fn steps_and_events_do_not_name_the_vms_of_others() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let bob = bob(&cluster, QuotaAmounts::default()).await;
    made(&cluster, "alices").await;
    let his = made_by(&bob, "his").await.unwrap();
    let (why, shown) = ("rule with VM alices", "rule with VM of-another-user");
    let id: plasmavmc_types::OperationId = his.operation.parse().unwrap();
    bob.catch_up().await.unwrap();
    let (from_revision, stored) = bob.read_view(|view| (view.revision, view.operations[&id].clone()));
    let mut operation = stored.value;
    operation.step = why.to_owned();
    let mut decision = samples::decision(1);
    decision.kind = "wait".to_owned();
    decision.vm = Some(his.id.parse().unwrap());
    decision.text = why.to_owned();
    let decided = plasmavmc_store::DecisionId { at_ms: 1, salt: 0 };
    let write = Transaction::new().expect(plasmavmc_store::Key::Operation(id), stored.revision);
    let write = write.put(operation).create(Entry::Decision(decided, decision));
    cluster.commit_txn(write).await;

    assert_eq!(operations::get(&bob, &his.operation).await.unwrap().step, shown);
    assert_eq!(
        operations::get(&cluster.backend, &his.operation).await.unwrap().step,
        why
    );
    let events = events_until(bob, from_revision, "vm.waits").await;
    assert_eq!(events.last().unwrap().text, format!("VM his cannot start yet: {shown}"));
}

#[tokio::test(start_paused = true)]
async fn a_limited_user_keeps_the_label_and_does_not_hear_who_has_a_name() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let bob = bob(&cluster, QuotaAmounts::default()).await;
    made(&cluster, "other").await;
    let taken = made_by(&bob, "other").await;
    check(
        taken,
        Code::AlreadyExists,
        "NAME_TAKEN",
        "is already in use: choose another one",
    );
    made_by(&bob, "his").await.unwrap();
    for spec in [api::VmSpec::default(), owned("alice")] {
        check_fields(change_as(&bob, "his", "labels", spec).await, &["labels.owner"]);
    }
    let foreign = api::CreateVmRequest {
        labels: owned("alice").labels,
        ..small("hers")
    };
    let refused = create::create(&bob, foreign, patient()).await;
    check_fields(refused, &["labels.owner"]);
    let mut order = VmActionRequest::new("his".to_owned(), OperationKind::Delete, false, 0);
    order.keep_disks = true;
    let refused = run_action(&bob, order, anonymous(), patient()).await;
    check(refused, Code::PermissionDenied, "NEEDS_FULL_VIEW", "ask an admin");
}

#[tokio::test(start_paused = true)]
async fn a_limited_user_does_not_see_the_copy_of_a_disk_while_a_vm_is_cloned() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let bob = bob(&cluster, QuotaAmounts::default()).await;
    let image = samples::image();
    let copy = Image {
        name: ImageName::new("copy-1f").unwrap(),
        ..image.clone()
    };
    let write = Transaction::new().create(image).create(copy);
    cluster.commit_txn(write).await;
    for (backend, expected) in [(&bob, 1), (&cluster.backend, 2)] {
        assert_eq!(images::list(backend, false).await.unwrap().images.len(), expected);
    }
    let disk = api::Disk {
        image: "debian".to_owned(),
        ..Default::default()
    };
    let request = api::CreateVmRequest {
        disks: vec![disk],
        ..small("his")
    };
    let refused = create::create(&bob, request, patient()).await.unwrap_err().to_string();
    assert!(
        refused.contains("debian-12") && !refused.contains("copy-1f"),
        "{refused}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_resumed_stream_of_a_limited_user_tells_only_of_vms_that_were_theirs() {
    let (cluster, controller) = SimulatedCluster::with_leader(1).await;
    let bob = bob(&cluster, QuotaAmounts::default()).await;
    made(&cluster, "alices").await;
    for name in ["kept", "given", "gone"] {
        made_by(&bob, name).await.unwrap();
    }
    let id = |name: &str| {
        cluster
            .cache
            .read(|view| view.find_vm(&name.parse().unwrap()).unwrap().to_string())
    };
    let expected = BTreeSet::from([id("given"), id("gone")]);
    let from_revision = cluster.cache.read(|view| view.revision);
    change(&cluster, "given", &["labels"], owned("alice")).await.unwrap();
    for name in ["alices", "gone"] {
        delete(&cluster, name, true, 0).await.unwrap();
    }
    let are_gone = |view: &plasmavmc_core::view::ClusterView| (view.vms.len() == 2).then_some(());
    cluster.wait_for_view("gone", are_gone).await;

    let request = api::WatchVmsRequest {
        from_revision,
        id: String::new(),
    };
    let mut stream = watch::watch(bob.clone(), request).await.unwrap();
    let mut removed = BTreeSet::new();
    loop {
        let message = stream.recv().await.unwrap().unwrap();
        for change in message.changes {
            match change.change.unwrap() {
                Change::Vm(vm) => assert_eq!(vm.name, "kept"),
                Change::Removed(id) => removed.extend([id]),
            }
        }
        if message.is_current {
            break;
        }
    }
    assert_eq!(removed, expected);

    let events = events_until(bob, from_revision, "vm.removed").await;
    assert!(!format!("{events:?}").contains("alices"), "{events:?}");
    assert_eq!(events.last().unwrap().vm_name, "gone");
    drop(controller);
}

#[tokio::test(start_paused = true)]
async fn a_console_of_a_limited_user_ends_when_somebody_else_gets_the_vm() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let bob = bob(&cluster, QuotaAmounts::default()).await;
    let vm = made_by(&bob, "his").await.unwrap().id.parse().unwrap();
    let mut console = bob.stream_while_visible(vm, stream::pending::<()>().boxed());
    assert!(console.next().now_or_never().is_none());
    change(&cluster, "his", &["labels"], owned("alice")).await.unwrap();
    let ended = tokio::time::timeout(PATIENCE, console.next()).await;
    assert_eq!(ended.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn calls_at_the_same_time_do_not_exceed_a_quota_together() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let most = QuotaAmounts {
        vms: 3,
        memory_mb: 256,
        ..QuotaAmounts::default()
    };
    let bob = bob(&cluster, most).await;
    let names = ["a", "b", "c", "d", "e", "f", "g"];
    let answers = join_all(names.map(|name| made_by(&bob, name))).await;
    let (made, refused): (Vec<_>, Vec<_>) = answers.into_iter().partition(Result::is_ok);
    assert_eq!((made.len(), refused.len()), (3, 4));
    for refused in refused {
        let remedy = "limit 3, 3 in use, 1 more requested";
        check(refused, Code::ResourceExhausted, "QUOTA_EXCEEDED", remedy);
    }
    let name = &made[0].as_ref().unwrap().name;
    let grow = |memory_mb| {
        let spec = api::VmSpec {
            memory_mb,
            ..Default::default()
        };
        change_as(&bob, name, "memory_mb", spec)
    };
    let remedy = "limit 256 MiB, 192 MiB in use, 65 MiB more requested";
    check(grow(129).await, Code::ResourceExhausted, "QUOTA_EXCEEDED", remedy);
    grow(128).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_limited_user_makes_no_rule_about_a_vm_of_somebody_else() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let bob = bob(&cluster, QuotaAmounts::default()).await;
    let other = made(&cluster, "other").await;
    made_by(&bob, "his").await.unwrap();
    let affinity = Some(api::Affinity {
        apart_from: vec![other.id],
        ..Default::default()
    });
    let request = api::CreateVmRequest {
        affinity: affinity.clone(),
        ..small("blocker")
    };
    check_fields(
        create::create(&bob, request, patient()).await,
        &["affinity.apart_from[0]"],
    );
    let apart = api::VmSpec {
        affinity,
        ..Default::default()
    };
    let refused = change_as(&bob, "his", "affinity", apart.clone()).await;
    check(
        refused,
        Code::InvalidArgument,
        "INVALID_ARGUMENT",
        "which does not exist",
    );
    // The rule of an admin does not keep him from changing his VM.
    change(&cluster, "his", &["affinity"], apart).await.unwrap();
    change_as(&bob, "his", "labels", owned("bob")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_limited_user_reads_images_and_no_other_files_of_a_pool() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    cluster.commit_txn(Transaction::new().create(samples::image())).await;
    let bob = bob(&cluster, QuotaAmounts::default()).await;
    made_by(&bob, "his").await.unwrap();
    let with_disk = |disk| {
        let spec = api::VmSpec {
            disks: vec![disk],
            ..Default::default()
        };
        change_as(&bob, "his", "disks", spec)
    };
    let file = api::Disk {
        read_only: true,
        ..super::images::made_from("", 1)
    };
    check(
        with_disk(file).await,
        Code::PermissionDenied,
        "NEEDS_FULL_VIEW",
        "not a cluster image",
    );
    with_disk(super::images::made_from("debian-12", 0)).await.unwrap();
}

/// Each way in which a spec can name the file of an image.
fn specs_with_file_of(image: &Image) -> [(&'static str, api::VmSpec); 3] {
    let volume = api::Volume {
        pool: "default".to_owned(),
        volume: image.digest.volume_name().to_string(),
    };
    let file = Some(api::DiskLocation {
        location: Some(api::disk_location::Location::Volume(volume)),
    });
    let with_disk = |disk| api::VmSpec {
        disks: vec![disk],
        ..Default::default()
    };
    let backing = api::BackingImage {
        location: file.clone(),
        format: api::DiskFormat::Qcow2.into(),
    };
    let overlay = api::Disk {
        backing: vec![backing],
        ..super::images::made_from("", 4096)
    };
    let read_only = api::Disk {
        read_only: true,
        location: file.clone(),
        ..super::images::made_from("", 4096)
    };
    let drive = api::Cdrom {
        name: "cd0".to_owned(),
        iso: String::new(),
        image: file,
    };
    let with_drive = api::VmSpec {
        cdroms: vec![drive],
        ..Default::default()
    };
    [
        ("disks", with_disk(overlay)),
        ("disks", with_disk(read_only)),
        ("cdroms", with_drive),
    ]
}

#[tokio::test(start_paused = true)]
async fn the_digest_of_an_image_gives_a_limited_user_no_access_to_it() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let bob = bob(&cluster, QuotaAmounts::default()).await;
    let image = |name: &str, digest: u8, owner: Option<&str>| Image {
        name: ImageName::new(name).unwrap(),
        digest: ImageDigest::new([digest; 32]),
        owner: owner.map(|owner| (LabelKey::new("owner").unwrap(), LabelValue::new(owner).unwrap())),
        ..samples::image()
    };
    let allowed = [
        image("public", 1, None),
        image("his", 2, Some("bob")),
        image("copy-his", 3, Some("bob")),
    ];
    let foreign = [image("hers", 4, Some("eve")), image("copy-other", 5, None)];
    for image in allowed.iter().chain(&foreign) {
        cluster.commit_txn(Transaction::new().create(image.clone())).await;
    }
    let create = async |name: &str, spec: &api::VmSpec| {
        let request = api::CreateVmRequest {
            powered_off: true,
            disks: spec.disks.clone(),
            cdroms: spec.cdroms.clone(),
            ..small(name)
        };
        create::create(&bob, request, patient()).await
    };
    made_by(&bob, "his").await.unwrap();
    let deleted = image("deleted", 6, None);
    for (path, spec) in foreign.iter().chain([&deleted]).flat_map(specs_with_file_of) {
        for refused in [create("thief", &spec).await, change_as(&bob, "his", path, spec).await] {
            check(refused, Code::PermissionDenied, "NEEDS_FULL_VIEW", "another user");
        }
    }
    for image in &allowed {
        let [(_, overlay), ..] = specs_with_file_of(image);
        create(&format!("from-{}", image.name), &overlay).await.unwrap();
    }
    // What one of his VMs has, he can give to another one.
    images::delete(&cluster.backend, "his").await.unwrap();
    let [.., (_, drive)] = specs_with_file_of(&allowed[1]);
    create("second", &drive).await.unwrap();
}

//! Who did what, through a real port.

use plasmavmc_identity::Invitation;
use plasmavmc_proto::api;
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::event_service_client::EventServiceClient;
use plasmavmc_proto::api::user_service_client::UserServiceClient;
use plasmavmc_proto::api::{
    CreateUserRequest, CreateVmRequest, DeleteUserRequest, DeleteVmRequest, SetSshKeysRequest, WatchEventsRequest,
};
use tonic::{Request, Streaming};

use super::*;

fn asked_by<T>(user: &Invitation, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let login = format!("Bearer {}.{}", user.id, user.secret.reveal());
    request.metadata_mut().insert("authorization", login.parse().unwrap());
    request
}

async fn next(events: &mut Streaming<api::Event>) -> String {
    let event = tokio::time::timeout(Duration::from_secs(10), events.message()).await;
    let event = event.expect("there is no event").unwrap().unwrap();
    format!("{}: {}", event.kind, event.text)
}

fn calls_of(who: &str) -> WatchEventsRequest {
    WatchEventsRequest {
        from_revision: 1,
        by: who.to_owned(),
        ..Default::default()
    }
}

fn new_vm(name: &str) -> CreateVmRequest {
    CreateVmRequest {
        name: name.to_owned(),
        vcpus: 1,
        memory_mb: 64,
        powered_off: true,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn admins_see_who_changed_what_and_who_was_refused() {
    let made = |who: &str, call: &str| format!("call.made: {who} (127.0.0.1) called {call}");
    let port = ClientPortFixture::of_a_new_cluster().await;
    let endpoint = Endpoint::from_shared(format!("http://{}", port.address)).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let mut users = UserServiceClient::new(channel.clone());
    let mut events = EventServiceClient::new(channel.clone());
    let mut clusters = ClusterServiceClient::new(channel.clone());
    let mut vms = VmServiceClient::new(channel);

    let request = CreateUserRequest {
        name: "alice".to_owned(),
        role: api::Role::Operator.into(),
        valid_s: 0,
        only: None,
    };
    let created = users.create_user(request).await.unwrap().into_inner();
    let alice: Invitation = created.invitation.parse().unwrap();
    let mut by_root = events.watch_events(calls_of("root on h1")).await.unwrap().into_inner();
    assert_eq!(next(&mut by_root).await, made("root on h1", "CreateUser alice"));

    let mut by_alice = events.watch_events(calls_of("alice")).await.unwrap().into_inner();
    let create = |name: &str| asked_by(&alice, new_vm(name));
    // This only reads the keys.
    let keys = asked_by(&alice, SetSshKeysRequest::default());
    clusters.set_ssh_keys(keys).await.unwrap();
    let web = vms.create_vm(create("web")).await.unwrap().into_inner();
    assert_eq!(next(&mut by_alice).await, made("alice", "CreateVm web"));
    let by_id = DeleteVmRequest {
        id: web.id,
        ..Default::default()
    };
    vms.delete_vm(asked_by(&alice, by_id)).await.unwrap();
    assert_eq!(next(&mut by_alice).await, made("alice", "DeleteVm web"));

    // A flood of refusals is one event.
    for _ in 0..300 {
        let name = "alice".to_owned();
        let refused = users.delete_user(asked_by(&alice, DeleteUserRequest { name })).await;
        assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    }
    vms.create_vm(create("db")).await.unwrap();
    let refused = next(&mut by_alice).await;
    let expected = "call.refused: alice (127.0.0.1) called DeleteUser, and was refused: permission denied: \
         the role admin is required, but alice has";
    assert!(refused.starts_with(expected), "{refused}");
    assert_eq!(next(&mut by_alice).await, made("alice", "CreateVm db"));

    let refused = events.watch_events(asked_by(&alice, calls_of("alice"))).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    // Other users see all other events. The first calls were noted before the last VM was created.
    let everything = WatchEventsRequest {
        from_revision: 1,
        ..Default::default()
    };
    let seen = events.watch_events(asked_by(&alice, everything)).await;
    let mut seen = seen.unwrap().into_inner();
    loop {
        let event = next(&mut seen).await;
        assert!(!event.starts_with("call."), "{event}");
        if event.starts_with("vm.created: VM db ") {
            break;
        }
    }
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_with_a_disk_quota_exports_no_disks_and_adds_no_images() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let endpoint = Endpoint::from_shared(format!("http://{}", port.address)).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let request = CreateUserRequest {
        name: "bob".to_owned(),
        role: api::Role::Operator.into(),
        valid_s: 0,
        only: Some(api::Limits {
            key: "owner".to_owned(),
            value: "bob".to_owned(),
            max_disk_mb: 100,
            ..Default::default()
        }),
    };
    let created = UserServiceClient::new(channel.clone()).create_user(request).await;
    let bob: Invitation = created.unwrap().into_inner().invitation.parse().unwrap();
    let mut vms = VmServiceClient::new(channel.clone());
    let id = vms
        .create_vm(asked_by(&bob, new_vm("his")))
        .await
        .unwrap()
        .into_inner()
        .id;
    let mut images = api::image_service_client::ImageServiceClient::new(channel.clone());
    let request = api::CreateImageRequest {
        name: "copy".to_owned(),
        vm: id.clone(),
        ..Default::default()
    };
    let created = images.create_image(asked_by(&bob, request)).await;
    let upload = futures::stream::iter([api::ImportImageRequest::default()]);
    let uploaded = images.import_image(asked_by(&bob, upload)).await;
    for refused in [created.unwrap_err(), uploaded.unwrap_err()] {
        assert!(refused.message().contains("has a disk quota"), "{refused}");
    }
    let mut transfers = api::transfer_service_client::TransferServiceClient::new(channel);
    let refused = transfers
        .export_vm(asked_by(&bob, api::ExportVmRequest { id }))
        .await
        .unwrap_err();
    assert!(refused.message().contains("has a disk quota"), "{refused}");
}

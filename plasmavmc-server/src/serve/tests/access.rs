//! Who may call what, through the middleware of a real port.

use std::net::SocketAddr;

use axum::middleware::from_fn_with_state;
use chainfire::transport::{AcceptMode, ConnectOptions, connect};
use plasmavmc_api::Member;
use plasmavmc_core::stored::{QuotaAmounts, UserScope};
use plasmavmc_identity::{Invitation, Secret, pinned_client_config};
use plasmavmc_proto::api;
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::user_service_client::UserServiceClient;
use plasmavmc_proto::api::{CreateTokenRequest, CreateUserRequest, DeleteUserRequest, WatchVmsRequest, WhoAmIRequest};
use plasmavmc_store::{Entry, Transaction, User, samples};
use plasmavmc_types::{HostId, LabelKey, LabelValue, Role, UserName, VmRecord};
use prost::Message as _;
use prost_types::{FieldDescriptorProto, FileDescriptorSet};
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Request, Streaming};

use super::*;
use crate::serve::access::{RequiredAccess, required_access};
use crate::serve::audit::AuditLog;
use crate::serve::metrics::ServerMetrics;
use crate::serve::middleware::{MiddlewareState, handle_call};

impl ClientPortFixture {
    fn member(&self) -> Arc<Member> {
        current_member(&self.enrolment.membership()).unwrap()
    }

    /// Serves these routes as the client port does, with and without encryption.
    async fn serve(&self, app: axum::Router) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_, tls) = watch::channel(Some(Arc::clone(&self.member().tls.client_port)));
        tokio::spawn(serve_client_connections(
            listener,
            AcceptMode::Both(tls),
            Default::default(),
            app,
            1000,
            self.stop.clone(),
        ));
        address
    }

    /// The status and the message with which a method answers a request that names only this VM.
    async fn outcome(&self, path: &str, field: u8, vm: &str, login: &str) -> [String; 2] {
        let name_bytes = u8::try_from(vm.len()).unwrap();
        let head = format!(
            "POST {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nauthorization: Bearer {login}\r\n\
             content-type: application/grpc-web+proto\r\ncontent-length: {}\r\n\r\n",
            name_bytes + 7
        );
        let message = [0, 0, 0, 0, name_bytes + 2, (field << 3) | 2, name_bytes];
        let request = [head.as_bytes(), &message, vm.as_bytes()].concat();
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        stream.write_all(&request).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        let answer = String::from_utf8_lossy(&answer);
        ["grpc-status:", "grpc-message:"].map(|key| {
            let rest = answer.split_once(key).map_or("", |(_, rest)| rest);
            let value = rest.lines().next().unwrap_or_default();
            value.trim().replace(vm, "NAME")
        })
    }
}

/// Calls without encryption, with this login.
async fn ask(address: SocketAddr, path: &str, login: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: 0\r\n\
         authorization: Bearer {login}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_has_a_line_in_the_table_and_every_role_may_do_what_it_says() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let methods = Arc::new(ports::method_table().unwrap());
    let calls = MiddlewareState {
        metrics: ServerMetrics::default(),
        methods: Arc::clone(&methods),
        audit: AuditLog::start(port.enrolment.membership()),
        membership: port.enrolment.membership(),
    };
    let app = axum::Router::new()
        .fallback(|| async { "reached" })
        .layer(from_fn_with_state(calls, handle_call))
        .layer(from_fn_with_state(gate::Gate::default(), gate::charge));
    let address = port.serve(app).await;
    let member = port.member();
    let secret = Secret::generate();
    for role in Role::ALL {
        let user = User::new(role, secret.hash(), 1);
        let name = UserName::new(role.to_string()).unwrap();
        let created = member
            .backend
            .change(|_| Ok(Some(Transaction::new().create(Entry::User(name.clone(), user.clone())))));
        created.await.unwrap();
    }
    for (path, method) in methods.all() {
        let (service, name) = path[1..].split_once('/').unwrap();
        assert_eq!(
            required_access(service, name),
            Some(method.access),
            "{path} is missing in the table"
        );
        for role in Role::ALL {
            let answer = ask(address, path, &format!("{role}.{}", secret.reveal())).await;
            let may = match method.access {
                RequiredAccess::Public => true,
                RequiredAccess::Role(needed) => role >= needed,
            };
            assert_eq!(answer.contains("reached"), may, "{role} {path}: {answer}");
            assert!(
                may || answer.contains("permission denied: the role"),
                "{role} {path}: {answer}"
            );
            assert!(!answer.contains("--role admin"), "{role} {path}: {answer}");
        }
        let strange = ask(address, path, "admin.wrong").await;
        assert_eq!(
            strange.contains("reached"),
            method.access == RequiredAccess::Public,
            "{path}: {strange}"
        );
    }
    port.ends().await;
}

/// The paths of all methods that name a VM, with the number of the field that does.
fn methods_with_vm() -> Vec<(String, u8)> {
    let mut files = FileDescriptorSet::decode(plasmavmc_proto::DESCRIPTORS).unwrap().file;
    files.retain(|file| file.package() == "plasmavmc");
    let mut found = Vec::new();
    for service in files.iter().flat_map(|file| &file.service) {
        let names_vm = |field: &&FieldDescriptorProto| match field.name() {
            "id" => ["VmService", "GuestService"].contains(&service.name()),
            name => name == "vm",
        };
        for method in &service.method {
            let is_input = |name: &str| method.input_type() == format!(".plasmavmc.{name}");
            let mut messages = files.iter().flat_map(|file| &file.message_type);
            let input = messages.find(|message| is_input(message.name())).unwrap();
            if let Some(field) = input.field.iter().find(names_vm) {
                let path = format!("/plasmavmc.{}/{}", service.name(), method.name());
                found.push((path, u8::try_from(field.number()).unwrap()));
            }
        }
    }
    assert!(found.len() > 15, "{found:?}");
    found
}

fn owned(number: u128, owner: Option<&str>) -> VmRecord {
    let key = LabelKey::new("owner").unwrap();
    let record = samples::vm_record(number);
    let spec = record.spec().edit(|fields| {
        let label = owner.map(|owner| (key, LabelValue::new(owner).unwrap()));
        fields.labels = label.into_iter().collect();
    });
    record.with_spec(spec.unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_user_gets_the_same_answer_for_vms_of_others_as_for_none() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let (backend, methods) = (port.member().backend.clone(), ports::method_table().unwrap());
    let add = async |write: Transaction| backend.change(|_| Ok(Some(write.clone()))).await.unwrap();
    let secret = Secret::generate();
    let limits = UserScope {
        ports: Default::default(),
        networks: Vec::new(),
        key: LabelKey::new("owner").unwrap(),
        value: LabelValue::new("bob").unwrap(),
        quota: QuotaAmounts::default(),
    };
    let users = [Role::Viewer, Role::Operator].map(|role| [(role, None), (role, Some(limits.clone()))]);
    let mut number = 0;
    for (role, only) in users.into_iter().flatten() {
        let is_limited = only.is_some();
        let name = format!("{role}-{is_limited}");
        let user = User {
            only,
            ..User::new(role, secret.hash(), 1)
        };
        let entry = Entry::User(UserName::new(name.as_str()).unwrap(), user);
        add(Transaction::new().create(entry)).await;
        let login = format!("{name}.{}", secret.reveal());
        let headers = format!("host: localhost\r\nauthorization: Bearer {login}\r\n");
        let metrics = port.ask("GET /metrics", &headers).await;
        assert_eq!(metrics.starts_with("HTTP/1.1 200 "), !is_limited, "{name}: {metrics}");
        for (path, field) in methods_with_vm() {
            let method = methods.find(&path).unwrap();
            let may = matches!(method.access, RequiredAccess::Role(needed) if role >= needed);
            let absent = port.outcome(&path, field, "nobody", &login).await;
            for owner in [None, Some("alice"), Some("bob")] {
                let is_found = may && (!is_limited || owner == Some("bob"));
                if is_found && method.server_streaming {
                    // The answer would not end.
                    continue;
                }
                number += 1;
                let vm = owned(number, owner);
                add(Transaction::new().create_vm(vm.clone())).await;
                let found = port.outcome(&path, field, vm.spec().name.as_str(), &login).await;
                assert_eq!(found != absent, is_found, "{name} {path} {owner:?}: {found:?}");
            }
        }
    }
    port.ends().await;
}

async fn who(channel: &Channel, login: Option<&Invitation>) -> Result<(String, api::Role), Status> {
    let request = with_login(WhoAmIRequest {}, login);
    let answer = UserServiceClient::new(channel.clone())
        .who_am_i(request)
        .await?
        .into_inner();
    Ok((answer.name.clone(), answer.role()))
}

fn with_login<T>(message: T, login: Option<&Invitation>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(Invitation { id, secret, .. }) = login {
        let value = format!("Bearer {id}.{}", secret.reveal());
        request.metadata_mut().insert("authorization", value.parse().unwrap());
    }
    request
}

/// Why a stream ends.
async fn end_of<T>(mut stream: Streaming<T>) -> Status {
    loop {
        match stream.message().await {
            Ok(message) => drop(message.expect("it ends without a reason")),
            Err(status) => return status,
        }
    }
}

/// The address of a client port as a server has it.
async fn with_all_services(port: &ClientPortFixture) -> String {
    let client_port = ClientPort {
        cluster: ClusterService::new(Arc::clone(&port.enrolment)),
        membership: port.enrolment.membership(),
        allowed_hosts: AllowedHosts::default(),
        has_proxmox_api: false,
        manual: PathBuf::new(),
        store_metrics: Arc::default(),
        stop: port.stop.clone(),
    };
    port.serve(client_port.router().unwrap()).await.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_root_and_users_are_recognized_and_a_deleted_user_is_refused_at_once() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let address = with_all_services(&port).await;
    let channel = |tls| {
        let options = ConnectOptions {
            tls,
            ..ConnectOptions::default()
        };
        connect(&address, &options).unwrap()
    };
    let root = channel(None);
    assert_eq!(
        who(&root, None).await.unwrap(),
        ("root on h1".to_owned(), api::Role::Admin)
    );
    let host = channel(Some(Arc::clone(&port.member().tls.client_config)));
    assert_eq!(
        who(&host, None).await.unwrap(),
        ("host h1".to_owned(), api::Role::Admin)
    );
    let removed = HostId::from_uuid(uuid::Uuid::from_u128(9));
    let removed = port.member().keys.active_ca().host_tls(removed, &[]).unwrap();
    let refused = who(&channel(Some(removed.client_config)), None).await.unwrap_err();
    assert!(refused.message().contains("was removed"), "{refused}");

    let request = CreateUserRequest {
        name: "alice".to_owned(),
        role: api::Role::Viewer.into(),
        valid_s: 0,
        only: None,
    };
    let mut users = UserServiceClient::new(root.clone());
    let created = users.create_user(request.clone()).await.unwrap().into_inner();
    assert_eq!(
        users.create_user(request).await.unwrap_err().code(),
        Code::AlreadyExists
    );
    let alice: Invitation = created.invitation.parse().unwrap();
    let outside = channel(Some(pinned_client_config(alice.authority).unwrap()));
    assert_eq!(who(&outside, None).await.unwrap_err().code(), Code::Unauthenticated);
    // A login counts for more than the machine that it is used on.
    for channel in [&outside, &root] {
        let known = who(channel, Some(&alice)).await.unwrap();
        assert_eq!(known, ("alice".to_owned(), api::Role::Viewer));
    }

    let mut clusters = ClusterServiceClient::new(root.clone());
    let token = clusters.create_token(CreateTokenRequest::default()).await.unwrap();
    let of_host: Invitation = token.into_inner().invitation.parse().unwrap();
    let mixed_up = who(&outside, Some(&of_host)).await.unwrap_err();
    assert!(mixed_up.message().contains("is for joining a host"), "{mixed_up}");

    let watch = with_login(WatchVmsRequest::default(), Some(&alice));
    let watch = VmServiceClient::new(outside.clone()).watch_vms(watch).await;
    let watch = watch.unwrap().into_inner();
    let name = "alice".to_owned();
    let deleted = users.delete_user(DeleteUserRequest { name }).await.unwrap();
    assert_eq!(deleted.into_inner().user, created.user);
    assert_eq!(
        who(&outside, Some(&alice)).await.unwrap_err().code(),
        Code::Unauthenticated
    );
    let ended = tokio::time::timeout(Duration::from_secs(10), end_of(watch))
        .await
        .unwrap();
    assert_eq!(ended.code(), Code::Unauthenticated, "{ended}");
    port.ends().await;
}

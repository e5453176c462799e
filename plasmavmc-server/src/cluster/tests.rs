//! Servers in one process that found and join a cluster over TLS.

use std::net::SocketAddr;
use std::sync::Arc;

use chainfire::node::membership;
use chainfire::proto::cluster_client::ClusterClient;
use chainfire::proto::raft_client::RaftClient;
use chainfire::proto::{BackupRequest, MemberAddRequest, ProposeRequest, StatusRequest};
use chainfire::service::serve_connections;
use chainfire::transport::{ConnectOptions, connect};
use plasmavmc_core::stored::ApiToken;
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::{Authority, Invitation, Secret};
use plasmavmc_proto::api::add_cluster_service;
use plasmavmc_store::{Entry, Totp, Transaction, User};
use plasmavmc_types::{HostId, HostMode, HostRecord, Role, ShortName, UserName};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use uuid::Uuid;

use super::{ClusterService, Enrolment, MemberStarter, remove, rotate, tokens};
use crate::config::Config;
use crate::serve::load_identity;

struct TestServer {
    enrolment: Arc<Enrolment>,
    listens: SocketAddr,
    stop: CancellationToken,
    directory: tempfile::TempDir,
}

impl TestServer {
    async fn start(name: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let unused = plasmavmc_store::loopback::unused_address().unwrap();
        let (listens, unused) = (listener.local_addr().unwrap(), unused.to_string());
        let line = ["plasmavmc-server", "--name", name, "--cluster-listen", &unused];
        let dir = ["--dir", directory.path().to_str().unwrap()];
        let config = Config::load([&line[..], &dir[..]].concat()).unwrap();
        let stop = CancellationToken::new();
        let starter = MemberStarter {
            identity: load_identity(&config).unwrap(),
            config,
            kvm: None,
            raft: tokio::runtime::Handle::current(),
            control: tokio::runtime::Handle::current(),
            leases: tokio::runtime::Handle::current(),
            vm_loop: Default::default(),
            store_metrics: Arc::default(),
            host_addresses: Default::default(),
            stop_streams: stop.clone(),
        };
        let enrolment = Arc::new(Enrolment::new(starter, listens));
        let service = Arc::new(ClusterService::new(Arc::clone(&enrolment)));
        let routes = add_cluster_service(Routes::default(), service, 1 << 20).into_axum_router();
        tokio::spawn(serve_connections(
            listener,
            enrolment.client_accept_mode(),
            Default::default(),
            routes,
            10,
            stop.clone(),
        ));
        Self {
            enrolment,
            listens,
            stop,
            directory,
        }
    }

    /// Why it does not join.
    async fn refused(&self, invitation: &Invitation) -> String {
        self.enrolment.join(invitation.clone()).await.unwrap_err().to_string()
    }

    fn authority(&self) -> Option<Authority> {
        Authority::load(&self.directory.path().join("tls")).unwrap()
    }

    async fn ends(self) {
        self.stop.cancel();
        self.enrolment.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_an_invitation_gets_the_keys_of_the_cluster_and_others_get_nothing() {
    let (first, second, third) = tokio::join!(
        TestServer::start("h1"),
        TestServer::start("h2"),
        TestServer::start("h3")
    );
    let place = first.enrolment.bootstrap().await.unwrap();
    let (invitation, _) = tokens::create(&place, 0, 1).await.unwrap();

    let stranger = Invitation {
        authority: Authority::generate().unwrap().fingerprint(),
        ..invitation.clone()
    };
    let refused = second.refused(&stranger).await;
    assert!(refused.contains("another cluster"), "{refused}");
    let guessed = Invitation {
        secret: Secret::generate(),
        ..invitation.clone()
    };
    let refused = second.refused(&guessed).await;
    assert!(refused.contains("not valid for this cluster"), "{refused}");
    let user = User::new(Role::Admin, invitation.secret.hash(), 1);
    let name = UserName::new("alice").unwrap();
    let write = |_: &ClusterView| Ok(Some(Transaction::new().create(Entry::User(name.clone(), user.clone()))));
    place.backend.change(write).await.unwrap();
    let of_person = Invitation {
        id: "alice".to_owned(),
        ..invitation.clone()
    };
    let refused = second.refused(&of_person).await;
    assert!(refused.contains("is for a user login"), "{refused}");
    let nowhere = Invitation {
        servers: vec![third.listens.to_string().parse().unwrap()],
        ..invitation.clone()
    };
    let refused = second.refused(&nowhere).await;
    assert!(refused.contains("is not part of a cluster"), "{refused}");
    assert!(second.authority().is_none());

    second.enrolment.join(invitation.clone()).await.unwrap();
    assert_eq!(
        second.authority().unwrap().fingerprint(),
        place.keys.active_ca().fingerprint()
    );
    let refused = third.refused(&invitation).await;
    assert!(refused.contains("no uses left"), "{refused}");
    assert!(third.authority().is_none());
    for server in [third, second, first] {
        server.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_reaches_all_hosts_and_invitations_of_before_give_it_to_nobody() {
    let (first, second, third) = tokio::join!(
        TestServer::start("h1"),
        TestServer::start("h2"),
        TestServer::start("h3")
    );
    let place = first.enrolment.bootstrap().await.unwrap();
    let (invitation, _) = tokens::create(&place, 0, 2).await.unwrap();
    second.enrolment.join(invitation.clone()).await.unwrap();
    rotate::rotate_cluster_key(&place).await.unwrap();
    let new = place.keys.active_ca().fingerprint();
    assert_ne!(new, invitation.authority);
    for server in [&first, &second] {
        assert_eq!(server.authority().unwrap().fingerprint(), new);
    }
    let refused = third.refused(&invitation).await;
    assert!(refused.contains("key was rotated"), "{refused}");
    let adapted = Invitation {
        authority: new,
        ..invitation
    };
    let refused = third.refused(&adapted).await;
    assert!(refused.contains("not valid for this cluster"), "{refused}");
    let (invitation, _) = tokens::create(&place, 0, 1).await.unwrap();
    third.enrolment.join(invitation).await.unwrap();
    assert_eq!(third.authority().unwrap().fingerprint(), new);
    for server in [third, second, first] {
        server.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_was_removed_gets_nothing_from_the_store_and_writes_nothing() {
    let server = TestServer::start("h1").await;
    let place = server.enrolment.bootstrap().await.unwrap();
    let authority = place.keys.active_ca();
    let address = place.node.options().advertise.clone();
    let removed = HostId::from_uuid(Uuid::from_u128(9));
    for (host, is_refused) in [(removed, true), (place.backend.host, false)] {
        let options = ConnectOptions {
            tls: Some(authority.host_tls(host, &[]).unwrap().client_config),
            ..ConnectOptions::default()
        };
        let channel = connect(&address, &options).unwrap();
        let mut cluster = ClusterClient::new(channel.clone());
        // Others need this to catch up.
        cluster.status(StatusRequest {}).await.unwrap();
        let backup = cluster.backup(BackupRequest {}).await.map(drop);
        assert_eq!(backup.is_err(), is_refused, "{backup:?}");
        // It names no cluster, so nobody can write with it.
        let write = RaftClient::new(channel).propose(ProposeRequest::default()).await;
        let error = write.unwrap_err();
        assert_eq!(error.message().contains("was removed"), is_refused, "{error}");
    }
    server.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_removal_leaves_the_member_and_an_interrupted_one_can_be_repeated() {
    let server = TestServer::start("h1").await;
    let place = server.enrolment.bootstrap().await.unwrap();
    let raft = place.node.member().unwrap();
    let is_member = |name: &str| raft.membership().nodes().any(|(_, peer)| peer.name == name);
    for (name, address) in [("dead", "127.0.0.1:1"), ("half", "127.0.0.1:2")] {
        let request = MemberAddRequest {
            name: name.to_owned(),
            address: address.to_owned(),
            ..MemberAddRequest::default()
        };
        membership::add_learner(&raft, &request).await.unwrap();
    }
    let (id, api) = (HostId::from_uuid(Uuid::from_u128(9)), "127.0.0.1:3".parse().unwrap());
    let record = HostRecord::new(id, "dead".parse().unwrap(), vec![api]).unwrap();
    let record = record.with_cluster_address("127.0.0.1:1".parse().ok());
    let store = async |record: HostRecord| {
        let entry = Entry::from(record);
        let put = |view: &ClusterView| {
            let revision = view.revision_of(&entry.key());
            Ok(Some(
                Transaction::new().expect(entry.key(), revision).put(entry.clone()),
            ))
        };
        place.backend.change(put).await.unwrap();
    };
    store(record.clone()).await;

    let checked = remove::find_removable(&place, "dead", true).await.unwrap();
    store(record.with_mode(HostMode::Draining)).await;
    remove::remove_found(&place, &checked, true).await.unwrap_err();
    assert!(is_member("dead"));

    for name in ["dead", "half"] {
        remove::remove_host(&place, name, true).await.unwrap();
        assert!(!is_member(name));
    }
    remove::remove_host(&place, "half", true).await.unwrap_err();
    server.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_of_an_interrupted_replacement_is_not_kept() {
    let server = TestServer::start("h1").await;
    let place = server.enrolment.bootstrap().await.unwrap();
    let begun = rotate::distribute_authority(&place).await.unwrap();
    let key = rotate::rotate_cluster_key(&place).await.unwrap();
    assert_ne!(key, begun);
    assert_eq!(place.keys.active_ca().fingerprint().to_string(), key);
    server.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_theft_all_users_keep_their_role_and_lose_their_secrets() {
    let server = TestServer::start("h1").await;
    let member = server.enrolment.bootstrap().await.unwrap();
    let token = ApiToken {
        role: Role::Admin,
        secret_sha256: [2; 32],
        created_at_ms: 1,
        expires_at_ms: 0,
    };
    let user = User {
        password_hash: Some("hash".to_owned()),
        totp: Some(Totp::new("AAAA".to_owned(), 0)),
        tokens: [(ShortName::new("keep").unwrap(), token)].into(),
        ..User::new(Role::Admin, [1; 32], 1)
    };
    // More than one transaction ends.
    let names = (0..20).map(|number| UserName::new(format!("user{number}")).unwrap());
    let write = names.fold(Transaction::new(), |write, name| {
        write.create(Entry::User(name, user.clone()))
    });
    member.backend.change(|_| Ok(Some(write.clone()))).await.unwrap();
    let users = |view: &ClusterView| -> Vec<User> { view.users.values().map(|user| user.value.clone()).collect() };

    let first = rotate::rotate_cluster_key(&member).await.unwrap();
    assert_eq!(member.backend.cache.read(users), vec![user; 20]);
    assert_ne!(rotate::rotate_after_theft(&member).await.unwrap(), first);
    let without_secrets = User::new(Role::Admin, [0; 32], 1);
    assert_eq!(member.backend.cache.read(users), vec![without_secrets; 20]);
    server.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_does_not_take_the_keys_of_one_that_its_host_has_left() {
    let server = TestServer::start("h1").await;
    let left = Authority::generate().unwrap();
    left.save(&server.directory.path().join("tls")).unwrap();
    let place = server.enrolment.bootstrap().await.unwrap();
    assert_ne!(place.keys.active_ca().fingerprint(), left.fingerprint());
    assert_eq!(
        server.authority().unwrap().fingerprint(),
        place.keys.active_ca().fingerprint()
    );
    server.ends().await;
}

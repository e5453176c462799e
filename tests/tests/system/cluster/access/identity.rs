//! Servers serve hosts of their cluster, users with an invitation, and root on the same machine. Nobody else learns or
//! changes anything.

use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use chainfire::proto::raft_client::RaftClient;
use chainfire::proto::{LogId, Vote, VoteRequest};
use plasmavmc_identity::{Authority, Invitation, Secret, pinned_client_config};
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use plasmavmc_proto::api::{
    ClusterStatusRequest, CreateTokenRequest, CreateVmRequest, DeleteUserRequest, DirectBoot, InitRequest, JoinRequest,
    ListVmsRequest, Role, SetSshKeysRequest,
};
use plasmavmc_tests::lab::cluster::access::{
    RemoteUser, accepts_tls12, channel, crypto_provider, invite_user, tls_with_client_cert,
};
use plasmavmc_tests::lab::cluster::{
    LoopbackCluster, NamespaceCluster, Node, Programs, Sandbox, bare_vm_request, until, with_cluster,
};
use plasmavmc_types::HostId;
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::transport::Channel;
use tonic::{Code, Status};
use uuid::Uuid;

use crate::cluster::SOON;

const CLUSTER_PORT: u16 = 50052;

async fn status(channel: &Channel) -> Result<(), Status> {
    let mut client = ClusterServiceClient::new(channel.clone());
    client.status(ClusterStatusRequest {}).await.map(drop)
}

/// What a stranger does, and how it connects.
type Stranger = (&'static str, Option<Arc<ClientConfig>>);

/// How strangers try to connect.
fn strangers(authority: &Authority) -> Result<[Stranger; 3]> {
    let nobody = pinned_client_config(authority.fingerprint())?;
    let own = Authority::generate()?;
    let foreign = tls_with_client_cert(authority.fingerprint(), &own, HostId::from_uuid(Uuid::nil()))?;
    Ok([
        ("without encryption", None),
        ("without a certificate", Some(nobody)),
        ("with a certificate of its own making", Some(foreign)),
    ])
}

/// Checks the name and the certificate of the server in the usual way, as most programs do.
fn usual(authority: &Authority) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.certificate_pem().as_bytes())?)?;
    let mut config = ClientConfig::builder_with_provider(crypto_provider()?)
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// A candidate that members of its cluster would have to vote for.
async fn stands_for_election(channel: &Channel, cluster_id: &str, term: u64) -> Result<(), Status> {
    let request = VoteRequest {
        cluster_id: cluster_id.to_owned(),
        to: 1,
        vote: Some(Vote {
            term: term + 1,
            node: 2,
            committed: false,
        }),
        last: Some(LogId {
            term: term + 1,
            leader: 2,
            index: 1 << 32,
        }),
        ..VoteRequest::default()
    };
    RaftClient::new(channel.clone()).vote(request).await.map(drop)
}

#[test]
fn strangers_on_the_network_are_refused_and_their_raft_messages_change_nothing() -> Result<()> {
    let cluster = NamespaceCluster::build(1)?;
    cluster.run(async || {
        cluster.init().await?;
        let authority = Authority::load(&cluster.ca_dir(0))?.context("the host has no authority")?;
        let client = cluster.client(0)?;
        let before = client.status().await?;
        let (api, members) = (
            cluster.api_address(0),
            format!("{}:{CLUSTER_PORT}", cluster.lab()[0].ipv4()),
        );
        for (how, tls) in strangers(&authority)? {
            for address in [&api, &members] {
                let channel = channel(address, tls.clone())?;
                let refused = status(&channel).await;
                ensure!(refused.is_err(), "{address} serves a stranger {how}");
                let elected = stands_for_election(&channel, &before.cluster_id, before.term).await;
                ensure!(elected.is_err(), "{address} votes for a stranger {how}");
            }
        }
        for (how, tls) in strangers(&authority)?.into_iter().take(2) {
            let refused = status(&channel(&api, tls)?).await.err().context("served")?;
            ensure!(refused.code() == Code::Unauthenticated, "{how}: {refused:?}");
        }
        for address in [&api, &members] {
            let is_accepted = accepts_tls12(address).await.with_context(|| address.clone())?;
            ensure!(!is_accepted, "{address} accepts TLS 1.2");
        }
        let after = client.status().await?;
        ensure!(
            (after.term, &after.leader) == (before.term, &before.leader),
            "{before:?}, {after:?}"
        );
        Ok(())
    })
}

/// Calls with the role that each needs, and their outcomes. `kernel` is a file of the host.
async fn tries(person: &RemoteUser, name: &str, kernel: &str) -> [(&'static str, Role, Result<(), Status>); 6] {
    let mut vms = VmServiceClient::new(person.channel.clone());
    let mut cluster = ClusterServiceClient::new(person.channel.clone());
    let vm = CreateVmRequest {
        powered_off: true,
        ..bare_vm_request(&format!("of-{name}"))
    };
    let with_kernel = CreateVmRequest {
        name: format!("kernel-of-{name}"),
        direct_boot: Some(DirectBoot {
            kernel: kernel.to_owned(),
            ..DirectBoot::default()
        }),
        ..vm.clone()
    };
    let list = vms.list_vms(person.request(ListVmsRequest::default())).await;
    let create = vms.create_vm(person.request(vm)).await;
    let reach_in = vms.create_vm(person.request(with_kernel)).await;
    let invite = cluster
        .create_token(person.request(CreateTokenRequest::default()))
        .await;
    let read_keys = cluster.set_ssh_keys(person.request(SetSshKeysRequest::default())).await;
    let key = SetSshKeysRequest {
        add: vec!["ssh-ed25519 AAAA me@home".to_owned()],
        ..SetSshKeysRequest::default()
    };
    let add_key = cluster.set_ssh_keys(person.request(key)).await;
    [
        ("lists VMs", Role::Viewer, list.map(drop)),
        ("creates a VM", Role::Operator, create.map(drop)),
        ("uses a file of the host", Role::Admin, reach_in.map(drop)),
        ("invites hosts", Role::Admin, invite.map(drop)),
        ("asks for the SSH keys of new VMs", Role::Operator, read_keys.map(drop)),
        ("adds an SSH key for new VMs", Role::Admin, add_key.map(drop)),
    ]
}

#[test]
fn users_do_what_their_role_allows_until_they_are_deleted() {
    with_cluster(1, |cluster| async move {
        let (node, client) = (cluster.nodes().first().context("a node")?, cluster.client(0)?);
        let authority = Authority::load(&node.dir().join("tls"))?.context("the host has no authority")?;
        let kernel = cluster.directory().join("kernel");
        std::fs::write(&kernel, "a kernel")?;
        let kernel = kernel.to_str().context("a plain path")?;
        for role in [Role::Viewer, Role::Operator, Role::Admin] {
            let name = role.as_str_name().to_lowercase();
            let invitation = invite_user(&client, &name, role, None).await?;
            let person = RemoteUser::new(&invitation)?;
            let seen = person.who_am_i().await?;
            ensure!(seen == (name.clone(), role), "{name} is taken for {seen:?}");
            for (what, needs, outcome) in tries(&person, &name, kernel).await {
                let is_right = match &outcome {
                    Ok(()) => role >= needs,
                    Err(status) => role < needs && status.code() == Code::PermissionDenied,
                };
                ensure!(is_right, "{name} {what}: {outcome:?}");
            }
            let program = RemoteUser {
                channel: channel(&node.api, Some(usual(&authority)?))?,
                bearer: person.bearer.clone(),
            };
            ensure!(program.who_am_i().await? == seen, "{name} is another one for programs");
            let guess = Invitation {
                secret: Secret::generate(),
                ..invitation
            };
            refused(&RemoteUser::new(&guess)?).await?;
            client.users().delete_user(DeleteUserRequest { name }).await?;
            refused(&person).await?;
        }
        Ok(())
    });
}

async fn refused(person: &RemoteUser) -> Result<()> {
    let seen = person.who_am_i().await;
    let is_refused = seen
        .as_ref()
        .is_err_and(|status| status.code() == Code::Unauthenticated);
    ensure!(is_refused, "{seen:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invitation_admits_as_many_hosts_as_it_says_and_a_wrong_one_none() -> Result<()> {
    let cluster = LoopbackCluster::prepare_at(Sandbox::new()?, Programs::find()?, 3)?;
    hosts_are_invited(&cluster).await.with_context(|| cluster.log_tails())
}

async fn hosts_are_invited(cluster: &LoopbackCluster) -> Result<()> {
    let [founder, second, third] = cluster.nodes() else {
        bail!("not three");
    };
    for node in cluster.nodes() {
        cluster.restart_node(node, &[])?;
        until("the server to listen", SOON, async || {
            TcpStream::connect(&node.api).await
        })
        .await?;
    }
    let client = founder.client()?;
    client.cluster().init(InitRequest {}).await?;
    let line = client.create_invitation(1).await?;
    let invitation: Invitation = line.parse().map_err(anyhow::Error::msg)?;
    let guess = Invitation {
        secret: Secret::generate(),
        ..invitation.clone()
    };
    let foreign = Invitation {
        authority: Authority::generate()?.fingerprint(),
        ..invitation
    };
    let (start, _) = line.split_at(line.len() / 2);
    let (guess, foreign) = (guess.to_string(), foreign.to_string());
    for (wrong, says) in [
        (start, "invitation is incomplete"),
        (guess.as_str(), "not valid for this cluster"),
        (foreign.as_str(), "another cluster"),
    ] {
        not_admitted(second, wrong, says).await?;
    }
    join(second, &line).await?;
    not_admitted(third, &line, "no uses left").await?;
    join(third, &client.create_invitation(1).await?).await?;
    cluster.until_all_formed().await
}

async fn join(node: &Node, invitation: &str) -> Result<(), Status> {
    let client = node.client().map_err(|error| Status::internal(error.to_string()))?;
    let invitation = invitation.to_owned();
    client.cluster().join(JoinRequest { invitation }).await.map(drop)
}

async fn not_admitted(node: &Node, invitation: &str, says: &str) -> Result<()> {
    let refused = join(node, invitation).await.err().context("it is admitted")?;
    ensure!(refused.message().contains(says), "not {says:?}: {refused:?}");
    Ok(())
}

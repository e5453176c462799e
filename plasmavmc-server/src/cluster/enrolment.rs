//! Takes a server that belongs to no cluster into one, in the same process.
//!
//! ```text
//!            Init                     Join (invitation)
//!   outside ------> founding         ------> asking a member ---> taking a place
//!                      |                                               |
//!                      +--> settings and own record written            +--> own record seen
//!                      |                                               |
//!                      +-----------------> inside <--------------------+
//! ```
//! The keys of the cluster are stored before the store begins: a member without them could not go on.
//!
//! Must never: do two of these at once, or leave one half done because its caller disconnected; tell the secret of an
//! invitation to a server that is not of its cluster.

use std::error::Error as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use chainfire::node::Start;
use chainfire::transport;
use chainfire::transport::{Accepts, ConnectOptions};
use plasmavmc_api::{ApiError, ClusterError, Member, Membership, MembershipWatch};
use plasmavmc_identity::{Authority, Invitation, connects_to};
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::{AdmitRequest, AdmitResponse};
use plasmavmc_store::chain::chain;
use plasmavmc_store::task;
use plasmavmc_types::{Address, HostRecord};
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::{Mutex, watch};
use tonic::{Code, Request, Status};

use super::member::{Joined, MemberError, Running, Starter};
use super::presence::{Addresses, Presence, keep_only, own_ip, source_to};
use super::records;
use super::records::Refreshed;
use crate::config::Beginning;

/// How long a member may take to admit this host.
const ADMIT_WITHIN: Duration = Duration::from_secs(10);
/// How long this server may take to catch up with the cluster.
const SETTLE_WITHIN: Duration = Duration::from_secs(30);
/// The interval between checks of a cluster without a quorum.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Founds or joins a cluster, and holds what runs afterwards.
#[derive(Debug)]
pub struct Enrolment {
    starter: Starter,
    /// The address of the client port.
    listens: SocketAddr,
    /// For encrypted connections of clients, as soon as this server has the keys of its cluster.
    clients: watch::Sender<Option<Arc<ServerConfig>>>,
    membership: watch::Sender<Membership>,
    running: Mutex<Option<Running>>,
}

impl Enrolment {
    pub fn new(starter: Starter, listens: SocketAddr) -> Self {
        let is_told = starter.config.beginning != Beginning::Wait;
        let standing = match is_told || takes_part(&starter) {
            true => Membership::Starting,
            false => Membership::Outside,
        };
        Self {
            starter,
            listens,
            clients: watch::Sender::new(None),
            membership: watch::Sender::new(standing),
            running: Mutex::new(None),
        }
    }

    /// This server's membership, as a value to watch.
    pub fn membership(&self) -> MembershipWatch {
        self.membership.subscribe()
    }

    /// Whether this host belongs to a cluster, since now or an earlier run.
    pub fn is_member(&self) -> bool {
        takes_part(&self.starter)
    }

    /// What the client port accepts.
    pub fn accepts(&self) -> Accepts {
        Accepts::Both(self.clients.subscribe())
    }

    fn own_record(&self, addresses: &Addresses) -> Result<HostRecord, ApiError> {
        Ok(records::own_record(&self.starter.identity, addresses)?)
    }

    /// Prepares to take part with these keys. `ip` is an address of this machine for what the settings leave open.
    fn presence(&self, ip: IpAddr, authority: Authority) -> Result<Presence, MemberError> {
        let Starter { identity, config, .. } = &self.starter;
        let addresses = Addresses::of(config, self.listens, ip)?;
        Ok(Presence::new(
            config,
            identity,
            addresses,
            authority,
            self.clients.clone(),
        )?)
    }

    /// Starts the member of the store. From then on, clients can connect from other machines.
    async fn begin(&self, start: Start, presence: Presence) -> Result<Joined, MemberError> {
        let clients = Arc::clone(&presence.tls.clients);
        let joined = self.starter.join(start, presence).await?;
        self.clients.send_replace(Some(clients));
        Ok(joined)
    }

    /// Continues as the member that this host already is.
    pub async fn resume(self: &Arc<Self>) -> Result<(), MemberError> {
        let mut running = self.running.lock().await;
        let directory = &self.starter.config.directories.tls;
        let authority = Authority::load(directory)?.ok_or_else(|| MemberError::NoAuthority(directory.clone()))?;
        let known = self.starter.identity.address;
        let ip = own_ip(known).await;
        if let Some(known) = known.filter(|known| *known != ip && self.starter.config.cluster_advertise.is_none()) {
            tracing::warn!(
                "the address of this host changed from {known} to {ip}. The other hosts are \
                 updated as soon as a majority is connected. If too many addresses changed at the \
                 same time, restore the old addresses"
            );
        }
        let presence = self.presence(ip, authority)?;
        let addresses = presence.addresses.clone();
        let joined = self.begin(Start::Resume, presence).await?;
        let leadership = joined.leadership.clone();
        let started = self.starter.run(joined).await?;
        let place = Arc::clone(&started.place);
        self.membership.send_replace(Membership::Inside(Arc::clone(&place)));
        *running = Some(started);
        let this = Arc::clone(self);
        let stop = place.backend.stop.clone();
        // Without a quorum nothing can be written yet, but this server is already useful.
        task::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = this.refresh_record(&place, &addresses, leadership) => {}
            }
        });
        Ok(())
    }

    /// Founds a cluster with this host.
    pub async fn found(self: &Arc<Self>) -> Result<Arc<Member>, ApiError> {
        let this = Arc::clone(self);
        // A task of its own, so that it continues if the caller disconnects.
        let founding = task::spawn(async move { this.found_now().await });
        founding.await.map_err(|error| ApiError::Internal(error.to_string()))?
    }

    /// Calls that arrive meanwhile get a response that asks them to retry.
    async fn on_the_way<T>(&self, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
        self.membership.send_replace(Membership::Starting);
        let done = work.await;
        if done.is_err() {
            self.membership.send_if_modified(|membership| {
                let is_nowhere = matches!(membership, Membership::Starting);
                if is_nowhere {
                    *membership = Membership::Outside;
                }
                is_nowhere
            });
        }
        done
    }

    async fn found_now(&self) -> Result<Arc<Member>, ApiError> {
        let mut running = self.running.try_lock().map_err(|_| ClusterError::UnderWay)?;
        self.refuse_member(running.as_ref())?;
        if self.starter.identity.witness {
            return Err(ClusterError::WitnessFounds.into());
        }
        self.on_the_way(self.found_as(&mut running)).await
    }

    async fn found_as(&self, running: &mut Option<Running>) -> Result<Arc<Member>, ApiError> {
        let presence = self.founds().await.map_err(cannot_found)?;
        let record = self.own_record(&presence.addresses)?;
        let joined = self.begin(Start::Found, presence).await.map_err(cannot_found)?;
        if let Err(error) = records::found(&*joined.kv, joined.leadership.clone(), &record).await {
            joined.abandon().await;
            return Err(error);
        }
        let started = self.starter.run(joined).await.map_err(cannot_found)?;
        let place = self.settle(started, running).await?;
        tracing::info!(host = %record.name(), "created a cluster");
        Ok(place)
    }

    /// Makes the keys of a new cluster. Keys that are there may be those of a cluster that this host has left, whose
    /// other hosts still have them.
    async fn founds(&self) -> Result<Presence, MemberError> {
        let ip = own_ip(None).await;
        if self.starter.config.cluster_advertise.is_none() && ip.is_loopback() {
            tracing::warn!(
                "this host has no default route, so no other host can join yet: connect the \
                 network and restart this server, or start it with --cluster-advertise"
            );
        }
        let Starter { identity, config, .. } = &self.starter;
        identity.keep_address(&config.directories.state, ip)?;
        let authority = Authority::generate()?;
        keep_only(&config.directories.tls, &authority)?;
        self.presence(ip, authority)
    }

    /// Joins the cluster that this invitation leads to.
    pub async fn join(self: &Arc<Self>, invitation: Invitation) -> Result<Arc<Member>, ApiError> {
        let this = Arc::clone(self);
        let joining = task::spawn(async move { this.join_now(&invitation).await });
        joining.await.map_err(|error| ApiError::Internal(error.to_string()))?
    }

    async fn join_now(&self, invitation: &Invitation) -> Result<Arc<Member>, ApiError> {
        let mut running = self.running.try_lock().map_err(|_| ClusterError::UnderWay)?;
        self.refuse_member(running.as_ref())?;
        self.on_the_way(self.join_as(&mut running, invitation)).await
    }

    async fn join_as(&self, running: &mut Option<Running>, invitation: &Invitation) -> Result<Arc<Member>, ApiError> {
        let cannot_join = |reason: String| ApiError::from(ClusterError::CannotJoin { reason });
        let (ip, admitted) = self.ask(invitation).await?;
        let authority = Authority::from_pem(&admitted.ca_certificate, &admitted.ca_key).map_err(cannot_join)?;
        let start = Start::Join {
            via: admitted.members,
            as_learner: admitted.as_learner,
        };
        let joined = self.begin_with(start, ip, authority).await;
        let joined = joined.map_err(|error| cannot_join(chain(&error)))?;
        let started = self.starter.run(joined).await;
        let started = started.map_err(|error| cannot_join(chain(&error)))?;
        let place = self.settle(started, running).await?;
        tracing::info!(cluster = %admitted.cluster_id, "joined a cluster");
        Ok(place)
    }

    /// Stores the keys of the cluster, and starts the member of the store.
    async fn begin_with(&self, start: Start, ip: IpAddr, authority: Authority) -> Result<Joined, MemberError> {
        let Starter { identity, config, .. } = &self.starter;
        let directory = &config.directories.tls;
        keep_only(directory, &authority)?;
        identity.keep_address(&config.directories.state, ip)?;
        let joined = match self.presence(ip, authority) {
            Ok(presence) => self.begin(start, presence).await,
            Err(error) => Err(error),
        };
        if joined.is_err() && !self.is_member() {
            // Only hosts of the cluster may keep its keys. Joining brings them again.
            let _ = std::fs::remove_dir_all(directory);
        }
        joined
    }

    fn refuse_member(&self, running: Option<&Running>) -> Result<(), ApiError> {
        if running.is_none() && !self.is_member() {
            return Ok(());
        }
        let node = running.map(|running| &running.place.node);
        let cluster = node.and_then(|node| Some(node.member().ok()?.cluster_id().to_owned()));
        let cluster = cluster.unwrap_or_else(|| "its cluster member is not running: restart this server".to_owned());
        Err(ClusterError::AlreadyMember(cluster).into())
    }

    /// Asks the servers of an invitation, one after the other, to admit this host. Also returns the address of this
    /// machine from which it has reached the one that did.
    async fn ask(&self, invitation: &Invitation) -> Result<(IpAddr, AdmitResponse), ApiError> {
        let tls = connects_to(invitation.authority).map_err(|error| ApiError::Internal(chain(&error)))?;
        let mut reasons = Vec::new();
        for server in &invitation.servers {
            let asked = async {
                match self.ask_one(server, invitation, &tls).await {
                    // A server that replaces its key closes its connections. Asking twice admits this host only once.
                    Err(status) if status.source().is_some() => self.ask_one(server, invitation, &tls).await,
                    answer => answer,
                }
            };
            let answer = tokio::time::timeout(ADMIT_WITHIN, asked).await;
            let late = |_| {
                Err(Status::deadline_exceeded(format!(
                    "no response within {} s",
                    ADMIT_WITHIN.as_secs()
                )))
            };
            match answer.unwrap_or_else(late) {
                Ok(answer) => return Ok(answer),
                Err(status) => {
                    reasons.push(format!("{server}: {}", reason_of(&status)));
                    // Any other member would give the same answer.
                    if is_refusal(status.code()) {
                        break;
                    }
                }
            }
        }
        let reason = reasons.join("; ");
        Err(ClusterError::CannotJoin { reason }.into())
    }

    async fn ask_one(
        &self,
        server: &Address,
        invitation: &Invitation,
        tls: &Arc<ClientConfig>,
    ) -> Result<(IpAddr, AdmitResponse), Status> {
        let Starter { identity, config, .. } = &self.starter;
        let ip = source_to(server.as_str()).await;
        let ip = ip.map_err(|error| Status::unavailable(format!("unreachable: {error}")))?;
        let addresses = Addresses::of(config, self.listens, ip);
        let addresses = addresses.map_err(|invalid| Status::invalid_argument(invalid.to_string()))?;
        let options = ConnectOptions {
            tls: Some(Arc::clone(tls)),
            ..ConnectOptions::default()
        };
        let channel = transport::connect(server.as_str(), &options);
        let channel = channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut request = Request::new(AdmitRequest {
            token: format!("{}.{}", invitation.id, invitation.secret.reveal()),
            host_id: identity.host_id.to_string(),
            name: identity.name.to_string(),
            api_address: addresses.api.to_string(),
            cluster_address: addresses.cluster.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            witness: identity.witness,
        });
        request.set_timeout(ADMIT_WITHIN);
        let admitted = ClusterServiceClient::new(channel).admit(request).await?;
        Ok((ip, admitted.into_inner()))
    }

    /// Publishes the membership once this server has its own host record from the cluster, or after a timeout.
    async fn settle(&self, started: Running, running: &mut Option<Running>) -> Result<Arc<Member>, ApiError> {
        let place = Arc::clone(&started.place);
        let host = place.backend.host;
        let known = place
            .backend
            .wait_for(|view| view.hosts.get(&host)?.record.as_ref().map(drop));
        let settled = matches!(tokio::time::timeout(SETTLE_WITHIN, known).await, Ok(Ok(())));
        self.membership.send_replace(Membership::Inside(Arc::clone(&place)));
        *running = Some(started);
        if settled {
            return Ok(place);
        }
        Err(ApiError::Behind(SETTLE_WITHIN))
    }

    /// Completes what an earlier start left undone, as soon as the cluster accepts writes.
    async fn refresh_record(&self, place: &Member, addresses: &Addresses, leadership: watch::Receiver<bool>) {
        let mut written: Option<Address> = None;
        while written.as_ref() != Some(&addresses.cluster) {
            // The store may know the earlier address for a while. The record has the same one, because a member of the
            // store belongs to the host with its address.
            let known = known_address(place, &addresses.cluster);
            if let Some(cluster) = known.filter(|known| written.as_ref() != Some(known)) {
                let api = addresses.api.clone();
                let found = Addresses { api, cluster };
                match self.try_refresh(place, &found, &leadership).await {
                    Ok(Refreshed::Removed) => {
                        tracing::error!(
                            "this host was removed from its cluster: to rejoin, start the server \
                             with an empty data directory"
                        );
                        return;
                    }
                    Ok(refreshed) => {
                        if refreshed == Refreshed::Changed {
                            tracing::info!("updated this host's addresses and name in the cluster");
                        }
                        written = Some(found.cluster);
                    }
                    Err(error) => tracing::debug!(%error, "failed to update this host's record, retrying"),
                }
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    async fn try_refresh(
        &self,
        place: &Member,
        addresses: &Addresses,
        leadership: &watch::Receiver<bool>,
    ) -> Result<Refreshed, ApiError> {
        let (kv, record) = (&*place.backend.kv, self.own_record(addresses)?);
        place.backend.catch_up().await?;
        if place.backend.cache.config().is_none() {
            // The server was killed while it founded the cluster.
            records::found(kv, leadership.clone(), &record).await?;
        }
        let settings = place.backend.cache.config();
        let namesake = place
            .backend
            .cache
            .read(|view| records::namesake(view, &record).map(HostRecord::id));
        if let Some(host) = namesake {
            tracing::error!(%host, name = %record.name(), "the name is already in use by another host: choose a different name for this host");
            return Ok(Refreshed::AsItWas);
        }
        records::refresh(kv, &record, settings.as_ref()).await
    }

    /// Stops everything that runs.
    pub async fn stop(&self) {
        let running = self.running.lock().await.take();
        self.membership.send_replace(Membership::Leaving);
        if let Some(running) = running {
            running.stop().await;
        }
    }
}

/// Where the store looks for this member. `own` if it was removed, and `None` while the members are not known.
fn known_address(place: &Member, own: &Address) -> Option<Address> {
    let member = place.node.member().ok()?;
    let membership = member.membership();
    membership.nodes().next()?;
    match membership.get_node(&member.id()) {
        Some(peer) => peer.address.parse().ok(),
        None => Some(own.clone()),
    }
}

fn takes_part(starter: &Starter) -> bool {
    starter.config.directories.is_member()
}

/// Why a server has not admitted this host.
fn reason_of(status: &Status) -> String {
    // A connection that fails has its reason in the causes.
    let Some(cause) = std::error::Error::source(status) else {
        return status.message().to_owned();
    };
    let reason = chain(cause);
    // With these words, TLS refuses a certificate, and an answer without encryption.
    if reason.contains("invalid peer certificate") {
        "the server belongs to another cluster, or the cluster key was rotated after the \
         invitation was created"
            .to_owned()
    } else if reason.contains("received corrupt message") {
        "the remote server is not part of a cluster".to_owned()
    } else {
        reason
    }
}

fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::PermissionDenied | Code::InvalidArgument | Code::AlreadyExists
    )
}

fn cannot_found(error: MemberError) -> ApiError {
    let reason = chain(&error);
    ClusterError::CannotFound { reason }.into()
}

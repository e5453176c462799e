//! Bootstraps or joins a cluster from a running standalone server.
//!
//! ```text
//!            Init                     Join (invitation)
//!   outside ------> founding         ------> asking a member ---> taking a place
//!                      |                                               |
//!                      +--> settings and own record written            +--> own record seen
//!                      |                                               |
//!                      +-----------------> inside <--------------------+
//! ```
//! The cluster keys are saved before the store starts: a member could not resume without them.
//!
//! Must never: run two enrolments at once, or leave one half done because its caller disconnected; send the secret of
//! an invitation to a server of another cluster.

use std::error::Error as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use chainfire::node::StartMode;
use chainfire::transport;
use chainfire::transport::{AcceptMode, ConnectOptions};
use plasmavmc_api::{ApiError, ClusterError, Member, Membership, MembershipWatch};
use plasmavmc_host::package::{PackageError, own_software};
use plasmavmc_identity::{Authority, Invitation, Keyring, pinned_client_config};
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::{AdmitRequest, AdmitResponse};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::task;
use plasmavmc_types::{Address, HostRecord, Software};
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::{Mutex, watch};
use tonic::{Code, Request, Status};

use super::endpoint::{
    AdvertisedAddresses, MemberEndpoint, address_change, certificate_names, ip_to_advertise, member_ip,
    replace_authority, resolve_source_ip,
};
use super::member::{MemberError, MemberStarter, RunningMember, StartedStore};
use super::records;
use super::records::RecordRefreshOutcome;
use crate::config::StartupMode;

/// How long a member may take to admit this host.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long this server may take to catch up with the cluster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between checks of a cluster without a quorum.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between queries for this host's version while they fail.
const VERSION_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Bootstraps or joins a cluster, and owns the running member afterwards.
#[derive(Debug)]
pub struct Enrolment {
    starter: MemberStarter,
    /// The address of the client port.
    listen_address: SocketAddr,
    /// For encrypted connections of clients, as soon as this server has the keys of its cluster.
    client_port_tls: watch::Sender<Option<Arc<ServerConfig>>>,
    membership: watch::Sender<Membership>,
    running: Mutex<Option<RunningMember>>,
}

impl Enrolment {
    pub fn new(starter: MemberStarter, listen_address: SocketAddr) -> Self {
        let starts_automatically = starter.config.startup_mode != StartupMode::Wait;
        let state = match starts_automatically || starter.config.directories.has_cluster_state() {
            true => Membership::Starting,
            false => Membership::NotJoined,
        };
        Self {
            starter,
            listen_address,
            client_port_tls: watch::Sender::new(None),
            membership: watch::Sender::new(state),
            running: Mutex::new(None),
        }
    }

    /// This server's membership, as a value to watch.
    pub fn membership(&self) -> MembershipWatch {
        self.membership.subscribe()
    }

    /// Whether this host belongs to a cluster, since now or an earlier run.
    pub fn is_member(&self) -> bool {
        self.starter.config.directories.has_cluster_state()
    }

    /// What the client port accepts.
    pub fn client_accept_mode(&self) -> AcceptMode {
        AcceptMode::Both(self.client_port_tls.subscribe())
    }

    /// Prepares this member's addresses and TLS settings. `ip` is used for addresses that are not configured.
    fn prepare_endpoint(&self, ip: IpAddr, authority: Authority) -> Result<MemberEndpoint, MemberError> {
        let MemberStarter { identity, config, .. } = &self.starter;
        let addresses = AdvertisedAddresses::from_config(config, self.listen_address, ip)?;
        let tls = authority.host_tls(identity.host_id, &certificate_names(config, identity, &addresses))?;
        let keys = Keyring::open(&config.directories.tls, authority, tls.clone())?;
        Ok(MemberEndpoint {
            addresses,
            keys: Arc::new(keys),
            tls,
            client_port_tls: self.client_port_tls.clone(),
        })
    }

    /// Starts the member of the store. From then on, clients can connect from other machines.
    async fn start_store(&self, start: StartMode, endpoint: MemberEndpoint) -> Result<StartedStore, MemberError> {
        let clients = Arc::clone(&endpoint.tls.client_port);
        let joined = self.starter.start_store(start, endpoint).await?;
        self.client_port_tls.send_replace(Some(clients));
        Ok(joined)
    }

    /// Continues as the member that this host already is.
    pub async fn resume_membership(self: &Arc<Self>) -> Result<(), MemberError> {
        let mut running = self.running.lock().await;
        let directory = &self.starter.config.directories.tls;
        let authority = Authority::load(directory)?.ok_or_else(|| MemberError::NoAuthority(directory.clone()))?;
        let identity = &self.starter.identity;
        let (known, ip) = (identity.current_address(), member_ip(identity).await);
        identity.save_current_address(&self.starter.config.directories.state, ip)?;
        if let Some(known) = known.filter(|known| *known != ip && self.starter.config.cluster_advertise.is_none()) {
            tracing::warn!(
                "the address of this host changed from {known} to {ip}. The other hosts are updated as soon as a \
                 majority is connected. If too many addresses changed at the same time, restore the old addresses"
            );
        }
        let endpoint = self.prepare_endpoint(ip, authority)?;
        let addresses = endpoint.addresses.clone();
        let joined = self.start_store(StartMode::Resume, endpoint).await?;
        let leadership = joined.leadership.clone();
        let started = self.starter.start_components(joined).await?;
        let place = Arc::clone(&started.member);
        self.membership.send_replace(Membership::Joined(Arc::clone(&place)));
        *running = Some(started);
        let this = Arc::clone(self);
        let stop = place.backend.stop.clone();
        // Without a quorum nothing can be written yet, but this server is already useful.
        task::spawn(async move {
            let refresh = |software| this.refresh_host_record(&place, &addresses, &leadership, software);
            stop.run_until_cancelled(refresh_until_version_is_known(own_software, refresh))
                .await;
        });
        Ok(())
    }

    /// See [`address_change`].
    pub async fn address_change(&self) -> Option<IpAddr> {
        address_change(&self.starter.config).await
    }

    /// Bootstraps a new cluster on this host.
    pub async fn bootstrap(self: &Arc<Self>) -> Result<Arc<Member>, ApiError> {
        let this = Arc::clone(self);
        // A task of its own, so that it continues if the caller disconnects.
        let founding = task::spawn(async move { this.lock_and_bootstrap().await });
        founding.await.map_err(|error| ApiError::Internal(error.to_string()))?
    }

    /// Calls that arrive meanwhile get a response that asks them to retry.
    async fn with_starting_state<T>(&self, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
        self.membership.send_replace(Membership::Starting);
        let done = work.await;
        if done.is_err() {
            self.membership.send_if_modified(|membership| {
                let is_starting = matches!(membership, Membership::Starting);
                if is_starting {
                    *membership = Membership::NotJoined;
                }
                is_starting
            });
        }
        done
    }

    async fn lock_and_bootstrap(&self) -> Result<Arc<Member>, ApiError> {
        let mut running = self.running.try_lock().map_err(|_| ClusterError::InProgress)?;
        self.check_not_member(running.as_ref())?;
        if self.starter.identity.witness {
            return Err(ClusterError::WitnessCannotCreate.into());
        }
        self.with_starting_state(self.bootstrap_locked(&mut running)).await
    }

    async fn bootstrap_locked(&self, running: &mut Option<RunningMember>) -> Result<Arc<Member>, ApiError> {
        let endpoint = self.prepare_bootstrap().await.map_err(bootstrap_error)?;
        let record = records::own_host_record(&self.starter.identity, &endpoint.addresses)?;
        let record = record.with_software(own_software().await.map_err(software_error)?);
        let joined = self
            .start_store(StartMode::Bootstrap, endpoint)
            .await
            .map_err(bootstrap_error)?;
        if let Err(error) = records::write_initial_records(&*joined.kv, joined.leadership.clone(), &record).await {
            joined.shutdown().await;
            return Err(error);
        }
        let started = self.starter.start_components(joined).await.map_err(bootstrap_error)?;
        let place = self.publish_membership(started, running).await?;
        tracing::info!(host = %record.name(), "created a cluster");
        Ok(place)
    }

    /// Generates the keys of a new cluster. Existing keys are not reused: they may belong to a cluster that this host
    /// has left, whose hosts still have them.
    async fn prepare_bootstrap(&self) -> Result<MemberEndpoint, MemberError> {
        let ip = ip_to_advertise(None).await;
        if self.starter.config.cluster_advertise.is_none() && ip.is_loopback() {
            tracing::warn!(
                "this host has no default route, so no other host can join yet: connect the \
                 network and restart this server, or start it with --cluster-advertise"
            );
        }
        let MemberStarter { identity, config, .. } = &self.starter;
        identity.save_address(&config.directories.state, ip)?;
        let authority = Authority::generate()?;
        replace_authority(&config.directories.tls, &authority)?;
        self.prepare_endpoint(ip, authority)
    }

    /// Joins the cluster that this invitation leads to.
    pub async fn join(self: &Arc<Self>, invitation: Invitation) -> Result<Arc<Member>, ApiError> {
        let this = Arc::clone(self);
        let joining = task::spawn(async move { this.lock_and_join(&invitation).await });
        joining.await.map_err(|error| ApiError::Internal(error.to_string()))?
    }

    async fn lock_and_join(&self, invitation: &Invitation) -> Result<Arc<Member>, ApiError> {
        let mut running = self.running.try_lock().map_err(|_| ClusterError::InProgress)?;
        self.check_not_member(running.as_ref())?;
        self.with_starting_state(self.join_locked(&mut running, invitation))
            .await
    }

    async fn join_locked(
        &self,
        running: &mut Option<RunningMember>,
        invitation: &Invitation,
    ) -> Result<Arc<Member>, ApiError> {
        let cannot_join = |reason: String| ApiError::from(ClusterError::CannotJoin { reason });
        let (ip, admitted) = self.request_admission(invitation).await?;
        let authority = Authority::from_pem(&admitted.ca_certificate, &admitted.ca_key).map_err(cannot_join)?;
        let start = StartMode::Join {
            via: admitted.members,
            as_learner: admitted.as_learner,
        };
        let joined = self.save_keys_and_start(start, ip, authority).await;
        let joined = joined.map_err(|error| cannot_join(error_chain(&error)))?;
        let started = self.starter.start_components(joined).await;
        let started = started.map_err(|error| cannot_join(error_chain(&error)))?;
        let place = self.publish_membership(started, running).await?;
        tracing::info!(cluster = %admitted.cluster_id, "joined a cluster");
        Ok(place)
    }

    /// Stores the keys of the cluster, and starts the member of the store.
    async fn save_keys_and_start(
        &self,
        start: StartMode,
        ip: IpAddr,
        authority: Authority,
    ) -> Result<StartedStore, MemberError> {
        let MemberStarter { identity, config, .. } = &self.starter;
        let directory = &config.directories.tls;
        replace_authority(directory, &authority)?;
        identity.save_address(&config.directories.state, ip)?;
        let joined = match self.prepare_endpoint(ip, authority) {
            Ok(endpoint) => self.start_store(start, endpoint).await,
            Err(error) => Err(error),
        };
        if joined.is_err() && !self.is_member() {
            // Only hosts of the cluster may keep its keys. Joining brings them again.
            let _ = std::fs::remove_dir_all(directory);
        }
        joined
    }

    fn check_not_member(&self, running: Option<&RunningMember>) -> Result<(), ApiError> {
        if running.is_none() && !self.is_member() {
            return Ok(());
        }
        let node = running.map(|running| &running.member.node);
        let cluster = node.and_then(|node| Some(node.member().ok()?.cluster_id().to_owned()));
        let cluster = cluster.unwrap_or_else(|| "its cluster member is not running: restart this server".to_owned());
        Err(ClusterError::AlreadyMember(cluster).into())
    }

    /// Asks each server of an invitation in turn to admit this host. Also returns the local source address of the
    /// successful call.
    async fn request_admission(&self, invitation: &Invitation) -> Result<(IpAddr, AdmitResponse), ApiError> {
        let tls =
            pinned_client_config(invitation.authority).map_err(|error| ApiError::Internal(error_chain(&error)))?;
        let mut reasons = Vec::new();
        for server in &invitation.servers {
            let attempt = async {
                let ask = || self.request_admission_from(server, invitation, &tls);
                let begun = tokio::time::Instant::now();
                // Asking twice admits this host only once.
                loop {
                    match ask().await {
                        // A server that replaces its key closes its connections.
                        Err(status) if status.source().is_some() => break ask().await,
                        // Its member restarts after a change of the timings.
                        Err(status) if status.code() == Code::Unavailable && begun.elapsed() < ADMIT_TIMEOUT / 3 => {
                            tokio::time::sleep(RETRY_INTERVAL).await;
                        }
                        answer => break answer,
                    }
                }
            };
            let answer = tokio::time::timeout(ADMIT_TIMEOUT, attempt).await;
            let late = |_| {
                Err(Status::deadline_exceeded(format!(
                    "no response within {} s",
                    ADMIT_TIMEOUT.as_secs()
                )))
            };
            match answer.unwrap_or_else(late) {
                Ok(answer) => return Ok(answer),
                Err(status) => {
                    reasons.push(format!("{server}: {}", join_failure_reason(&status)));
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

    async fn request_admission_from(
        &self,
        server: &Address,
        invitation: &Invitation,
        tls: &Arc<ClientConfig>,
    ) -> Result<(IpAddr, AdmitResponse), Status> {
        let MemberStarter { identity, config, .. } = &self.starter;
        let ip = resolve_source_ip(server.as_str()).await;
        let ip = ip.map_err(|error| Status::unavailable(format!("unreachable: {error}")))?;
        let addresses = AdvertisedAddresses::from_config(config, self.listen_address, ip);
        let addresses = addresses.map_err(|invalid| Status::invalid_argument(invalid.to_string()))?;
        let options = ConnectOptions {
            tls: Some(Arc::clone(tls)),
            ..ConnectOptions::default()
        };
        let channel = transport::connect(server.as_str(), &options);
        let channel = channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let software = own_software().await.map_err(software_error)?;
        let mut request = Request::new(AdmitRequest {
            token: format!("{}.{}", invitation.id, invitation.secret.reveal()),
            host_id: identity.host_id.to_string(),
            name: identity.name.to_string(),
            api_address: addresses.api.to_string(),
            cluster_address: addresses.cluster.to_string(),
            version: software.version,
            feature_level: software.feature_level.0,
            witness: identity.witness,
        });
        request.set_timeout(ADMIT_TIMEOUT);
        let admitted = ClusterServiceClient::new(channel).admit(request).await?;
        Ok((ip, admitted.into_inner()))
    }

    /// Publishes the membership once this server has its own host record from the cluster, or after a timeout.
    async fn publish_membership(
        &self,
        started: RunningMember,
        running: &mut Option<RunningMember>,
    ) -> Result<Arc<Member>, ApiError> {
        let place = Arc::clone(&started.member);
        let host = place.backend.host;
        let known = place
            .backend
            .wait_for(|view| view.hosts.get(&host)?.record.as_ref().map(drop));
        let settled = matches!(tokio::time::timeout(CATCH_UP_TIMEOUT, known).await, Ok(Ok(())));
        self.membership.send_replace(Membership::Joined(Arc::clone(&place)));
        *running = Some(started);
        if settled {
            return Ok(place);
        }
        Err(ApiError::CacheBehind(CATCH_UP_TIMEOUT))
    }

    /// Completes what an earlier start left undone, as soon as the cluster accepts writes.
    async fn refresh_host_record(
        &self,
        place: &Member,
        addresses: &AdvertisedAddresses,
        leadership: &watch::Receiver<bool>,
        software: Option<Software>,
    ) {
        let mut written: Option<Address> = None;
        while written.as_ref() != Some(&addresses.cluster) {
            // Raft may keep the old address for a while. The host record must match it, because Raft members are mapped
            // to hosts by address.
            let known = raft_address(place, &addresses.cluster);
            if let Some(cluster) = known.filter(|known| written.as_ref() != Some(known)) {
                let api = addresses.api.clone();
                let found = AdvertisedAddresses { api, cluster };
                match self
                    .try_refresh_record(place, &found, leadership, software.clone())
                    .await
                {
                    Ok(RecordRefreshOutcome::Removed) => {
                        tracing::error!(
                            "this host was removed from its cluster: to rejoin, start the server \
                             with an empty data directory"
                        );
                        return;
                    }
                    Ok(refreshed) => {
                        if refreshed == RecordRefreshOutcome::Changed {
                            tracing::info!("updated this host's addresses, name or version in the cluster");
                        }
                        written = Some(found.cluster);
                    }
                    Err(error) => tracing::debug!(%error, "failed to update this host's record, retrying"),
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_refresh_record(
        &self,
        place: &Member,
        addresses: &AdvertisedAddresses,
        leadership: &watch::Receiver<bool>,
        software: Option<Software>,
    ) -> Result<RecordRefreshOutcome, ApiError> {
        let kv = &*place.backend.kv;
        let record = records::own_host_record(&self.starter.identity, addresses)?;
        place.backend.catch_up().await?;
        let record = software.into_iter().fold(record, HostRecord::with_software);
        if place.backend.cache.cluster_config().is_none() {
            // The server was killed while it founded the cluster.
            records::write_initial_records(kv, leadership.clone(), &record).await?;
        }
        let settings = place.backend.cache.cluster_config();
        let namesake = place
            .backend
            .cache
            .read(|view| records::host_with_same_name(view, &record).map(HostRecord::id));
        if let Some(host) = namesake {
            tracing::error!(%host, name = %record.name(), "the name is already in use by another host: choose a different name for this host");
            return Ok(RecordRefreshOutcome::Unchanged);
        }
        records::refresh_host_record(kv, &record, settings.as_ref()).await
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

/// The addresses and the name do not wait for the version. Without one, the record keeps the version that it has.
async fn refresh_until_version_is_known<Query, Refresh>(
    query: impl Fn() -> Query,
    refresh: impl Fn(Option<Software>) -> Refresh,
) where
    Query: Future<Output = Result<Software, PackageError>>,
    Refresh: Future<Output = ()>,
{
    loop {
        match query().await.map_err(|error| error_chain(&error)) {
            Ok(software) => return refresh(Some(software)).await,
            Err(error) => tracing::warn!(%error, "the cluster may show an old version for this host: repair dpkg"),
        }
        refresh(None).await;
        tokio::time::sleep(VERSION_RETRY_INTERVAL).await;
    }
}

/// This member's address in the Raft membership. `own` if it was removed, and `None` while the membership is unknown.
fn raft_address(place: &Member, own: &Address) -> Option<Address> {
    let member = place.node.member().ok()?;
    let membership = member.membership();
    membership.nodes().next()?;
    match membership.get_node(&member.id()) {
        Some(peer) => peer.address.parse().ok(),
        None => Some(own.clone()),
    }
}

/// Why a server has not admitted this host.
fn join_failure_reason(status: &Status) -> String {
    // A connection that fails has its reason in the causes.
    let Some(cause) = std::error::Error::source(status) else {
        return status.message().to_owned();
    };
    let reason = error_chain(cause);
    // The TLS error texts for a rejected certificate and for a plaintext response.
    if reason.contains("invalid peer certificate") {
        "the server belongs to another cluster, or the cluster key was rotated after the invitation was created"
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

fn software_error(error: PackageError) -> ApiError {
    ApiError::Internal(error_chain(&error))
}

fn bootstrap_error(error: MemberError) -> ApiError {
    let reason = error_chain(&error);
    ClusterError::CannotCreate { reason }.into()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn the_host_record_is_refreshed_although_the_version_cannot_be_queried() {
        let versions = RefCell::new(Vec::new());
        let refresh = |software: Option<Software>| {
            versions.borrow_mut().push(software);
            ready(())
        };
        let refreshes = refresh_until_version_is_known(|| ready(Err(PackageError::NotPackaged)), refresh);
        // It goes on, to ask again later.
        assert!(tokio::time::timeout(Duration::ZERO, refreshes).await.is_err());
        assert_eq!(versions.take(), [None]);
    }
}

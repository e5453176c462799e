//! The public API. Any server answers any call: reads come from its cache behind a barrier, writes are transactions,
//! which the store forwards to the leader.
//!
//! ```text
//!   error       every refusal, and the one table to gRPC;  one_line: text from callers, made fit to print
//!   backend     the store, its cache, limits, and the VMs that the caller sees;  caller: how long the caller waits
//!   accounts    what each caller may cost this server;  permits: limits by address, on the host of a guest
//!   blocking    runs work on a thread, in the turn of its caller and at their cost
//!   relay       what a stream to or from a guest costs, and how its input is passed on
//!   visibility  which VMs a caller saw when, for streams
//!   subscriber  the client of a stream of changes
//!   requests    a repeated request gets the same answer as the first
//!   update_mask a change of settings leaves alone what it does not name
//!   vmids       which vmid a new VM gets
//!   show        what clients see of VMs, hosts and operations
//!   history     what changed between two revisions, for streams that resume
//!   vms, operations, hosts, networks, images, volumes, events, console, connect    the services, call by call
//!   access      users, passwords, browser logins, and a new key of the cluster
//!   snapshots, backups, transfer    begin operations on disks;  local: what only this host can answer
//!   workflows   operations of several items: clones, several VMs in turn, patches, upgrades
//!   drill, power    begin the workflows with these names
//!   upgrade     passes a package on to the host that is to install it
//!   environments    objects that are declared together: the plan, and how it is carried out
//!   health      the problems of the cluster, with their history
//!   alerts      where the cluster reports problems
//!   guests      what happens inside of guests, through their agents
//!   telemetry   what guests report
//! ```
//! Must never: write without comparing the revision that the decision was based on, carry out a repeated request twice,
//! or keep a caller waiting beyond its deadline.

#![forbid(unsafe_code)]

pub mod access;
pub mod accounts;
pub mod alerts;
pub mod backend;
pub mod backups;
mod blocking;
pub mod caller;
pub mod certificate;
pub mod connect;
pub mod console;
mod devices;
mod drill;
pub mod environments;
pub mod error;
mod events;
pub mod guests;
pub mod health;
mod history;
pub mod hosts;
pub mod images;
mod local;
pub mod networks;
pub mod one_line;
pub mod operations;
pub mod permits;
mod pools;
mod power;
mod relay;
pub mod requests;
pub mod show;
#[cfg(any(test, feature = "testing"))]
pub mod simulated;
mod snapshots;
mod subscriber;
pub mod telemetry;
pub mod transfer;
mod update_mask;
pub mod upgrade;
mod visibility;
mod vmids;
pub mod vms;
pub mod volumes;
mod workflow_call;
pub mod workflows;

use plasmavmc_store::peers;
use plasmavmc_store::peers::NodeRpcClient;
use plasmavmc_types::Requester;
use std::fmt;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Response, Status};

use chainfire::node::Node;
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::{HostTls, Invitation, Keyring, Secret};
use plasmavmc_types::{Address, HostId, HostRecord};
use tokio::sync::watch;
use tonic::Request;

use plasmavmc_store::CommitLatency;

pub use backend::Backend;
pub use error::{ApiError, BrowserLoginError, ClusterError, ERROR_DOMAIN, TokenError};
pub use local::LocalHost;

/// This server as a member of a cluster.
///
/// Its parts are behind a trait object. Otherwise the compiler walks through all of their types to prove that they are
/// `Sync`, for a second at each call of the API, and that was half of the time that it takes to check this crate.
pub struct Member(Box<dyn Deref<Target = MemberInner> + Send + Sync>);

impl From<MemberInner> for Member {
    fn from(parts: MemberInner) -> Self {
        Self(Box::new(Box::new(parts)))
    }
}

impl Deref for Member {
    type Target = MemberInner;

    fn deref(&self) -> &MemberInner {
        &self.0
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.deref().fmt(f)
    }
}

#[derive(Debug)]
pub struct MemberInner {
    pub backend: Backend,
    pub node: Node,
    /// The service Node of this host.
    pub node_service: tonic::service::Routes,
    pub local: Arc<dyn LocalHost>,
    pub commits: Arc<CommitLatency>,
    /// The keys of the cluster.
    pub keys: Arc<Keyring>,
    /// For connections from and to other servers.
    pub tls: HostTls,
    pub health: health::Health,
}

impl Member {
    /// The fingerprint of the cluster's key. Not to be called while the cache is read: others take the two locks in the
    /// opposite order.
    pub fn ca_fingerprint(&self) -> String {
        self.keys.lock().active_fingerprint().to_string()
    }

    /// Calls the service Node of a host, which may be this one, for a client.
    pub async fn call_host<T, F>(
        &self,
        host: HostId,
        client: Option<SocketAddr>,
        timeout: Duration,
        call: impl FnOnce(NodeRpcClient) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        if host == self.backend.host {
            return peers::call_local(&self.node_service, client, timeout, call).await;
        }
        let address = self
            .backend
            .read_view(|view| Some(peers::member_addresses(view).find(|(id, ..)| *id == host)?.2.clone()));
        let address = address.ok_or_else(|| Status::unavailable("the host has no cluster address"))?;
        if client.is_some() {
            let server = peers::relay_client(&self.tls.client_config, &address)?;
            return peers::await_response(timeout, call(server)).await;
        }
        peers::call(&self.tls.client_config, &address, timeout, call).await
    }

    /// Something of each server, this one first.
    fn of_each_server<T>(&self, read: impl Fn(&ClusterView, &HostRecord) -> T) -> Vec<T> {
        self.backend.read_view(|view| {
            let mut records: Vec<&HostRecord> = view.host_records().collect();
            records.sort_by_key(|record| record.id() != self.backend.host);
            records.into_iter().map(|record| read(view, record)).collect()
        })
    }

    /// The client-facing addresses of all servers.
    pub fn server_addresses(&self) -> Vec<Address> {
        self.of_each_server(|_, record| record.addresses().to_vec()).concat()
    }

    /// Where browsers reach the servers.
    pub fn web_addresses(&self) -> Vec<String> {
        let addresses = self.of_each_server(plasmavmc_core::certificate::web_address);
        addresses.into_iter().flatten().collect()
    }

    /// An invitation to this cluster, with the secret of a host or a user.
    pub fn invitation(&self, id: String, secret: Secret) -> Result<Invitation, ApiError> {
        let servers = self.server_addresses();
        if servers.is_empty() {
            return Err(ApiError::Starting);
        }
        Ok(Invitation {
            id,
            secret,
            authority: self.keys.active_ca().fingerprint(),
            servers,
        })
    }
}

/// Whether this server belongs to a cluster. After a restart, a member belongs to its cluster before it can answer for
/// it, and must not report otherwise: clients then ask another server instead of giving up.
#[derive(Debug, Clone)]
pub enum Membership {
    NotJoined,
    Starting,
    Joined(Arc<Member>),
    Leaving,
}

impl Membership {
    /// The member, if this server is one.
    pub fn member(&self) -> Result<&Arc<Member>, ApiError> {
        match self {
            Membership::Joined(member) => Ok(member),
            Membership::NotJoined => Err(ApiError::NotInACluster),
            Membership::Starting => Err(ApiError::Starting),
            Membership::Leaving => Err(ApiError::Stopping),
        }
    }
}

/// The membership, as a value to watch.
pub type MembershipWatch = watch::Receiver<Membership>;

pub fn current_member(membership: &MembershipWatch) -> Result<Arc<Member>, ApiError> {
    membership.borrow().member().cloned()
}

/// The services of VMs, hosts, operations and events. Clones share everything.
#[derive(Debug, Clone)]
pub struct Api {
    membership: MembershipWatch,
    passwords: crate::access::logins::PasswordChecker,
}

impl Api {
    pub fn new(membership: MembershipWatch) -> Self {
        Self {
            membership,
            passwords: crate::access::logins::PasswordChecker::default(),
        }
    }

    fn member(&self) -> Result<Arc<Member>, ApiError> {
        current_member(&self.membership)
    }

    /// The backend for this request, scoped to the VMs that the caller sees.
    fn backend<T>(&self, request: &Request<T>) -> Result<Backend, ApiError> {
        let mut backend = self.member()?.backend.clone();
        if let Some(account) = request.extensions().get::<accounts::Account>() {
            backend.account = account.clone();
        }
        let identity = request.extensions().get::<caller::Identity>();
        let requester = identity.map(|identity| Requester {
            name: identity.name.clone(),
            role: identity.role,
        });
        Ok(backend.with_scope(caller::scope_of(request)).with_requester(requester))
    }

    /// The same for a call that reaches a guest, whose host limits each client.
    fn client_backend<T>(&self, request: &Request<T>) -> Result<Backend, ApiError> {
        Ok(self.backend(request)?.with_client(request.remote_addr()))
    }
}

/// Finds the host that a caller names, by id or name.
pub fn find_host(view: &ClusterView, text: &str) -> Result<HostId, ApiError> {
    if text.is_empty() {
        return Err(ApiError::invalid_field("id", "is required: specify a host name or ID"));
    }
    let is_known = |id: &HostId| view.hosts.get(id).is_some_and(|host| host.record.is_some());
    let by_id = text.parse::<HostId>().ok().filter(is_known);
    by_id
        .or_else(|| view.host_named(text))
        .ok_or_else(|| ApiError::HostNotFound(text.to_owned()))
}

/// [`find_host`] for a field that may be empty.
fn find_optional_host(view: &ClusterView, text: &str) -> Result<Option<HostId>, ApiError> {
    (!text.is_empty()).then(|| find_host(view, text)).transpose()
}

#[cfg(test)]
mod tests;

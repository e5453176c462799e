//! The context of API calls: the store, its cache, and the limits of this server.
//!
//! Must never: answer from a cache that lacks changes acknowledged before the call (unless the caller asked for
//! `stale`), or wait longer than the caller does.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::admission::AdmissionControl;
use plasmavmc_core::operations;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Cache, OperationEngine, Store, Transaction};
use plasmavmc_types::{HostId, OperationId, Requester, Role, Task, ValidationError, VmId, VmRef};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use uuid::Uuid;

use crate::accounts::Account;
use crate::blocking::WorkQueue;
use crate::error::ApiError;
use crate::permits::{ClientPermit, PermitPool};
use crate::vmids::VmidAllocator;

/// How long to wait for a host that was admitted by another server a moment ago.
const HOST_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// How many watches read the history of the store at the same time.
const MAX_CONCURRENT_REPLAYS: usize = 4;
/// The most programs in the guests of this host whose output is not read yet.
const MAX_EXEC_OUTPUTS: usize = 1000;
/// The most connections to the guests of this host. Exposed ports may have many, so these do not
/// count as programs.
const MAX_GUEST_CONNECTIONS: usize = 4000;

const REQUESTER_HEADER: &str = "plasmavmc-requester-bin";

/// Shared by all calls. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Backend {
    pub store: Store,
    /// The host of this server.
    pub host: HostId,
    pub vmids: VmidAllocator,
    /// Ends every stream.
    pub stop: CancellationToken,
    /// How many members of the store vote.
    pub voters: watch::Receiver<usize>,
    pub engine: OperationEngine,
    /// For reading and planning environments, which keeps a processor busy and may take tens of megabytes.
    pub(crate) plan_queue: WorkQueue,
    /// Held while the history of the store is read, which takes megabytes.
    pub replay_permits: Arc<Semaphore>,
    connections: PermitPool,
    outputs: PermitPool,
    /// The account of the caller. The client port charges requests and responses to it. A call charges only what it
    /// keeps besides.
    pub account: Account,
    /// The client that calls.
    pub client: Option<SocketAddr>,
    /// The VMs that the caller sees: all, unless [`Self::with_scope`] says otherwise.
    pub scope: Scope,
    /// `None`: the cluster itself.
    pub requester: Option<Requester>,
}

impl std::ops::Deref for Backend {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.store
    }
}

impl Backend {
    /// The admission rules for this caller.
    pub fn admission_control(&self, role: Role) -> AdmissionControl<'_> {
        AdmissionControl {
            scope: &self.scope,
            role,
            voters: *self.voters.borrow(),
        }
    }

    pub fn new(
        kv: Arc<dyn Kv>,
        cache: Cache,
        host: HostId,
        voters: watch::Receiver<usize>,
        stop: CancellationToken,
    ) -> Self {
        let store = Store::new(kv, cache);
        Self {
            voters,
            engine: OperationEngine::new(&store, host, stop.clone()),
            requester: None,
            store,
            host,
            vmids: VmidAllocator::default(),

            plan_queue: WorkQueue::default(),
            replay_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REPLAYS)),
            stop,
            connections: PermitPool::new(MAX_GUEST_CONNECTIONS),
            outputs: PermitPool::new(MAX_EXEC_OUTPUTS),
            account: Account::of_the_cluster(),
            client: None,
            scope: Scope::All,
        }
    }

    /// The backend for the calls of this client.
    pub fn with_client(self, client: Option<SocketAddr>) -> Self {
        Self { client, ..self }
    }

    /// The backend for a caller with this scope.
    pub fn with_scope(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    pub fn with_requester(self, requester: Option<Requester>) -> Self {
        Self { requester, ..self }
    }

    /// Wraps a message for a host, which records the caller in the operation that it begins.
    pub fn forwarded_request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let requester = serde_json::to_vec(&self.requester).unwrap_or_default();
        request
            .metadata_mut()
            .insert_bin(REQUESTER_HEADER, MetadataValue::from_bytes(&requester));
        request
    }

    /// The backend for a request that a server has forwarded.
    pub fn for_peer_request<T>(&self, request: &tonic::Request<T>) -> Self {
        let header = request.metadata().get_bin(REQUESTER_HEADER);
        self.clone()
            .with_requester(header.and_then(|header| serde_json::from_slice(&header.to_bytes().ok()?).ok()))
    }

    /// Returns the transaction that stores a new operation of the caller.
    pub fn admit_operation(
        &self,
        view: &ClusterView,
        id: OperationId,
        task: Task,
        host: HostId,
    ) -> Result<Transaction, ApiError> {
        if let Task::Workflow(workflow) = &task {
            operations::workflow::check_admission(view, workflow, self.requester.as_ref())?;
        }
        Ok(operations::admit_operation(view, id, task, host, wall_ms())?.requested_by(self.requester.as_ref()))
    }

    /// Finds the VM that the caller names, if the caller sees it.
    pub fn find_vm(&self, view: &ClusterView, text: &str) -> Result<VmId, ApiError> {
        let reference: VmRef = text.parse().map_err(|invalid: ValidationError| {
            ApiError::invalid_field("id", format!("must be a VM name or ID: {invalid}"))
        })?;
        let found = view.find_vm(&reference).filter(|vm| self.scope.can_see_vm(view, *vm));
        if found.is_none() {
            operations::workflow::check_not_planned(&self.scope, view, text)?;
        }
        found.ok_or_else(|| ApiError::VmNotFound(text.to_owned()))
    }

    /// [`Self::find_vm`] for a field that may be empty.
    pub fn find_optional_vm(&self, view: &ClusterView, text: &str) -> Result<Option<VmId>, ApiError> {
        (!text.is_empty()).then(|| self.find_vm(view, text)).transpose()
    }

    /// Waits until the cache shows everything that was acknowledged before this call.
    pub async fn catch_up(&self) -> Result<(), ApiError> {
        Ok(self.store.catch_up().await?)
    }

    /// Catches up, unless the caller accepts stale data.
    pub async fn catch_up_unless_stale(&self, stale: bool) -> Result<(), ApiError> {
        if stale { Ok(()) } else { self.catch_up().await }
    }

    /// [`Store::change`], for a decision that returns only a transaction. `None` changes nothing.
    pub fn change<'a>(
        &'a self,
        mut decide: impl FnMut(&ClusterView) -> Result<Option<Transaction>, ApiError> + Send + 'a,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(self.store.change(move |view, _| Ok((decide(view)?, ()))))
    }

    /// [`Store::change`], for a decision that needs no heartbeats.
    pub async fn change_returning<T: Send>(
        &self,
        decide: impl Fn(&ClusterView) -> Result<(Option<Transaction>, T), ApiError> + Send,
    ) -> Result<T, ApiError> {
        self.store.change(move |view, _| decide(view)).await
    }

    /// Reads the cache as it is now; see [`Cache::read`].
    pub fn read_view<R>(&self, read: impl FnOnce(&ClusterView) -> R) -> R {
        self.cache.read(read)
    }

    /// Reads the cache, together with what is known of the hosts' heartbeats.
    pub fn read_with_heartbeats<R>(&self, read: impl FnOnce(&ClusterView, &HeartbeatAges) -> R) -> R {
        self.cache
            .read_with_heartbeats(Instant::now(), |view, heartbeat_ages| read(view, &heartbeat_ages))
    }

    /// [`Store::wait_for`], until the streams of this server end.
    pub async fn wait_for<R>(&self, find: impl FnMut(&ClusterView) -> Option<R>) -> Result<R, ApiError> {
        tokio::select! {
            biased;
            found = self.store.wait_for(find) => Ok(found?),
            () = self.stop.cancelled() => Err(ApiError::Stopping),
        }
    }

    /// Ends a stream about a VM as soon as the caller no longer sees this VM.
    pub fn stream_while_visible<T: Send + 'static>(
        &self,
        vm: VmId,
        stream: BoxStream<'static, T>,
    ) -> BoxStream<'static, T> {
        if !self.scope.is_limited() {
            return stream;
        }
        let backend = self.clone();
        let hidden = async move {
            let is_hidden = |view: &ClusterView| (!backend.scope.can_see_vm(view, vm)).then_some(());
            if backend.wait_for(is_hidden).await.is_err() {
                // This server stops. The stream ends by itself, and says why.
                pending::<()>().await;
            }
        };
        stream.take_until(hidden.boxed()).boxed()
    }

    /// Refuses a host that was removed from the cluster, although TLS accepts its certificate.
    pub async fn check_host_is_member(&self, host: HostId) -> Result<(), ApiError> {
        // Root on a host whose id cannot be read.
        if host == HostId::from_uuid(Uuid::nil()) {
            return Ok(());
        }
        let known = self.wait_for(|view| {
            // Without any records, this server does not know the cluster yet.
            let is_known = view.hosts.get(&host).is_some_and(|host| host.record.is_some());
            (is_known || view.host_records().next().is_none()).then_some(())
        });
        let known = timeout(HOST_LOOKUP_TIMEOUT, known).await;
        known.unwrap_or(Err(ApiError::HostRemoved(host)))
    }

    /// `refusal` gets the limit per client.
    fn acquire_permit(&self, pool: &PermitPool, refusal: fn(usize) -> ApiError) -> Result<ClientPermit, ApiError> {
        pool.try_acquire(self.client)
            .ok_or_else(|| refusal(pool.max_per_client()))
    }

    /// A permit for one program in a guest of this host. It grows with the output that the client has not read.
    pub fn exec_output_permit(&self) -> Result<ClientPermit, ApiError> {
        self.acquire_permit(&self.outputs, |limit| ApiError::TooManyConsoles { limit })
    }

    /// A permit for one connection to a guest of this host, valid until it is dropped.
    pub fn connection_permit(&self) -> Result<ClientPermit, ApiError> {
        self.acquire_permit(&self.connections, |limit| ApiError::TooManyConnections { limit })
    }
}

//! WatchOverview: the whole cluster in one stream, for the web page.
//!
//! ```text
//!   cache, status, usage --> one task for all callers who see the same VMs --> snapshot --> each stream sends what differs
//! ```
//! Snapshots share what has not changed, so a stream keeps almost nothing of its own. A slow client skips snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use plasmavmc_api::show::VmPresenter;
use plasmavmc_api::vms::service::redact_vm;
use plasmavmc_api::{ApiError, Backend, Member, hosts, operations, telemetry};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{ClusterStatus, ListOperationsRequest, ListOperationsResponse, Overview, VmUsages};
use plasmavmc_store::{ChangeStream, Key, task};
use plasmavmc_types::{Role, VmId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::status::status;

/// The maximum delay for values that change with time alone.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const USAGE_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum pause after a refresh of all VMs. It is longer after a slow refresh, to use at most a fifth of a CPU.
const MIN_REFRESH_PAUSE: Duration = Duration::from_millis(50);
const REFRESH_PAUSE_FACTOR: u32 = 4;
const MAX_MESSAGE_VMS: usize = 25;
const OPERATIONS_PAGE_SIZE: u32 = 30;

#[derive(Debug, Clone, Default)]
struct OverviewSnapshot {
    /// How often the VMs were refreshed; 0: not yet.
    refreshes: u64,
    status: Option<Arc<ClusterStatus>>,
    hosts: Option<Arc<api::ListHostsResponse>>,
    operations: Option<Arc<ListOperationsResponse>>,
    usages: Option<Arc<VmUsages>>,
    vms: Arc<BTreeMap<VmId, Arc<api::Vm>>>,
}

/// The tasks that publish snapshots, one per scope. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct OverviewPublishers(Arc<Mutex<Vec<ScopedPublisher>>>);

type ScopedPublisher = (Scope, watch::Sender<OverviewSnapshot>);

impl OverviewPublishers {
    pub fn watch(
        &self,
        member: Arc<Member>,
        backend: Backend,
        role: Role,
    ) -> BoxStream<'static, Result<Overview, Status>> {
        let stop = backend.stop.clone();
        let client = OverviewSubscriber {
            snapshots: self.subscribe(member, backend),
            sent: OverviewSnapshot::default(),
            role,
        };
        let messages = stream::unfold(client, |mut client| async move {
            let messages = client.next_messages().await?;
            Some((stream::iter(messages), client))
        });
        let ended = stream::once(async { Err(ApiError::Stopping.into()) });
        let messages = messages.flatten().take_until(stop.cancelled_owned());
        messages.map(Ok).chain(ended).boxed()
    }

    fn subscribe(&self, member: Arc<Member>, backend: Backend) -> watch::Receiver<OverviewSnapshot> {
        let mut all = self.0.lock();
        if let Some((_, sender)) = all.iter().find(|(scope, _)| *scope == backend.scope) {
            let mut snapshots = sender.subscribe();
            snapshots.mark_changed();
            return snapshots;
        }
        let (sender, snapshots) = watch::channel(OverviewSnapshot::default());
        all.push((backend.scope.clone(), sender.clone()));
        task::spawn(self.clone().publish(member, backend, sender));
        snapshots
    }

    /// Publishes snapshots until there are no subscribers.
    async fn publish(self, member: Arc<Member>, backend: Backend, sender: watch::Sender<OverviewSnapshot>) {
        let unwanted = async {
            // Somebody may subscribe in the last moment.
            while !self.remove_if_unused(&sender) {
                sender.closed().await;
            }
        };
        tokio::select! {
            () = unwanted => {}
            () = publish_records(&backend, &sender) => {}
            () = publish_status(&member, &backend.scope, &sender) => {}
            () = publish_usage(&member, &backend, &sender) => {}
        }
    }

    fn remove_if_unused(&self, sender: &watch::Sender<OverviewSnapshot>) -> bool {
        let mut all = self.0.lock();
        let is_unwanted = sender.is_closed();
        all.retain(|(_, existing)| !(is_unwanted && existing.same_channel(sender)));
        is_unwanted
    }
}

/// Keeps the old value if the new one is equal, so that nobody sends it again.
fn replace_if_changed<T: PartialEq>(existing: &mut Option<Arc<T>>, now: T) -> bool {
    let is_new = existing.as_deref() != Some(&now);
    if is_new {
        *existing = Some(Arc::new(now));
    }
    is_new
}

async fn publish_records(backend: &Backend, sender: &watch::Sender<OverviewSnapshot>) {
    // A server that has just started would show an empty cluster.
    while backend.cache.wait_until_loaded(REFRESH_INTERVAL).await.is_err() {
        sleep(MIN_REFRESH_PAUSE).await;
    }
    loop {
        let (began, changes) = (Instant::now(), backend.cache.subscribe());
        let before = Arc::clone(&sender.borrow().vms);
        let (vms, operations) = (Arc::new(visible_vms(backend, &before)), recent_operations(backend));
        let hosts = hosts::list(backend, true).await.unwrap_or_default();
        sender.send_modify(|snapshot| {
            (snapshot.refreshes, snapshot.vms) = (snapshot.refreshes + 1, vms);
            replace_if_changed(&mut snapshot.hosts, hosts);
            replace_if_changed(&mut snapshot.operations, operations);
        });
        sleep((began.elapsed() * REFRESH_PAUSE_FACTOR).clamp(MIN_REFRESH_PAUSE, REFRESH_INTERVAL)).await;
        // Refresh after the timeout even without a change.
        let _ = timeout(REFRESH_INTERVAL, wait_for_relevant_change(changes)).await;
    }
}

async fn wait_for_relevant_change(mut changes: ChangeStream) {
    while let Ok(batch) = changes.next().await
        && batch.iter().all(|change| matches!(change.key, Key::Heartbeat(_)))
    {}
}

fn visible_vms(backend: &Backend, before: &BTreeMap<VmId, Arc<api::Vm>>) -> BTreeMap<VmId, Arc<api::Vm>> {
    backend.read_with_heartbeats(|view, heartbeat_ages| {
        let presenter = VmPresenter::new(view, heartbeat_ages, &backend.scope);
        let ids = view.vms.keys().filter(|id| backend.scope.can_see_vm(view, **id));
        let shown = ids.filter_map(|id| {
            let vm = api::Vm {
                heartbeat_age_ms: 0,
                ..presenter.vm(*id)?
            };
            let same = before.get(id).filter(|existing| ***existing == vm);
            Some((*id, same.cloned().unwrap_or_else(|| Arc::new(vm))))
        });
        shown.collect()
    })
}

/// The latest operations, and older ones that are still in progress.
fn recent_operations(backend: &Backend) -> ListOperationsResponse {
    let [mut operations, in_progress] = [true, false].map(|include_ended| {
        let request = ListOperationsRequest {
            include_ended,
            page_size: OPERATIONS_PAGE_SIZE,
            ..Default::default()
        };
        operations::list_cached(backend, &request)
            .unwrap_or_default()
            .operations
    });
    for operation in in_progress {
        if operations.iter().all(|existing| existing.id != operation.id) {
            operations.push(operation);
        }
    }
    ListOperationsResponse {
        operations,
        ..Default::default()
    }
}

async fn publish_status(member: &Member, scope: &Scope, sender: &watch::Sender<OverviewSnapshot>) {
    loop {
        let began = Instant::now();
        // It fails while the member of the store restarts, and there is no quorum here then.
        let existing = || sender.borrow().status.as_deref().cloned().unwrap_or_default();
        let now = status(member, scope).await.unwrap_or_else(|_| ClusterStatus {
            has_quorum: false,
            ..existing()
        });
        let steady = ClusterStatus {
            revision: 0,
            commit_latency_ms: 0.0,
            leases: Vec::new(),
            ..now
        };
        // Without a quorum the time was spent waiting, and its return should show at once.
        let factor = if steady.has_quorum { REFRESH_PAUSE_FACTOR } else { 0 };
        sender.send_if_modified(|snapshot| replace_if_changed(&mut snapshot.status, steady));
        sleep((began.elapsed() * factor).max(REFRESH_INTERVAL)).await;
    }
}

async fn publish_usage(member: &Member, backend: &Backend, sender: &watch::Sender<OverviewSnapshot>) {
    loop {
        let mut usages = telemetry::list_usage(member).await;
        backend.cache.read(|view| {
            let is_seen = |vm: &str| vm.parse().is_ok_and(|vm| backend.scope.can_see_vm(view, vm));
            usages.vms.retain(|vm, _| is_seen(vm));
        });
        if backend.scope.is_limited() {
            usages.hosts.clear();
        }
        sender.send_if_modified(|snapshot| replace_if_changed(&mut snapshot.usages, usages));
        sleep(USAGE_INTERVAL).await;
    }
}

/// One stream.
struct OverviewSubscriber {
    snapshots: watch::Receiver<OverviewSnapshot>,
    sent: OverviewSnapshot,
    role: Role,
}

impl OverviewSubscriber {
    /// The messages for the next snapshot. Each is made only when the client has room for it.
    async fn next_messages(&mut self) -> Option<impl Iterator<Item = Overview> + Send + use<>> {
        self.snapshots.changed().await.ok()?;
        let refreshed = self.snapshots.wait_for(|snapshot| snapshot.refreshes > 0);
        let now = refreshed.map(|now| now.map(|now| now.clone())).await.ok()?;
        let sent = std::mem::replace(&mut self.sent, now.clone());
        let is_new =
            |(id, vm): &(&VmId, &Arc<api::Vm>)| sent.vms.get(*id).is_none_or(|existing| !Arc::ptr_eq(existing, vm));
        let changed: Vec<Arc<api::Vm>> = now.vms.iter().filter(is_new).map(|(_, vm)| Arc::clone(vm)).collect();
        let (role, mut changed) = (self.role, changed.into_iter());
        let parts = std::iter::from_fn(move || {
            let mut vms: Vec<api::Vm> = changed
                .by_ref()
                .take(MAX_MESSAGE_VMS)
                .map(Arc::unwrap_or_clone)
                .collect();
            vms.iter_mut().for_each(|vm| redact_vm(role, vm));
            (!vms.is_empty()).then(|| Overview {
                vms,
                ..Default::default()
            })
        });
        Some(parts.chain(std::iter::once_with(move || last_update_message(&sent, &now))))
    }
}

/// The last message of an update: all changes except added and modified VMs.
fn last_update_message(sent: &OverviewSnapshot, now: &OverviewSnapshot) -> Overview {
    fn clone_if_changed<T: Clone>(sent: &Option<Arc<T>>, now: &Option<Arc<T>>) -> Option<T> {
        let is_new = |now: &&Arc<T>| sent.as_ref().is_none_or(|sent| !Arc::ptr_eq(sent, now));
        now.as_ref().filter(is_new).map(|now| T::clone(now))
    }
    let removed = sent.vms.keys().filter(|id| !now.vms.contains_key(id));
    Overview {
        status: clone_if_changed(&sent.status, &now.status),
        hosts: clone_if_changed(&sent.hosts, &now.hosts),
        operations: clone_if_changed(&sent.operations, &now.operations),
        usages: clone_if_changed(&sent.usages, &now.usages),
        vms: Vec::new(),
        removed: removed.map(ToString::to_string).collect(),
        is_current: true,
    }
}

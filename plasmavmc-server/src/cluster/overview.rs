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
use plasmavmc_api::show::Showing;
use plasmavmc_api::vms::service::hide_user_data;
use plasmavmc_api::{ApiError, Backend, Member, hosts, operations, telemetry};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{ClusterStatus, ListOperationsRequest, ListOperationsResponse, Overview, VmUsages};
use plasmavmc_store::{Changes, Key, task};
use plasmavmc_types::{Role, VmId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::status::status;

/// What changes with time alone is shown this late.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const USAGE_EVERY: Duration = Duration::from_secs(5);
/// The pause after a look at all VMs, unless that look was slow: it takes at most a fifth of a processor.
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
const PAUSE_PER_WORK: u32 = 4;
const MESSAGE_VMS: usize = 25;
const OPERATIONS: u32 = 30;

#[derive(Debug, Clone, Default)]
struct Snapshot {
    /// Counts the looks at the VMs. 0: there was none yet.
    looks: u64,
    status: Option<Arc<ClusterStatus>>,
    hosts: Option<Arc<api::ListHostsResponse>>,
    operations: Option<Arc<ListOperationsResponse>>,
    usages: Option<Arc<VmUsages>>,
    vms: Arc<BTreeMap<VmId, Arc<api::Vm>>>,
}

/// The tasks that make snapshots, by what their callers see. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Overviews(Arc<Mutex<Vec<Publisher>>>);

type Publisher = (Scope, watch::Sender<Snapshot>);

impl Overviews {
    pub fn watch(
        &self,
        place: Arc<Member>,
        backend: Backend,
        role: Role,
    ) -> Result<BoxStream<'static, Result<Overview, Status>>, ApiError> {
        let permit = backend.watch_permit()?;
        let stop = backend.stop.clone();
        let client = Client {
            snapshots: self.subscribe(place, backend),
            sent: Snapshot::default(),
            role,
        };
        let messages = stream::unfold((client, permit), |(mut client, permit)| async move {
            let messages = client.next().await?;
            Some((stream::iter(messages), (client, permit)))
        });
        let ended = stream::once(async { Err(ApiError::Stopping.into()) });
        let messages = messages.flatten().take_until(stop.cancelled_owned());
        Ok(messages.map(Ok).chain(ended).boxed())
    }

    fn subscribe(&self, place: Arc<Member>, backend: Backend) -> watch::Receiver<Snapshot> {
        let mut all = self.0.lock();
        if let Some((_, sender)) = all.iter().find(|(scope, _)| *scope == backend.scope) {
            let mut snapshots = sender.subscribe();
            snapshots.mark_changed();
            return snapshots;
        }
        let (sender, snapshots) = watch::channel(Snapshot::default());
        all.push((backend.scope.clone(), sender.clone()));
        task::spawn(self.clone().publish(place, backend, sender));
        snapshots
    }

    /// Makes snapshots until nobody wants them.
    async fn publish(self, place: Arc<Member>, backend: Backend, sender: watch::Sender<Snapshot>) {
        let unwanted = async {
            // Somebody may subscribe in the last moment.
            while !self.forget(&sender) {
                sender.closed().await;
            }
        };
        tokio::select! {
            () = unwanted => {}
            () = follow_records(&backend, &sender) => {}
            () = follow_status(&place, &backend.scope, &sender) => {}
            () = follow_usage(&place, &backend, &sender) => {}
        }
    }

    fn forget(&self, sender: &watch::Sender<Snapshot>) -> bool {
        let mut all = self.0.lock();
        let is_unwanted = sender.is_closed();
        all.retain(|(_, known)| !(is_unwanted && known.same_channel(sender)));
        is_unwanted
    }
}

/// Keeps the old value if the new one is equal, so that nobody sends it again.
fn renew<T: PartialEq>(known: &mut Option<Arc<T>>, now: T) -> bool {
    let is_new = known.as_deref() != Some(&now);
    if is_new {
        *known = Some(Arc::new(now));
    }
    is_new
}

async fn follow_records(backend: &Backend, sender: &watch::Sender<Snapshot>) {
    // A server that has just started would show an empty cluster.
    while backend.cache.listed(LOOK_EVERY).await.is_err() {
        sleep(SHORTEST_PAUSE).await;
    }
    loop {
        let (began, changes) = (Instant::now(), backend.cache.changes());
        let before = Arc::clone(&sender.borrow().vms);
        let (vms, operations) = (Arc::new(shown_vms(backend, &before)), shown_operations(backend));
        let hosts = hosts::list(backend, true).await.unwrap_or_default();
        sender.send_modify(|snapshot| {
            (snapshot.looks, snapshot.vms) = (snapshot.looks + 1, vms);
            renew(&mut snapshot.hosts, hosts);
            renew(&mut snapshot.operations, operations);
        });
        sleep((began.elapsed() * PAUSE_PER_WORK).clamp(SHORTEST_PAUSE, LOOK_EVERY)).await;
        // Without a change, it is time to look all the same.
        let _ = timeout(LOOK_EVERY, more_than_heartbeats(changes)).await;
    }
}

async fn more_than_heartbeats(mut changes: Changes) {
    while let Ok(batch) = changes.next().await
        && batch.iter().all(|change| matches!(change.key, Key::Heartbeat(_)))
    {}
}

fn shown_vms(backend: &Backend, before: &BTreeMap<VmId, Arc<api::Vm>>) -> BTreeMap<VmId, Arc<api::Vm>> {
    backend.look(|view, heard| {
        let showing = Showing::new(view, heard);
        let ids = view.vms.keys().filter(|id| backend.scope.sees(view, **id));
        let shown = ids.filter_map(|id| {
            let vm = api::Vm {
                last_heard_ms: 0,
                ..showing.vm(*id)?
            };
            let same = before.get(id).filter(|known| ***known == vm);
            Some((*id, same.cloned().unwrap_or_else(|| Arc::new(vm))))
        });
        shown.collect()
    })
}

/// The latest operations, and older ones that are still under way.
fn shown_operations(backend: &Backend) -> ListOperationsResponse {
    let [mut operations, under_way] = [true, false].map(|include_ended| {
        let request = ListOperationsRequest {
            include_ended,
            page_size: OPERATIONS,
            ..Default::default()
        };
        operations::known(backend, &request).unwrap_or_default().operations
    });
    for operation in under_way {
        if operations.iter().all(|known| known.id != operation.id) {
            operations.push(operation);
        }
    }
    ListOperationsResponse {
        operations,
        ..Default::default()
    }
}

async fn follow_status(place: &Member, scope: &Scope, sender: &watch::Sender<Snapshot>) {
    loop {
        // It fails while the member of the store restarts, and there is no quorum here then.
        let known = || sender.borrow().status.as_deref().cloned().unwrap_or_default();
        let now = status(place, scope).await.unwrap_or_else(|_| ClusterStatus {
            has_quorum: false,
            ..known()
        });
        let steady = ClusterStatus {
            revision: 0,
            commit_latency_ms: 0.0,
            leases: Vec::new(),
            ..now
        };
        sender.send_if_modified(|snapshot| renew(&mut snapshot.status, steady));
        sleep(LOOK_EVERY).await;
    }
}

async fn follow_usage(place: &Member, backend: &Backend, sender: &watch::Sender<Snapshot>) {
    loop {
        let mut usages = telemetry::usages(place).await;
        backend.cache.read(|view| {
            let is_seen = |vm: &str| vm.parse().is_ok_and(|vm| backend.scope.sees(view, vm));
            usages.vms.retain(|vm, _| is_seen(vm));
        });
        sender.send_if_modified(|snapshot| renew(&mut snapshot.usages, usages));
        sleep(USAGE_EVERY).await;
    }
}

/// One stream.
struct Client {
    snapshots: watch::Receiver<Snapshot>,
    sent: Snapshot,
    role: Role,
}

impl Client {
    /// The messages for the next snapshot. Each is made only when the client has room for it.
    async fn next(&mut self) -> Option<impl Iterator<Item = Overview> + Send + use<>> {
        self.snapshots.changed().await.ok()?;
        let looked = self.snapshots.wait_for(|snapshot| snapshot.looks > 0);
        let now = looked.map(|now| now.map(|now| now.clone())).await.ok()?;
        let sent = std::mem::replace(&mut self.sent, now.clone());
        let is_new = |(id, vm): &(&VmId, &Arc<api::Vm>)| sent.vms.get(*id).is_none_or(|known| !Arc::ptr_eq(known, vm));
        let changed: Vec<Arc<api::Vm>> = now.vms.iter().filter(is_new).map(|(_, vm)| Arc::clone(vm)).collect();
        let (role, mut changed) = (self.role, changed.into_iter());
        let parts = std::iter::from_fn(move || {
            let mut vms: Vec<api::Vm> = changed.by_ref().take(MESSAGE_VMS).map(Arc::unwrap_or_clone).collect();
            vms.iter_mut().for_each(|vm| hide_user_data(role, vm));
            (!vms.is_empty()).then(|| Overview {
                vms,
                ..Default::default()
            })
        });
        Some(parts.chain(std::iter::once_with(move || rest(&sent, &now))))
    }
}

/// All that differs, except for the VMs that exist.
fn rest(sent: &Snapshot, now: &Snapshot) -> Overview {
    fn news<T: Clone>(sent: &Option<Arc<T>>, now: &Option<Arc<T>>) -> Option<T> {
        let is_new = |now: &&Arc<T>| sent.as_ref().is_none_or(|sent| !Arc::ptr_eq(sent, now));
        now.as_ref().filter(is_new).map(|now| T::clone(now))
    }
    let removed = sent.vms.keys().filter(|id| !now.vms.contains_key(id));
    Overview {
        status: news(&sent.status, &now.status),
        hosts: news(&sent.hosts, &now.hosts),
        operations: news(&sent.operations, &now.operations),
        usages: news(&sent.usages, &now.usages),
        vms: Vec::new(),
        removed: removed.map(ToString::to_string).collect(),
        is_current: true,
    }
}

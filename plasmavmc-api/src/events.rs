//! `plasmavmc.EventService`: streams events as they happen. core::events turns changes into text.

use futures::StreamExt;
use futures::stream::BoxStream;
use plasmavmc_core::events;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_proto::api;
use plasmavmc_proto::api::WatchEventsRequest;
use plasmavmc_proto::api::event_service_server::EventService;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{CacheChange, ChangeStream, Entry, Key, task};
use plasmavmc_types::{HostId, Role, VmId};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::accounts::Charge;
use crate::backend::Backend;
use crate::caller::Caller;
use crate::error::{ApiError, RpcResult};
use crate::subscriber::{ClientGone, Subscriber};
use crate::visibility::VisibleVms;
use crate::{Api, find_optional_host, history};

/// How many events a slow client may lag behind.
const QUEUE_DEPTH: usize = 1024;

const ALL_CALLERS: &str = "*";

type EventResult = Result<api::Event, Status>;

pub(super) async fn watch(
    backend: Backend,
    request: WatchEventsRequest,
    role: Role,
) -> Result<mpsc::Receiver<EventResult>, ApiError> {
    if !request.by.is_empty() && role < Role::Admin {
        return Err(Rejection::needs_admin("view the audit log".to_owned()).into());
    }
    backend.catch_up().await?;
    let (initial, changes) = backend.cache.read_and_subscribe(|view| {
        let vm = backend.find_optional_vm(view, &request.vm)?;
        let host = find_optional_host(view, &request.host)?;
        let calls = match request.by.as_str() {
            "" => Vec::new(),
            _ => audit_changes_after(view, request.from_revision),
        };
        let visible_vms = VisibleVms::from_view(&backend.scope, view);
        Ok::<_, ApiError>((view.revision, vm, host, calls, visible_vms))
    });
    let (revision, vm, host, calls, visible_vms) = initial?;
    let past = match request.from_revision {
        0 => Vec::new(),
        _ if !request.by.is_empty() => calls,
        from => history::changes_between(&backend, from, revision).await?,
    };
    let mut visible_vms = visible_vms.before_changes(&past);
    let (sender, receiver) = mpsc::channel(QUEUE_DEPTH);
    let streamer = EventStreamer {
        backend,
        vm,
        host,
        caller_filter: request.by,
        sees_callers: role >= Role::Admin,
        client: Subscriber(sender),
    };
    // Changes contain whole specifications, so only their events are queued for the client.
    let times = historical_timestamps(&past, wall_ms());
    let past = streamer.changes_to_events(&past, &times, &mut visible_vms);
    let bytes: usize = past.iter().map(|event| size_of_val(event) + event.encoded_len()).sum();
    let charge = streamer.backend.account.charge(bytes)?;
    task::spawn(streamer.run(past, charge, changes, visible_vms));
    Ok(receiver)
}

/// The audit records written after this revision. The store's history does not go back as far.
fn audit_changes_after(view: &ClusterView, from: u64) -> Vec<CacheChange> {
    let calls = view.audit.iter().filter(|(_, record)| record.revision > from);
    let calls = calls.map(|(id, record)| CacheChange {
        revision: record.revision,
        key: Key::Audit(*id),
        before: None,
        after: Some(Entry::Audit(*id, record.value.clone())),
        is_unreadable: false,
    });
    let mut calls: Vec<CacheChange> = calls.collect();
    calls.sort_by_key(|call| call.revision);
    calls
}

struct EventStreamer {
    backend: Backend,
    vm: Option<VmId>,
    host: Option<HostId>,
    /// Only calls of this caller; empty: everything.
    caller_filter: String,
    sees_callers: bool,
    client: Subscriber<api::Event>,
}

impl EventStreamer {
    async fn run(self, past: Vec<api::Event>, _charge: Charge, changes: ChangeStream, visible_vms: VisibleVms) {
        let stream = self.stream(past, changes, visible_vms);
        self.client.serve_stream(&self.backend.stop, stream).await;
    }

    async fn stream(
        &self,
        past: Vec<api::Event>,
        mut changes: ChangeStream,
        mut visible_vms: VisibleVms,
    ) -> Result<ApiError, ClientGone> {
        self.send(past).await?;
        loop {
            match changes.next().await {
                Ok(batch) => {
                    let now_ms = wall_ms();
                    let times: Vec<u64> = batch
                        .iter()
                        .map(|change| timestamp_ms(change).unwrap_or(now_ms))
                        .collect();
                    self.send(self.changes_to_events(&batch, &times, &mut visible_vms))
                        .await?;
                }
                Err(error) => return Ok(error.into()),
            }
        }
    }

    fn changes_to_events(
        &self,
        changes: &[CacheChange],
        at_ms: &[u64],
        visible_vms: &mut VisibleVms,
    ) -> Vec<api::Event> {
        self.backend.read_view(|view| {
            let (mut output, mut times) = (Vec::<api::Event>::new(), at_ms.iter());
            for transaction in changes.chunk_by(|one, next| one.revision == next.revision) {
                // Update visibility for the whole transaction first: the operation that creates a VM may come before
                // the VM.
                transaction.iter().for_each(|change| visible_vms.apply_change(change));
                let timed = transaction.iter().zip(&mut times);
                let found = timed.filter_map(|(change, at_ms)| self.change_to_event(view, change, *at_ms, visible_vms));
                let mut found = Vec::from_iter(found);
                if found.iter().any(|event| event.kind == events::FAILOVER_KIND) {
                    found.retain(|event| event.kind != events::MOVE_KIND);
                }
                output.extend(found);
            }
            // A client that resumes between two events of one transaction gets both, rather than neither.
            for index in 1..output.len() {
                if output[index - 1].revision == output[index].revision {
                    output[index - 1].resume_from = output[index].revision.saturating_sub(1);
                }
            }
            output
        })
    }

    async fn send(&self, events: Vec<api::Event>) -> Result<(), ClientGone> {
        for event in events {
            self.client.send(event).await?;
        }
        Ok(())
    }

    fn change_to_event(
        &self,
        view: &ClusterView,
        change: &CacheChange,
        at_ms: u64,
        visible_vms: &VisibleVms,
    ) -> Option<api::Event> {
        let event = events::from_change(view, change.as_typed()?)?;
        let matches_filter = visible_vms.contains(event.vm)
            && self.vm.is_none_or(|vm| event.vm == Some(vm))
            && self.host.is_none_or(|host| event.host == Some(host));
        let is_shown = match &event.caller {
            Some(by) => self.sees_callers && (["", ALL_CALLERS, by].contains(&self.caller_filter.as_str())),
            None => self.caller_filter.is_empty(),
        };
        (matches_filter && is_shown).then(|| api::Event {
            revision: change.revision,
            resume_from: change.revision,
            at_ms,
            kind: event.kind.to_owned(),
            vm_id: event.vm.map(|vm| vm.to_string()).unwrap_or_default(),
            vm_name: vm_name(view, change, event.vm),
            host: event.host.map(|host| view.host_name(host)).unwrap_or_default(),
            text: self.backend.scope.redact_text(view, &event.text),
            operation: event.operation.map(|id| id.to_string()).unwrap_or_default(),
            by: event.caller.unwrap_or_default(),
        })
    }
}

/// The name of a VM. A deleted VM keeps its last name.
fn vm_name(view: &ClusterView, change: &CacheChange, vm: Option<VmId>) -> String {
    let Some(vm) = vm else {
        return String::new();
    };
    let name = match change.after.as_ref().or(change.before.as_ref()) {
        Some(Entry::VmRecord(_, record)) => Some(&record.spec().name),
        Some(Entry::Operation(_, operation)) => operation.task.vm().map(|(_, name)| name),
        _ => view.vms.get(&vm).and_then(|vm| vm.name()),
    };
    name.map(ToString::to_string).unwrap_or_default()
}

/// When the change happened, if its value contains a time.
fn timestamp_ms(change: &CacheChange) -> Option<u64> {
    let written = match (&change.before, &change.after) {
        (None, Some(Entry::VmRecord(_, record))) => record.created_at_ms(),
        (_, Some(Entry::Operation(_, operation))) => operation.updated_at_ms,
        (_, Some(Entry::Decision(_, decision))) => decision.at_ms,
        (_, Some(Entry::Audit(_, record))) => record.at_ms,
        (_, Some(Entry::Heartbeat(_, heartbeat))) => heartbeat.at_ms,
        // With the same state, `since_ms` is older than this change: another field has changed.
        (before, Some(Entry::Status(_, status))) if !is_same_state(before.as_ref(), status) => status.since_ms,
        _ => 0,
    };
    (written > 0).then_some(written)
}

fn is_same_state(before: Option<&Entry>, after: &plasmavmc_types::VmStatus) -> bool {
    matches!(before, Some(Entry::Status(_, before)) if before.state == after.state)
}

/// When each of these changes happened, in order. The store records no time, so a change without a time of its own gets
/// that of the last one that has one. Each host writes a heartbeat twice a minute.
fn historical_timestamps(changes: &[CacheChange], now_ms: u64) -> Vec<u64> {
    // Calls are stored up to minutes after they were made.
    let stored_at_ms = |change: &CacheChange| timestamp_ms(change).filter(|_| !matches!(change.key, Key::Audit(_)));
    let mut known_ms = changes.iter().find_map(stored_at_ms).unwrap_or(now_ms);
    let mut times = Vec::with_capacity(changes.len());
    for change in changes {
        known_ms = stored_at_ms(change).unwrap_or(known_ms);
        times.push(timestamp_ms(change).unwrap_or(known_ms));
    }
    times
}

#[tonic::async_trait]
impl EventService for Api {
    type WatchEventsStream = BoxStream<'static, EventResult>;

    async fn watch_events(&self, request: Request<WatchEventsRequest>) -> RpcResult<Self::WatchEventsStream> {
        let role = Caller::from_request(&request).role;
        let backend = self.backend(&request)?;
        let events = watch(backend, request.into_inner(), role).await?;
        Ok(Response::new(ReceiverStream::new(events).boxed()))
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_store::DecisionId;
    use plasmavmc_types::{Decision, Placement};

    use super::*;

    fn change(revision: u64, after: Entry) -> CacheChange {
        CacheChange {
            revision,
            key: after.key(),
            before: None,
            after: Some(after),
            is_unreadable: false,
        }
    }

    #[test]
    fn what_tells_no_time_is_not_told_as_new() {
        let vm = VmId::from_uuid(uuid::Uuid::from_u128(1));
        let host = HostId::from_uuid(uuid::Uuid::from_u128(2));
        let placed = |revision| change(revision, Entry::Placement(vm, Placement::first(host)));
        let decided = |revision, at_ms| {
            let decision = Decision {
                at_ms,
                kind: "place".to_owned(),
                vm: Some(vm),
                host: Some(host),
                text: String::new(),
                evidence: Vec::new(),
            };
            change(revision, Entry::Decision(DecisionId { at_ms, salt: 0 }, decision))
        };
        let changes = [placed(1), decided(2, 5_000), placed(2), decided(3, 7_000), placed(4)];
        let times = |changes: &[CacheChange]| historical_timestamps(changes, 60_000);
        assert_eq!(times(&changes), [5_000, 5_000, 5_000, 7_000, 7_000]);
    }
}

//! WatchVms: sends all VMs, then every change.
//!
//! What clients see of a VM also changes with time: a host that falls silent writes nothing. So the server compares
//! what it sent last with what it would send now, at every change of a VM and, for all VMs, every second.
//!
//! Must never: leave a client with a wrong state, or delay anything because a client is slow. The stream of a slow
//! client ends instead, and reports where to resume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_proto::api;
use plasmavmc_store::{Change, Changes, ChangesError, Entry, Key, task};
use plasmavmc_types::VmId;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::Status;

use crate::backend::Backend;
use crate::error::ApiError;
use crate::history;
use crate::seen::SeenVms;
use crate::shares::Share;
use crate::show::Showing;

/// The most VMs in one message.
const MESSAGE_VMS: usize = 200;
/// The most bytes in one message, unless a single VM has more: clients accept 4 MiB by default.
const MESSAGE_BYTES: usize = 512 << 10;
/// How many messages a slow client may lag behind.
const QUEUE: usize = 16;
/// A client that reads nothing for this long counts as gone.
const SEND_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_secs(1);

type Outcome = Result<api::WatchVmsResponse, Status>;

/// Starts a watch; the receiver gets the stream.
pub async fn watch(backend: Backend, request: api::WatchVmsRequest) -> Result<mpsc::Receiver<Outcome>, ApiError> {
    let permit = backend.watch_permit()?;
    backend.catch_up().await?;
    let only = match request.id.as_str() {
        "" => None,
        id => Some(backend.cache.read(|view| backend.find_vm(view, id))?),
    };
    let heard = backend.cache.heard(Instant::now());
    let ((seen, now), changes) = backend.cache.follow(|view| {
        let showing = Showing::new(view, &heard);
        let ids = view.vms.keys().filter(|id| backend.scope.sees(view, **id));
        let rows = ids.map(|id| (*id, showing.vm(*id)));
        let rows = rows.filter(|(id, _)| only.is_none_or(|only| only == *id)).collect();
        let seen = Seen {
            revision: view.revision,
            rows,
        };
        (seen, SeenVms::now(&backend.scope, view))
    });
    let past = match request.from_revision {
        0 => None,
        from => {
            let changes = history::between(&backend, from, seen.revision).await?;
            let mut touched = touched(&changes);
            let then = now.clone().before(&changes);
            // The client has never heard of other VMs, and does not hear of their end.
            touched.retain(|vm| then.has(Some(*vm)) || now.has(Some(*vm)));
            Some((from, touched))
        }
    };
    let (sender, receiver) = mpsc::channel(QUEUE);
    let watcher = Watcher {
        backend,
        only,
        sent: BTreeMap::new(),
        resumes_from: past.as_ref().map_or(0, |(from, _)| *from),
        sender,
        _permit: permit,
    };
    let past = past.map(|(_, touched)| touched);
    task::spawn(watcher.run(seen, past, changes));
    Ok(receiver)
}

/// VMs as of a revision; `None`: the VM does not exist.
struct Seen {
    revision: u64,
    rows: Vec<(VmId, Option<api::Vm>)>,
}

struct Watcher {
    backend: Backend,
    only: Option<VmId>,
    /// The state that the client has.
    sent: BTreeMap<VmId, api::Vm>,
    /// Everything up to this revision has been sent.
    resumes_from: u64,
    sender: mpsc::Sender<Outcome>,
    _permit: Share,
}

/// The client has gone, or does not read.
struct Gone;

impl Watcher {
    async fn run(mut self, seen: Seen, past: Option<BTreeSet<VmId>>, changes: Changes) {
        let sender = self.sender.clone();
        let stop = self.backend.stop.clone();
        let error = tokio::select! {
            () = sender.closed() => return,
            () = stop.cancelled() => ApiError::Stopping,
            ended = self.stream(seen, past, changes) => match ended {
                Ok(error) => error,
                Err(Gone) => return,
            },
        };
        // A client that has disconnected needs no reason.
        let _ = sender.try_send(Err(error.into()));
    }

    async fn stream(
        &mut self,
        mut seen: Seen,
        past: Option<BTreeSet<VmId>>,
        mut changes: Changes,
    ) -> Result<ApiError, Gone> {
        if let Some(touched) = past {
            // The client already has the current state of the other VMs.
            let (news, known): (Vec<_>, Vec<_>) = seen.rows.into_iter().partition(|(id, _)| touched.contains(id));
            self.sent = known.into_iter().filter_map(|(id, vm)| Some((id, vm?))).collect();
            let gone: Vec<VmId> = touched
                .into_iter()
                .filter(|id| news.iter().all(|(new, _)| new != id))
                .collect();
            let gone = gone.into_iter().filter(|id| self.only.is_none_or(|only| only == *id));
            let gone: Vec<VmId> = gone.collect();
            self.sent.extend(gone.iter().map(|id| (*id, api::Vm::default())));
            seen.rows = news.into_iter().chain(gone.into_iter().map(|id| (id, None))).collect();
        }
        let revision = seen.revision;
        self.tell(seen).await?;
        self.resumes_from = revision;
        self.send(api::WatchVmsResponse {
            revision,
            is_current: true,
            ..Default::default()
        })
        .await?;
        let mut tick = tokio::time::interval(LOOK_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let first = tokio::select! {
                batch = changes.next() => match batch {
                    Ok(batch) => Some(batch),
                    Err(error) => return Ok(ended(error)),
                },
                _ = tick.tick() => None,
            };
            match self.look(&mut changes, first) {
                Ok(seen) => self.tell(seen).await?,
                Err(error) => return Ok(ended(error)),
            }
        }
    }

    /// All VMs that have changed up to one revision; without a change, all VMs.
    fn look(&self, changes: &mut Changes, first: Option<Arc<Vec<Change>>>) -> Result<Seen, ChangesError> {
        let heard = self.backend.cache.heard(Instant::now());
        self.backend.cache.catch_up(changes, |view, more| {
            let batches = first.iter().chain(more);
            let mut ids: BTreeSet<VmId> = batches.flat_map(|batch| touched(batch)).collect();
            if first.is_none() {
                ids.extend(view.vms.keys());
            }
            ids.retain(|id| self.only.is_none_or(|only| only == *id));
            let revision = view.revision;
            if ids.is_empty() {
                // Most changes are heartbeats, and there may be many watches, so this case must be cheap.
                return Seen {
                    revision,
                    rows: Vec::new(),
                };
            }
            let showing = Showing::new(view, &heard);
            let scope = &self.backend.scope;
            let row = |id| scope.sees(view, id).then(|| showing.vm(id)).flatten();
            let rows = ids.into_iter().map(|id| (id, row(id))).collect();
            Seen { revision, rows }
        })
    }

    /// Sends what differs from the client's state. Only the last message reports that everything was sent.
    async fn tell(&mut self, seen: Seen) -> Result<(), Gone> {
        let mut pending = Vec::new();
        for (id, vm) in seen.rows {
            pending.extend(self.difference(id, vm));
        }
        let mut messages = messages(pending).into_iter().peekable();
        while let Some(changes) = messages.next() {
            if messages.peek().is_none() && self.resumes_from != 0 {
                self.resumes_from = seen.revision;
            }
            self.send(api::WatchVmsResponse {
                changes,
                revision: self.resumes_from,
                is_current: false,
            })
            .await?;
        }
        Ok(())
    }

    fn difference(&mut self, id: VmId, now: Option<api::Vm>) -> Option<api::watch_vms_response::Change> {
        use api::watch_vms_response::change;
        let told = match now {
            Some(vm) if self.sent.get(&id).is_some_and(|sent| is_same(sent, &vm)) => return None,
            Some(vm) => {
                self.sent.insert(id, vm.clone());
                change::Change::Vm(vm)
            }
            None => {
                self.sent.remove(&id)?;
                change::Change::Removed(id.to_string())
            }
        };
        Some(api::watch_vms_response::Change { change: Some(told) })
    }

    async fn send(&self, message: api::WatchVmsResponse) -> Result<(), Gone> {
        self.sender
            .send_timeout(Ok(message), SEND_WITHIN)
            .await
            .map_err(|_| Gone)
    }
}

/// Splits changes into messages that every client accepts.
fn messages(changes: Vec<api::watch_vms_response::Change>) -> Vec<Vec<api::watch_vms_response::Change>> {
    let mut messages: Vec<Vec<_>> = Vec::new();
    let mut bytes = 0;
    for change in changes {
        bytes += change.encoded_len();
        match messages.last_mut() {
            Some(last) if last.len() < MESSAGE_VMS && bytes <= MESSAGE_BYTES => last.push(change),
            _ => {
                bytes = change.encoded_len();
                messages.push(vec![change]);
            }
        }
    }
    messages
}

fn ended(error: ChangesError) -> ApiError {
    match error {
        ChangesError::Lagged { .. } => ApiError::FellBehind,
        ChangesError::Stopped => ApiError::Stopping,
    }
}

/// Whether nothing changed but the age of the host's last heartbeat.
fn is_same(one: &api::Vm, other: &api::Vm) -> bool {
    let still = |vm: &api::Vm| {
        // The reason contains the age as text, too.
        let reason = if vm.state() == api::vm::State::Unknown {
            String::new()
        } else {
            vm.reason.clone()
        };
        api::Vm {
            last_heard_ms: 0,
            reason,
            ..vm.clone()
        }
    };
    still(one) == still(other)
}

/// The VMs that these changes affect.
fn touched(changes: &[Change]) -> BTreeSet<VmId> {
    let vm = |change: &Change| match &change.key {
        Key::VmRecord(vm) | Key::Placement(vm) | Key::Status(vm) | Key::Copies(vm) | Key::Migration(vm) => Some(*vm),
        Key::Operation(_) => match change.after.as_ref().or(change.before.as_ref()) {
            Some(Entry::Operation(_, operation)) => operation.vm(),
            _ => None,
        },
        _ => None,
    };
    changes.iter().filter_map(vm).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_message_is_more_than_clients_take() {
        let change = |bytes| api::watch_vms_response::Change {
            change: Some(api::watch_vms_response::change::Change::Removed("x".repeat(bytes))),
        };
        let sizes = |changes: Vec<_>| messages(changes).iter().map(Vec::len).collect::<Vec<_>>();
        assert!(sizes(vec![]).is_empty());
        assert_eq!(sizes(vec![change(10); 450]), [200, 200, 50]);
        let many = vec![change(60 << 10); 200];
        let bytes =
            |message: &Vec<api::watch_vms_response::Change>| message.iter().map(|change| change.encoded_len()).sum();
        assert!(
            messages(many.clone())
                .iter()
                .map(bytes)
                .all(|bytes: usize| bytes <= MESSAGE_BYTES)
        );
        assert_eq!(messages(many.clone()).concat(), many);
        assert_eq!(sizes(vec![change(1), change(MESSAGE_BYTES), change(1)]), [1, 1, 1]);
    }
}

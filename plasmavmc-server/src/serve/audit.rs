//! Who did what: notes calls that may change something, and refused ones, in the store.
//!
//! ```text
//!   a call ends, or its caller leaves -> queue -> one task -> /audit/TIME
//! ```
//! Must never: let a call wait for its note, or store more of a request than the name of its object. What does not get
//! into the store is in the journal.

mod target;

use std::mem;
use std::net::IpAddr;
use std::time::Duration;

use axum::response::Response;
use http::StatusCode;
use plasmavmc_core::audit::Repeated;
use plasmavmc_core::view::{ClusterView, VmView};
use plasmavmc_types::{Role, VmRef};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status};

pub use target::{Field, Target, fields, passing};

use super::access::Needs;
use plasmavmc_api::one_line::one_line;
use plasmavmc_api::{MembershipWatch, member_of};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{AuditRecord, CallOutcome, DecisionId, Entry, Transaction, commit, task};

/// Notes that wait for the store. More are only in the journal.
const QUEUE: usize = 1000;
/// Notes per transaction, because its size is limited.
const AT_ONCE: usize = 100;
// At the end, the counts of repeated calls are added to them.
const _: () = assert!(plasmavmc_core::audit::MOST_COUNTED + AT_ONCE <= 200);
/// The time between transactions. A client that makes thousands of changes per second must neither fill the store with
/// records of them, nor keep it busy.
const PAUSE: Duration = Duration::from_secs(1);
/// How long repeated calls are counted before their number is stored.
const COUNTED_FOR: Duration = Duration::from_secs(600);
/// The longest error in a note.
const LONGEST: usize = 200;

/// Takes notes. Clones share the queue.
#[derive(Debug, Clone)]
pub struct Audit {
    notes: mpsc::Sender<AuditRecord>,
}

impl Audit {
    /// Starts the task that writes. It ends when all clones are gone.
    pub fn start(membership: MembershipWatch) -> Self {
        let (notes, queue) = mpsc::channel(QUEUE);
        task::spawn(write(membership, queue));
        Self { notes }
    }

    /// Begins to note a call. `path`: `/plasmavmc.VmService/StopVm`.
    pub fn call(&self, who: &str, from: IpAddr, path: &str, is_change: bool, field: Field) -> Call {
        Call {
            audit: self.clone(),
            is_change,
            target: Target::in_field(field),
            record: AuditRecord {
                at_ms: 0,
                who: who.to_owned(),
                from: from.to_canonical(),
                call: path.rsplit('/').next().unwrap_or(path).to_owned(),
                target: String::new(),
                outcome: CallOutcome::Unheard,
                again: 0,
            },
        }
    }
}

/// A call that has begun. It is noted when this is dropped, so also when its caller leaves before the answer.
#[derive(Debug)]
pub struct Call {
    audit: Audit,
    /// Whether it may change something. Otherwise it is noted only if it is refused.
    pub is_change: bool,
    pub target: Target,
    record: AuditRecord,
}

impl Call {
    pub fn ended(mut self, outcome: CallOutcome) {
        self.record.outcome = outcome;
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.is_change && !self.record.is_refused() {
            return;
        }
        let record = AuditRecord {
            at_ms: wall_ms(),
            target: self.target.get().unwrap_or_default().to_owned(),
            ..self.record.clone()
        };
        if record.outcome == CallOutcome::Unheard {
            tracing::info!("{}", record.text());
        }
        // An error means that the queue is full: a flood, or a store without a quorum.
        let _ = self.audit.notes.try_send(record);
    }
}

/// Whether a call is noted even if it is not refused: it may change something, enter a guest, or copy everything.
pub fn is_noted(needs: Needs, path: &str) -> bool {
    match path.rsplit('/').next().unwrap_or_default() {
        "ListUsers" | "GetAlerts" | "PreviewVmUpdate" => false,
        "SetPassword" | "CreateLoginLink" | "LogOut" => true,
        _ => needs != Needs::Role(Role::Viewer) && path.starts_with("/plasmavmc."),
    }
}

/// How a call ended. A stream may still fail later.
pub fn outcome(response: &Response, status: Option<&Status>) -> CallOutcome {
    match status {
        Some(status) => outcome_of(status),
        // To callers that do not speak gRPC.
        None if response.status() == StatusCode::FORBIDDEN => CallOutcome::Refused(String::new()),
        None => CallOutcome::Done,
    }
}

pub fn outcome_of(status: &Status) -> CallOutcome {
    let why = || one_line(status.message(), LONGEST);
    match status.code() {
        Code::Ok => CallOutcome::Done,
        Code::PermissionDenied | Code::Unauthenticated => CallOutcome::Refused(why()),
        _ => CallOutcome::Error(why()),
    }
}

async fn write(membership: MembershipWatch, mut queue: mpsc::Receiver<AuditRecord>) {
    let mut repeated = Repeated::default();
    let mut counted_until = Instant::now() + COUNTED_FOR;
    let mut waiting = Vec::new();
    let mut writes_at = Instant::now();
    let mut is_open = true;
    while is_open {
        let mut notes = Vec::new();
        tokio::select! {
            count = queue.recv_many(&mut notes, AT_ONCE) => is_open = count > 0,
            () = sleep_until(counted_until) => {}
            () = sleep_until(writes_at), if !waiting.is_empty() => {}
        }
        let named = notes.into_iter().map(|note| with_name(&membership, note));
        waiting.extend(named.filter_map(|note| repeated.pass(note)));
        if Instant::now() >= counted_until {
            waiting.extend(repeated.end());
            counted_until = Instant::now() + COUNTED_FOR;
        }
        waiting.truncate(QUEUE);
        if Instant::now() >= writes_at && !waiting.is_empty() {
            let later = waiting.split_off(waiting.len().min(AT_ONCE));
            store(&membership, mem::replace(&mut waiting, later)).await;
            writes_at = Instant::now() + PAUSE;
        }
    }
    waiting.truncate(AT_ONCE);
    waiting.extend(repeated.end());
    if !waiting.is_empty() {
        store(&membership, waiting).await;
    }
}

/// Gives a VM its name, also if the caller has named it by its id or number.
fn with_name(membership: &MembershipWatch, record: AuditRecord) -> AuditRecord {
    let vm = record.is_about_vm().then(|| record.target.parse::<VmRef>());
    let (Some(Ok(vm)), Ok(place)) = (vm, member_of(membership)) else {
        return record;
    };
    match place.backend.cache.read(|view| name_of(view, &vm)) {
        Some(target) => AuditRecord { target, ..record },
        None => record,
    }
}

/// The name of a VM. If it was just deleted, only its operations know it.
fn name_of(view: &ClusterView, vm: &VmRef) -> Option<String> {
    let id = match vm {
        VmRef::Id(id) => *id,
        vm => view.find(vm)?,
    };
    let mut operations = view.operations.values();
    let known = view.vms.get(&id).and_then(VmView::name);
    let name = known.or_else(|| {
        Some(
            operations
                .find_map(|operation| operation.value.task.vm().filter(|(vm, _)| *vm == id))?
                .1,
        )
    });
    name.map(ToString::to_string)
}

async fn store(membership: &MembershipWatch, records: Vec<AuditRecord>) {
    // A server without a cluster has no store.
    let Ok(place) = member_of(membership) else {
        return;
    };
    let (count, salt) = (records.len(), rand::random::<u16>());
    let numbered = records.into_iter().zip(0u16..);
    let write = numbered.fold(Transaction::new(), |write, (record, number)| {
        let id = DecisionId {
            at_ms: record.at_ms,
            salt: salt.wrapping_add(number),
        };
        write.create(Entry::Audit(id, record))
    });
    if let Err(error) = commit(&*place.backend.kv, write).await {
        tracing::warn!(%error, count, "failed to store audit events; the latest requests are only recorded in this log");
    }
}

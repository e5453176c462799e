//! The audit log: records mutating calls and refused calls in the store.
//!
//! ```text
//!   a call ends, or its caller leaves -> queue -> one task -> /audit/TIME
//! ```
//! Must never: make a call wait for its audit record, or store more of a request than the name of its object. Records
//! that do not reach the store are in the journal.

mod target;

use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use axum::response::Response;
use http::StatusCode;
use plasmavmc_core::audit::AuditBacklog;
use plasmavmc_core::view::{ClusterView, VmView};
use plasmavmc_types::{Role, ShortName, VmRef};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status};

pub use target::{AuditTarget, TargetField, capture_target, target_fields};

use super::access::RequiredAccess;
use plasmavmc_api::one_line::one_line;
use plasmavmc_api::{MembershipWatch, current_member};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{AuditRecord, CallOutcome, DecisionId, Entry, Transaction, commit, task};

/// Records that may wait for the task, which also takes them while it waits for the store.
const QUEUE_CAPACITY: usize = 1000;
/// Records per transaction, because its size is limited.
const BATCH_SIZE: usize = 100;
/// The time between transactions. A client that makes thousands of changes per second must neither fill the store with
/// records of them, nor keep it busy.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// How long repeated calls are counted before their number is stored.
const DEDUP_WINDOW: Duration = Duration::from_secs(600);
/// The maximum length of the error text in a record.
const MAX_ERROR_LEN: usize = 200;

/// Queues audit records. Clones share the queue.
#[derive(Debug, Clone)]
pub struct AuditLog {
    records: mpsc::Sender<AuditRecord>,
    membership: MembershipWatch,
}

impl AuditLog {
    /// Starts the task that writes. It ends when all clones are gone.
    pub fn start(membership: MembershipWatch) -> Self {
        let (records, queue) = mpsc::channel(QUEUE_CAPACITY);
        task::spawn(run_writer(membership.clone(), queue));
        Self { records, membership }
    }

    /// Starts auditing a call. `path`: `/plasmavmc.VmService/StopVm`.
    pub fn begin_call(
        &self,
        who: &str,
        from: IpAddr,
        path: &str,
        is_mutation: bool,
        field: TargetField,
    ) -> AuditedCall {
        AuditedCall {
            audit: self.clone(),
            is_mutation,
            target: AuditTarget::new(field),
            record: AuditRecord {
                at_ms: 0,
                who: who.to_owned(),
                token: String::new(),
                from: from.to_canonical(),
                call: path.rsplit('/').next().unwrap_or(path).to_owned(),
                target: String::new(),
                outcome: CallOutcome::Abandoned,
                repeats: 0,
            },
        }
    }
}

/// A call in progress. It is recorded on drop, so also if the caller disconnects before the response.
#[derive(Debug)]
pub struct AuditedCall {
    audit: AuditLog,
    /// Whether it may change something. Otherwise it is recorded only if it is refused.
    pub is_mutation: bool,
    pub target: AuditTarget,
    record: AuditRecord,
}

impl AuditedCall {
    pub fn set_token(&mut self, token: &ShortName) {
        self.record.token = token.to_string();
    }

    /// The name of what the call is about. That of a login counts only if there is such a user, because people type their
    /// password into the wrong field.
    pub fn object(&self) -> Option<&str> {
        let name = self.target.get()?;
        if self.record.call != "LogIn" {
            return Some(name);
        }
        let member = current_member(&self.audit.membership).ok()?;
        let is_user = |view: &ClusterView| view.users.keys().any(|user| user.as_str() == name);
        member.backend.read_view(is_user).then_some(name)
    }

    pub fn finish(mut self, outcome: CallOutcome) {
        self.record.outcome = outcome;
    }
}

impl Drop for AuditedCall {
    fn drop(&mut self) {
        if !self.is_mutation && !self.record.is_refused() {
            return;
        }
        let record = AuditRecord {
            at_ms: wall_ms(),
            target: self.object().unwrap_or_default().to_owned(),
            ..self.record.clone()
        };
        if record.outcome == CallOutcome::Abandoned {
            tracing::info!("{}", record.text());
        }
        // An error means that the queue is full, because the task gets no processor time.
        let _ = self.audit.records.try_send(record);
    }
}

/// Whether a call is recorded even if it is not refused: it may change something, access a guest, or export data.
pub fn is_audited(needs: RequiredAccess, path: &str) -> bool {
    match path.rsplit('/').next().unwrap_or_default() {
        "ListUsers" | "GetAlerts" | "GetCertificate" | "GetOidc" | "BeginOidcLogin" | "PreviewVmUpdate" => false,
        "GetPendingChanges" | "PlanEnvironmentFile" | "CheckHost" => false,
        "SetPassword" | "SetTotp" | "CreateLoginLink" | "LogOut" | "CreateApiToken" | "DeleteApiToken" => true,
        _ => needs != RequiredAccess::Role(Role::Viewer) && path.starts_with("/plasmavmc."),
    }
}

/// How a call ended. A stream may still fail later.
pub fn response_outcome(response: &Response, status: Option<&Status>) -> CallOutcome {
    match status {
        Some(status) => status_outcome(status),
        // To callers that do not speak gRPC.
        None if response.status() == StatusCode::FORBIDDEN => CallOutcome::Refused(String::new()),
        None => CallOutcome::Done,
    }
}

pub fn status_outcome(status: &Status) -> CallOutcome {
    let why = || one_line(status.message(), MAX_ERROR_LEN);
    match status.code() {
        Code::Ok => CallOutcome::Done,
        Code::PermissionDenied | Code::Unauthenticated => CallOutcome::Refused(why()),
        _ => CallOutcome::Error(why()),
    }
}

async fn run_writer(membership: MembershipWatch, mut queue: mpsc::Receiver<AuditRecord>) {
    let mut backlog = AuditBacklog::default();
    let mut counted_until = Instant::now() + DEDUP_WINDOW;
    let mut writes_at = Instant::now();
    loop {
        tokio::select! {
            record = queue.recv() => match record {
                Some(record) => add_to_backlog(&membership, &mut backlog, record),
                None => break,
            },
            () = sleep_until(counted_until) => {}
            () = sleep_until(writes_at), if backlog.has_waiting() => {}
        }
        if Instant::now() >= counted_until {
            backlog.flush();
            counted_until = Instant::now() + DEDUP_WINDOW;
        }
        if Instant::now() >= writes_at && backlog.has_waiting() {
            let batch = backlog.next_batch(BATCH_SIZE);
            let mut stores = pin!(store_records(&membership, batch));
            // The queue has no shares, so a flood must not fill it meanwhile.
            loop {
                tokio::select! {
                    () = &mut stores => break,
                    Some(record) = queue.recv() => add_to_backlog(&membership, &mut backlog, record),
                }
            }
            writes_at = Instant::now() + WRITE_INTERVAL;
        }
    }
    backlog.flush();
    if backlog.has_waiting() {
        store_records(&membership, backlog.next_batch(2 * BATCH_SIZE)).await;
    }
}

/// Gives a VM its name, also if the caller has named it by its id or number.
fn add_to_backlog(membership: &MembershipWatch, backlog: &mut AuditBacklog, record: AuditRecord) {
    let vm = record.is_about_vm().then(|| record.target.parse::<VmRef>());
    let name = match (vm, current_member(membership)) {
        (Some(Ok(vm)), Ok(member)) => member.backend.cache.read(|view| vm_name(view, &vm)),
        _ => None,
    };
    match name {
        Some(target) => backlog.add(AuditRecord { target, ..record }, true),
        None => backlog.add(record, false),
    }
}

/// The name of a VM. If it was just deleted, only its operations know it.
fn vm_name(view: &ClusterView, vm: &VmRef) -> Option<String> {
    let id = match vm {
        VmRef::Id(id) => *id,
        vm => view.find_vm(vm)?,
    };
    let mut subjects = view.operations.values().filter_map(|stored| stored.value.task.vm());
    let known = view.vms.get(&id).and_then(VmView::name);
    let name = known.or_else(|| subjects.find(|(vm, _)| *vm == id).map(|(_, name)| name));
    name.map(ToString::to_string)
}

async fn store_records(membership: &MembershipWatch, records: Vec<AuditRecord>) {
    // A server without a cluster has no store.
    let Ok(member) = current_member(membership) else {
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
    if let Err(error) = commit(&*member.backend.kv, write).await {
        tracing::warn!(%error, count, "failed to store audit events; the latest requests are only recorded in this log");
    }
}

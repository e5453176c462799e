//! Which operations a VM accepts in which state. The same table is used when a call arrives and again when it is
//! carried out.
//!
//! ```text
//!            pending  starting  running   paused    stopping  stopped   failed   unknown, frozen
//!  start     joins    joins     no-op     refused   refused   allowed   allowed  waits
//!  stop      no-op    allowed   allowed   refused   allowed   no-op     no-op    waits
//!   force    no-op    allowed   allowed   allowed   allowed   no-op     no-op    waits
//!  reboot    refused  refused   allowed   refused   refused   refused   refused  waits
//!  restart   refused  refused   allowed   refused   refused   refused   refused  waits
//!   force    refused  allowed   allowed   allowed   refused   refused   refused  waits
//!  reset     refused  refused   allowed   allowed   refused   refused   refused  waits
//!  pause     refused  refused   allowed   no-op     refused   refused   refused  waits
//!  resume    refused  refused   no-op     allowed   refused   refused   refused  waits
//!  migrate   refused  refused   allowed   allowed   refused   refused   refused  refused
//!  delete    allowed  refused   refused   refused   refused   allowed   allowed  refused
//!   force    allowed   allowed  allowed   allowed   allowed   allowed   allowed  waits
//! ```
//! A graceful stop of a running VM may need its guest agent. The host checks that when it begins the stop.
//!
//! Must never: let one VM have an unlimited number of open operations; let two operations on one VM interfere with each
//! other. Only a forced stop or delete may preempt one in progress.

use plasmavmc_types::{
    Code, DesiredPower, ObservedState, Operation, OperationError, OperationId, OperationKind, OperationState,
    PauseCause, QemuRunState, Reason, Task, Temporary, VmId, VmName, VmRecord, VmSpec, VmState, VmStatus,
};

use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{Stored, VmView, revision_of};
use crate::vms::conditions::{self, no_space_reason};
use crate::vms::visible::VisibleVm;

/// The most open operations that one VM may have. This limits clients that are stuck in a retry loop.
const MAX_OPEN_OPERATIONS: usize = 100;

/// The consequences of an accepted call, all written in one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admission {
    /// The new record, if the desired state changes.
    pub record: Option<VmRecord>,
    /// Done, if the VM is in the requested state already; running for a migration; otherwise pending.
    pub state: OperationState,
    /// The current step of the operation, for people.
    pub step: String,
    /// The revisions that this decision is based on. If one of them has changed, decide again.
    pub expects: Vec<(Key, u64)>,
}

impl Admission {
    /// The operation that a client can follow.
    pub fn operation(&self, id: OperationId, kind: OperationKind, vm: VmId, name: VmName, now_ms: u64) -> Operation {
        Operation {
            state: self.state.clone(),
            step: self.step.clone(),
            ..Operation::new(id, Task::Lifecycle { vm, name, kind }, now_ms, default_timeout_ms(kind))
        }
    }

    /// Combines this with its operation in one transaction.
    pub fn into_transaction(self, operation: Operation) -> Transaction {
        let mut change = Transaction::new().create(operation);
        change.expects.extend(self.expects);
        match self.record {
            Some(record) => change.put(record),
            None => change,
        }
    }
}

/// A call that is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Rejection {
    pub code: Code,
    pub reason: Reason,
    /// For people, including what to do.
    pub message: String,
    /// The operation that is in progress instead.
    pub operation: Option<OperationId>,
    /// The names that a client needs to suggest a remedy: `vm`, `host`.
    pub details: Vec<(&'static str, String)>,
}

impl Rejection {
    #[must_use]
    pub fn with_code(mut self, code: Code) -> Self {
        self.code = code;
        self
    }

    #[must_use]
    pub fn blocked_by(mut self, operation: OperationId) -> Self {
        self.operation = Some(operation);
        self
    }

    #[must_use]
    pub fn with_detail(mut self, key: &'static str, value: impl ToString) -> Self {
        self.details.push((key, value.to_string()));
        self
    }
}

impl From<Rejection> for OperationError {
    fn from(rejection: Rejection) -> Self {
        rejection.reason.error(rejection.message).with_code(rejection.code)
    }
}

/// An entry of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionVerdict {
    Allowed,
    /// The call joins what is in progress already.
    AlreadyInProgress,
    AlreadyDone(&'static str),
    /// The operation waits until the VM's host sends heartbeats again.
    WaitsForHost,
    Refused(Reason, &'static str),
}

/// Whether the VM accepts this operation now. `open` are its operations that have not ended.
pub fn admit_operation(
    kind: OperationKind,
    vm: &VmView,
    open: &[&Stored<Operation>],
    visible: &VisibleVm,
) -> Result<Admission, Rejection> {
    decide_admission(kind, false, vm, open, visible)
}

/// Whether the VM may be deleted now; with `force`, also if it runs.
pub fn admit_delete(
    force: bool,
    vm: &VmView,
    open: &[&Stored<Operation>],
    visible: &VisibleVm,
) -> Result<Admission, Rejection> {
    decide_admission(OperationKind::Delete, force, vm, open, visible)
}

fn decide_admission(
    kind: OperationKind,
    force_delete: bool,
    vm: &VmView,
    open: &[&Stored<Operation>],
    visible: &VisibleVm,
) -> Result<Admission, Rejection> {
    let Some(record) = &vm.record else {
        return Err(rejection(Reason::VmNotFound, "VM not found".to_owned()));
    };
    let name = &record.value.spec().name;
    check_not_deleted(&record.value, open)?;
    if kind == OperationKind::Delete {
        check_deletion_protection(record.value.spec())?;
    }
    if !matches!(
        kind,
        OperationKind::Stop { .. } | OperationKind::Pause | OperationKind::Migrate | OperationKind::Delete
    ) {
        check_not_transferred(vm)?;
    }
    check_conflicts(kind, force_delete, name.as_str(), open)?;
    let may_resume = vm
        .current_status()
        .is_some_and(|status| no_space_reason(&status.value).is_some() || has_io_error(&status.value));
    let is_silent = vm
        .current_status()
        .is_some_and(|status| conditions::has(&status.value, conditions::MONITOR_UNRESPONSIVE));
    let verdict = match kind {
        OperationKind::Delete if !force_delete => delete_verdict(visible.state),
        // The host must record or refuse this pause, or the VM would resume by itself.
        OperationKind::Pause if may_resume && visible.state == VmState::Paused => AdmissionVerdict::Allowed,
        // Only the host can tell whether its QEMU has executed an earlier one that it has not answered.
        OperationKind::Pause if is_silent && visible.state == VmState::Paused => AdmissionVerdict::Allowed,
        OperationKind::Resume if is_silent && visible.state == VmState::Running => AdmissionVerdict::Allowed,
        OperationKind::Migrate if visible.state == VmState::Paused && !migrates_paused(vm) => {
            AdmissionVerdict::Refused(
                Reason::VmPaused,
                "it has not booted yet, or waits after an error; resume it first",
            )
        }
        OperationKind::Resume if visible.state == VmState::Paused && needs_reset(vm) => AdmissionVerdict::Refused(
            Reason::NotPossibleNow,
            "its guest has crashed and cannot continue; reset it, or stop it with force",
        ),
        OperationKind::Reset if visible.state == VmState::Paused && is_held_at_start(vm) => {
            AdmissionVerdict::Refused(Reason::VmPaused, "it has not booted yet; resume it")
        }
        kind => admission_verdict(kind, visible.state),
    };
    let (state, step) = match verdict {
        AdmissionVerdict::Refused(reason, remedy) => {
            let message = format!("VM {name} is {}: {remedy}", visible.state);
            return Err(rejection(reason, message).with_detail("vm", name));
        }
        AdmissionVerdict::AlreadyDone(step) => (OperationState::Done, step.to_owned()),
        // The hosts act on the migration record. Neither claims the operation first.
        AdmissionVerdict::Allowed if kind == OperationKind::Migrate => (OperationState::Running, String::new()),
        AdmissionVerdict::Allowed => (OperationState::Pending, String::new()),
        AdmissionVerdict::AlreadyInProgress => (OperationState::Pending, visible.reason.clone()),
        AdmissionVerdict::WaitsForHost => (OperationState::Pending, format!("waiting: {}", visible.reason)),
    };
    Ok(Admission {
        record: next_record(kind, &record.value, verdict)?,
        state,
        step,
        expects: expected_revisions(record.value.id(), vm),
    })
}

/// The table's entry for an operation on a VM in this state.
pub fn admission_verdict(kind: OperationKind, state: VmState) -> AdmissionVerdict {
    use OperationKind as Kind;
    use VmState as State;
    const NOT_RUNNING: AdmissionVerdict = AdmissionVerdict::Refused(Reason::VmNotRunning, "start it first");
    const NOT_RUNNING_YET: AdmissionVerdict =
        AdmissionVerdict::Refused(Reason::VmNotRunning, "wait until it is running");
    const PAUSED: AdmissionVerdict = AdmissionVerdict::Refused(
        Reason::VmPaused,
        "the guest cannot respond; resume it first, or use force",
    );
    match (kind, state) {
        (Kind::Delete | Kind::Create, State::Unknown | State::Frozen) => AdmissionVerdict::WaitsForHost,
        (Kind::Delete | Kind::Create, _) => AdmissionVerdict::Allowed,
        (Kind::Migrate, State::Unknown | State::Frozen) => {
            AdmissionVerdict::Refused(Reason::VmUnknown, "wait until its host is online")
        }

        (_, State::Unknown | State::Frozen) => AdmissionVerdict::WaitsForHost,
        (Kind::Stop { force: true }, State::Migrating) => AdmissionVerdict::Allowed,
        (_, State::Migrating) => AdmissionVerdict::Refused(Reason::VmMigrating, "wait for the migration to finish"),

        (Kind::Start, State::Pending | State::Starting) => AdmissionVerdict::AlreadyInProgress,
        (Kind::Start, State::Running) => AdmissionVerdict::AlreadyDone("already running"),
        (Kind::Start, State::Paused) => AdmissionVerdict::Refused(Reason::VmPaused, "resume it"),
        (Kind::Start, State::Stopping) => AdmissionVerdict::Refused(Reason::VmStopping, "wait until it is stopped"),
        (Kind::Start, State::Stopped | State::Failed) => AdmissionVerdict::Allowed,

        (Kind::Stop { .. }, State::Pending) => AdmissionVerdict::AlreadyDone("not running; the VM stays stopped"),
        (Kind::Stop { .. }, State::Stopped | State::Failed) => AdmissionVerdict::AlreadyDone("already stopped"),
        (Kind::Stop { force: false }, State::Paused) => PAUSED,
        (Kind::Stop { .. }, _) => AdmissionVerdict::Allowed,

        (_, State::Pending | State::Stopped | State::Failed) => NOT_RUNNING,
        (_, State::Stopping) => {
            AdmissionVerdict::Refused(Reason::VmStopping, "wait until it is stopped, then start it")
        }
        (Kind::Restart { force: true }, _) => AdmissionVerdict::Allowed,
        (_, State::Starting) => NOT_RUNNING_YET,
        (Kind::Reboot | Kind::Restart { .. }, State::Paused) => PAUSED,
        (Kind::Pause, State::Paused) => AdmissionVerdict::AlreadyDone("already paused"),
        (Kind::Resume, State::Running) => AdmissionVerdict::AlreadyDone("already running"),
        (_, State::Running | State::Paused) => AdmissionVerdict::Allowed,
    }
}

/// Whether QEMU has stopped the guest, for whatever reason.
pub(crate) fn is_paused(vm: &VmView) -> bool {
    vm.current_status()
        .is_some_and(|status| matches!(status.value.state, ObservedState::Paused { .. }))
}

/// Whether a guest stays paused until a user resumes it.
pub(crate) fn is_paused_by_user(vm: &VmView) -> bool {
    vm.current_status()
        .is_some_and(|Stored { value: status, .. }| match status.state {
            ObservedState::Paused {
                cause: PauseCause::Requested,
            } => no_space_reason(status).is_none(),
            ObservedState::Migrating => status.qemu == Some(QemuRunState::Paused),
            _ => false,
        })
}

/// Whether a guest can migrate while a user has it paused. It must have executed since its start or its last reset.
pub(crate) fn migrates_paused(vm: &VmView) -> bool {
    let has_run = |status: &Stored<VmStatus>| status.value.qemu != Some(QemuRunState::PreLaunch);
    is_paused_by_user(vm) && vm.current_status().is_some_and(has_run)
}

/// Whether a VM was started paused, and its guest has not executed yet.
pub(crate) fn is_held_at_start(vm: &VmView) -> bool {
    let starts_paused = vm.record.as_ref().is_some_and(|it| it.value.spec().start_paused);
    starts_paused
        && vm.current_status().is_some_and(|Stored { value: status, .. }| {
            matches!(status.state, ObservedState::Paused { .. }) && status.qemu == Some(QemuRunState::PreLaunch)
        })
}

/// Whether QEMU has stopped a guest that it cannot resume.
fn needs_reset(vm: &VmView) -> bool {
    vm.current_status().is_some_and(|status| {
        matches!(
            status.value.state,
            ObservedState::Paused {
                cause: PauseCause::GuestPanicked | PauseCause::InternalError
            }
        )
    })
}

pub(crate) fn has_io_error(status: &VmStatus) -> bool {
    let cause = PauseCause::IoError;
    status.state == ObservedState::Paused { cause }
}

fn delete_verdict(state: VmState) -> AdmissionVerdict {
    match state {
        VmState::Pending | VmState::Stopped | VmState::Failed => AdmissionVerdict::Allowed,
        VmState::Unknown => AdmissionVerdict::Refused(
            Reason::VmUnknown,
            "it might still be running; wait until its host is online, or force-delete it, which \
             waits for the host to kill it",
        ),
        _ => AdmissionVerdict::Refused(Reason::VmRunning, "stop it first, or force-delete it"),
    }
}

pub(crate) fn check_not_deleted(record: &VmRecord, open: &[&Stored<Operation>]) -> Result<(), Rejection> {
    if !record.is_deleted() {
        return Ok(());
    }
    let deleting = open
        .iter()
        .find(|operation| operation.value.lifecycle_kind() == Some(OperationKind::Delete));
    let message = format!("VM {} is being deleted, which cannot be undone", record.spec().name);
    Err(Rejection {
        operation: deleting.map(|operation| operation.value.id),
        ..rejection(Reason::VmDeleted, message)
    })
}

/// Refuses what needs the whole disks of a VM while they are still read from a backup.
pub fn check_not_restoring(vm: &VmView) -> Result<(), Rejection> {
    let Some(record) = vm.live_restore().and(vm.record.as_ref()) else {
        return Ok(());
    };
    let spec = record.value.spec();
    let remedy = match record.value.temporary() == Some(Temporary::RestoreTest) {
        true => "it belongs to a restore test. Wait for the test to end, or cancel it",
        false => "wait until they are copied. Those of a temporary VM are copied once it has deletion protection",
    };
    let message = format!("VM {} still reads its disks from a backup: {remedy}", spec.name);
    Err(rejection(Reason::VmRestoring, message))
}

pub fn check_not_transferred(vm: &VmView) -> Result<(), Rejection> {
    let Some((transfer, record)) = vm.transfer().zip(vm.record.as_ref()) else {
        return Ok(());
    };
    let name = &record.value.spec().name;
    let message = format!("VM {name} {transfer}, so it may run in another cluster. Take it over again, or reclaim it");
    Err(rejection(Reason::VmTransferred, message).with_detail("vm", name))
}

pub fn check_not_moving_disks(vm: &VmView) -> Result<(), Rejection> {
    let Some((moving, record)) = vm.disk_move().zip(vm.record.as_ref()) else {
        return Ok(());
    };
    let message = format!(
        "the disks of VM {} are being moved to pool {} (operation {}): wait for that to finish. It needs the host of the VM",
        record.value.spec().name,
        moving.pool,
        moving.operation
    );
    Err(rejection(Reason::DisksBusy, message))
}

/// Refuses what needs the disks of a VM to be complete, and to stay in their pools.
pub fn check_disks_settled(vm: &VmView) -> Result<(), Rejection> {
    check_not_restoring(vm).and_then(|()| check_not_moving_disks(vm))
}

/// Refuses to delete a VM that its owner has protected.
pub fn check_deletion_protection(spec: &VmSpec) -> Result<(), Rejection> {
    if !spec.deletion_protection {
        return Ok(());
    }
    let name = &spec.name;
    let message = format!("VM {name} has deletion protection: disable it first");
    Err(rejection(Reason::DeletionProtected, message).with_detail("vm", name))
}

fn check_conflicts(
    kind: OperationKind,
    force_delete: bool,
    name: &str,
    open: &[&Stored<Operation>],
) -> Result<(), Rejection> {
    let is_forced = kind == OperationKind::Stop { force: true } || (kind == OperationKind::Delete && force_delete);
    if open.len() >= MAX_OPEN_OPERATIONS && !is_forced && kind != OperationKind::Delete {
        let message = format!(
            "VM {name} has {} operations in progress (limit: {MAX_OPEN_OPERATIONS}): wait for them to finish",
            open.len()
        );
        return Err(rejection(Reason::TooManyOperations, message));
    }
    let conflicts = |in_progress: OperationKind| {
        let is_overtaken = is_forced && in_progress != kind;
        (in_progress.is_host_command() || in_progress == OperationKind::Migrate) && !is_overtaken
    };
    let Some(other) = open
        .iter()
        .map(|operation| &operation.value)
        .find(|other| other.lifecycle_kind_matches(conflicts))
    else {
        return Ok(());
    };
    let (word, id) = (other.task.verb(), other.id);
    let message = format!(
        "VM {name} has a {word} in progress (operation {id}): wait for it to finish, cancel it, or force-stop the VM"
    );
    Err(rejection(Reason::OperationInProgress, message).blocked_by(id))
}

pub fn rejection(reason: Reason, message: String) -> Rejection {
    Rejection {
        code: reason.code(),
        reason,
        message,
        operation: None,
        details: Vec::new(),
    }
}

/// The new record, if the desired state changes now. For a running VM the host sets the power to off, once the guest
/// agent has answered.
fn next_record(
    kind: OperationKind,
    record: &VmRecord,
    verdict: AdmissionVerdict,
) -> Result<Option<VmRecord>, Rejection> {
    let next = match kind {
        OperationKind::Delete => record.delete(),
        // Even if the desired power is already on: a failed VM is retried only with a new generation.
        OperationKind::Start if verdict == AdmissionVerdict::Allowed || record.power() == DesiredPower::Off => {
            record.with_desired_power(DesiredPower::On)
        }
        OperationKind::Stop { .. }
            if matches!(verdict, AdmissionVerdict::AlreadyDone(_)) && record.power() == DesiredPower::On =>
        {
            record.with_desired_power(DesiredPower::Off)
        }
        _ => return Ok(None),
    };
    next.map(Some)
        .map_err(|invalid| rejection(Reason::VmRecord, invalid.to_string()))
}

fn expected_revisions(id: VmId, vm: &VmView) -> Vec<(Key, u64)> {
    vec![
        (Key::VmRecord(id), revision_of(vm.record.as_ref())),
        (Key::Placement(id), revision_of(vm.placement.as_ref())),
        (Key::Status(id), revision_of(vm.status.as_ref())),
    ]
}

/// The timeout of each kind of operation, unless the caller sets another one.
pub const fn default_timeout_ms(kind: OperationKind) -> u64 {
    match kind {
        OperationKind::Create | OperationKind::Start | OperationKind::Delete => 300_000,
        OperationKind::Stop { force: false } | OperationKind::Reboot => 120_000,
        OperationKind::Restart { .. } => 300_000,
        // Enough for 2 TB of disks at 1 Gbit/s. One that makes no progress ends by itself.
        OperationKind::Migrate => 6 * 3_600_000,
        OperationKind::Stop { force: true } | OperationKind::Reset | OperationKind::Pause | OperationKind::Resume => {
            60_000
        }
    }
}

#[cfg(test)]
mod tests;

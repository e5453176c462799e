//! Which items of a workflow run next. The answer depends only on the stored record, so it is the same after a crash.
//!
//! Must never: begin an item after a failure or a cancellation, except for a cleanup; skip a cleanup. Two failures do
//! not halt the other VMs: a dead host in a stop or restart, and a VM that does not arrive from another site.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use plasmavmc_types::{
    Code, ImageName, Operation, OperationError, OperationId, OperationKind, OperationState, Reason, Requester, Role,
    SiteAction, Task, UserName, VmId, VmState, WorkAction, WorkItem, Workflow, WorkflowKind,
};

use super::{OperationResult, abort_reason, cancel, cancelled_error, final_state};
use crate::access::scope::Scope;
use crate::failover::protection::would_fail_over;
use crate::stored::{DroppedImage, Entry, Key};
use crate::transaction::{MAX_OPERATIONS_PER_TXN, Transaction};
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::lifecycle::{Rejection, rejection};
use crate::vms::visible;

const MAX_OPEN_PER_REQUESTER: usize = 64;
const MAX_RESULT_BYTES: usize = 256;
const SKIPPED_NOT_RUNNING: &str = "skipped: not running";
/// The store's limit is 512 KiB. The remainder is reserved for errors and for the progress of running items.
const MAX_RECORD_BYTES: usize = 384 << 10;

/// Collects the items of a new workflow.
pub struct WorkflowBuilder<'a> {
    new_id: &'a mut dyn FnMut() -> OperationId,
    items: Vec<WorkItem>,
}

impl<'a> WorkflowBuilder<'a> {
    pub fn new(new_id: &'a mut dyn FnMut() -> OperationId) -> Self {
        Self {
            new_id,
            items: Vec::new(),
        }
    }

    pub fn new_id(&mut self) -> OperationId {
        (self.new_id)()
    }

    /// Adds an item that runs after all earlier ones, unless the caller changes its stage.
    pub fn add_next_stage(&mut self, subject: impl Display, action: WorkAction) -> &mut WorkItem {
        let (id, stage) = (self.new_id(), self.items.len());
        self.items.push(WorkItem {
            id,
            subject: subject.to_string(),
            stage,
            action,
            is_cleanup: false,
            state: OperationState::Pending,
            result: String::new(),
        });
        &mut self.items[stage]
    }

    pub fn build(self, kind: WorkflowKind, subject: impl Display, parallel: usize) -> Workflow {
        Workflow {
            kind,
            subject: subject.to_string(),
            parallel,
            items: self.items,
        }
    }
}

/// Refuses a workflow that is too large, one too many, or in conflict with another.
pub fn check_admission(
    view: &ClusterView,
    workflow: &Workflow,
    requester: Option<&Requester>,
) -> Result<(), Rejection> {
    let open = || view.unfinished_operations().filter_map(|it| Some((it, it.workflow()?)));
    if open().filter(|(it, _)| it.requester.as_ref() == requester).count() >= MAX_OPEN_PER_REQUESTER {
        let message =
            format!("you have {MAX_OPEN_PER_REQUESTER} operations in progress: wait for some, or cancel them");
        return Err(rejection(Reason::TooManyOperations, message));
    }
    // JSON may escape every byte of a result.
    let bytes = serde_json::to_vec(workflow).unwrap_or_default().len() + workflow.items.len() * 2 * MAX_RESULT_BYTES;
    if bytes > MAX_RECORD_BYTES {
        let message = format!(
            "the {} of {} is too large for one operation: select fewer VMs",
            workflow.kind.as_str(),
            workflow.subject
        );
        return Err(rejection(Reason::TooLarge, message).with_code(Code::ResourceExhausted));
    }
    // The copies of a clone count against no quota until its VMs exist.
    let is_limited = requester_permissions(view, requester, 0).is_ok_and(|(_, scope)| scope.is_limited());
    let is_rationed = workflow.kind == WorkflowKind::Clone && is_limited;
    let is_own_clone = |by: &Operation, kind| kind == WorkflowKind::Clone && by.requester.as_ref() == requester;
    let mut blockers = open().filter(|(by, it)| conflicts(workflow, it) || is_rationed && is_own_clone(by, it.kind));
    let Some((other, _)) = blockers.next() else {
        return Ok(());
    };
    let message = format!(
        "another {} is in progress (operation {}): wait for it, or cancel it",
        other.task.verb(),
        other.id
    );
    Err(rejection(Reason::OperationInProgress, message).blocked_by(other.id))
}

fn conflicts(one: &Workflow, other: &Workflow) -> bool {
    let locked = |workflow: &Workflow| -> BTreeSet<VmId> {
        let locks_vm = |item: &&WorkItem| match &item.action {
            WorkAction::Patch(patch) => !patch.is_dry_run && !item.state.is_finished(),
            WorkAction::Site(..) | WorkAction::UpdateVm { .. } => true,
            action => matches!(action, WorkAction::Migrate { is_cold: true, .. }),
        };
        let items = workflow.items.iter().filter(locks_vm);
        items.filter_map(|item| item.action.vm()).collect()
    };
    let is_exclusive = match one.kind {
        // A UPS cannot wait for an upgrade.
        WorkflowKind::Balance | WorkflowKind::ClusterShutdown => one.kind == other.kind,
        // It may ask for the plug of a host while another one is down.
        WorkflowKind::Drill => other.kind == WorkflowKind::Drill || other.kind.affects_hosts(),
        // They need the same memory, subnets and MAC addresses.
        WorkflowKind::TakeOver | WorkflowKind::Rehearsal => {
            matches!(other.kind, WorkflowKind::TakeOver | WorkflowKind::Rehearsal)
        }
        kind => kind.affects_hosts() && (other.kind.affects_hosts() || other.kind == WorkflowKind::Drill),
    };
    is_exclusive || !locked(one).is_disjoint(&locked(other))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkflowDecision {
    /// The items that should be running now, including those that have begun.
    Run(Vec<WorkItem>),
    End(OperationResult),
}

pub fn decide_next_items(operation: &Operation, now_ms: u64) -> WorkflowDecision {
    let (items, parallel) = operation
        .workflow()
        .map_or((&[][..], 1), |it| (&it.items, it.parallel.max(1)));
    if items.iter().all(|item| item.state == OperationState::Done) {
        let outcome = operation.workflow().and_then(super::drill::outcome);
        return WorkflowDecision::End(outcome.unwrap_or(Ok(String::new())));
    }
    let passes_over = operation.workflow().is_some_and(stops_several_vms);
    let has_several_arrivals = items.iter().filter(|item| is_arrival(item)).count() > 1;
    let is_passed_over = |item: &WorkItem| {
        let is_of_one_vm = is_arrival(item) || matches!(item.action, WorkAction::Await { .. });
        passes_over && has_dead_host(item) || has_several_arrivals && is_of_one_vm && has_failed(item)
    };
    let halt = items
        .iter()
        .filter(|item| !is_passed_over(item))
        .find_map(item_error)
        .or_else(|| abort_reason(operation, now_ms));
    let running = items.iter().filter(|item| item.state == OperationState::Running);
    let pending = items
        .iter()
        .filter(|item| item.state == OperationState::Pending && (halt.is_none() || item.is_cleanup));
    let open = running.chain(pending);
    match open.clone().map(|item| item.stage).min() {
        Some(stage) => WorkflowDecision::Run(
            open.filter(|item| item.stage == stage)
                .take(parallel)
                .cloned()
                .collect(),
        ),
        None => {
            let mut error = halt
                .or_else(|| passed_over_error(items.iter().filter(|item| is_passed_over(item)).collect()))
                .unwrap_or_else(cancelled_error);
            if let Some(cleanup) = items
                .iter()
                .filter(|item| item.is_cleanup)
                .find_map(item_error)
                .filter(|cleanup| *cleanup != error)
            {
                error.message = format!("{error}; the cleanup also {cleanup}");
            }
            if error.is(Reason::GuestDidNotPowerOff) && items.iter().any(|item| item.is_cleanup) {
                error.message += ". If it powers off within a day, it is started again as it was";
            }
            WorkflowDecision::End(Err(error))
        }
    }
}

/// Whether this is a stop, reboot or restart of more than one VM.
fn stops_several_vms(workflow: &Workflow) -> bool {
    let is_action = |item: &&WorkItem| matches!(item.action, WorkAction::Lifecycle { .. });
    matches!(
        workflow.kind,
        WorkflowKind::Lifecycle(OperationKind::Stop { .. } | OperationKind::Reboot | OperationKind::Restart { .. })
    ) && workflow.items.iter().filter(is_action).count() > 1
}

fn has_dead_host(item: &WorkItem) -> bool {
    matches!(&item.state, OperationState::Failed(error)
        if error.is(Reason::VmUnknown) || error.is(Reason::HostDidNotAnswer))
}

fn has_failed(item: &WorkItem) -> bool {
    matches!(item.state, OperationState::Failed(_))
}

fn is_arrival(item: &WorkItem) -> bool {
    matches!(item.action, WorkAction::Site(_, SiteAction::TakeOver(_)))
}

fn passed_over_error(left: Vec<&WorkItem>) -> Option<OperationError> {
    let OperationState::Failed(error) = &left.first()?.state else {
        return None;
    };
    let names: Vec<&str> = left.iter().map(|item| item.subject.as_str()).collect();
    Some(OperationError {
        message: format!("done except for {}: {error}", names.join(", ")),
        ..error.clone()
    })
}

/// The end of an item that a stop or restart of several VMs passes over, because its VM does not run by now, or cannot
/// be reached; or of one that waits for what a failed item was to begin. `None`: the item is carried out.
pub fn passed_over_result(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    workflow: &Workflow,
    item: &WorkItem,
) -> Option<OperationResult> {
    if let WorkAction::Await { operation } = item.action
        && workflow
            .items
            .iter()
            .any(|other| other.id == operation && has_failed(other))
    {
        return Some(Ok("skipped".to_owned()));
    }
    if super::drill::is_needless_migration(view, workflow, item) {
        return Some(Ok("skipped: it no longer runs on that host".to_owned()));
    }
    // An action that has begun is followed to its end: a restart stops its VM, too.
    if !stops_several_vms(workflow) || view.operations.contains_key(&item.id) {
        return None;
    }
    let vm = item.action.vm()?;
    let WorkAction::Lifecycle { kind, .. } = item.action else {
        let mut of_vm = workflow.items.iter().filter(|other| other.action.vm() == Some(vm));
        let is_left = of_vm.any(|other| has_dead_host(other) || other.result == SKIPPED_NOT_RUNNING);
        return is_left.then(|| Ok("skipped".to_owned()));
    };
    let shown = visible::vm(view, heartbeat_ages, vm);
    let is_fenced = shown.host.is_some_and(|host| visible::is_fenced(view, host));
    match shown.state {
        VmState::Unknown if is_fenced && !would_fail_over(view, vm) => {
            let message = format!(
                "host {} of VM {} is offline: try again when it is back",
                shown.host_name, item.subject
            );
            Some(Err(Reason::VmUnknown.error(message)))
        }
        // A stop still has to keep it from starting.
        VmState::Pending | VmState::Stopped | VmState::Failed if !matches!(kind, OperationKind::Stop { .. }) => {
            Some(Ok(SKIPPED_NOT_RUNNING.to_owned()))
        }
        _ => None,
    }
}

fn item_error(item: &WorkItem) -> Option<OperationError> {
    match &item.state {
        OperationState::Failed(error) => Some(OperationError {
            message: format!("halted at {}: {error}", item.subject),
            ..error.clone()
        }),
        OperationState::Cancelled => Some(cancelled_error()),
        _ => None,
    }
}

pub fn item_mut(operation: &mut Operation, id: OperationId) -> Option<&mut WorkItem> {
    match &mut operation.task {
        Task::Workflow(workflow) => workflow.items.iter_mut().find(|item| item.id == id),
        _ => None,
    }
}

/// Records the end of an item. Its result may contain the output of a guest.
pub fn end_item(item: &mut WorkItem, outcome: &OperationResult) {
    let result = outcome.as_deref().unwrap_or_default();
    item.result = result[..result.floor_char_boundary(MAX_RESULT_BYTES)].replace(char::is_control, " ");
    item.state = final_state(outcome);
}

/// Whether an item is repeated after this error, because only the cluster was briefly unavailable.
pub fn is_transient_error(error: &OperationError) -> bool {
    match error.known_reason() {
        Some(Reason::NoQuorum | Reason::StoreUnavailable | Reason::StoreTimeout | Reason::OutcomeUnknown) => true,
        Some(Reason::Overloaded | Reason::Behind | Reason::Contended) => true,
        Some(Reason::Starting | Reason::Stopping | Reason::HostAway | Reason::HostLost) => true,
        Some(Reason::Elsewhere) => error.code == Code::Unavailable.grpc_number(),
        _ => false,
    }
}

/// The rights with which an item runs: those that the requester has now, and at most the role of the request.
pub fn requester_permissions(
    view: &ClusterView,
    requester: Option<&Requester>,
    now_ms: u64,
) -> Result<(Role, Scope), Rejection> {
    let Some(requester) = requester else {
        return Ok((Role::Admin, Scope::All));
    };
    // The names of root and of hosts contain a space.
    let Ok(name) = UserName::new(requester.name.as_str()) else {
        return Ok((requester.role, Scope::All));
    };
    match view.users.get(&name).map(|user| &user.value) {
        Some(user) if !user.is_expired(now_ms) && user.role >= requester.role => {
            Ok((requester.role, Scope::for_user(&name, user)))
        }
        _ => {
            let message = "the user who requested this operation no longer has permission for it".to_owned();
            Err(rejection(Reason::UserChanged, message).with_code(Code::PermissionDenied))
        }
    }
}

/// Whether a cleanup is repeated after this error: its VM is still busy with the step that has failed.
pub fn should_retry_cleanup(error: &OperationError) -> bool {
    error.is(Reason::VmStopping) || error.is(Reason::OperationInProgress)
}

/// Whether somebody else has stopped a VM since the workflow began. Its cleanup then leaves the VM off.
pub fn is_stopped_by_others(view: &ClusterView, operation: &Operation, vm: VmId) -> bool {
    let is_own = |id| {
        operation
            .workflow()
            .is_some_and(|workflow| workflow.items.iter().any(|item| item.id == id))
    };
    view.operations.values().map(|stored| &stored.value).any(|other| {
        matches!(other.as_lifecycle(), Some((of, OperationKind::Stop { .. })) if of == vm)
            && other.state == OperationState::Done
            && other.created_at_ms >= operation.created_at_ms
            && !is_own(other.id)
    })
}

/// The VMs whose newest stop belongs to a cold migration, a hand-over or an update and has not succeeded, each with that stop.
/// Nobody wants these VMs off, so they start again if their guests power off late.
pub(crate) fn cold_migration_stops(view: &ClusterView) -> BTreeMap<VmId, OperationId> {
    let all = || view.operations.values().map(|stored| &stored.value);
    let stopped_vm = |operation: &Operation| match operation.as_lifecycle() {
        Some((vm, OperationKind::Stop { .. })) => Some(vm),
        _ => None,
    };
    let is_newest = |stop: &Operation, vm: VmId| {
        !all().any(|it| stopped_vm(it) == Some(vm) && it.id != stop.id && it.created_at_ms >= stop.created_at_ms)
    };
    all()
        .filter_map(|operation| operation.workflow())
        .filter(|workflow| {
            matches!(
                workflow.kind,
                WorkflowKind::Lifecycle(OperationKind::Migrate) | WorkflowKind::HandOver | WorkflowKind::Update
            )
        })
        .flat_map(|workflow| &workflow.items)
        .filter_map(|item| {
            let stop = &view.operations.get(&item.id)?.value;
            let vm = stopped_vm(stop)?;
            (stop.state != OperationState::Done && is_newest(stop, vm)).then_some((vm, stop.id))
        })
        .collect()
}

/// The operations that open workflows have begun or may begin. They are kept, so that none is begun twice.
pub(crate) fn child_operations(view: &ClusterView) -> BTreeSet<OperationId> {
    unfinished_items(view).map(|(_, item)| item.id).collect()
}

/// Rewrites the settings unchanged for kinds that can conflict, so that two servers do not both admit one.
pub(super) fn conflict_precondition(view: &ClusterView, workflow: &Workflow) -> Transaction {
    let can_conflict = workflow.kind.affects_hosts()
        || workflow.kind.is_between_sites()
        || matches!(
            workflow.kind,
            WorkflowKind::Balance
                | WorkflowKind::Drill
                | WorkflowKind::Patch
                | WorkflowKind::Clone
                | WorkflowKind::Update
                | WorkflowKind::Lifecycle(OperationKind::Migrate)
        );
    match view.get(&Key::CONFIG).filter(|_| can_conflict) {
        Some(config) => Transaction::new().put_if_revision(config.revision, config.value),
        None => Transaction::new(),
    }
}

fn unfinished_items(view: &ClusterView) -> impl Iterator<Item = (&Operation, &WorkItem)> {
    let workflows = view.unfinished_operations().filter_map(|it| Some((it, it.workflow()?)));
    workflows.flat_map(|(operation, workflow)| workflow.items.iter().map(move |item| (operation, item)))
}

/// The VMs that workflows are going to create, each with its name and the workflow.
pub fn planned_vms(view: &ClusterView) -> impl Iterator<Item = (VmId, &str, &Operation)> {
    unfinished_items(view).filter_map(|(operation, item)| match item.action {
        WorkAction::CreateVm { vm, .. } | WorkAction::CloneVm { vm, .. } if !item.state.is_finished() => {
            Some((vm, item.subject.as_str(), operation))
        }
        _ => None,
    })
}

/// Refuses the name or id of a VM that an operation of the caller is going to create.
pub fn check_not_planned(scope: &Scope, view: &ClusterView, reference: &str) -> Result<(), Rejection> {
    let mut planned = planned_vms(view).filter(|(vm, name, _)| *name == reference || vm.to_string() == reference);
    let Some((_, name, by)) = planned.find(|(.., by)| scope.can_list_operation(view, by)) else {
        return Ok(());
    };
    let message = format!("VM {name} is still being created (operation {})", by.id);
    Err(rejection(Reason::OperationInProgress, message).blocked_by(by.id))
}

/// Refuses to change the settings of a VM until its clones exist, because each of them reads these.
pub fn check_not_being_cloned(view: &ClusterView, vm: VmId) -> Result<(), Rejection> {
    let reads_vm = |item: &WorkItem| {
        !item.state.is_finished() && matches!(item.action, WorkAction::CloneVm { source, .. } if source == vm)
    };
    let Some((by, _)) = unfinished_items(view).find(|(_, item)| reads_vm(item)) else {
        return Ok(());
    };
    let message = format!(
        "VM {} is being cloned (operation {}), and the clones would get this change: wait for that, or cancel it",
        view.vm_name(vm),
        by.id
    );
    Err(rejection(Reason::OperationInProgress, message).blocked_by(by.id))
}

/// Refuses to change the settings of a VM that a workflow is about to replace, except for the request of that item.
pub fn check_no_pending_update(view: &ClusterView, vm: VmId, request_id: &str) -> Result<(), Rejection> {
    let replaces = |item: &WorkItem| {
        matches!(item.action, WorkAction::UpdateVm { vm: of, .. } if of == vm)
            && !item.state.is_finished()
            && item.id.to_string() != request_id
    };
    let Some((by, _)) = unfinished_items(view).find(|(_, item)| replaces(item)) else {
        return Ok(());
    };
    let message = format!(
        "VM {} is being stopped for another change (operation {}): wait for that, or cancel it",
        view.vm_name(vm),
        by.id
    );
    Err(rejection(Reason::OperationInProgress, message).blocked_by(by.id))
}

/// Prepares a workflow for its end, and deletes its temporary images.
pub(super) fn finalize_workflow(view: &ClusterView, workflow: &mut Workflow, now_ms: u64) -> Transaction {
    for item in &mut workflow.items {
        if item.state == OperationState::Running {
            item.state = OperationState::Cancelled;
        }
        // It is large, and may contain secrets for cloud-init.
        if let WorkAction::CreateVm { request, .. } | WorkAction::UpdateVm { request, .. } = &mut item.action {
            request.clear();
        }
    }
    // Other items wait for their operations, also after a cancellation.
    let children = workflow.items.iter().flat_map(|item| match &item.action {
        WorkAction::Patch(patch) => [Some(item.id), patch.snapshot],
        _ => [None, None],
    });
    let open = children
        .filter_map(|id| view.operations.get(&id?))
        .filter(|child| !child.value.is_finished());
    let deletions = delete_temporary_images(view, |id| workflow.items.iter().any(|item| item.id == id), now_ms);
    open.filter_map(|child| cancel::cancel(child, None, now_ms).ok())
        .fold(deletions, Transaction::merge)
}

/// Removes temporary images that no workflow needs, and cancels the operations that still make such images.
pub(crate) fn remove_unused_images(view: &ClusterView, now_ms: u64) -> Transaction {
    let is_abandoned = |id| unfinished_items(view).all(|(_, item)| item.id != id);
    let copying = view.operations.values().filter(|stored| {
        let copy = &stored.value;
        !copy.is_finished()
            && !copy.cancel_requested
            && copy
                .task
                .image()
                .and_then(ImageName::clone_operation_id)
                .is_some_and(is_abandoned)
    });
    let cancellations = copying
        .take(MAX_OPERATIONS_PER_TXN)
        .filter_map(|stored| cancel::cancel(stored, None, now_ms).ok());
    cancellations.fold(delete_temporary_images(view, is_abandoned, now_ms), Transaction::merge)
}

fn delete_temporary_images(view: &ClusterView, predicate: impl Fn(OperationId) -> bool, now_ms: u64) -> Transaction {
    let copies = view
        .images
        .values()
        .filter(|image| image.value.name.clone_operation_id().is_some_and(&predicate));
    let mut write = Transaction::new();
    for copy in copies.take(MAX_OPERATIONS_PER_TXN) {
        let (key, digest) = (Key::Image(copy.value.name.clone()), copy.value.digest);
        write = write.expect(key.clone(), copy.revision).delete(key);
        // Equal disks share one file. Hosts keep it while another image or a VM uses it.
        if !write.expects.contains_key(&Key::DroppedImage(digest)) {
            let dropped = DroppedImage {
                at_ms: now_ms,
                unless_added_by: view.dropped_images.get(&digest).and_then(|it| it.value.unless_added_by),
            };
            write = write
                .expect_unchanged(Key::DroppedImage(digest), view.dropped_images.get(&digest))
                .put(Entry::DroppedImage(digest, dropped));
        }
    }
    write
}

//! Lists each backup target from time to time. That shows whether it can be reached, whether another cluster has taken
//! VMs from this one, and how old the backups of another cluster are. [`plasmavmc_core::backups::watch`] says when.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::backups::take_over::is_own;
use plasmavmc_core::backups::{edit_target, faults, rehearsal, transfer, watch};
use plasmavmc_core::operations::workflow::{WorkflowBuilder, is_transient_error};
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::TakeOverOptions;
use plasmavmc_store::clock::{next_tick, wall_ms};
use plasmavmc_store::{Transaction, new_operation_id, task};
use plasmavmc_types::{BackupTarget, Inventory, OperationError, ShortName, TargetOutage, Task, VmId};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::restore::read_manifest;
use super::service::list;
use super::settings::{backed_up_plans, backed_up_vms};
use super::take_over::TakeOver;
use super::targets::repository;
use crate::one_line::one_line;
use crate::{ApiError, Backend, Member};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Runs one task for each target, because any of them may hang.
pub async fn run(member: Arc<Member>) {
    // Anything may have happened while this server was down. A target that is added later was just opened, and waits
    // unless it has had VMs of this cluster.
    let (mut tasks, mut is_start) = (BTreeMap::new(), true);
    loop {
        let has_caught_up = !is_start || member.backend.catch_up().await.is_ok();
        let targets = member.backend.read_view(|view| {
            Vec::from_iter(
                view.backup_targets
                    .iter()
                    .map(|(name, it)| (name.clone(), it.value.watch.is_some())),
            )
        });
        tasks.retain(|key, _| targets.contains(key));
        for (name, is_watched) in targets {
            tasks.entry((name.clone(), is_watched)).or_insert_with(|| {
                let interval_ms = |view: &ClusterView| watch::interval_ms(view, &name, member.backend.host);
                let is_due = is_start || is_watched || member.backend.read_view(interval_ms).is_some();
                let last = (!is_due).then(Instant::now);
                AbortOnDropHandle::new(task::spawn(watch_target(Arc::clone(&member), name, last)))
            });
        }
        is_start = !has_caught_up;
        sleep_until(next_tick(POLL_INTERVAL)).await;
    }
}

async fn watch_target(member: Arc<Member>, name: ShortName, last: Option<Instant>) {
    tokio::join!(
        watch_with_quorum(&member, &name, last),
        watch_without_quorum(&member, &name)
    );
}

/// A host that has survived the rest of its cluster keeps running its VMs without HA, and cannot record that they were
/// taken over. So it pauses them by itself. The loss is recorded once the quorum is back.
async fn watch_without_quorum(member: &Member, name: &ShortName) {
    let backend = &member.backend;
    let mut has_unrecorded_loss = false;
    loop {
        sleep_until(next_tick(QUORUM_CHECK_INTERVAL)).await;
        let mut vms = backend.read_view(|view| Vec::from_iter(view.vms.keys().copied()));
        vms.retain(|vm| member.local.runs_vm(*vm));
        let checked = if !vms.is_empty() && backend.catch_up().await.is_err() {
            let paused = task::boxed(pause_lost_vms(member, name, vms)).await;
            paused.map(|has_lost| has_unrecorded_loss |= has_lost)
        } else if has_unrecorded_loss {
            let looked = task::boxed(look(member, name)).await;
            looked.map(|()| has_unrecorded_loss = false)
        } else {
            Ok(())
        };
        if let Err(error) = checked {
            tracing::warn!(backup_target = %name, %error, "failed to check whether VMs were taken over");
        }
    }
}

/// Returns whether another cluster has taken any of these VMs.
async fn pause_lost_vms(member: &Member, name: &ShortName, mut vms: Vec<VmId>) -> Result<bool, ApiError> {
    let before = member.backend.read_view(ClusterView::clone);
    let repository = repository(&member.backend, name.as_str())?;
    let inventory = member.local.list_backups(&repository).await?;
    vms.retain(|vm| transfer::taken_by(&before, &inventory, *vm, name).is_some());
    for vm in vms.iter().copied() {
        match member.local.pause_guest(vm).await {
            Ok(()) => tracing::warn!(%vm, "the VM is paused, because another cluster has taken it over"),
            Err(error) => tracing::warn!(%vm, %error, "failed to pause a VM that another cluster has taken over"),
        }
    }
    Ok(!vms.is_empty())
}

async fn watch_with_quorum(member: &Member, name: &ShortName, mut last: Option<Instant>) {
    let backend = &member.backend;
    loop {
        sleep_until(next_tick(POLL_INTERVAL)).await;
        let interval = backend
            .read_view(|view| watch::interval_ms(view, name, backend.host))
            .map(Duration::from_millis);
        if interval.is_none_or(|interval| last.is_some_and(|last| last.elapsed() < interval)) {
            continue;
        }
        let begun = Instant::now();
        let failure = task::boxed(look(member, name)).await.err().map(OperationError::from);
        let outage = failure.as_ref().map(|error| TargetOutage {
            host: backend.host,
            error: OperationError {
                message: one_line(&error.message, 512),
                ..error.clone()
            },
        });
        // Without a quorum, it is repeated.
        if !failure.as_ref().is_some_and(is_transient_error)
            && record(backend, name, |it| it.unreachable.clone_from(&outage))
                .await
                .is_ok()
        {
            last = Some(begun);
        }
    }
}

async fn record(
    backend: &Backend,
    name: &ShortName,
    change: impl Fn(&mut BackupTarget) + Sync,
) -> Result<(), ApiError> {
    let decide = |view: &ClusterView| {
        let old = &view.backup_targets.get(name)?.value;
        let mut new = old.clone();
        change(&mut new);
        (new != *old).then(|| edit_target(view, name, Transaction::new(), |it| *it = new))
    };
    backend.change(|view| Ok(decide(view))).await
}

async fn look(member: &Member, name: &ShortName) -> Result<(), ApiError> {
    let backend = &member.backend;
    backend.catch_up().await?;
    // The list may be older than the claim of a VM that arrives meanwhile.
    let before = backend.read_view(ClusterView::clone);
    let expected = faults::expected_backups(&before, name);
    let (_, inventory) = list(&*member.local, backend, name.as_str()).await?;
    for vm in before.vms.keys().copied() {
        if transfer::taken_by(&before, &inventory, vm, name).is_some() {
            backend
                .change(|view| Ok(transfer::record_if_taken(view, &inventory, vm, name)))
                .await?;
        }
    }
    backend
        .change(|view| Ok(faults::record_listing(view, name, &expected, &inventory)))
        .await?;
    if backend.read_view(|view| view.backup_targets.get(name).is_some_and(|it| it.value.watch.is_some())) {
        watch_other_cluster(member, name, &inventory).await?;
    }
    Ok(())
}

async fn watch_other_cluster(member: &Member, name: &ShortName, inventory: &Inventory) -> Result<(), ApiError> {
    let (backend, now_ms) = (&member.backend, wall_ms());
    // A backup that is dated in the future would stay the newest one.
    let newest = backend.read_view(|view| {
        inventory
            .backups
            .iter()
            .filter(|it| !is_own(view, it))
            .min_by_key(|it| now_ms.abs_diff(it.created_at_ms))
    });
    let (mut saved, mut plans) = (Vec::new(), Vec::new());
    if let Some(newest) = newest {
        let (_, manifest) = read_manifest(&*member.local, backend, name.as_str(), &newest.id).await?;
        (saved, plans) = (backed_up_vms(&manifest)?, backed_up_plans(&manifest)?);
    }
    let ages = backend.read_view(|view| watch::foreign_ages(view, inventory, &saved, &plans, now_ms));
    let has_taken_over = newest.is_some_and(|it| {
        backend
            .read_view(|view| transfer::other_owner(view, inventory, it.vm))
            .is_none()
    });
    record(backend, name, |target| {
        if let Some(it) = &mut target.watch {
            let empty = (ages.is_empty() && !has_taken_over)
                .then(|| "it is watched, but no plan of another cluster writes to it".to_owned());
            it.overdue = watch::overdue_text(it, &ages).or(empty);
        }
        // No later rehearsal would clear a failure.
        target
            .rehearsal
            .take_if(|it| it.failure.is_some() && ages.is_empty() && has_taken_over);
    })
    .await?;
    if !ages.is_empty()
        && backend.read_view(|view| watch::is_rehearsal_due(view, name, now_ms))
        && let Err(error) = begin_rehearsal(member, name).await
    {
        let why = one_line(&error.to_string(), 512);
        backend
            .change(|view| Ok(Some(rehearsal::record_result(view, name, Some(why.clone()), now_ms))))
            .await?;
    }
    Ok(())
}

async fn begin_rehearsal(member: &Member, name: &ShortName) -> Result<(), ApiError> {
    let backend = &member.backend;
    let options = TakeOverOptions {
        is_rehearsal: true,
        ..TakeOverOptions::default()
    };
    let mut found = TakeOver::read(&*member.local, backend, name.as_str(), options).await?;
    found.is_scheduled = true;
    let submitted = backend.engine.submit::<ApiError>(|view, ages, id| {
        if !watch::is_rehearsal_due(view, name, wall_ms()) {
            return Ok((None, id));
        }
        let workflow = found.workflow(WorkflowBuilder::new(&mut new_operation_id), view, ages)?;
        Ok((
            Some(backend.admit_operation(view, id, Task::Workflow(workflow), backend.host)?),
            id,
        ))
    });
    submitted.await.map(drop)
}

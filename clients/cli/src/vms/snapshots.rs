//! `plasmavmc vm snapshot`, `vm scrub` and `vm move-disk`.

use plasmavmc_proto::api::{
    CreateSnapshotRequest, DeleteSnapshotRequest, ListSnapshotsRequest, MoveVmDisksRequest, Operation,
    RevertSnapshotRequest, ScrubVmRequest, Snapshot,
};
use plasmavmc_types::Reason;

use super::{confirm, is_interactive};
use crate::args::{SnapshotCommand, WaitArgs};
use crate::context::Context;
use crate::failure::Failure;
use crate::progress;
use crate::show::{age, format_timestamp, now_ms, snapshots_table};

const ALWAYS_WAIT: WaitArgs = WaitArgs { no_wait: false };

pub async fn move_disks(
    context: &Context,
    vm: String,
    pool: String,
    disks: Vec<String>,
    allow_unprotected: bool,
    wait: WaitArgs,
) -> Result<(), Failure> {
    let request = MoveVmDisksRequest {
        id: vm.clone(),
        pool,
        disks,
        allow_unprotected,
        request_id: context.request_id(),
    };
    let operation = context.call(&format!("change the pool of vm {vm}"), request).await?;
    progress::wait_or_detach(context, operation, wait, |ended| format!("{vm}: {}", ended.step)).await
}

pub async fn scrub(context: &Context, vm: String, accept_damage: bool, wait: WaitArgs) -> Result<(), Failure> {
    let request = ScrubVmRequest {
        id: vm.clone(),
        accept_damage,
        request_id: context.request_id(),
    };
    let operation = context.call(&format!("scrub vm {vm}"), request).await?;
    progress::wait_or_detach(context, operation, wait, |ended| {
        format!("scrubbed {vm}: {}", ended.step)
    })
    .await
}

/// Such as `patch-20261226-093015`, in UTC.
fn timestamped_name(prefix: &str) -> String {
    let time = format_timestamp(now_ms())
        .replace(['-', ':', 'Z'], "")
        .replace('T', "-");
    format!("{prefix}-{time}")
}

async fn request_snapshot(context: &Context, vm: &str, name: &str, description: String) -> Result<Operation, Failure> {
    let request = CreateSnapshotRequest {
        id: vm.to_owned(),
        snapshot: name.to_owned(),
        description,
        request_id: context.vm_request_id(vm),
    };
    context.call(&format!("take a snapshot of vm {vm}"), request).await
}

/// Takes a snapshot before another command changes a VM, if it has disks.
pub async fn take_before_change(context: &Context, vm: &str, command: &str) -> Result<(), Failure> {
    let name = timestamped_name(command);
    match request_snapshot(context, vm, &name, format!("before 'plasmavmc {command}'")).await {
        Err(Failure::Rejected { answer, .. }) if answer.is(Reason::NoDisks) => return Ok(()),
        begun => progress::wait_silently(context, begun?).await?,
    };
    context.print_note(&format!(
        "{vm}: to roll back, run plasmavmc vm snapshot revert {vm} {name}"
    ));
    Ok(())
}

pub async fn fetch_all(context: &Context, vm: &str) -> Result<Vec<Snapshot>, Failure> {
    let request = ListSnapshotsRequest { id: vm.to_owned() };
    Ok(context
        .call(&format!("list the snapshots of vm {vm}"), request)
        .await?
        .snapshots)
}

/// Sends a revert or a restore, with or without the consent to discard. If the cluster asks for that consent and there is
/// a terminal, the user gets the question.
pub async fn send_replacement(
    discard_undo: bool,
    yes: bool,
    send: impl AsyncFn(bool) -> Result<Operation, Failure>,
) -> Result<Operation, Failure> {
    let may_ask = !yes && is_interactive();
    match send(discard_undo).await {
        Err(Failure::Rejected { answer, .. })
            if may_ask && (answer.is(Reason::UndoExists) || answer.is(Reason::WouldDiscard)) =>
        {
            confirm(&format!("warning: {}. Continue?", answer.message))?;
            send(true).await
        }
        sent => sent,
    }
}

pub async fn run(context: &Context, command: SnapshotCommand) -> Result<(), Failure> {
    let screen = &context.screen;
    match command {
        SnapshotCommand::Create { vm, name, description } => {
            let name = name.unwrap_or_else(|| timestamped_name("s"));
            let operation = request_snapshot(context, &vm, &name, description).await?;
            progress::wait_or_detach(context, operation, ALWAYS_WAIT, |ended| {
                format!("created snapshot {name} of {vm}: {}", ended.step)
            })
            .await
        }
        SnapshotCommand::List { vm } => {
            let snapshots = fetch_all(context, &vm).await?;
            screen.print_list(&snapshots, || snapshots_table(&snapshots, screen.colours, now_ms()))
        }
        SnapshotCommand::Revert {
            vm,
            name,
            yes,
            discard_undo,
        } => {
            let snapshots = fetch_all(context, &vm).await?;
            if let Some(snapshot) = snapshots.iter().find(|snapshot| snapshot.name == name && !yes) {
                let age = age(now_ms(), snapshot.created_at_ms);
                confirm(&format!(
                    "Revert {vm} to a snapshot from {age} ago? Data that is in no snapshot is discarded."
                ))?;
            }
            let send = async |discard_undo| {
                let request = RevertSnapshotRequest {
                    id: vm.clone(),
                    snapshot: name.clone(),
                    request_id: context.request_id(),
                    discard_undo,
                };
                context.call(&format!("revert vm {vm}"), request).await
            };
            let operation = send_replacement(discard_undo, yes, send).await?;
            progress::wait_or_detach(context, operation, ALWAYS_WAIT, |ended| {
                format!("reverted {vm} to snapshot {name}: {}", ended.step)
            })
            .await
        }
        SnapshotCommand::Delete { vm, name } => {
            let request = DeleteSnapshotRequest {
                id: vm.clone(),
                snapshot: name.clone(),
            };
            let deleted = context.call(&format!("delete a snapshot of vm {vm}"), request).await?;
            let space = match deleted.warning.as_str() {
                "" => "its space is freed in the background",
                warning => warning,
            };
            screen.print_note(&format!("deleted snapshot {name} of {vm}; {space}"));
            Ok(())
        }
    }
}

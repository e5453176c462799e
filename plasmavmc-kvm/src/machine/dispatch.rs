//! Runs the single current action concurrently with the task, from request to response.

use std::future::Future;
use std::pin::Pin;

use plasmavmc_types::QemuRunState;
use tokio::sync::oneshot;

use super::confine::share_ceph_configs;
use super::context::{MachineContext, query_status};
use super::devices::{self, RecordEditor};
use super::error::MachineError;
use super::handle::{ActionOutput, HotplugCommand, MachineCommand};
use super::migration::{self, MigrationCommand};
use super::{MachineAction, QemuPhase, actions, discs, limits, timeouts};
use crate::runtime::StartRecord;

/// A future that may be absent.
pub(super) type OptionalFuture<T> = Option<Pin<Box<dyn Future<Output = T> + Send>>>;
pub(super) type ReplySender = oneshot::Sender<Result<ActionOutput, MachineError>>;

/// The action that runs concurrently with the task.
pub(super) struct ActionInProgress {
    pub action: MachineAction,
    pub reply_to: Option<ReplySender>,
    /// It counts as released again if the action fails.
    pub reconnected_disk: Option<plasmavmc_types::ShortName>,
    pub future: Pin<Box<dyn Future<Output = ActionOutcome> + Send>>,
}

pub(super) struct ActionOutcome {
    pub result: Result<ActionOutput, MachineError>,
    /// QEMU's run state after the action, if the action went through several states.
    pub qemu: Option<QemuRunState>,
    /// The VM's record, if the action may have changed it.
    pub record: Option<Box<StartRecord>>,
}

/// Sends the result to the caller, or logs an error if there is no caller.
pub(super) fn send_reply(reply_to: Option<ReplySender>, done: Result<ActionOutput, MachineError>) {
    match (reply_to, done) {
        // The caller may have stopped waiting.
        (Some(reply_to), done) => drop(reply_to.send(done)),
        (None, Err(error)) => tracing::warn!(%error, "background action failed"),
        (None, Ok(_)) => {}
    }
}

pub(super) async fn execute_command(
    context: MachineContext,
    command: MachineCommand,
    mut editor: RecordEditor,
) -> ActionOutcome {
    let nothing = |result: Result<(), MachineError>| result.map(|()| ActionOutput::default());
    let is_off = matches!(context.phase(), QemuPhase::PoweredOff(_));
    // If it were killed, the destination of the migration would wait for the locks of its RBD images.
    let has_left_ceph_disks = {
        let state = context.state.borrow();
        let uses_ceph = editor.record.placed.images.iter().any(|image| image.ceph.is_some());
        uses_ceph && state.qemu.has_sent_guest() && !state.frozen
    };
    let is_multi_step = matches!(
        command,
        MachineCommand::Stop { .. }
            | MachineCommand::Reboot { .. }
            | MachineCommand::Reset
            | MachineCommand::Migrate(MigrationCommand::Resume { .. })
    );
    let may_change_record = matches!(command, MachineCommand::HotplugCommand(_));
    let result = match command {
        MachineCommand::Cont => nothing(actions::cont(&context, MachineAction::Cont).await),
        MachineCommand::Stop { timeout, .. } => nothing(actions::stop(&context, timeout).await),
        MachineCommand::Reboot { timeout, .. } => nothing(actions::reboot(&context, timeout).await),
        MachineCommand::Reset => nothing(actions::reset(&context).await),
        MachineCommand::Pause => nothing(actions::pause(&context, &editor.directory).await),
        MachineCommand::Resume => nothing(actions::cont(&context, MachineAction::Resume).await),
        MachineCommand::Kill if is_off || has_left_ceph_disks => {
            nothing(actions::quit_qemu(&context, MachineAction::Quit).await)
        }
        MachineCommand::Kill => nothing(actions::kill(&context).await),
        MachineCommand::Migrate(step) => migration::execute_migration_step(&context, &editor.record, step).await,
        MachineCommand::HotplugCommand(plug) => nothing(change_devices(&context, &mut editor, *plug).await),
        MachineCommand::Freeze
        | MachineCommand::MarkFrozen
        | MachineCommand::SetLeased(_)
        | MachineCommand::Thaw
        | MachineCommand::GetMonitor
        | MachineCommand::Close => Ok(ActionOutput::default()),
    };
    // Events may lag behind what the action has seen, and an old state would be taken for the outcome.
    let qemu = match &context.qmp {
        Some(qmp) if is_multi_step => query_status(qmp, timeouts::COMMAND).await.ok(),
        _ => None,
    };
    let record = may_change_record.then(|| Box::new(editor.record));
    ActionOutcome { result, qemu, record }
}

async fn change_devices(
    context: &MachineContext,
    editor: &mut RecordEditor,
    mut plug: HotplugCommand,
) -> Result<(), MachineError> {
    // A running layer merge sees this action, and yields.
    let changing = tokio::time::timeout(timeouts::DISK_COMMAND, context.channels.change_lock.lock()).await;
    let _changing = changing.map_err(|_| MachineError::InvalidState {
        action: MachineAction::Devices,
        reason: super::PhaseError::WaitingForDisk,
    })?;
    let qmp = || context.qmp(MachineAction::Devices);
    if let HotplugCommand::RemoveDisk { name, .. } | HotplugCommand::ResizeDisk { name, .. } = &plug {
        // An earlier server may have left a merge running.
        crate::layers::cancel_merge(qmp()?, name).await?;
    }
    if let HotplugCommand::AddDisk { images, .. } | HotplugCommand::ChangeDisc { images, .. } = &mut plug {
        share_ceph_configs(&context.channels.directory, images)?;
    }
    match plug {
        HotplugCommand::AddDisk { disk, images, replicas } => {
            limits::add_disk_with_limits(qmp()?, editor, disk, images, &replicas).await
        }
        HotplugCommand::RemoveDisk { name, timeout } => devices::remove_disk(qmp()?, editor, &name, timeout).await,
        HotplugCommand::ReconnectDisk { name } => limits::reconnect_disk_with_limits(qmp()?, editor, &name).await,
        HotplugCommand::AddNic { nic, taps } => devices::add_nic(qmp()?, editor, nic, taps).await,
        HotplugCommand::RemoveNic { name, timeout } => devices::remove_nic(qmp()?, editor, &name, timeout).await,
        HotplugCommand::ReconnectNic { name } => devices::reconnect_nic(qmp()?, editor, &name).await,
        HotplugCommand::ResizeDisk { name, size_mb } => devices::resize_disk(qmp()?, editor, &name, size_mb).await,
        HotplugCommand::ChangeDisc { cdrom, images } => discs::change_disc(qmp()?, editor, cdrom, images).await,
        HotplugCommand::LimitDisk { disk } => limits::limit_disk(qmp()?, editor, &disk).await,
        HotplugCommand::RecordMovedDisk { disk, images } => devices::record_moved_disk(editor, &disk, images),
        HotplugCommand::LimitNic { nic } => limits::record_nic_limit(editor, &nic),
        HotplugCommand::AllowPorts { incoming, outgoing } => limits::record_firewall(editor, incoming, outgoing),
    }
}

/// Waits for the future; forever if there is none.
pub(super) async fn await_optional<T>(pending: &mut OptionalFuture<T>) -> T {
    match pending {
        Some(future) => future.as_mut().await,
        None => std::future::pending().await,
    }
}

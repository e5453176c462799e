//! Runs the single current action concurrently with the task, from request to response.

use std::future::Future;
use std::pin::Pin;

use plasmavmc_types::QemuRunState;
use tokio::sync::oneshot;

use super::devices::{self, Ledger};
use super::error::MachineError;
use super::handle::{Done, Plug, Work};
use super::hands::{Hands, query_status};
use super::migration::{self, Step};
use super::{Action, Phase, act, discs, limits, patience};
use crate::runtime::StartRecord;

/// A future that may be absent.
pub(super) type Pending<T> = Option<Pin<Box<dyn Future<Output = T> + Send>>>;
pub(super) type Answer = oneshot::Sender<Result<Done, MachineError>>;

/// The action that runs concurrently with the task.
pub(super) struct UnderWay {
    pub action: Action,
    pub answer: Option<Answer>,
    pub course: Pin<Box<dyn Future<Output = Outcome> + Send>>,
}

pub(super) struct Outcome {
    pub done: Result<Done, MachineError>,
    /// QEMU's run state after the action, if the action went through several states.
    pub qemu: Option<QemuRunState>,
    /// The VM's record, if the action may have changed it.
    pub record: Option<Box<StartRecord>>,
}

/// Sends the result to the caller, or logs an error if there is no caller.
pub(super) fn reply(answer: Option<Answer>, done: Result<Done, MachineError>) {
    match (answer, done) {
        // The caller may have stopped waiting.
        (Some(answer), done) => drop(answer.send(done)),
        (None, Err(error)) => tracing::warn!(%error, "background action failed"),
        (None, Ok(_)) => {}
    }
}

pub(super) async fn carry_out(hands: Hands, work: Work, mut ledger: Ledger) -> Outcome {
    let nothing = |result: Result<(), MachineError>| result.map(|()| Done::default());
    let is_off = matches!(hands.phase(), Phase::PoweredOff(_));
    let is_course = matches!(
        work,
        Work::Stop { .. } | Work::Reboot { .. } | Work::Reset | Work::Migrate(Step::Arrive | Step::Stay)
    );
    let done = match work {
        Work::Cont => nothing(act::cont(&hands, Action::Cont).await),
        Work::Stop { within, .. } => nothing(act::stop(&hands, within).await),
        Work::Reboot { within, .. } => nothing(act::reboot(&hands, within).await),
        Work::Reset => nothing(act::reset(&hands).await),
        Work::Pause => nothing(act::pause(&hands, &ledger.directory).await),
        Work::Resume => nothing(act::cont(&hands, Action::Resume).await),
        Work::Kill if is_off => nothing(act::finish(&hands, Action::Finish).await),
        Work::Kill => nothing(act::kill(&hands).await),
        Work::Screenshot => devices::screenshot(&hands, &ledger.directory)
            .await
            .map(|picture| Done {
                picture,
                ..Done::default()
            }),
        Work::Migrate(step) => migration::carry_out(&hands, &ledger.record, step).await,
        Work::Plug(plug) => {
            let done = nothing(change_devices(&hands, &mut ledger, *plug).await);
            return Outcome {
                done,
                qemu: None,
                record: Some(Box::new(ledger.record)),
            };
        }
        Work::Freeze | Work::NoteFrozen | Work::NoteLease(_) | Work::Thaw | Work::Monitor | Work::Close => {
            Ok(Done::default())
        }
    };
    // Events may lag behind what the action has seen, and an old state would be taken for the outcome.
    let qemu = match &hands.qmp {
        Some(qmp) if is_course => query_status(qmp, patience::COMMAND).await.ok(),
        _ => None,
    };
    Outcome {
        done,
        qemu,
        record: None,
    }
}

async fn change_devices(hands: &Hands, ledger: &mut Ledger, plug: Plug) -> Result<(), MachineError> {
    // Whoever merges layers sees this action, and gives way.
    let changing = tokio::time::timeout(patience::DISK_COMMAND, hands.channels.changing.lock()).await;
    let _changing = changing.map_err(|_| MachineError::NotNow {
        action: Action::Devices,
        reason: super::NotNow::WaitsForDisk,
    })?;
    if let Plug::RemoveDisk { name } | Plug::ResizeDisk { name, .. } = &plug {
        // An earlier server may have left one.
        crate::layers::end_merge(hands.qmp(Action::Devices)?, name).await?;
    }
    match plug {
        Plug::AddDisk { disk, images } => limits::add_disk(hands, ledger, disk, images).await,
        Plug::RemoveDisk { name } => devices::remove_disk(hands, ledger, &name).await,
        Plug::AddNic { nic, taps } => devices::add_nic(hands, ledger, nic, taps).await,
        Plug::RemoveNic { name } => devices::remove_nic(hands, ledger, &name).await,
        Plug::ResizeDisk { name, size_mb } => devices::resize_disk(hands, ledger, &name, size_mb).await,
        Plug::ChangeDisc { cdrom, images } => discs::change(hands, ledger, cdrom, images).await,
        Plug::LimitDisk { disk } => limits::limit_disk(hands, ledger, &disk).await,
        Plug::LimitNic { nic } => limits::note_limit(ledger, &nic),
        Plug::AllowPorts { ports } => limits::note_ports(ledger, ports),
    }
}

/// Waits for the future; forever if there is none.
pub(super) async fn poll<T>(pending: &mut Pending<T>) -> T {
    match pending {
        Some(future) => future.as_mut().await,
        None => std::future::pending().await,
    }
}

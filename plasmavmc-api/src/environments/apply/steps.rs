//! Carries out single changes, with the functions behind the calls for them.

use std::time::Duration;

use chainfire::kv::KvError;
use plasmavmc_core::environments::failed_start;
use plasmavmc_core::environments::plan::{GoneVm, Power};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::visible::is_off;
use plasmavmc_core::vms::{boot, visible};
use plasmavmc_proto::api;
use plasmavmc_proto::api::UpdateVmRequest;
use plasmavmc_proto::api::apply_environment_response::State;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{Operation, OperationId, OperationKind, OperationState, VmId};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::Run;
use crate::caller::Caller;
use crate::environments::plan::{ChangedVm, NewVm, Work};
use crate::environments::progress::error_of;
use crate::error::ApiError;
use crate::requests::Asked;
use crate::vms::act::{Order, act};
use crate::vms::{create, update};
use crate::{images, networks};

/// For how long a call is made again that finds no quorum, or whose outcome is not known.
const TRIED_FOR: Duration = Duration::from_secs(60);
const TRY_AGAIN: Duration = Duration::from_secs(1);
/// How long a call may take. It only writes something down.
const CALL_WITHIN: Duration = Duration::from_secs(60);
/// How often to look why a VM does not start, while its operation says nothing.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How long a restart waits for the VMs that its VM needs.
const NEEDED_WITHIN: Duration = Duration::from_secs(600);

/// Whether the same call may succeed in a moment. Its request id sees to it that it counts once.
fn may_pass(error: &ApiError) -> bool {
    let ApiError::Kv(error) = error else {
        return matches!(error, ApiError::Behind(_) | ApiError::Contended { .. });
    };
    matches!(
        error,
        KvError::NoLeader { .. }
            | KvError::Unavailable { .. }
            | KvError::Timeout { .. }
            | KvError::OutcomeUnknown { .. }
            | KvError::Overloaded { .. }
    )
}

/// Whether a guest could not be asked to power off, or has not done it.
fn is_unwilling(status: &Status) -> bool {
    match error_of(status).reason.as_str() {
        // A restart also ends like this if the VM is up again, and its agent is not. That comes as another code.
        "AGENT_SILENT" => status.code() == Code::FailedPrecondition,
        "AGENT_FAILED" | "GUEST_CANNOT_SHUT_DOWN" | "GUEST_DID_NOT_POWER_OFF" | "VM_PAUSED" => true,
        _ => false,
    }
}

impl Run {
    pub(super) async fn carry_out(&self, at: usize, work: &Work) -> Result<String, Status> {
        let backend = &self.backend;
        match work {
            Work::Pull(request) => {
                let pull = self.outside.pull(request.clone()).await?;
                // Another server may have stored it.
                backend.catch_up().await?;
                self.follow(at, pull.id.parse().map_err(ApiError::from)?).await?;
            }
            Work::CreateNetwork(network) => {
                self.surely(|| networks::create(backend, network.clone())).await?;
            }
            Work::UpdateNetwork(request) => {
                self.surely(|| networks::update(backend, request.clone())).await?;
            }
            Work::DeleteNetwork(name) => self.surely(|| networks::delete(backend, name.as_str())).await?,
            Work::DeleteImage(name) => self.surely(|| images::delete(backend, name.as_str())).await?,
            Work::CreateVm(new) => return self.create_vm(at, new).await,
            Work::UpdateVm(changed) => return self.update_vm(at, changed).await,
            Work::RebuildVm(gone, new) => {
                self.delete_vm(at, gone).await?;
                return self.create_vm(at, new).await;
            }
            Work::DeleteVm(gone) => return self.delete_vm(at, gone).await,
            // It has its own way to fail.
            Work::Run(_) => {}
        }
        Ok(String::new())
    }

    /// Makes a call, again if need be, while there is room for it.
    pub(super) async fn surely<T, F>(&self, call: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, ApiError>>,
    {
        let until = Instant::now() + TRIED_FOR;
        loop {
            let turn = self.room.acquire().await;
            match call().await {
                Err(error) if may_pass(&error) && Instant::now() < until => {}
                done => return Ok(done?),
            }
            drop(turn);
            sleep(TRY_AGAIN).await;
        }
    }

    fn caller(&self) -> Caller {
        Caller {
            role: self.role,
            ..Caller::within(CALL_WITHIN)
        }
    }

    /// The id of a call for a change: if its answer is lost, the next try does not do it twice.
    fn request_id(&self, at: usize, call: &str) -> String {
        format!("apply-{}-{at}-{call}", self.id)
    }

    async fn create_vm(&self, at: usize, new: &NewVm) -> Result<String, Status> {
        let operation = self.surely(|| self.begin_vm(at, new)).await?;
        self.progress.made(at);
        self.follow(at, operation).await
    }

    async fn begin_vm(&self, at: usize, new: &NewVm) -> Result<OperationId, ApiError> {
        let named = |request: &api::CreateVmRequest| api::CreateVmRequest {
            request_id: self.request_id(at, "create"),
            ..request.clone()
        };
        let mut begun = create::begin(&self.backend, named(&new.request), self.role, new.id).await;
        if matches!(begun, Err(ApiError::Invalid(_))) && new.request != new.declared {
            // An address that was free may be taken by now, so another one has to be chosen.
            begun = create::begin(&self.backend, named(&new.declared), self.role, new.id).await;
        }
        begun.map(|(_, operation)| operation)
    }

    async fn update_vm(&self, at: usize, changed: &ChangedVm) -> Result<String, Status> {
        // It exists, which is enough for some of those that refer to it.
        self.progress.made(at);
        let start = Order::new(changed.id.to_string(), OperationKind::Start, false, 0);
        match changed.power {
            Power::Stays => self
                .write_vm(at, changed, changed.generation)
                .await
                .map(|()| String::new()),
            Power::Starts => {
                self.write_vm(at, changed, changed.generation).await?;
                self.order(at, start).await
            }
            Power::Restarts => {
                self.write_vm(at, changed, changed.generation).await?;
                self.could_start(at, changed.id).await?;
                self.power_off(at, changed.id, 0, |force| OperationKind::Restart { force })
                    .await
            }
            Power::OffMeanwhile => {
                self.could_start(at, changed.id).await?;
                self.power_off(at, changed.id, changed.generation, |force| OperationKind::Stop {
                    force,
                })
                .await?;
                let stopped = |view: &ClusterView| view.vms.get(&changed.id).is_none_or(is_off).then_some(());
                // If it is still not off, the change is refused.
                drop(timeout(CALL_WITHIN, self.backend.wait_for(stopped)).await);
                let written = self.write_vm(at, changed, 0).await;
                // Also if the change was refused: it ran before.
                let started = self.order(at, start).await;
                written.and(started)
            }
        }
    }

    /// Waits until a VM that runs has what it needs for its next start, so that it is not stopped only to wait.
    async fn could_start(&self, at: usize, vm: VmId) -> Result<(), Status> {
        let until = Instant::now() + NEEDED_WITHIN;
        while let Some(waits) = self.backend.cache.read(|view| boot::waits_for(view, vm, wall_ms())) {
            if Instant::now() >= until {
                let message = format!("the VM was not restarted because its next start is {waits}");
                let (code, reason) = (Code::FailedPrecondition, "DEPENDENCY_NOT_READY");
                return Err(ApiError::Guest { code, reason, message }.into());
            }
            self.progress
                .tell(at, State::Running, format!("still running; its restart is {waits}"));
            sleep(TRY_AGAIN).await;
        }
        Ok(())
    }

    async fn write_vm(&self, at: usize, changed: &ChangedVm, generation: u64) -> Result<(), Status> {
        let Some(wanted) = &changed.wanted else {
            return Ok(());
        };
        let request = UpdateVmRequest {
            id: changed.id.to_string(),
            spec: Some(wanted.clone()),
            generation,
            request_id: self.request_id(at, "update"),
            ..Default::default()
        };
        let update = self.surely(|| update::update(&self.backend, request.clone(), self.caller()));
        update.await.map(drop)
    }

    /// Stops or restarts a VM. Its guest is asked first; if it cannot be, or does not power off, the plug is pulled, if
    /// that is allowed.
    async fn power_off(
        &self,
        at: usize,
        vm: VmId,
        generation: u64,
        kind: fn(bool) -> OperationKind,
    ) -> Result<String, Status> {
        let mut order = Order::new(vm.to_string(), kind(false), false, 0);
        order.generation = generation;
        match self.order(at, order).await {
            Err(status) if self.force && is_unwilling(&status) => {
                self.order(at, Order::new(vm.to_string(), kind(true), false, 0)).await
            }
            ended => ended,
        }
    }

    /// Deletes a VM, also if it runs. If its disks are kept, its guest powers off first.
    async fn delete_vm(&self, at: usize, gone: &GoneVm) -> Result<String, Status> {
        if gone.stops {
            self.power_off(at, gone.id, 0, |force| OperationKind::Stop { force })
                .await?;
        }
        let mut order = Order::new(gone.id.to_string(), OperationKind::Delete, false, 0);
        // A stop is a new generation. Somebody may have started the VM since, and then it stays.
        (order.force_delete, order.keep_disks) = (!gone.stops, gone.keeps_disks);
        order.generation = if gone.stops { 0 } else { gone.generation };
        self.order(at, order).await
    }

    async fn order(&self, at: usize, order: Order) -> Result<String, Status> {
        let word = order.kind.word();
        let call = if order.kind.is_forced() { "force" } else { word };
        let asked = Asked::new(word, &self.request_id(at, call), &())?;
        let begun = self
            .surely(|| act(&self.backend, order.clone(), asked.clone(), self.caller()))
            .await?;
        let id = begun.id.parse::<OperationId>().map_err(ApiError::from)?;
        self.follow(at, id).await
    }

    /// Waits for the end of an operation, and tells its steps.
    async fn follow(&self, at: usize, id: OperationId) -> Result<String, Status> {
        let mut seen = 0;
        loop {
            let news = self.backend.wait_for(|view| match view.operations.get(&id) {
                Some(known) if known.revision <= seen => None,
                known => Some(known.cloned()),
            });
            let Ok(news) = timeout(LOOK_EVERY, news).await else {
                self.tell_reason(at, id);
                continue;
            };
            let known = news?.ok_or_else(|| ApiError::OperationNotFound(id.to_string()))?;
            seen = known.revision;
            match known.value.state {
                OperationState::Done => return Ok(known.value.step),
                OperationState::Failed(_) | OperationState::Cancelled => {
                    let mut ended = known.value;
                    let why = self.backend.cache.read(|view| failed_start(view, ended.vm()?));
                    if let (OperationState::Failed(error), Some(why)) = (&mut ended.state, why)
                        && !error.message.contains(&why)
                    {
                        error.message = format!("{}: {why}", error.message);
                    }
                    return Err(ApiError::OperationEnded(Box::new(ended)).into());
                }
                _ if known.value.step.is_empty() => self.tell_reason(at, id),
                _ => {
                    let Operation { step, progress, .. } = known.value;
                    let percent = progress
                        .done_bytes
                        .saturating_mul(100)
                        .checked_div(progress.total_bytes);
                    self.progress.tell(
                        at,
                        State::Running,
                        percent.map_or(step.clone(), |percent| format!("{step}: {percent}%")),
                    );
                }
            }
        }
    }

    /// Tells what a VM waits for.
    fn tell_reason(&self, at: usize, id: OperationId) {
        let reason = self.backend.look(|view, heard| {
            let operation = &view.operations.get(&id)?.value;
            let is_silent = operation.step.is_empty() && !operation.is_ended();
            operation
                .vm()
                .filter(|_| is_silent)
                .map(|vm| visible::vm(view, heard, vm).reason)
        });
        if let Some(reason) = reason {
            self.progress.tell(at, State::Running, reason);
        }
    }
}

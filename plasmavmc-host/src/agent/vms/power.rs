//! Executes power actions on running machines: stop, reboot, reset, pause, resume. Also powers guests off when their
//! host shuts down.
//!
//! ```text
//!   stop:  gate (the guest agent answers now) --> power off is written --> the guest is asked --> gone
//!             | silent: nothing changed              | raced: no outcome, look again
//! ```
//! Must never happen: a client's graceful stop begins although a required guest agent has not just answered; a host's
//! shutdown lets the time of a running guest pass without pressing its power button; an order continues after its
//! deadline.

use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use plasmavmc_core::reconcile::{
    AgentCheck, CommandOutcome, CommandRequest, HostSnapshot, LifecycleCommand, MachineActivity,
};
use plasmavmc_kvm::guests::{GuestComponent, GuestHealthReport, GuestProblem, diagnose_unresponsive, shutdown_blocker};
use plasmavmc_kvm::machine::{Machine, MachineAction, MachineError, QemuPhase};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Transaction, WriteError, commit, failpoint};
use plasmavmc_types::{AgentPolicy, AttemptId, OperationError, Reason, VmId};
use tokio::time::Instant;

use super::VmManager;
use super::work::ActionResult;

/// Timeout for a healthy guest agent.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum timeout of an action, because its deadline may have been set by another host's clock.
const MIN_ACTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two requests to a guest that may be shutting down.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl VmManager {
    pub(super) fn spawn_power_action(&mut self, request: CommandRequest, snapshot: &HostSnapshot) {
        let vm = request.vm;
        let Some(machine) = self.find_machine(vm, request.attempt) else {
            return;
        };
        let policy = agent_policy(vm, snapshot);
        let context = PowerActionContext {
            kv: Arc::clone(&self.deps.kv),
            machine: machine.with_agent_policy(policy),
            policy,
            last_health: self.deps.consoles.last_health(vm),
        };
        self.entries.entry(vm).or_default().accepted_operation = None;
        let provisioner = Arc::clone(&self.deps.provisioner);
        self.spawn_activity(vm, MachineActivity::Command(request.operation), async move {
            // An earlier server may have died before it stored the Ceph clients of a guest that starts paused.
            if request.command == LifecycleCommand::Resume
                && let Err(error) = provisioner.register_machine(&context.machine, &[]).await
            {
                return ActionResult::Machine(Err(error_chain(&error)));
            }
            ActionResult::Power(execute_power_action(context, request).await)
        });
    }

    pub(super) fn stop_for_host_shutdown(
        &mut self,
        vm: VmId,
        attempt: AttemptId,
        until_ms: u64,
        snapshot: &HostSnapshot,
    ) {
        let policy = agent_policy(vm, snapshot);
        let until = Instant::now() + Duration::from_millis(until_ms.saturating_sub(wall_ms()));
        self.spawn_action(vm, attempt, MachineActivity::StopForShutdown, |machine| async move {
            stop_for_host_shutdown(&machine, policy, until).await
        });
    }
}

/// The currently configured policy, which may differ from the one at the VM's start.
fn agent_policy(vm: VmId, snapshot: &HostSnapshot) -> AgentPolicy {
    let record = snapshot.vms.get(&vm).and_then(|vm| vm.stored.record.as_ref());
    record.map_or(AgentPolicy::Required, |record| record.value.spec().agent)
}

/// What a power action needs.
pub struct PowerActionContext {
    pub kv: Arc<dyn Kv>,
    pub machine: Machine,
    /// The currently configured policy, which may differ from the one at the VM's start.
    pub policy: AgentPolicy,
    /// What the last check of the guest has found.
    pub last_health: Option<GuestHealthReport>,
}

/// Executes a power action. `None` if the stored and the local state show the result.
pub async fn execute_power_action(context: PowerActionContext, request: CommandRequest) -> Option<CommandOutcome> {
    let left = Duration::from_millis(request.deadline_ms.saturating_sub(wall_ms())).max(MIN_ACTION_TIMEOUT);
    let until = Instant::now() + left;
    let machine = &context.machine;
    let result = match request.command {
        LifecycleCommand::Stop { agent_check, passed } => {
            match check_can_shut_down(&context, MachineAction::Stop, agent_check).await {
                Err(error) => Err(error),
                Ok(()) => {
                    if let Some(change) = passed
                        && !commit_stop(&context, &change).await
                    {
                        return None;
                    }
                    failpoint::STOP.wrap(stop_guest(machine, agent_check, until)).await
                }
            }
        }
        LifecycleCommand::Reboot => match check_can_reboot(&context).await {
            Err(error) => Err(error),
            Ok(()) => {
                let left = until.saturating_duration_since(Instant::now());
                failpoint::REBOOT.wrap(machine.reboot(left)).await
            }
        },
        LifecycleCommand::Reset => failpoint::RESET.wrap(machine.reset()).await,
        LifecycleCommand::Pause => failpoint::PAUSE.wrap(machine.pause()).await,
        LifecycleCommand::Resume => failpoint::RESUME.wrap(resume_guest(machine)).await,
    };
    if result.is_err() && machine.state().borrow().phase.is_gone() {
        return None;
    }
    Some(CommandOutcome {
        operation: request.operation,
        result: result.map_err(|error| to_operation_error(&error, &context)),
    })
}

/// Asks a guest to power off because its host is about to shut down. Nothing is written: the host's record shows why
/// the guest ended.
///
/// A refusal would not save the guest, which is killed at the deadline. So an agent is never required here, and gets only
/// half of the time: it may accept the request and do nothing. The power button gets the rest.
pub async fn stop_for_host_shutdown(
    machine: &Machine,
    policy: AgentPolicy,
    until: Instant,
) -> Result<(), MachineError> {
    let left = || until.saturating_duration_since(Instant::now());
    let is_gone = || machine.state().borrow().phase.is_gone();
    let stop = async {
        if policy != AgentPolicy::None {
            let with_agent = machine.clone().with_agent_policy(AgentPolicy::Optional);
            if with_agent.stop(left() / 2).await.is_ok() {
                return Ok(());
            }
        }
        let without_agent = machine.clone().with_agent_policy(AgentPolicy::None);
        without_agent.stop(left()).await
    };
    match failpoint::LEAVE.wrap(stop).await {
        Err(_) if is_gone() => Ok(()),
        stopped => stopped,
    }
}

async fn check_can_shut_down(
    context: &PowerActionContext,
    action: MachineAction,
    gate: AgentCheck,
) -> Result<(), MachineError> {
    if gate == AgentCheck::Passed || context.policy != AgentPolicy::Required {
        return Ok(());
    }
    let health = context.machine.agent().ping(AGENT_TIMEOUT).await;
    health.map_err(|source| MachineError::AgentUnresponsive { action, source })?;
    match shutdown_blocker(&context.machine, context.last_health.as_ref()).await {
        None => Ok(()),
        Some(GuestProblem { problem, remedy }) => Err(MachineError::CannotShutDown {
            action,
            problem,
            remedy,
        }),
    }
}

/// The machine itself refuses to reboot a guest that does not run, and says why.
async fn check_can_reboot(context: &PowerActionContext) -> Result<(), MachineError> {
    let phase = context.machine.state().borrow().phase;
    match phase {
        QemuPhase::Running => check_can_shut_down(context, MachineAction::Reboot, AgentCheck::Pending).await,
        _ => Ok(()),
    }
}

/// Resumes a guest. If it was held back at its start, it executes for the first time.
async fn resume_guest(machine: &Machine) -> Result<(), MachineError> {
    let phase = machine.state().borrow().phase;
    match phase {
        QemuPhase::Prepared => machine.cont().await,
        _ => machine.resume().await,
    }
}

/// Returns whether the change was certainly committed.
async fn commit_stop(context: &PowerActionContext, change: &Transaction) -> bool {
    match failpoint::POWER.wrap(commit(&*context.kv, change.clone())).await {
        Ok(_) => true,
        Err(WriteError::Conflict) => false,
        Err(error) => {
            tracing::warn!(vm = %context.machine.key().vm, error = %error_chain(&error), "failed to initiate the VM stop");
            false
        }
    }
}

/// If an earlier server process already passed the agent check, the guest may be shutting down, and any response is
/// possible. So this retries until the guest exits or the deadline passes.
async fn stop_guest(machine: &Machine, gate: AgentCheck, until: Instant) -> Result<(), MachineError> {
    let left = || until.saturating_duration_since(Instant::now());
    let timeout = left();
    loop {
        let stopped = machine.stop(left()).await;
        if stopped.is_ok() || gate == AgentCheck::Pending {
            return stopped;
        }
        let mut state = machine.state();
        let gone = state.wait_for(|state| state.phase.is_gone());
        let gone = tokio::time::timeout(RETRY_INTERVAL.min(left()), gone);
        match gone.await.map(|seen| seen.is_ok()) {
            Ok(true) => return Ok(()),
            // The machine is closed on this side.
            Ok(false) => return stopped,
            Err(_) if left().is_zero() => return Err(MachineError::DidNotPowerOff { timeout }),
            Err(_) => {}
        }
    }
}

/// Names the part of the guest that is broken, as far as it is known without asking.
fn unresponsive_agent_message(action: MachineAction, context: &PowerActionContext) -> String {
    let vm = context.machine.state().borrow().spec.name.to_string();
    let broken = |part| context.last_health.as_ref().and_then(|health| health.problem(part));
    let before = broken(GuestComponent::Service).or_else(|| broken(GuestComponent::Package));
    let before = before.map_or_else(String::new, |trouble| {
        format!(" (last known problem: {})", trouble.problem)
    });
    format!(
        "{action} requires the guest agent, which is not responding{before}: {}. Repair the guest, reset VM {vm} if it \
         hangs, or use force. For a guest without an agent, set the agent policy to none",
        diagnose_unresponsive(&context.machine).problem
    )
}

fn to_operation_error(error: &MachineError, context: &PowerActionContext) -> OperationError {
    let reason = match error {
        MachineError::AgentUnresponsive { .. } => Reason::AgentUnresponsive,
        MachineError::CannotShutDown { .. } => Reason::GuestCannotShutDown,
        MachineError::DidNotPowerOff { .. } => Reason::GuestDidNotPowerOff,
        MachineError::InvalidState { .. } => Reason::NotPossibleNow,
        MachineError::Busy { .. } => Reason::VmBusy,
        MachineError::Aborted { .. } => Reason::Superseded,
        MachineError::KillTimedOut { .. } => Reason::ProcessStuck,
        MachineError::Closed => Reason::ServerStopping,
        MachineError::Agent(_) => Reason::AgentFailed,
        _ => Reason::QemuFailed,
    };
    let message = match error {
        MachineError::AgentUnresponsive { action, .. } => unresponsive_agent_message(*action, context),
        _ => error_chain(error),
    };
    reason.error(message)
}

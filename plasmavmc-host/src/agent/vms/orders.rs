//! Carries out orders to running machines: stop, reboot, reset, pause, resume. Also powers guests off when their host
//! shuts down.
//!
//! ```text
//!   stop:  gate (the guest agent answers now) --> power off is written --> the guest is asked --> gone
//!             | silent: nothing changed              | raced: no outcome, look again
//! ```
//! Must never happen: a graceful stop begins although the guest agent has not just answered; an order continues after
//! its deadline.

use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use plasmavmc_core::code::Code;
use plasmavmc_core::reconcile::{Doing, Gate, Here, Order, Ordered, Outcome};
use plasmavmc_kvm::guests::{Health, Part, Trouble, why_no_shutdown, why_silent};
use plasmavmc_kvm::machine::{Action, Machine, MachineError, Phase};
use plasmavmc_store::chain::chain;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Transaction, WriteError, commit, failpoint};
use plasmavmc_types::{AgentPolicy, AttemptId, OperationError, VmId};
use tokio::time::Instant;

use super::Vms;
use super::work::News;

/// Timeout for a healthy guest agent.
const AGENT: Duration = Duration::from_secs(3);
/// Minimum time for an order, because its deadline may have been set by another host's clock.
const LEAST: Duration = Duration::from_secs(2);
/// Pause between two requests to a guest that may be shutting down.
const ASK_AGAIN: Duration = Duration::from_secs(2);

impl Vms {
    pub(super) fn order(&mut self, ordered: Ordered, here: &Here) {
        let vm = ordered.vm;
        let Some(machine) = self.machine_of(vm, ordered.attempt) else {
            return;
        };
        let policy = agent_policy(vm, here);
        let hands = Hands {
            kv: Arc::clone(&self.parts.kv),
            machine: machine.with_policy(policy),
            policy,
            known: self.parts.consoles.last_check(vm),
        };
        let number = self.begin(vm, Doing::Order(ordered.operation));
        self.entries.entry(vm).or_default().taken = None;
        self.spawn(async move {
            let outcome = carry_out(hands, ordered).await;
            News::Ordered { vm, number, outcome }
        });
    }

    pub(super) fn leave(&mut self, vm: VmId, attempt: AttemptId, until_ms: u64, here: &Here) {
        let Some(machine) = self.machine_of(vm, attempt) else {
            return;
        };
        let policy = agent_policy(vm, here);
        let machine = machine.with_policy(policy);
        let number = self.begin(vm, Doing::Leave);
        let until = Instant::now() + Duration::from_millis(until_ms.saturating_sub(wall_ms()));
        self.spawn(async move {
            let result = leave(&machine, policy, until).await;
            News::Acted { vm, number, result }
        });
    }
}

/// The policy that is wanted now, which may differ from the one at the VM's start.
fn agent_policy(vm: VmId, here: &Here) -> AgentPolicy {
    let record = here.vms.get(&vm).and_then(|vm| vm.stored.record.as_ref());
    record.map_or(AgentPolicy::Required, |record| record.value.spec().agent)
}

/// What is needed to carry out an order.
pub struct Hands {
    pub kv: Arc<dyn Kv>,
    pub machine: Machine,
    /// The policy that is wanted now, which may differ from the one at the VM's start.
    pub policy: AgentPolicy,
    /// What the last check of the guest has found.
    pub known: Option<Health>,
}

/// Carries out an order. `None` if the stored and the local state show the result.
pub async fn carry_out(hands: Hands, ordered: Ordered) -> Option<Outcome> {
    let left = Duration::from_millis(ordered.deadline_ms.saturating_sub(wall_ms())).max(LEAST);
    let until = Instant::now() + left;
    let machine = &hands.machine;
    let result = match ordered.order {
        Order::Stop { gate, passed } => match pass_gate(&hands, Action::Stop, gate).await {
            Err(error) => Err(error),
            Ok(()) => {
                if let Some(change) = passed
                    && !write_passed(&hands, &change).await
                {
                    return None;
                }
                failpoint::STOP.around(stop(machine, gate, until)).await
            }
        },
        Order::Reboot => match pass_gate_if_running(&hands).await {
            Err(error) => Err(error),
            Ok(()) => {
                let left = until.saturating_duration_since(Instant::now());
                failpoint::REBOOT.around(machine.reboot(left)).await
            }
        },
        Order::Reset => failpoint::RESET.around(machine.reset()).await,
        Order::Pause => failpoint::PAUSE.around(machine.pause()).await,
        Order::Resume => failpoint::RESUME.around(resume(machine)).await,
    };
    if result.is_err() && machine.state().borrow().phase.is_gone() {
        return None;
    }
    Some(Outcome {
        operation: ordered.operation,
        result: result.map_err(|error| failure_of(&error, &hands)),
    })
}

/// Asks a guest to power off because its host is about to shut down. Nothing is written: the host's record shows why
/// the guest ended.
pub async fn leave(machine: &Machine, policy: AgentPolicy, until: Instant) -> Result<(), String> {
    let left = async {
        hear_agent(machine, policy, Action::Stop).await?;
        failpoint::LEAVE.around(stop(machine, Gate::Ask, until)).await
    };
    match left.await {
        Err(_) if machine.state().borrow().phase.is_gone() => Ok(()),
        left => left.map_err(|error| chain(&error)),
    }
}

async fn hear_agent(machine: &Machine, policy: AgentPolicy, action: Action) -> Result<(), MachineError> {
    if policy != AgentPolicy::Required {
        return Ok(());
    }
    let health = machine.agent().health(AGENT).await;
    health
        .map(drop)
        .map_err(|source| MachineError::AgentSilent { action, source })
}

async fn pass_gate(hands: &Hands, action: Action, gate: Gate) -> Result<(), MachineError> {
    if gate == Gate::Passed || hands.policy != AgentPolicy::Required {
        return Ok(());
    }
    hear_agent(&hands.machine, hands.policy, action).await?;
    match why_no_shutdown(&hands.machine, hands.known.as_ref()).await {
        None => Ok(()),
        Some(Trouble { problem, remedy }) => Err(MachineError::NoShutdown {
            action,
            problem,
            remedy,
        }),
    }
}

/// The machine itself refuses to reboot a guest that does not run, and says why.
async fn pass_gate_if_running(hands: &Hands) -> Result<(), MachineError> {
    let phase = hands.machine.state().borrow().phase;
    match phase {
        Phase::Running => pass_gate(hands, Action::Reboot, Gate::Ask).await,
        _ => Ok(()),
    }
}

/// Resumes a guest. If it was held back at its start, it executes for the first time.
async fn resume(machine: &Machine) -> Result<(), MachineError> {
    let phase = machine.state().borrow().phase;
    match phase {
        Phase::Prepared => machine.cont().await,
        _ => machine.resume().await,
    }
}

/// Returns whether the change was certainly committed.
async fn write_passed(hands: &Hands, change: &Transaction) -> bool {
    match failpoint::POWER.around(commit(&*hands.kv, change.clone())).await {
        Ok(_) => true,
        Err(WriteError::Raced) => false,
        Err(error) => {
            tracing::warn!(vm = %hands.machine.key().vm, error = %chain(&error), "failed to initiate the VM stop");
            false
        }
    }
}

/// Once the gate was passed under an earlier server process, the guest may be shutting down, and then any answer is
/// possible. So this asks again until the guest is gone or the time is over.
async fn stop(machine: &Machine, gate: Gate, until: Instant) -> Result<(), MachineError> {
    let left = || until.saturating_duration_since(Instant::now());
    let within = left();
    loop {
        let stopped = machine.stop(left()).await;
        if stopped.is_ok() || gate == Gate::Ask {
            return stopped;
        }
        let mut state = machine.state();
        let gone = state.wait_for(|state| state.phase.is_gone());
        let gone = tokio::time::timeout(ASK_AGAIN.min(left()), gone);
        match gone.await.map(|seen| seen.is_ok()) {
            Ok(true) => return Ok(()),
            // The machine is closed on this side.
            Ok(false) => return stopped,
            Err(_) if left().is_zero() => return Err(MachineError::DidNotPowerOff { within }),
            Err(_) => {}
        }
    }
}

/// Names the part of the guest that is broken, as far as it is known without asking.
fn silence(action: Action, hands: &Hands) -> String {
    let vm = hands.machine.state().borrow().spec.name.to_string();
    let broken = |part| hands.known.as_ref().and_then(|health| health.broken(part));
    let before = broken(Part::Service).or_else(|| broken(Part::Package));
    let before = before.map_or_else(String::new, |trouble| {
        format!(" (last known problem: {})", trouble.problem)
    });
    format!(
        "{action} requires the guest agent, which is not responding{before}: {}. Repair the \
         guest, reset VM {vm} if it hangs, or use force. For a guest without an agent, set the \
         agent policy to none",
        why_silent(&hands.machine).problem
    )
}

fn failure_of(error: &MachineError, hands: &Hands) -> OperationError {
    let (code, reason) = match error {
        MachineError::AgentSilent { .. } => (Code::FailedPrecondition, "AGENT_SILENT"),
        MachineError::NoShutdown { .. } => (Code::FailedPrecondition, "GUEST_CANNOT_SHUT_DOWN"),
        MachineError::DidNotPowerOff { .. } => (Code::DeadlineExceeded, "GUEST_DID_NOT_POWER_OFF"),
        MachineError::NotNow { .. } => (Code::FailedPrecondition, "NOT_POSSIBLE_NOW"),
        MachineError::Busy { .. } => (Code::Aborted, "VM_BUSY"),
        MachineError::Overtaken { .. } => (Code::Aborted, "OVERTAKEN"),
        MachineError::NotDying { .. } => (Code::Internal, "PROCESS_DOES_NOT_END"),
        MachineError::Closed => (Code::Aborted, "SERVER_STOPPING"),
        MachineError::Agent(_) => (Code::Unavailable, "AGENT_FAILED"),
        _ => (Code::Internal, "QEMU_FAILED"),
    };
    let message = match error {
        MachineError::AgentSilent { action, .. } => silence(*action, hands),
        _ => chain(error),
    };
    code.error(reason, message)
}

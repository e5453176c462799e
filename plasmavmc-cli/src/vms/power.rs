//! Actions on an existing VM. Each is one call that returns an operation, which this command follows.

use std::time::Instant;

use plasmavmc_proto::api::{
    DeleteVmRequest, MigrateVmRequest, Operation, PauseVmRequest, RecoverVmRequest, ResetVmRequest, ResumeVmRequest,
    Vm, VmSpec, vm,
};

use super::confirm::{confirm, is_asked};
use super::in_turn::{self, Switch};
use super::kept::with_command;
use super::look::current;
use crate::args::{
    DeleteArgs, MigrateArgs, QuickArgs, RebootArgs, RecoverArgs, RestartArgs, StartArgs, StopArgs, WaitArgs,
};
use crate::client::Ask;
use crate::context::Context;
use crate::failure::Failure;
use crate::progress;
use crate::show::{milliseconds, state_word, vm_line};

pub async fn start(context: &Context, args: StartArgs) -> Result<(), Failure> {
    in_turn::run(context, Switch::Start, args.power, args.until.until, &[]).await
}

pub async fn stop(context: &Context, args: StopArgs) -> Result<(), Failure> {
    in_turn::run(context, Switch::Stop { force: args.force }, args.power, None, &[]).await
}

pub async fn reboot(context: &Context, args: RebootArgs) -> Result<(), Failure> {
    in_turn::run(
        context,
        Switch::Reboot,
        args.power,
        args.until.until,
        &args.check.checks,
    )
    .await
}

pub async fn restart(context: &Context, args: RestartArgs) -> Result<(), Failure> {
    let switch = Switch::Restart { force: args.force };
    in_turn::run(context, switch, args.power, args.until.until, &args.check.checks).await
}

pub async fn reset(context: &Context, args: QuickArgs) -> Result<(), Failure> {
    let request = ResetVmRequest {
        id: args.vm.clone(),
        request_id: context.request_id(),
        wait: false,
    };
    carry_out(context, Deed::new("reset", "reset", &args.vm), request, args.wait).await
}

pub async fn pause(context: &Context, args: QuickArgs) -> Result<(), Failure> {
    let request = PauseVmRequest {
        id: args.vm.clone(),
        request_id: context.request_id(),
        wait: false,
    };
    carry_out(context, Deed::new("pause", "paused", &args.vm), request, args.wait).await
}

pub async fn resume(context: &Context, args: QuickArgs) -> Result<(), Failure> {
    let request = ResumeVmRequest {
        id: args.vm.clone(),
        request_id: context.request_id(),
        wait: false,
    };
    carry_out(context, Deed::new("resume", "resumed", &args.vm), request, args.wait).await
}

pub async fn migrate(context: &Context, args: MigrateArgs) -> Result<(), Failure> {
    let request = MigrateVmRequest {
        id: args.vm.clone(),
        request_id: context.request_id(),
        host: args.host.unwrap_or_default(),
        bandwidth_mb: args.bandwidth.unwrap_or_default(),
        cold: args.cold,
        ..MigrateVmRequest::default()
    };
    carry_out(context, Deed::new("migrate", "migrated", &args.vm), request, args.wait).await
}

pub async fn recover(context: &Context, args: RecoverArgs) -> Result<(), Failure> {
    let doing = format!("recover vm {}", args.vm);
    let request = RecoverVmRequest {
        id: args.vm,
        from_replica: args.from_replica,
        accept_loss: args.accept_loss,
    };
    let vm = context.client.ask(&doing, request).await?;
    context.screen.one(&vm, || vm_line(&vm))
}

pub async fn delete(context: &Context, args: DeleteArgs) -> Result<(), Failure> {
    let needs_yes = !args.yes && is_asked();
    let mut id = args.vm.clone();
    let mut kept = None;
    if needs_yes || args.keep_disks {
        let vm = current(context, &format!("get vm {id}"), &id).await?;
        if needs_yes {
            confirm_deletion(&vm, &args)?;
        }
        // Deletes by id: exactly this VM, even if another one takes its name meanwhile.
        id = vm.id;
        kept = vm.spec.filter(|_| args.keep_disks);
    }
    let request = DeleteVmRequest {
        id,
        force: args.force,
        generation: args.generation.unwrap_or(0),
        keep_disks: args.keep_disks,
        request_id: context.request_id(),
        wait: false,
    };
    let deed = Deed {
        kept,
        ..Deed::new("delete", "deleted", &args.vm)
    };
    carry_out(context, deed, request, args.wait).await
}

fn confirm_deletion(vm: &Vm, args: &DeleteArgs) -> Result<(), Failure> {
    let state = state_word(vm.state());
    let plug = match vm.state() {
        vm::State::Stopped | vm::State::Failed | vm::State::Pending => "",
        _ if args.force => "; it will be killed",
        _ => "",
    };
    let disks = if args.keep_disks { "" } else { " and its disks" };
    confirm(&format!(
        "Permanently delete vm {}{disks} (vmid {}, {state}{plug})?",
        vm.name, vm.vmid
    ))
}

/// The words for an action.
pub struct Deed<'a> {
    verb: &'static str,
    past: &'static str,
    vm: &'a str,
    /// What the VM was like whose disks are kept.
    kept: Option<VmSpec>,
}

impl<'a> Deed<'a> {
    pub fn new(verb: &'static str, past: &'static str, vm: &'a str) -> Self {
        Self {
            verb,
            past,
            vm,
            kept: None,
        }
    }
}

async fn carry_out<Q: Ask<Answer = Operation>>(
    context: &Context,
    deed: Deed<'_>,
    request: Q,
    wait: WaitArgs,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let operation = context
        .client
        .ask(&format!("{} {}", deed.verb, deed.vm), request)
        .await?;
    see_through(context, deed, begun, operation, wait).await
}

/// Follows the operation to its end, and says what was done.
pub async fn see_through(
    context: &Context,
    deed: Deed<'_>,
    begun: Instant,
    operation: Operation,
    wait: WaitArgs,
) -> Result<(), Failure> {
    let text = |ended: &Operation| {
        let took = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        let name = match ended.vm_name.as_str() {
            "" => deed.vm,
            name => name,
        };
        let done = format!("{} {name} in {}", deed.past, milliseconds(took));
        match &deed.kept {
            Some(spec) => format!("{done}\n{}", with_command(&ended.step, spec)),
            None if ended.kind == "migrate" && ended.items.is_empty() => format!("{done}: {}", ended.step),
            None => done,
        }
    };
    progress::finish(context, operation, wait, text)
        .await
        .map_err(with_advice)
}

pub fn with_advice(failure: Failure) -> Failure {
    match failure.reason().as_deref() {
        Some("AGENT_SILENT") => {
            failure.reworded(|text| format!("{text}. If the guest is still booting, wait and try again"))
        }
        _ => failure,
    }
}

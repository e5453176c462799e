//! The commands for a second site: `take-over`, `rehearse`, `hand-over`, `reclaim` and `target watch`.

use std::time::Duration;

use plasmavmc_proto::api::{
    BackupWatch, GetBackupSettingsRequest, HandOverVmRequest, Operation, PlanTakeOverRequest, ReclaimVmsRequest,
    RemoveBackupTargetRequest, TakeOverOptions, TakeOverRequest, UpdateBackupTargetRequest,
};
use plasmavmc_types::Reason;

use super::add_target;
use crate::args::{ReclaimArgs, RecoveryArgs, TakeOverArgs, WaitArgs, WatchTargetArgs};
use crate::client::UnaryCall;
use crate::context::Context;
use crate::failure::Failure;
use crate::progress::{self, ProgressLine};
use crate::show::{item_line, now_ms, take_over_text, targets_table};
use crate::update_mask::UpdateMask;
use crate::vms::{confirm, is_interactive};

/// The name of a target that a take-over adds, unless another one is given.
const DEFAULT_TARGET: &str = "backups";

/// The first call of a host downloads the whole index.
const REPOSITORY_TIMEOUT: Duration = Duration::from_secs(1800);

async fn ask_repository<Q: UnaryCall>(context: &Context, action: &str, request: Q) -> Result<Q::Answer, Failure> {
    let mut line = ProgressLine::new(&context.screen);
    line.set_message(format!("reading the repository to {action}"));
    context
        .client
        .call_slow_within(action, request, context.timeout.unwrap_or(REPOSITORY_TIMEOUT))
        .await
}

/// Shows the plan, and begins it unless this is a dry run.
async fn plan_and_begin(
    context: &Context,
    which: &RecoveryArgs,
    mut options: TakeOverOptions,
    asks: bool,
) -> Result<Option<Operation>, Failure> {
    (options.vms, options.except) = (which.vms.clone(), which.except.clone());
    options.of_host = which.of_host.clone().unwrap_or_default();
    options.at_ms = which.at.unwrap_or(0);
    let name = which.target.target.clone();
    let what = if options.is_rehearsal { "rehearsal" } else { "take-over" };
    let request = PlanTakeOverRequest {
        name: name.clone(),
        options: Some(options.clone()),
    };
    let plan = ask_repository(context, &format!("plan the {what}"), request).await?;
    let text = take_over_text(&plan, context.screen.colours, now_ms());
    if which.dry_run {
        context.print(&plan, || text)?;
    } else {
        context.print_note(&text);
    }
    if let Some(vm) = plan.vms.iter().find(|vm| !vm.problem.is_empty()) {
        let message = format!(
            "nothing was changed, because VM {0} cannot be restored: {1}. Resolve that, or add --except {0}",
            vm.name, vm.problem
        );
        return Err(Failure::refused(
            format!("begin the {what}"),
            Reason::TakeOverBlocked,
            message,
        ));
    }
    if which.dry_run {
        return Ok(None);
    }
    if asks && is_interactive() {
        let running = plan.vms.iter().find(|vm| !vm.runs_in.is_empty());
        let warning = running.map(|vm| format!("Unless {} is down, VMs will run twice. ", vm.runs_in));
        confirm(&format!("{}Take over?", warning.unwrap_or_default()))?;
        options.cluster_is_dead |= running.is_some();
    }
    let request = TakeOverRequest {
        name,
        options: Some(options),
        request_id: context.request_id(),
        wait: false,
    };
    ask_repository(context, &format!("begin the {what}"), request)
        .await
        .map(Some)
}

pub async fn take_over(context: &Context, mut args: TakeOverArgs) -> Result<(), Failure> {
    let mut added = None;
    if let Some(url) = args.from {
        let name = &mut args.which.target.target;
        if name.is_empty() {
            DEFAULT_TARGET.clone_into(name);
        }
        let before = context
            .call("list backup targets", GetBackupSettingsRequest {})
            .await?
            .targets;
        add_target(context, name.clone(), url, args.access).await?;
        added = before.iter().all(|it| it.name != *name).then(|| name.clone());
    }
    let options = TakeOverOptions {
        cluster_is_dead: args.cluster_is_dead,
        no_start: args.no_start,
        copies_first: args.copy_first,
        with_users: args.with_users,
        discard_undo: args.discard_undo,
        ..TakeOverOptions::default()
    };
    match plan_and_begin(context, &args.which, options, !args.yes).await {
        Ok(Some(operation)) => {
            progress::wait_or_detach(context, operation, args.which.wait, |ended| {
                match ended.subject.as_str() {
                    "0 VMs" => "no VM had to be taken over".to_owned(),
                    vms => format!("took over {vms}"),
                }
            })
            .await
        }
        other => {
            if let Some(name) = added
                && let Err(failure) = context
                    .call("remove the backup target again", RemoveBackupTargetRequest { name })
                    .await
            {
                context.screen.print_error(&failure);
            }
            other.map(drop)
        }
    }
}

pub async fn rehearse(context: &Context, args: RecoveryArgs) -> Result<(), Failure> {
    let options = TakeOverOptions {
        is_rehearsal: true,
        ..TakeOverOptions::default()
    };
    let Some(operation) = plan_and_begin(context, &args, options, false).await? else {
        return Ok(());
    };
    let report = |verdict: &str, ended: &Operation| {
        let checks = ended.items.iter().filter(|item| item.action == "check");
        let lines = String::from_iter(checks.map(|item| format!("\n  {}", item_line(item))));
        let seconds = ended.updated_at_ms.saturating_sub(ended.created_at_ms) / 1000;
        format!("the rehearsal {verdict} after {seconds} s{lines}")
    };
    let ended = progress::wait_or_detach(context, operation, args.wait, |ended| report("passed", ended)).await;
    if let Err(Failure::Operation { operation }) = &ended {
        context.print_note(&report("failed", operation));
    }
    ended
}

pub async fn hand_over(context: &Context, vm: String, target: String, wait: WaitArgs) -> Result<(), Failure> {
    let action = format!("hand over vm {vm}");
    let request = HandOverVmRequest {
        id: vm,
        target,
        request_id: context.request_id(),
        wait: false,
    };
    progress::wait_or_detach(context, context.call(&action, request).await?, wait, |ended| {
        format!(
            "handed over {0}. In the other cluster, run: plasmavmc backup take-over {0}",
            ended.subject
        )
    })
    .await
}

pub async fn reclaim(context: &Context, args: ReclaimArgs) -> Result<(), Failure> {
    if !args.yes {
        confirm("A VM that runs in another cluster will run twice, until that one reads the repository. Reclaim?")?;
    }
    let request = ReclaimVmsRequest {
        vms: args.vms,
        target: args.target.target,
        force: args.force,
        request_id: context.request_id(),
        wait: false,
    };
    let operation = ask_repository(context, "reclaim the VMs", request).await?;
    progress::wait_or_detach(context, operation, args.wait, |ended| {
        format!("reclaimed {}", ended.subject)
    })
    .await
}

pub async fn watch(context: &Context, args: WatchTargetArgs) -> Result<(), Failure> {
    let max_age_s = if args.off {
        Some(0)
    } else {
        args.max_age.map(|age| age.as_secs().max(1))
    };
    let rehearse_every_s = if args.no_rehearsals {
        Some(0)
    } else {
        args.rehearse_every.map(|every| every.as_secs())
    };
    let mut named = UpdateMask::default();
    let watch = BackupWatch {
        max_age_s: named.value_or("max_age_s", max_age_s, 30 * 3600),
        rehearse_every_s: named.value_or("rehearse_every_s", rehearse_every_s, 168 * 3600),
    };
    // An empty mask would name the defaults.
    if named.is_empty() {
        let targets = context
            .call("list backup targets", GetBackupSettingsRequest {})
            .await?
            .targets;
        if let Some(watched) = targets
            .into_iter()
            .find(|it| it.name == args.name && it.watch.is_some())
        {
            return context.print_table(&[watched], targets_table);
        }
    }
    let request = UpdateBackupTargetRequest {
        name: args.name,
        watch: Some(watch),
        update_mask: Some(named.into()),
        ..UpdateBackupTargetRequest::default()
    };
    context.print_table(
        &[context.call("update the backup target", request).await?],
        targets_table,
    )
}

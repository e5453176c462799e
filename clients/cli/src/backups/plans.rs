//! `plasmavmc backup plan`.

use jiff::tz::TimeZone;
use plasmavmc_proto::api::{BackupPlan, DeleteBackupPlanRequest, GetBackupSettingsRequest, SetBackupPlanRequest};
use plasmavmc_types::{Reason, Retention};

use crate::args::{PlanArgs, PlanCommand};
use crate::context::Context;
use crate::failure::Failure;
use crate::show::{plans_table, print_warning};
use crate::update_mask::UpdateMask;
use crate::vms::{confirm, is_interactive};

const HOUR_S: u64 = 3600;

pub async fn run(context: &Context, command: PlanCommand) -> Result<(), Failure> {
    let settings = match command {
        PlanCommand::Set(args) => return set(context, *args).await,
        PlanCommand::List => context.call("list backup plans", GetBackupSettingsRequest {}).await?,
        PlanCommand::Delete { name } => {
            context
                .call("delete the backup plan", DeleteBackupPlanRequest { name })
                .await?
        }
    };
    context.print_table(&settings.plans, plans_table)
}

/// It first asks without consent, even with `--yes`, so that the user learns what a shorter retention costs.
async fn set(context: &Context, args: PlanArgs) -> Result<(), Failure> {
    let yes = args.yes;
    let mut request = set_request(args);
    let doing = "set the backup plan";
    let response = match context.client.call_slow(doing, request.clone()).await {
        Err(Failure::Rejected { answer, .. }) if answer.is(Reason::WouldExpireBackups) && (yes || is_interactive()) => {
            print_warning(&format!("warning: {}", answer.message));
            if !yes {
                confirm("Shorten the retention?")?;
            }
            request.expire_backups = true;
            context.call(doing, request).await?
        }
        response => response?,
    };
    if !response.warning.is_empty() {
        print_warning(&format!("warning: {}", response.warning));
    }
    context.print_table(response.plan.as_slice(), plans_table)
}

/// The plan has the defaults, which only a new one gets.
fn set_request(args: PlanArgs) -> SetBackupPlanRequest {
    let mut named = UpdateMask::default();
    // An empty mask would name the defaults.
    named.add("name");
    if args.all_vms || !args.vms.is_empty() {
        named.add("vms");
    }
    if args.all_vms || !args.labels.is_empty() {
        named.add("labels");
    }
    let target = Some(args.target.target).filter(|target| !target.is_empty());
    let every_s = named.value_or("every_s", args.every.map(|every| every.as_secs()), 24 * HOUR_S);
    let test_every_s = if args.no_test {
        Some(0)
    } else {
        args.test_every.map(|every| every.as_secs())
    };
    let local_zone = TimeZone::system().iana_name().unwrap_or_default().to_owned();
    let keep = Retention {
        hourly: if every_s <= HOUR_S { 24 } else { 0 },
        ..Retention::DEFAULT
    };
    let plan = BackupPlan {
        name: args.name,
        target: named.value("target", target),
        vms: args.vms,
        labels: args.labels.into_iter().collect(),
        every_s,
        at_s: named.value_or("at_s", args.at, 2 * HOUR_S),
        time_zone: named.value_or("time_zone", args.time_zone, local_zone),
        keep_last: named.value_or("keep_last", args.keep_last, keep.last),
        keep_hourly: named.value_or("keep_hourly", args.keep_hourly, keep.hourly),
        keep_daily: named.value_or("keep_daily", args.keep_daily, keep.daily),
        keep_weekly: named.value_or("keep_weekly", args.keep_weekly, keep.weekly),
        keep_monthly: named.value_or("keep_monthly", args.keep_monthly, keep.monthly),
        keep_yearly: named.value_or("keep_yearly", args.keep_yearly, keep.yearly),
        test_every_s: named.value_or("test_every_s", test_every_s, 168 * HOUR_S),
        parallel: named.value_or("parallel", args.parallel, 1),
    };
    SetBackupPlanRequest {
        plan: Some(plan),
        update_mask: Some(named.into()),
        expire_backups: false,
    }
}

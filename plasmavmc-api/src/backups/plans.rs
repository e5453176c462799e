//! Creates, changes and shows backup plans.
//!
//! Must never: shorten a retention so that backups are deleted, unless the caller has agreed to that.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroU64};

use plasmavmc_core::backups::targets::find_target;
use plasmavmc_core::backups::{self, retention};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{SetBackupPlanRequest, SetBackupPlanResponse};
use plasmavmc_store::clock::{calendar_periods, utc_offset_s, wall_ms};
use plasmavmc_store::{Entry, Key, Transaction};
use plasmavmc_types::{
    Backup, BackupPlan, LabelKey, LabelValue, Reason, Retention, ShortName, Validator, VmId, VmName,
};

use super::parse_name;
use super::service::list;
use crate::update_mask::{Update, maskable, paths};
use crate::{ApiError, Backend, LocalHost};

/// Even a backup without changes takes seconds.
pub(super) const MIN_INTERVAL_S: u64 = 60;
const MAX_CONCURRENCY: u32 = 16;
const UTC: &str = "UTC";

maskable!(api::BackupPlan:
    name target vms labels every_s at_s time_zone test_every_s parallel
    keep_last keep_hourly keep_daily keep_weekly keep_monthly keep_yearly
);

pub(super) fn plan_to_api(view: &ClusterView, name: &ShortName, plan: &BackupPlan) -> api::BackupPlan {
    api::BackupPlan {
        name: name.to_string(),
        target: plan.target.to_string(),
        vms: backups::plan_vm_names(view, plan)
            .iter()
            .map(ToString::to_string)
            .collect(),
        labels: plan
            .labels
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        every_s: plan.every_s.get(),
        at_s: plan.at_s,
        time_zone: plan.time_zone.clone().unwrap_or_else(|| UTC.to_owned()),
        keep_last: plan.keep.last,
        keep_hourly: plan.keep.hourly,
        keep_daily: plan.keep.daily,
        keep_weekly: plan.keep.weekly,
        keep_monthly: plan.keep.monthly,
        keep_yearly: plan.keep.yearly,
        test_every_s: plan.test_every_s.map_or(0, NonZeroU64::get),
        parallel: plan.parallel.get(),
    }
}

/// The backups in a target, or why they could not be listed.
pub(crate) type Listing = (ShortName, Result<Vec<Backup>, String>);

pub async fn set(
    host: &dyn LocalHost,
    backend: &Backend,
    request: &SetBackupPlanRequest,
) -> Result<SetBackupPlanResponse, ApiError> {
    backend.catch_up().await?;
    let (name, plan) = backend.read_view(|view| updated_plan(view, request))?;
    let mut listing = None;
    if !request.expire_backups && backend.read_view(|view| retention::shortened(view, &name, &plan).is_some()) {
        let listed = list(host, backend, plan.target.as_str()).await;
        let listed = listed.map(|(_, inventory)| inventory.backups);
        listing = Some((plan.target, listed.map_err(|error| error.to_string())));
    }
    let decided = backend.change_returning(|view| {
        let (write, response) = decide(view, request, listing.as_ref())?;
        Ok((Some(write), response))
    });
    decided.await
}

pub(crate) fn decide(
    view: &ClusterView,
    request: &SetBackupPlanRequest,
    listing: Option<&Listing>,
) -> Result<(Transaction, SetBackupPlanResponse), ApiError> {
    let (name, plan) = updated_plan(view, request)?;
    if !request.expire_backups {
        check_keeps_backups(view, &name, &plan, listing)?;
    }
    let warning = if backups::matches_any_vm(view, &plan) {
        String::new()
    } else {
        format!("backup plan {name} matches no VM with a disk, so it backs up nothing for now")
    };
    let response = SetBackupPlanResponse {
        plan: Some(plan_to_api(view, &name, &plan)),
        warning,
    };
    let keys = [Key::BackupPlan(name.clone()), Key::BackupTarget(plan.target.clone())].into_iter();
    let write = keys.fold(Transaction::new(), |write, key| {
        write.expect(key.clone(), view.revision_of(&key))
    });
    Ok((write.put(Entry::BackupPlan(name, plan)), response))
}

fn check_keeps_backups(
    view: &ClusterView,
    name: &ShortName,
    plan: &BackupPlan,
    listing: Option<&Listing>,
) -> Result<(), ApiError> {
    let Some(old) = retention::shortened(view, name, plan) else {
        return Ok(());
    };
    let Some((target, listed)) = listing.filter(|(target, _)| *target == plan.target) else {
        let message = format!("backup plan {name} was changed meanwhile: try again");
        return Err(rejection(Reason::Contended, message).into());
    };
    let message = match listed {
        Ok(backups) => match retention::count_lost(view, name, old, plan, backups, wall_ms(), calendar_periods) {
            0 => return Ok(()),
            count => format!(
                "the shorter retention of plan {name} permanently deletes {count} of its backups in {target}, with the \
                 next backup of each VM"
            ),
        },
        Err(why) => format!(
            "the shorter retention of plan {name} may permanently delete backups in {target}, which cannot be counted \
             now: {why}"
        ),
    };
    Err(rejection(Reason::WouldExpireBackups, message).into())
}

/// The plan as it is after a request.
fn updated_plan(view: &ClusterView, request: &SetBackupPlanRequest) -> Result<(ShortName, BackupPlan), ApiError> {
    let update = Update::new(request.plan.clone().unwrap_or_default(), paths!(request))?;
    let name = parse_name("name", &update.given.name)?;
    let Some(stored) = view.backup_plans.get(&name).map(|stored| &stored.value) else {
        return Ok((name, parse_plan(view, &update.given)?));
    };
    // The stored names may belong to VMs that were renamed or deleted since, so they are not looked up again.
    let shown = api::BackupPlan {
        vms: Vec::new(),
        ..plan_to_api(view, &name, stored)
    };
    let mut plan = parse_plan(view, &update.apply_to(shown))?;
    plan.created_at_ms = stored.created_at_ms;
    if !update.names("vms") {
        plan.vms.clone_from(&stored.vms);
        plan.vm_ids.clone_from(&stored.vm_ids);
        plan.renamed_ids.clone_from(&stored.renamed_ids);
    }
    Ok((name, plan))
}

fn parse_plan(view: &ClusterView, requested: &api::BackupPlan) -> Result<BackupPlan, ApiError> {
    let (target, _) = find_target(view, &requested.target)?;
    let mut checks = Validator::new("backup plan");
    let vm_ids = find_vms(view, &requested.vms, &mut checks);
    let time_zone = Some(requested.time_zone.clone()).filter(|zone| !zone.is_empty() && zone != UTC);
    checks.require(
        time_zone.as_deref().is_none_or(|zone| utc_offset_s(zone).is_some()),
        "time_zone",
        || {
            format!(
                "must be a time zone such as Europe/Berlin, not {:?}",
                requested.time_zone
            )
        },
    );
    let label = |(key, value): (&String, &String)| {
        LabelKey::new(key.as_str()).and_then(|key| Ok((key, LabelValue::new(value.as_str())?)))
    };
    let labels = checks.ok_or_record("labels", requested.labels.iter().map(label).collect());
    let keep = Retention {
        last: requested.keep_last,
        hourly: requested.keep_hourly,
        daily: requested.keep_daily,
        weekly: requested.keep_weekly,
        monthly: requested.keep_monthly,
        yearly: requested.keep_yearly,
    };
    if requested.every_s < MIN_INTERVAL_S {
        checks.reject(
            "every_s",
            format!("must be at least one minute, not {} s", requested.every_s),
        );
    }
    if keep == Retention::default() {
        checks.reject("keep_last", "or another retention count must be greater than 0");
    }
    if requested.parallel > MAX_CONCURRENCY {
        checks.reject("parallel", format!("must be at most {MAX_CONCURRENCY}"));
    }
    Ok(checks.into_result(BackupPlan {
        target,
        vms: vm_ids.keys().cloned().collect(),
        vm_ids,
        renamed_ids: Vec::new(),
        time_zone,
        created_at_ms: Some(wall_ms()),
        labels: labels.unwrap_or_default(),
        every_s: NonZeroU64::new(requested.every_s).unwrap_or(NonZeroU64::MIN),
        at_s: requested.at_s,
        keep,
        test_every_s: NonZeroU64::new(requested.test_every_s),
        parallel: NonZeroU32::new(requested.parallel).unwrap_or(NonZeroU32::MIN),
    })?)
}

fn find_vms(view: &ClusterView, names: &[String], checks: &mut Validator) -> BTreeMap<VmName, VmId> {
    let mut found = BTreeMap::new();
    for (index, text) in names.iter().enumerate() {
        match VmName::new(text.as_str())
            .ok()
            .and_then(|name| view.names.get_key_value(&name))
        {
            Some((name, vm)) => drop(found.insert(name.clone(), vm.value)),
            None => checks.reject(
                format!("vms[{index}]"),
                format!("refers to VM {text}, which does not exist"),
            ),
        }
    }
    found
}

//! Asks the hosts of a VM's replicas for a scrub, and collects their results.

use plasmavmc_api::ApiError;
use plasmavmc_api::backups::rejection_error;
use plasmavmc_core::code::Code;
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots::{self, VmDisks, scrub};
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{OperationId, VmId};

use super::{DiskJob, with_notes};

pub async fn run(job: &DiskJob, vm: VmId) -> Result<String, ApiError> {
    // Damage may be the reason why this fails, so the scrub goes on.
    let sealed = job.disks.checkpoint_for_scrub(vm).await;
    job.commit(|view| {
        Ok(VmDisks::for_vm(view, vm)?.edit_restore_points(|points| {
            points.scrub_request = Some(job.id);
            points.scrub_progress.clear();
        }))
    })
    .await?;
    let progress = |view: &ClusterView| {
        snapshots::restore_points(view, vm)
            .scrub_progress
            .into_values()
            .sum::<u64>()
    };
    job.report_step("verifying the replicas", 0);
    let mut reported = 0;
    loop {
        let news = |view: &ClusterView| {
            Some((outcome(view, vm, job.id), progress(view)))
                .filter(|(outcome, bytes)| outcome.is_some() || *bytes > reported)
        };
        match job.backend().wait_for(news).await? {
            (Some(outcome), _) => {
                return Ok(with_notes(
                    &outcome?,
                    sealed
                        .err()
                        .map(|error| format!("recent writes were not checked: {error}")),
                ));
            }
            (None, bytes) => job.add_progress((bytes - std::mem::replace(&mut reported, bytes)) as usize),
        }
    }
}

/// `None` until all replicas that are in sync have reported.
fn outcome(view: &ClusterView, vm: VmId, job: OperationId) -> Option<Result<String, ApiError>> {
    let failed = |reason, message| Some(Err(rejection_error(Code::FailedPrecondition, reason, message)));
    let Some(set) = ReplicaSet::for_vm(view, vm)
        .filter(|set| !set.is_deleted() && set.spec().is_some_and(|spec| spec.is_replicated()))
    else {
        return failed(
            "NOT_REPLICATED",
            "the VM has no replica: set its replicas to 2".to_owned(),
        );
    };
    let hosts = || set.replicas.value.replicas.keys().copied();
    let describe = |host| {
        let result = match set.scrub_report(host).filter(|report| report.job == Some(job)) {
            Some(report) => scrub::describe(report),
            None if set.is_in_sync(host) => return None,
            None => "skipped, not in sync".to_owned(),
        };
        Some(format!("{}: {result}", view.host_name(host)))
    };
    let mut results = hosts().map(describe).collect::<Option<Vec<_>>>()?;
    results.sort();
    let text = results.join("; ");
    if hosts().any(|host| set.is_damaged(host)) {
        return failed("DISK_DAMAGED", format!("{text}. {}", scrub::remedy(&set)));
    }
    if hosts().any(|host| set.scrub_report(host).is_some_and(|report| report.has_failed())) {
        return failed("DISKS_FAIL", text);
    }
    Some(Ok(text))
}

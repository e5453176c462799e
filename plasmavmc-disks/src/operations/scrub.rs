//! Asks the hosts of a VM's replicas for a scrub, and collects their results.

use plasmavmc_api::ApiError;
use plasmavmc_core::snapshots::{self, VmDisks, scrub};
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::VmId;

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
            Some((scrub::outcome(view, vm, job.id), progress(view)))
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

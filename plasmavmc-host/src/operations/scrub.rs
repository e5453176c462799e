//! Asks the hosts of a VM's replicas for a scrub, and collects their results.

use plasmavmc_core::images::scrub::extend_outcome;
use plasmavmc_core::snapshots::{self, VmDisks, scrub};
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{OperationError, VmId};

use super::{DiskOperation, with_notes};

pub async fn run(operation: &DiskOperation, vm: VmId) -> Result<String, OperationError> {
    // Images come first, because a layer cannot be opened above an image with a damaged header.
    let (mut findings, mut has_damaged_image) = (Vec::new(), false);
    if let Some(spec) = operation.with_view(|view| view.vm_record(vm).map(|record| record.spec().clone())) {
        operation.report_step("verifying the images", 0);
        (findings, has_damaged_image) = operation.disks.scrub_images(vm, &spec).await;
    }
    // Damage may be the reason why this fails, so the scrub goes on.
    let sealed = operation.disks.checkpoint_for_scrub(vm).await;
    operation
        .commit(|view| {
            Ok(VmDisks::for_vm(view, vm)?.edit_restore_points(|points| {
                points.scrub_request = Some(operation.id);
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
    operation.report_step("verifying the replicas", 0);
    let mut reported = 0;
    loop {
        let news = |view: &ClusterView| {
            Some((scrub::outcome(view, vm, operation.id), progress(view)))
                .filter(|(outcome, bytes)| outcome.is_some() || *bytes > reported)
        };
        match operation.backend().wait_for(news).await? {
            (Some(outcome), _) => {
                return Ok(with_notes(
                    &extend_outcome(outcome, &findings, has_damaged_image)?,
                    sealed
                        .err()
                        .map(|error| format!("recent writes were not checked: {error}")),
                ));
            }
            (None, bytes) => operation.add_progress((bytes - std::mem::replace(&mut reported, bytes)) as usize),
        }
    }
}

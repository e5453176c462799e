//! What a revert or a restore destroys beyond what `undo` keeps. That needs the user's consent, which is stored in the
//! operation. It is checked when the operation is admitted, and again in its commit, which may come hours later.

use plasmavmc_types::{DiskTask, Reason, ReplacedDisks, VmId};

use super::restore_points;
use crate::view::ClusterView;
use crate::vms::lifecycle::{Rejection, rejection};

const UNDO: &str = ReplacedDisks::SNAPSHOT_NAME;

/// Refuses a revert or a restore that would destroy data without consent.
pub fn check(view: &ClusterView, vm: VmId, work: &DiskTask) -> Result<(), Rejection> {
    let points = restore_points(view, vm);
    let Some(replaced) = &points.replaced else {
        return Ok(());
    };
    let name = view.vm_name(vm);
    let (reason, message) = match work {
        DiskTask::Revert { may_discard: true, .. } | DiskTask::Restore { may_discard: true, .. } => return Ok(()),
        DiskTask::Revert { snapshot, .. } if snapshot.as_str() == UNDO => {
            if replaced.shares_layers || points.snapshots.is_empty() {
                return Ok(());
            }
            let snapshots: Vec<&str> = points.snapshots.iter().map(|it| it.name.as_str()).collect();
            let message = format!(
                "these snapshots of VM {name} belong to its present disks, and would be deleted with them after a day: {}",
                snapshots.join(", ")
            );
            (Reason::WouldDiscard, message)
        }
        DiskTask::Restore { .. } if points.live_restore.is_some() => {
            let message = format!(
                "VM {name} still reads its disks from a backup, so this would permanently delete all that its guest has \
                 written since that restore. If the disks are copied first, snapshot {UNDO} is deleted instead"
            );
            (Reason::WouldDiscard, message)
        }
        // They may be the only disks with the VM's real data, for example when a script runs twice.
        DiskTask::Revert { .. } | DiskTask::Restore { .. } => {
            let message = format!(
                "this would permanently delete snapshot {UNDO}: the disks that VM {name} had before its last revert or \
                 restore. Confirm that, or delete the snapshot first"
            );
            (Reason::UndoExists, message)
        }
        _ => return Ok(()),
    };
    Err(rejection(reason, message).with_detail("vm", name))
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{LiveRestore, RestorePoints};

    use super::*;
    use crate::samples::{Cluster, host_id, operation_id, vm_id};
    use crate::snapshots::VmDisks;
    use crate::snapshots::tests::{change, name, replaced_with, snapshot, with_disk};

    /// Why a revert to `s7`, a restore and an undo are refused.
    fn refusals(edit: impl FnOnce(&mut RestorePoints), may_discard: bool) -> [Option<Reason>; 3] {
        let mut cluster = with_disk(Cluster::with_hosts(1), 1, 1);
        change(&mut cluster, 1, |points| {
            points.snapshots = vec![snapshot(7, false)];
            points.replaced = Some(ReplacedDisks {
                host: Some(host_id(1)),
                ..replaced_with(Vec::new())
            });
            edit(points);
        });
        let revert = |text| DiskTask::Revert {
            snapshot: name(text),
            may_discard,
        };
        let restore = DiskTask::Restore {
            target: name("nas"),
            backup: String::new(),
            is_live: false,
            may_discard,
        };
        let disks = VmDisks::for_vm(&cluster.view, vm_id(1)).unwrap();
        [revert("s7"), restore, revert(UNDO)].map(|work| disks.admit_operation(&work).err().map(|it| it.reason))
    }

    #[test]
    fn what_undo_would_not_keep_is_destroyed_only_with_consent() {
        let [undo, other, missing] = [Reason::UndoExists, Reason::WouldDiscard, Reason::SnapshotNotFound].map(Some);
        let after_revert = |points: &mut RestorePoints| points.replaced.as_mut().unwrap().shares_layers = true;
        let during_live_restore = |points: &mut RestorePoints| {
            points.snapshots.clear();
            points.live_restore = Some(LiveRestore {
                operation: operation_id(5),
                target: name("nas"),
                backup: String::new(),
                sizes: [].into(),
                data_bytes: 1,
                copied_bytes: 0,
                problem: None,
            });
        };
        assert_eq!(refusals(|points| points.replaced = None, false), [None, None, missing]);
        assert_eq!(refusals(after_revert, false), [undo, undo, None]);
        assert_eq!(refusals(|_| (), false), [undo, undo, other]);
        assert_eq!(refusals(during_live_restore, false), [missing, other, None]);
        assert_eq!(refusals(|_| (), true), [None; 3]);
        assert_eq!(refusals(during_live_restore, true), [missing, None, None]);
    }
}

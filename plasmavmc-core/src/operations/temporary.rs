//! The deletion of a temporary VM that has expired.

use plasmavmc_types::{OperationId, Reason, VmId};

use super::action::VmAction;
use crate::backups::temporary::is_expired;
use crate::transaction::Transaction;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::lifecycle::{Rejection, rejection};

/// Decides again whether the VM has expired, because a user may have kept it since.
pub fn delete_expired(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    vm: VmId,
    operation: OperationId,
    now_ms: u64,
) -> Result<Transaction, Rejection> {
    if !view
        .vm_record(vm)
        .is_some_and(|record| is_expired(view, record, now_ms))
    {
        let message = format!("VM {} was kept or deleted meanwhile", view.vm_name(vm));
        return Err(rejection(Reason::Contended, message));
    }
    VmAction::forced_delete(vm).begin(view, heartbeat_ages, operation, now_ms)
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{Temporary, VmSpecFields};

    use super::*;
    use crate::backups::temporary::expired_vms;
    use crate::samples::{Cluster, NOW_MS, host_id, operation_id, vm_id};

    fn edit(cluster: Cluster, change: impl FnOnce(&mut VmSpecFields)) -> Cluster {
        cluster.change_vm(1, |record| {
            record.with_spec(record.spec().edit(change).unwrap()).unwrap()
        })
    }

    #[test]
    fn a_vm_that_was_kept_is_not_deleted_when_its_settings_are_turned_back() {
        let ways_to_keep: [fn(&mut VmSpecFields); 2] = [
            |fields| fields.deletion_protection = true,
            |fields| fields.labels.clear(),
        ];
        let delete =
            |cluster: &Cluster| delete_expired(&cluster.view, &cluster.heard, vm_id(1), operation_id(2), NOW_MS);
        for temporary in [
            Temporary::RestoreTest,
            Temporary::Drill,
            Temporary::OpenedBackup { expires_at_ms: 1 },
        ] {
            let as_created = |fields: &mut VmSpecFields| {
                fields.deletion_protection = false;
                fields.labels = [(temporary.label().parse().unwrap(), "true".parse().unwrap())].into();
            };
            let created = Cluster::with_hosts(1).with_custom_vm(1, as_created);
            let created = created.change_vm(1, |record| record.clone().into_temporary(temporary));
            let resized = edit(created, |fields| fields.memory_mb = 2048);
            assert_eq!(expired_vms(&resized.view, host_id(1), NOW_MS), [vm_id(1)]);
            let deletion = delete(&resized).unwrap();
            for keep in ways_to_keep {
                let kept = edit(resized.clone(), keep);
                assert!(kept.view.vm_record(vm_id(1)).unwrap().spec().labels.is_empty());
                assert!(!deletion.preconditions_hold(&kept.view));
                let turned_back = edit(kept, as_created);
                assert!(expired_vms(&turned_back.view, host_id(1), NOW_MS).is_empty());
                assert!(delete(&turned_back).is_err());
            }
        }
    }
}

//! A rehearsal runs copies of VMs from their backups, in isolated networks that stand in for theirs.
//!
//! The copies find each other by the names of the originals. They keep their addresses where this cluster does not use
//! those. Copies and networks are removed once their rehearsal is over, however it has ended.
//!
//! Must never: connect a copy to anything but other copies; write to the repository.

use plasmavmc_types::{
    BackupTarget, HostId, LabelKey, LabelValue, NicNetwork, OperationError, OperationId, OperationState,
    PrivateNetwork, Reason, RehearsalResult, ShortName, SiteAction, StandIn, ValidationError, VmId, VmName, VmRecord,
    VmSpec, VmSpecFields, WorkAction, Workflow,
};

use super::edit_target;
use super::restored::uses_network;
use crate::networks::addresses::vms_with_mac;
use crate::snapshots::is_first_online_host;
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::ClusterView;

/// Its value is the name of the original.
const ORIGINAL_LABEL: &str = "rehearsal-of";

pub fn copy_name(copy: VmId, original: &str) -> Result<VmName, ValidationError> {
    VmName::new(format!("rehearsal-{original:.40}-{:.4}", copy.to_string()))
}

/// The name by which other guests find a VM.
pub fn guest_name(record: &VmRecord) -> VmName {
    let mut labels = record.spec().labels.iter().filter(|_| super::is_temporary_vm(record));
    let original = labels.find(|(key, _)| key.as_str() == ORIGINAL_LABEL);
    original
        .and_then(|(_, name)| VmName::new(name.as_str()).ok())
        .unwrap_or_else(|| record.spec().name.clone())
}

fn open_rehearsals(view: &ClusterView) -> impl Iterator<Item = OperationId> {
    view.unfinished_operations().filter_map(|operation| {
        let item = operation
            .workflow()?
            .items
            .last()
            .filter(|it| it.state == OperationState::Pending)?;
        match item.action {
            WorkAction::Site(_, SiteAction::EndRehearsal { rehearsal, .. }) => Some(rehearsal),
            _ => None,
        }
    })
}

pub fn stand_ins(view: &ClusterView) -> impl Iterator<Item = (&ShortName, &PrivateNetwork, &StandIn)> {
    view.networks.iter().filter_map(|(name, network)| {
        let private = network.value.as_private()?;
        Some((name, private, private.stand_in.as_ref()?))
    })
}

/// Gives an isolated copy the dependencies of its original, and moves its network cards into the rehearsal.
pub(super) fn connect(
    view: &ClusterView,
    rehearsal: OperationId,
    old: &VmSpec,
    fields: &mut VmSpecFields,
    notes: &mut Vec<String>,
) {
    for (mut nic, old) in std::mem::take(&mut fields.nics).into_iter().zip(&old.nics) {
        let Some((name, network, _)) =
            stand_ins(view).find(|(.., it)| it.rehearsal == rehearsal && it.original == old.network)
        else {
            notes.push(format!(
                "network card {} is left out, because it cannot be isolated",
                nic.name
            ));
            continue;
        };
        nic.network = NicNetwork::Named(name.clone());
        nic.address = old.address.filter(|it| network.subnet.contains(it));
        (nic.any_mac, nic.vlans) = (false, Vec::new());
        if vms_with_mac(view, old.mac).next().is_none() {
            nic.mac = old.mac;
        }
        if nic.address.is_none() {
            notes.push(format!(
                "network card {} gets another address, in {}",
                nic.name, network.subnet
            ));
        }
        fields.nics.push(nic);
    }
    if !fields.nics.is_empty() {
        fields.ready_when.clone_from(&old.ready_when);
    }
    // Nobody has looked at which files of this host the backup names.
    for drive in fields.cdroms.iter_mut().filter(|drive| drive.iso.is_none()) {
        drive.image = None;
    }
    fields.depends_on.clone_from(&old.depends_on);
    fields
        .depends_on
        .iter_mut()
        .for_each(|it| it.vm = it.vm.copy_for(rehearsal));
    fields.depends_on.retain(|it| view.vms.contains_key(&it.vm));
    fields.labels.extend(
        LabelKey::new(ORIGINAL_LABEL)
            .ok()
            .zip(LabelValue::new(old.name.as_str()).ok()),
    );
}

/// Removes one network of a rehearsal that is over.
pub fn remove_network(view: &ClusterView, host: HostId) -> Option<Transaction> {
    let (name, ..) = stand_ins(view).find(|(name, _, it)| {
        is_first_online_host(view, host)
            && open_rehearsals(view).all(|open| open != it.rehearsal)
            && !view.vm_records().any(|record| uses_network(record.spec(), name))
    })?;
    Some(Transaction::new().delete_if_unchanged(Key::Network(name.clone()), view.networks.get(name)))
}

pub fn record_result(view: &ClusterView, target: &ShortName, failure: Option<String>, at_ms: u64) -> Transaction {
    edit_target(view, target, Transaction::new(), |it| {
        it.rehearsal = Some(RehearsalResult { at_ms, failure })
    })
}

/// Notes the end of a workflow in its target, if it is a rehearsal that says something about all VMs.
pub fn record_end(
    view: &ClusterView,
    workflow: &Workflow,
    outcome: &Result<String, OperationError>,
    now_ms: u64,
) -> Option<Transaction> {
    let WorkAction::Site(target, SiteAction::EndRehearsal { is_complete: true, .. }) = &workflow.items.last()?.action
    else {
        return None;
    };
    if outcome
        .as_ref()
        .is_err_and(|error| error.is(Reason::OperationCancelled))
    {
        let postpone = |it: &mut BackupTarget| it.rehearsal_cancelled_at_ms = Some(now_ms);
        return Some(edit_target(view, target, Transaction::new(), postpone));
    }
    let failure = outcome.as_ref().err().map(|error| error.message.clone());
    Some(record_result(view, target, failure, now_ms))
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::DiskLocation;

    use crate::backups::restored::{RestoreMode, adapt_spec};
    use crate::backups::tests::planned;
    use crate::samples::{operation_id, vm_id};

    #[test]
    fn a_forged_backup_gives_no_copy_a_file_of_the_host() {
        let view = planned().view;
        let location = DiskLocation::File {
            path: "/srv/other.qcow2".parse().unwrap(),
        };
        let forged = view
            .vm_record(vm_id(1))
            .unwrap()
            .spec()
            .edit(|fields| (fields.disks[0].location, fields.replicas) = (location, 1))
            .unwrap();
        let listed = [forged.disks[0].name.to_string()].into();
        for mode in [
            RestoreMode::Copy,
            RestoreMode::Test,
            RestoreMode::Rehearsal(operation_id(1)),
        ] {
            let copy = adapt_spec(&view, (&forged, &listed), (vm_id(9), &forged.name), mode).unwrap();
            assert_eq!(copy.spec.disks, []);
        }
    }
}

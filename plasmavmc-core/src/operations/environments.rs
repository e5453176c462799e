//! What an apply leaves in the record of its environment.

use plasmavmc_types::{Environment, EnvironmentObject, ShortName, VmId};

use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::ClusterView;

/// Removes what does not exist from the record of an environment, and the record itself if nothing is left.
pub fn prune_record(view: &ClusterView, name: &ShortName) -> Transaction {
    let Some(known) = view.environments.get(name) else {
        return Transaction::new();
    };
    let next = without_missing_objects(view, &known.value);
    let key = Key::Environment(name.clone());
    let write = Transaction::new().expect(key.clone(), known.revision);
    if next.objects.is_empty() && next.scripts.is_empty() {
        write.delete(key)
    } else {
        write.put(next)
    }
}

/// The record without objects that are gone, or that could not be created.
pub fn without_missing_objects(view: &ClusterView, known: &Environment) -> Environment {
    let has_vm = |id: &VmId| view.vm_record(*id).is_some_and(|record| !record.is_deleted());
    let mut next = known.clone();
    next.objects.retain(|object| match object {
        EnvironmentObject::Vm { id, .. } => has_vm(id),
        EnvironmentObject::Network(name) => view.networks.contains_key(name),
        EnvironmentObject::Image(name) => view.images.contains_key(name),
    });
    next.scripts.retain(|done| has_vm(&done.vm));
    next
}

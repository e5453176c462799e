//! Tracks which VMs were visible to a caller at a revision: for resumed streams, and for changes of VMs deleted since.

use std::collections::BTreeSet;

use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::view::ClusterView;
use plasmavmc_store::{CacheChange, Entry, Key};
use plasmavmc_types::VmId;

/// The VMs that a caller sees at some revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VisibleVms {
    scope: Scope,
    /// Empty for callers who see all.
    vms: BTreeSet<VmId>,
}

impl VisibleVms {
    pub fn from_view(scope: &Scope, view: &ClusterView) -> Self {
        let records = view.vm_records().filter(|record| scope.contains(record.spec()));
        Self {
            scope: scope.clone(),
            vms: match scope.is_limited() {
                true => records.map(|record| record.id()).collect(),
                false => BTreeSet::new(),
            },
        }
    }

    /// Whether the VM is visible to the caller. `None` stands for changes that concern no VM.
    pub fn contains(&self, vm: Option<VmId>) -> bool {
        !self.scope.is_limited() || vm.is_some_and(|vm| self.vms.contains(&vm))
    }

    /// Returns the set as it was before `changes`, which end at the current revision.
    pub fn before_changes(mut self, changes: &[CacheChange]) -> Self {
        for change in changes.iter().rev() {
            if let Key::VmRecord(vm) = &change.key {
                self.update_vm(*vm, change.before.as_ref());
            }
        }
        self
    }

    /// Applies the next change. A deleted VM stays visible, because changes to its remaining keys follow.
    pub fn apply_change(&mut self, change: &CacheChange) {
        if let (Key::VmRecord(vm), Some(_)) = (&change.key, &change.after) {
            self.update_vm(*vm, change.after.as_ref());
        }
    }

    fn update_vm(&mut self, vm: VmId, record: Option<&Entry>) {
        match record {
            Some(Entry::VmRecord(_, record)) if self.scope.is_limited() && self.scope.contains(record.spec()) => {
                self.vms.insert(vm);
            }
            _ => {
                self.vms.remove(&vm);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_store::samples::{vm_id, vm_record};
    use plasmavmc_types::{LabelKey, LabelValue, UserName, VmRecord};

    use super::*;

    fn owned(owner: &str) -> VmRecord {
        let label = (LabelKey::new("owner").unwrap(), LabelValue::new(owner).unwrap());
        let spec = vm_record(1).spec().edit(|fields| fields.labels = [label].into());
        vm_record(1).with_spec(spec.unwrap()).unwrap()
    }

    #[test]
    fn what_a_caller_saw_follows_the_label_through_the_changes() {
        let scope = Scope::Limited {
            user: UserName::new("bob").unwrap(),
            key: LabelKey::new("owner").unwrap(),
            value: LabelValue::new("bob").unwrap(),
        };
        let states = [None, Some("bob"), Some("alice"), Some("bob"), None];
        let entry = |owner: Option<&str>| owner.map(|owner| Entry::from(owned(owner)));
        let changes = states.windows(2).zip(1..).map(|(states, revision)| CacheChange {
            revision,
            key: Key::VmRecord(vm_id(1)),
            before: entry(states[0]),
            after: entry(states[1]),
            is_unreadable: false,
        });
        let changes: Vec<CacheChange> = changes.collect();
        let now = VisibleVms::from_view(&scope, &ClusterView::default());
        let sees = |seen: &VisibleVms| seen.contains(Some(vm_id(1)));
        let before = (0..=4).map(|from| sees(&now.clone().before_changes(&changes[from..])));
        assert_eq!(before.collect::<Vec<_>>(), [false, true, false, true, false]);
        let mut seen = now.before_changes(&changes);
        let after = changes.iter().map(|change| {
            seen.apply_change(change);
            sees(&seen)
        });
        assert_eq!(after.collect::<Vec<_>>(), [true, false, true, true]);
        assert!(!seen.contains(None));
        assert!(VisibleVms::from_view(&Scope::All, &ClusterView::default()).contains(None));
    }
}

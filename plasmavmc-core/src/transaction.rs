//! A transaction before it is sent to the store: what it compares, and what it writes.
//!
//! Decisions result in transactions. If anything that a transaction expects has changed, nothing is written, and the
//! decision is made again.
//!
//! Must never: write something whose revision it does not compare (I6). The server refuses to send such a transaction,
//! see [`Transaction::unguarded_keys`].

use std::collections::BTreeMap;

use plasmavmc_types::{Decision, Epoch, HostId, Nic, Operation, OperationState, Requester, VmId, VmRecord};

use crate::quorum::VoterSetId;
use crate::stored::{DecisionId, Entry, Key};
use crate::view::{ClusterView, Stored, VmView, revision_of};

/// The most operations that one transaction updates, because the store limits the size of a transaction. The next
/// transaction updates the rest, or the controller ends them one by one.
pub const MAX_OPERATIONS_PER_TXN: usize = 64;

/// One transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[must_use = "nothing is written until it is committed"]
pub struct Transaction {
    /// Revisions that must not have changed; 0: the key must be absent.
    pub expects: BTreeMap<Key, u64>,
    pub puts: Vec<Entry>,
    pub deletes: Vec<Key>,
    /// The set of voters that must be the store's.
    pub voters: Option<VoterSetId>,
    /// Written in the same transaction, under an id that the writer makes unique.
    pub decision: Option<Decision>,
}

/// What the stored data shows about a transaction whose answer was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitOutcome {
    Committed,
    /// It has not been committed, and still can be.
    Pending,
    /// It has not been committed, and no longer can be.
    Conflict,
    /// Later changes hide whether it was committed.
    Unknown,
}

/// The entries that are unique to a VM: its name, number, addresses and exposed ports.
fn vm_reservations(record: &VmRecord) -> Vec<Entry> {
    let (vm, spec) = (record.id(), record.spec());
    let addresses = spec.nics.iter().filter_map(Nic::reserved_address);
    let ports = spec.exposed_ports.iter().map(|exposed| exposed.port);
    let mut entries = vec![Entry::Name(spec.name.clone(), vm), Entry::Number(record.number(), vm)];
    entries.extend(addresses.map(|address| Entry::Address(address, vm)));
    entries.extend(ports.map(|port| Entry::ExposedPort(port, vm)));
    entries
}

impl Transaction {
    pub fn new() -> Self {
        Self::default()
    }

    /// Nothing is written unless this key was last changed at this revision; 0: unless it is absent.
    pub fn expect(mut self, key: Key, revision: u64) -> Self {
        self.expects.insert(key, revision);
        self
    }

    /// Expects the value that was seen, or that there is none.
    pub fn expect_unchanged<T>(self, key: Key, seen: Option<&Stored<T>>) -> Self {
        self.expect(key, revision_of(seen))
    }

    /// Expects the record, the placement and the status of a VM as they were seen.
    pub(crate) fn expect_vm(self, id: VmId, vm: &VmView) -> Self {
        self.expect_unchanged(Key::VmRecord(id), vm.record.as_ref())
            .expect_unchanged(Key::Placement(id), vm.placement.as_ref())
            .expect_unchanged(Key::Status(id), vm.status.as_ref())
    }

    pub fn expect_absent(self, key: Key) -> Self {
        self.expect(key, 0)
    }

    /// Writes a value. A tombstone also frees the name, number, addresses and exposed ports of its VM, which is known
    /// only by its id from then on, however long its host stays away.
    pub fn put(mut self, entry: impl Into<Entry>) -> Self {
        let entry = entry.into();
        if let Entry::VmRecord(_, record) = &entry
            && record.is_deleted()
        {
            self.deletes.extend(vm_reservations(record).iter().map(Entry::key));
        }
        self.puts.push(entry);
        self
    }

    /// Writes a value that must not exist yet.
    pub fn create(self, entry: impl Into<Entry>) -> Self {
        let entry = entry.into();
        self.expect_absent(entry.key()).put(entry)
    }

    /// Writes a value in place of the one with this revision.
    pub(crate) fn put_if_revision(self, revision: u64, entry: impl Into<Entry>) -> Self {
        let entry = entry.into();
        self.expect(entry.key(), revision).put(entry)
    }

    /// Deletes the value that was seen, if there was one.
    pub(crate) fn delete_if_unchanged<T>(self, key: Key, seen: Option<&Stored<T>>) -> Self {
        match seen {
            Some(seen) => self.expect(key.clone(), seen.revision).delete(key),
            None => self,
        }
    }

    pub fn delete(mut self, key: Key) -> Self {
        self.deletes.push(key);
        self
    }

    /// Nothing is written if the voters of the store have changed since they were this set.
    pub(crate) fn expect_voters(mut self, voters: VoterSetId) -> Self {
        self.voters = Some(voters);
        self
    }

    pub fn with_decision(mut self, decision: Decision) -> Self {
        self.decision = Some(decision);
        self
    }

    /// Replaces the operation that was seen with its next version.
    pub fn replace_operation(self, seen: &Stored<Operation>, next: Operation) -> Self {
        self.expect(Key::Operation(next.id), seen.revision).put(next)
    }

    /// Gives the operation that was seen its next state and step.
    pub(crate) fn advance_operation(
        self,
        seen: &Stored<Operation>,
        state: OperationState,
        step: &str,
        now_ms: u64,
    ) -> Self {
        self.replace_operation(seen, seen.value.with_state(state, step, now_ms))
    }

    /// Records the host on which the operations that this transaction ends have taken effect, unless one has claimed them.
    pub(crate) fn finished_on(mut self, runner: Option<(HostId, Epoch)>) -> Self {
        for entry in &mut self.puts {
            if let Entry::Operation(_, operation) = entry
                && operation.is_finished()
            {
                operation.runner = operation.runner.or(runner);
            }
        }
        self
    }

    /// Records who asked for the operations that this transaction creates.
    pub fn requested_by(mut self, requester: Option<&Requester>) -> Self {
        for entry in &mut self.puts {
            if self.expects.get(&entry.key()) == Some(&0)
                && let Entry::Operation(_, operation) = entry
            {
                operation.requester = requester.cloned();
            }
        }
        self
    }

    /// Adds the comparisons, writes and deletions of a transaction that was decided on the same view.
    pub fn merge(mut self, other: Self) -> Self {
        self.expects.extend(other.expects);
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
        self
    }

    /// Creates a VM: its record, name, number, addresses and exposed ports, none of which may exist yet.
    pub fn create_vm(self, record: VmRecord) -> Self {
        let write = vm_reservations(&record).into_iter().fold(self, Self::create);
        write.create(record)
    }

    /// Writes the next version of a VM's record. A name, addresses and exposed ports that are new must be free, and
    /// those that the VM no longer has become free. The caller has to compare the record.
    pub fn update_vm(mut self, from: &VmRecord, to: VmRecord) -> Self {
        let (had, has) = (vm_reservations(from), vm_reservations(&to));
        let gone = had.iter().filter(|entry| !has.contains(entry));
        self.deletes.extend(gone.map(Entry::key));
        let new = has.into_iter().filter(|entry| !had.contains(entry));
        new.fold(self, Self::create).put(to)
    }

    /// Deletes everything that is left of a deleted VM, if it is as it was seen.
    pub fn purge_vm(self, id: VmId, vm: &VmView) -> Self {
        self.expect_vm(id, vm)
            .delete_if_unchanged(Key::Replicas(id), vm.replicas.as_ref())
            .delete_if_unchanged(Key::Snapshots(id), vm.restore_points.as_ref())
            .delete(Key::VmRecord(id))
            .delete(Key::Placement(id))
            .delete(Key::Status(id))
    }

    /// The keys that it writes or deletes without comparing them. The name, the number, the addresses and the exposed
    /// ports of a VM belong to it as long as its record exists, and the heartbeat and the closing of a host as long as its
    /// session exists, so comparing the record or the session is enough to delete them. Decisions are never changed.
    pub fn unguarded_keys(&self) -> Vec<Key> {
        let compares_record = self.expects.keys().any(|key| matches!(key, Key::VmRecord(_)));
        let is_free_to_delete = |key: &Key| match key {
            Key::Name(_) | Key::Number(_) | Key::Address(_) | Key::ExposedPort(_) => compares_record,
            Key::Heartbeat(host) | Key::Closing(host) => self.expects.contains_key(&Key::Session(*host)),
            Key::Decision(_) => true,
            _ => false,
        };
        let deletes = self.deletes.iter().filter(|key| !is_free_to_delete(key)).cloned();
        let mut written: Vec<Key> = self.puts.iter().map(Entry::key).chain(deletes).collect();
        written.retain(|key| !self.expects.contains_key(key));
        written
    }

    /// Whether all keys are as it expects them. A view does not show the voters.
    pub fn preconditions_hold(&self, view: &ClusterView) -> bool {
        let mut expects = self.expects.iter();
        expects.all(|(key, revision)| view.revision_of(key) == *revision)
    }

    /// Returns the outcome of this transaction, from a view that was read after it was sent.
    pub fn outcome_in(&self, view: &ClusterView) -> CommitOutcome {
        if self.preconditions_hold(view) {
            return CommitOutcome::Pending;
        }
        // No other transaction creates an operation with the same id, and operations are kept after their end.
        let is_new_operation = |key: &Key| matches!(key, Key::Operation(_)) && self.expects.get(key) == Some(&0);
        let is_stored = |entry: &Entry| view.get(&entry.key()).is_some_and(|stored| stored.value == *entry);
        let is_absent = |key: &Key| view.revision_of(key) == 0;
        let is_untouched = |key: Key| !is_absent(&key) && self.expects.get(&key) == Some(&view.revision_of(&key));
        match self.puts.iter().map(Entry::key).find(is_new_operation) {
            Some(key) if is_absent(&key) => CommitOutcome::Conflict,
            Some(_) => CommitOutcome::Committed,
            None if self.puts.iter().map(Entry::key).any(is_untouched) => CommitOutcome::Conflict,
            None if self.puts.iter().all(is_stored) && self.deletes.iter().all(is_absent) => CommitOutcome::Committed,
            None => CommitOutcome::Unknown,
        }
    }

    /// Applies it to a view, as the store would at this revision: for models and simulations. `false`: it does not
    /// hold, and nothing was changed.
    pub fn apply_to(&self, view: &mut ClusterView, revision: u64) -> bool {
        if !self.preconditions_hold(view) {
            return false;
        }
        self.deletes.iter().for_each(|key| drop(view.remove(key)));
        let decision = self.decision.iter().map(|decision| {
            let salt = u16::try_from(revision & 0xffff).unwrap_or_default();
            let id = DecisionId {
                at_ms: decision.at_ms,
                salt,
            };
            Entry::Decision(id, decision.clone())
        });
        for entry in self.puts.iter().cloned().chain(decision) {
            view.put(entry, revision);
        }
        view.revision = revision;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::vm_id;

    #[test]
    fn a_lost_answer_is_settled_only_by_evidence() {
        let entry = |name: &str, vm| Entry::Name(name.parse().unwrap(), vm_id(vm));
        let write = Transaction::new()
            .expect(entry("written", 1).key(), 1)
            .expect_absent(entry("compared", 1).key());
        let write = write.put(entry("written", 2));
        for (later, expected) in [
            (entry("unrelated", 2), CommitOutcome::Pending),
            (entry("written", 2), CommitOutcome::Committed),
            (entry("compared", 2), CommitOutcome::Conflict),
            (entry("written", 3), CommitOutcome::Unknown),
        ] {
            let mut view = ClusterView::default();
            view.put(entry("written", 1), 1);
            view.put(later, 2);
            assert_eq!(write.outcome_in(&view), expected);
        }
    }
}

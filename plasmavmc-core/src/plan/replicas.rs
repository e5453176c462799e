//! Keeps the copies of replicated disks on the right hosts, and moves a VM whose host no longer has all of its data.
//!
//! The VMs of a fenced host are moved by `failover`, as all leased ones are. Placement lets them go only to a host that
//! has everything.
//!
//! Must never: move a VM that may execute.

use std::collections::BTreeSet;

use plasmavmc_types::{HaPolicy, HostId, VmId, VmRecord};

use super::place::Search;
use super::{ControlKind, Planning, is_wanted_on};
use crate::replicas::{Known, leader};
use crate::stored::Entry;
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};
use crate::vms::visible::is_fenced;

impl Planning<'_> {
    pub(super) fn keep_copies(&mut self) {
        let written = self.actions.iter().flat_map(|action| &action.change.puts);
        let moved = written.filter_map(|entry| match entry {
            Entry::Placement(vm, _) => Some(*vm),
            _ => None,
        });
        let moved: BTreeSet<VmId> = moved.collect();
        for (id, vm, record) in self.in_boot_order(|vm, record| vm.copies.is_some() && !moved.contains(&record.id())) {
            match Known::of(self.view, id) {
                Some(known) if leader::has_lost_owner(&known) => self.move_to_heir(&known, vm, record),
                Some(known) => self.arrange(&known, &record.value),
                None => {}
            }
        }
    }

    fn move_to_heir(&mut self, known: &Known<'_>, vm: &VmView, record: &Stored<VmRecord>) {
        let owner = known.owner();
        let name = self.view.host_name(owner);
        let is_unstarted = is_fenced(self.view, owner) && !known.copies.value.live;
        let why = if known.is_open(owner) {
            format!("host {name} might have lost disk writes, usually because of a reboot")
        } else if is_unstarted && record.value.spec().ha != HaPolicy::Off {
            format!("host {name} was fenced before it started the guest")
        } else {
            return;
        };
        if !is_wanted_on(&record.value) {
            return;
        }
        if let Search::Found(choice) = self.search(known.vm, |host| host != owner) {
            self.relocate(ControlKind::Failover, vm, record, choice, &why);
        } else if let Some(obstacle) = self.against_heir(known) {
            self.note_waiting(known.vm, vm, format!("{why}; {obstacle}"), Vec::new());
        }
    }

    /// Why the host that has all data cannot run the VM.
    fn against_heir(&self, known: &Known<'_>) -> Option<String> {
        let asked = self.roll.ask(&self.loads, known.vm)?;
        let mut verdicts = asked.verdicts();
        let heir = verdicts.find(|verdict| known.is_there(verdict.host) && !verdict.reasons.is_empty())?;
        let (name, reasons) = (heir.host_name, heir.reasons.join(", "));
        Some(format!("the in-sync replica is on {name}: {reasons}"))
    }

    fn arrange(&mut self, known: &Known<'_>, record: &VmRecord) {
        let hosts = match self.roll.ask(&self.loads, known.vm) {
            Some(asked) if record.spec().is_replicated() => asked.for_copies(),
            _ => vec![known.owner()],
        };
        let facts = leader::Facts {
            known,
            hosts: &hosts,
            nobody_there_ms: known.nobody_there_ms(self.heard),
            now_ms: self.now_ms,
        };
        let Some(change) = leader::without_removed(known).or_else(|| leader::step(&facts)) else {
            return;
        };
        let keeping: Vec<HostId> = keeping(&change).collect();
        let names: Vec<String> = keeping.iter().map(|host| self.view.host_name(*host)).collect();
        let text = format!("replicas placed on {}", names.join(" and "));
        let mut decision = self.decision(ControlKind::Copies, known.vm, None, text);
        decision.evidence = keeping.into_iter().map(|host| self.facts_of_host(host)).collect();
        self.act(ControlKind::Copies, Some(known.vm), change.because(decision));
    }
}

/// The hosts that are to have a copy after this change.
fn keeping(change: &Transaction) -> impl Iterator<Item = HostId> {
    let records = change.puts.iter().filter_map(|entry| match entry {
        Entry::Copies(_, copies) => Some(&copies.copies),
        _ => None,
    });
    records.flatten().filter(|(_, copy)| !copy.drop).map(|(host, _)| *host)
}

//! Disables rules of replicated disks by falsifying the input or the output of a decision.

use std::collections::BTreeSet;
use std::sync::Arc;

use plasmavmc_core::replicas::replica::{self, PoolDisk};
use plasmavmc_core::replicas::{COPIES, Known};
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{Copies, CopyState, VmId};

use super::keeper::Step;
use crate::breaks::Break;
use crate::world::World;

fn record_in(change: &mut Transaction) -> Option<&mut Copies> {
    change.puts.iter_mut().find_map(|entry| match entry {
        Entry::Copies(_, record) => Some(record),
        _ => None,
    })
}

fn relabel(record: &mut Copies, from: CopyState, to: CopyState) {
    for replica in record.copies.values_mut().filter(|replica| replica.state == from) {
        replica.state = to;
    }
}

fn relabel_all(view: &mut Arc<ClusterView>, from: CopyState, to: CopyState) {
    for record in Arc::make_mut(view).vms.values_mut().filter_map(|vm| vm.copies.as_mut()) {
        relabel(&mut record.value, from, to);
    }
}

impl World {
    pub fn break_controller_view(&self, view: &mut Arc<ClusterView>) {
        if self.breaks(Break::AnyCopy) {
            relabel_all(view, CopyState::Out, CopyState::In);
        }
    }

    pub(super) fn broken_keeper_view(&self, site: usize, vm: VmId, view: &ClusterView) -> Option<ClusterView> {
        let breaks = [Break::UncleanAttach, Break::ColdStartEarly, Break::IdleReplica];
        let broken = breaks.into_iter().find(|broken| self.breaks(*broken))?;
        let here = &self.sites[site];
        let known = Known::of(view, vm).filter(|known| known.owner() == here.host)?;
        let mut view = view.clone();
        let record = &mut view.vms.get_mut(&vm)?.copies.as_mut()?.value;
        match broken {
            Break::UncleanAttach => record.clean |= !record.live && here.living(vm).is_some(),
            Break::ColdStartEarly => record.copies.get_mut(&here.host)?.boot = Some(here.boot),
            _ => {
                for (host, replica) in known.in_set_except(here.host).filter(|_| record.live) {
                    view.hosts.get_mut(&host)?.session.as_mut()?.value.boot_id = replica.boot?;
                }
            }
        }
        Some(view)
    }

    pub(super) fn broken_recovery_view(&self) -> Arc<ClusterView> {
        let mut view = self.store.newest().clone();
        if self.breaks(Break::MixtureUntold) {
            relabel_all(&mut view, CopyState::Copying, CopyState::Out);
        }
        view
    }

    pub(super) fn break_recovery(&self, mut change: Transaction) -> Transaction {
        if let Some(record) = record_in(&mut change).filter(|_| self.breaks(Break::SpareIgnored)) {
            relabel(record, CopyState::Spared, CopyState::Out);
        }
        change
    }
}

impl Step<'_> {
    pub fn decide_files_with_breaks(&self, facts: replica::Facts<'_>) -> Option<replica::Action> {
        let breaks = |broken| self.world.breaks(broken);
        let is_owner = facts.known.owner() == self.host;
        if let Some(own) = facts
            .known
            .copy(self.host)
            .filter(|own| !is_owner && facts.files == Some(own.id))
        {
            let is_being_replaced = own.state == CopyState::In && facts.known.copies.value.copies.len() > COPIES;
            if own.drop && breaks(Break::DropUnchecked) || is_being_replaced && breaks(Break::DropEarly) {
                return Some(replica::Action::Delete);
            }
        }
        let ignores_exports = breaks(if is_owner {
            Break::StartOpenExport
        } else {
            Break::OldExport
        });
        let none = BTreeSet::new();
        replica::step(&replica::Facts {
            exports: if ignores_exports { &none } else { facts.exports },
            disk: if breaks(Break::NoCounter) {
                PoolDisk::Known
            } else {
                facts.disk
            },
            ..facts
        })
    }

    pub fn break_commit(&self, change: &mut Transaction) {
        let breaks = |broken| self.world.breaks(broken);
        let Some(known) = Known::of(self.view, self.vm) else {
            return;
        };
        change.expects.retain(|key, _| match key {
            Key::Copies(_) | Key::Placement(_) => !breaks(Break::NoCompare),
            Key::Session(host) if *host == self.host => !breaks(Break::NoSession),
            _ => true,
        });
        let Some(next) = record_in(change) else { return };
        for (host, replica) in &mut next.copies {
            let Some(old) = known.copy(*host).filter(|old| old.state == CopyState::Out) else {
                continue;
            };
            if breaks(Break::NotedAnyQemu) {
                replica.full = old.full;
            }
            if breaks(Break::RecordFirstIn) && replica.state == CopyState::Copying {
                replica.state = CopyState::In;
            }
        }
    }
}

//! Disables rules of replicated disks by falsifying the input or the output of a decision.

use std::collections::BTreeSet;
use std::sync::Arc;

use plasmavmc_core::plan::ControlAction;
use plasmavmc_core::replicas::replica::{self, PoolDiskState};
use plasmavmc_core::replicas::{MIN_REPLICAS, ReplicaSet};
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{ReplicaRecord, ReplicaState, VmId};

use super::check::accepts_reboot;
use super::keeper::KeeperStep;
use crate::breaks::Break;
use crate::world::World;

fn replica_record_mut(change: &mut Transaction) -> Option<&mut ReplicaRecord> {
    change.puts.iter_mut().find_map(|entry| match entry {
        Entry::Replicas(_, record) => Some(record),
        _ => None,
    })
}

fn replace_replica_state(record: &mut ReplicaRecord, from: ReplicaState, to: ReplicaState) {
    for replica in record.replicas.values_mut().filter(|replica| replica.state == from) {
        replica.state = to;
    }
}

fn replace_state_in_view(view: &mut Arc<ClusterView>, from: ReplicaState, to: ReplicaState) {
    for record in Arc::make_mut(view)
        .vms
        .values_mut()
        .filter_map(|vm| vm.replicas.as_mut())
    {
        replace_replica_state(&mut record.value, from, to);
    }
}

impl World {
    pub fn falsify_controller_view(&self, view: &mut Arc<ClusterView>) {
        if self.has_break(Break::AnyCopy) {
            replace_state_in_view(view, ReplicaState::OutOfSync, ReplicaState::InSync);
        }
    }

    /// Whether a disabled rule would not have planned this.
    pub fn is_plan_suppressed(&self, view: &ClusterView, action: &ControlAction) -> bool {
        let vm = action.vm.filter(|_| self.has_break(Break::WaitsForBetterCopy));
        let Some(set) = vm.and_then(|vm| ReplicaSet::for_vm(view, vm)) else {
            return false;
        };
        let mut hosts = set.replicas.value.replicas.keys();
        hosts.any(|host| set.is_in_sync(*host))
            && replica_record_mut(&mut action.change.clone()).is_some_and(|next| accepts_reboot(&set, next))
    }

    pub(super) fn falsified_keeper_view(&self, site: usize, vm: VmId, view: &ClusterView) -> Option<ClusterView> {
        let breaks = [Break::UncleanAttach, Break::ColdStartEarly, Break::IdleReplica];
        let broken = breaks.into_iter().find(|broken| self.has_break(*broken))?;
        let here = &self.sites[site];
        let known = ReplicaSet::for_vm(view, vm).filter(|known| known.primary() == here.host)?;
        let mut view = view.clone();
        let record = &mut view.vms.get_mut(&vm)?.replicas.as_mut()?.value;
        match broken {
            Break::UncleanAttach => record.clean |= !record.live && here.live_qemu(vm).is_some(),
            Break::ColdStartEarly => record.replicas.get_mut(&here.host)?.boot = Some(here.boot),
            _ => {
                for (host, replica) in known.set_members_except(here.host).filter(|_| record.live) {
                    view.hosts.get_mut(&host)?.session.as_mut()?.value.boot_id = replica.boot?;
                }
            }
        }
        Some(view)
    }

    pub(super) fn falsified_recovery_view(&self) -> Arc<ClusterView> {
        let mut view = self.store.latest_view().clone();
        if self.has_break(Break::MixtureUntold) {
            replace_state_in_view(&mut view, ReplicaState::Syncing, ReplicaState::OutOfSync);
        }
        view
    }

    pub(super) fn falsify_recovery(&self, mut change: Transaction) -> Transaction {
        if let Some(record) = replica_record_mut(&mut change).filter(|_| self.has_break(Break::SpareIgnored)) {
            replace_replica_state(record, ReplicaState::Diverged, ReplicaState::OutOfSync);
        }
        change
    }
}

impl KeeperStep<'_> {
    pub fn decide_files_with_breaks(&self, facts: replica::ReplicaInput<'_>) -> Option<replica::ReplicaAction> {
        let breaks = |broken| self.world.has_break(broken);
        let is_owner = facts.set.primary() == self.host;
        if let Some(own) = facts
            .set
            .replica(self.host)
            .filter(|own| !is_owner && facts.files == Some(own.id))
        {
            let is_being_replaced =
                own.state == ReplicaState::InSync && facts.set.replicas.value.replicas.len() > MIN_REPLICAS;
            if own.is_surplus && breaks(Break::DropUnchecked) || is_being_replaced && breaks(Break::DropEarly) {
                return Some(replica::ReplicaAction::Delete);
            }
        }
        let has_rebooted = facts
            .set
            .replica(self.host)
            .is_some_and(|own| own.boot != Some(facts.boot));
        if breaks(Break::NoRejoinWhenOff) && has_rebooted && !facts.set.replicas.value.clean {
            return None;
        }
        let ignores_exports = breaks(if is_owner {
            Break::StartOpenExport
        } else {
            Break::OldExport
        });
        let none = BTreeSet::new();
        replica::next_action(&replica::ReplicaInput {
            exports: if ignores_exports { &none } else { facts.exports },
            disk: if breaks(Break::NoCounter) {
                PoolDiskState::Unchanged
            } else {
                facts.disk
            },
            ..facts
        })
    }

    pub fn falsify_commit(&self, change: &mut Transaction) {
        let breaks = |broken| self.world.has_break(broken);
        let Some(known) = ReplicaSet::for_vm(self.view, self.vm) else {
            return;
        };
        change.expects.retain(|key, _| match key {
            Key::Replicas(_) | Key::Placement(_) => !breaks(Break::NoCompare),
            Key::Session(host) if *host == self.host => !breaks(Break::NoSession),
            _ => true,
        });
        let Some(next) = replica_record_mut(change) else { return };
        for (host, replica) in &mut next.replicas {
            let was_out = known
                .replica(*host)
                .is_some_and(|old| old.state == ReplicaState::OutOfSync);
            if breaks(Break::RecordFirstIn) && was_out && replica.state == ReplicaState::Syncing {
                replica.state = ReplicaState::InSync;
            }
        }
    }
}

//! Chooses migrations that balance the hosts or satisfy affinity preferences.
//!
//! A host's share is the fraction of its memory that is allocated to VMs. It is not measured, so it changes only when
//! VMs start, stop or move, and a short peak causes no migration.
//!
//! Must never: propose a move that a later one would take back although nothing has changed.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{Affinity, HostId, VmId, VmRecord};

use super::{MigrationPlanner, PlannedMigration, aborted_migrations, active_vms, has_replica, needs_disk_replica};
use crate::placement::{ClusterLoad, HostFit, Scheduler};
use crate::stored::PlacementMode;
use crate::view::{ClusterView, HeartbeatAges};

pub const HOUR_MS: u64 = 3_600_000;
/// Shares are in millionths.
const MEMORY_SHARE_SCALE: u64 = 1_000_000;
/// Hosts that differ by less are balanced.
const MIN_IMBALANCE: u64 = MEMORY_SHARE_SCALE / 10;
const MAX_MOVES: usize = 64;

/// One migration, after those that were proposed before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BalanceProposal {
    pub vm: VmId,
    pub from: HostId,
    pub to: HostId,
    pub sends_disks: bool,
    /// The benefit, for display.
    pub reason: String,
}

/// A beneficial move. Greater is better.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MoveCandidate {
    /// How many more preferences are met.
    preferences: usize,
    /// By how much the higher one of the two shares falls. It counts half if disks have to be copied.
    load_reduction: u64,
    vm: VmId,
    from: HostId,
    to: HostId,
}

pub fn propose_moves(view: &ClusterView, heartbeat_ages: &HeartbeatAges) -> Vec<BalanceProposal> {
    let (scheduler, mut loads) = (Scheduler::new(view, heartbeat_ages), ClusterLoad::new(view));
    let (mut moves, mut moved) = (Vec::new(), BTreeSet::new());
    while moves.len() < MAX_MOVES {
        let Some((planned, reason)) = MigrationPlanner::new(&scheduler, &loads).best_balancing_move(&moved) else {
            break;
        };
        let next = BalanceProposal {
            vm: planned.record.id(),
            from: planned.migration.from.placement.host,
            to: planned.destination(),
            sends_disks: planned.sends_disks(view),
            reason,
        };
        loads.place_vm(&planned.record.clone(), next.to);
        moved.insert(next.vm);
        moves.push(next);
    }
    moves
}

/// The VMs that the controller skips because their migration failed recently.
pub(crate) fn vms_in_backoff(view: &ClusterView, now_ms: u64) -> BTreeSet<VmId> {
    let recent = aborted_migrations(view).filter(|it| now_ms.abs_diff(it.value.updated_at_ms) < 24 * HOUR_MS);
    recent.filter_map(|it| it.value.vm()).collect()
}

impl<'a> MigrationPlanner<'a> {
    /// Returns the migration that improves the placement most, and its reason. Skips `except`.
    pub fn best_balancing_move(&self, except: &BTreeSet<VmId>) -> Option<(PlannedMigration<'a>, String)> {
        let hosts = self.view.hosts.keys();
        let shares: BTreeMap<HostId, u64> = hosts
            .filter_map(|host| Some((*host, self.memory_share(*host, 0, 0)?)))
            .collect();
        let least = shares.values().copied().min()?;
        let affinities = active_vms(self.view)
            .map(|(_, record, host)| (record, self.loads.active_host(record.id()).unwrap_or(host)));
        let affinities = affinities.map(|(record, host)| (&record.spec().affinity, host));
        let affinity_rules: Vec<_> = affinities.filter(|(it, _)| **it != Affinity::default()).collect();
        let may_gain = |record: &VmRecord, from| {
            shares.get(&from).is_some_and(|share| share - least >= MIN_IMBALANCE)
                || record.spec().affinity != Affinity::default()
        };
        let vms =
            active_vms(self.view).filter(|(_, record, from)| !except.contains(&record.id()) && may_gain(record, *from));
        let mut candidates: Vec<MoveCandidate> = vms
            .flat_map(|(_, record, from)| self.move_candidates(record, from, &affinity_rules))
            .collect();
        candidates.sort_unstable();
        candidates.iter().rev().find_map(|candidate| {
            let vm = self.view.vms.get(&candidate.vm)?;
            let planned = self
                .plan_migration(vm, &vm.record.as_ref()?.value, Some(candidate.to))
                .ok()?;
            let reason = self.describe_benefit(candidate, planned.record.spec().memory_mb)?;
            Some((planned, reason))
        })
    }

    /// A host's memory share after adding the incoming and removing the outgoing memory.
    fn memory_share(&self, host: HostId, incoming_mb: u64, outgoing_mb: u64) -> Option<u64> {
        let capacity = self.view.hosts.get(&host)?.heartbeat.as_ref()?.value.capacity;
        let allocated_mb = (self.loads.host_load(host).memory_mb + incoming_mb).saturating_sub(outgoing_mb);
        Some(allocated_mb.saturating_mul(MEMORY_SHARE_SCALE) / capacity.memory_mb)
    }

    fn move_candidates(
        &self,
        record: &VmRecord,
        from: HostId,
        affinity_rules: &[(&Affinity, HostId)],
    ) -> Vec<MoveCandidate> {
        let verdicts: Vec<_> = self
            .placement_query(record)
            .iter()
            .flat_map(|query| query.evaluate_hosts())
            .collect();
        let unmet =
            |it: &HostFit| it.unmet_preferences + self.unmet_peer_preferences(affinity_rules, record.id(), it.host);
        let unmet_now = verdicts.iter().find(|it| it.host == from).map_or(0, unmet);
        let others = verdicts
            .iter()
            .filter(|it| it.host != from && it.fits() && !it.is_suspect);
        let candidates = others.filter_map(|other| {
            let (vm, to) = (record.id(), other.host);
            let preferences = unmet_now.checked_sub(unmet(other))?;
            let load_reduction = self.load_reduction(from, to, record.spec().memory_mb)?;
            let sends_disks = needs_disk_replica(self.view, record) && !has_replica(self.view, vm, to);
            (preferences > 0 || load_reduction > 0).then_some(MoveCandidate {
                preferences,
                load_reduction: if sends_disks {
                    load_reduction / 2
                } else {
                    load_reduction
                },
                vm,
                from,
                to,
            })
        });
        candidates.collect()
    }

    /// How many preferences of other VMs are unmet if this VM is on this host. Ignoring them could make two VMs chase
    /// each other across hosts.
    fn unmet_peer_preferences(&self, affinity_rules: &[(&Affinity, HostId)], vm: VmId, host: HostId) -> usize {
        let is_unmet = |(other, other_host): &&(&Affinity, HostId)| match *other_host == host {
            true => other.prefer_apart_from.contains(&vm),
            false => other.prefer_together_with.contains(&vm),
        };
        affinity_rules.iter().filter(is_unmet).count()
    }

    fn load_reduction(&self, from: HostId, to: HostId, memory_mb: u64) -> Option<u64> {
        let before = self.memory_share(from, 0, 0)?;
        let after = self
            .memory_share(from, 0, memory_mb)?
            .max(self.memory_share(to, memory_mb, 0)?);
        let is_uneven = before >= self.memory_share(to, 0, 0)? + MIN_IMBALANCE;
        let spreads = self.view.settings().placement == PlacementMode::Spread;
        Some(if is_uneven && spreads {
            before.saturating_sub(after)
        } else {
            0
        })
    }

    fn describe_benefit(&self, candidate: &MoveCandidate, memory_mb: u64) -> Option<String> {
        let percent = |share: u64| (share * 100 + MEMORY_SHARE_SCALE / 2) / MEMORY_SHARE_SCALE;
        let change = |host, incoming_mb, outgoing_mb| {
            let before = self.memory_share(host, 0, 0)?;
            let after = self.memory_share(host, incoming_mb, outgoing_mb)?;
            let name = self.view.host_name(host);
            Some(format!("{name} from {}% to {}%", percent(before), percent(after)))
        };
        let from = change(candidate.from, 0, memory_mb)?;
        let to = change(candidate.to, memory_mb, 0)?;
        let prefers = if candidate.preferences > 0 {
            "preferred by affinity rules; "
        } else {
            ""
        };
        Some(format!("{prefers}allocated memory: {from}, {to}"))
    }
}

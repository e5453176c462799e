//! Which migrations even out the hosts, and take VMs to where they prefer to be.
//!
//! A host's share is the part of its memory that is promised to VMs. It is not measured, so it changes only when VMs start,
//! stop or move, and nothing moves because of a short peak.
//!
//! Must never: propose a move that a later one would take back although nothing has changed.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{Affinity, HostId, VmId, VmRecord};

use super::{Chooser, Planned, copies_disks, given_up, has_replica, living};
use crate::placement::{Loads, Roll, Verdict};
use crate::stored::PlacementMode;
use crate::view::{ClusterView, Heard};

pub const HOUR_MS: u64 = 3_600_000;
/// Shares are in millionths.
const WHOLE: u64 = 1_000_000;
/// Hosts that differ by less are balanced.
const LEAST_GAP: u64 = WHOLE / 10;
const MOST_MOVES: usize = 64;

/// One migration, after those that were proposed before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    pub vm: VmId,
    pub from: HostId,
    pub to: HostId,
    pub sends_disks: bool,
    /// What it is good for, for people.
    pub gain: String,
}

/// A move that would be good for something. The greater one is the better one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    /// How many more preferences are met.
    preferences: usize,
    /// By how much the higher one of the two shares falls. It counts half if disks have to be copied.
    relief: u64,
    vm: VmId,
    from: HostId,
    to: HostId,
}

pub fn propose(view: &ClusterView, heard: &Heard) -> Vec<Move> {
    let (roll, mut loads) = (Roll::of(view, heard), Loads::of(view));
    let (mut moves, mut moved) = (Vec::new(), BTreeSet::new());
    while moves.len() < MOST_MOVES {
        let Some((planned, gain)) = Chooser::new(view, heard, &roll, &loads).balance(&moved) else {
            break;
        };
        let next = Move {
            vm: planned.record.id(),
            from: planned.migration.from.placement.host,
            to: planned.destination(),
            sends_disks: planned.sends_disks(view),
            gain,
        };
        loads.place(&planned.record.clone(), next.to);
        moved.insert(next.vm);
        moves.push(next);
    }
    moves
}

/// The VMs that the controller leaves alone, because their migration has failed a short while ago.
pub(crate) fn resting(view: &ClusterView, now_ms: u64) -> BTreeSet<VmId> {
    let recent = given_up(view).filter(|it| now_ms.abs_diff(it.value.updated_at_ms) < 24 * HOUR_MS);
    recent.filter_map(|it| it.value.vm()).collect()
}

impl<'a> Chooser<'a> {
    /// The best move of any other VM than these, and what it is good for.
    pub fn balance(&self, except: &BTreeSet<VmId>) -> Option<(Planned<'a>, String)> {
        let hosts = self.view.hosts.keys();
        let shares: BTreeMap<HostId, u64> = hosts
            .filter_map(|host| Some((*host, self.share(*host, 0, 0)?)))
            .collect();
        let least = shares.values().copied().min()?;
        let affinities =
            living(self.view).map(|(_, record, host)| (record, self.loads.place_of(record.id()).unwrap_or(host)));
        let affinities = affinities.map(|(record, host)| (&record.spec().affinity, host));
        let picky: Vec<_> = affinities.filter(|(it, _)| **it != Affinity::default()).collect();
        let may_gain = |record: &VmRecord, from| {
            shares.get(&from).is_some_and(|share| share - least >= LEAST_GAP)
                || record.spec().affinity != Affinity::default()
        };
        let vms =
            living(self.view).filter(|(_, record, from)| !except.contains(&record.id()) && may_gain(record, *from));
        let mut candidates: Vec<Candidate> = vms
            .flat_map(|(_, record, from)| self.candidates(record, from, &picky))
            .collect();
        candidates.sort_unstable();
        candidates.iter().rev().find_map(|candidate| {
            let vm = self.view.vms.get(&candidate.vm)?;
            let planned = self.plan(vm, &vm.record.as_ref()?.value, Some(candidate.to)).ok()?;
            let gain = self.gain(candidate, planned.record.spec().memory_mb)?;
            Some((planned, gain))
        })
    }

    /// The share of a host, if so much memory came to it and left it.
    fn share(&self, host: HostId, comes_mb: u64, leaves_mb: u64) -> Option<u64> {
        let capacity = self.view.hosts.get(&host)?.heartbeat.as_ref()?.value.capacity;
        let promised_mb = (self.loads.on(host).memory_mb + comes_mb).saturating_sub(leaves_mb);
        Some(promised_mb.saturating_mul(WHOLE) / capacity.memory_mb)
    }

    fn candidates(&self, record: &VmRecord, from: HostId, picky: &[(&Affinity, HostId)]) -> Vec<Candidate> {
        let verdicts: Vec<_> = self.ask(record).iter().flat_map(|asked| asked.verdicts()).collect();
        let unmet = |it: &Verdict| it.dislikes + self.unmet_for(picky, record.id(), it.host);
        let unmet_now = verdicts.iter().find(|it| it.host == from).map_or(0, unmet);
        let others = verdicts
            .iter()
            .filter(|it| it.host != from && it.fits() && !it.is_doubtful);
        let candidates = others.filter_map(|other| {
            let (vm, to) = (record.id(), other.host);
            let preferences = unmet_now.checked_sub(unmet(other))?;
            let relief = self.relief(from, to, record.spec().memory_mb)?;
            let sends_disks = copies_disks(self.view, record) && !has_replica(self.view, vm, to);
            (preferences > 0 || relief > 0).then_some(Candidate {
                preferences,
                relief: if sends_disks { relief / 2 } else { relief },
                vm,
                from,
                to,
            })
        });
        candidates.collect()
    }

    /// How many preferences of other VMs are not met if this one is on this host. Without them, a VM could run away from
    /// one that follows it.
    fn unmet_for(&self, picky: &[(&Affinity, HostId)], vm: VmId, host: HostId) -> usize {
        let is_unmet = |(other, place): &&(&Affinity, HostId)| match *place == host {
            true => other.prefer_apart_from.contains(&vm),
            false => other.prefer_together_with.contains(&vm),
        };
        picky.iter().filter(is_unmet).count()
    }

    fn relief(&self, from: HostId, to: HostId, memory_mb: u64) -> Option<u64> {
        let before = self.share(from, 0, 0)?;
        let after = self.share(from, 0, memory_mb)?.max(self.share(to, memory_mb, 0)?);
        let is_uneven = before >= self.share(to, 0, 0)? + LEAST_GAP;
        let spreads = self.view.settings().placement == PlacementMode::Spread;
        Some(if is_uneven && spreads {
            before.saturating_sub(after)
        } else {
            0
        })
    }

    fn gain(&self, candidate: &Candidate, memory_mb: u64) -> Option<String> {
        let percent = |share: u64| (share * 100 + WHOLE / 2) / WHOLE;
        let change = |host, comes_mb, leaves_mb| {
            let (before, after) = (self.share(host, 0, 0)?, self.share(host, comes_mb, leaves_mb)?);
            let name = self.view.host_name(host);
            Some(format!("{name} from {}% to {}%", percent(before), percent(after)))
        };
        let (from, to) = (
            change(candidate.from, 0, memory_mb)?,
            change(candidate.to, memory_mb, 0)?,
        );
        let prefers = if candidate.preferences > 0 {
            "preferred by affinity rules; "
        } else {
            ""
        };
        Some(format!("{prefers}allocated memory: {from}, {to}"))
    }
}

//! Decides which host a VM is placed on, and explains why it does not fit on the others.
//!
//! The first step finds the hosts that can take the VM at all. The second step sorts them by how many of the VM's
//! preferences they meet, and then by how empty or how full they would be. The load of a host is the sum of the
//! specifications of the VMs that are placed on it and wanted on. It is not measured, because a VM that is still
//! starting uses nothing yet.
//!
//! Must never: choose a host that has any reason against it, or choose differently for the same view.

mod fit;
mod load;
mod size;

use plasmavmc_types::{HostId, VmId};

use crate::stored::PlacementMode;
use crate::view::{ClusterView, Heard};

pub use load::Loads;
pub use size::too_large;

use fit::{Asking, Candidate};

/// How many hosts are listed in a message that says why a VM fits nowhere.
const NAMED: usize = 16;

/// The result of checking a VM against one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub host: HostId,
    pub host_name: String,
    /// Why the VM does not fit; empty: it fits.
    pub reasons: Vec<String>,
    /// The host may be gone. It is chosen only if no other host fits.
    pub is_doubtful: bool,
    /// How many of the VM's preferences the host does not meet. Hosts with the fewest are chosen first.
    pub dislikes: usize,
    /// Among hosts that fit equally well, the one with the highest score is chosen.
    pub score: i64,
}

impl Verdict {
    pub fn fits(&self) -> bool {
        self.reasons.is_empty()
    }
}

/// Checks a VM against every host, in the order of host names.
pub fn verdicts(view: &ClusterView, heard: &Heard, vm: VmId) -> Vec<Verdict> {
    let (roll, loads) = (Roll::of(view, heard), Loads::of(view));
    let asked = roll.ask(&loads, vm);
    asked.map_or_else(Vec::new, |asked| asked.verdicts().collect())
}

/// The pools and networks that a VM needs for its next start and its host does not have now.
pub fn lacks_at_home(view: &ClusterView, vm: VmId) -> Vec<String> {
    let mut reasons = Vec::new();
    let Some(known) = view.vms.get(&vm) else {
        return reasons;
    };
    let host = known.placement.as_ref().and_then(|at| view.hosts.get(&at.value.host));
    let host = host.and_then(|host| Some((host.record.as_ref()?, host.heartbeat.as_ref()?)));
    if let (Some(vm), Some((record, heartbeat))) = (&known.record, host) {
        let loads = Loads::of(view);
        Asking::of(view, &Heard::default(), &loads, &vm.value).lacks(
            record.value.name(),
            &heartbeat.value,
            &mut |reason| {
                reasons.push(reason.to_string());
            },
        );
    }
    reasons
}

/// All hosts in the order of their names, collected once for many VMs.
#[derive(Debug)]
pub struct Roll<'a> {
    view: &'a ClusterView,
    heard: Heard,
    candidates: Vec<Candidate<'a>>,
}

impl<'a> Roll<'a> {
    pub fn of(view: &'a ClusterView, heard: &Heard) -> Self {
        let hosts = view.hosts.iter();
        let mut candidates: Vec<Candidate<'a>> = hosts
            .map(|(id, known)| Candidate::of(view, heard, *id, known))
            .collect();
        candidates.sort_by(|one, other| (&one.name, one.host).cmp(&(&other.name, other.host)));
        Self {
            view,
            heard: heard.clone(),
            candidates,
        }
    }

    /// Prepares the check of a VM against all hosts with their current load.
    pub fn ask<'p>(&'p self, loads: &'p Loads, vm: VmId) -> Option<Asked<'p>> {
        let asking = |vm: VmId| {
            let record = self.view.vms.get(&vm)?.record.as_ref()?;
            Some(Asking::of(self.view, &self.heard, loads, &record.value))
        };
        Some(Asked {
            candidates: &self.candidates,
            mode: self.view.settings().placement,
            asking: asking(vm)?,
            group: loads.group_of(vm).into_iter().filter_map(asking).collect(),
        })
    }
}

/// A VM, and the hosts that it is checked against.
#[derive(Debug)]
pub struct Asked<'p> {
    candidates: &'p [Candidate<'p>],
    mode: PlacementMode,
    asking: Asking<'p>,
    /// The VMs that follow it to its host.
    group: Vec<Asking<'p>>,
}

impl<'p> Asked<'p> {
    /// The same for a live migration that copies the disks to its destination first.
    #[must_use]
    pub fn with_copied_disks(mut self) -> Self {
        let hosts = self.candidates.iter().map(|candidate| candidate.host);
        self.asking.give_copies_to(hosts.collect());
        self
    }

    /// The best host; `None`: no host fits.
    pub fn choose(&self) -> Option<Chosen<'p>> {
        self.choose_where(|_| true)
    }

    /// As [`Self::choose`], among the hosts that pass. Prefers a host on which the VMs that must be with this one fit
    /// as well.
    pub fn choose_where(&self, passes: impl Fn(HostId) -> bool) -> Option<Chosen<'p>> {
        let takes_all =
            |candidate: &Candidate<'_>| passes(candidate.host) && self.asking.fits_with(&self.group, candidate);
        let with_group = (!self.group.is_empty()).then(|| self.best(takes_all)).flatten();
        with_group.or_else(|| self.best(|candidate| passes(candidate.host)))
    }

    fn best(&self, passes: impl Fn(&Candidate<'_>) -> bool) -> Option<Chosen<'p>> {
        let fits = |candidate: &&Candidate<'_>| passes(candidate) && self.asking.fits(candidate);
        // `max_by_key` returns the last of equal elements. The order of names is reversed, so that the first one wins.
        let fitting = self.candidates.iter().filter(fits).rev();
        let best = fitting.max_by_key(|candidate| {
            let dislikes = std::cmp::Reverse(self.asking.dislikes(candidate));
            (!candidate.is_doubtful, dislikes, self.score(candidate))
        })?;
        Some(Chosen {
            host: best.host,
            name: &best.name,
            is_doubtful: best.is_doubtful,
        })
    }

    /// The hosts that may have a copy of the VM's disks, the emptiest first: it is the most likely to have room for the
    /// VM after a failure.
    pub fn for_copies(&self) -> Vec<HostId> {
        let candidates = self.candidates.iter();
        let mut hosts: Vec<_> = candidates.filter(|host| self.asking.may_have_copy(host)).collect();
        hosts.sort_by_key(|host| (self.asking.dislikes(host), std::cmp::Reverse(self.emptiness(host))));
        hosts.into_iter().map(|candidate| candidate.host).collect()
    }

    /// The result for each host, with the reasons as text, in the order of host names.
    pub fn verdicts(&self) -> impl Iterator<Item = Verdict> {
        self.candidates.iter().map(|candidate| {
            let mut reasons = Vec::new();
            self.asking
                .against(candidate, &mut |reason| reasons.push(reason.to_string()));
            Verdict {
                host: candidate.host,
                host_name: candidate.name.clone(),
                reasons,
                is_doubtful: candidate.is_doubtful,
                dislikes: self.asking.dislikes(candidate),
                score: self.score(candidate),
            }
        })
    }

    /// Why the VM fits nowhere, in one sentence.
    pub fn why_nowhere(&self) -> String {
        let each = self
            .verdicts()
            .take(NAMED)
            .map(|verdict| format!("{}: {}", verdict.host_name, verdict.reasons.join(", ")));
        let each = each.collect::<Vec<_>>().join("; ");
        match self.candidates.len() {
            0 => "no host has joined the cluster yet".to_owned(),
            hosts if hosts <= NAMED => format!("no suitable host: {each}"),
            hosts => format!("no suitable host: {each}; and {} more", hosts - NAMED),
        }
    }

    fn score(&self, candidate: &Candidate<'_>) -> i64 {
        match (self.mode, candidate.heartbeat) {
            (PlacementMode::Pack, Some(_)) => 4_000_000 - self.emptiness(candidate),
            _ => self.emptiness(candidate),
        }
    }

    /// The share of memory that would stay free, in millionths and counted three times, plus the same for processors.
    fn emptiness(&self, candidate: &Candidate<'_>) -> i64 {
        let Some(heartbeat) = candidate.heartbeat else { return 0 };
        let (load, spec) = (self.asking.besides.on(candidate.host), self.asking.record.spec());
        let free = |capacity: u64, used: u64, needed: u64| {
            let left = capacity.saturating_sub(used).saturating_sub(needed);
            left.saturating_mul(1_000_000) / capacity.max(1)
        };
        let memory = free(heartbeat.capacity.memory_mb, load.memory_mb, spec.memory_mb);
        let vcpus = u64::from(heartbeat.capacity.vcpus);
        let processors = free(vcpus, load.vcpus, u64::from(spec.vcpus));
        i64::try_from(memory * 3 + processors).unwrap_or(i64::MAX)
    }
}

/// The host that a VM goes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chosen<'p> {
    pub host: HostId,
    pub name: &'p str,
    /// The host may be gone.
    pub is_doubtful: bool,
}

#[cfg(test)]
mod tests;

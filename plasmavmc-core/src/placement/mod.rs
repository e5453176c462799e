//! Decides which host a VM is placed on, and explains why it does not fit on the others.
//!
//! First filters the hosts that can run the VM. Then ranks them by how many of the VM's preferences they meet, by whether
//! they have space for the disks of a new VM, and by how empty or full they would be. A host's load is the sum of the
//! specs of the VMs that are placed on it and should run. It is not measured, because a starting VM uses nothing yet.
//!
//! Must never: choose a host that has any reason against it, or choose differently for the same view.

mod fit;
mod load;
mod size;

use plasmavmc_types::{HostId, VmId};

use crate::stored::PlacementMode;
use crate::view::{ClusterView, HeartbeatAges};

pub use load::ClusterLoad;
pub use size::check_size;

use fit::{HostCandidate, VmConstraints};

/// How many hosts are listed in a message that says why a VM fits nowhere.
const MAX_LISTED_HOSTS: usize = 16;

/// The result of checking a VM against one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFit {
    pub host: HostId,
    pub host_name: String,
    /// Why the VM does not fit; empty: it fits.
    pub reasons: Vec<String>,
    /// The host may be down. It is chosen only if no other host fits.
    pub is_suspect: bool,
    /// How many of the VM's preferences the host does not meet. Hosts with the fewest are chosen first.
    pub unmet_preferences: usize,
    /// The disks of a new VM can outgrow the free space there. Other hosts are chosen first.
    pub lacks_space: bool,
    /// Among hosts that fit equally well, the one with the highest score is chosen.
    pub score: i64,
}

impl HostFit {
    /// The host, and why the VM does not fit there.
    pub(crate) fn describe(&self) -> String {
        format!("{}: {}", self.host_name, self.reasons.join(", "))
    }

    pub fn fits(&self) -> bool {
        self.reasons.is_empty()
    }
}

/// Checks a VM against every host, in the order of host names.
pub fn evaluate_hosts(view: &ClusterView, heartbeat_ages: &HeartbeatAges, vm: VmId) -> Vec<HostFit> {
    let (scheduler, loads) = (Scheduler::new(view, heartbeat_ages), ClusterLoad::new(view));
    let query = scheduler.placement_query(&loads, vm);
    query.map_or_else(Vec::new, |query| query.evaluate_hosts().collect())
}

/// The pools and networks that a VM needs for its next start and its host does not have now.
pub fn missing_host_resources(view: &ClusterView, vm: VmId) -> Vec<String> {
    let mut reasons = Vec::new();
    let Some(entry) = view.vms.get(&vm) else {
        return reasons;
    };
    let host = entry.placement.as_ref().and_then(|at| view.hosts.get(&at.value.host));
    let host = host.and_then(|host| Some((host.record.as_ref()?, host.heartbeat.as_ref()?)));
    if let (Some(vm), Some((record, heartbeat))) = (&entry.record, host) {
        let loads = ClusterLoad::new(view);
        let constraints = VmConstraints::new(view, &loads, &vm.value);
        constraints.check_pools_and_networks(record.value.name(), &heartbeat.value, &mut |reason| {
            reasons.push(reason.to_string());
        });
    }
    reasons
}

/// All hosts in the order of their names, collected once for many VMs.
#[derive(Debug)]
pub struct Scheduler<'a> {
    pub(crate) view: &'a ClusterView,
    pub(crate) heartbeat_ages: HeartbeatAges,
    candidates: Vec<HostCandidate<'a>>,
}

impl<'a> Scheduler<'a> {
    pub fn new(view: &'a ClusterView, heartbeat_ages: &HeartbeatAges) -> Self {
        let hosts = view.hosts.iter();
        let mut candidates: Vec<HostCandidate<'a>> = hosts
            .map(|(id, entry)| HostCandidate::new(view, heartbeat_ages, *id, entry))
            .collect();
        candidates.sort_by(|one, other| (&one.name, one.host).cmp(&(&other.name, other.host)));
        Self {
            view,
            heartbeat_ages: heartbeat_ages.clone(),
            candidates,
        }
    }

    /// Prepares the check of a VM against all hosts with their current load.
    pub fn placement_query<'p>(&'p self, loads: &'p ClusterLoad, vm: VmId) -> Option<PlacementQuery<'p>> {
        let constraints = |vm: VmId| {
            let record = self.view.vm_record(vm)?;
            Some(VmConstraints::new(self.view, loads, record))
        };
        Some(PlacementQuery {
            candidates: &self.candidates,
            mode: self.view.settings().placement,
            constraints: constraints(vm)?,
            group: loads.affinity_group(vm).into_iter().filter_map(constraints).collect(),
        })
    }
}

/// A VM, and the hosts that it is checked against.
#[derive(Debug)]
pub struct PlacementQuery<'p> {
    candidates: &'p [HostCandidate<'p>],
    mode: PlacementMode,
    constraints: VmConstraints<'p>,
    /// The VMs that follow it to its host.
    group: Vec<VmConstraints<'p>>,
}

impl<'p> PlacementQuery<'p> {
    /// The same for a live migration that copies the disks to its destination first.
    #[must_use]
    pub fn with_copied_disks(self) -> Self {
        let hosts = self.candidates.iter().map(|candidate| candidate.host).collect();
        self.with_replicas_on(hosts)
    }

    /// The same if the VM may start from the replicas on these hosts.
    #[must_use]
    pub fn with_replicas_on(mut self, hosts: Vec<HostId>) -> Self {
        self.constraints.assume_replicas_on(hosts);
        self
    }

    /// The same for a VM that stays off, and so needs no memory and no processors.
    #[must_use]
    pub fn without_capacity(mut self) -> Self {
        self.constraints.needs_capacity = false;
        self
    }

    /// The best host; `None`: no host fits.
    pub fn choose_host(&self) -> Option<ChosenHost<'p>> {
        self.choose_host_where(|_| true)
    }

    /// As [`Self::choose_host`], among the hosts that pass. Prefers a host on which the VMs that must be with this one fit
    /// as well.
    pub fn choose_host_where(&self, filter: impl Fn(HostId) -> bool) -> Option<ChosenHost<'p>> {
        let takes_all = |candidate: &HostCandidate<'_>| {
            filter(candidate.host) && self.constraints.fits_with_group(&self.group, candidate)
        };
        let with_group = (!self.group.is_empty()).then(|| self.best_host(takes_all)).flatten();
        with_group.or_else(|| self.best_host(|candidate| filter(candidate.host)))
    }

    fn best_host(&self, filter: impl Fn(&HostCandidate<'_>) -> bool) -> Option<ChosenHost<'p>> {
        let (mut best, mut best_rank) = (None, None);
        let candidates = self.candidates.iter();
        for candidate in candidates.filter(|it| !self.constraints.lacks_replica_on(it.host)) {
            let unmet = std::cmp::Reverse(self.constraints.unmet_preferences(candidate));
            let has_space = !self.constraints.lacks_space_on(candidate);
            let rank = Some((!candidate.is_suspect, unmet, has_space, self.score_host(candidate)));
            // The full check costs most, so only a host that would win gets it. Of equal hosts, the first wins.
            if rank > best_rank && filter(candidate) && self.constraints.fits(candidate) {
                (best, best_rank) = (Some(candidate), rank);
            }
        }
        let best = best?;
        Some(ChosenHost {
            host: best.host,
            name: &best.name,
            is_suspect: best.is_suspect,
            lacks_space: self.constraints.lacks_space_on(best),
        })
    }

    /// The hosts that may hold a replica of the VM's disks: first those with room for it, then those in other zones,
    /// then the least loaded. The hosts of VMs that it is kept apart from, and its own zone, are left out if the others
    /// suffice, so that a replica there is replaced.
    pub fn replica_candidates(&self) -> Vec<HostId> {
        let candidates = self.candidates.iter();
        let mut hosts: Vec<_> = candidates
            .filter(|host| self.constraints.can_host_replica(host))
            .collect();
        let needed = self.constraints.record.spec().replicas.saturating_sub(1) as usize;
        let own = self.constraints.current_host();
        let mut prefer = |is_better: &dyn Fn(&HostCandidate<'_>) -> bool| {
            let others = hosts.iter().filter(|host| Some(host.host) != own && is_better(host));
            let ready = others.filter(|host| self.constraints.is_ready_for_replica(host));
            if ready.take(needed).count() == needed {
                hosts.retain(|host| is_better(host));
            }
        };
        prefer(&|host| !self.constraints.is_barred_by_anti_affinity(host));
        prefer(&|host| !self.constraints.shares_zone(host));
        hosts.sort_by_cached_key(|host| {
            (
                std::cmp::Reverse(self.constraints.room_for_replica(host)),
                self.constraints.shares_zone(host),
                self.constraints.unmet_preferences(host),
                std::cmp::Reverse(self.free_capacity_score(host)),
            )
        });
        hosts.into_iter().map(|candidate| candidate.host).collect()
    }

    /// Whether the pools of a host can hold the VM's disks at their full size.
    pub fn has_space_for_disks(&self, host: HostId) -> bool {
        let mut candidates = self.candidates.iter();
        candidates.any(|candidate| candidate.host == host && self.constraints.room_for_replica(candidate).1)
    }

    /// The result for each host, with the reasons as text, in the order of host names.
    pub fn evaluate_hosts(&self) -> impl Iterator<Item = HostFit> {
        self.evaluate_hosts_where(|_| true)
    }

    /// As [`Self::evaluate_hosts`], for the hosts that pass.
    pub fn evaluate_hosts_where(&self, filter: impl Fn(HostId) -> bool) -> impl Iterator<Item = HostFit> {
        let candidates = self.candidates.iter().filter(move |candidate| filter(candidate.host));
        candidates.map(|candidate| {
            let mut reasons = Vec::new();
            self.constraints
                .check_host(candidate, &mut |reason| reasons.push(reason.to_string()));
            HostFit {
                host: candidate.host,
                host_name: candidate.name.clone(),
                reasons,
                is_suspect: candidate.is_suspect,
                unmet_preferences: self.constraints.unmet_preferences(candidate),
                lacks_space: self.constraints.lacks_space_on(candidate),
                score: self.score_host(candidate),
            }
        })
    }

    /// Why the VM fits nowhere, in one sentence.
    pub fn unschedulable_reason(&self) -> String {
        let each = self
            .evaluate_hosts()
            .take(MAX_LISTED_HOSTS)
            .map(|verdict| verdict.describe());
        let each = each.collect::<Vec<_>>().join("; ");
        match self.candidates.len() {
            0 => "no host has joined the cluster yet".to_owned(),
            hosts if hosts <= MAX_LISTED_HOSTS => format!("no suitable host: {each}"),
            hosts => format!("no suitable host: {each}; and {} more", hosts - MAX_LISTED_HOSTS),
        }
    }

    fn score_host(&self, candidate: &HostCandidate<'_>) -> i64 {
        match (self.mode, candidate.heartbeat) {
            (PlacementMode::Pack, Some(_)) => 4_000_000 - self.free_capacity_score(candidate),
            _ => self.free_capacity_score(candidate),
        }
    }

    /// The share of memory that would stay free, in millionths and counted three times, plus the same for processors.
    fn free_capacity_score(&self, candidate: &HostCandidate<'_>) -> i64 {
        let Some(heartbeat) = candidate.heartbeat else { return 0 };
        let load = self.constraints.other_loads.host_load(candidate.host);
        let spec = self.constraints.record.spec();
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
pub struct ChosenHost<'p> {
    pub host: HostId,
    pub name: &'p str,
    /// The host may be down.
    pub is_suspect: bool,
    /// The disks of a new VM can outgrow the free space there.
    pub lacks_space: bool,
}

#[cfg(test)]
mod tests;

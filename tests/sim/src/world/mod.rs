//! The event queue, and the complete state of a simulation.
//!
//! Must never: run an event on a host that is paused or off, or in another server process than the one it was meant
//! for.

pub mod check;
mod control;
mod event;
pub mod external;
pub mod fences;
mod guard;
pub mod host;
mod leases;
mod messages;
mod raft;
pub mod replicas;
mod rollback;
pub mod voters;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{HostId, Incarnation, InstanceNonce, Timings, VmId};

pub use event::{LeaseRequest, SimEvent, ThawRequest};

use crate::breaks::Break;
use crate::ids;
use crate::log::{LogLevel, SimLog};
use crate::rng::Rng;
use crate::setup::{DiskSetup, START_WALL_MS, SimSetup, VmSetup};
use crate::store::{SimStore, TxnOutcome};
use crate::world::check::InvariantChecker;
use crate::world::host::{HostClock, SimHost};

#[derive(Debug)]
struct ScheduledEvent(u64, u64, SimEvent);

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

/// Counters, for comparisons.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct SimCounters {
    pub steps: u64,
    pub fences: u64,
    pub false_fences: u64,
    pub failovers: u64,
    pub freezes: u64,
    pub thaws: u64,
    pub starts: u64,
    pub migrations: u64,
    pub elections: u64,
    /// Clients that Ceph has blocklisted, revocations of NFS locks, and writes that failed because of either.
    pub blocklisted: u64,
    pub revocations: u64,
    pub refused_writes: u64,
    /// Seeds in which a replica got in sync.
    pub replicated_seeds: u64,
    /// Writes and flushes of guests.
    pub acknowledged: u64,
    pub resyncs: u64,
    pub cold_starts: u64,
    pub handovers: u64,
    pub merges: u64,
    /// Reverts and restores.
    pub replacements: u64,
    pub backups: u64,
    pub moves: u64,
    /// Blocks that have rotted, repairs, and rot that may stay because nothing could decide against it.
    pub rotted: u64,
    pub repairs: u64,
    pub failed_repairs: u64,
    pub rot_excused: u64,
    /// VMs that needed a person in the end.
    pub stranded: u64,
    pub accepted_losses: u64,
}

impl std::ops::AddAssign for SimCounters {
    fn add_assign(&mut self, other: Self) {
        self.steps += other.steps;
        self.fences += other.fences;
        self.false_fences += other.false_fences;
        self.failovers += other.failovers;
        self.freezes += other.freezes;
        self.thaws += other.thaws;
        self.starts += other.starts;
        self.migrations += other.migrations;
        self.elections += other.elections;
        self.blocklisted += other.blocklisted;
        self.revocations += other.revocations;
        self.refused_writes += other.refused_writes;
        self.replicated_seeds += other.replicated_seeds;
        self.acknowledged += other.acknowledged;
        self.resyncs += other.resyncs;
        self.cold_starts += other.cold_starts;
        self.handovers += other.handovers;
        self.merges += other.merges;
        self.replacements += other.replacements;
        self.backups += other.backups;
        self.moves += other.moves;
        self.rotted += other.rotted;
        self.repairs += other.repairs;
        self.failed_repairs += other.failed_repairs;
        self.rot_excused += other.rot_excused;
        self.stranded += other.stranded;
        self.accepted_losses += other.accepted_losses;
    }
}

/// The shared pool: the claims, and the locks that dead hosts still hold.
#[derive(Debug, Clone, Default)]
pub struct SharedPool {
    pub claims: BTreeMap<VmId, BTreeMap<Incarnation, (HostId, InstanceNonce)>>,
    pub locked_until: BTreeMap<VmId, u64>,
    /// VMs whose guests have written to their disks.
    pub written: BTreeSet<VmId>,
}

#[derive(Debug)]
pub struct World {
    pub now_ms: u64,
    pub setup: SimSetup,
    pub rng: Rng,
    /// Separate random numbers, for features that must not change the other random choices.
    pub side_rng: Rng,
    pub store: SimStore,
    pub sites: Vec<SimHost>,
    /// Links that drop messages, by sender and receiver.
    pub cut_links: BTreeSet<(usize, usize)>,
    pub pool: SharedPool,
    pub fences: fences::Fences,
    pub log: SimLog,
    pub checker: InvariantChecker,
    pub counts: SimCounters,
    pub healed: bool,
    pub last_run_id: u64,
    pub attempts: u64,
    pub operations: u64,
    pub pids: u32,
    /// Hosts on which the QEMU of a VM exits at once.
    pub failing_launches: BTreeSet<(usize, VmId)>,
    queue: BinaryHeap<Reverse<ScheduledEvent>>,
    sequence: u64,
}

impl World {
    pub fn new(setup: SimSetup, log_level: Option<LogLevel>) -> Self {
        let mut view = ClusterView::default();
        view.edit_settings(|config| config.timings = setup.timings);
        for (index, host) in setup.hosts.iter().enumerate() {
            if let Some(record) = host
                .host_record(index as u64 + 1)
                .filter(|_| !host.witness && host.clone_of.is_none())
            {
                view.revision += 1;
                let record = plasmavmc_core::view::Stored::new(record, view.revision);
                view.hosts.entry(ids::host(index as u64 + 1)).or_default().record = Some(record);
            }
        }
        let fences = fences::Fences::new(&setup, &mut view);
        let rng = Rng::new(setup.seed);
        let mut world = Self {
            now_ms: 0,
            rng,
            side_rng: Rng::new(setup.seed ^ 0xe1de),
            store: SimStore::new(view, voters::first_voters(&setup)),
            sites: Vec::new(),
            cut_links: BTreeSet::new(),
            pool: SharedPool::default(),
            fences,
            log: SimLog::new(log_level),
            checker: InvariantChecker::default(),
            counts: SimCounters::default(),
            healed: false,
            last_run_id: 0,
            attempts: 0,
            operations: 0,
            pids: 100,
            failing_launches: BTreeSet::new(),
            queue: BinaryHeap::new(),
            sequence: 0,
            setup,
        };
        for index in 0..world.setup.hosts.len() {
            world.add_site(index);
        }
        world.schedule_at(0, SimEvent::RaftTick);
        world
    }

    fn add_site(&mut self, index: usize) {
        let host = self.setup.hosts[index].clone();
        let number = host.clone_of.unwrap_or(index) as u64 + 1;
        let mut site = SimHost {
            index,
            host: ids::host(number),
            name: host.name,
            witness: host.witness,
            voter: host.voter && host.clone_of.is_none(),
            is_clone: host.clone_of.is_some(),
            memory_mb: host.memory_mb,
            shared_pool: host.shared_pool,
            is_full: false,
            wall_skew_ms: host.wall_skew_ms,
            powered: false,
            paused: false,
            clock: HostClock {
                offset_ms: 0,
                rate_ppm: host.rate_ppm,
            },
            instance: ids::instance(0),
            boot: ids::boot(0),
            past_boots: Vec::new(),
            server: None,
            guard: None,
            guard_gone_ms: None,
            guard_broken: false,
            shutdown_requests: BTreeMap::new(),
            guard_blocked_until_ms: 0,
            suspended_ms: None,
            qemus: BTreeMap::new(),
            storage: Default::default(),
            applied: 0,
            synced: 0,
            backup_index: None,
            awaits_seed: false,
            leader_contact_ms: 0,
            election_timeout_ms: 0,
            commit_delay_ms: 0,
            lag_ms: 0,
            read_only: false,
            is_disk_stalled: false,
            logged_voters: (*self.store.latest().voters).clone(),
            is_suspected: false,
        };
        site.election_timeout_ms = self.rng.in_range(self.setup.delays.election);
        self.sites.push(site);
        if host.clone_of.is_none() {
            self.power_on_host(index, 0);
        }
    }

    pub fn has_break(&self, one: Break) -> bool {
        self.setup.breaks.contains(one)
    }

    /// The cluster's timings as this member knows them. It may have applied an old state.
    pub fn timings(&self, site: usize) -> Timings {
        self.store.commit_at(self.sites[site].applied).view.timings()
    }

    pub fn next_run_id(&mut self) -> u64 {
        self.last_run_id += 1;
        self.last_run_id
    }

    pub fn wall_ms(&self, site: usize) -> u64 {
        START_WALL_MS + self.now_ms + self.sites[site].wall_skew_ms
    }

    pub fn local_ms(&self, site: usize) -> u64 {
        self.sites[site].clock.local_ms_at(self.now_ms)
    }

    pub fn schedule_at(&mut self, at_ms: u64, event: SimEvent) {
        self.sequence += 1;
        self.queue
            .push(Reverse(ScheduledEvent(at_ms.max(self.now_ms), self.sequence, event)));
    }

    pub fn schedule_in(&mut self, in_ms: u64, event: SimEvent) {
        self.schedule_at(self.now_ms + in_ms, event);
    }

    pub fn log_fact(&mut self, text: impl FnOnce() -> String) {
        self.log.add(self.now_ms, LogLevel::Fact, text);
    }

    pub fn log_detail(&mut self, text: impl FnOnce() -> String) {
        self.log.add(self.now_ms, LogLevel::Detail, text);
    }

    fn vm_setup(&self, vm: VmId) -> Option<&VmSetup> {
        let number = usize::try_from(vm.as_uuid().as_u128() & 0xffff).ok()?;
        self.setup.vms.get(number.checked_sub(1)?)
    }

    pub fn vm_name(&self, vm: VmId) -> String {
        self.vm_setup(vm).map_or_else(|| vm.to_string(), |vm| vm.name.clone())
    }

    pub fn disk_setup(&self, vm: VmId) -> DiskSetup {
        self.vm_setup(vm).map_or(DiskSetup::None, |vm| vm.disks)
    }

    /// Whether its QEMU locks a file that other hosts can open.
    pub fn has_shared_file(&self, vm: VmId) -> bool {
        matches!(self.disk_setup(vm), DiskSetup::Shared | DiskSetup::Nfs)
    }

    pub fn has_local_disks(&self, vm: VmId) -> bool {
        self.vm_setup(vm)
            .is_some_and(|vm| matches!(vm.disks, DiskSetup::Local | DiskSetup::Replicated))
    }

    pub fn site_index(&self, host: HostId) -> usize {
        self.sites.iter().position(|site| site.host == host).unwrap_or_default()
    }

    pub fn host_name(&self, host: HostId) -> String {
        let site = self.sites.iter().find(|site| site.host == host && !site.is_clone);
        site.map_or_else(|| host.to_string(), |site| site.name.clone())
    }

    /// Runs the next event and checks the invariants. `false` if there is no event left, or after a violation.
    pub fn run_next_event(&mut self, until_ms: u64) -> bool {
        let is_due = self.queue.peek().is_some_and(|Reverse(due)| due.0 <= until_ms);
        if !is_due || !self.checker.violations.is_empty() {
            return false;
        }
        if let Some(Reverse(ScheduledEvent(at_ms, _, event))) = self.queue.pop() {
            self.now_ms = at_ms;
            self.counts.steps += 1;
            self.dispatch_event(event);
            self.write_to_remote_disks();
            self.check_invariants();
        }
        true
    }

    pub fn run_until(&mut self, until_ms: u64) {
        while self.run_next_event(until_ms) {}
        if self.checker.violations.is_empty() {
            self.now_ms = until_ms;
        }
    }

    fn dispatch_event(&mut self, event: SimEvent) {
        if event.site().is_some_and(|site| self.sites[site].paused) {
            let late = self.rng.in_range((5, 60));
            return self.schedule_in(late, event);
        }
        if let Some(free_ms) = event.guard_site().map(|site| self.sites[site].guard_blocked_until_ms)
            && free_ms > self.now_ms
        {
            return self.schedule_at(free_ms, event);
        }
        match event {
            SimEvent::GuestIo { site, vm, attempt } => self.guest_io_tick(site, vm, attempt),
            SimEvent::RaftTick => self.raft_tick(),
            SimEvent::ProposalArrive(proposal) => self.on_proposal_arrival(proposal),
            SimEvent::Commit(proposal) => self.try_commit_proposal(proposal),
            SimEvent::ProposalResult { proposal, outcome } => self.on_proposal_result(proposal, outcome),
            SimEvent::Apply { site, run, upto } => self.apply_commits(site, run, upto),
            SimEvent::ReadArrive(read) => self.on_read_arrival(read),
            SimEvent::ReadConfirm(read) => self.confirm_read(read),
            SimEvent::ReadResult { read, index } => self.on_read_result(read, index),
            SimEvent::StartServer { site } => self.start_server(site),
            SimEvent::Ready { site, run, index } => self.on_view_caught_up(site, run, index),
            SimEvent::SessionTimer { site, run, number } => self.on_session_timer(site, run, number),
            SimEvent::Tick { site, run } => self.server_tick(site, run),
            SimEvent::Reconcile { site, run } => self.run_reconcile(site, run),
            SimEvent::WriteTimeout { site, run, vm, number } => {
                self.on_write_result(site, run, (vm, number), TxnOutcome::Unknown)
            }
            SimEvent::WorkDone { site, run, vm, number } => self.finish_vm_work(site, run, vm, number),
            SimEvent::Frozen { site, vm, run, number } => self.on_qmp_stop(site, vm, run, number),
            SimEvent::ThawRequest { site, request } => self.on_thaw_request(site, request),
            SimEvent::LeaseRequest { site, request } => self.on_lease_request(site, request),
            SimEvent::LeaseSet { site, request, done } => self.on_lease_result(site, request, done),
            SimEvent::ThawTimeout { site, vm, run, number } => self.on_thaw_timeout(site, run, vm, number),
            SimEvent::PowersOff { site, vm, attempt } => self.advance_guest_shutdown(site, vm, attempt),
            SimEvent::Control { site, run, term } => self.begin_control_round(site, run, term),
            SimEvent::Plan {
                site,
                run,
                round,
                index,
            } => self.plan_when_applied(site, run, round, index),
            SimEvent::EndRound { site, run, round } => self.finish_control_round(site, run, round),
            SimEvent::SessionRead {
                site,
                run,
                number,
                index,
            } => self.on_session_read(site, run, number, index),
            SimEvent::Lease { site, run, event } => self.on_lease_event(site, run, event),
            SimEvent::StartGuard { site } => self.start_guard(site),
            SimEvent::GuardTick { site, run } => self.guard_tick(site, run),
            SimEvent::GuardKills { site, vm, attempt } => self.on_guard_kill(site, vm, attempt),
            SimEvent::Fence(event) => self.on_fence_event(event),
            SimEvent::FenceAnswer {
                site,
                run,
                number,
                answer,
            } => self.on_fence_answer(site, run, number, answer),
            SimEvent::External(outside) => self.apply_external_event(outside),
        }
    }
}

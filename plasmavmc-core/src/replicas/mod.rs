//! Replicated disks: which host has which data, and which may run the VM.
//!
//! A VM has replicas of its disks on the local disks of several hosts. QEMU runs on one of them, the *primary*, and
//! acknowledges a write only when all replicas *in* the set have it. One record (`ReplicaRecord`) lists the set. Three
//! functions decide everything, each from the record and its caller's observations: [`primary::step`],
//! [`replica::step`], [`leader::step`].
//!
//! ```text
//!          primary: commit, then copy           primary: all written and flushed, then commit
//!     out ----------------------------> copying ----------------------------------------------> in
//!      ^                                                                                         |
//!      +----------------- primary: commit, then take it out of QEMU, then go on -----------------+
//! ```
//!
//! A reboot loses unflushed writes, so membership in the set is tied to the host's boot: a replica is *in sync* if it
//! is `in`, its host's session is open, and the host has not rebooted since. A rebooted replica still has every flushed
//! write. It counts as in sync again by a commit: of its host if no guest needs the other writes, or of the leader if
//! no better replica can run the VM. That is a *cold start*, as after a power cut.
//!
//! These functions neither start nor place VMs. The record only restricts those that do:
//!
//! - `placement` sends a VM only to a host whose replica has every write. The same transaction marks the record as not
//!   live.
//! - `failover::ha` leases a VM while another host has every write, or is about to. Only an HA VM fails over.
//! - A launch waits until the keeper has ended the exports of the files, and marked the record as not live.
//! - `reconcile` lets no guest execute until the keeper has marked the record as live, with the replicas that get its
//!   writes.
//!
//! If no host with the data may run the VM, one of them sends the disks to a host that may: a *handover*. An export of
//! a replica has a number that is never used again, so a late write finds no export. The simulator runs the three
//! functions with `plan` and `reconcile` (`tests/sim/src/world/replicas`), and `cargo xtask prove walk` tests the whole
//! with real guests.
//!
//! Must never: let a guest read a replica that lacks a flushed write, or an acknowledged one except in a cold start;
//! overwrite the only replica that has it; write to a file from two hosts; take the last replica out of the set.

use plasmavmc_types::{
    BootId, DesiredPower, HostId, Placement, Replica, ReplicaEpoch, ReplicaRecord, ReplicaState, ScrubReport, Session,
    VmId, VmRecord, VmSpec,
};
use std::collections::BTreeSet;

use crate::stored::{Entry, Key, SingletonId};
use crate::transaction::Transaction;
use crate::view::{ClusterView, HeartbeatAges, Stored};

pub mod accept;
pub mod damage;
pub mod leader;
pub(crate) mod migration;
pub mod primary;
pub mod record;
pub mod replica;
mod summary;

pub use summary::{describe_replication, join_with_and};

/// The number of replicas needed to survive the loss of a host.
pub const MIN_REPLICAS: usize = 2;

/// A cold start waits this long for a host that may still have the unflushed writes.
pub const COLD_START_AFTER_MS: u64 = 180_000;

/// A replica on a host that has been offline this long is replaced, if another host can take it. A reboot takes less.
pub const REPLACE_REPLICA_AFTER_MS: u64 = 600_000;

/// The stored replication state of one VM.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaSet<'a> {
    pub view: &'a ClusterView,
    pub vm: VmId,
    pub replicas: &'a Stored<ReplicaRecord>,
    pub placement: &'a Stored<Placement>,
    record: Option<&'a VmRecord>,
}

impl<'a> ReplicaSet<'a> {
    /// `None`: the disks of this VM are not replicated.
    pub fn for_vm(view: &'a ClusterView, vm: VmId) -> Option<Self> {
        let vm_view = view.vms.get(&vm)?;
        Some(Self {
            view,
            vm,
            replicas: vm_view.replicas.as_ref()?,
            placement: vm_view.placement.as_ref()?,
            record: vm_view.record.as_ref().map(|record| &record.value),
        })
    }

    /// The host whose QEMU reads the local replica and writes to all.
    pub fn primary(&self) -> HostId {
        self.placement.value.host
    }

    pub fn is_desired_on(&self) -> bool {
        self.record.is_some_and(|record| record.power() == DesiredPower::On)
    }

    pub fn is_deleted(&self) -> bool {
        self.record.is_none_or(VmRecord::is_deleted)
    }

    /// The primary does not have all data yet.
    pub(crate) fn is_restoring(&self) -> bool {
        self.view
            .vms
            .get(&self.vm)
            .is_some_and(|vm| vm.live_restore().is_some())
    }

    pub fn deletes_disks(&self) -> bool {
        self.record.is_some_and(VmRecord::deletes_disks)
    }

    pub fn spec(&self) -> Option<&'a VmSpec> {
        self.record.map(VmRecord::spec)
    }

    /// See [`record::created_spec`].
    pub fn created_spec(&self) -> Option<VmSpec> {
        record::created_spec(self.view.vms.get(&self.vm)?)
    }

    /// The desired number of replicas.
    fn desired_count(&self) -> usize {
        if self.view.vms.get(&self.vm).is_some_and(|vm| vm.is_switching_pools()) {
            return 1;
        }

        self.spec().map_or(MIN_REPLICAS, |spec| spec.replicas as usize)
    }

    /// Says so if the VM is protected, but by fewer replicas than desired.
    pub fn missing_redundancy(&self) -> Option<String> {
        let in_sync = self
            .replicas
            .value
            .replicas
            .keys()
            .filter(|host| self.is_in_sync(**host))
            .count();
        let desired = self.desired_count();
        (MIN_REPLICAS..desired)
            .contains(&in_sync)
            .then(|| format!("only {in_sync} of {desired} replicas are in sync"))
    }

    pub fn replica(&self, host: HostId) -> Option<&'a Replica> {
        self.replicas.value.replicas.get(&host)
    }

    pub fn scrub_report(&self, host: HostId) -> Option<&'a ScrubReport> {
        let report = self
            .view
            .vms
            .get(&self.vm)?
            .restore_points
            .as_ref()?
            .value
            .scrubs
            .get(&host)?;
        (report.replica == Some(self.replica(host)?.id)).then_some(report)
    }

    /// Whether the last scrub has left damage in the replica on this host.
    pub fn is_damaged(&self, host: HostId) -> bool {
        self.scrub_report(host).is_some_and(ScrubReport::has_damage)
    }

    pub(crate) fn is_unreadable(&self, host: HostId) -> bool {
        self.scrub_report(host).is_some_and(|report| report.is_unreadable)
    }

    pub(crate) fn is_member(&self, host: HostId) -> bool {
        self.replica(host).is_some_and(|it| it.state == ReplicaState::InSync)
    }

    /// Whether the replica on a host is good enough to take over the VM, as far as its data goes. A damaged one is, once
    /// the cluster has no better one: the damage may be in a snapshot that the guest does not read.
    pub fn can_run_vm(&self, host: HostId) -> bool {
        let damage = |host| (self.is_unreadable(host), self.is_damaged(host));
        let is_better =
            |(other, _): (HostId, _)| damage(other) < damage(host) && self.view.host_record(other).is_some();
        self.is_member(host) && !self.set_members_except(host).any(is_better)
    }

    /// Whether a replica of the set is left, and is not known to be unreadable.
    pub(crate) fn has_readable_member(&self) -> bool {
        let mut hosts = self.replicas.value.replicas.keys();
        hosts.any(|host| self.is_member(*host) && !self.is_unreadable(*host))
    }

    /// The other hosts whose replicas may have the data for a repair, also if they are out of sync.
    pub fn hosts_with_data_except(&self, host: HostId) -> impl Iterator<Item = HostId> {
        let replicas = self.replicas.value.replicas.iter();
        let whole = replicas.filter(|(_, it)| !it.is_incomplete && it.state != ReplicaState::Diverged);
        whole.map(|(at, _)| *at).filter(move |at| *at != host)
    }

    /// The host that gets the disks, and then the VM, because the primary may not run it.
    pub fn handover(&self) -> Option<HostId> {
        self.replicas.value.handover
    }

    /// Whether the primary has to leave the VM alone until the leader has decided where it starts.
    pub fn awaits_leader(&self) -> bool {
        let primary = self.primary();
        self.handover().is_some() || self.is_member(primary) && !self.is_in_sync(primary) && !self.replicas.value.clean
    }

    /// Whether a resync waits for a host to repair damage. Its replica is dropped only once the new one is in sync, so
    /// waiting for a dead host would leave the VM unprotected for ever.
    pub fn is_worth_waiting_for(&self, host: HostId, heartbeat_ages: &HeartbeatAges) -> bool {
        self.has_open_session(host) || heartbeat_ages.silent_ms(host) < REPLACE_REPLICA_AFTER_MS
    }

    /// Whether a new replica would get damaged data, although that on a host which `counts` may be intact.
    pub fn would_spread_damage(&self, to: HostId, counts: impl Fn(HostId) -> bool) -> bool {
        let mut replicas = self.replicas.value.replicas.iter();
        self.is_damaged(self.primary())
            && self.replica(to).is_some_and(|replica| replica.is_incomplete)
            && replicas.any(|(host, replica)| !replica.is_incomplete && !self.is_damaged(*host) && counts(*host))
    }

    fn host_session(&self, host: HostId) -> Option<&'a Session> {
        let session = self.view.hosts.get(&host)?.session.as_ref()?;
        Some(&session.value)
    }

    pub fn has_open_session(&self, host: HostId) -> bool {
        self.host_session(host).is_some_and(Session::is_open)
    }

    /// The boot that the last session of a host belongs to.
    pub fn boot_id(&self, host: HostId) -> Option<BootId> {
        self.host_session(host).map(|session| session.boot_id)
    }

    /// The other hosts whose replicas are in the set.
    pub fn set_members_except(&self, host: HostId) -> impl Iterator<Item = (HostId, &'a Replica)> {
        let replicas = self.replicas.value.replicas.iter();
        let replicas = replicas.filter(move |(at, replica)| **at != host && replica.state == ReplicaState::InSync);
        replicas.map(|(at, replica)| (*at, replica))
    }

    /// Whether the replica on a host has all writes and is available.
    pub fn is_in_sync(&self, host: HostId) -> bool {
        let is_in = |replica: &Replica| replica.state == ReplicaState::InSync && replica.boot == self.boot_id(host);
        self.has_open_session(host) && self.replica(host).is_some_and(is_in)
    }

    /// Whether the VM is off and all of its writes are flushed on this host, so that a reboot loses nothing.
    pub fn was_closed_cleanly(&self, host: HostId) -> bool {
        let record = &self.replicas.value;
        record.clean && !record.live && self.is_member(host)
    }

    /// Whether the VM stays off after its QEMU was killed. Its replicas may differ in the last writes, so they cannot be
    /// sealed together or compared.
    pub(crate) fn was_left_unclean(&self) -> bool {
        let record = &self.replicas.value;
        !record.clean && !record.live && !self.is_desired_on()
    }

    /// The hosts with in-sync replicas, except `host`.
    pub(crate) fn in_sync_except(&self, host: HostId) -> impl Iterator<Item = HostId> {
        self.set_members_except(host)
            .map(|(at, _)| at)
            .filter(|at| self.is_in_sync(*at))
    }

    /// The other replicas that equal the primary's while its guest is paused or off, with the epochs of their exports.
    pub fn identical_replicas(&self, primary: HostId, is_off: bool) -> Vec<(HostId, ReplicaEpoch)> {
        let record = &self.replicas.value;
        let are_identical = self.primary() == primary && if is_off { record.clean } else { record.live };
        let others = self
            .set_members_except(primary)
            .filter(|(host, _)| are_identical && self.is_in_sync(*host));
        others.map(|(host, replica)| (host, replica.export)).collect()
    }

    /// Whether one host may change the replica on another.
    pub fn replicates(&self, from: HostId, to: HostId) -> bool {
        let is_written = |replica: &Replica| {
            matches!(replica.state, ReplicaState::InSync | ReplicaState::Syncing) && !replica.is_surplus
        };
        from == self.primary() && from != to && !self.is_deleted() && self.replica(to).is_some_and(is_written)
    }

    /// Whether another host is in sync, or is about to be.
    pub fn has_standby(&self, host: HostId) -> bool {
        self.replicas.value.replicas.iter().any(|(at, replica)| {
            let is_joining =
                replica.state == ReplicaState::Syncing && replica.boot.is_some() && self.has_open_session(*at);
            *at != host && (replica.state == ReplicaState::InSync || is_joining && !replica.is_surplus)
        })
    }

    /// The hosts that have sent a heartbeat since the record was written, and still do.
    pub fn hosts_alive_since_change(&self, heartbeat_ages: &HeartbeatAges) -> BTreeSet<HostId> {
        let hosts = self.view.hosts.iter().filter(|(id, host)| {
            let is_newer = host
                .heartbeat
                .as_ref()
                .is_some_and(|last| last.revision > self.replicas.revision);
            is_newer && !heartbeat_ages.is_suspect(**id, &self.view.timings())
        });
        hosts.map(|(id, _)| *id).collect()
    }

    /// The hosts that a cold start still waits for: they do not answer, but may have the unflushed writes in their cache.
    pub fn awaited_hosts(&self, heartbeat_ages: &HeartbeatAges) -> Vec<HostId> {
        let is_awaited = |host: &HostId| {
            let has_cache = self.replica(*host).is_some_and(|it| it.boot == self.boot_id(*host));
            let is_silent = !self.has_open_session(*host) || heartbeat_ages.is_suspect(*host, &self.view.timings());
            has_cache && is_silent && heartbeat_ages.silent_ms(*host) < COLD_START_AFTER_MS
        };
        let hosts = self.replicas.value.replicas.keys().copied();
        hosts.filter(|host| self.is_member(*host)).filter(is_awaited).collect()
    }

    /// Counts a member of the set as in sync under the current boot of its host, without its unflushed writes.
    fn accept_reboot(&self, next: &mut ReplicaRecord, host: HostId) -> Option<()> {
        let replica = next.replicas.get_mut(&host)?;
        replica.boot = self.boot_id(host);
        if !self.predates_recovery(replica) {
            replica.export = next.epoch;
        }
        Some(())
    }

    /// How often the cluster was recovered from the loss of its majority.
    fn recovery_generation(&self) -> u32 {
        let config = self.view.config.get(&SingletonId);
        config.map_or(0, |config| config.value.recovery.generation)
    }

    /// The record with the next epoch, to be changed and committed. `None`: the epochs are exhausted.
    pub(crate) fn next_record(&self) -> Option<ReplicaRecord> {
        Some(ReplicaRecord {
            epoch: self.next_epoch()?,
            ..self.replicas.value.clone()
        })
    }

    /// Whether the cluster was recovered since the replica's last export. It may then be newer than the record says.
    pub(crate) fn predates_recovery(&self, replica: &Replica) -> bool {
        replica.export < ReplicaEpoch::generation_floor(self.recovery_generation())
    }

    /// Invalidates a resync in progress, because the primary's disks change without it.
    fn restart_resync(&self, replica: &mut Replica, epoch: ReplicaEpoch) {
        if replica.state == ReplicaState::Syncing && !self.predates_recovery(replica) {
            replica.export = epoch;
        }
    }

    fn next_epoch(&self) -> Option<ReplicaEpoch> {
        self.replicas.value.epoch.next_in_generation(self.recovery_generation())
    }

    /// Writes the record, unless it or the placement has changed since it was read. The record of a deleted VM is
    /// deleted with its last replica.
    fn write_record(&self, next: ReplicaRecord) -> Transaction {
        self.write_record_with(Transaction::new(), next)
    }

    pub(crate) fn write_record_with(&self, write: Transaction, next: ReplicaRecord) -> Transaction {
        let key = Key::Replicas(self.vm);
        let write = write
            .expect(key.clone(), self.replicas.revision)
            .expect(Key::Placement(self.vm), self.placement.revision);
        if next.replicas.is_empty() && self.is_deleted() {
            write.delete(key)
        } else {
            write.put(Entry::Replicas(self.vm, next))
        }
    }

    /// Nothing is written if one of these hosts has lost its session or opened another one.
    pub(crate) fn expect_sessions(&self, write: Transaction, hosts: impl IntoIterator<Item = HostId>) -> Transaction {
        hosts.into_iter().fold(write, |write, host| {
            let key = Key::Session(host);
            let revision = self.view.revision_of(&key);
            write.expect(key, revision)
        })
    }

    /// Makes a host the primary, with a new incarnation that invalidates every earlier QEMU.
    fn set_primary(&self, host: HostId, write: Transaction) -> Option<Transaction> {
        let next = self
            .placement
            .value
            .next_in_generation(self.recovery_generation(), host)?;
        Some(write.put(Entry::Placement(self.vm, next)))
    }
}

/// Returns the replica's entry after it has left the set.
fn mark_out_of_sync(replica: &Replica, now_ms: u64) -> Replica {
    Replica {
        state: ReplicaState::OutOfSync,
        is_incomplete: false,
        left_at_ms: now_ms,
        ..*replica
    }
}

/// Whether a surplus replica is kept until this host writes a heartbeat: see [`ReplicaSet::hosts_alive_since_change`].
pub(crate) fn awaits_heartbeat(view: &ClusterView, host: HostId) -> bool {
    let written = view.revision_of(&Key::Heartbeat(host));
    let records = view.vms.values().filter_map(|vm| vm.replicas.as_ref());
    records.filter(|record| record.revision > written).any(|record| {
        let replicas = &record.value.replicas;
        replicas.contains_key(&host) && replicas.values().any(|replica| replica.is_surplus)
    })
}

#[cfg(test)]
mod tests;

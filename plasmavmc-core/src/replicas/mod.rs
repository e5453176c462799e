//! Replicated disks: which host has which bytes, and who may go on with them.
//!
//! A VM has copies of its disks on plain disks of several hosts. QEMU runs on one of them, the *owner*, and answers the
//! guest only when all copies *in* the set have a write. One record ([`Copies`]) names the set. Three functions decide
//! everything, each from the record and what its caller sees: [`owner::step`], [`replica::step`], [`leader::step`].
//!
//! ```text
//!            owner: commit, then copy             owner: all written and flushed, then commit
//!     out ----------------------------> copying ----------------------------------------------> in
//!      ^                                                                                         |
//!      +------------------- owner: commit, then take it out of QEMU, then go on -----------------+
//! ```
//!
//! What was not flushed is gone when a host reboots. So being in the set is bound to the boot of the copy's host: a copy
//! is *there* if it is `in`, its host's session is open, and the host has not rebooted since.
//!
//! Must never: let a guest read a copy that lacks a write which the guest knows to be done; overwrite the only copy that
//! has it; write to a file from two hosts.

use plasmavmc_types::{
    BootId, Copies, CopiesEpoch, Copy, CopyState, HostId, Placement, PowerWanted, Session, VmId, VmRecord, VmSpec,
};
use std::collections::BTreeSet;

use crate::stored::{Entry, Key, TheCluster};
use crate::transaction::Transaction;
use crate::view::{ClusterView, Heard, Stored};

pub mod accept;
pub mod leader;
pub(crate) mod migration;
pub mod owner;
pub mod record;
pub mod replica;
mod told;

pub use told::told;

/// How many copies it takes to survive the loss of a host.
pub const COPIES: usize = 2;

/// A copy whose host has rebooted has everything that was flushed. It may start the VM, as after a power cut, if no better
/// one can come back, or none has in this time.
pub const COLD_START_AFTER_MS: u64 = 180_000;

/// What the store says about the disks of one VM.
#[derive(Debug, Clone, Copy)]
pub struct Known<'a> {
    pub view: &'a ClusterView,
    pub vm: VmId,
    pub copies: &'a Stored<Copies>,
    pub placement: &'a Stored<Placement>,
    record: Option<&'a VmRecord>,
}

impl<'a> Known<'a> {
    /// `None`: the disks of this VM are not replicated.
    pub fn of(view: &'a ClusterView, vm: VmId) -> Option<Self> {
        let known = view.vms.get(&vm)?;
        Some(Self {
            view,
            vm,
            copies: known.copies.as_ref()?,
            placement: known.placement.as_ref()?,
            record: known.record.as_ref().map(|record| &record.value),
        })
    }

    /// The host whose QEMU reads its own copy and writes to all.
    pub fn owner(&self) -> HostId {
        self.placement.value.host
    }

    pub fn is_on(&self) -> bool {
        self.record.is_some_and(|record| record.power() == PowerWanted::On)
    }

    pub fn is_deleted(&self) -> bool {
        self.record.is_none_or(VmRecord::is_deleted)
    }

    fn gives_up_disks(&self) -> bool {
        self.record.is_some_and(VmRecord::gives_up_disks)
    }

    pub fn spec(&self) -> Option<&'a VmSpec> {
        self.record.map(VmRecord::spec)
    }

    /// How many copies the VM is to have.
    fn wanted(&self) -> usize {
        self.spec().map_or(COPIES, |spec| spec.copies as usize)
    }

    pub fn copy(&self, host: HostId) -> Option<&'a Copy> {
        self.copies.value.copies.get(&host)
    }

    fn session(&self, host: HostId) -> Option<&'a Session> {
        let session = self.view.hosts.get(&host)?.session.as_ref()?;
        Some(&session.value)
    }

    pub fn is_open(&self, host: HostId) -> bool {
        self.session(host).is_some_and(Session::is_open)
    }

    /// The boot that the last session of a host belongs to.
    pub fn boot(&self, host: HostId) -> Option<BootId> {
        self.session(host).map(|session| session.boot_id)
    }

    /// The other hosts whose copies are in the set.
    pub fn in_set_except(&self, host: HostId) -> impl Iterator<Item = (HostId, &'a Copy)> {
        let copies = self.copies.value.copies.iter();
        let copies = copies.filter(move |(at, copy)| **at != host && copy.state == CopyState::In);
        copies.map(|(at, copy)| (*at, copy))
    }

    /// Whether the copy of a host has everything, and can be used now.
    pub fn is_there(&self, host: HostId) -> bool {
        let is_in = |copy: &Copy| copy.state == CopyState::In && copy.boot == self.boot(host);
        self.is_open(host) && self.copy(host).is_some_and(is_in)
    }

    /// The hosts whose copies are there, except one.
    fn there_except(&self, host: HostId) -> impl Iterator<Item = HostId> {
        self.in_set_except(host)
            .map(|(at, _)| at)
            .filter(|at| self.is_there(*at))
    }

    /// Whether another host than this one has everything, or is about to.
    pub fn has_standby(&self, host: HostId) -> bool {
        self.copies.value.copies.iter().any(|(at, copy)| {
            let is_joining = copy.state == CopyState::Copying && copy.boot.is_some() && self.is_open(*at);
            *at != host && (copy.state == CopyState::In || is_joining && !copy.drop)
        })
    }

    /// The hosts that have sent a heartbeat since the record was written, and still do.
    pub fn hosts_alive_since_change(&self, heard: &Heard) -> BTreeSet<HostId> {
        let hosts = self.view.hosts.iter().filter(|(id, host)| {
            let is_newer = host
                .heartbeat
                .as_ref()
                .is_some_and(|last| last.revision > self.copies.revision);
            is_newer && !heard.is_doubtful(**id, &self.view.timings())
        });
        hosts.map(|(id, _)| *id).collect()
    }

    /// For how long all hosts of the set that are away have been silent.
    pub fn nobody_there_ms(&self, heard: &Heard) -> u64 {
        let copies = self.copies.value.copies.iter();
        let away = copies.filter(|(host, copy)| copy.state == CopyState::In && !self.is_open(**host));
        away.map(|(host, _)| heard.silent_ms(*host)).min().unwrap_or_default()
    }

    /// Whether a copy that is `in`, but whose host has rebooted, is the best one that can be had.
    fn is_cold(&self, nobody_there_ms: u64) -> bool {
        let in_set = || {
            self.copies
                .value
                .copies
                .iter()
                .filter(|(_, copy)| copy.state == CopyState::In)
        };
        // A host that is in contact again after a reboot has lost its cache. One that is away may still have it.
        let are_all_back = in_set().all(|(host, _)| self.is_open(*host));
        let is_any_there = in_set().any(|(host, _)| self.is_there(*host));
        !is_any_there && (are_all_back || nobody_there_ms >= COLD_START_AFTER_MS)
    }

    /// How often the cluster was recovered from the loss of its majority.
    fn generation(&self) -> u32 {
        let config = self.view.config.get(&TheCluster);
        config.map_or(0, |config| config.value.recovery.generation)
    }

    /// The record with the next epoch, to be changed and committed. `None`: there are no more numbers.
    fn next(&self) -> Option<Copies> {
        Some(Copies {
            epoch: self.next_epoch()?,
            ..self.copies.value.clone()
        })
    }

    fn next_epoch(&self) -> Option<CopiesEpoch> {
        self.copies.value.epoch.next_in(self.generation())
    }

    /// Writes the record, unless it or the placement has changed since it was read. The record of a deleted VM goes with
    /// its last copy.
    fn commit(&self, next: Copies) -> Transaction {
        self.commit_with(Transaction::new(), next)
    }

    fn commit_with(&self, write: Transaction, next: Copies) -> Transaction {
        let key = Key::Copies(self.vm);
        let write = write
            .expect(key.clone(), self.copies.revision)
            .expect(Key::Placement(self.vm), self.placement.revision);
        if next.copies.is_empty() && self.is_deleted() {
            write.delete(key)
        } else {
            write.put(Entry::Copies(self.vm, next))
        }
    }

    /// Nothing is written if one of these hosts has lost its session or opened another one.
    fn expect_sessions(&self, write: Transaction, hosts: impl IntoIterator<Item = HostId>) -> Transaction {
        hosts.into_iter().fold(write, |write, host| {
            let key = Key::Session(host);
            let revision = self.view.revision_of(&key);
            write.expect(key, revision)
        })
    }

    /// Makes a host the owner, with a new incarnation: whatever QEMU was started before has lost the VM.
    fn give_to(&self, host: HostId, write: Transaction) -> Option<Transaction> {
        let next = self.placement.value.next_in(self.generation(), host)?;
        Some(write.put(Entry::Placement(self.vm, next)))
    }
}

/// The copy as it is when it leaves the set.
fn left(copy: &Copy, full: bool, now_ms: u64) -> Copy {
    Copy {
        state: CopyState::Out,
        full,
        left_at_ms: now_ms,
        ..*copy
    }
}

#[cfg(test)]
mod tests;

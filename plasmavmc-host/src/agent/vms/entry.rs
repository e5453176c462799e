//! The local state of one VM, which only this process knows.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::reconcile::{
    Doing, Holding as Lease, LaunchFailure, Local, Machine as Seen, Outcome, Sending, Unchanged,
};
use plasmavmc_core::room::Room;
use plasmavmc_disks::pools::storage::{Place, Storage};
use plasmavmc_disks::replicas::Presence;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_types::{AttemptId, Generation, OperationId, QemuProcess, Usage, VmSpec, Volume};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use uuid::Uuid;

use super::guest::GuestSeen;
use super::observe::observe;
use super::ready::Ready;

/// A machine on this host, or what is known of one that ended while no server was running.
#[derive(Debug)]
pub struct Holding {
    pub machine: Option<Machine>,
    pub seen: Seen,
    pub process: Option<QemuProcess>,
    pub guest: GuestSeen,
    pub ready: Ready,
    /// Its guest has to stay paused until it is resumed for the first time.
    pub held_back: bool,
    /// The task that watches its state.
    pub watching: Option<AbortHandle>,
    /// The task that checks its guest agent.
    pub asking: Option<AbortHandle>,
}

impl Holding {
    /// Reads the state of the machine again.
    pub fn refresh(&mut self) {
        if let Some(machine) = &self.machine {
            self.seen = Seen {
                ready: self.ready.known.clone(),
                ..observe(machine, self.process, &self.guest, self.held_back)
            };
        }
    }
}

impl Drop for Holding {
    fn drop(&mut self) {
        let followers = [&self.watching, &self.asking];
        followers.into_iter().flatten().for_each(AbortHandle::abort);
    }
}

/// Work in progress. Its number distinguishes it from earlier work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnderWay {
    pub doing: Doing,
    pub number: u64,
}

#[derive(Debug)]
pub struct Entry {
    pub holding: Option<Holding>,
    pub left_alone: Option<String>,
    pub under_way: Option<UnderWay>,
    /// A freeze, a thaw or a change of the lease that is in progress, beside other work.
    pub lease_work: Option<(Lease, u64)>,
    /// The number of the pending transaction.
    pub writing: Option<u64>,
    /// The revision of the status that this transaction expects.
    pub compares_status: u64,
    /// The highest such revision among transactions whose outcome is unknown.
    pub unsettled_status: u64,
    /// The guard was asked to change whether the VM is leased, and has not confirmed it.
    pub lease_unsure: bool,
    /// The guard is not asked again before this time, because it or the storage of a claim failed.
    pub lease_rests_until: Option<Instant>,
    pub claimed: Option<AttemptId>,
    /// The last launched attempt has to stay paused until it is resumed.
    pub starts_paused: bool,
    pub launch_failed: Option<LaunchFailure>,
    /// The directories that hold the files of the last launched attempt.
    pub places: Vec<Place>,
    /// Its volumes, if this process has created or removed some for this attempt.
    pub volumes: Option<(AttemptId, BTreeSet<Volume>)>,
    /// The device changes of a generation that could not be made.
    pub unchanged: Option<(Generation, Vec<Unchanged>)>,
    pub taken: Option<OperationId>,
    pub outcome: Option<Outcome>,
    pub receives: Option<AttemptId>,
    pub sending: Option<(OperationId, Sending)>,
    pub new_attempt: AttemptId,
    pub seen_revision: u64,
    /// The store has no record of the VM.
    pub is_orphan: bool,
    /// The resources that it uses on this host while it runs.
    pub size: Usage,
    /// When to check the VM again if nothing changes.
    pub due: Option<Instant>,
    /// No new attempt before this time, because the last one failed.
    pub rests_until: Option<Instant>,
    /// The number of failures in a row.
    pub failures: u32,
    /// If the VM has to wait for free space again, it is not resumed before this time.
    pub goes_on_after: Option<Instant>,
}

impl Default for Entry {
    fn default() -> Self {
        Self {
            holding: None,
            left_alone: None,
            under_way: None,
            lease_work: None,
            writing: None,
            compares_status: 0,
            unsettled_status: 0,
            lease_unsure: false,
            lease_rests_until: None,
            claimed: None,
            starts_paused: false,
            launch_failed: None,
            places: Vec::new(),
            volumes: None,
            unchanged: None,
            taken: None,
            outcome: None,
            receives: None,
            sending: None,
            new_attempt: fresh_attempt(),
            seen_revision: 0,
            is_orphan: false,
            size: Usage::default(),
            due: None,
            rests_until: None,
            failures: 0,
            goes_on_after: None,
        }
    }
}

pub fn fresh_attempt() -> AttemptId {
    AttemptId::from_uuid(Uuid::new_v4())
}

impl Entry {
    /// The local state, in the form that decisions use.
    pub fn local(&self, storage: &Storage, room: Room) -> Local {
        Local {
            machine: self.holding.as_ref().map(|holding| holding.seen.clone()),
            left_alone: self.left_alone.clone(),
            doing: self.under_way.map(|under_way| under_way.doing),
            holding: self.lease_work.map(|(holding, _)| holding),
            is_writing: self.writing.is_some(),
            claimed: self.claimed,
            launch_failed: self.launch_failed.clone(),
            is_storage_silent: self.launch_failed.is_some() && storage.is_silent(&self.places),
            room,
            volumes: self.volumes.clone(),
            unchanged: self.unchanged.clone(),
            taken: self.taken,
            outcome: self.outcome.clone(),
            receives: self.receives,
            sending: self.sending.clone(),
            lease_unsure: self.lease_unsure,
            unsettled_status: self.unsettled_status,
            new_attempt: self.new_attempt,
            seen_revision: self.seen_revision,
        }
    }

    /// Whether nothing of the VM is on this host, so that the stored state is complete.
    pub fn is_idle(&self) -> bool {
        self.holding.is_none() && self.left_alone.is_none() && self.under_way.is_none() && self.writing.is_none()
    }

    pub fn presence(&self) -> Presence {
        match self.holding.as_ref().and_then(|holding| holding.machine.clone()) {
            Some(machine) => Presence::Present(machine),
            None if self.left_alone.is_some() => Presence::Unknown,
            None => Presence::Absent,
        }
    }

    /// The machine of an attempt.
    pub fn machine_of(&self, attempt: AttemptId) -> Option<&Machine> {
        let machine = self.holding.as_ref()?.machine.as_ref()?;
        (machine.key().attempt == attempt).then_some(machine)
    }

    /// Marks the work with this number as ended. Returns false if newer work has replaced it.
    pub fn ended(&mut self, number: u64) -> bool {
        let is_it = self.under_way.is_some_and(|under_way| under_way.number == number);
        if is_it {
            self.under_way = None;
        }
        is_it
    }
}

/// The resources that a VM with this specification uses.
pub fn size_of(spec: &VmSpec) -> Usage {
    Usage {
        vms: 1,
        vcpus: spec.vcpus,
        memory_mb: spec.memory_mb,
    }
}

/// The resources that all live machines use together.
pub fn usage_of<'a>(entries: impl Iterator<Item = &'a Entry>) -> Usage {
    let living = entries.filter(|entry| entry.holding.as_ref().is_some_and(|holding| holding.machine.is_some()));
    living.fold(Usage::default(), |sum, entry| Usage {
        vms: sum.vms.saturating_add(1),
        vcpus: sum.vcpus.saturating_add(entry.size.vcpus),
        memory_mb: sum.memory_mb.saturating_add(entry.size.memory_mb),
    })
}

pub type Entries = BTreeMap<plasmavmc_types::VmId, Entry>;

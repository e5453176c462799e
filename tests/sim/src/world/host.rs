//! One host: its true state, independent of what any component believes.
//!
//! ```text
//!   power -- boot -- server (dies alone; contains the store's member, the host agent, and perhaps the controller)
//!                 -- guard  (dies alone: its leased QEMUs then stop)
//!                 -- QEMUs  (outlive both)
//! ```
//! Must never happen: a QEMU that reports a false state.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::failover::uptimes::Uptimes;
use plasmavmc_core::reconcile::{Doing, Holding, LaunchFailure, Local, Observed, Outcome, Sending};
use plasmavmc_core::session::{HostSession, Rights, Step};
use plasmavmc_guard::deadman::Deadman;
use plasmavmc_types::{
    AttemptId, BootId, Epoch, Exit, HostId, Incarnation, InstanceNonce, OperationId, PauseCause, VmId, Volume,
};

use crate::world::replicas::{Keeper, StartApproval, Storage};

/// A clock with its own rate and offset.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    pub offset_ms: u64,
    pub rate_ppm: u64,
}

impl Clock {
    pub fn at(self, now_ms: u64) -> u64 {
        self.offset_ms + now_ms * self.rate_ppm / 1_000_000
    }

    /// The real time that passes while this clock advances by `local_ms`, rounded up.
    pub fn real(self, local_ms: u64) -> u64 {
        (local_ms * 1_000_000).div_ceil(self.rate_ppm.max(1))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Run {
    Prelaunch,
    /// It waits for the memory of a migration, or has it. It holds no lock.
    Incoming {
        has_memory: bool,
    },
    /// It has sent its memory, and given up its locks.
    Sent,
    Running,
    Paused(PauseCause),
    /// Its guest has powered off, but it still holds its locks.
    Shutdown,
    Gone(Exit),
}

/// A process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Qemu {
    pub attempt: AttemptId,
    pub incarnation: Incarnation,
    pub leased: bool,
    /// The number of the guard's last order about the lease.
    pub lease_order: u64,
    pub run: Run,
    /// Process state T: only SIGCONT from a guard ends it.
    pub stopped: bool,
    /// The server has paused it because of the lease.
    pub freeze_mark: bool,
    /// It has a disk in the shared pool, and holds its lock.
    pub shared: bool,
    pub pid: u32,
    /// Which state of the guest it has. A guest that boots, or goes on after its memory was sent, gets a higher one.
    pub memory: u64,
    /// The time of the guest's last boot, in real time, and whether its agent is silent.
    pub booted_ms: u64,
    pub agent_is_silent: bool,
    /// The QMP monitor does not answer.
    pub monitor_is_silent: bool,
}

/// How long after its boot a guest's agent starts to answer.
const AGENT_COMES_MS: u64 = 2000;

impl Qemu {
    pub fn lives(&self) -> bool {
        !matches!(self.run, Run::Gone(_))
    }

    pub fn has_lock(&self) -> bool {
        self.shared && !matches!(self.run, Run::Gone(_) | Run::Incoming { .. } | Run::Sent)
    }

    pub fn executes(&self) -> bool {
        self.run == Run::Running && !self.stopped
    }

    pub fn agent_answers(&self, now_ms: u64) -> bool {
        self.executes() && !self.agent_is_silent && now_ms >= self.booted_ms + AGENT_COMES_MS
    }

    /// The state that the host agent sees.
    pub fn observed(&self) -> Observed {
        match self.run {
            Run::Gone(how) => Observed::Gone(how),
            _ if self.stopped => Observed::Frozen,
            _ if self.monitor_is_silent => Observed::Unreachable,
            Run::Prelaunch | Run::Incoming { has_memory: false } => Observed::Prepared,
            Run::Incoming { has_memory: true } => Observed::Paused(PauseCause::Asked),
            Run::Paused(_) | Run::Sent if self.freeze_mark => Observed::Frozen,
            Run::Running | Run::Sent => Observed::Running,
            Run::Paused(cause) => Observed::Paused(cause),
            Run::Shutdown => Observed::PoweredOff,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Guard {
    pub life: u64,
    pub deadman: Deadman,
    /// The VMs that it controls by the lease.
    pub leased: BTreeSet<VmId>,
    pub ticking: bool,
}

/// A server's contact with the cluster.
#[derive(Debug, Clone)]
pub struct Contact {
    /// The real code.
    pub session: HostSession,
    /// Its last instruction, and the number of the event that ends it.
    pub step: Step,
    pub awaits: u64,
    /// The rights that the server uses: those of the session, unless a break changes them.
    pub rights: Rights,
    /// The applied index at the last heartbeat that counted, and at the last one of the previous session.
    pub known_index: usize,
    pub index_before: usize,
}

/// A running action on a machine.
#[derive(Debug, Clone, PartialEq)]
pub enum Work {
    Launch {
        attempt: AttemptId,
        incarnation: Incarnation,
        leased: bool,
        shared: bool,
        /// For the memory of a migration.
        receives: bool,
    },
    Send(plasmavmc_types::Migration),
    /// Lets a guest go on after a migration, at its destination or at its source.
    GoOn {
        attempt: AttemptId,
    },
    /// Creates or deletes volumes; this is the resulting list.
    Disks {
        attempt: AttemptId,
        volumes: BTreeSet<Volume>,
    },
    Cont {
        attempt: AttemptId,
    },
    /// Pauses or continues the guest.
    Hold {
        attempt: AttemptId,
        goes_on: bool,
    },
    Kill {
        attempt: AttemptId,
    },
    Order {
        ordered: Box<plasmavmc_core::reconcile::Ordered>,
        /// The agent did not answer.
        is_refused: bool,
    },
    Leave,
    Clear,
}

/// What a server knows about one VM.
#[derive(Debug, Clone)]
pub struct Entry {
    pub has_machine: Option<AttemptId>,
    /// The existing process could not be adopted.
    pub left_alone: bool,
    pub doing: Option<(Doing, u64)>,
    pub work: Option<Work>,
    pub approval: StartApproval,
    pub holding: Option<(Holding, u64)>,
    pub thawing: Option<(Incarnation, Epoch, AttemptId)>,
    pub writing: Option<u64>,
    /// Whether the guard controls the machine by the lease, according to this server.
    pub knows_leased: bool,
    pub lease_unsure: bool,
    /// The revision of the status that its transaction compares, and the highest such revision whose outcome is
    /// unknown.
    pub compares_status: u64,
    pub unsettled_status: u64,
    pub claimed: Option<AttemptId>,
    pub launch_failed: Option<LaunchFailure>,
    pub volumes: Option<(AttemptId, BTreeSet<Volume>)>,
    pub taken: Option<OperationId>,
    pub outcome: Option<Outcome>,
    pub receives: Option<AttemptId>,
    pub sending: Option<(OperationId, Sending)>,
    pub new_attempt: AttemptId,
    pub seen_revision: u64,
    pub rests_until: u64,
    pub failures: u32,
}

impl Entry {
    pub fn new(new_attempt: AttemptId) -> Self {
        let empty = Local::empty(new_attempt);
        Self {
            has_machine: None,
            left_alone: false,
            doing: None,
            work: None,
            approval: StartApproval::Granted,
            holding: None,
            thawing: None,
            writing: None,
            knows_leased: false,
            lease_unsure: false,
            compares_status: 0,
            unsettled_status: 0,
            claimed: empty.claimed,
            launch_failed: None,
            volumes: None,
            taken: None,
            outcome: None,
            receives: None,
            sending: None,
            new_attempt,
            seen_revision: 0,
            rests_until: 0,
            failures: 0,
        }
    }

    pub fn is_idle(&self) -> bool {
        let has_nothing = self.has_machine.is_none() && !self.left_alone;
        has_nothing && self.doing.is_none() && self.writing.is_none() && self.holding.is_none()
    }
}

/// The process `plasmavmc-server`.
#[derive(Debug, Clone)]
pub struct Server {
    pub life: u64,
    /// In real time.
    pub began_ms: u64,
    /// The revision since which it has received every commit, and when it learned that, by its own clock.
    pub listens: Option<(u64, u64)>,
    /// What other members report about the same, while this one leads.
    pub uptimes: Uptimes,
    /// The view is up to date, and running VMs are adopted.
    pub ready: bool,
    /// The index of the last applied commit, and of the last one sent to it.
    pub applied: usize,
    pub apply_until: usize,
    pub heard: BTreeMap<HostId, u64>,
    pub last_applied_ms: u64,
    pub flowing_since_ms: u64,
    pub quorum_ms: Option<u64>,
    /// The term in which it believes to be the leader, and since when.
    pub leads: Option<(u64, u64)>,
    pub contact: Contact,
    pub entries: BTreeMap<VmId, Entry>,
    pub keepers: BTreeMap<VmId, Keeper>,
    pub looks_at: Option<u64>,
    /// The current round of the controller, and the number of missing answers.
    pub round: u64,
    pub round_waits: usize,
    pub in_round: bool,
    /// The time of the controller's next pass, and whether something has changed since the last one.
    pub controls_at: Option<u64>,
    pub control_due: bool,
}

#[derive(Debug, Clone)]
pub struct Site {
    pub index: usize,
    pub host: HostId,
    pub name: String,
    pub witness: bool,
    pub voter: bool,
    pub is_clone: bool,
    pub memory_mb: u64,
    pub shared_pool: bool,
    /// Its pools are full.
    pub is_full: bool,
    pub wall_skew_ms: u64,
    pub powered: bool,
    pub paused: bool,
    pub clock: Clock,
    pub instance: InstanceNonce,
    pub boot: BootId,
    /// Earlier boots of this machine.
    pub past: Vec<(InstanceNonce, BootId)>,
    pub server: Option<Server>,
    pub guard: Option<Guard>,
    /// Since when there is no guard, by the host's clock, and whether none can be started.
    pub guard_gone_ms: Option<u64>,
    pub guard_broken: bool,
    /// The guard does nothing before this time, even if something is due.
    pub guard_held_ms: u64,
    /// Since when the host is suspended, by its clock.
    pub suspended_ms: Option<u64>,
    pub qemus: BTreeMap<VmId, Qemu>,
    pub storage: Storage,
    /// The last index that the member has applied and stored on its disk.
    pub applied: usize,
    /// The last index of the log on its disk, and the one at the time when the disk was copied.
    pub synced: usize,
    pub copy: Option<usize>,
    /// Its disk was set back to an old copy: it does nothing until it gets the data from the others.
    pub awaits_seed: bool,
    /// When it last heard from a leader, in real time.
    pub leader_heard_ms: u64,
    pub patience_ms: u64,
    /// Its slow disk delays every commit that it leads by this time.
    pub slow_ms: u64,
    /// It applies commits later by this time.
    pub lag_ms: u64,
    pub read_only: bool,
}

impl Site {
    pub fn is_up(&self) -> bool {
        self.powered && !self.paused && self.server.is_some()
    }

    pub fn server_of(&mut self, life: u64) -> Option<&mut Server> {
        self.server.as_mut().filter(|server| server.life == life)
    }

    pub fn executes(&self, vm: VmId) -> bool {
        self.powered && !self.paused && self.qemus.get(&vm).is_some_and(Qemu::executes)
    }

    pub fn living(&self, vm: VmId) -> Option<&Qemu> {
        self.qemus.get(&vm).filter(|qemu| qemu.lives())
    }
}

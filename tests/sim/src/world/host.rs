//! One host: its true state, independent of what any component believes.
//!
//! ```text
//!   power -- boot -- server (dies alone; contains the store's member, the host agent, and perhaps the controller)
//!                 -- guard  (dies alone: its leased QEMUs then stop)
//!                 -- QEMUs  (outlive both)
//! ```
//! Must never happen: a QEMU that reports a false state.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::leases::{LeaseStatus, Leases};
use plasmavmc_core::quorum::VoterSet;
use plasmavmc_core::reconcile::{
    CommandOutcome, LaunchFailure, LeaseActivity, LocalVmState, MachineActivity, MachinePhase, MemoryTransferState,
};
use plasmavmc_core::session::{HostRights, HostSession};
use plasmavmc_guard::deadman::Deadman;
use plasmavmc_types::{
    AttemptId, BootId, Epoch, HostId, Incarnation, InstanceNonce, OperationId, PauseCause, QemuExit, Usage, VmId,
    Volume,
};

use crate::world::fences::{CephOperation, CephStage, Revoker};
use crate::world::replicas::{Keeper, StartApproval, Storage};

/// A clock with its own rate and offset.
#[derive(Debug, Clone, Copy)]
pub struct HostClock {
    pub offset_ms: u64,
    pub rate_ppm: u64,
}

impl HostClock {
    pub fn local_ms_at(self, now_ms: u64) -> u64 {
        self.offset_ms + now_ms * self.rate_ppm / 1_000_000
    }

    /// The real time that passes while this clock advances by `local_ms`, rounded up.
    pub fn to_real_ms(self, local_ms: u64) -> u64 {
        (local_ms * 1_000_000).div_ceil(self.rate_ppm.max(1))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimRunState {
    Prelaunch,
    /// It waits for the memory of a migration, or has it. It holds no lock.
    Incoming {
        has_memory: bool,
    },
    /// It has sent its memory, and given up its locks.
    PostMigrate,
    Running,
    Paused(PauseCause),
    /// Its guest has powered off, but it still holds its locks.
    Shutdown,
    Gone(QemuExit),
}

/// A process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SimQemu {
    pub attempt: AttemptId,
    pub incarnation: Incarnation,
    pub leased: bool,
    /// The number of the last lease request that the guard executed.
    pub last_lease_request: u64,
    pub run: SimRunState,
    /// Process state T: only SIGCONT from a guard ends it.
    pub stopped: bool,
    /// The server has paused it because of the lease.
    pub freeze_mark: bool,
    /// It has a disk in the shared pool, and holds its lock.
    pub shared: bool,
    /// It is on Ceph's blocklist, or has lost its locks on the NFS server.
    pub is_cut_off: bool,
    pub pid: u32,
    /// The version of the guest's state. It increases when the guest boots, or resumes after its memory was sent.
    pub memory_version: u64,
    /// The time of the guest's last boot, in real time, and whether its agent is silent.
    pub booted_ms: u64,
    pub agent_is_silent: bool,
    /// The QMP monitor does not answer.
    pub monitor_is_silent: bool,
}

/// How long after its boot a guest's agent starts to answer.
const AGENT_STARTUP_MS: u64 = 2000;

impl SimQemu {
    pub fn is_alive(&self) -> bool {
        !matches!(self.run, SimRunState::Gone(_))
    }

    pub fn holds_disk_lock(&self) -> bool {
        self.shared
            && !self.is_cut_off
            && !matches!(
                self.run,
                SimRunState::Gone(_) | SimRunState::Incoming { .. } | SimRunState::PostMigrate
            )
    }

    pub fn is_executing(&self) -> bool {
        self.run == SimRunState::Running && !self.stopped
    }

    pub fn is_agent_responding(&self, now_ms: u64) -> bool {
        self.is_executing() && !self.agent_is_silent && now_ms >= self.booted_ms + AGENT_STARTUP_MS
    }

    /// The state that the host agent sees.
    pub fn observed_phase(&self) -> MachinePhase {
        match self.run {
            SimRunState::Gone(how) => MachinePhase::Exited(how),
            _ if self.stopped => MachinePhase::Frozen,
            _ if self.monitor_is_silent => MachinePhase::Unreachable,
            SimRunState::Prelaunch | SimRunState::Incoming { has_memory: false } => MachinePhase::Prepared,
            SimRunState::Incoming { has_memory: true } => MachinePhase::Paused(PauseCause::Requested),
            SimRunState::Paused(_) | SimRunState::PostMigrate if self.freeze_mark => MachinePhase::Frozen,
            SimRunState::Running | SimRunState::PostMigrate => MachinePhase::Running,
            SimRunState::Paused(cause) => MachinePhase::Paused(cause),
            SimRunState::Shutdown => MachinePhase::PoweredOff,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct SimGuard {
    pub run: u64,
    pub deadman: Deadman,
    /// The VMs that it controls by the lease.
    pub leased: BTreeSet<VmId>,
    pub ticking: bool,
}

/// Drives a server's session and heartbeats.
#[derive(Debug, Clone)]
pub struct SessionDriver {
    /// The real code.
    pub session: HostSession,
    /// Whether its last instruction was to wait, and the number of the event that ends that instruction.
    pub is_waiting: bool,
    pub awaited_event: u64,
    /// That of its last heartbeat.
    pub sent_usage: Option<Usage>,
    pub lease_status: LeaseStatus,
    /// The rights that the server uses: those of the session, unless a break changes them.
    pub rights: HostRights,
    /// The applied index at the last renewal, and at the last one of the previous session.
    pub renewal_index: usize,
    pub previous_session_index: usize,
}

/// A running action on a machine.
#[derive(Debug, Clone, PartialEq)]
pub enum VmWork {
    Launch {
        attempt: AttemptId,
        incarnation: Incarnation,
        leased: bool,
        shared: bool,
        /// For the memory of a migration.
        receives: bool,
    },
    Send(plasmavmc_types::Migration),
    /// Resumes a guest after a migration, at its destination or at its source.
    ResumeAfterMigration {
        stays_paused: bool,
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
    PauseOrResume {
        attempt: AttemptId,
        resume: bool,
    },
    Kill {
        attempt: AttemptId,
    },
    Operation {
        ordered: Box<plasmavmc_core::reconcile::CommandRequest>,
        /// The agent did not answer.
        is_refused: bool,
    },
    DepartureShutdown,
    Clear,
}

/// What a server knows about one VM.
#[derive(Debug, Clone)]
pub struct SimVmEntry {
    pub machine_attempt: Option<AttemptId>,
    /// The existing process could not be adopted.
    pub adoption_failed: bool,
    pub activity: Option<(MachineActivity, u64)>,
    pub work: Option<VmWork>,
    pub approval: StartApproval,
    pub ceph_stage: CephStage,
    pub lease_action: Option<(LeaseActivity, u64)>,
    pub thawing: Option<(Incarnation, Epoch, AttemptId)>,
    pub writing: Option<u64>,
    /// Whether the guard controls the machine by the lease, according to this server.
    pub believed_leased: bool,
    pub lease_unsure: bool,
    /// The revision of the status that its transaction compares, and the highest such revision whose outcome is
    /// unknown.
    pub compared_status_revision: u64,
    pub unsettled_status: u64,
    pub claimed: Option<AttemptId>,
    pub launch_failed: Option<LaunchFailure>,
    pub volumes: Option<(AttemptId, BTreeSet<Volume>)>,
    pub accepted_operation: Option<OperationId>,
    pub outcome: Option<CommandOutcome>,
    pub receives: Option<AttemptId>,
    pub arrived: Option<AttemptId>,
    pub sending: Option<(OperationId, MemoryTransferState)>,
    pub new_attempt: AttemptId,
    pub seen_revision: u64,
    pub backoff_until_ms: u64,
    pub failures: u32,
}

impl SimVmEntry {
    pub fn new(new_attempt: AttemptId) -> Self {
        let empty = LocalVmState::empty(new_attempt);
        Self {
            machine_attempt: None,
            adoption_failed: false,
            activity: None,
            work: None,
            approval: StartApproval::Granted,
            ceph_stage: CephStage::New,
            lease_action: None,
            thawing: None,
            writing: None,
            believed_leased: false,
            lease_unsure: false,
            compared_status_revision: 0,
            unsettled_status: 0,
            claimed: empty.claimed_attempt,
            launch_failed: None,
            volumes: None,
            accepted_operation: None,
            outcome: None,
            receives: None,
            arrived: None,
            sending: None,
            new_attempt,
            seen_revision: 0,
            backoff_until_ms: 0,
            failures: 0,
        }
    }

    pub fn is_idle(&self) -> bool {
        let has_nothing = self.machine_attempt.is_none() && !self.adoption_failed;
        has_nothing && self.activity.is_none() && self.writing.is_none() && self.lease_action.is_none()
    }
}

/// The process `plasmavmc-server`.
#[derive(Debug, Clone)]
pub struct SimServer {
    pub run: u64,
    /// In real time.
    pub began_ms: u64,
    /// The real code, and when it is due next, in real time.
    pub leases: Leases,
    pub lease_timer_ms: Option<u64>,
    /// The changes of the membership after which a linearizable read was answered.
    pub has_read_for: Option<u64>,
    /// The view is up to date, and running VMs are adopted.
    pub ready: bool,
    /// The index of the last applied commit, and of the last one sent to it.
    pub applied: usize,
    pub apply_until: usize,
    pub last_heartbeat_ms: BTreeMap<HostId, u64>,
    /// The term in which it believes to be the leader, and since when.
    pub leadership: Option<(u64, u64)>,
    pub contact: SessionDriver,
    pub entries: BTreeMap<VmId, SimVmEntry>,
    pub keepers: BTreeMap<VmId, Keeper>,
    /// By the number of the answer that each waits for.
    pub ceph_operations: BTreeMap<u64, CephOperation>,
    pub revoker: Revoker,
    pub next_reconcile_ms: Option<u64>,
    /// The current round of the controller, and the number of missing answers.
    pub round: u64,
    pub pending_replies: usize,
    pub in_round: bool,
    /// The time of the controller's next pass, and whether something has changed since the last one.
    pub next_control_ms: Option<u64>,
    pub control_due: bool,
}

#[derive(Debug, Clone)]
pub struct SimHost {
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
    pub clock: HostClock,
    pub instance: InstanceNonce,
    pub boot: BootId,
    /// Earlier boots of this machine.
    pub past_boots: Vec<(InstanceNonce, BootId)>,
    pub server: Option<SimServer>,
    pub guard: Option<SimGuard>,
    /// Since when there is no guard, by the host's clock, and whether none can be started.
    pub guard_gone_ms: Option<u64>,
    pub guard_broken: bool,
    /// The guard does nothing before this time, even if something is due.
    pub guard_blocked_until_ms: u64,
    /// Since when the host is suspended, by its clock.
    pub suspended_ms: Option<u64>,
    pub qemus: BTreeMap<VmId, SimQemu>,
    pub storage: Storage,
    /// On its disk: the last attempt of each VM that had to end with the host.
    pub shutdown_requests: BTreeMap<VmId, AttemptId>,
    /// The last index that the member has applied and stored on its disk.
    pub applied: usize,
    /// The last index of the log on its disk, and the one at the time when the disk was copied.
    pub synced: usize,
    pub backup_index: Option<usize>,
    /// Its disk was rolled back to an old copy: it does nothing until it gets the data from the others.
    pub awaits_seed: bool,
    /// When it last heard from a leader, in real time.
    pub leader_contact_ms: u64,
    pub election_timeout_ms: u64,
    /// Its slow disk delays every commit that it leads by this time.
    pub commit_delay_ms: u64,
    /// It applies commits later by this time.
    pub lag_ms: u64,
    pub read_only: bool,
    /// The disk of its store stands still: it logs and applies nothing, and does not vote.
    pub is_disk_stalled: bool,
    /// The last set of voters in its log.
    pub logged_voters: VoterSet,
    /// Leaders take it for silent, whatever the voters say.
    pub is_suspected: bool,
}

impl SimHost {
    pub fn is_up(&self) -> bool {
        self.powered && !self.paused && self.server.is_some()
    }

    pub fn can_log(&self) -> bool {
        self.is_up() && !self.is_disk_stalled
    }

    pub fn server_for_run(&mut self, run: u64) -> Option<&mut SimServer> {
        self.server.as_mut().filter(|server| server.run == run)
    }

    pub fn is_executing(&self, vm: VmId) -> bool {
        self.powered && !self.paused && self.qemus.get(&vm).is_some_and(SimQemu::is_executing)
    }

    pub fn live_qemu(&self, vm: VmId) -> Option<&SimQemu> {
        self.qemus.get(&vm).filter(|qemu| qemu.is_alive())
    }
}

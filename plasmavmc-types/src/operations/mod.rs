//! Operations, which are tasks that take longer than a call, and the record of decisions.
//!
//! ```text
//!  pending --host or controller takes it--> running --> done
//!     |                                        |------> failed (code, reason, what to do)
//!     +----------------- cancelled <-----------+
//! ```
//! Every operation ends: the component that runs it ends it, and after the deadline the controller does.

mod drill;
mod task;
mod workflow;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::drill::{DrillCheck, DrillStep, Finding, Plug, PowerCut, Verdict};
pub use self::task::{DiskTask, Progress, RepositoryTask, Task};
pub use self::workflow::{
    GuestPatch, HostBoot, HostPower, HostUpgrade, PatchPhase, PatchProgress, ReadinessProbe, RebootPolicy,
    SettingsRestore, SiteAction, UpgradePhase, UpgradeProgress, VmArrival, WorkAction, WorkItem, Workflow,
    WorkflowKind,
};
use crate::{Code, Epoch, HostId, OperationId, Reason, Role, VmId};

/// What is done to a VM.
///
/// `force` exists only where it changes how the VM ends. A forced delete kills the VM first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    Create,
    Start,
    /// Gracefully, or with `force` like pulling the plug.
    Stop {
        force: bool,
    },
    Reboot,
    /// Stops the VM, waits until nothing of it runs, starts it and waits for the guest agent.
    Restart {
        force: bool,
    },
    Reset,
    Pause,
    Resume,
    /// Moves the VM to another host while it runs.
    Migrate,
    Delete,
}

impl OperationKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Start => "start",
            Self::Stop { .. } => "stop",
            Self::Reboot => "reboot",
            Self::Restart { .. } => "restart",
            Self::Reset => "reset",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Migrate => "migrate",
            Self::Delete => "delete",
        }
    }

    pub const fn is_forced(self) -> bool {
        matches!(self, Self::Stop { force: true } | Self::Restart { force: true })
    }

    /// Whether the operation is done as soon as its VM runs.
    pub const fn starts_vm(self) -> bool {
        matches!(self, Self::Create | Self::Start)
    }

    /// Whether the operation is a command that the host executes on a running QEMU. The others change the VM's stored
    /// state, and finish once the hosts have reconciled it.
    pub const fn is_host_command(self) -> bool {
        !matches!(self, Self::Create | Self::Start | Self::Migrate | Self::Delete)
    }
}

impl fmt::Display for OperationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The progress of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationState {
    /// No host and no controller has taken it yet; it can still be cancelled.
    Pending,
    Running,
    Done,
    Failed(OperationError),
    Cancelled,
}

impl OperationState {
    /// Whether this state is final.
    pub const fn is_finished(&self) -> bool {
        matches!(self, Self::Done | Self::Failed(_) | Self::Cancelled)
    }
}

/// Why an operation failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct OperationError {
    /// The number of a gRPC status code.
    pub code: u32,
    /// Machine-readable: `AGENT_UNRESPONSIVE`. It is text, because a newer version may have written it.
    pub reason: String,
    /// Human-readable, including the remedy.
    pub message: String,
}

impl OperationError {
    pub fn known_reason(&self) -> Option<Reason> {
        self.reason.parse().ok()
    }

    pub fn is(&self, reason: Reason) -> bool {
        self.reason == reason.as_str()
    }

    #[must_use]
    pub fn with_code(mut self, code: Code) -> Self {
        self.code = code.grpc_number();
        self
    }
}

/// The maximum number of steps in an operation's history.
const MAX_STEPS: usize = 8;

/// A step of an operation, and when it began.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationStep {
    pub at_ms: u64,
    pub text: String,
}

/// Who asked for an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requester {
    /// A user, `host NAME`, or `root on NAME`.
    pub name: String,
    pub role: Role,
}

/// The one record for all work that takes longer than a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub id: OperationId,
    pub task: Task,
    /// `None`: the cluster began it by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requester: Option<Requester>,
    pub state: OperationState,
    /// The current step, for display.
    pub step: String,
    pub progress: Progress,
    /// Times come from wall clocks. They are used for display, and for deadlines on the scale of minutes.
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    /// After this time the controller ends the operation, even if a host still runs it. 0: it has no deadline.
    pub deadline_ms: u64,
    /// A client asked to cancel it. The component that runs it decides whether that is still possible.
    pub cancel_requested: bool,
    /// The host that runs it, and the epoch of that host's session. An operation of an earlier session resumes only if
    /// the stored data says how.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runner: Option<(HostId, Epoch)>,
    /// The last steps, oldest first, so that people see what took long.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<OperationStep>,
}

impl Operation {
    /// A pending operation that no host has taken.
    pub fn new(id: OperationId, task: Task, now_ms: u64, timeout_ms: u64) -> Self {
        Self {
            id,
            task,
            requester: None,
            state: OperationState::Pending,
            step: String::new(),
            progress: Progress::default(),
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            deadline_ms: now_ms.saturating_add(timeout_ms),
            cancel_requested: false,
            runner: None,
            steps: Vec::new(),
        }
    }

    /// The VM and the action, if this is a lifecycle operation.
    pub const fn as_lifecycle(&self) -> Option<(VmId, OperationKind)> {
        match self.task {
            Task::Lifecycle { vm, kind, .. } => Some((vm, kind)),
            _ => None,
        }
    }

    /// The action, if this is a lifecycle operation.
    pub fn lifecycle_kind(&self) -> Option<OperationKind> {
        self.as_lifecycle().map(|(_, kind)| kind)
    }

    /// Whether this is a lifecycle operation whose action passes the test.
    pub fn lifecycle_kind_matches(&self, test: impl FnOnce(OperationKind) -> bool) -> bool {
        self.lifecycle_kind().is_some_and(test)
    }

    pub const fn workflow(&self) -> Option<&Workflow> {
        match &self.task {
            Task::Workflow(workflow) => Some(workflow),
            _ => None,
        }
    }

    pub fn vm(&self) -> Option<VmId> {
        self.task.vm().map(|(vm, _)| vm)
    }

    /// The host that runs it.
    pub fn host(&self) -> Option<HostId> {
        self.runner.map(|(host, _)| host)
    }

    /// For display: `backup of VM web`.
    pub fn title(&self) -> String {
        let noun = match self.task.verb() {
            "backup-test" => "restore test",
            "create" => "creation",
            "delete" => "deletion",
            "disk-move" => "disk move",
            "migrate" => "migration",
            "pull" if matches!(&self.task, Task::PullImage { source, .. } if !source.contains("://")) => "upload",
            same => same,
        };
        format!("{noun} of {}", self.task.subject())
    }

    pub fn is_finished(&self) -> bool {
        self.state.is_finished()
    }

    /// The operation in another state.
    #[must_use]
    pub fn with_state(&self, state: OperationState, step: impl Into<String>, now_ms: u64) -> Self {
        let step = step.into();
        let mut steps = self.steps.clone();
        if step != self.step && !step.is_empty() {
            steps.push(OperationStep {
                at_ms: now_ms,
                text: step.clone(),
            });
            steps.drain(..steps.len().saturating_sub(MAX_STEPS));
        }
        Self {
            state,
            step,
            updated_at_ms: now_ms,
            steps,
            ..self.clone()
        }
    }
}

/// A decision, and the evidence for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub at_ms: u64,
    /// Machine-readable: `place`.
    pub kind: String,
    pub vm: Option<VmId>,
    pub host: Option<HostId>,
    /// Human-readable.
    pub text: String,
    /// Facts, with the revisions they were read at.
    pub evidence: Vec<String>,
}

impl Decision {
    /// A decision without evidence.
    pub fn new(at_ms: u64, kind: &str, vm: Option<VmId>, host: Option<HostId>, text: String) -> Self {
        Self {
            at_ms,
            kind: kind.to_owned(),
            vm,
            host,
            text,
            evidence: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::VmName;
    use std::collections::BTreeSet;

    use uuid::Uuid;

    use super::*;

    const ALL: [OperationKind; 12] = [
        OperationKind::Create,
        OperationKind::Start,
        OperationKind::Stop { force: false },
        OperationKind::Stop { force: true },
        OperationKind::Reboot,
        OperationKind::Restart { force: false },
        OperationKind::Restart { force: true },
        OperationKind::Reset,
        OperationKind::Pause,
        OperationKind::Resume,
        OperationKind::Migrate,
        OperationKind::Delete,
    ];

    fn operation() -> Operation {
        Operation {
            id: OperationId::from_uuid(Uuid::from_u128(1)),
            task: Task::Lifecycle {
                kind: OperationKind::Stop { force: false },
                vm: VmId::from_uuid(Uuid::from_u128(2)),
                name: VmName::new("web-1").unwrap(),
            },
            requester: None,
            progress: Progress::default(),
            state: OperationState::Pending,
            step: String::new(),
            created_at_ms: 1,
            updated_at_ms: 1,
            deadline_ms: 120_001,
            cancel_requested: false,
            runner: None,
            steps: Vec::new(),
        }
    }

    #[test]
    fn every_kind_has_its_own_word_and_survives_json() {
        let words: BTreeSet<&str> = ALL.into_iter().map(OperationKind::as_str).collect();
        assert_eq!(
            words.len(),
            ALL.len() - 2,
            "stop and restart have one word each, forced or not"
        );
        for kind in ALL {
            let json = serde_json::to_string(&kind).unwrap();
            assert_eq!(serde_json::from_str::<OperationKind>(&json).unwrap(), kind, "{json}");
            assert_eq!(kind.to_string(), kind.as_str());
        }
    }

    #[test]
    fn orders_are_carried_out_by_the_host_and_the_rest_ends_by_itself() {
        let orders = ALL.into_iter().filter(|kind| kind.is_host_command());
        let words: BTreeSet<&str> = orders.map(OperationKind::as_str).collect();
        assert_eq!(
            words,
            BTreeSet::from(["stop", "reboot", "restart", "reset", "pause", "resume"])
        );
        let forced: Vec<OperationKind> = ALL.into_iter().filter(|kind| kind.is_forced()).collect();
        let expected = [
            OperationKind::Stop { force: true },
            OperationKind::Restart { force: true },
        ];
        assert_eq!(forced, expected);
    }

    #[test]
    fn what_has_ended_says_so() {
        let error = OperationError {
            code: 9,
            reason: "AGENT_UNRESPONSIVE".to_owned(),
            message: "the guest agent did not answer".to_owned(),
        };
        let table = [
            (OperationState::Pending, false),
            (OperationState::Running, false),
            (OperationState::Done, true),
            (OperationState::Failed(error.clone()), true),
            (OperationState::Cancelled, true),
        ];
        for (state, is_ended) in table {
            assert_eq!(
                operation().with_state(state.clone(), "", 2).is_finished(),
                is_ended,
                "{state:?}"
            );
        }
        assert_eq!(error.to_string(), "the guest agent did not answer");
    }

    #[test]
    fn a_move_changes_state_step_and_time_only() {
        let moved = operation().with_state(OperationState::Running, "asks the agent", 5);
        let back = Operation {
            state: OperationState::Pending,
            step: String::new(),
            updated_at_ms: 1,
            steps: Vec::new(),
            ..moved.clone()
        };
        assert_eq!(back, operation());
        assert_eq!((moved.step.as_str(), moved.updated_at_ms), ("asks the agent", 5));
        let json = serde_json::to_string(&moved).unwrap();
        assert_eq!(serde_json::from_str::<Operation>(&json).unwrap(), moved);
    }

    #[test]
    fn the_last_steps_are_kept_with_their_times_and_a_repeated_one_only_once() {
        let mut moved = operation();
        for at_ms in 1..=20 {
            moved = moved.with_state(OperationState::Running, format!("step {}", at_ms / 2), at_ms);
        }
        let kept: Vec<(u64, &str)> = moved
            .steps
            .iter()
            .map(|step| (step.at_ms, step.text.as_str()))
            .collect();
        assert_eq!(
            (kept.len(), kept[0], kept[7]),
            (MAX_STEPS, (6, "step 3"), (20, "step 10"))
        );
    }
}

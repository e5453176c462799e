//! A difference between what was asked for and what is. [`crate::health`] lists them, and [`crate::alerts`] decides
//! which are sent.

use std::collections::BTreeMap;

use plasmavmc_types::{HostId, VmId};

/// Long enough for a server to restart.
pub const SHORT_DELAY_MS: u64 = 10_000;
/// For a failure that is retried. A resync shows its last error for 30 seconds after a retry has begun.
pub const RETRY_DELAY_MS: u64 = 45_000;
/// The delay for problems that usually resolve themselves.
pub const LONG_DELAY_MS: u64 = 5 * 60_000;
/// Twice the time that a host gets for a reboot.
pub const PLANNED_DELAY_MS: u64 = 30 * 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// Also its pools, backups, devices and certificate.
    Cluster,
    Host(HostId),
    Vm(VmId),
}

/// What was asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Goal {
    /// Hosts are in service.
    Online,
    /// A VM executes, or is off, as its record says.
    Power,
    /// A VM has its replicas, and would survive the failure of its host.
    Protected,
    Other,
}

/// The gravest comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    NeedsPerson,
    /// The cluster is working on it.
    Healing,
    /// It follows from something that a user has requested, such as a reboot.
    Planned,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::NeedsPerson, Self::Healing, Self::Planned];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NeedsPerson => "needs_person",
            Self::Healing => "healing",
            Self::Planned => "planned",
        }
    }
}

/// The rule that decided to wait, or the action that failed. The text of a problem has the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A reboot, a shutdown or a drain of a host or of the cluster.
    Maintenance,
    HostOffline,
    /// The server of a host runs and cannot keep a session, or that of a witness cannot vote.
    HostRefused,
    /// A start, a stop, a migration or a failover is in progress, and nothing has reported an obstacle.
    InProgress,
    /// The controller finds no host that may run the VM.
    NoHostFits,
    /// The VM may still run on a host that was lost when the cluster was recovered.
    RecoveryHold,
    Dependency,
    /// The VM's host lacks something for the start, and retries.
    StartBlocked,
    DisksMissing,
    NoSpace,
    Crashed,
    /// The VM's host has stopped retrying.
    Failed,
    DiskError,
    /// A kernel panic, a watchdog, or an internal error of QEMU.
    GuestHalted,
    QemuUnresponsive,
    NotAdopted,
    LeaseExpired,
    /// No other host has everything that the VM needs, so it is not leased.
    NotEligible,
    /// The VM is leased, and would fit on no other host now.
    NoFailoverTarget,
    NoReplicaHost,
    ReplicaOffline,
    ReplicaDamaged,
    Resyncing,
    ResyncFailed,
    /// A pool is nearly full.
    LowSpace,
    /// A scrub or a read has found damage.
    Damage,
    /// Backups fail, or are overdue.
    BackupFailed,
    /// A host or a feature reports it, and only the text says more.
    Reported,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub subject: Subject,
    pub goal: Goal,
    pub kind: Kind,
    pub cause: Cause,
    /// What is wrong, and why.
    pub text: String,
    /// What a person can do. Empty if there is nothing to do, or if the text says it.
    pub remedy: String,
    /// By the wall clock. `None`: the store does not say.
    pub since_ms: Option<u64>,
    /// A number that changes whenever the problem makes progress.
    pub progress: u64,
    /// How long it may last without progress before it is an alert.
    pub delay_ms: u64,
}

/// Problems, or their texts, by a key that stays the same while the cause and the text change.
pub type BySubject<T> = BTreeMap<String, T>;

impl Problem {
    pub(crate) fn new(kind: Kind, cause: Cause, text: impl Into<String>) -> Self {
        Self {
            subject: Subject::Cluster,
            goal: Goal::Other,
            kind,
            cause,
            text: text.into(),
            remedy: String::new(),
            since_ms: None,
            progress: 0,
            delay_ms: match kind {
                Kind::NeedsPerson => SHORT_DELAY_MS,
                Kind::Healing => LONG_DELAY_MS,
                Kind::Planned => PLANNED_DELAY_MS,
            },
        }
    }

    pub(crate) fn needs_person(cause: Cause, text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(Kind::NeedsPerson, cause, text).with_remedy(remedy)
    }

    pub(crate) fn with_delay(delay_ms: u64, text: String) -> Self {
        Self::new(Kind::NeedsPerson, Cause::Reported, text).after(delay_ms)
    }

    pub(crate) fn with_remedy(self, remedy: impl Into<String>) -> Self {
        let remedy = remedy.into();
        Self { remedy, ..self }
    }

    pub(crate) fn because(self, cause: Cause) -> Self {
        Self { cause, ..self }
    }

    pub(crate) fn with_progress(self, progress: u64) -> Self {
        Self { progress, ..self }
    }

    pub(crate) fn after(self, delay_ms: u64) -> Self {
        Self { delay_ms, ..self }
    }

    pub(crate) fn since(self, since_ms: Option<u64>) -> Self {
        let since_ms = since_ms.filter(|at_ms| *at_ms > 0);
        Self { since_ms, ..self }
    }

    /// A problem of a VM's disks or snapshots. Users who are limited to that VM see it, too.
    pub(crate) fn about_vm(vm: VmId, delay_ms: u64, text: String) -> Self {
        Self::with_delay(delay_ms, text).about(Subject::Vm(vm), Goal::Other)
    }

    pub(crate) fn about(self, subject: Subject, goal: Goal) -> Self {
        Self { subject, goal, ..self }
    }

    /// The text and the remedy.
    pub fn message(&self) -> String {
        match self.remedy.as_str() {
            "" => self.text.clone(),
            remedy => format!("{}. {remedy}", self.text.trim_end_matches('.')),
        }
    }
}

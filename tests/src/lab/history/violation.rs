//! The violations of a history, with messages that help to find the place.

use std::fmt;

use chainfire::kv::{Key, Revision};
use serde::Serialize;

/// One broken guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// No order of the calls on this key explains all answers.
    NotLinearizable {
        key: Key,
        stuck_at: String,
    },
    /// The search gave up. This proves neither a broken guarantee nor a kept one.
    Undecided {
        key: Key,
        steps: usize,
    },
    /// No watch covers these revisions, so the changes there are unknown: an error of the test.
    NotCovered {
        from: Revision,
        to: Revision,
    },
    /// An acknowledged write is missing.
    LostWrite {
        key: Key,
        revision: Revision,
        found: String,
    },
    /// A value or change that no client wrote.
    Phantom {
        key: Key,
        revision: Revision,
    },
    /// Two writes got the same revision.
    RevisionReused {
        revision: Revision,
        writes: String,
    },
    /// A call that started after another's end got an older revision.
    RevisionOrder {
        earlier: Revision,
        later: Revision,
        detail: String,
    },
    /// Only a part of a transaction took effect.
    TornTransaction {
        revision: Revision,
        key: Key,
    },
    /// A read does not show the state at the revision it names.
    WrongRead {
        key: Key,
        revision: Revision,
        detail: String,
    },
    /// A watch did not deliver a change in the range that it covered.
    WatchGap {
        watcher: String,
        key: Key,
        revision: Revision,
    },
    WatchDuplicate {
        watcher: String,
        key: Key,
        revision: Revision,
    },
    WatchOrder {
        watcher: String,
        detail: String,
    },
    /// Two watches delivered different changes for one key and revision.
    WatchContent {
        watcher: String,
        key: Key,
        revision: Revision,
    },
    /// The members did not agree after all faults were repaired.
    NotConverged {
        detail: String,
    },
    /// Members at the same index have different states.
    Diverged {
        detail: String,
    },
}

/// The kinds, for counting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ViolationKind {
    Linearizability,
    Undecided,
    LostWrite,
    Phantom,
    Revisions,
    TornTransaction,
    WrongRead,
    Watch,
    Convergence,
    Divergence,
}

impl ViolationKind {
    /// Whether it proves a broken guarantee about data, and not only a delay.
    pub fn is_safety_violation(self) -> bool {
        !matches!(self, Self::Undecided | Self::Convergence)
    }
}

impl Violation {
    pub fn kind(&self) -> ViolationKind {
        match self {
            Self::NotLinearizable { .. } => ViolationKind::Linearizability,
            Self::Undecided { .. } | Self::NotCovered { .. } => ViolationKind::Undecided,
            Self::LostWrite { .. } => ViolationKind::LostWrite,
            Self::Phantom { .. } => ViolationKind::Phantom,
            Self::RevisionReused { .. } | Self::RevisionOrder { .. } => ViolationKind::Revisions,
            Self::TornTransaction { .. } => ViolationKind::TornTransaction,
            Self::WrongRead { .. } => ViolationKind::WrongRead,
            Self::WatchGap { .. }
            | Self::WatchDuplicate { .. }
            | Self::WatchOrder { .. }
            | Self::WatchContent { .. } => ViolationKind::Watch,
            Self::NotConverged { .. } => ViolationKind::Convergence,
            Self::Diverged { .. } => ViolationKind::Divergence,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLinearizable { key, stuck_at } => {
                write!(f, "{key:?} is not linearizable; no order gets past: {stuck_at}")
            }
            Self::Undecided { key, steps } => write!(f, "{key:?}: no verdict within {steps} steps"),
            Self::NotCovered { from, to } => write!(f, "no watch covers revisions {from} to {to}"),
            Self::LostWrite { key, revision, found } => {
                write!(
                    f,
                    "{key:?}: the write acknowledged at revision {revision} is lost; found {found}"
                )
            }
            Self::Phantom { key, revision } => write!(f, "{key:?}: nobody wrote what revision {revision} shows"),
            Self::RevisionReused { revision, writes } => write!(f, "revision {revision} was given twice: {writes}"),
            Self::RevisionOrder { earlier, later, detail } => {
                write!(f, "revision {later} was shown after {earlier} had been: {detail}")
            }
            Self::TornTransaction { revision, key } => {
                write!(
                    f,
                    "the transaction of revision {revision} did not change {key:?} as it should have"
                )
            }
            Self::WrongRead { key, revision, detail } => {
                write!(f, "a read of {key:?} at revision {revision} shows {detail}")
            }
            Self::WatchGap { watcher, key, revision } => {
                write!(f, "{watcher} was not shown revision {revision} of {key:?}")
            }
            Self::WatchDuplicate { watcher, key, revision } => {
                write!(f, "{watcher} was shown revision {revision} of {key:?} twice")
            }
            Self::WatchOrder { watcher, detail } => write!(f, "{watcher}: {detail}"),
            Self::WatchContent { watcher, key, revision } => {
                write!(
                    f,
                    "{watcher} was shown another revision {revision} of {key:?} than others were"
                )
            }
            Self::NotConverged { detail } => write!(f, "not whole again after everything was mended: {detail}"),
            Self::Diverged { detail } => write!(f, "members disagree: {detail}"),
        }
    }
}

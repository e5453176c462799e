//! One call on one key, as its client saw it.

use chainfire::kv::{Key, KeyValue, Revision, Value};

/// Monotonic time of the recording process.
pub type Nanos = u64;

/// The condition on a key for a compare-and-swap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CasCondition {
    /// The last change has this revision; 0: the key does not exist.
    Revision(Revision),
    Value(Value),
}

/// The request of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// A linearizable read.
    Get,
    Put {
        value: Value,
    },
    Delete,
    Cas {
        guard: CasCondition,
        value: Value,
    },
}

/// The answer to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Row(Option<KeyValue>),
    Written,
    Deleted { existed: bool },
    Swapped(bool),
}

/// How a call ended. Refused calls (nothing was changed) are not recorded at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpOutcome {
    Known {
        at: Nanos,
        /// For a write: the revision that it created. Otherwise: the revision in the answer.
        revision: Revision,
        answer: Answer,
    },
    /// The call may take effect at any time after its start, or never.
    Unknown,
}

/// One call on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    /// Shared by all parts of one transaction, and by no other call.
    pub txn: u64,
    pub client: u32,
    pub key: Key,
    pub action: Action,
    pub invoked: Nanos,
    pub end: OpOutcome,
}

impl Op {
    /// The revision that this call is known to have created, if it is known to have changed something.
    pub fn created_revision(&self) -> Option<Revision> {
        let OpOutcome::Known { revision, answer, .. } = &self.end else {
            return None;
        };
        let changed = match answer {
            Answer::Row(_) => false,
            Answer::Written => true,
            Answer::Deleted { existed } => *existed,
            Answer::Swapped(swapped) => *swapped,
        };
        changed.then_some(*revision)
    }

    /// The value that it writes, if any.
    pub fn value(&self) -> Option<&Value> {
        match &self.action {
            Action::Put { value } | Action::Cas { value, .. } => Some(value),
            Action::Get | Action::Delete => None,
        }
    }

    pub fn is_unknown(&self) -> bool {
        self.end == OpOutcome::Unknown
    }

    pub fn is_write(&self) -> bool {
        self.action != Action::Get
    }
}

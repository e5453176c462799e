//! Calls in a form that the search compares quickly: values as small numbers, known times and revisions.

use std::collections::HashMap;

use chainfire::kv::{Revision, Value};

use crate::lab::history::op::{Action, Answer, CasCondition, Nanos, Op, OpOutcome};

/// Interned values: 0 means that the key does not exist, 1 stands for every value that no answer or guard names.
pub(super) type ValueId = u32;
pub(super) const ABSENT_VALUE: ValueId = 0;
pub(super) const UNOBSERVED_VALUE: ValueId = 1;

/// A call in compact form.
#[derive(Debug, Clone, Copy)]
pub(super) enum RegisterOp {
    Get {
        value: ValueId,
        revision: Revision,
    },
    Put {
        value: ValueId,
    },
    Delete {
        existed: Option<bool>,
    },
    CasRevision {
        expected: Revision,
        value: ValueId,
        swapped: Option<bool>,
    },
    CasValue {
        expected: ValueId,
        value: ValueId,
        swapped: Option<bool>,
    },
}

#[derive(Debug)]
pub(super) struct Call<'a> {
    pub op: &'a Op,
    pub step: RegisterOp,
    /// The revision that it created, if known.
    pub revision: Option<Revision>,
    pub invoked: Nanos,
    pub returned: Nanos,
}

/// Sets the outcome of unknown writes whose values were read.
pub(super) fn resolve_unknown_writes(ops: &[Op]) -> Vec<Op> {
    let shown = ops.iter().filter_map(|op| match &op.end {
        OpOutcome::Known {
            answer: Answer::Row(Some(row)),
            ..
        } => Some((&row.value, row.mod_revision)),
        _ => None,
    });
    let shown: HashMap<&Value, Revision> = shown.collect();
    let settled = ops.iter().map(|op| {
        let mut op = op.clone();
        if let (true, Some(revision)) = (op.is_unknown(), op.value().and_then(|value| shown.get(value))) {
            let swapped = matches!(op.action, Action::Cas { .. });
            op.end = OpOutcome::Known {
                at: Nanos::MAX,
                revision: *revision,
                answer: if swapped {
                    Answer::Swapped(true)
                } else {
                    Answer::Written
                },
            };
        }
        op
    });
    settled.collect()
}

/// Numbers the values that some answer or guard names.
pub(super) fn intern_values(ops: &[Op]) -> HashMap<&Value, ValueId> {
    let named = ops.iter().flat_map(|op| {
        let guard = match &op.action {
            Action::Cas {
                guard: CasCondition::Value(value),
                ..
            } => Some(value),
            _ => None,
        };
        let row = match &op.end {
            OpOutcome::Known {
                answer: Answer::Row(Some(row)),
                ..
            } => Some(&row.value),
            _ => None,
        };
        guard.into_iter().chain(row)
    });
    let mut ids = HashMap::new();
    for value in named {
        let next = UNOBSERVED_VALUE + 1 + ValueId::try_from(ids.len()).unwrap_or(ValueId::MAX / 2);
        ids.entry(value).or_insert(next);
    }
    ids
}

pub(super) fn compact_call<'a>(op: &'a Op, ids: &HashMap<&'a Value, ValueId>) -> Call<'a> {
    let id = |value: &Value| ids.get(value).copied().unwrap_or(UNOBSERVED_VALUE);
    let answer = match &op.end {
        OpOutcome::Known { answer, .. } => Some(answer),
        OpOutcome::Unknown => None,
    };
    let swapped = match answer {
        Some(Answer::Swapped(swapped)) => Some(*swapped),
        _ => None,
    };
    let step = match (&op.action, answer) {
        (Action::Get, Some(Answer::Row(Some(row)))) => RegisterOp::Get {
            value: id(&row.value),
            revision: row.mod_revision,
        },
        (Action::Get, _) => RegisterOp::Get {
            value: ABSENT_VALUE,
            revision: 0,
        },
        (Action::Put { value }, _) => RegisterOp::Put { value: id(value) },
        (Action::Delete, Some(Answer::Deleted { existed })) => RegisterOp::Delete {
            existed: Some(*existed),
        },
        (Action::Delete, _) => RegisterOp::Delete { existed: None },
        (Action::Cas { guard, value }, _) => {
            let value = id(value);
            match guard {
                CasCondition::Revision(expected) => RegisterOp::CasRevision {
                    expected: *expected,
                    value,
                    swapped,
                },
                CasCondition::Value(expected) => RegisterOp::CasValue {
                    expected: id(expected),
                    value,
                    swapped,
                },
            }
        }
    };
    Call {
        op,
        step,
        revision: op.created_revision(),
        invoked: op.invoked,
        returned: match op.end {
            OpOutcome::Known { at, .. } => at,
            OpOutcome::Unknown => Nanos::MAX,
        },
    }
}

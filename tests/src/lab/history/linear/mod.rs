//! Linearizability of the calls on one key, after Wing and Gong, with Lowe's cache of visited configurations.
//!
//! The search looks for an order of the calls that agrees with real time and in which every answer is the one that a
//! single-copy register would give. Calls of unknown outcome may be placed anywhere after their invocation, or left
//! out. Two specifications:
//!
//! - [`RegisterModel::Register`] is the plain specification: it checks values, and revisions only if two answers name them.
//! - [`RegisterModel::Revisions`] also requires that every change of a key has a higher revision than the one before, as the
//!   store guarantees. Its legal orders are a subset of the plain ones, so it may refuse more, never less. It is fast:
//!   of all writes with known revisions only the lowest can come next, because any other would make that one
//!   permanently illegal.
//!
//! Both use these prunings, which lose no solution:
//! - A call that changes nothing, and whose answer fits now, is placed at once: if some order completes, the same order
//!   with this call moved to the front completes too.
//! - A call of unknown outcome that would change nothing is not placed: leaving it out is the same.
//! - An unknown write whose value some read shows has happened, at the revision shown: values are unique.
//! - Unknown puts whose values nothing shows cannot be told apart, nor can unknown deletions: of each kind only the
//!   earliest remaining call is tried, because it can take the place of any other.

mod call;

use std::collections::HashSet;

use chainfire::kv::Revision;

use self::call::{
    ABSENT_VALUE, Call, RegisterOp, UNOBSERVED_VALUE, ValueId, compact_call, intern_values, resolve_unknown_writes,
};
use super::op::{Nanos, Op};
use super::violation::Violation;

/// The specification that the calls are compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegisterModel {
    Register,
    Revisions,
}

/// The search gives up after this many configurations.
const MAX_SEARCH_STEPS: usize = 2_000_000;

/// Checks the calls on one key that did not exist at first.
pub fn check_key(ops: &[Op], spec: RegisterModel) -> Result<(), Violation> {
    let Some(key) = ops.first().map(|op| op.key.clone()) else {
        return Ok(());
    };
    let ops = resolve_unknown_writes(ops);
    let search = Search::prepare(&ops, spec);
    match search.run() {
        SearchResult::Linearizable => Ok(()),
        SearchResult::Stuck(config) => Err(Violation::NotLinearizable {
            key,
            stuck_at: search.describe_state(&config),
        }),
        SearchResult::GaveUp => Err(Violation::Undecided {
            key,
            steps: MAX_SEARCH_STEPS,
        }),
    }
}

enum SearchResult {
    Linearizable,
    Stuck(SearchState),
    GaveUp,
}

/// The state of a single-copy register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Register {
    value: ValueId,
    /// The revision of the last change; 0 if unknown.
    revision: Revision,
    /// The highest known revision of any change so far.
    floor: Revision,
}

/// The state of the search after some calls were placed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct SearchState {
    register: Register,
    /// Every known call before this index is placed.
    first: usize,
    /// Known calls after `first` that are placed, ascending.
    ahead: Vec<usize>,
    /// Unknown calls that are placed, ascending.
    taken: Vec<usize>,
}

/// The effect of placing a call.
enum CallEffect {
    Illegal,
    Nothing,
    Change(Register),
}

struct Search<'a> {
    spec: RegisterModel,
    known: Vec<Call<'a>>,
    unknown: Vec<Call<'a>>,
    /// Revisions that known calls created, ascending.
    made: Vec<Revision>,
}

impl<'a> Search<'a> {
    fn prepare(ops: &'a [Op], spec: RegisterModel) -> Self {
        let ids = intern_values(ops);
        let mut calls: Vec<Call<'a>> = ops.iter().map(|op| compact_call(op, &ids)).collect();
        calls.sort_by_key(|call| call.invoked);
        let mut made: Vec<Revision> = calls.iter().filter_map(|call| call.revision).collect();
        made.sort_unstable();
        let (unknown, known) = calls.into_iter().partition(|call| call.op.is_unknown());
        Self {
            spec,
            known,
            unknown,
            made,
        }
    }

    fn run(&self) -> SearchResult {
        let mut stack = vec![SearchState {
            register: Register {
                value: ABSENT_VALUE,
                revision: 0,
                floor: 0,
            },
            first: 0,
            ahead: Vec::new(),
            taken: Vec::new(),
        }];
        let mut seen = HashSet::new();
        let mut furthest: Option<SearchState> = None;
        while let Some(mut config) = stack.pop() {
            self.linearize_read_only(&mut config);
            if config.first == self.known.len() {
                return SearchResult::Linearizable;
            }
            if !seen.insert(config.clone()) {
                continue;
            }
            if seen.len() > MAX_SEARCH_STEPS {
                return SearchResult::GaveUp;
            }
            let progress = |config: &SearchState| config.first + config.ahead.len();
            if furthest.as_ref().is_none_or(|best| progress(best) < progress(&config)) {
                furthest = Some(config.clone());
            }
            self.push_successors(&config, &mut stack);
        }
        furthest.map_or(SearchResult::Linearizable, SearchResult::Stuck)
    }

    fn linearize_read_only(&self, config: &mut SearchState) {
        loop {
            let (candidates, _) = self.candidates(config);
            let mut placed = false;
            for index in candidates {
                if matches!(
                    self.call_effect(&self.known[index], &config.register),
                    CallEffect::Nothing
                ) {
                    self.linearize_call(config, index);
                    placed = true;
                }
            }
            if !placed {
                return;
            }
        }
    }

    /// The stack is popped from its end: known calls are tried before unknown ones.
    fn push_successors(&self, config: &SearchState, stack: &mut Vec<SearchState>) {
        let (mut candidates, horizon) = self.candidates(config);
        let (mut put_tried, mut delete_tried) = (false, false);
        for (index, call) in self.unknown.iter().enumerate() {
            if call.invoked > horizon {
                break;
            }
            let Err(slot) = config.taken.binary_search(&index) else {
                continue;
            };
            let twin_tried = match call.step {
                RegisterOp::Put {
                    value: UNOBSERVED_VALUE,
                } => std::mem::replace(&mut put_tried, true),
                RegisterOp::Delete { .. } => std::mem::replace(&mut delete_tried, true),
                _ => false,
            };
            if twin_tried {
                continue;
            }
            if let CallEffect::Change(register) = self.call_effect(call, &config.register) {
                let mut next = config.clone();
                next.register = register;
                next.taken.insert(slot, index);
                stack.push(next);
            }
        }
        // The call with the earliest end is tried first.
        candidates.sort_by_key(|index| std::cmp::Reverse(self.known[*index].returned));
        for index in candidates {
            if let CallEffect::Change(register) = self.call_effect(&self.known[index], &config.register) {
                let mut next = config.clone();
                next.register = register;
                self.linearize_call(&mut next, index);
                stack.push(next);
            }
        }
    }

    /// The known calls that can be next: those that started before the first end of any call not yet placed. Also
    /// returns that first end.
    fn candidates(&self, config: &SearchState) -> (Vec<usize>, Nanos) {
        let mut candidates = Vec::new();
        let mut horizon = Nanos::MAX;
        for (index, call) in self.known.iter().enumerate().skip(config.first) {
            // Calls are sorted by their start, so no later call can have ended before the horizon.
            if call.invoked > horizon {
                break;
            }
            if config.ahead.binary_search(&index).is_err() {
                horizon = horizon.min(call.returned);
                candidates.push(index);
            }
        }
        candidates.retain(|index| self.known[*index].invoked <= horizon);
        (candidates, horizon)
    }

    fn linearize_call(&self, config: &mut SearchState, index: usize) {
        if let Err(slot) = config.ahead.binary_search(&index) {
            config.ahead.insert(slot, index);
        }
        let run = config
            .ahead
            .iter()
            .zip(config.first..)
            .take_while(|(placed, expected)| *placed == expected);
        let run = run.count();
        config.ahead.drain(..run);
        config.first += run;
    }

    fn call_effect(&self, call: &Call<'_>, register: &Register) -> CallEffect {
        let present = register.value != ABSENT_VALUE;
        let write = |value| self.write_effect(call, register, value);
        match call.step {
            RegisterOp::Get { value, revision } => {
                let same = value == register.value && (revision == register.revision || register.revision == 0);
                if same { CallEffect::Nothing } else { CallEffect::Illegal }
            }
            RegisterOp::Put { value } => write(value),
            RegisterOp::Delete { existed } => match (existed, present) {
                (Some(true) | None, true) => write(ABSENT_VALUE),
                (Some(false) | None, false) => CallEffect::Nothing,
                _ => CallEffect::Illegal,
            },
            RegisterOp::CasRevision {
                expected,
                value,
                swapped,
            } => {
                let holds = match (present, register.revision) {
                    (false, _) => Some(expected == 0),
                    // After a change of unknown revision both answers are possible, unless the guard requires a missing
                    // key.
                    (true, 0) => (expected == 0).then_some(false),
                    (true, revision) => Some(expected == revision),
                };
                match (holds.or(swapped).unwrap_or(true), swapped) {
                    (true, Some(true) | None) => write(value),
                    (false, Some(false) | None) => CallEffect::Nothing,
                    _ => CallEffect::Illegal,
                }
            }
            RegisterOp::CasValue {
                expected,
                value,
                swapped,
            } => match (expected == register.value, swapped) {
                (true, Some(true) | None) => write(value),
                (false, Some(false) | None) => CallEffect::Nothing,
                _ => CallEffect::Illegal,
            },
        }
    }

    fn write_effect(&self, call: &Call<'_>, register: &Register, value: ValueId) -> CallEffect {
        let mut floor = register.floor;
        if let (RegisterModel::Revisions, Some(revision)) = (self.spec, call.revision) {
            let next = self.made.partition_point(|made| *made <= floor);
            if self.made.get(next) != Some(&revision) {
                return CallEffect::Illegal;
            }
            floor = revision;
        }
        CallEffect::Change(Register {
            value,
            revision: if value == ABSENT_VALUE {
                0
            } else {
                call.revision.unwrap_or(0)
            },
            floor,
        })
    }

    fn describe_state(&self, config: &SearchState) -> String {
        let (candidates, _) = self.candidates(config);
        let calls: Vec<String> = candidates
            .iter()
            .take(6)
            .map(|index| format!("{:?}", self.known[*index].op))
            .collect();
        format!(
            "register {:?}, {} calls placed, then {}",
            config.register,
            config.first,
            calls.join("; ")
        )
    }
}

#[cfg(test)]
mod tests;

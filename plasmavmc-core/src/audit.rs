//! The audit log: how mutating and denied calls are stored and displayed.
//!
//! Must never: let the calls of one caller keep those of another out of the log, or push them out of it.

use core::net::IpAddr;
use std::collections::{BTreeMap, VecDeque};
use std::mem;

use serde::{Deserialize, Serialize};

/// A call that may have changed something, or that was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    pub at_ms: u64,
    /// A user, `host NAME` or `root on NAME`; empty: a caller without a valid login.
    pub who: String,
    /// The API token of the user, if the call came with one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub token: String,
    pub from: IpAddr,
    /// The method, such as `StopVm`. Empty: the record only counts calls beyond the caller's share.
    pub call: String,
    /// The target: a VM by its name, anything else as the caller named it. Empty: the whole cluster, or the request was
    /// denied before it was parsed.
    pub target: String,
    pub outcome: CallOutcome,
    /// 0: one call. Otherwise this many more calls like an earlier one.
    #[serde(rename = "again")]
    pub repeats: u32,
}

/// How a call ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallOutcome {
    Done,
    /// The answer was an error. If it says that the outcome is unknown, something may have changed.
    Error(String),
    /// The caller lacks a login or the permission.
    Refused(String),
    /// The caller disconnected before the response. Something may have changed.
    #[serde(rename = "unheard")]
    Abandoned,
}

impl AuditRecord {
    pub fn is_refused(&self) -> bool {
        matches!(self.outcome, CallOutcome::Refused(_))
    }

    /// Whether it is about a VM.
    pub fn is_about_vm(&self) -> bool {
        self.call.ends_with("Vm") || self.accesses_guest()
    }

    /// Whether it connects to a guest, or runs programs or reads files in it. Programs do that often.
    fn accesses_guest(&self) -> bool {
        matches!(self.call.as_str(), "Connect" | "Console") || self.call.contains("Guest")
    }

    /// Whether each call of this kind has a record of its own.
    fn is_mutating_call(&self) -> bool {
        let may_have_changed = match self.outcome {
            CallOutcome::Done => true,
            CallOutcome::Abandoned => !self.who.is_empty(),
            CallOutcome::Error(_) | CallOutcome::Refused(_) => false,
        };
        // Every user may repeat these, and could push all other records out.
        let is_about_login = ["LogIn", "LogOut", "CreateLoginLink", "SetPassword", "SetTotp"]
            .contains(&self.call.as_str())
            || self.call.ends_with("ApiToken");
        may_have_changed && !self.accesses_guest() && !is_about_login
    }

    /// Whether both are counted as one. For unauthenticated clients the call and target are ignored, because they can
    /// vary them freely.
    fn is_duplicate_of(&self, other: &Self) -> bool {
        (&self.who, &self.token, self.from) == (&other.who, &other.token, other.from)
            && mem::discriminant(&self.outcome) == mem::discriminant(&other.outcome)
            && (self.who.is_empty() || (&self.call, &self.target) == (&other.call, &other.target))
    }

    /// Whether both are the same call with the same kind of outcome, wherever they came from.
    fn is_same_call(&self, other: &Self) -> bool {
        (&self.call, &self.target) == (&other.call, &other.target)
            && mem::discriminant(&self.outcome) == mem::discriminant(&other.outcome)
    }

    fn count_repeat(&mut self, at_ms: u64) {
        self.repeats = self.repeats.saturating_add(1);
        self.at_ms = at_ms;
    }

    /// A human-readable line.
    pub fn text(&self) -> String {
        // Nobody has a login yet when these calls arrive.
        let who = match (self.who.as_str(), self.call.as_str()) {
            ("", "LogIn") => "a browser",
            ("", "Admit") => "a new host",
            ("", _) => "unauthenticated client",
            (who, _) => who,
        };
        if self.call.is_empty() {
            let count = self.repeats;
            return format!("{who} made too many calls to list them all: {count} more are only in the journal");
        }
        let mut text = match (self.call.as_str(), &self.outcome) {
            ("LogIn", CallOutcome::Done) => format!("{who} ({}) logged in", self.from),
            (call, _) if !self.token.is_empty() => format!("{who} ({}, token {}) called {call}", self.from, self.token),
            (call, _) => format!("{who} ({}) called {call}", self.from),
        };
        if !self.target.is_empty() {
            text.push_str(&format!(" {}", self.target));
        }
        match self.repeats {
            0 => {}
            1 => text.push_str(" once more"),
            again => text.push_str(&format!(" {again} more times")),
        }
        match &self.outcome {
            CallOutcome::Done => {}
            CallOutcome::Error(why) => text.push_str(&format!(", which failed: {why}")),
            CallOutcome::Refused(why) if why.is_empty() => text.push_str(", and was refused"),
            CallOutcome::Refused(why) => text.push_str(&format!(", and was refused: {why}")),
            CallOutcome::Abandoned => text.push_str(", and disconnected before the response"),
        }
        text
    }
}

/// How many different calls of one caller are listed between two flushes, not counting changes and guest access.
const MAX_TRACKED_CALLS: usize = 100;
/// How many records of one caller may wait for the store, not counting guest access.
const MAX_WAITING_CALLS: usize = 1000;
/// Both limits for guest access. Beyond the first hundred, only a call of another kind or to another VM takes a place.
const MAX_GUEST_CALLS: usize = 10_000;

/// The records that are not stored yet. Each caller has a share, and all without a login have one together.
///
/// Aggregates calls that can be repeated without limit: denials, errors, logins and guest access. The first of each
/// kind is stored immediately, the rest as a count. Each change has a record of its own.
#[derive(Debug, Default)]
pub struct AuditBacklog {
    callers: BTreeMap<String, CallerShare>,
}

#[derive(Debug, Default)]
struct CallerShare {
    /// The calls since the last flush whose repeats are counted.
    tracked: Vec<AuditRecord>,
    /// The same for access to guests that exist.
    tracked_guests: Vec<AuditRecord>,
    waiting: VecDeque<AuditRecord>,
    /// Counts what has found no place.
    unlisted: Option<AuditRecord>,
}

impl CallerShare {
    fn add(&mut self, record: AuditRecord, is_guest_access: bool) {
        let (tracked, max_tracked, max_waiting) = if is_guest_access {
            (
                &mut self.tracked_guests,
                MAX_GUEST_CALLS,
                MAX_WAITING_CALLS + MAX_GUEST_CALLS,
            )
        } else {
            (&mut self.tracked, MAX_TRACKED_CALLS, MAX_WAITING_CALLS)
        };
        // A caller can vary tokens and addresses freely, and must not hide access to another guest in that way.
        let ignores_origin = is_guest_access && tracked.len() >= MAX_TRACKED_CALLS;
        let is_same = |earlier: &AuditRecord| {
            earlier.is_duplicate_of(&record) || (ignores_origin && earlier.is_same_call(&record))
        };
        let is_repeatable = !record.is_mutating_call();
        if is_repeatable && let Some(index) = tracked.iter().position(is_same) {
            tracked[index].count_repeat(record.at_ms);
        } else if self.waiting.len() >= max_waiting || (is_repeatable && tracked.len() >= max_tracked) {
            let at_ms = record.at_ms;
            let first = AuditRecord {
                call: String::new(),
                target: String::new(),
                ..record
            };
            self.unlisted.get_or_insert(first).count_repeat(at_ms);
        } else {
            if is_repeatable {
                tracked.push(record.clone());
            }
            self.waiting.push_back(record);
        }
    }
}

impl AuditBacklog {
    /// `vm_exists`: the target is the name of a VM, and not just any text.
    pub fn add(&mut self, record: AuditRecord, vm_exists: bool) {
        let is_guest_access = vm_exists && record.accesses_guest() && !record.is_refused();
        let share = self.callers.entry(record.who.clone()).or_default();
        share.add(record, is_guest_access);
    }

    /// Turns the counts since the last flush into records, and resets them.
    pub fn flush(&mut self) {
        self.callers.retain(|_, share| {
            let tracked = share.tracked.drain(..).chain(share.tracked_guests.drain(..));
            let counts = tracked.chain(share.unlisted.take());
            share.waiting.extend(counts.filter(|record| record.repeats > 0));
            !share.waiting.is_empty()
        });
    }

    pub fn has_waiting(&self) -> bool {
        self.callers.values().any(|share| !share.waiting.is_empty())
    }

    /// Removes up to `count` records to store, from each caller in turn.
    pub fn next_batch(&mut self, count: usize) -> Vec<AuditRecord> {
        let mut batch = Vec::new();
        while batch.len() < count && self.has_waiting() {
            let room = count - batch.len();
            let turn = self.callers.values_mut().filter_map(|share| share.waiting.pop_front());
            batch.extend(turn.take(room));
        }
        batch.sort_by_key(|record| record.at_ms);
        batch
    }
}

/// The keys of stored records in the order in which they are deleted: always the oldest of the caller who has the most.
/// A caller's guest access counts separately. `records` begins with the oldest.
pub fn deletion_order<'a, K>(records: impl Iterator<Item = (K, &'a AuditRecord)>) -> impl Iterator<Item = K> {
    let mut shares: BTreeMap<(&str, bool), VecDeque<K>> = BTreeMap::new();
    for (key, record) in records {
        let is_guest_access = record.accesses_guest() && record.outcome == CallOutcome::Done;
        let share = shares.entry((record.who.as_str(), is_guest_access)).or_default();
        share.push_back(key);
    }
    let mut shares: Vec<VecDeque<K>> = shares.into_values().collect();
    std::iter::from_fn(move || shares.iter_mut().max_by_key(|share| share.len())?.pop_front())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(who: &str, call: &str, outcome: CallOutcome) -> AuditRecord {
        AuditRecord {
            at_ms: 1,
            who: who.to_owned(),
            token: String::new(),
            from: IpAddr::from([10, 0, 0, 5]),
            call: call.to_owned(),
            target: "web".to_owned(),
            outcome,
            repeats: 0,
        }
    }

    fn refused() -> CallOutcome {
        CallOutcome::Refused("it needs the role admin".to_owned())
    }

    #[test]
    fn a_record_is_a_sentence() {
        let check = |record: AuditRecord, expected: &str| assert_eq!(record.text(), expected);
        let stop = |outcome| record("alice", "StopVm", outcome);
        check(stop(CallOutcome::Done), "alice (10.0.0.5) called StopVm web");
        check(
            stop(CallOutcome::Error("the agent is silent".to_owned())),
            "alice (10.0.0.5) called StopVm web, which failed: the agent is silent",
        );
        check(
            stop(CallOutcome::Abandoned),
            "alice (10.0.0.5) called StopVm web, and disconnected before the response",
        );
        let stranger = AuditRecord {
            target: String::new(),
            repeats: 7,
            ..record("", "ListVms", refused())
        };
        check(
            stranger,
            "unauthenticated client (10.0.0.5) called ListVms 7 more times, and was refused: it needs the role admin",
        );
    }

    #[test]
    fn every_change_is_stored_and_what_is_repeated_is_counted() {
        let mut backlog = AuditBacklog::default();
        let mut check = |record: AuditRecord, is_stored: bool| {
            backlog.add(record.clone(), true);
            assert_eq!(backlog.next_batch(10).len(), usize::from(is_stored), "{record:?}");
        };
        for _ in 0..3 {
            check(record("alice", "StopVm", CallOutcome::Done), true);
            check(record("alice", "StopVm", CallOutcome::Abandoned), true);
        }
        check(record("alice", "Connect", CallOutcome::Done), true);
        check(record("alice", "Connect", CallOutcome::Done), false);
        check(record("alice", "ExecInGuest", CallOutcome::Done), true);
        check(record("alice", "ExecInGuest", CallOutcome::Done), false);
        check(record("alice", "DeleteUser", refused()), true);
        check(record("alice", "DeleteUser", refused()), false);
        check(record("alice", "DeleteUser", refused()), false);
        check(record("alice", "CreateUser", refused()), true);
        check(record("", "ListVms", refused()), true);
        check(record("", "GetVm", refused()), false);
        backlog.flush();
        let counts = backlog.next_batch(10).into_iter();
        let counts: Vec<(String, u32)> = counts.map(|record| (record.call, record.repeats)).collect();
        let expected = [("ListVms", 1), ("DeleteUser", 2), ("Connect", 1), ("ExecInGuest", 1)];
        assert_eq!(counts, expected.map(|(call, again)| (call.to_owned(), again)));
        backlog.flush();
        assert!(!backlog.has_waiting());
    }

    #[test]
    fn outcomes_are_stored_as_ever() {
        for (outcome, stored) in [
            (CallOutcome::Done, r#""done""#),
            (CallOutcome::Error("why".to_owned()), r#"{"error":"why"}"#),
            (CallOutcome::Refused("why".to_owned()), r#"{"refused":"why"}"#),
            (CallOutcome::Abandoned, r#""unheard""#),
        ] {
            assert_eq!(serde_json::to_string(&outcome).unwrap(), stored);
            assert_eq!(serde_json::from_str::<CallOutcome>(stored).unwrap(), outcome);
        }
    }

    #[test]
    fn a_flood_of_refusals_is_bounded_and_counted() {
        let mut backlog = AuditBacklog::default();
        for number in 0..10_000u32 {
            let stranger = AuditRecord {
                from: IpAddr::from(number.to_be_bytes()),
                ..record("", "ListVms", refused())
            };
            backlog.add(stranger, false);
        }
        assert_eq!(backlog.next_batch(10_000).len(), MAX_TRACKED_CALLS);
        backlog.flush();
        let texts: Vec<String> = backlog.next_batch(10).iter().map(AuditRecord::text).collect();
        let expected = "unauthenticated client made too many calls to list them all: 9900 more are only in the journal";
        assert_eq!(texts, [expected]);
    }

    #[test]
    fn a_flood_hides_neither_the_calls_of_others_nor_access_to_a_guest() {
        let mut backlog = AuditBacklog::default();
        for number in 0..20_000u32 {
            let missing = AuditRecord {
                target: format!("no-{number}"),
                ..record("eve", "Console", CallOutcome::Error("not found".to_owned()))
            };
            let from_elsewhere = AuditRecord {
                from: IpAddr::from(number.to_be_bytes()),
                ..record("eve", "Console", CallOutcome::Done)
            };
            backlog.add(missing, false);
            backlog.add(from_elsewhere, true);
            backlog.add(record("eve", "StopVm", CallOutcome::Done), true);
        }
        let console = AuditRecord {
            target: "db".to_owned(),
            ..record("eve", "Console", CallOutcome::Done)
        };
        let other = record("zoe", "DeleteUser", refused());
        backlog.add(console.clone(), true);
        backlog.add(other.clone(), false);
        assert!(backlog.next_batch(2).contains(&other));
        let rest = backlog.next_batch(100_000);
        assert!(rest.contains(&console));
        assert_eq!(rest.len(), MAX_WAITING_CALLS);
    }

    #[test]
    fn the_caller_with_the_most_records_loses_the_oldest() {
        let done = |who, call| record(who, call, CallOutcome::Done);
        let mut records = vec![done("alice", "StopVm"), done("eve", "Console")];
        records.extend(vec![done("eve", "StopVm"); 4]);
        let deleted: Vec<usize> = deletion_order(records.iter().enumerate()).take(3).collect();
        assert_eq!(deleted, [2, 3, 4]);
    }
}

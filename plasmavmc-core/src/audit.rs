//! The audit log: how mutating and denied calls are stored and displayed.

use core::net::IpAddr;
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
    /// The method, such as `StopVm`.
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

    /// A human-readable line.
    pub fn text(&self) -> String {
        // Nobody has a login yet when these calls arrive.
        let who = match (self.who.as_str(), self.call.as_str()) {
            ("", "LogIn") => "a browser",
            ("", "Admit") => "a new host",
            ("", _) => "unauthenticated client",
            (who, _) => who,
        };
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

/// The maximum number of distinct repeated calls tracked at a time.
pub const MAX_TRACKED_CALLS: usize = 100;

/// Aggregates calls that can be repeated without limit: denials, errors, logins and guest access. The first of each
/// kind is stored immediately, the rest as a count. Changes are always stored.
#[derive(Debug, Default)]
pub struct AuditDeduplicator {
    tracked: Vec<AuditRecord>,
}

impl AuditDeduplicator {
    /// The record, if it is to be stored now.
    pub fn deduplicate(&mut self, record: AuditRecord) -> Option<AuditRecord> {
        if record.is_mutating_call() {
            return Some(record);
        }
        if let Some(tracked) = self.tracked.iter_mut().find(|tracked| tracked.is_duplicate_of(&record)) {
            tracked.repeats = tracked.repeats.saturating_add(1);
            tracked.at_ms = record.at_ms;
            return None;
        }
        if self.tracked.len() == MAX_TRACKED_CALLS {
            return None;
        }
        self.tracked.push(record.clone());
        Some(record)
    }

    /// Returns the calls repeated since the last flush, and resets the counts.
    pub fn flush(&mut self) -> Vec<AuditRecord> {
        let mut repeated = mem::take(&mut self.tracked);
        repeated.retain(|record| record.repeats > 0);
        repeated
    }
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
        let mut repeated = AuditDeduplicator::default();
        let mut check = |record: AuditRecord, is_stored: bool| {
            assert_eq!(repeated.deduplicate(record.clone()).is_some(), is_stored, "{record:?}");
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
        let counts: Vec<(String, u32)> = repeated
            .flush()
            .into_iter()
            .map(|record| (record.call, record.repeats))
            .collect();
        let expected = [("Connect", 1), ("ExecInGuest", 1), ("DeleteUser", 2), ("ListVms", 1)];
        assert_eq!(counts, expected.map(|(call, again)| (call.to_owned(), again)));
        assert!(repeated.flush().is_empty());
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
    fn a_flood_of_refusals_is_bounded() {
        let mut repeated = AuditDeduplicator::default();
        let flood = (0..10_000u32).filter_map(|number| {
            let from = IpAddr::from(number.to_be_bytes());
            repeated.deduplicate(AuditRecord {
                from,
                ..record("", "ListVms", refused())
            })
        });
        assert_eq!(flood.count(), MAX_TRACKED_CALLS);
        assert!(repeated.flush().is_empty());
    }
}

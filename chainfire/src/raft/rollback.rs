//! Detects members whose disk was reverted to an older copy: a backup, or a snapshot of the file system.
//!
//! Such a log opens without an error, since its watermark was reverted with it. But the member has lost votes, and
//! entries that count as committed because it acknowledged them. So the other members keep track for it. Periodically,
//! a log entry records how far each voter had synced the log. A member that sends a vote request or entries to another
//! includes the position that the receiver must still have:
//!
//! ```text
//! leader a ── entry 700: "b has 699" ──► logs of b and c        b is set back to entry 500, and a is switched off
//!        c ── "vote for me; you had 699" ──► b: has 500 ──► refuses, and is re-seeded under a new id
//! ```
//! A member that can be elected has the newest log of a majority, and therefore the newest records about every voter.
//! One case cannot be detected: none of the other remaining members has seen a write since the copy was made, because
//! they were away or left right after it. They then continue without the entries that only b and a had. When a returns,
//! it receives different entries at positions that it has already applied, and is re-seeded, so that all members agree
//! again. The same holds if the members that know more leave before any other returns.
//!
//! A rollback report may be wrong, because the sender is broken or hostile. If no majority is available to give the
//! member a new id, the member reopens its store. If the report is true, the others repeat it before the member votes
//! or acknowledges anything.
//!
//! What must never happen: a member is refused although it has everything that it ever acknowledged. Therefore only
//! committed entries record these positions, and only synced positions are recorded.

use openraft::storage::RaftLogStorage;
use tokio::sync::SetOnce;
use tonic::Status;

use crate::log::LogStore;
use crate::proto;
use crate::state::AppliedState;
use crate::types::LogId;

/// Why a store must not be used any longer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RollbackError {
    #[error("the log previously reached {had} but now ends at {ends}: the disk was rolled back to an \
         older state", ends = format_last_log_id(.last))]
    Local { had: LogId, last: Option<LogId> },
    #[error(
        "this member applied {applied}, but a majority has {theirs} at that position: members of \
         that majority were rolled back to an older state"
    )]
    Majority { applied: LogId, theirs: LogId },
}

fn format_last_log_id(last: &Option<LogId>) -> String {
    last.map_or_else(|| "nothing".to_owned(), |last| last.to_string())
}

/// Compares what a member has stored with what other members know about it.
#[derive(Debug)]
pub struct RollbackDetector {
    log: LogStore,
    state: AppliedState,
    detected: SetOnce<RollbackError>,
}

impl RollbackDetector {
    pub fn new(log: LogStore, state: AppliedState) -> Self {
        Self {
            log,
            state,
            detected: SetOnce::new(),
        }
    }

    /// Refuses a request if its sender knows that this member once had more, or sends entries that contradict the
    /// applied ones. From then on, this member refuses all requests.
    pub async fn check_request(
        &self,
        must_have: Option<proto::LogId>,
        sent: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Status> {
        let applied = self.state.last_entry_boundary().applied;
        let log = self.log.clone().get_log_state().await;
        let log = log.map_err(|error| Status::unavailable(error.to_string()))?;
        // Entries that arrived as a snapshot are not in the log.
        let last = log.last_log_id.max(applied);
        if let Err(rollback) =
            check_not_truncated(last, must_have.map(LogId::from)).and_then(|()| check_no_conflict(applied, sent))
        {
            // Keeps the first reason if there is already one.
            let _ = self.detected.set(rollback);
        }
        match self.detected.get() {
            None => Ok(()),
            Some(rollback) => Err(Status::failed_precondition(rollback.to_string())),
        }
    }

    /// Waits until a rollback is detected.
    pub async fn wait_for_rollback(&self) -> &RollbackError {
        self.detected.wait().await
    }
}

/// Checks that the log still reaches the position that other members recorded for it.
fn check_not_truncated(last: Option<LogId>, must_have: Option<LogId>) -> Result<(), RollbackError> {
    match must_have {
        Some(had) if last < Some(had) => Err(RollbackError::Local { had, last }),
        _ => Ok(()),
    }
}

/// Whether entries from a leader are consistent with the applied ones. The log of a leader contains everything that was
/// committed before its term, so an entry of a later term can only follow it.
fn check_no_conflict(applied: Option<LogId>, sent: impl IntoIterator<Item = LogId>) -> Result<(), RollbackError> {
    let Some(applied) = applied else { return Ok(()) };
    let contradicts = |theirs: &LogId| theirs.index <= applied.index && *theirs > applied;
    match sent.into_iter().find(contradicts) {
        Some(theirs) => Err(RollbackError::Majority { applied, theirs }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::new_log_id;

    fn id(term: u64, index: u64) -> LogId {
        new_log_id(term, 1, index)
    }

    #[test]
    fn who_has_less_than_it_had_was_set_back() {
        let check = |last: Option<LogId>, must_have: Option<LogId>, expected: bool| {
            assert_eq!(
                check_not_truncated(last, must_have).is_ok(),
                expected,
                "{last:?} {must_have:?}"
            );
        };
        check(None, None, true);
        check(Some(id(3, 7)), None, true);
        check(Some(id(3, 7)), Some(id(3, 7)), true);
        check(Some(id(4, 8)), Some(id(3, 7)), true);
        check(Some(id(3, 6)), Some(id(3, 7)), false);
        check(None, Some(id(3, 7)), false);
        // The uncommitted end of an older copy, which has been truncated since.
        check(Some(id(2, 9)), Some(id(3, 7)), false);
    }

    #[test]
    fn a_later_leader_has_nothing_new_in_the_place_of_what_is_applied() {
        let check = |sent: &[LogId], expected: bool| {
            let found = check_no_conflict(Some(id(5, 100)), sent.iter().copied());
            assert_eq!(found.is_ok(), expected, "{sent:?}");
        };
        check(&[id(4, 80), id(5, 81), id(5, 100), id(7, 101)], true);
        check(&[id(4, 80), id(7, 81)], false);
        check(&[id(7, 100)], false);
        // A leader that was replaced and does not know it yet.
        check(&[id(4, 99), id(4, 100)], true);
        assert!(check_no_conflict(None, [id(1, 1)]).is_ok());
    }
}
